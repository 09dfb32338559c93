//! `agent capture`, on the node of a pod. A packet socket would need `NET_RAW`, so rules log the
//! pod's packets to this process (NFLOG), and the command fetches them a few times a second.
//!
//! Other nodes get headers only: root on one node is not to read what pods of all others say.

mod packet;
pub(crate) mod pcapng;

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use serde::{Deserialize, Serialize};
use tokio::sync::oneshot;
use weft_host::lock;
use weft_host::text::hex;
use weft_netlink::codec::{F_ACK, Writer, attr, be32, text};
use weft_netlink::nft::batch::header;
use weft_netlink::nft::expr::{ACCEPT, Rule};
use weft_netlink::socket::{Refused, Requests};
use weft_proto::Family;

use super::tap::{self, Place, Table};
use super::{Asker, locate};
use crate::daemon::App;

/// `NFULNL_MSG_PACKET` and `NFULNL_MSG_CONFIG`.
const PACKET: u16 = 4 << 8;
const CONFIG: u16 = PACKET | 1;
/// A capture whose packets nobody fetches ends after this.
const ABANDONED: Duration = Duration::from_secs(5);
/// Bytes that wait to be fetched. Packets beyond them are counted as lost.
const WAITING: usize = 1 << 20;
/// Enough for the longest headers of IPv4 and TCP.
const HEADERS: u32 = 128;
/// The most that the kernel copies.
const WHOLE: u32 = 65_531;

/// What to capture. Each node takes the ends that are its own.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Wish {
    pub(crate) id: u64,
    /// One or two: an address of the pod, and those that it must be talking to, if any.
    pub(crate) ends: Vec<(IpAddr, Vec<IpAddr>)>,
    /// Of TCP, UDP or SCTP, on either side.
    pub(crate) port: Option<u16>,
}

/// A packet on a pod's interface.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Packet {
    /// Unix microseconds, by the clock of its node.
    pub(crate) at_us: u64,
    /// Index in [`Wish::ends`].
    pub(crate) end: u8,
    /// The pod has sent it.
    pub(crate) sent: bool,
    /// Before it was cut.
    pub(crate) length: u32,
    pub(crate) hex: String,
}

/// What has come since the last question.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(crate) struct Packets {
    pub(crate) packets: Vec<Packet>,
    pub(crate) lost: u64,
}

pub(super) struct Capture {
    asker: Asker,
    pub(super) waiting: Packets,
    bytes: usize,
    fetched: Instant,
    /// The number that the kernel's next message should have.
    next: u32,
}

impl Capture {
    pub(super) fn new(asker: Asker) -> Self {
        Self { asker, waiting: Packets::default(), bytes: 0, fetched: Instant::now(), next: 0 }
    }

    /// Takes a message of the log group.
    pub(super) fn add(&mut self, payload: &[u8], at_us: u64) -> Option<()> {
        let body = payload.get(4..)?;
        let number = be32(attr(body, 12)?)?;
        self.waiting.lost += u64::from(number.wrapping_sub(self.next));
        self.next = number.wrapping_add(1);
        let (bytes, mark) = (attr(body, 9)?, text(attr(body, 10)?).parse::<u8>().ok()?);
        if self.bytes >= WAITING {
            self.waiting.lost += 1;
            return None;
        }
        let kept = if self.asker == Asker::ThisNode { bytes } else { packet::headers(bytes) };
        self.bytes += kept.len() + size_of::<Packet>();
        let (end, sent, length) = (mark / 2, mark % 2 == 1, packet::length(bytes));
        self.waiting.packets.push(Packet { at_us, end, sent, length, hex: hex(kept) });
        Some(())
    }
}

/// The captures that are under way on this node.
#[derive(Default)]
pub(super) struct Captures(Arc<Mutex<BTreeMap<u64, Capture>>>);

impl Captures {
    /// Hands over what waits. After the `last` time the capture ends.
    pub(super) fn fetch(&self, id: u64, last: bool, asker: Asker) -> Result<Packets, String> {
        let mut all = lock(&self.0);
        let capture = all.get_mut(&id).filter(|capture| capture.asker == asker).ok_or_else(|| {
            format!("the capture has ended: its agent has restarted, or nothing was read for {ABANDONED:?}")
        })?;
        (capture.bytes, capture.fetched) = (0, Instant::now());
        let packets = std::mem::take(&mut capture.waiting);
        if last {
            all.remove(&id);
        }
        Ok(packets)
    }
}

/// The rules for one end. A packet that one of them logs passes none of the others.
fn rules(
    end: usize,
    device: &str,
    peers: &[IpAddr],
    port: Option<u16>,
    group: u16,
) -> Vec<(Place, Rule)> {
    let peers: Vec<_> =
        if peers.is_empty() { vec![None] } else { peers.iter().copied().map(Some).collect() };
    let ports = |port| {
        [6, 17, 132].into_iter().flat_map(move |l4| [true, false].map(|to| Some((l4, port, to))))
    };
    let ports: Vec<_> = port.map_or_else(|| vec![None], |port| ports(port).collect());
    let mut rules = Vec::new();
    for (place, sent) in [(Place::Arriving, true), (Place::Leaving, false)] {
        for (peer, port) in
            peers.iter().flat_map(|peer| ports.iter().map(move |port| (*peer, *port)))
        {
            let rule = if sent { Rule::default().iif(device) } else { Rule::default().oif(device) };
            let rule = match peer {
                Some(peer) if sent => rule.family(Family::of(peer)).destination(peer.into()),
                Some(peer) => rule.family(Family::of(peer)).source(peer.into()),
                None => rule,
            };
            let rule = match port {
                Some((l4, port, true)) => rule.l4proto(l4).dport(port, port),
                Some((l4, port, false)) => rule.l4proto(l4).sport_from(port).sport_to(port),
                None => rule,
            };
            let mark = (2 * end + usize::from(sent)).to_string();
            rules.push((place, rule.log(&mark, group, WHOLE).verdict(ACCEPT, None)));
        }
    }
    rules
}

/// Binds a log group that nobody else has.
fn bind(bytes: u32) -> Result<(Requests, u16), Refused> {
    const BIND: u8 = 1;
    const COPY_PACKET: u8 = 2;
    const NUMBERED: u16 = 1;
    let (mut socket, mut tries) = (tap::netfilter()?, 0..4);
    loop {
        let group = rand::random::<u16>() | 0x8000;
        let (mut request, seq) = (Writer::default(), socket.next_seq());
        request.message(CONFIG, F_ACK, seq, |w| {
            header(w, 0, group);
            w.attr(1, &[BIND]);
            w.attr(2, &[&bytes.to_be_bytes()[..], &[COPY_PACKET, 0]].concat());
            // Each packet at once: it gets its time when it is read.
            w.attr_be32(5, 1);
            w.attr(6, &NUMBERED.to_be_bytes());
        });
        match socket.send(&request)?.pop() {
            None => return Ok((socket, group)),
            Some(refused) if tries.next().is_none() => return Err(refused),
            Some(_) => {}
        }
    }
}

/// Starts a capture; true if it has whole packets.
pub(super) async fn begin(app: &App, wish: Wish, asker: Asker) -> Result<bool, String> {
    let Wish { id, ends, port } = wish;
    if ends.len() > 2 || ends.iter().any(|(_, peers)| peers.len() > 2) {
        return Err("a capture has at most two ends, with two addresses each".to_owned());
    }
    let own = |(end, (pod, peers))| Some((end, locate::device(app, pod)?, peers));
    let ends: Vec<(usize, String, Vec<IpAddr>)> =
        ends.into_iter().enumerate().filter_map(own).collect();
    if ends.is_empty() {
        return Err("the pod is not there any more".to_owned());
    }
    let (all, (tell, told)) = (Arc::clone(&app.health.diagnoses.captures.0), oneshot::channel());
    if lock(&all).contains_key(&id) {
        return Err("this capture runs already".to_owned());
    }
    tap::spawn(app, move || {
        let mut tell = Some(tell);
        let ended = bind(if asker == Asker::ThisNode { WHOLE } else { HEADERS }).and_then(
            |(socket, group)| {
                let start = || {
                    let rules = ends
                        .iter()
                        .flat_map(|(end, device, peers)| rules(*end, device, peers, port, group));
                    let table = Table::new(rules.collect())?;
                    lock(&all).insert(id, Capture::new(asker));
                    let _ = tell.take().map(|tell| tell.send(Ok(())));
                    Ok(table)
                };
                tap::listen(socket, None, start, |_, message| {
                    let mut all = lock(&all);
                    let Some(capture) = all.get_mut(&id) else { return false };
                    if let Some((PACKET, payload)) = message {
                        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
                        capture.add(payload, u64::try_from(now.as_micros()).unwrap_or(0));
                    }
                    capture.fetched.elapsed() < ABANDONED
                })
            },
        );
        lock(&all).remove(&id);
        let _ = tell.map(|tell| tell.send(ended));
    })?;
    told.await.map_err(|error| error.to_string())?.map_err(|why| tap::refusal(&why))?;
    tracing::info!("packets of a pod are being captured, for a command on {asker}");
    Ok(asker == Asker::ThisNode)
}

#[cfg(test)]
mod tests {
    use weft_proto::id::NodeId;

    use super::*;

    fn message(number: u32, packet: &[u8]) -> Vec<u8> {
        let mut w = Writer::default();
        header(&mut w, 2, 0x8000);
        w.attr_str(10, "3");
        w.attr_be32(12, number);
        w.attr(9, packet);
        w.bytes().to_vec()
    }

    #[test]
    fn what_does_not_fit_is_counted_and_only_the_asker_gets_the_rest() {
        let mut capture = Capture::new(Asker::ThisNode);
        // The kernel has lost the first five.
        (5..105).for_each(|number| _ = capture.add(&message(number, &[0x45; 60_000]), 1));
        let captures = Captures::default();
        lock(&captures.0).insert(7, capture);
        assert!(captures.fetch(7, true, Asker::Node(NodeId([1; 16]))).is_err());
        let Packets { packets, lost } = captures.fetch(7, true, Asker::ThisNode).unwrap();
        assert_eq!((packets.len(), lost, packets[0].end, packets[0].sent), (18, 87, 1, true));
        assert!(captures.fetch(7, false, Asker::ThisNode).is_err(), "that was the last");
    }
}
