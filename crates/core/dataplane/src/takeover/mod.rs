//! Migrates the running pods of a previous CNI plugin to weft.
//!
//! Their veths are ports of that plugin's bridge. Each one becomes a weft veth, with its own route
//! and neighbor entry. Nothing changes inside the pod: it keeps its address, MAC, MTU and routes,
//! and keeps resolving its old gateway. Almost no packets are lost, because each step leaves a
//! working path. Only while a port leaves the bridge, for a few hundred microseconds, does the
//! kernel drop that pod's packets. The steps are:
//!
//! 1. The node routes directly to the pods' veths, which are still bridge ports.
//! 2. The bridge passes frames addressed to the pods' MACs up to the node, which routes them.
//! 3. The ports leave the bridge, one at a time.
//!
//! Pods that are already routed, such as Canal's, only need the first step.

mod bridge_ports;
mod cached_macs;
mod calico_policies;
mod flannel_canary;
mod foreign_routes;
mod interfaces;
mod masqueraded;
mod pod_macs;
mod portmap;
mod predecessor;
mod rules;
mod snat;
mod stored_rule;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use ipnet::IpNet;
use nix::libc::EBUSY;
use weft_proto::attachment::Alias;
use weft_proto::names::{POD_GROUP, bridge_mac, host_ifname};

use super::apply::{Indexes, apply};
use super::desired::host_net;
use super::error::{DataplaneError, netlink_error};
use super::firewall::ruleset::host_ports_only;
use super::model::{Link, Mac, Op, PodRoute};
use super::netlink::{Kernel, open_kernel, run_off_runtime};
use super::observe::{all_links, observe};
use super::sysctl_paths::disable_ipv6_path;
use super::teardown::cleanup_except_pods;
use weft_netlink::devconf;
use weft_netlink::request::Request;
use weft_netlink::route;
use weft_netlink::socket::{NetlinkError, NetlinkSocket};
use weft_netlink::uapi::*;

pub use bridge_ports::{BridgePorts, PortSettings, read_bridge_ports};
pub use cached_macs::missing_kernel_option;
use cached_macs::{Devices, advertisement_for};
pub(crate) use cached_macs::{remove_ingress_chains, sync_ingress_chains};
pub use calico_policies::read_calico_policies;
pub use flannel_canary::{Canary, plant_canary, remove_canary};
pub use interfaces::Interfaces;
pub use pod_macs::read_pod_macs;
pub use portmap::Containers;
pub use predecessor::{Layout, Predecessor, Wiring, device_names, has_ipsec_for};
pub use snat::EgressNat;

/// Time to wait for a carrier change to take effect. The kernel processes them once per second.
const CARRIER_DELAY: Duration = Duration::from_millis(1200);
/// The MAC that Calico's plugin gives to every host-side veth.
const CALICO_MAC: Mac = [0xee; 6];

/// Migrates these running pods from the previous CNI plugin to weft. The `origin` field of each
/// pod's interface alias describes the veth that the plugin created. Stops at the first kernel
/// error; the completed steps stay in effect, and the call can be repeated.
pub fn adopt(
    node_name: &str,
    pods: &[Alias],
    previous: &Predecessor,
) -> Result<(), DataplaneError> {
    run_off_runtime(|| Migrator::open()?.adopt(node_name, pods, previous))?
}

/// Suspends the `portmap` rules of `containers` and of the CNI network `network`, so that weft's
/// own rules serve their host ports.
pub fn suspend_portmap(network: &str, containers: &Containers) -> Result<(), DataplaneError> {
    portmap::suspend(&mut open_netfilter()?, network, containers)
        .map_err(|e| netlink_error("suspend portmap's rules", &e))
}

/// Removes the chains of kube-router's NetworkPolicy controller, which k3s leaves behind.
pub fn remove_kube_router_chains() -> Result<(), DataplaneError> {
    rules::remove_kube_router_chains(&mut open_netfilter()?)
        .map_err(|e| netlink_error("remove kube-router's chains", &e))
}

/// Returns the host ports of the `running` containers to the `portmap` plugin, and deletes its
/// suspended rules for other containers. Returns the containers that the plugin has rules for.
pub fn resume_portmap(running: &Containers) -> Result<Containers, DataplaneError> {
    portmap::resume(&mut open_netfilter()?, running)
        .map_err(|e| netlink_error("resume portmap's rules", &e))
}

/// Returns the addresses of the pods whose host ports weft still serves after a migration was
/// rolled back (see [`cleanup_after_undo`]).
pub fn kept_host_ports() -> Result<BTreeSet<IpAddr>, DataplaneError> {
    host_ports_only::targets(&mut open_netfilter()?)
        .map_err(|e| netlink_error("read host ports", &e))
}

/// Removes the host ports that [`cleanup_after_undo`] kept when a migration was rolled back, except
/// those of the pods at `addresses`.
pub fn retain_host_ports(addresses: &BTreeSet<IpAddr>) -> Result<(), DataplaneError> {
    host_ports_only::reduce(&mut open_netfilter()?, addresses)
        .map_err(|e| netlink_error("remove host ports", &e))
}

/// Returns the host's addresses, each with the MTU of its interface.
pub fn interface_mtus() -> Result<BTreeMap<IpAddr, u32>, DataplaneError> {
    run_off_runtime(|| {
        let mut kernel = open_kernel()?;
        let links = read_links(&mut kernel)?;
        let host = super::observe::host_facts(&mut kernel)
            .map_err(|e| netlink_error("read addresses", &e))?;
        let addresses = host.addrs.iter();
        Ok(addresses.filter_map(|(dev, net, _)| Some((net.addr(), links.get(dev)?.mtu))).collect())
    })?
}

/// Undoes [`adopt`]: restores the pods' previous wiring, with the bridge port settings in `ports`.
pub fn restore_pods(
    node_name: &str,
    pods: &[Alias],
    previous: &Predecessor,
    ports: &BridgePorts,
) -> Result<(), DataplaneError> {
    run_off_runtime(|| {
        let mut migrator = Migrator::open()?;
        let exists = |pod: &&Alias| migrator.indexes.contains_key(&veth_name(pod));
        let pods: Vec<&Alias> = pods.iter().filter(exists).collect();
        match previous.bridge() {
            Some(bridge) => {
                migrator.restore_to_bridge(bridge_mac(node_name), &pods, bridge, previous, ports)
            }
            None => migrator.restore_routed(&pods),
        }
    })?
}

/// Removes weft's kernel state from a node whose migrated pods have been restored. Pods that weft
/// created keep what they need to be reachable through the previous CNI plugin, and the pods at the
/// addresses `host_ports` keep their host ports.
pub fn cleanup_after_undo(host_ports: &BTreeSet<IpAddr>) -> Result<(), DataplaneError> {
    run_off_runtime(|| Migrator::open()?.clear_route_sources())??;
    cleanup_except_pods(host_ports)
        .map_err(|all| all.into_iter().next().unwrap_or(DataplaneError::Stopped))
}

/// Keeps masqueraded connections to remote pods alive. Call this before `ops` change their routes.
pub(crate) fn prepare_route_changes(nft: &mut NetlinkSocket, ops: &[Op]) {
    let net = |op: &Op| match op {
        Op::SetRoute((net, _), route) if route.is_to_peer() => Some(*net),
        Op::DelRoute((net, _)) => Some(*net),
        _ => None,
    };
    unbind_connections(nft, &ops.iter().filter_map(net).collect::<Vec<_>>());
}

/// Lets masqueraded connections to these addresses continue through another interface. If that
/// fails, the kernel ends them when their route changes.
fn unbind_connections(nft: &mut NetlinkSocket, to: &[IpNet]) {
    match masqueraded::unbind(nft, to) {
        Ok(0) => {}
        Ok(count) => {
            tracing::debug!(count, "recreated masqueraded conntrack entries for a route change");
        }
        Err(error) => {
            tracing::warn!(%error, "failed to recreate masqueraded conntrack entries; NodePort connections may break");
        }
    }
}

/// Returns the pods' addresses as host prefixes.
fn pod_prefixes<'a>(pods: impl IntoIterator<Item = &'a Alias>) -> Vec<IpNet> {
    pods.into_iter().flat_map(|pod| &pod.addresses).map(|ip| host_net(*ip)).collect()
}

fn open_netfilter() -> Result<NetlinkSocket, DataplaneError> {
    NetlinkSocket::open(NETLINK_NETFILTER)
        .map_err(|e| netlink_error("open a netfilter socket", &e.into()))
}

fn read_links(kernel: &mut Kernel) -> Result<BTreeMap<String, Link>, DataplaneError> {
    all_links(&mut kernel.raw).map_err(|e| netlink_error("read links", &e))
}

/// Dumps all links, with the details that [`Link`] omits.
fn dump_links(kernel: &mut Kernel) -> Result<Vec<route::Link>, DataplaneError> {
    let links = kernel.raw.query(&route::dump_links(), route::Link::parse);
    links.map_err(|e| netlink_error("read links", &e))
}

/// A description for error messages, and the netlink request.
type Change = (String, Request);

/// Holds the netlink sockets and the known links while pods are migrated from another CNI plugin to
/// weft, or back.
struct Migrator {
    kernel: Kernel,
    nft: NetlinkSocket,
    links: BTreeMap<String, Link>,
    indexes: Indexes,
}

impl Migrator {
    fn open() -> Result<Self, DataplaneError> {
        let mut kernel = open_kernel()?;
        let nft = open_netfilter()?;
        let links = read_links(&mut kernel)?;
        let indexes = links.iter().map(|(name, link)| (name.clone(), link.index)).collect();
        Ok(Self { links, indexes, kernel, nft })
    }

    fn index(&self, name: &str) -> u32 {
        self.indexes.get(name).copied().unwrap_or(0)
    }

    fn adopt(
        &mut self,
        node_name: &str,
        pods: &[Alias],
        previous: &Predecessor,
    ) -> Result<(), DataplaneError> {
        let (bridge, mac) = (previous.bridge(), bridge_mac(node_name));
        self.send(bridge.map(|bridge| self.pin_bridge_mac(bridge)).as_slice())?;
        for pod in pods {
            self.rename_pod_veth(pod)?;
        }
        let names: Vec<String> = pods.iter().map(veth_name).collect();
        let mut devices = adopted_devices(&self.links, mac);
        devices.extend(
            names.iter().zip(pods).map(|(dev, pod)| (dev.as_str(), advertisement_for(pod, mac))),
        );
        devices.append(&mut previous.bridge_device(&self.links));
        accept_any_mac(&mut self.nft, &devices)?;
        // Changing a device's MAC flushes its neighbor entries, so do it before adding any.
        let prepared = names.iter().map(|dev| self.prepare(dev, mac));
        self.send(&prepared.collect::<Vec<_>>())?;
        self.send(
            bridge.map(|bridge| self.enable_proxy_arp(bridge, previous.is_shared())).as_slice(),
        )?;
        // Route directly to each pod, bypassing the bridge.
        let mut ops: Vec<Op> = Vec::new();
        for (pod, dev) in pods.iter().zip(&names) {
            if pod.addresses.iter().any(IpAddr::is_ipv6) {
                // IPv6 may be disabled on the veth, because a bridge port does not need it.
                ops.push(Op::SetSysctl(disable_ipv6_path(dev), "0".to_owned()));
            }
            ops.extend(neighbor_ops(pod, dev));
            ops.extend(pod.addresses.iter().map(|ip| {
                Op::SetPodRoute(host_net(*ip), PodRoute { dev: dev.clone(), src: None })
            }));
        }
        if bridge.is_some() {
            unbind_connections(&mut self.nft, &pod_prefixes(pods));
        }
        self.apply(&ops)?;
        let macs: Vec<Change> =
            pods.iter().filter_map(|pod| self.set_pod_mac_local(pod, true)).collect();
        self.send(&macs)?;
        let detach: Vec<Change> = names.iter().map(|dev| self.detach_from_bridge(dev)).collect();
        self.send(&detach)
    }

    /// Reattaches pods to `bridge`. `mac` is the MAC that the node used for these pods under weft.
    fn restore_to_bridge(
        &mut self,
        mac: Mac,
        pods: &[&Alias],
        bridge: &str,
        previous: &Predecessor,
        saved: &BridgePorts,
    ) -> Result<(), DataplaneError> {
        let master = self.index(bridge);
        let ports = pods.iter().flat_map(|pod| {
            let dev = veth_name(pod);
            let (what, attach) = self.set_link_up(&dev, "attach to its bridge");
            let attach = attach.attr(IFLA_MASTER, master).attr(IFLA_GROUP, 0_u32);
            let attach = (what, attach.with(|w| devconf::write_proxy_arp(w, false)));
            [attach, bridge_ports::restore(&dev, self.index(&dev), saved.get(&dev))]
        });
        self.send(&ports.collect::<Vec<_>>())?;
        // A bridge gets a carrier with its first port, but sends nothing until the kernel has
        // processed that. Until then, the node keeps using the direct routes.
        std::thread::sleep(CARRIER_DELAY);
        unbind_connections(&mut self.nft, &pod_prefixes(pods.iter().copied()));
        for pod in pods {
            let (Some(origin), dev) = (&pod.origin, veth_name(pod)) else { continue };
            // The FDB entry may already have been removed.
            let _ = self.send(self.set_pod_mac_local(pod, false).as_slice());
            let removals = pod.addresses.iter().flat_map(|ip| {
                [Op::DelPodRoute(host_net(*ip), dev.clone()), Op::DelNeigh(dev.clone(), *ip)]
            });
            self.apply(&removals.collect::<Vec<_>>())?;
            self.rename_link(&dev, &origin.host_ifname, "")?;
        }
        // The pods have cached weft's MAC for the node and for each other, so the bridge must
        // accept it.
        self.send(&[self.set_mac_local(bridge, mac, true)])?;
        accept_any_mac(&mut self.nft, &previous.bridge_device(&self.links))
    }

    fn restore_routed(&mut self, pods: &[&Alias]) -> Result<(), DataplaneError> {
        let mut devices = Devices::new();
        for pod in pods {
            let (Some(origin), dev) = (&pod.origin, veth_name(pod)) else { continue };
            let (what, restore) = self.set_link_up(&dev, "restore");
            self.send(&[(what, restore.attr(IFLA_ADDRESS, CALICO_MAC).attr(IFLA_GROUP, 0_u32))])?;
            self.rename_link(&dev, &origin.host_ifname, "")?;
            let index = self.index(&origin.host_ifname);
            let routes = pod.addresses.iter().map(|ip| foreign_routes::route_to_pod(*ip, index));
            self.send(&routes.collect::<Vec<_>>())?;
            devices.insert(&origin.host_ifname, advertisement_for(pod, CALICO_MAC));
        }
        // The pods may have cached the MAC that their veths had under weft.
        accept_any_mac(&mut self.nft, &devices)
    }

    /// Removes the preferred source from the pod routes. The node's overlay address is about to be
    /// removed, and the kernel would delete all routes that use it as their source.
    fn clear_route_sources(&mut self) -> Result<(), DataplaneError> {
        let observed =
            observe(&mut self.kernel, || false).map_err(|e| netlink_error("read routes", &e))?;
        let routes = observed.unwrap_or_default().pod_routes.into_iter();
        let plain =
            routes.map(|(net, route)| Op::SetPodRoute(net, PodRoute { src: None, ..route }));
        // Errors are ignored, because a pod may be deleted at any moment.
        apply(&mut self.kernel, &mut self.indexes, &plain.collect::<Vec<_>>(), |_, _| {});
        Ok(())
    }

    /// Gives a pod's host-side veth the name and alias that weft uses.
    fn rename_pod_veth(&mut self, pod: &Alias) -> Result<(), DataplaneError> {
        let Some(origin) = &pod.origin else { return Ok(()) };
        let new = veth_name(pod);
        if self.indexes.contains_key(&new) {
            return Ok(());
        }
        self.rename_link(&origin.host_ifname, &new, &pod.to_text().unwrap_or_default())
    }

    fn rename_link(&mut self, old: &str, new: &str, alias: &str) -> Result<(), DataplaneError> {
        let index = self.index(old);
        let what = || format!("rename {old} to {new}");
        let set_state = |up| (what(), route::set_link_state(index, up));
        let rename = || {
            let request = route::link(RTM_SETLINK, index).attr(IFLA_IFNAME, new);
            (what(), request.attr(IFLA_IFALIAS, alias.as_bytes()))
        };
        let renamed = match self.try_send(&[rename()]) {
            // Before Linux 6.2, a device cannot be renamed while it is up. Taking it down briefly
            // drops the packets in flight.
            Err((_, error)) if error.errno == EBUSY => {
                self.send(&[set_state(false), rename(), set_state(true)])
            }
            other => other.map_err(|(what, error)| netlink_error(&what, &error)),
        };
        renamed?;
        self.indexes.remove(old);
        self.indexes.insert(new.to_owned(), index);
        Ok(())
    }

    /// Starts an `RTM_SETLINK` request for `dev`. `what` describes the change in error messages.
    fn set_link(&self, dev: &str, what: &str) -> Change {
        (format!("{what}: {dev}"), route::link(RTM_SETLINK, self.index(dev)))
    }

    /// Starts a request that changes a device and also brings it up: an agent that was killed while
    /// renaming the device may have left it down.
    fn set_link_up(&self, dev: &str, what: &str) -> Change {
        (format!("{what}: {dev}"), route::set_link_state(self.index(dev), true))
    }

    /// Configures a device like a weft veth, but leaves it on its bridge.
    fn prepare(&self, dev: &str, mac: Mac) -> Change {
        let (what, request) = self.set_link_up(dev, "prepare");
        (what, request.attr(IFLA_ADDRESS, mac).with(|w| devconf::write_with_proxy_arp(w, false)))
    }

    fn detach_from_bridge(&self, dev: &str) -> Change {
        let (what, request) = self.set_link(dev, "detach from its bridge");
        (what, request.attr(IFLA_MASTER, 0_u32).attr(IFLA_GROUP, POD_GROUP))
    }

    /// Pins the bridge's current MAC, which its pods have cached. Unless it is set explicitly, a
    /// bridge takes the MAC of one of its ports.
    fn pin_bridge_mac(&self, bridge: &str) -> Change {
        let mac = self.links.get(bridge).map_or_default(|link| link.mac);
        let (what, request) = self.set_link(bridge, "pin the MAC address");
        (what, request.attr(IFLA_ADDRESS, mac))
    }

    /// Makes a bridge answer ARP requests for the pods that have left it.
    fn enable_proxy_arp(&self, bridge: &str, shared: bool) -> Change {
        let (what, request) = self.set_link(bridge, "enable proxy ARP");
        if shared {
            return (what, request.with(devconf::write_local_proxy_arp));
        }
        (what, request.with(|w| devconf::write_proxy_arp(w, true)))
    }

    /// Adds or removes the FDB entry that makes a pod's bridge treat the pod's MAC as local.
    fn set_pod_mac_local(&self, pod: &Alias, on: bool) -> Option<Change> {
        let origin = pod.origin.as_ref().filter(|origin| !origin.bridge.is_empty())?;
        Some(self.set_mac_local(&origin.bridge, origin.mac, on))
    }

    fn set_mac_local(&self, bridge: &str, mac: Mac, on: bool) -> Change {
        let entry = |kind| route::fdb_entry(kind, self.index(bridge), mac);
        let request = if on { entry(RTM_NEWNEIGH).upsert() } else { entry(RTM_DELNEIGH) };
        (format!("update a local FDB entry of {bridge}"), request)
    }

    fn apply(&mut self, ops: &[Op]) -> Result<(), DataplaneError> {
        let errors = apply(&mut self.kernel, &mut self.indexes, ops, |_, _| {});
        errors.first().map_or(Ok(()), |e| Err(netlink_error(&e.op.to_string(), &e.why)))
    }

    fn send(&mut self, changes: &[Change]) -> Result<(), DataplaneError> {
        self.try_send(changes).map_err(|(what, error)| netlink_error(&what, &error))
    }

    /// Sends the changes one at a time, and stops at the first error.
    fn try_send(&mut self, changes: &[Change]) -> Result<(), (String, NetlinkError)> {
        let send = |(what, request): &Change| {
            self.kernel.raw.run(request).map_err(|why| (what.clone(), why))
        };
        changes.iter().try_for_each(send)
    }
}

/// Returns weft's name for a pod's host-side veth.
fn veth_name(pod: &Alias) -> String {
    host_ifname(&pod.key.container_id, &pod.key.ifname)
}

/// Returns the veths of the migrated pods. `mac` is the node's MAC.
pub(crate) fn adopted_devices(links: &BTreeMap<String, Link>, mac: Mac) -> Devices<'_> {
    let pods = links.iter().filter_map(|(dev, link)| Some((dev.as_str(), link.alias.as_ref()?)));
    pods.filter(|(_, pod)| pod.origin.is_some())
        .map(|(dev, pod)| (dev, advertisement_for(pod, mac)))
        .collect()
}

fn accept_any_mac(nft: &mut NetlinkSocket, devices: &Devices<'_>) -> Result<(), DataplaneError> {
    sync_ingress_chains(nft, devices)
        .map(drop)
        .map_err(|e| netlink_error("accept frames for the MACs that pods have cached", &e))
}

fn neighbor_ops(pod: &Alias, dev: &str) -> Vec<Op> {
    let Some(origin) = &pod.origin else { return Vec::new() };
    pod.addresses.iter().map(|ip| Op::SetNeigh(dev.to_owned(), *ip, origin.mac)).collect()
}

#[cfg(test)]
mod tests;
