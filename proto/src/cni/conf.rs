//! Parses the CNI network configuration that the runtime passes on stdin.

use std::net::IpAddr;

use ipnet::IpNet;
use serde_json::{Map, Value};

use super::error::{CniError, code};
use super::json::{boolean, decode_error, get, list, number, object, parse_field, string};
use super::named_network::{NETWORK_KEY, NetworkConf};
use super::version::SpecVersion;
use crate::api::PortMapping;
use crate::api::canary::Resolver;
use crate::attachment::AttachmentKey;
use crate::cidr::Cidr;
use crate::names::{POD_GATEWAY4, POD_GATEWAY6};

/// A validated network configuration.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Conf {
    /// `cniVersion`.
    pub version: SpecVersion,
    /// `name`.
    pub name: String,
    /// `weftNetwork`, and the addresses that are requested in it.
    pub network: NetworkConf,
    /// `mtu`: the requested MTU, used if it is smaller than the network's.
    pub mtu: Option<u32>,
    /// `ipam.routes`, which replace the default route.
    pub routes: Option<Vec<RouteConf>>,
    /// `dns`, which is passed through to the result.
    pub dns: Option<Value>,
    /// `runtimeConfig.portMappings`.
    pub port_mappings: Vec<PortMapping>,
    /// `runtimeConfig.dns`, if it has the search list of a Kubernetes cluster.
    pub resolver: Option<Resolver>,
    /// `runtimeConfig.bandwidth`, or `bandwidth`.
    pub bandwidth: Bandwidth,
    /// `agentAddr`.
    pub agent_addr: Option<String>,
    /// `runDir`.
    pub run_dir: Option<String>,
    /// `logFile`.
    pub log_file: Option<String>,
    /// `disableGC`.
    pub disable_gc: bool,
    /// `fastPath`: adds a qdisc for the agent's eBPF programs to the host-side veth. A plugin that
    /// is chained after weft may need that slot for itself.
    pub fast_path: bool,
    /// `prevResult`, unparsed.
    pub prev_result: Option<Map<String, Value>>,
    /// The attachments that GC must keep. `None` if the runtime passed no list.
    pub valid_attachments: Option<Vec<AttachmentKey>>,
}

/// A route of `ipam.routes`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RouteConf {
    /// Destination.
    pub dst: IpNet,
    /// Next hop: weft's gateway, or unspecified.
    pub gw: Option<IpAddr>,
}

/// Bandwidth limits. Rates are in bits per second and bursts in bits; 0 means unlimited.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Bandwidth {
    /// Rate of traffic to the container.
    pub ingress_rate: u64,
    /// Token bucket size for traffic to the container.
    pub ingress_burst: u64,
    /// Rate of traffic from the container.
    pub egress_rate: u64,
    /// Token bucket size for traffic from the container.
    pub egress_burst: u64,
}

/// The keys of the network configuration that CNI DEL needs, mainly to find the agent.
const DEL_KEYS: [&str; 5] = ["cniVersion", "name", "agentAddr", "runDir", "logFile"];

fn invalid(msg: impl Into<String>) -> CniError {
    CniError::new(code::INVALID_CONFIG, msg)
}

impl Conf {
    /// Parses and validates a configuration.
    pub fn parse(text: &[u8]) -> Result<Self, CniError> {
        Self::read(text, |_, _| true)
    }

    /// Parses only the keys that DEL needs. A pod whose ADD was rejected because of another key
    /// must still be deletable.
    pub fn parse_for_del(text: &[u8]) -> Result<Self, CniError> {
        Self::read(text, |key, value| {
            DEL_KEYS.iter().any(|needed| needed.eq_ignore_ascii_case(key))
                || (NETWORK_KEY.eq_ignore_ascii_case(key) && value.is_string())
        })
    }

    fn read(text: &[u8], keep_key: impl Fn(&str, &Value) -> bool) -> Result<Self, CniError> {
        let value: Value = serde_json::from_slice(text).map_err(|error| {
            CniError::new(
                code::DECODE,
                format!("the configuration on standard input is not JSON: {error}"),
            )
        })?;
        let Value::Object(mut root) = value else {
            return Err(decode_error("the configuration on standard input", "an object"));
        };
        root.retain(|key, value| keep_key(key, value));
        let version = SpecVersion::parse(&string(&root, "cniVersion", "")?)?;
        let name = string(&root, "name", "")?;
        check_name(&name)?;
        let runtime = object(&root, "runtimeConfig", "")?;
        let static_bandwidth = object(&root, "bandwidth", "")?;
        let bandwidth = match runtime
            .map(|r| object(r, "bandwidth", "runtimeConfig."))
            .transpose()?
            .flatten()
        {
            Some(map) => Bandwidth::parse(map, "runtimeConfig.bandwidth.")?,
            None => static_bandwidth
                .map(|map| Bandwidth::parse(map, "bandwidth."))
                .transpose()?
                .unwrap_or_default(),
        };
        let non_empty =
            |key| string(&root, key, "").map(|text| Some(text).filter(|t| !t.is_empty()));
        Ok(Self {
            version,
            name,
            network: NetworkConf::parse(&root)?,
            // Go writes 0 for "not set".
            mtu: match number(&root, "mtu", "")? {
                None | Some(0) => None,
                Some(n) => {
                    Some(u32::try_from(n).map_err(|_| invalid(format!("mtu {n} is too large")))?)
                }
            },
            routes: object(&root, "ipam", "")?.map(parse_ipam).transpose()?.flatten(),
            dns: object(&root, "dns", "")?.map(|dns| Value::Object(dns.clone())),
            port_mappings: match runtime {
                Some(map) => port_mappings(list(map, "portMappings", "runtimeConfig.")?)?,
                None => Vec::new(),
            },
            resolver: runtime.and_then(parse_resolver),
            bandwidth,
            agent_addr: non_empty("agentAddr")?,
            run_dir: non_empty("runDir")?,
            log_file: non_empty("logFile")?,
            disable_gc: boolean(&root, "disableGC", "")?.unwrap_or(false),
            fast_path: boolean(&root, "fastPath", "")?.unwrap_or(false),
            prev_result: object(&root, "prevResult", "")?.cloned(),
            valid_attachments: valid_attachments(&root)?,
        })
    }

    /// Extracts `cniVersion` for error output, even if the rest of the configuration is invalid.
    pub fn version_text(text: &[u8]) -> Option<String> {
        match serde_json::from_slice::<Value>(text).ok()?.get("cniVersion")? {
            Value::String(version) if !version.is_empty() => Some(version.clone()),
            _ => None,
        }
    }
}

fn check_name(name: &str) -> Result<(), CniError> {
    if name.is_empty() {
        return Err(invalid("the configuration has no name").details("add \"name\": \"weft\""));
    }
    let first = name.starts_with(|c: char| c.is_ascii_alphanumeric());
    if first && name.bytes().all(|b| b.is_ascii_alphanumeric() || matches!(b, b'_' | b'.' | b'-')) {
        return Ok(());
    }
    Err(invalid(format!(
        "name {name:?} must contain only letters, digits, '_', '.' and '-', and start with a \
         letter or digit"
    )))
}

/// Parses `ipam` and returns its routes. Addresses always come from the cluster's ranges, so keys
/// that would select addresses are rejected instead of ignored.
fn parse_ipam(map: &Map<String, Value>) -> Result<Option<Vec<RouteConf>>, CniError> {
    let kind = string(map, "type", "ipam.")?;
    if !matches!(kind.as_str(), "" | "weft" | "weave" | "weave-ipam") {
        return Err(CniError::new(
            code::UNSUPPORTED_FIELD,
            format!("ipam.type {kind:?}: weft allocates addresses itself"),
        )
        .details("remove \"ipam\" from the configuration"));
    }
    for (key, value) in map {
        let explanation = match key.as_str() {
            "type" | "routes" => continue,
            _ if value.is_null() || value == "" => continue,
            "subnet" | "ranges" | "rangeStart" | "rangeEnd" | "ips" | "addresses" => {
                "addresses come from IPALLOC_RANGE of the agent"
            }
            "gateway" => "every container's gateway is its node, through a link-local address",
            _ => "weft supports only \"routes\" here",
        };
        return Err(CniError::new(
            code::UNSUPPORTED_FIELD,
            format!("ipam.{key} = {value}: {explanation}"),
        )
        .details(format!("remove \"{key}\" from \"ipam\"")));
    }
    if get(map, "routes").is_none() {
        return Ok(None);
    }
    let mut routes = Vec::new();
    for (index, item) in list(map, "routes", "ipam.")?.iter().enumerate() {
        let path = format!("ipam.routes[{index}].");
        let Value::Object(item) = item else { return Err(decode_error(&path, "an object")) };
        let Cidr(dst) = parse_field(item, "dst", &path)?
            .ok_or_else(|| decode_error(&format!("{path}dst"), "a prefix"))?;
        let gw: Option<IpAddr> = parse_field(item, "gw", &path)?;
        if gw.is_some_and(|gw| gw != IpAddr::V4(POD_GATEWAY4) && gw != IpAddr::V6(POD_GATEWAY6)) {
            return Err(CniError::new(
                code::UNSUPPORTED_FIELD,
                format!("{path}gw: every route of a container goes through its node"),
            )
            .details("remove \"gw\""));
        }
        if gw.is_some_and(|gw| gw.is_ipv4() != dst.addr().is_ipv4()) {
            return Err(invalid(format!(
                "{path}gw is not in the same address family as dst {dst}"
            )));
        }
        routes.push(RouteConf { dst: dst.trunc(), gw });
    }
    Ok(Some(routes))
}

impl Bandwidth {
    fn parse(map: &Map<String, Value>, path: &str) -> Result<Self, CniError> {
        let field = |key| number(map, key, path).map(|n| n.unwrap_or(0));
        let bandwidth = Self {
            ingress_rate: field("ingressRate")?,
            ingress_burst: field("ingressBurst")?,
            egress_rate: field("egressRate")?,
            egress_burst: field("egressBurst")?,
        };
        for (direction, rate, burst) in [
            ("ingress", bandwidth.ingress_rate, bandwidth.ingress_burst),
            ("egress", bandwidth.egress_rate, bandwidth.egress_burst),
        ] {
            if (rate == 0) != (burst == 0) {
                return Err(invalid(format!(
                    "{path}{direction}Rate and {direction}Burst must be set together"
                )));
            }
            // Shaping needs a rate of at least one byte per second.
            if rate != 0 && rate < 8 {
                return Err(invalid(format!(
                    "{path}{direction}Rate {rate} is less than 8 bits per second"
                )));
            }
        }
        Ok(bandwidth)
    }
}

/// Reads `runtimeConfig.dns`. The kubelet starts the search list with `NAMESPACE.svc.DOMAIN`, `svc.DOMAIN` and
/// `DOMAIN`. Any other value is ignored instead of rejected, because only the canary uses it.
fn parse_resolver(runtime: &Map<String, Value>) -> Option<Resolver> {
    let dns = get(runtime, "dns")?.as_object()?;
    let item = |key, index: usize| get(dns, key)?.get(index)?.as_str();
    let domain = item("searches", 2)?;
    (item("searches", 1)?.strip_prefix("svc.")? == domain).then_some(Resolver {
        server: item("servers", 0)?.parse().ok()?,
        domain: domain.trim_end_matches('.').to_owned(),
    })
}

/// Parses the runtime's list of host ports.
pub fn port_mappings(items: &[Value]) -> Result<Vec<PortMapping>, CniError> {
    let mut mappings = Vec::new();
    for (index, item) in items.iter().enumerate() {
        let path = format!("runtimeConfig.portMappings[{index}].");
        let Value::Object(item) = item else { return Err(decode_error(&path, "an object")) };
        let port = |key| -> Result<u16, CniError> {
            let port = number(item, key, &path)?.unwrap_or(0);
            u16::try_from(port).map_err(|_| invalid(format!("{path}{key} {port} is not a port")))
        };
        let (host_port, container_port) = (port("hostPort")?, port("containerPort")?);
        // Runtimes also list container ports that have no host port.
        if host_port == 0 {
            continue;
        }
        if container_port == 0 {
            return Err(invalid(format!("{path}containerPort is missing")));
        }
        let protocol = match string(item, "protocol", &path)?.to_ascii_lowercase() {
            text if text.is_empty() => "tcp".to_owned(),
            text => text,
        };
        if !matches!(protocol.as_str(), "tcp" | "udp" | "sctp") {
            return Err(invalid(format!("{path}protocol {protocol:?} is not tcp, udp or sctp")));
        }
        // The unspecified address is equivalent to no address.
        let host_ip =
            parse_field::<IpAddr>(item, "hostIP", &path)?.filter(|ip| !ip.is_unspecified());
        mappings.push(PortMapping { host_port, container_port, protocol, host_ip });
    }
    Ok(mappings)
}

/// Parses GC's list of valid attachments, under either key that libraries have used. `null` is Go's
/// empty list. A missing key is not treated as empty, because "keep nothing" would be the most
/// dangerous interpretation.
fn valid_attachments(root: &Map<String, Value>) -> Result<Option<Vec<AttachmentKey>>, CniError> {
    let keys = ["cni.dev/valid-attachments", "cni.dev/attachments"];
    let Some(key) = keys.into_iter().find(|key| root.contains_key(*key)) else { return Ok(None) };
    let mut keep = Vec::new();
    for (index, item) in list(root, key, "")?.iter().enumerate() {
        let path = format!("{key}[{index}].");
        let Value::Object(item) = item else { return Err(decode_error(&path, "an object")) };
        let attachment = AttachmentKey {
            container_id: string(item, "containerID", &path)?,
            ifname: string(item, "ifname", &path)?,
        };
        if attachment.container_id.is_empty() || attachment.ifname.is_empty() {
            return Err(decode_error(&path, "an attachment: containerID and ifname are needed"));
        }
        keep.push(attachment);
    }
    Ok(Some(keep))
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn conf(extra: Value) -> Result<Conf, CniError> {
        let mut base = json!({"cniVersion": "1.0.0", "name": "weft", "type": "weft"});
        if let Value::Object(extra) = extra {
            for (key, value) in extra {
                base[key] = value;
            }
        }
        Conf::parse(base.to_string().as_bytes())
    }

    #[test]
    fn a_full_configuration() {
        let conf = conf(json!({
            "mtu": 1300, "dns": {"domain": "x"}, "disableGC": true,
            "ipam": {"routes": [{"dst": "10.0.0.0/8"}, {"dst": "0.0.0.0/0", "gw": "169.254.1.1"}]},
            "bandwidth": {"ingressRate": 1, "ingressBurst": 1},
            "runtimeConfig": {
                "portMappings": [
                    {"hostPort": 8080, "containerPort": 80, "protocol": "TCP", "hostIP": ""},
                    {"hostPort": 0, "containerPort": 81},
                    {"hostPort": 53, "containerPort": 53, "protocol": "udp", "hostIP": "192.0.2.1"},
                ],
                "bandwidth": {"ingressRate": 8000, "ingressBurst": 80, "egressRate": null},
            },
            "agentAddr": "127.0.0.1:1", "runDir": "/x", "logFile": "/y", "ignored": [1],
        }))
        .unwrap();
        assert_eq!((conf.mtu, conf.disable_gc), (Some(1300), true));
        assert_eq!(conf.routes.unwrap().len(), 2);
        assert_eq!(conf.port_mappings.len(), 2);
        assert_eq!(conf.port_mappings[0].protocol, "tcp");
        assert_eq!(conf.port_mappings[0].host_ip, None);
        // The static limit is invalid, but the runtime's limit takes precedence.
        assert_eq!((conf.bandwidth.ingress_rate, conf.bandwidth.egress_rate), (8000, 0));
    }

    /// containerd 1.6 capitalizes the keys like this.
    #[test]
    fn the_case_of_keys_does_not_matter() {
        let conf = conf(json!({"runtimeConfig": {
            "portMappings": [
                {"HostPort": 8088, "ContainerPort": 8080, "Protocol": "TCP", "HostIP": ""},
            ],
            "bandwidth": {"IngressRate": 8000, "IngressBurst": 80, "EgressRate": 0, "EgressBurst": 0},
        }}))
        .unwrap();
        let ports: Vec<_> =
            conf.port_mappings.iter().map(|port| (port.host_port, port.container_port)).collect();
        assert_eq!(ports, [(8088, 8080)]);
        assert_eq!((conf.bandwidth.ingress_rate, conf.bandwidth.egress_rate), (8000, 0));
    }

    #[test]
    fn only_the_search_list_of_a_cluster_names_its_resolver() {
        let parse = |servers: Value, searches: Value| {
            let dns = json!({"Servers": servers, "Searches": searches, "Options": ["ndots:5"]});
            conf(json!({"runtimeConfig": {"dns": dns}})).unwrap().resolver
        };
        let servers = || json!(["10.96.0.10", "10.96.0.11"]);
        let expected = Resolver { server: [10, 96, 0, 10].into(), domain: "k8s.test".into() };
        for searches in [
            json!(["shop.svc.k8s.test", "svc.k8s.test", "k8s.test", "corp.test"]),
            json!(["shop.svc.k8s.test.", "svc.k8s.test.", "k8s.test."]),
        ] {
            assert_eq!(parse(servers(), searches.clone()), Some(expected.clone()));
            for invalid in [json!(null), json!([]), json!(["fe80::1%eth0"]), json!(53)] {
                assert_eq!(parse(invalid, searches.clone()), None);
            }
        }
        for searches in
            [json!(null), json!(["."]), json!(["a.test", "b.test", "c.test"]), json!({})]
        {
            assert_eq!(parse(servers(), searches), None);
        }
    }

    #[test]
    fn null_is_absent() {
        let conf = conf(json!({"mtu": null, "ipam": {}, "dns": null, "runtimeConfig": null, "prevResult": null})).unwrap();
        assert_eq!((conf.mtu, conf.routes, conf.prev_result), (None, None, None));
    }

    #[test]
    fn unsupported_and_invalid_configurations_are_rejected() {
        for (extra, code) in [
            (json!({"cniVersion": "9.0.0"}), 1),
            (json!({"cniVersion": 1}), 6),
            (json!({"name": ""}), 7),
            (json!({"name": "-x"}), 7),
            (json!({"mtu": -1}), 6),
            (json!({"mtu": 5_000_000_000_u64}), 7),
            (json!({"ipam": {"type": "host-local"}}), 2),
            (json!({"ipam": {"subnet": "10.0.0.0/8"}}), 2),
            (json!({"ipam": {"gateway": "10.0.0.1"}}), 2),
            (json!({"ipam": {"routes": [{"dst": "10.0.0.0/8", "gw": "10.0.0.1"}]}}), 2),
            (json!({"ipam": {"routes": [{"dst": "::/0", "gw": "169.254.1.1"}]}}), 7),
            (json!({"ipam": {"routes": [{}]}}), 6),
            (json!({"bandwidth": {"ingressRate": 1000}}), 7),
            (json!({"bandwidth": {"ingressRate": 7, "ingressBurst": 1}}), 7),
            (
                json!({"runtimeConfig": {"portMappings": [{"hostPort": 70000, "containerPort": 1}]}}),
                7,
            ),
            (json!({"runtimeConfig": {"portMappings": [{"hostPort": 1}]}}), 7),
            (
                json!({"runtimeConfig": {"portMappings": [{"hostPort": 1, "containerPort": 1, "protocol": "x"}]}}),
                7,
            ),
            (
                json!({"runtimeConfig": {"portMappings": [{"hostPort": 1, "containerPort": 1, "hostIP": "x"}]}}),
                6,
            ),
            (json!({"cni.dev/attachments": [{"containerID": "a"}]}), 6),
        ] {
            assert_eq!(conf(extra.clone()).unwrap_err().code, code, "{extra}");
        }
        assert_eq!(Conf::parse(b"{").unwrap_err().code, 6);
        assert_eq!(Conf::parse(b"[]").unwrap_err().code, 6);
    }

    #[test]
    fn del_accepts_a_configuration_that_add_rejects() {
        let text = json!({
            "cniVersion": "1.0.0", "name": "weft", "RunDir": "/x", "mtu": "x",
            "ipam": {"subnet": "10.0.0.0/8"}, "bandwidth": {"ingressRate": 1},
            "runtimeConfig": {
                "portMappings": [{"hostPort": 80, "containerPort": 80, "hostIP": "localhost"}],
            },
        })
        .to_string();
        assert!(Conf::parse(text.as_bytes()).is_err());
        let conf = Conf::parse_for_del(text.as_bytes()).unwrap();
        assert_eq!((conf.name.as_str(), conf.run_dir.as_deref()), ("weft", Some("/x")));
        assert_eq!(Conf::parse_for_del(b"{").unwrap_err().code, 6);
    }

    #[test]
    fn gc_lists() {
        let one = json!([{"containerID": "a", "ifname": "eth0"}]);
        for key in ["cni.dev/valid-attachments", "cni.dev/attachments"] {
            let conf = conf(json!({key: one})).unwrap();
            assert_eq!(conf.valid_attachments.unwrap()[0].container_id, "a");
        }
        assert_eq!(conf(json!({})).unwrap().valid_attachments, None);
        assert_eq!(
            conf(json!({"cni.dev/attachments": null})).unwrap().valid_attachments,
            Some(vec![])
        );
    }

    proptest::proptest! {
        #[test]
        fn arbitrary_bytes_never_panic(bytes in proptest::collection::vec(proptest::num::u8::ANY, 0..200)) {
            let _ = Conf::parse(&bytes);
            let _ = Conf::version_text(&bytes);
        }

        #[test]
        fn arbitrary_values_never_panic(key in 0_usize..21, value in 0_usize..12) {
            let keys = ["cniVersion", "name", "mtu", "ipam", "dns", "runtimeConfig", "bandwidth",
                "agentAddr", "runDir", "logFile", "disableGC", "fastPath", "prevResult",
                "cni.dev/valid-attachments", "cni.dev/attachments", "weftNetwork"];
            let values = [json!(null), json!(1), json!(-1), json!(1e300), json!("x"), json!([]), json!([1]),
                json!({}), json!([{}]), json!({"routes": [{"dst": "x"}]}),
                json!({"portMappings": {}, "bandwidth": []}),
                json!({"interfaces": [{"name": 1}], "ips": [{"address": "x"}], "ip4": {"ip": 3}})];
            if let Ok(conf) = conf(json!({keys[key % keys.len()]: values[value]}))
                && let Some(prev) = conf.prev_result {
                let _ = super::super::result::CniResult::parse(&prev);
            }
        }
    }
}
