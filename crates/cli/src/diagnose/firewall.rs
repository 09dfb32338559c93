//! `agent firewall`.

use std::collections::BTreeMap;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use serde::de::DeserializeOwned;
use serde_json::json;
use weft_api::messages::StepError;
use weft_commands::{FileArgs, FirewallApplyArgs, FirewallCmd, Output};
use weft_config::Config;
use weft_diagnose::Request;
use weft_firewall::{Command, Documents, MAX_PROBATION, MIN_PROBATION, Review, UsageReport};
use weft_host::text::{join_first, sanitize};
use weft_proto::api::Reason;
use weft_proto::api::firewall::{FirewallMode, FirewallStatus};
use weft_status::firewall::summary_line;
use weft_status::format_columns;

use super::{exit_code, parse_reply, run_on_nodes};
use crate::client::Client;
use crate::manifests::visit_objects;
use crate::out::{Printer, print_stderr};

const NODE_TIMEOUT: Duration = Duration::from_secs(20);
/// The objects must fit into one request to another node.
const MAX_DOCUMENT_BYTES: usize = 60 << 10;
const MAX_NAMED_NODES: usize = 4;

/// The responses of the nodes, by name.
pub(super) struct Replies<T> {
    pub answers: BTreeMap<String, T>,
    pub errors: BTreeMap<String, StepError>,
}

type Statuses = Replies<Option<FirewallStatus>>;

impl<T: DeserializeOwned> Replies<T> {
    /// Sends a command to these nodes, or to all if there are none.
    pub(super) fn ask(client: &Client, nodes: &[String], command: Command) -> Result<Self> {
        let (mut answers, mut errors) = (BTreeMap::new(), BTreeMap::new());
        for reply in run_on_nodes(client, nodes, &Request::Firewall(command), NODE_TIMEOUT)? {
            match parse_reply(&reply) {
                Ok(answer) => answers.extend([(reply.node, answer)]),
                Err(error) => errors.extend([(reply.node, error)]),
            }
        }
        Ok(Self { answers, errors })
    }

    pub(super) fn require_all(&self) -> Result<()> {
        let mut nodes_by_error = BTreeMap::<String, Vec<&String>>::new();
        for (node, error) in &self.errors {
            nodes_by_error.entry(error.to_string()).or_default().push(node);
        }
        let lines = nodes_by_error.iter().map(|(error, nodes)| {
            format!("{}: {error}", join_first(nodes.iter(), MAX_NAMED_NODES))
        });
        ensure!(self.errors.is_empty(), "{}", Vec::from_iter(lines).join("; "));
        Ok(())
    }
}

impl Statuses {
    fn has_trial(&self) -> bool {
        self.answers.values().flatten().any(|status| status.probation_s.is_some())
    }

    fn print(&self) -> Result<()> {
        let mut rows = vec![["NODE", "OBJECTS", "STATE"].map(str::to_owned)];
        let mut problems = BTreeMap::<_, Vec<&String>>::new();
        for (node, status) in &self.answers {
            let status = status.clone().unwrap_or_default();
            let objects =
                if status.objects.is_empty() { "-".into() } else { status.objects.join(",") };
            rows.push([node, &objects, &summary_line(&status)].map(|cell| sanitize(cell)));
            if let Some(problem) = status.problem {
                problems.entry([problem.message, problem.hint]).or_default().push(node);
            }
        }
        let mut text = format_columns(&rows);
        for (problem, nodes) in problems {
            let [message, hint] = problem.map(|text| sanitize(&text));
            let nodes = sanitize(&join_first(nodes.iter(), MAX_NAMED_NODES));
            text += &format!("! {nodes}: {message}\n  do: {hint}\n");
        }
        Ok(Printer::default().print(&text)?)
    }

    /// Returns true if the requested rules are in force on every node.
    fn is_settled(&self) -> Result<bool> {
        self.require_all()?;
        Ok(self.answers.values().flatten().all(|status| status.problem.is_none()))
    }
}

pub(crate) fn run(client: &Client, action: &FirewallCmd) -> ExitCode {
    exit_code(match action {
        FirewallCmd::Status { output } => status(client, output.output),
        FirewallCmd::Suggest { allow_incomplete } => suggest(client, *allow_incomplete),
        FirewallCmd::Check(files) => check(client, files),
        FirewallCmd::Apply(args) => apply(client, args),
        FirewallCmd::Confirm { force } => confirm(client, *force),
        FirewallCmd::Rollback => roll_back(client),
        // `dispatch` handles this command, which needs no running agent.
        FirewallCmd::Off => Ok(false),
    })
}

pub(crate) fn turn_off(config: &Config) -> Result<ExitCode> {
    weft_firewall::turn_off(config)?;
    let node = &config.node_name;
    Printer::default()
        .print(&format!("the firewall of {node} is off until the next `firewall apply`"))?;
    Ok(ExitCode::SUCCESS)
}

fn status(client: &Client, output: Output) -> Result<bool> {
    let statuses = Statuses::ask(client, &[], Command::Status)?;
    match output {
        Output::Json => Printer::default().print(&format!("{:#}", json!(statuses.answers)))?,
        Output::Text => statuses.print()?,
    }
    statuses.is_settled()
}

fn suggest(client: &Client, allow_incomplete: bool) -> Result<bool> {
    let replies = Replies::<UsageReport>::ask(client, &[], Command::ReportUsage)?;
    if let Err(error) = replies.require_all() {
        ensure!(
            allow_incomplete && !replies.answers.is_empty(),
            "{error}; --allow-incomplete uses only the other nodes"
        );
        print_stderr(&sanitize(&format!("warning: {error}")));
    }
    let nodes = Vec::from_iter(replies.answers.into_values());
    if !nodes.iter().any(|node| node.is_audited) {
        print_stderr(
            "This covers only open and very recent connections. To record rare ones, apply it with `mode: Audit` first.",
        );
    }
    Printer::default().print(&weft_firewall::suggest(&nodes))?;
    Ok(true)
}

fn read_documents(files: &FileArgs) -> Result<Documents> {
    if files.filename.is_empty() {
        return Ok(Documents::new());
    }
    let mut objects = Vec::new();
    visit_objects(&files.filename, files.recursive, |object| {
        objects.push(object);
        Ok(())
    })?;
    let documents = weft_firewall::read_documents(objects)?;
    ensure!(
        json!(documents).to_string().len() <= MAX_DOCUMENT_BYTES,
        "the objects are valid, but -f takes at most 60 KiB: store them with `kubectl apply` or in \
         NODE_FIREWALL_FILE, and repeat this command without -f"
    );
    Ok(documents)
}

/// Asks all nodes what the change would do. A node that is down does not block the others.
fn review(client: &Client, files: &FileArgs) -> Result<Replies<Review>> {
    let reviews = Replies::<Review>::ask(client, &[], Command::Review(read_documents(files)?))?;
    if reviews.errors.values().any(|error| *error != StepError::NoResponse) {
        reviews.require_all()?;
    }
    if reviews.answers.values().all(|review| review.mode == FirewallMode::Off) {
        reviews.require_all()?;
        bail!("no node has a NodeFirewall: pass -f to `kubectl weft`, or set NODE_FIREWALL_FILE");
    }
    Ok(reviews)
}

fn describe_conflicts(reviews: &Replies<Review>) -> Option<String> {
    let lines = String::from_iter(reviews.answers.iter().flat_map(|(node, review)| {
        review.conflicts.iter().map(move |packet| format!("\n  {}: {packet}", sanitize(node)))
    }));
    (!lines.is_empty()).then(|| {
        format!("The new rules would keep these connected clients from reconnecting (one example for each port):{lines}")
    })
}

fn check(client: &Client, files: &FileArgs) -> Result<bool> {
    let reviews = review(client, files)?;
    if let Some(conflicts) = describe_conflicts(&reviews) {
        Printer::default().print(&conflicts)?;
        return Ok(false);
    }
    reviews.require_all()?;
    Printer::default().print("OK: the objects are valid, and block no connected client.")?;
    Ok(true)
}

fn apply(client: &Client, args: &FirewallApplyArgs) -> Result<bool> {
    let probation = weft_config::parse_duration(&args.probation).ok();
    let probation = probation.filter(|duration| (MIN_PROBATION..=MAX_PROBATION).contains(duration));
    let probation = probation.context("--probation needs a duration from 2s to 1h")?;
    ensure!(
        args.prepare || args.files.filename.is_empty(),
        "only `kubectl weft` can store objects; on a host, edit NODE_FIREWALL_FILE and omit -f"
    );
    let reviews = review(client, &args.files)?;
    if let Some(conflicts) = describe_conflicts(&reviews).filter(|_| !args.force) {
        print_stderr(&conflicts);
        print_stderr(
            "The change was refused. Allow them, or add --force. If one is SSH, add its port to adminPorts.",
        );
        return Ok(false);
    }
    let nodes = Vec::from_iter(reviews.answers.keys().cloned());
    if args.prepare {
        // The first probes must see the confirmed rules.
        Statuses::ask(client, &nodes, Command::RollBack)?.require_all()?;
        let lines = reviews.answers.iter().flat_map(|(node, review)| {
            review
                .admin_endpoints
                .iter()
                .map(move |endpoint| format!("{endpoint} {}\n", sanitize(node)))
        });
        Printer::default().print(&String::from_iter(lines))?;
        return Ok(true);
    }
    let mut statuses = Statuses::ask(client, &nodes, Command::StartTrial(probation.as_secs()))?;
    statuses.print()?;
    statuses.require_all()?;
    let mut problems = statuses.answers.values().flatten().flat_map(|status| &status.problem);
    if problems.any(|problem| problem.reason == Reason::FirewallFailed) {
        return Ok(false);
    }
    statuses.errors = reviews.errors;
    // `confirm` reports the nodes that have missed the change.
    Ok(statuses.has_trial() || statuses.is_settled()?)
}

fn confirm(client: &Client, force: bool) -> Result<bool> {
    if !force && Statuses::ask(client, &[], Command::Status)?.has_trial() {
        let replies = Replies::<bool>::ask(client, &[], Command::HasNewConnection)?;
        if !replies.answers.into_values().any(|has_connection| has_connection) {
            print_stderr(
                "Nothing was confirmed: since the change, nobody outside the cluster has connected to an \
                 administration port.\nAn open session survives a wrong rule. Log in again, or add --force.",
            );
            return Ok(false);
        }
    }
    let statuses = Statuses::ask(client, &[], Command::Confirm)?;
    statuses.print()?;
    statuses.is_settled()
}

fn roll_back(client: &Client) -> Result<bool> {
    let had_trial = Statuses::ask(client, &[], Command::Status)?.has_trial();
    let statuses = Statuses::ask(client, &[], Command::RollBack)?;
    statuses.print()?;
    statuses.require_all()?;
    if !had_trial {
        print_stderr("No change was on probation. To undo a confirmed one, edit the NodeFirewall.");
    }
    Ok(had_trial)
}
