//! The flows of this node: when the kernel is read, and what of it is listed.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use ipnet::IpNet;
use nix::sys::resource::{UsageWho, getrusage};
use nix::sys::time::TimeValLike;
use weft_dataplane::Flows as FastFlows;
use weft_host::machine;
use weft_host::text::count;
use weft_proto::api::flows::{Flow, Flows, MAX_FLOWS};

use super::table::{Builder, Table};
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
    async fn table(&self, ranges: Vec<IpNet>, fast: Arc<FastFlows>) -> Result<Arc<Table>, String> {
        let mut last = Arc::clone(&self.0).lock_owned().await;
        if let Some(fresh) = last.as_ref().filter(|last| Instant::now() < last.next) {
            return Ok(Arc::clone(&fresh.table));
        }
        // The lock goes along: who hangs up and asks again starts no second reading.
        let work = move || {
            let before = match last.take() {
                Some(before) => before,
                None => read(&ranges, &fast, None).inspect(|first| {
                    std::thread::sleep(FIRST_PAUSE.saturating_sub(first.at.elapsed()));
                })?,
            };
            Ok(Arc::clone(&last.insert(read(&ranges, &fast, Some(&before))?).table))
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

fn read(ranges: &[IpNet], fast: &FastFlows, before: Option<&Reading>) -> Result<Reading, String> {
    let (at, used) = (Instant::now(), thread_time());
    let mut builder = Builder::new(ranges, before.map(|before| &*before.table));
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

fn is_selected(wanted: &str, address: IpAddr, name: &str) -> bool {
    let short = name.split_once('/').map_or(name, |(_, short)| short);
    name.starts_with(wanted) || short.starts_with(wanted) || wanted.parse() == Ok(address)
}

/// Keeps `limit` of `flows`, which begin with the refused ones. These get half of the places, or
/// more if the others leave them. True if some had to go.
pub(super) fn truncate(flows: &mut Vec<Flow>, limit: usize) -> bool {
    let (all, refused) = (flows.len(), flows.partition_point(|flow| flow.refused.is_some()));
    let places = limit.div_ceil(2).max(limit.saturating_sub(all - refused));
    flows.drain(places.min(refused)..refused);
    flows.truncate(limit);
    flows.len() < all
}

/// The flows of this node, with the names of its own pods.
pub(crate) async fn list(app: &App, selection: &Selection) -> Flows {
    let limit = selection.limit.min(MAX_FLOWS);
    let pods = names::of_pods(app);
    let selected: Option<BTreeMap<IpAddr, String>> = selection.pod.as_ref().map(|wanted| {
        let mut pods = pods.clone();
        pods.retain(|address, name| is_selected(wanted, *address, name));
        pods
    });
    let wanted = |ends: [Option<IpAddr>; 2]| {
        selected.as_ref().is_none_or(|pods| ends.iter().flatten().any(|ip| pods.contains_key(ip)))
    };
    let (mut flows, mut notes) = (Vec::new(), Vec::new());
    if let Some(policy) = &app.policy {
        match tokio::time::timeout(POLICY_PATIENCE, policy.refusals()).await {
            Ok(Ok(refused)) => flows = refused,
            _ => notes.push("refusals are missing: network policy is busy".to_owned()),
        }
        flows.retain(|flow| wanted([flow.from.address, flow.to.address]));
    }
    if !selection.refused && selected.as_ref().is_none_or(|pods| !pods.is_empty()) {
        let ranges = app.consensus.ledger().ranges().to_vec();
        match app.health.watching.flows.reader.table(ranges, app.dataplane.flows()).await {
            Ok(table) => {
                let found = table.flows.iter();
                let found =
                    found.filter(|(key, _)| wanted([key.client, key.server.map(|at| at.0)]));
                flows.extend(found.take(limit + 1).map(|flow| table.flow(flow)));
                notes.extend(uncounted(&table));
            }
            Err(why) => notes.push(why),
        }
    }
    let truncated = truncate(&mut flows, limit);
    for flow in &mut flows {
        for end in [&mut flow.from, &mut flow.to] {
            end.name = end.address.and_then(|address| pods.get(&address).cloned());
        }
    }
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
    fn pods_are_selected_by_namespace_name_or_address() {
        let selects = |wanted| is_selected(wanted, [10, 32, 0, 11].into(), "shop/db-0");
        assert!(["shop/", "shop/db", "db-0", "10.32.0.11"].into_iter().all(selects));
        assert!(!["hop", "shop/web", "10.32.0.1"].into_iter().any(selects));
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
