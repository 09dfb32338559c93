//! The rules for `FAST_PATH=first-packet`. They select the packets from which the eBPF programs learn
//! paths, and queue the packets that wait for a conntrack entry.

use weft_bpf::connections::Signal;
use weft_nftables::expr::Rule;
use weft_nftables::expr::queue::QueueExpression;
use weft_nftables::layout::Stage;
use weft_nftables::layout::signals::{HANDOVER_QUEUE, LEARN_PRIORITY};
use weft_proto::names::BRIDGE;

use super::spec::AddRule;

/// The tc priority of a packet that opens a connection whose path the fast path may learn.
pub const FIRST_REQUEST_PRIORITY: u32 = tc_priority(Signal::FirstRequest);

pub(super) const STAGES: [Stage; 2] = [Stage::Handover, Stage::FirstPackets];

pub(crate) const fn tc_priority(signal: Signal) -> u32 {
    LEARN_PRIORITY + signal as u32
}

pub(super) fn add_rules(queue: QueueExpression, add: &mut AddRule<'_>) {
    // Otherwise `agent flows` would show the agent's requests to the export program.
    add("local", Rule::default().has_priority(tc_priority(Signal::Export)).notrack());
    let waiting = Rule::default().has_priority(tc_priority(Signal::Handover));
    add("handover", waiting.set_priority(0).queue(queue, HANDOVER_QUEUE));
    // Policy may keep an open flow without replies although it denies new ones.
    add("first-packets", select(Rule::default().first_request(), Signal::FirstRequest));
    add("first-packets", select(Rule::default().first_reply(), Signal::FirstReply));
    let translated = between_pods(Rule::default().ct_new().was_snat());
    add("first-packets", translated.set_priority(tc_priority(Signal::SourceNat)));
}

/// Extends `rule` to match packets between pods whose tc priority is free for a signal.
fn between_pods(rule: Rule) -> Rule {
    rule.iif_prefix(BRIDGE).oif_prefix(BRIDGE).default_priority()
}

/// Extends `rule` to select packets between pods whose conntrack entry the agent could recreate.
fn select(rule: Rule, signal: Signal) -> Rule {
    between_pods(rule)
        .plain_or_dnat_connection()
        .unmarked_connection()
        .in_default_zone()
        .set_priority(tc_priority(signal))
}
