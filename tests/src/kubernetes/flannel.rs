//! A cluster that begins with flannel. What its agent and its plugin make is made here, with the
//! reference plugins that they use themselves.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;

use anyhow::{Context, Result};
use serde_json::json;
use weft_lab::flannel::{RANGE, tunnel};

use super::family::Family;
use super::kubectl::write_json;
use super::node::KubeNode;
use super::{KubeCluster, reference};

/// Name of its configuration file.
pub const CONFLIST: &str = "10-flannel.conflist";

/// Passes every call on to `bridge`, as flannel's plugin does.
const PLUGIN: &str = "#!/bin/sh\nexec /opt/cni/bin/bridge </etc/cni/flannel.json\n";

/// Wires all nodes, and gives the runtimes their network.
pub fn install(cluster: &KubeCluster) -> Result<()> {
    let place = |node: &KubeNode| (usize::from(node.number()), node.address(Family::V4));
    for node in cluster.nodes() {
        tunnel(
            node.netns(),
            weft_proto::Family::V4,
            place(node),
            cluster.nodes().iter().map(place),
        )?;
        node.exec(&["sh", "-c", &rules(node.number())])?;
        reference::copy(node)?;
        let plugin = node.file("opt/cni/bin/flannel");
        fs::write(&plugin, PLUGIN).context("cannot write the plugin")?;
        fs::set_permissions(&plugin, Permissions::from_mode(0o755))?;
        let bridge = json!({
            "cniVersion": "0.3.1", "name": "cbr0", "type": "bridge", "bridge": "cni0", "mtu": 1450,
            "isGateway": true, "isDefaultGateway": true, "hairpinMode": true, "ipMasq": false,
            "ipam": {
                "type": "host-local",
                "ranges": [[{"subnet": part(node.number())}]],
                "routes": [{"dst": RANGE}],
            },
        });
        write_json(&node.file("etc/cni/flannel.json"), &bridge)?;
        let conflist = json!({
            "cniVersion": "0.3.1", "name": "cbr0",
            "plugins": [
                {"type": "flannel", "delegate": {"hairpinMode": true, "isDefaultGateway": true}},
                {"type": "portmap", "capabilities": {"portMappings": true}},
            ],
        });
        write_json(&node.file("etc/cni/net.d").join(CONFLIST), &conflist)?;
    }
    Ok(())
}

/// What node `number` has of the pod network.
fn part(number: u8) -> String {
    format!("10.244.{number}.0/24")
}

/// A command that lets pods through, and hides them from all who are not in the pod network.
fn rules(number: u8) -> String {
    let own = part(number);
    format!(
        "iptables-restore --noflush <<END\n\
         *filter\n\
         :FLANNEL-FWD - [0:0]\n\
         -A FORWARD -m comment --comment \"flanneld forward\" -j FLANNEL-FWD\n\
         -A FLANNEL-FWD -s {RANGE} -j ACCEPT\n\
         -A FLANNEL-FWD -d {RANGE} -j ACCEPT\n\
         COMMIT\n\
         *nat\n\
         :FLANNEL-POSTRTG - [0:0]\n\
         -A POSTROUTING -m comment --comment \"flanneld masq\" -j FLANNEL-POSTRTG\n\
         -A FLANNEL-POSTRTG -m mark --mark 0x4000/0x4000 -j RETURN\n\
         -A FLANNEL-POSTRTG -s {own} -d {RANGE} -j RETURN\n\
         -A FLANNEL-POSTRTG -s {RANGE} -d {own} -j RETURN\n\
         -A FLANNEL-POSTRTG ! -s {RANGE} -d {own} -j RETURN\n\
         -A FLANNEL-POSTRTG -s {RANGE} ! -d 224.0.0.0/4 -j MASQUERADE --random-fully\n\
         -A FLANNEL-POSTRTG ! -s {RANGE} -d {RANGE} -j MASQUERADE --random-fully\n\
         COMMIT\n\
         END\n"
    )
}
