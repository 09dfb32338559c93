//! Who is there: failure detection by SWIM, and two machines with one identity.

#[doc(hidden)]
pub mod codec;
pub mod duplicate_identity;
pub(crate) mod member_index;
pub(crate) mod member_table;
pub(crate) mod news;
pub mod recent_cluster;
pub(crate) mod sparse_swim;
pub mod swim;
pub mod task;
pub mod timer;
