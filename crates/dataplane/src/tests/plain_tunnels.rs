//! Kernels without lightweight tunnels: changes, restarts, and the way there and back.

use super::ns::Start as _;
use std::sync::Arc;

use weft_proto::id::NodeId;

use super::node::{intent, node};
use super::ns::{settle, stop};
use crate::intent::PeerIntent;
use crate::{DataplaneConfig, DataplaneHandle, cleanup};
use weft_testkit::{Ns, eventually};

fn start(ns: &Ns, lightweight: bool) -> DataplaneHandle {
    let config = DataplaneConfig::new("n1", NodeId([1; 16]));
    ns.start(DataplaneConfig { lightweight, ..config })
}

/// The devices with their numbers, and what leads to other nodes.
fn tunnels(ns: &Ns) -> String {
    ns.sh("ip -o link show type vxlan | cut -d' ' -f1,2; ip nexthop; ip route show proto 117;
           ip -6 route show proto 117; for dev in weft-vx weft-vx6; do
           ip neigh show dev $dev nud permanent 2>/dev/null | sort;
           bridge fdb show dev $dev 2>/dev/null | grep dst | sort; done")
}

#[test]
fn a_restart_adopts_what_leads_to_other_nodes() {
    let ns = node("plain");
    let mut all = intent();
    let six = PeerIntent {
        underlay: "2001:db8::4".parse().unwrap(),
        blocks: vec!["10.32.4.0/26".parse().unwrap(), "fd00:32::4:0/112".parse().unwrap()],
        relay: None,
    };
    Arc::make_mut(&mut all.peers).insert(NodeId([4; 16]), six);
    let handle = start(&ns, false);
    settle(&handle, &all);
    assert_eq!((handle.status().errors, handle.conditions()), (Vec::new(), Vec::new()));
    let before = tunnels(&ns);
    println!("{before}");
    for part in ["dst 192.0.2.2 ", "dst 2001:db8::4 ", "dev weft-vx6", "10.32.4.0/26 nhid"] {
        assert!(before.contains(part), "missing `{part}` in\n{before}");
    }
    assert!(!before.contains("encap"), "{before}");
    stop(handle);
    let handle = start(&ns, false);
    settle(&handle, &all);
    eventually("in sync", || handle.status().in_sync);
    assert_eq!((tunnels(&ns), handle.status().repairs), (before.clone(), 0));
    // Somebody else changes it.
    let normal = |text: String| {
        let links = |line: &&str| !line.contains(": weft-vx");
        text.lines().filter(links).map(str::to_owned).collect::<Vec<_>>()
    };
    for harm in [
        "bridge fdb del $(cat /sys/class/net/weft-vx/address) dev weft-vx; bridge fdb show dev \
         weft-vx | grep dst | cut -d' ' -f1 | while read mac; do bridge fdb del $mac dev weft-vx; done",
        "bridge fdb append 00:00:00:00:00:00 dev weft-vx dst 192.0.2.9",
        "ip link del weft-vx",
        "ip link del weft-vx6",
        "ip nexthop flush",
    ] {
        ns.try_sh(harm);
        eventually(harm, || normal(tunnels(&ns)) == normal(before.clone()));
    }
    // The last node with such an address goes.
    settle(&handle, &intent());
    assert!(!tunnels(&ns).contains("weft-vx6"), "{}", tunnels(&ns));
    settle(&handle, &all);
    eventually("it comes back", || normal(tunnels(&ns)) == normal(before.clone()));
    drop(handle);
    ns.run(|| cleanup().unwrap());
    assert_eq!(tunnels(&ns), "");
}

/// As after another kernel was installed, or a device was made by hand.
#[test]
fn another_kind_of_tunnels_takes_the_place_of_the_first() {
    let ns = node("kinds");
    let mut all = intent();
    let six = PeerIntent {
        underlay: "2001:db8::4".parse().unwrap(),
        blocks: vec!["10.32.4.0/26".parse().unwrap()],
        relay: None,
    };
    Arc::make_mut(&mut all.peers).insert(NodeId([4; 16]), six);
    for lightweight in [true, false, true, false] {
        // Not all peers are known yet.
        all.settling = true;
        let handle = start(&ns, lightweight);
        settle(&handle, &all);
        all.settling = false;
        settle(&handle, &all);
        assert_eq!(handle.status().errors, Vec::<String>::new());
        let found = tunnels(&ns);
        assert_eq!(found.contains("encap"), lightweight, "{found}");
        assert_eq!(found.contains("weft-vx6"), !lightweight, "{found}");
        stop(handle);
    }
}
