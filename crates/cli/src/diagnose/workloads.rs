//! Resolves kubectl-style names, such as `deploy/web`, to the ends of a traced connection.

use std::collections::BTreeSet;
use std::net::IpAddr;

use anyhow::{Context, Result, bail, ensure};
use weft_diagnose::Request;
use weft_host::text::{join_first, sanitize};
use weft_kube::workload_pods::WorkloadQuery;

use super::endpoints::{Endpoint, cluster_ips, locate, locate_destination, look_up};
use crate::client::Client;
use crate::out::print_stderr;

/// Each supported kind, with its short name in kubectl.
const KINDS: [(&str, &str); 8] = [
    ("Deployment", "deploy"),
    ("StatefulSet", "sts"),
    ("DaemonSet", "ds"),
    ("ReplicaSet", "rs"),
    ("Job", "job"),
    ("CronJob", "cj"),
    ("Service", "svc"),
    ("Pod", "po"),
];

/// Parses a kind as kubectl spells it: `deploy`, `Deployment`, `deployments` or `deployment.apps`.
fn parse_kind(text: &str) -> Option<&'static str> {
    let text = text.to_ascii_lowercase();
    let text = text.trim_end_matches(".apps").trim_end_matches(".batch");
    let singular = text.strip_suffix('s').unwrap_or(text);
    KINDS
        .into_iter()
        .find(|(kind, short)| text == *short || kind.eq_ignore_ascii_case(singular))
        .map(|(kind, _)| kind)
}

/// Locates the source of a connection, or its destination if `source` is given.
pub(super) fn locate_end(
    client: &Client,
    text: &str,
    namespace: Option<&str>,
    source: Option<&Endpoint>,
) -> Result<Endpoint> {
    let locate_plain = if source.is_some() { locate_destination } else { locate };
    match text.split('/').collect::<Vec<_>>()[..] {
        [name] if name.parse::<IpAddr>().is_err() => {
            locate_plain(client, &qualify(namespace, name))
        }
        [kind, name] => match parse_kind(kind) {
            Some(kind) if namespace.is_some() => {
                locate_object(client, namespace, kind, name, source)
            }
            // A namespace may have the name of a kind, and `NAMESPACE/NAME` takes precedence.
            Some(kind) => locate_plain(client, text)
                .or_else(|_| locate_object(client, None, kind, name, source)),
            None => locate_plain(client, text),
        },
        [namespace, kind, name] => {
            let Some(kind) = parse_kind(kind) else {
                bail!("unknown kind `{kind}`; expected one of {}", KINDS.map(|it| it.1).join(", "));
            };
            locate_object(client, Some(namespace), kind, name, source)
        }
        _ => locate_plain(client, text),
    }
}

fn locate_object(
    client: &Client,
    namespace: Option<&str>,
    kind: &str,
    name: &str,
    source: Option<&Endpoint>,
) -> Result<Endpoint> {
    let (qualified, source_pod) =
        (qualify(namespace, name), source.and_then(|it| it.pod.as_deref()));
    if kind == "Pod" {
        return locate(client, &qualified);
    }
    if kind == "Service" {
        ensure!(source.is_some(), "a Service cannot be the source: name a pod or a workload");
        let namespace = namespace.or(source_pod.and_then(namespace_of));
        ensure!(namespace.is_some(), "pass the namespace of the Service `{name}` with -n");
        let addresses = cluster_ips(client, &qualify(namespace, name))?;
        return Ok(Endpoint { node: None, pod: None, addresses });
    }
    let query = WorkloadQuery {
        namespace: namespace.map(str::to_owned),
        kind: kind.to_owned(),
        name: name.to_owned(),
    };
    let pods: Vec<String> = look_up(client, &Request::LocateWorkload(query))?;
    let namespaces: BTreeSet<&str> = pods.iter().filter_map(|pod| namespace_of(pod)).collect();
    ensure!(
        namespaces.len() <= 1,
        "{kind} `{name}` exists in several namespaces ({}): choose one with -n",
        join_first(namespaces.iter(), 4)
    );
    // Network policy never applies to a pod's connections to itself.
    let pod = pods.iter().find(|pod| Some(pod.as_str()) != source_pod).or(pods.first());
    let pod = pod.with_context(|| format!("no running pod belongs to a {kind} `{qualified}`"))?;
    if pods.len() > 1 {
        print_stderr(&sanitize(&format!("{kind} {name} has {} pods; using {pod}", pods.len())));
    }
    locate(client, pod)
}

fn qualify(namespace: Option<&str>, name: &str) -> String {
    namespace.map_or_else(|| name.to_owned(), |namespace| format!("{namespace}/{name}"))
}

fn namespace_of(pod: &str) -> Option<&str> {
    pod.split_once('/').map(|(namespace, _)| namespace)
}
