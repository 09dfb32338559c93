//! What an ADD does before it has the agent's answer, and even its own configuration: it looks
//! at what is there, and makes the pair, its slowest step, as soon as nothing stands in the way.
//!
//! The pair is of no use to anybody yet: down at both ends, without address, alias or MAC of
//! its own. If this process dies now, it goes with the container, with the next ADD, or with
//! the agent, which removes a host end that stays like this.

use std::sync::Arc;
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use weft_proto::api::Attachment;
use weft_proto::cni::{CniError, Env, code};
use weft_proto::names;

use crate::net::{Found, LinkView, Pair, Socket, delete, lo_up};
use crate::netns::Sandbox;

/// For how long a look from before the agent's answer is worth something.
const FRESH: Duration = Duration::from_millis(500);
/// Of the thread that works ahead: a few batches of messages.
const STACK: usize = 256 << 10;

/// An ADD on which a thread works ahead. Unless it is finished, the pair does not stay.
pub(crate) struct Begun {
    sandbox: Result<Arc<Sandbox>, CniError>,
    worker: Option<JoinHandle<Option<Ahead>>>,
}

impl Begun {
    /// What goes wrong is told when the ADD comes to it.
    pub(crate) fn new(env: &Env) -> Self {
        let sandbox = Sandbox::open(&env.netns).map(Arc::new);
        // Who asks the agent waits for it, so the kernel lets that one work on its processor; a
        // new thread gets another one that has nothing to do.
        let worker = sandbox.as_ref().ok().and_then(|sandbox| {
            let (host_ifname, ifname) = (own_name(env), env.key.ifname.clone());
            let sandbox = Arc::clone(sandbox);
            let work = move || Ahead::work(&host_ifname, &ifname, &sandbox);
            thread::Builder::new().stack_size(STACK).spawn(work).ok()
        });
        Self { sandbox, worker }
    }

    /// The container's namespace.
    pub(super) fn sandbox(&self) -> Result<Arc<Sandbox>, CniError> {
        self.sandbox.clone()
    }

    /// Waits for what was done ahead, to go on with it.
    pub(super) fn finish(mut self) -> Option<Ahead> {
        self.join()
    }

    fn join(&mut self) -> Option<Ahead> {
        self.worker.take()?.join().ok().flatten()
    }
}

impl Drop for Begun {
    fn drop(&mut self) {
        if let Some(ahead) = self.join() {
            ahead.give_up();
        }
    }
}

/// Sockets, and perhaps a pair, from the time in which the agent works.
pub(super) struct Ahead {
    pub(super) host: Socket,
    pub(super) inside: Socket,
    /// What was there before the pair, and its host end. Only if there was nothing of an
    /// earlier ADD.
    made: Option<(Found, LinkView)>,
    at: Instant,
}

impl Ahead {
    /// Only the sockets: on the node, and in the container.
    pub(super) fn open(sandbox: &Sandbox) -> Result<Self, CniError> {
        let host = Socket::open().map_err(|error| {
            CniError::new(code::KERNEL, format!("cannot open a netlink socket: {error}"))
        })?;
        let inside = sandbox.run(Socket::open)?;
        Ok(Self { host, inside, made: None, at: Instant::now() })
    }

    /// Whatever goes wrong is tried again where it has an error to give.
    fn work(host_ifname: &str, ifname: &str, sandbox: &Sandbox) -> Option<Self> {
        let mut ahead = Self::open(sandbox).ok()?;
        ahead.made = ahead.make(host_ifname, ifname, sandbox);
        Some(ahead)
    }

    /// Under the names that the agent will most likely answer with.
    fn make(
        &mut self,
        host_ifname: &str,
        ifname: &str,
        sandbox: &Sandbox,
    ) -> Option<(Found, LinkView)> {
        let found = Found::inspect_host(&mut self.host, &mut self.inside, host_ifname).ok()?;
        // Its MAC is every host end's, its MTU the network's. Others are set with the rest.
        let bridge = found.bare()?;
        let (mac, mtu) = (bridge.mac, bridge.mtu);
        let pair = Pair { host_ifname, ifname, mac, mtu, namespace: sandbox.fd() };
        let end = pair.make(&mut self.host, &[], &mut false).ok()?;
        // This needs no answer of the agent either. `lo` stays up, whatever comes of the ADD. If it
        // fails, it is tried again with the rest.
        let _ = lo_up(&mut self.inside);
        Some((found, end))
    }

    /// There is a pair, to be used or to be removed.
    pub(super) fn has_made(&self) -> bool {
        self.made.is_some()
    }

    /// What is there apart from the pair, and the pair, if it is what the agent's answer
    /// wants. If not, it is among what is there.
    pub(super) fn found(
        &mut self,
        env: &Env,
        attachment: &Attachment,
    ) -> Result<(Found, Option<LinkView>), CniError> {
        let as_asked = attachment.host_ifname == own_name(env);
        let made = match self.made.take() {
            Some((found, end)) if as_asked && self.at.elapsed() < FRESH => {
                return Ok((found, Some(end)));
            }
            made => made.map(|(_, end)| end),
        };
        let what = [attachment.host_ifname.as_str(), &env.key.ifname];
        let mut found = Found::inspect(&mut self.host, &mut self.inside, what)?;
        let made = made.filter(|end| found.without(end));
        Ok((found, made))
    }

    /// There will be no attachment: the pair goes. By its index, since another call for
    /// the same attachment may have put a pair of its own in the place of this one.
    fn give_up(mut self) {
        if let Some((_, end)) = self.made.take() {
            let _ = delete(&mut self.host, end.index);
        }
    }
}

fn own_name(env: &Env) -> String {
    names::host_ifname(&env.key.container_id, &env.key.ifname)
}
