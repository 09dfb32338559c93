//! Runs one schedule from its start until the cluster has converged again or an invariant is
//! violated.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use rand::RngExt;
use tokio::time::{Instant, sleep, sleep_until};
use weft_ipam::ledger::Ledger;
use weft_proto::id::NodeId;
use weft_proto::ledger::{Op, Outcome};

use super::action::Action;
use super::api_server::ApiServer;
use super::fork::Forks;
use super::host::{self, SimulationGuard};
use super::kernel::find_route_mismatch;
use super::machine;
use super::network::LinkConditions;
use super::operator;
use super::schedule::{Schedule, partition_bit};
use super::trace::Trace;
use super::world::World;
use weft_mesh::net::PeerNet;

/// Interval between checks of the whole cluster.
const INVARIANT_CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// Maximum time from the end of all faults until the cluster has converged, and again from then
/// until all machines have started another pod.
const CONVERGENCE_TIMEOUT: Duration = Duration::from_secs(150);
/// Delay before checking the pods that are started at the end of a simulation run. A CNI ADD takes
/// less than this if its machine has a free address. The run usually ends at that check, which
/// saves simulating the ADD's side effects.
const FINAL_ADD_DELAY: Duration = Duration::from_millis(20);
/// Timeout of an operator's command.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(10);

/// The outcome of a run.
#[derive(Debug, Clone)]
pub(crate) struct Report {
    /// The invariant that was violated, if any.
    pub(crate) violation: Option<String>,
    /// Hash of the trace. Identical runs have the same hash.
    pub(crate) hash: u64,
    /// Virtual time that the run covered.
    pub(crate) time: Duration,
    /// Counters of faults and events.
    pub(crate) counts: BTreeMap<&'static str, u64>,
    /// The text of the trace, if it was requested.
    pub(crate) lines: Vec<String>,
}

/// Runs a schedule. With `keep_text`, the report includes the text of the trace.
pub(crate) fn run(schedule: &Schedule, keep_text: bool) -> Report {
    run_with_forks(schedule, keep_text, None)
}

/// Runs a schedule and, with `forks`, all branches that fork from it.
pub(crate) fn run_with_forks(
    schedule: &Schedule,
    keep_text: bool,
    mut forks: Option<&mut Forks>,
) -> Report {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_time()
        .start_paused(true)
        .rng_seed(tokio::runtime::RngSeed::from_bytes(&schedule.seed.to_be_bytes()))
        .build()
        .unwrap();
    let panics = super::panics::PanicRecorder::new();
    let report = runtime.block_on(async {
        let _installed = SimulationGuard::new(schedule.seed);
        let trace = Arc::new(Trace::new(keep_text));
        let world = World::new(schedule.clone(), Arc::clone(&trace));
        simulate(&world, &panics, forks.as_deref_mut()).await;
        let violation = world.checker.violation().or_else(|| panics.first_panic());
        let report = Report {
            violation,
            hash: trace.hash(),
            time: host::elapsed(),
            counts: counts(&world),
            lines: trace.text(),
        };
        if let Some(forks) = forks {
            forks.report_and_exit(schedule, &report);
        }
        for number in world.numbers() {
            world.kill(number).await;
        }
        report
    });
    drop(runtime);
    machine::unmount();
    report
}

fn counts(world: &World) -> BTreeMap<&'static str, u64> {
    let mut counts = world.trace.counts();
    let (delivered, lost) = world.network.counts();
    counts.insert("packets delivered", delivered);
    counts.insert("packets lost", lost);
    let syncs = world.numbers().map(|n| world.node(n).machine.disk.sync_count()).sum();
    counts.insert("fsyncs", syncs);
    counts
}

async fn simulate(
    world: &Arc<World>,
    panics: &super::panics::PanicRecorder,
    mut forks: Option<&mut Forks>,
) {
    for number in world.numbers() {
        let wait = Duration::from_millis(host::rng().random_range(0..2_000));
        world.node(number).start_at = Some(Instant::now() + wait);
    }
    let start = Instant::now();
    let mut next_check = start;
    let mut actions = world.schedule.actions.clone();
    let mut index = 0;
    while let Some((at, action)) = actions.get(index).copied() {
        let at = start + Duration::from_millis(at);
        while next_check < at {
            sleep_until(next_check).await;
            next_check += INVARIANT_CHECK_INTERVAL;
            check_cluster(world).await;
            if world.checker.violation().is_some() || panics.first_panic().is_some() {
                return;
            }
        }
        sleep_until(at).await;
        world.end_unsafe_clones(Some(action)).await;
        if let (Action::Reseed(_), Some(forks)) = (action, &mut forks) {
            let progress = || (host::elapsed(), counts(world));
            if let Some(branch) = forks.fork_branches(&world.schedule, index, progress) {
                actions.clone_from(&branch.actions);
            }
        }
        perform(world, actions[index].1).await;
        index += 1;
    }
    end_all_faults(world).await;
    let (mut since, mut first, mut final_pods) = (Instant::now(), 1, BTreeMap::new());
    let mut delay = INVARIANT_CHECK_INTERVAL;
    loop {
        sleep(delay).await;
        delay = INVARIANT_CHECK_INTERVAL;
        check_cluster(world).await;
        if world.checker.violation().is_some() || panics.first_panic().is_some() {
            return;
        }
        let mut found = Ok(());
        if final_pods.is_empty() {
            found = check_converged(world, &mut first);
            if found.is_ok() {
                (since, delay) = (Instant::now(), FINAL_ADD_DELAY);
            }
        }
        let Err(why) = found.and_then(|()| world.check_new_pods_start(&mut final_pods)) else {
            break;
        };
        if since.elapsed() > CONVERGENCE_TIMEOUT {
            for agent in world.agents() {
                let (number, text) = (agent.mesh.machine(), agent.consensus.describe());
                world.trace.log(|| format!("n{number}: {text}"));
                world.trace.log(|| format!("n{number}: {}", agent.mesh.describe()));
            }
            world.checker.fail(format!("not converged within {CONVERGENCE_TIMEOUT:?}: {why}"));
            return;
        }
    }
    world.trace.log(|| "the cluster has converged".to_owned());
}

async fn end_all_faults(world: &Arc<World>) {
    world.trace.log(|| "all faults end".to_owned());
    world.end_clones().await;
    world.network.heal();
    {
        // A machine that is permanently lost has no Node until its replacement arrives.
        let mut server = world.api.lock().unwrap();
        let deleted = server.deleted.iter().copied().filter(|n| world.node(*n).kept_off).collect();
        let votes = server.recovery_record.clone();
        *server = ApiServer { deleted, recovery_record: votes, ..ApiServer::default() };
    }
    for number in world.numbers() {
        let disk = Arc::clone(&world.node(number).machine.disk);
        // No await may come between this loop and the cancellation below: a machine that lost power
        // in between would be stuck forever.
        while disk.is_powered_off() {
            apply_power_loss(world, number).await;
        }
        disk.set_full(false);
        disk.cancel_power_loss();
        world.node(number).machine.set_fail_on_vote(false);
        world.node(number).machine.set_fail_on_donation(false);
        disk.set_max_delay(Duration::ZERO);
        if let Some(process) = world.node(number).process.clone() {
            process.resume();
        }
        let down = world.node(number).process.is_none();
        if down {
            world.start(number);
        }
    }
}

/// Completes the power losses that were triggered in the middle of an operation.
async fn apply_power_losses(world: &World) {
    for number in world.numbers() {
        apply_power_loss(world, number).await;
    }
}

async fn apply_power_loss(world: &World, number: usize) {
    let powered_off = world.node(number).machine.disk.is_powered_off();
    if powered_off {
        world.trace.log(|| format!("the power of n{number} fails"));
        world.power_loss(number).await;
    }
}

async fn check_cluster(world: &Arc<World>) {
    apply_power_losses(world).await;
    world.end_unsafe_clones(None).await;
    world.restart_agents().await;
    world.run_pending_deletes();
    world.check_fixed_addresses();
    world.run_kubelets();
    for number in world.numbers() {
        let node = world.node(number);
        let Some(agent) = &node.agent else { continue };
        for (key, pod) in &node.pods {
            let Some(address) = pod.address() else { continue };
            if !agent.ipam.addresses(key).contains(&address) {
                world.checker.fail(format!(
                    "acknowledged lease lost: {key} of n{number} uses {address}, but its agent \
                     has no such lease"
                ));
            }
        }
        // Check immediately, because the sweep would free the lease later.
        if let Some(key) = node.stray_lease(agent) {
            let why = format!("n{number} keeps an address for {key}, whose DEL succeeded");
            world.checker.fail(why);
        }
    }
    check_address_use(world, None);
}

/// Checks that no address (or just `only`) is used by pods or leases of a node that has no right to
/// it.
pub(super) fn check_address_use(world: &World, only: Option<IpAddr>) {
    let mut uses = Vec::new();
    for number in world.numbers() {
        let node = world.node(number);
        uses.extend(node.pods.values().filter_map(|pod| Some((number, pod.address()?))));
        let Some(agent) = &node.agent else { continue };
        agent.ipam.with_leases(|leases| {
            let held = leases.values().flat_map(|lease| &lease.addresses);
            uses.extend(held.map(|address| (number, *address)));
        });
    }
    // Fixed addresses move without their owner's consent, and have their own check.
    uses.retain(|(_, address)| world.fixed_range().is_none_or(|fixed| !fixed.contains(address)));
    uses.retain(|(_, address)| only.is_none_or(|only| only == *address));
    let identities = |n: usize| {
        let duplicate = world
            .node(n)
            .clone_info
            .map(|copy| *world.node(copy.original).identities.last().unwrap());
        let own = world.node(n).identities.clone();
        own.into_iter().chain(duplicate).collect::<Vec<_>>()
    };
    let ids: Vec<_> = world.numbers().map(identities).collect();
    world.checker.check_addresses_in_use(
        uses.iter().map(|(number, address)| (*number, ids[number - 1].as_slice(), *address)),
    );
}

/// Returns an error that names a machine that has not converged, or the cluster (number 0). The
/// check starts at `first`, which failed last time: it usually still fails, so the others need not
/// be checked.
fn check_converged(world: &World, first: &mut usize) -> Result<(), String> {
    let newest = world.checker.newest();
    let mut addresses = BTreeMap::new();
    for number in world.numbers() {
        let node = world.node(number);
        addresses.extend(node.identities.iter().map(|id| (*id, node.ip)));
    }
    for number in (*first..=world.schedule.nodes).chain(0..*first) {
        let found = match number {
            0 => check_cluster_converged(world, &newest),
            _ => check_node_converged(world, number, &newest, &addresses),
        };
        if found.is_err() {
            *first = number;
            return found;
        }
    }
    Ok(())
}

fn check_node_converged(
    world: &World,
    number: usize,
    newest: &Ledger,
    addresses: &BTreeMap<NodeId, IpAddr>,
) -> Result<(), String> {
    let Some(agent) = world.agent(number) else { return Err(format!("n{number} is down")) };
    let status = || agent.consensus.status().waiting.unwrap_or_default();
    let ledger = agent.consensus.ledger();
    if ledger.head() != newest.head() {
        let (at, of) = (ledger.head().index, newest.head().index);
        return Err(format!("n{number} is at {at} of {of}: {}", status()));
    }
    if !agent.consensus.has_joined() {
        return Err(format!("n{number} is not a member: {}", status()));
    }
    if !agent.consensus.status().quorum {
        return Err(format!("n{number} sees no quorum: {}", status()));
    }
    let open = agent.donations.pending_prefixes();
    if !open.is_empty() {
        return Err(format!("n{number} has pending transfers: {open:?}"));
    }
    let sum = agent.ipam.address_counts();
    if sum.synced_position != newest.head().index || sum.withheld > 0 {
        return Err(format!("the lease table of n{number} lags or withholds addresses: {sum:?}"));
    }
    if sum.owned != sum.free + sum.leased {
        return Err(format!("n{number} has leaked addresses: {sum:?}"));
    }
    let mismatch = find_route_mismatch(&world.node(number).kernel, &ledger, &agent, addresses);
    mismatch.map_or(Ok(()), |mismatch| Err(format!("routes of n{number}: {mismatch}")))
}

fn check_cluster_converged(world: &World, newest: &Ledger) -> Result<(), String> {
    if let Some(block) = newest.blocks().find(|block| newest.member(block.owner).is_none()) {
        return Err(format!(
            "{} belongs to {}, which is not a member",
            block.prefix,
            block.owner.short()
        ));
    }
    for (node, info) in newest.members() {
        let current = world.machine_of(node);
        if current.is_none_or(|n| world.node(n).identities.last() != Some(&node)) {
            return Err(format!(
                "{} ({}) is a member, but no machine has that identity",
                info.name,
                node.short()
            ));
        }
    }
    world.check_replicas_run()?;
    let waiting = world.waiting_pods();
    if waiting > 0 { Err(format!("{waiting} pods wait for an ADD or DEL")) } else { Ok(()) }
}

async fn perform(world: &Arc<World>, action: Action) {
    world.trace.count(action.keyword());
    world.trace.log(|| format!("* {action}"));
    let exists = |n: usize| world.numbers().contains(&n);
    match action {
        Action::Crash(n) if exists(n) => world.kill(n).await,
        Action::PowerLoss(n) if exists(n) => world.power_loss(n).await,
        Action::PowerLossAfter(n, changes) if exists(n) && world.node(n).process.is_some() => {
            world.node(n).machine.disk.fail_power_after(changes);
        }
        Action::Stop(n) if exists(n) => {
            if let Some(agent) = world.agent(n) {
                let consensus = agent.consensus.clone();
                let ended = agent.process.spawn(async move { consensus.shutdown().await });
                let _ = tokio::time::timeout(Duration::from_secs(2), ended).await;
            }
            world.kill(n).await;
        }
        Action::Start(n) if exists(n) => world.start(n),
        Action::Pause(n) if exists(n) => {
            let process = world.node(n).process.clone();
            process.iter().for_each(|process| process.stop());
            world.network.record_disruption();
        }
        Action::Resume(n) if exists(n) => {
            let process = world.node(n).process.clone();
            process.iter().for_each(|process| process.resume());
        }
        Action::Cut(a, b) if exists(a) && exists(b) => world.network.set_cut(a, b, true),
        Action::Uncut(a, b) => world.network.set_cut(a, b, false),
        Action::Split(mask) => partition(world, mask),
        Action::Heal => world.network.heal(),
        Action::Loss(k) => {
            let conditions = world.network.conditions();
            world.network.set_conditions(LinkConditions { loss: k as f64 / 1000.0, ..conditions });
        }
        Action::Duplicate(k) => {
            let conditions = world.network.conditions();
            world
                .network
                .set_conditions(LinkConditions { duplication: k as f64 / 1000.0, ..conditions });
        }
        Action::Lag(ms) => {
            let conditions = world.network.conditions();
            world
                .network
                .set_conditions(LinkConditions { delay_us: (200, ms * 1000), ..conditions });
        }
        Action::ClockJump(n, by) if exists(n) => {
            let mut node = world.node(n);
            node.machine.jump_clock(by);
            node.clock_jumped = true;
        }
        Action::SlowDisk(n, ms) if exists(n) => {
            world.node(n).machine.disk.set_max_delay(Duration::from_millis(ms));
        }
        Action::DiskFull(n) if exists(n) => world.node(n).machine.disk.set_full(true),
        Action::DiskFreed(n) if exists(n) => world.node(n).machine.disk.set_full(false),
        Action::Wipe(n) if exists(n) && operator::may_lose_state(world, n) => world.wipe(n).await,
        Action::AddPods(n, count) if exists(n) => {
            (0..count).for_each(|_| drop(world.add_pod(n)));
        }
        Action::DeletePods(n, count) if exists(n) => world.delete_pods(n, count),
        Action::PlaceReplica(replica, n) if exists(n) => world.place_replica(replica, n),
        Action::AbandonReplica(replica) => world.abandon_replica(replica),
        Action::Evict(a, b) if exists(a) && exists(b) => evict(world, a, b, false),
        // The evicted machine may lose its vote, like a machine that loses its disk.
        Action::ForceEvict(a, b)
            if exists(a) && exists(b) && operator::may_lose_state(world, b) =>
        {
            evict(world, a, b, true);
        }
        Action::Move(n) if exists(n) => world.change_address(n),
        // Peers distinguish a clone from its original by address, so do not combine clones with
        // NAT.
        Action::Nat(n) if exists(n) && !world.has_clones() => world.put_behind_nat(n),
        Action::Grow(n) if exists(n) => grow(world, n),
        Action::PowerLossOnVote(n) if exists(n) && world.node(n).process.is_some() => {
            world.node(n).machine.set_fail_on_vote(true);
        }
        Action::PowerLossOnDonation(n) if exists(n) => {
            world.node(n).machine.set_fail_on_donation(true);
        }
        Action::DropResponses(k) => {
            let conditions = world.network.conditions();
            world
                .network
                .set_conditions(LinkConditions { response_loss: k as f64 / 1000.0, ..conditions });
        }
        Action::Recover(n) if exists(n) => operator::lose_quorum_and_recover(world, n).await,
        Action::ScaleDown(n, ms) if exists(n) => {
            operator::scale_down(world, n, Duration::from_millis(ms)).await;
        }
        Action::CloneDisk(of, to) if exists(of) && exists(to) => world.clone_disk(of, to).await,
        Action::WrongRange(n) if exists(n) && operator::may_lose_state(world, n) => {
            world.wipe(n).await;
            let mut node = world.node(n);
            (node.has_wrong_range, node.range_corrected) = (true, false);
        }
        Action::DeleteNode(n) if exists(n) => drop(world.api.lock().unwrap().deleted.insert(n)),
        // A lost machine has no kubelet that could register its Node again.
        Action::CreateNode(n) if exists(n) && !world.node(n).kept_off => {
            world.api.lock().unwrap().deleted.remove(&n);
        }
        Action::Reseed(number) => host::reseed(number),
        Action::Api(up) => world.api.lock().unwrap().down = up == 0,
        Action::LoseLeases(n) if exists(n) => {
            let (disk, run) = {
                let node = world.node(n);
                (Arc::clone(&node.machine.disk), node.machine.run_dir())
            };
            disk.wipe(&run);
        }
        _ => {}
    }
}

fn partition(world: &World, mask: u64) {
    let side = |n: usize| mask & partition_bit(n) != 0;
    for a in world.numbers() {
        for b in world.numbers().filter(|b| side(a) != side(*b)) {
            world.network.set_cut(a, b, true);
        }
    }
}

/// Makes machine `by` evict machine `target` from the cluster, like the agent's `nodes::remove`.
pub(super) fn evict(world: &Arc<World>, by: usize, target: usize, force: bool) {
    let Some(agent) = world.agent(by) else { return };
    let ledger = agent.consensus.ledger();
    let Some(node) = ledger.node_by_name(&format!("n{target}")) else { return };
    if node == agent.me || (agent.mesh.view().is_alive(node) && !force) {
        return;
    }
    let world = Arc::clone(world);
    Arc::clone(&agent.process).spawn(async move {
        let request = agent.registry.next_request();
        let result = agent.registry.propose(request, Op::Evict { node }, COMMAND_TIMEOUT).await;
        world.trace.log(|| format!("rmpeer n{target}: {result:?}"));
        if matches!(result, Ok((_, Outcome::Done))) {
            world.trace.count("evictions");
            agent.mesh.remove(node);
        }
    });
}

/// Makes machine `on` propose to double the first pod CIDR, like the agent's `Backend::grow`.
fn grow(world: &Arc<World>, on: usize) {
    let Some(agent) = world.agent(on) else { return };
    let Some(range) = agent.consensus.ledger().ranges().first().copied() else { return };
    let Some(wider) = range.supernet().filter(|wider| wider.prefix_len() >= 12) else { return };
    Arc::clone(&agent.process).spawn(async move {
        let request = agent.registry.next_request();
        let _ = agent.registry.propose(request, Op::Grow { range: wider }, COMMAND_TIMEOUT).await;
    });
}
