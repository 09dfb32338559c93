//! Which answers allow which connections.

use std::net::TcpStream;
use std::time::{Duration, Instant};

use anyhow::ensure;
use serde_json::json;
use weft_proto::Family;
use weft_proto::api::Reason;
use weft_tests::apiserver::objects;
use weft_tests::conditions::wait_condition;
use weft_tests::dns_client::DnsClient;
use weft_tests::services::echo::{ECHO_PORT, Transport};
use weft_tests::services::{endpoint, slice};
use weft_tests::stats::percentile;
use weft_tests::{Result, WAIT_TIMEOUT, wait_until};

use super::lab::{DNS_IP, HOSTS, Lab, NAMES, UNPRIVILEGED_DNS_PORT, connect, host, policy};
use crate::diagnose::{run_agent, wait_for_output};
use crate::fast_path::first_packet::open_untracked_from;

/// In half of the answers, only the CNAME target matches, as with CoreDNS's `autopath` (cilium#20191).
#[test]
#[ignore = "needs CoreDNS: make e2e"]
fn ten_thousand_first_connections_follow_their_answers() -> Result {
    let lab = Lab::start(&[])?;
    lab.allow(NAMES)?;
    for (transport, first) in [(Transport::Udp, 0), (Transport::Tcp, HOSTS / 2)] {
        let mut times = [Vec::new(), Vec::new()];
        for start in (first..first + HOSTS / 2).step_by(100) {
            for (pod, times) in ["shop/web", "free/curl"].into_iter().zip(&mut times) {
                times.extend(lab.netns(pod).run(|| {
                    (start..start + 100)
                        .map(|it| resolve_and_connect(transport, it))
                        .collect::<Result<Vec<_>>>()
                })??);
            }
        }
        let [with, without] = times.map(|it| percentile(&it, 50));
        println!(
            "median lookup over {transport:?}: {with:.2?} with the policy, {without:.2?} without"
        );
    }
    lab.ensure_no_denials()
}

/// Returns the duration of the lookup.
fn resolve_and_connect(transport: Transport, number: u32) -> Result<Duration> {
    let name = if number.is_multiple_of(2) {
        format!("a{number}.test")
    } else {
        format!("C{number}.aPP.test")
    };
    let start = Instant::now();
    ensure!(DnsClient::open(transport, DNS_IP)?.resolve(&name, Family::V4)? == [host(number)]);
    let elapsed = start.elapsed();
    connect(host(number)).map(|_| elapsed)
}

/// cilium#31197, cilium#28427
#[test]
#[ignore = "needs CoreDNS: make e2e"]
fn large_answers_and_busy_sockets_are_read_despite_the_fast_path() -> Result {
    for mode in ["on", "first-packet"] {
        let lab = Lab::start(&[("FAST_PATH", mode)])?;
        lab.allow(NAMES)?;
        let (node, pods) = (lab.inner.cluster.node(1), &lab.inner.pods);
        if mode == "first-packet" {
            open_untracked_from(
                node,
                &lab.netns("free/curl"),
                Transport::Tcp,
                (pods["shop/db"].address, ECHO_PORT).into(),
            )?;
        }
        let servers = [&[DNS_IP][..], &pods["kube-system/dns"].addresses()].concat();
        lab.netns("shop/web").run(|| {
            let mut numbers = 0..;
            for (transport, name, count) in [
                (Transport::Udp, "fragmented.cdn.test", 200),
                (Transport::Tcp, "segmented.cdn.test", 1000),
            ] {
                for server in &servers {
                    let mut client = DnsClient::open(transport, *server)?;
                    for number in numbers.by_ref().take(60) {
                        connect(client.resolve(&format!("a{number}.test"), Family::V4)?[0])?;
                        resolve_and_connect(transport, 5000 + number)?;
                    }
                    connect(client.resolve("db.shop.svc.test", Family::V6)?[0])?;
                }
                // Over UDP, the longer answer is truncated. A client may use it, or retry over TCP.
                for address in DnsClient::open(Transport::Udp, DNS_IP)?.resolve(name, Family::V4)? {
                    connect(address)?;
                }
                let addresses = DnsClient::open(transport, DNS_IP)?.resolve(name, Family::V4)?;
                ensure!(addresses.len() == count, "{addresses:?}");
                addresses.into_iter().try_for_each(|it| connect(it).map(drop))?;
            }
            Ok(())
        })??;
        lab.ensure_no_denials()?;
    }
    Ok(())
}

/// After DNAT, the responses on both connections have the same addresses and ports.
#[test]
#[ignore = "needs CoreDNS: make e2e"]
fn connections_from_one_port_to_the_dns_service_and_to_its_pod_are_both_read() -> Result {
    let lab = Lab::start(&[])?;
    lab.allow(NAMES)?;
    let (web, dns_pod) = (lab.netns("shop/web"), lab.inner.pods["kube-system/dns"].address);
    web.exec(&["sysctl", "net.ipv4.ip_local_port_range=40000 40000"])?;
    web.run(|| -> Result {
        let mut numbers = 0..;
        let mut use_client = |client: &mut DnsClient| {
            let name = format!("a{}.test", numbers.next().unwrap_or_default());
            connect(client.resolve(&name, Family::V4)?[0]).map(drop)
        };
        let mut direct = DnsClient::open(Transport::Tcp, dns_pod)?;
        use_client(&mut direct)?;
        let mut through_service = DnsClient::open(Transport::Tcp, DNS_IP)?;
        use_client(&mut direct)?;
        use_client(&mut through_service)?;
        drop(through_service);
        (0..10).try_for_each(|_| use_client(&mut direct))
    })??;
    lab.ensure_no_denials()
}

#[test]
#[ignore = "needs CoreDNS: make e2e"]
fn new_addresses_do_not_move_other_connections_to_the_slow_path() -> Result {
    let lab = Lab::start(&[])?;
    lab.allow(NAMES)?;
    let (node, db) = (lab.inner.cluster.node(1), lab.inner.pods["shop/db"].address);
    let (mut busy, mut numbers) = (lab.connect("free/curl", db)?, 0..);
    let conntrack_packets = || -> Result<u64> {
        let table =
            node.exec(&["grep", &format!("dport={ECHO_PORT}"), "/proc/net/nf_conntrack"])?;
        Ok(table.split(' ').filter_map(|it| it.strip_prefix("packets=")?.parse::<u64>().ok()).sum())
    };
    // The period includes a check for other programs that read a netfilter queue.
    wait_until("three seconds on the fast path", 2 * WAIT_TIMEOUT, || {
        let before = conntrack_packets()?;
        for number in numbers.by_ref().take(100) {
            lab.resolve("shop/web", &format!("a{number}.test"))?;
            std::thread::sleep(Duration::from_millis(30));
            busy.request()?;
        }
        Ok(conntrack_packets()? - before < 10)
    })
    .map(drop)
}

#[test]
#[ignore = "needs CoreDNS: make e2e"]
fn an_answer_allows_only_its_client_its_name_and_the_rules_ports() -> Result {
    let lab = Lab::start(&[])?;
    let (node, explain) =
        (lab.inner.cluster.node(1), format!("policy explain shop/web {} {ECHO_PORT}", host(1)));
    let has_table =
        || Ok::<_, anyhow::Error>(node.exec(&["nft", "list tables"])?.contains("weft-dns"));
    ensure!(!has_table()?);
    lab.allow(NAMES)?;
    for name in ["cdn.test", "h1.test"] {
        ensure!(lab.is_denied("shop/web", lab.resolve("shop/web", name)?)?, "{name}");
    }
    wait_for_output(node, &explain, 1, &["no such answer"])?;
    wait_for_output(node, "flows --refused", 0, &["h1.test"])?;
    lab.connect("shop/web", lab.resolve("shop/web", "h1.cdn.test")?)?;
    wait_for_output(node, &explain, 0, &["ClusterNetworkPolicy names"])?;
    wait_for_output(lab.inner.cluster.node(2), &explain, 2, &["on the pod's node"])?;
    ensure!(lab.is_denied("shop/cart", host(1))?);
    let other_port = lab
        .netns("shop/web")
        .run(|| TcpStream::connect_timeout(&(host(1), 80).into(), Duration::from_millis(200)))?;
    ensure!(other_port.is_err_and(|it| it.kind() == std::io::ErrorKind::TimedOut));

    // A name that was resolved before it became allowed needs no new lookup.
    lab.allow(&["cdn.test"])?;
    lab.connect("shop/web", host(0))?;
    ensure!(lab.is_denied("shop/web", host(1))?);
    lab.inner.api.delete("pods", "kube-system", "dns")?;
    wait_condition(node, &Reason::PolicyDnsFailed)?;
    lab.inner.api.delete("clusternetworkpolicies", "", "names")?;
    wait_until("the table's removal", WAIT_TIMEOUT, || Ok(!has_table()?)).map(drop)
}

#[test]
#[ignore = "needs CoreDNS: make e2e"]
fn only_trusted_servers_can_allow_an_address() -> Result {
    let mut lab = Lab::start(&[("POLICY_DNS_SERVERS", &host(53).to_string())])?;
    let (node, tenant) = (lab.inner.cluster.node(1).netns(), lab.inner.pods["free/curl"].address);
    // NodeLocal DNSCache's rules (kubernetes#98758).
    node.exec(&["nft", "table ip cache { chain in { type filter hook prerouting priority raw; ip daddr 192.0.2.53 notrack; }; chain out { type filter hook output priority raw; ip saddr 192.0.2.53 notrack; }; }"])?;
    node.ip("addr add 192.0.2.53/32 dev lo\n")?;
    lab.netns("free/curl").ip("link set lo up\n")?;
    let cache = [192, 0, 2, 53].into();
    for (netns, address) in
        [(node, cache), (lab.netns("free/curl"), tenant), (lab.inner.cluster.underlay(), host(53))]
    {
        lab.start_coredns(&netns, address)?;
    }
    lab.inner.api.put(&objects::network_policy(
        "shop",
        "deny-ingress",
        json!({"podSelector": {}}),
    ))?;
    lab.allow(NAMES)?;
    for server in [tenant, host(54)] {
        ensure!(
            lab.is_denied("shop/web", lab.resolve_at(server, "shop/web", "a1.test")?)?,
            "{server}"
        );
    }
    for (server, name) in [(cache, "a1.test"), (host(53), "a2.test")] {
        lab.connect("shop/web", lab.resolve_at(server, "shop/web", name)?)?;
    }
    Ok(())
}

#[test]
#[ignore = "needs CoreDNS: make e2e"]
fn the_dns_service_may_have_another_target_port() -> Result {
    let lab = Lab::start(&[])?;
    let (node, port) = (lab.inner.cluster.node(1), UNPRIVILEGED_DNS_PORT);
    let ports = ["TCP", "UDP"].map(|name| json!({"name": name, "protocol": name, "port": port}));
    let endpoints = [endpoint(lab.inner.pods["kube-system/dns"].address, "n2")];
    lab.inner.api.put(&slice("dns", "IPv4", &json!(ports), &endpoints))?;
    // Port 53 of the DNS pod is denied, so an answer proves that the Service has changed.
    let mut names = policy("shop", NAMES, ECHO_PORT);
    names["spec"]["egress"][0]["protocols"] = json!(
        ["tcp", "udp"].map(|protocol| json!({protocol: {"destinationPort": {"number": port}}}))
    );
    lab.inner.api.put(&names)?;
    lab.inner.converge()?;
    wait_for_output(node, "services dns", 0, &[&format!(":{port}")])?;
    for (number, transport) in [(1, Transport::Udp), (2, Transport::Tcp)] {
        lab.netns("shop/web").run(|| resolve_and_connect(transport, number))??;
    }
    let table = node.exec(&["nft", "list table inet weft-dns"])?;
    ensure!(table.contains("ct original proto-dst 53 "), "nft cannot display the rule: {table}");
    Ok(())
}

#[test]
#[ignore = "needs CoreDNS: make e2e"]
fn flows_the_map_and_policy_check_use_each_pods_own_name() -> Result {
    let lab = Lab::start(&[("FLOW_HISTORY", "on")])?;
    let node = lab.inner.cluster.node(2);
    wait_for_output(node, "policy suggest shop", 0, &["NetworkPolicy"])?;
    wait_until("n1 to know the DNS pod", WAIT_TIMEOUT, || {
        Ok(lab
            .inner
            .cluster
            .node(1)
            .exec(&["nft", "list chain inet weft-dns servers"])?
            .contains("saddr"))
    })?;
    lab.connect("shop/web", lab.resolve("shop/web", "c1.app.test")?)?;
    lab.connect("shop/cart", lab.resolve("shop/cart", "h1.test")?)?;
    wait_for_output(node, "flows --all shop/web", 0, &["c1.app.test"])?;
    wait_for_output(node, "flows --all shop/cart", 0, &["h1.test"])?;
    let file = lab.inner.cluster.directory().join("names.json");
    for (names, code, text) in [(NAMES, 1, "h1.test"), (&["*.app.test", "h1.test"], 0, "OK")] {
        std::fs::write(&file, policy("shop", names, ECHO_PORT).to_string())?;
        wait_for_output(node, &format!("policy check -f {}", file.display()), code, &[text])?;
    }
    ensure!(node.request("GET", "/v1/map", b"")?.text().contains("c1.app.test"));
    Ok(())
}

#[test]
#[ignore = "needs CoreDNS: make e2e"]
fn the_flow_history_gets_the_answers_that_take_the_fast_path() -> Result {
    let lab = Lab::start(&[("FLOW_HISTORY", "on"), ("FAST_PATH", "first-packet")])?;
    // The DNS pod is on n2, so these answers arrive through the tunnel and from a veth.
    for (pod, number) in [("shop/web", 1), ("shop/db", 2)] {
        let (node, mut name) = (lab.inner.cluster.node(number), 100 * number as u32);
        let filter = ["conntrack", "-L", "-p", "udp", "--dport", "53"];
        wait_until(
            &format!("a name that {pod} has resolved without conntrack"),
            WAIT_TIMEOUT,
            || {
                name += 1;
                let before = node.exec(&filter)?.lines().count();
                let address = lab.resolve(pod, &format!("h{name}.test"))?;
                if node.exec(&filter)?.lines().count() > before {
                    return Ok(false);
                }
                let _connection = lab.connect(pod, address)?;
                wait_for_output(
                    node,
                    &format!("flows --all {pod}"),
                    0,
                    &[&format!("h{name}.test")],
                )?;
                Ok(true)
            },
        )?;
    }
    // A pod with a `domainNames` rule must wait for the agent again.
    lab.allow(NAMES)?;
    for number in 0..100 {
        lab.netns("shop/web").run(|| resolve_and_connect(Transport::Udp, number))??;
    }
    lab.ensure_no_denials()
}

#[test]
#[ignore = "needs CoreDNS: make e2e"]
fn policy_check_finds_a_client_that_ignores_the_ttl() -> Result {
    let lab = Lab::start(&[("FLOW_HISTORY", "on"), ("POLICY_DNS_MIN_TTL", "1s")])?;
    let file = lab.inner.cluster.directory().join("names.json");
    std::fs::write(&file, policy("shop", &["h1.test"], ECHO_PORT).to_string())?;
    let (node, command) =
        (lab.inner.cluster.node(1), format!("policy check -f {}", file.display()));
    wait_until("n1 to read a DNS answer", WAIT_TIMEOUT, || {
        lab.connect("shop/web", lab.resolve("shop/web", "h1.test")?)?;
        Ok(run_agent(node, "flows shop/web")?.text.contains("h1.test"))
    })?;
    wait_until("a connection after the TTL", WAIT_TIMEOUT, || {
        lab.connect("shop/web", host(1))?;
        Ok(run_agent(node, &command)?.text.contains("after the DNS answer has expired"))
    })?;
    wait_for_output(node, &command, 1, &["DENIED"])
}
