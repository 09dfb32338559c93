//! Whether a pod could start here now, and why not.

use weft_proto::api::{Health, Readiness, Reason};

use crate::conditions::refused;
use crate::daemon::App;
use crate::daemon::status::unwritable;
use weft_cluster::leases::{ASKING, Gate, LeaseStats};
use weft_dataplane::wireguard::WireGuardReport;
use weft_host::lock;
use weft_mesh::Refusal;
use weft_proto::settings::EncryptionMode;

impl App {
    pub(crate) fn why_not_joined(&self) -> String {
        not_joined(&self.mesh.refusals(), self.consensus.status().waiting)
    }

    /// A used-up range is no reason: kubelet would leave the pods that run alone, too.
    pub(crate) fn build_readiness(&self) -> Readiness {
        let stats = self.ipam.stats();
        let own = !self.own_addresses().is_empty();
        let data = self.dataplane.status();
        let (mut refusals, mut awaited) = (Vec::new(), Vec::new());
        match self.ipam.gate() {
            Gate::Closed(why) => refusals.push(why),
            Gate::Asking => awaited.push(ASKING.to_owned()),
            Gate::Open if !own => {
                // A member without an address of its own lacks addresses, not a cluster.
                let joined = self.consensus.ledger().member(self.me).is_some();
                let lacks = stats.exhausted.clone().or_else(|| stats.blocked.clone());
                awaited.push(lacks.filter(|_| joined).unwrap_or_else(|| self.why_not_joined()));
            }
            Gate::Open => {}
        }
        if !data.in_sync {
            let why = data.errors.first().cloned();
            awaited.push(why.unwrap_or_else(|| "the data plane is not set up yet".to_owned()));
        }
        let told = self.encrypting.report();
        let cut_off = told.and_then(|told| cut_off(self.config.encryption, &told));
        let connectivity = own && data.in_sync && cut_off.is_none();
        if let Some((why, passes)) = cut_off {
            (if passes { &mut awaited } else { &mut refusals }).push(why);
        }
        refusals.extend(self.misplaced());
        refusals.extend(self.broken(Reason::RunDirRemoved));
        if stats.unwritten.is_none() {
            awaited.extend(self.broken(Reason::RunDirUnwritable));
        }
        readiness(connectivity, refusals, awaited, &stats)
    }

    /// Why nothing new may start here although there are addresses: they are of a cluster
    /// that this machine has left.
    pub(crate) fn misplaced(&self) -> Option<String> {
        self.broken(Reason::ClusterDiffers)
    }

    /// What that condition says, if no pod can start for it.
    fn broken(&self, reason: Reason) -> Option<String> {
        let all = lock(&self.health.conditions);
        let found = all.get(&(reason, "")).filter(|c| c.health == Health::Broken);
        found.map(|c| c.message.clone())
    }
}

/// A refusal of long ago says nothing of now: who refused may be gone.
fn not_joined(refusals: &[Refusal], waiting: Option<String>) -> String {
    if let Some(refusal) = refused(refusals) {
        return format!("{} refused this node: {}", refusal.address, refusal.message);
    }
    waiting.unwrap_or_else(|| "this node is joining the cluster; try again in a moment".to_owned())
}

/// Where nothing may go in the clear, the pods of a node without a key reach no other node, also
/// those that run. Why there is none, and whether that passes by itself.
fn cut_off(mode: EncryptionMode, told: &WireGuardReport) -> Option<(String, bool)> {
    if mode != EncryptionMode::Require || told.key.is_some() {
        return None;
    }
    let why = told.conditions.first().map(|found| (found.message.clone(), false));
    Some(why.unwrap_or_else(|| ("encryption is not set up yet".to_owned(), true)))
}

/// `refusals` are for somebody to end. What is `awaited` comes by itself, and so does room on a
/// disk, mostly: the agent tries again every few seconds.
fn readiness(
    connectivity: bool,
    refusals: Vec<String>,
    awaited: Vec<String>,
    stats: &LeaseStats,
) -> Readiness {
    let mut reasons = refusals;
    reasons.extend(stats.leaving.why().map(str::to_owned));
    let refuses = !reasons.is_empty();
    reasons.extend(awaited);
    reasons.extend(stats.unwritten.as_deref().map(unwritable));
    let ready = reasons.is_empty();
    Readiness { ready, connectivity, passing: !ready && !refuses, reasons }
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, Instant};

    use super::*;
    use weft_cluster::leases::Leaving;
    use weft_dataplane::desired::condition;

    #[test]
    fn a_full_disk_passes_and_a_refusal_does_not() {
        let told = |refusals: &[&str], stats: &LeaseStats| {
            let refusals = refusals.iter().map(ToString::to_string).collect();
            let told = readiness(true, refusals, Vec::new(), stats);
            assert_eq!(told.ready, told.reasons.is_empty());
            (told.ready, told.passing)
        };
        assert_eq!(told(&[], &LeaseStats::default()), (true, false));
        let full = LeaseStats { unwritten: Some("no space".into()), ..LeaseStats::default() };
        assert_eq!(told(&[], &full), (false, true));
        assert_eq!(told(&["a copy"], &full), (false, false));
        let leaving = LeaseStats { leaving: Leaving::Unsettled, ..full };
        assert_eq!(told(&[], &leaving), (false, false));
    }

    #[test]
    fn a_node_that_has_to_encrypt_and_cannot_is_cut_off() {
        let why = condition(Reason::NoEncryption, "no WireGuard".to_owned(), "");
        let unable = WireGuardReport { conditions: vec![why], ..WireGuardReport::default() };
        assert_eq!(
            cut_off(EncryptionMode::Require, &unable),
            Some(("no WireGuard".to_owned(), false))
        );
        assert_eq!(cut_off(EncryptionMode::Prefer, &unable), None, "packets go in the clear");
        let starting = cut_off(EncryptionMode::Require, &WireGuardReport::default());
        assert!(starting.is_some_and(|(_, passes)| passes));
        // Something about one peer, perhaps.
        let able = WireGuardReport { key: Some([1; 32]), ..unable };
        assert_eq!(cut_off(EncryptionMode::Require, &able), None);
    }

    #[test]
    fn who_refused_long_ago_is_no_reason() {
        let refusal = |ago| Refusal {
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
