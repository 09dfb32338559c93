//! Runs the actions of one history, and records what its client and server observe.

use std::io::{self, ErrorKind};
use std::net::{SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::ops::RangeInclusive;
use std::os::fd::{AsFd, AsRawFd};
use std::time::{Duration, Instant};

use anyhow::Context;
use nix::errno::Errno;
use nix::sys::socket::{
    AddressFamily, SockFlag, SockType, SockaddrStorage, bind, connect, setsockopt, socket, sockopt,
};
use weft_lab::netns::Netns;
use weft_netlink::conntrack::Tuple;
use weft_netlink::uapi::{IPPROTO_TCP, IPPROTO_UDP};
use weft_tests::policy_lab::LabPod;
use weft_tests::{Result, WAIT_TIMEOUT, wait_until};

use super::connection::{Connection, wait_readable};
use super::plan::{Action, CLIENTS, HistoryPlan, Side};
use super::testbed::{Testbed, service_address};
use crate::fast_path::first_packet::has_conntrack_entry;
use crate::fast_path::forge_reset;
use crate::fast_path::mtu::ignore_path_mtu;

/// How long a packet that should arrive may take on a busy machine.
const DELIVERY_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a history waits for a packet that the policy denies.
const DENIED_TIMEOUT: Duration = Duration::from_millis(500);
const FIRST_CLIENT_PORT: u16 = 40_000;
const PORTS_PER_HISTORY: u16 = 200;

#[derive(Debug, PartialEq, Eq)]
pub(super) struct Record {
    round: usize,
    action: Action,
    pub outcome: std::result::Result<Observation, String>,
}

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Observation {
    Done,
    /// The index of the server that accepted the connection, and the client port that it sees.
    Connected {
        server: usize,
        client_port: u16,
    },
}

pub(super) struct History<'a> {
    plan: &'a HistoryPlan,
    client: (Netns, SocketAddr),
    servers: [(Netns, SocketAddr); 2],
    target: SocketAddr,
    listeners: Vec<TcpListener>,
    connection: Option<Connection>,
    /// Whether a RST was forged for the latest connection.
    has_forged_reset: bool,
    records: Vec<Record>,
}

impl<'a> History<'a> {
    pub(super) fn new(plan: &'a HistoryPlan, testbed: &Testbed) -> Result<Self> {
        let setup = plan.setup;
        let end = |pod: &LabPod, port| {
            let address = pod.addresses()[usize::from(setup.ipv6)];
            (Netns::named(&pod.plan.netns), SocketAddr::new(address, port))
        };
        let client = end(
            &testbed.clients[setup.client],
            FIRST_CLIENT_PORT + setup.port % 100 * PORTS_PER_HISTORY,
        );
        let servers = setup.servers.map(|server| end(&testbed.servers[server], setup.port));
        let service = SocketAddr::new(service_address(setup.ipv6)?, setup.port);
        let target = if setup.via_service { service } else { servers[0].1 };
        let mut listeners = Vec::new();
        for (netns, address) in servers.iter().filter(|_| !setup.udp) {
            listeners.push(netns.run(|| TcpListener::bind(address))??);
        }
        Ok(Self {
            plan,
            client,
            servers,
            target,
            listeners,
            connection: None,
            has_forged_reset: false,
            records: Vec::new(),
        })
    }

    pub(super) fn into_records(self) -> Vec<Record> {
        self.records
    }

    pub(super) fn run_round(
        &mut self,
        round: usize,
        denied: Option<&RangeInclusive<u16>>,
    ) -> Result {
        if denied.is_some_and(|ports| ports.contains(&self.plan.setup.port)) {
            let action =
                if self.connection.is_some() { Action::AwaitDenial } else { Action::Connect };
            return self.step(round, action, DENIED_TIMEOUT);
        }
        self.run_actions(round, &self.plan.rounds[round])
    }

    /// Replaces the connection with a new one before the event of `round`, unless policy denies that.
    pub(super) fn renew(&mut self, round: usize, denied: Option<&RangeInclusive<u16>>) -> Result {
        if denied.is_some_and(|ports| ports.contains(&self.plan.setup.port)) {
            return Ok(());
        }
        self.run_actions(round, &self.plan.renewals[round])
    }

    /// Returns true if there is a connection, and the client's node has no conntrack entry for it.
    pub(super) fn is_untracked(&self, testbed: &Testbed) -> Result<bool> {
        let protocol = if self.plan.setup.udp { IPPROTO_UDP } else { IPPROTO_TCP };
        let (node, tuple) = (
            testbed.node(CLIENTS[self.plan.setup.client].0),
            Tuple::new(protocol, self.client.1, self.target),
        );
        Ok(self.connection.is_some() && !has_conntrack_entry(node, tuple)?)
    }

    fn run_actions(&mut self, round: usize, actions: &[Action]) -> Result {
        for action in actions {
            if self.connection.is_none() && !matches!(action, Action::Connect | Action::NextPort) {
                self.step(round, Action::Connect, DELIVERY_TIMEOUT)?;
            }
            self.step(round, *action, DELIVERY_TIMEOUT)?;
        }
        Ok(())
    }

    fn step(&mut self, round: usize, action: Action, timeout: Duration) -> Result {
        let outcome = match (action, self.connection.take()) {
            (Action::Connect, previous) => {
                drop(previous);
                self.has_forged_reset = false;
                if self.plan.setup.udp {
                    self.connect_udp(timeout)?
                } else {
                    self.connect_tcp(timeout)?
                }
            }
            (Action::NextPort, _) => Ok(Observation::Done),
            (_, Some(connection)) => {
                if let (Action::ForgeReset(side), Connection::Tcp { ends, .. }) =
                    (action, &connection)
                {
                    forge_reset(self.namespace_of(&ends[side as usize])?, &ends[side as usize])?;
                    self.has_forged_reset = true;
                }
                perform_action(connection, action, self.records.len(), timeout).map(|connection| {
                    self.connection = connection;
                    Observation::Done
                })
            }
            (_, None) => Err(ErrorKind::NotConnected.into()),
        };
        // The conntrack state of a broken connection depends on timing, so its port is not reused.
        // Even without the fast path, so does the effect of a server's RST after a forged one.
        if outcome.is_err()
            || self.has_forged_reset && action == Action::Reset(Side::Server)
            || matches!(action, Action::AwaitDenial | Action::NextPort | Action::Refuse(_))
        {
            let port = self.client.1.port();
            self.client.1.set_port(port + 1);
        }
        self.records.push(Record {
            round,
            action,
            outcome: outcome.map_err(|error| error.to_string()),
        });
        Ok(())
    }

    fn namespace_of(&self, end: &TcpStream) -> Result<&Netns> {
        let own = end.local_addr()?.ip();
        let mut pods = self.servers.iter().chain([&self.client]);
        Ok(&pods.find(|(_, address)| address.ip() == own).context("no such pod")?.0)
    }

    /// The outer error is a failure of the test itself; the inner one is an observation.
    fn connect_tcp(&mut self, timeout: Duration) -> Result<io::Result<Observation>> {
        let (netns, own) = &self.client;
        let family = if own.is_ipv6() { AddressFamily::Inet6 } else { AddressFamily::Inet };
        let flags = SockFlag::SOCK_CLOEXEC | SockFlag::SOCK_NONBLOCK;
        let client = TcpStream::from(netns.run(|| socket(family, SockType::Stream, flags, None))??);
        setsockopt(&client, sockopt::ReuseAddr, &true)?;
        bind(client.as_raw_fd(), &SockaddrStorage::from(*own))?;
        wait_until("the previous connection to release its port", WAIT_TIMEOUT, || {
            let started = connect(client.as_raw_fd(), &SockaddrStorage::from(self.target));
            Ok(started != Err(Errno::EADDRNOTAVAIL))
        })?;
        let accept = || {
            let sockets = [self.listeners[0].as_fd(), self.listeners[1].as_fd(), client.as_fd()];
            let server = wait_readable(&sockets, timeout)?;
            let Some(listener) = self.listeners.get(server) else {
                return Err(client.take_error()?.unwrap_or_else(|| ErrorKind::InvalidData.into()));
            };
            let (accepted, peer) = listener.accept()?;
            client.set_nonblocking(false)?;
            let ends = [client, accepted];
            ends.iter().try_for_each(|end| end.set_nodelay(true))?;
            self.connection = Some(Connection::Tcp { ends, shut_down: None });
            Ok(Observation::Connected { server, client_port: peer.port() })
        };
        Ok(accept())
    }

    fn connect_udp(&mut self, timeout: Duration) -> Result<io::Result<Observation>> {
        let open = |(netns, address): &(Netns, SocketAddr)| -> Result<UdpSocket> {
            // A process that another thread is starting holds the previous socket until its exec.
            let mut socket = None;
            wait_until("the previous socket to release its port", WAIT_TIMEOUT, || {
                socket = Some(netns.run(|| UdpSocket::bind(address))??);
                Ok(true)
            })?;
            let socket = socket.context("no socket")?;
            ignore_path_mtu(&socket, self.plan.setup.dont_fragment)?;
            Ok(socket)
        };
        let (client, mut servers) =
            (open(&self.client)?, vec![open(&self.servers[0])?, open(&self.servers[1])?]);
        let accept = || {
            client.connect(self.target)?;
            client.send(b"?")?;
            let server = wait_readable(&[servers[0].as_fd(), servers[1].as_fd()], timeout)?;
            let accepted = servers.swap_remove(server);
            let (_, peer) = accepted.recv_from(&mut [0])?;
            accepted.connect(peer)?;
            self.connection = Some(Connection::Udp([client, accepted]));
            Ok(Observation::Connected { server, client_port: peer.port() })
        };
        Ok(accept())
    }
}

/// Performs an action. Returns the connection unless the action has ended it.
fn perform_action(
    connection: Connection,
    action: Action,
    salt: usize,
    timeout: Duration,
) -> io::Result<Option<Connection>> {
    let message = |bytes: usize| (0..bytes).map(|at| (at + salt) as u8).collect::<Vec<_>>();
    match action {
        Action::Connect | Action::NextPort => {}
        Action::Refuse(side) => return connection.refuse(side, timeout).map(|()| None),
        Action::Exchange { first, count, bytes } => {
            let message = message(bytes);
            for from in [first, first.peer()].into_iter().cycle().take(count) {
                connection.transfer(from, &message, timeout)?;
            }
        }
        Action::ForgeReset(side) => {
            [side, side.peer()]
                .into_iter()
                .try_for_each(|from| connection.transfer(from, b"?", timeout))?;
        }
        Action::Send { from, bytes } => connection.transfer(from, &message(bytes), timeout)?,
        Action::Shutdown(side) => return connection.shutdown(side, timeout),
        Action::Reset(side) => return connection.reset(side, timeout).map(|()| None),
        Action::AwaitDenial => {
            let deadline = Instant::now() + WAIT_TIMEOUT;
            while Instant::now() < deadline {
                let exchange = |from| connection.transfer(from, b"?", timeout);
                if [Side::Client, Side::Server].into_iter().try_for_each(exchange).is_err() {
                    return Ok(None);
                }
                std::thread::sleep(Duration::from_millis(20));
            }
            return Err(io::Error::other("the policy has not ended the connection"));
        }
    }
    Ok(Some(connection))
}
