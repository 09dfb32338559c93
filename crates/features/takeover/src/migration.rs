//! Drives this node's migration in the running agent: adopts the pods of the previous CNI plugin
//! and their addresses, and begins an undo or finishes the migration when that is requested.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, bail};
use ipnet::IpNet;
use weft_cluster::consensus::ConsensusHandle;
use weft_cluster::leases::{BackendError, IpamService, LeaseMetadata, LedgerClient, http_key};
use weft_config::Config;
use weft_dataplane::DataplaneHandle;
use weft_dataplane::takeover::suspend_portmap;
use weft_health::Conditions;
use weft_health::restart::RestartRequests;
use weft_host::machine;
use weft_kube::Kube;
use weft_pods::claims::AddressClaims;
use weft_pods::publisher::IntentPublisher;
use weft_proto::api::Reason;
use weft_proto::id::NodeId;
use weft_proto::ledger::{Op, Outcome};
use weft_proto::names;
use weft_proto::settings::Takeover;

use crate::conditions::{address_conflict, block_taken, blocks_missing, migrated, unfinished};
use crate::examine::survey_remaining;
use crate::kind::NetworkKind;
use crate::record::TakeoverRecord;
use crate::undo::{PROPAGATION_DELAY, hand_back_addresses, remove_old_network};
use crate::{cni_files, host_local, old_agent, restore};

/// Delay before a migration step is retried.
const STEP_RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// How long the voters may take to commit a proposal.
const PROPOSAL_TIMEOUT: Duration = Duration::from_secs(10);
/// Interval between searches for new pods of the old network.
const ADOPTION_INTERVAL: Duration = Duration::from_secs(5);

/// The migration of this node, from its start until the old network is removed or restored.
pub struct Migration {
    /// The agent's configuration.
    pub config: Arc<Config>,
    /// This node's ID.
    pub me: NodeId,
    /// This node's replica of the ledger.
    pub consensus: ConsensusHandle,
    /// This node's leases.
    pub ipam: Arc<IpamService>,
    /// Proposes changes to the ledger.
    pub ledger_client: Arc<dyn LedgerClient>,
    /// Programs and reads this node's kernel.
    pub dataplane: DataplaneHandle,
    /// The client for the API server, if this node is in Kubernetes.
    pub kube: Option<Kube>,
    /// Receives the conditions that this part of the agent raises.
    pub conditions: Arc<Conditions>,
    /// Requests a restart of the agent.
    pub restart: RestartRequests,
    /// Acquires specific addresses and blocks.
    pub claims: Arc<AddressClaims>,
    /// Passes leases and routes to the data plane.
    pub publisher: Arc<IntentPublisher>,
}

impl Migration {
    /// Moves all running pods of the previous CNI plugin to weft. Must run before the agent changes
    /// anything else.
    pub async fn adopt_at_startup(self: &Arc<Self>, record: TakeoverRecord) -> Result<()> {
        // Reserve the network and broadcast addresses of each subnet: adopted pods do not treat
        // them as hosts, and the first is also a tunnel's address. The last IPv6 address is not in
        // any block of this node.
        let subnets = record.predecessor().subnets;
        let last = subnets.iter().map(IpNet::broadcast).filter(IpAddr::is_ipv4);
        let reserved: Vec<IpAddr> = subnets.iter().map(IpNet::network).chain(last).collect();
        if !reserved.is_empty() {
            self.ipam.adopt(&http_key(&record.plugin), &reserved, &LeaseMetadata::default())?;
        }
        let shared = Arc::clone(self);
        let adopt_all = move || {
            record.predecessor().proxy_arp_for_pods()?;
            shared.release_stale_after_undo()?;
            shared.divert_old_ipam(&record);
            if shared.adopt(&record)? {
                shared.reserve_pending(&record);
            }
            anyhow::Ok(())
        };
        machine::blocking(adopt_all).await?
    }

    /// Drives the migration after startup. Claims only this node's share of the pod CIDR, because
    /// unowned blocks may belong to nodes that have not migrated yet. Then keeps adopting new pods
    /// of the old network, whose agent may rewrite its CNI configuration whenever it starts.
    pub async fn run(self: Arc<Self>, record: TakeoverRecord) {
        if self.config.takeover == Takeover::Undo {
            self.begin_undo(&record).await;
        }
        self.claim_blocks(&record).await;
        self.take_host_ports(&record).await;
        if self.config.takeover == Takeover::Finish {
            self.finish(&record).await;
        }
        self.conditions.set(Reason::OldNetwork, Some(migrated(&record)));
        loop {
            tokio::time::sleep(ADOPTION_INTERVAL).await;
            let (shared, old) = (Arc::clone(&self), record.clone());
            let adopted = machine::blocking(move || shared.adopt(&old)).await;
            match adopted {
                Ok(Ok(true)) => self.take_host_ports(&record).await,
                Ok(Ok(false)) => {}
                Ok(Err(error)) => {
                    tracing::warn!("cannot take over pods of {}: {error:#}", record.plugin);
                }
                Err(error) => tracing::warn!("cannot take over pods of {}: {error}", record.plugin),
            }
        }
    }

    /// Adopts all pods that are still on the old network: first their leases, which mark the
    /// addresses as in use, then their interfaces. Returns true if any pod was adopted.
    fn adopt(&self, record: &TakeoverRecord) -> Result<bool> {
        let plan = survey_remaining(&self.config, record)?;
        let (mut adopted, mut clashing) = (Vec::new(), Vec::new());
        for pod in plan.pods {
            let key = &pod.alias.key;
            let metadata = LeaseMetadata {
                pod: pod.alias.pod.clone(),
                uid: pod.alias.uid.clone(),
                host_ifname: names::host_ifname(&key.container_id, &key.ifname),
                port_mappings: pod.port_mappings,
                network: None,
                mac: None,
                names: Vec::new(),
            };
            match self.ipam.adopt(key, &pod.alias.addresses, &metadata) {
                Ok(()) => adopted.push(pod.alias),
                Err(BackendError::Conflict(why)) => {
                    clashing.push(format!(
                        "{} ({why})",
                        metadata.pod.unwrap_or_else(|| key.to_string())
                    ));
                }
                Err(error) => return Err(error.into()),
            }
        }
        self.conditions.set(
            Reason::TakeoverClash,
            clashing.first().map(|pod| address_conflict(pod, clashing.len())),
        );
        if adopted.is_empty() {
            return Ok(false);
        }
        restore::save_bridge_ports(&self.config, &adopted)?;
        self.divert_old_ipam(record);
        // Publish the pods before their veths get weft's alias, because the data plane deletes such a
        // veth if its intent lacks the pod. At startup, there is no intent yet, and this does nothing.
        self.publisher.publish_intent();
        weft_dataplane::takeover::adopt(&self.config.node_name, &adopted, &record.predecessor())?;
        tracing::info!(pods = adopted.len(), "taken over from {}", record.plugin);
        Ok(true)
    }

    /// Keeps the old network's IPAM away from the addresses that weft assigns next.
    fn divert_old_ipam(&self, record: &TakeoverRecord) {
        if record.kind() != NetworkKind::Weave
            && let Err(error) = host_local::move_cursor(&self.config, record)
        {
            tracing::debug!(%error, "cannot move host-local's allocation cursor");
        }
    }

    /// Reserves the addresses of pods that the previous CNI plugin is still attaching. The periodic
    /// cleanup of leases frees those that are never used.
    fn reserve_pending(&self, record: &TakeoverRecord) {
        for (key, addresses) in record.kind().pending_attachments(&self.config, record) {
            let host_ifname = names::host_ifname(&key.container_id, &key.ifname);
            let metadata = LeaseMetadata { host_ifname, ..LeaseMetadata::default() };
            if self.ipam.lease(&key).is_none()
                && let Err(error) = self.ipam.adopt(&key, &addresses, &metadata)
            {
                tracing::debug!(%error, "cannot reserve a pending address: its pod is gone");
            }
        }
    }

    /// Frees the leases of pods that weft no longer has a veth for, when a node migrates again
    /// after an undo. The previous CNI plugin may have deleted these pods and reused their
    /// addresses and host ports; the ones that still run are adopted again. A node without blocks
    /// has no ADD in progress, so no grace period is needed.
    fn release_stale_after_undo(&self) -> Result<()> {
        if self.consensus.ledger().blocks_of(self.me).next().is_some() {
            return Ok(());
        }
        let attached = weft_dataplane::list_attachments()?;
        for lease in self.ipam.leases().iter().filter(|lease| !lease.host_ifname.is_empty()) {
            if !attached.iter().any(|pod| pod.key == lease.key) {
                self.ipam.release(&lease.key)?;
            }
        }
        Ok(())
    }

    /// Claims this node's share of the pod CIDR, retrying until it owns every block. No other node
    /// may own any of it: this node has pods there, and other nodes route all of its traffic here.
    async fn claim_blocks(&self, record: &TakeoverRecord) {
        loop {
            let ledger = self.consensus.ledger();
            let owned = |block: &IpNet| {
                let first = block.hosts().next().unwrap_or(block.addr());
                ledger.owner_of(first).is_some_and(|found| found.owner == self.me)
            };
            let blocks = record.parts().into_iter().flat_map(|part| {
                let range = ledger.ranges().iter().find(|range| range.contains(&part));
                let length = range.map_or(0, weft_ipam::block_prefix_len).max(part.prefix_len());
                part.subnets(length).into_iter().flatten()
            });
            let missing: Vec<IpNet> = blocks.filter(|block| !owned(block)).collect();
            if ledger.member(self.me).is_some() {
                let mut problem = None;
                for block in &missing {
                    let Some(address) = block.hosts().nth(1) else { continue };
                    match self.claims.claim_block(address, PROPOSAL_TIMEOUT).await {
                        Ok(true) => {}
                        Ok(false) => problem = Some(block_taken(block)),
                        Err(error) => problem = Some(blocks_missing(&error.to_string())),
                    }
                }
                let done = missing.is_empty();
                self.conditions.set(Reason::TakeoverUnfinished, problem);
                if done {
                    return;
                }
            }
            tokio::time::sleep(STEP_RETRY_INTERVAL).await;
        }
    }

    /// Suspends the old network's host port rules, once weft's own are in the kernel.
    async fn take_host_ports(&self, record: &TakeoverRecord) {
        while !self.publisher.publish_intent() || self.dataplane.wait_applied().await.is_err() {
            tokio::time::sleep(STEP_RETRY_INTERVAL).await;
        }
        let containers =
            self.ipam.leases().into_iter().map(|lease| lease.key.container_id).collect();
        let network = record.name.clone();
        if let Ok(Err(error)) =
            machine::blocking(move || suspend_portmap(&network, &containers)).await
        {
            tracing::warn!(%error, "cannot suspend the old network's host port rules, which may outlive their pods");
        }
    }

    /// Starts undoing the migration: makes other nodes use the previous CNI plugin's tunnels, then
    /// restarts the agent. [`crate::undo::restore_all_pods`] does the rest at startup, while no
    /// data plane is running that would revert its changes.
    async fn begin_undo(&self, record: &TakeoverRecord) {
        loop {
            match self.prepare_undo(record).await {
                Ok(()) => {
                    self.restart
                        .request(format!("returning this node's pods to {}", record.plugin));
                    return std::future::pending().await;
                }
                Err(error) => {
                    self.conditions.set(Reason::TakeoverUnfinished, Some(unfinished(&error)));
                }
            }
            tokio::time::sleep(STEP_RETRY_INTERVAL).await;
        }
    }

    async fn prepare_undo(&self, record: &TakeoverRecord) -> Result<()> {
        let (config, old, ipam) = (self.config.clone(), record.clone(), Arc::clone(&self.ipam));
        let hand_back = move || {
            // The interface of a deleted pod may still exist.
            let result = hand_back_addresses(&config, &old, |pod| ipam.lease(&pod.key).is_some());
            // Weave Net's agent does not start while weft's routes exist. It allocates none of
            // weft's addresses until they are handed back.
            if result.is_err()
                && old.kind() == NetworkKind::Weave
                && !old.kind().is_agent_running(&config)
            {
                return Ok(true);
            }
            result.map(|()| false)
        };
        let hand_back_pending = machine::blocking(hand_back).await??;
        // Switch the CNI configuration first. Otherwise weft would attach new pods, and those would
        // stay on weft.
        cni_files::restore(&self.config, record)?;
        // Otherwise the lease service would reclaim the blocks of running pods.
        self.ipam.leave_with_leases();
        let ledger = self.consensus.ledger();
        let prefixes: Vec<IpNet> = ledger.blocks_of(self.me).map(|block| block.prefix).collect();
        if !prefixes.is_empty() {
            let op = Op::Release { node: self.me, prefixes };
            let request = self.ledger_client.next_request();
            let response = self.ledger_client.propose(request, op, PROPOSAL_TIMEOUT).await;
            match response.map_err(anyhow::Error::msg)? {
                (_, Outcome::Rejected(why)) => bail!("{why}"),
                _ => tokio::time::sleep(PROPAGATION_DELAY).await,
            }
        }
        TakeoverRecord { undo: true, hand_back_pending, ..record.clone() }.write(&self.config)
    }

    /// Removes what is left of the old network, then restarts the agent as an ordinary node.
    /// Retries until it succeeds.
    async fn finish(&self, record: &TakeoverRecord) {
        // Give nodes that still use the old tunnels time to learn the new path.
        tokio::time::sleep(PROPAGATION_DELAY).await;
        loop {
            let (config, old) = (self.config.clone(), record.clone());
            let removed = match old_agent::detect(&self.config, self.kube.as_ref(), record).await {
                Some(agent) => Err(anyhow::Error::msg(agent.message)),
                None => {
                    let removed =
                        machine::blocking(move || remove_old_network(&config, &old)).await;
                    removed.map_err(anyhow::Error::from).flatten()
                }
            };
            match removed {
                Ok(()) => {
                    self.restart.request(format!("{} was removed from this node", record.plugin));
                    return std::future::pending().await;
                }
                Err(error) => {
                    self.conditions.set(Reason::TakeoverUnfinished, Some(unfinished(&error)));
                }
            }
            tokio::time::sleep(STEP_RETRY_INTERVAL).await;
        }
    }
}
