//! The readers of bytes from outside, as the fuzz targets call them.

use serde_json::Value;

use super::capture::{Capture, Packets, pcapng};
use super::kernel::{nftables, routing};
use super::report::pseudonyms::Pseudonyms;
use super::test::judge::{Node, Test};
use super::test::{Arrivals, Sent, Station, dns, probes};
use super::trace::{Flow, watch};
use super::{Asker, Request};

/// Another node's step, written again; `None` if it is refused. The pod network is 10.0.0.0/8.
pub fn step(json: &[u8]) -> Option<Vec<u8>> {
    let request = serde_json::from_slice(json).ok()?;
    if let Request::TestSend(plan) = &request {
        plan.check(|ip| matches!(ip, std::net::IpAddr::V4(ip) if ip.octets()[0] == 10)).ok()?;
        let _ = dns::query(&plan.name);
    }
    serde_json::to_vec(&request).ok()
}

/// The lines of `agent test`, from a list of each node's three answers.
pub fn judge(json: &[u8]) -> Option<Vec<String>> {
    let answers: Vec<(Station, Sent, Arrivals)> = serde_json::from_slice(json).ok()?;
    let mut test = Test::default();
    for (number, (station, sent, arrivals)) in answers.into_iter().enumerate() {
        let (name, overlay) = (format!("n{number}"), Vec::new());
        test.nodes.push(Node { name, overlay, station: Ok(station), sent, arrivals });
    }
    test.make_plan();
    Some(test.judge().into_iter().map(|check| check.message).collect())
}

/// A probe of `agent test`, written again. The same bytes are read as an answer of DNS.
pub fn probe(bytes: &[u8]) -> Option<Vec<u8>> {
    let _ = dns::read(bytes, [0; 2], 0);
    probes::Probe::decode(bytes).map(|probe| probe.encode(0))
}

/// What another node gets of a message of a capture's log group, as JSON.
pub fn captured(message: &[u8]) -> Option<Vec<u8>> {
    let mut capture = Capture::new(Asker::Node(weft_proto::id::NodeId::default()));
    capture.add(message, 0)?;
    serde_json::to_vec(&capture.waiting).ok()
}

/// The blocks of a file, from such an answer.
pub fn blocks(json: &[u8]) -> Vec<Vec<u8>> {
    let Packets { packets, .. } = serde_json::from_slice(json).unwrap_or_default();
    packets.iter().filter_map(pcapng::packet).collect()
}

/// The text of a node's report without names, with what was learned from it if it is JSON.
pub fn without_names(text: &str) -> String {
    let mut pseudonyms = Pseudonyms::new(&[]);
    pseudonyms.learn(&serde_json::from_str(text).unwrap_or(Value::Null));
    pseudonyms.text(text)
}

/// Whether a packet passes each step, by these messages of nftables. The table `tap` has marked it.
pub fn trace<'a>(messages: impl Iterator<Item = &'a [u8]>) -> Vec<bool> {
    let device = |index: Option<&[u8]>| index.map(|_| "eth0".to_owned());
    let events: Vec<_> = messages.filter_map(|message| watch::decode(message, device)).collect();
    let [from, to] = [1, 2].map(|last| [10, 32, 0, last].into());
    let steps = watch::steps(&events, "tap", Flow { from, to, protocol: 6, port: 80 });
    steps.iter().map(|step| step.passes).collect()
}

/// The lines that a report would have of a message of the kernel, whichever list it is of.
pub fn kernel_lines(message: &[u8]) -> Vec<String> {
    let link = routing::link(message).map(|(_, link)| link.to_string());
    let routing = routing::LISTS.map(|(.., reader)| reader(&Default::default(), message));
    let rule = nftables::of_table(message).and_then(|(table, body)| nftables::rule(&table, body));
    routing.into_iter().chain([link, rule, nftables::base_chain(message)]).flatten().collect()
}
