//! No failure may allow traffic that a policy denies.

use std::time::{Duration, Instant};

use serde_json::json;
use weft_tests::apiserver::objects;
use weft_tests::policy_lab::PolicyLab;
use weft_tests::seeded_rng::SeededRng;
use weft_tests::{Result, WAIT_TIMEOUT, env, wait_until};

use crate::policy::{
    apply_mixed_policies, cases, oracle, pod_addresses, start_lab, start_lab_with,
};

const NFT_TABLE_ARGS: [&str; 3] = ["table", "inet", "weft-policy"];

fn apply_test_policies(lab: &PolicyLab) -> Result {
    apply_mixed_policies(lab, &json!([{ "port": 80 }, { "port": "web" }]))
}

#[test]
fn a_flushed_table_is_restored() -> Result {
    let mut lab = start_lab()?;
    apply_test_policies(&lab)?;
    oracle::check(&mut lab, "before")?;
    let mut longest = Duration::ZERO;
    for command in ["delete", "flush"] {
        for node in 1..=3 {
            let before = lab.policy(node)?.table.repairs;
            let mut argv = vec!["nft", command];
            argv.extend(NFT_TABLE_ARGS);
            lab.cluster.node(node).exec(&argv)?;
            let start = Instant::now();
            wait_until("the table to be restored", WAIT_TIMEOUT, || {
                let table = lab.policy(node)?.table;
                Ok(table.in_sync && table.repairs > before)
            })?;
            longest = longest.max(start.elapsed());
        }
        oracle::compare(&mut lab, &format!("after {command} of the table"))?;
    }
    println!("the table was restored within {} ms", longest.as_millis());
    Ok(())
}

#[test]
fn policy_outlives_the_agent() -> Result {
    let mut lab = start_lab()?;
    apply_test_policies(&lab)?;
    oracle::check(&mut lab, "before")?;
    for node in 1..=3 {
        lab.cluster.node_mut(node).kill9()?;
    }
    oracle::compare(&mut lab, "without agents")?;
    for node in 1..=3 {
        lab.cluster.node_mut(node).start()?;
    }
    // Enforcement must not change while the agents start, either.
    let mut during = 0;
    let done = |lab: &PolicyLab| (1..=3).all(|n| lab.policy(n).is_ok_and(|p| p.enforced));
    while !done(&lab) {
        oracle::compare(&mut lab, "while agents start")?;
        during += 1;
    }
    lab.cluster.wait_ready()?;
    oracle::check(&mut lab, "after the agents' start")?;
    println!("{during} matrices while the agents started");
    Ok(())
}

/// Waits until a node's agent reports that it enforces the policies from its disk cache.
fn wait_enforcing_from_cache(lab: &PolicyLab, node: usize) -> Result {
    wait_until("policy to be enforced from the cache", Duration::from_secs(30), || {
        let policy = lab.policy(node)?;
        Ok(policy.remembered_ms.is_some() && !policy.busy && !policy.synced)
    })?;
    Ok(())
}

/// Waits until all nodes have written their current state to `policy.json`, by creating a marker
/// object and waiting for it to appear there.
fn wait_cache_written(lab: &PolicyLab) -> Result {
    lab.api.put(&objects::namespace("last-of-all", &[]))?;
    for node in 1..=3 {
        let file = lab.cluster.node(node).spec().state_dir().join("policy.json");
        wait_until("the policy cache to be written", Duration::from_secs(30), || {
            Ok(std::fs::read_to_string(&file)?.contains("last-of-all"))
        })?;
    }
    Ok(())
}

#[test]
fn api_outage_keeps_policies_enforced_and_isolates_unknown_pods() -> Result {
    let mut lab = start_lab()?;
    apply_test_policies(&lab)?;
    // This policy selects no pod yet, but it might select a pod whose labels are unknown.
    lab.api.put(&objects::network_policy(
        "y",
        "someday",
        json!({ "podSelector": { "matchLabels": { "who": "knows" } },
                "policyTypes": ["Ingress", "Egress"] }),
    ))?;
    oracle::check(&mut lab, "before")?;
    wait_cache_written(&lab)?;
    lab.api.stop()?;
    oracle::compare(&mut lab, "without the API server")?;
    // Attach a pod that no node knows. Its own node must deny all its traffic.
    let mut known = oracle::list_objects(&lab)?;
    oracle::isolate_namespace(&mut known, "nowhere", &["Ingress", "Egress"]);
    let uid = lab.bind("y", "new", 2, &[("pod", "c")])?;
    let first = lab.attach("y", "new", 2, &uid)?;
    let first = lab.add_to_matrix("y", "new", first)?;
    oracle::add_unknown_pod(&mut known, "nowhere", &first);
    oracle::compare_with(&mut lab, "with an unknown pod", &known)?;

    // Restart one agent without the API server. Enforcement for the existing pods must not change.
    lab.cluster.node_mut(2).restart()?;
    oracle::compare_with(&mut lab, "after a start without the API server", &known)?;
    wait_enforcing_from_cache(&lab, 2)?;
    oracle::compare_with(&mut lab, "from the cache", &known)?;
    // Attach another unknown pod, an unknown pod in a namespace without policies, and a new sandbox
    // of a known pod. The restarted agent must treat them as an agent that kept running would.
    let second = lab.attach("y", "newer", 2, "u-newer")?;
    let second = lab.add_to_matrix("y", "newer", second)?;
    oracle::add_unknown_pod(&mut known, "nowhere", &second);
    let free = lab.attach("free", "any", 2, "u-free")?;
    let free = lab.add_to_matrix("free", "any", free)?;
    oracle::add_unknown_pod(&mut known, "free", &free);
    let old = lab.pods["y/a"].clone();
    assert_eq!(old.node, 2);
    lab.detach("y", "a", &old)?;
    let reattached = lab.attach("y", "a", 2, &old.uid)?;
    let reattached = lab.add_to_matrix("y", "a", reattached)?;
    oracle::update_pod_status(&mut known, "y", "a", &reattached);
    oracle::compare_with(&mut lab, "with pods attached while running from the cache", &known)?;
    let text = weft_status::policy::render(Some(&lab.policy(2)?));
    assert!(text.starts_with("policy     ENFORCED FROM CACHE"), "{text}");

    // If the table is deleted meanwhile, the agent rebuilds it from the cache.
    let before = lab.policy(2)?.table.repairs;
    lab.cluster.node(2).exec(&["nft", "delete", "table", "inet", "weft-policy"])?;
    wait_until("the table to be restored", WAIT_TIMEOUT, || {
        Ok(lab.policy(2)?.table.repairs > before)
    })?;
    oracle::compare_with(&mut lab, "after the table was lost", &known)?;

    // When the API server returns, its state applies, including deletions made during the outage.
    for name in ["y/newer", "free/any"] {
        let (namespace, pod) = name.split_once('/').unwrap_or_default();
        let unknown_pod = lab.pods.remove(name).ok_or_else(|| anyhow::anyhow!("no {name}"))?;
        lab.detach(namespace, pod, &unknown_pod)?;
    }
    lab.api.delete("networkpolicies", "x", "rules")?;
    lab.api.resume()?;
    lab.mark_running("y", "new", &first)?;
    lab.mark_running("y", "a", &reattached)?;
    oracle::check(&mut lab, "with the API server again")?;
    assert!((1..=3).all(|n| lab.policy(n).is_ok_and(|p| p.remembered_ms.is_none())));
    Ok(())
}

/// After the restore, the agents' resource versions are higher than the server's, and their state
/// is obsolete.
#[test]
fn agents_follow_an_api_server_restored_from_a_backup() -> Result {
    let mut lab = start_lab()?;
    apply_test_policies(&lab)?;
    oracle::check(&mut lab, "before")?;
    let backup = lab.api.backup();
    let closed = json!({ "podSelector": {}, "policyTypes": ["Ingress", "Egress"] });
    lab.api.delete("networkpolicies", "x", "rules")?;
    lab.api.put(&objects::network_policy("y", "rules", closed.clone()))?;
    lab.api.put(&objects::network_policy("z", "later", closed))?;
    for n in 0..100 {
        lab.api.put(&objects::namespace("later", &[("n", &n.to_string())]))?;
    }
    oracle::check(&mut lab, "later")?;
    lab.api.stop()?;
    lab.api.restore(backup);
    let restored = lab.api.revision();
    lab.api.resume()?;
    for node in 1..=3 {
        wait_until("the agent to follow the restored server", Duration::from_secs(60), || {
            // Allow a margin, because the agents also write to the server.
            Ok(lab.policy(node)?.sources.iter().all(|s| s.version < restored + 50))
        })?;
    }
    oracle::check(&mut lab, "as in the backup")?;
    Ok(())
}

/// An unusable cache file is reported by name and ignored. It does not stop the agent.
#[test]
fn an_unusable_policy_cache_is_ignored() -> Result {
    let mut lab = start_lab()?;
    apply_test_policies(&lab)?;
    oracle::check(&mut lab, "before")?;
    wait_cache_written(&lab)?;
    lab.api.stop()?;
    let mut known = oracle::list_objects(&lab)?;
    oracle::isolate_namespace(&mut known, "nowhere", &["Ingress", "Egress"]);
    let file =
        |lab: &PolicyLab, n: usize| lab.cluster.node(n).spec().state_dir().join("policy.json");
    let mut content = std::fs::read(file(&lab, 1))?;
    content.truncate(content.len() / 2);
    std::fs::write(file(&lab, 1), &content)?;
    let foreign = std::fs::read_to_string(file(&lab, 2))?;
    let cluster = foreign.split("\"cluster\":\"").nth(1).and_then(|t| t.split('"').next());
    let cluster = cluster.ok_or_else(|| anyhow::anyhow!("no cluster in {foreign:.200}"))?;
    std::fs::write(file(&lab, 2), foreign.replace(cluster, "another"))?;
    for (node, word) in [(1, "is damaged"), (2, "belongs to another cluster")] {
        lab.cluster.node_mut(node).restart()?;
        lab.cluster.node(node).wait_log(&["policy.json", word], Duration::from_secs(30))?;
        // The pod's namespace has no policy, but without a cache the agent cannot know that.
        let name = format!("new{node}");
        let unknown_pod = lab.attach("free", &name, node, "u")?;
        let unknown_pod = lab.add_to_matrix("free", &name, unknown_pod)?;
        oracle::add_unknown_pod(&mut known, "nowhere", &unknown_pod);
    }
    oracle::compare_with(&mut lab, "without a cache", &known)?;
    Ok(())
}

/// Tests both values of `POLICY_UNKNOWN` with a pod that the API server does not know, in a
/// namespace whose only policy covers ingress.
#[test]
fn unknown_pods_are_allowed_or_denied_as_configured() -> Result {
    for setting in ["allow", "deny"] {
        let mut lab = start_lab_with(|b| b.env("POLICY_UNKNOWN", setting))?;
        lab.api.put(&objects::network_policy(
            "y",
            "someday",
            json!({ "podSelector": { "matchLabels": { "who": "knows" } } }),
        ))?;
        oracle::check(&mut lab, "before")?;
        let unknown_pod = lab.attach("y", "new", 2, "u-new")?;
        let unknown_pod = lab.add_to_matrix("y", "new", unknown_pod)?;
        let mut known = oracle::list_objects(&lab)?;
        oracle::add_unknown_pod(&mut known, "nowhere", &unknown_pod);
        if setting == "deny" {
            oracle::isolate_namespace(&mut known, "nowhere", &["Ingress"]);
        }
        let tally = oracle::compare_with(&mut lab, setting, &known)?;
        assert_eq!(tally.open == tally.cells, setting == "allow", "{tally:?}");
    }
    Ok(())
}

#[test]
fn pods_come_and_go_while_policies_change() -> Result {
    let rounds: usize = env::number("WEFT_POLICY_CHURN").unwrap_or(24);
    let mut rng = SeededRng::new("churn");
    let mut lab = start_lab()?;
    // The pods of namespace `x` only accept connections from pods with the label `friend=yes`.
    lab.api.put(&objects::network_policy(
        "x",
        "friends",
        json!({ "podSelector": {}, "ingress": [
            { "from": [{ "namespaceSelector": {},
                         "podSelector": { "matchLabels": { "friend": "yes" } } }] }] }),
    ))?;
    oracle::check(&mut lab, "before")?;
    let ips = pod_addresses(&lab);
    let (mut seen, mut inherited) = (std::collections::BTreeSet::new(), 0);
    for round in 0..rounds {
        let node = 1 + rng.below(3);
        let friend = rng.below(2) == 0;
        let labels: &[(&str, &str)] = if friend { &[("friend", "yes")] } else { &[] };
        let name = format!("guest{round}");
        let uid = lab.bind("y", &name, node, labels)?;
        let pod = lab.attach("y", &name, node, &uid)?;
        inherited += usize::from(!seen.insert(pod.address));
        let old = pod.clone();
        // Every guest takes the same position in the matrix.
        lab.add_to_matrix("y", "guest", pod)?;
        let mut noise = cases::network_policy(&mut rng, "noise", &ips);
        noise["metadata"]["namespace"] = json!("z");
        lab.api.put(&noise)?;
        lab.mark_running("y", &name, &old)?;
        let what = format!("round {round}: just attached");
        oracle::assert_no_forbidden_traffic(&mut lab, Some("z"), &what)?;
        if round % 4 == 0 {
            oracle::check(&mut lab, &format!("round {round}: converged"))?;
        }
        lab.remove("y", &name, &old)?;
        lab.converge()?;
    }
    lab.pods.remove("y/guest");
    oracle::check(&mut lab, "at the end")?;
    println!("{rounds} pods, {inherited} of them with the address of an earlier one");
    Ok(())
}
