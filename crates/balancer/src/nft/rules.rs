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
//! - `resume` handles TCP segments other than SYNs whose connection is not on this node.
//! - `search` forwards them around the ring of the nodes with endpoints.
//! - `orphan` drops them if no node has the connection, and later sends a reset.
//! - `unserved` handles packets that no DNAT rule has matched.
//!
//! The tc priority (`skb->priority`) carries the ID of the backend node from chain to chain.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::ops::Range;

use ipnet::IpNet;
use weft_layer2::NodeKey;
use weft_netlink::codec::octets;
use weft_netlink::conntrack::uapi::IPS_NAT_MASK;
use weft_netlink::uapi::*;
use weft_nftables::chain::ChainSpec;
use weft_nftables::expr::{REG, Rule};
use weft_nftables::layout::Stage;
use weft_nftables::layout::signals::{RELAY_MARK, RELAYED_MARK};
use weft_nftables::set::SetNames;
use weft_proto::Family;
use weft_proto::names::{POD_GROUP, VXLAN};

use super::egress_rules::egress_chains;
use super::sets::*;
use crate::plan::buckets::{ENDPOINT_BUCKETS, NODE_BUCKETS};
use crate::plan::egress::SourceNat;

/// All nodes and versions must use the same seed to choose a node.
const NODE_HASH_SEED: u32 = u32::from_be_bytes(*b"weft");
const ENDPOINT_HASH_SEED: u32 = NODE_HASH_SEED + 1;
const ICMP_HEADER_LEN: u32 = 8;
const DPORT_OFFSET: u32 = 2;
const ICMP_ID_OFFSET: u32 = 4;

/// The inputs of the rules, other than the frontends.
pub(crate) struct RuleInputs {
    /// This node's overlay addresses.
    pub overlay: Vec<IpAddr>,
    pub mtu: u32,
    pub egress: Vec<SourceNat>,
    /// The destinations to which no egress IP applies.
    pub exempt_cidrs: Vec<IpNet>,
}

/// The headers that identify a packet's connection.
#[derive(Clone, Copy, PartialEq)]
enum Headers {
    Outer,
    /// Those in an ICMP error, which belong to a packet in the opposite direction.
    Quoted,
}

impl Headers {
    fn chain(self, name: &str) -> String {
        if self == Self::Outer { name.to_owned() } else { format!("{name}-icmp") }
    }
}

pub(super) struct RuleBuilder<'a> {
    pub names: &'a SetNames,
    pub family: Family,
    pub me: NodeKey,
}

impl RuleBuilder<'_> {
    /// Returns all chains. `prefix_lens` are those of all source ranges.
    pub(super) fn chains(&self, inputs: &RuleInputs, prefix_lens: &BTreeSet<u8>) -> Vec<ChainSpec> {
        let filter = |stage, rule| ChainSpec::at(stage, [rule]);
        let relayed = self.to_any_of(rule().has_mark(RELAY_MARK), ADDRESSES).set_mark(RELAYED_MARK);
        let mut chains = vec![
            filter(Stage::BalancerRelayed, relayed),
            filter(Stage::BalancerInbound, self.to_any_of(rule(), ADDRESSES).goto("inbound")),
            // An untranslated packet would loop between this node and the router.
            filter(Stage::BalancerForward, discard(self.to_any_of(rule(), CLAIMED))),
            self.inbound_chain(),
            self.icmp_error_chain(),
            self.source_ranges_chain(prefix_lens),
            self.orphan_chain(),
        ];
        chains.extend(self.new_connection_chains());
        chains.extend(
            [Headers::Outer, Headers::Quoted].into_iter().flat_map(|it| self.search_chains(it)),
        );
        chains.extend(self.send_chains(inputs.mtu));
        chains.extend(self.nat_chains(&inputs.overlay));
        chains.extend(egress_chains(self.names, self.family, &inputs.egress, &inputs.exempt_cidrs));
        chains
    }

    fn inbound_chain(&self) -> ChainSpec {
        let mut rules = vec![
            accept(rule().has_ct_status(IPS_NAT_MASK)),
            // The service proxy handles clients on this node.
            accept(rule().iif_group(POD_GROUP)),
            accept(rule().iif("lo")),
            self.is_in(self.load_frontend(rule(), Headers::Outer), FRONTENDS).goto("balance"),
        ];
        rules.extend(
            [IPPROTO_TCP, IPPROTO_UDP]
                .map(|it| self.send_egress_reply(rule().l4proto(it), DPORT_OFFSET)),
        );
        let (echo_reply, errors) =
            if self.family.is_ipv6() { (129, &[1, 2, 3][..]) } else { (0, &[3, 11][..]) };
        rules.push(self.send_egress_reply(self.icmp(echo_reply), ICMP_ID_OFFSET));
        rules.extend(errors.iter().map(|it| self.icmp(*it).goto("icmp-error")));
        ChainSpec::new("inbound", rules)
    }

    fn icmp_error_chain(&self) -> ChainSpec {
        let (protocol, _, ports) = self.quoted_offsets();
        ChainSpec::new(
            "icmp-error",
            [
                self.is_in(self.load_frontend(rule(), Headers::Quoted), FRONTENDS)
                    .goto("resume-icmp"),
                self.send_egress_reply(
                    rule().transport_byte(protocol, self.icmp_protocol()),
                    ports + ICMP_ID_OFFSET,
                ),
                self.send_egress_reply(rule(), ports),
            ],
        )
    }

    /// Sends a packet to the node whose share has the port or ICMP identifier at `offset`.
    fn send_egress_reply(&self, rule: Rule, offset: u32) -> Rule {
        let port = REG + self.address_registers();
        let key = rule
            .load_address(false, self.family, REG)
            .load_transport_field(offset, 2, port)
            .mask(port, &[0xff, 0]);
        self.choose_node_by(key, PORT_BLOCKS).goto("send")
    }

    fn new_connection_chains(&self) -> [ChainSpec; 2] {
        let frontend_in = |set| self.is_in(self.load_frontend(rule(), Headers::Outer), set);
        let node = self.register_after_flow();
        let balance = [
            rule().tcp_not_syn().goto("resume"),
            frontend_in(RESTRICTED).jump("source-ranges"),
            accept(from_other_node()),
            self.recall_node(rule().l4proto(IPPROTO_UDP), Headers::Outer).goto("deliver"),
            self.load_flow(rule(), Headers::Outer).load_priority(node).delete_from_set(
                FLOWS,
                REG,
                Some(node),
            ),
            accept(frontend_in(STAYS_LOCAL).set_priority(0)),
            rule().jump("choose"),
            rule().goto("deliver"),
        ];
        let deliver = [
            accept(self.is_for_me().set_priority(0)),
            self.remember_node(rule()),
            rule().goto("send"),
        ];
        [ChainSpec::new("balance", balance), ChainSpec::new("deliver", deliver)]
    }

    /// Returns the chains that find the node of an existing connection that this node lacks.
    fn search_chains(&self, headers: Headers) -> [ChainSpec; 3] {
        let [choose, resume, search] = ["choose", "resume", "search"].map(|it| headers.chain(it));
        let by_bucket = NODE_BUCKETS.iter().map(|range| {
            self.choose_node_by(self.load_bucket(headers, range, NODE_HASH_SEED), BUCKETS)
                .verdict(NFT_RETURN, None)
        });
        let recalled = self.recall_node(rule(), headers);
        let resume_rules = [
            from_other_node().goto(&search),
            if headers == Headers::Outer { self.remember_node(recalled) } else { recalled }
                .goto("send"),
            rule().jump(&choose),
            self.is_for_me().goto(&search),
            rule().goto("send"),
        ];
        let is_last = self.is_node_in(rule(), headers, SEARCH_ENDS);
        let search_rules = [
            rule().jump(&choose),
            if headers == Headers::Outer { is_last.goto("orphan") } else { discard(is_last) },
            self.choose_node_by(self.load_frontend(rule(), headers), SUCCESSORS).goto("send"),
            discard(rule()),
        ];
        [
            ChainSpec::new(&choose, by_bucket.chain([discard(rule())])),
            ChainSpec::new(&resume, resume_rules),
            ChainSpec::new(&search, search_rules),
        ]
    }

    fn orphan_chain(&self) -> ChainSpec {
        let flow = |rule| self.load_flow(rule, Headers::Outer);
        ChainSpec::new(
            "orphan",
            [
                discard(self.is_in(flow(rule()), RECENT_ORPHANS)),
                self.is_in(flow(rule()), ORPHANS).reject_with_reset(),
                flow(flow(rule()).add_to_set(RECENT_ORPHANS, REG)).add_to_set(ORPHANS, REG),
                discard(rule()),
            ],
        )
    }

    /// Returns the chains that send a packet to the chosen node, with its addresses unchanged.
    fn send_chains(&self, mtu: u32) -> Vec<ChainSpec> {
        let load_gateway = |rule: Rule| self.lookup(rule.load_priority(REG), GATEWAYS);
        let (mut rules, mut chains) = (vec![discard(rule().ttl_expires(self.family))], Vec::new());
        if self.family == Family::V4 {
            // `dup` sets DF, so oversized UDP datagrams are routed instead. This rule sets their
            // destination to the backend node's overlay address, and `restore-destination` restores
            // the virtual IP in postrouting.
            let udp = || rule().l4proto(IPPROTO_UDP);
            let oversized = udp().needs_fragmentation(mtu.try_into().unwrap_or(u16::MAX));
            rules.push(accept(load_gateway(oversized).store_ipv4_destination().set_priority(0)));
            let rerouted = self
                .is_in(udp().load_original_daddr(self.family, REG), ADDRESSES)
                .plain_original_direction();
            let restore = rerouted.load_original_daddr(self.family, REG).store_ipv4_destination();
            chains.push(ChainSpec::at(Stage::RestoreDestination, [restore]));
        }
        // Dropping the original keeps it out of conntrack, which would see only one direction.
        rules.extend([load_gateway(rule()).duplicate_via(REG), discard(rule())]);
        chains.push(ChainSpec::new("send", rules));
        chains
    }

    fn nat_chains(&self, overlay: &[IpAddr]) -> [ChainSpec; 5] {
        let translate = ENDPOINT_BUCKETS.iter().map(|range| {
            let endpoint =
                self.lookup(self.load_bucket(Headers::Outer, range, ENDPOINT_HASH_SEED), ENDPOINTS);
            endpoint.dnat(self.family, REG, REG + self.address_registers())
        });
        let own = overlay.iter().find(|it| Family::of(**it) == self.family);
        let answer_ping =
            own.map(|it| self.icmp(if self.family.is_ipv6() { 128 } else { 8 }).dnat_to(*it));
        let unserved = [accept(rule().destination_local())].into_iter().chain(answer_ping).chain([
            // The service proxy may not have the Service yet.
            discard(self.is_in(self.load_frontend(rule(), Headers::Outer), FRONTENDS)),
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
            ChainSpec::new(
                "translate",
                [accept(rule().iif_group(POD_GROUP))].into_iter().chain(translate),
            ),
            ChainSpec::new("unserved", unserved),
        ]
    }

    fn source_ranges_chain(&self, prefix_lens: &BTreeSet<u8>) -> ChainSpec {
        let (first, last) = (
            self.register_after_frontend(),
            self.register_after_frontend() + self.address_registers(),
        );
        let allow = |len: &u8| {
            let prefix = IpNet::new_assert(self.family.unspecified(), *len);
            let key = self
                .load_frontend(rule(), Headers::Outer)
                .load_address(true, self.family, first)
                .mask(first, &octets(prefix.netmask()))
                .load_address(true, self.family, last)
                .set_bits(last, &octets(prefix.hostmask()));
            self.is_in(key, SOURCE_RANGES).verdict(NFT_RETURN, None)
        };
        ChainSpec::new("source-ranges", prefix_lens.iter().map(allow).chain([discard(rule())]))
    }

    /// Chooses the node to which this node sent the connection before, if that is still in the ring.
    fn recall_node(&self, rule: Rule, headers: Headers) -> Rule {
        self.is_node_in(self.choose_node_by(self.load_flow(rule, headers), FLOWS), headers, RING)
    }

    fn remember_node(&self, rule: Rule) -> Rule {
        self.load_flow(rule, Headers::Outer).load_priority(self.register_after_flow()).update_map(
            FLOWS,
            REG,
            self.register_after_flow(),
            FLOW_TIMEOUT,
        )
    }

    fn choose_node_by(&self, key: Rule, map: &str) -> Rule {
        self.lookup(key, map).store_priority()
    }

    /// Matches if the set has the frontend together with the chosen node.
    fn is_node_in(&self, rule: Rule, headers: Headers, set: &str) -> Rule {
        self.is_in(
            self.load_frontend(rule, headers).load_priority(self.register_after_frontend()),
            set,
        )
    }

    fn is_for_me(&self) -> Rule {
        rule().has_priority(node_number(self.me))
    }

    fn to_any_of(&self, rule: Rule, set: &str) -> Rule {
        self.is_in(rule.load_address(false, self.family, REG), set)
    }

    fn is_in(&self, key: Rule, set: &str) -> Rule {
        key.lookup(&self.names.get(set), REG, None)
    }

    fn lookup(&self, key: Rule, map: &str) -> Rule {
        key.lookup(&self.names.get(map), REG, Some(REG))
    }

    /// Loads the virtual IP, the protocol and the Service's port.
    fn load_frontend(&self, rule: Rule, headers: Headers) -> Rule {
        let (rule, reg) =
            (rule.load_address(false, self.family, REG), REG + self.address_registers());
        let (protocol, _, ports) = self.quoted_offsets();
        match headers {
            Headers::Outer => rule.load_l4proto(reg).load_dport(reg + 1),
            Headers::Quoted => {
                rule.load_transport_field(protocol, 1, reg).load_transport_field(ports, 2, reg + 1)
            }
        }
    }

    /// Loads the frontend, and then the client's address and port.
    fn load_flow(&self, rule: Rule, headers: Headers) -> Rule {
        let (rule, address, port) = (
            self.load_frontend(rule, headers),
            self.register_after_frontend(),
            self.register_after_flow() - 1,
        );
        let (_, destination, ports) = self.quoted_offsets();
        match headers {
            Headers::Outer => {
                rule.load_address(true, self.family, address).load_transport_field(0, 2, port)
            }
            Headers::Quoted => rule
                .load_transport_field(destination, 4 * self.address_registers(), address)
                .load_transport_field(ports + DPORT_OFFSET, 2, port),
        }
    }

    /// Loads the frontend, and then the bucket of the client's address and port.
    fn load_bucket(&self, headers: Headers, range: &Range<u32>, seed: u32) -> Rule {
        self.load_flow(rule(), headers).hash(
            self.register_after_frontend(),
            4 * self.address_registers() + 4,
            range,
            seed,
        )
    }

    /// Returns the offsets of the quoted protocol, destination address and ports in an ICMP error.
    fn quoted_offsets(&self) -> (u32, u32, u32) {
        if self.family.is_ipv6() { [6, 24, 40] } else { [9, 16, 20] }
            .map(|it| ICMP_HEADER_LEN + it)
            .into()
    }

    fn icmp(&self, kind: u8) -> Rule {
        rule().l4proto(self.icmp_protocol()).icmp_type(kind)
    }

    fn icmp_protocol(&self) -> u8 {
        if self.family.is_ipv6() { IPPROTO_ICMPV6 } else { IPPROTO_ICMP }
    }

    fn address_registers(&self) -> u32 {
        u32::from(self.family.bits()) / 32
    }

    fn register_after_frontend(&self) -> u32 {
        REG + self.address_registers() + 2
    }

    fn register_after_flow(&self) -> u32 {
        self.register_after_frontend() + self.address_registers() + 1
    }
}

fn rule() -> Rule {
    Rule::default()
}

/// Matches a packet that another node has sent to this one.
fn from_other_node() -> Rule {
    rule().iif_prefix(VXLAN).lacks_mark(RELAYED_MARK)
}

fn accept(rule: Rule) -> Rule {
    rule.verdict(NF_ACCEPT, None)
}

fn discard(rule: Rule) -> Rule {
    rule.verdict(NF_DROP, None)
}
