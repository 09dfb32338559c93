//! Hosts on which real pods work stay OK, from their first start and through a rollout or an upgrade.

mod hosts;

use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use weft_proto::api::Health;
use weft_proto::api::canary::{CheckState, PodPath};
use weft_tests::conditions::{CONDITION_TIMEOUT, wait_healthy};
use weft_tests::{Node, Result, binaries, wait_until};

use super::dns::start_cache;
use super::testbed::{Options, Testbed, canary_status};

/// How long the canary waits for DNS that has never answered.
const FIRST_DNS_ANSWER_TIMEOUT: Duration = Duration::from_secs(20);
/// A little longer than [`FIRST_DNS_ANSWER_TIMEOUT`]. Only `service` has a longer grace period.
pub(super) const DNS_GRACE_PERIOD: Duration = Duration::from_secs(25);
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// A configuration on which all workloads work.
#[derive(Default)]
struct Host {
    options: Options,
    /// The DNS server that containerd passes for a new pod, unless the runtime passes none.
    nameserver: Option<&'static str>,
    /// Whether a DNS cache listens on node 1.
    has_cache: bool,
    /// Whether the DNS server ignores the names that it does not know.
    has_dead_upstream: bool,
    /// The paths that the host closes on purpose. They need `CANARY_SKIP` if they have passed before.
    closed_paths: Option<&'static str>,
}

/// Fails if a node is not OK at any time within `period`.
pub(super) fn stays_ok(nodes: &[Node], period: Duration) -> Result {
    let start = Instant::now();
    while start.elapsed() < period {
        for node in nodes {
            let status = node.status()?;
            ensure!(status.health == Health::Ok, "{}: {:?}", node.plan.name, status.conditions);
        }
        std::thread::sleep(POLL_INTERVAL);
    }
    Ok(())
}

/// Restarts an agent with another setting, and waits until the rollout gate lets the rollout continue.
fn roll_out(node: &mut Node) -> Result {
    node.spec_mut().env.push(("LEASE_COOLDOWN".into(), "31s".into()));
    node.restart()?;
    wait_until("the rollout gate to open", CONDITION_TIMEOUT, || {
        Ok(node.status()?.awaited_checks.is_empty())
    })
    .map(drop)
}

/// Starts the cluster with this version, or else with the previous one, and then rolls this version out.
fn check(mut host: Host, is_upgrade: bool) -> Result {
    host.options.binaries = is_upgrade.then(binaries::previous).transpose()?;
    let start = Instant::now();
    let mut testbed = Testbed::start_with(host.options)?;
    // The DNS pod starts after the agents. If a busy machine delays it, they rightly report that.
    let was_dns_late = start.elapsed() > FIRST_DNS_ANSWER_TIMEOUT;
    let _cache = host.has_cache.then(|| start_cache(&testbed, "nodelocaldns")).transpose()?;
    if host.has_dead_upstream {
        testbed.dns.ignore_unknown_names();
    }
    if let Some(server) = host.nameserver {
        testbed.nameserver = server.parse()?;
    }
    let add_pod = |testbed: &Testbed| {
        host.nameserver.map_or(Ok(()), |server| testbed.add_pod_with_dns(1, server, "ClusterFirst"))
    };
    if is_upgrade {
        wait_for_state(testbed.node(), PodPath::ToNode, CheckState::Verified)?;
    } else {
        add_pod(&testbed)?;
        wait_healthy(testbed.cluster.nodes())?;
        stays_ok(testbed.cluster.nodes(), DNS_GRACE_PERIOD)?;
    }
    // Where this version's lines start in each log. The previous version may have raised false alarms.
    let mut log_offsets = Vec::new();
    for number in [1, 2] {
        let node = testbed.cluster.node_mut(number);
        node.terminate()?;
        log_offsets.push(if is_upgrade { node.log().len() } else { 0 });
        node.use_binaries(&binaries::directory()?);
        if is_upgrade && number == 2 {
            // 0.3.0 gets itself banned, and its last agent has just ended.
            for node in testbed.cluster.nodes() {
                let reset = "for set in banned rates; do nft flush set ip detector $set; done";
                node.exec(&["sh", "-c", &format!("{reset} 2>/dev/null || :")])?;
            }
        }
        roll_out(testbed.cluster.node_mut(number))?;
    }
    if is_upgrade {
        wait_healthy(testbed.cluster.nodes())?;
        stays_ok(testbed.cluster.nodes(), DNS_GRACE_PERIOD)?;
        add_pod(&testbed)?;
    }
    wait_for_state(testbed.node(), PodPath::Dns, CheckState::Verified)?;
    if testbed.options.has_outage {
        let broken = testbed.broken_paths()?;
        ensure!(broken.len() == 1 && broken[0].starts_with("to-host"), "{broken:?}");
    } else {
        testbed.wait_for_pods()?;
    }
    for (node, offset) in testbed.cluster.nodes().iter().zip(log_offsets) {
        let log = node.log().split_off(offset);
        let is_false_alarm = |line: &str| {
            let is_justified = was_dns_late && line.contains("has no ready endpoint");
            let is_raised = line.contains("PodPathFailing") && !line.contains("resolved reason=");
            is_raised && !is_justified
        };
        ensure!(!log.lines().any(is_false_alarm) && !log.contains("RolloutHeld"), "{log}");
        let bans = node.exec(&["sh", "-c", "nft list set ip detector banned 2>/dev/null || :"])?;
        ensure!(!bans.contains("elements"), "{bans}");
    }
    wait_healthy(testbed.cluster.nodes())
}

/// Configures the hosts while the agents run, and then makes them lose their history.
fn check_later(host: &Host) -> Result {
    let mut testbed = Testbed::start()?;
    testbed.wait_verified()?;
    if let Some(paths) = host.closed_paths {
        for number in [1, 2] {
            let node = testbed.cluster.node_mut(number);
            node.spec_mut().env.push(("CANARY_SKIP".into(), paths.into()));
            node.restart()?;
        }
        wait_healthy(testbed.cluster.nodes())?;
    }
    [1, 2].into_iter().try_for_each(|number| testbed.shell_on(number, &host.options.host_setup))?;
    stays_ok(testbed.cluster.nodes(), DNS_GRACE_PERIOD)?;
    testbed.forget_history(&[1])?;
    wait_healthy(testbed.cluster.nodes())?;
    stays_ok(testbed.cluster.nodes(), DNS_GRACE_PERIOD)?;
    testbed.wait_for_pods()
}

fn wait_for_state(node: &Node, path: PodPath, state: CheckState) -> Result {
    wait_until(&format!("{path:?} to be {state:?}"), CONDITION_TIMEOUT, || {
        let results = canary_status(node)?.results;
        let found = results.iter().find(|it| (it.check.path, it.state) == (path, state));
        found.map(|_| true).with_context(|| format!("{results:?}"))
    })
    .map(drop)
}

/// Declares the tests for each function of [`hosts`]. Those before the semicolon need only a script.
macro_rules! host_tests {
    ($($scripted:ident)+; $($other:ident)+) => {
        host_tests!($($scripted)+ $($other)+);

        mod later {
            $(
                #[test]
                #[ignore = "slow: make test SUITE=host-table"]
                fn $scripted() -> weft_tests::Result {
                    super::check_later(&super::hosts::$scripted())
                }
            )+
        }
    };
    ($($host:ident)+) => {
        mod installed {
            $(
                #[test]
                fn $host() -> weft_tests::Result {
                    super::check(super::hosts::$host(), false)
                }
            )+
        }

        mod upgraded {
            $(
                #[test]
                #[ignore = "needs the previous version: make test SUITE=upgrade-hosts"]
                fn $host() -> weft_tests::Result {
                    super::check(super::hosts::$host(), true)
                }
            )+
        }
    };
}

host_tests! {
    talos_ingress_firewall port_table_of_0_2_0 port_table_of_0_3_0 scan_detector lossy_link
    cis_benchmark ufw_with_limits firewall_with_resets csf_port_lists invalid_packet_filter syn_flood_limit
    egress_allow_list hardened_sysctls;
    shielded_kubelet coredns_helm_chart unused_cache_interface kubespray_cache openshift_dns custom_domain air_gapped_dns
}
