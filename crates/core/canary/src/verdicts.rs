//! Decides from the outcomes of consecutive rounds which checks fail, and which to trace. Performs no
//! I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use weft_host::debug_log;
use weft_proto::api::canary::{CanaryCheck, CanaryResult, CheckState, PodPath};

use super::budget::ServerBudget;
use super::explain::Finding;
use super::history::{History, Trace, counts_attempts};
use super::loss::{LossWindow, MIN_RATED_LOSSES, RATED_FLOWS};
use super::rule::Need;
use super::sample::{Flows, IDLE_FLOWS, Measurement, Outcome, Sample};

/// Number of flows that a check opens in a round after some were lost.
const SUSPECT_FLOWS: usize = 6;
/// How many flows of a single round confirm that a check is still lossy.
const MIN_CONFIRMING_LOSSES: usize = 2;
/// Minimum age at which a failure is traced again, if this host has changed since or the first trace saw no packet.
const MIN_TRACE_INTERVAL: Duration = Duration::from_secs(10);
/// Age at which a failure is traced again in any case.
const MAX_TRACE_INTERVAL: Duration = Duration::from_secs(300);
#[derive(Debug, Default)]
pub(super) struct Verdicts {
    checks: BTreeMap<CanaryCheck, History>,
    /// The checks that the current round skips. They keep their results.
    deferred: BTreeSet<CanaryCheck>,
    host_changed_at: Option<Instant>,
    /// Whether one lost round is a failure.
    is_single_round: bool,
    /// The checks whose loss rate a single round measures, each with the number of losses that make it lossy.
    rated: BTreeMap<CanaryCheck, usize>,
    budget: ServerBudget,
    /// How many flows each passing check of a shared server opens in the current round.
    server_flows: usize,
}

/// Returns true if all nodes send this check's probes to the same few servers.
fn has_shared_server(check: &CanaryCheck) -> bool {
    [PodPath::Service, PodPath::Dns, PodPath::Egress].contains(&check.path) && check.peer.is_none()
}

impl Verdicts {
    /// `known` has earlier results. The round measures a loss rate where NAT chooses among endpoints or ports,
    /// but not on a closed port, whose firewall might ban this node.
    pub(super) fn for_single_round(known: &[CanaryResult]) -> Self {
        let rate = |result: &CanaryResult| {
            let min_losses = match (result.check.path, result.state) {
                (PodPath::Service | PodPath::Dns | PodPath::Egress, CheckState::Verified) => {
                    MIN_RATED_LOSSES
                }
                (PodPath::Service | PodPath::Dns | PodPath::Egress, CheckState::Lossy) => {
                    MIN_CONFIRMING_LOSSES
                }
                _ => return None,
            };
            Some((result.check.clone(), min_losses))
        };
        Self {
            is_single_round: true,
            rated: known.iter().filter_map(rate).collect(),
            ..Self::default()
        }
    }

    /// Starts a round. Returns true if it probes the shared servers.
    pub(super) fn start_round(&mut self, now: Instant) -> bool {
        self.server_flows = self.budget.take_flows(now);
        self.server_flows > 0
    }

    pub(super) fn is_single_round(&self) -> bool {
        self.is_single_round
    }

    /// Returns the need of a check whose current loss is no outage.
    pub(super) fn tolerated_need(&self, check: &CanaryCheck) -> Option<Need> {
        self.checks.get(check).filter(|it| it.is_loss_tolerated()).map(|it| it.need)
    }

    /// Returns how many flows a check opens in the current round.
    pub(super) fn flows(&self, check: &CanaryCheck, need: Need) -> Flows {
        if need.may_be_filtered() && !self.is_single_round {
            return Flows::SINGLE;
        }
        Flows::with_retries(match self.checks.get(check).filter(|_| counts_attempts(check.path)) {
            None if self.rated.contains_key(check) => RATED_FLOWS,
            Some(history) if history.window.is_suspect() => SUSPECT_FLOWS,
            Some(history) if history.outcome != Outcome::Answered => 1,
            Some(_) if has_shared_server(check) => self.server_flows.max(1),
            Some(_) => IDLE_FLOWS,
            None => 1,
        })
    }

    /// Returns a check's recent first attempts.
    pub(super) fn window(&self, check: &CanaryCheck) -> Option<&LossWindow> {
        self.checks.get(check).map(|history| &history.window)
    }

    /// Decides which of a round's checks are skipped, because their backoff has not ended or their server's budget
    /// is used up. Each comes with its [`Sample::session`].
    pub(super) fn defer<'a>(
        &mut self,
        planned: impl Iterator<Item = (&'a CanaryCheck, u64)>,
        now: Instant,
    ) {
        let is_measuring_dns = |check: &CanaryCheck, history: &History| {
            (check.path, history.outcome) == (PodPath::Dns, Outcome::Answered)
                && history.window.is_suspect()
        };
        let is_over_budget = self.checks.iter().any(|(check, it)| is_measuring_dns(check, it))
            && !self.budget.take_measuring_round(now);
        let is_deferred = |(check, session): &(&CanaryCheck, u64)| {
            self.checks.get(check).filter(|it| it.session == *session).is_some_and(|history| {
                let is_passing =
                    history.outcome == Outcome::Answered && !history.window.is_suspect();
                history.backoff_end(check) > Some(now)
                    || is_passing && has_shared_server(check) && self.server_flows == 0
                    || is_over_budget && is_measuring_dns(check, history)
            })
        };
        self.deferred = planned.filter(is_deferred).map(|(check, _)| check.clone()).collect();
    }

    /// Returns the time until a deferred check needs a round: a shared server's, or one that has no verdict yet.
    pub(super) fn time_until_due(&self, now: Instant) -> Duration {
        let untraced = self.checks.iter().filter(|(_, history)| history.trace.is_none());
        let backoff_ends = untraced.filter_map(|(check, history)| history.backoff_end(check));
        backoff_ends
            .map(|end| end.saturating_duration_since(now))
            .fold(self.budget.time_until_due(now), Ord::min)
    }

    pub(super) fn forget_checks(&mut self) {
        self.checks.clear();
    }

    /// Forgets the checks that are in backoff, so that the next round probes them.
    pub(super) fn end_backoffs(&mut self) {
        self.checks.retain(|check, history| history.backoff_end(check).is_none());
    }

    pub(super) fn is_deferred(&self, check: &CanaryCheck) -> bool {
        self.deferred.contains(check)
    }

    /// Records a round, and forgets the checks that were not part of it, unless they are deferred or failing.
    pub(super) fn record(&mut self, samples: impl IntoIterator<Item = Sample>, now: Instant) {
        let was_failing = self.is_failing();
        let mut previous = std::mem::take(&mut self.checks);
        self.checks.extend(self.deferred.iter().filter_map(|check| previous.remove_entry(check)));
        for sample in samples {
            let history = previous.remove(&sample.check).filter(|it| it.session == sample.session);
            let mut history = history.unwrap_or_else(|| History::new(&sample));
            let previous_outcome = history.outcome;
            let Measurement { outcome, mut flows } = sample.measurement;
            // A flow that is lost while the path comes up is no sign of partial loss.
            flows.retain(|flow| history.has_passed || self.is_single_round || !flow.is_lost());
            history.record(outcome, now);
            history.need = sample.need;
            flows.retain(|_| outcome == Outcome::Answered && counts_attempts(sample.check.path));
            match self.rated.get(&sample.check) {
                Some(min_losses) => history.window.record_single_round(flows, *min_losses, now),
                None => history.window.record(flows, now),
            }
            if history.inconclusive_rounds == 0 {
                self.record_cause(&sample.check, &mut history, sample.cause, now);
            }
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
        if was_failing && !self.is_failing() {
            // The outage may have made other paths look closed.
            self.end_backoffs();
            self.budget.refill();
        }
    }

    fn is_failing(&self) -> bool {
        self.checks.values().any(|history| history.state() == CheckState::Failing)
    }

    /// Lets a known cause take the place of a trace.
    fn record_cause(
        &self,
        check: &CanaryCheck,
        history: &mut History,
        cause: Option<Finding>,
        now: Instant,
    ) {
        if std::mem::replace(&mut history.has_cause, cause.is_some())
            && history.outcome == Outcome::Lost
        {
            history.trace = None;
        }
        if let Some(finding) = cause
            && (history.state() == CheckState::Failing || self.needs_trace(check, history, now))
        {
            history.set_trace(Trace { traced_check: check.clone(), finding, at: now });
        }
    }

    pub(super) fn record_host_change(&mut self, now: Instant) {
        self.host_changed_at = Some(now);
        self.budget.record_change(now);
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
        if !history.is_losing() || history.inconclusive_rounds > 0 || self.is_deferred(check) {
            return false;
        }
        let Some(Trace { traced_check, at, .. }) = &history.trace else {
            return self.is_single_round || history.is_confirmed(check, now);
        };
        let is_failing = |history: &History| history.state() == CheckState::Failing;
        let has_changed = self.has_host_changed_since(*at);
        if !is_failing(history) {
            return has_changed && now >= *at + MAX_TRACE_INTERVAL;
        }
        let may_be_wrong = has_changed || history.is_trace_doubtful;
        let max_age = if may_be_wrong { MIN_TRACE_INTERVAL } else { MAX_TRACE_INTERVAL };
        now >= *at + max_age || !self.checks.get(traced_check).is_some_and(is_failing)
    }

    /// Returns the checks that need a trace and can share that of the first one.
    pub(super) fn due_for_trace(&self, now: Instant) -> Vec<CanaryCheck> {
        let due = self.checks.iter().filter(|(check, it)| self.needs_trace(check, it, now));
        // With `HostAlsoFails`, the trace decides the verdict, so only the checks of one tunnel share it. A path
        // that may be closed needs its own trace too, and comes last.
        let group = |(check, history): (&CanaryCheck, &History)| {
            let target =
                (check.peer.clone(), (check.path == PodPath::Egress).then(|| check.labels()));
            (
                (history.need != Need::Required).then_some(check.path),
                (history.outcome == Outcome::HostAlsoFails).then_some(target),
            )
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
        self.is_failing()
            || self.checks.values().any(|it| it.is_confirming() || it.window.is_suspect())
    }

    pub(super) fn results(&self) -> Vec<CanaryResult> {
        let result = |(check, history): (&CanaryCheck, &History)| {
            let state = history.state();
            // A single round has time for only one trace.
            let closed = history.is_closed()
                || self.is_single_round
                    && history.need.may_be_filtered()
                    && history.is_loss_tolerated()
                    && history.outcome == Outcome::Lost;
            let trace = history.trace.as_ref().filter(|it| it.traced_check == *check);
            let trace = trace.filter(|_| closed || state == CheckState::Failing);
            let location = trace.map(|trace| trace.finding.location.clone());
            CanaryResult {
                check: check.clone(),
                state,
                location,
                attempts: history.attempts(check),
                closed,
            }
        };
        self.checks.iter().map(result).collect()
    }
}

#[cfg(test)]
mod tests {
    use weft_proto::Family;
    use weft_proto::api::canary::Transport;

    use super::super::explain::Evidence;
    use super::super::loss::{Flow, Response, Translation};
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
                        need: Need::Required,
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

    /// Runs a round per second for an hour, in which the host keeps changing and the target never answers.
    /// Returns the seconds in which the target was probed.
    fn probe_for_an_hour(
        verdicts: &mut Verdicts,
        need: Need,
        outcome: Outcome,
        evidence: Evidence,
    ) -> Vec<u64> {
        let (path, protocol) = (PodPath::Egress, Transport::Tcp);
        let check = CanaryCheck { path, peer: None, family: Family::V4, protocol };
        let (start, mut probed_at) = (Instant::now(), Vec::new());
        for second in 0..3600 {
            let now = start + Duration::from_secs(second);
            verdicts.record_host_change(now);
            verdicts.defer([(&check, 0)].into_iter(), now);
            let is_probed = !verdicts.is_deferred(&check);
            probed_at.extend(is_probed.then_some(second));
            let sample = Sample {
                check: check.clone(),
                session: 0,
                need,
                measurement: outcome.into(),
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
        let probed_at =
            probe_for_an_hour(verdicts, Need::Required, HostAlsoFails, Evidence::Forwarded);
        assert_eq!(probed_at[10..18], [10, 20, 40, 80, 160, 320, 620, 920]);
        assert_eq!(verdicts.results()[0].state, Untested);
    }

    #[test]
    fn a_failing_target_is_probed_in_every_round() {
        let verdicts = &mut Verdicts::default();
        assert_eq!(
            probe_for_an_hour(verdicts, Need::Required, HostAlsoFails, Evidence::Rule).len(),
            3600
        );
        assert_eq!(verdicts.results()[0].state, Failing);
    }

    #[test]
    fn a_path_that_has_never_passed_is_closed_and_probed_less_and_less_often() {
        let verdicts = &mut Verdicts::default();
        let probed_at = probe_for_an_hour(verdicts, Need::Optional, Lost, Evidence::Rule);
        assert_eq!(probed_at[..11], [0, 2, 4, 8, 16, 32, 64, 128, 256, 512, 812]);
        let result = verdicts.results().remove(0);
        assert_eq!(
            (result.state, result.closed, result.location.is_some()),
            (Untested, true, true)
        );
        assert!(!verdicts.has_losses());
        assert_eq!(verdicts.flows(&result.check, Need::Optional), Flows::SINGLE);
    }

    #[test]
    fn a_guessed_target_fails_only_if_the_probe_does_not_reach_it() {
        for (evidence, expected) in
            [(Evidence::Forwarded, (Untested, true)), (Evidence::Rule, (Failing, false))]
        {
            let verdicts = &mut Verdicts::default();
            probe_for_an_hour(verdicts, Need::Delivery, Lost, evidence);
            let result = verdicts.results().remove(0);
            assert_eq!((result.state, result.closed), expected);
        }
    }

    #[test]
    fn only_a_loss_after_the_first_answer_causes_more_flows() {
        let (path, protocol) = (PodPath::Service, Transport::Tcp);
        let check = CanaryCheck { path, peer: None, family: Family::V4, protocol };
        let mut verdicts = Verdicts::default();
        let mut lose_first_flow = || {
            let lost = Flow { response: Response::Missing, translation: Translation::default() };
            let measurement = Measurement { outcome: Answered, flows: vec![lost] };
            let need = Need::Required;
            let sample =
                Sample { check: check.clone(), session: 1, need, measurement, cause: None };
            verdicts.record([sample], Instant::now());
            verdicts.flows(&check, need).first
        };
        assert_eq!([lose_first_flow(), lose_first_flow()], [1, SUSPECT_FLOWS]);
    }

    #[test]
    fn lasting_loss_of_dns_queries_causes_few_of_them() {
        let (path, protocol) = (PodPath::Dns, Transport::Udp);
        let check = CanaryCheck { path, peer: None, family: Family::V4, protocol };
        let (mut verdicts, start, mut queries) = (Verdicts::default(), Instant::now(), Vec::new());
        for second in (0..900).step_by(2) {
            let now = start + Duration::from_secs(second);
            verdicts.start_round(now);
            verdicts.defer([(&check, 0)].into_iter(), now);
            let count = verdicts.flows(&check, Need::Required).first;
            let count = if verdicts.is_deferred(&check) { 0 } else { count };
            let flow = |number: usize| {
                let answered = Response::Answered(Duration::ZERO);
                let response = if number % 3 == 1 { Response::Missing } else { answered };
                Flow { response, translation: Translation::default() }
            };
            let measurement =
                Measurement { outcome: Answered, flows: (0..count).map(flow).collect() };
            let need = Need::Required;
            let sample =
                Sample { check: check.clone(), session: 0, need, measurement, cause: None };
            verdicts.record((count > 0).then_some(sample), now);
            queries.extend(vec![second; count]);
            assert!(second < 90 || verdicts.results()[0].state == Lossy, "after {second} s");
        }
        assert!(queries.iter().filter(|second| **second >= 300).count() <= 15 * 10, "{queries:?}");
    }

    #[test]
    fn a_known_cause_needs_no_trace_but_must_last() {
        let (path, protocol) = (PodPath::DefaultRoute, Transport::Tcp);
        let check = CanaryCheck { path, peer: None, family: Family::V4, protocol };
        let (mut verdicts, start) = (Verdicts::default(), Instant::now());
        let mut run = |second, outcome: Outcome, message: Option<&str>| {
            let cause = message.map(|it| Finding::new(Evidence::Node, it.into(), String::new()));
            let sample = Sample {
                check: check.clone(),
                session: 0,
                need: Need::Required,
                measurement: outcome.into(),
                cause,
            };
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
        assert_eq!(run(11, Inconclusive, None), (Failing, Some("a".into()), 0));
        assert_eq!(run(12, Lost, Some("b")), (Failing, Some("b".into()), 0));
        assert_eq!(run(13, Lost, None), (Retrying, None, 1));
        assert_eq!(run(14, Answered, None), (Verified, None, 0));
    }

    #[test]
    fn a_trace_that_saw_no_packet_is_repeated_once() {
        let mut rounds = Rounds::new(Evidence::Nothing);
        rounds.run(100, [Lost; 2]);
        assert_eq!(rounds.trace_count, 2);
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
