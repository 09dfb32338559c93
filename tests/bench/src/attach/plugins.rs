//! The plugins under test: weft with and without host ports, and the reference plugins.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use anyhow::Result;
use serde_json::{Value, json};
use weft_lab::netns::Netns;
use weft_lab::pods::{CniCall, IFNAME, Shim};
use weft_tests::reference::{PortChain, Reference, port_mappings};

/// An unattached pod namespace with a unique number.
pub(crate) struct Sandbox {
    pub(crate) netns: Netns,
    pub(crate) number: u16,
}

/// A CNI plugin or plugin chain to benchmark.
pub(crate) trait Plugin: Sync {
    /// Runs ADD and returns the time from process start to exit.
    fn add(&self, sandbox: &Sandbox) -> Result<Duration>;
    fn del(&self, sandbox: &Sandbox) -> Result<Duration>;
}

impl Plugin for Reference {
    fn add(&self, sandbox: &Sandbox) -> Result<Duration> {
        self.call("ADD", &sandbox.netns)
    }

    fn del(&self, sandbox: &Sandbox) -> Result<Duration> {
        self.call("DEL", &sandbox.netns)
    }
}

/// The weft plugin of one node.
pub(crate) struct Weft {
    pub(crate) shim: Shim,
    /// Whether each pod gets a host port.
    pub(crate) ports: bool,
}

fn host_port(sandbox: &Sandbox) -> u16 {
    20_000 + sandbox.number
}

impl Weft {
    fn call(&self, verb: &str, sandbox: &Sandbox) -> Result<Duration> {
        let mut conf = self.shim.conf("1.0.0");
        if self.ports {
            conf["runtimeConfig"] = json!({ "portMappings": port_mappings(host_port(sandbox)) });
        }
        let name = sandbox.netns.name();
        let output = self.shim.call(&CniCall {
            verb,
            container_id: name,
            ifname: IFNAME,
            netns: Some(sandbox.netns.path()),
            args: &format!("IgnoreUnknown=1;K8S_POD_NAMESPACE=bench;K8S_POD_NAME={name}"),
            conf,
        })?;
        Ok(output.ok(&format!("{verb} of {name}"))?.elapsed)
    }
}

impl Plugin for Weft {
    fn add(&self, sandbox: &Sandbox) -> Result<Duration> {
        self.call("ADD", sandbox)
    }

    fn del(&self, sandbox: &Sandbox) -> Result<Duration> {
        self.call("DEL", sandbox)
    }
}

/// The reference chain for host ports, with the ADD results that it needs for DEL.
pub(crate) struct Portmap {
    chain: PortChain,
    results: Mutex<BTreeMap<u16, Value>>,
}

impl Portmap {
    pub(crate) fn new(netns: Netns, directory: &Path) -> Result<Self> {
        Ok(Self { chain: PortChain::new(netns, directory)?, results: Mutex::default() })
    }
}

impl Plugin for Portmap {
    fn add(&self, sandbox: &Sandbox) -> Result<Duration> {
        let (elapsed, result) = self.chain.add(&sandbox.netns, host_port(sandbox))?;
        let mut results = self.results.lock().unwrap_or_else(PoisonError::into_inner);
        results.insert(sandbox.number, result);
        Ok(elapsed)
    }

    fn del(&self, sandbox: &Sandbox) -> Result<Duration> {
        let result = {
            let mut results = self.results.lock().unwrap_or_else(PoisonError::into_inner);
            results.remove(&sandbox.number).unwrap_or_default()
        };
        self.chain.del(&sandbox.netns, host_port(sandbox), &result)
    }
}
