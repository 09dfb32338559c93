//! Senders and members of groups.

use std::net::{IpAddr, Ipv4Addr, SocketAddr, UdpSocket};
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use anyhow::{Context, ensure};
use weft_lab::eintr::retry_on_eintr;
use weft_lab::netns::Netns;
use weft_proto::Family;
use weft_tests::cluster::Builder;
use weft_tests::{Cluster, Node, Pod, Result, WAIT_TIMEOUT, wait_until};

/// Each has its own port. The last two are link-local.
pub(crate) const GROUPS: [&str; 4] =
    ["239.255.0.1:5000", "[ff15::1]:5001", "224.0.0.251:5002", "[ff02::fb]:5003"];
pub(crate) const DUAL_STACK: &str = "10.32.0.0/12,fd00:77::/48";

/// Makes every datagram's payload unique.
static NEXT_DATAGRAM: AtomicU32 = AtomicU32::new(0);

pub(crate) fn cluster(nodes: usize) -> Builder {
    Cluster::builder().nodes(nodes).range(DUAL_STACK).env("MULTICAST", "all")
}

/// A socket on a group's port. It sends with the default TTL of 1, and without loopback.
pub(crate) struct GroupSocket {
    pub socket: UdpSocket,
    pub group: SocketAddr,
}

impl GroupSocket {
    pub(crate) fn open(pod: &Netns, group: &str) -> Result<Self> {
        let group: SocketAddr = group.parse()?;
        let socket =
            pod.run(|| UdpSocket::bind((Family::of(group.ip()).unspecified(), group.port())))??;
        if group.is_ipv6() {
            socket.set_multicast_loop_v6(false)
        } else {
            socket.set_multicast_loop_v4(false)
        }?;
        socket.set_read_timeout(Some(WAIT_TIMEOUT))?;
        Ok(Self { socket, group })
    }

    /// Opens a socket and joins the group. Dropping it leaves the group.
    pub(crate) fn join(pod: &Netns, group: &str) -> Result<Self> {
        let this = Self::open(pod, group)?;
        match this.group.ip() {
            IpAddr::V4(it) => this.socket.join_multicast_v4(&it, &Ipv4Addr::UNSPECIFIED),
            IpAddr::V6(it) => this.socket.join_multicast_v6(&it, 0),
        }?;
        Ok(this)
    }

    /// Sends a datagram, and returns its payload.
    pub(crate) fn send(&self, len: usize) -> Result<Vec<u8>> {
        let payload = NEXT_DATAGRAM
            .fetch_add(1, Ordering::Relaxed)
            .to_be_bytes()
            .into_iter()
            .cycle()
            .take(len)
            .collect::<Vec<_>>();
        self.socket.send_to(&payload, self.group)?;
        Ok(payload)
    }

    /// Returns the queued datagrams.
    pub(crate) fn drain(&self) -> Result<Vec<Vec<u8>>> {
        let mut buffer = [0; 2048];
        self.socket.set_nonblocking(true)?;
        let all = std::iter::from_fn(|| {
            self.socket.recv(&mut buffer).ok().map(|len| buffer[..len].to_vec())
        })
        .collect();
        self.socket.set_nonblocking(false)?;
        Ok(all)
    }

    /// Waits until all members get an empty datagram.
    #[track_caller]
    pub(crate) fn wait_reaches(&self, members: &[Self]) -> Result<Duration> {
        let mut waiting = Vec::from_iter(members.iter().enumerate());
        members.iter().try_for_each(|it| it.drain().map(drop))?;
        wait_until(
            &format!("datagrams to {} ({})", self.group, std::panic::Location::caller()),
            WAIT_TIMEOUT,
            || {
                self.send(0)?;
                waiting.retain(|(_, it)| !it.drain().is_ok_and(|all| !all.is_empty()));
                ensure!(waiting.is_empty(), "member {} gets none", waiting[0].0);
                Ok(true)
            },
        )
    }

    /// Checks that each member gets each of `count` datagrams exactly once. Returns their source.
    pub(crate) fn deliver(&self, members: &[Self], count: usize, len: usize) -> Result<IpAddr> {
        let (mut buffer, mut source) = (vec![0; len + 1], None);
        for _ in 0..count {
            let payload = self.send(len)?;
            for (index, member) in members.iter().enumerate() {
                let context = || format!("{len} bytes to member {index} of {}", self.group);
                let received = std::iter::repeat_with(|| {
                    retry_on_eintr(|| member.socket.recv_from(&mut buffer))
                })
                .find(|it| !matches!(it, Ok((0, _))));
                let (received_len, from) = received.with_context(context)?.with_context(context)?;
                ensure!(
                    buffer[..received_len] == payload,
                    "a duplicate or foreign datagram instead of {}",
                    context()
                );
                source = Some(from.ip());
            }
        }
        source.context("no members")
    }

    /// Fails if a datagram of [`Self::deliver`] has arrived.
    pub(crate) fn ensure_silent(&self) -> Result {
        ensure!(self.drain()?.concat().is_empty(), "unexpected datagrams to {}", self.group);
        Ok(())
    }
}

pub(crate) fn join_all(pods: &[Pod], group: &str) -> Result<Vec<GroupSocket>> {
    pods.iter().map(|it| GroupSocket::join(&it.netns(), group)).collect()
}

/// Checks that the first pod reaches the others through all [`GROUPS`], also with fragments.
pub(crate) fn verify_all_groups(pods: &[Pod]) -> Result {
    for group in GROUPS {
        let all = join_all(pods, group)?;
        all[0].wait_reaches(&all[1..])?;
        let largest_unfragmented = pods[0].mtu()? - if all[0].group.is_ipv6() { 48 } else { 28 };
        for len in [4, largest_unfragmented, largest_unfragmented + 1, 60_000] {
            let source = all[0].deliver(&all[1..], 3, len)?;
            ensure!(pods[0].result.addresses().iter().any(|it| it.addr() == source), "{source}");
        }
        all.iter().try_for_each(GroupSocket::ensure_silent)?;
    }
    Ok(())
}

/// Waits until a node's kernel has this many rules that copy datagrams.
/// The timeout is shorter than that of a membership, so a missed leave fails.
pub(crate) fn wait_copy_rules(node: &Node, count: usize) -> Result<Duration> {
    wait_copy_rules_within(node, count, WAIT_TIMEOUT)
}

pub(crate) fn wait_copy_rules_within(
    node: &Node,
    count: usize,
    timeout: Duration,
) -> Result<Duration> {
    wait_until(&format!("{count} dup rules on {}", node.plan.name), timeout, || {
        let found = node.exec(&["nft", "list ruleset"])?.matches("dup to").count();
        ensure!(found == count, "there are {found}");
        Ok(true)
    })
}
