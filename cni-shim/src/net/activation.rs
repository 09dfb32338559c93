//! Waits until a new veth transmits packets.
//!
//! The host-side veth comes up before its peer, and so without a carrier. The kernel activates its
//! qdisc only later, in the linkwatch work queue, and drops all packets for the pod until then.

use std::thread::sleep;
use std::time::{Duration, Instant};

use nix::libc::{IF_OPER_UP, IFLA_OPERSTATE};
use weft_netlink::codec::attr;
use weft_netlink::route;

use super::socket::{KernelError, Socket};

/// Linkwatch defers an event by at most a second.
const ACTIVATION_TIMEOUT: Duration = Duration::from_millis(1100);
const POLL_INTERVAL: Duration = Duration::from_micros(200);
const IFINFOMSG_LEN: usize = 16;

/// Waits until the link's operational state is up. Since Linux 6.8, the query itself runs the
/// pending work. A timeout is not an error, because the kernel still activates the link later.
pub(crate) fn wait_for_activation(host: &mut Socket, index: u32) -> Result<(), KernelError> {
    let deadline = Instant::now() + ACTIVATION_TIMEOUT;
    loop {
        let states = host.query(&route::get_link(index), "query the veth's state", oper_state)?;
        if states.contains(&IF_OPER_UP) || Instant::now() >= deadline {
            return Ok(());
        }
        sleep(POLL_INTERVAL);
    }
}

fn oper_state(link: &[u8]) -> Option<i32> {
    let state = attr(link.get(IFINFOMSG_LEN..)?, IFLA_OPERSTATE)?;
    state.first().copied().map(i32::from)
}
