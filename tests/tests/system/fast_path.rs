//! Established flows skip the host's network stack: only those that may, and nobody
//! notices but the clock.

use std::fs::Permissions;
use std::io::{Read, Write};
use std::net::{IpAddr, SocketAddr, SocketAddrV4, TcpListener, TcpStream, UdpSocket};
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::fs::PermissionsExt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use nix::sys::socket::{
    AddressFamily, SockFlag, SockType, SockaddrIn, bind, connect, setsockopt, socket, sockopt,
};
use serde_json::json;
use weft_lab::netns::Netns;
use weft_lab::pods::Shim;
use weft_tests::apiserver::objects;
use weft_tests::cluster::Builder;
use weft_tests::datagrams::Datagrams;
use weft_tests::policy_lab::{LabPod, PolicyLab};
use weft_tests::stream::{Steady, bulk};
use weft_tests::{Cluster, Node, PATIENCE, Pod, Result, binaries, maps, wait_until};

const PORT: u16 = 8080;
const SERVICE: &str = "10.96.0.10";
const CLIENT_PORT: u16 = 40_000;

/// Counts packets on the forward hook from and to an address, refuses what connection
/// tracking calls invalid, as kube-proxy does, and translates a service.
fn rules(node: &Node, server: IpAddr) -> Result {
    let rules = format!(
        "table ip proxy {{
            counter seen {{ }}
            chain forward {{
                type filter hook forward priority -5;
                ct state invalid drop
                ip saddr {server} counter name seen
                ip daddr {server} counter name seen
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
    let IpAddr::V4(own) = pod.address() else { bail!("no IPv4 address") };
    let SocketAddr::V4(to) = to else { bail!("no IPv4 address") };
    let socket: OwnedFd = pod
        .netns()
        .run(|| socket(AddressFamily::Inet, SockType::Stream, SockFlag::SOCK_CLOEXEC, None))??;
    setsockopt(&socket, sockopt::ReuseAddr, &true)?;
    bind(socket.as_raw_fd(), &SockaddrIn::from(SocketAddrV4::new(own, CLIENT_PORT)))?;
    connect(socket.as_raw_fd(), &SockaddrIn::from(to)).with_context(|| format!("to {to}"))?;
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

/// Pods that a look has found: until then all takes the ordinary way.
fn wait_short(node: &Node, from: &Pod, to: SocketAddr) -> Result {
    wait_until("packets to skip the forward hook", PATIENCE, || {
        let mut stream = dial(from, to)?;
        echo(&mut stream, 10)?;
        let before = seen(node)?;
        echo(&mut stream, 100)?;
        let packets = seen(node)? - before;
        abort(&stream)?;
        Ok(packets < 10)
    })
    .map(drop)
}

#[test]
fn only_what_nobody_translates_takes_the_short_way() -> Result {
    let cluster = Cluster::builder().nodes(2).env("FAST_PATH", "auto").start()?;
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
        let cluster = builder.env("FAST_PATH", "auto").start()?;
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
fn a_policy_ends_what_takes_the_short_way() -> Result {
    let mut lab = PolicyLab::start(|builder| builder.env("FAST_PATH", "auto"))?;
    lab.api.put(&objects::namespace("shop", &[]))?;
    let server = lab.add("shop", "server", 1, &[("app", "server")])?;
    let clients = [lab.add("shop", "near", 1, &[])?, lab.add("shop", "far", 2, &[])?];
    rules(lab.cluster.node(1), server.address)?;
    let netns = |pod: &LabPod| Netns::named(&pod.plan.netns);
    let at = SocketAddr::new(server.address, 0);
    let start = |client| Steady::start_in(&netns(client), &netns(&server), at);
    let streams = clients.iter().map(start).collect::<Result<Vec<_>>>()?;
    let sum = || streams.iter().map(Steady::echoed).sum::<u64>();
    wait_until("both streams to skip the forward hook", PATIENCE, || {
        let (echoed, packets) = (sum(), seen(lab.cluster.node(1))?);
        wait_until("more", PATIENCE, || Ok(sum() > echoed + 200))?;
        Ok(seen(lab.cluster.node(1))? < packets + 40)
    })?;
    let closed = json!({"podSelector": {"matchLabels": {"app": "server"}}, "ingress": []});
    lab.api.put(&objects::network_policy("shop", "closed", closed))?;
    lab.converge()?;
    // Sooner than what is noted would be void by itself.
    for stream in &streams {
        wait_until("the stream to stand still", Duration::from_secs(9), || {
            let echoed = stream.echoed();
            // Longer than a busy machine keeps it from a processor.
            std::thread::sleep(Duration::from_secs(1));
            Ok(stream.echoed() == echoed)
        })?;
    }
    Ok(())
}

#[test]
fn flows_live_through_agents_that_come_and_go() -> Result {
    let mut cluster = Cluster::builder().nodes(2).env("FAST_PATH", "auto").start()?;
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
    let cluster = Cluster::builder().nodes(2).env("FAST_PATH", "auto").start()?;
    let pods = cluster.add_pods_on(&[1, 1, 2])?;
    let node = cluster.node(1);
    rules(node, pods[0].address())?;
    wait_programs(node)?;
    let start = |other| Steady::start(&pods[0], other);
    let streams = pods[1..].iter().map(start).collect::<Result<Vec<_>>>()?;
    let start = |other| Datagrams::start(&pods[0], other, Duration::from_millis(1));
    let datagrams = pods[1..].iter().map(start).collect::<Result<Vec<_>>>()?;
    let short = |after: &str| {
        let sum = || streams.iter().map(Steady::echoed).sum::<u64>();
        wait_until(&format!("flows to skip the forward hook after {after}"), PATIENCE, || {
            let (echoed, packets) = (sum(), seen(node)?);
            wait_until("more", PATIENCE, || Ok(sum() > echoed + 200))?;
            Ok(seen(node)? < packets + 40)
        })
    };
    short("the start")?;
    let forgotten = maps::empty("weft_flows")?;
    ensure!(forgotten > 0, "no flow was noted");
    short("all notes were taken away")?;
    ensure!(maps::zero("weft_state")? > 0, "no map of that name");
    short("the number that voids notes was overwritten")?;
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

/// A pod whose ADD was told nothing of it has none, since to make a place now would cost
/// it packets.
#[test]
fn pods_from_before_are_left_alone() -> Result {
    let cluster = Cluster::builder().nodes(1).env("FAST_PATH", "auto").start()?;
    let node = cluster.node(1);
    let before = Pod::attach(Shim { fast_path: false, ..node.shim() }, node.sandbox()?)?;
    let after = node.add_pod()?;
    wait_until("programs on one port", PATIENCE, || {
        let how = node.status()?.dataplane.fast_path;
        ensure!(how == "on (pods without it: 1)", "{how}");
        Ok(true)
    })?;
    let queues = node.exec(&["tc", "qdisc"])?;
    // The tunnel's, and that of one pod.
    ensure!(queues.matches("clsact").count() == 2, "{queues}");
    before.wait_ping(after.address(), PATIENCE)?;
    before.detach()?;
    wait_until("no pod to be without", PATIENCE, || is_on(node))?;
    let installed = std::fs::read_to_string(node.spec().conf_dir().join("10-weft.conflist"))?;
    ensure!(installed.contains("\"fastPath\": true"), "{installed}");
    Ok(())
}

/// One flow from a port of its own, to whoever has that address.
struct Caller {
    sent: Arc<AtomicU64>,
    answered: Arc<AtomicU64>,
    stop: Arc<AtomicBool>,
}

impl Caller {
    fn start(pod: &LabPod, to: SocketAddr) -> Result<Self> {
        let netns = Netns::named(&pod.plan.netns);
        let socket = netns.run(|| UdpSocket::bind((pod.address, CLIENT_PORT)))??;
        socket.connect(to)?;
        socket.set_read_timeout(Some(Duration::from_millis(1)))?;
        let caller = Self { sent: Arc::default(), answered: Arc::default(), stop: Arc::default() };
        let (sent, answered) = (Arc::clone(&caller.sent), Arc::clone(&caller.answered));
        let stop = Arc::clone(&caller.stop);
        std::thread::spawn(move || {
            while !stop.load(Ordering::Relaxed) {
                sent.fetch_add(u64::from(socket.send(b"?").is_ok()), Ordering::Relaxed);
                answered.fetch_add(u64::from(socket.recv(&mut [0]).is_ok()), Ordering::Relaxed);
            }
        });
        Ok(caller)
    }

    fn wait(&self, what: &str, count: &AtomicU64, more: u64) -> Result {
        let before = count.load(Ordering::Relaxed);
        wait_until(what, PATIENCE, || Ok(count.load(Ordering::Relaxed) >= before + more)).map(drop)
    }
}

impl Drop for Caller {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
    }
}

/// Answers datagrams until its pod goes; how many came.
fn answer(pod: &LabPod) -> Result<Arc<AtomicU64>> {
    let netns = Netns::named(&pod.plan.netns);
    let socket = netns.run(|| UdpSocket::bind((pod.address, PORT)))??;
    socket.set_read_timeout(Some(Duration::from_millis(100)))?;
    let count = Arc::new(AtomicU64::new(0));
    let came = Arc::downgrade(&count);
    std::thread::spawn(move || {
        while let Some(came) = came.upgrade() {
            if let Ok((_, from)) = socket.recv_from(&mut [0]) {
                came.fetch_add(1, Ordering::Relaxed);
                let _ = socket.send_to(b"!", from);
            }
        }
    });
    Ok(count)
}

/// Flows that never pause meet another pod behind the same address: they must reach it, not
/// the port of the one before; and not even that if a policy says so.
#[test]
fn an_address_that_changes_hands_takes_no_flow_along() -> Result {
    let small = |b: Builder| b.range("10.32.1.0/27").env("LEASE_COOLDOWN", "20ms");
    let lab = PolicyLab::start(|builder| small(builder).env("FAST_PATH", "auto"))?;
    lab.api.put(&objects::namespace("shop", &[]))?;
    let closed = json!({"podSelector": {"matchLabels": {"app": "closed"}}, "ingress": []});
    lab.api.put(&objects::network_policy("shop", "closed", closed))?;
    lab.converge()?;
    let clients = [join(&lab, "near", 1, "client")?, join(&lab, "far", 2, "client")?];
    let mut server = join(&lab, "server", 1, "open")?;
    let at = SocketAddr::new(server.address, PORT);
    rules(lab.cluster.node(1), at.ip())?;
    let start = |client| Caller::start(client, at);
    let callers = clients.iter().map(start).collect::<Result<Vec<_>>>()?;
    for app in ["open", "open", "closed", "open", "closed"] {
        let came = answer(&server)?;
        for caller in &callers {
            caller.wait("answers", &caller.answered, 50)?;
        }
        wait_until("flows to skip the forward hook", PATIENCE, || {
            let packets = seen(lab.cluster.node(1))?;
            for caller in &callers {
                caller.wait("answers", &caller.answered, 100)?;
            }
            Ok(seen(lab.cluster.node(1))? < packets + 40)
        })?;
        drop(came);
        server = successor(&lab, &server, app)?;
        if app == "closed" {
            let came = answer(&server)?;
            for caller in &callers {
                caller.wait("datagrams", &caller.sent, 500)?;
            }
            let came = came.load(Ordering::Relaxed);
            ensure!(came == 0, "{came} datagrams reached a pod that nobody may reach");
            server = successor(&lab, &server, "open")?;
        }
    }
    Ok(())
}

/// A pod that is in no matrix.
fn join(lab: &PolicyLab, name: &str, node: usize, app: &str) -> Result<LabPod> {
    let uid = lab.bind("shop", name, node, &[("app", app)])?;
    let pod = lab.attach("shop", name, node, &uid)?;
    lab.running("shop", name, &pod)?;
    Ok(pod)
}

/// Removes a server, and adds others until one has its address: not before the connections
/// of the old one have ended, for which an address usually rests much longer.
fn successor(lab: &PolicyLab, old: &LabPod, app: &str) -> Result<LabPod> {
    lab.remove("shop", "server", old)?;
    wait_until("the connections of a pod to end with it", PATIENCE, || {
        let table = lab.cluster.node(old.node).exec(&["cat", "/proc/net/nf_conntrack"])?;
        let to = format!("dst={} ", old.address);
        // Whoever went on sending until the pod's route was gone may have begun another, which
        // nobody answers: to the rules, all its packets are new.
        Ok(!table.lines().any(|line| line.contains(&to) && !line.contains("[UNREPLIED]")))
    })?;
    let mut others = Vec::new();
    let found = loop {
        ensure!(others.len() < 32, "{} is not given out again", old.address);
        let pod = join(lab, "server", old.node, app)?;
        if pod.address == old.address {
            break pod;
        }
        others.push(pod);
    };
    others.iter().try_for_each(|pod| lab.detach("shop", "server", pod))?;
    Ok(found)
}

/// As in a container that has `NET_ADMIN` and nothing more.
#[test]
fn without_the_right_all_goes_the_ordinary_way() -> Result {
    let mut cluster = Cluster::builder().nodes(2).env("FAST_PATH", "auto").stopped().start()?;
    let script = format!(
        "#!/bin/sh\nexec setpriv --bounding-set -bpf,-sys_admin {} \"$@\"\n",
        binaries::agent()?.display()
    );
    let agent = cluster.programs().join("agent-without-bpf");
    std::fs::write(&agent, script)?;
    std::fs::set_permissions(&agent, Permissions::from_mode(0o755))?;
    for number in [1, 2] {
        cluster.node_mut(number).spec_mut().exe.clone_from(&agent);
        cluster.node_mut(number).start()?;
    }
    cluster.wait_ready()?;
    let pods = cluster.add_pods(1)?;
    cluster.assert_reachable(&pods)?;
    let status = cluster.node(1).status()?;
    ensure!(status.dataplane.fast_path == "off: the agent has no CAP_BPF", "{status:?}");
    ensure!(status.conditions.is_empty(), "no fault: {:?}", status.conditions);
    Ok(())
}
