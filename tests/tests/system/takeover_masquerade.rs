//! A takeover keeps the masquerading behavior of the previous CNI plugin.

use std::fs;
use std::net::{IpAddr, UdpSocket};

use anyhow::ensure;
use weft_lab::cni_cache::CACHE_DIR_NAME;
use weft_lab::netns::Netns;
use weft_tests::previous_cni::PreviousCni;
use weft_tests::{Cluster, Node, Result, WAIT_TIMEOUT, wait_until};

use crate::takeover_obstacles::{finish, notes, set_env, take_over, undo, unmigrated_node};

const SERVERS: [&str; 2] = ["198.51.100.1", "203.0.113.1"];

/// kube-proxy masquerades only marked packets.
const KUBE_PROXY_RULES: &str = "-N KUBE-POSTROUTING
    -A POSTROUTING -m comment --comment kubernetes -j KUBE-POSTROUTING
    -A KUBE-POSTROUTING -m mark ! --mark 0x4000/0x4000 -j RETURN
    -A KUBE-POSTROUTING -j MARK --xor-mark 0x4000
    -A KUBE-POSTROUTING -j MASQUERADE
    -A POSTROUTING -s 172.17.0.0/16 ! -o docker0 -j MASQUERADE";
const FLANNEL_RULES: &str = "-N FLANNEL-POSTRTG
    -A POSTROUTING -j FLANNEL-POSTRTG
    -A FLANNEL-POSTRTG -m mark --mark 0x4000/0x4000 -j RETURN
    -A FLANNEL-POSTRTG -s 10.244.1.0/24 -d 10.244.0.0/16 -j RETURN
    -A FLANNEL-POSTRTG -s 10.244.0.0/16 ! -d 224.0.0.0/4 -j MASQUERADE --random-fully
    -A FLANNEL-POSTRTG ! -s 10.244.0.0/16 -d 10.244.0.0/16 -j MASQUERADE";
const IP_MASQ_AGENT_RULES: &str = "-N IP-MASQ-AGENT
    -A POSTROUTING -m addrtype ! --dst-type LOCAL -j IP-MASQ-AGENT
    -A IP-MASQ-AGENT -d 10.0.0.0/8 -m comment --comment local -j RETURN
    -A IP-MASQ-AGENT -d 198.51.100.0/25 -j RETURN
    -A IP-MASQ-AGENT -j MASQUERADE";

/// Replaces the `nat` table with these iptables commands, one per line.
fn set_nat_rules(node: &Node, tool: &str, rules: &[&str]) -> Result {
    let lines = ["-F", "-X"].into_iter().chain(rules.iter().flat_map(|rules| rules.lines()));
    let commands: Vec<String> = lines.map(|line| format!("{tool} -w -t nat {line}")).collect();
    node.exec(&["sh", "-c", &commands.join(" && ")]).map(drop)
}

/// Puts the servers on the underlay, which routes the pod CIDR to node 1.
fn add_servers(cluster: &Cluster) -> Result {
    let addresses = SERVERS.map(|server| format!("addr add {server} dev lo\n")).concat();
    let node = cluster.node(1).plan.address;
    cluster
        .underlay()
        .ip(&format!("link set lo up\n{addresses}route add 10.244.0.0/16 via {node}\n"))
}

/// Returns for each server whether it sees the pod's own address.
fn servers_see_pod(cluster: &Cluster, pod: &Netns, address: IpAddr) -> Result<Vec<bool>> {
    let sees_pod = |server: &&str| {
        let server = cluster.underlay().run(|| UdpSocket::bind((*server, 0)))??;
        server.set_read_timeout(Some(WAIT_TIMEOUT))?;
        pod.run(|| UdpSocket::bind("0.0.0.0:0"))??.send_to(b"request", server.local_addr()?)?;
        Ok(server.recv_from(&mut [0; 16])?.1.ip() == address)
    };
    SERVERS.iter().map(sees_pod).collect()
}

fn servers_see_new_pod(cluster: &Cluster) -> Result<Vec<bool>> {
    let pod = cluster.node(1).add_pod()?;
    servers_see_pod(cluster, &pod.netns(), pod.address())
}

#[test]
fn pods_that_were_not_masqueraded_keep_their_address_until_the_variable_is_set() -> Result {
    let (mut cluster, old) = unmigrated_node(PreviousCni::Flannel)?;
    add_servers(&cluster)?;
    let note = notes(cluster.node(1))?;
    ensure!(note.contains("set MASQUERADE=off"), "{note}");
    take_over(&mut cluster)?;
    assert_eq!(servers_see_pod(&cluster, &old.pods[0].netns(), old.pods[0].address)?, [true; 2]);
    finish(&mut cluster)?;
    assert_eq!(servers_see_new_pod(&cluster)?, [true; 2]);
    set_env(&mut cluster, "MASQUERADE", "on");
    cluster.node_mut(1).restart()?;
    wait_until("masquerading", WAIT_TIMEOUT, || {
        Ok(servers_see_pod(&cluster, &old.pods[0].netns(), old.pods[0].address)? == [false; 2])
    })
    .map(drop)
}

#[test]
fn exceptions_of_ip_masq_agent_are_kept_and_undo_forgets_them() -> Result {
    let (mut cluster, old) = unmigrated_node(PreviousCni::Flannel)?;
    add_servers(&cluster)?;
    set_nat_rules(cluster.node(1), "iptables-nft", &[KUBE_PROXY_RULES, IP_MASQ_AGENT_RULES])?;
    let pod = &old.pods[0];
    assert_eq!(servers_see_pod(&cluster, &pod.netns(), pod.address)?, [true, false]);
    take_over(&mut cluster)?;
    set_nat_rules(cluster.node(1), "iptables-nft", &[])?;
    assert_eq!(servers_see_new_pod(&cluster)?, [true, false]);
    let stored = cluster.node(1).spec().state_dir().join("takeover-masquerade.json");
    ensure!(stored.exists());
    undo(&mut cluster)?;
    ensure!(!stored.exists());
    Ok(())
}

#[test]
fn iptables_nft_and_iptables_legacy_are_evaluated() -> Result {
    let (cluster, _old) = unmigrated_node(PreviousCni::Flannel)?;
    let node = cluster.node(1);
    let exemption = "-A POSTROUTING -s 10.244.0.0/16 -d 192.168.0.0/20 -j ACCEPT";
    let by_port = "-A POSTROUTING -p tcp --dport 5432 -j ACCEPT";
    let per_pod = "-N CNI-1
        -A POSTROUTING -s 10.244.1.10,10.244.1.11 -g CNI-1
        -A CNI-1 -d 10.244.1.0/24 -j ACCEPT
        -A CNI-1 ! -d 224.0.0.0/4 -j MASQUERADE";
    for tool in ["iptables-nft", "iptables-legacy"] {
        for (rules, expected) in [
            (&[KUBE_PROXY_RULES][..], "set MASQUERADE=off"),
            (&[KUBE_PROXY_RULES, FLANNEL_RULES], ""),
            (&[per_pod], ""),
            (
                &[KUBE_PROXY_RULES, IP_MASQ_AGENT_RULES],
                "set NO_MASQUERADE_CIDRS=10.0.0.0/8,198.51.100.0/25 ",
            ),
            (&[IP_MASQ_AGENT_RULES, FLANNEL_RULES], ""),
            (&[exemption, FLANNEL_RULES], "set NO_MASQUERADE_CIDRS=192.168.0.0/20 "),
            (&[by_port, FLANNEL_RULES], "by interface, port or IP set"),
        ] {
            set_nat_rules(node, tool, rules)?;
            let note = notes(node)?;
            let fits = note.contains(expected) && note.is_empty() == expected.is_empty();
            ensure!(fits, "{tool} {rules:?}: {note}");
        }
        set_nat_rules(node, tool, &[])?;
    }
    Ok(())
}

/// k3s masquerades IPv6 only with `--flannel-ipv6-masq`.
#[test]
fn families_are_evaluated_separately_in_nftables_and_iptables_legacy() -> Result {
    let (cluster, _old) = unmigrated_node(PreviousCni::FlannelDualStack)?;
    let node = cluster.node(1);
    let table = "table inet flannel { chain postrtg { type nat hook postrouting priority 100;
        meta mark 0x4000 return; ip saddr 10.244.0.0/16 ip daddr != 224.0.0.0/4 masquerade; }; }";
    node.exec(&["nft", table])?;
    let note = notes(node)?;
    ensure!(note.contains("set NO_MASQUERADE_CIDRS=::/0 "), "{note}");
    for tool in ["ip6tables-nft", "ip6tables-legacy"] {
        let rule = "-A POSTROUTING -s fd00:244::/48 ! -d 2001:db8::/33 -m comment --comment x -j MASQUERADE";
        set_nat_rules(node, tool, &[rule])?;
        let note = notes(node)?;
        ensure!(note.contains("set NO_MASQUERADE_CIDRS=2001:db8::/33 "), "{tool}: {note}");
        set_nat_rules(node, tool, &[])?;
    }
    Ok(())
}

/// flanneld removes its rules when it exits. The configuration that its plugin has cached shows
/// that flanneld did the masquerading.
#[test]
fn a_stopped_flannel_does_not_turn_masquerading_off() -> Result {
    let (mut cluster, _old) = unmigrated_node(PreviousCni::Flannel)?;
    let dir = cluster.node(1).spec().directory.join(CACHE_DIR_NAME).join("flannel");
    fs::create_dir_all(&dir)?;
    fs::write(dir.join("0123abcd"), r#"{"type": "bridge", "ipMasq": false}"#)?;
    assert_eq!(notes(cluster.node(1))?, "");
    // The host's own SNAT rule is deliberate, and weft must not preempt it.
    set_nat_rules(cluster.node(1), "iptables-nft", &["-A POSTROUTING -j SNAT --to 192.0.2.7"])?;
    ensure!(notes(cluster.node(1))?.contains("set MASQUERADE=off"));
    set_nat_rules(cluster.node(1), "iptables-nft", &[])?;
    set_env(&mut cluster, "MASQUERADE", "off");
    let note = notes(cluster.node(1))?;
    ensure!(note.contains("configured differently") && note.contains("MASQUERADE=on"), "{note}");
    Ok(())
}
