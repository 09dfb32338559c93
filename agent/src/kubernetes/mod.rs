//! Kubernetes integration: the settings that this node takes from the API server, and the state
//! that it publishes there.
//!
//! [`boot`] runs before the mesh starts, and blocks only if no earlier run has left usable state.
//! [`round`], [`departures`], [`missing_agents`] and [`publish_events`] run as background tasks.

mod apiserver_fallback;
mod boot;
mod conditions;
pub mod departures;
mod missing_agents;
mod node_lifetimes;
mod own_node;
pub(crate) mod pod_cidr;
pub(crate) mod publish_events;
mod recovery;
mod round;
mod unread_cni_config;

use std::collections::BTreeSet;
use std::net::{IpAddr, UdpSocket};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Instant;

pub(crate) use apiserver_fallback::service_address;
pub(crate) use boot::{BootParams, boot, boot_as_observer, service_conflict, show_wait};
pub(crate) use conditions::access_denied;
pub(crate) use departures::run as departures;
pub(crate) use missing_agents::run as missing_agents;
pub(crate) use publish_events::run as publish_events;
pub(crate) use round::run as run_rounds;

use ipnet::IpNet;
use nix::ifaddrs::getifaddrs;
use nix::sys::socket::SockaddrStorage;
use weft_proto::id::NodeId;

use crate::nodes::grow::UsedNetworks;
use weft_cluster::consensus::BootstrapMode;
use weft_host::{lock, machine};
use weft_kube::cache::{Cache, Store};
use weft_kube::departed::DepartureTracker;
use weft_kube::events::Emitter;
use weft_kube::{Kube, proxy};

/// The daemon's Kubernetes client and the state that goes with it.
pub(crate) struct KubeContext {
    /// API server client.
    pub(crate) kube: Kube,
    /// Emits Events for any object.
    pub(crate) events: Emitter,
    store: Arc<Store>,
    /// Tracks members whose Node objects are gone, as observed by this node.
    departures: Mutex<DepartureTracker>,
    /// True if the peers and the bootstrap role come from the configuration.
    static_peers: bool,
    /// The bootstrap role with which this run started.
    bootstrap_role: BootstrapMode,
    /// Underlay addresses taken from the Node.
    addresses: Vec<IpAddr>,
    /// See [`Self::is_unconfirmed`].
    unconfirmed: AtomicBool,
}

impl KubeContext {
    /// Returns true if the cluster record (the ConfigMap `weft`) names another cluster or has not
    /// been read yet. The key and the Nodes in this Kubernetes then must not be applied to this
    /// node's cluster.
    fn is_unconfirmed(&self) -> bool {
        self.unconfirmed.load(Ordering::Relaxed)
    }

    fn departures(&self) -> MutexGuard<'_, DepartureTracker> {
        lock(&self.departures)
    }

    /// Returns the members that are leaving, as far as this node knows.
    fn leaving(&self) -> Option<BTreeSet<NodeId>> {
        self.departures().leaving(Instant::now())
    }

    /// Updates the cache for the next start, and returns once it is on disk. The write runs on a
    /// blocking thread, because it may take a second and the mesh shares this thread.
    async fn update_cache(&self, change: impl Fn(&mut Cache) + Send + 'static) {
        if self.store.preview_update(&change).is_none() {
            return;
        }
        let store = Arc::clone(&self.store);
        let written = machine::blocking(move || store.update(change)).await;
        if let Err(e) = written.unwrap_or_else(|e| Err(e.into())) {
            tracing::warn!("cannot cache the API server's data for the next start: {e}");
        }
    }

    /// Returns the service CIDRs, if the API server reports them, and the API server's addresses.
    pub(crate) async fn used_networks(&self) -> UsedNetworks {
        let services = self.kube.service_cidrs().await.unwrap_or_default();
        let services = services.into_iter().map(|net| (net, "the cluster's services".to_owned()));
        let servers = self.store.get().endpoints.clone();
        let servers = servers.into_iter().map(|at| (at.ip().into(), "the API server".to_owned()));
        services.chain(servers).collect()
    }

    /// If this run uses none of the Node's addresses, returns one that is now among the machine's
    /// addresses (`here`). The next run will use it.
    pub(crate) fn regained_address(&self, used: &[IpAddr], here: &[IpAddr]) -> Option<IpAddr> {
        let address = regained_address(&self.store.get().addresses, used, here)?;
        // Apply the same check as at startup. Otherwise the next run would not find the address
        // either, and would exit for the same reason.
        local_addresses(&[address]).pop()
    }

    /// Returns the Kubernetes section of `agent status`.
    pub(crate) fn status(&self) -> weft_proto::api::KubernetesStatus {
        let bootstrapper = self.store.get().founder.clone();
        self.kube.status(bootstrapper)
    }
}

/// Returns why Services would not work for pods in `range` if it were added to the existing
/// `ranges`.
pub(crate) async fn kube_proxy_conflict(ranges: &[IpNet], range: IpNet) -> Option<String> {
    conditions::added_cidr_mismatch(&proxy::fetch_cluster_cidrs().await?, ranges, range)
}

/// Returns one of `node_ips` that is on this machine (`here`), unless one is already `used`. See
/// [`KubeContext::regained_address`].
fn regained_address(node_ips: &[IpAddr], used: &[IpAddr], here: &[IpAddr]) -> Option<IpAddr> {
    let is_used = node_ips.iter().any(|ip| used.contains(ip));
    node_ips.iter().copied().find(|ip| !is_used && here.contains(ip))
}

/// Returns those of `addresses` that are configured on this machine.
fn local_addresses(addresses: &[IpAddr]) -> Vec<IpAddr> {
    // Binding alone proves nothing: with keepalived, `ip_nonlocal_bind` is often set.
    let on_devices = getifaddrs().ok();
    let here: Option<Vec<IpAddr>> =
        on_devices.map(|all| all.filter_map(|found| sockaddr_ip(&found.address?)).collect());
    let is_local = |ip: &IpAddr| {
        here.as_ref().is_none_or(|here| here.contains(ip)) && UdpSocket::bind((*ip, 0)).is_ok()
    };
    addresses.iter().copied().filter(is_local).collect()
}

/// Extracts the IP address from a socket address.
pub(crate) fn sockaddr_ip(address: &SockaddrStorage) -> Option<IpAddr> {
    let v4 = address.as_sockaddr_in().map(|v4| IpAddr::from(v4.ip()));
    v4.or_else(|| address.as_sockaddr_in6().map(|v6| IpAddr::from(v6.ip())))
}

/// A claim to bootstrap the cluster, with the time at which it was written.
#[derive(Debug, Clone, Copy)]
pub(crate) struct BootstrapClaim(Instant);

impl BootstrapClaim {
    /// Returns true while this node's claim to bootstrap the cluster is too recent for another node
    /// to have taken it over.
    pub(crate) fn is_fresh(self) -> bool {
        self.0.elapsed() < weft_kube::bootstrap::MAX_CLAIM_AGE
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use weft_testkit::Ns;

    /// Happens when a virtual IP has moved to another machine.
    #[test]
    fn ip_nonlocal_bind_does_not_make_an_address_local() {
        let ns = Ns::new("nonlocal");
        ns.sh("echo 1 >/proc/sys/net/ipv4/ip_nonlocal_bind && ip addr add 192.0.2.1/32 dev lo");
        let [own, other] = ["192.0.2.1", "192.0.2.2"].map(|ip| ip.parse::<IpAddr>().unwrap());
        assert_eq!(ns.run(|| local_addresses(&[other, own])), [own]);
    }

    /// A modem has temporarily replaced the wired link, but peers know each other by the wired
    /// address.
    #[test]
    fn the_nodes_address_is_taken_as_soon_as_it_is_back() {
        let [wire, second, modem] =
            ["192.0.2.1", "192.0.2.2", "100.64.0.7"].map(|ip| ip.parse::<IpAddr>().unwrap());
        let node_ips = [wire, second];
        assert_eq!(regained_address(&node_ips, &[modem], &[modem]), None);
        assert_eq!(regained_address(&node_ips, &[modem], &[modem, wire]), Some(wire));
        assert_eq!(
            regained_address(&node_ips, &[second], &[wire, second]),
            None,
            "the reconcile loop handles this case"
        );
        assert_eq!(regained_address(&[], &[modem], &[modem, wire]), None);
    }
}
