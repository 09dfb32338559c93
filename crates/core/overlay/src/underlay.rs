//! Detects that the node's underlay address has changed, and restarts the agent.
//!
//! Causes include an expired DHCP lease, a cable in a different port, and the right address
//! appearing only after the agent started at boot. Tunnels, node records and sockets all use the
//! old address. The restart itself changes nothing in the kernel.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use ipnet::IpNet;
use nix::ifaddrs::{InterfaceAddress, getifaddrs};
use nix::sys::socket::SockaddrStorage;
use weft_config::Config;
use weft_dataplane::DataplaneHandle;
use weft_health::restart::RestartRequests;
use weft_host::aligned_timer;
use weft_mesh::MeshHandle;
use weft_mesh::net::{MeshView, PeerNet};
use weft_proto::id::NodeId;

use crate::probe::driver::ProbeDriver;
use crate::uplink;

const UNDERLAY_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Number of consecutive polls that must show the same change of the underlay address, because an
/// address is often removed and re-added at once.
const CONFIRMATION_POLLS: u32 = 3;
/// The node's underlay address is *proven* after this many consecutive polls in which it reached
/// all other nodes.
const PROVEN_AFTER_POLLS: u32 = 60;
/// Number of consecutive polls without the node's underlay address after which any other is better
/// than none, even that of a Docker bridge. Until then, a switch may just be rebooting.
const MAX_ABSENT_POLLS: u32 = 600;
/// Number of consecutive polls without a tunnel reply from any node after which the underlay
/// address is replaced: by a steady one (configured, or tied to a default route) or, if it has
/// disappeared, by any.
const MAX_ISOLATED_POLLS: u32 = 60;

/// A snapshot of the host's addresses.
pub struct AddressSnapshot {
    preferred: Vec<IpAddr>,
    /// The preferred addresses that are *steady*: configured explicitly, or tied to a default
    /// route.
    steady: Vec<IpAddr>,
    /// All addresses, except deprecated ones that have a successor.
    all: Vec<IpAddr>,
}

impl AddressSnapshot {
    /// Reads the host's current addresses from the data plane.
    pub fn read(dataplane: &DataplaneHandle) -> Self {
        Self {
            preferred: dataplane.underlay(),
            steady: dataplane.stable_underlay(),
            all: dataplane.usable_addresses(),
        }
    }
}

/// Tracks the underlay address in use across polls.
#[derive(Default)]
pub struct AddressTracker {
    /// Whether the address is steady, or was until recently.
    held: bool,
    /// Consecutive polls in which the address was absent.
    absent_polls: u32,
    /// Consecutive polls in which the address was absent or not steady, and no peer replied.
    isolated_polls: u32,
    /// All host addresses at the last poll in which the address was present.
    latest: Vec<IpAddr>,
    /// All host addresses at the poll before that one, if there was one.
    coexisting: Vec<IpAddr>,
}

impl AddressTracker {
    /// Creates the tracker with the host's addresses at the moment the underlay address is chosen.
    /// The host's address may change before the agent is up, and no later poll would then show that
    /// the old one ever existed.
    pub fn new(chosen: Option<&IpAddr>, seen: &AddressSnapshot) -> Self {
        let mut tracker = Self::default();
        tracker.update(chosen, seen, false);
        tracker
    }

    /// Records one poll of the host's addresses. `isolated` means that other nodes are alive, but
    /// none replies through its tunnel.
    fn update(&mut self, old: Option<&IpAddr>, seen: &AddressSnapshot, isolated: bool) {
        let is_in = |all: &[IpAddr]| old.is_some_and(|old| all.contains(old));
        let (present, steady) = (is_in(&seen.all), is_in(&seen.steady));
        if present {
            // An address that first appears at the last such poll counts as the replacement:
            // systemd-networkd removes the old address only after adding the new one.
            let before = std::mem::replace(&mut self.latest, seen.all.clone());
            self.coexisting = if before.is_empty() { seen.all.clone() } else { before };
        }
        self.absent_polls = if present { 0 } else { self.absent_polls + 1 };
        self.isolated_polls = if !steady && isolated { self.isolated_polls + 1 } else { 0 };
        self.held = steady || self.held && self.absent_polls < MAX_ABSENT_POLLS;
    }

    /// Returns true if the underlay address is steady (configured, or tied to a default route), or
    /// was until recently. This is `held` for [`replacement_address`]. It expires under isolation:
    /// after an outage, a node may still use its modem's unreachable address although the wired
    /// default route is back.
    fn is_held(&self) -> bool {
        self.held && self.isolated_polls < MAX_ISOLATED_POLLS
    }

    /// Returns the candidates to replace the Node's address after it has disappeared, chosen from
    /// the addresses of the default routes. Kubernetes may report the new address late or never:
    /// k3s passes an address to the kubelet only at startup. These candidates are delayed, because
    /// the old address may return:
    ///
    /// - an address that coexisted with the old one: it may be on another network, unless that is
    ///   the nodes' network (`near`). Keepalived and kube-vip add a floating address next to a
    ///   node's own, and remove it again;
    /// - an address of the other family: router advertisements arrive before the DHCP reply;
    /// - a link-local address that a DHCP client assigned because no server replied.
    fn successors(
        &self,
        old: Option<&IpAddr>,
        routed: Vec<IpAddr>,
        near: impl Fn(&IpAddr) -> bool,
    ) -> Vec<IpAddr> {
        let Some(old) = old.filter(|_| self.absent_polls > 0 && !self.coexisting.is_empty()) else {
            return Vec::new();
        };
        let link_local = |ip: &IpAddr| matches!(ip, IpAddr::V4(ip) if ip.is_link_local());
        let is_eligible = |ip: &IpAddr| {
            let fits = ip.is_ipv6() == old.is_ipv6() && !link_local(ip);
            fits && (!self.coexisting.contains(ip) || near(ip))
        };
        let any =
            self.absent_polls >= MAX_ABSENT_POLLS || self.isolated_polls >= MAX_ISOLATED_POLLS;
        routed.into_iter().filter(|ip| any || is_eligible(ip)).collect()
    }
}

/// Returns the underlay address to restart the agent with, if one is better than the first in
/// `used`. `held` means that the current address is configured or tied to a default route, or was
/// until recently. `proven` means that it has reached all other nodes for a long time.
fn replacement_address(
    used: &[IpAddr],
    held: bool,
    proven: bool,
    seen: &AddressSnapshot,
) -> Option<IpAddr> {
    match used.first().filter(|old| seen.all.contains(old)) {
        None => successor(used.first(), held, seen),
        // The node may have had no default route until one was added on another interface.
        Some(_) if proven => None,
        Some(old) => better_address(used, old, held, seen),
    }
}

/// Returns the replacement for an underlay address that has disappeared. If the old address was
/// configured or tied to a default route (`held`), the new one must be too.
fn successor(old: Option<&IpAddr>, held: bool, seen: &AddressSnapshot) -> Option<IpAddr> {
    let new = seen.preferred.first().filter(|new| old != Some(*new))?;
    // A link that is down loses its IPv6 addresses until it is up again, but keeps its IPv4 ones.
    let link_down = old.is_some_and(IpAddr::is_ipv6) && seen.preferred.iter().all(IpAddr::is_ipv4);
    (!held || !link_down && seen.steady.contains(new)).then_some(*new)
}

/// Returns a replacement for an address that still works, although it may no longer be preferred.
///
/// It is replaced if it was chosen only because it appeared first, or if the new address is of a
/// family that this node does not use yet: IPv6 is often up before DHCP replies, and peers may be
/// IPv4-only.
fn better_address(
    used: &[IpAddr],
    old: &IpAddr,
    held: bool,
    seen: &AddressSnapshot,
) -> Option<IpAddr> {
    let new = seen.steady.first().filter(|new| *new != old)?;
    (!held || !has_family(used, new) && seen.steady.contains(old)).then_some(*new)
}

/// Returns the advertised underlay addresses of each live peer.
fn peer_addresses(view: &MeshView, me: NodeId) -> impl Iterator<Item = &[IpAddr]> {
    let others = view.members.iter().filter(move |(node, _)| **node != me && view.is_alive(**node));
    others.map(|(_, member)| &*member.record.underlay)
}

fn has_family(addresses: &[IpAddr], of: &IpAddr) -> bool {
    addresses.iter().any(|ip| ip.is_ipv6() == of.is_ipv6())
}

/// Returns true if there are live peers and each shares an address family with `used`.
fn can_reach_all_peers(used: &[IpAddr], view: &MeshView, me: NodeId) -> bool {
    let mut theirs = peer_addresses(view, me).peekable();
    theirs.peek().is_some() && theirs.all(|all| all.iter().any(|ip| has_family(used, ip)))
}

/// Returns an address that appeared after the agent started, if some peer is only reachable in its
/// family. After a restart, the agent uses both it and the old address.
fn late_family_address(
    used: &[IpAddr],
    seen: &AddressSnapshot,
    view: &MeshView,
    me: NodeId,
) -> Option<IpAddr> {
    // A restarted agent would pick a deprecated address again, as long as it is steady.
    let is_there = |ip: &IpAddr| seen.all.contains(ip) || seen.steady.contains(ip);
    let remaining: Vec<IpAddr> = used.iter().copied().filter(is_there).collect();
    remaining.first().filter(|old| seen.steady.contains(old))?;
    let new = seen.steady.iter().find(|new| !has_family(&remaining, new))?;
    let needs_new =
        |all: &[IpAddr]| has_family(all, new) && !all.iter().any(|ip| has_family(&remaining, ip));
    peer_addresses(view, me).any(needs_new).then_some(*new)
}

/// Returns the host's addresses, each with the prefix length of its subnet.
fn networks() -> Vec<IpNet> {
    let network = |found: InterfaceAddress| {
        let (address, mask) = (sockaddr_ip(&found.address?)?, sockaddr_ip(&found.netmask?)?);
        IpNet::with_netmask(address, mask).ok()
    };
    getifaddrs().map_or_default(|all| all.filter_map(network).collect())
}

/// Returns true if one of `nodes` is in the subnet of the host address `address`.
fn shares_subnet(
    address: &IpAddr,
    networks: &[IpNet],
    mut nodes: impl Iterator<Item = IpAddr>,
) -> bool {
    let in_subnet = |node: &IpAddr| {
        networks.iter().any(|net| net.addr() == *address && node != address && net.contains(node))
    };
    nodes.any(|node| in_subnet(&node))
}

/// Watches the underlay address.
pub(crate) struct UnderlayWatcher {
    pub(crate) config: Arc<Config>,
    pub(crate) me: NodeId,
    pub(crate) underlay: Vec<IpAddr>,
    pub(crate) mesh: MeshHandle,
    pub(crate) dataplane: DataplaneHandle,
    pub(crate) restart: RestartRequests,
    pub(crate) probes: Arc<ProbeDriver>,
}

/// Given the underlay addresses in use and all addresses of this host, returns an address of this
/// node's Node object that has appeared on the host since the agent started.
pub type RegainedAddress = Box<dyn Fn(&[IpAddr], &[IpAddr]) -> Option<IpAddr> + Send + Sync>;

/// Requests an agent restart when the underlay address changes.
pub(crate) async fn watch(
    watcher: UnderlayWatcher,
    mut tracker: AddressTracker,
    regained_address: Option<RegainedAddress>,
) {
    if !watcher.config.uplink.is_empty() {
        return watch_uplink(&watcher).await;
    }
    let mut pending: Option<(String, u32)> = None;
    let mut healthy_polls = 0;
    let old = watcher.underlay.first();
    loop {
        aligned_timer::wait(UNDERLAY_POLL_INTERVAL).await;
        let mut machine = AddressSnapshot::read(&watcher.dataplane);
        tracker.update(old, &machine, watcher.probes.has_only_dead_paths());
        // An agent that started without the Node's address switches to it as soon as it is back.
        let lookup = regained_address.as_ref().filter(|_| watcher.config.node_ip.is_none());
        let regained = lookup.and_then(|lookup| lookup(&watcher.underlay, &machine.all));
        if machine.preferred.is_empty() && watcher.config.node_ip.is_none() {
            let (networks, view) = (networks(), watcher.mesh.view());
            let near = |ip: &IpAddr| {
                let theirs = peer_addresses(&view, watcher.me).flatten().copied();
                shares_subnet(ip, &networks, theirs.chain(old.copied()))
            };
            machine.steady =
                tracker.successors(old, watcher.dataplane.default_route_addresses(), near);
            machine.preferred.clone_from(&machine.steady);
        }
        // The mesh can use any address, but tunnels use only this one, so probes must succeed too.
        // A proven address stays proven, even if all peers stop responding.
        if healthy_polls < PROVEN_AFTER_POLLS {
            let is_healthy =
                can_reach_all_peers(&watcher.underlay, &watcher.mesh.view(), watcher.me)
                    && !watcher.probes.has_dead_paths();
            healthy_polls = if is_healthy { healthy_polls + 1 } else { 0 };
        }
        let why = match replacement_address(
            &watcher.underlay,
            tracker.is_held(),
            healthy_polls == PROVEN_AFTER_POLLS,
            &machine,
        ) {
            Some(now) => {
                let before = old.map_or_else(
                    || "previously none".to_owned(),
                    |old| format!("previously {old}"),
                );
                Some(format!("the underlay address is now {now}, {before}"))
            }
            None => late_family_address(
                &watcher.underlay,
                &machine,
                &watcher.mesh.view(),
                watcher.me,
            )
            .map(|new| {
                format!(
                    "some nodes are reachable only from {new}, which appeared after the agent \
                     started"
                )
            }),
        };
        let why = regained
            .map(|ip| format!("the Node's address {ip} is now present on this host"))
            .or(why);
        pending = why.map(|why| match pending.take() {
            Some((before, times)) if before == why => (why, times + 1),
            _ => (why, 1),
        });
        if let Some((why, CONFIRMATION_POLLS)) = &pending {
            watcher.restart.request(why.clone());
        }
    }
}

/// Restarts the agent when `UPLINK` selects another address.
async fn watch_uplink(watcher: &UnderlayWatcher) {
    let (mut checked, mut confirmations) = (Vec::new(), 0);
    loop {
        aligned_timer::wait(UNDERLAY_POLL_INTERVAL).await;
        let addresses = watcher.dataplane.addresses();
        if addresses == checked && confirmations == 0 {
            continue;
        }
        checked = addresses;
        let replacement = uplink::replacement(&watcher.config).await;
        confirmations = if replacement.is_some() { confirmations + 1 } else { 0 };
        if let Some(address) = replacement.filter(|_| confirmations == CONFIRMATION_POLLS) {
            watcher.restart.request(format!("the uplink's address is now {address}"));
        }
    }
}

/// Extracts the IP address from a socket address.
pub fn sockaddr_ip(address: &SockaddrStorage) -> Option<IpAddr> {
    let v4 = address.as_sockaddr_in().map(|v4| IpAddr::from(v4.ip()));
    v4.or_else(|| address.as_sockaddr_in6().map(|v6| IpAddr::from(v6.ip())))
}

#[cfg(test)]
mod tests {
    use weft_mesh::net::Liveness::{self, Alive, Dead};
    use weft_mesh::net::Member;
    use weft_proto::wire::v1::NodeRecord;

    use super::*;

    const ME: NodeId = NodeId([1; 16]);

    /// Returns a view of this node and its peers, each with one address.
    fn view(own: IpAddr, others: &[(IpAddr, Liveness)]) -> MeshView {
        let member = |(n, (underlay, liveness)): (u8, &(IpAddr, Liveness))| {
            let node = NodeId([n; 16]);
            let record = NodeRecord { underlay: vec![*underlay], ..NodeRecord::new(node, "n", 1) };
            (node, Member { record: Arc::new(record), liveness: *liveness })
        };
        let own = (own, Alive);
        let all = (1..).zip([&own].into_iter().chain(others)).map(member);
        MeshView { members: all.collect() }
    }

    fn snapshot(steady: &[IpAddr], preferred: &[IpAddr], all: &[IpAddr]) -> AddressSnapshot {
        AddressSnapshot {
            preferred: preferred.to_vec(),
            steady: steady.to_vec(),
            all: all.to_vec(),
        }
    }

    #[test]
    fn an_address_that_disappears_is_replaced() {
        let [a, b] = ["192.0.2.1", "192.0.2.2"].map(|ip| ip.parse::<IpAddr>().unwrap());
        let held = |seen| replacement_address(&[a], true, false, &seen);
        assert_eq!(held(snapshot(&[a], &[a], &[a])), None);
        assert_eq!(held(snapshot(&[b], &[b], &[a, b])), None, "the old one still works");
        assert_eq!(held(snapshot(&[], &[], &[])), None, "there is no alternative");
        assert_eq!(held(snapshot(&[b], &[b], &[b])), Some(b));
        assert_eq!(held(snapshot(&[], &[b], &[b])), None, "its link may come back");
        assert_eq!(
            replacement_address(&[a], false, false, &snapshot(&[], &[b], &[b])),
            Some(b),
            "better than none"
        );
        assert_eq!(replacement_address(&[a], true, true, &snapshot(&[b], &[b], &[b])), Some(b));
        assert_eq!(held(snapshot(&[], &[a], &[])), None, "a restart would pick the same address");
        let a6: IpAddr = "2001:db8::1".parse().unwrap();
        let without =
            |held| replacement_address(&[a6, a], held, false, &snapshot(&[a], &[a], &[a]));
        assert_eq!((without(true), without(false)), (None, Some(a)), "it may come back, too");
        let other: IpAddr = "2001:db8::2".parse().unwrap();
        let both = [a, other];
        assert_eq!(
            replacement_address(&[a6], true, true, &snapshot(&both, &both, &both)),
            Some(a),
            "IPv6 is up without it"
        );
    }

    #[test]
    fn an_address_that_appears_after_startup_is_adopted() {
        let [docker, a, a6] =
            ["172.17.0.1", "192.0.2.1", "2001:db8::1"].map(|ip| ip.parse::<IpAddr>().unwrap());
        let moved = |used: &[IpAddr], held, seen| replacement_address(used, held, false, &seen);
        assert_eq!(moved(&[], false, snapshot(&[a], &[a], &[a])), Some(a), "none was used");
        assert_eq!(moved(&[docker], false, snapshot(&[a], &[a], &[docker, a])), Some(a));
        assert_eq!(moved(&[docker], false, snapshot(&[], &[docker], &[docker])), None);
        assert_eq!(moved(&[a6], true, snapshot(&[a, a6], &[a, a6], &[a, a6])), Some(a));
        assert_eq!(
            moved(&[a], true, snapshot(&[a6], &[a6], &[a, a6])),
            None,
            "only its route was removed"
        );
    }

    #[test]
    fn a_modem_address_is_dropped_if_the_wire_is_back_and_no_peer_replies() {
        let [modem, wire] = ["100.64.0.7", "192.0.2.1"].map(|ip| ip.parse::<IpAddr>().unwrap());
        let mut tracker =
            AddressTracker::new(Some(&modem), &snapshot(&[modem], &[modem], &[modem]));
        let mut poll = |isolated| {
            let both = snapshot(&[wire], &[wire], &[modem, wire]);
            tracker.update(Some(&modem), &both, isolated);
            replacement_address(&[modem], tracker.is_held(), false, &both)
        };
        assert!((1..MAX_ISOLATED_POLLS).all(|_| poll(true).is_none()), "peers may still reach it");
        assert_eq!(poll(true), Some(wire));
        assert_eq!(poll(false), None, "a peer replies");
    }

    #[test]
    fn the_node_address_is_replaced_before_kubernetes_reports_the_change() {
        let [old, new, other, v6, link_local] =
            ["192.0.2.1", "192.0.2.2", "198.51.100.1", "2001:db8::1", "169.254.7.7"]
                .map(|ip| ip.parse::<IpAddr>().unwrap());
        let mut tracker = AddressTracker::new(Some(&old), &snapshot(&[], &[], &[other]));
        let successors = |tracker: &AddressTracker, routed: &[IpAddr]| {
            tracker.successors(Some(&old), routed.to_vec(), |_| false)
        };
        assert!(successors(&tracker, &[new]).is_empty(), "the old one was never there");
        tracker.update(Some(&old), &snapshot(&[old], &[old], &[old, other]), false);
        assert!(successors(&tracker, &[new]).is_empty(), "it is there");
        let without = snapshot(&[], &[], &[other, new]);
        tracker.update(Some(&old), &without, false);
        assert_eq!(
            successors(&tracker, &[other, new]),
            [new],
            "the other address is on another network"
        );
        assert!(successors(&tracker, &[link_local, v6]).is_empty(), "DHCP has not answered yet");
        (0..MAX_ABSENT_POLLS).for_each(|_| tracker.update(Some(&old), &without, false));
        assert_eq!(successors(&tracker, &[other, v6]), [other, v6], "better than none");
    }

    /// DHCP gives the node a new address, while Kubernetes keeps reporting the old one.
    #[test]
    fn a_new_address_is_adopted_whenever_it_appears() {
        let [old, new, other] =
            ["192.0.2.1", "192.0.2.2", "198.51.100.1"].map(|ip| ip.parse::<IpAddr>().unwrap());
        // The Node's address is configured, so nothing else is preferred or steady.
        let with = |all: &[IpAddr]| snapshot(&[old], &[old], all);
        let after = |polls: &[AddressSnapshot]| {
            let mut tracker = AddressTracker::new(Some(&old), &with(&[old, other]));
            polls.iter().for_each(|seen| tracker.update(Some(&old), seen, false));
            tracker.update(Some(&old), &snapshot(&[], &[], &[other, new]), false);
            let found = tracker.successors(Some(&old), vec![other, new], |_| false);
            replacement_address(
                &[old],
                tracker.is_held(),
                false,
                &snapshot(&found, &found, &[other, new]),
            )
        };
        let both = || with(&[old, other, new]);
        assert_eq!(after(&[]), Some(new), "before the agent was up");
        assert_eq!(after(&[with(&[old, other])]), Some(new));
        assert_eq!(after(&[both()]), Some(new), "just before the old one was removed");
        assert_eq!(after(&[both(), both()]), None, "it may be of another network");
    }

    /// The floating address coexisted with the node's own, and was the Node's address.
    #[test]
    fn the_own_address_replaces_a_floating_address_that_moves_away() {
        let [floating, own, elsewhere, peer, far] =
            ["192.0.2.100", "192.0.2.1", "203.0.113.7", "192.0.2.2", "198.51.100.2"]
                .map(|ip| ip.parse::<IpAddr>().unwrap());
        let networks = ["192.0.2.1/24", "192.0.2.100/32", "203.0.113.7/32", "127.0.0.1/8"]
            .map(|net| net.parse::<IpNet>().unwrap());
        let near =
            |of: IpAddr, nodes: &[IpAddr]| shares_subnet(&of, &networks, nodes.iter().copied());
        assert!(near(own, &[floating]), "the floating address is in the same subnet");
        // A floating address that is routed to the node, as with BGP.
        assert!(near(own, &[elsewhere, peer]) && !near(own, &[elsewhere, far]));
        assert!(!near(floating, &[floating, peer]) && !near(own, &[own]));

        let mut tracker =
            AddressTracker::new(Some(&floating), &snapshot(&[], &[], &[floating, own]));
        let gone = snapshot(&[], &[], &[own]);
        tracker.update(Some(&floating), &gone, false);
        let next = |tracker: &AddressTracker, near| {
            tracker.successors(Some(&floating), vec![own], |_| near)
        };
        assert_eq!((next(&tracker, true), next(&tracker, false)), (vec![own], vec![]));
        // If each node is behind its own router, the tunnels decide: peers are alive, but none
        // replies.
        (0..MAX_ISOLATED_POLLS).for_each(|_| tracker.update(Some(&floating), &gone, true));
        assert_eq!(next(&tracker, false), [own]);
    }

    /// The node has no default route until a second cable is plugged in.
    #[test]
    fn a_proven_address_is_kept() {
        let [a, a6, other] =
            ["192.0.2.1", "2001:db8::1", "198.51.100.1"].map(|ip| ip.parse::<IpAddr>().unwrap());
        assert_eq!(
            replacement_address(&[a], false, true, &snapshot(&[other], &[other], &[a, other])),
            None
        );
        let both = [other, a6];
        assert_eq!(replacement_address(&[a6], true, true, &snapshot(&both, &both, &both)), None);

        let with = |others: &[(IpAddr, Liveness)]| can_reach_all_peers(&[a], &view(a, others), ME);
        assert!(!with(&[]), "there is no peer to confirm it");
        assert!(!with(&[(other, Dead)]));
        assert!(with(&[(other, Alive), (a6, Dead)]));
        assert!(!with(&[(other, Alive), (a6, Alive)]), "one is out of reach");
    }

    /// DHCP replied before the first router advertisement arrived.
    #[test]
    fn a_late_address_family_is_adopted_if_a_peer_has_no_other() {
        let [a, b, a6, b6] = ["192.0.2.1", "192.0.2.2", "2001:db8::1", "2001:db8::2"]
            .map(|ip| ip.parse::<IpAddr>().unwrap());
        let among = |used: &[IpAddr], steady: &[IpAddr], all: &[IpAddr], other| {
            late_family_address(used, &snapshot(steady, steady, all), &view(a, &[other]), ME)
        };
        let found = |steady: &[IpAddr], other| among(&[a], steady, &[a, a6], other);
        assert_eq!(found(&[a, a6], (b6, Alive)), Some(a6));
        assert_eq!(found(&[a], (b6, Alive)), None, "there is none");
        assert_eq!(found(&[a, a6], (b, Alive)), None);
        assert_eq!(found(&[a, a6], (b6, Dead)), None);
        assert_eq!(found(&[a6], (b6, Alive)), None, "the old one would be given up");
        let both = [a, a6];
        assert_eq!(among(&both, &both, &both, (b6, Alive)), None, "it is used");
        assert_eq!(among(&both, &both, &[a], (b6, Alive)), None, "deprecated, and the only one");
        assert_eq!(
            among(&[a, b6], &both, &both, (b6, Alive)),
            Some(a6),
            "it replaces another address"
        );
    }
}
