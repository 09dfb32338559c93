//! Named networks, whose ledger commands earlier versions cannot execute.

use anyhow::ensure;
use weft_tests::cluster::READY_TIMEOUT;
use weft_tests::{Cluster, Result};

use crate::diagnose::wait_for_output;
use crate::upgrade::common::Versions;

#[test]
#[ignore = "needs the previous version's binaries: make test-upgrade"]
fn the_first_network_waits_for_the_last_upgrade_and_prevents_a_downgrade() -> Result {
    const CREATE: &str = "network create app --subnet 10.47.1.0/24";
    let Versions { old, new } = Versions::find()?;
    let mut cluster = Cluster::builder().nodes(2).stopped().start()?;
    cluster.node_mut(2).use_binaries(&old);
    (1..=2).try_for_each(|number| cluster.node_mut(number).start())?;
    cluster.wait_ready()?;
    wait_for_output(cluster.node(1), CREATE, 1, &["upgrade n2 first"])?;
    cluster.assert_reachable(&cluster.add_pods(1)?)?;

    cluster.node_mut(2).use_binaries(&new);
    cluster.node_mut(2).restart()?;
    wait_for_output(cluster.node(1), CREATE, 0, &["uses the network"])?;
    wait_for_output(cluster.node(2), CREATE, 0, &["uses the network"])?;

    let node = cluster.node_mut(2);
    node.terminate()?;
    node.use_binaries(&old);
    node.start()?;
    ensure!(node.wait_exit(READY_TIMEOUT)?.is_some_and(|code| code != 0));
    ensure!(node.log().contains("form 2"), "{}", node.log_tail());
    Ok(())
}
