//! The thread that deletes stale conntrack entries. The table may hold a million entries, so the
//! requests that are pending together share one dump.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::mpsc;
use std::time::Instant;

use super::{Entry, Filter, delete, dump, local_addresses};
use crate::socket::{NetlinkError, NetlinkSocket};
use crate::thread::DEBOUNCE_DELAY;
use crate::uapi::{NETLINK_NETFILTER, NETLINK_ROUTE};

/// The pause after a sweep, as a multiple of its duration. It limits the CPU use under churn.
const PAUSE_FACTOR: u32 = 3;

type IsStale = dyn Fn(&Entry, &BTreeSet<IpAddr>) -> bool + Send;

struct Request {
    filter: Filter,
    is_stale: Box<IsStale>,
    on_done: Box<dyn FnOnce(Result<u64, NetlinkError>) + Send>,
}

/// The handle to the thread, which exits when the last clone is dropped.
#[derive(Debug, Clone)]
pub struct Sweeper(mpsc::Sender<Request>);

impl Sweeper {
    /// Starts the thread in the caller's network namespace.
    pub fn spawn() -> std::io::Result<Self> {
        let (requests, queue) = mpsc::channel();
        std::thread::Builder::new().name("conntrack".to_owned()).spawn(move || run(&queue))?;
        Ok(Self(requests))
    }

    /// Deletes the entries that `is_stale` accepts, and then calls `on_done` with their number.
    ///
    /// `is_stale` also gets this node's addresses. `filter` only saves time: `is_stale` may get other
    /// entries too. Call this after the rules have changed, or the old rules would recreate the entries.
    pub fn delete_where(
        &self,
        filter: Filter,
        is_stale: impl Fn(&Entry, &BTreeSet<IpAddr>) -> bool + Send + 'static,
        on_done: impl FnOnce(Result<u64, NetlinkError>) + Send + 'static,
    ) {
        let request = Request { filter, is_stale: Box::new(is_stale), on_done: Box::new(on_done) };
        if let Err(mpsc::SendError(request)) = self.0.send(request) {
            (request.on_done)(Err(std::io::Error::from_raw_os_error(nix::libc::EPIPE).into()));
        }
    }
}

fn run(queue: &mpsc::Receiver<Request>) {
    while let Ok(first) = queue.recv() {
        // The service proxy and the load balancer react to the same change at about the same time.
        std::thread::sleep(DEBOUNCE_DELAY);
        let requests = Vec::from_iter([first].into_iter().chain(queue.try_iter()));
        let start = Instant::now();
        let result = sweep(&requests);
        let pause = start.elapsed() * PAUSE_FACTOR;
        for (index, request) in requests.into_iter().enumerate() {
            (request.on_done)(result.as_ref().map(|counts| counts[index]).map_err(Clone::clone));
        }
        std::thread::sleep(pause);
    }
}

/// Returns the number of stale entries for each request.
fn sweep(requests: &[Request]) -> Result<Vec<u64>, NetlinkError> {
    let local = NetlinkSocket::open(NETLINK_ROUTE)?.retry_or_accept(local_addresses)?;
    let filters = requests.iter().map(|request| request.filter);
    let filter = filters.reduce(|a, b| if a == b { a } else { Filter::All }).unwrap_or(Filter::All);
    let mut netfilter = NetlinkSocket::open(NETLINK_NETFILTER)?;
    let (mut stale, mut counts) = (Vec::new(), vec![0; requests.len()]);
    dump(&mut netfilter, filter, |entry| {
        if let Some(index) = requests.iter().position(|request| (request.is_stale)(entry, &local)) {
            counts[index] += 1;
            stale.push(entry.key());
        }
    })?;
    delete(&mut netfilter, stale)?.first_error.map_or(Ok(counts), Err)
}

#[cfg(test)]
mod tests {
    use weft_proto::Family;
    use weft_testkit::Ns;

    use super::*;

    #[test]
    #[cfg_attr(debug_assertions, ignore = "needs root")]
    fn each_request_gets_its_own_entries_deleted_whatever_the_others_filter() {
        let ns = Ns::new("sweeper");
        ns.sh("for port in 1 2 3; do conntrack -I -p udp -s 192.0.2.1 -d 192.0.2.2 --sport 9 --dport $port -t 60; done");
        let (sweeper, (sender, results)) = (ns.run(Sweeper::spawn).unwrap(), mpsc::channel());
        for (filter, port) in
            [(Filter::Family(Family::V6), 7), (Filter::All, 1), (Filter::Family(Family::V4), 3)]
        {
            let sender = sender.clone();
            let is_stale = move |entry: &Entry, _: &BTreeSet<IpAddr>| {
                entry.original.destination.port() == port
            };
            sweeper.delete_where(filter, is_stale, move |result| sender.send(result).unwrap());
        }
        assert_eq!(Vec::from_iter(results.iter().take(3)), [Ok(0), Ok(1), Ok(1)]);
        let left = ns.sh("conntrack -L 2>/dev/null");
        assert!(left.lines().count() == 1 && left.contains("dport=2"), "{left}");
    }
}
