//! The kernel's netlink interface: messages ([`codec`]), requests ([`socket`], [`lists`]),
//! notifications ([`events`]), nftables ([`nft`]), tracked connections ([`conntrack`]), parameters
//! ([`devconf`], [`sysctl`]), and threads that own such sockets ([`thread`]). Beside it, loading
//! eBPF programs ([`bpf`]).

pub mod bpf;
pub mod bypass;
pub mod codec;
pub mod conntrack;
pub mod devconf;
pub mod events;
pub mod generic;
pub mod lists;
pub mod neighbours;
pub mod nft;
pub mod socket;
pub mod sysctl;
pub mod thread;

/// The number of the protocol.
pub const UDP: u8 = 17;
