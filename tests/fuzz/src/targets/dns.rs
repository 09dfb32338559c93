//! Fuzzes the reader of the DNS responses that pods receive.

use std::net::IpAddr;
use std::time::Instant;

use weft_dns::{Answer, ResponseReader};
use weft_netlink::uapi::{IPPROTO_TCP, IPPROTO_UDP};

const CLIENT: [u8; 4] = [10, 32, 0, 2];
const TCP_SYN_ACK: u8 = 0x12;
const TCP_ACK: u8 = 0x10;

/// Fuzzes a DNS message. It must give the same answers over UDP and in TCP segments of any size.
pub(super) fn response(message: &[u8]) {
    let now = Instant::now();
    let mut reader = ResponseReader::default();
    // The input also serves as a whole packet.
    let _ = ResponseReader::default().read(message, now);
    let mut read = |packet: Vec<u8>| {
        let Some((client, answers)) = reader.read(&packet, now) else { return Vec::new() };
        assert_eq!(client, IpAddr::from(CLIENT));
        answers
    };

    let over_udp = read(datagram(message));
    for name in over_udp.iter().flat_map(|answer| &answer.names) {
        assert_eq!(*name, name.to_lowercase());
    }

    let stream = [&(message.len() as u16).to_be_bytes(), message].concat();
    let segment_len = usize::from(message.first().copied().unwrap_or(0)) + 1;
    let mut over_tcp = read(segment(TCP_SYN_ACK, 0, &[]));
    for (index, payload) in stream.chunks(segment_len).enumerate() {
        over_tcp.extend(read(segment(TCP_ACK, 1 + index * segment_len, payload)));
    }
    assert_eq!(sorted(over_tcp), sorted(over_udp));
}

fn sorted(mut answers: Vec<Answer>) -> Vec<Answer> {
    answers.sort_by_key(|answer| (answer.names.clone(), answer.addresses.clone()));
    answers
}

fn datagram(payload: &[u8]) -> Vec<u8> {
    let [high, low] = (8 + payload.len() as u16).to_be_bytes();
    packet(IPPROTO_UDP, &[&[0, 53, 128, 0, high, low, 0, 0], payload].concat())
}

fn segment(flags: u8, sequence: usize, payload: &[u8]) -> Vec<u8> {
    let sequence = (sequence as u32).to_be_bytes();
    let header = [[0, 53, 128, 0], sequence, [0; 4], [0x50, flags, 255, 255], [0; 4]];
    packet(IPPROTO_TCP, &[header.as_flattened(), payload].concat())
}

fn packet(protocol: u8, payload: &[u8]) -> Vec<u8> {
    let [high, low] = (20 + payload.len() as u16).to_be_bytes();
    let header = [[0x45, 0, high, low], [0; 4], [64, protocol, 0, 0], [10, 96, 0, 10], CLIENT];
    [header.as_flattened(), payload].concat()
}

/// Returns a response with a CNAME chain, and an SRV response with its target's address.
pub(super) fn responses() -> Vec<Vec<u8>> {
    let record = |name: &[u8], kind: u8, data: &[u8]| {
        [name, &[0, kind, 0, 1, 0, 0, 0, 30, 0, data.len() as u8], data].concat()
    };
    let (question_name, target) = (b"\xc0\x0c", b"\x02db\x07example\x03com\0");
    let chain = [
        b"\x05\x01\x81\x80\0\x01\0\x02\0\0\0\0\x03WWW\x07example\x03com\0\0\x01\0\x01".to_vec(),
        record(question_name, 5, target),
        record(target, 1, &[192, 0, 2, 1]),
    ];
    let service = [
        b"\x40\x02\x81\x80\0\x01\0\x01\0\0\0\x01\x03_db\x04_tcp\x07example\x03com\0\0\x21\0\x01"
            .to_vec(),
        record(question_name, 33, &[&[0, 0, 0, 0, 21, 56][..], target].concat()),
        record(target, 28, &[0x20; 16]),
    ];
    let seeds = vec![chain.concat(), service.concat()];
    for seed in &seeds {
        let read = ResponseReader::default().read(&datagram(seed), Instant::now());
        assert!(read.is_some_and(|(_, answers)| !answers.is_empty()), "the seed has no answer");
    }
    seeds
}
