//! The core against a naive reading of the same streams.

use std::collections::BTreeMap;

use proptest::prelude::*;

use super::*;

type World = BTreeMap<(Kind, String), u64>;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Kind {
    Pod,
    Other(Source),
}

fn kind(source: Source) -> Kind {
    match source {
        Source::LocalPods | Source::OtherPods => Kind::Pod,
        other => Kind::Other(other),
    }
}

fn object(key: &str, version: u64) -> Object<u64> {
    Object { key: key.into(), version: version.to_string(), body: Some(version) }
}

/// Some of them do.
impl Speaks for u64 {
    fn of_nodes(&self) -> bool {
        self % 10 == 4
    }
}

struct Feed {
    core: Core<u64>,
    world: World,
    followed: Vec<Source>,
    now: Instant,
}

impl Feed {
    fn new() -> Self {
        let (core, followed) = Core::new();
        Self { core, world: World::new(), followed, now: Instant::now() }
    }

    fn hear(&mut self, source: Source, heard: Update<Object<u64>>) {
        let step = self.core.handle_update(source, heard, self.now);
        for op in &step.ops {
            if let Op::Put(source, _, body) = op {
                for need in source.needs(body.of_nodes()) {
                    assert!(self.core.complete(*need), "{source:?} before {need:?}");
                }
            }
        }
        self.take(step.ops);
        for source in step.start {
            assert!(!self.followed.contains(&source));
            self.followed.push(source);
        }
    }

    fn take(&mut self, ops: Vec<Op<u64>>) {
        for op in ops {
            match op {
                Op::Put(source, key, body) => {
                    self.world.insert((kind(source), key.to_string()), body);
                }
                Op::Remove(source, key) => {
                    self.world.remove(&(kind(source), key.to_string()));
                }
            }
        }
    }

    fn recall(&mut self, memory: &[(Source, &str, u64)]) {
        let id = |(source, key, body): &(Source, &str, u64)| ((*source, (*key).into()), *body);
        let ops = self.core.recall(memory.iter().map(id).collect());
        self.take(ops);
    }

    fn list(&mut self, source: Source, objects: &[(&str, u64)]) {
        // As new as anything told before.
        let known = self.core.sources().into_iter().find(|s| s.source == source);
        self.list_at(known.map_or(7, |s| s.version.max(7)), source, objects);
    }

    fn list_at(&mut self, at: u64, source: Source, objects: &[(&str, u64)]) {
        self.hear(source, Update::Begin(at.to_string()));
        let items = objects.iter().map(|(key, version)| object(key, *version)).collect();
        self.hear(source, Update::Items(items));
        self.hear(source, Update::End(at.to_string()));
    }
}

#[test]
fn without_policies_other_pods_are_not_asked_for() {
    let mut feed = Feed::new();
    assert_eq!(feed.followed, FIRST);
    feed.list(Source::Policies, &[]);
    feed.list(Source::Namespaces, &[]);
    feed.list(Source::LocalPods, &[("a/x", 1)]);
    assert!(!feed.core.synced());
    feed.hear(Source::ClusterPolicies, Update::Failed(Failure::Absent));
    assert!(feed.core.synced());
    assert_eq!(feed.followed, FIRST);
    assert!(feed.core.sources().iter().all(|s| s.trouble.is_none()));
}

#[test]
fn a_policy_waits_for_its_peers() {
    let mut feed = Feed::new();
    feed.list(Source::LocalPods, &[]);
    feed.hear(Source::ClusterPolicies, Update::Failed(Failure::Absent));
    feed.list(Source::Policies, &[("a/p", 5)]);
    assert_eq!(feed.followed[4..], [Source::OtherPods]);
    feed.list(Source::Namespaces, &[("a", 1)]);
    feed.hear(Source::Policies, Update::Put(object("a/q", 6)));
    feed.hear(Source::Policies, Update::Gone(object("a/p", 7)));
    assert!(!feed.core.synced());
    assert_eq!(feed.world.len(), 1);
    feed.list(Source::OtherPods, &[("a/y", 2)]);
    assert!(feed.core.synced());
    assert_eq!(feed.world.len(), 3);
    assert_eq!(feed.world[&(Kind::Other(Source::Policies), "a/q".to_owned())], 6);
    // Its kind is installed later, and nothing starts twice.
    feed.list(Source::ClusterPolicies, &[("c", 9)]);
    assert!(feed.core.synced() && feed.followed.len() == 5, "it does not speak of Nodes");
    feed.hear(Source::ClusterPolicies, Update::Put(object("d", 14)));
    assert_eq!(feed.followed[5..], [Source::Nodes]);
    assert_eq!((feed.core.synced(), feed.world.len()), (false, 4));
    feed.list(Source::Nodes, &[]);
    assert_eq!((feed.core.synced(), feed.world.len()), (true, 5));
    // ... and removed again.
    feed.hear(Source::ClusterPolicies, Update::Failed(Failure::Absent));
    feed.now += std::time::Duration::from_secs(DENIED_S);
    feed.hear(Source::ClusterPolicies, Update::Failed(Failure::Absent));
    assert_eq!(feed.world.len(), 3);
}

/// A proxy says so while the server starts, say.
#[test]
fn a_404_now_and_then_lifts_nothing() {
    for remembered in [false, true] {
        let mut feed = Feed::new();
        let guard = World::from([((Kind::Other(Source::ClusterPolicies), "guard".to_owned()), 1)]);
        if remembered {
            feed.core.expect_memory([Source::ClusterPolicies].into());
            feed.recall(&[(Source::ClusterPolicies, "guard", 1)]);
        } else {
            feed.list(Source::ClusterPolicies, &[("guard", 1)]);
        }
        for source in [Source::LocalPods, Source::OtherPods, Source::Namespaces, Source::Policies] {
            feed.list(source, &[]);
        }
        let mut absent = |after: u64| {
            feed.now += std::time::Duration::from_secs(after);
            feed.hear(Source::ClusterPolicies, Update::Failed(Failure::Absent));
            let lost = feed.core.sources().iter().any(|source| source.lost);
            (feed.world.clone(), feed.core.synced(), lost)
        };
        for after in [0, DENIED_S - 1] {
            assert_eq!(absent(after), (guard.clone(), !remembered, false));
        }
        // It lasts: that is told for as long as there is nothing else.
        for after in [1, 3600] {
            assert_eq!(absent(after), (World::new(), true, true));
        }
        // Another failure in between is not as old as that, and does not end it.
        feed.hear(Source::ClusterPolicies, Update::Failed(Failure::Unavailable("refused".into())));
        let state = feed.core.sources().into_iter().find(|s| s.source == Source::ClusterPolicies);
        let since = state.and_then(|state| Some(state.trouble.filter(|_| state.lost)?.0));
        assert_eq!(since, Some(feed.now));
        feed.hear(Source::ClusterPolicies, Update::Failed(Failure::Absent));
        assert!(feed.core.sources().iter().any(|source| source.lost));
        feed.list(Source::ClusterPolicies, &[("guard", 1)]);
        assert_eq!(feed.world, guard);
        feed.hear(Source::ClusterPolicies, Update::Failed(Failure::Absent));
        feed.hear(Source::ClusterPolicies, Update::Alive(None));
        feed.now += std::time::Duration::from_secs(3600);
        feed.hear(Source::ClusterPolicies, Update::Failed(Failure::Absent));
        assert_eq!(feed.world, guard, "that was long ago");
    }
}

#[test]
fn who_speaks_of_nodes_no_more_does_not_wait_for_them() {
    let mut feed = Feed::new();
    for source in [Source::LocalPods, Source::Namespaces, Source::Policies] {
        feed.list(source, &[]);
    }
    feed.list(Source::ClusterPolicies, &[("c", 14)]);
    feed.list(Source::OtherPods, &[]);
    assert!(feed.world.is_empty() && !feed.core.synced());
    feed.hear(Source::ClusterPolicies, Update::Put(object("c", 15)));
    assert!(feed.core.synced());
    feed.list(Source::Nodes, &[]);
    assert_eq!(feed.world[&(Kind::Other(Source::ClusterPolicies), "c".to_owned())], 15);
}

/// Else there would be neither for as long as it takes to list all Nodes.
#[test]
fn a_policy_stays_until_the_one_that_replaces_it_is_in_force() {
    let mut feed = Feed::new();
    for source in [Source::LocalPods, Source::Namespaces, Source::Policies] {
        feed.list(source, &[]);
    }
    feed.list(Source::ClusterPolicies, &[("old", 11)]);
    feed.list(Source::OtherPods, &[]);
    feed.hear(Source::ClusterPolicies, Update::Put(object("new", 14)));
    feed.hear(Source::ClusterPolicies, Update::Gone(object("old", 15)));
    let policy = |key: &str| (Kind::Other(Source::ClusterPolicies), key.to_owned());
    assert_eq!(feed.world, World::from([(policy("old"), 11)]));
    feed.list(Source::Nodes, &[]);
    assert_eq!(feed.world, World::from([(policy("new"), 14)]));
    assert!(feed.core.synced());
}

#[test]
fn trouble_is_told_and_changes_nothing() {
    let mut feed = Feed::new();
    feed.list(Source::LocalPods, &[("a/x", 1)]);
    let before = feed.world.clone();
    feed.hear(Source::LocalPods, Update::Failed(Failure::Unavailable("refused".into())));
    feed.now += std::time::Duration::from_secs(9);
    feed.hear(Source::LocalPods, Update::Failed(Failure::Forbidden("no list".into())));
    let state = feed.core.sources().into_iter().find(|s| s.source == Source::LocalPods).unwrap();
    let (since, failure) = state.trouble.unwrap();
    assert_eq!(failure, Failure::Forbidden("no list".into()));
    assert_eq!(feed.now.duration_since(since).as_secs(), 9);
    assert!(state.complete);
    assert_eq!(feed.world, before);
    feed.hear(Source::LocalPods, Update::Alive(None));
    assert!(feed.core.sources().iter().all(|s| s.trouble.is_none()));
    feed.list(Source::Namespaces, &[]);
    // What may not be read is no reason to wait only where it may be missing.
    feed.list(Source::Policies, &[]);
    assert!(!feed.core.synced());
    feed.hear(Source::ClusterPolicies, Update::Failed(Failure::Forbidden("no".into())));
    assert!(!feed.core.synced());
    feed.now += std::time::Duration::from_secs(DENIED_S);
    feed.hear(Source::ClusterPolicies, Update::Failed(Failure::Forbidden("no".into())));
    assert!(feed.core.synced());
    assert!(feed.core.sources().iter().any(|s| s.trouble.is_some()));
}

/// After a power cut agent and server start together, and the server first denies everything.
#[test]
fn a_server_that_has_just_started_does_not_lift_policies() {
    let mut feed = Feed::new();
    feed.core.expect_memory([Source::ClusterPolicies].into());
    feed.recall(&[(Source::ClusterPolicies, "guard", 1)]);
    feed.hear(Source::ClusterPolicies, Update::Failed(Failure::Unavailable("refused".into())));
    feed.now += std::time::Duration::from_secs(600);
    feed.hear(Source::ClusterPolicies, Update::Failed(Failure::Forbidden("no roles yet".into())));
    for source in [Source::LocalPods, Source::Namespaces, Source::Policies] {
        feed.list(source, &[]);
    }
    let guard = (Kind::Other(Source::ClusterPolicies), "guard".to_owned());
    assert_eq!((feed.core.synced(), &feed.world), (false, &World::from([(guard.clone(), 1)])));
    feed.list(Source::ClusterPolicies, &[("guard", 5)]);
    feed.list(Source::OtherPods, &[]);
    assert_eq!((feed.core.synced(), &feed.world), (true, &World::from([(guard, 5)])));
}

#[test]
fn an_older_answer_does_not_overrule_the_watch() {
    let mut feed = Feed::new();
    feed.list(Source::LocalPods, &[]);
    feed.hear(Source::LocalPods, Update::Put(object("a/x", 11)));
    feed.hear(Source::LocalPods, Update::Answer(object("a/x", 10)));
    let state = feed.core.sources().remove(0);
    assert_eq!((state.source, state.version), (Source::LocalPods, 11));
    assert_eq!(feed.world[&(Kind::Pod, "a/x".to_owned())], 11);
    assert!(feed.core.knows(Source::LocalPods, "a/x"));
    // One that was only asked for is forgotten by the next list, too.
    feed.hear(Source::LocalPods, Update::Answer(object("a/y", 12)));
    feed.list(Source::LocalPods, &[("a/x", 13)]);
    assert_eq!(feed.world.len(), 1);
}

/// Restored from a backup: its versions go on from there, its objects are older.
#[test]
fn a_server_that_was_set_back_is_believed() {
    let mut feed = Feed::new();
    feed.list_at(90, Source::LocalPods, &[("a/x", 50), ("a/moved", 10), ("a/new", 80)]);
    feed.list_at(90, Source::Namespaces, &[("a", 70)]);
    feed.hear(Source::ClusterPolicies, Update::Failed(Failure::Absent));
    feed.list_at(90, Source::Policies, &[("a/p", 60)]);
    feed.list_at(90, Source::OtherPods, &[("a/back", 85)]);
    // Whichever list comes first, a pod may have been on the other side.
    feed.list_at(40, Source::LocalPods, &[("a/x", 20), ("a/back", 30)]);
    feed.list_at(40, Source::OtherPods, &[("a/moved", 5)]);
    feed.list_at(41, Source::Policies, &[("a/p", 9)]);
    feed.list_at(41, Source::Namespaces, &[("a", 1)]);
    let pods: Vec<_> = feed.world.iter().map(|((_, key), body)| (key.as_str(), *body)).collect();
    assert_eq!(pods, [("a/back", 30), ("a/moved", 5), ("a/x", 20), ("a", 1), ("a/p", 9)]);
    // From here on versions count as before.
    feed.hear(Source::LocalPods, Update::Put(object("a/x", 43)));
    feed.hear(Source::LocalPods, Update::Answer(object("a/x", 42)));
    assert_eq!(feed.world[&(Kind::Pod, "a/x".to_owned())], 43);
}

#[test]
fn a_pod_made_again_elsewhere_survives_the_end_of_the_old_one() {
    for new_first in [true, false] {
        let mut feed = Feed::new();
        feed.list(Source::LocalPods, &[("a/web-0", 10)]);
        feed.list(Source::OtherPods, &[]);
        if new_first {
            feed.hear(Source::OtherPods, Update::Put(object("a/web-0", 20)));
            feed.hear(Source::LocalPods, Update::Put(object("a/web-0", 11)));
            feed.hear(Source::LocalPods, Update::Gone(object("a/web-0", 12)));
        } else {
            feed.hear(Source::LocalPods, Update::Gone(object("a/web-0", 12)));
            feed.hear(Source::OtherPods, Update::Put(object("a/web-0", 20)));
        }
        assert_eq!(feed.world[&(Kind::Pod, "a/web-0".to_owned())], 20);
    }
}

/// An ADD has asked for its pod; the watch is not there yet.
#[test]
fn the_late_end_of_a_predecessor_takes_nobody_else_along() {
    let mut feed = Feed::new();
    feed.list(Source::LocalPods, &[("a/web-0", 10)]);
    feed.hear(Source::LocalPods, Update::Answer(object("a/web-0", 20)));
    feed.hear(Source::LocalPods, Update::Gone(object("a/web-0", 12)));
    assert_eq!(feed.world, World::from([((Kind::Pod, "a/web-0".to_owned()), 20)]));
    feed.hear(Source::LocalPods, Update::Put(object("a/web-0", 20)));
    feed.hear(Source::LocalPods, Update::Gone(object("a/web-0", 21)));
    assert!(feed.world.is_empty());
}

/// The list was made before the pod, and is read after the other watch told of it.
#[test]
fn a_late_list_does_not_bring_back_the_old_pod() {
    let mut feed = Feed::new();
    feed.list_at(90, Source::LocalPods, &[("a/web-0", 90)]);
    feed.hear(Source::OtherPods, Update::Put(object("a/web-0", 120)));
    feed.list_at(100, Source::LocalPods, &[("a/web-0", 90)]);
    feed.hear(Source::LocalPods, Update::Gone(object("a/web-0", 110)));
    assert_eq!(feed.world[&(Kind::Pod, "a/web-0".to_owned())], 120);
}

#[test]
fn what_is_told_replaces_what_is_remembered_at_once() {
    let mut feed = Feed::new();
    feed.core.expect_memory([Source::LocalPods, Source::Namespaces, Source::Policies].into());
    feed.list(Source::LocalPods, &[("a/x", 50)]);
    assert!(feed.world.is_empty(), "it could be all that will be told for a long time");
    // An ADD asks for its pod: that answer is waited for.
    feed.hear(Source::LocalPods, Update::Answer(object("a/new", 60)));
    assert_eq!(feed.world.len(), 1);
    feed.recall(&[
        (Source::LocalPods, "a/x", 5),
        (Source::LocalPods, "a/new", 6),
        (Source::LocalPods, "b/y", 7),
        (Source::Namespaces, "a", 1),
        (Source::Policies, "a/p", 8),
        (Source::Policies, "a/gone", 9),
    ]);
    let pod = |key: &str| (Kind::Pod, key.to_owned());
    assert_eq!((feed.world[&pod("a/x")], feed.world[&pod("a/new")], feed.world.len()), (5, 60, 6));
    let before = feed.world.clone();
    feed.list(Source::Namespaces, &[("a", 51)]);
    feed.hear(Source::ClusterPolicies, Update::Failed(Failure::Absent));
    feed.list(Source::Policies, &[("a/p", 52)]);
    feed.hear(Source::LocalPods, Update::Gone(object("a/new", 61)));
    assert!(feed.world == before && !feed.core.synced(), "pods elsewhere are not told yet");
    feed.list(Source::OtherPods, &[("c/z", 53)]);
    assert!(feed.core.synced());
    let mut told: Vec<_> = feed.world.keys().map(|(_, key)| key.as_str()).collect();
    told.sort_unstable();
    assert_eq!(told, ["a", "a/p", "a/x", "c/z"]);
    assert!(feed.world.values().all(|body| *body >= 50));
    // From now on there is nothing to remember.
    feed.recall(&[(Source::LocalPods, "a/late", 1)]);
    assert_eq!(feed.world.len(), 4);
}

#[test]
fn pods_that_come_and_go_while_the_memory_is_needed_leave_nothing() {
    let mut feed = Feed::new();
    feed.core.expect_memory([Source::LocalPods].into());
    feed.list(Source::LocalPods, &[]);
    for n in 0..1000 {
        let key = format!("a/{n}");
        feed.hear(Source::LocalPods, Update::Put(object(&key, 10 + 2 * n)));
        feed.hear(Source::LocalPods, Update::Gone(object(&key, 11 + 2 * n)));
    }
    assert!(feed.core.early.is_some_and(|early| early.told.is_empty()));
}

/// What happens to the objects of one source, as an API server would tell it.
#[derive(Debug, Clone)]
enum Event {
    Put(u8),
    Delete(u8),
    /// The watch expired: everything is listed again, some of it changed unseen.
    Relist(Vec<u8>),
    Fail,
}

fn event() -> impl Strategy<Value = Event> {
    prop_oneof![
        4 => (0..6u8).prop_map(Event::Put),
        2 => (0..6u8).prop_map(Event::Delete),
        1 => prop::collection::vec(0..6u8, 0..6).prop_map(Event::Relist),
        1 => Just(Event::Fail),
    ]
}

proptest! {
    #[test]
    fn the_world_is_what_the_server_has(
        events in prop::collection::vec((0..6usize, event()), 0..80),
        memory in prop::option::of((0..80usize, prop::collection::vec((0..6usize, 0..9u8), 0..12))),
    ) {
        let mut feed = Feed::new();
        if memory.is_some() {
            feed.core.expect_memory(Source::ALL.into());
        }
        let mut remembered = World::new();
        let mut server: BTreeMap<Source, BTreeMap<String, u64>> = BTreeMap::new();
        let mut version = 100;
        let mut listed = Vec::new();
        let tell = |feed: &mut Feed, server: &BTreeMap<Source, BTreeMap<String, u64>>, source| {
            let objects = server.get(&source).cloned().unwrap_or_default();
            let objects: Vec<_> = objects.iter().map(|(k, v)| (k.as_str(), *v)).collect();
            feed.list(source, &objects);
        };
        for (at, (source, event)) in events.into_iter().enumerate() {
            if let Some((when, objects)) = &memory
                && *when == at
                && feed.core.awaits_memory()
            {
                let objects: Vec<_> = objects
                    .iter()
                    .map(|(source, n)| (Source::ALL[*source], format!("{:?}-{n}", Source::ALL[*source])))
                    .collect();
                let objects: Vec<_> = objects.iter().map(|(s, key)| (*s, key.as_str(), 1)).collect();
                feed.recall(&objects);
                remembered.clone_from(&feed.world);
            }
            if feed.core.awaits_memory() {
                prop_assert_eq!(&feed.world, &remembered, "never a mixture");
            }
            let source = Source::ALL[source];
            if !feed.followed.contains(&source) {
                continue;
            }
            if !listed.contains(&source) {
                tell(&mut feed, &server, source);
                listed.push(source);
            }
            version += 1;
            // Pods of the two sources have names of their own here; the test
            // above is about those that change sides.
            let name = |n: u8| format!("{source:?}-{n}");
            let objects = server.entry(source).or_default();
            match event {
                Event::Put(n) => {
                    objects.insert(name(n), version);
                    feed.hear(source, Update::Put(object(&name(n), version)));
                }
                Event::Delete(n) => {
                    if objects.remove(&name(n)).is_some() {
                        feed.hear(source, Update::Gone(object(&name(n), version)));
                    }
                }
                Event::Relist(names) => {
                    *objects = names.iter().map(|n| (name(*n), version)).collect();
                    tell(&mut feed, &server, source);
                }
                Event::Fail => feed.hear(source, Update::Failed(Failure::Unavailable("x".into()))),
            }
        }
        // Everything that is followed is listed in the end.
        while let Some(source) = feed.followed.iter().find(|s| !listed.contains(s)).copied() {
            tell(&mut feed, &server, source);
            listed.push(source);
        }
        prop_assert!(feed.core.synced());
        let expected: World = server
            .iter()
            .flat_map(|(source, objects)| {
                objects.iter().map(|(key, version)| ((kind(*source), key.clone()), *version))
            })
            .collect();
        prop_assert_eq!(feed.world, expected);
    }
}
