//! Kernel configuration through netlink, with blocking sockets and many messages per system call.

mod activation;
mod host_veth;
mod message;
mod named_network;
mod routing;
mod socket;
mod tbf;
mod wiring;

pub(crate) use activation::wait_for_activation;
pub use host_veth::{HostVeths, PeerLocation};
pub(crate) use message::PodRoute;
pub(crate) use named_network::{add_dns_fallback, default_route_owner, delete_rules};
pub(crate) use routing::{NamedNetwork, gateway};
pub(crate) use socket::{Batch, KernelError, Socket};
pub(crate) use wiring::{
    ExistingState, Plan, VethPair, Wiring, bring_lo_up, delete_veth, enable_v6, link_named,
};
