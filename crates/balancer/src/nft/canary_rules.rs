//! The rules at both ends of the canary's probes. In between, a probe takes the chains of a client's packet.
//! See docs/design/canary.md.

use ipnet::IpNet;
use weft_dataplane::{SINK_SET, sink_address};
use weft_nftables::chain::ChainSpec;
use weft_nftables::expr::{REG, Rule};
use weft_proto::names::{CANARY_VETH, PROBE_PORT, VXLAN};

use super::builder::{RuleBuilder, accept, discard, rule};
use super::sets::{CANARY, SENDERS};

impl RuleBuilder<'_> {
    fn canary_client(&self) -> IpNet {
        sink_address(self.family).ip().into()
    }

    /// Matches a probe that arrives on an interface with this prefix.
    pub(super) fn canary_request(&self, interface: &str) -> Rule {
        rule().dport(PROBE_PORT, PROBE_PORT).source(self.canary_client()).iif_prefix(interface)
    }

    pub(super) fn canary_reply(&self) -> Rule {
        rule().sport(PROBE_PORT).destination(self.canary_client())
    }

    /// Loads the endpoint for another node's probe.
    pub(super) fn load_canary(&self) -> Rule {
        self.lookup(self.canary_request(VXLAN).load_dport(REG), CANARY)
    }

    pub(super) fn canary_chains(&self) -> [ChainSpec; 3] {
        let send = [
            rule().jump("record-hop"),
            // The canary names the other node in the frame's source MAC.
            self.choose_node_by(rule().load_source_mac(REG), SENDERS).goto("send-copy"),
            discard(rule()),
        ];
        let from_canary = || rule().iif_prefix(CANARY_VETH);
        let reply = [
            accept(rule().oif_prefix(VXLAN)),
            from_canary().jump("find-hop-reply"),
            discard(from_canary()),
            rule().load_dport(REG).add_to_set(SINK_SET, REG),
            discard(rule()),
        ];
        [
            ChainSpec::new("canary-send", send),
            ChainSpec::new("canary-receive", [rule().jump("record-hop"), accept(rule())]),
            ChainSpec::new("canary-reply", reply),
        ]
    }
}
