//! The probes of a test. They have sockets of their own, because those of the standing probes
//! answer only a few a second.

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use nix::sys::socket::{setsockopt, sockopt};
use tokio::net::UdpSocket;
use tokio::sync::Notify;
use weft_host::{lock, machine};

use super::{Arrivals, Count, NODES, Path};
use crate::diagnose::connect::micros;
use crate::nodes::detour::SOURCE_PORTS;
use crate::nodes::probe::{Fragments, prepare, udp_payload};

/// Tests at one time.
const RUNS: usize = 4;
/// A test that nobody ends is over after this.
const LIFE: Duration = Duration::from_secs(40);
/// Most rounds of a pass. A round is a small and a full-size probe to each node.
const ROUNDS: usize = 25;
/// Between two rounds.
const PAUSE: Duration = Duration::from_millis(5);
/// Rounds times paths in the whole cluster, for the first pass. Paths grow with the square of the
/// nodes, and virtual machines may all share one host.
const FIRST_PASS: usize = 7500;
/// Rounds times paths of one node, for the second. It looks more closely at those that have lost
/// something.
const SECOND_PASS: usize = 1500;
/// How long each pass waits after an answer for the next one, beside twice the longest round trip.
const PATIENCE: [Duration; 2] = [Duration::from_millis(400), Duration::from_millis(700)];
/// How long it waits at most for all: the command gives this step six seconds.
const LONGEST_WAIT: Duration = Duration::from_millis(2200);
/// Between two looks whether all have come.
const LOOK: Duration = Duration::from_millis(25);
/// Paths on which the largest size that gets through is looked for, and the sizes tried on each.
const SEARCHES: usize = 8;
const SIZES: u32 = 100;
/// Probes for a node that is gone wait in the kernel, and count against the socket's buffer.
const BUFFER: usize = 8 << 20;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Kind {
    Small,
    Large,
    /// In between, to find what gets through.
    Sized,
}

/// The test's number, kind, whether it is an answer, size and the sender's clock; then padding.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::diagnose) struct Probe {
    run: u64,
    kind: Kind,
    answer: bool,
    size: u16,
    sent_us: u32,
}

impl Probe {
    const LENGTH: usize = 16;

    pub(in crate::diagnose) fn encode(self, length: usize) -> Vec<u8> {
        let mut bytes = self.run.to_be_bytes().to_vec();
        bytes.extend([self.kind as u8, u8::from(self.answer)]);
        bytes.extend(self.size.to_be_bytes());
        bytes.extend(self.sent_us.to_be_bytes());
        bytes.resize(length.max(Self::LENGTH), 0);
        bytes
    }

    pub(in crate::diagnose) fn decode(bytes: &[u8]) -> Option<Self> {
        let (run, rest) = bytes.split_first_chunk()?;
        let [kind, answer, s0, s1, t0, t1, t2, t3] = *rest.first_chunk()?;
        Some(Self {
            run: u64::from_be_bytes(*run),
            kind: *[Kind::Small, Kind::Large, Kind::Sized].get(usize::from(kind))?,
            answer: answer != 0,
            size: u16::from_be_bytes([s0, s1]),
            sent_us: u32::from_be_bytes([t0, t1, t2, t3]),
        })
    }
}

impl Count {
    fn add(&mut self, probe: Probe) {
        self.small = self.small.saturating_add(u32::from(probe.kind == Kind::Small));
        self.large = self.large.saturating_add(u32::from(probe.kind == Kind::Large));
        self.largest = self.largest.max(probe.size.into());
    }
}

/// What has gone to one address, and come from it.
#[derive(Debug, Clone, Default)]
struct Tally {
    sent: Count,
    answered: Count,
    arrived: Count,
    rtt_us: Option<u32>,
    error: Option<String>,
}

impl Tally {
    fn is_whole(&self) -> bool {
        self.answered.small >= self.sent.small && self.answered.large >= self.sent.large
    }
}

/// The tests that are under way on this node.
#[derive(Default)]
pub(crate) struct Runs(Arc<Mutex<BTreeMap<u64, Arc<Run>>>>);

/// One of them.
pub(crate) struct Run {
    number: u64,
    began: Instant,
    /// [`SOURCE_PORTS`] sockets for each family. The kernel derives the tunnel's source port from a
    /// probe's ports, so probes from different sockets cross different links of a bond or ECMP group.
    /// Other nodes send to the first socket of the family.
    sockets: Vec<(SocketAddr, UdpSocket)>,
    tallies: Mutex<BTreeMap<IpAddr, Tally>>,
    ended: Notify,
}

fn open(address: IpAddr) -> io::Result<(SocketAddr, UdpSocket)> {
    let socket = std::net::UdpSocket::bind((address, 0))?;
    prepare(&socket, Fragments::Never)?;
    // Without the right to it, the usual size does for all but large tests.
    let _ = setsockopt(&socket, sockopt::SndBufForce, &BUFFER);
    let _ = setsockopt(&socket, sockopt::RcvBufForce, &BUFFER);
    Ok((socket.local_addr()?, UdpSocket::from_std(socket)?))
}

impl Runs {
    /// Opens a port at each of these addresses, and answers there until the test ends.
    pub(super) fn begin(&self, number: u64, own: &[IpAddr]) -> Result<Vec<SocketAddr>, String> {
        let mut runs = lock(&self.0);
        if runs.len() >= RUNS || runs.contains_key(&number) {
            return Err(format!("it takes part in other tests: try again in {LIFE:?}"));
        }
        let open =
            |ip: &IpAddr| open(*ip).map_err(|e| format!("it cannot open a port at {ip}: {e}"));
        let addresses = own.iter().cycle().take(own.len() * SOURCE_PORTS);
        let sockets = addresses.map(open).collect::<Result<Vec<_>, _>>()?;
        let ports = sockets.iter().take(own.len()).map(|(at, _)| *at).collect();
        let (tallies, ended) = Default::default();
        let run = Arc::new(Run { number, began: Instant::now(), sockets, tallies, ended });
        runs.insert(number, Arc::clone(&run));
        let runs = Arc::clone(&self.0);
        machine::spawn(async move {
            tokio::select! {
                _ = join_all(run.sockets.iter().map(|(_, socket)| run.listen(socket))) => {}
                _ = tokio::time::timeout(LIFE, run.ended.notified()) => {}
            }
            lock(&runs).remove(&number);
        });
        Ok(ports)
    }

    pub(super) fn get(&self, number: u64) -> Result<Arc<Run>, String> {
        let run = lock(&self.0).get(&number).cloned();
        run.ok_or_else(|| "its agent has restarted during the test, or given up waiting".to_owned())
    }

    /// Closes the ports; what has arrived there.
    pub(crate) fn end(&self, number: u64) -> Result<Arrivals, String> {
        let run = self.get(number)?;
        run.ended.notify_one();
        Ok(lock(&run.tallies).iter().map(|(from, tally)| (*from, tally.arrived)).collect())
    }
}

impl Run {
    /// Counts and answers. An answer is never longer than its probe.
    async fn listen(&self, socket: &UdpSocket) {
        let mut head = [0; Probe::LENGTH];
        while let Ok((length, from)) = socket.recv_from(&mut head).await {
            let probe = head.get(..length).and_then(Probe::decode);
            let Some(probe) = probe.filter(|probe| probe.run == self.number) else { continue };
            let mut tallies = lock(&self.tallies);
            if tallies.len() > 2 * NODES && !tallies.contains_key(&from.ip()) {
                continue;
            }
            let tally = tallies.entry(from.ip()).or_default();
            if probe.answer {
                let rtt = micros(self.began).saturating_sub(probe.sent_us);
                tally.rtt_us = Some(tally.rtt_us.map_or(rtt, |least| least.min(rtt)));
                tally.answered.add(probe);
            } else {
                tally.arrived.add(probe);
                let _ = socket.try_send_to(&Probe { answer: true, ..probe }.encode(0), from);
            }
        }
    }

    fn socket(&self, to: SocketAddr, index: usize) -> Option<&(SocketAddr, UdpSocket)> {
        let mut of_family = self.sockets.iter().filter(|(own, _)| own.is_ipv4() == to.is_ipv4());
        of_family.nth(index % SOURCE_PORTS)
    }

    /// Sends an IP packet of `size` bytes, or the smallest there is, from the socket with this index.
    fn send(&self, to: SocketAddr, kind: Kind, size: u32, index: usize) {
        let Some((_, socket)) = self.socket(to, index) else { return };
        let size = u16::try_from(size).unwrap_or(u16::MAX);
        let probe =
            Probe { run: self.number, kind, answer: false, size, sent_us: micros(self.began) };
        let sent = socket.try_send_to(&probe.encode(udp_payload(to.ip(), size.into())), to);
        let mut tallies = lock(&self.tallies);
        let tally = tallies.entry(to.ip()).or_default();
        match sent {
            Ok(_) => tally.sent.add(probe),
            // A full buffer here says nothing of the path.
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
            Err(error) => {
                tally.sent.add(probe);
                tally.error = Some(error.to_string());
            }
        }
    }

    fn tally(&self, of: SocketAddr) -> Tally {
        lock(&self.tallies).get(&of.ip()).cloned().unwrap_or_default()
    }

    /// The round trip to the node that is slowest to answer.
    fn slowest(&self) -> Duration {
        let micros = lock(&self.tallies).values().filter_map(|tally| tally.rtt_us).max();
        Duration::from_micros(micros.unwrap_or(0).into())
    }

    /// Probes the paths to all `peers` but this node. A full-size probe has the smaller of the two MTUs.
    pub(super) async fn probe(&self, peers: &[(SocketAddr, u32)], mtu: u32) -> Vec<Path> {
        let other = |at: SocketAddr| self.socket(at, 0).is_some_and(|(own, _)| own.ip() != at.ip());
        let peers = peers.iter().filter(|(at, _)| other(*at));
        let peers: Vec<_> = peers.map(|(at, theirs)| (*at, mtu.min(*theirs))).collect();
        for (_, socket) in &self.sockets {
            let _ = socket.writable().await;
        }
        let mut open = peers.clone();
        let first = (FIRST_PASS / peers.len().max(1), 1, PATIENCE[0]);
        for (budget, least, patience) in [first, (SECOND_PASS, 2, PATIENCE[1])] {
            let Some(rounds) = budget.checked_div(open.len()) else { break };
            self.search(&open).await;
            // Where nodes are that busy, what is missing is late, and more probes would make it worse.
            let rounds = if self.slowest() > PATIENCE[0] { 0 } else { rounds };
            let rounds = rounds.clamp(least, ROUNDS);
            // Both passes use the same sockets, so a dead link loses a second probe.
            for round in 0..rounds {
                for (to, full) in &open {
                    // Where one probe has to do: a path that carries a large one carries small ones.
                    if rounds > 1 {
                        self.send(*to, Kind::Small, 0, 2 * round + 1);
                    }
                    self.send(*to, Kind::Large, *full, 2 * round);
                }
                tokio::time::sleep(PAUSE).await;
            }
            self.wait(&mut open, patience).await;
        }
        let path = |(to, _): &(SocketAddr, u32)| {
            let Tally { sent, rtt_us, error, .. } = self.tally(*to);
            Path { to: to.ip(), sent, rtt_us, error }
        };
        peers.iter().map(path).collect()
    }

    /// Takes the paths whose answers are all there out of `open`. It waits while answers keep coming:
    /// to take late ones for lost would bring a second pass upon nodes that are busy already.
    async fn wait(&self, open: &mut Vec<(SocketAddr, u32)>, patience: Duration) {
        let began = tokio::time::Instant::now();
        let (mut seen, mut last) = (0, began);
        loop {
            tokio::time::sleep(LOOK).await;
            let quiet = patience + 2 * self.slowest();
            let tallies = lock(&self.tallies);
            open.retain(|(to, _)| tallies.get(&to.ip()).is_some_and(|tally| !tally.is_whole()));
            let count = |it: &Tally| u64::from(it.answered.small) + u64::from(it.answered.large);
            let answers: u64 = tallies.values().map(count).sum();
            if answers > seen {
                (seen, last) = (answers, tokio::time::Instant::now());
            }
            if open.is_empty() || last.elapsed() >= quiet || began.elapsed() >= LONGEST_WAIT {
                return;
            }
        }
    }

    /// Tries sizes on paths that have carried small probes and no large one.
    async fn search(&self, paths: &[(SocketAddr, u32)]) {
        let narrow = |(to, _): &&(SocketAddr, u32)| {
            let answered = self.tally(*to).answered;
            answered.small > 0 && answered.large == 0
        };
        for (to, full) in paths.iter().filter(narrow).take(SEARCHES) {
            let step = (full / SIZES / 10 * 10).max(10);
            for size in (1..SIZES).filter_map(|less| full.checked_sub(less * step)) {
                self.send(*to, Kind::Sized, size, 0);
            }
            tokio::time::sleep(PAUSE).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn probes_are_counted_where_they_arrive_and_only_those_of_the_test() {
        let [one, other, stranger] = [(); 3].map(|()| Runs::default());
        let ip = |last| IpAddr::from([127, 0, 0, last]);
        one.begin(7, &[ip(1)]).unwrap();
        stranger.begin(8, &[ip(3)]).unwrap();
        let peers = [(other.begin(7, &[ip(2)]).unwrap()[0], 1400)];
        let paths = one.get(7).unwrap().probe(&peers, 1450).await;
        assert!(paths[0].sent.large >= 25 && paths[0].rtt_us.is_some(), "{paths:?}");
        assert_eq!(paths[0].sent.largest, 1400);
        assert_eq!(stranger.get(8).unwrap().probe(&peers, 1450).await[0].rtt_us, None);
        assert_eq!(other.end(7).unwrap(), [(ip(1), paths[0].sent)]);
    }

    #[tokio::test(start_paused = true)]
    async fn probes_come_from_many_source_ports() {
        let (runs, peer) = (Runs::default(), std::net::UdpSocket::bind("127.0.0.2:0").unwrap());
        peer.set_nonblocking(true).unwrap();
        runs.begin(7, &[[127, 0, 0, 1].into()]).unwrap();
        runs.get(7).unwrap().probe(&[(peer.local_addr().unwrap(), 100)], 100).await;
        let ports = std::iter::from_fn(|| Some(peer.recv_from(&mut [0; 1]).ok()?.1.port()));
        assert_eq!(ports.collect::<std::collections::BTreeSet<_>>().len(), SOURCE_PORTS);
    }

    #[tokio::test(start_paused = true)]
    async fn a_node_that_answers_slowly_gets_no_second_pass() {
        let (runs, slow) = (Runs::default(), UdpSocket::bind("127.0.0.2:0").await.unwrap());
        runs.begin(7, &[[127, 0, 0, 1].into()]).unwrap();
        let peers = [(slow.local_addr().unwrap(), 100)];
        tokio::spawn(async move {
            let mut head = [0; Probe::LENGTH];
            while let Ok((_, from)) = slow.recv_from(&mut head).await {
                tokio::time::sleep(PATIENCE[0] / 20).await;
                let answer = Probe { answer: true, ..Probe::decode(&head).unwrap() };
                slow.send_to(&answer.encode(0), from).await.unwrap();
            }
        });
        let paths = runs.get(7).unwrap().probe(&peers, 100).await;
        assert_eq!(paths[0].sent.large as usize, ROUNDS);
    }

    #[tokio::test(start_paused = true)]
    async fn in_a_large_cluster_only_paths_that_lose_a_probe_get_small_ones() {
        let runs = Runs::default();
        runs.begin(7, &[[127, 0, 0, 1].into()]).unwrap();
        let others: Vec<Runs> = (0..70).map(|_| Runs::default()).collect();
        let begin = |(other, last): (&Runs, u8)| other.begin(7, &[[127, 0, 1, last].into()]);
        let mut peers: Vec<_> =
            others.iter().zip(1..).map(|it| (begin(it).unwrap()[0], 100)).collect();
        let silent = UdpSocket::bind("127.0.0.2:0").await.unwrap();
        peers.push((silent.local_addr().unwrap(), 100));
        let paths = runs.get(7).unwrap().probe(&peers, 100).await;
        let small: Vec<u32> = paths.iter().map(|path| path.sent.small).collect();
        assert!(small[..70] == [0; 70] && small[70] >= 2, "{small:?}");
    }

    #[tokio::test(start_paused = true)]
    async fn among_busy_nodes_a_silent_path_gets_few_probes() {
        let (runs, silent) = (Runs::default(), UdpSocket::bind("127.0.0.2:0").await.unwrap());
        runs.begin(7, &[[127, 0, 0, 1].into()]).unwrap();
        let run = runs.get(7).unwrap();
        let busy = Tally { rtt_us: Some(1_000_000), ..Tally::default() };
        lock(&run.tallies).insert([127, 0, 0, 3].into(), busy);
        let paths = run.probe(&[(silent.local_addr().unwrap(), 100)], 100).await;
        assert_eq!(paths[0].sent.large, 3);
    }

    #[tokio::test(start_paused = true)]
    async fn tests_that_nobody_ends_make_room_again() {
        let (runs, own) = (Runs::default(), [IpAddr::from([127, 0, 0, 1])]);
        for number in 0..RUNS as u64 {
            runs.begin(number, &own).unwrap();
        }
        assert!(runs.begin(99, &own).unwrap_err().contains("other tests"));
        tokio::time::sleep(LIFE * 2).await;
        assert!(runs.end(0).is_err() && runs.begin(99, &own).is_ok());
    }

    proptest::proptest! {
        #[test]
        fn what_is_read_is_written_alike(bytes in proptest::collection::vec(0..3_u8, 0..24)) {
            if let Some(probe) = Probe::decode(&bytes) {
                assert_eq!(Probe::decode(&probe.encode(0)), Some(probe));
            }
        }
    }
}
