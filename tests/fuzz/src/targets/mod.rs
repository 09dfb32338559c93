//! The table of fuzz targets. `tests/fuzz/run.sh` reads the target names from this file.

mod api;
mod backend;
mod cni;
mod config;
mod consensus;
mod diagnose;
mod dns;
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

const fn with_max_len(target: Target, longest: usize) -> Target {
    Target { longest, ..target }
}

pub(crate) const ALL: &[Target] = &[
    target("frame", wire::frame, wire::golden),
    target("wire", wire::message, wire::golden),
    target("probe", wire::probe, wire::probes),
    target("swim_packet", mesh::swim_packet, mesh::swim_conversation),
    target("swim_machine", mesh::swim_machine, mesh::swim_conversation),
    target("records", mesh::records, wire::gossip),
    target("greeting", mesh::hello, wire::hellos),
    target("ledger_snapshot", ledger::snapshot, ledger::snapshots),
    target("ledger_delta", ledger::delta, ledger::deltas),
    target("raft_message", consensus::message, consensus::samples),
    target("raft_row", consensus::row, consensus::samples),
    target("journal", files::journal, files::journals),
    target("state_files", files::state, files::states),
    with_max_len(target("http_server", api::server, api::requests), 2048),
    with_max_len(target("http_page", api::server, api::ui_requests), 2048),
    target("http_client", api::client, api::responses),
    target("cni_conf", cni::conf, cni::confs),
    target("cni_env", cni::env, cni::envs),
    target("netavark", weft_cni_shim::fuzz_netavark, cni::netavark_calls),
    target("alias", cni::alias, cni::aliases),
    target("config", config::config, config::configs),
    target("netlink", netlink::netlink, netlink::links),
    target("shim_view", cni::view, netlink::links),
    target("nftables", netlink::nftables, cni::zeros),
    target("legacy_table", netlink::legacy_table, cni::zeros),
    target("nflog", policy::logged_packet, cni::nflog_messages),
    target("conntrack", policy::connection, cni::conntrack_entries),
    target("policy_sets", policy::sets, cni::zeros),
    with_max_len(target("policy_objects", policy::objects, config::objects), 8192),
    target("view_question", flows::query, flows::queries),
    target("view_answer", flows::response, flows::responses),
    target("flow_entries", flows::entries, flows::tables),
    target("diagnose_step", diagnose::step, diagnose::steps),
    target("diagnose_answer", diagnose::response, diagnose::responses),
    target("test_probe", diagnose::probe, diagnose::probes),
    target("captured_packet", diagnose::captured, diagnose::nflog_messages),
    target("nft_trace", diagnose::trace, diagnose::traces),
    target("kernel_lists", diagnose::dump_message, diagnose::dump_messages),
    target("bgp", weft_bgp::fuzz::bgp_stream, weft_bgp::fuzz::bgp_seeds),
    target("bfd", weft_bgp::fuzz::bfd_packets, weft_bgp::fuzz::bfd_seeds),
    target("dns", dns::response, dns::responses),
    target("resolver", weft_resolver::fuzz::query, weft_resolver::fuzz::query_seeds),
    target("docker_plugin", weft_driver::fuzz::request, weft_driver::fuzz::request_seeds),
    target("igmp_mld", weft_multicast::fuzz::report, weft_multicast::fuzz::report_seeds),
    target("election", weft_layer2::fuzz::election_frames, weft_layer2::fuzz::election_seeds),
    target("services", weft_services::fuzz::objects, weft_services::fuzz::object_seeds),
];
