use std::net::SocketAddr;
use std::time::{Duration, Instant};

use weft_proto::api::{FamilyStatus, MemberStatus, OwnerStatus, Reason, VoterStatus};
use weft_proto::id::ClusterId;
use weft_proto::ledger::Op;
use weft_proto::wire::v1::Failure;

use super::*;
use weft_cluster::leases::Leaving;
use weft_testkit::ledger::ledger_of;

const DEGRADED: Health = Health::Degraded;

fn node(n: u8) -> NodeId {
    NodeId([n; 16])
}

/// Nodes 1 to 3 are members of the cluster.
fn member(node: NodeId) -> Option<String> {
    (1..=3).contains(&node.0[0]).then(|| format!("n{}", node.0[0]))
}

/// A member of a cluster of three.
fn here() -> Here<'static> {
    Here {
        joined: true,
        members: 3,
        alone: false,
        met: true,
        port: 7001,
        keyed: true,
        fingerprint: Some("0badcafe".into()),
        kubernetes: false,
        member: &member,
    }
}

fn refusal(by_us: bool) -> Refusal {
    Refusal {
        address: "192.0.2.9:6783".parse().unwrap(),
        by_us,
        code: Failure::RANGE,
        reason: "range",
        message: "IPALLOC_RANGE differs".into(),
        count: 2,
        last: Instant::now(),
        node: Some(node(9)),
        name: "n9".into(),
        keyless: false,
    }
}

fn reasons(all: &[Condition]) -> Vec<(Health, Reason)> {
    all.iter().map(|c| (c.health, c.reason.clone())).collect()
}

fn quorum(waiting: Option<&str>) -> ConsensusStatus {
    ConsensusStatus {
        quorum: waiting.is_none(),
        waiting: waiting.map(str::to_owned),
        ..Default::default()
    }
}

/// What follows for a node without trouble of its own.
fn judged(here: &Here<'_>, refusals: &[Refusal], waiting: Option<&str>) -> Vec<Condition> {
    let (stats, ipam) = (LeaseStats::default(), IpamStatus::default());
    judge(Vec::new(), here, refusals, &quorum(waiting), &stats, &ipam)
}

fn with_stats(all: Vec<Condition>, stats: &LeaseStats) -> Vec<Condition> {
    judge(all, &here(), &[], &quorum(None), stats, &IpamStatus::default())
}

#[test]
fn a_member_without_trouble_has_no_conditions() {
    assert_eq!(judged(&here(), &[], None), []);
}

/// It would be changed on every member at once, and none could talk to another.
#[test]
fn whoever_comes_with_other_settings_makes_no_member_ill() {
    for code in [Failure::WRONG_KEY, Failure::RANGE, Failure::NAME, Failure::CLUSTER] {
        let stranger = [Refusal { code, ..refusal(false) }, Refusal { code, ..refusal(true) }];
        let all = judged(&here(), &stranger, None);
        assert_eq!(reasons(&all), [(Health::Ok, Reason::PeerRefused)], "{code}");
        assert!(all[0].message.contains("192.0.2.9 (calls itself n9)"), "{}", all[0].message);
        assert!(all[0].hint.starts_with("nothing is wrong here"), "{}", all[0].hint);
        assert_eq!(all[0].about, ["192.0.2.9"]);
    }
    let key = |keyless| Refusal { code: Failure::WRONG_KEY, keyless, ..refusal(true) };
    let told = |keyless| judged(&here(), &[key(keyless)], None).remove(0);
    assert!(told(false).message.ends_with("tried to join with another cluster key"));
    assert!(told(true).message.ends_with("tried to join without a cluster key"));
    assert!(told(false).hint.contains("0badcafe") && told(false).hint.contains("UDP 7001"));
    // It has gone.
    let last = Instant::now() - Duration::from_secs(61);
    assert_eq!(judged(&here(), &[Refusal { last, ..key(false) }], None), []);
}

#[test]
fn a_member_with_other_settings_is_missed_and_named() {
    let lost = Refusal {
        address: "192.0.2.3:6783".parse().unwrap(),
        code: Failure::WRONG_KEY,
        node: Some(node(3)),
        name: "n3".into(),
        ..refusal(true)
    };
    let all = judged(&here(), std::slice::from_ref(&lost), None);
    assert_eq!(reasons(&all), [(DEGRADED, Reason::PeerRefused)]);
    assert!(all[0].message.starts_with("n3 of this cluster cannot"), "{}", all[0].message);
    assert!(all[0].hint.starts_with("on that node, set the PASSWORD"), "{}", all[0].hint);
    assert_eq!(all[0].about, ["n3"]);
    // A copy of it is not it.
    let copy = Refusal { code: Failure::CLONE, ..lost };
    assert_eq!(reasons(&judged(&here(), &[copy], None)), [(Health::Ok, Reason::PeerRefused)]);
}

/// Each of two machines that were started without the other has a cluster, with a quorum of one.
#[test]
fn a_cluster_of_one_that_calls_others_may_be_the_wrong_one() {
    let alone = Here { members: 1, ..here() };
    let other = |by_us| Refusal { code: Failure::CLUSTER, ..refusal(by_us) };
    let all = judged(&alone, &[other(false), other(true)], None);
    assert_eq!(reasons(&all), [(DEGRADED, Reason::RefusedByPeer)]);
    assert!(all[0].hint.contains("KUBE_PEERS"), "{}", all[0].hint);
    assert_eq!(reasons(&judged(&alone, &[other(true)], None)), [(DEGRADED, Reason::PeerRefused)]);
    // Who only comes by is a stranger to it as well.
    let key = Refusal { code: Failure::WRONG_KEY, ..refusal(true) };
    assert_eq!(reasons(&judged(&alone, &[key], None)), [(Health::Ok, Reason::PeerRefused)]);
}

#[test]
fn who_is_outside_is_told_what_to_correct() {
    let new = || Here { joined: false, members: 0, ..here() };
    let from = |n: u8, by_us| Refusal {
        address: SocketAddr::from(([192, 0, 2, n], 6783)),
        code: Failure::WRONG_KEY,
        name: String::new(),
        node: Some(node(n)),
        ..refusal(by_us)
    };
    let refused = [from(7, true), from(7, false), from(8, false)];
    let all = judged(&new(), &refused, Some("no peer answers"));
    assert_eq!(
        reasons(&all),
        [(Health::Broken, Reason::RefusedByPeer), (Health::Broken, Reason::NotJoined)]
    );
    assert_eq!(
        all[0].message,
        "192.0.2.7, 192.0.2.8 refused this node: the cluster key differs; the fingerprint of this \
         node's is 0badcafe"
    );
    assert!(
        all[0].hint.starts_with("set the cluster's PASSWORD") && all[0].hint.contains("Secret")
    );
    assert!(all[1].hint.contains("`RefusedByPeer`"), "{}", all[1].hint);
    let keyless = Here { keyed: false, fingerprint: None, ..new() };
    let all = judged(&keyless, &refused, Some("no peer answers"));
    assert!(all[0].message.contains("this node has no cluster key"), "{}", all[0].message);
    let theirs = [Refusal { keyless: true, ..from(7, true) }, from(7, false)];
    let all = judged(&new(), &theirs, Some("no peer answers"));
    assert!(all[0].message.contains("that one has no cluster key"), "{}", all[0].message);
    // A node that was set up anew has to wait until its former self is taken for dead.
    let name = Refusal { code: Failure::NAME, ..refusal(false) };
    assert!(judged(&new(), &[name], None)[0].hint.contains("wait a minute"));
}

#[test]
fn without_a_quorum_nobody_knows_who_is_right() {
    let why = Some("no voter is reachable");
    let all = judged(&here(), &[refusal(false), refusal(true)], why);
    assert_eq!(reasons(&all), [(DEGRADED, Reason::RefusedByPeer), (DEGRADED, Reason::NoQuorum)]);
    // A recovery beside living voters would make a second history.
    assert!(!all[1].hint.contains("recover"), "{}", all[1].hint);
    let all = judged(&here(), &[refusal(true)], why);
    assert_eq!(reasons(&all), [(DEGRADED, Reason::PeerRefused), (DEGRADED, Reason::NoQuorum)]);
}

#[test]
fn the_way_to_a_quorum_depends_on_who_is_there() {
    let why = Some("no voter is reachable");
    let hint = |alone| judged(&Here { alone, ..here() }, &[], why).remove(0).hint;
    let (some, alone) = (hint(false), hint(true));
    assert!(some.contains("UDP 7001") && some.ends_with("`agent recover`"), "{some}");
    assert!(alone.contains("own network first") && alone.contains("UDP 7001"), "{alone}");
    assert!(!alone.contains("agent recover"), "it may be this one that is cut off: {alone}");
    let voters = vec![VoterStatus { seat: "n1".into(), name: None, alive: true }];
    let unled = ConsensusStatus { voters, ..quorum(why) };
    let (stats, ipam) = (LeaseStats::default(), IpamStatus::default());
    let unled = judge(vec![], &here(), &[], &unled, &stats, &ipam);
    assert!(unled[0].hint.ends_with("see the message"), "nobody is missing: {}", unled[0].hint);
}

#[test]
fn a_node_that_does_not_join_is_told_how_far_it_has_come() {
    let new = || Here { joined: false, members: 0, met: false, ..here() };
    let told = |here: &Here<'_>, consensus: &ConsensusStatus| {
        let mut all =
            judge(vec![], here, &[], consensus, &LeaseStats::default(), &IpamStatus::default());
        assert_eq!(reasons(&all), [(Health::Broken, Reason::NotJoined)]);
        all.remove(0)
    };
    let waits = quorum(Some("waiting for the founding members"));
    assert!(told(&new(), &waits).hint.contains("UDP 7001 is open"));
    let met = Here { met: true, ..new() };
    assert!(told(&met, &waits).hint.contains("the network is well"), "no firewall is to blame");
    // Whoever knows the cause says what helps.
    let known = ConsensusStatus { hint: Some("write node2".into()), ..waits.clone() };
    assert_eq!(told(&new(), &known).hint, "write node2");
    let removed = ConsensusStatus { quorum: true, ..waits };
    assert!(!told(&met, &removed).hint.contains("UDP"), "the others are there");
    told(&met, &quorum(None));
}

#[test]
fn causes_come_before_what_comes_of_them() {
    let found = |reason: Reason| Condition::new(DEGRADED, reason, String::new(), "");
    let mixed = [
        Reason::PolicyNotKept,
        Reason::DataPath,
        Reason::KernelRefused,
        Reason::NoUnderlay,
        Reason::PeerDead,
        Reason::StoreFailed,
        Reason::StateDirUnwritable,
        Reason::StateDirUnwritable,
    ];
    let stats = LeaseStats {
        waiting: vec!["a/eth0".into()],
        blocked: Some("no quorum".into()),
        ..LeaseStats::default()
    };
    let all = judge(
        mixed.map(found).to_vec(),
        &here(),
        &[refusal(false)],
        &quorum(Some("no voter is reachable")),
        &stats,
        &IpamStatus::default(),
    );
    let order: Vec<Reason> = all.into_iter().map(|c| c.reason).collect();
    assert_eq!(
        order,
        [
            Reason::NoUnderlay,
            Reason::StateDirUnwritable,
            Reason::StoreFailed,
            Reason::RefusedByPeer,
            Reason::KernelRefused,
            Reason::DataPath,
            Reason::NoQuorum,
            Reason::PeerDead,
            Reason::AddressWanted,
            Reason::PolicyNotKept,
        ]
    );
}

#[test]
fn what_keeps_a_node_outside_comes_before_that_it_is_outside() {
    let found = |health, reason: Reason| Condition::new(health, reason, String::new(), "");
    let own = found(Health::Broken, Reason::NoOwnAddress);
    let all =
        [own, found(DEGRADED, Reason::RouteOverlap), found(Health::Broken, Reason::Exhausted)];
    let all = with_stats(all.to_vec(), &LeaseStats::default());
    let order: Vec<Reason> = all.into_iter().map(|c| c.reason).collect();
    assert_eq!(order, [Reason::Exhausted, Reason::NoOwnAddress, Reason::RouteOverlap]);
}

#[test]
fn a_refusal_for_want_of_room_is_not_reported() {
    let busy = |by_us| Refusal { code: Failure::BUSY, reason: "busy", ..refusal(by_us) };
    let refusals = [busy(false), busy(true)];
    assert_eq!(refused(&refusals), None);
    assert_eq!(refused(&[refusal(true)]), None, "that one may be a stranger");
    assert!(refused(&[refusal(true), refusal(false)]).is_some());
    assert_eq!(judged(&here(), &refusals, None), []);
}

fn told(n: u8, state: &str) -> MemberStatus {
    MemberStatus {
        id: node(n).to_string(),
        name: format!("n{n}"),
        state: state.into(),
        blocks: 3,
        ..MemberStatus::default()
    }
}

#[test]
fn many_dead_peers_are_one_condition() {
    let members: Vec<_> = (1..=7).map(|n| told(n, "dead")).collect();
    let dead = |count: usize, alone, decides, refused: &[&str]| {
        let refused = refused.iter().map(ToString::to_string).collect();
        let missed = members.iter().take(count).collect();
        let silent = Silent { missed, just_now: Vec::new(), refused, decides };
        silent.dead(&Here { alone, ..here() })
    };
    assert_eq!(dead(0, true, true, &[]), None);
    let one = dead(1, false, true, &[]).unwrap();
    assert_eq!(one.message, "node n1 does not answer; it owns 3 blocks");
    assert!(one.hint.starts_with("check that its agent runs"), "{}", one.hint);
    let of_two = dead(1, true, true, &[]).unwrap();
    assert!(of_two.hint.starts_with("no other node answers: check this node's own network"));
    assert!(of_two.hint.ends_with("`agent rmpeer n1`"), "{}", of_two.hint);
    let five = dead(5, false, true, &[]).unwrap();
    assert_eq!(five.message, "nodes n1, n2, n3, n4, n5 do not answer; they own 15 blocks");
    assert!(five.hint.contains("`agent rmpeer NAME`") && five.about.len() == 5, "{five:?}");
    assert_eq!(removal("n1", true), "`kubectl delete node n1`");
    let all = dead(7, true, true, &[]).unwrap();
    assert!(all.message.contains("n5 and 2 more do not answer"), "{}", all.message);
    assert!(all.hint.starts_with("no other node answers") && !all.hint.contains("rmpeer"));
    let undecided = dead(7, false, false, &[]).unwrap();
    assert!(!undecided.hint.contains("rmpeer"), "{}", undecided.hint);
    // To remove a node that only has another key helps nobody.
    let refused = dead(1, false, true, &["n1"]).unwrap();
    assert!(refused.hint.contains("`PeerRefused`") && !refused.hint.contains("rmpeer"));
    assert!(dead(2, false, true, &["n1"]).unwrap().hint.contains("rmpeer"));
}

#[test]
fn removal_is_not_suggested_for_a_node_whose_kernel_answers() {
    let member = |n, kernel_answers| MemberStatus { kernel_answers, ..told(n, "dead") };
    let members = [member(1, Some(true)), member(2, Some(false))];
    let dead = |missed: &[MemberStatus], kubernetes| {
        let missed = missed.iter().collect();
        let silent = Silent { missed, just_now: Vec::new(), refused: Vec::new(), decides: true };
        silent.dead(&Here { kubernetes, ..here() }).unwrap()
    };
    for kubernetes in [false, true] {
        let agent = dead(&members[..1], kubernetes);
        assert!(agent.message.contains("Only the agent is silent on n1"), "{agent:?}");
        assert!(!agent.hint.contains('`'), "{agent:?}");
        let both = dead(&members, kubernetes);
        assert!(both.message.contains("kernel of n2 either. The machine is off"), "{both:?}");
        assert!(both.hint.ends_with(&removal("n2", kubernetes)), "{both:?}");
    }
}

#[test]
fn who_falls_silent_is_noted_before_it_is_missed() {
    let members = [told(2, "dead"), told(3, "dead")];
    let note = |count: usize| {
        let just_now = members.iter().take(count).collect();
        Silent { missed: Vec::new(), just_now, refused: Vec::new(), decides: true }.gone()
    };
    assert_eq!(note(0), None);
    let one = note(1).unwrap();
    assert_eq!(
        (one.health, one.message.as_str()),
        (Health::Ok, "n2 does not answer at the moment")
    );
    assert_eq!(note(2).unwrap().about, ["n2", "n3"]);
}

#[test]
fn only_members_can_be_missed() {
    // The fourth was removed.
    let members: Vec<_> =
        (1..).zip(["alive", "dead", "suspect", "dead"]).map(|(n, state)| told(n, state)).collect();
    let ranges = vec!["10.0.0.0/24".parse().unwrap()];
    let found =
        Op::Found { cluster: ClusterId([7; 16]), ranges: ranges.clone(), quarantine_ms: 500 };
    let join = |n: u8| Op::Join {
        node: node(n),
        name: format!("n{n}"),
        ranges: ranges.clone(),
        replace: false,
    };
    let ledger = ledger_of([found, join(1), join(2), join(3)]);
    let names: Vec<_> = silent(&members, &ledger).iter().map(|m| m.name.as_str()).collect();
    assert_eq!(names, ["n2"]);
}

#[test]
fn leases_that_cannot_be_written_are_the_worst() {
    let full = LeaseStats { unwritten: Some("no space".into()), ..LeaseStats::default() };
    let run_dir = |health, reason: Reason| vec![Condition::new(health, reason, "little room", "")];
    let all = with_stats(run_dir(DEGRADED, Reason::RunDirUnwritable), &full);
    assert_eq!(reasons(&all), [(Health::Broken, Reason::RunDirUnwritable)]);
    assert!(all[0].message.contains("no space"));
    let all = with_stats(run_dir(Health::Broken, Reason::RunDirRemoved), &full);
    assert_eq!(reasons(&all), [(Health::Broken, Reason::RunDirRemoved)]);
    let all = with_stats(run_dir(DEGRADED, Reason::RunDirUnwritable), &LeaseStats::default());
    assert_eq!(reasons(&all), [(DEGRADED, Reason::RunDirUnwritable)]);
}

#[test]
fn a_node_that_leaves_says_so_whatever_else_is_broken() {
    let other = vec![Condition::new(Health::Broken, Reason::CniNotFirst, String::new(), "")];
    let leaving = LeaseStats { leaving: Leaving::Unsettled, ..LeaseStats::default() };
    let all = with_stats(other, &leaving);
    assert_eq!(
        reasons(&all),
        [(Health::Broken, Reason::CniNotFirst), (Health::Broken, Reason::Leaving)]
    );
    assert!(all[1].message.contains("DELETE /peer"), "{}", all[1].message);
}

#[test]
fn unmet_requests_are_reported() {
    let used_up =
        LeaseStats { exhausted: Some("no address is left".into()), ..LeaseStats::default() };
    let all = with_stats(vec![], &used_up);
    assert_eq!(reasons(&all), [(Health::Broken, Reason::Exhausted)]);
    assert!(all[0].hint.contains("`agent grow RANGE`"), "{}", all[0].hint);
    // A pod needs an address of each family.
    let one_family = LeaseStats { free6: 1 << 20, ..used_up };
    assert_eq!(reasons(&with_stats(vec![], &one_family)), [(Health::Broken, Reason::Exhausted)]);
    let waits = LeaseStats {
        waiting: vec!["a/eth0".into()],
        blocked: Some("no quorum".into()),
        ..LeaseStats::default()
    };
    let all = with_stats(vec![], &waits);
    assert_eq!(reasons(&all), [(Health::Broken, Reason::AddressWanted)]);
    assert!(all[0].message.contains("no quorum"));
    assert_eq!(with_stats(vec![], &LeaseStats { blocked: None, ..waits }), []);
}

#[test]
fn a_range_that_is_nearly_used_up_is_told_before_a_pod_waits() {
    let owner = |name: &str, leases, alive| OwnerStatus {
        id: String::new(),
        name: name.into(),
        addresses: 128,
        blocks: 1,
        leases,
        alive,
    };
    let told = |usable, leases, ipv6: Option<u64>, alive| {
        let ipv6 = ipv6.map(|usable| FamilyStatus { usable, ..FamilyStatus::default() });
        let owners = vec![owner("n1", leases, true), owner("n2", 100, alive)];
        let ipam = IpamStatus { usable, ipv6, owners, ..IpamStatus::default() };
        judge(vec![], &here(), &[], &quorum(None), &LeaseStats::default(), &ipam).pop()
    };
    // 95 % of 254 are 241.3.
    assert_eq!(told(254, 141, None, true), None);
    let found = told(254, 142, None, true).unwrap();
    assert_eq!((found.health, &found.reason), (DEGRADED, &Reason::AddressesLow));
    assert_eq!(found.message, "12 addresses are left for new pods, of 254 in the whole cluster");
    assert!(found.hint.contains("`agent grow RANGE`") && !found.hint.contains("rmpeer"));
    assert!(told(254, 142, None, false).unwrap().hint.ends_with("`agent rmpeer n2`"));
    assert!(told(254, 153, None, true).unwrap().message.starts_with("1 address is left"));
    // The smaller range counts, whichever family it is of.
    assert_eq!(told(254, 20, Some(u64::MAX), true), None);
    assert!(told(65_000, 20, Some(125), true).unwrap().message.contains("of 125 in"));
    assert_eq!(told(0, 0, None, true), None, "there is no range yet");
}

#[test]
fn a_mesh_without_a_key_is_no_secret() {
    assert_eq!(open_mesh(true, 7001), None);
    let found = open_mesh(false, 7001).unwrap();
    assert_eq!((found.health, &found.reason), (DEGRADED, &Reason::OpenMesh));
    assert!(found.message.contains("UDP 7001") && found.hint.contains("`openssl rand -hex 32`"));
}
