//! The node's own overlay address. It is an ordinary lease, held under the id that Weave Net uses
//! for it, and assigned to the bridge.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use ipnet::IpNet;
use weft_cluster::consensus::ConsensusHandle;
use weft_cluster::leases::{AllocationGate, BackendError, IpamService, LeaseMetadata, own_key};
use weft_config::Config;
use weft_health::Conditions;
use weft_host::aligned_timer;
use weft_proto::Family;
use weft_proto::api::{Condition, Health, Reason};
use weft_proto::id::NodeId;

use crate::claims::AddressClaims;
use crate::leave::Leave;

/// Timeout for one attempt to acquire this node's own overlay address.
pub const ACQUIRE_TIMEOUT: Duration = Duration::from_secs(30);

/// Maintains the node's own overlay address.
pub(crate) struct OwnAddress {
    pub(crate) config: Arc<Config>,
    pub(crate) me: NodeId,
    pub(crate) consensus: ConsensusHandle,
    pub(crate) ipam: Arc<IpamService>,
    pub(crate) conditions: Arc<Conditions>,
    pub(crate) claims: Arc<AddressClaims>,
    pub(crate) leave: Arc<Leave>,
    /// The addresses that the node should have, if it must not get arbitrary ones.
    pub(crate) desired: Vec<IpAddr>,
}

impl OwnAddress {
    /// Ensures that this node has an overlay address in every address family of the cluster.
    pub(crate) async fn maintain(self) {
        let mut ledgers = self.consensus.subscribe();
        self.ipam.wait_admitted().await;
        self.leave.resolve_pending_leave().await;
        loop {
            let ledger = ledgers.borrow_and_update().clone();
            let closed = matches!(self.ipam.gate(), AllocationGate::Closed(_));
            if ledger.member(self.me).is_some() && !self.ipam.is_leaving() && !closed {
                let mut failed = None;
                for family in Family::ALL {
                    let is_needed = ledger.ranges().iter().any(|r| Family::of_net(r) == family);
                    let result = if is_needed {
                        self.ensure_own_address(family).await
                    } else {
                        self.release_own_address(family)
                    };
                    failed = result.err().or(failed);
                }
                let back_off = failed.is_some();
                self.conditions.set(
                    Reason::NoOwnAddress,
                    failed.map(|e| {
                        Condition::new(
                            Health::Broken,
                            Reason::NoOwnAddress,
                            format!("this node has no overlay address of its own: {e}"),
                            hint_for(&e, self.config.expose_ip.is_some()),
                        )
                    }),
                );
                if back_off {
                    tokio::time::sleep(Duration::from_secs(2)).await;
                }
            } else {
                self.conditions.set(Reason::NoOwnAddress, None);
            }
            tokio::select! {
                changed = ledgers.changed() => if changed.is_err() { return },
                () = aligned_timer::wait_at_most(Duration::from_secs(if closed { 1 } else { 10 })) => {}
            }
        }
    }

    /// Releases the address of a family that the cluster lacks. It remains if the machine was in another cluster.
    fn release_own_address(&self, family: Family) -> Result<(), BackendError> {
        for address in self.ipam.own_addresses().into_iter().filter(|a| Family::of(*a) == family) {
            tracing::info!(%address, "releasing own overlay address, because the cluster has no such pod CIDR");
            self.ipam.release_one(&own_key(), address)?;
        }
        Ok(())
    }

    async fn ensure_own_address(&self, family: Family) -> Result<(), BackendError> {
        let key = own_key();
        let metadata = LeaseMetadata::default();
        let ledger = self.consensus.ledger();
        let owner = |ip: IpAddr| ledger.owner_of(ip).map(|b| b.owner);
        for address in self.ipam.own_addresses().into_iter().filter(|a| Family::of(*a) == family) {
            match owner(address) {
                Some(node) if node == self.me => return Ok(()),
                // This node was evicted and the block went to another node, so give up the address.
                Some(_) => {
                    tracing::warn!(%address, "own overlay address now belongs to another node; allocating a new one");
                    self.ipam.release_one(&key, address)?;
                }
                None => match self.claims.claim_block(address, ACQUIRE_TIMEOUT).await? {
                    true => return Ok(()),
                    false => {
                        tracing::warn!(%address, "cannot reclaim own overlay address; allocating a new one");
                        self.ipam.release_one(&key, address)?;
                    }
                },
            }
        }

        if let Some(desired) = self.desired.iter().copied().find(|ip| Family::of(*ip) == family) {
            return self.claims.claim_address(&key, desired, &metadata, ACQUIRE_TIMEOUT).await;
        }
        let (address, existing) =
            self.ipam.allocate(&key, family, None, &metadata, ACQUIRE_TIMEOUT).await?;
        if !existing {
            tracing::info!(%address, "own overlay address");
        }
        Ok(())
    }
}

/// Returns the hint for a failure to get an overlay address. `is_explicit`: `EXPOSE_IP` is set.
fn hint_for(error: &BackendError, is_explicit: bool) -> &'static str {
    match error {
        BackendError::Exhausted(_) => {
            "add a range with `agent grow`, or remove dead nodes with `agent rmpeer`"
        }
        BackendError::Conflict(_)
        | BackendError::Held(_)
        | BackendError::HeldByPeer(_)
        | BackendError::BadRequest(_)
            if is_explicit =>
        {
            "set EXPOSE_IP to a free address in the pod CIDR, or unset it (in a DaemonSet it \
             applies to every node); then restart the agent"
        }
        BackendError::Internal(_) => {
            "free up space in RUN_DIR, or make it writable; weft retries automatically"
        }
        _ => "see the conditions about quorum and peers; weft retries automatically",
    }
}

/// Returns the desired addresses of this node, at most one per family: `EXPOSE_IP`, or else its
/// address under the previous CNI plugin.
pub fn desired_addresses(config: &Config, previous_gateways: &[IpNet]) -> Vec<IpAddr> {
    let all = || config.expose_ip.iter().chain(previous_gateways).map(IpNet::addr);
    Family::ALL
        .into_iter()
        .filter_map(|family| all().find(|ip| Family::of(*ip) == family))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn grow_is_suggested_only_for_an_exhausted_range() {
        let why = || "why".to_owned();
        let grows = |error, chosen| hint_for(&error, chosen).contains("agent grow");
        assert!(grows(BackendError::Exhausted(why()), false));
        assert!(!grows(BackendError::NotReady(why()), false));
        assert!(!grows(BackendError::Internal(why()), false));
        assert!(hint_for(&BackendError::Internal(why()), true).contains("RUN_DIR"));
        for error in [
            BackendError::Conflict,
            BackendError::Held,
            BackendError::HeldByPeer,
            BackendError::BadRequest,
        ] {
            let error = error(why());
            assert!(hint_for(&error, true).contains("EXPOSE_IP"));
            assert!(!hint_for(&error, false).contains("EXPOSE_IP"));
        }
    }
}
