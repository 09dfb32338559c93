//! Container hosts with real engines: Docker, Compose, podman 5 and Nomad.
//!
//! A [`Host`] adds a root file system, processes and cgroups to a node of a [`Cluster`](crate::Cluster).
//! All programs in it use their default paths. `tests/engines/install` unpacks the engines once, into
//! a cache outside the checkout.

mod host;
mod installation;
mod site_dns;

pub use host::{Builder, DOCKERD, DRIVER, ENGINE_TIMEOUT, Host, IMAGE};
pub use installation::Docker;
pub use site_dns::SiteDns;
