//! The ends of a connection, by the names that an operator gives them.

use std::fmt;
use std::net::IpAddr;
use std::time::Duration;

use anyhow::{Context, bail};
use weft_host::text::first_of;

use super::{order, read};
use crate::cli::client::Client;
use crate::diagnose::{Found, Request};

const PATIENCE: Duration = Duration::from_secs(2);

/// A pod, a node, or an address elsewhere.
#[derive(Debug, Clone)]
pub(super) struct End {
    /// `None`: no node that has answered has it.
    pub(super) node: Option<String>,
    pub(super) pod: Option<String>,
    pub(super) addresses: Vec<IpAddr>,
}

impl fmt::Display for End {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let addresses = first_of(self.addresses.iter(), 2);
        match (&self.pod, &self.node) {
            (Some(pod), Some(node)) => write!(f, "{pod} ({addresses} on {node})"),
            (_, Some(node)) => write!(f, "node {node} ({addresses})"),
            _ => f.write_str(&addresses),
        }
    }
}

/// Asks all nodes who has this name or address.
pub(super) fn find(client: &Client, name: &str) -> anyhow::Result<End> {
    let (mut ends, mut unasked) = (Vec::new(), Vec::new());
    for reply in order(client, &[], &Request::Locate(name.to_owned()), PATIENCE)? {
        match read::<Vec<Found>>(&reply) {
            Ok(found) => ends.extend(found.into_iter().map(|Found { pod, addresses }| End {
                node: Some(reply.node.clone()),
                pod,
                addresses,
            })),
            Err(why) => unasked.push(format!("{} ({why})", reply.node)),
        }
    }
    if ends.len() > 1 {
        bail!("`{name}` may be {}: give its namespace, or its address", first_of(ends.iter(), 4));
    }
    let elsewhere = name.parse().ok().map(|ip| End { node: None, pod: None, addresses: vec![ip] });
    ends.pop().or(elsewhere).with_context(|| match unasked.is_empty() {
        true => {
            format!("no node has a pod `{name}`; it may have ended, or use the network of its host")
        }
        false => format!(
            "no node that answers has a pod `{name}`; not asked: {}",
            first_of(unasked.iter(), 4)
        ),
    })
}
