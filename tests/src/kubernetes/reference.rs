//! Installs the CNI reference plugins, to verify that a cluster works before weft is tested in it.

use std::path::Path;

use anyhow::{Context, Result};
use serde_json::{Value, json};

use super::KubeCluster;
use super::family::Family;
use super::kubectl::write_json;
use super::node::KubeNode;
use crate::executables;

const PLUGIN_DIR: &str = "/usr/lib/cni";

/// Returns the pod subnet of node `number`.
fn subnet(family: Family, number: u8) -> String {
    match family {
        Family::V4 => format!("10.99.{number}.0/24"),
        Family::V6 => format!("fd00:99:0:{number}::/64"),
    }
}

/// Copies the plugins to a node.
pub fn copy(node: &KubeNode) -> Result<()> {
    for name in ["bridge", "host-local", "loopback", "portmap", "tuning"] {
        executables::copy(&Path::new(PLUGIN_DIR).join(name), &node.file("opt/cni/bin").join(name))
            .with_context(|| {
                format!("no {PLUGIN_DIR}/{name}: install containernetworking-plugins")
            })?;
    }
    Ok(())
}

/// Installs `bridge`, `host-local` and `portmap` on every node. Each node gets its own subnet and
/// routes to the subnets of the others.
pub fn install(cluster: &KubeCluster) -> Result<()> {
    for node in cluster.nodes() {
        copy(node)?;
        let others = cluster.nodes().iter().filter(|other| other.number() != node.number());
        for other in others {
            for family in cluster.families() {
                node.netns().ip(&format!(
                    "route replace {} via {}\n",
                    subnet(*family, other.number()),
                    other.address(*family)
                ))?;
            }
        }
        let each = |of: &dyn Fn(Family) -> Value| -> Vec<Value> {
            cluster.families().iter().map(|family| of(*family)).collect()
        };
        let conf = json!({
            "cniVersion": "0.4.0",
            "name": "reference",
            "plugins": [
                {
                    "type": "bridge",
                    "bridge": "cni0",
                    "isGateway": true,
                    "ipMasq": true,
                    "hairpinMode": true,
                    "ipam": {
                        "type": "host-local",
                        "ranges": each(&|family| json!([{"subnet": subnet(family, node.number())}])),
                        "routes": each(&|family| json!({"dst": family.default_cidr()})),
                    },
                },
                {"type": "portmap", "capabilities": {"portMappings": true}},
            ],
        });
        write_json(&node.file("etc/cni/net.d/10-reference.conflist"), &conf)?;
    }
    Ok(())
}
