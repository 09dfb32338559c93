//! Health endpoints, commands, metrics and Events.

use std::io::ErrorKind;
use std::net::{SocketAddr, TcpListener};

use anyhow::ensure;
use serde_json::json;
use weft_proto::Family;
use weft_proto::api::Reason;
use weft_tests::conditions::{CONDITION_TIMEOUT, wait_condition, wait_healthy};
use weft_tests::services::echo::Transport;
use weft_tests::services::service;
use weft_tests::{Result, wait_until};

use super::lab::*;
use crate::diagnose::wait_for_output;

#[test]
fn load_balancers_can_check_nodes_and_services() -> Result {
    let lab = Lab::start(&[])?;
    let (outside, node) = (lab.outside(), lab.node(1));
    let [service_port, node_port] =
        [31000, 10256].map(|port| SocketAddr::new(node.plan.address, port));
    let other_program = node.netns().run(|| TcpListener::bind(service_port))??;
    lab.put_endpoints("abc")?;
    lab.put_service(json!({"externalTrafficPolicy": "Local", "healthCheckNodePort": 31000}))?;
    wait_condition(node, &Reason::HealthCheckPortTaken)?;
    drop(other_program);
    let text = wait_http(&outside, service_port, "/anything", 200)?;
    ensure!(
        text.contains("\"localEndpoints\": 2") && text.contains("endpoint-weight: 2"),
        "{text}"
    );
    wait_http(&outside, (lab.node_port(1, Family::V6)?.ip(), 31000).into(), "/", 200)?;
    for (endpoints, code) in [("ABc", 503), ("b", 200), ("c", 503)] {
        lab.put_endpoints(endpoints)?;
        wait_http(&outside, service_port, "/healthz", code)?;
    }
    lab.put_service(json!({}))?;
    wait_error(&outside, service_port, ErrorKind::ConnectionRefused)?;

    ensure!(wait_http(&outside, node_port, "/healthz", 200)?.contains("lastUpdated"));
    lab.api()?.edit("nodes", "", "n1", |node| {
        node["spec"]["taints"] = json!([{"key": "ToBeDeletedByClusterAutoscaler"}]);
    })?;
    wait_http(&outside, node_port, "/healthz", 503)?;
    wait_http(&outside, node_port, "/livez", 200)?;
    wait_http(&node.netns(), "127.0.0.1:10249".parse()?, "/proxyMode", 200)?;
    let close_wait =
        node.exec(&["sysctl", "-n", "net.netfilter.nf_conntrack_tcp_timeout_close_wait"])?;
    ensure!(close_wait.trim() == "3600");
    wait_healthy([node])
}

#[test]
fn commands_and_metrics_show_services() -> Result {
    let lab = Lab::start(&[])?;
    let (node, to) = (lab.node(1), CLUSTER_IP.at(Family::V4)?);
    let [a, b, c] =
        ['a', 'b', 'c'].map(|name| lab.pod_ip(name, Family::V4).map(|ip| ip.to_string()));
    let (a, b, c) = (a?, b?, c?);
    lab.serve("b")?;
    let _open = connect(&lab.pod('a'), Transport::Tcp, to)?;
    lab.serve("c")?;
    let listed =
        ["default/web", "10.96.0.10:80/TCP", "[::]:30080/UDP", &format!("{b}:7070 (draining)"), &c];
    for filter in ["", "we", "default/web", "svc/web", "default/svc/web", "192.0.2.1"] {
        wait_for_output(node, &format!("services {filter}"), 0, &listed)?;
    }
    wait_for_output(node, "services db", 1, &["no matching Service"])?;
    wait_for_output(node, "services svc/we", 1, &["looked for `svc/we`"])?;
    wait_for_output(node, "status", 0, &["1 service, 6 endpoints"])?;
    wait_for_output(node, "flows default/web", 0, &["default/web"])?;
    wait_for_output(node, &format!("trace {a} default/web 80"), 0, &["service default/web", &c])?;
    let tested = [
        "default/web:80 (10.96.0.10:80)",
        &format!("{c}:7070 from n1"),
        &format!("{c}:7070 from n2"),
    ];
    wait_for_output(node, "test --to default/web:80", 0, &tested)?;
    wait_for_output(node, "test --to default/db:80", 2, &["no Service `default/db`"])?;
    let metrics = node.request("GET", "/metrics", b"")?.text();
    for sample in ["weft_services 1", "weft_services_synced 1", "weft_service_frontends 24"] {
        ensure!(metrics.lines().any(|line| line == sample), "{sample} is not in {metrics}");
    }
    ensure!(!metrics.contains("weft_service_programming_duration_seconds_count 0"));

    // Other software lists the whole ruleset, so `nft` must be able to print every kind of rule.
    lab.put_service(json!({"sessionAffinity": "ClientIP", "loadBalancerSourceRanges": ["10.0.0.0/12", "fd00::/20"]}))?;
    wait_error(&lab.outside(), BALANCER_IP.at(Family::V4)?, ErrorKind::TimedOut)?;
    request(&lab.pod('a'), to)?;
    let rules = node.exec(&[
        "sh",
        "-c",
        "nft --json list ruleset >/dev/null && nft list table inet weft-services 2>&1",
    ])?;
    println!("{rules}");
    ensure!(!rules.contains("invalid") && !rules.contains("Error"));
    Ok(())
}

#[test]
fn a_bad_service_gets_an_event_and_affects_no_other() -> Result {
    let lab = Lab::start(&[])?;
    let spec = json!({"clusterIP": "10.96.0.11", "ports": [{"port": 80}], "externalIPs": ["010.0.0.1", CLUSTER_IP.0[0]]});
    lab.api()?.put(&service("bad", &spec))?;
    lab.serve("b")?;
    wait_for_output(
        lab.node(1),
        "services bad",
        0,
        &["`010.0.0.1`", "belongs to Service default/web"],
    )?;
    wait_condition(lab.node(1), &Reason::ServiceProblem)?;
    wait_until("an Event", CONDITION_TIMEOUT, || {
        let about = ("Service".to_owned(), "bad".to_owned());
        Ok(lab
            .api()?
            .events()?
            .iter()
            .any(|it| it.reason == "ServiceProblem" && it.regarding == about))
    })?;
    lab.api()?.delete("services", "default", "bad")?;
    wait_healthy(lab.cluster.nodes())?;
    lab.serve("c")
}
