//! The kernel, by netlink: blocking sockets, many messages per call.

mod message;
mod plumb;
mod routing;
mod socket;
mod tbf;
pub mod view;

pub(crate) use plumb::{Found, Pair, Plan, Wiring, delete, enable_v6, link_named, lo_up};
pub(crate) use routing::gateway;
pub(crate) use socket::{Batch, KernelError, Socket};
pub(crate) use view::{AddressView, LinkView, NeighbourView, RouteView};

pub(crate) use message::{
    PodRoute, family, get_addresses, get_neighbour, get_neighbours, get_route, get_routes,
};
