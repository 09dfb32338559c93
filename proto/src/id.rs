//! Identifiers of nodes, clusters, voters and requests.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

/// Error returned when an identifier is not 32 hexadecimal digits.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("`{0}` is not an identifier: expected 32 hexadecimal digits")]
pub struct BadId(pub String);

macro_rules! id128 {
    ($(#[$doc:meta])* $name:ident) => {
        $(#[$doc])*
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
        pub struct $name(pub [u8; 16]);

        impl $name {
            /// Returns the first eight hexadecimal digits, which are enough to distinguish IDs on
            /// screen.
            pub fn short(&self) -> String {
                let [a, b, c, d, ..] = self.0;
                format!("{:08x}", u32::from_be_bytes([a, b, c, d]))
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, "{:032x}", u128::from_be_bytes(self.0))
            }
        }

        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, "{}({self})", stringify!($name))
            }
        }

        impl FromStr for $name {
            type Err = BadId;

            fn from_str(text: &str) -> Result<Self, BadId> {
                let bad = || BadId(text.chars().take(64).collect());
                if text.len() != 32 || !text.bytes().all(|b| b.is_ascii_hexdigit()) {
                    return Err(bad());
                }
                u128::from_str_radix(text, 16)
                    .map(|number| Self(number.to_be_bytes()))
                    .map_err(|_| bad())
            }
        }

        // Serialize as hex text in human-readable formats (JSON), and as 16 raw bytes on the wire.
        impl Serialize for $name {
            fn serialize<S: serde::Serializer>(&self, s: S) -> Result<S::Ok, S::Error> {
                if s.is_human_readable() {
                    s.collect_str(self)
                } else {
                    self.0.serialize(s)
                }
            }
        }

        impl<'de> Deserialize<'de> for $name {
            fn deserialize<D: serde::Deserializer<'de>>(d: D) -> Result<Self, D::Error> {
                if d.is_human_readable() {
                    let text = std::borrow::Cow::<'de, str>::deserialize(d)?;
                    text.parse().map_err(serde::de::Error::custom)
                } else {
                    <[u8; 16]>::deserialize(d).map(Self)
                }
            }
        }
    };
}

id128! {
    /// Identifies a node: the first 16 bytes of the SHA-256 hash of its Ed25519 public key. A node
    /// that has lost its state directory is a new node.
    NodeId
}
id128! {
    /// Identifies a cluster. Generated randomly at bootstrap and never changed.
    ClusterId
}

impl ClusterId {
    /// The last bytes of the IDs that versions after 0.3.0 generate. Unlike a field in a file or in
    /// the ConfigMap, the ID reaches every member, and survives rollbacks and the loss of the ledger.
    const SECOND_GENERATION: [u8; 4] = *b"wft2";

    /// Returns the ID of a new cluster.
    pub fn generate(random: [u8; 12]) -> Self {
        let mut bytes = [0; 16];
        bytes[..12].copy_from_slice(&random);
        bytes[12..].copy_from_slice(&Self::SECOND_GENERATION);
        Self(bytes)
    }

    /// Returns true if version 0.3.0 or an earlier one has created the cluster. Such a cluster keeps
    /// the defaults that its workloads may rely on.
    pub fn is_first_generation(&self) -> bool {
        !self.0.ends_with(&Self::SECOND_GENERATION)
    }
}

id128! {
    /// The Raft ID of a voter, also called its *seat*.
    ///
    /// For bootstrap nodes, it is derived from their address in the bootstrap list, so that they
    /// all compute the same seats before they first communicate. For later voters, it is their
    /// [`NodeId`]. A voter that has lost its disk never reuses its old seat.
    RaftId
}
id128! {
    /// Identifies a bootstrap attempt before a cluster exists. It is the hash of the sorted
    /// addresses of the bootstrap nodes, or of the bootstrap ConfigMap's UID.
    BootstrapId
}

/// Uniquely identifies a request, so that a retry is never executed twice.
///
/// `session` is the agent's start time in Unix milliseconds, so it increases with each run of the
/// agent. `seq` counts within a session.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize,
)]
pub struct RequestId {
    /// The requesting node.
    pub node: NodeId,
    /// The session of the requesting agent.
    pub session: u64,
    /// Sequence number within the session, starting at 1.
    pub seq: u64,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ids_print_and_parse() {
        let id = NodeId([0xab; 16]);
        assert_eq!(id.to_string().parse::<NodeId>(), Ok(id));
        assert_eq!(id.short(), "abababab");
        let low = NodeId([1; 16]);
        assert_eq!((low.to_string(), low.short()), ("01".repeat(16), "01".repeat(4)));
        assert!("abc".parse::<NodeId>().is_err());
        assert!("+babababababababababababababababab".parse::<NodeId>().is_err());
        assert!("é".repeat(16).parse::<NodeId>().is_err());
        assert_eq!(serde_json::to_string(&id).unwrap(), format!("\"{id}\""));
    }
}
