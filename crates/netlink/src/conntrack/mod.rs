//! Identifies, updates and deletes conntrack entries.

pub mod attributes;

use std::collections::BTreeSet;
use std::net::IpAddr;

use weft_proto::Family;

use self::attributes::{CTA_ID, CTA_TUPLE_IP, CTA_TUPLE_ORIG, CTA_ZONE};
use crate::codec::{Writer, attr, ip};
use crate::nft::batch::nfgen_header;
use crate::route::{self, Address};
use crate::socket::{NetlinkError, NetlinkSocket};
use crate::uapi::{NLA_F_NESTED, NLM_F_ACK, RTM_GETADDR};

const SUBSYS_CTNETLINK: u16 = 1 << 8;
/// The message type that creates a conntrack entry. Without `NLM_F_CREATE`, it updates an existing
/// entry.
const IPCTNL_MSG_CT_NEW: u16 = SUBSYS_CTNETLINK;
/// The message type that reads or dumps entries, including the subsystem ID.
pub const IPCTNL_MSG_CT_GET: u16 = SUBSYS_CTNETLINK | 1;
const IPCTNL_MSG_CT_DELETE: u16 = SUBSYS_CTNETLINK | 2;
/// Maximum number of conntrack requests in one batch.
const BATCH_SIZE: usize = 256;

/// The attributes that identify a conntrack entry: `CTA_TUPLE_ORIG`, `CTA_ZONE` and `CTA_ID`.
pub type EntryKey = Vec<(u16, Vec<u8>)>;

/// Returns the addresses of all interfaces of the host.
pub fn local_addresses(route: &mut NetlinkSocket) -> Result<BTreeSet<IpAddr>, NetlinkError> {
    let all = route.query(&route::dump(RTM_GETADDR, None), Address::parse)?;
    Ok(all.into_iter().map(|found| found.address).collect())
}

/// Extracts the attributes that identify a conntrack entry: original tuple, zone and ID.
pub fn entry_key(body: &[u8]) -> Option<EntryKey> {
    let mut key = vec![(CTA_TUPLE_ORIG | NLA_F_NESTED, attr(body, CTA_TUPLE_ORIG)?.to_vec())];
    for kind in [CTA_ZONE, CTA_ID] {
        key.extend(attr(body, kind).map(|value| (kind, value.to_vec())));
    }
    Some(key)
}

/// Deletes entries. Returns how many were deleted, and how many could not be.
pub fn delete_entries<'a>(
    netfilter: &mut NetlinkSocket,
    keys: impl IntoIterator<Item = (Family, &'a EntryKey)>,
) -> Result<(u64, u64), NetlinkError> {
    request_each(netfilter, IPCTNL_MSG_CT_DELETE, keys, |_| {})
}

/// Sets `attributes` on entries. Returns how many were updated, and how many could not be.
pub fn update_entries<'a>(
    netfilter: &mut NetlinkSocket,
    keys: impl IntoIterator<Item = (Family, &'a EntryKey)>,
    attributes: impl Fn(&mut Writer),
) -> Result<(u64, u64), NetlinkError> {
    request_each(netfilter, IPCTNL_MSG_CT_NEW, keys, attributes)
}

fn request_each<'a>(
    netfilter: &mut NetlinkSocket,
    request: u16,
    keys: impl IntoIterator<Item = (Family, &'a EntryKey)>,
    attributes: impl Fn(&mut Writer),
) -> Result<(u64, u64), NetlinkError> {
    let keys: Vec<_> = keys.into_iter().collect();
    let (mut done, mut failed) = (0, 0);
    for chunk in keys.chunks(BATCH_SIZE) {
        let mut batch = Writer::default();
        for (family, key) in chunk {
            let seq = netfilter.next_seq();
            batch.message(request, NLM_F_ACK, seq, |w| {
                nfgen_header(w, family.af_number(), 0);
                key.iter().for_each(|(kind, value)| w.attr(*kind, value));
                attributes(w);
            });
        }
        let errors = netfilter.send(&batch)?;
        // An entry that has already expired is not a failure.
        failed += errors.iter().filter(|e| e.errno != nix::libc::ENOENT).count() as u64;
        done += (chunk.len() - errors.len().min(chunk.len())) as u64;
    }
    Ok((done, failed))
}

/// Returns the source address of a tuple.
pub fn tuple_source(tuple: &[u8]) -> Option<IpAddr> {
    let addresses = attr(tuple, CTA_TUPLE_IP)?;
    attr(addresses, 1).or_else(|| attr(addresses, 3)).and_then(ip)
}
