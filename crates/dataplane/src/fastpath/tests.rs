//! Where programs belong, and what is said of them.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use proptest::prelude::*;
use weft_proto::attachment::{Alias, AttachmentKey};
use weft_proto::names::{POD_GROUP, VXLAN, host_ifname};

use super::Placement;
use super::attach::{Change, Devices, Queues, Slots, candidates, changes};
use super::loading::may_load;
use super::program::Side;
use super::watchers::{Watched, Watcher};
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
    (any::<[bool; 2]>(), beside, programs).prop_map(|([shaped, filtered], beside, programs)| {
        let programs = if beside == Some("clsact") { programs } else { [None; 4] };
        Queues { shaped, filtered, beside: beside.map(str::to_owned), programs }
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
    fn programs_end_up_exactly_where_nothing_is_evaded(
        devices in prop::collection::btree_map(1_u32..12, queues(), 0..12),
        candidates in prop::collection::btree_map(1_u32..12, Just(Side::Pod), 0..12),
        mut watched in prop::collection::btree_map(1_u32..12, Just(Watcher::Capture), 0..4),
    ) {
        let captured: Watched = watched.clone();
        watched.extend(devices.iter().filter_map(|(index, it)| Some((*index, it.watcher()?))));
        let mut after = devices.clone();
        for (index, change) in changes(&candidates, &watched, &devices, wanted) {
            apply(&mut after, index, change);
        }
        for index in 1..12 {
            let evades = captured.contains_key(&index) || devices.get(&index).is_some_and(|it| {
                it.shaped || it.filtered || it.beside.as_deref() == Some("ingress")
            });
            let expected = candidates.get(&index).filter(|_| !evades).map(|side| wanted(*side));
            let found = after.get(&index).map(|it| it.programs);
            prop_assert_eq!(found.unwrap_or_default(), expected.unwrap_or_default(), "{}", index);
        }
        prop_assert!(changes(&candidates, &watched, &after, wanted).is_empty());
    }
}

#[test]
fn wired_pods_and_the_tunnel_can_have_programs() {
    let links = BTreeMap::from([
        (VXLAN.to_owned(), link(2)),
        ("eth0".to_owned(), link(3)),
        (host_ifname("a", "eth0"), host_end(4, true)),
        (host_ifname("b", "eth0"), host_end(5, false)),
    ]);
    assert_eq!(candidates(&links), [(2, Side::Tunnel), (4, Side::Pod)].into());
}

#[test]
fn what_the_kernel_refuses_for_a_day_is_said_once() {
    let start = Instant::now();
    let refused = || Some("Invalid argument (os error 22)".to_owned());
    let mut fast = Placement::default();
    let looks = (0..86_400).step_by(30).map(|s| start + Duration::from_secs(s));
    let said = looks.filter(|now| fast.note(refused(), *now).is_some()).count();
    assert_eq!(said, 1);
    assert_eq!(fast.note(None, start), None);
    assert!(fast.note(refused(), start).is_some(), "it was over, and is there again");
}

#[test]
fn only_an_agent_with_the_right_tries_to_load() {
    let may = |capabilities: &str| may_load(&format!("Name:\tagent\nCapEff:\t{capabilities}\n"));
    assert!(may("0000008000003000") && may("0000000000200000"));
    assert!(!may("0000000000003000") && !may_load(""));
}
