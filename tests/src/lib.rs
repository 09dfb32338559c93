//! Integration tests and benchmarks of weft: namespaces, real binaries, real packets.
//!
//! A test builds a [`Cluster`], does to it what operators, other programs and
//! bad luck do, and waits for conditions. Everything is uniquely named and
//! removed on drop; what a killed test leaves, the next one removes.

pub mod apiserver;
pub mod audit;
pub mod baseline;
pub mod binaries;
pub mod browser;
pub mod captured_log;
pub mod cluster;
pub mod conditions;
pub mod cpu_pin;
pub mod datagrams;
pub mod env;
pub mod kubernetes;
pub mod manifest;
pub mod maps;
pub mod node;
pub mod old_network;
pub mod pinger;
pub mod plot;
pub mod pod;
pub mod podman;
pub mod policy;
pub mod policy_lab;
pub mod prober;
pub mod ratios;
pub mod reference;
pub mod sctp;
pub mod seeded_rng;
pub mod sites;
pub mod stand_ins;
pub mod stats;
pub mod stranger;
pub mod stream;
pub mod tap;
pub mod tls_proxy;
pub mod wait;

pub use apiserver::ApiServer;
pub use cluster::Cluster;
pub use node::Node;
pub use pod::Pod;
pub use wait::{PATIENCE, wait_until};

/// What tests and helpers return.
pub type Result<T = ()> = anyhow::Result<T>;
