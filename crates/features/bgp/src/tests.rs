//! Tests of the BGP state machine and the parsers, with seeded random input.

use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;

use ipnet::IpNet;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::time::Instant;

use crate::fuzz::{CAPABILITIES, config, handshake, message};
use crate::session::Session;
use crate::wire::frame::{self, KEEPALIVE, NOTIFICATION, OPEN, ROUTE_REFRESH, UPDATE};
use crate::wire::open::PeerOpen;
use crate::{Attributes, Community, PeerConfig, Routes, Speaker};

/// Polls the session, checks the framing of its output, and returns the message types.
fn drain(session: &mut Session, now: Instant) -> Vec<u8> {
    session.poll(now).unwrap();
    let mut output = session.output();
    let kinds = std::iter::from_fn(|| Some(frame::read(&mut output).unwrap()?.0)).collect();
    assert!(output.is_empty());
    session.consume_output(session.output().len());
    kinds
}

fn establish(config: &PeerConfig, hold_time: u8, now: Instant) -> Session<'_> {
    let mut session = Session::new(config, config.router_id.into(), true, now);
    session.set_routes(Arc::default());
    session.receive(&handshake(hold_time), now).unwrap();
    assert_eq!(drain(&mut session, now), [OPEN, KEEPALIVE]);
    assert_eq!(drain(&mut session, now), [UPDATE; 2], "End-of-RIB for each family");
    session
}

#[test]
fn corrupt_input_has_the_same_result_however_it_is_segmented() {
    let (config, now, mut rng) = (config(), Instant::now(), StdRng::seed_from_u64(1));
    let valid = [
        handshake(9),
        message(UPDATE, &[0; 4]),
        message(ROUTE_REFRESH, &[0, 1, 0, 1]),
        message(NOTIFICATION, b"\x06\x02\x03bye"),
    ]
    .concat();
    for _ in 0..20_000 {
        let mut bytes = valid.clone();
        for _ in 0..rng.random_range(1..4) {
            bytes[rng.random_range(16..valid.len())] = rng.random::<u8>() >> rng.random_range(0..8);
        }
        let receive = |size| {
            let mut session = Session::new(&config, config.router_id.into(), true, now);
            bytes.chunks(size).try_for_each(|chunk| session.receive(chunk, now))
        };
        let result = receive(bytes.len());
        assert_eq!(result, receive(rng.random_range(1..60)));
        assert!(!result.is_err_and(|text| text.contains(char::is_control)));
    }
}

#[test]
fn extended_open_parameters_parse_and_never_panic() {
    let mut rng = StdRng::seed_from_u64(2);
    let valid =
        [&[4, 0, 1, 0, 9, 240, 0, 0, 1, 255, 255, 0, 30, 2, 0, 27], &CAPABILITIES[..]].concat();
    assert!(PeerOpen::decode(&valid).unwrap().has_four_byte_asn);
    for _ in 0..50_000 {
        let mut bytes = valid.clone();
        for _ in 0..3 {
            bytes[rng.random_range(9..valid.len())] = rng.random::<u8>() >> rng.random_range(0..8);
        }
        bytes.truncate(rng.random_range(0..200));
        let _ = PeerOpen::decode(&bytes);
    }
}

#[test]
fn updates_have_a_legal_size_and_carry_only_differences() {
    let (config, now, mut rng) = (config(), Instant::now(), StdRng::seed_from_u64(3));
    let mut session = establish(&config, 90, now);
    for count in [0, 21, 22, 255, 256] {
        let communities = (0..count).map(|i| Community::Large(i, 0, 0)).collect();
        let attributes = Attributes { communities, local_preference: None };
        let mut routes = Routes::new();
        for _ in 0..1000 {
            let ip = Ipv4Addr::from(rng.random::<u32>() >> 1);
            routes.insert(IpNet::V4(ip.into()), attributes.clone());
            routes.insert(IpNet::V6(ip.to_ipv6_compatible().into()), attributes.clone());
        }
        session.set_routes(Arc::new(routes.clone()));
        assert!(drain(&mut session, now).len() > 2);
        assert_eq!(session.established_state().unwrap().problem.is_some(), count > 255);
        session.set_routes(Arc::new(routes));
        assert!(drain(&mut session, now).is_empty());
        session.receive(&message(ROUTE_REFRESH, &[0, 1, 0, 1]), now).unwrap();
        assert_eq!(drain(&mut session, now).is_empty(), count > 255);
    }
}

#[test]
fn the_shorter_hold_time_drives_the_timers() {
    let (config, now) = (config(), Instant::now());
    let mut session = establish(&config, 9, now);
    assert_eq!(drain(&mut session, now + Duration::from_secs(3)), [KEEPALIVE]);
    assert!(session.poll(now + Duration::from_secs(9)).unwrap_err().contains("4/0"));
    assert_eq!(establish(&config, 0, now).poll(now), Ok(None));
}

#[test]
fn a_router_that_stops_reading_hits_the_send_timeout() {
    let (config, start) = (config(), Instant::now());
    let mut session = establish(&config, 9, start);
    let result = (0..200).map(|seconds| start + Duration::from_secs(seconds)).try_for_each(|now| {
        session.receive(&message(KEEPALIVE, &[]), now)?;
        session.poll(now).map(drop)
    });
    assert!(result.unwrap_err().contains("send hold timer expired"));
}

/// MetalLB reported this error as an unknown code (metallb#678).
#[test]
fn a_notification_without_a_subcode_is_described() {
    let (config, now) = (config(), Instant::now());
    let result = establish(&config, 9, now).receive(&message(NOTIFICATION, &[4, 0]), now);
    assert!(result.unwrap_err().contains("hold timer expired"));
}

#[test]
fn a_full_table_is_skipped() {
    let (config, now) = (config(), Instant::now());
    let mut session = establish(&config, 90, now);
    let updates = message(UPDATE, &[0xee; 60]).repeat(1000);
    for chunk in (0..1000).flat_map(|_| updates.chunks(4096)) {
        session.receive(chunk, now).unwrap();
    }
    println!("skipped 1,000,000 UPDATEs in {:?}", now.elapsed());
    assert!(drain(&mut session, now).is_empty());
}

#[test]
fn invalid_and_duplicate_peers_get_no_task() {
    // This runtime never runs its tasks, so the valid peer does not connect.
    let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
    let speaker = Speaker::new(runtime.handle().clone());
    let peers = [PeerConfig { local_asn: 0, ..config() }, config(), config()];
    speaker.configure(peers.map(|peer| (peer, Routes::new())).into());
    assert!(speaker.status().iter().map(|peer| peer.problem.is_some()).eq([true, false, true]));
    assert_eq!(runtime.metrics().num_alive_tasks(), 1);
}

#[test]
fn invalid_communities_are_rejected() {
    for text in ["", "1", "65536:1", "1:2:3", "large:1:2", "large:1:2:x"] {
        assert!(text.parse::<Community>().is_err(), "{text}");
    }
}
