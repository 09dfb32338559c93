//! Changes in a cluster appear in the web UI without a reload.

use anyhow::ensure;
use serde_json::json;
use weft_proto::api::flows::Flows;
use weft_proto::api::network::Network;
use weft_tests::previous_cni::{self, PreviousCni};
use weft_tests::{Cluster, Result, WAIT_TIMEOUT, wait_until};

use super::{UiProcess, query_database, start_shop_lab, try_denied_connection};
use crate::datapath::wait_paths_healthy;
use crate::detours::{drop_between, wait_detour};

const PATH_ROWS: &str = "[aria-label=Paths] tr";
const FLOW_ROWS: &str = "[aria-label=Flows] tr";
/// Selector of the matrix cell for the path from n1 to n2.
const N1_TO_N2_CELL: &str = ".matrix tbody tr:nth-child(1) td:nth-child(3)";

#[test]
fn shows_a_failed_tunnel_and_a_dead_node() -> Result {
    let mut cluster = Cluster::builder().nodes(4).start()?;
    cluster.add_pods(1)?;
    wait_paths_healthy(&cluster, &[1, 2, 3, 4], false)?;
    // Serve the UI from a node that is not on the failing path.
    let ui = UiProcess::start(cluster.node(3))?;
    let mut page = ui.browser()?;
    page.wait_text("#summary", &["4 nodes", "seen from n3"])?;
    page.click("nav a", "Matrix")?;
    page.wait_text(N1_TO_N2_CELL, &["OK", " ms, 0% loss"])?;

    // The relays are cut off too. Otherwise a detour may replace `failing` between two updates.
    let cuts = [1, 3, 4].map(|from| (from, 2, "udp dport 6784"));
    drop_between(&cluster, &cuts)?;
    let seen = wait_until("the cell to change", WAIT_TIMEOUT, || {
        Ok(!page.texts(N1_TO_N2_CELL)?[0].contains("OK"))
    })?;
    let failing = seen + page.wait_text(N1_TO_N2_CELL, &["✕ failing"])?;
    println!("a tunnel fails: loss after {seen:.1?}, `failing` after {failing:.1?}");
    drop_between(&cluster, &cuts[..1])?;
    let via = format!("via n{}", wait_detour(&cluster, 1, 2)?);
    println!("a detour: {:.1?}", page.wait_text(N1_TO_N2_CELL, &[&via])?);
    page.click("nav a", "Nodes")?;
    page.wait_text(PATH_ROWS, &["n1 n2", &via])?;

    cluster.node_mut(4).kill9()?;
    println!("a node dies: {:.1?}", page.wait_text("[aria-label=Nodes] tr", &["n4 ✕ silent"])?);
    page.click("nav a", "Conditions")?;
    page.wait_text("article:first-of-type", &["AgentSilent", "n4", "What to do:"])?;
    page.click("summary", "What it means")?;
    page.wait_text("details[open] pre", &["agent"])?;
    // The explanation stays open while the page updates.
    page.wait_text("article", &["note Detour"])?;
    cluster.node_mut(4).start()?;
    wait_until("n4 to be back", WAIT_TIMEOUT, || {
        Ok(!page.texts("#summary")?[0].contains("silent"))
    })?;

    // The page reports when it gets no updates, and recovers by itself.
    cluster.node_mut(3).kill9()?;
    page.wait_text("#trouble", &["Update failed", "does not answer"])?;
    cluster.node_mut(3).start()?;
    wait_until("updates to resume", WAIT_TIMEOUT, || Ok(page.texts("#trouble")? == [""])).map(drop)
}

#[test]
fn shows_a_policy_denial() -> Result {
    let mut lab = start_shop_lab(|builder| builder)?;
    let stream = query_database(&lab)?;
    let ui = UiProcess::start(lab.cluster.node(1))?;
    let mut page = ui.browser()?;
    page.click("nav a", "Flows")?;
    page.wait_text(
        FLOW_ROWS,
        &["shop/web", "shop/db", "5432/tcp", "shop/postgres", "1 open", "kB/s"],
    )?;
    try_denied_connection(&lab)?;
    let denial = ["test/curl", "shop/db", "denied", "NetworkPolicy shop/only-web"];
    println!("a policy denies: {:.1?}", page.wait_text(FLOW_ROWS, &denial)?);

    page.click("[aria-label=Flows] a", "n2")?;
    page.wait_text("[aria-label=Pods] tr", &["shop/db", "isolated", "denied", "shop/only-web"])?;
    page.wait_text(FLOW_ROWS, &denial)?;
    page.click("nav a", "Flows")?;
    page.wait_text("h2", &["Cluster flows"])?;
    for (filters, client) in [
        ("namespace=test", "test/curl"),
        ("verdict=allowed", "shop/web"),
        ("verdict=denied&port=5432/tcp", "test/curl"),
        ("verdict=allowed&namespace=shop", "shop/web"),
    ] {
        page.open(&format!("{}#flows?{filters}", ui.url))?;
        wait_until(filters, WAIT_TIMEOUT, || {
            let rows = page.texts("[aria-label=Flows] tbody tr")?;
            Ok(rows.len() == 1 && rows[0].contains(client))
        })?;
    }
    for (port, expected) in [("53", "No flows"), ("dns", "port: expected")] {
        page.click("#flow-filters [name=port]", "")?;
        page.eval("document.activeElement.select()")?;
        page.call("Input.insertText", json!({ "text": port }))?;
        page.press("Enter")?;
        page.wait_text("#view", &[expected])?;
    }
    assert_eq!(page.eval("location.hash")?, "#flows?verdict=allowed&namespace=shop&port=dns");
    page.click("nav a", "Flows")?;
    page.wait_text(FLOW_ROWS, &denial)?;
    page.search("shop/we")?;
    wait_until("only the flow of that pod", WAIT_TIMEOUT, || {
        let rows = page.texts("[aria-label=Flows] tbody tr")?;
        Ok(rows.len() == 1 && rows[0].contains("shop/web"))
    })?;

    // The runtime passes on any pod name, so the UI must escape markup.
    let markup = "<img/src=x><b>bold</b>";
    lab.attach("test", markup, 3, "")?;
    page.open(&format!("{}#node/n3", ui.url))?;
    page.wait_text("[aria-label=Pods] tr", &[markup])?;
    ensure!(page.texts("main img, main td b")?.is_empty());

    // The web UI still shows a dead node's address and pods.
    let address = lab.cluster.node(2).status()?.node.underlay[0].to_string();
    lab.cluster.node_mut(2).kill9()?;
    page.open(&format!("{}#node/n2", ui.url))?;
    let pod_address = lab.pods["shop/db"].address.to_string();
    page.wait_text("[aria-label=Pods] tr", &["shop/db", &pod_address, "unknown"])?;
    page.wait_text("#view", &[&address, "The API server lists these pods"])?;
    assert_eq!(ui.get("/v1/node?name=n2")?.code, 503);
    stream.stop().map(drop)
}

#[test]
fn shows_a_full_range_on_a_phone_screen_with_keyboard_navigation() -> Result {
    let cluster = Cluster::builder().nodes(2).range("10.32.1.0/29").start()?;
    let ui = UiProcess::start(cluster.node(1))?;
    let mut page = ui.browser()?;
    page.set_screen(360, 700, "dark")?;
    // Tab past the pause button to the fourth view.
    ["Tab", "Tab", "Tab", "Tab", "Tab", "Enter"].into_iter().try_for_each(|key| page.press(key))?;
    page.wait_text("main", &["10.32.1.0/29", "2 of 6 addresses in use"])?;
    let _pods = (0..4).map(|_| cluster.node(2).add_pod()).collect::<Result<Vec<_>>>()?;
    println!(
        "a range fills up: {:.1?}",
        page.wait_text("main", &["6 of 6 addresses in use ◆ full"])?
    );
    page.wait_text("[aria-label=Owners] tr", &["n2 5 of", "10.32.1."])?;
    ["Tab", "Enter"].into_iter().try_for_each(|key| page.press(key))?;
    page.wait_text("article", &["AddressesLow", "agent grow"])?;

    for view in ["conditions", "matrix", "addresses", "flows", "node/n2", "map"] {
        page.open(&format!("{}#{view}", ui.url))?;
        wait_until(view, WAIT_TIMEOUT, || Ok(!page.texts("#view")?[0].contains("Loading…")))?;
        let width = page.eval("document.documentElement.scrollWidth")?;
        ensure!(width.as_u64() <= Some(360), "{view} is {width} pixels wide");
    }
    wait_until("the map to have the focus", WAIT_TIMEOUT, || {
        page.press("Tab")?;
        Ok(page.eval("document.activeElement.id")? == json!("canvas"))
    })?;
    ["ArrowRight", "ArrowRight", "Enter"].into_iter().try_for_each(|key| page.press(key))?;
    page.wait_text("h2", &["Node n2"])?;
    page.wait_text("main", &["Not measuring: this node has no free pod address"]).map(drop)
}

#[test]
fn a_node_shows_the_results_of_its_canary() -> Result {
    let cluster = Cluster::builder().nodes(1).start()?;
    let ui = UiProcess::start(cluster.node(1))?;
    let mut page = ui.browser()?;
    page.open(&format!("{}#node/n1", ui.url))?;
    page.wait_text("[aria-label=Canary] tr", &["local", "TCP over IPv4", "verified"]).map(drop)
}

/// Like an agent of the previous version, such a node does not support the web UI's requests.
#[test]
fn a_node_that_waits_for_a_takeover_shows_its_conditions() -> Result {
    let network = PreviousCni::Flannel;
    let builder = Cluster::builder().nodes(2).range(network.range()).kubernetes();
    let mut cluster =
        builder.node_env(1, "TAKEOVER", "on").node_env(2, "TAKEOVER", "wait").stopped().start()?;
    let _old = previous_cni::set_up(&mut cluster, network, 1)?;
    (1..=2).try_for_each(|number| cluster.node_mut(number).start())?;
    cluster.node_mut(1).wait_ready(WAIT_TIMEOUT)?;
    let ui = UiProcess::start(cluster.node(1))?;
    wait_until("n2's own conditions", WAIT_TIMEOUT, || {
        let own: Vec<_> =
            cluster.node(2).status()?.conditions.into_iter().map(|it| it.reason).collect();
        let nodes = ui.get("/v1/network")?.json::<Network>()?.nodes;
        let shown =
            nodes.iter().any(|node| node.name == "n2" && !node.silent && node.reasons == own);
        ensure!(shown && !own.is_empty(), "{own:?}, but {nodes:?}");
        Ok(true)
    })?;
    let notes = ui.get("/v1/flows?all=true")?.json::<Flows>()?.notes;
    ensure!(
        notes.iter().any(|note| note.starts_with("n2: its agent runs an older version")),
        "{notes:?}"
    );
    Ok(())
}
