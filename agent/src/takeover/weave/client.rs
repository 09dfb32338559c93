//! Client for the local HTTP API of Weave Net's agent.

use std::collections::BTreeMap;
use std::io::{Read, Write};
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpStream};
use std::time::Duration;

use anyhow::{Context, Result, bail};
use ipnet::IpNet;
use serde::Deserialize;

use super::ring::Report;
use weft_host::collections::CollectTree;

/// The address of Weave Net's local HTTP API, unless `WEAVE_HTTP_ADDR` overrides it.
pub(super) const API_ADDRESS: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 6784);
/// Timeout for a request to Weave Net's agent. It is generous, because that agent writes to disk
/// before it responds.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
const MAX_RESPONSE_BYTES: u64 = 256 << 20;

#[derive(Deserialize)]
struct Owned {
    owned: Option<Vec<Owner>>,
}

#[derive(Deserialize)]
struct Owner {
    containerid: String,
    addrs: Vec<IpNet>,
}

pub(super) fn report() -> Result<Report> {
    Ok(serde_json::from_slice(&request("GET", "/report")?)?)
}

/// Addresses in use on this node, by container.
pub(super) fn owned() -> Result<BTreeMap<String, Vec<IpAddr>>> {
    let all: Owned = serde_json::from_slice(&request("GET", "/ip")?)?;
    let addresses = |owner: &Owner| owner.addrs.iter().map(IpNet::addr).collect();
    let all = all.owned.unwrap_or_default().into_iter();
    Ok(all.map(|owner| (owner.containerid.clone(), addresses(&owner))).collect_tree())
}

/// Assigns an address to a container.
pub(super) fn claim(container: &str, address: IpNet) -> Result<()> {
    request("PUT", &format!("/ip/{container}/{}/{}", address.addr(), address.prefix_len()))
        .map(drop)
}

/// Frees one address of a container, or all of them if `address` is `None`.
pub(super) fn free(container: &str, address: Option<IpAddr>) -> Result<()> {
    let address = address.map(|ip| format!("/{ip}")).unwrap_or_default();
    request("DELETE", &format!("/ip/{container}{address}")).map(drop)
}

fn request(method: &str, path: &str) -> Result<Vec<u8>> {
    let send = || {
        let mut stream = TcpStream::connect_timeout(&API_ADDRESS, REQUEST_TIMEOUT)?;
        stream.set_read_timeout(Some(REQUEST_TIMEOUT))?;
        // With HTTP/1.0, the server closes the connection after the response. Send the request in
        // one write: separate writes are much slower, because each waits for the previous one to be
        // acknowledged.
        let head = format!("{method} {path} HTTP/1.0\r\nAccept: application/json\r\n\r\n");
        stream.write_all(head.as_bytes())?;
        let mut response = Vec::new();
        stream.take(MAX_RESPONSE_BYTES).read_to_end(&mut response)?;
        std::io::Result::Ok(response)
    };
    let response =
        send().with_context(|| format!("Weave Net's agent does not answer at {API_ADDRESS}"))?;
    let (code, body) = parse(&response).context("the response is not from Weave Net's agent")?;
    if !(200..300).contains(&code) {
        let message = String::from_utf8_lossy(body);
        bail!("Weave Net's agent rejected {method} {path}: {code} {}", message.trim());
    }
    Ok(body.to_vec())
}

fn parse(response: &[u8]) -> Option<(u16, &[u8])> {
    let end = response.windows(4).position(|bytes| bytes == b"\r\n\r\n")?;
    let head = str::from_utf8(response.get(..end)?).ok()?;
    Some((head.split(' ').nth(1)?.parse().ok()?, response.get(end + 4..)?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_response_is_split_into_status_and_body() {
        assert_eq!(parse(b"HTTP/1.0 200 OK\r\nA: b\r\n\r\n{}"), Some((200, &b"{}"[..])));
        assert_eq!(parse(b"HTTP/1.0 204 No Content\r\n\r\n"), Some((204, &b""[..])));
        assert_eq!(parse(b"SSH-2.0-OpenSSH\r\n"), None);
    }
}
