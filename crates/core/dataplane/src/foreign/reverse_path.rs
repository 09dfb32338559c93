//! Finds firewall rules that check the reverse path.
//!
//! A client's packets reach the pod's node through the tunnel, and pass such a check only by a mark.

use std::collections::{BTreeMap, BTreeSet};

use weft_netlink::socket::{NetlinkError, NetlinkSocket};
use weft_netlink::uapi::*;
use weft_nftables::read::{
    Criterion, End, Match, ParsedRule, Scope, Verdict, for_each_chain, for_each_rule, table_name,
};
use weft_proto::Family;
use weft_proto::names::BRIDGE;

use super::iptables_legacy::read_table;
use super::observers::{list_observed_tables, may_observe};

/// Returns the families with a strict check that ignores the packet mark, in nftables or iptables-nft. A rule does not count if it is for
/// one interface, or if its chain has treated weft's interfaces before. Nor does it count if all jumps to
/// its chain are for other interfaces.
pub fn find_strict_families(nft: &mut NetlinkSocket) -> Result<BTreeSet<Family>, NetlinkError> {
    let mut families = BTreeSet::new();
    for (table_family, table) in list_observed_tables(nft)? {
        let (mut checks, mut exempting_chains) = (Vec::new(), BTreeSet::new());
        // For each target of a jump, whether packets from the tunnel may reach it.
        let mut is_reached = BTreeMap::<String, bool>::new();
        for_each_rule(nft, Scope::table(table_family, &table), |rule| {
            if let Some(Verdict::Jump(target) | Verdict::Goto(target)) = &rule.verdict {
                *is_reached.entry(target.clone()).or_default() |=
                    !is_for_one_interface(&rule) || tests_weft_input(&rule);
            }
            if tests_weft_input(&rule) {
                exempting_chains.insert(rule.chain);
            } else if !exempting_chains.contains(&rule.chain) {
                checks.extend(strict_lookup_flags(&rule).map(|flags| (rule, flags)));
            }
        })?;
        checks.retain(|(rule, _)| is_reached.get(&rule.chain) != Some(&false));
        for (rule, flags) in checks {
            // The mark is gone before the forward hook.
            if flags & NFTA_FIB_F_MARK == 0
                || is_forward_chain(nft, table_family, &table, &rule.chain)?
            {
                families.extend(
                    Family::ALL
                        .into_iter()
                        .filter(|family| applies_to(&rule, table_family, *family)),
                );
            }
        }
    }
    Ok(families)
}

/// Returns the families with a check that reads the packet mark, in nftables or iptables-nft.
pub fn find_marked_families(nft: &mut NetlinkSocket) -> Result<BTreeSet<Family>, NetlinkError> {
    let mut families = BTreeSet::new();
    for (table_family, table) in list_observed_tables(nft)? {
        for_each_rule(nft, Scope::table(table_family, &table), |rule| {
            let applies = |family: &Family| applies_to(&rule, table_family, *family);
            families.extend(Family::ALL.into_iter().filter(|it| reads_mark(&rule) && applies(it)));
        })?;
    }
    Ok(families)
}

/// Returns true if iptables-legacy has a check that reads the packet mark.
pub fn has_marked_legacy_check(family: Family) -> bool {
    let mut tables = ["raw", "mangle"].into_iter().filter_map(|name| read_table(family, name));
    tables.any(|table| table.rules().any(|rule| reads_mark(&rule)))
}

fn reads_mark(rule: &ParsedRule) -> bool {
    rule.matches.iter().any(
        |it| matches!(it.criterion, Criterion::RouteExists(flags) if flags & NFTA_FIB_F_MARK != 0),
    )
}

fn is_forward_chain(
    nft: &mut NetlinkSocket,
    family: u8,
    table: &str,
    name: &str,
) -> Result<bool, NetlinkError> {
    let mut is_found = false;
    for_each_chain(nft, family, |chain| {
        is_found |= chain.table == table && chain.name == name && chain.is_on_hook(NF_INET_FORWARD);
    })?;
    Ok(is_found)
}

/// Returns true if an nftables notification may change the result of [`find_strict_families`].
pub fn is_relevant_event(kind: u16, payload: &[u8]) -> bool {
    let changes_rules = [NFT_MSG_NEWRULE, NFT_MSG_DELRULE, NFT_MSG_DELCHAIN, NFT_MSG_DELTABLE];
    changes_rules.contains(&kind.to_le_bytes()[0])
        && table_name(payload).is_some_and(|table| may_observe(&table))
}

fn tests_weft_input(rule: &ParsedRule) -> bool {
    rule.matches.iter().any(|it| {
        matches!(&it.criterion, Criterion::Interface(End::Source, input) if input.name.starts_with(BRIDGE))
    })
}

fn is_for_one_interface(rule: &ParsedRule) -> bool {
    rule.required().any(|it| {
        matches!(
            it,
            Criterion::Interface(End::Source, _) | Criterion::InterfaceIndex(End::Source, _)
        )
    })
}

/// Returns the `NFTA_FIB_F_*` flags if the rule acts on a strict reverse path check for all interfaces.
/// Unknown conditions are assumed to match.
fn strict_lookup_flags(rule: &ParsedRule) -> Option<u32> {
    const STRICT_FLAGS: u32 = NFTA_FIB_F_SADDR | NFTA_FIB_F_IIF;
    let flags = rule.matches.iter().find_map(|it| match it.criterion {
        Criterion::RouteExists(flags) if flags & STRICT_FLAGS == STRICT_FLAGS => Some(flags),
        _ => None,
    });
    flags.filter(|_| rule.verdict.is_some() && !is_for_one_interface(rule))
}

fn applies_to(rule: &ParsedRule, table_family: u8, family: Family) -> bool {
    let allows_family = |it: &Match| match it.criterion {
        Criterion::Family(tested) => (tested == family) != it.negated,
        _ => true,
    };
    [family.af_number(), NFPROTO_INET].contains(&table_family)
        && rule.matches.iter().all(allows_family)
}

#[cfg(test)]
mod tests {
    use weft_testkit::Ns;

    use super::*;

    #[test]
    #[cfg_attr(debug_assertions, ignore = "needs root")]
    fn only_checks_that_would_drop_forwarded_packets_count() {
        let nft = |rules| {
            format!(
                "nft 'table inet f {{ chain c {{ type filter hook prerouting priority 0; {rules}; }}; }}'"
            )
        };
        let iptables = |flags| {
            format!("iptables-nft -t raw -A PREROUTING -m rpfilter {flags} --invert -j DROP")
        };
        let with_guests = |rules| {
            nft(rules)
                .replace("chain c", "chain guests { fib saddr . iif oif missing drop; }; chain c")
        };
        let ns = Ns::new("rpf");
        for (command, expected) in [
            (nft("fib saddr . iif oif missing drop"), &Family::ALL[..]),
            (nft("meta nfproto ipv6 fib saddr . iif oif missing drop"), &[Family::V6]),
            (nft("meta nfproto != ipv6 fib saddr . iif oif missing drop"), &[Family::V4]),
            (nft("iifname != lo fib saddr . iif oif missing drop"), &Family::ALL),
            (nft("fib saddr . mark . iif oif missing drop"), &[]),
            (
                nft("fib saddr . mark . iif oif missing drop").replace("prerouting", "forward"),
                &Family::ALL,
            ),
            (nft("fib saddr oif missing drop"), &[]),
            (nft("fib saddr . iif oif missing counter"), &[]),
            (nft("iifname wan fib saddr . iif oif missing drop"), &[]),
            (nft("iifname \"weft*\" accept; fib saddr . iif oif missing drop"), &[]),
            (with_guests("iifname virbr0 jump guests"), &[]),
            (with_guests("iifname virbr0 jump guests; jump guests"), &Family::ALL),
            (iptables(""), &[Family::V4]),
            (iptables("--validmark"), &[]),
            (iptables("--loose"), &[]),
        ] {
            ns.sh(&format!("nft flush ruleset && {command}"));
            let found = ns
                .run(|| find_strict_families(&mut NetlinkSocket::open(NETLINK_NETFILTER).unwrap()));
            assert_eq!(Vec::from_iter(found.unwrap()), expected, "{command}");
        }
    }
}
