//! Tests of `recovery`.

use proptest::prelude::*;

use super::*;

const POSITION_GAP: u64 = 1000;

fn node(n: u8) -> NodeId {
    NodeId([n; 16])
}

fn me(n: u8, head: u64) -> RecoveryCandidate {
    RecoveryCandidate { id: node(n), head, position_gap: POSITION_GAP }
}

fn mark(n: u8, at: u64) -> Option<RecoveryPoint> {
    Some(RecoveryPoint { by: node(n), at })
}

/// Returns n6's assessment of a cluster with members n1 to n6 and voters n1 to n5, given the live
/// members and the existing Nodes.
fn seen_by_n6(alive: &[u8], nodes: &[(&str, bool)]) -> QuorumAssessment {
    let member = |n: u8| (node(n), Member { name: format!("n{n}"), alive: alive.contains(&n) });
    let names: Vec<String> = alive.iter().map(|n| format!("n{n}")).collect();
    let votes = RecoveryRecord { voters: (1..6).map(node).collect(), ..RecoveryRecord::default() };
    let seen = SurvivorView {
        own: "n6",
        has_quorum: alive.iter().filter(|n| **n < 6).count() > 2,
        members: &(1..7).map(member).collect(),
        alive: &names.iter().map(String::as_str).collect(),
        nodes: &nodes.iter().map(|(name, joined)| ((*name).to_owned(), *joined)).collect(),
    };
    assert_eq!(
        assess_quorum(&RecoveryRecord::default(), seen),
        QuorumAssessment::Unknown,
        "some may never have had a Node"
    );
    assess_quorum(&votes, seen)
}

#[test]
fn only_nodes_whose_node_is_deleted_count_as_lost() {
    let silent = |names: &[&str]| {
        QuorumAssessment::Unresponsive(names.iter().map(ToString::to_string).collect())
    };
    let rest = [("n1", true), ("n2", true), ("n6", true)];
    assert_eq!(seen_by_n6(&[1, 2, 6], &rest), QuorumAssessment::Lost);
    assert_eq!(seen_by_n6(&[1, 2, 3, 6], &rest), QuorumAssessment::Available);
    // A machine is removed before its Node. A non-voting member counts too.
    assert_eq!(seen_by_n6(&[1, 2, 6], &[&rest[..], &[("n4", true)]].concat()), silent(&["n4"]));
    assert_eq!(seen_by_n6(&[1, 6], &rest), silent(&["n2"]));
    // So does a member that this node has never heard of. A new Node that has not joined does not
    // count.
    let joined = [&rest[..], &[("n9", true), ("new", false)]].concat();
    assert_eq!(seen_by_n6(&[1, 2, 6], &joined), silent(&["n9"]));
    // An API server that has lost its Nodes proves nothing.
    assert_eq!(seen_by_n6(&[1, 2, 6], &[]), QuorumAssessment::Unknown);
    assert_eq!(
        seen_by_n6(&[1, 2, 6], &rest[..2]),
        QuorumAssessment::Unknown,
        "this node is itself being removed"
    );
}

#[test]
fn a_claim_becomes_a_grant_after_the_objection_period() {
    let start = Instant::now();
    let (mut survivor, mut seen) = (Survivor::default(), RecoveryRecord::default());
    let all = |_| true;
    let step =
        |s: &mut Survivor, seen: &RecoveryRecord, at| s.next_step(seen, me(1, 7), all, start + at);
    let RecoveryStep::Write(claimed) = step(&mut survivor, &seen, Duration::ZERO) else { panic!() };
    assert_eq!(claimed.claim, mark(1, 7 + POSITION_GAP));
    seen = claimed;
    let second = Duration::from_secs(1);
    assert_eq!(step(&mut survivor, &seen, second), RecoveryStep::Wait);
    assert_eq!(
        step(&mut survivor, &seen, OBJECTION_PERIOD),
        RecoveryStep::Wait,
        "the claim may have been written a second later"
    );
    let RecoveryStep::Write(granted) = step(&mut survivor, &seen, OBJECTION_PERIOD + second) else {
        panic!()
    };
    assert_eq!((granted.claim, granted.recovered), (None, mark(1, 7 + POSITION_GAP)));
    // The response was lost, and perhaps the request too.
    let RecoveryStep::Write(retried) = step(&mut survivor, &seen, OBJECTION_PERIOD + 2 * second)
    else {
        panic!()
    };
    assert_eq!(retried, granted);
    seen = granted;
    assert_eq!(
        step(&mut survivor, &seen, OBJECTION_PERIOD + 3 * second),
        RecoveryStep::Recover(7 + POSITION_GAP)
    );
    // A grant is used only once, and expires if it is not used in time.
    let RecoveryStep::Write(next) = step(&mut survivor, &seen, OBJECTION_PERIOD + 4 * second)
    else {
        panic!()
    };
    assert_eq!(next.claim, mark(1, 7 + 2 * POSITION_GAP));
    let mut late =
        Survivor { requested_grant: Some((seen.recovered.unwrap(), start)), ..Survivor::default() };
    assert!(
        late.granted_position(&seen, start).is_some()
            && late.granted_position(&seen, start + GRANT_TTL).is_none()
    );
    assert!(matches!(step(&mut late, &seen, GRANT_TTL), RecoveryStep::Write(_)));
}

#[test]
fn a_live_claimant_is_waited_for_and_a_dead_one_is_not() {
    let start = Instant::now();
    let (claimed, recovered) = (mark(2, 5000), mark(2, 5000));
    for seen in [
        RecoveryRecord { claim: claimed, ..RecoveryRecord::default() },
        RecoveryRecord { recovered, ..RecoveryRecord::default() },
    ] {
        let mut survivor = Survivor::default();
        assert_eq!(survivor.next_step(&seen, me(1, 7), |_| true, start), RecoveryStep::Wait);
        assert_eq!(
            survivor.next_step(&seen, me(1, 7), |_| true, start + STALL_TIMEOUT / 2),
            RecoveryStep::Wait
        );
        for (is_alive, at) in [(true, start + STALL_TIMEOUT), (false, start)] {
            let RecoveryStep::Write(next) = survivor.next_step(&seen, me(1, 7), |_| is_alive, at)
            else {
                panic!()
            };
            assert_eq!(
                next.claim,
                mark(1, 5000 + POSITION_GAP),
                "must be beyond any position that the other survivor may have used"
            );
        }
    }
    // A completed earlier recovery does not count as one in progress.
    let seen = RecoveryRecord { recovered, ..RecoveryRecord::default() };
    let next = Survivor::default().next_step(&seen, me(1, 5003), |_| true, start);
    assert!(
        matches!(next, RecoveryStep::Write(votes) if votes.claim == mark(1, 5003 + POSITION_GAP))
    );
}

#[test]
fn a_live_majority_revokes_claims() {
    let voters = BTreeSet::from([node(1), node(2), node(3)]);
    let expected = RecoveryRecord { voters: voters.clone(), recovered: mark(3, 40), claim: None };
    let claimed = RecoveryRecord { claim: mark(9, 5000), ..expected.clone() };
    assert_eq!(reconcile_as_leader(&claimed, &voters), Some(expected.clone()));
    assert_eq!(reconcile_as_leader(&expected, &voters), None);
    let start = Instant::now();
    let mut survivor = Survivor::default();
    assert_eq!(survivor.next_step(&claimed, me(9, 7), |_| false, start), RecoveryStep::Wait);
    assert_eq!(survivor.next_step(&expected, me(9, 7), |_| false, start), RecoveryStep::Wait);
    assert_eq!(
        survivor.next_step(&expected, me(9, 7), |_| false, start + CLAIM_RETRY_DELAY / 2),
        RecoveryStep::Wait
    );
    assert!(matches!(
        survivor.next_step(&expected, me(9, 7), |_| false, start + CLAIM_RETRY_DELAY),
        RecoveryStep::Write(_)
    ));
}

proptest! {
    #[test]
    fn record_round_trips(
        voters in prop::collection::btree_set(any::<[u8; 16]>().prop_map(NodeId), 0..6),
        claim: Option<([u8; 16], u64)>, recovered: Option<([u8; 16], u64)>,
    ) {
        let mark = |mark: Option<([u8; 16], u64)>| mark.map(|(by, at)| RecoveryPoint { by: NodeId(by), at });
        let votes = RecoveryRecord { voters, claim: mark(claim), recovered: mark(recovered) };
        prop_assert_eq!(RecoveryRecord::read(&votes.data().collect()), votes);
    }

    #[test]
    fn parsing_never_panics(data: BTreeMap<String, String>, text in ".{0,60}") {
        let _read = RecoveryRecord::read(&data);
        let all = [VOTERS_KEY, CLAIM_KEY, RECOVERED_KEY].map(|key| (key.to_owned(), text.clone()));
        let _read = RecoveryRecord::read(&all.into());
    }
}
