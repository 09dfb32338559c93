//! Tests of `recovery`.

use proptest::prelude::*;

use super::*;

const JUMP: u64 = 1000;

fn node(n: u8) -> NodeId {
    NodeId([n; 16])
}

fn me(n: u8, head: u64) -> Me {
    Me { id: node(n), head, jump: JUMP }
}

fn mark(n: u8, at: u64) -> Option<Mark> {
    Some(Mark { by: node(n), at })
}

/// Members n1 to n6, of which n1 to n5 vote, and who of them answers; the Nodes that are there.
fn seen_by_n6(alive: &[u8], nodes: &[(&str, bool)]) -> Outlook {
    let member = |n: u8| (node(n), Member { name: format!("n{n}"), alive: alive.contains(&n) });
    let names: Vec<String> = alive.iter().map(|n| format!("n{n}")).collect();
    let votes = Votes { voters: (1..6).map(node).collect(), ..Votes::default() };
    let seen = Seen {
        own: "n6",
        enough: alive.iter().filter(|n| **n < 6).count() > 2,
        members: &(1..7).map(member).collect(),
        living: &names.iter().map(String::as_str).collect(),
        nodes: &nodes.iter().map(|(name, joined)| ((*name).to_owned(), *joined)).collect(),
    };
    assert_eq!(assess(&Votes::default(), seen), Outlook::Unknown, "some may never have had a Node");
    assess(&votes, seen)
}

#[test]
fn only_who_has_no_node_is_given_up() {
    let silent = |names: &[&str]| Outlook::Silent(names.iter().map(ToString::to_string).collect());
    let rest = [("n1", true), ("n2", true), ("n6", true)];
    assert_eq!(seen_by_n6(&[1, 2, 6], &rest), Outlook::Lost);
    assert_eq!(seen_by_n6(&[1, 2, 3, 6], &rest), Outlook::Enough);
    // A machine goes before its Node. A member that does not vote counts, too.
    assert_eq!(seen_by_n6(&[1, 2, 6], &[&rest[..], &[("n4", true)]].concat()), silent(&["n4"]));
    assert_eq!(seen_by_n6(&[1, 6], &rest), silent(&["n2"]));
    // Nor does it matter whether this node has ever heard of it; one that has just come is nobody.
    let joined = [&rest[..], &[("n9", true), ("new", false)]].concat();
    assert_eq!(seen_by_n6(&[1, 2, 6], &joined), silent(&["n9"]));
    // An API server that has lost its Nodes says nothing of anybody.
    assert_eq!(seen_by_n6(&[1, 2, 6], &[]), Outlook::Unknown);
    assert_eq!(seen_by_n6(&[1, 2, 6], &rest[..2]), Outlook::Unknown, "this one is to go itself");
}

#[test]
fn a_claim_waits_and_becomes_the_right() {
    let start = Instant::now();
    let (mut survivor, mut seen) = (Survivor::default(), Votes::default());
    let all = |_| true;
    let step = |s: &mut Survivor, seen: &Votes, at| s.next(seen, me(1, 7), all, start + at);
    let Step::Write(claimed) = step(&mut survivor, &seen, Duration::ZERO) else { panic!() };
    assert_eq!(claimed.claim, mark(1, 7 + JUMP));
    seen = claimed;
    let second = Duration::from_secs(1);
    assert_eq!(step(&mut survivor, &seen, second), Step::Wait);
    assert_eq!(step(&mut survivor, &seen, WAIT), Step::Wait, "it may have come a second later");
    let Step::Write(granted) = step(&mut survivor, &seen, WAIT + second) else { panic!() };
    assert_eq!((granted.claim, granted.recovered), (None, mark(1, 7 + JUMP)));
    // The answer was lost, and perhaps the request.
    let Step::Write(again) = step(&mut survivor, &seen, WAIT + 2 * second) else { panic!() };
    assert_eq!(again, granted);
    seen = granted;
    assert_eq!(step(&mut survivor, &seen, WAIT + 3 * second), Step::Recover(7 + JUMP));
    // It is used once, and what is not used in time is void.
    let Step::Write(next) = step(&mut survivor, &seen, WAIT + 4 * second) else { panic!() };
    assert_eq!(next.claim, mark(1, 7 + 2 * JUMP));
    let mut late =
        Survivor { asked: Some((seen.recovered.unwrap(), start)), ..Survivor::default() };
    assert!(
        late.has_right(&seen, start).is_some() && late.has_right(&seen, start + FRESH).is_none()
    );
    assert!(matches!(step(&mut late, &seen, FRESH), Step::Write(_)));
}

#[test]
fn who_lives_has_time_and_who_is_gone_has_none() {
    let start = Instant::now();
    let (claimed, recovered) = (mark(2, 5000), mark(2, 5000));
    for seen in
        [Votes { claim: claimed, ..Votes::default() }, Votes { recovered, ..Votes::default() }]
    {
        let mut survivor = Survivor::default();
        assert_eq!(survivor.next(&seen, me(1, 7), |_| true, start), Step::Wait);
        assert_eq!(survivor.next(&seen, me(1, 7), |_| true, start + STALE / 2), Step::Wait);
        for (lives, at) in [(true, start + STALE), (false, start)] {
            let Step::Write(next) = survivor.next(&seen, me(1, 7), |_| lives, at) else { panic!() };
            assert_eq!(
                next.claim,
                mark(1, 5000 + JUMP),
                "beyond what the other one may have begun"
            );
        }
    }
    // An earlier recovery is none that is under way.
    let seen = Votes { recovered, ..Votes::default() };
    let next = Survivor::default().next(&seen, me(1, 5003), |_| true, start);
    assert!(matches!(next, Step::Write(votes) if votes.claim == mark(1, 5003 + JUMP)));
}

#[test]
fn a_living_majority_takes_claims_back() {
    let voters = BTreeSet::from([node(1), node(2), node(3)]);
    let right = Votes { voters: voters.clone(), recovered: mark(3, 40), claim: None };
    let claimed = Votes { claim: mark(9, 5000), ..right.clone() };
    assert_eq!(object(&claimed, &voters), Some(right.clone()));
    assert_eq!(object(&right, &voters), None);
    let start = Instant::now();
    let mut survivor = Survivor::default();
    assert_eq!(survivor.next(&claimed, me(9, 7), |_| false, start), Step::Wait);
    assert_eq!(survivor.next(&right, me(9, 7), |_| false, start), Step::Wait);
    assert_eq!(survivor.next(&right, me(9, 7), |_| false, start + AGAIN / 2), Step::Wait);
    assert!(matches!(survivor.next(&right, me(9, 7), |_| false, start + AGAIN), Step::Write(_)));
}

proptest! {
    #[test]
    fn data_comes_back(
        voters in prop::collection::btree_set(any::<[u8; 16]>().prop_map(NodeId), 0..6),
        claim: Option<([u8; 16], u64)>, recovered: Option<([u8; 16], u64)>,
    ) {
        let mark = |mark: Option<([u8; 16], u64)>| mark.map(|(by, at)| Mark { by: NodeId(by), at });
        let votes = Votes { voters, claim: mark(claim), recovered: mark(recovered) };
        prop_assert_eq!(Votes::read(&votes.data().collect()), votes);
    }

    #[test]
    fn anything_can_be_read(data: BTreeMap<String, String>, text in ".{0,60}") {
        let _read = Votes::read(&data);
        let all = [VOTERS, CLAIM, RECOVERED].map(|key| (key.to_owned(), text.clone()));
        let _read = Votes::read(&all.into());
    }
}
