//! The network that a node had before, as the kernel shows it.

use std::collections::BTreeSet;

use ipnet::IpNet;
use nix::libc::RTM_GETLINK;

use super::{IFLA_IFNAME, IFLA_MASTER, Mover, links, rules};
use crate::DataplaneError;
use crate::cleanup::{aside, failed, open};
use crate::model::{HostFacts, Kind, Op};
use crate::observe;
use weft_netlink::codec::{Writer, attr, text, u32_at};
use weft_netlink::devconf::link_header;

/// The network that a node had before, and whose pods it has taken over: until it is removed, its
/// devices, addresses and routes are no mistake.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Predecessor {
    /// The bridge of its pods.
    pub bridge: String,
    /// What the names of its tunnels begin with.
    pub tunnels: String,
    /// Length of what each node has of the pod network. None: all nodes are on one bridge, as it were,
    /// and pods ask there for the MACs of those on other nodes.
    pub subnet_len: Option<u8>,
}

impl Predecessor {
    /// Its bridge is that of all nodes.
    pub(crate) fn is_common(&self) -> bool {
        self.subnet_len.is_none()
    }

    fn has(&self, dev: &str) -> bool {
        dev == self.bridge || dev.starts_with(&self.tunnels)
    }

    /// Leaves out of what the host says all that is of that network.
    pub(crate) fn forget(&self, host: &mut HostFacts) {
        host.addrs.retain(|(dev, ..)| !self.has(dev));
        // Without tunnels, other nodes' pods are behind the nodes themselves.
        host.routes.retain(|it| !self.has(&it.dev) && Some(it.net.prefix_len()) != self.subnet_len);
    }

    /// Its bridge, if there is one.
    pub fn find(&self) -> Result<Option<Bridge>, DataplaneError> {
        let mut found = bridge_named(&self.bridge)?;
        if let Some(bridge) = &mut found {
            bridge.ports.retain(|port| !self.has(port));
        }
        Ok(found)
    }

    /// Lets pods of nodes that have not followed find those of this node on the common bridge.
    pub fn answer_for_pods(&self) -> Result<(), DataplaneError> {
        if !self.is_common() {
            return Ok(());
        }
        aside(|| {
            let mut mover = Mover::open()?;
            // After a reboot there may be none yet.
            if !mover.indexes.contains_key(&self.bridge) {
                return Ok(());
            }
            let changes = [mover.same_mac(&self.bridge), mover.answers(&self.bridge, true)];
            mover.send(&changes)
        })?
    }
}

/// What another network's bridge looks like.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Bridge {
    /// Its addresses, but for those of the link alone.
    pub addresses: Vec<IpNet>,
    /// The devices of pods that are its ports.
    pub ports: BTreeSet<String>,
}

/// There is a device of this name.
pub fn is_device(name: &str) -> Result<bool, DataplaneError> {
    aside(|| Ok(links(&mut open()?)?.contains_key(name)))?
}

fn bridge_named(name: &str) -> Result<Option<Bridge>, DataplaneError> {
    aside(|| {
        let mut kernel = open()?;
        let links = links(&mut kernel)?;
        let Some(found) = links.get(name).filter(|link| link.kind == Kind::Bridge) else {
            return Ok(None);
        };
        let host = observe::host(&mut kernel).map_err(|e| failed("read addresses", &e))?;
        let own = host.addrs.into_iter().filter(|(dev, _, global)| dev == name && *global);
        let addresses = own.map(|(_, net, _)| net).collect();
        let mut ports = BTreeSet::new();
        let all = |w: &mut Writer| link_header(w, 0, 0, 0);
        let listed = kernel.raw.dump(RTM_GETLINK, all, |_, payload| {
            let body = payload.get(16..).unwrap_or_default();
            if attr(body, IFLA_MASTER).and_then(|index| u32_at(index, 0)) == Some(found.index) {
                ports.extend(attr(body, IFLA_IFNAME).map(text));
            }
        });
        listed.map_err(|e| failed("read links", &e))?;
        Ok(Some(Bridge { addresses, ports }))
    })?
}

/// What a node without pods has of another network: by the address of its tunnel, which is the first of
/// that part, and by the length of what it knows others to have. As a bridge there would have it.
pub fn part_by_tunnel(tunnels: &str) -> Result<Option<IpNet>, DataplaneError> {
    let read = || observe::host(&mut open()?).map_err(|e| failed("read routes", &e));
    Ok(part(&aside(read)??, tunnels))
}

fn part(host: &HostFacts, tunnels: &str) -> Option<IpNet> {
    let is_its = |dev: &str| dev.starts_with(tunnels);
    let own = host.addrs.iter().find(|(dev, net, _)| is_its(dev) && net.addr().is_ipv4())?;
    let others =
        host.routes.iter().filter(|route| is_its(&route.dev) && route.net.prefix_len() < 32);
    let length = others.map(|route| route.net.prefix_len()).max()?;
    IpNet::new(own.1.addr(), length).ok()?.hosts().next().and_then(|ip| IpNet::new(ip, length).ok())
}

/// Removes the rules and the devices of the network before, and with these its addresses and routes.
pub fn remove_predecessor(before: &Predecessor) -> Result<(), DataplaneError> {
    aside(|| {
        let mut mover = Mover::open()?;
        let names: Vec<String> =
            mover.indexes.keys().filter(|name| before.has(name)).cloned().collect();
        let ops: Vec<Op> = names.into_iter().map(Op::DelLink).collect();
        mover.apply(&ops)?;
        rules::remove_ended_host_ports(&mut mover.nft)
            .and_then(|()| rules::remove_agents_rules(&mut mover.nft))
            .map_err(|e| failed("remove the other network's rules", &e))
    })?
}

/// Some of the devices of the network before are there.
pub fn is_there(before: &Predecessor) -> Result<bool, DataplaneError> {
    aside(|| Ok(Mover::open()?.indexes.keys().any(|name| before.has(name))))?
}
