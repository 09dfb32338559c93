//! Notices a runtime that reads its CNI configuration from another directory, as that of MicroK8s
//! does, or looks for the plugin in another one. The agent is ready then, but no pod ever asks it.
//! Only the Node's condition `Ready` tells. It does not tell of the plugin before containerd 2.1.

use std::path::Path;
use std::time::{Duration, Instant};

use weft_proto::api::{Condition, Health, Reason};

use crate::pods::cni::CONFLIST;
use weft_kube::node::Node;

/// A runtime sees a new file at once; until the Node says so, some seconds pass.
const PATIENCE: Duration = Duration::from_secs(60);
/// What runtimes without a configuration say: containerd, CRI-O, cri-dockerd. And one without the
/// plugin.
const WORDS: [&str; 4] = [
    "cni plugin not initialized",
    "no cni configuration file",
    "cni config uninitialized",
    "failed to find plugin \"weft\"",
];

/// Since when the Node says so although there is a configuration.
#[derive(Debug, Default)]
pub(crate) struct Unread(Option<Instant>);

impl Unread {
    /// `installed`: where the configuration is, once there is one.
    pub(crate) fn update(
        &mut self,
        node: &Node,
        installed: Option<&Path>,
        now: Instant,
    ) -> Option<Condition> {
        let unread = |message: &str| {
            let message = message.to_lowercase();
            WORDS.iter().any(|words| message.contains(words))
        };
        let ready = node.status.conditions.iter().find(|c| c.kind == "Ready");
        let told = ready.filter(|c| c.status != "True" && unread(&c.message));
        let (Some(told), Some(directory)) = (told, installed) else {
            self.0 = None;
            return None;
        };
        let since = *self.0.get_or_insert(now);
        (now.saturating_duration_since(since) >= PATIENCE).then(|| {
            Condition::new(
                Health::Broken,
                Reason::CniUnread,
                format!(
                    "the runtime does not read {}, or does not find the plugin: the Node says `{}`",
                    directory.join(CONFLIST).display(),
                    told.message
                ),
                "give the manifest's volumes cni-conf and cni-bin the runtime's directories: `crictl info` \
                 names them (confDir, binDir)",
            )
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_runtime_that_reads_elsewhere_is_named_after_a_minute() {
        let node = |status: &str, message: &str| -> Node {
            let ready =
                serde_json::json!({ "type": "Ready", "status": status, "message": message });
            serde_json::from_value(serde_json::json!({ "status": { "conditions": [ready] } }))
                .unwrap()
        };
        let containerd = "container runtime network not ready: NetworkReady=false \
                          reason:NetworkPluginNotReady message:Network plugin returns error: cni plugin \
                          not initialized";
        let crio = "Network plugin returns error: No CNI configuration file in /etc/cni/other/. Has your \
                    network provider started?";
        let debian = "container runtime network not ready: NetworkReady=false \
                      reason:NetworkPluginNotReady message:Network plugin returns error: failed to \
                      find plugin \"weft\" in path [/usr/lib/cni]";
        let (start, here) = (Instant::now(), Some(Path::new("/etc/cni/net.d")));
        let at = |s| start + Duration::from_secs(s);
        for message in [containerd, crio, debian] {
            let (unready, mut unread) = (node("False", message), Unread::default());
            // Before there is a configuration that is right.
            assert_eq!(unread.update(&unready, None, at(0)), None);
            assert_eq!(unread.update(&unready, here, at(90)), None);
            assert_eq!(unread.update(&unready, here, at(149)), None);
            let found = unread.update(&unready, here, at(150)).unwrap();
            assert!(found.message.contains("/etc/cni/net.d/10-weft.conflist"), "{found:?}");
            assert!(found.message.contains(message));
            assert_eq!(unread.update(&node("True", "kubelet is ready"), here, at(160)), None);
            assert_eq!(unread.update(&unready, here, at(170)), None, "it counts anew");
        }
        let other = node("False", "PLEG is not healthy");
        let mut unread = Unread::default();
        assert!([0, 100].into_iter().all(|s| unread.update(&other, here, at(s)).is_none()));
    }
}
