//! What runtimes remember of the interfaces that network plugins have made: libcni keeps a file for each
//! attachment, until its DEL. Pure, but for [`read`].

use std::fs;
use std::net::IpAddr;
use std::path::{Path, PathBuf};

use ipnet::IpNet;
use serde_json::Value;
use weft_proto::api::PortMapping;
use weft_proto::attachment::AttachmentKey;
use weft_proto::cni::port_mappings;

/// Cache directories below `CNI_CACHE_DIR`: of containerd and CRI-O, of cri-dockerd, and of Multus.
const RESULT_DIRS: [&str; 3] = ["results", "cache/results", "multus/results"];
/// Larger files are none of libcni's.
const MOST_BYTES: u64 = 1 << 20;

/// An interface that a plugin has made.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Attached {
    pub(crate) key: AttachmentKey,
    /// Name of its network, and the file that says all this.
    pub(crate) network: String,
    pub(crate) file: PathBuf,
    /// `namespace/name` and uid.
    pub(crate) pod: Option<String>,
    pub(crate) uid: Option<String>,
    pub(crate) addresses: Vec<IpAddr>,
    /// The other end, on the node. Empty if the plugin has not told it.
    pub(crate) host_ifname: String,
    /// Of the pod's end, once the kernel was asked.
    pub(crate) mac: [u8; 6],
    pub(crate) port_mappings: Vec<PortMapping>,
}

/// Reads all cached attachments below `dir`, newest first.
///
/// The order matters because entries outlive a reboot, and Canal gives the new sandbox of a pod the
/// same interface name as the old one.
pub(crate) fn read(dir: &Path) -> Vec<Attached> {
    let dirs = RESULT_DIRS.iter().filter_map(|results| fs::read_dir(dir.join(results)).ok());
    let mut found = Vec::new();
    for entry in dirs.flatten().flatten() {
        let small = entry.metadata().ok().filter(|file| file.is_file() && file.len() <= MOST_BYTES);
        let Some(modified) = small.and_then(|file| file.modified().ok()) else { continue };
        // One that goes at this moment is of a pod that does.
        let text = fs::read(entry.path()).unwrap_or_default();
        found.extend(parse(&text).map(|pod| (modified, Attached { file: entry.path(), ..pod })));
    }
    found.sort_by_key(|(modified, _)| std::cmp::Reverse(*modified));
    found.into_iter().map(|(_, pod)| pod).collect()
}

/// One file. Nothing if it is of another kind.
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
    // The node's end comes right before the pod's: before it may be a bridge, after it the device of
    // the plugin `bandwidth`. Older plugins of Calico name no end of the pod's.
    let inside = interfaces.iter().position(|link| string(&link["sandbox"]).is_some());
    let outside = inside.map_or(Some(0), |at| at.checked_sub(1)).and_then(|at| interfaces.get(at));
    let host_ifname = outside.and_then(|link| string(&link["name"])).unwrap_or_default();
    let addresses = list(&result["ips"]);
    let addresses = addresses.iter().filter_map(|ip| ip["address"].as_str()?.parse::<IpNet>().ok());
    let mappings = port_mappings(&list(&file["capabilityArgs"]["portMappings"]));
    Some(Attached {
        pod: arg("K8S_POD_NAME")
            .map(|name| format!("{}/{name}", arg("K8S_POD_NAMESPACE").unwrap_or_default())),
        uid: arg("K8S_POD_UID"),
        addresses: addresses.map(|net| net.addr()).collect(),
        host_ifname,
        mac: [0; 6],
        network: string(&file["networkName"]).unwrap_or_default(),
        file: PathBuf::new(),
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
        assert_eq!((found.host_ifname.as_str(), found.network.as_str()), ("veth1a2b3c4d", "cbr0"));
        assert_eq!(found.addresses, ["10.244.1.10".parse::<IpAddr>().unwrap()]);
        let ports: Vec<u16> = found.port_mappings.iter().map(|it| it.host_port).collect();
        assert_eq!(ports, [8080]);
    }

    #[test]
    fn the_end_on_the_node_is_found_among_other_devices() {
        let end = |interfaces: Value| {
            let mut file = flannel();
            file["result"]["interfaces"] = interfaces;
            parse(file.to_string().as_bytes()).unwrap().host_ifname
        };
        let inside = json!({"name": "eth0", "sandbox": "/var/run/netns/cni-1"});
        let limited = json!([{"name": "cni0"}, {"name": "veth1"}, inside, {"name": "bwp0123"}]);
        assert_eq!(end(limited), "veth1");
        assert_eq!(end(json!([{"name": "cali1"}, inside])), "cali1");
        assert_eq!(end(json!([{"name": "cali1"}, {"name": "bwp0123"}])), "cali1");
        assert_eq!(end(json!([inside])), "", "as for `lo`");
        assert_eq!(end(Value::Null), "", "as of Weave Net");
    }

    #[test]
    fn files_of_another_kind_are_left_out() {
        let mut file = flannel();
        file["kind"] = json!("cniCacheV2");
        assert_eq!(parse(file.to_string().as_bytes()), None);
        assert_eq!(parse(b"{"), None);
    }
}
