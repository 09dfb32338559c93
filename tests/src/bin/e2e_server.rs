//! The server that runs in the pods of the end-to-end tests.
//!
//! `e2e-server serve HTTP_PORT UDP_PORT` answers `GET /hostname` with the host name, `GET /clientip`
//! with the client's address and port, and every UDP datagram with the host name.
//! `e2e-server pause` only waits. Both exit on SIGTERM.
//!
//! `e2e-server job NAME:PORT DENIED…` tests a pod's first packets: see [`run_job`].

use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{Ipv6Addr, SocketAddr, TcpListener, TcpStream, ToSocketAddrs, UdpSocket};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use nix::sys::signal::{SigSet, Signal};

const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a job listens for denied packets. It is less than a resolver waits before it repeats a query.
const JOB_TIMEOUT: Duration = Duration::from_secs(4);
const MAX_REQUEST_BYTES: u64 = 16 << 10;

fn main() -> Result<()> {
    // Process 1 of a container has no default signal handlers. The threads inherit the mask.
    let stop = SigSet::from(Signal::SIGTERM);
    stop.thread_block()?;
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    match arguments.iter().map(String::as_str).collect::<Vec<_>>().as_slice() {
        ["serve", http_port, udp_port] => start_servers(http_port.parse()?, udp_port.parse()?)?,
        ["pause"] => {}
        ["job", server, denied @ ..] => return run_job(server, denied),
        _ => bail!("usage: e2e-server serve HTTP_PORT UDP_PORT | pause | job NAME:PORT DENIED…"),
    }
    stop.wait()?;
    Ok(())
}

/// Sends a datagram to each of the `denied` socket addresses, resolves `server`, and connects to all its
/// addresses. Fails if a packet had to be repeated, or if a datagram arrives on the denied port.
fn run_job(server: &str, denied: &[&str]) -> Result<()> {
    let denied = denied.iter().map(|it| it.parse()).collect::<Result<Vec<SocketAddr>, _>>()?;
    let socket = UdpSocket::bind((Ipv6Addr::UNSPECIFIED, denied.first().context("none")?.port()))?;
    let start = Instant::now();
    denied.iter().try_for_each(|to| socket.send_to(b"x", to).map(drop))?;
    let addresses = Vec::from_iter(server.to_socket_addrs()?);
    ensure!(start.elapsed() < JOB_TIMEOUT, "the lookup was repeated");
    ensure!(addresses.len() == denied.len(), "{server} has the addresses {addresses:?}");
    addresses
        .iter()
        .try_for_each(|to| TcpStream::connect_timeout(to, REQUEST_TIMEOUT).map(drop))?;
    println!("{}", start.elapsed().as_millis());

    let counters = std::fs::read_to_string("/proc/net/snmp")?;
    let mut tcp = counters.lines().filter(|line| line.starts_with("Tcp:")).map(|it| it.split(' '));
    let mut tcp = tcp.next().into_iter().flatten().zip(tcp.next().into_iter().flatten());
    ensure!(tcp.any(|counter| counter == ("RetransSegs", "0")), "a SYN was retransmitted");
    socket.set_read_timeout(Some(JOB_TIMEOUT))?;
    let received = socket.recv_from(&mut [0]);
    ensure!(received.is_err(), "a denied packet has arrived: {received:?}");
    Ok(())
}

/// Listens on both address families.
fn start_servers(http_port: u16, udp_port: u16) -> Result<()> {
    let socket = UdpSocket::bind((Ipv6Addr::UNSPECIFIED, udp_port))?;
    let listener = TcpListener::bind((Ipv6Addr::UNSPECIFIED, http_port))?;
    thread::spawn(move || {
        loop {
            log_error(handle_datagram(&socket));
        }
    });
    thread::spawn(move || {
        for stream in listener.incoming() {
            thread::spawn(|| log_error(stream.and_then(|stream| handle_request(&stream))));
        }
    });
    Ok(())
}

fn log_error(result: io::Result<()>) {
    if let Err(error) = result {
        eprintln!("{error}");
    }
}

fn hostname() -> io::Result<String> {
    Ok(nix::unistd::gethostname()?.to_string_lossy().into_owned())
}

fn handle_datagram(socket: &UdpSocket) -> io::Result<()> {
    let (_, client) = socket.recv_from(&mut [0; 512])?;
    socket.send_to(hostname()?.as_bytes(), client).map(drop)
}

fn handle_request(mut stream: &TcpStream) -> io::Result<()> {
    stream.set_read_timeout(Some(REQUEST_TIMEOUT))?;
    let mut lines = BufReader::new(stream.take(MAX_REQUEST_BYTES)).lines();
    let Some(request) = lines.next().transpose()? else { return Ok(()) };
    // Closing a socket with unread headers would reset the connection.
    while lines.next().transpose()?.is_some_and(|header| !header.is_empty()) {}
    let client = stream.peer_addr()?;
    let client = SocketAddr::new(client.ip().to_canonical(), client.port());
    let (status, body) = match request.split(' ').nth(1) {
        Some("/hostname") => ("200 OK", hostname()?),
        Some("/clientip") => ("200 OK", client.to_string()),
        _ => ("404 Not Found", String::new()),
    };
    let response = format!("HTTP/1.0 {status}\r\nContent-Length: {}\r\n\r\n{body}", body.len());
    stream.write_all(response.as_bytes())
}
