//! Writes a table of any family from a description of its sets and chains.
//!
//! A rebuild fills a new *generation* of the sets while the old one still serves, and then switches
//! the rules in one transaction. Dynamic sets belong to no generation, and keep their elements.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use netlink_sys::protocols::NETLINK_NETFILTER;

use crate::batch::{Batch, ElementChunks, attrs_for_table, ignore_enoent, write_device_chain};
use crate::expr::Rule;
use crate::types::{CLASSID, Hook, IFNAME, IPV6, concat};
use weft_netlink::codec::{Writer, attr, attrs, be64, nfgen_header, text};
use weft_netlink::socket::{NetlinkError, NetlinkSocket};
use weft_netlink::uapi::*;

/// The definition of a set or map.
#[derive(Debug, Clone)]
pub struct SetSpec {
    /// The name, without a generation.
    pub name: &'static str,
    /// The [data types](crate::types) of the key's fields.
    pub key: Vec<u32>,
    /// The data types of the value's fields. Empty for a set.
    pub value: Vec<u32>,
    /// For a set that rules change: its capacity, and the timeout of its elements.
    pub dynamic: Option<(u32, Option<Duration>)>,
}

impl SetSpec {
    /// Describes a set or map that only user space changes.
    pub fn new(name: &'static str, key: &[u32], value: &[u32]) -> Self {
        Self { name, key: key.into(), value: value.into(), dynamic: None }
    }

    /// Allows rules to change the set.
    pub fn dynamic(self, capacity: u32, timeout: Option<Duration>) -> Self {
        Self { dynamic: Some((capacity, timeout)), ..self }
    }

    fn write_definition(&self, w: &mut Writer) {
        let len = |types: &[u32]| {
            types.iter().map(|it| if [IPV6, IFNAME].contains(it) { 16 } else { 4 }).sum()
        };
        w.attr_be32(NFTA_SET_KEY_TYPE, concat(&self.key));
        w.attr_be32(NFTA_SET_KEY_LEN, len(&self.key));
        let mut flags = 0;
        if !self.value.is_empty() {
            flags |= NFT_SET_MAP;
            w.attr_be32(NFTA_SET_DATA_TYPE, concat(&self.value));
            w.attr_be32(NFTA_SET_DATA_LEN, len(&self.value));
        }
        if let Some((capacity, timeout)) = self.dynamic {
            flags |= NFT_SET_EVAL;
            w.nest(NFTA_SET_DESC, |w| w.attr_be32(NFTA_SET_DESC_SIZE, capacity));
            if let Some(timeout) = timeout {
                flags |= NFT_SET_TIMEOUT;
                w.attr(NFTA_SET_TIMEOUT, &(timeout.as_millis() as u64).to_be_bytes());
            }
        }
        w.attr_be32(NFTA_SET_FLAGS, flags);
        // Tell `nft list` that the key (record 0) or the value (record 1) is in host byte order.
        let records = (0..)
            .zip([&self.key, &self.value])
            .filter(|(_, types)| matches!(types[..], [CLASSID | IFNAME]));
        let data: Vec<u8> = records
            .flat_map(|(record, _)| [record, 4].into_iter().chain(1_u32.to_ne_bytes()))
            .collect();
        w.attr(NFTA_SET_USERDATA, &data);
    }
}

/// A chain with its rules. A chain of a given name must always have the same hook.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ChainSpec {
    name: String,
    hook: Option<Hook>,
    device: Option<String>,
    rules: Vec<Vec<u8>>,
}

impl ChainSpec {
    /// Describes a regular chain.
    pub fn new(name: &str, rules: impl IntoIterator<Item = Rule>) -> Self {
        let rules = rules.into_iter().map(Rule::build).collect();
        Self { name: name.to_owned(), hook: None, device: None, rules }
    }

    fn create(&self, batch: &mut Batch<'_>) {
        batch.add(NFT_MSG_NEWCHAIN, NLM_F_CREATE, |w| {
            write_device_chain(w, &self.name, self.hook.as_ref(), self.device.as_deref());
        });
    }

    fn flush(&self, batch: &mut Batch<'_>) {
        batch.add(NFT_MSG_DELRULE, 0, |w| w.attr_str(NFTA_RULE_CHAIN, &self.name));
    }

    fn append_rules(&self, batch: &mut Batch<'_>) {
        for rule in &self.rules {
            batch.add(NFT_MSG_NEWRULE, NLM_F_CREATE | NLM_F_APPEND, |w| {
                w.attr_str(NFTA_RULE_CHAIN, &self.name);
                w.nest(NFTA_RULE_EXPRESSIONS, |w| w.raw(rule));
            });
        }
    }

    /// Makes it a base chain of the type `kind`.
    pub fn with_hook(self, kind: &str, hook: u32, priority: i32) -> Self {
        Self { hook: Some(Hook { kind: kind.to_owned(), hook, priority }), ..self }
    }

    /// Makes it the base chain for the frames that arrive on an interface.
    pub fn on_ingress(self, device: &str) -> Self {
        Self { device: Some(device.to_owned()), ..self.with_hook("filter", NF_NETDEV_INGRESS, 0) }
    }
}

/// An element of a set or map.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Element {
    /// The [`SetSpec::name`].
    pub set: &'static str,
    /// The key, with each field padded to four bytes.
    pub key: Vec<u8>,
    /// The value. Empty for a set.
    pub value: Vec<u8>,
}

/// The writer of one table.
pub struct Table {
    socket: NetlinkSocket,
    family: u8,
    name: &'static str,
    sets: Vec<SetSpec>,
    generation: u32,
    /// The chains that were last written. `None` until a rebuild has been completed.
    chains: Option<Vec<ChainSpec>>,
}

impl Table {
    /// Opens a socket for the table `name` of the `NFPROTO_*` family. Changes nothing.
    pub fn open(family: u8, name: &'static str, sets: Vec<SetSpec>) -> Result<Self, NetlinkError> {
        let socket = NetlinkSocket::open(NETLINK_NETFILTER)?;
        Ok(Self { socket, family, name, sets, generation: 0, chains: None })
    }

    /// Like [`Self::open`], with [`NetlinkSocket::open_unreported`].
    pub fn open_unreported(
        family: u8,
        name: &'static str,
        sets: Vec<SetSpec>,
    ) -> Result<Self, NetlinkError> {
        Ok(Self {
            socket: NetlinkSocket::open_unreported()?,
            family,
            name,
            sets,
            generation: 0,
            chains: None,
        })
    }

    /// Returns the netlink port ID in the notifications about this writer's changes.
    pub fn port(&self) -> u32 {
        self.socket.port()
    }

    /// Returns the name by which rules must refer to a set.
    pub fn set_name(&self, set: &str) -> String {
        let is_dynamic = self.sets.iter().any(|it| it.name == set && it.dynamic.is_some());
        if is_dynamic { set.to_owned() } else { format!("{set}-{}", self.generation) }
    }

    /// Creates the table and an empty generation of sets. [`Self::set_chains`] puts them into effect.
    pub fn begin_rebuild(&mut self) -> Result<(), NetlinkError> {
        let existing = self.read_names(NFT_MSG_GETSET, NFTA_SET_NAME)?;
        // Reuse the names of a failed rebuild, so that repeated failures do not pile up sets.
        if self.chains.take().is_some() || self.generation == 0 {
            let generations =
                existing.iter().filter_map(|name| name.rsplit_once('-')?.1.parse().ok());
            self.generation = generations.max().unwrap_or(0_u32).wrapping_add(1);
        }
        let sets: Vec<_> =
            self.sets.iter().map(|set| (self.set_name(set.name), set.clone())).collect();
        let mut batch = self.batch();
        batch.add(NFT_MSG_NEWTABLE, NLM_F_CREATE, |w| w.attr_be32(NFTA_TABLE_FLAGS, 0));
        for ((name, set), id) in sets.iter().zip(1..) {
            if existing.contains(name) {
                if set.dynamic.is_some() {
                    continue;
                }
                batch.add(NFT_MSG_DELSET, 0, |w| w.attr_str(NFTA_SET_NAME, name));
            }
            batch.add(NFT_MSG_NEWSET, NLM_F_CREATE, |w| {
                w.attr_str(NFTA_SET_NAME, name);
                w.attr_be32(NFTA_SET_ID, id);
                set.write_definition(w);
            });
        }
        batch.commit()
    }

    /// Replaces all rules unless they are unchanged, and then deletes the unused chains and sets.
    pub fn set_chains(&mut self, chains: Vec<ChainSpec>) -> Result<(), NetlinkError> {
        if self.chains.as_ref() == Some(&chains) {
            return Ok(());
        }
        let mut old_chains =
            BTreeSet::from_iter(self.read_names(NFT_MSG_GETCHAIN, NFTA_CHAIN_NAME)?);
        let mut old_sets = self.read_names(NFT_MSG_GETSET, NFTA_SET_NAME)?;
        old_sets.retain(|name| self.sets.iter().all(|set| self.set_name(set.name) != *name));
        let mut batch = self.batch();
        batch.add(NFT_MSG_DELRULE, 0, |_| {});
        chains
            .iter()
            .filter(|it| !old_chains.remove(&it.name))
            .for_each(|it| it.create(&mut batch));
        chains.iter().for_each(|it| it.append_rules(&mut batch));
        batch.commit()?;
        self.chains = Some(chains);

        // This is a separate transaction, because packets may still be traversing the old rules.
        let mut batch = self.batch();
        for name in &old_sets {
            batch.add(NFT_MSG_DELSET, 0, |w| w.attr_str(NFTA_SET_NAME, name));
        }
        for name in &old_chains {
            batch.add(NFT_MSG_DELCHAIN, 0, |w| w.attr_str(NFTA_CHAIN_NAME, name));
        }
        batch.commit()
    }

    /// Like [`Self::set_chains`], but writes only the chains that differ from those last written.
    pub fn update_chains(&mut self, chains: Vec<ChainSpec>) -> Result<(), NetlinkError> {
        let Some(written) = self.chains.as_ref().filter(|it| **it != chains) else {
            return self.set_chains(chains);
        };
        let mut unused = BTreeMap::from_iter(written.iter().map(|it| (&it.name, it)));
        let (mut batch, mut changed) =
            (Batch::new(&mut self.socket, self.name).with_family(self.family), Vec::new());
        for chain in &chains {
            match unused.remove(&chain.name) {
                Some(old) if old == chain => continue,
                Some(old) => old.flush(&mut batch),
                None => chain.create(&mut batch),
            }
            changed.push(chain);
        }
        changed.into_iter().for_each(|it| it.append_rules(&mut batch));
        unused.values().for_each(|it| it.flush(&mut batch));
        for name in unused.keys() {
            batch.add(NFT_MSG_DELCHAIN, 0, |w| w.attr_str(NFTA_CHAIN_NAME, name));
        }
        batch.commit()?;
        self.chains = Some(chains);
        Ok(())
    }

    /// Returns true if the kernel has as many rules as were last written.
    pub fn has_all_rules(&mut self) -> Result<bool, NetlinkError> {
        let written = self.chains.as_ref().map(|all| all.iter().map(|it| it.rules.len()).sum());
        Ok(written == Some(self.read_names(NFT_MSG_GETRULE, NFTA_RULE_CHAIN)?.len()))
    }

    /// Replaces the elements `old` with `new` in one transaction. Only the differences are written.
    pub fn replace_elements(
        &mut self,
        old: &BTreeSet<Element>,
        new: &BTreeSet<Element>,
    ) -> Result<(), NetlinkError> {
        if old == new {
            return Ok(());
        }
        let names: Vec<_> =
            self.sets.iter().map(|set| (set.name, self.set_name(set.name))).collect();
        let mut batch = self.batch();
        for (message, flags, elements) in [
            (NFT_MSG_DELSETELEM, 0, old.difference(new)),
            (NFT_MSG_NEWSETELEM, NLM_F_CREATE, new.difference(old)),
        ] {
            let mut chunks = ElementChunks::new(message, flags);
            for Element { set, key, value } in elements {
                let name = names.iter().find(|(it, _)| it == set).map_or(*set, |(_, name)| name);
                chunks.push(&mut batch, name, |w| {
                    w.nest(NFTA_SET_ELEM_KEY, |w| w.attr(NFTA_DATA_VALUE, key));
                    if message == NFT_MSG_NEWSETELEM && !value.is_empty() {
                        w.nest(NFTA_SET_ELEM_DATA, |w| w.attr(NFTA_DATA_VALUE, value));
                    }
                });
            }
            chunks.flush(&mut batch);
        }
        batch.commit()
    }

    /// Returns the keys in a set. A missing set counts as empty.
    pub fn read_keys(&mut self, set: &str) -> Result<Vec<Vec<u8>>, NetlinkError> {
        Ok(self.read_expiring_keys(set)?.into_iter().map(|(key, _)| key).collect())
    }

    /// Like [`Self::read_keys`], for a set that another writer may have created.
    pub fn read_keys_of_all_generations(
        &mut self,
        set: &str,
    ) -> Result<Vec<Vec<u8>>, NetlinkError> {
        let mut keys = Vec::new();
        for name in self.read_names(NFT_MSG_GETSET, NFTA_SET_NAME)? {
            if name.rsplit_once('-').is_some_and(|(stem, _)| stem == set) {
                keys.extend(self.read_keys_with(&name, |_| None)?.into_iter().map(|(key, _)| key));
            }
        }
        Ok(keys)
    }

    /// Like [`Self::read_keys`], with the milliseconds until each key expires, or 0 if it never does.
    pub fn read_expiring_keys(&mut self, set: &str) -> Result<Vec<(Vec<u8>, u64)>, NetlinkError> {
        self.read_keys_with(&self.set_name(set), |it| be64(attr(it, NFTA_SET_ELEM_EXPIRATION)?))
    }

    /// Like [`Self::read_keys`], with the bytes that each key's counter has counted.
    pub fn read_byte_counters(&mut self, set: &str) -> Result<Vec<(Vec<u8>, u64)>, NetlinkError> {
        self.read_keys_with(&self.set_name(set), |it| {
            be64(attr(attr(attr(it, NFTA_SET_ELEM_EXPR)?, 2)?, NFTA_COUNTER_BYTES)?)
        })
    }

    fn read_keys_with(
        &mut self,
        set_name: &str,
        number_of: fn(&[u8]) -> Option<u64>,
    ) -> Result<Vec<(Vec<u8>, u64)>, NetlinkError> {
        let lists = self.dump(NFT_MSG_GETSETELEM, Some(set_name), 3)?;
        let elements = lists.iter().flat_map(|list| attrs(list));
        Ok(elements
            .filter_map(|(_, it)| {
                let key = attr(attr(it, NFTA_SET_ELEM_KEY)?, NFTA_DATA_VALUE)?.to_vec();
                Some((key, number_of(it).unwrap_or(0)))
            })
            .collect())
    }

    /// Deletes the table, and returns whether it existed.
    pub fn remove(&mut self) -> Result<bool, NetlinkError> {
        self.chains = None;
        if self.read_names(NFT_MSG_GETTABLE, 1)?.is_empty() {
            return Ok(false);
        }
        let mut batch = self.batch();
        batch.remove_table();
        batch.commit().map(|()| true)
    }

    fn batch(&mut self) -> Batch<'_> {
        Batch::new(&mut self.socket, self.name).with_family(self.family)
    }

    fn read_names(&mut self, message: u8, attribute: u16) -> Result<Vec<String>, NetlinkError> {
        Ok(self.dump(message, None, attribute)?.iter().map(|name| text(name)).collect())
    }

    /// Returns one attribute of each reply about this table.
    fn dump(
        &mut self,
        message: u8,
        set: Option<&str>,
        attribute: u16,
    ) -> Result<Vec<Vec<u8>>, NetlinkError> {
        let query = |w: &mut Writer| {
            nfgen_header(w, self.family, 0);
            w.attr_str(1, self.name);
            set.into_iter().for_each(|name| w.attr_str(NFTA_SET_NAME, name));
        };
        self.socket.retry_or_accept(|socket| {
            let mut values = Vec::new();
            ignore_enoent(socket.dump_nft(message, query, |_, payload| {
                let body = attrs_for_table(payload, self.name).unwrap_or_default();
                values.extend(attr(body, attribute).map(<[u8]>::to_vec));
            }))?;
            Ok(values)
        })
    }
}
