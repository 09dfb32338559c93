//! Who wants to see a pod's packets gets them all; the other pods keep the fast path.

use std::os::fd::{AsRawFd, OwnedFd};
use std::time::Duration;

use anyhow::{Context, ensure};
use nix::ifaddrs::getifaddrs;
use nix::libc::NETLINK_NETFILTER;
use nix::sys::socket::{AddressFamily, SockFlag, SockProtocol, SockType, bind, socket};
use weft_netlink::codec::{F_ACK, Writer};
use weft_netlink::nft::batch::header;
use weft_netlink::socket::Requests;
use weft_tests::stream::Steady;
use weft_tests::{Cluster, Result, wait_until};

use super::{forwarded_of_200, rules, wait_fast, wait_status};

#[test]
fn captures_filters_and_rules_are_noticed() -> Result {
    let cluster = Cluster::builder().nodes(1).start()?;
    let (node, pods) = (cluster.node(1), cluster.add_pods(3)?);
    rules(node, pods[0].address())?;
    let (device, address) = (pods[0].host_end(), pods[0].address());
    let streams = [Steady::start(&pods[1], &pods[0])?];
    let noticed = |who: &str| {
        wait_status(node, &format!("on (pods without it: 1, for {who})"))?;
        let packets = forwarded_of_200(node, &streams)?;
        ensure!(packets >= 390, "{who} has seen {packets} of 400 packets");
        Ok(())
    };
    wait_fast(node, &streams, "the start")?;

    let capture = node.netns().run(|| capture_at(&device))??;
    noticed("a capture")?;
    drop(capture);
    wait_fast(node, &streams, "the capture")?;

    let filter = ["filter", "add", "dev", &device, "egress", "pref", "49152", "u32"];
    node.exec(&[&["tc"][..], &filter, &["match", "u32", "0", "0"]].concat())?;
    noticed("another program's tc filter")?;
    node.exec(&["tc", "filter", "del", "dev", &device, "egress", "pref", "49152"])?;
    wait_fast(node, &streams, "the filter")?;

    let chain = format!("type filter hook forward priority 5; ip daddr {address} counter;");
    node.exec(&["nft", &format!("table ip billing {{ chain c {{ {chain} }}; }}")])?;
    noticed("another program's rule")?;
    drop(streams);
    wait_fast(node, &[Steady::start(&pods[1], &pods[2])?], "a rule for another pod")
}

#[test]
fn a_reader_of_a_queue_gets_the_packets_of_all_pods() -> Result {
    let cluster = Cluster::builder().nodes(1).start()?;
    let (node, pods) = (cluster.node(1), cluster.add_pods(2)?);
    rules(node, pods[0].address())?;
    let streams = [Steady::start(&pods[0], &pods[1])?];
    wait_fast(node, &streams, "the start")?;
    let reader = node.netns().run(bind_queue)??;
    wait_status(node, "on (pods without it: 2, for a program that reads an NFQUEUE)")?;
    let packets = forwarded_of_200(node, &streams)?;
    ensure!(packets >= 390, "{packets} of 400 packets could have come to the queue");
    drop(reader);
    wait_fast(node, &streams, "the reader has gone")
}

/// What Suricata does at its start.
fn bind_queue() -> Result<Requests> {
    const CONFIGURE_QUEUE: u16 = 3 << 8 | 2;
    const COMMAND: u16 = 1;
    const BIND: [u8; 4] = [1, 0, 0, 0];
    let (mut socket, mut batch) = (Requests::open(NETLINK_NETFILTER as isize)?, Writer::default());
    batch.message(CONFIGURE_QUEUE, F_ACK, socket.next_seq(), |w| {
        header(w, 0, 0);
        w.attr(COMMAND, &BIND);
    });
    let refused = socket.send(&batch)?;
    ensure!(refused.is_empty(), "{refused:?}");
    Ok(socket)
}

#[test]
fn a_new_rule_of_another_program_holds_at_once() -> Result {
    let cluster = Cluster::builder().nodes(1).start()?;
    let (node, pods) = (cluster.node(1), cluster.add_pods(2)?);
    rules(node, pods[0].address())?;
    let streams = [Steady::start(&pods[0], &pods[1])?];
    wait_fast(node, &streams, "the start")?;
    node.exec(&["nft", "add rule ip proxy forward meta l4proto tcp drop"])?;
    // Sooner than what is learned would expire by itself.
    wait_until("the stream to stand still", Duration::from_secs(5), || {
        let echoed = streams[0].echoed();
        std::thread::sleep(Duration::from_secs(1));
        Ok(streams[0].echoed() == echoed)
    })
    .map(drop)
}

/// The socket that tcpdump opens.
pub(super) fn capture_at(device: &str) -> Result<OwnedFd> {
    let all = SockProtocol::EthAll;
    let capture = socket(AddressFamily::Packet, SockType::Raw, SockFlag::SOCK_CLOEXEC, all)?;
    let mut found = getifaddrs()?.filter(|found| found.interface_name == device);
    let link = found.find_map(|found| found.address?.as_link_addr().copied());
    bind(capture.as_raw_fd(), &link.context("no such device")?)?;
    Ok(capture)
}
