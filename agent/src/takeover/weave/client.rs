//! The local API of Weave Net's agent.

use std::collections::BTreeMap;
use std::io::{Read, Write};
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpStream};
use std::time::Duration;

use anyhow::{Context, Result, bail};
use ipnet::IpNet;
use serde::Deserialize;

use super::ring::Report;
use weft_host::collections::CollectTree;

/// Where it listens, unless `WEAVE_HTTP_ADDR` says otherwise.
pub(super) const ADDRESS: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 6784);
/// It writes to its disk before it answers.
const PATIENCE: Duration = Duration::from_secs(10);
const LONGEST: u64 = 256 << 20;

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

/// Notes that a container has an address.
pub(super) fn claim(container: &str, address: IpNet) -> Result<()> {
    request("PUT", &format!("/ip/{container}/{}/{}", address.addr(), address.prefix_len()))
        .map(drop)
}

/// Frees one address of a container, or all.
pub(super) fn free(container: &str, address: Option<IpAddr>) -> Result<()> {
    let address = address.map(|ip| format!("/{ip}")).unwrap_or_default();
    request("DELETE", &format!("/ip/{container}{address}")).map(drop)
}

fn request(method: &str, path: &str) -> Result<Vec<u8>> {
    let ask = || {
        let mut stream = TcpStream::connect_timeout(&ADDRESS, PATIENCE)?;
        stream.set_read_timeout(Some(PATIENCE))?;
        // After an answer to this version the connection ends. In pieces it would take far longer: each
        // waits until the one before has arrived.
        let head = format!("{method} {path} HTTP/1.0\r\nAccept: application/json\r\n\r\n");
        stream.write_all(head.as_bytes())?;
        let mut answer = Vec::new();
        stream.take(LONGEST).read_to_end(&mut answer)?;
        std::io::Result::Ok(answer)
    };
    let answer =
        ask().with_context(|| format!("Weave Net's agent does not answer at {ADDRESS}"))?;
    let (code, body) = parse(&answer).context("what answers is not Weave Net's agent")?;
    if !(200..300).contains(&code) {
        let said = String::from_utf8_lossy(body);
        bail!("Weave Net's agent refuses {method} {path}: {code} {}", said.trim());
    }
    Ok(body.to_vec())
}

fn parse(answer: &[u8]) -> Option<(u16, &[u8])> {
    let end = answer.windows(4).position(|bytes| bytes == b"\r\n\r\n")?;
    let head = str::from_utf8(answer.get(..end)?).ok()?;
    Some((head.split(' ').nth(1)?.parse().ok()?, answer.get(end + 4..)?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_answer_has_a_code_and_a_body() {
        assert_eq!(parse(b"HTTP/1.0 200 OK\r\nA: b\r\n\r\n{}"), Some((200, &b"{}"[..])));
        assert_eq!(parse(b"HTTP/1.0 204 No Content\r\n\r\n"), Some((204, &b""[..])));
        assert_eq!(parse(b"SSH-2.0-OpenSSH\r\n"), None);
    }
}
