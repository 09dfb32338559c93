//! The verdict on a fault of the hosts, whenever it arrives and however many nodes have it. Real pods are the judge.

use anyhow::{Context, ensure};
use weft_proto::api::{Condition, Health, Reason};
use weft_tests::conditions::{CONDITION_TIMEOUT, find_condition, wait_healthy};
use weft_tests::{Node, Result, wait_until};

use super::failures::filter;
use super::testbed::{Options, Testbed};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Arrival {
    BeforeFirstStart,
    Later,
    /// The fault arrives later, and then the nodes that have it lose their history.
    BeforeReinstallation,
}

/// When a fault is only a note, with this effect.
#[derive(Debug, Clone, Copy)]
enum Note {
    Never,
    /// If no node has a record that the path works.
    WithoutEvidence(&'static str),
    Always(&'static str),
}

struct Fault {
    script: String,
    /// The path of the testbed's pods that it breaks.
    path: &'static str,
    note: Note,
    /// The repair, unless the hint contains a rule for the chain `wall`.
    repair: Option<&'static str>,
}

mod faults {
    use super::{Fault, Note, filter};

    const NO_KUBELET: &str = "cannot reach its kubelet";
    const NO_INTERNET: Note = Note::WithoutEvidence("cannot reach the internet");

    fn rule(hook: &str, rule: &str, path: &'static str, note: Note) -> Fault {
        let script = filter(hook, rule).apply.replace('\'', "\"");
        Fault { script, path, note, repair: None }
    }

    /// `ufw allow from SUBNET`, and weft's UDP ports.
    pub(super) fn only_the_lan_may_connect() -> Fault {
        let closed = "iif != lo ip saddr != $LAN meta l4proto tcp ct state new drop";
        rule("input", closed, "to-host", Note::WithoutEvidence(NO_KUBELET))
    }

    /// Hardening guides, and kops#3891.
    pub(super) fn shielded_kubelet() -> Fault {
        rule(
            "input",
            "ip saddr 10.32.0.0/12 tcp dport $PORT drop",
            "to-host",
            Note::Always(NO_KUBELET),
        )
    }

    pub(super) fn filtered_internet() -> Fault {
        let public = "ip daddr != { 10.0.0.0/8, 172.16.0.0/12, 192.168.0.0/16 } reject";
        rule("forward", public, "default-route", NO_INTERNET)
    }

    pub(super) fn filtered_egress() -> Fault {
        let note = Note::WithoutEvidence("cannot reach some machines outside the pod network");
        rule("forward", "ip daddr $LAN ct state new ct original ip daddr $LAN drop", "egress", note)
    }

    pub(super) fn no_default_route() -> Fault {
        let (script, repair) =
            ("ip route del default".into(), Some("ip route add default via $GATEWAY"));
        Fault { script, path: "default-route", note: NO_INTERNET, repair }
    }

    pub(super) fn prohibiting_route() -> Fault {
        let script =
            "ip route add prohibit 128.0.0.0/1 table 7; ip route add throw 172.16.0.0/12 table 7
            ip rule add pref 100 from 10.32.0.0/12 lookup 7";
        let repair = Some("ip rule del pref 100");
        Fault { script: script.into(), path: "default-route", note: NO_INTERNET, repair }
    }

    pub(super) fn no_udp_between_pods() -> Fault {
        rule(
            "forward",
            "ip daddr 10.32.0.0/12 udp dport != 53 ct state new drop",
            "local",
            Note::Never,
        )
    }

    pub(super) fn host_cannot_reach_pods() -> Fault {
        let closed = "ip daddr 10.32.0.0/12 meta l4proto tcp ct state new drop";
        rule("output", closed, "from-host", Note::Never)
    }
}

/// Waits for a note with `effect` or, without one, for an outage.
pub(super) fn wait_for_verdict(node: &Node, effect: Option<&str>) -> Result<Condition> {
    let reason = if effect.is_some() { Reason::PodPathClosed } else { Reason::PodPathFailing };
    let mut found = None;
    wait_until(&format!("{reason:?} with {effect:?}"), CONDITION_TIMEOUT, || {
        let status = node.status()?;
        found = find_condition(&status, &reason);
        let is_located = |it: &Condition| it.hint != "run `agent test`";
        let fits = found
            .as_ref()
            .is_some_and(|it| it.message.contains(effect.unwrap_or("")) && is_located(it));
        ensure!(
            fits && (status.health == Health::Ok) == effect.is_some(),
            "{:?}",
            status.conditions
        );
        Ok(true)
    })?;
    found.context("no condition")
}

/// Starts a testbed whose `faulty` nodes run `script`.
fn start(script: &str, faulty: &[usize], arrival: Arrival) -> Result<Testbed> {
    if arrival == Arrival::BeforeFirstStart {
        let host_setup = format!("[ $NODE = n1 ] || [ {} = 2 ] || exit 0\n{script}", faulty.len());
        return Testbed::start_with(Options { host_setup, has_outage: true, ..Options::default() });
    }
    let mut testbed = Testbed::start()?;
    testbed.wait_verified()?;
    faulty.iter().try_for_each(|number| testbed.shell_on(*number, script))?;
    if arrival == Arrival::BeforeReinstallation {
        testbed.forget_history(faulty)?;
    }
    Ok(testbed)
}

fn check(fault: &Fault, faulty: &[usize], arrival: Arrival) -> Result {
    let testbed = start(&fault.script, faulty, arrival)?;
    let has_evidence = faulty.len() == 1 || arrival == Arrival::Later;
    let effect = match fault.note {
        Note::WithoutEvidence(effect) if !has_evidence => Some(effect),
        Note::Always(effect) => Some(effect),
        _ => None,
    };
    let Condition { hint, .. } = wait_for_verdict(testbed.node(), effect)?;
    let broken = testbed.broken_paths()?;
    ensure!(broken.iter().any(|path| path.starts_with(fault.path)), "{broken:?}");
    let repair = match fault.repair {
        Some(repair) => repair.to_owned(),
        None => {
            let rule = hint.split_once("the rule '").and_then(|(_, rest)| rest.split('\'').next());
            format!("nft 'insert rule inet other wall {}'", rule.context(hint.clone())?)
        }
    };
    faulty.iter().try_for_each(|number| testbed.shell_on(*number, &repair))?;
    testbed.wait_for_pods()?;
    wait_healthy(testbed.cluster.nodes())
}

/// Declares a test for each function of [`faults`], each arrival, and one or all nodes.
macro_rules! fault_tests {
    ($($fault:ident)+) => {
        fault_tests!(@ one_new_node, BeforeFirstStart, [1], $($fault)+);
        fault_tests!(@ one_node_later, Later, [1], $($fault)+);
        fault_tests!(@ one_reinstalled_node, BeforeReinstallation, [1], $($fault)+);
        fault_tests!(@ all_new_nodes, BeforeFirstStart, [1, 2], $($fault)+);
        fault_tests!(@ all_nodes_later, Later, [1, 2], $($fault)+);
        fault_tests!(@ all_reinstalled_nodes, BeforeReinstallation, [1, 2], $($fault)+);
    };
    (@ $module:ident, $arrival:ident, $faulty:expr, $($fault:ident)+) => {
        mod $module {
            $(
                #[test]
                #[ignore = "slow: make test SUITE=host-table"]
                fn $fault() -> weft_tests::Result {
                    super::check(&super::faults::$fault(), &$faulty, super::Arrival::$arrival)
                }
            )+
        }
    };
}

fault_tests! {
    only_the_lan_may_connect shielded_kubelet filtered_internet filtered_egress no_default_route
    prohibiting_route no_udp_between_pods host_cannot_reach_pods
}

#[test]
fn a_new_node_whose_pods_cannot_reach_the_kubelet_is_degraded() -> Result {
    check(&faults::only_the_lan_may_connect(), &[1], Arrival::BeforeFirstStart)
}

#[test]
fn a_path_that_fails_everywhere_is_not_said_to_work_elsewhere() -> Result {
    let testbed = start(&faults::only_the_lan_may_connect().script, &[1, 2], Arrival::Later)?;
    let is_accurate = || Ok(!wait_for_verdict(testbed.node(), None)?.message.contains("works on"));
    wait_until("the other node's failure to be known", CONDITION_TIMEOUT, is_accurate).map(drop)
}

#[test]
fn a_kubelet_that_is_shielded_later_is_a_note() -> Result {
    check(&faults::shielded_kubelet(), &[1, 2], Arrival::Later)
}

#[test]
fn a_node_that_differs_on_purpose_can_be_exempted_by_itself() -> Result {
    let mut testbed = start(&faults::filtered_internet().script, &[1], Arrival::BeforeFirstStart)?;
    let hint = wait_for_verdict(testbed.node(), None)?.hint;
    ensure!(hint.contains("default-route@NODE"), "{hint}");
    for number in [1, 2] {
        let node = testbed.cluster.node_mut(number);
        node.spec_mut().env.push(("CANARY_SKIP".into(), "default-route@n1".into()));
        node.restart()?;
    }
    wait_healthy(testbed.cluster.nodes())?;
    testbed.shell_on(2, &faults::filtered_internet().script)?;
    wait_for_verdict(testbed.cluster.node(2), None).map(drop)
}
