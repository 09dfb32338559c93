//! ADD: gets addresses from the agent, configures the interfaces, and returns the result.

use std::net::IpAddr;

use weft_netlink::route::Link;
use weft_proto::api::{AttachRequest, Attachment, NetworkInfo, NetworkRequest};
use weft_proto::attachment::Alias;
use weft_proto::cni::{CniError, CniResult, Conf, Env, Interface, IpConfig, Route, code};
use weft_proto::ledger::Isolation;
use weft_proto::names::{MIN_MTU, format_mac, parse_mac};

use super::del;
use super::early_setup::{EarlySetup, Prepared};
use crate::agent::{Agent, run_dir, too_old_error};
use crate::net::{NamedNetwork, Plan, PodRoute, Wiring, enable_v6, gateway, wait_for_activation};
use crate::netns::Sandbox;
use crate::release_marker;

/// An attachment's place in a named network.
pub(crate) struct Membership {
    pub request: NetworkRequest,
    /// `None` if the agent did not know the network. Its response to the request then says why.
    pub network: Option<NetworkInfo>,
}

impl Membership {
    fn is_internal(&self) -> bool {
        self.network.as_ref().is_some_and(|network| network.isolation == Isolation::Internal)
    }

    /// Returns the network, if the agent's response confirms that it has used this one.
    fn confirm(&self, attachment: &Attachment) -> Result<NamedNetwork<'_>, CniError> {
        let name = &self.request.name;
        match &self.network {
            _ if attachment.subnets.is_empty() => Err(too_old_error(name)),
            Some(network) if network.subnets == attachment.subnets => {
                Ok(NamedNetwork { subnets: &network.subnets, isolation: network.isolation })
            }
            _ => Err(CniError::new(code::TRY_AGAIN, format!("network {name:?} has just changed"))),
        }
    }
}

pub(crate) fn run(
    env: &Env,
    conf: &Conf,
    agent: &Agent,
    early: EarlySetup,
) -> Result<String, CniError> {
    let membership = match conf.network.request(&env.args)? {
        Some(request) => Some(Membership { network: agent.network(&request.name)?, request }),
        None => None,
    };
    let outcome = attach(env, conf, membership.as_ref(), agent, early)?;
    Ok(format!("{}\n", outcome.to_json(conf.version, conf.prev_result.as_ref())))
}

/// Attaches a container to a named network, or else to the default pod network.
pub(crate) fn attach(
    env: &Env,
    conf: &Conf,
    membership: Option<&Membership>,
    agent: &Agent,
    early: EarlySetup,
) -> Result<CniResult, CniError> {
    // Fail on a bad namespace before an address is leased.
    let sandbox = early.sandbox()?;
    // A release marker from an earlier DEL must not apply to the new attachment.
    release_marker::remove(&run_dir(conf), &env.key);
    // Runtimes pass the host ports for each of a container's networks, and the first one gets them.
    let is_internal = membership.is_some_and(Membership::is_internal);
    let port_mappings = if is_internal { Vec::new() } else { conf.port_mappings.clone() };
    let request = AttachRequest {
        key: env.key.clone(),
        netns: env.netns.clone(),
        args: env.args.clone(),
        port_mappings,
        wait_ms: None,
        network: Some(conf.name.clone()),
        named_network: membership.map(|membership| membership.request.clone()),
        resolver: conf.resolver.clone(),
    };
    let attachment = agent.attach(request)?;
    let prepared = early.finish();
    let created = prepared.as_ref().is_some_and(Prepared::has_pair);
    // Assume that an existing lease is in use until the kernel state has been read, unless this
    // call has just created its pair.
    let mut progress = Progress { reused: attachment.existing && !created, created };
    let call = Call { env, conf, membership, agent };
    let outcome = wire(call, &sandbox, &attachment, prepared, &mut progress);
    // An attachment that worked before this call keeps working.
    if outcome.is_err() && !progress.reused {
        undo(env, conf, agent, &progress);
    }
    outcome
}

#[derive(Clone, Copy)]
struct Call<'a> {
    env: &'a Env,
    conf: &'a Conf,
    membership: Option<&'a Membership>,
    agent: &'a Agent,
}

struct Progress {
    reused: bool,
    created: bool,
}

fn wire(
    Call { env, conf, membership, agent }: Call<'_>,
    sandbox: &Sandbox,
    attachment: &Attachment,
    prepared: Option<Prepared>,
    progress: &mut Progress,
) -> Result<CniResult, CniError> {
    let network = membership.map(|membership| membership.confirm(attachment)).transpose()?;
    let addresses = &attachment.addresses;
    let (v4, v6): (Vec<&IpAddr>, Vec<&IpAddr>) =
        addresses.iter().partition(|address| address.is_ipv4());
    if addresses.is_empty() || v4.len() > 1 || v6.len() > 1 || !addresses.iter().all(is_usable) {
        return Err(invalid_response(
            "its addresses must be unicast, at least one, at most one per family",
        ));
    }
    let pod = env.args.get("K8S_POD_NAME").map(|name| {
        let namespace = env.args.get("K8S_POD_NAMESPACE").map_or("", String::as_str);
        format!("{namespace}/{name}")
    });
    let uid = env.args.get("K8S_POD_UID").cloned();
    let mac = parse_mac(&attachment.mac)
        .ok_or_else(|| invalid_response("its mac is not a valid MAC address"))?;
    let is_mac_requested = membership.is_some_and(|membership| membership.request.mac.is_some());
    let alias = Alias {
        key: env.key.clone(),
        addresses: attachment.addresses.clone(),
        pod,
        uid,
        origin: None,
        mac: is_mac_requested.then_some(mac),
    };
    let wiring = Wiring {
        key: &env.key,
        host_ifname: &attachment.host_ifname,
        mac,
        gateway_mac: parse_mac(&attachment.gateway_mac)
            .ok_or_else(|| invalid_response("its gateway_mac is not a valid MAC address"))?,
        mtu: mtu(conf, attachment)?,
        addresses: &attachment.addresses,
        sources: &attachment.sources,
        ranges: &attachment.ranges,
        network,
        routes: conf.routes.as_deref(),
        host_ports: !conf.port_mappings.is_empty()
            && !membership.is_some_and(Membership::is_internal),
        alias: alias
            .to_text()
            .ok_or_else(|| invalid_response("its addresses do not fit in the interface alias"))?,
        bandwidth: conf.bandwidth,
        fast_path: conf.fast_path && conf.bandwidth.ingress_rate == 0,
    };
    let with_v6 = attachment.addresses.iter().any(IpAddr::is_ipv6);
    let mut prepared = prepared.map_or_else(|| Prepared::open(sandbox), Ok)?;
    let (found, precreated) = prepared.take_state(env, attachment)?;
    let Prepared { mut host, pod: mut pod_socket, .. } = prepared;
    let plan = Plan::new(found, &mut host, &wiring, |key| {
        agent.attachment(key).map(|lease| lease.is_some()).map_err(CniError::from)
    })?;
    progress.reused = plan.reuse.is_some();
    let host_veth =
        wiring.wire_host(&mut host, &plan, precreated, sandbox.fd(), &mut progress.created)?;
    if with_v6 {
        // A pod reaches its own address through `lo`.
        sandbox.run(|| ["lo", &env.key.ifname].into_iter().try_for_each(enable_v6))?;
    }
    let link = host_veth.peer.ok_or_else(|| {
        CniError::new(code::KERNEL, format!("{} has no veth peer", host_veth.name))
    })?;
    let routes = wiring.wire_pod(&mut pod_socket, &plan, link)?;
    wait_for_activation(&mut host, host_veth.index)?;
    Ok(outcome(env, conf, &wiring, &host_veth, &routes))
}

fn is_usable(address: &IpAddr) -> bool {
    let special = address.is_multicast() || address.is_unspecified() || address.is_loopback();
    !special && *address != IpAddr::V4(std::net::Ipv4Addr::BROADCAST)
}

fn invalid_response(why: &str) -> CniError {
    CniError::new(code::REJECTED, format!("the agent's response is invalid: {why}")).details(
        "the agent and the plugin may be different versions; the agent installs the plugin \
             when it starts",
    )
}

fn mtu(conf: &Conf, attachment: &Attachment) -> Result<u32, CniError> {
    let Some(requested) = conf.mtu else { return Ok(attachment.mtu) };
    // 68 is the minimum MTU for IPv4 (RFC 791).
    let min_mtu = if attachment.addresses.iter().any(IpAddr::is_ipv6) { MIN_MTU } else { 68 };
    if (min_mtu..=attachment.mtu).contains(&requested) {
        return Ok(requested);
    }
    Err(CniError::new(
        code::INVALID_CONFIG,
        format!(
            "mtu {requested} must be between {min_mtu} and the network's MTU, {}",
            attachment.mtu
        ),
    )
    .details("correct or remove \"mtu\"; the network's MTU is the agent's MTU setting"))
}

fn outcome(
    env: &Env,
    conf: &Conf,
    wiring: &Wiring<'_>,
    host_veth: &Link,
    routes: &[PodRoute],
) -> CniResult {
    let interface = |name: &str, mac, sandbox: &str| Interface {
        name: name.to_owned(),
        mac: format_mac(mac),
        mtu: Some(wiring.mtu),
        sandbox: sandbox.to_owned(),
    };
    CniResult {
        interfaces: vec![
            interface(&host_veth.name, host_veth.mac, ""),
            interface(&env.key.ifname, wiring.mac, &env.netns),
        ],
        ips: wiring
            .addresses
            .iter()
            .map(|address| IpConfig {
                address: (*address).into(),
                gateway: Some(gateway(*address)),
                interface: Some(1),
            })
            .collect(),
        routes: routes
            .iter()
            .map(|route| Route { dst: route.dst, gw: Some(route.gateway), table: route.table })
            .collect(),
        dns: conf.dns.clone(),
    }
}

/// Rolls back a failed ADD: deletes its veth pair and releases its addresses. Errors are ignored,
/// because the original error matters more, and the agent's sweep removes what remains.
fn undo(env: &Env, conf: &Conf, agent: &Agent, progress: &Progress) {
    if progress.created {
        del::clear_kernel(&env.key);
    }
    if agent.detach(&env.key).is_err() {
        let _ = release_marker::write(&run_dir(conf), &env.key);
    }
}
