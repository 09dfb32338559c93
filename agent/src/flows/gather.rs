//! One list of the flows of several nodes.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use futures_util::future::join_all;
use weft_cluster::leases::BackendError;
use weft_proto::api::flows::{Flow, Flows};
use weft_proto::id::NodeId;

use super::filter::matches_flow;
use super::{Scope, Selection, local, names};
use crate::daemon::App;
use crate::nodes::ask::others;
use crate::ui::questions::{Question, ask_one, find};

/// Each node that is asked takes a connection, and reads its whole table.
const MOST_NODES: usize = 64;
const ANSWER_TIMEOUT: Duration = Duration::from_secs(3);
/// With a filter, each node first lists at least so many flows, which include all its refusals.
const MIN_UNFILTERED_FLOWS: usize = 512;

/// Asks the nodes. Of several, one that does not answer is named in a note.
///
/// A node knows only the names of its own pods, yet it may refuse any pod's packets. So the filter
/// is applied here, to the merged and named list.
pub(crate) async fn gather(
    app: &App,
    scope: &Scope,
    selection: &Selection,
) -> Result<Flows, BackendError> {
    let mut nodes = vec![(app.me, app.config.node_name.clone())];
    match scope {
        Scope::Here => {}
        Scope::Node(name) => nodes = vec![find(app, name)?],
        Scope::Cluster => nodes.extend(others(app)),
    }
    if nodes.len() > MOST_NODES {
        let why = format!("flows of all nodes are listed for up to {MOST_NODES} nodes: choose one");
        return Err(BackendError::Bad(why));
    }
    let answers = nodes.iter().map(|(node, _)| ask_node(app, *node, scope, selection));
    let mut all = Flows::default();
    for ((_, name), answer) in nodes.iter().zip(join_all(answers).await) {
        match answer {
            Ok(Flows { flows, truncated, notes }) => {
                all.flows.extend(flows.into_iter().map(|flow| Flow { node: name.clone(), ..flow }));
                all.notes.extend(notes.iter().map(|note| format!("{name}: {note}")));
                all.truncated |= truncated;
            }
            Err(why) if *scope == Scope::Cluster => all.notes.push(format!("{name}: {why}")),
            Err(why) => return Err(BackendError::NotReady(format!("{name}: {why}"))),
        }
    }
    all.flows = merge(all.flows);
    if let Some(filter) = &selection.pod {
        names::name_ends(app, &mut all).await;
        all.flows.retain(|flow| matches_flow(filter, flow));
    }
    all.truncated |= local::truncate(&mut all.flows, selection.limit);
    names::name_ends(app, &mut all).await;
    names::name_services(app, &mut all).await;
    Ok(all)
}

/// Returns a superset of a node's flows that match the selection.
async fn ask_node(
    app: &App,
    node: NodeId,
    scope: &Scope,
    selection: &Selection,
) -> Result<Flows, String> {
    let ask = |selection: Selection| async move {
        ask_one::<Flows>(app, node, &Question::Flows(selection), ANSWER_TIMEOUT).await
    };
    let Some(filter) = &selection.pod else { return ask(selection.clone()).await };
    let limit = selection.limit.max(MIN_UNFILTERED_FLOWS);
    let unfiltered = ask(Selection { pod: None, limit, ..selection.clone() }).await?;
    if !unfiltered.truncated {
        return Ok(unfiltered);
    }
    // The node's own filter also finds flows beyond the limit.
    let mut found = ask(selection.clone()).await?;
    let key = |flow: &Flow| {
        let service = flow.service.as_ref().map(|end| (end.address, end.port));
        (ends(flow), service, flow.refused.as_ref().map(|refusal| refusal.direction.clone()))
    };
    let listed: BTreeSet<_> = found.flows.iter().map(key).collect();
    found.flows.extend(unfiltered.flows.into_iter().filter(|flow| !listed.contains(&key(flow))));
    if *scope != Scope::Cluster && filter.parse::<IpAddr>().is_err() {
        found.notes.push(format!(
            "pods of other nodes were only searched in the first {limit} flows: \
             filter by address to search all"
        ));
    }
    Ok(found)
}

type Ends = (Option<IpAddr>, Option<IpAddr>, Option<u16>, String);

fn ends(flow: &Flow) -> Ends {
    (flow.from.address, flow.to.address, flow.to.port, flow.protocol.clone())
}

/// Lists each flow once: refused ones first, the latest on top; then failing ones; then the busiest.
pub(super) fn merge(mut flows: Vec<Flow>) -> Vec<Flow> {
    // The client's node has named the client. Only that node knows which service was called.
    let at_client = |flow: &Flow| flow.from.name.is_some() || flow.service.is_some();
    // For the same ends: the node whose count is taken, and whether they were refused.
    let mut seen: BTreeMap<Ends, (Option<String>, bool)> = BTreeMap::new();
    for flow in &flows {
        let (node, refused) = seen.entry(ends(flow)).or_default();
        if flow.refused.is_some() {
            *refused = true;
        } else if node.is_none() || at_client(flow) {
            *node = Some(flow.node.clone());
        }
    }
    flows.retain(|flow| {
        let (node, refused) = &seen[&ends(flow)];
        let is_sum = flow.from.address.is_none() || flow.to.address.is_none();
        // What the server's node refuses, the client's node tracks as unanswered.
        let counts = node.as_ref() == Some(&flow.node) && (flow.answered || !refused);
        flow.refused.is_some() || is_sum || counts
    });
    let mut sorted = BTreeMap::new();
    for (index, flow) in flows.into_iter().enumerate() {
        let ago = (flow.refused.is_none(), flow.refused.as_ref().map(|refusal| refusal.ago_s));
        let rate = flow.bytes_per_second.iter().sum::<f64>() as u64;
        let bytes = flow.bytes[0].saturating_add(flow.bytes[1]);
        sorted.insert((ago, !flow.is_failing(), !rate, !bytes, index), flow);
    }
    sorted.into_values().collect()
}

#[cfg(test)]
mod tests {
    use weft_proto::api::flows::{End, Refusal};

    use super::*;

    /// From a pod of n1 to a port on n2, as `node` counts it.
    fn flow(node: &str, port: u16, rate: f64) -> Flow {
        let name = (node == "n1").then(|| "shop/web".to_owned());
        Flow {
            node: node.to_owned(),
            from: End { address: Some([10, 32, 0, 1].into()), port: None, name },
            to: End { address: Some([10, 32, 1, 1].into()), port: Some(port), name: None },
            answered: rate > 0.0,
            bytes_per_second: [rate, 0.0],
            ..Flow::default()
        }
    }

    #[test]
    fn a_flow_is_listed_once_by_the_node_that_knows_most() {
        let refused = Flow { refused: Some(Refusal::default()), ..flow("n2", 22, 0.0) };
        let merged = merge(vec![
            flow("n2", 80, 5.0),
            flow("n1", 80, 5.0),
            flow("n1", 22, 0.0),
            flow("n2", 81, 9.0),
            flow("n1", 23, 0.0),
            refused,
        ]);
        let seen: Vec<_> = merged.iter().map(|it| (&*it.node, it.to.port.unwrap())).collect();
        assert_eq!(seen, [("n2", 22), ("n2", 81), ("n1", 80), ("n1", 23)]);
    }
}
