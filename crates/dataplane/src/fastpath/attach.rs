//! Programs on devices: where they belong, where they are, and the difference.

use std::collections::BTreeMap;
use std::net::IpAddr;

use nix::libc::{RTM_DELTFILTER, RTM_GETQDISC, RTM_GETTFILTER, RTM_NEWQDISC, RTM_NEWTFILTER};
use weft_host::collections::CollectTree;
use weft_proto::Family;
use weft_proto::names::{VXLAN, is_host_ifname};
use weft_proto::settings::EncryptionMode;

use super::layout::ethertype;
use super::program::Side;
use super::watchers::{Watched, Watcher};
use crate::apply::{hold_neighbour, set_neighbour};
use crate::model::{Kind, Link, Mac, Observed};
use crate::{DataplaneConfig, facts};
use weft_netlink::codec::{F_ACK, F_CREATE, Writer, attr, text, u32_at};
use weft_netlink::socket::{Refused, Requests};

/// Where a queue hangs: at the device itself, or beside it, for programs.
const ROOT: u32 = 0xffff_ffff;
const BESIDE: u32 = 0xffff_fff1;
const INCOMING: u32 = 0xffff_fff2;
const OUTGOING: u32 = 0xffff_fff3;
const HANDLE: u32 = 0xffff_0000;
/// Ours among the filters of a device. That for IPv6 has the next.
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

/// Something for what comes in and for what leaves: of IPv4, then of IPv6.
pub(super) type Slots<T> = [Option<T>; 4];

/// What hangs on a device.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Queues {
    /// Something shapes what leaves by it, and so what a pod receives.
    pub shaped: bool,
    /// Kind of what stands beside the queue, if there is something.
    pub beside: Option<String>,
    /// Another program has a filter there.
    pub filtered: bool,
    /// Programs in our places, by number.
    pub programs: Slots<u32>,
}

impl Queues {
    fn has_place(&self) -> bool {
        self.beside.as_deref() == Some(PLACE)
    }

    /// What the fast path would evade here.
    pub(super) fn watcher(&self) -> Option<Watcher> {
        self.shaped.then_some(Watcher::Limit).or(self.has_filters().then_some(Watcher::Filter))
    }

    /// Those of others.
    pub(super) fn has_filters(&self) -> bool {
        self.filtered || self.beside.is_some() && !self.has_place()
    }
}

/// By index of the device.
pub(super) type Devices = BTreeMap<u32, Queues>;

/// What is to be done at a device.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Change {
    /// Programs in the place of whatever is there.
    Attach(Side),
    /// The same, after a place for them is made.
    MakePlace(Side),
    Detach,
}

/// The devices that can have programs: host ends of pods, and the tunnel if it is lightweight.
pub(super) fn candidates(links: &BTreeMap<String, Link>) -> BTreeMap<u32, Side> {
    let side = |(name, link): (&String, &Link)| {
        // An ADD is still at work at a host end without an alias.
        let wired = is_host_ifname(name) && link.alias.is_some();
        let side = if name == VXLAN { Side::Tunnel } else { Side::Pod };
        let plain = matches!(link.kind, Kind::Vxlan { external: false, .. });
        (wired || name == VXLAN && !plain).then_some((link.index, side))
    };
    links.iter().filter_map(side).collect_tree()
}

/// Returns the smallest MTU of the pods' host-side veths. They differ after a migration, or after a
/// change of `MTU` or `ENCRYPTION`.
pub(super) fn smallest_pod_mtu(links: &BTreeMap<String, Link>) -> u32 {
    let pods = links.iter().filter(|(name, link)| is_host_ifname(name) && link.alias.is_some());
    pods.map(|(_, link)| link.mtu).min().unwrap_or(0)
}

/// The device between the nodes, if it can have programs.
pub(super) fn underlay(config: &DataplaneConfig, observed: &Observed) -> Option<u32> {
    // Those that pass on a frame as it came. From a bridge it may come with the verdict of the host's
    // connection tracking, which a pod's own would take over.
    const PLAIN: [&str; 4] = ["", "bond", "vlan", "veth"];
    let (name, address) = facts::underlay(observed, &config.underlay).into_iter().next()?;
    let link = observed.links.get(&name)?;
    let is_plain = matches!(&link.kind, Kind::Other(kind) if PLAIN.contains(&kind.as_str()));
    let tunnels = config.lightweight && config.encryption == EncryptionMode::Off;
    let is_ethernet = link.mac != Mac::default();
    (tunnels && address.addr().is_ipv4() && is_plain && is_ethernet).then_some(link.index)
}

/// What to change so that exactly the `candidates` that are not `watched` have the programs `wanted`
/// of their side.
pub(super) fn changes(
    candidates: &BTreeMap<u32, Side>,
    watched: &Watched,
    devices: &Devices,
    wanted: impl Fn(Side) -> Slots<u32>,
) -> BTreeMap<u32, Change> {
    let mut out = BTreeMap::new();
    let belongs = |index: &u32| candidates.contains_key(index) && !watched.contains_key(index);
    for (index, side) in candidates.iter().filter(|(index, _)| belongs(index)) {
        match devices.get(index).filter(|queues| queues.has_place()) {
            Some(queues) if queues.programs == wanted(*side) => {}
            Some(_) => drop(out.insert(*index, Change::Attach(*side))),
            None => drop(out.insert(*index, Change::MakePlace(*side))),
        }
    }
    for (index, queues) in devices {
        if !belongs(index) && queues.programs != [None; 4] {
            out.insert(*index, Change::Detach);
        }
    }
    out
}

/// The queues of all devices, and the filters of those that have a place for programs.
pub(super) fn devices(route: &mut Requests) -> Result<Devices, Refused> {
    let mut out = Devices::new();
    route.dump(
        RTM_GETQDISC,
        |w| w.raw(&[0; 20]),
        |_, payload| {
            let _ = read(payload, &mut out);
        },
    )?;
    for (device, queues) in out.iter_mut().filter(|(_, queues)| queues.has_place()) {
        for parent in [INCOMING, OUTGOING] {
            route.dump(
                RTM_GETTFILTER,
                |w| header(w, *device, 0, parent, 0),
                |_, payload| {
                    let _ = read_filter(payload, parent, queues);
                },
            )?;
        }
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

fn read_filter(payload: &[u8], parent: u32, queues: &mut Queues) -> Option<()> {
    const OPTIONS: u16 = 2;
    const ID: u16 = 11;
    let found = (u32_at(payload, 16)?, parent);
    let Some(at) = SLOTS.iter().position(|(family, parent)| (info(*family), *parent) == found)
    else {
        queues.filtered = true;
        return None;
    };
    // The first message for a priority is a heading, without options.
    let options = attr(payload.get(20..)?, OPTIONS)?;
    // One without a number is not one of ours either.
    queues.programs[at] = Some(attr(options, ID).and_then(|id| u32_at(id, 0)).unwrap_or(0));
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

/// Makes the place for programs on a device. If it is up, the kernel stops it for that long, up to
/// some milliseconds, and drops what would leave by it. So its `neighbours` are unresolved meanwhile:
/// packets for them wait, up to `unres_qlen_bytes`. All is one system call, which ends also if the
/// agent is killed.
pub(crate) fn make_place(
    route: &mut Requests,
    device: u32,
    neighbours: &[(IpAddr, Mac)],
) -> Result<(), Refused> {
    let mut batch = Writer::default();
    for (address, _) in neighbours {
        hold_neighbour(&mut batch, route.next_seq(), device, *address);
    }
    batch.message(RTM_NEWQDISC, F_CREATE | F_ACK, route.next_seq(), |w| {
        header(w, device, HANDLE, BESIDE, 0);
        w.attr_str(1, PLACE);
    });
    for (address, mac) in neighbours {
        set_neighbour(&mut batch, route.next_seq(), device, *address, mac);
    }
    route.send(&batch)?.into_iter().next().map_or(Ok(()), Err)
}

/// Puts programs on a device, or new ones in the place of those of an earlier life,
/// without a packet that finds none. Those for which there is no new one are taken away.
pub(super) fn attach(
    route: &mut Requests,
    device: u32,
    programs: Slots<i32>,
) -> Result<(), Refused> {
    let (mut batch, mut removals) = (Writer::default(), Vec::new());
    let mut all: Vec<_> = SLOTS.into_iter().zip(programs).collect();
    if programs == [None; 4] {
        // The kernel waits for all processors when the first filter of a list changes twice.
        all.reverse();
    }
    for (slot, program) in all {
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
pub(super) fn detach(route: &mut Requests, device: u32) -> Result<(), Refused> {
    attach(route, device, [None; 4])
}
