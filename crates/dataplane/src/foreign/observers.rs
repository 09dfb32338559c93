//! Other programs that want to see pods' packets: captures, queues, and rules that name a pod.

use std::collections::BTreeSet;
use std::net::IpAddr;

use weft_netlink::codec::{Writer, attr, attrs, be32, ip, text};
use weft_netlink::nft::batch::{GETCHAIN, GETRULE, GETTABLE, gone_is_empty, header};
use weft_netlink::socket::{Refused, Requests};
use weft_proto::Family;
use weft_proto::names::{NFT_TABLE, is_host_ifname};

use super::forward_chains::{compared, expressions};
use super::iptables_legacy;

/// The devices at which all packets are captured. One at "any" is not among them: it sees each packet
/// where it comes in, before the fast path does.
pub(crate) fn captures() -> BTreeSet<u32> {
    captures_in(&std::fs::read_to_string("/proc/thread-self/net/packet").unwrap_or_default())
}

fn captures_in(sockets: &str) -> BTreeSet<u32> {
    const ALL_PROTOCOLS: &str = "0003";
    let device = |line: &str| {
        let mut columns = line.split_whitespace().skip(3);
        (columns.next()? == ALL_PROTOCOLS).then(|| columns.next()?.parse().ok())?
    };
    sockets.lines().filter_map(device).filter(|index| *index != 0).collect()
}

/// A program takes packets from a queue of netfilter, as Suricata does. Which ones is not known.
pub(crate) fn has_queue() -> bool {
    std::fs::read("/proc/thread-self/net/netfilter/nfnetlink_queue")
        .is_ok_and(|all| !all.is_empty())
}

/// Single addresses, and host ends of pods, that rules of others name.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Named {
    pub addresses: BTreeSet<IpAddr>,
    pub devices: BTreeSet<String>,
}

impl Named {
    pub(crate) fn read(nft: &mut Requests) -> Result<Self, Refused> {
        const NETDEV: u8 = 5;
        let (mut named, mut tables) = (Self::default(), Vec::new());
        nft.dump(
            GETTABLE,
            |w| header(w, 0, 0),
            |_, payload| {
                let table = table_of(payload).filter(|table| may_observe(table));
                tables.extend(payload.first().copied().zip(table));
            },
        )?;
        for (family, table) in &tables {
            let ask = |w: &mut Writer| {
                header(w, *family, 0);
                w.attr_str(1, table);
            };
            gone_is_empty(nft.dump(GETRULE, ask, |_, payload| {
                named.add_rule(payload.get(4..).and_then(|body| attr(body, 4)).unwrap_or_default());
            }))?;
        }
        if tables.iter().any(|(family, _)| *family == NETDEV) {
            nft.dump(
                GETCHAIN,
                |w| header(w, NETDEV, 0),
                |_, payload| {
                    if table_of(payload).is_some_and(|table| may_observe(&table)) {
                        named.add_hook(
                            payload.get(4..).and_then(|body| attr(body, 4)).unwrap_or_default(),
                        );
                    }
                },
            )?;
        }
        for family in Family::ALL {
            for table in ["raw", "mangle", "filter"] {
                let Some((_, all)) = iptables_legacy::table(family, table) else { continue };
                named.addresses.extend(iptables_legacy::hosts(&all, family));
                iptables_legacy::devices(&all, family).for_each(|name| named.add_device(name));
            }
        }
        Ok(named)
    }

    fn add_rule(&mut self, rule: &[u8]) {
        const NETWORK_HEADER: u32 = 1;
        // Marks and counters are compared, too.
        let mut is_address = false;
        for (name, data) in expressions(rule) {
            match name.as_str() {
                "cmp" if is_address => self.addresses.extend(ip(compared(data))),
                "cmp" => self.add_device(compared(data)),
                _ => {
                    is_address =
                        name == "payload" && attr(data, 2).and_then(be32) == Some(NETWORK_HEADER);
                }
            }
        }
    }

    /// The device of a chain, or its list of them.
    fn add_hook(&mut self, hook: &[u8]) {
        let listed = attrs(attr(hook, 4).unwrap_or_default()).map(|(_, name)| name);
        listed.chain(attr(hook, 3)).for_each(|name| self.add_device(name));
    }

    fn add_device(&mut self, name: &[u8]) {
        self.devices.extend(Some(text(name)).filter(|name| is_host_ifname(name)));
    }
}

fn table_of(payload: &[u8]) -> Option<String> {
    attr(payload.get(4..)?, 1).map(text)
}

/// Not ours; nor those of services, which are long, name every pod, and want only first packets.
fn may_observe(table: &str) -> bool {
    !table.starts_with(NFT_TABLE) && !["nat", "kube-proxy"].contains(&table)
}

#[cfg(test)]
mod tests {
    use netlink_sys::protocols::NETLINK_NETFILTER;
    use weft_proto::names::host_ifname;
    use weft_testkit::Ns;

    use super::*;

    #[test]
    fn only_captures_of_all_packets_at_one_device_count() {
        let sockets = "sk       RefCnt Type Proto  Iface R Rmem   User   Inode
            0000000000000000 3      3    0003   7     1 0      0      101
            0000000000000000 3      2    0003   0     1 0      0      102
            0000000000000000 3      3    88cc   9     1 0      0      103";
        assert_eq!(captures_in(sockets), [7].into());
    }

    #[test]
    fn pods_are_found_in_rules_of_every_kind_but_not_in_those_of_services() {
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
        let named =
            ns.run(|| Named::read(&mut Requests::open(NETLINK_NETFILTER).unwrap()).unwrap());
        let addresses = ["10.32.0.2", "10.32.0.4", "fd00::2"].map(|ip| ip.parse().unwrap());
        assert_eq!(named, Named { addresses: addresses.into(), devices: [a, b, c].into() });
    }
}
