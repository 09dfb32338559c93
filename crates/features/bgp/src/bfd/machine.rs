//! The BFD state machine in asynchronous mode (RFC 5880). It does no I/O and reads no clock.

use std::mem;
use std::time::Duration;

use rand::RngExt;
use tokio::time::Instant;

use super::packet::{Packet, State};
use crate::config::BfdConfig;

/// The minimum transmit interval while the session is not up.
const SLOW_TX_INTERVAL: Duration = Duration::from_secs(1);

const DIAGNOSTIC_NONE: u8 = 0;
const DIAGNOSTIC_DETECTION_TIME_EXPIRED: u8 = 1;
const DIAGNOSTIC_NEIGHBOR_DOWN: u8 = 3;
const DIAGNOSTIC_ADMIN_DOWN: u8 = 7;

pub(super) struct BfdMachine {
    config: BfdConfig,
    discriminator: u32,
    state: State,
    diagnostic: u8,
    /// The router's latest packet, and the end of its detection time.
    remote: Option<(Packet, Instant)>,
    /// When the last periodic packet was sent. None makes the next one due immediately.
    last_sent: Option<Instant>,
    /// The jittered delay of the next packet, as a percentage of the transmit interval.
    delay_percent: u32,
    is_polling: bool,
    needs_final: bool,
    has_failed: bool,
}

impl BfdMachine {
    pub(super) fn new(config: BfdConfig, rng: &mut impl RngExt) -> Self {
        Self {
            config,
            discriminator: rng.random_range(1..=u32::MAX),
            state: State::Down,
            diagnostic: DIAGNOSTIC_NONE,
            remote: None,
            last_sent: None,
            delay_percent: 100,
            is_polling: false,
            needs_final: false,
            has_failed: false,
        }
    }

    /// Returns why the session is not up, or None if it is up.
    pub(super) fn problem(&self) -> Option<&'static str> {
        match (self.state, self.remote.map(|(packet, _)| packet.state)) {
            (State::Up, _) => None,
            (_, None) => Some(
                "no packets from the router; check that it has BFD enabled without \
                 authentication, and that UDP port 3784 is open",
            ),
            (_, Some(State::AdminDown)) => Some("the router has disabled it (AdminDown)"),
            _ => Some("the router does not acknowledge this node's packets"),
        }
    }

    pub(super) fn is_receiving(&self) -> bool {
        self.remote.is_some()
    }

    /// Returns true once after the session has gone down. AdminDown is not a failure (RFC 5882).
    pub(super) fn take_failure(&mut self) -> bool {
        mem::take(&mut self.has_failed)
    }

    pub(super) fn receive(&mut self, packet: Packet, now: Instant) {
        if ![0, self.discriminator].contains(&packet.your_discriminator) {
            return;
        }
        let interval = packet.desired_min_tx.max(self.config.interval);
        self.remote = Some((packet, now + interval * packet.multiplier.into()));
        self.is_polling &= !packet.is_final;
        self.needs_final |= packet.is_poll;
        match (self.state, packet.state) {
            (State::Init | State::Up, State::AdminDown) | (State::Up, State::Down) => {
                self.has_failed |= packet.state == State::Down;
                self.set_state(State::Down, DIAGNOSTIC_NEIGHBOR_DOWN);
            }
            (State::Down, State::Down) => self.set_state(State::Init, self.diagnostic),
            (State::Down, State::Init) | (State::Init, State::Init | State::Up) => {
                self.set_state(State::Up, DIAGNOSTIC_NONE);
            }
            _ => {}
        }
    }

    /// Runs the timers, and returns a packet to send. Call it until it returns None.
    pub(super) fn poll(&mut self, now: Instant, rng: &mut impl RngExt) -> Option<Packet> {
        if self.remote.take_if(|(_, deadline)| *deadline <= now).is_some()
            && matches!(self.state, State::Init | State::Up)
        {
            self.has_failed |= self.state == State::Up;
            self.set_state(State::Down, DIAGNOSTIC_DETECTION_TIME_EXPIRED);
        }
        if mem::take(&mut self.needs_final) {
            return Some(Packet { is_poll: false, is_final: true, ..self.build_packet() });
        }
        self.transmit_deadline(now).filter(|deadline| *deadline <= now)?;
        self.last_sent = Some(now);
        self.delay_percent = rng.random_range(75..=100);
        Some(self.build_packet())
    }

    /// Returns the time of the next call to [`Self::poll`].
    pub(super) fn next_deadline(&self, now: Instant) -> Instant {
        let detection = self.remote.map(|(_, deadline)| deadline);
        detection.into_iter().chain(self.transmit_deadline(now)).min().unwrap_or(now)
    }

    /// Ends the session, and returns the AdminDown packet for the router.
    pub(super) fn shut_down(mut self) -> Packet {
        self.set_state(State::AdminDown, DIAGNOSTIC_ADMIN_DOWN);
        self.build_packet()
    }

    fn set_state(&mut self, state: State, diagnostic: u8) {
        self.state = state;
        self.diagnostic = diagnostic;
        // The switch to the fast interval needs a poll sequence.
        self.is_polling = state == State::Up;
        self.last_sent = None;
    }

    /// Computes the deadline from the current intervals, so a shorter interval applies immediately.
    /// Returns None if the router wants no periodic packets.
    fn transmit_deadline(&self, now: Instant) -> Option<Instant> {
        let mut interval = self.desired_min_tx();
        if let Some((remote, _)) = self.remote {
            let is_demand = remote.is_demand && [self.state, remote.state] == [State::Up; 2];
            if remote.required_min_rx.is_zero() || (is_demand && !self.is_polling) {
                return None;
            }
            interval = interval.max(remote.required_min_rx);
        }
        Some(self.last_sent.map_or(now, |at| at + interval * self.delay_percent / 100))
    }

    fn desired_min_tx(&self) -> Duration {
        match self.state {
            State::Up => self.config.interval,
            _ => self.config.interval.max(SLOW_TX_INTERVAL),
        }
    }

    fn build_packet(&self) -> Packet {
        Packet {
            diagnostic: self.diagnostic,
            state: self.state,
            is_poll: self.is_polling,
            is_final: false,
            is_demand: false,
            multiplier: self.config.multiplier,
            my_discriminator: self.discriminator,
            your_discriminator: self.remote.map_or(0, |(packet, _)| packet.my_discriminator),
            desired_min_tx: self.desired_min_tx(),
            required_min_rx: self.config.interval,
        }
    }
}
