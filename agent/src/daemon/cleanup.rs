//! `agent cleanup`: everything of ours goes from this machine, and from its Node.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use nix::unistd::geteuid;
use serde_json::json;
use weft_proto::attachment::Alias;
use weft_proto::names;

use crate::cli::Cleaned;
use crate::nodes::peers::PeerBook;
use crate::pods::cni;
use weft_config::Config;
use weft_dataplane::facts::accept_ra;
use weft_dataplane::host_parameters::{self, Former};
use weft_host::files;
use weft_kube::{Kube, cache, node};
use weft_netlink::sysctl;

const NOTES: [&str; 4] = [node::CLUSTER, node::JOIN, node::NODE_ID, node::UNDERLAY];
/// How long the API server may take.
const ASK: Duration = Duration::from_secs(15);
/// Parameters that the version before sets to 0, and without whose 1, as the kernel begins, other
/// network plugins lose what kube-proxy redirects to a pod of the same node. Others may have set them,
/// and want the 0: so they are only named. The next version leaves them out.
const BRIDGED: [&str; 2] =
    ["net.bridge.bridge-nf-call-iptables", "net.bridge.bridge-nf-call-ip6tables"];
/// To these weft sets 1. The kernel begins with 0.
const FORWARD4: &str = "net.ipv4.ip_forward";
const FORWARD6: &str = "net.ipv6.conf.all.forwarding";
const TRACKING: [&str; 4] = [
    "net.netfilter.nf_conntrack_tcp_be_liberal",
    "net.netfilter.nf_conntrack_acct",
    "net.netfilter.nf_conntrack_timestamp",
    "net.netfilter.nf_conntrack_tcp_ignore_invalid_rst",
];

/// Removes everything of ours from this machine's kernel and host directories, and the
/// annotations from its Node where that can be reached. What stays is said, with the command
/// that ends it. An agent that runs would put everything back: the command line has looked.
pub fn cleanup(config: &Config) -> Result<Cleaned> {
    if !geteuid().is_root() {
        bail!("only root can remove weft: `sudo agent cleanup`");
    }
    let mut cleaned = cni::uninstall(config);
    let there = [names::BRIDGE, names::VXLAN]
        .iter()
        .any(|device| Path::new("/sys/class/net").join(device).exists());
    // An earlier try may have failed after it had removed the devices.
    let was_here = there || config.run_dir.join(names::LEASES_FILE).exists();
    let attached = weft_dataplane::attached().unwrap_or_default();
    let mut errors = Vec::new();
    match weft_policy::engine::remove() {
        Ok(true) => cleaned.removed.push("nftables table of network policy".to_owned()),
        Ok(false) => {}
        Err(error) => errors.push(error.to_string()),
    }
    match weft_dataplane::wireguard::remove() {
        Ok(true) => cleaned.removed.push("WireGuard device, with its rules and routes".to_owned()),
        Ok(false) => {}
        Err(error) => errors.push(error.to_string()),
    }
    if let Err(more) = weft_dataplane::cleanup() {
        errors.extend(more.iter().map(ToString::to_string));
    }
    if !errors.is_empty() {
        bail!("not everything could be removed from the kernel: {}", errors.join("; "));
    }
    if there {
        cleaned
            .removed
            .push("bridge, VXLAN device, routes, pod interfaces and nftables tables".to_owned());
    }
    if was_here {
        cleaned.left.extend(stranded(&attached));
        let former = host_parameters::read(&config.run_dir);
        let others = host_parameters::forwarders().unwrap_or_default();
        let (back, left) = parameters(former.as_ref(), &others);
        cleaned.removed.extend(back);
        cleaned.left.extend(left);
    }
    let known = config.state_dir.join(cache::FILE).exists();
    // In Kubernetes that is done once the Node is deleted.
    if !known && !PeerBook::open(&config.state_dir).places().is_empty() {
        cleaned.left.push(format!(
            "this node's addresses, if its cluster goes on: agent rmpeer {} on another node",
            config.node_name
        ));
    }
    for dir in [&config.run_dir, &config.state_dir] {
        if dir.join("identity.key").exists() || dir.join(names::TOKEN_FILE).exists() {
            files::remove_dir(dir).with_context(|| format!("cannot remove {}", dir.display()))?;
            cleaned.removed.push(dir.display().to_string());
        }
    }
    match remove_notes(config) {
        Ok(Some(removed)) => cleaned.removed.push(removed),
        Ok(None) => {}
        // Where the agent never was in Kubernetes, there are none.
        Err(_) if !known => {}
        Err(why) => cleaned.left.push(format!(
            "annotations and condition of Node {name} ({why}): kubectl annotate node {name} {}; \
             kubectl patch node {name} --subresource=status -p '{DELETE_CONDITION}'",
            NOTES.map(|note| format!("{note}-")).join(" "),
            name = config.node_name,
        )),
    }
    Ok(cleaned)
}

/// Pods that have lost their interface. containerd asks a network plugin before it ends one.
fn stranded(attached: &[Alias]) -> Option<String> {
    let name = |alias: &Alias| alias.pod.clone().unwrap_or_else(|| alias.key.to_string());
    let mut pods: Vec<String> = attached.iter().map(name).collect();
    pods.sort_unstable();
    pods.dedup();
    (!pods.is_empty()).then(|| {
        format!(
            "pods that have no network any more: {}: delete them; with containerd they end once \
             another network plugin is installed",
            pods.join(", ")
        )
    })
}

/// Sets back the host's parameters that weft has changed, where it is known what they were
/// (`former`). What was set back; and what stays, with the command that ends it. `others` are devices
/// that may need a host that forwards.
fn parameters(former: Option<&Former>, others: &[String]) -> (Vec<String>, Vec<String>) {
    let path = |name: &str| name.replace('.', "/");
    let is = |path: String, value: &str| sysctl::read([path]).values().any(|now| now == value);
    let (mut back, mut left) = (Vec::new(), Vec::new());
    for name in BRIDGED.into_iter().filter(|name| is(path(name), "0")) {
        left.push(format!(
            "{name} is 0, perhaps by an earlier version of weft; other network plugins need 1: \
             sysctl -w {name}=1"
        ));
    }
    for name in TRACKING.into_iter().chain([FORWARD4, FORWARD6]).filter(|name| is(path(name), "1"))
    {
        let was = former.map(|former| former.get(&path(name)).map_or("1", String::as_str));
        if was == Some("1") {
            continue;
        }
        let needed = !TRACKING.contains(&name) && !others.is_empty();
        if was.is_some() && !needed && sysctl::write(&path(name), "0").is_ok() {
            back.push(format!("the setting {name}=1: it is 0 again, as before weft"));
            continue;
        }
        let by = if was.is_some() { "as weft set it" } else { "perhaps by weft" };
        let why = match others {
            _ if TRACKING.contains(&name) => String::new(),
            [] => "; containers, virtual machines and routers need that".to_owned(),
            others => format!("; {} may need that", others.join(", ")),
        };
        left.push(format!(
            "{name} is 1, {by}, until the next reboot{why}; to set it back: sysctl -w {name}=0"
        ));
    }
    let devices = std::fs::read_dir("/proc/sys/net/ipv6/conf").into_iter().flatten().flatten();
    let mut devices: Vec<String> = devices
        .filter_map(|device| device.file_name().into_string().ok())
        .filter(|device| is(accept_ra(device), "2"))
        .collect();
    if !is(path(FORWARD6), "1") {
        // A host that does not forward takes what its router says at 1, too.
        let was = |device: &String| former.and_then(|former| former.get(&accept_ra(device)));
        devices.retain(|device| {
            let back = was(device).filter(|was| *was != "2");
            back.is_none_or(|was| sysctl::write(&accept_ra(device), was).is_err())
        });
    }
    let as_before = |device: &String| {
        former.is_some_and(|former| former.get(&accept_ra(device)).is_none_or(|was| was == "2"))
    };
    devices.retain(|device| !as_before(device));
    if !devices.is_empty() {
        // With slashes, as a device's name may have dots.
        let back: Vec<String> = devices.iter().map(|dev| format!("{}=1", accept_ra(dev))).collect();
        left.push(format!(
            "accept_ra is 2 for {}, by which a host that forwards keeps its IPv6 router; where this \
             one forwarded nothing before weft: sysctl -w net/ipv6/conf/all/forwarding=0 {}",
            devices.join(", "),
            back.join(" ")
        ));
    }
    (back, left)
}

/// The strategic merge patch that deletes the Node condition that weft writes.
const DELETE_CONDITION: &str =
    r#"{"status":{"conditions":[{"type":"NetworkUnavailable","$patch":"delete"}]}}"#;

/// Takes our annotations and condition off the Node; what was removed, or why that cannot be said.
fn remove_notes(config: &Config) -> Result<Option<String>, String> {
    let text = |e: &dyn std::fmt::Display| e.to_string();
    let runtime =
        tokio::runtime::Builder::new_current_thread().enable_all().build().map_err(|e| text(&e))?;
    let work = async {
        let kube = Kube::find(config)
            .map_err(|e| text(&e))?
            .ok_or("there is no way to the API server here")?;
        let Some(node) = kube.own_node().await.map_err(|e| text(&e))? else { return Ok(None) };
        let status = node.unmarked();
        let have = node.metadata.annotations.unwrap_or_default();
        let ours: Vec<_> = NOTES.iter().filter(|note| have.contains_key(**note)).collect();
        if ours.is_empty() && status.is_none() {
            return Ok(None);
        }
        let mut gone = json!({});
        for note in &ours {
            gone[**note] = serde_json::Value::Null;
        }
        let condition =
            if status.is_some() { ", and its condition NetworkUnavailable" } else { "" };
        let status = status.unwrap_or_else(|| json!({}));
        let patch = json!({ "metadata": { "annotations": gone }, "status": status });
        kube.patch_own_node(&patch).await.map_err(|e| text(&e))?;
        Ok(Some(format!("{} annotations of Node {}{condition}", ours.len(), config.node_name)))
    };
    runtime.block_on(async {
        let late = || format!("no answer in {} s", ASK.as_secs());
        tokio::time::timeout(ASK, work).await.unwrap_or_else(|_| Err(late()))
    })
}

#[cfg(test)]
mod tests {
    use weft_proto::attachment::{Alias, AttachmentKey};
    use weft_proto::names::LEASES_FILE;

    use super::{Former, cleanup, parameters, stranded};
    use weft_config::{Config, Flags, MapEnv};
    use weft_testkit::Ns;
    use weft_testkit::TempDir;

    #[test]
    fn pods_without_a_network_are_named() {
        let alias = |container: &str, pod: Option<&str>| Alias {
            key: AttachmentKey { container_id: container.into(), ifname: "eth0".into() },
            addresses: Vec::new(),
            pod: pod.map(Into::into),
            uid: None,
            origin: None,
        };
        assert_eq!(stranded(&[]), None);
        let said = stranded(&[alias("b1", Some("shop/db")), alias("c2", None)]).unwrap();
        assert!(said.contains("any more: c2/eth0, shop/db: delete"), "{said}");
    }

    #[test]
    fn parameters_are_named_with_the_way_back() {
        let ns = Ns::new("left");
        ns.sh("ip link add eth0.7 type veth peer name far
               cd /proc/sys/net && echo 1 >ipv6/conf/all/forwarding && echo 1 >ipv4/ip_forward
               echo 2 >ipv6/conf/eth0.7/accept_ra
               echo 1 >netfilter/nf_conntrack_tcp_be_liberal
               echo 0 | tee bridge/bridge-nf-call-ip*tables");
        let named = || ns.run(|| parameters(None, &[]));
        let (back, left) = named();
        assert_eq!(ns.sh("cat /proc/sys/net/bridge/bridge-nf-call-ip*tables"), "0\n0\n");
        assert_eq!((back.len(), left.len()), (0, 6), "{left:?}");
        for line in left {
            let (_, command) = line.rsplit_once(": ").unwrap();
            ns.sh(command);
        }
        assert_eq!(named(), (Vec::new(), Vec::new()));
    }

    #[test]
    fn parameters_are_as_before_unless_somebody_needs_them() {
        let ns = Ns::new("back");
        ns.sh("ip link add eth0 type veth peer name far");
        let all = ["ipv4/ip_forward", "ipv6/conf/all/forwarding", "ipv6/conf/eth0/accept_ra"];
        let set = || {
            ns.sh("cd /proc/sys/net && echo 1 >ipv6/conf/all/forwarding && echo 1 >ipv4/ip_forward
                   echo 2 >ipv6/conf/eth0/accept_ra
                   echo 1 >netfilter/nf_conntrack_tcp_be_liberal");
        };
        let there = || ns.sh(&format!("cd /proc/sys/net && cat {}", all.join(" ")));
        let former = |values: [&str; 3]| -> Former {
            let values = all.iter().zip(values);
            values.map(|(path, value)| (format!("net/{path}"), value.to_owned())).collect()
        };
        let (host, router) = (former(["0", "0", "1"]), former(["1", "1", "2"]));
        set();
        let (back, left) = ns.run(|| parameters(Some(&host), &[]));
        assert_eq!((back.len(), left), (2, Vec::new()), "{back:?}");
        assert_eq!(there(), "0\n0\n1\n");
        // It has always been so.
        set();
        assert_eq!(ns.run(|| parameters(Some(&router), &[])), (Vec::new(), Vec::new()));
        assert_eq!(there(), "1\n1\n2\n");
        let (back, left) = ns.run(|| parameters(Some(&host), &["docker0".to_owned()]));
        assert!(back.is_empty() && left[0].contains("docker0 may need that"), "{left:?}");
        assert_eq!(there(), "1\n1\n2\n");
    }

    #[test]
    fn a_second_try_names_what_the_first_one_has_left() {
        let (ns, dir) = (Ns::new("again"), TempDir::new());
        let path = dir.to_str().unwrap();
        let all = ["STATE_DIR", "RUN_DIR", "CNI_CONF_DIR", "CNI_BIN_DIR"];
        let env = MapEnv::new(all.map(|variable| (variable, path)));
        let config = Config::parse(&env, &Flags::new()).unwrap();
        // The devices are gone.
        ns.sh("echo 0 >/proc/sys/net/bridge/bridge-nf-call-iptables");
        let named = || {
            let left = ns.run(|| cleanup(&config)).unwrap().left;
            left.iter().any(|left| left.contains("bridge-nf-call-iptables"))
        };
        assert!(!named(), "no agent has run here");
        std::fs::write(dir.join(LEASES_FILE), "").unwrap();
        assert!(named());
    }
}
