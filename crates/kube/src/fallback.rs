//! Ways to the API server, when its address leads nowhere.
//!
//! The address that pods are given is a service's: it needs kube-proxy, which may not
//! run yet, or have lost its rules. The endpoints behind it are remembered and tried in
//! its stead. Only the TCP connection goes elsewhere: requests, and the name that the
//! certificate must have, stay those of the configured address, so that a machine that
//! took an old endpoint's address is refused.

use std::future::{Future, poll_fn};
use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard};
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use axum::body::{Body as Answer, to_bytes};
use hyper::header::{CONNECTION, CONTENT_LENGTH, HeaderValue, USER_AGENT};
use hyper::{StatusCode, Uri};
use hyper_util::client::legacy;
use hyper_util::client::legacy::connect::dns::Name;
use hyper_util::client::legacy::connect::{Connect, HttpConnector, capture_connection};
use hyper_util::rt::TokioIo;
use kube::client::Body;
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tower_service::Service;

use super::access::Access;
use super::outage::{Comeback, Outages};
use super::{connect, pace, retry_after};
use weft_host::lock;
use weft_host::lookup::Lookups;

/// For the configured address, where no other is known.
const ALONE: Duration = Duration::from_secs(5);
/// For each address, where there are several.
const EACH: Duration = Duration::from_secs(2);
/// The next address is tried beside one that is not connected by then: a pod that
/// starts waits two seconds for what is asked of it.
const SLOW: Duration = Duration::from_millis(500);
/// So many endpoints are tried after the configured address.
const OTHERS: usize = 2;
/// The configured address is tried again after this, spread over half to one and a half.
const RETURN: Duration = Duration::from_secs(30);
/// So many endpoints are remembered.
pub(crate) const MOST: usize = 16;
/// A watch says nothing for minutes, and so does a server that has lost its power. Who is silent
/// for this long is asked for a sign of life, which is repeated [`PROBES`] times: then the
/// connection ends.
const QUIET: Duration = Duration::from_secs(30);
const PROBE: Duration = Duration::from_secs(10);
const PROBES: u32 = 3;

/// An error that is longer is no message.
const LONGEST: usize = 64 << 10;
/// Who asks, for the logs and statistics of the API server.
const AGENT: HeaderValue = HeaderValue::from_static(concat!("weft/", env!("CARGO_PKG_VERSION")));

type BoxError = Box<dyn std::error::Error + Send + Sync>;

/// Where to connect to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Endpoint {
    Configured,
    Listed(SocketAddr),
}

/// An endpoint that stands in.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Fallback {
    endpoint: SocketAddr,
    /// From then on the configured address comes first again.
    again: Instant,
    /// It was connected to, but gave no answer.
    doubted: bool,
    /// First and last try of the configured address that failed since it last worked.
    failed: (Instant, Instant),
}

/// Which ways there are, and which one worked: pure.
#[derive(Debug, Default)]
struct Ways {
    endpoints: Vec<SocketAddr>,
    via: Option<Fallback>,
}

impl Ways {
    /// In which order to try; `random` is from 0 to 1, so that agents spread.
    fn order(&self, now: Instant, random: f64) -> Vec<Endpoint> {
        let mut others = self.endpoints.clone();
        if !others.is_empty() {
            let turn = (random.clamp(0.0, 1.0) * others.len() as f64) as usize;
            let turn = turn % others.len();
            others.rotate_left(turn);
        }
        let mut order = vec![Endpoint::Configured];
        if let Some(via) = self.via {
            others.retain(|endpoint| *endpoint != via.endpoint);
            let at = if via.doubted { others.len() } else { 0 };
            others.insert(at, via.endpoint);
            if now < via.again {
                order.insert(0, Endpoint::Listed(others.remove(0)));
                others.truncate(OTHERS - 1);
            }
        }
        order.extend(others.into_iter().take(OTHERS).map(Endpoint::Listed));
        order
    }

    fn connected(&mut self, way: Endpoint, now: Instant, random: f64) {
        self.via = match way {
            Endpoint::Configured => None,
            Endpoint::Listed(endpoint) => {
                let first = self.via.map_or(now, |via| via.failed.0);
                let (again, last) = match self.via {
                    // Passed over on the way here, and not tried.
                    Some(via) if now < via.again => (via.again, via.failed.1),
                    _ => (now + pace::spread(RETURN, random), now),
                };
                Some(Fallback { endpoint, again, doubted: false, failed: (first, last) })
            }
        };
    }

    /// The endpoint that stands in, and the time from the first to the last failed try of the
    /// configured address.
    fn fallback(&self) -> Option<(SocketAddr, Duration)> {
        let Fallback { endpoint, failed: (first, last), .. } = self.via?;
        Some((endpoint, last.saturating_duration_since(first)))
    }

    fn doubt(&mut self, now: Instant) {
        if let Some(via) = &mut self.via {
            (via.again, via.doubted) = (now, true);
        }
    }

    fn returns(&self, now: Instant) -> bool {
        self.via.is_some_and(|via| now >= via.again)
    }
}

/// The ways to one API server. Clones are the same.
#[derive(Debug, Clone)]
pub(crate) struct Reach {
    server: String,
    ways: Arc<Mutex<Ways>>,
    outages: Arc<Outages>,
}

impl Reach {
    /// To this configured address.
    pub(crate) fn new(server: &str) -> Self {
        Self { server: server.to_owned(), ways: Arc::default(), outages: Arc::default() }
    }

    /// Tells when the server is back after an outage.
    pub(crate) fn comeback(&self) -> Comeback {
        self.outages.watch()
    }

    fn ways(&self) -> MutexGuard<'_, Ways> {
        lock(&self.ways)
    }

    /// Remembers these endpoints; none means that nothing is known of them.
    pub(crate) fn remember(&self, endpoints: &[SocketAddr]) {
        if !endpoints.is_empty() {
            self.ways().endpoints = endpoints.iter().take(MOST).copied().collect();
        }
    }

    /// The endpoint that the last connection was made to, in place of the configured
    /// address.
    pub(crate) fn via(&self) -> Option<SocketAddr> {
        self.ways().via.map(|via| via.endpoint)
    }

    /// The same endpoint, and for how long tries of the configured address have failed.
    pub(crate) fn fallback(&self) -> Option<(SocketAddr, Duration)> {
        self.ways().fallback()
    }

    /// No answer came in time.
    pub(crate) fn silent(&self) {
        self.outages.record(None);
        self.doubt();
    }

    /// No answer came, or none of use: another endpoint may give one.
    fn doubt(&self) {
        self.ways().doubt(Instant::now());
    }

    fn connected(&self, way: Endpoint) {
        let mut ways = self.ways();
        let before = ways.via.map(|via| via.endpoint);
        ways.connected(way, Instant::now(), rand::random());
        let now = ways.via.map(|via| via.endpoint);
        drop(ways);
        match (before, now) {
            (None, Some(endpoint)) => tracing::warn!(
                server = self.server, %endpoint,
                "the API server's address does not answer: connected to one of its endpoints"
            ),
            (Some(_), None) => {
                tracing::info!(server = self.server, "connected to the API server's address again");
            }
            _ => {}
        }
    }
}

/// No way leads to the API server.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(crate) struct NoConnection(String);

/// Looks the name of the API server up, where its address is one.
#[derive(Debug, Clone)]
struct Names;

impl Service<Name> for Names {
    type Response = std::vec::IntoIter<SocketAddr>;
    type Error = io::Error;
    type Future = Pin<Box<dyn Future<Output = io::Result<Self::Response>> + Send>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, name: Name) -> Self::Future {
        static LOOKUPS: Lookups = Lookups::new();
        // The connector sets the port.
        Box::pin(async move { LOOKUPS.find(name.as_str(), 0).await.map(Vec::into_iter) })
    }
}

/// Makes TCP connections to whatever answers.
#[derive(Debug, Clone)]
pub(crate) struct Connector {
    tcp: HttpConnector<Names>,
    reach: Reach,
}

impl Connector {
    pub(crate) fn new(reach: Reach) -> Self {
        let mut tcp = HttpConnector::new_with_resolver(Names);
        // TLS is the business of whoever wraps this.
        tcp.enforce_http(false);
        tcp.set_nodelay(true);
        tcp.set_keepalive(Some(QUIET));
        tcp.set_keepalive_interval(Some(PROBE));
        tcp.set_keepalive_retries(Some(PROBES));
        Self { tcp, reach }
    }

    /// The first way that works; the next is tried when one fails, or is slow.
    async fn connect(self, uri: Uri) -> Result<TokioIo<TcpStream>, NoConnection> {
        let mut order = self.reach.ways().order(Instant::now(), rand::random()).into_iter();
        let patience = if order.len() == 1 { ALONE } else { EACH };
        let mut tries = JoinSet::new();
        let mut failures = Vec::new();
        let mut next = order.next();
        loop {
            if let Some(way) = next.take() {
                tries.spawn(one(self.tcp.clone(), way, uri.clone(), patience));
            }
            tokio::select! {
                done = tries.join_next() => match done {
                    Some(Ok((way, Ok(stream)))) => {
                        self.reach.connected(way);
                        return Ok(stream);
                    }
                    Some(Ok((Endpoint::Configured, Err(why)))) => failures.push(why),
                    Some(Ok((Endpoint::Listed(endpoint), Err(why)))) => {
                        failures.push(format!("its endpoint {endpoint}: {why}"));
                    }
                    Some(Err(e)) => failures.push(e.to_string()),
                    None => return Err(NoConnection(failures.join("; "))),
                },
                () = tokio::time::sleep(SLOW), if order.len() > 0 => {}
            }
            next = order.next();
        }
    }
}

async fn one(
    mut tcp: HttpConnector<Names>,
    way: Endpoint,
    configured: Uri,
    patience: Duration,
) -> (Endpoint, Result<TokioIo<TcpStream>, String>) {
    let made = async {
        let target = match way {
            Endpoint::Configured => configured,
            Endpoint::Listed(endpoint) => {
                format!("http://{endpoint}").parse::<Uri>().map_err(|e| connect::chain(&e))?
            }
        };
        poll_fn(|cx| tcp.poll_ready(cx)).await.map_err(|e| connect::chain(&e))?;
        tcp.call(target).await.map_err(|e| connect::chain(&e))
    };
    let made = tokio::time::timeout(patience, made).await;
    (way, made.unwrap_or_else(|_| Err(format!("no connection within {} s", patience.as_secs()))))
}

impl Service<Uri> for Connector {
    type Response = TokioIo<TcpStream>;
    type Error = NoConnection;
    type Future = Pin<Box<dyn Future<Output = Result<Self::Response, Self::Error>> + Send>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Self::Error>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, uri: Uri) -> Self::Future {
        Box::pin(self.clone().connect(uri))
    }
}

/// Sends requests. One that goes through an endpoint for long enough is the last on its
/// connection: the next makes a new one, and so finds the way back.
///
/// So is one that the server could not answer. Behind one address there may be several servers, and
/// a connection stays with one of them, also after everybody else was led away from it.
#[derive(Clone)]
pub(crate) struct Sender<C> {
    pub(crate) client: legacy::Client<C, Body>,
    pub(crate) reach: Reach,
    pub(crate) access: Arc<Access>,
}

impl<C> Service<hyper::Request<Body>> for Sender<C>
where
    C: Connect + Clone + Send + Sync + 'static,
{
    type Response = hyper::Response<Answer>;
    type Error = BoxError;
    type Future = Pin<Box<dyn Future<Output = Result<Self::Response, Self::Error>> + Send>>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Self::Error>> {
        self.client.poll_ready(cx).map_err(Into::into)
    }

    fn call(&mut self, request: hyper::Request<Body>) -> Self::Future {
        let (mut parts, body) = request.into_parts();
        if let Err(why) = self.access.prepare(&mut parts.uri, &mut parts.headers) {
            return Box::pin(std::future::ready(Err(why.into())));
        }
        parts.headers.insert(USER_AGENT, AGENT);
        let mut request = hyper::Request::from_parts(parts, body);
        if self.reach.ways().returns(Instant::now()) {
            request.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
        }
        let made = capture_connection(&mut request);
        let (answer, reach) = (self.client.call(request), self.reach.clone());
        Box::pin(async move {
            let answer = answer.await;
            reach.outages.record(answer.as_ref().ok().map(hyper::Response::status));
            let answer = answer?.map(Answer::new);
            let status = answer.status();
            if status.is_server_error() || status == StatusCode::TOO_MANY_REQUESTS {
                if let Some(connection) = made.connection_metadata().as_ref() {
                    connection.poison();
                }
                reach.doubt();
                return with_pause(answer).await;
            }
            Ok(answer)
        })
    }
}

/// Keeps when to ask again, which is in a header, where the client library finds it.
async fn with_pause(answer: hyper::Response<Answer>) -> Result<hyper::Response<Answer>, BoxError> {
    let Some(seconds) = retry_after::seconds(answer.headers()) else { return Ok(answer) };
    let (mut parts, body) = answer.into_parts();
    let body = to_bytes(body, LONGEST).await?;
    parts.headers.remove(CONTENT_LENGTH);
    let status = retry_after::status(parts.status.as_u16(), seconds, &body);
    Ok(hyper::Response::from_parts(parts, status.into()))
}

#[cfg(test)]
mod tests {
    use nix::sys::socket::{getsockopt, sockopt};
    use proptest::prelude::*;

    use super::*;

    fn endpoint(n: u8) -> SocketAddr {
        SocketAddr::from(([192, 0, 2, n], 6443))
    }

    fn ways(endpoints: &[u8]) -> Ways {
        Ways { endpoints: endpoints.iter().map(|n| endpoint(*n)).collect(), via: None }
    }

    #[test]
    fn an_endpoint_that_worked_comes_first_for_a_while() {
        let start = Instant::now();
        let at = |s: u64| start + Duration::from_secs(s);
        let (first, second, third) = (
            Endpoint::Listed(endpoint(1)),
            Endpoint::Listed(endpoint(2)),
            Endpoint::Listed(endpoint(3)),
        );
        assert_eq!(ways(&[]).order(start, 0.0), [Endpoint::Configured]);
        let mut ways = ways(&[1, 2, 3]);
        assert_eq!(ways.order(start, 0.0), [Endpoint::Configured, first, second]);
        assert_eq!(ways.order(start, 0.5), [Endpoint::Configured, second, third]);
        ways.connected(second, start, 0.5);
        // For a while it comes first; then it is second.
        assert_eq!(ways.order(at(29), 0.0), [second, Endpoint::Configured, first]);
        assert!(!ways.returns(at(29)) && ways.returns(at(30)));
        assert_eq!(ways.order(at(30), 0.0), [Endpoint::Configured, second, first]);
        // Another stands in while it fails: that does not put off the way back.
        ways.connected(first, at(15), 0.5);
        assert!(ways.returns(at(30)));
        // Still the endpoint: for another while.
        ways.connected(second, at(30), 0.5);
        assert!(!ways.returns(at(59)));
        // It connects, and does not answer: others are tried before it.
        ways.doubt(at(31));
        assert_eq!(ways.order(at(31), 0.0), [Endpoint::Configured, first, third]);
        ways.connected(Endpoint::Configured, at(32), 0.5);
        assert_eq!((ways.via, ways.returns(at(1000))), (None, false));
    }

    #[test]
    fn only_tries_tell_how_long_the_configured_address_has_failed() {
        let start = Instant::now();
        let at = |s: u64| start + Duration::from_secs(s);
        let (mut ways, way) = (ways(&[1]), Endpoint::Listed(endpoint(1)));
        let failed = |ways: &Ways| ways.fallback().map(|(_, failed)| failed.as_secs());
        assert_eq!(failed(&ways), None);
        ways.connected(way, start, 0.5);
        // The endpoint comes first now: the other one may have come back meanwhile.
        ways.connected(way, at(29), 0.5);
        assert_eq!(failed(&ways), Some(0));
        ways.connected(way, at(40), 0.5);
        assert_eq!(failed(&ways), Some(40));
        ways.connected(Endpoint::Configured, at(80), 0.5);
        assert_eq!(failed(&ways), None);
        ways.connected(way, at(90), 0.5);
        assert_eq!(failed(&ways), Some(0), "it has worked in between");
    }

    #[tokio::test]
    async fn a_server_that_vanishes_without_a_word_is_missed_within_a_minute() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let uri = format!("http://{}", listener.local_addr().unwrap()).parse().unwrap();
        let connection = Connector::new(Reach::new("x")).connect(uri).await.unwrap();
        let socket = connection.inner();
        assert!(getsockopt(socket, sockopt::KeepAlive).unwrap());
        let quiet = getsockopt(socket, sockopt::TcpKeepIdle).unwrap();
        let probe = getsockopt(socket, sockopt::TcpKeepInterval).unwrap();
        let probes = getsockopt(socket, sockopt::TcpKeepCount).unwrap();
        assert!(quiet + probe * probes <= 60, "{quiet} + {probe} * {probes}");
    }

    proptest! {
        /// Each address once, few of them, the configured one always.
        #[test]
        fn tries_are_bounded(
            known in prop::collection::btree_set(0u8..20, 0..12),
            via in prop::option::of((0u8..25, 0u64..200, any::<bool>())),
            now in 0u64..200,
            random in 0.0..=1.0,
        ) {
            let start = Instant::now();
            let mut ways = ways(&known.iter().copied().collect::<Vec<_>>());
            ways.via = via.map(|(n, again, doubted)| Fallback {
                endpoint: endpoint(n),
                again: start + Duration::from_secs(again),
                doubted,
                failed: (start, start),
            });
            let order = ways.order(start + Duration::from_secs(now), random);
            prop_assert!(order.contains(&Endpoint::Configured));
            prop_assert!(order.len() <= 1 + OTHERS);
            prop_assert!(order.len() > OTHERS.min(known.len()));
            for (at, way) in order.iter().enumerate() {
                prop_assert!(!order[..at].contains(way), "{:?}", order);
            }
        }
    }
}
