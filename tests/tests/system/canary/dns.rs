//! Status reports that pods cannot resolve names, and names the place.

use anyhow::ensure;
use weft_tests::conditions::{CONDITION_TIMEOUT, wait_healthy};
use weft_tests::engines::SiteDns;
use weft_tests::{Result, wait_until};

use super::failures::{check_outages, filter, wait_for_failure, wait_for_failure_within};
use super::healthy::{DNS_GRACE_PERIOD, stays_ok};
use super::outages::wait_for_verdict;
use super::testbed::{
    DNS_IP, DnsService, Options, PARTIAL_LOSS_TIMEOUT, SERVICE_IP, Testbed, put_dns_service,
    wait_verified,
};
use crate::diagnose::wait_for_output;

const FAILURE: &str = "new pod connections fail to the cluster's DNS.";
const QUESTION: &str = "kubernetes.default.svc.cluster.local";
const CACHE_IP: &str = "169.254.20.10";

fn start_verified() -> Result<Testbed> {
    let testbed = Testbed::start()?;
    testbed.wait_verified()?;
    Ok(testbed)
}

fn check_failure(testbed: &Testbed, cause: &str) -> Result {
    wait_for_failure(testbed.node(), &[FAILURE, cause])?;
    ensure!(testbed.broken_paths()? == [format!("dns Udp {}:53", testbed.nameserver)]);
    wait_for_output(testbed.node(), "test", 1, &[cause]).map(drop)
}

/// Starts a DNS server on node 1, on a new interface.
pub(super) fn start_cache(testbed: &Testbed, interface: &str) -> Result<SiteDns> {
    testbed.shell(&format!(
        "ip link add {interface} type bridge; ip address add {CACHE_IP} dev {interface}"
    ))?;
    let cache = SiteDns::start_at(&testbed.node().netns(), CACHE_IP.parse()?)?;
    cache.add(QUESTION, SERVICE_IP.parse()?);
    Ok(cache)
}

fn wait_for_queries(server: &SiteDns, count: usize) -> Result {
    wait_until("the canary's queries", CONDITION_TIMEOUT, || Ok(server.queries().len() >= count))
        .map(drop)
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
    // `agent test` also asks for an external name.
    let queries = testbed.dns.queries();
    ensure!(queries.iter().all(|name| name == QUESTION || name == "example.com"), "{queries:?}");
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
    let cache = start_cache(&testbed, "nodelocaldns")?;
    // The first query only finds out whether the cache runs.
    wait_for_queries(&cache, 2)?;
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
    wait_verified(node, 21).map(drop)
}

#[test]
fn the_cache_that_pods_are_given_is_asked_whatever_its_interface() -> Result {
    let mut testbed = start_verified()?;
    let cache = start_cache(&testbed, "cache0")?;
    testbed.nameserver = CACHE_IP.parse()?;
    testbed.add_pod_with_dns(1, CACHE_IP, "ClusterFirst")?;
    wait_for_queries(&cache, 1)?;
    cache.clear();
    cache.ignore_unknown_names();
    check_failure(&testbed, "does not answer at 169.254.20.10:53, although it accepts connections")
}

#[test]
fn a_response_without_the_address_is_a_failure() -> Result {
    let testbed = start_verified()?;
    testbed.dns.clear();
    testbed.route_dns(&[testbed.dns.address()])?;
    check_failure(&testbed, &format!("answers NXDOMAIN for {QUESTION}"))?;
    testbed.dns.add(QUESTION, "192.0.2.1".parse()?);
    check_failure(&testbed, &format!("does not resolve {QUESTION} to {SERVICE_IP}"))
}

#[test]
fn a_wrong_cluster_dns_is_named_until_a_pod_gets_the_right_one() -> Result {
    let mut testbed = start_verified()?;
    testbed.nameserver = "10.96.0.53".parse()?;
    testbed.add_pod_with_dns(1, "10.96.0.53", "ClusterFirst")?;
    let cause = "The kubelet on n1 gives pods the DNS server 10.96.0.53";
    check_failure(&testbed, cause)?;
    testbed.cluster.node_mut(1).restart()?;
    wait_for_failure(testbed.node(), &[cause, &format!("set clusterDNS to {DNS_IP}")])?;
    testbed.add_pod_with_dns(1, DNS_IP, "ClusterFirst")?;
    restore(&testbed)
}

#[test]
fn a_pod_with_its_own_dns_configuration_does_not_redirect_the_check() -> Result {
    let testbed = start_verified()?;
    let tenant = start_cache(&testbed, "tenant0")?;
    testbed.add_pod_with_dns(1, CACHE_IP, "None")?;
    stays_ok(testbed.cluster.nodes(), DNS_GRACE_PERIOD)?;
    ensure!(tenant.queries().is_empty());
    Ok(())
}

#[test]
fn a_service_that_is_replaced_at_the_same_address_raises_nothing() -> Result {
    let mut testbed = start_verified()?;
    testbed.cluster.api()?.delete("services", "kube-system", "kube-dns")?;
    testbed.options.dns_service =
        DnsService { namespace: "dns", name: "resolver", app: "resolver" };
    put_dns_service(&testbed.cluster, testbed.options.dns_service)?;
    testbed.list_dns_endpoints(&[testbed.dns.address()])?;
    let node = testbed.cluster.node_mut(1);
    node.spec_mut().env.push(("MTU".into(), "1450".into()));
    node.restart()?;
    testbed.wait_verified()?;
    stays_ok(testbed.cluster.nodes(), DNS_GRACE_PERIOD)?;

    testbed.list_dns_endpoints(&[])?;
    testbed.route_dns(&[])?;
    check_failure(&testbed, "dns/resolver has no ready endpoint")
}

#[test]
fn a_wrongly_guessed_domain_is_a_note_until_a_pod_shows_the_right_one() -> Result {
    let testbed = Testbed::start_with(Options { domain: "k8s.test", ..Options::default() })?;
    wait_for_verdict(testbed.node(), Some("NXDOMAIN"))?;
    [1, 2]
        .into_iter()
        .try_for_each(|number| testbed.add_pod_with_dns(number, DNS_IP, "ClusterFirst"))?;
    testbed.wait_verified()
}

#[test]
fn a_notrack_rule_is_named() -> Result {
    let testbed = start_verified()?;
    testbed.shell(&format!(
        "iptables-nft -t raw -A PREROUTING -p udp -d {DNS_IP} --dport 53 -j NOTRACK"
    ))?;
    check_failure(&testbed, "of chain ip raw PREROUTING leaves it untracked")
}

#[test]
fn only_agent_test_asks_for_an_external_name() -> Result {
    let testbed = start_verified()?;
    ensure!(testbed.dns.queries().iter().all(|name| name == QUESTION));
    wait_for_output(testbed.node(), "test", 0, &["external name example.com"])?;
    testbed.dns.ignore_unknown_names();
    wait_for_output(
        testbed.node(),
        "test",
        1,
        &["external name example.com) does not work", "CANARY_SKIP"],
    )?;
    wait_healthy(testbed.cluster.nodes())
}
