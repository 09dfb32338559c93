//! Asks `weft-driver` to run its resolver in a container's network namespace.
//!
//! The container keeps the DNS servers that podman gives it, and the resolver intercepts the
//! queries to them. So without the driver, only weft's names are missing. Each request is also
//! recorded in the run directory, where the driver finds it when it starts.

use std::fs;
use std::net::{IpAddr, Ipv4Addr};
use std::path::{Path, PathBuf};
use std::time::Duration;

use serde_json::json;
use weft_proto::api::dns::{MAX_INTERCEPTED_SERVERS, SEARCH_DOMAIN};
use weft_proto::attachment::AttachmentKey;
use weft_proto::cni::{CniError, CniResult, Env};
use weft_proto::names::{DRIVER_SOCKET, PODMAN_RESOLVERS_DIR, host_ifname};

use super::bridges;
use super::network::Network;
use super::resolv_conf::ResolvConf;
use crate::http::{Request, Target, exchange};
use crate::net::{Socket, add_dns_fallback, link_named};
use crate::netns::Sandbox;
use crate::{private_file, warn};

/// An address at which the resolver always answers. podman does not tell plugins the servers of
/// `podman run --dns`, so users of that flag list this address first.
const RESOLVER_ADDRESS: IpAddr = IpAddr::V4(Ipv4Addr::new(127, 0, 0, 11));
const ENABLE_TIMEOUT: Duration = Duration::from_secs(5);
const DISABLE_TIMEOUT: Duration = Duration::from_secs(1);

/// Makes weft's names resolve in an attached container, and returns its search domains. A failure
/// is only reported, because the container must start anyway.
pub(super) fn enable(
    env: &Env,
    network: &Network,
    outcome: &CniResult,
    run_dir: &Path,
) -> Vec<String> {
    let host = read_host_conf();
    let has_family = |is_v6| outcome.ips.iter().any(|ip| ip.address.addr().is_ipv6() == is_v6);
    let mut servers = host.container_servers(has_family(true));
    let is_routed = !network.internal && servers.iter().any(|server| has_family(server.is_ipv6()));
    if !is_routed && let Err(error) = route_to_resolver(env, &servers) {
        warn(&format!("the container may not resolve the names of other containers: {error}"));
    }
    servers.push(RESOLVER_ADDRESS);
    servers.extend(bridges::dns_servers());
    servers.truncate(MAX_INTERCEPTED_SERVERS);
    let endpoint = json!({"netns": env.netns, "network": network.weft_name(), "servers": servers});
    let (id, endpoint) = (endpoint_id(&env.key), endpoint.to_string());
    // The record comes first, so that a driver that is starting sees either it or the call.
    let record = record_path(run_dir, &id);
    if let Err(error) = private_file::replace(&record, endpoint.as_bytes()) {
        warn(&format!(
            "the container will not resolve the names of other containers after weft-driver's \
             next start: cannot write {}: {error}",
            record.display()
        ));
    }
    if let Err(error) = call_driver("PUT", &id, &endpoint, ENABLE_TIMEOUT) {
        warn(&format!(
            "the container cannot resolve the names of other containers yet: {DRIVER_SOCKET}: \
             {error}; see `systemctl status weft-driver`"
        ));
    }
    // Older versions of podman replace the host's search domains with a network's.
    std::iter::once(SEARCH_DOMAIN.to_owned()).chain(host.search_domains).collect()
}

/// Stops the resolver for an attachment. If this fails, it stops when the namespace is removed.
pub(super) fn disable(key: &AttachmentKey, run_dir: &Path) {
    let id = endpoint_id(key);
    let _ = fs::remove_file(record_path(run_dir, &id));
    let _ = call_driver("DELETE", &id, "", DISABLE_TIMEOUT);
}

/// Returns an ID that is safe in a URL and in a file name.
fn endpoint_id(key: &AttachmentKey) -> String {
    host_ifname(&key.container_id, &key.ifname)
}

fn record_path(run_dir: &Path, id: &str) -> PathBuf {
    run_dir.join(PODMAN_RESOLVERS_DIR).join(format!("{id}.json"))
}

fn read_host_conf() -> ResolvConf {
    let read = |path| fs::read_to_string(path).ok().map(|text| ResolvConf::parse(&text));
    let conf = read("/etc/resolv.conf").unwrap_or_default();
    conf.upstream_file().and_then(read).unwrap_or(conf)
}

fn route_to_resolver(env: &Env, servers: &[IpAddr]) -> Result<(), CniError> {
    let mut pod = Sandbox::open(&env.netns)?.run(Socket::open)?;
    if let Some(link) = link_named(&mut pod, &env.key.ifname)? {
        add_dns_fallback(&mut pod, link.index, servers)?;
    }
    Ok(())
}

fn call_driver(method: &str, id: &str, body: &str, timeout: Duration) -> Result<(), String> {
    let path = format!("/v1/resolver/{id}");
    let request = Request { method, path: &path, headers: &[], body: body.as_bytes() };
    let target = Target { socket: Path::new(DRIVER_SOCKET), address: None };
    let response =
        exchange(target, &request, timeout, timeout).map_err(|error| error.to_string())?;
    match response.status {
        200..=299 => Ok(()),
        status => Err(format!("HTTP {status} {}", String::from_utf8_lossy(&response.body).trim())),
    }
}
