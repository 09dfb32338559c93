//! Fuzzes the HTTP server and the HTTP client of the local API.

use std::sync::Arc;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{UnixListener, UnixStream};
use weft_api::backend::Backends;
use weft_api::{ApiOptions, Limits, Token};
use weft_config::ApiCallers;

use super::backend::CountingBackend;

/// Placeholder in an input that is replaced with the real token.
const TOKEN_PLACEHOLDER: &[u8] = b"$TOKEN";

pub(super) fn requests() -> Vec<Vec<u8>> {
    const BODY: &str = r#"{"container_id":"a","ifname":"eth0","netns":"/x","args":{"a":"b"},"port_mappings":[{"hostPort":80,"containerPort":80}],"wait_ms":1}"#;
    let posts = [
        ("/v1/attachments", BODY),
        ("/v1/gc", r#"{"keep":[{"container_id":"a","ifname":"eth0"}]}"#),
        ("/v1/ranges", r#"{"range":"10.0.0.0/8"}"#),
        ("/v1/recover", "{}"),
        ("/ip/x", ""),
        ("/connect", "peer=192.0.2.1&replace=true"),
        ("/forget", "peer=192.0.2.1"),
        ("/expose/10.32.0.1/12?skipNAT=1", ""),
    ];
    let others = [
        ("PUT", "/ip/x/10.32.0.9/12?noErrorOnUnknown=true"),
        ("DELETE", "/ip/x"),
        ("DELETE", "/ip/x/10.32.0.9"),
        ("DELETE", "/peer"),
        ("DELETE", "/peer/n2?force=1"),
        ("DELETE", "/v1/peers/n2?force=true"),
        ("DELETE", "/v1/attachments/a/eth0"),
        ("GET", "/v1/attachments"),
        ("GET", "/v1/policy/explain?from=a/b&to=10.0.0.1&protocol=TCP&port=80"),
        ("GET", "/ring?wait=1s"),
        ("GET", "/metrics"),
        ("GET", "/status/peers"),
        ("GET", "/report?format=%7B%7Bx%7D%7D"),
        ("OPTIONS", "/v1/attachments"),
    ];
    let head = "Host: 127.0.0.1:6784\r\nx-weft-token: $TOKEN\r\n";
    let mut out: Vec<Vec<u8>> = Vec::new();
    for (path, body) in posts {
        let length = body.len();
        out.push(
            format!("POST {path} HTTP/1.1\r\n{head}Content-Length: {length}\r\n\r\n{body}").into(),
        );
    }
    out.extend(
        others.map(|(method, path)| format!("{method} {path} HTTP/1.1\r\n{head}\r\n").into()),
    );
    out.push(b"GET /status HTTP/1.0\r\n\r\n".to_vec());
    out.push(
        format!(
            "POST /v1/gc HTTP/1.1\r\n{head}Transfer-Encoding: chunked\r\n\r\n2\r\n{{}}\r\n0\r\n\r\n"
        )
        .into(),
    );
    out.push(
        b"GET /status HTTP/1.1\r\nHost: evil.example\r\nOrigin: http://evil.example\r\n\r\n".into(),
    );
    out
}

/// Seed inputs: the requests of the web UI, `agent flows` and the diagnostic commands.
pub(super) fn ui_requests() -> Vec<Vec<u8>> {
    const DIAGNOSE_BODY: &str = r#"{"nodes":["n1"],"request":{"locate":"a/b"},"patience_ms":1}"#;
    let head = "HTTP/1.1\r\nHost: 127.0.0.1:6784\r\nx-weft-token: $TOKEN\r\n";
    let gets = [
        "/v1/network?after=17",
        "/v1/explain?reason=PeerDead",
        "/v1/node?name=n%31",
        "/v1/flows?all=true&pod=shop%2F&refused=false&limit=2000",
        "/v1/flows?node=n1&pod=&limit=1",
    ];
    let gets = gets.map(|path| format!("GET {path} {head}\r\n"));
    let post = format!(
        "POST /v1/diagnose {head}Content-Length: {}\r\n\r\n{DIAGNOSE_BODY}",
        DIAGNOSE_BODY.len()
    );
    gets.into_iter().chain([post]).map(Into::into).collect()
}

thread_local! {
    static RUNTIME: Option<tokio::runtime::Runtime> =
        tokio::runtime::Builder::new_current_thread().enable_all().build().ok();
}

fn serve(callers: ApiCallers, token: &Token, bytes: &[u8]) -> (Vec<u8>, usize) {
    let backend = Arc::new(CountingBackend::default());
    let response = RUNTIME.with(|runtime| {
        let work = exchange(backend.clone(), token.clone(), callers, bytes);
        runtime.as_ref().map(|runtime| runtime.block_on(work))
    });
    // Without this check, all later assertions would pass vacuously.
    assert!(matches!(response, Some(Ok(_))), "the local API was not served: {response:?}");
    (response.and_then(Result::ok).unwrap_or_default(), backend.changes())
}

/// Sends `bytes` to the server, closes the sending side, and returns the response.
async fn exchange(
    backend: Arc<CountingBackend>,
    token: Token,
    callers: ApiCallers,
    bytes: &[u8],
) -> std::io::Result<Vec<u8>> {
    // Use an abstract socket with a unique name, because targets run concurrently in the threads of
    // one process.
    let (process, thread) = (std::process::id(), std::thread::current().id());
    let name = format!("\0weft-fuzz-{process}-{thread:?}");
    let listener = UnixListener::bind(&name)?;
    let limits = Limits::default();
    let (stats, pending) = Default::default();
    let options = ApiOptions { token, callers, limits, stats, pending };
    let mut response = Vec::new();
    let (done, client_done) = tokio::sync::oneshot::channel::<()>();
    let client = async {
        let mut stream = UnixStream::connect(&name).await?;
        // The server may close the connection before it has read everything.
        let _ = stream.write_all(bytes).await;
        let _ = stream.shutdown().await;
        let _ = stream.read_to_end(&mut response).await;
        drop(done);
        std::io::Result::Ok(())
    };
    let stop = async { drop(client_done.await) };
    let required = Backends::required(&backend, backend.clone());
    let backends = Backends { observer: Some(backend.clone()), ..required };
    let serve = weft_api::serve(None, Some(listener), backends, options, stop);
    let (client, ()) = tokio::join!(client, serve);
    client.map(|()| response)
}

/// Fuzzes one connection to the local API. Nothing may change without the token, nor with the token
/// if the request is for a foreign host or comes from a web page. No input may break the server.
pub(super) fn server(bytes: &[u8]) {
    let Ok(token) = Token::random() else { return };
    let (response, changes) = serve(ApiCallers::Token, &token, bytes);
    assert_eq!(changes, 0, "something changed without the token");
    assert_well_formed(&response);

    let with_token = replace(bytes, TOKEN_PLACEHOLDER, token.reveal().as_bytes());
    let (response, changes) = serve(ApiCallers::Token, &token, &with_token);
    assert_well_formed(&response);
    let lower = with_token.to_ascii_lowercase();
    let contains = |text: &[u8]| lower.windows(text.len()).any(|w| w == text);
    if changes > 0 {
        assert!(contains(token.reveal().as_bytes()), "a change must require the token");
    }
    // A request from a web page, which has an `Origin` header, must be rejected even with the
    // token. So must a request for a foreign host.
    if lower.starts_with(b"get ") || lower.starts_with(b"post ") || lower.starts_with(b"delete ") {
        let from_page = with_header(&with_token, "Origin: http://127.0.0.1:6784");
        assert_rejected(&token, &from_page, "a request from a web page");
        // Rename the input's own `Host` header, because a second one is rejected for any host.
        let foreign =
            with_header(&replace(&with_token, b"\nHost:", b"\nX-Host:"), "Host: evil.example");
        assert_rejected(&token, &foreign, "a request for a foreign host");
    }
}

/// Inserts `header` after the request line. Also adds `Connection: close`, so that only the first
/// request in the input counts.
fn with_header(request: &[u8], header: &str) -> Vec<u8> {
    let end = request.iter().position(|b| *b == b'\n').map_or(0, |at| at + 1);
    [&request[..end], header.as_bytes(), b"\r\nConnection: close\r\n", &request[end..]].concat()
}

/// Asserts that the first request in `bytes` changes nothing and does not succeed.
fn assert_rejected(token: &Token, bytes: &[u8], what: &str) {
    let (response, changes) = serve(ApiCallers::Token, token, bytes);
    assert_eq!(changes, 0, "{what} changed something");
    assert_ne!(response.get(9), Some(&b'2'), "{what} succeeded");
}

fn replace(bytes: &[u8], what: &[u8], by: &[u8]) -> Vec<u8> {
    let mut out = Vec::new();
    let mut rest = bytes;
    while let Some(at) = rest.windows(what.len()).position(|w| w == what) {
        out.extend(&rest[..at]);
        out.extend(by);
        rest = &rest[at + what.len()..];
    }
    out.extend(rest);
    out
}

/// Asserts that the response is empty, or starts with an HTTP status line other than 500.
fn assert_well_formed(response: &[u8]) {
    if response.is_empty() {
        return;
    }
    assert!(response.starts_with(b"HTTP/1."), "{}", String::from_utf8_lossy(response));
    let code = response.get(9..12).unwrap_or_default();
    assert_ne!(code, b"500", "{}", String::from_utf8_lossy(response));
}

pub(super) fn responses() -> Vec<Vec<u8>> {
    [
        "HTTP/1.1 200 OK\r\ncontent-length: 2\r\n\r\nok",
        "HTTP/1.1 503 X\r\nTransfer-Encoding: chunked\r\n\r\n2\r\nok\r\n1;x\r\n!\r\n0\r\n\r\n",
        "HTTP/1.0 200 OK\r\n\r\nall",
        "HTTP/1.1 204 No Content\r\n\r\n",
    ]
    .map(|text| text.as_bytes().to_vec())
    .into()
}

/// Fuzzes the plugin's response parser. A response may arrive in arbitrary pieces: once it is
/// complete, more bytes must not change the result. Parsing ends at the first error.
pub(super) fn client(bytes: &[u8]) {
    const MAX_BODY_LEN: usize = (1 << 20) + (16 << 10);
    let whole = weft_cni_shim::parse(bytes, true);
    if let Ok(Some(response)) = &whole {
        assert!((200..=599).contains(&response.status));
        assert!(response.body.len() <= bytes.len() && response.body.len() <= MAX_BODY_LEN);
    }
    assert!(!matches!(whole, Ok(None)), "a closed connection must yield a response or an error");
    let mut done = None;
    for cut in 0..=bytes.len() {
        match (weft_cni_shim::parse(&bytes[..cut], false), &done) {
            (Ok(Some(response)), None) => done = Some(response),
            (Ok(Some(response)), Some(first)) => assert_eq!(&response, first),
            (_, Some(_)) => unreachable!("a complete response became incomplete"),
            (Ok(None), None) => {}
            (Err(e), None) => {
                assert!(e.to_string().len() > 10);
                break;
            }
        }
    }
    let segment = weft_cni_shim::encode_segment(&String::from_utf8_lossy(bytes));
    assert!(segment.bytes().all(|b| b.is_ascii_graphic() && b != b'/' && b != b'?'));
}
