//! Addresses of other nodes' pods that the API server does not tell yet. It learns them only once
//! all containers of a pod have started; until then the word of the pod's node counts.

use std::collections::BTreeSet;
use std::net::IpAddr;

use super::known::{Known, Touched};
use crate::objects::{Pod, PodRef, Text};
use weft_host::collections::CollectTree;

/// What a node says of an address in its own blocks.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PodAddressReport {
    /// The address.
    pub address: IpAddr,
    /// Name of the node.
    pub node: Text,
    /// The pod that has it, and its uid, if the runtime gave one; `None`: no pod has it.
    pub holder: Option<(PodRef, Option<Text>)>,
}

/// A pod of which its node has told more addresses than the API server.
#[derive(Debug)]
pub(super) struct NodeReportedAddresses {
    uid: Text,
    /// What the API server has told. Once it tells something else, that alone counts.
    told: Box<[IpAddr]>,
    /// What the node has told.
    pub(super) more: BTreeSet<IpAddr>,
}

impl NodeReportedAddresses {
    fn all(&self) -> Box<[IpAddr]> {
        let all: BTreeSet<IpAddr> = self.told.iter().chain(&self.more).copied().collect_tree();
        all.into_iter().collect()
    }
}

impl Known {
    /// Takes the word of a node. It counts only for pods that the API server has placed on that
    /// node: only from there their labels are known.
    pub(super) fn take_report(&mut self, word: PodAddressReport, touched: &mut Touched) {
        let PodAddressReport { address, node, holder } = word;
        let holder = holder.and_then(|(key, uid)| {
            let pod = self.pod(&key)?;
            let meant = pod.node.as_ref() == Some(&node) && uid.is_none_or(|uid| pod.has_uid(&uid));
            meant.then_some(key)
        });
        let had = self.reported.iter().find(|(_, reported)| reported.more.contains(&address));
        let had = had.map(|(key, _)| key.clone());
        if had == holder {
            return;
        }
        if let Some(key) = had {
            self.revise(&key, touched, |more| more.remove(&address));
        }
        if let Some(key) = holder {
            self.revise(&key, touched, |more| more.insert(address));
        }
    }

    fn revise(
        &mut self,
        key: &PodRef,
        touched: &mut Touched,
        change: impl FnOnce(&mut BTreeSet<IpAddr>) -> bool,
    ) {
        let Some(mut pod) = self.pod(key).cloned() else { return };
        let reported = self.reported.entry(key.clone()).or_insert_with(|| NodeReportedAddresses {
            uid: pod.uid.clone(),
            told: pod.addresses.clone(),
            more: BTreeSet::new(),
        });
        change(&mut reported.more);
        pod.addresses = reported.all();
        if reported.more.iter().all(|ip| reported.told.contains(ip)) {
            self.reported.remove(key);
        }
        self.set_pod(key, Some(pod), touched);
    }

    /// Adds to a pod, as the API server tells it, the addresses that only its node has told.
    pub(super) fn complete(&mut self, pod: &mut Pod) {
        let Some(reported) = self.reported.get(&pod.key) else { return };
        if reported.uid == pod.uid && reported.told == pod.addresses {
            pod.addresses = reported.all();
        } else {
            self.reported.remove(&pod.key);
        }
    }
}
