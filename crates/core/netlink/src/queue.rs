//! Holds packets in a netfilter queue (NFQUEUE) and releases them.

use std::io;
use std::os::fd::{AsFd, BorrowedFd};

use netlink_sys::{Socket, SocketAddr};

use crate::codec::{Writer, attr, be32, messages, nfgen_header};
use crate::socket::{NetlinkError, NetlinkSocket, raise_receive_buffer, try_receive};
use crate::uapi::*;

/// The capacity of a queue.
const MAX_QUEUED_PACKETS: u32 = 16_384;
/// The socket buffer space that the notification about one packet may take.
const NOTIFICATION_BYTES: usize = 1536;
/// How much of a packet the reader of [`PacketQueue::bind`] gets.
const HEADER_BYTES: u16 = 256;
/// Maximum number of notifications that one call reads.
const MAX_READS: usize = 256;

/// A bound queue. When it is dropped, the kernel drops the packets that are still in it.
pub struct PacketQueue {
    socket: Socket,
    number: u16,
    copy_range: u16,
}

impl PacketQueue {
    /// Binds the queue with this number in the calling thread's network namespace. The reader gets
    /// only the start of each packet. The kernel drops packets while the queue is full.
    pub fn bind(number: u16) -> Result<Self, NetlinkError> {
        // Without this flag, the kernel would segment GSO packets.
        Self::bind_with(number, HEADER_BYTES, NFQA_CFG_F_GSO)
    }

    /// Binds a queue whose reader gets whole packets. The kernel accepts packets while it is full.
    pub fn bind_for_inspection(number: u16) -> Result<Self, NetlinkError> {
        Self::bind_with(number, u16::MAX, NFQA_CFG_F_FAIL_OPEN)
    }

    fn bind_with(number: u16, copy_range: u16, flags: u32) -> Result<Self, NetlinkError> {
        let mut socket = NetlinkSocket::open(NETLINK_NETFILTER)?;
        let configure = |w: &mut Writer| {
            nfgen_header(w, AF_UNSPEC, number);
            w.attr(NFQA_CFG_CMD, &[NFQNL_CFG_CMD_BIND, 0, 0, 0]);
            let [high, low] = copy_range.to_be_bytes();
            w.attr(NFQA_CFG_PARAMS, &[0, 0, high, low, NFQNL_COPY_PACKET]);
            w.attr_be32(NFQA_CFG_QUEUE_MAXLEN, MAX_QUEUED_PACKETS);
            w.attr_be32(NFQA_CFG_MASK, flags);
            w.attr_be32(NFQA_CFG_FLAGS, flags);
        };
        socket.request(nfnl_msg_type(NFNL_SUBSYS_QUEUE, NFQNL_MSG_CONFIG), configure, |_, _| {})?;
        let socket = socket.into_socket();
        socket.set_no_enobufs(true)?;
        raise_receive_buffer(&socket, MAX_QUEUED_PACKETS as usize * NOTIFICATION_BYTES);
        Ok(Self { socket, number, copy_range })
    }

    /// Returns the descriptor to poll.
    pub fn fd(&self) -> BorrowedFd<'_> {
        self.socket.as_fd()
    }

    /// Reads pending notifications, and calls `each` with the ID and the bytes of every IP packet.
    /// Returns the ID of the last one.
    pub fn read_packets(&self, mut each: impl FnMut(u32, &[u8])) -> Option<u32> {
        let capacity = NOTIFICATION_BYTES + usize::from(self.copy_range);
        let (mut buffer, mut last) = (Vec::with_capacity(capacity), None);
        for _ in 0..MAX_READS {
            if try_receive(&self.socket, &mut buffer).is_err() {
                break;
            }
            let packets = messages(&buffer).filter(|message| message.kind != NLMSG_ERROR);
            for body in packets.filter_map(|it| it.payload.get(4..)) {
                let Some(id) = attr(body, NFQA_PACKET_HDR).and_then(be32) else { continue };
                last = Some(id);
                each(id, attr(body, NFQA_PAYLOAD).unwrap_or_default());
            }
        }
        last
    }

    /// Lets the packet with this ID, and all earlier ones, continue at the next base chain.
    pub fn accept_up_to(&self, id: u32) -> io::Result<()> {
        self.send_verdict(NFQNL_MSG_VERDICT_BATCH, NF_ACCEPT, id)
    }

    /// Sends the packet with this ID through the base chain that has queued it once more.
    pub fn repeat(&self, id: u32) -> io::Result<()> {
        self.send_verdict(NFQNL_MSG_VERDICT, NF_REPEAT, id)
    }

    fn send_verdict(&self, kind: u8, verdict: i32, id: u32) -> io::Result<()> {
        let mut message = Writer::default();
        message.message(nfnl_msg_type(NFNL_SUBSYS_QUEUE, kind), 0, 0, |w| {
            nfgen_header(w, AF_UNSPEC, self.number);
            w.attr(NFQA_VERDICT_HDR, [verdict.to_be_bytes(), id.to_be_bytes()].as_flattened());
        });
        self.socket.send_to(message.bytes(), &SocketAddr::new(0, 0), 0).map(drop)
    }
}
