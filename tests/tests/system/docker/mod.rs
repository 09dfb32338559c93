//! Docker, podman 5 and Nomad on real container hosts.

mod bridge_parity;
mod daemon_options;
mod differential;
pub(crate) mod driver;
mod faults;
mod firewall;
mod held_addresses;
mod host_daemons;
mod hosts;
mod names;
mod nomad;
pub(crate) mod one_address;
mod package;
mod podman;
pub(crate) mod systemd_hosts;
