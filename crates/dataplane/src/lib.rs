//! Data plane: what the kernel should hold, what it holds, and the difference.
//!
//! ```text
//! Intent --desired--> Desired --+
//!                               +--plan--> [Op] --apply--> kernel
//! kernel --observe--> Observed -+                             |
//!    ^----------------- netlink events: "look again" ---------+
//! ```
//! The pure part is [`desired`], [`peers`], [`plan`], [`model`], [`facts`] and the
//! rule set in [`firewall`]; the rest reads or writes netlink. One thread
//! ([`driver`]) owns the kernel side; [`handle`] is how the agent talks to it.

mod addresses;
mod apply;
pub mod cleanup;
mod conntrack;
pub mod desired;
mod driver;
#[doc(hidden)]
pub mod events;
pub mod facts;
pub(crate) mod fastpath;
mod firewall;
#[doc(hidden)]
pub mod foreign;
mod handle;
pub mod host_parameters;
pub mod intent;
pub mod model;
mod mtu;
mod netlink;
#[doc(hidden)]
pub mod observe;
pub mod peers;
pub mod plan;
mod reaper;
mod refusal;
mod repair_conflicts;
mod rp_filter_check;
pub mod takeover;
#[cfg(test)]
mod tests;
mod tunnels;
pub mod wireguard;

use std::net::IpAddr;
use std::path::PathBuf;

pub(crate) use apply::{BATCH, OpError, batch, route_header};
pub use cleanup::{HostAddress, attached, cleanup, failed, global_addresses, overlaps};
pub use fastpath::{FlowBytes, Flows};
pub use firewall::traffic::{Traffic, TrafficReader};
pub use handle::{Dataplane, DataplaneHandle, WiredPod};
use ipnet::IpNet;
pub use observe::link_named;
pub use refusal::AGAIN;
use weft_netlink::socket::Refused;
use weft_proto::id::NodeId;
use weft_proto::names::{ENCRYPTION_PORT, MESH_PORT, MIN_MTU4, VXLAN_PORT};

use weft_proto::settings::EncryptionMode;

/// What does not change while the agent runs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DataplaneConfig {
    /// Node name: the bridge's MAC comes from it.
    pub node_name: String,
    /// Node identity: the VXLAN device's MAC comes from it, and peers must agree.
    pub node_id: NodeId,
    /// Underlay addresses, preferred first, if they are not to be found out.
    pub underlay: Vec<IpAddr>,
    /// Overlay MTU, if it is not to be found out.
    pub mtu: Option<u32>,
    /// UDP port of the mesh.
    pub mesh_port: u16,
    /// UDP port of VXLAN.
    pub vxlan_port: u16,
    /// Tunnels go through WireGuard: there is less room in them, and perhaps no other way.
    pub encryption: EncryptionMode,
    /// UDP port of WireGuard.
    pub encryption_port: u16,
    /// Plain routes instead of tunnels to on-link peers.
    pub direct_routing: bool,
    /// Packets on a detour are relayed, and the kernel notes which tunnels are used.
    pub detours: bool,
    /// Keep accepts of ours in iptables' FORWARD chain where it drops.
    pub forward_accept: bool,
    /// The agent enforces network policy: nobody else should.
    pub enforces_policy: bool,
    /// Packets of busy connections between pods skip the host's network stack.
    pub fast_path: bool,
    /// Tunnels are lightweight, if the kernel has such.
    pub lightweight: bool,
    /// Traffic that leaves the pod CIDR is masqueraded.
    pub masquerade: bool,
    /// Destinations that are exempt from masquerading.
    pub no_masquerade_cidrs: Vec<IpNet>,
    /// Pods keep their source ports towards the outside, where those are free.
    pub keeps_ports: bool,
    /// The network that this node had before, as long as something of it is left.
    pub before: Option<takeover::Predecessor>,
    /// RUN_DIR, which the plugin sees, too.
    pub run_dir: Option<PathBuf>,
}

impl DataplaneConfig {
    /// Defaults for a node.
    pub fn new(node_name: impl Into<String>, node_id: NodeId) -> Self {
        Self {
            node_name: node_name.into(),
            node_id,
            underlay: Vec::new(),
            mtu: None,
            mesh_port: MESH_PORT,
            vxlan_port: VXLAN_PORT,
            encryption: EncryptionMode::Off,
            encryption_port: ENCRYPTION_PORT,
            direct_routing: false,
            detours: true,
            forward_accept: true,
            enforces_policy: true,
            fast_path: false,
            lightweight: true,
            masquerade: true,
            no_masquerade_cidrs: Vec::new(),
            keeps_ports: false,
            before: None,
            run_dir: None,
        }
    }

    /// File that says that forwarding of IPv6 is on by us; vanishes with a reboot, as that does.
    fn forwarding_note(&self) -> Option<PathBuf> {
        self.run_dir.as_ref().map(|dir| dir.join("forwarding"))
    }
}

/// What can go wrong between the agent and the kernel.
#[derive(Debug, Clone, thiserror::Error)]
pub enum DataplaneError {
    /// A socket could not be opened or used.
    #[error("netlink: {what}: {}", refusal::with_advice(.why, refusal::of_netlink(.why.errno)))]
    Netlink {
        /// Doing what.
        what: String,
        /// The kernel's reason.
        why: Refused,
    },
    /// The kernel refused a rule set.
    #[error("nftables: {what}: {}", refusal::with_advice(.why, refusal::of_nftables(.why.errno)))]
    Nftables {
        /// Doing what.
        what: String,
        /// The kernel's reason.
        why: Refused,
    },
    /// An MTU that cannot work.
    #[error(
        "MTU {value} is too small: the overlay needs at least {MIN_MTU4}; unset MTU to have it found out"
    )]
    MtuTooSmall {
        /// What was asked for.
        value: u32,
    },
    /// The data plane thread is gone.
    #[error("the data plane has stopped; see the log for its last error, then restart the agent")]
    Stopped,
}
