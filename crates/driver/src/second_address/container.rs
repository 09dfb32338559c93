//! Reads and changes the addresses, routes and rules in one container's namespace. All functions block.

use std::net::IpAddr;
use std::path::Path;

use anyhow::{Context, Result};
use ipnet::IpNet;
use netlink_sys::protocols::{NETLINK_NETFILTER, NETLINK_ROUTE};
use nix::libc::{EADDRNOTAVAIL, EEXIST, ENOENT, EOPNOTSUPP, ESRCH};
use weft_netlink::request::Request;
use weft_netlink::route::{self, Address, Link, Route, RouteSpec, RuleSpec};
use weft_netlink::socket::{NetlinkError, NetlinkSocket, ignore_errnos};
use weft_netlink::sysctl;
use weft_netlink::uapi::*;
use weft_nftables::batch::Batch;
use weft_nftables::chain::Fingerprint;
use weft_nftables::layout::signals::GATEWAY_MARK;
use weft_nftables::layout::tables::GATEWAY;
use weft_proto::Family;
use weft_proto::names::RT_PROTOCOL;
use weft_resolver::{InterfaceKind, Namespace, list_interfaces};

use super::rules::{Interface, Layout};

/// The routing table whose default route leads through `docker_gwbridge`.
const GATEWAY_TABLE: u32 = 6784;
/// Leaves metric 0 to the default routes that Docker or the container add.
const DEFAULT_ROUTE_METRIC: u32 = 100;
/// The priority of the rules for marked packets. They precede any rule that the container adds.
const MARK_PRIORITY: u32 = 0;
/// The priority of the rule for the second address.
const SOURCE_PRIORITY: u32 = 1;

/// What a container's namespace has.
pub(super) struct Observed {
    /// True if the container has an interface on `docker_gwbridge`.
    pub has_gateway_interface: bool,
    /// `None` if the container lacks one of the two interfaces or addresses.
    pub layout: Option<Layout>,
    /// The name of the interface on `docker_gwbridge`.
    second_name: String,
    /// The interface of weft's default route.
    default_route: Option<u32>,
}

/// A container's namespace.
pub(super) struct Container {
    namespace: Namespace,
    route: NetlinkSocket,
    /// Closing this socket after a transaction blocks for some milliseconds.
    netfilter: NetlinkSocket,
}

fn default_route_in(table: u32) -> RouteSpec {
    RouteSpec { table, ..RouteSpec::new(IpNet::default()) }
}

fn list_addresses(socket: &mut NetlinkSocket) -> Result<Vec<(u32, IpNet)>, NetlinkError> {
    let all = socket.query(&route::dump(RTM_GETADDR, Some(Family::V4)), Address::parse)?;
    let with_prefix = |it: Address| Some((it.link, IpNet::new(it.address, it.prefix_len).ok()?));
    Ok(all.into_iter().filter_map(with_prefix).collect())
}

impl Container {
    /// Returns `None` if no namespace is mounted at `path`.
    pub(super) fn open(path: &Path) -> Result<Option<Self>> {
        let Some(namespace) = Namespace::open_mounted(path)? else { return Ok(None) };
        let route = namespace.enter(|| NetlinkSocket::open(NETLINK_ROUTE))?;
        let netfilter = namespace.enter(|| NetlinkSocket::open(NETLINK_NETFILTER))?;
        Ok(Some(Self { namespace, route, netfilter }))
    }

    /// Reads the namespace. The first of `own_addresses` that is on an interface becomes the first address.
    pub(super) fn observe(&mut self, own_addresses: &[IpAddr]) -> Result<Observed> {
        let interfaces = list_interfaces(&self.namespace)?;
        let addresses = list_addresses(&mut self.route)?;
        let mut routes =
            self.route.query(&route::dump(RTM_GETROUTE, Some(Family::V4)), Route::parse)?;
        routes.retain(|route| route.protocol == RT_PROTOCOL);
        let is_default =
            |it: &&Route| it.dst.prefix_len() == 0 && it.metric == Some(DEFAULT_ROUTE_METRIC);
        let gateway = interfaces.iter().find_map(|(kind, link)| match kind {
            InterfaceKind::GatewayBridge(bridge) => Some((*bridge, link)),
            _ => None,
        });
        let mut observed = Observed {
            has_gateway_interface: gateway.is_some(),
            layout: None,
            second_name: String::new(),
            default_route: routes.iter().find(is_default).and_then(|route| route.link),
        };
        let describe =
            |link: &Link, address| Interface { index: link.index, address, mtu: link.mtu };
        let first = own_addresses.iter().find_map(|own| {
            let (index, address) = addresses.iter().find(|(_, address)| address.addr() == *own)?;
            interfaces
                .iter()
                .find(|(_, link)| link.index == *index)
                .map(|(_, it)| describe(it, *address))
        });
        let (Some(first), Some((bridge, link))) = (first, gateway) else { return Ok(observed) };

        let hidden = routes.iter().find(|it| it.kind == RTN_LOCAL && it.link == Some(link.index));
        let visible =
            addresses.iter().find(|(index, _)| *index == link.index).map(|(_, it)| it.addr());
        let Some(second) = hidden.map(|route| route.dst.addr()).or(visible) else {
            return Ok(observed);
        };
        let host_addresses = list_addresses(&mut NetlinkSocket::open_unbound(NETLINK_ROUTE)?)?;
        let host =
            host_addresses.iter().find(|(index, it)| *index == bridge && it.contains(&second));
        let Some((_, host)) = host else { return Ok(observed) };
        let second = describe(link, IpNet::new(second, host.prefix_len())?);
        observed.layout =
            Some(Layout { first, second, host: host.addr(), is_hidden: hidden.is_some() });
        observed.second_name.clone_from(&link.name);
        Ok(observed)
    }

    /// Returns true if the kernel would use an address in ARP although it is on no interface.
    pub(super) fn allows_hiding(&self, observed: &Observed) -> Result<bool> {
        let paths = ["all", observed.second_name.as_str()].into_iter().flat_map(|link| {
            ["arp_ignore", "arp_announce"].map(|it| format!("net/ipv4/conf/{link}/{it}"))
        });
        let values = self.namespace.enter(|| Ok(sysctl::read(paths)))?;
        Ok(values.values().all(|value| value == "0"))
    }

    /// Replaces the table in one transaction, or deletes it. Connections keep their translation.
    pub(super) fn replace_table(&mut self, layout: Option<&Layout>) -> Result<()> {
        let mut batch = Batch::new(&mut self.netfilter, GATEWAY);
        batch.remove_table();
        if let Some(layout) = layout {
            batch.add(NFT_MSG_NEWTABLE, NLM_F_CREATE, |_| {});
            batch.add_chains(&layout.chains(), Fingerprint::Hidden);
        }
        batch.commit().context("cannot change the nftables table")
    }

    /// Sends marked packets, and the ARP replies for the second address, through `docker_gwbridge`.
    pub(super) fn add_routing_rules(&mut self, observed: &Observed, layout: &Layout) -> Result<()> {
        self.delete_routing_rules()?;
        let lookup = |priority, src| {
            RuleSpec { family: Family::V4, priority, table: GATEWAY_TABLE, src, dst: None }
                .request(RTM_NEWRULE)
        };
        let name = observed.second_name.as_str();
        for rule in [
            // A packet that the container forwards must not return to the host.
            route::new_goto_rule(Family::V4, MARK_PRIORITY, SOURCE_PRIORITY)
                .attr(FRA_IIFNAME, name),
            lookup(MARK_PRIORITY, None)
                .attr(FRA_FWMARK, GATEWAY_MARK)
                .attr(FRA_FWMASK, GATEWAY_MARK),
            lookup(SOURCE_PRIORITY, Some(layout.second.address.addr().into())),
        ] {
            self.route.run(&rule).context("cannot add a routing rule")?;
        }
        let path = format!("net/ipv4/conf/{name}/src_valid_mark");
        self.namespace.enter(|| Ok(sysctl::write(&path, "1")))?.context("cannot set src_valid_mark")
    }

    fn delete_routing_rules(&mut self) -> Result<()> {
        for priority in [MARK_PRIORITY, MARK_PRIORITY, SOURCE_PRIORITY] {
            self.run(&route::delete_own_rule(Family::V4, priority), &[ENOENT, EOPNOTSUPP])?;
        }
        Ok(())
    }

    /// Replaces the second address with a `local` route, for which the kernel still answers ARP.
    pub(super) fn hide_address(&mut self, Layout { second, host, .. }: &Layout) -> Result<()> {
        let local = RouteSpec { table: RT_TABLE_LOCAL, ..RouteSpec::new(second.address.addr()) };
        // The deletion also removes all routes through the interface. With one system call, the driver cannot
        // be killed before they are back.
        let requests = [
            route::subnet_address(RTM_DELADDR, second.index, second.address),
            local.set_local(second.index),
            default_route_in(GATEWAY_TABLE).set_via(second.index, *host),
        ];
        let mut results = self.route.exchange(&requests, &mut |_, _| {})?.into_iter();
        results
            .try_for_each(|it| ignore_errnos(it, &[EADDRNOTAVAIL]))
            .context("cannot hide the address")
    }

    /// Puts the second address back on its interface, and changes nothing else.
    pub(super) fn reveal_address(&mut self, Layout { second, .. }: &Layout) -> Result<()> {
        self.run(&route::subnet_address(RTM_NEWADDR, second.index, second.address), &[EEXIST])
    }

    pub(super) fn set_default_route(&mut self, layout: &Layout) -> Result<()> {
        let Layout { first, second, .. } = layout;
        let mut request = default_route_in(RT_TABLE_MAIN)
            .set_via(first.index, layout.gateway())
            .attr(RTA_PRIORITY, DEFAULT_ROUTE_METRIC);
        if second.mtu < first.mtu {
            request = request.with(|w| w.nest(RTA_METRICS, |w| w.attr_u32(RTAX_MTU, second.mtu)));
        }
        self.run(&request, &[])
    }

    /// Moves weft's default route to the first interface. One that the container has deleted stays deleted.
    pub(super) fn move_default_route(
        &mut self,
        observed: &Observed,
        layout: &Layout,
    ) -> Result<()> {
        match observed.default_route {
            Some(index) if index != layout.first.index => self.set_default_route(layout),
            _ => Ok(()),
        }
    }

    /// Removes what is left after Docker has deleted the interface on `docker_gwbridge`.
    pub(super) fn clean_up(&mut self) -> Result<()> {
        let default =
            default_route_in(RT_TABLE_MAIN).delete().attr(RTA_PRIORITY, DEFAULT_ROUTE_METRIC);
        self.run(&default, &[ESRCH])?;
        self.delete_routing_rules()?;
        self.replace_table(None)
    }

    fn run(&mut self, request: &Request, ignored: &[i32]) -> Result<()> {
        ignore_errnos(self.route.run(request), ignored)
            .context("cannot change an address, route or rule")
    }
}
