//! An ADD whose pod is not known yet: the API server is asked for it, once.

use std::collections::HashMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use kube::core::Request;
use kube::core::params::GetParams;
use serde::de::DeserializeOwned;
use tokio::sync::{OnceCell, Semaphore};

use super::core::{Object, Source};
use super::item::Item;
use super::{Known, Shared};
use crate::engine::PodLookup;
use crate::feed::trimmed_objects::Trim;
use crate::objects::PodRef;
use futures_util::future::BoxFuture;
use weft_host::lock;
use weft_kube::watch::{Asked, Failure, Update, failure};

/// Requests at one time; more wait for their turn.
const AT_ONCE: usize = 32;
/// Before asking again a server that does not answer.
const AGAIN: Duration = Duration::from_millis(200);

/// Answers to one path that many ADDs may wait for.
type Flight = Arc<OnceCell<bool>>;
type Flights = Mutex<HashMap<String, Flight>>;

/// The question about this path that is under way, or a new one. ADDs that gave up waiting have
/// left some that are nobody's.
fn join(flights: &Flights, path: &str) -> Flight {
    let mut flights = lock(flights);
    flights.retain(|_, flight| Arc::strong_count(flight) > 1);
    Arc::clone(flights.entry(path.to_owned()).or_default())
}

/// Asks for single pods.
pub(super) struct Lookup {
    api: Asked,
    shared: Arc<Shared>,
    turns: Semaphore,
    flights: Flights,
}

impl Lookup {
    pub(super) fn new(api: Asked, shared: Arc<Shared>) -> Self {
        let (turns, flights) = (Semaphore::new(AT_ONCE), Mutex::default());
        Self { api, shared, turns, flights }
    }

    fn knows(&self, source: Source, key: &str) -> bool {
        self.shared.state().core.knows(source, key)
    }

    /// Asks for one object and tells the core; true if it is there. Whoever asks
    /// for the same meanwhile gets the same answer.
    async fn learn<T: DeserializeOwned + Trim>(
        &self,
        source: Source,
        collection: &str,
        name: &str,
        known: impl Fn(T, Arc<str>) -> Known,
    ) -> bool {
        let path = format!("{collection}/{name}");
        let flight = join(&self.flights, &path);
        let get = || async {
            let object = self.get(source, &path, collection, name).await?;
            let Item { key, version, body: Ok((read, text)) } = object else { return None };
            let object = Object { key, version, body: Some(known(read, text)) };
            self.shared.handle_messages([(source, Update::Answer(object))]);
            Some(())
        };
        let known = *flight.get_or_init(|| async { get().await.is_some() }).await;
        let mut flights = lock(&self.flights);
        if flights.get(&path).is_some_and(|other| Arc::ptr_eq(other, &flight)) {
            flights.remove(&path);
        }
        known
    }

    /// One object; `None` if there is none that can be read.
    async fn get<T: DeserializeOwned + Trim>(
        &self,
        source: Source,
        path: &str,
        collection: &str,
        name: &str,
    ) -> Option<Item<T>> {
        loop {
            let turn = self.turns.acquire().await.ok()?;
            let request = Request::new(collection).get(name, &GetParams::default()).ok()?;
            let answer = self.api.client.request::<Item<T>>(request).await;
            self.api.note("get", source.resource(), Some(&answer));
            match answer {
                Ok(Item { body: Err(why), .. }) => {
                    tracing::error!(path, "this object cannot be read: {why}");
                    return None;
                }
                Ok(item) => return Some(item),
                Err(error) => match failure(&error) {
                    Failure::Unavailable(why) | Failure::Busy(why, _) => {
                        tracing::debug!(path, "no answer: {why}");
                    }
                    other => {
                        tracing::info!(path, "not known to the API server: {other:?}");
                        return None;
                    }
                },
            }
            drop(turn);
            tokio::time::sleep(AGAIN).await;
        }
    }
}

impl PodLookup for Lookup {
    fn lookup<'a>(&'a self, pod: &'a PodRef) -> BoxFuture<'a, bool> {
        Box::pin(async move {
            let PodRef { namespace, name } = pod;
            // Names of the API are plain; anything else is no pod of it.
            let plain = |text: &str| {
                !text.is_empty()
                    && text.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'-' || b == b'.')
            };
            if !plain(namespace) || !plain(name) {
                return false;
            }
            let pods = format!("/api/v1/namespaces/{namespace}/pods");
            let space_known = self.knows(Source::Namespaces, namespace);
            let (pod, namespace) =
                tokio::join!(self.learn(Source::LocalPods, &pods, name, Known::pod), async {
                    let spaces = "/api/v1/namespaces";
                    space_known
                        || self.learn(Source::Namespaces, spaces, namespace, Known::namespace).await
                },);
            pod && namespace
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn adds_that_gave_up_leave_nothing() {
        let flights = Flights::default();
        let waits = join(&flights, "pods/a");
        for n in 0..1000 {
            drop(join(&flights, &format!("pods/{n}")));
        }
        assert!(Arc::ptr_eq(&waits, &join(&flights, "pods/a")), "one question for both");
        assert!(lock(&flights).len() <= 2);
    }
}
