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

mod before;
mod direct;
mod frames;
mod hidden;
mod inside;
mod rules;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use ipnet::IpNet;
use netlink_sys::protocols::NETLINK_NETFILTER;
use nix::libc::{EBUSY, RTM_DELNEIGH, RTM_NEWNEIGH, RTM_SETLINK};
use weft_proto::attachment::Alias;
use weft_proto::names::{POD_GROUP, bridge_mac, host_ifname};

use super::DataplaneError;
use super::apply::{Indexes, apply, forwarding};
use super::cleanup::{aside, cleanup_but_pods, failed, open};
use super::desired::host_net;
use super::model::{Link, Mac, Op, PodRoute};
use super::netlink::Kernel;
use super::observe::all_links;
use weft_netlink::codec::{F_ACK, F_CREATE, F_REPLACE, Writer};
use weft_netlink::devconf::{self, link_header};
use weft_netlink::socket::{Refused, Requests};

pub use before::{Bridge, Predecessor, is_device, is_there, part_by_tunnel, remove_predecessor};
pub use direct::remove_direct_routes;
pub(crate) use frames::{keep, remove};
pub use inside::macs_behind;

/// The kernel looks at changes of carriers once a second.
const CARRIER: Duration = Duration::from_millis(1200);
const IFLA_IFNAME: u16 = 3;
const IFLA_MASTER: u16 = 10;
const IFLA_GROUP: u16 = 27;

/// Takes these pods over; the alias of each says where it is now, in its origin. The
/// first thing the kernel refuses ends it; what was done until then stays, and can be done again.
pub fn adopt(node_name: &str, pods: &[Alias], before: &Predecessor) -> Result<(), DataplaneError> {
    aside(|| Mover::open()?.adopt(node_name, pods, before.is_common()))?
}

/// Leaves the host ports of pods that were taken over to weft's own rules.
pub fn end_host_ports() -> Result<(), DataplaneError> {
    aside(|| {
        rules::end_host_ports(&mut Mover::open()?.nft);
        Ok(())
    })?
}

/// Puts pods back on the bridge they came from.
pub fn give_back(node_name: &str, pods: &[Alias]) -> Result<(), DataplaneError> {
    aside(|| Mover::open()?.give_back(node_name, pods))?
}

/// Removes all of weft's from a node whose pods are on their old bridge again. Pods that weft has made
/// keep what they need to be reached by that network.
pub fn leave() -> Result<(), DataplaneError> {
    cleanup_but_pods().map_err(|all| all.into_iter().next().unwrap_or(DataplaneError::Stopped))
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
        let nft = Requests::open(NETLINK_NETFILTER)
            .map_err(|e| failed("open a netfilter socket", &e.into()))?;
        let links = links(&mut kernel)?;
        let indexes = links.iter().map(|(name, link)| (name.clone(), link.index)).collect();
        Ok(Self { links, indexes, kernel, nft })
    }

    fn index(&self, name: &str) -> u32 {
        self.indexes.get(name).copied().unwrap_or(0)
    }

    /// `common`: their bridge is that of all nodes.
    fn adopt(
        &mut self,
        node_name: &str,
        pods: &[Alias],
        common: bool,
    ) -> Result<(), DataplaneError> {
        let bridges: BTreeSet<&str> = pods.iter().filter_map(bridge).collect();
        let same = bridges.iter().map(|bridge| self.same_mac(bridge));
        self.send(&same.collect::<Vec<_>>())?;
        for pod in pods {
            self.rename(pod)?;
        }
        // With a device's MAC its neighbours go, so it changes before there are any.
        let prepared = pods.iter().map(|pod| self.prepare(&name(pod), bridge_mac(node_name)));
        self.send(&prepared.collect::<Vec<_>>())?;
        let names: Vec<String> = pods.iter().map(name).collect();
        let devices = names.iter().map(String::as_str).chain(bridges.iter().copied()).collect();
        keep(&mut self.nft, &devices).map_err(|e| failed("take frames for other MACs", &e))?;
        let answer = bridges.iter().map(|bridge| self.answers(bridge, common));
        self.send(&answer.collect::<Vec<_>>())?;
        // The node's way to each pod, past the bridge.
        let mut ways: Vec<Op> = Vec::new();
        for (pod, dev) in pods.iter().zip(&names) {
            ways.extend(neighbours(pod, dev));
            ways.extend(pod.addresses.iter().map(|ip| {
                Op::SetPodRoute(host_net(*ip), PodRoute { dev: dev.clone(), src: None })
            }));
        }
        free(&mut self.nft, &addresses(pods));
        self.apply(&ways)?;
        let macs: Vec<Change<'_>> = pods.iter().filter_map(|pod| self.own_mac(pod, true)).collect();
        self.send(&macs)?;
        let left: Vec<Change<'_>> = names.iter().map(|dev| self.leave(dev)).collect();
        self.send(&left)
    }

    fn give_back(&mut self, node_name: &str, pods: &[Alias]) -> Result<(), DataplaneError> {
        let there = |pod: &&Alias| self.indexes.contains_key(&name(pod));
        let pods: Vec<&Alias> = pods.iter().filter(there).collect();
        for pod in &pods {
            let (Some(origin), dev) = (&pod.origin, name(pod)) else { continue };
            let (index, bridge) = (self.index(&dev), self.index(&origin.bridge));
            let port: Change<'_> = (
                format!("make {dev} a port of {}", origin.bridge),
                Box::new(move |w, seq| {
                    w.message(RTM_SETLINK, F_ACK, seq, |w| {
                        link_header(w, index, 1, 1);
                        w.attr_u32(IFLA_MASTER, bridge);
                        w.attr_u32(IFLA_GROUP, 0);
                        devconf::write_answers(w, false);
                    });
                }),
            );
            self.send(&[port])?;
        }
        // With its first port a bridge gets a carrier, and sends nothing until the kernel has noticed
        // that. Until then the node goes on sending past it.
        std::thread::sleep(CARRIER);
        free(&mut self.nft, &addresses(pods.iter().copied()));
        for pod in &pods {
            let (Some(origin), dev) = (&pod.origin, name(pod)) else { continue };
            if let Some(change) = self.own_mac(pod, false) {
                // Somebody may have removed it.
                let _ = self.send(&[change]);
            }
            let gone = pod.addresses.iter().flat_map(|ip| {
                [Op::DelPodRoute(host_net(*ip), dev.clone()), Op::DelNeigh(dev.clone(), *ip)]
            });
            self.apply(&gone.collect::<Vec<_>>())?;
            self.name(&dev, &origin.host_ifname, "")?;
        }
        // Pods know the node, and each other, by the MAC that their devices had meanwhile.
        let bridges: BTreeSet<&str> = pods.iter().filter_map(|pod| bridge(pod)).collect();
        let known = bridges.iter().map(|bridge| self.own(bridge, bridge_mac(node_name), true));
        self.send(&known.collect::<Vec<_>>())?;
        keep(&mut self.nft, &bridges).map_err(|e| failed("take frames for other MACs", &e))?;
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

    /// Gives a port of a bridge all that a pod's device has, but its independence.
    fn prepare(&self, dev: &str, mac: Mac) -> Change<'static> {
        let index = self.index(dev);
        let change = move |w: &mut Writer, seq: u32| {
            w.message(RTM_SETLINK, F_ACK, seq, |w| {
                link_header(w, index, 1, 1);
                w.attr(1, &mac);
                devconf::write_answering(w, false);
            });
        };
        (format!("prepare {dev}"), Box::new(change))
    }

    fn leave(&self, dev: &str) -> Change<'static> {
        let index = self.index(dev);
        let change = move |w: &mut Writer, seq: u32| {
            w.message(RTM_SETLINK, F_ACK, seq, |w| {
                link_header(w, index, 0, 0);
                w.attr_u32(IFLA_MASTER, 0);
                w.attr_u32(IFLA_GROUP, POD_GROUP);
            });
        };
        (format!("take {dev} off its bridge"), Box::new(change))
    }

    /// Without an address that somebody has set, a bridge has that of one of its ports. Its pods know
    /// the one it has now.
    fn same_mac(&self, bridge: &str) -> Change<'static> {
        let found = self.links.get(bridge);
        let (index, mac) = found.map_or((0, Mac::default()), |link| (link.index, link.mac));
        let change = move |w: &mut Writer, seq: u32| {
            w.message(RTM_SETLINK, F_ACK, seq, |w| {
                link_header(w, index, 0, 0);
                w.attr(1, &mac);
            });
        };
        (format!("keep the address of {bridge}"), Box::new(change))
    }

    /// A bridge answers who asks for the MACs of pods that have left it.
    fn answers(&self, bridge: &str, common: bool) -> Change<'static> {
        let index = self.index(bridge);
        let change = move |w: &mut Writer, seq: u32| {
            w.message(RTM_SETLINK, F_ACK, seq, |w| {
                link_header(w, index, 0, 0);
                if common {
                    devconf::write_answers_for_here(w);
                } else {
                    devconf::write_answers(w, true);
                }
            });
        };
        (format!("let {bridge} answer for pods"), Box::new(change))
    }

    /// Makes the bridge take a pod's MAC for the node's own, or ends that.
    fn own_mac(&self, pod: &Alias, on: bool) -> Option<Change<'static>> {
        let origin = pod.origin.as_ref()?;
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

fn bridge(pod: &Alias) -> Option<&str> {
    pod.origin.as_ref().map(|origin| origin.bridge.as_str())
}

fn neighbours(pod: &Alias, dev: &str) -> Vec<Op> {
    let Some(origin) = &pod.origin else { return Vec::new() };
    pod.addresses.iter().map(|ip| Op::SetNeigh(dev.to_owned(), *ip, origin.mac)).collect()
}

#[cfg(test)]
mod tests;
