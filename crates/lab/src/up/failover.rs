//! `agent lab --failover`: cuts off the owner of a LoadBalancer IP while clients are connected.

use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use weft_host::text::pluralize;

use crate::apiserver::{self, Store};
use crate::echo::{self, EchoClient};
use crate::load_balancer;
use crate::netns::Netns;
use crate::up::{Lab, stop_if_interrupted};

/// Both ends of all connections fit into the usual limit of 1,024 file descriptors.
const CONNECTION_COUNT: usize = 300;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// Number of consecutive new connections that must succeed. A single one could avoid the pods of
/// the failed node by chance.
const PROBE_COUNT: usize = 20;
const PROBE_TIMEOUT: Duration = Duration::from_millis(200);
const STEP_TIMEOUT: Duration = Duration::from_secs(45);
const RETRY_INTERVAL: Duration = Duration::from_millis(25);

impl Lab {
    /// Starts the stand-in API server, and adds the settings that make the agents use it.
    pub(super) fn start_api_server(&mut self) -> Result<()> {
        let entry = self.entry.as_ref().context("the lab has no registry entry")?;
        let kubeconfig = entry.directory.join("kubeconfig");
        let api = apiserver::start(&self.underlay(), self.plan.gateway, &kubeconfig)?;
        for node in &self.plan.nodes {
            api.put("nodes", load_balancer::node(node));
        }
        self.settings.extend(load_balancer::agent_env(&self.plan, &kubeconfig.to_string_lossy()));
        self.api = Some(api);
        self.print_progress(
            "a built-in stand-in replaces the Kubernetes API server; agents and packets are real",
        );
        Ok(())
    }

    /// Fails unless new connections work after the owner's power cut, and all established
    /// connections to pods on the other nodes still carry data.
    pub(super) fn verify_failover(&mut self, api: &Store) -> Result<()> {
        self.create_service(api)?;
        let frontend = load_balancer::frontend(&self.plan);
        retry("the Service got no owner", || self.find_owner(None))?;
        retry("the Service is unreachable", || self.probe_service())?;
        let connect = |_| EchoClient::connect(&self.underlay(), frontend, CONNECT_TIMEOUT);
        let clients: Result<Vec<_>> = (0..CONNECTION_COUNT).map(connect).collect();
        let clients = clients.with_context(|| format!("cannot connect to {frontend}"))?;
        let owner = retry("the Service lost its owner", || self.find_owner(None))?;
        let node = self.plan.nodes[owner].clone();
        let name = &node.name;
        self.print_progress(&format!(
            "{name} owns {}; {CONNECTION_COUNT} TCP connections are open from outside the cluster",
            frontend.ip()
        ));

        // The link goes down first, so that the node cannot tell its peers anything.
        let cut_at = Instant::now();
        self.underlay().ip(&format!("link set {} down\n", node.port))?;
        self.agents[owner].kill9()?;
        self.print_progress(&format!("power cut on {name}: link down, agent killed"));
        clients.iter().for_each(EchoClient::send_request);
        let recovered_at = retry("new connections still fail", || self.probe_service())?;
        let successor = retry("no other node took over", || self.find_owner(Some(owner)))?;
        self.print_progress(&format!(
            "{} is the new owner; new connections worked {:.1} s after the power cut",
            self.plan.nodes[successor].name,
            (recovered_at - cut_at).as_secs_f64()
        ));
        self.verify_connections(&clients, name)?;

        if self.runs_in_foreground() {
            self.underlay().ip(&format!("link set {} up\n", node.port))?;
            self.agents[owner].restart()?;
            self.print_progress(&format!("{name} is reconnected and its agent restarted\n"));
        }
        Ok(())
    }

    fn underlay(&self) -> Netns {
        Netns::named(&self.plan.underlay)
    }

    fn create_service(&self, api: &Store) -> Result<()> {
        for (index, pod) in self.pods.iter().enumerate() {
            let address = (pod.address, load_balancer::PORT).into();
            echo::start_server(&Netns::named(&pod.plan.netns), address, index)?;
        }
        let pods = self.pods.iter().map(|pod| (pod.address, pod.node.as_str()));
        api.put("endpointslices", load_balancer::endpoint_slice(&self.plan, pods));
        api.put("services", load_balancer::service(&self.plan));
        let endpoints = pluralize(self.pods.len(), "endpoint");
        self.print_progress(&format!("created a Service of type LoadBalancer with {endpoints}"));
        Ok(())
    }

    /// Returns the index of the owner, if all nodes except `failed` agree on one of themselves.
    fn find_owner(&self, failed: Option<usize>) -> Result<usize> {
        let running = || self.agents.iter().enumerate().filter(|(index, _)| Some(*index) != failed);
        let mut owners = Vec::new();
        for (_, agent) in running() {
            let name = &agent.spec.name;
            let address = agent.status()?.load_balancer.and_then(|mut it| it.addresses.pop());
            let address = address.with_context(|| format!("{name} has no LoadBalancer IP"))?;
            if let Some(reason) = address.proxy_reason {
                anyhow::bail!("{name} forwards through the service proxy: {reason}");
            }
            owners.push(address.owner.with_context(|| format!("{name} knows no owner"))?);
        }
        running()
            .find(|(_, agent)| owners.iter().all(|owner| *owner == agent.spec.name))
            .map(|(index, _)| index)
            .with_context(|| format!("the nodes report these owners: {}", owners.join(", ")))
    }

    /// Opens [`PROBE_COUNT`] connections, and returns the time at which the last one succeeded.
    fn probe_service(&self) -> Result<Instant> {
        for _ in 0..PROBE_COUNT {
            EchoClient::connect(
                &self.underlay(),
                load_balancer::frontend(&self.plan),
                PROBE_TIMEOUT,
            )?;
        }
        Ok(Instant::now())
    }

    /// Waits for the replies to the requests that were sent after the power cut of node `failed`.
    fn verify_connections(&self, clients: &[EchoClient], failed: &str) -> Result<()> {
        let (lost, others): (Vec<_>, Vec<_>) = clients
            .iter()
            .partition(|it| self.pods.get(it.server_id).is_some_and(|pod| pod.node == failed));
        ensure!(!others.is_empty(), "all connections led to pods on {failed}");
        let count_survivors = || others.iter().filter(|it| it.has_reply()).count();
        let verdict = retry("established connections broke", || {
            let missing = others.len() - count_survivors();
            ensure!(missing == 0, "{missing} got no reply");
            Ok(())
        });
        stop_if_interrupted()?;
        ensure!(
            !lost.iter().any(|it| it.has_reply()),
            "pods on {failed} replied after the power cut"
        );
        self.print_progress(&format!(
            "{} of {} connections to pods on the other nodes survived",
            count_survivors(),
            others.len()
        ));
        let lost = pluralize(lost.len(), "connection");
        self.print_progress(&format!("{lost} to pods on {failed} went down with those pods"));
        verdict
    }
}

/// Repeats `attempt` until it succeeds. After [`STEP_TIMEOUT`], returns its error under `failure`.
fn retry<T>(failure: &str, attempt: impl Fn() -> Result<T>) -> Result<T> {
    let deadline = Instant::now() + STEP_TIMEOUT;
    loop {
        stop_if_interrupted()?;
        match attempt() {
            Err(_) if Instant::now() < deadline => sleep(RETRY_INTERVAL),
            result => {
                return result.with_context(|| format!("{failure} (waited {STEP_TIMEOUT:?})"));
            }
        }
    }
}
