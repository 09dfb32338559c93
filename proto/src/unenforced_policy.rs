//! The kinds of network policy that weft does not enforce, and how the agent and `preflight` report
//! objects of those kinds.

use std::fmt;
use std::str::FromStr;

use crate::api::{Condition, Health, Reason};

/// The label with which an operator accepts that a policy has no effect.
const ACKNOWLEDGED_LABEL: &str = "weft.io/unenforced=acknowledged";
/// The label selector for the policies without that label.
pub const UNACKNOWLEDGED_SELECTOR: &str = "weft.io/unenforced!=acknowledged";
const STANDARD_GROUP: &str = "policy.networking.k8s.io";
/// Stands for the names of policies that cannot be listed. It is not a valid object name.
const UNKNOWN_NAME: &str = "?";

/// A kind of policy object.
#[derive(Debug, PartialEq, Eq)]
pub struct Kind {
    /// The kind's name in messages.
    pub name: &'static str,
    /// The API group.
    pub group: &'static str,
    /// The version in which the agent lists the objects.
    pub version: &'static str,
    /// The resource's name within the group.
    pub resource: &'static str,
}

/// All kinds that weft reports. The ClusterRole must allow listing each of them.
pub static KINDS: [Kind; 8] = [
    Kind::standard("AdminNetworkPolicy", "adminnetworkpolicies"),
    Kind::standard("BaselineAdminNetworkPolicy", "baselineadminnetworkpolicies"),
    Kind::cilium("CiliumNetworkPolicy", "ciliumnetworkpolicies"),
    Kind::cilium("CiliumClusterwideNetworkPolicy", "ciliumclusterwidenetworkpolicies"),
    Kind::calico("Calico NetworkPolicy", "networkpolicies"),
    Kind::calico("Calico GlobalNetworkPolicy", "globalnetworkpolicies"),
    Kind::antrea("Antrea NetworkPolicy", "networkpolicies"),
    Kind::antrea("Antrea ClusterNetworkPolicy", "clusternetworkpolicies"),
];

impl Kind {
    const fn standard(name: &'static str, resource: &'static str) -> Self {
        Self { name, group: STANDARD_GROUP, version: "v1alpha1", resource }
    }

    const fn cilium(name: &'static str, resource: &'static str) -> Self {
        Self { name, group: "cilium.io", version: "v2", resource }
    }

    const fn calico(name: &'static str, resource: &'static str) -> Self {
        Self { name, group: "crd.projectcalico.org", version: "v1", resource }
    }

    const fn antrea(name: &'static str, resource: &'static str) -> Self {
        Self { name, group: "crd.antrea.io", version: "v1beta1", resource }
    }

    /// Returns `RESOURCE.GROUP`, as kubectl takes it.
    pub fn qualified_resource(&self) -> String {
        format!("{}.{}", self.resource, self.group)
    }
}

/// A policy that the operator has not acknowledged. Its text form is `KIND [NAMESPACE/]NAME`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Policy {
    /// The policy's kind.
    pub kind: &'static Kind,
    /// `NAMESPACE/NAME` or `NAME`. `None` if the objects of this kind cannot be listed.
    pub name: Option<String>,
}

impl fmt::Display for Policy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.kind.name, self.name.as_deref().unwrap_or(UNKNOWN_NAME))
    }
}

impl FromStr for Policy {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let (kind, name) = text.rsplit_once(' ').unwrap_or_default();
        let kind = KINDS.iter().find(|known| known.name == kind);
        let kind = kind.ok_or_else(|| format!("`{text}` is not a kind of policy and a name"))?;
        Ok(Self { kind, name: (name != UNKNOWN_NAME).then(|| name.to_owned()) })
    }
}

/// The number of policies of each kind that `preflight` names.
pub const MAX_PREFLIGHT_NAMES: usize = 50;

/// Returns the condition that reports `policies`, if there are any. It names up to `max_names` of each
/// kind, so a caller needs to list only one more than that.
pub fn condition(policies: &[Policy], max_names: usize) -> Option<Condition> {
    let (mut named, mut found, mut unreadable) = (Vec::new(), Vec::new(), Vec::new());
    for kind in &KINDS {
        let of_kind = || policies.iter().filter(|policy| policy.kind == kind);
        let names: Vec<&str> = of_kind().filter_map(|policy| policy.name.as_deref()).collect();
        if !names.is_empty() {
            let shown = names[..names.len().min(max_names)].join(", ");
            let more = if names.len() > max_names { " and more" } else { "" };
            named.push(format!("{} {shown}{more}", kind.name));
            found.push(kind);
        } else if of_kind().next().is_some() {
            unreadable.push(kind);
        }
    }
    if found.is_empty() {
        return (!unreadable.is_empty()).then(|| unreadable_note(&unreadable));
    }
    let is_single = policies.iter().filter(|policy| policy.name.is_some()).count() == 1;
    let verb = if is_single { "is" } else { "are" };
    let message = format!("{} {verb} not enforced", named.join("; "));
    let hint = format!(
        "rewrite each as a NetworkPolicy or a ClusterNetworkPolicy (docs/cilium.md, \"Rewrite \
         policies\"), then delete it; or accept that it has no effect by giving it the label \
         {ACKNOWLEDGED_LABEL}. List them with {}",
        list_command(&[found, unreadable].concat())
    );
    Some(Condition::new(Health::Degraded, Reason::PolicyUnsupported, message, hint))
}

/// Returns a note, because the CRDs may be leftovers without any objects.
fn unreadable_note(kinds: &[&Kind]) -> Condition {
    let names: Vec<&str> = kinds.iter().map(|kind| kind.name).collect();
    let message = format!(
        "weft does not enforce these kinds of policy, and cannot check whether any exist: {}",
        names.join(", ")
    );
    let hint = format!(
        "look for them with {}. The agent needs the ClusterRole of its own version to list them",
        list_command(kinds)
    );
    Condition::new(Health::Ok, Reason::PolicyUnsupported, message, hint)
}

fn list_command(kinds: &[&Kind]) -> String {
    let resources: Vec<String> = kinds.iter().map(|kind| kind.qualified_resource()).collect();
    format!("`kubectl get {} -A -l '{UNACKNOWLEDGED_SELECTOR}'`", resources.join(","))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn report(policies: &[&str]) -> Option<Condition> {
        let parsed: Vec<Policy> = policies.iter().map(|text| text.parse().unwrap()).collect();
        assert_eq!(Vec::from_iter(parsed.iter().map(Policy::to_string)), policies);
        condition(&parsed, 2)
    }

    #[test]
    fn policies_are_named_by_kind_up_to_a_limit() {
        assert_eq!(report(&[]), None);
        let one = report(&["AdminNetworkPolicy deny-all"]).unwrap();
        assert_eq!(one.health, Health::Degraded);
        assert_eq!(one.message, "AdminNetworkPolicy deny-all is not enforced");
        let many = report(&[
            "Calico NetworkPolicy shop/db",
            "CiliumNetworkPolicy a/1",
            "CiliumNetworkPolicy a/2",
            "CiliumNetworkPolicy a/3",
        ]);
        let Condition { message, hint, .. } = many.unwrap();
        let named = "CiliumNetworkPolicy a/1, a/2 and more; Calico NetworkPolicy shop/db";
        assert_eq!(message, format!("{named} are not enforced"));
        let resources = "ciliumnetworkpolicies.cilium.io,networkpolicies.crd.projectcalico.org";
        assert!(hint.contains(&format!("`kubectl get {resources} -A")), "{hint}");
    }

    #[test]
    fn a_kind_that_cannot_be_listed_is_only_a_note() {
        let note = report(&["Antrea NetworkPolicy ?"]).unwrap();
        assert_eq!(note.health, Health::Ok);
        assert!(note.hint.contains("networkpolicies.crd.antrea.io"), "{note:?}");
        let both = report(&["Antrea NetworkPolicy ?", "CiliumNetworkPolicy a/1"]).unwrap();
        assert_eq!(both.health, Health::Degraded);
        assert!(both.hint.contains("networkpolicies.crd.antrea.io"), "{both:?}");
    }
}
