//! Addresses of remote pods that the API server does not report yet. It learns them only after all
//! containers of a pod have started, so until then the report of the pod's node is used.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;

use crate::objects::{Pod, PodRef, Text};
use crate::world::cluster_state::{ClusterState, Touched};

/// A node's report of which pod has an address in one of its blocks.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PodAddressReport {
    /// The address.
    pub address: IpAddr,
    /// Name of the node.
    pub node: Text,
    /// The pod that has the address, with its UID if the runtime provided one. `None` if no pod has
    /// it.
    pub holder: Option<(PodRef, Option<Text>)>,
}

/// The addresses of a pod for which its node has reported more than the API server.
#[derive(Debug)]
pub(in crate::world) struct NodeReportedAddresses {
    uid: Text,
    /// The addresses from the API server. Once they change, the node's reports are discarded.
    from_api: Box<[IpAddr]>,
    /// The addresses that the node reported.
    pub(in crate::world) from_node: BTreeSet<IpAddr>,
}

impl NodeReportedAddresses {
    fn all(&self) -> Box<[IpAddr]> {
        let all: BTreeSet<IpAddr> = self.from_api.iter().chain(&self.from_node).copied().collect();
        all.into_iter().collect()
    }
}

impl ClusterState {
    /// Records a node's report of which pod has an IP address. It is accepted only for a pod that
    /// the API server has scheduled on that node, because only the API server provides the pod's
    /// labels.
    pub(in crate::world) fn apply_report(
        &mut self,
        report: PodAddressReport,
        touched: &mut Touched,
    ) {
        let PodAddressReport { address, node, holder } = report;
        let holder = holder.and_then(|(key, uid)| {
            let pod = self.pod(&key)?;
            let is_match =
                pod.node.as_ref() == Some(&node) && uid.is_none_or(|uid| pod.has_uid(&uid));
            is_match.then_some(key)
        });
        let previous =
            self.reported.iter().find(|(_, reported)| reported.from_node.contains(&address));
        let previous = previous.map(|(key, _)| key.clone());
        if previous == holder {
            return;
        }
        if let Some(key) = previous {
            self.update_reported(&key, touched, |addresses| addresses.remove(&address));
        }
        if let Some(key) = holder {
            self.update_reported(&key, touched, |addresses| addresses.insert(address));
        }
    }

    fn update_reported(
        &mut self,
        key: &PodRef,
        touched: &mut Touched,
        change: impl FnOnce(&mut BTreeSet<IpAddr>) -> bool,
    ) {
        let Some(mut pod) = self.pod(key).cloned() else { return };
        let reported = self.reported.entry(key.clone()).or_insert_with(|| NodeReportedAddresses {
            uid: pod.uid.clone(),
            from_api: pod.addresses.clone(),
            from_node: BTreeSet::new(),
        });
        change(&mut reported.from_node);
        pod.addresses = reported.all();
        if reported.from_node.iter().all(|ip| reported.from_api.contains(ip)) {
            self.reported.remove(key);
        }
        self.set_pod(key, Some(pod.into()), touched);
    }

    /// Adds the addresses that only its node has reported to a pod from the API server.
    pub(in crate::world) fn add_reported_addresses(&mut self, pod: &mut Arc<Pod>) {
        let Some(reported) = self.reported.get(&pod.key) else { return };
        if reported.uid == pod.uid && reported.from_api == pod.addresses {
            Arc::make_mut(pod).addresses = reported.all();
        } else {
            self.reported.remove(&pod.key);
        }
    }
}
