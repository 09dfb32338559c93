//! Egress traffic: it is masqueraded or dropped, unless the configuration exempts its destination.

use std::iter;
use std::net::IpAddr;

use ipnet::IpNet;
use weft_proto::Family;
use weft_proto::names::{BRIDGE, VXLAN};

use super::ruleset::{Add, net};
use crate::DataplaneConfig;
use weft_netlink::UDP;
use weft_netlink::nft::expr::{DROP, JUMP, RETURN, Rule};
use weft_netlink::nft::nat::Ports;

/// Chain that drops invalid egress packets. It exists only if some destinations are exempt.
pub(super) const INVALID_CHAIN: &str = "invalid";
/// Ports that anybody may have begin here.
const FIRST: u16 = 1024;
/// Rows of free ports that are shorter than this are not kept to: where two pods have the same port
/// and the same server, one of them needs another port of its row.
const SHORT: u16 = 1024;

/// Packets that tracking takes for part of no connection leave nothing behind that could translate
/// them: a late FIN, say, after a connection was silent for so long that it is forgotten. With a
/// pod's address nobody outside can answer, and providers of networks take them for forged.
///
/// Between pods they pass, by whatever way: a node may see only one direction of a connection. So
/// does what somebody keeps from being tracked on purpose.
///
/// Packets to destinations that are not masqueraded pass too, because they need no translation.
pub(crate) fn astray(ranges: &[IpNet], config: &DataplaneConfig, add: &mut Add<'_>) {
    if !config.masquerade {
        return;
    }
    let has_exemptions = !config.no_masquerade_cidrs.is_empty();
    if has_exemptions {
        return_for(config.no_masquerade_cidrs.iter().copied(), INVALID_CHAIN, add);
        add(INVALID_CHAIN, Rule::default().verdict(DROP, None));
    }
    let (verdict, target) = if has_exemptions { (JUMP, Some(INVALID_CHAIN)) } else { (DROP, None) };
    for range in ranges {
        let family = Family::of_net(range);
        let inside = ranges.iter().filter(|range| Family::of_net(range) == family);
        let pods = Rule::default().version(family).invalid().source(*range);
        let leaving = inside.fold(pods, |rule, range| rule.not_destination(*range));
        add("forward", leaving.not_oif_prefix(BRIDGE).verdict(verdict, target));
    }
}

/// Adds rules to `chain` that return for packets to these destinations.
fn return_for(destinations: impl Iterator<Item = IpNet>, chain: &'static str, add: &mut Add<'_>) {
    for cidr in destinations {
        let rule = Rule::default().family(Family::of_net(&cidr)).destination(cidr);
        add(chain, rule.verdict(RETURN, None));
    }
}

/// Masquerading. `taken` are ports that the kernel listens at: what is answered to them, it gets.
pub(crate) fn masquerade(
    ranges: &[IpNet],
    mut taken: Vec<u16>,
    config: &DataplaneConfig,
    add: &mut Add<'_>,
) {
    if !config.masquerade {
        return;
    }
    let ports = if config.keeps_ports { Ports::Kept } else { Ports::Random };
    for range in ranges {
        let pod = Rule::default().family(Family::of_net(range)).source(*range);
        let rule = pod.not_oif_prefix(BRIDGE);
        add("postrouting", rule.verdict(JUMP, Some("outside")));
    }
    let multicast6 =
        IpNet::new(IpAddr::from([0xff, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0]), 8);
    let inside = ranges.iter().copied().chain([net([224, 0, 0, 0], 4)]).chain(multicast6.ok());
    return_for(inside.chain(config.no_masquerade_cidrs.iter().copied()), "outside", add);
    taken.sort_unstable();
    let udp = || Rule::default().l4proto(UDP);
    let longest = longest(&taken);
    if ports == Ports::Kept {
        // The longest row gets, by the next rule, also what cannot keep its port.
        let others = rows(&taken).filter(|row| *row != longest && row.1 - row.0 >= SHORT);
        for (first, last) in others {
            let own = udp().sport_from(first).sport_to(last);
            add("outside", own.masquerade_to(first, last, ports));
        }
    }
    // Ports below 1024 stay below by the rule after this one, as servers of NFS insist on; it could
    // only hit a port that is taken if that were one of them.
    let rest = if taken.iter().any(|port| *port < FIRST) { udp() } else { udp().sport_from(FIRST) };
    add("outside", rest.masquerade_to(longest.0, longest.1, ports));
    add("outside", Rule::default().masquerade(ports));
}

/// What this node sends to pods of others from another address than its own in the pod network. So
/// does whoever asks a service, if kube-proxy has no `clusterCIDR` and therefore masquerades
/// nothing. The answer would come past the tunnel, where firewalls of clouds and `rp_filter` drop
/// what comes from a pod's address.
pub(crate) fn tunnelled(ranges: &[IpNet], add: &mut Add<'_>) {
    for family in Family::ALL {
        let own = ranges.iter().filter(|range| Family::of_net(range) == family);
        let other =
            own.fold(Rule::default().version(family), |rule, range| rule.not_source(*range));
        add("postrouting", other.oif_prefix(VXLAN).source_local().masquerade(Ports::Random));
    }
}

/// First and last port of each row without a port that is taken (`taken` is sorted), of those that
/// anybody may have.
fn rows(taken: &[u16]) -> impl Iterator<Item = (u16, u16)> + '_ {
    let after = taken.iter().map(|port| port.saturating_add(1).max(FIRST));
    let before = taken.iter().map(|port| port.saturating_sub(1));
    let rows = iter::once(FIRST).chain(after).zip(before.chain([u16::MAX]));
    rows.filter(|(first, last)| first <= last && !taken.contains(first))
}

fn longest(taken: &[u16]) -> (u16, u16) {
    rows(taken).max_by_key(|(first, last)| last - first).unwrap_or((FIRST, u16::MAX))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn masquerading_leaves_the_tunnels_port_alone() {
        for (taken, row) in [
            (&[6784][..], (6785, 65_535)),
            (&[80], (1024, 65_535)),
            (&[65_535], (1024, 65_534)),
            (&[6784, 6786], (6787, 65_535)),
            (&[1024, 60_000], (1025, 59_999)),
        ] {
            assert_eq!(longest(taken), row);
        }
    }

    #[test]
    fn all_free_ports_are_in_one_row() {
        let found = |taken: &[u16]| rows(taken).collect::<Vec<_>>();
        assert_eq!(found(&[]), [(1024, 65_535)]);
        assert_eq!(found(&[80, 6784]), [(1024, 6783), (6785, 65_535)]);
        assert_eq!(found(&[6784, 6785]), [(1024, 6783), (6786, 65_535)]);
        assert_eq!(found(&[1024, 65_535]), [(1025, 65_534)]);
    }
}
