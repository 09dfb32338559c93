//! Detects kernels that lack the nftables `fib` expression, such as LinuxKit's. They reject every
//! ruleset that uses it.

use std::cell::Cell;
use std::sync::atomic::{AtomicBool, Ordering};

use nix::libc::{EINVAL, ENOENT, EOPNOTSUPP};

use crate::batch::Batch;
use crate::chain::{ChainSpec, Fingerprint};
use crate::expr::Rule;
use crate::expr::queue::QueueExpression;
use crate::layout::tables;
use weft_netlink::socket::{NetlinkError, NetlinkSocket};
use weft_netlink::uapi::*;

/// Whether the running kernel lacks `fib`. That cannot change while the process runs.
static MISSING: AtomicBool = AtomicBool::new(false);

thread_local! {
    /// Lets tests simulate a kernel without `fib` on the current thread.
    pub static PRETENDED: Cell<bool> = const { Cell::new(false) };
}

/// Returns whether rules must avoid the `fib` expression.
pub fn is_missing() -> bool {
    PRETENDED.get() || MISSING.load(Ordering::Relaxed)
}

impl Rule {
    /// Matches if the source is a local address. Without `fib`, matches locally generated packets.
    pub fn source_local(self) -> Self {
        if is_missing() { self.locally_generated() } else { self.fib_source_local() }
    }
}

/// Probes for `fib`. Call this after the kernel has rejected a ruleset for a missing feature.
pub fn detect(socket: &mut NetlinkSocket) {
    if !is_missing() && !supports_rule(socket, NFPROTO_INET, Rule::default().fib_source_local()) {
        tracing::info!("this kernel lacks the nftables `fib` expression; using fallback rules");
        MISSING.store(true, Ordering::Relaxed);
    }
}

/// Returns whether the kernel supports `rule` in a table of this family.
pub fn supports_rule(socket: &mut NetlinkSocket, family: u8, rule: Rule) -> bool {
    probe_rule(socket, family, rule).unwrap_or(true)
}

/// Like [`supports_rule`], but fails if the kernel rejects the rule for another reason than a missing
/// feature.
pub fn probe_rule(
    socket: &mut NetlinkSocket,
    family: u8,
    rule: Rule,
) -> Result<bool, NetlinkError> {
    let mut batch = Batch::new(socket, tables::PROBE).with_family(family);
    batch.add(NFT_MSG_NEWTABLE, NLM_F_CREATE, |_| {});
    batch.add_chains([&ChainSpec::new("rules", [rule])], Fingerprint::Hidden);
    finish_probe(batch)
}

/// Returns whether the kernel can delete a table when the socket that owns it is closed.
pub fn probe_owned_tables(socket: &mut NetlinkSocket) -> Result<bool, NetlinkError> {
    let mut batch = Batch::new(socket, tables::PROBE);
    batch.create_owned_table();
    match finish_probe(batch) {
        // Older kernels reject an unknown table flag as invalid.
        Err(error) if error.errno == EINVAL => Ok(false),
        result => result,
    }
}

/// Deletes the batch's table in the same transaction, and returns whether the kernel has accepted it.
fn finish_probe(mut batch: Batch<'_>) -> Result<bool, NetlinkError> {
    batch.add(NFT_MSG_DELTABLE, 0, |_| {});
    match batch.commit() {
        // `ENOENT` means an unknown expression, `EOPNOTSUPP` an unknown family.
        Err(error) if [ENOENT, EOPNOTSUPP].contains(&error.errno) => Ok(false),
        result => result.map(|()| true),
    }
}

/// Returns the way to queue packets that the kernel supports, if any.
pub fn detect_queue_expression(socket: &mut NetlinkSocket) -> Option<QueueExpression> {
    let probe = |expression| Rule::default().queue_or_accept(expression, 0);
    [QueueExpression::Native, QueueExpression::Xtables]
        .into_iter()
        .find(|expression| supports_rule(socket, NFPROTO_INET, probe(*expression)))
}

#[cfg(test)]
mod tests {

    use super::*;
    use crate::expr::REG;
    use crate::layout::Stage;
    use weft_testkit::Ns;

    #[test]
    #[cfg_attr(debug_assertions, ignore = "needs root")]
    fn probing_detects_unsupported_rules_and_leaves_no_table() {
        let ns = Ns::new("fib");
        ns.run(|| {
            let mut socket = NetlinkSocket::open(NETLINK_NETFILTER).unwrap();
            assert!(supports_rule(&mut socket, NFPROTO_INET, Rule::default().fib_source_local()));
            // This rule refers to a set that does not exist.
            assert!(!supports_rule(
                &mut socket,
                NFPROTO_INET,
                Rule::default().lookup("nowhere", REG, None)
            ));
        });
        assert_eq!(ns.sh("nft list ruleset"), "");
    }

    /// The node and a pod each send a packet. Only the node's has a local socket.
    #[test]
    #[cfg_attr(debug_assertions, ignore = "needs root")]
    fn locally_generated_packets_are_matched_without_fib() {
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
        let chain =
            ChainSpec::at(Stage::TapLeaving, [Rule::default().locally_generated().counter()]);
        ns.run(|| {
            let mut socket = NetlinkSocket::open(NETLINK_NETFILTER).unwrap();
            let mut batch = Batch::new(&mut socket, "t");
            batch.add(NFT_MSG_NEWTABLE, NLM_F_CREATE, |_| {});
            batch.add_chains([&chain], Fingerprint::Hidden);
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
