//! From what the nodes of a test tell to what is wrong, and what to do: a pure function.

mod paths;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};

use serde::Serialize;
use weft_host::text::{count, first_of};

use super::{Arrivals, CLOSED_PORT, Plan, Sent, Station};
use crate::diagnose::{Outcome, Unanswered};

/// Names in one sentence.
const NAMED: usize = 6;

/// All that is known of one node of a test.
#[derive(Debug, Clone)]
pub(crate) struct Node {
    pub(crate) name: String,
    pub(crate) overlay: Vec<IpAddr>,
    /// Or why it has dropped out, at whichever step.
    pub(crate) station: Result<Station, Unanswered>,
    pub(crate) sent: Sent,
    pub(crate) arrivals: Arrivals,
}

/// One line of the result.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub(crate) struct Check {
    /// `nodes`, `small`, `large`, `pods`, `services`, `dns` or `outside`.
    pub(crate) check: &'static str,
    pub(crate) result: Mark,
    pub(crate) message: String,
    /// What to do; commands are between backticks.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub(crate) hint: String,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Mark {
    Ok,
    Failed,
    Skipped,
    Note,
}

impl Check {
    fn new(check: &'static str, result: Mark, message: String) -> Self {
        Self { check, result, message, hint: String::new() }
    }

    fn failed(check: &'static str, message: String, hint: String) -> Self {
        Self { check, result: Mark::Failed, message, hint }
    }
}

/// A test from its first step to its last.
#[derive(Debug, Clone, Default)]
pub(crate) struct Test {
    pub(crate) nodes: Vec<Node>,
    pub(crate) plan: Plan,
    /// What the operator has named, as it was written.
    pub(crate) named: Vec<(String, SocketAddr)>,
    /// Nothing is connected to.
    pub(crate) paths_only: bool,
}

impl Test {
    /// Nodes that take part.
    pub(crate) fn stations(&self) -> impl Iterator<Item = (&Node, &Station)> {
        self.nodes.iter().filter_map(|node| Some((node, node.station.as_ref().ok()?)))
    }

    fn service(&self) -> Option<SocketAddr> {
        self.stations().find_map(|(_, station)| station.service)
    }

    /// Fills the plan with what the first step has found. The kernel of a node that takes no part
    /// answers all the same, if its tunnel works.
    pub(crate) fn make_plan(&mut self) {
        for node in &self.nodes {
            let (ports, mtu, hosts) = match &node.station {
                Ok(station) => (&station.ports[..], station.mtu, &station.pod[..]),
                Err(_) => (&[][..], 0, node.overlay.get(..1).unwrap_or_default()),
            };
            self.plan.peers.extend(ports.iter().map(|at| (*at, mtu)));
            self.plan.tcp.extend(hosts.iter().map(|ip| SocketAddr::new(*ip, CLOSED_PORT)));
        }
        let more: Vec<_> = self.named.iter().map(|(_, at)| *at).chain(self.service()).collect();
        self.plan.tcp.extend(more);
        if self.paths_only {
            self.plan.tcp.clear();
        }
    }

    /// What each node got when it connected to this.
    fn tries(&self, to: SocketAddr) -> impl Iterator<Item = (&Node, &Outcome)> {
        let at = self.plan.tcp.iter().position(|planned| *planned == to);
        self.stations().filter_map(move |(node, _)| Some((node, node.sent.tcp.get(at?)?)))
    }

    /// `n1, n2`, or `any node`.
    fn from(&self, nodes: &[&str]) -> String {
        if nodes.len() > 1 && nodes.len() == self.stations().count() {
            return "any node".to_owned();
        }
        first_of(nodes.iter(), NAMED)
    }

    /// Everything, in the order in which it has to be mended.
    pub(crate) fn judge(&self) -> Vec<Check> {
        let mut checks = self.absent();
        let faults = paths::faults(self);
        checks.extend(paths::checks(self, &faults));
        checks.extend(self.pods(&faults));
        checks.extend(self.servers());
        checks.extend(self.notes());
        checks
    }

    fn absent(&self) -> Vec<Check> {
        let mesh_port = self.stations().next().map_or(0, |(_, station)| station.mesh_port);
        let mut groups = BTreeMap::<(String, String), Vec<&str>>::new();
        for node in &self.nodes {
            let Err(why) = &node.station else { continue };
            let kernel = node.overlay.first().map(|ip| self.tries((*ip, CLOSED_PORT).into()));
            let reached: Vec<bool> =
                kernel.into_iter().flatten().map(|(_, got)| got.is_reached()).collect();
            let alone = self.stations().count() == 1 && self.nodes.len() > 2;
            let (more, hint) = match why {
                Unanswered::Silent if reached.contains(&true) => (
                    ", but its kernel does, through the tunnel: its pods may be well",
                    format!(
                        "check that the agent runs there, and that UDP {mesh_port} is open to it"
                    ),
                ),
                Unanswered::Silent if !reached.is_empty() && alone => (
                    ", nor does its kernel: this node reaches no other, and may be the one that is cut off",
                    "run `agent status` here, and `agent test` on another node".to_owned(),
                ),
                Unanswered::Silent if !reached.is_empty() => (
                    ", nor does its kernel: the node is off, or cut off",
                    "check its power, its link and its address; then `agent status` there"
                        .to_owned(),
                ),
                Unanswered::Unknown => {
                    ("", "`agent status --all` shows versions and states".to_owned())
                }
                Unanswered::Silent => ("", "run `agent status` there".to_owned()),
                // It says itself what to do.
                Unanswered::Refused(_) => ("", String::new()),
            };
            groups.entry((format!("{why}{more}"), hint)).or_default().push(&node.name);
        }
        if groups.is_empty() {
            let all = format!("{} answered", count(self.nodes.len(), "agent"));
            return vec![Check::new("nodes", Mark::Ok, all)];
        }
        let check = |((why, hint), names): ((String, String), Vec<&str>)| {
            Check::failed("nodes", format!("{}: {why}", first_of(names.iter(), NAMED)), hint)
        };
        groups.into_iter().map(check).collect()
    }

    /// What a broken path explains is not said again.
    fn pods(&self, faults: &[paths::Broken<'_>]) -> Vec<Check> {
        let (mut checks, mut tested, mut hidden) = (Vec::new(), 0, false);
        for (node, station) in self.stations() {
            let name = &node.name;
            if !station.mute.is_empty() {
                let tried = first_of(station.mute.iter(), NAMED);
                let message = format!("pods on {name} do not answer their own node: {tried}");
                let hint =
                    format!("run `agent status` on {name}; a firewall there must let weft* pass");
                checks.push(Check::failed("pods", message, hint));
            }
            tested += usize::from(!station.pod.is_empty());
            for pod in &station.pod {
                let tries = self.tries((*pod, CLOSED_PORT).into());
                let mut lost: Vec<_> = tries.filter(|(_, got)| !got.is_reached()).collect();
                hidden |= !lost.is_empty();
                lost.retain(|(from, _)| !faults.iter().any(|it| it.joins(&from.name, name)));
                let Some((first, got)) = lost.first() else { continue };
                let from: Vec<&str> = lost.iter().map(|(from, _)| from.name.as_str()).collect();
                let from = self.from(&from);
                let message = format!(
                    "pod {pod} on {name} is not reached from {from}, though {name} is: {got}"
                );
                let hint = format!(
                    "{name} does not forward to its pods, or {} has no route there: run `agent status` on both, and look for a firewall's FORWARD rules on {name}",
                    first.name
                );
                checks.push(Check::failed("pods", message, hint));
            }
        }
        if checks.is_empty() {
            let (mark, message) = match tested {
                0 => {
                    (Mark::Skipped, "no node has a pod that network policy leaves open".to_owned())
                }
                _ if hidden => {
                    (Mark::Skipped, "reached, but not over the paths that fail".to_owned())
                }
                _ => (
                    Mark::Ok,
                    format!("every node reaches a pod on each of {}", count(tested, "node")),
                ),
            };
            checks.push(Check::new("pods", mark, message));
        }
        checks
    }

    /// The service of the API server, DNS, and what the operator has named.
    fn servers(&self) -> Vec<Check> {
        const PROXY: &str =
            "check kube-proxy on these nodes: `kubectl -n kube-system get pod -o wide`";
        const DNS: &str = "`kubectl -n kube-system get pod -l k8s-app=kube-dns -o wide` shows the \
                           servers; --name asks for another name";
        const OUTSIDE: &str = "try it on such a node itself: if that works, look at masquerading and \
                               firewalls there; for a service, at kube-proxy and its endpoints";
        let skipped = |check, why: &str| Check::new(check, Mark::Skipped, why.to_owned());
        let mut checks = vec![match self.service() {
            Some(at) => {
                let what = format!("the API server's service {at}");
                self.server("services", &what, &self.tries(at).collect::<Vec<_>>(), PROXY)
            }
            None => skipped("services", "none is known; name one with --to ADDRESS:PORT"),
        }];
        for (at, server) in self.plan.dns.iter().enumerate() {
            let tries =
                self.stations().filter_map(|(node, _)| Some((node, node.sent.dns.get(at)?)));
            let what = format!("{server} (asked for {})", self.plan.name);
            checks.push(self.server("dns", &what, &tries.collect::<Vec<_>>(), DNS));
        }
        if self.plan.dns.is_empty() {
            checks.push(skipped(
                "dns",
                "name the server with --dns ADDRESS, as `kubectl weft test` does",
            ));
        }
        for (name, at) in &self.named {
            let what =
                if *name == at.to_string() { name.clone() } else { format!("{name} ({at})") };
            checks.push(self.server(
                "outside",
                &what,
                &self.tries(*at).collect::<Vec<_>>(),
                OUTSIDE,
            ));
        }
        if self.named.is_empty() {
            checks.push(skipped("outside", "name a server with --to HOST:PORT"));
        }
        checks
    }

    fn server(
        &self,
        check: &'static str,
        what: &str,
        tries: &[(&Node, &Outcome)],
        hint: &str,
    ) -> Check {
        let failed: Vec<_> =
            tries.iter().filter(|(_, got)| !matches!(got, Outcome::Open(_))).collect();
        match failed.first() {
            None if tries.is_empty() => {
                Check::new(check, Mark::Skipped, format!("no node has tried {what}"))
            }
            None => Check::new(check, Mark::Ok, format!("every node gets an answer from {what}")),
            Some((_, got)) => {
                let from: Vec<&str> = failed.iter().map(|(node, _)| node.name.as_str()).collect();
                let message = format!("{what} does not work from {}: {got}", self.from(&from));
                Check::failed(check, message, hint.to_owned())
            }
        }
    }

    /// What the agents themselves have found, once for each reason.
    fn notes(&self) -> Vec<Check> {
        let mut reasons = BTreeMap::<&str, (Vec<&str>, &str)>::new();
        for (node, station) in self.stations() {
            for condition in &station.conditions {
                let first = (Vec::new(), condition.message.as_str());
                let (nodes, _) = reasons.entry(condition.reason.as_str()).or_insert(first);
                if nodes.last() != Some(&node.name.as_str()) {
                    nodes.push(&node.name);
                }
            }
        }
        let note = |(reason, (nodes, message)): (&str, (Vec<&str>, &str))| Check {
            check: "nodes",
            result: Mark::Note,
            message: format!("{reason} on {}: {message}", first_of(nodes.iter(), NAMED)),
            hint: format!("`agent explain {reason}`"),
        };
        reasons.into_iter().map(note).collect()
    }
}
