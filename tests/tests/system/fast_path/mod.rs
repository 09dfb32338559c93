//! Tests of the eBPF fast path. Busy connections bypass the host's network stack only where that is
//! allowed, and the only observable difference is speed.

mod bulk;
mod cards;
mod closing;
mod differential;
mod direct_routing;
mod ecn;
pub(crate) mod first_packet;
mod marks;
mod mtu;
mod nat;
mod observers;
mod policy;
mod receivers;
mod sequence_number;
mod tracking;
mod underlay;
mod underlay_changes;

use std::io::{Read, Write};
use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream};
use std::os::fd::{AsRawFd, OwnedFd};
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use etherparse::TcpHeader;
use nix::sys::socket::{
    AddressFamily, MsgFlags, SockFlag, SockProtocol, SockType, SockaddrIn, SockaddrStorage, bind,
    connect, sendto, setsockopt, socket, sockopt,
};
use weft_lab::netns::Netns;
use weft_lab::pods::{CniCall, Shim};
use weft_tests::datagrams::Datagrams;
use weft_tests::stream::{SteadyStream, bulk};
use weft_tests::{
    Cluster, Node, Pod, Result, WAIT_TIMEOUT, binaries, bpf_maps, executables, nft_counter,
    wait_until,
};

const PORT: u16 = 8080;
const SERVICE_IP: &str = "10.96.0.10";
const CLIENT_PORT: u16 = 40_000;
/// The canary's packets always take the slow path, and must not count as those of a test.
const NOT_CANARY: &str = "iifname != weft-canary oifname != weft-canary";

/// Installs nftables rules that count packets on the forward hook, drop packets that conntrack
/// considers invalid, as kube-proxy does, and DNAT [`SERVICE_IP`] to `server`.
fn install_proxy_rules(node: &Node, server: IpAddr) -> Result {
    let rules = format!(
        "table ip proxy {{
            counter seen {{ }}
            chain forward {{
                type filter hook forward priority -5;
                ct state invalid drop
                {NOT_CANARY} counter name seen
            }}
            chain services {{
                type nat hook prerouting priority dstnat;
                ip daddr {SERVICE_IP} tcp dport 80 dnat to {server}:{PORT}
            }}
        }}"
    );
    node.exec(&["nft", &rules]).map(drop)
}

/// Returns the number of packets that [`install_proxy_rules`] has counted on the forward hook.
fn slow_path_packets(node: &Node) -> Result<u64> {
    Ok(nft_counter::read(&node.netns(), "counter ip proxy seen")?.packets)
}

/// Starts a TCP echo server in `pod`.
fn start_echo_server(pod: &Pod) -> Result {
    let listener = pod.netns().run(|| TcpListener::bind((pod.address(), PORT)))??;
    std::thread::spawn(move || {
        for stream in listener.incoming() {
            let Ok(mut stream) = stream else { continue };
            std::thread::spawn(move || {
                let _ = stream.set_nodelay(true);
                let mut byte = [0];
                while stream.read_exact(&mut byte).is_ok() && stream.write_all(&byte).is_ok() {}
            });
        }
    });
    Ok(())
}

/// Connects from [`CLIENT_PORT`], which other connections may use at the same time.
fn dial(pod: &Pod, to: SocketAddr) -> Result<TcpStream> {
    dial_in(&pod.netns(), pod.address(), to)
}

fn dial_in(netns: &Netns, own: IpAddr, to: SocketAddr) -> Result<TcpStream> {
    dial_from(netns, (own, CLIENT_PORT).into(), to)
}

pub(crate) fn dial_from(netns: &Netns, own: SocketAddr, to: SocketAddr) -> Result<TcpStream> {
    let SocketAddr::V4(own) = own else { bail!("no IPv4 address") };
    let SocketAddr::V4(to) = to else { bail!("no IPv4 address") };
    let socket: OwnedFd = netns
        .run(|| socket(AddressFamily::Inet, SockType::Stream, SockFlag::SOCK_CLOEXEC, None))??;
    setsockopt(&socket, sockopt::ReuseAddr, &true)?;
    bind(socket.as_raw_fd(), &SockaddrIn::from(own))?;
    // Under `cargo test`, a child that another test has forked holds the previous socket until exec.
    let mut connected = Ok(());
    wait_until("the previous connection from this port to be closed", WAIT_TIMEOUT, || {
        connected = connect(socket.as_raw_fd(), &SockaddrIn::from(to));
        Ok(connected != Err(nix::errno::Errno::EADDRNOTAVAIL))
    })?;
    connected.with_context(|| format!("to {to}"))?;
    let stream = TcpStream::from(socket);
    stream.set_nodelay(true)?;
    stream.set_read_timeout(Some(WAIT_TIMEOUT))?;
    Ok(stream)
}

fn echo(stream: &mut TcpStream, times: u8) -> Result {
    for number in 0..times {
        stream.write_all(&[number])?;
        let mut byte = [0];
        stream.read_exact(&mut byte)?;
        ensure!(byte == [number], "{byte:?}, not {number}");
    }
    Ok(())
}

/// Makes the connection close with a RST, so that the next one can reuse the port immediately.
fn reset_on_close(stream: &TcpStream) -> Result {
    Ok(setsockopt(stream, sockopt::Linger, &nix::libc::linger { l_onoff: 1, l_linger: 0 })?)
}

/// Sends a RST for `stream` from its own pod, with a sequence number that the peer does not accept.
fn forge_reset(pod: &Netns, stream: &TcpStream) -> Result {
    // Conntrack would take a number within its window for unacknowledged data, and shorten the timeout.
    // It treats earlier and later numbers differently, so the lowest bit chooses one at random.
    let is_even = sequence_number::read_next(stream)? % 2 == 0;
    send_reset(pod, stream, if is_even { 1 << 30 } else { -1 << 30 })
}

/// Sends a RST for `stream` from its own pod, at an `offset` from the right sequence number.
fn send_reset(pod: &Netns, stream: &TcpStream, offset: i32) -> Result {
    let sequence = sequence_number::read_next(stream)?.wrapping_add_signed(offset);
    let (from, to) = (stream.local_addr()?, stream.peer_addr()?);
    let mut reset = TcpHeader::new(from.port(), to.port(), sequence, 0);
    reset.rst = true;
    let (family, checksum) = match (from.ip(), to.ip()) {
        (IpAddr::V4(from), IpAddr::V4(to)) => {
            (AddressFamily::Inet, reset.calc_checksum_ipv4_raw(from.octets(), to.octets(), &[]))
        }
        (IpAddr::V6(from), IpAddr::V6(to)) => {
            (AddressFamily::Inet6, reset.calc_checksum_ipv6_raw(from.octets(), to.octets(), &[]))
        }
        _ => bail!("{from} and {to} are of different families"),
    };
    reset.checksum = checksum.ok().context("no checksum")?;
    let raw =
        pod.run(|| socket(family, SockType::Raw, SockFlag::SOCK_CLOEXEC, SockProtocol::Tcp))??;
    let to = SockaddrStorage::from(SocketAddr::new(to.ip(), 0));
    sendto(raw.as_raw_fd(), &reset.to_bytes(), &to, MsgFlags::empty())?;
    Ok(())
}

fn is_fast_path_on(node: &Node) -> Result<bool> {
    Ok(node.status()?.dataplane.fast_path == "on")
}

/// Returns the interfaces that normally have fast path programs attached.
fn fast_path_devices(node: &Node) -> Result<Vec<String>> {
    Ok(node.veths()?.into_iter().chain(["weft-vx".to_owned()]).collect())
}

/// Waits until all [`fast_path_devices`] have their ingress and egress programs.
pub(crate) fn wait_programs(node: &Node) -> Result {
    for device in fast_path_devices(node)? {
        for side in ["ingress", "egress"] {
            wait_until(&format!("programs on {device}, {side}"), WAIT_TIMEOUT, || {
                Ok(node.exec(&["tc", "filter", "show", "dev", &device, side])?.contains("weft"))
            })?;
        }
    }
    Ok(())
}

/// Waits until almost no packet of `streams` passes the forward hook. The node must have the rules
/// of [`install_proxy_rules`].
fn wait_streams_fast(node: &Node, streams: &[SteadyStream], after: &str) -> Result {
    let what = format!("flows to skip the forward hook after {after}");
    wait_until(&what, WAIT_TIMEOUT, || Ok(slow_packets_per_200_echoes(node, streams)? < 40))
        .map(drop)
}

/// Returns the number of packets on the forward hook during 200 echoes: 400 without the fast path.
fn slow_packets_per_200_echoes(node: &Node, streams: &[SteadyStream]) -> Result<u64> {
    let sum = || streams.iter().map(SteadyStream::echoed).sum::<u64>();
    let packets = slow_path_packets(node)?;
    let echoed = sum();
    wait_until("200 more echoes", WAIT_TIMEOUT, || Ok(sum() > echoed + 200))?;
    Ok(slow_path_packets(node)? - packets)
}

/// Waits until the agent has finished loading the programs, and returns the state of the fast path.
pub(crate) fn wait_loaded(node: &Node) -> Result<String> {
    wait_loaded_within(node, WAIT_TIMEOUT)
}

fn wait_loaded_within(node: &Node, timeout: Duration) -> Result<String> {
    let mut state = String::new();
    wait_until("the programs to be loaded", timeout, || {
        state = node.status()?.dataplane.fast_path;
        Ok(state != weft_proto::api::FAST_PATH_LOADING)
    })?;
    Ok(state)
}

pub(crate) fn wait_fast_path_status(node: &Node, expected: &str) -> Result {
    wait_until(expected, WAIT_TIMEOUT, || {
        let state = node.status()?.dataplane.fast_path;
        ensure!(state == expected, "{state}");
        Ok(true)
    })
    .map(drop)
}

/// Waits until a new connection takes the fast path. All traffic of a pod takes the slow path until
/// the agent has discovered the pod.
fn wait_new_connection_fast(node: &Node, from: &Pod, to: SocketAddr) -> Result {
    wait_until("packets to skip the forward hook", WAIT_TIMEOUT, || {
        let mut stream = dial(from, to)?;
        echo(&mut stream, 30)?;
        let before = slow_path_packets(node)?;
        echo(&mut stream, 100)?;
        let packets = slow_path_packets(node)? - before;
        reset_on_close(&stream)?;
        Ok(packets < 10)
    })
    .map(drop)
}

/// Exchanges bytes with an echo server until they bypass conntrack. The node must have the rules of
/// [`install_proxy_rules`].
fn wait_bypassing(node: &Node, stream: &mut TcpStream) -> Result {
    wait_until("packets to skip the forward hook", WAIT_TIMEOUT, || {
        let before = slow_path_packets(node)?;
        echo(stream, 50)?;
        Ok(slow_path_packets(node)? == before)
    })
    .map(drop)
}

#[test]
fn service_and_direct_connections_from_one_port_stay_separate() -> Result {
    let cluster = Cluster::builder().nodes(2).start()?;
    let pods = cluster.add_pods_on(&[1, 1, 2])?;
    let service = SocketAddr::new(SERVICE_IP.parse()?, 80);
    for server in &pods[1..] {
        start_echo_server(server)?;
        let direct = SocketAddr::new(server.address(), PORT);
        for node in cluster.nodes() {
            wait_fast_path_status(node, "on")?;
            let _ = node.exec(&["nft", "delete", "table", "ip", "proxy"]);
            install_proxy_rules(node, server.address())?;
        }
        wait_new_connection_fast(cluster.node(1), &pods[0], direct)?;
        // Conntrack must see even a very short connection as established. An entry in any other
        // state would expire within a minute.
        let mut brief = dial(&pods[0], direct)?;
        echo(&mut brief, 1)?;
        let table = cluster.node(1).exec(&["cat", "/proc/net/nf_conntrack"])?;
        let port = format!("sport={CLIENT_PORT} ");
        let is_established = table.lines().any(|l| l.contains("ESTABLISHED") && l.contains(&port));
        ensure!(is_established, "{table}");
        reset_on_close(&brief)?;
        drop(brief);
        // Reach one server from one client port both directly and through the service, first
        // concurrently and then in sequence.
        for order in [[direct, service], [service, direct]] {
            for _ in 0..3 {
                let mut both = [dial(&pods[0], order[0])?, dial(&pods[0], order[1])?];
                for _ in 0..5 {
                    both.iter_mut().try_for_each(|stream| echo(stream, 20))?;
                }
                both.iter().try_for_each(reset_on_close)?;
                drop(both);
                for to in order {
                    let mut one = dial(&pods[0], to)?;
                    echo(&mut one, 50)?;
                    reset_on_close(&one)?;
                }
            }
        }
        bulk(&pods[0], server, 64 << 20)?;
        bulk(server, &pods[0], 64 << 20)?;
        // Conntrack has seen the start and end of each connection, but not the packets in between.
        wait_until("no established conntrack entry to remain", WAIT_TIMEOUT, || {
            let table = cluster.node(1).exec(&["cat", "/proc/net/nf_conntrack"])?;
            let own = pods[0].address().to_string();
            let mut left = table.lines().filter(|l| l.contains("ESTABLISHED") && l.contains(&own));
            Ok(left.all(is_reset_and_expires))
        })?;
    }
    Ok(())
}

/// Installs counters for the IPv4 and IPv6 packets that a node forwards on the slow path.
pub(crate) fn install_forward_counters(node: &Node) -> Result {
    let rules = format!(
        "table ip proxy {{ counter seen {{ }}; chain f {{ type filter hook forward priority -5; {NOT_CANARY} counter name seen; }}; }}"
    );
    node.exec(&["nft", &format!("{rules}; {}", rules.replace(" ip ", " ip6 "))]).map(drop)
}

/// Returns the counter of [`install_forward_counters`] for the family of `address`.
pub(crate) fn forwarded_packets(node: &Node, address: IpAddr) -> Result<u64> {
    let family = if address.is_ipv6() { "ip6" } else { "ip" };
    Ok(nft_counter::read(&node.netns(), &format!("counter {family} proxy seen"))?.packets)
}

/// Waits until the packets of `stream` to `address` bypass the counters of
/// [`install_forward_counters`] on all nodes.
pub(crate) fn wait_for_bypass(cluster: &Cluster, stream: &SteadyStream, address: IpAddr) -> Result {
    let nodes = cluster.nodes();
    let sum = || nodes.iter().map(|node| forwarded_packets(node, address)).sum::<Result<u64>>();
    let what = format!("packets to {address} over {} to skip the stack", nodes[0].plan.address);
    wait_until(&what, WAIT_TIMEOUT, || {
        let (echoed, packets) = (stream.echoed(), sum()?);
        wait_until("100 more echoes", WAIT_TIMEOUT, || Ok(stream.echoed() > echoed + 100))?;
        Ok(sum()? < packets + 20)
    })
    .map(drop)
}

#[test]
fn both_families_take_the_fast_path_over_either_underlay() -> Result {
    for underlay in ["192.0.2.0/24", "fd00:5e::/64"] {
        let builder =
            Cluster::builder().nodes(2).underlay(underlay).range("fd00:10::/48,10.32.0.0/12");
        let cluster = builder.start()?;
        let pods = cluster.add_pods_on(&[1, 1, 2])?;
        cluster.assert_reachable(&pods)?;
        cluster.nodes().iter().try_for_each(install_forward_counters)?;
        for server in &pods[1..] {
            for address in server.result.addresses().iter().map(ipnet::IpNet::addr) {
                let stream = SteadyStream::start_in(
                    &pods[0].netns(),
                    &server.netns(),
                    SocketAddr::new(address, 0),
                )?;
                wait_for_bypass(&cluster, &stream, address)?;
            }
            // Full-size and GSO packets.
            bulk(&pods[0], server, 16 << 20)?;
            bulk(server, &pods[0], 16 << 20)?;
        }
        ensure!(
            is_fast_path_on(cluster.node(1))?,
            "{}",
            cluster.node(1).status()?.dataplane.fast_path
        );
    }
    Ok(())
}

/// Returns true if `entry` belongs to a reset connection and expires soon. Conntrack cannot
/// validate the sequence number of the RST. Linux 6.18 expires such an entry after ten seconds.
/// Linux 7.3 takes five minutes, as for a connection with unacknowledged data.
fn is_reset_and_expires(entry: &str) -> bool {
    let seconds = entry.split_whitespace().nth(4).and_then(|left| left.parse::<u32>().ok());
    entry.contains(&format!("sport={CLIENT_PORT} ")) && seconds.is_some_and(|left| left <= 300)
}

#[test]
fn flows_survive_agent_restarts() -> Result {
    let mut cluster = Cluster::builder().nodes(2).start()?;
    let pods = cluster.add_pods_on(&[1, 1, 2])?;
    for node in cluster.nodes() {
        install_proxy_rules(node, pods[0].address())?;
    }
    // Start immediately: the programs are attached to veths that are in use, which must not lose a
    // packet.
    let mut streams = Vec::new();
    let mut datagrams = Vec::new();
    for other in &pods[1..] {
        streams.push(SteadyStream::start(&pods[0], other)?);
        datagrams.push(Datagrams::start(&pods[0], other, Duration::from_millis(1))?);
    }
    let wait_echoes = |what: &str, count: u64| {
        let before: Vec<u64> = streams.iter().map(SteadyStream::echoed).collect();
        wait_until(what, WAIT_TIMEOUT, || {
            Ok(streams.iter().zip(&before).all(|(stream, before)| stream.echoed() > before + count))
        })
    };
    wait_echoes("streams", 200)?;
    // In turn, a new agent replaces the programs, removes them, and attaches them again.
    for mode in ["auto", "off", "auto"] {
        cluster.node_mut(1).kill9()?;
        wait_echoes("streams without an agent", 200)?;
        cluster.node_mut(1).spec_mut().env.push(("FAST_PATH".to_owned(), mode.to_owned()));
        cluster.node_mut(1).restart()?;
        // Readiness does not wait for the programs.
        wait_until(&format!("FAST_PATH={mode} to apply"), WAIT_TIMEOUT, || {
            Ok(is_fast_path_on(cluster.node(1))? == (mode == "auto"))
        })?;
        wait_echoes("streams with the restarted agent", 200)?;
        let filters =
            cluster.node(1).exec(&["tc", "filter", "show", "dev", "weft-vx", "ingress"])?;
        ensure!(filters.contains("weft") == (mode == "auto"), "{mode}: {filters}");
    }
    for stream in streams {
        stream.stop()?;
    }
    for flow in datagrams {
        let tally = flow.stop()?;
        println!("{} datagrams, {} lost", tally.sent, tally.lost.len());
        ensure!(tally.lost.is_empty(), "lost of {}: {:?}", tally.sent, tally.lost);
    }
    Ok(())
}

/// If another process removes the programs, their qdiscs or their map entries, packets briefly take
/// the slow path. None is corrupted or lost.
#[test]
fn removed_programs_qdiscs_and_map_entries_are_restored() -> Result {
    let cluster = Cluster::builder().nodes(2).start()?;
    let pods = cluster.add_pods_on(&[1, 1, 2])?;
    let node = cluster.node(1);
    install_proxy_rules(node, pods[0].address())?;
    wait_programs(node)?;
    let start = |other| SteadyStream::start(&pods[0], other);
    let streams = pods[1..].iter().map(start).collect::<Result<Vec<_>>>()?;
    let start = |other| Datagrams::start(&pods[0], other, Duration::from_millis(1));
    let datagrams = pods[1..].iter().map(start).collect::<Result<Vec<_>>>()?;
    let wait_recovered = |after: &str| wait_streams_fast(node, &streams, after);
    wait_recovered("the start")?;
    for map in ["weft_flows", "weft_state"] {
        ensure!(bpf_maps::zero(node.agent()?.pid(), map)? > 0, "nothing was in {map}");
        wait_recovered(&format!("{map} was overwritten"))?;
    }
    for side in ["ingress", "egress"] {
        for device in fast_path_devices(node)? {
            node.exec(&["tc", "filter", "del", "dev", &device, side])?;
        }
        wait_programs(node)?;
        wait_recovered("the programs were detached")?;
    }
    // No packet may be lost so far. Deleting a qdisc, which comes next, does lose packets.
    for flow in datagrams {
        let tally = flow.stop()?;
        ensure!(tally.lost.is_empty(), "lost of {}: {:?}", tally.sent, tally.lost);
    }
    for device in fast_path_devices(node)? {
        node.exec(&["tc", "qdisc", "del", "dev", &device, "clsact"])?;
    }
    wait_programs(node)?;
    wait_recovered("the clsact qdiscs were deleted")?;
    // The fast path must not bypass a bandwidth limit.
    let port = &node.veths()?[0];
    let limit = ["rate", "1gbit", "burst", "1mb", "latency", "10ms"];
    node.exec(&[&["tc", "qdisc", "add", "dev", port, "root", "tbf"][..], &limit].concat())?;
    wait_until("the programs to be detached from the rate-limited veth", WAIT_TIMEOUT, || {
        Ok(!node.exec(&["tc", "filter", "show", "dev", port, "ingress"])?.contains("weft"))
    })?;
    streams.into_iter().try_for_each(|stream| stream.stop().map(drop))
}

/// This is the situation after an upgrade. The kernel briefly stops an interface while a clsact
/// qdisc is added to it.
#[test]
fn existing_pods_get_the_fast_path_without_packet_loss() -> Result {
    let cluster = Cluster::builder().nodes(1).range("10.32.0.0/12,fd00:10::/48").start()?;
    let node = cluster.node(1);
    let attach = |_| Pod::attach(Shim { fast_path: false, ..node.shim() }, node.sandbox()?);
    let pods = (0..4).map(attach).collect::<Result<Vec<_>>>()?;
    install_proxy_rules(node, pods[0].address())?;
    // On a busy node, the default queue for an unresolved neighbor overflows. This one does so always.
    for veth in node.veths()? {
        node.exec(&["sysctl", &format!("net.ipv4.neigh.{veth}.unres_qlen_bytes=0")])?;
    }
    let start = |other| Datagrams::start(&pods[0], other, Duration::from_millis(1));
    let datagrams = pods[1..].iter().map(start).collect::<Result<Vec<_>>>()?;
    let streams = [SteadyStream::start(&pods[0], &pods[1])?];
    let qdiscs = node.exec(&["tc", "qdisc"])?;
    ensure!(
        qdiscs.matches("clsact").count() == 1,
        "the veths must have no clsact qdisc yet, because chained plugins may need none there: \
         {qdiscs}"
    );
    wait_programs(node)?;
    wait_streams_fast(node, &streams, "the clsact qdiscs were added")?;
    for flow in datagrams {
        let tally = flow.stop()?;
        ensure!(tally.lost.is_empty(), "lost of {}: {:?}", tally.sent, tally.lost);
    }
    wait_fast_path_status(node, "on")?;
    ensure!(node.status()?.dataplane.repairs == 0, "{:?}", node.status()?.dataplane);
    let installed = std::fs::read_to_string(node.spec().conf_dir().join("10-weft.conflist"))?;
    ensure!(installed.contains("\"fastPath\": true"), "{installed}");
    Ok(())
}

/// Starts the cluster's only agent with `capabilities` removed from its bounding set.
fn start_without_capabilities(cluster: &mut Cluster, capabilities: &str) -> Result {
    let script = format!(
        "#!/bin/sh\nexec setpriv --bounding-set {capabilities} {} \"$@\"\n",
        binaries::agent()?.display()
    );
    let agent = cluster.exec_dir().join("agent-without-bpf");
    executables::write(&agent, &script)?;
    cluster.node_mut(1).spec_mut().exe.clone_from(&agent);
    cluster.node_mut(1).start()?;
    cluster.wait_ready().map(drop)
}

/// The agent cannot load eBPF programs, as in a container that has only `NET_ADMIN`.
#[test]
fn for_an_agent_without_the_right_capability_the_plugin_loads_the_programs() -> Result {
    const WAITING_STATUS: &str = "off until the runtime next calls the plugin (harmless: pods work \
                                  without it, and the next new pod turns it on)";
    let mut cluster =
        Cluster::builder().nodes(1).range("10.32.0.0/12,fd00:10::/48").stopped().start()?;
    start_without_capabilities(&mut cluster, "-bpf,-sys_admin,-perfmon")?;
    let pods = cluster.add_pods(2)?;
    install_proxy_rules(cluster.node(1), pods[0].address())?;
    let streams = [SteadyStream::start(&pods[0], &pods[1])?];
    for restart in [false, true] {
        if restart {
            cluster.node_mut(1).restart()?;
            wait_fast_path_status(cluster.node(1), WAITING_STATUS)?;
            let line = format!("On n1, the fast path is {WAITING_STATUS}.");
            crate::diagnose::wait_for_output(cluster.node(1), "status --all", 0, &[&line])?;
            let packets = slow_packets_per_200_echoes(cluster.node(1), &streams)?;
            ensure!(
                packets >= 390,
                "the old programs must be inactive, because no agent can invalidate their flows: \
                 {packets}"
            );
        }
        let node = cluster.node(1);
        // Call STATUS, as containerd 2 does every five seconds.
        wait_until("the plugin to load the programs", WAIT_TIMEOUT, || {
            let (shim, netns) = (node.shim(), None);
            let conf = shim.conf("1.1.0");
            shim.call(&CniCall {
                verb: "STATUS",
                container_id: "",
                ifname: "",
                netns,
                args: "",
                conf,
            })?;
            is_fast_path_on(node)
        })?;
        wait_streams_fast(node, &streams, "the plugin has loaded the programs")?;
        underlay::wait_uplink_programs(node)?;
        let status = node.status()?;
        ensure!(status.conditions.is_empty() && status.dataplane.repairs == 0, "{status:?}");
        ensure!(
            !node.spec().run_dir().join("bpf.request").exists(),
            "the agent still requests the programs"
        );
    }
    Ok(())
}

/// containerd 1 calls the plugin only for ADD and DEL. With IPv6, the agent replaces its first request.
#[test]
fn the_first_pod_after_a_start_has_the_plugin_load_the_programs() -> Result {
    for range in ["10.32.0.0/12", "10.32.0.0/12,fd00:77::/48"] {
        let mut cluster = Cluster::builder().nodes(1).range(range).stopped().start()?;
        start_without_capabilities(&mut cluster, "-bpf,-sys_admin,-perfmon")?;
        let _pods = cluster.add_pods(1)?;
        wait_until(&format!("the fast path with {range}"), WAIT_TIMEOUT, || {
            is_fast_path_on(cluster.node(1))
        })?;
    }
    Ok(())
}

/// Without `PERFMON`, the verifier is stricter. Linux 6.1 then rejects weft's programs, and the
/// plugin loads them instead.
#[test]
fn an_agent_with_the_capabilities_loads_the_programs_itself() -> Result {
    let mut cluster =
        Cluster::builder().nodes(1).range("10.32.0.0/12,fd00:10::/48").stopped().start()?;
    let is_linux_7 = weft_host::linux::version() >= [7, 0, 0];
    start_without_capabilities(
        &mut cluster,
        if is_linux_7 { "-sys_admin,-perfmon" } else { "-sys_admin" },
    )?;
    wait_fast_path_status(cluster.node(1), "on")?;
    let filters = || cluster.node(1).exec(&["tc", "filter", "show", "dev", "weft-vx", "egress"]);
    wait_until("the IPv6 programs", WAIT_TIMEOUT, || Ok(filters()?.contains("ipv6")))?;
    underlay::wait_uplink_programs(cluster.node(1))
}
