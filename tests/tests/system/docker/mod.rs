//! Docker, podman 5 and Nomad on real container hosts.

mod driver;
mod hosts;
mod names;
mod nomad;
mod podman;
