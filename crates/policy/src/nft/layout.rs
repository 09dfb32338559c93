//! The table for a [`PolicyState`]: what is always there, and what follows from it.
//!
//! ```text
//! judge4:  to itself? to-itself4 ─► stray TCP? stray4 ─► egress4[source] ─► ingress4[destination]
//! to-itself4: cluster-egress4[source] ─► cluster-ingress4[destination]
//! out4-ID: rules, each return (allowed: on to ingress) or goto deny-out4
//! out4-ID.…: ports that one of them looks for, if they are many: a set
//! deny-*:  counter of the pod ─► refuse-*: counter of the port, log (logged4, logged-out4: of
//!          each source only so much), drop
//! stray4:  of a restricted pod ─► refuse-stray: log, reset
//! lost:    between this node and a pod in near4 or near6 ─► refuse-stray
//! ```
//!
//! What leads there are the base chains of [`super::entries`]. Until there are any, `tracking`,
//! which no packet reaches, makes the kernel track connections: one that is there when its pod
//! becomes restricted is an established one.

use std::collections::BTreeMap;
use std::net::IpAddr;

use weft_proto::Family;

use super::LOG_GROUP;
use super::elements::{
    address_key, addresses, chain_name, counted, keys, limited, name, pair_key, pairs, port_keys,
    port_ranges, protocol_key, protocols, refused_ports, set_name, shape, verdicts, way,
};
use super::ended_flows;
use super::entries::{LOST, lost, settle};
use super::model::{Body, Desired, Elements, Key, Set, Shape};
use crate::state::{
    Action, Chain, ChainId, Direction, Peers, PolicyState, Ports, Protocol, SetId, SetKind, Slot,
    Subject,
};
use weft_netlink::nft::expr::{ACCEPT, DROP, GOTO, JUMP, REG, RETURN, Rule};

/// Refused packets counted by protocol and port.
pub(crate) const REFUSED_PORTS: &str = "refused-by-port";
const TRACKING: &str = "tracking";
/// From a pod to itself, as a service led it.
const TO_ITSELF: &str = "to-itself";
const PROTOCOLS: &str = "protocols";
const WITH_PORTS: [u8; 3] = [6, 17, 132];
const LOGS_PER_SECOND: u64 = 50;
const LOG_BURST: u32 = 100;
/// So many a second, and at once, of one source: after the first the agent asks whose it is.
const OF_ONE: (u64, u32) = (1, 2);
/// The same where a pod is refused on its way out: it may try many others, and the agent asks about
/// each.
const OF_ONE_OUT: (u64, u32) = (5, 10);
/// Enough for the headers of network and transport.
const LOG_BYTES: u32 = 128;

/// What log prefixes begin with; then [`way`] or [`STRAY`].
pub(crate) const PREFIX: &str = "weft-policy ";
/// TCP that belongs to no known connection.
pub(crate) const STRAY: &str = "stray";

/// From so many ranges of ports on, a set takes the place of a rule for each.
const PORT_SET_FROM: usize = 8;

const DIRECTIONS: [Direction; 2] = [Direction::Egress, Direction::Ingress];

/// Families that addresses are of.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Families {
    pub v4: bool,
    pub v6: bool,
}

impl Families {
    /// Of these.
    pub(crate) fn of<'a>(addresses: impl Iterator<Item = &'a IpAddr>) -> Self {
        addresses.fold(Self { v4: false, v6: false }, |all, ip| {
            all.with(Self { v4: ip.is_ipv4(), v6: ip.is_ipv6() })
        })
    }

    pub(crate) fn with(self, more: Self) -> Self {
        Self { v4: self.v4 || more.v4, v6: self.v6 || more.v6 }
    }

    pub(crate) fn has(self, family: Family) -> bool {
        match family {
            Family::V4 => self.v4,
            Family::V6 => self.v6,
        }
    }

    pub(crate) fn iter(self) -> impl Iterator<Item = Family> {
        Family::ALL.into_iter().filter(move |family| self.has(*family))
    }
}

/// Map from local addresses to their chains.
pub(crate) fn map_name(slot: Slot, family: Family) -> String {
    let base = match slot {
        Slot::Ingress => "ingress",
        Slot::Egress => "egress",
        Slot::ClusterIngress => "cluster-ingress",
        Slot::ClusterEgress => "cluster-egress",
    };
    name(base, family)
}

/// Set of local addresses that counts what is refused in a direction.
pub(crate) fn refused_name(direction: Direction, family: Family) -> String {
    name(&format!("refused-{}", way(direction)), family)
}

/// Set of sources whose refused packets are limited in the log. Each keeps the limit of the rule
/// that put it in, so there is a set for each limit; `out`: that of pods on their way out.
fn logged(family: Family, out: bool) -> String {
    name(if out { "logged-out" } else { "logged" }, family)
}

/// Set of restricted addresses, each paired with itself.
pub(super) fn itself(family: Family) -> String {
    name("itself", family)
}

/// Set of local addresses whose connections to this node are judged. The map that has their chains
/// cannot be asked whether it has one.
pub(super) fn near_name(family: Family) -> String {
    name("near", family)
}

/// What a restricted address has in sets, whatever its chains.
pub(crate) fn membership(ip: IpAddr) -> [(String, Key); 3] {
    let family = Family::of(ip);
    [
        (itself(family), pair_key(ip)),
        (refused_name(Direction::Ingress, family), address_key(ip)),
        (refused_name(Direction::Egress, family), address_key(ip)),
    ]
}

/// The elements by which an address has a chain.
pub(crate) fn elements_for(ip: IpAddr, slot: Slot, chain: String) -> impl Iterator<Item = Placed> {
    let family = Family::of(ip);
    let near = (slot == Slot::ClusterEgress).then(|| (near_name(family), String::new()));
    let all = [(map_name(slot, family), chain)].into_iter().chain(near);
    all.map(move |(set, value)| ((set, address_key(ip)), value))
}

/// An element: its set and key, and its value.
pub(crate) type Placed = ((String, Key), String);

/// All elements of a restricted address.
pub(crate) fn elements_of(ip: IpAddr, subject: &Subject) -> impl Iterator<Item = Placed> {
    let chains = subject.chains().flat_map(move |(slot, id)| {
        elements_for(ip, slot, chain_name(slot.direction(), Family::of(ip), id))
    });
    membership(ip).into_iter().map(|place| (place, String::new())).chain(chains)
}

/// What is in the table whatever the policies, but for the base chains.
pub(crate) fn base() -> Desired {
    let mut out = Desired::default();
    let mut set = |name: String, shape: Shape, elements: Elements| {
        out.sets.insert(name, Set { shape, elements });
    };
    for family in Family::ALL {
        set(itself(family), pairs(family), Elements::new());
        for is_out in [false, true] {
            set(logged(family, is_out), limited(family), Elements::new());
        }
        for direction in DIRECTIONS {
            set(refused_name(direction, family), counted(family), Elements::new());
        }
        for slot in Slot::ALL {
            set(map_name(slot, family), verdicts(family), Elements::new());
        }
        set(near_name(family), addresses(family), Elements::new());
        let (ended, shape) = ended_flows::set(family);
        set(ended, shape, Elements::new());
    }
    set(REFUSED_PORTS.to_owned(), refused_ports(), Elements::new());
    let with_ports = WITH_PORTS.map(|proto| (protocol_key(proto), String::new())).into();
    set(PROTOCOLS.to_owned(), protocols(), with_ports);
    let mut chain = |name: String, rules: Vec<Rule>| {
        let rules = rules.into_iter().map(Rule::build).collect();
        out.chains.insert(name, Body { hook: None, rules });
    };
    chain(TRACKING.to_owned(), vec![Rule::default().established().verdict(ACCEPT, None)]);
    chain(LOST.to_owned(), lost());
    for family in Family::ALL {
        chain(name("judge", family), judge(family));
        let both = [Slot::ClusterEgress, Slot::ClusterIngress].map(|slot| to_chain(slot, family));
        chain(name(TO_ITSELF, family), both.into());
        chain(name(STRAY, family), stray(family));
        for direction in DIRECTIONS {
            let count = own(Rule::default().family(family), direction, family).lookup(
                &refused_name(direction, family),
                REG,
                None,
            );
            let on = Rule::default().verdict(GOTO, Some(&format!("refuse-{}", way(direction))));
            chain(deny_name(direction, family), vec![count, on]);
        }
    }
    for (what, ports) in [("in", true), ("out", true), (STRAY, false)] {
        let mut rules = Vec::new();
        if ports {
            let count = Rule::default()
                .load_l4proto(REG)
                .lookup(PROTOCOLS, REG, None)
                .load_dport(REG + 1)
                .count_in(REFUSED_PORTS, REG);
            rules.push(count);
        }
        rules.extend(Family::ALL.map(|family| log(family, what)));
        if what == STRAY {
            rules.push(reset());
        }
        rules.push(Rule::default().verdict(DROP, None));
        chain(format!("refuse-{what}"), rules);
    }
    out
}

/// Tells of a packet, unless there are too many: first of its source, so that one that floods
/// does not hide what is refused to others.
fn log(family: Family, what: &str) -> Rule {
    let out = what == way(Direction::Egress);
    let (per_second, burst) = if out { OF_ONE_OUT } else { OF_ONE };
    Rule::default()
        .family(family)
        .load_address(true, family, REG)
        .limit_in(&logged(family, out), REG, per_second, burst)
        .limit(LOGS_PER_SECOND, LOG_BURST)
        .log(&format!("{PREFIX}{what}"), LOG_GROUP, LOG_BYTES)
}

/// Whoever goes on with a connection that has ended is told so, and can open another: without
/// an answer it would try for a quarter of an hour. What tracking finds invalid may be a late
/// packet of one that is well.
pub(crate) fn reset() -> Rule {
    Rule::default().beginning().reset()
}

pub(crate) fn deny_name(direction: Direction, family: Family) -> String {
    name(&format!("deny-{}", way(direction)), family)
}

/// Loads the address of the local pod that a direction is about.
fn own(rule: Rule, direction: Direction, family: Family) -> Rule {
    rule.load_address(direction == Direction::Egress, family, REG)
}

/// Leads to the chain that the local pod has for these connections.
pub(super) fn to_chain(slot: Slot, family: Family) -> Rule {
    own(Rule::default().family(family), slot.direction(), family).lookup(
        &map_name(slot, family),
        REG,
        Some(0),
    )
}

/// Registers of four bytes that an address takes.
fn words(family: Family) -> u32 {
    family.address_len() as u32 / 4
}

fn judge(family: Family) -> Vec<Rule> {
    let words = words(family);
    let same = Rule::default()
        .family(family)
        .load_address(true, family, REG)
        .load_address(false, family, REG + words)
        .lookup(&itself(family), REG, None)
        .verdict(GOTO, Some(&name(TO_ITSELF, family)));
    // A connection whose conntrack entry was dropped must not come back the
    // other way round, as one that the pod has opened.
    let stray = Rule::default().tcp_not_opening().verdict(JUMP, Some(&name(STRAY, family)));
    vec![same, stray, to_chain(Slot::Egress, family), to_chain(Slot::Ingress, family)]
}

fn stray(family: Family) -> Vec<Rule> {
    let refuse = |direction| {
        own(Rule::default().family(family), direction, family)
            .lookup(&refused_name(direction, family), REG, None)
            .verdict(GOTO, Some("refuse-stray"))
    };
    DIRECTIONS.map(refuse).into()
}

/// Kinds of the sets that rules name.
pub(crate) type Kinds<'a> = dyn Fn(&SetId) -> Option<SetKind> + 'a;

/// The chains of the kernel for one of the policy, and the sets that are theirs alone. A set that
/// `kinds` does not know holds nothing: rules of it match nothing, unless they refuse; those match
/// everything.
pub(crate) fn chains(id: &ChainId, chain: &Chain, family: Family, kinds: &Kinds<'_>) -> Desired {
    let name = chain_name(chain.direction, family, id);
    let main_name = format!("{name}.main");
    let mut out = Desired::default();
    let mut write = |tier: &str, rules: &[crate::state::Rule]| -> Vec<Vec<u8>> {
        let mut written = Vec::new();
        // Rules for the same ports follow each other, and share their sets.
        for (at, alike) in rules.chunk_by(|one, next| one.ports == next.ports).enumerate() {
            let ports = at_ports(&alike[0].ports, &format!("{name}.{tier}{at}"), &mut out.sets);
            let rules = alike.iter().flat_map(|rule| {
                rule_for(rule, &ports, chain.direction, family, &main_name, kinds)
            });
            written.extend(rules);
        }
        written
    };
    let mut main = write("main", &chain.main);
    let mut admin = write("admin", &chain.admin);
    if chain.end != Action::Accept {
        main.push(refuse(Rule::default(), chain.direction, family).build());
    }
    if chain.admin.iter().any(|rule| rule.action == Action::Pass) {
        admin.push(Rule::default().verdict(GOTO, Some(&main_name)).build());
        out.chains.insert(main_name, Body { hook: None, rules: main });
    } else {
        admin.append(&mut main);
    }
    out.chains.insert(name, Body { hook: None, rules: admin });
    out
}

/// Destination ports that one rule of the kernel looks for.
enum AtPorts {
    /// All, or those of the destination.
    Any,
    Range(Protocol, u16, u16),
    /// In the set of this name.
    Set(Protocol, String),
}

/// One of these must match. Many ranges make a set for each protocol, named after `set`.
fn at_ports(ports: &Ports, set: &str, sets: &mut BTreeMap<String, Set>) -> Vec<AtPorts> {
    let Ports::Listed(list) = ports else { return vec![AtPorts::Any] };
    if list.len() < PORT_SET_FROM {
        let each = list.iter().copied();
        return each.map(|(proto, first, last)| AtPorts::Range(proto, first, last)).collect();
    }
    let of_one = |ranges: &[(Protocol, u16, u16)]| {
        let protocol = ranges[0].0;
        let name = format!("{set}.{}", protocol as u8);
        let keys = ranges.iter().flat_map(|(_, first, last)| port_keys(*first, *last));
        let elements = keys.map(|key| (key, String::new())).collect();
        sets.insert(name.clone(), Set { shape: port_ranges(), elements });
        AtPorts::Set(protocol, name)
    };
    list.chunk_by(|one, next| one.0 == next.0).map(of_one).collect()
}

fn refuse(rule: Rule, direction: Direction, family: Family) -> Rule {
    rule.verdict(GOTO, Some(&deny_name(direction, family)))
}

fn rule_for(
    rule: &crate::state::Rule,
    ports: &[AtPorts],
    direction: Direction,
    family: Family,
    main: &str,
    kinds: &Kinds<'_>,
) -> Vec<Vec<u8>> {
    let one = |port: &AtPorts| {
        let out = Rule::default();
        let mut out = match port {
            AtPorts::Any => out,
            AtPorts::Range(proto, 0, u16::MAX) => out.l4proto(*proto as u8),
            AtPorts::Range(proto, first, last) => out.l4proto(*proto as u8).dport(*first, *last),
            AtPorts::Set(proto, set) => {
                out.l4proto(*proto as u8).load_dport(REG).lookup(set, REG, None)
            }
        };
        if let Peers::Set(id) = &rule.peers {
            let kind = kinds(id)?;
            out = out
                .family(family)
                .load_address(direction == Direction::Ingress, family, REG)
                .lookup(&set_name(kind, family, id), REG, None);
        }
        if let Ports::PerDestination(id) = &rule.ports {
            let words = words(family);
            out = out
                .family(family)
                .load_l4proto(REG + words)
                .load_address(false, family, REG)
                .load_dport(REG + words + 1)
                .lookup(&set_name(kinds(id)?, family, id), REG, None);
        }
        Some(match rule.action {
            Action::Accept => out.verdict(RETURN, None),
            Action::Deny => refuse(out, direction, family),
            Action::Pass => out.verdict(GOTO, Some(main)),
        })
    };
    ports.iter().filter_map(one).map(Rule::build).collect()
}

/// The whole table.
pub(crate) fn layout(state: &PolicyState, families: Families) -> Desired {
    let mut out = base();
    for (id, (kind, members)) in &state.sets {
        let mut found: BTreeMap<Family, Elements> = BTreeMap::new();
        for (family, keys) in members.iter().map(keys) {
            found
                .entry(family)
                .or_default()
                .extend(keys.into_iter().map(|key| (key, String::new())));
        }
        for family in families.iter() {
            let elements = found.remove(&family).unwrap_or_default();
            out.sets
                .insert(set_name(*kind, family, id), Set { shape: shape(*kind, family), elements });
        }
    }
    let kinds = |id: &SetId| state.sets.get(id).map(|(kind, _)| *kind);
    for (id, chain) in &state.chains {
        for family in families.iter() {
            let made = chains(id, chain, family, &kinds);
            out.chains.extend(made.chains);
            out.sets.extend(made.sets);
        }
    }
    for (ip, subject) in &state.subjects {
        if families.has(Family::of(*ip)) {
            enter(&mut out, elements_of(*ip, subject));
        }
    }
    settle(&mut out);
    out
}

/// Enters elements into sets that are there.
pub(crate) fn enter(out: &mut Desired, elements: impl Iterator<Item = Placed>) {
    for ((set, key), value) in elements {
        if let Some(set) = out.sets.get_mut(&set) {
            set.elements.insert(key, value);
        }
    }
}
