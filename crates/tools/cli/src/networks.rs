//! `agent network`: manages named networks and this node's access to them, and lists their containers' names.

use std::collections::BTreeSet;
use std::process::ExitCode;

use anyhow::{Context, ensure};
use serde_json::json;
use weft_commands::NetworkCmd;
use weft_host::text::{join_first, sanitize};
use weft_proto::api::dns::NameRecord;
use weft_proto::api::named_networks::{HOST_USER, host_lease_id};
use weft_proto::api::routes::Route;
use weft_proto::api::{JoinNetwork, LeaseInfo, NetworkInfo};
use weft_proto::cidr::parse_cidr;
use weft_proto::ledger::{Isolation, format_ranges};
use weft_status::format_columns;

use crate::client::{Client, url_encode};
use crate::out::Output;
use crate::remote::print_result;

/// The user that `agent network create` registers.
const USER: &str = "admin";
const MAX_LISTED_NODES: usize = 5;

pub(crate) fn run(client: &Client, command: NetworkCmd) -> anyhow::Result<ExitCode> {
    match command {
        NetworkCmd::Ls { output } => {
            let networks = fetch_networks(client)?;
            print_result(format_table(&networks), &json!(networks), output.output)
        }
        NetworkCmd::Names { network, output } => {
            list_names(client, network.as_deref(), output.output)
        }
        NetworkCmd::Create { name, subnet, internal, output } => {
            create(client, &name, &subnet, internal, output.output)
        }
        NetworkCmd::Expose { name, output } => expose(client, &name, output.output),
        NetworkCmd::Hide { name, output } => hide(client, &name, output.output),
        NetworkCmd::Rm { name, output } => remove(client, &name, output.output),
    }
}

fn fetch_networks(client: &Client) -> anyhow::Result<Vec<NetworkInfo>> {
    Ok(client.get_json(Route::ListNetworks)?)
}

fn list_names(client: &Client, network: Option<&str>, output: Output) -> anyhow::Result<ExitCode> {
    let mut records: Vec<NameRecord> = client.get_json(Route::ListNames)?;
    if let Some(name) = network {
        fetch_network(client, name)?;
        records.retain(|record| record.network == name);
    }
    let mut rows = vec![["NETWORK", "ADDRESS", "NODE", "NAMES"].map(str::to_owned)];
    for NameRecord { address, network, node, names } in &records {
        rows.push([
            sanitize(network),
            address.to_string(),
            sanitize(node),
            sanitize(&names.join(", ")),
        ]);
    }
    let text = if records.is_empty() {
        "no names; a node knows only those in the networks that it uses".to_owned()
    } else {
        format_columns(&rows).trim_end().to_owned()
    };
    print_result(text, &json!(records), output)
}

fn create(
    client: &Client,
    name: &str,
    subnets: &[String],
    is_internal: bool,
    output: Output,
) -> anyhow::Result<ExitCode> {
    let parse = |text: &String| {
        parse_cidr(text)
            .ok()
            .with_context(|| format!("`{text}` is not a CIDR, such as 10.47.0.0/24"))
    };
    let request = JoinNetwork {
        subnets: subnets.iter().map(parse).collect::<anyhow::Result<_>>()?,
        isolation: if is_internal { Isolation::Internal } else { Isolation::Isolated },
        choose_subnet: false,
    };
    let call = Route::JoinNetwork.with(&[&url_encode(name), USER]);
    let response = client.call(call, &serde_json::to_string(&request)?)?;
    let network: NetworkInfo = serde_json::from_str(&response)?;
    let text = format!("this node uses the network {name} ({})", format_ranges(&network.subnets));
    print_result(text, &json!(network), output)
}

fn fetch_network(client: &Client, name: &str) -> anyhow::Result<NetworkInfo> {
    Ok(client.get_json(Route::GetNetwork.with(&[&url_encode(name)]))?)
}

fn expose(client: &Client, name: &str, output: Output) -> anyhow::Result<ExitCode> {
    let NetworkInfo { subnets, isolation, .. } = fetch_network(client, name)?;
    ensure!(
        isolation != Isolation::None,
        "every node already reaches the fixed addresses in {name}"
    );
    let request = serde_json::to_string(&JoinNetwork { subnets, isolation, choose_subnet: false })?;
    client.call(Route::JoinNetwork.with(&[&url_encode(name), HOST_USER]), &request)?;
    let leases: Vec<LeaseInfo> = client.get_json(Route::ListAttachments)?;
    let lease = leases.into_iter().find(|lease| lease.key.container_id == host_lease_id(name));
    let addresses =
        lease.context("the agent has leased no address: restart it, and try again")?.addresses;
    let listed = Vec::from_iter(addresses.iter().map(ToString::to_string)).join(" and ");
    let text = format!("this node has the address {listed} in the network {name}");
    print_result(text, &json!({ "name": name, "addresses": addresses }), output)
}

fn hide(client: &Client, name: &str, output: Output) -> anyhow::Result<ExitCode> {
    fetch_network(client, name)?;
    client.call(Route::LeaveNetwork.with(&[&url_encode(name), HOST_USER]), "")?;
    let text = format!("this node has no address in the network {name}");
    print_result(text, &json!({ "name": name, "addresses": [] }), output)
}

fn remove(client: &Client, name: &str, output: Output) -> anyhow::Result<ExitCode> {
    fetch_network(client, name)?;
    client.call(Route::RemoveNetwork.with(&[&url_encode(name)]), "")?;
    let remaining = fetch_networks(client)?.into_iter().find(|network| network.name == name);
    let text = match &remaining {
        None => format!("the network {name} is deleted"),
        Some(network) if network.users.is_empty() => format!(
            "no node uses the network {name}, but it stays because a node that was removed may \
             still run containers in it; repeat this command on that node if it has rejoined, or \
             else when its QUARANTINE has passed"
        ),
        Some(network) => format!(
            "this node no longer uses the network {name}; it is still used on {}",
            format_nodes(network)
        ),
    };
    print_result(text, &json!({ "name": name, "deleted": remaining.is_none() }), output)
}

fn format_nodes(network: &NetworkInfo) -> String {
    let nodes: BTreeSet<String> = network.users.iter().map(|user| sanitize(&user.node)).collect();
    if nodes.is_empty() { "-".to_owned() } else { join_first(nodes.iter(), MAX_LISTED_NODES) }
}

fn format_table(networks: &[NetworkInfo]) -> String {
    if networks.is_empty() {
        return "there are no named networks".to_owned();
    }
    let mut rows = vec![["NAME", "SUBNETS", "TYPE", "NODES"].map(str::to_owned)];
    for network in networks {
        let kind = match network.isolation {
            Isolation::None => "fixed addresses",
            Isolation::Isolated => "isolated",
            Isolation::Internal => "internal",
        };
        let subnets = format_ranges(&network.subnets);
        rows.push([sanitize(&network.name), subnets, kind.to_owned(), format_nodes(network)]);
    }
    format_columns(&rows).trim_end().to_owned()
}
