//! The node's own overlay address. It is an ordinary lease, held under the id that Weave Net uses
//! for it, and assigned to the bridge.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use weft_ipam::leases::ClaimError;
use weft_proto::Family;
use weft_proto::api::{Condition, Health, Reason};
use weft_proto::frame::Frame;
use weft_proto::ledger::{Op, Outcome, Rejection};
use weft_proto::wire::v1;

use crate::api::backend::Backend;
use crate::daemon::App;
use crate::takeover::TakeoverRecord;
use ipnet::IpNet;
use weft_cluster::leases::{AllocationGate, BackendError, ClaimFailed, LeaseMetadata, catch_up};
use weft_config::Config;
use weft_mesh::net::PeerNet;

/// Timeout for one attempt to acquire this node's own overlay address.
pub const ACQUIRE_TIMEOUT: Duration = Duration::from_secs(30);

/// Ensures that this node has an overlay address in every address family of the cluster.
pub(crate) async fn maintain(app: Arc<App>) {
    let mut ledgers = app.consensus.subscribe();
    app.wait_admitted().await;
    app.resolve_pending_leave().await;
    loop {
        let ledger = ledgers.borrow_and_update().clone();
        let closed = matches!(app.ipam.gate(), AllocationGate::Closed(_));
        if ledger.member(app.me).is_some() && !app.ipam.is_leaving() && !closed {
            let mut failed = None;
            for family in Family::ALL {
                let is_needed = ledger.ranges().iter().any(|r| Family::of_net(r) == family);
                if is_needed && let Err(e) = app.ensure_own_address(family).await {
                    failed = Some(e);
                }
            }
            let back_off = failed.is_some();
            app.set_condition(
                Reason::NoOwnAddress,
                failed.map(|e| {
                    Condition::new(
                        Health::Broken,
                        Reason::NoOwnAddress,
                        format!("this node has no overlay address of its own: {e}"),
                        hint_for(&e, app.config.expose_ip.is_some()),
                    )
                }),
            );
            if back_off {
                tokio::time::sleep(Duration::from_secs(2)).await;
            }
        } else {
            app.set_condition(Reason::NoOwnAddress, None);
        }
        tokio::select! {
            changed = ledgers.changed() => if changed.is_err() { return },
            () = tokio::time::sleep(Duration::from_secs(if closed { 1 } else { 10 })) => {}
        }
    }
}

/// Returns the hint for a failure to get an overlay address. `is_explicit`: `EXPOSE_IP` is set.
fn hint_for(error: &BackendError, is_explicit: bool) -> &'static str {
    match error {
        BackendError::Exhausted(_) => {
            "add a range with `agent grow`, or remove dead nodes with `agent rmpeer`"
        }
        BackendError::Conflict(_) | BackendError::Held(_) | BackendError::BadRequest(_)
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
/// address under the previous CNI plugin (`before`).
pub(crate) fn desired_addresses(config: &Config, before: Option<&TakeoverRecord>) -> Vec<IpAddr> {
    let had = before.map(TakeoverRecord::gateways).unwrap_or_default();
    let all = || config.expose_ip.iter().chain(&had).map(IpNet::addr);
    Family::ALL
        .into_iter()
        .filter_map(|family| all().find(|ip| Family::of(*ip) == family))
        .collect()
}

impl App {
    /// Waits until the duplicate identity check ends: peers have responded, or none does.
    pub(crate) async fn wait_admitted(&self) {
        while self.ipam.gate() == AllocationGate::Verifying {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    }

    async fn ensure_own_address(&self, family: Family) -> Result<(), BackendError> {
        let key = Self::own_key();
        let facts = LeaseMetadata::default();
        let ledger = self.consensus.ledger();
        let owner = |ip: IpAddr| ledger.owner_of(ip).map(|b| b.owner);
        for address in self.own_addresses().into_iter().filter(|a| Family::of(*a) == family) {
            match owner(address) {
                Some(node) if node == self.me => return Ok(()),
                // This node was evicted and the block went to another node, so give up the address.
                Some(_) => {
                    tracing::warn!(%address, "own overlay address now belongs to another node; allocating a new one");
                    self.ipam.release_one(&key, address)?;
                }
                None => match self.claim_block(address, ACQUIRE_TIMEOUT).await? {
                    true => return Ok(()),
                    false => {
                        tracing::warn!(%address, "cannot reclaim own overlay address; allocating a new one");
                        self.ipam.release_one(&key, address)?;
                    }
                },
            }
        }
        let desired = desired_addresses(&self.config, self.previous_cni.as_ref());
        if let Some(desired) = desired.into_iter().find(|ip| Family::of(*ip) == family) {
            return self.claim_address(&key, desired, &facts, ACQUIRE_TIMEOUT).await;
        }
        let (address, existing) =
            self.ipam.allocate(&key, family, None, &facts, ACQUIRE_TIMEOUT).await?;
        if !existing {
            tracing::info!(%address, "own overlay address");
        }
        Ok(())
    }

    /// Claims the unowned block that contains `address`. Returns false if the ledger rejects the
    /// claim.
    pub(crate) async fn claim_block(
        &self,
        address: IpAddr,
        timeout: Duration,
    ) -> Result<bool, BackendError> {
        let outcome = self.propose_claim(address, timeout).await?;
        self.ipam.sync_with_ledger(&self.consensus.ledger());
        Ok(matches!(outcome, Outcome::Granted(_)))
    }

    /// Proposes a claim for the block that contains `address`, and returns the outcome.
    async fn propose_claim(
        &self,
        address: IpAddr,
        timeout: Duration,
    ) -> Result<Outcome, BackendError> {
        let op = Op::Claim { node: self.me, address };
        let request = self.ledger_client.next_request();
        match self.ledger_client.propose(request, op, timeout).await {
            Ok((_, outcome)) => Ok(outcome),
            Err(e) => Err(BackendError::NotReady(format!("cannot claim {address}: {e}"))),
        }
    }

    /// Leases a specific address, acquiring its block first if necessary.
    pub(crate) async fn claim_address(
        &self,
        key: &weft_proto::attachment::AttachmentKey,
        address: IpAddr,
        facts: &LeaseMetadata,
        timeout: Duration,
    ) -> Result<(), BackendError> {
        // Until this completes no range is known, and every address would be out of range.
        self.wait_until_joined(timeout).await?;
        self.ipam.sync_with_ledger(&self.consensus.ledger());
        match self.ipam.claim(key, address, facts) {
            Err(ClaimFailed::Claim(ClaimError::NotOwned)) => {}
            other => return other.map_err(|e| claim_error(address, e)),
        }
        match self.propose_claim(address, timeout).await? {
            Outcome::Granted(_) => {}
            Outcome::Rejected(Rejection::NotOwner { owner: Some(owner), .. }) => {
                self.request_transfer(owner, address, timeout).await?;
            }
            Outcome::Rejected(refusal @ Rejection::OutOfRange { .. }) => {
                return Err(BackendError::BadRequest(refusal.to_string()));
            }
            Outcome::Rejected(refusal) => return Err(BackendError::Conflict(refusal.to_string())),
            other => {
                return Err(BackendError::Internal(format!(
                    "unexpected ledger outcome: {other:?}"
                )));
            }
        }
        self.ipam.sync_with_ledger(&self.consensus.ledger());
        self.ipam.claim(key, address, facts).map_err(|e| claim_error(address, e))
    }

    /// Requests that `owner` transfer `address` to this node.
    pub(crate) async fn request_transfer(
        &self,
        owner: weft_proto::id::NodeId,
        address: IpAddr,
        timeout: Duration,
    ) -> Result<(), BackendError> {
        let name = self.mesh.view().name_of(owner);
        let not_ready = |why: String| {
            BackendError::NotReady(format!("{address} belongs to node {name}: {why}"))
        };
        let request = v1::Donate { ipv6: address.is_ipv6(), address: Some(address) };
        let frame = Frame::new(&request).map_err(|e| BackendError::Internal(e.to_string()))?;
        let response = self
            .mesh
            .call(owner, frame, timeout.min(Duration::from_secs(8)))
            .await
            .map_err(|e| not_ready(e.to_string()))?;
        match response.decode().map_err(|e| not_ready(e.to_string()))? {
            v1::DonateReply::Given { index, .. } => {
                catch_up(self.ledger_client.as_ref(), index).await.map_err(not_ready)
            }
            v1::DonateReply::Nothing { why } => Err(BackendError::Conflict(format!(
                "{address} is owned by other peer {owner} ({name}): {why}"
            ))),
        }
    }
}

fn claim_error(address: IpAddr, error: ClaimFailed) -> BackendError {
    match error {
        ClaimFailed::Service(error) => error,
        ClaimFailed::Claim(ClaimError::Held { by }) => {
            BackendError::Held(format!("{address} is already owned by {}", by.container_id))
        }
        // The address is being transferred. The outcome will be known soon.
        ClaimFailed::Claim(e @ (ClaimError::Withheld | ClaimError::NotOwned)) => {
            BackendError::NotReady(format!("{address}: {e}"))
        }
        ClaimFailed::Claim(e) => BackendError::BadRequest(format!("{address}: {e}")),
    }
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
        for error in [BackendError::Conflict, BackendError::Held, BackendError::BadRequest] {
            let error = error(why());
            assert!(hint_for(&error, true).contains("EXPOSE_IP"));
            assert!(!hint_for(&error, false).contains("EXPOSE_IP"));
        }
    }
}
