//! WATCH: streams changes of the store as newline-delimited events.

use std::sync::Arc;
use std::time::Duration;

use axum::body::{Body, Bytes};
use serde_json::Value;
use tokio::sync::watch;
use tokio::time::Instant;
use weft_lab::apiserver::query::Query;
use weft_lab::apiserver::selectors::Selector;

use super::catalog::Resource;
use super::encode;
use super::error::ApiError;
use super::request::{Representation, Target};
use super::server::{Shared, lock};
use super::store::{Event, Store, metadata};
use super::verbs::Verb;

/// Maximum duration of a watch. Real servers close watches after 30 to 60 minutes.
const MAX_WATCH_SECONDS: u64 = 3600;
/// Interval between bookmarks, the same as in real servers.
const BOOKMARK_INTERVAL: Duration = Duration::from_secs(60);

/// One open watch.
pub(super) struct Watch {
    shared: Arc<Shared>,
    filter: Filter,
    /// All events up to this revision have been processed.
    position: u64,
    pending: Vec<u8>,
    ended: bool,
    bookmarks: bool,
    deadline: Instant,
    changed: watch::Receiver<u64>,
    bookmark_signal: watch::Receiver<u64>,
    close_signal: watch::Receiver<u64>,
    _open: OpenGuard,
}

/// Counts a watch as open until this guard is dropped.
struct OpenGuard(Arc<Shared>, String);

impl OpenGuard {
    fn new(shared: &Arc<Shared>, resource: &str) -> Self {
        *lock(&shared.stats).watches.entry(resource.to_owned()).or_default() += 1;
        Self(Arc::clone(shared), resource.to_owned())
    }
}

impl Drop for OpenGuard {
    fn drop(&mut self) {
        if let Some(open) = lock(&self.0.stats).watches.get_mut(&self.1) {
            *open -= 1;
        }
    }
}

/// Selects and encodes the events of a watch. Does no I/O.
pub(super) struct Filter {
    resource: Arc<Resource>,
    qualified: String,
    namespace: String,
    name: Option<String>,
    selector: Selector,
    form: Representation,
}

impl Filter {
    fn selects(&self, object: &Value) -> bool {
        let named = self.name.as_deref().is_none_or(|name| object["metadata"]["name"] == *name);
        named && self.selector.matches(object)
    }

    /// Encodes an event if this watch should see it. An object that stops matching the selector
    /// appears as DELETED, and one that starts matching appears as ADDED.
    fn encode_event(&self, event: &Event) -> Option<Vec<u8>> {
        let within = event.key.resource == self.qualified
            && (self.namespace.is_empty() || event.key.namespace == self.namespace);
        if !within {
            return None;
        }
        let selected = |object: &&Arc<Value>| self.selects(object);
        let before = event.before.as_ref().filter(selected);
        let (kind, object) = match (before, event.after.as_ref().filter(selected)) {
            (None, None) => return None,
            (None, Some(now)) => ("ADDED", Value::clone(now)),
            (Some(_), Some(now)) => ("MODIFIED", Value::clone(now)),
            (Some(last), None) => {
                let mut last = Value::clone(last);
                metadata(&mut last)["resourceVersion"] = event.revision.to_string().into();
                ("DELETED", last)
            }
        };
        Some(encode::watch_event(kind, &encode::object(&object, self.form)))
    }

    /// Encodes all existing objects that match as ADDED events.
    fn initial_events(&self, store: &Store) -> Result<Vec<u8>, ApiError> {
        let mut lines = Vec::new();
        for (_, object) in store.list(&self.qualified, &self.namespace, store.revision())? {
            if self.selects(&object) {
                lines.extend(encode::watch_event("ADDED", &encode::object(&object, self.form)));
            }
        }
        Ok(lines)
    }
}

impl Watch {
    pub(super) fn open(
        shared: &Arc<Shared>,
        resource: &Arc<Resource>,
        target: &Target,
        query: &Query,
        form: Representation,
    ) -> Result<Self, ApiError> {
        let qualified = resource.qualified();
        let (labels, fields) = (query.text("labelSelector"), query.text("fieldSelector"));
        let filter = Filter {
            selector: Selector::parse(&qualified, labels, fields)?,
            resource: Arc::clone(resource),
            namespace: target.namespace.clone().unwrap_or_default(),
            name: target.name.clone(),
            qualified,
            form,
        };
        let (from, initial) =
            (query.number("resourceVersion")?.unwrap_or(0), query.flag("sendInitialEvents"));
        let bookmarks = query.flag("allowWatchBookmarks");
        if initial && query.text("resourceVersionMatch") != "NotOlderThan" {
            let why = "resourceVersionMatch is required with sendInitialEvents";
            return Err(ApiError::invalid("ListOptions.meta.k8s.io", "", why));
        }
        let timeout =
            query.number("timeoutSeconds")?.filter(|s| *s > 0).unwrap_or(MAX_WATCH_SECONDS);
        let changed = shared.changed.subscribe();
        let store = lock(&shared.store);
        let (mut pending, mut ended, mut position) = (Vec::new(), false, from);
        if initial || from == 0 {
            position = store.revision();
            pending = filter.initial_events(&store)?;
            if initial && bookmarks {
                pending.extend(encode::bookmark(resource, form, position, true));
            }
        } else if let Err(error) = store.check_watchable(from) {
            // The error is sent as an event in the stream, and the HTTP status is still 200.
            pending = encode::watch_event("ERROR", &error.status());
            ended = true;
        }
        drop(store);
        Ok(Self {
            _open: OpenGuard::new(shared, &filter.qualified),
            shared: Arc::clone(shared),
            filter,
            position,
            pending,
            ended,
            bookmarks,
            deadline: Instant::now() + Duration::from_secs(timeout.min(MAX_WATCH_SECONDS)),
            changed,
            bookmark_signal: shared.bookmark_signal.subscribe(),
            close_signal: shared.close_signal.subscribe(),
        })
    }

    /// Converts the watch into a streaming response body.
    pub(super) fn body(self) -> Body {
        let lines = futures_util::stream::unfold(self, |mut watch| async {
            let bytes = watch.next().await?;
            let stats = &watch.shared.stats;
            lock(stats).record_bytes(Verb::Watch, &watch.filter.qualified, bytes.len());
            Some((Ok::<_, !>(bytes), watch))
        });
        Body::from_stream(lines)
    }

    async fn next(&mut self) -> Option<Bytes> {
        loop {
            if !self.ended {
                self.queue_new_events();
            }
            if !self.pending.is_empty() {
                return Some(Bytes::from(std::mem::take(&mut self.pending)));
            }
            if self.ended {
                return None;
            }
            let next_bookmark = Instant::now() + BOOKMARK_INTERVAL;
            tokio::select! {
                _ = self.changed.changed() => {}
                _ = self.close_signal.changed() => return None,
                _ = self.bookmark_signal.changed() => self.queue_bookmark(),
                () = tokio::time::sleep_until(next_bookmark), if self.bookmarks => self.queue_bookmark(),
                () = tokio::time::sleep_until(self.deadline) => {
                    // A final bookmark lets the client resume without relisting.
                    self.queue_bookmark();
                    self.ended = true;
                }
            }
        }
    }

    fn queue_new_events(&mut self) {
        self.changed.borrow_and_update();
        let store = lock(&self.shared.store);
        for event in store.since(self.position) {
            if let Some(line) = self.filter.encode_event(event) {
                self.pending.extend(line);
            }
        }
        self.position = self.position.max(store.revision());
    }

    fn queue_bookmark(&mut self) {
        if self.bookmarks {
            self.queue_new_events();
            let Filter { resource, form, .. } = &self.filter;
            self.pending.extend(encode::bookmark(resource, *form, self.position, false));
        }
    }
}
