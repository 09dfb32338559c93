//! A dual-stack cluster of three nodes, with the servers `a`, `b` and `c` on n1, n2 and n3.

use std::net::{IpAddr, SocketAddr};

use anyhow::{Context, ensure};
use serde_json::{Value, json};
use weft_lab::netns::Netns;
use weft_proto::Family;
use weft_proto::api::load_balancer::{LoadBalancerStatus, VirtualIpStatus};
use weft_tests::cluster::Builder;
use weft_tests::conditions::CONDITION_TIMEOUT;
use weft_tests::pod::wait_all_reach;
use weft_tests::services::echo::{ECHO_PORT, EchoServer};
use weft_tests::services::{endpoint, service, slice, wait_synced};
use weft_tests::{ApiServer, Cluster, Node, Pod, Result, WAIT_TIMEOUT, wait_until};

use crate::service_proxy::lab::{CLUSTER_IP, DualIp, OUTSIDE_IP, wait_servers};

const RANGES: &str = "172.31.117.200 - 172.31.117.202, fd00:99::200-fd00:99::202";
/// The first addresses of the pool.
pub(crate) const VIP: DualIp = DualIp(["172.31.117.200", "fd00:99::200"]);
/// The addresses of the Service `twin`.
pub(crate) const TWIN_IP: DualIp = DualIp(["172.31.117.201", "fd00:99::201"]);
pub(crate) const ALL_NODES: [usize; 3] = [1, 2, 3];

pub(crate) struct Lab {
    _servers: Vec<EchoServer>,
    pub pods: Vec<Pod>,
    pub cluster: Cluster,
}

/// Returns the names of the servers on these nodes, one per letter.
pub(crate) fn servers_on(nodes: &[usize]) -> String {
    nodes.iter().map(|number| ["a", "b", "c"][number - 1]).collect()
}

pub(crate) fn nodes_except(number: usize) -> Vec<usize> {
    ALL_NODES.into_iter().filter(|it| *it != number).collect()
}

/// Returns one of weft's custom resources.
pub(crate) fn resource(kind: &str, name: &str, spec: &Value) -> Value {
    json!({"apiVersion": "weft.io/v1alpha1", "kind": kind, "metadata": {"name": name}, "spec": spec})
}

pub(crate) fn both_families(ip: DualIp) -> Result<[SocketAddr; 2]> {
    Ok([ip.at(Family::V4)?, ip.at(Family::V6)?])
}

/// Returns a TCP and a UDP port with this number, and the same with the next one.
pub(super) fn ports(number: u16) -> Value {
    json!([("TCP", 0), ("UDP", 0), ("TCP", 1), ("UDP", 1)].map(|(it, offset)| json!({"name": format!("{it}{offset}"), "protocol": it, "port": number + offset})))
}

impl Lab {
    pub(crate) fn start(env: &[(&str, &str)]) -> Result<Self> {
        Self::start_from(Cluster::builder(), env)
    }

    pub(crate) fn start_from(builder: Builder, env: &[(&str, &str)]) -> Result<Self> {
        let builder = builder.range("10.32.0.0/12,fd00:77::/48").kubernetes();
        let defaults = [("SERVICE_PROXY", "on"), ("LOAD_BALANCER_RANGE", RANGES)];
        let cluster = defaults
            .iter()
            .chain(env)
            .fold(builder, |it, (name, value)| it.env(name, value))
            .start()?;
        let pods = cluster.add_pods(1)?;
        wait_all_reach(&pods, WAIT_TIMEOUT)?;
        let servers = pods
            .iter()
            .zip(1..)
            .map(|(pod, node)| EchoServer::start(&pod.netns(), &servers_on(&[node])));
        let lab = Self { _servers: servers.collect::<Result<_>>()?, pods, cluster };
        // A bridge would otherwise change its MAC when a node loses power.
        let mac = mac_of(&lab.outside(), "br0")?;
        lab.outside().ip(&format!(
            "link set br0 address {mac}\naddr add {}/64 dev br0 nodad\n",
            OUTSIDE_IP.0[1]
        ))?;
        for number in ALL_NODES {
            lab.add_ipv6(number)?;
            wait_synced(lab.node(number))?;
        }
        Ok(lab)
    }

    fn add_ipv6(&self, number: usize) -> Result {
        self.node(number).netns().ip(&format!(
            "addr add fd00:99::1{number}/64 dev eth0 nodad\nroute add ::/0 via {}\n",
            OUTSIDE_IP.0[1]
        ))
    }

    /// Starts the cluster, and waits until the Service `web` works at [`VIP`].
    pub(crate) fn with_service() -> Result<Self> {
        let lab = Self::start(&[])?;
        lab.create_service()?;
        lab.wait_direct(VIP)?;
        Ok(lab)
    }

    /// Starts the cluster with `web`, and with `twin`, which differs only in its `Proxy` forwarding. n1 owns
    /// their addresses, and their only endpoint is on n2.
    pub(crate) fn with_twin() -> Result<Self> {
        let lab = Self::with_service()?;
        let cluster_ips = CLUSTER_IP.0.map(|address| format!("{address}0"));
        let spec = json!({"type": "LoadBalancer", "clusterIP": cluster_ips[0], "clusterIPs": cluster_ips, "ports": ports(80)});
        lab.api()?.put(&service("twin", &spec))?;
        lab.set_forwarding("twin", "Proxy")?;
        for to in both_families(TWIN_IP)? {
            lab.wait_address(&ALL_NODES, to.ip(), |status| status.proxy_reason.is_some())?;
        }
        for (name, ip) in [("web", VIP), ("twin", TWIN_IP)] {
            lab.put_endpoints_of(name, "b")?;
            lab.move_to(ip, 1)?;
            lab.wait_servers(ip, &[2])?;
        }
        Ok(lab)
    }

    /// Waits until no node leaves the address to the service proxy, and a client reaches all servers.
    pub(crate) fn wait_direct(&self, ip: DualIp) -> Result {
        self.wait_direct_to(ip, &ALL_NODES)
    }

    /// Like [`Self::wait_direct`], with only the servers on `nodes`.
    pub(crate) fn wait_direct_to(&self, ip: DualIp, nodes: &[usize]) -> Result {
        for to in both_families(ip)? {
            self.wait_address(&ALL_NODES, to.ip(), |it| {
                it.proxy_reason.is_none() && (it.owner.is_some() || it.bgp)
            })?;
        }
        self.wait_servers(ip, nodes)
    }

    pub(crate) fn create_service(&self) -> Result {
        self.create_service_for("abc")
    }

    /// Creates `web` with these [endpoints](Self::put_endpoints).
    pub(crate) fn create_service_for(&self, names: &str) -> Result {
        self.put_endpoints(names)?;
        let spec = json!({"type": "LoadBalancer", "clusterIP": CLUSTER_IP.0[0], "clusterIPs": CLUSTER_IP.0, "ports": ports(80)});
        self.api()?.put(&service("web", &spec)).map(drop)
    }

    pub(crate) fn set_spec(&self, field: &str, value: Value) -> Result {
        self.api()?.edit("services", "default", "web", |it| it["spec"][field] = value).map(drop)
    }

    pub(crate) fn set_forwarding(&self, name: &str, mode: &str) -> Result {
        let annotations = json!({"weft.io/forwarding": mode});
        self.api()?
            .edit("services", "default", name, |it| it["metadata"]["annotations"] = annotations)
            .map(drop)
    }

    /// Sets the endpoints of `web`, one per letter. A capital letter is a terminating pod.
    pub(crate) fn put_endpoints(&self, names: &str) -> Result {
        self.put_endpoints_of("web", names)
    }

    pub(crate) fn put_endpoints_of(&self, service: &str, names: &str) -> Result {
        for (family, position) in Family::ALL.into_iter().zip(0..) {
            let endpoints = names.bytes().map(|letter| {
                let index = usize::from(letter.to_ascii_lowercase() - b'a');
                let mut it = endpoint(
                    self.pods[index].result.addresses()[position].addr(),
                    &format!("n{}", index + 1),
                );
                let is_ready = letter.is_ascii_lowercase();
                it["conditions"] =
                    json!({"ready": is_ready, "serving": true, "terminating": !is_ready});
                it
            });
            self.api()?.put(&slice(
                service,
                &family.to_string(),
                &ports(ECHO_PORT),
                &Vec::from_iter(endpoints),
            ))?;
        }
        Ok(())
    }

    pub(crate) fn api(&self) -> Result<&ApiServer> {
        self.cluster.api()
    }

    pub(crate) fn node(&self, number: usize) -> &Node {
        self.cluster.node(number)
    }

    pub(crate) fn outside(&self) -> Netns {
        self.cluster.underlay()
    }

    pub(crate) fn status(&self, number: usize) -> Result<LoadBalancerStatus> {
        self.node(number).status()?.load_balancer.context("the load balancer is off")
    }

    /// Waits until new connections from outside reach exactly the servers on `nodes`.
    pub(crate) fn wait_servers(&self, ip: DualIp, nodes: &[usize]) -> Result {
        both_families(ip)?
            .into_iter()
            .try_for_each(|to| wait_servers(&self.outside(), to, &servers_on(nodes)))
    }

    /// Waits until the status of an address is accepted on all `nodes`, and they agree on its owner.
    pub(crate) fn wait_address(
        &self,
        nodes: &[usize],
        address: IpAddr,
        accept: impl Fn(&VirtualIpStatus) -> bool,
    ) -> Result<Option<String>> {
        let mut owners = Vec::new();
        wait_until(&format!("the status of {address}"), 2 * CONDITION_TIMEOUT, || {
            owners.clear();
            for &number in nodes {
                let status = self.status(number)?;
                let found = status.addresses.iter().find(|it| it.address == address && accept(it));
                owners.push(found.with_context(|| format!("n{number}: {status:?}"))?.owner.clone());
            }
            owners.dedup();
            Ok(owners.len() == 1)
        })?;
        Ok(owners.pop().flatten())
    }

    /// Waits until these nodes agree that one of them owns the address, and returns its number.
    pub(crate) fn wait_owner(&self, nodes: &[usize], address: IpAddr) -> Result<usize> {
        let owner = self.wait_address(nodes, address, |it| {
            nodes.iter().any(|number| it.owner == Some(format!("n{number}")))
        })?;
        Ok(owner.context("no owner")?[1..].parse()?)
    }

    /// Moves both addresses to a node by cordoning the others, and waits until the client knows.
    pub(crate) fn move_to(&self, ip: DualIp, owner: usize) -> Result {
        for number in [owner].into_iter().chain(nodes_except(owner)) {
            self.api()?.edit("nodes", "", &format!("n{number}"), |it| {
                it["spec"]["unschedulable"] = json!(number != owner);
            })?;
        }
        let mac = mac_of(&self.node(owner).netns(), "eth0")?;
        for to in both_families(ip)? {
            self.wait_address(&ALL_NODES, to.ip(), |it| it.owner == Some(format!("n{owner}")))?;
            wait_until("the client's neighbor entry", WAIT_TIMEOUT, || {
                let entry = self.outside().exec(&["ip", "neigh", "show", &to.ip().to_string()])?;
                Ok(entry.contains(&mac) || !entry.contains("lladdr"))
            })?;
        }
        Ok(())
    }

    /// Cuts a node's power. It stays off the network until [`Self::power_on`].
    pub(crate) fn power_off(&mut self, number: usize) -> Result {
        self.node(number).cut()?;
        self.cluster.node_mut(number).kill9()
    }

    /// Boots a node with an empty kernel and without its pod.
    pub(crate) fn power_on(&mut self, number: usize) -> Result {
        let mac = mac_of(&self.node(number).netns(), "eth0")?;
        self.cluster.power_cut(number, &[self.pods[number - 1].netns()])?;
        self.node(number).netns().ip(&format!("link set eth0 address {mac}\n"))?;
        self.add_ipv6(number)?;
        self.cluster.node_mut(number).start()
    }

    /// Waits until the kernels of exactly these nodes answer ARP and NDP for both addresses.
    pub(crate) fn wait_responders(
        &self,
        ip: DualIp,
        is_expected: impl Fn(&[usize]) -> bool,
    ) -> Result {
        for address in ip.0 {
            wait_until("the kernels' responders", CONDITION_TIMEOUT, || {
                let answers = |it: &usize| {
                    self.node(*it)
                        .exec(&["nft", "list table netdev weft-lb"])
                        .is_ok_and(|it| it.contains(address))
                };
                let nodes = Vec::from_iter(ALL_NODES.into_iter().filter(answers));
                ensure!(is_expected(&nodes), "{nodes:?} answer for {address}");
                Ok(true)
            })?;
        }
        Ok(())
    }
}

pub(crate) fn mac_of(netns: &Netns, device: &str) -> Result<String> {
    let links: Value = serde_json::from_str(&netns.exec(&["ip", "-j", "link", "show", device])?)?;
    Ok(links[0]["address"].as_str().context("no MAC")?.to_owned())
}

pub(crate) fn wait_ping(from: &Netns, to: &str) -> Result {
    wait_until(&format!("a ping from {} to {to}", from.name()), WAIT_TIMEOUT, || {
        from.exec(&["ping", "-nc1", "-W1", to]).map(|it| it.contains(&format!("from {to}")))
    })
    .map(drop)
}
