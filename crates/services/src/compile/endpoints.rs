//! Selects the endpoints of a Service port, by the same rules as kube-proxy.

use std::net::{IpAddr, SocketAddr};

use weft_proto::Family;

use super::values::{parse_ip, parse_port};
use crate::objects::{self, EndpointSlice, Hint, Hints, Port};

/// The properties of this node that affect how Services are compiled.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct LocalNode {
    pub name: String,
    pub zone: String,
    /// The Node's primary address in each family.
    pub addresses: Vec<IpAddr>,
}

/// A validated EndpointSlice, in a form that takes little memory.
#[derive(Debug)]
pub(crate) struct Slice {
    /// Sorted by [`Port::key`].
    ports: Box<[Port]>,
    endpoints: Box<[Endpoint]>,
    pub(super) problems: Vec<String>,
}

#[derive(Debug)]
struct Endpoint {
    ip: IpAddr,
    ready: bool,
    serving: bool,
    terminating: bool,
    is_local: bool,
    hints: Option<Box<Hints>>,
}

impl Slice {
    pub(crate) fn new(object: EndpointSlice, node_name: &str) -> Self {
        let (field, mut problems) =
            (format!("EndpointSlice {}", object.metadata.qualified_name()), Vec::new());
        let convert = |endpoint: objects::Endpoint| {
            let objects::Endpoint { addresses, conditions, hints, .. } = endpoint;
            let node = endpoint.node_name.or(endpoint.topology.hostname);
            let has_hints = !hints.for_nodes.is_empty() || !hints.for_zones.is_empty();
            let ready = conditions.ready.unwrap_or(true);
            Some(Endpoint {
                ip: parse_ip(&field, addresses.first()?, &mut problems)?,
                ready,
                // Kubernetes before 1.22 reports only `ready`.
                serving: conditions.serving.unwrap_or(ready || conditions.terminating.is_some()),
                terminating: conditions.terminating.unwrap_or(false),
                is_local: node.as_deref() == Some(node_name),
                hints: has_hints.then(|| Box::new(hints)),
            })
        };
        let mut endpoints = Vec::with_capacity(object.endpoints.len());
        endpoints.extend(object.endpoints.into_iter().filter_map(convert));
        for number in object.ports.iter().filter_map(|port| port.port) {
            if parse_port(number).is_none() {
                problems.push(format!("{field}: {number} is not a port number"));
            }
        }
        let mut ports = object.ports;
        ports.sort_by(|a, b| a.key().cmp(&b.key()));
        Self { ports, endpoints: endpoints.into(), problems }
    }

    /// Returns the port number on the endpoints for a Service port.
    fn target_port(&self, port: &Port) -> Option<u16> {
        let first = self.ports.partition_point(|own| own.key() < port.key());
        parse_port(self.ports.get(first).filter(|own| own.key() == port.key())?.port?)
    }
}

/// All endpoints of one Service port in one family, sorted and without duplicates.
pub(super) struct Candidates<'a>(Vec<(SocketAddr, &'a Endpoint)>);

impl<'a> Candidates<'a> {
    pub(super) fn collect(slices: &[&'a Slice], port: &Port, family: Family) -> Self {
        let mut all = Vec::new();
        for slice in slices {
            if let Some(number) = slice.target_port(port) {
                let in_family = slice.endpoints.iter().filter(|it| Family::of(it.ip) == family);
                all.extend(in_family.map(|it| (SocketAddr::new(it.ip, number), it)));
            }
        }
        // An address appears twice while it moves between slices, or when a new pod reuses it.
        all.sort_unstable_by_key(|(address, it)| {
            (*address, it.terminating, !it.ready, !it.is_local)
        });
        all.dedup_by_key(|(address, _)| *address);
        Self(all)
    }

    pub(super) fn count(&self) -> usize {
        self.0.len()
    }

    /// Returns the endpoints for the traffic policy `Cluster`: those hinted for this node, or else
    /// for its zone, or else all.
    pub(super) fn cluster(&self, node: &LocalNode) -> Vec<SocketAddr> {
        self.hinted_for(&node.name, |hints| &hints.for_nodes)
            .or_else(|| self.hinted_for(&node.zone, |hints| &hints.for_zones))
            .unwrap_or_else(|| self.ready_or_terminating(|_| true))
    }

    /// Returns the endpoints for the traffic policy `Local`.
    pub(super) fn local(&self) -> Vec<SocketAddr> {
        self.ready_or_terminating(|it| it.is_local)
    }

    pub(super) fn local_ready(&self) -> Vec<SocketAddr> {
        self.select(&|it| it.is_local && it.ready)
    }

    /// Returns the endpoints that can handle traffic. With `publishNotReadyAddresses`, an endpoint
    /// is ready without being marked as serving.
    pub(super) fn serving(&self) -> Vec<SocketAddr> {
        self.select(&|it| it.serving || it.ready)
    }

    /// Returns the ready endpoints whose hints include `name`. Returns `None` if there are none, or
    /// if some ready endpoint has no such hints.
    fn hinted_for(&self, name: &str, list: fn(&Hints) -> &[Hint]) -> Option<Vec<SocketAddr>> {
        let mut selected = Vec::new();
        for (address, endpoint) in self.0.iter().filter(|(_, it)| it.ready) {
            let hints = endpoint.hints.as_deref().map(list).filter(|hints| !hints.is_empty())?;
            selected.extend(hints.iter().any(|hint| hint.name == name).then_some(*address));
        }
        Some(selected).filter(|selected| !selected.is_empty())
    }

    fn ready_or_terminating(&self, is_eligible: fn(&Endpoint) -> bool) -> Vec<SocketAddr> {
        let ready = self.select(&|it| is_eligible(it) && it.ready);
        if ready.is_empty() {
            return self.select(&|it| is_eligible(it) && it.serving && it.terminating);
        }
        ready
    }

    fn select(&self, keep: &dyn Fn(&Endpoint) -> bool) -> Vec<SocketAddr> {
        let kept = self.0.iter().filter(|(_, endpoint)| keep(endpoint));
        let mut addresses = Vec::with_capacity(kept.clone().count());
        addresses.extend(kept.map(|(address, _)| *address));
        addresses
    }
}
