//! The thread that serves the handover queue. With `FAST_PATH=first-packet`, it also invalidates all
//! learned flows and cached verdicts when any nftables rule changes. The data plane's own thread can be
//! too busy to do either promptly.

use std::sync::Weak;
use std::time::{Duration, Instant};

use nix::poll::{PollFd, PollFlags};
use weft_host::rate_limit::LogDedup;
use weft_netlink::events::{Events, Source};
use weft_netlink::queue::PacketQueue;
use weft_netlink::socket::{NetlinkError, NetlinkSocket};
use weft_netlink::thread::poll;
use weft_netlink::uapi::NETLINK_NETFILTER;
use weft_nftables::layout::signals::HANDOVER_QUEUE;

use super::flows::Flows;
use super::port_reuse;

/// How often an idle thread checks whether the data plane has stopped.
const EXIT_CHECK_INTERVAL: Duration = Duration::from_secs(5);

struct QueueThread {
    queue: PacketQueue,
    netfilter: NetlinkSocket,
    rule_events: Option<Events>,
    log_dedup: LogDedup,
}

pub(super) fn spawn(flows: Weak<Flows>, watches_rules: bool) -> Result<(), NetlinkError> {
    let mut thread = QueueThread {
        queue: PacketQueue::bind(HANDOVER_QUEUE)?,
        netfilter: NetlinkSocket::open(NETLINK_NETFILTER)?,
        rule_events: watches_rules.then(|| Events::open(Source::Nftables)).transpose()?,
        log_dedup: LogDedup::default(),
    };
    let run = move || loop {
        thread.wait();
        let Some(flows) = flows.upgrade() else { return };
        if thread.rule_events.as_mut().is_some_and(|events| events.drain(&[], |_, _| true)) {
            flows.invalidate();
        }
        if let Err(error) = thread.serve(&flows)
            && thread.log_dedup.should_log("queue", &error.to_string(), Instant::now())
        {
            tracing::warn!(%error, "fast path: cannot handle queued packets");
        }
    };
    std::thread::Builder::new().name("fast-queue".to_owned()).spawn(run)?;
    Ok(())
}

impl QueueThread {
    fn wait(&self) {
        let fds = self.rule_events.iter().map(Events::fd).chain([self.queue.fd()]);
        let mut fds: Vec<_> = fds.map(|fd| PollFd::new(fd, PollFlags::POLLIN)).collect();
        // No read blocks, so an error only makes the reads come early.
        let _ = poll(&mut fds, Instant::now() + EXIT_CHECK_INTERVAL);
    }

    /// Prepares conntrack for the queued packets, and releases them even if that fails.
    fn serve(&mut self, flows: &Flows) -> Result<(), NetlinkError> {
        let mut syns = Vec::new();
        // Read the packets before the programs' handover requests, so that the connection of every
        // released packet is in conntrack.
        let last = self.queue.read_packets(|_, packet| syns.extend(port_reuse::parse_syn(packet)));
        let Some(last) = last else { return Ok(()) };
        // This comes first, so that it deletes no entry that a handover creates for the same packet.
        let deleted = port_reuse::delete_stale_entries(&mut self.netfilter, &syns);
        flows.connections().inspect(|it| it.hand_over_requested());
        self.queue.accept_up_to(last)?;
        deleted
    }
}
