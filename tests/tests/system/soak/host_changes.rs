//! Applies generated changes to a host, none of which weft was written to recognize. Status must not be OK
//! while pods cannot connect, and the canary must not report a failure while they can.

use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use weft_proto::api::{Health, Reason};
use weft_tests::conditions::{find_condition, wait_healthy};
use weft_tests::seeded_rng::SeededRng;
use weft_tests::{Result, wait_until};

use crate::canary::testbed::{HostChange, PARTIAL_LOSS_TIMEOUT, POD_CIDRS, Testbed};

/// The time in which status must report any outage.
pub(super) const DETECTION_TIMEOUT: Duration = Duration::from_secs(60);
/// A harmless change is left in place for as long as the canary needs to confirm a failure.
pub(super) const OBSERVATION_PERIOD: Duration = Duration::from_secs(6);

/// How often the pods try each path before a rule with random loss counts as harmless.
const PARTIAL_LOSS_SAMPLES: usize = 20;

fn pick<'a>(rng: &mut SeededRng, choices: &[&'a str]) -> &'a str {
    choices[rng.below(choices.len())]
}

fn nftables_change(rng: &mut SeededRng) -> HostChange {
    let matches = [
        pick(rng, &["", "", "meta l4proto tcp", "meta l4proto udp"]),
        pick(
            rng,
            &[
                "",
                "",
                "iifname \"weft*\"",
                "iifname weft-vx",
                "iifname eth0",
                "oifname \"weft*\"",
                "oifname eth0",
            ],
        ),
        pick(
            rng,
            &[
                "",
                "",
                "ip saddr 10.0.0.0/8",
                "ip daddr 10.0.0.0/8",
                "ip daddr != 10.0.0.0/8",
                "ip6 daddr fc00::/7",
            ],
        ),
        pick(
            rng,
            &[
                "",
                "",
                "",
                "ct state new",
                "ct direction reply",
                "ct status dnat",
                "fib daddr type != local",
            ],
        ),
    ]
    .join(" ");
    let hook = pick(rng, &["prerouting", "input", "forward", "forward", "output", "postrouting"]);
    let priority = pick(rng, &["-150", "-50", "10", "200"]);
    HostChange::nftables(&match rng.below(8) {
        0 => format!(
            "nat hook prerouting priority -150; {matches} meta l4proto {{ tcp, udp }} redirect to 7892"
        ),
        1 => format!(
            "nat hook postrouting priority 50; {matches} {}",
            pick(rng, &["masquerade", "accept"])
        ),
        2 => format!("filter hook prerouting priority -300; {matches} notrack"),
        3 => format!(
            "filter hook {hook} priority {priority}; policy drop; iif lo accept; oif lo accept; {matches} accept"
        ),
        _ => {
            let verdict = pick(rng, &["drop", "drop", "reject", "counter", "meta mark set 1"]);
            let verdict =
                if verdict == "reject" && hook == "postrouting" { "drop" } else { verdict };
            format!(
                "filter hook {hook} priority {priority}; iif lo accept; oif lo accept; {matches} {verdict}"
            )
        }
    })
}

fn iptables_change(rng: &mut SeededRng, backend: &str) -> HostChange {
    let family = rng.below(2);
    let (program, cidr) = (["iptables", "ip6tables"][family], POD_CIDRS[family]);
    let chains = [
        "-t raw % PREROUTING ! -i lo",
        "-t mangle % PREROUTING -i weft+",
        "-t mangle % POSTROUTING ! -o lo",
        "% INPUT ! -i lo",
        "% OUTPUT ! -o lo",
        "% FORWARD",
        "% FORWARD -o eth0",
    ];
    let command = format!(
        "{program}-{backend} -w {} {} {} {cidr} -j {}",
        pick(rng, &chains),
        pick(rng, &["", "-p tcp", "-p udp"]),
        pick(rng, &["-s", "-d", "! -s", "! -d"]),
        pick(rng, &["DROP", "DROP", "ACCEPT"])
    );
    HostChange::with_verbs(&command, ["-I", "-D"])
}

fn routing_change(rng: &mut SeededRng) -> HostChange {
    let family = rng.below(2);
    let (ip, cidr) = (["ip -4", "ip -6"][family], POD_CIDRS[family]);
    let selectors =
        ["not iif lo", "iif weft-vx", "iif eth0", "from CIDR", "to CIDR", "from CIDR ipproto tcp"];
    let command = format!(
        "{ip} route % {} table 7; {ip} rule % pref {} {} {}",
        pick(
            rng,
            &["blackhole default", "throw default", "default dev eth0", "local default dev lo"]
        ),
        pick(rng, &["50", "5000", "40000"]),
        pick(rng, &selectors).replace("CIDR", cidr),
        pick(rng, &["blackhole", "prohibit", "lookup 7", "lookup 7"])
    );
    HostChange::with_verbs(&command, ["add", "del"])
}

fn other_change(rng: &mut SeededRng) -> HostChange {
    let sysctl = |name, values| HostChange::with_verbs(&format!("sysctl -q net.{name}=%"), values);
    let (device, direction) = (pick(rng, &["eth0", "weft-vx"]), pick(rng, &["ingress", "egress"]));
    match rng.below(6) {
        0 => sysctl("ipv4.conf.eth0.forwarding", ["0", "1"]),
        1 => sysctl("ipv6.conf.all.forwarding", ["0", "1"]),
        2 => sysctl("ipv4.conf.all.rp_filter", ["1", "0"]),
        3 => HostChange {
            apply: "ip xfrm policy add dir fwd action block".into(),
            undo: "ip xfrm policy flush".into(),
        },
        _ => HostChange::tc_drop(device, direction),
    }
}

/// Returns a rule between the host and its pods, or for DNS. With `is_partial`, it drops a third of the packets.
fn workload_change(rng: &mut SeededRng, is_partial: bool) -> HostChange {
    let (hook, interface) = [
        ("input", "iifname \"weft*\""),
        ("input", "iifname \"weft*\" iifname != weft-vx"),
        ("output", "oifname \"weft*\""),
        ("output", "oifname weft-vx"),
        ("forward", "iifname \"weft*\""),
        ("forward", "oifname eth0"),
    ][rng.below(6)];
    let packets =
        pick(rng, &["", "ct state new", "meta l4proto tcp", "th dport 53", "udp sport 53"]);
    let verdict =
        if is_partial { "numgen random mod 3 0 drop" } else { pick(rng, &["drop", "reject"]) };
    HostChange::nftables(&format!(
        "filter hook {hook} priority 10; {interface} {packets} {verdict}"
    ))
}

/// Without `has_all_kinds`, only changes that every supported kernel accepts and announces are generated.
pub(super) fn generate(rng: &mut SeededRng, has_all_kinds: bool) -> HostChange {
    match rng.below(if has_all_kinds { 8 } else { 6 }) {
        0..3 => nftables_change(rng),
        3 => iptables_change(rng, "nft"),
        4 | 5 => routing_change(rng),
        6 => iptables_change(rng, "legacy"),
        _ => other_change(rng),
    }
}

/// Applies a change, and returns how it ended.
fn observe(testbed: &Testbed, change: &HostChange) -> Result<String> {
    testbed.shell(&change.apply)?;
    let (start, mut outcome) = (Instant::now(), None);
    wait_until("status to agree with the pods", DETECTION_TIMEOUT, || {
        let (broken, status) = (testbed.broken_paths()?, testbed.node().status()?);
        if broken.is_empty() {
            let alarm = find_condition(&status, &Reason::PodPathFailing);
            ensure!(alarm.is_none(), "a false alarm: {alarm:?}");
            return Ok(start.elapsed() >= OBSERVATION_PERIOD);
        }
        let found = status.conditions.iter().rfind(|condition| condition.health != Health::Ok);
        let found =
            found.with_context(|| format!("a false all-clear: {broken:?}, {:?}", status.canary))?;
        outcome =
            Some(format!("{} after {:.1?}: {}", found.reason, start.elapsed(), found.message));
        Ok(true)
    })?;
    Ok(outcome.unwrap_or_else(|| "harmless".to_owned()))
}

/// Applies a change that loses some packets, and returns how it ended.
fn observe_partial_loss(testbed: &Testbed, change: &HostChange) -> Result<String> {
    testbed.shell(&change.apply)?;
    let (start, mut broken) = (Instant::now(), Vec::new());
    for _ in 0..PARTIAL_LOSS_SAMPLES {
        if broken.is_empty() {
            broken = testbed.broken_paths()?;
        }
    }
    if broken.is_empty() {
        return Ok("harmless".to_owned());
    }
    let mut outcome = String::new();
    wait_until("status to report the loss", PARTIAL_LOSS_TIMEOUT, || {
        let status = testbed.node().status()?;
        let found = find_condition(&status, &Reason::PodPathFailing);
        let found =
            found.with_context(|| format!("a false all-clear: {broken:?}, {:?}", status.canary))?;
        outcome = format!("after {:.1?}: {}", start.elapsed(), found.message);
        Ok(true)
    })?;
    Ok(outcome)
}

pub(super) fn run(seed: u64, steps: usize, has_all_kinds: bool) -> Result {
    let (mut rng, testbed) = (SeededRng::seeded(seed), Testbed::start()?);
    for number in 1..=steps {
        // Partial loss takes a minute to find, so only long runs have it.
        let is_partial = has_all_kinds && rng.below(5) == 0;
        let change = if is_partial || rng.below(4) == 0 {
            workload_change(&mut rng, is_partial)
        } else {
            generate(&mut rng, has_all_kinds)
        };
        let observe = if is_partial { observe_partial_loss } else { observe };
        let step = || {
            // An older agent, on which this test must fail for the right reason, has no canary.
            if testbed.node().status()?.canary.is_some() {
                testbed.wait_verified()?;
            }
            println!(
                "seed {seed}, change {number}: {}\n    {}",
                change.apply,
                observe(&testbed, &change)?
            );
            testbed.shell(&change.undo)?;
            testbed.wait_for_pods()?;
            wait_healthy(testbed.cluster.nodes())
        };
        step().with_context(|| {
            format!("change {number}: {}\nreplay it with `make soak SEED={seed}`", change.apply)
        })?;
    }
    Ok(())
}
