//! Programs on devices: where they belong, where they are, and the difference.

use std::collections::{BTreeMap, BTreeSet};

use nix::libc::{RTM_DELTFILTER, RTM_GETQDISC, RTM_GETTFILTER, RTM_NEWQDISC, RTM_NEWTFILTER};
use weft_host::collections::CollectTree;
use weft_proto::Family;
use weft_proto::names::{VXLAN, is_host_ifname};

use super::program::{Side, ethertype};
use crate::model::{Kind, Link};
use weft_netlink::codec::{F_ACK, F_CREATE, Writer, attr, text, u32_at};
use weft_netlink::socket::{Refused, Requests};

/// Where a queue hangs: at the device itself, or beside it, for programs.
const ROOT: u32 = 0xffff_ffff;
const BESIDE: u32 = 0xffff_fff1;
const INCOMING: u32 = 0xffff_fff2;
const OUTGOING: u32 = 0xffff_fff3;
const HANDLE: u32 = 0xffff_0000;
/// Ours among the filters of a device; others' usual ones come before it. That for IPv6 has the next.
const PRIORITY: u32 = 6784;
/// Our places at a device.
const SLOTS: [(Family, u32); 4] = [
    (Family::V4, INCOMING),
    (Family::V4, OUTGOING),
    (Family::V6, INCOMING),
    (Family::V6, OUTGOING),
];
/// What has room for programs, and nothing else.
const PLACE: &str = "clsact";
/// Devices that are asked at once for their programs: the answers must fit the receive buffer.
const BATCH: usize = 32;

/// Something for what comes in and for what leaves: of IPv4, then of IPv6.
pub(crate) type Slots<T> = [Option<T>; 4];

/// What hangs on a device.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Queues {
    /// Something shapes what leaves by it, and so what a pod receives.
    pub shaped: bool,
    /// Kind of what stands beside the queue, if there is something.
    pub beside: Option<String>,
    /// Programs in our places, by number.
    pub programs: Slots<u32>,
}

impl Queues {
    fn has_place(&self) -> bool {
        self.beside.as_deref() == Some(PLACE)
    }
}

/// By index of the device.
pub(crate) type Devices = BTreeMap<u32, Queues>;

/// What is to be done at a device.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Change {
    /// Programs in the place of whatever is there.
    Attach(Side),
    /// The same, after a place for them is made.
    MakePlace(Side),
    Detach,
}

/// Where the programs belong: host ends of pods and the tunnel, if that is lightweight, unless a
/// bandwidth limit is on them, which the short way would evade. A device is known to the programs by
/// half its index: of two that share it, one is left out.
pub(crate) fn places(links: &BTreeMap<String, Link>, devices: &Devices) -> BTreeMap<u32, Side> {
    let mut known = BTreeSet::from([0]);
    let side = |(name, link): (&String, &Link)| {
        // An ADD is still at work at a host end without an alias.
        let wired = is_host_ifname(name) && link.alias.is_some();
        let side = if name == VXLAN { Side::Tunnel } else { Side::Pod };
        let plain = matches!(link.kind, Kind::Vxlan { external: false, .. });
        (wired || name == VXLAN && !plain).then_some((side, link.index))
    };
    let mut all: Vec<_> = links.iter().filter_map(side).collect();
    // The tunnel before any pod, pods as they came.
    all.sort_by_key(|(side, index)| (*side != Side::Tunnel, *index));
    all.retain(|(_, index)| {
        let free = devices
            .get(index)
            .is_none_or(|queues| !queues.shaped && (queues.beside.is_none() || queues.has_place()));
        free && known.insert(index & 0xffff)
    });
    all.into_iter().map(|(side, index)| (index, side)).collect_tree()
}

/// What to change so that exactly the devices in `places` have the programs `wanted` of their
/// side. To make a place on a device that is up costs packets, so a host end has one from its
/// ADD, or none; one that had it in this life (`had`) gets it back.
pub(crate) fn changes(
    places: &BTreeMap<u32, Side>,
    devices: &Devices,
    had: &BTreeSet<u32>,
    wanted: impl Fn(Side) -> Slots<u32>,
) -> BTreeMap<u32, Change> {
    let mut out = BTreeMap::new();
    for (index, side) in places {
        let queues = devices.get(index);
        if queues.is_some_and(Queues::has_place) {
            let there = queues.map(|queues| queues.programs);
            if there != Some(wanted(*side)) {
                out.insert(*index, Change::Attach(*side));
            }
        } else if *side == Side::Tunnel || had.contains(index) {
            out.insert(*index, Change::MakePlace(*side));
        }
    }
    for (index, queues) in devices {
        if !places.contains_key(index) && queues.programs != [None; 4] {
            out.insert(*index, Change::Detach);
        }
    }
    out
}

/// The queues of all devices, and the programs in our places at those in `links`.
pub(crate) fn devices(
    route: &mut Requests,
    links: &BTreeMap<String, Link>,
) -> Result<Devices, Refused> {
    let mut out = Devices::new();
    route.dump(
        RTM_GETQDISC,
        |w| w.raw(&[0; 20]),
        |_, payload| {
            let _ = read(payload, &mut out);
        },
    )?;
    let may = |index: &u32| out.get(index).is_some_and(Queues::has_place);
    let with: Vec<u32> = links.values().map(|link| link.index).filter(may).collect();
    for some in with.chunks(BATCH) {
        let mut batch = Writer::default();
        for device in some {
            for slot in SLOTS {
                let seq = route.next_seq();
                batch.message(RTM_GETTFILTER, 0, seq, |w| filter(w, *device, slot));
            }
        }
        // What is refused is not there.
        route.converse(&batch, |_, payload| {
            let _ = read_program(payload, &mut out);
        })?;
    }
    Ok(out)
}

fn read(payload: &[u8], out: &mut Devices) -> Option<()> {
    let kind = attr(payload.get(20..)?, 1).map(text)?;
    let queues = out.entry(u32_at(payload, 4)?).or_default();
    match u32_at(payload, 12)? {
        ROOT => queues.shaped = kind != "noqueue",
        BESIDE => queues.beside = Some(kind),
        _ => {}
    }
    Some(())
}

fn read_program(payload: &[u8], out: &mut Devices) -> Option<()> {
    const OPTIONS: u16 = 2;
    const ID: u16 = 11;
    let queues = out.get_mut(&u32_at(payload, 4)?)?;
    let id = attr(payload.get(20..)?, OPTIONS).and_then(|bpf| u32_at(attr(bpf, ID)?, 0));
    let found = (u32_at(payload, 16)?, u32_at(payload, 12)?);
    let at = SLOTS.iter().position(|(family, parent)| (info(*family), *parent) == found)?;
    // One without a number is not one of ours either.
    queues.programs[at] = Some(id.unwrap_or(0));
    Some(())
}

/// `struct tcmsg`.
fn header(w: &mut Writer, device: u32, handle: u32, parent: u32, info: u32) {
    w.raw(&[0; 4]);
    [device, handle, parent, info].iter().for_each(|field| w.raw(&field.to_ne_bytes()));
}

/// Priority and protocol of a filter.
fn info(family: Family) -> u32 {
    (PRIORITY + u32::from(family.is_ipv6())) << 16 | u32::from(ethertype(family).to_be())
}

fn filter(w: &mut Writer, device: u32, (family, parent): (Family, u32)) {
    header(w, device, 1, parent, info(family));
    w.attr_str(1, "bpf");
}

/// Makes the place for programs on a device. If it is up, the kernel stops it for that long,
/// up to some milliseconds, and drops what would leave by it.
pub(crate) fn make_place(route: &mut Requests, device: u32) -> Result<(), Refused> {
    let mut batch = Writer::default();
    batch.message(RTM_NEWQDISC, F_CREATE | F_ACK, route.next_seq(), |w| {
        header(w, device, HANDLE, BESIDE, 0);
        w.attr_str(1, PLACE);
    });
    route.send(&batch)?.into_iter().next().map_or(Ok(()), Err)
}

/// Puts programs on a device, or new ones in the place of those of an earlier life,
/// without a packet that finds none. Those for which there is no new one are taken away.
pub(crate) fn attach(
    route: &mut Requests,
    device: u32,
    programs: Slots<i32>,
) -> Result<(), Refused> {
    let (mut batch, mut removals) = (Writer::default(), Vec::new());
    for (slot, program) in SLOTS.into_iter().zip(programs).rev() {
        let seq = route.next_seq();
        let Some(program) = program else {
            removals.push(seq);
            batch.message(RTM_DELTFILTER, F_ACK, seq, |w| filter(w, device, slot));
            continue;
        };
        batch.message(RTM_NEWTFILTER, F_CREATE | F_ACK, seq, |w| {
            filter(w, device, slot);
            w.nest(2, |w| {
                w.attr_u32(6, program.cast_unsigned());
                w.attr_str(7, "weft");
                w.attr_u32(8, 1); // its verdict counts
            });
        });
    }
    let gone = [nix::libc::ENOENT, nix::libc::ENODEV, nix::libc::EINVAL];
    let was_gone = |why: &Refused| removals.contains(&why.seq) && gone.contains(&why.errno);
    route.send(&batch)?.into_iter().find(|why| !was_gone(why)).map_or(Ok(()), Err)
}

/// Takes them away, if they are there.
pub(crate) fn detach(route: &mut Requests, device: u32) -> Result<(), Refused> {
    attach(route, device, [None; 4])
}
