//! Simulates a power cut in a cluster of 5,000 nodes.
//!
//! Every node relays reports. A node's detector depends on the others only through the time at which a
//! report arrives, so detectors run only for the failed node's monitors and the last nodes to be told.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::time::Instant;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use weft_mesh::dialling::density::MIN_NEIGHBORS;

use super::*;
use crate::liveness::reports::{MAX_HOPS, MAX_RECIPIENTS, ReportFilter};

const NODES: usize = 5000;
/// The longest time that a report takes from one agent to the next.
const MAX_HOP_DELAY: Duration = Duration::from_millis(20);
/// The time of the power cut, just after a round of probes has been answered.
const CUT_AT: Duration = Duration::from_millis(6001);
const END: Duration = Duration::from_secs(25);
/// How long the mesh takes to declare an agent dead at this size.
const MESH_TIMEOUT: Duration = Duration::from_millis(15_100);
const VICTIM: usize = 1000;

fn id(number: usize) -> NodeId {
    NodeId((number as u128).to_be_bytes())
}

/// What one node's detector did, in times since its start.
#[derive(Default)]
struct History {
    reported_at: Option<Duration>,
    stopped_at: Option<Duration>,
    max_probes: usize,
}

/// Runs the detector of node `me`, whose slow rounds start `phase` after each second. The `failed` nodes
/// lose power, and a report about [`VICTIM`] arrives at `told_at`.
fn run_node(
    me: usize,
    phase: Duration,
    failed: &[usize],
    mut told_at: Option<Duration>,
) -> History {
    let others = (0..NODES).filter(|number| *number != me);
    let mut members = BTreeMap::from_iter(others.map(|number| (id(number), false)));
    let mode = Mode { is_fast: false, monitor: Some(id(me)) };
    let (mut detector, mut history) = (Detector::default(), History::default());
    let (mut now, mut elapsed) = (phase, SLOW_INTERVAL);
    while now < END {
        members.extend(failed.iter().map(|number| (id(*number), now > CUT_AT + MESH_TIMEOUT)));
        let round = detector.begin_round(&members, mode, elapsed);
        history.max_probes = history.max_probes.max(round.probes.len());
        if round.reports.contains(&id(VICTIM)) {
            history.reported_at = Some(now);
        }
        for node in round.probes {
            detector.record_probe(node);
            if now < CUT_AT || !failed.iter().any(|number| id(*number) == node) {
                detector.record_answer(node);
            }
        }
        let is_stopped = detector.records[&id(VICTIM)].state().has_kernel_stopped();
        assert!(is_stopped || history.stopped_at.is_none(), "the verdict has ended at {now:?}");
        history.stopped_at = history.stopped_at.or(is_stopped.then_some(now));

        let earliest = now + FAST_INTERVAL;
        let tick = Duration::from_secs((now - phase).as_secs() + 1) + phase;
        let mut next = if detector.is_confirming() { earliest } else { tick.max(earliest) };
        if let Some(at) = told_at.take_if(|at| *at < next) {
            detector.record_report(id(VICTIM));
            next = at.max(earliest);
        }
        (elapsed, now) = (next - now, next);
    }
    history
}

/// Spreads a report from `first` over a random mesh. Returns when each working node got it, in order.
fn spread_report(first: usize, failed: &[usize]) -> Vec<(Duration, usize)> {
    let mut rng = StdRng::seed_from_u64(1);
    let mut neighbors = vec![BTreeSet::new(); NODES];
    for node in 0..NODES {
        while neighbors[node].len() < MIN_NEIGHBORS {
            let other = (node + rng.random_range(1..NODES)) % NODES;
            neighbors[node].insert(other);
            neighbors[other].insert(node);
        }
    }
    let mut filters = Vec::from_iter((0..NODES).map(|_| ReportFilter::default()));
    let (start, mut arrivals) = (Instant::now(), Vec::new());
    let mut in_flight = BinaryHeap::from([Reverse((Duration::ZERO, first, MAX_HOPS))]);
    while let Some(Reverse((at, node, hops_left))) = in_flight.pop() {
        if failed.contains(&node) || !filters[node].admit(id(VICTIM), start + at) {
            continue;
        }
        arrivals.push((at, node));
        let Some(hops_left) = hops_left.checked_sub(1) else { continue };
        for &next in neighbors[node].iter().take(MAX_RECIPIENTS) {
            let delay = rng.random_range(MAX_HOP_DELAY / 2..=MAX_HOP_DELAY);
            in_flight.push(Reverse((at + delay, next, hops_left)));
        }
    }
    arrivals
}

/// Returns the time from the power cut until the last node has its verdict. `failed` has [`VICTIM`] and
/// the nodes just before it.
fn time_to_last_verdict(failed: &[usize]) -> Duration {
    let monitor = VICTIM - failed.len();
    let history = run_node(monitor, Duration::ZERO, failed, None);
    assert!(history.max_probes <= MONITORED_NODES + 1 + failed.len());
    let arrivals = spread_report(monitor, failed);
    assert_eq!(arrivals.len(), NODES - failed.len(), "each node accepts the report once");
    let (delay, last) = *arrivals.last().unwrap();
    let told_at = history.reported_at.unwrap() + delay;
    let verdict = |ms_since_round| {
        let round_at = told_at - Duration::from_millis(ms_since_round);
        let phase = Duration::from_nanos(round_at.subsec_nanos().into());
        let history = run_node(last, phase, failed, Some(told_at));
        assert!(history.max_probes <= MONITORED_NODES + 2 + failed.len());
        history.stopped_at.unwrap()
    };
    let slowest = [1, 500].map(verdict).into_iter().chain(history.stopped_at).max().unwrap();
    println!(
        "{} failed: report spread in {delay:?}, last verdict after {:?}",
        failed.len(),
        slowest - CUT_AT
    );
    slowest - CUT_AT
}

#[test]
fn all_of_5000_nodes_learn_of_a_power_cut_within_3_s_at_a_bounded_cost() {
    assert!(time_to_last_verdict(&[VICTIM]) < Duration::from_secs(3));
}

#[test]
fn a_node_that_fails_with_both_of_its_monitors_is_found_one_round_later() {
    let time = time_to_last_verdict(&[VICTIM - 2, VICTIM - 1, VICTIM]);
    assert!(time < Duration::from_secs(3) + FAST_INTERVAL);
}
