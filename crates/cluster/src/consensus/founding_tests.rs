//! Tests of `founding`.

use proptest::prelude::*;
use weft_proto::frame::Frame;
use weft_proto::id::ClusterId;
use weft_proto::wire::v1::FoundingAsk;

use super::*;

fn plan(members: &[&str], mine: &str) -> Plan {
    Founding::Seats {
        members: members.iter().map(|m| (*m).to_owned()).collect(),
        mine: Some(mine.to_owned()),
    }
    .plan(NodeId([0; 16]), "n")
    .unwrap()
}

fn answer(plan: &Plan, n: u8) -> Answer {
    Answer {
        node: NodeId([n; 16]),
        name: format!("n{n}"),
        state: FoundingState {
            cluster: None,
            initialised: false,
            founding: plan.id,
            members: plan.members.clone(),
            raft_id: plan.mine,
        },
    }
}

/// What node 1 does after these answers.
fn step(plan: &Plan, answers: &[Answer], settled: bool) -> Step {
    decide(plan, &Round { me: NodeId([1; 16]), name: "n1", answers, settled, ..Round::default() })
}

#[test]
fn order_and_repeats_do_not_matter() {
    let a = plan(&["b", "a", "c", "a"], "a");
    let b = plan(&["a", "b", "c"], "a");
    assert_eq!(a, b);
    assert_eq!(a.seats.len(), 3);
    assert_eq!(plan(&["a", "b"], "a").seats.len(), 1);
    assert_eq!(plan(&["a", "b"], "b").mine, None);
    assert_eq!(plan(&["a", "b", "c", "d", "e", "f"], "f").mine, None);
    assert_ne!(plan(&["a", "b"], "a").id, plan(&["a", "c"], "a").id);
}

#[test]
fn an_address_outside_the_list_is_named() {
    let founding = Founding::Seats { members: vec!["a".to_owned()], mine: Some("z".to_owned()) };
    let error = founding.plan(NodeId::default(), "n").unwrap_err().to_string();
    assert!(error.contains("z is not in the list a"), "{error}");
}

#[test]
fn a_majority_is_needed_and_named() {
    let me = plan(&["a", "b", "c"], "a");
    let Step::Wait(found) = step(&me, &[], true) else { panic!() };
    assert_eq!(found.why, "1 of 3 founders reached, 2 are needed; missing b, c");
    let b = answer(&plan(&["a", "b", "c"], "b"), 2);
    assert!(matches!(step(&me, std::slice::from_ref(&b), true), Step::Initialise { .. }));
    assert!(matches!(step(&me, &[b], false), Step::Wait(_)));
}

/// The new nodes' names are still taken: they are refused, and hear only each other.
#[test]
fn who_has_met_a_member_founds_nothing() {
    let list = ["a", "b", "c"];
    let (me, b) = (plan(&list, "a"), answer(&plan(&list, "b"), 2));
    let round = Round { answers: std::slice::from_ref(&b), settled: true, ..Round::default() };
    assert!(matches!(decide(&me, &round), Step::Initialise { .. }));
    let Step::Wait(found) = decide(&me, &Round { met: Some("n3"), ..round }) else { panic!() };
    assert!(found.why.starts_with("n3 belongs to a cluster"), "{found:?}");
}

#[test]
fn another_list_is_refused_with_both_lists() {
    let me = plan(&["a", "b", "c"], "a");
    let other = answer(&plan(&["b", "c", "d"], "b"), 2);
    let Step::Wait(found) = step(&me, &[other], true) else { panic!() };
    assert!(found.why.contains("[a, b, c]") && found.why.contains("[b, c, d]"), "{found:?}");
}

proptest! {
    /// However long the list: the messages can be sent, and say that there is one.
    #[test]
    fn any_list_fits_the_messages(count in 1usize..3000, length in 1usize..300) {
        let members: Vec<String> = (0..count).map(|n| format!("{n:0length$}")).collect();
        let members = abridged(&members);
        prop_assert!(!members.is_empty());
        let founding = FoundingId([255; 16]);
        let ask = FoundingAsk { founding, members: members.clone() };
        prop_assert!(Frame::new(&ask).is_ok());
        let (cluster, raft_id) = (Some(ClusterId([255; 16])), Some(RaftId([255; 16])));
        let state = FoundingState { cluster, initialised: true, founding, members, raft_id };
        prop_assert!(Frame::new(&state).is_ok());
    }
}

#[test]
fn a_long_list_says_how_many_more() {
    let members: Vec<String> = (0..1000).map(|n| format!("192.0.2.{n}")).collect();
    let told = abridged(&members);
    assert_eq!(told.last().unwrap(), &format!("and {} more", 1001 - told.len()));
    assert_eq!(abridged(&members[..200]), members[..200]);
}

/// A founding: who has begun, and whom each has bound.
struct Table {
    plans: Vec<Plan>,
    bound: Vec<Option<BTreeMap<RaftId, NodeId>>>,
}

impl Table {
    fn new(members: &[&str]) -> Self {
        let plans: Vec<_> = members.iter().map(|mine| plan(members, mine)).collect();
        Self { bound: vec![None; plans.len()], plans }
    }

    fn node(at: usize) -> NodeId {
        NodeId([at as u8 + 1; 16])
    }

    /// As `Core::founding_state` has it, without a cluster.
    fn ask(&self, from: usize, to: usize) -> Answer {
        let mut answer = answer(&self.plans[to], to as u8 + 1);
        let (bound, asks) = (self.bound[to].as_ref(), Self::node(from));
        if let Some(bound) = bound.filter(|bound| !bound.values().any(|node| *node == asks)) {
            let holder = |seat| bound.get(&seat).copied();
            let seat = answer.state.raft_id.unwrap();
            if receive(seat, self.plans[from].mine, holder).is_err() {
                answer.state.raft_id = None;
            }
            answer.state.initialised = true;
        }
        answer
    }

    /// One round of questions, of which only some are answered.
    fn round(&mut self, at: usize, hears: impl Fn(usize) -> bool) -> Step {
        let others = (0..self.plans.len()).filter(|to| *to != at && hears(*to));
        let answers: Vec<_> = others.map(|to| self.ask(at, to)).collect();
        let me = Self::node(at);
        let round = Round { me, answers: &answers, settled: true, ..Round::default() };
        let step = decide(&self.plans[at], &round);
        if let Step::Initialise { bind } = &step {
            self.bound[at].get_or_insert_with(|| bind.iter().copied().collect());
        }
        step
    }

    fn begun(&self) -> usize {
        self.bound.iter().flatten().count()
    }
}

#[test]
fn two_that_begin_at_once_leave_nobody_out_for_ever() {
    let mut table = Table::new(&["a", "b", "c", "d", "e"]);
    // a hears e, which does not hear a.
    assert!(matches!(table.round(0, |to| [2, 4].contains(&to)), Step::Initialise { .. }));
    assert!(matches!(table.round(4, |to| [1, 3].contains(&to)), Step::Initialise { .. }));
    // While a member is missing, nobody knows what it has seen.
    for at in 1..4 {
        let Step::Wait(found) = table.round(at, |to| to != at % 3 + 1) else { panic!() };
        assert!(found.why.contains("has begun a founding without this node"), "{found:?}");
        let missing = ["b", "c", "d"][at % 3];
        assert!(found.why.ends_with(&format!("(missing: {missing})")), "{found:?}");
    }
    for at in 1..4 {
        assert!(matches!(table.round(at, |_| true), Step::Initialise { .. }));
    }
    assert_eq!(table.begun(), 5);
}

#[test]
fn a_seat_that_was_counted_is_not_given_to_a_later_holder() {
    let mut table = Table::new(&["a", "b", "c", "d", "e"]);
    table.round(0, |to| [2, 4].contains(&to));
    table.round(4, |to| [1, 3].contains(&to));
    // The node a has counted in seat c has lost its disk.
    let seat = table.plans[2].mine.unwrap();
    table.bound[0].as_mut().unwrap().insert(seat, NodeId([77; 16]));
    assert!(matches!(table.round(2, |_| true), Step::Wait(_)));
    // The others found without it, and do not take it for whom a has counted.
    for at in [1, 3] {
        assert!(matches!(table.round(at, |_| true), Step::Initialise { .. }));
        assert!(!table.bound[at].as_ref().unwrap().contains_key(&seat));
    }
    assert!(matches!(table.round(2, |to| to != 0), Step::Wait(_)));
    // Not even with a majority that knows of nothing.
    let mut table = Table::new(&["a", "b", "c", "d", "e"]);
    table.round(0, |to| [2, 4].contains(&to));
    table.bound[0].as_mut().unwrap().insert(seat, NodeId([77; 16]));
    assert!(matches!(table.round(2, |_| true), Step::Wait(_)));
    assert!(receive(seat, Some(seat), |_| None).is_err());
    assert!(receive(seat, None, |_| None).is_err());
}

proptest! {
    /// Whatever rounds came before, of which whoever heard whom: once all hear all,
    /// a majority of the seats begins.
    #[test]
    fn a_founding_always_completes(
        count in 1usize..8,
        rounds in prop::collection::vec((0usize..7, any::<u8>()), 0..12),
    ) {
        let members = &["a", "b", "c", "d", "e", "f", "g"][..count];
        let mut table = Table::new(members);
        for (at, mask) in rounds {
            if at < count && table.bound[at].is_none() {
                table.round(at, |to| mask & (1 << to) != 0);
            }
        }
        for at in 0..count {
            if table.bound[at].is_none() {
                table.round(at, |_| true);
            }
        }
        prop_assert!(table.begun() * 2 > desired(count));
    }

    /// Never founds where anybody knows a cluster, never without a majority, and
    /// where anybody has begun without it, never without all.
    #[test]
    fn founding_is_cautious(
        states in prop::collection::vec((any::<bool>(), any::<bool>(), 0usize..5), 0..6),
    ) {
        let members = ["a", "b", "c", "d", "e"];
        let me = plan(&members, "a");
        let answers: Vec<Answer> = states.iter().zip(1u8..).map(|((cluster, init, at), n)| {
            let mut a = answer(&plan(&members, members[*at]), n);
            a.state.cluster = cluster.then_some(ClusterId([1; 16]));
            a.state.initialised = *init;
            a
        }).collect();
        let round = Round { me: NodeId([200; 16]), answers: &answers, settled: true, ..Round::default() };
        if let Step::Initialise { bind } = decide(&me, &round) {
            prop_assert!(states.iter().all(|(cluster, ..)| !cluster));
            let seats: BTreeSet<_> = states.iter().map(|(_, _, at)| *at).chain([0]).collect();
            let begun = states.iter().any(|(_, init, _)| *init);
            let enough = if begun { seats.len() == 5 } else { bind.len() >= 3 };
            prop_assert!(enough);
        }
    }
}

/// What the first of these nodes is told once all have answered it. All were given `list`, and who
/// is not in it is added. `peers`: whom the first one has found by which entry, or why nobody.
fn told_to_first(list: &[&str], nodes: &[&str], peers: &[(&str, Result<u8, &str>)]) -> Obstacle {
    let plan_of = |own: &&str| {
        let members: BTreeSet<&str> = list.iter().chain([own]).copied().collect();
        plan(&members.into_iter().collect::<Vec<_>>(), own)
    };
    let plans: Vec<Plan> = nodes.iter().map(plan_of).collect();
    let answers: Vec<Answer> = (2..).zip(&plans[1..]).map(|(n, plan)| answer(plan, n)).collect();
    let peer = |(entry, found): &(&str, Result<u8, &str>)| {
        let found = found.map(|n| NodeId([n; 16])).map_err(str::to_owned);
        ((*entry).to_owned(), found)
    };
    let peers: Vec<_> = peers.iter().map(peer).collect();
    let me = NodeId([1; 16]);
    let round =
        Round { me, name: "n1", answers: &answers, settled: true, peers: &peers, met: None };
    match decide(&plans[0], &round) {
        Step::Wait(found) => found,
        step => panic!("{step:?}"),
    }
}

#[test]
fn names_that_do_not_resolve_are_told_with_what_helps() {
    let why = "`node2` does not resolve: Name or service not known";
    let peers = [("node1", Ok(1)), ("node2", Err(why)), ("node3:6783", Err("timed out"))];
    let Obstacle { why: told, hint } =
        told_to_first(&["node1", "node2", "node3"], &["node1"], &peers);
    assert!(told.contains("missing node2, node3") && told.contains(why), "{told}");
    let hint = hint.unwrap();
    assert!(hint.contains("`getent hosts node2`") && !hint.contains("node3"), "{hint}");
    // A firewall looks otherwise.
    let peers = [("node2", Err("timed out")), ("node3", Err("timed out"))];
    let hint = told_to_first(&["node1", "node2", "node3"], &["node1"], &peers).hint.unwrap();
    assert!(hint.contains("MESH_PORT") && !hint.contains("getent"), "{hint}");
}

#[test]
fn a_list_without_this_node_is_told_so() {
    let list = ["192.0.2.1", "192.0.2.22", "192.0.2.33"];
    let lost = [("192.0.2.22", Err("timed out")), ("192.0.2.33", Err("timed out"))];
    // Both others are in no list, the first one is.
    let nodes = ["192.0.2.3", "192.0.2.1"];
    let found = told_to_first(&list, &nodes, &lost);
    assert!(found.why.contains("does not name this node (192.0.2.3)"), "{found:?}");
    assert!(found.hint.unwrap().starts_with("write 192.0.2.3 into KUBE_PEERS"));
    let found = told_to_first(&list, &["192.0.2.1", "192.0.2.3"], &lost);
    assert!(found.why.contains("this node does not name n2 (192.0.2.3)"), "{found:?}");
    let found = told_to_first(&list, &["192.0.2.2", "192.0.2.3"], &lost);
    assert!(found.why.contains("(192.0.2.2)") && found.why.contains("(192.0.2.3)"), "{found:?}");
    // Everybody leaves itself out: that is one list.
    assert!(matches!(
        step(&plan(&["a", "b"], "a"), &[answer(&plan(&["a", "b"], "b"), 2)], true),
        Step::Initialise { .. }
    ));
}

#[test]
fn names_that_lead_to_nodes_and_are_not_theirs_are_told() {
    let list = ["edge-a", "edge-b", "edge-c"];
    let peers = [("edge-a", Ok(1)), ("edge-b", Ok(2)), ("edge-c", Ok(3))];
    let found = told_to_first(&list, &["node1", "node2", "node3"], &peers);
    assert!(found.why.ends_with("edge-a is n1, edge-b is n2, edge-c is n3"), "{found:?}");
    assert!(found.hint.unwrap().contains("NODE_NAME"));
}

/// As one that is in touch with others, but starts when it has taken over the pods of another network.
#[test]
fn who_is_there_and_takes_no_part_yet_is_not_called_misnamed() {
    let list = ["node1", "node2", "node3"];
    let found = told_to_first(&list, &["node1"], &[("node2", Ok(2)), ("node3", Ok(3))]);
    assert!(found.why.contains("missing node2, node3"), "{found:?}");
}
