//! A pod's interface alias is too short to hold a long pod name in full.

use anyhow::ensure;
use serde_json::json;
use weft_tests::Result;
use weft_tests::apiserver::objects;
use weft_tests::policy_lab::PolicyLab;
use weft_tests::prober::Expect;

/// The lease file is lost, so the agent must identify the pods by their interfaces. A pod that it
/// cannot identify is isolated.
#[test]
fn pods_with_long_names_are_identified_by_their_interfaces() -> Result {
    let mut lab = PolicyLab::start(|builder| builder.nodes(1))?;
    lab.api.put(&objects::namespace("x", &[]))?;
    let select = |open: &str| json!({ "matchLabels": { "open": open } });
    let closed = json!({ "podSelector": select("no") });
    lab.api.put(&objects::network_policy("x", "closed", closed))?;
    let open = json!({ "podSelector": select("yes"), "ingress": [{}] });
    lab.api.put(&objects::network_policy("x", "open", open))?;
    // The names differ only in the part that is truncated.
    let start = "orders-".repeat(35);
    let names = ["a", "b"].map(|end| format!("{start}{end}"));
    for (name, label) in names.iter().zip(["yes", "no"]) {
        lab.add("x", name, 1, &[("open", label)])?;
    }
    lab.converge_on(&[1])?;
    let b = lab.pods[&format!("x/{}", names[1])].addresses();
    for lost in [false, true] {
        if lost {
            lab.cluster.node_mut(1).kill9()?;
            std::fs::remove_file(lab.cluster.node(1).spec().run_dir().join("leases.json"))?;
            lab.cluster.node_mut(1).start()?;
            lab.converge_on(&[1])?;
        }
        let (wrong, cells) = lab.compare(|from, to, _, _| {
            let is_denied = b.contains(&to) && from != to;
            if is_denied { Expect::Denied } else { Expect::Allowed }
        })?;
        let why: Vec<String> = wrong.iter().map(|wrong| lab.explain(wrong)).collect();
        ensure!(cells > 0 && why.is_empty(), "lost: {lost}; {}", why.concat());
    }
    Ok(())
}
