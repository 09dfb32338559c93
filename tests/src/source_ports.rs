//! Controls the source ports of the tests' clients.

use anyhow::{Result, ensure};
use weft_lab::netns::Netns;

use crate::env;

/// The start of the kernel's default `ip_local_port_range`.
const FIRST_EPHEMERAL_PORT: u16 = 32_768;

/// Shrinks the namespace's ephemeral port range to `WEFT_EPHEMERAL_PORTS` ports, if that is set.
pub(crate) fn limit_ephemeral_ports(netns: &Netns) -> Result<()> {
    let Some(count) = env::number::<u16>("WEFT_EPHEMERAL_PORTS") else { return Ok(()) };
    ensure!(count > 0, "WEFT_EPHEMERAL_PORTS must be at least 1");
    let last = FIRST_EPHEMERAL_PORT.saturating_add(count - 1);
    let setting = format!("net.ipv4.ip_local_port_range={FIRST_EPHEMERAL_PORT} {last}");
    netns.exec(&["sysctl", &setting]).map(drop)
}
