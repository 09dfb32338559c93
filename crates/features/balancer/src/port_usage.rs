//! Warns when this node runs out of source ports of an egress IP. The kernel then drops new
//! connections without any notification, so the ports are counted in the conntrack table.

use std::collections::{BTreeMap, HashMap};
use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

use weft_host::{aligned_timer, lock, machine};
use weft_netlink::conntrack::uapi::IPS_SRC_NAT;
use weft_netlink::conntrack::{self, Filter};
use weft_netlink::socket::{NetlinkError, NetlinkSocket};
use weft_netlink::uapi::NETLINK_NETFILTER;
use weft_proto::api::Reason;

use crate::engine::Outputs;
use crate::problem::Problem;

const MIN_CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// The pause after a check is this many times as long as the check, up to [`MAX_CHECK_INTERVAL`].
const CHECK_COOLDOWN_FACTOR: u32 = 100;
/// Shorter than conntrack's UDP timeout of 30 s, so that a burst cannot expire between two checks.
const MAX_CHECK_INTERVAL: Duration = Duration::from_secs(20);
/// The kernel gives up its search for a free port before all ports are in use.
const WARNING_THRESHOLD_PERCENT: usize = 80;

/// Keeps [`Outputs::port_shortage`] up to date. It reads conntrack only while a local pod has an
/// egress IP.
pub(crate) async fn monitor(outputs: &Outputs) {
    loop {
        let (start, share_sizes) = (Instant::now(), lock(&outputs.egress).used_share_sizes());
        let result = if share_sizes.is_empty() {
            Ok(None)
        } else {
            machine::blocking(move || find_shortage(&share_sizes)).await.unwrap_or(Ok(None))
        };
        *lock(&outputs.port_shortage) = result.unwrap_or_else(|error| {
            let why = format!("cannot count the egress IPs' ports in conntrack: {error}");
            Some(Problem::new(Reason::LoadBalancerFailed, &why))
        });
        let cooldown = start.elapsed() * CHECK_COOLDOWN_FACTOR;
        aligned_timer::wait_at_most(cooldown.clamp(MIN_CHECK_INTERVAL, MAX_CHECK_INTERVAL)).await;
    }
}

/// Returns a problem if the connections to one destination use most ports of a share.
fn find_shortage(share_sizes: &BTreeMap<IpAddr, usize>) -> Result<Option<Problem>, NetlinkError> {
    let mut counts = HashMap::<(IpAddr, SocketAddr, u8), usize>::new();
    let with_snat = Filter::Status { mask: IPS_SRC_NAT, value: IPS_SRC_NAT };
    conntrack::dump(&mut NetlinkSocket::open(NETLINK_NETFILTER)?, with_snat, |entry| {
        let source = entry.reply.destination.ip();
        if share_sizes.contains_key(&source) {
            *counts.entry((source, entry.reply.source, entry.reply.protocol)).or_default() += 1;
        }
    })?;
    let shortage = counts
        .into_iter()
        .filter(|((source, ..), used)| {
            used * 100 >= share_sizes[source] * WARNING_THRESHOLD_PERCENT
        })
        .min();
    Ok(shortage.map(|((source, destination, _), _)| {
        let why = format!(
            "connections to {destination} use at least {WARNING_THRESHOLD_PERCENT}% of the {} ports \
             that this node has of the egress IP {source}",
            share_sizes[&source]
        );
        Problem::new(Reason::EgressPortsLow, &why)
    }))
}
