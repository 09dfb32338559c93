//! What the watches say becomes changes of the world, in an order in which no
//! policy is in force before everything it speaks of is known. Pure.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Instant;

use crate::feed::problems::DENIED_S;
use weft_kube::watch::{Failure, Update};

/// A collection that is followed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) enum Source {
    /// Pods of this node.
    LocalPods,
    /// Pods of other nodes.
    OtherPods,
    /// Namespaces.
    Namespaces,
    /// Nodes.
    Nodes,
    /// NetworkPolicies.
    Policies,
    /// ClusterNetworkPolicies.
    ClusterPolicies,
}

impl Source {
    /// All, in the order in which they are shown.
    pub(super) const ALL: [Self; 6] = [
        Self::LocalPods,
        Self::OtherPods,
        Self::Namespaces,
        Self::Nodes,
        Self::Policies,
        Self::ClusterPolicies,
    ];

    /// Sources that must be complete before objects of this one count; `of_nodes`: some of them
    /// speak of Nodes.
    fn needs(self, of_nodes: bool) -> &'static [Self] {
        match self {
            Self::Policies | Self::ClusterPolicies if of_nodes => {
                &[Self::LocalPods, Self::OtherPods, Self::Namespaces, Self::Nodes]
            }
            Self::Policies | Self::ClusterPolicies => {
                &[Self::LocalPods, Self::OtherPods, Self::Namespaces]
            }
            _ => &[],
        }
    }

    /// The other source of objects of the same kind.
    fn twin(self) -> Option<Self> {
        match self {
            Self::LocalPods => Some(Self::OtherPods),
            Self::OtherPods => Some(Self::LocalPods),
            _ => None,
        }
    }

    /// One name for the sources of objects of one kind.
    pub(super) fn kind(self) -> Self {
        if self == Self::OtherPods { Self::LocalPods } else { self }
    }

    /// A cluster may do without it.
    fn optional(self) -> bool {
        self == Self::ClusterPolicies
    }
}

/// What is followed from the start: what tells whether there are policies, and
/// what makes a pod of this node known.
const FIRST: [Source; 4] =
    [Source::LocalPods, Source::Namespaces, Source::Policies, Source::ClusterPolicies];

/// What has to be known of an object itself.
pub(super) trait Speaks {
    /// A policy that speaks of Nodes. They are large, and change all the time: thousands of agents
    /// do not follow them without need.
    fn of_nodes(&self) -> bool;
}

/// An object as it arrives: who, which version, and what the world takes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Object<B> {
    /// `namespace/name`, or `name`.
    pub(super) key: Arc<str>,
    /// `metadata.resourceVersion`; pods of both sources share one sequence.
    pub(super) version: String,
    /// `None`: nothing that matters (a pod that is on no node yet).
    pub(super) body: Option<B>,
}

/// A change of the world.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Op<B> {
    /// Made or changed.
    Put(Source, Arc<str>, B),
    /// Gone.
    Remove(Source, Arc<str>),
}

/// What follows from something heard.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Step<B> {
    /// For the world, as one change.
    pub(super) ops: Vec<Op<B>>,
    /// Sources to be followed from now on.
    pub(super) start: Vec<Source>,
}

/// One source.
#[derive(Debug, Clone, Default)]
struct SourceProgress {
    followed: bool,
    complete: bool,
    /// Number of the list under way, or of the last one.
    list: u32,
    /// Version up to which all is known.
    version: u64,
    known: HashMap<Arc<str>, Seen>,
    trouble: Option<(Instant, Failure)>,
    /// Since when it is denied, and nothing else was heard.
    denied: Option<Instant>,
    /// Since when it is not served, though there were objects, and nothing else was heard.
    missed: Option<Instant>,
    /// See [`SourceState::lost`].
    lost: bool,
    /// The last answer was that it is not served; a list that is under way may say more.
    absent: bool,
    heard: Option<Instant>,
}

#[derive(Debug, Clone, Copy)]
struct Seen {
    list: u32,
    version: u64,
}

/// How a source is doing.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct SourceState {
    /// Which.
    pub(super) source: Source,
    /// Its first list is complete.
    pub(super) complete: bool,
    /// Objects known.
    pub(super) objects: usize,
    /// Resource version up to which all is known.
    pub(super) version: u64,
    /// Since when it cannot be followed, and why.
    pub(super) trouble: Option<(Instant, Failure)>,
    /// There were objects, but they are not served any more: what they said does not count.
    pub(super) lost: bool,
    /// When the server was last heard about it.
    pub(super) heard: Option<Instant>,
}

/// The feed's state.
#[derive(Debug, Clone)]
pub(super) struct Core<B> {
    progress: BTreeMap<Source, SourceProgress>,
    /// Policies that wait for what they need, by source; `None`: to be removed.
    held: BTreeMap<Source, BTreeMap<Arc<str>, Option<B>>>,
    /// Policies that speak of Nodes.
    of_nodes: BTreeSet<Id>,
    /// There is a memory: what is told waits until it is all.
    early: Option<Early<B>>,
}

/// An object, whichever source told it.
pub(super) type Id = (Source, Arc<str>);

/// Before everything was told once, with a memory of an earlier life. What is
/// told would be mixed with what is remembered, old policies with new labels:
/// so it replaces all of it at once.
#[derive(Debug, Clone)]
struct Early<B> {
    /// The objects that there are.
    told: BTreeMap<Id, (Source, B)>,
    /// Of these the world knows: remembered, and answers about single objects.
    given: BTreeSet<Id>,
    /// Of these the memory has some.
    remembered: BTreeSet<Source>,
}

impl<B: Clone + Speaks> Core<B> {
    /// Knows nothing yet; and what to follow first.
    pub(super) fn new() -> (Self, Vec<Source>) {
        let mut core = Self {
            progress: BTreeMap::new(),
            held: BTreeMap::new(),
            of_nodes: BTreeSet::new(),
            early: None,
        };
        let start = core.follow(&FIRST);
        (core, start)
    }

    /// There is a memory, with objects of these sources, that may be needed. Before anything is
    /// heard.
    pub(super) fn expect_memory(&mut self, remembered: BTreeSet<Source>) {
        self.early = Some(Early { told: BTreeMap::new(), given: BTreeSet::new(), remembered });
    }

    /// The server has never told everything, and there is a memory.
    pub(super) fn awaits_memory(&self) -> bool {
        self.early.is_some()
    }

    /// Takes the memory in, for as long as the server has not told everything.
    /// Of what was asked one by one, the answers are newer.
    pub(super) fn recall(&mut self, memory: Vec<(Id, B)>) -> Vec<Op<B>> {
        let Some(early) = &mut self.early else { return Vec::new() };
        let mut ops = Vec::with_capacity(memory.len());
        for ((source, key), body) in memory {
            if early.given.insert((source.kind(), Arc::clone(&key))) {
                ops.push(Op::Put(source, key, body));
            }
        }
        ops
    }

    fn follow(&mut self, sources: &[Source]) -> Vec<Source> {
        let mut new = Vec::new();
        for source in sources {
            let progress = self.progress.entry(*source).or_default();
            if !progress.followed {
                progress.followed = true;
                new.push(*source);
            }
        }
        new
    }

    /// It is asked for what it has.
    pub(super) fn follows(&self, source: Source) -> bool {
        self.progress.get(&source).is_some_and(|progress| progress.followed)
    }

    fn complete(&self, source: Source) -> bool {
        self.progress.get(&source).is_some_and(|progress| progress.complete)
    }

    /// What must be complete before objects of this source count.
    fn needs(&self, source: Source) -> &'static [Source] {
        source.needs(self.of_nodes.iter().any(|(of, _)| *of == source))
    }

    /// All is known that objects of this source speak of. If one has to wait, the others wait with
    /// it: an older policy must not go before the new one that replaces it is in force.
    fn ready(&self, source: Source) -> bool {
        self.needs(source).iter().all(|need| self.complete(*need))
    }

    /// Every object that can matter is known and given to the world.
    pub(super) fn synced(&self) -> bool {
        self.is_synced() && self.held.is_empty() && self.early.is_none()
    }

    /// What is followed from the start is complete, and what its policies need.
    fn is_synced(&self) -> bool {
        let ready = |source: Source| !self.has_any(source) || self.ready(source);
        FIRST.into_iter().all(|source| self.complete(source)) && FIRST.into_iter().all(ready)
    }

    /// Objects are known from this source.
    fn has_any(&self, source: Source) -> bool {
        self.progress.get(&source).is_some_and(|progress| !progress.known.is_empty())
    }

    /// An object is known from this source.
    pub(super) fn knows(&self, source: Source, key: &str) -> bool {
        self.progress.get(&source).is_some_and(|progress| progress.known.contains_key(key))
    }

    /// The server does not have this source, by its last word.
    pub(super) fn is_absent(&self, source: Source) -> bool {
        self.progress.get(&source).is_some_and(|progress| progress.absent)
    }

    /// How the followed sources are doing.
    pub(super) fn sources(&self) -> Vec<SourceState> {
        let shown = |source: &Source| {
            let progress = self.progress.get(source)?;
            Some(SourceState {
                source: *source,
                complete: progress.complete,
                objects: progress.known.len(),
                version: progress.version,
                trouble: progress.trouble.clone(),
                lost: progress.lost,
                heard: progress.heard,
            })
        };
        Source::ALL.iter().filter_map(shown).collect()
    }

    /// Takes in what a watch said.
    pub(super) fn handle_update(
        &mut self,
        source: Source,
        heard: Update<Object<B>>,
        now: Instant,
    ) -> Step<B> {
        let mut ops = Vec::new();
        let progress = self.progress.entry(source).or_default();
        match &heard {
            Update::Failed(_) | Update::Answer(_) => {}
            _ => {
                progress.heard = Some(now);
                (progress.trouble, progress.denied, progress.missed) = (None, None, None);
                progress.lost = false;
                // Only a whole list tells what there is.
                progress.absent &= matches!(heard, Update::Begin(_) | Update::Items(_));
            }
        }
        let upto = match &heard {
            Update::End(version) | Update::Alive(Some(version)) => Some(version),
            Update::Put(object) | Update::Gone(object) => Some(&object.version),
            _ => None,
        };
        progress.version = upto.and_then(|v| v.parse().ok()).unwrap_or(progress.version);
        match heard {
            Update::Begin(version) => {
                progress.list = progress.list.wrapping_add(1);
                self.compare(source, number(&version));
            }
            Update::Items(items) => {
                for object in items {
                    self.put(source, object, &mut ops);
                }
            }
            Update::Put(object) => self.put(source, object, &mut ops),
            Update::Answer(object) => {
                self.put(source, object.clone(), &mut ops);
                self.answer(source, object.key, &mut ops);
            }
            Update::Gone(object) => {
                self.gone(source, &object.key, number(&object.version), &mut ops);
            }
            Update::End(_) => {
                progress.complete = true;
                let list = progress.list;
                self.forget(source, |seen| seen.list != list, &mut ops);
            }
            Update::Alive(_) => {}
            Update::Failed(failure) => self.failed(source, failure, now, &mut ops),
        }
        let start = self.start();
        self.release(&mut ops);
        if self.is_synced()
            && let Some(early) = self.early.take()
        {
            replace(early, &mut ops);
        }
        Step { ops, start }
    }

    /// A list that is older than what its watch said: the server was restored from a backup, and
    /// its versions are counted anew from there. What it says now is true, whatever its version.
    /// The other source may be ahead of a list at any time.
    fn compare(&mut self, source: Source, version: u64) {
        if self.progress.get(&source).is_none_or(|progress| progress.version <= version) {
            return;
        }
        for source in [source].into_iter().chain(source.twin()) {
            if let Some(progress) = self.progress.get_mut(&source).filter(|s| s.version > version) {
                progress.known.values_mut().for_each(|seen| seen.version = 0);
            }
        }
    }

    /// An answer is waited for: it goes past everything else.
    fn answer(&mut self, source: Source, key: Arc<str>, ops: &mut Vec<Op<B>>) {
        let Some(early) = &mut self.early else { return };
        let id = (source.kind(), key);
        if let Some((source, body)) = early.told.get(&id) {
            ops.push(Op::Put(*source, Arc::clone(&id.1), body.clone()));
            early.given.insert(id);
        }
    }

    fn put(&mut self, source: Source, object: Object<B>, ops: &mut Vec<Op<B>>) {
        let version = number(&object.version);
        let Some(body) = object.body else {
            return self.gone(source, &object.key, version, ops);
        };
        let newer = source
            .twin()
            .and_then(|twin| self.progress.get(&twin)?.known.get(&object.key))
            .is_some_and(|other| other.version > version && version != u64::MAX);
        let progress = self.progress.entry(source).or_default();
        // A watch never goes back; an answer to a single question may be older.
        let list = progress.list;
        if let Some(seen) = progress.known.get_mut(&object.key)
            && seen.version > version
        {
            seen.list = list;
            return;
        }
        progress.known.insert(Arc::clone(&object.key), Seen { list: progress.list, version });
        // A pod that was made again elsewhere under its name: the old one's last
        // words come by the other watch, in any order.
        if !newer {
            self.emit(source, object.key, Some(body), ops);
        }
    }

    /// It was gone at this version. An ADD may have asked since then for a pod that was made again
    /// under its name: that one stays.
    fn gone(&mut self, source: Source, key: &Arc<str>, version: u64, ops: &mut Vec<Op<B>>) {
        let progress = self.progress.entry(source).or_default();
        if progress.known.get(key).is_none_or(|seen| seen.version > version) {
            return;
        }
        progress.known.remove(key);
        let elsewhere = source
            .twin()
            .and_then(|twin| self.progress.get(&twin))
            .is_some_and(|twin| twin.known.contains_key(key));
        if !elsewhere {
            self.emit(source, Arc::clone(key), None, ops);
        }
    }

    fn forget(&mut self, source: Source, which: impl Fn(&Seen) -> bool, ops: &mut Vec<Op<B>>) {
        let Some(progress) = self.progress.get(&source) else { return };
        let mut keys: Vec<_> = progress
            .known
            .iter()
            .filter(|(_, seen)| which(seen))
            .map(|(key, _)| Arc::clone(key))
            .collect();
        keys.sort();
        for key in keys {
            self.gone(source, &key, u64::MAX, ops);
        }
    }

    fn emit(&mut self, source: Source, key: Arc<str>, body: Option<B>, ops: &mut Vec<Op<B>>) {
        let id = (source, Arc::clone(&key));
        if body.as_ref().is_some_and(Speaks::of_nodes) {
            self.of_nodes.insert(id);
        } else {
            self.of_nodes.remove(&id);
        }
        if let Some(early) = &mut self.early {
            let id = (source.kind(), key);
            match body {
                Some(body) => drop(early.told.insert(id, (source, body))),
                None => drop(early.told.remove(&id)),
            }
        } else if source.needs(false).is_empty() {
            ops.push(op(source, key, body));
        } else {
            self.held.entry(source).or_default().insert(key, body);
        }
    }

    fn failed(&mut self, source: Source, failure: Failure, now: Instant, ops: &mut Vec<Op<B>>) {
        let absent = source.optional() && failure == Failure::Absent;
        let denied = source.optional() && matches!(failure, Failure::Forbidden(_));
        let remembered = self.early.as_ref().is_some_and(|e| e.remembered.contains(&source));
        let any = remembered || self.has_any(source);
        let progress = self.progress.entry(source).or_default();
        let missed = absent && (any || progress.missed.is_some() || progress.lost);
        progress.absent = absent;
        progress.denied = denied.then(|| progress.denied.unwrap_or(now));
        progress.missed = missed.then(|| progress.missed.unwrap_or(now));
        let lasts = |since: Option<Instant>| {
            since.is_some_and(|since| now.saturating_duration_since(since).as_secs() >= DENIED_S)
        };
        // Where it is not served there is nothing to know; where it may not be read, the rest is
        // not kept waiting for it. But a server that has just started denies everything, and a
        // proxy before it knows nothing: that does not mean that there are no such policies.
        let (nothing, lost) = (absent && !missed, lasts(progress.missed));
        progress.complete |= nothing || lost || lasts(progress.denied);
        if nothing {
            progress.trouble = None;
            progress.heard = Some(now);
        } else if !matches!(failure, Failure::Expired(_)) {
            // For as long as it was not served, the server was there.
            let goes_on = |(_, before): &&(Instant, Failure)| {
                !progress.lost || (*before == Failure::Absent) == absent
            };
            let since = progress.trouble.as_ref().filter(goes_on).map_or(now, |(since, _)| *since);
            progress.trouble = Some((since, failure));
        }
        progress.lost |= lost;
        if lost {
            self.forget(source, |_| true, ops);
        }
    }

    /// Sources that are needed now.
    fn start(&mut self) -> Vec<Source> {
        let wanted: Vec<_> = [Source::Policies, Source::ClusterPolicies]
            .into_iter()
            .filter(|source| self.has_any(*source))
            .flat_map(|source| self.needs(source))
            .copied()
            .collect();
        self.follow(&wanted)
    }

    /// Lets go what has all it needs.
    fn release(&mut self, ops: &mut Vec<Op<B>>) {
        for source in [Source::Policies, Source::ClusterPolicies] {
            if self.ready(source) {
                let held = self.held.remove(&source).unwrap_or_default();
                ops.extend(held.into_iter().map(|(key, body)| op(source, key, body)));
            }
        }
    }
}

/// What was told instead of what was remembered.
fn replace<B>(early: Early<B>, ops: &mut Vec<Op<B>>) {
    let gone = early.given.iter().filter(|id| !early.told.contains_key(*id));
    ops.extend(gone.map(|(source, key)| Op::Remove(*source, Arc::clone(key))));
    // Peers before policies, as everywhere: the order of the sources.
    ops.extend(early.told.into_iter().map(|((_, key), (source, body))| Op::Put(source, key, body)));
}

/// Versions of one kind are numbers that grow; one that is none is taken as new.
fn number(version: &str) -> u64 {
    version.parse().unwrap_or(u64::MAX)
}

fn op<B>(source: Source, key: Arc<str>, body: Option<B>) -> Op<B> {
    match body {
        Some(body) => Op::Put(source, key, body),
        None => Op::Remove(source, key),
    }
}

#[cfg(test)]
#[path = "core_tests.rs"]
mod tests;
