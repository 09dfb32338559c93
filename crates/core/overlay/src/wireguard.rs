//! Coordinates the encryption of pod traffic: programs peers and keys into the kernel, announces
//! this node's key to the other nodes, and reports unencrypted peers to the operator.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use tokio::sync::watch;
use weft_cluster::consensus::ConsensusHandle;
use weft_cluster::leases::{AllocationGate, IpamService};
use weft_config::Config;
use weft_dataplane::desired::condition;
use weft_dataplane::intent::PeerIntent;
use weft_dataplane::wireguard::{
    self, DesiredTunnels, Endpoint, Peer, WireGuardDriver, WireGuardHandle, WireGuardReport,
};
use weft_dataplane::{DataplaneError, DataplaneHandle};
use weft_health::{Conditions, MAX_LISTED_NODES, MAX_SETTLING_PERIOD, PEER_GRACE_PERIOD};
use weft_host::active_since::ActiveSince;
use weft_host::text::join_first;
use weft_host::{aligned_timer, lock};
use weft_mesh::net::{MeshView, PeerNet, Service};
use weft_mesh::{Identity, MeshHandle};
use weft_proto::api::{Condition, EncryptionStatus, MemberStatus, Reason};
use weft_proto::id::NodeId;
use weft_proto::names::{OVERHEAD4, OVERHEAD6, PROBE_PORT, VXLAN, WIREGUARD, virtual_address};
use weft_proto::settings::EncryptionMode;

use crate::addresses::own_virtual_address;
use crate::encryption::exchange::KeyExchange;
use crate::encryption::plaintext_fallback::PlaintextFallback;
use crate::peer_diagnostics::add_firewall_hint;
use crate::probe::driver::ProbeDriver;
use crate::routes::{RouteTable, next_hop};

const TUNNEL_SYNC_INTERVAL: Duration = Duration::from_secs(1);

/// The WireGuard endpoints to try for peers behind NAT.
pub(crate) type EndpointGuesses = BTreeMap<NodeId, Endpoint>;

/// The components that implement encryption.
pub struct Encryption {
    /// Tracks the public key of each node.
    exchange: Arc<KeyExchange>,
    /// Tunnels that are paused in favor of plaintext.
    pauses: Arc<PlaintextFallback>,
    /// The WireGuard driver. `None` if encryption is off, unless a previous agent run left its
    /// interface behind.
    kernel: Option<WireGuardHandle>,
    /// Endpoints to try for peers behind NAT.
    endpoint_guesses: Mutex<EndpointGuesses>,
}

impl Encryption {
    /// Starts the components. Call this as soon as the mesh exists: until then, peers that request
    /// this node's key get no response and back off.
    pub fn start(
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
        let exchange = KeyExchange::new(net, identity, session, &config.state_dir);
        let service: Arc<dyn Service> = exchange.clone();
        mesh.register(KeyExchange::KINDS, &service);
        if mode == EncryptionMode::Off {
            // A previous agent run may have announced a key.
            exchange.announce(None, port);
            if nix::net::if_::if_nametoindex(WIREGUARD).is_err() {
                return Ok(Self {
                    exchange,
                    pauses,
                    kernel: None,
                    endpoint_guesses: Mutex::default(),
                });
            }
        }
        let vxlan_port = config.vxlan_port;
        let kernel = WireGuardDriver::start(wireguard::Config { mode, secret, port, vxlan_port })?;
        Ok(Self { exchange, pauses, kernel: Some(kernel), endpoint_guesses: Mutex::default() })
    }

    /// Returns the service that tracks which peers have fallen back from WireGuard to plaintext.
    pub(crate) fn pauses(&self) -> &PlaintextFallback {
        &self.pauses
    }

    /// Returns a node's WireGuard public key and port.
    pub(crate) fn key_of(&self, node: NodeId) -> Option<([u8; 32], u16)> {
        self.exchange.key_of(node)
    }

    /// Sets the endpoints to try for peers behind NAT.
    pub(crate) fn set_endpoint_guesses(&self, guesses: EndpointGuesses) {
        *lock(&self.endpoint_guesses) = guesses;
    }

    /// Returns the handle of the WireGuard driver, if the driver runs.
    pub(crate) fn driver(&self) -> Option<&WireGuardHandle> {
        self.kernel.as_ref()
    }

    /// Returns the WireGuard driver's latest report, if the driver runs.
    pub fn report(&self) -> Option<Arc<WireGuardReport>> {
        self.kernel.as_ref().map(WireGuardHandle::report)
    }

    /// Returns the conditions that the WireGuard driver reports.
    pub fn conditions(&self) -> Vec<Condition> {
        self.report().map_or_default(|report| report.conditions.clone())
    }

    /// Returns the number of external changes that the WireGuard driver has repaired.
    pub fn repairs(&self) -> u64 {
        self.report().map_or(0, |report| report.repairs)
    }
}

/// Keeps the WireGuard peers in line with the routes and the keys.
pub(crate) struct TunnelSync {
    pub(crate) config: Arc<Config>,
    pub(crate) started: Instant,
    pub(crate) underlay: Vec<IpAddr>,
    pub(crate) mesh: MeshHandle,
    pub(crate) ipam: Arc<IpamService>,
    pub(crate) dataplane: DataplaneHandle,
    pub(crate) conditions: Arc<Conditions>,
    pub(crate) routes: watch::Receiver<RouteTable>,
    pub(crate) probes: Arc<ProbeDriver>,
    pub(crate) encryption: Arc<Encryption>,
}

impl TunnelSync {
    fn check_unencrypted_peers(
        &self,
        unencrypted_peers: &UnencryptedPeers,
        report: &WireGuardReport,
    ) -> Option<Condition> {
        // Without a key the problem is on this node, and the WireGuard driver reports it.
        report.key?;
        let (view, exchange) = (self.mesh.view(), &self.encryption.exchange);
        let why = |node| match exchange.key_of(node) {
            None => UnencryptedCause::Off,
            Some(_) if report.unused.contains(&node) => UnencryptedCause::Lost,
            Some(_) => UnencryptedCause::NoTunnel,
        };
        let peer = |node| (view.name_of(node), why(node));
        let mut peers: Vec<_> = unencrypted_peers.overdue(Instant::now()).map(peer).collect();
        peers.sort();
        let config = &self.config;
        let (vxlan_port, port) = (config.vxlan_port, config.encryption_port);
        let mut report = unencrypted_condition(config.encryption, &peers, vxlan_port, port)?;
        if peers.iter().any(|(_, why)| *why != UnencryptedCause::Off) {
            report.hint = add_firewall_hint(&self.dataplane, report.hint);
        }
        Some(report)
    }
}

/// The local inputs that, together with the peers' keys, determine the desired WireGuard state.
#[derive(PartialEq)]
struct TunnelInputs {
    peers: Arc<BTreeMap<NodeId, PeerIntent>>,
    /// Changes whenever a peer's key statement does.
    key_generation: u64,
    /// MTU of the overlay.
    mtu: u32,
    /// Whether the agent has just started, so that some peers and keys may not be known yet.
    is_starting: bool,
    /// Whether the address of some peer is unknown.
    has_unknown_peers: bool,
    /// Peers whose tunnels are paused.
    fallback: BTreeSet<NodeId>,
    /// This node's virtual address, if it is behind NAT.
    virtual_address: Option<IpAddr>,
    guesses: EndpointGuesses,
}

impl TunnelInputs {
    /// Collects the local inputs of the WireGuard configuration. Returns `None` if there is no
    /// ledger yet or the check for a duplicate node identity is still running; the kernel state is
    /// then left unchanged.
    fn collect(
        tunnels: &TunnelSync,
        key_generation: u64,
        fallback: BTreeSet<NodeId>,
    ) -> Option<Self> {
        // Of two machines with the same key, only one may have tunnels: the last one to send would
        // receive the packets for both.
        let duplicate = match tunnels.ipam.gate() {
            AllocationGate::Verifying => return None,
            AllocationGate::Closed(_) => true,
            AllocationGate::Open => false,
        };
        let (virtual_address, guesses) = (
            own_virtual_address(&tunnels.mesh),
            lock(&tunnels.encryption.endpoint_guesses).clone(),
        );
        let routes = tunnels.routes.borrow();
        if !routes.is_initialized {
            return None;
        }
        Some(Self {
            peers: if duplicate { Arc::default() } else { Arc::clone(&routes.peers) },
            key_generation,
            mtu: tunnels.dataplane.mtu(),
            is_starting: !duplicate && tunnels.started.elapsed() < MAX_SETTLING_PERIOD,
            has_unknown_peers: !routes.unknown.is_empty(),
            fallback,
            virtual_address,
            guesses,
        })
    }

    /// Computes the desired WireGuard state. `has_unknown_keys` means that some peers' key
    /// statements have not arrived yet.
    fn desired_state(
        &self,
        own: &[IpAddr],
        has_unknown_keys: bool,
        key_of: impl Fn(NodeId) -> Option<([u8; 32], u16)>,
    ) -> DesiredTunnels {
        // As for the overlay MTU, only this node's preferred address counts. If the interface MTU
        // were larger than necessary, WireGuard would pad packets beyond the uplink MTU.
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
        DesiredTunnels {
            peers: self.peers.iter().filter_map(peer).collect(),
            local_addresses: own.to_vec(),
            virtual_address: self.virtual_address,
            mtu: self.mtu.saturating_add(overhead),
            defer_removals: self.is_starting && (self.has_unknown_peers || has_unknown_keys),
        }
    }
}

/// Tracks live peers that have no encrypted tunnel.
#[derive(Default)]
struct UnencryptedPeers(ActiveSince<NodeId>);

impl UnencryptedPeers {
    /// Records which live `peers` have no encrypted tunnel: all except those for which `is_exempt`
    /// returns true.
    fn update(
        &mut self,
        peers: &BTreeMap<NodeId, PeerIntent>,
        view: &MeshView,
        is_exempt: impl Fn(&NodeId) -> bool,
        now: Instant,
    ) {
        let unencrypted_peers =
            peers.keys().filter(|node| view.is_alive(**node) && !is_exempt(node));
        self.0.update(unencrypted_peers.copied(), now);
    }

    /// Returns the peers that have been unencrypted for longer than two nodes need to connect.
    fn overdue(&self, now: Instant) -> impl Iterator<Item = NodeId> {
        self.0.active_for(PEER_GRACE_PERIOD, now)
    }
}

/// Gossips keys and requests missing ones. Never returns.
pub(crate) async fn run_key_exchange(encryption: Arc<Encryption>, consensus: ConsensusHandle) {
    let is_member = move |node| consensus.ledger().member(node).is_some();
    Arc::clone(&encryption.exchange).run(is_member).await;
}

/// Keeps the kernel's peers and keys up to date, and announces this node's key. Never returns.
pub(crate) async fn follow(tunnels: TunnelSync) {
    let (mode, port) = (tunnels.config.encryption, tunnels.config.encryption_port);
    let Encryption { exchange, pauses, kernel, .. } = &*tunnels.encryption;
    let kernel = kernel.as_ref().filter(|_| mode != EncryptionMode::Off);
    let Some(kernel) = kernel else { return std::future::pending().await };
    let key_updates = exchange.watch();
    let mut applied: Option<TunnelInputs> = None;
    let mut unencrypted_peers = UnencryptedPeers::default();
    loop {
        let report = kernel.report();
        // No key and no condition to explain that: the interface is still being created.
        if report.key.is_some() || !report.conditions.is_empty() {
            exchange.announce(report.key, port);
        }
        let view = tunnels.mesh.view();
        let lost = tunnels.probes.lost_peers(&view);
        let quiet = report.unanswered.iter().filter(|node| !lost.contains_key(*node));
        tunnels.probes.probe_soon(quiet.copied());
        let generation = *key_updates.borrow();
        if let Some(inputs) = TunnelInputs::collect(&tunnels, generation, pauses.peers())
            && applied.as_ref() != Some(&inputs)
        {
            let has_unknown_keys = inputs.peers.keys().any(|node| !exchange.has_statement(*node));
            kernel.set_desired(
                inputs.desired_state(&tunnels.underlay, has_unknown_keys, |node| {
                    exchange.key_of(node)
                }),
            );
            let changed =
                applied.iter().flat_map(|old| old.fallback.symmetric_difference(&inputs.fallback));
            tunnels.probes.probe_soon(changed.copied());
            applied = Some(inputs);
        }
        if let Some(applied) = &applied {
            // Only probe replies will show whether the plaintext fallback helps.
            let is_fallback_pending =
                |node: &NodeId| report.unused.contains(node) && lost.contains_key(node);
            // Both hops of a detour are ordinary tunnels.
            let relayed = |node: &NodeId| {
                report.live.contains(&next_hop(&applied.peers, *node))
                    && exchange.key_of(*node).is_some()
            };
            let is_exempt = |node: &NodeId| {
                report.live.contains(node) || is_fallback_pending(node) || relayed(node)
            };
            unencrypted_peers.update(&applied.peers, &view, is_exempt, Instant::now());
            tunnels.conditions.set(
                Reason::PeerUnencrypted,
                tunnels.check_unencrypted_peers(&unencrypted_peers, &report),
            );
        }
        let sync_at = aligned_timer::next_within(TUNNEL_SYNC_INTERVAL);
        let _ = tokio::time::timeout_at(sync_at.into(), pauses.changed()).await;
    }
}

/// Why packets to a node are not encrypted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum UnencryptedCause {
    /// The peer has no key.
    Off,
    /// There is no working tunnel.
    NoTunnel,
    /// There is a tunnel, but it loses packets.
    Lost,
}

/// Returns the `PeerUnencrypted` condition for `peers`, given by name and cause.
fn unencrypted_condition(
    mode: EncryptionMode,
    peers: &[(String, UnencryptedCause)],
    vxlan_port: u16,
    port: u16,
) -> Option<Condition> {
    if peers.is_empty() {
        return None;
    }
    let names = join_first(peers.iter().map(|(name, _)| name), MAX_LISTED_NODES);
    let message = if mode == EncryptionMode::Require {
        format!("pods on {names} are unreachable: there is no encrypted tunnel")
    } else {
        format!("packets to pods on {names} are sent unencrypted")
    };
    let any = |why: UnencryptedCause| peers.iter().any(|(_, found)| *found == why);
    let mut hints = Vec::new();
    if any(UnencryptedCause::Off) {
        let hint = "set ENCRYPTION there as well; if it is already set, run `agent status` there";
        hints.push(hint.to_owned());
    }
    if any(UnencryptedCause::NoTunnel) || any(UnencryptedCause::Lost) {
        hints.push(format!(
            "check that UDP {port} (ENCRYPTION_PORT) is open between the nodes in both directions"
        ));
    }
    if any(UnencryptedCause::Lost) {
        hints.push(format!(
            "if it is, a firewall on one of the two nodes drops the decrypted packets: allow UDP \
             {vxlan_port} on {WIREGUARD}"
        ));
    }
    Some(condition(Reason::PeerUnencrypted, message, &hints.join("; ")))
}

/// Marks the members that have an encrypted tunnel, and counts them.
pub(crate) fn mark_encrypted(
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

/// Adapts a firewall hint about the VXLAN port to the encryption mode. Encrypted packets use their
/// own `port`. After decryption they pass through the node's firewall again, which may only allow
/// traffic that arrives on the uplink.
pub(crate) fn with_encryption(
    hint: String,
    mode: EncryptionMode,
    vxlan_port: u16,
    port: u16,
) -> String {
    match mode {
        EncryptionMode::Off => hint,
        EncryptionMode::Prefer => format!(
            "{hint}. Encrypted packets go to UDP {port} (ENCRYPTION_PORT) instead; the nodes' \
             own firewalls must then allow UDP {vxlan_port} on {WIREGUARD}"
        ),
        // Only encrypted packets pass between the nodes.
        EncryptionMode::Require => format!(
            "check that UDP {port} (ENCRYPTION_PORT) is open between the nodes in both \
             directions, and that the nodes' own firewalls allow UDP {vxlan_port} on {WIREGUARD} \
             and UDP {PROBE_PORT} on {VXLAN}"
        ),
    }
}

#[cfg(test)]
mod tests {
    use weft_mesh::net::{Liveness, Member};
    use weft_proto::wire::v1::NodeRecord;

    use super::*;

    fn node(n: u8) -> NodeId {
        NodeId([n; 16])
    }

    fn peers(underlay: &[(u8, &str)]) -> Arc<BTreeMap<NodeId, PeerIntent>> {
        let peer = |(n, ip): &(u8, &str)| {
            (
                node(*n),
                PeerIntent {
                    underlay: ip.parse().unwrap(),
                    other_underlay: None,
                    blocks: Vec::new(),
                    relay: None,
                },
            )
        };
        Arc::new(underlay.iter().map(peer).collect())
    }

    #[test]
    fn the_desired_state_lists_only_peers_with_a_key() {
        let own: [IpAddr; 2] = ["192.0.2.1", "2001:db8::1"].map(|ip| ip.parse().unwrap());
        let inputs = |peers, early| {
            let fallback = BTreeSet::from([node(2)]);
            TunnelInputs {
                peers,
                key_generation: 1,
                mtu: 1390,
                is_starting: early,
                has_unknown_peers: false,
                fallback,
                virtual_address: None,
                guesses: EndpointGuesses::new(),
            }
        };
        // Node 3 has no key.
        let key_of = |who: NodeId| (who != node(3)).then_some(([who.0[0]; 32], 6786));
        let all = peers(&[(2, "192.0.2.2"), (3, "192.0.2.3")]);
        let desired = inputs(Arc::clone(&all), true).desired_state(&own, true, key_of);
        assert_eq!(desired.peers.keys().copied().collect::<Vec<_>>(), [node(2)]);
        let peer = Peer {
            underlay: all[&node(2)].underlay,
            key: [2; 32],
            port: 6786,
            fallback: true,
            endpoint: Endpoint::Underlay,
        };
        assert_eq!(desired.peers[&node(2)], peer);
        assert_eq!((desired.local_addresses, desired.mtu), (own.to_vec(), 1440));
        assert!(desired.defer_removals, "the key of node 3 may just be late");
        let later = inputs(Arc::clone(&all), false).desired_state(&own, true, key_of);
        assert!(!later.defer_removals);
        let without = inputs(all, true).desired_state(&own, false, key_of);
        assert!(
            !without.defer_removals,
            "it announced that it has no key: its packets must be rerouted now"
        );
        let ipv6 = inputs(peers(&[(2, "2001:db8::2")]), true).desired_state(&own, false, key_of);
        assert_eq!(ipv6.mtu, 1460);
    }

    #[test]
    fn a_peer_that_stays_without_a_tunnel_is_reported() {
        let member = |(n, liveness): (u8, Liveness)| {
            let record = Arc::new(NodeRecord::new(node(n), format!("n{n}"), 1));
            (node(n), Member { record, liveness })
        };
        let all = [(2, Liveness::Alive), (3, Liveness::Alive), (4, Liveness::Dead)];
        let view = MeshView { members: all.map(member).into() };
        let peers = peers(&[(2, "192.0.2.2"), (3, "192.0.2.3"), (4, "192.0.2.4")]);
        let (mut unencrypted_peers, start) = (UnencryptedPeers::default(), Instant::now());
        let mut overdue = |live: &[u8], after: Duration| {
            let live: BTreeSet<NodeId> = live.iter().map(|n| node(*n)).collect();
            unencrypted_peers.update(&peers, &view, |node| live.contains(node), start + after);
            unencrypted_peers.overdue(start + after).collect::<Vec<_>>()
        };
        assert!(overdue(&[], Duration::ZERO).is_empty(), "they have only just connected");
        assert_eq!(
            overdue(&[2], PEER_GRACE_PERIOD),
            [node(3)],
            "another condition covers dead peers"
        );
        assert!(overdue(&[2, 3], PEER_GRACE_PERIOD).is_empty());
        assert!(overdue(&[2], PEER_GRACE_PERIOD * 2).is_empty(), "the grace period restarts");
    }

    #[test]
    fn the_hint_fits_the_cause() {
        let report = |mode, peers: &[(&str, UnencryptedCause)]| {
            let peers: Vec<_> = peers.iter().map(|(n, why)| ((*n).to_owned(), *why)).collect();
            unencrypted_condition(mode, &peers, 7002, 7003)
        };
        assert_eq!(report(EncryptionMode::Prefer, &[]), None);
        let off = report(EncryptionMode::Prefer, &[("n2", UnencryptedCause::Off)]).unwrap();
        assert!(off.message.contains("n2 are sent unencrypted"), "{}", off.message);
        assert!(off.hint.contains("set ENCRYPTION") && !off.hint.contains("UDP"), "{}", off.hint);
        let closed =
            report(EncryptionMode::Require, &[("n2", UnencryptedCause::NoTunnel)]).unwrap();
        assert!(closed.message.contains("n2 are unreachable"), "{}", closed.message);
        assert!(closed.hint.starts_with("check that UDP 7003"), "{}", closed.hint);
        let lost = report(EncryptionMode::Prefer, &[("n2", UnencryptedCause::Lost)]).unwrap();
        assert!(lost.message.contains("n2 are sent unencrypted"), "{}", lost.message);
        assert!(lost.hint.starts_with("check that UDP 7003"), "{}", lost.hint);
        assert!(lost.hint.ends_with("allow UDP 7002 on wg-weft"), "{}", lost.hint);
        let why = |name: &str| {
            if name < "n3" { UnencryptedCause::NoTunnel } else { UnencryptedCause::Off }
        };
        let many = ["n1", "n2", "n3", "n4", "n5", "n6", "n7"].map(|name| (name, why(name)));
        let many = report(EncryptionMode::Prefer, &many).unwrap();
        assert!(many.message.contains("n5 and 2 more"), "{}", many.message);
        assert!(many.hint.contains("set ENCRYPTION") && many.hint.contains("UDP 7003"));
    }

    #[test]
    fn a_firewall_on_the_node_may_drop_what_was_decrypted() {
        let hint = |mode| with_encryption("open UDP 7002".to_owned(), mode, 7002, 7003);
        assert_eq!(hint(EncryptionMode::Off), "open UDP 7002");
        for (mode, prefix) in [
            (EncryptionMode::Prefer, "open UDP 7002. Encr"),
            (EncryptionMode::Require, "check that UDP 7003"),
        ] {
            let hint = hint(mode);
            assert!(hint.starts_with(prefix) && hint.contains("UDP 7003"), "{hint}");
            assert!(hint.contains("UDP 7002 on wg-weft"), "{hint}");
        }
    }

    #[test]
    fn only_live_peers_with_blocks_are_counted() {
        let sample = weft_testkit::sample::status().mesh.members;
        let member = |n| MemberStatus { id: node(n).to_string(), ..sample[0].clone() };
        let mut members: Vec<_> = (2..=5).map(member).collect();
        members[2].state = "dead".to_owned();
        // Node 5 owns no blocks.
        let peers = peers(&[(2, "192.0.2.2"), (3, "192.0.2.3"), (4, "192.0.2.4")]);
        let status = mark_encrypted(&mut members, &peers, &BTreeSet::from([node(2), node(4)]));
        assert_eq!((status.peers, status.encrypted), (2, 1));
        let marks: Vec<_> = members.iter().map(|member| member.encrypted).collect();
        assert_eq!(marks, [Some(true), Some(false), None, None]);
    }
}
