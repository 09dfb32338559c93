//! The caller's handle to the BGP sessions.

use crate::{PeerConfig, PeerStatus, Routes};

/// An announce-only BGP speaker.
pub struct Speaker;

impl Speaker {
    /// Creates a speaker without peers.
    pub fn new(_runtime: tokio::runtime::Handle) -> Self {
        Self
    }

    /// Sets the peers and their routes.
    pub fn configure(&self, _peers: Vec<(PeerConfig, Routes)>) {}

    /// Returns the state of every peer.
    pub fn status(&self) -> Vec<PeerStatus> {
        Vec::new()
    }
}
