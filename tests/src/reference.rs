//! Runs the CNI reference plugins `bridge`, `host-local` and `portmap` for comparison in
//! benchmarks.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Result, ensure};
use serde_json::{Value, json};
use weft_lab::netns::Netns;
use weft_lab::pods::{CniCall, CniOutput, IFNAME, Shim};

const PLUGIN_DIR: &str = "/usr/lib/cni";

/// `bridge` with `host-local` in one node's namespace.
#[derive(Debug, Clone)]
pub struct Reference {
    plugin: Shim,
    conf: Value,
}

impl Reference {
    /// Configures the plugins. `host-local` stores its allocations under `directory`.
    pub fn new(netns: Netns, directory: &Path) -> Result<Self> {
        let exe = PathBuf::from(PLUGIN_DIR).join("bridge");
        for plugin in ["bridge", "host-local", "portmap"] {
            ensure!(
                exe.with_file_name(plugin).is_file(),
                "{PLUGIN_DIR} has no {plugin}: install containernetworking-plugins"
            );
        }
        let conf = json!({
            "cniVersion": "1.0.0",
            "name": "reference",
            "type": "bridge",
            "bridge": "ref0",
            "isGateway": true,
            "ipam": {
                "type": "host-local",
                "dataDir": directory.join("host-local"),
                "ranges": [[{"subnet": "10.99.0.0/16"}]],
                "routes": [{"dst": "0.0.0.0/0"}],
            },
        });
        let plugin = Shim {
            exe,
            netns,
            run_dir: directory.to_path_buf(),
            agent: ([127, 0, 0, 1], 1).into(),
            fast_path: false,
        };
        Ok(Self { plugin, conf })
    }

    /// Invokes the plugin once and returns the time it took.
    pub fn call(&self, verb: &str, sandbox: &Netns) -> Result<Duration> {
        Ok(execute(&self.plugin, verb, sandbox, self.conf.clone())?.elapsed)
    }
}

fn execute(plugin: &Shim, verb: &str, sandbox: &Netns, conf: Value) -> Result<CniOutput> {
    let output = plugin.call(&CniCall {
        verb,
        container_id: sandbox.name(),
        ifname: IFNAME,
        netns: Some(sandbox.path()),
        args: "",
        conf,
    })?;
    output.ok(&format!("{verb} by the reference plugin {}", plugin.exe.display()))
}

/// `bridge` with masquerading, followed by `portmap`: the usual plugin chain for host ports.
#[derive(Debug, Clone)]
pub struct PortChain {
    bridge: Reference,
    portmap: Shim,
}

impl PortChain {
    /// Configures the chain. `host-local` stores its allocations under `directory`.
    pub fn new(netns: Netns, directory: &Path) -> Result<Self> {
        let mut bridge = Reference::new(netns, directory)?;
        bridge.conf["name"] = json!("reference-ports");
        bridge.conf["bridge"] = json!("ref1");
        bridge.conf["ipMasq"] = json!(true);
        bridge.conf["ipam"]["ranges"] = json!([[{"subnet": "10.98.0.0/16"}]]);
        let exe = bridge.plugin.exe.with_file_name("portmap");
        let portmap = Shim { exe, ..bridge.plugin.clone() };
        Ok(Self { bridge, portmap })
    }

    fn portmap_conf(&self, host_port: u16, prev_result: &Value) -> Value {
        json!({
            "cniVersion": "1.0.0",
            "name": "reference-ports",
            "type": "portmap",
            "capabilities": {"portMappings": true},
            "runtimeConfig": { "portMappings": port_mappings(host_port) },
            "prevResult": prev_result,
        })
    }

    /// Runs ADD for both plugins. Returns their total time and the result to pass to `del`.
    pub fn add(&self, sandbox: &Netns, host_port: u16) -> Result<(Duration, Value)> {
        let first = execute(&self.bridge.plugin, "ADD", sandbox, self.bridge.conf.clone())?;
        let conf = self.portmap_conf(host_port, &first.json);
        let second = execute(&self.portmap, "ADD", sandbox, conf)?;
        Ok((first.elapsed + second.elapsed, second.json))
    }

    /// Runs DEL for both plugins in reverse order and returns their total time.
    pub fn del(&self, sandbox: &Netns, host_port: u16, result: &Value) -> Result<Duration> {
        let conf = self.portmap_conf(host_port, result);
        let first = execute(&self.portmap, "DEL", sandbox, conf)?;
        let mut conf = self.bridge.conf.clone();
        conf["prevResult"] = result.clone();
        Ok(first.elapsed + execute(&self.bridge.plugin, "DEL", sandbox, conf)?.elapsed)
    }
}

/// Returns `portMappings` that map `host_port` to container port 80.
pub fn port_mappings(host_port: u16) -> Value {
    json!([{"hostPort": host_port, "containerPort": 80, "protocol": "tcp"}])
}
