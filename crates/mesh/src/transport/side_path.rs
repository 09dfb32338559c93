//! A second way for the packets of QUIC, to nodes that are not reached directly.
//!
//! It lies below QUIC: connections go on as they were, encrypted from end to end, and take the copy
//! of a packet that arrives first.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::sync::{Mutex, OnceLock};
use std::task::Waker;

use weft_host::lock;

/// Packets that may wait to be read.
const WAITING: usize = 256;

/// Gets every packet that is sent, and where to.
pub type Carrier = Box<dyn Fn(SocketAddr, &[u8]) + Send + Sync>;

/// See the module.
#[derive(Default)]
pub struct SidePath {
    carrier: OnceLock<Carrier>,
    inbox: Mutex<Inbox>,
}

#[derive(Default)]
struct Inbox {
    packets: VecDeque<(SocketAddr, Vec<u8>)>,
    reader: Option<Waker>,
}

impl SidePath {
    /// From now on `carrier` sees all that is sent. The first one stays.
    pub fn attach(&self, carrier: Carrier) {
        let _ = self.carrier.set(carrier);
    }

    /// A packet has come this way; to the mesh it is as if it came from `from`.
    pub fn deliver(&self, from: SocketAddr, packet: &[u8]) {
        let reader = {
            let mut inbox = lock(&self.inbox);
            if inbox.packets.len() < WAITING {
                inbox.packets.push_back((from, packet.to_vec()));
            }
            inbox.reader.take()
        };
        reader.into_iter().for_each(Waker::wake);
    }

    pub(super) fn send(&self, to: SocketAddr, packet: &[u8]) {
        if let Some(carrier) = self.carrier.get() {
            carrier(SocketAddr::new(to.ip().to_canonical(), to.port()), packet);
        }
    }

    /// The next packet; if there is none, `reader` is woken when one comes.
    pub(super) fn receive(&self, reader: &Waker) -> Option<(SocketAddr, Vec<u8>)> {
        let mut inbox = lock(&self.inbox);
        let packet = inbox.packets.pop_front();
        if packet.is_none() {
            inbox.reader = Some(reader.clone());
        }
        packet
    }
}

impl std::fmt::Debug for SidePath {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("SidePath").finish_non_exhaustive()
    }
}
