//! A stand-in for a site's or a cluster's DNS server.

use std::io::{Read, Write};
use std::net::{IpAddr, TcpListener, TcpStream, UdpSocket};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use hickory_proto::op::{Message, OpCode, ResponseCode};
use hickory_proto::rr::{RData, Record};
use weft_lab::netns::Netns;

use crate::{Cluster, WAIT_TIMEOUT};

/// How often the server checks for TCP connections, and whether it should stop.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
const RECORD_TTL_SECONDS: u32 = 60;

/// A DNS server on the underlay's gateway, which is the `nameserver` of every host. It answers over
/// UDP and TCP, and stops on drop.
#[derive(Debug)]
pub struct SiteDns {
    address: IpAddr,
    zone: Arc<Zone>,
    thread: Option<JoinHandle<()>>,
}

#[derive(Debug, Default)]
struct Zone {
    records: Mutex<Vec<(String, IpAddr)>>,
    queries: Mutex<Vec<String>>,
    is_failing: AtomicBool,
    ignores_unknown_names: AtomicBool,
    stopped: AtomicBool,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl SiteDns {
    /// Starts a server that knows no names.
    pub fn start(cluster: &Cluster) -> Result<Self> {
        Self::start_at(&cluster.underlay(), cluster.plan.gateway)
    }

    /// Like [`Self::start`], in another network namespace.
    pub fn start_at(netns: &Netns, address: IpAddr) -> Result<Self> {
        let udp = netns.run(|| UdpSocket::bind((address, 53)))??;
        let tcp = netns.run(|| TcpListener::bind((address, 53)))??;
        udp.set_read_timeout(Some(POLL_INTERVAL))?;
        tcp.set_nonblocking(true)?;
        let zone = Arc::<Zone>::default();
        let served = Arc::clone(&zone);
        let thread = thread::spawn(move || served.serve(&udp, &tcp));
        Ok(Self { address, zone, thread: Some(thread) })
    }

    /// Returns the server's address.
    pub fn address(&self) -> IpAddr {
        self.address
    }

    /// Adds an A or AAAA record.
    pub fn add(&self, name: &str, address: IpAddr) {
        lock(&self.zone.records).push((normalize(name), address));
    }

    /// Sets whether the server answers all queries with SERVFAIL.
    pub fn set_failing(&self, is_failing: bool) {
        self.zone.is_failing.store(is_failing, Ordering::Relaxed);
    }

    /// Makes the server ignore queries for the names that it lacks, as if its upstream resolver were dead.
    pub fn ignore_unknown_names(&self) {
        self.zone.ignores_unknown_names.store(true, Ordering::Relaxed);
    }

    /// Removes all records.
    pub fn clear(&self) {
        lock(&self.zone.records).clear();
    }

    /// Returns the names of all queries so far, in lowercase and without the final dot.
    pub fn queries(&self) -> Vec<String> {
        lock(&self.zone.queries).clone()
    }
}

impl Drop for SiteDns {
    fn drop(&mut self) {
        self.zone.stopped.store(true, Ordering::Relaxed);
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}

fn normalize(name: &str) -> String {
    name.trim_end_matches('.').to_ascii_lowercase()
}

impl Zone {
    fn serve(self: Arc<Self>, udp: &UdpSocket, tcp: &TcpListener) {
        let mut packet = [0; 4096];
        while !self.stopped.load(Ordering::Relaxed) {
            if let Ok((length, client)) = udp.recv_from(&mut packet)
                && let Ok(response) = self.answer(&packet[..length])
            {
                let _ = udp.send_to(&response, client);
            }
            if let Ok((stream, _)) = tcp.accept() {
                let zone = Arc::clone(&self);
                thread::spawn(move || zone.serve_connection(stream));
            }
        }
    }

    fn serve_connection(&self, mut stream: TcpStream) -> Result<()> {
        stream.set_read_timeout(Some(WAIT_TIMEOUT))?;
        loop {
            let mut length = [0; 2];
            stream.read_exact(&mut length)?;
            let mut query = vec![0; u16::from_be_bytes(length).into()];
            stream.read_exact(&mut query)?;
            let response = self.answer(&query)?;
            let length = u16::try_from(response.len())?.to_be_bytes();
            stream.write_all(&[&length, response.as_slice()].concat())?;
        }
    }

    fn answer(&self, packet: &[u8]) -> Result<Vec<u8>> {
        let request = Message::from_vec(packet)?;
        let query = request.queries.first().context("no question")?;
        let name = normalize(&query.name().to_ascii());
        let mut response = Message::response(request.metadata.id, OpCode::Query);
        response.metadata.recursion_desired = request.metadata.recursion_desired;
        response.metadata.recursion_available = true;
        response.metadata.response_code = ResponseCode::NXDomain;
        response.add_query(query.clone());
        for (_, address) in lock(&self.records).iter().filter(|(known, _)| *known == name) {
            response.metadata.response_code = ResponseCode::NoError;
            let data = RData::from(*address);
            if data.record_type() == query.query_type() {
                let owner = query.name().clone();
                response.add_answer(Record::from_rdata(owner, RECORD_TTL_SECONDS, data));
            }
        }
        if self.is_failing.load(Ordering::Relaxed) {
            response.metadata.response_code = ResponseCode::ServFail;
        }
        lock(&self.queries).push(name);
        let is_unknown = response.metadata.response_code == ResponseCode::NXDomain;
        ensure!(!(is_unknown && self.ignores_unknown_names.load(Ordering::Relaxed)), "no upstream");
        Ok(response.to_vec()?)
    }
}
