//! Names for the addresses in flows: of pods by their nodes, of services by the API server.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use weft_host::collections::CollectTree;
use weft_kube::service_names::ServiceNames;
use weft_mesh::net::{Liveness, Member, MeshView, PeerNet};
use weft_proto::api::flows::{End, Flow, Flows};
use weft_proto::api::network::NodeReport;
use weft_proto::id::NodeId;

use crate::daemon::App;
use crate::ui::cache::Cache;
use crate::ui::questions::{Question, ask_one};
use crate::ui::report::name_of;

/// Nodes that are asked for their pods for one list: the owners of its first addresses.
const MOST_NODES: usize = 32;
const PATIENCE: Duration = Duration::from_secs(1);

type Pods = BTreeMap<IpAddr, String>;

/// What others have answered lately.
pub(super) struct Known {
    pods: Cache<Arc<Pods>>,
    services: Cache<Result<Arc<ServiceNames>, String>>,
}

impl Default for Known {
    fn default() -> Self {
        Self {
            pods: Cache::new(Duration::from_secs(5), 2 * MOST_NODES),
            services: Cache::new(Duration::from_secs(60), 1),
        }
    }
}

impl Known {
    /// True if nothing is kept any more.
    pub(super) fn expire(&self, now: Instant) -> bool {
        self.pods.expire(now) & self.services.expire(now)
    }
}

/// The pods of this node.
pub(super) fn of_pods(app: &App) -> Pods {
    let mut pods = Pods::new();
    app.ipam.with_leases(|leases| {
        for lease in leases.values().filter(|lease| lease.key != App::own_key()) {
            pods.extend(lease.addresses.iter().map(|address| (*address, name_of(lease))));
        }
    });
    pods
}

fn ends(flows: &mut Flows) -> impl Iterator<Item = &mut End> {
    flows.flows.iter_mut().flat_map(|flow| [&mut flow.from, &mut flow.to])
}

fn fill(flows: &mut Flows, names: &Pods) {
    for end in ends(flows).filter(|end| end.name.is_none()) {
        end.name = end.address.and_then(|address| names.get(&address).cloned());
    }
}

/// The nodes that have each address. Every site behind NAT may use the same private ones.
struct Nodes<'a>(BTreeMap<IpAddr, Vec<&'a Member>>);

impl<'a> Nodes<'a> {
    fn new(view: &'a MeshView) -> Self {
        let mut nodes = BTreeMap::<_, Vec<_>>::new();
        for member in view.members.values() {
            for address in member.record.overlay.iter().chain(&member.record.underlay) {
                nodes.entry(*address).or_default().push(member);
            }
        }
        Self(nodes)
    }

    /// The node at this address, for the node that has counted. Nobody knows which nodes share a
    /// site, so a private address behind NAT names only that node itself.
    fn name(&self, address: IpAddr, counted_on: &str) -> Option<String> {
        let is_here = |member: &Member| member.record.name == counted_on;
        let is_private = |Member { record, .. }: &Member| {
            record.is_behind_nat() && record.real_addresses().any(|own| own == address)
        };
        let holders = self.0.get(&address)?.iter().filter(|it| is_here(it) || !is_private(it));
        // A new machine may have got the address of a dead one.
        let holder = holders.max_by_key(|it| (is_here(it), it.liveness != Liveness::Dead))?;
        Some(format!("node {}", holder.record.name))
    }
}

/// Names what the counting nodes could not.
pub(super) async fn complete(app: &App, flows: &mut Flows) {
    // One node's pods are the other end of another node's flows.
    let named = ends(flows).filter_map(|end| end.address.zip(end.name.clone())).collect_tree();
    fill(flows, &named);
    let view = app.mesh.view();
    let nodes = Nodes::new(&view);
    for Flow { node, from, to, .. } in &mut flows.flows {
        for end in [from, to].into_iter().filter(|end| end.name.is_none()) {
            end.name = end.address.and_then(|address| nodes.name(address, node));
        }
    }

    let (ledger, mut owners) = (app.consensus.ledger(), Vec::new());
    for end in ends(flows).filter(|end| end.name.is_none()) {
        let owner = end.address.and_then(|address| ledger.owner_of(address)).map(|it| it.owner);
        let new = owner.filter(|owner| owners.len() < MOST_NODES && !owners.contains(owner));
        owners.extend(new);
    }
    if app.mesh.key().is_none() && owners.iter().any(|owner| *owner != app.me) {
        owners.clear();
        flows.notes.push("pods of other nodes have no names without a cluster key".to_owned());
    }
    for pods in join_all(owners.into_iter().map(|owner| pods_of(app, owner))).await {
        fill(flows, &pods);
    }
    name_services(app, flows, &nodes).await;
}

async fn pods_of(app: &App, node: NodeId) -> Arc<Pods> {
    let ask = Box::pin(async {
        let report: NodeReport =
            ask_one(app, node, &Question::Pods, PATIENCE).await.unwrap_or_default();
        let mut pods = Pods::new();
        for pod in report.pods {
            pods.extend(pod.addresses.iter().map(|address| (*address, pod.name.clone())));
        }
        Arc::new(pods)
    });
    app.health.watching.flows.names.pods.get(&node.to_string(), ask).await
}

async fn name_services(app: &App, flows: &mut Flows, nodes: &Nodes<'_>) {
    let mut services = Arc::default();
    if let Some(wired) = &app.kubernetes
        && flows.flows.iter().any(|flow| flow.service.is_some())
    {
        let list = Box::pin(async {
            wired.kube.service_names().await.map(Arc::new).map_err(|error| error.to_string())
        });
        match app.health.watching.flows.names.services.get("", list).await {
            Ok(listed) => services = listed,
            Err(why) => {
                flows.notes.push(format!("services have no names: cannot list them: {why}"));
            }
        }
    }
    for Flow { node, service, .. } in &mut flows.flows {
        let Some(End { address: Some(address), port, name }) = service else { continue };
        *name = match nodes.name(*address, node) {
            // A node port, or else a host port.
            Some(node) => {
                let service = port.and_then(|port| services.at_node_port(port));
                Some(service.map_or(node, str::to_owned))
            }
            None => services.at(*address).map(str::to_owned),
        };
    }
}
