//! Parses the netlink attributes of single nftables expressions.
#![allow(missing_docs, reason = "the items are named after the kernel's headers")]

use weft_netlink::codec::{attr, attrs, be32, be64, text};
use weft_netlink::uapi::*;
use weft_proto::Family;

use super::rule::End;

/// The `NFT_CMP_*` operators, by number.
const OPERATORS: [&str; 6] = ["==", "!=", "<", "<=", ">", ">="];

/// A part of a packet or of its metadata. Offsets and lengths are in bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Field {
    Meta(u32),
    Ct(u32),
    Payload { base: u32, offset: u32, len: u32 },
    Fib { result: u32, flags: u32 },
}

impl Field {
    /// Recognizes an IP address, or its leading bytes if the packet's `family` is known.
    pub(crate) fn as_address(self, family: Option<Family>) -> Option<(End, Family)> {
        let Self::Payload { base: NFT_PAYLOAD_NETWORK_HEADER, offset, len } = self else {
            return None;
        };
        let (end, found) = match offset {
            12 => (End::Source, Family::V4),
            16 => (End::Destination, Family::V4),
            8 => (End::Source, Family::V6),
            24 => (End::Destination, Family::V6),
            _ => return None,
        };
        let (len, full_len) = (len as usize, found.address_len());
        let fits = family.map_or(len == full_len, |family| family == found && len <= full_len);
        fits.then_some((end, found))
    }

    pub(crate) fn as_port(self) -> Option<End> {
        match self {
            Self::Payload { base: NFT_PAYLOAD_TRANSPORT_HEADER, offset: 0, len: 2 } => {
                Some(End::Source)
            }
            Self::Payload { base: NFT_PAYLOAD_TRANSPORT_HEADER, offset: 2, len: 2 } => {
                Some(End::Destination)
            }
            _ => None,
        }
    }

    /// Returns whether this is `meta l4proto`, `ip protocol` or `ip6 nexthdr`.
    pub(super) fn is_protocol(self, family: Option<Family>) -> bool {
        match self {
            Self::Payload { base: NFT_PAYLOAD_NETWORK_HEADER, offset, len: 1 } => {
                matches!((family, offset), (Some(Family::V4), 9) | (Some(Family::V6), 6))
            }
            _ => self == Self::Meta(NFT_META_L4PROTO),
        }
    }
}

/// One instruction of a rule. `sreg` and `dreg` are its source and destination registers.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Expression<'a> {
    Load {
        field: Field,
        dreg: u32,
    },
    Store {
        field: Field,
        sreg: u32,
    },
    Immediate {
        value: &'a [u8],
        dreg: u32,
    },
    Bitwise {
        sreg: u32,
        dreg: u32,
        mask: &'a [u8],
        xor: &'a [u8],
    },
    Cmp {
        sreg: u32,
        op: u32,
        value: &'a [u8],
    },
    Range {
        sreg: u32,
        negated: bool,
        from: &'a [u8],
        to: &'a [u8],
    },
    Lookup {
        set: String,
        sreg: u32,
        dreg: Option<u32>,
        negated: bool,
    },
    Dynset {
        set: String,
    },
    Counter {
        packets: u64,
    },
    NamedCounter {
        name: String,
    },
    Verdict {
        code: i32,
        chain: String,
    },
    Snat,
    Dnat,
    XtMatch {
        name: String,
        revision: u32,
        info: &'a [u8],
    },
    XtTarget {
        name: String,
    },
    /// An expression whose attributes are not needed or not understood.
    Other {
        name: String,
    },
}

/// Iterates over the expressions in an `NFTA_RULE_EXPRESSIONS` attribute.
pub fn parse_expressions(list: &[u8]) -> impl Iterator<Item = Expression<'_>> {
    attrs(list).map(|(_, element)| {
        let name = attr(element, NFTA_EXPR_NAME).map_or_default(text);
        let data = attr(element, NFTA_EXPR_DATA).unwrap_or_default();
        parse_expression(&name, data).unwrap_or(Expression::Other { name })
    })
}

fn parse_expression<'a>(name: &str, data: &'a [u8]) -> Option<Expression<'a>> {
    let number = |kind| attr(data, kind).and_then(be32);
    let string = |kind| attr(data, kind).map(text);
    let value = |kind| attr(attr(data, kind)?, NFTA_DATA_VALUE);
    let load_or_store = |field, dreg, sreg| match number(dreg) {
        Some(dreg) => Some(Expression::Load { field, dreg }),
        None => Some(Expression::Store { field, sreg: number(sreg)? }),
    };
    Some(match name {
        "meta" => {
            load_or_store(Field::Meta(number(NFTA_META_KEY)?), NFTA_META_DREG, NFTA_META_SREG)?
        }
        "ct" => load_or_store(Field::Ct(number(NFTA_CT_KEY)?), NFTA_CT_DREG, NFTA_CT_SREG)?,
        "payload" => {
            let field = Field::Payload {
                base: number(NFTA_PAYLOAD_BASE)?,
                offset: number(NFTA_PAYLOAD_OFFSET)?,
                len: number(NFTA_PAYLOAD_LEN)?,
            };
            load_or_store(field, NFTA_PAYLOAD_DREG, NFTA_PAYLOAD_SREG)?
        }
        "fib" => Expression::Load {
            field: Field::Fib { result: number(NFTA_FIB_RESULT)?, flags: number(NFTA_FIB_FLAGS)? },
            dreg: number(NFTA_FIB_DREG)?,
        },
        "immediate" => match value(NFTA_IMMEDIATE_DATA) {
            Some(value) => Expression::Immediate { value, dreg: number(NFTA_IMMEDIATE_DREG)? },
            None => {
                let verdict = attr(attr(data, NFTA_IMMEDIATE_DATA)?, NFTA_DATA_VERDICT)?;
                let (code, chain) = parse_verdict_code(verdict)?;
                Expression::Verdict { code, chain }
            }
        },
        "bitwise" => Expression::Bitwise {
            sreg: number(NFTA_BITWISE_SREG)?,
            dreg: number(NFTA_BITWISE_DREG)?,
            mask: value(NFTA_BITWISE_MASK)?,
            xor: value(NFTA_BITWISE_XOR)?,
        },
        "cmp" => Expression::Cmp {
            sreg: number(NFTA_CMP_SREG)?,
            op: number(NFTA_CMP_OP)?,
            value: value(NFTA_CMP_DATA)?,
        },
        "range" => Expression::Range {
            sreg: number(NFTA_RANGE_SREG)?,
            negated: number(NFTA_RANGE_OP)? == NFT_RANGE_NEQ,
            from: value(NFTA_RANGE_FROM_DATA)?,
            to: value(NFTA_RANGE_TO_DATA)?,
        },
        "lookup" => Expression::Lookup {
            set: string(NFTA_LOOKUP_SET)?,
            sreg: number(NFTA_LOOKUP_SREG)?,
            dreg: number(NFTA_LOOKUP_DREG),
            negated: number(NFTA_LOOKUP_FLAGS).is_some_and(|flags| flags & NFT_LOOKUP_F_INV != 0),
        },
        "dynset" => Expression::Dynset { set: string(NFTA_DYNSET_SET_NAME)? },
        "counter" => Expression::Counter { packets: be64(attr(data, NFTA_COUNTER_PACKETS)?)? },
        "objref" if number(NFTA_OBJREF_IMM_TYPE)? == NFT_OBJECT_COUNTER => {
            Expression::NamedCounter { name: string(NFTA_OBJREF_IMM_NAME)? }
        }
        "nat" if number(NFTA_NAT_TYPE)? == NFT_NAT_SNAT => Expression::Snat,
        "nat" => Expression::Dnat,
        "match" => Expression::XtMatch {
            name: string(NFTA_MATCH_NAME)?,
            revision: number(NFTA_MATCH_REV)?,
            info: attr(data, NFTA_MATCH_INFO)?,
        },
        "target" => Expression::XtTarget { name: string(NFTA_TARGET_NAME)? },
        _ => return None,
    })
}

/// Parses verdict attributes into the verdict's code and its target chain, which may be empty.
pub(crate) fn parse_verdict_code(verdict: &[u8]) -> Option<(i32, String)> {
    let code = be32(attr(verdict, NFTA_VERDICT_CODE)?)?.cast_signed();
    Some((code, attr(verdict, NFTA_VERDICT_CHAIN).map_or_default(text)))
}

pub(crate) fn operator_symbol(op: u32) -> &'static str {
    OPERATORS.get(op as usize).unwrap_or(&"?")
}
