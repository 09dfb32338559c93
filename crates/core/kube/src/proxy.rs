//! Finds out how kube-proxy recognizes pod traffic and where it opens NodePorts, from the
//! configuration that it serves on every node.

use std::net::{Ipv4Addr, Ipv6Addr};
use std::time::{Duration, Instant};

use ipnet::IpNet;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use tokio::net::TcpStream;
use weft_config::NodePortList;
use weft_http::{Request, Response};
use weft_proto::cidr::parse_cidr;
use weft_proto::names::VETH_PREFIX;

/// kube-proxy's default metrics port.
pub const METRICS_PORT: u16 = 10249;
/// kube-proxy's default health port.
pub const HEALTH_PORT: u16 = 10256;
/// The key of kube-proxy's configuration in the `/configz` response.
const CONFIGZ_SECTION: &str = "kubeproxy.config.k8s.io";
/// Timeout of a request. It is short because kube-proxy runs on this machine.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum length of the `/configz` response in bytes, far more than kube-proxy sends. The limit is
/// needed because any process may bind the port while kube-proxy is down.
const MAX_RESPONSE_LEN: usize = 256 << 10;
/// How long kube-proxy must be unresponsive to count as stopped, and so as no longer syncing
/// Services. An update takes it down only for seconds.
const KUBE_PROXY_DOWN_TIMEOUT: Duration = Duration::from_secs(60);
/// How long the last known settings of an unresponsive kube-proxy still apply. After that, it has
/// been removed rather than restarted.
const SETTINGS_TTL: Duration = Duration::from_secs(180);

/// The kube-proxy settings that determine whether pods keep their source address when they connect
/// to Services.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Settings {
    /// The CIDRs in `clusterCIDR`. Empty if kube-proxy treats all traffic as pod traffic, or does
    /// not detect it by CIDR.
    pub cluster_cidrs: Vec<IpNet>,
    /// Settings that make kube-proxy masquerade pod traffic regardless of the pod's address.
    pub masquerade_causes: Vec<MasqueradeCause>,
}

/// A setting that makes kube-proxy SNAT traffic from pods to Services to the node's address.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum MasqueradeCause {
    /// `masqueradeAll`: all Service traffic is masqueraded.
    MasqueradeAll {
        /// The configuration section that contains the setting.
        section: &'static str,
    },
    /// Pods are recognized by the Node's `podCIDR`, which weft does not allocate from.
    NodeCidr,
    /// Pods are recognized by a bridge interface, but each weft pod has its own interface and no
    /// bridge.
    Bridge,
    /// Pods are recognized by this interface name prefix, which weft's interfaces do not have.
    Prefix(String),
}

/// The node's addresses on which NodePorts are open.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodePortSettings {
    /// The CIDRs that contain the addresses. Empty for only the Node's primary addresses.
    pub cidrs: Vec<IpNet>,
    /// Whether 127.0.0.1 counts if one of the CIDRs contains it.
    pub localhost: bool,
    /// Whether the Node's primary addresses count in addition to the CIDRs.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub primary: bool,
}

impl NodePortSettings {
    /// `cidrs_cover_localhost` tells whether 127.0.0.1 can count without the keyword `localhost`.
    pub fn new(list: NodePortList, cidrs_cover_localhost: bool) -> Self {
        let NodePortList { cidrs, has_primary, has_localhost } = list;
        Self { cidrs, localhost: has_localhost || cidrs_cover_localhost, primary: has_primary }
    }
}

/// The most recent settings received from kube-proxy.
#[derive(Debug, Default)]
pub struct LastSettings {
    settings: Settings,
    /// Whether kube-proxy has responded during this run of the agent.
    has_responded: bool,
    /// Times of the first and last failed request since the last response.
    failing: Option<(Instant, Instant)>,
}

impl LastSettings {
    /// Records the result of [`fetch_settings`], and returns the settings that now apply.
    pub fn update(&mut self, fetched: Option<Settings>, now: Instant) -> &Settings {
        if let Some(settings) = fetched {
            *self = Self { settings, has_responded: true, failing: None };
            return &self.settings;
        }
        self.failing = Some((self.failing.map_or(now, |(first, _)| first), now));
        if self.downtime() >= SETTINGS_TTL {
            self.settings = Settings::default();
        }
        &self.settings
    }

    /// Returns true if kube-proxy responded earlier but has stopped responding.
    pub fn has_stopped(&self) -> bool {
        self.has_responded && self.downtime() >= KUBE_PROXY_DOWN_TIMEOUT
    }

    fn downtime(&self) -> Duration {
        self.failing.map_or(Duration::ZERO, |(first, last)| last.saturating_duration_since(first))
    }
}

/// Fetches only [`Settings::cluster_cidrs`].
pub async fn fetch_cluster_cidrs() -> Option<Vec<IpNet>> {
    fetch_settings().await.map(|settings| settings.cluster_cidrs)
}

/// Fetches kube-proxy's settings. Returns `None` if it does not respond.
pub async fn fetch_settings() -> Option<Settings> {
    parse_configz(&fetch(METRICS_PORT, "/configz").await?.body)
}

/// Fetches where kube-proxy opens NodePorts. Returns `None` if it does not respond.
pub async fn fetch_node_port_settings() -> Option<NodePortSettings> {
    let all: Value = serde_json::from_slice(&fetch(METRICS_PORT, "/configz").await?.body).ok()?;
    all.get(CONFIGZ_SECTION).map(parse_node_port_settings)
}

fn parse_node_port_settings(config: &Value) -> NodePortSettings {
    let mode = string_field(config, "mode");
    let listed = field(config, "nodePortAddresses").and_then(Value::as_array);
    let mut items: Vec<&str> = listed.into_iter().flatten().filter_map(Value::as_str).collect();
    if items.is_empty() {
        items.push(if mode == "nftables" { "primary" } else { "all" });
    }
    let mut list = NodePortList::default();
    for item in items {
        // kube-proxy accepts a CIDR with host bits.
        let item = parse_cidr(item).map_or_else(|_| item.to_owned(), |it| it.trunc().to_string());
        if let Err(why) = list.add(&item) {
            tracing::debug!("ignoring an entry of kube-proxy's nodePortAddresses: {why}");
        }
    }
    let localhost = field(config, "iptables").and_then(|it| field(it, "localhostNodePorts"));
    let is_disabled = localhost.and_then(Value::as_bool) == Some(false);
    NodePortSettings::new(list, matches!(mode, "" | "iptables") && !is_disabled)
}

/// Returns whether kube-proxy has completed a sync since it started, or `None` if kube-proxy does
/// not respond on its health port. weft's own response there has the field `proxy`.
pub async fn fetch_has_synced() -> Option<bool> {
    let health: Value = serde_json::from_slice(&fetch(HEALTH_PORT, "/healthz").await?.body).ok()?;
    let last_sync = health["lastUpdated"].as_str().filter(|_| health["proxy"].is_null())?;
    // Go's zero time is in the year 1.
    Some(!last_sync.starts_with("0001-"))
}

async fn fetch(port: u16, path: &str) -> Option<Response> {
    tokio::time::timeout(REQUEST_TIMEOUT, get(port, path)).await.ok()?.ok()
}

async fn get(port: u16, path: &str) -> Result<Response, weft_http::Error> {
    // If the cluster's primary address family is IPv6, kube-proxy listens only on `::1`.
    let stream = match TcpStream::connect((Ipv4Addr::LOCALHOST, port)).await {
        Ok(stream) => stream,
        Err(_) => TcpStream::connect((Ipv6Addr::LOCALHOST, port)).await?,
    };
    Request::new("GET", "localhost", path).max_response_bytes(MAX_RESPONSE_LEN).send(stream).await
}

/// Parses the `/configz` response. On k3s, it also contains the configuration of other components.
fn parse_configz(body: &[u8]) -> Option<Settings> {
    let all: Value = serde_json::from_slice(body).ok()?;
    let config = all.get(CONFIGZ_SECTION)?;
    let local = field(config, "detectLocal");
    let (cluster_cidrs, detection_mismatch) = match string_field(config, "detectLocalMode") {
        "" | "ClusterCIDR" => (parse_cluster_cidrs(config, local), None),
        "NodeCIDR" => (Vec::new(), Some(MasqueradeCause::NodeCidr)),
        "BridgeInterface" => (Vec::new(), Some(MasqueradeCause::Bridge)),
        "InterfaceNamePrefix" => {
            let prefix = local.map_or("", |local| string_field(local, "interfaceNamePrefix"));
            let other = !VETH_PREFIX.starts_with(prefix);
            (Vec::new(), other.then(|| MasqueradeCause::Prefix(prefix.to_owned())))
        }
        // A future mode, whose behavior is unknown.
        _ => (Vec::new(), None),
    };
    let masquerade_causes = masquerade_all(config).into_iter().chain(detection_mismatch).collect();
    Some(Settings { cluster_cidrs, masquerade_causes })
}

/// Parses the cluster CIDRs, which are either one comma-separated string or a list.
fn parse_cluster_cidrs(config: &Value, local: Option<&Value>) -> Vec<IpNet> {
    let list = local.and_then(|local| field(local, "clusterCIDRs")).and_then(Value::as_array);
    let list = list.into_iter().flatten().filter_map(Value::as_str);
    let nets = list.chain([string_field(config, "clusterCIDR")]).flat_map(|nets| nets.split(','));
    nets.filter_map(|net| parse_cidr(net.trim()).ok()).collect()
}

/// Checks `masqueradeAll`. The nftables mode has its own setting, and the other modes share the
/// iptables one. Some versions report it in their internal location, `linux`, which is the same for
/// all modes.
fn masquerade_all(config: &Value) -> Option<MasqueradeCause> {
    let section = if string_field(config, "mode") == "nftables" { "nftables" } else { "iptables" };
    let is_set = |group| {
        let set = field(config, group).and_then(|group| field(group, "masqueradeAll"));
        set.and_then(Value::as_bool) == Some(true)
    };
    (is_set(section) || is_set("linux")).then_some(MasqueradeCause::MasqueradeAll { section })
}

/// Returns a string field, or an empty string if it is not set.
fn string_field<'a>(object: &'a Value, name: &str) -> &'a str {
    field(object, name).and_then(Value::as_str).unwrap_or_default()
}

/// Looks up a field case-insensitively, because the capitalization depends on the kube-proxy
/// version.
fn field<'a>(object: &'a Value, name: &str) -> Option<&'a Value> {
    let mut members = object.as_object()?.iter();
    members.find(|(key, _)| key.eq_ignore_ascii_case(name)).map(|(_, value)| value)
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpListener;

    use super::*;
    use weft_testkit::Ns;

    #[test]
    #[cfg_attr(debug_assertions, ignore = "needs root")]
    fn kube_proxy_is_reached_on_ipv6_loopback() {
        let fetched = Ns::new("proxy").run(|| {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
            runtime.unwrap().block_on(async {
                let listener =
                    TcpListener::bind((Ipv6Addr::LOCALHOST, METRICS_PORT)).await.unwrap();
                tokio::spawn(async move {
                    let (mut stream, _) = listener.accept().await.unwrap();
                    let mut request = [0; 1024];
                    assert!(stream.read(&mut request).await.unwrap() > 0);
                    let config = r#"{"kubeproxy.config.k8s.io":{"clusterCIDR":"fd00:42::/56"}}"#;
                    let response = format!("HTTP/1.0 200 OK\r\n\r\n{config}");
                    stream.write_all(response.as_bytes()).await.unwrap();
                });
                fetch_cluster_cidrs().await
            })
        });
        assert_eq!(fetched, Some(vec!["fd00:42::/56".parse().unwrap()]));
    }

    #[test]
    fn node_port_addresses_depend_on_the_mode() {
        for (config, cidrs, localhost) in [
            (r#"{"mode":"","nodePortAddresses":null}"#, "[0.0.0.0/0, ::/0]", true),
            (r#"{"iptables":{"localhostNodePorts":false}}"#, "[0.0.0.0/0, ::/0]", false),
            (r#"{"mode":"ipvs"}"#, "[0.0.0.0/0, ::/0]", false),
            (r#"{"mode":"nftables"}"#, "[]", false),
            (r#"{"nodePortAddresses":["primary"]}"#, "[]", true),
            (r#"{"Mode":"nftables","NodePortAddresses":["10.0.0.0/8"]}"#, "[10.0.0.0/8]", false),
            (r#"{"mode":"ipvs","nodePortAddresses":["10.0.0.1/8","new"]}"#, "[10.0.0.0/8]", false),
            (r#"{"mode":"nftables","nodePortAddresses":["all"]}"#, "[0.0.0.0/0, ::/0]", false),
            (r#"{"mode":"nftables","nodePortAddresses":["localhost"]}"#, "[127.0.0.1/32]", true),
        ] {
            let found = parse_node_port_settings(&config.parse().unwrap());
            assert_eq!(
                (format!("{:?}", found.cidrs).as_str(), found.localhost),
                (cidrs, localhost),
                "{config}"
            );
        }
    }

    #[test]
    fn settings_expire_after_kube_proxy_is_gone() {
        let start = Instant::now();
        let pods = vec!["10.42.0.0/16".parse().unwrap()];
        let (settings, defaults) =
            (Settings { cluster_cidrs: pods, masquerade_causes: Vec::new() }, Settings::default());
        let mut last = LastSettings::default();
        assert_eq!(*last.update(None, start), defaults, "there never was one");
        last.update(None, start + SETTINGS_TTL);
        assert!(!last.has_stopped(), "the cluster may use a kube-proxy replacement");
        assert_eq!(*last.update(Some(settings.clone()), start), settings);
        // kube-proxy restarts twice.
        let at = |s| start + Duration::from_secs(s);
        assert_eq!(*last.update(None, at(10)), settings);
        last.update(None, at(69));
        assert!(!last.has_stopped(), "it may just be updating");
        assert_eq!(*last.update(None, at(180)), settings);
        assert!(last.has_stopped());
        assert_eq!(*last.update(Some(settings.clone()), at(185)), settings);
        assert!(!last.has_stopped());
        assert_eq!(*last.update(None, at(200)), settings);
        assert_eq!(*last.update(None, at(380)), defaults);
        assert_eq!(*last.update(Some(settings.clone()), at(390)), settings, "there is one again");
        last.update(None, at(400));
        last.update(None, at(100_000));
        assert!(last.has_stopped(), "it is unknown whether a replacement has taken over");
    }

    fn parse_config(config: &str) -> Settings {
        let text = format!(
            "{{\"kubeletconfig\":{{\"ClusterCIDR\":\"10.1.0.0/16\"}},\
             \"kubeproxy.config.k8s.io\":{config}}}"
        );
        parse_configz(text.as_bytes()).unwrap()
    }

    #[test]
    fn cluster_cidrs_are_parsed_for_every_version() {
        let both: Vec<IpNet> =
            ["10.42.0.0/16", "fd00:42::/56"].map(|net| net.parse().unwrap()).into();
        for config in [
            r#"{"ClusterCIDR":"10.42.0.0/16,fd00:42::/56","DetectLocalMode":""}"#,
            r#"{"DetectLocalMode":"ClusterCIDR","DetectLocal":{"ClusterCIDRs":["10.42.0.0/16","fd00:42::/56"]}}"#,
            r#"{"kind":"KubeProxyConfiguration","clusterCIDR":"10.42.0.0/16,fd00:42::/56",
                "detectLocalMode":"ClusterCIDR","detectLocal":{"bridgeInterface":""},
                "iptables":{"masqueradeAll":false},"mode":""}"#,
        ] {
            assert_eq!(
                parse_config(config),
                Settings { cluster_cidrs: both.clone(), masquerade_causes: vec![] },
                "{config}"
            );
        }
        assert_eq!(parse_config(r#"{"clusterCIDR":"","detectLocal":{}}"#), Settings::default());
        assert_eq!(parse_configz(b"404 page not found"), None);
        assert_eq!(parse_configz(b"\xff"), None);
    }

    #[test]
    fn settings_that_masquerade_pods_are_detected() {
        let hiding = |config: &str| {
            let mut found = parse_config(config).masquerade_causes;
            assert!(found.len() < 2, "{found:?}");
            found.pop()
        };
        let prefix = |prefix: &str| {
            hiding(&format!(
                r#"{{"detectLocalMode":"InterfaceNamePrefix","detectLocal":{{"interfaceNamePrefix":"{prefix}"}}}}"#
            ))
        };
        assert_eq!((prefix("weft"), prefix("we")), (None, None));
        assert_eq!(prefix("cali"), Some(MasqueradeCause::Prefix("cali".to_owned())));
        assert_eq!(
            prefix("weft0"),
            Some(MasqueradeCause::Prefix("weft0".to_owned())),
            "only some have it"
        );
        // These modes ignore the cluster CIDR.
        let mode = |mode: &str| {
            let settings = parse_config(&format!(
                r#"{{"ClusterCIDR":"10.0.0.0/8","DetectLocalMode":"{mode}"}}"#
            ));
            assert_eq!(settings.cluster_cidrs, []);
            settings.masquerade_causes
        };
        assert_eq!(mode("NodeCIDR"), [MasqueradeCause::NodeCidr]);
        assert_eq!(mode("BridgeInterface"), [MasqueradeCause::Bridge]);
        assert_eq!(mode("Unheard"), []);
        let (iptables, nftables) = (
            MasqueradeCause::MasqueradeAll { section: "iptables" },
            MasqueradeCause::MasqueradeAll { section: "nftables" },
        );
        for (config, expected) in [
            (r#"{"iptables":{"masqueradeAll":true}}"#, Some(&iptables)),
            (r#"{"mode":"ipvs","iptables":{"masqueradeAll":true}}"#, Some(&iptables)),
            (r#"{"Mode":"nftables","Linux":{"MasqueradeAll":true}}"#, Some(&nftables)),
            (r#"{"mode":"nftables","nftables":{"masqueradeAll":true}}"#, Some(&nftables)),
            (r#"{"mode":"nftables","iptables":{"masqueradeAll":true}}"#, None),
            (r#"{"mode":"iptables","nftables":{"masqueradeAll":true}}"#, None),
        ] {
            assert_eq!(hiding(config).as_ref(), expected, "{config}");
        }
    }
}
