//! Reassembles the messages that servers send over TCP.
//!
//! Only streams whose SYN-ACK was seen are read. Guessing message boundaries would be unsafe: a client
//! can make a segment start inside a TXT record that imitates a response.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::time::Instant;

use etherparse::TcpSlice;

/// Beyond these limits, the client that uses the most loses its least recently used stream.
pub(crate) const MAX_STREAMS: usize = 1024;
const MAX_BUFFERED_BYTES: usize = 2 << 20;
/// Maximum number of segments that one stream keeps while an earlier segment is missing.
const MAX_OUT_OF_ORDER_SEGMENTS: usize = 64;

/// A client's address and port, and the server's address.
type StreamKey = (SocketAddr, IpAddr);

#[derive(Debug)]
struct Stream {
    initial_sequence: u32,
    next_sequence: u32,
    /// The beginning of the next message, with its length prefix.
    partial: Vec<u8>,
    /// The sequence numbers and payloads of the segments after a gap.
    out_of_order: Vec<(u32, Vec<u8>)>,
    has_fin: bool,
    used_at: Instant,
}

impl Stream {
    fn new(initial_sequence: u32, used_at: Instant) -> Self {
        Self {
            initial_sequence,
            next_sequence: initial_sequence.wrapping_add(1),
            partial: Vec::new(),
            out_of_order: Vec::new(),
            has_fin: false,
            used_at,
        }
    }

    fn add_payload(&mut self, sequence: u32, payload: &[u8]) {
        self.out_of_order.push((sequence, payload.to_vec()));
        while let Some(index) = self
            .out_of_order
            .iter()
            .position(|(start, _)| self.next_sequence.wrapping_sub(*start).cast_signed() >= 0)
        {
            let (start, bytes) = self.out_of_order.swap_remove(index);
            let unseen =
                bytes.get(self.next_sequence.wrapping_sub(start) as usize..).unwrap_or_default();
            self.partial.extend(unseen);
            self.next_sequence = self.next_sequence.wrapping_add(unseen.len() as u32);
        }
        self.out_of_order.truncate(MAX_OUT_OF_ORDER_SEGMENTS);
    }

    fn take_message(&mut self) -> Option<Vec<u8>> {
        let (length, rest) = self.partial.split_first_chunk()?;
        let (message, rest) = rest.split_at_checked(u16::from_be_bytes(*length).into())?;
        let message = message.to_vec();
        self.partial = rest.to_vec();
        Some(message)
    }

    fn buffered_bytes(&self) -> usize {
        self.partial.len() + self.out_of_order.iter().map(|(_, it)| it.len()).sum::<usize>()
    }
}

#[derive(Debug, Default)]
pub(crate) struct Streams {
    open: BTreeMap<StreamKey, Stream>,
    buffered_bytes: usize,
}

impl Streams {
    /// Returns the DNS messages that a segment completes.
    pub(crate) fn add_segment(
        &mut self,
        key: StreamKey,
        segment: &TcpSlice<'_>,
        now: Instant,
    ) -> Vec<Vec<u8>> {
        let sequence = segment.sequence_number();
        let mut stream = match self.remove(key) {
            _ if segment.rst() => return Vec::new(),
            Some(known) if !segment.syn() || known.initial_sequence == sequence => known,
            _ if segment.syn() => Stream::new(sequence, now),
            _ => return Vec::new(),
        };
        stream.add_payload(sequence.wrapping_add(segment.syn().into()), segment.payload());
        (stream.has_fin, stream.used_at) = (stream.has_fin || segment.fin(), now);
        let messages = std::iter::from_fn(|| stream.take_message()).collect();
        if !stream.has_fin || !stream.out_of_order.is_empty() {
            self.buffered_bytes += stream.buffered_bytes();
            self.open.insert(key, stream);
        }
        while self.open.len() > MAX_STREAMS && self.evict(|_| 1).is_some() {}
        while self.buffered_bytes > MAX_BUFFERED_BYTES
            && self.evict(Stream::buffered_bytes).is_some()
        {}
        messages
    }

    fn remove(&mut self, key: StreamKey) -> Option<Stream> {
        self.open.remove(&key).inspect(|it| self.buffered_bytes -= it.buffered_bytes())
    }

    /// Removes the least recently used stream of the client with the highest total `cost`.
    fn evict(&mut self, cost: fn(&Stream) -> usize) -> Option<Stream> {
        let all = Vec::from_iter(self.open.iter().filter(|(_, it)| cost(it) > 0));
        let by_client = all.chunk_by(|((one, _), _), ((next, _), _)| one.ip() == next.ip());
        let largest =
            by_client.max_by_key(|own| own.iter().map(|(_, it)| cost(it)).sum::<usize>())?;
        let (key, _) = largest.iter().min_by_key(|(_, it)| it.used_at)?;
        self.remove(**key)
    }
}
