//! Repeated ADD and DEL of one attachment, agents killed at random moments, and corrupted files.
//! Nothing may leak, and no address may be leased twice.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, anyhow, ensure};
use weft_lab::netns::Netns;
use weft_lab::topology::PodPlan;
use weft_proto::api::Reason;
use weft_tests::conditions::CONDITION_TIMEOUT;
use weft_tests::fault_log::{human_duration, record_fault};
use weft_tests::seeded_rng::SeededRng;
use weft_tests::{Cluster, Node, Pod, Result, WAIT_TIMEOUT, audit, env, wait_until};

use crate::faults::common::{audit_all, member_state};

fn run_in_parallel<T: Send>(work: Vec<impl FnOnce() -> Result<T> + Send>) -> Result<Vec<T>> {
    std::thread::scope(|scope| {
        let workers: Vec<_> = work.into_iter().map(|work| scope.spawn(work)).collect();
        workers.into_iter().map(|w| w.join().map_err(|_| anyhow!("a worker panicked"))?).collect()
    })
}

/// Attaches and detaches one sandbox in the call sequences that a runtime may use. Returns the pod
/// if it ends up attached.
fn cycle_attachment(
    node: &Node,
    plan: &PodPlan,
    rng: &mut SeededRng,
    rounds: usize,
) -> Result<Option<Pod>> {
    let shim = node.shim();
    let mut attached: Option<Pod> = None;
    for _ in 0..rounds {
        let (verbs, repeats) = match rng.below(5) {
            0 => (["DEL", "ADD"].as_slice(), 0),
            1 => (["DEL", "DEL", "ADD"].as_slice(), 0),
            2 => (["ADD", "ADD"].as_slice(), 1),
            3 => (["DEL", "ADD", "DEL", "ADD", "DEL", "ADD"].as_slice(), 0),
            _ => (["DEL"].as_slice(), 0),
        };
        for verb in verbs {
            let what = format!("{verb} of {} (round of {verbs:?}, {repeats})", plan.name);
            match *verb {
                "ADD" => {
                    let pod = Pod::attach(shim.clone(), plan.clone()).context(what)?;
                    if let Some(before) = &attached {
                        ensure!(
                            before.address() == pod.address(),
                            "a repeated ADD must return the same address"
                        );
                    }
                    attached = Some(pod);
                }
                _ => {
                    shim.pod("DEL", plan)?.ok(&what)?;
                    attached = None;
                }
            }
        }
        if rng.below(3) == 0 {
            // The interface released in the previous round is deleted at about this time.
            std::thread::sleep(Duration::from_millis(rng.below(120) as u64));
        }
    }
    Ok(attached)
}

#[test]
fn repeated_add_and_del_of_one_attachment_leaks_nothing() -> Result {
    let mut rng = SeededRng::new("the_same_key_again");
    let cluster = Cluster::builder().nodes(2).start()?;
    let node = cluster.node(1);
    let remote = cluster.node(2).add_pod()?;
    let plan = node.sandbox()?;
    for _ in 0..60 {
        let pod = Pod::attach(node.shim(), plan.clone())?;
        node.shim().pod("DEL", &plan)?.ok("DEL")?;
        drop(pod);
    }
    let pod = Pod::attach(node.shim(), plan)?;
    audit::wait_exactly(node, &[&pod])?;
    pod.wait_ping(remote.address(), WAIT_TIMEOUT)?;
    pod.detach()?;

    let plans: Vec<_> = (0..12).map(|_| node.sandbox()).collect::<Result<_>>()?;
    let work: Vec<_> = plans
        .iter()
        .map(|plan| {
            let mut rng = rng.split();
            move || cycle_attachment(node, plan, &mut rng, 8)
        })
        .collect();
    let pods: Vec<_> = run_in_parallel(work)?.into_iter().flatten().collect();
    audit::wait_exactly(node, &pods.iter().collect::<Vec<_>>())?;
    for pod in &pods {
        remote.wait_ping(pod.address(), WAIT_TIMEOUT).with_context(|| format!("of {pods:?}"))?;
    }
    // The delayed deletion of a released interface must not hit its live successor.
    std::thread::sleep(Duration::from_millis(300));
    audit::exactly(node, &pods.iter().collect::<Vec<_>>())?;
    // The same kernel objects were reprogrammed many times, but only at the runtime's request, so
    // the agent must not report `KernelFight`.
    let conditions = node.status()?.conditions;
    ensure!(conditions.iter().all(|c| c.reason != Reason::KernelFight), "{conditions:?}");
    Ok(())
}

/// Adds and deletes pods on a node until `stop` is set. A failed ADD is rolled back with a DEL, as
/// a runtime would do.
fn churn(node: &Node, stop: &AtomicBool, rng: &mut SeededRng) -> Result<Vec<Pod>> {
    let mut pods: Vec<Pod> = Vec::new();
    let (mut attached, mut failed) = (0, 0);
    let detach = |plan: &PodPlan| -> Result {
        node.shim().pod("DEL", plan)?.ok(&format!("DEL of {}", plan.name))?;
        Netns::named(&plan.netns).delete()
    };
    while !stop.load(Ordering::Relaxed) {
        if pods.len() > 6 || (!pods.is_empty() && rng.below(2) == 0) {
            let victim = pods.swap_remove(rng.below(pods.len()));
            detach(&victim.plan)?;
            continue;
        }
        let plan = node.sandbox()?;
        match Pod::attach(node.shim(), plan.clone()) {
            Ok(pod) => {
                pods.push(pod);
                attached += 1;
            }
            Err(_) => {
                detach(&plan)?;
                failed += 1;
            }
        }
    }
    println!("{}: {attached} attached, {failed} failed and rolled back", node.plan.name);
    if attached == 0 {
        // Every attempt may have hit a frozen or dead agent. All agents are running again now.
        pods.push(node.add_pod().context("no ADD succeeded")?);
    }
    Ok(pods)
}

/// Verifies that every pod has a unique address, complete kernel state and connectivity.
fn verify_consistency(cluster: &mut Cluster, pods: &[Vec<Pod>]) -> Result {
    cluster.wait_ready()?;
    cluster.wait_one_ledger()?;
    audit_all(cluster, &pods.concat())?;
    // Ping from one pod of each node to all other pods.
    let first: Vec<_> = pods.iter().filter_map(|pods| pods.first()).collect();
    for from in first {
        for to in pods.iter().flatten() {
            if from.address() != to.address() {
                from.wait_ping(to.address(), WAIT_TIMEOUT)?;
            }
        }
    }
    Ok(())
}

/// Runs `havoc` on the agents while all nodes add and delete pods. Returns the time from the end of
/// `havoc` until the cluster is verified to be consistent.
fn under_churn(
    cluster: &mut Cluster,
    rng: &mut SeededRng,
    havoc: impl FnOnce(&mut Cluster, &mut SeededRng) -> Result,
) -> Result<Duration> {
    // The churn threads get name-only views of the nodes.
    let views: Vec<_> = cluster.nodes().iter().map(Node::view).collect();
    let stop = AtomicBool::new(false);
    let pods = std::thread::scope(|scope| {
        let workers: Vec<_> = views
            .iter()
            .map(|node| {
                let (mut rng, stop) = (rng.split(), &stop);
                scope.spawn(move || churn(node, stop, &mut rng))
            })
            .collect();
        let result = havoc(cluster, rng);
        stop.store(true, Ordering::Relaxed);
        let pods: Result<Vec<_>> = workers
            .into_iter()
            .map(|w| w.join().map_err(|_| anyhow!("a worker panicked"))?)
            .collect();
        result.and(pods)
    })?;
    let start = Instant::now();
    verify_consistency(cluster, &pods)?;
    Ok(start.elapsed())
}

#[test]
fn kill_9_at_random_moments_under_churn() -> Result {
    let mut rng = SeededRng::new("kill_9");
    let kills = env::number("WEFT_KILLS").unwrap_or(60);
    let mut cluster = Cluster::builder().start()?;
    let recovery_time = under_churn(&mut cluster, &mut rng, |cluster, rng| {
        for _ in 0..kills {
            let number = 1 + rng.below(3);
            // The delay covers everything from process start to a fully running agent.
            std::thread::sleep(Duration::from_millis(rng.below(350) as u64));
            cluster.node_mut(number).start()?;
        }
        Ok(())
    })?;
    record_fault(
        &format!("{kills} times kill -9 of a random agent at a random moment, under pod churn"),
        "leases, interfaces, routes, neighbors, rules and pod addresses are consistent, without \
         duplicates",
        &format!(
            "ready, audited and fully reachable {} after the last kill",
            human_duration(recovery_time)
        ),
    );
    Ok(())
}

#[test]
fn frozen_agents_and_a_dead_cluster_under_churn() -> Result {
    let mut rng = SeededRng::new("frozen");
    let mut cluster = Cluster::builder().start()?;
    let recovery_time = under_churn(&mut cluster, &mut rng, |cluster, rng| {
        let number = 1 + rng.below(3);
        let name = cluster.node(number).plan.name.clone();
        cluster.node(number).freeze()?;
        let declared_dead =
            wait_until(&format!("{name} to be declared dead"), CONDITION_TIMEOUT, || {
                Ok(member_state(cluster.node(1 + number % 3), &name)? == "dead")
            });
        cluster.node(number).thaw()?;
        declared_dead?;
        for node in 1..=3 {
            cluster.node_mut(node).kill9()?;
        }
        let first = rng.below(3);
        for step in [0, 2, 1] {
            std::thread::sleep(Duration::from_millis(rng.below(700) as u64));
            cluster.node_mut(1 + (first + step) % 3).start()?;
        }
        cluster.wait_ready()?;
        Ok(())
    })?;
    record_fault(
        "one agent frozen until declared dead, then all killed and started one by one, under pod \
         churn",
        "as above",
        &format!(
            "audited and fully reachable {} after the last start",
            human_duration(recovery_time)
        ),
    );
    Ok(())
}

/// Expected reaction of the agent to a corrupted file.
#[derive(Debug, Clone, Copy, PartialEq)]
enum Outcome {
    Recovers,
    FailsToStart,
}

#[test]
fn corrupted_files_are_recovered_or_reported() -> Result {
    let mut cluster = Cluster::builder().nodes(1).start()?;
    let pods = cluster.add_pods(2)?;
    let (run, state) = (cluster.node(1).spec().run_dir(), cluster.node(1).spec().state_dir());
    let files = [
        (run.join("leases.json"), Outcome::Recovers),
        (run.join("token"), Outcome::Recovers),
        (state.join("session"), Outcome::Recovers),
        (state.join("peers.json"), Outcome::Recovers),
        (state.join("promises.json"), Outcome::FailsToStart),
        (state.join("identity.key"), Outcome::FailsToStart),
        (state.join("consensus.redb"), Outcome::FailsToStart),
    ];
    for (path, outcome) in &files {
        cluster.node_mut(1).kill9()?;
        let original = std::fs::read(path).ok();
        let text = original.clone().unwrap_or_else(|| b"[]".to_vec());
        let half = text[..text.len() / 2].to_vec();
        let noise: Vec<u8> = text.iter().enumerate().map(|(at, b)| b ^ (at as u8) | 0x80).collect();
        for corrupted in [half, noise, vec![0; text.len().max(64)], b"\xff{]\n".to_vec()] {
            std::fs::write(path, &corrupted)?;
            let node = cluster.node_mut(1);
            std::fs::write(&node.spec().log, "")?;
            node.start()?;
            let what =
                || format!("{} overwritten with {} corrupt bytes", path.display(), corrupted.len());
            let name = path.file_name().and_then(|name| name.to_str()).context("a name")?;
            match outcome {
                Outcome::Recovers => {
                    node.wait_ready(WAIT_TIMEOUT).with_context(what)?;
                    node.add_pod().and_then(|pod| pod.detach()).with_context(what)?;
                    audit::wait_exactly(node, &pods.iter().collect::<Vec<_>>())
                        .with_context(what)?;
                }
                Outcome::FailsToStart => {
                    let code = node.wait_exit(WAIT_TIMEOUT).with_context(what)?;
                    ensure!(code.is_some_and(|code| code != 0), "{}: exit {code:?}", what());
                    ensure!(node.log().contains(name), "{}: {}", what(), node.log());
                }
            }
            ensure!(!node.log().contains("panicked"), "{}: {}", what(), node.log());
            node.kill9()?;
        }
        if *outcome == Outcome::FailsToStart {
            // The failed start must not have caused further damage: restoring the file is enough.
            match original {
                Some(original) => std::fs::write(path, original)?,
                None => std::fs::remove_file(path)?,
            }
        }
        let node = cluster.node_mut(1);
        node.restart()?;
        audit::wait_exactly(node, &pods.iter().collect::<Vec<_>>())?;
    }
    Ok(())
}

#[test]
fn only_blocks_survive_a_reboot() -> Result {
    let mut cluster = Cluster::builder().nodes(2).start()?;
    let remote = cluster.node(2).add_pod()?;
    let old_pods = (0..4).map(|_| cluster.node(1).add_pod()).collect::<Result<Vec<_>>>()?;
    let blocks = cluster.node(1).status()?.ipam.blocks;
    cluster.node_mut(1).kill9()?;
    for pod in &old_pods {
        pod.netns().delete()?;
    }
    let node = cluster.node_mut(1);
    for device in node.veths()?.iter().map(String::as_str).chain(["weft", "weft-vx"]) {
        // The kernel may already have deleted the veths of the deleted namespaces.
        let _ = node.exec(&["ip", "link", "del", device]);
    }
    node.exec(&["nft", "flush", "ruleset"])?;
    let _ = node.exec(&["ip", "nexthop", "flush", "proto", "117"]);
    let _ = node.exec(&["ip", "route", "flush", "proto", "117"]);
    std::fs::remove_dir_all(node.spec().run_dir())?;
    node.restart()?;
    let kept = node.status()?.ipam.blocks;
    ensure!(kept == blocks, "blocks {blocks:?} must be kept, got {kept:?}");
    audit::wait_exactly(node, &[])?;
    let pods = [node.add_pod()?, node.add_pod()?];
    audit::wait_exactly(node, &pods.iter().collect::<Vec<_>>())?;
    for pod in &pods {
        pod.wait_ping(remote.address(), WAIT_TIMEOUT)?;
        remote.wait_ping(pod.address(), WAIT_TIMEOUT)?;
    }
    // Late DELs of pods from before the reboot.
    for pod in &old_pods {
        pod.shim.pod("DEL", &pod.plan)?.ok("a late DEL")?;
    }
    audit::wait_exactly(node, &pods.iter().collect::<Vec<_>>()).map(drop)
}
