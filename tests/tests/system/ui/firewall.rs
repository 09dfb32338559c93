//! The node firewall's verdicts in the Flows view.

use weft_tests::{Cluster, Result};

use super::UiProcess;
use crate::firewall::lab::{wait_filtered, wait_open};

#[test]
fn denied_and_audited_flows_have_their_own_verdicts() -> Result {
    let cluster = Cluster::builder().nodes(1).firewall().start()?;
    let (outside, node) = (cluster.underlay(), cluster.node(1).plan.address);
    let ui = UiProcess::start(cluster.node(1))?;
    let mut page = ui.browser()?;
    page.click("nav a", "Flows")?;
    wait_filtered(&outside, (node, 9100).into())?;
    page.wait_text("#view tr", &["9100", "denied", "node firewall"])?;

    let file = cluster.firewall_file();
    std::fs::write(&file, std::fs::read_to_string(&file)?.replace("Enforce", "Audit"))?;
    wait_open(&outside, (node, 9200).into())?;
    page.wait_text("#view tr", &["9200", "audited", "node firewall"]).map(drop)
}
