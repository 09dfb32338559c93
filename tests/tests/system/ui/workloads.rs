//! Tests the workload map in a browser.

use std::sync::Arc;

use anyhow::{Context, ensure};
use serde_json::json;
use weft_map::MapQuery;
use weft_proto::api::Health;
use weft_proto::api::network::{Network, NetworkNode};
use weft_proto::api::workloads::WorkloadGraph;
use weft_testkit::TempDir;
use weft_tests::browser::Browser;
use weft_tests::{Cluster, Result, WAIT_TIMEOUT, wait_until};

use super::{
    UiProcess, large, query_database, sample_workloads, start_shop_lab, try_denied_connection,
};

const MARKUP: &str = "<img src=x>\"&amp;";

fn respond(graph: Option<&WorkloadGraph>, path: &str) -> (u16, String) {
    if path == "/v1/policy/suggestion?namespace=shop" {
        return (
            200,
            json!({ "yaml": "kind: NetworkPolicy\n", "complete": true, "warnings": [MARKUP] })
                .to_string(),
        );
    }
    let Some(query) = path.strip_prefix("/v1/map?") else { return (404, "no such data".into()) };
    let parameters: Vec<_> = (query.split('&').filter_map(|pair| pair.split_once('=')))
        .map(|(name, value)| {
            (name.to_owned(), value.replace("%2F", "/").replace("%3D", "=").replace("%2C", ","))
        })
        .collect();
    match MapQuery::parse(&parameters) {
        Ok(query) => (200, json!(graph.map(|graph| weft_map::render(graph, &query))).to_string()),
        Err(message) => (400, message),
    }
}

/// Opens the web UI of a fake agent. Without a graph, its flow history is off.
pub(super) fn open_map(graph: Option<WorkloadGraph>) -> Result<(Browser, Cluster)> {
    let node = |number| NetworkNode {
        name: format!("worker-{number}"),
        health: Some(Health::Ok),
        ..NetworkNode::default()
    };
    let nodes = (1..=6).map(node).collect();
    let network =
        Network { seen_from: "worker-1".into(), health: Health::Ok, nodes, ..Network::default() };
    let (url, cluster) =
        large::serve_with_handler(&network, Arc::new(move |path| respond(graph.as_ref(), path)))?;
    let mut page = Browser::start(&cluster.node(1).netns())?;
    page.open(&url)?;
    page.wait_text("#summary", &["seen from"])?;
    Ok((page, cluster))
}

fn wait_cards(page: &mut Browser, expected: &[&str]) -> Result {
    wait_until(&format!("the cards {expected:?}"), WAIT_TIMEOUT, || {
        let mut names = page.texts("[aria-busy=false] .card b")?;
        names.sort();
        ensure!(names == expected, "{names:?}");
        Ok(true)
    })
    .map(drop)
}

fn type_filter(page: &mut Browser, name: &str, text: &str) -> Result {
    page.click(&format!("[name={name}]"), "")?;
    page.eval("document.activeElement.select()")?;
    page.call("Input.insertText", json!({ "text": text }))?;
    page.press("Enter")
}

fn reload(page: &mut Browser) -> Result {
    let url = page.eval("location.href")?;
    page.open("about:blank")?;
    page.open(url.as_str().context("no URL")?)
}

/// Clicks the download button and returns the contents of the file.
fn download_shop_policies(page: &mut Browser) -> Result<String> {
    let downloads = TempDir::new();
    page.call(
        "Browser.setDownloadBehavior",
        json!({ "behavior": "allow", "downloadPath": *downloads }),
    )?;
    page.click("button", "Download policies")?;
    page.wait_text("#suggestion", &["Downloaded"])?;
    let file = downloads.join("shop-network-policies.yaml");
    wait_until("the download", WAIT_TIMEOUT, || Ok(file.metadata()?.len() > 0))?;
    Ok(std::fs::read_to_string(file)?)
}

#[test]
fn shows_the_flows_of_real_agents() -> Result {
    let lab = start_shop_lab(|builder| builder.env("FLOW_HISTORY", "on"))?;
    let stream = query_database(&lab)?;
    let ui = UiProcess::start(lab.cluster.node(3))?;
    let mut page = ui.browser()?;
    try_denied_connection(&lab)?;
    page.wait_text(".card", &["db", "◇ postgres", "✕"])?;
    page.click(".card", "curl")?;
    page.wait_text("#details li", &["5432/tcp", "test/curl → shop/db", "shop/only-web"])?;
    page.open(&format!("{}#workloads?namespace=shop&label=app%3Dweb&port=5432/tcp", ui.url))?;
    wait_cards(&mut page, &["db", "web"])?;
    let yaml = download_shop_policies(&mut page)?;
    ensure!(yaml.contains("kind: NetworkPolicy") && yaml.contains("5432"), "{yaml}");
    type_filter(&mut page, "port", "no port")?;
    page.wait_text("[role=alert]", &["port: expected", "`no port`"])?;
    stream.stop().map(drop)
}

#[test]
fn cards_and_links_show_details() -> Result {
    let (mut page, _cluster) = open_map(Some(sample_workloads::shop()))?;
    page.wait_text(".totals", &["11 workloads", "12 flows", "1 denied", "1 unanswered"])?;
    assert_eq!(page.texts("nav [aria-current]")?, ["Workloads"]);
    page.wait_text(".port", &["8080 4.2 MB/s"])?;
    page.click(".card", "catalog")?;
    page.wait_text("#details", &["Deployment in shop", "3 pods", "app=catalog", "no answer"])?;
    page.press("Escape")?;
    assert_eq!(page.texts("#details")?, [""]);
    // The focus is back on the card.
    page.press("Enter")?;
    page.click("#details a", "Show only")?;
    wait_cards(&mut page, &["catalog", "opensearch", "postgres", "storefront"])?;

    page.click("button", "Clear filters")?;
    page.set_screen(360, 700, "dark")?;
    page.click("#layout", "Map")?;
    page.click(".port", "✕ 3000")?;
    reload(&mut page)?;
    page.wait_text("#details", &["sales-report → ledger", "NetworkPolicy payments/ledger"])?;
    assert_eq!(page.eval("document.documentElement.scrollWidth <= innerWidth")?, true);
    page.click("#details button", "✕")?;
    let overflows = "(it => it.scrollWidth > it.clientWidth)(document.querySelector('#viewport'))";
    assert_eq!(page.eval(overflows)?, true);
    page.click("button", "Fit")?;
    assert_eq!(page.eval(overflows)?, false);
    Ok(())
}

/// Returns the text of the matching elements that are completely visible without scrolling.
fn visible_texts(page: &mut Browser, selector: &str) -> Result<Vec<String>> {
    let texts = page.eval(&format!(
        "{{ const view = document.querySelector('#viewport').getBoundingClientRect();
            [...document.querySelectorAll('{selector}')].filter((element) => {{
                const box = element.getBoundingClientRect();
                return box.left >= view.left && box.right <= view.right && box.top >= view.top &&
                    box.bottom <= Math.min(view.bottom, innerHeight);
            }}).map((element) => element.textContent) }}"
    ))?;
    Ok(serde_json::from_value(texts)?)
}

#[test]
fn the_first_view_of_a_monitored_cluster_shows_the_applications_and_the_denial() -> Result {
    let graph = sample_workloads::monitored_shop();
    let shop = graph.vertices.iter().filter(|vertex| vertex.namespace == "webshop-production");
    let names: Vec<_> = shop.map(|vertex| vertex.name.clone()).collect();
    let (mut page, _cluster) = open_map(Some(graph))?;
    for (width, height, denial) in [(1440, 900, ".port"), (390, 844, ".problem")] {
        page.set_screen(width, height, "light")?;
        reload(&mut page)?;
        page.wait_text(".totals", &["1 denied", "17 allowed scrapes folded away"])?;
        let visible = visible_texts(&mut page, ".card b")?;
        ensure!(names.iter().all(|name| visible.contains(name)), "{width}: {visible:?}");
        ensure!(visible_texts(&mut page, denial)?.iter().any(|text| text.contains('✕')));
        let cut = "[...document.querySelectorAll('.card b span')]
            .filter((line) => line.scrollWidth > line.clientWidth).map((line) => line.textContent)";
        assert_eq!(page.eval(cut)?, json!([]), "{width}");
    }
    page.click(".problem", "redis-cart")?;
    page.wait_text("#details", &["default/debug → webshop-production/redis-cart"])?;
    page.press("Escape")?;
    page.click(".folded a", "Show")?;
    page.wait_text(".card", &["kube-prometheus-stack-kube-state-metrics"]).map(drop)
}

/// Tests the harness, on which all other clicks depend.
#[test]
fn a_click_reaches_only_its_element_while_the_page_moves() -> Result {
    let (mut page, _cluster) = open_map(Some(sample_workloads::shop()))?;
    page.wait_text(".totals", &["12 flows"])?;
    page.eval(
        "window.clicks = [];
        addEventListener('click', ({ target }) => clicks.push(target.id));
        addEventListener('mousedown', () => document.body.style.paddingTop = '3rem')",
    )?;
    page.click("#pause", "Pause")?;
    assert_eq!(page.eval("clicks")?, json!(["pause"]));
    Ok(())
}

#[test]
fn hidden_cards_are_kept_in_the_url_and_their_problems_are_named() -> Result {
    let (mut page, _cluster) = open_map(Some(sample_workloads::shop()))?;
    page.click(".card", "sales-report")?;
    page.click("#details a", "Hide")?;
    page.wait_text(".hidden-items", &["CronJob analytics/sales-report", "1 denied"])?;
    page.click(".card", "checkout")?;
    page.click("#details a", "Hide its namespace")?;
    page.wait_text(".hidden-items", &["Namespace shop", "1 denied", "1 unanswered"])?;
    reload(&mut page)?;
    wait_cards(&mut page, &["203.0.113.40", "gateway", "ledger"])?;
    page.click(".chip", "sales-report")?;
    wait_cards(&mut page, &["203.0.113.40", "gateway", "ledger", "sales-report"])?;
    assert_eq!(page.eval("location.hash")?, "#workloads?hide=Namespace%2Fshop");
    Ok(())
}

#[test]
fn several_notes_are_folded() -> Result {
    let notes = vec!["n1 is missing".into(), "n2 is missing".into()];
    let (mut page, _cluster) = open_map(Some(WorkloadGraph { notes, ..sample_workloads::shop() }))?;
    page.click("#workload-summary summary", "The map is incomplete: 2 notes")?;
    page.wait_text("#workload-summary", &["n1 is missing", "n2 is missing"]).map(drop)
}

#[test]
fn a_lost_request_does_not_change_the_default_view() -> Result {
    let (mut page, _cluster) = open_map(Some(sample_workloads::shop()))?;
    page.call("Network.enable", json!({}))?;
    page.call("Network.setBlockedURLs", json!({ "urls": ["*/v1/*"] }))?;
    reload(&mut page)?;
    page.wait_text("#trouble", &["cannot be reached"])?;
    page.call("Network.setBlockedURLs", json!({ "urls": [] }))?;
    page.wait_text(".card", &["cart"]).map(drop)
}

#[test]
fn an_error_comes_without_setup_instructions() -> Result {
    let (url, cluster) = large::serve_network(&Network::default())?;
    let mut page = Browser::start(&cluster.node(1).netns())?;
    page.open(&format!("{url}#workloads"))?;
    page.wait_text("main", &["The workload map is not available", "not made up"])?;
    ensure!(!page.texts("main")?[0].contains("FLOW_HISTORY"));
    Ok(())
}

#[test]
fn filters_are_kept_in_the_url() -> Result {
    let (mut page, _cluster) = open_map(Some(sample_workloads::shop()))?;
    page.click(".totals a", "denied")?;
    wait_cards(&mut page, &["ledger", "sales-report"])?;
    page.eval("history.back()")?;
    page.wait_text(".totals", &["12 flows"])?;
    type_filter(&mut page, "label", "app=cart")?;
    page.click("label", "Show DNS")?;
    wait_cards(&mut page, &["cart", "coredns", "redis", "storefront"])?;
    type_filter(&mut page, "port", "redis")?;
    reload(&mut page)?;
    page.wait_text("[role=alert]", &["port: expected"])?;
    assert_eq!(page.eval("document.querySelector('[name=label]').value")?, "app=cart");
    type_filter(&mut page, "port", "6379")?;
    wait_cards(&mut page, &["cart", "redis"])?;
    page.search("nothing")?;
    page.wait_text("main", &["No recorded flows match"])?;
    assert_eq!(
        page.eval("location.hash")?,
        "#workloads?label=app%3Dcart&dns=show&port=6379&search=nothing"
    );
    Ok(())
}

#[test]
fn suggested_policies_are_downloaded() -> Result {
    let (mut page, _cluster) = open_map(Some(sample_workloads::shop()))?;
    page.wait_text(".card", &["cart"])?;
    page.click("button", "Download policies")?;
    page.wait_text("#suggestion", &["Choose a namespace"])?;
    // The namespace menu has the focus.
    page.press("s")?;
    page.wait_text(".totals", &["4 workloads"])?;
    assert_eq!(download_shop_policies(&mut page)?, "kind: NetworkPolicy\n");
    page.wait_text("#suggestion", &[MARKUP])?;
    page.click(".frame a", "data")?;
    page.wait_text(".totals", &["3 workloads"])?;
    page.click("button", "Download policies")?;
    page.wait_text("#suggestion", &["Cannot suggest policies: no such data"]).map(drop)
}

#[test]
fn markup_in_names_stays_text() -> Result {
    let mut graph = sample_workloads::shop();
    let vertex = &mut graph.vertices[1];
    [vertex.kind, vertex.namespace, vertex.name] = [MARKUP; 3].map(String::from);
    vertex.labels.insert(MARKUP.into(), MARKUP.into());
    [graph.edges[0].service, graph.edges[0].rule] = [MARKUP; 2].map(|text| Some(text.into()));
    graph.notes.push(MARKUP.into());
    let (mut page, _cluster) = open_map(Some(graph))?;
    page.click(".card", MARKUP)?;
    for selector in [".frame", "option", "#workload-summary", "aside h2", "aside code", "aside li"]
    {
        page.wait_text(selector, &[MARKUP])?;
    }
    ensure!(page.texts("img")?.is_empty());
    Ok(())
}

#[test]
fn without_a_history_the_nodes_come_first() -> Result {
    let (mut page, _cluster) = open_map(None)?;
    page.wait_text("nav [aria-current]", &["Nodes"])?;
    page.click("nav a", "Workloads")?;
    page.wait_text("main", &["Turn on", "FLOW_HISTORY=on"]).map(drop)
}

#[test]
fn five_hundred_workloads_stay_readable() -> Result {
    let (mut page, _cluster) = open_map(Some(sample_workloads::large()))?;
    page.wait_text(".totals", &["500 workloads", "5,000 flows", "6 denied", "did not fit"])?;
    wait_until("the first picture", WAIT_TIMEOUT, || {
        let time = page.eval("performance.getEntriesByName('workloads')[0]?.startTime")?;
        Ok(time.as_f64().inspect(|ms| println!("first picture after {ms:.0} ms")).is_some())
    })?;
    assert_eq!(page.texts(".card small")?, ["20 workloads"; 25]);
    assert_eq!(
        page.eval("document.querySelector('.card').getBoundingClientRect().width > 130")?,
        true
    );
    page.click(".card", "orders")?;
    page.click("#details a", "Expand")?;
    page.click(".card", "scheduler")?;
    assert_eq!(page.texts(".card:not(.collapsed)")?.len(), 20);
    page.click("#details a", "Show only")?;
    page.wait_text(".totals", &["orders/scheduler", "1 workload "])?;
    ensure!(!page.texts(".totals")?[0].contains("did not fit"));
    page.click("button", "Clear filters")?;
    page.click(".totals a", "6 denied")?;
    page.wait_text(".totals", &[" 6 flows"])?;
    assert_eq!(page.texts(".port[data-verdict=denied]")?.len(), 6);
    Ok(())
}
