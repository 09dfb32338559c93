//! Turns the expressions of an nftables rule into conditions, by tracking what the registers hold.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use weft_netlink::codec::{be16, u32_at};
use weft_netlink::uapi::*;
use weft_proto::Family;

use super::display::{format_field, format_operand};
use super::expression::{Expression, Field, operator_symbol, parse_expressions};
use super::rule::{Criterion, CtStates, End, InterfaceName, ParsedRule, Verdict, decode_network};

const ETHER_TYPE: Field = Field::Payload { base: NFT_PAYLOAD_LL_HEADER, offset: 12, len: 2 };

/// The contents of a register.
#[derive(Clone)]
enum Register<'a> {
    Field {
        field: Field,
        mask: Option<&'a [u8]>,
    },
    Constant(&'a [u8]),
    /// The result of another computation, for display.
    Computed(String),
}

struct Decoder<'a> {
    rule: ParsedRule,
    /// The IP version, if the table or an earlier condition determines it.
    family: Option<Family>,
    /// By [`register_index`].
    registers: BTreeMap<u32, Register<'a>>,
}

/// Decodes the expressions of a rule in a table of the `NFPROTO_*` family `table_family`.
pub(super) fn decode(table_family: u8, expressions: &[u8]) -> ParsedRule {
    let family = ip_family(table_family);
    let mut decoder = Decoder { rule: ParsedRule::default(), family, registers: BTreeMap::new() };
    let mut expressions = parse_expressions(expressions).peekable();
    while let Some(mut expression) = expressions.next() {
        // Older versions of nft encode a range as two comparisons.
        if let Expression::Cmp { sreg, op: NFT_CMP_GTE, value: from } = expression
            && let Some(&Expression::Cmp { sreg: next, op: NFT_CMP_LTE, value: to }) =
                expressions.peek()
            && next == sreg
        {
            expressions.next();
            expression = Expression::Range { sreg, negated: false, from, to };
        }
        decoder.add(expression);
    }
    decoder.rule
}

fn ip_family(number: u8) -> Option<Family> {
    Family::ALL.into_iter().find(|family| family.af_number() == number)
}

/// Returns a register's position in units of four bytes. Registers 1 to 4 are 16-byte aliases.
fn register_index(register: u32) -> u32 {
    register.checked_sub(NFT_REG32_00).unwrap_or_else(|| register.saturating_sub(1) * 4)
}

fn is_zero(bytes: &[u8]) -> bool {
    bytes.iter().all(|byte| *byte == 0)
}

impl<'a> Decoder<'a> {
    fn add(&mut self, expression: Expression<'a>) {
        match expression {
            Expression::Load { field, dreg } => {
                self.set(dreg, Register::Field { field, mask: None });
            }
            Expression::Immediate { value, dreg } => self.set(dreg, Register::Constant(value)),
            Expression::Bitwise { sreg, dreg, mask, xor } => {
                self.set(dreg, self.apply_mask(sreg, mask, xor));
            }
            Expression::Cmp { sreg, op, value } => self.add_comparison(sreg, op, value),
            Expression::Range { sreg, negated, from, to } => {
                self.add_range(sreg, negated, from, to);
            }
            Expression::Lookup { set, sreg, dreg, negated } => {
                self.add_lookup(&set, sreg, dreg, negated);
            }
            Expression::Store { field, sreg } => {
                let value = match self.get(sreg) {
                    Some(Register::Constant(value)) => format_operand(Some(field), value),
                    _ => self.describe(sreg),
                };
                self.rule
                    .statements
                    .push(format!("{} set {value}", format_field(field, self.family)));
            }
            // The update fails if the set is full, or if the element's limit says so.
            Expression::Dynset { set } => self.rule.add_unknown(&format!("update @{set}")),
            Expression::Counter { packets } => {
                self.rule.statements.push(format!("counter packets {packets}"));
            }
            Expression::NamedCounter { name } => {
                self.rule.statements.push(format!("counter name {name:?}"));
            }
            Expression::Verdict { code, chain } => match code {
                NF_ACCEPT => self.end_with(Verdict::Accept),
                NF_DROP => self.end_with(Verdict::Drop),
                NFT_RETURN => self.end_with(Verdict::Return),
                NFT_JUMP => self.end_with(Verdict::Jump(chain)),
                NFT_GOTO => self.end_with(Verdict::Goto(chain)),
                NFT_CONTINUE => {}
                _ => self.rule.add_unknown(&format!("verdict {code}")),
            },
            Expression::Snat => self.end_with(Verdict::Snat),
            Expression::Dnat => self.end_with(Verdict::Dnat),
            Expression::XtMatch { name, revision, info } => {
                self.rule.add_xt_match(&name, revision, info);
            }
            Expression::XtTarget { name } => self.rule.add_xt_target(&name),
            Expression::Other { name } => match name.as_str() {
                "log" | "notrack" => {
                    self.rule.may_untrack |= name == "notrack";
                    self.rule.statements.push(name);
                }
                "reject" => self.end_with(Verdict::Reject),
                "queue" => self.end_with(Verdict::Queue),
                "masq" => self.end_with(Verdict::Masquerade),
                _ => {
                    // The expression may have written to any register.
                    self.registers.clear();
                    self.rule.add_unknown(&name);
                }
            },
        }
    }

    fn end_with(&mut self, verdict: Verdict) {
        self.rule.verdict.get_or_insert(verdict);
    }

    /// Writes a register, and forgets the following ones, into which a long value extends.
    fn set(&mut self, register: u32, contents: Register<'a>) {
        let written = register_index(register);
        self.registers.retain(|index, _| *index < written);
        self.registers.insert(written, contents);
    }

    fn get(&self, register: u32) -> Option<&Register<'a>> {
        self.registers.get(&register_index(register))
    }

    /// Returns the field in a register, with its mask.
    fn field_in(&self, register: u32) -> Option<(Field, Option<&'a [u8]>)> {
        match self.get(register)? {
            Register::Field { field, mask } => Some((*field, *mask)),
            _ => None,
        }
    }

    fn apply_mask(&self, sreg: u32, mask: &'a [u8], xor: &[u8]) -> Register<'a> {
        if let Some((field, None)) = self.field_in(sreg).filter(|_| is_zero(xor)) {
            return Register::Field { field, mask: Some(mask) };
        }
        let [mask, xor] = [mask, xor].map(|value| self.describe_operand(sreg, value));
        Register::Computed(format!("{} & {mask} ^ {xor}", self.describe(sreg)))
    }

    fn add_comparison(&mut self, sreg: u32, op: u32, value: &[u8]) {
        let loaded = self.field_in(sreg).filter(|_| [NFT_CMP_EQ, NFT_CMP_NEQ].contains(&op));
        let decoded = loaded.and_then(|(field, mask)| self.decode_equality(field, mask, value));
        let Some((criterion, is_inverse)) = decoded else {
            let (left, right) = (self.describe(sreg), self.describe_operand(sreg, value));
            self.rule.add_unknown(&format!("{left} {} {right}", operator_symbol(op)));
            return;
        };
        let negated = is_inverse != (op == NFT_CMP_NEQ);
        if let (Criterion::Family(family), false) = (&criterion, negated) {
            self.family = Some(*family);
        }
        self.rule.add_match(criterion, negated);
    }

    /// Decodes `field & mask == value`. The flag is set if that is the negation of the criterion.
    fn decode_equality(
        &self,
        field: Field,
        mask: Option<&[u8]>,
        value: &[u8],
    ) -> Option<(Criterion, bool)> {
        if let Some((end, family)) = field.as_address(self.family) {
            let mask = mask.unwrap_or(&[0xff; 16]).get(..value.len())?;
            return Some((Criterion::Address(end, decode_network(family, value, mask)?), false));
        }
        let number = u32_at(value, 0);
        match (field, mask) {
            (Field::Meta(NFT_META_MARK), _) => {
                let mask = mask.map_or(Some(u32::MAX), |mask| u32_at(mask, 0))?;
                Some((Criterion::Mark { mask, value: number? }, false))
            }
            (Field::Ct(NFT_CT_STATE), Some(mask)) if is_zero(value) => {
                Some((Criterion::CtState(CtStates::from_native(u32_at(mask, 0)?)), true))
            }
            (Field::Fib { result: NFT_FIB_RESULT_OIF | NFT_FIB_RESULT_OIFNAME, flags }, None)
                if is_zero(value) || flags & NFTA_FIB_F_PRESENT != 0 =>
            {
                Some((Criterion::RouteExists(flags & !NFTA_FIB_F_PRESENT), is_zero(value)))
            }
            (_, None) => Some((self.decode_unmasked(field, value)?, false)),
            _ => None,
        }
    }

    fn decode_unmasked(&self, field: Field, value: &[u8]) -> Option<Criterion> {
        let number = u32_at(value, 0);
        let interface = |end| Criterion::Interface(end, InterfaceName::from_compared(value));
        Some(match field {
            Field::Meta(NFT_META_IIFNAME) => interface(End::Source),
            Field::Meta(NFT_META_OIFNAME) => interface(End::Destination),
            Field::Meta(NFT_META_IIF) => Criterion::InterfaceIndex(End::Source, number?),
            Field::Meta(NFT_META_OIF) => Criterion::InterfaceIndex(End::Destination, number?),
            Field::Meta(NFT_META_NFPROTO) => Criterion::Family(ip_family(*value.first()?)?),
            Field::Meta(NFT_META_PROTOCOL) | ETHER_TYPE => match be16(value)? {
                ETH_P_IP => Criterion::Family(Family::V4),
                ETH_P_IPV6 => Criterion::Family(Family::V6),
                _ => return None,
            },
            Field::Ct(NFT_CT_STATE) if number?.is_power_of_two() => {
                Criterion::CtState(CtStates::from_native(number?))
            }
            Field::Fib { result: NFT_FIB_RESULT_ADDRTYPE, flags } => {
                let end = match flags {
                    NFTA_FIB_F_SADDR => End::Source,
                    NFTA_FIB_F_DADDR => End::Destination,
                    _ => return None,
                };
                Criterion::AddressType(end, number?.try_into().ok()?)
            }
            _ if field.is_protocol(self.family) => Criterion::Protocol(*value.first()?),
            _ => Criterion::Port(
                field.as_port()?,
                vec![RangeInclusive::new(be16(value)?, be16(value)?)],
            ),
        })
    }

    fn add_range(&mut self, sreg: u32, negated: bool, from: &[u8], to: &[u8]) {
        if let Some((field, None)) = self.field_in(sreg)
            && let (Some(end), Some(from), Some(to)) = (field.as_port(), be16(from), be16(to))
        {
            self.rule.add_match(Criterion::Port(end, vec![RangeInclusive::new(from, to)]), negated);
            return;
        }
        let [from, to] = [from, to].map(|value| self.describe_operand(sreg, value));
        let not = if negated { "!= " } else { "" };
        self.rule.add_unknown(&format!("{} {not}{from}-{to}", self.describe(sreg)));
    }

    fn add_lookup(&mut self, set: &str, sreg: u32, dreg: Option<u32>, negated: bool) {
        let parts = self.registers.range(register_index(sreg)..);
        let parts: Vec<String> = parts.map(|(_, part)| self.describe_contents(part)).collect();
        let key = parts.join(" . ");
        // nft gives this name to a set that is written inside a rule.
        let is_anonymous = set.starts_with("__set") || set.starts_with("__map");
        let set = if is_anonymous { "{ ... }".to_owned() } else { format!("@{set}") };
        let not = if negated { "!= " } else { "" };
        match dreg {
            Some(NFT_REG_VERDICT) => self.end_with(Verdict::Map(format!("{key} vmap {set}"))),
            Some(dreg) => {
                self.rule.add_unknown(&format!("{key} {set}"));
                self.set(dreg, Register::Computed(format!("map {set}")));
            }
            None => self.rule.add_unknown(&format!("{key} {not}{set}")),
        }
    }

    fn describe(&self, register: u32) -> String {
        self.get(register).map_or_default(|contents| self.describe_contents(contents))
    }

    fn describe_contents(&self, contents: &Register<'_>) -> String {
        match *contents {
            Register::Field { field, mask: None } => format_field(field, self.family),
            Register::Field { field, mask: Some(mask) } => {
                format!(
                    "{} & {}",
                    format_field(field, self.family),
                    format_operand(Some(field), mask)
                )
            }
            Register::Constant(value) => format_operand(None, value),
            Register::Computed(ref text) => text.clone(),
        }
    }

    /// Formats a value that is compared or combined with a register.
    fn describe_operand(&self, register: u32, value: &[u8]) -> String {
        format_operand(self.field_in(register).map(|(field, _)| field), value)
    }
}
