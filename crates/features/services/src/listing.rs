//! Lists frontends, endpoints and connections for `agent services`.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Mutex;

use weft_host::lock;
use weft_host::text::matches_name_prefix;
use weft_netlink::bypass::Bypass;
use weft_netlink::conntrack::uapi::{IPS_DST_NAT, TCP_CONNTRACK_ESTABLISHED};
use weft_netlink::conntrack::{self, Entry, Filter};
use weft_netlink::socket::{NetlinkError, NetlinkSocket};
use weft_netlink::uapi::{NETLINK_NETFILTER, NETLINK_ROUTE};
use weft_proto::api::services::*;

use crate::model::{CompiledService, Frontend, ServicePort, TrafficPolicy};
use crate::table::Table;

/// Numbers of open connections, by the cluster IP frontend of their port and by endpoint.
type Connections = BTreeMap<Frontend, BTreeMap<SocketAddr, u64>>;

/// Lists the Services that have the address `filter`, or whose name starts with it.
pub(crate) fn list(
    table: &Mutex<Table>,
    fast_path: &dyn Bypass,
    filter: &str,
) -> Result<ServiceList, NetlinkError> {
    let address = filter.parse().ok();
    let mut services = Vec::from_iter(lock(table).services().cloned());
    services.retain(|service| {
        let mut frontends = service.ports.iter().flat_map(ServicePort::frontends);
        matches_name_prefix(&service.name, filter)
            || frontends.any(|(_, it)| Some(it.ip) == address)
    });
    let truncated = services.len() > MAX_LISTED_SERVICES;
    services.truncate(MAX_LISTED_SERVICES);
    let mut connections = count_connections(table, fast_path)?;
    let table = lock(table);
    let problems = table.problems();
    let services = services.iter().map(|service| {
        let own_problems = problems.iter().filter(|(it, _)| it.name == service.name);
        ServiceInfo {
            name: service.name.clone(),
            affinity_timeout_s: service.affinity_timeout_s,
            ports: service
                .ports
                .iter()
                .map(|it| describe_port(service, it, &mut connections))
                .collect(),
            problems: own_problems.map(|(_, why)| why.clone()).collect(),
        }
    });
    Ok(ServiceList { services: services.collect(), truncated })
}

fn count_connections(
    table: &Mutex<Table>,
    fast_path: &dyn Bypass,
) -> Result<Connections, NetlinkError> {
    let local = NetlinkSocket::open(NETLINK_ROUTE)?.retry_or_accept(conntrack::local_addresses)?;
    let mut connections = Connections::new();
    let translated = Filter::Status { mask: IPS_DST_NAT, value: IPS_DST_NAT };
    let mut count = |entry: &Entry| {
        let is_open = entry.tcp.is_none_or(|tcp| tcp.state == TCP_CONNTRACK_ESTABLISHED);
        let table = lock(table);
        let owner =
            table.possible_frontends(&entry.original, &local).find_map(|it| table.owner(it));
        if let Some(claim) = owner.filter(|_| is_open && entry.status & IPS_DST_NAT != 0) {
            let by_endpoint = connections.entry(claim.port().cluster_ip).or_default();
            *by_endpoint.entry(entry.reply.source).or_default() += 1;
        }
    };
    fast_path.for_each_connection(&mut count);
    conntrack::dump(&mut NetlinkSocket::open(NETLINK_NETFILTER)?, translated, count)?;
    Ok(connections)
}

fn describe_port(
    service: &CompiledService,
    port: &ServicePort,
    connections: &mut Connections,
) -> ServicePortInfo {
    let mut counts = connections.remove(&port.cluster_ip).unwrap_or_default();
    for endpoint in port.cluster.iter().chain(&port.local).chain(&port.skipped) {
        counts.entry(*endpoint).or_default();
    }
    let frontends = port.frontends().map(|(kind, frontend)| {
        let policy = if kind == FrontendKind::ClusterIp {
            service.internal_policy
        } else {
            service.external_policy
        };
        FrontendInfo {
            kind,
            address: frontend.address(),
            local_only: policy == TrafficPolicy::Local,
        }
    });
    let endpoints = counts.into_iter().map(|(address, connections)| {
        let local = port.local.binary_search(&address).is_ok();
        let draining = !local && port.cluster.binary_search(&address).is_err();
        let skipped = port.skipped.binary_search(&address).is_ok();
        EndpointInfo { address, local, draining, skipped, connections }
    });
    ServicePortInfo {
        protocol: port.cluster_ip.protocol_name().to_owned(),
        frontends: frontends.collect(),
        endpoints: endpoints.collect(),
    }
}
