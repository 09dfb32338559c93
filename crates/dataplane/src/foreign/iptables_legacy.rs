//! iptables-legacy: whether its FORWARD chain drops pod traffic, and whom its rules name.
//!
//! Its tables are no part of nftables; they are read the way its own program
//! does, without that program. The thread's network namespace counts.
#![allow(unsafe_code, reason = "getsockopt with structures that no crate has")]

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::os::fd::{AsRawFd, OwnedFd};

use ipnet::IpNet;
use nix::libc;
use nix::sys::socket::{AddressFamily, SockFlag, SockType, socket};
use weft_proto::Family;
use weft_proto::api::{Condition, Reason};
use weft_proto::names::BRIDGE;

use crate::desired::condition;
use weft_netlink::codec::{ip, text, u16_at, u32_at};

const GET_INFO: libc::c_int = 64;
const GET_ENTRIES: libc::c_int = 65;
/// `struct ipt_getinfo`: name, hooks, offsets per hook, number, size.
const INFO: usize = 84;
/// `struct ipt_get_entries` before its entries.
const HEAD: usize = 40;
const HOOK_FORWARD: usize = 2;
/// `-NF_DROP - 1`.
const DROP: i32 = -1;
/// `struct xt_entry_target`, before what it is about.
const TARGET: usize = 32;
/// A table larger than this is not somebody's few rules.
const LARGEST: usize = 64 << 20;

/// What an operator should know about it.
pub(crate) fn conditions(ranges: &[IpNet]) -> Vec<Condition> {
    let is_closed = |family: &Family| {
        ranges.iter().any(|range| Family::of_net(range) == *family)
            && table(*family, "filter").is_some_and(|(forward, all)| drops(&all, forward, *family))
    };
    let told = |family| {
        let tool = tool(family);
        let message = format!(
            "{tool}'s FORWARD chain has policy DROP, and no rule there lets pod traffic pass; an \
             accept of weft's cannot overrule it"
        );
        let hint = format!(
            "`{tool} -I FORWARD -i {BRIDGE}+ -j ACCEPT && {tool} -I FORWARD -o {BRIDGE}+ -j ACCEPT`"
        );
        condition(Reason::ForwardDrop, message, &hint)
    };
    Family::ALL.into_iter().filter(is_closed).map(told).collect()
}

/// The program of a family.
pub(crate) fn tool(family: Family) -> &'static str {
    match family {
        Family::V4 => "iptables-legacy",
        Family::V6 => "ip6tables-legacy",
    }
}

/// Where FORWARD begins among the entries of a table, and where its policy is.
type Forward = (usize, usize);

/// The entries of a table, if it is in use.
pub(crate) fn table(family: Family, name: &str) -> Option<(Forward, Vec<u8>)> {
    table_at(family, name, HOOK_FORWARD)
}

/// Like [`table`], but returns the offsets of the built-in chain on `hook`.
pub(crate) fn table_at(family: Family, name: &str, hook: usize) -> Option<(Forward, Vec<u8>)> {
    // Asking for a table that is not in use would load it.
    let file = match family {
        Family::V4 => "ip_tables_names",
        Family::V6 => "ip6_tables_names",
    };
    let names = std::fs::read_to_string(format!("/proc/thread-self/net/{file}")).ok()?;
    if !names.lines().any(|known| known == name) {
        return None;
    }
    read(family, name, hook).unwrap_or_else(|error| {
        tracing::debug!(%error, "table {name} of {} not read", tool(family));
        None
    })
}

fn read(family: Family, name: &str, hook: usize) -> std::io::Result<Option<(Forward, Vec<u8>)>> {
    // A raw socket, as its own program has it, would need CAP_NET_RAW.
    let (domain, level) = match family {
        Family::V4 => (AddressFamily::Inet, libc::IPPROTO_IP),
        Family::V6 => (AddressFamily::Inet6, libc::IPPROTO_IPV6),
    };
    let socket = socket(domain, SockType::Datagram, SockFlag::SOCK_CLOEXEC, None)?;
    let mut info = vec![0_u8; INFO];
    info[..name.len()].copy_from_slice(name.as_bytes());
    get(&socket, level, GET_INFO, &mut info)?;
    let at = |at| u32_at(&info, at).map(|value| value as usize);
    let hook = |from: usize| at(from + 4 * hook);
    let (Some(first), Some(policy), Some(size)) = (hook(32 + 4), hook(32 + 4 + 20), at(80)) else {
        return Ok(None);
    };
    if size > LARGEST {
        return Ok(None);
    }
    let mut entries = vec![0_u8; HEAD + size];
    entries[..name.len()].copy_from_slice(name.as_bytes());
    entries[32..36].copy_from_slice(&info[80..84]);
    get(&socket, level, GET_ENTRIES, &mut entries)?;
    Ok(Some(((first, policy), entries.split_off(HEAD))))
}

fn get(
    socket: &OwnedFd,
    level: libc::c_int,
    what: libc::c_int,
    into: &mut [u8],
) -> std::io::Result<()> {
    let mut len = libc::socklen_t::try_from(into.len()).unwrap_or(0);
    // SAFETY: the kernel writes at most `len` bytes into the buffer of that length.
    let done = unsafe {
        libc::getsockopt(socket.as_raw_fd(), level, what, into.as_mut_ptr().cast(), &raw mut len)
    };
    if done == 0 { Ok(()) } else { Err(std::io::Error::last_os_error()) }
}

/// Where an entry (`struct ipt_entry`, `struct ip6t_entry`) says how far its target is. How long
/// the entry is follows.
pub(crate) fn target_offset(family: Family) -> usize {
    match family {
        Family::V4 => 88,
        Family::V6 => 140,
    }
}

pub(crate) fn entries(all: &[u8], family: Family) -> impl Iterator<Item = &[u8]> {
    let mut at = 0;
    std::iter::from_fn(move || {
        let rest = all.get(at..)?;
        let next = u16_at(rest, target_offset(family) + 2).filter(|next| *next > 0)?;
        at += usize::from(next);
        Some(rest.get(..usize::from(next)).unwrap_or(rest))
    })
}

/// The target of an entry.
pub(crate) fn target(entry: &[u8], family: Family) -> Option<&[u8]> {
    entry.get(usize::from(u16_at(entry, target_offset(family))?)..)
}

/// What an entry decides, if it does so without a module: to drop, for example, or to go on at
/// another entry.
pub(crate) fn verdict(entry: &[u8], family: Family) -> Option<i32> {
    let target = target(entry, family)?;
    let is_module = target.get(2) != Some(&0);
    u32_at(target, TARGET).map(u32::cast_signed).filter(|_| !is_module)
}

/// A chain begins with an entry that is there for its name.
pub(crate) fn is_name(entry: &[u8], family: Family) -> bool {
    let name = target(entry, family).and_then(|target| target.get(2..));
    name.is_some_and(|name| name.starts_with(b"ERROR\0"))
}

/// The entries that packets can come to on their way through this node: those of FORWARD, and of
/// the chains they lead to.
fn passed(all: &[u8], (first, policy): Forward, family: Family) -> Vec<&[u8]> {
    let (mut out, mut known, mut left) = (Vec::new(), BTreeSet::new(), vec![first]);
    while let Some(mut at) = left.pop() {
        let chain = entries(all.get(at..).unwrap_or_default(), family);
        for entry in chain.take_while(|entry| !is_name(entry, family)) {
            if !known.insert(at) {
                break;
            }
            out.push(entry);
            left.extend(verdict(entry, family).and_then(|to| usize::try_from(to).ok()));
            if at == policy {
                break;
            }
            at += entry.len();
        }
    }
    out
}

/// The policy drops, and no entry that packets can come to before it names all our devices.
pub fn drops(all: &[u8], forward: Forward, family: Family) -> bool {
    let places = device_offsets(family);
    // A mask says what of the name is compared. If that is more than these letters, it is a single
    // device: perhaps the bridge, where no pod is.
    let is_ours = |name: usize, entry: &[u8]| {
        let rest = entry.get(name + MASKS + OURS.len());
        rest == Some(&0) && entry.get(name..).is_some_and(|n| n.starts_with(OURS))
    };
    let is_named = |entry: &[u8]| places.iter().any(|name| is_ours(*name, entry));
    all.get(forward.1..).and_then(|policy| verdict(policy, family)) == Some(DROP)
        && !passed(all, forward, family).into_iter().any(is_named)
}

const OURS: &[u8] = BRIDGE.as_bytes();
/// From the name of an interface to its mask.
const MASKS: usize = 32;

/// A rule of this chain names a network that has addresses in common with one of `ranges`.
pub fn names(all: &[u8], family: Family, chain: &str, ranges: &[IpNet]) -> bool {
    let mut inside = false;
    entries(all, family).any(|entry| {
        if is_name(entry, family) {
            let name = target(entry, family).and_then(|target| target.get(TARGET..));
            inside = name.map(text).as_deref() == Some(chain);
            return false;
        }
        inside && networks(entry, family).any(|net| meets(&net, ranges))
    })
}

/// Source and destination of an entry, where it has them.
fn networks(entry: &[u8], family: Family) -> impl Iterator<Item = IpNet> {
    let length = family.address_len();
    // Their masks follow them.
    (0..2).filter_map(move |which| {
        let field = |n: usize| entry.get(n * length..(n + 1) * length);
        let bits = field(which + 2)?.iter().map(|byte| byte.count_ones()).sum::<u32>();
        IpNet::new(ip(field(which)?)?, u8::try_from(bits).ok()?).ok().filter(|_| bits > 0)
    })
}

/// The single addresses that entries name.
pub(crate) fn hosts(all: &[u8], family: Family) -> impl Iterator<Item = IpAddr> {
    let named = entries(all, family).flat_map(move |entry| networks(entry, family));
    named.filter(|net| net.prefix_len() == net.max_prefix_len()).map(|net| net.addr())
}

/// Where an entry has the names of its incoming and outgoing device.
fn device_offsets(family: Family) -> [usize; 2] {
    match family {
        Family::V4 => [16, 32],
        Family::V6 => [64, 80],
    }
}

/// The devices that entries name; empty for any.
pub(crate) fn devices(all: &[u8], family: Family) -> impl Iterator<Item = &[u8]> {
    let named = entries(all, family);
    named.flat_map(move |entry| device_offsets(family).map(|at| entry.get(at..at + 16))).flatten()
}

/// The network has addresses in common with one of `ranges`.
pub(crate) fn meets(net: &IpNet, ranges: &[IpNet]) -> bool {
    ranges.iter().any(|range| range.contains(net) || net.contains(range))
}

#[cfg(test)]
mod tests {
    use super::*;

    const LENGTH: usize = 112 + TARGET + 8;

    /// An entry of IPv4 for what comes in by a device, or by all whose names begin so (`+`), with a
    /// target by name or by number.
    fn entry(from: &str, name: &str, number: i32) -> Vec<u8> {
        let mut out = vec![0_u8; LENGTH];
        let mut put = |at: usize, bytes: &[u8]| out[at..at + bytes.len()].copy_from_slice(bytes);
        put(16, from.as_bytes());
        let compared = from.strip_suffix('+').map_or(from.len() + 1, str::len);
        put(16 + MASKS, &vec![0xff; if from.is_empty() { 0 } else { compared }]);
        put(88, &112_u16.to_ne_bytes());
        put(90, &u16::try_from(LENGTH).unwrap().to_ne_bytes());
        put(112 + 2, name.as_bytes());
        put(112 + TARGET, &number.to_ne_bytes());
        out
    }

    /// The first is what `docs/ports.md` asks for.
    #[test]
    fn who_may_come_in_may_not_yet_pass_through() {
        const ACCEPT: i32 = -2;
        const RETURN: i32 = -5;
        let table = |through: &str| {
            let user_chain = i32::try_from(6 * LENGTH).unwrap();
            [
                // INPUT, FORWARD and OUTPUT, each with its policy, then a chain of the user's.
                entry("weft+", "", ACCEPT),
                entry("", "", ACCEPT),
                entry("", "", user_chain),
                entry("", "", DROP),
                entry("", "", ACCEPT),
                entry("", "ERROR", 0),
                entry(through, "", ACCEPT),
                entry("", "", RETURN),
                entry("", "ERROR", 0),
            ]
            .concat()
        };
        let forward = (2 * LENGTH, 3 * LENGTH);
        assert!(drops(&table("docker0"), forward, Family::V4));
        assert!(!drops(&table("weft+"), forward, Family::V4));
        assert!(drops(&table("weft"), forward, Family::V4), "that is the bridge alone");
        assert!(
            !drops(&table("docker0"), (2 * LENGTH, 4 * LENGTH), Family::V4),
            "its policy accepts"
        );
    }
}
