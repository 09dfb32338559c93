//! The own Node: what this node says there, and the address that it takes from there.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use weft_proto::api::{Condition, Health, Reason};
use weft_proto::id::ClusterId;

use super::unread::Unread;
use super::{Wired, judge, own_addresses};
use crate::daemon::App;
use crate::pods::cni;
use weft_host::machine;
use weft_kube::contacts::contact;
use weft_kube::event_queue::QueuedEvent;
use weft_kube::events::Emitter;
use weft_kube::node::{self, DOWN, Network, Node};
use weft_kube::{Kube, KubeError};

/// For so long no pod can start before that is said on the Node: a restart is over by then.
const PATIENCE: Duration = Duration::from_secs(120);
/// How long an Event may take that is not needed.
const TELL: Duration = Duration::from_secs(5);
/// Whoever says so often that there is no network means it.
const OFTEN: usize = 3;

/// What is remembered from one look to the next.
#[derive(Default)]
pub(crate) struct Seen {
    unread: Unread,
    /// Since when no pod can start here.
    unready: Option<Instant>,
    dispute: Dispute,
}

/// Another program says again and again that this node has no network, and this agent that it has.
/// The route controller of a cloud does so every ten seconds if it cannot make routes to the Node.
#[derive(Default)]
struct Dispute {
    /// When it was corrected.
    times: Vec<Instant>,
}

impl Dispute {
    /// Takes in a look, at which there was something to correct, or not. True while it goes on: three
    /// times as long as from one correction to the next there must have been none.
    fn goes_on(&mut self, corrects: bool, now: Instant) -> bool {
        if let [.., before, last] = self.times[..] {
            let quiet = 3 * last.saturating_duration_since(before).max(PATIENCE / 4);
            if now.saturating_duration_since(last) > quiet {
                self.times.clear();
            }
        }
        if corrects {
            self.times.push(now);
            self.times.drain(..self.times.len().saturating_sub(OFTEN));
        }
        self.times.len() == OFTEN
    }
}

/// `said`: the reason that the other program gives.
fn disputed(said: &str) -> Condition {
    Condition::new(
        Health::Degraded,
        Reason::NetworkUnavailable,
        format!(
            "another program says again and again that this Node has no network ({said}), so that new \
             pods come here only now and then"
        ),
        "with the reason NoRouteCreated that is the route controller of a cloud, which weft does not \
         need: start cloud-controller-manager with `--configure-cloud-routes=false`",
    )
}

impl Seen {
    /// The time of the next look: when there is something to say of the network, if that is sooner.
    pub(crate) fn sooner(&self, next: Instant) -> Instant {
        let told = self.unready.and_then(|since| since.checked_add(PATIENCE));
        told.filter(|told| *told > Instant::now()).map_or(next, |told| told.min(next))
    }

    /// True if no pod has been able to start for long.
    fn is_shut(&mut self, ready: bool, now: Instant) -> bool {
        if ready {
            self.unready = None;
            return false;
        }
        now.saturating_duration_since(*self.unready.get_or_insert(now)) >= PATIENCE
    }
}

/// Reads the Node, and writes there what differs. `ready`: a pod could start here.
pub(crate) async fn reconcile(
    app: &App,
    wired: &Wired,
    seen: &mut Seen,
    ready: bool,
    cluster: Option<ClusterId>,
) -> Result<(), KubeError> {
    let kube = &wired.kube;
    let Some(own) = kube.own_node().await? else {
        app.condition(Reason::NodeMissing, Some(judge::no_node(kube)));
        return Ok(());
    };
    app.condition(Reason::NodeMissing, None);
    let now = Instant::now();
    let installed = app.config.cni_conf_dir.as_deref().filter(|_| ready);
    app.condition(Reason::CniUnread, seen.unread.update(&own, installed, now));
    follow_address(app, wired, &own).await;
    let shut = seen.is_shut(ready, now);
    let network = if ready {
        Network::Up
    } else if shut && serves(app).await {
        Network::Down(why_unready(app))
    } else {
        Network::Unsaid
    };
    let denied = own.denies_network().filter(|_| ready);
    if seen.dispute.goes_on(denied.is_some(), now) {
        if let Some(reason) = denied {
            app.condition(Reason::NetworkUnavailable, Some(disputed(reason)));
        }
    } else {
        app.condition(Reason::NetworkUnavailable, None);
    }
    let Some(patch) = own.patch(&notes(app, wired, cluster), &network, &node::now()) else {
        return Ok(());
    };
    kube.patch_own_node(&patch).await?;
    if network == Network::Up && own.was_missed() {
        report_return(kube, &wired.events).await;
    }
    Ok(())
}

/// Marks by which others find this node, and know its cluster.
fn notes(app: &App, wired: &Wired, cluster: Option<ClusterId>) -> BTreeMap<&'static str, String> {
    let mut notes = BTreeMap::new();
    // They say that this node is of the cluster on record.
    if wired.is_astray() {
        return notes;
    }
    notes.insert(node::NODE_ID, app.me.to_string());
    let underlay: Vec<String> =
        app.overlay.underlay.iter().map(|ip| contact(*ip, app.config.mesh_port)).collect();
    if !underlay.is_empty() {
        notes.insert(node::UNDERLAY, underlay.join(","));
    }
    // Only what is on record may be taken for a cluster by others.
    if let Some(cluster) = wired.store.get().cluster.filter(|known| Some(*known) == cluster) {
        notes.insert(node::CLUSTER, cluster.to_string());
    }
    notes
}

/// New pods on this node get their network from weft: it has been ready once, and no other network
/// comes before it. What else an agent cannot do is no reason to keep pods away.
async fn serves(app: &App) -> bool {
    let config = app.config.clone();
    machine::blocking(move || cni::is_in_use(&config)).await.unwrap_or(false)
}

fn why_unready(app: &App) -> String {
    let reason = app.build_readiness().reasons.into_iter().next();
    reason.unwrap_or_else(|| "its agent is not ready".to_owned())
}

/// Other nodes have told of this one's silence.
async fn report_return(kube: &Kube, events: &Emitter) {
    tracing::info!("this node was marked as one without an agent: new pods may come again");
    let note = "resolved: weft's agent is back, and new pods can start".to_owned();
    let event = QueuedEvent { reason: DOWN.to_owned(), warning: false, note };
    let about = Emitter::node(kube.node_name());
    let _in_vain = tokio::time::timeout(TELL, events.emit(&about, &event)).await;
}

/// The Node's InternalIPs decide, unless NODE_IP does.
async fn follow_address(app: &App, wired: &Wired, own: &Node) {
    let addresses = own.internal();
    if app.config.node_ip.is_some() || addresses.is_empty() {
        return;
    }
    let told = addresses.clone();
    // On disk before a new life reads it.
    wired.keep(move |cache| cache.addresses.clone_from(&told)).await;
    let found = own_addresses(&addresses);
    app.condition(
        Reason::NodeAddress,
        found.is_empty().then(|| judge::foreign_address(&addresses)),
    );
    let used = [&wired.addresses, &app.overlay.underlay];
    if used.iter().all(|used| judge::other_addresses(&addresses, &found, used)) {
        app.renew(format!("the Node's InternalIPs on this machine are now {found:?}"));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_node_that_stays_unready_is_shut() {
        let start = Instant::now();
        let mut seen = Seen::default();
        assert!(!seen.is_shut(false, start));
        assert!(!seen.is_shut(false, start + PATIENCE / 2));
        let later = start + 10 * PATIENCE;
        assert_eq!(seen.sooner(later), start + PATIENCE, "it is looked at in time");
        assert!(!seen.is_shut(true, start + PATIENCE), "an agent was restarted");
        assert_eq!(seen.sooner(later), later);
        assert!(!seen.is_shut(false, start + PATIENCE));
        assert!(seen.is_shut(false, start + 2 * PATIENCE));
    }

    #[test]
    fn a_program_that_goes_on_saying_otherwise_is_named_until_it_stops() {
        let start = Instant::now();
        let mut dispute = Dispute::default();
        let mut look = |s, corrects| dispute.goes_on(corrects, start + Duration::from_secs(s));
        // Once, as of a cloud that has just made the Node.
        assert!(!look(0, true) && !look(10, false));
        assert!(!look(200, true) && look(210, true) && look(220, true));
        assert!(look(230, false) && look(240, true), "it is slower than the rounds");
        assert!(look(300, false) && !look(340, false), "it was switched off");
        assert!(!look(350, true), "it begins anew");
        // In a large cluster rounds are rare.
        assert!(!look(900, true) && look(1400, true) && look(1900, true));
    }
}
