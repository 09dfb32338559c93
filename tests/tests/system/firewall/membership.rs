//! Members are admitted and removed without an edit.

use std::net::SocketAddr;

use anyhow::ensure;
use serde_json::json;
use weft_proto::api::Reason;
use weft_proto::api::firewall::FirewallMode;
use weft_tests::apiserver::objects;
use weft_tests::conditions::{wait_condition, wait_healthy};
use weft_tests::{Cluster, Result, WAIT_TIMEOUT, wait_until};

use super::lab::*;
use crate::diagnose::wait_for_output;

const ETCD_PEER_PORT: u16 = 2380;

#[test]
fn a_host_joins_changes_its_address_and_is_removed() -> Result {
    let mut lab = Lab::start_from(Cluster::builder().nodes(2).peers(1).firewall().stopped())?;
    let (newcomer, etcd) = (lab.node(2).netns(), lab.port(ETCD_PEER_PORT));
    std::fs::remove_dir_all(lab.node(2).spec().state_dir())?;
    lab.cluster.node_mut(1).start()?;
    lab.cluster.wait_ready()?;
    ensure_filtered(&newcomer, etcd)?;

    lab.cluster.node_mut(2).start()?;
    wait_open(&newcomer, etcd)?;
    wait_confirmed(lab.node(2), FirewallMode::Enforce)?;
    ensure_filtered(&lab.stranger, (lab.addresses(2)[0], ETCD_PEER_PORT).into())?;
    let pods = lab.cluster.add_pods(1)?;
    lab.cluster.assert_reachable(&pods)?;

    let (old, new) = (lab.addresses(2)[0], "172.31.117.99");
    lab.cluster.node_mut(2).terminate()?;
    newcomer.ip(&format!("addr del {old}/24 dev eth0\naddr add {new}/24 dev eth0\nroute replace default via {ADMIN}\n"))?;
    lab.cluster.node_mut(2).spec_mut().address = new.parse()?;
    lab.cluster.node_mut(2).start()?;
    wait_open(&newcomer, etcd)?;
    lab.cluster.assert_reachable(&pods)?;
    wait_until("the old address to lose access", WAIT_TIMEOUT, || {
        Ok(!lab.node(1).exec(&["nft", "list table", TABLE])?.contains(&old.to_string()))
    })?;

    lab.cluster.node_mut(2).terminate()?;
    wait_for_output(lab.node(1), "rmpeer --force n2", 0, &[])?;
    wait_filtered(&newcomer, etcd)
}

#[test]
fn a_member_is_admitted_from_its_other_addresses_unless_another_machine_has_them_too() -> Result {
    const SHARED: &str = "192.168.122.1";
    let lab = Lab::start(3)?;
    let (server, client) = (lab.node(1).netns(), lab.node(2).netns());
    server.ip(&format!(
        "link add eth1 up type veth peer name eth1 netns {}\naddr add 192.168.50.1/24 dev eth1\nroute add {SHARED} via 192.168.50.2\n",
        client.name()
    ))?;
    client.ip(&format!(
        "link set eth1 up\naddr add 192.168.50.2/24 dev eth1\naddr add {SHARED}/32 dev lo\n"
    ))?;
    lab.enforce(json!({}))?;
    let storage = "192.168.50.1:3260".parse()?;
    wait_open(&client, storage)?;
    wait_open(&client, (lab.addresses(1)[1], 3260).into())?;

    client.ip(&format!("route add 192.168.50.1 dev eth1 src {SHARED}\n"))?;
    wait_open(&client, storage)?;
    lab.node(3).netns().ip(&format!("addr add {SHARED}/32 dev lo\n"))?;
    wait_filtered(&client, storage)
}

/// cilium#48070, cilium#17505
#[test]
fn nodes_that_boot_without_the_api_server_admit_each_other_and_nodes_without_an_agent() -> Result {
    let mut lab = Lab::start(2)?;
    lab.enforce(json!({}))?;
    lab.cluster.api()?.put(&objects::node("etcd-only", STRANGER[0].parse()?))?;
    let ports = [1, 2].map(|number| SocketAddr::new(lab.addresses(number)[0], ETCD_PEER_PORT));
    ports.iter().try_for_each(|to| wait_open(&lab.stranger, *to))?;

    lab.cluster.api()?.stop()?;
    (1..=2).try_for_each(|number| lab.cluster.power_cut(number, &[]))?;
    let outside = lab.cluster.underlay();
    [&outside, &lab.stranger].iter().try_for_each(|netns| netns.ip("neigh flush all\n"))?;
    for (number, to) in (1..=2).zip(ports) {
        wait_open(&outside, to)?;
        lab.cluster.node_mut(number).start()?;
        wait_filtered(&outside, to)?;
        wait_open(&lab.node(3 - number).netns(), to)?;
        wait_open(&lab.stranger, to)?;
    }
    lab.cluster.api_mut()?.resume()?;
    lab.cluster.api()?.delete("nodes", "", "etcd-only")?;
    ports.iter().try_for_each(|to| wait_filtered(&lab.stranger, *to))
}

#[test]
fn a_missing_crd_is_a_problem_only_while_there_are_rules() -> Result {
    let lab = Lab::start(1)?;
    let api = lab.cluster.api()?;
    api.serve("weft.io", false);
    lab.expect("apply", 2, &["deploy/crds.yaml"])?;
    lab.expect("suggest", 0, &["kind: NodeFirewall"])?;
    ensure!(lab.node(1).status()?.firewall.is_none());
    api.serve("weft.io", true);
    lab.enforce(json!({}))?;

    api.serve("weft.io", false);
    wait_condition(lab.node(1), &Reason::FirewallFailed)?;
    ensure_filtered(&lab.stranger, lab.port(80))?;
    api.serve("weft.io", true);
    wait_healthy(lab.cluster.nodes())
}

#[test]
fn the_status_names_a_node_whose_agent_has_not_joined() -> Result {
    let lab = Lab::start_from(Cluster::builder().nodes(1).kubernetes().separate_api_address())?;
    lab.enforce(json!({}))?;
    lab.expect("status", 0, &["enforcing"])?;
    let mut node = json!({"apiVersion": "v1", "kind": "Node", "metadata": {"name": "late"}});
    node["metadata"]["labels"] = json!({"kubernetes.io/os": "linux"});
    lab.cluster.api()?.put(&node)?;
    wait_for_output(lab.node(1), "firewall status", 1, &["late: this Node is open"]).map(drop)
}
