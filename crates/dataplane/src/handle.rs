//! How the agent talks to the data plane's thread.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::os::unix::net::UnixStream;
use std::sync::{Arc, Mutex};

use tokio::sync::{oneshot, watch};
use weft_proto::api::{Condition, DataplaneStatus};
use weft_proto::attachment::{Alias, AttachmentKey};
use weft_proto::names::MIN_MTU4;

use super::driver::Driver;
use super::fastpath::Flows;
use super::intent::{Intent, PodIntent};
use super::{DataplaneConfig, DataplaneError};
use weft_host::lock;
use weft_netlink::thread;

/// The host end of a pod's veth, as found in the kernel.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WiredPod {
    /// Name.
    pub host_ifname: String,
    /// Index.
    pub ifindex: u32,
    /// What its alias says.
    pub alias: Alias,
}

/// What is asked of the thread.
pub(crate) enum Command {
    Wired(oneshot::Sender<Result<Vec<WiredPod>, DataplaneError>>),
    Stop,
}

/// What the thread has not seen yet.
#[derive(Default)]
pub(crate) struct Inbox {
    pub intent: Option<Arc<Intent>>,
    /// What became of pods since that intent, or since the last one taken: the
    /// later of two about one pod counts.
    pub changes: Vec<PodChange>,
    /// Counts intents and changes.
    pub generation: u64,
    pub commands: Vec<Command>,
}

/// A pod as it now is; `None`: it is no more.
pub(crate) type PodChange = (AttachmentKey, Option<PodIntent>);

/// What the thread tells.
#[derive(Debug, Clone, Default)]
pub(crate) struct Report {
    pub status: DataplaneStatus,
    pub conditions: Vec<Condition>,
    pub underlay: Vec<IpAddr>,
    pub steady: Vec<IpAddr>,
    /// Those that go with the default routes, whichever are configured.
    pub routed: Vec<IpAddr>,
    /// Addresses of devices that are not ours.
    pub addresses: Vec<IpAddr>,
    /// Without deprecated ones that have a successor.
    pub lasting: Vec<IpAddr>,
    /// Those from which nothing gets to other nodes, and why.
    pub cut_off: BTreeMap<IpAddr, String>,
    /// Chains of others that let in, or out, only what a rule names.
    pub firewall: BTreeSet<String>,
    pub lightweight: bool,
}

/// The last intent or change that was applied, and how that went.
#[derive(Debug, Clone, Default)]
pub(crate) struct Applied {
    pub generation: u64,
    pub result: Option<DataplaneError>,
}

pub(crate) struct Shared {
    pub inbox: Mutex<Inbox>,
    pub report: Mutex<Report>,
    pub applied: watch::Sender<Applied>,
    pub flows: Arc<Flows>,
    waker: UnixStream,
}

impl Shared {
    fn wake(&self) {
        thread::wake(&self.waker);
    }
}

/// The data plane.
pub struct Dataplane;

/// Handle of the running data plane. When the last one is dropped the thread
/// ends and leaves everything in the kernel as it is.
#[derive(Clone)]
pub struct DataplaneHandle {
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

impl Dataplane {
    /// Opens the sockets, takes a first look and starts the thread, in the
    /// network namespace of the calling thread. Nothing is changed before the
    /// first intent.
    pub fn start(config: DataplaneConfig) -> Result<DataplaneHandle, DataplaneError> {
        if let Some(value) = config.mtu.filter(|mtu| *mtu < MIN_MTU4) {
            return Err(DataplaneError::MtuTooSmall { value });
        }
        let io = |what: &str| {
            let what = what.to_owned();
            move |e: std::io::Error| DataplaneError::Netlink { what, why: e.into() }
        };
        let (waker, woken) = thread::pipe().map_err(io("make a wake-up pipe"))?;
        let shared = Arc::new(Shared {
            inbox: Mutex::default(),
            report: Mutex::default(),
            applied: watch::Sender::new(Applied::default()),
            flows: Arc::default(),
            waker,
        });
        let theirs = shared.clone();
        let make = move || Driver::new(config, theirs, woken);
        let started = thread::start("dataplane", make, Driver::run);
        started.map_err(io("start the data plane thread"))?.ok_or(DataplaneError::Stopped)??;
        Ok(DataplaneHandle { owner: Arc::new(Owner { shared }) })
    }
}

impl DataplaneHandle {
    /// What the kernel should hold from now on.
    pub fn set_intent(&self, intent: Intent) {
        let shared = &self.owner.shared;
        {
            let mut inbox = lock(&shared.inbox);
            inbox.generation += 1;
            inbox.intent = Some(Arc::new(intent));
            inbox.changes.clear();
        }
        shared.wake();
    }

    /// The last intent, but for these pods.
    pub fn change_pods(&self, changes: Vec<PodChange>) {
        let shared = &self.owner.shared;
        {
            let mut inbox = lock(&shared.inbox);
            inbox.generation += 1;
            inbox.changes.extend(changes);
        }
        shared.wake();
    }

    /// Waits until the last intent or change before this call is in the kernel. An
    /// error means that rules (isolation, host ports) are not.
    pub async fn settled(&self) -> Result<(), DataplaneError> {
        let shared = &self.owner.shared;
        let wanted = lock(&shared.inbox).generation;
        let mut applied = shared.applied.subscribe();
        let applied = applied
            .wait_for(|applied| applied.generation >= wanted)
            .await
            .map_err(|_| DataplaneError::Stopped)?;
        applied.result.clone().map_or(Ok(()), Err)
    }

    /// The host ends of pods that are in the kernel now.
    pub async fn wired(&self) -> Result<Vec<WiredPod>, DataplaneError> {
        let (tell, told) = oneshot::channel();
        lock(&self.owner.shared.inbox).commands.push(Command::Wired(tell));
        self.owner.shared.wake();
        told.await.map_err(|_| DataplaneError::Stopped)?
    }

    /// State of the kernel objects.
    pub fn status(&self) -> DataplaneStatus {
        lock(&self.owner.shared.report).status.clone()
    }

    /// What an operator should know.
    pub fn conditions(&self) -> Vec<Condition> {
        lock(&self.owner.shared.report).conditions.clone()
    }

    /// This node's underlay addresses, preferred first.
    pub fn underlay(&self) -> Vec<IpAddr> {
        lock(&self.owner.shared.report).underlay.clone()
    }

    /// Those of them that are configured, or go with a default route; without such, others
    /// are used as long as there is nothing better.
    pub fn steady_underlay(&self) -> Vec<IpAddr> {
        lock(&self.owner.shared.report).steady.clone()
    }

    /// The addresses that go with the default routes, whichever are configured.
    pub fn routed_underlay(&self) -> Vec<IpAddr> {
        lock(&self.owner.shared.report).routed.clone()
    }

    /// All addresses of this machine, but those of our own devices and of services.
    pub fn addresses(&self) -> Vec<IpAddr> {
        lock(&self.owner.shared.report).addresses.clone()
    }

    /// The same without those that are deprecated, as when a provider has given the node others.
    pub fn lasting_addresses(&self) -> Vec<IpAddr> {
        lock(&self.owner.shared.report).lasting.clone()
    }

    /// Why nothing gets from this address of the node to others: `eth0 has no carrier`.
    pub fn cut_off(&self, address: IpAddr) -> Option<String> {
        lock(&self.owner.shared.report).cut_off.get(&address).cloned()
    }

    /// The firewall of this node: chains that let in, or out, only what a rule names, as `nft`
    /// calls them.
    pub fn firewall(&self) -> Vec<String> {
        lock(&self.owner.shared.report).firewall.iter().cloned().collect()
    }

    /// Routes can take detours: that needs lightweight tunnels.
    pub fn takes_detours(&self) -> bool {
        lock(&self.owner.shared.report).lightweight
    }

    /// The flows that take the short way.
    pub fn flows(&self) -> Arc<Flows> {
        Arc::clone(&self.owner.shared.flows)
    }

    /// MTU of the overlay.
    pub fn mtu(&self) -> u32 {
        lock(&self.owner.shared.report).status.mtu
    }
}
