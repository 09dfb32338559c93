//! Detects that the host has deleted or replaced a directory that is mounted in the agent's
//! container, as some package upgrades do with `/opt/cni/bin`. The container keeps the old
//! directory, and only a new container gets the new one.

use std::fs;
use std::path::PathBuf;
use std::time::Duration;

use weft_config::Config;
use weft_host::aligned_timer;
use weft_kube::mounts::mount_source;

const MOUNTINFO: &str = "/proc/self/mountinfo";
const MOUNT_CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// The directories that were mount points when the agent started, with their sources.
///
/// Only a change since then counts. So the agent does not exit again if its next run has the same
/// stale mount.
pub(crate) struct HostMounts(Vec<(PathBuf, String)>);

impl HostMounts {
    /// Reads the mounts of the directories that the agent shares with the container runtime.
    pub(crate) fn read(config: &Config) -> Self {
        let mountinfo = fs::read_to_string(MOUNTINFO).unwrap_or_default();
        let directories = [&config.cni_bin_dir, &config.cni_conf_dir].into_iter().flatten();
        let mounted = directories.chain([&config.run_dir]).filter_map(|directory| {
            Some((directory.clone(), mount_source(&mountinfo, directory)?.to_owned()))
        });
        Self(mounted.collect())
    }

    /// Waits until the host has replaced a directory that `matters`, and returns its path.
    pub(crate) async fn wait_for_replacement(&self, matters: impl Fn(&PathBuf) -> bool) -> PathBuf {
        if self.0.is_empty() {
            return std::future::pending().await;
        }
        loop {
            aligned_timer::wait_at_most(MOUNT_CHECK_INTERVAL).await;
            let mountinfo = fs::read_to_string(MOUNTINFO).unwrap_or_default();
            for (directory, source) in &self.0 {
                if mount_source(&mountinfo, directory).is_some_and(|now| now != source)
                    && matters(directory)
                {
                    return directory.clone();
                }
            }
        }
    }
}
