//! Where to look for a peer behind NAT. Pure.
//!
//! WireGuard calls a silent peer every five seconds, and so does the peer. Once both call the address
//! that the other's router has chosen, each has opened its own router for the other.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use weft_dataplane::wireguard::{Endpoint, Tunnel};
use weft_host::collections::CollectTree;
use weft_proto::id::NodeId;
use weft_proto::wire::v1::EndpointAsk;

use super::Guesses;

/// A tunnel from which something has come within this time is left alone.
const SILENCE: Duration = Duration::from_secs(4);
/// Each address is tried for so long: two calls from each side.
const TURN: Duration = Duration::from_secs(12);
/// Others are asked about a peer this often; after [`TURN`] only once in that time.
const ASK: Duration = Duration::from_secs(1);
/// Addresses that are kept of what others tell.
const TOLD: usize = 2;

#[derive(Debug)]
struct Peer {
    received: u64,
    /// When that has last grown.
    heard: Option<Instant>,
    sought_since: Option<Instant>,
    next_question: Instant,
    /// Where others see it, and since when.
    told: Vec<SocketAddr>,
    told_since: Instant,
}

/// See the module.
#[derive(Debug, Default)]
pub(super) struct Search(BTreeMap<NodeId, Peer>);

impl Search {
    /// Takes the state of the tunnels; returns the peers to ask others about.
    pub(super) fn note(
        &mut self,
        now: Instant,
        tunnels: &BTreeMap<NodeId, Tunnel>,
        fails: impl Fn(NodeId) -> bool,
    ) -> Vec<NodeId> {
        self.0.retain(|node, _| tunnels.contains_key(node));
        let mut questions = Vec::new();
        for (node, tunnel) in tunnels {
            let received = tunnel.received;
            let peer = self.0.entry(*node).or_insert_with(|| Peer {
                received,
                // An earlier life may have left a tunnel that works.
                heard: (received > 0).then_some(now),
                sought_since: None,
                next_question: now,
                told: Vec::new(),
                told_since: now,
            });
            if std::mem::replace(&mut peer.received, received) < received {
                peer.heard = Some(now);
            }
            if !fails(*node) || peer.heard.is_some_and(|at| now < at + SILENCE) {
                (peer.sought_since, peer.next_question) = (None, now);
                peer.told.clear();
                continue;
            }
            let since = *peer.sought_since.get_or_insert(now);
            if now >= peer.next_question && questions.len() < EndpointAsk::MOST {
                peer.next_question = now + if now < since + TURN { ASK / 2 } else { TURN };
                questions.push(*node);
            }
        }
        questions
    }

    /// What others have answered about these peers, the best witness first.
    pub(super) fn learn(&mut self, now: Instant, asked: &[NodeId], found: &[(NodeId, SocketAddr)]) {
        for node in asked {
            let Some(peer) = self.0.get_mut(node) else { continue };
            let mut told = Vec::new();
            for (_, address) in found.iter().filter(|(of, at)| of == node && is_usable(*at)) {
                if told.len() < TOLD && !told.contains(address) {
                    told.push(*address);
                }
            }
            // News is tried at once. Witnesses change, and their order must not keep the turns from
            // going on.
            if told.iter().any(|address| !peer.told.contains(address)) {
                (peer.told, peer.told_since) = (told, now);
            }
        }
    }

    /// `known` gives a peer's address at which the mesh reaches it, if any, and its own.
    pub(super) fn guesses(
        &self,
        now: Instant,
        known: impl Fn(NodeId) -> Option<(Option<SocketAddr>, SocketAddr)>,
    ) -> Guesses {
        let guess = |(node, peer): (&NodeId, &Peer)| {
            let since = peer.sought_since?.max(peer.told_since);
            let (reached, own) = known(*node)?;
            let mut addresses: Vec<_> = reached.iter().chain(&peer.told).copied().collect();
            // Two sites may be joined by routes, and leave for the witnesses by NAT.
            addresses.extend(addresses.is_empty().then_some(own));
            let turn = now.saturating_duration_since(since).as_secs() / TURN.as_secs();
            let address = if turn == 3 { own } else { addresses[turn as usize % addresses.len()] };
            Some((*node, Endpoint::Guess { address, received: peer.received }))
        };
        self.0.iter().filter_map(guess).collect_tree()
    }
}

/// A witness may lie.
fn is_usable(address: SocketAddr) -> bool {
    let ip = address.ip();
    ip.is_ipv4()
        && address.port() != 0
        && !(ip.is_loopback() || ip.is_multicast() || ip.is_unspecified())
}

#[cfg(test)]
mod tests {
    use super::*;

    const PEER: NodeId = NodeId([2; 16]);

    fn at(text: &str) -> SocketAddr {
        text.parse().unwrap()
    }

    struct Run(Search, Instant);

    impl Run {
        /// Whether others are asked, and the address that is tried.
        fn second(
            &mut self,
            second: u64,
            received: u64,
            told: &[&str],
        ) -> (bool, Option<SocketAddr>) {
            let now = self.1 + Duration::from_secs(second);
            let tunnels = [(PEER, Tunnel { endpoint: None, received })].into();
            let asked = self.0.note(now, &tunnels, |_| true);
            self.0.learn(now, &asked, &told.iter().map(|it| (PEER, at(it))).collect::<Vec<_>>());
            let guess = self.0.guesses(now, |_| Some((None, at("192.168.1.2:6786")))).remove(&PEER);
            let Some(Endpoint::Guess { address, .. }) = guess else {
                return (!asked.is_empty(), None);
            };
            (!asked.is_empty(), Some(address))
        }
    }

    #[test]
    fn a_peer_is_sought_where_others_see_it_until_it_is_heard() {
        let mut run = Run(Search::default(), Instant::now());
        let (first, moved) = ("203.0.113.1:40000", "203.0.113.9:6786");
        assert_eq!(run.second(0, 0, &["127.0.0.1:1"]), (true, Some(at("192.168.1.2:6786"))));
        assert_eq!(run.second(1, 0, &[first]), (true, Some(at(first))));
        assert_eq!(run.second(2, 148, &[first]), (false, None));
        assert_eq!(run.second(5, 148, &[moved]), (false, None));
        assert_eq!(run.second(6, 148, &[moved]), (true, Some(at(moved))));
    }

    #[test]
    fn every_address_gets_its_turn_and_questions_become_rare() {
        let mut run = Run(Search::default(), Instant::now());
        let told = ["203.0.113.1:1", "203.0.113.1:2"];
        let all: Vec<_> = (0..120).map(|second| run.second(second, 0, &told)).collect();
        let tried = |address| all.iter().filter(|(_, it)| *it == Some(at(address))).count();
        assert_eq!((tried(told[0]), tried(told[1]), tried("192.168.1.2:6786")), (60, 48, 12));
        assert_eq!(all[60..].iter().filter(|(asked, _)| *asked).count(), 5);
    }
}
