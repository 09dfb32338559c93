//! The kernel's netlink interface: messages ([`codec`]), requests ([`socket`], [`dump_retry`]),
//! notifications ([`events`]), nftables ([`nft`]), conntrack entries ([`conntrack`]), kernel
//! parameters ([`devconf`], [`sysctl`]), and helpers for threads that own netlink sockets
//! ([`thread`]). The crate also loads eBPF programs ([`bpf`]).

pub mod bpf;
pub mod bypass;
pub mod codec;
pub mod conntrack;
pub mod devconf;
pub mod dump_retry;
pub mod events;
pub mod generic;
pub mod nft;
pub mod socket;
pub mod socket_filter;
pub mod sysctl;
pub mod thread;

/// The IP protocol number of UDP.
pub const UDP: u8 = 17;
