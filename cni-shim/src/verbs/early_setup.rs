//! The work that an ADD does before it has the agent's response, or even its configuration. It
//! reads the existing state and, if nothing conflicts, creates the veth pair, which is the slowest
//! step.
//!
//! The pair is not usable yet: both ends are down, without an address, an alias or a final MAC. If
//! this process dies now, the pair is removed with the container, by the next ADD, or by the agent,
//! which deletes host-side veths that stay in this state.

use std::sync::Arc;
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use weft_netlink::route::Link;
use weft_proto::api::Attachment;
use weft_proto::cni::{CniError, Env, code};
use weft_proto::names;

use crate::net::{ExistingState, Socket, VethPair, bring_lo_up, delete_veth};
use crate::netns::Sandbox;

/// How long kernel state that was read before the agent's response stays valid.
const MAX_SNAPSHOT_AGE: Duration = Duration::from_millis(500);
/// Stack size of the thread that creates the veth pair early. It only builds a few netlink batches.
const WORKER_STACK_BYTES: usize = 256 << 10;

/// The part of an ADD that runs on a helper thread before the agent responds, mainly creating the
/// veth pair. Dropping it without `finish` deletes the pair.
pub(crate) struct EarlySetup {
    sandbox: Result<Arc<Sandbox>, CniError>,
    worker: Option<JoinHandle<Option<Prepared>>>,
}

impl EarlySetup {
    /// Starts the helper thread that creates the veth pair. Errors are reported later, when the ADD
    /// reaches the failing step.
    pub(crate) fn new(env: &Env) -> Self {
        let sandbox = Sandbox::open(&env.netns).map(Arc::new);
        // The main thread blocks on the agent, so the kernel runs the agent on that thread's CPU. A
        // new thread gets another, idle CPU.
        let worker = sandbox.as_ref().ok().and_then(|sandbox| {
            let (host_ifname, ifname) = (expected_host_ifname(env), env.key.ifname.clone());
            let sandbox = Arc::clone(sandbox);
            let work = move || Prepared::prepare(&host_ifname, &ifname, &sandbox);
            thread::Builder::new().stack_size(WORKER_STACK_BYTES).spawn(work).ok()
        });
        Self { sandbox, worker }
    }

    /// Returns the container's namespace.
    pub(super) fn sandbox(&self) -> Result<Arc<Sandbox>, CniError> {
        self.sandbox.clone()
    }

    /// Waits for the helper thread and returns the sockets and the veth pair that it has set up.
    pub(super) fn finish(mut self) -> Option<Prepared> {
        self.join()
    }

    fn join(&mut self) -> Option<Prepared> {
        self.worker.take()?.join().ok().flatten()
    }
}

impl Drop for EarlySetup {
    fn drop(&mut self) {
        if let Some(prepared) = self.join() {
            prepared.discard();
        }
    }
}

/// The sockets, and possibly the veth pair, that were set up while the agent handled the request.
pub(super) struct Prepared {
    pub(super) host: Socket,
    pub(super) pod: Socket,
    /// The state before the pair was created, and its host-side veth. Set only if nothing was left
    /// from an earlier ADD.
    precreated: Option<(ExistingState, Link)>,
    opened_at: Instant,
}

impl Prepared {
    /// Opens one netlink socket on the host and one in the container, without creating a veth pair.
    pub(super) fn open(sandbox: &Sandbox) -> Result<Self, CniError> {
        let host = Socket::open().map_err(|error| {
            CniError::new(code::KERNEL, format!("cannot open a netlink socket: {error}"))
        })?;
        let pod = sandbox.run(Socket::open)?;
        Ok(Self { host, pod, precreated: None, opened_at: Instant::now() })
    }

    /// Opens the netlink sockets and creates the veth pair. Runs on the helper thread. Errors are
    /// dropped, because the main thread retries and reports them.
    fn prepare(host_ifname: &str, ifname: &str, sandbox: &Sandbox) -> Option<Self> {
        let mut prepared = Self::open(sandbox).ok()?;
        prepared.precreated = prepared.create_pair(host_ifname, ifname, sandbox);
        Some(prepared)
    }

    /// Creates the veth pair with the interface names that the agent will most likely return.
    fn create_pair(
        &mut self,
        host_ifname: &str,
        ifname: &str,
        sandbox: &Sandbox,
    ) -> Option<(ExistingState, Link)> {
        let found = ExistingState::inspect_host(&mut self.host, &mut self.pod, host_ifname).ok()?;
        // Every host-side veth has the bridge's MAC, and the bridge has the network's MTU.
        // Different values are applied later with the other settings.
        let bridge = found.bridge_if_clean()?;
        let (mac, mtu) = (bridge.mac, bridge.mtu);
        let pair = VethPair { host_ifname, ifname, mac, mtu, namespace: sandbox.fd() };
        let end = pair.create(&mut self.host, &[], &mut false).ok()?;
        // This does not need the agent's response either. `lo` stays up whatever the outcome of the
        // ADD. A failure is retried later with the other settings.
        let _ = bring_lo_up(&mut self.pod);
        Some((found, end))
    }

    /// Returns true if a veth pair was created ahead of the agent's response, which must be either
    /// used or deleted.
    pub(super) fn has_pair(&self) -> bool {
        self.precreated.is_some()
    }

    /// Returns the existing kernel state without the precreated veth pair, and that pair if it
    /// matches the agent's response. A pair that does not match is part of the existing state.
    pub(super) fn take_state(
        &mut self,
        env: &Env,
        attachment: &Attachment,
    ) -> Result<(ExistingState, Option<Link>), CniError> {
        let name_matches = attachment.host_ifname == expected_host_ifname(env);
        let precreated = match self.precreated.take() {
            Some((found, end)) if name_matches && self.opened_at.elapsed() < MAX_SNAPSHOT_AGE => {
                return Ok((found, Some(end)));
            }
            precreated => precreated.map(|(_, end)| end),
        };
        let ifnames = [attachment.host_ifname.as_str(), &env.key.ifname];
        let mut found = ExistingState::inspect(&mut self.host, &mut self.pod, ifnames)?;
        let precreated = precreated.filter(|end| found.exclude_own_pair(end));
        Ok((found, precreated))
    }

    /// Deletes the precreated veth pair, because the ADD will not complete. Deletes by index,
    /// because another call for the same attachment may have replaced the pair with its own.
    fn discard(mut self) {
        if let Some((_, end)) = self.precreated.take() {
            let _ = delete_veth(&mut self.host, end.index);
        }
    }
}

fn expected_host_ifname(env: &Env) -> String {
    names::host_ifname(&env.key.container_id, &env.key.ifname)
}
