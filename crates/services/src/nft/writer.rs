//! Writes the table to the kernel.
//!
//! A rebuild fills a new generation of sets while the old one still serves, and then switches the
//! rules in one transaction. It never reads the old elements, because the time to dump a set grows
//! with the square of its size.

use std::collections::BTreeSet;

use netlink_sys::protocols::NETLINK_NETFILTER;
use weft_netlink::codec::{Writer, attr, text};
use weft_netlink::socket::{NetlinkError, NetlinkSocket};
use weft_netlink::uapi::*;
use weft_nftables::batch::{
    Batch, ElementChunks, attrs_for_table, ignore_enoent, read_chains, write_chain,
    write_table_query,
};
use weft_nftables::expr::Rule;

use super::TABLE;
use super::rules::{ENTRY_CHAIN, RuleBuilder, chain_of};
use super::sets::{Delta, Key, Set, SharedRule, Value, encode_endpoint};
use crate::model::NodeSettings;

/// Number of element changes at which a transaction is committed. The kernel runs one transaction
/// at a time, so a larger one would make a pod's ADD wait.
pub(crate) const TRANSACTION_ELEMENTS: usize = 512;

pub(crate) struct TableWriter {
    pub socket: NetlinkSocket,
    rules: RuleBuilder,
    /// The shared rules of the current generation. Unused ones remain until the next rebuild.
    shared_rules: BTreeSet<SharedRule>,
    /// Whether the current generation is still being filled, so that no rule refers to it yet.
    is_rebuilding: bool,
}

impl TableWriter {
    pub(crate) fn open() -> Result<Self, NetlinkError> {
        Ok(Self {
            socket: NetlinkSocket::open(NETLINK_NETFILTER)?,
            rules: RuleBuilder { generation: 0 },
            shared_rules: BTreeSet::new(),
            is_rebuilding: false,
        })
    }

    /// Returns true if the table exists and has its rules.
    pub(crate) fn is_installed(&mut self) -> Result<bool, NetlinkError> {
        if self.read_set_names()?.is_empty() {
            return Ok(false);
        }
        let chains = self.socket.retry_or_accept(|socket| read_chains(socket, TABLE))?;
        Ok(chains.get(ENTRY_CHAIN).is_some_and(|chain| !chain.rules.is_empty()))
    }

    /// Deletes the table, and returns whether it existed.
    pub(crate) fn remove(&mut self) -> Result<bool, NetlinkError> {
        if self.read_set_names()?.is_empty() {
            return Ok(false);
        }
        let mut batch = Batch::new(&mut self.socket, TABLE);
        batch.remove_table();
        batch.commit().map(|()| true)
    }

    /// Creates an empty generation of sets, which [`Self::apply`] then fills.
    pub(crate) fn begin_rebuild(&mut self) -> Result<(), NetlinkError> {
        let existing = self.read_set_names()?;
        // Reuse the names of a failed rebuild, so that repeated failures do not pile up sets.
        if !self.is_rebuilding {
            let generations =
                existing.iter().filter_map(|name| name.rsplit_once('-')?.1.parse().ok());
            self.rules.generation = generations.max().unwrap_or(0_u32).wrapping_add(1);
        }
        self.is_rebuilding = true;
        self.shared_rules.clear();
        let mut batch = Batch::new(&mut self.socket, TABLE);
        batch.add(NFT_MSG_NEWTABLE, NLM_F_CREATE, |w| w.attr_be32(NFTA_TABLE_FLAGS, 0));
        for ((set, family), id) in Set::all().zip(1..) {
            let name = set.name(family, self.rules.generation);
            if existing.contains(&name) {
                if set == Set::Affinity {
                    continue;
                }
                batch.add(NFT_MSG_DELSET, 0, |w| w.attr_str(NFTA_SET_NAME, &name));
            }
            batch.add(NFT_MSG_NEWSET, NLM_F_CREATE, |w| {
                w.attr_str(NFTA_SET_NAME, &name);
                w.attr_be32(NFTA_SET_ID, id);
                set.write_definition(w, family);
            });
        }
        batch.commit()
    }

    /// Replaces all rules with ones for the new generation, and then deletes everything else.
    pub(crate) fn finish_rebuild(
        &mut self,
        settings: &NodeSettings,
        tunnel_ports: [u16; 2],
        first_packet: bool,
    ) -> Result<(), NetlinkError> {
        let mut obsolete = self.socket.retry_or_accept(|socket| read_chains(socket, TABLE))?;
        let mut chains = self.rules.chains(settings, tunnel_ports);
        if first_packet {
            self.rules.add_fast_path_rules(&mut chains);
        }
        let mut batch = Batch::new(&mut self.socket, TABLE);
        batch.add(NFT_MSG_DELRULE, 0, |_| {});
        for chain in &chains {
            match obsolete.remove(&chain.name) {
                Some(existing) if existing.hook == chain.hook => continue,
                Some(_) => batch.add(NFT_MSG_DELCHAIN, 0, |w| write_chain(w, &chain.name, None)),
                None => {}
            }
            batch.add(NFT_MSG_NEWCHAIN, NLM_F_CREATE, |w| {
                write_chain(w, &chain.name, chain.hook.as_ref());
            });
        }
        for rule in &self.shared_rules {
            obsolete.remove(&chain_of(*rule));
            add_rule(&mut batch, &chain_of(*rule), self.rules.shared_rule(*rule), 0);
        }
        for chain in chains {
            for rule in chain.rules {
                add_rule(&mut batch, &chain.name, rule, NLM_F_APPEND);
            }
        }
        batch.commit()?;
        self.is_rebuilding = false;

        // This is a separate transaction, because packets may still be traversing the old rules.
        let mut obsolete_sets = self.read_set_names()?;
        for (set, family) in Set::all() {
            obsolete_sets.remove(&set.name(family, self.rules.generation));
        }
        let mut batch = Batch::new(&mut self.socket, TABLE);
        for name in &obsolete_sets {
            batch.add(NFT_MSG_DELSET, 0, |w| w.attr_str(NFTA_SET_NAME, name));
        }
        for name in obsolete.keys() {
            batch.add(NFT_MSG_DELCHAIN, 0, |w| write_chain(w, name, None));
        }
        batch.commit()
    }

    /// Changes elements in one transaction. After an error, the table must be rebuilt.
    pub(crate) fn apply(&mut self, mut delta: Delta) -> Result<(), NetlinkError> {
        if delta.len() == 0 {
            return Ok(());
        }
        let required = delta.added.iter().filter_map(|(key, value)| key.required_rule(*value));
        let new_rules: Vec<_> = required.filter(|rule| self.shared_rules.insert(*rule)).collect();
        let mut batch = Batch::new(&mut self.socket, TABLE);
        for rule in new_rules {
            let chain = chain_of(rule);
            if !matches!(rule, SharedRule::AllowPrefix(..)) {
                batch.add(NFT_MSG_NEWCHAIN, NLM_F_CREATE, |w| write_chain(w, &chain, None));
            }
            if !self.is_rebuilding {
                add_rule(&mut batch, &chain, self.rules.shared_rule(rule), 0);
            }
            if let SharedRule::ChooseEndpoint(family, size) = rule {
                delta.add(Key::Size(family, size), Value::Jump(rule));
            }
        }
        for (message, flags, elements) in [
            (NFT_MSG_DELSETELEM, 0, delta.removed),
            (NFT_MSG_NEWSETELEM, NLM_F_CREATE, delta.added),
        ] {
            let mut chunks = ElementChunks::new(message, flags);
            let (mut current, mut name) = (None, String::new());
            for (key, value) in elements {
                let (set, family) = key.set();
                if current.replace((set, family)) != current {
                    name = set.name(family, self.rules.generation);
                }
                chunks.push(&mut batch, &name, |w| {
                    w.nest(NFTA_SET_ELEM_KEY, |w| w.attr(NFTA_DATA_VALUE, &key.encode()));
                    if message == NFT_MSG_NEWSETELEM && value != Value::Member {
                        w.nest(NFTA_SET_ELEM_DATA, |w| write_value(w, value));
                    }
                });
            }
            chunks.flush(&mut batch);
        }
        batch.commit()
    }

    fn read_set_names(&mut self) -> Result<BTreeSet<String>, NetlinkError> {
        self.socket.retry_or_accept(|socket| {
            let mut names = BTreeSet::new();
            let query = |w: &mut Writer| write_table_query(w, TABLE);
            ignore_enoent(socket.dump_nft(NFT_MSG_GETSET, query, |_, payload| {
                let body = attrs_for_table(payload, TABLE).unwrap_or_default();
                names.extend(attr(body, NFTA_SET_NAME).map(text));
            }))?;
            Ok(names)
        })
    }
}

/// Adds a rule at the start of a chain or, with `NLM_F_APPEND`, at its end.
fn add_rule(batch: &mut Batch<'_>, chain: &str, rule: Rule, flags: u16) {
    batch.add(NFT_MSG_NEWRULE, NLM_F_CREATE | flags, |w| {
        w.attr_str(NFTA_RULE_CHAIN, chain);
        w.nest(NFTA_RULE_EXPRESSIONS, |w| w.raw(&rule.build()));
    });
}

fn write_value(w: &mut Writer, value: Value) {
    match value {
        Value::Member => {}
        Value::Target(target) => w.attr_u32(NFTA_DATA_VALUE, target),
        Value::Endpoint(endpoint) => w.attr(NFTA_DATA_VALUE, &encode_endpoint(endpoint)),
        Value::Jump(rule) => w.nest(NFTA_DATA_VERDICT, |w| {
            w.attr_be32(NFTA_VERDICT_CODE, NFT_JUMP.cast_unsigned());
            w.attr_str(NFTA_VERDICT_CHAIN, &chain_of(rule));
        }),
    }
}
