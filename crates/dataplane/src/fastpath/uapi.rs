//! The kernel's constants from `linux/ethtool.h`.

pub(super) const ETHTOOL_GTXCSUM: u32 = 0x16;
