//! Effective configuration: environment and flags in, one value out, each
//! setting with the place it came from. Nothing is bound or opened here.

mod env;
mod error;
pub mod fingerprint;
pub mod keys;
mod log;
mod misspelled;
mod reader;
pub mod saved;
mod shown;
mod uplink;
mod value;
mod vars;
mod words;

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

use ipnet::IpNet;
use serde::Serialize;
use tracing_subscriber::filter::Targets;

pub use env::{Env, MapEnv, ProcessEnv};
pub use error::{ConfigError, ConfigErrors};
pub use fingerprint::fingerprint;
pub use keys::{accepted, has_comment_key, key_file, keys, member_only_key, remarks, text};
pub use misspelled::Misspelled;
pub use uplink::UplinkSelector;
pub use value::{Callers, Init, LogFormat, duration, is_target, range};
pub use vars::{VARS, Var, var};

use reader::Reader;
use weft_proto::settings::{EncryptionMode, Takeover, UnknownPods};

/// Flags by variable name (`IPALLOC_RANGE` -> value); they win over the environment.
pub type Flags = BTreeMap<&'static str, String>;

/// Where an effective value came from.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Source {
    /// Not given.
    Default,
    /// The variable of this name.
    Env(String),
    /// The flag of this name.
    Flag(String),
    /// The agent found the value at startup, in this place.
    #[serde(rename = "from")]
    Discovered(String),
}

impl std::fmt::Display for Source {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Default => f.write_str("default"),
            Self::Env(name) => write!(f, "env {name}"),
            Self::Flag(name) => write!(f, "flag {name}"),
            Self::Discovered(place) => write!(f, "from {place}"),
        }
    }
}

/// One effective value, as `agent config` shows it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Effective {
    /// The variable.
    pub name: &'static str,
    /// Its value; secrets hidden.
    pub value: String,
    /// Where from.
    pub source: Source,
    /// Set if the value is taken but nothing depends on it: why.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub without_effect: Option<&'static str>,
    /// A short name of the cluster key that signs.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub fingerprint: Option<String>,
}

/// What the page shows at `STATUS_ADDR`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum StatusUi {
    /// There is no page.
    #[default]
    Off,
    /// Nodes, paths, addresses and conditions.
    Nodes,
    /// Also pods and flows.
    All,
}

/// Everything the agent can be told.
#[derive(Clone)]
pub struct Config {
    /// Pod network, at most one range per family.
    pub ranges: Vec<IpNet>,
    /// How a new cluster is founded.
    pub ipalloc_init: Init,
    /// Overlay MTU; `None`: underlay minus overhead.
    pub mtu: Option<u32>,
    /// `HOST` or `HOST:PORT` of other nodes; without a port, [`Config::mesh_port`].
    pub peers: Vec<String>,
    /// Most connections to peers; 0: no limit.
    pub conn_limit: usize,
    /// Cluster keys: the first signs, all verify. Empty: no key was given.
    pub password: Vec<String>,
    /// File that they are from; others may be put there while the agent runs.
    pub password_file: Option<PathBuf>,
    /// Enforce NetworkPolicy.
    pub expect_npc: bool,
    /// What pods may do whose labels are not known.
    pub policy_unknown: UnknownPods,
    /// Connections that a change of policy forbids end at once.
    pub policy_established_drop: bool,
    /// This node's own overlay address.
    pub expose_ip: Option<IpNet>,
    /// `/metrics` listener.
    pub metrics_addr: Option<SocketAddr>,
    /// Listener of the read-only routes.
    pub status_addr: Option<SocketAddr>,
    /// What the page shows there.
    pub status_ui: StatusUi,
    /// Flows in the metrics.
    pub flow_metrics: usize,
    /// Keep accepts in iptables' FORWARD chain where it drops.
    pub forward_accept: bool,
    /// Established flows between pods skip the host's network stack.
    pub fast_path: bool,
    /// Traffic that leaves the pod CIDR is masqueraded (SNAT to the node's address).
    pub masquerade: bool,
    /// Destinations that see the pod's own address even though `masquerade` is on.
    pub no_masquerade_cidrs: Vec<IpNet>,
    /// Masquerading keeps a pod's port where it is free.
    pub masquerade_keeps_ports: bool,
    /// Local API.
    pub http_addr: SocketAddr,
    /// `http_addr` may be other than loopback.
    pub http_allow_remote: bool,
    /// Who may use Weave's `/ip` routes.
    pub api_callers: Callers,
    /// This node's name.
    pub node_name: String,
    /// This node's underlay address; `None`: found by route.
    pub node_ip: Option<IpAddr>,
    /// Selects the underlay address; the first entry that matches wins. The daemon replaces
    /// `node_ip` with the result at startup.
    pub uplink: Vec<UplinkSelector>,
    /// Identity, ledger.
    pub state_dir: PathBuf,
    /// Leases, token.
    pub run_dir: PathBuf,
    /// UDP port of the mesh.
    pub mesh_port: u16,
    /// UDP port of the overlay.
    pub vxlan_port: u16,
    /// No encapsulation towards on-link nodes.
    pub direct_routing: bool,
    /// Where a tunnel fails, packets go through a third node; and this node relays for others.
    pub detours: bool,
    /// Whether pods' packets between nodes are encrypted.
    pub encryption: EncryptionMode,
    /// UDP port of encrypted packets.
    pub encryption_port: u16,
    /// Where the conflist goes; `None`: not installed.
    pub cni_conf_dir: Option<PathBuf>,
    /// Where the plugin goes; `None`: not installed.
    pub cni_bin_dir: Option<PathBuf>,
    /// Whether the pods of another network are taken over.
    pub takeover: Takeover,
    /// CNI configuration directory that the runtime uses only while the old network is enabled.
    pub old_cni_conf_dir: Option<PathBuf>,
    /// CNI plugin directory that the runtime uses only while the old network is enabled.
    pub old_cni_bin_dir: Option<PathBuf>,
    /// Where runtimes note who has which interface.
    pub cni_cache_dir: PathBuf,
    /// How the API server is found.
    pub kubernetes: Kubernetes,
    /// Form of the log.
    pub log_format: LogFormat,
    /// Filter of the log (`RUST_LOG`, else `LOG_LEVEL`).
    pub log_filter: String,
    /// Rest of an evicted node's blocks.
    pub quarantine: Duration,
    /// Rest of a freed address.
    pub lease_cooldown: Duration,
    /// Every variable with its value and source.
    pub values: Vec<Effective>,
    /// Usable, but worth a line in the log.
    pub warnings: Vec<String>,
    /// Variables that look like misspelled settings. Each has a line in `warnings`, too.
    pub misspelled: Vec<Misspelled>,
}

/// How the API server is found.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Kubernetes {
    /// False: it is not looked for.
    pub wanted: bool,
    /// File with server and credentials.
    pub kubeconfig: Option<PathBuf>,
    /// Its address, whatever the rest says.
    pub server: Option<String>,
    /// Host of its service, in a pod.
    pub service_host: Option<String>,
    /// Port of its service.
    pub service_port: u16,
    /// Namespace of ConfigMap and Secret `weft`.
    pub namespace: String,
}

// By hand: a key must not end up in a log by way of `{:?}`.
impl std::fmt::Debug for Config {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_map().entries(self.values.iter().map(|v| (v.name, &v.value))).finish()
    }
}

impl Config {
    /// Reads everything; answers with all problems at once.
    pub fn parse(env: &dyn Env, flags: &Flags) -> Result<Self, ConfigErrors> {
        let mut reader = Reader::new(env, flags);
        let config = read(&mut reader);
        if reader.errors.is_empty() { Ok(config) } else { Err(ConfigErrors(reader.errors)) }
    }

    /// Where the agent of this machine listens and keeps its token: all that
    /// a command talking to it needs to know.
    pub fn endpoint(env: &dyn Env, flags: &Flags) -> Result<Endpoint, ConfigErrors> {
        let mut r = Reader::new(env, flags);
        let loopback = SocketAddr::from(([127, 0, 0, 1], weft_proto::names::VXLAN_PORT));
        let http_addr = r.get("HTTP_ADDR", loopback, |text| value::http_addr(text, true));
        let run_dir = r.get("RUN_DIR", PathBuf::new(), value::directory);
        if r.errors.is_empty() {
            Ok(Endpoint { http_addr, run_dir })
        } else {
            Err(ConfigErrors(r.errors))
        }
    }

    /// A variable's value as it was understood, or its default.
    pub fn given(&self, name: &str) -> Option<&str> {
        self.values.iter().find(|value| value.name == name).map(|value| value.value.as_str())
    }

    /// Returns true if `IPALLOC_RANGE` was set by a variable or a flag.
    pub fn has_explicit_range(&self) -> bool {
        matches!(self.source_of("IPALLOC_RANGE"), Some(Source::Env(_) | Source::Flag(_)))
    }

    /// Returns where the pod CIDR was discovered, if it was.
    pub fn range_origin(&self) -> Option<&str> {
        match self.source_of("IPALLOC_RANGE")? {
            Source::Discovered(origin) => Some(origin),
            _ => None,
        }
    }

    /// Replaces the default `IPALLOC_RANGE` with the pod CIDRs that were found at `origin`.
    pub fn set_discovered_range(&mut self, ranges: Vec<IpNet>, origin: &str) {
        self.show_discovered("IPALLOC_RANGE", shown::Shown::shown(&ranges, ""), origin);
        self.ranges = ranges;
    }

    fn source_of(&self, name: &str) -> Option<&Source> {
        self.values.iter().find(|value| value.name == name).map(|value| &value.source)
    }

    /// Replaces `NODE_IP` with the address that `UPLINK` has selected.
    pub fn set_uplink_address(&mut self, address: IpAddr) {
        self.node_ip = Some(address);
        self.show_discovered("NODE_IP", address.to_string(), "UPLINK");
    }

    /// Makes `agent config` show a value that the agent found at startup, in `place`.
    pub fn show_discovered(&mut self, name: &str, value: String, place: &str) {
        if let Some(shown) = self.values.iter_mut().find(|shown| shown.name == name) {
            (shown.value, shown.source) = (value, Source::Discovered(place.to_owned()));
        }
    }

    /// [`Self::log_filter`], read.
    pub fn log_targets(&self) -> Targets {
        log::targets(&self.log_filter).unwrap_or_default()
    }

    /// What `GET /v1/config` and `agent config -o json` show: no secret in it. `fingerprint` is that
    /// of the key in use, which may come from elsewhere, and may have changed since the start.
    pub fn report(&self, fingerprint: Option<String>) -> serde_json::Value {
        let mut values = self.values.clone();
        let holder = if self.password_file.is_some() { "PASSWORD_FILE" } else { "PASSWORD" };
        if let Some(value) = values.iter_mut().find(|value| value.name == holder) {
            value.fingerprint = fingerprint;
        }
        serde_json::json!({ "values": values, "warnings": self.warnings })
    }
}

/// See [`Config::endpoint`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Endpoint {
    /// Local API.
    pub http_addr: SocketAddr,
    /// Directory of the token.
    pub run_dir: PathBuf,
}

/// What `TAKEOVER` can say.
pub const TAKEOVER: [(&str, Takeover); 5] = [
    ("off", Takeover::Off),
    ("wait", Takeover::Wait),
    ("on", Takeover::On),
    ("undo", Takeover::Undo),
    ("finish", Takeover::Finish),
];
const SWITCH: [(&str, bool); 2] = [("0", false), ("1", true)];
const AUTO: [(&str, bool); 2] = [("off", false), ("auto", true)];

fn read(r: &mut Reader<'_>) -> Config {
    let loopback = SocketAddr::from(([127, 0, 0, 1], weft_proto::names::VXLAN_PORT));
    let optional_dir =
        |text: &str| if text.is_empty() { Ok(None) } else { value::directory(text).map(Some) };

    let ranges = r.get("IPALLOC_RANGE", Vec::new(), value::ranges);
    for net in ranges.iter().filter(|net| !value::is_private(net)) {
        r.warnings.push(format!(
            "IPALLOC_RANGE={net} is not for private use: pods cannot reach Internet hosts in it"
        ));
    }
    let (password, password_file) = passwords(r);
    if !r.word("NO_MASQ_LOCAL", SWITCH) {
        r.warnings.push(
            "NO_MASQ_LOCAL=0 has no effect: weft never hides a client's address from a pod"
                .to_owned(),
        );
    }
    let http_allow_remote = r.word("HTTP_ALLOW_REMOTE", SWITCH);
    let http_addr = r.get("HTTP_ADDR", loopback, |text| value::http_addr(text, http_allow_remote));
    if !http_addr.ip().is_loopback() {
        r.warnings.push(format!("HTTP_ADDR={http_addr} can be reached from other machines"));
    }
    let probes = ("that of probes", weft_proto::names::PROBE_PORT);
    let mesh_port =
        r.get("MESH_PORT", weft_proto::names::MESH_PORT, |text| value::free_port(text, &[probes]));
    let mesh = ("MESH_PORT", mesh_port);
    let vxlan_port = r.get("VXLAN_PORT", weft_proto::names::VXLAN_PORT, |text| {
        value::free_port(text, &[probes, mesh])
    });
    let direct_routing = r.word("DIRECT_ROUTING", SWITCH);
    // A detour is made of tunnels, and reverse path filters drop what comes by one from a node
    // that is reached without.
    let detours = r.word("DETOURS", SWITCH) && !direct_routing;
    let encryption =
        r.get("ENCRYPTION", EncryptionMode::Off, |text| value::encryption(text, direct_routing));
    // Who brings this name along may rely on what it did there.
    let of_weave = Source::Env("WEAVE_PASSWORD".to_owned());
    if encryption == EncryptionMode::Off && r.values.iter().any(|v| v.source == of_weave) {
        r.warnings.push(
            "WEAVE_PASSWORD does not encrypt pods' packets, as it did with Weave Net: it protects \
             the agents' own messages only. ENCRYPTION does: set it to `prefer` on every node, then \
             to `require`"
                .to_owned(),
        );
    }
    let level = r.get("LOG_LEVEL", String::new(), log::level);

    // What they say does not matter, so no value of theirs may stop a start.
    for var in VARS.iter().filter(|v| v.without_effect.is_some()) {
        r.get(var.name, (), |_| Ok(()));
    }
    for given in r.values.iter().filter(|v| v.source != Source::Default) {
        if let Some(why) = given.without_effect {
            r.warnings.push(format!("{} has no effect: {why}", given.name));
        }
    }
    let peers = r.get("KUBE_PEERS", Vec::new(), value::peers);
    let hidden = peers.iter().filter_map(|peer| value::hidden_port(peer, mesh_port));
    r.warnings.extend(hidden.map(|why| format!("KUBE_PEERS: {why}")));
    let misspelled = misspelled::find(r.env);
    r.warnings.extend(misspelled.iter().map(ToString::to_string));

    Config {
        misspelled,
        ipalloc_init: r.get("IPALLOC_INIT", Init::Consensus(None), value::init),
        mtu: r.get("MTU", None, value::mtu),
        peers,
        conn_limit: r.get("CONN_LIMIT", 0, |text| {
            value::bounded(text, 0, 100_000)
                .and_then(|n| usize::try_from(n).map_err(|_| String::new()))
        }),
        password,
        password_file,
        expect_npc: r.word("EXPECT_NPC", SWITCH),
        policy_unknown: r
            .word("POLICY_UNKNOWN", [("deny", UnknownPods::Deny), ("allow", UnknownPods::Allow)]),
        policy_established_drop: r.word("POLICY_ESTABLISHED", [("drop", true), ("keep", false)]),
        expose_ip: r.get("EXPOSE_IP", None, |text| value::expose(text, &ranges)),
        ranges,
        metrics_addr: r.get("METRICS_ADDR", None, value::listen),
        status_addr: r.get("STATUS_ADDR", None, value::listen),
        status_ui: r.word(
            "STATUS_UI",
            [("off", StatusUi::Off), ("nodes", StatusUi::Nodes), ("all", StatusUi::All)],
        ),
        flow_metrics: r.get("FLOW_METRICS", 0, |text| {
            value::bounded(text, 0, 1000)
                .and_then(|n| usize::try_from(n).map_err(|_| String::new()))
        }),
        forward_accept: r.word("FORWARD_ACCEPT", AUTO),
        fast_path: r.word("FAST_PATH", AUTO),
        masquerade: r.word("MASQUERADE", [("on", true), ("off", false)]),
        no_masquerade_cidrs: r.get("NO_MASQUERADE_CIDRS", Vec::new(), value::destination_cidrs),
        masquerade_keeps_ports: r.word("MASQUERADE_PORTS", [("random", false), ("keep", true)]),
        http_addr,
        http_allow_remote,
        api_callers: r.word("API_CALLERS", [("token", Callers::Token), ("any", Callers::Any)]),
        node_name: node_name(r),
        node_ip: r.get("NODE_IP", None, value::node_ip),
        uplink: r.get("UPLINK", Vec::new(), uplink::parse_selectors),
        state_dir: r.get("STATE_DIR", PathBuf::new(), value::directory),
        run_dir: r.get("RUN_DIR", PathBuf::new(), value::directory),
        mesh_port,
        vxlan_port,
        direct_routing,
        detours,
        encryption,
        encryption_port: r.get("ENCRYPTION_PORT", weft_proto::names::ENCRYPTION_PORT, |text| {
            match encryption {
                // Nobody uses it.
                EncryptionMode::Off => value::port(text),
                _ => value::free_port(text, &[probes, mesh, ("VXLAN_PORT", vxlan_port)]),
            }
        }),
        cni_conf_dir: r.get("CNI_CONF_DIR", None, optional_dir),
        cni_bin_dir: r.get("CNI_BIN_DIR", None, optional_dir),
        takeover: r.word("TAKEOVER", TAKEOVER),
        old_cni_conf_dir: r.get("OLD_CNI_CONF_DIR", None, optional_dir),
        old_cni_bin_dir: r.get("OLD_CNI_BIN_DIR", None, optional_dir),
        cni_cache_dir: r.get("CNI_CACHE_DIR", PathBuf::new(), value::directory),
        kubernetes: Kubernetes {
            wanted: r.word("KUBERNETES", AUTO),
            kubeconfig: r.get("KUBECONFIG", None, optional_dir),
            server: r.get("KUBE_APISERVER", None, |text| value::api_server(text).map(Some)),
            service_host: r
                .get("KUBERNETES_SERVICE_HOST", None, |text| value::host(text).map(Some)),
            service_port: r.get("KUBERNETES_SERVICE_PORT", 443, value::port),
            namespace: r.get("POD_NAMESPACE", String::new(), value::namespace),
        },
        log_format: r.word("LOG_FORMAT", [("text", LogFormat::Text), ("json", LogFormat::Json)]),
        log_filter: r
            .get("RUST_LOG", None, |text| log::filter(text).map(Some))
            .unwrap_or_else(|| log::quiet(&level)),
        quarantine: r.get("QUARANTINE", Duration::ZERO, duration),
        lease_cooldown: r.get("LEASE_COOLDOWN", Duration::ZERO, duration),
        // After all that adds to them.
        values: r.in_order(),
        warnings: std::mem::take(&mut r.warnings),
    }
}

/// The cluster keys, and the file that they are from.
fn passwords(r: &mut Reader<'_>) -> (Vec<String>, Option<PathBuf>) {
    let direct = r.get("PASSWORD", Vec::new(), keys);
    let env = r.env;
    let from_file = r.get("PASSWORD_FILE", None, |path| {
        let path = value::directory(path)?;
        Ok(Some((key_file(env, &path)?, path)))
    });
    if !direct.is_empty() && from_file.is_some() {
        r.warnings.push("PASSWORD_FILE is not used: PASSWORD is set too".to_owned());
    }
    let (keys, file) = match from_file.filter(|_| direct.is_empty()) {
        Some((keys, file)) => (keys, Some(file)),
        None => (direct, None),
    };
    let holder = if file.is_some() { "PASSWORD_FILE" } else { "PASSWORD" };
    r.warnings.extend(remarks(&keys).into_iter().map(|remark| format!("{holder}: {remark}")));
    if let Some(file) = file.as_ref().filter(|file| env.is_public(file)) {
        let file = file.display();
        r.warnings.push(format!(
            "PASSWORD_FILE: other users of this machine can read {file}, and whoever has the cluster \
             key can join: `chmod 600 {file}`"
        ));
    }
    (keys, file)
}

fn node_name(r: &mut Reader<'_>) -> String {
    let given = r.get("NODE_NAME", None, |text| value::node_name(text).map(Some));
    let wrong = r.errors.iter().any(|e| e.variable == "NODE_NAME");
    if let Some(name) = given {
        return name;
    }
    let host = r.env.hostname().unwrap_or_default();
    match value::node_name(&host) {
        Ok(name) => {
            r.show("NODE_NAME", &name);
            name
        }
        Err(_) if wrong => host,
        Err(_) => {
            if let Some(var) = var("NODE_NAME") {
                r.errors.push(ConfigError::new(var, "NODE_NAME", &host, "it is the host name"));
            }
            host
        }
    }
}

#[cfg(test)]
mod tests;
