//! The CNI configuration that the agent installs for the container runtime.

use serde_json::json;

use crate::names;

/// The settings in the CNI conflist that can differ between nodes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ConflistOptions {
    /// Address of the agent's HTTP API.
    pub agent_addr: String,
    /// Run directory, as the host sees it.
    pub run_dir: String,
    /// Whether `FAST_PATH` is on, so that pods get a qdisc for its eBPF programs.
    pub fast_path: bool,
}

impl Default for ConflistOptions {
    fn default() -> Self {
        Self {
            agent_addr: names::HTTP_ADDR.to_owned(),
            run_dir: names::RUN_DIR.to_owned(),
            fast_path: false,
        }
    }
}

/// The value of `cniVersion`, which is the only version key that libcni before 1.2 reads. libcni
/// before 1.0 (containerd 1.5, Multus 3) cannot parse newer results, so with a higher version every
/// pod would fail after the plugin had already set it up.
pub const OLDEST_VERSION: &str = "0.4.0";

/// Returns the text of the conflist. Libraries that support `cniVersions` choose the highest listed
/// version that they support, and call STATUS with 1.1.0.
///
/// `disableGC` is set because runtimes send a DEL for every container that they do not know under
/// this network name, even if it is running. CRI-O looks up all pods under another name once Multus
/// is installed, and it never knows podman's containers. The agent detects leftovers by itself.
pub fn conflist(options: &ConflistOptions) -> String {
    let mut plugin = json!({
        "type": "weft",
        "capabilities": { "portMappings": true, "bandwidth": true, "dns": true },
    });
    if options.agent_addr != names::HTTP_ADDR {
        plugin["agentAddr"] = json!(options.agent_addr);
    }
    if options.run_dir != names::RUN_DIR {
        plugin["runDir"] = json!(options.run_dir);
    }
    if options.fast_path {
        plugin["fastPath"] = json!(true);
    }
    let list = json!({
        "cniVersion": OLDEST_VERSION,
        "cniVersions": [OLDEST_VERSION, "1.0.0", "1.1.0"],
        "disableGC": true,
        "name": "weft",
        "plugins": [plugin],
    });
    let mut text = format!("{list:#}");
    text.push('\n');
    text
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cni::Conf;

    #[test]
    fn defaults_are_left_out() {
        let value: serde_json::Value =
            serde_json::from_str(&conflist(&ConflistOptions::default())).unwrap();
        assert_eq!(
            value,
            json!({
                "cniVersion": "0.4.0", "cniVersions": ["0.4.0", "1.0.0", "1.1.0"],
                "name": "weft", "disableGC": true,
                "plugins": [{"type": "weft", "capabilities": {"portMappings": true, "bandwidth": true, "dns": true}}],
            })
        );
    }

    #[test]
    fn the_plugin_reads_it_back() {
        let options = ConflistOptions {
            agent_addr: "127.0.0.1:7784".into(),
            run_dir: "/run/other".into(),
            fast_path: true,
        };
        let list: serde_json::Value = serde_json::from_str(&conflist(&options)).unwrap();
        // Like a runtime, insert the name and version into the plugin's object.
        let mut plugin = list["plugins"][0].clone();
        plugin["name"] = list["name"].clone();
        plugin["cniVersion"] = list["cniVersion"].clone();
        let conf = Conf::parse(plugin.to_string().as_bytes()).unwrap();
        assert_eq!(conf.agent_addr.as_deref(), Some("127.0.0.1:7784"));
        assert_eq!(conf.run_dir.as_deref(), Some("/run/other"));
        assert!(conf.fast_path);
    }
}
