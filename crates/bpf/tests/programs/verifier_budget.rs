//! Limits the verifier's work with the capabilities that the Debian package and the Helm chart give the
//! agent. Without `CAP_PERFMON`, the verifier also follows speculative paths, which multiplies its work.
#![allow(unsafe_code, reason = "there is no safe API for capset(2)")]

use std::os::fd::{AsRawFd, OwnedFd};

use nix::libc;
use weft_bpf::{Config, build_bundle, load};

use crate::harness::{CONFIG, in_namespace};

const AGENT_UNIT: &str = include_str!("../../../../deploy/package/weft.service");

/// Drops all capabilities of this thread that the agent's systemd unit does not have.
fn keep_shipped_capabilities() {
    const LINUX_CAPABILITY_VERSION_3: u32 = 0x2008_0522;
    let names = AGENT_UNIT.lines().find_map(|line| line.strip_prefix("CapabilityBoundingSet="));
    let to_bit = |name| match name {
        "CAP_DAC_OVERRIDE" => 1_u64 << 1,
        "CAP_NET_ADMIN" => 1 << 12,
        "CAP_NET_RAW" => 1 << 13,
        "CAP_BPF" => 1 << 39,
        _ => panic!("add the number of {name}"),
    };
    let mask: u64 = names.unwrap().split(' ').map(to_bit).sum();
    let mut header = [LINUX_CAPABILITY_VERSION_3, 0];
    // The effective, permitted and inheritable sets, for each half of the mask.
    let sets = [mask as u32, (mask >> 32) as u32].map(|half| [half, half, 0]);
    // SAFETY: both arrays have the layout that this version of capset(2) expects.
    let result = unsafe { libc::syscall(libc::SYS_capset, header.as_mut_ptr(), sets.as_ptr()) };
    assert_eq!(result, 0, "capset: {}", std::io::Error::last_os_error());
}

/// Returns how many instructions the verifier has processed for a program, or `None` for a map or a link.
fn verified_instructions(fd: &OwnedFd) -> Option<u32> {
    let info = std::fs::read_to_string(format!("/proc/self/fdinfo/{}", fd.as_raw_fd())).unwrap();
    info.lines().find_map(|line| line.strip_prefix("verified_insns:")?.trim().parse().ok())
}

struct Budget {
    programs: usize,
    /// The kernel rejects a program at one million instructions.
    per_program: u32,
    /// The total determines how long a node runs without the fast path after a start.
    total: u32,
}

fn assert_within_budget(config: Config, budget: &Budget) {
    in_namespace(|| {
        keep_shipped_capabilities();
        let outcome = load(&build_bundle(config));
        let fds = outcome.fds.unwrap_or_else(|error| panic!("{error}: {}", outcome.verifier_log));
        let counts = Vec::from_iter(fds.iter().filter_map(verified_instructions));
        println!("verified instructions: {counts:?}");
        assert_eq!(counts.len(), budget.programs, "{}", outcome.verifier_log);
        assert!(counts.iter().all(|count| *count <= budget.per_program), "{counts:?}");
        assert!(counts.iter().sum::<u32>() <= budget.total, "{counts:?}");
    });
}

#[test]
#[cfg_attr(debug_assertions, ignore = "needs root")]
fn the_default_programs_are_within_their_budget() {
    // The verifier of Linux 6.18 processes more instructions of the same programs.
    let release = std::fs::read_to_string("/proc/sys/kernel/osrelease").unwrap();
    let (per_program, total) =
        if release.starts_with("6.") { (2_300, 11_500) } else { (2_000, 10_000) };
    assert_within_budget(CONFIG, &Budget { programs: 10, per_program, total });
}

#[test]
#[cfg_attr(debug_assertions, ignore = "needs root")]
fn the_first_packet_programs_are_within_their_budget() {
    let budget = Budget { programs: 12, per_program: 600_000, total: 800_000 };
    assert_within_budget(Config { first_packet: true, ..CONFIG }, &budget);
}

#[test]
#[cfg_attr(debug_assertions, ignore = "needs root")]
fn the_programs_for_direct_routing_are_within_their_budget() {
    let budget = Budget { programs: 10, per_program: 3_000, total: 16_000 };
    assert_within_budget(Config { direct_routing: true, ..CONFIG }, &budget);
}
