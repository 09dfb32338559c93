//! Weave Net: its agent owns parts of the pod network, gives out their addresses, and carries packets to
//! nodes that have not changed over yet. So it goes on running beside weft, on its own ports, and is told
//! which addresses are weft's by now: it would give them to a pod, or to another node.

mod client;
mod ring;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};
use std::ops::RangeInclusive;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use ipnet::IpNet;
use weft_config::Config;
use weft_dataplane::takeover::device_names;
use weft_host::collections::CollectTree;
use weft_host::machine;
use weft_proto::attachment::{Alias, AttachmentKey};
use weft_proto::ledger::list;
use weft_proto::names::{BRIDGE, EXPOSE_ID};
use weft_proto::settings::EncryptionMode;

use super::survey::{PAUSE_INSTEAD, Plan};

pub(super) const PLUGIN: &str = "weave-net";
/// What the devices between its bridge and its tunnels begin with.
pub(super) const TUNNELS: &str = "vethwe-";
/// The one on the bridge.
const JOINT: &str = "vethwe-bridge";
/// Metrics of its two agents, then what they need to work.
pub(super) const PORTS: RangeInclusive<u16> = 6781..=6784;
/// Whose weft's addresses are for its agent.
const RESERVED: &str = "weft";
/// How long its agent may take to start after weft's. It may have been deleted.
const START: Duration = Duration::from_secs(60);

/// A pod's device. Its plugin tells the runtime addresses only.
pub(super) fn device(pod: &AttachmentKey) -> String {
    format!("vethwepl{}", pod.container_id.chars().take(7).collect::<String>())
}

/// Finds the blocks that this node is to have, and what is in the way.
pub(super) fn judge(config: &Config, plan: &mut Plan) {
    let Some(gateway) = plan.gateways.first().copied() else { return };
    let mut say = |what: String| plan.obstacles.push(what);
    // Two agents cannot have one port. To ask there would be to ask oneself.
    if config.http_addr.port() == client::ADDRESS.port() {
        return say(ports("HTTP_ADDR"));
    }
    let report = match client::report() {
        Ok(report) => report,
        Err(error) => {
            return say(format!("{error:#}; it has to run until all nodes have changed over"));
        }
    };
    let port = report.router.port;
    for (variable, value) in [("MESH_PORT", config.mesh_port), ("VXLAN_PORT", config.vxlan_port)] {
        if value == port || port.checked_add(1) == Some(value) {
            say(ports(variable));
        }
    }
    if config.direct_routing {
        say("DIRECT_ROUTING is on: turn it on when all nodes have changed over".to_owned());
    }
    if report.router.encryption && config.encryption != EncryptionMode::Require {
        say("Weave Net encrypts packets, and weft would send them in the clear: set \
             ENCRYPTION=require"
            .to_owned());
    }
    if !device_names().is_ok_and(|names| names.contains(JOINT)) {
        say(format!("its bridge has no {JOINT}, so it is not wired in a way that weft knows"));
    }
    let range = config.ranges.iter().find(|range| range.contains(&gateway.addr()));
    let (Some(range), true) = (range, report.ipam.is_some()) else {
        return say("Weave Net gives out no addresses of IPALLOC_RANGE".to_owned());
    };
    let pods = plan.pods.iter().flat_map(|pod| pod.alias.addresses.iter().copied());
    let used = pods.chain([gateway.addr()]).filter_map(ipv4);
    match ring::blocks(&report.own(), used, weft_ipam::block_len(range)) {
        Ok(blocks) => plan.parts = blocks.into_iter().map(IpNet::from).collect(),
        Err(shared) => {
            let shared: Vec<IpNet> = shared.into_iter().map(IpNet::from).collect();
            plan.obstacles.push(format!(
                "weft gives a block of addresses to one node, and in Weave Net this one shares {} with \
                 others: {PAUSE_INSTEAD}",
                list(&shared)
            ));
        }
    }
}

/// After a reboot, lets its agent start first: that refuses to beside weft's routes. And it has forgotten
/// which addresses are weft's.
pub(super) async fn await_start(config: &Config, gateway: IpNet, parts: &[IpNet]) -> Result<()> {
    if machine::blocking(device_names).await??.contains(BRIDGE) {
        return Ok(());
    }
    let deadline = Instant::now() + START;
    loop {
        let (config, parts) = (config.clone(), parts.to_vec());
        let reserved = move || answers(&config).then(|| reserve(gateway, &parts));
        if let Some(reserved) = machine::blocking(reserved).await? {
            return reserved;
        }
        ensure!(Instant::now() < deadline, "its agent has not started within {START:?}");
        tokio::time::sleep(Duration::from_millis(500)).await;
    }
}

/// Its agent runs on this node.
pub(super) fn answers(config: &Config) -> bool {
    config.http_addr.port() != client::ADDRESS.port() && client::report().is_ok()
}

fn ports(variable: &str) -> String {
    format!(
        "{variable} is a port of Weave Net, which goes on running until all nodes have changed over: \
         docs/moving-in.md has free ones"
    )
}

fn ipv4(address: IpAddr) -> Option<Ipv4Addr> {
    match address {
        IpAddr::V4(address) => Some(address),
        IpAddr::V6(_) => None,
    }
}

/// Keeps all free addresses of these blocks for weft.
pub(super) fn reserve(gateway: IpNet, parts: &[IpNet]) -> Result<()> {
    let owned = client::owned()?;
    let taken: BTreeSet<IpAddr> =
        owned.into_values().flatten().chain([gateway.addr()]).collect_tree();
    for address in parts.iter().flat_map(addresses).filter(|ip| !taken.contains(ip)) {
        client::claim(RESERVED, IpNet::new(address, gateway.prefix_len())?)?;
    }
    Ok(())
}

/// All of a block, its first and last among them.
fn addresses(block: &IpNet) -> impl Iterator<Item = IpAddr> + use<> {
    let ends = [block.network(), block.broadcast()].map(|end| ipv4(end).map_or(0, u32::from));
    (ends[0]..=ends[1]).map(|address| Ipv4Addr::from(address).into())
}

/// Containers that have addresses there: their interfaces may be in the making. Without an answer there
/// are none.
pub(super) fn under_way(parts: &[IpNet]) -> Vec<(AttachmentKey, Vec<IpAddr>)> {
    let owned = client::owned().unwrap_or_default().into_iter();
    let pods = owned.filter(|(container, _)| ![RESERVED, EXPOSE_ID].contains(&container.as_str()));
    pods.filter(|(_, addresses)| addresses.iter().all(|ip| inside(parts, ip)))
        .map(|(container_id, addresses)| {
            (AttachmentKey { container_id, ifname: "eth0".to_owned() }, addresses)
        })
        .collect()
}

fn inside(parts: &[IpNet], address: &IpAddr) -> bool {
    parts.iter().any(|part| part.contains(address))
}

/// Tells its agent which pods have addresses of these blocks by now, and frees the others. What was
/// reserved goes last: without that, all is done.
pub(super) fn hand_back(gateway: IpNet, parts: &[IpNet], pods: &[Alias]) -> Result<()> {
    let owned = client::owned()?;
    let Some(reserved) = owned.get(RESERVED) else { return Ok(()) };
    let mut living = BTreeMap::<&str, Vec<IpAddr>>::new();
    for pod in pods {
        living.entry(&pod.key.container_id).or_default().extend(&pod.addresses);
    }
    for (container, addresses) in &owned {
        let weft_had = addresses.iter().all(|ip| inside(parts, ip));
        let others = [RESERVED, EXPOSE_ID].contains(&container.as_str());
        if weft_had && !others && !living.contains_key(container.as_str()) {
            client::free(container, None)?;
        }
    }
    for (container, addresses) in living {
        let known = owned.get(container).map_or(&[][..], Vec::as_slice);
        for address in addresses.into_iter().filter(|ip| !known.contains(ip)) {
            if reserved.contains(&address) {
                client::free(RESERVED, Some(address))?;
            }
            client::claim(container, IpNet::new(address, gateway.prefix_len())?)?;
        }
    }
    client::free(RESERVED, None)
}
