//! A blocking netlink socket for batched requests with acknowledgments, and for dumps.

use std::ops::Range;
use std::slice;

use netlink_sys::{Socket, SocketAddr};
use nix::sys::socket::{setsockopt, sockopt};
use rustix::buffer::spare_capacity;
use rustix::net::{RecvFlags, recv};

use crate::codec::{self, Message, Writer, messages, u32_at};
use crate::request::Request;
use crate::uapi::*;

/// Size of the buffer for replies. Dumps come in datagrams of up to 32 KiB.
const RECEIVE_BUFFER_BYTES: usize = 64 << 10;

/// The error of a request that the kernel rejected, or that could not be sent.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NetlinkError {
    /// Sequence number of the failed message, which identifies it within a batch.
    pub seq: u32,
    /// The `errno`, as a positive number.
    pub errno: i32,
    /// Further explanation, usually the kernel's extended ACK message. May be empty.
    pub text: String,
}

impl NetlinkError {
    /// Returns the error for a dump that a concurrent change has interrupted.
    pub fn interrupted() -> Self {
        let text = "netlink dump interrupted by a concurrent change".to_owned();
        Self { seq: 0, errno: nix::libc::EAGAIN, text }
    }

    /// Returns whether this is the error of an interrupted dump.
    pub(crate) fn is_interrupted(&self) -> bool {
        self.errno == nix::libc::EAGAIN
    }
}

impl std::fmt::Display for NetlinkError {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let os = std::io::Error::from_raw_os_error(self.errno);
        if self.text.is_empty() { write!(f, "{os}") } else { write!(f, "{os}: {}", self.text) }
    }
}

impl std::error::Error for NetlinkError {}

impl From<std::io::Error> for NetlinkError {
    fn from(error: std::io::Error) -> Self {
        Self { seq: 0, errno: error.raw_os_error().unwrap_or(nix::libc::EIO), text: String::new() }
    }
}

/// Treats the errors in `errnos` as a success with an empty result.
pub fn ignore_errnos<T: Default>(
    result: Result<T, NetlinkError>,
    errnos: &[i32],
) -> Result<T, NetlinkError> {
    result
        .or_else(|error| if errnos.contains(&error.errno) { Ok(T::default()) } else { Err(error) })
}

/// A request socket for one netlink protocol, with its receive buffer.
pub struct NetlinkSocket {
    socket: Socket,
    port: u32,
    seq: u32,
    buf: Vec<u8>,
    /// Whether an interrupted dump counts as a success.
    accept_interrupted: bool,
}

/// The port IDs of the agent's nftables writers. They are above all process IDs, so the kernel never
/// assigns them.
pub(crate) const WRITER_PORTS: Range<u32> = 0x6784_0000..0x6784_0020;
/// Those for [`NetlinkSocket::open_unreported`].
pub(crate) const UNREPORTED_PORTS: Range<u32> = WRITER_PORTS.start..WRITER_PORTS.start + 4;

impl std::os::fd::AsFd for NetlinkSocket {
    fn as_fd(&self) -> std::os::fd::BorrowedFd<'_> {
        self.socket.as_fd()
    }
}

impl NetlinkSocket {
    /// Opens a socket in the network namespace of the calling thread.
    pub fn open(protocol: i32) -> std::io::Result<Self> {
        Self::open_with_port(protocol, 0..0)
    }

    /// Opens a socket whose nftables changes do not count as those of another program. Use it only for
    /// tables that the caller owns.
    pub fn open_nft_writer() -> std::io::Result<Self> {
        let ports = UNREPORTED_PORTS.end..WRITER_PORTS.end;
        Self::open_with_port(NETLINK_NETFILTER, ports)
    }

    /// Opens a socket whose nftables changes the agent's other threads are not notified of, so that they
    /// leave the fast path's flows valid. Use it only for changes that deny no unicast packet at once.
    pub fn open_unreported() -> std::io::Result<Self> {
        Self::open_with_port(NETLINK_NETFILTER, UNREPORTED_PORTS)
    }

    fn open_with_port(protocol: i32, mut preferred: Range<u32>) -> std::io::Result<Self> {
        let mut opened = Self::open_unbound(protocol)?;
        opened.port =
            match preferred.find(|it| opened.socket.bind(&SocketAddr::new(*it, 0)).is_ok()) {
                Some(port) => port,
                None => opened.socket.bind_auto()?.port_number(),
            };
        opened.socket.set_rx_buf_sz(4 << 20)?;
        raise_send_buffer(&opened.socket);
        Ok(opened)
    }

    /// Opens a netlink socket with the fewest system calls. It has default buffer sizes, and is
    /// bound by its first request, so [`Self::port`] is unknown.
    pub fn open_unbound(protocol: i32) -> std::io::Result<Self> {
        let socket = Socket::new(protocol)?;
        // Old kernels lack these options, which only makes their errors less detailed.
        let _ = socket.set_ext_ack(true);
        let _ = socket.set_cap_ack(true);
        let buf = Vec::with_capacity(RECEIVE_BUFFER_BYTES);
        Ok(Self { socket, port: 0, seq: 1, buf, accept_interrupted: false })
    }

    /// Sets whether a dump that a concurrent change has interrupted counts as a success.
    pub fn set_accept_interrupted(&mut self, accept: bool) {
        self.accept_interrupted = accept;
    }

    /// Returns the socket's port ID, which appears in the notifications that its requests cause.
    pub fn port(&self) -> u32 {
        self.port
    }

    /// Enables `NETLINK_GET_STRICT_CHK`. The kernel then filters dumps by the request where it can,
    /// and rejects a request whose header has fields that it cannot filter by.
    pub fn with_strict_check(self) -> Self {
        let _ = self.socket.set_netlink_strict_chk(true);
        self
    }

    /// Returns the underlying socket, to receive notifications on it.
    pub fn into_socket(self) -> Socket {
        self.socket
    }

    /// Returns a new sequence number for this socket.
    pub fn next_seq(&mut self) -> u32 {
        self.seq = self.seq.wrapping_add(1).max(1);
        self.seq
    }

    /// Sends a batch and returns the errors of the rejected messages. The kernel processes a batch
    /// within the send call, so all replies are queued when that returns.
    pub fn send(&mut self, batch: &Writer) -> std::io::Result<Vec<NetlinkError>> {
        self.send_queries(batch, |_, _| {})
    }

    /// Sends a batch of netlink queries, and returns the errors of the rejected ones. `each` gets
    /// the type and payload of every reply.
    pub fn send_queries(
        &mut self,
        batch: &Writer,
        mut each: impl FnMut(u16, &[u8]),
    ) -> std::io::Result<Vec<NetlinkError>> {
        if batch.is_empty() {
            return Ok(Vec::new());
        }
        let kernel = SocketAddr::new(0, 0);
        self.socket.send_to(batch.bytes(), &kernel, 0)?;
        let mut errors = Vec::new();
        loop {
            match try_receive(&self.socket, &mut self.buf) {
                Ok(()) => {}
                Err(e) if e.kind() == std::io::ErrorKind::WouldBlock => return Ok(errors),
                Err(e) if e.kind() == std::io::ErrorKind::Interrupted => continue,
                Err(e) => return Err(e),
            }
            for message in messages(&self.buf) {
                if message.kind == NLMSG_ERROR {
                    errors.extend(parse_error(&message));
                } else {
                    each(message.kind, message.payload);
                }
            }
        }
    }

    /// Sends a single request and waits for its ACK. `each` gets the type and payload of every
    /// reply.
    pub fn request(
        &mut self,
        kind: u16,
        body: impl Fn(&mut Writer),
        mut each: impl FnMut(u16, &[u8]),
    ) -> Result<(), NetlinkError> {
        self.exchange_one(&Request::new(kind, body), &mut each)
    }

    /// Dumps all objects of a kind. `each` gets the type and payload of every reply.
    pub fn dump(
        &mut self,
        kind: u16,
        body: impl Fn(&mut Writer),
        mut each: impl FnMut(u16, &[u8]),
    ) -> Result<(), NetlinkError> {
        self.exchange_one(&Request::new(kind, body).dump(), &mut each)
    }

    /// Dumps nftables objects with the `NFT_MSG_*` request `message`. `each` gets the type and
    /// payload of every reply.
    pub fn dump_nft(
        &mut self,
        message: u8,
        body: impl Fn(&mut Writer),
        each: impl FnMut(u16, &[u8]),
    ) -> Result<(), NetlinkError> {
        self.dump(nfnl_msg_type(NFNL_SUBSYS_NFTABLES, message), body, each)
    }

    /// Sends a request and waits until it is done.
    pub fn run(&mut self, request: &Request) -> Result<(), NetlinkError> {
        self.for_each(request, |_| {})
    }

    /// Sends a netlink request, and calls `each` with the payload of every reply.
    pub fn for_each(
        &mut self,
        request: &Request,
        mut each: impl FnMut(&[u8]),
    ) -> Result<(), NetlinkError> {
        self.exchange_one(request, &mut |_, payload| each(payload))
    }

    /// Sends a netlink request, and returns the replies that `parse` accepts.
    pub fn query<T>(
        &mut self,
        request: &Request,
        parse: impl Fn(&[u8]) -> Option<T>,
    ) -> Result<Vec<T>, NetlinkError> {
        let mut found = Vec::new();
        self.for_each(request, |payload| found.extend(parse(payload)))?;
        Ok(found)
    }

    fn exchange_one(
        &mut self,
        request: &Request,
        each: &mut dyn FnMut(u16, &[u8]),
    ) -> Result<(), NetlinkError> {
        let each = &mut |_, reply: Message<'_>| each(reply.kind, reply.payload);
        self.exchange(slice::from_ref(request), each)?.into_iter().collect()
    }

    /// Sends `requests` in one system call, waits until all are done, and returns the result of
    /// each. The kernel executes them in order and continues after an error. `each` gets every
    /// reply, with the index of its request.
    pub fn exchange(
        &mut self,
        requests: &[Request],
        each: &mut dyn FnMut(usize, Message<'_>),
    ) -> std::io::Result<Vec<Result<(), NetlinkError>>> {
        // A dump ends with `NLMSG_DONE`. Of the other requests, only the last one needs an ACK,
        // because the others are done by then, and errors are always reported.
        let is_awaited = |index: usize| index + 1 == requests.len() || requests[index].is_dump();
        let seqs: Vec<u32> = requests.iter().map(|_| self.next_seq()).collect();
        let mut batch = Writer::default();
        for (index, (request, seq)) in requests.iter().zip(&seqs).enumerate() {
            let ack = if is_awaited(index) && !request.is_dump() { NLM_F_ACK } else { 0 };
            batch.message(request.kind, request.flags | ack, *seq, |w| w.raw(request.payload()));
        }
        let mut results = vec![Ok(()); requests.len()];
        let mut pending = (0..requests.len()).filter(|index| is_awaited(*index)).count();
        if pending > 0 {
            self.socket.send(batch.bytes(), 0)?;
        }
        while pending > 0 {
            match receive(&self.socket, &mut self.buf, RecvFlags::empty()) {
                Err(e) if e.kind() == std::io::ErrorKind::Interrupted => continue,
                other => other?,
            }
            for message in messages(&self.buf) {
                let Some(index) = seqs.iter().position(|seq| *seq == message.seq) else { continue };
                if message.flags & NLM_F_DUMP_INTR != 0 && !self.accept_interrupted {
                    results[index] = Err(NetlinkError::interrupted());
                }
                if matches!(message.kind, NLMSG_DONE | NLMSG_ERROR) {
                    pending -= usize::from(is_awaited(index));
                    if let Some(error) = parse_error(&message) {
                        results[index] = Err(error);
                    }
                } else {
                    each(index, message);
                }
            }
        }
        Ok(results)
    }
}

/// Replaces the contents of `buffer` with the next datagram, up to the buffer's capacity. Fails with
/// `WouldBlock` if none is queued.
pub fn try_receive(socket: &Socket, buffer: &mut Vec<u8>) -> std::io::Result<()> {
    receive(socket, buffer, RecvFlags::DONTWAIT)
}

fn receive(socket: &Socket, buffer: &mut Vec<u8>, flags: RecvFlags) -> std::io::Result<()> {
    buffer.clear();
    recv(socket, spare_capacity(buffer), flags)?;
    Ok(())
}

/// Send buffer size. An nftables transaction is a single datagram, and one that does not fit can
/// never be sent. Transactions get large because many policy sets can each contain the pod
/// addresses of a large cluster. The kernel does not reserve this memory.
const SEND_BUFFER_BYTES: usize = 512 << 20;

fn raise_send_buffer(socket: &Socket) {
    let _ = setsockopt(socket, sockopt::SndBufForce, &SEND_BUFFER_BYTES);
}

/// Makes room for the notifications of a large change, regardless of `net.core.rmem_max`.
pub(crate) fn raise_receive_buffer(socket: &Socket, bytes: usize) {
    let _ = setsockopt(socket, sockopt::RcvBufForce, &bytes);
}

/// Returns the error in an `NLMSG_ERROR` or `NLMSG_DONE` message, if there is one. A dump that fails
/// after it has started reports its error in the latter.
fn parse_error(message: &Message<'_>) -> Option<NetlinkError> {
    let errno = u32_at(message.payload, 0).filter(|errno| *errno != 0)?.cast_signed();
    // `NLMSG_ERROR` repeats the request after the errno, or only its header if capped.
    let echoed = match message.kind {
        NLMSG_DONE => 0,
        _ if message.flags & NLM_F_CAPPED != 0 => NLMSG_HDRLEN,
        _ => u32_at(message.payload, 4)? as usize,
    };
    let text = (message.flags & NLM_F_ACK_TLVS != 0)
        .then(|| message.payload.get(4 + echoed.next_multiple_of(4)..))
        .flatten()
        .and_then(|tlvs| codec::attr(tlvs, NLMSGERR_ATTR_MSG))
        .map_or_default(codec::text);
    Some(NetlinkError { seq: message.seq, errno: errno.saturating_neg(), text })
}

#[cfg(test)]
mod tests {
    use nix::libc::ENOENT;
    use nix::sys::socket::getsockopt;
    use weft_proto::Family;
    use weft_testkit::Ns;

    use super::*;
    use crate::route;

    #[test]
    #[cfg_attr(debug_assertions, ignore = "needs root")]
    fn the_rules_of_the_largest_cluster_fit() {
        let netlink = NetlinkSocket::open(NETLINK_NETFILTER).unwrap();
        let buffer_size = getsockopt(&netlink.socket, sockopt::SndBuf).unwrap();
        // 150,000 pods in fifty sets, with 44 bytes for the two addresses of each.
        assert!(buffer_size >= 150_000 * 50 * 44, "{buffer_size}");
    }

    #[test]
    #[cfg_attr(debug_assertions, ignore = "needs root")]
    fn a_dump_that_fails_after_its_start_is_an_error() {
        Ns::new("failed-dump").run(|| {
            let mut socket = NetlinkSocket::open(NETLINK_ROUTE).unwrap().with_strict_check();
            let missing_table = route::dump(RTM_GETROUTE, Some(Family::V4)).attr(RTA_TABLE, 99_u32);
            let error = socket.run(&missing_table).unwrap_err();
            assert_eq!(error.errno, ENOENT);
            assert!(error.text.contains("table does not exist"), "{error}");
        });
    }
}
