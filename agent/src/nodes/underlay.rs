//! Notices that the node has another underlay address, and then starts the agent anew.
//!
//! A DHCP lease may not have been renewed, or a cable may be in another port. Or the right address
//! came after the agent, when the machine started. Tunnels, node records and sockets all use the
//! old address. The new start alone changes nothing in the kernel.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use ipnet::IpNet;
use nix::ifaddrs::{InterfaceAddress, getifaddrs};
use weft_proto::id::NodeId;

use crate::daemon::App;
use crate::kubernetes::ip;
use weft_dataplane::DataplaneHandle;
use weft_host::aligned_timer;
use weft_mesh::net::{MeshView, PeerNet};

/// Between two looks.
const LOOK: Duration = Duration::from_secs(1);
/// Looks in a row that must agree: an address is often taken away and given back at once.
const AGREE: u32 = 3;
/// After so many looks in a row at which the address served all other nodes, it is *proven*.
const PROVEN: u32 = 60;
/// After so many looks in a row without the address, any other is better than none, even that of a
/// bridge of Docker's. Until then a switch may only be starting.
const GONE: u32 = 600;
/// After so many looks in a row at which no other node answered through its tunnel, an address is
/// left for a steady one; and if it is gone, for any.
const IDLE: u32 = 60;

/// What the machine says of its addresses.
pub(crate) struct Seen {
    preferred: Vec<IpAddr>,
    /// Those of them that are configured, or go with a default route.
    steady: Vec<IpAddr>,
    /// All but deprecated ones that have a successor.
    all: Vec<IpAddr>,
}

impl Seen {
    pub(crate) fn of(dataplane: &DataplaneHandle) -> Self {
        Self {
            preferred: dataplane.underlay(),
            steady: dataplane.steady_underlay(),
            all: dataplane.lasting_addresses(),
        }
    }
}

/// The address in use, from look to look.
#[derive(Default)]
pub(crate) struct Hold {
    /// It is steady, or was until lately.
    held: bool,
    /// Looks in a row without it.
    gone: u32,
    /// Looks in a row at which it was not there, or not steady, and nobody answered.
    idle: u32,
    /// All that the machine had at the last look at which the address was there.
    latest: Vec<IpAddr>,
    /// The same of the look before that one, if there was one.
    beside: Vec<IpAddr>,
}

impl Hold {
    /// The first look is taken when the address is chosen. The machine may have another one before
    /// the agent is up, and then no later look would tell that the old one was ever there.
    pub(crate) fn new(chosen: Option<&IpAddr>, seen: &Seen) -> Self {
        let mut hold = Self::default();
        hold.update(chosen, seen, false);
        hold
    }

    /// Takes in one look. `mute`: other nodes are alive, and none answers through its tunnel.
    fn update(&mut self, old: Option<&IpAddr>, seen: &Seen, mute: bool) {
        let is_in = |all: &[IpAddr]| old.is_some_and(|old| all.contains(old));
        let (there, steady) = (is_in(&seen.all), is_in(&seen.steady));
        if there {
            // What is new at the last of these looks has come in its place: systemd-networkd takes
            // the old address away only when the new one is there.
            let before = std::mem::replace(&mut self.latest, seen.all.clone());
            self.beside = if before.is_empty() { seen.all.clone() } else { before };
        }
        self.gone = if there { 0 } else { self.gone + 1 };
        self.idle = if !steady && mute { self.idle + 1 } else { 0 };
        self.held = steady || self.held && self.gone < GONE;
    }

    /// See [`moved`]. After an outage a node may still use the address of its modem, at which
    /// nobody reaches it, although the default route leads over the wire again.
    fn is_held(&self) -> bool {
        self.held && self.idle < IDLE
    }

    /// What takes the place of an address that is gone, and was that of the Node, out of those that
    /// go with the default routes. Kubernetes may tell the new one late, or never: k3s gives the
    /// kubelet an address only when it starts. These have to wait, since the old one may come back:
    ///
    /// - an address that was there beside the old one: it may be of another network, unless that is
    ///   the nodes' (`near`). Keepalived and kube-vip lend a node an address beside its own, and take
    ///   it away again;
    /// - one of the other family: routers advertise themselves before DHCP has answered;
    /// - one that a client of DHCP has made up because nobody answers.
    fn successors(
        &self,
        old: Option<&IpAddr>,
        routed: Vec<IpAddr>,
        near: impl Fn(&IpAddr) -> bool,
    ) -> Vec<IpAddr> {
        let Some(old) = old.filter(|_| self.gone > 0 && !self.beside.is_empty()) else {
            return Vec::new();
        };
        let made_up = |ip: &IpAddr| matches!(ip, IpAddr::V4(ip) if ip.is_link_local());
        let follows = |ip: &IpAddr| {
            let fits = ip.is_ipv6() == old.is_ipv6() && !made_up(ip);
            fits && (!self.beside.contains(ip) || near(ip))
        };
        let any = self.gone >= GONE || self.idle >= IDLE;
        routed.into_iter().filter(|ip| any || follows(ip)).collect()
    }
}

/// The address to start anew with, if there is a better one than the first of `used`. `held`: that
/// one is steady, or was until lately. `proven`: it has served all other nodes for long.
fn moved(used: &[IpAddr], held: bool, proven: bool, seen: &Seen) -> Option<IpAddr> {
    match used.first().filter(|old| seen.all.contains(old)) {
        None => successor(used.first(), held, seen),
        // Such a node may have had no default route, until somebody gave it one by another wire.
        Some(_) if proven => None,
        Some(old) => better(used, old, held, seen),
    }
}

/// The old address is gone from this machine. If it was held, only a steady one takes its place.
fn successor(old: Option<&IpAddr>, held: bool, seen: &Seen) -> Option<IpAddr> {
    let new = seen.preferred.first().filter(|new| old != Some(*new))?;
    // All IPv6 addresses vanish while a link is down, and come back with it. Those of IPv4 stay.
    let link_down = old.is_some_and(IpAddr::is_ipv6) && seen.preferred.iter().all(IpAddr::is_ipv4);
    (!held || !link_down && seen.steady.contains(new)).then_some(*new)
}

/// The old address still works, also if it is not the preferred one any more. It is left if it was
/// only there first, or if the new one is of a family that this node has not used so far: IPv6 is
/// often there before DHCP has answered, and peers may have nothing but IPv4.
fn better(used: &[IpAddr], old: &IpAddr, held: bool, seen: &Seen) -> Option<IpAddr> {
    let new = seen.steady.first().filter(|new| *new != old)?;
    (!held || !has_family(used, new) && seen.steady.contains(old)).then_some(*new)
}

/// What the others that are alive say of their addresses.
fn others(view: &MeshView, me: NodeId) -> impl Iterator<Item = &[IpAddr]> {
    let others = view.members.iter().filter(move |(node, _)| **node != me && view.is_alive(**node));
    others.map(|(_, member)| &*member.record.underlay)
}

fn has_family(addresses: &[IpAddr], of: &IpAddr) -> bool {
    addresses.iter().any(|ip| ip.is_ipv6() == of.is_ipv6())
}

/// True if other nodes are alive, and this one can send to each of them from the addresses it uses.
fn serves(used: &[IpAddr], view: &MeshView, me: NodeId) -> bool {
    let mut theirs = others(view, me).peekable();
    theirs.peek().is_some() && theirs.all(|all| all.iter().any(|ip| has_family(used, ip)))
}

/// An address that came after the agent, if some node can be reached from no other, for want of its
/// family. After a new start the agent uses this one and the old one.
fn missed(used: &[IpAddr], seen: &Seen, view: &MeshView, me: NodeId) -> Option<IpAddr> {
    // A new life would take a deprecated one again, as long as it is a steady one.
    let is_there = |ip: &IpAddr| seen.all.contains(ip) || seen.steady.contains(ip);
    let left: Vec<IpAddr> = used.iter().copied().filter(is_there).collect();
    left.first().filter(|old| seen.steady.contains(old))?;
    let new = seen.steady.iter().find(|new| !has_family(&left, new))?;
    let alone =
        |all: &[IpAddr]| has_family(all, new) && !all.iter().any(|ip| has_family(&left, ip));
    others(view, me).any(alone).then_some(*new)
}

/// The addresses of this machine, each with the network that its device leads to.
fn networks() -> Vec<IpNet> {
    let network = |found: InterfaceAddress| {
        let (address, mask) = (ip(&found.address?)?, ip(&found.netmask?)?);
        IpNet::with_netmask(address, mask).ok()
    };
    getifaddrs().map(|all| all.filter_map(network).collect()).unwrap_or_default()
}

/// One of these nodes is in the network of this address of the machine.
fn is_near(address: &IpAddr, networks: &[IpNet], mut nodes: impl Iterator<Item = IpAddr>) -> bool {
    let around = |node: &IpAddr| {
        networks.iter().any(|net| net.addr() == *address && node != address && net.contains(node))
    };
    nodes.any(|node| around(&node))
}

/// Asks for a new life when the underlay address has changed.
pub(crate) async fn watch(app: Arc<App>, mut hold: Hold) {
    if !app.config.uplink.is_empty() {
        return watch_uplink(&app).await;
    }
    let mut seen: Option<(String, u32)> = None;
    let mut served = 0;
    let old = app.overlay.underlay.first();
    loop {
        aligned_timer::wait(LOOK).await;
        let mut machine = Seen::of(&app.dataplane);
        hold.update(old, &machine, app.has_only_dead_paths());
        // A life that began without the Node's address takes it as soon as it is back.
        let wired = app.kubernetes.as_ref().filter(|_| app.config.node_ip.is_none());
        let regained = wired.and_then(|wired| wired.regained(&app.overlay.underlay, &machine.all));
        if machine.preferred.is_empty() && app.config.node_ip.is_none() {
            let (networks, view) = (networks(), app.mesh.view());
            let near = |ip: &IpAddr| {
                let theirs = others(&view, app.me).flatten().copied();
                is_near(ip, &networks, theirs.chain(old.copied()))
            };
            machine.steady = hold.successors(old, app.dataplane.routed_underlay(), near);
            machine.preferred.clone_from(&machine.steady);
        }
        // The mesh uses any address, but tunnels only this one: so probes have to come back as
        // well. An address that is proven stays so, even if all other nodes fall silent.
        if served < PROVEN {
            let serves =
                serves(&app.overlay.underlay, &app.mesh.view(), app.me) && !app.has_dead_paths();
            served = if serves { served + 1 } else { 0 };
        }
        let why = match moved(&app.overlay.underlay, hold.is_held(), served == PROVEN, &machine) {
            Some(now) => {
                let before =
                    old.map_or_else(|| "there was none".to_owned(), |old| format!("it was {old}"));
                Some(format!("the underlay address is now {now}, {before}"))
            }
            None => missed(&app.overlay.underlay, &machine, &app.mesh.view(), app.me)
                .map(|new| format!("only from {new}, which came later, some nodes can be reached")),
        };
        let why = regained.map(|ip| format!("the Node's address {ip} is here now")).or(why);
        seen = why.map(|why| match seen.take() {
            Some((before, times)) if before == why => (why, times + 1),
            _ => (why, 1),
        });
        if let Some((why, AGREE)) = &seen {
            app.renew(why.clone());
        }
    }
}

/// Restarts the agent when `UPLINK` selects another address.
async fn watch_uplink(app: &App) {
    let (mut checked, mut confirmations) = (Vec::new(), 0);
    loop {
        aligned_timer::wait(LOOK).await;
        let addresses = app.dataplane.addresses();
        if addresses == checked && confirmations == 0 {
            continue;
        }
        checked = addresses;
        let replacement = super::uplink::replacement(app).await;
        confirmations = if replacement.is_some() { confirmations + 1 } else { 0 };
        if let Some(address) = replacement.filter(|_| confirmations == AGREE) {
            app.renew(format!("UPLINK now selects the underlay address {address}"));
        }
    }
}

#[cfg(test)]
mod tests {
    use weft_proto::wire::v1::NodeRecord;

    use super::*;
    use weft_mesh::net::Liveness::{self, Alive, Dead};
    use weft_mesh::net::Member;

    const ME: NodeId = NodeId([1; 16]);

    /// This node and others, each with one address.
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

    fn seen(steady: &[IpAddr], preferred: &[IpAddr], all: &[IpAddr]) -> Seen {
        Seen { preferred: preferred.to_vec(), steady: steady.to_vec(), all: all.to_vec() }
    }

    #[test]
    fn an_address_that_is_gone_is_left() {
        let [a, b] = ["192.0.2.1", "192.0.2.2"].map(|ip| ip.parse::<IpAddr>().unwrap());
        let held = |seen| moved(&[a], true, false, &seen);
        assert_eq!(held(seen(&[a], &[a], &[a])), None);
        assert_eq!(held(seen(&[b], &[b], &[a, b])), None, "the old one still works");
        assert_eq!(held(seen(&[], &[], &[])), None, "there is nothing to go to");
        assert_eq!(held(seen(&[b], &[b], &[b])), Some(b));
        assert_eq!(held(seen(&[], &[b], &[b])), None, "its link may come back");
        assert_eq!(moved(&[a], false, false, &seen(&[], &[b], &[b])), Some(b), "better than none");
        assert_eq!(moved(&[a], true, true, &seen(&[b], &[b], &[b])), Some(b));
        assert_eq!(held(seen(&[], &[a], &[])), None, "a new life would find the same");
        let a6: IpAddr = "2001:db8::1".parse().unwrap();
        let without = |held| moved(&[a6, a], held, false, &seen(&[a], &[a], &[a]));
        assert_eq!((without(true), without(false)), (None, Some(a)), "it may come back, too");
        let other: IpAddr = "2001:db8::2".parse().unwrap();
        let both = [a, other];
        assert_eq!(moved(&[a6], true, true, &seen(&both, &both, &both)), Some(a), "it has not");
    }

    #[test]
    fn an_address_that_comes_after_the_agent_is_taken() {
        let [docker, a, a6] =
            ["172.17.0.1", "192.0.2.1", "2001:db8::1"].map(|ip| ip.parse::<IpAddr>().unwrap());
        let moved = |used: &[IpAddr], held, seen| moved(used, held, false, &seen);
        assert_eq!(moved(&[], false, seen(&[a], &[a], &[a])), Some(a), "none was used");
        assert_eq!(moved(&[docker], false, seen(&[a], &[a], &[docker, a])), Some(a));
        assert_eq!(moved(&[docker], false, seen(&[], &[docker], &[docker])), None);
        assert_eq!(moved(&[a6], true, seen(&[a, a6], &[a, a6], &[a, a6])), Some(a));
        assert_eq!(moved(&[a], true, seen(&[a6], &[a6], &[a, a6])), None, "only its route went");
    }

    #[test]
    fn the_address_of_a_modem_is_left_once_the_wire_is_back_and_nobody_answers() {
        let [modem, wire] = ["100.64.0.7", "192.0.2.1"].map(|ip| ip.parse::<IpAddr>().unwrap());
        let mut hold = Hold::new(Some(&modem), &seen(&[modem], &[modem], &[modem]));
        let mut look = |mute| {
            let both = seen(&[wire], &[wire], &[modem, wire]);
            hold.update(Some(&modem), &both, mute);
            moved(&[modem], hold.is_held(), false, &both)
        };
        assert!((1..IDLE).all(|_| look(true).is_none()), "it may still be found");
        assert_eq!(look(true), Some(wire));
        assert_eq!(look(false), None, "somebody answers");
    }

    #[test]
    fn the_nodes_address_has_a_successor_before_kubernetes_tells_it() {
        let [old, new, other, v6, made_up] =
            ["192.0.2.1", "192.0.2.2", "198.51.100.1", "2001:db8::1", "169.254.7.7"]
                .map(|ip| ip.parse::<IpAddr>().unwrap());
        let mut hold = Hold::new(Some(&old), &seen(&[], &[], &[other]));
        let successors = |hold: &Hold, routed: &[IpAddr]| {
            hold.successors(Some(&old), routed.to_vec(), |_| false)
        };
        assert!(successors(&hold, &[new]).is_empty(), "the old one was never there");
        hold.update(Some(&old), &seen(&[old], &[old], &[old, other]), false);
        assert!(successors(&hold, &[new]).is_empty(), "it is there");
        let without = seen(&[], &[], &[other, new]);
        hold.update(Some(&old), &without, false);
        assert_eq!(successors(&hold, &[other, new]), [new], "the other has another network");
        assert!(successors(&hold, &[made_up, v6]).is_empty(), "DHCP has not answered yet");
        (0..GONE).for_each(|_| hold.update(Some(&old), &without, false));
        assert_eq!(successors(&hold, &[other, v6]), [other, v6], "better than none");
    }

    /// DHCP gives the node another address, and Kubernetes goes on telling the old one.
    #[test]
    fn a_new_address_is_taken_whenever_it_comes() {
        let [old, new, other] =
            ["192.0.2.1", "192.0.2.2", "198.51.100.1"].map(|ip| ip.parse::<IpAddr>().unwrap());
        // The Node's address is configured, so nothing else is preferred or steady.
        let with = |all: &[IpAddr]| seen(&[old], &[old], all);
        let after = |looks: &[Seen]| {
            let mut hold = Hold::new(Some(&old), &with(&[old, other]));
            looks.iter().for_each(|seen| hold.update(Some(&old), seen, false));
            hold.update(Some(&old), &seen(&[], &[], &[other, new]), false);
            let found = hold.successors(Some(&old), vec![other, new], |_| false);
            moved(&[old], hold.is_held(), false, &seen(&found, &found, &[other, new]))
        };
        let both = || with(&[old, other, new]);
        assert_eq!(after(&[]), Some(new), "before the agent was up");
        assert_eq!(after(&[with(&[old, other])]), Some(new));
        assert_eq!(after(&[both()]), Some(new), "a moment before the old one went");
        assert_eq!(after(&[both(), both()]), None, "it may be of another network");
    }

    /// The node had it beside its own, and it was that of the Node.
    #[test]
    fn a_floating_address_that_moves_on_leaves_the_nodes_own() {
        let [floating, own, elsewhere, peer, far] =
            ["192.0.2.100", "192.0.2.1", "203.0.113.7", "192.0.2.2", "198.51.100.2"]
                .map(|ip| ip.parse::<IpAddr>().unwrap());
        let networks = ["192.0.2.1/24", "192.0.2.100/32", "203.0.113.7/32", "127.0.0.1/8"]
            .map(|net| net.parse::<IpNet>().unwrap());
        let near = |of: IpAddr, nodes: &[IpAddr]| is_near(&of, &networks, nodes.iter().copied());
        assert!(near(own, &[floating]), "it was lent to the same network");
        // One that comes by a router, as with BGP.
        assert!(near(own, &[elsewhere, peer]) && !near(own, &[elsewhere, far]));
        assert!(!near(floating, &[floating, peer]) && !near(own, &[own]));

        let mut hold = Hold::new(Some(&floating), &seen(&[], &[], &[floating, own]));
        let gone = seen(&[], &[], &[own]);
        hold.update(Some(&floating), &gone, false);
        let next = |hold: &Hold, near| hold.successors(Some(&floating), vec![own], |_| near);
        assert_eq!((next(&hold, true), next(&hold, false)), (vec![own], vec![]));
        // Where each node is behind a router of its own, the tunnels tell: others live, and none
        // answers.
        (0..IDLE).for_each(|_| hold.update(Some(&floating), &gone, true));
        assert_eq!(next(&hold, false), [own]);
    }

    /// Without a way out, and then somebody plugs in another cable.
    #[test]
    fn an_address_by_which_others_were_reached_stays() {
        let [a, a6, other] =
            ["192.0.2.1", "2001:db8::1", "198.51.100.1"].map(|ip| ip.parse::<IpAddr>().unwrap());
        assert_eq!(moved(&[a], false, true, &seen(&[other], &[other], &[a, other])), None);
        let both = [other, a6];
        assert_eq!(moved(&[a6], true, true, &seen(&both, &both, &both)), None);

        let with = |others: &[(IpAddr, Liveness)]| serves(&[a], &view(a, others), ME);
        assert!(!with(&[]), "there is nobody to say so");
        assert!(!with(&[(other, Dead)]));
        assert!(with(&[(other, Alive), (a6, Dead)]));
        assert!(!with(&[(other, Alive), (a6, Alive)]), "one is out of reach");
    }

    /// DHCP has answered before a router has advertised itself.
    #[test]
    fn a_family_that_comes_later_is_used_if_somebody_has_no_other() {
        let [a, b, a6, b6] = ["192.0.2.1", "192.0.2.2", "2001:db8::1", "2001:db8::2"]
            .map(|ip| ip.parse::<IpAddr>().unwrap());
        let among = |used: &[IpAddr], steady: &[IpAddr], all: &[IpAddr], other| {
            missed(used, &seen(steady, steady, all), &view(a, &[other]), ME)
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
        assert_eq!(among(&[a, b6], &both, &both, (b6, Alive)), Some(a6), "in the place of another");
    }
}
