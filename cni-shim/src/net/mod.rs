//! Kernel configuration through netlink, with blocking sockets and many messages per system call.

mod message;
mod routing;
mod socket;
mod tbf;
pub mod view;
mod wiring;

pub(crate) use routing::gateway;
pub(crate) use socket::{Batch, KernelError, Socket};
pub(crate) use view::{AddressView, LinkView, NeighborView, RouteView};
pub(crate) use wiring::{
    ExistingState, Plan, VethPair, Wiring, bring_lo_up, delete_veth, enable_v6, link_named,
};

pub(crate) use message::{
    PodRoute, family, get_addresses, get_neighbor, get_neighbors, get_route, get_routes,
};
