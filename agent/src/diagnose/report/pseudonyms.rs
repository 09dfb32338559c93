//! Replaces the names of nodes, hosts, namespaces, pods and policies, each by the same pseudonym
//! throughout one archive.
//!
//! Names in use are learned from the nodes' answers. A log also has names of what is gone, and these
//! are known by their form. In doubt a word is replaced.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{BuildHasher, RandomState};

use serde_json::Value;

/// In every cluster.
const COMMON: [&str; 3] = ["default", "kube-system", "weft"];
/// What follows one of these in a path of the API is a name.
const KINDS: [&str; 5] =
    ["namespaces", "pods", "nodes", "networkpolicies", "clusternetworkpolicies"];
/// Words with dots that are no host names.
const ENDINGS: [&str; 8] =
    [".json", ".sock", ".key", ".redb", ".conflist", ".yaml", ".k8s.io", ".forwarding"];

#[derive(Debug, Default)]
pub(crate) struct Pseudonyms {
    nodes: BTreeMap<String, String>,
    known: BTreeSet<String>,
    /// Keyed anew for each archive, so that names cannot be guessed and compared.
    hasher: RandomState,
}

impl Pseudonyms {
    /// Nodes become `node-1`, `node-2`, ….
    pub(crate) fn new(nodes: &[String]) -> Self {
        let mut own = Self::default();
        own.nodes
            .extend(nodes.iter().zip(1..).map(|(name, n)| (name.clone(), format!("node-{n}"))));
        own
    }

    /// Notes the names in a document of a node.
    pub(crate) fn learn(&mut self, document: &Value) {
        self.walk("", document);
    }

    fn walk(&mut self, key: &str, value: &Value) {
        match value {
            // Their `name` is a variable, or a kind of object.
            _ if ["values", "sources"].contains(&key) => {}
            Value::Object(map) => map.iter().for_each(|(key, value)| self.walk(key, value)),
            Value::Array(list) => list.iter().for_each(|value| self.walk(key, value)),
            Value::String(text)
                if ["name", "namespace", "pod", "targets", "server"].contains(&key) =>
            {
                let words = text.split(|c| !is_of_name(c));
                let names = words.filter(|word| has_letter(word) && !word.starts_with("http"));
                let is_address = text.contains("::") || text.starts_with('[');
                let whole = Some(text.as_str()).filter(|text| text.chars().all(is_of_name));
                let names = names
                    .chain(whole.filter(|text| has_letter(text)))
                    .chain(text.split('/').filter(|_| key == "pod"));
                self.known.extend(
                    names.filter(|name| !is_address && !name.is_empty()).map(str::to_owned),
                );
            }
            _ => {}
        }
    }

    /// Replaces names in all texts of a document, but not in its keys.
    pub(crate) fn json(&self, value: &mut Value) {
        match value {
            Value::Object(map) => map.values_mut().for_each(|value| self.json(value)),
            Value::Array(list) => list.iter_mut().for_each(|value| self.json(value)),
            Value::String(text) => *text = self.text(text),
            _ => {}
        }
    }

    /// Replaces names in a text.
    pub(crate) fn text(&self, text: &str) -> String {
        let (mut out, mut before) = (String::with_capacity(text.len()), "");
        let inside = |c| is_of_name(c) || c == '/';
        for piece in text.split_inclusive(|c| !inside(c)) {
            // The full stop of a sentence is no part of the name before it.
            let path = piece.trim_end_matches(|c| !inside(c)).trim_end_matches('.');
            let parts: Vec<&str> = path.split('/').collect();
            // `namespace/name`; not `10.32.0.0/12`, `fd00::a/64`, `53/udp` or `/status`.
            let is_pair =
                matches!(parts[..], [space, name] if has_letter(space) && has_letter(name));
            for (at, part) in parts.iter().enumerate() {
                let named = match at {
                    0 => before == "ClusterNetworkPolicy",
                    _ => KINDS.contains(&parts[at - 1]),
                };
                out.push_str(if at > 0 { "/" } else { "" });
                out.push_str(&self.word(part, is_pair || named));
            }
            out.push_str(&piece[path.len()..]);
            before = path;
        }
        out
    }

    fn word(&self, word: &str, is_name: bool) -> String {
        if let Some(node) = self.nodes.get(word) {
            return node.clone();
        }
        let hidden = is_name || self.known.contains(word) || is_host(word);
        if !hidden || word.is_empty() || COMMON.contains(&word) {
            return word.to_owned();
        }
        format!("name-{:08x}", self.hasher.hash_one(word) >> 32)
    }
}

fn is_of_name(c: char) -> bool {
    c.is_alphanumeric() || matches!(c, '-' | '.' | '_')
}

fn has_letter(word: &str) -> bool {
    word.chars().any(char::is_alphabetic)
}

fn is_host(word: &str) -> bool {
    let last = word.rsplit_once('.').map_or("", |(_, last)| last);
    last.starts_with(char::is_alphabetic)
        && !word.starts_with("spec.")
        && !ENDINGS.iter().any(|ending| word.ends_with(ending))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn pseudonyms() -> Pseudonyms {
        let mut pseudonyms = Pseudonyms::new(&["berlin".to_owned(), "berlin-2".to_owned()]);
        pseudonyms.learn(&json!({
            "leases": [{ "pod": "shop/httpd" }],
            "mesh": { "targets": ["gate:6783", "[fd00::a]:6783", "192.0.2.1"] },
            "sources": [{ "name": "pods" }],
        }));
        pseudonyms
    }

    #[test]
    fn names_go_in_whatever_form() {
        let told = pseudonyms().text(
            "berlin-2, berlin. pod=\"shop/httpd\" httpd in shop; gone/since https://api.corp.example:6443\
             /api/v1/namespaces/bank/pods/vault ClusterNetworkPolicy lockdown, gate:6783",
        );
        for name in "berlin shop httpd gone since corp bank vault lockdown gate".split(' ') {
            assert!(!told.contains(name), "{name}: {told}");
        }
        assert!(told.starts_with("node-2, node-1. pod=\"name-"), "{told}");
    }

    #[test]
    fn what_is_no_name_stays() {
        let text = "2026-02-24T11:55:03.5Z WARN 3 pods: 10.32.0.0/12 fd00::a/64 192.0.2.1:6783 53/udp \
                    → /run/weft/leases.json spec.ingress[1] weft 0.1.0 in kube-system";
        assert_eq!(pseudonyms().text(text), text);
    }

    #[test]
    fn a_name_has_one_pseudonym_in_an_archive_and_another_in_the_next() {
        let (one, mut document) = (pseudonyms(), json!({ "shop": ["shop"] }));
        one.json(&mut document);
        assert_eq!(document, json!({ "shop": [one.text("shop")] }));
        assert_ne!(one.text("shop"), pseudonyms().text("shop"));
    }
}
