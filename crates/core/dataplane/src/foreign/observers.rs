//! Detects other software that needs to see pod packets: packet captures, NFQUEUE readers, and
//! rules that mention a pod.

use std::collections::BTreeSet;
use std::net::IpAddr;

use weft_netlink::socket::{NetlinkError, NetlinkSocket};
use weft_netlink::uapi::*;
use weft_nftables::layout::signals::{DNS_QUEUE, POLICY_QUEUE};
use weft_nftables::layout::tables::NFT_TABLE;
use weft_nftables::read::{ParsedRule, Scope, for_each_chain, for_each_rule, list_tables};
use weft_proto::Family;
use weft_proto::names::is_host_ifname;

use super::iptables_legacy;

/// Returns the ifindexes of the selected devices that have a capture of all protocols. A capture on
/// "any" is not included, because it still sees each packet once: on the sending pod's veth, or
/// encapsulated on the uplink.
pub(crate) fn captured_devices(is_selected: impl Fn(u32) -> bool) -> BTreeSet<u32> {
    let read = |name| std::fs::read_to_string(format!("/proc/thread-self/net/{name}"));
    let mut sockets = parse_packet_sockets(&read("packet").unwrap_or_default());
    // The canary always has such a socket, and `dev_mcast` has several lines for each pod.
    sockets.retain(|index| is_selected(*index));
    if !sockets.is_empty() {
        remove_lldp_sockets(&mut sockets, &read("dev_mcast").unwrap_or_default());
    }
    BTreeSet::from_iter(sockets)
}

/// Removes one socket for each device on which lldpd runs. Its sockets look like captures, but have a filter
/// for LLDP. It also adds LLDP's multicast address to the device itself, which `tcpdump` never does.
fn remove_lldp_sockets(sockets: &mut Vec<u32>, multicast_addresses: &str) {
    const LLDP_ADDRESS_HEX: &str = "0180c200000e";
    for line in multicast_addresses.lines() {
        // The columns are the ifindex, the name, the number of users, the flag of `SIOCADDMULTI` and the address.
        if let [index, _, _, "1", LLDP_ADDRESS_HEX] = Vec::from_iter(line.split_whitespace())[..]
            && let Some(at) = sockets.iter().position(|device| index.parse() == Ok(*device))
        {
            sockets.swap_remove(at);
        }
    }
}

/// Returns the ifindex of each packet socket that receives all protocols of one device.
fn parse_packet_sockets(sockets: &str) -> Vec<u32> {
    const ETH_P_ALL_HEX: &str = "0003";
    let device = |line: &str| {
        let mut columns = line.split_whitespace().skip(3);
        (columns.next()? == ETH_P_ALL_HEX).then(|| columns.next()?.parse().ok())?
    };
    sockets.lines().filter_map(device).filter(|index| *index != 0).collect()
}

/// Returns whether a program, such as Suricata, reads from an NFQUEUE. Which packets it gets is
/// unknown.
pub(crate) fn has_nfqueue_reader(own_queue: Option<u16>) -> bool {
    let is_foreign = |line: &str| {
        let number = line.split_whitespace().next().and_then(|it| it.parse().ok());
        ![own_queue, Some(DNS_QUEUE), Some(POLICY_QUEUE)].contains(&number)
    };
    std::fs::read_to_string("/proc/thread-self/net/netfilter/nfnetlink_queue")
        .is_ok_and(|all| all.lines().any(is_foreign))
}

/// The single addresses and host-side pod veths that rules of other software mention.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct RuleReferences {
    pub addresses: BTreeSet<IpAddr>,
    pub devices: BTreeSet<String>,
}

impl RuleReferences {
    pub(crate) fn read(nft: &mut NetlinkSocket) -> Result<Self, NetlinkError> {
        let mut refs = Self::default();
        let tables = list_observed_tables(nft)?;
        for (family, table) in &tables {
            for_each_rule(nft, Scope::table(*family, table), |rule| refs.add_rule(&rule))?;
        }
        if tables.iter().any(|(family, _)| *family == NFPROTO_NETDEV) {
            for_each_chain(nft, NFPROTO_NETDEV, |chain| {
                if let Some(base) = chain.base.filter(|_| may_observe(&chain.table)) {
                    refs.add_devices(base.devices.iter());
                }
            })?;
        }
        for family in Family::ALL {
            for name in ["raw", "mangle", "filter"] {
                let Some(table) = iptables_legacy::read_table(family, name) else { continue };
                table.rules().for_each(|rule| refs.add_rule(&rule));
            }
        }
        Ok(refs)
    }

    /// Unknown conditions mention nothing, so a pod that is only in a set is not found.
    fn add_rule(&mut self, rule: &ParsedRule) {
        let hosts = rule.networks().filter(|net| net.prefix_len() == net.max_prefix_len());
        self.addresses.extend(hosts.map(|net| net.addr()));
        self.add_devices(rule.interfaces().map(|interface| &interface.name));
    }

    fn add_devices<'a>(&mut self, names: impl Iterator<Item = &'a String>) {
        self.devices.extend(names.filter(|name| is_host_ifname(name)).cloned());
    }
}

/// Returns the family and the name of the tables that [`may_observe`] accepts.
pub(super) fn list_observed_tables(
    nft: &mut NetlinkSocket,
) -> Result<Vec<(u8, String)>, NetlinkError> {
    Ok(list_tables(nft)?.into_iter().filter(|(_, table)| may_observe(table)).collect())
}

/// Returns whether a table's rules should be scanned for mentions of pods. Excludes weft's own
/// tables and those for Services, which are large, mention every pod, and only need the first
/// packet of a connection.
pub(super) fn may_observe(table: &str) -> bool {
    !table.starts_with(NFT_TABLE) && !["nat", "kube-proxy"].contains(&table)
}

#[cfg(test)]
mod tests {
    use weft_proto::names::host_ifname;
    use weft_testkit::Ns;

    use super::*;

    #[test]
    fn only_captures_of_all_packets_at_one_device_count() {
        let sockets = "sk       RefCnt Type Proto  Iface R Rmem   User   Inode
            0000000000000000 3      3    0003   7     1 0      0      101
            0000000000000000 3      2    0003   0     1 0      0      102
            0000000000000000 3      3    88cc   9     1 0      0      103";
        assert_eq!(parse_packet_sockets(sockets), [7]);
    }

    #[test]
    fn lldpd_is_no_capture_and_hides_none() {
        let addresses = "7    wefta  1     1     0180c200000e
                         8    weftb  1     1     0180c200000e
                         9    weftc  1     0     0180c200000e
                         9    weftc  1     1     01005e000001";
        let mut sockets = vec![7, 8, 8, 9];
        remove_lldp_sockets(&mut sockets, addresses);
        assert_eq!(BTreeSet::from_iter(sockets), [8, 9].into());
    }

    #[test]
    #[cfg_attr(debug_assertions, ignore = "needs root")]
    fn pods_are_found_in_all_rules_except_those_for_services() {
        let ns = Ns::new("named");
        let [a, b, c] = ["a", "b", "c"].map(|id| host_ifname(id, "eth0"));
        ns.sh(&format!(
            "ip link add {c} type veth peer name far && nft -f - <<'END' &&
             table inet count {{ chain c {{
                 ip saddr 10.32.0.2 counter; ip6 daddr fd00::2 counter; oifname {a} counter
                 ip saddr 10.32.0.0/12 accept; ip saddr 10.33.0.0/16 accept; meta mark 0x0a200009 accept
             }}; }}
             table netdev early {{ chain c {{ type filter hook ingress device {c} priority 0; }}; }}
             table ip nat {{ chain c {{ ip saddr 10.32.0.3 counter; }}; }}\nEND
             iptables-legacy -A FORWARD -d 10.32.0.4 -i {b} && iptables-legacy -A FORWARD -s 10.32.0.0/12"
        ));
        let refs = ns.run(|| {
            RuleReferences::read(&mut NetlinkSocket::open(NETLINK_NETFILTER).unwrap()).unwrap()
        });
        let addresses = ["10.32.0.2", "10.32.0.4", "fd00::2"].map(|ip| ip.parse().unwrap());
        assert_eq!(refs, RuleReferences { addresses: addresses.into(), devices: [a, b, c].into() });
    }
}
