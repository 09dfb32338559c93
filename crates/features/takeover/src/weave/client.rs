//! Client for the local HTTP API of Weave Net's agent.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::time::Duration;

use anyhow::{Context, Result, bail};
use ipnet::IpNet;
use serde::Deserialize;
use weft_http::{Error, Request};

use super::ring::Report;

/// The address of Weave Net's local HTTP API, unless `WEAVE_HTTP_ADDR` overrides it.
pub(super) const API_ADDRESS: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 6784);
/// Timeout for a request to Weave Net's agent. It is generous, because that agent writes to disk
/// before it responds.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
const MAX_RESPONSE_BYTES: usize = 256 << 20;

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
    Ok(all.map(|owner| (owner.containerid.clone(), addresses(&owner))).collect())
}

/// Assigns an address to a container.
pub(super) fn claim(container: &str, address: IpNet) -> Result<()> {
    request("PUT", &format!("/ip/{container}/{}/{}", address.addr(), address.prefix_len()))
        .map(drop)
}

/// Frees one address of a container, or all of them if `address` is `None`.
pub(super) fn free(container: &str, address: Option<IpAddr>) -> Result<()> {
    let address = address.map_or_default(|ip| format!("/{ip}"));
    request("DELETE", &format!("/ip/{container}{address}")).map(drop)
}

fn request(method: &str, path: &str) -> Result<Vec<u8>> {
    let request = Request::new(method, &API_ADDRESS.to_string(), path)
        .header("accept", "application/json")
        .max_response_bytes(MAX_RESPONSE_BYTES);
    let send = || {
        request.send_blocking(weft_http::connect(API_ADDRESS, REQUEST_TIMEOUT, REQUEST_TIMEOUT)?)
    };
    let response = match send() {
        Err(Error::Io(cause)) => Err(cause)
            .with_context(|| format!("Weave Net's agent does not answer at {API_ADDRESS}")),
        other => other.context("the response is not from Weave Net's agent"),
    }?;
    if !response.is_success() {
        let (code, message) = (response.code, response.text());
        bail!("Weave Net's agent rejected {method} {path}: {code} {}", message.trim());
    }
    Ok(response.body)
}
