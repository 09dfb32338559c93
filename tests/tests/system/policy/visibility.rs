//! How network policy appears to operators and monitoring.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::Context;
use serde_json::{Value, json};
use weft_lab::netns::Netns;
use weft_proto::api::{Health, Reason};
use weft_tests::apiserver::{ApiServer, Verb, objects};
use weft_tests::conditions::{CONDITION_TIMEOUT, wait_condition, wait_healthy, wait_no_condition};
use weft_tests::policy_lab::PolicyLab;
use weft_tests::{Result, WAIT_TIMEOUT, binaries, wait_until};

use crate::policy::{oracle, start_lab};

/// Runs the agent's CLI on a node. Returns the exit code and standard output.
pub(crate) fn run_agent_cli(
    lab: &PolicyLab,
    node: usize,
    arguments: &[&str],
) -> Result<(i32, String)> {
    let program = binaries::agent()?;
    let node = lab.cluster.node(node);
    let output = node
        .netns()
        .run(|| {
            Command::new(program)
                .args(arguments)
                .env("RUN_DIR", node.spec().run_dir())
                .stdin(Stdio::null())
                .output()
        })?
        .context("the agent's command line")?;
    let text = String::from_utf8_lossy(&output.stdout).into_owned();
    Ok((output.status.code().unwrap_or(-1), text))
}

#[test]
fn operators_see_who_is_isolated_and_why() -> Result {
    let mut lab = start_lab()?;
    let closed = json!({ "podSelector": { "matchLabels": { "pod": "a" } } });
    lab.api.put(&objects::network_policy("x", "closed", closed))?;
    oracle::check(&mut lab, "one isolated pod")?;

    // `x/a` is on n1, but any node can explain the verdict.
    for node in [1, 2] {
        let (code, text) = run_agent_cli(&lab, node, &["policy", "explain", "y/a", "x/a", "80"])?;
        assert_eq!(code, 1, "{text}");
        assert!(text.contains("denied") && text.contains("NetworkPolicy x/closed"), "{text}");
    }
    let ip = lab.pods["y/a"].address.to_string();
    let (code, text) =
        run_agent_cli(&lab, 1, &["policy", "explain", "x/a", &ip, "80/udp", "-o", "json"])?;
    let explanation: Value = serde_json::from_str(&text)?;
    assert!(code == 0 && explanation["allowed"] == true, "{text}");
    assert_eq!(run_agent_cli(&lab, 1, &["policy", "explain", "x/nobody", "x/a", "80"])?.0, 2);
    // The verdict for a service address depends on the pod behind it.
    lab.api.put(&objects::service_cidr(&["10.96.0.0/16"]))?;
    assert_eq!(run_agent_cli(&lab, 1, &["policy", "explain", "x/a", "10.96.0.1", "443"])?.0, 2);
    // The pod's own node always reaches it. Another node does not.
    let nodes = [1, 2].map(|n| lab.cluster.node(n).plan.address.to_string());
    for (from, to, expected) in
        [(&*nodes[0], "x/a", 0), ("x/a", &*nodes[0], 0), (&*nodes[1], "x/a", 1)]
    {
        for queried_node in [1, 2] {
            let (code, text) =
                run_agent_cli(&lab, queried_node, &["policy", "explain", from, to, "80"])?;
            assert_eq!(code, expected, "{text}");
            assert_eq!(text.contains("its own node"), expected == 0, "{text}");
        }
    }

    // Counters are read every two seconds.
    wait_until("denied packets in the report", WAIT_TIMEOUT, || Ok(lab.policy(1)?.refused_in > 0))?;
    let (_, text) = run_agent_cli(&lab, 1, &["status", "policy"])?;
    println!("{text}");
    let line = text.lines().find(|line| line.contains("x/a")).context("no line for x/a")?;
    assert!(line.contains("isolated: closed"), "{line}");
    let (_, text) = run_agent_cli(&lab, 1, &["status"])?;
    assert!(text.contains("policy     enforced, 1 of 3 pods restricted"), "{text}");
    let metrics = lab.cluster.node(1).request("GET", "/metrics", b"")?.text();
    for start in [
        "weft_policy_enforced 1",
        "weft_policy_pods{state=\"restricted\"} 1",
        "weft_policy_refused_packets_total{direction=\"ingress\"} ",
        "weavenpc_blocked_connections_total{dport=\"80\",protocol=\"tcp\"} ",
        "weft_kubernetes_requests_total{verb=\"list\",resource=\"networkpolicies\",code=\"ok\"} ",
        "weft_kubernetes_requests_total{verb=\"watch\",resource=\"pods\",code=\"ok\"} ",
    ] {
        assert!(metrics.lines().any(|line| line.starts_with(start)), "no `{start}`:\n{metrics}");
    }
    let report: Value = lab.cluster.node(1).request("GET", "/report", b"")?.json()?;
    assert_eq!(report["Weft"]["Status"]["policy"]["enforced"], true);

    // Revoke a permission. A condition must name it, and the current policies stay in force.
    lab.api.deny(Verb::Watch, "networkpolicies.networking.k8s.io");
    lab.api.close_watches();
    wait_until("the condition that names the permission", Duration::from_secs(60), || {
        let conditions = lab.cluster.node(1).status()?.conditions;
        Ok(conditions.iter().any(|c| {
            c.reason == Reason::PolicyDenied
                && c.message.contains("NetworkPolicies")
                && c.hint.contains("networkpolicies")
        }))
    })?;
    oracle::compare(&mut lab, "without the permission to watch policies")?;
    Ok(())
}

/// A policy names a node by its underlay address, but the node's packets come from its overlay
/// address.
#[test]
fn an_ip_block_that_contains_a_node_allows_its_traffic() -> Result {
    let mut lab = start_lab()?;
    let node = lab.cluster.node(2).plan.address;
    let block = json!({ "cidr": format!("{node}/32") });
    let spec = json!({ "podSelector": {}, "ingress": [{ "from": [{ "ipBlock": block }] }] });
    lab.api.put(&objects::network_policy("x", "node", spec))?;
    oracle::check(&mut lab, "only one node allowed")?;
    let pod = lab.pods["x/a"].clone();
    assert_eq!(pod.node, 1);
    let listener = Netns::named(&pod.plan.netns).run(|| TcpListener::bind(("0.0.0.0", 8443)))??;
    let to = listener.local_addr()?;
    let to = SocketAddr::new(pod.address, to.port());
    let dial = |lab: &PolicyLab, from: usize, timeout| {
        let netns = lab.cluster.node(from).netns();
        netns.run(|| TcpStream::connect_timeout(&to, timeout))?.context("refused")
    };
    let short_timeout = Duration::from_secs(1);
    wait_until("the node to reach the pod", Duration::from_secs(30), || {
        dial(&lab, 2, short_timeout).map(|_| true)
    })?;
    assert!(dial(&lab, 3, short_timeout).is_err(), "the other node must be denied");

    // Restart the agent without gossip. Allowed traffic stays allowed, and connections survive.
    let mut client = dial(&lab, 2, WAIT_TIMEOUT)?;
    let overlay = client.local_addr()?.ip().to_string();
    let cache_file = lab.cluster.node(1).spec().state_dir().join("overlay.json");
    wait_until("the node's overlay address to be stored on disk", Duration::from_secs(30), || {
        Ok(std::fs::read_to_string(&cache_file)?.contains(&overlay))
    })?;
    for node in 1..=3 {
        lab.cluster.node_mut(node).kill9()?;
    }
    lab.cluster.node_mut(1).start()?;
    lab.converge_on(&[1])?;
    dial(&lab, 2, WAIT_TIMEOUT)?;
    client.set_read_timeout(Some(WAIT_TIMEOUT))?;
    let mut server = listener
        .incoming()
        .filter_map(std::result::Result::ok)
        .find(|stream| stream.peer_addr().ok() == client.local_addr().ok())
        .context("no such connection")?;
    server.write_all(b"x")?;
    client.read_exact(&mut [0])?;
    Ok(())
}

/// Pulling a pod's images may take minutes, and the API server only learns the pod's address
/// afterward.
#[test]
fn a_starting_pod_is_known_on_other_nodes() -> Result {
    let mut lab = start_lab()?;
    let friends =
        json!({ "namespaceSelector": {}, "podSelector": { "matchLabels": { "friend": "yes" } } });
    let spec = json!({ "podSelector": {}, "ingress": [{ "from": [friends] }] });
    lab.api.put(&objects::network_policy("x", "friends", spec))?;
    oracle::check(&mut lab, "only friends allowed")?;
    let server = lab.pods["x/a"].clone();
    let uid = lab.bind("y", "friend", 2, &[("friend", "yes")])?;
    let client = lab.attach("y", "friend", 2, &uid)?;
    assert_ne!(server.node, client.node);
    let listener =
        Netns::named(&server.plan.netns).run(|| TcpListener::bind(("0.0.0.0", 8443)))??;
    let to = SocketAddr::new(server.address, listener.local_addr()?.port());
    // The first packet is denied, and makes the server's node ask the client's node which pod sent
    // it.
    let connect = || TcpStream::connect_timeout(&to, WAIT_TIMEOUT);
    Netns::named(&client.plan.netns)
        .run(connect)?
        .context("the client's node has not identified the pod")?;
    Ok(())
}

/// A missing ClusterNetworkPolicy CRD raises no condition, and the agents detect its later
/// installation.
#[test]
fn a_crd_that_is_installed_later_is_detected() -> Result {
    let mut lab = PolicyLab::with(ApiServer::builder().without("policy.networking.k8s.io"), |b| b)?;
    lab.add_nine_pods()?;
    lab.api.put(&objects::network_policy("x", "closed", json!({ "podSelector": {} })))?;
    oracle::check(&mut lab, "where the kind is not served")?;
    let status = lab.cluster.node(1).status()?;
    let conditions: Vec<_> =
        status.conditions.iter().filter(|c| c.reason.as_str().starts_with("Policy")).collect();
    assert!(conditions.is_empty(), "{conditions:?}");
    lab.api.serve("policy.networking.k8s.io", true);
    let everything = json!({ "namespaces": {} });
    lab.api.put(&objects::cluster_network_policy(
        "nobody",
        json!({
            "tier": "Admin", "priority": 1, "subject": everything,
            "ingress": [{ "action": "Deny", "from": [{ "namespaces": {} }] }],
        }),
    ))?;
    // `policy explain` uses the API server's current state.
    let (code, text) = run_agent_cli(&lab, 1, &["policy", "explain", "x/a", "y/a", "80"])?;
    assert!(code == 1 && text.contains("ClusterNetworkPolicy nobody"), "{text}");
    for node in 1..=3 {
        wait_until("the kind to be watched", Duration::from_secs(30), || {
            let sources = lab.policy(node)?.sources;
            Ok(sources.iter().any(|s| s.name == "ClusterNetworkPolicies" && s.objects == 1))
        })?;
    }
    let tally = oracle::check(&mut lab, "with a cluster policy")?;
    assert!(tally.open < tally.cells / 2);
    Ok(())
}

/// One API version disappears, as in a CRD upgrade. Then neither version is served for a moment.
#[test]
fn removing_an_api_version_lifts_no_policy() -> Result {
    const GROUP: &str = "policy.networking.k8s.io";
    let mut lab = start_lab()?;
    let close = |lab: &PolicyLab, namespace: &str| {
        let subject = json!({ "namespaces": { "matchLabels": { "ns": namespace } } });
        let deny = json!([{ "action": "Deny", "from": [{ "namespaces": {} }] }]);
        lab.api.put(&objects::cluster_network_policy(
            namespace,
            json!({ "tier": "Admin", "priority": 1, "subject": subject, "ingress": deny }),
        ))
    };
    close(&lab, "x")?;
    oracle::check(&mut lab, "with both versions")?;
    lab.api.serve(&format!("{GROUP}/v1alpha2"), false);
    close(&lab, "y")?;
    oracle::check(&mut lab, "with the newer version")?;
    lab.api.serve(GROUP, false);
    oracle::compare(&mut lab, "without either")?;
    lab.api.serve(GROUP, true);
    close(&lab, "z")?;
    oracle::check(&mut lab, "with the newer version again")?;
    Ok(())
}

#[test]
fn an_oversized_policy_gets_an_event_and_leaves_the_node_healthy() -> Result {
    let mut lab = PolicyLab::start(|builder| builder.nodes(1))?;
    lab.api.put(&objects::namespace("tenant", &[]))?;
    lab.add("tenant", "web", 1, &[])?;
    let rule = |port: u16| {
        let peer = json!({ "podSelector": { "matchLabels": { "port": port.to_string() } } });
        json!({ "from": [peer], "ports": [{ "port": port }] })
    };
    let spec = json!({ "podSelector": {}, "ingress": Vec::from_iter((1..=2500).map(rule)) });
    lab.api.put(&objects::network_policy("tenant", "huge", spec))?;
    let note = wait_condition(lab.cluster.node(1), &Reason::PolicyProblem)?;
    assert!(note.health == Health::Ok && note.message.contains("tenant/huge"), "{note:?}");
    lab.add("tenant", "later", 1, &[])?;
    wait_until("an Event on the policy", CONDITION_TIMEOUT, || {
        let events = lab.api.events()?;
        Ok(events
            .iter()
            .any(|event| event.reason == "PolicyProblem" && event.regarding.1 == "huge"))
    })?;
    wait_healthy([lab.cluster.node(1)])
}

/// AdminNetworkPolicy is the well-known older kind. `kubectl` lists such objects, but weft does not
/// enforce them.
#[test]
fn unsupported_policy_kinds_are_reported() -> Result {
    let mut lab = PolicyLab::start(|builder| builder.nodes(1))?;
    lab.api.put(&json!({
        "apiVersion": "policy.networking.k8s.io/v1alpha1", "kind": "AdminNetworkPolicy",
        "metadata": { "name": "no-strangers" },
        "spec": { "priority": 1, "subject": { "namespaces": {} } },
    }))?;
    lab.cluster.node_mut(1).restart()?;
    let reported = wait_condition(lab.cluster.node(1), &Reason::PolicyUnsupported)?;
    assert!(
        reported.message.contains("AdminNetworkPolicy no-strangers is not enforced"),
        "{reported:?}"
    );
    assert!(
        reported.health == Health::Degraded && reported.hint.contains("ClusterNetworkPolicy"),
        "{reported:?}"
    );
    lab.api.delete("adminnetworkpolicies", "", "no-strangers")?;
    wait_no_condition(lab.cluster.node(1), &Reason::PolicyUnsupported)?;

    // An older manifest does not grant the permission to list these kinds.
    let kinds = ["adminnetworkpolicies", "baselineadminnetworkpolicies"]
        .map(|kind| format!("{kind}.policy.networking.k8s.io"));
    for kind in &kinds {
        lab.api.deny(Verb::List, kind);
    }
    lab.cluster.node_mut(1).restart()?;
    let note = wait_condition(lab.cluster.node(1), &Reason::PolicyUnsupported)?;
    assert!(kinds.iter().all(|kind| note.hint.contains(kind)), "{note:?}");
    let mut reported = lab.cluster.node(1).status()?.conditions;
    reported.retain(|c| {
        c.reason.as_str().starts_with("Policy") || c.reason.as_str().ends_with("Denied")
    });
    assert!(reported.len() == 1 && note.health == Health::Ok, "{reported:?}");
    Ok(())
}
