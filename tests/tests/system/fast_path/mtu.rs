//! Pods differ in their MTU after a migration, or after a change of `MTU` or `ENCRYPTION`. A packet that
//! is too big for its destination must take the slow path.

use std::net::UdpSocket;
use std::os::fd::AsRawFd;

use anyhow::{Context, ensure};
use nix::libc;
use weft_lab::netns::Netns;
use weft_tests::{Cluster, Node, Pod, Result, WAIT_TIMEOUT, executables, wait_until};

use super::{forwarded_packets, install_forward_counters, wait_programs};

const SMALL_MTU: &str = "1300";
/// A UDP payload that fits the tunnel, but not a pod with [`SMALL_MTU`].
pub(super) const OVERSIZED_PAYLOAD_LEN: usize = 1350;
/// IPv4 without and with "don't fragment", and IPv6.
const CASES: [(usize, bool); 3] = [(0, false), (0, true), (1, true)];

/// Restarts an agent with a faked kernel release of 6.1, so that it builds the programs for Linux
/// before 6.7.
pub(super) fn restart_as_linux_6_1(cluster: &mut Cluster, number: usize) -> Result {
    let (release, wrapper) =
        (cluster.directory().join("osrelease"), cluster.exec_dir().join("agent-6.1"));
    std::fs::write(&release, "6.1.0\n")?;
    let node = cluster.node_mut(number);
    let script = format!(
        "#!/bin/sh\nexec unshare --mount --propagation slave sh -ec '
            for file in /proc/sys/kernel/osrelease /proc/version_signature; do
                [ ! -e $file ] || mount --bind {} $file
            done
            exec \"$0\" \"$@\"' {} \"$@\"\n",
        release.display(),
        node.spec().exe.display()
    );
    executables::write(&wrapper, &script)?;
    node.spec_mut().exe = wrapper;
    node.restart().map(drop)
}

/// Gives both ends of a pod's veth the small MTU.
pub(super) fn shrink_mtu(node: &Node, pod: &Netns, host_veth: &str) -> Result {
    pod.exec(&["ip", "link", "set", "eth0", "mtu", SMALL_MTU])?;
    node.exec(&["ip", "link", "set", host_veth, "mtu", SMALL_MTU]).map(drop)
}

/// Makes the socket ignore the pod's cached path MTU, so that sockets do not affect each other. Routers
/// may fragment its IPv4 packets unless `dont_fragment` is set.
#[allow(unsafe_code, reason = "nix does not have this socket option")]
pub(super) fn ignore_path_mtu(socket: &UdpSocket, dont_fragment: bool) -> std::io::Result<()> {
    let (level, option, value) = match (socket.local_addr()?.is_ipv6(), dont_fragment) {
        (true, _) => (libc::IPPROTO_IPV6, libc::IPV6_MTU_DISCOVER, libc::IPV6_PMTUDISC_PROBE),
        (false, true) => (libc::IPPROTO_IP, libc::IP_MTU_DISCOVER, libc::IP_PMTUDISC_PROBE),
        (false, false) => (libc::IPPROTO_IP, libc::IP_MTU_DISCOVER, libc::IP_PMTUDISC_OMIT),
    };
    let (pointer, size) = ((&raw const value).cast(), size_of_val(&value) as libc::socklen_t);
    // SAFETY: the socket is open, and the pointer is to an int of that size that outlives the call.
    let result = unsafe { libc::setsockopt(socket.as_raw_fd(), level, option, pointer, size) };
    if result == 0 { Ok(()) } else { Err(std::io::Error::last_os_error()) }
}

/// Makes a new UDP flow busy, and checks that its first oversized datagram is fragmented, or reported
/// to the sender. `family` is an index into the pods' addresses.
fn check_oversized_datagram(
    node: &Node,
    [client, server]: [&Pod; 2],
    (family, dont_fragment): (usize, bool),
    once_busy: impl FnOnce() -> Result,
) -> Result {
    let address = server.result.addresses()[family].addr();
    // A fixed port may still be open in a child process of another test that has not called exec yet.
    let receiver = server.netns().run(|| UdpSocket::bind((address, 0)))??;
    let at = receiver.local_addr()?;
    let own = client.result.addresses()[family].addr();
    let sender = client.netns().run(|| UdpSocket::bind((own, 0)))??;
    sender.connect(at)?;
    receiver.connect(sender.local_addr()?)?;
    ignore_path_mtu(&sender, dont_fragment)?;
    [&sender, &receiver].iter().try_for_each(|end| end.set_read_timeout(Some(WAIT_TIMEOUT)))?;
    wait_until("small datagrams to skip the stack", WAIT_TIMEOUT, || {
        let before = forwarded_packets(node, address)?;
        for (from, to) in [(&sender, &receiver), (&receiver, &sender)].repeat(50) {
            from.send(b"x")?;
            to.recv(&mut [0])?;
        }
        Ok(forwarded_packets(node, address)? == before)
    })?;
    once_busy()?;
    let mut datagram = [0; OVERSIZED_PAYLOAD_LEN];
    sender.send(&datagram)?;
    if dont_fragment {
        let error = sender.recv(&mut datagram).map_err(|error| error.raw_os_error());
        ensure!(error == Err(Some(libc::EMSGSIZE)), "{own} to {at}: {error:?}");
    } else {
        let length = receiver.recv(&mut datagram).with_context(|| format!("{own} to {at}"))?;
        ensure!(length == OVERSIZED_PAYLOAD_LEN, "{own} to {at}: truncated");
    }
    Ok(())
}

#[test]
fn a_datagram_above_the_pods_mtu_is_fragmented_or_reported() -> Result {
    let mut cluster = Cluster::builder().nodes(2).range("10.32.0.0/12,fd00:10::/48").start()?;
    restart_as_linux_6_1(&mut cluster, 1)?;
    let (clients, servers) = (cluster.add_pods(1)?, cluster.add_pods(1)?);
    cluster.assert_reachable(&[&clients[..], &servers[..]].concat())?;
    for (node, server) in cluster.nodes().iter().zip(&servers) {
        shrink_mtu(node, &server.netns(), &server.host_veth())?;
        install_forward_counters(node)?;
        wait_programs(node)?;
        for client in &clients {
            for case in CASES {
                check_oversized_datagram(node, [client, server], case, || Ok(()))?;
            }
        }
    }
    Ok(())
}

#[test]
fn a_datagram_is_not_lost_before_the_agent_notices_a_lower_mtu() -> Result {
    let mut cluster = Cluster::builder().nodes(1).range("10.32.0.0/12,fd00:10::/48").start()?;
    restart_as_linux_6_1(&mut cluster, 1)?;
    let (node, pods) = (cluster.node(1), cluster.add_pods(1 + CASES.len())?);
    cluster.assert_reachable(&pods)?;
    install_forward_counters(node)?;
    wait_programs(node)?;
    for (server, case) in pods[1..].iter().zip(CASES) {
        check_oversized_datagram(node, [&pods[0], server], case, || {
            node.freeze()?;
            shrink_mtu(node, &server.netns(), &server.host_veth())
        })?;
        // The programs know only the smallest MTU of all pods.
        node.exec(&["ip", "link", "set", &server.host_veth(), "mtu", "1500"])?;
        node.thaw()?;
    }
    Ok(())
}
