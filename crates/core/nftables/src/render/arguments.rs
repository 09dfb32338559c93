//! Formats the attributes of an expression as `name=value`, under the kernel's names for them. An
//! attribute that this module does not know is shown by its number, so none is ever omitted.

use weft_host::text::hex;
use weft_netlink::codec::{attr, attrs, be16, be32, be64, text, u16_at};
use weft_netlink::uapi::*;

/// How an attribute is shown.
#[derive(Clone, Copy)]
enum Format {
    /// The short form of the expression already shows it, or it is padding.
    Omitted,
    Register,
    Number,
    Hex,
    Text,
    /// One of these names, which are in the order of the kernel's numbers.
    Choice(&'static str),
    Expression,
}

use Format::{Choice, Expression, Hex, Number, Omitted, Register, Text};

/// Returns the names and formats of an expression's attributes, starting at attribute 1.
#[rustfmt::skip]
fn describe_attributes(expression: &str) -> &'static [(&'static str, Format)] {
    const SHOWN: (&str, Format) = ("", Omitted);
    match expression {
        "bitwise" => &[SHOWN, SHOWN, SHOWN, SHOWN, SHOWN, ("op", Number)],
        "byteorder" => &[("sreg", Register), ("dreg", Register), ("op", Choice("ntoh hton")),
            ("len", Number), ("size", Number)],
        "cmp" | "fib" | "meta" => &[SHOWN, SHOWN, SHOWN],
        "counter" => &[("bytes", Number), ("packets", Number), SHOWN],
        "ct" => &[SHOWN, SHOWN, ("direction", Choice("original reply")), SHOWN],
        "dup" => &[("addr", Register), ("dev", Register)],
        "dynset" => &[("set", Text), SHOWN, ("op", Choice("add update delete")), ("key", Register),
            ("data", Register), ("timeout-ms", Number), ("expr", Expression), SHOWN, ("flags", Hex)],
        "exthdr" => &[("dreg", Register), ("type", Number), ("offset", Number), ("len", Number),
            ("flags", Hex), ("op", Choice("ipv6 tcpopt ipv4")), ("sreg", Register)],
        "fwd" => &[("dev", Register), ("addr", Register), ("nfproto", Number)],
        "hash" => &[("sreg", Register), ("dreg", Register), ("len", Number), ("modulus", Number),
            ("seed", Hex), ("offset", Number), ("type", Number)],
        "immediate" => &[SHOWN, SHOWN],
        "limit" => &[("rate", Number), ("unit-s", Number), ("burst", Number), ("type", Number),
            ("flags", Hex), SHOWN],
        "log" => &[("group", Number), ("prefix", Text), ("snaplen", Number)],
        "lookup" => &[SHOWN, SHOWN, SHOWN, SHOWN, SHOWN],
        "masq" => &[("flags", Hex), ("proto-min", Register), ("proto-max", Register)],
        "match" | "target" => &[("name", Text), ("rev", Number), ("info", Hex)],
        "nat" => &[("type", Choice("snat dnat")), ("family", Number), ("addr-min", Register),
            ("addr-max", Register), ("proto-min", Register), ("proto-max", Register), ("flags", Hex)],
        "numgen" => &[("dreg", Register), ("modulus", Number), ("type", Choice("inc random")),
            ("offset", Number)],
        "payload" => &[SHOWN, SHOWN, SHOWN, SHOWN, SHOWN, ("csum-type", Number),
            ("csum-offset", Number), ("csum-flags", Hex)],
        "queue" => &[("num", Number), ("total", Number), ("flags", Hex)],
        "range" => &[SHOWN, SHOWN, SHOWN, SHOWN],
        "reject" => &[("type", Choice("icmp tcp-reset icmpx")), ("code", Number)],
        "rt" => &[("dreg", Register), ("key", Choice("classid nexthop4 nexthop6 tcpmss"))],
        "socket" => &[("key", Choice("transparent mark wildcard")), ("dreg", Register)],
        _ => &[],
    }
}

/// Names a register by its offset in four-byte words. The kernel reports the offsets 0, 4, 8 and 12
/// under the numbers of its older 16-byte registers.
pub(super) fn format_register(number: u32) -> String {
    match number {
        NFT_REG_VERDICT => "verdict".to_owned(),
        NFT_REG32_00.. => format!("r{}", number - NFT_REG32_00),
        _ => format!("r{}", (number - 1) * 4),
    }
}

/// Returns an expression's name and all of its arguments.
pub(super) fn format_generic(element: &[u8]) -> String {
    let name = attr(element, NFTA_EXPR_NAME).map_or_default(text);
    let data = attr(element, NFTA_EXPR_DATA).unwrap_or_default();
    let arguments = format_queue_target(&name, data).unwrap_or_else(|| format_arguments(element));
    format!("{name}{arguments}")
}

/// Formats the arguments that an expression's short form does not show, each after a space. Numbers
/// that are zero are omitted, because kernels differ in which defaults they report.
pub(super) fn format_arguments(element: &[u8]) -> String {
    let known = describe_attributes(&attr(element, NFTA_EXPR_NAME).map_or_default(text));
    let mut attributes = Vec::from_iter(attrs(attr(element, NFTA_EXPR_DATA).unwrap_or_default()));
    attributes.sort_by_key(|(kind, _)| *kind);
    let format = |(kind, value): (u16, &[u8])| {
        Some(match usize::from(kind).checked_sub(1).and_then(|index| known.get(index)) {
            Some((name, format)) => format!(" {name}={}", format_argument(*format, value)?),
            None => format!(" attr{kind}={}", format_argument(Hex, value)?),
        })
    };
    attributes.into_iter().filter_map(format).collect()
}

fn format_argument(format: Format, value: &[u8]) -> Option<String> {
    let number = match value.len() {
        1 => Some(u64::from(value[0])),
        2 => be16(value).map(u64::from),
        4 => be32(value).map(u64::from),
        8 => be64(value),
        _ => None,
    };
    Some(match (format, number) {
        (Omitted, _) | (Number | Hex, Some(0)) => return None,
        (Text, _) => format!("{:?}", text(value)),
        (Expression, _) => format!("({})", format_generic(value)),
        (Register, Some(number)) => format_register(u32::try_from(number).unwrap_or(u32::MAX)),
        (Number, Some(number)) => number.to_string(),
        (Hex, Some(number)) => format!("{number:#x}"),
        (Choice(names), Some(number)) => {
            let name = usize::try_from(number).ok().and_then(|index| names.split(' ').nth(index));
            name.map_or_else(|| number.to_string(), str::to_owned)
        }
        (_, None) => format!("0x{}", hex(value)),
    })
}

/// Formats the xtables target `NFQUEUE` with the arguments of the `queue` expression.
fn format_queue_target(expression: &str, data: &[u8]) -> Option<String> {
    if expression != "target" || attr(data, NFTA_TARGET_NAME).map(text)? != "NFQUEUE" {
        return None;
    }
    let info = attr(data, NFTA_TARGET_INFO)?;
    let (number, total, flags) = (u16_at(info, 0)?, u16_at(info, 2)?, u16_at(info, 4)?);
    let flags = if flags == 0 { String::new() } else { format!(" flags={flags:#x}") };
    Some(format!(" NFQUEUE num={number} total={total}{flags}"))
}
