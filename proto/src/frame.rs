//! The frame format of all messages, whether on a QUIC stream, in a datagram or on disk.
//!
//! ```text
//!  0      2      4       5       6        8            12
//! +------+------+-------+-------+--------+------------+---------
//! | "WF" | kind | vers. | flags | zero   | length u32 | payload
//! +------+------+-------+-------+--------+------------+---------
//! ```
//! All integers are big-endian. The payload is the bincode encoding of the frozen struct that
//! (kind, version) identifies. bincode cannot add fields, so a new field needs a new version next
//! to the old one. Unknown kinds are skipped.

use bincode::Options;

use crate::wire::v1::Failure;
pub use crate::wire::{MAX_PAYLOAD, Message};

/// Length of the frame header in bytes.
pub const HEADER_LEN: usize = 12;
const MAGIC: [u8; 2] = *b"WF";

/// A frame whose payload is still encoded.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Frame {
    /// Message kind.
    pub kind: u16,
    /// Version of the payload's layout.
    pub version: u8,
    /// The bincode encoding of the struct that `kind` and `version` identify.
    pub payload: Vec<u8>,
}

/// The reason why a frame could not be encoded or decoded.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum FrameError {
    /// The magic bytes are wrong, so the data is another protocol or garbage.
    #[error("not a weft frame (starts with {0:02x?})")]
    Magic([u8; 2]),
    /// The length in the header exceeds the limit for the kind.
    #[error("frame of kind {kind} announces {length} bytes, the limit is {limit}")]
    TooLong {
        /// Kind in the header.
        kind: u16,
        /// Length in the header.
        length: usize,
        /// Maximum accepted length.
        limit: usize,
    },
    /// There are fewer bytes than the header declares.
    #[error("truncated frame: got {have} of {want} bytes")]
    Short {
        /// Number of bytes present.
        have: usize,
        /// Number of bytes expected.
        want: usize,
    },
    /// There are bytes after the end of a single frame.
    #[error("{0} bytes after the frame")]
    Trailing(usize),
    /// The kind or version is not the expected one.
    #[error(
        "expected {name} (kind {want_kind} version {want_version}), got kind {kind} version {version}"
    )]
    Unexpected {
        /// Name of the expected message.
        name: &'static str,
        /// Expected kind.
        want_kind: u16,
        /// Expected version.
        want_version: u8,
        /// Kind received.
        kind: u16,
        /// Version received.
        version: u8,
    },
    /// The payload is not a valid encoding of the message.
    #[error("{name} does not decode: {why}")]
    Payload {
        /// Name of the message.
        name: &'static str,
        /// The bincode error.
        why: String,
    },
}

/// Reports an undecodable request as `BAD_REQUEST`.
impl From<FrameError> for Failure {
    fn from(error: FrameError) -> Self {
        Self { code: Self::BAD_REQUEST, message: error.to_string() }
    }
}

/// Returns the bincode options that weft uses everywhere: little-endian varints, no trailing bytes
/// and a size limit.
fn codec(limit: usize) -> impl Options {
    bincode::DefaultOptions::new().with_limit(limit as u64).reject_trailing_bytes()
}

impl Frame {
    /// Encodes a message. Fails only if it exceeds the limit for its kind.
    pub fn new<M: Message>(message: &M) -> Result<Self, FrameError> {
        let payload = codec(M::MAX_PAYLOAD_LEN)
            .serialize(message)
            .map_err(|e| FrameError::Payload { name: M::NAME, why: e.to_string() })?;
        Ok(Self { kind: M::KIND, version: M::VERSION, payload })
    }

    /// Returns true if this frame contains an `M`.
    pub fn is<M: Message>(&self) -> bool {
        self.kind == M::KIND && self.version == M::VERSION
    }

    /// Decodes the payload as an `M`.
    pub fn decode<M: Message>(&self) -> Result<M, FrameError> {
        if !self.is::<M>() {
            return Err(FrameError::Unexpected {
                name: M::NAME,
                want_kind: M::KIND,
                want_version: M::VERSION,
                kind: self.kind,
                version: self.version,
            });
        }
        if self.payload.len() > M::MAX_PAYLOAD_LEN {
            return Err(FrameError::TooLong {
                kind: self.kind,
                length: self.payload.len(),
                limit: M::MAX_PAYLOAD_LEN,
            });
        }
        codec(M::MAX_PAYLOAD_LEN)
            .deserialize(&self.payload)
            .map_err(|e| FrameError::Payload { name: M::NAME, why: e.to_string() })
    }

    /// Returns the encoded header.
    pub fn header(&self) -> [u8; HEADER_LEN] {
        let [m0, m1] = MAGIC;
        let [k0, k1] = self.kind.to_be_bytes();
        let [l0, l1, l2, l3] = (self.payload.len() as u32).to_be_bytes();
        [m0, m1, k0, k1, self.version, 0, 0, 0, l0, l1, l2, l3]
    }

    /// Returns the header and the payload, ready to send.
    pub fn to_bytes(&self) -> Vec<u8> {
        [&self.header()[..], &self.payload].concat()
    }

    /// Parses `bytes` as exactly one frame.
    pub fn from_bytes(bytes: &[u8]) -> Result<Self, FrameError> {
        let Some((head, rest)) = bytes.split_first_chunk::<HEADER_LEN>() else {
            return Err(FrameError::Short { have: bytes.len(), want: HEADER_LEN });
        };
        let header = Header::parse(head)?;
        match rest.len().checked_sub(header.length) {
            None => Err(FrameError::Short { have: rest.len(), want: header.length }),
            Some(0) => Ok(header.with_payload(rest.to_vec())),
            Some(more) => Err(FrameError::Trailing(more)),
        }
    }
}

/// A parsed header whose payload length has been checked against the limit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Header {
    /// Kind of the payload.
    pub kind: u16,
    /// Version of the payload.
    pub version: u8,
    /// Length of the payload that follows, in bytes.
    pub length: usize,
}

impl Header {
    /// Parses a header and checks the length against the limit for its kind, before any payload
    /// buffer is allocated.
    pub fn parse(head: &[u8; HEADER_LEN]) -> Result<Self, FrameError> {
        let [m0, m1, k0, k1, version, _, _, _, l0, l1, l2, l3] = *head;
        if [m0, m1] != MAGIC {
            return Err(FrameError::Magic([m0, m1]));
        }
        let kind = u16::from_be_bytes([k0, k1]);
        let length = u32::from_be_bytes([l0, l1, l2, l3]) as usize;
        let limit = crate::wire::limit_of(kind);
        if length > limit {
            return Err(FrameError::TooLong { kind, length, limit });
        }
        Ok(Self { kind, version, length })
    }

    /// Combines the header and its payload into a frame.
    pub fn with_payload(self, payload: Vec<u8>) -> Frame {
        Frame { kind: self.kind, version: self.version, payload }
    }
}
