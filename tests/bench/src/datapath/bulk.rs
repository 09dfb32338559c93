//! Compares the CPU time of bulk traffic between two nodes with that of `routed`, with and without a
//! NIC that segments tunnel packets. As in [`super::paths`], one thread is both client and server.

use std::io::{ErrorKind, Read};
use std::net::{SocketAddr, TcpStream, UdpSocket};
use std::os::fd::{AsFd, AsRawFd};

use anyhow::{Context, Result, bail, ensure};
use nix::errno::Errno;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::socket::{MsgFlags, send, setsockopt, sockopt};
use serde_json::json;
use weft_tests::Cluster;
use weft_tests::cpu_pin::pin_to_cpu;
use weft_tests::ratios::{self, Ratio};

use super::clusters::{REFERENCE, speedup_ratio};
use super::load::{IO_TIMEOUT, connect_udp, in_rotation};
use super::paths::{Case, FIRST_PORT, Workload, time};
use super::setups::{self, Egress, Path, Setup};

const STREAM_WRITE_BYTES: usize = 256 << 10;
const STREAM_TRANSFER_MIB: u32 = 6;
const DATAGRAM_BYTES: usize = 1350;
const DATAGRAMS_PER_BATCH: usize = 10;
const BATCHES_PER_RESPONSE: usize = 4;
const UDP_RESPONSE_BYTES: usize = 40;

/// Returns the CPU time of one unit of a workload, in microseconds.
type Measure = fn(&mut BulkCase) -> Result<f64>;

const WORKLOADS: [(&str, Measure); 4] = [
    ("4 KiB", |it| it.messages.measure(Workload::SmallMessage)),
    ("64 KiB", |it| it.messages.measure(Workload::Bulk)),
    ("stream", BulkCase::measure_stream),
    ("batched UDP", BulkCase::measure_datagrams),
];

/// For each of [`WORKLOADS`], the least speedup over the reference.
type Goals = [f64; 4];

/// No slower than the reference, within noise.
const PARITY_GOALS: Goals = [0.95; 4];
/// The kernel that is known to have `BPF_F_ADJ_ROOM_DECAP_L4_UDP`. Without that flag, received GSO
/// packets take the VXLAN interface, so only the sender gains.
const DECAP_FLAG_KERNEL: [u32; 3] = [7, 3, 0];

/// The kind of NIC that the veth uplinks imitate.
struct Nic {
    name: &'static str,
    segments_tunnel_packets: bool,
    /// The goals of weft's defaults, from [`DECAP_FLAG_KERNEL`] on.
    default_goals: Goals,
    direct_routing_goals: Goals,
}

const NICS: [Nic; 2] = [
    Nic {
        name: "tunnel TSO",
        segments_tunnel_packets: true,
        default_goals: [1.6, 1.5, 1.4, 1.4],
        direct_routing_goals: [1.7, 1.6, 1.5, 1.55],
    },
    Nic {
        name: "no tunnel TSO",
        segments_tunnel_packets: false,
        default_goals: [1.6, 1.2, 1.1, 1.4],
        direct_routing_goals: PARITY_GOALS,
    },
];

/// The sockets of one setup. Each pair has the client's socket and then the server's.
struct BulkCase {
    path: Path,
    messages: Case,
    stream: [TcpStream; 2],
    datagrams: [UdpSocket; 2],
}

impl BulkCase {
    fn open(path: &Path) -> Result<Self> {
        let messages = Case::open(path.clone(), FIRST_PORT)?;
        let stream = messages.add_connection()?;
        for end in &stream {
            end.set_nodelay(false)?;
            end.set_nonblocking(true)?;
        }
        Ok(Self { path: path.clone(), messages, stream, datagrams: connect_batched_udp(path)? })
    }

    /// Runs [`time`] on one CPU.
    fn time_pinned(&self, count: u32, trip: impl FnMut() -> Result<()> + Send) -> Result<f64> {
        self.path.from.run(|| pin_to_cpu().and_then(|()| time(count, trip)))?
    }

    /// Returns the CPU time per MiB.
    fn measure_stream(&mut self) -> Result<f64> {
        let mut buffers = [(); 2].map(|()| vec![0x5a; STREAM_WRITE_BYTES]);
        let per_transfer = self.time_pinned(8, || transfer(&self.stream, &mut buffers))?;
        Ok(per_transfer / f64::from(STREAM_TRANSFER_MIB))
    }

    fn measure_datagrams(&mut self) -> Result<f64> {
        let mut buffer = vec![0x5a; usize::from(u16::MAX)];
        self.time_pinned(400, || exchange_batches(&self.datagrams, &mut buffer))
    }
}

/// Returns a client with `UDP_SEGMENT` and a server with `UDP_GRO`, connected to each other.
fn connect_batched_udp(path: &Path) -> Result<[UdpSocket; 2]> {
    let address = SocketAddr::new(path.address, FIRST_PORT);
    let server = path.to.run(|| UdpSocket::bind(address))??;
    server.set_read_timeout(Some(IO_TIMEOUT))?;
    let client = path.from.run(|| connect_udp(address))??;
    client.send(b"?")?;
    server.connect(server.recv_from(&mut [0]).context("no first datagram")?.1)?;
    setsockopt(&client, sockopt::UdpGsoSegment, &i32::try_from(DATAGRAM_BYTES)?)?;
    setsockopt(&server, sockopt::UdpGroSegment, &true)?;
    Ok([client, server])
}

/// Sends batches of datagrams and gets one short response, like a QUIC sender and its ACKs.
fn exchange_batches([client, server]: &[UdpSocket; 2], buffer: &mut [u8]) -> Result<()> {
    let mut in_flight = 0;
    for _ in 0..BATCHES_PER_RESPONSE {
        in_flight += client.send(&buffer[..DATAGRAMS_PER_BATCH * DATAGRAM_BYTES])?;
    }
    while in_flight > 0 {
        let received = server.recv(buffer).context("a datagram was lost")?;
        in_flight = in_flight.checked_sub(received).context("received more than was sent")?;
    }
    server.send(&buffer[..UDP_RESPONSE_BYTES])?;
    client.recv(buffer).context("the UDP response was lost")?;
    Ok(())
}

/// Streams [`STREAM_TRANSFER_MIB`] between non-blocking sockets, by writing and reading in turn.
fn transfer([client, server]: &[TcpStream; 2], [source, sink]: &mut [Vec<u8>; 2]) -> Result<()> {
    let total = (STREAM_TRANSFER_MIB as usize) << 20;
    let (mut unsent, mut unread, mut reader) = (total, total, server);
    while unread > 0 {
        let before = (unsent, unread);
        if unsent > 0 {
            let chunk = &source[..unsent.min(source.len())];
            // `MSG_MORE` keeps the segments full, as they are when a sender is ahead of the network.
            let more = if chunk.len() < unsent { nix::libc::MSG_MORE } else { 0 };
            match send(client.as_raw_fd(), chunk, MsgFlags::from_bits_retain(more)) {
                Err(Errno::EAGAIN) => {}
                written => unsent -= written?,
            }
        }
        match reader.read(sink) {
            Ok(0) => bail!("the stream ended early"),
            Err(error) if error.kind() == ErrorKind::WouldBlock => {}
            read => unread -= read?,
        }
        if (unsent, unread) == before {
            let writable = if unsent > 0 { PollFlags::POLLOUT } else { PollFlags::empty() };
            let mut ends = [
                PollFd::new(client.as_fd(), writable),
                PollFd::new(server.as_fd(), PollFlags::POLLIN),
            ];
            ensure!(poll(&mut ends, PollTimeout::try_from(IO_TIMEOUT)?)? > 0, "the stream stalled");
        }
    }
    Ok(())
}

/// Makes each sender segment tunnel packets and UDP batches in software, and each receiver use GRO.
fn disable_tunnel_segmentation(cluster: &Cluster) -> Result<()> {
    let uplink = "ethtool -K eth0 gro on tx-udp-segmentation off \
                  tx-udp_tnl-segmentation off tx-udp_tnl-csum-segmentation off";
    for node in cluster.nodes() {
        node.exec(&Vec::from_iter(uplink.split(' ')))?;
        // A veth passes packets to GRO only if its peer has no TSO.
        cluster.underlay().exec(&["ethtool", "-K", &node.plan.port, "tso", "off"])?;
    }
    Ok(())
}

/// Starts the setups that are compared with the reference, each with its goals.
fn start_setups(nic: &Nic) -> Result<[(Setup, Goals); 3]> {
    let has_decap_flag = weft_host::linux::version() >= DECAP_FLAG_KERNEL;
    let default_goals = if has_decap_flag { nic.default_goals } else { PARITY_GOALS };
    let direct = Cluster::builder().nodes(2).env("DIRECT_ROUTING", "1").start()?;
    Ok([
        (setups::weft("default", true)?, default_goals),
        (setups::weft_on("direct routing", direct, true)?, nic.direct_routing_goals),
        (setups::underlay()?, PARITY_GOALS),
    ])
}

fn measure_nic(nic: &Nic, rounds: usize) -> Result<Vec<Ratio>> {
    let reference = setups::routed(REFERENCE, Egress::Masqueraded)?;
    let compared = start_setups(nic)?;
    let mut cases = Vec::new();
    for setup in std::iter::once(&reference).chain(compared.iter().map(|(setup, _)| setup)) {
        if !nic.segments_tunnel_packets {
            disable_tunnel_segmentation(&setup.cluster)?;
        }
        cases.push(BulkCase::open(&setup.cross_node).context(setup.name)?);
    }
    let mut all = Vec::new();
    for (column, (workload, measure)) in WORKLOADS.into_iter().enumerate() {
        let what = format!("{}, {workload}", nic.name);
        let times = in_rotation(cases.len(), rounds, |setup| {
            let name = setup.checked_sub(1).map_or(REFERENCE, |index| compared[index].0.name);
            measure(&mut cases[setup]).with_context(|| format!("{what}: {name}"))
        })?;
        print!("{what:<36}{:8.1}", ratios::median(&times[0]));
        for ((Setup { name, .. }, goals), own) in compared.iter().zip(&times[1..]) {
            let quotient = format!("{REFERENCE} / {name}");
            let ratio = speedup_ratio(name, &what, &quotient, [&times[0], own], goals[column]);
            print!("   {name} {:.2}", ratio.median());
            all.push(ratio);
        }
        println!();
    }
    Ok(all)
}

pub(super) fn run(rounds: usize) -> Result<()> {
    println!("\nBulk: median CPU time of `{REFERENCE}` in us, and each setup's speedup over it\n");
    let mut all = Vec::new();
    for nic in &NICS {
        all.extend(measure_nic(nic, rounds)?);
    }
    println!();
    ratios::print(&all);
    ratios::write(&ratios::path("bulk"), &all, &json!({ "rounds": rounds }))
}
