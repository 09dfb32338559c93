//! Wiring one attachment: what to make of what is there, and the batches that
//! make it.

use std::net::IpAddr;
use std::os::fd::RawFd;
use std::{fs, io};

use nix::errno::Errno;
use weft_netlink::codec::{AF_INET, F_CREATE, F_DUMP, F_EXCL, F_REPLACE};
use weft_proto::attachment::{Alias, AttachmentKey};
use weft_proto::cni::{Bandwidth, CniError, RouteConf, code};
use weft_proto::names;

use super::message::{self, PodRoute};
use super::routing::{Routing, gateway, routing};
use super::socket::{Batch, KernelError, Reply, Socket};
use super::tbf;
use super::view::{LinkView, NeighbourView, RouteView};

const UPSERT: u16 = F_CREATE | F_REPLACE;
const ONCE: u16 = F_CREATE | F_EXCL;
/// Index of `lo` in every namespace.
const LO: u32 = 1;
const GONE: &[Errno] = &[Errno::ENODEV, Errno::ENOENT, Errno::ESRCH, Errno::EADDRNOTAVAIL];
const THERE: &[Errno] = &[Errno::EEXIST];
/// A kernel without IPv6, or a device too small for it.
const WITHOUT_IPV6: &[Errno] = &[Errno::EAFNOSUPPORT, Errno::EOPNOTSUPP, Errno::EINVAL];
/// A kernel without clsact.
const WITHOUT_PROGRAMS: &[Errno] =
    &[Errno::ENOENT, Errno::EOPNOTSUPP, Errno::EINVAL, Errno::EEXIST];

/// What one attachment shall look like.
#[derive(Debug)]
pub(crate) struct Wiring<'a> {
    /// Who.
    pub key: &'a AttachmentKey,
    /// Host end.
    pub host_ifname: &'a str,
    /// MAC inside.
    pub mac: [u8; 6],
    /// MAC of the host end.
    pub gateway_mac: [u8; 6],
    /// MTU of both ends.
    pub mtu: u32,
    /// Addresses, at most one per family.
    pub addresses: &'a [IpAddr],
    /// What the node sends to them from, at most one per family.
    pub sources: &'a [IpAddr],
    /// The pod network.
    pub ranges: &'a [ipnet::IpNet],
    /// Routes of the configuration, instead of the default route.
    pub routes: Option<&'a [RouteConf]>,
    /// Some port of the node leads to it.
    pub host_ports: bool,
    /// Text for the host end's alias.
    pub alias: String,
    /// Limits.
    pub bandwidth: Bandwidth,
    /// The host end gets a place for the agent's programs.
    pub fast_path: bool,
}

/// What has to be done first.
#[derive(Debug)]
pub(crate) struct Plan {
    /// Host ends of pairs that must go.
    stale: Vec<u32>,
    /// Host end of this attachment's own pair, from an earlier ADD.
    pub reuse: Option<LinkView>,
    /// IPv4 routes of the container, if they stay as they were found.
    routes: Option<Vec<RouteView>>,
}

fn query_links(socket: &mut Socket, batch: &Batch) -> Result<Vec<Option<LinkView>>, KernelError> {
    let results = socket.exchange(batch)?;
    results
        .into_iter()
        .map(|result| match result {
            Ok(replies) => Ok(replies.first().and_then(|reply| LinkView::parse(&reply.payload))),
            Err(error) if GONE.contains(&error.errno) => Ok(None),
            Err(error) => Err(error),
        })
        .collect()
}

/// The link of this name, if there is one.
pub(crate) fn link_named(socket: &mut Socket, name: &str) -> Result<Option<LinkView>, KernelError> {
    let mut batch = Batch::default();
    batch.add(message::get_link(name), 0, format!("look at {name}"));
    Ok(query_links(socket, &batch)?.into_iter().next().flatten())
}

/// What is there before anything is done.
#[derive(Debug)]
pub(crate) struct Found {
    bridge: Option<LinkView>,
    host_end: Option<LinkView>,
    inside: Option<LinkView>,
    /// IPv4 routes of the container.
    routes: Vec<RouteView>,
}

impl Found {
    /// Looks at the bridge, the name of the host end, and into the container.
    pub(crate) fn inspect(
        host: &mut Socket,
        pod: &mut Socket,
        [host_ifname, ifname]: [&str; 2],
    ) -> Result<Self, KernelError> {
        let found = Self::inspect_host(host, pod, host_ifname)?;
        Ok(Self { inside: link_named(pod, ifname)?, ..found })
    }

    /// The same but for the container's interface: if there is one of that name, the kernel
    /// makes no pair.
    pub(crate) fn inspect_host(
        host: &mut Socket,
        pod: &mut Socket,
        host_ifname: &str,
    ) -> Result<Self, KernelError> {
        let mut batch = Batch::default();
        batch.add(message::get_link(names::BRIDGE), 0, "look at the bridge");
        batch.add(message::get_link(host_ifname), 0, "look at the host end");
        let mut found = query_links(host, &batch)?.into_iter();
        let (bridge, host_end) = (found.next().flatten(), found.next().flatten());
        let routes = routes(pod, AF_INET)?;
        Ok(Self { bridge, host_end, inside: None, routes })
    }

    /// The bridge, if it is there and nothing of an earlier ADD: what may be seen before
    /// the agent has answered. Anything else can be about to go.
    pub(crate) fn bare(&self) -> Option<&LinkView> {
        self.bridge.as_ref().filter(|_| self.host_end.is_none() && self.inside.is_none())
    }

    /// Takes the pair that this very call has made out of what was found. False if it is
    /// not there as it was made: then whatever is there is a left-over like any other.
    pub(crate) fn without(&mut self, own: &LinkView) -> bool {
        let (Some(end), Some(inside)) = (&self.host_end, &self.inside) else { return false };
        let ours = end.index == own.index
            && (end.peer, inside.peer) == (Some(inside.index), Some(end.index));
        if ours {
            (self.host_end, self.inside) = (None, None);
        }
        ours
    }
}

/// A pair to be made: all that has to be known of it beforehand.
#[derive(Debug)]
pub(crate) struct Pair<'a> {
    /// Host end.
    pub host_ifname: &'a str,
    /// The container's end.
    pub ifname: &'a str,
    /// MAC of the host end: the bridge's.
    pub mac: [u8; 6],
    /// MTU of both ends.
    pub mtu: u32,
    /// The container's namespace.
    pub namespace: RawFd,
}

impl Pair<'_> {
    /// Makes it, in the place of `stale` ones, both ends down and without an address; the
    /// host end. `created` is set as soon as there is something to undo.
    pub(crate) fn make(
        &self,
        host: &mut Socket,
        stale: &[u32],
        created: &mut bool,
    ) -> Result<LinkView, KernelError> {
        let Self { host_ifname: name, ifname, mac, mtu, namespace } = *self;
        let mut batch = Batch::default();
        for index in stale {
            batch.add_tolerant(message::del_link(*index), 0, "delete a left-over pair", GONE);
        }
        let pair = message::new_pair(name, mac, mtu, ifname, namespace);
        batch.add(pair, ONCE, format!("create the pair {name} - {ifname}"));
        let what = format!("keep IPv6 off {name}");
        batch.add_tolerant(message::no_link_local(name), 0, what, WITHOUT_IPV6);
        batch.add(message::get_link(name), 0, format!("look at {name}"));
        let results = host.exchange(&batch)?;
        *created = results.get(stale.len()).is_some_and(Result::is_ok);
        host_end(results, name)
    }
}

/// Deletes a pair by the index of one end, and with it all that leads there. Nothing there is no
/// error.
pub(crate) fn delete(host: &mut Socket, index: u32) -> Result<(), KernelError> {
    let mut batch = Batch::default();
    batch.add_tolerant(message::del_link(index), 0, "delete the pair", GONE);
    host.run(&batch).map(drop)
}

/// The host end, from the answers to a batch that ends with a look at it.
fn host_end(
    results: Vec<Result<Vec<Reply>, KernelError>>,
    name: &str,
) -> Result<LinkView, KernelError> {
    let replies: Vec<Vec<Reply>> = results.into_iter().collect::<Result<_, _>>()?;
    let end = replies.last().and_then(|replies| LinkView::parse(&replies.first()?.payload));
    end.ok_or_else(|| KernelError {
        what: format!("show {name}"),
        errno: Errno::ENODEV,
        reason: None,
    })
}

/// Brings the container's `lo` up: for that the kernel makes it two addresses, and the container's
/// first routes.
pub(crate) fn lo_up(pod: &mut Socket) -> Result<(), KernelError> {
    let mut batch = Batch::default();
    batch.add(message::set_up(LO), 0, "bring lo up");
    pod.run(&batch).map(drop)
}

fn routes(pod: &mut Socket, family: u8) -> Result<Vec<RouteView>, KernelError> {
    let mut batch = Batch::default();
    batch.add(message::get_routes(family), F_DUMP, "list the container's routes");
    let replies = pod.run(&batch)?;
    Ok(replies.iter().flatten().filter_map(|r| RouteView::parse(&r.payload)).collect())
}

impl Plan {
    /// From what was found. `is_live` tells whether another attachment is in
    /// use; an interface of one that is not may be replaced.
    pub(crate) fn make(
        found: Found,
        host: &mut Socket,
        wiring: &Wiring<'_>,
        is_live: impl Fn(&AttachmentKey) -> Result<bool, CniError>,
    ) -> Result<Self, CniError> {
        // Those of a pair that has to go are not to be reckoned with.
        let bare = found.bare().is_some();
        let Found { bridge, host_end, inside, routes } = found;
        let routes = bare.then_some(routes);
        if bridge.is_none() {
            return Err(CniError::new(
                code::TRY_AGAIN,
                format!("bridge {} is missing on this node", names::BRIDGE),
            )
            .details("the agent puts it back within a second; see `agent status`"));
        }
        let mut plan = Self { stale: Vec::new(), reuse: None, routes };
        if let Some(inside) = inside {
            let other =
                other_end(host, &inside)?.ok_or_else(|| exists(wiring.key, &inside.kind))?;
            let is_whole = match Alias::parse(&other.alias) {
                Some(alias) if alias.key == *wiring.key => {
                    alias.addresses == wiring.addresses && inside.mac == wiring.mac
                }
                Some(alias) if is_live(&alias.key)? => {
                    return Err(exists(wiring.key, &format!("attachment {}", alias.key)));
                }
                // Left over from a DEL whose slow part is still to come.
                _ => false,
            };
            if is_whole {
                plan.reuse = Some(other);
            } else {
                plan.stale.push(other.index);
            }
        }
        let is_known = |end: &LinkView| plan.reuse.is_some() || plan.stale.contains(&end.index);
        if let Some(end) = host_end.filter(|end| !is_known(end)) {
            let whose = Alias::parse(&end.alias).map(|alias| alias.key);
            if end.kind != "veth" || whose.is_some_and(|key| key != *wiring.key) {
                return Err(CniError::new(
                    code::INTERFACE_EXISTS,
                    format!("the node has an interface {} that is not weft's", end.name),
                )
                .details(format!("look at it with `ip -d link show {}`", end.name)));
            }
            plan.stale.push(end.index);
        }
        Ok(plan)
    }
}

fn exists(key: &AttachmentKey, kind: &str) -> CniError {
    CniError::new(
        code::INTERFACE_EXISTS,
        format!("container {} already has an interface {} ({kind})", key.container_id, key.ifname),
    )
    .details("attach with another CNI_IFNAME, or delete the old attachment first")
}

/// The host end of a pair of ours, found from inside; `None` if the link inside
/// is not of such a pair.
fn other_end(host: &mut Socket, inside: &LinkView) -> Result<Option<LinkView>, KernelError> {
    let Some(index) = inside.peer.filter(|_| inside.kind == "veth") else { return Ok(None) };
    let mut batch = Batch::default();
    batch.add(message::get_link_at(index), 0, "look at the other end");
    let other = query_links(host, &batch)?.into_iter().next().flatten();
    Ok(other.filter(|other| {
        other.kind == "veth"
            && other.peer == Some(inside.index)
            && names::is_host_ifname(&other.name)
    }))
}

impl Wiring<'_> {
    /// Makes the host's end and entries, with the pair `made` if there is one already.
    /// `created` is set as soon as there is something to undo.
    pub(crate) fn wire_host(
        &self,
        host: &mut Socket,
        plan: &Plan,
        made: Option<LinkView>,
        namespace: RawFd,
        created: &mut bool,
    ) -> Result<LinkView, CniError> {
        let mut end = match made.or_else(|| plan.reuse.clone()) {
            Some(end) => end,
            None => {
                let (host_ifname, mac, mtu) = (self.host_ifname, self.gateway_mac, self.mtu);
                let ifname = &self.key.ifname;
                let pair = Pair { host_ifname, ifname, mac, mtu, namespace };
                pair.make(host, &plan.stale, created)?
            }
        };
        if self.addresses.iter().any(IpAddr::is_ipv6) {
            enable_v6(&end.name).map_err(|error| {
                let msg = format!("cannot turn IPv6 on for {}: {error}", end.name);
                CniError::new(code::KERNEL, msg)
                    .details("the pod network has IPv6, so this node's kernel must have it, too")
            })?;
        }
        let mut done = host.run(&self.host_entries(&end, plan, self.sources));
        // The node may have lost such an address meanwhile: then the kernel takes any, until the
        // agent puts it right.
        if done.as_ref().is_err_and(|error| error.errno == Errno::EINVAL) {
            done = host.run(&self.host_entries(&end, plan, &[]));
        }
        done?;
        end.mac = self.gateway_mac;
        Ok(end)
    }

    /// All that a host end needs once it is there.
    fn host_entries(&self, end: &LinkView, plan: &Plan, sources: &[IpAddr]) -> Batch {
        let name = &end.name;
        let mut batch = Batch::default();
        let mac = Some(self.gateway_mac).filter(|mac| *mac != end.mac);
        let own = message::set_host_end(end.index, &self.alias, self.mtu, mac, self.host_ports);
        batch.add(own, 0, format!("set up {name}"));
        if self.fast_path && plan.reuse.is_none() {
            // Without it all packets take the ordinary way.
            let place = message::new_program_place(end.index);
            let what = format!("make a place for programs at {name}");
            batch.add_tolerant(place, ONCE, what, WITHOUT_PROGRAMS);
        }
        batch.add(message::set_up(end.index), 0, format!("bring {name} up"));
        for address in self.addresses {
            let neighbour = message::new_neighbour(end.index, *address, self.mac);
            batch.add(neighbour, UPSERT, format!("add neighbour {address} for {name}"));
            // In the place of one that led to an earlier pod, by whatever link.
            let source = sources.iter().find(|own| own.is_ipv4() == address.is_ipv4()).copied();
            let route = message::new_host_route(end.index, *address, source);
            batch.add(route, UPSERT, format!("add the route to {address} for {name}"));
        }
        let (rate, burst) = (self.bandwidth.ingress_rate, self.bandwidth.ingress_burst);
        tbf::limit(
            &mut batch,
            end.index,
            rate,
            burst,
            self.mtu,
            "limit the bandwidth to the container",
        );
        batch
    }

    /// Sets the container's end up. `link` is its index.
    pub(crate) fn wire_pod(
        &self,
        pod: &mut Socket,
        plan: &Plan,
        link: u32,
    ) -> Result<Vec<PodRoute>, CniError> {
        let mut done = self.set_up_pod(pod, plan.routes.as_deref(), plan.reuse.is_some(), link);
        // Some runtimes attach a container to several networks at once: another one's default
        // route has come since the look. What the configuration lists does not give way to it.
        if self.routes.is_none() && done.as_ref().is_err_and(|e| e.errno == Errno::EEXIST) {
            done = self.set_up_pod(pod, None, true, link);
        }
        Ok(done?)
    }

    /// `known` are the container's IPv4 routes, if they need no other look. If it was done `before`,
    /// its own routes may be there.
    fn set_up_pod(
        &self,
        pod: &mut Socket,
        known: Option<&[RouteView]>,
        before: bool,
        link: u32,
    ) -> Result<Vec<PodRoute>, KernelError> {
        let routing = self.look_at_routes(pod, known, link)?;
        let ifname = &self.key.ifname;
        let mut batch = Batch::default();
        batch.add(message::set_up(LO), 0, "bring lo up");
        // The kernel's link-local address stays, although no packet from it passes the node: where
        // `::1` is all there is of IPv6, glibc finds only 127.0.0.1 for `localhost`, and clients
        // miss a server in the same pod that listens on `::1`.
        let up = message::set_pod_link(link, self.mac, self.mtu);
        batch.add(up, 0, format!("bring {ifname} up"));
        for address in self.addresses {
            let what = format!("add {address} to {ifname}");
            batch.add(message::new_address(link, *address), UPSERT, what);
            let gateway = gateway(*address);
            let what = format!("add neighbour {gateway} on {ifname}");
            batch.add(message::new_neighbour(link, gateway, self.gateway_mac), UPSERT, what);
            // For people and programs that look for it; our own routes do without.
            if address.is_ipv4() {
                let what = format!("add the route to {gateway} on {ifname}");
                batch.add_tolerant(message::new_host_route(link, gateway, None), ONCE, what, THERE);
            } else {
                let what = format!("let {address} in by {ifname}");
                batch.add(message::new_local_route(link, *address), UPSERT, what);
            }
        }
        for route in &routing.routes {
            let what = format!("add the route to {} on {ifname}", route.dst);
            // A new table's are nobody else's.
            let (flags, tolerated) = match (route.table, before) {
                (Some(_), _) => (UPSERT, [].as_slice()),
                (None, true) => (ONCE, THERE),
                (None, false) => (ONCE, [].as_slice()),
            };
            batch.add_tolerant(route.message(link), flags, what, tolerated);
        }
        for route in &routing.spare {
            let what = format!("add the spare route to {} on {ifname}", route.dst);
            batch.add_tolerant(route.last(link), ONCE, what, THERE);
        }
        for (source, table) in &routing.rules {
            let rule = message::new_source_rule(*source, *table, super::routing::RULE_PRIORITY);
            batch.add_tolerant(rule, ONCE, format!("add the rule for {source}"), THERE);
        }
        let (rate, burst) = (self.bandwidth.egress_rate, self.bandwidth.egress_burst);
        tbf::limit(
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

    fn look_at_routes(
        &self,
        pod: &mut Socket,
        known: Option<&[RouteView]>,
        link: u32,
    ) -> Result<Routing, KernelError> {
        let mut others = Vec::new();
        for address in self.addresses {
            match known.filter(|_| address.is_ipv4()) {
                Some(routes) => others.extend(routes),
                None => others.extend(routes(pod, message::family(*address))?),
            }
        }
        others.retain(|route| route.link != Some(link));
        let to_gateway = |route: &RouteView| {
            route.prefix == 0 && route.gateway.is_some_and(|gw| gw == gateway(gw))
        };
        let mut neighbours = Vec::new();
        if others.iter().any(to_gateway) {
            let mut batch = Batch::default();
            batch.add(message::get_neighbours(), F_DUMP, "list the container's neighbours");
            neighbours.extend(
                pod.run(&batch)?.iter().flatten().filter_map(|r| NeighbourView::parse(&r.payload)),
            );
        }
        Ok(routing(
            self.addresses,
            self.ranges,
            self.routes,
            link,
            self.gateway_mac,
            &others,
            &neighbours,
        ))
    }
}

/// Runtimes turn IPv6 off in namespaces that have no IPv6 address yet, and some nodes do so for
/// every new link. Of a link in this thread's namespace, whose settings it finds in /proc/sys/net.
pub(crate) fn enable_v6(ifname: &str) -> io::Result<()> {
    let path = format!("/proc/sys/net/ipv6/conf/{ifname}/disable_ipv6");
    match fs::read_to_string(&path) {
        Ok(text) if text.trim() == "0" => Ok(()),
        _ => fs::write(path, "0"),
    }
}
