//! The CNI plugin on named networks.

use std::net::IpAddr;
use std::time::Duration;

use anyhow::{Context, ensure};
use serde_json::{Value, json};
use weft_lab::netns::Netns;
use weft_lab::pods::{CniCall, CniOutput};
use weft_lab::probe::EchoSocket;
use weft_lab::topology::PodPlan;
use weft_tests::{Cluster, Node, Result, WAIT_TIMEOUT, wait_until};

const RANGES: &str = "10.32.0.0/12,fd00:77::/48";

/// A network namespace to which a test attaches interfaces.
struct Container<'a> {
    node: &'a Node,
    plan: PodPlan,
}

impl<'a> Container<'a> {
    fn new(node: &'a Node) -> Result<Self> {
        Ok(Self { node, plan: node.sandbox()? })
    }

    fn netns(&self) -> Netns {
        Netns::named(&self.plan.netns)
    }

    /// Calls the plugin with `keys` added to its configuration.
    fn call(&self, verb: &str, ifname: &str, keys: &Value, args: &str) -> Result<CniOutput> {
        let shim = self.node.shim();
        let mut conf = shim.conf("1.1.0");
        for (key, value) in keys.as_object().context("not an object")? {
            conf[key] = value.clone();
        }
        let (container_id, netns) = (&self.plan.container_id, Some(self.netns().path()));
        shim.call(&CniCall { verb, container_id, ifname, netns, args, conf })
    }

    /// Attaches an interface to a network, or with an empty name to the default pod network.
    fn connect(&self, ifname: &str, network: &str) -> Result<Vec<IpAddr>> {
        let output = self.call("ADD", ifname, &json!({"weftNetwork": network}), "")?.ok("ADD")?;
        let check = json!({"weftNetwork": network, "prevResult": output.json});
        self.call("CHECK", ifname, &check, "")?.ok("CHECK")?;
        Ok(output.addresses().iter().map(ipnet::IpNet::addr).collect())
    }

    fn disconnect(&self, ifname: &str, network: &str) -> Result {
        self.call("DEL", ifname, &json!({"weftNetwork": network}), "")?.ok("DEL").map(drop)
    }

    fn wait_reach(&self, addresses: &[IpAddr]) -> Result {
        for address in addresses {
            wait_until(&format!("{} to reach {address}", self.plan.name), WAIT_TIMEOUT, || {
                let echo = EchoSocket::open(&self.netns(), *address)?;
                Ok(echo.ping(1, 56, Duration::from_millis(250))?.is_some())
            })?;
        }
        Ok(())
    }

    fn ip(&self, command: &str) -> Result<String> {
        self.netns().exec(&["ip"].into_iter().chain(command.split(' ')).collect::<Vec<_>>())
    }
}

/// Creates a dual-stack network on all nodes. `number` selects its subnets.
fn create_network(cluster: &Cluster, name: &str, number: u8, isolation: &str) -> Result {
    let subnets = [format!("10.47.{number}.0/24"), format!("fd00:77:0:f{number}::/64")];
    let body = json!({"subnets": subnets, "isolation": isolation}).to_string();
    for node in cluster.nodes() {
        let path = format!("/v1/networks/{name}/users/admin");
        let response = node.request("PUT", &path, body.as_bytes())?;
        ensure!(response.is_success(), "{}", response.text());
    }
    Ok(())
}

#[test]
fn requested_addresses_are_assigned_only_on_a_named_network() -> Result {
    let cluster = Cluster::builder().nodes(2).range(RANGES).start()?;
    let leases = cluster.node(2).status()?.ipam.leases;
    create_network(&cluster, "app", 1, "isolated")?;
    let (first, second) = (Container::new(cluster.node(1))?, Container::new(cluster.node(2))?);
    let runtime = json!({"ips": ["10.47.1.9/24", "fd00:77:0:f1::9"], "mac": "02:00:00:00:00:09"});
    let keys = json!({"weftNetwork": "app", "runtimeConfig": runtime});
    let output = first.call("ADD", "eth0", &keys, "")?.ok("ADD")?;
    let fixed: [IpAddr; 2] = ["10.47.1.9".parse()?, "fd00:77:0:f1::9".parse()?];
    ensure!(output.addresses() == fixed.map(ipnet::IpNet::from), "{}", output.json);
    ensure!(first.ip("link show eth0")?.contains("02:00:00:00:00:09"));
    ensure!(first.call("ADD", "eth0", &keys, "")?.json == output.json, "ADD is idempotent");

    let app = json!({"weftNetwork": "app"});
    for (keys, args, expected) in [
        (&app, "IP=10.47.1.9", "10.47.1.9"),
        (&app, "IP=10.47.2.9", "10.47.2.9"),
        (&json!({"weftNetwork": "absent"}), "", "absent"),
        (&json!({}), "IP=10.47.1.10", "chooses addresses itself"),
    ] {
        let output = second.call("ADD", "eth0", keys, args)?;
        ensure!(output.exit == Some(1) && output.message().contains(expected), "{output:?}");
    }
    cluster.node(2).wait_clean(leases, 0)?;

    let args = "IP=10.47.1.10;MAC=02:00:00:00:00:0a";
    let output = second.call("ADD", "eth0", &app, args)?.ok("ADD")?;
    ensure!(output.json["ips"][0]["address"] == "10.47.1.10/32", "{}", output.json);
    second.wait_reach(&fixed)?;
    let check = json!({"weftNetwork": "app", "prevResult": output.json});
    second.call("CHECK", "eth0", &check, args)?.ok("CHECK")?;
    second.ip("route del 10.47.1.0/24")?;
    ensure!(second.call("CHECK", "eth0", &check, args)?.code() == Some(103));
    second.disconnect("eth0", "app")?;
    cluster.node(2).wait_clean(leases, 0)?;
    Ok(())
}

#[test]
fn a_container_keeps_its_other_networks_when_the_first_is_disconnected() -> Result {
    let cluster = Cluster::builder().nodes(2).range(RANGES).start()?;
    create_network(&cluster, "back", 1, "internal")?;
    create_network(&cluster, "first", 2, "isolated")?;
    create_network(&cluster, "second", 3, "isolated")?;
    let outside = [cluster.plan.gateway];
    let container = Container::new(cluster.node(1))?;
    let rules = || Ok::<_, anyhow::Error>(container.ip("rule")? + &container.ip("-6 rule")?);
    let initial_rules = rules()?;
    let mut peers = Vec::new();
    for (ifname, network) in [("eth0", "back"), ("eth1", "first"), ("eth2", "second"), ("eth3", "")]
    {
        let peer = Container::new(cluster.node(2))?;
        peers.push(peer.connect("eth0", network)?);
        peer.wait_reach(&container.connect(ifname, network)?)?;
        container.wait_reach(&peers.concat())?;
        if network == "back" {
            let routes = container.ip("route show table all")?;
            ensure!(!routes.contains("default"), "an internal network has {routes}");
        } else {
            container.wait_reach(&outside)?;
        }
    }

    container.disconnect("eth3", "")?;
    container.wait_reach(&outside)?;
    container.disconnect("eth1", "first")?;
    let route = container.ip(&format!("route get {}", outside[0]))?;
    ensure!(route.contains("dev eth2"), "the next network takes over at once: {route}");
    container.wait_reach(&[&outside[..], &peers[0], &peers[2]].concat())?;
    container.disconnect("eth2", "second")?;
    container.wait_reach(&peers[0])?;
    ensure!(rules()? == initial_rules, "rules are left: {}", rules()?);
    Ok(())
}
