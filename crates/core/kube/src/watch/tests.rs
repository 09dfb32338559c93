//! Tests of complete lists and watches against a scripted server, on a virtual clock.

use std::sync::atomic::{AtomicBool, Ordering};

use axum::body::Body;
use futures_util::{StreamExt, stream};
use serde::Deserialize;
use serde_json::{Value, json};
use weft_proto::api::{Condition, Health, Reason};

use super::cursor::MAX_PAGE_BYTES;
use super::*;

#[derive(Debug, Clone, PartialEq, Deserialize)]
struct Thing<const KEEP: bool> {
    metadata: Metadata,
    spec: Option<u8>,
    status: Option<u8>,
}

#[derive(Debug, Clone, PartialEq, Deserialize)]
struct Metadata {
    name: String,
}

impl<const KEEP: bool> Watched for Thing<KEEP> {
    const KEEP_IF_UNDECODABLE: bool = KEEP;
}

fn thing(name: &str, spec: &Value, status: &Value) -> Value {
    let metadata = json!({"namespace": "apps", "name": name, "resourceVersion": "2"});
    json!({"metadata": metadata, "spec": spec, "status": status})
}

fn list(items: &[Value], next: Option<usize>) -> String {
    let next = next.map(|index| index.to_string());
    json!({"metadata": {"resourceVersion": "1", "continue": next}, "items": items}).to_string()
}

fn event(kind: &str, object: &Value) -> String {
    format!("{}\n", json!({"type": kind, "object": object}))
}

fn parameter(query: &str, name: &str) -> Option<usize> {
    query.split('&').find_map(|pair| pair.strip_prefix(name)?.strip_prefix('=')?.parse().ok())
}

struct RunningWatch<const KEEP: bool> {
    updates: mpsc::Receiver<Update<Thing<KEEP>>>,
    registry: WatchRegistry,
}

impl<const KEEP: bool> RunningWatch<KEEP> {
    /// `respond` gets the query of each request. The response to a watch stays open.
    fn start(respond: impl Fn(&str) -> String + Send + 'static) -> Self {
        let server = tower::service_fn(move |request: hyper::Request<kube::client::Body>| {
            let query = request.uri().query().unwrap_or_default();
            let rest = stream::pending().take(usize::from(query.contains("watch=true")));
            let chunks = stream::iter([Ok::<_, !>(respond(query))]).chain(rest);
            std::future::ready(Ok::<_, !>(hyper::Response::new(Body::from_stream(chunks))))
        });
        let api = ObservedClient::new(kube::Client::new(server, "default"), Arc::new(|_, _, _| {}));
        let registry = api.watches.clone();
        let collection = Collection { large: false, ..Collection::paged("/api/v1/things") };
        let (sender, updates) = mpsc::channel(1000);
        tokio::spawn(list_and_watch(api, collection, sender, |update| update));
        Self { updates, registry }
    }

    /// Returns the objects that arrive within `seconds`, with their specs, or `-` if deleted.
    async fn run_for(&mut self, seconds: u64) -> String {
        tokio::time::sleep(Duration::from_secs(seconds)).await;
        let describe = |thing: Thing<KEEP>| {
            let spec = thing.spec.map(|spec| spec.to_string());
            format!("{}{}", thing.metadata.name, spec.unwrap_or_default())
        };
        let mut changes = Vec::new();
        while let Ok(update) = self.updates.try_recv() {
            match update {
                Update::Items(things) => changes.extend(things.into_iter().map(describe)),
                Update::Put(thing) => changes.push(describe(thing)),
                Update::Deleted(thing) => changes.push(format!("-{}", thing.metadata.name)),
                _ => {}
            }
        }
        changes.join(" ")
    }

    fn conditions(&self) -> Vec<Condition> {
        self.registry.conditions(Instant::now())
    }
}

fn respond_with_undecodable_objects(query: &str) -> String {
    let (good, bad) = (json!(1), json!("text"));
    if !query.contains("watch=true") {
        return list(
            &[thing("a", &bad, &good), thing("b", &good, &good), thing("c", &good, &bad)],
            None,
        );
    }
    let events = [
        event("MODIFIED", &thing("b", &good, &bad)),
        event("MODIFIED", &thing("a", &good, &good)),
        event("DELETED", &thing("c", &bad, &bad)),
        event("ADDED", &thing("d", &good, &good)),
    ];
    events.concat()
}

#[tokio::test(start_paused = true)]
async fn an_undecodable_object_counts_as_deleted_and_is_named() {
    let mut watch = RunningWatch::<false>::start(respond_with_undecodable_objects);
    assert_eq!(watch.run_for(1).await, "b1 -b a1 -c d1");
    let [condition] = &watch.conditions()[..] else { panic!("{:?}", watch.conditions()) };
    assert_eq!((condition.health, &condition.reason), (Health::Ok, &Reason::ObjectUndecodable));
    assert!(condition.message.starts_with("cannot decode things apps/b (invalid type"));
}

#[tokio::test(start_paused = true)]
async fn an_undecodable_object_can_keep_its_identity_and_its_spec() {
    let mut watch = RunningWatch::<true>::start(respond_with_undecodable_objects);
    assert_eq!(watch.run_for(1).await, "a b1 c1 b1 a1 -c d1");
}

#[tokio::test(start_paused = true)]
async fn a_list_of_large_objects_is_read_in_smaller_pages() {
    let mut watch = RunningWatch::<false>::start(|query| {
        if query.contains("watch=true") {
            return String::new();
        }
        let names = ["a", "b", "c"];
        let first = parameter(query, "continue").unwrap_or(0);
        let end = parameter(query, "limit").map_or(3, |limit| (first + limit).min(3));
        let items = names.map(|name| thing(name, &json!(1), &json!(1)));
        let page = list(&items[first..end], (end < 3).then_some(end));
        // The first object alone exceeds the limit.
        page + &" ".repeat(if first == 0 { MAX_PAGE_BYTES as usize } else { 0 })
    });
    assert_eq!(watch.run_for(1).await, "a1 b1 c1");
}

#[tokio::test(start_paused = true)]
async fn a_watch_that_always_breaks_off_is_reported_until_it_works() {
    let is_broken = Arc::new(AtomicBool::new(true));
    let flag = is_broken.clone();
    let mut watch = RunningWatch::<false>::start(move |query| {
        match (query.contains("watch=true"), flag.load(Ordering::Relaxed)) {
            (false, _) => list(&[thing("a", &json!(1), &json!(1))], None),
            (true, true) => "<html>\n".to_owned(),
            (true, false) => String::new(),
        }
    });
    assert_eq!(watch.run_for(29).await, "a1");
    assert_eq!(watch.conditions(), []);
    assert_eq!(watch.run_for(120).await, "a1", "one new list tries to get past the error");
    let [condition] = &watch.conditions()[..] else { panic!("{:?}", watch.conditions()) };
    assert_eq!((condition.health, &condition.reason), (Health::Degraded, &Reason::WatchStalled));
    assert!(condition.message.contains("things") && condition.message.contains("expected value"));

    is_broken.store(false, Ordering::Relaxed);
    watch.run_for(30).await;
    assert_eq!(watch.conditions(), []);
}

#[tokio::test(start_paused = true)]
async fn a_list_that_always_breaks_off_is_reported() {
    let mut watch = RunningWatch::<false>::start(|_| "{\"items\": [".to_owned());
    assert_eq!(watch.run_for(60).await, "");
    assert!(watch.conditions()[0].message.contains("the list is malformed"));
}

#[tokio::test(start_paused = true)]
async fn a_list_that_never_completes_is_reported() {
    let expired = Failure::Expired("the continue token has expired".to_owned());
    let outage = Failure::Unavailable("connection refused".to_owned(), None);
    let registry = WatchRegistry::default();
    let health = registry.register("things");
    for _ in 0..8 {
        tokio::time::sleep(Duration::from_secs(5)).await;
        lock(&health).record_response(Instant::now());
        lock(&health).record_failure(&expired, Instant::now());
    }
    assert_eq!(registry.conditions(Instant::now()).len(), 1);
    lock(&health).record_failure(&outage, Instant::now());
    assert_eq!(registry.conditions(Instant::now()), [], "an outage has its own conditions");
}
