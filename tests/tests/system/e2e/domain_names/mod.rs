//! Egress policy by DNS name, with the real CoreDNS.

mod enforcement;
mod kubernetes;
mod lab;
mod lifecycle;
