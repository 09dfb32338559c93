//! Dumps the nftables ruleset. Each rule is shown as a list of expressions, similar to `nft
//! --debug=netlink`. Numeric constants are from `linux/netfilter/nf_tables.h`.

use nix::libc::NETLINK_NETFILTER;
use weft_host::text::hex;
use weft_netlink::codec::{attr, attrs, be32, be64, ip, nfgen_header, text};
use weft_netlink::socket::{NetlinkError, NetlinkSocket};
use weft_netlink::uapi::{NFT_MSG_GETCHAIN, NFT_MSG_GETRULE, NFT_MSG_GETSET};
use weft_nftables::batch::{self, parse_comment};
use weft_proto::names::NFT_TABLE;

use super::Lines;

/// Returns the name that `nft` uses for an address family.
pub(crate) fn family_name(number: u8) -> &'static str {
    match number {
        1 => "inet",
        2 => "ip",
        3 => "arp",
        5 => "netdev",
        7 => "bridge",
        10 => "ip6",
        _ => "?",
    }
}

/// Parses verdict attributes into the verdict's name and its target chain.
pub(crate) fn parse_verdict(verdict: &[u8]) -> Option<(&'static str, String)> {
    // The upper bytes of a netfilter verdict may hold an errno or a queue number.
    let word = match be32(attr(verdict, 1)?)?.cast_signed() {
        -1 | -2 => "continue",
        -3 => "jump",
        -4 => "goto",
        -5 => "return",
        code => *["drop", "accept", "stolen", "queue"].get(usize::try_from(code & 0xff).ok()?)?,
    };
    Some((word, attr(verdict, 2).map(text).unwrap_or_default()))
}

/// Formats an `NFTA_DATA_*` attribute: a value or a verdict.
fn format_data(data: &[u8]) -> String {
    match attr(data, 2).and_then(parse_verdict) {
        Some((word, chain)) => format!("{word} {chain}").trim_end().to_owned(),
        None => format_value(attr(data, 1).unwrap_or_default()),
    }
}

/// Formats a value of unknown type. Bytes that look like a name are shown as a string, and four
/// bytes as an IPv4 address.
fn format_value(bytes: &[u8]) -> String {
    let name = text(bytes);
    let rest = bytes.get(name.len()..).unwrap_or(&[1]);
    if name.len() > 3 && name.bytes().all(|b| b.is_ascii_graphic()) && rest.iter().all(|b| *b == 0)
    {
        return format!("\"{name}\"");
    }
    ip(bytes)
        .filter(|_| bytes.len() == 4)
        .map_or_else(|| format!("0x{}", hex(bytes)), |ip| ip.to_string())
}

fn format_expression(name: &str, body: &[u8]) -> Option<String> {
    const META: [&str; 24] = [
        "len",
        "protocol",
        "priority",
        "mark",
        "iif",
        "oif",
        "iifname",
        "oifname",
        "iiftype",
        "oiftype",
        "skuid",
        "skgid",
        "nftrace",
        "rtclassid",
        "secmark",
        "nfproto",
        "l4proto",
        "ibrname",
        "obrname",
        "pkttype",
        "cpu",
        "iifgroup",
        "oifgroup",
        "cgroup",
    ];
    let number = |kind| attr(body, kind).and_then(be32);
    let of = |words: &[&'static str], kind| words.get(number(kind)? as usize).copied();
    Some(match name {
        "meta" => format!("meta {}{}", of(&META, 2)?, number(3).map_or("", |_| " set")),
        "ct" => format!("ct {}", of(&["state", "direction", "status", "mark"], 2)?),
        "payload" => format!("@{},{},{}", of(&["ll", "nh", "th"], 2)?, number(3)?, number(4)?),
        "cmp" => {
            format!(
                "{} {}",
                of(&["==", "!=", "<", "<=", ">", ">="], 2)?,
                format_data(attr(body, 3)?)
            )
        }
        "bitwise" => format!("& {}", format_data(attr(body, 4)?)),
        "immediate" => format_data(attr(body, 2)?),
        "lookup" if number(5) == Some(1) => format!("not in @{}", text(attr(body, 1)?)),
        "lookup" => format!("in @{}", text(attr(body, 1)?)),
        "dynset" => format!("update @{}", text(attr(body, 1)?)),
        "counter" => format!("counter {} packets", be64(attr(body, 2)?)?),
        "nat" => of(&["snat", "dnat"], 1)?.to_owned(),
        "match" | "target" => format!("{name} {}", text(attr(body, 1)?)),
        _ => return None,
    })
}

/// Returns the table that a message refers to (for example `inet weft`) and the message's
/// attributes.
pub(crate) fn split_table(payload: &[u8]) -> Option<(String, &[u8])> {
    let body = payload.get(4..)?;
    Some((format!("{} {}", family_name(payload[0]), text(attr(body, 1)?)), body))
}

fn is_weft_table(table: &str) -> bool {
    table.split(' ').nth(1).is_some_and(|name| name.starts_with(NFT_TABLE))
}

pub(crate) fn format_base_chain(payload: &[u8]) -> Option<String> {
    let (table, body) = split_table(payload)?;
    let hook = attr(body, 4)?;
    let hooks = ["prerouting", "input", "forward", "output", "postrouting", "ingress"];
    let hooks =
        if family_name(payload[0]) == "netdev" { &["ingress", "egress"][..] } else { &hooks };
    let name = hooks.get(be32(attr(hook, 1)?)? as usize)?;
    let priority = be32(attr(hook, 2)?)?.cast_signed();
    let policy = if be32(attr(body, 5)?)? == 0 { "drop" } else { "accept" };
    Some(format!(
        "{table} {}: hook {name} priority {priority} policy {policy}",
        text(attr(body, 3)?)
    ))
}

pub(crate) fn format_rule(table: &str, body: &[u8]) -> Option<String> {
    let mut line = format!("{table} {} #{}:", text(attr(body, 2)?), be64(attr(body, 3)?)?);
    for (_, one) in attrs(attr(body, 4)?) {
        let name = text(attr(one, 1)?);
        let shown = format_expression(&name, attr(one, 2).unwrap_or_default());
        line.push_str(&format!(" [{}]", shown.unwrap_or(name)));
    }
    let comment = attr(body, 7).and_then(parse_comment).filter(|_| !is_weft_table(table));
    Some(line + &comment.map(|comment| format!(" comment {comment}")).unwrap_or_default())
}

/// Dumps the ruleset as three texts of at most `limit` bytes each: weft's base chains and rules,
/// weft's sets, and the base chains of other software. The rules of other software are included
/// only if `others` is true, because kube-proxy's chains and comments contain service names.
pub(crate) fn dump(
    limit: usize,
    others: bool,
) -> Result<Vec<(&'static str, String)>, NetlinkError> {
    let mut socket = NetlinkSocket::open(NETLINK_NETFILTER as isize)?;
    let [mut ours, mut theirs, mut sets] = [(); 3].map(|()| Lines::new(limit));
    let all = |w: &mut _| nfgen_header(w, 0, 0);
    let chains = socket.dump_nft(NFT_MSG_GETCHAIN, all, |_, payload| {
        if let Some(line) = format_base_chain(payload) {
            if is_weft_table(&line) { &mut ours } else { &mut theirs }.add(format_args!("{line}"));
        }
    });
    let rules = socket.dump_nft(NFT_MSG_GETRULE, all, |_, payload| {
        let Some((table, body)) = split_table(payload) else { return };
        let lines = if is_weft_table(&table) { &mut ours } else { &mut theirs };
        if others || is_weft_table(&table) {
            let line = if lines.is_full() { None } else { format_rule(&table, body) };
            lines.add(format_args!("{}", line.unwrap_or(table)));
        }
    });
    let mut names = Vec::new();
    let mut elements = socket.dump_nft(NFT_MSG_GETSET, all, |_, payload| {
        let set = split_table(payload).filter(|(table, _)| is_weft_table(table));
        names.extend(set.and_then(|(table, body)| {
            Some((table.strip_prefix("inet ")?.to_owned(), text(attr(body, 2)?)))
        }));
    });
    for (table, set) in names {
        elements = elements.and(batch::for_each_element(&mut socket, &table, &set, |element| {
            let key = attr(element, 1).map(format_data).unwrap_or_default();
            let mapped =
                attr(element, 2).map(|to| format!(" : {}", format_data(to))).unwrap_or_default();
            let end =
                if attr(element, 3).and_then(be32) == Some(1) { " (ends a range)" } else { "" };
            sets.add(format_args!("inet {table} @{set}: {key}{mapped}{end}"));
        }));
    }
    let read = chains.and(rules);
    Ok(vec![
        ("nftables-weft", ours.finish(read.clone())),
        ("nftables-sets", sets.finish(elements)),
        ("nftables-others", theirs.finish(read)),
    ])
}

#[cfg(test)]
mod tests {
    use weft_netlink::codec::Writer;
    use weft_netlink::uapi::NFT_JUMP;
    use weft_nftables::expr::Rule;

    use super::*;

    #[test]
    fn a_rule_is_shown_by_its_expressions() {
        let built = Rule::default().iif("weft-vx").source("10.32.0.0/12".parse().unwrap());
        let mut w = Writer::default();
        w.attr_str(2, "forward");
        w.attr(3, &7_u64.to_be_bytes());
        w.nest(4, |w| w.raw(&built.notrack().verdict(NFT_JUMP, Some("clamp")).build()));
        assert_eq!(
            format_rule("inet weft", w.bytes()).unwrap(),
            "inet weft forward #7: [meta iifname] [== \"weft-vx\"] [@nh,12,4] [& 255.240.0.0] \
             [== 10.32.0.0] [notrack] [jump clamp]"
        );
    }
}
