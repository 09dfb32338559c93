//! The cluster on which histories run: two dual-stack nodes with isolated pods of different MTUs.

use std::net::{IpAddr, UdpSocket};
use std::ops::RangeInclusive;
use std::os::fd::OwnedFd;
use std::time::Duration;

use serde_json::json;
use weft_lab::netns::Netns;
use weft_lab::pods::IFNAME;
use weft_netlink::conntrack::Tuple;
use weft_netlink::uapi::IPPROTO_UDP;
use weft_proto::Family;
use weft_proto::names::host_ifname;
use weft_tests::apiserver::objects;
use weft_tests::policy_lab::{LabPod, PolicyLab};
use weft_tests::services::{endpoint, service, slice, wait_synced};
use weft_tests::{Node, Result, WAIT_TIMEOUT, wait_until};

use super::plan::{Batch, CLIENTS, Event, SERVERS, Suite};
use crate::fast_path::closing::disable_tail_loss_probes;
use crate::fast_path::first_packet::has_conntrack_entry;
use crate::fast_path::marks::route_by_marks;
use crate::fast_path::mtu::{restart_as_linux_6_1, shrink_mtu};
use crate::fast_path::observers::open_capture_socket;
use crate::fast_path::{
    SERVICE_IP, forwarded_packets, install_forward_counters, wait_fast_path_status, wait_programs,
};

const NAMESPACE: &str = "histories";
const PROBE_PORT: u16 = 6000;
const IDLE_PERIOD: Duration = Duration::from_secs(9);
/// Conntrack timeouts that never apply to a correct entry of an idle connection. They expire during
/// [`IDLE_PERIOD`].
const SHORT_TIMEOUTS: [&str; 3] =
    ["tcp_timeout_fin_wait=8", "tcp_timeout_unacknowledged=8", "tcp_timeout_max_retrans=8"];
/// Conntrack timeouts that outlast a batch, so that no result depends on the speed of the machine.
const LONG_TIMEOUTS: [&str; 4] = [
    "tcp_timeout_close_wait=3600",
    "tcp_timeout_close=600",
    "udp_timeout=600",
    "udp_timeout_stream=600",
];

pub(super) struct Testbed {
    lab: PolicyLab,
    fast_path: &'static str,
    suite: Suite,
    captures: Vec<OwnedFd>,
    /// The last source port of a probe. These are below the ports of the histories.
    probe_source_port: u16,
    pub clients: Vec<LabPod>,
    pub servers: Vec<LabPod>,
}

pub(super) fn service_address(ipv6: bool) -> Result<IpAddr> {
    Ok(if ipv6 { "fd00:96::a" } else { SERVICE_IP }.parse()?)
}

impl Testbed {
    /// Starts a cluster with this value of `FAST_PATH`. Node 1 has the programs for Linux before 6.7.
    pub(super) fn start(fast_path: &'static str, batch: &Batch) -> Result<Self> {
        let proxy = if batch.suite == Suite::FirstPacket { "on" } else { "off" };
        let mut lab = PolicyLab::start(|builder| {
            builder
                .nodes(2)
                .range("10.32.0.0/12,fd00:10::/48")
                .env("FAST_PATH", fast_path)
                .env("SERVICE_PROXY", proxy)
        })?;
        restart_as_linux_6_1(&mut lab.cluster, 1)?;
        lab.api.put(&objects::namespace(NAMESPACE, &[]))?;
        let with_mtu = |(node, is_small)| (node, is_small && batch.has_small_mtus);
        let clients = add_pods(&lab, "client", &CLIENTS.map(with_mtu))?;
        let servers = add_pods(&lab, "server", &SERVERS.map(with_mtu))?;
        for node in lab.cluster.nodes() {
            prepare_node(node)?;
            if fast_path != "off" {
                wait_programs(node)?;
            }
        }
        let testbed = Self {
            lab,
            fast_path,
            suite: batch.suite,
            captures: Vec::new(),
            probe_source_port: 32_768,
            clients,
            servers,
        };
        // With isolated pods, replies pass only while their connection has a conntrack entry.
        let isolated = json!({"podSelector": {}, "policyTypes": ["Ingress", "Egress"]});
        testbed.lab.api.put(&objects::network_policy(NAMESPACE, "isolated", isolated))?;
        let clients = json!({"matchLabels": {"role": "client"}});
        let egress = json!({"podSelector": clients, "policyTypes": ["Egress"], "egress": [{}]});
        testbed.lab.api.put(&objects::network_policy(NAMESPACE, "clients", egress))?;
        testbed.deny(&(2..=2))?;
        Ok(testbed)
    }

    pub(super) fn apply(&mut self, event: &Event, batch: &Batch) -> Result {
        let mut nodes = self.lab.cluster.nodes().iter();
        match event {
            Event::Nothing => Ok(()),
            Event::Restart { kill, turn_off } => {
                self.restart(*kill, if *turn_off { "off" } else { self.fast_path })
            }
            Event::Capture => self.start_captures(),
            Event::SetEndpoints(which) if batch.suite == Suite::FirstPacket => {
                self.put_services(batch, *which)
            }
            Event::SetEndpoints(which) => {
                let rules = self.service_rules(batch, *which)?;
                nodes.try_for_each(|node| node.exec(&["nft", &rules]).map(drop))
            }
            Event::Idle => {
                std::thread::sleep(IDLE_PERIOD);
                Ok(())
            }
            Event::Deny(ports) => self.deny(ports),
            Event::Marks(rules, tool, ports) => {
                nodes.try_for_each(|node| rules.install(node, *tool, ports))
            }
        }
    }

    pub(super) fn node(&self, number: usize) -> &Node {
        self.lab.cluster.node(number)
    }

    /// Ends an event that lasts for one round, and waits until new connections bypass conntrack.
    pub(super) fn resume_after(&mut self, event: &Event) -> Result {
        self.captures.clear();
        if matches!(event, Event::Restart { turn_off: true, .. }) {
            self.restart(false, self.fast_path)?;
        }
        if self.fast_path == "off" {
            return Ok(());
        }
        let [client, server] =
            [&self.clients[0], &self.servers[1]].map(|pod| Netns::named(&pod.plan.netns));
        let server =
            server.run(|| UdpSocket::bind((self.servers[1].addresses()[0], PROBE_PORT)))??;
        server.set_read_timeout(Some(WAIT_TIMEOUT))?;
        wait_until("new connections to bypass conntrack", WAIT_TIMEOUT, || {
            self.probe_source_port += 1;
            let client = client.run(|| UdpSocket::bind(("0.0.0.0", self.probe_source_port)))??;
            client.send_to(b"?", server.local_addr()?)?;
            let (_, from) = server.recv_from(&mut [0])?;
            server.send_to(b".", from)?;
            let tuple = Tuple::new(IPPROTO_UDP, from, server.local_addr()?);
            Ok(!has_conntrack_entry(self.node(1), tuple)?
                && !has_conntrack_entry(self.node(2), tuple)?)
        })
        .map(drop)
    }

    fn restart(&mut self, kill: bool, fast_path: &str) -> Result {
        for number in [1, 2] {
            let node = self.lab.cluster.node_mut(number);
            if kill {
                node.kill9()?;
            } else {
                node.terminate()?;
            }
            node.spec_mut().env.push(("FAST_PATH".to_owned(), fast_path.to_owned()));
            node.start()?;
        }
        if self.suite == Suite::FirstPacket {
            self.lab.cluster.nodes().iter().try_for_each(wait_synced)?;
        }
        self.lab.converge_on(&[1, 2]).map(drop)
    }

    fn start_captures(&mut self) -> Result {
        for (number, pod) in [(1, &self.clients[0]), (2, &self.servers[1])] {
            let (node, veth) =
                (self.lab.cluster.node(number), host_ifname(&pod.plan.container_id, IFNAME));
            self.captures.push(node.netns().run(|| open_capture_socket(&veth))??);
        }
        for node in self.lab.cluster.nodes().iter().filter(|_| self.fast_path != "off") {
            wait_fast_path_status(
                node,
                "on from the first packet (pods without it: 1, due to a capture)",
            )?;
        }
        Ok(())
    }

    /// Creates a Service for each history that uses one, and waits until the kernels have them all.
    fn put_services(&self, batch: &Batch, which: usize) -> Result {
        let mut elements = Vec::new();
        for setup in batch.histories.iter().map(|plan| plan.setup).filter(|setup| setup.via_service)
        {
            let (name, server) = (format!("s{}", setup.port), setup.servers[which]);
            let ports =
                json!([{"port": setup.port, "protocol": if setup.udp { "UDP" } else { "TCP" }}]);
            let address = self.servers[server].addresses()[usize::from(setup.ipv6)];
            let endpoints = [endpoint(address, &format!("n{}", SERVERS[server].0))];
            self.lab.api.put(&service(
                &name,
                &json!({"clusterIP": service_address(setup.ipv6)?, "ports": ports}),
            ))?;
            self.lab.api.put(&slice(
                &name,
                &Family::of(address).to_string(),
                &ports,
                &endpoints,
            ))?;
            elements.push(format!(": {address} . {}", setup.port));
        }
        for node in self.lab.cluster.nodes() {
            wait_until("the endpoints", WAIT_TIMEOUT, || {
                let table = node.exec(&["nft", "list table inet weft-services"])?;
                Ok(elements.iter().all(|element| table.contains(element)))
            })?;
        }
        Ok(())
    }

    /// Returns the packets that have taken the slow path, for each node and IP family.
    pub(super) fn forwarded(&self) -> Result<Vec<u64>> {
        let nodes = self.lab.cluster.nodes().iter();
        nodes
            .flat_map(|node| {
                [false, true].map(|ipv6| forwarded_packets(node, service_address(ipv6)?))
            })
            .collect()
    }

    /// Allows ingress to all ports of the servers except `ports`.
    fn deny(&self, ports: &RangeInclusive<u16>) -> Result {
        let allowed = ["TCP", "UDP"].map(|protocol| {
            [(1, ports.start() - 1), (ports.end() + 1, u16::MAX)]
                .map(|(first, last)| json!({"protocol": protocol, "port": first, "endPort": last}))
        });
        let servers = json!({"matchLabels": {"role": "server"}});
        let spec = json!({"podSelector": servers, "ingress": [{"ports": allowed.concat()}]});
        self.lab.api.put(&objects::network_policy(NAMESPACE, "servers", spec))?;
        self.lab.converge_on(&[1, 2]).map(drop)
    }

    fn service_rules(&self, batch: &Batch, which: usize) -> Result<String> {
        let mut rules = "flush chain inet kube-proxy services\n".to_owned();
        for setup in batch.histories.iter().map(|plan| plan.setup).filter(|setup| setup.via_service)
        {
            let (family, service) =
                (if setup.ipv6 { "ip6" } else { "ip" }, service_address(setup.ipv6)?);
            let endpoint = self.servers[setup.servers[which]].addresses()[usize::from(setup.ipv6)];
            rules += &format!(
                "add rule inet kube-proxy services {family} daddr {service} meta l4proto {{ tcp, udp }} \
                 th dport {} dnat {family} to {endpoint}\n",
                setup.port
            );
        }
        Ok(rules)
    }
}

fn add_pods(lab: &PolicyLab, role: &str, pods: &[(usize, bool)]) -> Result<Vec<LabPod>> {
    let add = |(index, &(node, small_mtu))| {
        let name = format!("{role}{index}");
        let uid = lab.bind(NAMESPACE, &name, node, &[("role", role)])?;
        let pod = lab.attach(NAMESPACE, &name, node, &uid)?;
        lab.mark_running(NAMESPACE, &name, &pod)?;
        let netns = Netns::named(&pod.plan.netns);
        // Without TIME_WAIT, a port can be reused at once.
        netns.run(|| std::fs::write("/proc/sys/net/ipv4/tcp_max_tw_buckets", "0"))??;
        disable_tail_loss_probes(&netns)?;
        // Every refused datagram must get its ICMP error.
        netns.exec(&["sysctl", "-w", "net.ipv4.icmp_ratemask=0", "net.ipv6.icmp.ratemask=4"])?;
        if small_mtu {
            shrink_mtu(
                lab.cluster.node(node),
                &netns,
                &host_ifname(&pod.plan.container_id, IFNAME),
            )?;
        }
        Ok(pod)
    };
    pods.iter().enumerate().map(add).collect()
}

fn prepare_node(node: &Node) -> Result {
    for setting in SHORT_TIMEOUTS.iter().chain(&LONG_TIMEOUTS) {
        node.exec(&["sysctl", "-w", &format!("net.netfilter.nf_conntrack_{setting}")])?;
    }
    let kube_proxy = "table inet kube-proxy {
        chain services { type nat hook prerouting priority dstnat; }
        chain forward { type filter hook forward priority -5; ct state invalid drop; }
    }";
    node.exec(&["nft", kube_proxy])?;
    route_by_marks(node)?;
    install_forward_counters(node)
}
