//! Encryption of pods' packets, between the parts that do it: the kernel is told of peers and their
//! keys, the other nodes of this node's key, and the operator of what is not encrypted.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use weft_host::collections::CollectTree;
use weft_proto::api::{Condition, EncryptionStatus, MemberStatus, Reason};
use weft_proto::id::NodeId;
use weft_proto::names::{OVERHEAD4, OVERHEAD6, PROBE_PORT, VXLAN, WIREGUARD, virtual_address};

use crate::daemon::status::NAMED;
use crate::daemon::{App, MEETING, SETTLE_AT_MOST};
use crate::nodes::encryption::exchange::Exchange;
use crate::nodes::encryption::plaintext_fallback::PlaintextFallback;
use crate::nodes::nat::Guesses;
use weft_cluster::leases::Gate;
use weft_config::Config;
use weft_dataplane::DataplaneError;
use weft_dataplane::desired::condition;
use weft_dataplane::intent::PeerIntent;
use weft_dataplane::wireguard::{
    self, Endpoint, Peer, Wanted, WireGuardDriver, WireGuardHandle, WireGuardReport,
};
use weft_host::active_since::ActiveSince;
use weft_host::lock;
use weft_host::text::first_of;
use weft_mesh::net::{MeshView, PeerNet, Service};
use weft_mesh::{Identity, MeshHandle};
use weft_proto::settings::EncryptionMode;

/// Between two looks.
const LOOK: Duration = Duration::from_secs(1);

/// The parts that encrypt.
pub(crate) struct Encrypting {
    /// Which node has which key.
    exchange: Arc<Exchange>,
    /// Tunnels that are not used for now.
    pauses: Arc<PlaintextFallback>,
    /// WireGuard. Where encryption is off there is none, unless an earlier life has left its device.
    kernel: Option<WireGuardHandle>,
    /// Where peers behind NAT are sought.
    guesses: Mutex<Guesses>,
}

impl Encrypting {
    /// To be called as soon as there is a mesh: who asks for this node's key before that gets no
    /// answer, and asks ever more rarely.
    pub(crate) fn start(
        config: &Config,
        mesh: &MeshHandle,
        identity: Identity,
        session: u64,
    ) -> Result<Self, DataplaneError> {
        let (mode, port) = (config.encryption, config.encryption_port);
        let secret = identity.tunnel_secret();
        let net: Arc<dyn PeerNet> = Arc::new(mesh.clone());
        let pauses = PlaintextFallback::new(Arc::clone(&net), mode);
        let service: Arc<dyn Service> = pauses.clone();
        mesh.register(PlaintextFallback::KINDS, &service);
        let exchange = Exchange::new(net, identity, session, &config.state_dir);
        let service: Arc<dyn Service> = exchange.clone();
        mesh.register(Exchange::KINDS, &service);
        if mode == EncryptionMode::Off {
            // An earlier life may have said otherwise.
            exchange.announce(None, port);
            if nix::net::if_::if_nametoindex(WIREGUARD).is_err() {
                return Ok(Self { exchange, pauses, kernel: None, guesses: Mutex::default() });
            }
        }
        let vxlan_port = config.vxlan_port;
        let kernel = WireGuardDriver::start(wireguard::Config { mode, secret, port, vxlan_port })?;
        Ok(Self { exchange, pauses, kernel: Some(kernel), guesses: Mutex::default() })
    }

    /// Tunnels that are not used for now.
    pub(crate) fn pauses(&self) -> &PlaintextFallback {
        &self.pauses
    }

    /// Public key and port of a node's WireGuard.
    pub(crate) fn key_of(&self, node: NodeId) -> Option<([u8; 32], u16)> {
        self.exchange.key_of(node)
    }

    /// These peers behind NAT are to be sought there.
    pub(crate) fn guess(&self, guesses: Guesses) {
        *lock(&self.guesses) = guesses;
    }

    /// What the kernel's side has to say, if there is one.
    pub(crate) fn report(&self) -> Option<Arc<WireGuardReport>> {
        self.kernel.as_ref().map(WireGuardHandle::report)
    }

    /// Why not all is as it should be there.
    pub(crate) fn conditions(&self) -> Vec<Condition> {
        self.report().map(|told| told.conditions.clone()).unwrap_or_default()
    }

    /// Changes that it had to put right.
    pub(crate) fn repairs(&self) -> u64 {
        self.report().map_or(0, |told| told.repairs)
    }
}

/// What the kernel is told depends on this, and on what the others say.
#[derive(PartialEq)]
struct Known {
    peers: Arc<BTreeMap<NodeId, PeerIntent>>,
    /// Changes with what they say.
    news: u64,
    /// MTU of the overlay.
    mtu: u32,
    /// Not long after a start, not all peers and keys may be known again.
    early: bool,
    /// The address of some peer is not known.
    lacking: bool,
    /// Peers whose tunnels are not used for now.
    fallback: BTreeSet<NodeId>,
    /// This node's, if it is behind NAT.
    virtual_address: Option<IpAddr>,
    guesses: Guesses,
}

impl Known {
    /// `None`: there is no ledger yet, so what is in the kernel stays as it is.
    fn now(app: &App, news: u64, fallback: BTreeSet<NodeId>) -> Option<Self> {
        // Of two machines with one key only one may have tunnels: whoever speaks last gets the
        // packets for both.
        let duplicate = match app.ipam.gate() {
            Gate::Asking => return None,
            Gate::Closed(_) => true,
            Gate::Open => false,
        };
        let (virtual_address, guesses) =
            (app.virtual_address(), lock(&app.encrypting.guesses).clone());
        let routes = lock(&app.overlay.routes);
        routes.ledger.as_ref()?;
        Some(Self {
            peers: if duplicate { Arc::default() } else { Arc::clone(&routes.peers) },
            news,
            mtu: app.dataplane.mtu(),
            early: !duplicate && app.life.started.elapsed() < SETTLE_AT_MOST,
            lacking: !routes.unknown.is_empty(),
            fallback,
            virtual_address,
            guesses,
        })
    }

    /// `unheard`: there are peers of which nobody has told yet whether they encrypt.
    fn wanted(
        &self,
        own: &[IpAddr],
        unheard: bool,
        key_of: impl Fn(NodeId) -> Option<([u8; 32], u16)>,
    ) -> Wanted {
        // As for the MTU of the overlay: of this node's addresses, the preferred one counts. If the
        // device had a larger MTU than packets need, WireGuard would fill them up beyond the wire's.
        let peers = self.peers.values().map(|peer| &peer.underlay);
        let mut underlay = own.iter().take(1).chain(peers);
        let overhead = if underlay.any(IpAddr::is_ipv6) { OVERHEAD6 } else { OVERHEAD4 };
        let peer = |(node, peer): (&NodeId, &PeerIntent)| {
            let (key, port) = key_of(*node)?;
            let fallback = self.fallback.contains(node);
            let endpoint = if peer.underlay == virtual_address(&node.0) {
                self.guesses.get(node).copied().unwrap_or(Endpoint::Roaming)
            } else {
                Endpoint::Underlay
            };
            Some((*node, Peer { underlay: peer.underlay, key, port, fallback, endpoint }))
        };
        Wanted {
            peers: self.peers.iter().filter_map(peer).collect_tree(),
            own: own.to_vec(),
            virtual_address: self.virtual_address,
            mtu: self.mtu.saturating_add(overhead),
            settling: self.early && (self.lacking || unheard),
        }
    }
}

/// Peers that answer and have no encrypted tunnel.
#[derive(Default)]
struct Clear(ActiveSince<NodeId>);

impl Clear {
    /// `spared`: nothing is to be said of them.
    fn note(
        &mut self,
        peers: &BTreeMap<NodeId, PeerIntent>,
        view: &MeshView,
        spared: impl Fn(&NodeId) -> bool,
        now: Instant,
    ) {
        let clear = peers.keys().filter(|node| view.is_alive(**node) && !spared(node));
        self.0.note(clear.copied(), now);
    }

    /// Those for which it has lasted longer than two nodes take to meet.
    fn lasting(&self, now: Instant) -> impl Iterator<Item = NodeId> {
        self.0.lasting(MEETING, now)
    }
}

/// Spreads keys and asks for those that are lacking, for ever.
pub(crate) async fn exchange(app: Arc<App>) {
    let consensus = app.consensus.clone();
    let is_member = move |node| consensus.ledger().member(node).is_some();
    Arc::clone(&app.encrypting.exchange).run(is_member).await;
}

/// Keeps the kernel told of peers and keys, and the others of this node's key, for ever.
pub(crate) async fn follow(app: Arc<App>) {
    let (mode, port) = (app.config.encryption, app.config.encryption_port);
    let Encrypting { exchange, pauses, kernel, .. } = &app.encrypting;
    let kernel = kernel.as_ref().filter(|_| mode != EncryptionMode::Off);
    let Some(kernel) = kernel else { return std::future::pending().await };
    let news = exchange.watch();
    let mut known: Option<Known> = None;
    let mut clear = Clear::default();
    loop {
        let told = kernel.report();
        // Without a key, and without a reason for that, the device is still being made.
        if told.key.is_some() || !told.conditions.is_empty() {
            exchange.announce(told.key, port);
        }
        let view = app.mesh.view();
        let lost = app.lost_peers(&view);
        let quiet = told.quiet.iter().filter(|node| !lost.contains_key(*node));
        app.probe_soon(quiet.copied());
        let generation = *news.borrow();
        if let Some(now) = Known::now(&app, generation, pauses.peers())
            && known.as_ref() != Some(&now)
        {
            let unheard = now.peers.keys().any(|node| !exchange.has_heard(*node));
            kernel.want(now.wanted(&app.overlay.underlay, unheard, |node| exchange.key_of(node)));
            let changed =
                known.iter().flat_map(|old| old.fallback.symmetric_difference(&now.fallback));
            app.probe_soon(changed.copied());
            known = Some(now);
        }
        if let Some(known) = &known {
            // Whether it helps that packets go in the clear shows when probes come back.
            let tried = |node: &NodeId| told.unused.contains(node) && lost.contains_key(node);
            // Both hops of a detour are tunnels like any other.
            let relayed = |node: &NodeId| {
                let relay = known.peers.get(node).and_then(|peer| peer.relay);
                relay.is_some_and(|relay| told.live.contains(&relay.node))
                    && exchange.key_of(*node).is_some()
            };
            let spared = |node: &NodeId| told.live.contains(node) || tried(node) || relayed(node);
            clear.note(&known.peers, &view, spared, Instant::now());
            app.condition(Reason::PeerUnencrypted, app.unencrypted(&clear, &told));
        }
        let _ = tokio::time::timeout(LOOK, pauses.changed()).await;
    }
}

/// Why packets to a node are not encrypted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Why {
    /// It has no key.
    Off,
    /// There is no tunnel that works.
    NoTunnel,
    /// There is one, but packets are lost in it.
    Lost,
}

/// `peers`: names of nodes to which packets are not encrypted.
fn unencrypted(
    mode: EncryptionMode,
    peers: &[(String, Why)],
    vxlan_port: u16,
    port: u16,
) -> Option<Condition> {
    if peers.is_empty() {
        return None;
    }
    let names = first_of(peers.iter().map(|(name, _)| name), NAMED);
    let message = if mode == EncryptionMode::Require {
        format!("the pods of {names} are not reached: there is no encrypted tunnel to there")
    } else {
        format!("packets to the pods of {names} go in the clear")
    };
    let any = |why: Why| peers.iter().any(|(_, found)| *found == why);
    let mut hints = Vec::new();
    if any(Why::Off) {
        let hint = "set ENCRYPTION there as well; if it is set, see `agent status` there";
        hints.push(hint.to_owned());
    }
    if any(Why::NoTunnel) || any(Why::Lost) {
        hints.push(format!(
            "check that UDP {port} (ENCRYPTION_PORT) is open between the nodes in both directions"
        ));
    }
    if any(Why::Lost) {
        hints.push(format!(
            "if it is, a firewall of one of the two nodes drops what was decrypted: let in UDP \
             {vxlan_port} on {WIREGUARD}"
        ));
    }
    Some(condition(Reason::PeerUnencrypted, message, &hints.join("; ")))
}

/// Marks the members that have an encrypted tunnel, and counts them.
fn mark(
    members: &mut [MemberStatus],
    peers: &BTreeMap<NodeId, PeerIntent>,
    live: &BTreeSet<NodeId>,
) -> EncryptionStatus {
    let mut status = EncryptionStatus::default();
    for member in members.iter_mut().filter(|member| !member.is_dead()) {
        let Ok(node) = member.id.parse::<NodeId>() else { continue };
        if peers.contains_key(&node) {
            let encrypted = live.contains(&node);
            member.encrypted = Some(encrypted);
            status.peers += 1;
            status.encrypted += usize::from(encrypted);
        }
    }
    status
}

impl App {
    fn unencrypted(&self, clear: &Clear, told: &WireGuardReport) -> Option<Condition> {
        // Without one it is this node that cannot, and the kernel's side says why.
        told.key?;
        let (view, exchange) = (self.mesh.view(), &self.encrypting.exchange);
        let why = |node| match exchange.key_of(node) {
            None => Why::Off,
            Some(_) if told.unused.contains(&node) => Why::Lost,
            Some(_) => Why::NoTunnel,
        };
        let peer = |node| (view.name_of(node), why(node));
        let mut peers: Vec<_> = clear.lasting(Instant::now()).map(peer).collect();
        peers.sort();
        let config = &self.config;
        let (vxlan_port, port) = (config.vxlan_port, config.encryption_port);
        let mut told = unencrypted(config.encryption, &peers, vxlan_port, port)?;
        if peers.iter().any(|(_, why)| *why != Why::Off) {
            told.hint = self.with_firewall(told.hint);
        }
        Some(told)
    }

    /// Puts into the status of members whether pods' packets to them are encrypted.
    pub(crate) fn encryption_status(
        &self,
        members: &mut [MemberStatus],
    ) -> Option<EncryptionStatus> {
        let mode = match self.config.encryption {
            EncryptionMode::Off => return None,
            EncryptionMode::Prefer => "prefer",
            EncryptionMode::Require => "require",
        };
        let told = self.encrypting.report()?;
        let peers = Arc::clone(&lock(&self.overlay.routes).peers);
        Some(EncryptionStatus { mode: mode.to_owned(), ..mark(members, &peers, &told.live) })
    }

    /// A hint for where packets of the tunnel do not arrive.
    pub(crate) fn with_encryption(&self, hint: String) -> String {
        let config = &self.config;
        with_encryption(hint, config.encryption, config.vxlan_port, config.encryption_port)
    }
}

/// Encrypted packets have a port of their own. What was in them passes the node's firewall once
/// more, and it may let in only what comes by the device between the nodes.
fn with_encryption(hint: String, mode: EncryptionMode, vxlan_port: u16, port: u16) -> String {
    match mode {
        EncryptionMode::Off => hint,
        EncryptionMode::Prefer => format!(
            "{hint}. Encrypted packets go to UDP {port} (ENCRYPTION_PORT) instead; then the nodes' \
             own firewalls must let in UDP {vxlan_port} on {WIREGUARD}"
        ),
        // Nothing else passes between the nodes.
        EncryptionMode::Require => format!(
            "check that UDP {port} (ENCRYPTION_PORT) is open between the nodes in both directions, \
             and that the nodes' own firewalls let in UDP {vxlan_port} on {WIREGUARD} and UDP \
             {PROBE_PORT} on {VXLAN}"
        ),
    }
}

#[cfg(test)]
mod tests {
    use weft_proto::wire::v1::NodeRecord;

    use super::*;
    use weft_mesh::net::{Liveness, Member};

    fn node(n: u8) -> NodeId {
        NodeId([n; 16])
    }

    fn peers(underlay: &[(u8, &str)]) -> Arc<BTreeMap<NodeId, PeerIntent>> {
        let peer = |(n, ip): &(u8, &str)| {
            (
                node(*n),
                PeerIntent { underlay: ip.parse().unwrap(), blocks: Vec::new(), relay: None },
            )
        };
        Arc::new(underlay.iter().map(peer).collect())
    }

    #[test]
    fn the_kernel_is_told_of_peers_with_a_key() {
        let own: [IpAddr; 2] = ["192.0.2.1", "2001:db8::1"].map(|ip| ip.parse().unwrap());
        let known = |peers, early| {
            let fallback = BTreeSet::from([node(2)]);
            Known {
                peers,
                news: 1,
                mtu: 1390,
                early,
                lacking: false,
                fallback,
                virtual_address: None,
                guesses: Guesses::new(),
            }
        };
        // The third has none.
        let key_of = |who: NodeId| (who != node(3)).then_some(([who.0[0]; 32], 6786));
        let all = peers(&[(2, "192.0.2.2"), (3, "192.0.2.3")]);
        let told = known(Arc::clone(&all), true).wanted(&own, true, key_of);
        assert_eq!(told.peers.keys().copied().collect::<Vec<_>>(), [node(2)]);
        let peer = Peer {
            underlay: all[&node(2)].underlay,
            key: [2; 32],
            port: 6786,
            fallback: true,
            endpoint: Endpoint::Underlay,
        };
        assert_eq!(told.peers[&node(2)], peer);
        assert_eq!((told.own, told.mtu), (own.to_vec(), 1440));
        assert!(told.settling, "the key of the third may only be late");
        let later = known(Arc::clone(&all), false).wanted(&own, true, key_of);
        assert!(!later.settling);
        let without = known(all, true).wanted(&own, false, key_of);
        assert!(!without.settling, "it has said that it has none: packets must go another way now");
        let ipv6 = known(peers(&[(2, "2001:db8::2")]), true).wanted(&own, false, key_of);
        assert_eq!(ipv6.mtu, 1460);
    }

    #[test]
    fn who_stays_without_a_tunnel_is_named() {
        let member = |(n, liveness): (u8, Liveness)| {
            let record = Arc::new(NodeRecord::new(node(n), format!("n{n}"), 1));
            (node(n), Member { record, liveness })
        };
        let all = [(2, Liveness::Alive), (3, Liveness::Alive), (4, Liveness::Dead)];
        let view = MeshView { members: all.map(member).into() };
        let peers = peers(&[(2, "192.0.2.2"), (3, "192.0.2.3"), (4, "192.0.2.4")]);
        let (mut clear, start) = (Clear::default(), Instant::now());
        let mut lasting = |live: &[u8], after: Duration| {
            let live: BTreeSet<NodeId> = live.iter().map(|n| node(*n)).collect();
            clear.note(&peers, &view, |node| live.contains(node), start + after);
            clear.lasting(start + after).collect::<Vec<_>>()
        };
        assert!(lasting(&[], Duration::ZERO).is_empty(), "they have just met");
        assert_eq!(lasting(&[2], MEETING), [node(3)], "of the dead another condition tells");
        assert!(lasting(&[2, 3], MEETING).is_empty());
        assert!(lasting(&[2], MEETING * 2).is_empty(), "it begins anew");
    }

    #[test]
    fn the_hint_fits_the_cause() {
        let told = |mode, peers: &[(&str, Why)]| {
            let peers: Vec<_> = peers.iter().map(|(n, why)| ((*n).to_owned(), *why)).collect();
            unencrypted(mode, &peers, 7002, 7003)
        };
        assert_eq!(told(EncryptionMode::Prefer, &[]), None);
        let off = told(EncryptionMode::Prefer, &[("n2", Why::Off)]).unwrap();
        assert!(off.message.contains("n2 go in the clear"), "{}", off.message);
        assert!(off.hint.contains("set ENCRYPTION") && !off.hint.contains("UDP"), "{}", off.hint);
        let closed = told(EncryptionMode::Require, &[("n2", Why::NoTunnel)]).unwrap();
        assert!(closed.message.contains("n2 are not reached"), "{}", closed.message);
        assert!(closed.hint.starts_with("check that UDP 7003"), "{}", closed.hint);
        let lost = told(EncryptionMode::Prefer, &[("n2", Why::Lost)]).unwrap();
        assert!(lost.message.contains("n2 go in the clear"), "{}", lost.message);
        assert!(lost.hint.starts_with("check that UDP 7003"), "{}", lost.hint);
        assert!(lost.hint.ends_with("let in UDP 7002 on wg-weft"), "{}", lost.hint);
        let why = |name: &str| if name < "n3" { Why::NoTunnel } else { Why::Off };
        let many = ["n1", "n2", "n3", "n4", "n5", "n6", "n7"].map(|name| (name, why(name)));
        let many = told(EncryptionMode::Prefer, &many).unwrap();
        assert!(many.message.contains("n5 and 2 more"), "{}", many.message);
        assert!(many.hint.contains("set ENCRYPTION") && many.hint.contains("UDP 7003"));
    }

    #[test]
    fn a_firewall_on_the_node_may_drop_what_was_decrypted() {
        let told = |mode| with_encryption("open UDP 7002".to_owned(), mode, 7002, 7003);
        assert_eq!(told(EncryptionMode::Off), "open UDP 7002");
        for (mode, begin) in [
            (EncryptionMode::Prefer, "open UDP 7002. Encr"),
            (EncryptionMode::Require, "check that UDP 7003"),
        ] {
            let told = told(mode);
            assert!(told.starts_with(begin) && told.contains("UDP 7003"), "{told}");
            assert!(told.contains("UDP 7002 on wg-weft"), "{told}");
        }
    }

    #[test]
    fn only_living_peers_with_blocks_are_counted() {
        let sample = crate::status::sample::status().mesh.members;
        let member = |n| MemberStatus { id: node(n).to_string(), ..sample[0].clone() };
        let mut members: Vec<_> = (2..=5).map(member).collect();
        members[2].state = "dead".to_owned();
        // The fifth owns nothing.
        let peers = peers(&[(2, "192.0.2.2"), (3, "192.0.2.3"), (4, "192.0.2.4")]);
        let status = mark(&mut members, &peers, &BTreeSet::from([node(2), node(4)]));
        assert_eq!((status.peers, status.encrypted), (2, 1));
        let marks: Vec<_> = members.iter().map(|member| member.encrypted).collect();
        assert_eq!(marks, [Some(true), Some(false), None, None]);
    }
}
