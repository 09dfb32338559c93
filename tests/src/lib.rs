//! Harness for weft's integration tests and benchmarks, which run the real binaries in network
//! namespaces and send real packets.
//!
//! A test builds a [`Cluster`], simulates operator actions, interference from other software or
//! failures, and waits for conditions. All resources have unique names and are removed on drop. If
//! a test is killed, the next test removes its leftovers.

pub mod apiserver;
pub mod audit;
pub mod background;
pub mod baseline;
pub mod binaries;
pub mod bpf_maps;
pub mod browser;
pub mod cluster;
pub mod conditions;
pub mod cpu_pin;
pub mod datagrams;
pub mod dns_client;
pub mod engines;
pub mod env;
pub mod executables;
pub mod fault_log;
pub mod kubernetes;
pub mod manifest;
pub mod nft_counter;
pub mod node;
pub mod pinger;
pub mod plot;
pub mod pod;
pub mod podman;
pub mod policy;
pub mod policy_lab;
pub mod previous_cni;
pub mod prober;
pub mod ratios;
pub mod reference;
pub mod rogue_peer;
pub mod sctp;
pub mod seeded_rng;
pub mod services;
pub mod sites;
pub mod source_ports;
pub mod stats;
pub mod stream;
pub mod tap;
pub mod tls_proxy;
pub mod wait;

// Keeps Cargo from reporting it as unused. Cargo.toml says why it is not a dev-dependency.
use kube_runtime as _;

pub use apiserver::ApiServer;
pub use cluster::Cluster;
pub use node::Node;
pub use pod::Pod;
pub use wait::{WAIT_TIMEOUT, wait_until};

/// Result type of tests and helpers.
pub type Result<T = ()> = anyhow::Result<T>;
