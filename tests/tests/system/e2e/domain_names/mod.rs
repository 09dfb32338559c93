//! Egress policy by DNS name, with the real CoreDNS.

mod enforcement;
pub(super) mod kubernetes;
mod lab;
mod lifecycle;
