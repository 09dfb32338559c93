//! Connections that only `FAST_PATH=first-packet` tracks survive a downgrade.

use std::net::SocketAddr;

use anyhow::Context;
use weft_tests::services::echo::{ECHO_PORT, EchoServer, Transport};
use weft_tests::{Cluster, Result};

use crate::fast_path::first_packet::open_untracked_from;
use crate::upgrade::common::Versions;

#[test]
#[ignore = "needs binaries of an earlier version: make test-upgrade"]
fn untracked_connections_survive_a_downgrade() -> Result {
    let Versions { old, new } = Versions::find()?;
    let mut cluster = Cluster::builder().nodes(2).binaries(&old).start()?;
    let pods = cluster.add_pods(1)?;
    cluster.assert_reachable(&pods)?;
    let _server = EchoServer::start(&pods[1].netns(), "server")?;

    let node = cluster.node_mut(1);
    node.terminate()?;
    node.use_binaries(&new);
    node.spec_mut().env.push(("FAST_PATH".to_owned(), "first-packet".to_owned()));
    node.start()?;
    let to = SocketAddr::new(pods[1].address(), ECHO_PORT);
    let open = |transport| open_untracked_from(node, &pods[0].netns(), transport, to);
    let mut connections = [open(Transport::Udp)?, open(Transport::Tcp)?];

    node.terminate()?;
    node.use_binaries(&old);
    node.spec_mut().env.pop();
    node.start()?;
    // With this rule, conntrack cannot pick up a connection that has lost its state.
    let rule = "type filter hook forward priority 0; ct state new,invalid drop;";
    node.exec(&["nft", &format!("table inet other {{ chain c {{ {rule} }}; }}")])?;
    cluster.wait_ready()?;
    connections
        .iter_mut()
        .try_for_each(|it| it.request().map(drop).with_context(|| format!("{it:?}")))
}
