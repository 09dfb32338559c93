//! TCP's corner cases: long transfers, spurious resets and reused ports.

use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};

use anyhow::ensure;
use nix::libc::linger;
use nix::sys::socket::{setsockopt, sockopt};
use serde_json::json;
use weft_netlink::conntrack::uapi::{TCP_CONNTRACK_CLOSE, TCP_CONNTRACK_ESTABLISHED};
use weft_tests::services::{endpoint, proxy_status, service, slice};

use super::*;
use crate::fast_path::observers::open_capture_socket;
use crate::fast_path::{dial_from, forge_reset, wait_fast_path_status};

const PORT: u16 = 9000;

/// A cluster with a Service whose only endpoint is a listener in pod `c`.
struct Setup {
    listener: TcpListener,
    frontend: SocketAddr,
    lab: Lab,
}

/// Both ends of a connection.
struct Ends {
    client: TcpStream,
    server: TcpStream,
    tuple: Tuple,
}

impl Ends {
    fn exchange(&self) -> Result {
        for (mut from, mut to) in [(&self.server, &self.client), (&self.client, &self.server)] {
            to.set_read_timeout(Some(WAIT_TIMEOUT))?;
            from.write_all(b"?")?;
            to.read_exact(&mut [0])?;
        }
        Ok(())
    }

    /// Closes the connection so that only the server is in TIME_WAIT. Returns the client's port.
    fn close_from_server(mut self) -> Result<SocketAddr> {
        drop(self.server);
        ensure!(self.client.read(&mut [0])? == 0);
        Ok(self.tuple.source)
    }
}

impl Setup {
    fn start() -> Result<Self> {
        let lab = start_lab_without_service()?;
        let (address, ports) = (lab.pod_ip('c', Family::V4)?, json!([{"port": PORT}]));
        let frontend = SocketAddr::new(CLUSTER_IP.ip(Family::V4)?, PORT);
        lab.api()?.put(&service("tcp", &json!({"clusterIP": frontend.ip(), "ports": ports})))?;
        lab.api()?.put(&slice("tcp", "IPv4", &ports, &[endpoint(address, "n2")]))?;
        wait_until("the Service", WAIT_TIMEOUT, || Ok(proxy_status(lab.node(1))?.endpoints == 1))?;
        Ok(Self {
            listener: lab.pod('c').run(|| TcpListener::bind((address, PORT)))??,
            frontend,
            lab,
        })
    }

    fn connect(&self, from: SocketAddr, to: SocketAddr) -> Result<Ends> {
        let client = dial_from(&self.lab.pod('a'), from, to)?;
        let tuple = Tuple::new(IPPROTO_TCP, client.local_addr()?, to);
        let ends = Ends { client, server: self.listener.accept()?.0, tuple };
        ends.exchange().map(|()| ends)
    }

    fn connect_untracked(&self, to: SocketAddr) -> Result<Ends> {
        let mut last = None;
        wait_until("an untracked connection", WAIT_TIMEOUT, || {
            let ends = last.insert(self.connect(([0; 4], 0).into(), to)?);
            Ok(!has_conntrack_entry(self.lab.node(1), ends.tuple)?)
        })?;
        last.context("no connection")
    }

    /// Waits until the client's node has an entry in this state that will last for `min_timeout` s.
    fn wait_entry(&self, tuple: Tuple, state: u8, min_timeout: u32) -> Result {
        let waited = wait_until("the conntrack entry", WAIT_TIMEOUT, || {
            let entry = conntrack_entry(self.lab.node(1), tuple)?.context("no entry")?;
            ensure!(
                entry.tcp.map(|tcp| tcp.state) == Some(state) && entry.timeout >= Some(min_timeout),
                "{entry:?}"
            );
            Ok(true)
        });
        waited.map(drop)
    }
}

#[test]
fn conntrack_follows_a_transfer_that_it_has_joined_midway() -> Result {
    let setup = Setup::start()?;
    let ends = setup.connect_untracked(setup.frontend)?;
    let data: Vec<u8> = (0..251).cycle().take(4 << 20).collect();
    let transfer = || {
        std::thread::scope(|scope| {
            scope.spawn(|| (&ends.server).write_all(&data));
            let mut received = vec![0; data.len()];
            (&ends.client).read_exact(&mut received)?;
            ensure!(received == data);
            Ok(())
        })
    };
    let start = std::time::Instant::now();
    while !has_conntrack_entry(setup.lab.node(1), ends.tuple)? {
        ensure!(start.elapsed() < WAIT_TIMEOUT, "the connection was not handed over");
        transfer()?;
    }
    transfer()?;
    // If conntrack had lost track of the window, it would use the timeout for unacknowledged data.
    setup.wait_entry(ends.tuple, TCP_CONNTRACK_ESTABLISHED, 3600)?;
    setsockopt(&ends.client, sockopt::Linger, &linger { l_onoff: 1, l_linger: 0 })?;
    drop(ends.client);
    setup.wait_entry(ends.tuple, TCP_CONNTRACK_CLOSE, 0)
}

#[test]
fn a_spurious_reset_does_not_end_a_connection() -> Result {
    let setup = Setup::start()?;
    let ends = setup.connect_untracked(setup.frontend)?;
    forge_reset(&setup.lab.pod('a'), &ends.client)?;
    setup.wait_entry(ends.tuple, TCP_CONNTRACK_ESTABLISHED, 3600)?;
    ends.exchange()
}

/// The server is still in TIME_WAIT for the same tuple, and refuses about half of the first SYNs.
#[test]
fn a_closed_port_can_reach_the_same_endpoint_by_another_address() -> Result {
    let setup = Setup::start()?;
    let (service, direct) = (setup.frontend, setup.listener.local_addr()?);
    for (first, second) in [(service, direct), (direct, service), (service, service)].repeat(4) {
        let port = setup.connect_untracked(first)?.close_from_server()?;
        setup.connect(port, second)?;
    }
    Ok(())
}

#[test]
fn a_closed_port_can_be_reused_after_its_pod_has_left_the_fast_path() -> Result {
    let setup = Setup::start()?;
    let port = setup.connect_untracked(setup.frontend)?.close_from_server()?;
    let node = setup.lab.node(1);
    let capture = |veth: String| node.netns().run(|| open_capture_socket(&veth))?;
    let _captures = node.veths()?.into_iter().map(capture).collect::<Result<Vec<_>>>()?;
    wait_fast_path_status(node, "on from the first packet (pods without it: 2, due to a capture)")?;
    let ends = setup.connect(port, setup.frontend)?;
    setup.wait_entry(ends.tuple, TCP_CONNTRACK_ESTABLISHED, 3600)
}

/// After DNAT, both connections have the same tuple, unless conntrack changes one's source port.
#[test]
fn one_port_can_connect_to_a_service_and_to_its_endpoint() -> Result {
    let setup = Setup::start()?;
    let (service, direct) = (setup.frontend, setup.listener.local_addr()?);
    for (first, second) in [(service, direct), (direct, service)] {
        for is_first_tracked in [false, true] {
            let open = setup.connect_untracked(first)?;
            if is_first_tracked {
                setup.wait_entry(open.tuple, TCP_CONNTRACK_ESTABLISHED, 0)?;
            }
            setup.connect_untracked(second)?;
            let other = setup.connect(open.tuple.source, second)?;
            open.exchange()?;
            other.exchange()?;
        }
    }
    Ok(())
}
