//! Notices when a container brings its interface up again. The kernel has then lost the gateway's neighbor entry.

use std::collections::BTreeSet;
use std::io;

use tokio::io::Interest;
use weft_host::async_fd;
use weft_netlink::events::Events;
use weft_netlink::route::Link;
use weft_netlink::uapi::{NETLINK_ROUTE, RTNLGRP_LINK};
use weft_proto::names::host_ifname;

use crate::driver::Driver;
use crate::second_address::Trigger;

/// Reconciles each container whose host-side veth reports a carrier. Returns only after an error.
pub(crate) async fn follow(driver: &Driver) -> io::Result<()> {
    let mut events = Events::subscribe(NETLINK_ROUTE, &[RTNLGRP_LINK], |_| Ok(()))?;
    let descriptor = events.fd().try_clone_to_owned()?;
    let socket = async_fd::register(descriptor, Interest::READABLE)?;
    loop {
        socket.readable().await?.clear_ready();
        let mut names = BTreeSet::new();
        let has_lost_events = events.drain(&[], |_, payload| {
            names.extend(Link::parse(payload).filter(|link| link.carrier).map(|link| link.name));
            false
        });
        let endpoints = driver.state().endpoints().to_vec();
        for endpoint in endpoints {
            let key = endpoint.key();
            let is_up =
                has_lost_events || names.contains(&host_ifname(&key.container_id, &key.ifname));
            if let Some(sandbox) = endpoint.sandbox.filter(|_| is_up) {
                driver.reconcile_second_address(&sandbox, Trigger::LinkUp).await;
            }
        }
    }
}
