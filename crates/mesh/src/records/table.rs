//! Node records: a bounded last-writer-wins map. Pure.
//!
//! Records are passed on by others, who could change them. What a node says of itself
//! over its own connection stands against all hearsay while that connection lasts.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use weft_proto::id::NodeId;
use weft_proto::wire::v1::{MemberState, NodeRecord};

use super::digest::{self, LEAVES};
use crate::membership::member_table::MemberTable;
use weft_host::merge_join::merge_join;

/// Most records kept.
pub(crate) const MAX_RECORDS: usize = 10_000;
/// Most tombstones kept.
const MAX_TOMBSTONES: usize = 10_000;
/// Most records in one answer; at about 100 bytes each far below its limit.
const MAX_BATCH: usize = 4_000;
/// Stamps from here on are of no clock and no counter: nothing could overtake them.
const NO_STAMP: u64 = 1 << 53;
/// A removed node is let back in when its life began this much after the one removed.
const RETURN_AFTER_MS: u64 = 600_000;

/// What became of an offered record.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Offer {
    /// Newer than what was here: tell others.
    Fresh,
    /// Known, or older than what is here.
    Old,
    /// Somebody else claims to know this node better than it does itself: a
    /// former life with a clock that ran ahead. The own record must overtake it.
    Overtaken,
    /// Makes no sense, or is of a removed node.
    Refused(&'static str),
}

/// All records known here.
#[derive(Debug)]
pub struct Records {
    me: NodeId,
    /// Shared until it changes: see [`Records::known_to`].
    records: Arc<BTreeMap<NodeId, Arc<NodeRecord>>>,
    /// What membership says, for comparing it with others.
    member_states: MemberTable,
    /// How many of these are alive.
    pub alive: u32,
    /// Counts changes.
    generation: u64,
    /// The sums of all that is known, once asked for.
    sums: Option<Box<[u64; LEAVES]>>,
    /// Incarnations up to this one are refused; and the generation in which that began.
    tombstones: BTreeMap<NodeId, (u64, u64)>,
    /// Whose record is what it said itself, over its present connection.
    first_hand: BTreeSet<NodeId>,
}

pub(crate) fn stamp(record: &NodeRecord) -> (u64, u64) {
    (record.incarnation, record.version)
}

/// Checks what can be checked of a record without asking anybody.
fn validate(record: &NodeRecord) -> Result<(), &'static str> {
    let text = |text: &str, longest| text.len() <= longest && !text.contains(char::is_control);
    if record.name.is_empty() || !text(&record.name, 253) {
        return Err("name");
    }
    if !text(&record.software, 64) {
        return Err("software version");
    }
    if record.underlay.len() > 8 || record.overlay.len() > 8 {
        return Err("too many addresses");
    }
    if record.underlay.iter().any(|ip| ip.is_unspecified() || ip.is_multicast()) {
        return Err("underlay address");
    }
    if record.mesh_port == 0 {
        return Err("port 0");
    }
    if record.incarnation >= NO_STAMP || record.version >= NO_STAMP {
        return Err("stamp");
    }
    Ok(())
}

/// What is in only one of two lists, or differs; both are in the order of the nodes.
fn differing<'a>(
    a: &'a [MemberState],
    b: &'a [MemberState],
) -> impl Iterator<Item = &'a MemberState> {
    let (mut a, mut b) = (a, b);
    std::iter::from_fn(move || {
        loop {
            let (from, first) = match (a.first(), b.first()) {
                (Some(x), Some(y)) if x == y => {
                    (a, b) = (&a[1..], &b[1..]);
                    continue;
                }
                (Some(x), Some(y)) if x.node > y.node => (&mut b, y),
                (Some(x), _) => (&mut a, x),
                (None, Some(y)) => (&mut b, y),
                (None, None) => return None,
            };
            *from = &from[1..];
            return Some(first);
        }
    })
}

impl Records {
    /// Just this node.
    pub fn new(own: NodeRecord) -> Self {
        Self::of(own.node, Arc::new(BTreeMap::from([(own.node, Arc::new(own))])))
    }

    /// The same records as another node has them. Thousands of nodes in one process share one list.
    pub fn known_to(&self, me: NodeId) -> Self {
        Self::of(me, Arc::clone(&self.records))
    }

    fn of(me: NodeId, records: Arc<BTreeMap<NodeId, Arc<NodeRecord>>>) -> Self {
        Self {
            me,
            records,
            member_states: MemberTable::default(),
            alive: 0,
            generation: 0,
            sums: None,
            tombstones: BTreeMap::new(),
            first_hand: BTreeSet::new(),
        }
    }

    /// This node's record.
    pub fn own(&self) -> Option<&NodeRecord> {
        self.get(self.me)
    }

    /// One record.
    pub fn get(&self, node: NodeId) -> Option<&NodeRecord> {
        self.records.get(&node).map(Arc::as_ref)
    }

    /// One record, to be shared.
    pub fn shared(&self, node: NodeId) -> Option<&Arc<NodeRecord>> {
        self.records.get(&node)
    }

    /// All records.
    pub fn iter(&self) -> impl Iterator<Item = &Arc<NodeRecord>> {
        self.records.values()
    }

    /// Of whom there are records, in order.
    pub fn nodes(&self) -> impl Iterator<Item = NodeId> {
        self.records.keys().copied()
    }

    /// Another number whenever something may have changed.
    pub fn generation(&self) -> u64 {
        self.generation
    }

    /// Takes what is known of a node out of the sums before it changes, and puts it in again
    /// after it.
    fn weigh(&mut self, node: NodeId) {
        let Some(sums) = &mut self.sums else { return };
        let Some(record) = self.records.get(&node) else { return };
        let (incarnation, version) = stamp(record);
        sums[digest::leaf(node, LEAVES)] ^= digest::of_record(node, incarnation, version)
            ^ self.member_states.of(node).map_or(0, digest::of_member_state);
    }

    /// What membership says now.
    pub fn stand(&mut self, member_states: MemberTable) {
        self.alive = u32::try_from(member_states.iter().filter(|s| !s.down).count()).unwrap_or(0);
        let before = std::mem::replace(&mut self.member_states, member_states);
        self.generation += 1;
        let Some(sums) = &mut self.sums else { return };
        let known = |s: &MemberState| self.records.contains_key(&s.node);
        for member_state in differing(&before, &self.member_states).filter(|s| known(s)) {
            sums[digest::leaf(member_state.node, LEAVES)] ^= digest::of_member_state(member_state);
        }
    }

    /// What membership says of a node.
    pub(crate) fn member_state(&self, node: NodeId) -> Option<&MemberState> {
        self.member_states.of(node)
    }

    /// Of these, one for each node that has a record here, or whose record is `coming` (in order).
    /// Anybody can name nodes that never were.
    pub fn of_known(
        &self,
        mut member_states: Vec<MemberState>,
        coming: &[NodeId],
    ) -> Vec<MemberState> {
        let is_coming = |node: &NodeId| coming.binary_search(node).is_ok();
        member_states.retain(|s| self.records.contains_key(&s.node) || is_coming(&s.node));
        member_states.sort_unstable_by_key(|s| s.node);
        member_states.dedup_by_key(|s| s.node);
        member_states
    }

    /// The sums of all records, and of what membership says of their nodes.
    pub(crate) fn sums(&mut self) -> &[u64; LEAVES] {
        let (records, member_states) = (&self.records, &self.member_states);
        self.sums.get_or_insert_with(|| {
            let mut sums = Box::new([0; LEAVES]);
            for (node, record) in records.iter() {
                sums[digest::leaf(*node, LEAVES)] ^=
                    digest::of_record(*node, record.incarnation, record.version);
            }
            for member_state in member_states.iter().filter(|s| records.contains_key(&s.node)) {
                sums[digest::leaf(member_state.node, LEAVES)] ^=
                    digest::of_member_state(member_state);
            }
            sums
        })
    }

    /// How many.
    #[allow(clippy::len_without_is_empty, reason = "the own record is always there")]
    pub fn len(&self) -> usize {
        self.records.len()
    }

    /// Changes the own record; true if it differs now. Who it is cannot be changed.
    pub fn update(&mut self, change: impl FnOnce(&mut NodeRecord)) -> bool {
        let records = Arc::make_mut(&mut self.records);
        let Some(own) = records.get_mut(&self.me).map(Arc::make_mut) else { return false };
        let before = own.clone();
        change(own);
        (own.node, own.incarnation, own.version) =
            (before.node, before.incarnation, before.version);
        if validate(own).is_err() {
            *own = before;
            return false;
        }
        if *own == before {
            return false;
        }
        own.version += 1;
        let (incarnation, version) = stamp(own);
        self.generation += 1;
        if let Some(sums) = &mut self.sums {
            sums[digest::leaf(self.me, LEAVES)] ^=
                digest::of_record(self.me, incarnation, version - 1)
                    ^ digest::of_record(self.me, incarnation, version);
        }
        true
    }

    /// Takes a record in if it is valid and newer.
    pub fn offer(&mut self, record: impl Into<Arc<NodeRecord>>) -> Offer {
        let record = record.into();
        let node = record.node;
        if self.records.get(&node).is_some_and(|mine| stamp(mine) >= stamp(&record)) {
            return Offer::Old;
        }
        self.weigh(node);
        let offer = self.judge(record);
        self.weigh(node);
        if matches!(offer, Offer::Fresh | Offer::Overtaken) {
            self.generation += 1;
        }
        offer
    }

    /// What becomes of a record that is newer than what is here.
    fn judge(&mut self, record: Arc<NodeRecord>) -> Offer {
        if let Err(why) = validate(&record) {
            return Offer::Refused(why);
        }
        if self.limit(record.node).is_some_and(|limit| record.incarnation <= limit) {
            return Offer::Refused("removed node");
        }
        let full = self.records.len() >= MAX_RECORDS;
        let records = Arc::make_mut(&mut self.records);
        match records.get_mut(&record.node) {
            Some(_) if record.node == self.me && record.incarnation + 1 >= NO_STAMP => {
                Offer::Refused("a life of this node that no clock can have begun")
            }
            Some(mine) if record.node == self.me => {
                let mine = Arc::make_mut(mine);
                mine.incarnation = record.incarnation + 1;
                mine.version += 1;
                Offer::Overtaken
            }
            Some(mine) => {
                *mine = record;
                Offer::Fresh
            }
            None if full => Offer::Refused("too many nodes"),
            None => {
                self.tombstones.remove(&record.node);
                records.insert(record.node, record);
                Offer::Fresh
            }
        }
    }

    /// Takes in what a node says of itself. The first time on a connection it stands
    /// even against a later stamp: that was hearsay, or of another life.
    pub(crate) fn told_by_itself(&mut self, record: impl Into<Arc<NodeRecord>>) -> Offer {
        let record = record.into();
        let node = record.node;
        if node == self.me {
            return Offer::Refused("somebody else speaks as this node");
        }
        // Taken for dead and forgotten, not removed: it speaks, so it lives.
        if self.limit(node) == Some(record.incarnation) {
            self.tombstones.remove(&node);
        }
        let known = self.records.get(&node).filter(|_| !self.first_hand.contains(&node)).cloned();
        let doubted = known.as_ref().is_some_and(|known| stamp(known) > stamp(&record));
        if doubted {
            self.take_out(node);
        }
        let offer = self.offer(record);
        match (offer, known) {
            (Offer::Refused(_), Some(known)) if doubted => {
                Arc::make_mut(&mut self.records).insert(node, known);
                self.weigh(node);
            }
            (Offer::Refused(_), _) => {}
            _ => drop(self.first_hand.insert(node)),
        }
        offer
    }

    /// A connection to the node begins: what it says of itself then stands, whatever is
    /// known.
    pub fn connected(&mut self, node: NodeId) {
        self.first_hand.remove(&node);
    }

    /// True if others say something newer of a known node. While it is connected, it is
    /// asked instead: if what is known is the truth it has nothing to add, if not it
    /// says so.
    pub(crate) fn is_hearsay(&self, record: &NodeRecord) -> bool {
        self.records.get(&record.node).is_some_and(|known| stamp(known) < stamp(record))
    }

    /// Forgets an evicted node; its record is refused until a life that began
    /// clearly later, or [`Records::unremove`].
    pub fn remove(&mut self, node: NodeId, now_ms: u64) {
        if node == self.me {
            return;
        }
        self.generation += 1;
        // It may be forgotten already.
        let forgotten = self.limit(node).map_or(now_ms, |limit| now_ms.min(limit));
        let incarnation = self.take_out(node).map_or(forgotten, |r| r.incarnation);
        self.bury(node, incarnation.saturating_add(RETURN_AFTER_MS));
    }

    /// Forgets a dead node. Any new life of it is welcome, and this one if it speaks itself.
    pub fn expire(&mut self, node: NodeId) {
        if node == self.me {
            return;
        }
        if let Some(record) = self.take_out(node) {
            self.generation += 1;
            self.bury(node, record.incarnation);
        }
    }

    fn take_out(&mut self, node: NodeId) -> Option<Arc<NodeRecord>> {
        self.weigh(node);
        Arc::make_mut(&mut self.records).remove(&node)
    }

    /// Up to which incarnation a node's records are refused.
    fn limit(&self, node: NodeId) -> Option<u64> {
        self.tombstones.get(&node).map(|(limit, _)| *limit)
    }

    fn bury(&mut self, node: NodeId, limit: u64) {
        self.first_hand.remove(&node);
        if self.tombstones.len() >= MAX_TOMBSTONES {
            // Of who went last, others still have the record. Taken back from them, and passed on,
            // it would go round for ever.
            let first = self.tombstones.iter().min_by_key(|(_, (_, since))| *since);
            let first = first.map(|(node, _)| *node);
            first.map(|node| self.tombstones.remove(&node));
        }
        self.tombstones.insert(node, (limit, self.generation));
    }

    /// Lets a removed node back in.
    pub fn unremove(&mut self, node: NodeId) {
        self.tombstones.remove(&node);
    }

    /// True if records of this life of the node are refused.
    pub(crate) fn removed(&self, node: NodeId) -> bool {
        self.tombstones.contains_key(&node) && !self.records.contains_key(&node)
    }

    /// Those of `nodes` of which that is true.
    pub fn removed_of(&self, nodes: impl IntoIterator<Item = NodeId>) -> Vec<NodeId> {
        nodes.into_iter().filter(|node| self.removed(*node)).collect()
    }

    /// Compares some of the records, `here`, with what the other has of them (node, incarnation,
    /// version). Returns records that the other lacks, and nodes of which it has newer ones. `here`
    /// is in the order of the nodes.
    pub fn compare<'a>(
        &self,
        here: impl Iterator<Item = &'a Arc<NodeRecord>>,
        theirs: &[(NodeId, u64, u64)],
    ) -> (Vec<Arc<NodeRecord>>, Vec<NodeId>) {
        let theirs = theirs.iter().take(2 * MAX_RECORDS);
        let mut theirs: Vec<_> = theirs.map(|(n, i, v)| (*n, (*i, *v))).collect();
        theirs.sort_by_key(|(node, _)| *node);
        let (mut newer, mut wanted) = (Vec::new(), Vec::new());
        for (node, mine, other) in merge_join(here.map(|r| (r.node, r)), theirs) {
            if let Some(mine) = mine {
                // Who believes something else of us is told by ourselves.
                let tells = |other: (u64, u64)| {
                    if node == self.me { other != stamp(mine) } else { other < stamp(mine) }
                };
                if other.is_none_or(tells) && newer.len() < MAX_BATCH {
                    newer.push(Arc::clone(mine));
                }
            }
            if let Some(other) = other {
                let known = mine.or_else(|| self.records.get(&node)).map(|r| stamp(r));
                let refused = self.limit(node).is_some_and(|limit| other.0 <= limit);
                if known.is_none_or(|known| known < other) && !refused && wanted.len() < MAX_BATCH {
                    wanted.push(node);
                }
            }
        }
        (newer, wanted)
    }
}

#[cfg(test)]
mod tests;
