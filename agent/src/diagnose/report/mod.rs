//! `agent report --all`, on each node: its part of the archive.

pub(crate) mod pseudonyms;
mod recent_log;

use std::collections::BTreeMap;

use weft_netlink::sysctl;

use super::kernel::nftables;
use super::kernel::routing::Routing;
use crate::api::Token;
use crate::api::backend::Backend;
use crate::daemon::App;
pub(crate) use recent_log::LogWriter;

/// Longest list of the kernel, in bytes. With all nine that long, and the status of 5,000 nodes, the
/// answer still fits into its frame.
const LIST: usize = 256 << 10;
/// Shorter keys are words that occur by chance, and the gaps would give them away.
const SECRET: usize = 8;

/// Below `/proc`.
const COUNTERS: [&str; 5] =
    ["version", "net/snmp", "net/snmp6", "net/stat/nf_conntrack", "net/softnet_stat"];
/// Below `/proc/sys/net`.
const PARAMETERS: [&str; 11] = [
    "ipv4/ip_forward",
    "ipv4/conf/all/rp_filter",
    "ipv4/conf/default/rp_filter",
    "ipv4/conf/default/forwarding",
    "ipv4/conf/weft-vx/rp_filter",
    "ipv4/conf/weft-vx/forwarding",
    "ipv6/conf/all/forwarding",
    "ipv6/conf/all/disable_ipv6",
    "bridge/bridge-nf-call-iptables",
    "netfilter/nf_conntrack_count",
    "netfilter/nf_conntrack_max",
];

/// Texts by the name of their file.
pub(crate) type Files = BTreeMap<String, String>;

/// Without `names`, what the kernel holds has none. The other files have them: [`pseudonyms`] needs
/// those of all nodes to replace them alike.
pub(super) async fn gather(app: &App, names: bool) -> Result<Files, String> {
    let run_dir = app.config.run_dir.clone();
    let (mut files, token) =
        super::read_kernel(app, move || (kernel(names), Token::load(&run_dir))).await?;
    let config = app.config.report(None);
    for (name, json) in [
        ("status.json", serde_json::to_vec(&app.status())),
        ("readiness.json", serde_json::to_vec(&app.readiness())),
        ("leases.json", serde_json::to_vec(&app.leases())),
        ("config.json", serde_json::to_vec(&config)),
    ] {
        let json = json.map_err(|error| error.to_string())?;
        files.insert(name.to_owned(), String::from_utf8_lossy(&json).into_owned());
    }
    files.insert("agent.log".to_owned(), recent_log::read());
    files.values_mut().for_each(|text| *text = without_fingerprints(text));

    // None of these is meant to have a secret. This holds if one gets there by mistake.
    let token = token.ok().map(|token| token.reveal().to_owned());
    let secrets = app.config.password.iter().cloned().chain(app.mesh.key()).chain(token);
    for secret in secrets.filter(|secret| secret.len() >= SECRET) {
        files.values_mut().for_each(|text| *text = text.replace(&secret, "(secret)"));
    }
    Ok(files)
}

/// Log and conditions name keys by their fingerprints, against which guesses could be tried. These
/// are eight hexadecimal digits, a few words after that word.
fn without_fingerprints(text: &str) -> String {
    let (mut out, mut near) = (String::with_capacity(text.len()), 0_u8);
    for word in text.split_inclusive(' ') {
        let digits = word.bytes().take_while(u8::is_ascii_hexdigit).count();
        if near > 0 && digits == 8 {
            out.extend(["(secret)", &word[digits..]]);
        } else {
            out.push_str(word);
        }
        near = if word.contains("fingerprint") { 6 } else { near.saturating_sub(1) };
    }
    out
}

fn kernel(names: bool) -> Files {
    let routing = Routing::open().map(|mut routing| routing.lists(LIST, names));
    let mut lists = Vec::new();
    for (name, read) in [("links", routing), ("nftables-weft", nftables::lists(LIST, names))] {
        lists.extend(read.unwrap_or_else(|why| vec![(name, format!("# not read: {why}\n"))]));
    }
    let parameters = sysctl::read(PARAMETERS.map(|name| format!("net/{name}")));
    let parameters = parameters.iter().map(|(name, value)| format!("{name} = {value}\n"));
    lists.push(("parameters", parameters.collect()));
    let counters = COUNTERS.iter().map(|name| {
        let text = std::fs::read_to_string(format!("/proc/{name}"));
        format!("# /proc/{name}\n{}\n", text.unwrap_or_else(|error| error.to_string()))
    });
    lists.push(("counters", counters.collect()));
    let mut files = Files::new();
    files.extend(lists.into_iter().map(|(name, text)| (format!("kernel/{name}.txt"), text)));
    files
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fingerprints_go_and_ids_of_nodes_stay() {
        let text = "node 4fe76d7d: the fingerprint of this node's is de561e1b\"}";
        let left = "node 4fe76d7d: the fingerprint of this node's is (secret)\"}";
        assert_eq!(without_fingerprints(text), left);
    }
}
