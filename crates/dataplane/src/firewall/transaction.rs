//! Rule sets to and from the kernel: atomic batches and dumps.

use weft_proto::names::NFT_TABLE;

use super::ruleset::{ElementKey, Elements, Ruleset, SETS, SetSpec, Table};
use super::traffic;
use weft_netlink::codec::{AF_BRIDGE, F_APPEND, F_CREATE, Writer, attr, be32, text};
use weft_netlink::nft::batch::{
    Batch, DELSETELEM, DELTABLE, GETSET, NEWCHAIN, NEWRULE, NEWSET, NEWSETELEM, NEWTABLE, Pieces,
    ask, comment, each_element, gone_is_empty, new_chain, of_table, read_chains,
};
use weft_netlink::nft::fib;
use weft_netlink::nft::types::SetType;
use weft_netlink::socket::{Refused, Requests};

const SET_MAP: u32 = 8;
/// Its elements expire, and rules add them.
const SET_TIMEOUT_EVAL: u32 = 0x10 | 0x20;

/// What the kernel holds of ours.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct ObservedRules {
    pub table: Table,
    pub elements: Elements,
}

/// Puts the whole rule set in place of whatever is there.
pub(crate) fn replace(
    socket: &mut Requests,
    ruleset: &Ruleset,
    elements: &Elements,
) -> Result<(), Refused> {
    let mut batch = Batch::new(socket, NFT_TABLE);
    batch.remove_table();
    batch.add(NEWTABLE, F_CREATE, |_| {});
    let mut ids = 1..;
    for (spec, id) in SETS.iter().zip(&mut ids) {
        let flags = if spec.data > 0 { SET_MAP } else { 0 };
        batch.add(NEWSET, F_CREATE, |w| new_set(w, spec, id, flags));
    }
    for (spec, id) in traffic::SETS.iter().zip(ids) {
        batch.add(NEWSET, F_CREATE, |w| {
            new_set(w, spec, id, SET_TIMEOUT_EVAL);
            w.nest(9, |w| w.attr_be32(1, traffic::CAPACITY));
            w.attr(11, &(traffic::EXPIRY.as_secs() * 1000).to_be_bytes());
        });
    }
    for (name, chain) in &ruleset.table.chains {
        batch.add(NEWCHAIN, F_CREATE, |w| new_chain(w, name, chain.hook.as_ref()));
    }
    for rule in &ruleset.rules {
        batch.add(NEWRULE, F_CREATE | F_APPEND, |w| {
            w.attr_str(2, rule.chain);
            w.nest(4, |w| w.raw(&rule.expressions));
            w.attr(7, &comment(&rule.mark()));
        });
    }
    put_elements(&mut batch, NEWSETELEM, F_CREATE, elements.iter().map(|(k, v)| (k, v.as_slice())));
    let done = batch.commit();
    if done.as_ref().is_err_and(|why| why.errno == nix::libc::ENOENT) {
        // The next rule set may have to be another one.
        fib::detect(socket);
    }
    done
}

/// Changes only the elements that differ.
pub(crate) fn edit(socket: &mut Requests, from: &Elements, to: &Elements) -> Result<(), Refused> {
    let gone = from.iter().filter(|(key, value)| to.get(*key) != Some(*value));
    let new = to.iter().filter(|(key, value)| from.get(*key) != Some(*value));
    let mut batch = Batch::new(socket, NFT_TABLE);
    put_elements(&mut batch, DELSETELEM, 0, gone.map(|(k, _)| (k, [].as_slice())));
    put_elements(&mut batch, NEWSETELEM, F_CREATE, new.map(|(k, v)| (k, v.as_slice())));
    batch.commit()
}

/// Removes our table.
pub(crate) fn remove(socket: &mut Requests) -> Result<(), Refused> {
    let mut batch = Batch::new(socket, NFT_TABLE);
    batch.remove_table();
    batch.commit()
}

/// Removes the table that the version before has for pods on the bridge. Perhaps there is none, or
/// the kernel knows no such tables: whatever comes of it does not matter. The next version does
/// without this.
pub(crate) fn remove_for_bridge(socket: &mut Requests) {
    let mut batch = Batch::new(socket, NFT_TABLE);
    batch.add_to(DELTABLE, 0, AF_BRIDGE, |_| {});
    let _ = batch.commit();
}

fn put_elements<'e>(
    batch: &mut Batch<'_>,
    kind: u16,
    flags: u16,
    elements: impl Iterator<Item = (&'e ElementKey, &'e [u8])>,
) {
    // Elements come sorted by set.
    let mut pieces = Pieces::new(kind, flags);
    for ((set, key), value) in elements {
        pieces.put(batch, set, |w| {
            w.nest(1, |w| w.attr(1, key));
            if !value.is_empty() {
                w.nest(2, |w| w.attr(1, value));
            }
        });
    }
    pieces.end(batch);
}

/// The kernel wants an `id` to find a set within its own transaction.
fn new_set(w: &mut Writer, spec: &SetSpec, id: u32, flags: u32) {
    w.attr_str(2, spec.name);
    w.attr_be32(3, flags);
    w.attr_be32(4, spec.key_type);
    w.attr_be32(5, spec.key());
    if spec.data > 0 {
        w.attr_be32(6, spec.data_type);
        w.attr_be32(7, spec.data);
    }
    w.attr_be32(10, id);
}

/// Reads our table back.
pub(crate) fn observe(socket: &mut Requests) -> Result<ObservedRules, Refused> {
    socket.steadily(observe_once)
}

fn observe_once(socket: &mut Requests) -> Result<ObservedRules, Refused> {
    let mut out = ObservedRules::default();
    out.table.chains = read_chains(socket, NFT_TABLE)?;
    if out.table.chains.is_empty() {
        return Ok(out);
    }
    let ask = |w: &mut Writer| ask(w, NFT_TABLE);
    gone_is_empty(socket.dump(GETSET, ask, |_, payload| {
        let Some(body) = of_table(payload, NFT_TABLE) else { return };
        let number = |kind| attr(body, kind).and_then(be32).unwrap_or_default();
        if let Some(name) = attr(body, 2).map(text) {
            out.table.sets.insert(name, SetType { key: number(5), data: number(7) });
        }
    }))?;
    for spec in SETS.iter().filter(|spec| out.table.sets.contains_key(spec.name)) {
        each_element(socket, NFT_TABLE, spec.name, |element| {
            let Some(key) = attr(element, 1).and_then(|k| attr(k, 1)) else { return };
            let value = attr(element, 2).and_then(|v| attr(v, 1)).unwrap_or_default();
            out.elements.insert((spec.name, key.to_vec()), value.to_vec());
        })?;
    }
    Ok(out)
}
