//! Who is on the path, members that lie, floods, and processes of this machine that
//! are not root: nothing gets in, memory stays bounded, and all others go on.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::os::unix::process::CommandExt;
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, bail, ensure};
use nix::unistd::{Uid, setfsuid};
use weft_lab::http;
use weft_lab::netns::Netns;
use weft_proto::api::Reason;
use weft_proto::frame::{Frame, Message};
use weft_proto::id::{NodeId, RequestId};
use weft_proto::ledger::Op;
use weft_proto::names;
use weft_proto::wire::v1::{
    Echo, Failure, LedgerHead, NodeRecord, Propose, Rumor, Swim, SyncPart, SyncPartReply,
};
use weft_tests::cluster::KEY;
use weft_tests::conditions::{wait_condition, wait_well};
use weft_tests::pinger::Pinger;
use weft_tests::stranger::Stranger;
use weft_tests::tls_proxy::Middle;
use weft_tests::{Cluster, Node, Pod, Result, wait_until};

/// What an agent may grow by, whatever is done to it.
const GROWTH_KIB: u64 = 32 << 10;
const PATIENCE: Duration = Duration::from_secs(30);
const NOBODY: u32 = 65534;
/// Nodes that a liar tells of and that do not exist.
const GHOSTS: u32 = 2000;

/// From now on the kernel counts anew how much memory the agent had at most.
fn forget_peak(node: &Node) -> Result {
    Ok(std::fs::write(format!("/proc/{}/clear_refs", node.agent()?.pid()), "5")?)
}

/// Runs `attack` while a ping goes from pod to pod: no reply may be missing, the
/// agents may not grow meanwhile, and afterwards all is as it was.
fn meanwhile<T>(
    what: &str,
    cluster: &Cluster,
    pods: &[Pod],
    attack: impl FnOnce() -> Result<T>,
) -> Result<T> {
    let memory = |node: &Node| node.agent()?.rss_kib().context("the agent lives");
    let blocks =
        |node: &Node| -> Result<String> { Ok(format!("{:?}", node.status()?.ipam.blocks)) };
    let honest = &cluster.nodes()[..2];
    honest.iter().try_for_each(forget_peak)?;
    let before = honest.iter().map(|n| Ok((memory(n)?, blocks(n)?))).collect::<Result<Vec<_>>>()?;
    let pinger = Pinger::start(&pods[0], pods[1].address(), Duration::from_millis(5))?;
    let done = attack()?;
    let tally = pinger.stop()?;
    for (node, (had, owned)) in honest.iter().zip(before) {
        let most = node.agent()?.peak_kib().context("the agent lives")?;
        println!("{what}: {} had {} MiB, {} at most", node.plan.name, had >> 10, most >> 10);
        ensure!(most < had + GROWTH_KIB, "{} grew from {had} to {most} KiB", node.plan.name);
        ensure!(blocks(node)? == owned, "{}: blocks differ", node.plan.name);
    }
    println!("{what}: {} pings, {} lost", tally.sent, tally.lost.len());
    ensure!(tally.lost.is_empty(), "pings were lost: {:?}", tally.lost);
    cluster.assert_reachable(pods)?;
    honest[0].add_pod()?;
    Ok(done)
}

/// Two nodes with a pod each; the third is not started yet.
fn two_of_three() -> Result<(Cluster, [Pod; 2])> {
    let mut cluster = Cluster::builder().peers(2).stopped().start()?;
    for number in [1, 2] {
        cluster.node_mut(number).start()?;
    }
    for number in [1, 2] {
        cluster.node_mut(number).wait_ready(PATIENCE)?;
    }
    let pods = [cluster.node(1).add_pod()?, cluster.node(2).add_pod()?];
    cluster.assert_reachable(&pods)?;
    Ok((cluster, pods))
}

#[test]
fn who_is_on_the_path_passes_on_proofs_in_vain() -> Result {
    let (mut cluster, pods) = two_of_three()?;
    // Node 3 takes the gateway for the other node: so it is with a forged answer of DNS.
    let there = cluster.plan.gateway.to_string();
    cluster.node_mut(3).spec_mut().peers = there;
    let underlay = cluster.underlay();
    let here = SocketAddr::from((cluster.plan.gateway, names::MESH_PORT));
    let there = SocketAddr::from((cluster.node(1).plan.address, names::MESH_PORT));
    let middle = Middle::start(&underlay, here, there)?;
    cluster.node_mut(3).start()?;
    let cluster = cluster;
    meanwhile("the middle", &cluster, &pods, || {
        wait_until("greetings that were passed on", PATIENCE, || Ok(middle.passed() >= 2))?;
        wait_until("both ends to notice", PATIENCE, || {
            Ok(cluster.node(1).counted("wrong_key")? > 0
                && cluster.node(3).counted("wrong_key")? > 0)
        })
    })?;
    println!("passed on {} greetings", middle.passed());
    let names = |node: &Node| -> Result<Vec<String>> {
        Ok(node.status()?.mesh.members.into_iter().map(|m| m.name).collect())
    };
    ensure!(names(cluster.node(1))? == ["n2"], "{:?}", names(cluster.node(1)));
    ensure!(names(cluster.node(3))?.is_empty(), "{:?}", names(cluster.node(3)));
    let readiness = cluster.node(3).agent()?.readiness();
    ensure!(!readiness.is_ok_and(|r| r.ready), "node 3 serves pods");
    Ok(())
}

/// Asks for all records, as a node that knows nobody.
fn everything() -> Result<Frame> {
    Ok(Frame::new(&SyncPart {
        of: 1,
        leaves: vec![0],
        records: Vec::new(),
        member_states: Vec::new(),
        alive: 0,
        ledger: LedgerHead::default(),
    })?)
}

/// The record of a node as another one tells it.
fn record(liar: &Stranger, connection: &quinn::Connection, of: NodeId) -> Result<NodeRecord> {
    let reply: SyncPartReply = liar.ask(connection, &everything()?)?.decode()?;
    reply.records.into_iter().find(|r| r.node == of).context("a record of the victim")
}

/// Tells of a crowd that does not exist.
fn tell_of_ghosts(
    liar: &Stranger,
    connection: &quinn::Connection,
    ghost: impl Fn(NodeId, u32) -> NodeRecord,
) -> Result {
    let crowd: Vec<_> = (0..GHOSTS)
        .map(|n| {
            let mut id = [0xee; 16];
            id[..4].copy_from_slice(&n.to_be_bytes());
            ghost(NodeId(id), n)
        })
        .collect();
    for records in crowd.chunks(200) {
        liar.tell(connection, &Frame::new(&Rumor { records: records.to_vec() })?)?;
    }
    Ok(())
}

#[test]
fn a_member_that_lies_moves_no_packet_and_no_block() -> Result {
    let cluster = Cluster::builder().nodes(2).start()?;
    let pods = cluster.add_pods(1)?;
    cluster.assert_reachable(&pods)?;
    let node = cluster.node(1);
    let to = SocketAddr::from((node.plan.address, names::MESH_PORT));
    let victim: NodeId = cluster.node(2).status()?.node.id.parse()?;
    let witness: NodeId = node.status()?.node.id.parse()?;
    let cluster_id = node.status()?.node.cluster.parse()?;
    let block = cluster.node(2).status()?.ipam.blocks[0];
    let nexthops = || node.exec(&["ip", "nexthop"]);
    let routes = nexthops()?;

    let liar = Stranger::new(&cluster.underlay())?;
    let connection = liar.join(to, KEY, "liar")?;
    let truth = record(&liar, &connection, victim)?;
    let own_truth = record(&liar, &connection, witness)?;
    let evil = vec![cluster.plan.gateway];
    meanwhile("the liar", &cluster, &pods, || {
        for round in 1..=30_u64 {
            // Where the victim is; where the listener is; what the liar is called.
            let records = vec![
                NodeRecord {
                    underlay: evil.clone(),
                    overlay: Vec::new(),
                    incarnation: truth.incarnation + round,
                    ..truth.clone()
                },
                NodeRecord { underlay: evil.clone(), version: u64::MAX, ..own_truth.clone() },
                NodeRecord { node: liar.node(), version: round, ..truth.clone() },
                // Its own name, the victim's addresses, and more to give than there is.
                NodeRecord {
                    node: liar.node(),
                    name: "liar".to_owned(),
                    version: round,
                    free4: u32::MAX,
                    ledger_index: u64::MAX,
                    raft_id: truth.raft_id,
                    ..truth.clone()
                },
            ];
            liar.tell(&connection, &Frame::new(&Rumor { records })?)?;
            // Further than everybody.
            let head = LedgerHead { cluster: Some(cluster_id), index: u64::MAX - round };
            liar.tell(&connection, &Frame::new(&head)?)?;
            // In the name of the victim.
            let packet = Swim([&victim.0[..], &[0; 64]].concat());
            liar.tell(&connection, &Frame::new(&packet)?)?;
        }
        tell_of_ghosts(&liar, &connection, |node, n| NodeRecord {
            node,
            name: format!("ghost{n}"),
            ..truth.clone()
        })?;
        // The victim's blocks: given back, handed over, taken; directly and as if
        // somebody else had asked.
        let ops = [
            Op::Release { node: victim, prefixes: vec![block] },
            Op::Transfer { from: victim, to: liar.node(), prefix: block },
            Op::Claim { node: victim, address: block.addr() },
            Op::Found { cluster: cluster_id, ranges: vec![block], quarantine_ms: 0 },
        ];
        for op in ops {
            for hops in [1, 2, 3] {
                let request = RequestId { node: victim, session: u64::MAX, seq: 1 };
                let propose = Propose { request, op: op.clone(), hops };
                let answer = liar.ask(&connection, &Frame::new(&propose)?)?;
                let failure: Failure =
                    answer.decode().with_context(|| format!("{op:?} was done"))?;
                ensure!(failure.code == Failure::BAD_REQUEST, "{op:?}: {}", failure.message);
            }
        }
        Ok(())
    })?;
    wait_until("what is hearsay to be counted", PATIENCE, || {
        Ok(node.counted("record_hearsay")? > 0 && node.counted("record_refused")? > 0)
    })?;
    for (a, b) in [(1, 2), (2, 1)] {
        let other = &cluster.node(b).plan;
        let of_that_name = || -> Result<Vec<_>> {
            let members = cluster.node(a).status()?.mesh.members;
            Ok(members.into_iter().filter(|m| m.name == other.name).collect())
        };
        // A busy machine may make anybody a suspect for a moment.
        let alive = format!("{} to be alive", other.name);
        wait_until(&alive, PATIENCE, || Ok(of_that_name()?.iter().all(|m| m.state == "alive")))?;
        let same = of_that_name()?;
        ensure!(same.len() == 1, "{} members are named {}", same.len(), other.name);
        ensure!(same[0].underlay == [other.address], "{:?}", same[0].underlay);
    }
    ensure!(nexthops()? == routes, "packets go elsewhere: {}", nexthops()?);
    let kept = cluster.node(2).status()?.ipam.blocks;
    ensure!(kept.contains(&block), "the block is gone: {kept:?}");
    Ok(())
}

#[test]
fn a_member_that_ends_no_message_and_reads_no_answer() -> Result {
    // 64 may be open at once, but nobody is told of the last 8 that have ended.
    const STREAMS: usize = 50;
    let cluster = Cluster::builder().nodes(2).start()?;
    let pods = cluster.add_pods(1)?;
    cluster.assert_reachable(&pods)?;
    let node = cluster.node(1);
    let to = SocketAddr::from((node.plan.address, names::MESH_PORT));
    let mut liar = Stranger::new(&cluster.underlay())?;
    liar.read_slowly();
    let connection = liar.join(to, KEY, "liar")?;

    // An answer is long once there are many nodes, if only in tales.
    tell_of_ghosts(&liar, &connection, |node, n| {
        let ghost = NodeRecord::new(node, format!("{n:0>200}"), 1);
        NodeRecord { ledger_index: u64::MAX, ..ghost }
    })?;
    let everything = everything()?;
    wait_until("the tales to be believed", PATIENCE, || {
        let reply: SyncPartReply = liar.ask(&connection, &everything)?.decode()?;
        Ok(reply.records.len() >= GHOSTS as usize)
    })?;

    let unread =
        meanwhile("unread answers", &cluster, &pods, || {
            let mut asked = liar.open_many(&connection, &everything.to_bytes(), STREAMS)?;
            asked.iter_mut().try_for_each(|(send, _)| send.finish())?;
            wait_until("no room for more answers", PATIENCE, || {
                Ok(node.counted("reply_no_room")? > 0)
            })?;
            Ok(asked)
        })?;
    drop(unread);

    let long = Frame { kind: SyncPart::KIND, version: 1, payload: vec![0; 2 << 20] };
    let mut bytes = long.to_bytes();
    bytes.pop();
    meanwhile("messages without an end", &cluster, &pods, || {
        let begun = liar.open_many(&connection, &bytes, STREAMS)?;
        wait_until("no room for more messages", PATIENCE, || {
            Ok(node.counted("frame_no_room")? > 0)
        })?;
        // What is short gets through beside them.
        let echo = Frame::new(&Echo(vec![5]))?;
        ensure!(liar.ask(&connection, &echo)? == echo, "another answer");
        Ok(begun)
    })
    .map(drop)
}

#[test]
fn a_flood_of_connections_to_the_mesh() -> Result {
    const COUNT: usize = 1500;
    let (mut cluster, pods) = two_of_three()?;
    let to = SocketAddr::from((cluster.node(1).plan.address, names::MESH_PORT));
    let stranger = Stranger::new(&cluster.underlay())?;
    let begun = Instant::now();
    let shaken = meanwhile("the flood", &cluster, &pods, || {
        Ok(stranger.flood(to, 200, |count| count < COUNT))
    })?;
    let (overflow, retry) =
        (cluster.node(1).counted("overflow")?, cluster.node(1).counted("retry")?);
    println!(
        "{COUNT} connections in {:?}: {shaken} with TLS, {overflow} refused, {retry} asked to prove their address",
        begun.elapsed()
    );
    ensure!(overflow + retry > 0, "the flood was none");
    // A node that joins finds its way in while it goes on, though it knows nobody else.
    let newcomer = cluster.node_mut(3);
    newcomer.spec_mut().peers = to.ip().to_string();
    let over = AtomicBool::new(false);
    std::thread::scope(|scope| {
        scope.spawn(|| stranger.flood(to, 100, |_| !over.load(Ordering::Relaxed)));
        let joined = newcomer.start().and_then(|()| newcomer.wait_ready(PATIENCE));
        over.store(true, Ordering::Relaxed);
        joined.map(drop)
    })
}

/// Connections that stay as they are: some say nothing, some a little, some ask for `path` and never
/// read the answer.
fn flood_http(from: &Netns, to: SocketAddr, path: &str, count: usize) -> Result<Vec<TcpStream>> {
    let question = format!("GET {path} HTTP/1.1\r\nHost: 127.0.0.1\r\n\r\n");
    let mut open = Vec::new();
    for n in 0..count {
        let Ok(stream) = from.run(|| TcpStream::connect(to))? else { continue };
        stream.set_nonblocking(true)?;
        let _ = match n % 3 {
            0 => Ok(0),
            1 => (&stream).write(b"POST /v1/attachments HTTP/1.1\r\nHost: 127."),
            _ => (&stream).write(question.as_bytes()),
        };
        // One file descriptor for each would be too many here.
        if open.len() == 700 {
            open.remove(0);
        }
        open.push(stream);
    }
    Ok(open)
}

#[test]
fn a_flood_of_connections_to_the_local_api() -> Result {
    const COUNT: usize = 2000;
    let cluster = Cluster::builder().nodes(2).start()?;
    let pods = cluster.add_pods(1)?;
    cluster.assert_reachable(&pods)?;
    let node = cluster.node(1);
    let local: SocketAddr = names::HTTP_ADDR.parse()?;
    meanwhile("the API's flood", &cluster, &pods, || {
        let open = flood_http(&node.netns(), local, "/report", COUNT)?;
        // The plugin is served.
        wait_until("an ADD beside them", PATIENCE, || Ok(node.add_pod().is_ok())).map(|took| {
            println!("ADD beside {} open connections of {COUNT}: after {took:?}", open.len());
        })
    })?;
    wait_well(cluster.nodes())
}

/// The one TCP port that is open to the underlay.
#[test]
fn a_flood_of_connections_to_the_metrics() -> Result {
    let cluster = Cluster::builder().nodes(2).start()?;
    let pods = cluster.add_pods(1)?;
    cluster.assert_reachable(&pods)?;
    let node = cluster.node(1);
    let port = names::METRICS_ADDR.parse::<SocketAddr>()?.port();
    let metrics = SocketAddr::from((node.plan.address, port));
    let outside = cluster.underlay();
    let open = meanwhile("the metrics' flood", &cluster, &pods, || {
        flood_http(&outside, metrics, "/metrics", 1000)
    })?;
    drop(open);
    wait_until("the metrics", PATIENCE, || {
        let ask = || http::request(metrics, "GET", "/metrics", None, b"");
        Ok(outside.run(ask)??.code == 200)
    })
    .map(drop)
}

#[test]
fn a_process_that_is_not_root_and_a_web_page() -> Result {
    let cluster = Cluster::builder().nodes(1).start()?;
    let node = cluster.node(1);
    // Files first: neither the token nor the keys can be read.
    let directory = &node.spec().directory;
    let mut secrets = Vec::new();
    let mut left = vec![directory.clone()];
    while let Some(path) = left.pop() {
        for entry in std::fs::read_dir(&path)? {
            let path = entry?.path();
            match path.is_dir() {
                true => left.push(path),
                false => secrets.push(path),
            }
        }
    }
    for name in ["token", "identity.key", "consensus.redb", "leases.json"] {
        let path = secrets.iter().find(|path| path.ends_with(name)).context(name)?;
        let read = Command::new("cat").arg(path).uid(NOBODY).gid(NOBODY).output()?;
        ensure!(!read.status.success(), "nobody can read {}", path.display());
    }
    // What it may ask without the token, it may only look at.
    let local: SocketAddr = names::HTTP_ADDR.parse()?;
    let leases = node.status()?.ipam.leases;
    let ask = |head: &str| -> Result<http::Response> {
        let mut stream = node.netns().run(|| {
            // Of this thread only: sockets belong to it.
            setfsuid(Uid::from_raw(NOBODY));
            TcpStream::connect(local)
        })??;
        stream.set_read_timeout(Some(Duration::from_secs(10)))?;
        stream.write_all(
            format!("{head}Connection: close\r\nContent-Length: 2\r\n\r\n{{}}").as_bytes(),
        )?;
        let mut answer = Vec::new();
        stream.read_to_end(&mut answer)?;
        let text = String::from_utf8_lossy(&answer).into_owned();
        let (head, body) = text.split_once("\r\n\r\n").context("no answer")?;
        let code = head.split(' ').nth(1).context("no code")?.parse()?;
        Ok(http::Response { code, head: head.to_owned(), body: body.as_bytes().to_vec() })
    };
    let host = "Host: 127.0.0.1:6784\r\n";
    let page = "Origin: https://evil.example\r\n";
    let preflight =
        "Access-Control-Request-Method: POST\r\nAccess-Control-Request-Headers: x-weft-token\r\n";
    let token = std::fs::read_to_string(
        secrets.iter().find(|path| path.ends_with("token")).context("token")?,
    )?;
    let token = format!("x-weft-token: {}\r\n", token.trim());
    let cases = [
        (format!("POST /v1/attachments HTTP/1.1\r\n{host}"), 403),
        (format!("DELETE /peer HTTP/1.1\r\n{host}"), 403),
        (format!("POST /v1/recover HTTP/1.1\r\n{host}"), 403),
        (format!("POST /v1/gc HTTP/1.1\r\n{host}x-weft-token: {}\r\n", "0".repeat(64)), 403),
        // A page: it cannot even look, and no preflight lets it.
        (format!("GET /v1/status HTTP/1.1\r\n{host}{page}"), 403),
        (format!("OPTIONS /v1/attachments HTTP/1.1\r\n{host}{page}{preflight}"), 403),
        (format!("POST /v1/gc HTTP/1.1\r\n{host}{page}{token}"), 403),
        // A name that was made to point here.
        (format!("GET /v1/status HTTP/1.1\r\nHost: evil.example:6784\r\n{token}"), 403),
        (format!("POST /v1/gc HTTP/1.1\r\n{host}Host: evil.example\r\n{token}"), 400),
        (format!("GET http://evil.example/v1/status HTTP/1.1\r\n{host}"), 403),
        (format!("GET /v1/status HTTP/1.1\r\n{host}"), 200),
    ];
    for (head, code) in cases {
        let answer = ask(&head)?;
        let first = head.lines().next().unwrap_or_default();
        println!("{first:<45} {}", answer.code);
        ensure!(answer.code == code, "{head}: {} {}", answer.code, answer.text());
        let lower = answer.head.to_lowercase();
        ensure!(!lower.contains("access-control-allow"), "{head}: {}", answer.head);
        if answer.code != 200 {
            ensure!(!answer.text().contains(token.trim_start_matches("x-weft-token: ").trim()));
        }
    }
    if node.status()?.ipam.leases != leases {
        bail!("something changed");
    }
    Ok(())
}

#[test]
fn who_has_the_metrics_port_does_not_stop_the_network() -> Result {
    let mut cluster = Cluster::builder().nodes(1).stopped().start()?;
    let port: SocketAddr = names::METRICS_ADDR.parse()?;
    let thief = cluster.node(1).netns().run(|| TcpListener::bind(port))??;
    cluster.node_mut(1).restart()?;
    let node = cluster.node(1);
    node.add_pod()?;
    wait_condition(node, &Reason::PortTaken)?;
    drop(thief);
    let metrics = SocketAddr::from(([127, 0, 0, 1], port.port()));
    wait_until("the metrics", PATIENCE, || {
        let ask = || http::request(metrics, "GET", "/metrics", None, b"");
        Ok(node.netns().run(ask)??.code == 200)
    })
    .map(drop)
}

#[test]
fn who_took_the_port_while_the_agent_was_away() -> Result {
    let mut cluster = Cluster::builder().nodes(1).start()?;
    cluster.node_mut(1).kill9()?;
    let port: SocketAddr = names::HTTP_ADDR.parse()?;
    let thief = cluster.node(1).netns().run(|| {
        // Of this thread only: sockets belong to it.
        setfsuid(Uid::from_raw(NOBODY));
        TcpListener::bind(port)
    })??;
    thief.set_nonblocking(true)?;
    cluster.node_mut(1).start()?;
    let node = cluster.node(1);
    wait_until("a pod, by the socket file", PATIENCE, || Ok(node.add_pod().is_ok()))?;
    ensure!(thief.accept().is_err(), "the plugin has asked the thief");
    let spec = node.spec();
    wait_until("the agent to say so", PATIENCE, || {
        let mut status = Command::new(&spec.exe);
        status.arg("status").env("HTTP_ADDR", port.to_string()).env("RUN_DIR", spec.run_dir());
        let output = node.netns().run(|| status.output())??;
        Ok(String::from_utf8_lossy(&output.stdout).contains("ApiPortTaken"))
    })?;
    drop(thief);
    wait_until("the agent to take its port", PATIENCE, || {
        Ok(node.status()?.conditions.iter().all(|c| c.reason != Reason::ApiPortTaken))
    })
    .map(drop)
}
