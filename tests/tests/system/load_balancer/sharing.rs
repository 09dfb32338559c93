//! Services that share an address, and addresses that share a pod.

use std::io::ErrorKind;
use std::net::SocketAddr;

use anyhow::ensure;
use serde_json::json;
use weft_proto::Family;
use weft_tests::Result;
use weft_tests::services::echo::{Connection, ECHO_PORT};
use weft_tests::services::held::HeldConnections;
use weft_tests::services::{endpoint, service, slice};

use super::lab::{ALL_NODES, Lab, VIP, ports};
use crate::fast_path::dial_from;
use crate::service_proxy::lab::{wait_error, wait_servers};

/// Creates or updates the Service `other/second` at `address`. Its endpoint is the pod on `node`.
fn put_second_service(lab: &Lab, address: SocketAddr, node: usize) -> Result {
    let endpoints = [endpoint(lab.pods[node - 1].address(), &format!("n{node}"))];
    let spec = json!({"type": "LoadBalancer", "clusterIP": "10.96.1.1", "loadBalancerIP": address.ip(), "ports": ports(address.port())});
    let mut objects = vec![slice("second", "IPv4", &ports(ECHO_PORT), &endpoints)];
    if lab.api()?.get("services", "other", "second")?.is_none() {
        objects.push(service("second", &spec));
    }
    for mut object in objects {
        object["metadata"]["namespace"] = json!("other");
        object["metadata"]["annotations"] = json!({"metallb.io/allow-shared-ip": "key"});
        lab.api()?.put(&object)?;
    }
    Ok(())
}

/// metallb#968, metallb#335
#[test]
fn an_address_shared_across_namespaces_has_one_owner_while_pods_and_services_change() -> Result {
    let lab = Lab::with_service()?;
    let (first, second) = (VIP.at(Family::V4)?, (VIP.ip(Family::V4)?, 443).into());
    lab.api()?.edit("services", "default", "web", |it| {
        it["metadata"]["annotations"] = json!({"weft.io/allow-shared-ip": "key"});
    })?;
    let owner = lab.wait_owner(&ALL_NODES, first.ip())?;
    HeldConnections::open(&lab.outside(), &[first], 20)?.survive(|| {
        for (node, server) in [(2, "b"), (3, "c"), (1, "a")] {
            put_second_service(&lab, second, node)?;
            wait_servers(&lab.outside(), second, server)?;
            lab.wait_responders(VIP, |nodes| nodes.len() == 1)?;
        }
        Ok(())
    })?;
    HeldConnections::open(&lab.outside(), &[second], 20)?.survive(|| {
        lab.api()?.delete("services", "default", "web")?;
        wait_error(&lab.outside(), first, ErrorKind::ConnectionRefused)
    })?;
    ensure!(lab.wait_owner(&ALL_NODES, first.ip())? == owner);
    Ok(())
}

/// cilium#18632, cilium#27730
#[test]
fn replies_and_resets_come_from_the_address_that_the_client_used() -> Result {
    let lab = Lab::with_service()?;
    let (first, second) = (VIP.at(Family::V4)?, "172.31.117.201:80".parse()?);
    lab.move_to(VIP, 1)?;
    lab.put_endpoints("c")?;
    put_second_service(&lab, second, 3)?;
    let mut connections = Vec::new();
    for to in [first, second] {
        wait_servers(&lab.outside(), to, "c")?;
        connections.push(Connection::Tcp(dial_from(&lab.outside(), ([0; 4], 20_000).into(), to)?));
    }
    for connection in &mut connections {
        ensure!(connection.request()?.server == "c");
    }
    // Nothing listens at the target of this port, so the pod sends a reset.
    wait_error(&lab.outside(), (first.ip(), 81).into(), ErrorKind::ConnectionRefused)
}
