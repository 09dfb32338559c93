//! Follows one collection of the API server: list in pages, then watch, and
//! resume where it stopped. Nothing is kept here but the position.

mod asked;
mod cursor;

use std::time::{Duration, Instant};

use futures_util::TryStreamExt;
use kube::core::params::{ListParams, WatchParams};
use kube::core::{ObjectList, PartialObjectMeta, Request, WatchEvent};
use serde::de::DeserializeOwned;
use tokio::sync::mpsc;
use tokio::time::timeout;

pub use asked::{Asked, Note, Outcome};
pub use cursor::Failure;

use self::cursor::{Cursor, Query};
use super::{KubeError, chain, pace};

/// For a page of a list, and for a watch to begin.
const ANSWER: Duration = Duration::from_secs(45);
/// A watch is begun anew after this, spread over half of it.
const WATCH_S: u32 = 280;
/// A server that sends bookmarks sends one a minute; one that is silent for
/// longer may be gone without a word.
const SILENCE: Duration = Duration::from_secs(150);
/// A watch that ends sooner than this without a word counts as a failure.
const TOO_SHORT: Duration = Duration::from_secs(1);

/// A collection.
#[derive(Debug, Clone)]
pub struct Collection {
    /// Path of the collection over all namespaces.
    pub path: &'static str,
    /// The same in another version of its API, for servers that have only that.
    pub other: Option<&'static str>,
    /// Last part of it.
    pub resource: &'static str,
    /// Field selector.
    pub fields: Option<String>,
    /// Too large for one answer: listed in pages, and not from the cache, which
    /// does not know pages.
    pub large: bool,
    /// Of each object its metadata will do.
    pub metadata_only: bool,
    /// Longest pause between tries while the server is away, before jitter.
    pub longest: Duration,
}

impl Collection {
    /// From now on the other version is asked for; false if there is none.
    fn turn(&mut self) -> bool {
        let Some(other) = &mut self.other else { return false };
        std::mem::swap(&mut self.path, other);
        true
    }
}

/// What was heard of a collection.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Update<T> {
    /// A list as of this version begins: what it will not name is gone.
    Begin(String),
    /// Part of the list.
    Items(Vec<T>),
    /// The list is complete, as of this version.
    End(String),
    /// Made or changed.
    Put(T),
    /// Deleted; its last state.
    Gone(T),
    /// The answer to a question about one object, past the watch.
    Answer(T),
    /// The server was heard; nothing changed up to this version, if it named one.
    Alive(Option<String>),
    /// A request failed.
    Failed(Failure),
}

/// Objects tell the version up to which a watch has come.
pub trait Versioned {
    /// `metadata.resourceVersion`.
    fn version(&self) -> &str;
}

/// Follows `collection` until nobody listens any more.
pub async fn follow<T, M>(
    api: Asked,
    mut collection: Collection,
    tell: mpsc::Sender<M>,
    wrap: impl Fn(Update<T>) -> M,
) where
    T: DeserializeOwned + Clone + Versioned + Send + 'static,
    M: Send,
{
    let mut cursor = Cursor::new(collection.longest);
    // The last answer was that the other version of the API is not served.
    let mut turned = false;
    loop {
        let result = match cursor.ask() {
            Query::List { page, any } => {
                list(&api, &collection, &mut cursor, page, any, &tell, &wrap).await
            }
            Query::Watch { from } => {
                watch(&api, &collection, &mut cursor, &from, &tell, &wrap).await
            }
            Query::Version => version(&api, &mut cursor).await,
        };
        // The position counts for both: they show the same objects.
        let absent = matches!(result, Err(Stop::Failed(Failure::Absent)));
        turned = absent && collection.turn() && !turned;
        if turned {
            continue;
        }
        match result {
            Ok(Rest::Goes) => {}
            Ok(Rest::Broke) => {
                cursor.broke();
                tokio::time::sleep(pace::back(api.crowd(), rand::random())).await;
            }
            Err(Stop::Closed) => return,
            Err(Stop::Failed(failure)) => {
                let pause = cursor.failed(&failure, api.crowd(), rand::random());
                tracing::debug!(path = collection.path, ?failure, ?pause, "API request failed");
                if tell.send(wrap(Update::Failed(failure.clone()))).await.is_err() {
                    return;
                }
                api.pause(&failure, pause).await;
            }
        }
    }
}

/// How a request's work ended.
enum Rest {
    /// As it should: the next follows at once.
    Goes,
    /// A watch ended before its time. So did those of all others, if it was the server.
    Broke,
}

/// Why a request's work ended early.
enum Stop {
    /// Nobody listens.
    Closed,
    Failed(Failure),
}

impl From<Failure> for Stop {
    fn from(failure: Failure) -> Self {
        Self::Failed(failure)
    }
}

async fn send<M>(tell: &mpsc::Sender<M>, message: M) -> Result<(), Stop> {
    tell.send(message).await.map_err(|_| Stop::Closed)
}

async fn list<T, M>(
    api: &Asked,
    collection: &Collection,
    cursor: &mut Cursor,
    page: Option<String>,
    any: bool,
    tell: &mpsc::Sender<M>,
    wrap: &impl Fn(Update<T>) -> M,
) -> Result<Rest, Stop>
where
    T: DeserializeOwned + Clone + Versioned,
{
    let first = page.is_none();
    let mut params = ListParams { continue_token: page, ..ListParams::default() };
    params.field_selector.clone_from(&collection.fields);
    if collection.large {
        params = params.limit(cursor.size());
    } else if any {
        params = params.match_any();
    }
    let request = Request::new(collection.path);
    let request = match collection.metadata_only {
        true => request.list_metadata(&params),
        false => request.list(&params),
    };
    let request = request.map_err(|e| build(&e))?;
    let start = Instant::now();
    let answer = timeout(ANSWER, api.client.request::<ObjectList<T>>(request)).await;
    api.note("list", collection.resource, answer.as_ref().ok());
    if !matches!(answer, Ok(Err(_))) {
        cursor.took(answer.is_ok().then(|| start.elapsed()));
    }
    let list = answer.map_err(|_| silent("a list"))?.map_err(|e| failure(&e))?;
    let version = list.metadata.resource_version.unwrap_or_default();
    if first {
        send(tell, wrap(Update::Begin(version.clone()))).await?;
    }
    send(tell, wrap(Update::Items(list.items))).await?;
    if cursor.page(&version, list.metadata.continue_.as_deref()) {
        send(tell, wrap(Update::End(version))).await?;
    }
    Ok(Rest::Goes)
}

/// Asks for the smallest thing that tells the newest version: a name. Versions are of the whole
/// server, and no cache may answer this.
async fn version(api: &Asked, cursor: &mut Cursor) -> Result<Rest, Stop> {
    let request = Request::new("/api/v1/namespaces").list_metadata(&ListParams::default().limit(1));
    let request = request.map_err(|e| build(&e))?;
    let answer = api.client.request::<ObjectList<PartialObjectMeta>>(request);
    let answer = timeout(ANSWER, answer).await;
    api.note("list", "namespaces", answer.as_ref().ok());
    let newest = match answer.map_err(|_| silent("a question"))?.map_err(|e| failure(&e)) {
        Ok(list) => list.metadata.resource_version,
        // Not to us; the watch says what else is wrong.
        Err(Failure::Forbidden(_) | Failure::Absent) => None,
        Err(failure) => return Err(failure.into()),
    };
    if cursor.newest(newest.as_deref()) {
        return Ok(Rest::Goes);
    }
    let why = "the API server was set back to an earlier state";
    tracing::warn!("{why}: what it has now is listed anew");
    Err(Failure::Expired(why.to_owned()).into())
}

async fn watch<T, M>(
    api: &Asked,
    collection: &Collection,
    cursor: &mut Cursor,
    from: &str,
    tell: &mpsc::Sender<M>,
    wrap: &impl Fn(Update<T>) -> M,
) -> Result<Rest, Stop>
where
    T: DeserializeOwned + Clone + Versioned + Send + 'static,
{
    let seconds = WATCH_S / 2 + rand::random_range(0..WATCH_S / 2);
    let mut params = WatchParams::default().timeout(seconds);
    params.field_selector.clone_from(&collection.fields);
    let request = Request::new(collection.path);
    let request = match collection.metadata_only {
        true => request.watch_metadata(&params, from),
        false => request.watch(&params, from),
    };
    let request = request.map_err(|e| build(&e))?;
    let (start, mut spoke, mut bookmarks) = (Instant::now(), false, false);
    let answer = timeout(ANSWER, api.client.request_events::<T>(request)).await;
    api.note("watch", collection.resource, answer.as_ref().ok());
    let stream = answer.map_err(|_| silent("a watch"))?.map_err(|e| failure(&e))?;
    let mut stream = std::pin::pin!(stream);
    send(tell, wrap(Update::Alive(None))).await?;
    let asked = Duration::from_secs(u64::from(seconds));
    let whole = asked + Duration::from_secs(10);
    let ended = || if start.elapsed() < asked { Rest::Broke } else { Rest::Goes };
    loop {
        let left = whole.saturating_sub(start.elapsed());
        let patience = if bookmarks { left.min(SILENCE) } else { left };
        let event: WatchEvent<T> = match timeout(patience, stream.try_next()).await {
            // Silence: asked again, from where it stopped.
            Err(_) => return Ok(ended()),
            Ok(Err(e)) => return Err(failure(&e).into()),
            Ok(Ok(None)) if spoke || start.elapsed() > TOO_SHORT => return Ok(ended()),
            Ok(Ok(None)) => {
                return Err(Failure::Unavailable("a watch ended at once".to_owned()).into());
            }
            Ok(Ok(Some(event))) => event,
        };
        spoke = true;
        let (version, heard) = match event {
            WatchEvent::Added(object) | WatchEvent::Modified(object) => {
                (object.version().to_owned(), Update::Put(object))
            }
            WatchEvent::Deleted(object) => (object.version().to_owned(), Update::Gone(object)),
            WatchEvent::Bookmark(mark) => {
                bookmarks = true;
                let version = mark.metadata.resource_version;
                (version.clone(), Update::Alive(Some(version)))
            }
            WatchEvent::Error(status) => {
                return Err(failure(&kube::Error::Api(status)).into());
            }
        };
        send(tell, wrap(heard)).await?;
        cursor.seen(&version);
    }
}

fn build(error: &kube::core::request::Error) -> Failure {
    Failure::Unavailable(format!("the request cannot be written: {error}"))
}

fn silent(what: &str) -> Failure {
    Failure::Unavailable(format!("no answer to {what} within {} s", ANSWER.as_secs()))
}

/// What an error of the client means for the position.
pub fn failure(error: &kube::Error) -> Failure {
    let kube::Error::Api(status) = error else {
        return Failure::Unavailable(chain(error));
    };
    let message = status.message.clone();
    // A cluster restored from an older state answers so to versions of its future.
    let ahead = message.contains("Too large resource version");
    let retry = status.details.as_ref().map_or(0, |d| d.retry_after_seconds);
    match status.code {
        410 => Failure::Expired(message),
        _ if ahead => Failure::Expired(message),
        401 => Failure::Unavailable(KubeError::Unauthorized(message).to_string()),
        403 => Failure::Forbidden(message),
        404 => Failure::Absent,
        429 => Failure::Busy(message, Duration::from_secs(u64::from(retry.clamp(1, 60)))),
        _ if retry > 0 => Failure::Busy(message, Duration::from_secs(u64::from(retry.min(60)))),
        code => Failure::Unavailable(format!("{code} {}: {message}", status.reason)),
    }
}
