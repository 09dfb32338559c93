//! The kernel floor, a lower bound for the time of an ADD. It creates the same veth pair, address,
//! neighbor entries and routes with the fewest possible netlink messages, and has no allocation,
//! validation or persistence.

use std::fs::File;
use std::os::fd::{AsRawFd, OwnedFd};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use nix::sched::{CloneFlags, setns};
use nix::sys::socket::{
    AddressFamily, MsgFlags, NetlinkAddr, SockFlag, SockProtocol, SockType, recv, sendto, socket,
};
use weft_lab::netns::Netns;

use super::plugins::Sandbox;

const POD_IFNAME: &str = "eth0";
const GATEWAY: [u8; 4] = [169, 254, 1, 1];

const RTM_NEWLINK: u16 = 16;
const RTM_DELLINK: u16 = 17;
const RTM_GETLINK: u16 = 18;
const RTM_SETLINK: u16 = 19;
const RTM_NEWADDR: u16 = 20;
const RTM_NEWROUTE: u16 = 24;
const RTM_DELROUTE: u16 = 25;
const RTM_NEWNEIGH: u16 = 28;
const NLM_F_CREATE_EXCL: u16 = 0x600;
const IFF_UP: u32 = 1;
/// Interface group of the host-side veths.
const GROUP: [u8; 4] = *b"flor";
const AF_INET: u8 = 2;
/// `struct rtmsg` for a link-scope /32 route in the main table.
const ON_LINK: [u8; 12] = [AF_INET, 32, 0, 0, 254, 117, 253, 1, 0, 0, 0, 0];

/// Per-pod parameters.
struct Pod {
    host: String,
    mac: [u8; 6],
    address: [u8; 4],
}

impl Pod {
    fn new(number: u16) -> Self {
        let [high, low] = number.to_be_bytes();
        Self {
            host: format!("floor{number}"),
            mac: [0x0a, 0x58, 10, 97, high, low],
            address: [10, 97, high, low],
        }
    }
}

/// A dedicated node namespace in which weft does not run.
pub(crate) struct Floor(pub(crate) Netns);

#[derive(Default)]
struct Batch {
    bytes: Vec<u8>,
    count: usize,
}

fn attribute(out: &mut Vec<u8>, kind: u16, value: &[u8]) {
    out.extend(((4 + value.len()) as u16).to_ne_bytes());
    out.extend(kind.to_ne_bytes());
    out.extend(value);
    out.resize(out.len().next_multiple_of(4), 0);
}

fn attributes(list: &[(u16, &[u8])]) -> Vec<u8> {
    let mut out = Vec::new();
    list.iter().for_each(|(kind, value)| attribute(&mut out, *kind, value));
    out
}

fn c_string(value: &str) -> Vec<u8> {
    [value.as_bytes(), &[0]].concat()
}

/// Builds a `struct ifinfomsg`.
fn ifinfomsg(index: u32, flags: u32) -> Vec<u8> {
    let mut out = vec![0; 4];
    [index, flags, flags].iter().for_each(|word| out.extend(word.to_ne_bytes()));
    out
}

/// Builds a `struct ndmsg` for a permanent entry.
fn ndmsg(index: u32) -> Vec<u8> {
    let mut out = vec![AF_INET, 0, 0, 0];
    out.extend(index.to_ne_bytes());
    out.extend(0x80_u16.to_ne_bytes());
    out.extend([0; 2]);
    out
}

impl Batch {
    fn add(mut self, kind: u16, flags: u16, header: &[u8], list: &[(u16, &[u8])]) -> Self {
        let body = [header, &attributes(list)].concat();
        self.count += 1;
        self.bytes.extend(((16 + body.len()) as u32).to_ne_bytes());
        self.bytes.extend(kind.to_ne_bytes());
        // 5 is `NLM_F_REQUEST | NLM_F_ACK`.
        self.bytes.extend((5 | flags).to_ne_bytes());
        self.bytes.extend((self.count as u32).to_ne_bytes());
        self.bytes.extend([0; 4]);
        self.bytes.extend(body);
        self
    }

    fn run(&self, socket: &OwnedFd) -> Result<Vec<u8>> {
        let kernel = NetlinkAddr::new(0, 0);
        sendto(socket.as_raw_fd(), &self.bytes, &kernel, MsgFlags::empty())?;
        let (mut pending_acks, mut buffer, mut reply) = (self.count, vec![0; 32 << 10], Vec::new());
        while pending_acks > 0 {
            let got = recv(socket.as_raw_fd(), &mut buffer, MsgFlags::empty())?;
            let message = &buffer[..got];
            if message.get(4..6) != Some(&[2, 0]) {
                reply = message.to_vec();
                continue;
            }
            pending_acks -= 1;
            let code = message.get(16..20).and_then(|b| b.try_into().ok()).map(i32::from_ne_bytes);
            if code != Some(0) {
                bail!("the kernel rejected a netlink request of the floor: {code:?}");
            }
        }
        Ok(reply)
    }
}

fn open_socket() -> Result<OwnedFd> {
    let route = SockProtocol::NetlinkRoute;
    Ok(socket(AddressFamily::Netlink, SockType::Raw, SockFlag::SOCK_CLOEXEC, route)?)
}

/// Parses the ifindex of a veth and of its peer from an `RTM_NEWLINK` message.
fn indexes(message: &[u8]) -> Option<(u32, u32)> {
    let word = |at: usize| Some(u32::from_ne_bytes(message.get(at..at + 4)?.try_into().ok()?));
    let (own, mut at) = (word(20)?, 32);
    while let Some(header) = word(at) {
        let (length, kind) = ((header & 0xffff) as usize, header >> 16);
        if kind == 5 {
            return Some((own, word(at + 4)?));
        }
        at += length.max(4).next_multiple_of(4);
    }
    None
}

impl Floor {
    /// Attaches a sandbox and returns the time it took.
    pub(crate) fn add(&self, sandbox: &Sandbox) -> Result<Duration> {
        self.0.run(|| Self::attach(sandbox))?
    }

    /// Removes attachments. This is not measured.
    pub(crate) fn del(&self, sandboxes: &[Sandbox]) -> Result<()> {
        self.0.run(|| {
            let socket = open_socket()?;
            for sandbox in sandboxes {
                let Pod { address, .. } = Pod::new(sandbox.number);
                Batch::default().add(RTM_DELROUTE, 0, &ON_LINK, &[(1, &address)]).run(&socket)?;
            }
            // Delete the whole group at once, because each separate deletion waits for an RCU grace
            // period.
            Batch::default()
                .add(RTM_DELLINK, 0, &ifinfomsg(0, 0), &[(27, &GROUP)])
                .run(&socket)
                .map(drop)
        })?
    }

    fn attach(sandbox: &Sandbox) -> Result<Duration> {
        let Pod { host: name, mac, address: ip } = Pod::new(sandbox.number);
        let host_netns = File::open("/proc/thread-self/ns/net")?;
        let start = Instant::now();
        let pod_netns = File::open(sandbox.netns.path())?;
        let host = open_socket()?;
        let (one, mtu) = (1_u32.to_ne_bytes(), 1450_u32.to_ne_bytes());
        let namespace = pod_netns.as_raw_fd().to_ne_bytes();
        let mut peer = ifinfomsg(0, 0);
        let list: [(u16, &[u8]); 6] = [
            (3, &c_string(POD_IFNAME)),
            (1, &mac),
            (4, &mtu),
            (31, &one),
            (32, &one),
            (28, &namespace),
        ];
        peer.extend(attributes(&list));
        let veth = attributes(&[(1, &c_string("veth")), (2, &attributes(&[(1, &peer)]))]);
        // Enable IPv4 forwarding and disable IPv6 address generation. Linux 7.1 requires
        // `NLA_F_NESTED` on the IPv4 attribute.
        let inet = attributes(&[(0x8001, &attributes(&[(1, &one)]))]);
        let families = attributes(&[(2, &inet), (10, &attributes(&[(8, &[1])]))]);
        let reply = Batch::default()
            .add(
                RTM_NEWLINK,
                NLM_F_CREATE_EXCL,
                &ifinfomsg(0, 0),
                &[
                    (3, &c_string(&name)),
                    (4, &mtu),
                    (27, &GROUP),
                    (31, &one),
                    (32, &one),
                    (18, &veth),
                ],
            )
            .add(
                RTM_SETLINK,
                0,
                &ifinfomsg(0, IFF_UP),
                &[(3, &c_string(&name)), (20, b"floor"), (26, &families)],
            )
            .add(RTM_GETLINK, 0, &ifinfomsg(0, 0), &[(3, &c_string(&name))])
            .run(&host)?;
        let (host_index, pod_index) =
            indexes(&reply).context("the kernel did not report the veth pair")?;
        Batch::default()
            .add(RTM_NEWNEIGH, NLM_F_CREATE_EXCL, &ndmsg(host_index), &[(1, &ip), (2, &mac)])
            .add(
                RTM_NEWROUTE,
                NLM_F_CREATE_EXCL,
                &ON_LINK,
                &[(1, &ip), (4, &host_index.to_ne_bytes())],
            )
            .run(&host)?;
        setns(&pod_netns, CloneFlags::CLONE_NEWNET)?;
        let pod = open_socket()?;
        setns(&host_netns, CloneFlags::CLONE_NEWNET)?;
        let index = pod_index.to_ne_bytes();
        let address = [[AF_INET, 32, 0, 0], index].concat();
        // The default route uses `RTNH_F_ONLINK`, so it needs no route to the gateway.
        let default = [AF_INET, 0, 0, 0, 254, 117, 0, 1, 4, 0, 0, 0];
        Batch::default()
            .add(RTM_NEWLINK, 0, &ifinfomsg(1, IFF_UP), &[])
            .add(RTM_NEWLINK, 0, &ifinfomsg(pod_index, IFF_UP), &[])
            .add(RTM_NEWADDR, NLM_F_CREATE_EXCL, &address, &[(2, &ip), (1, &ip)])
            .add(RTM_NEWNEIGH, NLM_F_CREATE_EXCL, &ndmsg(pod_index), &[(1, &GATEWAY), (2, &mac)])
            .add(RTM_NEWROUTE, NLM_F_CREATE_EXCL, &ON_LINK, &[(1, &GATEWAY), (4, &index)])
            .add(RTM_NEWROUTE, NLM_F_CREATE_EXCL, &default, &[(5, &GATEWAY), (4, &index)])
            .run(&pod)?;
        Ok(start.elapsed())
    }
}
