//! Dumps tables, chains and rules. Chains and rules are streamed, because a table can be very large.

use weft_netlink::codec::{Writer, attr, attrs, be32, be64, nfgen_header, text};
use weft_netlink::socket::{NetlinkError, NetlinkSocket};
use weft_netlink::uapi::*;

use super::decode::decode;
use super::rule::ParsedRule;
use crate::batch::{ignore_enoent, parse_comment};

/// The rules that a dump returns. The kernel applies this filter, so other rules cost nothing.
#[derive(Debug, Clone, Copy)]
pub struct Scope<'a> {
    family: u8,
    table: Option<&'a str>,
    chain: Option<&'a str>,
}

impl<'a> Scope<'a> {
    /// The whole ruleset, including kube-proxy's large tables.
    pub const ALL: Self = Self { family: AF_UNSPEC, table: None, chain: None };

    /// Selects a table of an `NFPROTO_*` family.
    pub fn table(family: u8, table: &'a str) -> Self {
        Self { family, table: Some(table), chain: None }
    }

    /// Selects one chain.
    pub fn chain(family: u8, table: &'a str, chain: &'a str) -> Self {
        Self { family, table: Some(table), chain: Some(chain) }
    }

    fn write_query(self, w: &mut Writer) {
        nfgen_header(w, self.family, 0);
        if let Some(table) = self.table {
            w.attr_str(NFTA_RULE_TABLE, table);
        }
        if let Some(chain) = self.chain {
            w.attr_str(NFTA_RULE_CHAIN, chain);
        }
    }
}

/// A rule in the kernel's encoding, which can be written back without being understood.
#[derive(Debug, Clone, Copy)]
pub struct RawRule<'a> {
    /// The `NFPROTO_*` family of its table.
    pub family: u8,
    /// The `NFTA_RULE_*` attributes.
    pub attributes: &'a [u8],
}

impl<'a> RawRule<'a> {
    /// Wraps the payload of a message about a rule.
    pub fn from_message(payload: &'a [u8]) -> Option<Self> {
        split_message(payload).map(|(family, attributes)| Self { family, attributes })
    }

    /// Returns the name of the rule's table.
    pub fn table(self) -> String {
        text(self.bytes(NFTA_RULE_TABLE))
    }

    /// Returns the name of the rule's chain.
    pub fn chain(self) -> String {
        text(self.bytes(NFTA_RULE_CHAIN))
    }

    /// Returns the encoded expressions.
    pub fn expressions(self) -> &'a [u8] {
        self.bytes(NFTA_RULE_EXPRESSIONS)
    }

    /// Returns the user data, which may be empty.
    pub fn userdata(self) -> &'a [u8] {
        self.bytes(NFTA_RULE_USERDATA)
    }

    /// Decodes the rule.
    pub fn parse(self) -> ParsedRule {
        let mut rule = decode(self.family, self.expressions());
        rule.chain = self.chain();
        rule.handle = be64(self.bytes(NFTA_RULE_HANDLE)).unwrap_or_default();
        rule.comments.extend(parse_comment(self.userdata()));
        rule
    }

    fn bytes(self, kind: u16) -> &'a [u8] {
        attr(self.attributes, kind).unwrap_or_default()
    }
}

/// A chain, without its rules.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ParsedChain {
    /// The `NFPROTO_*` family of its table.
    pub family: u8,
    /// The name of its table.
    pub table: String,
    /// The chain's name.
    pub name: String,
    /// `None` for a regular chain.
    pub base: Option<BaseChain>,
}

/// The properties of a chain that is attached to a hook.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BaseChain {
    /// `filter`, `nat` or `route`.
    pub kind: String,
    /// The hook number, whose meaning depends on the family.
    pub hook: u32,
    /// The priority on that hook.
    pub priority: i32,
    /// Whether the policy is drop.
    pub policy_drop: bool,
    /// The devices of an ingress or egress chain.
    pub devices: Vec<String>,
}

impl ParsedChain {
    /// Parses the payload of a message about a chain.
    pub fn from_message(payload: &[u8]) -> Option<Self> {
        let (family, body) = split_message(payload)?;
        let (table, name) = (attr(body, NFTA_CHAIN_TABLE)?, attr(body, NFTA_CHAIN_NAME)?);
        Some(Self { family, table: text(table), name: text(name), base: BaseChain::parse(body) })
    }

    /// Returns whether this is a base chain on `hook`.
    pub fn is_on_hook(&self, hook: u32) -> bool {
        self.base.as_ref().is_some_and(|base| base.hook == hook)
    }
}

impl BaseChain {
    fn parse(body: &[u8]) -> Option<Self> {
        let hook = attr(body, NFTA_CHAIN_HOOK)?;
        let devices = match attr(hook, NFTA_HOOK_DEVS) {
            Some(list) => attrs(list).map(|(_, name)| text(name)).collect(),
            None => Vec::from_iter(attr(hook, NFTA_HOOK_DEV).map(text)),
        };
        Some(Self {
            kind: attr(body, NFTA_CHAIN_TYPE).map_or_default(text),
            hook: be32(attr(hook, NFTA_HOOK_HOOKNUM)?)?,
            priority: be32(attr(hook, NFTA_HOOK_PRIORITY)?)?.cast_signed(),
            policy_drop: attr(body, NFTA_CHAIN_POLICY).and_then(be32)
                == Some(NF_DROP.cast_unsigned()),
            devices,
        })
    }
}

/// Returns the family in a message's `struct nfgenmsg`, and the attributes that follow.
fn split_message(payload: &[u8]) -> Option<(u8, &[u8])> {
    payload.split_first_chunk::<4>().map(|([family, ..], body)| (*family, body))
}

/// Returns the name of the table that a message about a table, chain, rule or set refers to.
pub fn table_name(payload: &[u8]) -> Option<String> {
    attr(split_message(payload)?.1, NFTA_TABLE_NAME).map(text)
}

/// Returns the family and the name of every table.
pub fn list_tables(socket: &mut NetlinkSocket) -> Result<Vec<(u8, String)>, NetlinkError> {
    let mut tables = Vec::new();
    let query = |w: &mut Writer| nfgen_header(w, AF_UNSPEC, 0);
    socket.dump_nft(NFT_MSG_GETTABLE, query, |_, payload| {
        tables.extend(payload.first().copied().zip(table_name(payload)));
    })?;
    Ok(tables)
}

/// Visits every chain of an `NFPROTO_*` family, or of all families for `AF_UNSPEC`.
pub fn for_each_chain(
    socket: &mut NetlinkSocket,
    family: u8,
    mut visit: impl FnMut(ParsedChain),
) -> Result<(), NetlinkError> {
    let query = |w: &mut Writer| nfgen_header(w, family, 0);
    socket.dump_nft(NFT_MSG_GETCHAIN, query, |_, payload| {
        if let Some(chain) = ParsedChain::from_message(payload) {
            visit(chain);
        }
    })
}

/// Visits the rules in `scope`, in order. A missing table or chain counts as empty.
pub fn for_each_rule(
    socket: &mut NetlinkSocket,
    scope: Scope<'_>,
    mut visit: impl FnMut(ParsedRule),
) -> Result<(), NetlinkError> {
    for_each_raw_rule(socket, scope, |rule| visit(rule.parse()))
}

/// Like [`for_each_rule`], but does not decode the rules.
pub fn for_each_raw_rule(
    socket: &mut NetlinkSocket,
    scope: Scope<'_>,
    mut visit: impl FnMut(RawRule<'_>),
) -> Result<(), NetlinkError> {
    let query = |w: &mut Writer| scope.write_query(w);
    ignore_enoent(socket.dump_nft(NFT_MSG_GETRULE, query, |_, payload| {
        if let Some(rule) = RawRule::from_message(payload) {
            visit(rule);
        }
    }))
}
