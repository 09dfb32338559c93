//! The recent outcomes of one check, and the state that follows from them. Performs no I/O.

use std::time::{Duration, Instant};

use weft_proto::api::canary::{Attempts, CanaryCheck, CheckState, PodPath};

use super::explain::{Evidence, Finding};
use super::loss::LossWindow;
use super::rule::Need;
use super::sample::{Outcome, Sample};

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
/// The shortest and the longest pause between the probes of a closed path, or of a target that does not answer the
/// host either.
const MIN_BACKOFF: Duration = Duration::from_secs(2);
const MAX_BACKOFF: Duration = Duration::from_secs(300);

#[derive(Debug, Clone)]
pub(super) struct Trace {
    /// The check whose packet was traced. The checks that failed with it share its trace.
    pub traced_check: CanaryCheck,
    pub finding: Finding,
    pub at: Instant,
}

#[derive(Debug, Clone)]
pub(super) struct History {
    pub session: u64,
    pub has_passed: bool,
    pub outcome: Outcome,
    /// When the current series of lost rounds began, and its length.
    losses: Option<(Instant, u32)>,
    pub inconclusive_rounds: u32,
    pub trace: Option<Trace>,
    /// Whether `trace` is the first of this failure, and saw no packet. A busy node can miss the probes.
    pub is_trace_doubtful: bool,
    /// When the last outcome was recorded.
    recorded_at: Option<Instant>,
    /// Whether the last sample had a [`Sample::cause`].
    pub has_cause: bool,
    pub need: Need,
    pub window: LossWindow,
}

impl History {
    pub(super) fn new(Sample { session, need, measurement, .. }: &Sample) -> Self {
        Self {
            session: *session,
            has_passed: false,
            outcome: measurement.outcome,
            losses: None,
            inconclusive_rounds: 0,
            trace: None,
            is_trace_doubtful: false,
            recorded_at: None,
            has_cause: false,
            need: *need,
            window: LossWindow::default(),
        }
    }

    pub(super) fn state(&self) -> CheckState {
        match self.state_if_required() {
            _ if self.is_loss_tolerated() => CheckState::Untested,
            // The rollout gate would wait for a check that is retrying.
            CheckState::Retrying if self.need != Need::Required => CheckState::Untested,
            state => state,
        }
    }

    /// Returns true if the check would fail if it were required.
    pub(super) fn is_closed(&self) -> bool {
        self.is_loss_tolerated() && self.state_if_required() == CheckState::Failing
    }

    /// Returns true if the check loses its flows, and that is no outage.
    pub(super) fn is_loss_tolerated(&self) -> bool {
        self.losses.is_some()
            && match self.need {
                Need::Required => false,
                Need::Delivery => self.evidence().is_some_and(|it| it <= Evidence::Forwarded),
                Need::Routing => !self.trace.as_ref().is_some_and(|it| it.finding.blames_routing),
                Need::Optional => true,
            }
    }

    fn evidence(&self) -> Option<Evidence> {
        self.trace.as_ref().map(|trace| trace.finding.evidence)
    }

    fn state_if_required(&self) -> CheckState {
        match (self.outcome, self.evidence()) {
            (_, None) if self.window.is_lossy() => CheckState::Lossy,
            (Outcome::Answered, _) => CheckState::Verified,
            (Outcome::Lost, None) => CheckState::Retrying,
            (Outcome::Lost, Some(_)) | (_, Some(Evidence::Node | Evidence::Rule)) => {
                CheckState::Failing
            }
            _ => CheckState::Untested,
        }
    }

    pub(super) fn is_confirming(&self) -> bool {
        self.losses.is_some() && self.trace.is_none() && !self.is_loss_tolerated()
    }

    /// Returns true if the losses have lasted long enough for a verdict.
    pub(super) fn is_confirmed(&self, check: &CanaryCheck, now: Instant) -> bool {
        let grace_period = match check.path {
            PodPath::Dns if !self.has_passed => DNS_GRACE_PERIOD,
            _ if self.may_recover(check) => RECOVERY_GRACE_PERIOD,
            _ if self.has_passed => Duration::ZERO,
            PodPath::Service => SERVICE_GRACE_PERIOD,
            _ => STARTUP_GRACE_PERIOD,
        };
        self.losses
            .is_some_and(|(since, count)| count >= MIN_LOST_ROUNDS && now >= since + grace_period)
    }

    pub(super) fn is_losing(&self) -> bool {
        self.losses.is_some()
    }

    /// Records why all flows are lost. Earlier partial loss then no longer matters.
    pub(super) fn set_trace(&mut self, trace: Trace) {
        self.is_trace_doubtful =
            self.trace.is_none() && trace.finding.evidence == Evidence::Nothing;
        self.trace = Some(trace);
        self.window = LossWindow::default();
    }

    /// Returns true if a loss of this check has a grace period although the check has passed.
    pub(super) fn may_recover(&self, check: &CanaryCheck) -> bool {
        check.path == PodPath::Dns || self.has_cause
    }

    pub(super) fn attempts(&self, check: &CanaryCheck) -> Option<Attempts> {
        if self.state() != CheckState::Failing {
            return self.window.attempts();
        }
        let (_, rounds) = self.losses.filter(|_| counts_attempts(check.path))?;
        Some(Attempts { sent: rounds, lost: rounds, rtt_us: None })
    }

    /// Returns the end of the backoff of a closed or untestable path, which avoids bans by tools such as fail2ban.
    /// Each pause is as long as the losses have lasted, so the pauses double.
    pub(super) fn backoff_end(&self, check: &CanaryCheck) -> Option<Instant> {
        let is_untestable = check.path == PodPath::Egress
            && self.state() == CheckState::Untested
            && self.trace.is_some();
        let ((since, _), last) = self
            .losses
            .zip(self.recorded_at)
            .filter(|_| is_untestable || self.is_loss_tolerated())?;
        Some(last + (last - since).clamp(MIN_BACKOFF, MAX_BACKOFF))
    }

    pub(super) fn record(&mut self, outcome: Outcome, now: Instant) {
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
pub(super) fn counts_attempts(path: PodPath) -> bool {
    ![PodPath::FromNode, PodPath::Offload, PodPath::DefaultRoute, PodPath::VirtualIp]
        .contains(&path)
}
