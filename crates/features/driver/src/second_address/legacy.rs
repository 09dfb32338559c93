//! Supports the containers that were started under weft 0.3.0 and are still running. Remove this module when
//! upgrades from 0.3.0 are no longer supported.
//!
//! That version put an nftables table into every container. Where it hid the second address, it also added routing
//! rules, a routing table, and a `local` route in place of the address.

use anyhow::{Context, Result};
use ipnet::IpNet;
use nix::libc::{EADDRNOTAVAIL, ENOENT, EOPNOTSUPP, ESRCH};
use weft_netlink::route::{self, Link, Route, RouteSpec};
use weft_netlink::socket::{NetlinkSocket, ignore_errnos};
use weft_netlink::uapi::*;
use weft_nftables::batch::Batch;
use weft_nftables::expr::Rule;
use weft_nftables::layout::tables::GATEWAY;
use weft_nftables::read::{Scope, for_each_raw_rule};
use weft_proto::Family;
use weft_proto::names::RT_PROTOCOL;

use super::container::{Container, list_addresses};
use super::host::Interface;

/// The routing table whose default route leads through `docker_gwbridge`.
const ROUTING_TABLE: u32 = 6784;
const ROUTING_RULE_PRIORITIES: [u32; 3] = [0, 0, 1];
const DNAT_CHAIN: &str = "prerouting-dnat";
/// The number of rules that 0.3.0 put into `DNAT_CHAIN` if it left the second address visible.
/// `repair_visible` adds one more.
const VISIBLE_DNAT_RULES: usize = 2;

fn gateway_route() -> RouteSpec {
    RouteSpec { table: ROUTING_TABLE, ..RouteSpec::new(IpNet::default()) }
}

fn read_bridge_address(bridge: u32) -> Result<IpNet> {
    let all = list_addresses(&mut NetlinkSocket::open_unbound(NETLINK_ROUTE)?)?;
    let found = all.into_iter().find(|(index, _)| *index == bridge);
    Ok(found.context("docker_gwbridge has no IPv4 address")?.1)
}

fn open_netfilter(container: &Container) -> std::io::Result<NetlinkSocket> {
    container.namespace.enter(|| NetlinkSocket::open(NETLINK_NETFILTER))
}

fn count_dnat_rules(socket: &mut NetlinkSocket) -> Result<usize> {
    let mut count = 0;
    for_each_raw_rule(socket, Scope::chain(NFPROTO_INET, GATEWAY, DNAT_CHAIN), |_| count += 1)?;
    Ok(count)
}

/// Returns true if 0.3.0 has hidden the container's second address.
pub(super) fn is_hidden(container: &mut Container) -> Result<bool> {
    let request = route::dump(RTM_GETRULE, Some(Family::V4));
    let rules = ignore_errnos(container.socket.query(&request, route::Rule::parse), &[EOPNOTSUPP])?;
    Ok(rules.iter().any(|rule| rule.is_own && rule.table == ROUTING_TABLE))
}

/// Returns the second address that 0.3.0 has hidden, which it replaced with a `local` route on `link`.
pub(super) fn find_hidden_address(
    container: &mut Container,
    link: u32,
    bridge: u32,
) -> Result<Option<IpNet>> {
    let routes =
        container.socket.query(&route::dump(RTM_GETROUTE, Some(Family::V4)), Route::parse)?;
    let is_marker =
        |it: &&Route| (it.protocol, it.kind, it.link) == (RT_PROTOCOL, RTN_LOCAL, Some(link));
    let Some(marker) = routes.iter().find(is_marker) else { return Ok(None) };
    Ok(Some(IpNet::new(marker.dst.addr(), read_bridge_address(bridge)?.prefix_len())?))
}

/// Hides the address again after a live restore.
pub(super) fn hide_address(
    container: &mut Container,
    second: &Interface,
    bridge: &Link,
) -> Result<()> {
    let local = RouteSpec { table: RT_TABLE_LOCAL, ..RouteSpec::new(second.address.addr()) };
    // The deletion also removes all routes through the interface. With one system call, the driver cannot
    // be killed before they are back.
    let requests = [
        route::subnet_address(RTM_DELADDR, second.link.index, second.address),
        local.set_local(second.link.index),
        gateway_route().set_via(second.link.index, read_bridge_address(bridge.index)?.addr()),
    ];
    let mut results = container.socket.exchange(&requests, &mut |_, _| {})?.into_iter();
    results
        .try_for_each(|it| ignore_errnos(it, &[EADDRNOTAVAIL]))
        .context("cannot hide the address")
}

/// Exempts TCP connections from 0.3.0's DNAT to the first address, if a socket accepts them at the visible
/// second address. The container's own firewall and routing rules may expect the second address, as those of
/// VPN clients do.
pub(super) fn repair_visible(container: &Container) -> Result<()> {
    let mut socket = open_netfilter(container)?;
    if count_dnat_rules(&mut socket)? != VISIBLE_DNAT_RULES {
        return Ok(());
    }
    let rule = Rule::default().family(Family::V4).l4proto(IPPROTO_TCP).has_socket();
    let expressions = rule.verdict(NF_ACCEPT, None).build();
    let mut batch = Batch::new(&mut socket, GATEWAY);
    batch.add(NFT_MSG_NEWRULE, NLM_F_CREATE, |w| {
        w.attr_str(NFTA_RULE_CHAIN, DNAT_CHAIN);
        w.nest(NFTA_RULE_EXPRESSIONS, |w| w.raw(&expressions));
    });
    batch.commit().context("cannot repair the DNAT of weft 0.3.0")
}

/// Removes the rules for a hidden address, if the container has them.
pub(super) fn remove(container: &mut Container) -> Result<()> {
    if !is_hidden(container)? {
        return Ok(());
    }
    let mut socket = open_netfilter(container)?;
    let mut batch = Batch::new(&mut socket, GATEWAY);
    batch.remove_table();
    batch.commit().context("cannot delete the nftables table of weft 0.3.0")?;
    container.run(&gateway_route().delete(), &[ESRCH])?;
    for priority in ROUTING_RULE_PRIORITIES {
        container.run(&route::delete_own_rule(Family::V4, priority), &[ENOENT])?;
    }
    Ok(())
}
