//! The load balancer on real Kubernetes with kube-proxy, and the virtual IP of real API servers.

use std::net::{IpAddr, SocketAddr, TcpStream};
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use serde_json::{Value, json};
use weft_proto::api::Health;
use weft_tests::kubernetes::api::ApiServer;
use weft_tests::kubernetes::kubectl::Kubectl;
use weft_tests::kubernetes::pods::{self, HTTP_PORT, PodNetns, http_with_host};
use weft_tests::kubernetes::process::Process;
use weft_tests::kubernetes::report::Report;
use weft_tests::kubernetes::weft::{self, Manifest};
use weft_tests::kubernetes::{Family, KubeCluster};
use weft_tests::services::echo::{ECHO_PORT, EchoServer};
use weft_tests::services::held::HeldConnections;
use weft_tests::{Cluster, Result, WAIT_TIMEOUT, binaries, wait_until};

use super::service_proxy::{set_env, wait_nodes};
use super::{CLUSTER_TIMEOUT, ingress};
use crate::load_balancer::lab::{mac_of, resource, wait_ping};
use crate::service_proxy::lab::request;

pub(super) fn read_file(path: &str) -> Result<String> {
    Ok(std::fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join("..").join(path))?)
}

/// Returns an unused address of the nodes' subnet in each family of the cluster.
pub(super) fn spare_addresses(cluster: &KubeCluster, host: u8) -> Vec<IpAddr> {
    let address = |family: &Family| match family {
        Family::V4 => IpAddr::from([172, 30, 0, host]),
        Family::V6 => IpAddr::from([0xfd00, 0x30, 0, 0, 0, 0, 0, host.into()]),
    };
    cluster.families().iter().map(address).collect()
}

#[test]
#[ignore = "needs Kubernetes: make e2e"]
fn an_ingress_serves_through_a_power_cut() -> Result {
    let mut report = Report::new("LoadBalancer IPs and egress IPs");
    let mut cluster = report.required_step("LOAD_BALANCER_RANGE without CRDs", || {
        let cluster = KubeCluster::start(3, &[weft::image()?])?;
        Manifest::load(cluster.kubectl())?.with_ranges(&cluster)?.apply(cluster.kubectl())?;
        cluster.wait_ready(CLUSTER_TIMEOUT)?;
        let range = Vec::from_iter(spare_addresses(&cluster, 200).iter().map(IpAddr::to_string)).join(",");
        set_env(&cluster, &format!("LOAD_BALANCER_RANGE={range}"))?;
        // The ingress runs on n1 and the site `shop` on n2, so that n3 can lose its power.
        ingress::start(&cluster, cluster.node(1), &cluster.nodes()[1..])?;
        let ports = json!([{"name": "http", "port": 80, "targetPort": HTTP_PORT}, {"name": "echo", "port": ECHO_PORT}]);
        cluster.kubectl().apply(&[pods::service("public", "ingress", &json!({"type": "LoadBalancer", "ports": ports}))])?;
        wait_ingress(&cluster)?;
        wait_nodes(&cluster, "a healthy status", |_, it| Ok(it.health == Health::Ok))?;
        println!("{}", cluster.kubectl().weft(&["status", "load-balancer"])?);
        let components = cluster.describe_versions()?;
        Ok((cluster, components))
    })?;
    let pod = PodNetns::attach(
        &cluster,
        pods::running(cluster.kubectl(), "app=ingress")?.first().context("no ingress")?,
    )?;
    let _servers =
        [EchoServer::start(&pod, "ingress")?, EchoServer::start(cluster.outside(), "outside")?];
    report.step("custom resources", || configure_egress(&cluster, &pod));
    report.step("validation of the custom resources", || check_schemas(cluster.kubectl()));
    report.step("the tools for an outside client", || {
        let address = spare_addresses(&cluster, 200)[0];
        let client = Family::of(address).control_plane().to_string();
        let trace = cluster.kubectl().weft(&["trace", &client, &address.to_string(), "80"])?;
        let test =
            cluster.kubectl().weft(&["test", "--to", &SocketAddr::new(address, 80).to_string()])?;
        println!("{trace}{test}");
        ensure!(test.contains("answers connections that come over the LAN"));
        Ok("trace and test pass".to_owned())
    });
    report.step("the static pod for the API server's virtual IP", || {
        let (address, path) = (
            spare_addresses(&cluster, 210)[0].to_string(),
            "/etc/kubernetes/manifests/api-vip.yaml",
        );
        let manifest =
            read_file("examples/api-vip.yaml")?.replace("192.0.2.10", &format!("'{address}'"));
        cluster.node(2).exec(&["sh", "-c", "printf %s \"$0\" >$1", &manifest, path])?;
        wait_ping(cluster.outside(), &address)?;
        cluster.node(2).exec(&["rm", path])?;
        wait_until("the rules to be removed", CLUSTER_TIMEOUT, || {
            Ok(!cluster.node(2).exec(&["nft", "list tables"])?.contains("api-vip"))
        })?;
        Ok(format!("announced {address}, and cleaned up"))
    });
    report.step("rollout of the agents, power cut of the owner, and its return", || {
        cut_power(&mut cluster, &pod)
    });
    report.step("a Service that is no longer a load balancer", || {
        cluster.kubectl().run(&[
            "patch",
            "service/public",
            "-p",
            r#"{"spec": {"type": "NodePort"}}"#,
        ])?;
        cluster.kubectl().wait("an empty status", CLUSTER_TIMEOUT, || {
            Ok(cluster.kubectl().get(&["service/public"])?["status"] == json!({"loadBalancer": {}}))
        })?;
        Ok("its address and condition are removed".to_owned())
    });
    report.finish()
}

fn wait_ingress(cluster: &KubeCluster) -> Result {
    for to in spare_addresses(cluster, 200).into_iter().map(|it| SocketAddr::new(it, 80)) {
        wait_until(&format!("the ingress at {to}"), CLUSTER_TIMEOUT, || {
            cluster
                .outside()
                .run(|| TcpStream::connect_timeout(&to, Duration::from_millis(100)))??;
            Ok(http_with_host(cluster.outside(), to, "shop.test", "/hostname")? == "shop")
        })?;
    }
    Ok(())
}

fn configure_egress(cluster: &KubeCluster, pod: &PodNetns) -> Result<String> {
    let (kubectl, addresses) = (cluster.kubectl(), spare_addresses(cluster, 201));
    kubectl.apply_text(&read_file("deploy/crds.yaml")?)?;
    // The CRDs of 1c5d3994 have no conditions, and only that of EgressIPs has a status.
    let conditions = "schema/openAPIV3Schema/properties/status/properties/conditions";
    for (plural, field) in [("addresspools", "subresources"), ("egressips", conditions)] {
        let patch = json!([{"op": "remove", "path": format!("/spec/versions/0/{field}")}]);
        kubectl.run(&[
            "patch",
            &format!("crd/{plural}.weft.io"),
            "--type=json",
            "-p",
            &patch.to_string(),
        ])?;
    }
    kubectl.run(&["wait", "--for=condition=Established", "crd", "--all"])?;
    kubectl.apply(&[
        resource("AddressPool", "egress", &json!({"addresses": addresses, "namespaces": ["default"]})),
        resource("EgressIP", "ingress", &json!({"addresses": addresses, "namespaceSelector": {}, "podSelector": {"matchLabels": {"app": "ingress"}}})),
        resource("BGPRouter", "invalid", &json!({"address": "224.0.0.1", "asn": 4_200_000_000_u32, "localASN": 1, "bfd": {}})),
    ])?;
    for address in addresses {
        let server = (Family::of(address).control_plane(), ECHO_PORT).into();
        wait_until("the egress IP", CLUSTER_TIMEOUT, || {
            Ok(request(pod, server)?.client == address)
        })?;
    }
    kubectl.wait("an Event", CLUSTER_TIMEOUT, || {
        Ok(kubectl.run(&["describe", "bgprouter/invalid"])?.contains("LoadBalancerConfigInvalid"))
    })?;
    kubectl.wait("the agents to back off", CLUSTER_TIMEOUT, || {
        let log = kubectl.run(&["-n", "kube-system", "logs", "daemonset/weft"])?;
        Ok(["AddressPool", "EgressIP"]
            .iter()
            .all(|kind| log.contains(&format!("Ready condition of {kind}"))))
    })?;
    kubectl.apply_text(&read_file("deploy/crds.yaml")?)?;
    kubectl.run_long(&[
        "wait",
        "--for=condition=Ready",
        "--timeout=90s",
        "addresspool/egress",
        "egressip/ingress",
    ])?;
    kubectl.run_long(&[
        "wait",
        "--for=condition=Ready=false",
        "--timeout=90s",
        "bgprouter/invalid",
    ])?;
    let table = kubectl.run(&["get", "addresspools,bgprouters,egressips", "-o", "wide"])?;
    println!("{table}");
    ensure!(
        ["Available", "Active", "must be a unicast address"]
            .iter()
            .all(|text| table.contains(text))
    );
    kubectl.delete(&["bgprouter/invalid"])?;
    Ok("a pod uses its egress IP; an invalid object has an Event, and only the others are Ready"
        .to_owned())
}

/// Sends objects that the agent can use, and objects that it cannot, as dry runs.
fn check_schemas(kubectl: &Kubectl) -> Result<String> {
    let (pool, router, egress) = ("AddressPool", "BGPRouter", "EgressIP");
    let selector = |expression| json!({"matchExpressions": [expression]});
    let valid = [
        (
            pool,
            json!({"addresses": [" 192.0.2.1 - 192.0.2.9\u{a0}", "192.0.2.20-29", "192.0.2.064/26", "2001:db8::1-f", "2001:DB8:1::/120", "64:ff9b::192.0.2.1"]}),
        ),
        (
            pool,
            json!({"communities": ["65535:0", "+1:007", "large:4294967295:2:3", " no-export"], "announce": []}),
        ),
        (pool, json!({"forwarding": "Symmetric", "gateways": ["2001:db8::1", "192.0.2.1"]})),
        (
            router,
            json!({"bfd": {}, "multihop": false, "sourceAddress": "2001:db8::2", "localRouterID": "192.0.2.2", "passwordKey": "tor_1.a"}),
        ),
        (
            router,
            json!({"multihop": true, "nodeSelectors": [selector(json!({"key": "a", "operator": "Exists"}))]}),
        ),
        (
            egress,
            json!({"addresses": ["2001:db8::1", "192.0.2.1 "], "excludedCIDRs": ["10.1.2.3/8", "::/0"]}),
        ),
        (
            egress,
            json!({"podSelector": selector(json!({"key": "a", "operator": "NotIn", "values": []}))}),
        ),
    ];
    let invalid = [
        (pool, "addresses", json!(["192.0.2.256"])),
        (pool, "addresses", json!(["192.0.2.0/33"])),
        (pool, "addresses", json!(["192.0.2.1,192.0.2.2"])),
        (pool, "addresses", json!(["192.0.2.1-2001:db8::1"])),
        (pool, "communities", json!(["65536:1"])),
        (pool, "gateways", json!(["gateway"])),
        (pool, "gateways", json!(["192.0.2.1", "192.0.2.2"])),
        (router, "address", json!("router")),
        (router, "asn", json!(23456)),
        (router, "localRouterID", json!("2001:db8::1")),
        (router, "passwordKey", json!("my password")),
        (egress, "addresses", json!(["192.0.2.1/32"])),
        (egress, "addresses", json!(["2001:db8::1", "2001:db8::2"])),
        (egress, "destinationCIDRs", json!(["192.0.2.1"])),
        (egress, "podSelector", selector(json!({"key": "a", "operator": "In"}))),
    ];
    let create = |kind: &str, fields: &Value| {
        let mut spec = match kind {
            "AddressPool" => json!({"addresses": ["192.0.2.1"]}),
            "BGPRouter" => json!({"address": "192.0.2.1", "asn": 1, "localASN": 2}),
            _ => json!({"addresses": ["192.0.2.1"], "namespaceSelector": {}}),
        };
        for (name, value) in fields.as_object().into_iter().flatten() {
            spec[name] = value.clone();
        }
        let path = format!("/apis/weft.io/v1alpha1/{}s?dryRun=All", kind.to_lowercase());
        kubectl.post(&path, &resource(kind, "dry-run", &spec))
    };
    for (kind, fields) in &valid {
        let created = create(kind, fields)?;
        ensure!(created["spec"]["forwarding"] == fields["forwarding"], "{created}");
    }
    let single = invalid.iter().map(|(kind, field, value)| (*kind, *field, json!({*field: value})));
    for (kind, field, fields) in
        single.chain([(router, "multihop", json!({"bfd": {}, "multihop": true}))])
    {
        let error =
            create(kind, &fields).err().with_context(|| format!("{fields} was accepted"))?;
        ensure!(format!("{error:#}").contains(&format!("spec.{field}")), "{fields}: {error:#}");
    }
    Ok(format!("{} specs accepted, {} rejected", valid.len(), invalid.len() + 1))
}

fn cut_power(cluster: &mut KubeCluster, pod: &PodNetns) -> Result<String> {
    let wait_owner = |cluster: &KubeCluster| {
        wait_nodes(cluster, "n3 to own all addresses", |_, status| {
            Ok(status.load_balancer.as_ref().is_some_and(|it| {
                it.synced && it.addresses.iter().all(|it| it.owner.as_deref() == Some("n3"))
            }))
        })
    };
    cluster.kubectl().run(&["cordon", "n1", "n2"])?;
    wait_owner(cluster)?;
    let inbound =
        Vec::from_iter(spare_addresses(cluster, 200).into_iter().map(|it| (it, ECHO_PORT).into()));
    let mut held = HeldConnections::open(cluster.outside(), &inbound, 1000)?;
    ensure!(
        held.0
            .iter()
            .map(|it| it.first_reply.client)
            .all(|ip| ip == Family::of(ip).control_plane()),
        "the client IP was lost"
    );
    held.0.extend(
        HeldConnections::open(
            pod,
            &[(cluster.families()[0].control_plane(), ECHO_PORT).into()],
            100,
        )?
        .0,
    );
    let rollout_stall = held.survive(|| set_env(cluster, "LOAD_BALANCER=on"))?;
    wait_owner(cluster)?;
    let mut outage = Duration::ZERO;
    held.survive(|| {
        let start = Instant::now();
        cluster.node(3).cut()?;
        wait_ingress(cluster)?;
        outage = start.elapsed();
        cluster.node_mut(3).power_off()
    })?;
    held.survive(|| cluster.node_mut(3).boot().and_then(|()| wait_owner(cluster)))?;
    wait_ingress(cluster)?;
    Ok(format!(
        "0 of 1100 connections broke; the rollout stalled them for {rollout_stall:.0?}; new ones worked after {outage:.2?}"
    ))
}

/// kube-vip#1786
#[test]
#[ignore = "needs Kubernetes: make e2e"]
fn the_virtual_ip_follows_the_health_of_the_api_servers() -> Result {
    const ADDRESS: &str = "172.31.117.100";
    let lan = Cluster::builder().nodes(2).stopped().start()?;
    let argv = [&binaries::agent()?.display().to_string(), "api-vip", ADDRESS].map(str::to_owned);
    let (mut servers, mut processes) = (Vec::new(), Vec::new());
    for node in lan.nodes() {
        let server = ApiServer::start_in(&node.netns(), node.plan.address)?;
        processes.push(Process::start(
            Some(&node.netns()),
            &server.directory().join("api-vip.log"),
            &argv,
            &[],
        )?);
        servers.push(server);
    }
    let to: SocketAddr = (ADDRESS.parse::<IpAddr>()?, 6443).into();
    let wait_owner = |number: usize| {
        wait_until(&format!("n{number} to serve {to}"), WAIT_TIMEOUT, || {
            for client in [lan.underlay(), lan.node(1).netns(), lan.node(2).netns()] {
                client.run(|| TcpStream::connect_timeout(&to, Duration::from_millis(200)))??;
            }
            Ok(lan
                .underlay()
                .exec(&["ip", "neigh", "show", ADDRESS])?
                .contains(&mac_of(&lan.node(number).netns(), "eth0")?))
        })
    };
    for (failing, other) in [(1, 2), (2, 1)] {
        servers[failing - 1].kill();
        println!("the address left the failed API server after {:.2?}", wait_owner(other)?);
        servers[failing - 1].restart()?;
    }
    let log = std::fs::read_to_string(servers[0].directory().join("api-vip.log"))?;
    ensure!(!log.contains("WARN"), "{log}");
    lan.node(1).exec(&["kill", &processes[0].id().to_string()])?;
    println!("the address left the stopped process after {:.2?}", wait_owner(2)?);
    wait_until("the rules to be removed", WAIT_TIMEOUT, || {
        Ok(lan.node(1).exec(&["nft", "list tables"])?.is_empty())
    })
    .map(drop)
}
