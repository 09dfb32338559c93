//! Finds the addresses that no Service may take, for the service proxy and the load balancer.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use weft_cluster::consensus::ConsensusHandle;
use weft_config::Config;
use weft_host::{aligned_timer, machine};
use weft_kube::Kube;
use weft_kube::protected::Protected;
use weft_mesh::net::MeshView;
use weft_netlink::route::{self, Address, Route};
use weft_netlink::socket::{NetlinkError, NetlinkSocket};
use weft_netlink::uapi::{NETLINK_ROUTE, RTA_OIF, RTM_GETADDR};
use weft_overlay::addresses::OverlayAddresses;
use weft_proto::Family;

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
    let mut socket = NetlinkSocket::open(NETLINK_ROUTE)?;
    let read_addresses =
        |socket: &mut NetlinkSocket| socket.query(&route::dump(RTM_GETADDR, None), Address::parse);
    let mut local = socket.retry_or_accept(read_addresses)?;
    // These come and go with the pods' interfaces.
    local.retain(|own| !matches!(own.address, IpAddr::V6(ip) if ip.is_unicast_link_local()));
    protected.local = local.iter().map(|own| own.address).collect();
    let api_servers = protected.api_addresses.iter().chain(&protected.api_endpoints);
    protected.gateways = read_gateways(&mut socket, api_servers.map(SocketAddr::ip), &local);
    if config.load_balancer.is_enabled {
        protected.api_vips = weft_balancer::api_vip::held_addresses()?;
    }
    Ok(())
}

/// Returns the gateways toward `destinations`, and the default gateway of each interface. A second
/// NIC's default route has a higher metric, or is in a table that its source address selects.
fn read_gateways(
    socket: &mut NetlinkSocket,
    destinations: impl Iterator<Item = IpAddr>,
    local: &[Address],
) -> BTreeSet<IpAddr> {
    let destinations = destinations.chain(DEFAULT_ROUTE_PROBES);
    let mut lookups: Vec<_> = destinations.map(|to| route::get_route(to, None, None, 0)).collect();
    let mut seen = BTreeSet::new();
    // A host address, such as a Service's with IPVS, has no gateway in its subnet.
    for own in local.iter().filter(|own| own.prefix_len < Family::of(own.address).bits()) {
        let is_ipv6 = own.address.is_ipv6();
        if !own.address.is_loopback() && seen.insert((own.link, is_ipv6)) {
            let to = DEFAULT_ROUTE_PROBES[usize::from(is_ipv6)];
            // With a source address, IPv6 treats the output interface only as a preference.
            lookups.push(route::get_route(to, None, None, 0).attr(RTA_OIF, own.link));
            lookups.push(route::get_route(to, Some(own.address), None, 0));
        }
    }
    // A lookup fails if there is no route.
    let gateway = |lookup| socket.query(lookup, Route::parse).ok()?.first()?.gateway;
    lookups.iter().filter_map(gateway).collect()
}

#[cfg(test)]
mod tests {
    use weft_config::{Flags, MapEnv};
    use weft_testkit::Ns;

    use super::*;

    #[test]
    #[cfg_attr(debug_assertions, ignore = "needs root")]
    fn the_default_gateway_of_every_interface_is_protected() {
        let ns = Ns::new("gateways");
        for number in 1..=4 {
            ns.sh(&format!(
                "ip link add eth{number} up type veth peer name peer{number} && \
                 ip link set peer{number} up && \
                 ip addr add 10.0.{number}.2/24 dev eth{number} && \
                 ip addr add fd00:{number}::2/64 dev eth{number} nodad"
            ));
        }
        ns.sh("ip route add default via 10.0.1.1 && ip route add default via fd00:1::1 && \
               ip route add default via 10.0.2.1 metric 200 && \
               ip route add default via fd00:2::1 metric 2000 && \
               ip route add default via 10.0.3.1 table 3 && ip rule add from 10.0.3.2 table 3");
        let config = Config::parse(&MapEnv::new([("NODE_NAME", "n1")]), &Flags::new()).unwrap();
        let protected = ns.run(|| with_kernel_state(Protected::default(), &config));
        let gateways: Vec<_> = protected.gateways.iter().map(ToString::to_string).collect();
        assert_eq!(gateways, ["10.0.1.1", "10.0.2.1", "10.0.3.1", "fd00:1::1", "fd00:2::1"]);
    }
}
