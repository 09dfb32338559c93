//! `agent report --all`: one archive of all nodes, on standard output.

use std::io::{self, Write};
use std::process::ExitCode;
use std::time::Duration;

use clap::Args;
use flate2::Compression;
use flate2::write::GzEncoder;
use serde_json::Value;
use weft_host::machine::now_ms;
use weft_host::text::{clean, count, first_of};

use super::{binary_output, order, read, verdict};
use crate::cli::client::Client;
use crate::cli::out::complain;
use crate::diagnose::Request;
use crate::diagnose::report::Files;
use crate::diagnose::report::pseudonyms::Pseudonyms;

/// Nodes that are asked at one time: their answers pass through the memory of this node's agent.
const AT_ONCE: usize = 4;
const PATIENCE: Duration = Duration::from_secs(10);

#[derive(Debug, Args)]
#[group(skip)]
#[command(group = clap::ArgGroup::new("archive").args(["nodes", "all"]))]
pub(in crate::cli) struct ReportArgs {
    /// The archive of --all, of only these nodes
    nodes: Vec<String>,
    /// An archive (tar.gz) on standard output: status, log and kernel state of all nodes, without keys
    #[arg(short, long)]
    all: bool,
    /// In the archive, replace the names of nodes, hosts, namespaces, pods and policies
    #[arg(long, requires = "archive")]
    no_names: bool,
}

impl ReportArgs {
    pub(in crate::cli) fn is_archive(&self) -> bool {
        self.all || !self.nodes.is_empty()
    }
}

struct Archive<W: Write> {
    tar: tar::Builder<GzEncoder<W>>,
    pseudonyms: Option<Pseudonyms>,
}

impl<W: Write> Archive<W> {
    /// Adds a node's files, or those of the whole cluster.
    fn add(&mut self, node: Option<&str>, files: Files) -> io::Result<()> {
        let document = |(name, text): (&String, &String)| {
            let json = Some(text).filter(|_| name.ends_with(".json"));
            json.and_then(|text| serde_json::from_str::<Value>(text).ok())
        };
        let documents: Vec<Option<Value>> = files.iter().map(document).collect();
        if let Some(pseudonyms) = &mut self.pseudonyms {
            documents.iter().flatten().for_each(|document| pseudonyms.learn(document));
        }
        let hide = |text: &str| {
            self.pseudonyms.as_ref().map_or_else(|| text.to_owned(), |it| it.text(text))
        };
        let directory =
            node.map(|node| format!("nodes/{}/", segment(&hide(node)))).unwrap_or_default();
        for ((name, text), document) in files.into_iter().zip(documents) {
            let text = match document {
                Some(mut document) => {
                    self.pseudonyms.iter().for_each(|pseudonyms| pseudonyms.json(&mut document));
                    format!("{document:#}\n")
                }
                None if name.starts_with("kernel/") => text,
                None => hide(&text),
            };
            let name: Vec<String> = name.split('/').map(segment).collect();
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

/// What another node says, as one segment of a path.
fn segment(name: &str) -> String {
    let plain = |c: char| if c.is_ascii_alphanumeric() || "-.".contains(c) { c } else { '_' };
    let name: String = name.chars().take(253).map(plain).collect();
    if name.starts_with('.') || name.is_empty() { format!("_{name}") } else { name }
}

/// Exit code 1 if a node is missing from the archive.
pub(in crate::cli) fn report(client: &Client, args: &ReportArgs) -> ExitCode {
    verdict(write(client, args))
}

fn write(client: &Client, args: &ReportArgs) -> anyhow::Result<bool> {
    let out = binary_output("an archive: add `> weft-report.tar.gz`")?;
    let cluster: Value = client.get_json("/v1/cluster")?;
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
    for some in nodes.chunks(AT_ONCE) {
        for reply in order(client, some, &Request::Report { names: !args.no_names }, PATIENCE)? {
            match read(&reply) {
                Ok(files) => archive.add(Some(&reply.node), files)?,
                Err(why) => {
                    reasons.push_str(&format!("{}: {why}\n", reply.node));
                    missing.push(format!("{} ({why})", reply.node));
                }
            }
        }
    }
    // Last, when all names are known.
    let mut files = Files::new();
    files.insert("cluster.json".to_owned(), cluster.to_string());
    files.extend((!missing.is_empty()).then(|| ("missing.txt".to_owned(), reasons)));
    archive.add(None, files)?;
    archive.tar.into_inner()?.finish()?.flush()?;

    let has = if args.no_names { "addresses" } else { "names and addresses" };
    let size = count(nodes.len().saturating_sub(missing.len()), "node");
    complain(&format!(
        "The archive has {size}, with {has} and without keys. Read it before you send it."
    ));
    if !missing.is_empty() {
        let missing = clean(&first_of(missing.iter(), 6));
        complain(&format!(
            "Missing: {missing}. Add the logs of these agents, and `agent report` from there."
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
            ["n-1.example", "..", "a/../b", ""].map(segment),
            ["n-1.example", "_..", "a_.._b", "_"]
        );
    }
}
