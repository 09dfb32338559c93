//! A node of a test cluster, with operations to inspect it and inject faults.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use anyhow::{Context, Result, bail};
use nix::sys::signal::Signal;
use weft_lab::agents::{Agent, AgentSpec};
use weft_lab::http;
use weft_lab::netns::Netns;
use weft_lab::pods::Shim;
use weft_lab::topology::{NodePlan, PodPlan};
use weft_proto::api::Status;
use weft_proto::names::VXLAN;
use weft_proto::names::is_host_ifname;

use crate::pod::Pod;
use crate::source_ports::limit_ephemeral_ports;
use crate::{WAIT_TIMEOUT, wait_until};

/// A node: a network namespace and its agent.
#[derive(Debug)]
pub struct Node {
    /// Names and address.
    pub plan: NodePlan,
    lab: String,
    underlay: Netns,
    shim: PathBuf,
    spec: AgentSpec,
    agent: Option<Agent>,
    pods: Arc<AtomicUsize>,
}

impl Node {
    pub(crate) fn new(
        plan: NodePlan,
        lab: String,
        underlay: Netns,
        shim: PathBuf,
        spec: AgentSpec,
    ) -> Self {
        Self { plan, lab, underlay, shim, spec, agent: None, pods: Arc::default() }
    }

    /// Returns a handle to the node that does not own the agent. One thread can attach pods with it
    /// while another holds the node and kills the agent.
    pub fn view(&self) -> Self {
        Self {
            plan: self.plan.clone(),
            lab: self.lab.clone(),
            underlay: self.underlay.clone(),
            shim: self.shim.clone(),
            spec: self.spec.clone(),
            agent: None,
            pods: Arc::clone(&self.pods),
        }
    }

    /// Returns the node's network namespace.
    pub fn netns(&self) -> Netns {
        Netns::named(&self.plan.netns)
    }

    /// Returns the agent's launch settings. Changes take effect at the next start.
    pub fn spec_mut(&mut self) -> &mut AgentSpec {
        &mut self.spec
    }

    /// Returns the agent's launch settings.
    pub fn spec(&self) -> &AgentSpec {
        &self.spec
    }

    /// Uses the agent in `directory` from the next start, and the plugin there immediately.
    pub fn use_binaries(&mut self, directory: &Path) {
        self.spec.exe = directory.join("agent");
        self.use_shim(directory);
    }

    /// Uses the plugin in `directory` to attach future pods.
    pub fn use_shim(&mut self, directory: &Path) {
        self.shim = directory.join("weft");
    }

    /// Copies another node's state directory to this node, as cloning a disk would.
    pub fn copy_state(&self, from: &Self) -> Result<()> {
        let to = self.spec.state_dir();
        std::fs::create_dir_all(&to)?;
        for entry in std::fs::read_dir(from.spec.state_dir())? {
            let entry = entry?;
            if entry.path().is_file() {
                std::fs::copy(entry.path(), to.join(entry.file_name()))?;
            }
        }
        Ok(())
    }

    /// Returns the agent. Fails if none was started.
    pub fn agent(&self) -> Result<&Agent> {
        self.agent.as_ref().with_context(|| format!("node {} has no agent", self.plan.name))
    }

    /// Starts the agent. It is killed when the calling thread exits, so call this from the test's
    /// main thread.
    pub fn start(&mut self) -> Result<()> {
        self.kill9()?;
        self.agent = Some(self.spec.clone().start()?);
        Ok(())
    }

    /// Returns true if an agent was started and has not exited.
    pub fn is_running(&mut self) -> bool {
        self.agent.as_mut().is_some_and(|agent| agent.exit_status().is_none())
    }

    /// Kills the agent with SIGKILL.
    pub fn kill9(&mut self) -> Result<()> {
        self.agent.as_mut().map_or(Ok(()), Agent::kill9)
    }

    /// Kills the agent with SIGKILL, starts it again and waits until it is ready.
    pub fn restart(&mut self) -> Result<Duration> {
        self.start()?;
        self.wait_ready(crate::cluster::READY_TIMEOUT)
    }

    /// Sends SIGTERM to the agent and waits for it to exit.
    pub fn terminate(&mut self) -> Result<()> {
        match &mut self.agent {
            Some(agent) => agent.terminate(WAIT_TIMEOUT).map(drop),
            None => Ok(()),
        }
    }

    /// Waits until the agent exits on its own, and returns its exit code.
    pub fn wait_exit(&mut self, timeout: Duration) -> Result<Option<i32>> {
        let name = self.plan.name.clone();
        let Some(agent) = &mut self.agent else { bail!("node {name} has no agent") };
        let mut status = None;
        let waited = wait_until(&format!("agent {name} to exit"), timeout, || {
            status = agent.exit_status();
            Ok(status.is_some())
        });
        waited.with_context(|| agent.log_tail())?;
        Ok(status.and_then(|status| status.code()))
    }

    /// Sends SIGSTOP, so the process still exists but peers consider it dead. Waits until all
    /// threads have stopped: the signal wakes only one thread, and the others keep running until
    /// that one is scheduled.
    pub fn freeze(&self) -> Result<()> {
        let agent = self.agent()?;
        agent.signal(Signal::SIGSTOP)?;
        let threads = format!("/proc/{}/task", agent.pid());
        wait_until("every thread of the agent to stop", WAIT_TIMEOUT, || {
            for thread in std::fs::read_dir(&threads)? {
                let stat = std::fs::read_to_string(thread?.path().join("stat"))?;
                // The state follows the last `) `, because the thread name before it may contain
                // any character.
                if !stat.rsplit(") ").next().is_some_and(|rest| rest.starts_with('T')) {
                    return Ok(false);
                }
            }
            Ok(true)
        })
        .map(drop)
    }

    /// Resumes the agent with SIGCONT.
    pub fn thaw(&self) -> Result<()> {
        self.agent()?.signal(Signal::SIGCONT)
    }

    /// Disconnects the node from the underlay.
    pub fn cut(&self) -> Result<()> {
        self.underlay.ip(&format!("link set {} down\n", self.plan.port))
    }

    /// Reconnects the node to the underlay.
    pub fn heal(&self) -> Result<()> {
        self.underlay.ip(&format!("link set {} up\n", self.plan.port))
    }

    /// Runs a command in the node's namespace.
    pub fn exec(&self, argv: &[&str]) -> Result<String> {
        self.netns().exec(argv)
    }

    /// Returns the response to `GET /v1/status`.
    pub fn status(&self) -> Result<Status> {
        self.agent()?.status()
    }

    /// Returns the sum of the agent's mesh counters whose name contains `pattern`.
    pub fn mesh_counter(&self, pattern: &str) -> Result<u64> {
        let counters = self.status()?.mesh.counters;
        Ok(counters.iter().filter(|(name, _)| name.contains(pattern)).map(|(_, count)| count).sum())
    }

    /// Sends an HTTP request to the agent, authenticated with its token.
    pub fn request(&self, method: &str, path: &str, body: &[u8]) -> Result<http::Response> {
        self.agent()?.request(method, path, body)
    }

    /// Waits until the agent can serve ADD.
    pub fn wait_ready(&mut self, timeout: Duration) -> Result<Duration> {
        let name = self.plan.name.clone();
        let Some(agent) = &mut self.agent else { bail!("node {name} has no agent") };
        let mut exit_status = None;
        let waited = wait_until(&format!("readiness of {name}"), timeout, || {
            exit_status = agent.exit_status();
            if exit_status.is_some() {
                return Ok(true);
            }
            let readiness = agent.readiness()?;
            if !readiness.ready {
                bail!("{}", readiness.reasons.join("; "));
            }
            Ok(true)
        });
        match (waited, exit_status) {
            (Ok(elapsed), None) => Ok(elapsed),
            (Ok(_), Some(status)) => bail!("agent {name} exited: {status}\n{}", agent.log_tail()),
            (Err(error), _) => Err(error.context(agent.log_tail())),
        }
    }

    /// Waits for a log line that contains all `parts`, and returns it.
    pub fn wait_log(&self, parts: &[&str], timeout: Duration) -> Result<String> {
        let mut found = None;
        wait_until(&format!("{parts:?} in the log of {}", self.plan.name), timeout, || {
            let log = self.log();
            found = log.lines().find(|l| parts.iter().all(|p| l.contains(p))).map(str::to_owned);
            Ok(found.is_some())
        })
        .with_context(|| self.log_tail())?;
        found.context("no such line")
    }

    /// Returns the agent's log.
    pub fn log(&self) -> String {
        std::fs::read_to_string(&self.spec.log).unwrap_or_default()
    }

    /// Returns the last lines of the agent's log.
    pub fn log_tail(&self) -> String {
        self.agent.as_ref().map_or_else(String::new, Agent::log_tail)
    }

    /// Returns the CNI plugin, set up as this node's container runtime would invoke it.
    pub fn shim(&self) -> Shim {
        Shim {
            exe: self.shim.clone(),
            netns: self.netns(),
            run_dir: self.spec.run_dir(),
            agent: self.spec.http(),
            fast_path: self.spec.fast_path(),
        }
    }

    /// Creates a sandbox: a network namespace that is not attached yet.
    pub fn sandbox(&self) -> Result<PodPlan> {
        let number = self.pods.fetch_add(1, Ordering::Relaxed) + 1;
        let plan = PodPlan::new(&self.lab, &self.plan.name, &number.to_string());
        let netns = Netns::named(&plan.netns);
        netns.create()?;
        limit_ephemeral_ports(&netns)?;
        Ok(plan)
    }

    /// Creates a sandbox and attaches it with the real plugin.
    pub fn add_pod(&self) -> Result<Pod> {
        Pod::attach(self.shim(), self.sandbox()?)
    }

    /// Returns the TX and RX packet counters of the VXLAN interface.
    pub fn vxlan_packets(&self) -> Result<[u64; 2]> {
        let links: serde_json::Value =
            serde_json::from_str(&self.exec(&["ip", "-s", "-j", "link", "show", VXLAN])?)?;
        let packets =
            |direction| links[0]["stats64"][direction]["packets"].as_u64().context("no counter");
        Ok([packets("tx")?, packets("rx")?])
    }

    /// Returns the names of the pods' host-side veths.
    pub fn veths(&self) -> Result<Vec<String>> {
        self.veths_matching(&["type", "veth"])
    }

    /// Returns the host-side veths that `ip link show` lists with the arguments `filter`.
    pub fn veths_matching(&self, filter: &[&str]) -> Result<Vec<String>> {
        list_host_veths(&self.netns(), filter)
    }

    /// Waits until exactly `leases` leases and `veths` pod interfaces are left.
    pub fn wait_clean(&self, leases: usize, veths: usize) -> Result<Duration> {
        wait_until(
            &format!("{leases} leases and {veths} veths on {}", self.plan.name),
            WAIT_TIMEOUT,
            || {
                let (l, v) = (self.status()?.ipam.leases, self.veths()?);
                if l != leases || v.len() != veths {
                    bail!("there are {l} leases and {v:?}");
                }
                Ok(true)
            },
        )
    }
}

/// Returns the host-side veths in `netns` that `ip link show` lists with the arguments `filter`.
pub(crate) fn list_host_veths(netns: &Netns, filter: &[&str]) -> Result<Vec<String>> {
    let links = netns.exec(&[&["ip", "-o", "link", "show"][..], filter].concat())?;
    Ok(links
        .lines()
        .filter_map(|line| line.split(": ").nth(1)?.split('@').next())
        .filter(|name| is_host_ifname(name))
        .map(str::to_owned)
        .collect())
}
