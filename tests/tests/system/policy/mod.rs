//! NetworkPolicy, proved with packets: objects of an API server in, connections
//! between pods of three nodes out, every cell compared with the API read word by
//! word. `WEFT_POLICY_CASES=200` says how many cases; without, as many as fit into
//! [`BUDGET`].

mod cases;
mod faults;
mod names;
mod own_node;
mod seen;
pub(crate) mod world;

use std::time::{Duration, Instant};

use serde_json::{Value, json};
use weft_tests::apiserver::objects;
use weft_tests::cluster::Builder;
use weft_tests::policy::{NodePlan, Plan, PodPlan};
use weft_tests::policy_lab::{LabPod, PolicyLab};
use weft_tests::seeded_rng::SeededRng;
use weft_tests::{Result, env};

/// For the cases of an ordinary run.
const BUDGET: Duration = Duration::from_secs(15);
/// Cases where pods have IPv6, beside IPv4 or alone.
const WITH_IPV6: usize = 12;
/// A run goes on, up to this many cases, while its random policies have denied no connection.
const MAX_CASES_WITHOUT_DENIAL: usize = 100;
/// Tries to get an address again.
const AGAIN: usize = 24;

fn addresses(lab: &PolicyLab) -> Vec<String> {
    lab.pods.values().flat_map(LabPod::addresses).map(|ip| ip.to_string()).collect()
}

/// Closes some pods, and opens some half: at these ports.
pub(crate) fn half_open(lab: &PolicyLab, ports: &Value) -> Result {
    for (space, spec) in [
        ("x", json!({ "podSelector": {}, "policyTypes": ["Ingress", "Egress"] })),
        (
            "y",
            json!({ "podSelector": { "matchLabels": { "pod": "a" } }, "ingress": [
                { "from": [{ "namespaceSelector": { "matchLabels": { "ns": "z" } } }],
                  "ports": ports }] }),
        ),
        (
            "z",
            json!({ "podSelector": { "matchLabels": { "pod": "b" } }, "policyTypes": ["Egress"],
                "egress": [{ "to": [{ "podSelector": {} }] }] }),
        ),
    ] {
        lab.api.put(&objects::network_policy(space, "rules", spec))?;
    }
    Ok(())
}

/// Small, so that addresses come back soon.
fn lab() -> Result<PolicyLab> {
    lab_with(|b| b)
}

fn lab_of(ranges: &str) -> Result<PolicyLab> {
    lab_with(|b| b.range(ranges))
}

fn lab_with(change: impl FnOnce(Builder) -> Builder) -> Result<PolicyLab> {
    let small = |b: Builder| b.range("10.32.1.0/25").env("LEASE_COOLDOWN", "20ms");
    let mut lab = PolicyLab::start(|b| change(small(b)))?;
    lab.nine()?;
    Ok(lab)
}

fn meta(object: &Value, field: &str) -> String {
    object["metadata"][field].as_str().unwrap_or_default().to_owned()
}

fn policies(lab: &PolicyLab) -> Result<Vec<(&'static str, Value)>> {
    let mut all = Vec::new();
    for kind in ["networkpolicies", "clusternetworkpolicies"] {
        all.extend(lab.api.list(kind, "")?.into_iter().map(|object| (kind, object)));
    }
    Ok(all)
}

fn remove_policy(lab: &PolicyLab, (kind, object): &(&str, Value)) -> Result {
    lab.api.delete(kind, &meta(object, "namespace"), &meta(object, "name"))
}

/// One change of what the API server holds; what it was.
fn change(lab: &mut PolicyLab, rng: &mut SeededRng, case: usize) -> Result<String> {
    let known = policies(lab)?;
    let ips = addresses(lab);
    match rng.below(10) {
        0..=3 => {
            for policy in &known {
                remove_policy(lab, policy)?;
            }
            let (plain, cluster) = (1 + rng.below(4), rng.below(3));
            for n in 0..plain {
                lab.api.put(&cases::network_policy(rng, &format!("p{case}-{n}"), &ips))?;
            }
            for n in 0..cluster {
                lab.api.put(&cases::cluster_policy(rng, &format!("c{case}-{n}"), &ips))?;
            }
            Ok(format!("{plain} policies and {cluster} of the cluster"))
        }
        4 => {
            lab.api.put(&cases::network_policy(rng, &format!("p{case}"), &ips))?;
            Ok("one policy more".to_owned())
        }
        5 if !known.is_empty() => {
            let policy = &known[rng.below(known.len())];
            remove_policy(lab, policy)?;
            Ok(format!("{} deleted", meta(&policy.1, "name")))
        }
        6 if !known.is_empty() => {
            let (kind, old) = &known[rng.below(known.len())];
            let name = meta(old, "name");
            let new = match *kind {
                "networkpolicies" => {
                    let mut new = cases::network_policy(rng, &name, &ips);
                    new["metadata"]["namespace"] = old["metadata"]["namespace"].clone();
                    new
                }
                _ => cases::cluster_policy(rng, &name, &ips),
            };
            lab.api.put(&new)?;
            Ok(format!("{name} updated"))
        }
        7 => {
            let space = ["x", "y", "z"][rng.below(3)];
            lab.api.edit("namespaces", "", space, |object| relabel(object, "ns", space, rng))?;
            Ok(format!("namespace {space} relabelled"))
        }
        8 => {
            let names: Vec<String> = lab.pods.keys().cloned().collect();
            let name = &names[rng.below(names.len())];
            let (space, pod) = name.split_once('/').unwrap_or_default();
            lab.api.edit("pods", space, pod, |object| relabel(object, "pod", pod, rng))?;
            Ok(format!("pod {name} relabelled"))
        }
        _ => recreate(lab, rng),
    }
}

/// Toggles the label `extra`, or lets the name's label tell another name, or the right one.
fn relabel(object: &mut Value, key: &str, name: &str, rng: &mut SeededRng) {
    let labels = &mut object["metadata"]["labels"];
    match rng.below(3) {
        0 => labels[key] = json!(["a", "x", "other"][rng.below(3)]),
        1 => labels[key] = json!(name),
        _ => {
            if let Some(map) = labels.as_object_mut()
                && map.remove("extra").is_none()
            {
                map.insert("extra".to_owned(), json!("yes"));
            }
        }
    }
}

/// A pod goes, and comes again with other labels: policies are there before it.
/// When its ADD answers, it may do nothing that it must not.
fn recreate(lab: &mut PolicyLab, rng: &mut SeededRng) -> Result<String> {
    let names: Vec<String> = lab.pods.keys().cloned().collect();
    let name = names[rng.below(names.len())].clone();
    let (space, pod) = name.split_once('/').unwrap_or_default();
    let old = lab.pods[&name].clone();
    lab.remove(space, pod, &old)?;
    lab.converge()?;
    let value = ["a", "b", "c"][rng.below(3)];
    let mut labels = vec![("pod", value)];
    if rng.below(2) == 0 {
        labels.push(("extra", "yes"));
    }
    let (new, reused) = again(lab, space, pod, &old, &labels)?;
    let new = lab.enter(space, pod, new)?;
    // Nobody has told the others its address yet; its own node knows its labels.
    lab.running(space, pod, &new)?;
    world::not_more_open(lab, &name, None, &format!("{name} just attached"))?;
    Ok(format!("{name} made again{}", if reused { " with its old address" } else { "" }))
}

/// A new pod of the name, if possible with the address of the old one.
fn again(
    lab: &PolicyLab,
    space: &str,
    pod: &str,
    old: &LabPod,
    labels: &[(&str, &str)],
) -> Result<(LabPod, bool)> {
    let uid = lab.bind(space, pod, old.node, labels)?;
    let mut others = Vec::new();
    let mut found = lab.attach(space, pod, old.node, &uid)?;
    while found.address != old.address && others.len() < AGAIN {
        others.push(found);
        found = lab.attach(space, pod, old.node, &uid)?;
    }
    for other in others {
        lab.detach(space, pod, &other)?;
    }
    let reused = found.address == old.address;
    Ok((found, reused))
}

#[test]
fn truth_table() -> Result {
    table(lab()?, SeededRng::new("truth table"), env::number("WEFT_POLICY_CASES"))
}

/// The same where every pod has an address of each family: cells of both.
#[test]
fn truth_table_of_both_families() -> Result {
    table(lab_of("10.32.1.0/25,fd00:77::/48")?, SeededRng::new("both families"), Some(WITH_IPV6))
}

#[test]
fn truth_table_of_ipv6_alone() -> Result {
    let lab = lab_with(|b| b.without_ipv4().range("fd00:77::/121"))?;
    table(lab, SeededRng::new("IPv6 alone"), Some(WITH_IPV6))
}

fn table(mut lab: PolicyLab, mut rng: SeededRng, wanted: Option<usize>) -> Result {
    let start = Instant::now();
    let first = world::check(&mut lab, "without policies")?;
    assert_eq!(first.cells, first.open, "without policies everything is open");
    let (mut cells, mut open, mut case, mut reused) = (0, 0, 0, 0);
    while wanted.map_or(start.elapsed() < BUDGET, |wanted| case < wanted)
        || (open == cells && case < MAX_CASES_WITHOUT_DENIAL)
    {
        case += 1;
        let what = change(&mut lab, &mut rng, case)?;
        reused += usize::from(what.contains("old address"));
        let tally = world::check(&mut lab, &format!("case {case}: {what}"))?;
        cells += tally.cells;
        open += tally.open;
    }
    println!(
        "truth table: {case} cases, {cells} cells, {open} open and {} refused, all as the API \
         says; {reused} addresses came back; {:.1} s",
        cells - open,
        start.elapsed().as_secs_f64()
    );
    assert!(open > 0 && open < cells, "cases that refuse nothing or everything prove nothing");
    Ok(())
}

/// The fields that users get wrong: each enforced more strictly than written, all
/// others as written, and the object has an Event.
#[test]
fn bad_policies_are_closed_and_told() -> Result {
    let mut lab = lab()?;
    lab.api.put(&objects::network_policy(
        "x",
        "odd",
        json!({
            "podSelector": { "matchLabels": { "pod": "a" } },
            "ingress": [
                { "from": [{ "ipBlock": { "cidr": "fd00::/64" } }] },
                { "ports": [{ "port": "this-is-no-port-name" }, { "port": 80 }] },
                { "from": [{ "somethingNew": {} }] },
            ],
        }),
    ))?;
    let tally = world::check(&mut lab, "a policy with odd parts")?;
    println!("{} of {} cells are open", tally.open, tally.cells);
    let policy = lab.policy(1)?;
    assert!(!policy.problems.is_empty(), "nothing is said of the odd parts");
    weft_tests::wait_until("an Event on the policy", Duration::from_secs(30), || {
        let events = lab.api.events()?;
        Ok(events.iter().any(|event| {
            event.about == ("NetworkPolicy".to_owned(), "odd".to_owned()) && event.kind == "Warning"
        }))
    })?;
    lab.api.put(&objects::network_policy(
        "x",
        "odd",
        json!({ "podSelector": {}, "ingress": [{ "ports": [{ "port": 80 }] }] }),
    ))?;
    world::check(&mut lab, "the policy is mended")?;
    weft_tests::wait_until("the Event that it is resolved", Duration::from_secs(30), || {
        let events = lab.api.events()?;
        Ok(events.iter().any(|event| {
            event.about == ("NetworkPolicy".to_owned(), "odd".to_owned()) && event.kind == "Normal"
        }))
    })?;
    Ok(())
}

/// What a node asks of the API server: pods of others only where there is a
/// policy, and everything once.
#[test]
fn the_api_server_is_asked_little() -> Result {
    use weft_tests::apiserver::Verb;
    let mut lab = lab()?;
    lab.converge()?;
    let lists = |lab: &PolicyLab, all: bool| {
        let asked = lab.api.requests();
        let of_pods = asked.iter().filter(|r| r.verb == Verb::List && r.resource == "pods");
        of_pods.filter(|r| r.query.contains("nodeName%21%3D") == all).count()
    };
    assert_eq!((lists(&lab, false), lists(&lab, true)), (3, 0), "before the first policy");
    lab.api.put(&objects::network_policy("x", "closed", json!({ "podSelector": {} })))?;
    world::check(&mut lab, "the first policy")?;
    assert_eq!((lists(&lab, false), lists(&lab, true)), (3, 3), "with a policy");
    // Watches that end are taken up where they were.
    lab.api.cut_watches();
    lab.api.put(&objects::network_policy("y", "closed", json!({ "podSelector": {} })))?;
    world::check(&mut lab, "after the watches were cut")?;
    assert_eq!((lists(&lab, false), lists(&lab, true)), (3, 3), "after the watches were cut");
    // What is not kept any more is listed again.
    lab.api.compact();
    lab.api.cut_watches();
    lab.api.put(&objects::network_policy("z", "closed", json!({ "podSelector": {} })))?;
    world::check(&mut lab, "after versions expired")?;
    Ok(())
}

/// Where the pods of the matrix are.
fn plan(lab: &PolicyLab) -> Plan {
    let pods = lab.pods.iter().filter_map(|(name, pod)| {
        let (namespace, name) = name.split_once('/')?;
        Some(PodPlan {
            namespace: namespace.to_owned(),
            name: name.to_owned(),
            node: format!("n{}", pod.node),
            addresses: pod.addresses(),
        })
    });
    let nodes = lab
        .cluster
        .nodes()
        .iter()
        .map(|node| NodePlan { name: node.plan.name.clone(), addresses: vec![node.plan.address] });
    Plan {
        pods: pods.collect(),
        nodes: nodes.collect(),
        outside: vec![std::net::Ipv4Addr::new(192, 0, 2, 7).into()],
    }
}

/// Every value of every field of a NetworkPolicy with every value of every other:
/// all of them with `WEFT_POLICY_CASES=all`, else as many as fit into the time,
/// evenly spread.
#[test]
fn every_field_and_every_pair() -> Result {
    let every = std::env::var("WEFT_POLICY_CASES").is_ok_and(|text| text == "all");
    let mut rng = SeededRng::new("pairs of fields");
    let mut lab = lab()?;
    let (world, mut cases) = weft_tests::policy::cases(&plan(&lab));
    for space in &world.namespaces {
        let labels = space["metadata"]["labels"].clone();
        lab.api.edit("namespaces", "", &meta(space, "name"), |object| {
            object["metadata"]["labels"] = labels;
        })?;
    }
    for pod in &world.pods {
        lab.api.edit("pods", &meta(pod, "namespace"), &meta(pod, "name"), |object| {
            object["metadata"]["labels"] = pod["metadata"]["labels"].clone();
            object["spec"]["containers"] = pod["spec"]["containers"].clone();
        })?;
    }
    for at in (1..cases.len()).rev() {
        cases.swap(at, rng.below(at + 1));
    }
    let start = Instant::now();
    let (mut done, mut cells, mut open) = (0, 0, 0);
    for case in &cases {
        if !every && start.elapsed() > BUDGET && open < cells {
            break;
        }
        lab.api.put(&case.policy)?;
        let tally = world::check(&mut lab, &case.name)?;
        done += 1;
        cells += tally.cells;
        open += tally.open;
    }
    println!(
        "{done} of {} pairs, {cells} cells, {open} open and {} refused, all as the API says; {:.1} s",
        cases.len(),
        cells - open,
        start.elapsed().as_secs_f64()
    );
    assert!(open > 0 && open < cells, "cases that refuse nothing or everything prove nothing");
    Ok(())
}
