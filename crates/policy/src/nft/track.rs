//! From one state's table to the next's, without looking at either as a whole.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use weft_host::collections::CollectTree;
use weft_proto::Family;

use super::elements::{keys, set_name, shape};
use super::entries::Needs;
use super::layout::{Families, Placed, chains, elements_of};
use super::model::Edit;
use crate::state::{
    Action, Chain, ChainId, Delta, Element, Peers, PolicyState, Ports, Rule, SetId, SetKind,
    Subject,
};

/// What is in the kernel, as far as a delta needs it: everything but elements.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Tracker {
    sets: BTreeMap<SetId, SetKind>,
    chains: BTreeMap<ChainId, Chain>,
    subjects: BTreeMap<IpAddr, Subject>,
}

impl Tracker {
    /// Of a state.
    pub(crate) fn of(state: &PolicyState) -> Self {
        Self {
            sets: state.sets.iter().map(|(id, (kind, _))| (id.clone(), *kind)).collect_tree(),
            chains: state.chains.clone(),
            subjects: state.subjects.clone(),
        }
    }

    /// Takes a delta in; yields what to change in the kernel.
    pub(crate) fn edit(&mut self, delta: &Delta, families: Families) -> Edit {
        let mut edit = Edit::default();
        let needs = self.needs(families);
        for (id, kind) in &delta.new_sets {
            self.sets.insert(id.clone(), *kind);
            for family in families.iter() {
                edit.new_sets.insert(set_name(*kind, family, id), shape(*kind, family));
            }
        }
        for (id, members) in &delta.add {
            self.each(id, members, families, |set, key| edit.add(set, key, String::new()));
        }
        for (id, members) in &delta.remove {
            self.each(id, members, families, |set, key| edit.remove(set, key));
        }
        for (id, chain) in &delta.new_chains {
            let kinds = |set: &SetId| self.sets.get(set).copied();
            for family in families.iter() {
                let made = chains(id, chain, family, &kinds);
                edit.new_chains.extend(made.chains);
                for (name, set) in made.sets {
                    edit.new_sets.insert(name.clone(), set.shape);
                    edit.add.insert(name, set.elements);
                }
            }
            self.chains.insert(id.clone(), chain.clone());
        }
        for (ip, subject) in &delta.subjects {
            self.subject(*ip, subject.clone(), families, &mut edit);
        }
        let now = self.needs(families);
        if needs != now {
            let (mut old, mut new): (BTreeMap<_, _>, BTreeMap<_, _>) =
                (needs.entries().collect_tree(), now.entries().collect_tree());
            old.retain(|name, _| new.remove(name).is_none());
            edit.old_chains.extend(old.into_keys());
            edit.new_chains.extend(new);
        }
        for id in &delta.old_chains {
            if let Some(chain) = self.chains.remove(id) {
                for family in families.iter() {
                    let made = chains(id, &chain, family, &|_| None);
                    edit.old_chains.extend(made.chains.into_keys());
                    edit.old_sets.extend(made.sets.into_keys());
                }
            }
        }
        for id in &delta.old_sets {
            if let Some(kind) = self.sets.remove(id) {
                edit.old_sets.extend(families.iter().map(|family| set_name(kind, family, id)));
            }
        }
        edit
    }

    fn needs(&self, families: Families) -> Needs {
        let mut subjects = self.subjects.iter().filter(|(ip, _)| families.has(Family::of(**ip)));
        Needs {
            restricted: subjects.clone().next().is_some(),
            near: subjects.any(|(_, subject)| subject.cluster_egress.is_some()),
        }
    }

    fn each<'a>(
        &self,
        id: &SetId,
        members: impl IntoIterator<Item = &'a Element>,
        families: Families,
        mut with: impl FnMut(&str, super::model::Key),
    ) {
        let Some(kind) = self.sets.get(id) else { return };
        let names: BTreeMap<Family, String> =
            families.iter().map(|family| (family, set_name(*kind, family, id))).collect_tree();
        for (family, keys) in members.into_iter().map(keys) {
            if let Some(name) = names.get(&family) {
                keys.into_iter().for_each(|key| with(name, key));
            }
        }
    }

    fn subject(&mut self, ip: IpAddr, new: Option<Subject>, families: Families, edit: &mut Edit) {
        let family = Family::of(ip);
        if !families.has(family) {
            return;
        }
        let old = self.subjects.remove(&ip);
        let elements = |of: &Option<Subject>| -> BTreeMap<_, _> {
            of.iter().flat_map(|subject| elements_of(ip, subject)).collect_tree()
        };
        let (before, after) = (elements(&old), elements(&new));
        let changed =
            |in_other: &BTreeMap<_, _>, (place, value): &Placed| in_other.get(place) != Some(value);
        for ((set, key), _) in before.clone().into_iter().filter(|one| changed(&after, one)) {
            edit.remove(&set, key);
        }
        for ((set, key), value) in after.into_iter().filter(|one| changed(&before, one)) {
            edit.add(&set, key, value);
        }
        if let Some(new) = new {
            self.subjects.insert(ip, new);
        }
    }

    /// Addresses that may lose an established connection by a delta, to be asked after it was
    /// taken in: local ones whose chains are others, and those that were moved in a set to the
    /// worse. One of them is an end of every connection that is forbidden now.
    pub(crate) fn affected(&self, delta: &Delta) -> BTreeSet<IpAddr> {
        let named = |rule: &Rule, id: &SetId| {
            matches!(&rule.peers, Peers::Set(set) if set == id)
                || matches!(&rule.ports, Ports::PerDestination(set) if set == id)
        };
        // Fewer whom a rule accepts, more whom it refuses; with Pass either. Only new chains name
        // new sets.
        let less = delta.remove.iter().map(|(id, who)| (id, who, Action::Deny));
        let more = delta.add.iter().filter(|(id, _)| !delta.new_sets.contains_key(*id));
        let more = more.map(|(id, who)| (id, who, Action::Accept));
        let mut out: BTreeSet<IpAddr> =
            delta.subjects.iter().filter(|(_, s)| s.is_some()).map(|(ip, _)| *ip).collect_tree();
        for (id, who, harmless) in less.chain(more) {
            let worse = |rule: &Rule| rule.action != harmless && named(rule, id);
            if self.chains.values().any(|c| c.admin.iter().chain(&c.main).any(worse)) {
                // Ranges are never moved: the name of their set is made of them.
                out.extend(who.iter().filter_map(Element::address));
            }
        }
        out
    }

    /// Restricted addresses.
    pub(crate) fn subjects(&self) -> &BTreeMap<IpAddr, Subject> {
        &self.subjects
    }

    /// Counts of sets and chains.
    pub(crate) fn counts(&self) -> (usize, usize) {
        (self.sets.len(), self.chains.len())
    }
}
