//! Selects an attachment's named network, and the addresses that the runtime requests in it.

use std::collections::BTreeMap;
use std::net::IpAddr;

use serde_json::{Map, Value};

use super::error::{CniError, code};
use super::json::{decode_error, list, object, string};
use crate::api::NetworkRequest;
use crate::cidr::parse_cidr;
use crate::names::{format_mac, parse_mac, pod_mac};

/// The configuration key that names the network.
pub(super) const NETWORK_KEY: &str = "weftNetwork";
/// Prefix of the MACs that [`pod_mac`] derives from IPv4 addresses.
const POD_MAC_PREFIX: &str = "0a:58:";

/// The parts of a CNI configuration that select a named network and addresses in it.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct NetworkConf {
    /// `weftNetwork`.
    pub name: Option<String>,
    /// The `ips` capability, or else `args.cni.ips`.
    ips: Vec<String>,
    /// The `mac` capability, or else `args.cni.mac`.
    mac: Option<String>,
}

impl NetworkConf {
    pub(super) fn parse(root: &Map<String, Value>) -> Result<Self, CniError> {
        let name = Some(string(root, NETWORK_KEY, "")?).filter(|name| !name.is_empty());
        let mut conf = Self { name, ..Self::default() };
        // On the default network, these keys are ignored. They may be meant for a chained plugin.
        if conf.name.is_none() {
            return Ok(conf);
        }
        if let Some(runtime) = object(root, "runtimeConfig", "")? {
            conf.read_missing(runtime, "runtimeConfig.")?;
        }
        if let Some(args) = object(root, "args", "")?
            && let Some(cni) = object(args, "cni", "args.")?
        {
            conf.read_missing(cni, "args.cni.")?;
        }
        Ok(conf)
    }

    fn read_missing(&mut self, map: &Map<String, Value>, path: &str) -> Result<(), CniError> {
        if self.ips.is_empty() {
            let ips = list(map, "ips", path)?.iter().map(|ip| ip.as_str().map(str::to_owned));
            self.ips = ips
                .collect::<Option<_>>()
                .ok_or_else(|| decode_error(&format!("{path}ips"), "a list of strings"))?;
        }
        if self.mac.is_none() {
            self.mac = Some(string(map, "mac", path)?).filter(|mac| !mac.is_empty());
        }
        Ok(())
    }

    /// Returns what an ADD requests from the agent, or `None` for the default pod network. The
    /// configuration takes precedence over `IP` and `MAC` in `args`, which holds `CNI_ARGS`.
    pub fn request(
        &self,
        args: &BTreeMap<String, String>,
    ) -> Result<Option<NetworkRequest>, CniError> {
        let Some(name) = &self.name else {
            return reject_requested_address(args).map(|()| None);
        };
        let texts: Vec<&str> = match arg(args, "IP").filter(|_| self.ips.is_empty()) {
            Some(list) => list.split(',').collect(),
            None => self.ips.iter().map(String::as_str).collect(),
        };
        let addresses = texts.into_iter().map(parse_address).collect::<Result<_, _>>()?;
        network_request(name, addresses, self.mac.as_deref().or(arg(args, "MAC"))).map(Some)
    }
}

/// A caller that requests an address relies on getting it, and would notice a different one only
/// later. A `tuning` plugin chained after weft would also set a MAC that the node does not send to.
fn reject_requested_address(args: &BTreeMap<String, String>) -> Result<(), CniError> {
    let Some(address) = requested_address(args) else { return Ok(()) };
    Err(CniError::new(
        code::BAD_ENVIRONMENT,
        format!("CNI_ARGS asks for the address {address}, but weft chooses addresses itself"),
    )
    .details(
        "remove the runtime's `--ip` or `--mac-address`, and `ips` or `mac` from the pod's \
         annotation, or select a named network with \"weftNetwork\"",
    ))
}

fn arg<'a>(args: &'a BTreeMap<String, String>, name: &str) -> Option<&'a str> {
    args.get(name).map(String::as_str).filter(|value| !value.is_empty())
}

/// Returns the IP address or MAC that the user requested explicitly. `podman network reload`
/// reattaches a running container and passes the address that weft assigned, with the MAC derived
/// from it; for a dual-stack container, it passes only the MAC. That does not count as a request,
/// because the container is better off with a different address than without a network.
fn requested_address(args: &BTreeMap<String, String>) -> Option<&str> {
    let mac = arg(args, "MAC");
    let Some(address) = arg(args, "IP") else {
        return mac.filter(|mac| !mac.starts_with(POD_MAC_PREFIX));
    };
    let derived = address.parse().map(|address| format_mac(pod_mac(address)));
    let is_assigned = derived.is_ok_and(|derived| mac == Some(derived.as_str()));
    (!is_assigned).then_some(address)
}

/// Parses an address. A prefix length is allowed and ignored.
fn parse_address(text: &str) -> Result<IpAddr, CniError> {
    let with_prefix = || parse_cidr(text).ok().map(|net| net.addr());
    text.parse().ok().or_else(with_prefix).ok_or_else(|| {
        CniError::new(code::INVALID_CONFIG, format!("the requested address {text:?} is invalid"))
    })
}

/// Validates the addresses and the MAC that a user requests in the named network `name`.
pub fn network_request(
    name: &str,
    mut addresses: Vec<IpAddr>,
    mac: Option<&str>,
) -> Result<NetworkRequest, CniError> {
    let invalid = |msg| CniError::new(code::INVALID_CONFIG, msg);
    // `podman network reload` lists an address twice if the user has requested it.
    addresses.sort_unstable();
    addresses.dedup();
    if let Some(pair) = addresses.windows(2).find(|pair| pair[0].is_ipv4() == pair[1].is_ipv4()) {
        return Err(invalid(format!(
            "both {} and {} are requested, but an interface has one address per family",
            pair[0], pair[1]
        )));
    }
    let normalize = |text: &str| {
        let unicast = parse_mac(text).filter(|mac| mac[0] & 1 == 0 && *mac != [0; 6]);
        unicast.map(format_mac).ok_or_else(|| {
            invalid(format!("the requested MAC {text:?} is not a unicast MAC address"))
        })
    };
    let mac = mac.map(normalize).transpose()?;
    Ok(NetworkRequest { name: name.to_owned(), addresses, mac, ..NetworkRequest::default() })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::cni::{Conf, parse_args};

    fn request(mut conf: Value, args: &str) -> Result<Option<NetworkRequest>, CniError> {
        conf["cniVersion"] = json!("1.0.0");
        conf["name"] = json!("weft");
        Conf::parse(conf.to_string().as_bytes())?.network.request(&parse_args(args)?)
    }

    fn requested(mut conf: Value, args: &str) -> Result<Value, CniError> {
        conf[NETWORK_KEY] = json!("app");
        request(conf, args).map(|request| json!(request))
    }

    #[test]
    fn addresses_come_from_capabilities_then_args_then_the_environment() {
        let env = "IP=fd00::3,10.40.0.3;MAC=02:00:00:00:00:0C";
        let args = json!({"cni": {"ips": ["10.40.0.2"], "mac": "02:00:00:00:00:0b"}});
        let runtime = json!({"ips": ["10.40.0.1/24"], "mac": "02:00:00:00:00:0a"});
        for (conf, addresses, mac) in [
            (json!({"runtimeConfig": runtime, "args": args}), json!(["10.40.0.1"]), "0a"),
            (json!({"runtimeConfig": {"ips": []}, "args": args}), json!(["10.40.0.2"]), "0b"),
            (json!({}), json!(["10.40.0.3", "fd00::3"]), "0c"),
        ] {
            let mac = format!("02:00:00:00:00:{mac}");
            let expected = json!({"name": "app", "addresses": addresses, "mac": mac});
            assert_eq!(requested(conf, env).unwrap(), expected);
        }
        assert_eq!(requested(json!({}), "IP=;MAC=").unwrap(), json!({"name": "app"}));
    }

    #[test]
    fn invalid_requests_are_rejected() {
        for (conf, args, code) in [
            (json!({}), "IP=10.40.0.1,10.40.0.2", 7),
            (json!({}), "IP=db", 7),
            (json!({}), "MAC=01:00:5e:00:00:01", 7),
            (json!({}), "MAC=00:00:00:00:00:00", 7),
            (json!({"runtimeConfig": {"mac": "02:00"}}), "", 7),
            (json!({"runtimeConfig": {"ips": [1]}}), "", 6),
            (json!({"args": {"cni": {"ips": "10.40.0.1"}}}), "", 6),
        ] {
            assert_eq!(requested(conf.clone(), args).unwrap_err().code, code, "{conf} {args}");
        }
        assert!(requested(json!({}), "IP=10.40.0.1,10.40.0.1").is_ok());
    }

    /// Multus and nerdctl request addresses this way.
    #[test]
    fn requested_address_is_rejected_on_the_default_network() {
        let call = |args: &str| request(json!({}), args);
        let error = call("IgnoreUnknown=true;IP=10.32.0.9").unwrap_err();
        assert!(error.code == 4 && error.msg.contains("10.32.0.9"), "{error}");
        assert_eq!(call("IgnoreUnknown=true;IP="), Ok(None));
        // `podman network reload` passes the container's previous address.
        let args_prefix = "IgnoreUnknown=1;K8S_POD_NAME=web;MAC=0a:58:0a:20:00:09;IP=10.32.0.";
        assert_eq!(call(&format!("{args_prefix}9")), Ok(None));
        assert!(call(&format!("{args_prefix}8")).is_err());
        let ignored = json!({"runtimeConfig": {"ips": ["10.32.0.9"]}, "args": {"cni": {"ips": 1}}});
        assert_eq!(request(ignored, ""), Ok(None));
    }

    /// With `tuning` in the plugin list, the container would get that MAC and have no connectivity.
    #[test]
    fn requested_mac_is_rejected_on_the_default_network() {
        let call = |mac: &str| request(json!({}), &format!("IgnoreUnknown=1;MAC={mac}"));
        let error = call("02:42:ac:11:00:02").unwrap_err();
        assert!(error.code == 4 && error.msg.contains("02:42:ac:11:00:02"), "{error}");
        assert_eq!(call(""), Ok(None));
        // `podman network reload` of a dual-stack container.
        assert_eq!(call(&format_mac(pod_mac("10.32.0.9".parse().unwrap()))), Ok(None));
    }

    #[test]
    fn del_reads_the_network_but_never_fails_because_of_it() {
        let name = |value: Value| {
            let conf = json!({"cniVersion": "1.0.0", "name": "weft", "weftNetwork": value,
                "runtimeConfig": {"ips": 1}});
            Conf::parse_for_del(conf.to_string().as_bytes()).unwrap().network.name
        };
        assert_eq!(name(json!("app")).as_deref(), Some("app"));
        assert_eq!(name(json!(7)), None);
    }
}
