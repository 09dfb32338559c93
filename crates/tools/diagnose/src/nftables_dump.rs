//! Dumps the nftables ruleset.

use weft_canary::kernel::Lines;
use weft_netlink::codec::{attr, be32, nfgen_header, text};
use weft_netlink::socket::{NetlinkError, NetlinkSocket};
use weft_netlink::uapi::{NETLINK_NETFILTER, NFT_MSG_GETCHAIN, NFT_MSG_GETSET};
use weft_nftables::batch;
use weft_nftables::read::{Scope, for_each_raw_rule};
use weft_nftables::render::{
    family_name, format_base_chain, format_data, format_rule, is_weft_table, split_table,
};

/// Dumps the ruleset as three texts of at most `limit` bytes each: weft's base chains and rules,
/// weft's sets, and the base chains of other software. The rules of other software are included
/// only if `others` is true, because kube-proxy's chains and comments contain service names.
pub(crate) fn dump(
    limit: usize,
    others: bool,
) -> Result<Vec<(&'static str, String)>, NetlinkError> {
    let mut socket = NetlinkSocket::open(NETLINK_NETFILTER)?;
    let [mut ours, mut theirs, mut sets] = [(); 3].map(|()| Lines::new(limit));
    let all = |w: &mut _| nfgen_header(w, 0, 0);
    let chains = socket.dump_nft(NFT_MSG_GETCHAIN, all, |_, payload| {
        if let Some(line) = format_base_chain(payload) {
            if is_weft_table(&line) { &mut ours } else { &mut theirs }.add(format_args!("{line}"));
        }
    });
    let rules = for_each_raw_rule(&mut socket, Scope::ALL, |rule| {
        let table = format!("{} {}", family_name(rule.family), rule.table());
        let lines = if is_weft_table(&table) { &mut ours } else { &mut theirs };
        if others || is_weft_table(&table) {
            let line = if lines.is_full() { None } else { format_rule(&table, rule.attributes) };
            lines.add(format_args!("{}", line.unwrap_or(table)));
        }
    });
    let mut names = Vec::new();
    let mut elements = socket.dump_nft(NFT_MSG_GETSET, all, |_, payload| {
        let set = split_table(payload).filter(|(table, _)| is_weft_table(table));
        names.extend(set.and_then(|(table, body)| {
            Some((table.strip_prefix("inet ")?.to_owned(), text(attr(body, 2)?)))
        }));
    });
    for (table, set) in names {
        elements = elements.and(batch::for_each_element(&mut socket, &table, &set, |element| {
            let key = attr(element, 1).map_or_default(format_data);
            let mapped = attr(element, 2).map_or_default(|to| format!(" : {}", format_data(to)));
            let end =
                if attr(element, 3).and_then(be32) == Some(1) { " (ends a range)" } else { "" };
            sets.add(format_args!("inet {table} @{set}: {key}{mapped}{end}"));
        }));
    }
    let read = chains.and(rules);
    Ok(vec![
        ("nftables-weft", ours.finish(read.clone())),
        ("nftables-sets", sets.finish(elements)),
        ("nftables-others", theirs.finish(read)),
    ])
}
