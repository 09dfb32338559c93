//! What is looked at again and again: own Node, Secret, ConfigMap.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use ipnet::IpNet;
use weft_host::collections::CollectTree;
use weft_proto::api::{Condition, Reason};
use weft_proto::id::{ClusterId, NodeId};
use weft_proto::ledger::list;
use weft_proto::wire::v1::{Failure, NodeRecord};

use super::boot::{Memory, mountinfo};
use super::{Wired, judge, own_node, pod_cidr};
use crate::daemon::{App, archived_state};
use crate::kubernetes::apiserver_fallback;
use weft_cluster::consensus::Founding;
use weft_kube::cache::Cache;
use weft_kube::contacts::{self, contact};
use weft_kube::founding::{Me, Record, Step};
use weft_kube::record::Seen;
use weft_kube::{KubeError, pace, proxy};
use weft_mesh::Refusal;
use weft_mesh::net::PeerNet;

/// How often the local state is looked at that calls for a round at once.
const GLANCE: Duration = Duration::from_millis(500);
/// A key that others do not have is read again at once, but not more often.
const KEY_AGAIN: Duration = Duration::from_secs(60);
/// Alone for so long, a node asks for more contacts than the record has.
const ALONE: Duration = Duration::from_secs(15);

/// What calls for a round before its time.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Local {
    ready: bool,
    leads: bool,
    cluster: Option<ClusterId>,
    contacts: Vec<String>,
    leaving: Option<BTreeSet<NodeId>>,
}

/// Between two rounds.
#[derive(Default)]
struct State {
    record: Memory,
    /// It is known which Kubernetes this node's cluster belongs to, and this life has seen it. On a
    /// machine that is moved the agent starts anew: what is another one from now on is only a server
    /// in the wrong place.
    located: bool,
    /// Targets this task has added.
    targets: BTreeSet<String>,
    alone_since: Option<Instant>,
    /// Lists of Nodes read while alone, and when the next may be read.
    lists: u32,
    next_list: Option<Instant>,
    keys: Vec<String>,
    /// When they were last read.
    keys_read: Option<Instant>,
    /// The pod network that was last compared with the services, and those.
    compared: Vec<IpNet>,
    services: Vec<IpNet>,
    /// When what changes seldom is asked for again: the API server's endpoints, and the ranges of
    /// services.
    next_seldom: Option<Instant>,
    /// How often in a row the endpoints were not told.
    untold: u32,
    proxy: proxy::LastSettings,
    own_node: own_node::Seen,
}

/// For ever, where there is Kubernetes.
pub(crate) async fn run(app: Arc<App>) {
    let Some(wired) = &app.kubernetes else { return std::future::pending().await };
    let unmounted = mountinfo(&app.config).and_then(|info| judge::unmounted(&app.config, &info));
    app.condition(Reason::HostPathMissing, unmounted);
    let mut state = State {
        targets: app
            .mesh
            .targets()
            .into_iter()
            .filter(|t| !app.config.peers.contains(t))
            .collect_tree(),
        keys: wired.store.get().keys.clone(),
        ..State::default()
    };
    let (mut failures, mut unsettled) = (0, 0);
    let mut comeback = wired.kube.comeback();
    loop {
        let local = app.local();
        let result = round(&app, wired, &mut state, &local).await;
        app.condition(Reason::KubernetesAway, judge::away(&wired.kube));
        app.condition(Reason::KubernetesDenied, judge::denied(&wired.kube));
        let silent = apiserver_fallback::silent(&app.config.kubernetes, wired.kube.fallback());
        app.condition(Reason::ServiceSilent, silent);
        // It is on this machine, whatever became of the round.
        let told = state.proxy.update(proxy::settings().await, Instant::now());
        app.condition(Reason::ClusterCidr, judge::hidden(told, app.consensus.ledger().ranges()));
        let stopped = state.proxy.has_stopped();
        app.condition(Reason::KubeProxySilent, stopped.then(apiserver_fallback::proxy_silent));
        let members = app.consensus.ledger().members().count();
        let pause = match result {
            Err(error) => {
                failures += 1;
                tracing::debug!("Kubernetes round: {error}");
                let pause = pace::round_after_failures(failures, members, rand::random());
                pause.max(wired.kube.rest())
            }
            Ok(()) if local.cluster.is_none() => {
                (failures, unsettled) = (0, unsettled + 1);
                pace::after_failures(1 + unsettled / 2, rand::random())
            }
            Ok(()) => {
                (failures, unsettled) = (0, 0);
                pace::spread(pace::round(members), rand::random())
            }
        };
        let until = state.own_node.sooner(Instant::now() + pause);
        // While the server is away, local news do not make it come back.
        while Instant::now() < until && (failures > 0 || app.local() == local) {
            app.condition(Reason::KubernetesAway, judge::away(&wired.kube));
            let doubted = |read| others_key(&app.mesh.refusals(), read, Instant::now());
            if failures == 0 && !wired.is_astray() && state.keys_read.is_some_and(doubted) {
                // Else the next round tells.
                let _ = keys(&app, wired, &mut state, &local).await;
            }
            let glance = GLANCE.min(until.saturating_duration_since(Instant::now()));
            tokio::select! {
                () = tokio::time::sleep(glance) => {}
                // Somebody else was answered first.
                () = comeback.next(), if failures > 0 => {
                    tokio::time::sleep(pace::back(members, rand::random())).await;
                    break;
                }
            }
        }
    }
}

/// Somebody has come with another key since this node's was `read`, which is some time ago: it may
/// have changed.
fn others_key(refusals: &[Refusal], read: Instant, now: Instant) -> bool {
    now.saturating_duration_since(read) >= KEY_AGAIN
        && refusals.iter().any(|r| r.code == Failure::WRONG_KEY && r.last > read)
}

/// One round. An error ends it: the server is away.
async fn round(
    app: &App,
    wired: &Wired,
    state: &mut State,
    local: &Local,
) -> Result<(), KubeError> {
    if !wired.by_list {
        settle(record(app, wired, state, local).await)?;
    }
    // After the record, which decides whose key this is: who took that of another cluster would
    // draw its new nodes into its own.
    if app.config.password.is_empty() && !wired.is_astray() {
        let taken = keys(app, wired, state, local).await;
        if !taken.as_ref().is_err_and(KubeError::is_away) {
            let told = |error| judge::unusable(&wired.kube, "the cluster key", error);
            app.condition(Reason::KubernetesUnusable, taken.as_ref().err().and_then(told));
        }
        settle(taken)?;
    }
    if !wired.by_list {
        settle(look_for_peers(app, wired, state, local).await)?;
    }
    settle(own_node::reconcile(app, wired, &mut state.own_node, local.ready, local.cluster).await)?;
    // The ledger's, which may have grown.
    let ledger = app.consensus.ledger();
    let now = Instant::now();
    let due = state.next_seldom.is_none_or(|next| now >= next);
    if due || state.compared != ledger.ranges() {
        state.compared = ledger.ranges().to_vec();
        // A server that does not tell now has not changed its mind.
        if let Some(services) = wired.kube.services().await {
            state.services = services;
        }
        let host = app.config.kubernetes.service_host.as_deref();
        let overlap = judge::services_within(host, &state.services, ledger.ranges());
        app.condition(Reason::ServiceOverlap, overlap);
        let service = apiserver_fallback::service_address(&app.config.kubernetes).map(|at| at.ip());
        app.condition(Reason::ServiceFamily, judge::service_family(service, ledger.ranges()));
    }
    if due {
        let endpoints = wired.kube.endpoints().await;
        state.untold = if endpoints.is_some() { 0 } else { state.untold.saturating_add(1) };
        let pause = pace::seldom(ledger.members().count(), state.untold);
        state.next_seldom = Some(now + pace::spread(pause, rand::random()));
        if let Some(endpoints) = endpoints {
            wired.kube.remember(&endpoints);
            wired.keep(move |cache| cache.endpoints.clone_from(&endpoints)).await;
        }
    }
    Ok(())
}

/// A refusal of one thing is told by its condition and leaves the rest to do.
fn settle(result: Result<(), KubeError>) -> Result<(), KubeError> {
    match result {
        Err(error) if error.is_away() => Err(error),
        Err(error) => {
            tracing::debug!("Kubernetes: {error}");
            Ok(())
        }
        Ok(()) => Ok(()),
    }
}

impl App {
    fn local(&self) -> Local {
        let leads = self.leads();
        Local {
            ready: self.build_readiness().ready,
            leads,
            cluster: self.consensus.ledger().cluster(),
            contacts: if leads { self.voter_contacts() } else { Vec::new() },
            leaving: self.kubernetes.as_ref().filter(|_| leads).and_then(Wired::leaving),
        }
    }

    /// Where the voters' meshes are. Nobody reaches one behind NAT: others stand in for it.
    fn voter_contacts(&self) -> Vec<String> {
        let is_voter = |record: &NodeRecord| record.raft_id.is_some();
        if self.contacts(|record| is_voter(record) && record.is_behind_nat()).is_empty() {
            return self.contacts(is_voter);
        }
        let mut reachable = self.contacts(|record| !record.is_behind_nat());
        reachable.truncate(contacts::ENOUGH);
        if reachable.is_empty() { self.contacts(is_voter) } else { reachable }
    }

    /// A member of this node's cluster, itself perhaps, lives at one of these places.
    fn lives_at(&self, contacts: &[String]) -> bool {
        let ledger = self.consensus.ledger();
        let here = self.contacts(|record| ledger.member(record.node).is_some());
        here.iter().any(|contact| contacts.contains(contact))
    }

    /// Where the meshes of such nodes are, if they are alive.
    fn contacts(&self, of: impl Fn(&NodeRecord) -> bool) -> Vec<String> {
        let view = self.mesh.view();
        let living = view.members.values().filter(|m| view.is_alive(m.record.node));
        let mut contacts: Vec<String> = living
            .map(|m| &m.record)
            .filter(|record| of(record))
            // A node may have only the family that comes second here.
            .flat_map(|r| r.real_addresses().map(move |ip| contact(ip, r.mesh_port)))
            .collect();
        contacts.sort_unstable();
        contacts.dedup();
        contacts
    }

    /// No other node is alive, as far as is known here.
    fn alone(&self) -> bool {
        let view = self.mesh.view();
        !view.members.keys().any(|node| *node != self.me && view.is_alive(*node))
    }
}

async fn keys(app: &App, wired: &Wired, state: &mut State, local: &Local) -> Result<(), KubeError> {
    state.keys_read = Some(Instant::now());
    let Some(keys) = wired.kube.keys().await? else {
        // Deleted: new nodes must find the key the others have.
        if local.leads && !state.keys.is_empty() {
            wired.kube.put_keys(&state.keys).await?;
        }
        return Ok(());
    };
    if keys != state.keys {
        tracing::info!(
            keys = keys.len(),
            "the cluster key has changed: the mesh takes the new one"
        );
        app.set_cluster_keys(&keys);
        state.keys.clone_from(&keys);
        wired.keep(move |cache| cache.keys.clone_from(&keys)).await;
    }
    Ok(())
}

async fn record(
    app: &App,
    wired: &Wired,
    state: &mut State,
    local: &Local,
) -> Result<(), KubeError> {
    let kube = &wired.kube;
    let me = Me { name: app.config.node_name.clone(), id: app.me, cluster: local.cluster };
    let (seen, step) = state.record.decide(kube, &me).await?;
    if let Some(record) = seen.as_ref().map(|seen| seen.record.clone()) {
        // What this node is known to be a member of, and what it says to others.
        let confirmed =
            record.founded && record.cluster.is_some() && record.cluster == local.cluster;
        wired.keep(move |cache| remember(cache, &record, confirmed)).await;
        if confirmed
            && !state.located
            && let Some(origin) = kube.origin().await
        {
            state.located = true;
            wired.keep(move |cache| cache.origin = Some(origin.clone())).await;
        }
    }
    // A cluster is put on record where it belongs, and nowhere else.
    let elsewhere = match (&step, local.cluster) {
        (Step::Create(_) | Step::Replace(_), Some(mine)) => moved(wired, mine).await,
        _ => Some(false),
    };
    let astray = elsewhere != Some(false) || matches!(step, Step::Differs(_));
    wired.astray.store(astray, Ordering::Relaxed);
    if !astray {
        app.condition(Reason::ClusterDiffers, None);
    }
    match step {
        Step::Create(_) | Step::Replace(_) if astray => {
            match local.cluster.filter(|_| elsewhere == Some(true)) {
                Some(mine) if state.located => {
                    app.condition(Reason::ClusterDiffers, Some(judge::misled(kube, mine)));
                }
                Some(mine) => leave(app, mine, None),
                None => {}
            }
            Ok(())
        }
        Step::Create(record) | Step::Replace(record) if local.cluster.is_some() => {
            // Of a cluster that exists, the leader keeps the record.
            if local.leads {
                let record = Record { contacts: local.contacts.clone(), ..record };
                write(app, wired, state, seen.as_ref(), &record).await?;
            }
            Ok(())
        }
        // This life founds already; its ledger is there in a moment.
        Step::Create(_) | Step::Replace(_) if wired.founding == Founding::Single => Ok(()),
        Step::Create(record) | Step::Replace(record) => {
            if state.record.write(kube, seen.as_ref(), &record).await? {
                app.renew("this node is to found the cluster".to_owned());
            }
            Ok(())
        }
        Step::Found => {
            if wired.founding != Founding::Single {
                app.renew("this node is to found the cluster".to_owned());
            }
            Ok(())
        }
        Step::Follow => follow(app, wired, state, local, seen).await,
        Step::Differs(theirs) => match (local.cluster, seen) {
            (Some(mine), Some(seen)) => {
                let outlived = app.lives_at(&seen.record.contacts);
                differs(app, wired, state.located, outlived, mine, theirs).await
            }
            _ => Ok(()),
        },
    }
}

fn remember(cache: &mut Cache, record: &Record, member: bool) {
    cache.founder = Some(record.founder.clone());
    if member {
        cache.cluster = record.cluster;
        cache.contacts.clone_from(&record.contacts);
    }
}

async fn write(
    app: &App,
    wired: &Wired,
    state: &mut State,
    seen: Option<&Seen>,
    record: &Record,
) -> Result<(), KubeError> {
    let pod_cidrs = pod_cidr::initial_ranges(&app.consensus.ledger()).to_vec();
    let record = &Record { pod_cidrs, ..record.clone() };
    if state.record.write(&wired.kube, seen, record).await? {
        tracing::info!(contacts = record.contacts.join(" "), "record of the cluster written");
        app.consensus.set_leaving(record.leaving.clone());
        if record.cluster == app.consensus.ledger().cluster() {
            let record = record.clone();
            wired.keep(move |cache| remember(cache, &record, true)).await;
        }
    }
    Ok(())
}

/// Somebody founds, or there is a cluster.
async fn follow(
    app: &App,
    wired: &Wired,
    state: &mut State,
    local: &Local,
    seen: Option<Seen>,
) -> Result<(), KubeError> {
    let Some(seen) = seen else { return Ok(()) };
    let ledger = app.consensus.ledger();
    let is_member = |node| ledger.member(node).is_some();
    // A node that is refused for its pod CIDR may have received the ledger all the same.
    let from_ledger = ledger.cluster().map(|_| pod_cidr::initial_ranges(&ledger).to_vec());
    if let Some(cidrs) = from_ledger.or_else(|| pod_cidr::recorded(&seen.record))
        && !is_member(app.me)
        && pod_cidr::is_automatic(&app.config)
        && BTreeSet::from_iter(&cidrs) != BTreeSet::from_iter(&app.config.ranges)
    {
        app.renew(format!("the cluster has the pod CIDR {}", list(&cidrs)));
    }
    wired.departed().learn(&seen.record.leaving, is_member, Instant::now());
    if local.leads && !local.contacts.is_empty() {
        let contacts = local.contacts.clone();
        let leaving = wired.leaving().unwrap_or_else(|| seen.record.leaving.clone());
        if (&contacts, &leaving) != (&seen.record.contacts, &seen.record.leaving)
            || seen.record.pod_cidrs != pod_cidr::initial_ranges(&ledger)
        {
            let turn = seen.record.turn.saturating_add(1);
            let record = Record { contacts, leaving, turn, ..seen.record.clone() };
            return write(app, wired, state, Some(&seen), &record).await;
        }
    }
    // Votes move only once it is written whose: who gets them has to know.
    app.consensus.set_leaving(seen.record.leaving.clone());
    let own: BTreeSet<String> =
        app.overlay.underlay.iter().map(|ip| contact(*ip, app.config.mesh_port)).collect_tree();
    let mut wanted: BTreeSet<String> = seen.record.contacts.iter().cloned().collect_tree();
    wanted.retain(|target| !own.contains(target));
    // While alone, earlier ones are worth a try too.
    if app.alone() {
        wanted.extend(state.targets.iter().cloned());
    }
    call(app, state, &wanted);
    let twin = twin(app, wired, local, &seen.record, &own).await;
    let alone = state.alone_since.is_some_and(|since| since.elapsed() >= ALONE);
    let silent = seen.record.founded && local.cluster.is_none() && alone && twin.is_none();
    app.condition(Reason::PeerIsSelf, twin);
    app.condition(
        Reason::ClusterSilent,
        silent.then(|| judge::silent(&wired.kube, &seen.record, app.config.mesh_port)),
    );
    Ok(())
}

/// Everybody to call is this node itself, by its address, and not by its name.
async fn twin(
    app: &App,
    wired: &Wired,
    local: &Local,
    record: &Record,
    own: &BTreeSet<String>,
) -> Option<Condition> {
    let contacts = &record.contacts;
    let only_self = !contacts.is_empty() && contacts.iter().all(|contact| own.contains(contact));
    if local.cluster.is_some() || !only_self || record.founder == app.config.node_name {
        return None;
    }
    let founder = wired.kube.node(&record.founder).await.ok().flatten()?;
    judge::twin(&record.founder, &founder.internal(), &app.overlay.underlay)
}

/// Makes these the targets of this task; an operator's own stay.
fn call(app: &App, state: &mut State, wanted: &BTreeSet<String>) {
    let port = app.config.mesh_port;
    let wanted = wanted.iter().map(|contact| contacts::target(contact, port)).collect_tree();
    let (drop, add) = contacts::change(&state.targets, &wanted);
    if drop.is_empty() && add.is_empty() {
        return;
    }
    app.mesh.forget(&drop);
    match app.mesh.connect(&add, false) {
        Ok(()) => state.targets = wanted,
        Err(e) => tracing::warn!("contacts: {e}"),
    }
}

/// Alone for a while: the record's contacts may all be gone. Other nodes' own
/// Nodes say where they are.
async fn look_for_peers(
    app: &App,
    wired: &Wired,
    state: &mut State,
    local: &Local,
) -> Result<(), KubeError> {
    let others = local.cluster.is_none() || app.consensus.ledger().members().count() > 1;
    if !(app.alone() && others) {
        (state.alone_since, state.lists, state.next_list) = (None, 0, None);
        app.condition(Reason::ClusterSilent, None);
        return Ok(());
    }
    let now = Instant::now();
    let since = *state.alone_since.get_or_insert(now);
    if now.saturating_duration_since(since) < ALONE || state.next_list.is_some_and(|t| now < t) {
        return Ok(());
    }
    // From half a minute to half an hour: after an outage everybody is alone.
    let pause = Duration::from_secs(30 << state.lists.min(6));
    state.next_list = Some(now + pace::spread(pause, rand::random()));
    state.lists += 1;
    let (found, _) = wired.kube.ask_nodes().await?;
    tracing::info!(found = found.len(), "alone: looked for peers among the Nodes");
    let wanted: BTreeSet<String> = found.into_iter().collect_tree();
    if !wanted.is_empty() {
        call(app, state, &wanted);
    }
    Ok(())
}

/// This is another Kubernetes than the one in which this node became a member, and has a Node for
/// it; `None`: it does not say now which it is, or is another one without such a Node. So is a
/// server that has lost its memory, and no cluster must end for that. Who never knew has not moved,
/// nor has who is told at its Node to be in the cluster it is in.
async fn moved(wired: &Wired, mine: ClusterId) -> Option<bool> {
    let origin = wired.store.get().origin.clone();
    let Some(origin) = origin else { return Some(false) };
    if wired.kube.origin().await? == origin {
        return Some(false);
    }
    wired.kube.own_node().await.ok()?.map(|node| node.told_to_join() != Some(mine))
}

/// The record names another cluster. Two give theirs up, once no pod needs an address of it: a
/// founder that was late, and alone; and a machine that has come from another Kubernetes. Anybody
/// else is for the operator to judge: the record may be the one that is wrong. Who finds it right
/// says so at the Node.
///
/// `outlived`: where the other cluster is on record, this one lives. So the record is the older
/// one, and came back with a backup, perhaps with the whole Kubernetes that was here before.
async fn differs(
    app: &App,
    wired: &Wired,
    located: bool,
    outlived: bool,
    mine: ClusterId,
    theirs: ClusterId,
) -> Result<(), KubeError> {
    let ledger = app.consensus.ledger();
    let late = wired.store.get().cluster.is_none()
        && ledger.members().all(|(node, _)| node == app.me)
        && ledger.blocks().all(|block| block.owner == app.me);
    let goes = !outlived && (late || !located && moved(wired, mine).await == Some(true));
    if !goes {
        let told = wired.kube.own_node().await?.and_then(|n| n.told_to_join());
        if told != Some(theirs) {
            app.condition(Reason::ClusterDiffers, Some(judge::differs(&wired.kube, mine, theirs)));
            return Ok(());
        }
    }
    leave(app, mine, Some(theirs));
    Ok(())
}

/// The next life starts without the state of this cluster, once no pod needs an address of it.
fn leave(app: &App, mine: ClusterId, theirs: Option<ClusterId>) {
    if let Err(leases) = app.ipam.stop_allocating(&App::own_key()) {
        app.condition(Reason::ClusterDiffers, Some(judge::moved(mine, theirs, leases)));
        return;
    }
    match archived_state::ask(&app.config.state_dir) {
        Ok(()) => app.renew(format!("it leaves cluster {mine} and joins {}", judge::goal(theirs))),
        Err(e) => tracing::error!("cannot set {} aside: {e}", app.config.state_dir.display()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_key_is_read_again_when_others_have_another_but_not_all_the_time() {
        let read = Instant::now();
        let after = |seconds| read + Duration::from_secs(seconds);
        let refused = |code, seconds| Refusal {
            address: ([192, 0, 2, 1], 6783).into(),
            by_us: true,
            code,
            reason: "",
            message: String::new(),
            count: 1,
            last: after(seconds),
            node: None,
            name: String::new(),
            keyless: false,
        };
        let wrong = [refused(Failure::WRONG_KEY, 5)];
        assert!(others_key(&wrong, read, after(60)) && !others_key(&wrong, read, after(59)));
        assert!(!others_key(&wrong, after(6), after(600)), "it was read since");
        assert!(!others_key(&[refused(Failure::RANGE, 5)], read, after(60)));
    }
}
