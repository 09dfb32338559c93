//! Full disks are named while all still works: the next start of the agent would fail.

use anyhow::ensure;
use weft_proto::api::{Health, Reason};
use weft_tests::conditions::{wait_condition, wait_no_condition};
use weft_tests::{Cluster, Result};

use super::disks::{empty, fill, mount, own_mounts, with_own_mounts};

#[test]
fn a_full_disk_is_named_before_anybody_needs_it() -> Result {
    with_own_mounts(|| {
        let mut cluster = Cluster::builder().nodes(1).stopped().start()?;
        own_mounts()?;
        let spec = cluster.node(1).spec();
        let (state, run) = (spec.state_dir(), spec.run_dir());
        let _disks = [mount(&state)?, mount(&run)?];
        cluster.node_mut(1).restart()?;
        let node = cluster.node(1);
        for (dir, reason) in
            [(&state, &Reason::StateDirUnwritable), (&run, &Reason::RunDirUnwritable)]
        {
            fill(dir)?;
            let said = wait_condition(node, reason)?;
            ensure!(said.health == Health::Degraded, "nothing has failed yet: {said:?}");
            ensure!(said.message.contains("disk is full"), "{said:?}");
            ensure!(said.hint.contains(&format!("`df -h {}`", dir.display())), "{said:?}");
            ensure!(node.agent()?.readiness()?.ready, "{said:?}");
            empty(dir)?;
            wait_no_condition(node, reason)?;
        }
        Ok(())
    })
}
