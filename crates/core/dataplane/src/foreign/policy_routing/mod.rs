//! Handles policy routing rules of other software that divert pod traffic from weft's routes.
//!
//! weft's routes are in table `main`, which the kernel consults after other software's tables.
//! Cloud setup tools give each node address its own table (`from ADDRESS lookup TABLE`), and VPN
//! clients have one for all traffic. If such a table has only a default route, a node's replies to
//! its own pods leave through the uplink.
//!
//! In that case weft adds its own rule, `to RANGE lookup main`, before the foreign rule. It never
//! changes foreign rules, which still apply to all other traffic. Otherwise weft adds no rule,
//! because route lookups are faster while the kernel has only its default rules.

mod route_probe;
pub mod rule;

use std::collections::BTreeSet;

use ipnet::IpNet;
use nix::libc::{EAFNOSUPPORT, EOPNOTSUPP};
use weft_proto::Family;
use weft_proto::api::{Condition, Reason};

use self::route_probe::{Diversion, RouteProber};
use self::rule::{Rule, WeftRule};
use crate::desired::{Desired, condition};
use crate::error;
use crate::error::{DataplaneError, netlink_error};
use crate::hints;
use crate::model::Observed;
use weft_netlink::socket::{NetlinkError, NetlinkSocket};

/// The result of one [`reconcile`] of weft's policy routing rules.
#[derive(Debug, Default)]
pub(crate) struct Outcome {
    pub(crate) conditions: Vec<Condition>,
    /// Descriptions of the rules that were added.
    pub(crate) repaired: Vec<String>,
}

/// Adds and removes weft's routing rules so that pod traffic uses weft's routes.
pub(crate) fn reconcile(
    kernel: &mut NetlinkSocket,
    desired: &Desired,
    observed: &Observed,
) -> Outcome {
    let mut out = Outcome::default();
    if desired.ranges.is_empty() {
        // The desired state is not known yet.
        return out;
    }
    for family in Family::ALL {
        let of_family = |range: &&IpNet| Family::of_net(range) == family;
        let ranges: Vec<_> = desired.ranges.iter().filter(of_family).map(IpNet::trunc).collect();
        // A kernel without policy routing has no rules that could interfere.
        let Ok(rules) = rule::read(kernel, family) else { continue };
        let own: BTreeSet<WeftRule> = rules.iter().filter_map(Rule::as_weft_rule).collect();
        // Built lazily, because foreign rules are rare and there may be thousands of peers.
        let mut prober = None;
        let find_diversion = |rule: &Rule| {
            let prober = prober.get_or_insert_with(|| RouteProber::new(family, desired, observed));
            prober.find_diversion(kernel, rule, &ranges)
        };
        // A family without a range may still have the rules of the node's former cluster.
        let (wanted, condition) = if ranges.is_empty() {
            (BTreeSet::new(), None)
        } else {
            desired_rules(&ranges, &rules, &own, find_diversion)
        };
        out.conditions.extend(condition);
        for new in wanted.difference(&own) {
            match rule::add(kernel, *new) {
                Ok(()) => out.repaired.push(format!("set routing rule {new}")),
                Err(why) => out.conditions.push(add_failed_condition(*new, &why)),
            }
        }
        for old in own.difference(&wanted) {
            if let Err(error) = rule::remove(kernel, *old) {
                tracing::debug!(%error, "failed to remove routing rule `{old}`");
            }
        }
    }
    out
}

/// Removes all of weft's `to RANGE lookup main` rules.
pub(crate) fn remove(kernel: &mut NetlinkSocket) -> Result<(), DataplaneError> {
    for family in Family::ALL {
        let failed = |error: NetlinkError| netlink_error("remove routing rules", &error);
        let rules = match rule::read(kernel, family) {
            Err(error) if [EOPNOTSUPP, EAFNOSUPPORT].contains(&error.errno) => continue,
            read => read.map_err(failed)?,
        };
        for own in rules.iter().filter_map(Rule::as_weft_rule) {
            rule::remove(kernel, own).map_err(failed)?;
        }
    }
    Ok(())
}

/// Returns the policy routing rules that weft should have, and a health condition if a foreign rule
/// still diverts pod traffic. `find_diversion` checks whether a foreign rule diverts pod traffic.
///
/// Once added, a rule stays as long as any foreign rule comes after it. Only removing it would show
/// whether it is still needed, and packets would be lost in the meantime.
fn desired_rules(
    ranges: &[IpNet],
    rules: &[Rule],
    own: &BTreeSet<WeftRule>,
    mut find_diversion: impl FnMut(&Rule) -> Option<Diversion>,
) -> (BTreeSet<WeftRule>, Option<Condition>) {
    let at = |priority: u32| -> BTreeSet<WeftRule> {
        ranges.iter().map(|range| WeftRule { priority, range: *range }).collect()
    };
    let main = rules.iter().filter(|rule| rule.is_main()).map(|rule| rule.priority).min();
    let foreign = |rule: &&Rule| rule.may_divert() && main.is_none_or(|main| rule.priority < main);
    let mut foreign: Vec<_> = rules.iter().filter(foreign).collect();
    foreign.sort_by_key(|rule| rule.priority);
    let last = foreign.last().map(|rule| rule.priority);
    // Every range has a rule at this priority, so later foreign rules need not be checked.
    let has_all = |priority: &u32| at(*priority).is_subset(own);
    let current = own.iter().map(|own| own.priority).filter(has_all).min();
    let current = current.filter(|current| last.is_some_and(|last| *current < last));
    let mut unfixed = None;
    for rule in
        foreign.into_iter().filter(|rule| current.is_none_or(|current| rule.priority <= current))
    {
        match find_diversion(rule) {
            Some(Diversion { deliberate: false, .. }) if rule.priority > 1 => {
                return (at(rule.priority - 1), unfixed);
            }
            Some(found) => {
                unfixed = unfixed.or_else(|| Some(diversion_condition(rule, &found, ranges)));
            }
            None => {}
        }
    }
    (current.map_or_default(at), unfixed)
}

fn diversion_condition(rule: &Rule, found: &Diversion, ranges: &[IpNet]) -> Condition {
    let ip = if found.to.is_ipv6() { "ip -6" } else { "ip" };
    let range = ranges.iter().find(|range| range.contains(&found.to)).map(ToString::to_string);
    let priority = rule.priority.saturating_sub(1).clamp(1, 100);
    condition(
        Reason::RouteOverlap,
        format!(
            "packets to pods {}: because of a routing rule (`{ip} rule`, priority {}), the \
             kernel evaluates {} before table main, which has weft's routes",
            found.outcome,
            rule.priority,
            rule.describe_target()
        ),
        &format!(
            "keep the pod CIDR out of that table (Tailscale: `tailscale set \
             --accept-routes=false`); or give weft's routes precedence: `{ip} rule add to {} \
             lookup main priority {priority}`",
            range.unwrap_or_default()
        ),
    )
}

fn add_failed_condition(own: WeftRule, error: &NetlinkError) -> Condition {
    let hint = error::netlink_hint(error.errno).unwrap_or(hints::RETRY_HINT);
    condition(
        Reason::RouteOverlap,
        format!(
            "another program's routing rule diverts pod traffic from weft's routes, and the \
             kernel rejected the rule `{own}`, which would fix that: {error}"
        ),
        hint,
    )
}

#[cfg(test)]
mod tests;
