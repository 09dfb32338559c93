//! Policies that nobody has changed, while their definition (CRD) has.
//!
//! Another version of a definition may lack a field that a policy uses: the API server then leaves it
//! out. Of a Deny rule without it everything would be denied, as the API wants it of rules that cannot
//! be understood. So an upgrade of the definition must not change what a policy means, for as long as
//! its author has not touched it: that is what `metadata.generation` tells.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use serde_json::Value;

use super::{Body, Known};
use crate::objects::{ClusterPolicy, Problem};
use weft_host::lock;

/// Policies as they were last understood, by name.
#[derive(Debug, Default)]
pub(super) struct Readings(Mutex<BTreeMap<Arc<str>, Reading>>);

#[derive(Debug, Clone)]
struct Reading {
    generation: Option<u64>,
    policy: ClusterPolicy,
    text: Arc<str>,
}

impl Reading {
    /// Nobody has written another policy, but less of it can be understood.
    fn has_lost(&self, later: &Self) -> bool {
        self.generation.is_some()
            && self.generation == later.generation
            && self.policy.id == later.policy.id
            && self.policy.problems.len() < later.policy.problems.len()
    }
}

fn generation(text: &str) -> Option<u64> {
    serde_json::from_str::<Value>(text).ok()?["metadata"]["generation"].as_u64()
}

impl Readings {
    /// Takes what an earlier life knew.
    pub(super) fn recall<'a>(&self, known: impl Iterator<Item = &'a Known>) {
        for known in known {
            if let Body::ClusterPolicy(policy) = &known.body {
                self.read(ClusterPolicy::clone(policy), Arc::clone(&known.text));
            }
        }
    }

    /// What counts of a policy that is told now.
    pub(super) fn read(&self, policy: ClusterPolicy, text: Arc<str>) -> Known {
        let later = Reading { generation: generation(&text), policy, text };
        let mut all = lock(&self.0);
        let name = &later.policy.id.name;
        let Some(kept) = all.get(name).filter(|before| before.has_lost(&later)) else {
            let known = Known::cluster_policy(later.policy.clone(), Arc::clone(&later.text));
            all.insert(Arc::clone(name), later);
            return known;
        };
        let mut policy = kept.policy.clone();
        let fields = later.policy.problems.iter().map(|problem| problem.field.as_str());
        policy.problems.push(Problem {
            policy: policy.id.clone(),
            field: fields.min().unwrap_or("spec").to_owned(),
            what: "the definition (CRD) that is installed now has no such field; the policy is \
                   enforced as it was written"
                .to_owned(),
            hint: "write the policy anew without it, or install a definition that has it: the \
                   experimental channel of the same version may"
                .to_owned(),
        });
        Known::cluster_policy(policy, Arc::clone(&kept.text))
    }

    /// The policy is gone.
    pub(super) fn forget(&self, name: &str) {
        lock(&self.0).remove(name);
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::feed::trimmed_objects::Trim;
    use crate::state::Action;

    /// By named port, as long as the definition knows such.
    fn told(generation: u64, with_names: bool) -> Value {
        let port = if with_names { json!({ "destinationNamedPort": "web" }) } else { json!({}) };
        json!({ "metadata": { "name": "guard", "uid": "u1", "generation": generation },
            "spec": { "tier": "Admin", "priority": 1, "subject": { "namespaces": {} },
                "ingress": [{ "action": "Deny", "from": [{ "namespaces": {} }], "protocols": [port] }] } })
    }

    fn read(readings: &Readings, object: &Value) -> (ClusterPolicy, Arc<str>) {
        let policy = serde_json::from_value(object.clone()).unwrap();
        let known = readings.read(policy, ClusterPolicy::trim(object).to_string().into());
        let Body::ClusterPolicy(policy) = known.body else { panic!() };
        (*policy, known.text)
    }

    #[test]
    fn an_upgrade_of_the_definition_changes_no_policy() {
        let readings = Readings::default();
        let (before, text) = read(&readings, &told(3, true));
        assert!(before.problems.is_empty() && before.ingress[0].ports.is_some());
        let (after, kept) = read(&readings, &told(3, false));
        assert_eq!((&after.ingress, &kept), (&before.ingress, &text));
        let problem = &after.problems[0];
        assert!(problem.field.starts_with("spec.ingress[0].protocols[0]"), "{problem}");
        // An agent that starts meanwhile remembers it, too.
        let again = Readings::default();
        again.recall([Known::cluster_policy(before.clone(), kept)].iter());
        assert_eq!(read(&again, &told(3, false)).0.ingress, before.ingress);
        // Who writes it so now means it so: what cannot be understood denies everything.
        let (written, _) = read(&readings, &told(4, false));
        assert_eq!((written.ingress[0].action, &written.ingress[0].ports), (Action::Deny, &None));
        // Another policy of the name.
        readings.forget("guard");
        assert_eq!(read(&readings, &told(3, false)).0.ingress[0].ports, None);
    }
}
