//! Finds the addresses that no Service may take, for the service proxy and the load balancer.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use nix::libc::NETLINK_ROUTE;
use tokio::sync::watch;
use weft_cluster::consensus::ConsensusHandle;
use weft_config::Config;
use weft_host::{aligned_timer, machine};
use weft_kube::Kube;
use weft_kube::protected::Protected;
use weft_mesh::net::MeshView;
use weft_netlink::conntrack::local_addresses;
use weft_netlink::route::{self, Route};
use weft_netlink::socket::{NetlinkError, NetlinkSocket};
use weft_overlay::addresses::OverlayAddresses;

const REFRESH_INTERVAL: Duration = Duration::from_secs(4);
/// Limits the refreshes that changes of the membership cause.
const MIN_REFRESH_INTERVAL: Duration = Duration::from_millis(200);
/// Documentation addresses, which only the default routes match. Unlike a dump, a route lookup
/// costs the same on a node with a full BGP table.
const DEFAULT_ROUTE_PROBES: [IpAddr; 2] = [
    IpAddr::V4(Ipv4Addr::new(203, 0, 113, 254)),
    IpAddr::V6(Ipv6Addr::new(0x2001, 0xdb8, 0xffff, 0, 0, 0, 0, 0xfffe)),
];

/// Keeps the [`Protected`] addresses up to date.
pub(crate) struct ProtectedTracker {
    config: Arc<Config>,
    kube: Option<Kube>,
    consensus: ConsensusHandle,
    addresses: Arc<OverlayAddresses>,
    own_addresses: Vec<IpAddr>,
    sender: watch::Sender<Arc<Protected>>,
}

impl ProtectedTracker {
    /// Reads the addresses once.
    pub(crate) fn new(
        config: Arc<Config>,
        kube: Option<Kube>,
        consensus: ConsensusHandle,
        addresses: Arc<OverlayAddresses>,
        underlay: &[IpAddr],
    ) -> Self {
        let tracker = Self {
            config,
            kube,
            consensus,
            addresses,
            own_addresses: underlay.to_vec(),
            sender: watch::Sender::default(),
        };
        if tracker.kube.is_some() {
            let protected = tracker.without_kernel_state();
            tracker.sender.send_replace(Arc::new(with_kernel_state(protected, &tracker.config)));
        }
        tracker
    }

    pub(crate) fn subscribe(&self) -> watch::Receiver<Arc<Protected>> {
        self.sender.subscribe()
    }

    /// Refreshes the addresses for as long as a feature uses them. Never returns.
    pub(crate) async fn run(self, mut views: watch::Receiver<Arc<MeshView>>) {
        let mut ledgers = self.consensus.subscribe();
        while !self.sender.is_closed() {
            let ledger = ledgers.borrow_and_update().clone();
            views.mark_unchanged();
            let lacks_address = |(node, _)| self.addresses.underlay_of(node).is_empty();
            let is_incomplete = ledger.members().any(lacks_address);
            let protected = self.without_kernel_state();
            let config = self.config.clone();
            if let Ok(protected) =
                machine::blocking(move || with_kernel_state(protected, &config)).await
                && **self.sender.borrow() != protected
            {
                self.sender.send_replace(Arc::new(protected));
            }
            tokio::select! {
                () = aligned_timer::wait(REFRESH_INTERVAL) => continue,
                Ok(()) = ledgers.changed() => {}
                Ok(()) = views.changed(), if is_incomplete => {}
            }
            tokio::time::sleep(MIN_REFRESH_INTERVAL).await;
        }
        std::future::pending::<()>().await;
    }

    /// Returns the current addresses, with the previous results of the kernel queries.
    fn without_kernel_state(&self) -> Protected {
        let ledger = self.consensus.ledger();
        let underlay = ledger.members().flat_map(|(node, _)| self.addresses.underlay_of(node));
        Protected {
            api_addresses: self.kube.iter().flat_map(Kube::configured_addresses).collect(),
            api_endpoints: self.kube.iter().flat_map(Kube::fallback_endpoints).collect(),
            nodes: underlay.chain(self.own_addresses.iter().copied()).collect(),
            pod_cidrs: [ledger.ranges(), &self.config.ranges].concat(),
            agent_ports: Protected::agent_ports(&self.config),
            ..Protected::clone(&self.sender.borrow())
        }
    }
}

/// Updates the fields that come from the kernel. After an error, they keep their values.
fn with_kernel_state(mut protected: Protected, config: &Config) -> Protected {
    if let Err(error) = read_kernel_state(&mut protected, config) {
        tracing::debug!("cannot read this node's addresses and gateways: {error}");
    }
    protected
}

fn read_kernel_state(protected: &mut Protected, config: &Config) -> Result<(), NetlinkError> {
    let mut socket = NetlinkSocket::open(NETLINK_ROUTE as isize)?;
    let mut local = socket.retry_or_accept(local_addresses)?;
    // These come and go with the pods' interfaces.
    local.retain(|address| !matches!(address, IpAddr::V6(ip) if ip.is_unicast_link_local()));
    protected.local = local;
    let api_servers = protected.api_addresses.iter().chain(&protected.api_endpoints);
    let destinations = api_servers.map(SocketAddr::ip).chain(DEFAULT_ROUTE_PROBES);
    let gateways = destinations.filter_map(|to| {
        // The lookup fails if there is no route.
        let routes = socket.query(&route::get_route(to, None, None, 0), Route::parse).ok()?;
        routes.first()?.gateway
    });
    protected.gateways = gateways.collect();
    if config.load_balancer.is_enabled {
        protected.api_vips = weft_balancer::api_vip::held_addresses()?;
    }
    Ok(())
}
