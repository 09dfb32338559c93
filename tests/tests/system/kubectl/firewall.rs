//! `kubectl weft firewall apply` after a change that cuts off the API server.

use anyhow::ensure;
use weft_tests::Result;

use super::streams::cluster_with_agent;

#[test]
fn the_last_line_says_that_the_nodes_revert_an_unconfirmed_change() -> Result {
    let agent = r#"case "$*" in *confirm*) echo "dial tcp: i/o timeout" >&2; exit 1 ;; esac"#;
    let cluster = cluster_with_agent(agent)?;
    let (code, text) = cluster.weft(&["firewall", "apply", "--force", "--probation", "45s"])?;
    ensure!(code == Some(1) && text.contains("i/o timeout"), "{code:?}: {text}");
    ensure!(text.ends_with("the nodes revert it within 45s"), "{text}");
    Ok(())
}
