//! Tests the web UI with synthetic data for 5,000 nodes.

use std::io::{BufRead, BufReader, Write};
use std::net::{Ipv4Addr, TcpListener, TcpStream};
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use ipnet::IpNet;
use weft_proto::api::network::{AddressUse, Finding, Network, NetworkNode, Path, PathState};
use weft_proto::api::{Condition, Health, Reason};
use weft_tests::browser::Browser;
use weft_tests::{Cluster, Result};

const NODE_COUNT: u32 = 5000;
/// Interval between updates, as from a real agent in a cluster of this size.
const UPDATE_INTERVAL: Duration = Duration::from_secs(5);

fn synthetic_network() -> Result<Network> {
    let mut nodes = Vec::new();
    for n in 0..NODE_COUNT {
        let block = IpNet::new(Ipv4Addr::from(0x0a20_0000 + n * 128).into(), 25)?;
        let mut node = NetworkNode {
            name: format!("worker-{n}"),
            health: Some(Health::Ok),
            blocks: vec![block],
            addresses: 128,
            leases: u64::from(n * 7 % 110),
            ..NetworkNode::default()
        };
        if n % 997 == 500 {
            (node.health, node.silent) = (Some(Health::Degraded), true);
            node.reasons = vec![Reason::AgentSilent];
        } else if n % 211 == 100 {
            (node.health, node.reasons) = (Some(Health::Degraded), vec![Reason::DataPath]);
            let to = "worker-2560".to_owned();
            let (state, encrypted) = (PathState::Failing, Some(n != 100));
            node.paths = vec![Path { to, state, encrypted, ..Path::default() }];
        }
        nodes.push(node);
    }
    nodes.sort_by_key(|node| (std::cmp::Reverse(node.health), !node.silent));
    let finding = |reason: Reason| {
        let having: Vec<_> = nodes.iter().filter(|node| node.reasons.contains(&reason)).collect();
        let condition = Condition::new(Health::Degraded, reason.clone(), "made up", "");
        let examples =
            having.iter().take(5).map(|it| (it.name.clone(), condition.clone())).collect();
        Finding { health: Health::Degraded, reason, count: having.len(), examples }
    };
    Ok(Network {
        seen_from: "worker-0".to_owned(),
        health: Health::Degraded,
        findings: [Reason::AgentSilent, Reason::DataPath].map(finding).into(),
        addresses: AddressUse {
            ranges: vec!["10.32.0.0/12".parse()?],
            usable: (1 << 20) - 2,
            leases: nodes.iter().map(|node| node.leases).sum(),
            ..AddressUse::default()
        },
        nodes,
        ..Network::default()
    })
}

/// Returns the status code and body for a request that is not about the nodes.
type Handler = dyn Fn(&str) -> (u16, String) + Send + Sync;

fn serve_request(stream: &TcpStream, network: &str, handler: &Handler) -> Result {
    let head: Vec<_> = BufReader::new(stream)
        .lines()
        .map_while(std::io::Result::ok)
        .take_while(|it| !it.is_empty())
        .collect();
    let path = head.first().and_then(|line| line.split(' ').nth(1)).context("no request")?;
    let (html, policy) = weft_api::page::page();
    let (code, kind, body) = match path {
        "/ui" => (200, "text/html", html),
        _ if path.starts_with("/v1/network") => (200, "application/json", network.to_owned()),
        _ => {
            let (code, body) = handler(path);
            (code, "text/plain", body)
        }
    };
    if path.contains("after=") {
        std::thread::sleep(UPDATE_INTERVAL);
    }
    let head =
        format!("HTTP/1.0 {code} \r\nContent-Type: {kind}\r\nContent-Security-Policy: {policy}");
    Ok((&mut &*stream).write_all(format!("{head}\r\n\r\n{body}").as_bytes())?)
}

/// Serves the web UI with fixed data in the namespace of a cluster's only node. Returns its URL.
pub(super) fn serve_network(network: &Network) -> Result<(String, Cluster)> {
    serve_with_handler(network, Arc::new(|_| (404, "not made up".to_owned())))
}

/// Like [`serve_network`], with a handler for all other requests.
pub(super) fn serve_with_handler(
    network: &Network,
    handler: Arc<Handler>,
) -> Result<(String, Cluster)> {
    let cluster = Cluster::builder().nodes(1).stopped().start()?;
    let netns = cluster.node(1).netns();
    let listener = netns.run(|| TcpListener::bind("127.0.0.1:0"))??;
    let url = format!("http://{}/ui", listener.local_addr()?);
    let network: Arc<str> = serde_json::to_string(network)?.into();
    std::thread::spawn(move || {
        for stream in listener.incoming().map_while(std::io::Result::ok) {
            let (network, handler) = (Arc::clone(&network), Arc::clone(&handler));
            std::thread::spawn(move || serve_request(&stream, &network, &*handler));
        }
    });
    Ok((url, cluster))
}

/// Opens the web UI in a browser. Also returns the cluster, whose network namespace the browser and
/// the fake server use.
pub(super) fn open_synthetic_ui() -> Result<(Browser, Cluster)> {
    let (url, cluster) = serve_network(&synthetic_network()?)?;
    let mut page = Browser::start(&cluster.node(1).netns())?;
    page.open(&url)?;
    page.wait_text("#summary", &["5,000 nodes", "5 silent", "24 paths failing"])?;
    page.wait_text("nav [aria-current]", &["Nodes"])?;
    Ok((page, cluster))
}

#[test]
fn five_thousand_nodes_stay_readable() -> Result {
    const FRAME_COUNT: u32 = 90;
    const CANVAS_SNAPSHOT_JS: &str =
        "new Promise(done => requestAnimationFrame(() => done(canvas.toDataURL())))";
    let (mut page, _cluster) = open_synthetic_ui()?;
    let whole = page.eval(CANVAS_SNAPSHOT_JS)?;
    let first = page.eval("performance.getEntriesByName('drawn')[0].startTime")?;
    println!("first frame after {:.0} ms", first.as_f64().context("nothing was drawn")?);
    page.wait_text("[aria-label=Nodes] tbody tr:first-child", &["worker-500 ✕ silent"])?;
    page.wait_text("#summary", &["1 path not encrypted"])?;
    page.wait_text("[aria-label=Paths] tr", &["worker-100 worker-2560 ✕ failing not encrypted"])?;

    // A low zoom level is the worst case: nearly all nodes are redrawn in each frame.
    page.click("#zoom-in", "+")?;
    let zoomed = page.eval(CANVAS_SNAPSHOT_JS)?;
    page.mouse("mousePressed", (500.0, 300.0))?;
    page.mouse("mouseMoved", (560.0, 320.0))?;
    page.mouse("mouseReleased", (560.0, 320.0))?;
    ensure!(
        whole != zoomed && zoomed != page.eval(CANVAS_SNAPSHOT_JS)?,
        "the map must zoom and pan"
    );
    let start = Instant::now();
    page.eval(&format!(
        "(async () => {{ for (let n = 0; n < {FRAME_COUNT}; n++) {{
            canvas.dispatchEvent(new PointerEvent('pointermove', {{ buttons: 1, movementX: n % 20 < 10 ? 5 : -5 }}));
            await new Promise(requestAnimationFrame);
        }} }})()"
    ))?;
    println!(
        "the map pans at {:.0} frames per second",
        f64::from(FRAME_COUNT) / start.elapsed().as_secs_f64()
    );
    page.click_at((500.0, 300.0))?;
    page.wait_text("h2", &["Node worker-"])?;

    page.click("nav a", "Matrix")?;
    page.wait_text("main", &["32 of 5,000"])?;
    assert_eq!(page.texts(".matrix td .failing")?.len(), 24);
    page.click("nav a", "Conditions")?;
    page.wait_text("article", &["DataPath", "and 19 more"])?;
    page.click("nav a", "Addresses")?;
    page.wait_text("main", &["Block owners", "100 of 5,000"])?;
    page.search("worker-4999")?;
    page.wait_text("[aria-label=Owners] tr", &["worker-4999", "10.41.195.128/25"]).map(drop)
}
