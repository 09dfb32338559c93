//! Corrupts every state file of an agent in several ways. The agent must either work as before, or
//! exit and say which file is damaged and what to do. It must never assign an address twice.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use ipnet::IpNet;
use ring::digest::{SHA256, digest};
use weft_proto::names;
use weft_tests::fault_log::{human_duration, record_fault};
use weft_tests::seeded_rng::SeededRng;
use weft_tests::{Cluster, Node, Pod, Result, audit, wait_until};

use crate::faults::common::{FAULT_WAIT_TIMEOUT, audit_all, wait_reachable};

/// A way to corrupt a file.
#[derive(Debug, Clone, Copy, PartialEq)]
enum Corruption {
    Empty,
    Half,
    /// Truncated at the end of the first line, so the file looks intact.
    FirstLine,
    BitFlip,
    Noise,
}

const CORRUPTIONS: [Corruption; 6] = [
    Corruption::Empty,
    Corruption::Half,
    Corruption::FirstLine,
    Corruption::BitFlip,
    Corruption::BitFlip,
    Corruption::Noise,
];

impl Corruption {
    fn apply(self, original: &[u8], rng: &mut SeededRng) -> Vec<u8> {
        match self {
            Self::Empty => Vec::new(),
            Self::Half => original[..original.len() / 2].to_vec(),
            Self::FirstLine => {
                let end = original.iter().position(|b| *b == b'\n').map_or(0, |at| at + 1);
                original[..end].to_vec()
            }
            Self::BitFlip => {
                let mut bytes = original.to_vec();
                // Choose a nonzero byte, because most of a database file is empty space.
                let used: Vec<usize> = (0..bytes.len()).filter(|at| bytes[*at] != 0).collect();
                let at = used[rng.below(used.len())];
                bytes[at] ^= 1 << rng.below(8);
                bytes
            }
            Self::Noise => original.iter().map(|_| rng.next_u64() as u8).collect(),
        }
    }
}

/// Builds a `promises.json`, in the agent's on-disk format, in which `node` promises some of its
/// free addresses to `to`.
fn build_promises_file(node: &Node, to: &Node) -> Result<Vec<u8>> {
    let used: Vec<_> = audit::leases(node)?.into_values().flat_map(|l| l.addresses).collect();
    let own = node.status()?.node.overlay;
    let block = *node.status()?.ipam.blocks.first().context("a block")?;
    let prefix = block
        .subnets(31)?
        .filter(|part| !used.iter().chain(&own).any(|ip| part.contains(ip)))
        .last()
        .context("a free part of the block")?;
    let to = to.status()?.node.id;
    let json = serde_json::to_vec(&serde_json::json!([{ "prefix": prefix, "to": to }]))?;
    let hash = digest(&SHA256, &json);
    let bits = hash.as_ref()[..4].iter().flat_map(|byte| (0..8).map(move |n| byte >> n & 1));
    let checksum: Vec<u8> = bits.map(|bit| if bit == 0 { b' ' } else { b'\t' }).collect();
    Ok([&json[..], &checksum, b"\n"].concat())
}

/// Returns the node's ID, cluster ID and blocks.
fn identity_of(node: &Node) -> Result<(String, String, Vec<IpNet>)> {
    let status = node.status()?;
    let mut blocks = status.ipam.blocks;
    blocks.sort();
    Ok((status.node.id, status.node.cluster, blocks))
}

/// Starts an agent with corrupted files and verifies the outcome. Returns true if it became ready,
/// false if it exited.
fn start_with_corrupt_files(
    node: &mut Node,
    what: &str,
    names: &[&str],
    pods: &mut Vec<Pod>,
) -> Result<bool> {
    std::fs::write(&node.spec().log, "")?;
    node.start()?;
    let mut ready = false;
    wait_until(&format!("the agent to become ready or exit: {what}"), FAULT_WAIT_TIMEOUT, || {
        ready = node.is_running() && node.agent()?.readiness().is_ok_and(|r| r.ready);
        Ok(ready || !node.is_running())
    })
    .with_context(|| node.log())?;
    if ready {
        let pod = node.add_pod()?;
        let own: Vec<&Pod> = pods.iter().filter(|pod| pod.shim.netns == node.netns()).collect();
        audit::wait_exactly(node, &[&own[..], &[&pod]].concat())?;
        pods.push(pod);
    } else {
        let code = node.wait_exit(Duration::from_secs(1))?;
        let log = node.log();
        ensure!(code.is_some_and(|code| code != 0), "exit {code:?}: {log}");
        ensure!(names.iter().any(|name| log.contains(name)), "the file is not named: {log}");
        let advice = ["restore", "move it", "remove", "rmpeer", "delete"];
        ensure!(advice.iter().any(|word| log.contains(word)), "no advice: {log}");
    }
    ensure!(!node.log().contains("panicked"), "{}", node.log());
    Ok(ready)
}

#[test]
fn corrupt_state_files_are_tolerated_or_reported() -> Result {
    let mut rng = SeededRng::new("files");
    let mut cluster = Cluster::builder().kubernetes().nodes(2).start()?;
    let mut pods = cluster.add_pods(2)?;
    cluster.wait_one_ledger()?;
    let (run, state) = (cluster.node(1).spec().run_dir(), cluster.node(1).spec().state_dir());
    let kubernetes = state.join("kubernetes.json");
    wait_until("all files", FAULT_WAIT_TIMEOUT, || {
        let others = ["peers.json", "overlay.json"];
        Ok(kubernetes.exists() && others.iter().all(|name| state.join(name).exists()))
    })?;
    let before = identity_of(cluster.node(1))?;
    let promises_content = build_promises_file(cluster.node(1), cluster.node(2))?;
    let promises = state.join("promises.json");

    let optional = ["session", "peers.json", "overlay.json", "kubernetes.json", "policy.json"];
    let optional = optional.iter().map(|name| state.join(name)).filter(|path| path.exists());
    // First corrupt all files that the agent can do without, together. Then corrupt each file that
    // it needs.
    let sets: [(Vec<PathBuf>, bool); 4] = [
        (optional.chain([run.join("leases.json")]).collect(), true),
        (vec![promises.clone()], false),
        (vec![state.join("identity.key")], false),
        (vec![state.join("consensus.redb")], false),
    ];
    for (files, must_start) in &sets {
        let mut names: Vec<&str> = Vec::new();
        for file in files {
            names.push(file.file_name().and_then(|name| name.to_str()).context("a name")?);
        }
        let (mut started, mut rejected) = (0, 0);
        let (mut slowest, mut restored) = (Duration::ZERO, Duration::ZERO);
        for corruption in CORRUPTIONS {
            // The agent rewrites the files that it has treated as lost.
            wait_until(&format!("{names:?} to exist"), FAULT_WAIT_TIMEOUT, || {
                let has_content =
                    |file: &PathBuf| std::fs::metadata(file).is_ok_and(|m| m.len() > 0);
                Ok(names == ["promises.json"] || files.iter().all(has_content))
            })?;
            let node = cluster.node_mut(1);
            node.kill9()?;
            if names == ["promises.json"] {
                std::fs::write(&promises, &promises_content)?;
            }
            let mut original = Vec::new();
            for file in files {
                let bytes = std::fs::read(file).with_context(|| file.display().to_string())?;
                std::fs::write(file, corruption.apply(&bytes, &mut rng))?;
                original.push((file.clone(), bytes));
            }
            let what = format!("{names:?} corrupted: {corruption:?}");
            let start = Instant::now();
            let ready =
                start_with_corrupt_files(node, &what, &names, &mut pods).context(what.clone())?;
            if ready {
                started += 1;
                slowest = slowest.max(start.elapsed());
            } else {
                rejected += 1;
                ensure!(!must_start, "{what}: the agent does not start");
                for (file, bytes) in &original {
                    std::fs::write(file, bytes)?;
                }
                restored = restored.max(node.restart()?);
            }
            ensure!(identity_of(cluster.node(1))?.0 == before.0, "{what}: the node ID changed");
            ensure!(identity_of(cluster.node(1))?.1 == before.1, "{what}: the cluster ID changed");
            cluster.assert_unique(&pods)?;
        }
        cluster.wait_one_ledger()?;
        audit_all(&cluster, &pods)?;
        record_fault(
            &format!(
                "{} emptied, truncated, one bit flipped, overwritten with random bytes",
                names.join(", ")
            ),
            &format!("started normally {started} times, exited naming the file {rejected} times"),
            &match rejected {
                0 => format!("automatically, within {}", human_duration(slowest)),
                _ => format!(
                    "ready at most {} after the file was restored",
                    human_duration(restored)
                ),
            },
        );
    }
    // The promise was still honored: the other node owns the addresses.
    wait_reachable(&cluster, &pods).map(drop)
}

#[test]
fn a_deleted_run_directory_is_recreated() -> Result {
    let mut cluster = Cluster::builder().nodes(1).start()?;
    let mut pods = cluster.add_pods(1)?;
    let node = cluster.node(1);
    // Create a lease that cannot be recovered from any interface.
    let leased = node.request("POST", "/ip/somebody", b"")?.text();
    let run = node.spec().run_dir();
    std::fs::remove_dir_all(&run)?;
    let files = [names::TOKEN_FILE, names::LEASES_FILE, names::SOCKET_FILE];
    let recovery_time = wait_until("the files of the run directory", FAULT_WAIT_TIMEOUT, || {
        Ok(files.iter().all(|name| run.join(name).exists()))
    })?;
    pods.push(node.add_pod()?);
    cluster.node_mut(1).restart()?;
    let node = cluster.node(1);
    audit::wait_exactly(node, &pods.iter().collect::<Vec<_>>())?;
    let kept = node.request("GET", "/ip/somebody", b"")?.text();
    ensure!(kept == leased && !kept.is_empty(), "{leased:?} was leased, then {kept:?}");
    record_fault(
        "the run directory removed while the agent runs",
        "pods start again, and a restart knows every lease",
        &format!("token, socket and leases restored after {}", human_duration(recovery_time)),
    );
    Ok(())
}
