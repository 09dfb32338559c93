//! Packets with ECT(0) or ECT(1) bypass the VXLAN device, and congestion marks reach the pod (RFC 6040).

use std::net::IpAddr;

use anyhow::ensure;
use weft_lab::netns::Netns;
use weft_proto::names::VXLAN_PORT;
use weft_tests::{Cluster, Pod, Result, WAIT_TIMEOUT, nft_counter, wait_until};

use super::bulk::{
    NO_TUNNEL_SEGMENTATION, Role, addresses, can_decapsulate_gso, send_batches, send_split_batches,
    send_stream, set_offloads, start, wait_bulk_bypass,
};

const MIN_MARKED_BYTES: u64 = 1 << 20;

/// Returns the bytes that the counter `name` of the table `marks` has seen.
fn counted_bytes(netns: &Netns, name: &str) -> Result<u64> {
    Ok(nft_counter::read(netns, &format!("counter netdev marks {name}"))?.bytes)
}

/// Replaces the table `marks` with one that has these rules on a device's hook.
fn install_rules(netns: &Netns, hook: &str, device: &str, rules: &str) -> Result {
    let table = format!(
        "table netdev marks; delete table netdev marks
         table netdev marks {{
             counter total {{}}; counter marked {{}}; counter kept {{}};
             chain c {{ type filter hook {hook} device {device} priority 0; {rules}; }}
         }}"
    );
    netns.exec(&["nft", &table]).map(drop)
}

/// Gives the TCP and UDP packets of a pod this ECN field, whatever their sockets choose.
fn set_ecn_field(pod: &Pod, field: &str) -> Result {
    // `ip6 ecn set` has no effect in nft 1.0.6, so write the header's first two bytes.
    let start = if field == "ect0" { "0x6020" } else { "0x6010" };
    let rules = format!(
        "meta l4proto != {{ tcp, udp }} accept; ip ecn set {field}; meta protocol ip6 @nh,0,16 set {start}"
    );
    install_rules(&pod.netns(), "egress", "eth0", &rules)
}

/// Counts the bytes that a pod receives with a congestion mark, and with the ECN field `sent`.
fn count_ecn_fields(pod: &Pod, sent: &str) -> Result {
    let rules = ["ip", "ip6"]
        .map(|ip| format!("{ip} ecn ce counter name marked; {ip} ecn {sent} counter name kept"));
    let rules =
        format!("meta l4proto != {{ tcp, udp }} accept; counter name total; {}", rules.join("; "));
    install_rules(&pod.netns(), "ingress", "eth0", &rules)
}

/// A netfilter hook on the way between two nodes, which marks tunnel packets as a congested switch does.
pub(super) struct Congestion<'a> {
    pub netns: Netns,
    pub hook: &'a str,
    pub device: &'a str,
    /// One in this many packets is marked.
    pub interval: u32,
}

/// Transfers data with the ECN field `field`, and verifies that the pod receives the marked share with CE.
fn check_congestion_marks(
    congestion: &Congestion<'_>,
    pods: &[Pod],
    address: IpAddr,
    field: &str,
) -> Result {
    let Congestion { netns: marker, hook, device, interval } = congestion;
    let receiver = pods[1].netns();
    let rule = format!(
        "udp dport {VXLAN_PORT} ip ecn {field} numgen inc mod {interval} 0 ip ecn set ce counter name marked"
    );
    for send in [send_stream, send_batches] {
        install_rules(marker, hook, device, &rule)?;
        count_ecn_fields(&pods[1], field)?;
        // An error of the transfer ends the wait.
        let mut result = Ok(0);
        wait_until("marked packets", WAIT_TIMEOUT, || {
            result = send(&pods[0], &pods[1], address);
            Ok(result.is_err() || counted_bytes(marker, "marked")? >= MIN_MARKED_BYTES)
        })?;
        result?;
        // The counts differ by the outer headers, and by the headers that GSO adds or GRO removes.
        let (sent, received) =
            (counted_bytes(marker, "marked")?, counted_bytes(&receiver, "marked")?);
        ensure!(
            (sent * 85 / 100..=sent * 110 / 100).contains(&received),
            "{sent} bytes for {address} were marked, and {received} arrived so"
        );
    }
    marker.exec(&["nft", "delete table netdev marks"]).map(drop)
}

/// Verifies transfers with ECN from the first pod to the second.
/// `is_segmented` says whether the second node receives batched datagrams one by one.
pub(super) fn check_ecn(
    cluster: &Cluster,
    pods: &[Pod],
    congestion: &Congestion<'_>,
    is_segmented: bool,
) -> Result {
    let (sender, receiver, to) = (cluster.node(1), cluster.node(2), pods[1].netns());
    for field in ["ect0", "ect1"] {
        set_ecn_field(&pods[0], field)?;
        for address in addresses(&pods[1]) {
            let what = format!("data with {field} for {address}");
            count_ecn_fields(&pods[1], field)?;
            wait_bulk_bypass(sender, Role::Sender, &what, || {
                send_stream(&pods[0], &pods[1], address)
            })?;
            let batches = || send_split_batches(&pods[0], &pods[1], address);
            wait_bulk_bypass(sender, Role::Sender, &what, batches)?;
            if is_segmented || can_decapsulate_gso() {
                wait_bulk_bypass(receiver, Role::Receiver, &what, batches)?;
            }
            let (kept, all) = (counted_bytes(&to, "kept")?, counted_bytes(&to, "total")?);
            ensure!(all > 0 && kept == all, "{what}: {kept} of {all} bytes kept their ECN field");
            check_congestion_marks(congestion, pods, address, field)?;
        }
    }
    pods.iter()
        .try_for_each(|pod| pod.netns().exec(&["nft", "delete table netdev marks"]).map(drop))
}

#[test]
fn packets_with_ecn_bypass_the_vxlan_device_and_congestion_marks_arrive() -> Result {
    let (cluster, pods) = start(2)?;
    let device = &cluster.node(1).plan.port;
    let switch = Congestion { netns: cluster.underlay(), hook: "ingress", device, interval: 5 };
    check_ecn(&cluster, &pods, &switch, false)?;
    set_offloads(&cluster.node(1).netns(), "eth0", NO_TUNNEL_SEGMENTATION)?;
    check_ecn(&cluster, &pods, &switch, true)
}
