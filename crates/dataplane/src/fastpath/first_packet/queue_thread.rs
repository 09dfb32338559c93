//! The thread that serves the handover queue, and invalidates all paths when any nftables rule
//! changes. The data plane's own thread can be too busy to do either promptly.

use std::sync::Weak;
use std::time::{Duration, Instant};

use nix::poll::{PollFd, PollFlags};
use weft_netlink::events::{Events, Source};
use weft_netlink::queue::PacketQueue;
use weft_netlink::socket::NetlinkError;
use weft_netlink::thread::poll;

use crate::fastpath::Flows;
use weft_nftables::layout::signals::HANDOVER_QUEUE;

/// How often an idle thread checks whether the data plane has stopped.
const EXIT_CHECK_INTERVAL: Duration = Duration::from_secs(5);

pub(super) fn spawn(flows: Weak<Flows>) -> Result<(), NetlinkError> {
    let (queue, events) = (PacketQueue::bind(HANDOVER_QUEUE)?, Events::open(Source::Nftables)?);
    std::thread::Builder::new()
        .name("fast-queue".to_owned())
        .spawn(move || run(&flows, &queue, events))?;
    Ok(())
}

fn run(flows: &Weak<Flows>, queue: &PacketQueue, mut events: Events) {
    loop {
        let mut fds = [queue.fd(), events.fd()].map(|fd| PollFd::new(fd, PollFlags::POLLIN));
        // The reads below do not block, so an error only makes them come early.
        let _ = poll(&mut fds, Instant::now() + EXIT_CHECK_INTERVAL);
        let Some(flows) = flows.upgrade() else { return };
        if events.drain(&[], |_, _| true) {
            flows.invalidate();
        }
        // Read the queue before the requests, so that every released packet has had its handover.
        let Some(id) = queue.read_last_id() else { continue };
        flows.connections().inspect(|it| it.hand_over_requested());
        if let Err(error) = queue.accept_up_to(id) {
            tracing::warn!(%error, "fast path: cannot release queued packets");
        }
    }
}
