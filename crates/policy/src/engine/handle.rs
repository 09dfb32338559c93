//! How the rest of the agent talks to the policy thread.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::os::unix::net::UnixStream;
use std::sync::{Arc, Mutex, PoisonError, RwLock};
use std::time::Duration;

use tokio::sync::{oneshot, watch};
use tokio::time::Instant;
use weft_proto::api::Condition;
use weft_proto::api::flows::Flow;

use super::driver::Driver;
use super::report::PolicyReport;
use super::wanted::Wanted;
use super::{AdmitError, PolicyConfig, PolicyError};
use crate::conntrack::Entry;
use crate::explain::{ExplainError, Explanation, Question};
use crate::nft::layout::Families;
use crate::objects::{LocalPod, PodRef, Text};
use crate::world::Change;
use futures_util::future::BoxFuture;
use weft_host::lock;
use weft_netlink::bypass::Bypass;
use weft_netlink::thread;

/// How long an ADD waits for the API server to tell a pod's labels.
const LOOKUP: Duration = Duration::from_secs(2);
/// How long an ADD waits, after a start, until it is known what policies there are. If the API
/// server does not tell, they are remembered by then.
const JUDGED: Duration = Duration::from_secs(3);

/// Asks the API server for one pod.
pub trait PodLookup: Send + Sync {
    /// Hands what it says of that pod and, if that is not known yet, of its
    /// namespace to the engine, in order with what the watches say; true if both
    /// are known then. May take as long as it likes: the caller bounds it.
    fn lookup<'a>(&'a self, pod: &'a PodRef) -> BoxFuture<'a, bool>;
}

/// What is asked of the thread.
pub(super) enum Command {
    Explain(Box<Question>, oneshot::Sender<Result<Explanation, ExplainError>>),
    /// Those of them that are forbidden.
    Judge(Vec<Entry>, std::sync::mpsc::Sender<Vec<Entry>>),
    Refusals(oneshot::Sender<Vec<Flow>>),
    Stop,
}

/// What the thread has not seen yet.
#[derive(Default)]
pub(super) struct Inbox {
    pub(super) changes: Vec<Change>,
    pub(super) local: Option<Vec<LocalPod>>,
    /// The first that `local` ever was: leases of an earlier life of the agent.
    pub(super) earlier: Option<Vec<LocalPod>>,
    pub(super) had_local: bool,
    /// Families of the pod network, if they were told.
    pub(super) families: Option<Families>,
    pub(super) synced: Option<bool>,
    /// Some of the changes are what an earlier life remembered.
    pub(super) remembered: bool,
    /// Counts what was put in.
    pub(super) generation: u64,
    pub(super) commands: Vec<Command>,
}

/// How far the thread is, and how that went.
#[derive(Debug, Clone, Default)]
pub(super) struct Applied {
    pub(super) generation: u64,
    pub(super) error: Option<PolicyError>,
    /// Leases that are closed until more is known of their pods; the API server may tell it.
    pub(super) unknown: Arc<std::collections::BTreeMap<Text, PodRef>>,
    /// Pods that come now are judged by policies, told or remembered.
    pub(super) judged: bool,
}

#[derive(Default)]
pub(super) struct EngineReport {
    pub(super) report: PolicyReport,
    pub(super) conditions: Vec<Condition>,
}

pub(super) struct Shared {
    pub(super) inbox: Mutex<Inbox>,
    pub(super) told: Mutex<EngineReport>,
    pub(super) applied: watch::Sender<Applied>,
    pub(super) wanted: Wanted,
    lookup: RwLock<Option<Arc<dyn PodLookup>>>,
    waker: UnixStream,
}

impl Shared {
    fn put<T>(&self, what: impl FnOnce(&mut Inbox) -> T) -> T {
        let out = {
            let mut inbox = lock(&self.inbox);
            inbox.generation += 1;
            what(&mut inbox)
        };
        self.wake();
        out
    }

    pub(super) fn wake(&self) {
        thread::wake(&self.waker);
    }
}

/// Handle of the running engine. When the last one is dropped the thread ends
/// and leaves everything in the kernel as it is.
#[derive(Clone)]
pub struct EngineHandle {
    owner: Arc<Owner>,
}

struct Owner {
    shared: Arc<Shared>,
}

impl Drop for Owner {
    fn drop(&mut self) {
        lock(&self.shared.inbox).commands.push(Command::Stop);
        self.shared.wake();
    }
}

impl EngineHandle {
    /// Opens the sockets and starts the thread, in the network namespace of the
    /// calling thread. What the kernel holds stays as it is until the first
    /// [`Self::synced`]. `bypass` is the way round the rules that a connection that ends may take.
    pub fn start(config: PolicyConfig, bypass: Arc<dyn Bypass>) -> Result<Self, PolicyError> {
        let io = |what: &'static str| {
            move |e: std::io::Error| PolicyError::Netlink {
                what: what.to_owned(),
                why: e.to_string(),
            }
        };
        let (waker, woken) = thread::pipe().map_err(io("make a wake-up pipe"))?;
        let shared = Arc::new(Shared {
            inbox: Mutex::default(),
            told: Mutex::default(),
            applied: watch::Sender::new(Applied::default()),
            wanted: Wanted::default(),
            lookup: RwLock::default(),
            waker,
        });
        let theirs = Arc::clone(&shared);
        let make = move || Driver::new(config, theirs, bypass, woken);
        let started = thread::start("policy", make, Driver::run);
        started.map_err(io("start the policy thread"))?.ok_or(PolicyError::Stopped)??;
        Ok(Self { owner: Arc::new(Owner { shared }) })
    }

    fn shared(&self) -> &Shared {
        &self.owner.shared
    }

    /// Changes of what is known of the cluster, in order. Those that arrive while
    /// the kernel is busy are applied together.
    pub fn changes(&self, changes: Vec<Change>) {
        if !changes.is_empty() {
            self.shared().put(|inbox| inbox.changes.extend(changes));
        }
    }

    /// True once the changes put in before this call make up all that the API
    /// server knows. Only then is anything in the kernel loosened or replaced;
    /// later changes of it are shown in the report, no more.
    pub fn synced(&self, synced: bool) {
        self.shared().put(|inbox| inbox.synced = Some(synced));
    }

    /// These changes are what an earlier life of the agent remembered: until
    /// [`Self::synced`], pods that come now are judged by them, and pods that were
    /// there before keep what the kernel has.
    pub fn remembered(&self, changes: Vec<Change>) {
        self.shared().put(|inbox| {
            inbox.changes.extend(changes);
            inbox.remembered = true;
        });
    }

    /// The families that the pod network has now. Before the leases that have
    /// addresses of them, so that one look at the table is enough for both.
    pub fn families(&self, v4: bool, v6: bool) {
        lock(&self.shared().inbox).families = Some(Families { v4, v6 });
    }

    /// The leases of this node with an interface, all of them; level-triggered.
    /// What the first call names was there before the agent started.
    pub fn local(&self, pods: Vec<LocalPod>) {
        self.shared().put(|inbox| {
            if !std::mem::replace(&mut inbox.had_local, true) {
                inbox.earlier = Some(pods.clone());
            }
            inbox.local = Some(pods);
        });
    }

    /// Who asks the API server for pods that are not known when their ADD comes.
    pub(crate) fn set_lookup(&self, lookup: Arc<dyn PodLookup>) {
        let mut own = self.shared().lookup.write().unwrap_or_else(PoisonError::into_inner);
        *own = Some(lookup);
    }

    /// Waits for addresses whose pods only their nodes can name: a packet from or to them was
    /// refused, or their nodes have named them and may say otherwise by now. The answer comes as
    /// [`Change::PodAddressReport`].
    pub async fn wanted(&self) -> BTreeSet<IpAddr> {
        self.shared().wanted.take().await
    }

    /// Waits until what was put in before this call is in the kernel.
    pub async fn settled(&self) -> Result<(), PolicyError> {
        self.applied().await.map(|_| ())
    }

    /// True while something that was put in is not in the kernel yet.
    pub fn busy(&self) -> bool {
        let wanted = lock(&self.shared().inbox).generation;
        self.shared().applied.borrow().generation < wanted
    }

    async fn applied(&self) -> Result<Applied, PolicyError> {
        let wanted = lock(&self.shared().inbox).generation;
        let mut applied = self.shared().applied.subscribe();
        let applied = applied
            .wait_for(|applied| applied.generation >= wanted)
            .await
            .map_err(|_| PolicyError::Stopped)?
            .clone();
        match applied.error.clone() {
            Some(error) => Err(error),
            None => Ok(applied),
        }
    }

    /// Waits until pods that come now are judged by policies.
    async fn judged(&self) -> Result<Applied, PolicyError> {
        let mut applied = self.shared().applied.subscribe();
        let judged = applied.wait_for(|applied| applied.judged).await.map(drop);
        judged.map_err(|_| PolicyError::Stopped)?;
        self.applied().await
    }

    /// Waits until the kernel isolates the addresses of a lease as it must: by the
    /// policies that select its pod, or, if its labels cannot be learned in time,
    /// as unknown pods are. [`Self::local`] must have named the lease before.
    pub async fn admit(&self, id: &str, deadline: Instant) -> Result<(), AdmitError> {
        let late = |_| AdmitError::Late(id.to_owned());
        let mut applied =
            tokio::time::timeout_at(deadline, self.applied()).await.map_err(late)??;
        if !applied.judged && applied.unknown.contains_key(id) {
            let soon = deadline.min(Instant::now() + JUDGED);
            if let Ok(judged) = tokio::time::timeout_at(soon, self.judged()).await {
                applied = judged?;
            }
        }
        let Some(pod) = applied.unknown.get(id).filter(|_| applied.judged) else { return Ok(()) };
        let lookup = self.shared().lookup.read().unwrap_or_else(PoisonError::into_inner).clone();
        let Some(lookup) = lookup else { return Ok(()) };
        let enough = deadline.min(Instant::now() + LOOKUP);
        match tokio::time::timeout_at(enough, lookup.lookup(pod)).await {
            Ok(true) => {
                tokio::time::timeout_at(deadline, self.applied()).await.map_err(late)??;
            }
            // Isolated as an unknown pod until its labels arrive.
            _ => tracing::info!(%pod, "its labels are not known yet"),
        }
        Ok(())
    }

    /// What is enforced, per pod of this node.
    pub fn report(&self) -> PolicyReport {
        lock(&self.shared().told).report.clone()
    }

    /// What an operator should know.
    pub fn conditions(&self) -> Vec<Condition> {
        lock(&self.shared().told).conditions.clone()
    }

    /// Connections that were refused lately, the latest first.
    pub async fn refusals(&self) -> Result<Vec<Flow>, PolicyError> {
        let (tell, told) = oneshot::channel();
        lock(&self.shared().inbox).commands.push(Command::Refusals(tell));
        self.shared().wake();
        told.await.map_err(|_| PolicyError::Stopped)
    }

    /// Which policies and rules decide about a connection.
    pub async fn explain(
        &self,
        question: Question,
    ) -> Result<Result<Explanation, ExplainError>, PolicyError> {
        let (tell, told) = oneshot::channel();
        lock(&self.shared().inbox).commands.push(Command::Explain(Box::new(question), tell));
        self.shared().wake();
        told.await.map_err(|_| PolicyError::Stopped)
    }
}
