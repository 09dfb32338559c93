//! Readiness: whether a pod could start on this node now, and if not, why.

use weft_proto::api::{Health, Readiness, Reason};

use crate::conditions::recent_rejection;
use crate::daemon::App;
use crate::daemon::status::run_dir_unwritable_message;
use weft_cluster::leases::{AllocationGate, LeaseStats, VERIFYING_MESSAGE};
use weft_dataplane::wireguard::WireGuardReport;
use weft_host::lock;
use weft_mesh::PeerRejection;
use weft_proto::settings::EncryptionMode;

impl App {
    pub(crate) fn why_not_joined(&self) -> String {
        not_joined(&self.mesh.rejections(), self.consensus.status().waiting)
    }

    /// Computes this node's readiness. An exhausted range does not make the node unready: kubelet
    /// would not act on the running pods either.
    pub(crate) fn build_readiness(&self) -> Readiness {
        let stats = self.ipam.stats();
        let has_address = !self.own_addresses().is_empty();
        let data = self.dataplane.status();
        let (mut blockers, mut pending) = (Vec::new(), Vec::new());
        match self.ipam.gate() {
            AllocationGate::Closed(why) => blockers.push(why),
            AllocationGate::Verifying => pending.push(VERIFYING_MESSAGE.to_owned()),
            AllocationGate::Open if !has_address => {
                // A member without its own overlay address has joined; it is short of addresses.
                let joined = self.consensus.ledger().member(self.me).is_some();
                let shortage = stats.exhausted.clone().or_else(|| stats.blocked.clone());
                pending.push(shortage.filter(|_| joined).unwrap_or_else(|| self.why_not_joined()));
            }
            AllocationGate::Open => {}
        }
        if !data.in_sync {
            let why = data.errors.first().cloned();
            pending.push(why.unwrap_or_else(|| "the data plane is not set up yet".to_owned()));
        }
        let report = self.encryption.report();
        let cut_off = report.and_then(|report| encryption_blocker(self.config.encryption, &report));
        let connectivity = has_address && data.in_sync && cut_off.is_none();
        if let Some((why, transient)) = cut_off {
            (if transient { &mut pending } else { &mut blockers }).push(why);
        }
        blockers.extend(self.cluster_mismatch());
        blockers.extend(self.broken_message(Reason::RunDirRemoved));
        if stats.write_error.is_none() {
            pending.extend(self.broken_message(Reason::RunDirUnwritable));
        }
        readiness(connectivity, blockers, pending, &stats)
    }

    /// Returns why no new pod may start although addresses are free: they belong to a cluster that
    /// this machine has left.
    pub(crate) fn cluster_mismatch(&self) -> Option<String> {
        self.broken_message(Reason::ClusterDiffers)
    }

    /// Returns the message of the condition with `reason` if it is BROKEN, which stops new pods.
    fn broken_message(&self, reason: Reason) -> Option<String> {
        let all = lock(&self.health.conditions);
        let found = all.get(&(reason, "")).filter(|c| c.health == Health::Broken);
        found.map(|c| c.message.clone())
    }
}

/// Explains why this node has not joined. Old rejections are ignored: that peer may be gone.
fn not_joined(rejections: &[PeerRejection], waiting: Option<String>) -> String {
    if let Some(rejection) = recent_rejection(rejections) {
        return format!("{} refused this node: {}", rejection.address, rejection.message);
    }
    waiting.unwrap_or_else(|| "this node is joining the cluster; try again in a moment".to_owned())
}

/// Returns why this node has no WireGuard key although encryption is required, and whether the
/// cause is transient. Without a key, even running pods reach no other node.
fn encryption_blocker(mode: EncryptionMode, report: &WireGuardReport) -> Option<(String, bool)> {
    if mode != EncryptionMode::Require || report.key.is_some() {
        return None;
    }
    let why = report.conditions.first().map(|found| (found.message.clone(), false));
    Some(why.unwrap_or_else(|| ("encryption is not set up yet".to_owned(), true)))
}

/// Builds the readiness report. `blockers` need an operator. `pending` reasons are transient, and
/// so, usually, is a full disk: the agent retries every few seconds.
fn readiness(
    connectivity: bool,
    blockers: Vec<String>,
    pending: Vec<String>,
    stats: &LeaseStats,
) -> Readiness {
    let mut reasons = blockers;
    reasons.extend(stats.leaving.why().map(str::to_owned));
    let blocked = !reasons.is_empty();
    reasons.extend(pending);
    reasons.extend(stats.write_error.as_deref().map(run_dir_unwritable_message));
    let ready = reasons.is_empty();
    Readiness { ready, connectivity, transient: !ready && !blocked, reasons }
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, Instant};

    use super::*;
    use weft_cluster::leases::Leaving;
    use weft_dataplane::desired::condition;

    #[test]
    fn a_full_disk_is_transient_and_a_blocker_is_not() {
        let check = |blockers: &[&str], stats: &LeaseStats| {
            let blockers = blockers.iter().map(ToString::to_string).collect();
            let check = readiness(true, blockers, Vec::new(), stats);
            assert_eq!(check.ready, check.reasons.is_empty());
            (check.ready, check.transient)
        };
        assert_eq!(check(&[], &LeaseStats::default()), (true, false));
        let full = LeaseStats { write_error: Some("no space".into()), ..LeaseStats::default() };
        assert_eq!(check(&[], &full), (false, true));
        assert_eq!(check(&["a copy"], &full), (false, false));
        let leaving = LeaseStats { leaving: Leaving::Unsettled, ..full };
        assert_eq!(check(&[], &leaving), (false, false));
    }

    #[test]
    fn a_node_that_has_to_encrypt_and_cannot_is_cut_off() {
        let why = condition(Reason::NoEncryption, "no WireGuard".to_owned(), "");
        let unable = WireGuardReport { conditions: vec![why], ..WireGuardReport::default() };
        assert_eq!(
            encryption_blocker(EncryptionMode::Require, &unable),
            Some(("no WireGuard".to_owned(), false))
        );
        assert_eq!(
            encryption_blocker(EncryptionMode::Prefer, &unable),
            None,
            "packets go in the clear"
        );
        let starting = encryption_blocker(EncryptionMode::Require, &WireGuardReport::default());
        assert!(starting.is_some_and(|(_, transient)| transient));
        // The condition may concern just one peer.
        let able = WireGuardReport { key: Some([1; 32]), ..unable };
        assert_eq!(encryption_blocker(EncryptionMode::Require, &able), None);
    }

    #[test]
    fn an_old_rejection_is_not_given_as_the_reason() {
        let refusal = |ago| PeerRejection {
            address: "192.0.2.9:6783".parse().unwrap(),
            by_us: false,
            code: 1,
            reason: "range",
            message: "IPALLOC_RANGE differs".into(),
            count: 1,
            last: Instant::now() - Duration::from_secs(ago),
            node: None,
            name: String::new(),
            keyless: false,
        };
        let why = |ago| not_joined(&[refusal(ago)], Some("no peer answers".into()));
        assert_eq!(why(1), "192.0.2.9:6783 refused this node: IPALLOC_RANGE differs");
        assert_eq!(why(600), "no peer answers");
    }
}
