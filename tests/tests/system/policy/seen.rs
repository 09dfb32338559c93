//! What people and monitors see of policy.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::Context;
use serde_json::{Value, json};
use weft_lab::netns::Netns;
use weft_proto::api::{Health, Reason};
use weft_tests::apiserver::{ApiServer, Verb, objects};
use weft_tests::conditions::{SOON, wait_condition, wait_no_condition};
use weft_tests::policy_lab::PolicyLab;
use weft_tests::{PATIENCE, Result, binaries, wait_until};

use crate::policy::{lab, world};

/// The command line of the agent, on a node: exit code and output.
pub(crate) fn agent(lab: &PolicyLab, node: usize, arguments: &[&str]) -> Result<(i32, String)> {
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
    let mut lab = lab()?;
    let closed = json!({ "podSelector": { "matchLabels": { "pod": "a" } } });
    lab.api.put(&objects::network_policy("x", "closed", closed))?;
    world::check(&mut lab, "one closed pod")?;

    // x/a is on n1. Any node can be asked.
    for node in [1, 2] {
        let (code, text) = agent(&lab, node, &["policy", "explain", "y/a", "x/a", "80"])?;
        assert_eq!(code, 1, "{text}");
        assert!(text.contains("refused") && text.contains("NetworkPolicy x/closed"), "{text}");
    }
    let ip = lab.pods["y/a"].address.to_string();
    let (code, text) = agent(&lab, 1, &["policy", "explain", "x/a", &ip, "80/udp", "-o", "json"])?;
    let answer: Value = serde_json::from_str(&text)?;
    assert!(code == 0 && answer["allowed"] == true, "{text}");
    assert_eq!(agent(&lab, 1, &["policy", "explain", "x/nobody", "x/a", "80"])?.0, 2);
    // What leads to the address of a service is judged by the pod behind it.
    lab.api.put(&objects::service_cidr(&["10.96.0.0/16"]))?;
    assert_eq!(agent(&lab, 1, &["policy", "explain", "x/a", "10.96.0.1", "443"])?.0, 2);
    // Its own node reaches it always, another one does not.
    let nodes = [1, 2].map(|n| lab.cluster.node(n).plan.address.to_string());
    for (from, to, expected) in
        [(&*nodes[0], "x/a", 0), ("x/a", &*nodes[0], 0), (&*nodes[1], "x/a", 1)]
    {
        for asked in [1, 2] {
            let (code, text) = agent(&lab, asked, &["policy", "explain", from, to, "80"])?;
            assert_eq!(code, expected, "{text}");
            assert_eq!(text.contains("its own node"), expected == 0, "{text}");
        }
    }

    // Counters are read every two seconds.
    wait_until("refused packets in the report", PATIENCE, || Ok(lab.policy(1)?.refused_in > 0))?;
    let (_, text) = agent(&lab, 1, &["status", "policy"])?;
    println!("{text}");
    let line = text.lines().find(|line| line.contains("x/a")).context("no line for x/a")?;
    assert!(line.contains("isolated: closed"), "{line}");
    let (_, text) = agent(&lab, 1, &["status"])?;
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

    // A right is taken away: it is named, and what was in force stays.
    lab.api.deny(Verb::Watch, "networkpolicies.networking.k8s.io");
    lab.api.cut_watches();
    wait_until("the condition that names the right", Duration::from_secs(60), || {
        let conditions = lab.cluster.node(1).status()?.conditions;
        Ok(conditions.iter().any(|c| {
            c.reason == Reason::PolicyDenied
                && c.message.contains("NetworkPolicies")
                && c.hint.contains("networkpolicies")
        }))
    })?;
    world::compare(&mut lab, "without the right to watch policies")?;
    Ok(())
}

/// A policy names a node by the address that everybody knows; its packets come from another.
#[test]
fn a_block_with_a_node_in_it_lets_its_packets_in() -> Result {
    let mut lab = lab()?;
    let node = lab.cluster.node(2).plan.address;
    let block = json!({ "cidr": format!("{node}/32") });
    let spec = json!({ "podSelector": {}, "ingress": [{ "from": [{ "ipBlock": block }] }] });
    lab.api.put(&objects::network_policy("x", "node", spec))?;
    world::check(&mut lab, "closed to all but a node")?;
    let pod = lab.pods["x/a"].clone();
    assert_eq!(pod.node, 1);
    let listener = Netns::named(&pod.plan.netns).run(|| TcpListener::bind(("0.0.0.0", 8443)))??;
    let to = listener.local_addr()?;
    let to = SocketAddr::new(pod.address, to.port());
    let dial = |lab: &PolicyLab, from: usize, patience| {
        let netns = lab.cluster.node(from).netns();
        netns.run(|| TcpStream::connect_timeout(&to, patience))?.context("refused")
    };
    let soon = Duration::from_secs(1);
    wait_until("the node reaches the pod", Duration::from_secs(30), || {
        dial(&lab, 2, soon).map(|_| true)
    })?;
    assert!(dial(&lab, 3, soon).is_err(), "the other does not");

    // A start without gossip: what is open stays open, and connections last.
    let mut client = dial(&lab, 2, PATIENCE)?;
    let overlay = client.local_addr()?.ip().to_string();
    let kept = lab.cluster.node(1).spec().state_dir().join("overlay.json");
    wait_until("its address on the disk", Duration::from_secs(30), || {
        Ok(std::fs::read_to_string(&kept)?.contains(&overlay))
    })?;
    for node in 1..=3 {
        lab.cluster.node_mut(node).kill9()?;
    }
    lab.cluster.node_mut(1).start()?;
    lab.converge_on(&[1])?;
    dial(&lab, 2, PATIENCE)?;
    client.set_read_timeout(Some(PATIENCE))?;
    let mut server = listener
        .incoming()
        .filter_map(std::result::Result::ok)
        .find(|stream| stream.peer_addr().ok() == client.local_addr().ok())
        .context("no such connection")?;
    server.write_all(b"x")?;
    client.read_exact(&mut [0])?;
    Ok(())
}

/// Its images may take minutes to arrive, and only after that the API server has its address.
#[test]
fn a_pod_that_still_starts_is_known_on_other_nodes() -> Result {
    let mut lab = lab()?;
    let friends =
        json!({ "namespaceSelector": {}, "podSelector": { "matchLabels": { "friend": "yes" } } });
    let spec = json!({ "podSelector": {}, "ingress": [{ "from": [friends] }] });
    lab.api.put(&objects::network_policy("x", "friends", spec))?;
    world::check(&mut lab, "closed to all but friends")?;
    let server = lab.pods["x/a"].clone();
    let uid = lab.bind("y", "friend", 2, &[("friend", "yes")])?;
    let client = lab.attach("y", "friend", 2, &uid)?;
    assert_ne!(server.node, client.node);
    let listener =
        Netns::named(&server.plan.netns).run(|| TcpListener::bind(("0.0.0.0", 8443)))??;
    let to = SocketAddr::new(server.address, listener.local_addr()?.port());
    // The first packet is refused, and makes the server's node ask whose it is.
    let connect = || TcpStream::connect_timeout(&to, PATIENCE);
    Netns::named(&client.plan.netns).run(connect)?.context("its node has not vouched for it")?;
    Ok(())
}

/// The kind is not served, and nobody minds; then its definition is installed.
#[test]
fn a_definition_that_comes_later_is_noticed() -> Result {
    let mut lab = PolicyLab::with(ApiServer::builder().without("policy.networking.k8s.io"), |b| b)?;
    lab.nine()?;
    lab.api.put(&objects::network_policy("x", "closed", json!({ "podSelector": {} })))?;
    world::check(&mut lab, "where the kind is not served")?;
    let status = lab.cluster.node(1).status()?;
    let about: Vec<_> =
        status.conditions.iter().filter(|c| c.reason.as_str().starts_with("Policy")).collect();
    assert!(about.is_empty(), "{about:?}");
    lab.api.serve("policy.networking.k8s.io", true);
    let everything = json!({ "namespaces": {} });
    lab.api.put(&objects::cluster_network_policy(
        "nobody",
        json!({
            "tier": "Admin", "priority": 1, "subject": everything,
            "ingress": [{ "action": "Deny", "from": [{ "namespaces": {} }] }],
        }),
    ))?;
    // Whoever asks is answered by what is there now.
    let (code, text) = agent(&lab, 1, &["policy", "explain", "x/a", "y/a", "80"])?;
    assert!(code == 1 && text.contains("ClusterNetworkPolicy nobody"), "{text}");
    for node in 1..=3 {
        wait_until("the kind is followed", Duration::from_secs(30), || {
            let sources = lab.policy(node)?.sources;
            Ok(sources.iter().any(|s| s.name == "ClusterNetworkPolicies" && s.objects == 1))
        })?;
    }
    let tally = world::check(&mut lab, "with a cluster policy")?;
    assert!(tally.open < tally.cells / 2);
    Ok(())
}

/// As when its definition is upgraded; and then neither is served for a moment.
#[test]
fn a_version_of_the_api_that_goes_lifts_nothing() -> Result {
    const GROUP: &str = "policy.networking.k8s.io";
    let mut lab = lab()?;
    let close = |lab: &PolicyLab, space: &str| {
        let subject = json!({ "namespaces": { "matchLabels": { "ns": space } } });
        let deny = json!([{ "action": "Deny", "from": [{ "namespaces": {} }] }]);
        lab.api.put(&objects::cluster_network_policy(
            space,
            json!({ "tier": "Admin", "priority": 1, "subject": subject, "ingress": deny }),
        ))
    };
    close(&lab, "x")?;
    world::check(&mut lab, "with both versions")?;
    lab.api.serve(&format!("{GROUP}/v1alpha2"), false);
    close(&lab, "y")?;
    world::check(&mut lab, "with the newer version")?;
    lab.api.serve(GROUP, false);
    world::compare(&mut lab, "without either")?;
    lab.api.serve(GROUP, true);
    close(&lab, "z")?;
    world::check(&mut lab, "with the newer version again")?;
    Ok(())
}

/// They have the name that everybody knew before, and `kubectl` shows them.
#[test]
fn policies_that_nobody_enforces_are_named() -> Result {
    let mut lab = PolicyLab::start(|builder| builder.nodes(1))?;
    lab.api.put(&json!({
        "apiVersion": "policy.networking.k8s.io/v1alpha1", "kind": "AdminNetworkPolicy",
        "metadata": { "name": "no-strangers" },
        "spec": { "priority": 1, "subject": { "namespaces": {} } },
    }))?;
    lab.cluster.node_mut(1).restart()?;
    let said = wait_condition(lab.cluster.node(1), &Reason::PolicyUnsupported)?;
    assert!(said.message.contains("AdminNetworkPolicy no-strangers is not enforced"), "{said:?}");
    assert!(
        said.health == Health::Degraded && said.hint.contains("ClusterNetworkPolicy"),
        "{said:?}"
    );
    lab.api.delete("adminnetworkpolicies", "", "no-strangers")?;
    wait_no_condition(lab.cluster.node(1), &Reason::PolicyUnsupported)?;

    // An earlier manifest does not have the right to ask.
    let kinds = ["adminnetworkpolicies", "baselineadminnetworkpolicies"]
        .map(|kind| format!("{kind}.policy.networking.k8s.io"));
    for kind in &kinds {
        lab.api.deny(Verb::List, kind);
    }
    lab.cluster.node_mut(1).restart()?;
    let refused = |kind| lab.api.counts().of(Verb::List, kind).refused > 0;
    wait_until("the questions to be refused", SOON, || Ok(kinds.iter().all(|kind| refused(kind))))?;
    let mut said = lab.cluster.node(1).status()?.conditions;
    said.retain(|c| {
        c.reason.as_str().starts_with("Policy") || c.reason.as_str().ends_with("Denied")
    });
    assert!(said.is_empty(), "{said:?}");
    Ok(())
}
