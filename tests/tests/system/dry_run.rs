//! `--dry-run` runs the checks of an irreversible command, and changes nothing.

use anyhow::ensure;
use weft_tests::{Cluster, Result};

use crate::diagnose::wait_for_output;

#[test]
fn dry_runs_predict_the_result_and_change_nothing() -> Result {
    let mut cluster = Cluster::builder().nodes(2).range("10.32.0.0/22").start()?;
    let pods = cluster.add_pods(1)?;
    cluster.assert_reachable(&pods)?;
    let node = cluster.node(1);
    let underlay = ipnet::IpNet::new(node.plan.address, 24)?.trunc();
    for (line, code, expected) in [
        ("grow 10.64.0.0/16", 0, "would become part"),
        ("grow 10.64.0.0/16 -o json", 0, r#""dry_run":true"#),
        ("grow 10.32.0.0/24", 1, "already a part"),
        (&format!("grow {underlay}"), 1, "overlaps"),
        ("grow nonsense", 1, "expected a CIDR"),
        ("rmpeer n2", 1, "n2 is alive"),
        ("rmpeer n1 --force", 1, "is this node"),
        ("rmpeer n2 --force", 0, "n2 would be removed"),
        ("recover --yes -o json", 1, r#""done":false"#),
    ] {
        wait_for_output(node, &format!("{line} --dry-run"), code, &[expected])?;
    }
    // This would be rejected if the dry run had added the wider range.
    wait_for_output(node, "grow 10.64.0.0/17", 0, &["is now part"])?;
    ensure!(!node.log().contains("node removed"));

    cluster.node_mut(2).kill9()?;
    let run_dir = cluster.node(2).spec().run_dir();
    let expected = ["would remove the interface of the pod", &run_dir.to_string_lossy()];
    wait_for_output(cluster.node(2), "cleanup --dry-run", 0, &expected)?;
    ensure!(run_dir.exists() && cluster.node(2).veths()?.len() == 1);
    Ok(())
}
