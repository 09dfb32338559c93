//! The table of targets.

mod api;
mod backend;
mod cni;
mod config;
mod consensus;
mod diagnose;
mod files;
mod flows;
mod ledger;
mod mesh;
mod netlink;
mod policy;
mod wire;

use crate::Target;

const fn target(name: &'static str, run: fn(&[u8]), seeds: fn() -> Vec<Vec<u8>>) -> Target {
    Target { name, run, seeds, longest: 4096 }
}

const fn long(target: Target, longest: usize) -> Target {
    Target { longest, ..target }
}

pub(crate) const ALL: &[Target] = &[
    target("frame", wire::frame, wire::golden),
    target("wire", wire::message, wire::golden),
    target("probe", wire::probe, wire::probes),
    target("swim_packet", mesh::swim_packet, mesh::swim_conversation),
    target("swim_machine", mesh::swim_machine, mesh::swim_conversation),
    target("records", mesh::records, wire::gossip),
    target("greeting", mesh::greeting, wire::hellos),
    target("ledger_snapshot", ledger::snapshot, ledger::snapshots),
    target("ledger_delta", ledger::delta, ledger::deltas),
    target("raft_message", consensus::message, consensus::samples),
    target("raft_row", consensus::row, consensus::samples),
    target("journal", files::journal, files::journals),
    target("state_files", files::state, files::states),
    long(target("http_server", api::server, api::requests), 2048),
    long(target("http_page", api::server, api::page_requests), 2048),
    target("http_client", api::client, api::answers),
    target("cni_conf", cni::conf, cni::confs),
    target("cni_env", cni::env, cni::envs),
    target("alias", cni::alias, cni::aliases),
    target("config", config::config, config::configs),
    target("netlink", netlink::netlink, netlink::links),
    target("shim_view", cni::view, netlink::links),
    target("nftables", netlink::nftables, cni::nothing),
    target("legacy_table", netlink::legacy_table, cni::nothing),
    target("nflog", policy::logged_packet, cni::logged),
    target("conntrack", policy::connection, cni::connections),
    target("policy_sets", policy::sets, cni::nothing),
    long(target("policy_objects", policy::objects, config::objects), 8192),
    target("view_question", flows::question, flows::questions),
    target("view_answer", flows::answer, flows::answers),
    target("flow_entries", flows::entries, flows::tables),
    target("diagnose_step", diagnose::step, diagnose::steps),
    target("diagnose_answer", diagnose::answer, diagnose::answers),
    target("test_probe", diagnose::probe, diagnose::probes),
    target("captured_packet", diagnose::captured, diagnose::logged),
    target("nft_trace", diagnose::trace, diagnose::traces),
    target("kernel_lists", diagnose::listed, diagnose::lists),
];
