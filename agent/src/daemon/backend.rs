//! The daemon's implementation of the HTTP API backend.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv6Addr};
use std::time::Duration;

use ipnet::IpNet;
use weft_proto::api::{
    AttachRequest, Attachment, ClusterStatus, GcReply, GcRequest, LeaseInfo, NodeTakeover,
    PortMapping, Readiness, Status,
};
use weft_proto::attachment::AttachmentKey;
use weft_proto::settings::Takeover;
use weft_proto::{Family, names};

use super::{App, PEER_GRACE_PERIOD};
use crate::api::backend::Backend;
use crate::diagnose::{self, NodeReply, RelayRequest};
use crate::nodes::cluster_status::cluster_status;
use crate::pods::sweep;
use crate::takeover::coordination;
use futures_util::future::BoxFuture;
use weft_cluster::consensus::RecoverError;
use weft_cluster::leases::{BackendError, IpamService, LeaseMetadata, http_key};
use weft_config::Config;
use weft_dataplane::desired::source;
use weft_policy::explain::{ExplainQuery, Explanation};

/// Releases the addresses that a request allocated, unless the request completes. Addresses that
/// the attachment already had are kept, because they may be in use.
struct AllocationGuard<'a> {
    app: &'a App,
    key: AttachmentKey,
    allocated: Vec<IpAddr>,
}

impl Drop for AllocationGuard<'_> {
    fn drop(&mut self) {
        if self.allocated.is_empty() {
            return;
        }
        for address in &self.allocated {
            if let Err(e) = self.app.ipam.release_one(&self.key, *address) {
                tracing::error!("{e}");
            }
        }
        self.app.publish_leases();
    }
}

/// Returns an error message if releasing addresses would remove the node's last overlay address (in
/// `own`) of an IP family. Without such an address, the node cannot reach pods on other nodes until
/// it has allocated a new one.
fn last_address_error(own: &[IpAddr], is_released: impl Fn(IpAddr) -> bool) -> Option<String> {
    let stays =
        |family| own.iter().any(|other| Family::of(*other) == family && !is_released(*other));
    let last =
        own.iter().find(|address| is_released(**address) && !stays(Family::of(**address)))?;
    Some(format!(
        "{last} is this node's own address, and the node must keep one: add another with POST \
         /expose/ADDRESS/LENGTH, then release this one with DELETE /ip/{}/ADDRESS",
        names::EXPOSE_ID
    ))
}

/// Returns true if the lease belongs to a pod interface. Such a lease is kept until CNI DEL, even
/// if a Weave API client asks to release it, because that API returns the interface's address to a
/// client that allocates one for the pod's container ID.
fn has_interface(key: &AttachmentKey) -> bool {
    !key.ifname.is_empty()
}

/// Returns the addresses in `own` that the node uses as the source of packets to pods, at most one
/// for each family.
fn source_addresses(own: &[IpAddr], ranges: &[IpNet]) -> Vec<IpAddr> {
    let inside = |own: &IpAddr| ranges.iter().any(|range| range.contains(own));
    let own = || own.iter().copied().filter(inside);
    Family::ALL.into_iter().filter_map(|family| source(own(), family)).collect()
}

/// Returns an error message if one of the requested host ports is a port of the agent. Traffic for
/// the agent would go to the pod, so neither other nodes nor the kubelet's probes would reach the
/// agent.
fn host_port_conflict(config: &Config, requested: &[PortMapping]) -> Option<String> {
    let (mesh, http) = (config.mesh_port, config.http_addr);
    let own = [
        ("MESH_PORT", "udp", mesh, IpAddr::from(Ipv6Addr::UNSPECIFIED)),
        ("HTTP_ADDR", "tcp", http.port(), http.ip()),
    ];
    let (variable, protocol, port, _) = own.into_iter().find(|(_, protocol, port, at)| {
        let overlaps = |on: IpAddr| on.is_unspecified() || at.is_unspecified() || on == *at;
        requested.iter().any(|it| {
            it.host_port == *port
                && it.protocol.eq_ignore_ascii_case(protocol)
                && it.host_ip.is_none_or(overlaps)
        })
    })?;
    Some(format!(
        "host port {port}/{protocol} is used by the weft agent ({variable}); choose another port"
    ))
}

impl App {
    fn lease_metadata(request: &AttachRequest) -> LeaseMetadata {
        let arg = |name: &str| request.args.get(name).filter(|v| !v.is_empty());
        let pod = arg("K8S_POD_NAME")
            .map(|name| format!("{}/{name}", arg("K8S_POD_NAMESPACE").map_or("", String::as_str)));
        LeaseMetadata {
            pod,
            uid: arg("K8S_POD_UID").cloned(),
            host_ifname: names::host_ifname(&request.key.container_id, &request.key.ifname),
            port_mappings: request.port_mappings.clone(),
            network: request.network.clone(),
        }
    }

    /// Returns the distinct address families of the cluster's ranges.
    pub(crate) fn families(&self) -> Vec<Family> {
        let ledger = self.consensus.ledger();
        let mut families: Vec<_> = ledger.ranges().iter().map(Family::of_net).collect();
        families.sort_unstable();
        families.dedup();
        if families.is_empty() {
            // The cluster is not bootstrapped yet: wait for the families that this node is
            // configured with.
            families = self.config.ranges.iter().map(Family::of_net).collect();
        }
        families
    }

    /// Releases the leases that earlier sandboxes of the same pod still hold.
    ///
    /// They do not always get a CNI DEL. containerd sends none if it restarted during their ADD, or
    /// if a plugin that is chained after weft fails at both ADD and DEL. It just retries every few
    /// seconds. Each retry would leak an address, and would find the pod's host ports taken by the
    /// pod itself.
    async fn release_old_sandboxes(&self, key: &AttachmentKey, metadata: &LeaseMetadata) {
        let earlier = self.ipam.superseded_leases(key, metadata);
        if earlier.is_empty() {
            return;
        }
        let released = match sweep::live_attachments(self).await {
            Ok(wired) => self.ipam.release_superseded(earlier, &wired),
            Err(e) => Err(BackendError::Internal(e.to_string())),
        };
        if let Err(e) = released {
            tracing::warn!(attachment = %key, "cannot release the pod's earlier sandboxes yet: {e}");
        }
    }

    async fn set_up_attachment(&self, request: AttachRequest) -> Result<Attachment, BackendError> {
        let key = &request.key;
        let metadata = Self::lease_metadata(&request);
        self.release_old_sandboxes(key, &metadata).await;
        let timeout = request.wait_ms.map_or(names::ADD_TIMEOUT, Duration::from_millis);
        let deadline = tokio::time::Instant::now() + timeout.min(names::ADD_TIMEOUT);
        let mut guard = AllocationGuard { app: self, key: key.clone(), allocated: Vec::new() };
        let mut addresses = Vec::new();
        let mut existing = true;
        for family in self.families() {
            let remaining = deadline.saturating_duration_since(tokio::time::Instant::now());
            let (address, existed) =
                self.ipam.allocate(key, family, None, &metadata, remaining).await?;
            if !existed {
                guard.allocated.push(address);
                existing = false;
            }
            addresses.push(address);
        }
        self.ipam.update_metadata(key, &metadata)?;
        // The addresses that are known at this point are in the kernel once the data plane has
        // settled.
        let own = self.own_addresses();
        self.publish_to_dataplane(existing, deadline).await?;
        self.dataplane.wait_applied().await.map_err(|e| BackendError::Internal(e.to_string()))?;
        self.admit(key, deadline).await?;
        self.check_still_owned(&guard.allocated)?;
        guard.allocated.clear();
        let first = addresses.first().copied().ok_or_else(|| {
            BackendError::NotReady("the cluster's ranges are not known yet".to_owned())
        })?;
        let ranges = self.consensus.ledger().ranges().to_vec();
        Ok(Attachment {
            key: request.key,
            host_ifname: metadata.host_ifname,
            mac: names::format_mac(names::pod_mac(first)),
            addresses,
            bridge: names::BRIDGE.to_owned(),
            gateway_mac: names::format_mac(names::bridge_mac(&self.config.node_name)),
            mtu: self.dataplane.mtu(),
            sources: source_addresses(&own, &ranges),
            ranges,
            hairpin: true,
            existing,
        })
    }

    /// Publishes a lease to the data plane, whose rules protect the pod. Right after a start the
    /// data plane accepts no leases yet, so this retries until `deadline`.
    ///
    /// For an `existing` lease the full desired state (the intent) is published, because the kernel
    /// may have rejected the lease the first time.
    async fn publish_to_dataplane(
        &self,
        existing: bool,
        deadline: tokio::time::Instant,
    ) -> Result<(), BackendError> {
        while !(if existing { self.publish_intent() } else { self.publish_leases() }) {
            if tokio::time::Instant::now() >= deadline {
                let why = "the data plane is not initialized yet; try again".to_owned();
                return Err(BackendError::NotReady(why));
            }
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        Ok(())
    }

    /// Fails if the ledger has since assigned these addresses to another node, which means that
    /// this node was removed while it was down.
    fn check_still_owned(&self, addresses: &[IpAddr]) -> Result<(), BackendError> {
        let ledger = self.consensus.ledger();
        let owned = |ip: &IpAddr| ledger.owner_of(*ip).is_some_and(|block| block.owner == self.me);
        match addresses.iter().find(|ip| !owned(ip)) {
            Some(lost) => Err(BackendError::NotReady(format!(
                "{lost} no longer belongs to this node, which is acquiring new addresses: try \
                 again"
            ))),
            None => Ok(()),
        }
    }

    /// Releases attachments and returns the number of released addresses. Fails if a request for
    /// one of them is in progress.
    fn release_attachments(&self, keys: &[AttachmentKey]) -> Result<usize, BackendError> {
        let freed = keys.iter().try_fold(0, |freed, key| {
            let _busy = IpamService::lock_attachment(&self.ipam, key)?;
            Ok(freed + self.ipam.release(key)?.len())
        });
        self.publish_leases();
        freed
    }

    /// Fails if the selected addresses of `id` are the node's own and the node needs them.
    fn check_releasable(
        &self,
        id: &str,
        is_released: impl Fn(IpAddr) -> bool,
    ) -> Result<(), BackendError> {
        let own = if id == names::EXPOSE_ID { self.own_addresses() } else { Vec::new() };
        last_address_error(&own, is_released).map_or(Ok(()), |why| Err(BackendError::Conflict(why)))
    }

    fn with_prefix_len(&self, address: IpAddr, subnet: Option<IpNet>) -> IpNet {
        let ledger = self.consensus.ledger();
        let enclosing =
            subnet.or_else(|| ledger.ranges().iter().copied().find(|r| r.contains(&address)));
        let len =
            enclosing.map_or(if address.is_ipv4() { 32 } else { 128 }, |net| net.prefix_len());
        IpNet::new(address, len).unwrap_or_else(|_| IpNet::from(address))
    }
}

impl Backend for App {
    fn observer(&self) -> Option<&dyn crate::ui::Observer> {
        Some(self)
    }

    fn status(&self) -> Status {
        self.build_status()
    }

    fn cluster(&self) -> BoxFuture<'_, ClusterStatus> {
        Box::pin(cluster_status(self))
    }

    fn takeover(
        &self,
        node: Option<String>,
    ) -> BoxFuture<'_, Result<Vec<NodeTakeover>, BackendError>> {
        Box::pin(async move { coordination::collect_progress(self, node.as_deref()).await })
    }

    fn request_takeover(
        &self,
        node: String,
        desired: Takeover,
    ) -> BoxFuture<'_, Result<NodeTakeover, BackendError>> {
        Box::pin(async move { coordination::request_step(self, &node, desired).await })
    }

    fn diagnose(
        &self,
        request: RelayRequest,
    ) -> BoxFuture<'_, Result<Vec<NodeReply>, BackendError>> {
        Box::pin(diagnose::relay(self, request))
    }

    fn readiness(&self) -> Readiness {
        self.build_readiness()
    }

    fn config(&self) -> serde_json::Value {
        let key = self.mesh.key();
        self.config.report(key.and_then(|key| self.health.tracker.fingerprint(&key)))
    }

    fn explain(&self, query: ExplainQuery) -> BoxFuture<'_, Result<Explanation, BackendError>> {
        Box::pin(diagnose::explain(self, query))
    }

    fn attach(&self, request: AttachRequest) -> BoxFuture<'_, Result<Attachment, BackendError>> {
        Box::pin(async move {
            let _busy = IpamService::lock_attachment(&self.ipam, &request.key)?;
            if let Some(why) = host_port_conflict(&self.config, &request.port_mappings) {
                return Err(BackendError::Conflict(why));
            }
            if let Some(why) = self.cluster_mismatch()
                && self.ipam.lease(&request.key).is_none()
            {
                return Err(BackendError::NotReady(why));
            }
            self.set_up_attachment(request).await
        })
    }

    fn detach(&self, key: AttachmentKey) -> BoxFuture<'_, Result<bool, BackendError>> {
        Box::pin(async move {
            let _busy = IpamService::lock_attachment(&self.ipam, &key)?;
            let existed = !self.ipam.release(&key)?.is_empty();
            self.publish_leases();
            if existed {
                // Wait until the route and the rules are gone, so that this happens before the
                // address is reused.
                self.dataplane
                    .wait_applied()
                    .await
                    .map_err(|e| BackendError::Internal(e.to_string()))?;
                self.flush_policy().await?;
            }
            Ok(existed)
        })
    }

    fn attachment(&self, key: &AttachmentKey) -> Option<LeaseInfo> {
        self.ipam.lease(key)
    }

    fn gc(&self, request: GcRequest) -> BoxFuture<'_, Result<GcReply, BackendError>> {
        Box::pin(async move {
            // Never release an attachment that still has an interface just because the list omits
            // it: the list lacks attachments that were made through a meta-plugin such as Multus.
            // The runtime sends a DEL for the attachments that it abandons itself.
            let unlisted = self.ipam.gc_candidates(&request);
            let wired = sweep::live_attachments(self).await;
            let wired = wired.map_err(|e| BackendError::Internal(e.to_string()))?;
            let (alive, stale): (Vec<_>, Vec<_>) =
                unlisted.into_iter().partition(|key| wired.contains(key));
            if !alive.is_empty() {
                let network = request.network.as_deref().unwrap_or_default();
                tracing::info!(
                    network,
                    alive = alive.len(),
                    "the GC list omits attachments that still have an interface; keeping them"
                );
            }
            let (mut released, mut failed) = (Vec::new(), None);
            for key in stale {
                // An attachment whose ADD has just completed is about to get its interface, and the
                // list predates it.
                match self.ipam.release_if_idle(&key, names::MAX_ADD_DURATION) {
                    Ok(true) => released.push(key),
                    Ok(false) => {}
                    Err(e) => failed = Some(e),
                }
            }
            self.publish_leases();
            failed.map_or(Ok(GcReply { released }), Err)
        })
    }

    fn leases(&self) -> Vec<LeaseInfo> {
        self.ipam.leases()
    }

    fn allocate(
        &self,
        id: String,
        subnet: Option<IpNet>,
        timeout: Duration,
    ) -> BoxFuture<'_, Result<IpNet, BackendError>> {
        Box::pin(async move {
            // Requests without an ID are independent of each other, so they take no lock.
            let key = (id != "_").then(|| http_key(&id));
            let _busy =
                key.map(|key| IpamService::lock_attachment(&self.ipam, &key)).transpose()?;
            let family =
                subnet.or(self.default_subnet()).map_or(Family::V4, |net| Family::of_net(&net));
            // Return an existing address. This also finds that of a pod's container, which is
            // stored under the key of its interface.
            let existing = self.lookup(&id, subnet);
            if let Some(address) = existing.into_iter().find(|net| Family::of_net(net) == family) {
                return Ok(address);
            }
            let address = match subnet {
                Some(subnet) => self.allocate_in(&id, subnet, timeout).await?,
                None => self.allocate_any(&id, family, None, timeout).await?,
            };
            Ok(self.with_prefix_len(address, subnet))
        })
    }

    fn lookup(&self, id: &str, subnet: Option<IpNet>) -> Vec<IpNet> {
        self.ipam
            .keys_of(id)
            .iter()
            .flat_map(|key| self.ipam.addresses(key))
            .filter(|address| subnet.is_none_or(|net| net.contains(address)))
            .map(|address| self.with_prefix_len(address, subnet))
            .collect()
    }

    fn claim(
        &self,
        id: String,
        address: IpNet,
        timeout: Duration,
    ) -> BoxFuture<'_, Result<(), BackendError>> {
        Box::pin(async move {
            let address = address.addr();
            if self.lookup(&id, None).iter().any(|existing| existing.addr() == address) {
                return Ok(());
            }
            self.claim_address(&http_key(&id), address, &LeaseMetadata::default(), timeout).await
        })
    }

    fn release(&self, id: &str) -> BoxFuture<'_, Result<usize, BackendError>> {
        let id = id.to_owned();
        Box::pin(async move {
            self.check_releasable(&id, |_| true)?;
            let (wired, others): (Vec<_>, Vec<_>) =
                self.ipam.keys_of(&id).into_iter().partition(has_interface);
            Ok(wired.len() + self.release_attachments(&others)?)
        })
    }

    fn release_one(&self, id: &str, address: IpAddr) -> BoxFuture<'_, Result<(), BackendError>> {
        let id = id.to_owned();
        Box::pin(async move {
            self.check_releasable(&id, |other| other == address)?;
            for key in self.ipam.keys_of(&id) {
                let stays = has_interface(&key) && self.ipam.addresses(&key).contains(&address);
                if stays || self.ipam.release_one(&key, address)? {
                    self.publish_leases();
                    return Ok(());
                }
            }
            Err(BackendError::NotFound(format!("Free: address {address} not found for {id}")))
        })
    }

    fn addresses_by_id(&self) -> BTreeMap<String, Vec<IpNet>> {
        let mut owned: BTreeMap<String, Vec<IpNet>> = BTreeMap::new();
        for lease in self.ipam.leases() {
            let addresses = lease.addresses.iter().map(|a| self.with_prefix_len(*a, None));
            owned.entry(lease.key.container_id).or_default().extend(addresses);
        }
        owned
    }

    fn default_subnet(&self) -> Option<IpNet> {
        let ledger = self.consensus.ledger();
        ledger.ranges().first().or(self.config.ranges.first()).copied()
    }

    fn wait_until_joined(&self, timeout: Duration) -> BoxFuture<'_, Result<(), BackendError>> {
        Box::pin(async move {
            let mut ledgers = self.consensus.subscribe();
            let joined = ledgers.wait_for(|ledger| ledger.member(self.me).is_some());
            match tokio::time::timeout(timeout, joined).await {
                Ok(Ok(_)) => Ok(()),
                _ => Err(BackendError::NotReady(self.why_not_joined())),
            }
        })
    }

    fn connect(&self, targets: Vec<String>, replace: bool) -> Result<(), BackendError> {
        let (valid, invalid): (Vec<_>, Vec<_>) =
            targets.into_iter().partition(|target| weft_config::is_target(target));
        // A typo in the new list must not discard the old list.
        self.mesh
            .connect(&valid, replace && invalid.is_empty())
            .map_err(BackendError::BadRequest)?;
        if invalid.is_empty() {
            return Ok(());
        }
        let invalid = invalid.iter().map(|target| format!("`{target}` is not HOST or HOST:PORT"));
        Err(BackendError::BadRequest(invalid.collect::<Vec<_>>().join("\n")))
    }

    fn forget(&self, targets: Vec<String>) {
        self.mesh.remove_targets(&targets);
    }

    fn expose(&self, address: IpNet, skip_nat: bool) -> BoxFuture<'_, Result<(), BackendError>> {
        Box::pin(async move {
            if !skip_nat {
                tracing::debug!(
                    "skipNAT has no effect, because hosts always reach pods without NAT"
                );
            }
            let key = Self::own_key();
            let metadata = LeaseMetadata::default();
            self.claim_address(&key, address.addr(), &metadata, Duration::from_secs(10)).await?;
            self.publish_intent();
            self.dataplane.wait_applied().await.map_err(|e| BackendError::Internal(e.to_string()))
        })
    }

    fn leave(&self) -> BoxFuture<'_, Result<(), BackendError>> {
        Box::pin(self.release_all_blocks())
    }

    fn remove_peer(&self, name: String, force: bool) -> BoxFuture<'_, Result<u64, BackendError>> {
        Box::pin(async move { self.evict(&name, force).await })
    }

    fn recover(&self, force: bool) -> BoxFuture<'_, Result<u64, BackendError>> {
        let consensus = self.consensus.clone();
        let uptime = self.lifecycle.started.elapsed();
        let blocker = self.why_recovery_is_unsafe();
        Box::pin(async move {
            if let Some(why) = blocker.filter(|_| !consensus.status().quorum) {
                return Err(BackendError::Conflict(why));
            }
            let remaining = PEER_GRACE_PERIOD.saturating_sub(uptime);
            if !remaining.is_zero() && !consensus.status().quorum {
                return Err(BackendError::Conflict(format!(
                    "this agent started {}s ago and may not have reached all other nodes yet; \
                     try again in {}s",
                    uptime.as_secs(),
                    remaining.as_secs() + 1
                )));
            }
            if !force
                && !consensus.status().quorum
                && let Some(why) = self.recovery_blocker().await
            {
                return Err(BackendError::Conflict(why));
            }
            // Run the recovery in its own task, so that a client that disconnects cannot leave it
            // half done.
            let task = tokio::spawn(async move { consensus.recover().await });
            let result = task.await.map_err(|e| BackendError::Internal(e.to_string()))?;
            result.map_err(|e| match e {
                RecoverError::Consensus(inner) => BackendError::Internal(inner.to_string()),
                rejection => BackendError::Conflict(rejection.to_string()),
            })
        })
    }

    fn grow(&self, range: IpNet) -> BoxFuture<'_, Result<(), BackendError>> {
        Box::pin(self.add_range(range))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use weft_config::{Flags, MapEnv};

    #[test]
    fn one_source_address_is_selected_for_each_family() {
        let ips = |list: &[&str]| -> Vec<IpAddr> {
            list.iter().map(|address| address.parse().unwrap()).collect()
        };
        let ranges: [IpNet; 2] = ["10.32.0.0/12", "fd00::/48"].map(|range| range.parse().unwrap());
        let own = ips(&["fd00::9", "10.40.0.1", "192.0.2.1", "10.33.0.1", "fd00::7"]);
        assert_eq!(source_addresses(&own, &ranges), ips(&["10.33.0.1", "fd00::7"]));
        assert_eq!(source_addresses(&ips(&["fd00::9"]), &ranges), ips(&["fd00::9"]));
    }

    #[test]
    fn a_node_keeps_an_own_address_of_each_family() {
        let own: [IpAddr; 3] = ["10.32.0.1", "10.32.0.2", "fd00::1"].map(|ip| ip.parse().unwrap());
        let needs =
            |is_released: &[IpAddr]| last_address_error(&own, |ip| is_released.contains(&ip));
        assert!(needs(&own[..1]).is_none() && needs(&own[1..2]).is_none() && needs(&[]).is_none());
        assert!(needs(&own[..2]).unwrap().starts_with("10.32.0.1 is this node's own"));
        assert!(needs(&own[2..]).unwrap().contains("DELETE /ip/weave:expose/ADDRESS"));
        assert!(last_address_error(&[], |_| true).is_none());
    }

    #[test]
    fn no_pod_gets_the_agents_own_ports() {
        let config = Config::parse(&MapEnv::new([("MESH_PORT", "7000")]), &Flags::new()).unwrap();
        let conflicts = |host_port, protocol: &str, on: Option<&str>| {
            let (protocol, host_ip) = (protocol.to_owned(), on.map(|ip| ip.parse().unwrap()));
            let mapping = PortMapping { host_port, container_port: 80, protocol, host_ip };
            host_port_conflict(&config, &[mapping]).is_some()
        };
        assert!(conflicts(7000, "udp", None) && conflicts(7000, "UDP", Some("192.0.2.1")));
        assert!(conflicts(6784, "tcp", None) && conflicts(6784, "tcp", Some("127.0.0.1")));
        assert!(conflicts(6784, "tcp", Some("0.0.0.0")));
        assert!(!conflicts(6784, "tcp", Some("192.0.2.1")), "the agent does not listen there");
        assert!(!conflicts(7000, "tcp", None) && !conflicts(6783, "udp", None));
    }
}
