//! The sender's bypass of the VXLAN device: encapsulation, and learning the outer headers.

use crate::forward_program::{forward, sent_to_vxlan};
use crate::harness::{
    DEVICE, MILLISECOND, NOW, Node, Outcome, Program, Skb, State, for_each_flow, for_each_tcp_flow,
};
use crate::model::{Entry, Packet, TUNNEL4, TUNNEL6, UPLINK_IFINDEX};
use crate::spy::{BPF_REDIRECT, RANDOM};

/// Inserts an entry into the tunnel whose outer headers were learned at `time`.
fn insert_with_outer(node: &Node, packet: &Packet, time: u64) -> Entry {
    let entry = Entry::new(packet, TUNNEL4).with_outer(time, UPLINK_IFINDEX);
    node.insert(&entry);
    entry
}

#[track_caller]
fn assert_encapsulated(node: &Node, packet: &Packet, uplink: u32) {
    let outer = packet.routed().encapsulated().with(|it| it.id = RANDOM.to_be());
    assert_eq!(forward(node, packet), Outcome::redirected(&outer, BPF_REDIRECT, uplink));
}

/// Asserts that the packet goes to the VXLAN device, and leaves no departure record.
#[track_caller]
fn assert_not_bypassed(node: &Node, packet: &Packet, entry: &Entry) {
    assert_eq!(forward(node, packet), sent_to_vxlan(packet, entry));
    assert_eq!(node.departure(), [0; 24]);
}

/// Runs `learn_outer` on `frame` after `packet` has gone to the VXLAN device, and checks that it
/// consumes the departure record. Returns the entry as it was before.
#[track_caller]
fn learn_outer(node: &Node, packet: &Packet, frame: &[u8], skb: &Skb) -> Entry {
    let entry = Entry::new(packet, TUNNEL4);
    let mut departure = packet.departure(&entry);
    node.insert(&entry);
    node.set_departure(&departure);
    let expected = Outcome { priority: skb.priority, ..Outcome::passed(frame) };
    assert_eq!(node.run(Program::LearnOuter, frame, skb), expected);
    departure[12..16].fill(0);
    assert_eq!(node.departure(), departure);
    entry
}

#[track_caller]
fn assert_outer_not_learned(node: &Node, packet: &Packet, frame: &[u8]) {
    node.assert_entry(&learn_outer(node, packet, frame, &Skb::default()));
}

#[test]
#[cfg_attr(debug_assertions, ignore = "needs root")]
fn a_small_packet_is_encapsulated_and_sent_to_the_uplink() {
    for_each_flow(|node, packet| {
        let entry = insert_with_outer(node, packet, NOW);
        assert_encapsulated(node, packet, UPLINK_IFINDEX);
        node.assert_entry(&Entry { bytes: packet.ip_len(), ..entry });
        assert_eq!(node.departure(), [0; 24]);
    });
}

#[test]
#[cfg_attr(debug_assertions, ignore = "needs root")]
fn the_outer_headers_are_learned_from_the_vxlan_device_and_then_used() {
    for_each_flow(|node, packet| {
        let entry = Entry::new(packet, TUNNEL4);
        node.insert(&entry);
        assert_eq!(forward(node, packet), sent_to_vxlan(packet, &entry));
        assert_eq!(node.departure(), packet.departure(&entry));
        node.run(Program::LearnOuter, &packet.routed().encapsulated().bytes(), &Skb::default());
        node.assert_entry(&Entry { bytes: packet.ip_len(), ..entry.with_outer(NOW, DEVICE) });
        assert_encapsulated(node, packet, DEVICE);
    });
}

#[test]
#[cfg_attr(debug_assertions, ignore = "needs root")]
fn the_outer_headers_expire_after_50_milliseconds() {
    for_each_flow(|node, packet| {
        insert_with_outer(node, packet, NOW - 50 * MILLISECOND);
        assert_encapsulated(node, packet, UPLINK_IFINDEX);
        let entry = insert_with_outer(node, packet, NOW - 50 * MILLISECOND - 1);
        assert_eq!(forward(node, packet), sent_to_vxlan(packet, &entry));
        assert_eq!(node.departure(), packet.departure(&entry));
    });
}

#[test]
#[cfg_attr(debug_assertions, ignore = "needs root")]
fn partially_written_or_foreign_outer_headers_are_not_used() {
    for_each_flow(|node, packet| {
        let entry = insert_with_outer(node, packet, NOW);
        let torn = (0..24).map(|at| entry.with(|it| it.outer[at] ^= 1));
        for entry in torn.chain([entry.with(|it| it.learned_at += 1)]) {
            node.insert(&entry);
            assert_eq!(forward(node, packet), sent_to_vxlan(packet, &entry));
        }
    });
}

#[test]
#[cfg_attr(debug_assertions, ignore = "needs root")]
fn nothing_is_encapsulated_while_the_bypass_is_off() {
    for_each_flow(|node, packet| {
        node.set(State::TunnelIfindex, 0);
        assert_not_bypassed(node, packet, &insert_with_outer(node, packet, NOW));
    });
}

#[test]
#[cfg_attr(debug_assertions, ignore = "needs root")]
fn nothing_is_encapsulated_for_an_ipv6_underlay() {
    for_each_flow(|node, packet| {
        let entry = Entry::new(packet, TUNNEL6).with_outer(NOW, UPLINK_IFINDEX);
        node.insert(&entry);
        assert_not_bypassed(node, packet, &entry);
    });
}

#[test]
#[cfg_attr(debug_assertions, ignore = "needs root")]
fn a_frame_above_1024_bytes_uses_the_vxlan_device() {
    for_each_flow(|node, packet| {
        let entry = insert_with_outer(node, packet, NOW);
        assert_encapsulated(node, &packet.with_ip_len(1010), UPLINK_IFINDEX);
        assert_not_bypassed(node, &packet.with_ip_len(1011), &entry);
    });
}

#[test]
#[cfg_attr(debug_assertions, ignore = "needs root")]
fn a_gso_packet_uses_the_vxlan_device() {
    for_each_flow(|node, packet| {
        let entry = insert_with_outer(node, packet, NOW);
        let skb = Skb { gso_size: 20, ..Skb::default() };
        assert_eq!(
            node.run(Program::Forward, &packet.bytes(), &skb),
            sent_to_vxlan(packet, &entry)
        );
    });
}

#[test]
#[cfg_attr(debug_assertions, ignore = "needs root")]
fn a_packet_with_ecn_bits_uses_the_vxlan_device() {
    for_each_flow(|node, packet| {
        let entry = insert_with_outer(node, packet, NOW);
        for ecn in 1..=3 {
            assert_not_bypassed(node, &packet.with(|it| it.tos = ecn), &entry);
        }
        assert_encapsulated(node, &packet.with(|it| it.tos = 0xfc), UPLINK_IFINDEX);
    });
}

#[test]
#[cfg_attr(debug_assertions, ignore = "needs root")]
fn a_packet_that_ends_before_its_checksum_leaves_no_departure_record() {
    for_each_tcp_flow(|node, packet| {
        node.insert(&Entry::new(packet, TUNNEL4));
        let frame = &packet.bytes()[..packet.l4_offset() + 17];
        assert!(node.run(Program::Forward, frame, &Skb::default()).tunnel_key.is_some());
        assert_eq!(node.departure(), [0; 24]);
    });
}

#[test]
#[cfg_attr(debug_assertions, ignore = "needs root")]
fn a_departure_record_is_used_only_once() {
    for_each_flow(|node, packet| {
        let frame = packet.encapsulated().bytes();
        let entry = learn_outer(node, packet, &frame, &Skb::default());
        node.assert_entry(&entry.with_outer(NOW, DEVICE));
        node.insert(&entry);
        assert_eq!(node.run(Program::LearnOuter, &frame, &Skb::default()), Outcome::passed(&frame));
        node.assert_entry(&entry);
    });
}

#[test]
#[cfg_attr(debug_assertions, ignore = "needs root")]
fn outer_headers_are_not_learned_from_a_packet_of_another_length() {
    for_each_flow(|node, packet| {
        let longer = packet.with(|it| it.payload.push(0));
        assert_outer_not_learned(node, packet, &longer.encapsulated().bytes());
    });
}

#[test]
#[cfg_attr(debug_assertions, ignore = "needs root")]
fn outer_headers_are_not_learned_if_the_vxlan_device_computed_the_checksum() {
    for_each_flow(|node, packet| {
        let summed = packet.with(|it| it.l4_checksum += 1);
        assert_outer_not_learned(node, packet, &summed.encapsulated().bytes());
    });
}

#[test]
#[cfg_attr(debug_assertions, ignore = "needs root")]
fn outer_headers_are_not_learned_from_a_packet_with_a_mark_or_priority() {
    for_each_flow(|node, packet| {
        for skb in [Skb { mark: 1, ..Skb::default() }, Skb { priority: 1, ..Skb::default() }] {
            node.assert_entry(&learn_outer(node, packet, &packet.encapsulated().bytes(), &skb));
        }
    });
}

#[test]
#[cfg_attr(debug_assertions, ignore = "needs root")]
fn outer_headers_that_the_program_would_not_reproduce_are_not_learned() {
    for_each_flow(|node, packet| {
        // From the EtherType to the TOS; from the fragment field to the protocol; the destination
        // address; the destination port; the UDP checksum and the VXLAN header.
        for at in [12..16, 20..24, 30..34, 36..38, 40..50].into_iter().flatten() {
            let mut frame = packet.encapsulated().bytes();
            frame[at] ^= 0x40;
            assert_outer_not_learned(node, packet, &frame);
        }
    });
}
