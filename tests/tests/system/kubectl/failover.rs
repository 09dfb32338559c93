//! The pod of a dead node stays ready for a while, but `kubectl exec` cannot reach it.

use anyhow::ensure;
use weft_tests::Result;

use super::MockCluster;
use super::streams::cluster_with_agent;

const DIAL_ERROR: &str = "echo 'error: dial tcp: no route to host' >&2; exit 1";

/// Returns a cluster in which an `exec` in the first ready pod, on n2, runs `script`.
fn cluster_with_first_pod(script: &str) -> Result<MockCluster> {
    cluster_with_agent(&format!(
        r#"case "$*" in *weft-b*) {script} ;; esac; [ "$2" != -i ] || cat; echo answered"#
    ))
}

fn count_execs(cluster: &MockCluster) -> Result<usize> {
    Ok(cluster
        .calls()?
        .lines()
        .filter(|call| !call.ends_with("[version]"))
        .filter(|call| call.contains("[exec]"))
        .count())
}

#[test]
fn only_read_only_commands_try_the_next_agent() -> Result {
    let cluster = cluster_with_first_pod(DIAL_ERROR)?;
    for line in ["status", "test", "report --all", "takeover --check", "rmpeer n2 --dry-run"] {
        let (code, text) = cluster.weft(&line.split(' ').collect::<Vec<_>>())?;
        ensure!(code == Some(0) && text.starts_with("answered"), "{line}: {text}");
        ensure!(text.contains("node n2 (pod weft-b); trying node n3"), "{line}: {text}");
    }
    for line in ["--node n2 status", "rmpeer n9", "newer-command", "policy check -f -"] {
        let (code, text) = cluster.weft(&line.split(' ').collect::<Vec<_>>())?;
        ensure!(code == Some(2) && count_execs(&cluster)? == 1, "{line}: {code:?}: {text}");
    }
    Ok(())
}

#[test]
fn the_next_agent_gets_the_whole_file() -> Result {
    let cluster = cluster_with_first_pod(&format!("cat >/dev/null; {DIAL_ERROR}"))?;
    cluster.set("input", "objects")?;
    let output = cluster.command("policy check -f input")?.current_dir(&cluster.0).output()?;
    ensure!(String::from_utf8_lossy(&output.stdout).contains("objects"), "{output:?}");
    Ok(())
}

#[test]
fn a_failure_of_kubectl_is_not_mistaken_for_the_agents_exit_code() -> Result {
    let degraded = "echo DEGRADED; echo 'command terminated with exit code 1' >&2; exit 1";
    // In the second case, another agent would repeat the part that was already printed.
    for (script, expected) in [(degraded, 1), (&format!("echo half; {DIAL_ERROR}"), 2)] {
        let cluster = cluster_with_first_pod(script)?;
        let (code, text) = cluster.weft(&["status"])?;
        ensure!(code == Some(expected) && count_execs(&cluster)? == 1, "{code:?}: {text}");
    }
    let cluster = cluster_with_agent(DIAL_ERROR)?;
    ensure!(cluster.weft(&[])?.0 == Some(2) && count_execs(&cluster)? == 3);
    Ok(())
}

#[test]
fn a_node_that_drops_packets_is_abandoned() -> Result {
    let (code, text) = cluster_with_first_pod("exec sleep 60")?.weft(&["status"])?;
    ensure!(code == Some(0) && text.contains("trying node n3"), "{text}");
    Ok(())
}
