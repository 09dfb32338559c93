//! The network and IPAM driver for Docker.

fn main() {}
