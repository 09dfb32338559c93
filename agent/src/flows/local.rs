//! The flows of this node: when the kernel is read, and what of it is listed.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use nix::sys::resource::{UsageWho, getrusage};
use nix::sys::time::TimeValLike;
use weft_dataplane::Flows as FastFlows;
use weft_host::machine;
use weft_host::text::count;
use weft_mesh::net::PeerNet;
use weft_proto::api::flows::{Flow, Flows, MAX_FLOWS};

use super::filter::matches_end;
use super::table::{Builder, PodNetwork, Table};
use super::{Selection, conntrack, names};
use crate::daemon::App;

/// Between the starts of the first two readings: one alone has no rates.
const FIRST_PAUSE: Duration = Duration::from_millis(300);
/// Also with few connections a reading takes some 15 ms: the kernel walks through all its buckets.
const SHORTEST_PAUSE: Duration = Duration::from_secs(4);
/// The pause is so many times the processor time of a reading: less than 1 % of a processor,
/// however many connections there are and however many ask.
const PAUSE_FACTOR: u32 = 125;
/// A reading is kept so long after the next one was due, for rates between two scrapes.
const KEPT: Duration = Duration::from_secs(90);
/// The policy thread may be in the middle of a large change.
const POLICY_PATIENCE: Duration = Duration::from_secs(1);

struct Reading {
    at: Instant,
    next: Instant,
    table: Arc<Table>,
}

/// The last reading. Its lock is held while the kernel is read, so that all who ask share one.
#[derive(Default)]
pub(super) struct Reader(Arc<tokio::sync::Mutex<Option<Reading>>>);

impl Reader {
    async fn table(&self, network: PodNetwork, fast: Arc<FastFlows>) -> Result<Arc<Table>, String> {
        let mut last = Arc::clone(&self.0).lock_owned().await;
        if let Some(fresh) = last.as_ref().filter(|last| Instant::now() < last.next) {
            return Ok(Arc::clone(&fresh.table));
        }
        // The lock goes along: who hangs up and asks again starts no second reading.
        let work = move || {
            let before = match last.take() {
                Some(before) => before,
                None => read(&network, &fast, None).inspect(|first| {
                    std::thread::sleep(FIRST_PAUSE.saturating_sub(first.at.elapsed()));
                })?,
            };
            Ok(Arc::clone(&last.insert(read(&network, &fast, Some(&before))?).table))
        };
        machine::blocking(work).await.map_err(|error| error.to_string())?
    }

    /// True if nothing is kept any more.
    pub(super) fn expire(&self, now: Instant) -> bool {
        self.0.try_lock().is_ok_and(|mut last| {
            last.take_if(|last| now >= last.next + KEPT);
            last.is_none()
        })
    }
}

fn read(
    network: &PodNetwork,
    fast: &FastFlows,
    before: Option<&Reading>,
) -> Result<Reading, String> {
    let (at, used) = (Instant::now(), thread_time());
    let mut builder = Builder::new(network, before.map(|before| &*before.table), machine::now_ms());
    let fast =
        fast.bytes().map_err(|why| format!("cannot read the fast path's counters: {why}"))?;
    conntrack::read(&fast, |connection| builder.add(connection))
        .map_err(|why| format!("cannot read connection tracking: {why}"))?;
    let table = builder.finish(before.map(|before| at - before.at).unwrap_or_default());
    let pause = SHORTEST_PAUSE.max(thread_time().saturating_sub(used) * PAUSE_FACTOR);
    Ok(Reading { at, next: at + pause, table: Arc::new(table) })
}

/// Processor time of the calling thread, the kernel's part included.
fn thread_time() -> Duration {
    let used = getrusage(UsageWho::RUSAGE_THREAD).map(|it| it.user_time() + it.system_time());
    Duration::from_micros(used.map_or(0, |used| used.num_microseconds().unsigned_abs()))
}

/// Keeps `limit` of `flows`, which are sorted as refused, failing, others. Refused flows get half
/// of the places and failing flows half of the rest, or more if the others leave them. Returns true
/// if flows were removed.
pub(super) fn truncate(flows: &mut Vec<Flow>, limit: usize) -> bool {
    let classes: [fn(&Flow) -> bool; 2] = [|flow| flow.refused.is_some(), Flow::is_failing];
    let (all, mut kept) = (flows.len(), 0);
    for is_member in classes {
        let members = flows[kept..].iter().take_while(|flow| is_member(flow)).count();
        let (room, later) = (limit - kept, flows.len() - kept - members);
        let places = room.div_ceil(2).max(room.saturating_sub(later)).min(members);
        flows.drain(kept + places..kept + members);
        kept += places;
    }
    flows.truncate(limit);
    flows.len() < all
}

fn pod_network(app: &App) -> PodNetwork {
    let view = app.mesh.view();
    let nodes = view.members.values().flat_map(|member| member.record.overlay.iter().copied());
    let ranges = app.consensus.ledger().ranges().to_vec();
    PodNetwork { ranges, nodes: nodes.chain(app.own_addresses()).collect() }
}

/// The flows of this node, with the names of its own pods. A filter by name only finds those pods.
pub(crate) async fn list(app: &App, selection: &Selection) -> Flows {
    let limit = selection.limit.min(MAX_FLOWS);
    let pods = names::of_pods(app);
    let wanted = |ends: [Option<IpAddr>; 2]| {
        let name = |address: Option<IpAddr>| Some(pods.get(&address?)?.name.as_str());
        let matches = |filter| ends.into_iter().any(|end| matches_end(filter, end, name(end)));
        selection.pod.as_deref().is_none_or(matches)
    };
    let (mut flows, mut notes) = (Vec::new(), Vec::new());
    if let Some(policy) = &app.policy {
        match tokio::time::timeout(POLICY_PATIENCE, policy.refusals()).await {
            Ok(Ok(refused)) => flows = refused,
            _ => notes.push("refusals are missing: network policy is busy".to_owned()),
        }
        flows.retain(|flow| wanted([flow.from.address, flow.to.address]));
        let now_ms = machine::now_ms();
        for Flow { refused, latest_ms, .. } in &mut flows {
            *latest_ms = refused.as_ref().map(|it| now_ms.saturating_sub(it.ago_s * 1000));
        }
    }
    if !selection.refused {
        let reader = &app.health.watching.flows.reader;
        match reader.table(pod_network(app), app.dataplane.flows()).await {
            Ok(table) => {
                let server = |server: Option<(IpAddr, u16)>| server.map(|(address, _)| address);
                flows.extend(
                    table.select(limit + 1, |key| wanted([key.client, server(key.server)])),
                );
                notes.extend(uncounted(&table));
            }
            Err(why) => notes.push(why),
        }
    }
    let truncated = truncate(&mut flows, limit);
    names::fill(&mut flows, &pods);
    Flows { flows, truncated, notes }
}

/// Which bytes the kernel does not count.
fn uncounted(table: &Table) -> Option<String> {
    (table.uncounted > 0).then(|| {
        let some = count(table.uncounted, "connection");
        format!("no bytes are counted for {some} from before nf_conntrack_acct was set")
    })
}

#[cfg(test)]
mod tests {
    use weft_proto::api::flows::Refusal;

    use super::*;

    #[test]
    fn failing_flows_leave_room_for_other_flows() {
        let refused = Flow { refused: Some(Refusal::default()), ..Flow::default() };
        let failing = Flow { unanswered: 1, ..Flow::default() };
        let mut flows = [refused, failing, Flow::default()].map(|flow| vec![flow; 20]).concat();
        assert!(truncate(&mut flows, 8));
        let classes: Vec<_> =
            flows.iter().map(|it| (it.refused.is_some(), it.is_failing())).collect();
        let expected = [vec![(true, false); 4], vec![(false, true); 2], vec![(false, false); 2]];
        assert_eq!(classes, expected.concat());
    }

    #[test]
    fn refusals_leave_room_for_other_flows() {
        let kept = |refused: usize, others: usize| {
            let flow =
                |n| Flow { refused: (n < refused).then(Refusal::default), ..Flow::default() };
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
