//! The rules that send a reply back through the nodes that forwarded its request (`Symmetric` forwarding).
//!
//! ```text
//! leaving ─► reply ────┬─► find-hop ─┬─► another node: send
//! returned ────────────┘             └─► this node: to the client
//! ```
//!
//! The *previous hop* of a connection is the node that last sent one of its packets here, or this node if
//! the client did. Usually that is the address's layer 2 owner, and no per-connection state is needed.
//! Any other previous hop is stored in the map [`HOPS`]. On the owner, `returned` skips `find-hop`.
//!
//! Between rules, the chosen node's number is kept in the packet's tc priority.

use weft_netlink::conntrack::uapi::IPS_ASSURED;
use weft_netlink::uapi::{IPPROTO_TCP, IPPROTO_UDP};
use weft_nftables::chain::ChainSpec;
use weft_nftables::expr::{REG, Rule};
use weft_nftables::layout::Stage;
use weft_nftables::layout::signals::{EGRESS_ROUTE_MASK, RELAYED_MARK};
use weft_proto::Family;
use weft_proto::names::{BRIDGE, MIN_MTU, POD_GROUP, VXLAN};

use super::builder::{Headers, RuleBuilder, RuleInputs, accept, discard, leave, rule};
use super::reply_samples;
use super::sets::*;

impl RuleBuilder<'_> {
    pub(super) fn return_chains(&self, inputs: &RuleInputs) -> Vec<ChainSpec> {
        let mut chains = Vec::from(self.hop_recording_chains());
        chains.extend([
            self.keep_hop_chain(Headers::Outer),
            self.leaving_chain(),
            self.returned_chain(inputs),
        ]);
        chains.extend(self.find_hop_chains(Headers::Reply, "send-reply"));
        let large =
            self.fragmentable_datagram(MIN_MTU).map(|rule| rule.iif_prefix(VXLAN).goto("reroute"));
        chains.push(ChainSpec::new(
            "send-reply",
            large
                .into_iter()
                .chain(jump_if_sample("sample-reply"))
                .chain([rule().goto("send-copy")]),
        ));
        chains.extend(self.sample_chains());
        if self.family == Family::V4 {
            chains.extend(self.find_hop_chains(Headers::PodReply, "reroute"));
        }
        chains.extend(self.reply_chains(inputs));
        chains.push(self.reply_to_virtual_ip_chain());
        if self.has_egress_ips(inputs) {
            // `dup` requires dropping the original, which would fail the local socket's send. So
            // the reply is rerouted instead.
            let local = self.is_reply_to_virtual_ip().goto("local-reply");
            chains.push(ChainSpec::at(Stage::BalancerLocalReplies, [local]));
            chains.push(ChainSpec::new("local-reply", self.egress_reply_rules("reroute")));
        }
        chains
    }

    /// Returns the rule that routes a pod's large IPv4 UDP reply to the previous hop. `dup` would set
    /// DF, and routers may have to fragment the datagram.
    pub(super) fn large_reply_rule(&self) -> Option<Rule> {
        let reply = self.fragmentable_datagram(MIN_MTU)?.iif_group(POD_GROUP).in_direction(true);
        let symmetric = self.is_in(self.load_frontend(reply, Headers::PodReply), SYMMETRIC);
        // The service proxy handles the connections of this node and its pods.
        Some(
            symmetric
                .destination_not_local()
                .not_routed_via(BRIDGE)
                .jump(&Headers::PodReply.chain("find-hop")),
        )
    }

    /// Returns the chains that record the previous hop of a request.
    fn hop_recording_chains(&self) -> [ChainSpec; 4] {
        let flow = || self.load_flow(rule(), Headers::Outer);
        let recalled = || self.choose_node_by(flow(), HOPS);
        let value = self.register_after_flow();
        let forget = || flow().load_priority(value).delete_from_set(HOPS, REG, Some(value));
        let record = [
            rule().iif_prefix(VXLAN).goto("hop-is-other-node"),
            recalled().has_priority(node_number(self.me)).goto("keep-hop"),
            forget(),
            rule().set_priority(node_number(self.me)).goto("new-hop"),
        ];
        let other_node = [
            // A segment that searches the ring for its connection can revisit the node that received
            // it from the client. That must not change the previous hop.
            leave(self.is_in(flow(), SEARCH_STARTS)),
            self.is_in(recalled().load_source_mac(REG).load_priority(REG + 2), SENDER_PAIRS)
                .goto("keep-hop"),
            forget(),
            self.choose_node_by(rule().load_source_mac(REG), SENDERS).goto("new-hop"),
        ];
        let address_and_hop = rule()
            .load_address(false, self.family, REG)
            .load_priority(REG + self.address_registers());
        [
            ChainSpec::new("record-hop", [rule().jump("identify-hop"), rule().set_priority(0)]),
            ChainSpec::new("identify-hop", record),
            ChainSpec::new("hop-is-other-node", other_node),
            ChainSpec::new(
                "new-hop",
                [leave(self.is_in(address_and_hop, DEFAULT_HOPS)), rule().goto("keep-hop")],
            ),
        ]
    }

    /// Returns the chain that adds or refreshes a connection's element in [`HOPS`]. Only established
    /// TCP connections get the long timeout.
    fn keep_hop_chain(&self, headers: Headers) -> ChainSpec {
        let value = self.register_after_flow();
        let element = |rule| self.load_flow(rule, headers).load_priority(value);
        let keep = |rule, timeout| element(rule).update_map(HOPS, REG, value, timeout);
        let is_established = rule().min_ct_expiration(MIN_ESTABLISHED_EXPIRATION);
        // Any client can send TCP segments that lead to no connection. Only a reply after the handshake
        // extends their elements.
        let unproven = match headers {
            Headers::Outer => rule().l4proto(IPPROTO_TCP),
            _ => rule().syn().l4proto(IPPROTO_TCP),
        };
        let rules = [
            leave(keep(is_established, ESTABLISHED_HOP_TIMEOUT)),
            // A closing connection must not keep the long timeout.
            leave(keep(rule().has_ct_status(IPS_ASSURED), HOP_TIMEOUT)),
            leave(element(unproven).add_to_map(HOPS, REG, value, UNPROVEN_HOP_TIMEOUT)),
            keep(rule(), HOP_TIMEOUT),
        ];
        ChainSpec::new(&headers.chain("keep-hop"), rules)
    }

    /// Returns the chains that look up a reply's previous hop and go to the chain `next`. They return
    /// to the calling chain if the reply must leave from this node.
    fn find_hop_chains(&self, headers: Headers, next: &str) -> [ChainSpec; 3] {
        // On a detour, a reply can pass a node that it has already left. The stored hop would make it loop.
        let direct = rule().lacks_mark(RELAYED_MARK);
        let recalled = self.choose_node_by(self.load_flow(direct, headers), HOPS);
        let to_owner =
            || self.choose_node_by(self.load_virtual_ip(rule(), headers), OWNERS).goto(next);
        let find = [recalled.goto(&headers.chain("stored-hop")), to_owner()];
        let stored = [
            rule().jump(&headers.chain("keep-hop")),
            leave(rule().has_priority(node_number(self.me)).set_priority(0)),
            self.is_in(rule().load_priority(REG), RETURNING).goto(next),
            to_owner(),
            rule().set_priority(0),
        ];
        [
            ChainSpec::new(&headers.chain("find-hop"), find),
            ChainSpec::new(&headers.chain("stored-hop"), stored),
            self.keep_hop_chain(headers),
        ]
    }

    fn leaving_chain(&self) -> ChainSpec {
        let mut rules = vec![
            self.is_from_any_of(rule(), ADDRESSES).goto("reply"),
            self.is_reply_to_virtual_ip().goto("reply-to-virtual-ip"),
            // A copied reply that is too large causes no ICMP error that reaches the pod. So the client's MSS
            // must fit this node's route to the client, which the kernel looks up here.
            self.to_any_of(rule().syn().l4proto(IPPROTO_TCP), ADDRESSES).clamp_mss(),
        ];
        if self.family == Family::V4 {
            let datagram = rule().l4proto(IPPROTO_UDP).load_original_daddr(self.family, REG);
            rules.push(self.restore_destination(self.is_in(datagram, ADDRESSES)));
        }
        ChainSpec::at(Stage::BalancerLeaving, rules)
    }

    /// Returns the chains for the packets that leave this node with a virtual IP as their source.
    fn reply_chains(&self, inputs: &RuleInputs) -> [ChainSpec; 4] {
        // Replies from the host network leave directly, because dropping the original after `dup`
        // would fail the socket's send.
        let from_pod = self.load_frontend(rule().iif_group(POD_GROUP), Headers::Reply);
        let reply = [
            self.canary_reply().goto("canary-reply"),
            // The tunnel's own route lookup must not see the mark.
            rule().oif_prefix(VXLAN).clear_mark_bits(EGRESS_ROUTE_MASK),
            self.restore_client(rule().in_direction(true).l4proto(IPPROTO_UDP)),
            self.restore_destination(rule().l4proto(IPPROTO_UDP).oif_prefix(VXLAN)),
            rule().oif_prefix(BRIDGE).goto("reply-leaves"),
            self.clamp_mss(inputs),
            self.is_in(from_pod, SYMMETRIC).goto("symmetric-reply"),
            rule().goto("reply-leaves"),
        ];
        let gateway_key = || self.load_source_and_link(rule(), Rule::load_oif_index);
        let symmetric = [
            rule().jump("find-hop-reply"),
            self.lookup(gateway_key(), UPLINK_GATEWAYS).goto("to-gateway"),
            rule().goto("reply-leaves"),
        ];
        let to_gateway =
            [rule().jump("prepare-copy"), self.send_to_gateway(gateway_key(), UPLINK_GATEWAYS)];
        [
            ChainSpec::new("reply", reply),
            ChainSpec::new("reply-leaves", jump_if_sample("sample-sent")),
            ChainSpec::new("symmetric-reply", symmetric),
            ChainSpec::new("to-gateway", to_gateway),
        ]
    }

    /// Returns the chain for packets from a virtual IP that arrive through the tunnel. Like requests,
    /// they are forwarded with `dup`, so this node needs no conntrack entry.
    fn returned_chain(&self, inputs: &RuleInputs) -> ChainSpec {
        // A copy would reach this node's sockets and pods without passing their firewall.
        let mut rules = vec![accept(rule().destination_local()), accept(rule().routed_via(BRIDGE))];
        let api_vips =
            inputs.api_vips.iter().filter(|address| Family::of(**address) == self.family);
        rules.extend(api_vips.map(|address| accept(rule().destination((*address).into()))));
        let gateway_key = |rule| self.load_source_and_link(rule, Rule::load_route_oif_index);
        let from_egress_ip = self.is_from_any_of(rule(), EGRESS_IPS);
        let link = self.load_source_and_link(from_egress_ip, Rule::load_route_oif_index);
        let source = self.load_virtual_ip(rule(), Headers::Reply);
        rules.extend([
            // Other nodes' pods must not reach this node's private networks.
            discard(link.not_in(&self.names.get(EGRESS_LINKS), REG)),
            // The owner's stored hop may date from before it took over, and would send the reply back.
            source.not_in(&self.names.get(OWNED), REG).jump("find-hop-reply"),
            rule().jump("prepare-copy"),
        ]);
        // A client without a route is not sampled, because a blackhole route is a deliberate ban.
        rules.extend(reply_samples::candidates().map(|rule| rule.has_route().jump("sample-reply")));
        rules.push(self.send_to_gateway(gateway_key(rule()), UPLINK_GATEWAYS));
        // The kernel routes no packet whose source is local, as a floating IP can be.
        let copy =
            |rule: Rule| discard(self.duplicate(rule.load_address(false, self.family, REG), None));
        rules.extend(self.fragmentable_datagram(MIN_MTU).map(|large| copy(large.source_local())));
        rules.extend(self.fragmentable_datagram(MIN_MTU).map(accept));
        // Unlike the route lookup above, `dup` ignores the source address, and would take the default route.
        if let Some(subnets) = &inputs.source_routed_subnets {
            let off_link = subnets.iter().copied().fold(rule(), Rule::not_destination);
            rules.push(self.send_to_gateway(gateway_key(off_link), SOURCE_GATEWAYS));
        }
        rules.push(copy(rule()));
        ChainSpec::new("returned", rules)
    }

    fn send_to_gateway(&self, key: Rule, gateways: &str) -> Rule {
        let device = REG + self.address_registers();
        let gateway = self.lookup(key, gateways).load_address(true, self.family, device);
        discard(self.duplicate(
            gateway.lookup(&self.names.get(UPLINKS), device, Some(device)),
            Some(device),
        ))
    }

    fn load_source_and_link(&self, rule: Rule, load_interface: fn(Rule, u32) -> Rule) -> Rule {
        load_interface(rule.load_address(true, self.family, REG), REG + self.address_registers())
    }

    /// Returns the chain for replies to another node's pod that has used an egress IP to reach this node.
    fn reply_to_virtual_ip_chain(&self) -> ChainSpec {
        let rerouted = accept(self.restore_client(rule()));
        ChainSpec::new(
            "reply-to-virtual-ip",
            [rerouted].into_iter().chain(self.egress_reply_rules("send-copy")),
        )
    }

    fn is_reply_to_virtual_ip(&self) -> Rule {
        self.is_in(rule().in_direction(true).load_original_saddr(self.family, REG), ADDRESSES)
    }

    /// Undoes the `reroute` chain's rewrite of the destination, for a datagram in conntrack's original
    /// direction.
    fn restore_destination(&self, datagram: Rule) -> Rule {
        let original = datagram.plain_original_direction().load_original_daddr(self.family, REG);
        original.store_destination(self.family)
    }

    /// Restores the destination of a reply that `reroute` has sent into the tunnel.
    fn restore_client(&self, reply: Rule) -> Rule {
        reply.oif_prefix(VXLAN).load_original_saddr(self.family, REG).store_destination(self.family)
    }
}

fn jump_if_sample(chain: &str) -> [Rule; 2] {
    reply_samples::candidates().map(|rule| rule.jump(chain))
}
