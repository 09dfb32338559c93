//! What the data plane's thread does differently while, and after, pods migrate from another CNI plugin.

use weft_proto::names::bridge_mac;

use super::Driver;
use crate::model::{Observed, Op};
use crate::takeover;

impl Driver {
    pub(super) fn is_migrating(&self) -> bool {
        self.config.previous_cni.is_some()
    }

    /// Removes the previous CNI plugin's objects from `observed`, so that they do not count as conflicts.
    pub(super) fn hide_previous_cni(&self, observed: &mut Observed) {
        if let Some(previous_cni) = &self.config.previous_cni {
            previous_cni.exclude_from(&mut observed.host);
        }
    }

    /// During a migration, keeps masqueraded connections alive when their routes change. Call this before
    /// `ops` are applied.
    pub(super) fn prepare_migrating_routes(&mut self, ops: &[Op]) {
        if self.is_migrating() {
            takeover::prepare_route_changes(&mut self.sockets.nft, ops);
        }
    }

    /// Maintains the nftables ingress chains for pods that were migrated from another CNI plugin.
    /// These pods still send to MACs that no local device has.
    pub(super) fn reconcile_adopted_pods(&mut self) {
        let links = &self.cache.observed.links;
        let mut devices = takeover::adopted_devices(links, bridge_mac(&self.config.node_name));
        let previous_cni = self.config.previous_cni.as_ref();
        // A bridge that spans all nodes, as Weave Net's does, needs the rules even without adopted pods,
        // because pods on other nodes resolve the MACs of local pods through it.
        if devices.is_empty() && !previous_cni.is_some_and(takeover::Predecessor::is_shared) {
            return;
        }
        // Include the bridge itself, because it may have pods that weft has not adopted yet.
        devices.extend(
            previous_cni.into_iter().flat_map(|previous_cni| previous_cni.bridge_device(links)),
        );
        match takeover::sync_ingress_chains(&mut self.sockets.nft, &devices) {
            Ok(true) => {
                self.record_repair(1, "restore rules for the MACs of the previous CNI plugin");
            }
            Ok(false) => {}
            Err(error) => {
                tracing::warn!(%error, "cannot update the rules for adopted pods; pods of the previous CNI plugin may \
                 have limited connectivity");
            }
        }
    }
}
