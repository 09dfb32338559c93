//! Which network a node has, and what would become of its pods. Pure.

use ipnet::IpNet;
use serde_json::Value;
use weft_dataplane::takeover::Bridge;
use weft_ipam::block_len;
use weft_proto::api::PortMapping;
use weft_proto::attachment::{Alias, Origin};
use weft_proto::ledger::list;
use weft_proto::names::host_ifname;

use super::cache::Attached;
use super::networks::Kind;

/// Names in a message; the rest is a number.
const NAMED: usize = 5;

/// What another network's configuration says of it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Network {
    /// Name of the file.
    pub(crate) file: String,
    /// Its first plugin.
    pub(crate) plugin: String,
    /// The bridge of its pods, if it has one.
    pub(crate) bridge: Option<String>,
}

/// Plugins of networks for whole clusters, whose pods nobody but they can have. A machine may have
/// others, as for podman, which are in nobody's way.
const OTHERS: [&str; 5] = ["antrea", "calico", "cilium-cni", "kube-router", "ptp"];

impl Network {
    /// What weft needs to know to take it over, if it can.
    pub(super) fn supported(&self) -> Option<(Kind, &str)> {
        Kind::of(&self.plugin).zip(self.bridge.as_deref())
    }
}

/// From the runtime's network configurations, with their names: it takes the first. Nothing if that
/// leads to weft, or to no network of a cluster.
pub(crate) fn network(files: impl IntoIterator<Item = (String, Vec<u8>)>) -> Option<Network> {
    let parsed = files.into_iter().filter_map(|(file, text)| {
        let conf: Value = serde_json::from_slice(&text).ok()?;
        let first = conf.pointer("/plugins/0").unwrap_or(&conf).clone();
        let plugin = first["type"].as_str()?.to_owned();
        // It passes on to the next.
        (!plugin.starts_with("multus")).then_some((file, plugin, first))
    });
    let (file, plugin, first) = parsed.into_iter().next()?;
    let bridge = match Kind::of(&plugin) {
        Some(kind) => kind.bridge(&first),
        None => OTHERS.contains(&plugin.as_str()).then_some(None)?,
    };
    Some(Network { file, plugin, bridge })
}

/// A pod as weft is to know it, with its host ports.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Pod {
    pub(crate) alias: Alias,
    pub(crate) port_mappings: Vec<PortMapping>,
}

/// What would happen.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Plan {
    /// The bridge's own address: pods have it as their gateway. Its network is this node's part of the
    /// pod network.
    pub(crate) gateway: Option<IpNet>,
    pub(crate) pods: Vec<Pod>,
    /// This node's part, if the gateway's length does not say it.
    pub(crate) parts: Vec<IpNet>,
    /// What stands in the way, with what helps.
    pub(crate) obstacles: Vec<String>,
}

/// Looks at a bridge, and at what the runtime remembers of its pods.
pub(crate) fn plan(name: &str, bridge: &Bridge, cache: &[Attached], ranges: &[IpNet]) -> Plan {
    let mut out = Plan::default();
    let (v6, v4): (Vec<IpNet>, Vec<IpNet>) =
        bridge.addresses.iter().partition(|net| net.addr().is_ipv6());
    if !v6.is_empty() {
        out.obstacles.push(
            "its pods have IPv6 addresses, which weft cannot take over yet: replace that network \
             with all its pods instead"
                .to_owned(),
        );
    }
    out.gateway = v4.first().copied();
    let Some(gateway) = out.gateway else {
        out.obstacles.push(format!(
            "this node has no pod of that network yet, and no address on {name}, so nobody knows its part \
             of the pod network: start a pod here first"
        ));
        return out;
    };
    match ranges.iter().find(|range| range.contains(&gateway.trunc())) {
        None => out.obstacles.push(format!(
            "IPALLOC_RANGE is {}, and the pods here are in {}: set it to that network's range",
            list(ranges),
            gateway.trunc()
        )),
        Some(range) if block_len(range) < gateway.prefix_len() => out.obstacles.push(format!(
            "in {range}, weft gives each node at least a /{}, and this node has a /{}: replace that \
             network with all its pods instead",
            block_len(range),
            gateway.prefix_len()
        )),
        Some(_) => {}
    }
    let mut unknown = bridge.ports.clone();
    for pod in cache {
        let inside = |ip| gateway.contains(ip);
        if pod.addresses.is_empty() || !pod.addresses.iter().all(inside) {
            continue;
        }
        // The second, if an earlier life was cut off when it had just given that name.
        let ours = host_ifname(&pod.key.container_id, &pod.key.ifname);
        if !unknown.remove(&pod.host_ifname) && !unknown.remove(&ours) {
            continue;
        }
        let origin =
            Origin { host_ifname: pod.host_ifname.clone(), bridge: name.to_owned(), mac: pod.mac };
        let alias = Alias {
            key: pod.key.clone(),
            addresses: pod.addresses.clone(),
            pod: pod.pod.clone(),
            uid: pod.uid.clone(),
            origin: Some(origin),
        };
        out.pods.push(Pod { alias, port_mappings: pod.port_mappings.clone() });
    }
    if !unknown.is_empty() {
        let some: Vec<&str> = unknown.iter().map(String::as_str).take(NAMED).collect();
        let more = unknown.len().saturating_sub(some.len());
        let more = if more > 0 { format!(" and {more} more") } else { String::new() };
        out.obstacles.push(format!(
            "nobody knows whose these devices on {name} are: {}{more}; the runtime notes it in \
             CNI_CACHE_DIR/results, which the agent must be able to read",
            some.join(", ")
        ));
    }
    out
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use weft_proto::attachment::AttachmentKey;

    use super::*;

    fn attached(number: u8) -> Attached {
        Attached {
            key: AttachmentKey { container_id: format!("c{number}"), ifname: "eth0".into() },
            pod: Some(format!("default/p{number}")),
            uid: None,
            addresses: vec![[10, 244, 1, number].into()],
            host_ifname: format!("veth{number}"),
            mac: [2, 0, 0, 0, 0, number],
            port_mappings: Vec::new(),
        }
    }

    fn bridge(ports: &[u8]) -> Bridge {
        let ports = ports.iter().map(|number| format!("veth{number}")).collect();
        Bridge { addresses: vec!["10.244.1.1/24".parse().unwrap()], ports }
    }

    #[test]
    fn the_first_plugin_says_whose_network_it_is() {
        let file = |name: &str, conf: &Value| (name.to_owned(), conf.to_string().into_bytes());
        let of = |conf: Value| network([file("10-x.conflist", &conf)]);
        let flannel =
            json!({"name": "cbr0", "plugins": [{"type": "flannel"}, {"type": "portmap"}]});
        let found = of(flannel).unwrap();
        assert_eq!((found.plugin.as_str(), found.bridge.as_deref()), ("flannel", Some("cni0")));
        let own = json!({"plugins": [{"type": "flannel", "delegate": {"bridge": "br-pods"}}]});
        assert_eq!(of(own).unwrap().bridge.as_deref(), Some("br-pods"));
        assert_eq!(of(json!({"type": "calico"})).unwrap().bridge, None);
        let weave =
            json!({"plugins": [{"name": "weave", "type": "weave-net", "hairpinMode": true}]});
        assert_eq!(of(weave).unwrap().supported(), Some((Kind::Weave, "weave")));
        let foreign = json!({"plugins": [{"type": "weave-net", "ipam": {"type": "host-local"}}]});
        assert_eq!(of(foreign).unwrap().supported(), None);
        assert_eq!(of(json!({"plugins": [{"type": "bridge"}]})), None, "of podman");
        let weft = json!({"plugins": [{"type": "weft"}]});
        let later = json!({"type": "calico"});
        assert_eq!(network([file("10-weft.conflist", &weft), file("20-c.conf", &later)]), None);
        let multus = json!({"type": "multus-shim"});
        let found = network([file("00-multus.conf", &multus), file("20-c.conf", &later)]);
        assert_eq!(found.unwrap().file, "20-c.conf");
        assert_eq!(network([("x.conf".to_owned(), b"{".to_vec())]), None);
    }

    #[test]
    fn pods_on_the_bridge_are_taken_and_others_named() {
        let ranges = ["10.244.0.0/16".parse().unwrap()];
        let cache: Vec<Attached> = (2..=4).map(attached).collect();
        // One has no device any more: its DEL is under way.
        let found = plan("cni0", &bridge(&[2, 3]), &cache, &ranges);
        assert_eq!((found.pods.len(), found.obstacles.as_slice()), (2, [].as_slice()));
        let origin = found.pods[0].alias.origin.clone().unwrap();
        assert_eq!((origin.bridge.as_str(), origin.mac[5]), ("cni0", 2));
        let found = plan("cni0", &bridge(&[2, 9]), &cache, &ranges);
        assert!(found.obstacles.len() == 1 && found.obstacles[0].contains("veth9"), "{found:?}");
    }

    #[test]
    fn a_range_that_does_not_fit_stands_in_the_way() {
        let obstacles = |range: &str, bridge: &Bridge| {
            plan("cni0", bridge, &[], &[range.parse().unwrap()]).obstacles.join(" ")
        };
        let none = bridge(&[]);
        assert_eq!(obstacles("10.244.0.0/16", &none), "");
        assert!(obstacles("10.32.0.0/12", &none).contains("the pods here are in 10.244.1.0/24"));
        let small = Bridge { addresses: vec!["10.244.1.1/28".parse().unwrap()], ..none.clone() };
        assert!(obstacles("10.244.0.0/16", &small).contains("at least a /26"));
        let both = Bridge {
            addresses: ["10.244.1.1/24", "fd00:1::1/64"].map(|net| net.parse().unwrap()).to_vec(),
            ..none
        };
        assert!(obstacles("10.244.0.0/16", &both).contains("IPv6"));
        assert!(obstacles("10.244.0.0/16", &Bridge::default()).contains("start a pod here first"));
    }
}
