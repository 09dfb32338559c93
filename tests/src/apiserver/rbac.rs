//! Enforces RBAC rules and tracks which of them were used.

use std::collections::BTreeSet;

use anyhow::{Context, Result, ensure};
use serde_json::Value;

use super::verbs::Verb;

/// The attributes of a request that RBAC authorizes.
#[derive(Debug, Clone, Copy)]
pub(super) struct Attributes<'a> {
    pub(super) verb: Verb,
    pub(super) group: &'a str,
    /// Includes `/SUBRESOURCE`, if any.
    pub(super) resource: &'a str,
    pub(super) namespace: Option<&'a str>,
    pub(super) name: Option<&'a str>,
}

#[derive(Debug, Clone)]
struct Rule {
    /// The namespace of a Role, or `None` for a ClusterRole.
    namespace: Option<String>,
    group: String,
    resource: String,
    /// `resourceNames`. Empty means all names.
    names: BTreeSet<String>,
    verb: String,
    used: bool,
}

impl Rule {
    fn allows(&self, request: &Attributes<'_>) -> bool {
        let named = || request.name.is_some_and(|name| self.names.contains(name));
        self.verb == request.verb.as_str()
            && self.group == request.group
            && self.resource == request.resource
            && (self.names.is_empty() || named())
            && self
                .namespace
                .as_deref()
                .is_none_or(|namespace| request.namespace == Some(namespace))
    }
}

/// The RBAC rules of a service account, expanded to one rule per verb and resource.
#[derive(Debug, Clone, Default)]
pub(super) struct Permissions {
    rules: Vec<Rule>,
}

fn string_list(value: &Value) -> Result<Vec<&str>> {
    let Some(list) = value.as_array() else { return Ok(Vec::new()) };
    list.iter().map(|text| text.as_str().context("expected a string")).collect()
}

impl Permissions {
    /// Collects the rules of the ClusterRoles and Roles in `objects`.
    pub(super) fn from_roles(objects: &[Value]) -> Result<Self> {
        let mut rules = Vec::new();
        for object in objects {
            let namespace = match object["kind"].as_str() {
                Some("ClusterRole") => None,
                Some("Role") => object["metadata"]["namespace"].as_str().map(str::to_owned),
                _ => continue,
            };
            for rule in object["rules"].as_array().context("a role without rules")? {
                let names = string_list(&rule["resourceNames"])?;
                for group in string_list(&rule["apiGroups"])? {
                    for resource in string_list(&rule["resources"])? {
                        for verb in string_list(&rule["verbs"])? {
                            let words = [group, resource, verb];
                            ensure!(!words.contains(&"*"), "wildcards are not supported: {rule}");
                            rules.push(Rule {
                                namespace: namespace.clone(),
                                group: group.to_owned(),
                                resource: resource.to_owned(),
                                names: names.iter().map(|name| (*name).to_owned()).collect(),
                                verb: verb.to_owned(),
                                used: false,
                            });
                        }
                    }
                }
            }
        }
        ensure!(!rules.is_empty(), "no RBAC rules found");
        Ok(Self { rules })
    }

    /// Returns true if any rule allows the request, and marks all matching rules as used.
    pub(super) fn authorize(&mut self, request: &Attributes<'_>) -> bool {
        let mut allowed = false;
        for rule in self.rules.iter_mut().filter(|rule| rule.allows(request)) {
            rule.used = true;
            allowed = true;
        }
        allowed
    }

    /// Returns the permissions that were never used, such as `get pods` or `list
    /// networkpolicies.networking.k8s.io`.
    pub(super) fn unused(&self) -> BTreeSet<String> {
        let unused = self.rules.iter().filter(|rule| !rule.used);
        unused
            .map(|rule| {
                let resource = super::catalog::qualified(&rule.resource, &rule.group);
                format!("{} {resource}", rule.verb)
            })
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_granted_permissions_are_allowed() -> Result<()> {
        let mut permissions = Permissions::from_roles(&[
            json!({"kind": "ServiceAccount"}),
            json!({"kind": "ClusterRole", "rules": [
                {"apiGroups": [""], "resources": ["nodes", "nodes/status"], "verbs": ["get"]},
                {"apiGroups": ["networking.k8s.io"], "resources": ["x"], "verbs": ["list"]},
            ]}),
            json!({"kind": "Role", "metadata": {"namespace": "a"}, "rules": [
                {"apiGroups": [""], "resources": ["secrets"], "resourceNames": ["weft"],
                 "verbs": ["get", "list", "create"]},
            ]}),
        ])?;
        let mut allow = |verb, resource, namespace, name, group| {
            permissions.authorize(&Attributes { verb, group, resource, namespace, name })
        };
        assert!(allow(Verb::Get, "nodes", None, Some("n1"), ""));
        assert!(allow(Verb::Get, "nodes/status", None, Some("n1"), ""));
        assert!(!allow(Verb::List, "nodes", None, None, ""));
        assert!(allow(Verb::List, "x", Some("any"), None, "networking.k8s.io"));
        assert!(!allow(Verb::List, "x", None, None, ""));
        assert!(allow(Verb::Get, "secrets", Some("a"), Some("weft"), ""));
        assert!(!allow(Verb::Get, "secrets", Some("a"), Some("other"), ""));
        assert!(!allow(Verb::Get, "secrets", Some("b"), Some("weft"), ""));
        // List and create requests have no object name, so `resourceNames` cannot match.
        assert!(!allow(Verb::List, "secrets", Some("a"), None, ""));
        assert!(!allow(Verb::Create, "secrets", Some("a"), None, ""));
        let unused: Vec<String> = permissions.unused().into_iter().collect();
        assert_eq!(unused, ["create secrets", "list secrets"]);
        Ok(())
    }
}
