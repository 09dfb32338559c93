//! Observe, suggest, enforce.

use std::collections::BTreeSet;
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};

use anyhow::ensure;
use serde_json::json;
use weft_lab::netns::Netns;
use weft_proto::api::firewall::FirewallMode;
use weft_proto::api::flows::Flows;
use weft_tests::services::echo::{Connection, ECHO_PORT, EchoServer, Transport};
use weft_tests::services::held::HeldConnections;
use weft_tests::services::service;
use weft_tests::{Cluster, Result, WAIT_TIMEOUT, wait_until};

use super::lab::*;
use crate::diagnose::{run_agent, wait_for_output};
use crate::load_balancer::egress::{self, EGRESS_IP, outside_servers};
use crate::load_balancer::lab::{self as balancer, TWIN_IP, VIP, both_families, resource};

#[test]
fn audit_mode_flows_and_trace_report_exactly_what_enforcement_drops() -> Result {
    let lab = Lab::start(1)?;
    let _pod = start_with_host_port(lab.node(1), 8080)?;
    let mut spec = json!({"mode": "Audit", "adminFrom": [STRANGER[1]], "allow": [
        {"ports": ["80-81"]}, {"ports": [8080], "from": [STRANGER[0]]},
    ]});
    let [ipv4, ipv6] = lab.addresses(1);
    let denied = BTreeSet::from([(ipv4, 22), (ipv4, 82), (ipv6, 82), (ipv6, 8080)]);
    lab.put(spec.clone())?;
    wait_confirmed(lab.node(1), FirewallMode::Audit)?;
    for verdict in ["audited", "denied"] {
        for (from, to) in STRANGER.into_iter().zip([ipv4, ipv6]) {
            for port in [22, 81, 82, 8080] {
                let is_dropped = verdict == "denied" && denied.contains(&(to, port));
                let check = if is_dropped { ensure_filtered } else { wait_open };
                check(&lab.stranger, (to, port).into())?;
                let trace = format!("trace {from} {to} {port}");
                wait_for_output(lab.node(1), &trace, is_dropped.into(), &["node firewall"])?;
            }
        }
        wait_until(&format!("the {verdict} flows"), WAIT_TIMEOUT, || {
            let output = run_agent(lab.node(1), &format!("flows --verdict {verdict} -o json"))?;
            let Flows { flows, .. } = serde_json::from_slice(&output.stdout)?;
            let listed =
                BTreeSet::from_iter(flows.iter().filter_map(|it| it.to.address.zip(it.to.port)));
            ensure!(listed == denied, "{listed:?}");
            Ok(true)
        })?;
        wait_for_output(lab.node(1), "flows", 0, &[&verdict.to_uppercase(), "node firewall"])?;
        spec["mode"] = json!("Enforce");
        lab.enforce(spec.clone())?;
    }
    Ok(())
}

#[test]
fn a_suggestion_allows_only_the_connections_that_completed() -> Result {
    let mut lab = Lab::start_auditing_host(json!({"allow": [{"ports": [443]}]}))?;
    let _server = EchoServer::start(&lab.node(1).netns(), "node")?;
    let _pod = start_with_host_port(lab.node(1), 8080)?;
    let (closed, udp, tcp) =
        (lab.port(23), lab.port(ECHO_PORT), (lab.addresses(1)[1], 8080).into());
    let use_servers = |lab: &Lab| {
        lab.stranger.run(|| Connection::open(Transport::Udp, udp, WAIT_TIMEOUT)?.request())??;
        wait_reply(&lab.stranger, tcp)
    };
    wait_open(&lab.stranger, closed)?;
    let file = lab.node(1).spec().state_dir().join("firewall-audit.json");
    wait_until("the audit file", WAIT_TIMEOUT, || {
        use_servers(&lab)?;
        let text = std::fs::read_to_string(&file)?;
        Ok(STRANGER.iter().all(|client| text.contains(client)))
    })?;
    lab.node(1).exec(&["conntrack", "-F"])?;
    lab.cluster.node_mut(1).restart()?;

    let suggestion = run_agent(lab.node(1), "firewall suggest")?;
    println!("{}", suggestion.text);
    ensure!(suggestion.text.matches("# observed").count() == 2);
    suggestion.assert_output(
        0,
        &["no client was seen (a host port)", "no client was seen (a process)"],
    )?;
    std::fs::write(lab.cluster.firewall_file(), suggestion.stdout)?;
    lab.expect("check", 0, &["OK"])?;
    apply_and_confirm(lab.node(1))?;
    use_servers(&lab)?;
    wait_open(&lab.stranger, lab.port(443))?;
    ensure!(!file.exists());
    [closed, udp, lab.port(8080)].into_iter().try_for_each(|to| ensure_filtered(&lab.stranger, to))
}

#[test]
fn the_connections_of_the_load_balancer_and_of_its_canary_need_no_rule() -> Result {
    let lab = balancer::Lab::with_twin()?;
    let _server = egress::configure(&lab, EGRESS_IP)?;
    lab.move_to(EGRESS_IP, 1)?;
    let frontends = [both_families(VIP)?, both_families(TWIN_IP)?].concat();
    let mut held = HeldConnections::open(&lab.outside(), &frontends, 8)?;
    held.0.extend(HeldConnections::open(&lab.pods[1].netns(), &outside_servers()?, 4)?.0);
    let node = lab.node(1);
    wait_for_output(node, "test", 0, &["canary"])?;

    let suggestion = run_agent(node, "firewall suggest")?;
    suggestion.assert_output(0, &["kind: NodeFirewall"])?;
    ensure!(!suggestion.text.contains("# observed"), "{}", suggestion.text);
    lab.api()?.put(&resource("NodeFirewall", "default", &json!({"mode": "Enforce"})))?;
    held.survive(|| run_agent(node, "firewall apply")?.assert_output(0, &["enforcing"])).map(drop)
}

#[test]
fn connections_that_are_older_than_conntrack_count_only_if_they_are_inbound() -> Result {
    let lab = Lab::start(1)?;
    let node = lab.node(1).netns();
    let connect = |client: &Netns, server: &Netns, to: SocketAddr| -> Result<_> {
        let listener = server.run(|| TcpListener::bind(to))??;
        Ok((client.run(|| TcpStream::connect(to))??, listener.accept()?.0, listener))
    };
    let (own_client, remote_server, _) =
        connect(&node, &lab.stranger, SocketAddr::new(STRANGER[0].parse()?, 5000))?;
    let (remote_client, own_server, _listener) = connect(&lab.stranger, &node, lab.port(5001))?;
    node.exec(&["conntrack", "-F"])?;
    for (remote, own) in [(&remote_server, &own_client), (&remote_client, &own_server)] {
        // Conntrack marks the entry as assured at the third packet.
        for (mut from, mut to) in [(remote, own), (own, remote), (remote, own)] {
            from.write_all(b"!")?;
            to.set_read_timeout(Some(WAIT_TIMEOUT))?;
            to.read_exact(&mut [0])?;
        }
    }

    let suggestion = run_agent(lab.node(1), "firewall suggest")?;
    suggestion.assert_output(0, &["[5001]"])?;
    ensure!(suggestion.text.matches("# observed").count() == 1, "{}", suggestion.text);
    lab.enforce(json!({"allow": [{"ports": [5001]}]}))
}

#[test]
fn the_idle_address_of_another_load_balancer_is_suggested_and_closing_it_is_reported() -> Result {
    let lab = Lab::start_from(Cluster::builder().nodes(1).kubernetes().separate_api_address())?;
    let spec = json!({"type": "LoadBalancer", "clusterIP": "10.96.0.50", "ports": [{"port": 443}]});
    let mut object = service("ingress", &spec);
    object["status"] = json!({"loadBalancer": {"ingress": [{"ip": "192.0.2.200"}]}});
    lab.cluster.api()?.put(&object)?;
    lab.put(json!({"allow": [{"ports": [443]}]}))?;
    lab.expect("check", 0, &["closes port 443", "default/ingress", "`to: [192.0.2.200]`"])?;
    let rule =
        r#"    - {protocol: TCP, ports: [443], from: ["0.0.0.0/0", "::/0"], to: ["192.0.2.200"]}"#;
    lab.expect("suggest", 0, &[rule])?;

    lab.put(json!({"allow": [{"ports": [443], "to": ["192.0.2.0/24"]}]}))?;
    for command in ["firewall check", "firewall suggest"] {
        let output = run_agent(lab.node(1), command)?;
        output.assert_output(0, &[])?;
        ensure!(!output.text.contains("192.0.2.200"), "{}", output.text);
    }
    Ok(())
}

/// k3s's ServiceLB publishes the node's address, and kube-vip adds its address to an interface.
#[test]
fn an_external_ip_on_the_node_is_reported_exactly_if_its_port_has_no_rule() -> Result {
    let lab = Lab::start_from(Cluster::builder().nodes(1).kubernetes().separate_api_address())?;
    lab.node(1).netns().ip("address add 192.0.2.200/32 dev eth0\n")?;
    let own = lab.node(1).plan.address.to_string();
    for (name, address, port) in [("servicelb", own.as_str(), 81), ("kube-vip", "192.0.2.200", 82)]
    {
        let cluster_ip = format!("10.96.0.{port}");
        let spec =
            json!({"type": "LoadBalancer", "clusterIP": cluster_ip, "ports": [{"port": port}]});
        let mut object = service(name, &spec);
        object["status"] = json!({"loadBalancer": {"ingress": [{"ip": address}]}});
        lab.cluster.api()?.put(&object)?;
    }
    for (open, closed) in [(81, 82), (82, 81)] {
        lab.put(json!({"allow": [{"ports": [open]}]}))?;
        let output = run_agent(lab.node(1), "firewall check")?;
        output.assert_output(0, &[&format!("closes port {closed}")])?;
        ensure!(!output.text.contains(&format!("closes port {open}")), "{}", output.text);
    }
    Ok(())
}
