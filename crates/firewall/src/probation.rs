//! Decides which rules are in force.
//!
//! ```text
//! request ─┬─ loses nothing ─────────────────────────────────────► confirmed
//!          ├─ loses other access ─► Ready ─────► Trial ─┬────────► confirmed
//!          └─ loses administration access ─► Held ─┘    └─ expires ─► Held
//! ```
//! A *trial* is one period of probation. Only the operator can start the trial of held rules.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};

use crate::rules::{Loss, Rules};

/// The shortest probation that the operator may choose.
pub const MIN_PROBATION: Duration = Duration::from_secs(2);
/// The longest probation that the operator may choose.
pub const MAX_PROBATION: Duration = Duration::from_secs(3600);
const AUTOMATIC_PROBATION: Duration = Duration::from_secs(120);

/// Why requested rules wait for the operator.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Hold {
    LosesAdminAccess,
    /// Describes the open connections that could not reconnect.
    OpenConnections(String),
    Unconfirmed,
}

/// The part of the state that survives a restart.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct StoredRules {
    pub confirmed: Rules,
    /// The digest of the rules that must not get an automatic trial. It is also set during a trial, so
    /// that a restart ends the trial instead of repeating it.
    pub held: Option<(String, Hold)>,
}

/// The period in which the requested rules are on probation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Trial {
    pub started: Instant,
    pub deadline: Instant,
    /// Whether the node may confirm the rules by itself.
    pub is_automatic: bool,
}

/// The state of the requested rules.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum Phase {
    /// They are confirmed, or not known yet.
    #[default]
    Settled,
    /// They were requested before this agent started, so other nodes may have confirmed them.
    AwaitingPeer,
    /// They may get an automatic trial.
    Ready,
    Trial(Trial),
    Held,
}

/// What a node needs to proceed without the operator. Each variant has the digest of the requested rules.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Evidence {
    /// Another node has confirmed the same rules.
    PeerConfirmed(String),
    /// New connections to the API server and to other nodes work.
    ConnectionsWork(String),
}

#[derive(Debug, Clone, Default)]
pub(crate) struct Probation {
    pub stored: StoredRules,
    /// `None` until the source has been read.
    pub requested: Option<Rules>,
    pub phase: Phase,
}

impl Probation {
    /// Takes the requested rules. `api_ports` are the API server's, which count as administration ports.
    pub(crate) fn request(&mut self, rules: &Rules, api_ports: &BTreeSet<u16>) {
        if self.requested.as_ref() == Some(rules) {
            return;
        }
        let is_first = self.requested.replace(rules.clone()).is_none();
        self.stored.held.take_if(|(digest, _)| *digest != rules.digest());
        match self.stored.confirmed.compare(rules, api_ports) {
            Loss::Nothing => self.accept(),
            _ if self.stored.held.is_some() => self.phase = Phase::Held,
            Loss::OtherAccess => self.phase = Phase::Ready,
            Loss::AdminAccess if is_first => self.phase = Phase::AwaitingPeer,
            Loss::AdminAccess => self.hold(Hold::LosesAdminAccess),
        }
    }

    fn accept(&mut self) {
        self.stored =
            StoredRules { confirmed: self.requested.clone().unwrap_or_default(), held: None };
        self.phase = Phase::Settled;
    }

    pub(crate) fn hold(&mut self, reason: Hold) {
        self.stored.held = self.requested.as_ref().map(|rules| (rules.digest(), reason));
        self.phase = Phase::Held;
    }

    /// Starts a trial that the operator must confirm, unless there is nothing to try.
    pub(crate) fn start_trial(&mut self, now: Instant, duration: Duration) {
        self.begin(Trial { started: now, deadline: now + duration, is_automatic: false });
    }

    pub(crate) fn start_automatic_trial(&mut self, now: Instant) {
        self.begin(Trial { started: now, deadline: now + AUTOMATIC_PROBATION, is_automatic: true });
    }

    fn begin(&mut self, trial: Trial) {
        if self.phase != Phase::Settled {
            self.hold(Hold::Unconfirmed);
            self.phase = Phase::Trial(trial);
        }
    }

    /// Returns the rules that are on probation.
    pub(crate) fn candidate(&self) -> Option<(&Rules, Trial)> {
        let Phase::Trial(trial) = self.phase else { return None };
        Some((self.requested.as_ref()?, trial))
    }

    pub(crate) fn in_force(&self) -> &Rules {
        self.candidate().map_or(&self.stored.confirmed, |(rules, _)| rules)
    }

    pub(crate) fn roll_back(&mut self) {
        if self.candidate().is_some() {
            self.phase = Phase::Held;
        }
    }

    pub(crate) fn expire(&mut self, now: Instant) {
        if self.candidate().is_some_and(|(_, trial)| now >= trial.deadline) {
            self.roll_back();
        }
    }

    /// Confirms the rules on probation. After the deadline, a working connection proves nothing about them.
    pub(crate) fn confirm(&mut self, now: Instant) {
        self.expire(now);
        if self.candidate().is_some() {
            self.accept();
        }
    }

    pub(crate) fn needed_evidence(&self) -> Option<Evidence> {
        let kind = match self.phase {
            Phase::AwaitingPeer => Evidence::PeerConfirmed,
            Phase::Trial(trial) if trial.is_automatic => Evidence::ConnectionsWork,
            _ => return None,
        };
        Some(kind(self.requested.as_ref()?.digest()))
    }

    pub(crate) fn take_evidence(&mut self, evidence: &Evidence, now: Instant) {
        match self.needed_evidence().filter(|needed| needed == evidence) {
            Some(Evidence::PeerConfirmed(_)) => self.phase = Phase::Ready,
            Some(Evidence::ConnectionsWork(_)) => self.confirm(now),
            None => {}
        }
    }
}
