//! Tests of the BFD state machine and the packet parser, with seeded random input.

use std::time::Duration;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::time::Instant;

use super::machine::BfdMachine;
use super::packet::Packet;
use crate::config::BfdConfig;

const CONFIG: BfdConfig = BfdConfig { interval: Duration::from_millis(200), multiplier: 3 };

#[test]
fn a_session_stays_up_detects_silence_and_recovers() {
    for seed in 0..20 {
        let (mut now, rng) = (Instant::now(), &mut StdRng::seed_from_u64(seed));
        let mut ends = [BfdMachine::new(CONFIG, rng), BfdMachine::new(CONFIG, rng)];
        for (milliseconds, is_connected) in [(10_000, true), (600, false), (2000, true)] {
            for _ in 0..milliseconds / 10 {
                now += Duration::from_millis(10);
                for sender in 0..2 {
                    while let Some(packet) = ends[sender].poll(now, rng) {
                        if is_connected {
                            ends[1 - sender].receive(packet, now);
                        }
                    }
                }
            }
            for end in &mut ends {
                assert_eq!(end.problem().is_none(), is_connected);
                assert_eq!(end.take_failure(), !is_connected);
            }
        }
        let [mut local, remote] = ends;
        local.receive(remote.shut_down(), now);
        assert!(local.problem().unwrap().contains("AdminDown") && !local.take_failure());
    }
}

#[test]
fn corrupt_packets_cause_no_panic_or_busy_loop() {
    let (mut now, rng) = (Instant::now(), &mut StdRng::seed_from_u64(1));
    let mut machine = BfdMachine::new(CONFIG, rng);
    let first = machine.poll(now, rng).unwrap();
    for _ in 0..50_000 {
        let mut bytes = Packet { your_discriminator: first.my_discriminator, ..first }.encode();
        bytes[1] = rng.random();
        let start = rng.random_range(0..=20);
        bytes[start..start + 4].fill([0, 255, rng.random()][rng.random_range(0..3)]);
        bytes.resize(rng.random_range(0..100), 0);
        if let Some(packet) = Packet::decode(&bytes) {
            assert_eq!(Packet::decode(&packet.encode()), Some(packet));
            machine.receive(packet, now);
        }
        now += Duration::from_millis(rng.random_range(0..300));
        assert!((0..3).any(|_| machine.poll(now, rng).is_none()));
        assert!(machine.next_deadline(now) > now);
    }
}
