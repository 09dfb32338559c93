//! Measures the cost of network policy: connection rate and latency with 0, 100 and 10,000 policies
//! and 10,000 pods in a single run, and the time until a change at the API server affects packets.

use std::collections::BTreeSet;
use std::io::{ErrorKind, Read, Write};
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, bail, ensure};
use serde_json::json;
use weft_lab::netns::Netns;
use weft_tests::apiserver::objects;
use weft_tests::cpu_pin::pin_to_cpu;
use weft_tests::policy_lab::{LabPod, PolicyLab};
use weft_tests::ratios::quantiles;
use weft_tests::stats::{ms, percentile};

const PODS: usize = 10_000;
const NAMESPACES: usize = 100;
const POLICY_COUNTS: [usize; 3] = [0, 100, 10_000];
/// Duration of one measurement. Many short rounds keep a disturbance from affecting more than a few
/// of them.
const ROUND_DURATION: Duration = Duration::from_millis(50);
const ROUNDS: usize = 101;
const QUARTILES: [f64; 3] = [0.25, 0.5, 0.75];
const CHANGES: usize = 100;
const PORT: u16 = 9000;
const ENFORCEMENT_TIMEOUT: Duration = Duration::from_secs(60);

pub(crate) fn run() -> Result<()> {
    let labs =
        POLICY_COUNTS.iter().map(|step| LoadedLab::start(*step)).collect::<Result<Vec<_>>>()?;
    // Pin a separate thread, because the later measurements need all CPUs.
    std::thread::scope(|s| {
        s.spawn(|| pin_to_cpu().and_then(|()| compare(&labs)))
            .join()
            .map_err(|_| anyhow!("panicked"))
    })??;
    let [none, .., full] = &labs[..] else { bail!("too few labs") };
    let [bare, pods, all] = full.memory;
    println!(
        "agent memory: {:.1} MiB, plus {:.2} KiB per pod and {:.2} KiB per policy",
        bare as f64 / 1024.0,
        pods.saturating_sub(bare) as f64 / PODS as f64,
        all.saturating_sub(pods) as f64 / full.policies as f64
    );
    measure_first_policy(&none.lab, &none.client, &none.servers[1])?;
    measure_label_change(&full.lab, &full.client, &full.servers[1])?;
    measure_rebuild(&full.lab)
}

/// A cluster with a given number of policies. Each policy count has its own cluster, so that
/// measurements can be interleaved.
struct LoadedLab {
    lab: PolicyLab,
    policies: usize,
    client: LabPod,
    /// One server on the client's node and one on another node.
    servers: [Server; 2],
    /// RSS of n2's agent in KiB: initially, with pods, and with pods and policies.
    memory: [u64; 3],
}

impl LoadedLab {
    fn start(policies: usize) -> Result<Self> {
        let mut lab = PolicyLab::start(|b| b)?;
        lab.api.put(&objects::namespace("bench", &[("ns", "bench")]))?;
        let client = lab.add("bench", "client", 1, &[("app", "client"), ("friend", "yes")])?;
        let near = lab.add("bench", "near", 1, &[("app", "server")])?;
        let far = lab.add("bench", "far", 2, &[("app", "server")])?;
        let servers = [Server::start(&near)?, Server::start(&far)?];
        lab.converge()?;
        let bare = agent_rss_kib(&lab)?;
        for namespace in 0..NAMESPACES {
            let label = format!("team{}", namespace % 10);
            lab.api.put(&objects::namespace(&format!("s{namespace}"), &[("team", &label)]))?;
        }
        for number in 0..PODS {
            let (namespace, name) = (format!("s{}", number % NAMESPACES), format!("p{number}"));
            let (a, b) = (number / 250, number % 250 + 1);
            // Outside the pod CIDR, so that it cannot collide with a real pod.
            let address = Ipv4Addr::new(10, 200, u8::try_from(a)?, u8::try_from(b)?);
            let app = format!("app{}", number % 7);
            let pod = objects::pod(&namespace, &name).node("elsewhere").label("app", &app);
            lab.api.put(&pod.running(&[address.into()]).build())?;
        }
        let put = |number: usize| {
            // Every 100th policy selects the pods that are measured.
            let selects_servers = number.is_multiple_of(100);
            let namespace =
                if selects_servers { "bench" } else { &format!("s{}", number % NAMESPACES) };
            lab.api.put(&policy(namespace, number))
        };
        // The agents request pods only once a policy exists.
        if policies > 0 {
            put(0)?;
        }
        lab.converge()?;
        let with_pods = agent_rss_kib(&lab)?;
        let start = Instant::now();
        for number in 1..policies {
            put(number)?;
        }
        let write_time = start.elapsed();
        let converge_time = lab.converge()?;
        let table = lab.policy(2)?.table;
        println!(
            "{policies} policies: written in {:.2} s, enforced {:.2} s later; n2: {} sets, {} elements, {} chains, {} addresses",
            write_time.as_secs_f64(),
            converge_time.as_secs_f64(),
            table.sets,
            table.elements,
            table.chains,
            table.subjects
        );
        let memory = [bare, with_pods, agent_rss_kib(&lab)?];
        Ok(Self { lab, policies, client, servers, memory })
    }
}

/// Measures connection rate and latency on all clusters in turn, and computes ratios within each
/// round.
fn compare(labs: &[LoadedLab]) -> Result<()> {
    println!(
        "\n{:>9} {:>6} {:>14} {:>22} {:>11} {:>22}",
        "policies", "path", "connections/s", "to none [half]", "RTT us", "to none [half]"
    );
    for (at, path) in ["node", "tunnel"].into_iter().enumerate() {
        let mut figures: Vec<Vec<Figure>> = labs.iter().map(|_| Vec::new()).collect();
        for round in 0..ROUNDS {
            for turn in 0..labs.len() {
                // Rotate which cluster goes first in each round.
                let which = (turn + round) % labs.len();
                let lab = &labs[which];
                figures[which].push(measure(&lab.client, &lab.servers[at])?);
            }
        }
        for (lab, samples) in labs.iter().zip(&figures) {
            let summarize = |take: fn(&Figure) -> f64| {
                let ratios = samples
                    .iter()
                    .zip(&figures[0])
                    .map(|(samples, none)| take(samples) / take(none));
                let [low, median, high] = quantiles(ratios, QUARTILES);
                let [_, value, _] = quantiles(samples.iter().map(take), QUARTILES);
                (value, format!("{median:.3} [{low:.3}, {high:.3}]"))
            };
            let ((rate, rates), (rtt, rtts)) = (summarize(|f| f.rate), summarize(|f| f.rtt_us));
            println!(
                "{:>9} {path:>6} {rate:>14.0} {rates:>22} {rtt:>11.1} {rtts:>22}",
                lab.policies
            );
        }
    }
    println!(
        "target: a ratio of 0.950 to 1.050 between 0 and {} policies\n",
        POLICY_COUNTS[POLICY_COUNTS.len() - 1]
    );
    Ok(())
}

/// Generates policy `number`. Policies that select the measured servers allow the client.
fn policy(namespace: &str, number: usize) -> serde_json::Value {
    let team = format!("team{}", number % 10);
    let app = format!("app{}", number % 7);
    objects::network_policy(
        namespace,
        &format!("p{number}"),
        json!({
            "podSelector": { "matchLabels": { "app": if namespace == "bench" { "server" } else { &app } } },
            "ingress": [{
                "from": [
                    { "namespaceSelector": { "matchLabels": { "team": team } },
                      "podSelector": { "matchLabels": { "app": app } } },
                    { "podSelector": { "matchLabels": { "friend": "yes" } } },
                    { "ipBlock": { "cidr": format!("198.51.{}.0/24", number % 200) } },
                ],
                "ports": [{ "port": PORT }, { "port": PORT, "protocol": "UDP" }],
            }],
        }),
    )
}

struct Figure {
    rate: f64,
    rtt_us: f64,
}

/// A server that accepts and closes TCP connections and echoes UDP until it is dropped.
struct Server {
    address: IpAddr,
    stop: Arc<AtomicBool>,
}

impl Server {
    fn start(pod: &LabPod) -> Result<Self> {
        let at = SocketAddr::new(pod.address, PORT);
        let (tcp, udp) =
            Netns::named(&pod.plan.netns).run(|| (TcpListener::bind(at), UdpSocket::bind(at)))?;
        let (tcp, udp) = (tcp?, udp?);
        let stop = Arc::new(AtomicBool::new(false));
        udp.set_read_timeout(Some(Duration::from_millis(100)))?;
        tcp.set_nonblocking(false)?;
        std::thread::spawn(move || {
            let _ = pin_to_cpu();
            // Reply to each connection, so that the client cannot overrun the accept queue.
            while let Ok((mut stream, _)) = tcp.accept() {
                let _ = stream.write_all(b".");
            }
        });
        std::thread::spawn({
            let stop = Arc::clone(&stop);
            move || {
                let _ = pin_to_cpu();
                let mut buffer = [0; 64];
                while !stop.load(Ordering::Relaxed) {
                    if let Ok((length, from)) = udp.recv_from(&mut buffer) {
                        let _ = udp.send_to(&buffer[..length], from);
                    }
                }
            }
        });
        Ok(Self { address: pod.address, stop })
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
    }
}

fn measure(client: &LabPod, server: &Server) -> Result<Figure> {
    let netns = Netns::named(&client.plan.netns);
    let to = SocketAddr::new(server.address, PORT);
    let rate = netns.run(|| connection_rate(to))??;
    let rtt_us = netns.run(|| median_rtt_us(to))??;
    Ok(Figure { rate, rtt_us })
}

fn connection_rate(to: SocketAddr) -> Result<f64> {
    use nix::sys::socket::{setsockopt, sockopt};
    let start = Instant::now();
    let mut count = 0_u32;
    while start.elapsed() < ROUND_DURATION {
        let mut stream = TcpStream::connect(to).context("a connection that policy allows")?;
        stream.read_exact(&mut [0])?;
        // Avoid TIME-WAIT, which would exhaust the source ports.
        setsockopt(&stream, sockopt::Linger, &nix::libc::linger { l_onoff: 1, l_linger: 0 })?;
        count += 1;
    }
    Ok(f64::from(count) / start.elapsed().as_secs_f64())
}

fn median_rtt_us(to: SocketAddr) -> Result<f64> {
    let socket = UdpSocket::bind("0.0.0.0:0")?;
    socket.connect(to)?;
    socket.set_read_timeout(Some(Duration::from_secs(1)))?;
    let mut times = Vec::new();
    let start = Instant::now();
    while start.elapsed() < ROUND_DURATION {
        let sent = Instant::now();
        socket.send(b"?")?;
        socket.recv(&mut [0; 8]).context("an echo that policy allows")?;
        times.push(sent.elapsed());
    }
    Ok(percentile(&times, 50).as_secs_f64() * 1e6)
}

pub(crate) fn agent_rss_kib(lab: &PolicyLab) -> Result<u64> {
    lab.cluster.node(2).agent()?.rss_kib().context("cannot read the RSS of n2's agent")
}

/// Measures the time from relabeling the client at the API server until the first packet is
/// allowed.
fn measure_label_change(lab: &PolicyLab, client: &LabPod, server: &Server) -> Result<()> {
    let netns = Netns::named(&client.plan.netns);
    let to = SocketAddr::new(server.address, PORT);
    let mut times = Vec::new();
    let mut kernel = Vec::new();
    // Source ports of flows that were allowed. They are terminated once the policy denies them, but
    // nothing waits for that.
    let mut used = BTreeSet::new();
    for _ in 0..CHANGES {
        set_friend_label(lab, false)?;
        lab.converge_on(&[2])?;
        // Each probe is a new flow, so that it cannot match an earlier conntrack entry.
        let sockets: Vec<UdpSocket> = netns.run(|| {
            (0..2000).map(|_| UdpSocket::bind("0.0.0.0:0")).collect::<std::io::Result<_>>()
        })??;
        let fresh = |s: &UdpSocket| s.local_addr().is_ok_and(|at| !used.contains(&at.port()));
        let closed = sockets.iter().find(|s| fresh(s)).context("no unused source port")?;
        closed.connect(to)?;
        closed.set_read_timeout(Some(Duration::from_millis(20)))?;
        closed.send(b"!")?;
        ensure!(closed.recv(&mut [0; 8]).is_err(), "traffic is allowed without the label");
        let start = Instant::now();
        set_friend_label(lab, true)?;
        let mut through = None;
        for socket in &sockets {
            used.insert(socket.local_addr()?.port());
            socket.set_nonblocking(true)?;
            socket.connect(to)?;
            socket.send(b"!")?;
            let sent = Instant::now();
            while sent.elapsed() < Duration::from_micros(400) && through.is_none() {
                match socket.recv(&mut [0; 8]) {
                    Ok(_) => through = Some(start.elapsed()),
                    Err(e) if e.kind() == ErrorKind::WouldBlock => {}
                    Err(e) => bail!("{e}"),
                }
            }
            if through.is_some() {
                break;
            }
        }
        times.push(through.context("the label had no effect within a second")?);
        kernel.push(Duration::from_micros(lab.policy(2)?.table.last_us));
    }
    println!(
        "label change: API server to first packet p50 {:.1} ms, p99 {:.1} ms (target 50 at p99); \
         nftables transaction p50 {:.2} ms, p99 {:.2} ms",
        ms(percentile(&times, 50)),
        ms(percentile(&times, 99)),
        ms(percentile(&kernel, 50)),
        ms(percentile(&kernel, 99)),
    );
    Ok(())
}

/// Measures how quickly creating and deleting the cluster's only policy takes effect while all the
/// pods exist.
fn measure_first_policy(lab: &PolicyLab, client: &LabPod, server: &Server) -> Result<()> {
    let netns = Netns::named(&client.plan.netns);
    let to = SocketAddr::new(server.address, PORT);
    // Each probe is a new flow. A reply takes only microseconds.
    let is_allowed = || -> Result<bool> {
        let socket = netns.run(|| UdpSocket::bind("0.0.0.0:0"))??;
        socket.connect(to)?;
        socket.set_read_timeout(Some(Duration::from_millis(5)))?;
        socket.send(b"?")?;
        Ok(socket.recv(&mut [0; 8]).is_ok())
    };
    let deny = objects::network_policy("bench", "deny", json!({ "podSelector": {} }));
    let [mut closed, mut opened] = [Vec::new(), Vec::new()];
    for _ in 0..20 {
        lab.converge_on(&[2])?;
        ensure!(is_allowed()?, "traffic is denied without a policy");
        let start = Instant::now();
        lab.api.put(&deny)?;
        while is_allowed()? {
            ensure!(start.elapsed() < ENFORCEMENT_TIMEOUT, "the policy had no effect");
        }
        closed.push(start.elapsed());
        lab.converge_on(&[2])?;
        let start = Instant::now();
        lab.api.delete("networkpolicies", "bench", "deny")?;
        while !is_allowed()? {
            ensure!(start.elapsed() < ENFORCEMENT_TIMEOUT, "the deleted policy is still enforced");
        }
        opened.push(start.elapsed());
    }
    println!(
        "first policy, with {PODS} pods: enforced after p50 {:.1} ms, p99 {:.1} ms; deletion \
         takes effect after p50 {:.1} ms, p99 {:.1} ms",
        ms(percentile(&closed, 50)),
        ms(percentile(&closed, 99)),
        ms(percentile(&opened, 50)),
        ms(percentile(&opened, 99)),
    );
    Ok(())
}

fn set_friend_label(lab: &PolicyLab, friend: bool) -> Result<()> {
    lab.api.edit("pods", "bench", "client", |pod| {
        pod["metadata"]["labels"]["friend"] = json!(if friend { "yes" } else { "no" });
    })?;
    Ok(())
}

/// Deletes a node's nftables table and measures the time until the agent has rebuilt it.
fn measure_rebuild(lab: &PolicyLab) -> Result<()> {
    let before = lab.policy(2)?.table.repairs;
    let start = Instant::now();
    lab.cluster.node(2).exec(&["nft", "delete", "table", "inet", "weft-policy"])?;
    weft_tests::wait_until("the table to be rebuilt", Duration::from_secs(30), || {
        let table = lab.policy(2)?.table;
        Ok(table.in_sync && table.repairs > before)
    })?;
    println!("deleted table reported as rebuilt after {:.2} s", start.elapsed().as_secs_f64());
    Ok(())
}
