//! Detects nftables chains of other software that would drop forwarded pod traffic.
//!
//! A chain in another table on the same hook can still drop what weft's rules accept. Examples are
//! Docker's `ip filter FORWARD` with policy drop, and firewalld's chain that ends in a reject. In
//! iptables' FORWARD chain, weft maintains its accept rules, like any program that uses iptables.
//! Other chains are only reported. The accept rules cannot override network policy, which is
//! enforced in weft's own table on the same hook, and they leave out Docker's bridges.
//!
//! Chains on the input and output hooks are only recorded: a default-deny chain may explain why
//! traffic from or to other nodes is lost.

use std::collections::{BTreeMap, BTreeSet};

use ipnet::IpNet;
use weft_nftables::layout::tables::NFT_TABLE;
use weft_proto::api::{Condition, Reason};
use weft_proto::names::BRIDGE;

use super::accept_rules::{
    ACCEPT_CHAIN, Accepted, IPTABLES_CHAIN, RuleSpec, accept_chain_rules, guard_rules,
};
use super::docker::{self, Bridges, OutputRule, Target};
use crate::desired::condition;
use weft_netlink::codec::{Writer, attr, attrs, be32, be64, nfgen_header, text};
use weft_netlink::socket::{NetlinkError, NetlinkSocket};
use weft_netlink::uapi::*;
use weft_nftables::batch::{
    Batch, attrs_for_table, encode_comment, ignore_enoent, parse_chain, parse_comment,
    rule_fingerprint,
};

/// The table in which iptables-nft stores the rules of `iptables -A FORWARD`.
const IPTABLES_TABLE: &str = "filter";

/// The base chains of other software that filter traffic.
#[derive(Debug, Default)]
pub(crate) struct ForeignChains {
    /// The chains on the forward hook.
    pub forward: Vec<Chain>,
    /// Names of the input and output chains that drop everything that no rule accepts.
    pub default_deny: BTreeSet<String>,
}

impl ForeignChains {
    /// Keeps only those of Docker's bridges that need weft's rules on this host.
    pub(crate) fn on_host(mut self, host: &docker::Host) -> Self {
        for chain in &mut self.forward {
            chain.docker.restrict_to(host, chain.family == NFPROTO_IPV4);
        }
        self
    }
}

/// A base chain of other software.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Chain {
    family: u8,
    pub(super) table: String,
    pub(super) chain: String,
    /// Whether the chain's policy is drop.
    policy_drop: bool,
    rules: Vec<RuleSummary>,
    /// The ranges whose traffic a foreign rule allows, in this chain or in one that it jumps to.
    allowed: BTreeSet<IpNet>,
    /// Docker's bridges, if this is iptables' FORWARD chain.
    docker: Bridges,
    /// The fingerprints of the rules in [`ACCEPT_CHAIN`], if the chain's table has it.
    accept_chain: Option<Vec<String>>,
}

/// The relevant properties of a rule.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
struct RuleSummary {
    handle: u64,
    /// The fingerprint, if the rule is weft's.
    fingerprint: Option<String>,
    drops_all: bool,
}

/// The effect of a base or regular chain's rules on pod traffic.
#[derive(Debug, Default)]
struct ChainEffect {
    /// The ranges whose traffic the rules allow.
    allowed: BTreeSet<IpNet>,
    /// The chains that the rules jump to.
    jump_targets: BTreeSet<String>,
    /// Whether a rule uses a verdict map, whose target chains are unknown.
    has_verdict_map: bool,
}

/// A change to a foreign chain. Only weft's own rules are ever added or deleted.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Edit {
    /// Inserts a rule, given by its expressions, at the top of iptables' FORWARD chain of a family.
    Insert(u8, Vec<u8>),
    /// Appends a rule to a chain of the filter table.
    Append(u8, &'static str, Vec<u8>),
    /// Creates or empties weft's own chain in the filter table.
    ResetAcceptChain(u8),
    /// Deletes that chain.
    DeleteAcceptChain(u8),
    /// Deletes one of weft's rules, by family and handle.
    Delete(u8, u64),
}

/// Reads all foreign base chains on the forward hook, and the default-deny input and output chains.
pub(crate) fn observe(
    socket: &mut NetlinkSocket,
    ranges: &[IpNet],
) -> Result<ForeignChains, NetlinkError> {
    let (mut found, mut base_chains) = (ForeignChains::default(), BTreeSet::new());
    let mut accept_chain_families = BTreeSet::new();
    let all = |w: &mut Writer| nfgen_header(w, 0, 0);
    socket.dump_nft(NFT_MSG_GETCHAIN, all, |_, payload| {
        let body = attrs_for_table(payload, IPTABLES_TABLE);
        if body.and_then(parse_chain).is_some_and(|(name, _)| name == ACCEPT_CHAIN) {
            accept_chain_families.extend(payload.first().copied());
        }
        let Some((hook, chain)) = parse_base_chain(payload) else { return };
        base_chains.insert(chain.full_name());
        match hook {
            NF_INET_FORWARD => found.forward.push(chain),
            NF_INET_LOCAL_IN if chain.is_default_deny() => {
                found.default_deny.extend([chain.full_name()]);
            }
            // firewalld's output chain accepts by default, so only the policy counts here.
            NF_INET_LOCAL_OUT if chain.policy_drop => {
                found.default_deny.extend([chain.full_name()]);
            }
            _ => {}
        }
    })?;
    for chain in &mut found.forward {
        let (mut rules, mut output_rules) = (Vec::new(), Vec::new());
        let is_iptables = chain.is_iptables_forward();
        chain.for_each_rule(socket, false, |body, rule| {
            output_rules.extend(parse_output_rule(body).filter(|_| is_iptables));
            let handle = attr(body, 3).and_then(be64).unwrap_or_default();
            rules.push(RuleSummary {
                handle,
                fingerprint: weft_fingerprint(body),
                drops_all: drops_everything(rule),
            });
        })?;
        chain.rules = rules;
        chain.docker = Bridges::find(&output_rules);
        let has_accept_chain = is_iptables && accept_chain_families.contains(&chain.family);
        chain.accept_chain = has_accept_chain.then(Vec::new);
        // Rules that allow pods matter only if the chain drops by default. kube-proxy's chain does
        // not, and its table may have thousands of other chains.
        if !chain.drops_by_default() {
            continue;
        }
        let mut effects = BTreeMap::<String, ChainEffect>::new();
        let mut accept_chain = Vec::new();
        chain.for_each_rule(socket, true, |body, rule| {
            let name = attr(body, 2).map(text).unwrap_or_default();
            if name == ACCEPT_CHAIN {
                accept_chain.push(weft_fingerprint(body).unwrap_or_default());
            } else if is_iptables && docker::lists_bridges(&name) {
                output_rules.extend(parse_output_rule(body));
            }
            let effect = effects.entry(name).or_default();
            effect.record_jumps(rule);
            if weft_fingerprint(body).is_none() {
                effect.allowed.extend(allowed_ranges(rule, ranges));
            }
        })?;
        // No rule can jump to a base chain, not even through a verdict map.
        effects.retain(|name, _| {
            *name == chain.chain || !base_chains.contains(&chain.sibling_name(name))
        });
        chain.allowed = reachable_allowed(&effects, &chain.chain);
        // The policy makes guards unnecessary.
        chain.docker = Bridges { unguarded: BTreeSet::new(), ..Bridges::find(&output_rules) };
        chain.accept_chain = has_accept_chain.then_some(accept_chain);
    }
    Ok(found)
}

impl ChainEffect {
    /// Records the chains that a rule may jump to.
    fn record_jumps(&mut self, rule: &[u8]) {
        self.jump_targets.extend(jump_target(rule));
        self.has_verdict_map |= expressions(rule).any(|(name, data)| {
            name == "lookup" && attr(data, 3).and_then(be32) == Some(NFT_REG_VERDICT)
        });
    }
}

/// Returns the chain in a rule's `jump` or `goto` verdict.
pub fn jump_target(rule: &[u8]) -> Option<String> {
    expressions(rule).filter(|(name, _)| name == "immediate").find_map(|(_, data)| {
        attr(attr(attr(data, 2)?, NFTA_DATA_VERDICT)?, NFTA_VERDICT_CHAIN).map(text)
    })
}

/// Returns the pod CIDRs that are allowed by a rule reachable from the chain `first`. Other rules
/// do not count: one on the input hook lets pods reach the node itself, but does not forward their
/// traffic.
fn reachable_allowed(effects: &BTreeMap<String, ChainEffect>, first: &str) -> BTreeSet<IpNet> {
    let mut allowed = BTreeSet::new();
    let (mut visited, mut pending) = (BTreeSet::from([first]), vec![first]);
    while let Some(name) = pending.pop() {
        let Some(effect) = effects.get(name) else { continue };
        if effect.has_verdict_map {
            // The map may jump to any chain.
            return effects.values().flat_map(|effect| &effect.allowed).copied().collect();
        }
        allowed.extend(&effect.allowed);
        pending.extend(
            effect.jump_targets.iter().map(String::as_str).filter(|&to| visited.insert(to)),
        );
    }
    allowed
}

/// Returns the fingerprint of a rule, if the rule is weft's.
fn weft_fingerprint(body: &[u8]) -> Option<String> {
    // iptables-restore turns the comment of a saved rule into a match.
    let restored = || {
        let mut all = expressions(attr(body, NFTA_RULE_EXPRESSIONS)?);
        let (_, comment) =
            all.find(|(name, data)| name == "match" && is_xt_extension(data, "comment"))?;
        attr(comment, 3).map(text)
    };
    let is_fingerprint = |mark: &String| {
        mark.strip_prefix("weft:").is_some_and(|hash| u64::from_str_radix(hash, 16).is_ok())
    };
    attr(body, 7).and_then(parse_comment).or_else(restored).filter(is_fingerprint)
}

/// Parses a foreign rule that matches one output interface by its exact name.
fn parse_output_rule(body: &[u8]) -> Option<OutputRule> {
    let rule = attr(body, NFTA_RULE_EXPRESSIONS)?;
    let (mut device, mut has_loaded_name, mut has_other_match, mut drops) =
        (None, false, false, false);
    for (name, data) in expressions(rule) {
        let number = |kind| attr(data, kind).and_then(be32);
        let compares_name = std::mem::take(&mut has_loaded_name);
        match name.as_str() {
            "meta" if number(2) == Some(NFT_META_OIFNAME) => has_loaded_name = true,
            "cmp" if compares_name && number(2) == Some(NFT_CMP_EQ) => {
                device = Some(cmp_value(data)).filter(|value| value.ends_with(&[0])).map(text);
            }
            "counter" => {}
            "match" if is_xt_extension(data, "comment") => {}
            "immediate" => drops = verdict(data) == Some(NF_DROP.cast_unsigned()),
            _ => has_other_match = true,
        }
    }
    let device = device.filter(|_| weft_fingerprint(body).is_none())?;
    let other = if drops && !has_other_match { Target::DropAll } else { Target::Other };
    let target = jump_target(rule).map_or(other, Target::Jump);
    Some(OutputRule { chain: attr(body, NFTA_RULE_CHAIN).map(text)?, device, target })
}

impl Chain {
    /// Calls `each` with the attributes and the expressions of every rule in this chain or, if
    /// `whole_table` is set, in its table.
    fn for_each_rule(
        &self,
        socket: &mut NetlinkSocket,
        whole_table: bool,
        mut each: impl FnMut(&[u8], &[u8]),
    ) -> Result<(), NetlinkError> {
        let request = |w: &mut Writer| {
            nfgen_header(w, self.family, 0);
            w.attr_str(1, &self.table);
            if !whole_table {
                w.attr_str(2, &self.chain);
            }
        };
        ignore_enoent(socket.dump_nft(NFT_MSG_GETRULE, request, |_, payload| {
            let body = payload.get(4..).unwrap_or_default();
            each(body, attr(body, 4).unwrap_or_default());
        }))
    }

    /// Returns family, table and chain name, as `nft` prints them.
    fn full_name(&self) -> String {
        self.sibling_name(&self.chain)
    }

    /// Returns the full name of another chain in the same table.
    fn sibling_name(&self, chain: &str) -> String {
        format!("{} {} {chain}", family_name(self.family), self.table)
    }

    /// Returns whether the chain drops everything that none of its rules accepts. firewalld's chain
    /// has policy accept, but ends in a reject.
    fn is_default_deny(&self) -> bool {
        self.policy_drop || self.table == "firewalld"
    }

    pub(crate) fn is_iptables_forward(&self) -> bool {
        [NFPROTO_IPV4, NFPROTO_IPV6].contains(&self.family)
            && self.table == IPTABLES_TABLE
            && self.chain == IPTABLES_CHAIN
    }

    /// Returns whether the chain's policy or its last rule drops all remaining packets.
    fn drops_by_default(&self) -> bool {
        self.policy_drop || self.rules.last().is_some_and(|rule| rule.drops_all)
    }

    /// Returns whether the chain drops by default, and fails to allow one of `ranges` in its
    /// family.
    fn drops_pod_traffic(&self, ranges: &[IpNet]) -> bool {
        let in_family = |range: &&IpNet| {
            self.family == NFPROTO_INET || range.addr().is_ipv6() == (self.family == NFPROTO_IPV6)
        };
        self.drops_by_default()
            && ranges.iter().filter(in_family).any(|range| !self.allowed.contains(range))
    }

    /// Returns whether the current version of each accept rule comes before any unconditional drop.
    /// Earlier foreign rules that drop only some traffic are deliberate, and are left in effect.
    fn has_accepts(&self, desired: &[RuleSpec]) -> bool {
        let reachable = self.rules.iter().take_while(|rule| !rule.drops_all);
        let fingerprints: BTreeSet<&str> =
            reachable.filter_map(|rule| rule.fingerprint.as_deref()).collect();
        desired.iter().all(|rule| fingerprints.contains(rule.fingerprint().as_str()))
    }

    /// Returns whether the chain ends with `desired`, so that every foreign rule takes precedence.
    fn ends_with(&self, desired: &[RuleSpec]) -> bool {
        let mut found = self.rules.iter().rev().map(|rule| rule.fingerprint.clone());
        desired.iter().rev().all(|rule| found.next().flatten() == Some(rule.fingerprint()))
    }

    /// Returns the edits for iptables' FORWARD chain.
    fn plan_edits(&self, ranges: &[IpNet], accepted: Accepted) -> Vec<Edit> {
        let (family, has_docker) = (self.family, !self.docker.all.is_empty());
        let (mut accepts, mut guards) = (Vec::new(), Vec::new());
        if self.drops_pod_traffic(ranges) {
            accepts = accepted.rules(has_docker);
        } else if accepted != Accepted::Nothing {
            guards = guard_rules(&self.docker.unguarded);
        }
        let accept_chain =
            (has_docker && !accepts.is_empty()).then(|| accept_chain_rules(&self.docker.all));
        let fingerprints =
            accept_chain.as_ref().map(|rules| rules.iter().map(RuleSpec::fingerprint).collect());
        let append = |rule: RuleSpec| Edit::Append(family, rule.chain, rule.expressions);
        let mut edits = Vec::new();
        if let Some(rules) = accept_chain.filter(|_| fingerprints != self.accept_chain) {
            edits.push(Edit::ResetAcceptChain(family));
            edits.extend(rules.into_iter().map(append));
        }
        let ours: Vec<&RuleSummary> =
            self.rules.iter().filter(|rule| rule.fingerprint.is_some()).collect();
        let is_current = ours.len() == accepts.len() + guards.len()
            && self.has_accepts(&accepts)
            && self.ends_with(&guards);
        if !is_current {
            edits.extend(ours.iter().map(|rule| Edit::Delete(family, rule.handle)));
            // Each rule is inserted at the top, so the last one goes first.
            edits.extend(
                accepts.into_iter().rev().map(|rule| Edit::Insert(family, rule.expressions)),
            );
            edits.extend(guards.into_iter().map(append));
        }
        if fingerprints.is_none() && self.accept_chain.is_some() {
            edits.push(Edit::DeleteAcceptChain(family));
        }
        edits
    }
}

/// Plans the edits that put weft's rules where they are needed, and remove them elsewhere. Once they
/// are applied, a second call returns no edits.
pub fn plan_edits(chains: &[Chain], ranges: &[IpNet], accepted: Accepted) -> Vec<Edit> {
    let editable = chains.iter().filter(|chain| chain.is_iptables_forward());
    editable.flat_map(|chain| chain.plan_edits(ranges, accepted)).collect()
}

/// Changes weft's rules in iptables' filter table, in one transaction.
pub(crate) fn apply(socket: &mut NetlinkSocket, edits: &[Edit]) -> Result<(), NetlinkError> {
    let write_rule = |w: &mut Writer, chain: &str, expressions: &[u8]| {
        w.attr_str(2, chain);
        w.nest(4, |w| w.raw(expressions));
        w.attr(7, &encode_comment(&rule_fingerprint(expressions)));
    };
    let write_accept_chain = |w: &mut Writer| w.attr_str(NFTA_CHAIN_NAME, ACCEPT_CHAIN);
    let mut batch = Batch::new(socket, IPTABLES_TABLE);
    for edit in edits {
        match edit {
            Edit::Insert(family, expressions) => {
                batch.add_in_family(NFT_MSG_NEWRULE, NLM_F_CREATE, *family, |w| {
                    write_rule(w, IPTABLES_CHAIN, expressions);
                });
            }
            Edit::Append(family, chain, expressions) => {
                batch.add_in_family(NFT_MSG_NEWRULE, NLM_F_CREATE | NLM_F_APPEND, *family, |w| {
                    write_rule(w, chain, expressions);
                });
            }
            Edit::ResetAcceptChain(family) => {
                batch.add_in_family(NFT_MSG_NEWCHAIN, NLM_F_CREATE, *family, write_accept_chain);
                batch.add_in_family(NFT_MSG_DELRULE, 0, *family, |w| w.attr_str(2, ACCEPT_CHAIN));
            }
            Edit::DeleteAcceptChain(family) => {
                batch.add_in_family(NFT_MSG_DELCHAIN, 0, *family, write_accept_chain);
            }
            Edit::Delete(family, handle) => {
                batch.add_in_family(NFT_MSG_DELRULE, 0, *family, |w| {
                    w.attr_str(2, IPTABLES_CHAIN);
                    w.attr(3, &handle.to_be_bytes());
                });
            }
        }
    }
    batch.commit()
}

/// Returns the chains that drop pod traffic.
pub fn blockers<'a>(chains: &'a [Chain], ranges: &'a [IpNet]) -> impl Iterator<Item = &'a Chain> {
    let variants = [false, true].map(|via_chain| Accepted::Pods.rules(via_chain));
    chains.iter().filter(move |chain| {
        chain.drops_pod_traffic(ranges) && !variants.iter().any(|rules| chain.has_accepts(rules))
    })
}

/// Returns a condition for each chain that lacks the guards for Docker's bridges.
pub(crate) fn docker_conditions(chains: &[Chain]) -> impl Iterator<Item = Condition> {
    let unguarded =
        chains.iter().filter(|chain| !chain.ends_with(&guard_rules(&chain.docker.unguarded)));
    unguarded.filter_map(|chain| chain.docker.unguarded_condition("iptables"))
}

/// Returns whether a notification concerns a chain on the forward hook, or a rule in iptables'
/// FORWARD chain, in weft's own chain there, or in Docker's list of bridges. `kind` is
/// the message type without the subsystem.
pub fn is_relevant_event(kind: u8, payload: &[u8]) -> bool {
    let body = payload.get(4..).unwrap_or_default();
    let is = |kind, name: &str| attr(body, kind).map(text).as_deref() == Some(name);
    let hooked = || attr(body, 4).and_then(|hook| attr(hook, 1)).and_then(be32);
    match kind {
        NFT_MSG_NEWCHAIN..=NFT_MSG_DELCHAIN => {
            is(3, IPTABLES_CHAIN) || hooked() == Some(NF_INET_FORWARD)
        }
        NFT_MSG_NEWRULE..=NFT_MSG_DELRULE => {
            let chain = attr(body, 2).map(text).unwrap_or_default();
            is(1, IPTABLES_TABLE)
                && (chain == IPTABLES_CHAIN
                    || chain == ACCEPT_CHAIN
                    || docker::lists_bridges(&chain))
        }
        _ => false,
    }
}

/// Parses a foreign base chain and its hook number. The rules are read separately.
pub fn parse_base_chain(payload: &[u8]) -> Option<(u32, Chain)> {
    let family = *payload.first()?;
    let body = payload.get(4..)?;
    let hook = attr(attr(body, 4)?, 1).and_then(be32)?;
    let table = attr(body, 1).map(text)?;
    let chain = attr(body, 3).map(text)?;
    let ours = family == NFPROTO_INET && table == NFT_TABLE;
    if ours || ![NFPROTO_INET, NFPROTO_IPV4, NFPROTO_IPV6].contains(&family) {
        return None;
    }
    let policy_drop = attr(body, 5).and_then(be32) == Some(NF_DROP.cast_unsigned());
    let (rules, allowed) = (Vec::new(), BTreeSet::new());
    let (docker, accept_chain) = (Bridges::default(), None);
    Some((hook, Chain { family, table, chain, policy_drop, rules, allowed, docker, accept_chain }))
}

/// Iterates over the expressions of a rule, as pairs of name and data.
pub(crate) fn expressions(rule: &[u8]) -> impl Iterator<Item = (String, &[u8])> {
    attrs(rule).filter_map(|(_, e)| Some((attr(e, 1).map(text)?, attr(e, 2).unwrap_or_default())))
}

/// Returns the value that a `cmp` expression compares with.
pub(crate) fn cmp_value(data: &[u8]) -> &[u8] {
    attr(data, 3).and_then(|d| attr(d, 1)).unwrap_or_default()
}

fn verdict(data: &[u8]) -> Option<u32> {
    attr(attr(attr(data, 2)?, 2)?, 1).and_then(be32)
}

/// Returns whether the data of an xtables `match` or `target` expression has this name.
fn is_xt_extension(data: &[u8], name: &str) -> bool {
    attr(data, 1).map(text).as_deref() == Some(name)
}

/// Returns whether a rule drops or rejects unconditionally.
pub fn drops_everything(rule: &[u8]) -> bool {
    let mut drops = false;
    for (name, data) in expressions(rule) {
        match name.as_str() {
            "counter" | "log" => {}
            "match" if is_xt_extension(data, "comment") => {}
            "reject" => drops = true,
            "target" if is_xt_extension(data, "REJECT") => drops = true,
            "immediate" => drops |= verdict(data) == Some(NF_DROP.cast_unsigned()),
            _ => return false,
        }
    }
    drops
}

/// Returns the pod CIDRs in `ranges` whose traffic another program's rule accepts or passes to another
/// chain. The rule must match the CIDR or all of weft's interfaces, and nothing else.
pub fn allowed_ranges(rule: &[u8], ranges: &[IpNet]) -> BTreeSet<IpNet> {
    let mut allowed: BTreeSet<IpNet> = ranges.iter().copied().collect();
    let (mut names_pods, mut accepts, mut has_loaded_family) = (false, false, false);
    for (name, data) in expressions(rule) {
        let number = |kind| attr(data, kind).and_then(be32);
        let compares_family = std::mem::take(&mut has_loaded_family);
        match name.as_str() {
            "meta" => has_loaded_family = number(2) == Some(NFT_META_NFPROTO),
            "payload" | "bitwise" | "counter" | "log" => {}
            "match" if is_xt_extension(data, "comment") => {}
            "cmp" if compares_family => {}
            "cmp" if number(2) == Some(NFT_CMP_EQ) => {
                names_pods = true;
                allowed.retain(|range| refers_to_range(cmp_value(data), range));
            }
            "immediate" => {
                let code = verdict(data).map(u32::cast_signed);
                accepts = matches!(code, Some(NF_ACCEPT | NFT_JUMP | NFT_GOTO));
            }
            _ => return BTreeSet::new(),
        }
    }
    if names_pods && accepts { allowed } else { BTreeSet::new() }
}

fn refers_to_range(value: &[u8], range: &IpNet) -> bool {
    let octets = weft_netlink::codec::octets(range.network());
    let min_len = usize::from(range.prefix_len()).div_ceil(8).max(1);
    // A rule for `weft*` compares only the prefix. A rule for a single interface also compares the
    // terminator; that interface may be the bridge, which has no pods.
    value == BRIDGE.as_bytes() || value.len() >= min_len && octets.starts_with(value)
}

fn family_name(family: u8) -> &'static str {
    match family {
        NFPROTO_INET => "inet",
        NFPROTO_IPV6 => "ip6",
        _ => "ip",
    }
}

/// Returns a condition for each chain that drops pod traffic.
pub fn conditions<'a>(blockers: impl IntoIterator<Item = &'a Chain>) -> Vec<Condition> {
    blockers
        .into_iter()
        .map(|b| {
            let (family, table, chain) = (family_name(b.family), &b.table, &b.chain);
            let how = if b.policy_drop { "has policy drop" } else { "ends with a drop" };
            let message = format!(
                "chain {family} {table} {chain} on the forward hook {how}, and has no rule that \
                 accepts pod traffic; weft's own accept rules cannot override it"
            );
            condition(
                Reason::ForwardDrop,
                message,
                &format!("`{}`", fix_commands(family, table, chain, &b.docker)),
            )
        })
        .collect()
}

/// Returns the shell commands that allow pod traffic in a chain.
fn fix_commands(family: &str, table: &str, chain: &str, docker: &Bridges) -> String {
    match (family, table, chain) {
        // As in iptables, `+` is a wildcard for the rest of the name.
        ("inet", "firewalld", _) => format!(
            "firewall-cmd --permanent --zone=trusted --add-interface={BRIDGE}+ && \
             firewall-cmd --reload"
        ),
        ("ip" | "ip6", "filter", "FORWARD") => {
            docker.accept_commands(if family == "ip" { "iptables" } else { "ip6tables" })
        }
        _ => format!(
            "nft insert rule {family} {table} {chain} iifname '\"{BRIDGE}*\"' accept && \
             nft insert rule {family} {table} {chain} oifname '\"{BRIDGE}*\"' accept"
        ),
    }
}

#[cfg(test)]
mod tests {
    use weft_nftables::expr::Rule;

    use std::time::{Duration, Instant};

    use super::*;

    /// Models kube-proxy's table, in which every service has a chain with a map of its endpoints.
    #[test]
    fn many_chains_with_verdict_maps_are_analyzed_quickly() {
        let range: IpNet = "10.32.0.0/12".parse().unwrap();
        let by_map = |n: u32| {
            (
                format!("service-{n}"),
                ChainEffect { has_verdict_map: true, ..ChainEffect::default() },
            )
        };
        let mut effects: BTreeMap<String, ChainEffect> = (0..20_000).map(by_map).collect();
        let accept = ChainEffect { allowed: BTreeSet::from([range]), ..ChainEffect::default() };
        effects.insert("accept".to_owned(), accept);
        let jump = |to: &str| ChainEffect {
            jump_targets: BTreeSet::from([to.to_owned()]),
            ..ChainEffect::default()
        };
        effects.insert("strict".to_owned(), jump("gone"));
        effects.insert("open".to_owned(), jump("service-7"));
        let start = Instant::now();
        assert_eq!(reachable_allowed(&effects, "strict"), BTreeSet::new());
        assert_eq!(
            reachable_allowed(&effects, "open"),
            BTreeSet::from([range]),
            "a verdict map may jump there"
        );
        assert!(start.elapsed() < Duration::from_secs(5), "{:?}", start.elapsed());
    }

    #[test]
    fn a_rule_for_a_single_interface_does_not_allow_all_pods() {
        let ranges = ["10.32.0.0/12".parse().unwrap(), "fd00:32::/64".parse().unwrap()];
        let passes =
            |rule: Rule| allowed_ranges(&rule.verdict(NF_ACCEPT, None).build(), &ranges).len();
        for all in [Rule::default().iif_prefix("weft"), Rule::default().oif_prefix("weft")] {
            assert_eq!(passes(all), 2);
        }
        for one in ["weft", "weft-vx"] {
            assert_eq!(passes(Rule::default().iif(one)), 0, "{one}");
            // iptables encodes an exact name with its terminating NUL.
            assert_eq!(passes(Rule::default().iif_prefix(&format!("{one}\0"))), 0, "{one}");
        }
        assert_eq!(passes(Rule::default().source(ranges[0])), 1);
    }
}
