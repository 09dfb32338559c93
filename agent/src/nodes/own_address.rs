//! The node's own overlay address: a lease like any other, held under Weave's
//! name for it, put on the bridge.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use weft_ipam::leases::ClaimError;
use weft_proto::Family;
use weft_proto::api::{Condition, Health, Reason};
use weft_proto::frame::Frame;
use weft_proto::ledger::{Op, Outcome, Refusal};
use weft_proto::wire::v1;

use crate::api::backend::Backend;
use crate::daemon::App;
use crate::takeover::Record;
use ipnet::IpNet;
use weft_cluster::leases::{BackendError, ClaimFailed, Gate, LeaseFacts, catch_up};
use weft_config::Config;
use weft_mesh::net::PeerNet;

/// How long one try may take.
pub const ONE_TRY: Duration = Duration::from_secs(30);

/// Sees to it that this node has an address of every family of the cluster.
pub(crate) async fn hold(app: Arc<App>) {
    let mut ledgers = app.consensus.subscribe();
    app.wait_admitted().await;
    app.settle_leaving().await;
    loop {
        let ledger = ledgers.borrow_and_update().clone();
        let closed = matches!(app.ipam.gate(), Gate::Closed(_));
        if ledger.member(app.me).is_some() && !app.ipam.is_leaving() && !closed {
            let mut failed = None;
            for family in Family::ALL {
                let wanted = ledger.ranges().iter().any(|r| Family::of_net(r) == family);
                if wanted && let Err(e) = app.hold_family(family).await {
                    failed = Some(e);
                }
            }
            let pause = failed.is_some();
            app.condition(
                Reason::NoOwnAddress,
                failed.map(|e| {
                    Condition::new(
                        Health::Broken,
                        Reason::NoOwnAddress,
                        format!("this node has no overlay address of its own: {e}"),
                        remedy(&e, app.config.expose_ip.is_some()),
                    )
                }),
            );
            if pause {
                tokio::time::sleep(Duration::from_secs(2)).await;
            }
        } else {
            app.condition(Reason::NoOwnAddress, None);
        }
        tokio::select! {
            changed = ledgers.changed() => if changed.is_err() { return },
            () = tokio::time::sleep(Duration::from_secs(if closed { 1 } else { 10 })) => {}
        }
    }
}

/// What helps against the lack of an own address; `chosen`: by `EXPOSE_IP`.
fn remedy(error: &BackendError, chosen: bool) -> &'static str {
    match error {
        BackendError::Exhausted(_) => {
            "widen the range with `agent grow`, or remove dead nodes with `agent rmpeer`"
        }
        BackendError::Conflict(_) | BackendError::Held(_) | BackendError::Bad(_) if chosen => {
            "set EXPOSE_IP to a free address of the pod network, or unset it (in a DaemonSet it \
             counts for every node); then restart the agent"
        }
        BackendError::Internal(_) => {
            "free space on RUN_DIR, or make it writable; weft tries again by itself"
        }
        _ => "see the conditions about quorum and peers; weft tries again by itself",
    }
}

/// The addresses that this node is to have, at most one of each family: `EXPOSE_IP`, or what it had in
/// the network `before`.
pub(crate) fn wanted(config: &Config, before: Option<&Record>) -> Vec<IpAddr> {
    let had = before.map(Record::gateways).unwrap_or_default();
    let all = || config.expose_ip.iter().chain(&had).map(IpNet::addr);
    Family::ALL
        .into_iter()
        .filter_map(|family| all().find(|ip| Family::of(*ip) == family))
        .collect()
}

impl App {
    /// Waits until other nodes have said what they know of this one, or none does.
    pub(crate) async fn wait_admitted(&self) {
        while self.ipam.gate() == Gate::Asking {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    }

    async fn hold_family(&self, family: Family) -> Result<(), BackendError> {
        let key = Self::own_key();
        let facts = LeaseFacts::default();
        let ledger = self.consensus.ledger();
        let owner = |ip: IpAddr| ledger.owner_of(ip).map(|b| b.owner);
        for address in self.own_addresses().into_iter().filter(|a| Family::of(*a) == family) {
            match owner(address) {
                Some(node) if node == self.me => return Ok(()),
                // The block went to another node (this one was evicted): so must the address.
                Some(_) => {
                    tracing::warn!(%address, "own address belongs to another node now; taking another");
                    self.ipam.release_one(&key, address)?;
                }
                None => match self.claim_block(address, ONE_TRY).await? {
                    true => return Ok(()),
                    false => {
                        tracing::warn!(%address, "own address cannot be had back; taking another");
                        self.ipam.release_one(&key, address)?;
                    }
                },
            }
        }
        let wanted = wanted(&self.config, self.before.as_ref());
        if let Some(wanted) = wanted.into_iter().find(|ip| Family::of(*ip) == family) {
            return self.take(&key, wanted, &facts, ONE_TRY).await;
        }
        let (address, existing) = self.ipam.allocate(&key, family, None, &facts, ONE_TRY).await?;
        if !existing {
            tracing::info!(%address, "own overlay address");
        }
        Ok(())
    }

    /// Gets the block of an address that nobody owns; false if the ledger refuses it.
    pub(crate) async fn claim_block(
        &self,
        address: IpAddr,
        patience: Duration,
    ) -> Result<bool, BackendError> {
        let outcome = self.propose_claim(address, patience).await?;
        self.ipam.follow(&self.consensus.ledger());
        Ok(matches!(outcome, Outcome::Granted(_)))
    }

    /// Asks the ledger for the block of an address; what it says.
    async fn propose_claim(
        &self,
        address: IpAddr,
        patience: Duration,
    ) -> Result<Outcome, BackendError> {
        let op = Op::Claim { node: self.me, address };
        let request = self.registry.next_request();
        match self.registry.propose(request, op, patience).await {
            Ok((_, outcome)) => Ok(outcome),
            Err(e) => Err(BackendError::NotReady(format!("cannot claim {address}: {e}"))),
        }
    }

    /// Leases one given address, getting its block first if need be.
    pub(crate) async fn take(
        &self,
        key: &weft_proto::attachment::AttachmentKey,
        address: IpAddr,
        facts: &LeaseFacts,
        patience: Duration,
    ) -> Result<(), BackendError> {
        // Before, no range is known, and every address would be outside.
        self.prime(patience).await?;
        self.ipam.follow(&self.consensus.ledger());
        match self.ipam.claim(key, address, facts) {
            Err(ClaimFailed::Claim(ClaimError::NotOwned)) => {}
            other => return other.map_err(|e| claim_error(address, e)),
        }
        match self.propose_claim(address, patience).await? {
            Outcome::Granted(_) => {}
            Outcome::Refused(Refusal::NotOwner { owner: Some(owner), .. }) => {
                self.ask_for(owner, address, patience).await?;
            }
            Outcome::Refused(refusal @ Refusal::OutOfRange { .. }) => {
                return Err(BackendError::Bad(refusal.to_string()));
            }
            Outcome::Refused(refusal) => return Err(BackendError::Conflict(refusal.to_string())),
            other => {
                return Err(BackendError::Internal(format!("unexpected answer: {other:?}")));
            }
        }
        self.ipam.follow(&self.consensus.ledger());
        self.ipam.claim(key, address, facts).map_err(|e| claim_error(address, e))
    }

    /// Has another node hand over an address.
    pub(crate) async fn ask_for(
        &self,
        owner: weft_proto::id::NodeId,
        address: IpAddr,
        patience: Duration,
    ) -> Result<(), BackendError> {
        let name = self.mesh.view().name_of(owner);
        let not_ready = |why: String| {
            BackendError::NotReady(format!("{address} belongs to node {name}: {why}"))
        };
        let ask = v1::Donate { ipv6: address.is_ipv6(), address: Some(address) };
        let frame = Frame::new(&ask).map_err(|e| BackendError::Internal(e.to_string()))?;
        let answer = self
            .mesh
            .call(owner, frame, patience.min(Duration::from_secs(8)))
            .await
            .map_err(|e| not_ready(e.to_string()))?;
        match answer.decode().map_err(|e| not_ready(e.to_string()))? {
            v1::DonateReply::Given { index, .. } => {
                catch_up(self.registry.as_ref(), index).await.map_err(not_ready)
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
        // It changes hands at this moment: what comes of it will be known soon.
        ClaimFailed::Claim(e @ (ClaimError::Withheld | ClaimError::NotOwned)) => {
            BackendError::NotReady(format!("{address}: {e}"))
        }
        ClaimFailed::Claim(e) => BackendError::Bad(format!("{address}: {e}")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_used_up_range_is_to_be_widened() {
        let why = || "why".to_owned();
        let grows = |error, chosen| remedy(&error, chosen).contains("agent grow");
        assert!(grows(BackendError::Exhausted(why()), false));
        assert!(!grows(BackendError::NotReady(why()), false));
        assert!(!grows(BackendError::Internal(why()), false));
        assert!(remedy(&BackendError::Internal(why()), true).contains("RUN_DIR"));
        for error in [BackendError::Conflict, BackendError::Held, BackendError::Bad] {
            let error = error(why());
            assert!(remedy(&error, true).contains("EXPOSE_IP"));
            assert!(!remedy(&error, false).contains("EXPOSE_IP"));
        }
    }
}
