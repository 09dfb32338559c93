//! Mistakes in the agent's settings, and what `agent config` shows.

use std::process::Command;

use anyhow::ensure;
use weft_proto::api::{Health, Reason};
use weft_tests::cluster::KEY;
use weft_tests::conditions::{CONDITION_TIMEOUT, wait_condition, wait_no_condition};
use weft_tests::{Cluster, Node, Result, wait_until};

const COMMENT: &str = "# production key";

/// Runs `agent config` as from a root shell on the node: without the agent's own environment.
fn agent_config(node: &Node, env: &[(&str, &str)]) -> Result<String> {
    let mut command = Command::new(&node.spec().exe);
    command
        .arg("config")
        .env_clear()
        .env("RUN_DIR", node.spec().run_dir())
        .envs(env.iter().copied());
    let output = node.netns().run(|| command.output())??;
    ensure!(output.status.success(), "{output:?}");
    Ok(String::from_utf8(output.stdout)?)
}

fn line_for<'a>(text: &'a str, name: &str) -> &'a str {
    text.lines().find(|line| line.split(' ').next() == Some(name)).unwrap_or_default()
}

#[test]
fn a_misspelled_variable_is_named_in_the_log_in_status_and_by_agent_config() -> Result {
    const WARNING: &str = "ENCRYPTON is unknown and ignored; did you mean ENCRYPTION?";
    let cluster = Cluster::builder().nodes(1).env("ENCRYPTON", "require").start()?;
    let node = cluster.node(1);
    node.wait_log(&["WARN", WARNING], CONDITION_TIMEOUT)?;
    let condition = wait_condition(node, &Reason::UnknownVariable)?;
    ensure!(condition.message.contains(WARNING), "{condition:?}");
    assert_eq!(node.status()?.health, Health::Degraded);
    ensure!(agent_config(node, &[])?.contains(WARNING));
    Ok(())
}

#[test]
fn agent_config_shows_the_running_agent_unless_the_caller_sets_something_else() -> Result {
    let mut cluster = Cluster::builder().nodes(1).env("MTU", "1400").start()?;
    let node = cluster.node(1);
    wait_until("the key's fingerprint", CONDITION_TIMEOUT, || {
        Ok(line_for(&agent_config(node, &[])?, "PASSWORD").contains("fingerprint"))
    })?;
    for (env, mtu) in [
        (("HOSTNAME", "shell"), "1400"),
        (("NODE_NAME", "n1"), "1400"),
        (("MTU", "1300"), "1300"),
        (("PASSWORD", "another key, long enough"), "auto"),
        (("WEFT_MTU", "1300"), "auto"),
    ] {
        let text = agent_config(node, &[env])?;
        ensure!(line_for(&text, "MTU").contains(mtu), "{env:?}: {text}");
    }
    cluster.node_mut(1).terminate()?;
    ensure!(line_for(&agent_config(cluster.node(1), &[])?, "MTU").contains("auto"));
    Ok(())
}

/// A node whose key file contains only the comment uses it as its key, as the first version of weft
/// does.
#[test]
fn a_comment_above_the_key_admits_members_only_and_is_reported_until_it_is_gone() -> Result {
    let builder = Cluster::builder().peers(1).env("PASSWORD", COMMENT);
    let mut cluster = builder.node_env(1, "PASSWORD", "").stopped().start()?;
    let file = cluster.directory().join("password");
    std::fs::write(&file, COMMENT)?;
    let variable = ("PASSWORD_FILE".to_owned(), file.display().to_string());
    cluster.node_mut(1).spec_mut().env.push(variable);
    for number in [2, 3] {
        let observer = ("IPALLOC_INIT".to_owned(), "observer".to_owned());
        cluster.node_mut(number).spec_mut().env.push(observer);
    }
    for number in [1, 2] {
        cluster.node_mut(number).start()?;
    }
    cluster.wait_ready()?;
    cluster.wait_one_ledger()?;

    std::fs::write(&file, format!("{COMMENT}\n{KEY}\n"))?;
    cluster.node_mut(2).terminate()?;
    cluster.node_mut(1).restart()?;
    cluster.node_mut(2).start()?;
    cluster.node_mut(3).start()?;
    wait_condition(cluster.node(3), &Reason::RefusedByPeer)?;
    let node = cluster.node(1);
    wait_until("node 2 to connect, and no other", CONDITION_TIMEOUT, || {
        let members = node.status()?.mesh.members;
        let alive = members.iter().filter(|member| member.is_alive() && member.name != "n1");
        Ok(alive.map(|member| member.name.as_str()).eq(["n2"]))
    })?;
    let condition = wait_condition(node, &Reason::CommentAsKey)?;
    ensure!(condition.message.contains("existing members"), "{condition:?}");

    std::fs::write(&file, format!("{KEY}\n{COMMENT}\n"))?;
    wait_no_condition(node, &Reason::CommentAsKey)
}
