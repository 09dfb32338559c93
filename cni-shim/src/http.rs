//! A minimal HTTP/1.1 client for a single request to the local agent or driver. All waits and
//! lengths are bounded.

use std::io::{self, ErrorKind, Read, Write};
use std::net::{Ipv4Addr, SocketAddr, TcpStream};
use std::os::fd::AsRawFd;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::time::{Duration, Instant};

use nix::errno::Errno;
use nix::sys::socket::{AddressFamily, SockFlag, SockType, UnixAddr, connect, socket};
use nix::unistd::geteuid;
use weft_proto::ports;

/// Maximum size of a response body.
const MAX_BODY_BYTES: usize = 1 << 20;
/// Maximum size of the status line and headers.
const MAX_HEADER_BYTES: usize = 16 << 10;

/// An HTTP request.
#[derive(Debug)]
pub(crate) struct Request<'a> {
    /// `GET`, `POST`, `PUT` or `DELETE`.
    pub method: &'a str,
    /// Path, percent-encoded already.
    pub path: &'a str,
    /// Headers beyond Host, Content-Type, Content-Length and Connection.
    pub headers: &'a [(&'a str, String)],
    /// JSON, or empty.
    pub body: &'a [u8],
}

/// An HTTP response.
#[derive(Debug, PartialEq, Eq)]
pub struct Response {
    /// Status code.
    pub status: u16,
    /// Body.
    pub body: Vec<u8>,
}

/// The reason why no response was received.
#[derive(Debug, thiserror::Error)]
pub enum HttpError {
    /// Nothing is listening at the address.
    #[error("connection refused")]
    Refused,
    /// The server closed the connection without responding.
    #[error("connection closed without a response")]
    HungUp,
    /// The listening process belongs to a user other than root.
    #[error("the port is owned by uid {0}, not root; refusing to use it")]
    ForeignOwner(u32),
    /// No response arrived in time.
    #[error("no answer within {0:?}")]
    Timeout(Duration),
    /// The address is invalid.
    #[error("{0:?} is not an address:port")]
    Address(String),
    /// The connection broke.
    #[error("{0}")]
    Io(io::Error),
    /// The response is not HTTP, or is too long.
    #[error("invalid response: {0}")]
    Malformed(&'static str),
}

/// Where a server listens.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Target<'a> {
    /// Path of its Unix socket.
    pub socket: &'a Path,
    /// `address:port`, used if the server could not create its Unix socket.
    pub address: Option<&'a str>,
}

enum Stream {
    Unix(UnixStream),
    Tcp(TcpStream),
}

impl Stream {
    fn open(
        socket: &Path,
        address: Option<SocketAddr>,
        timeout: Duration,
    ) -> Result<Self, HttpError> {
        let io = |error| HttpError::from_io(error, timeout);
        match connect_unix(socket) {
            Ok(stream) => {
                stream.set_nonblocking(false).map_err(io)?;
                return Ok(Self::Unix(stream));
            }
            Err(Errno::ENOENT | Errno::ENOTDIR | Errno::ENAMETOOLONG) => {}
            // Do not fall back to TCP: the agent is not responding, and any process may hold its
            // port.
            Err(Errno::EAGAIN) => return Err(HttpError::Refused),
            Err(error) => return Err(io(error.into())),
        }
        let address = address.ok_or(HttpError::Refused)?;
        let stream = TcpStream::connect_timeout(&address, timeout).map_err(io)?;
        if let Some(user) = ports::untrusted_peer_uid(&stream, geteuid().as_raw()).map_err(io)? {
            return Err(HttpError::ForeignOwner(user));
        }
        stream.set_nodelay(true).map_err(io)?;
        Ok(Self::Tcp(stream))
    }

    fn write(&mut self, bytes: &[u8], left: Duration) -> io::Result<()> {
        match self {
            Self::Unix(stream) => {
                stream.set_write_timeout(Some(left))?;
                stream.write_all(bytes)
            }
            Self::Tcp(stream) => {
                stream.set_write_timeout(Some(left))?;
                stream.write_all(bytes)
            }
        }
    }

    fn read(&mut self, chunk: &mut [u8], left: Duration) -> io::Result<usize> {
        match self {
            Self::Unix(stream) => {
                stream.set_read_timeout(Some(left))?;
                stream.read(chunk)
            }
            Self::Tcp(stream) => {
                stream.set_read_timeout(Some(left))?;
                stream.read(chunk)
            }
        }
    }
}

/// Connects without blocking. A full accept queue counts as a refused connection.
fn connect_unix(path: &Path) -> Result<UnixStream, Errno> {
    let flags = SockFlag::SOCK_CLOEXEC | SockFlag::SOCK_NONBLOCK;
    let socket = socket(AddressFamily::Unix, SockType::Stream, flags, None)?;
    connect(socket.as_raw_fd(), &UnixAddr::new(path)?)?;
    Ok(UnixStream::from(socket))
}

impl HttpError {
    fn from_io(error: io::Error, timeout: Duration) -> Self {
        match error.kind() {
            ErrorKind::ConnectionRefused => Self::Refused,
            ErrorKind::ConnectionReset | ErrorKind::BrokenPipe => Self::HungUp,
            ErrorKind::WouldBlock | ErrorKind::TimedOut => Self::Timeout(timeout),
            _ => Self::Io(error),
        }
    }
}

/// Sends a request and reads the response, all within `timeout`.
pub(crate) fn exchange(
    target: Target<'_>,
    request: &Request<'_>,
    connect_timeout: Duration,
    timeout: Duration,
) -> Result<Response, HttpError> {
    let deadline = Instant::now() + timeout;
    let io = |error| HttpError::from_io(error, timeout);
    let address = target.address.map(resolve).transpose()?;
    let mut stream = Stream::open(target.socket, address, connect_timeout.min(timeout))?;
    let bytes = encode(address.unwrap_or((Ipv4Addr::LOCALHOST, 80).into()), request);
    stream.write(&bytes, remaining(deadline, timeout)?).map_err(io)?;
    let mut buffer = Vec::with_capacity(4096);
    let mut chunk = [0_u8; 4096];
    loop {
        // The deadline covers the whole response, so the read timeout is recomputed for each read.
        let read = match stream.read(&mut chunk, remaining(deadline, timeout)?) {
            Ok(read) => read,
            Err(error) if error.kind() == ErrorKind::Interrupted => continue,
            Err(error) => return Err(io(error)),
        };
        buffer.extend_from_slice(&chunk[..read]);
        if buffer.is_empty() {
            return Err(HttpError::HungUp);
        }
        if let Some(response) = parse(&buffer, read == 0)? {
            return Ok(response);
        }
    }
}

fn resolve(address: &str) -> Result<SocketAddr, HttpError> {
    if let Ok(target) = address.parse() {
        return Ok(target);
    }
    let bad = || HttpError::Address(address.to_owned());
    // Names other than localhost would need a resolver. `:6784` is the Go convention for an
    // address.
    let text = match address.strip_prefix("localhost:").or_else(|| address.strip_prefix(':')) {
        Some(port) => format!("127.0.0.1:{port}"),
        None => return Err(bad()),
    };
    // Parsed, not resolved: a resolver would double the size of a static binary.
    text.parse().map_err(|_| bad())
}

fn remaining(deadline: Instant, timeout: Duration) -> Result<Duration, HttpError> {
    let left = deadline.saturating_duration_since(Instant::now());
    if left.is_zero() { Err(HttpError::Timeout(timeout)) } else { Ok(left) }
}

/// Serializes the request. `Host` is the resolved address, because the agent accepts only an IP
/// address or `localhost` there, not every form that [`resolve`] accepts.
fn encode(host: SocketAddr, request: &Request<'_>) -> Vec<u8> {
    let mut head = format!(
        "{} {} HTTP/1.1\r\nHost: {host}\r\nConnection: close\r\nContent-Length: {}\r\n",
        request.method,
        request.path,
        request.body.len()
    );
    if !request.body.is_empty() {
        head.push_str("Content-Type: application/json\r\n");
    }
    for (name, value) in request.headers {
        head.push_str(&format!("{name}: {value}\r\n"));
    }
    head.push_str("\r\n");
    let mut bytes = head.into_bytes();
    bytes.extend_from_slice(request.body);
    bytes
}

enum Framing {
    Length(usize),
    Chunked,
    Close,
}

/// Parses the response in `buffer`. Returns `None` if it is incomplete. `closed` is true if no more
/// data will arrive.
pub fn parse(buffer: &[u8], closed: bool) -> Result<Option<Response>, HttpError> {
    let Some(end) = buffer.windows(4).position(|w| w == b"\r\n\r\n") else {
        if closed || buffer.len() > MAX_HEADER_BYTES {
            return Err(HttpError::Malformed("the headers are incomplete"));
        }
        return Ok(None);
    };
    let head = std::str::from_utf8(&buffer[..end])
        .map_err(|_| HttpError::Malformed("the headers are not valid UTF-8"))?;
    let mut lines = head.split("\r\n");
    let status: u16 = lines
        .next()
        .and_then(|line| line.strip_prefix("HTTP/1."))
        .and_then(|line| line.split(' ').nth(1))
        .and_then(|code| code.parse().ok())
        .filter(|code| (200..=599).contains(code))
        .ok_or(HttpError::Malformed("the status line is invalid"))?;
    let mut framing =
        if status == 204 || status == 304 { Framing::Length(0) } else { Framing::Close };
    for line in lines {
        let Some((name, value)) = line.split_once(':') else { continue };
        let value = value.trim();
        if name.eq_ignore_ascii_case("content-length") {
            let length = value.parse().ok().filter(|n| *n <= MAX_BODY_BYTES);
            framing = Framing::Length(
                length.ok_or(HttpError::Malformed("the Content-Length is invalid"))?,
            );
        } else if name.eq_ignore_ascii_case("transfer-encoding") {
            if !value.eq_ignore_ascii_case("chunked") {
                return Err(HttpError::Malformed("its transfer encoding is unknown"));
            }
            framing = Framing::Chunked;
            break;
        }
    }
    let rest = &buffer[end + 4..];
    if rest.len() > MAX_BODY_BYTES + MAX_HEADER_BYTES {
        return Err(HttpError::Malformed("it is too long"));
    }
    let body = match framing {
        Framing::Length(length) => rest.get(..length).map(<[u8]>::to_vec),
        Framing::Chunked => dechunk(rest)?,
        Framing::Close => closed.then(|| rest.to_vec()),
    };
    match body {
        Some(body) => Ok(Some(Response { status, body })),
        None if closed => Err(HttpError::Malformed("the body is truncated")),
        None => Ok(None),
    }
}

fn dechunk(mut rest: &[u8]) -> Result<Option<Vec<u8>>, HttpError> {
    let mut body = Vec::new();
    loop {
        let Some(end) = rest.windows(2).position(|w| w == b"\r\n") else { return Ok(None) };
        let size = std::str::from_utf8(&rest[..end])
            .ok()
            .map(|text| text.split(';').next().unwrap_or_default().trim())
            .and_then(|text| usize::from_str_radix(text, 16).ok())
            .filter(|size| body.len() + size.min(&(MAX_BODY_BYTES + 1)) <= MAX_BODY_BYTES)
            .ok_or(HttpError::Malformed("a chunk size is invalid"))?;
        if size == 0 {
            return Ok(Some(body));
        }
        let start = end + 2;
        let Some(chunk) = rest.get(start..start + size) else { return Ok(None) };
        body.extend_from_slice(chunk);
        let Some(next) = rest.get(start + size + 2..) else { return Ok(None) };
        rest = next;
    }
}

/// Percent-encodes one segment of a path.
pub fn encode_segment(text: &str) -> String {
    let mut out = String::with_capacity(text.len());
    for byte in text.bytes() {
        if byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'.' | b'_' | b'~') {
            out.push(char::from(byte));
        } else {
            out.push_str(&format!("%{byte:02X}"));
        }
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    fn body(text: &str, closed: bool) -> Option<Vec<u8>> {
        parse(text.as_bytes(), closed).unwrap().map(|r| r.body)
    }

    #[test]
    fn all_three_body_framings_are_parsed() {
        let fixed = "HTTP/1.1 200 OK\r\ncontent-length: 2\r\n\r\nok";
        assert_eq!(body(fixed, false).unwrap(), b"ok");
        assert_eq!(body(&fixed[..fixed.len() - 1], false), None);
        assert!(parse(&fixed.as_bytes()[..fixed.len() - 1], true).is_err());
        let chunked =
            "HTTP/1.1 503 X\r\nTransfer-Encoding: chunked\r\n\r\n2\r\nok\r\n1;x\r\n!\r\n0\r\n\r\n";
        assert_eq!(
            parse(chunked.as_bytes(), false).unwrap().unwrap(),
            Response { status: 503, body: b"ok!".to_vec() }
        );
        for cut in 0..chunked.len() - 4 {
            assert_eq!(parse(&chunked.as_bytes()[..cut], false).unwrap(), None, "{cut}");
        }
        let close = "HTTP/1.0 200 OK\r\n\r\nall";
        assert_eq!(body(close, false), None);
        assert_eq!(body(close, true).unwrap(), b"all");
        assert_eq!(body("HTTP/1.1 204 No Content\r\n\r\n", false).unwrap(), b"");
    }

    #[test]
    fn malformed_responses_are_rejected() {
        for text in [
            "SSH-2.0\r\n\r\n",
            "HTTP/1.1 abc\r\n\r\n",
            "HTTP/1.1 99 x\r\n\r\n",
            "HTTP/1.1 200 x\r\ncontent-length: 99999999\r\n\r\n",
            "HTTP/1.1 200 x\r\ntransfer-encoding: gzip\r\n\r\n",
            "HTTP/1.1 200 x\r\ntransfer-encoding: chunked\r\n\r\nffffffffffffffff\r\n",
        ] {
            assert!(parse(text.as_bytes(), false).is_err(), "{text}");
        }
    }

    #[test]
    fn addresses_and_segments() {
        assert!(
            resolve("127.0.0.1:6784").is_ok()
                && resolve("localhost:1").is_ok()
                && resolve(":1").is_ok()
        );
        assert!(resolve("example.org:1").is_err() && resolve("").is_err());
        assert_eq!(encode_segment("eth0-ü/."), "eth0-%C3%BC%2F.");
    }

    /// The agent rejects a `Host` that is neither an IP address nor localhost.
    #[test]
    fn the_host_header_is_the_resolved_address() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let at = listener.local_addr().unwrap();
        for given in [format!(":{}", at.port()), format!("localhost:{}", at.port()), at.to_string()]
        {
            let head = std::thread::scope(|scope| {
                let agent = scope.spawn(|| {
                    let (mut stream, _) = listener.accept().unwrap();
                    let mut chunk = [0; 1024];
                    let read = stream.read(&mut chunk).unwrap();
                    stream.write_all(b"HTTP/1.1 204 No Content\r\n\r\n").unwrap();
                    String::from_utf8_lossy(&chunk[..read]).into_owned()
                });
                let target = Target { socket: Path::new("/nobody/there"), address: Some(&given) };
                let request = Request { method: "GET", path: "/", headers: &[], body: &[] };
                let timeout = Duration::from_secs(10);
                exchange(target, &request, timeout, timeout).unwrap();
                agent.join().unwrap()
            });
            assert!(head.contains(&format!("\r\nHost: {at}\r\n")), "{given}: {head}");
        }
    }

    proptest::proptest! {
        #[test]
        fn never_panics(bytes in proptest::collection::vec(proptest::num::u8::ANY, 0..300), closed: bool) {
            let _ = parse(&bytes, closed);
            let _ = dechunk(&bytes);
            let mut with_head = b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n".to_vec();
            with_head.extend(bytes);
            let _ = parse(&with_head, closed);
        }
    }
}
