//! The rules that give a pod's connections its egress IP.
//!
//! Connections that they do not translate go on to the data plane's egress guard, which drops those
//! of selected and unknown pods. These rules may outlive the agent, so they pass unknown pods.

use ipnet::IpNet;
use weft_netlink::uapi::*;
use weft_nftables::chain::ChainSpec;
use weft_nftables::expr::{REG, Rule};
use weft_nftables::layout::Stage;
use weft_nftables::layout::signals::NO_EGRESS_IP_PRIORITY;
use weft_nftables::set::SetNames;
use weft_proto::Family;
use weft_proto::names::{BRIDGE, POD_GROUP};

use super::sets::{NODES, POD_CLASSES};
use crate::plan::egress::{DEFAULT_CLASS, SourceNat};

pub(super) fn egress_chains(
    names: &SetNames,
    family: Family,
    all: &[SourceNat],
    exempt_cidrs: &[IpNet],
) -> Vec<ChainSpec> {
    if !all.iter().any(|it| Family::of(it.address) == family) {
        return Vec::new();
    }
    let to_each = |cidrs: &[IpNet], action: &dyn Fn(Rule) -> Rule| -> Vec<Rule> {
        let own = cidrs.iter().filter(|cidr| Family::of_net(cidr) == family);
        own.map(|cidr| action(Rule::default().destination(*cidr))).collect()
    };
    let pass_guard = |rule: Rule| rule.set_priority(NO_EGRESS_IP_PRIORITY).verdict(NF_ACCEPT, None);
    let mut classify = to_each(exempt_cidrs, &|rule| rule.verdict(NF_ACCEPT, None));
    classify.extend([
        Rule::default()
            .load_address(false, family, REG)
            .lookup(&names.get(NODES), REG, None)
            .verdict(NF_ACCEPT, None),
        Rule::default()
            .load_iif(REG)
            .lookup(&names.get(POD_CLASSES), REG, Some(REG))
            .store_priority()
            .goto("egress-class"),
    ]);
    let leaving = Rule::default().iif_group(POD_GROUP).not_oif_prefix(BRIDGE).goto("egress");
    let mut chains =
        vec![ChainSpec::at(Stage::EgressIp, [leaving]), ChainSpec::new("egress", classify)];
    let in_class = |class| Rule::default().has_priority(class).set_priority(0);
    let mut dispatch = vec![in_class(DEFAULT_CLASS).verdict(NF_ACCEPT, None)];
    let (own, other_family): (Vec<&SourceNat>, Vec<_>) =
        all.iter().partition(|it| Family::of(it.address) == family);
    for nat in own {
        let [select, translate] = ["egress", "snat"].map(|it| format!("{it}-{:08x}", nat.class));
        dispatch.push(in_class(nat.class).goto(&select));
        let mut rules = to_each(&nat.excluded, &pass_guard);
        rules.extend(to_each(&nat.destinations, &|rule| rule.goto(&translate)));
        rules.push(match nat.destinations[..] {
            [] => Rule::default().goto(&translate),
            _ => pass_guard(Rule::default()),
        });
        chains
            .extend([ChainSpec::new(&select, rules), ChainSpec::new(&translate, snat_rules(nat))]);
    }
    dispatch.extend(other_family.iter().map(|it| in_class(it.class).verdict(NF_ACCEPT, None)));
    dispatch.push(Rule::default().verdict(NF_DROP, None));
    chains.push(ChainSpec::new("egress-class", dispatch));
    chains
}

/// Translates the protocols whose replies the address's owner can assign to a node, and drops others.
fn snat_rules(nat: &SourceNat) -> impl Iterator<Item = Rule> + '_ {
    let icmp = if nat.address.is_ipv6() { IPPROTO_ICMPV6 } else { IPPROTO_ICMP };
    let translate = nat.port_blocks.iter().flat_map(move |blocks| {
        let [first, last] = [[*blocks.start(), 0], [*blocks.end(), 0xff]].map(u16::from_be_bytes);
        [IPPROTO_TCP, IPPROTO_UDP, icmp]
            .map(|it| Rule::default().l4proto(it).snat_to_ports(nat.address, first, last))
    });
    translate.chain([Rule::default().verdict(NF_DROP, None)])
}
