//! A small blocking HTTP client for the agent of this machine.

use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::time::Duration;

use serde::de::DeserializeOwned;
use weft_proto::api::{ApiError, TOKEN_HEADER};
use weft_proto::names::SOCKET_FILE;

use crate::api::{self, Token};
use weft_config::Endpoint;

const CONNECT: Duration = Duration::from_secs(2);
/// A loopback address answers at once, or a firewall drops what goes there.
const CONNECT_HERE: Duration = Duration::from_millis(500);
/// Longer than the agent lets any of these requests take.
const ANSWER: Duration = Duration::from_secs(40);
/// A report of thousands of nodes is a few megabytes.
const LONGEST: u64 = 256 * 1024 * 1024;

/// Why there is no answer to show.
#[derive(Debug, thiserror::Error)]
pub(super) enum ClientError {
    /// Nobody listens, or nobody answers.
    #[error(
        "the agent at {address} does not answer ({cause}): is it running on this machine? \
         `kubectl -n kube-system get pod -l name=weft -o wide` finds its pod; `describe pod` shows how \
         it ended, `logs --previous` its last words. Without the API server: `crictl ps -a --name weft`, \
         `crictl logs ID`; without Kubernetes: `journalctl -u weft`. HTTP_ADDR says where to ask"
    )]
    Silent { address: SocketAddr, cause: io::Error },
    /// Something else listens there.
    #[error(
        "{address} does not speak as an agent does ({what}): does another program listen there?"
    )]
    Strange { address: SocketAddr, what: String },
    /// The agent said no.
    #[error("{message}")]
    Refused { code: u16, message: String },
    /// The token could not be read.
    #[error(
        "cannot read {path} ({cause}): this command needs the agent's token, \
         which only root can read; RUN_DIR says where it is"
    )]
    Token { path: String, cause: io::Error },
}

/// The agent of this machine.
#[derive(Clone)]
pub(super) struct Client {
    endpoint: Endpoint,
}

impl Client {
    pub(super) fn new(endpoint: Endpoint) -> Self {
        Self { endpoint }
    }

    /// Where the agent is asked.
    pub(super) fn address(&self) -> SocketAddr {
        self.endpoint.http_addr
    }

    /// Reads.
    pub(super) fn get(&self, path: &str) -> Result<String, ClientError> {
        self.request("GET", path, "", None)
    }

    /// Reads JSON.
    pub(super) fn get_json<T: DeserializeOwned>(&self, path: &str) -> Result<T, ClientError> {
        let body = self.get(path)?;
        serde_json::from_str(&body).map_err(|error| self.strange(error.to_string()))
    }

    /// Reads JSON from a route that needs the token.
    pub(super) fn get_json_with_token<T: DeserializeOwned>(
        &self,
        path: &str,
    ) -> Result<T, ClientError> {
        let body = self.change("GET", path, "")?;
        serde_json::from_str(&body).map_err(|error| self.strange(error.to_string()))
    }

    /// Changes something, with the token.
    pub(super) fn change(
        &self,
        method: &str,
        path: &str,
        body: &str,
    ) -> Result<String, ClientError> {
        let run_dir = &self.endpoint.run_dir;
        let token = Token::load(run_dir).map_err(|cause| ClientError::Token {
            path: run_dir.join(weft_proto::names::TOKEN_FILE).display().to_string(),
            cause,
        })?;
        self.request(method, path, body, Some(&token))
    }

    fn strange(&self, what: impl Into<String>) -> ClientError {
        ClientError::Strange { address: self.endpoint.http_addr, what: what.into() }
    }

    /// While an agent is away, its port may be anybody's: who is not root gets no request, for
    /// its answer would be taken for the agent's. The token goes to the socket file, and to the
    /// port only where there is none.
    fn connect(&self, secret: bool) -> io::Result<Box<dyn Connection>> {
        let Endpoint { http_addr, run_dir } = &self.endpoint;
        if secret {
            match socket(run_dir) {
                Err(e) if has_none(&e) => {}
                other => return other,
            }
        }
        let patience = if http_addr.ip().is_loopback() { CONNECT_HERE } else { CONNECT };
        let stream = match TcpStream::connect_timeout(http_addr, patience) {
            Ok(stream) => stream,
            // Nothing blocks the way to the socket file, which the plugin uses as well.
            Err(error) => return socket(run_dir).map_err(|_| error),
        };
        if let Some(user) = api::stranger(&stream)? {
            // The agent may be up without it.
            return socket(run_dir).map_err(|_| {
                let why = format!("the port is owned by uid {user}, not root; refusing to use it");
                io::Error::other(why)
            });
        }
        stream.set_read_timeout(Some(ANSWER))?;
        stream.set_write_timeout(Some(CONNECT))?;
        stream.set_nodelay(true)?;
        Ok(Box::new(stream))
    }

    fn request(
        &self,
        method: &str,
        path: &str,
        body: &str,
        token: Option<&Token>,
    ) -> Result<String, ClientError> {
        let address = self.endpoint.http_addr;
        let answer = self
            .connect(token.is_some())
            .and_then(|stream| exchange(stream, address, method, path, body, token))
            .map_err(|cause| ClientError::Silent { address, cause })?;
        let (code, body) = parse(&answer).map_err(|what| self.strange(what))?;
        if (200..300).contains(&code) {
            return Ok(body);
        }
        let message = match (serde_json::from_str::<ApiError>(&body), body.trim_end()) {
            (Ok(error), _) => error.message,
            (Err(_), "") => format!("the agent answered {code} to {method} {path}"),
            (Err(_), text) => text.to_owned(),
        };
        Err(ClientError::Refused { code, message })
    }
}

/// A connection, whatever it goes through.
trait Connection: Read + Write {}

impl<T: Read + Write> Connection for T {}

fn socket(run_dir: &Path) -> io::Result<Box<dyn Connection>> {
    let stream = UnixStream::connect(run_dir.join(SOCKET_FILE))?;
    stream.set_read_timeout(Some(ANSWER))?;
    stream.set_write_timeout(Some(CONNECT))?;
    Ok(Box::new(stream))
}

fn exchange(
    mut stream: Box<dyn Connection>,
    address: SocketAddr,
    method: &str,
    path: &str,
    body: &str,
    token: Option<&Token>,
) -> io::Result<Vec<u8>> {
    let token = token.map(|t| format!("{TOKEN_HEADER}: {}\r\n", t.reveal())).unwrap_or_default();
    let request = format!(
        "{method} {path} HTTP/1.1\r\nHost: {address}\r\nConnection: close\r\n\
         Accept: application/json, */*\r\n{token}Content-Length: {}\r\n\r\n{body}",
        body.len()
    );
    stream.write_all(request.as_bytes())?;
    let mut answer = Vec::new();
    stream.take(LONGEST).read_to_end(&mut answer)?;
    if answer.is_empty() {
        return Err(io::Error::new(io::ErrorKind::UnexpectedEof, "the connection was closed"));
    }
    Ok(answer)
}

/// There is no socket file, or its path is longer than one can be.
fn has_none(error: &io::Error) -> bool {
    use io::ErrorKind::{InvalidInput, NotADirectory, NotFound};
    matches!(error.kind(), NotFound | NotADirectory | InvalidInput)
}

/// Status code and body of an answer that ends with its connection.
fn parse(answer: &[u8]) -> Result<(u16, String), String> {
    let text = std::str::from_utf8(answer).map_err(|_| "not text")?;
    let (head, body) = text.split_once("\r\n\r\n").ok_or("no end of the head")?;
    let mut lines = head.split("\r\n");
    let status = lines.next().unwrap_or_default();
    let code = status
        .strip_prefix("HTTP/1.")
        .and_then(|rest| rest.split(' ').nth(1))
        .and_then(|code| code.parse().ok())
        .ok_or("no HTTP status line")?;
    for line in lines {
        let Some((name, value)) = line.split_once(':') else { continue };
        if name.eq_ignore_ascii_case("transfer-encoding") {
            return Err("an encoding that was not asked for".to_owned());
        }
        if name.eq_ignore_ascii_case("content-length") && value.trim().parse() != Ok(body.len()) {
            return Err(format!("{} bytes of {} arrived", body.len(), value.trim()));
        }
    }
    Ok((code, body.to_owned()))
}

/// A text as one segment of a path, or as one value of a form.
pub(super) fn encode(text: &str) -> String {
    let plain = |b: u8| b.is_ascii_alphanumeric() || matches!(b, b'-' | b'.' | b'_' | b'~');
    text.bytes()
        .map(|b| if plain(b) { char::from(b).to_string() } else { format!("%{b:02X}") })
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use weft_testkit::TempDir;

    #[test]
    fn answers_are_parsed_or_refused() {
        let good = b"HTTP/1.1 200 OK\r\ncontent-length: 2\r\n\r\nok";
        assert_eq!(parse(good), Ok((200, "ok".to_owned())));
        assert_eq!(parse(b"HTTP/1.0 404 x\r\n\r\n"), Ok((404, String::new())));
        for bad in [
            &b""[..],
            b"SSH-2.0-x\r\n\r\n",
            b"HTTP/1.1 200 OK\r\n",
            b"\xff\r\n\r\n",
            b"HTTP/1.1 200 OK\r\ncontent-length: 3\r\n\r\nok",
            b"HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n0\r\n\r\n",
        ] {
            assert!(parse(bad).is_err(), "{}", String::from_utf8_lossy(bad));
        }
    }

    #[test]
    fn names_are_encoded() {
        assert_eq!(encode("node-1.x_y"), "node-1.x_y");
        assert_eq!(encode("a/b c&é"), "a%2Fb%20c%26%C3%A9");
    }

    #[test]
    fn the_token_goes_to_the_socket_file() {
        use std::os::unix::net::UnixListener;
        let dir = TempDir::new();
        Token::load_or_create(&dir).unwrap();
        let port = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        port.set_nonblocking(true).unwrap();
        let http_addr = port.local_addr().unwrap();
        let client = Client::new(Endpoint { http_addr, run_dir: dir.to_path_buf() });
        let listener = UnixListener::bind(dir.join(SOCKET_FILE)).unwrap();
        let head = std::thread::scope(|scope| {
            let agent = scope.spawn(|| {
                let mut head = [0; 4096];
                let (mut stream, _) = listener.accept().unwrap();
                let read = stream.read(&mut head).unwrap();
                stream.write_all(b"HTTP/1.1 200 OK\r\n\r\ndone").unwrap();
                String::from_utf8_lossy(&head[..read]).into_owned()
            });
            assert_eq!(client.change("DELETE", "/peer/x", "").unwrap(), "done");
            agent.join().unwrap()
        });
        assert!(head.contains(TOKEN_HEADER), "{head}");
        drop(listener);
        // The agent is away: whoever has the port is not asked.
        let error = client.change("DELETE", "/peer/x", "").unwrap_err();
        assert!(matches!(error, ClientError::Silent { .. }), "{error}");
        assert_eq!(port.accept().unwrap_err().kind(), io::ErrorKind::WouldBlock);
        // Nor is who is not root, where nothing is secret: what it says could be a trap.
        let port = api::port_of(65534);
        let http_addr = port.local_addr().unwrap();
        let client = Client::new(Endpoint { http_addr, run_dir: dir.to_path_buf() });
        let error = client.get("/v1/status").unwrap_err().to_string();
        assert!(error.contains("owned by uid 65534"), "{error}");
        assert_eq!(port.accept().unwrap().0.read(&mut [0]).unwrap(), 0, "it was asked");
    }

    #[test]
    fn silence_is_told_with_what_to_do() {
        let address: SocketAddr = "127.0.0.1:1".parse().unwrap();
        let client = Client::new(Endpoint { http_addr: address, run_dir: "/nonexistent".into() });
        let text = client.get("/v1/status").unwrap_err().to_string();
        assert!(
            text.contains("127.0.0.1:1 does not answer") && text.contains("HTTP_ADDR"),
            "{text}"
        );
        let text = client.change("DELETE", "/peer/x", "").unwrap_err().to_string();
        assert!(text.contains("/nonexistent/token") && text.contains("root"), "{text}");
    }
}
