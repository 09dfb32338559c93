//! Docker, podman 5 and Nomad on real container hosts.

mod bridge_parity;
mod differential;
mod driver;
mod faults;
mod hosts;
mod names;
mod nomad;
mod package;
mod podman;
