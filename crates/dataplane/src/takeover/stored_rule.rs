//! Reads another program's nftables rules as raw attributes, so that they can be moved or
//! rewritten without being understood.

use weft_netlink::codec::{Writer, attr, nfgen_header, text};
use weft_netlink::socket::{NetlinkError, NetlinkSocket};
use weft_netlink::uapi::*;
use weft_nftables::batch::{Batch, attrs_for_table, ignore_enoent};

use crate::foreign::forward_chains::expressions;

/// A rule as the kernel dumps it.
#[derive(Debug, Clone)]
pub(super) struct StoredRule {
    family: u8,
    chain: String,
    handle: Vec<u8>,
    expressions: Vec<u8>,
    userdata: Vec<u8>,
}

/// Lists the rules of a chain. A chain or table that does not exist has none.
pub(super) fn list_rules(
    socket: &mut NetlinkSocket,
    family: u8,
    table: &str,
    chain: &str,
) -> Result<Vec<StoredRule>, NetlinkError> {
    let request = |w: &mut Writer| {
        nfgen_header(w, family, 0);
        w.attr_str(NFTA_RULE_TABLE, table);
        w.attr_str(NFTA_RULE_CHAIN, chain);
    };
    socket.retry_or_accept(|socket| {
        let mut rules = Vec::new();
        ignore_enoent(socket.dump_nft(NFT_MSG_GETRULE, request, |_, payload| {
            let Some(body) = attrs_for_table(payload, table) else { return };
            let bytes = |kind| attr(body, kind).unwrap_or_default().to_vec();
            rules.push(StoredRule {
                family,
                chain: text(&bytes(NFTA_RULE_CHAIN)),
                handle: bytes(NFTA_RULE_HANDLE),
                expressions: bytes(NFTA_RULE_EXPRESSIONS),
                userdata: bytes(NFTA_RULE_USERDATA),
            });
        }))?;
        rules.retain(|rule| rule.chain == chain);
        Ok(rules)
    })
}

fn position(bytes: &[u8], part: &str) -> Option<usize> {
    bytes.windows(part.len().max(1)).position(|window| window == part.as_bytes())
}

impl StoredRule {
    /// Returns true if the rule's comment contains `part`. iptables-nft keeps comments in a match
    /// expression or in the user data, depending on its version.
    pub(super) fn mentions(&self, part: &str) -> bool {
        position(&self.expressions, part).or_else(|| position(&self.userdata, part)).is_some()
    }

    /// Returns the comment of a rule that nft wrote.
    pub(super) fn comment(&self) -> Option<String> {
        weft_nftables::batch::parse_comment(&self.userdata)
    }

    /// Returns the chain that the rule jumps to.
    pub(super) fn jump_target(&self) -> Option<String> {
        let mut immediates = expressions(&self.expressions).filter(|(name, _)| name == "immediate");
        // NFTA_IMMEDIATE_DATA, NFTA_DATA_VERDICT, NFTA_VERDICT_CHAIN
        immediates.find_map(|(_, data)| attr(attr(attr(data, 2)?, 2)?, 2).map(text))
    }

    pub(super) fn delete(&self, batch: &mut Batch<'_>) {
        batch.add_in_family(NFT_MSG_DELRULE, 0, self.family, |w| {
            w.attr_str(NFTA_RULE_CHAIN, &self.chain);
            w.attr(NFTA_RULE_HANDLE, &self.handle);
        });
    }

    /// Moves the rule to the end of another chain of its table.
    pub(super) fn move_to(&self, batch: &mut Batch<'_>, chain: &str) {
        self.delete(batch);
        batch.add_in_family(NFT_MSG_NEWRULE, NLM_F_CREATE | NLM_F_APPEND, self.family, |w| {
            self.write(w, chain);
        });
    }

    /// Replaces `from` with `to` in the rule's comment, in place. Both must have the same length.
    pub(super) fn replace_comment(&self, batch: &mut Batch<'_>, from: &str, to: &str) {
        let mut changed = self.clone();
        for bytes in [&mut changed.expressions, &mut changed.userdata] {
            if let Some(start) = position(bytes, from) {
                bytes.iter_mut().skip(start).zip(to.bytes()).for_each(|(old, new)| *old = new);
            }
        }
        batch.add_in_family(NFT_MSG_NEWRULE, NLM_F_REPLACE, self.family, |w| {
            w.attr(NFTA_RULE_HANDLE, &self.handle);
            changed.write(w, &self.chain);
        });
    }

    fn write(&self, w: &mut Writer, chain: &str) {
        w.attr_str(NFTA_RULE_CHAIN, chain);
        w.nest(NFTA_RULE_EXPRESSIONS, |w| w.raw(&self.expressions));
        if !self.userdata.is_empty() {
            w.attr(NFTA_RULE_USERDATA, &self.userdata);
        }
    }
}
