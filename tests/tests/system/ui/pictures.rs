//! The pictures of docs/ui.md: `make pictures`.

use weft_tests::browser::Browser;
use weft_tests::{Result, manifest};

use super::{Ui, intrude, large, query_database, shop};
use crate::detours::{cut, wait_detour};

fn keep(page: &mut Browser, name: &str) -> Result {
    Ok(std::fs::write(manifest::path(&format!("docs/ui/{name}.png")), page.picture()?)?)
}

#[test]
#[ignore = "writes into docs: make pictures"]
fn of_the_manual() -> Result {
    let mut lab = shop(|builder| builder.nodes(6))?;
    let stream = query_database(&lab)?;
    let ui = Ui::start(lab.cluster.node(1))?;
    let mut page = ui.browser()?;
    cut(&lab.cluster, &[(1, 3, "udp dport 6784")])?;
    let relay = wait_detour(&lab.cluster, 1, 3)?;
    let dead = if relay == 5 { 6 } else { 5 };
    lab.cluster.node_mut(dead).kill9()?;
    page.wait_text("[aria-label=Paths] tr", &["n1 n3 ↷", " 0 % lost"])?;
    page.wait_text("#summary", &["1 silent"])?;
    keep(&mut page, "map")?;
    page.screen(380, 760, "dark")?;
    keep(&mut page, "phone")?;
    page.screen(1100, 520, "dark")?;
    page.click("nav a", "Matrix")?;
    page.wait_text(".matrix", &["via"])?;
    keep(&mut page, "matrix")?;
    intrude(&lab)?;
    page.screen(1100, 760, "light")?;
    page.open(&format!("{}#node/n2", ui.url))?;
    page.wait_text("[aria-label=Pods]", &["refused"])?;
    page.wait_text("[aria-label=Flows]", &["refused", "shop/web"])?;
    keep(&mut page, "node")?;
    stream.stop()?;
    keep(&mut large::open()?.0, "large")
}
