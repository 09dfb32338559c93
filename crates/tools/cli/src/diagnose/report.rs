//! `agent report --all`: writes one archive with the state of all nodes to stdout.

use std::io::{self, Write};
use std::process::ExitCode;
use std::time::Duration;

use flate2::Compression;
use flate2::write::GzEncoder;
use serde_json::Value;
use weft_commands::ReportArgs;
use weft_diagnose::Request;
use weft_diagnose::report::Files;
use weft_diagnose::report::pseudonyms::Pseudonyms;
use weft_host::machine::now_ms;
use weft_host::text::{join_first, pluralize, sanitize};
use weft_proto::api::routes::Route;

use super::{binary_output, exit_code, parse_reply, run_on_nodes};
use crate::client::Client;
use crate::out::print_stderr;

/// Number of nodes that `agent report --all` queries at once. It is small because their replies
/// pass through the memory of the local agent.
const MAX_CONCURRENT_NODES: usize = 4;
const REPORT_TIMEOUT: Duration = Duration::from_secs(10);

struct Archive<W: Write> {
    tar: tar::Builder<GzEncoder<W>>,
    pseudonyms: Option<Pseudonyms>,
}

impl<W: Write> Archive<W> {
    /// Adds the files of one node, or the cluster-wide files if `node` is `None`.
    fn add(&mut self, node: Option<&str>, files: Files) -> io::Result<()> {
        let document = |(name, text): (&String, &String)| {
            let json = name.ends_with(".json").then_some(text);
            json.and_then(|text| serde_json::from_str::<Value>(text).ok())
        };
        let documents: Vec<Option<Value>> = files.iter().map(document).collect();
        if let Some(pseudonyms) = &mut self.pseudonyms {
            documents.iter().flatten().for_each(|document| pseudonyms.learn(document));
        }
        let pseudonymize = |text: &str| {
            self.pseudonyms.as_ref().map_or_else(|| text.to_owned(), |it| it.replace_in_text(text))
        };
        let directory =
            node.map_or_default(|node| format!("nodes/{}/", path_segment(&pseudonymize(node))));
        for ((name, text), document) in files.into_iter().zip(documents) {
            let text = match document {
                Some(mut document) => {
                    self.pseudonyms
                        .iter()
                        .for_each(|pseudonyms| pseudonyms.replace_in_json(&mut document));
                    format!("{document:#}\n")
                }
                None if name.starts_with("kernel/") => text,
                None => pseudonymize(&text),
            };
            let name: Vec<String> = name.split('/').map(path_segment).collect();
            let mut header = tar::Header::new_gnu();
            header.set_size(text.len() as u64);
            header.set_mode(0o600);
            header.set_uid(0);
            header.set_gid(0);
            header.set_mtime(now_ms() / 1000);
            let path = format!("weft-report/{directory}{}", name.join("/"));
            self.tar.append_data(&mut header, path, text.as_bytes())?;
        }
        Ok(())
    }
}

/// Sanitizes a name from another node for use as a single path segment.
fn path_segment(name: &str) -> String {
    let sanitize_char =
        |c: char| if c.is_ascii_alphanumeric() || "-.".contains(c) { c } else { '_' };
    let name: String = name.chars().take(253).map(sanitize_char).collect();
    if name.starts_with('.') || name.is_empty() { format!("_{name}") } else { name }
}

/// Runs `agent report --all`. The exit code is 1 if a node is missing from the archive.
pub(crate) fn report(client: &Client, args: &ReportArgs) -> ExitCode {
    exit_code(write_archive(client, args))
}

fn write_archive(client: &Client, args: &ReportArgs) -> anyhow::Result<bool> {
    let out = binary_output("an archive: add `> weft-report.tar.gz`")?;
    let cluster: Value = client.get_json(Route::Cluster)?;
    let names =
        cluster["nodes"].as_array().into_iter().flatten().filter_map(|it| it["name"].as_str());
    let mut all: Vec<String> = names.map(str::to_owned).collect();
    all.sort();
    all.dedup();
    let nodes = if args.all { &all } else { &args.nodes };
    let mut archive = Archive {
        tar: tar::Builder::new(GzEncoder::new(out, Compression::default())),
        pseudonyms: args.no_names.then(|| Pseudonyms::new(&all)),
    };
    let (mut missing, mut reasons) = (Vec::new(), String::new());
    for batch in nodes.chunks(MAX_CONCURRENT_NODES) {
        for reply in
            run_on_nodes(client, batch, &Request::Report { names: !args.no_names }, REPORT_TIMEOUT)?
        {
            match parse_reply(&reply) {
                Ok(files) => archive.add(Some(&reply.node), files)?,
                Err(why) => {
                    reasons.push_str(&format!("{}: {why}\n", reply.node));
                    missing.push(format!("{} ({why})", reply.node));
                }
            }
        }
    }
    // Add these files last, when all names that need pseudonyms are known.
    let mut files = Files::new();
    files.insert("cluster.json".to_owned(), cluster.to_string());
    files.extend((!missing.is_empty()).then(|| ("missing.txt".to_owned(), reasons)));
    archive.add(None, files)?;
    archive.tar.into_inner()?.finish()?.flush()?;

    let contents = if args.no_names { "addresses" } else { "names and addresses" };
    let size = pluralize(nodes.len().saturating_sub(missing.len()), "node");
    print_stderr(&format!(
        "The archive has {size}, with {contents} and without keys. Review it before you share it."
    ));
    if !missing.is_empty() {
        let missing = sanitize(&join_first(missing.iter(), 6));
        print_stderr(&format!(
            "Missing: {missing}. Attach the logs of these agents, and the output of `agent \
             report` on those nodes."
        ));
    }
    Ok(missing.is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_node_writes_outside_its_directory() {
        assert_eq!(
            ["n-1.example", "..", "a/../b", ""].map(path_segment),
            ["n-1.example", "_..", "a_.._b", "_"]
        );
    }
}
