//! A pod takes the slow path while other software observes its packets. The other pods keep the
//! fast path.

use std::os::fd::{AsRawFd, OwnedFd};
use std::time::Duration;

use anyhow::{Context, ensure};
use nix::ifaddrs::getifaddrs;
use nix::sys::socket::{AddressFamily, SockFlag, SockProtocol, SockType, bind, socket};
use weft_netlink::codec::{Writer, nfgen_header};
use weft_netlink::socket::NetlinkSocket;
use weft_netlink::uapi::*;
use weft_tests::stream::SteadyStream;
use weft_tests::{Cluster, Result, wait_until};

use super::{
    install_proxy_rules, slow_packets_per_200_echoes, wait_fast_path_status, wait_streams_fast,
};

#[test]
fn captures_filters_and_rules_move_a_pod_to_the_slow_path() -> Result {
    let cluster = Cluster::builder().nodes(1).start()?;
    let (node, pods) = (cluster.node(1), cluster.add_pods(3)?);
    install_proxy_rules(node, pods[0].address())?;
    let (device, address) = (pods[0].host_veth(), pods[0].address());
    let streams = [SteadyStream::start(&pods[1], &pods[0])?];
    let assert_slow_path = |observer: &str| {
        wait_fast_path_status(node, &format!("on (pods without it: 1, due to {observer})"))?;
        let packets = slow_packets_per_200_echoes(node, &streams)?;
        ensure!(packets >= 390, "{observer} has seen {packets} of 400 packets");
        Ok(())
    };
    wait_streams_fast(node, &streams, "the start")?;

    let capture = node.netns().run(|| open_capture_socket(&device))??;
    assert_slow_path("a capture")?;
    drop(capture);
    wait_streams_fast(node, &streams, "the capture")?;

    let filter = ["filter", "add", "dev", &device, "egress", "pref", "49152", "u32"];
    node.exec(&[&["tc"][..], &filter, &["match", "u32", "0", "0"]].concat())?;
    assert_slow_path("another program's tc filter")?;
    node.exec(&["tc", "filter", "del", "dev", &device, "egress", "pref", "49152"])?;
    wait_streams_fast(node, &streams, "the filter")?;

    let chain = format!("type filter hook forward priority 5; ip daddr {address} counter;");
    node.exec(&["nft", &format!("table ip billing {{ chain c {{ {chain} }}; }}")])?;
    assert_slow_path("another program's rule")?;
    drop(streams);
    wait_streams_fast(node, &[SteadyStream::start(&pods[1], &pods[2])?], "a rule for another pod")
}

#[test]
fn an_nfqueue_reader_moves_all_pods_to_the_slow_path() -> Result {
    let cluster = Cluster::builder().nodes(1).start()?;
    let (node, pods) = (cluster.node(1), cluster.add_pods(2)?);
    install_proxy_rules(node, pods[0].address())?;
    let streams = [SteadyStream::start(&pods[0], &pods[1])?];
    wait_streams_fast(node, &streams, "the start")?;
    let reader = node.netns().run(bind_queue)??;
    wait_fast_path_status(node, "on (pods without it: 2, due to a program that reads an NFQUEUE)")?;
    let packets = slow_packets_per_200_echoes(node, &streams)?;
    ensure!(packets >= 390, "only {packets} of 400 packets could have reached the queue");
    drop(reader);
    wait_streams_fast(node, &streams, "the reader has exited")
}

/// Binds to an NFQUEUE, as Suricata does at startup.
pub(super) fn bind_queue() -> Result<NetlinkSocket> {
    let (mut socket, mut batch) = (NetlinkSocket::open(NETLINK_NETFILTER)?, Writer::default());
    batch.message(
        nfnl_msg_type(NFNL_SUBSYS_QUEUE, NFQNL_MSG_CONFIG),
        NLM_F_ACK,
        socket.next_seq(),
        |w| {
            nfgen_header(w, 0, 0);
            w.attr(NFQA_CFG_CMD, &[NFQNL_CFG_CMD_BIND, 0, 0, 0]);
        },
    );
    let errors = socket.send(&batch)?;
    ensure!(errors.is_empty(), "{errors:?}");
    Ok(socket)
}

#[test]
fn a_new_foreign_rule_takes_effect_immediately() -> Result {
    let cluster = Cluster::builder().nodes(1).start()?;
    let (node, pods) = (cluster.node(1), cluster.add_pods(2)?);
    install_proxy_rules(node, pods[0].address())?;
    let streams = [SteadyStream::start(&pods[0], &pods[1])?];
    wait_streams_fast(node, &streams, "the start")?;
    node.exec(&["nft", "add rule ip proxy forward meta l4proto tcp drop"])?;
    // The timeout is shorter than the lifetime of a cached flow.
    wait_until("the stream to stall", Duration::from_secs(5), || {
        let echoed = streams[0].echoed();
        std::thread::sleep(Duration::from_secs(1));
        Ok(streams[0].echoed() == echoed)
    })
    .map(drop)
}

/// Opens a packet socket on `device`, as tcpdump does.
pub(super) fn open_capture_socket(device: &str) -> Result<OwnedFd> {
    let all = SockProtocol::EthAll;
    let capture = socket(AddressFamily::Packet, SockType::Raw, SockFlag::SOCK_CLOEXEC, all)?;
    let mut found = getifaddrs()?.filter(|found| found.interface_name == device);
    let link = found.find_map(|found| found.address?.as_link_addr().copied());
    bind(capture.as_raw_fd(), &link.context("no such device")?)?;
    Ok(capture)
}
