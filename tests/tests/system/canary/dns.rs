//! Status reports that pods cannot resolve names, and names the place.

use anyhow::ensure;
use weft_tests::conditions::{CONDITION_TIMEOUT, wait_healthy};
use weft_tests::engines::SiteDns;
use weft_tests::{Result, wait_until};

use super::failures::{check_outages, filter, wait_for_failure, wait_for_failure_within};
use super::testbed::{DNS_IP, PARTIAL_LOSS_TIMEOUT, Testbed, wait_verified};
use crate::diagnose::wait_for_output;

const FAILURE: &str = "new pod connections fail to the cluster's DNS.";
const QUESTION: &str = "10.0.96.10.in-addr.arpa";

fn start_verified() -> Result<Testbed> {
    let testbed = Testbed::start()?;
    testbed.wait_verified()?;
    Ok(testbed)
}

fn check_failure(testbed: &Testbed, cause: &str) -> Result {
    wait_for_failure(testbed.node(), &[FAILURE, cause])?;
    ensure!(testbed.broken_paths()? == [format!("dns Udp {DNS_IP}:53")]);
    wait_for_output(testbed.node(), "test", 1, &[cause]).map(drop)
}

fn restore(testbed: &Testbed) -> Result {
    testbed.list_dns_endpoints(&[testbed.dns.address()])?;
    testbed.route_dns(&[testbed.dns.address()])?;
    testbed.wait_verified()?;
    wait_healthy(testbed.cluster.nodes())
}

#[test]
fn a_rule_for_port_53_is_named() -> Result {
    let parts = [FAILURE, "A DNS query from", "of chain inet other wall", "udp dport 53"];
    check_outages(&[(filter("forward", "udp dport 53 reject"), &parts)])
}

#[test]
fn a_service_without_endpoints_and_a_stale_rule_are_named() -> Result {
    let testbed = start_verified()?;
    testbed.list_dns_endpoints(&[])?;
    testbed.route_dns(&[])?;
    check_failure(&testbed, "kube-system/kube-dns has no ready endpoint")?;
    restore(&testbed)?;
    let former = testbed.pods[1].address();
    testbed.route_dns(&[former])?;
    check_failure(&testbed, &format!("a stale Service rule sends queries to {former}:53"))?;
    restore(&testbed)?;
    let queries = testbed.dns.queries();
    ensure!(queries.iter().all(|name| name == QUESTION || name == "a"), "{queries:?}");
    Ok(())
}

#[test]
fn a_server_that_fails_and_a_deleted_service_are_named() -> Result {
    let testbed = start_verified()?;
    testbed.dns.set_failing(true);
    testbed.route_dns(&[testbed.dns.address()])?;
    check_failure(&testbed, "answers SERVFAIL")?;
    testbed.dns.set_failing(false);
    restore(&testbed)?;
    testbed.cluster.api()?.delete("services", "kube-system", "kube-dns")?;
    testbed.route_dns(&[])?;
    check_failure(&testbed, "DNS Service is gone")
}

#[test]
fn the_one_pod_that_does_not_answer_is_named() -> Result {
    let testbed = start_verified()?;
    let silent = testbed.cluster.add_pods_on(&[2])?.remove(0);
    let endpoints = [testbed.dns.address(), silent.address()];
    testbed.list_dns_endpoints(&endpoints)?;
    testbed.route_dns(&endpoints)?;
    let cause = format!("No answer comes from the DNS pod at {} on n2", silent.address());
    let parts = ["some new pod connections fail to the cluster's DNS.", &cause];
    wait_for_failure_within(testbed.node(), &parts, PARTIAL_LOSS_TIMEOUT)?;
    wait_for_output(testbed.node(), "test", 1, &[&cause])?;
    let metrics = testbed.node().request("GET", "/metrics", b"")?.text().clone();
    let labels = r#"{path="dns",family="ipv4",protocol="udp"}"#;
    for sample in [
        format!("loss_ratio{labels} 0."),
        format!("rtt_seconds{labels} "),
        format!("path_up{labels} 1"),
    ] {
        ensure!(metrics.contains(&format!("weft_canary_{sample}")), "{sample} is not in {metrics}");
    }
    restore(&testbed)
}

#[test]
fn a_node_local_cache_is_asked_instead_of_the_service() -> Result {
    let mut testbed = start_verified()?;
    let address = "169.254.20.10";
    testbed.shell(&format!(
        "ip link add nodelocaldns type bridge; ip address add {address} dev nodelocaldns"
    ))?;
    let cache = SiteDns::start_at(&testbed.node().netns(), address.parse()?)?;
    wait_until("a query to the cache", CONDITION_TIMEOUT, || {
        Ok(cache.queries().iter().any(|it| it == QUESTION))
    })?;
    drop(cache);
    testbed.route_dns(&[testbed.dns.address()])?;
    wait_for_failure(
        testbed.node(),
        &[FAILURE, "cache on n1 does not answer at 169.254.20.10:53"],
    )?;

    // An exemption from before the check existed covers it.
    let node = testbed.cluster.node_mut(1);
    node.spec_mut().env.push(("CANARY_SKIP".into(), "service".into()));
    node.restart()?;
    wait_verified(node, 22).map(drop)
}
