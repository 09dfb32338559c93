//! Rules of policy routing that lead packets for pods past weft's routes.
//!
//! Those are in table `main`, and the kernel asks the tables of others before: set-up tools of clouds
//! give each address of a node a table of its own (`from ADDRESS lookup TABLE`), and clients of VPNs
//! have one for everything. If such a table has only a way out, what a node answers to its own pods
//! leaves by the wire.
//!
//! There weft puts a rule of its own before that of the other program: `to RANGE lookup main`. It
//! changes nobody's rules, and they decide about everything else. Elsewhere there is none, since the
//! kernel finds routes faster as long as it has no other rules than its own.

pub mod question;
pub mod rule;

use std::collections::BTreeSet;

use ipnet::IpNet;
use nix::libc::EOPNOTSUPP;
use weft_host::collections::CollectTree;
use weft_proto::Family;
use weft_proto::api::{Condition, Reason};

use self::question::{Past, Surroundings};
use self::rule::{Own, Rule};
use crate::cleanup::failed;
use crate::desired::{Desired, condition};
use crate::model::Observed;
use crate::{DataplaneError, refusal};
use weft_netlink::socket::{Refused, Requests};

/// What a look has found and done.
#[derive(Debug, Default)]
pub(crate) struct Outcome {
    pub(crate) conditions: Vec<Condition>,
    /// Rules that were put in place, in words.
    pub(crate) repaired: Vec<String>,
}

/// Sees to it that packets for pods go by weft's routes.
pub(crate) fn reconcile(kernel: &mut Requests, desired: &Desired, observed: &Observed) -> Outcome {
    let mut out = Outcome::default();
    for family in Family::ALL {
        let of_family = |range: &&IpNet| Family::of_net(range) == family;
        let ranges: Vec<_> = desired.ranges.iter().filter(of_family).map(IpNet::trunc).collect();
        if ranges.is_empty() {
            continue;
        }
        // A kernel without such rules has none in the way.
        let Ok(rules) = rule::read(kernel, family) else { continue };
        let own: BTreeSet<Own> = rules.iter().filter_map(Rule::own).collect_tree();
        // Mostly nobody has such rules, and there may be thousands of peers.
        let mut found = None;
        let past = |rule: &Rule| {
            let found = found.get_or_insert_with(|| Surroundings::new(family, desired, observed));
            found.past(kernel, rule, &ranges)
        };
        let (wanted, named) = wanted(&ranges, &rules, &own, past);
        out.conditions.extend(named);
        for new in wanted.difference(&own) {
            match rule::add(kernel, *new) {
                Ok(()) => out.repaired.push(format!("set routing rule {new}")),
                Err(why) => out.conditions.push(not_added(*new, &why)),
            }
        }
        for old in own.difference(&wanted) {
            if let Err(error) = rule::remove(kernel, *old) {
                tracing::debug!(%error, "routing rule `{old}` not removed");
            }
        }
    }
    out
}

/// Removes every rule of ours.
pub(crate) fn remove(kernel: &mut Requests) -> Result<(), DataplaneError> {
    for family in Family::ALL {
        let failed = |why: Refused| failed("remove routing rules", &why);
        let rules = match rule::read(kernel, family) {
            Err(why) if why.errno == EOPNOTSUPP => continue,
            read => read.map_err(failed)?,
        };
        for own in rules.iter().filter_map(Rule::own) {
            rule::remove(kernel, own).map_err(failed)?;
        }
    }
    Ok(())
}

/// The rules that there should be, and what stands in the way all the same. `past` says whether
/// another's rule leads packets past weft's routes.
///
/// One that was needed once stays as long as another's rule comes after it: only without it could be
/// said whether it is needed still, and packets would be lost meanwhile.
fn wanted(
    ranges: &[IpNet],
    rules: &[Rule],
    own: &BTreeSet<Own>,
    mut past: impl FnMut(&Rule) -> Option<Past>,
) -> (BTreeSet<Own>, Option<Condition>) {
    let at = |priority: u32| -> BTreeSet<Own> {
        ranges.iter().map(|range| Own { priority, range: *range }).collect_tree()
    };
    let main = rules.iter().filter(|rule| rule.is_main()).map(|rule| rule.priority).min();
    let others =
        |rule: &&Rule| rule.may_lead_past() && main.is_none_or(|main| rule.priority < main);
    let mut others: Vec<_> = rules.iter().filter(others).collect();
    others.sort_by_key(|rule| rule.priority);
    let last = others.last().map(|rule| rule.priority);
    // Every range has a rule there, so what comes after it need not be looked at.
    let has_all = |priority: &u32| at(*priority).is_subset(own);
    let there = own.iter().map(|own| own.priority).filter(has_all).min();
    let there = there.filter(|there| last.is_some_and(|last| *there < last));
    let mut named = None;
    for rule in others.into_iter().filter(|rule| there.is_none_or(|there| rule.priority <= there)) {
        match past(rule) {
            Some(Past { meant: false, .. }) if rule.priority > 1 => {
                return (at(rule.priority - 1), named);
            }
            Some(found) => named = named.or_else(|| Some(led_past(rule, &found, ranges))),
            None => {}
        }
    }
    (there.map(at).unwrap_or_default(), named)
}

fn led_past(rule: &Rule, found: &Past, ranges: &[IpNet]) -> Condition {
    let ip = if found.to.is_ipv6() { "ip -6" } else { "ip" };
    let range = ranges.iter().find(|range| range.contains(&found.to)).map(ToString::to_string);
    let priority = rule.priority.saturating_sub(1).clamp(1, 100);
    condition(
        Reason::RouteOverlap,
        format!(
            "packets to pods {}: because of a rule (`{ip} rule`, priority {}), the kernel asks {} \
             before table main, where weft's routes are",
            found.what,
            rule.priority,
            rule.place()
        ),
        &format!(
            "keep the pod network out of that table (Tailscale: `tailscale set \
             --accept-routes=false`); or have weft's routes asked first: `{ip} rule add to {} \
             lookup main priority {priority}`",
            range.unwrap_or_default()
        ),
    )
}

fn not_added(own: Own, why: &Refused) -> Condition {
    let hint = refusal::of_netlink(why.errno).unwrap_or(refusal::AGAIN);
    condition(
        Reason::RouteOverlap,
        format!(
            "another program's routing rule leads packets for pods past weft's routes, and the \
             kernel refuses the rule `{own}`, which would help: {why}"
        ),
        hint,
    )
}

#[cfg(test)]
mod tests;
