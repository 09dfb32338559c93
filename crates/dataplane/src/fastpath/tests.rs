//! Where programs belong, and what is said of them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use proptest::prelude::*;
use weft_proto::attachment::{Alias, AttachmentKey};
use weft_proto::names::{POD_GROUP, VXLAN, host_ifname};

use super::attach::{Change, Devices, Queues, Slots, changes, places};
use super::program::Side;
use super::{FastPath, forbidden, limits};
use crate::model::{Kind, Link};
use crate::tests::pure;

fn link(index: u32) -> Link {
    Link { index, up: true, ..pure::link(Kind::Other("veth".to_owned())) }
}

/// The host end of a pod; unless it is `wired`, an ADD is at work at it.
fn host_end(index: u32, wired: bool) -> Link {
    if !wired {
        return Link { up: false, ..link(index) };
    }
    let key = AttachmentKey { container_id: index.to_string(), ifname: "eth0".to_owned() };
    let alias = Alias { key, addresses: Vec::new(), pod: None, uid: None, origin: None };
    Link { alias: Some(alias), group: POD_GROUP, ..link(index) }
}

fn queues() -> impl Strategy<Value = Queues> {
    let beside = prop::sample::select(vec![None, Some("clsact"), Some("ingress")]);
    let programs = prop::array::uniform4(prop::option::of(1_u32..4));
    (any::<bool>(), beside, programs).prop_map(|(shaped, beside, programs)| {
        let programs = if beside == Some("clsact") { programs } else { [None; 4] };
        Queues { shaped, beside: beside.map(str::to_owned), programs }
    })
}

/// Programs by number: one for what comes in, and one per side for what leaves.
fn wanted(side: Side) -> Slots<u32> {
    [Some(1), Some(if side == Side::Pod { 2 } else { 3 }), None, None]
}

/// What the kernel has after such a change.
fn apply(devices: &mut Devices, index: u32, change: Change) {
    let queues = devices.entry(index).or_default();
    queues.programs = match change {
        Change::Detach => [None; 4],
        Change::Attach(side) => wanted(side),
        Change::MakePlace(side) => {
            queues.beside = Some("clsact".to_owned());
            wanted(side)
        }
    };
}

proptest! {
    #[test]
    fn whatever_is_found_is_brought_to_what_is_wanted(
        devices in prop::collection::btree_map(1_u32..12, queues(), 0..12),
        places in prop::collection::btree_map(2_u32..12, Just(Side::Pod), 0..12),
        had in prop::collection::btree_set(1_u32..12, 0..6),
        tunnel in any::<bool>(),
    ) {
        // Places are never where something else is.
        let free = |index: &u32| {
            devices.get(index).is_none_or(|queues| queues.beside.as_deref() != Some("ingress"))
        };
        let mut places = places;
        places.extend(tunnel.then_some((1, Side::Tunnel)));
        places.retain(|index, _| free(index));
        let mut after = devices.clone();
        for (index, change) in changes(&places, &devices, &had, wanted) {
            let up = matches!(change, Change::MakePlace(_));
            prop_assert!(!up || index == 1 || had.contains(&index), "packets of {index} are lost");
            apply(&mut after, index, change);
        }
        for (index, queues) in &after {
            let there = places.get(index).filter(|_| queues.beside.is_some());
            let expected = there.map_or([None; 4], |side| wanted(*side));
            prop_assert_eq!(queues.programs, expected, "{}", index);
        }
        prop_assert!(changes(&places, &after, &had, wanted).is_empty());
    }
}

proptest! {
    #[test]
    fn programs_are_where_nothing_is_evaded(
        ports in prop::collection::btree_map(
            // Indexes that share their lower half are the rule here, not the exception.
            (0_u32..3, 1_u32..12).prop_map(|(high, low)| high << 16 | low),
            (any::<bool>(), prop::option::of(queues())),
            0..12,
        ),
        tunnel in prop::option::of(1_u32..12),
    ) {
        let mut links = BTreeMap::new();
        let mut devices = Devices::new();
        let mut wired = BTreeSet::new();
        for (index, (is_wired, queues)) in &ports {
            if Some(*index) == tunnel {
                continue;
            }
            let name = host_ifname(&index.to_string(), "eth0");
            links.insert(name, host_end(*index, *is_wired));
            wired.extend(is_wired.then_some(*index));
            devices.extend(queues.clone().map(|queues| (*index, queues)));
        }
        if let Some(index) = tunnel {
            links.insert(VXLAN.to_owned(), link(index));
        }
        let found = places(&links, &devices);
        let free = |index: &u32| devices.get(index).is_none_or(|queues| {
            !queues.shaped && queues.beside.as_deref() != Some("ingress")
        });
        let halves: BTreeSet<u32> = found.keys().map(|index| index & 0xffff).collect();
        prop_assert_eq!(halves.len(), found.len());
        for link in links.values() {
            let port = wired.contains(&link.index) && free(&link.index);
            match found.get(&link.index) {
                Some(Side::Tunnel) => prop_assert_eq!(Some(link.index), tunnel),
                Some(Side::Pod) => prop_assert!(port),
                None => prop_assert!(!port || halves.contains(&(link.index & 0xffff))),
            }
        }
        prop_assert_eq!(tunnel.is_some(), found.values().any(|side| *side == Side::Tunnel));
    }
}

#[test]
fn what_the_kernel_refuses_for_a_day_is_said_once() {
    let start = Instant::now();
    let refused = || Some("Invalid argument (os error 22)".to_owned());
    let mut fast = FastPath::new(false, Arc::default());
    let looks = (0..86_400).step_by(30).map(|s| start + Duration::from_secs(s));
    let said = looks.filter(|now| fast.note(refused(), *now).is_some()).count();
    assert_eq!(said, 1);
    assert_eq!(fast.note(None, start), None);
    assert!(fast.note(refused(), start).is_some(), "it was over, and is there again");
}

#[test]
fn what_forbids_programs_is_named() {
    let told = |capabilities: &str, seccomp: &str| {
        forbidden(&format!("Name:\tagent\nCapEff:\t{capabilities}\nSeccomp:\t{seccomp}\n"))
    };
    let [without, with] = ["0000000000003000", "0000008000003000"];
    assert!(told(without, "2").contains("no CAP_BPF"));
    assert!(told(with, "2").contains("seccomp"));
    assert!(told(with, "0").contains("security module"));
    assert!(forbidden("").contains("no CAP_BPF"));
}

#[test]
fn where_tunnels_are_not_known_the_short_way_ends_at_the_node() {
    let invalid = -i64::from(nix::libc::EINVAL);
    assert_eq!([limits(false, 0), limits(true, 0), limits(true, invalid)], [None; 3]);
    assert!(limits(false, invalid).is_some_and(|why| why.contains("needs Linux 5.19")));
}
