//! Debian's Cyclone DDS and Avahi, in pods on three nodes.

use std::io::{BufRead, BufReader, Write};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};

use anyhow::ensure;
use weft_tests::conditions::CONDITION_TIMEOUT;
use weft_tests::kubernetes::process::Process;
use weft_tests::{Pod, Result, WAIT_TIMEOUT, wait_until};

use super::sockets::cluster;
use crate::WITH_PACKAGES;

/// Runs a command in a pod with the host name `podN`. Returns the directory that it sees as `/run`.
fn start(pod: &Pod, number: usize, parent: &Path, command: &str) -> Result<(Process, PathBuf)> {
    let directory = parent.join(format!("pod{number}"));
    std::fs::create_dir(&directory)?;
    let script = format!(
        "echo pod{number} >/proc/sys/kernel/hostname && mount --bind '{}' /run && {command}",
        directory.display()
    );
    let argv = [
        "unshare",
        "--uts",
        "--pid",
        "--kill-child",
        "bash",
        WITH_PACKAGES,
        "daemons",
        "sh",
        "-c",
        &script,
    ]
    .map(str::to_owned);
    Ok((Process::start(Some(&pod.netns()), &directory.join("log"), &argv, &[])?, directory))
}

#[test]
fn dds_participants_discover_each_other_and_exchange_samples() -> Result {
    let cluster = cluster(3).start()?;
    let pods = cluster.add_pods(1)?;
    let commands = ["ddsperf -D120 pub 100Hz size 8k", "ddsperf -D120 sub", "ddsperf -D120 sub"];
    let all = (0..3)
        .map(|it| start(&pods[it], it, cluster.directory(), commands[it]))
        .collect::<Result<Vec<_>>>()?;
    for (_, directory) in &all[1..] {
        wait_until("samples", CONDITION_TIMEOUT, || {
            let log = std::fs::read_to_string(directory.join("log"))?;
            ensure!(
                ["pod0:", "pod1:", "pod2:", "size 8192 total"].iter().all(|it| log.contains(it)),
                "{log}"
            );
            Ok(true)
        })?;
    }
    Ok(())
}

#[test]
fn avahi_resolves_the_other_pods_over_each_ip_family() -> Result {
    let cluster = cluster(3).start()?;
    let pods = cluster.add_pods(1)?;
    for (index, (version, other)) in [(4, 6), (6, 4)].into_iter().enumerate() {
        let directory = weft_testkit::TempDir::new();
        let command = format!(
            "printf '[server]\\nenable-dbus=no\\nuse-ipv{other}=no\\n' >/run/config && avahi-daemon --no-drop-root --no-chroot --no-rlimits -f /run/config"
        );
        let all = (0..3)
            .map(|it| start(&pods[it], it, &directory.join(""), &command))
            .collect::<Result<Vec<_>>>()?;
        for (from, to) in [(0, 1), (1, 2), (2, 0)] {
            wait_until("an mDNS answer", CONDITION_TIMEOUT, || {
                let (mut daemon, mut answer) =
                    (UnixStream::connect(all[from].1.join("avahi-daemon/socket"))?, String::new());
                daemon.set_read_timeout(Some(WAIT_TIMEOUT))?;
                daemon.write_all(
                    format!("RESOLVE-HOSTNAME-IPV{version} pod{to}.local\n").as_bytes(),
                )?;
                BufReader::new(daemon).read_line(&mut answer)?;
                ensure!(
                    answer.ends_with(&format!(" {}\n", pods[to].result.addresses()[index].addr())),
                    "{answer}"
                );
                Ok(true)
            })?;
        }
    }
    Ok(())
}
