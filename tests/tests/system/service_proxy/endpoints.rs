//! What happens to clients when endpoints change.

use std::time::Duration;

use anyhow::ensure;
use serde_json::json;
use weft_proto::Family;
use weft_tests::services::echo::{Connection, Transport};
use weft_tests::services::load::Load;
use weft_tests::services::{proxy_status, wait_synced};
use weft_tests::{Result, WAIT_TIMEOUT, wait_until};

use super::lab::*;

#[test]
fn udp_flows_leave_removed_endpoints_and_tcp_connections_stay() -> Result {
    let mut lab = Lab::start(&[])?;
    let client = lab.pod('a');
    // These flows begin before the Service exists, so their conntrack entries have no DNAT.
    let mut flows = Vec::new();
    for to in lab.frontends()? {
        let mut flow = client.run(|| Connection::open(Transport::Udp, to, PROBE_TIMEOUT))??;
        ensure!(flow.request().is_err());
        flows.push(flow);
    }
    let mut wait_flows = |server: Option<&str>| -> Result {
        for flow in &mut flows {
            wait_until(&format!("{flow:?} to reach {server:?}"), WAIT_TIMEOUT, || {
                Ok(flow.request().ok().map(|reply| reply.server).as_deref() == server)
            })?;
        }
        Ok(())
    };
    lab.serve("b")?;
    wait_flows(Some("b"))?;
    let to = CLUSTER_IP.at(Family::V6)?;
    let mut tcp = connect(&client, Transport::Tcp, to)?;

    lab.put_endpoints("Bc")?;
    wait_servers(&lab.node(1).netns(), to, "c")?;
    wait_flows(Some("b"))?;
    lab.put_endpoints("c")?;
    wait_flows(Some("c"))?;
    lab.put_endpoints("")?;
    wait_flows(None)?;
    lab.put_endpoints("b")?;
    wait_flows(Some("b"))?;
    // The endpoint is replaced while the agent is down.
    lab.cluster.node_mut(1).kill9()?;
    lab.put_endpoints("c")?;
    lab.cluster.node_mut(1).start()?;
    wait_flows(Some("c"))?;
    lab.api()?.delete("services", "default", "web")?;
    wait_flows(None)?;
    ensure!(tcp.request()?.server == "b");

    // The Service is deleted while the agent is down, and the cache file does not list it.
    lab.serve("b")?;
    wait_flows(Some("b"))?;
    lab.cluster.node_mut(1).kill9()?;
    std::fs::remove_file(lab.node(1).spec().state_dir().join("services.json"))?;
    lab.api()?.delete("services", "default", "web")?;
    lab.cluster.node_mut(1).start()?;
    wait_flows(None)
}

#[test]
fn no_connection_fails_while_endpoints_change() -> Result {
    let lab = Lab::start(&[])?;
    lab.serve("abc")?;
    let load = Load::start(&lab.pod('a'), &lab.frontends()?, 32)?;
    for (endpoints, ready) in [("Abc", "bc"), ("ABc", "c"), ("ABC", "abc"), ("aBC", "a")].repeat(5)
    {
        lab.put_endpoints(endpoints)?;
        wait_until(&format!("{endpoints} in the kernel"), WAIT_TIMEOUT, || {
            let servers =
                (0..24).map(|_| Ok(request(&lab.outside(), CLUSTER_IP.at(Family::V6)?)?.server));
            Ok(String::from_iter(servers.collect::<Result<std::collections::BTreeSet<_>>>()?)
                == ready)
        })?;
    }
    load.stop()?;
    ensure!(proxy_status(lab.node(1))?.repairs == 0, "an update was rejected");
    Ok(())
}

#[test]
fn session_affinity_spans_frontends_and_restarts_and_ends_with_the_endpoint() -> Result {
    let mut lab = Lab::start(&[])?;
    lab.put_service(json!({"sessionAffinity": "ClientIP"}))?;
    lab.put_endpoints("c")?;
    let wait_all = |lab: &Lab, frontends: &[_], server| -> Result {
        for client in [lab.pod('a'), lab.outside()] {
            frontends.iter().try_for_each(|to| wait_servers(&client, *to, server))?;
        }
        Ok(())
    };
    wait_all(&lab, &[CLUSTER_IP.at(Family::V4)?, CLUSTER_IP.at(Family::V6)?], "c")?;
    lab.put_endpoints("abc")?;
    lab.cluster.node_mut(1).restart()?;
    wait_synced(lab.node(1))?;
    wait_all(&lab, &lab.frontends()?, "c")?;
    lab.put_endpoints("b")?;
    wait_all(&lab, &lab.frontends()?, "b")?;
    lab.serve("abc")
}

#[test]
fn session_affinity_is_renewed_by_connections_and_then_expires() -> Result {
    const AFFINITY_TIMEOUT: Duration = Duration::from_secs(5);
    let lab = Lab::start(&[])?;
    let config = json!({"clientIP": {"timeoutSeconds": AFFINITY_TIMEOUT.as_secs()}});
    lab.put_service(json!({"sessionAffinity": "ClientIP", "sessionAffinityConfig": config}))?;
    lab.put_endpoints("c")?;
    let (client, to) = (lab.pod('a'), CLUSTER_IP.at(Family::V4)?);
    wait_servers(&client, to, "c")?;
    lab.put_endpoints("abc")?;
    let start = std::time::Instant::now();
    while start.elapsed() < AFFINITY_TIMEOUT * 2 {
        ensure!(request(&client, to)?.server == "c");
        std::thread::sleep(Duration::from_millis(100));
    }
    let has_entry = || -> Result<bool> {
        let map = lab.node(1).exec(&["nft", "list map inet weft-services affinity4"])?;
        Ok(map.contains("expires"))
    };
    ensure!(has_entry()?);
    wait_until("the affinity to expire", WAIT_TIMEOUT, || Ok(!has_entry()?)).map(drop)
}

#[test]
fn session_affinity_works_with_the_local_policy_and_leaves_unready_pods() -> Result {
    let lab = Lab::start(&[])?;
    lab.put_service(json!({"sessionAffinity": "ClientIP", "externalTrafficPolicy": "Local"}))?;
    let (client, to) = (lab.outside(), BALANCER_IP.at(Family::V4)?);
    for (endpoints, in_kernel, expected) in [("ac", 18, "a"), ("abc", 30, "a"), ("Abc", 18, "b")] {
        lab.put_endpoints(endpoints)?;
        wait_until(endpoints, WAIT_TIMEOUT, || {
            Ok(proxy_status(lab.node(1))?.endpoints == in_kernel)
        })?;
        wait_servers(&client, to, expected)?;
    }
    Ok(())
}
