//! A full disk is reported while everything still works, because the agent's next start would fail.

use anyhow::ensure;
use weft_proto::api::{Health, Reason};
use weft_tests::conditions::{wait_condition, wait_no_condition};
use weft_tests::{Cluster, Result};

use super::disks::{fill_disk, free_disk, in_mount_thread, mount_tmpfs, unshare_mounts};

#[test]
fn a_full_disk_is_reported_before_a_write_fails() -> Result {
    in_mount_thread(|| {
        let mut cluster = Cluster::builder().nodes(1).stopped().start()?;
        unshare_mounts()?;
        let spec = cluster.node(1).spec();
        let (state, run) = (spec.state_dir(), spec.run_dir());
        let _disks = [mount_tmpfs(&state)?, mount_tmpfs(&run)?];
        cluster.node_mut(1).restart()?;
        let node = cluster.node(1);
        for (dir, reason) in
            [(&state, &Reason::StateDirUnwritable), (&run, &Reason::RunDirUnwritable)]
        {
            fill_disk(dir)?;
            let condition = wait_condition(node, reason)?;
            ensure!(condition.health == Health::Degraded, "nothing has failed yet: {condition:?}");
            ensure!(condition.message.contains("disk is full"), "{condition:?}");
            ensure!(
                condition.hint.contains(&format!("`df -h {}`", dir.display())),
                "{condition:?}"
            );
            ensure!(node.agent()?.readiness()?.ready, "{condition:?}");
            free_disk(dir)?;
            wait_no_condition(node, reason)?;
        }
        Ok(())
    })
}
