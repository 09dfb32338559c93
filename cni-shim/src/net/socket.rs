//! Batches of netlink requests, each with a description for its error message.

use std::io;
use std::mem::ManuallyDrop;

use nix::errno::Errno;
use weft_netlink::request::Request;
use weft_netlink::socket::{NetlinkError, NetlinkSocket};
use weft_netlink::uapi::NETLINK_ROUTE;
use weft_proto::cni::{CniError, code};

/// A request that the kernel rejected.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{what}: {errno}{}", .reason.as_ref().map_or_default(|r| format!(" ({r})")))]
pub(crate) struct KernelError {
    /// The operation and its object.
    pub what: String,
    /// The kernel's error number.
    pub errno: Errno,
    /// The kernel's extended ACK message, if any.
    pub reason: Option<String>,
}

impl KernelError {
    fn new(what: &str, NetlinkError { errno, text, .. }: NetlinkError) -> Self {
        let reason = Some(text).filter(|text| !text.is_empty());
        Self { what: what.to_owned(), errno: Errno::from_raw(errno), reason }
    }
}

impl From<KernelError> for CniError {
    fn from(error: KernelError) -> Self {
        let hint = match error.errno {
            Errno::EPERM => "the plugin must run as root with CAP_NET_ADMIN and CAP_SYS_ADMIN",
            Errno::EOPNOTSUPP => "the kernel may lack a module: veth, bridge or sch_tbf",
            _ => "",
        };
        Self::new(code::KERNEL, format!("the kernel refused to {error}")).details(hint)
    }
}

/// The payloads of the replies to one request.
pub(crate) type Replies = Vec<Vec<u8>>;

/// Requests that are sent together and executed in order.
#[derive(Default)]
pub(crate) struct Batch {
    requests: Vec<Request>,
    /// The description and the tolerated errors of each request.
    contexts: Vec<(String, &'static [Errno])>,
}

impl Batch {
    /// Adds a request. `what` completes "the kernel refused to …".
    pub(crate) fn add(&mut self, request: Request, what: impl Into<String>) {
        self.add_tolerant(request, what, &[]);
    }

    /// Adds a request for which the `tolerated` errors count as success.
    pub(crate) fn add_tolerant(
        &mut self,
        request: Request,
        what: impl Into<String>,
        tolerated: &'static [Errno],
    ) {
        self.requests.push(request);
        self.contexts.push((what.into(), tolerated));
    }
}

/// A route netlink socket, bound to the namespace in which it was opened.
///
/// It is left for process exit to close. Closing it earlier would block while the kernel sends
/// notifications, and at the end of an ADD it is notifying all listeners that the pair is up.
pub(crate) struct Socket(ManuallyDrop<NetlinkSocket>);

impl Socket {
    /// Opens a socket in the current namespace.
    pub(crate) fn open() -> io::Result<Self> {
        let mut socket = NetlinkSocket::open_unbound(NETLINK_ROUTE)?;
        socket.set_accept_interrupted(true);
        Ok(Self(ManuallyDrop::new(socket)))
    }

    /// Sends the batch and waits until all of it is done. Returns one result per request.
    pub(crate) fn exchange(
        &mut self,
        batch: &Batch,
    ) -> Result<Vec<Result<Replies, KernelError>>, KernelError> {
        let mut replies = vec![Replies::new(); batch.requests.len()];
        let results = self
            .0
            .exchange(&batch.requests, &mut |at, reply| replies[at].push(reply.payload.to_vec()))
            .map_err(|error| KernelError::new("process netlink requests", error.into()))?;
        let all = results.into_iter().zip(replies).zip(&batch.contexts);
        let all = all.map(|((result, replies), (what, tolerated))| match result {
            Err(error) if !tolerated.contains(&Errno::from_raw(error.errno)) => {
                Err(KernelError::new(what, error))
            }
            _ => Ok(replies),
        });
        Ok(all.collect())
    }

    /// Sends a netlink batch, and returns the replies to each request, or the first error.
    pub(crate) fn run(&mut self, batch: &Batch) -> Result<Vec<Replies>, KernelError> {
        self.exchange(batch)?.into_iter().collect()
    }

    /// Sends one request, and returns the replies that `parse` accepts.
    pub(crate) fn query<T>(
        &mut self,
        request: &Request,
        what: &str,
        parse: fn(&[u8]) -> Option<T>,
    ) -> Result<Vec<T>, KernelError> {
        self.0.query(request, parse).map_err(|error| KernelError::new(what, error))
    }
}

#[cfg(test)]
mod tests {
    use weft_netlink::route::get_link_named;

    use super::*;

    #[test]
    fn the_loopback_link_is_parsed() {
        let lo = crate::net::link_named(&mut Socket::open().unwrap(), "lo").unwrap().unwrap();
        assert_eq!((lo.index, lo.name.as_str()), (1, "lo"));
    }

    #[test]
    fn every_request_has_its_own_result() {
        let mut socket = Socket::open().unwrap();
        let mut batch = Batch::default();
        for name in ["lo", "no-such-link", "lo", "no-such-link"] {
            batch.add(get_link_named(name), "look at it");
        }
        // The first exchange leaves no replies behind for the second.
        for _ in 0..2 {
            for (at, result) in socket.exchange(&batch).unwrap().into_iter().enumerate() {
                match result {
                    Ok(replies) => assert_eq!((at % 2, replies.len()), (0, 1)),
                    Err(error) => assert_eq!((at % 2, error.errno), (1, Errno::ENODEV)),
                }
            }
        }
        batch.add(get_link_named("lo"), "look at it");
        assert_eq!(socket.exchange(&batch).unwrap()[4].as_ref().unwrap().len(), 1);
    }

    #[test]
    fn a_rejected_request_reports_its_errno() {
        let mut socket = Socket::open().unwrap();
        let mut batch = Batch::default();
        batch.add(get_link_named("no-such-link"), "look at no-such-link");
        let error = socket.run(&batch).unwrap_err();
        assert_eq!(error.errno, Errno::ENODEV);
    }
}
