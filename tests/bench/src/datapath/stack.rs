//! Compares the CPU time of weft's full stack with that of the stack that it replaces: flannel's wiring,
//! and the real kube-proxy in iptables mode. Static neighbor entries stand in for MetalLB, which is not in
//! the packet path. Every cluster has 200 other Services.

use std::net::IpAddr;

use anyhow::{Context, Result};
use serde_json::{Value, json};
use weft_tests::ratios;
use weft_tests::services::{endpoint, service, slice};
use weft_tests::{ApiServer, Cluster, WAIT_TIMEOUT, wait_until};

use super::clusters::{EVERY_FEATURE, OUTSIDE_IP, cluster_ip, speedup_ratio};
use super::kube_proxy::KubeProxies;
use super::load::in_rotation;
use super::paths::{Case, FIRST_PORT, LONG_CONNECTION_AGE, WORKLOADS};
use super::rounds;
use super::setups::{self, POD_CIDR, Path, Setup};

const REFERENCE: &str = "flannel";
const OTHER_SERVICES: u8 = 200;
const WEFT_SETUPS: [&str; 3] = ["Proxy", "default", "all on"];

struct Row {
    name: &'static str,
    path: fn(&Stack) -> Path,
    /// For each of [`WEFT_SETUPS`] and each of [`WORKLOADS`], the goal for the speedup over the reference.
    goals: [[f64; 3]; 3],
}

const INTERNAL_GOALS: [[f64; 3]; 3] = [[0.98; 3], [0.97; 3], [0.97; 3]];
const ROWS: [Row; 5] = [
    Row { name: "Service, one node", path: |it| it.to_service(0), goals: INTERNAL_GOALS },
    Row { name: "Service, two nodes", path: |it| it.to_service(1), goals: INTERNAL_GOALS },
    Row {
        name: "to the outside",
        path: Stack::to_outside,
        goals: [[0.98; 3], [0.97; 3], [0.97, 0.97, 0.92]],
    },
    Row {
        name: "to the owner's pod",
        path: |it| it.to_load_balancer(0),
        goals: [[0.98; 3], [0.95; 3], [0.95, 0.95, 0.92]],
    },
    Row {
        name: "through the owner",
        path: |it| it.to_load_balancer(1),
        goals: [[0.98; 3], [1.25, 1.05, 1.25], [1.25, 1.05, 0.92]],
    },
];

/// Returns the LoadBalancer IP of the server on node 1 (placement 0) or on node 2. Node 1 owns both.
fn load_balancer_ip(placement: usize) -> IpAddr {
    [172, 31, 117, 200 + placement as u8].into()
}

struct Stack {
    /// Only the reference runs kube-proxy.
    _proxies: Option<KubeProxies>,
    to_pods: [Path; 2],
    setup: Setup,
}

impl Stack {
    fn new(setup: Setup) -> Result<Self> {
        let same_node = setup.same_node.clone().context("no pods on one node")?;
        Ok(Self { _proxies: None, to_pods: [same_node, setup.cross_node.clone()], setup })
    }

    fn flannel() -> Result<Self> {
        let mut this = Self::new(setups::flannel(REFERENCE)?)?;
        let cluster = &this.setup.cluster;
        let proxies = KubeProxies::start(cluster, POD_CIDR, load_balancer_ip(1), |api| {
            this.put_services(api, "Proxy")
        })?;
        let link = cluster.node(1).exec(&["ip", "-j", "link", "show", "eth0"])?;
        let link: Value = serde_json::from_str(&link)?;
        let mac = link[0]["address"].as_str().context("no MAC")?;
        for address in [0, 1].map(load_balancer_ip) {
            cluster.underlay().ip(&format!("neigh add {address} dev br0 lladdr {mac}\n"))?;
        }
        this._proxies = Some(proxies);
        Ok(this)
    }

    fn weft(name: &'static str, forwarding: &str, env: &[(&str, &str)]) -> Result<Self> {
        let range = format!("{}-{}", load_balancer_ip(0), load_balancer_ip(1));
        let mut builder = Cluster::builder().nodes(2).kubernetes();
        for (name, value) in
            [("SERVICE_PROXY", "on"), ("LOAD_BALANCER_RANGE", &range)].iter().chain(env)
        {
            builder = builder.env(name, value);
        }
        let this = Self::new(setups::weft_on(name, builder.start()?, true)?)?;
        let cluster = &this.setup.cluster;
        cluster
            .api()?
            .edit("nodes", "", "n2", |node| node["spec"]["unschedulable"] = json!(true))?;
        this.put_services(cluster.api()?, forwarding)?;
        for node in cluster.nodes() {
            wait_until("n1 to own both addresses", 4 * WAIT_TIMEOUT, || {
                let status = node.status()?.load_balancer.context("the load balancer is off")?;
                let mut ready = status.addresses;
                ready.retain(|it| it.owner.as_deref() == Some("n1"));
                ready.retain(|it| it.proxy_reason.is_some() == (forwarding == "Proxy"));
                Ok(ready.len() == 2)
            })?;
        }
        Ok(this)
    }

    fn put_services(&self, api: &ApiServer, forwarding: &str) -> Result<()> {
        let port = |port| json!({"name": format!("p{port}"), "protocol": "TCP", "port": port});
        let one_port = json!([port(80)]);
        for number in 1..=OTHER_SERVICES {
            let (name, ip) = (format!("s{number}"), IpAddr::from([10, 96, 1, number]));
            api.put(&service(&name, &json!({"clusterIP": ip, "ports": one_port})))?;
            api.put(&slice(&name, "IPv4", &one_port, &[endpoint([10, 40, 0, number].into(), "")]))?;
        }
        let ports = json!(Vec::from_iter((FIRST_PORT..).take(ROWS.len()).map(port)));
        for (placement, path) in self.to_pods.iter().enumerate() {
            let (name, address) = (format!("n{}", placement + 1), load_balancer_ip(placement));
            let spec = json!({"type": "LoadBalancer", "clusterIP": cluster_ip(placement), "loadBalancerIP": address, "ports": ports});
            let mut object = service(&name, &spec);
            object["metadata"]["annotations"] = json!({"weft.io/forwarding": forwarding});
            object["status"] = json!({"loadBalancer": {"ingress": [{"ip": address}]}});
            api.put(&slice(&name, "IPv4", &ports, &[endpoint(path.address, &name)]))?;
            api.put(&object)?;
        }
        Ok(())
    }

    fn to_service(&self, placement: usize) -> Path {
        Path { address: cluster_ip(placement), ..self.to_pods[placement].clone() }
    }

    fn to_outside(&self) -> Path {
        let to = self.setup.cluster.underlay();
        Path { to, address: OUTSIDE_IP.into(), ..self.to_pods[0].clone() }
    }

    fn to_load_balancer(&self, placement: usize) -> Path {
        let from = self.setup.cluster.underlay();
        Path { from, address: load_balancer_ip(placement), ..self.to_pods[placement].clone() }
    }
}

pub(crate) fn run() -> Result<()> {
    let rounds = rounds(41)?;
    let [proxy, default, all_on] = WEFT_SETUPS;
    let stacks = [
        Stack::flannel()?,
        Stack::weft(proxy, "Proxy", &[])?,
        Stack::weft(default, "Symmetric", &[])?,
        Stack::weft(all_on, "Symmetric", &EVERY_FEATURE)?,
    ];
    let open_row = |(row, port): (&Row, u16)| -> Result<Vec<Case>> {
        stacks.iter().map(|stack| Case::open((row.path)(stack), port)).collect()
    };
    let mut cases = ROWS.iter().zip(FIRST_PORT..).map(open_row).collect::<Result<Vec<_>>>()?;
    std::thread::sleep(LONG_CONNECTION_AGE);

    let mut all = Vec::new();
    for (row, cases) in ROWS.iter().zip(&mut cases) {
        for (column, (workload, workload_name)) in WORKLOADS.into_iter().enumerate() {
            let times = in_rotation(cases.len(), rounds, |setup| cases[setup].measure(workload))?;
            for ((setup, own), goals) in WEFT_SETUPS.iter().zip(&times[1..]).zip(row.goals) {
                let what = format!("{}, {workload_name}", row.name);
                let quotient = format!("{REFERENCE} / {setup}");
                all.push(speedup_ratio(setup, &what, &quotient, [&times[0], own], goals[column]));
            }
        }
    }
    ratios::print(&all);
    ratios::write(&ratios::path("stack"), &all, &json!({ "rounds": rounds }))
}
