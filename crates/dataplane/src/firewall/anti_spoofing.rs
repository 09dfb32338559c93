//! From a pod comes only what it may send: what has its own address.
//!
//! Its packets come in by a device of its own, and sets say which address belongs to which device.

use weft_proto::Family;
use weft_proto::names::POD_GROUP;

use super::ruleset::{Add, ElementKey};
use crate::intent::PodIntent;
use weft_netlink::nft::expr::{DROP, REG, Rule, ifname, octets};

/// Adds the rules. No rule before them in `guard` may accept what comes from a pod.
pub(crate) fn rules(add: &mut Add<'_>) {
    // Nothing is accepted here: what has the right address is judged by the rest of `guard`. No
    // chain of their own either: to jump there takes longer than the few rules that are left.
    for (set, family) in [("senders4", Family::V4), ("senders6", Family::V6)] {
        let stranger = Rule::default()
            .version(family)
            .iif_group(POD_GROUP)
            .family(family)
            .load_iif(REG)
            .load_address(true, family, REG + 4)
            .not_in(set, REG);
        add("guard", stranger.verdict(DROP, None));
    }
}

/// What a pod may send.
pub(crate) fn elements(pod: &PodIntent) -> impl Iterator<Item = ElementKey> + '_ {
    pod.addresses.iter().map(|address| {
        let set = if address.is_ipv6() { "senders6" } else { "senders4" };
        (set, [&ifname(&pod.host_ifname)[..], &octets(*address)].concat())
    })
}

#[cfg(test)]
mod tests {
    use std::net::IpAddr;

    use weft_proto::names::{host_ifname, pod_mac};

    use super::super::ruleset::SETS;
    use super::*;

    #[test]
    fn every_address_of_a_pod_is_in_the_set_of_its_family() {
        let addresses = ["10.32.0.2", "fd00:32::2"].map(|ip| ip.parse::<IpAddr>().unwrap());
        let pod = PodIntent {
            host_ifname: host_ifname("c1", "eth0"),
            mac: pod_mac(addresses[0]),
            addresses: addresses.to_vec(),
            port_mappings: Vec::new(),
        };
        let all: Vec<ElementKey> = elements(&pod).collect();
        let sets: Vec<&str> = all.iter().map(|(set, _)| *set).collect();
        assert_eq!(sets, ["senders4", "senders6"]);
        for (name, key) in &all {
            let set = SETS.iter().find(|set| set.name == *name).unwrap();
            assert_eq!(set.key() as usize, key.len(), "{name}");
            assert!(key.starts_with(&ifname(&pod.host_ifname)));
        }
        assert!(all[0].1.ends_with(&[10, 32, 0, 2]));
    }
}
