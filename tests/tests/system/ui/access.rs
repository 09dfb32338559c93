//! Access control of the web UI and its API.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};

use anyhow::ensure;
use weft_proto::api::flows::Flows;
use weft_proto::api::network::Network;
use weft_tests::browser::Browser;
use weft_tests::{Cluster, Result, WAIT_TIMEOUT, wait_until};

use super::{UiProcess, get_without_token};

const STATUS_ADDR: &str = "127.0.0.1:6790";
const UI_PATHS: [&str; 5] =
    ["/ui", "/v1/network", "/v1/explain?reason=PeerDead", "/v1/node?name=n1", "/v1/flows"];

#[test]
fn the_status_address_serves_only_what_status_ui_allows() -> Result {
    let cluster = Cluster::builder()
        .env("STATUS_ADDR", STATUS_ADDR)
        .node_env(2, "STATUS_UI", "nodes")
        .node_env(3, "STATUS_UI", "all")
        .start()?;
    let status: SocketAddr = STATUS_ADDR.parse()?;
    let codes = |node: usize, address| -> Result<Vec<u16>> {
        let netns = cluster.node(node).netns();
        wait_until("the port", WAIT_TIMEOUT, || {
            get_without_token(&netns, address, "/metrics").map(|_| true)
        })?;
        UI_PATHS.iter().map(|path| Ok(get_without_token(&netns, address, path)?.code)).collect()
    };
    assert_eq!(codes(1, status)?, [403; 5]);
    assert_eq!(codes(2, status)?, [200, 200, 200, 403, 403]);
    assert_eq!(codes(3, status)?, [200; 5]);
    // The local API port without the token, and the metrics port.
    assert_eq!(codes(3, "127.0.0.1:6784".parse()?)?, [200, 200, 200, 403, 403]);
    assert_eq!(codes(3, "127.0.0.1:6782".parse()?)?, [404; 5]);
    ensure!(
        !get_without_token(&cluster.node(3).netns(), status, "/metrics")?
            .text()
            .contains("weft_flow_")
    );

    for path in ["/v1/map", "/v1/policy/suggestion?namespace=shop"] {
        for address in [status, "127.0.0.1:6784".parse()?] {
            assert_eq!(
                get_without_token(&cluster.node(2).netns(), address, path)?.code,
                403,
                "{path}"
            );
        }
    }

    // DNS rebinding: a page from another site whose host name resolves to this address.
    let mut stream = cluster.node(3).netns().run(|| TcpStream::connect(status))??;
    stream
        .write_all(b"GET /v1/flows HTTP/1.1\r\nHost: other.example\r\nConnection: close\r\n\r\n")?;
    let mut response = String::new();
    stream.read_to_string(&mut response)?;
    ensure!(response.starts_with("HTTP/1.1 403"), "{response}");

    let mut page = Browser::start(&cluster.node(2).netns())?;
    page.open(&format!("http://{STATUS_ADDR}/ui"))?;
    page.click("[aria-label=Nodes] a", "n1")?;
    page.wait_text("section", &["Pods", "not shown on this address (STATUS_UI=nodes)"])?;
    page.wait_text("[aria-label=Paths] tr", &["n1 n2"])?;
    page.click("nav a", "Workloads")?;
    page.wait_text("main", &["map is not available", "STATUS_UI=nodes"]).map(drop)
}

#[test]
fn agent_ui_proxies_only_ui_requests_and_exits_on_eof() -> Result {
    let cluster = Cluster::builder().nodes(1).start()?;
    let mut ui = UiProcess::start(cluster.node(1))?;
    for path in UI_PATHS {
        assert_eq!(ui.get(path)?.code, 200, "{path}");
        assert_eq!(
            get_without_token(&ui.netns, ui.address_and_key()?.0, path)?.code,
            404,
            "{path} without the key"
        );
    }
    ensure!(ui.get("/ui")?.head.contains("default-src 'none'"));
    for (path, code, words) in [
        ("/v1/config", 404, "agent ui"),
        ("/v1/node?name=n9", 404, "no node `n9`"),
        ("/v1/flows?limit=0", 400, "limit:"),
    ] {
        let response = ui.get(path)?;
        ensure!(
            response.code == code && response.text().contains(words),
            "{path}: {}",
            response.text()
        );
    }
    drop(ui.process.stdin.take());
    wait_until("`agent ui` to exit", WAIT_TIMEOUT, || {
        Ok(ui.process.try_wait()?.is_some_and(|end| end.success()))
    })?;
    Ok(())
}

#[test]
fn without_a_cluster_key_peers_reveal_neither_pods_nor_flows() -> Result {
    let cluster = Cluster::builder().nodes(2).env("PASSWORD", "").start()?;
    cluster.assert_reachable(&cluster.add_pods(1)?)?;
    let ui = UiProcess::start(cluster.node(1))?;
    for path in ["/v1/node?name=n2", "/v1/flows?node=n2"] {
        let body = ui.get(path)?.text();
        ensure!(body.starts_with("n2: it has no cluster key"), "{path}: {body}");
    }
    let Flows { flows, notes, .. } = ui.get("/v1/flows?all=true")?.json()?;
    ensure!(notes.len() == 2 && notes.iter().all(|it| it.contains("cluster key")), "{notes:?}");
    ensure!(!flows.is_empty() && flows.iter().all(|flow| flow.node == "n1"), "{flows:?}");

    assert_eq!(ui.get("/v1/node?name=n1")?.code, 200);
    wait_until("both nodes and their paths on the map", WAIT_TIMEOUT, || {
        let nodes = ui.get("/v1/network")?.json::<Network>()?.nodes;
        Ok(nodes.iter().filter(|node| !node.silent && node.paths.len() == 1).count() == 2)
    })?;
    let mut page = ui.browser()?;
    page.click("[aria-label=Nodes] a", "n2")?;
    page.wait_text("section", &["Pods", "it has no cluster key"])?;
    page.wait_text("[aria-label=Paths] tr", &["n2 n1"]).map(drop)
}
