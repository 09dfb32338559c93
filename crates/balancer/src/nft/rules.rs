//! The rules for packets to a virtual IP. Their number does not depend on the number of Services.
//!
//! ```text
//! prerouting ─► inbound ─┬─► this node has the connection: accept
//!                        ├─► balance ─┬─► new connection: choose ─► deliver ─► DNAT here, or send
//!                        │            └─► resume ─► search ─► send, or orphan
//!                        ├─► ICMP error: resume-icmp ─► search-icmp ─► send
//!                        └─► reply to an egress IP: send
//! ```
//!
//! - `redirect` passes on a new connection that another node has sent here, if this node has no endpoint.
//! - `resume` handles TCP segments other than SYNs whose connection is not on this node.
//! - `search` forwards them around the ring of the nodes with endpoints.
//! - `orphan` drops them if no node has the connection, and later sends a reset.
//! - `unserved` handles packets that no DNAT rule has matched.
//!
//! The rules for replies are in `return_rules`.
//!
//! The tc priority (`skb->priority`) carries the ID of the backend node from chain to chain.

use std::collections::BTreeSet;
use std::net::IpAddr;

use weft_netlink::conntrack::uapi::IPS_NAT_MASK;
use weft_netlink::uapi::*;
use weft_nftables::chain::ChainSpec;
use weft_nftables::expr::{REG, Rule};
use weft_nftables::layout::Stage;
use weft_nftables::layout::signals::{FORWARDED_MARK, RELAY_MARK, RELAYED_MARK};
use weft_proto::Family;
use weft_proto::names::{CANARY_VETH, POD_GROUP, VXLAN};

use super::builder::{
    Headers, ICMP_ID_OFFSET, RuleBuilder, RuleInputs, accept, discard, leave, rule,
};
use super::egress_rules::EgressRules;
use super::sets::*;
use crate::plan::buckets::{ENDPOINT_BUCKETS, NODE_BUCKETS};
use crate::plan::host::{PROBE_PORTS, probe_address};

/// All nodes and versions must use the same seed to choose a node.
const NODE_HASH_SEED: u32 = u32::from_be_bytes(*b"weft");
const ENDPOINT_HASH_SEED: u32 = NODE_HASH_SEED + 1;
const FIRST_SNAT_PORT: u16 = 1024;

impl RuleBuilder<'_> {
    /// Returns all chains. `prefix_lens` are those of all source ranges.
    pub(super) fn chains(&self, inputs: &RuleInputs, prefix_lens: &BTreeSet<u8>) -> Vec<ChainSpec> {
        let egress = EgressRules { names: self.names, family: self.family, inputs };
        // An untranslated packet would loop between this node and the router. A pod's connection
        // from before this node knew the address has SNAT, and goes on through the LAN.
        let untranslated = self.to_any_of(rule(), CLAIMED).goto("untranslated");
        let mut routing =
            Vec::from([FORWARDED_MARK, RELAYED_MARK].map(|mark| rule().has_mark(mark).set_mark(0)));
        routing.extend(self.large_reply_rule());
        routing.extend(self.probe_reply_rules(inputs));
        routing.extend(egress.routing_rule());
        let mut chains = vec![
            ChainSpec::at(Stage::BalancerRouting, routing),
            ChainSpec::at(Stage::BalancerForward, [untranslated]),
            ChainSpec::new(
                "untranslated",
                [accept(rule().has_ct_status(IPS_NAT_MASK)), discard(rule())],
            ),
            self.postrouting_nat_chain(&egress),
            self.client_snat_chain(inputs),
        ];
        chains.extend(self.nat_chains(&inputs.overlay));
        chains.extend(egress.chains());
        let entry = |start: fn() -> Rule| {
            [
                self.to_any_of(start(), ADDRESSES).goto("inbound"),
                self.is_from_any_of(start().iif_prefix(VXLAN), ADDRESSES).goto("returned"),
            ]
        };
        chains.extend([
            ChainSpec::at(Stage::BalancerInvalid, entry(|| rule().invalid())),
            ChainSpec::at(Stage::BalancerInbound, entry(rule)),
            self.inbound_chain(inputs),
            self.source_ranges_chain(prefix_lens),
            self.orphan_chain(),
        ]);
        chains.extend(self.marking_chains());
        chains.extend(self.canary_chains());
        chains.extend(self.new_connection_chains());
        chains.extend(self.search_chains(Headers::Outer));
        let fragment = self.family.is_ipv6().then_some(Headers::QuotedFragment);
        for headers in [Headers::Quoted].into_iter().chain(fragment) {
            chains.push(self.icmp_error_chain(headers));
            chains.extend(self.search_chains(headers));
        }
        chains.extend(self.send_chains(inputs.mtu));
        chains.extend(self.return_chains(inputs));
        chains
    }

    /// Returns the chains that mark the packets to and from a virtual IP that arrive through the tunnel.
    fn marking_chains(&self) -> [ChainSpec; 3] {
        let from_tunnel = [
            self.to_any_of(rule(), ADDRESSES).goto("set-mark"),
            // The data plane relays a reply to another node's pod.
            self.is_from_any_of(rule(), ADDRESSES).routed_via(VXLAN).verdict(NF_ACCEPT, None),
            self.is_from_any_of(rule(), ADDRESSES).goto("set-mark"),
        ];
        let mark = [
            accept(rule().has_mark(RELAY_MARK).set_mark(RELAYED_MARK)),
            rule().set_mark(FORWARDED_MARK),
        ];
        [
            ChainSpec::at(
                Stage::BalancerRelayed,
                [
                    rule().iif_prefix(VXLAN).goto("from-tunnel"),
                    self.canary_request(CANARY_VETH).goto("canary-send"),
                ],
            ),
            ChainSpec::new("from-tunnel", from_tunnel),
            ChainSpec::new("set-mark", mark),
        ]
    }

    fn inbound_chain(&self, inputs: &RuleInputs) -> ChainSpec {
        let frontend_in = |set| self.is_frontend_in(rule(), set);
        let mut rules = vec![
            // The service proxy handles clients on this node.
            accept(rule().iif_group(POD_GROUP)),
            accept(rule().iif("lo")),
            self.canary_request(VXLAN).goto("canary-receive"),
            self.clamp_mss(inputs),
            frontend_in(SYMMETRIC).jump("record-hop"),
            accept(rule().has_ct_status(IPS_NAT_MASK)),
            frontend_in(FRONTENDS).goto("balance"),
        ];
        rules.extend(self.egress_reply_rules("send"));
        let errors: &[u8] = if self.family.is_ipv6() { &[1, 2, 3] } else { &[3, 11] };
        rules.extend(errors.iter().map(|it| self.icmp(*it).goto("error-icmp")));
        ChainSpec::new("inbound", rules)
    }

    fn icmp_error_chain(&self, headers: Headers) -> ChainSpec {
        let (protocol, _, ports) = self.quoted_offsets(headers);
        let mut rules = Vec::new();
        if self.family.is_ipv6() && headers == Headers::Quoted {
            let fragment = rule().transport_byte(protocol, IPPROTO_FRAGMENT);
            rules.push(fragment.goto(&Headers::QuotedFragment.chain("error")));
        }
        let quotes_ping = rule().transport_byte(protocol, self.icmp_protocol());
        rules.extend([
            self.is_in(self.load_frontend(rule(), headers), FRONTENDS)
                .goto(&headers.chain("resume")),
            self.choose_node_by_port(quotes_ping, ports + ICMP_ID_OFFSET).goto("send"),
            self.choose_node_by_port(rule(), ports).goto("send"),
        ]);
        ChainSpec::new(&headers.chain("error"), rules)
    }

    fn new_connection_chains(&self) -> [ChainSpec; 5] {
        let frontend_in = |set| self.is_frontend_in(rule(), set);
        let node = self.register_after_flow();
        // An update of an element would keep its old value.
        let forget_node = |map| {
            self.load_flow(rule(), Headers::Outer).load_priority(node).delete_from_set(
                map,
                REG,
                Some(node),
            )
        };
        let balance = [
            rule().tcp_not_syn().goto("resume"),
            frontend_in(RESTRICTED).jump("source-ranges"),
            self.is_frontend_in(from_other_node(), REMOTE_ONLY).goto("redirect"),
            accept(from_other_node()),
            self.is_node_in(
                self.recall_node(rule().l4proto(IPPROTO_UDP), Headers::Outer, FLOWS),
                Headers::Outer,
                RING,
            )
            .goto("deliver"),
            forget_node(FLOWS),
            accept(frontend_in(STAYS_LOCAL).set_priority(0)),
            rule().jump("choose"),
            rule().goto("deliver"),
        ];
        let deliver = [
            accept(self.is_for_me().set_priority(0)),
            self.remember_node(rule(), FLOWS),
            self.record_start(),
            rule().goto("send"),
        ];
        let redirect = [
            // This node has already sent the packet once, so the nodes would pass it back and forth.
            discard(self.is_in(self.load_flow(rule(), Headers::Outer), SEARCH_STARTS)),
            forget_node(REDIRECTED),
            rule().jump("choose"),
            self.remember_node(rule(), REDIRECTED),
            rule().goto("send"),
        ];
        // The segment gets a new conntrack entry. If the pod does not know the connection, it sends a reset.
        let pick_up = [frontend_in(RESTRICTED).jump("source-ranges"), accept(rule())];
        let by_client = NODE_BUCKETS.iter().map(|range| {
            leave(self.choose_node_by(self.load_client_bucket(range, NODE_HASH_SEED), BUCKETS))
        });
        [
            ChainSpec::new("balance", balance),
            ChainSpec::new("deliver", deliver),
            ChainSpec::new("redirect", redirect),
            ChainSpec::new("pick-up", pick_up),
            ChainSpec::new("choose-by-client", by_client.chain([discard(rule())])),
        ]
    }

    /// Records that this node has passed on a client's packet, which may come back through the tunnel.
    fn record_start(&self) -> Rule {
        self.load_flow(rule().not_iif_prefix(VXLAN), Headers::Outer).update_set(SEARCH_STARTS, REG)
    }

    /// Returns the chains that find the node of an existing connection that this node lacks.
    fn search_chains(&self, headers: Headers) -> [ChainSpec; 3] {
        let [choose, resume, search] = ["choose", "resume", "search"].map(|it| headers.chain(it));
        let by_bucket = NODE_BUCKETS.iter().map(|range| {
            self.choose_node_by(self.load_bucket(headers, range, NODE_HASH_SEED), BUCKETS)
                .verdict(NFT_RETURN, None)
        });
        let is_request = headers == Headers::Outer;
        let send_to_recalled = |rule, map| {
            let recalled = self.recall_node(rule, headers, map);
            if is_request { self.remember_node(recalled, map) } else { recalled }.goto("send")
        };
        let lacks_entry = rule().not_iif_prefix(VXLAN).first_request();
        let redirected = self.recall_node(from_other_node(), headers, REDIRECTED);
        let sender_and_target = redirected.load_source_mac(REG).load_priority(REG + 2);
        let resume_rules = [
            is_request.then(|| self.record_start()),
            // The node that got the redirected connection no longer has it.
            Some(self.is_in(sender_and_target, SENDER_PAIRS).goto(&search)),
            Some(send_to_recalled(from_other_node(), REDIRECTED)),
            Some(from_other_node().goto(&search)),
            Some(send_to_recalled(rule(), FLOWS)),
            is_request.then(|| self.is_frontend_in(lacks_entry, LOCAL_ONLY).goto("pick-up")),
            Some(rule().jump(&choose)),
            Some(self.is_for_me().goto(&search)),
            Some(rule().goto("send")),
        ];
        let by_client =
            is_request.then(|| self.is_frontend_in(rule(), AFFINITY).goto("choose-by-client"));
        let is_last = self.is_node_in(rule(), headers, SEARCH_ENDS);
        let search_rules = [
            rule().jump(&choose),
            if is_request { is_last.goto("orphan") } else { discard(is_last) },
            self.choose_node_by(self.load_frontend(rule(), headers), SUCCESSORS).goto("send"),
            discard(rule()),
        ];
        [
            ChainSpec::new(
                &choose,
                by_client.into_iter().chain(by_bucket).chain([discard(rule())]),
            ),
            ChainSpec::new(&resume, resume_rules.into_iter().flatten()),
            ChainSpec::new(&search, search_rules),
        ]
    }

    fn orphan_chain(&self) -> ChainSpec {
        let flow = |rule| self.load_flow(rule, Headers::Outer);
        ChainSpec::new(
            "orphan",
            [
                discard(self.is_frontend_in(rule(), PARTIAL_RINGS)),
                discard(self.is_in(flow(rule()), RECENT_ORPHANS)),
                self.is_in(flow(rule()), ORPHANS).reject_with_reset(),
                flow(flow(rule()).add_to_set(RECENT_ORPHANS, REG)).add_to_set(ORPHANS, REG),
                discard(rule()),
            ],
        )
    }

    /// Returns the chains that send a packet to the chosen node, with its addresses unchanged.
    ///
    /// `dup` sets DF, so a datagram that may need fragmentation is routed instead. `reroute` sets its
    /// destination to the node's overlay address, and `leaving` restores it in postrouting.
    fn send_chains(&self, mtu: u32) -> [ChainSpec; 4] {
        let load_gateway = || self.lookup(rule().load_priority(REG), GATEWAYS);
        let oversized = self.fragmentable_datagram(mtu).map(|rule| rule.goto("reroute"));
        let reroute = [
            // The data plane lets only packets with this mark return to the tunnel.
            rule().iif_prefix(VXLAN).set_mark(RELAY_MARK),
            accept(load_gateway().store_destination(self.family).set_priority(0)),
            discard(rule()),
        ];
        // Dropping the original keeps it out of conntrack, which would see only one direction.
        let copy =
            [rule().jump("prepare-copy"), self.duplicate(load_gateway(), None), discard(rule())];
        [
            ChainSpec::new("send", oversized.into_iter().chain([rule().goto("send-copy")])),
            ChainSpec::new("reroute", reroute),
            ChainSpec::new("send-copy", copy),
            ChainSpec::new(
                "prepare-copy",
                [discard(rule().ttl_expires(self.family)), rule().set_mark(0)],
            ),
        ]
    }

    /// Drops a pod's replies to the agent's probes, so that they neither leave the node nor count as denials.
    fn probe_reply_rules(&self, inputs: &RuleInputs) -> Vec<Rule> {
        let (first, last) = PROBE_PORTS.into_inner();
        let overlay = inputs.overlay.iter().copied().filter(|own| Family::of(*own) == self.family);
        let to_prober = |address: IpAddr| {
            let reply =
                rule().dport_prefilter(first, last).destination(address.into()).dport(first, last);
            discard(reply.l4proto(IPPROTO_TCP).iif_group(POD_GROUP).invalid())
        };
        overlay.chain([probe_address(self.family)]).map(to_prober).collect()
    }

    fn postrouting_nat_chain(&self, egress: &EgressRules<'_>) -> ChainSpec {
        let to_pod = rule().oif_group(POD_GROUP).load_original_daddr(self.family, REG);
        let to_pod = self.is_in(to_pod, ADDRESSES).goto("client-snat");
        ChainSpec::at(Stage::BalancerSnat, [to_pod].into_iter().chain(egress.snat_rules()))
    }

    /// Applies SNAT to the clients to which a pod would reply through another interface. Network
    /// policy has already seen the client's address.
    fn client_snat_chain(&self, inputs: &RuleInputs) -> ChainSpec {
        let in_family = |address: &IpAddr| Family::of(*address) == self.family;
        let mut rules = Vec::new();
        if let Some(overlay) = inputs.overlay.iter().copied().find(in_family) {
            for (pod, subnets) in inputs.snat_clients.iter().filter(|(pod, _)| in_family(pod)) {
                for subnet in subnets {
                    let from_subnet = rule().destination((*pod).into()).source(*subnet);
                    rules.push(from_subnet.snat_to_ports(overlay, FIRST_SNAT_PORT, u16::MAX));
                }
            }
        }
        ChainSpec::new("client-snat", rules)
    }

    fn nat_chains(&self, overlay: &[IpAddr]) -> [ChainSpec; 6] {
        let dnat_to =
            |endpoint: Rule| endpoint.dnat(self.family, REG, REG + self.address_registers());
        let dnat = |bucket| dnat_to(self.lookup(bucket, ENDPOINTS));
        let by_client =
            ENDPOINT_BUCKETS.map(|range| dnat(self.load_client_bucket(&range, ENDPOINT_HASH_SEED)));
        let mut translate = vec![
            accept(rule().iif_group(POD_GROUP)),
            dnat_to(self.load_canary()),
            accept(self.is_frontend_in(rule().not_iif_prefix(VXLAN), PROXIED)),
            self.is_frontend_in(rule(), AFFINITY).goto("translate-by-client"),
        ];
        translate.extend(
            ENDPOINT_BUCKETS
                .map(|range| dnat(self.load_bucket(Headers::Outer, &range, ENDPOINT_HASH_SEED))),
        );
        let own = overlay.iter().find(|it| Family::of(**it) == self.family);
        let answer_ping =
            own.map(|it| self.icmp(if self.family.is_ipv6() { 128 } else { 8 }).dnat_to(*it));
        let frontend = self.is_frontend_in(rule(), FRONTENDS);
        let unserved = [accept(rule().destination_local())].into_iter().chain(answer_ping).chain([
            // The service proxy may not have the Service yet.
            discard(
                self.load_frontend(frontend, Headers::Outer)
                    .not_in(&self.names.get(ENDPOINTLESS), REG),
            ),
            // This may be a reply to another node, whose port share this node has not learned yet.
            discard(rule().tcp_not_syn()),
            rule().reject_with_reset(),
            rule().reject_port_unreachable_in(self.family),
        ]);
        let entry =
            |stage, set, next| ChainSpec::at(stage, [self.to_any_of(rule(), set).goto(next)]);
        [
            entry(Stage::BalancerDnat, ADDRESSES, "translate"),
            entry(Stage::BalancerPreroutingUnserved, CLAIMED, "unserved"),
            entry(Stage::BalancerOutputUnserved, CLAIMED, "unserved"),
            ChainSpec::new("translate", translate),
            ChainSpec::new("translate-by-client", by_client),
            ChainSpec::new("unserved", unserved),
        ]
    }

    fn source_ranges_chain(&self, prefix_lens: &BTreeSet<u8>) -> ChainSpec {
        let allow = |len: &u8| {
            let frontend = self.load_frontend(rule(), Headers::Outer);
            let key = frontend.load_source_range(self.family, *len, self.register_after_frontend());
            leave(self.is_in(key, SOURCE_RANGES))
        };
        ChainSpec::new("source-ranges", prefix_lens.iter().map(allow).chain([discard(rule())]))
    }

    /// Chooses the node to which this node sent the connection before. Even if that node seems to have failed,
    /// no other one can continue the connection.
    fn recall_node(&self, rule: Rule, headers: Headers, map: &str) -> Rule {
        self.is_in(
            self.choose_node_by(self.load_flow(rule, headers), map).load_priority(REG),
            MEMBERS,
        )
    }

    fn remember_node(&self, rule: Rule, map: &str) -> Rule {
        self.load_flow(rule, Headers::Outer).load_priority(self.register_after_flow()).update_map(
            map,
            REG,
            self.register_after_flow(),
            FLOW_TIMEOUT,
        )
    }
}

/// Matches a packet that another node has sent to this one.
fn from_other_node() -> Rule {
    rule().iif_prefix(VXLAN).lacks_mark(RELAYED_MARK)
}

#[cfg(test)]
mod tests {
    use weft_layer2::NodeKey;
    use weft_netlink::codec::{attr, attrs, text};
    use weft_nftables::set::SetNames;

    use super::*;
    use crate::plan::egress::SourceNat;
    use crate::plan::routing::{MarkRoute, NextHop};

    /// Returns the set of each `lookup` in the rules, and whether the expression loads a value.
    fn lookups(address: IpAddr) -> Vec<(String, bool)> {
        let family = Family::of(address);
        let egress = SourceNat {
            class: 1,
            address,
            port_blocks: Some(4..=255),
            destinations: Vec::new(),
            excluded: Vec::new(),
            route: Some(MarkRoute { family, number: 1, next_hop: NextHop::Node(address) }),
        };
        let inputs = RuleInputs {
            overlay: vec![address],
            mtu: 1450,
            egress: vec![egress],
            exempt_cidrs: Vec::new(),
            protected_ports: [6783, 6784],
            api_vips: Vec::new(),
            snat_clients: [(address, [address.into()].into())].into(),
            source_routed_subnets: Some([address.into()].into()),
            lacks_dup: false,
        };
        let names = &SetNames::new(set_specs(family));
        let builder = RuleBuilder { names, family, me: NodeKey::of("n1"), lacks_dup: false };
        let chains = builder.chains(&inputs, &[24].into());
        let expressions = chains.iter().flat_map(|chain| &chain.rules).flat_map(|rule| attrs(rule));
        expressions
            .filter(|(_, expression)| text(attr(expression, 1).unwrap()) == "lookup")
            .map(|(_, expression)| attr(expression, 2).unwrap())
            .map(|lookup| (text(attr(lookup, 1).unwrap()), attr(lookup, 3).is_some()))
            .collect()
    }

    /// Linux 5.10 rejects a lookup in a map that has no destination register.
    #[test]
    fn no_rule_uses_a_map_as_a_set() {
        for address in ["192.0.2.1", "2001:db8::1"] {
            let lookups = lookups(address.parse().unwrap());
            assert!(lookups.contains(&(format!("{UPLINK_GATEWAYS}-1"), true)));
            for (set, _) in lookups.iter().filter(|(_, loads_value)| !loads_value) {
                assert!(!lookups.contains(&(set.clone(), true)), "{set}");
            }
        }
    }
}
