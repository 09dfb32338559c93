//! Who is not let in, and what both sides say about it.

use weft_proto::id::{ClusterId, NodeId};
use weft_proto::wire::v1::Hello;

use super::super::DuplicateIdentity;
use super::*;
use crate::transport::handshake::check_clone;
use crate::transport::refusals::Peer;
use weft_host::lock;

#[track_caller]
fn refused_both(a: &Node, b: &Node, code: u16) -> String {
    until("refused on both sides", || {
        a.refused_with(code).is_some() && b.refused_with(code).is_some()
    });
    assert_eq!((a.established(), b.established()), (0, 0));
    assert!(a.sees(b.id()).is_none() && b.sees(a.id()).is_none());
    let shown = b.mesh.status().connections;
    assert!(shown.iter().any(|c| c.state == "failed"), "{shown:?}");
    b.refused_with(code).unwrap()
}

#[test]
fn a_wrong_key() {
    let a = start(config("a"));
    for keys in [vec!["other".to_owned()], vec![]] {
        let b = start(MeshConfig { keys, targets: vec![a.target()], ..config("b") });
        let keyless = !b.mesh.status().keyed;
        let said = refused_both(&a, &b, Failure::WRONG_KEY);
        assert_eq!(said.contains("`b` has no cluster key"), keyless, "{said}");
        assert!(a.counter("handshake_wrong_key") > 0 && b.counter("handshake_wrong_key") > 0);
        let refused = a.mesh.refusals();
        let b = refused.iter().find(|r| r.by_us && r.node == Some(b.id())).unwrap();
        assert_eq!((b.keyless, b.name.as_str()), (keyless, "b"));
    }
}

/// Who is refused hears the other out for a second, and may be let in meanwhile.
#[test]
fn a_mended_key_ends_the_refusal() {
    let a = start(config("a"));
    let wrong = vec!["other".to_owned()];
    let b = start(MeshConfig { keys: wrong, targets: vec![a.target()], ..config("b") });
    refused_both(&a, &b, Failure::WRONG_KEY);
    b.mesh.set_keys(&["secret".to_owned()], None);
    let nodes = [a, b];
    all_see_all(&nodes);
    let late = Failure { code: Failure::WRONG_KEY, message: "the cluster key differs".to_owned() };
    for (here, there) in [(0, 1), (1, 0)] {
        let (here, there) = (&nodes[here], &nodes[there]);
        let (address, node) = (there.address(), there.id());
        let peer = Peer { address, node, name: "", keyless: false };
        here.mesh.state.refusal(peer, false, &late);
        assert_eq!(here.mesh.refusals(), []);
    }
}

#[test]
fn keys_are_rotated_without_a_break() {
    let a = start(MeshConfig { keys: vec!["new".to_owned(), "secret".to_owned()], ..config("a") });
    // b knows only the old key and dials: it is answered with that.
    let b = start(MeshConfig { targets: vec![a.target()], ..config("b") });
    // c already signs with the new one only; a knows both.
    let keys = vec!["new".to_owned()];
    let c = start(MeshConfig { keys, targets: vec![a.target()], ..config("c") });
    until("a has both", || a.established() == 2);
    until("b and c cannot talk", || {
        b.counter("handshake_wrong_key") + c.counter("handshake_wrong_key") > 0
    });
    b.mesh.set_keys(&["new".to_owned(), "secret".to_owned()], None);
    all_see_all(&[a, b, c]);
}

#[test]
fn who_came_by_a_key_that_is_taken_out_is_put_out() {
    let nodes = cluster(&["a", "b"]);
    all_see_all(&nodes);
    let [a, b] = &nodes[..] else { unreachable!() };
    a.mesh.set_keys(&["new".to_owned()], None);
    until("its connection ends, and it gets no other", || {
        a.established() == 0 && b.refused_with(Failure::WRONG_KEY).is_some()
    });
}

#[test]
fn another_range_with_both_values() {
    let a = start(config("a"));
    let b = start(MeshConfig {
        ranges: vec!["10.99.0.0/16".parse().unwrap()],
        targets: vec![a.target()],
        ..config("b")
    });
    let said = refused_both(&a, &b, Failure::RANGE);
    assert!(said.contains("10.32.0.0/12") && said.contains("10.99.0.0/16"), "{said}");
}

/// A manifest says what it said when the cluster was founded, however it has grown since.
#[test]
fn members_judge_a_newcomer_by_all_ranges_there_were() {
    let nets = |text: &str| vec![text.parse().unwrap()];
    let mut member = start(config("a"));
    member.mesh.set_cluster(Some(ClusterId([1; 16])));
    member.mesh.set_ranges(
        [nets("10.32.0.0/12"), nets("10.64.0.0/16")].concat(),
        vec![nets("10.32.0.0/12")],
    );
    let newcomer = start(MeshConfig { targets: vec![member.target()], ..config("b") });
    let nodes = [member, newcomer];
    all_see_all(&nodes);
    // Refused by the member alone, whoever of the two calls.
    [member, _] = nodes;
    for (name, calls) in [("c", true), ("d", false)] {
        let targets = if calls { vec![member.target()] } else { vec![] };
        let other = start(MeshConfig { ranges: nets("10.99.0.0/16"), targets, ..config(name) });
        if !calls {
            member.mesh.connect(&[other.target()], false).unwrap();
        }
        until("refused", || other.refused_with(Failure::RANGE).is_some());
        until("no connection stays", || other.established() == 0);
        assert!(member.sees(other.id()).is_none() && other.sees(member.id()).is_none());
        let said = other.refused_with(Failure::RANGE).unwrap();
        assert!(said.contains("10.32.0.0/12") && said.contains("10.99.0.0/16"), "{said}");
    }
}

#[test]
fn another_cluster() {
    let a = start(config("a"));
    a.mesh.set_cluster(Some(ClusterId([1; 16])));
    let b = start(config("b"));
    b.mesh.set_cluster(Some(ClusterId([2; 16])));
    b.mesh.connect(&[a.target()], false).unwrap();
    let said = refused_both(&a, &b, Failure::CLUSTER);
    assert!(said.contains(&"01".repeat(16)) && said.contains(&"02".repeat(16)), "{said}");
    // Who has not been in any is welcome.
    b.mesh.set_cluster(None);
    all_see_all(&[a, b]);
}

#[test]
fn the_name_of_the_peer_or_of_a_live_member() {
    let nodes = cluster(&["a", "b"]);
    all_see_all(&nodes);
    let session = now_ms() + 1000;
    let twin = start(MeshConfig { session, targets: vec![nodes[0].target()], ..config("a") });
    until("a refuses its namesake", || twin.refused_with(Failure::NAME).is_some());
    let twin = start(MeshConfig { session, targets: vec![nodes[0].target()], ..config("b") });
    until("a refuses the namesake of b", || twin.refused_with(Failure::NAME).is_some());
    assert_eq!(twin.established(), 0);
    assert!(nodes[0].counter("handshake_name") > 0);
    // Once the holder is dead, its name is free: a node that lost its state directory.
    let mut nodes = nodes;
    nodes.pop().unwrap().kill();
    until("the new b is in", || nodes[0].sees(twin.id()) == Some(Liveness::Alive));
}

fn duplicate(node: &Node) -> Option<NodeId> {
    node.mesh.duplicate_identity().borrow().as_ref().map(|duplicate| duplicate.by)
}

#[test]
fn a_copied_identity() {
    let mut nodes = cluster(&["a"]);
    let b = MeshConfig { targets: vec![nodes[0].target()], ..config("b") };
    nodes.push(start(b.clone()));
    all_see_all(&nodes);
    // Against the original, and against a third node that knows the original.
    for of in [1, 0] {
        let copy = start(MeshConfig {
            name: "copy".to_owned(),
            session: b.session + 1,
            targets: vec![nodes[of].target()],
            ..b.clone()
        });
        until("refused", || copy.refused_with(Failure::CLONE).is_some());
        until("it gives way", || duplicate(&copy) == Some(nodes[of].id()));
        assert_eq!(copy.established(), 0);
    }
    assert!(nodes[0].mesh.is_connected(nodes[1].id()), "the original is undisturbed");
    assert!(nodes.iter().all(|node| duplicate(node).is_none()), "and does not give way");
}

/// A node that joins while a copy runs knows neither of the two machines.
#[test]
fn a_newcomer_is_not_taken_in_by_a_copy() {
    let a = start(config("a"));
    let b = MeshConfig { targets: vec![a.target()], ..config("b") };
    let original = start(b.clone());
    until("connected", || a.sees(original.id()) == Some(Liveness::Alive));
    let newcomer = start(config("c"));
    // The only one that calls the newcomer, and does so all the time.
    let places = [(a.id(), vec!["127.0.0.1".parse().unwrap()])].into();
    let targets = vec![newcomer.target(), a.target()];
    let copy = start(MeshConfig { session: b.session + 1, targets, places, ..b.clone() });
    until("the copy gives way", || duplicate(&copy) == Some(a.id()));
    a.mesh.connect(&[newcomer.target()], false).unwrap();
    until("the newcomer meets the original", || original.mesh.is_connected(newcomer.id()));
    assert_eq!(copy.established(), 0);
    assert_eq!(duplicate(&original), None);
}

#[test]
fn a_copy_stays_out_while_the_original_restarts_and_takes_its_place_when_it_does_not() {
    let a = start(config("a"));
    let b = MeshConfig { targets: vec![a.target()], ..config("b") };
    let original = start(b.clone());
    let address = original.address();
    until("the original is in", || a.mesh.is_connected(original.id()));
    let copy = start(MeshConfig { session: b.session + 1, ..b.clone() });
    until("the copy gives way", || duplicate(&copy) == Some(a.id()));
    original.kill();
    let waits = || copy.refused_with(Failure::CLONE).is_some_and(|m| m.contains("was this node"));
    until("nobody answers, and the copy waits all the same", waits);
    until("the port is free", || std::net::UdpSocket::bind(address).is_ok());
    let original = start(MeshConfig { bind: address, session: b.session + 2, ..b });
    until("the original is back", || original.established() == 1);
    assert!(duplicate(&original).is_none() && duplicate(&copy) == Some(a.id()));
    original.kill();
    a.mesh.set_quarantine(Duration::from_millis(1));
    until("the copy is let in", || copy.established() == 1 && duplicate(&copy).is_none());
}

/// A router may give what a node sends another source address.
#[test]
fn who_answers_where_it_is_known_to_be_is_no_copy_elsewhere() {
    let b = MeshConfig { bind: "127.0.0.2:0".parse().unwrap(), ..config("b") };
    let session = b.session;
    let b = start(b);
    // Where a node was in an earlier life, it had the port that this one has.
    let at = |n: u8| SocketAddr::from(([127, 0, 0, n], b.address().port()));
    let places = [(b.id(), vec![at(2).ip()])].into();
    let a = start(MeshConfig { bind: at(3), places, ..config("a") });
    lock(&a.mesh.state.duplicates.holds).refused(b.id(), at(4), at(2), Instant::now());
    let peer = Hello {
        node: b.id(),
        name: "b".to_owned(),
        cluster: None,
        ranges: Vec::new(),
        session,
        software: String::new(),
        observed: a.address(),
        proof: [0; 32],
    };
    let copy = Hello { session: session + 1, ..peer.clone() };
    let judge = |peer: &Hello| a.block_on(check_clone(&a.mesh.state, peer, at(4)));
    assert_eq!(judge(&peer).map_err(|failure| failure.message), Ok(()));
    assert_eq!(judge(&copy).map_err(|failure| failure.code), Err(Failure::CLONE));
}

#[test]
fn what_an_earlier_life_was_told_holds_until_somebody_lets_it_in() {
    let a = start(config("a"));
    let told = DuplicateIdentity { by: a.id(), message: "it is a copy".to_owned() };
    let b = start(MeshConfig { duplicate: Some(told), ..config("b") });
    assert_eq!(duplicate(&b), Some(a.id()));
    b.mesh.connect(&[a.target()], false).unwrap();
    until("it is let in", || duplicate(&b).is_none());
}

#[test]
fn a_refusal_without_the_key_stops_nobody() {
    let liar = hostile::Stranger::new();
    let at = liar.refuse_all(Failure::CLONE);
    let node = start(MeshConfig { targets: vec![at.to_string()], ..config("a") });
    until("the lie is told", || node.refused_with(Failure::CLONE).is_some());
    assert_eq!(duplicate(&node), None);
}
