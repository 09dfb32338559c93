//! Renders a node's [`weft_proto::api::Status`] for operators and monitoring systems.

pub mod cluster;
pub mod flows;
mod history;
pub mod metrics;
pub mod policy;
pub mod report;
pub mod screen;
mod text;
mod view;
pub mod weave;

pub(crate) use history::{History, SavedHistory};
pub use view::View;

#[cfg(test)]
pub(crate) mod tests;
#[cfg(test)]
pub(crate) use tests::sample;
