//! Formats rules as lists of expressions, similar to `nft --debug=netlink`. Numeric constants are
//! from `linux/netfilter/nf_tables.h`.

use weft_host::text::hex;
use weft_netlink::codec::{attr, attrs, be32, be64, ip, text};
use weft_netlink::uapi::*;

use crate::batch::parse_comment;
use crate::chain::ChainSpec;
use crate::layout::tables::NFT_TABLE;

/// Returns the name that `nft` uses for an address family.
pub fn family_name(number: u8) -> &'static str {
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
pub fn parse_verdict(verdict: &[u8]) -> Option<(&'static str, String)> {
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
pub fn format_data(data: &[u8]) -> String {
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
pub fn split_table(payload: &[u8]) -> Option<(String, &[u8])> {
    let body = payload.get(4..)?;
    Some((format!("{} {}", family_name(payload[0]), text(attr(body, 1)?)), body))
}

/// Returns true if a line that starts with a family and a table is about one of weft's tables.
pub fn is_weft_table(table: &str) -> bool {
    table.split(' ').nth(1).is_some_and(|name| name.starts_with(NFT_TABLE))
}

/// Formats the hook and the policy in a message about a base chain.
pub fn format_base_chain(payload: &[u8]) -> Option<String> {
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

/// Formats the attributes of a message about a rule.
pub fn format_rule(table: &str, body: &[u8]) -> Option<String> {
    let (chain, handle) =
        (text(attr(body, NFTA_RULE_CHAIN)?), be64(attr(body, NFTA_RULE_HANDLE)?)?);
    let expressions = format_expressions(attr(body, NFTA_RULE_EXPRESSIONS)?)?;
    let comment = attr(body, NFTA_RULE_USERDATA).and_then(parse_comment);
    let comment = comment.filter(|_| !is_weft_table(table)).map(|text| format!(" comment {text}"));
    Some(format!("{table} {chain} #{handle}:{expressions}{}", comment.unwrap_or_default()))
}

/// Formats a chain that has not been written, with one line for each rule.
pub fn format_chain(chain: &ChainSpec) -> String {
    let line = |rule: &Vec<u8>| {
        format!("{}:{}\n", chain.name(), format_expressions(rule).unwrap_or_default())
    };
    chain.rules.iter().map(line).collect()
}

fn format_expressions(expressions: &[u8]) -> Option<String> {
    let format = |(_, expression): (u16, &[u8])| {
        let name = text(attr(expression, NFTA_EXPR_NAME)?);
        let shown = format_expression(&name, attr(expression, NFTA_EXPR_DATA).unwrap_or_default());
        Some(format!(" [{}]", shown.unwrap_or(name)))
    };
    attrs(expressions).map(format).collect()
}

#[cfg(test)]
mod tests {
    use weft_netlink::codec::Writer;

    use super::*;
    use crate::expr::Rule;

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
