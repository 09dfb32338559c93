//! Docker, podman 5 and Nomad on real container hosts.

mod bridge_parity;
mod differential;
mod driver;
mod faults;
mod firewall;
mod host_daemons;
mod hosts;
mod names;
mod nomad;
mod package;
mod podman;
pub(crate) mod systemd_hosts;
