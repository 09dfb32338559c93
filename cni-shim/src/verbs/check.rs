//! CHECK: verifies that the attachment is still as ADD, and later plugins in the chain, left it.

use std::io::Write;
use std::net::IpAddr;

use weft_netlink::route::{self, Address, Link, Neighbor, Route};
use weft_netlink::uapi::{RTM_F_FIB_MATCH, RTM_GETADDR, RTM_GETNEIGH, RTM_GETROUTE};
use weft_proto::Family;
use weft_proto::attachment::Alias;
use weft_proto::cni::{CniError, CniResult, Conf, Env, SpecVersion, code};
use weft_proto::names::{self, format_mac};

use crate::agent::Agent;
use crate::net::{Batch, Socket, gateway, link_named};
use crate::netns::Sandbox;

fn failed(msg: String) -> CniError {
    CniError::new(code::CHECK_FAILED, msg).details("restart the pod if this persists")
}

pub(crate) fn run(env: &Env, conf: &Conf, agent: &Agent) -> Result<(), CniError> {
    conf.version.require(SpecVersion::V0_4_0, "CHECK")?;
    let mut host = Socket::open().map_err(|error| {
        CniError::new(code::KERNEL, format!("cannot open a netlink socket: {error}"))
    })?;
    let name = names::host_ifname(&env.key.container_id, &env.key.ifname);
    let host_veth = link_named(&mut host, &name)?;
    let alias = host_veth.as_ref().and_then(|host_veth| Alias::parse(&host_veth.alias));
    let adopted = alias.filter(|alias| alias.origin.is_some());
    let mut problems = Vec::new();
    let (pod_link, addresses) = match adopted {
        Some(alias) => (check_adopted(env, &alias.addresses, &mut problems)?, alias.addresses),
        None => check_result(env, conf, &mut problems)?,
    };
    match host_veth {
        Some(host_veth) => check_host(&mut host, &host_veth, &pod_link, &addresses, &mut problems)?,
        None => problems.push(format!("the host-side veth {name} is gone")),
    }
    if !problems.is_empty() {
        return Err(failed(problems.join("; ")));
    }
    check_lease(env, agent, &addresses)
}

/// Checks a pod that was adopted from another CNI plugin. It has that plugin's gateway and routes,
/// and the runtime has no weft result for it.
fn check_adopted(
    env: &Env,
    addresses: &[IpAddr],
    problems: &mut Vec<String>,
) -> Result<Link, CniError> {
    let (mut pod, pod_link) = open_pod(env, problems)?;
    check_addresses(&mut pod, &pod_link, addresses, problems)?;
    Ok(pod_link)
}

/// Opens a socket in the pod's namespace, and returns it with the pod's interface.
fn open_pod(env: &Env, problems: &mut Vec<String>) -> Result<(Socket, Link), CniError> {
    let mut pod = Sandbox::open(&env.netns)?.run(Socket::open)?;
    let pod_link = link_named(&mut pod, &env.key.ifname)?
        .ok_or_else(|| failed(format!("{} is gone from the container", env.key.ifname)))?;
    if !pod_link.up {
        problems.push(format!("{} is down", env.key.ifname));
    }
    Ok((pod, pod_link))
}

/// Compares the pod with the result of its ADD. Returns its interface and addresses.
fn check_result(
    env: &Env,
    conf: &Conf,
    problems: &mut Vec<String>,
) -> Result<(Link, Vec<IpAddr>), CniError> {
    let prev = conf.prev_result.as_ref().ok_or_else(|| {
        CniError::new(code::INVALID_CONFIG, "CHECK without prevResult")
            .details("the runtime must pass what ADD returned")
    })?;
    let outcome = CniResult::parse(prev)?;
    let (index, expected) = outcome
        .interfaces
        .iter()
        .enumerate()
        .find(|(_, it)| it.name == env.key.ifname && !it.sandbox.is_empty())
        .ok_or_else(|| {
            CniError::new(
                code::INVALID_CONFIG,
                format!("prevResult has no interface {}", env.key.ifname),
            )
        })?;
    let addresses: Vec<IpAddr> = outcome
        .ips
        .iter()
        .filter(|ip| ip.interface.is_none_or(|i| i == index))
        .map(|ip| ip.address.addr())
        .collect();

    let (mut pod, pod_link) = open_pod(env, problems)?;
    if !expected.mac.is_empty() && !expected.mac.eq_ignore_ascii_case(&format_mac(pod_link.mac)) {
        problems.push(format!(
            "{} has MAC {}, not {}",
            env.key.ifname,
            format_mac(pod_link.mac),
            expected.mac
        ));
    }
    if let Some(mtu) = expected.mtu.filter(|mtu| *mtu != pod_link.mtu) {
        problems.push(format!("{} has MTU {}, not {mtu}", env.key.ifname, pod_link.mtu));
    }
    check_addresses(&mut pod, &pod_link, &addresses, problems)?;
    check_pod(&mut pod, &pod_link, &outcome, &addresses, problems)?;
    Ok((pod_link, addresses))
}

fn check_lease(env: &Env, agent: &Agent, addresses: &[IpAddr]) -> Result<(), CniError> {
    let lease = match agent.attachment(&env.key) {
        // Runtimes recreate a pod if CHECK fails, and this pod works without the agent.
        Err(error) if error.is_unavailable() => {
            let _ = writeln!(
                std::io::stderr(),
                "weft: {error}; the interfaces of {} are intact, skipping the lease check",
                env.key
            );
            return Ok(());
        }
        lease => {
            lease?.ok_or_else(|| failed(format!("the agent has no attachment {}", env.key)))?
        }
    };
    match addresses.iter().find(|address| !lease.addresses.contains(address)) {
        Some(address) => {
            Err(failed(format!("the agent has no lease of {address} for {}", env.key)))
        }
        None => Ok(()),
    }
}

fn check_addresses(
    pod: &mut Socket,
    pod_link: &Link,
    addresses: &[IpAddr],
    problems: &mut Vec<String>,
) -> Result<(), CniError> {
    let present = pod.query(&route::dump(RTM_GETADDR, None), "list addresses", Address::parse)?;
    for address in addresses {
        if !present.iter().any(|it| it.link == pod_link.index && it.address == *address) {
            problems.push(format!("{} has lost address {address}", pod_link.name));
        }
    }
    Ok(())
}

fn check_pod(
    pod: &mut Socket,
    pod_link: &Link,
    outcome: &CniResult,
    addresses: &[IpAddr],
    problems: &mut Vec<String>,
) -> Result<(), CniError> {
    let neighbors =
        pod.query(&route::dump(RTM_GETNEIGH, None), "list neighbors", Neighbor::parse)?;
    let mut routes = Vec::new();
    for address in addresses {
        let all = route::dump(RTM_GETROUTE, Some(Family::of(*address)));
        routes.extend(pod.query(&all, "list routes", Route::parse)?);
        let gateway = gateway(*address);
        if !neighbors
            .iter()
            .any(|n| n.link == pod_link.index && n.is_permanent() && n.address == gateway)
        {
            problems.push(format!(
                "{} has lost the neighbor entry for its gateway {gateway}",
                pod_link.name
            ));
        }
    }
    // Other plugins check their own routes.
    for expected in outcome.routes.iter().filter(|r| r.gw.is_some_and(|gw| gw == gateway(gw))) {
        let found = routes.iter().any(|route| {
            route.link == Some(pod_link.index)
                && route.dst == expected.dst.trunc()
                && route.gateway == expected.gw
                && expected.table.is_none_or(|table| table == route.table)
        });
        if !found {
            problems.push(format!(
                "the container has lost the route to {} on {}",
                expected.dst, pod_link.name
            ));
        }
    }
    Ok(())
}

fn check_host(
    host: &mut Socket,
    host_veth: &Link,
    pod_link: &Link,
    addresses: &[IpAddr],
    problems: &mut Vec<String>,
) -> Result<(), CniError> {
    let name = &host_veth.name;
    if host_veth.peer != Some(pod_link.index) || pod_link.peer != Some(host_veth.index) {
        problems.push(format!("{name} is not the veth peer of {}", pod_link.name));
    }
    if !host_veth.up {
        problems.push(format!("{name} is down"));
    }
    if host_veth.master.is_some() {
        problems.push(format!("{name} is a port of another device"));
    }
    for address in addresses {
        let mut batch = Batch::default();
        let route = route::get_route(*address, None, None, RTM_F_FIB_MATCH);
        batch.add(route, format!("look up {address}"));
        let neighbor = route::neighbor(RTM_GETNEIGH, host_veth.index, *address, 0);
        batch.add(neighbor, format!("look up neighbor {address}"));
        let mut results = host.exchange(&batch)?.into_iter();
        let mut replies = || results.next().and_then(Result::ok).unwrap_or_default().into_iter();
        let route = replies().find_map(|reply| Route::parse(&reply));
        if !route.is_some_and(|r| r.link == Some(host_veth.index) && r.dst == (*address).into()) {
            problems.push(format!("the node has lost the route to {address}"));
        }
        let neighbor = replies().find_map(|reply| Neighbor::parse(&reply));
        if !neighbor.is_some_and(|n| n.is_permanent() && n.mac == Some(pod_link.mac)) {
            problems.push(format!("the node has lost the neighbor entry for {address}"));
        }
    }
    Ok(())
}
