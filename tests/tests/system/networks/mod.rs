//! Named networks, with containers that the tests attach through the agent's API as Docker's driver
//! does.

mod addresses;
mod host_access;
mod isolation;

use std::net::IpAddr;
use std::time::Duration;

use anyhow::{Context, ensure};
use serde_json::{Value, json};
use weft_lab::http::Response;
use weft_lab::netns::Netns;
use weft_lab::probe::EchoSocket;
use weft_proto::api::{Attachment, LeaseInfo};
use weft_proto::attachment::Alias;
use weft_proto::names::parse_mac;
use weft_tests::{Node, Result, WAIT_TIMEOUT, wait_until};

use crate::diagnose::wait_for_output;

/// Creates a network on a node with `agent network create`.
pub(crate) fn create(node: &Node, arguments: &str) -> Result {
    wait_for_output(node, &format!("network create {arguments}"), 0, &["uses the network"])
        .map(drop)
}

/// Sends an attach request for the container `id`. `network` is its `named_network`.
fn request_lease(node: &Node, id: &str, network: &Value) -> Result<Response> {
    let body = json!({"container_id": id, "ifname": "eth0", "named_network": network});
    node.request("POST", "/v1/attachments", body.to_string().as_bytes())
}

pub(crate) fn lease(node: &Node, id: &str, network: &Value) -> Result<Attachment> {
    let response = request_lease(node, id, network)?;
    ensure!(response.is_success(), "{id}: {}", response.text());
    Ok(serde_json::from_slice(&response.body)?)
}

/// Returns the leases of containers, without the node's own address.
pub(crate) fn leases(node: &Node) -> Result<Vec<LeaseInfo>> {
    let all: Vec<LeaseInfo> = node.request("GET", "/v1/attachments", b"")?.json()?;
    Ok(all.into_iter().filter(|lease| !lease.host_ifname.is_empty()).collect())
}

pub(crate) fn release(node: &Node, id: &str) -> Result {
    let response = node.request("DELETE", &format!("/v1/attachments/{id}/eth0"), b"")?;
    ensure!(response.is_success(), "{id}: {}", response.text());
    Ok(())
}

/// Returns true if an echo request from `netns` is answered within 250 ms.
fn is_answered(netns: &Netns, address: IpAddr) -> Result<bool> {
    Ok(EchoSocket::open(netns, address)?.ping(1, 56, Duration::from_millis(250))?.is_some())
}

pub(crate) fn wait_reach(netns: &Netns, address: IpAddr) -> Result {
    let what = format!("{} to reach {address}", netns.name());
    wait_until(&what, WAIT_TIMEOUT, || is_answered(netns, address)).map(drop)
}

/// A network namespace whose interface has NOARP, like its host-side veth.
pub(crate) struct Container {
    pub netns: Netns,
    attachment: Attachment,
}

impl Container {
    /// Attaches a new container. Unlike Docker, it routes everything through this interface.
    pub(crate) fn start(node: &Node, network: &Value) -> Result<Self> {
        let plan = node.sandbox()?;
        let attachment = lease(node, &plan.container_id, network)?;
        let Attachment { key, host_ifname: veth, mac, mtu, addresses, .. } = attachment.clone();
        let (pod, uid, origin) = (None, None, None);
        let alias = Alias { key, addresses, pod, uid, origin, mac: parse_mac(&mac) };
        let alias = alias.to_text().context("the alias is too long")?;
        node.netns().ip(&format!(
            "link add {veth} address {mac} mtu {mtu} arp off type veth \
                 peer name eth0 address {mac} mtu {mtu} netns {}\n\
             link set {veth} alias \"{alias}\" up\n",
            plan.netns
        ))?;
        let netns = Netns::named(&plan.netns);
        netns.ip("link set lo up\nlink set eth0 arp off up\n")?;
        for address in &attachment.addresses {
            let all = if address.is_ipv6() { "::/0" } else { "0.0.0.0/0" };
            netns.ip(&format!("address add {address} dev eth0\nroute add {all} dev eth0\n"))?;
        }
        Ok(Self { netns, attachment })
    }

    pub(crate) fn addresses(&self) -> impl Iterator<Item = IpAddr> + '_ {
        self.attachment.addresses.iter().copied()
    }
}
