//! Compares the CPU time of each path that applications use with that of `routed`. One thread is both
//! client and server, so all of the kernel's work is on its clock, and nothing else is.

use std::io::{Read, Write};
use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde_json::json;
use weft_netlink::thread::cpu_time;
use weft_tests::cpu_pin::pin_to_cpu;
use weft_tests::ratios;

use super::clusters::{REFERENCE, ServiceCluster, report};
use super::load::{configure_stream, in_rotation};
use super::setups::Path;

/// The port of the first row. Each further row uses the next one.
pub(super) const FIRST_PORT: u16 = 7000;
/// By this age, `FAST_PATH=first-packet` has moved a connection to conntrack.
pub(super) const LONG_CONNECTION_AGE: Duration = Duration::from_secs(6);
const REQUEST_BYTES: usize = 100;
const SMALL_MESSAGE_BYTES: usize = 4 << 10;
const MESSAGE_BYTES: usize = 64 << 10;

#[derive(Debug, Clone, Copy)]
pub(super) enum Workload {
    /// A request and a one-byte response on a long connection.
    Request,
    /// The same with a request of 4 KiB.
    SmallMessage,
    /// The same with a request of 64 KiB.
    Bulk,
    /// A new connection for one request.
    NewConnection,
}

pub(super) const WORKLOADS: [(Workload, &str); 3] = [
    (Workload::Request, "request"),
    (Workload::Bulk, "bulk"),
    (Workload::NewConnection, "new connection"),
];

struct Row {
    name: &'static str,
    path: fn(&ServiceCluster) -> Path,
    /// For each of [`WORKLOADS`] and each setup with weft, the least speedup over the reference. The goals
    /// below 0.9 only guard against regressions.
    goals: [[f64; 2]; 3],
}

const ROWS: [Row; 6] = [
    Row {
        name: "pod, one node",
        path: |it| it.to_pods[0].clone(),
        goals: [[1.15; 2], [1.15; 2], [0.85, 1.15]],
    },
    Row {
        name: "pod, two nodes",
        path: |it| it.to_pods[1].clone(),
        goals: [[1.55; 2], [1.1; 2], [0.75, 1.5]],
    },
    Row {
        name: "Service, one node",
        path: |it| it.to_service(0),
        goals: [[1.15; 2], [1.15; 2], [0.95, 1.15]],
    },
    Row {
        name: "Service, two nodes",
        path: |it| it.to_service(1),
        goals: [[1.55; 2], [1.1; 2], [0.9, 1.5]],
    },
    Row {
        name: "to the outside",
        path: ServiceCluster::to_outside,
        goals: [[0.95, 1.1], [0.95, 1.1], [0.85, 0.7]],
    },
    Row {
        name: "from the outside",
        path: ServiceCluster::to_exposed_pod,
        goals: [[0.95, 1.1], [0.95, 1.1], [0.85, 0.7]],
    },
];

/// The sockets of one row in one setup.
pub(super) struct Case {
    path: Path,
    to: SocketAddr,
    listener: TcpListener,
    requests: [TcpStream; 2],
    bulk: [TcpStream; 2],
}

/// Returns the client's and the server's socket. Call this in the client's namespace.
fn connect(listener: &TcpListener, to: SocketAddr) -> Result<[TcpStream; 2]> {
    Ok([TcpStream::connect(to).with_context(|| format!("to {to}"))?, listener.accept()?.0])
}

/// Returns the client's and the server's socket of a connection that lasts for all rounds.
fn connect_long(path: &Path, listener: &TcpListener, to: SocketAddr) -> Result<[TcpStream; 2]> {
    let ends = path.from.run(|| connect(listener, to))??;
    ends.iter().try_for_each(configure_stream)?;
    Ok(ends)
}

fn exchange([client, server]: &mut [TcpStream; 2], request: &mut [u8]) -> Result<()> {
    client.write_all(request)?;
    server.read_exact(request)?;
    server.write_all(b".")?;
    Ok(client.read_exact(&mut [0])?)
}

/// Returns the CPU time of one `trip` in microseconds, after some that renew the cached flows.
pub(super) fn time(count: u32, mut trip: impl FnMut() -> Result<()>) -> Result<f64> {
    (0..count / 8).try_for_each(|_| trip())?;
    let start = cpu_time();
    (0..count).try_for_each(|_| trip())?;
    Ok(cpu_time().saturating_sub(start).as_secs_f64() * 1e6 / f64::from(count))
}

impl Case {
    pub(super) fn open(path: Path, port: u16) -> Result<Self> {
        let listener = path.to.run(|| TcpListener::bind((Ipv4Addr::UNSPECIFIED, port)))??;
        let to = SocketAddr::new(path.address, port);
        let requests = connect_long(&path, &listener, to)?;
        let bulk = connect_long(&path, &listener, to)?;
        Ok(Self { path, to, listener, requests, bulk })
    }

    /// Opens another long connection on the same path, for a workload of the caller.
    pub(super) fn add_connection(&self) -> Result<[TcpStream; 2]> {
        connect_long(&self.path, &self.listener, self.to)
    }

    pub(super) fn measure(&mut self, workload: Workload) -> Result<f64> {
        let Self { path, to, listener, requests, bulk } = self;
        let mut buffer = vec![0; MESSAGE_BYTES];
        path.from.run(|| {
            pin_to_cpu()?;
            match workload {
                Workload::Request => {
                    time(2000, || exchange(requests, &mut buffer[..REQUEST_BYTES]))
                }
                Workload::SmallMessage => {
                    time(1000, || exchange(requests, &mut buffer[..SMALL_MESSAGE_BYTES]))
                }
                Workload::Bulk => time(400, || exchange(bulk, &mut buffer)),
                Workload::NewConnection => time(200, || {
                    let mut ends = connect(listener, *to)?;
                    exchange(&mut ends, &mut buffer[..1])?;
                    let [mut client, server] = ends;
                    drop(server);
                    ensure!(client.read(&mut [0])? == 0, "no end of stream");
                    Ok(())
                }),
            }
        })?
    }
}

pub(super) fn run(rounds: usize) -> Result<()> {
    let ports = Vec::from_iter((FIRST_PORT..).take(ROWS.len()));
    let clusters = ServiceCluster::start_all(&ports)?;
    let open_row = |(row, port): (&Row, &u16)| -> Result<Vec<Case>> {
        clusters.iter().map(|cluster| Case::open((row.path)(cluster), *port)).collect()
    };
    let mut cases = ROWS.iter().zip(&ports).map(open_row).collect::<Result<Vec<_>>>()?;
    std::thread::sleep(LONG_CONNECTION_AGE);

    println!("\nPaths: median CPU time of `{REFERENCE}` in us, and weft's speedup over it\n");
    let mut all = Vec::new();
    for (row, cases) in ROWS.iter().zip(&mut cases) {
        for ((workload, workload_name), goals) in WORKLOADS.into_iter().zip(row.goals) {
            let times = in_rotation(cases.len(), rounds, |setup| cases[setup].measure(workload))?;
            let what = format!("{}, {workload_name}", row.name);
            all.extend(report(&what, &times, |own, reference| reference / own, goals));
        }
    }
    println!();
    ratios::print(&all);
    ratios::write(&ratios::path("paths"), &all, &json!({ "rounds": rounds }))
}
