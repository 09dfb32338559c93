//! Implements `agent grow`. A range can never be removed from the ledger, and every node's kernel
//! reserves its addresses for pods, so the agent first checks that nothing else uses them.

use std::net::IpAddr;
use std::path::Path;
use std::sync::Arc;

use ipnet::IpNet;
use weft_cluster::consensus::ConsensusHandle;
use weft_cluster::leases::{BackendError, LedgerClient};
use weft_cluster::ledger_client::propose_for_operator;
use weft_config::{Config, ServiceProxyMode};
use weft_controller::KubeContext;
use weft_host::machine;
use weft_mesh::MeshHandle;
use weft_mesh::net::PeerNet;
use weft_overlay::monitor::OverlayMonitor;
use weft_pods::foreign_addresses::{self, UsedNetworks};
use weft_proto::ledger::{Op, Outcome};

/// Adds ranges to the pod CIDR.
pub(crate) struct RangeGrower {
    pub(crate) config: Arc<Config>,
    pub(crate) mesh: MeshHandle,
    pub(crate) consensus: ConsensusHandle,
    pub(crate) ledger_client: Arc<dyn LedgerClient>,
    pub(crate) kubernetes: Option<Arc<KubeContext>>,
    pub(crate) monitor: Arc<OverlayMonitor>,
}

impl RangeGrower {
    pub(crate) async fn add_range(&self, range: IpNet) -> Result<(), BackendError> {
        self.require_unused(range).await?;
        match propose_for_operator(&*self.ledger_client, Op::Grow { range }).await? {
            Outcome::Rejected(refusal) => Err(BackendError::BadRequest(refusal.to_string())),
            _ => Ok(()),
        }
    }

    /// Runs the checks of [`Self::add_range`] against this node's replica of the ledger.
    pub(crate) async fn check_range(&self, range: IpNet) -> Result<(), BackendError> {
        self.require_unused(range).await?;
        let outcome = self.consensus.ledger().preview(&Op::Grow { range });
        outcome.map(drop).map_err(|refusal| BackendError::BadRequest(refusal.to_string()))
    }

    async fn require_unused(&self, range: IpNet) -> Result<(), BackendError> {
        let known = |net: &IpNet| net.addr().is_ipv6() == range.addr().is_ipv6();
        if !self.consensus.ledger().ranges().iter().any(known) && !has_family(range) {
            return Err(BackendError::Conflict(format!(
                "IPv6 is off on this host (ipv6.disable=1), but with {range} every pod needs an \
                 IPv6 address: enable IPv6 on all nodes first"
            )));
        }
        let internal = |why: String| BackendError::Internal(why);
        let host = machine::blocking(move || weft_dataplane::overlaps(&[range], None));
        let host = host.await.map_err(|e| internal(e.to_string()))?;
        let host = host.map_err(|e| internal(e.to_string()))?;
        let mut used: UsedNetworks =
            host.into_iter().map(|(net, what)| (net, format!("{what} on this host"))).collect();
        used.extend(self.used_by_nodes());
        used.extend(self.used_by_services().await);
        used.extend(self.used_by_this_node());
        if let Some(why) = find_overlap(range, &used) {
            return Err(BackendError::Conflict(why));
        }
        if self.config.service_proxy != ServiceProxyMode::On
            && let Some(why) =
                weft_controller::kube_proxy_conflict(self.consensus.ledger().ranges(), range).await
        {
            return Err(BackendError::Conflict(why));
        }
        Ok(())
    }

    /// Returns the underlay addresses of all nodes. This host may have no specific route to another
    /// rack.
    fn used_by_nodes(&self) -> UsedNetworks {
        let (view, ledger) = (self.mesh.view(), self.consensus.ledger());
        let mut used = UsedNetworks::new();
        for member in view.members.values() {
            let what = format!("node {}", member.record.name);
            used.extend(member.record.underlay.iter().map(|ip| (IpNet::from(*ip), what.clone())));
        }
        // Nodes that went down before this agent started are only known from the peer address
        // cache.
        used.extend(self.monitor.peer_addresses().into_iter().map(|(node, address)| {
            let name = ledger.name_of(node);
            (IpNet::from(address), format!("node {name}"))
        }));
        used
    }

    /// Returns the addresses that this node is connected to or configured with. Connections to pods
    /// in the existing ranges are left out.
    fn used_by_this_node(&self) -> UsedNetworks {
        let mut used = foreign_addresses::connected();
        let ledger = self.consensus.ledger();
        used.retain(|(net, _)| !ledger.ranges().iter().any(|range| range.contains(net)));
        used.extend(foreign_addresses::configured(&self.config));
        used
    }

    async fn used_by_services(&self) -> UsedNetworks {
        let host = self.config.kubernetes.service_host.as_deref();
        let host = host.and_then(|host| host.parse::<IpAddr>().ok());
        let mut used: UsedNetworks =
            host.map(|ip| (ip.into(), "the API server's service".to_owned())).into_iter().collect();
        if let Some(context) = &self.kubernetes {
            used.extend(context.used_networks().await);
        }
        used
    }
}

/// Returns true if this host's kernel supports the address family of `range`.
fn has_family(range: IpNet) -> bool {
    !range.addr().is_ipv6() || Path::new("/proc/sys/net/ipv6").exists()
}

/// Returns an error message if `range` overlaps a network in `used`.
fn find_overlap(range: IpNet, used: &[(IpNet, String)]) -> Option<String> {
    let clash = |net: &IpNet| range.contains(net) || net.contains(&range);
    let (net, what) = used.iter().find(|(net, _)| clash(net))?;
    Some(format!(
        "{range} overlaps {net} ({what}); choose a range that no host, node or service uses: \
         adding a range cannot be undone"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_overlap_names_the_conflicting_network() {
        let used = [("10.43.0.1/32", "a service"), ("10.7.0.0/16", "node n2")]
            .map(|(net, what)| (net.parse().unwrap(), what.to_owned()));
        let overlap = |range: &str| find_overlap(range.parse().unwrap(), &used);
        for (range, parts) in [
            ("10.42.0.0/15", ["10.42.0.0/15", "10.43.0.1/32 (a service)"]),
            ("10.7.64.0/18", ["10.7.64.0/18", "10.7.0.0/16 (node n2)"]),
        ] {
            let why = overlap(range).unwrap();
            assert!(parts.iter().all(|part| why.contains(part)), "{why}");
        }
        assert_eq!(overlap("10.44.0.0/16"), None);
        assert_eq!(overlap("fd00::/48"), None);
    }
}
