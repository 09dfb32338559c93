//! Requests to the API server.

pub(crate) mod watches;
pub(crate) mod writer;
