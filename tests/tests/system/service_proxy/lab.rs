//! A dual-stack cluster of two nodes, with the servers `a` and `b` on n1 and `c` on n2.

use std::collections::{BTreeMap, BTreeSet};
use std::io::ErrorKind;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use serde_json::{Value, json};
use weft_lab::netns::Netns;
use weft_proto::Family;
use weft_tests::pod::wait_all_reach;
use weft_tests::services::echo::{Connection, ECHO_PORT, EchoServer, Reply, Transport};
use weft_tests::services::{endpoint, service, slice, wait_synced};
use weft_tests::{ApiServer, Cluster, Node, Pod, Result, WAIT_TIMEOUT, wait_until};

/// Timeout of a request that is repeated until it succeeds, or that is expected to be dropped.
pub(crate) const PROBE_TIMEOUT: Duration = Duration::from_millis(500);
/// Number of connections that reach each of three endpoints, except with a chance of 1 in 10^8.
const SAMPLE_SIZE: usize = 48;
pub(crate) const NODE_PORT: u16 = 30080;

/// An IPv4 and an IPv6 address.
#[derive(Debug, Clone, Copy)]
pub(crate) struct DualIp(pub [&'static str; 2]);

pub(crate) const CLUSTER_IP: DualIp = DualIp(["10.96.0.10", "fd00:96::10"]);
pub(crate) const BALANCER_IP: DualIp = DualIp(["192.0.2.1", "2001:db8::1"]);
pub(crate) const EXTERNAL_IP: DualIp = DualIp(["192.0.2.2", "2001:db8::2"]);
pub(crate) const OUTSIDE_IP: DualIp = DualIp(["172.31.117.1", "fd00:99::1"]);

impl DualIp {
    pub(crate) fn ip(self, family: Family) -> Result<IpAddr> {
        Ok(self.0[usize::from(family.is_ipv6())].parse()?)
    }

    /// Returns the address with the Service's port.
    pub(crate) fn at(self, family: Family) -> Result<SocketAddr> {
        Ok((self.ip(family)?, 80).into())
    }
}

pub(crate) struct Lab {
    _servers: Vec<EchoServer>,
    pods: BTreeMap<char, Pod>,
    pub cluster: Cluster,
}

impl Lab {
    /// Starts the cluster. The outside host routes the addresses of Services to n1.
    pub(crate) fn start(env: &[(&str, &str)]) -> Result<Self> {
        let builder = Cluster::builder().nodes(2).range("10.32.0.0/12,fd00:77::/48").kubernetes();
        let defaults = [("SERVICE_PROXY", "on"), ("NODE_PORT_ADDRESSES", "all")];
        let cluster = defaults
            .iter()
            .chain(env)
            .fold(builder, |it, (name, value)| it.env(name, value))
            .start()?;
        let pods = cluster.add_pods_on(&[1, 1, 2])?;
        wait_all_reach(&pods, WAIT_TIMEOUT)?;
        let pods: BTreeMap<_, _> = ('a'..).zip(pods).collect();
        let servers =
            pods.iter().map(|(name, pod)| EchoServer::start(&pod.netns(), &name.to_string()));
        let lab = Self { _servers: servers.collect::<Result<_>>()?, pods, cluster };
        let outside6 = OUTSIDE_IP.ip(Family::V6)?;
        for number in [1, 2] {
            let own = lab.node_port(number, Family::V6)?.ip();
            lab.node(number).netns().ip(&format!(
                "addr add {own}/64 dev eth0 nodad\nroute add ::/0 via {outside6}\n"
            ))?;
            wait_synced(lab.node(number))?;
        }
        let mut lines = format!("addr add {outside6}/64 dev br0 nodad\n");
        for family in Family::ALL {
            for address in [CLUSTER_IP, BALANCER_IP, EXTERNAL_IP] {
                lines += &format!(
                    "route add {} via {}\n",
                    address.ip(family)?,
                    lab.node_port(1, family)?.ip()
                );
            }
        }
        lab.outside().ip(&lines)?;
        Ok(lab)
    }

    pub(crate) fn api(&self) -> Result<&ApiServer> {
        self.cluster.api()
    }

    pub(crate) fn node(&self, number: usize) -> &Node {
        self.cluster.node(number)
    }

    pub(crate) fn pod(&self, name: char) -> Netns {
        self.pods[&name].netns()
    }

    pub(crate) fn outside(&self) -> Netns {
        self.cluster.underlay()
    }

    /// Returns one client of each kind whose connections n1 translates.
    pub(crate) fn clients(&self) -> [Netns; 3] {
        [self.pod('a'), self.node(1).netns(), self.outside()]
    }

    pub(crate) fn pod_ip(&self, name: char, family: Family) -> Result<IpAddr> {
        let mut addresses = self.pods[&name].result.addresses().into_iter().map(|it| it.addr());
        addresses.find(|ip| Family::of(*ip) == family).context("the pod lacks a family")
    }

    pub(crate) fn node_port(&self, number: usize, family: Family) -> Result<SocketAddr> {
        let ip = match family {
            Family::V4 => self.node(number).plan.address,
            Family::V6 => format!("fd00:99::1{number}").parse()?,
        };
        Ok((ip, NODE_PORT).into())
    }

    /// Returns n1's NodePort, the load balancer IP and the external IP.
    pub(crate) fn external_frontends(&self, family: Family) -> Result<[SocketAddr; 3]> {
        Ok([self.node_port(1, family)?, BALANCER_IP.at(family)?, EXTERNAL_IP.at(family)?])
    }

    /// Returns all frontends in both families.
    pub(crate) fn frontends(&self) -> Result<Vec<SocketAddr>> {
        let mut all = Vec::new();
        for family in Family::ALL {
            all.push(CLUSTER_IP.at(family)?);
            all.extend(self.external_frontends(family)?);
        }
        Ok(all)
    }

    /// Creates or replaces the Service `web`, with every kind of frontend and the fields of `spec`.
    pub(crate) fn put_service(&self, mut spec: Value) -> Result {
        spec["type"] = json!("LoadBalancer");
        spec["clusterIP"] = json!(CLUSTER_IP.0[0]);
        spec["clusterIPs"] = json!(CLUSTER_IP.0);
        spec["externalIPs"] = json!(EXTERNAL_IP.0);
        spec["ports"] = ports(80);
        let mut object = service("web", &spec);
        object["status"] =
            json!({"loadBalancer": {"ingress": BALANCER_IP.0.map(|ip| json!({"ip": ip}))}});
        self.api()?.put(&object).map(drop)
    }

    /// Sets the endpoints of `web`, one per letter. A capital letter is a terminating pod.
    pub(crate) fn put_endpoints(&self, names: &str) -> Result {
        for family in Family::ALL {
            let mut endpoints = Vec::new();
            for letter in names.chars() {
                let name = letter.to_ascii_lowercase();
                let mut it =
                    endpoint(self.pod_ip(name, family)?, if name == 'c' { "n2" } else { "n1" });
                if letter != name {
                    it["conditions"] =
                        json!({"ready": false, "serving": true, "terminating": true});
                }
                endpoints.push(it);
            }
            self.put_slice(family, &endpoints)?;
        }
        Ok(())
    }

    pub(crate) fn put_slice(&self, family: Family, endpoints: &[Value]) -> Result {
        self.api()?.put(&slice("web", &family.to_string(), &ports(ECHO_PORT), endpoints)).map(drop)
    }

    /// Creates `web` with default settings, and waits until n1 serves it with these endpoints.
    pub(crate) fn serve(&self, names: &str) -> Result {
        self.put_service(json!({}))?;
        self.put_endpoints(names)?;
        for family in Family::ALL {
            wait_servers(&self.outside(), CLUSTER_IP.at(family)?, names)?;
        }
        Ok(())
    }

    /// Restarts n1's agent with a changed environment variable.
    pub(crate) fn restart_with(&mut self, name: &str, value: &str) -> Result {
        self.cluster.node_mut(1).spec_mut().env.push((name.to_owned(), value.to_owned()));
        self.cluster.node_mut(1).restart().map(drop)
    }
}

fn ports(port: u16) -> Value {
    json!(
        ["TCP", "UDP", "SCTP"]
            .map(|it| json!({"name": it, "protocol": it, "port": port, "nodePort": NODE_PORT}))
    )
}

pub(crate) fn connect(from: &Netns, transport: Transport, to: SocketAddr) -> Result<Connection> {
    let connection = from.run(|| Connection::open(transport, to, WAIT_TIMEOUT))?;
    connection.with_context(|| format!("from {} to {to}", from.name()))
}

/// Sends one request on a new TCP connection.
pub(crate) fn request(from: &Netns, to: SocketAddr) -> Result<Reply> {
    Ok(connect(from, Transport::Tcp, to)?.request()?)
}

/// Waits until new TCP and UDP connections reach all of these servers, one per letter, and no
/// other.
pub(crate) fn wait_servers(from: &Netns, to: SocketAddr, names: &str) -> Result {
    for transport in [Transport::Tcp, Transport::Udp] {
        let probe = |_| Ok(Connection::open(transport, to, PROBE_TIMEOUT)?.request()?.server);
        wait_until(
            &format!("{transport:?} from {} to {to} to reach {names}", from.name()),
            WAIT_TIMEOUT,
            || {
                let reached: Result<BTreeSet<String>> =
                    from.run(|| (0..SAMPLE_SIZE).map(probe).collect())?;
                let reached = String::from_iter(reached?);
                ensure!(reached == names, "reached {reached}");
                Ok(true)
            },
        )?;
    }
    Ok(())
}

/// Waits until a new TCP connection fails with `expected`.
pub(crate) fn wait_error(from: &Netns, to: SocketAddr, expected: ErrorKind) -> Result {
    let waited = wait_until(
        &format!("{expected} from {} to {to}", from.name()),
        WAIT_TIMEOUT,
        || match from.run(|| Connection::open(Transport::Tcp, to, PROBE_TIMEOUT))? {
            Err(error) if error.kind() == expected => Ok(true),
            other => bail!("{other:?}"),
        },
    );
    waited.map(drop)
}

/// Waits until `GET path` has the status `code`, and returns the headers and the body.
pub(crate) fn wait_http(from: &Netns, to: SocketAddr, path: &str, code: u16) -> Result<String> {
    let mut text = String::new();
    wait_until(&format!("{code} from {to}{path}"), WAIT_TIMEOUT, || {
        let response = from.run(|| weft_lab::http::request(to, "GET", path, None, b""))??;
        text = format!("{}\n{}", response.head, response.text());
        ensure!(response.code == code, "{} {text}", response.code);
        Ok(true)
    })?;
    Ok(text)
}
