//! The netavark plugin, through which podman 5 attaches containers to named networks. It
//! translates `setup` and `teardown` to CNI ADD and DEL.

mod bridges;
mod container;
mod dns;
mod network;
mod resolv_conf;

use std::thread::sleep;
use std::time::{Duration, Instant};

use nix::unistd::geteuid;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use weft_proto::api::{AttachRequest, NetworkInfo, NetworkRequest};
use weft_proto::attachment::AttachmentKey;
use weft_proto::cni::{CniError, CniResult, Command, Conf, Env, code};
use weft_proto::names::ADD_TIMEOUT;

use self::container::Container;
use self::network::{LEASE_PREFIX, Network};
use crate::agent::{Agent, run_dir, too_old_error};
use crate::net::{Socket, default_route_owner};
use crate::netns::Sandbox;
use crate::verbs::add::{self, Membership};
use crate::verbs::{EarlySetup, del};
use crate::{read_input, warn};

/// The version of netavark's plugin API.
const API_VERSION: &str = "1.0.0";
/// The user name with which podman is registered in a named network.
const USER: &str = "podman";
const RETRY_INTERVAL: Duration = Duration::from_millis(250);

/// Reads an environment variable.
type GetVar<'a> = &'a dyn Fn(&str) -> Option<String>;

/// A subcommand of a netavark plugin.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Verb {
    Info,
    Create,
    Setup,
    Teardown,
}

impl Verb {
    /// Parses the first command-line argument.
    pub(crate) fn parse(argument: &str) -> Option<Self> {
        match argument {
            "info" => Some(Self::Info),
            "create" => Some(Self::Create),
            "setup" => Some(Self::Setup),
            "teardown" => Some(Self::Teardown),
            _ => None,
        }
    }
}

/// Executes a subcommand, and returns the text for standard output. `netns` is the path of the
/// container's network namespace, for `setup` and `teardown`.
pub(crate) fn run(verb: Verb, netns: &str, get: GetVar<'_>) -> Result<String, CniError> {
    let reply = match verb {
        Verb::Info => json!({ "version": env!("CARGO_PKG_VERSION"), "api_version": API_VERSION }),
        Verb::Create => create(read_json()?, get)?,
        Verb::Setup => setup(&read_json()?, netns, get)?,
        Verb::Teardown => return teardown(&read_json()?, netns, get).map(|()| String::new()),
    };
    Ok(format!("{reply}\n"))
}

/// Returns the text for standard output after a failure.
pub(crate) fn error_text(error: &CniError) -> String {
    format!("{}\n", json!({ "error": error.to_string() }))
}

fn read_json<T: DeserializeOwned>() -> Result<T, CniError> {
    let mut input = Vec::new();
    read_input(&mut input)?;
    serde_json::from_slice(&input).map_err(|error| {
        CniError::new(code::DECODE, format!("netavark's request is invalid: {error}"))
    })
}

/// Fails under rootless podman. It runs the plugin as root of a user namespace, so only the
/// environment reveals it.
fn require_root(get: GetVar<'_>) -> Result<(), CniError> {
    let is_rootless = get("_CONTAINERS_ROOTLESS_UID").is_some_and(|uid| uid != "0");
    if is_rootless || !geteuid().is_root() {
        let error = CniError::new(code::BAD_ENVIRONMENT, "weft does not support rootless podman");
        return Err(error.details("run podman as root"));
    }
    Ok(())
}

/// Joins or creates the named network, and returns the definition that podman stores.
fn create(network: Network, get: GetVar<'_>) -> Result<Value, CniError> {
    require_root(get)?;
    network.check_supported()?;
    let agent = Agent::new(&network.conf()?, get);
    if network.lacks_ipv6_subnet() {
        network.check_ipv6(agent.network(network.weft_name())?.as_ref())?;
    }
    let joined = join(&network, &agent)?;
    Ok(json!(network.complete(&joined)))
}

fn join(network: &Network, agent: &Agent) -> Result<NetworkInfo, CniError> {
    let (name, definition) = (network.weft_name(), network.definition());
    match agent.join_network(name, USER, &definition) {
        // With subnets, only an unknown route explains this status.
        Err(error) if error.is_not_found() && !definition.subnets.is_empty() => {
            Err(too_old_error(name))
        }
        result => Ok(result?),
    }
}

fn setup(container: &Container, netns: &str, get: GetVar<'_>) -> Result<Value, CniError> {
    require_root(get)?;
    let env = container.env(Command::Add, netns)?;
    let conf = Conf { port_mappings: container.ports()?, ..container.network.conf()? };
    let request = container.request()?;
    let agent = Agent::new(&conf, get);
    // podman does not retry, and at boot it may start containers before the agent is ready.
    let start = Instant::now();
    let outcome = loop {
        match attach(container, &env, &conf, &request, &agent) {
            Err(error) if error.code == code::TRY_AGAIN && start.elapsed() < ADD_TIMEOUT => {
                sleep(RETRY_INTERVAL);
            }
            outcome => break outcome?,
        }
    };
    // Load the fast path for an agent that is not permitted to.
    let _ = weft_bpf::delegation::serve(&run_dir(&conf));
    let search_domains = if container.network.has_dns() {
        dns::enable(&env, &container.network, &outcome, &run_dir(&conf))
    } else {
        Vec::new()
    };
    Ok(container::status(&env, &outcome, &search_domains))
}

fn attach(
    container: &Container,
    env: &Env,
    conf: &Conf,
    request: &NetworkRequest,
    agent: &Agent,
) -> Result<CniResult, CniError> {
    // The node may have left the network since podman stored it, or the network may have been
    // created again with another definition.
    let network = Some(join(&container.network, agent)?);
    let membership = Membership { request: request.clone(), network };
    add::attach(env, conf, Some(&membership), agent, EarlySetup::new(env))
}

fn teardown(container: &Container, netns: &str, get: GetVar<'_>) -> Result<(), CniError> {
    let env = container.env(Command::Del, netns)?;
    let conf = container.network.conf()?;
    let agent = Agent::new(&conf, get);
    del::run(&env, &conf, true, &agent);
    if container.network.has_dns() {
        dns::disable(&env.key, &run_dir(&conf));
    }
    if let Err(error) = move_ports(container, &env, &agent) {
        warn(&format!("cannot move the published ports to another network: {error}"));
    }
    Ok(())
}

/// Gives the container's published ports to its next weft network, because only the first has them.
fn move_ports(container: &Container, env: &Env, agent: &Agent) -> Result<(), CniError> {
    let port_mappings = container.ports()?;
    let sandbox = Sandbox::open(&env.netns).ok().filter(|_| !port_mappings.is_empty());
    let Some(sandbox) = sandbox else { return Ok(()) };
    let Some(ifname) = default_route_owner(&mut sandbox.run(Socket::open)?)? else { return Ok(()) };
    let key = AttachmentKey { ifname, ..env.key.clone() };
    let Some(lease) = agent.attachment(&key)? else { return Ok(()) };
    let name = lease.network.as_deref().and_then(|network| network.strip_prefix(LEASE_PREFIX));
    let Some(name) = name.map(str::to_owned) else { return Ok(()) };
    let (mac, names) = (lease.mac, lease.names);
    agent.attach(AttachRequest {
        key,
        netns: env.netns.clone(),
        args: env.args.clone(),
        port_mappings,
        wait_ms: None,
        network: lease.network,
        named_network: Some(NetworkRequest { name, mac, names, ..NetworkRequest::default() }),
        resolver: None,
    })?;
    Ok(())
}

/// Fuzzes everything that the plugin parses. A network that `create` accepts must still be valid
/// when podman passes it back.
pub fn fuzz_netavark(bytes: &[u8]) {
    resolv_conf::ResolvConf::parse(&String::from_utf8_lossy(bytes));
    if let Ok(container) = serde_json::from_slice::<Container>(bytes) {
        let _ = (container.env(Command::Add, "/run/netns/x"), container.request());
        let ports = container.ports().unwrap_or_default();
        assert!(ports.iter().all(|port| port.host_port != 0 && port.container_port != 0));
    }
    let Ok(network) = serde_json::from_slice::<Network>(bytes) else { return };
    if network.check_supported().is_err() || network.conf().is_err() {
        return;
    }
    let (name, definition) = (network.weft_name().to_owned(), network.definition());
    let (subnets, isolation) = (definition.subnets.clone(), definition.isolation);
    let stored = network.complete(&NetworkInfo { name, subnets, isolation, users: Vec::new() });
    let stored = serde_json::from_value::<Network>(json!(stored));
    assert!(stored.is_ok_and(|stored| stored.conf().is_ok() && stored.definition() == definition));
}
