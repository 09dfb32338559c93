//! Reads iptables-legacy tables: whether the FORWARD chain drops pod traffic, and which addresses
//! and interfaces the rules mention.
//!
//! These tables are not part of nftables. They are read with `getsockopt`, as the `iptables-legacy`
//! binary does, in the network namespace of the calling thread.
#![allow(unsafe_code, reason = "getsockopt with structures that no crate defines")]

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::os::fd::{AsRawFd, OwnedFd};

use ipnet::IpNet;
use nix::libc;
use nix::sys::socket::{AddressFamily, SockFlag, SockType, socket};
use weft_proto::Family;
use weft_proto::api::{Condition, Reason};
use weft_proto::names::BRIDGE;

use super::accept_rules::IPTABLES_CHAIN;
use super::docker::{self, Bridges, OutputRule, Target};
use crate::desired::condition;
use weft_netlink::codec::{ip, text, u16_at, u32_at};
use weft_netlink::uapi::{
    IPT_INV_VIA_OUT, IPT_SO_GET_ENTRIES, IPT_SO_GET_INFO, NF_ACCEPT, NF_DROP, NF_INET_FORWARD,
};

/// Size of `struct ipt_getinfo`: name, valid hooks, offsets per hook, entry count and table size.
const GETINFO_LEN: usize = 84;
/// Size of `struct ipt_get_entries` before the entries.
const GET_ENTRIES_HEADER_LEN: usize = 40;
// The standard target stores a verdict as a negative number.
pub(crate) const STANDARD_ACCEPT: i32 = -NF_ACCEPT - 1;
const STANDARD_DROP: i32 = -NF_DROP - 1;
/// Size of `struct xt_entry_target` before its data.
const TARGET_HEADER_LEN: usize = 32;
/// Maximum size of an iptables-legacy table that is read. Larger tables are not a few hand-written
/// rules.
const MAX_TABLE_BYTES: usize = 64 << 20;

/// Returns a condition for each family whose FORWARD chain drops pod traffic, or lacks the guards for
/// Docker's bridges.
pub(crate) fn conditions(ranges: &[IpNet], host: &docker::Host) -> Vec<Condition> {
    let has_pods = |family: &Family| ranges.iter().any(|range| Family::of_net(range) == *family);
    let check = |family| {
        let (forward, table) = read_table(family, "filter")?;
        let tool = binary_name(family);
        let mut bridges = Bridges::find(&output_rules(&table, forward, family));
        bridges.restrict_to(host, family == Family::V4);
        if !has_policy_drop(&table, forward, family) {
            return bridges.unguarded_condition(tool);
        }
        drops_pod_traffic(&table, forward, family).then(|| {
            let message = format!(
                "{tool}'s FORWARD chain has policy DROP, and has no rule that accepts pod traffic; \
                 weft's own accept rules cannot override it"
            );
            condition(Reason::ForwardDrop, message, &format!("`{}`", bridges.accept_commands(tool)))
        })
    };
    Family::ALL.into_iter().filter(has_pods).filter_map(check).collect()
}

/// Returns the rules of FORWARD and of the user-defined chains that match one output interface by
/// its exact name.
fn output_rules(table: &[u8], (first, policy): ChainOffsets, family: Family) -> Vec<OutputRule> {
    // The offset of `invflags`, and the length of an entry without its matches and its target.
    let (inversions_at, bare_len) = match family {
        Family::V4 => (83, 112),
        Family::V6 => (132, 168),
    };
    let name_at = device_offsets(family)[1];
    // A jump leads to the entry that follows a chain's header.
    let (mut chains, mut at) = (BTreeMap::from([(first, IPTABLES_CHAIN.to_owned())]), 0);
    let mut located = Vec::new();
    for entry in entries(table, family) {
        located.push((at, entry));
        at += entry.len();
        if is_chain_header(entry, family) {
            chains.extend(header_name(entry, family).map(|name| (at, name)));
        }
    }
    let parse = |(at, entry): (usize, &[u8])| {
        let device = text(entry.get(name_at..name_at + 16)?);
        let is_exact = *entry.get(name_at + IFACE_MASK_OFFSET + device.len())? != 0;
        let is_inverted = entry.get(inversions_at)? & IPT_INV_VIA_OUT != 0;
        let (start, chain) = chains.range(..=at).next_back()?;
        if !is_exact || is_inverted || *start == first && at > policy {
            return None;
        }
        let has_other_match = u16_at(entry, target_offset(family)) != Some(bare_len)
            || entry[..name_at].iter().any(|byte| *byte != 0)
            || u16_at(entry, name_at + IFACE_MASK_OFFSET + 16) != Some(0);
        let verdict = verdict(entry, family);
        let target = match verdict.and_then(|to| chains.get(&usize::try_from(to).ok()?)) {
            Some(name) => Target::Jump(name.clone()),
            None if verdict == Some(STANDARD_DROP) && !has_other_match => Target::DropAll,
            None => Target::Other,
        };
        Some(OutputRule { chain: chain.clone(), device, target })
    };
    located.into_iter().filter_map(parse).collect()
}

fn has_policy_drop(table: &[u8], (_, policy): ChainOffsets, family: Family) -> bool {
    table.get(policy..).and_then(|entry| verdict(entry, family)) == Some(STANDARD_DROP)
}

/// Returns the name of the iptables-legacy binary for a family.
pub fn binary_name(family: Family) -> &'static str {
    match family {
        Family::V4 => "iptables-legacy",
        Family::V6 => "ip6tables-legacy",
    }
}

/// The offsets in a table of a built-in chain's first entry, and of its policy entry.
type ChainOffsets = (usize, usize);

/// Returns the offsets of the FORWARD chain and the entries of a table, if the table is in use.
pub(crate) fn read_table(family: Family, name: &str) -> Option<(ChainOffsets, Vec<u8>)> {
    read_table_for_hook(family, name, NF_INET_FORWARD as usize)
}

/// Reads an iptables-legacy table, if it is in use. Returns the offsets of its built-in chain on
/// `hook`, and its entries.
pub(crate) fn read_table_for_hook(
    family: Family,
    name: &str,
    hook: usize,
) -> Option<(ChainOffsets, Vec<u8>)> {
    // Querying a table that is not in use would load it.
    let file = match family {
        Family::V4 => "ip_tables_names",
        Family::V6 => "ip6_tables_names",
    };
    let names = std::fs::read_to_string(format!("/proc/thread-self/net/{file}")).ok()?;
    if !names.lines().any(|known| known == name) {
        return None;
    }
    query_table(family, name, hook).unwrap_or_else(|error| {
        tracing::debug!(%error, "failed to read table {name} of {}", binary_name(family));
        None
    })
}

fn query_table(
    family: Family,
    name: &str,
    hook: usize,
) -> std::io::Result<Option<(ChainOffsets, Vec<u8>)>> {
    // A raw socket, which `iptables-legacy` uses, would need `CAP_NET_RAW`.
    let (domain, level) = match family {
        Family::V4 => (AddressFamily::Inet, libc::IPPROTO_IP),
        Family::V6 => (AddressFamily::Inet6, libc::IPPROTO_IPV6),
    };
    let socket = socket(domain, SockType::Datagram, SockFlag::SOCK_CLOEXEC, None)?;
    let mut info = vec![0_u8; GETINFO_LEN];
    info[..name.len()].copy_from_slice(name.as_bytes());
    get_option(&socket, level, IPT_SO_GET_INFO, &mut info)?;
    let at = |at| u32_at(&info, at).map(|value| value as usize);
    let hook = |from: usize| at(from + 4 * hook);
    let (Some(first), Some(policy), Some(size)) = (hook(32 + 4), hook(32 + 4 + 20), at(80)) else {
        return Ok(None);
    };
    if size > MAX_TABLE_BYTES {
        return Ok(None);
    }
    let mut entries = vec![0_u8; GET_ENTRIES_HEADER_LEN + size];
    entries[..name.len()].copy_from_slice(name.as_bytes());
    entries[32..36].copy_from_slice(&info[80..84]);
    get_option(&socket, level, IPT_SO_GET_ENTRIES, &mut entries)?;
    Ok(Some(((first, policy), entries.split_off(GET_ENTRIES_HEADER_LEN))))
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

/// Returns the position of the `target_offset` field in `struct ipt_entry` or `struct ip6t_entry`.
/// The `next_offset` field, which is the length of the entry, follows it.
pub(crate) fn target_offset(family: Family) -> usize {
    match family {
        Family::V4 => 88,
        Family::V6 => 140,
    }
}

pub(crate) fn entries(table: &[u8], family: Family) -> impl Iterator<Item = &[u8]> {
    let mut at = 0;
    std::iter::from_fn(move || {
        let rest = table.get(at..)?;
        let next = u16_at(rest, target_offset(family) + 2).filter(|next| *next > 0)?;
        at += usize::from(next);
        Some(rest.get(..usize::from(next)).unwrap_or(rest))
    })
}

/// Returns the bytes of an entry's target.
pub(crate) fn target(entry: &[u8], family: Family) -> Option<&[u8]> {
    entry.get(usize::from(u16_at(entry, target_offset(family))?)..)
}

/// Returns the verdict of an entry with the standard target: a negative code such as DROP, or the
/// offset to jump to. Returns `None` for a target extension.
pub(crate) fn verdict(entry: &[u8], family: Family) -> Option<i32> {
    let target = target(entry, family)?;
    let is_extension = target.get(2) != Some(&0);
    u32_at(target, TARGET_HEADER_LEN).map(u32::cast_signed).filter(|_| !is_extension)
}

/// Returns whether this is the ERROR entry that starts a user-defined chain and holds its name.
pub(crate) fn is_chain_header(entry: &[u8], family: Family) -> bool {
    let name = target(entry, family).and_then(|target| target.get(2..));
    name.is_some_and(|name| name.starts_with(b"ERROR\0"))
}

/// Returns the entries that forwarded packets can reach: those of FORWARD, and of the chains that
/// it jumps to.
fn reachable_entries(table: &[u8], (first, policy): ChainOffsets, family: Family) -> Vec<&[u8]> {
    let (mut out, mut visited, mut pending) = (Vec::new(), BTreeSet::new(), vec![first]);
    while let Some(mut at) = pending.pop() {
        let chain = entries(table.get(at..).unwrap_or_default(), family);
        for entry in chain.take_while(|entry| !is_chain_header(entry, family)) {
            if !visited.insert(at) {
                break;
            }
            out.push(entry);
            pending.extend(verdict(entry, family).and_then(|to| usize::try_from(to).ok()));
            if at == policy {
                break;
            }
            at += entry.len();
        }
    }
    out
}

/// Returns whether the FORWARD policy is DROP, and no reachable entry matches all of weft's
/// interfaces.
pub fn drops_pod_traffic(table: &[u8], forward: ChainOffsets, family: Family) -> bool {
    let offsets = device_offsets(family);
    // The mask says how much of the name is compared. If that is more than the prefix, the rule is
    // for a single interface, which may be the bridge, where there are no pods.
    let is_ours = |name: usize, entry: &[u8]| {
        let rest = entry.get(name + IFACE_MASK_OFFSET + WEFT_PREFIX.len());
        rest == Some(&0) && entry.get(name..).is_some_and(|n| n.starts_with(WEFT_PREFIX))
    };
    let matches_weft = |entry: &[u8]| offsets.iter().any(|name| is_ours(*name, entry));
    has_policy_drop(table, forward, family)
        && !reachable_entries(table, forward, family).into_iter().any(matches_weft)
}

const WEFT_PREFIX: &[u8] = BRIDGE.as_bytes();
/// Distance from an interface name to its mask.
const IFACE_MASK_OFFSET: usize = 32;

/// Returns the names of the user-defined chains in a table.
pub fn chain_names(family: Family, table: &str) -> Vec<String> {
    let (_, table) = read_table(family, table).unwrap_or_default();
    let headers = entries(&table, family).filter(|entry| is_chain_header(entry, family));
    headers.filter_map(|entry| header_name(entry, family)).collect()
}

/// Returns the chain name in the entry that starts a user-defined chain.
fn header_name(entry: &[u8], family: Family) -> Option<String> {
    target(entry, family)?.get(TARGET_HEADER_LEN..).map(text)
}

/// Returns whether a rule of `chain` mentions a network that overlaps one of `ranges`.
pub fn chain_mentions(table: &[u8], family: Family, chain: &str, ranges: &[IpNet]) -> bool {
    let mut inside = false;
    entries(table, family).any(|entry| {
        if is_chain_header(entry, family) {
            inside = header_name(entry, family).as_deref() == Some(chain);
            return false;
        }
        inside && networks(entry, family).any(|net| overlaps_any(&net, ranges))
    })
}

/// Returns the source and destination networks of an entry, except for wildcards.
fn networks(entry: &[u8], family: Family) -> impl Iterator<Item = IpNet> {
    let length = family.address_len();
    // The two masks follow the two addresses.
    (0..2).filter_map(move |which| {
        let field = |n: usize| entry.get(n * length..(n + 1) * length);
        let bits = field(which + 2)?.iter().map(|byte| byte.count_ones()).sum::<u32>();
        IpNet::new(ip(field(which)?)?, u8::try_from(bits).ok()?).ok().filter(|_| bits > 0)
    })
}

/// Returns the single-host addresses that the entries mention.
pub(crate) fn host_addresses(table: &[u8], family: Family) -> impl Iterator<Item = IpAddr> {
    let named = entries(table, family).flat_map(move |entry| networks(entry, family));
    named.filter(|net| net.prefix_len() == net.max_prefix_len()).map(|net| net.addr())
}

/// Returns the offsets of the input and output interface names in an entry.
fn device_offsets(family: Family) -> [usize; 2] {
    match family {
        Family::V4 => [16, 32],
        Family::V6 => [64, 80],
    }
}

/// Returns the interface names in the entries. An empty name means any interface.
pub(crate) fn interface_names(table: &[u8], family: Family) -> impl Iterator<Item = &[u8]> {
    let named = entries(table, family);
    named.flat_map(move |entry| device_offsets(family).map(|at| entry.get(at..at + 16))).flatten()
}

/// Returns whether `net` overlaps one of `ranges`.
pub(crate) fn overlaps_any(net: &IpNet, ranges: &[IpNet]) -> bool {
    ranges.iter().any(|range| range.contains(net) || net.contains(range))
}

#[cfg(test)]
mod tests {
    use super::*;
    use weft_netlink::uapi::XT_RETURN;

    const ENTRY_LEN: usize = 112 + TARGET_HEADER_LEN + 8;

    /// Builds an IPv4 entry for the input interface `from`, in which `+` is a wildcard. The target
    /// is given by `name`, or by the verdict `number`.
    fn entry(from: &str, name: &str, number: i32) -> Vec<u8> {
        let mut out = vec![0_u8; ENTRY_LEN];
        let mut put = |at: usize, bytes: &[u8]| out[at..at + bytes.len()].copy_from_slice(bytes);
        put(16, from.as_bytes());
        let compared = from.strip_suffix('+').map_or(from.len() + 1, str::len);
        put(16 + IFACE_MASK_OFFSET, &vec![0xff; if from.is_empty() { 0 } else { compared }]);
        put(88, &112_u16.to_ne_bytes());
        put(90, &u16::try_from(ENTRY_LEN).unwrap().to_ne_bytes());
        put(112 + 2, name.as_bytes());
        put(112 + TARGET_HEADER_LEN, &number.to_ne_bytes());
        out
    }

    /// The first INPUT rule is the one that `docs/ports.md` recommends.
    #[test]
    fn an_accept_in_input_does_not_count_for_forward() {
        let table = |through: &str| {
            let user_chain = i32::try_from(6 * ENTRY_LEN).unwrap();
            [
                // INPUT, FORWARD and OUTPUT, each with its policy, then a user-defined chain.
                entry("weft+", "", STANDARD_ACCEPT),
                entry("", "", STANDARD_ACCEPT),
                entry("", "", user_chain),
                entry("", "", STANDARD_DROP),
                entry("", "", STANDARD_ACCEPT),
                entry("", "ERROR", 0),
                entry(through, "", STANDARD_ACCEPT),
                entry("", "", XT_RETURN),
                entry("", "ERROR", 0),
            ]
            .concat()
        };
        let forward = (2 * ENTRY_LEN, 3 * ENTRY_LEN);
        assert!(drops_pod_traffic(&table("docker0"), forward, Family::V4));
        assert!(!drops_pod_traffic(&table("weft+"), forward, Family::V4));
        assert!(
            drops_pod_traffic(&table("weft"), forward, Family::V4),
            "that rule matches only the bridge"
        );
        assert!(
            !drops_pod_traffic(&table("docker0"), (2 * ENTRY_LEN, 4 * ENTRY_LEN), Family::V4),
            "its policy accepts"
        );
    }
}
