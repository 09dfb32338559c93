//! `agent network expose` connects a node with the containers of a network.

use std::net::{IpAddr, TcpListener, TcpStream};

use anyhow::{Context, ensure};
use serde_json::{Value, json};
use weft_lab::netns::Netns;
use weft_tests::{Cluster, Node, Result, WAIT_TIMEOUT};

use super::{Container, create, is_answered, wait_reach};
use crate::diagnose::{run_agent, wait_for_output};

fn expose(node: &Node) -> Result<Vec<IpAddr>> {
    let output: Value = serde_json::from_str(&run_agent(node, "network expose app -o json")?.text)?;
    Ok(serde_json::from_value(output["addresses"].clone())?)
}

/// Connects to a server that listens on all addresses, and returns the client address that it sees.
fn client_address(client: &Netns, server: &Netns, to: IpAddr) -> Result<IpAddr> {
    let listener = server.run(|| TcpListener::bind("[::]:0"))??;
    let to = (to, listener.local_addr()?.port()).into();
    let _stream = client.run(|| TcpStream::connect_timeout(&to, WAIT_TIMEOUT))??;
    Ok(listener.accept()?.1.ip().to_canonical())
}

#[test]
fn an_exposed_node_is_in_the_network_until_it_is_hidden() -> Result {
    let mut cluster = Cluster::builder().nodes(2).range("10.32.0.0/12,fd00:32::/48").start()?;
    create(cluster.node(2), "app --subnet 10.47.1.0/24 --subnet fd00:32:0:47::/64")?;
    create(cluster.node(2), "other --subnet 10.47.2.0/24")?;
    let member = Container::start(cluster.node(2), &json!({"name": "app"}))?;
    let stranger = Container::start(cluster.node(2), &json!({"name": "other"}))?;
    let (host, first) =
        (cluster.node(1).netns().clone(), member.addresses().next().context("no address")?);
    wait_for_output(cluster.node(1), "network ls", 0, &["app", "other"])?;
    wait_for_output(cluster.node(1), "network expose typo", 1, &["there is no network `typo`"])?;
    ensure!(!is_answered(&host, first)?);

    let exposed = expose(cluster.node(1))?;
    ensure!(exposed.len() == 2 && expose(cluster.node(1))? == exposed, "{exposed:?}");
    for (own, theirs) in exposed.iter().copied().zip(member.addresses()) {
        wait_reach(&host, theirs)?;
        ensure!(client_address(&host, &member.netns, theirs)? == own);
        ensure!(client_address(&member.netns, &host, own)? == theirs);
    }
    ensure!(!is_answered(&stranger.netns, exposed[0])?);
    ensure!(!is_answered(&host, stranger.addresses().next().context("no address")?)?);

    cluster.power_cut(1, &[])?;
    cluster.node_mut(1).start()?;
    cluster.wait_ready()?;
    let (node, host) = (cluster.node(1), cluster.node(1).netns());
    wait_reach(&host, first)?;
    ensure!(node.exec(&["nft", "list table inet weft"])?.contains("snat ip to 10.47.1."));
    wait_for_output(node, "network hide app", 0, &["has no address"])?;
    let rules = node.exec(&["nft", "list table inet weft"])?;
    ensure!(!rules.contains("snat ip to 10.47.1.") && !is_answered(&host, first)?, "{rules}");
    Ok(())
}
