//! Sets up one attachment: decides what to do with the existing state, and builds the netlink
//! batches that configure it.

use std::net::IpAddr;
use std::os::fd::RawFd;
use std::{fs, io};

use nix::errno::Errno;
use weft_netlink::route::{self, Link, Neighbor, Route, RouteSpec};
use weft_netlink::uapi::*;
use weft_proto::Family;
use weft_proto::attachment::{Alias, AttachmentKey};
use weft_proto::cni::{Bandwidth, CniError, RouteConf, code};
use weft_proto::names;

use super::message::{self, PodRoute};
use super::routing::{NamedNetwork, Routing, compute_named_routing, compute_routing, gateway};
use super::socket::{Batch, KernelError, Replies, Socket};
use super::tbf;

pub(super) const NOT_FOUND: &[Errno] =
    &[Errno::ENODEV, Errno::ENOENT, Errno::ESRCH, Errno::EADDRNOTAVAIL];
pub(super) const ALREADY_EXISTS: &[Errno] = &[Errno::EEXIST];
/// Errors from a kernel without IPv6, or a device whose MTU is too small for it.
const IPV6_UNAVAILABLE: &[Errno] = &[Errno::EAFNOSUPPORT, Errno::EOPNOTSUPP, Errno::EINVAL];
/// Errors from a kernel without `clsact`.
const CLSACT_UNAVAILABLE: &[Errno] =
    &[Errno::ENOENT, Errno::EOPNOTSUPP, Errno::EINVAL, Errno::EEXIST];

/// The desired state of one attachment: a pod's interface and its host-side veth.
#[derive(Debug)]
pub(crate) struct Wiring<'a> {
    /// Container ID and interface name.
    pub key: &'a AttachmentKey,
    /// Name of the host-side veth.
    pub host_ifname: &'a str,
    /// MAC of the container's interface.
    pub mac: [u8; 6],
    /// MAC of the host-side veth.
    pub gateway_mac: [u8; 6],
    /// MTU of both ends.
    pub mtu: u32,
    /// Addresses, at most one per family.
    pub addresses: &'a [IpAddr],
    /// The node's source addresses for traffic to the pod, at most one per family.
    pub sources: &'a [IpAddr],
    /// The pod CIDRs.
    pub ranges: &'a [ipnet::IpNet],
    /// The named network, unless this is the default pod network.
    pub network: Option<NamedNetwork<'a>>,
    /// Routes from the CNI configuration, which replace the default route.
    pub routes: Option<&'a [RouteConf]>,
    /// True if the pod has host ports.
    pub host_ports: bool,
    /// Alias of the host-side veth.
    pub alias: String,
    /// Bandwidth limits.
    pub bandwidth: Bandwidth,
    /// True if the host-side veth gets a `clsact` qdisc for the agent's eBPF programs.
    pub fast_path: bool,
}

/// Which existing veth pairs an ADD deletes or reuses before it configures the pod's interface.
#[derive(Debug, Default)]
pub(crate) struct Plan {
    /// Indexes of the host-side veths of stale pairs, which must be deleted.
    stale: Vec<u32>,
    /// This attachment's host-side veth from an earlier ADD, if it can be reused.
    pub reuse: Option<Link>,
    /// The container's IPv4 routes, if the earlier dump remains valid.
    routes: Option<Vec<Route>>,
}

fn query_links(socket: &mut Socket, batch: &Batch) -> Result<Vec<Option<Link>>, KernelError> {
    let results = socket.exchange(batch)?;
    results
        .into_iter()
        .map(|result| match result {
            Ok(replies) => Ok(replies.first().and_then(|reply| Link::parse(reply))),
            Err(error) if NOT_FOUND.contains(&error.errno) => Ok(None),
            Err(error) => Err(error),
        })
        .collect()
}

/// Returns the link with this name, if it exists.
pub(crate) fn link_named(socket: &mut Socket, name: &str) -> Result<Option<Link>, KernelError> {
    let mut batch = Batch::default();
    batch.add(route::get_link_named(name), format!("query {name}"));
    Ok(query_links(socket, &batch)?.into_iter().next().flatten())
}

/// The kernel state before the attachment is set up.
#[derive(Debug)]
pub(crate) struct ExistingState {
    bridge: Option<Link>,
    host_veth: Option<Link>,
    pod_link: Option<Link>,
    /// IPv4 routes of the container.
    routes: Vec<Route>,
}

impl ExistingState {
    /// Reads the bridge, the host-side veth, and the container's interface and routes.
    pub(crate) fn inspect(
        host: &mut Socket,
        pod: &mut Socket,
        [host_ifname, ifname]: [&str; 2],
    ) -> Result<Self, KernelError> {
        let found = Self::inspect_host(host, pod, host_ifname)?;
        Ok(Self { pod_link: link_named(pod, ifname)?, ..found })
    }

    /// Reads the bridge, the host-side veth and the container's IPv4 routes. Skips the container's
    /// interface: if one with that name exists, creating the veth pair fails anyway.
    pub(crate) fn inspect_host(
        host: &mut Socket,
        pod: &mut Socket,
        host_ifname: &str,
    ) -> Result<Self, KernelError> {
        let mut batch = Batch::default();
        batch.add(route::get_link_named(names::BRIDGE), "query the bridge");
        batch.add(route::get_link_named(host_ifname), "query the host-side veth");
        let mut found = query_links(host, &batch)?.into_iter();
        let (bridge, host_veth) = (found.next().flatten(), found.next().flatten());
        let routes = dump_routes(pod, Family::V4)?;
        Ok(Self { bridge, host_veth, pod_link: None, routes })
    }

    /// Returns the bridge if it exists and nothing is left from an earlier ADD. Only that state can
    /// be trusted before the agent has responded, because anything else may be about to be deleted.
    pub(crate) fn bridge_if_clean(&self) -> Option<&Link> {
        self.bridge.as_ref().filter(|_| self.host_veth.is_none() && self.pod_link.is_none())
    }

    /// Removes the veth pair that this ADD created from the observed state. Returns false if the
    /// pair is no longer as it was created, in which case whatever exists is an ordinary leftover.
    pub(crate) fn exclude_own_pair(&mut self, own: &Link) -> bool {
        let (Some(end), Some(pod_link)) = (&self.host_veth, &self.pod_link) else { return false };
        let ours = end.index == own.index
            && (end.peer, pod_link.peer) == (Some(pod_link.index), Some(end.index));
        if ours {
            (self.host_veth, self.pod_link) = (None, None);
        }
        ours
    }
}

/// The parameters for creating a veth pair.
#[derive(Debug)]
pub(crate) struct VethPair<'a> {
    /// Name of the host-side veth.
    pub host_ifname: &'a str,
    /// Name of the container's interface.
    pub ifname: &'a str,
    /// MAC of the host-side veth, which is the same as the bridge's.
    pub mac: [u8; 6],
    /// MTU of both ends.
    pub mtu: u32,
    /// The container's namespace.
    pub namespace: RawFd,
}

impl VethPair<'_> {
    /// Deletes the `stale` pairs and creates this one, with both ends down and without addresses.
    /// Returns the host-side veth. Sets `created` as soon as there is something to undo.
    pub(crate) fn create(
        &self,
        host: &mut Socket,
        stale: &[u32],
        created: &mut bool,
    ) -> Result<Link, KernelError> {
        let Self { host_ifname: name, ifname, mac, mtu, namespace } = *self;
        let mut batch = Batch::default();
        for index in stale {
            batch.add_tolerant(
                route::link(RTM_DELLINK, *index),
                "delete a stale veth pair",
                NOT_FOUND,
            );
        }
        // The host-side veth gets the bridge's MAC, which pods use as their gateway's. An explicit
        // MAC also keeps udev from assigning a different one.
        let pair = route::new_veth_pair(name, ifname, mtu, namespace).attr(IFLA_ADDRESS, mac);
        batch.add(pair, format!("create the veth pair {name} - {ifname}"));
        let what = format!("disable the IPv6 link-local address on {name}");
        batch.add_tolerant(message::disable_link_local(name), what, IPV6_UNAVAILABLE);
        batch.add(route::get_link_named(name), format!("query {name}"));
        let results = host.exchange(&batch)?;
        *created = results.get(stale.len()).is_some_and(Result::is_ok);
        parse_host_veth(results, name)
    }
}

/// Deletes a veth pair by the index of either end, which also removes its routes and neighbor
/// entries. A missing pair is not an error.
pub(crate) fn delete_veth(host: &mut Socket, index: u32) -> Result<(), KernelError> {
    let mut batch = Batch::default();
    batch.add_tolerant(route::link(RTM_DELLINK, index), "delete the veth pair", NOT_FOUND);
    host.run(&batch).map(drop)
}

/// Extracts the host-side veth from the replies to a batch whose last request queries it.
fn parse_host_veth(
    results: Vec<Result<Replies, KernelError>>,
    name: &str,
) -> Result<Link, KernelError> {
    let replies: Vec<Replies> = results.into_iter().collect::<Result<_, _>>()?;
    let end = replies.last().and_then(|replies| Link::parse(replies.first()?));
    end.ok_or_else(|| KernelError {
        what: format!("show {name}"),
        errno: Errno::ENODEV,
        reason: None,
    })
}

/// Brings the container's `lo` up. The kernel then adds two addresses and the container's first
/// routes.
pub(crate) fn bring_lo_up(pod: &mut Socket) -> Result<(), KernelError> {
    let mut batch = Batch::default();
    batch.add(route::set_link_state(LOOPBACK_IFINDEX, true), "bring lo up");
    pod.run(&batch).map(drop)
}

pub(super) fn dump_routes(pod: &mut Socket, family: Family) -> Result<Vec<Route>, KernelError> {
    pod.query(&route::dump(RTM_GETROUTE, Some(family)), "list the container's routes", Route::parse)
}

impl Plan {
    /// Decides which of the existing veth pairs to delete or reuse. `is_live` returns whether
    /// another attachment is still in use. If it is not, its interface may be replaced.
    pub(crate) fn new(
        found: ExistingState,
        host: &mut Socket,
        wiring: &Wiring<'_>,
        is_live: impl Fn(&AttachmentKey) -> Result<bool, CniError>,
    ) -> Result<Self, CniError> {
        // The route dump is valid only if no existing pair will be deleted.
        let is_clean = found.bridge_if_clean().is_some();
        let ExistingState { bridge, host_veth, pod_link, routes } = found;
        let routes = is_clean.then_some(routes);
        if bridge.is_none() {
            return Err(CniError::new(
                code::TRY_AGAIN,
                format!("bridge {} is missing on this node", names::BRIDGE),
            )
            .details("the agent recreates it within a second; see `agent status`"));
        }
        let mut plan = Self { stale: Vec::new(), reuse: None, routes };
        if let Some(pod_link) = pod_link {
            let other = find_host_veth(host, &pod_link)?
                .ok_or_else(|| interface_exists_error(wiring.key, &pod_link.kind))?;
            let is_intact = match Alias::parse(&other.alias) {
                Some(alias) if alias.key == *wiring.key => {
                    alias.addresses == wiring.addresses && pod_link.mac == wiring.mac
                }
                Some(alias) if is_live(&alias.key)? => {
                    return Err(interface_exists_error(
                        wiring.key,
                        &format!("attachment {}", alias.key),
                    ));
                }
                // Left over from a DEL whose deferred cleanup has not run yet.
                _ => false,
            };
            if is_intact {
                plan.reuse = Some(other);
            } else {
                plan.stale.push(other.index);
            }
        }
        let is_known = |end: &Link| plan.reuse.is_some() || plan.stale.contains(&end.index);
        if let Some(end) = host_veth.filter(|end| !is_known(end)) {
            let owner = Alias::parse(&end.alias).map(|alias| alias.key);
            if end.kind != "veth" || owner.is_some_and(|key| key != *wiring.key) {
                return Err(CniError::new(
                    code::INTERFACE_EXISTS,
                    format!("the node has an interface {} that does not belong to weft", end.name),
                )
                .details(format!("inspect it with `ip -d link show {}`", end.name)));
            }
            plan.stale.push(end.index);
        }
        Ok(plan)
    }
}

fn interface_exists_error(key: &AttachmentKey, kind: &str) -> CniError {
    CniError::new(
        code::INTERFACE_EXISTS,
        format!("container {} already has an interface {} ({kind})", key.container_id, key.ifname),
    )
    .details("attach with another CNI_IFNAME, or delete the old attachment first")
}

/// Returns the host-side veth that is the peer of `pod_link`, or `None` if `pod_link` is not part
/// of a weft pair.
fn find_host_veth(host: &mut Socket, pod_link: &Link) -> Result<Option<Link>, KernelError> {
    let Some(index) = pod_link.peer.filter(|_| pod_link.kind == "veth") else { return Ok(None) };
    let mut batch = Batch::default();
    batch.add(route::get_link(index), "query the veth peer");
    let other = query_links(host, &batch)?.into_iter().next().flatten();
    Ok(other.filter(|other| {
        other.kind == "veth"
            && other.peer == Some(pod_link.index)
            && names::is_host_ifname(&other.name)
    }))
}

impl Wiring<'_> {
    /// Creates and configures the host-side veth, with its routes and neighbor entries. Uses
    /// `precreated` if that pair exists. Sets `created` as soon as there is something to undo.
    pub(crate) fn wire_host(
        &self,
        host: &mut Socket,
        plan: &Plan,
        precreated: Option<Link>,
        namespace: RawFd,
        created: &mut bool,
    ) -> Result<Link, CniError> {
        let mut end = match precreated.or_else(|| plan.reuse.clone()) {
            Some(end) => end,
            None => {
                let (host_ifname, mac, mtu) = (self.host_ifname, self.gateway_mac, self.mtu);
                let ifname = &self.key.ifname;
                let pair = VethPair { host_ifname, ifname, mac, mtu, namespace };
                pair.create(host, &plan.stale, created)?
            }
        };
        if self.addresses.iter().any(IpAddr::is_ipv6) {
            enable_v6(&end.name).map_err(|error| {
                let msg = format!("cannot enable IPv6 on {}: {error}", end.name);
                CniError::new(code::KERNEL, msg)
                    .details("the pod CIDR includes IPv6, so this node's kernel must support it")
            })?;
        }
        let mut result = host.run(&self.host_batch(&end, plan, self.sources));
        // The node may have just lost a source address. Retry without one, so that the kernel picks
        // any until the agent corrects the route.
        if result.as_ref().is_err_and(|error| error.errno == Errno::EINVAL) {
            result = host.run(&self.host_batch(&end, plan, &[]));
        }
        result?;
        end.mac = self.gateway_mac;
        Ok(end)
    }

    /// Builds the batch that configures an existing host-side veth.
    fn host_batch(&self, end: &Link, plan: &Plan, sources: &[IpAddr]) -> Batch {
        let name = &end.name;
        let mut batch = Batch::default();
        let mac = Some(self.gateway_mac).filter(|mac| *mac != end.mac);
        let own =
            message::configure_host_veth(end.index, &self.alias, self.mtu, mac, self.host_ports);
        batch.add(own, format!("set up {name}"));
        if self.fast_path && plan.reuse.is_none() {
            // Without the qdisc, all packets take the slow path.
            let qdisc = route::new_clsact_qdisc(end.index).create();
            let what = format!("add a clsact qdisc to {name}");
            batch.add_tolerant(qdisc, what, CLSACT_UNAVAILABLE);
        }
        batch.add(route::set_link_state(end.index, true), format!("bring {name} up"));
        for address in self.addresses {
            let neighbor = route::set_neighbor(end.index, *address, self.mac);
            batch.add(neighbor, format!("add neighbor {address} for {name}"));
            // Replaces any route to an earlier pod with this address, on any link.
            let source = sources.iter().find(|own| own.is_ipv4() == address.is_ipv4()).copied();
            let route = RouteSpec::new(*address).set_direct(end.index).attr(RTA_PREFSRC, source);
            batch.add(route, format!("add the route to {address} for {name}"));
        }
        let (rate, burst) = (self.bandwidth.ingress_rate, self.bandwidth.ingress_burst);
        tbf::add_limit(
            &mut batch,
            end.index,
            rate,
            burst,
            self.mtu,
            "limit the bandwidth to the container",
        );
        batch
    }

    /// Configures the container's interface. `link` is its index.
    pub(crate) fn wire_pod(
        &self,
        pod: &mut Socket,
        plan: &Plan,
        link: u32,
    ) -> Result<Vec<PodRoute>, CniError> {
        let mut result = self.set_up_pod(pod, plan.routes.as_deref(), plan.reuse.is_some(), link);
        // Some runtimes attach a container to several networks concurrently, so another default
        // route may have appeared since the dump. Routes listed in the configuration do not yield
        // to it.
        if self.routes.is_none() && result.as_ref().is_err_and(|e| e.errno == Errno::EEXIST) {
            result = self.set_up_pod(pod, None, true, link);
        }
        Ok(result?)
    }

    /// Configures the container's interface and its routes. `known` holds the container's IPv4
    /// routes if they need no new dump. If this is a `repeat`, the interface's own routes may
    /// already exist.
    fn set_up_pod(
        &self,
        pod: &mut Socket,
        known: Option<&[Route]>,
        repeat: bool,
        link: u32,
    ) -> Result<Vec<PodRoute>, KernelError> {
        let routing = self.plan_routes(pod, known, link)?;
        let ifname = &self.key.ifname;
        let mut batch = Batch::default();
        batch.add(route::set_link_state(LOOPBACK_IFINDEX, true), "bring lo up");
        // Keep the kernel's link-local address, although the node forwards no packets from it. If
        // `::1` is the only IPv6 address, glibc resolves `localhost` only to 127.0.0.1, and clients
        // cannot reach a server in the same pod that listens on `::1`.
        let up =
            route::set_link_state(link, true).attr(IFLA_ADDRESS, self.mac).attr(IFLA_MTU, self.mtu);
        batch.add(up, format!("bring {ifname} up"));
        for address in self.addresses {
            let what = format!("add {address} to {ifname}");
            batch.add(route::new_address(link, *address, RT_SCOPE_UNIVERSE).upsert(), what);
            let gateway = gateway(*address);
            let what = format!("add neighbor {gateway} on {ifname}");
            batch.add(route::set_neighbor(link, gateway, self.gateway_mac), what);
            // The route to the gateway is for users and tools that expect it. weft's own routes do
            // not need it.
            if address.is_ipv4() {
                let what = format!("add the route to {gateway} on {ifname}");
                let route = RouteSpec::new(gateway).set_direct(link).create();
                batch.add_tolerant(route, what, ALREADY_EXISTS);
            } else {
                let what = format!("add the local route for {address} on {ifname}");
                batch.add(message::set_local_route(link, *address), what);
            }
        }
        for route in &routing.routes {
            let what = format!("add the route to {} on {ifname}", route.dst);
            // A new table has no routes from other plugins, so replacing is safe.
            let request = route.request(link);
            let request = if route.table.is_some() { request } else { request.create() };
            let tolerated = if repeat && route.table.is_none() { ALREADY_EXISTS } else { &[] };
            batch.add_tolerant(request, what, tolerated);
        }
        for route in &routing.fallback {
            let what = format!("add the fallback route to {} on {ifname}", route.dst);
            batch.add_tolerant(route.fallback_request(link), what, ALREADY_EXISTS);
        }
        for (source, table) in &routing.rules {
            let rule = message::new_source_rule(*source, *table);
            batch.add_tolerant(rule, format!("add the rule for {source}"), ALREADY_EXISTS);
        }
        let (rate, burst) = (self.bandwidth.egress_rate, self.bandwidth.egress_burst);
        tbf::add_limit(
            &mut batch,
            link,
            rate,
            burst,
            self.mtu,
            "limit the bandwidth from the container",
        );
        pod.run(&batch)?;
        Ok(routing.routes)
    }

    fn plan_routes(
        &self,
        pod: &mut Socket,
        known: Option<&[Route]>,
        link: u32,
    ) -> Result<Routing, KernelError> {
        if let Some(network) = self.network {
            let Self { addresses, ranges, routes, .. } = *self;
            return Ok(compute_named_routing(addresses, ranges, routes, link, network));
        }
        let mut others = Vec::new();
        for address in self.addresses {
            match known.filter(|_| address.is_ipv4()) {
                Some(routes) => others.extend_from_slice(routes),
                None => others.extend(dump_routes(pod, Family::of(*address))?),
            }
        }
        others.retain(|route| route.link != Some(link));
        let to_gateway = |route: &Route| {
            route.dst.prefix_len() == 0 && route.gateway.is_some_and(|gw| gw == gateway(gw))
        };
        let mut neighbors = Vec::new();
        if others.iter().any(to_gateway) {
            let all = route::dump(RTM_GETNEIGH, None);
            neighbors = pod.query(&all, "list the container's neighbors", Neighbor::parse)?;
        }
        Ok(compute_routing(
            self.addresses,
            self.ranges,
            self.routes,
            link,
            self.gateway_mac,
            &others,
            &neighbors,
        ))
    }
}

/// Enables IPv6 on a link in this thread's namespace, through `/proc/sys/net`. Runtimes disable
/// IPv6 in namespaces that have no IPv6 address yet, and some nodes disable it for every new link.
pub(crate) fn enable_v6(ifname: &str) -> io::Result<()> {
    let path = format!("/proc/sys/net/ipv6/conf/{ifname}/disable_ipv6");
    match fs::read_to_string(&path) {
        Ok(text) if text.trim() == "0" => Ok(()),
        _ => fs::write(path, "0"),
    }
}
