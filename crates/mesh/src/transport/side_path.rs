//! A second way for the packets of QUIC, to nodes that are not reached directly.
//!
//! It lies below QUIC: connections go on as they were, encrypted from end to end, and take the copy
//! of a packet that arrives first. There are two such ways: the detours of pods' packets, which get
//! copies; and [other agents](super::relay), which get all that is for a virtual address.

use std::collections::VecDeque;
use std::net::{IpAddr, SocketAddr};
use std::sync::{Mutex, MutexGuard, OnceLock};
use std::task::Waker;

use tokio::sync::mpsc;
use weft_host::lock;

use super::relay::Relays;

/// Packets that may wait, to be read or to be relayed.
const WAITING: usize = 256;

/// Gets every packet that is sent, and where to.
pub type Carrier = Box<dyn Fn(SocketAddr, &[u8]) + Send + Sync>;

/// See the module.
#[derive(Default)]
pub struct SidePath {
    carrier: OnceLock<Carrier>,
    inbox: Mutex<Inbox>,
    relays: Mutex<Relays>,
    to_relay: OnceLock<mpsc::Sender<(IpAddr, Vec<u8>)>>,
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

    /// Who is behind which virtual address.
    pub(crate) fn relays(&self) -> MutexGuard<'_, Relays> {
        lock(&self.relays)
    }

    /// The packets for virtual addresses.
    pub(crate) fn to_relay(&self) -> mpsc::Receiver<(IpAddr, Vec<u8>)> {
        let (sender, receiver) = mpsc::channel(WAITING);
        let _ = self.to_relay.set(sender);
        receiver
    }

    /// Takes what is for a virtual address; false if it is for a real one.
    pub(super) fn divert<'a>(
        &self,
        to: SocketAddr,
        packets: impl Iterator<Item = &'a [u8]>,
    ) -> bool {
        let address = to.ip().to_canonical();
        let Some(queue) = self.to_relay.get().filter(|_| self.relays().has(address)) else {
            return false;
        };
        packets.for_each(|packet| drop(queue.try_send((address, packet.to_vec()))));
        true
    }

    /// Shows the carrier what has gone on the wire.
    pub(super) fn copy<'a>(&self, to: SocketAddr, packets: impl Iterator<Item = &'a [u8]>) {
        if let Some(carrier) = self.carrier.get() {
            let to = SocketAddr::new(to.ip().to_canonical(), to.port());
            packets.for_each(|packet| carrier(to, packet));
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
