//! Refills the address pool from the ledger or, failing that, from other nodes.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use rand::seq::SliceRandom;
use tokio::time::Instant;
use weft_proto::Family;
use weft_proto::frame::Frame;
use weft_proto::id::{NodeId, RequestId};
use weft_proto::ledger::{Op, Outcome, Rejection};
use weft_proto::wire::v1::{self, DonateRefusal};

use super::supply::{Donor, PoolState, Refill, plan_refill, rank_donors};
use super::{
    AllocationGate, IpamService, LedgerClient, RefillFailure, UNRECORDED_MESSAGE,
    VERIFYING_MESSAGE, now_ms,
};
use crate::leases::BackendError;
use weft_host::text::join_first;
use weft_host::{aligned_timer, lock};
use weft_mesh::net::{MeshView, PeerNet};

/// Minimum interval between log lines about address exhaustion.
const EXHAUSTION_LOG_INTERVAL: Duration = Duration::from_secs(60);
/// Maximum number of nodes asked for addresses before a request fails as exhausted.
const MAX_DONORS: usize = 32;
/// Timeout for a proposal. It is longer than it takes to replace an unresponsive leader.
const PROPOSE_TIMEOUT: Duration = Duration::from_secs(8);
const DONATE_TIMEOUT: Duration = Duration::from_secs(6);
/// Total timeout for asking other nodes to donate addresses during one refill of the pool, so that
/// a waiting request gets the result in time.
const DONATION_ROUND_TIMEOUT: Duration = Duration::from_secs(12);
/// Initial backoff after a failure to acquire a spare block before the address pool runs out. It
/// doubles with each attempt.
const MIN_PREFETCH_BACKOFF: Duration = Duration::from_secs(5);
const MAX_PREFETCH_BACKOFF: Duration = Duration::from_secs(60);
/// Delay after a proposal that could not be committed, while requests are waiting.
const PROPOSAL_RETRY_DELAY: Duration = Duration::from_millis(300);
/// Maximum number of passes over the donors (nodes that are asked for spare addresses) while
/// addresses are moving between nodes.
const MAX_DONOR_PASSES: u32 = 4;
/// Initial backoff between passes over the nodes that are asked for spare addresses. It doubles
/// with each pass.
const DONOR_PASS_BACKOFF: Duration = Duration::from_millis(50);
/// Maximum number of nodes listed in an error. The rest are only counted, because the remedy comes
/// last and Events are truncated.
const MAX_LISTED_NODES: usize = 5;
/// Interval between checks whether the address pool needs a refill, if nothing triggers one sooner.
const POOL_POLL_INTERVAL: Duration = Duration::from_secs(2);

/// The task that refills the address pool of an [`IpamService`].
pub struct Supplier {
    service: Arc<IpamService>,
    client: Arc<dyn LedgerClient>,
    net: Arc<dyn PeerNet>,
    /// Nodes that did not respond to the last donation request.
    unresponsive: Mutex<BTreeSet<NodeId>>,
}

impl std::fmt::Debug for Supplier {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Supplier").finish_non_exhaustive()
    }
}

impl Supplier {
    /// Creates the task that refills the address pool of `service`.
    pub fn new(
        service: Arc<IpamService>,
        client: Arc<dyn LedgerClient>,
        net: Arc<dyn PeerNet>,
    ) -> Self {
        Self { service, client, net, unresponsive: Mutex::default() }
    }

    /// Keeps the address pool filled for the lifetime of the agent. The address families are
    /// refilled independently.
    pub async fn run(self) {
        tokio::join!(self.supply(Family::V4), self.supply(Family::V6));
    }

    async fn supply(&self, family: Family) {
        let mut pending = None;
        let mut next_prefetch = Instant::now();
        let mut backoff = MIN_PREFETCH_BACKOFF;
        loop {
            match self.next_action(family) {
                Refill::Now => self.refill_now(family, &mut pending).await,
                Refill::Prefetch if Instant::now() >= next_prefetch => {
                    match self.acquire(family, &mut pending).await {
                        Ok(true) => backoff = MIN_PREFETCH_BACKOFF,
                        failed => {
                            tracing::debug!(?failed, "no spare block");
                            next_prefetch = Instant::now() + backoff;
                            backoff = (backoff * 2).min(MAX_PREFETCH_BACKOFF);
                        }
                    }
                }
                Refill::Prefetch | Refill::Nothing => {
                    let need = self.service.refill_needed[family as usize].notified();
                    let poll_at = aligned_timer::next_within(POOL_POLL_INTERVAL);
                    let _ = tokio::time::timeout_at(poll_at.into(), need).await;
                }
            }
        }
    }

    fn next_action(&self, family: Family) -> Refill {
        let ledger = self.client.ledger();
        if self.service.is_leaving() || ledger.member(self.net.me()).is_none() {
            // This node is not (yet) a member. Report that to the waiting requests, and wait.
            self.set_blocked(
                family,
                "this node is not a member of the cluster yet; `agent status` says why",
            );
            return Refill::Nothing;
        }
        if self.service.gate() != AllocationGate::Open {
            self.set_blocked(family, VERIFYING_MESSAGE);
            return Refill::Nothing;
        }
        let mut ranges = ledger.ranges().iter();
        let Some(range) = ranges.find(|range| Family::of_net(range) == family) else {
            return Refill::Nothing;
        };
        // Right after startup, the lease table may not reflect the owned blocks yet.
        if self.service.synced_position() < ledger.head().index {
            self.service.sync_with_ledger(&ledger);
        }
        if self.service.has_unrecorded(family) {
            self.set_blocked(family, UNRECORDED_MESSAGE);
            return Refill::Nothing;
        }
        let host_bits = range.max_prefix_len() - weft_ipam::block_prefix_len(range);
        let block_size = 1u64.checked_shl(u32::from(host_bits)).unwrap_or(u64::MAX);
        let pool = {
            let state = self.service.lock();
            PoolState {
                waiting: state.families[family as usize].pending_count(),
                free: state.table.free_count(family),
                cooled: state.table.cooled_count(family, now_ms()),
                block_size,
            }
        };
        // Evaluated lazily, because they may scan all blocks.
        let has_more = || ledger.can_acquire(self.net.me(), family);
        let has_room = || {
            let ranges = ledger.ranges().iter().filter(|range| Family::of_net(range) == family);
            let usable = ranges.map(weft_ipam::usable_count).fold(0, u128::saturating_add);
            ledger.unowned(family) >= usable / 2
        };
        plan_refill(pool, has_more, has_room)
    }

    fn set_blocked(&self, family: Family, why: &str) {
        let mut state = self.service.lock();
        let queue = &mut state.families[family as usize];
        if !queue.waiting.is_empty() {
            queue.blocked = Some(why.to_owned());
        }
    }

    /// Acquires one block from the ledger. Returns `Ok(false)` if the ledger has none.
    ///
    /// A request without a response may have been granted, or may still be. It is retried with the
    /// same ID, so that a long quorum outage does not yield one block per attempt. The rejection of
    /// such an old request says nothing about the present.
    async fn acquire(
        &self,
        family: Family,
        pending: &mut Option<RequestId>,
    ) -> Result<bool, String> {
        loop {
            let op = Op::Acquire { node: self.net.me(), ipv6: family.is_ipv6(), count: 1 };
            let is_retry = pending.is_some();
            let request = *pending.get_or_insert_with(|| self.client.next_request());
            let (_, outcome) = self.client.propose(request, op, PROPOSE_TIMEOUT).await?;
            *pending = None;
            return match outcome {
                Outcome::Granted(blocks) => {
                    for block in &blocks {
                        tracing::info!(block = %block.prefix, epoch = block.epoch, "block acquired");
                    }
                    self.service.sync_with_ledger(&self.client.ledger());
                    Ok(true)
                }
                Outcome::Rejected(_) if is_retry => continue,
                Outcome::Rejected(Rejection::Exhausted { .. }) => Ok(false),
                Outcome::Rejected(refusal) => Err(refusal.to_string()),
                other => Err(format!("unexpected response from the ledger: {other:?}")),
            };
        }
    }

    /// Refills the pool for waiting requests: first from the ledger, then from other nodes.
    async fn refill_now(&self, family: Family, pending: &mut Option<RequestId>) {
        let round = {
            let mut state = self.service.lock();
            let queue = &mut state.families[family as usize];
            queue.rounds += 1;
            queue.rounds
        };
        let error = match self.acquire(family, pending).await {
            Ok(true) => return,
            Ok(false) => match self.request_until_conclusive(family, pending).await {
                Ok(()) => return,
                Err(why) => BackendError::Exhausted(why),
            },
            Err(why) => {
                // The proposal was not committed. Keep retrying while requests are waiting.
                self.set_blocked(family, &why);
                tokio::time::sleep(PROPOSAL_RETRY_DELAY).await;
                return;
            }
        };
        {
            let mut state = self.service.lock();
            if state.table.free_count(family) > 0 {
                return;
            }
            let queue = &mut state.families[family as usize];
            // A single waiting pod causes several failures per second.
            if queue.log_limiter.take(EXHAUSTION_LOG_INTERVAL, 1, Instant::now().into_std()).is_ok()
            {
                tracing::warn!("{error}");
            }
            queue.failure = Some(RefillFailure { round, at: Instant::now(), error });
        }
        self.service.changed.notify_waiters();
    }

    /// Requests addresses from other nodes until one donates or it is certain that none can.
    ///
    /// Each node in turn may truthfully report that it has nothing while the last addresses are
    /// moving between them. So a pass is inconclusive if the ledger changed during it, or if
    /// requests were waiting on a donor.
    async fn request_until_conclusive(
        &self,
        family: Family,
        pending: &mut Option<RequestId>,
    ) -> Result<(), String> {
        let deadline = Instant::now() + DONATION_ROUND_TIMEOUT;
        let mut backoff = DONOR_PASS_BACKOFF;
        for _ in 1..MAX_DONOR_PASSES {
            let before = self.client.ledger().head().index;
            match self.request_from_donors(family, deadline).await {
                Ok(()) => return Ok(()),
                Err((why, waiting)) => {
                    let moved = self.client.ledger().head().index != before;
                    if !moved && !waiting {
                        return Err(why);
                    }
                }
            }
            if self.service.lock().table.free_count(family) > 0 {
                return Ok(());
            }
            if Instant::now() + backoff >= deadline {
                break;
            }
            tokio::time::sleep(backoff).await;
            backoff *= 2;
        }
        // Blocks may have been returned to the ledger in the meantime.
        if self.acquire(family, pending).await == Ok(true) {
            return Ok(());
        }
        self.request_from_donors(family, deadline).await.map_err(|(why, _)| why)
    }

    /// Asks the donors (nodes that may have spare addresses) for addresses, in a single pass. On
    /// failure, returns the reason, and whether a donor declined because its own pods are waiting
    /// for addresses.
    async fn request_from_donors(
        &self,
        family: Family,
        deadline: Instant,
    ) -> Result<(), (String, bool)> {
        let view = self.net.view();
        let me = self.net.me();
        let ledger = self.client.ledger();
        let owners = ledger
            .blocks()
            .filter(|b| Family::of_net(&b.prefix) == family && b.owner != me)
            .map(|b| b.owner)
            .collect::<BTreeSet<_>>();
        let unresponsive = {
            let mut unresponsive = lock(&self.unresponsive);
            // A node that was dead may respond once it restarts.
            unresponsive.retain(|n| view.is_alive(*n));
            unresponsive.clone()
        };
        let mut candidates: Vec<Donor> = owners
            .iter()
            .filter(|n| view.is_alive(**n))
            .filter_map(|n| {
                let record = &view.members.get(n)?.record;
                let free = match family {
                    Family::V4 => record.free4,
                    Family::V6 => record.free6,
                };
                Some(Donor { node: *n, free, unresponsive: unresponsive.contains(n) })
            })
            .collect();
        if candidates.len() > MAX_DONORS {
            // Shuffle, so that not all nodes query the same few when no node has free addresses.
            candidates.shuffle(&mut weft_host::machine::rng());
        }
        let (mut reasons, mut waiting) = (Vec::new(), false);
        for donor in rank_donors(candidates, MAX_DONORS) {
            if Instant::now() >= deadline {
                reasons.push("timed out before the remaining nodes were asked".to_owned());
                break;
            }
            let reason = match self.request_donation(donor.node, family).await {
                Ok(v1::DonateReply::Given { prefix, .. }) => {
                    tracing::info!(%prefix, from = %view.name_of(donor.node), "received addresses from another node");
                    self.service.sync_with_ledger(&self.client.ledger());
                    return Ok(());
                }
                Ok(v1::DonateReply::Nothing { why }) => {
                    waiting |= why == DonateRefusal::PodsWaiting;
                    why.to_string()
                }
                Err(error) => error,
            };
            reasons.push(format!("{}: {reason}", view.name_of(donor.node)));
        }
        Err((self.exhaustion_message(family, &view, &owners, &reasons), waiting))
    }

    /// Returns the reply of `node`. If it gives addresses, first waits until the local ledger has that change.
    async fn request_donation(
        &self,
        node: NodeId,
        family: Family,
    ) -> Result<v1::DonateReply, String> {
        let request = Frame::new(&v1::Donate { ipv6: family.is_ipv6(), address: None })
            .map_err(|e| e.to_string())?;
        let response = self.net.call(node, request, DONATE_TIMEOUT).await;
        if response.is_err() {
            lock(&self.unresponsive).insert(node);
        } else {
            lock(&self.unresponsive).remove(&node);
        }
        let response = response.map_err(|e| e.to_string())?;
        let reply = response.decode::<v1::DonateReply>().map_err(|e| e.to_string())?;
        if let v1::DonateReply::Given { index, .. } = reply {
            super::catch_up(self.client.as_ref(), index).await?;
        }
        Ok(reply)
    }

    fn exhaustion_message(
        &self,
        family: Family,
        view: &MeshView,
        owners: &BTreeSet<NodeId>,
        reasons: &[String],
    ) -> String {
        let ledger = self.client.ledger();
        let ranges: Vec<String> = ledger
            .ranges()
            .iter()
            .filter(|r| Family::of_net(r) == family)
            .map(ToString::to_string)
            .collect();
        let mut text = format!("no address is left in {}: every block is owned", ranges.join(","));
        if !reasons.is_empty() {
            let listed = join_first(reasons.iter(), MAX_LISTED_NODES);
            text.push_str(&format!(", and no other node can spare any ({listed})"));
        }
        let dead: Vec<String> =
            owners.iter().filter(|n| !view.is_alive(**n)).map(|n| view.name_of(*n)).collect();
        if !dead.is_empty() {
            text.push_str(&format!(
                "; unreachable owners: {} (if one is permanently gone, `agent rmpeer NAME` \
                 releases its addresses)",
                join_first(dead.iter(), MAX_LISTED_NODES)
            ));
        }
        let quarantined = ledger.quarantined(family);
        if quarantined > 0 {
            text.push_str(&format!("; {quarantined} addresses of removed nodes are in quarantine"));
        }
        text.push_str("; delete pods, or widen the range with `agent grow`");
        text
    }
}
