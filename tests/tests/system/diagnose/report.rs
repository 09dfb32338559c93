//! Tests of `agent report --all`. tar unpacks the archive.

use std::collections::BTreeMap;
use std::process::Command;

use anyhow::{Context, ensure};
use serde_json::json;
use weft_testkit::TempDir;
use weft_tests::apiserver::objects;
use weft_tests::cluster::KEY;
use weft_tests::policy_lab::PolicyLab;
use weft_tests::{Node, Result};

use super::{CommandOutput, drop_capabilities, run_agent};
use crate::datapath::wait_paths_healthy;

/// Unpacks the archive and returns its files, keyed by their paths below the top-level directory.
fn unpack(output: &CommandOutput) -> Result<BTreeMap<String, String>> {
    let dir = TempDir::new();
    std::fs::write(dir.join("archive"), &output.stdout)?;
    let tar = Command::new("tar").args(["-xvzf", "archive"]).current_dir(&*dir).output()?;
    ensure!(tar.status.success() && tar.stderr.is_empty(), "{tar:?}");
    let file = |path: &str| {
        let name = path.strip_prefix("weft-report/").context("not in the directory")?;
        Ok((name.to_owned(), std::fs::read_to_string(dir.join(path))?))
    };
    String::from_utf8(tar.stdout)?.lines().map(file).collect()
}

fn token(node: &Node) -> Result<String> {
    Ok(std::fs::read_to_string(node.spec().run_dir().join("token"))?.trim().to_owned())
}

#[test]
fn archive_covers_all_nodes_omits_secrets_and_can_redact_names() -> Result {
    let mut lab = PolicyLab::start(|builder| builder)?;
    drop_capabilities(&mut lab.cluster)?;
    lab.api.put(&objects::namespace("payroll", &[]))?;
    let pod = lab.add("payroll", "salaries", 2, &[])?;
    lab.api.put(&objects::network_policy("payroll", "lockdown", json!({ "podSelector": {} })))?;
    lab.converge()?;
    let proxy =
        "table ip proxy { chain service-payroll-web { counter accept comment \"payroll/web\"; }; }";
    lab.cluster.node(2).exec(&["nft", proxy])?;
    let node = lab.cluster.node(1);
    lab.cluster.node(2).wait_log(&["fingerprint"], weft_tests::WAIT_TIMEOUT)?;
    wait_paths_healthy(&lab.cluster, &[1], true)?;

    let output = run_agent(node, "report --all")?;
    output.assert_output(0, &["The archive has 3 nodes"])?;
    println!("{} bytes in {:.2?}", output.stdout.len(), output.elapsed);
    let files = unpack(&output)?;
    let (address, n1) = (pod.address, node.plan.address);
    for (file, expected) in [
        ("cluster.json", "\"name\": \"n3\""),
        ("nodes/n3/agent.log", "agent is up"),
        ("nodes/n2/leases.json", "payroll/salaries"),
        ("nodes/n2/status.json", "lockdown"),
        ("nodes/n2/config.json", "IPALLOC_RANGE"),
        ("nodes/n2/kernel/links.txt", "weft-vx vxlan up mtu"),
        ("nodes/n2/kernel/addresses.txt", "/24 dev eth0"),
        ("nodes/n2/kernel/routes.txt", &format!("{address}/32 dev weft")),
        ("nodes/n2/kernel/rules.txt", "ipv4 32766: lookup 254"),
        ("nodes/n2/kernel/nexthops.txt", &format!("encap id 6784 dst {n1}")),
        ("nodes/n2/kernel/neighbours.txt", "nud PERMANENT"),
        ("nodes/n2/kernel/nftables-weft.txt", "inet weft-policy forward: hook forward"),
        ("nodes/n2/kernel/nftables-sets.txt", &format!("@ingress4: {address} : ")),
        ("nodes/n2/kernel/nftables-others.txt", "counter packets 0 accept comment \"payroll/web\""),
        ("nodes/n2/kernel/parameters.txt", "net/ipv4/conf/weft-vx/forwarding = 1"),
        ("nodes/n2/kernel/counters.txt", "InReceives"),
    ] {
        let text = files.get(file).with_context(|| format!("no {file} in {:?}", files.keys()))?;
        ensure!(
            text.contains(expected) && !text.contains("# not read"),
            "{file} lacks {expected}:\n{text}"
        );
    }
    for secret in
        [KEY.to_owned(), token(node)?, token(lab.cluster.node(2))?, weft_config::fingerprint(KEY)]
    {
        ensure!(!files.values().any(|text| text.contains(&secret)), "{secret}");
    }

    let files = unpack(&run_agent(node, "report --all --no-names")?)?;
    for (path, text) in &files {
        let words = || path.split('/').chain(text.split(|c: char| !c.is_alphanumeric()));
        // The test's directory paths also contain the node names, which must be redacted there too.
        for name in ["payroll", "salaries", "lockdown", "n1", "n2", "n3"] {
            ensure!(!words().any(|word| word == name), "{path} has {name}:\n{text}");
        }
    }
    ensure!(files["nodes/node-2/leases.json"].contains(&address.to_string()));

    lab.cluster.node_mut(3).kill9()?;
    let output = run_agent(lab.cluster.node(1), "report n2 n3")?;
    output.assert_output(1, &["The archive has 1 node,", "Missing: n3"])?;
    let files = unpack(&output)?;
    ensure!(files["missing.txt"].starts_with("n3: ") && !files.contains_key("nodes/n1/agent.log"));
    run_agent(lab.cluster.node(1), "report")?.assert_output(0, &["\"Router\""])?;
    run_agent(lab.cluster.node(1), "report --no-names")?.assert_output(64, &["--all"])
}
