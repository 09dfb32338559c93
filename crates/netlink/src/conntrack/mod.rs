//! Connections that the kernel tracks: their names, and how to change and end them.

pub mod attributes;

use std::collections::BTreeSet;
use std::net::IpAddr;

use nix::libc::RTM_GETADDR;
use weft_proto::Family;

use self::attributes::{CTA_ID, CTA_TUPLE_IP, CTA_TUPLE_ORIG, CTA_ZONE};
use crate::codec::{F_ACK, F_NESTED, Writer, attr, ip};
use crate::nft::batch::header;
use crate::socket::{Refused, Requests};

const SUBSYS: u16 = 1 << 8;
/// `IPCTNL_MSG_CT_NEW`: without the flag to create, it changes a connection.
const CHANGE: u16 = SUBSYS;
/// `IPCTNL_MSG_CT_GET`.
pub const GET: u16 = SUBSYS | 1;
/// `IPCTNL_MSG_CT_DELETE`.
const DELETE: u16 = SUBSYS | 2;
/// Requests that are sent at once.
const PIECE: usize = 256;

/// Attributes that name a connection to the kernel: `CTA_TUPLE_ORIG`, `CTA_ZONE`, `CTA_ID`.
pub type Name = Vec<(u16, Vec<u8>)>;

/// The host's own addresses.
pub fn own_addresses(route: &mut Requests) -> Result<BTreeSet<IpAddr>, Refused> {
    let mut out = BTreeSet::new();
    route.dump(
        RTM_GETADDR,
        |w| w.raw(&[0; 8]),
        |_, payload| {
            let Some(body) = payload.get(8..) else { return };
            out.extend(attr(body, 2).or_else(|| attr(body, 1)).and_then(ip));
        },
    )?;
    Ok(out)
}

/// The name in an entry's attributes.
pub fn name(body: &[u8]) -> Option<Name> {
    let mut name = vec![(CTA_TUPLE_ORIG | F_NESTED, attr(body, CTA_TUPLE_ORIG)?.to_vec())];
    for kind in [CTA_ZONE, CTA_ID] {
        name.extend(attr(body, kind).map(|value| (kind, value.to_vec())));
    }
    Some(name)
}

/// Ends connections; yields how many did, and how many would not.
pub fn end<'a>(
    netfilter: &mut Requests,
    names: impl IntoIterator<Item = (Family, &'a Name)>,
) -> Result<(u64, u64), Refused> {
    request_each(netfilter, DELETE, names, |_| {})
}

/// Gives connections the `attributes`; yields how many took them, and how many would not.
pub fn change<'a>(
    netfilter: &mut Requests,
    names: impl IntoIterator<Item = (Family, &'a Name)>,
    attributes: impl Fn(&mut Writer),
) -> Result<(u64, u64), Refused> {
    request_each(netfilter, CHANGE, names, attributes)
}

fn request_each<'a>(
    netfilter: &mut Requests,
    request: u16,
    names: impl IntoIterator<Item = (Family, &'a Name)>,
    attributes: impl Fn(&mut Writer),
) -> Result<(u64, u64), Refused> {
    let names: Vec<_> = names.into_iter().collect();
    let (mut done, mut failed) = (0, 0);
    for piece in names.chunks(PIECE) {
        let mut batch = Writer::default();
        for (family, name) in piece {
            let seq = netfilter.next_seq();
            batch.message(request, F_ACK, seq, |w| {
                header(w, family.number(), 0);
                name.iter().for_each(|(kind, value)| w.attr(*kind, value));
                attributes(w);
            });
        }
        let refused = netfilter.send(&batch)?;
        // Gone by itself meanwhile: as good.
        failed += refused.iter().filter(|e| e.errno != nix::libc::ENOENT).count() as u64;
        done += (piece.len() - refused.len().min(piece.len())) as u64;
    }
    Ok((done, failed))
}

/// Source address of a tuple.
pub fn source(tuple: &[u8]) -> Option<IpAddr> {
    let addresses = attr(tuple, CTA_TUPLE_IP)?;
    attr(addresses, 1).or_else(|| attr(addresses, 3)).and_then(ip)
}
