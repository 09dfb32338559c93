//! Moves connections from the connection table of `FAST_PATH=first-packet` to conntrack.

mod connections;
mod entries;
pub(super) mod export;

pub(super) use self::connections::Connections;
pub(super) use self::entries::read_conntrack_sysctl;
