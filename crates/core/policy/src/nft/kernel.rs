//! Reads and writes the policy table over netlink.

use std::collections::BTreeMap;
use std::sync::Once;
use std::time::Duration;

use super::TABLE;
use super::layout::reset_rule;
use super::model::{Edit, Elements, Key, Observed, Set, Shape};
use weft_netlink::codec::{Writer, attr, be32, be64, nfgen_header, text};
use weft_netlink::socket::{NetlinkError, NetlinkSocket};
use weft_netlink::uapi::*;
use weft_nftables::batch::{
    Batch, ElementChunks, attrs_for_table, for_each_element, ignore_enoent, rule_fingerprint,
    write_table_query,
};
use weft_nftables::chain::{ChainSpec, Fingerprint};
use weft_nftables::expr::Rule;
use weft_nftables::set_messages::{SetAttributes, write_jump, write_key};
use weft_nftables::table::TableId;
use weft_nftables::verify::{Activity, Structure};

/// The bits of `NFTA_SET_FLAGS` that are compared. The kernel may report others that were not
/// requested.
const SET_FLAGS_MASK: u32 =
    NFT_SET_INTERVAL | NFT_SET_MAP | NFT_SET_TIMEOUT | NFT_SET_EVAL | NFT_SET_CONCAT;

/// Applies `edit` in one atomic transaction.
pub(crate) fn write(socket: &mut NetlinkSocket, edit: &Edit) -> Result<(), NetlinkError> {
    let resets = || {
        let (rule, mut chains) =
            (reset_rule().build(), edit.new_chains.values().chain(edit.rewrite.values()));
        chains.any(|body| body.rules.contains(&rule))
    };
    match write_with(socket, edit, true) {
        Err(error) if error.errno == nix::libc::ENOENT && resets() => {
            // Warn only once, because chains are recreated as restricted pods come and go.
            static WARNED: Once = Once::new();
            write_with(socket, edit, false)?;
            WARNED.call_once(|| {
                tracing::warn!(
                    "the kernel lacks nft_reject_inet: TCP connections that policy terminates \
                     are dropped instead of reset"
                );
            });
            Ok(())
        }
        other => other,
    }
}

/// Applies `edit` in one transaction. If `resets` is false, rules that would send a TCP reset drop
/// the packet instead.
pub(crate) fn write_with(
    socket: &mut NetlinkSocket,
    edit: &Edit,
    resets: bool,
) -> Result<(), NetlinkError> {
    let mut batch = Batch::new(socket, TABLE);
    if edit.reset {
        batch.remove_table();
        batch.add(NFT_MSG_NEWTABLE, NLM_F_CREATE, |_| {});
    }
    add_edit(&mut batch, edit, resets);
    batch.commit()
}

/// Adds the changes of sets and chains to a transaction.
pub(crate) fn add_edit(batch: &mut Batch<'_>, edit: &Edit, resets: bool) {
    for ((name, shape), id) in edit.new_sets.iter().zip(1..) {
        batch.create_set(name, id, &set_attributes(*shape));
    }
    for chain in edit.new_chains.values() {
        batch.create_chain(chain);
    }
    let mut pieces = ElementChunks::new(NFT_MSG_DELSETELEM, 0);
    for (set, keys) in &edit.remove {
        for key in keys {
            pieces.push(batch, set, |w| element(w, key, ""));
        }
    }
    pieces.flush(batch);
    let mut pieces = ElementChunks::new(NFT_MSG_NEWSETELEM, NLM_F_CREATE);
    for (set, elements) in &edit.add {
        for (key, value) in elements {
            pieces.push(batch, set, |w| element(w, key, value));
        }
    }
    pieces.flush(batch);
    for name in edit.rewrite.keys().chain(&edit.old_chains) {
        batch.flush_chain(name);
    }
    for chain in edit.new_chains.values().chain(edit.rewrite.values()) {
        put_rules(batch, chain, resets);
    }
    for name in &edit.old_chains {
        batch.delete_chain(name);
    }
    for name in &edit.old_sets {
        batch.delete_set(name);
    }
}

fn put_rules(batch: &mut Batch<'_>, chain: &ChainSpec, resets: bool) {
    let instead =
        (!resets).then(|| (reset_rule().build(), Rule::default().verdict(NF_DROP, None).build()));
    for rule in &chain.rules {
        let written = match &instead {
            Some((reset, drop)) if reset == rule => drop,
            _ => rule,
        };
        // The comment identifies the intended rule, not the fallback. Otherwise reconciliation would
        // rewrite the chain forever.
        batch.append_rule(chain.name(), written, &rule_fingerprint(rule), Fingerprint::Comment);
    }
}

fn set_attributes(shape: Shape) -> SetAttributes {
    let timeout = (shape.timeout_ms > 0).then(|| Duration::from_millis(shape.timeout_ms.into()));
    SetAttributes {
        flags: shape.flags,
        key_type: shape.key_type,
        key_len: shape.key_len,
        // The kernel ignores the length of a verdict.
        value: shape.verdicts.then_some((NFT_DATA_VERDICT, 0)),
        capacity: (shape.size > 0).then_some(shape.size),
        timeout,
        gc_interval: timeout,
        has_counters: shape.counted,
        user_data: Vec::new(),
    }
}

fn element(w: &mut Writer, key: &Key, chain: &str) {
    write_key(w, &key.bytes);
    write_jump(w, chain);
    if key.end {
        w.attr_be32(NFTA_SET_ELEM_FLAGS, NFT_SET_ELEM_INTERVAL_END);
    }
}

/// Reads the table from the kernel.
pub(crate) fn read(socket: &mut NetlinkSocket) -> Result<Observed, NetlinkError> {
    socket.retry_or_accept(read_once)
}

fn read_once(socket: &mut NetlinkSocket) -> Result<Observed, NetlinkError> {
    let Structure { activity, chains } = Structure::read(socket, TableId::inet(TABLE))?;
    if activity != Activity::Active {
        return Ok(Observed::default());
    }
    let mut out = Observed { live: true, chains, ..Observed::default() };
    for (name, shape) in read_set_shapes(socket)? {
        let found =
            if shape.is_dynamic() { Vec::new() } else { elements(socket, &name, parse_element)? };
        out.sets.insert(name, Set { shape, elements: Elements::from_iter(found) });
    }
    Ok(out)
}

pub(crate) fn read_set_shapes(
    socket: &mut NetlinkSocket,
) -> Result<BTreeMap<String, Shape>, NetlinkError> {
    let (query, mut shapes) = (|w: &mut Writer| write_table_query(w, TABLE), BTreeMap::new());
    ignore_enoent(socket.dump_nft(NFT_MSG_GETSET, query, |_, payload| {
        shapes.extend(attrs_for_table(payload, TABLE).and_then(parse_set));
    }))?;
    Ok(shapes)
}

pub fn parse_set(body: &[u8]) -> Option<(String, Shape)> {
    let number = |kind| attr(body, kind).and_then(be32).unwrap_or_default();
    let expression = attr(body, NFTA_SET_EXPR).and_then(|e| attr(e, NFTA_EXPR_NAME)).map(text);
    let shape = Shape {
        flags: number(NFTA_SET_FLAGS) & SET_FLAGS_MASK,
        key_type: number(NFTA_SET_KEY_TYPE),
        key_len: number(NFTA_SET_KEY_LEN),
        verdicts: number(NFTA_SET_DATA_TYPE) == NFT_DATA_VERDICT,
        counted: expression.as_deref() == Some("counter"),
        size: attr(body, NFTA_SET_DESC)
            .and_then(|desc| attr(desc, NFTA_SET_DESC_SIZE))
            .and_then(be32)
            .unwrap_or_default(),
        timeout_ms: 0,
    };
    Some((attr(body, NFTA_SET_NAME).map(text)?, shape))
}

/// Returns all elements of a set.
pub(crate) fn elements<T>(
    socket: &mut NetlinkSocket,
    set: &str,
    parse: impl Fn(&[u8]) -> Option<T>,
) -> Result<Vec<T>, NetlinkError> {
    let mut out = Vec::new();
    for_each_element(socket, TABLE, set, |element| out.extend(parse(element)))?;
    Ok(out)
}

pub fn parse_element(element: &[u8]) -> Option<(Key, String)> {
    let bytes = attr(element, NFTA_SET_ELEM_KEY).and_then(|key| attr(key, NFTA_DATA_VALUE))?;
    let end = attr(element, NFTA_SET_ELEM_FLAGS).and_then(be32).unwrap_or(0)
        & NFT_SET_ELEM_INTERVAL_END
        != 0;
    let value = attr(element, NFTA_SET_ELEM_DATA)
        .and_then(|data| attr(data, NFTA_DATA_VERDICT))
        .map_or_default(parse_jump_target);
    Some((Key { bytes: bytes.into(), end }, value))
}

/// Returns the target chain of a jump verdict, the only kind that weft writes into maps.
fn parse_jump_target(data: &[u8]) -> String {
    let jumps = attr(data, NFTA_VERDICT_CODE).and_then(be32) == Some(NFT_JUMP.cast_unsigned());
    match attr(data, NFTA_VERDICT_CHAIN).map(text) {
        Some(chain) if jumps => chain,
        // The `?` ensures that this never equals one of weft's chain names.
        other => format!("?{}", other.unwrap_or_default()),
    }
}

/// Returns the packet counters of a set's elements, by key.
pub(crate) fn counts(
    socket: &mut NetlinkSocket,
    set: &str,
) -> Result<BTreeMap<Box<[u8]>, u64>, NetlinkError> {
    let counted = |element: &[u8]| {
        let key = attr(element, NFTA_SET_ELEM_KEY).and_then(|key| attr(key, NFTA_DATA_VALUE))?;
        Some((
            key.into(),
            attr(element, NFTA_SET_ELEM_EXPR).and_then(parse_counter).unwrap_or_default(),
        ))
    };
    Ok(elements(socket, set, counted)?.into_iter().collect())
}

pub fn parse_counter(expression: &[u8]) -> Option<u64> {
    be64(attr(attr(expression, NFTA_EXPR_DATA)?, NFTA_COUNTER_PACKETS)?)
}

/// Returns the nftables generation ID. It changes whenever any table in the network namespace
/// changes.
pub(crate) fn generation(socket: &mut NetlinkSocket) -> Result<u32, NetlinkError> {
    let mut found = None;
    socket.request(
        nfnl_msg_type(NFNL_SUBSYS_NFTABLES, NFT_MSG_GETGEN),
        |w| nfgen_header(w, 0, 0),
        |_, payload| {
            found = payload.get(4..).and_then(|body| attr(body, NFTA_GEN_ID)).and_then(be32);
        },
    )?;
    found.ok_or_else(NetlinkError::interrupted)
}
