//! Reads the denied packets. In audit mode, also finds out which of their connections complete.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use weft_netlink::conntrack::{self, Entry, Tuple};
use weft_netlink::nflog::NflogReader;
use weft_netlink::socket::{NetlinkError, NetlinkSocket};
use weft_netlink::uapi::NETLINK_NETFILTER;
use weft_nftables::layout::signals::FIREWALL_LOG_GROUP;
use weft_policy::engine::RecentDenials;
use weft_policy::nflog::{self, Cause, DeniedPacket, DropLogLimiter, protocol_name};
use weft_proto::api::flows::Flow;

/// The time that a connection gets to complete. Conntrack keeps a closed one for at least 10 s.
const COMPLETION_DELAY: Duration = Duration::from_secs(1);
pub(crate) const DENIAL_REASON: &str = "no rule of the node firewall allows it";

pub(crate) struct Denials {
    reader: NflogReader,
    conntrack: NetlinkSocket,
    limiter: DropLogLimiter,
    recent: RecentDenials,
    /// The audited connections, each with the time of its check. The kernel limits their rate.
    unchecked: VecDeque<(Instant, Tuple)>,
}

impl Denials {
    pub(crate) fn open() -> Result<Self, NetlinkError> {
        Ok(Self {
            reader: NflogReader::open(FIREWALL_LOG_GROUP)?,
            conntrack: NetlinkSocket::open(NETLINK_NETFILTER)?,
            limiter: DropLogLimiter::default(),
            recent: RecentDenials::default(),
            unchecked: VecDeque::new(),
        })
    }

    /// Reads the logged packets, and returns true if there were any.
    pub(crate) fn read(&mut self, now: Instant) -> bool {
        let packets = self.reader.read(nflog::decode);
        for &packet in &packets {
            let DeniedPacket { cause, from, to, protocol, ports } = packet;
            let (source_port, port) = ports.unwrap_or_default();
            let is_audit = cause == Cause::NodeFirewall { is_audit: true };
            self.recent.add(packet, now);
            // A public address is scanned all day, so this does not belong in the normal log.
            if tracing::enabled!(tracing::Level::DEBUG) && self.limiter.should_log(packet, now) {
                let protocol = protocol_name(protocol);
                tracing::debug!(%from, %to, port, protocol, is_audit, "the node firewall denied a packet");
            }
            if is_audit {
                let tuple = Tuple::new(protocol, (from, source_port).into(), (to, port).into());
                self.unchecked.push_back((now + COMPLETION_DELAY, tuple));
            }
        }
        !packets.is_empty()
    }

    /// Returns the conntrack entries of the audited connections that have had time to complete.
    pub(crate) fn take_audited_entries(&mut self, now: Instant) -> Vec<Entry> {
        let due = self.unchecked.partition_point(|(check_at, _)| *check_at <= now);
        let look_up = |(_, tuple)| {
            let entry = conntrack::get(&mut self.conntrack, tuple).ok()??;
            (entry.original == tuple).then_some(entry)
        };
        self.unchecked.drain(..due).filter_map(look_up).collect()
    }

    pub(crate) fn flows(&mut self, now: Instant) -> Vec<Flow> {
        self.recent.list(now, |_, _| DENIAL_REASON.to_owned())
    }
}
