//! Pods request fixed addresses, which follow them through a drain, a power cut and a partition.

use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::time::Duration;

use anyhow::{Context, ensure};
use serde_json::json;
use weft_lab::netns::Netns;
use weft_proto::api::{NetworkInfo, Reason};
use weft_tests::apiserver::{Verb, objects};
use weft_tests::conditions::{CONDITION_TIMEOUT, wait_condition, wait_healthy, wait_no_condition};
use weft_tests::policy_lab::{LabPod, PolicyLab};
use weft_tests::stream::bulk_in;
use weft_tests::{Result, wait_until};

use crate::datapath::wait_paths_healthy;
use crate::diagnose::wait_for_output;

const POD_CIDRS: &str = "10.32.0.0/12,fd00:32::/48";
const GRANTS: &str = "db=10.47.255.0/24,db=fd00:32:0:ffff::/120,other=10.47.254.0/24";
const REPLICAS: &str = "10.47.255.10, fd00:32:0:ffff::a, 10.47.255.11, fd00:32:0:ffff::b";
const FIRST: &str = "[10.47.255.10, fd00:32:0:ffff::a]";
/// Enough for a connection to reach the fast path.
const TRANSFER_BYTES: usize = 4 << 20;

fn start(grants: &str) -> Result<PolicyLab> {
    let lab =
        PolicyLab::start(|builder| builder.range(POD_CIDRS).env("FIXED_ADDRESS_RANGES", grants))?;
    for namespace in ["db", "web"] {
        lab.api.put(&objects::namespace(namespace, &[("ns", namespace)]))?;
    }
    wait_until("three voters", CONDITION_TIMEOUT, || {
        Ok(lab.cluster.node(1).status()?.consensus.voters.len() == 3)
    })?;
    Ok(lab)
}

/// Creates a Pod object and returns its UID. Names such as `db-0` belong to a StatefulSet.
fn create(lab: &PolicyLab, pod: (&str, &str), node: usize, addresses: &str) -> Result<String> {
    let (namespace, name) = pod;
    let mut object = objects::pod(namespace, name).node(&format!("n{node}"));
    if name.starts_with("db-") {
        object = object.label("statefulset.kubernetes.io/pod-name", name);
    }
    let mut object = object.build();
    object["metadata"]["annotations"] = json!({ "weft.io/podIPs": addresses });
    Ok(lab.api.put(&object)?["metadata"]["uid"].as_str().context("no UID")?.to_owned())
}

/// Creates a pod and retries its ADD until it succeeds, as the kubelet does.
pub(crate) fn run(
    lab: &PolicyLab,
    pod: (&str, &str),
    node: usize,
    addresses: &str,
) -> Result<LabPod> {
    let uid = create(lab, pod, node, addresses)?;
    wait_attached(lab, pod, node, &uid)
}

fn wait_attached(lab: &PolicyLab, pod: (&str, &str), node: usize, uid: &str) -> Result<LabPod> {
    let mut attached = None;
    wait_until(&format!("the ADD of {pod:?}"), CONDITION_TIMEOUT, || {
        attached = Some(lab.attach(pod.0, pod.1, node, uid)?);
        Ok(true)
    })?;
    attached.context("no pod")
}

/// Waits until an ADD fails with `expected`. No attempt may succeed, or leave a lease.
fn wait_refused(
    lab: &PolicyLab,
    pod: (&str, &str),
    node: usize,
    uid: &str,
    expected: &str,
) -> Result {
    let leases = || Ok::<_, anyhow::Error>(lab.cluster.node(node).status()?.ipam.leases);
    let before = leases()?;
    wait_until(&format!("the error {expected:?}"), CONDITION_TIMEOUT, || {
        let result = lab.attach(pod.0, pod.1, node, uid);
        assert!(result.is_err(), "{pod:?} was attached: {result:?}");
        let error = format!("{:#}", result.err().context("no error")?);
        ensure!(error.contains(expected), "{error}");
        Ok(true)
    })?;
    ensure!(leases()? == before, "the failed ADD of {pod:?} left a lease");
    Ok(())
}

fn shown(pod: &LabPod) -> String {
    format!("{:?}", pod.addresses())
}

pub(crate) fn netns(pod: &LabPod) -> Netns {
    Netns::named(&pod.plan.netns)
}

/// Waits until a transfer from `client` arrives in this very `server`, at each of its addresses.
fn wait_transfer(client: &LabPod, server: &LabPod) -> Result {
    for address in server.addresses() {
        wait_until(&format!("a transfer to {address}"), CONDITION_TIMEOUT, || {
            let at = SocketAddr::new(address, 0);
            bulk_in(&netns(client), &netns(server), at, None, TRANSFER_BYTES).map(|_| true)
        })?;
    }
    Ok(())
}

/// Waits until a run of datagrams from `socket` is answered by this very `server`. The flow is the same
/// in each call, so it meets the conntrack and fast path entries of the previous server.
fn wait_udp_flow(socket: &UdpSocket, server: &LabPod) -> Result {
    let at = SocketAddr::new(server.address, 5353);
    let listener = netns(server).run(|| UdpSocket::bind(at))??;
    for end in [socket, &listener] {
        end.set_read_timeout(Some(Duration::from_secs(1)))?;
    }
    wait_until("the UDP flow", CONDITION_TIMEOUT, || {
        for _ in 0..100 {
            socket.send_to(b"?", at)?;
            let (_, client) = listener.recv_from(&mut [0])?;
            listener.send_to(b"!", client)?;
            socket.recv(&mut [0])?;
        }
        Ok(true)
    })
    .map(drop)
}

fn wait_networks(lab: &PolicyLab, expected: &[&str]) -> Result {
    wait_until(&format!("the networks {expected:?}"), CONDITION_TIMEOUT, || {
        let response = lab.cluster.node(1).request("GET", "/v1/networks", b"")?;
        let networks: Vec<NetworkInfo> = response.json()?;
        ensure!(networks.iter().map(|network| &network.name).eq(expected), "{networks:?}");
        Ok(true)
    })
    .map(drop)
}

#[test]
fn requests_are_checked_and_an_address_follows_its_pod_through_a_drain() -> Result {
    let lab = start(GRANTS)?;
    let first = run(&lab, ("db", "db-0"), 1, REPLICAS)?;
    let second = run(&lab, ("db", "db-1"), 2, REPLICAS)?;
    ensure!(shown(&first) == FIRST && shown(&second) == "[10.47.255.11, fd00:32:0:ffff::b]");
    let only_ipv6 = run(&lab, ("db", "half"), 3, "fd00:32:0:ffff::c")?;
    ensure!(shown(&only_ipv6).ends_with(", fd00:32:0:ffff::c]"), "{only_ipv6:?}");
    wait_transfer(&first, &only_ipv6)?;

    for (name, node, addresses, expected) in [
        ("cidr", 1, "10.47.255.20/24", "is not an IP address"),
        ("db-2", 1, REPLICAS, "no IPv4 address for replica 2"),
        ("foreign", 1, "10.47.254.1", "grants to namespace db"),
        ("last", 1, "10.47.255.255", "never given out"),
        ("local", 1, "10.47.255.10", "in use by pod db/db-0 on this node"),
        ("remote", 3, "10.47.255.20,fd00:32:0:ffff::b", "in use by another pod on node n2"),
    ] {
        let uid = create(&lab, ("db", name), node, addresses)?;
        wait_refused(&lab, ("db", name), node, &uid, expected)?;
        lab.api.delete("pods", "db", name)?;
    }
    wait_refused(&lab, ("db", "db-1"), 2, "an-earlier-uid", "has no pod db/db-1 with this UID")?;

    // Only a namespace with a grant depends on the API server, and honors the annotation.
    let uid = create(&lab, ("db", "plain"), 3, "")?;
    let client_uid = create(&lab, ("web", "client"), 3, "10.47.255.30")?;
    lab.converge()?;
    let rule = lab.api.deny(Verb::Get, "pods");
    wait_refused(&lab, ("db", "plain"), 3, &uid, "cannot read whether pod db/plain requests")?;
    let client = lab.attach("web", "client", 3, &client_uid)?;
    lab.api.remove_rule(rule);
    for pod in [&client, &wait_attached(&lab, ("db", "plain"), 3, &uid)?] {
        ensure!(!shown(pod).contains("10.47.25"), "{pod:?}");
    }

    // The client admits only the namespace `db`, whose pods never report their addresses here. So
    // its node must find the moved address through the lookup.
    let from_db = json!([{ "namespaceSelector": { "matchLabels": { "ns": "db" } } }]);
    let spec = json!({ "podSelector": {}, "ingress": [{ "from": from_db }] });
    lab.api.put(&objects::network_policy("web", "from-db", spec))?;
    lab.converge()?;
    let mut pod = first;
    let socket = netns(&client).run(|| UdpSocket::bind((client.address, 0)))??;
    for node in [2, 3, 1] {
        wait_transfer(&client, &pod)?;
        wait_udp_flow(&socket, &pod)?;
        lab.remove("db", "db-0", &pod)?;
        pod = run(&lab, ("db", "db-0"), node, REPLICAS)?;
        ensure!(shown(&pod) == FIRST, "{pod:?}");
        wait_transfer(&pod, &client)?;
    }
    wait_udp_flow(&socket, &pod)?;

    // The runtime replaces a sandbox without a DEL.
    let pod = wait_attached(&lab, ("db", "db-0"), 1, &pod.uid)?;
    ensure!(shown(&pod) == FIRST, "{pod:?}");
    wait_transfer(&client, &pod)?;

    // A changed annotation takes effect, and frees the previous address for another pod.
    lab.remove("db", "db-0", &pod)?;
    let changed = run(&lab, ("db", "db-0"), 1, "10.47.255.40")?;
    let heir = run(&lab, ("db", "heir"), 2, "10.47.255.10")?;
    ensure!(shown(&changed).starts_with("[10.47.255.40,") && heir.address == pod.address);
    wait_transfer(&changed, &heir)
}

#[test]
fn after_a_power_cut_the_address_moves_once_the_old_pod_is_gone() -> Result {
    let mut lab = start(GRANTS)?;
    let client = run(&lab, ("web", "client"), 2, "")?;
    let old = run(&lab, ("db", "old"), 3, "10.47.255.10,fd00:32:0:ffff::a")?;
    lab.mark_running("db", "old", &old)?;

    // After a reboot, the same pod gets its address again, although its DEL never came.
    lab.cluster.power_cut(3, &[netns(&old)])?;
    lab.cluster.node_mut(3).start()?;
    lab.cluster.wait_ready()?;
    let old = wait_attached(&lab, ("db", "old"), 3, &old.uid)?;
    ensure!(shown(&old) == FIRST, "{old:?}");
    wait_transfer(&client, &old)?;

    // Without its agent, the pod keeps running, even if its object is deleted by force.
    wait_paths_healthy(&lab.cluster, &[1, 2, 3], false)?;
    lab.cluster.node_mut(3).kill9()?;
    let uid = create(&lab, ("db", "db-0"), 1, REPLICAS)?;
    wait_refused(&lab, ("db", "db-0"), 1, &uid, "pod db/old on node n3; that node does not")?;
    lab.api.delete("pods", "db", "old")?;
    wait_refused(&lab, ("db", "db-0"), 1, &uid, "its kernel answers")?;
    wait_transfer(&client, &old)?;

    lab.cluster.power_cut(3, &[netns(&old)])?;
    let new = wait_attached(&lab, ("db", "db-0"), 1, &uid)?;
    ensure!(shown(&new) == FIRST, "{new:?}");
    wait_transfer(&client, &new)?;

    // The returning node still has the address in its ledger, and its kubelet may have the old pod.
    lab.cluster.node_mut(3).start()?;
    lab.cluster.wait_ready()?;
    wait_refused(&lab, ("db", "old"), 3, &old.uid, "has no pod db/old")?;
    let uid = create(&lab, ("db", "late"), 3, "10.47.255.10")?;
    wait_refused(&lab, ("db", "late"), 3, &uid, "in use by another pod on node n1")
}

#[test]
fn a_node_that_returns_from_a_partition_disconnects_only_the_pod_whose_address_moved() -> Result {
    let lab = start(GRANTS)?;
    let old = run(&lab, ("db", "db-0"), 3, REPLICAS)?;
    let staying = run(&lab, ("db", "db-1"), 3, REPLICAS)?;
    let neighbor = run(&lab, ("web", "neighbor"), 3, "")?;
    wait_transfer(&neighbor, &old)?;
    let returning = lab.cluster.node(3);
    wait_paths_healthy(&lab.cluster, &[1, 2, 3], false)?;
    returning.cut()?;
    // The removal quarantines the addresses, which must not delay the move.
    wait_until("rmpeer", CONDITION_TIMEOUT, || {
        let response = lab.cluster.node(1).request("DELETE", "/v1/peers/n3", b"")?;
        ensure!(response.code == 200, "{}", response.text());
        Ok(true)
    })?;
    let uid = create(&lab, ("db", "thief"), 2, "10.47.255.11")?;
    wait_refused(&lab, ("db", "thief"), 2, &uid, "pod db/db-1 on node n3")?;
    lab.api.delete("pods", "db", "db-0")?;
    let new = run(&lab, ("db", "db-0"), 1, REPLICAS)?;
    ensure!(shown(&new) == FIRST, "{new:?}");

    returning.heal()?;
    let lost = wait_condition(returning, &Reason::FixedAddressLost)?;
    ensure!(lost.message.ends_with("db/db-0 (10.47.255.10 is on node n1)"), "{lost:?}");
    wait_until("the old pod to be disconnected", CONDITION_TIMEOUT, || {
        let rules = returning.exec(&["nft", "list", "table", "inet", "weft"])?;
        let links = netns(&old).exec(&["ip", "-o", "link"])?;
        let is_listed = |address: &IpAddr| rules.contains(&format!(". {address}"));
        Ok(!links.contains("eth0") && !old.addresses().iter().any(is_listed))
    })?;
    wait_transfer(&neighbor, &new)?;
    wait_transfer(&new, &staying)?;
    // The late DEL of the old pod leaves its successor alone.
    lab.detach("db", "db-0", &old)?;
    wait_no_condition(returning, &Reason::FixedAddressLost)?;
    wait_transfer(&staying, &new)
}

#[test]
fn a_range_stays_reserved_until_its_grant_and_its_last_pod_are_gone() -> Result {
    let mut lab = start("db=10.47.255.0/24,other=10.99.0.0/24")?;
    let unavailable = wait_condition(lab.cluster.node(1), &Reason::FixedRangeUnavailable)?;
    ensure!(unavailable.message.contains("other=10.99.0.0/24"), "{unavailable:?}");
    let uid = create(&lab, ("other", "app"), 1, "10.99.0.1")?;
    wait_refused(&lab, ("other", "app"), 1, &uid, "is not inside the pod CIDR")?;
    let pod = run(&lab, ("db", "db-0"), 2, "10.47.255.10")?;

    // The range passes to another namespace.
    for number in 1..=3 {
        let node = lab.cluster.node_mut(number);
        node.spec_mut().env.push(("FIXED_ADDRESS_RANGES".into(), "web=10.47.255.0/24".into()));
        node.restart()?;
    }
    lab.cluster.wait_ready()?;
    let uid = create(&lab, ("web", "app"), 1, "10.47.255.10")?;
    wait_refused(&lab, ("web", "app"), 1, &uid, "of the network `db.10.47.255.0-24`")?;
    wait_transfer(&run(&lab, ("db", "client"), 3, "")?, &pod)?;
    lab.remove("db", "db-0", &pod)?;
    wait_networks(&lab, &["web.10.47.255.0-24"])?;
    ensure!(wait_attached(&lab, ("web", "app"), 1, &uid)?.address == pod.address);
    wait_healthy(lab.cluster.nodes())
}

fn set_grants(lab: &mut PolicyLab, node: usize, grants: &str) -> Result {
    let node = lab.cluster.node_mut(node);
    node.spec_mut().env.push(("FIXED_ADDRESS_RANGES".into(), grants.into()));
    node.restart().map(drop)
}

#[test]
fn a_request_during_the_rollout_of_a_grant_waits_or_is_reported() -> Result {
    let mut lab = start("")?;
    let early = run(&lab, ("db", "early"), 1, "10.47.255.9")?;
    set_grants(&mut lab, 1, "db=10.47.255.0/28")?;
    let note = wait_condition(lab.cluster.node(1), &Reason::FixedAddressIgnored)?;
    ensure!(note.message.contains("db/early (requests 10.47.255.9)"), "{note:?}");
    wait_for_output(lab.cluster.node(2), "network ls", 0, &["10.47.255.0/28"])?;
    let uid = create(&lab, ("db", "late"), 2, "10.47.255.10")?;
    wait_refused(&lab, ("db", "late"), 2, &uid, "has not reached this node")?;
    run(&lab, ("db", "ordinary"), 2, "")?;
    set_grants(&mut lab, 2, "db=10.47.255.0/28")?;
    ensure!(shown(&wait_attached(&lab, ("db", "late"), 2, &uid)?).contains("10.47.255.10"));
    lab.detach("db", "early", &early)?;
    wait_no_condition(lab.cluster.node(1), &Reason::FixedAddressIgnored).map(drop)
}

#[test]
fn a_range_grows_while_it_is_in_use_and_one_of_two_requests_wins() -> Result {
    let mut lab = start("db=10.47.255.0/28")?;
    let running = run(&lab, ("db", "running"), 1, "10.47.255.10")?;
    (1..=3).try_for_each(|node| set_grants(&mut lab, node, "db=10.47.255.0/24"))?;
    for (name, address) in [("inside", "10.47.255.11"), ("outside", "10.47.255.200")] {
        let pod = run(&lab, ("db", name), 2, address)?;
        ensure!(shown(&pod).contains(address), "{pod:?}");
        wait_transfer(&running, &pod)?;
    }
    wait_healthy(lab.cluster.nodes())?;

    let older = create(&lab, ("db", "a"), 2, "10.47.255.77")?;
    let younger = create(&lab, ("db", "b"), 3, "10.47.255.77")?;
    wait_refused(&lab, ("db", "b"), 3, &younger, "requested by pod db/a")?;
    ensure!(shown(&wait_attached(&lab, ("db", "a"), 2, &older)?).contains("10.47.255.77"));
    wait_refused(&lab, ("db", "b"), 3, &younger, "in use by another pod on node n2")
}
