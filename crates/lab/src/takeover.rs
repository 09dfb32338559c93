//! `agent lab --takeover`: pods of another network talk to each other while weft takes them over, by the
//! command that users run.

use std::process::Stdio;
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Result, bail};
use weft_proto::api::NodeTakeover;

use super::connections::Connections;
use super::netns::Netns;
use super::old_network::OldNetwork;
use super::queries::Queries;
use super::up::{Lab, Pod, stop_if_interrupted};
use weft_host::text::{count, first_of};

/// For agents to meet each other.
const MEET: Duration = Duration::from_secs(30);
const POLL: Duration = Duration::from_millis(200);

/// What pods have to say to each other.
pub(super) struct Traffic {
    connections: Connections,
    queries: Queries,
}

impl Traffic {
    /// Each pod has a connection to each other one, and asks one by UDP, on another node if there is any.
    pub(super) fn start(pods: &[Pod]) -> Result<Self> {
        let mut out = Self { connections: Connections::default(), queries: Queries::default() };
        let netns = |pod: &Pod| Netns::named(&pod.plan.netns);
        for from in pods {
            for to in pods.iter().filter(|to| to.address != from.address) {
                let what = format!("{} to {}", from.plan.name, to.plan.name);
                out.connections.open(what, &netns(from), (&netns(to), to.address))?;
            }
            let others = || pods.iter().filter(|to| to.address != from.address);
            let server = others().find(|to| to.node > from.node).or_else(|| others().next());
            if let Some(server) = server {
                out.queries.start(&netns(from), (&netns(server), server.address))?;
            }
        }
        Ok(out)
    }
}

impl Lab {
    /// Runs `agent takeover --all` on the first node.
    pub(super) fn take_over(&self) -> Result<()> {
        let Some(first) = self.agents.first() else { return Ok(()) };
        let deadline = Instant::now() + MEET;
        loop {
            stop_if_interrupted()?;
            let nodes = first.request("GET", "/v1/takeover", b"").and_then(|answer| answer.json());
            let nodes: Vec<NodeTakeover> = nodes.unwrap_or_default();
            let known = nodes.iter().filter(|node| node.stage.is_some()).count();
            if known == self.agents.len() {
                break;
            }
            if Instant::now() > deadline {
                bail!(
                    "{} knows how far {known} of {} nodes are",
                    first.spec.name,
                    self.agents.len()
                );
            }
            sleep(POLL);
        }
        self.say(&format!("on {}: agent takeover --all", first.spec.name));
        let mut command = first.spec.command();
        command.args(["takeover", "--all"]).stdin(Stdio::null());
        let ended = first.spec.netns.run(|| command.status())??;
        stop_if_interrupted()?;
        if !ended.success() {
            bail!("agent takeover --all: {ended}");
        }
        Ok(())
    }

    /// True if weft has taken over all pods, and none has lost a connection or an answer.
    pub(super) fn judge_takeover(&self, network: OldNetwork, traffic: Traffic) -> Result<bool> {
        sleep(Duration::from_secs(1));
        let answers = traffic.queries.close()?;
        let outcome = traffic.connections.close();
        let mut left = 0;
        for agent in &self.agents {
            left += network.pods_left(&agent.spec.netns)?;
        }
        self.say(&format!(
            "weft has taken over {} of {}: {} of {} connections broken, the longest pause {} ms; of {} \
             questions by UDP, {} had to be asked twice, and {} got no answer",
            self.pods.len() - left,
            count(self.pods.len(), "pod"),
            outcome.broken.len(),
            outcome.count,
            outcome.pause.as_millis(),
            answers.asked,
            answers.again,
            answers.lost
        ));
        if !outcome.broken.is_empty() {
            out!("broken: {}", first_of(outcome.broken.iter(), 10));
        }
        Ok(left == 0 && outcome.broken.is_empty() && answers.lost == 0)
    }
}
