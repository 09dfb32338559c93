//! Named networks, whose ledger commands earlier versions cannot execute.

use anyhow::ensure;
use weft_proto::api::Reason;
use weft_tests::cluster::READY_TIMEOUT;
use weft_tests::conditions::wait_condition;
use weft_tests::{Cluster, Result};

use crate::diagnose::wait_for_output;
use crate::upgrade::common::Versions;

const CREATE: &str = "network create app --subnet 10.47.1.0/24";

#[test]
#[ignore = "needs the previous version's binaries: make test-upgrade"]
fn the_first_network_waits_for_the_last_upgrade_and_prevents_a_downgrade() -> Result {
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

#[test]
#[ignore = "needs the previous version's binaries: make test-upgrade"]
fn an_older_agent_cannot_join_a_cluster_with_a_network_until_it_is_upgraded() -> Result {
    let Versions { old, new } = Versions::find()?;
    let mut cluster = Cluster::builder().nodes(3).peers(2).stopped().start()?;
    (1..=2).try_for_each(|number| cluster.node_mut(number).start())?;
    for number in 1..=2 {
        cluster.node_mut(number).wait_ready(READY_TIMEOUT)?;
    }
    wait_for_output(cluster.node(1), CREATE, 0, &["uses the network"])?;

    cluster.node_mut(3).use_binaries(&old);
    cluster.node_mut(3).start()?;
    wait_condition(cluster.node(3), &Reason::NotJoined)?;
    wait_for_output(cluster.node(2), CREATE, 0, &["uses the network"])?;

    cluster.node_mut(3).use_binaries(&new);
    cluster.node_mut(3).restart()?;
    wait_for_output(cluster.node(3), CREATE, 0, &["uses the network"])?;
    cluster.assert_reachable(&cluster.add_pods(1)?).map(drop)
}
