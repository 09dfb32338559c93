//! Tests of `agent flows` and the flow metrics.

use std::net::{SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use serde_json::json;
use weft_proto::api::flows::Flows;
use weft_tests::apiserver::Verb;
use weft_tests::background::Background;
use weft_tests::policy_lab::PolicyLab;
use weft_tests::{Cluster, Node, Pod, Result, WAIT_TIMEOUT, binaries, stream, wait_until};

use super::{SERVICE_ADDR, netns_of, query_database, start_shop_lab, try_denied_connection};
use crate::diagnose::wait_for_output;

fn run_flows_command(node: &Node, arguments: &[&str]) -> Result<String> {
    let (agent, run_dir) = (binaries::agent()?, node.spec().run_dir());
    let (agent, run_dir) = (agent.to_string_lossy(), run_dir.to_string_lossy());
    node.exec(&[&[&*agent, "flows", "--run-dir", &run_dir], arguments].concat())
}

pub(crate) fn list_flows(node: &Node, arguments: &[&str]) -> Result<Flows> {
    Ok(serde_json::from_str(&run_flows_command(node, &[arguments, &["-o", "json"]].concat())?)?)
}

/// Describes each flow by its source, destination and service, and whether it was denied.
fn flow_summaries(lab: &PolicyLab, node: usize, arguments: &[&str]) -> Result<Vec<String>> {
    let flows = list_flows(lab.cluster.node(node), arguments)?.flows.into_iter();
    let words = flows.map(|flow| {
        let service = flow.service.map_or_default(|end| format!(" as {}", end.label()));
        let denied = if flow.refused.is_some() { " refused" } else { "" };
        format!("{} > {}{service}{denied}", flow.from.label(), flow.to.label())
    });
    Ok(words.collect())
}

#[test]
fn flows_show_names_rates_and_the_rule_behind_a_denial() -> Result {
    let mut lab = start_shop_lab(|builder| builder.env("FLOW_METRICS", "10"))?;
    let stream = query_database(&lab)?;
    try_denied_connection(&lab)?;
    let (denied, served) = ("test/curl > shop/db refused", "shop/web > shop/db as shop/postgres");
    wait_until("both flows, each listed once", WAIT_TIMEOUT, || {
        let all = flow_summaries(&lab, 3, &["--all"])?;
        ensure!(all == [denied, served], "{all:?}");
        Ok(true)
    })?;
    // The server's node queries the other nodes for the names of the clients.
    assert_eq!(flow_summaries(&lab, 2, &[])?, [denied, "shop/web > shop/db"]);
    assert_eq!(flow_summaries(&lab, 3, &["--node", "n1"])?, [served]);
    assert_eq!(flow_summaries(&lab, 1, &["--all", "--refused"])?, [denied]);
    assert_eq!(flow_summaries(&lab, 1, &["--all", "web"])?, [served]);
    let one = list_flows(lab.cluster.node(1), &["--all", "--limit", "1"])?;
    ensure!(one.flows.len() == 1 && one.truncated, "{one:?}");
    let text = run_flows_command(lab.cluster.node(1), &["--all"])?;
    println!("{text}");
    ensure!(text.contains("no rule of NetworkPolicy shop/only-web allows it"), "{text}");
    // This terminal reports no size, so it counts as 80 columns.
    let mut command = Command::new(binaries::agent()?);
    command.args(["flows", "--all", "--run-dir"]).arg(lab.cluster.node(1).spec().run_dir());
    let start = || Background::start_on_terminal(command.env("NO_COLOR", "1"));
    let (_, text) = lab.cluster.node(1).netns().run(start)??.finish()?;
    ensure!(text.contains("DENIED      test/curl → shop/db 5432/tcp"), "{text}");
    ensure!(text.split(['\r', '\n']).all(|line| line.chars().count() <= 80), "{text}");

    let metrics = lab.cluster.node(1).request("GET", "/metrics", b"")?.text();
    let labels =
        r#"{from="shop/web",to="shop/db",service="shop/postgres",protocol="tcp",port="5432"}"#;
    let value = |name: &str| -> Result<f64> {
        let series = format!("weft_flow_{name}{labels} ");
        Ok(metrics.lines().find_map(|line| line.strip_prefix(&series)).context(series)?.parse()?)
    };
    ensure!(value("open_connections")? == 1.0 && value("received_bytes_per_second")? > 0.0);

    // Missing data is reported in the notes.
    lab.api.deny(Verb::List, "services");
    lab.cluster.node_mut(3).kill9()?;
    let Flows { flows, notes, .. } = list_flows(lab.cluster.node(2), &["--all"])?;
    ensure!(flows.len() == 2 && notes.len() == 2, "{flows:?} {notes:?}");
    ensure!(
        notes[0].starts_with("n3: ") && notes[1].starts_with("service names are unavailable"),
        "{notes:?}"
    );
    stream.stop().map(drop)
}

#[test]
fn a_filter_finds_every_matching_flow_of_the_unfiltered_list() -> Result {
    let lab = start_shop_lab(|builder| builder)?;
    try_denied_connection(&lab)?;
    let outside = lab.cluster.plan.gateway;
    let socket = netns_of(&lab, "shop/web").run(|| UdpSocket::bind("0.0.0.0:0"))??;
    socket.send_to(b"x", (outside, 514))?;
    let (denied, egress) = ("test/curl > shop/db refused", format!("shop/web > {outside}"));
    wait_until("both flows", WAIT_TIMEOUT, || {
        Ok(flow_summaries(&lab, 1, &["--all"])? == [denied, &egress])
    })?;
    // The client runs on n3, but n2 denies it.
    let client = lab.pods["test/curl"].address.to_string();
    for filter in ["test/curl", "curl", "test/", &client] {
        assert_eq!(flow_summaries(&lab, 1, &["--all", filter])?, [denied], "{filter}");
        assert_eq!(flow_summaries(&lab, 1, &["--all", "--refused", filter])?, [denied], "{filter}");
        assert_eq!(flow_summaries(&lab, 2, &[filter])?, [denied], "{filter}");
    }
    assert_eq!(flow_summaries(&lab, 2, &["--all", &outside.to_string()])?, [egress]);
    Ok(())
}

#[test]
fn a_services_name_finds_its_denials_and_an_unknown_name_is_an_error() -> Result {
    let mut lab = start_shop_lab(|builder| builder)?;
    lab.add("shop", "batch-x", 1, &[])?;
    lab.api.edit("pods", "shop", "batch-x", |pod| {
        pod["metadata"]["ownerReferences"] = json!([{ "kind": "Job", "name": "batch" }]);
        // An init container is running.
        pod["status"]["phase"] = json!("Pending");
    })?;
    lab.api.put(&json!({
        "apiVersion": "discovery.k8s.io/v1", "kind": "EndpointSlice", "addressType": "IPv4",
        "metadata": { "namespace": "shop", "name": "postgres-1",
            "labels": { "kubernetes.io/service-name": "postgres" } },
        "ports": [{ "port": 5432 }], "endpoints": [{ "addresses": [lab.pods["shop/db"].address] }],
    }))?;
    lab.converge()?;
    let service: SocketAddr = SERVICE_ADDR.parse()?;
    let connect = || TcpStream::connect_timeout(&service, Duration::from_millis(100));
    ensure!(netns_of(&lab, "shop/batch-x").run(connect)?.is_err());
    // This denial has no conntrack entry with the Service, as if that had expired.
    try_denied_connection(&lab)?;
    let (via, direct) =
        ("shop/batch-x > shop/db as shop/postgres refused", "test/curl > shop/db refused");
    for (line, expected) in [
        ("shop/postgres --verdict denied", &[via, direct][..]),
        ("postgres", &[via, direct]),
        (&service.ip().to_string(), &[via, direct]),
        ("svc/postgres --refused", &[via, direct]),
        ("svc/postgres -n shop", &[via, direct]),
        ("job/batch", &[via]),
        ("test/pod/curl", &[direct]),
    ] {
        let arguments: Vec<_> = line.split(' ').chain(["--all"]).collect();
        wait_until(line, WAIT_TIMEOUT, || {
            let mut found = flow_summaries(&lab, 3, &arguments)?;
            found.sort();
            ensure!(found == expected, "{found:?}");
            Ok(true)
        })?;
    }
    for (line, code, expected) in [
        ("--all postgres", 0, "\n  DENIED "),
        ("--all shop/web", 0, "no flows"),
        ("shop/web", 0, "only the flows on this node were searched"),
        ("--all shop/wbe", 1, "no node has a pod whose name starts with `shop/wbe`"),
        ("--all deploy/web", 1, "no running pod belongs to a Deployment `web`"),
        ("--all svc/post", 1, "there is no Service `post`"),
        ("--all shop/secret/x", 1, "unknown kind"),
    ] {
        wait_for_output(lab.cluster.node(3), &format!("flows {line}"), code, &[expected])?;
    }
    lab.api.deny(Verb::List, "endpointslices.discovery.k8s.io");
    wait_for_output(lab.cluster.node(3), "flows --all postgres", 0, &["may be missing"])
}

#[test]
fn a_filter_finds_flows_beyond_the_limit() -> Result {
    let cluster = Cluster::builder().nodes(1).start()?;
    let pods = cluster.add_pods(3)?;
    let socket = pods[0].netns().run(|| UdpSocket::bind("0.0.0.0:0"))??;
    for port in 10_000..10_600 {
        socket.send_to(&[0; 100], (pods[1].address(), port))?;
    }
    socket.send_to(b"x", (pods[2].address(), 10_000))?;
    let Flows { flows, truncated, .. } =
        list_flows(cluster.node(1), &[&pods[2].address().to_string()])?;
    ensure!(flows.len() == 1 && !truncated, "{flows:?}");
    Ok(())
}

#[test]
fn connections_to_a_node_that_is_down_come_first_and_keep_their_name() -> Result {
    let mut lab = start_shop_lab(|builder| builder)?;
    let stream = query_database(&lab)?;
    let to = SocketAddr::new(lab.pods["test/curl"].address, 8080);
    let _server = netns_of(&lab, "test/curl").run(|| TcpListener::bind(to))??;
    let web = netns_of(&lab, "shop/web");
    let _answered = web.run(|| TcpStream::connect_timeout(&to, WAIT_TIMEOUT))??;
    lab.cluster.node_mut(3).kill9()?;
    lab.cluster.node(3).cut()?;
    for _ in 0..3 {
        ensure!(web.run(|| TcpStream::connect_timeout(&to, Duration::from_millis(100)))?.is_err());
    }
    wait_until("the failing flow on top", WAIT_TIMEOUT, || {
        let flows = list_flows(lab.cluster.node(1), &["--all"])?.flows;
        let first = flows.first().context("no flows")?;
        let seen = (first.to.label(), first.open, first.unanswered);
        ensure!(seen == ("test/curl".to_owned(), 1, 3), "{flows:?}");
        Ok(true)
    })?;
    let text = run_flows_command(lab.cluster.node(1), &["--all", "test/curl"])?;
    ensure!(text.contains("no answer to 3 of 4 connections"), "{text}");
    stream.stop().map(drop)
}

#[test]
fn a_stale_connection_is_not_attributed_to_the_next_owner_of_an_address() -> Result {
    let builder = Cluster::builder().nodes(2).range("10.32.1.0/28");
    let cluster = builder.env("LEASE_COOLDOWN", "20ms").start()?;
    let pods = cluster.add_pods(1)?;
    cluster.assert_reachable(&pods)?;
    // One connection in each direction. The sockets keep the deleted pod's namespace alive, but it
    // has no interface any more.
    let mut sockets = Vec::new();
    for (client, server) in [(&pods[0], &pods[1]), (&pods[1], &pods[0])] {
        let to = SocketAddr::new(server.address(), 8080);
        let listener = server.netns().run(|| TcpListener::bind(to))??;
        sockets.push((
            client.netns().run(|| TcpStream::connect_timeout(&to, WAIT_TIMEOUT))??,
            listener,
        ));
    }
    let (address, opened) = (pods[1].address(), Instant::now());
    let names_of_address = || -> Result<Vec<bool>> {
        let flows = list_flows(cluster.node(1), &["--all"])?.flows.into_iter();
        let ends =
            flows.filter(|flow| flow.protocol == "tcp").flat_map(|flow| [flow.from, flow.to]);
        Ok(ends.filter(|end| end.address == Some(address)).map(|end| end.name.is_some()).collect())
    };
    assert_eq!(names_of_address()?, [true, true]);
    pods[1].detach()?;
    wait_until(
        "the clock tolerance to pass",
        WAIT_TIMEOUT,
        || Ok(opened.elapsed().as_secs() >= 2),
    )?;
    let mut successor = cluster.node(2).add_pod()?;
    for _ in 0..32 {
        if successor.address() == address {
            break;
        }
        successor.detach()?;
        successor = cluster.node(2).add_pod()?;
    }
    ensure!(successor.address() == address, "{address} is not reused");
    wait_until("the stale connections to have no name", WAIT_TIMEOUT, || {
        Ok(names_of_address()? == [false, false])
    })?;
    let to = SocketAddr::new(pods[0].address(), 8080);
    let _new = successor.netns().run(|| TcpStream::connect_timeout(&to, WAIT_TIMEOUT))??;
    wait_until("only the new connection to have a name", WAIT_TIMEOUT, || {
        let mut named = names_of_address()?;
        named.sort_unstable();
        Ok(named == [false, true])
    })
    .map(drop)
}

#[test]
fn the_probes_of_agent_test_are_not_listed() -> Result {
    let cluster = Cluster::builder().nodes(2).start()?;
    let _pods = cluster.add_pods(1)?;
    for node in cluster.nodes() {
        wait_until("the nodes to know each other's overlay address", WAIT_TIMEOUT, || {
            Ok(node.status()?.mesh.members.iter().any(|member| !member.overlay.is_empty()))
        })?;
    }
    let node = cluster.node(1);
    wait_until("`agent test` to pass", WAIT_TIMEOUT, || {
        Ok(node.netns().run(|| node.spec().command().arg("test").output())??.status.success())
    })?;
    let flows = list_flows(node, &["--all"])?.flows;
    ensure!(flows.is_empty(), "{flows:?}");
    Ok(())
}

#[test]
fn byte_counts_match_the_transfer_in_both_families() -> Result {
    const BYTES: u64 = 5_000_000;
    for range in ["10.32.0.0/16", "fd00:32::/64"] {
        let cluster = Cluster::builder().nodes(2).range(range).start()?;
        let pods = cluster.add_pods(1)?;
        cluster.assert_reachable(&pods)?;
        stream::bulk(&pods[0], &pods[1], BYTES as usize)?;
        let flows = list_flows(cluster.node(2), &["--all"])?.flows;
        let tcp: Vec<_> = flows.iter().filter(|flow| flow.protocol == "tcp").collect();
        ensure!(tcp.len() == 1 && tcp[0].from.address == Some(pods[0].address()), "{flows:?}");
        // The count includes headers and retransmissions.
        let [sent, received] = tcp[0].bytes;
        ensure!((BYTES..BYTES * 2).contains(&sent) && received < BYTES / 10, "{tcp:?}");
        ensure!(flows.iter().any(|flow| flow.protocol.starts_with("icmp")), "{flows:?}");
    }
    Ok(())
}

/// Starts one node with 50,000 conntrack entries, to 1,000 ports.
pub(super) fn start_with_many_connections() -> Result<(Cluster, Vec<Pod>)> {
    let cluster = Cluster::builder().nodes(1).start()?;
    let pods = cluster.add_pods(2)?;
    cluster.assert_reachable(&pods)?;
    cluster.node(1).exec(&["sysctl", "-w", "net.netfilter.nf_conntrack_udp_timeout=900"])?;
    for client in 0..50 {
        let socket = pods[0].netns().run(|| UdpSocket::bind(("0.0.0.0", 20_000 + client)))??;
        for port in 10_000..11_000 {
            socket.send_to(b"x", (pods[1].address(), port))?;
        }
    }
    Ok((cluster, pods))
}

#[test]
fn fifty_thousand_connections_are_listed() -> Result {
    let (cluster, _pods) = start_with_many_connections()?;
    let (node, start) = (cluster.node(1), Instant::now());
    let before = node.agent()?.rss_kib().context("no memory statistics")?;
    let flows = list_flows(node, &["--limit", "2000"])?.flows;
    let (elapsed, peak) =
        (start.elapsed(), node.agent()?.peak_kib().context("no memory statistics")?);
    println!("50,000 connections: {elapsed:.2?}, {:.1} MiB more", (peak - before) as f64 / 1024.0);
    let udp: Vec<_> = flows.iter().filter(|flow| flow.protocol == "udp").collect();
    assert_eq!(udp.len(), 1000);
    ensure!(udp.iter().all(|flow| flow.connections == 50 && flow.bytes == [50 * 29, 0]));
    Ok(())
}
