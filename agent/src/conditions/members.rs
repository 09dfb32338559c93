//! Members of the cluster that do not answer.

use weft_ipam::ledger::Ledger;
use weft_proto::api::{Condition, Health, MemberStatus, Reason};

use super::{Here, NAMED, removal};
use weft_host::text::{count, first_of};

/// Members of the cluster that do not answer. Others can be neither missed nor removed.
pub(crate) fn silent<'a>(members: &'a [MemberStatus], ledger: &Ledger) -> Vec<&'a MemberStatus> {
    let known = |m: &MemberStatus| m.id.parse().is_ok_and(|node| ledger.member(node).is_some());
    members.iter().filter(|m| m.is_dead() && known(m)).collect()
}

/// Those that do not answer, and what else is known of them.
pub(crate) struct Silent<'a> {
    /// For longer than a start of an agent takes.
    pub(crate) missed: Vec<&'a MemberStatus>,
    /// For some seconds.
    pub(crate) just_now: Vec<&'a MemberStatus>,
    /// They answer, but are refused for their settings: names.
    pub(crate) refused: Vec<String>,
    /// There is a quorum, so that members can be removed.
    pub(crate) decides: bool,
}

fn names(members: &[&MemberStatus]) -> Vec<String> {
    let mut names: Vec<String> = members.iter().map(|member| member.name.clone()).collect();
    names.sort_unstable();
    names
}

impl Silent<'_> {
    /// One condition for all that are missed.
    pub(crate) fn dead(&self, here: &Here<'_>) -> Option<Condition> {
        let names = names(&self.missed);
        let first = names.first()?;
        let blocks = count(self.missed.iter().map(|member| member.blocks).sum::<usize>(), "block");
        let mut message = if names.len() == 1 {
            format!("node {first} does not answer; it owns {blocks}")
        } else {
            let listed = first_of(names.iter(), NAMED);
            format!("nodes {listed} do not answer; they own {blocks}")
        };
        let running = self.names_where(|kernel| kernel == Some(true));
        if !running.is_empty() {
            message.push_str(&format!(
                ". Only the agent is silent on {}: the kernel answers, so pods there keep their network",
                first_of(running.iter(), NAMED)
            ));
        }
        // A node that reaches no other node cannot tell which side is cut off.
        let unreachable = self.names_where(|kernel| kernel == Some(false));
        if !unreachable.is_empty() {
            let cause = if here.alone && running.is_empty() {
                "The machine is off or cut off, or this node is"
            } else {
                "The machine is off or cut off"
            };
            let listed = first_of(unreachable.iter(), NAMED);
            message.push_str(&format!(". No answer from the kernel of {listed} either. {cause}"));
        }
        let hint = self.hint(&names, first, here);
        Some(Condition::new(Health::Degraded, Reason::PeerDead, message, hint).about(names))
    }

    /// Returns the names of the missed members whose kernel check matches.
    fn names_where(&self, matches: impl Fn(Option<bool>) -> bool) -> Vec<String> {
        let matching = self.missed.iter().filter(|member| matches(member.kernel_answers));
        names(&matching.copied().collect::<Vec<_>>())
    }

    fn hint(&self, names: &[String], first: &str, here: &Here<'_>) -> String {
        let port = here.port;
        if names.iter().all(|name| self.refused.contains(name)) {
            // They run, and to remove them would not help.
            return "their settings keep them out: see `PeerRefused`".to_owned();
        }
        let one = names.len() == 1;
        let removable = self.names_where(|kernel| kernel != Some(true));
        let removal = match &removable[..] {
            [] => "do not remove a node whose pods still run".to_owned(),
            _ if !self.decides => "nodes can be removed again once there is a quorum".to_owned(),
            [name] => {
                let subject = if one { "it" } else { name.as_str() };
                format!("if {subject} is gone for good: {}", removal(name, here.kubernetes))
            }
            _ => format!("for each that is gone for good: {}", removal("NAME", here.kubernetes)),
        };
        match (here.alone && removable.len() == names.len(), one) {
            // With two nodes it may well be this one that is cut off.
            (true, true) => format!(
                "no other node answers: check this node's own network first; then check that the \
                 agent of {first} runs, and that UDP {port} is open to it; {removal}"
            ),
            (true, false) => format!(
                "no other node answers: check this node's own network first, and that UDP {port} is \
                 open"
            ),
            (false, true) => {
                format!("check that its agent runs, and that UDP {port} is open to it; {removal}")
            }
            (false, false) => format!(
                "check that their agents run, and that UDP {port} is open to them; {removal}"
            ),
        }
    }

    /// A note on those that have just fallen silent: an agent that restarts is back within seconds.
    pub(crate) fn gone(&self) -> Option<Condition> {
        let names = names(&self.just_now);
        let verb = if names.len() == 1 { "does" } else { "do" };
        (!names.is_empty()).then(|| {
            let message = format!("{} {verb} not answer at the moment", first_of(names.iter(), NAMED));
            let hint = "nothing yet: agents restart within seconds. If it stays so, `PeerDead` says \
                        what to do";
            Condition::new(Health::Ok, Reason::PeerSilent, message, hint).about(names)
        })
    }
}
