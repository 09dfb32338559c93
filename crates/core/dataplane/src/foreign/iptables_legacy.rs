//! Reads iptables-legacy tables, and checks whether their FORWARD chain drops pod traffic.
//!
//! These tables are not part of nftables. They are read with `getsockopt`, as the `iptables-legacy`
//! binary does, in the network namespace of the calling thread.
#![allow(unsafe_code, reason = "getsockopt with structures that no crate defines")]

use std::os::fd::{AsRawFd, OwnedFd};

use ipnet::IpNet;
use nix::libc;
use nix::sys::socket::{AddressFamily, SockFlag, SockType, socket};
use weft_nftables::read::legacy::{BUILTIN_CHAINS, LegacyTable};
use weft_proto::Family;
use weft_proto::api::{Condition, Reason};

use super::accept_rules::IPTABLES_CHAIN;
use super::docker::{self, Bridges, OutputRule};
use super::pod_access::Ruleset;
use crate::desired::condition;
use weft_netlink::codec::u32_at;
use weft_netlink::uapi::{IPT_SO_GET_ENTRIES, IPT_SO_GET_INFO};

/// Size of `struct ipt_getinfo`: name, valid hooks, offsets per hook, entry count and table size.
const GETINFO_LEN: usize = 84;
const VALID_HOOKS_OFFSET: usize = 32;
const HOOK_ENTRIES_OFFSET: usize = 36;
const TABLE_SIZE_OFFSET: usize = 80;
/// Size of `struct ipt_get_entries` before the entries.
const GET_ENTRIES_HEADER_LEN: usize = 40;
/// Maximum size of an iptables-legacy table that is read. Larger tables are not a few hand-written
/// rules.
const MAX_TABLE_BYTES: usize = 64 << 20;

/// Returns a condition for each family whose FORWARD chain drops pod traffic, or lacks the guards for
/// Docker's bridges.
pub(crate) fn conditions(ranges: &[IpNet], host: &docker::Host) -> Vec<Condition> {
    let check = |family| {
        let ranges: Vec<IpNet> =
            ranges.iter().copied().filter(|range| Family::of_net(range) == family).collect();
        if ranges.is_empty() {
            return None;
        }
        let (table, tool) = (read_table(family, "filter")?, binary_name(family));
        let is_forwarding = |chain: &str| !["INPUT", "OUTPUT"].contains(&chain);
        let rules = table.rules().filter(|rule| is_forwarding(&rule.chain));
        let output_rules: Vec<_> = rules.filter_map(|rule| OutputRule::of(&rule)).collect();
        let mut bridges = Bridges::find(&output_rules);
        bridges.restrict_to(host, family == Family::V4);
        let how = if table.has_policy_drop(IPTABLES_CHAIN) {
            "has policy DROP"
        } else if table
            .chain_rules(IPTABLES_CHAIN)
            .last()
            .is_some_and(|rule| rule.drops_everything())
        {
            "ends with a drop"
        } else {
            return bridges.unguarded_condition(tool);
        };
        (!connects_pods(&table, ranges)).then(|| {
            let message = format!(
                "{tool}'s FORWARD chain {how}, and has no rule that accepts all traffic between \
                 pods; weft's own accept rules cannot override it"
            );
            condition(Reason::ForwardDrop, message, &format!("`{}`", bridges.accept_commands(tool)))
        })
    };
    Family::ALL.into_iter().filter_map(check).collect()
}

/// Returns whether the rules of FORWARD accept new connections between all pods in `ranges`.
pub fn connects_pods(table: &LegacyTable, ranges: Vec<IpNet>) -> bool {
    let mut ruleset = Ruleset::new(ranges);
    table.rules().for_each(|rule| ruleset.push(rule));
    ruleset.evaluate(IPTABLES_CHAIN).connects_pods
}

/// Returns the name of the iptables-legacy binary for a family.
pub fn binary_name(family: Family) -> &'static str {
    match family {
        Family::V4 => "iptables-legacy",
        Family::V6 => "ip6tables-legacy",
    }
}

/// Returns the names of the chains in a table.
pub fn chain_names(family: Family, table: &str) -> Vec<String> {
    read_table(family, table).map_or_default(LegacyTable::into_chain_names)
}

/// Reads a table, if it is in use.
pub(crate) fn read_table(family: Family, name: &str) -> Option<LegacyTable> {
    // Querying a table that is not in use would load it.
    let file = match family {
        Family::V4 => "ip_tables_names",
        Family::V6 => "ip6_tables_names",
    };
    let names = std::fs::read_to_string(format!("/proc/thread-self/net/{file}")).ok()?;
    if !names.lines().any(|known| known == name) {
        return None;
    }
    query_table(family, name).unwrap_or_else(|error| {
        tracing::debug!(%error, "failed to read table {name} of {}", binary_name(family));
        None
    })
}

fn query_table(family: Family, name: &str) -> std::io::Result<Option<LegacyTable>> {
    // A raw socket, which `iptables-legacy` uses, would need `CAP_NET_RAW`.
    let (domain, level) = match family {
        Family::V4 => (AddressFamily::Inet, libc::IPPROTO_IP),
        Family::V6 => (AddressFamily::Inet6, libc::IPPROTO_IPV6),
    };
    let socket = socket(domain, SockType::Datagram, SockFlag::SOCK_CLOEXEC, None)?;
    let mut info = vec![0_u8; GETINFO_LEN];
    info[..name.len()].copy_from_slice(name.as_bytes());
    get_option(&socket, level, IPT_SO_GET_INFO, &mut info)?;
    let field = |offset| u32_at(&info, offset).unwrap_or_default() as usize;
    let hooks = BUILTIN_CHAINS.into_iter().enumerate();
    let valid = hooks.filter(|(hook, _)| field(VALID_HOOKS_OFFSET) & (1 << hook) != 0);
    let builtin: Vec<_> =
        valid.map(|(hook, chain)| (field(HOOK_ENTRIES_OFFSET + 4 * hook), chain)).collect();
    let size = field(TABLE_SIZE_OFFSET);
    if size > MAX_TABLE_BYTES {
        return Ok(None);
    }
    let mut entries = vec![0_u8; GET_ENTRIES_HEADER_LEN + size];
    entries[..name.len()].copy_from_slice(name.as_bytes());
    entries[32..36].copy_from_slice(&info[TABLE_SIZE_OFFSET..]);
    get_option(&socket, level, IPT_SO_GET_ENTRIES, &mut entries)?;
    Ok(Some(LegacyTable::new(family, entries.split_off(GET_ENTRIES_HEADER_LEN), &builtin)))
}

fn get_option(
    socket: &OwnedFd,
    level: libc::c_int,
    option: libc::c_int,
    buffer: &mut [u8],
) -> std::io::Result<()> {
    let mut len = libc::socklen_t::try_from(buffer.len()).unwrap_or(0);
    // SAFETY: the kernel writes at most `len` bytes, which is the length of the buffer.
    let ret = unsafe {
        libc::getsockopt(
            socket.as_raw_fd(),
            level,
            option,
            buffer.as_mut_ptr().cast(),
            &raw mut len,
        )
    };
    if ret == 0 { Ok(()) } else { Err(std::io::Error::last_os_error()) }
}

#[cfg(test)]
mod tests {
    use weft_netlink::socket::NetlinkSocket;
    use weft_netlink::uapi::NETLINK_NETFILTER;
    use weft_nftables::read::{Scope, for_each_rule};
    use weft_testkit::Ns;

    use super::*;

    /// Rules in iptables' syntax, and their decoded form.
    const RULES: [(&str, &str); 12] = [
        ("-i weft+ ! -o eth0 -j other", "iifname \"weft*\" oifname != \"eth0\" jump other"),
        ("! -i weft -g other", "iifname != \"weft\" goto other"),
        ("! -p udp", "meta l4proto != udp"),
        ("-p tcp --dport 80 -j REJECT", "tcp dport 80 reject"),
        ("-p udp ! --sport 5:9 -j RETURN", "udp sport != 5-9 return"),
        ("-p tcp -m multiport --dports 1,5:9,20 -j DROP", "tcp dport { 1, 5-9, 20 } drop"),
        ("-m conntrack ! --ctstate NEW,DNAT -j DROP", "ct state != new,dnat drop"),
        ("-m state --state RELATED,UNTRACKED -j ACCEPT", "ct state related,untracked accept"),
        ("-m conntrack --ctstate NEW --ctproto 6 -j DROP", "xt match \"conntrack\" drop"),
        ("-m mark ! --mark 4/6 -j DROP", "meta mark & 0x6 != 0x4 drop"),
        ("-m addrtype ! --dst-type LOCAL -j DROP", "fib daddr type != local drop"),
        ("-m comment --comment why -j MARK --set-mark 1", "xt target \"MARK\" comment \"why\""),
    ];

    #[test]
    #[cfg_attr(debug_assertions, ignore = "needs root")]
    fn both_variants_of_iptables_decode_to_the_same_rules() {
        let ns = Ns::new("decode");
        for (family, addresses) in [
            (
                Family::V4,
                ("-s 10.32.0.0/12 ! -d 10.0.0.0/8", "ip saddr 10.32.0.0/12 ip daddr != 10.0.0.0/8"),
            ),
            (Family::V6, ("! -s fd00::/32 -d fd00::2", "ip6 saddr != fd00::/32 ip6 daddr fd00::2")),
        ] {
            let (rules, expected): (Vec<_>, Vec<_>) = RULES.into_iter().chain([addresses]).unzip();
            for tool in
                [binary_name(family).to_owned(), binary_name(family).replace("legacy", "nft")]
            {
                let append = format!(" && {tool} -w -A FORWARD ");
                ns.sh(&format!("{tool} -w -N other{append}{}", rules.join(&append)));
            }
            let table = ns.run(|| read_table(family, "filter")).unwrap();
            assert_eq!(table.rules().map(|rule| rule.to_string()).collect::<Vec<_>>(), expected);
            let mut from_nft = Vec::new();
            let mut socket = ns.run(|| NetlinkSocket::open(NETLINK_NETFILTER)).unwrap();
            for_each_rule(&mut socket, Scope::table(family.af_number(), "filter"), |rule| {
                from_nft.push(
                    rule.to_string()
                        .replace("counter packets 0", "")
                        .replace("  ", " ")
                        .trim()
                        .to_owned(),
                );
            })
            .unwrap();
            assert_eq!(from_nft, expected);
        }
    }
}
