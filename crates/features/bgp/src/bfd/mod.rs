//! Single-hop BFD: drives the state machine with a socket and a timer.

pub(crate) mod fuzz;
mod machine;
mod packet;
mod socket;
#[cfg(test)]
mod tests;

use std::future::pending;
use std::io;
use std::sync::Mutex;
use std::time::Duration;

use tokio::sync::Notify;
use tokio::time::{Instant, sleep, timeout_at};
use weft_host::lock;
use weft_host::machine::rng;

use self::machine::BfdMachine;
use self::socket::{BfdSocket, find_local_address};
use crate::config::PeerConfig;
use crate::status::PeerState;

const SOCKET_RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// The BFD session of one peer. It runs even while BGP is down, because a router in strict mode
/// accepts BGP only after BFD is up.
#[derive(Default)]
pub(crate) struct BfdDriver {
    machine: Option<BfdMachine>,
    socket: Option<BfdSocket>,
}

impl BfdDriver {
    /// Runs the session, if the peer has one, and signals `failure` whenever it goes down. It is
    /// safe to cancel and resume.
    pub(crate) async fn run(
        &mut self,
        config: &PeerConfig,
        state: &Mutex<PeerState>,
        failure: &Notify,
    ) -> ! {
        let Some(timers) = config.bfd else { pending::<!>().await };
        let machine = self.machine.get_or_insert_with(|| BfdMachine::new(timers, &mut rng()));
        loop {
            let socket = match &mut self.socket {
                Some(socket) if machine.is_receiving() => socket,
                slot => match refresh_socket(slot, config) {
                    Ok(socket) => socket,
                    Err(error) => {
                        report(state, Some(&format!("cannot open a socket: {error}")));
                        sleep(SOCKET_RETRY_INTERVAL).await;
                        continue;
                    }
                },
            };
            let deadline = machine.next_deadline(Instant::now());
            if let Ok(Some(packet)) = timeout_at(deadline, socket.receive()).await {
                machine.receive(packet, Instant::now());
            }
            while let Some(packet) = machine.poll(Instant::now(), &mut rng()) {
                socket.send(&packet);
            }
            if tracing::enabled!(tracing::Level::DEBUG)
                && lock(state).is_bfd_up != machine.problem().is_none()
            {
                tracing::debug!(
                    peer = %config.address,
                    is_up = machine.problem().is_none(),
                    problem = machine.problem(),
                    "BFD state changed"
                );
            }
            report(state, machine.problem());
            if machine.take_failure() {
                failure.notify_waiters();
            }
        }
    }

    /// Tells the router that the session ends deliberately.
    pub(crate) fn shut_down(self) {
        if let (Some(machine), Some(socket)) = (self.machine, self.socket) {
            socket.send(&machine.shut_down());
        }
    }
}

/// Opens the socket if there is none, or if this node's address has changed.
fn refresh_socket<'a>(
    slot: &'a mut Option<BfdSocket>,
    config: &PeerConfig,
) -> io::Result<&'a mut BfdSocket> {
    let local = find_local_address(config)?;
    let socket = match slot.take().filter(|socket| socket.local == local) {
        Some(socket) => socket,
        None => BfdSocket::open(local, config.address.ip())?,
    };
    Ok(slot.insert(socket))
}

fn report(state: &Mutex<PeerState>, problem: Option<&str>) {
    let mut state = lock(state);
    state.is_bfd_up = problem.is_none();
    state.bfd_problem = problem.map(|problem| format!("BFD is not up: {problem}"));
}
