//! The policies of `examples/policy-rewrites.yaml`, which replace those of other CNI plugins.

use std::collections::BTreeSet;
use std::net::{IpAddr, TcpListener, TcpStream};
use std::time::Duration;

use anyhow::{Context, ensure};
use serde_json::Value;
use weft_lab::netns::Netns;
use weft_tests::apiserver::objects;
use weft_tests::policy_lab::PolicyLab;
use weft_tests::{Result, WAIT_TIMEOUT, manifest};

use crate::policy::{list_policies, metadata_field, remove_policy};

const EXAMPLE: &str = "examples/policy-rewrites.yaml";
const PORTS: [u16; 3] = [53, 5432, 6443];
/// A connection counts as denied if it has no answer after this time.
const DENIAL_TIMEOUT: Duration = Duration::from_millis(700);
const WEB: &str = "shop/web";
const DB: &str = "shop/db";
const PROMETHEUS: &str = "monitoring/prometheus";
const DNS: &str = "kube-system/kube-dns";
/// A node without pods.
const NODE: &str = "node";
/// A host outside the nodes' subnet. It has no route to the pods, so it is only a server.
const WORLD: &str = "world";

/// Returns whether a connection from a client to a server's port must be allowed.
type Intent = fn(&str, &str, u16) -> bool;

/// The policies to apply together, and what their comments promise.
const CASES: [(&[&str], Intent); 11] = [
    (&[], |_, _, _| true),
    (&["selectors"], |from, to, port| to != DB || matches!((from, port), (WEB | PROMETHEUS, 5432))),
    (&["service"], |from, to, port| from != WEB || matches!((to, port), (DB, 5432) | (DNS, 53))),
    (&["world"], |from, to, _| from != WEB || to == WORLD),
    (&["nodes"], |from, to, port| from != WEB || (to, port) == (NODE, 6443)),
    (&["cluster"], |from, to, _| (from, to) != (WEB, WORLD)),
    (&["deny", "selectors"], |from, to, port| match to {
        DB => (from, port) == (WEB, 5432),
        WEB => port != 5432 || matches!(from, DB | NODE),
        _ => true,
    }),
    (&["allow"], |_, _, _| true),
    (&["allow", "selectors"], |from, to, port| {
        to != DB || from == PROMETHEUS || (from, port) == (WEB, 5432)
    }),
    (&["default-deny"], |from, to, _| from == NODE || (from == DNS && matches!(to, NODE | WORLD))),
    (&["default-deny", "service", "selectors"], |from, to, port| match from {
        NODE => to != DB,
        DNS => matches!(to, NODE | WORLD),
        _ => matches!((from, to, port), (WEB, DB, 5432) | (WEB, DNS, 53)),
    }),
];

struct Host {
    name: String,
    netns: Netns,
    address: IpAddr,
    _listeners: Vec<TcpListener>,
}

impl Host {
    fn listen(name: &str, netns: Netns, address: IpAddr) -> Result<Self> {
        let bind = || PORTS.iter().map(|port| TcpListener::bind((address, *port))).collect();
        let listeners: std::io::Result<_> = netns.run(bind)?;
        Ok(Self { name: name.to_owned(), netns, address, _listeners: listeners? })
    }
}

fn add_hosts(lab: &mut PolicyLab) -> Result<Vec<Host>> {
    let mut hosts = Vec::new();
    // The last two pods each match only one of the two selectors for Prometheus.
    let pods = [WEB, DB, PROMETHEUS, DNS, "monitoring/web", "other/prometheus"];
    for (index, name) in pods.into_iter().enumerate() {
        let (namespace, app) = name.split_once('/').context("no namespace")?;
        let labels = [("kubernetes.io/metadata.name", namespace)];
        lab.api.put(&objects::namespace(namespace, &labels))?;
        let pod = lab.add(namespace, app, index % 2 + 1, &[("app", app), ("k8s-app", app)])?;
        hosts.push(Host::listen(name, Netns::named(&pod.plan.netns), pod.address)?);
    }
    let node = lab.cluster.node(3);
    hosts.push(Host::listen(NODE, node.netns(), node.plan.address)?);
    let (underlay, address) = (lab.cluster.underlay(), IpAddr::from([203, 0, 113, 1]));
    underlay.ip(&format!("addr add {address}/32 dev br0\n"))?;
    hosts.push(Host::listen(WORLD, underlay, address)?);
    Ok(hosts)
}

/// Tries all connections at once, and describes those whose result differs from `intent`.
fn find_mismatches(hosts: &[Host], intent: Intent) -> Result<Vec<String>> {
    let connect = |from: &Host, to: &Host, port| -> Result<Option<String>> {
        let is_allowed = intent(&from.name, &to.name, port);
        let timeout = if is_allowed { WAIT_TIMEOUT } else { DENIAL_TIMEOUT };
        let server = (to.address, port).into();
        let result = from.netns.run(|| TcpStream::connect_timeout(&server, timeout).map(drop))?;
        let is_wrong = result.is_ok() != is_allowed;
        Ok(is_wrong.then(|| format!("{} -> {}:{port}: {result:?}", from.name, to.name)))
    };
    std::thread::scope(|scope| {
        let mut threads = Vec::new();
        for from in hosts.iter().filter(|host| host.name != WORLD) {
            for to in hosts.iter().filter(|host| host.name != from.name) {
                threads.extend(PORTS.map(|port| scope.spawn(move || connect(from, to, port))));
            }
        }
        let mut mismatches = Vec::new();
        for thread in threads {
            mismatches.extend(thread.join().ok().context("a client panicked")??);
        }
        Ok(mismatches)
    })
}

#[test]
fn each_rewritten_form_allows_exactly_what_it_promises() -> Result {
    let mut lab = PolicyLab::start(|builder| builder.range("10.244.0.0/16"))?;
    let hosts = add_hosts(&mut lab)?;
    let node_cidr = ipnet::IpNet::new(lab.cluster.node(1).plan.address, 27)?.trunc();
    let example = manifest::read(EXAMPLE)?.replace("192.0.2.0/27", &node_cidr.to_string());
    let policies: Vec<Value> = serde_saphyr::from_multiple(&example)?;
    for (names, intent) in CASES {
        list_policies(&lab)?.iter().try_for_each(|policy| remove_policy(&lab, policy))?;
        for name in names {
            let policy = policies.iter().find(|policy| metadata_field(policy, "name") == *name);
            lab.api.put(policy.with_context(|| format!("{EXAMPLE} has no policy {name}"))?)?;
        }
        lab.converge()?;
        let mismatches = find_mismatches(&hosts, intent)?;
        ensure!(mismatches.is_empty(), "with {names:?}: {mismatches:#?}");
    }
    Ok(())
}

#[test]
fn each_rewritten_form_is_tested_and_in_the_manual() -> Result {
    let tested = BTreeSet::from_iter(CASES.iter().flat_map(|(names, _)| names.iter().copied()));
    let page = manifest::read("docs/cilium.md")?;
    for policy in manifest::documents(EXAMPLE)? {
        let name = metadata_field(&policy, "name");
        ensure!(tested.contains(name.as_str()), "no case applies {name}");
        ensure!(page.contains(&format!("| `{name}`: ")), "the table has no row for {name}");
    }
    Ok(())
}
