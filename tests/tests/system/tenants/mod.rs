//! The objects of one namespace harm neither the nodes nor other namespaces.

mod control_plane;
pub(crate) mod objects;
