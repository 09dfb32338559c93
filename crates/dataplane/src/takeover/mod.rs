//! Pods of another network, taken over while they run.
//!
//! They are behind ports of that network's bridge. Each becomes one of weft's: a device of its own, a
//! route, a neighbour. Nothing changes inside the pod, so it keeps address, MAC, MTU and routes, and
//! goes on asking for its old gateway. Hardly a packet is lost on the way, since there is always
//! another until the bridge has no port any more. Only for some hundred microseconds, while a port
//! leaves, the kernel drops what comes from its pod.
//!
//! 1. the node sends straight to the pods' devices, which are still ports;
//! 2. what pods send to each other's MACs the bridge hands to the node, which routes it;
//! 3. the ports leave the bridge, one after another.
//!
//! Pods that are routed already, as those of Canal, need the first step alone.

mod before;
mod bridge_ports;
mod direct;
mod flannel_canary;
mod frames;
mod hidden;
mod inside;
mod interfaces;
mod portmap;
mod rules;
mod snat;
mod stored_rule;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use ipnet::IpNet;
use netlink_sys::protocols::NETLINK_NETFILTER;
use nix::libc::{EBUSY, IFF_UP, RTM_DELNEIGH, RTM_NEWNEIGH, RTM_SETLINK};
use weft_host::collections::CollectTree;
use weft_proto::attachment::Alias;
use weft_proto::names::{POD_GROUP, bridge_mac, host_ifname};

use super::DataplaneError;
use super::apply::{Indexes, apply, forwarding};
use super::cleanup::{aside, cleanup_but_pods, failed, open};
use super::desired::host_net;
use super::facts::disable_ipv6;
use super::firewall::ruleset::host_ports_only;
use super::model::{Link, Mac, Op, PodRoute};
use super::netlink::Kernel;
use super::observe::{all_links, observe};
use weft_netlink::codec::{F_ACK, F_CREATE, F_REPLACE, Writer};
use weft_netlink::devconf::{self, link_header};
use weft_netlink::socket::{Refused, Requests};

pub use before::{Layout, Predecessor, Wiring, device_names, has_ipsec_for};
pub use bridge_ports::{BridgePorts, PortSettings, read_bridge_ports};
pub use flannel_canary::{Canary, plant_canary, remove_canary};
pub use frames::missing_kernel_option;
use frames::{Devices, answer};
pub(crate) use frames::{keep, remove};
pub use inside::macs_behind;
pub use interfaces::Interfaces;
pub use portmap::Containers;
pub use snat::EgressNat;

/// The kernel looks at changes of carriers once a second.
const CARRIER: Duration = Duration::from_millis(1200);
/// What Calico's plugin gives to the devices of all its pods.
const CALICO_MAC: Mac = [0xee; 6];
const IFLA_IFNAME: u16 = 3;
const IFLA_MASTER: u16 = 10;
const IFLA_GROUP: u16 = 27;

/// Takes these pods over; the alias of each says where it is now, in its origin. The
/// first thing the kernel refuses ends it; what was done until then stays, and can be done again.
pub fn adopt(node_name: &str, pods: &[Alias], before: &Predecessor) -> Result<(), DataplaneError> {
    aside(|| Mover::open()?.adopt(node_name, pods, before))?
}

/// Leaves the host ports of `containers`, and of the CNI network `network`, to weft's own rules.
pub fn suspend_portmap(network: &str, containers: &Containers) -> Result<(), DataplaneError> {
    portmap::suspend(&mut netfilter()?, network, containers)
        .map_err(|e| failed("suspend portmap's rules", &e))
}

/// Removes the chains of kube-router's NetworkPolicy controller, which k3s leaves behind.
pub fn remove_kube_router_chains() -> Result<(), DataplaneError> {
    rules::remove_kube_router_chains(&mut netfilter()?)
        .map_err(|e| failed("remove kube-router's chains", &e))
}

/// Returns the host ports of the `running` containers to the `portmap` plugin, and deletes its
/// suspended rules for other containers. Returns the containers that the plugin has rules for.
pub fn resume_portmap(running: &Containers) -> Result<Containers, DataplaneError> {
    portmap::resume(&mut netfilter()?, running).map_err(|e| failed("resume portmap's rules", &e))
}

/// Returns the addresses of the pods whose host ports [`leave`] kept.
pub fn kept_host_ports() -> Result<BTreeSet<IpAddr>, DataplaneError> {
    host_ports_only::targets(&mut netfilter()?).map_err(|e| failed("read host ports", &e))
}

/// Removes the host ports that [`leave`] kept, except those of the pods at `addresses`.
pub fn retain_host_ports(addresses: &BTreeSet<IpAddr>) -> Result<(), DataplaneError> {
    host_ports_only::reduce(&mut netfilter()?, addresses)
        .map_err(|e| failed("remove host ports", &e))
}

/// Returns the host's addresses, each with the MTU of its interface.
pub fn interface_mtus() -> Result<BTreeMap<IpAddr, u32>, DataplaneError> {
    aside(|| {
        let mut kernel = open()?;
        let links = links(&mut kernel)?;
        let host = super::observe::host(&mut kernel).map_err(|e| failed("read addresses", &e))?;
        let addresses = host.addrs.iter();
        Ok(addresses.filter_map(|(dev, net, _)| Some((net.addr(), links.get(dev)?.mtu))).collect())
    })?
}

/// Wires pods as they were before, with the bridge port settings in `ports`.
pub fn give_back(
    node_name: &str,
    pods: &[Alias],
    before: &Predecessor,
    ports: &BridgePorts,
) -> Result<(), DataplaneError> {
    aside(|| {
        let mut mover = Mover::open()?;
        let there = |pod: &&Alias| mover.indexes.contains_key(&name(pod));
        let pods: Vec<&Alias> = pods.iter().filter(there).collect();
        match before.bridge() {
            Some(bridge) => {
                mover.back_to_bridge(bridge_mac(node_name), &pods, bridge, before, ports)
            }
            None => mover.back_to_routes(&pods),
        }
    })?
}

/// Removes all of weft's from a node whose pods are wired as before again. Pods that weft has made
/// keep what they need to be reached by that network, and the pods at the addresses `host_ports`
/// keep their host ports.
pub fn leave(host_ports: &BTreeSet<IpAddr>) -> Result<(), DataplaneError> {
    aside(|| Mover::open()?.detach_routes())??;
    cleanup_but_pods(host_ports)
        .map_err(|all| all.into_iter().next().unwrap_or(DataplaneError::Stopped))
}

/// Before routes to other nodes' pods change: connections to these go on.
pub(crate) fn before_routes_change(nft: &mut Requests, ops: &[Op]) {
    let net = |op: &Op| match op {
        Op::SetRoute((net, _), route) if route.is_to_peer() => Some(*net),
        Op::DelRoute((net, _)) => Some(*net),
        _ => None,
    };
    free(nft, &ops.iter().filter_map(net).collect::<Vec<_>>());
}

/// Lets connections to these addresses go on by other devices. Where that cannot be, they end.
fn free(nft: &mut Requests, to: &[IpNet]) {
    match hidden::free(nft, to) {
        Ok(0) => {}
        Ok(count) => tracing::debug!(count, "connections go on by other devices"),
        Err(error) => tracing::warn!(%error, "connections by node ports may break"),
    }
}

/// The pods' addresses.
fn addresses<'a>(pods: impl IntoIterator<Item = &'a Alias>) -> Vec<IpNet> {
    pods.into_iter().flat_map(|pod| &pod.addresses).map(|ip| host_net(*ip)).collect()
}

fn netfilter() -> Result<Requests, DataplaneError> {
    Requests::open(NETLINK_NETFILTER).map_err(|e| failed("open a netfilter socket", &e.into()))
}

fn links(kernel: &mut Kernel) -> Result<BTreeMap<String, Link>, DataplaneError> {
    all_links(&mut kernel.raw).map_err(|e| failed("read links", &e))
}

/// One message about a device, with what it does.
type Change<'a> = (String, Box<dyn Fn(&mut Writer, u32) + 'a>);

struct Mover {
    kernel: Kernel,
    nft: Requests,
    links: BTreeMap<String, Link>,
    indexes: Indexes,
}

impl Mover {
    fn open() -> Result<Self, DataplaneError> {
        let mut kernel = open()?;
        let nft = netfilter()?;
        let links = links(&mut kernel)?;
        let indexes = links.iter().map(|(name, link)| (name.clone(), link.index)).collect_tree();
        Ok(Self { links, indexes, kernel, nft })
    }

    fn index(&self, name: &str) -> u32 {
        self.indexes.get(name).copied().unwrap_or(0)
    }

    fn adopt(
        &mut self,
        node_name: &str,
        pods: &[Alias],
        before: &Predecessor,
    ) -> Result<(), DataplaneError> {
        let (bridge, mac) = (before.bridge(), bridge_mac(node_name));
        self.send(bridge.map(|bridge| self.same_mac(bridge)).as_slice())?;
        for pod in pods {
            self.rename(pod)?;
        }
        let names: Vec<String> = pods.iter().map(name).collect();
        let mut devices = adopted(&self.links, mac);
        devices.extend(names.iter().zip(pods).map(|(dev, pod)| (dev.as_str(), answer(pod, mac))));
        devices.append(&mut before.bridge_among(&self.links));
        take_frames(&mut self.nft, &devices)?;
        // With a device's MAC its neighbours go, so it changes before there are any.
        let prepared = names.iter().map(|dev| self.prepare(dev, mac));
        self.send(&prepared.collect::<Vec<_>>())?;
        self.send(bridge.map(|bridge| self.answers(bridge, before.is_shared())).as_slice())?;
        // The node's way to each pod, past the bridge.
        let mut ways: Vec<Op> = Vec::new();
        for (pod, dev) in pods.iter().zip(&names) {
            if pod.addresses.iter().any(IpAddr::is_ipv6) {
                // A port of a bridge needs none.
                ways.push(Op::SetSysctl(disable_ipv6(dev), "0".to_owned()));
            }
            ways.extend(neighbours(pod, dev));
            ways.extend(pod.addresses.iter().map(|ip| {
                Op::SetPodRoute(host_net(*ip), PodRoute { dev: dev.clone(), src: None })
            }));
        }
        if bridge.is_some() {
            free(&mut self.nft, &addresses(pods));
        }
        self.apply(&ways)?;
        let macs: Vec<Change<'_>> = pods.iter().filter_map(|pod| self.own_mac(pod, true)).collect();
        self.send(&macs)?;
        let left: Vec<Change<'_>> = names.iter().map(|dev| self.leave(dev)).collect();
        self.send(&left)
    }

    /// `mac` is what the node has had for these pods.
    fn back_to_bridge(
        &mut self,
        mac: Mac,
        pods: &[&Alias],
        bridge: &str,
        before: &Predecessor,
        saved: &BridgePorts,
    ) -> Result<(), DataplaneError> {
        let master = self.index(bridge);
        let ports = pods.iter().flat_map(|pod| {
            let dev = name(pod);
            let attach = self.set_link_up(&dev, "put on its bridge", move |w| {
                w.attr_u32(IFLA_MASTER, master);
                w.attr_u32(IFLA_GROUP, 0);
                devconf::write_answers(w, false);
            });
            [attach, bridge_ports::restore(&dev, self.index(&dev), saved.get(&dev))]
        });
        self.send(&ports.collect::<Vec<_>>())?;
        // With its first port a bridge gets a carrier, and sends nothing until the kernel has noticed
        // that. Until then the node goes on sending past it.
        std::thread::sleep(CARRIER);
        free(&mut self.nft, &addresses(pods.iter().copied()));
        for pod in pods {
            let (Some(origin), dev) = (&pod.origin, name(pod)) else { continue };
            // Somebody may have removed it.
            let _ = self.send(self.own_mac(pod, false).as_slice());
            let gone = pod.addresses.iter().flat_map(|ip| {
                [Op::DelPodRoute(host_net(*ip), dev.clone()), Op::DelNeigh(dev.clone(), *ip)]
            });
            self.apply(&gone.collect::<Vec<_>>())?;
            self.name(&dev, &origin.host_ifname, "")?;
        }
        // Pods know the node, and each other, by the MAC that their devices had meanwhile.
        self.send(&[self.own(bridge, mac, true)])?;
        take_frames(&mut self.nft, &before.bridge_among(&self.links))
    }

    fn back_to_routes(&mut self, pods: &[&Alias]) -> Result<(), DataplaneError> {
        let mut devices = Devices::new();
        for pod in pods {
            let (Some(origin), dev) = (&pod.origin, name(pod)) else { continue };
            self.send(&[self.set_link_up(&dev, "restore", |w| {
                w.attr(1, &CALICO_MAC);
                w.attr_u32(IFLA_GROUP, 0);
            })])?;
            self.name(&dev, &origin.host_ifname, "")?;
            let index = self.index(&origin.host_ifname);
            let routes = pod.addresses.iter().map(|ip| direct::route_to_pod(*ip, index));
            self.send(&routes.collect::<Vec<_>>())?;
            devices.insert(&origin.host_ifname, answer(pod, CALICO_MAC));
        }
        // Pods may know the MAC that their devices had meanwhile.
        take_frames(&mut self.nft, &devices)
    }

    /// The kernel deletes a route with the source address that it names, and the node's is about to go.
    fn detach_routes(&mut self) -> Result<(), DataplaneError> {
        let seen = observe(&mut self.kernel, || false).map_err(|e| failed("read routes", &e))?;
        let routes = seen.unwrap_or_default().pod_routes.into_iter();
        let plain =
            routes.map(|(net, route)| Op::SetPodRoute(net, PodRoute { src: None, ..route }));
        // A pod may end at this moment.
        apply(&mut self.kernel, &mut self.indexes, &plain.collect::<Vec<_>>(), |_, _| {});
        Ok(())
    }

    /// Gives a pod's device the name and the alias of one of weft's.
    fn rename(&mut self, pod: &Alias) -> Result<(), DataplaneError> {
        let Some(origin) = &pod.origin else { return Ok(()) };
        let new = name(pod);
        if self.indexes.contains_key(&new) {
            return Ok(());
        }
        self.name(&origin.host_ifname, &new, &pod.to_text().unwrap_or_default())
    }

    fn name(&mut self, old: &str, new: &str, alias: &str) -> Result<(), DataplaneError> {
        let index = self.index(old);
        let set = |up: Option<u32>, named: bool| -> Change<'_> {
            let change = move |w: &mut Writer, seq: u32| {
                w.message(RTM_SETLINK, F_ACK, seq, |w| {
                    link_header(w, index, up.unwrap_or(0), u32::from(up.is_some()));
                    if named {
                        w.attr_str(IFLA_IFNAME, new);
                        w.attr(20, alias.as_bytes());
                    }
                });
            };
            (format!("rename {old} to {new}"), Box::new(change))
        };
        let renamed = match self.try_send(&[set(None, true)]) {
            // Before Linux 6.2 a device that is up keeps its name. Down for a moment, it loses what is
            // on its way.
            Err((_, why)) if why.errno == EBUSY => {
                self.send(&[set(Some(0), false), set(None, true), set(Some(1), false)])
            }
            other => other.map_err(|(what, why)| failed(&what, &why)),
        };
        renamed?;
        self.indexes.remove(old);
        self.indexes.insert(new.to_owned(), index);
        Ok(())
    }

    /// A change of a device's attributes; `what` comes before its name in an error.
    fn set_link(
        &self,
        dev: &str,
        what: &str,
        attributes: impl Fn(&mut Writer) + 'static,
    ) -> Change<'static> {
        self.set_link_flags(dev, what, 0, attributes)
    }

    /// The same, and it is up afterwards: a life that was cut off while it renamed the device has left
    /// it down.
    fn set_link_up(
        &self,
        dev: &str,
        what: &str,
        attributes: impl Fn(&mut Writer) + 'static,
    ) -> Change<'static> {
        self.set_link_flags(dev, what, IFF_UP.cast_unsigned(), attributes)
    }

    fn set_link_flags(
        &self,
        dev: &str,
        what: &str,
        flags: u32,
        attributes: impl Fn(&mut Writer) + 'static,
    ) -> Change<'static> {
        let index = self.index(dev);
        let change = move |w: &mut Writer, seq: u32| {
            w.message(RTM_SETLINK, F_ACK, seq, |w| {
                link_header(w, index, flags, flags);
                attributes(w);
            });
        };
        (format!("{what}: {dev}"), Box::new(change))
    }

    /// Gives a device all that one of a pod has, but its independence of a bridge.
    fn prepare(&self, dev: &str, mac: Mac) -> Change<'static> {
        self.set_link_up(dev, "prepare", move |w| {
            w.attr(1, &mac);
            devconf::write_answering(w, false);
        })
    }

    fn leave(&self, dev: &str) -> Change<'static> {
        self.set_link(dev, "take off its bridge", |w| {
            w.attr_u32(IFLA_MASTER, 0);
            w.attr_u32(IFLA_GROUP, POD_GROUP);
        })
    }

    /// Without an address that somebody has set, a bridge has that of one of its ports. Its pods know
    /// the one it has now.
    fn same_mac(&self, bridge: &str) -> Change<'static> {
        let mac = self.links.get(bridge).map(|link| link.mac).unwrap_or_default();
        self.set_link(bridge, "keep the address", move |w| w.attr(1, &mac))
    }

    /// A bridge answers who asks for the MACs of pods that have left it.
    fn answers(&self, bridge: &str, shared: bool) -> Change<'static> {
        self.set_link(bridge, "answer for pods", move |w| {
            if shared {
                devconf::write_answers_for_here(w);
            } else {
                devconf::write_answers(w, true);
            }
        })
    }

    /// Makes a pod's bridge take its MAC for the node's own, or ends that.
    fn own_mac(&self, pod: &Alias, on: bool) -> Option<Change<'static>> {
        let origin = pod.origin.as_ref().filter(|origin| !origin.bridge.is_empty())?;
        Some(self.own(&origin.bridge, origin.mac, on))
    }

    fn own(&self, bridge: &str, mac: Mac, on: bool) -> Change<'static> {
        let index = self.index(bridge);
        let change = move |w: &mut Writer, seq: u32| {
            let (kind, flags) =
                if on { (RTM_NEWNEIGH, F_CREATE | F_REPLACE) } else { (RTM_DELNEIGH, 0) };
            w.message(kind, flags | F_ACK, seq, |w| forwarding(w, index, &mac));
        };
        (format!("hand frames of {bridge} to the node"), Box::new(change))
    }

    fn apply(&mut self, ops: &[Op]) -> Result<(), DataplaneError> {
        let errors = apply(&mut self.kernel, &mut self.indexes, ops, |_, _| {});
        errors.first().map_or(Ok(()), |e| Err(failed(&e.op.to_string(), &e.why)))
    }

    fn send(&mut self, changes: &[Change<'_>]) -> Result<(), DataplaneError> {
        self.try_send(changes).map_err(|(what, why)| failed(&what, &why))
    }

    /// One after another, up to the first that is refused.
    fn try_send(&mut self, changes: &[Change<'_>]) -> Result<(), (String, Refused)> {
        for (what, write) in changes {
            let mut message = Writer::default();
            write(&mut message, self.kernel.raw.next_seq());
            let refused = match self.kernel.raw.send(&message) {
                Ok(refused) => refused.into_iter().next(),
                Err(error) => Some(error.into()),
            };
            if let Some(why) = refused {
                return Err((what.clone(), why));
            }
        }
        Ok(())
    }
}

/// What weft calls a pod's device.
fn name(pod: &Alias) -> String {
    host_ifname(&pod.key.container_id, &pod.key.ifname)
}

/// The devices of pods that were taken over. `mac` is the node's.
pub(crate) fn adopted(links: &BTreeMap<String, Link>, mac: Mac) -> Devices<'_> {
    let pods = links.iter().filter_map(|(dev, link)| Some((dev.as_str(), link.alias.as_ref()?)));
    pods.filter(|(_, pod)| pod.origin.is_some())
        .map(|(dev, pod)| (dev, answer(pod, mac)))
        .collect_tree()
}

fn take_frames(nft: &mut Requests, devices: &Devices<'_>) -> Result<(), DataplaneError> {
    keep(nft, devices).map(drop).map_err(|e| failed("take frames for other MACs", &e))
}

fn neighbours(pod: &Alias, dev: &str) -> Vec<Op> {
    let Some(origin) = &pod.origin else { return Vec::new() };
    pod.addresses.iter().map(|ip| Op::SetNeigh(dev.to_owned(), *ip, origin.mac)).collect()
}

#[cfg(test)]
mod tests;
