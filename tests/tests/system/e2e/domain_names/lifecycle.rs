//! How long addresses stay allowed: TTLs, policy changes, restarts and repairs.

use std::net::UdpSocket;
use std::time::Duration;

use anyhow::ensure;
use weft_tests::conditions::wait_healthy;
use weft_tests::{Result, WAIT_TIMEOUT, wait_until};

use super::lab::{HOSTS, Lab, NAMES, host, policy};

#[test]
#[ignore = "needs CoreDNS: make e2e"]
fn open_connections_outlive_the_ttl_but_not_their_rule() -> Result {
    let mut lab = Lab::start(&[("POLICY_DNS_MIN_TTL", "3s")])?;
    let open = |name| lab.connect("shop/web", lab.resolve("shop/web", name)?);
    let older_than_policy = open("a1.test")?;
    lab.allow(NAMES)?;
    let mut kept = [older_than_policy, open("lasting.cdn.test")?, open("a2.test")?];
    let mut revoked = open("c3.app.test")?;
    wait_until("the TTL to expire", WAIT_TIMEOUT, || lab.is_denied("shop/web", host(3)))?;
    revoked.request()?;
    lab.connect("shop/web", host(HOSTS))?;
    for should_restart in [false, true] {
        if should_restart {
            lab.inner.cluster.node_mut(1).restart()?;
            lab.allow(NAMES)?;
            // Another name for the same address says nothing about the older connection.
            lab.resolve("shop/web", "h2.test")?;
            revoked = lab.connect("shop/web", lab.resolve("shop/web", "c4.app.test")?)?;
        }
        lab.allow(&["*.cdn.test"])?;
        wait_until("a reset", WAIT_TIMEOUT, || Ok(revoked.request().is_err()))?;
        kept.iter_mut().try_for_each(|it| it.request().map(drop))?;
    }
    Ok(())
}

#[test]
#[ignore = "needs CoreDNS: make e2e"]
fn a_udp_flow_without_replies_outlives_the_ttl_but_not_its_rule() -> Result {
    const SYSLOG_PORT: u16 = 514;
    let lab = Lab::start(&[("POLICY_DNS_MIN_TTL", "3s")])?;
    let allow = |names| {
        lab.inner.api.put(&policy("shop", names, SYSLOG_PORT))?;
        lab.inner.converge()
    };
    allow(NAMES)?;
    let server = lab.inner.cluster.underlay().run(|| UdpSocket::bind((host(1), SYSLOG_PORT)))??;
    let open =
        || Ok::<_, anyhow::Error>(lab.netns("shop/web").run(|| UdpSocket::bind("0.0.0.0:0"))??);
    let delivers = |client: &UdpSocket, timeout| -> Result<bool> {
        server.set_read_timeout(Some(timeout))?;
        client.send_to(b"x", server.local_addr()?)?;
        Ok(server.recv(&mut [0]).is_ok())
    };
    let (early, late, silence) = (open()?, open()?, Duration::from_millis(300));
    lab.resolve("shop/web", "h1.cdn.test")?;
    ensure!(delivers(&early, WAIT_TIMEOUT)?);
    wait_until("the TTL to expire", WAIT_TIMEOUT, || {
        ensure!(delivers(&early, WAIT_TIMEOUT)?);
        let table = lab.inner.cluster.node(1).exec(&["nft", "list table inet weft-policy"])?;
        Ok(!table.contains(&host(1).to_string()))
    })?;
    ensure!(delivers(&early, WAIT_TIMEOUT)?, "the open flow was cut off");
    ensure!(!delivers(&late, silence)? && !delivers(&late, silence)?, "a new flow was allowed");
    allow(&["*.app.test"])?;
    wait_until("the end of the flow", WAIT_TIMEOUT, || Ok(!delivers(&early, silence)?)).map(drop)
}

/// cilium#21059, cilium#30984. The client also ignores the TTL of one second (cilium#14320).
#[test]
#[ignore = "needs CoreDNS: make e2e"]
fn dns_and_allowed_addresses_survive_a_crash_and_a_flush_but_not_their_pod() -> Result {
    let mut lab = Lab::start(&[("POLICY_DNS_MIN_TTL", "1h")])?;
    lab.allow(NAMES)?;
    lab.resolve("shop/web", "a1.test")?;
    lab.inner.cluster.node_mut(1).kill9()?;
    lab.connect("shop/web", lab.resolve("shop/web", "a1.test")?)?;
    ensure!(lab.is_denied("shop/web", lab.resolve("shop/web", "a2.test")?)?);
    lab.inner.cluster.node_mut(1).start()?;
    lab.inner.converge()?;
    lab.connect("shop/web", lab.resolve("shop/web", "a2.test")?)?;

    let node = lab.inner.cluster.node(1);
    node.exec(&["nft", "delete table inet weft-policy; delete table inet weft-dns"])?;
    wait_until("the repair", WAIT_TIMEOUT, || {
        Ok(node.exec(&["nft", "list table inet weft-dns"])?.contains("hook forward")
            && lab.is_denied("shop/web", host(3))?)
    })?;
    lab.resolve("shop/web", "a3.test")?;
    (1..=3).try_for_each(|it| lab.connect("shop/web", host(it)).map(drop))?;
    wait_healthy([node])?;

    let web = lab.inner.pods["shop/web"].clone();
    let has_grants = |lab: &Lab| {
        lab.inner
            .cluster
            .node(1)
            .exec(&["nft", "list table inet weft-policy"])
            .map(|it| it.contains(&host(1).to_string()))
    };
    ensure!(has_grants(&lab)?);
    lab.inner.remove("shop", "web", &web)?;
    ensure!(!has_grants(&lab)?, "the next pod with this address would inherit the grants");
    Ok(())
}
