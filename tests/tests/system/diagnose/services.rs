//! `agent trace`, `agent policy explain` and `agent test` follow a service to its endpoints.

use std::net::TcpListener;

use anyhow::ensure;
use serde_json::json;
use weft_lab::netns::Netns;
use weft_lab::pods::{CniCall, IFNAME};
use weft_tests::Result;
use weft_tests::apiserver::{Verb, objects};
use weft_tests::policy_lab::PolicyLab;

use super::{run_agent, wait_for_output, while_sending};

/// Starts a lab in which `shop/db` on n2 only allows ingress from `shop/web`. No policy selects
/// `shop/replica` on n3 or `shop/curl` on n1.
fn start() -> Result<PolicyLab> {
    let mut lab = PolicyLab::start(|builder| builder)?;
    lab.api.put(&objects::namespace("shop", &[]))?;
    for (name, node) in [("web", 1), ("curl", 1), ("db", 2), ("replica", 3)] {
        let pod = lab.add("shop", name, node, &[("app", name)])?;
        let server = Netns::named(&pod.plan.netns).run(|| TcpListener::bind("0.0.0.0:5432"))??;
        std::thread::spawn(move || server.incoming().for_each(drop));
    }
    let app = |name: &str| json!({ "matchLabels": { "app": name } });
    let rule = json!({ "from": [{ "podSelector": app("web") }] });
    let spec = json!({ "podSelector": app("db"), "ingress": [rule] });
    lab.api.put(&objects::network_policy("shop", "only-web", spec))?;
    lab.api.put(&json!({
        "apiVersion": "v1", "kind": "Service",
        "metadata": { "namespace": "shop", "name": "sql" },
        "spec": { "clusterIP": "10.96.7.12", "externalIPs": ["192.0.2.1"],
            "ports": [{ "name": "sql", "port": 15432, "nodePort": 30432 },
                { "name": "stats", "port": 8125, "protocol": "UDP" }] },
        "status": { "loadBalancer": { "ingress": [{ "ip": "192.0.2.2" }] } },
    }))?;
    set_endpoints(&lab, &["shop/db"])?;
    lab.converge()?;
    Ok(lab)
}

fn set_endpoints(lab: &PolicyLab, pods: &[&str]) -> Result {
    let endpoint = |pod: &&str| json!({ "addresses": [lab.pods[*pod].address] });
    lab.api.put(&json!({
        "apiVersion": "discovery.k8s.io/v1", "kind": "EndpointSlice", "addressType": "IPv4",
        "metadata": { "namespace": "shop", "name": "sql-1",
            "labels": { "kubernetes.io/service-name": "sql" } },
        "ports": [{ "name": "sql", "port": 5432 },
            { "name": "stats", "port": 8125, "protocol": "UDP" }],
        "endpoints": pods.iter().map(endpoint).collect::<Vec<_>>(),
    }))?;
    Ok(())
}

#[test]
fn a_cluster_ip_is_followed_to_each_endpoint() -> Result {
    let lab = start()?;
    let node = lab.cluster.node(3);
    let assert_trace_and_explain = |connection: &str, code: i32, parts: &[&str]| -> Result {
        wait_for_output(node, &format!("trace {connection}"), code, parts)?;
        run_agent(node, &format!("policy explain {connection}"))?.assert_output(code, parts)
    };
    assert_trace_and_explain(
        "shop/web 10.96.7.12 15432",
        0,
        &["service shop/sql", "allowed by NetworkPolicy"],
    )?;
    let denied = ["service shop/sql", "no rule of NetworkPolicy shop/only-web"];
    assert_trace_and_explain("shop/curl 10.96.7.12 15432", 1, &denied)?;

    // No kube-proxy runs here, so a real packet is not translated.
    let web = Netns::named(&lab.pods["shop/web"].plan.netns);
    while_sending(&web, "10.96.7.12:8125".parse()?, b"x", || {
        wait_for_output(node, "trace web 10.96.7.12 8125/udp --watch 10", 2, &["no DNAT was seen"])
    })?;

    set_endpoints(&lab, &["shop/replica", "shop/db"])?;
    assert_trace_and_explain("shop/curl 10.96.7.12 15432", 1, &denied)?;
    run_agent(node, "trace curl 10.96.7.12 15432")?.assert_output(1, &["1 of 2 pass"])?;

    let no_endpoint = ["has no ready endpoint"];
    run_agent(node, "trace web 10.96.7.12 80")?.assert_output(1, &no_endpoint)?;
    set_endpoints(&lab, &[])?;
    run_agent(node, "trace web 10.96.7.12 15432")?.assert_output(1, &no_endpoint)?;
    run_agent(node, "policy explain shop/web 10.96.7.12 15432")?.assert_output(2, &no_endpoint)?;

    // An older manifest does not grant this permission.
    lab.api.deny(Verb::List, "endpointslices.discovery.k8s.io");
    assert_trace_and_explain(
        "shop/web 10.96.7.12 15432",
        2,
        &["UNKNOWN", "cannot list services or endpoints"],
    )
}

#[test]
fn addresses_with_snat_never_get_a_false_all_clear() -> Result {
    let lab = start()?;
    let (node, n2) = (lab.cluster.node(3), lab.cluster.node(2));
    let address = n2.plan.address;
    let uid = lab.bind("shop", "db-2", 2, &[("app", "db")])?;
    let (shim, sandbox) = (n2.shim(), n2.sandbox()?);
    let mut conf = shim.conf("1.0.0");
    conf["runtimeConfig"] =
        json!({ "portMappings": [{ "hostPort": 8432, "containerPort": 5432 }] });
    let added = shim.call(&CniCall {
        verb: "ADD",
        container_id: &sandbox.container_id,
        ifname: IFNAME,
        netns: Some(Netns::named(&sandbox.netns).path()),
        args: &format!(
            "IgnoreUnknown=1;K8S_POD_NAMESPACE=shop;K8S_POD_NAME=db-2;K8S_POD_UID={uid}"
        ),
        conf,
    })?;
    added.ok("ADD with a host port")?;

    for (to, name) in [
        (format!("{address} 30432"), "a NodePort of service shop/sql"),
        ("192.0.2.1 15432".to_owned(), "an external address of service shop/sql"),
        ("192.0.2.2 15432".to_owned(), "an external address of service shop/sql"),
        (format!("{address} 8432"), "a host port on n2"),
    ] {
        run_agent(node, &format!("trace shop/curl {to}"))?.assert_output(2, &["UNKNOWN", name])?;
        run_agent(n2, &format!("policy explain shop/curl {to}"))?
            .assert_output(2, &["UNKNOWN", name])?;
    }
    // No policy selects this endpoint, so the source address does not matter.
    set_endpoints(&lab, &["shop/replica"])?;
    run_agent(node, &format!("policy explain shop/curl {address} 30432"))?
        .assert_output(0, &["shop/replica"])?;
    // Other ports of a node are not translated.
    run_agent(node, &format!("policy explain shop/curl {address} 22"))?
        .assert_output(0, &["allowed"])
}

#[test]
fn agent_test_blames_the_policy_and_not_kube_proxy() -> Result {
    let lab = start()?;
    let node = lab.cluster.node(1);
    let rule =
        format!("ip daddr 10.96.7.12 tcp dport 15432 dnat to {}:5432", lab.pods["shop/db"].address);
    let chain = format!("chain services {{ type nat hook output priority -100; {rule}; }}");
    node.exec(&["nft", &format!("table ip proxy {{ {chain}; }}")])?;
    let output = run_agent(node, "test n1 --to 10.96.7.12:15432")?;
    output.assert_output(1, &["network policy denies this from n1", "agent policy explain"])?;
    ensure!(!output.text.contains("masquerading"), "{}", output.text);
    ensure!(!output.text.contains("outside the cluster"), "{}", output.text);
    Ok(())
}

#[test]
fn agent_test_does_not_vouch_for_the_clients_of_a_load_balancer_ip() -> Result {
    let lab = start()?;
    let (node, replica) = (lab.cluster.node(3), lab.pods["shop/replica"].address);
    // The node translates the address, but nothing announces it.
    let rule = format!("ip daddr 192.0.2.2 tcp dport 15432 dnat to {replica}:5432");
    let chain = format!("chain services {{ type nat hook output priority -100; {rule}; }}");
    node.exec(&["nft", &format!("table ip proxy {{ {chain}; }}")])?;
    let expected = ["service shop/sql, and only nodes", "the path of clients outside the cluster."];
    wait_for_output(node, "test n3 --to 192.0.2.2:15432", 0, &expected)?;
    set_endpoints(&lab, &["shop/replica"])?;
    wait_for_output(node, "capture shop/svc/sql --seconds 1", 0, &["Capturing at shop/replica"])
}
