//! What runtimes remember of the interfaces that network plugins have made: libcni keeps a file for each
//! attachment, until its DEL. Pure, but for [`read`].

use std::fs;
use std::net::IpAddr;
use std::path::Path;

use ipnet::IpNet;
use serde_json::Value;
use weft_proto::api::PortMapping;
use weft_proto::attachment::AttachmentKey;
use weft_proto::cni::port_mappings;
use weft_proto::names::parse_mac;

/// Larger files are none of libcni's.
const MOST_BYTES: u64 = 1 << 20;

/// An interface that a plugin has made.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Attached {
    pub(crate) key: AttachmentKey,
    /// `namespace/name` and uid.
    pub(crate) pod: Option<String>,
    pub(crate) uid: Option<String>,
    pub(crate) addresses: Vec<IpAddr>,
    /// The other end, on the node. Empty if the plugin has not told it: then the next is not known, either.
    pub(crate) host_ifname: String,
    /// Of the pod's end.
    pub(crate) mac: [u8; 6],
    pub(crate) port_mappings: Vec<PortMapping>,
}

/// All that can be read in the cache of libcni, which is `dir`.
pub(crate) fn read(dir: &Path) -> std::io::Result<Vec<Attached>> {
    let mut found = Vec::new();
    for entry in fs::read_dir(dir.join("results"))?.flatten() {
        let small = entry.metadata().is_ok_and(|file| file.is_file() && file.len() <= MOST_BYTES);
        // One that goes at this moment is of a pod that does.
        let text = if small { fs::read(entry.path()).unwrap_or_default() } else { Vec::new() };
        found.extend(parse(&text));
    }
    found.sort_by(|a, b| a.key.cmp(&b.key));
    Ok(found)
}

/// One file. Nothing if it is of another kind, or of an interface without an end on the node, as `lo`.
pub(crate) fn parse(text: &[u8]) -> Option<Attached> {
    let file: Value = serde_json::from_slice(text).ok()?;
    let string = |value: &Value| value.as_str().filter(|text| !text.is_empty()).map(str::to_owned);
    if file["kind"] != "cniCacheV1" {
        return None;
    }
    let key = AttachmentKey {
        container_id: string(&file["containerId"])?,
        ifname: string(&file["ifName"])?,
    };
    let list = |value: &'_ Value| value.as_array().cloned().unwrap_or_default();
    let arg = |name: &str| {
        let args = list(&file["cniArgs"]);
        args.iter().find(|pair| pair[0] == name).and_then(|pair| string(&pair[1]))
    };
    let result = &file["result"];
    let interfaces = list(&result["interfaces"]);
    let (host_ifname, mac) = if interfaces.is_empty() {
        (String::new(), [0; 6])
    } else {
        let is_inside = |link: &&Value| {
            link["name"] == key.ifname.as_str() && string(&link["sandbox"]).is_some()
        };
        let inside = interfaces.iter().find(is_inside)?;
        // The bridge is listed as well, before the pod's two ends.
        let mut outside = interfaces.iter().filter(|link| string(&link["sandbox"]).is_none()).rev();
        (string(&outside.next()?["name"])?, parse_mac(inside["mac"].as_str()?)?)
    };
    let addresses = list(&result["ips"]);
    let addresses = addresses.iter().filter_map(|ip| ip["address"].as_str()?.parse::<IpNet>().ok());
    let mappings = port_mappings(&list(&file["capabilityArgs"]["portMappings"]));
    Some(Attached {
        pod: arg("K8S_POD_NAME")
            .map(|name| format!("{}/{name}", arg("K8S_POD_NAMESPACE").unwrap_or_default())),
        uid: arg("K8S_POD_UID"),
        addresses: addresses.map(|net| net.addr()).collect(),
        host_ifname,
        mac,
        port_mappings: mappings.ok()?,
        key,
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// As containerd with flannel's plugin has it.
    pub(crate) fn flannel() -> Value {
        json!({
            "kind": "cniCacheV1",
            "containerId": "0123abcd",
            "config": "eyJuYW1lIjoiY2JyMCJ9",
            "ifName": "eth0",
            "networkName": "cbr0",
            "netns": "/var/run/netns/cni-1",
            "cniArgs": [
                ["IgnoreUnknown", "1"],
                ["K8S_POD_NAMESPACE", "shop"],
                ["K8S_POD_NAME", "db-0"],
                ["K8S_POD_INFRA_CONTAINER_ID", "0123abcd"],
                ["K8S_POD_UID", "u-1"]
            ],
            "capabilityArgs": {
                "dns": {},
                "portMappings": [
                    {"hostPort": 8080, "containerPort": 80, "protocol": "tcp", "hostIP": ""},
                    {"hostPort": 0, "containerPort": 81, "protocol": "tcp", "hostIP": ""}
                ]
            },
            "result": {
                "cniVersion": "0.3.1",
                "dns": {},
                "interfaces": [
                    {"mac": "5a:00:00:00:00:01", "name": "cni0"},
                    {"mac": "5a:00:00:00:00:02", "name": "veth1a2b3c4d"},
                    {"mac": "5a:00:00:00:00:03", "name": "eth0", "sandbox": "/var/run/netns/cni-1"}
                ],
                "ips": [{
                    "address": "10.244.1.10/24", "gateway": "10.244.1.1", "interface": 2,
                    "version": "4"
                }],
                "routes": [{"dst": "10.244.0.0/16"}, {"dst": "0.0.0.0/0", "gw": "10.244.1.1"}]
            }
        })
    }

    #[test]
    fn an_interface_of_flannel_is_known_with_its_pod() {
        let found = parse(flannel().to_string().as_bytes()).unwrap();
        assert_eq!(found.key.to_string(), "0123abcd/eth0");
        assert_eq!((found.pod.as_deref(), found.uid.as_deref()), (Some("shop/db-0"), Some("u-1")));
        assert_eq!((found.host_ifname.as_str(), found.mac[5]), ("veth1a2b3c4d", 3));
        assert_eq!(found.addresses, ["10.244.1.10".parse::<IpAddr>().unwrap()]);
        let ports: Vec<u16> = found.port_mappings.iter().map(|it| it.host_port).collect();
        assert_eq!(ports, [8080]);
    }

    #[test]
    fn what_has_no_end_on_the_node_is_left_out() {
        let with = |path: &str, value: Value| {
            let mut file = flannel();
            *file.pointer_mut(path).unwrap() = value;
            parse(file.to_string().as_bytes())
        };
        assert!(with("/ifName", json!("eth0")).is_some());
        assert_eq!(with("/kind", json!("cniCacheV2")), None);
        assert_eq!(with("/ifName", json!("lo")), None);
        assert_eq!(with("/result/interfaces", json!([{"name": "eth0", "sandbox": "x"}])), None);
        assert_eq!(with("/result/interfaces/2/mac", json!("5a")), None);
        assert_eq!(parse(b"{"), None);
        // As of Weave Net.
        let addresses_only =
            with("/result", json!({"ips": [{"address": "10.32.0.5/12"}]})).unwrap();
        assert_eq!((addresses_only.host_ifname.as_str(), addresses_only.addresses.len()), ("", 1));
    }
}
