//! A netlink socket that sends a batch of requests at once and collects all replies.

use std::io;
use std::mem::ManuallyDrop;

use netlink_sys::protocols::NETLINK_ROUTE;
use nix::errno::Errno;
use weft_netlink::codec::{
    NLM_F_ACK, NLM_F_DUMP, NLMSG_HDRLEN, Writer, attr, messages, text, u32_at,
};
use weft_proto::cni::{CniError, code};

use super::message::Message;

const NLMSG_ERROR: u16 = 2;
const NLMSG_DONE: u16 = 3;
const NLMSGERR_ATTR_MSG: u16 = 1;
/// Size of the buffer for netlink replies. Dumps come in datagrams of up to 32 KiB.
const RECEIVE_BUFFER_BYTES: usize = 64 << 10;

/// A request that the kernel rejected.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{what}: {errno}{}", .reason.as_ref().map(|r| format!(" ({r})")).unwrap_or_default())]
pub(crate) struct KernelError {
    /// The operation and its object.
    pub what: String,
    /// The kernel's error number.
    pub errno: Errno,
    /// The kernel's extended ACK message, if any.
    pub reason: Option<String>,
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

/// A reply to one request of a batch.
#[derive(Debug, Clone)]
pub(crate) struct Reply {
    /// The message without its netlink header.
    pub payload: Vec<u8>,
}

struct Request {
    message: Message,
    flags: u16,
    what: String,
    tolerated: &'static [Errno],
}

impl Request {
    /// Returns true for a dump, which ends with `NLMSG_DONE`.
    fn is_dump(&self) -> bool {
        self.flags & NLM_F_DUMP == NLM_F_DUMP
    }
}

/// Requests that are sent together and executed in order. Only the last one needs an ACK, because
/// the others are done by then, and errors are always reported.
#[derive(Default)]
pub(crate) struct Batch(Vec<Request>);

impl Batch {
    /// Adds a request. `what` completes "the kernel refused to …".
    pub(crate) fn add(
        &mut self,
        message: Message,
        flags: u16,
        what: impl Into<String>,
    ) -> &mut Self {
        self.add_tolerant(message, flags, what, &[])
    }

    /// Adds a request for which the `tolerated` errors count as success.
    pub(crate) fn add_tolerant(
        &mut self,
        message: Message,
        flags: u16,
        what: impl Into<String>,
        tolerated: &'static [Errno],
    ) -> &mut Self {
        self.0.push(Request { message, flags, what: what.into(), tolerated });
        self
    }

    /// Returns true if the replies to this request end with a message that can be waited for.
    fn has_terminator(&self, index: usize) -> bool {
        index + 1 == self.0.len() || self.0[index].is_dump()
    }

    fn bytes(&self) -> Writer {
        let mut bytes = Writer::default();
        for (index, request) in self.0.iter().enumerate() {
            let Request { message, flags, .. } = request;
            let ack = if self.has_terminator(index) && !request.is_dump() { NLM_F_ACK } else { 0 };
            // Sequence numbers start at 1, so the request's index is the sequence number minus 1.
            let seq = u32::try_from(index).unwrap_or(u32::MAX).saturating_add(1);
            bytes.message(message.kind, flags | ack, seq, |w| w.raw(message.body.bytes()));
        }
        bytes
    }
}

/// A netlink socket, bound to the namespace in which it was opened.
pub(crate) struct Socket {
    /// Left for process exit to close. Closing it earlier would block while the kernel sends
    /// notifications, and at the end of an ADD it is notifying all listeners that the pair is up.
    inner: ManuallyDrop<netlink_sys::Socket>,
    receive: Vec<u8>,
}

impl Socket {
    /// Opens a socket in the current namespace. It is bound by the first request.
    pub(crate) fn open() -> io::Result<Self> {
        let inner = netlink_sys::Socket::new(NETLINK_ROUTE)?;
        // Old kernels support neither option. Errors then have no message text.
        let _ = inner.set_ext_ack(true);
        let _ = inner.set_cap_ack(true);
        Ok(Self {
            inner: ManuallyDrop::new(inner),
            receive: Vec::with_capacity(RECEIVE_BUFFER_BYTES),
        })
    }

    /// Sends the batch and waits until all of it is done. Returns one result per request.
    pub(crate) fn exchange(
        &mut self,
        batch: &Batch,
    ) -> Result<Vec<Result<Vec<Reply>, KernelError>>, KernelError> {
        let mut results: Vec<Result<Vec<Reply>, KernelError>> =
            batch.0.iter().map(|_| Ok(Vec::new())).collect();
        if batch.0.is_empty() {
            return Ok(results);
        }
        let failed = |what: &str, error: &io::Error| KernelError {
            what: what.to_owned(),
            errno: Errno::from_raw(error.raw_os_error().unwrap_or(0)),
            reason: None,
        };
        self.inner
            .send(batch.bytes().bytes(), 0)
            .map_err(|error| failed("accept netlink requests", &error))?;
        let mut pending = (0..batch.0.len()).filter(|index| batch.has_terminator(*index)).count();
        while pending > 0 {
            self.receive.clear();
            match self.inner.recv(&mut self.receive, 0) {
                Ok(_) => {}
                Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
                Err(error) => return Err(failed("answer netlink requests", &error)),
            }
            for message in messages(&self.receive) {
                let index = message.seq.wrapping_sub(1) as usize;
                let (Some(request), Some(result)) = (batch.0.get(index), results.get_mut(index))
                else {
                    continue;
                };
                match message.kind {
                    NLMSG_ERROR | NLMSG_DONE => {
                        pending -= usize::from(batch.has_terminator(index));
                        if let Some(error) = error_of(message.payload, request) {
                            *result = Err(error);
                        }
                    }
                    _ => {
                        if let Ok(replies) = result {
                            replies.push(Reply { payload: message.payload.to_vec() });
                        }
                    }
                }
            }
        }
        Ok(results)
    }

    /// Like [`Self::exchange`], but returns the first error.
    pub(crate) fn run(&mut self, batch: &Batch) -> Result<Vec<Vec<Reply>>, KernelError> {
        self.exchange(batch)?.into_iter().collect()
    }
}

fn error_of(payload: &[u8], request: &Request) -> Option<KernelError> {
    let number = u32_at(payload, 0).map_or(0, u32::cast_signed);
    let errno = Errno::from_raw(number.saturating_neg());
    if number == 0 || request.tolerated.contains(&errno) {
        return None;
    }
    // The attributes follow the echoed header, because `NETLINK_CAP_ACK` omits the rest of the
    // request.
    let reason = if request.is_dump() { None } else { payload.get(4 + NLMSG_HDRLEN..) }
        .and_then(|rest| attr(rest, NLMSGERR_ATTR_MSG))
        .map(text);
    Some(KernelError { what: request.what.clone(), errno, reason })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_request_has_its_own_result() {
        let mut socket = Socket::open().unwrap();
        let mut batch = Batch::default();
        for name in ["lo", "no-such-link", "lo", "no-such-link"] {
            batch.add(super::super::message::get_link(name), 0, "look at it");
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
        batch.add(super::super::message::get_link("lo"), 0, "look at it");
        assert_eq!(socket.exchange(&batch).unwrap()[4].as_ref().unwrap().len(), 1);
    }

    #[test]
    fn a_rejected_request_reports_its_errno() {
        let mut socket = Socket::open().unwrap();
        let mut batch = Batch::default();
        batch.add(super::super::message::get_link("no-such-link"), 0, "look at no-such-link");
        let error = socket.run(&batch).unwrap_err();
        assert_eq!(error.errno, Errno::ENODEV);
    }
}
