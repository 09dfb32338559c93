//! The CNI environment, configuration, results and errors, for specification versions 0.1.0 to
//! 1.1.0.
//!
//! This module only transforms strings and values; the plugin (crate `cni-shim`) performs the side
//! effects. No input can make it panic.

mod conf;
mod conflist;
mod env;
mod error;
mod json;
mod named_network;
mod result;
mod version;

pub use conf::{Bandwidth, Conf, RouteConf, port_mappings};
pub use conflist::{ConflistOptions, OLDEST_VERSION, conflist};
pub use env::{Command, Env, parse_args};
pub use error::{CniError, code};
pub use named_network::{NetworkConf, network_request};
pub use result::{CniResult, Interface, IpConfig, Route};
pub use version::{SUPPORTED, SpecVersion};
