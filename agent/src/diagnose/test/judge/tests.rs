use super::paths::{Fault, fault};
use super::*;
use crate::diagnose::test::{Count, NODES, Path};

const FULL: Count = Count { small: 25, large: 25, largest: 1450 };

fn address(node: usize) -> IpAddr {
    IpAddr::from([10, 32, (node / 256) as u8, (node % 256) as u8])
}

/// Nodes n1 to nN; `arrives` says what gets from one to another.
fn test(nodes: usize, arrives: impl Fn(usize, usize) -> Count) -> Test {
    let node = |me: usize| {
        let others = || (1..=nodes).filter(move |other| *other != me);
        let path = |to| Path { to: address(to), sent: FULL, rtt_us: Some(250), error: None };
        let ports = vec![SocketAddr::new(address(me), 40_000)];
        Node {
            name: format!("n{me}"),
            overlay: vec![address(me)],
            station: Ok(Station { ports, mtu: 1450, vxlan_port: 6784, ..Station::default() }),
            sent: Sent { paths: others().map(path).collect(), ..Sent::default() },
            arrivals: others().map(|from| (address(from), arrives(from, me))).collect(),
        }
    };
    let mut test = Test { nodes: (1..=nodes).map(node).collect(), ..Test::default() };
    test.make_plan();
    test
}

fn failures(test: &Test) -> Vec<String> {
    let failed = test.judge().into_iter().filter(|check| check.result == Mark::Failed);
    failed.map(|check| check.message).collect()
}

#[test]
fn each_fault_of_a_path_has_its_name() {
    let arrived = |small, large, largest| fault(FULL, Count { small, large, largest });
    assert_eq!(arrived(25, 25, 1450), None);
    assert_eq!(arrived(25, 24, 1450), None, "one probe is no fault");
    assert_eq!(arrived(0, 0, 0), Some(Fault::Blocked));
    assert_eq!(arrived(24, 0, 1350), Some(Fault::Narrow(1350)));
    assert_eq!(arrived(18, 17, 1450), Some(Fault::Lossy(30)));
    assert_eq!(arrived(2, 0, 0), Some(Fault::Lossy(96)));
    assert_eq!(arrived(u32::MAX, u32::MAX, 0), None, "duplicates");
}

#[test]
fn one_direction_is_told_from_both() {
    let blocked = |cut: &'static [(usize, usize)]| {
        failures(&test(
            3,
            |from, to| if cut.contains(&(from, to)) { Count::default() } else { FULL },
        ))
    };
    assert_eq!(blocked(&[]), [""; 0]);
    assert_eq!(blocked(&[(2, 1)]), ["no packet arrives on n2 → n1"]);
    assert_eq!(blocked(&[(2, 1), (1, 2)]), ["no packet arrives on n1 ↔ n2"]);
}

#[test]
fn among_many_nodes_the_one_at_fault_is_named_in_one_line() {
    let test = test(NODES, |from, to| if from == 77 || to == 77 { Count::default() } else { FULL });
    let failures = failures(&test);
    assert_eq!(failures.len(), 1);
    assert!(failures[0].ends_with("and 249 more; n77 is on all of them"), "{failures:?}");
}

#[test]
fn a_node_that_drops_out_blames_no_path() {
    let mut test = test(3, |_, _| FULL);
    test.nodes[2].station = Err(Unanswered::Unknown);
    test.nodes[2].arrivals.clear();
    assert_eq!(failures(&test), ["n3: its agent is of an older version, or not up yet"]);
}
