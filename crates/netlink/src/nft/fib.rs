//! Kernels without nftables' expression `fib`, as LinuxKit builds them. They refuse every rule set
//! that has it.

use std::cell::Cell;
use std::sync::atomic::{AtomicBool, Ordering};

use nix::libc::{ENOENT, EOPNOTSUPP};

use super::batch::{Batch, DELTABLE, INET, NEWCHAIN, NEWRULE, NEWTABLE, new_chain};
use super::expr::Rule;
use crate::codec::{F_APPEND, F_CREATE};
use crate::socket::Requests;

/// There and gone again within one transaction.
const TABLE: &str = "weft-fib";

/// Of the kernel that runs, which does not change.
static MISSING: AtomicBool = AtomicBool::new(false);

thread_local! {
    /// For tests: on this thread it is missing.
    pub static PRETENDED: Cell<bool> = const { Cell::new(false) };
}

/// Rules have to do without it.
pub fn is_missing() -> bool {
    PRETENDED.get() || MISSING.load(Ordering::Relaxed)
}

/// To be called when the kernel has refused a rule set because it lacks something.
pub fn detect(socket: &mut Requests) {
    if !is_missing() && !knows(socket, INET, Rule::default().fib_source_local()) {
        tracing::info!("this kernel has no nftables expression `fib`: other rules do instead");
        MISSING.store(true, Ordering::Relaxed);
    }
}

/// The kernel takes such a rule in a table of this family.
pub fn knows(socket: &mut Requests, family: u8, rule: Rule) -> bool {
    let mut batch = Batch::new(socket, TABLE);
    batch.add_to(NEWTABLE, F_CREATE, family, |_| {});
    batch.add_to(NEWCHAIN, F_CREATE, family, |w| new_chain(w, "rules", None));
    batch.add_to(NEWRULE, F_CREATE | F_APPEND, family, |w| {
        w.attr_str(2, "rules");
        w.nest(4, |w| w.raw(&rule.build()));
    });
    batch.add_to(DELTABLE, 0, family, |_| {});
    // The first for an expression, the second for a family.
    batch.commit().map_or_else(|why| ![ENOENT, EOPNOTSUPP].contains(&why.errno), |()| true)
}

#[cfg(test)]
mod tests {
    use netlink_sys::protocols::NETLINK_NETFILTER;

    use super::super::expr::REG;
    use super::*;
    use weft_testkit::Ns;

    #[test]
    fn what_the_kernel_lacks_is_found_out_without_a_trace() {
        let ns = Ns::new("fib");
        ns.run(|| {
            let mut socket = Requests::open(NETLINK_NETFILTER).unwrap();
            assert!(knows(&mut socket, INET, Rule::default().fib_source_local()));
            // What it needs is not there.
            assert!(!knows(&mut socket, INET, Rule::default().lookup("nowhere", REG, None)));
        });
        assert_eq!(ns.sh("nft list ruleset"), "");
    }

    /// Only the first is by a process of the node.
    #[test]
    fn what_a_node_sends_is_known_without_its_addresses() {
        let (ns, pod) = (Ns::new("here"), Ns::new("pod"));
        ns.sh(&format!(
            "ip link add eth0 type veth peer name far && ip link add eth1 type veth peer name eth0 netns {} &&
             ip addr add 192.0.2.1/24 dev eth0 && ip addr add 10.0.0.1/24 dev eth1 && ip link set eth0 up &&
             ip link set far up && ip link set eth1 up && echo 1 >/proc/sys/net/ipv4/ip_forward &&
             ip neigh add 192.0.2.9 lladdr 02:00:00:00:00:09 dev eth0",
            pod.name
        ));
        pod.sh("ip addr add 10.0.0.2/24 dev eth0 && ip link set eth0 up &&
                ip route add default via 10.0.0.1");
        let rule = Rule::default().sent_here().counter().build();
        ns.run(|| {
            let mut socket = Requests::open(NETLINK_NETFILTER).unwrap();
            let mut batch = Batch::new(&mut socket, "t");
            batch.add(NEWTABLE, F_CREATE, |_| {});
            let hook = crate::nft::types::Hook { kind: "filter".into(), hook: 4, priority: 0 };
            batch.add(NEWCHAIN, F_CREATE, |w| new_chain(w, "c", Some(&hook)));
            batch.add(NEWRULE, F_CREATE | F_APPEND, |w| {
                w.attr_str(2, "c");
                w.nest(4, |w| w.raw(&rule));
            });
            batch.commit().unwrap();
        });
        for sender in [&ns, &pod] {
            sender.run(|| {
                let socket = std::net::UdpSocket::bind("0.0.0.0:0").unwrap();
                socket.send_to(b"x", "192.0.2.9:4000").unwrap();
            });
        }
        let shown = ns.sh("nft list ruleset");
        assert!(shown.contains("packets 1 "), "{shown}");
    }
}
