//! Packets that another node sends through this one, because its tunnel to a third one fails.
//!
//! They arrive with a network identifier of their own, and leave with the ordinary one or not at all.
//! So no packet is relayed twice, and none can circle, whatever the nodes believe of each other. It
//! takes no agreement between the nodes, and no agent.

use weft_netlink::UDP;
use weft_netlink::nft::expr::{ACCEPT, DROP, GOTO, Rule};
use weft_netlink::nft::fib;
use weft_proto::names::{RELAY_VNI, VXLAN};

use super::ruleset::Add;

/// The mark of such a packet, which survives decapsulation and encapsulation. None of its bits is one
/// by which kube-proxy, Calico, Cilium, Tailscale or the plugin of AWS route.
pub(super) const RELAYED: u32 = 0x68;

/// Adds the rules. Without them a packet on a detour is like any other, and ends here.
pub(super) fn rules(vxlan_port: u16, add: &mut Add<'_>) {
    if fib::is_missing() {
        return;
    }
    let on_detour = || Rule::default().vni(RELAY_VNI).dport(vxlan_port, vxlan_port).l4proto(UDP);
    add("arriving", on_detour().set_mark(RELAYED));
    let inside = Rule::default().has_mark(RELAYED).iif_prefix(VXLAN);
    add("guard", inside.verdict(GOTO, Some("relayed")));
    // Answers may go another way, and kube-proxy drops connections of which the kernel sees a half.
    // Only what is passed on may go untracked: network policy would not judge it.
    add("relayed", Rule::default().routed_by(VXLAN).notrack().verdict(ACCEPT, None));
    add("relayed", Rule::default().verdict(DROP, None));
    add("local", on_detour().has_mark(RELAYED).verdict(DROP, None));
}
