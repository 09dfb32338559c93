//! A netlink socket that sends a batch at once and hears every answer.

use std::io;
use std::mem::ManuallyDrop;

use netlink_sys::protocols::NETLINK_ROUTE;
use nix::errno::Errno;
use weft_netlink::codec::{F_ACK, F_DUMP, HEADER, Writer, attr, messages, text, u32_at};
use weft_proto::cni::{CniError, code};

use super::message::Message;

const NLMSG_ERROR: u16 = 2;
const NLMSG_DONE: u16 = 3;
const NLMSGERR_ATTR_MSG: u16 = 1;
/// Dumps come in datagrams of up to 32 KiB.
const RECEIVE: usize = 64 << 10;

/// What the kernel refused.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{what}: {errno}{}", .reason.as_ref().map(|r| format!(" ({r})")).unwrap_or_default())]
pub(crate) struct KernelError {
    /// What was tried, on what.
    pub what: String,
    /// Its error.
    pub errno: Errno,
    /// Its own words, if any.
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

/// One answer to one request of a batch.
#[derive(Debug, Clone)]
pub(crate) struct Reply {
    /// What follows the netlink header.
    pub payload: Vec<u8>,
}

struct Request {
    message: Message,
    flags: u16,
    what: String,
    tolerated: &'static [Errno],
}

impl Request {
    /// It ends with a message of its own.
    fn is_dump(&self) -> bool {
        self.flags & F_DUMP == F_DUMP
    }
}

/// Requests that are sent together and carried out in order. So only the last is to be
/// acknowledged: the others are done by then, and what is refused is told in any case.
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

    /// Adds a request some of whose errors are as good as success.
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

    /// Whether the answers to a request have an end that can be waited for.
    fn ends(&self, index: usize) -> bool {
        index + 1 == self.0.len() || self.0[index].is_dump()
    }

    fn bytes(&self) -> Writer {
        let mut bytes = Writer::default();
        for (index, request) in self.0.iter().enumerate() {
            let Request { message, flags, .. } = request;
            let ack = if self.ends(index) && !request.is_dump() { F_ACK } else { 0 };
            // From 1: the number minus 1 is the index of the request.
            let number = u32::try_from(index).unwrap_or(u32::MAX).saturating_add(1);
            bytes.message(message.kind, flags | ack, number, |w| w.raw(message.body.bytes()));
        }
        bytes
    }
}

/// A socket in the namespace it was opened in.
pub(crate) struct Socket {
    /// The end of the process closes it. Earlier, that would have to wait while the kernel tells
    /// anybody anything, and when an ADD is done it is telling all that the pair has gone up.
    inner: ManuallyDrop<netlink_sys::Socket>,
    receive: Vec<u8>,
}

impl Socket {
    /// Opens one in the current namespace. It gets its address with the first request.
    pub(crate) fn open() -> io::Result<Self> {
        let inner = netlink_sys::Socket::new(NETLINK_ROUTE)?;
        // Old kernels have neither; errors are then without words.
        let _ = inner.set_ext_ack(true);
        let _ = inner.set_cap_ack(true);
        Ok(Self { inner: ManuallyDrop::new(inner), receive: Vec::with_capacity(RECEIVE) })
    }

    /// Sends the batch and waits until all of it is done: one entry per request.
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
            .map_err(|error| failed("take netlink requests", &error))?;
        let mut open = (0..batch.0.len()).filter(|index| batch.ends(*index)).count();
        while open > 0 {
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
                        open -= usize::from(batch.ends(index));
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

    /// As [`Self::exchange`], but the first error ends it.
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
    // After the echoed header, since NETLINK_CAP_ACK cuts the echoed request.
    let reason = if request.is_dump() { None } else { payload.get(4 + HEADER..) }
        .and_then(|rest| attr(rest, NLMSGERR_ATTR_MSG))
        .map(text);
    Some(KernelError { what: request.what.clone(), errno, reason })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_request_has_its_own_answer() {
        let mut socket = Socket::open().unwrap();
        let mut batch = Batch::default();
        for name in ["lo", "no-such-link", "lo", "no-such-link"] {
            batch.add(super::super::message::get_link(name), 0, "look at it");
        }
        // Nothing of the first time is left for the second.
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
    fn a_refusal_has_its_words() {
        let mut socket = Socket::open().unwrap();
        let mut batch = Batch::default();
        batch.add(super::super::message::get_link("no-such-link"), 0, "look at no-such-link");
        let error = socket.run(&batch).unwrap_err();
        assert_eq!(error.errno, Errno::ENODEV);
    }
}
