//! The ingress program on the uplink.

use crate::harness::{
    MILLISECOND, NOW, Node, Outcome, Program, SECOND, Skb, State, TUNNEL_IFINDEX, for_each_flow,
    for_each_tcp_flow,
};
use crate::model::{
    EGRESS_IFINDEX, Entry, FIN, POD, Packet, ROUTED, RST, SYN, TUNNEL4, UDP, UPLINK_IFINDEX,
};

/// Returns the entry of a flow from the tunnel to a pod, which has just passed the VXLAN device.
fn inbound(packet: &Packet) -> Entry {
    Entry { vxlan_seen_at: NOW, ..Entry::between(packet, [TUNNEL_IFINDEX, EGRESS_IFINDEX], POD) }
}

/// Returns the entry of the flow's replies, which last left the uplink at `time`.
fn outbound(packet: &Packet, time: u64) -> Entry {
    let entry = Entry::between(&packet.reply(), [EGRESS_IFINDEX, TUNNEL_IFINDEX], TUNNEL4);
    entry.with_outer(time, UPLINK_IFINDEX)
}

/// Inserts both directions of the flow.
fn establish(node: &Node, packet: &Packet) {
    node.insert(&inbound(packet));
    node.insert(&outbound(packet, NOW));
}

/// Returns the packet as it arrives from the remote node. The loopback device's MAC is zero.
fn received(packet: &Packet) -> Packet {
    packet.encapsulated().with(|outer| {
        outer.macs[..6].fill(0);
        outer.addresses.reverse();
    })
}

#[track_caller]
fn assert_delivered(node: &Node, packet: &Packet) {
    let outcome = node.run(Program::Decapsulate, &received(packet).bytes(), &Skb::default());
    assert_eq!(outcome, Outcome::delivered(&packet.routed(), EGRESS_IFINDEX));
}

/// Asserts that `frame` continues to the host's stack, and does not change the entry of `packet`.
#[track_caller]
fn assert_frame_passed(node: &Node, packet: &Packet, frame: &[u8]) {
    let before = node.slot(&packet.key(TUNNEL_IFINDEX));
    assert_eq!(node.run(Program::Decapsulate, frame, &Skb::default()), Outcome::passed(frame));
    assert_eq!(node.slot(&packet.key(TUNNEL_IFINDEX)), before);
}

#[track_caller]
fn assert_passed(node: &Node, packet: &Packet) {
    assert_frame_passed(node, packet, &received(packet).bytes());
}

/// Asserts that `frame` continues to the host's stack, and makes the whole flow do the same.
#[track_caller]
fn assert_holds_flow(node: &Node, packet: &Packet, frame: &[u8], skb: &Skb) {
    establish(node, packet);
    assert_eq!(node.run(Program::Decapsulate, frame, skb), Outcome::passed(frame));
    node.assert_entry(&held_at(packet, NOW));
    assert_passed(node, packet);
}

fn held_at(packet: &Packet, time: u64) -> Entry {
    inbound(packet).with(|it| it.outer[..8].copy_from_slice(&time.to_ne_bytes()))
}

#[test]
#[cfg_attr(debug_assertions, ignore = "needs root")]
fn a_small_packet_is_decapsulated_counted_and_delivered() {
    for_each_flow(|node, packet| {
        let entry = inbound(packet).with(|it| it.vxlan_seen_at -= MILLISECOND);
        establish(node, packet);
        node.insert(&entry);
        assert_delivered(node, packet);
        node.assert_entry(&Entry { bytes: packet.ip_len(), ..entry });
        node.assert_entry(&outbound(packet, NOW));
    });
}

#[test]
#[cfg_attr(debug_assertions, ignore = "needs root")]
fn headers_outside_the_linear_data_are_pulled_in() {
    for_each_flow(|node, packet| {
        establish(node, packet);
        for packet in [packet.clone(), packet.with(|it| it.payload.clear())] {
            for linear_len in [34, 42, 64, 50 + packet.l4_offset() as u32 + 7] {
                let skb = Skb { linear_len, ..Skb::default() };
                let outcome = node.run(Program::Decapsulate, &received(&packet).bytes(), &skb);
                assert_eq!(outcome, Outcome::delivered(&packet.routed(), EGRESS_IFINDEX));
            }
        }
    });
}

#[test]
#[cfg_attr(debug_assertions, ignore = "needs root")]
fn nothing_is_decapsulated_while_the_bypass_is_off() {
    for_each_flow(|node, packet| {
        establish(node, packet);
        node.insert(&Entry { key: packet.key(0), ..inbound(packet) });
        node.set(State::TunnelIfindex, 0);
        assert_passed(node, packet);
    });
}

#[test]
#[cfg_attr(debug_assertions, ignore = "needs root")]
fn packets_of_other_protocols_ports_and_tunnels_pass() {
    for_each_flow(|node, packet| {
        establish(node, packet);
        // The EtherType and IP version; the protocol; the port; VXLAN; the inner EtherType.
        for at in [12..15, 23..24, 36..38, 42..50, 62..64].into_iter().flatten() {
            let mut frame = received(packet).bytes();
            frame[at] ^= 2;
            assert_frame_passed(node, packet, &frame);
        }
    });
}

#[test]
#[cfg_attr(debug_assertions, ignore = "needs root")]
fn truncated_inner_headers_pass() {
    for_each_flow(|node, packet| {
        establish(node, packet);
        let needed = 8 + packet.l4_offset() + if packet.protocol == UDP { 8 } else { 14 };
        let truncated = |length| received(packet).with(|it| it.payload.truncate(length)).bytes();
        for length in 0..needed {
            assert_frame_passed(node, packet, &truncated(length));
        }
        let outcome = node.run(Program::Decapsulate, &truncated(needed), &Skb::default());
        assert_eq!(outcome.frame, packet.routed().bytes()[..needed - 8]);
    });
}

#[test]
#[cfg_attr(debug_assertions, ignore = "needs root")]
fn unsupported_inner_packets_pass() {
    for_each_flow(|node, packet| {
        establish(node, packet);
        assert_passed(node, &packet.with(|it| it.protocol = 44));
        if !packet.family.is_ipv6() {
            assert_passed(node, &packet.with(|it| it.frag_off = 0x2000));
            assert_frame_passed(
                node,
                packet,
                &received(packet).with(|it| it.payload[22] = 0x46).bytes(),
            );
        }
    });
}

#[test]
#[cfg_attr(debug_assertions, ignore = "needs root")]
fn syn_fin_and_rst_pass() {
    for_each_tcp_flow(|node, packet| {
        establish(node, packet);
        for flags in [SYN, FIN, RST] {
            assert_passed(node, &packet.with(|it| it.tcp_flags = flags));
        }
    });
}

#[test]
#[cfg_attr(debug_assertions, ignore = "needs root")]
fn a_packet_whose_ttl_runs_out_passes() {
    for_each_flow(|node, packet| {
        establish(node, packet);
        assert_passed(node, &packet.with(|it| it.ttl = 1));
        assert_delivered(node, &packet.with(|it| it.ttl = 2));
    });
}

#[test]
#[cfg_attr(debug_assertions, ignore = "needs root")]
fn an_unknown_flow_passes() {
    for_each_flow(|node, packet| {
        node.insert(&outbound(packet, NOW));
        assert_passed(node, packet);
        let other = inbound(packet).with(|it| it.key[0] ^= 1);
        node.set_slot(&packet.key(TUNNEL_IFINDEX), &other.encode());
        assert_passed(node, packet);
    });
}

#[test]
#[cfg_attr(debug_assertions, ignore = "needs root")]
fn a_flow_with_an_invalid_entry_passes() {
    for_each_flow(|node, packet| {
        let entry = inbound(packet);
        establish(node, packet);
        node.set_slot(&entry.key, &entry.encode_invalidated());
        assert_passed(node, packet);
        node.insert(&entry.with(|it| it.learned_at = NOW - 10 * SECOND - 1));
        assert_passed(node, packet);
        node.insert(&entry);
        node.set(State::ValidFrom, entry.learned_at);
        assert_passed(node, packet);
    });
}

#[test]
#[cfg_attr(debug_assertions, ignore = "needs root")]
fn a_flow_that_does_not_end_at_a_pod_passes() {
    for_each_flow(|node, packet| {
        establish(node, packet);
        for next_hop in [ROUTED, TUNNEL4] {
            node.insert(&Entry { next_hop, ..inbound(packet) });
            assert_passed(node, packet);
        }
    });
}

#[test]
#[cfg_attr(debug_assertions, ignore = "needs root")]
fn a_packet_must_pass_the_host_firewall_every_50_milliseconds() {
    for_each_flow(|node, packet| {
        establish(node, packet);
        node.insert(&inbound(packet).with(|it| it.vxlan_seen_at -= 50 * MILLISECOND));
        assert_delivered(node, packet);
        node.insert(&inbound(packet).with(|it| it.vxlan_seen_at -= 50 * MILLISECOND + 1));
        assert_passed(node, packet);
    });
}

#[test]
#[cfg_attr(debug_assertions, ignore = "needs root")]
fn a_large_packet_holds_its_flow_on_the_vxlan_device() {
    for_each_flow(|node, packet| {
        establish(node, packet);
        assert_delivered(node, &packet.with_ip_len(1010));
        let frame = received(&packet.with_ip_len(1011)).bytes();
        assert_holds_flow(node, packet, &frame, &Skb::default());
    });
}

#[test]
#[cfg_attr(debug_assertions, ignore = "needs root")]
fn outer_headers_that_the_host_would_act_on_hold_the_flow() {
    for_each_flow(|node, packet| {
        // Another host's MAC, ECN, the IP length, fragments, the UDP length, a UDP checksum.
        for (at, bits) in [(5, 1), (15, 1), (15, 2), (17, 1), (20, 0x20), (21, 1), (39, 1), (40, 1)]
        {
            let mut frame = received(packet).bytes();
            frame[at] ^= bits;
            assert_holds_flow(node, packet, &frame, &Skb::default());
        }
    });
}

#[test]
#[cfg_attr(debug_assertions, ignore = "needs root")]
fn a_mark_or_gro_holds_the_flow() {
    for_each_flow(|node, packet| {
        for skb in [Skb { mark: 1, ..Skb::default() }, Skb { gso_size: 20, ..Skb::default() }] {
            assert_holds_flow(node, packet, &received(packet).bytes(), &skb);
        }
    });
}

#[test]
#[cfg_attr(debug_assertions, ignore = "needs root")]
fn the_outer_dscp_ttl_and_df_bit_are_ignored() {
    for_each_flow(|node, packet| {
        establish(node, packet);
        let outer = received(packet).with(|it| (it.tos, it.ttl, it.frag_off) = (0xfc, 1, 0x4000));
        let outcome = node.run(Program::Decapsulate, &outer.bytes(), &Skb::default());
        assert_eq!(outcome, Outcome::delivered(&packet.routed(), EGRESS_IFINDEX));
    });
}

#[test]
#[cfg_attr(debug_assertions, ignore = "needs root")]
fn a_flow_is_held_for_one_second() {
    for_each_flow(|node, packet| {
        establish(node, packet);
        node.insert(&held_at(packet, NOW - SECOND + 1));
        assert_passed(node, packet);
        node.insert(&held_at(packet, NOW - SECOND));
        assert_delivered(node, packet);
    });
}

#[test]
#[cfg_attr(debug_assertions, ignore = "needs root")]
fn a_reply_must_have_left_the_uplink_in_the_last_second() {
    for_each_flow(|node, packet| {
        node.insert(&inbound(packet));
        assert_passed(node, packet);
        let reply = outbound(packet, NOW - SECOND);
        for unusable in [
            outbound(packet, NOW - SECOND - 1).encode(),
            reply.with(|it| it.outer[0] ^= 1).encode(),
            reply.with(|it| it.key[0] ^= 1).with_outer(NOW, UPLINK_IFINDEX).encode(),
        ] {
            node.set_slot(&reply.key, &unusable);
            assert_passed(node, packet);
        }
        node.insert(&reply);
        assert_delivered(node, packet);
    });
}

#[test]
#[cfg_attr(debug_assertions, ignore = "needs root")]
fn the_outer_addresses_must_mirror_those_of_the_replies() {
    for_each_flow(|node, packet| {
        establish(node, packet);
        for end in 0..2 {
            let outer = received(packet).with(|it| it.addresses[end][3] += 1);
            assert_frame_passed(node, packet, &outer.bytes());
        }
    });
}

#[test]
#[cfg_attr(debug_assertions, ignore = "needs root")]
fn the_reply_of_a_service_endpoint_gets_the_address_of_the_service() {
    for_each_tcp_flow(|node, packet| {
        let translated = packet.translated(0);
        node.insert(&Entry { key: packet.key(TUNNEL_IFINDEX), ..inbound(&translated) });
        node.insert(&outbound(&translated, NOW));
        let outcome = node.run(Program::Decapsulate, &received(packet).bytes(), &Skb::default());
        assert_eq!(outcome, Outcome::delivered(&translated.routed(), EGRESS_IFINDEX));
    });
}
