//! Kubernetes, wired: what of it decides about this node, and what it is told.
//!
//! [`boot`] runs before the mesh and waits only where an earlier life has left
//! nothing; [`round`], [`departures`], [`missing_agents`] and [`publish_events`] run beside everything else.

mod apiserver_fallback;
mod boot;
pub mod departures;
mod judge;
mod missing_agents;
mod own_node;
pub(crate) mod pod_cidr;
pub(crate) mod publish_events;
mod recovery;
mod round;
mod stays;
mod unread;

use std::collections::BTreeSet;
use std::net::{IpAddr, UdpSocket};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Instant;

pub(crate) use apiserver_fallback::service_address;
pub(crate) use boot::{Boot, boot, forbidden, outside, show_wait};
pub(crate) use departures::run as departures;
pub(crate) use judge::denied;
pub(crate) use missing_agents::run as missing_agents;
pub(crate) use publish_events::run as tell;
pub(crate) use round::run as rounds;

use ipnet::IpNet;
use nix::ifaddrs::getifaddrs;
use nix::sys::socket::SockaddrStorage;
use weft_proto::id::NodeId;

use crate::nodes::grow::Used;
use weft_cluster::consensus::Founding;
use weft_host::{lock, machine};
use weft_kube::cache::{Cache, Store};
use weft_kube::departed::Departed;
use weft_kube::events::Emitter;
use weft_kube::{Kube, proxy};

/// What the daemon holds of Kubernetes.
pub(crate) struct Wired {
    /// The API server.
    pub(crate) kube: Kube,
    /// For Events on any object.
    pub(crate) events: Emitter,
    store: Arc<Store>,
    /// Members without Nodes, as seen here.
    departed: Mutex<Departed>,
    /// Peers and founding are given by configuration.
    by_list: bool,
    /// The founding this life started with.
    founding: Founding,
    /// Underlay addresses taken from the Node.
    addresses: Vec<IpAddr>,
    /// See [`Self::is_astray`].
    astray: AtomicBool,
}

impl Wired {
    /// The record does not name this node's cluster, or was not seen yet: what this Kubernetes
    /// says of key and Nodes is not said of that cluster.
    fn is_astray(&self) -> bool {
        self.astray.load(Ordering::Relaxed)
    }

    fn departed(&self) -> MutexGuard<'_, Departed> {
        lock(&self.departed)
    }

    /// Members that are leaving, as far as this node sees it.
    fn leaving(&self) -> Option<BTreeSet<NodeId>> {
        self.departed().leaving(Instant::now())
    }

    /// Changes what is kept for the next start; returns when it is on disk. Disks may take a
    /// second, and the mesh has the same thread.
    async fn keep(&self, change: impl Fn(&mut Cache) + Send + 'static) {
        if self.store.news(&change).is_none() {
            return;
        }
        let store = Arc::clone(&self.store);
        let written = machine::blocking(move || store.change(change)).await;
        if let Err(e) = written.unwrap_or_else(|e| Err(e.into())) {
            tracing::warn!("what the API server said cannot be kept for the next start: {e}");
        }
    }

    /// Addresses of services, as far as the server tells, and of the API server.
    pub(crate) async fn used(&self) -> Used {
        let services = self.kube.services().await.unwrap_or_default();
        let services = services.into_iter().map(|net| (net, "the cluster's services".to_owned()));
        let servers = self.store.get().endpoints.clone();
        let servers = servers.into_iter().map(|at| (at.ip().into(), "the API server".to_owned()));
        services.chain(servers).collect()
    }

    /// An address of the Node that this machine has `here`, while this life uses none of them: the
    /// next one will.
    pub(crate) fn regained(&self, used: &[IpAddr], here: &[IpAddr]) -> Option<IpAddr> {
        let back = regained(&self.store.get().addresses, used, here)?;
        // Else the next life would not find it either, and end for the same reason.
        own_addresses(&[back]).pop()
    }

    /// For `agent status`.
    pub(crate) fn status(&self) -> weft_proto::api::KubernetesStatus {
        let founder = self.store.get().founder.clone();
        self.kube.status(founder)
    }
}

/// Why services would not work for pods with addresses of this range, beside the `ranges` that are
/// there.
pub(crate) async fn unexpected(ranges: &[IpNet], range: IpNet) -> Option<String> {
    judge::strangers_to_come(&proxy::pods().await?, ranges, range)
}

/// See [`Wired::regained`]; `told` are the Node's addresses.
fn regained(told: &[IpAddr], used: &[IpAddr], here: &[IpAddr]) -> Option<IpAddr> {
    let is_used = told.iter().any(|ip| used.contains(ip));
    told.iter().copied().find(|ip| !is_used && here.contains(ip))
}

/// Those of these addresses that this machine has.
fn own_addresses(addresses: &[IpAddr]) -> Vec<IpAddr> {
    // Beside keepalived the kernel often lets processes use any address (`ip_nonlocal_bind`).
    let on_devices = getifaddrs().ok();
    let here: Option<Vec<IpAddr>> =
        on_devices.map(|all| all.filter_map(|found| ip(&found.address?)).collect());
    let has = |ip: &IpAddr| {
        here.as_ref().is_none_or(|here| here.contains(ip)) && UdpSocket::bind((*ip, 0)).is_ok()
    };
    addresses.iter().copied().filter(has).collect()
}

/// The address in what the system calls one.
pub(crate) fn ip(address: &SockaddrStorage) -> Option<IpAddr> {
    let v4 = address.as_sockaddr_in().map(|v4| IpAddr::from(v4.ip()));
    v4.or_else(|| address.as_sockaddr_in6().map(|v6| IpAddr::from(v6.ip())))
}

/// A claim of the founding that was written at this moment.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Claim(Instant);

impl Claim {
    /// True while nobody can have taken it over.
    pub(crate) fn is_fresh(self) -> bool {
        self.0.elapsed() < weft_kube::founding::FRESH
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use weft_testkit::Ns;

    /// As of a virtual address that has gone to another machine.
    #[test]
    fn an_address_is_not_this_machines_because_processes_may_use_it() {
        let ns = Ns::new("nonlocal");
        ns.sh("echo 1 >/proc/sys/net/ipv4/ip_nonlocal_bind && ip addr add 192.0.2.1/32 dev lo");
        let [own, other] = ["192.0.2.1", "192.0.2.2"].map(|ip| ip.parse::<IpAddr>().unwrap());
        assert_eq!(ns.run(|| own_addresses(&[other, own])), [own]);
    }

    /// A modem has stood in for the wire; both sides know each other by the wire's address.
    #[test]
    fn the_nodes_address_is_taken_as_soon_as_it_is_back() {
        let [wire, second, modem] =
            ["192.0.2.1", "192.0.2.2", "100.64.0.7"].map(|ip| ip.parse::<IpAddr>().unwrap());
        let told = [wire, second];
        assert_eq!(regained(&told, &[modem], &[modem]), None);
        assert_eq!(regained(&told, &[modem], &[modem, wire]), Some(wire));
        assert_eq!(regained(&told, &[second], &[wire, second]), None, "the rounds see to that");
        assert_eq!(regained(&[], &[modem], &[modem, wire]), None);
    }
}
