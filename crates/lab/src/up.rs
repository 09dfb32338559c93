//! A lab's life: up, judged, watched, down.

use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use weft_proto::cni::code;

use super::agents::{Agent, AgentSpec};
use super::args::Args;
use super::cleanup::Entry;
use super::netns::{self, Netns};
use super::old_network::OldNetwork;
use super::patience::{grown, waits};
use super::pods::Shim;
use super::report::{self, Matrix, NodeRow};
use super::takeover::Traffic;
use super::topology::{NodePlan, PodPlan, Topology};
use super::weaver::Weaver;
use super::{interrupted, probe, settings, terminal};
use weft_config::ProcessEnv;
use weft_host::files;
use weft_host::text::{count, first_of};

/// How long agents may take to found their cluster, and longer for each.
const READY: Duration = Duration::from_secs(30);
const READY_EACH: Duration = Duration::from_secs(1);
/// How long a pod's ADD is tried again when the agent says so, and longer for each pod.
const ATTACH: Duration = Duration::from_secs(20);
const ATTACH_EACH: Duration = Duration::from_millis(100);
/// How long after the last ADD the first echo may take, and longer for each pair of pods.
const REACH: Duration = Duration::from_secs(5);
const REACH_EACH: Duration = Duration::from_millis(1);
/// Last byte of the address of a node's first pod in flannel's network.
const FIRST_POD: usize = 10;
const POLL: Duration = Duration::from_millis(25);
/// What waits is told so often.
const TELL: Duration = Duration::from_secs(3);

pub(super) struct Lab {
    args: Args,
    plan: Topology,
    agent: PathBuf,
    shim: PathBuf,
    /// Variables that all agents get.
    settings: Vec<(String, String)>,
    start: Instant,
    pub(super) agents: Vec<Agent>,
    pub(super) pods: Vec<Pod>,
    /// What pods of another network have to say to each other.
    traffic: Option<Traffic>,
    /// Agents of that network.
    weavers: Vec<Weaver>,
    entry: Option<Entry>,
}

pub(super) struct Pod {
    pub(super) plan: PodPlan,
    pub(super) node: String,
    pub(super) address: IpAddr,
}

impl Lab {
    /// Checks everything that can be checked before the first change.
    pub(super) fn prepare(args: Args) -> Result<Self> {
        let (agent, shim) = args.binaries()?;
        let settings = settings::read(&args.set)?;
        for name in settings::overlooked(&ProcessEnv, &settings) {
            out!("{name} of this shell is not for the lab's agents: --set {name}=… is");
        }
        let plan = Topology::new(&args.lab_name(), args.base, args.nodes, args.pods)?;
        let entry = Some(Entry::register(&plan.name, args.keep)?);
        let start = Instant::now();
        let (agents, pods) = (Vec::new(), Vec::new());
        let (traffic, weavers) = (None, Vec::new());
        Ok(Self { args, plan, agent, shim, settings, start, agents, pods, traffic, weavers, entry })
    }

    pub(super) fn say(&self, text: &str) {
        out!("[{:5.2}s] {text}", self.start.elapsed().as_secs_f64());
    }

    /// From nothing to attached pods.
    pub(super) fn up(&mut self) -> Result<()> {
        self.lay_out()?;
        if let Some(network) = self.args.takeover {
            self.wire_old(network)?;
        }
        self.start_agents()?;
        self.wait_ready()?;
        if self.args.takeover.is_none() {
            return self.attach();
        }
        self.take_over()?;
        self.wait_ready()
    }

    /// Pods of another network, each with a connection to each other one.
    fn wire_old(&mut self, network: OldNetwork) -> Result<()> {
        let directory = self.entry.as_ref().context("the lab has no entry")?.directory.clone();
        for node in &self.plan.nodes {
            let directory = directory.join(&node.name);
            let conf_dir = directory.join("net.d");
            self.weavers.extend(network.wire(&self.plan, node, &directory, &conf_dir)?);
            for (mut plan, last) in node.pods.iter().cloned().zip(FIRST_POD..) {
                let address = network.attach(node, &directory, &mut plan, last)?;
                self.pods.push(Pod { plan, node: node.name.clone(), address });
            }
        }
        self.traffic = Some(Traffic::start(&self.pods)?);
        let pods = count(self.pods.len(), "pod");
        self.say(&format!("{pods} of {} talk to each other", network.title()));
        stop_if_interrupted()
    }

    fn lay_out(&self) -> Result<()> {
        self.say(&format!(
            "lab {}: {}, {}, pod network {}",
            self.plan.name,
            count(self.plan.nodes.len(), "node"),
            count(self.plan.pods().count(), "pod"),
            self.args.pod_network()
        ));
        netns::build(&self.plan)?;
        self.say(&format!("underlay {} is up", self.plan.base));
        stop_if_interrupted()
    }

    fn start_agents(&mut self) -> Result<()> {
        let entry = self.entry.as_ref().context("the lab has no entry")?;
        let (directory, programs) = (entry.directory.clone(), entry.programs());
        let logs = self.args.log_dir.clone().unwrap_or_else(|| directory.join("logs"));
        let password = format!("{:032x}", rand::random::<u128>());
        for (at, node) in self.plan.nodes.iter().enumerate() {
            let mut env = vec![("PASSWORD".to_owned(), password.clone())];
            if at >= self.plan.contacts().len() {
                env.push(("IPALLOC_INIT".to_owned(), "observer".to_owned()));
            }
            if let Some(network) = self.args.takeover {
                env.push(("TAKEOVER".to_owned(), "wait".to_owned()));
                env.extend(network.variables(&directory.join(&node.name)));
            }
            env.extend(self.settings.iter().cloned());
            let spec = AgentSpec {
                exe: self.agent.clone(),
                netns: Netns::named(&node.netns),
                name: node.name.clone(),
                address: node.address,
                peers: self.plan.peers(),
                range: self.args.pod_network().to_owned(),
                directory: directory.join(&node.name),
                programs: programs.join(&node.name),
                log: logs.join(format!("{}.log", node.name)),
                env,
                die_with_parent: !self.args.keep,
            };
            self.agents.push(spec.start()?);
        }
        self.say(&format!("{} started", count(self.agents.len(), "agent")));
        stop_if_interrupted()
    }

    fn wait_ready(&mut self) -> Result<()> {
        let patience = grown(READY, READY_EACH, self.agents.len());
        let deadline = Instant::now() + patience;
        let mut told = Instant::now();
        // Who was ready is not asked again: a hundred questions at a time would keep the
        // others from becoming it.
        let mut missing: Vec<usize> = (0..self.agents.len()).collect();
        loop {
            stop_if_interrupted()?;
            for agent in &mut self.agents {
                if let Some(status) = agent.ended() {
                    bail!("agent {} ended before it was ready: {status}", agent.spec.name);
                }
            }
            let mut waiting = Vec::new();
            missing.retain(|at| {
                let agent = &self.agents[*at];
                let why = match agent.readiness() {
                    Ok(readiness) if readiness.ready => return false,
                    Ok(readiness) => readiness.reasons.join("; "),
                    Err(error) => error.to_string(),
                };
                waiting.push((agent.spec.name.as_str(), why));
                true
            });
            if waiting.is_empty() {
                self.say("all nodes are ready");
                return Ok(());
            }
            if Instant::now() > deadline {
                bail!("not ready after {patience:?}:\n  {}", waits(&waiting).join("\n  "));
            }
            if told.elapsed() > TELL {
                let ready = self.agents.len() - waiting.len();
                let all = self.agents.len();
                self.say(&format!("{ready} of {all} ready; {}", waits(&waiting).join("; ")));
                told = Instant::now();
            }
            sleep(POLL);
        }
    }

    fn attach(&mut self) -> Result<()> {
        let patience = grown(ATTACH, ATTACH_EACH, self.plan.pods().count());
        let attached: Vec<Result<Vec<(Pod, Duration)>>> = std::thread::scope(|scope| {
            let workers: Vec<_> = self
                .plan
                .nodes
                .iter()
                .zip(&self.agents)
                .map(|(node, agent)| {
                    let shim = Shim {
                        exe: self.shim.clone(),
                        netns: agent.spec.netns.clone(),
                        run_dir: agent.spec.run_dir(),
                        agent: agent.spec.http(),
                        fast_path: agent.spec.fast_path(),
                    };
                    scope.spawn(move || attach_all(&shim, node, patience))
                })
                .collect();
            workers
                .into_iter()
                .map(|worker| {
                    worker.join().unwrap_or_else(|_| bail!("attaching the pods of a node panicked"))
                })
                .collect()
        });
        let mut slowest = Duration::ZERO;
        for node in attached {
            for (pod, took) in node? {
                slowest = slowest.max(took);
                self.pods.push(pod);
            }
        }
        self.say(&format!(
            "{} attached, slowest ADD {:.1} ms",
            count(self.pods.len(), "pod"),
            slowest.as_secs_f64() * 1000.0
        ));
        stop_if_interrupted()
    }

    /// Shows the lab; true if every pod reaches every other.
    pub(super) fn judge(&mut self) -> Result<bool> {
        let taken_over = match self.args.takeover.zip(self.traffic.take()) {
            Some((network, traffic)) => self.judge_takeover(network, traffic)?,
            None => true,
        };
        let matrix = self.measure()?;
        stop_if_interrupted()?;
        self.say(&format!("{}/{} pairs reachable", matrix.reachable(), matrix.total()));
        out!("\n{}", report::nodes(&self.rows()));
        if matrix.total() > 0 {
            out!("{}", matrix.render(terminal::columns().unwrap_or(usize::MAX)));
        }
        let lost = matrix.lost();
        if !lost.is_empty() {
            const SHOWN: usize = 10;
            out!("not reachable: {}", first_of(lost.iter(), SHOWN));
            out!(
                "look at: `ip route` and `ip -s link show weft-vx` in both nodes, `agent status`\n{}",
                self.post_mortem()
            );
        }
        Ok(taken_over && lost.is_empty())
    }

    fn measure(&self) -> Result<Matrix> {
        let pairs = self.pods.len() * self.pods.len();
        let deadline = Instant::now() + grown(REACH, REACH_EACH, pairs);
        let row = |from: &Pod| -> Result<Vec<Option<Duration>>> {
            let netns = Netns::named(&from.plan.netns);
            self.pods
                .iter()
                .map(|to| match to.address == from.address {
                    true => Ok(None),
                    false => probe::round_trip(&netns, to.address, deadline, &interrupted),
                })
                .collect()
        };
        let rows: Vec<_> = std::thread::scope(|scope| {
            let workers: Vec<_> =
                self.pods.iter().map(|from| scope.spawn(move || row(from))).collect();
            workers
                .into_iter()
                .map(|worker| worker.join().unwrap_or_else(|_| bail!("a probe panicked")))
                .collect()
        });
        Ok(Matrix {
            pods: self.pods.iter().map(|pod| pod.plan.name.clone()).collect(),
            nodes: self.pods.iter().map(|pod| pod.node.clone()).collect(),
            rtt: rows.into_iter().collect::<Result<_>>()?,
        })
    }

    fn rows(&self) -> Vec<NodeRow> {
        self.agents
            .iter()
            .map(|agent| {
                let status = agent.status().ok();
                let address = agent.spec.address.to_string();
                NodeRow::new(&agent.spec.name, &address, status.as_ref(), agent.rss_kib())
            })
            .collect()
    }

    /// The end of every log: what a failure leaves to look at.
    pub(super) fn post_mortem(&self) -> String {
        let mut text: Vec<_> = self.agents.iter().map(Agent::log_tail).collect();
        if self.args.log_dir.is_none() && !text.is_empty() {
            text.push("whole logs: run again with --log-dir DIR".to_owned());
        }
        text.join("\n")
    }

    /// Stays until interrupted?
    pub(super) fn stays(&self) -> bool {
        !self.args.check && !self.args.keep
    }

    /// Survives this process?
    pub(super) fn keeps(&self) -> bool {
        self.args.keep
    }

    /// `restart` starts the last agent again, if this process does not.
    fn hints(&self, restart: Option<&Path>) {
        let pids: Vec<_> = self.agents.iter().map(Agent::pid).collect();
        let addresses: Vec<_> = self.pods.iter().map(|pod| pod.address).collect();
        let agent = self.agent.display().to_string();
        let run_dirs: Vec<_> = self.agents.iter().map(|agent| agent.spec.run_dir()).collect();
        out!("{}", report::hints(&self.plan, &agent, &pids, &run_dirs, &addresses, restart));
    }

    /// Like a DaemonSet: starts again what dies, until interrupted.
    pub(super) fn stay(&mut self) {
        self.hints(None);
        out!("Ctrl-C takes the lab down.");
        while !interrupted() {
            for at in 0..self.agents.len() {
                let agent = &mut self.agents[at];
                let Some(status) = agent.ended() else { continue };
                let name = agent.spec.name.clone();
                sleep(Duration::from_secs(1));
                let news = match agent.restart() {
                    Ok(()) => {
                        format!("agent {name} ended ({status}): started again as {}", agent.pid())
                    }
                    Err(error) => format!("agent {name} ended ({status}): {error:#}"),
                };
                self.say(&news);
            }
            sleep(Duration::from_millis(100));
        }
        out!("\ntaking the lab down");
    }

    /// Goes, and leaves the lab where it is. Nobody starts an agent again then, so each node gets a
    /// script that does.
    pub(super) fn leave(&mut self) -> Result<()> {
        let mut last = None;
        for agent in &self.agents {
            let file = agent.spec.directory.join("start");
            files::replace(&file, agent.spec.script().as_bytes(), files::PRIVATE)
                .with_context(|| format!("cannot write {}", file.display()))?;
            last = Some(file);
        }
        self.hints(last.as_deref());
        self.entry = None;
        Ok(())
    }
}

impl Drop for Lab {
    fn drop(&mut self) {
        let Some(entry) = self.entry.take() else { return };
        for error in entry.remove() {
            err!("{error}");
        }
    }
}

pub(super) fn stop_if_interrupted() -> Result<()> {
    if interrupted() { bail!("interrupted") } else { Ok(()) }
}

fn attach_all(shim: &Shim, node: &NodePlan, patience: Duration) -> Result<Vec<(Pod, Duration)>> {
    node.pods
        .iter()
        .map(|plan| {
            let (address, took) = attach_patiently(shim, plan, patience)
                .with_context(|| format!("pod {} on node {}", plan.name, node.name))?;
            Ok((Pod { plan: plan.clone(), node: node.name.clone(), address }, took))
        })
        .collect()
}

/// ADD as a kubelet does it: again, while the plugin says "try again later".
fn attach_patiently(shim: &Shim, plan: &PodPlan, patience: Duration) -> Result<(IpAddr, Duration)> {
    let deadline = Instant::now() + patience;
    loop {
        stop_if_interrupted()?;
        let answer = shim.pod("ADD", plan)?;
        if answer.code() != Some(code::TRY_AGAIN.into()) || Instant::now() > deadline {
            let took = answer.took;
            let answer = answer.ok("ADD")?;
            let first = answer.addresses().first().map(ipnet::IpNet::addr);
            return Ok((first.with_context(|| format!("no address in {}", answer.json))?, took));
        }
        sleep(Duration::from_millis(200));
    }
}
