//! Hosts route by packet marks and connection marks, copy them and overwrite them. The fast path must
//! neither disturb those rules nor depend on marks itself.

use std::net::SocketAddr;
use std::ops::RangeInclusive;

use anyhow::{Context, ensure};
use weft_tests::{Cluster, Node, Result, WAIT_TIMEOUT, wait_until};

use super::tracking::conntrack_timeout_secs;
use super::{
    PORT, dial, echo, install_proxy_rules, reset_on_close, slow_path_packets, start_echo_server,
    wait_new_connection_fast, wait_programs,
};

#[derive(Debug, Clone, Copy)]
pub(super) enum Tool {
    Nftables,
    IptablesNft,
    IptablesLegacy,
}

/// Mark rules that other software may install. None of them harms a connection on the slow path.
#[derive(Debug, Clone, Copy)]
pub(super) enum MarkRules {
    /// Copies the connection mark to the packet, for [`route_by_marks`].
    Restore,
    SaveAndRestore,
    ClearConnectionMark,
    DropMarkedPackets,
    SetConnectionMark,
    SetPacketMark,
}

impl Tool {
    pub(super) const ALL: [Self; 3] = [Self::Nftables, Self::IptablesNft, Self::IptablesLegacy];
}

impl MarkRules {
    /// All variants. The first four leave the pods' connections unmarked.
    pub(super) const ALL: [Self; 6] = [
        Self::Restore,
        Self::SaveAndRestore,
        Self::ClearConnectionMark,
        Self::DropMarkedPackets,
        Self::SetConnectionMark,
        Self::SetPacketMark,
    ];

    /// Returns the chain of each rule, and the rule for nftables and for iptables.
    fn rules(self) -> Vec<[&'static str; 3]> {
        let restore = ["PREROUTING", "meta mark set ct mark", "-j CONNMARK --restore-mark"];
        let postrouting = |nft, iptables| ["POSTROUTING", nft, iptables];
        match self {
            Self::Restore => vec![restore],
            Self::SaveAndRestore => {
                vec![restore, postrouting("ct mark set meta mark", "-j CONNMARK --save-mark")]
            }
            Self::ClearConnectionMark => {
                vec![postrouting("ct mark set 0", "-j CONNMARK --set-mark 0")]
            }
            Self::DropMarkedPackets => {
                vec![postrouting("meta mark & 0x80 != 0 drop", "-m mark --mark 0x80/0x80 -j DROP")]
            }
            Self::SetConnectionMark => {
                vec![postrouting("ct mark set 16", "-j CONNMARK --set-mark 16")]
            }
            Self::SetPacketMark => vec![postrouting("meta mark set 16", "-j MARK --set-mark 16")],
        }
    }

    /// Replaces the rules that `tool` has on `node` with these, for connections to `ports`.
    pub(super) fn install(self, node: &Node, tool: Tool, ports: &RangeInclusive<u16>) -> Result {
        let (first, last) = (ports.start(), ports.end());
        let mut nft = "table inet marks; delete table inet marks; table inet marks {
            chain PREROUTING { type filter hook prerouting priority mangle; }
            chain POSTROUTING { type filter hook postrouting priority mangle; }
        }\n"
        .to_owned();
        let mut iptables = "*mangle\n".to_owned();
        for [chain, nft_rule, iptables_rule] in self.rules() {
            for (protocol, port) in
                [("tcp", "sport"), ("tcp", "dport"), ("udp", "sport"), ("udp", "dport")]
            {
                nft += &format!(
                    "add rule inet marks {chain} {protocol} {port} {first}-{last} {nft_rule}\n"
                );
                iptables +=
                    &format!("-A {chain} -p {protocol} --{port} {first}:{last} {iptables_rule}\n");
            }
        }
        let variant = match tool {
            Tool::Nftables => return node.exec(&["nft", &nft]).map(drop),
            Tool::IptablesNft => "nft",
            Tool::IptablesLegacy => "legacy",
        };
        for program in ["iptables", "ip6tables"] {
            let script = format!("{program}-{variant}-restore -w <<END\n{iptables}COMMIT\nEND");
            node.exec(&["sh", "-c", &script])?;
        }
        Ok(())
    }
}

/// Routes packets with the mark bit 0x80 away from the pods, as a host with a second uplink does.
pub(super) fn route_by_marks(node: &Node) -> Result {
    for family in ["-4", "-6"] {
        node.exec(&["ip", family, "route", "add", "blackhole", "default", "table", "100"])?;
        node.exec(&["ip", family, "rule", "add", "fwmark", "0x80/0x80", "lookup", "100"])?;
    }
    Ok(())
}

#[test]
fn busy_connections_work_where_the_host_routes_by_copies_or_overwrites_marks() -> Result {
    for tool in Tool::ALL {
        let cluster = Cluster::builder().nodes(2).start()?;
        let (node, pods) = (cluster.node(1), cluster.add_pods(1)?);
        cluster.assert_reachable(&pods)?;
        install_proxy_rules(node, pods[1].address())?;
        route_by_marks(node)?;
        start_echo_server(&pods[1])?;
        for mark_rules in &MarkRules::ALL[..4] {
            mark_rules.install(node, tool, &(PORT..=PORT + 1))?;
            wait_new_connection_fast(node, &pods[0], SocketAddr::new(pods[1].address(), PORT))
                .with_context(|| format!("{mark_rules:?} with {tool:?}"))?;
        }
    }
    Ok(())
}

#[test]
fn marked_traffic_stays_on_the_slow_path() -> Result {
    let cluster = Cluster::builder().nodes(1).start()?;
    let (node, pods) = (cluster.node(1), cluster.add_pods(2)?);
    let server = SocketAddr::new(pods[1].address(), PORT);
    install_proxy_rules(node, server.ip())?;
    start_echo_server(&pods[1])?;
    wait_new_connection_fast(node, &pods[0], server)?;
    for mark_rules in [MarkRules::SetPacketMark, MarkRules::SetConnectionMark] {
        mark_rules.install(node, Tool::Nftables, &(PORT..=PORT + 1))?;
        // Use a new source port each time: a connection that reuses a conntrack entry takes the
        // slow path anyway.
        let mut stream = pods[0].netns().run(|| std::net::TcpStream::connect(server))??;
        let before = slow_path_packets(node)?;
        (0..10).try_for_each(|_| echo(&mut stream, 200))?;
        let packets = slow_path_packets(node)? - before;
        ensure!(packets >= 4000, "{mark_rules:?} has seen {packets} of 4000 packets");
    }
    Ok(())
}

#[test]
fn an_idle_connection_is_kept_where_the_host_clears_connection_marks() -> Result {
    let cluster = Cluster::builder().nodes(1).start()?;
    let (node, pods) = (cluster.node(1), cluster.add_pods(2)?);
    node.exec(&["sysctl", "-w", "net.netfilter.nf_conntrack_tcp_timeout_unacknowledged=30"])?;
    install_proxy_rules(node, pods[1].address())?;
    MarkRules::ClearConnectionMark.install(node, Tool::Nftables, &(PORT..=PORT + 1))?;
    wait_programs(node)?;
    start_echo_server(&pods[1])?;
    let mut stream = dial(&pods[0], SocketAddr::new(pods[1].address(), PORT))?;
    super::wait_bypassing(node, &mut stream)?;
    wait_until("the timeout of an established connection", WAIT_TIMEOUT, || {
        Ok(conntrack_timeout_secs(node)? > Some(3600))
    })?;
    reset_on_close(&stream)
}
