//! Nodes with fully qualified names, in the web UI and in commands.

use anyhow::ensure;
use weft_proto::api::flows::Flows;
use weft_tests::browser::Browser;
use weft_tests::{Cluster, Result};

use super::UiProcess;
use crate::diagnose::wait_for_output;

/// Returns true if the first element that matches `selector` is wider than its box.
fn overflows(page: &mut Browser, selector: &str) -> Result<bool> {
    let check = "(it => it.scrollWidth > it.clientWidth)";
    Ok(page.eval(&format!("{check}(document.querySelector('{selector}'))"))? == true)
}

#[test]
fn the_domain_is_left_out_and_the_matrix_fits() -> Result {
    let mut cluster = Cluster::builder().nodes(5).stopped().start()?;
    for number in 1..=5 {
        let node = cluster.node_mut(number);
        node.spec_mut().name = format!("k8s-worker-0{number}.fra1.example.internal");
        node.start()?;
    }
    cluster.wait_ready()?;
    let ui = UiProcess::start(cluster.node(1))?;
    let mut page = ui.browser()?;
    page.wait_text("#summary", &["Cluster ", " · 5 nodes", "seen from k8s-worker-01"])?;
    page.click("nav a", "Matrix")?;
    page.wait_text(".matrix", &["k8s-worker-05", " ms, 0% loss"])?;
    ensure!(!page.texts(".matrix")?[0].contains("fra1"));
    ensure!(!overflows(&mut page, ".scroll")?, "the matrix does not fit a desktop");
    page.set_screen(390, 700, "light")?;
    page.wait_text(".matrix.dense", &["k8s-worker-05"])?;
    ensure!(!overflows(&mut page, ".scroll")?, "the matrix does not fit a phone");
    page.click(".matrix a", "k8s-worker-02")?;
    page.wait_text("h2", &["Node k8s-worker-02.fra1.example.internal"])?;

    let node = cluster.node(1);
    node.request("GET", "/v1/flows?node=k8s-worker-02", b"")?.json::<Flows>()?;
    let mut test = node.spec().command();
    test.args(["test", "k8s-worker-01", "k8s-worker-02.fra1"]);
    let output = node.netns().run(|| test.output())??;
    ensure!(String::from_utf8_lossy(&output.stdout).contains("2 agents answered"), "{output:?}");
    wait_for_output(node, "rmpeer k8s-worker-02 --force --dry-run", 0, &["would be removed"])?;
    wait_for_output(node, "rmpeer k8s-worker-0 --force --dry-run", 1, &["no node `k8s-worker-0`"])
}

#[test]
fn a_denial_is_visible_on_a_phone() -> Result {
    let lab = super::start_shop_lab(|builder| builder)?;
    let ui = UiProcess::start(lab.cluster.node(1))?;
    let mut page = ui.browser()?;
    page.set_screen(360, 700, "light")?;
    page.click("nav a", "Flows")?;
    super::try_denied_connection(&lab)?;
    page.wait_text("[aria-label=Flows] tr", &["test/curl", "denied", "shop/only-web"])?;
    ensure!(!overflows(&mut page, "[aria-label=Flows]")?, "the flows do not fit");
    Ok(())
}
