//! `agent trace` reports the route, policy or rule that decides a packet's fate.

use std::net::{SocketAddr, TcpListener};

use anyhow::ensure;
use serde_json::json;
use weft_lab::netns::Netns;
use weft_tests::apiserver::objects;
use weft_tests::policy_lab::PolicyLab;
use weft_tests::{Cluster, Result, WAIT_TIMEOUT, wait_until};

use super::{
    drop_capabilities, has_tap_table, run_agent, set_foreign_firewall, start_confined,
    wait_for_output, while_sending,
};
use crate::detours::{drop_between, wait_detour};

#[test]
fn reports_the_policy_the_route_and_the_port() -> Result {
    let mut lab = PolicyLab::start(|builder| builder)?;
    drop_capabilities(&mut lab.cluster)?;
    lab.api.put(&objects::namespace("shop", &[]))?;
    let front = lab.add("shop", "front", 1, &[("app", "front")])?;
    let db = lab.add("shop", "db", 2, &[("app", "db")])?;
    let rule =
        json!({ "from": [{ "podSelector": {} }], "ports": [{ "port": 5432 }, { "port": 5433 }] });
    let spec = json!({ "podSelector": { "matchLabels": { "app": "db" } }, "ingress": [rule] });
    lab.api.put(&objects::network_policy("shop", "only-sql", spec))?;
    lab.converge()?;
    let server = Netns::named(&db.plan.netns).run(|| TcpListener::bind("0.0.0.0:5432"))??;
    std::thread::spawn(move || server.incoming().for_each(drop));
    // Run the command on a node that hosts neither pod.
    let node = lab.cluster.node(3);

    let tunnel = format!("encap id 6784 dst {}", lab.cluster.node(2).plan.address);
    let allowed = "ingress allowed by NetworkPolicy shop/only-sql, spec.ingress[0]";
    let path = [
        "egress allowed",
        &tunnel,
        "n1 ↔ n2",
        "the highest RTT",
        allowed,
        "TCP 5432 is open",
        "back: ",
    ];
    wait_for_output(node, "trace shop/front db 5432", 0, &path)?;
    wait_for_output(node, "trace front db 5433", 1, &["STOPPED at n2: nothing listens at"])?;
    let denied = "STOPPED at n2: ingress denied: no rule of NetworkPolicy shop/only-sql";
    wait_for_output(node, "trace front db 80", 1, &[denied])?;
    while_sending(&Netns::named(&front.plan.netns), (db.address, 7000).into(), b"x", || {
        let expected = ["leaves by weft-vx", "a packet is dropped by network policy"];
        wait_for_output(node, "trace front db 7000/udp --watch 10", 1, &expected)
    })?;
    let outside = format!("trace front {} 443", lab.cluster.plan.gateway);
    wait_for_output(node, &outside, 0, &["dev eth0", "the edge of the pod network"])?;
    lab.remove("shop", "db", &db)?;
    wait_for_output(
        node,
        &format!("trace front {} 80", db.address),
        1,
        &["STOPPED at n2", "no pod has this"],
    )?;

    run_agent(node, "trace front nobody 80")?.assert_output(2, &["no node has a pod `nobody`"])?;
    run_agent(node, "trace front fd00::1 80")?
        .assert_output(2, &["no addresses of the same family"])?;
    run_agent(node, "trace front front 80/icmp")?.assert_output(64, &["53/udp"])
}

#[test]
fn follows_a_real_packet_through_firewalls_services_and_detours() -> Result {
    let cluster = start_confined(Cluster::builder().range("10.32.0.0/12,fd00:10::/48"))?;
    let pods = cluster.add_pods_on(&[1, 2])?;
    cluster.assert_reachable(&pods)?;
    let (node, client) = (cluster.node(1), pods[0].netns());
    let trace =
        |to: SocketAddr, from| format!("trace {from} {} {}/udp --watch 10", to.ip(), to.port());
    for (from, to) in pods[0].result.addresses().iter().zip(pods[1].result.addresses()) {
        let (to, from) = (SocketAddr::new(to.addr(), 7000), from.addr());
        while_sending(&client, to, b"x", || {
            set_foreign_firewall(cluster.node(2), None)?;
            wait_for_output(
                node,
                &trace(to, from),
                0,
                &[&format!("leaves by {}", pods[1].host_veth())],
            )?;
            set_foreign_firewall(cluster.node(2), Some(("forward", "udp dport 7000 drop")))?;
            let dropped = ["STOPPED at n2: a packet is dropped by rule 2 of chain inet other wall"];
            wait_for_output(node, &trace(to, from), 1, &dropped)
        })?;
    }
    set_foreign_firewall(cluster.node(2), None)?;

    let (from, to) = (pods[0].address(), pods[1].address());
    node.exec(&[
        "nft",
        &format!(
            "table ip proxy {{ chain services {{ type nat hook prerouting priority -100; \
         ip daddr 10.96.0.10 udp dport 53 dnat to {to}:7000; }}; }}"
        ),
    ])?;
    let service = "10.96.0.10:53".parse()?;
    while_sending(&client, service, b"x", || {
        let dnat =
            format!("its destination becomes {to} port 7000 by rule 2 of chain ip proxy services");
        wait_for_output(node, &trace(service, from), 0, &[&dnat, "leaves by weft-vx", "\nn2\n"])
    })?;

    drop_between(&cluster, &[(1, 2, "udp dport 6784")])?;
    wait_detour(&cluster, 1, 2)?;
    wait_for_output(
        node,
        &format!("trace {from} {to} 7000/udp"),
        0,
        &["encap id 6785", "\nn3\n", "\nn2\n"],
    )?;
    let quiet = run_agent(node, &format!("trace {from} {to} 7000/udp --watch 1 -o json"))?;
    let json: serde_json::Value = serde_json::from_slice(&quiet.stdout)?;
    ensure!(
        json["hops"][3]["at"] == "n2" && quiet.text.contains("no matching packet arrived"),
        "{json}"
    );
    for node in cluster.nodes() {
        wait_until("the trace rules to be removed", WAIT_TIMEOUT, || Ok(!has_tap_table(node)?))?;
    }
    Ok(())
}
