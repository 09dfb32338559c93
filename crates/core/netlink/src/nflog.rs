//! Reads the packets that rules send to an NFLOG group.

use std::os::fd::{AsFd, BorrowedFd};

use netlink_sys::Socket;

use crate::codec::{Writer, messages, nfgen_header};
use crate::socket::{NetlinkError, NetlinkSocket, try_receive};
use crate::uapi::*;

/// Maximum number of `recv` calls per `NflogReader::read`. Further messages wait in the socket, or are
/// lost if it overflows.
const MAX_RECVS_PER_READ: usize = 256;

/// A socket that is bound to an NFLOG group.
pub struct NflogReader {
    socket: Socket,
    buf: Vec<u8>,
}

impl NflogReader {
    /// Binds to a group in the calling thread's network namespace. The rules limit the packet length.
    pub fn open(group: u16) -> Result<Self, NetlinkError> {
        Self::open_with_batch(group, 32)
    }

    /// Like [`Self::open`], but each packet arrives at once instead of within 0.1 s.
    pub fn open_unbatched(group: u16) -> Result<Self, NetlinkError> {
        Self::open_with_batch(group, 1)
    }

    fn open_with_batch(group: u16, batch_len: u32) -> Result<Self, NetlinkError> {
        // Configure the group with acknowledged requests, then keep the same socket for reading.
        let mut requests = NetlinkSocket::open(NETLINK_NETFILTER)?;
        let mut batch = Writer::default();
        let mut config = |attribute: u16, value: &[u8]| {
            let seq = requests.next_seq();
            batch.message(
                nfnl_msg_type(NFNL_SUBSYS_ULOG, NFULNL_MSG_CONFIG),
                NLM_F_ACK,
                seq,
                |w| {
                    nfgen_header(w, 0, group);
                    w.attr(attribute, value);
                },
            );
        };
        config(1, &[NFULNL_CFG_CMD_BIND]);
        config(2, &[0, 0, 0, 0, NFULNL_COPY_PACKET, 0]);
        // Flush after 0.1 s, or when the batch is full.
        config(4, &10_u32.to_be_bytes());
        config(5, &batch_len.to_be_bytes());
        if let Some(error) = requests.send(&batch)?.into_iter().next() {
            return Err(error);
        }
        Ok(Self { socket: requests.into_socket(), buf: Vec::with_capacity(1 << 16) })
    }

    /// Returns the descriptor to poll.
    pub fn fd(&self) -> BorrowedFd<'_> {
        self.socket.as_fd()
    }

    /// Decodes the queued messages without blocking, up to a limit. Lost messages are not an error.
    pub fn read<T>(&mut self, mut decode: impl FnMut(&[u8]) -> Option<T>) -> Vec<T> {
        let mut out = Vec::new();
        for _ in 0..MAX_RECVS_PER_READ {
            match try_receive(&self.socket, &mut self.buf) {
                Ok(()) => {}
                Err(e) if e.raw_os_error() == Some(nix::libc::ENOBUFS) => continue,
                Err(_) => break,
            }
            let kind = nfnl_msg_type(NFNL_SUBSYS_ULOG, NFULNL_MSG_PACKET);
            let packets = messages(&self.buf).filter(|message| message.kind == kind);
            out.extend(packets.filter_map(|message| decode(message.payload)));
        }
        out
    }
}
