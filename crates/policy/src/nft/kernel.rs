//! The table to and from the kernel.

use std::collections::BTreeMap;
use std::sync::Once;

use super::TABLE;
use super::layout::reset;
use super::model::{Body, Edit, Elements, Key, Observed, Set, Shape};
use weft_host::collections::CollectTree;
use weft_netlink::codec::{F_APPEND, F_CREATE, Writer, attr, be32, be64, text};
use weft_netlink::nft::batch::{
    Batch, DELCHAIN, DELRULE, DELSET, DELSETELEM, GETSET, GETTABLE, INET, NEWCHAIN, NEWRULE,
    NEWSET, NEWSETELEM, NEWTABLE, Pieces, ask, comment, each_element, gone_is_empty, header, mark,
    new_chain, of_table, read_chains,
};
use weft_netlink::nft::expr::{DROP, JUMP, Rule};
use weft_netlink::socket::{Refused, Requests};

const NFT_DATA_VERDICT: u32 = 0xffff_ff00;
const INTERVAL_END: u32 = 1;
/// What `NFTA_SET_FLAGS` says beyond what was asked for.
const FLAGS_KEPT: u32 = 4 | 8 | 16 | 32 | 128;

/// Makes one transaction of it: all of it takes effect, or nothing.
pub(crate) fn write(socket: &mut Requests, edit: &Edit) -> Result<(), Refused> {
    let resets = || {
        let (rule, mut chains) =
            (reset().build(), edit.new_chains.values().chain(edit.rewrite.values()));
        chains.any(|body| body.rules.contains(&rule))
    };
    match write_with(socket, edit, true) {
        Err(error) if error.errno == nix::libc::ENOENT && resets() => {
            // Chains come and go with the pods that are restricted.
            static TOLD: Once = Once::new();
            write_with(socket, edit, false)?;
            TOLD.call_once(|| {
                tracing::warn!(
                    "this kernel has no nft_reject_inet: connections that a policy ends are not reset"
                );
            });
            Ok(())
        }
        other => other,
    }
}

/// The same; without `resets`, what would be answered with one is dropped.
pub(crate) fn write_with(socket: &mut Requests, edit: &Edit, resets: bool) -> Result<(), Refused> {
    let mut batch = Batch::new(socket, TABLE);
    if edit.reset {
        batch.remove_table();
        batch.add(NEWTABLE, F_CREATE, |_| {});
    }
    add_edit(&mut batch, edit, resets);
    batch.commit()
}

/// Adds the changes of sets and chains to a transaction.
pub(crate) fn add_edit(batch: &mut Batch<'_>, edit: &Edit, resets: bool) {
    for ((name, shape), id) in edit.new_sets.iter().zip(1..) {
        batch.add(NEWSET, F_CREATE, |w| new_set(w, name, *shape, id));
    }
    for (name, body) in &edit.new_chains {
        batch.add(NEWCHAIN, F_CREATE, |w| new_chain(w, name, body.hook.as_ref()));
    }
    let mut pieces = Pieces::new(DELSETELEM, 0);
    for (set, keys) in &edit.remove {
        for key in keys {
            pieces.put(batch, set, |w| element(w, key, ""));
        }
    }
    pieces.end(batch);
    let mut pieces = Pieces::new(NEWSETELEM, F_CREATE);
    for (set, elements) in &edit.add {
        for (key, value) in elements {
            pieces.put(batch, set, |w| element(w, key, value));
        }
    }
    pieces.end(batch);
    for name in edit.rewrite.keys().chain(&edit.old_chains) {
        batch.add(DELRULE, 0, |w| w.attr_str(2, name));
    }
    for (name, body) in edit.new_chains.iter().chain(&edit.rewrite) {
        put_rules(batch, name, body, resets);
    }
    for name in &edit.old_chains {
        batch.add(DELCHAIN, 0, |w| w.attr_str(3, name));
    }
    for name in &edit.old_sets {
        batch.add(DELSET, 0, |w| w.attr_str(2, name));
    }
}

/// True if there is a table of that name.
pub(crate) fn exists(socket: &mut Requests) -> Result<bool, Refused> {
    let mut found = false;
    let all = |w: &mut Writer| header(w, INET, 0);
    socket.dump(GETTABLE, all, |_, payload| found |= of_table(payload, TABLE).is_some())?;
    Ok(found)
}

/// Removes the table. One that is not there is no error.
pub(crate) fn remove(socket: &mut Requests) -> Result<(), Refused> {
    let mut batch = Batch::new(socket, TABLE);
    batch.remove_table();
    batch.commit()
}

fn put_rules(batch: &mut Batch<'_>, chain: &str, body: &Body, resets: bool) {
    let instead = (!resets).then(|| (reset().build(), Rule::default().verdict(DROP, None).build()));
    for rule in &body.rules {
        let written = match &instead {
            Some((reset, drop)) if reset == rule => drop,
            _ => rule,
        };
        batch.add(NEWRULE, F_CREATE | F_APPEND, |w| {
            w.attr_str(2, chain);
            w.nest(4, |w| w.raw(written));
            // Of the rule as it should be: else it would be mended for ever.
            w.attr(7, &comment(&mark(rule)));
        });
    }
}

fn new_set(w: &mut Writer, name: &str, shape: Shape, id: u32) {
    w.attr_str(2, name);
    w.attr_be32(3, shape.flags);
    w.attr_be32(4, shape.key_type);
    w.attr_be32(5, shape.key);
    if shape.verdicts {
        w.attr_be32(6, NFT_DATA_VERDICT);
    }
    if shape.size > 0 {
        w.nest(9, |w| w.attr_be32(1, shape.size));
    }
    w.attr_be32(10, id);
    if shape.silent > 0 {
        w.attr(11, &u64::from(shape.silent).to_be_bytes());
        // Looked for as often. Without this the kernel would do so every second.
        w.attr_be32(12, shape.silent);
    }
    if shape.counted {
        w.nest(17, |w| {
            w.attr_str(1, "counter");
            w.nest(2, |_| {});
        });
    }
}

fn element(w: &mut Writer, key: &Key, chain: &str) {
    w.nest(1, |w| w.attr(1, &key.bytes));
    if !chain.is_empty() {
        w.nest(2, |w| {
            w.nest(2, |w| {
                w.attr_be32(1, JUMP.cast_unsigned());
                w.attr_str(2, chain);
            });
        });
    }
    if key.end {
        w.attr_be32(3, INTERVAL_END);
    }
}

/// Reads the table back.
pub(crate) fn read(socket: &mut Requests) -> Result<Observed, Refused> {
    socket.steadily(read_once)
}

fn read_once(socket: &mut Requests) -> Result<Observed, Refused> {
    let mut out = Observed::default();
    let all = |w: &mut Writer| header(w, INET, 0);
    socket.dump(GETTABLE, all, |_, payload| {
        if let Some(body) = of_table(payload, TABLE) {
            out.live = attr(body, 2).and_then(be32).unwrap_or(0) == 0;
        }
    })?;
    if !out.live {
        return Ok(out);
    }
    out.chains = read_chains(socket, TABLE)?;
    let ask = |w: &mut Writer| ask(w, TABLE);
    gone_is_empty(socket.dump(GETSET, ask, |_, payload| {
        if let Some((name, shape)) = of_table(payload, TABLE).and_then(parse_set) {
            out.sets.insert(name, Set { shape, elements: Elements::new() });
        }
    }))?;
    for (name, set) in &mut out.sets {
        if !set.shape.fills_itself() {
            set.elements = elements(socket, name, parse_element)?.into_iter().collect();
        }
    }
    Ok(out)
}

pub fn parse_set(body: &[u8]) -> Option<(String, Shape)> {
    let number = |kind| attr(body, kind).and_then(be32).unwrap_or_default();
    let expression = attr(body, 17).and_then(|e| attr(e, 1)).map(text);
    let shape = Shape {
        flags: number(3) & FLAGS_KEPT,
        key_type: number(4),
        key: number(5),
        verdicts: number(6) == NFT_DATA_VERDICT,
        counted: expression.as_deref() == Some("counter"),
        size: attr(body, 9).and_then(|desc| attr(desc, 1)).and_then(be32).unwrap_or_default(),
        silent: 0,
    };
    Some((attr(body, 2).map(text)?, shape))
}

/// All elements of a set.
fn elements<T>(
    socket: &mut Requests,
    set: &str,
    parse: impl Fn(&[u8]) -> Option<T>,
) -> Result<Vec<T>, Refused> {
    let mut out = Vec::new();
    each_element(socket, TABLE, set, |element| out.extend(parse(element)))?;
    Ok(out)
}

pub fn parse_element(element: &[u8]) -> Option<(Key, String)> {
    let bytes = attr(element, 1).and_then(|key| attr(key, 1))?;
    let end = attr(element, 3).and_then(be32).unwrap_or(0) & INTERVAL_END != 0;
    let value = attr(element, 2).and_then(|data| attr(data, 2)).map(verdict).unwrap_or_default();
    Some((Key { bytes: bytes.into(), end }, value))
}

/// Where a verdict leads, if it is one that we write.
fn verdict(data: &[u8]) -> String {
    let jumps = attr(data, 1).and_then(be32) == Some(JUMP.cast_unsigned());
    match attr(data, 2).map(text) {
        Some(chain) if jumps => chain,
        // Never equal to a name of ours.
        other => format!("?{}", other.unwrap_or_default()),
    }
}

/// How many packets the elements of a set have counted, by key.
pub(crate) fn counts(
    socket: &mut Requests,
    set: &str,
) -> Result<BTreeMap<Box<[u8]>, u64>, Refused> {
    let counted = |element: &[u8]| {
        let key = attr(element, 1).and_then(|key| attr(key, 1))?;
        Some((key.into(), attr(element, 7).and_then(counter).unwrap_or_default()))
    };
    Ok(elements(socket, set, counted)?.into_iter().collect_tree())
}

pub fn counter(expression: &[u8]) -> Option<u64> {
    be64(attr(attr(expression, 2)?, 2)?)
}

/// Number of the rule sets' generation: the same number, the same rules, of all
/// tables of the namespace.
pub(crate) fn generation(socket: &mut Requests) -> Result<u32, Refused> {
    const GETGEN: u16 = (10 << 8) | 16;
    let mut found = None;
    socket.ask(
        GETGEN,
        |w| header(w, 0, 0),
        |_, payload| {
            found = payload.get(4..).and_then(|body| attr(body, 1)).and_then(be32);
        },
    )?;
    found.ok_or_else(Refused::interrupted)
}
