//! The object store, with resource versions and change history. Does no I/O.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use serde_json::{Value, json};

use super::error::ApiError;

/// Maximum number of events kept. Older events are compacted automatically.
const MAX_HISTORY: usize = 200_000;

/// Identity of an object: `PLURAL.GROUP`, namespace (empty for cluster scope), name.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Key {
    /// `PLURAL.GROUP`, or `PLURAL` for the core group.
    pub resource: String,
    /// Empty for cluster scope.
    pub namespace: String,
    /// Object name.
    pub name: String,
}

impl Key {
    /// Creates a key.
    pub fn new(resource: &str, namespace: &str, name: &str) -> Self {
        let (resource, namespace, name) = (resource.into(), namespace.into(), name.into());
        Self { resource, namespace, name }
    }
}

/// A change to an object, with its state before and after.
#[derive(Debug, Clone)]
pub struct Event {
    /// The resource version that this change produced.
    pub revision: u64,
    /// The object that changed.
    pub key: Key,
    /// Previous state, or `None` if the object was created.
    pub before: Option<Arc<Value>>,
    /// New state, or `None` if the object was deleted.
    pub after: Option<Arc<Value>>,
}

/// All stored objects and their history.
#[derive(Debug, Clone)]
pub struct Store {
    objects: BTreeMap<Key, Arc<Value>>,
    history: VecDeque<Event>,
    revision: u64,
    compacted: u64,
    seed: u64,
}

impl Store {
    /// Creates an empty store. Stores with different seeds generate different UIDs.
    pub fn new(seed: u64) -> Self {
        Self { objects: BTreeMap::new(), history: VecDeque::new(), revision: 1, compacted: 0, seed }
    }

    /// Returns the current resource version of the store.
    pub fn revision(&self) -> u64 {
        self.revision
    }

    /// Returns the current state of an object.
    pub fn get(&self, key: &Key) -> Option<&Arc<Value>> {
        self.objects.get(key)
    }

    /// Stores a new object and assigns its UID, resource version and creation timestamp.
    pub fn create(&mut self, key: Key, object: Value, now: &str) -> Result<Arc<Value>, ApiError> {
        if self.objects.contains_key(&key) {
            return Err(ApiError::already_exists(&key.resource, &key.name));
        }
        let revision = self.revision + 1;
        let mut object = object;
        let generation = object.get("spec").is_some();
        let meta = metadata(&mut object);
        meta["uid"] = json!(self.uid(revision));
        meta["creationTimestamp"] = json!(now);
        if generation {
            meta["generation"] = json!(1);
        }
        Ok(self.commit_write(key, object))
    }

    /// Replaces an object. If `object` has a resource version, it must be the current one. An
    /// update that changes nothing keeps the version. Removing the last finalizer from a
    /// terminating object deletes it.
    pub fn update(&mut self, key: Key, object: Value) -> Result<Arc<Value>, ApiError> {
        let Some(old) = self.objects.get(&key).map(Arc::clone) else {
            return Err(ApiError::not_found(&key.resource, &key.name));
        };
        let mut object = object;
        let meta = metadata(&mut object);
        check_preconditions(&key, &old, meta["uid"].as_str(), meta["resourceVersion"].as_str())?;
        for field in ["uid", "creationTimestamp", "deletionTimestamp", "generation"] {
            copy_field(&old["metadata"], meta, field);
        }
        copy_field(&old["metadata"], meta, "resourceVersion");
        if object == *old {
            return Ok(old);
        }
        if object.get("spec") != old.get("spec") {
            let generation = old["metadata"]["generation"].as_u64().unwrap_or(0);
            metadata(&mut object)["generation"] = json!(generation + 1);
        }
        if is_terminating(&object) && !has_finalizers(&object) {
            return Ok(self.commit_delete(key, &object));
        }
        Ok(self.commit_write(key, object))
    }

    /// Deletes an object. If it has finalizers, only sets its deletion timestamp.
    pub fn delete(
        &mut self,
        key: Key,
        uid: Option<&str>,
        version: Option<&str>,
        now: &str,
    ) -> Result<Arc<Value>, ApiError> {
        let Some(old) = self.objects.get(&key).map(Arc::clone) else {
            return Err(ApiError::not_found(&key.resource, &key.name));
        };
        check_preconditions(&key, &old, uid, version)?;
        if !has_finalizers(&old) {
            return Ok(self.commit_delete(key, &old));
        }
        self.mark_terminating(key, now)
    }

    /// Deletes an object, ignoring its finalizers.
    pub fn remove(&mut self, key: Key) -> Result<Arc<Value>, ApiError> {
        match self.objects.get(&key).map(Arc::clone) {
            Some(old) => Ok(self.commit_delete(key, &old)),
            None => Err(ApiError::not_found(&key.resource, &key.name)),
        }
    }

    /// Sets an object's deletion timestamp without deleting it.
    pub fn mark_terminating(&mut self, key: Key, now: &str) -> Result<Arc<Value>, ApiError> {
        let Some(old) = self.objects.get(&key).map(Arc::clone) else {
            return Err(ApiError::not_found(&key.resource, &key.name));
        };
        if is_terminating(&old) {
            return Ok(old);
        }
        let mut object = Value::clone(&old);
        metadata(&mut object)["deletionTimestamp"] = json!(now);
        Ok(self.commit_write(key, object))
    }

    /// Returns the keys of all objects in a namespace.
    pub fn keys_in(&self, namespace: &str) -> Vec<Key> {
        self.objects.keys().filter(|key| key.namespace == namespace).cloned().collect()
    }

    /// Returns the objects of a resource as of `revision`, sorted by namespace and name. An empty
    /// `namespace` means all namespaces.
    pub fn list(
        &self,
        resource: &str,
        namespace: &str,
        revision: u64,
    ) -> Result<Vec<(Key, Arc<Value>)>, ApiError> {
        if revision < self.compacted {
            return Err(ApiError::expired(
                "The provided continue parameter is too old to display a consistent list result. \
                 You can start a new list without the continue parameter.",
            ));
        }
        let within = |key: &Key| {
            key.resource == resource && (namespace.is_empty() || key.namespace == namespace)
        };
        let from = Key::new(resource, namespace, "");
        let mut objects: BTreeMap<_, _> = self
            .objects
            .range(from..)
            .take_while(|(key, _)| within(key))
            .map(|(key, object)| (key.clone(), Arc::clone(object)))
            .collect();
        let later = self.history.iter().rev().take_while(|event| event.revision > revision);
        for event in later.filter(|event| within(&event.key)) {
            match &event.before {
                Some(before) => objects.insert(event.key.clone(), Arc::clone(before)),
                None => objects.remove(&event.key),
            };
        }
        Ok(objects.into_iter().collect())
    }

    /// Verifies that a watch can start after `revision`.
    pub fn check_watchable(&self, revision: u64) -> Result<(), ApiError> {
        if revision < self.compacted {
            let compacted = self.compacted;
            let message = format!("too old resource version: {revision} ({compacted})");
            return Err(ApiError::expired(message));
        }
        Ok(())
    }

    /// Returns the events after `revision` for an open watch, which is not affected by compaction.
    pub fn since(&self, revision: u64) -> impl Iterator<Item = &Event> {
        let start = self.history.partition_point(|event| event.revision <= revision);
        self.history.range(start..)
    }

    /// Expires all resource versions issued so far, so that a LIST with `continue` or a new WATCH
    /// gets 410 for them. Behaves like a write to an unrelated object followed by a compaction.
    pub fn compact(&mut self) {
        self.revision += 1;
        self.compacted = self.revision;
    }

    fn uid(&self, revision: u64) -> String {
        let (seed, low) = (self.seed, self.seed & 0xfff);
        format!("{:08x}-{:04x}-4{low:03x}-8000-{revision:012x}", seed >> 32, (seed >> 12) & 0xffff)
    }

    fn commit_write(&mut self, key: Key, mut object: Value) -> Arc<Value> {
        self.revision += 1;
        let meta = metadata(&mut object);
        meta["resourceVersion"] = json!(self.revision.to_string());
        let object = Arc::new(object);
        let before = self.objects.insert(key.clone(), Arc::clone(&object));
        self.record_event(Event {
            revision: self.revision,
            key,
            before,
            after: Some(Arc::clone(&object)),
        });
        object
    }

    /// Removes an object whose last state is `object`.
    fn commit_delete(&mut self, key: Key, object: &Value) -> Arc<Value> {
        self.revision += 1;
        let mut last = object.clone();
        metadata(&mut last)["resourceVersion"] = json!(self.revision.to_string());
        let before = self.objects.remove(&key);
        self.record_event(Event { revision: self.revision, key, before, after: None });
        Arc::new(last)
    }

    fn record_event(&mut self, event: Event) {
        self.history.push_back(event);
        if self.history.len() > MAX_HISTORY
            && let Some(oldest) = self.history.pop_front()
        {
            self.compacted = oldest.revision;
        }
    }
}

/// Returns an object's `metadata`, creating it if it is missing.
pub fn metadata(object: &mut Value) -> &mut Value {
    if !object.is_object() {
        *object = json!({});
    }
    if !object["metadata"].is_object() {
        object["metadata"] = json!({});
    }
    &mut object["metadata"]
}

fn copy_field(from: &Value, to: &mut Value, field: &str) {
    match from.get(field) {
        Some(value) => to[field] = value.clone(),
        None => {
            if let Value::Object(map) = to {
                map.remove(field);
            }
        }
    }
}

fn is_terminating(object: &Value) -> bool {
    object["metadata"]["deletionTimestamp"].is_string()
}

fn has_finalizers(object: &Value) -> bool {
    object["metadata"]["finalizers"].as_array().is_some_and(|list| !list.is_empty())
}

fn check_preconditions(
    key: &Key,
    old: &Value,
    uid: Option<&str>,
    version: Option<&str>,
) -> Result<(), ApiError> {
    let conflict = |why: &str| Err(ApiError::conflict(&key.resource, &key.name, why));
    let meta = &old["metadata"];
    if let Some(uid) = uid.filter(|uid| !uid.is_empty() && meta["uid"] != **uid) {
        let found = meta["uid"].as_str().unwrap_or_default();
        return conflict(&format!(
            "Precondition failed: UID in precondition: {uid}, UID in object meta: {found}"
        ));
    }
    let stale = |version: &&str| {
        !version.is_empty() && *version != "0" && meta["resourceVersion"] != **version
    };
    match version.filter(stale) {
        Some(_) => conflict(
            "the object has been modified; please apply your changes to the latest version and \
             try again",
        ),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: &str = "2020-01-01T00:00:00Z";

    fn key(name: &str) -> Key {
        Key::new("pods", "ns", name)
    }

    fn pod(value: u64) -> Value {
        json!({"metadata": {"name": "p"}, "spec": {"value": value}})
    }

    fn version(object: &Value) -> u64 {
        object["metadata"]["resourceVersion"].as_str().unwrap().parse().unwrap()
    }

    fn names(store: &Store, revision: u64) -> Vec<String> {
        store.list("pods", "", revision).unwrap().into_iter().map(|(key, _)| key.name).collect()
    }

    #[test]
    fn versions_and_identity() {
        let mut store = Store::new(7);
        let first = store.create(key("p"), pod(1), NOW).unwrap();
        assert_eq!(first["metadata"]["creationTimestamp"], NOW);
        assert_eq!(first["metadata"]["generation"], 1);
        assert_eq!(store.create(key("p"), pod(1), NOW).unwrap_err().reason, "AlreadyExists");

        // An unconditional update with identical content is a no-op.
        let same = store.update(key("p"), pod(1)).unwrap();
        assert_eq!(version(&same), version(&first));
        let second = store.update(key("p"), pod(2)).unwrap();
        assert!(version(&second) > version(&first));
        assert_eq!(second["metadata"]["uid"], first["metadata"]["uid"]);
        assert_eq!(second["metadata"]["generation"], 2);

        // An update based on a stale version conflicts.
        let mut stale = Value::clone(&first);
        stale["spec"]["value"] = json!(3);
        assert_eq!(store.update(key("p"), stale).unwrap_err().reason, "Conflict");
        let wrong = store.delete(key("p"), Some("another"), None, NOW).unwrap_err();
        assert_eq!(wrong.reason, "Conflict");
        let gone = store.delete(key("p"), None, None, NOW).unwrap();
        assert_eq!(version(&gone), store.revision());
        assert_eq!(store.delete(key("p"), None, None, NOW).unwrap_err().reason, "NotFound");
        assert_eq!(store.update(key("p"), pod(2)).unwrap_err().reason, "NotFound");

        let recreated = store.create(key("p"), pod(1), NOW).unwrap();
        assert_ne!(recreated["metadata"]["uid"], first["metadata"]["uid"]);
        let other = Store::new(8).create(key("p"), pod(1), NOW).unwrap();
        assert_ne!(other["metadata"]["uid"], first["metadata"]["uid"]);
    }

    #[test]
    fn finalizers_delay_deletion() {
        let mut store = Store::new(7);
        let mut object = pod(1);
        object["metadata"]["finalizers"] = json!(["x/y"]);
        store.create(key("p"), object, NOW).unwrap();
        let terminating = store.delete(key("p"), None, None, NOW).unwrap();
        assert_eq!(terminating["metadata"]["deletionTimestamp"], NOW);
        assert!(store.get(&key("p")).is_some());
        let mut finalized = Value::clone(&terminating);
        finalized["metadata"]["finalizers"] = json!([]);
        store.update(key("p"), finalized).unwrap();
        assert!(store.get(&key("p")).is_none());
        let kinds: Vec<_> =
            store.since(1).map(|event| (event.before.is_some(), event.after.is_some())).collect();
        assert_eq!(kinds, [(false, true), (true, true), (true, false)]);
    }

    #[test]
    fn old_revisions_can_be_listed_until_compacted() {
        let mut store = Store::new(7);
        store.create(key("a"), pod(1), NOW).unwrap();
        store.create(Key::new("pods", "other", "z"), pod(1), NOW).unwrap();
        store.create(Key::new("nodes", "", "n"), pod(1), NOW).unwrap();
        let then = store.revision();
        store.create(key("b"), pod(1), NOW).unwrap();
        store.update(key("a"), pod(5)).unwrap();
        store.delete(Key::new("pods", "other", "z"), None, None, NOW).unwrap();
        assert_eq!(names(&store, store.revision()), ["a", "b"]);
        assert_eq!(names(&store, then), ["a", "z"]);
        let (_, old) = store.list("pods", "ns", then).unwrap().remove(0);
        assert_eq!(old["spec"]["value"], 1);
        assert!(store.check_watchable(then).is_ok());

        let latest = store.revision();
        store.compact();
        assert_eq!(store.since(then).count(), 3, "an open watch survives compaction");
        for old in [then, latest] {
            assert_eq!(store.check_watchable(old).unwrap_err().code, 410);
            assert_eq!(store.list("pods", "", old).unwrap_err().code, 410);
        }
        assert!(store.check_watchable(store.revision()).is_ok());
        assert_eq!(names(&store, store.revision()), ["a", "b"]);
    }
}
