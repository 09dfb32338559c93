//! Applies steps to a cluster of real agents. It also plays the kubelet and the EndpointSlice
//! controller.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use anyhow::Context;
use serde_json::json;
use weft_lab::netns::Netns;
use weft_tests::apiserver::{ApiServer, Effect, Verb};
use weft_tests::conditions::CONDITION_TIMEOUT;
use weft_tests::policy_lab::{LabPod, PolicyLab};
use weft_tests::services::echo::EchoServer;
use weft_tests::services::endpoint;
use weft_tests::{Result, apiserver};

use super::model::{Feature, INITIAL_NODES, Model, NAMESPACES, Pod, Workload};
use super::objects::{self, EGRESS_NAME, POLICY_NAME, TENANT_NAMESPACE};
use super::step::Step;
use crate::firewall::lab::apply_and_confirm;
use crate::load_balancer::environment::Surroundings;
use crate::load_balancer::lab::resource;
use crate::networks::{self, Container};

/// The name of the server outside the cluster.
pub(super) const OUTSIDE: &str = "outside";
/// How long a slow API server takes to answer a list request.
const LIST_DELAY: Duration = Duration::from_secs(2);

pub(super) struct RunningPod {
    _server: EchoServer,
    pub namespace: &'static str,
    pub attachment: LabPod,
}

impl RunningPod {
    pub(super) fn netns(&self) -> Netns {
        Netns::named(&self.attachment.plan.netns)
    }
}

pub(super) struct RunningContainer {
    _server: EchoServer,
    pub netns: Netns,
    pub address: IpAddr,
}

pub(super) struct Testbed {
    _outside_server: EchoServer,
    /// The containers of the named network, by their node.
    pub containers: BTreeMap<usize, RunningContainer>,
    pub pods: BTreeMap<usize, RunningPod>,
    pub surroundings: Surroundings,
    pub lab: PolicyLab,
}

pub(super) fn pod_name(number: usize) -> String {
    format!("p{number}")
}

pub(super) fn container_name(node: usize) -> String {
    format!("c{node}")
}

impl Testbed {
    pub(super) fn start(model: &Model) -> Result<Self> {
        let lab = PolicyLab::with_spare_nodes(ApiServer::builder(), 1, |builder| {
            let builder = builder.nodes(INITIAL_NODES + 1).peers(INITIAL_NODES);
            let environment = objects::environment(model);
            environment.iter().fold(builder, |builder, (name, value)| builder.env(name, value))
        })?;
        for namespace in NAMESPACES.into_iter().chain([TENANT_NAMESPACE]) {
            lab.api.put(&apiserver::objects::namespace(namespace, &[("team", namespace)]))?;
        }
        for workload in Workload::all() {
            lab.api.put(&objects::workload_service(workload))?;
        }
        let server = EchoServer::start(&lab.cluster.underlay(), OUTSIDE)?;
        let surroundings = Surroundings::build(&lab.cluster, &[model.environment])?;
        let (containers, pods) = Default::default();
        let testbed = Self { _outside_server: server, containers, pods, surroundings, lab };
        if model.has(Feature::Firewall) {
            testbed.enforce_firewall()?;
        }
        Ok(testbed)
    }

    fn enforce_firewall(&self) -> Result {
        self.lab.api.put(&resource("NodeFirewall", "default", &json!({"mode": "Enforce"})))?;
        apply_and_confirm(self.lab.cluster.node(1))
    }

    /// Applies a step that leads to `model`.
    pub(super) fn apply(&mut self, step: Step, model: &Model) -> Result {
        let PolicyLab { api, cluster, .. } = &mut self.lab;
        match step {
            Step::AddPod(pod) => self.add_pod(model.created_pods, pod)?,
            Step::DeletePod(number) => {
                let pod = self.pods.remove(&number).context("no such pod")?;
                self.lab.remove(pod.namespace, &pod_name(number), &pod.attachment)?;
            }
            Step::Relabel(number, app) => {
                let namespace = self.pods[&number].namespace;
                api.edit("pods", namespace, &pod_name(number), |pod| {
                    pod["metadata"]["labels"]["app"] = json!(app);
                })?;
            }
            Step::PutPolicy(policy) => api.put(&objects::network_policy(policy)).map(drop)?,
            Step::DeletePolicy(namespace) => {
                api.delete("networkpolicies", namespace, POLICY_NAME)?;
            }
            Step::SetEgressApp(Some(app)) if api.get("egressips", "", EGRESS_NAME)?.is_some() => {
                api.edit("egressips", "", EGRESS_NAME, |object| {
                    object["spec"] = objects::egress_ip(app)["spec"].take();
                })?;
            }
            Step::SetEgressApp(Some(app)) => api.put(&objects::egress_ip(app)).map(drop)?,
            Step::SetEgressApp(None) => api.delete("egressips", "", EGRESS_NAME).map(drop)?,
            Step::ToggleTenantObject(kind) => {
                let pods = Vec::from_iter(self.pods.values().map(|pod| pod.attachment.address));
                let gateway = self.surroundings.default_gateway(cluster);
                let (resource, object) = objects::tenant_object(kind, gateway, &pods);
                if model.tenant_objects.contains(&kind) {
                    api.put(&object)?;
                } else {
                    let name = object["metadata"]["name"].as_str().context("no name")?;
                    api.delete(resource, TENANT_NAMESPACE, name)?;
                }
            }
            Step::ToggleFeature(Feature::LoadBalancer) if !model.has(Feature::LoadBalancer) => {
                self.roll_out(model)?;
                self.release_addresses()?;
            }
            Step::ToggleFeature(Feature::Firewall) if model.has(Feature::Firewall) => {
                self.enforce_firewall()?;
            }
            Step::ToggleFeature(Feature::Firewall) => api.delete("nodefirewalls", "", "default")?,
            Step::ToggleFeature(_) => self.roll_out(model)?,
            Step::ToggleSlowApi if model.is_api_slow => {
                api.inject(Some(Verb::List), "*", Effect::Delay(LIST_DELAY), None);
            }
            Step::ToggleSlowApi => api.clear_rules(),
            Step::RestartAgent { node, is_crash } => {
                let agent = cluster.node_mut(node);
                if is_crash { agent.kill9() } else { agent.terminate() }?;
                self.start_agent(node)?;
            }
            Step::Damage(node, command) => {
                let tables = cluster.node(node).exec(&["nft", "list tables"])?;
                let table = command.split_once(' ').and_then(|(_, rest)| rest.split(" {").next());
                if table == Some("ruleset") || tables.lines().any(|line| Some(line) == table) {
                    cluster.node(node).exec(&["nft", command])?;
                }
            }
            Step::JoinNode(pod) => {
                let plan = &cluster.node(pod.node).plan;
                api.put(&apiserver::objects::node(&plan.name, plan.address))?;
                self.start_agent(pod.node)?;
                self.add_pod(model.created_pods, pod)?;
            }
            Step::PowerOff(node) => self.power_off(node)?,
            Step::PowerOn(node) => {
                cluster.power_cut(node, &[])?;
                self.surroundings.set_up_node(cluster, node)?;
                self.start_agent(node)?;
            }
        }
        for node in model.container_nodes() {
            if !self.containers.contains_key(&node) {
                self.start_container(node)?;
            }
        }
        self.update_slices(model)
    }

    fn start_container(&mut self, number: usize) -> Result {
        let node = self.lab.cluster.node(number);
        networks::create(node, "app --subnet 10.47.1.0/24")?;
        let container = Container::start(node, &json!({"name": "app"}))?;
        let address = container.addresses().next().context("the container has no address")?;
        let server = EchoServer::start(&container.netns, &container_name(number))?;
        self.containers
            .insert(number, RunningContainer { _server: server, netns: container.netns, address });
        Ok(())
    }

    fn start_agent(&mut self, node: usize) -> Result {
        let node = self.lab.cluster.node_mut(node);
        node.start()?;
        node.wait_ready(CONDITION_TIMEOUT).map(drop)
    }

    fn add_pod(&mut self, number: usize, Pod { workload, node }: Pod) -> Result {
        let (Workload { namespace, app }, name) = (workload, pod_name(number));
        let uid = self.lab.bind(namespace, &name, node, &[("app", app)])?;
        let attachment = self.lab.attach(namespace, &name, node, &uid)?;
        self.lab.mark_running(namespace, &name, &attachment)?;
        let server = EchoServer::start(&Netns::named(&attachment.plan.netns), &name)?;
        self.pods.insert(number, RunningPod { _server: server, namespace, attachment });
        Ok(())
    }

    fn roll_out(&mut self, model: &Model) -> Result {
        let environment = objects::environment(model);
        for number in 1..=self.lab.cluster.nodes().len() {
            let node = self.lab.cluster.node_mut(number);
            let own = &mut node.spec_mut().env;
            own.retain(|(name, _)| environment.iter().all(|(changed, _)| changed != name));
            own.extend(environment.iter().cloned());
            if number <= model.nodes {
                node.terminate()?;
                self.start_agent(number)?;
            }
        }
        Ok(())
    }

    /// Takes the last step of the manual's procedure for turning the load balancer off.
    fn release_addresses(&self) -> Result {
        for Workload { namespace, app } in Workload::all() {
            self.lab
                .api
                .edit("services", namespace, app, |service| service["status"] = json!({}))?;
        }
        Ok(())
    }

    /// Cuts a node's power, and deletes its pods as Kubernetes eventually would.
    fn power_off(&mut self, node: usize) -> Result {
        self.lab.cluster.node(node).cut()?;
        self.lab.cluster.node_mut(node).kill9()?;
        if let Some(container) = self.containers.remove(&node) {
            container.netns.delete()?;
        }
        for (number, pod) in self.pods.extract_if(.., |_, pod| pod.attachment.node == node) {
            self.lab.api.delete("pods", pod.namespace, &pod_name(number))?;
            pod.netns().delete()?;
        }
        Ok(())
    }

    fn update_slices(&self, model: &Model) -> Result {
        for workload in Workload::all() {
            let describe = |number| {
                let LabPod { address, node, .. } = &self.pods[&number].attachment;
                endpoint(*address, &format!("n{node}"))
            };
            let endpoints = Vec::from_iter(model.endpoints(workload).into_iter().map(describe));
            self.lab.api.put(&objects::workload_slice(workload, &endpoints))?;
        }
        Ok(())
    }
}
