//! One node: leases, the journal, and what happens when it cannot be written.

use super::*;
use crate::leases::BackendError;
use weft_proto::api::{GcRequest, PortMapping};

/// A node with a block, without a supplier.
fn alone(range: &str) -> (Arc<Shared>, Node, TempDir) {
    let (shared, dir) = (Shared::founded(range, 2), TempDir::new());
    let request = RequestId { node: node(201), session: 1, seq: 1 };
    shared.apply(request, Op::Acquire { node: node(1), ipv6: false, count: 64 });
    let node = Node::start(&shared, 1, &dir);
    (shared, node, dir)
}

#[tokio::test]
async fn a_repeated_request_gets_the_same_address() {
    let (_shared, node, _dir) = alone("10.32.0.0/24");
    let first = node.add("a").await.unwrap();
    assert_eq!(node.add("a").await.unwrap(), first);
    assert_ne!(node.add("b").await.unwrap(), first);
    let _busy = IpamService::begin(&node.service, &key("a")).unwrap();
    assert!(matches!(IpamService::begin(&node.service, &key("a")), Err(BackendError::Conflict(_))));
}

#[tokio::test]
async fn leases_survive_a_restart() {
    let (shared, first, dir) = alone("10.32.0.0/24");
    let (a, b) = (first.add("a").await.unwrap(), first.add("b").await.unwrap());
    first.service.release(&key("b")).unwrap();
    drop(first);
    let again = Node::start(&shared, 1, &dir);
    assert_eq!(again.add("a").await.unwrap(), a);
    assert_eq!(again.service.lease(&key("a")).unwrap().host_ifname, "wefta");
    assert!(again.service.lease(&key("b")).is_none());
    assert_eq!(again.service.holder(b), None);
    // Packets for the one that is gone may still be on their way.
    let c = again.add("c").await.unwrap();
    assert!(c != b && c != a);
}

#[tokio::test]
async fn a_start_asks_for_nothing_that_it_owns_already() {
    let (shared, first, dir) = alone("10.32.0.0/24");
    first.add("a").await.unwrap();
    drop(first);
    let blocks = shared.lock().ledger.blocks().count();
    // After a reboot no lease is known, and who waits may be faster than the first look at
    // the ledger.
    std::fs::remove_file(dir.join("leases1.json")).unwrap();
    let again = Node::open(&shared, 1, &dir).supplied();
    again.add("b").await.unwrap();
    assert_eq!(shared.lock().ledger.blocks().count(), blocks);
}

#[tokio::test]
async fn what_cannot_be_written_is_not_answered_and_not_lost() {
    let (shared, node, dir) = alone("10.32.0.0/29");
    let kept = node.add("kept").await.unwrap();
    let free = node.service.stats().free4;
    node.service.lock().journal.break_writes();

    assert!(matches!(node.add("new").await, Err(BackendError::Internal(_))));
    assert_eq!(node.service.stats().free4, free, "the address is free again");
    let claimed = node.service.claim(&key("c"), "10.32.0.4".parse().unwrap(), &facts(&key("c")));
    assert!(matches!(claimed, Err(crate::leases::ClaimFailed::Service(_))));
    // What is leased on disk stays leased in memory: a restart would find it so.
    assert!(node.service.release(&key("kept")).is_err());
    assert!(node.service.release_one(&key("kept"), kept).is_err());
    assert_eq!(node.service.holder(kept), Some(key("kept")));
    assert_eq!(node.service.stats().free4, free);
    assert_eq!(node.service.leases().len(), 1);
    assert!(node.service.stats().unwritten.is_some_and(|why| why.contains("lease store")));

    node.service.lock().journal.mend_writes();
    let mut held = BTreeSet::from([kept]);
    for id in 0..free {
        assert!(held.insert(node.add(&id.to_string()).await.unwrap()));
        assert_eq!(node.service.stats().unwritten, None);
    }
    drop(node);
    let again = Node::start(&shared, 1, &dir);
    assert_eq!(check_unique([&again]), held);
}

#[tokio::test]
async fn a_removed_store_is_written_anew() {
    let (shared, first, dir) = alone("10.32.0.0/24");
    let a = first.add("a").await.unwrap();
    std::fs::remove_file(dir.join("leases1.json")).unwrap();
    let b = first.add("b").await.unwrap();
    drop(first);
    let again = Node::start(&shared, 1, &dir);
    assert_eq!(
        (again.service.holder(a), again.service.holder(b)),
        (Some(key("a")), Some(key("b")))
    );
}

#[tokio::test]
async fn without_its_directory_nothing_is_promised() {
    let (_shared, node, dir) = alone("10.32.0.0/24");
    let kept = node.add("kept").await.unwrap();
    let free = node.service.stats().free4;
    std::fs::remove_dir_all(&dir).unwrap();
    let refused = node.add("new").await.unwrap_err();
    assert!(matches!(&refused, BackendError::Internal(why) if why.contains("leases1.json")));
    assert!(node.service.release(&key("kept")).is_err());
    assert_eq!(node.service.holder(kept), Some(key("kept")));
    assert_eq!(node.service.stats().free4, free);
    node.service.retry_writing();
    assert!(node.service.stats().unwritten.is_some());
    std::fs::create_dir_all(&dir).unwrap();
    // Nobody has to ask for a pod.
    node.service.retry_writing();
    assert_eq!(node.service.stats().unwritten, None);
    node.add("new").await.unwrap();
    check_unique([&node]);
}

#[tokio::test]
async fn a_retry_needs_no_room_for_all_leases() {
    use std::os::unix::fs::MetadataExt;
    let (_shared, node, dir) = alone("10.32.0.0/24");
    node.add("a").await.unwrap();
    let file = || std::fs::metadata(dir.join("leases1.json")).unwrap().ino();
    let before = file();
    node.service.lock().journal.break_writes();
    node.add("b").await.unwrap_err();
    node.service.retry_writing();
    assert!(node.service.stats().unwritten.is_some());
    node.service.lock().journal.mend_writes();
    node.service.retry_writing();
    assert_eq!((node.service.stats().unwritten, file()), (None, before));
    assert_eq!(node.service.leases().len(), 1);
}

#[tokio::test]
async fn the_ledger_never_goes_back() {
    let (shared, node, _dir) = alone("10.32.0.0/24");
    let before = Arc::clone(&shared.lock().ledger);
    let given = node.service.lock().table.donation(Family::V4, None).unwrap();
    let op = Op::Transfer { from: node.seat.me, to: super::node(2), prefix: given };
    shared.apply(node.seat.next_request(), op);
    node.service.follow(&shared.lock().ledger.clone());
    let owned = node.service.stats().owned4;
    // Another task comes late with what it had read before.
    node.service.follow(&before);
    assert_eq!(node.service.stats().owned4, owned);
    for id in 0..node.service.stats().free4 {
        let address = node.add(&id.to_string()).await.unwrap();
        assert!(!given.contains(&address), "{address} was given away");
    }
}

#[tokio::test]
async fn two_cannot_have_one_host_port() {
    let (_shared, node, _dir) = alone("10.32.0.0/24");
    let with_port = |id: &str| LeaseFacts {
        port_mappings: vec![PortMapping {
            host_port: 80,
            container_port: 80,
            protocol: "tcp".into(),
            host_ip: None,
        }],
        ..facts(&key(id))
    };
    let (a, b) = (key("a"), key("b"));
    node.service.allocate(&a, Family::V4, None, &with_port("a"), LONG).await.unwrap();
    let taken = node.service.allocate(&b, Family::V4, None, &with_port("b"), LONG).await;
    assert!(matches!(taken, Err(BackendError::Conflict(why)) if why.contains("80/tcp")));
    // Nor by way of a later change.
    node.add("b").await.unwrap();
    assert!(node.service.update_facts(&b, &with_port("b")).is_err());
    node.service.release(&a).unwrap();
    node.service.update_facts(&b, &with_port("b")).unwrap();
    // A lease freed meanwhile is not brought back without addresses.
    assert!(matches!(node.service.update_facts(&a, &facts(&a)), Err(BackendError::Conflict(_))));
    assert!(node.service.lease(&a).is_none());
}

/// As podman names them for a container on two networks.
#[tokio::test]
async fn host_ports_stay_with_the_first_interface_of_a_container() {
    let (_shared, node, _dir) = alone("10.32.0.0/24");
    let service = &node.service;
    let [first, second] =
        ["eth0", "eth1"].map(|ifname| AttachmentKey { ifname: ifname.into(), ..key("a") });
    let port = |number| PortMapping {
        host_port: number,
        container_port: 80,
        protocol: "tcp".into(),
        host_ip: None,
    };
    let facts = LeaseFacts { port_mappings: vec![port(80), port(81)], ..facts(&key("a")) };
    // Twice: an ADD may be repeated.
    for key in [&first, &second, &first, &second] {
        service.allocate(key, Family::V4, None, &facts, LONG).await.unwrap();
        service.update_facts(key, &facts).unwrap();
    }
    assert_eq!(service.lease(&first).unwrap().port_mappings, facts.port_mappings);
    assert_eq!(service.lease(&second).unwrap().port_mappings, []);
    service.release(&first).unwrap();
    service.update_facts(&second, &facts).unwrap();
    assert_eq!(service.lease(&second).unwrap().port_mappings, facts.port_mappings);
}

/// As containerd makes it that was restarted over an ADD: without a DEL of the one before.
#[tokio::test(start_paused = true)]
async fn a_new_sandbox_of_a_pod_takes_over_from_those_before() {
    let (_shared, node, _dir) = alone("10.32.0.0/24");
    let service = &node.service;
    let of = |key: &AttachmentKey, uid: &str| LeaseFacts {
        pod: Some("default/web".into()),
        uid: Some(uid.into()),
        port_mappings: vec![PortMapping {
            host_port: 80,
            container_port: 80,
            protocol: "tcp".into(),
            host_ip: None,
        }],
        ..facts(key)
    };
    let [gone, left, new, other] = ["gone", "left", "new", "other"].map(key);
    service.allocate(&gone, Family::V4, None, &of(&gone, "u1"), LONG).await.unwrap();
    assert!(service.earlier(&left, &of(&left, "u1")).is_empty(), "they come in any order");
    tokio::time::advance(LONG).await;

    let earlier = service.earlier(&left, &of(&left, "u1"));
    service.end_earlier(earlier, &BTreeSet::new()).unwrap();
    assert_eq!(service.lease(&gone), None, "it has no interface");
    service.allocate(&left, Family::V4, None, &of(&left, "u1"), LONG).await.unwrap();

    let earlier = service.earlier(&new, &of(&new, "u1"));
    service.end_earlier(earlier, &BTreeSet::from([left.clone()])).unwrap();
    assert_eq!(service.lease(&left).unwrap().port_mappings, []);
    service.allocate(&new, Family::V4, None, &of(&new, "u1"), LONG).await.unwrap();
    assert_eq!(service.lease(&new).unwrap().port_mappings.len(), 1);

    // Another pod of that name, as of a StatefulSet, and one whose uid nobody tells.
    assert!(service.earlier(&other, &of(&other, "u2")).is_empty());
    assert!(service.earlier(&other, &LeaseFacts { uid: None, ..of(&other, "") }).is_empty());
    assert!(service.earlier(&new, &of(&new, "u1")).iter().all(|lease| lease.key == left));

    // The DEL of one of them comes in between.
    let earlier = service.earlier(&other, &of(&other, "u1"));
    service.release(&new).unwrap();
    service.end_earlier(earlier, &BTreeSet::from([left, new])).unwrap();
}

/// A runtime asks for every network it knows, also for one that it has no container on.
#[tokio::test]
async fn a_list_ends_nothing_of_another_network() {
    let (shared, node, dir) = alone("10.32.0.0/24");
    let of = |network: Option<&str>, id: &str| LeaseFacts {
        network: network.map(str::to_owned),
        ..facts(&key(id))
    };
    for (id, network) in
        [("a", Some("weft")), ("b", Some("weft")), ("c", Some("custom")), ("before", None)]
    {
        let facts = of(network, id);
        node.service.allocate(&key(id), Family::V4, None, &facts, LONG).await.unwrap();
    }
    node.service.allocate_anyone(Family::V4, None, LONG).await.unwrap();
    let unlisted = |node: &Node, network: Option<&str>, keep: &[&str]| -> Vec<String> {
        let keep = keep.iter().map(|id| key(id)).collect();
        let request = GcRequest { keep, network: network.map(str::to_owned) };
        node.service.unlisted(&request).into_iter().map(|key| key.container_id).collect()
    };
    let check = |node: &Node| {
        assert_eq!(unlisted(node, Some("weft"), &["a"]), ["b"]);
        assert_eq!(unlisted(node, Some("custom"), &[]), ["c"]);
        for nobodys in [Some("other"), Some(""), None] {
            assert!(unlisted(node, nobodys, &[]).is_empty(), "{nobodys:?}");
        }
    };
    check(&node);
    drop(node);
    let again = Node::start(&shared, 1, &dir);
    check(&again);
    // The same ADD by a plugin that tells the network.
    again.service.update_facts(&key("before"), &of(Some("custom"), "before")).unwrap();
    assert_eq!(unlisted(&again, Some("custom"), &["c"]), ["before"]);
}

#[tokio::test]
async fn anyone_gets_a_new_address_each_time() {
    let (shared, first, dir) = alone("10.32.0.0/24");
    let service = &first.service;
    let (a, b) = tokio::join!(
        service.allocate_anyone(Family::V4, None, LONG),
        service.allocate_anyone(Family::V4, None, LONG),
    );
    let (a, b) = (a.unwrap(), b.unwrap());
    assert_ne!(a, b);
    assert_eq!(service.holder(a), Some(crate::leases::http_key(&a.to_string())));
    drop(first);
    let again = Node::start(&shared, 1, &dir);
    assert_eq!(check_unique([&again]), BTreeSet::from([a, b]));
}

#[tokio::test]
async fn only_what_nobody_asks_for_is_swept() {
    let (shared, first, dir) = alone("10.32.0.0/24");
    let a = first.add("a").await.unwrap();
    assert!(first.service.unattended(Duration::from_secs(60)).is_empty(), "it has just begun");
    assert_eq!(first.service.unattended(Duration::ZERO), [key("a")]);
    let busy = IpamService::begin(&first.service, &key("a")).unwrap();
    assert!(first.service.unattended(Duration::ZERO).is_empty(), "it is being served");
    assert!(!first.service.release_unattended(&key("a"), Duration::ZERO).unwrap());
    drop(busy);
    assert!(!first.service.release_unattended(&key("a"), Duration::from_secs(60)).unwrap());
    assert_eq!(first.service.holder(a), Some(key("a")));
    assert!(first.service.release_unattended(&key("a"), Duration::ZERO).unwrap());
    assert_eq!(first.service.holder(a), None);
    drop(first);
    assert!(Node::start(&shared, 1, &dir).service.leases().is_empty());
}

#[tokio::test]
async fn a_node_that_leaves_gives_nothing_out() {
    let (_shared, node, _dir) = alone("10.32.0.0/24");
    node.add("pod").await.unwrap();
    let own = crate::leases::http_key("weave:expose");
    assert_eq!(node.service.stop_allocating(&own), Err(1));
    assert!(!node.service.is_leaving());
    node.service.release(&key("pod")).unwrap();
    node.service.stop_allocating(&own).unwrap();
    assert!(matches!(node.add("late").await, Err(BackendError::NotReady(_))));
    let claimed = node.service.claim(&own, "10.32.0.9".parse().unwrap(), &LeaseFacts::default());
    assert!(claimed.is_err());
    node.service.stay();
    assert!(node.service.is_leaving(), "for good, in this life");
    // In the next one, until it is known what came of it.
    node.service.wait_to_stay();
    assert!(matches!(node.add("late").await, Err(BackendError::NotReady(_))));
    node.service.stay();
    node.add("late").await.unwrap();
}

#[tokio::test]
async fn a_lease_store_that_was_removed_is_written_anew() {
    let (shared, node, dir) = alone("10.32.0.0/24");
    let a = node.add("a").await.unwrap();
    let path = dir.join("leases1.json");
    std::fs::remove_file(&path).unwrap();
    node.service.keep_store().unwrap();
    drop(node);
    assert_eq!(Node::start(&shared, 1, &dir).service.holder(a), Some(key("a")));
}

/// After a reboot pods wait already when the first address may be given out.
#[tokio::test]
async fn the_address_chosen_for_the_node_goes_to_no_pod() {
    use crate::leases::{Gate, http_key};
    let (_shared, node, _dir) = alone("10.32.0.0/24");
    let next =
        node.service.lock().table.clone().allocate(&key("pod"), Family::V4, None, 0).unwrap();
    node.service.keep_for_node(next);
    node.service.set_gate(Gate::Asking);
    let (pod, ()) = tokio::join!(node.add("pod"), async {
        node.service.set_gate(Gate::Open);
    });
    assert_ne!(pod.unwrap(), next);
    assert_eq!(node.service.holder(next), Some(http_key("weave:expose")));
}

#[tokio::test]
async fn behind_a_closed_gate_nothing_new_is_given_out_and_all_else_works() {
    use crate::leases::{ASKING, Gate};
    let (_shared, node, _dir) = alone("10.32.0.0/24");
    let a = node.add("a").await.unwrap();
    node.service.set_gate(Gate::Asking);
    let hurried = node.service.allocate_anyone(Family::V4, None, Duration::ZERO).await;
    assert_eq!(hurried, Err(BackendError::NotReady(ASKING.to_owned())));
    let (later, ()) = tokio::join!(node.add("later"), async {
        assert_eq!(node.add("a").await.unwrap(), a, "what is leased is leased");
        assert!(node.service.lease(&key("later")).is_none(), "a request waits for the answer");
        node.service.set_gate(Gate::Open);
    });
    assert_ne!(later.unwrap(), a);
    let why = "another machine runs as this node";
    node.service.set_gate(Gate::Closed(why.to_owned()));
    assert_eq!(node.add("new").await, Err(BackendError::NotReady(why.to_owned())));
    let facts = LeaseFacts::default();
    let anyone = node.service.allocate_anyone(Family::V4, None, Duration::from_secs(5)).await;
    assert_eq!(anyone, Err(BackendError::NotReady(why.to_owned())));
    let own = crate::leases::http_key("weave:expose");
    assert!(node.service.claim(&own, "10.32.0.9".parse().unwrap(), &facts).is_err());
    assert_eq!(node.add("a").await.unwrap(), a);
    assert_eq!(node.service.release(&key("later")).unwrap().len(), 1);
    assert_eq!(node.service.release(&key("a")).unwrap(), [a]);
    node.service.set_gate(Gate::Open);
    node.add("new").await.unwrap();
}

#[tokio::test]
async fn an_add_is_answered_before_others_look_at_the_leases() {
    use crate::leases::{ANSWERED, next_change};
    let (_shared, node, _dir) = alone("10.32.0.0/24");
    let mut leases = node.service.watch();
    node.add("a").await.unwrap();
    let begun = tokio::time::Instant::now();
    next_change(&mut leases).await.unwrap();
    assert!(begun.elapsed() >= ANSWERED);
}
