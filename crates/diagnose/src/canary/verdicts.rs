//! Decides from the outcomes of consecutive rounds which checks fail, and which to trace. Performs no
//! I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};
use weft_host::debug_log;
use weft_proto::api::canary::{
    Attempts, CanaryCheck, CanaryResult, CheckState, LossLocation, PodPath,
};

use super::explain::{Evidence, Finding};
use super::loss::{Flow, LossWindow, MIN_FLOWS};

/// Number of flows that a check opens in a round while all are answered.
pub(super) const IDLE_FLOWS: usize = 2;
/// The same after some were lost.
const SUSPECT_FLOWS: usize = 6;
/// Number of consecutive rounds in which a check must lose all its flows.
const MIN_LOST_ROUNDS: u32 = 3;
/// Number of consecutive rounds without a result after which a failure is no longer reported.
const MAX_INCONCLUSIVE_ROUNDS: u32 = 3;
/// How long a check that has never passed must fail. The routes or the tunnel may still be missing.
const STARTUP_GRACE_PERIOD: Duration = Duration::from_secs(10);
/// The same for the Service, because kube-proxy may start later than the agent.
const SERVICE_GRACE_PERIOD: Duration = Duration::from_secs(30);
/// How long a loss must last that the cluster or the host often ends by itself: the DNS pods are being
/// replaced, or DHCP renews a route.
const RECOVERY_GRACE_PERIOD: Duration = Duration::from_secs(10);
/// The same for DNS that has never answered. Its pods can start only after the agent.
const DNS_GRACE_PERIOD: Duration = Duration::from_secs(20);
/// Minimum age at which a failure is traced again, if this host has changed since.
const MIN_TRACE_INTERVAL: Duration = Duration::from_secs(10);
/// Age at which a failure is traced again in any case.
const MAX_TRACE_INTERVAL: Duration = Duration::from_secs(300);
/// The longest pause between the probes of a target that does not answer the host either.
const MAX_UNTESTABLE_BACKOFF: Duration = Duration::from_secs(300);

/// The outcome of a check in one round.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Outcome {
    Answered,
    /// No flow was answered, although the target was able to answer.
    Lost,
    /// The host's own packets to the target are lost too: a firewall between the nodes closes the port, the
    /// peer is silent, or `DataPath` reports the tunnel. This is a failure only if a trace finds where a node
    /// loses the probe.
    HostAlsoFails,
    /// The target may have been unable to answer.
    Inconclusive,
}

/// What the flows of a check have shown in one round.
#[derive(Debug, Clone)]
pub(super) struct Measurement {
    pub outcome: Outcome,
    /// The first attempts, unless some were lost and the target may have been unable to answer.
    pub flows: Vec<Flow>,
}

impl From<Outcome> for Measurement {
    fn from(outcome: Outcome) -> Self {
        Self { outcome, flows: Vec::new() }
    }
}

#[derive(Debug, Clone)]
pub(super) struct Sample {
    pub check: CanaryCheck,
    /// The session of the peer's agent, or 0 if the check has no peer.
    pub session: u64,
    pub measurement: Measurement,
    /// Why all flows are lost, if that is known without a trace.
    pub cause: Option<LossLocation>,
}

#[derive(Debug, Clone)]
struct Trace {
    /// The check whose packet was traced. The checks that failed with it share its trace.
    traced_check: CanaryCheck,
    finding: Finding,
    at: Instant,
}

#[derive(Debug, Clone)]
struct History {
    session: u64,
    has_passed: bool,
    outcome: Outcome,
    /// When the current series of lost rounds began, and its length.
    losses: Option<(Instant, u32)>,
    inconclusive_rounds: u32,
    trace: Option<Trace>,
    /// When the last outcome was recorded.
    recorded_at: Option<Instant>,
    /// The last [`Sample::cause`] of a loss.
    cause: Option<LossLocation>,
    window: LossWindow,
}

impl History {
    fn new(Sample { session, measurement, .. }: &Sample) -> Self {
        Self {
            session: *session,
            has_passed: false,
            outcome: measurement.outcome,
            losses: None,
            inconclusive_rounds: 0,
            trace: None,
            recorded_at: None,
            cause: None,
            window: LossWindow::default(),
        }
    }

    fn state(&self) -> CheckState {
        match (self.outcome, self.trace.as_ref().map(|trace| trace.finding.evidence)) {
            (_, None) if self.window.is_lossy() => CheckState::Lossy,
            (Outcome::Answered, _) => CheckState::Verified,
            (Outcome::Lost, None) => CheckState::Retrying,
            (Outcome::Lost, Some(_)) | (_, Some(Evidence::Node | Evidence::Rule)) => {
                CheckState::Failing
            }
            _ => CheckState::Untested,
        }
    }

    fn is_confirming(&self) -> bool {
        self.losses.is_some() && self.trace.is_none()
    }

    /// Records why all flows are lost. Earlier partial loss then no longer matters.
    fn set_trace(&mut self, trace: Trace) {
        self.trace = Some(trace);
        self.window = LossWindow::default();
    }

    /// Returns true if a loss of this check has a grace period although the check has passed.
    fn may_recover(&self, check: &CanaryCheck) -> bool {
        check.path == PodPath::Dns || self.cause.is_some()
    }

    fn attempts(&self, check: &CanaryCheck) -> Option<Attempts> {
        if self.state() != CheckState::Failing {
            return self.window.attempts();
        }
        let (_, rounds) = self.losses.filter(|_| counts_attempts(check.path))?;
        Some(Attempts { sent: rounds, lost: rounds, rtt_us: None })
    }

    /// Returns when the next probe is due, if a trace has confirmed that the target cannot be tested. Each
    /// pause is as long as the losses have lasted, so the pauses double.
    fn backoff_end(&self) -> Option<Instant> {
        let is_untestable = self.state() == CheckState::Untested && self.trace.is_some();
        let ((since, _), last) = self.losses.zip(self.recorded_at).filter(|_| is_untestable)?;
        Some(last + MAX_UNTESTABLE_BACKOFF.min(last - since))
    }

    fn record(&mut self, outcome: Outcome, now: Instant) {
        self.recorded_at = Some(now);
        let is_failing = self.state() == CheckState::Failing;
        let is_lost = matches!(outcome, Outcome::Lost | Outcome::HostAlsoFails);
        self.inconclusive_rounds = if is_failing && outcome == Outcome::Inconclusive {
            self.inconclusive_rounds + 1
        } else {
            0
        };
        if (1..MAX_INCONCLUSIVE_ROUNDS).contains(&self.inconclusive_rounds) {
            return;
        }
        if !is_lost || outcome != self.outcome && !is_failing {
            self.losses = None;
            self.trace = None;
        }
        if is_lost {
            let (_, count) = self.losses.get_or_insert((now, 0));
            *count = count.saturating_add(1);
        }
        self.has_passed |= outcome == Outcome::Answered;
        self.outcome = outcome;
    }
}

/// Returns false for the paths whose probes get no reply, are sent by the peer, or measure loss themselves.
fn counts_attempts(path: PodPath) -> bool {
    ![PodPath::FromNode, PodPath::Offload, PodPath::DefaultRoute, PodPath::VirtualIp]
        .contains(&path)
}

#[derive(Debug, Default)]
pub(super) struct Verdicts {
    checks: BTreeMap<CanaryCheck, History>,
    /// The checks that the current round skips. They keep their results.
    deferred: BTreeSet<CanaryCheck>,
    host_changed_at: Option<Instant>,
    /// Whether one lost round is a failure.
    is_single_round: bool,
    /// The checks whose loss rate a single round measures.
    rated: BTreeSet<CanaryCheck>,
}

impl Verdicts {
    /// `known` has earlier results. The round measures a loss rate where NAT chooses among endpoints or ports,
    /// but not on a closed port, whose firewall might ban this node.
    pub(super) fn for_single_round(known: &[CanaryResult]) -> Self {
        let is_rated = |result: &&CanaryResult| {
            [PodPath::Service, PodPath::Dns, PodPath::Egress].contains(&result.check.path)
                && [CheckState::Verified, CheckState::Lossy].contains(&result.state)
        };
        let rated = known.iter().filter(is_rated).map(|result| result.check.clone()).collect();
        Self { is_single_round: true, rated, ..Self::default() }
    }

    /// Returns how many flows a check opens in the next round.
    pub(super) fn flow_count(&self, check: &CanaryCheck) -> usize {
        match self.checks.get(check).filter(|_| counts_attempts(check.path)) {
            None if self.rated.contains(check) => MIN_FLOWS,
            Some(history) if history.window.is_suspect() => SUSPECT_FLOWS,
            Some(history) if history.outcome == Outcome::Answered => IDLE_FLOWS,
            _ => 1,
        }
    }

    /// Returns a check's recent first attempts.
    pub(super) fn window(&self, check: &CanaryCheck) -> Option<&LossWindow> {
        self.checks.get(check).map(|history| &history.window)
    }

    /// Decides which of a round's checks are skipped, because their backoff has not ended. Each comes with
    /// its [`Sample::session`]. Only `egress` has a backoff, because other machines' firewalls see its probes.
    pub(super) fn defer_untestable<'a>(
        &mut self,
        planned: impl Iterator<Item = (&'a CanaryCheck, u64)>,
        now: Instant,
    ) {
        let is_in_backoff = |(check, session): &(&CanaryCheck, u64)| {
            let history = self.checks.get(check).filter(|it| it.session == *session);
            check.path == PodPath::Egress && history.and_then(History::backoff_end) > Some(now)
        };
        self.deferred = planned.filter(is_in_backoff).map(|(check, _)| check.clone()).collect();
    }

    pub(super) fn is_deferred(&self, check: &CanaryCheck) -> bool {
        self.deferred.contains(check)
    }

    /// Records a round, and forgets the checks that were not part of it, unless they are deferred or failing.
    pub(super) fn record(&mut self, samples: impl IntoIterator<Item = Sample>, now: Instant) {
        let mut previous = std::mem::take(&mut self.checks);
        self.checks.extend(self.deferred.iter().filter_map(|check| previous.remove_entry(check)));
        for sample in samples {
            let history = previous.remove(&sample.check).filter(|it| it.session == sample.session);
            let mut history = history.unwrap_or_else(|| History::new(&sample));
            let previous_outcome = history.outcome;
            let Measurement { outcome, mut flows } = sample.measurement;
            history.record(outcome, now);
            flows.retain(|_| outcome == Outcome::Answered && counts_attempts(sample.check.path));
            history.window.record(flows, self.is_single_round, now);
            self.record_cause(&sample.check, &mut history, sample.cause, now);
            if history.outcome != previous_outcome {
                tracing::debug!(
                    check = %sample.check,
                    peer = sample.check.peer,
                    from = ?previous_outcome,
                    to = ?history.outcome,
                    "the outcome of a canary check changed"
                );
            }
            self.checks.insert(sample.check, history);
        }
        previous.values_mut().for_each(|history| history.record(Outcome::Inconclusive, now));
        self.checks
            .extend(previous.into_iter().filter(|(_, it)| it.state() == CheckState::Failing));
    }

    /// Lets a known cause take the place of a trace.
    fn record_cause(
        &self,
        check: &CanaryCheck,
        history: &mut History,
        cause: Option<LossLocation>,
        now: Instant,
    ) {
        if std::mem::replace(&mut history.cause, cause.clone()).is_some()
            && history.outcome == Outcome::Lost
        {
            history.trace = None;
        }
        if let Some(location) = cause
            && (history.state() == CheckState::Failing || self.needs_trace(check, history, now))
        {
            let finding = Finding { evidence: Evidence::Node, location };
            history.set_trace(Trace { traced_check: check.clone(), finding, at: now });
        }
    }

    pub(super) fn record_host_change(&mut self, now: Instant) {
        self.host_changed_at = Some(now);
    }

    pub(super) fn has_host_changed_since(&self, time: Instant) -> bool {
        self.host_changed_at > Some(time)
    }

    /// Returns true if a check with this peer fails, or is losing its flows and has no verdict yet.
    pub(super) fn is_losing(&self, peer: &str) -> bool {
        let of_peer = self.checks.iter().filter(|(check, _)| check.peer.as_deref() == Some(peer));
        of_peer.map(|(_, it)| it).any(|it| it.is_confirming() || it.state() == CheckState::Failing)
    }

    fn needs_trace(&self, check: &CanaryCheck, history: &History, now: Instant) -> bool {
        let Some((since, count)) = history.losses.filter(|_| history.inconclusive_rounds == 0)
        else {
            return false;
        };
        let Some(Trace { traced_check, at, .. }) = &history.trace else {
            let grace_period = match check.path {
                PodPath::Dns if !history.has_passed => DNS_GRACE_PERIOD,
                _ if history.may_recover(check) => RECOVERY_GRACE_PERIOD,
                _ if history.has_passed => Duration::ZERO,
                PodPath::Service => SERVICE_GRACE_PERIOD,
                _ => STARTUP_GRACE_PERIOD,
            };
            return self.is_single_round || count >= MIN_LOST_ROUNDS && now >= since + grace_period;
        };
        let is_failing = |history: &History| history.state() == CheckState::Failing;
        let has_changed = self.has_host_changed_since(*at);
        if !is_failing(history) {
            return has_changed && now >= *at + MAX_TRACE_INTERVAL && !self.is_deferred(check);
        }
        let max_age = if has_changed { MIN_TRACE_INTERVAL } else { MAX_TRACE_INTERVAL };
        now >= *at + max_age || !self.checks.get(traced_check).is_some_and(is_failing)
    }

    /// Returns the checks that need a trace and can share that of the first one.
    pub(super) fn due_for_trace(&self, now: Instant) -> Vec<CanaryCheck> {
        let due = self.checks.iter().filter(|(check, it)| self.needs_trace(check, it, now));
        // With `HostAlsoFails`, the trace decides the verdict, so only the checks of one tunnel share it.
        let group = |(check, history): (&CanaryCheck, &History)| {
            let target =
                (check.peer.clone(), (check.path == PodPath::Egress).then(|| check.labels()));
            (history.outcome == Outcome::HostAlsoFails).then_some(target)
        };
        let first = due.clone().map(group).min();
        due.filter(|it| Some(group(*it)) == first).map(|(check, _)| check.clone()).collect()
    }

    /// Records what the trace of the first of these checks has found.
    pub(super) fn record_trace(&mut self, checks: &[CanaryCheck], finding: Finding, at: Instant) {
        tracing::debug!(
            checks = %debug_log::list(checks),
            location = finding.location.message,
            "the canary traced a loss"
        );
        let Some(traced_check) = checks.first().cloned() else { return };
        let trace = Trace { traced_check, finding, at };
        for (_, history) in self.checks.iter_mut().filter(|(check, _)| checks.contains(check)) {
            history.set_trace(trace.clone());
        }
    }

    /// Records that a check got a reply while it was traced.
    pub(super) fn record_reply(&mut self, check: &CanaryCheck, now: Instant) {
        if let Some(history) = self.checks.get_mut(check) {
            history.record(Outcome::Answered, now);
        }
    }

    /// Returns true if a check is losing its flows, and the next rounds can give the verdict.
    pub(super) fn is_confirming(&self) -> bool {
        self.checks.iter().any(|(check, it)| it.is_confirming() && !it.may_recover(check))
    }

    /// Returns true if a check fails, or has recently lost a flow.
    pub(super) fn has_losses(&self) -> bool {
        let has_losses = |it: &History| it.is_confirming() || it.window.is_suspect();
        self.checks.values().any(|it| it.state() == CheckState::Failing || has_losses(it))
    }

    pub(super) fn results(&self) -> Vec<CanaryResult> {
        let result = |(check, history): (&CanaryCheck, &History)| {
            let state = history.state();
            let trace = history
                .trace
                .as_ref()
                .filter(|it| it.traced_check == *check && state == CheckState::Failing);
            let location = trace.map(|trace| trace.finding.location.clone());
            CanaryResult {
                check: check.clone(),
                state,
                location,
                attempts: history.attempts(check),
            }
        };
        self.checks.iter().map(result).collect()
    }
}

#[cfg(test)]
mod tests {
    use weft_proto::Family;
    use weft_proto::api::canary::Transport;

    use super::CheckState::*;
    use super::Outcome::*;
    use super::*;

    /// Runs one round per second, with a check for each protocol.
    struct Rounds {
        verdicts: Verdicts,
        now: Instant,
        session: u64,
        evidence: Evidence,
        trace_count: usize,
    }

    impl Rounds {
        fn new(evidence: Evidence) -> Self {
            let (verdicts, now) = (Verdicts::default(), Instant::now());
            let mut rounds = Self { verdicts, now, session: 1, evidence, trace_count: 0 };
            assert_eq!(rounds.run(1, [Answered; 2]), [Verified; 2]);
            rounds
        }

        fn run(&mut self, count: usize, outcomes: [Outcome; 2]) -> Vec<CheckState> {
            for _ in 0..count {
                self.now += Duration::from_secs(1);
                let sample = |(protocol, outcome)| {
                    let check = CanaryCheck {
                        path: PodPath::ToNode,
                        peer: None,
                        family: Family::V4,
                        protocol,
                    };
                    Sample {
                        check,
                        session: self.session,
                        measurement: Measurement::from(outcome),
                        cause: None,
                    }
                };
                self.verdicts
                    .record(Transport::ALL.into_iter().zip(outcomes).map(sample), self.now);
                let due = self.verdicts.due_for_trace(self.now);
                self.trace_count += usize::from(!due.is_empty());
                let finding = Finding::new(self.evidence, String::new(), String::new());
                self.verdicts.record_trace(&due, finding, self.now);
            }
            self.verdicts.results().iter().map(|result| result.state).collect()
        }
    }

    #[test]
    fn three_lost_rounds_are_a_failure_even_without_a_cause() {
        let mut rounds = Rounds::new(Evidence::Nothing);
        assert_eq!(rounds.run(2, [Lost, Answered]), [Retrying, Verified]);
        assert_eq!(rounds.run(1, [Lost, Answered]), [Failing, Verified]);
        assert_eq!(rounds.run(1, [Inconclusive; 2]), [Failing, Untested]);
        assert_eq!(rounds.run(1, [Answered; 2]), [Verified; 2]);
    }

    #[test]
    fn a_failure_outlasts_a_missed_round_but_not_an_absent_target() {
        let mut rounds = Rounds::new(Evidence::Rule);
        rounds.run(3, [Lost; 2]);
        rounds.verdicts.record([], rounds.now);
        assert_eq!(rounds.run(1, [Lost; 2]), [Failing; 2]);
        assert_eq!(rounds.run(3, [Inconclusive, Lost]), [Untested, Failing]);
    }

    #[test]
    fn a_busy_or_restarted_peer_is_no_failure() {
        let mut rounds = Rounds::new(Evidence::Nothing);
        for _ in 0..5 {
            assert_eq!(rounds.run(2, [Lost; 2]), [Retrying; 2]);
            assert_eq!(rounds.run(1, [Inconclusive; 2]), [Untested; 2]);
        }
        rounds.session += 1;
        assert_eq!(rounds.run(10, [Lost; 2]), [Retrying; 2]);
        assert_eq!(rounds.run(1, [Lost; 2]), [Failing; 2]);
    }

    #[test]
    fn a_target_that_the_host_cannot_reach_fails_only_if_a_node_loses_the_probe() {
        for evidence in [Evidence::Rule, Evidence::Node] {
            assert_eq!(Rounds::new(evidence).run(3, [HostAlsoFails; 2]), [Failing; 2]);
        }
        let mut rounds = Rounds::new(Evidence::Forwarded);
        assert_eq!(rounds.run(1000, [HostAlsoFails; 2]), [Untested; 2]);
        assert_eq!((rounds.trace_count, rounds.verdicts.is_confirming()), (1, false));
        assert_eq!(rounds.run(1, [Lost; 2]), [Retrying; 2], "the tunnel has just recovered");
    }

    /// Runs a round per second for an hour, in which the host keeps changing and cannot reach the target.
    /// Returns the seconds in which the target was probed.
    fn probe_unreachable_target(verdicts: &mut Verdicts, evidence: Evidence) -> Vec<u64> {
        let (path, protocol) = (PodPath::Egress, Transport::Tcp);
        let check = CanaryCheck { path, peer: None, family: Family::V4, protocol };
        let (start, mut probed_at) = (Instant::now(), Vec::new());
        for second in 0..3600 {
            let now = start + Duration::from_secs(second);
            verdicts.record_host_change(now);
            verdicts.defer_untestable([(&check, 0)].into_iter(), now);
            let is_probed = !verdicts.is_deferred(&check);
            probed_at.extend(is_probed.then_some(second));
            let sample = Sample {
                check: check.clone(),
                session: 0,
                measurement: HostAlsoFails.into(),
                cause: None,
            };
            verdicts.record(is_probed.then_some(sample), now);
            let due = verdicts.due_for_trace(now);
            assert!(is_probed || due.is_empty(), "a trace sends probes too");
            verdicts.record_trace(&due, Finding::new(evidence, String::new(), String::new()), now);
            assert_eq!(verdicts.results().len(), 1);
        }
        probed_at
    }

    #[test]
    fn an_untestable_target_is_probed_less_and_less_often() {
        let verdicts = &mut Verdicts::default();
        let probed_at = probe_unreachable_target(verdicts, Evidence::Forwarded);
        assert_eq!(probed_at[10..18], [10, 20, 40, 80, 160, 320, 620, 920]);
        assert_eq!(verdicts.results()[0].state, Untested);
    }

    #[test]
    fn a_failing_target_is_probed_in_every_round() {
        let verdicts = &mut Verdicts::default();
        assert_eq!(probe_unreachable_target(verdicts, Evidence::Rule).len(), 3600);
        assert_eq!(verdicts.results()[0].state, Failing);
    }

    #[test]
    fn a_known_cause_needs_no_trace_but_must_last() {
        let (path, protocol) = (PodPath::DefaultRoute, Transport::Tcp);
        let check = CanaryCheck { path, peer: None, family: Family::V4, protocol };
        let (mut verdicts, start) = (Verdicts::default(), Instant::now());
        let mut run = |second, outcome: Outcome, message: Option<&str>| {
            let cause = message.map(|it| LossLocation { message: it.into(), hint: String::new() });
            let sample =
                Sample { check: check.clone(), session: 0, measurement: outcome.into(), cause };
            let now = start + Duration::from_secs(second);
            verdicts.record([sample], now);
            let result = verdicts.results().remove(0);
            (result.state, result.location.map(|it| it.message), verdicts.due_for_trace(now).len())
        };
        run(0, Answered, None);
        for second in 1..=10 {
            assert_eq!(run(second, Lost, Some("a")), (Retrying, None, 0));
        }
        assert_eq!(run(11, Lost, Some("a")), (Failing, Some("a".into()), 0));
        assert_eq!(run(12, Lost, Some("b")), (Failing, Some("b".into()), 0));
        assert_eq!(run(13, Lost, None), (Retrying, None, 1));
        assert_eq!(run(14, Answered, None), (Verified, None, 0));
    }

    #[test]
    fn a_failure_is_traced_again_only_if_its_cause_may_have_changed() {
        let mut rounds = Rounds::new(Evidence::Rule);
        rounds.run(100, [Lost; 2]);
        assert_eq!(rounds.trace_count, 1);
        rounds.verdicts.record_host_change(rounds.now);
        rounds.run(100, [Lost; 2]);
        assert_eq!(rounds.trace_count, 2);
        assert_eq!(rounds.run(1, [Answered, Lost]), [Verified, Failing]);
        assert!(rounds.verdicts.results()[1].location.is_some());
    }
}
