//! One node with a client pod and two server pods, and the objects for any number of Services.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use weft_tests::services::echo::{Connection, ECHO_PORT, EchoServer, Transport};
use weft_tests::services::{endpoint, service, slice};
use weft_tests::{Cluster, Pod};

/// The Service `probe`, whose only endpoint is one of the two server pods.
pub(super) const PROBE_ADDRESS: SocketAddr =
    SocketAddr::new(IpAddr::V4(Ipv4Addr::new(10, 96, 0, 80)), 80);
const PROBE_TIMEOUT: Duration = Duration::from_millis(20);
const MIN_PROBE_INTERVAL: Duration = Duration::from_micros(200);
const PROGRAMMING_TIMEOUT: Duration = Duration::from_secs(900);

pub(super) struct Testbed {
    _servers: [EchoServer; 2],
    pods: Vec<Pod>,
    pub cluster: Cluster,
}

fn service_at(name: &str, ip: IpAddr) -> Value {
    service(name, &json!({"clusterIP": ip, "ports": [{"port": 80}]}))
}

fn slice_of(name: &str, endpoints: &[Value]) -> Value {
    slice(name, "IPv4", &json!([{"port": ECHO_PORT}]), endpoints)
}

fn offset(base: [u8; 4], by: u32) -> IpAddr {
    IpAddr::from((u32::from_be_bytes(base) + by).to_be_bytes())
}

/// Returns the address of a pod that exists only in the API server.
pub(super) fn filler_address(number: u32) -> IpAddr {
    offset([10, 36, 0, 0], number)
}

/// Returns the time until `is_done` returns true, with an error of about 1%.
pub(super) fn poll_until(is_done: impl Fn() -> Result<bool>) -> Result<Duration> {
    let start = Instant::now();
    while !is_done()? {
        ensure!(start.elapsed() < PROGRAMMING_TIMEOUT, "the change was never programmed");
        std::thread::sleep(MIN_PROBE_INTERVAL.max(start.elapsed() / 100));
    }
    Ok(start.elapsed())
}

/// Returns Service number `index` and its EndpointSlice, with the fields that the controller
/// writes.
pub(super) fn filler_objects(index: u32, endpoints: u32) -> [Value; 2] {
    let name = format!("filler-{index}");
    let endpoints = (index * endpoints..(index + 1) * endpoints).map(|number| {
        let mut it = endpoint(filler_address(number), &format!("node-{}", number % 500));
        it["conditions"] = json!({"ready": true, "serving": true, "terminating": false});
        it["targetRef"] =
            json!({"kind": "Pod", "namespace": "default", "name": format!("pod-{number}")});
        it
    });
    [service_at(&name, offset([10, 96, 1, 0], index)), slice_of(&name, &Vec::from_iter(endpoints))]
}

impl Testbed {
    pub(super) fn new(cluster: Cluster) -> Result<Self> {
        let pods = cluster.add_pods_on(&[1, 1, 1])?;
        let servers =
            [EchoServer::start(&pods[0].netns(), "0")?, EchoServer::start(&pods[1].netns(), "1")?];
        Ok(Self { _servers: servers, pods, cluster })
    }

    pub(super) fn client(&self) -> &Pod {
        &self.pods[2]
    }

    /// Returns the Service `probe`, and its EndpointSlice for server 0 or 1.
    pub(super) fn probe_objects(&self, server: usize) -> [Value; 2] {
        [
            service_at("probe", PROBE_ADDRESS.ip()),
            slice_of("probe", &[endpoint(self.pods[server].address(), "n1")]),
        ]
    }

    /// Returns the time until a new connection to `probe` reaches this server.
    pub(super) fn time_until_served_by(&self, server: usize) -> Result<Duration> {
        let probe = || Connection::open(Transport::Tcp, PROBE_ADDRESS, PROBE_TIMEOUT)?.request();
        self.client().netns().run(|| {
            poll_until(|| Ok(probe().is_ok_and(|reply| reply.server == server.to_string())))
        })?
    }

    /// Changes the endpoint of `probe` an even number of times, with `pause` before each change.
    /// Returns the times from the start of each `write` until a connection reaches the new
    /// endpoint.
    pub(super) fn time_changes(
        &self,
        count: usize,
        pause: Duration,
        write: impl Fn(&Value) -> Result<()>,
    ) -> Result<Vec<Duration>> {
        let time_change = |server| {
            let [_, slice] = self.probe_objects(server);
            std::thread::sleep(pause);
            let start = Instant::now();
            write(&slice)?;
            self.time_until_served_by(server).map(|_| start.elapsed())
        };
        (1..=count).map(|round| time_change(round % 2)).collect()
    }

    /// Starts the agent again with this value of `SERVICE_PROXY`, without waiting for it.
    pub(super) fn restart_agent(&mut self, mode: &str) -> Result<()> {
        let node = self.cluster.node_mut(1);
        node.terminate()?;
        node.spec_mut().env.push(("SERVICE_PROXY".to_owned(), mode.to_owned()));
        node.start()
    }

    pub(super) fn agent_mib(&self) -> Result<f64> {
        resident_mib(self.cluster.node(1).agent()?.pid().cast_unsigned())
    }
}

pub(super) fn resident_mib(pid: u32) -> Result<f64> {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status"))?;
    let kib =
        status.lines().find_map(|line| line.strip_prefix("VmRSS:")?.split_whitespace().next());
    Ok(kib.context("no VmRSS")?.parse::<f64>()? / 1024.0)
}
