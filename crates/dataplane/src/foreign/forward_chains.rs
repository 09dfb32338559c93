//! Chains of others that would drop pod traffic on its way through this node.
//!
//! What our own rules accept, another table's chain on the same hook may still
//! drop: Docker's `ip filter FORWARD` with policy drop, firewalld's chain that
//! ends in a reject. In iptables' own chain two accepts of ours are kept, as any
//! program that uses iptables would have them; other chains are only told of.
//! Network policy is enforced in our own table on the same hook, so that these
//! accepts never let pass what it drops.
//!
//! Chains on the hooks for input and output are only noted: a closed one may be why nothing comes
//! in from other nodes, or gets there.

use std::collections::{BTreeMap, BTreeSet};

use ipnet::IpNet;
use weft_host::collections::CollectTree;
use weft_proto::api::{Condition, Reason};
use weft_proto::names::{BRIDGE, NFT_TABLE};

use crate::desired::condition;
use crate::firewall::ruleset::RuleSpec;
use weft_netlink::codec::{F_CREATE, Writer, attr, attrs, be32, be64, text};
use weft_netlink::nft::batch::{
    Batch, DELRULE, GETCHAIN, GETRULE, INET, NEWRULE, comment, gone_is_empty, header, parse_comment,
};
use weft_netlink::nft::expr::{ACCEPT, Rule};
use weft_netlink::socket::{Refused, Requests};

pub(crate) const IPV4: u8 = 2;
pub(crate) const IPV6: u8 = 10;
const HOOK_INPUT: u32 = 1;
const HOOK_FORWARD: u32 = 2;
const HOOK_OUTPUT: u32 = 3;
const DROP: u32 = 0;
/// Where iptables-nft keeps what `iptables -A FORWARD` says.
const IPTABLES_TABLE: &str = "filter";
const IPTABLES_CHAIN: &str = "FORWARD";

/// Where others decide what passes.
#[derive(Debug, Default)]
pub(crate) struct Found {
    /// On its way through this node.
    pub forward: Vec<Chain>,
    /// To this node itself, or from it: the chains that refuse it unless a rule lets it pass.
    pub closed: BTreeSet<String>,
}

/// A base chain of others.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Chain {
    family: u8,
    table: String,
    chain: String,
    /// Its policy is to drop.
    policy: bool,
    rules: Vec<Seen>,
    /// Ranges whose traffic a rule, not of ours, means to pass: here, or in a chain that this one
    /// leads to.
    passes: BTreeSet<IpNet>,
}

/// What counts of a rule.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Seen {
    handle: u64,
    /// The mark of a rule of ours.
    mark: Option<String>,
    drops_all: bool,
}

/// What the rules of one chain, base chain or not, do with pod traffic.
#[derive(Debug, Default)]
struct ChainEffect {
    /// Ranges whose traffic they mean to pass.
    passes: BTreeSet<IpNet>,
    /// The chains they lead to.
    to: BTreeSet<String>,
    /// They lead to chains that only a map names.
    by_map: bool,
}

/// A change to a chain of others: rules of ours come and go, nothing else.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Edit {
    /// At the head of iptables' chain of a family, this accept of ours.
    Insert(u8, usize),
    /// A rule of ours, by handle.
    Delete(u8, u64),
}

/// All base chains of others on the forward hook, and those for input and output that are closed.
pub(crate) fn observe(socket: &mut Requests, ranges: &[IpNet]) -> Result<Found, Refused> {
    let (mut found, mut hooked) = (Found::default(), BTreeSet::new());
    let all = |w: &mut Writer| header(w, 0, 0);
    socket.dump(GETCHAIN, all, |_, payload| {
        let Some((hook, chain)) = base_chain(payload) else { return };
        hooked.insert(chain.title());
        match hook {
            HOOK_FORWARD => found.forward.push(chain),
            HOOK_INPUT if chain.is_closed() => found.closed.extend([chain.title()]),
            // That of firewalld lets out whatever no rule names.
            HOOK_OUTPUT if chain.policy => found.closed.extend([chain.title()]),
            _ => {}
        }
    })?;
    for chain in &mut found.forward {
        let mut rules = Vec::new();
        chain.read(socket, false, |body, rule| {
            let handle = attr(body, 3).and_then(be64).unwrap_or_default();
            rules.push(Seen { handle, mark: mark(body), drops_all: drops_everything(rule) });
        })?;
        chain.rules = rules;
        // What lets pods pass matters only where the rest is dropped. kube-proxy's chain accepts, and
        // there may be thousands of others in its table.
        if !chain.drops_rest() {
            continue;
        }
        let mut ways = BTreeMap::<String, ChainEffect>::new();
        chain.read(socket, true, |body, rule| {
            let way = ways.entry(attr(body, 2).map(text).unwrap_or_default()).or_default();
            way.follow(rule);
            if mark(body).is_none() {
                way.passes.extend(lets_pass(rule, ranges));
            }
        })?;
        // No rule leads to a chain with a hook of its own, whatever a map may hold.
        ways.retain(|name, _| *name == chain.chain || !hooked.contains(&chain.beside(name)));
        chain.passes = passed(&ways, &chain.chain);
    }
    Ok(found)
}

impl ChainEffect {
    /// Notes where else a rule leads.
    fn follow(&mut self, rule: &[u8]) {
        for (name, data) in expressions(rule) {
            match name.as_str() {
                "immediate" => {
                    let chain = attr(data, 2).and_then(|data| attr(attr(data, 2)?, 2));
                    self.to.extend(chain.map(text));
                }
                // What is found goes to the register of verdicts.
                "lookup" => self.by_map |= attr(data, 3).and_then(be32) == Some(0),
                _ => {}
            }
        }
    }
}

/// The ranges that some rule means to pass which packets in chain `first` can come to. A rule that
/// lets pods reach the node itself, on the input hook, does not let them through it.
fn passed(ways: &BTreeMap<String, ChainEffect>, first: &str) -> BTreeSet<IpNet> {
    let mut passes = BTreeSet::new();
    let (mut known, mut left) = (BTreeSet::from([first]), vec![first]);
    while let Some(name) = left.pop() {
        let Some(way) = ways.get(name) else { continue };
        if way.by_map {
            // It may lead to any of them.
            return ways.values().flat_map(|way| &way.passes).copied().collect_tree();
        }
        passes.extend(&way.passes);
        left.extend(way.to.iter().map(String::as_str).filter(|&to| known.insert(to)));
    }
    passes
}

/// The accepts we keep in iptables' chain, in their order.
fn accepts() -> [RuleSpec; 2] {
    // As iptables writes `-i weft+`: pods' devices, bridge and tunnel, either way.
    [Rule::default().iif_prefix(BRIDGE), Rule::default().oif_prefix(BRIDGE)].map(|rule| RuleSpec {
        chain: IPTABLES_CHAIN,
        expressions: rule.counter().verdict(ACCEPT, None).build(),
    })
}

/// The mark of a rule, if it is ours.
fn mark(body: &[u8]) -> Option<String> {
    attr(body, 7).and_then(parse_comment).filter(|mark| mark.starts_with("weft:"))
}

impl Chain {
    /// Reads its rules, or `all` of its table: `each` gets the attributes of one, and the
    /// expressions among them.
    fn read(
        &self,
        socket: &mut Requests,
        all: bool,
        mut each: impl FnMut(&[u8], &[u8]),
    ) -> Result<(), Refused> {
        let ask = |w: &mut Writer| {
            header(w, self.family, 0);
            w.attr_str(1, &self.table);
            if !all {
                w.attr_str(2, &self.chain);
            }
        };
        gone_is_empty(socket.dump(GETRULE, ask, |_, payload| {
            let body = payload.get(4..).unwrap_or_default();
            each(body, attr(body, 4).unwrap_or_default());
        }))
    }

    /// As `nft` names it.
    fn title(&self) -> String {
        self.beside(&self.chain)
    }

    /// The same of another chain in its table.
    fn beside(&self, chain: &str) -> String {
        format!("{} {} {chain}", family_name(self.family), self.table)
    }

    /// A firewall: what none of its rules accepts is refused. That of firewalld accepts by its
    /// policy, and ends in a reject.
    fn is_closed(&self) -> bool {
        self.policy || self.table == "firewalld"
    }

    fn is_of_iptables(&self) -> bool {
        [IPV4, IPV6].contains(&self.family)
            && self.table == IPTABLES_TABLE
            && self.chain == IPTABLES_CHAIN
    }

    /// Drops what no rule of it names.
    fn drops_rest(&self) -> bool {
        self.policy || self.rules.last().is_some_and(|rule| rule.drops_all)
    }

    /// The same, packets of one of these ranges among it.
    fn drops(&self, ranges: &[IpNet]) -> bool {
        let comes_by =
            |range: &&IpNet| self.family == INET || range.addr().is_ipv6() == (self.family == IPV6);
        self.drops_rest()
            && ranges.iter().filter(comes_by).any(|range| !self.passes.contains(range))
    }

    /// Our accepts are there, each in its present form, before anything that
    /// drops all. What others put before them that drops some of it is their say.
    fn has_accepts(&self, wanted: &[RuleSpec]) -> bool {
        let open = self.rules.iter().take_while(|rule| !rule.drops_all);
        let marks: BTreeSet<&str> = open.filter_map(|rule| rule.mark.as_deref()).collect_tree();
        wanted.iter().all(|rule| marks.contains(rule.mark().as_str()))
    }
}

/// What is to be done so that our accepts are where they are needed, and
/// nowhere else. Applied, there is nothing more to do.
pub fn edits(chains: &[Chain], ranges: &[IpNet], enabled: bool) -> Vec<Edit> {
    let mut out = Vec::new();
    let wanted = accepts();
    for chain in chains.iter().filter(|chain| chain.is_of_iptables()) {
        let needed = enabled && chain.drops(ranges);
        let ours: Vec<&Seen> = chain.rules.iter().filter(|rule| rule.mark.is_some()).collect();
        if needed && ours.len() == wanted.len() && chain.has_accepts(&wanted) {
            continue;
        }
        out.extend(ours.iter().map(|rule| Edit::Delete(chain.family, rule.handle)));
        if needed {
            // Each goes to the head: the last first.
            out.extend((0..wanted.len()).rev().map(|at| Edit::Insert(chain.family, at)));
        }
    }
    out
}

/// Makes all the changes, or none.
pub(crate) fn apply(socket: &mut Requests, edits: &[Edit]) -> Result<(), Refused> {
    let wanted = accepts();
    let mut batch = Batch::new(socket, IPTABLES_TABLE);
    for edit in edits {
        match edit {
            Edit::Insert(family, at) => {
                let Some(rule) = wanted.get(*at) else { continue };
                batch.add_to(NEWRULE, F_CREATE, *family, |w| {
                    w.attr_str(2, IPTABLES_CHAIN);
                    w.nest(4, |w| w.raw(&rule.expressions));
                    w.attr(7, &comment(&rule.mark()));
                });
            }
            Edit::Delete(family, handle) => {
                batch.add_to(DELRULE, 0, *family, |w| {
                    w.attr_str(2, IPTABLES_CHAIN);
                    w.attr(3, &handle.to_be_bytes());
                });
            }
        }
    }
    batch.commit()
}

/// Those that let nothing of ours pass.
pub fn blockers<'a>(chains: &'a [Chain], ranges: &'a [IpNet]) -> impl Iterator<Item = &'a Chain> {
    let wanted = accepts();
    chains.iter().filter(move |chain| chain.drops(ranges) && !chain.has_accepts(&wanted))
}

/// A notification about a chain on the forward hook, or iptables' rules there.
/// `kind` is the message type without the subsystem.
pub fn matters(kind: u16, payload: &[u8]) -> bool {
    const NEWCHAIN: u16 = 3;
    const DELRULE: u16 = 8;
    let body = payload.get(4..).unwrap_or_default();
    let is = |kind, name: &str| attr(body, kind).map(text).as_deref() == Some(name);
    let hooked = || attr(body, 4).and_then(|hook| attr(hook, 1)).and_then(be32);
    match kind {
        NEWCHAIN..=5 => is(3, IPTABLES_CHAIN) || hooked() == Some(HOOK_FORWARD),
        6..=DELRULE => is(1, IPTABLES_TABLE) && is(2, IPTABLES_CHAIN),
        _ => false,
    }
}

/// A base chain of others and its hook, the rules still to be read.
pub fn base_chain(payload: &[u8]) -> Option<(u32, Chain)> {
    let family = *payload.first()?;
    let body = payload.get(4..)?;
    let hook = attr(attr(body, 4)?, 1).and_then(be32)?;
    let table = attr(body, 1).map(text)?;
    let chain = attr(body, 3).map(text)?;
    let ours = family == INET && table == NFT_TABLE;
    if ours || ![INET, IPV4, IPV6].contains(&family) {
        return None;
    }
    let policy = attr(body, 5).and_then(be32) == Some(DROP);
    let (rules, passes) = (Vec::new(), BTreeSet::new());
    Some((hook, Chain { family, table, chain, policy, rules, passes }))
}

/// The expressions of a rule: name and data.
pub(crate) fn expressions(rule: &[u8]) -> impl Iterator<Item = (String, &[u8])> {
    attrs(rule).filter_map(|(_, e)| Some((attr(e, 1).map(text)?, attr(e, 2).unwrap_or_default())))
}

/// What an expression `cmp` compares with.
pub(crate) fn compared(data: &[u8]) -> &[u8] {
    attr(data, 3).and_then(|d| attr(d, 1)).unwrap_or_default()
}

fn verdict(data: &[u8]) -> Option<u32> {
    attr(attr(attr(data, 2)?, 2)?, 1).and_then(be32)
}

/// A match or target in the form of iptables' own modules, by name.
fn is_module(data: &[u8], name: &str) -> bool {
    attr(data, 1).map(text).as_deref() == Some(name)
}

/// A rule without a match that drops or rejects.
pub fn drops_everything(rule: &[u8]) -> bool {
    let mut drops = false;
    for (name, data) in expressions(rule) {
        match name.as_str() {
            "counter" | "log" => {}
            "match" if is_module(data, "comment") => {}
            "reject" => drops = true,
            "target" if is_module(data, "REJECT") => drops = true,
            "immediate" => drops |= verdict(data) == Some(DROP),
            _ => return false,
        }
    }
    drops
}

/// The ranges that a rule names, or all if it names all our devices, and does not drop: whoever
/// wrote it means us.
pub fn lets_pass(rule: &[u8], ranges: &[IpNet]) -> BTreeSet<IpNet> {
    let mut named = BTreeSet::new();
    for (name, data) in expressions(rule) {
        match name.as_str() {
            "cmp" => named.extend(ranges.iter().filter(|range| names(compared(data), range))),
            "reject" => return BTreeSet::new(),
            "target" if is_module(data, "REJECT") => return BTreeSet::new(),
            "immediate" if verdict(data) == Some(DROP) => return BTreeSet::new(),
            _ => {}
        }
    }
    named
}

fn names(value: &[u8], range: &IpNet) -> bool {
    let octets = weft_netlink::nft::expr::octets(range.network());
    let least = usize::from(range.prefix_len()).div_ceil(8).max(1);
    // A rule for `weft*` compares just these letters. One for a single device compares the end of
    // its name, too: it may be the bridge, where no pod is.
    value == BRIDGE.as_bytes() || value.len() >= least && octets.starts_with(value)
}

fn family_name(family: u8) -> &'static str {
    match family {
        INET => "inet",
        IPV6 => "ip6",
        _ => "ip",
    }
}

/// What an operator should know about them.
pub fn conditions<'a>(blockers: impl IntoIterator<Item = &'a Chain>) -> Vec<Condition> {
    blockers
        .into_iter()
        .map(|b| {
            let (family, table, chain) = (family_name(b.family), &b.table, &b.chain);
            let how = if b.policy { "has policy drop" } else { "ends with a drop" };
            let message = format!(
                "chain {family} {table} {chain} on the forward hook {how}, and no rule there lets \
                 pod traffic pass; an accept of weft's cannot overrule it"
            );
            condition(Reason::ForwardDrop, message, &format!("`{}`", fix(family, table, chain)))
        })
        .collect()
}

/// The commands that let pod traffic pass.
fn fix(family: &str, table: &str, chain: &str) -> String {
    match (family, table, chain) {
        // As in iptables, `+` stands for the rest of a name.
        ("inet", "firewalld", _) => format!(
            "firewall-cmd --permanent --zone=trusted --add-interface={BRIDGE}+ && \
             firewall-cmd --reload"
        ),
        ("ip" | "ip6", "filter", "FORWARD") => {
            let tool = if family == "ip" { "iptables" } else { "ip6tables" };
            format!(
                "{tool} -I FORWARD -i {BRIDGE}+ -j ACCEPT && {tool} -I FORWARD -o {BRIDGE}+ -j ACCEPT"
            )
        }
        _ => format!(
            "nft insert rule {family} {table} {chain} iifname '\"{BRIDGE}*\"' accept && \
             nft insert rule {family} {table} {chain} oifname '\"{BRIDGE}*\"' accept"
        ),
    }
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, Instant};

    use super::*;

    /// As kube-proxy's, where every service has a chain with a map of its endpoints.
    #[test]
    fn a_map_in_each_of_many_chains_takes_no_time() {
        let range: IpNet = "10.32.0.0/12".parse().unwrap();
        let by_map = |n: u32| {
            (format!("service-{n}"), ChainEffect { by_map: true, ..ChainEffect::default() })
        };
        let mut ways: BTreeMap<String, ChainEffect> = (0..20_000).map(by_map).collect();
        let accept = ChainEffect { passes: BTreeSet::from([range]), ..ChainEffect::default() };
        ways.insert("accept".to_owned(), accept);
        let jump = |to: &str| ChainEffect {
            to: BTreeSet::from([to.to_owned()]),
            ..ChainEffect::default()
        };
        ways.insert("strict".to_owned(), jump("gone"));
        ways.insert("open".to_owned(), jump("service-7"));
        let begun = Instant::now();
        assert_eq!(passed(&ways, "strict"), BTreeSet::new());
        assert_eq!(passed(&ways, "open"), BTreeSet::from([range]), "a map may lead there");
        assert!(begun.elapsed() < Duration::from_secs(5), "{:?}", begun.elapsed());
    }

    #[test]
    fn who_lets_the_bridge_pass_does_not_mean_all_pods() {
        let ranges = ["10.32.0.0/12".parse().unwrap(), "fd00:32::/64".parse().unwrap()];
        let passes = |rule: Rule| lets_pass(&rule.verdict(ACCEPT, None).build(), &ranges).len();
        for all in [Rule::default().iif_prefix("weft"), Rule::default().oif_prefix("weft")] {
            assert_eq!(passes(all), 2);
        }
        for one in ["weft", "weft-vx"] {
            assert_eq!(passes(Rule::default().iif(one)), 0, "{one}");
            // As iptables writes it: the name, and the zero at its end.
            assert_eq!(passes(Rule::default().iif_prefix(&format!("{one}\0"))), 0, "{one}");
        }
        assert_eq!(passes(Rule::default().source(ranges[0])), 1);
    }
}
