//! Fuzzes the inputs of the diagnostic commands: requests and responses from other nodes, and the
//! kernel's messages about packets and its state.

use serde_json::{Value, json};
use weft_diagnose::inspect;
use weft_netlink::codec::{Writer, attr, attrs};
use weft_netlink::uapi::NFT_JUMP;
use weft_nftables::expr::Rule;

fn texts(values: impl IntoIterator<Item = Value>) -> Vec<Vec<u8>> {
    values.into_iter().map(|value| value.to_string().into()).collect()
}

/// Builds a netlink message from a header and attributes.
fn message(header: &[u8], body: impl FnOnce(&mut Writer)) -> Vec<u8> {
    let mut w = Writer::default();
    w.raw(header);
    body(&mut w);
    w.bytes().to_vec()
}

pub(super) fn steps() -> Vec<Vec<u8>> {
    let flow = json!({ "from": "10.32.0.1", "to": "fd00::1", "protocol": 6, "port": 80 });
    let plan = json!({
        "run": 7, "peers": [["10.32.0.1:4000", 1450]], "tcp": ["10.32.0.2:9", "[fd00::1]:443"],
        "dns": ["10.96.0.10:53"], "name": "a.example.",
    });
    texts([
        json!({ "test_begin": 7 }),
        json!({ "test_send": plan }),
        json!({ "report": { "names": false } }),
        json!({ "locate": "shop/db" }),
        json!({ "trace_watch": [flow, 30] }),
        json!({ "capture_begin": { "id": 1, "ends": [["10.32.0.1", ["10.32.0.2"]]], "port": 80 } }),
        json!({ "capture_fetch": { "id": 1, "last": true } }),
    ])
}

/// A step that parses must survive a round trip. No step is executed.
pub(super) fn step(bytes: &[u8]) {
    if let Some(written) = inspect::reencode_request(bytes) {
        assert_eq!(inspect::reencode_request(&written).as_ref(), Some(&written));
    }
}

pub(super) fn responses() -> Vec<Vec<u8>> {
    let count = |small: u32, large: u32| json!({ "small": small, "large": large, "largest": 1450 });
    let node = |me: &str, other: &str, sent: Value, arrived: Value| {
        json!([
            {
                "ports": [format!("{me}:4000")], "mtu": 1450, "vxlan_port": 6784, "mesh_port": 6783,
                "pod": [me], "mute": [other], "service": "10.96.0.1:443", "conditions": [],
            },
            {
                "paths": [{ "to": other, "sent": sent, "rtt_us": 250, "error": "no route" }],
                "tcp": [{ "open": 1 }, "silent", { "failed": "why" }], "dns": [{ "closed": 1 }],
            },
            [[other, arrived]],
        ])
    };
    let test = |sent: Value, arrived: Value| {
        let [one, other] = ["10.32.0.1", "10.32.1.1"];
        json!([node(one, other, sent.clone(), arrived), node(other, one, sent.clone(), sent)])
    };
    let packet = json!({ "at_us": u64::MAX, "end": 1, "sent": true, "length": u32::MAX, "hex": "45000014ff" });
    texts([
        test(count(25, 25), count(0, 0)),
        test(count(25, 25), count(25, 0)),
        test(count(u32::MAX, u32::MAX), count(18, 17)),
        json!({ "packets": [packet], "lost": 3 }),
        json!({ "pod": "shop/db", "log": "GET /api/v1/nodes/n1 at a.example. für 10.32.0.0/12" }),
    ])
}

/// Fuzzes the nodes' results of `agent test`, the packets of a capture, and a file of a report.
pub(super) fn response(bytes: &[u8]) {
    if let Some(lines) = inspect::evaluate_test(bytes) {
        assert!(!lines.is_empty() && lines.iter().all(|line| !line.is_empty()));
    }
    for block in inspect::pcapng_blocks(bytes) {
        // With a wrong block length, the other node would control how the rest of the file is
        // parsed.
        let length = (block.len() as u32).to_le_bytes();
        assert!(block.len() % 4 == 0 && block[4..8] == length && block.ends_with(&length));
    }
    let text = String::from_utf8_lossy(bytes);
    assert_eq!(inspect::pseudonymize(&text).lines().count(), text.lines().count());
}

pub(super) fn probes() -> Vec<Vec<u8>> {
    let [mut syn, udp] = packets().map(|packet| [&[0; 14][..], &packet].concat());
    syn[47] = 0x02;
    let request =
        br#"{"send":[{"from":"10.32.0.1","to":"10.32.0.2:6785","protocol":"tcp"}]}"#.to_vec();
    vec![
        [&[7; 8][..], &[1, 0, 5, 0xaa, 0, 0, 0, 9]].concat(),
        vec![0, 0, 0x81, 0x83],
        syn,
        udp,
        request,
    ]
}

/// Fuzzes the canary's input, and a datagram to a port of `agent test`, whose reply must never be longer.
pub(super) fn probe(bytes: &[u8]) {
    if let Some(written) = inspect::reencode_canary_frame(bytes) {
        assert_eq!(inspect::reencode_canary_frame(&written).as_ref(), Some(&written));
    }
    if let Some(written) = inspect::reencode_probe(bytes) {
        assert!(written.len() <= bytes.len());
        assert_eq!(inspect::reencode_probe(&written).as_ref(), Some(&written));
    }
}

/// Returns a TCP/IPv4 and a UDP/IPv6 packet, between the addresses that [`inspect::trace`] uses.
fn packets() -> [Vec<u8>; 2] {
    let (mut v4, mut v6) = (vec![0; 200], vec![0; 200]);
    (v4[0], v4[3], v4[9], v4[32]) = (0x45, 200, 6, 0x50);
    v4[12..20].copy_from_slice(&[10, 32, 0, 1, 10, 32, 0, 2]);
    (v6[0], v6[5], v6[6]) = (0x60, 160, 17);
    [v4, v6]
}

pub(super) fn nflog_messages() -> Vec<Vec<u8>> {
    let logged = |packet: Vec<u8>| {
        message(&[2, 0, 0, 0], |w| {
            w.attr_str(10, "3");
            w.attr_be32(12, 5);
            w.attr(9, &packet);
        })
    };
    packets().map(logged).into()
}

/// Fuzzes an NFLOG message with a pod's packet. Another node must get no more bytes than the
/// headers can take.
pub(super) fn captured(bytes: &[u8]) {
    let Some(json) = inspect::capture_for_peer(bytes) else { return };
    let reply: Value = serde_json::from_slice(&json).unwrap_or_default();
    let kept = reply["packets"][0]["hex"].as_str().map_or(usize::MAX, |hex| hex.len() / 2);
    let whole = attr(&bytes[4..], 9).unwrap_or_default();
    assert!(kept <= whole.len().min(120));
    assert_eq!(inspect::pcapng_blocks(&json).len(), 1);
}

pub(super) fn traces() -> Vec<Vec<u8>> {
    let event = |table: &str, chain: &str, verdict: u32, packet: &[u8]| {
        message(&[1, 0, 0, 0], |w| {
            w.attr_str(1, table);
            w.attr_str(2, chain);
            w.attr(3, &7_u64.to_be_bytes());
            w.attr_be32(4, 3);
            w.nest(5, |w| w.attr_be32(1, verdict));
            w.attr_be32(6, 99);
            w.attr(8, &packet[..40]);
            w.attr(9, &[4, 0, 0, 80]);
            w.attr_be32(12, 2);
            w.attr_be32(16, 1);
        })
    };
    let [v4, v6] = packets();
    let path = |verdict| {
        let events = [
            event("tap", "arriving", 1, &v4),
            event("other", "wall", verdict, &v4),
            event("tap", "leaving", 1, &v6),
        ];
        message(&[], |w| events.iter().for_each(|event| w.attr(1, event)))
    };
    vec![path(0), path(1)]
}

/// Fuzzes the nftables trace messages of one packet, each in an attribute. There must be a verdict,
/// and no step may follow one that stops the packet.
pub(super) fn trace(bytes: &[u8]) {
    let steps = inspect::trace(attrs(bytes).map(|(_, event)| event));
    assert!(steps.split_last().is_some_and(|(_, before)| !before.contains(&false)));
}

pub(super) fn dump_messages() -> Vec<Vec<u8>> {
    // Addresses, routes, rules, nexthops and neighbors all have four-byte attributes for addresses
    // and numbers.
    let routing = |header: &[u8]| {
        message(header, |w| {
            (1..=17).chain([30]).for_each(|kind| w.attr(kind, &[10, 32, 0, 1]));
            w.nest(22, |w| {
                w.attr(1, &[0; 8]);
                w.attr(2, &[192, 0, 2, 1]);
            });
        })
    };
    let link = message(&[0; 16], |w| {
        w.attr_str(3, "eth0");
        w.attr_u32(4, 1500);
        w.nest(18, |w| w.attr_str(1, "veth"));
        w.attr(23, &[1; 64]);
    });
    let chain = message(&[1, 0, 0, 0], |w| {
        w.attr_str(1, "other");
        w.attr_str(3, "wall");
        w.nest(4, |w| [1, 2].into_iter().for_each(|kind| w.attr_be32(kind, 1)));
        w.attr_be32(5, 0);
    });
    let rule = message(&[1, 0, 0, 0], |w| {
        let rule = Rule::default().iif("weft-vx").l4proto(6).dport(80, 90);
        w.attr_str(1, "other");
        w.attr_str(2, "wall");
        w.attr(3, &7_u64.to_be_bytes());
        w.nest(4, |w| w.raw(&rule.verdict(NFT_JUMP, Some("next")).build()));
    });
    let header = [2, 24, 0, 0, 254, 117, 0, 1, 2, 0, 0, 0];
    vec![routing(&header), routing(&header[..8]), link, chain, rule]
}

/// Fuzzes a message from any kernel dump in a report. The length of each output line must be
/// bounded by the size of the message.
pub(super) fn dump_message(bytes: &[u8]) {
    assert!(inspect::kernel_lines(bytes).iter().all(|line| line.len() <= 400 + 4 * bytes.len()));
}
