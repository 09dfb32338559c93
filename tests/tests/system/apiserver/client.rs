//! A minimal HTTP client that opens one connection per request.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use serde_json::Value;
use weft_tests::{ApiServer, Result};

pub(crate) const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
pub(crate) const JSON: &str = "application/json";

/// An HTTP response whose body has not been read yet.
pub(crate) struct HttpResponse {
    pub(crate) code: u16,
    pub(crate) head: String,
    pub(crate) body: BufReader<TcpStream>,
    chunked: bool,
}

pub(crate) fn send(
    to: SocketAddr,
    method: &str,
    path: &str,
    headers: &str,
    body: &str,
) -> Result<HttpResponse> {
    let mut stream = TcpStream::connect_timeout(&to, REQUEST_TIMEOUT)?;
    stream.set_read_timeout(Some(REQUEST_TIMEOUT))?;
    let length = body.len();
    write!(
        stream,
        "{method} {path} HTTP/1.1\r\nHost: x\r\nConnection: close\r\n{headers}\
         Content-Length: {length}\r\n\r\n{body}"
    )?;
    let mut reader = BufReader::new(stream);
    let mut head = String::new();
    while !head.ends_with("\r\n\r\n") {
        ensure!(reader.read_line(&mut head)? > 0, "the response ends inside its header: {head}");
    }
    let code = head.split(' ').nth(1).context("no status code")?.parse()?;
    let chunked = head.to_ascii_lowercase().contains("transfer-encoding: chunked");
    Ok(HttpResponse { code, head, body: reader, chunked })
}

impl HttpResponse {
    pub(crate) fn json(mut self) -> Result<Value> {
        let mut body = String::new();
        ensure!(!self.chunked, "only watches use chunked encoding");
        self.body.read_to_string(&mut body)?;
        serde_json::from_str(&body).with_context(|| format!("not JSON: {body}"))
    }

    /// Reads the events in the next chunk of a watch. Returns `None` when the watch has ended.
    pub(crate) fn events(&mut self) -> Result<Option<Vec<Value>>> {
        let mut size = String::new();
        self.body.read_line(&mut size)?;
        if size.is_empty() {
            bail!("the watch connection was closed without a final chunk");
        }
        let size = usize::from_str_radix(size.trim(), 16)?;
        let mut chunk = vec![0; size + 2];
        self.body.read_exact(&mut chunk)?;
        let lines = std::str::from_utf8(&chunk[..size])?.lines();
        let events: Vec<_> =
            lines.map(serde_json::from_str).collect::<std::result::Result<_, _>>()?;
        Ok((size > 0).then_some(events))
    }

    /// Reads at least `count` events and returns the type, name and resource version of each.
    pub(crate) fn next_events(&mut self, count: usize) -> Result<Vec<(String, String, String)>> {
        let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
        let mut seen = Vec::new();
        while seen.len() < count {
            let events = self.events()?.context("the watch has ended")?;
            seen.extend(events.iter().map(|event| {
                let meta = &event["object"]["metadata"];
                (text(&event["type"]), text(&meta["name"]), text(&meta["resourceVersion"]))
            }));
        }
        Ok(seen)
    }
}

pub(crate) fn get(server: &ApiServer, path: &str) -> Result<Value> {
    send(server.address(), "GET", path, "", "")?.json()
}

pub(crate) fn watch(server: &ApiServer, path: &str) -> Result<HttpResponse> {
    let response = send(server.address(), "GET", path, "", "")?;
    ensure!(response.code == 200 && response.chunked, "not a watch response: {}", response.head);
    Ok(response)
}

pub(crate) fn names(list: &Value) -> Vec<&str> {
    let items = list["items"].as_array();
    items.into_iter().flatten().filter_map(|item| item["metadata"]["name"].as_str()).collect()
}
