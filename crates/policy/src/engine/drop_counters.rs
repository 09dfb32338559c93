//! Counters of refused packets, and their lines in the log.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Instant;

use weft_host::collections::CollectTree;
use weft_proto::Family;
use weft_proto::api::flows::Flow;
use weft_proto::api::{PolicyRefusedPort, PolicyStatus};

use super::recent_refusals::RecentRefusals;
use crate::explain::{End, Explanation, Question, Reason};
use crate::nflog::{Cause, Drop, DropLogLimiter, protocol_name};
use crate::nft::kernel;
use crate::nft::layout::{REFUSED_PORTS, refused_name};
use crate::state::{Direction, Protocol};
use crate::world::World;
use weft_host::text::first_of;
use weft_netlink::codec::{be16, ip};
use weft_netlink::socket::{Refused, Requests};

/// What the kernel counted, kept over the end of its counters.
#[derive(Debug, Default)]
pub(super) struct DropCounters {
    /// By local address and direction, as the kernel has it now.
    now: BTreeMap<(IpAddr, Direction), u64>,
    /// By protocol and destination port.
    ports: Counters<(u8, u16)>,
    totals: BTreeMap<Direction, u64>,
    /// Refused packets that no port counts.
    other: u64,
    limiter: DropLogLimiter,
    recent: RecentRefusals,
    pub(super) logged: u64,
}

/// Sums of kernel counters, which may be reset at any time. What they had at the first look is left
/// out: it may be from an earlier life of the agent.
#[derive(Debug, Default)]
struct Counters<K> {
    last: Option<BTreeMap<K, u64>>,
    sums: BTreeMap<K, u64>,
    /// What keys had that made room for others.
    forgotten: u64,
}

fn since(before: u64, now: u64) -> u64 {
    if now >= before { now - before } else { now }
}

impl DropCounters {
    /// Reads the kernel's counters: of both families, since one that the pod network gets later
    /// may have counted in an earlier life.
    pub(super) fn read(&mut self, nft: &mut Requests) -> Result<(), Refused> {
        let mut found = BTreeMap::new();
        for family in Family::ALL {
            for direction in [Direction::Ingress, Direction::Egress] {
                for (key, count) in kernel::counts(nft, &refused_name(direction, family))? {
                    found.extend(ip(&key).map(|ip| ((ip, direction), count)));
                }
            }
        }
        let ports: BTreeMap<(u8, u16), u64> = kernel::counts(nft, REFUSED_PORTS)?
            .into_iter()
            .filter_map(|(key, count)| {
                let port = be16(key.get(4..)?)?;
                Some(((*key.first()?, port), count))
            })
            .collect_tree();
        self.take(found, ports);
        Ok(())
    }

    fn take(&mut self, found: BTreeMap<(IpAddr, Direction), u64>, ports: BTreeMap<(u8, u16), u64>) {
        if self.ports.last.is_some() {
            for (key, count) in &found {
                let before = self.now.get(key).copied().unwrap_or_default();
                *self.totals.entry(key.1).or_default() += since(before, *count);
            }
        }
        self.now = found;
        self.ports.read(ports);
        let all = self.totals.values().sum::<u64>();
        let by_port = self.ports.sums.values().sum::<u64>() + self.ports.forgotten;
        // Ports are read a moment later: the difference may shrink, what is told must not.
        self.other = self.other.max(all.saturating_sub(by_port));
    }

    /// Refused packets to or from a pod with these addresses.
    pub(super) fn of(&self, addresses: &[IpAddr], direction: Direction) -> u64 {
        addresses.iter().filter_map(|ip| self.now.get(&(*ip, direction))).sum()
    }

    /// The part of the status that says what was refused since the agent started.
    pub(super) fn refused(&self) -> PolicyStatus {
        let port = |((protocol, port), packets): (&(u8, u16), &u64)| PolicyRefusedPort {
            protocol: protocol_name(*protocol),
            port: *port,
            packets: *packets,
        };
        let total = |direction| self.totals.get(&direction).copied().unwrap_or_default();
        PolicyStatus {
            refused_in: total(Direction::Ingress),
            refused_out: total(Direction::Egress),
            refused_ports: self.ports.sums.iter().map(port).collect(),
            refused_other: self.other,
            ..PolicyStatus::default()
        }
    }

    /// What was refused lately, with the rules.
    pub(super) fn recent(&mut self, world: &World, now: Instant) -> Vec<Flow> {
        self.recent.list(now, |drop, direction| why(world, drop, direction))
    }

    /// Writes a refused packet to the log, unless there is too much of it.
    pub(super) fn log(&mut self, world: &World, drop: Drop, now: Instant) {
        self.recent.add(drop, now);
        if self.limiter.admit(drop, now) {
            self.logged += 1;
            tracing::info!(target: "weft_agent::policy", "{}", line(world, &drop));
        }
    }
}

/// A refused packet in words, with names where they are known.
fn line(world: &World, drop: &Drop) -> String {
    let end = |ip: IpAddr, port: Option<u16>| {
        let at = match (port, ip) {
            (Some(port), ip) => std::net::SocketAddr::new(ip, port).to_string(),
            (None, ip) => ip.to_string(),
        };
        // Pods in its node's network speak from there as well, and are not told apart.
        match (world.pod_at(ip), world.node_at(ip)) {
            (Some(pod), _) => format!("{pod} ({at})"),
            (None, Some(node)) => format!("node {node} ({at})"),
            (None, None) => at,
        }
    };
    let from = end(drop.from, drop.ports.map(|(from, _)| from));
    let to = end(drop.to, drop.ports.map(|(_, to)| to));
    let protocol = protocol_name(drop.protocol);
    let (direction, reason) = match drop.cause {
        Cause::Policy(direction) => (
            if direction == Direction::Ingress { "ingress" } else { "egress" },
            why(world, drop, direction),
        ),
        Cause::Stray => ("stray", "TCP of a connection that is not known".to_owned()),
    };
    format!("{protocol} from {from} to {to} refused by policy ({direction}): {reason}")
}

impl<K: Ord + Copy> Counters<K> {
    /// A key beyond the bound is left out: with its counter gone from the kernel
    /// and others in its place, sums would grow for ever. Those that have gone make room.
    fn read(&mut self, now: BTreeMap<K, u64>) {
        const MOST: usize = 256;
        let new = now.keys().filter(|key| !self.sums.contains_key(*key)).count();
        if self.sums.len() + new > MOST {
            let sums = std::mem::take(&mut self.sums);
            let (kept, gone) = sums.into_iter().partition(|(key, _)| now.contains_key(key));
            self.sums = kept;
            self.forgotten += gone.into_values().sum::<u64>();
        }
        for (key, count) in &now {
            let known = |last: &BTreeMap<K, u64>| last.get(key).copied().unwrap_or(0);
            let before = self.last.as_ref().map_or(*count, known);
            if self.sums.contains_key(key) || self.sums.len() < MOST {
                *self.sums.entry(*key).or_default() += since(before, *count);
            }
        }
        self.last = Some(now);
    }
}

/// The reason in the words of the policies.
fn why(world: &World, drop: &Drop, direction: Direction) -> String {
    let protocol = match drop.protocol {
        6 => Protocol::Tcp,
        17 => Protocol::Udp,
        132 => Protocol::Sctp,
        _ => return "no rule allows this protocol".to_owned(),
    };
    let Some((_, port)) = drop.ports else { return "no rule allows it".to_owned() };
    let (from, to) = (End::Address(drop.from), End::Address(drop.to));
    // Also of what goes to this node: what ClusterNetworkPolicies refuse there, they refuse
    // everywhere, before NetworkPolicy or where there is none.
    match world.explain(&Question::new(from, to, protocol, port)) {
        Ok(explanation) => reason(&explanation, direction),
        Err(_) => "not known here any more".to_owned(),
    }
}

fn reason(explanation: &Explanation, direction: Direction) -> String {
    let side = match direction {
        Direction::Ingress => &explanation.ingress,
        Direction::Egress => &explanation.egress,
    };
    if side.allowed {
        return "allowed by now".to_owned();
    }
    match &side.reason {
        Reason::Rule { policy, field, .. } => format!("{policy} {field}"),
        Reason::NoRule { policies, .. } => {
            format!("no rule of {} allows it", first_of(policies.iter(), 3))
        }
        Reason::Unknown { .. } => "the pod is not known yet".to_owned(),
        Reason::Itself
        | Reason::OwnNode
        | Reason::NoPod
        | Reason::NotSelected
        | Reason::NotMentioned { .. } => "no policy applies any more".to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::world::{Change, Settings};
    use weft_proto::settings::UnknownPods;

    #[test]
    fn a_line_names_pods_and_policy() {
        let settings = Settings { unknown: UnknownPods::Deny, ipv4: true, ipv6: false };
        let mut world = World::new(settings);
        let pod = |name: &str, address: &str| {
            let object = json!({
                "metadata": {"namespace": "default", "name": name, "uid": name},
                "status": {"podIP": address},
            });
            Change::Pod(serde_json::from_value(object).unwrap())
        };
        let policy = json!({
            "metadata": {"namespace": "default", "name": "closed"},
            "spec": {"podSelector": {}},
        });
        world.apply_all(vec![
            Change::Namespace(
                serde_json::from_value(json!({"metadata": {"name": "default"}})).unwrap(),
            ),
            pod("a", "10.32.0.2"),
            pod("b", "10.32.0.3"),
            Change::Policy(serde_json::from_value(policy).unwrap()),
        ]);
        let drop = Drop {
            cause: Cause::Policy(Direction::Ingress),
            from: "10.32.0.2".parse().unwrap(),
            to: "10.32.0.3".parse().unwrap(),
            protocol: 6,
            ports: Some((4000, 80)),
        };
        assert_eq!(
            line(&world, &drop),
            "tcp from default/a (10.32.0.2:4000) to default/b (10.32.0.3:80) refused by policy \
             (ingress): no rule of NetworkPolicy default/closed allows it"
        );
        let ping = Drop { protocol: 1, ports: None, from: "192.0.2.1".parse().unwrap(), ..drop };
        assert_eq!(
            line(&world, &ping),
            "icmp from 192.0.2.1 to default/b (10.32.0.3) refused by policy (ingress): no rule \
             allows this protocol"
        );
        let [overlay, known] = ["10.40.0.1", "192.0.2.2"].map(|ip| ip.parse::<IpAddr>().unwrap());
        world.apply(Change::Overlay([(overlay, vec![known])].into()));
        let node = line(&world, &Drop { from: overlay, ..drop });
        assert!(node.starts_with("tcp from node 192.0.2.2 (10.40.0.1:4000) to "), "{node}");
        let stray = line(&world, &Drop { cause: Cause::Stray, ..drop });
        assert!(stray.ends_with("(stray): TCP of a connection that is not known"), "{stray}");
    }

    #[test]
    fn sums_survive_counters_that_begin_anew() {
        let mut counters = Counters::default();
        for (count, sum) in [(5, 0), (7, 2), (2, 4), (2, 4)] {
            counters.read(BTreeMap::from([(80, count)]));
            assert_eq!(counters.sums[&80], sum);
        }
        counters.read(BTreeMap::new());
        counters.read((0..1000).map(|port| (port, 1)).collect());
        assert_eq!(counters.sums.len(), 256);
        // Somebody has tried all ports, and the kernel has forgotten them.
        counters.read(BTreeMap::from([(80, 3), (5000, 1)]));
        assert_eq!((counters.sums.len(), counters.sums[&5000]), (2, 1));
        assert_eq!(counters.forgotten, 255);
    }

    #[test]
    fn what_an_earlier_life_counted_is_not_told_again() {
        let pod = |n: u8| (IpAddr::from([10, 32, 0, n]), Direction::Ingress);
        let mut drop_counters = DropCounters::default();
        drop_counters.take([(pod(1), 1000), (pod(2), 5)].into(), [((6, 80), 900)].into());
        let told = drop_counters.refused();
        assert_eq!((told.refused_in, told.refused_ports[0].packets, told.refused_other), (0, 0, 0));
        // The first pod has gone.
        drop_counters.take([(pod(2), 9)].into(), [((6, 80), 903)].into());
        let told = drop_counters.refused();
        assert_eq!((told.refused_in, told.refused_ports[0].packets, told.refused_other), (4, 3, 1));
        // More ports than are counted one by one.
        drop_counters.take([(pod(2), 2009)].into(), [((6, 80), 1003)].into());
        assert_eq!(drop_counters.refused().refused_other, 1901);
        drop_counters.take([(pod(2), 2009)].into(), [((6, 80), 1004)].into());
        assert_eq!(drop_counters.refused().refused_other, 1901, "it never shrinks");
    }
}
