//! Status reports faults of a host's firewall, routes and NIC, and of the network in front of it.

use anyhow::ensure;
use weft_proto::api::Reason;
use weft_proto::names::{ALL_CANARY_PORTS, PROBE_PORT};
use weft_tests::conditions::{CONDITION_TIMEOUT, find_condition, wait_condition, wait_healthy};
use weft_tests::{Cluster, Result, binaries, wait_until};

use super::failures::{check_outages, filter, wait_for_failure, wait_for_failure_within};
use super::testbed::{PARTIAL_LOSS_TIMEOUT, canary_status, wait_verified};
use crate::diagnose::wait_for_output;

/// The number of checks of a node with one peer and one IP family.
const CHECK_COUNT: usize = 12;

fn start_two_nodes() -> Result<Cluster> {
    let cluster = Cluster::builder().nodes(2).start()?;
    cluster.nodes().iter().try_for_each(|node| wait_verified(node, CHECK_COUNT).map(drop))?;
    Ok(cluster)
}

/// Drops packets between the nodes, and makes node 1 run a round.
fn drop_in_network(cluster: &Cluster, matches: &str) -> Result {
    let table = format!(
        "table bridge fault {{ chain c {{ type filter hook forward priority 0; {matches} drop; }}; }}"
    );
    cluster.underlay().exec(&["nft", &table])?;
    cluster.node(1).exec(&["nft", "table inet other; delete table inet other"]).map(drop)
}

fn restart_with(cluster: &mut Cluster, number: usize, name: &str, value: &str) -> Result {
    let node = cluster.node_mut(number);
    node.spec_mut().env.push((name.into(), value.into()));
    node.restart().map(drop)
}

#[test]
fn a_firewall_between_a_node_and_its_pods_is_named() -> Result {
    let rule = "on n1, rule 2 of chain inet other wall";
    check_outages(&[
        (
            filter("output", "oifname \"weft*\" meta l4proto tcp ct state new drop"),
            &[
                "fail from the host to its pods, from the host to pods on n2.",
                rule,
                "oifname \"weft*\" accept",
            ],
        ),
        (
            filter("input", "iifname \"weft*\" iifname != weft-vx ct state new reject"),
            &["fail to the host.", rule, "iifname \"weft*\" accept"],
        ),
    ])
}

/// An agent that restarts cannot know which source ports its previous run has used.
#[test]
fn conntrack_entries_of_earlier_probes_do_not_hide_a_firewall() -> Result {
    let cluster = Cluster::builder().nodes(1).start()?;
    let node = cluster.node(1);
    let canary = wait_verified(node, 5)?.addresses[0];
    node.freeze()?;
    let (first, last) = (ALL_CANARY_PORTS.start(), ALL_CANARY_PORTS.end());
    let entry = format!(
        "-I -p udp -s {canary} -d {canary} --sport %g --dport {PROBE_PORT} -t 600 -u SEEN_REPLY"
    );
    let script = format!(
        "conntrack --flush && seq -f '{entry}' {first} {last} | conntrack --load-file - && \
         nft 'table ip other {{ chain c {{ type filter hook forward priority 0; \
              ip daddr {canary} meta l4proto udp ct state new drop; }}; }}'"
    );
    node.exec(&["sh", "-c", &script])?;
    node.thaw()?;
    wait_for_failure(node, &["within the node", "UDP"]).map(drop)
}

#[test]
fn a_lost_default_route_is_a_failure_until_it_is_back_or_exempt() -> Result {
    let mut cluster = Cluster::builder().nodes(1).start()?;
    let (gateway, parts) =
        (cluster.plan.gateway.to_string(), ["along the default route", "route of n1 is gone"]);
    let node = cluster.node_mut(1);
    wait_verified(node, 5)?;
    node.exec(&["ip", "route", "del", "default"])?;
    wait_for_failure(node, &parts)?;
    node.exec(&["ip", "route", "add", "default", "via", &gateway])?;
    wait_healthy([&*node])?;
    node.terminate()?;
    node.exec(&["ip", "route", "del", "default"])?;
    node.start()?;
    wait_for_failure(node, &parts)?;
    for exemption in ["default-route", "off"] {
        restart_with(&mut cluster, 1, "CANARY_SKIP", exemption)?;
        wait_verified(cluster.node(1), 4)?;
    }
    Ok(())
}

#[test]
fn loss_that_follows_the_source_port_names_its_remedy() -> Result {
    let mut cluster = start_two_nodes()?;
    // A stateless firewall, which admits replies only to the host's ephemeral ports.
    drop_in_network(&cluster, "udp sport 6783 udp dport != 6783 udp dport < 32768")?;
    let parts = ["some new pod connections fail out through SNAT", "set MASQUERADE_PORTS=keep"];
    wait_for_failure_within(cluster.node(1), &parts, PARTIAL_LOSS_TIMEOUT)?;
    wait_for_output(cluster.node(1), "test", 1, &[parts[0]])?;
    for number in [1, 2] {
        restart_with(&mut cluster, number, "MASQUERADE_PORTS", "keep")?;
    }
    wait_verified(cluster.node(1), CHECK_COUNT)?;
    wait_for_output(cluster.node(1), "test", 0, &["PASSED"]).map(drop)
}

/// One lost packet makes the check open more flows, which the limit must not mistake for a flood.
#[test]
fn measuring_a_loss_does_not_exceed_a_syn_flood_limit() -> Result {
    let cluster = Cluster::builder().nodes(1).start()?;
    let node = cluster.node(1);
    let list_attempts = || -> Result<Vec<_>> {
        Ok(canary_status(node)?.results.iter().filter_map(|result| result.attempts).collect())
    };
    // The first round opens a single flow, whose loss would not count.
    wait_until("a second round", CONDITION_TIMEOUT, || {
        let attempts = list_attempts()?;
        Ok(!attempts.is_empty() && attempts.iter().all(|it| it.sent > 1))
    })?;
    let table = format!(
        "table ip flood {{ chain c {{
            type filter hook input priority 0
            tcp dport {PROBE_PORT} tcp flags syn limit rate 1/hour burst 1 packets drop
            tcp dport {PROBE_PORT} tcp flags syn limit rate over 200/second burst 3 packets drop
        }}; }}"
    );
    node.exec(&["nft", &table])?;
    let mut measured = None;
    wait_until("a measurement of the loss", CONDITION_TIMEOUT, || {
        measured = list_attempts()?.into_iter().find(|it| it.lost > 0 && it.sent >= 30);
        Ok(measured.is_some())
    })?;
    ensure!(measured.is_some_and(|it| it.lost == 1), "{measured:?}");
    Ok(())
}

/// Runs the first command of the hint, as an operator would.
fn follow_hint(cluster: &Cluster, number: usize) -> Result {
    let hint = wait_condition(cluster.node(number), &Reason::PodPathFailing)?.hint;
    let command = hint.split('`').nth(1).unwrap_or("false");
    cluster.node(number).exec(&["sh", "-ec", command]).map(drop)
}

#[test]
fn broken_segmentation_offload_is_named_with_a_command_that_repairs_it() -> Result {
    let cluster = start_two_nodes()?;
    drop_in_network(&cluster, "udp dport 6784 meta length > 1600")?;
    let parts =
        ["fail with offloaded packets to n2", "ethtool -K eth0 tx-udp_tnl-segmentation off"];
    wait_for_failure(cluster.node(1), &parts)?;
    wait_for_output(cluster.node(1), "test", 1, &parts)?;
    [1, 2].into_iter().try_for_each(|number| follow_hint(&cluster, number))?;
    wait_healthy(cluster.nodes())?;
    wait_for_output(cluster.node(1), "test", 0, &["PASSED"]).map(drop)
}

/// A NIC that leaves checksums incomplete loses the packets of sockets, but not those that the canary builds.
#[test]
fn broken_checksum_offload_is_the_hint_for_the_tunnel_too() -> Result {
    let cluster = start_two_nodes()?;
    let [own, peer] =
        [1, 2].map(|number| Ok::<_, anyhow::Error>(cluster.node(number).status()?.node.overlay[0]));
    let hex = |address: std::net::IpAddr| {
        String::from_iter(weft_netlink::codec::octets(address).iter().map(|it| format!("{it:02x}")))
    };
    // The inner addresses follow the UDP, VXLAN and Ethernet headers, and 12 bytes of the IP header.
    drop_in_network(&cluster, &format!("udp dport 6784 @th,336,64 0x{}{}", hex(own?), hex(peer?)))?;
    let command = "`ethtool -K eth0 tx off`";
    wait_for_failure(cluster.node(1), &["checksum", command])?;
    let hint = wait_condition(cluster.node(1), &Reason::DataPath)?.hint;
    ensure!(hint.contains(command), "{hint}");
    Ok(())
}

#[test]
fn offload_is_not_blamed_if_a_plain_syn_is_lost_too() -> Result {
    let cluster = start_two_nodes()?;
    let peer = cluster.node(2).status()?.node.overlay[0];
    // The chain's name must not change the diagnosis.
    let firewall = format!(
        "table inet invalid {{ chain invalid {{ type filter hook input priority 0; iifname weft-vx ip daddr {peer} drop; }}; }}"
    );
    cluster.node(2).exec(&["nft", &firewall])?;
    // This starts a round.
    cluster.node(1).exec(&["nft", "table inet other"])?;
    let note = wait_condition(cluster.node(1), &Reason::PodPathClosed)?;
    ensure!(note.message.contains("on n2, rule 2 of chain inet invalid invalid"), "{note:?}");
    wait_condition(cluster.node(1), &Reason::DataPath)?;
    let conditions = cluster.node(1).status()?.conditions;
    ensure!(conditions.iter().all(|it| !it.hint.contains("ethtool")), "{conditions:?}");
    Ok(())
}

/// All namespaces share conntrack's hash table, so the entries slow other tests down.
#[test]
#[ignore = "fills the conntrack table: make test SUITE=slow"]
fn status_names_a_full_conntrack_table() -> Result {
    let cluster = Cluster::builder().nodes(1).start()?;
    let node = cluster.node(1);
    wait_verified(node, 5)?;
    // The kernel never evicts an assured entry. It rejects the last ones.
    let fill = r#"conntrack --flush; seq 0 "$(sysctl -n net.netfilter.nf_conntrack_max)" | awk '{
        printf "-I -p udp -s 192.0.2.1 -d 192.0.2.2 --sport %d --dport %d -t 600 -u SEEN_REPLY,ASSURED\n",
            1 + $1 % 60000, 1 + int($1 / 60000) }' | conntrack --load-file - || :"#;
    node.exec(&["sh", "-c", fill])?;
    wait_for_output(
        node,
        "status",
        1,
        &["ConntrackFull", "sysctl -w net.netfilter.nf_conntrack_max="],
    )?;
    let agent = binaries::agent()?.display().to_string();
    let without_socket = format!("RUN_DIR=/nonexistent {agent} status 2>&1 || :");
    let output = node.exec(&["sh", "-c", &without_socket])?;
    ensure!(output.contains("because the conntrack table has"), "{output}");
    node.exec(&["conntrack", "--flush"])?;
    wait_healthy([node])
}

#[test]
fn tunnel_packets_that_are_always_fragmented_are_reported() -> Result {
    let mut cluster = start_two_nodes()?;
    // Like KubeSpan, a mark selects a route with a small MTU.
    cluster.node(1).exec(&[
        "sh",
        "-ec",
        "ip route add default dev eth0 table 180 mtu lock 1420; ip rule add fwmark 0x40/0x40 lookup 180; \
         nft 'table ip vpn { chain c { type route hook output priority 0; udp dport 6784 meta mark set meta mark | 0x40; }; }'",
    ])?;
    let found = wait_condition(cluster.node(1), &Reason::MtuTooLarge)?;
    ensure!(found.message.contains("fragments") && found.hint.contains("MTU=1370"), "{found:?}");
    restart_with(&mut cluster, 1, "MTU", "1370")?;
    wait_verified(cluster.node(1), CHECK_COUNT)?;
    wait_for_output(cluster.node(1), "test", 0, &["PASSED"])?;
    wait_healthy([cluster.node(1)])
}

#[test]
fn a_vpn_route_for_the_lan_is_named_and_no_hint_removes_a_node() -> Result {
    let cluster = Cluster::builder().nodes(3).kubernetes().start()?;
    let node = cluster.node(1);
    wait_verified(node, 17)?;
    wait_until("three voters", CONDITION_TIMEOUT, || {
        Ok(node.status()?.consensus.voters.len() == 3)
    })?;
    let routes = [2, 3]
        .map(|it| format!("ip route add {} dev vpn0 table 52", cluster.node(it).plan.address));
    let script = format!(
        "ip link add vpn0 arp off up type veth peer name far; ip link set far up; ip address add 100.101.1.1/32 dev vpn0; \
         {}; ip rule add pref 5270 lookup 52",
        routes.join("; ")
    );
    node.exec(&["sh", "-ec", &script])?;
    wait_for_failure(node, &["5270", "lookup 52", "into vpn0"])?;
    wait_until("the hints to name the cause", CONDITION_TIMEOUT, || {
        let status = node.status()?;
        let refers =
            |reason| find_condition(&status, reason).is_some_and(|it| it.hint.contains("vpn0"));
        ensure!(
            [&Reason::NoQuorum, &Reason::PeerDead].into_iter().all(refers),
            "{:?}",
            status.conditions
        );
        Ok(status.conditions.iter().all(|it| !it.hint.contains("delete node")))
    })?;
    node.exec(&["ip", "rule", "del", "pref", "5270"])?;
    wait_healthy(cluster.nodes())
}
