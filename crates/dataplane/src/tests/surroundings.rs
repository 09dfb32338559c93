//! Other programs of the host that change devices and lists, and what is theirs.

use super::ns::Start as _;
use std::fmt::Write;
use std::process::{Child, Command, Stdio};

use weft_proto::api::Reason;
use weft_proto::id::NodeId;

use super::node::{intent, node};
use super::ns::{attach, pod, settle, stop};
use crate::DataplaneConfig;
use weft_testkit::{Ns, TempDir, eventually};

fn config() -> DataplaneConfig {
    DataplaneConfig::new("n1", NodeId([1; 16]))
}

/// Lines for `ip -batch`.
fn batch(ns: &Ns, lines: &str) {
    let dir = TempDir::new();
    let path = dir.join("batch");
    std::fs::write(&path, lines).unwrap();
    ns.sh(&format!("ip -batch {}", path.display()));
}

struct Busy(Child);

impl Drop for Busy {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Adds and removes an address of `dev`, as fast as it goes, for at most twenty seconds.
fn change_addresses(ns: &Ns, dev: &str) -> Busy {
    let script = format!(
        "timeout 20 yes 'addr add 10.97.0.1/32 dev {dev}\naddr del 10.97.0.1/32 dev {dev}' | \
         ip -force -batch -"
    );
    // The limit is on what feeds the pipe: it holds, too, if only the shell is killed.
    let args = ["netns", "exec", &ns.name, "sh", "-c", &script];
    let null = || Stdio::null();
    Busy(Command::new("ip").args(args).stdout(null()).stderr(null()).spawn().unwrap())
}

/// As kube-proxy in IPVS mode does with thousands of services.
#[test]
fn addresses_that_never_rest_keep_nobody_from_his_work() {
    let ns = node("busy");
    let mut lines = "link add kube-ipvs0 type bridge\n".to_owned();
    for n in 0..4000 {
        writeln!(lines, "addr add 10.96.{}.{}/32 dev kube-ipvs0", n / 250, n % 250 + 1).unwrap();
    }
    batch(&ns, &lines);
    let _busy = change_addresses(&ns, "kube-ipvs0");
    // An agent that starts, one that runs, and what it is told of the host.
    for _ in 0..3 {
        let handle = ns.start(config());
        settle(&handle, &intent());
        eventually("in sync", || handle.status().in_sync);
        assert_eq!(handle.conditions(), Vec::new());
        assert_eq!(handle.underlay(), ["192.0.2.1".parse::<std::net::IpAddr>().unwrap()]);
        ns.sh("ip link del weft-vx");
        eventually("the tunnel is back", || ns.try_sh("ip link show weft-vx").0);
        assert_eq!(handle.status().errors, Vec::<String>::new());
        stop(handle);
    }
}

/// It goes at any moment of a look.
#[test]
fn a_tunnel_that_somebody_deletes_is_no_refusal() {
    let ns = node("deleted");
    let handle = ns.start(config());
    settle(&handle, &intent());
    for pause in 0..40 {
        eventually("the tunnel", || ns.try_sh("ip link show weft-vx").0);
        // A new address is a reason to look.
        ns.sh(&format!(
            "ip addr add 203.0.113.{pause}/32 dev lo; sleep 0.0{pause:02};
                        ip link del weft-vx 2>/dev/null; true"
        ));
        let refused = |c: &weft_proto::api::Condition| c.reason == Reason::KernelRefused;
        let told = handle.conditions();
        assert!(!told.iter().any(refused), "{told:?}");
    }
    eventually("all is back", || {
        handle.status().in_sync && ns.sh("ip route").contains("10.32.2.0/26 nhid")
    });
}

/// The port is taken, so the tunnel cannot be made, nor its parameters be set.
#[test]
fn what_cannot_be_done_counts_as_no_repair() {
    let ns = node("taken");
    ns.sh("ip link add vx9 type vxlan external dstport 6784 && ip link set vx9 up");
    let handle = ns.start(config());
    settle(&handle, &intent());
    let refused = || handle.conditions().iter().any(|c| c.reason == Reason::KernelRefused);
    eventually("refused", refused);
    eventually("the bridge is there", || ns.try_sh("ip addr show weft | grep -q 10.32.0.1").0);
    let repairs = handle.status().repairs;
    for n in 0..8 {
        // A new address is a reason to look.
        ns.sh(&format!("ip addr add 203.0.113.{n}/32 dev lo"));
        eventually("a look", || {
            handle.addresses().contains(&format!("203.0.113.{n}").parse().unwrap())
        });
    }
    let told = handle.conditions();
    assert!(told.iter().all(|c| c.reason != Reason::KernelFight), "{told:?}");
    assert_eq!(handle.status().repairs, repairs);
}

/// As dhcpcd does it, to which every new device is a network card.
#[test]
fn no_pod_is_the_way_out_for_want_of_an_answer() {
    let ns = node("dhcp");
    let handle = ns.start(config());
    let mut intent = intent();
    let (key, p) = pod("c1", "10.32.0.2");
    let pod_ns = attach(&ns, &handle, &mut intent, &key, &p);
    let host = &p.host_ifname;
    // The way to a network behind a pod, and through one: a user's.
    ns.sh(&format!(
        "ip route add 198.51.100.0/24 via 10.32.0.2 dev {host} onlink &&
         ip route add default via 10.32.0.2 dev {host} onlink metric 9000"
    ));
    let routes = || ns.sh("ip route show; ip -6 route show default");
    let before = routes();
    let reached = || pod_ns.try_sh("ping -q -c1 -W1 10.32.0.1").0;
    assert!(reached());
    for harm in [
        // Nobody has answered it.
        "ip addr add 169.254.33.3/16 dev DEV noprefixroute &&
         ip route add default dev DEV scope link src 169.254.33.3 metric 205 &&
         ip route add 169.254.0.0/16 dev DEV scope link src 169.254.33.3 metric 205",
        // A pod has.
        "ip addr add 192.168.7.7/24 dev DEV valid_lft 600 preferred_lft 600 &&
         ip route add default via 192.168.7.1 dev DEV proto dhcp metric 205",
        "ip addr add 2001:db8:7::7/64 dev DEV nodad valid_lft 600 preferred_lft 600 &&
         ip route add default via fe80::1 dev DEV proto ra metric 205",
    ] {
        for dev in [host.as_str(), "weft-vx"] {
            let harm = harm.replace("DEV", dev);
            ns.sh(&harm);
            eventually(&harm, || {
                let addresses = ns.sh(&format!("ip addr show dev {dev}"));
                let gone = ["169.254.", "192.168.7.", "2001:db8:7:"];
                gone.iter().all(|part| !addresses.contains(part)) && routes() == before
            });
            assert!(reached());
        }
    }
    // The pod did not lose its route for a moment.
    let repaired = handle.status().last_repair.unwrap_or_default();
    assert!(repaired.starts_with("delete address 2001:db8:7::7/64 from weft-vx"), "{repaired}");
}
