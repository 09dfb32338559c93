//! Busy connections skip the host's network stack: only those that may, and nobody notices but the
//! clock.

mod cards;
mod closing;
mod differential;
mod marks;
mod mtu;
mod others;
mod policy;
mod tracking;
mod underlay;

use std::fs::Permissions;
use std::io::{Read, Write};
use std::net::{IpAddr, SocketAddr, SocketAddrV4, TcpListener, TcpStream};
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::fs::PermissionsExt;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use nix::sys::socket::{
    AddressFamily, SockFlag, SockType, SockaddrIn, bind, connect, setsockopt, socket, sockopt,
};
use weft_lab::netns::Netns;
use weft_lab::pods::{Call, Shim};
use weft_tests::datagrams::Datagrams;
use weft_tests::stream::{Steady, bulk, bulk_in};
use weft_tests::{Cluster, Node, PATIENCE, Pod, Result, binaries, maps, wait_until};

const PORT: u16 = 8080;
const SERVICE: &str = "10.96.0.10";
const CLIENT_PORT: u16 = 40_000;

/// Counts packets on the forward hook, refuses what connection
/// tracking calls invalid, as kube-proxy does, and translates a service.
fn rules(node: &Node, server: IpAddr) -> Result {
    let rules = format!(
        "table ip proxy {{
            counter seen {{ }}
            chain forward {{
                type filter hook forward priority -5;
                ct state invalid drop
                counter name seen
            }}
            chain services {{
                type nat hook prerouting priority dstnat;
                ip daddr {SERVICE} tcp dport 80 dnat to {server}:{PORT}
            }}
        }}"
    );
    node.exec(&["nft", &rules]).map(drop)
}

fn seen(node: &Node) -> Result<u64> {
    let text = node.exec(&["nft", "list", "counter", "ip", "proxy", "seen"])?;
    let packets = text.split_whitespace().skip_while(|word| *word != "packets").nth(1);
    Ok(packets.with_context(|| text.clone())?.parse()?)
}

/// Echoes every byte of every connection until its end.
fn serve(pod: &Pod) -> Result {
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

/// A connection from a port of our choice, which others may have too.
fn dial(pod: &Pod, to: SocketAddr) -> Result<TcpStream> {
    dial_in(&pod.netns(), pod.address(), to)
}

fn dial_in(netns: &Netns, own: IpAddr, to: SocketAddr) -> Result<TcpStream> {
    let IpAddr::V4(own) = own else { bail!("no IPv4 address") };
    let SocketAddr::V4(to) = to else { bail!("no IPv4 address") };
    let socket: OwnedFd = netns
        .run(|| socket(AddressFamily::Inet, SockType::Stream, SockFlag::SOCK_CLOEXEC, None))??;
    setsockopt(&socket, sockopt::ReuseAddr, &true)?;
    bind(socket.as_raw_fd(), &SockaddrIn::from(SocketAddrV4::new(own, CLIENT_PORT)))?;
    // Under `cargo test`, a child that another test has forked holds the previous socket until exec.
    let mut connected = Ok(());
    wait_until("the previous connection from this port to be closed", PATIENCE, || {
        connected = connect(socket.as_raw_fd(), &SockaddrIn::from(to));
        Ok(connected != Err(nix::errno::Errno::EADDRNOTAVAIL))
    })?;
    connected.with_context(|| format!("to {to}"))?;
    let stream = TcpStream::from(socket);
    stream.set_nodelay(true)?;
    stream.set_read_timeout(Some(PATIENCE))?;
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

/// Ends it by RST: the next one may have the same port at once.
fn abort(stream: &TcpStream) -> Result {
    Ok(setsockopt(stream, sockopt::Linger, &nix::libc::linger { l_onoff: 1, l_linger: 0 })?)
}

fn is_on(node: &Node) -> Result<bool> {
    Ok(node.status()?.dataplane.fast_path == "on")
}

/// Devices that have programs when all is well.
fn devices(node: &Node) -> Result<Vec<String>> {
    Ok(node.veths()?.into_iter().chain(["weft-vx".to_owned()]).collect())
}

/// All of them have theirs.
fn wait_programs(node: &Node) -> Result {
    for device in devices(node)? {
        for side in ["ingress", "egress"] {
            wait_until(&format!("programs on {device}, {side}"), PATIENCE, || {
                Ok(node.exec(&["tc", "filter", "show", "dev", &device, side])?.contains("weft"))
            })?;
        }
    }
    Ok(())
}

/// Until hardly a packet of these streams passes the forward hook of a node with [`rules`].
fn wait_fast(node: &Node, streams: &[Steady], after: &str) -> Result {
    let what = format!("flows to skip the forward hook after {after}");
    wait_until(&what, PATIENCE, || Ok(forwarded_of_200(node, streams)? < 40)).map(drop)
}

/// The packets on that hook during 200 echoes: 400 without the fast path.
fn forwarded_of_200(node: &Node, streams: &[Steady]) -> Result<u64> {
    let sum = || streams.iter().map(Steady::echoed).sum::<u64>();
    let packets = seen(node)?;
    let echoed = sum();
    wait_until("more", PATIENCE, || Ok(sum() > echoed + 200))?;
    Ok(seen(node)? - packets)
}

fn wait_status(node: &Node, expected: &str) -> Result {
    wait_until(expected, PATIENCE, || {
        let how = node.status()?.dataplane.fast_path;
        ensure!(how == expected, "{how}");
        Ok(true)
    })
    .map(drop)
}

/// Pods that a look has found: until then all takes the ordinary way.
fn wait_short(node: &Node, from: &Pod, to: SocketAddr) -> Result {
    wait_until("packets to skip the forward hook", PATIENCE, || {
        let mut stream = dial(from, to)?;
        echo(&mut stream, 30)?;
        let before = seen(node)?;
        echo(&mut stream, 100)?;
        let packets = seen(node)? - before;
        abort(&stream)?;
        Ok(packets < 10)
    })
    .map(drop)
}

/// Exchanges bytes with an echo server until they bypass conntrack on a node with [`rules`].
fn wait_bypassing(node: &Node, stream: &mut TcpStream) -> Result {
    wait_until("packets to skip the forward hook", PATIENCE, || {
        let before = seen(node)?;
        echo(stream, 50)?;
        Ok(seen(node)? == before)
    })
    .map(drop)
}

#[test]
fn a_service_and_its_endpoint_are_kept_apart_on_one_port() -> Result {
    let cluster = Cluster::builder().nodes(2).start()?;
    let pods = cluster.add_pods_on(&[1, 1, 2])?;
    let service = SocketAddr::new(SERVICE.parse()?, 80);
    for server in &pods[1..] {
        serve(server)?;
        let direct = SocketAddr::new(server.address(), PORT);
        for node in cluster.nodes() {
            ensure!(is_on(node)?, "{}", node.status()?.dataplane.fast_path);
            let _ = node.exec(&["nft", "delete", "table", "ip", "proxy"]);
            rules(node, server.address())?;
        }
        wait_short(cluster.node(1), &pods[0], direct)?;
        // However few its packets, tracking knows a connection as established: it would forget
        // another one within a minute.
        let mut brief = dial(&pods[0], direct)?;
        echo(&mut brief, 1)?;
        let table = cluster.node(1).exec(&["cat", "/proc/net/nf_conntrack"])?;
        let port = format!("sport={CLIENT_PORT} ");
        let kept = table.lines().any(|l| l.contains("ESTABLISHED") && l.contains(&port));
        ensure!(kept, "{table}");
        abort(&brief)?;
        drop(brief);
        // One port, one server, two ways to it, at once and one after the other.
        for order in [[direct, service], [service, direct]] {
            for _ in 0..3 {
                let mut both = [dial(&pods[0], order[0])?, dial(&pods[0], order[1])?];
                for _ in 0..5 {
                    both.iter_mut().try_for_each(|stream| echo(stream, 20))?;
                }
                both.iter().try_for_each(abort)?;
                drop(both);
                for to in order {
                    let mut one = dial(&pods[0], to)?;
                    echo(&mut one, 50)?;
                    abort(&one)?;
                }
            }
        }
        bulk(&pods[0], server, 64 << 20)?;
        bulk(server, &pods[0], 64 << 20)?;
        // Tracking has seen the ends, though not what was between.
        wait_until("no connection to be left", PATIENCE, || {
            let table = cluster.node(1).exec(&["cat", "/proc/net/nf_conntrack"])?;
            let own = pods[0].address().to_string();
            let mut left = table.lines().filter(|l| l.contains("ESTABLISHED") && l.contains(&own));
            Ok(left.all(is_reset_and_expires))
        })?;
    }
    Ok(())
}

/// Counts the packets of IPv4, and of IPv6, that a node forwards the ordinary way.
fn count_forwarded(node: &Node) -> Result {
    let rules = "table ip proxy { counter seen { }; chain f { type filter hook forward priority -5; counter name seen; }; }";
    node.exec(&["nft", &format!("{rules}; {}", rules.replace(" ip ", " ip6 "))]).map(drop)
}

fn forwarded(node: &Node, like: IpAddr) -> Result<u64> {
    let family = if like.is_ipv6() { "ip6" } else { "ip" };
    let listed: serde_json::Value = serde_json::from_str(
        &node.exec(&["nft", "-j", "list", "counter", family, "proxy", "seen"])?,
    )?;
    listed["nftables"][1]["counter"]["packets"].as_u64().context("no counter")
}

#[test]
fn both_families_take_the_short_way_over_either() -> Result {
    for underlay in ["192.0.2.0/24", "fd00:5e::/64"] {
        let builder =
            Cluster::builder().nodes(2).underlay(underlay).range("fd00:10::/48,10.32.0.0/12");
        let cluster = builder.start()?;
        let pods = cluster.add_pods_on(&[1, 1, 2])?;
        cluster.assert_reachable(&pods)?;
        cluster.nodes().iter().try_for_each(count_forwarded)?;
        for server in &pods[1..] {
            for address in server.result.addresses().iter().map(ipnet::IpNet::addr) {
                let sum = || {
                    cluster.nodes().iter().map(|node| forwarded(node, address)).sum::<Result<u64>>()
                };
                let stream = Steady::start_in(
                    &pods[0].netns(),
                    &server.netns(),
                    SocketAddr::new(address, 0),
                )?;
                wait_until(
                    &format!("packets to {address} over {underlay} to skip the stack"),
                    PATIENCE,
                    || {
                        let (echoed, packets) = (stream.echoed(), sum()?);
                        wait_until("more", PATIENCE, || Ok(stream.echoed() > echoed + 100))?;
                        Ok(sum()? < packets + 20)
                    },
                )?;
            }
            // Of full size, and many in one.
            bulk(&pods[0], server, 16 << 20)?;
            bulk(server, &pods[0], 16 << 20)?;
        }
        ensure!(is_on(cluster.node(1))?, "{}", cluster.node(1).status()?.dataplane.fast_path);
    }
    Ok(())
}

/// Tracking cannot tell whether a RST has the right sequence number. Linux 6.18 forgets such a
/// connection after ten seconds, 7.3 after five minutes, as one with unacknowledged data.
fn is_reset_and_expires(entry: &str) -> bool {
    let seconds = entry.split_whitespace().nth(4).and_then(|left| left.parse::<u32>().ok());
    entry.contains(&format!("sport={CLIENT_PORT} ")) && seconds.is_some_and(|left| left <= 300)
}

#[test]
fn flows_live_through_agents_that_come_and_go() -> Result {
    let mut cluster = Cluster::builder().nodes(2).start()?;
    let pods = cluster.add_pods_on(&[1, 1, 2])?;
    for node in cluster.nodes() {
        rules(node, pods[0].address())?;
    }
    // At once: programs come to ports that are in use, and cost no packet.
    let mut streams = Vec::new();
    let mut datagrams = Vec::new();
    for other in &pods[1..] {
        streams.push(Steady::start(&pods[0], other)?);
        datagrams.push(Datagrams::start(&pods[0], other, Duration::from_millis(1))?);
    }
    let flowing = |what: &str, by: u64| {
        let before: Vec<u64> = streams.iter().map(Steady::echoed).collect();
        wait_until(what, PATIENCE, || {
            Ok(streams.iter().zip(&before).all(|(stream, before)| stream.echoed() > before + by))
        })
    };
    flowing("streams", 200)?;
    // Programs stay; others take their place; none are wanted; and again.
    for how in ["auto", "off", "auto"] {
        cluster.node_mut(1).kill9()?;
        flowing("streams without an agent", 200)?;
        cluster.node_mut(1).spec_mut().env.push(("FAST_PATH".to_owned(), how.to_owned()));
        cluster.node_mut(1).restart()?;
        ensure!(is_on(cluster.node(1))? == (how == "auto"), "{how}");
        flowing("streams with another agent", 200)?;
        let filters =
            cluster.node(1).exec(&["tc", "filter", "show", "dev", "weft-vx", "ingress"])?;
        ensure!(filters.contains("weft") == (how == "auto"), "{how}: {filters}");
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

/// Whoever takes programs, their places or what they know away makes packets slower, for a
/// moment, and neither wrong nor lost.
#[test]
fn what_others_take_away_comes_back() -> Result {
    let cluster = Cluster::builder().nodes(2).start()?;
    let pods = cluster.add_pods_on(&[1, 1, 2])?;
    let node = cluster.node(1);
    rules(node, pods[0].address())?;
    wait_programs(node)?;
    let start = |other| Steady::start(&pods[0], other);
    let streams = pods[1..].iter().map(start).collect::<Result<Vec<_>>>()?;
    let start = |other| Datagrams::start(&pods[0], other, Duration::from_millis(1));
    let datagrams = pods[1..].iter().map(start).collect::<Result<Vec<_>>>()?;
    let short = |after: &str| wait_fast(node, &streams, after);
    short("the start")?;
    for map in ["weft_flows", "weft_state"] {
        ensure!(maps::zero(node.agent()?.pid(), map)? > 0, "nothing was in {map}");
        short(&format!("{map} was overwritten"))?;
    }
    for side in ["ingress", "egress"] {
        for device in devices(node)? {
            node.exec(&["tc", "filter", "del", "dev", &device, side])?;
        }
        wait_programs(node)?;
        short("programs were taken away")?;
    }
    // What they did themselves was lost no packet by; the next does it to them.
    for flow in datagrams {
        let tally = flow.stop()?;
        ensure!(tally.lost.is_empty(), "lost of {}: {:?}", tally.sent, tally.lost);
    }
    for device in devices(node)? {
        node.exec(&["tc", "qdisc", "del", "dev", &device, "clsact"])?;
    }
    wait_programs(node)?;
    short("their places were taken away")?;
    // A bandwidth limit is not evaded.
    let port = &node.veths()?[0];
    let limit = ["rate", "1gbit", "burst", "1mb", "latency", "10ms"];
    node.exec(&[&["tc", "qdisc", "add", "dev", port, "root", "tbf"][..], &limit].concat())?;
    wait_until("no programs where a limit is", PATIENCE, || {
        Ok(!node.exec(&["tc", "filter", "show", "dev", port, "ingress"])?.contains("weft"))
    })?;
    streams.into_iter().try_for_each(|stream| stream.stop().map(drop))
}

/// As after an upgrade. The kernel stops a device while it gets a place for programs.
#[test]
fn pods_from_before_get_it_without_losing_a_packet() -> Result {
    let cluster = Cluster::builder().nodes(1).range("10.32.0.0/12,fd00:10::/48").start()?;
    let node = cluster.node(1);
    let attach = |_| Pod::attach(Shim { fast_path: false, ..node.shim() }, node.sandbox()?);
    let pods = (0..4).map(attach).collect::<Result<Vec<_>>>()?;
    rules(node, pods[0].address())?;
    let start = |other| Datagrams::start(&pods[0], other, Duration::from_millis(1));
    let datagrams = pods[1..].iter().map(start).collect::<Result<Vec<_>>>()?;
    let streams = [Steady::start(&pods[0], &pods[1])?];
    let places = node.exec(&["tc", "qdisc"])?;
    ensure!(places.matches("clsact").count() == 1, "plugins after ours may need none: {places}");
    wait_programs(node)?;
    wait_fast(node, &streams, "they got a place")?;
    for flow in datagrams {
        let tally = flow.stop()?;
        ensure!(tally.lost.is_empty(), "lost of {}: {:?}", tally.sent, tally.lost);
    }
    wait_status(node, "on")?;
    ensure!(node.status()?.dataplane.repairs == 0, "{:?}", node.status()?.dataplane);
    let installed = std::fs::read_to_string(node.spec().conf_dir().join("10-weft.conflist"))?;
    ensure!(installed.contains("\"fastPath\": true"), "{installed}");
    Ok(())
}

/// With and without masquerading, and with checksums that are computed and verified in full.
#[test]
fn services_of_both_families_take_it_only_on_the_node_without_nat() -> Result {
    let cluster = Cluster::builder().nodes(2).range("10.32.0.0/12,fd00:10::/48").start()?;
    let pods = cluster.add_pods_on(&[1, 1, 2])?;
    cluster.assert_reachable(&pods)?;
    let (node, client) = (cluster.node(1), &pods[0]);
    cluster.nodes().iter().try_for_each(count_forwarded)?;
    cluster.nodes().iter().try_for_each(wait_programs)?;
    let mut port = PORT;
    for offloaded in [true, false] {
        for server in &pods {
            for address in server.result.addresses().iter().map(ipnet::IpNet::addr) {
                port += 1;
                let (family, service) =
                    if address.is_ipv6() { ("ip6", "fd00:96::a") } else { ("ip", SERVICE) };
                let (at, via) = (
                    SocketAddr::new(address, port),
                    SocketAddr::new(service.parse()?, port + 1000),
                );
                // A pod that reaches itself needs it.
                let hidden = if !offloaded || server.address() == client.address() {
                    "masquerade"
                } else {
                    "accept"
                };
                node.exec(&["nft", &format!(
                    "table {family} nat {{
                        chain in {{ type nat hook prerouting priority dstnat; tcp dport {} dnat to {at}; }}
                        chain out {{ type nat hook postrouting priority srcnat; tcp dport {port} {hidden}; }}
                    }}", via.port()
                )])?;
                let stream = Steady::start_via(&client.netns(), &server.netns(), at, via)?;
                let forwarded_of_100 = |node| -> Result<u64> {
                    let packets = forwarded(node, address)?;
                    let echoed = stream.echoed();
                    wait_until("more", PATIENCE, || Ok(stream.echoed() > echoed + 100))?;
                    Ok(forwarded(node, address)? - packets)
                };
                if server.address() == pods[2].address() {
                    wait_until(
                        &format!("packets by {via} to {at} to skip the stack"),
                        PATIENCE,
                        || Ok(forwarded_of_100(cluster.node(2))? < 20),
                    )?;
                }
                let packets = forwarded_of_100(node)?;
                ensure!(packets >= 190, "conntrack has translated {packets} of 200 packets");
                stream.stop()?;
                bulk_in(&client.netns(), &server.netns(), at, Some(via), 4 << 20)?;
            }
        }
        for pod in &pods {
            let counters =
                pod.netns().run(|| std::fs::read_to_string("/proc/thread-self/net/snmp"))??;
            let tcp = counters.lines().rfind(|line| line.starts_with("Tcp:"));
            ensure!(tcp.is_some_and(|line| line.ends_with(" 0")), "wrong checksums: {counters}");
            pod.netns().exec(&["ethtool", "-K", "eth0", "tx", "off", "rx", "off"])?;
        }
    }
    Ok(())
}

/// Starts the only agent, without these capabilities.
fn start_without(cluster: &mut Cluster, capabilities: &str) -> Result {
    let script = format!(
        "#!/bin/sh\nexec setpriv --bounding-set {capabilities} {} \"$@\"\n",
        binaries::agent()?.display()
    );
    let agent = cluster.programs().join("agent-without-bpf");
    std::fs::write(&agent, script)?;
    std::fs::set_permissions(&agent, Permissions::from_mode(0o755))?;
    cluster.node_mut(1).spec_mut().exe.clone_from(&agent);
    cluster.node_mut(1).start()?;
    cluster.wait_ready().map(drop)
}

/// As in a container that has `NET_ADMIN` and nothing more.
#[test]
fn for_an_agent_without_the_right_the_plugin_loads_the_programs() -> Result {
    const WAITS: &str = "off until the runtime next calls the plugin";
    let mut cluster =
        Cluster::builder().nodes(1).range("10.32.0.0/12,fd00:10::/48").stopped().start()?;
    start_without(&mut cluster, "-bpf,-sys_admin,-perfmon")?;
    let pods = cluster.add_pods(2)?;
    rules(cluster.node(1), pods[0].address())?;
    let streams = [Steady::start(&pods[0], &pods[1])?];
    for restart in [false, true] {
        if restart {
            cluster.node_mut(1).restart()?;
            wait_status(cluster.node(1), WAITS)?;
            let packets = forwarded_of_200(cluster.node(1), &streams)?;
            ensure!(packets >= 390, "nobody could void what the old programs know: {packets}");
        }
        let node = cluster.node(1);
        // As containerd 2 does every five seconds.
        wait_until("the plugin to load them", PATIENCE, || {
            let (shim, netns) = (node.shim(), None);
            let conf = shim.conf("1.1.0");
            shim.call(&Call {
                verb: "STATUS",
                container_id: "",
                ifname: "",
                netns,
                args: "",
                conf,
            })?;
            is_on(node)
        })?;
        wait_fast(node, &streams, "the plugin has loaded them")?;
        underlay::wait_attached(node)?;
        let status = node.status()?;
        ensure!(status.conditions.is_empty() && status.dataplane.repairs == 0, "{status:?}");
        ensure!(!node.spec().run_dir().join("bpf.request").exists(), "it is asked for again");
    }
    Ok(())
}

/// Without `PERFMON` the kernel is stricter with programs: Linux 6.1 refuses ours, and the plugin
/// loads them instead.
#[test]
fn an_agent_with_the_capabilities_loads_them_itself() -> Result {
    let mut cluster =
        Cluster::builder().nodes(1).range("10.32.0.0/12,fd00:10::/48").stopped().start()?;
    let is_new = weft_host::linux::version() >= [7, 0, 0];
    start_without(&mut cluster, if is_new { "-sys_admin,-perfmon" } else { "-sys_admin" })?;
    wait_status(cluster.node(1), "on")?;
    let filters = || cluster.node(1).exec(&["tc", "filter", "show", "dev", "weft-vx", "egress"]);
    wait_until("those for IPv6", PATIENCE, || Ok(filters()?.contains("ipv6")))?;
    underlay::wait_attached(cluster.node(1))
}
