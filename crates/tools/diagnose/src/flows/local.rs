//! Lists the flows of this node, and rate limits the conntrack dumps.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use weft_api::messages::Selection;
use weft_canary::Canary;
use weft_cluster::consensus::ConsensusHandle;
use weft_cluster::leases::IpamService;
use weft_dataplane::{DataplaneHandle, Flows as FastFlows};
use weft_firewall::Firewall;
use weft_host::machine;
use weft_host::text::pluralize;
use weft_mesh::MeshHandle;
use weft_mesh::net::PeerNet;
use weft_multicast::Multicast;
use weft_netlink::thread;
use weft_policy::engine::EngineHandle;
use weft_proto::api::flows::{Flow, Flows, MAX_FLOWS};
use weft_status::multicast::summarize_members;

use super::conntrack;
use super::filter::matches_end;
use super::merge::sort_flows;
use super::pods::{fill_pod_names, local_pods};
use super::table::{Builder, PodNetwork, Table};

/// Interval between the starts of the first two conntrack snapshots. Computing rates needs two
/// snapshots.
const INITIAL_DUMP_INTERVAL: Duration = Duration::from_millis(300);
/// Minimum interval between two dumps of the conntrack table. Even with few connections a dump
/// takes about 15 ms, because the kernel walks all hash buckets.
const MIN_DUMP_INTERVAL: Duration = Duration::from_secs(4);
/// The interval between dumps is at least this multiple of a dump's CPU time. This keeps usage
/// below 1% of one CPU, regardless of the number of connections and clients.
const DUMP_INTERVAL_FACTOR: u32 = 125;
/// How long a conntrack snapshot is kept after the next one is due, so that rates can be computed
/// between two scrapes.
const SNAPSHOT_RETENTION_PERIOD: Duration = Duration::from_secs(90);
/// Timeout for fetching the flows that network policy has recently denied. The policy thread may be
/// busy applying a large change.
const POLICY_TIMEOUT: Duration = Duration::from_secs(1);

/// Lists the flows of this node.
pub(crate) struct LocalFlows {
    pub(crate) mesh: MeshHandle,
    pub(crate) consensus: ConsensusHandle,
    pub(crate) ipam: Arc<IpamService>,
    pub(crate) dataplane: DataplaneHandle,
    pub(crate) policy: Option<EngineHandle>,
    pub(crate) multicast: Option<Multicast>,
    pub(crate) firewall: Arc<Firewall>,
    pub(crate) canary: Arc<Canary>,
    pub(crate) reader: Reader,
}

impl LocalFlows {
    /// Lists the flows of this node, with names for local pods. A filter by name matches only local
    /// pods.
    pub(crate) async fn list(&self, selection: &Selection) -> Flows {
        let limit = selection.limit.min(MAX_FLOWS);
        let pods = local_pods(&self.ipam);
        let is_selected = |ends: [Option<IpAddr>; 3]| {
            let name = |address: Option<IpAddr>| Some(pods.get(&address?)?.name.as_str());
            let matches = |filter| ends.into_iter().any(|end| matches_end(filter, end, name(end)));
            selection.pod.as_deref().is_none_or(matches)
        };
        let has_port = |port| selection.port.is_none() || selection.port == port;
        let is_listed = |flow: &Flow| {
            is_selected([flow.from.address, flow.to.address, None]) && has_port(flow.to.port)
        };
        let (mut flows, mut notes) = (Vec::new(), Vec::new());
        if let Some(policy) = &self.policy {
            match tokio::time::timeout(POLICY_TIMEOUT, policy.recent_denials()).await {
                Ok(Ok(refused)) => flows = refused,
                _ => {
                    notes.push(
                        "denied flows are missing: the network policy engine is busy".to_owned(),
                    );
                }
            }
        }
        flows.extend(self.firewall.flows().await);
        flows.retain(is_listed);
        let now_ms = machine::now_ms();
        for Flow { refused, latest_ms, .. } in &mut flows {
            *latest_ms = refused.as_ref().map(|it| now_ms.saturating_sub(it.ago_s * 1000));
        }
        if !selection.refused {
            let reader = &self.reader;
            match reader.table(self.pod_network(), self.dataplane.flows()).await {
                Ok(table) => {
                    let server = |server: Option<(IpAddr, u16)>| server.map(|(address, _)| address);
                    flows.extend(table.select(limit + 1, |key| {
                        is_selected([key.client, server(key.server), server(key.service)])
                            && has_port(key.server.map(|(_, port)| port))
                    }));
                    notes.extend(uncounted_note(&table));
                }
                Err(why) => notes.push(why),
            }
        }
        if let Some(multicast) = self.multicast.as_ref().filter(|_| !selection.refused) {
            flows.extend(multicast.flows().into_iter().filter(is_listed));
            flows = sort_flows(flows);
        }
        let truncated = truncate(&mut flows, limit);
        fill_pod_names(&mut flows, &pods);
        self.fill_group_members(&mut flows);
        self.fill_dns_names(&mut flows).await;
        Flows { flows, truncated, notes }
    }

    fn fill_group_members(&self, flows: &mut [Flow]) {
        let Some(multicast) = &self.multicast else { return };
        for flow in flows {
            let ends = flow.from.address.zip(flow.to.address.filter(IpAddr::is_multicast));
            let group = ends.and_then(|(sender, group)| multicast.find_members(sender, group).ok());
            flow.group_members = group.as_ref().map(summarize_members);
        }
    }

    /// Adds the names that local pods have resolved to the flows' servers, unless that takes too long.
    async fn fill_dns_names(&self, flows: &mut [Flow]) {
        let Some(policy) = &self.policy else { return };
        let ends = |flow: &Flow| Some([flow.from.address?, flow.to.address?]);
        let query = policy.dns_names(flows.iter().filter_map(ends).collect());
        let names = tokio::time::timeout(POLICY_TIMEOUT, query).await.unwrap_or_default();
        for flow in flows {
            flow.to.dns_name = ends(flow).and_then(|it| names.get(&it)).cloned();
        }
    }

    /// Calls `each` for every flow in conntrack, with the time of the snapshot in Unix milliseconds.
    pub(crate) async fn for_each_tracked(
        &self,
        mut each: impl FnMut(&Flow, u64),
    ) -> Result<(), String> {
        let table = self.reader.table(self.pod_network(), self.dataplane.flows()).await?;
        table.flows.iter().for_each(|it| each(&table.to_flow(it), table.taken_ms));
        Ok(())
    }

    fn pod_network(&self) -> PodNetwork {
        let view = self.mesh.view();
        let nodes = view.members.values().flat_map(|member| member.record.overlay.iter().copied());
        let ranges = self.consensus.ledger().ranges().to_vec();
        PodNetwork {
            ranges,
            nodes: nodes.chain(self.ipam.own_addresses()).collect(),
            canary: self.canary.recent_addresses(),
        }
    }
}

struct Snapshot {
    taken_at: Instant,
    next_due: Instant,
    table: Arc<Table>,
}

/// Holds the latest snapshot of the conntrack table. The lock is held during a dump, so that
/// concurrent requests share one dump.
#[derive(Default)]
pub(crate) struct Reader(Arc<tokio::sync::Mutex<Option<Snapshot>>>);

impl Reader {
    async fn table(&self, network: PodNetwork, fast: Arc<FastFlows>) -> Result<Arc<Table>, String> {
        let mut last = Arc::clone(&self.0).lock_owned().await;
        if let Some(fresh) = last.as_ref().filter(|last| Instant::now() < last.next_due) {
            return Ok(Arc::clone(&fresh.table));
        }
        // The lock moves into the blocking task, so a client that disconnects and retries does not
        // start a second dump.
        let work = move || {
            let previous = match last.take() {
                Some(previous) => previous,
                None => take_snapshot(&network, &fast, None).inspect(|first| {
                    std::thread::sleep(
                        INITIAL_DUMP_INTERVAL.saturating_sub(first.taken_at.elapsed()),
                    );
                })?,
            };
            Ok(Arc::clone(&last.insert(take_snapshot(&network, &fast, Some(&previous))?).table))
        };
        machine::blocking(work).await.map_err(|error| error.to_string())?
    }

    /// Drops the conntrack snapshot if it has expired. Returns true if none remains.
    pub(crate) fn expire(&self, now: Instant) -> bool {
        self.0.try_lock().is_ok_and(|mut last| {
            last.take_if(|last| now >= last.next_due + SNAPSHOT_RETENTION_PERIOD);
            last.is_none()
        })
    }
}

fn take_snapshot(
    network: &PodNetwork,
    fast: &FastFlows,
    previous: Option<&Snapshot>,
) -> Result<Snapshot, String> {
    let (at, used) = (Instant::now(), thread::cpu_time());
    let mut builder =
        Builder::new(network, previous.map(|previous| &*previous.table), machine::now_ms());
    let bytes =
        fast.bytes().map_err(|why| format!("cannot read the fast path's counters: {why}"))?;

    conntrack::dump(
        fast,
        &bytes,
        |it| network.is_canary_probe(it),
        |connection| builder.add(connection),
    )
    .map_err(|why| format!("cannot read the conntrack table: {why}"))?;
    let table = builder.finish(previous.map_or_default(|previous| at - previous.taken_at));
    let interval =
        MIN_DUMP_INTERVAL.max(thread::cpu_time().saturating_sub(used) * DUMP_INTERVAL_FACTOR);
    Ok(Snapshot { taken_at: at, next_due: at + interval, table: Arc::new(table) })
}

/// Truncates `flows`, which must be ordered denied, failing, other, to `limit` entries. Denied
/// flows get half of the slots and failing flows half of the rest, or more if later flows leave
/// slots unused. Returns true if flows were removed.
pub(crate) fn truncate(flows: &mut Vec<Flow>, limit: usize) -> bool {
    let classes: [fn(&Flow) -> bool; 2] = [|flow| flow.refused.is_some(), Flow::is_failing];
    let (all, mut kept) = (flows.len(), 0);
    for is_member in classes {
        let members = flows[kept..].iter().take_while(|flow| is_member(flow)).count();
        let (free, later) = (limit - kept, flows.len() - kept - members);
        let slots = free.div_ceil(2).max(free.saturating_sub(later)).min(members);
        flows.drain(kept + slots..kept + members);
        kept += slots;
    }
    flows.truncate(limit);
    flows.len() < all
}

/// Returns a note if some conntrack entries have no byte counters.
fn uncounted_note(table: &Table) -> Option<String> {
    (table.uncounted > 0).then(|| {
        let some = pluralize(table.uncounted, "connection");
        format!("no bytes are counted for {some} from before nf_conntrack_acct was set")
    })
}

#[cfg(test)]
mod tests {
    use weft_proto::api::flows::FlowDenial;

    use super::*;

    #[test]
    fn failing_flows_leave_room_for_other_flows() {
        let refused = Flow { refused: Some(FlowDenial::default()), ..Flow::default() };
        let failing = Flow { unanswered: 1, ..Flow::default() };
        let mut flows = [refused, failing, Flow::default()].map(|flow| vec![flow; 20]).concat();
        assert!(truncate(&mut flows, 8));
        let classes: Vec<_> =
            flows.iter().map(|it| (it.refused.is_some(), it.is_failing())).collect();
        let expected = [vec![(true, false); 4], vec![(false, true); 2], vec![(false, false); 2]];
        assert_eq!(classes, expected.concat());
    }

    #[test]
    fn denied_flows_leave_room_for_other_flows() {
        let kept = |refused: usize, others: usize| {
            let flow =
                |n| Flow { refused: (n < refused).then(FlowDenial::default), ..Flow::default() };
            let mut flows: Vec<_> = (0..refused + others).map(flow).collect();
            let truncated = truncate(&mut flows, 10);
            (flows.iter().filter(|flow| flow.refused.is_some()).count(), flows.len(), truncated)
        };
        assert_eq!(kept(20, 20), (5, 10, true));
        assert_eq!(kept(20, 2), (8, 10, true));
        assert_eq!(kept(1, 20), (1, 10, true));
        assert_eq!(kept(7, 3), (7, 10, false));
    }
}
