//! The daemon as its HTTP endpoint sees it.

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

use super::{App, MEETING};
use crate::api::backend::Backend;
use crate::diagnose::{self, Order, Reply};
use crate::nodes::cluster_status::cluster_status;
use crate::pods::sweep;
use crate::takeover::steering;
use futures_util::future::BoxFuture;
use weft_cluster::consensus::RecoverError;
use weft_cluster::leases::{BackendError, IpamService, LeaseFacts, http_key};
use weft_config::Config;
use weft_dataplane::desired::source;
use weft_policy::explain::{Explanation, Question};

/// Frees the addresses that a request took, unless it comes to an answer. Those that the attachment
/// had before stay: they may be in use.
struct Undo<'a> {
    app: &'a App,
    key: AttachmentKey,
    taken: Vec<IpAddr>,
}

impl Drop for Undo<'_> {
    fn drop(&mut self) {
        if self.taken.is_empty() {
            return;
        }
        for address in &self.taken {
            if let Err(e) = self.app.ipam.release_one(&self.key, *address) {
                tracing::error!("{e}");
            }
        }
        self.app.publish_leases();
    }
}

/// Why a node does not give back those of its `own` addresses that are to be `gone`: without one of
/// each family it is cut off from pods elsewhere, until it has taken another.
fn needed(own: &[IpAddr], gone: impl Fn(IpAddr) -> bool) -> Option<String> {
    let stays = |family| own.iter().any(|other| Family::of(*other) == family && !gone(*other));
    let last = own.iter().find(|address| gone(**address) && !stays(Family::of(**address)))?;
    Some(format!(
        "{last} is this node's own address, and it keeps one: DELETE /ip/{}/ADDRESS gives one back if \
         there is another, which POST /expose/ADDRESS/LENGTH adds",
        names::EXPOSE_ID
    ))
}

/// A pod's interface has this lease, and keeps it until its DEL, also if Weave's API is asked to free
/// it: who asks there for an address of the pod's container is told that of the interface.
fn has_interface(key: &AttachmentKey) -> bool {
    !key.ifname.is_empty()
}

/// Which of the node's `own` addresses it sends to pods from, at most one of each family.
fn sources(own: &[IpAddr], ranges: &[IpNet]) -> Vec<IpAddr> {
    let inside = |own: &IpAddr| ranges.iter().any(|range| range.contains(own));
    let own = || own.iter().copied().filter(inside);
    Family::ALL.into_iter().filter_map(|family| source(own(), family)).collect()
}

/// Why a pod cannot have one of these host ports: what is for this agent would go to the pod, and
/// neither other nodes nor the kubelet's probes would find the agent.
fn own_port(config: &Config, asked: &[PortMapping]) -> Option<String> {
    let (mesh, http) = (config.mesh_port, config.http_addr);
    let own = [
        ("MESH_PORT", "udp", mesh, IpAddr::from(Ipv6Addr::UNSPECIFIED)),
        ("HTTP_ADDR", "tcp", http.port(), http.ip()),
    ];
    let (variable, protocol, port, _) = own.into_iter().find(|(_, protocol, port, at)| {
        let here = |on: IpAddr| on.is_unspecified() || at.is_unspecified() || on == *at;
        asked.iter().any(|it| {
            it.host_port == *port
                && it.protocol.eq_ignore_ascii_case(protocol)
                && it.host_ip.is_none_or(here)
        })
    })?;
    Some(format!(
        "host port {port}/{protocol} is that of weft's agent ({variable}); choose another one"
    ))
}

impl App {
    fn facts(request: &AttachRequest) -> LeaseFacts {
        let arg = |name: &str| request.args.get(name).filter(|v| !v.is_empty());
        let pod = arg("K8S_POD_NAME")
            .map(|name| format!("{}/{name}", arg("K8S_POD_NAMESPACE").map_or("", String::as_str)));
        LeaseFacts {
            pod,
            uid: arg("K8S_POD_UID").cloned(),
            host_ifname: names::host_ifname(&request.key.container_id, &request.key.ifname),
            port_mappings: request.port_mappings.clone(),
            network: request.network.clone(),
        }
    }

    /// Families of the cluster's ranges, each once.
    pub(crate) fn families(&self) -> Vec<Family> {
        let ledger = self.consensus.ledger();
        let mut families: Vec<_> = ledger.ranges().iter().map(Family::of_net).collect();
        families.sort_unstable();
        families.dedup();
        if families.is_empty() {
            // Not founded yet: wait for what this node was configured with.
            families = self.config.ranges.iter().map(Family::of_net).collect();
        }
        families
    }

    /// Takes back what earlier sandboxes of the same pod still have. There is not always a DEL for
    /// them: containerd sends none if it was restarted over their ADD, or if a plugin that is
    /// chained after ours fails at ADD and at DEL. It only tries again, every few seconds, and each
    /// time would cost an address, and find the pod's host ports taken by the pod itself.
    async fn end_earlier(&self, key: &AttachmentKey, facts: &LeaseFacts) {
        let earlier = self.ipam.earlier(key, facts);
        if earlier.is_empty() {
            return;
        }
        let ended = match sweep::wired(self).await {
            Ok(wired) => self.ipam.end_earlier(earlier, &wired),
            Err(e) => Err(BackendError::Internal(e.to_string())),
        };
        if let Err(e) = ended {
            tracing::warn!(attachment = %key, "earlier sandboxes of its pod stay for now: {e}");
        }
    }

    async fn wire(&self, request: AttachRequest) -> Result<Attachment, BackendError> {
        let key = &request.key;
        let facts = Self::facts(&request);
        self.end_earlier(key, &facts).await;
        let patience = request.wait_ms.map_or(names::ADD_PATIENCE, Duration::from_millis);
        let deadline = tokio::time::Instant::now() + patience.min(names::ADD_PATIENCE);
        let mut undo = Undo { app: self, key: key.clone(), taken: Vec::new() };
        let mut addresses = Vec::new();
        let mut existing = true;
        for family in self.families() {
            let left = deadline.saturating_duration_since(tokio::time::Instant::now());
            let (address, had) = self.ipam.allocate(key, family, None, &facts, left).await?;
            if !had {
                undo.taken.push(address);
                existing = false;
            }
            addresses.push(address);
        }
        self.ipam.update_facts(key, &facts)?;
        // Those known by now are in the kernel once the data plane has settled.
        let own = self.own_addresses();
        self.hand_to_dataplane(existing, deadline).await?;
        self.dataplane.settled().await.map_err(|e| BackendError::Internal(e.to_string()))?;
        self.admit(key, deadline).await?;
        self.still_own(&undo.taken)?;
        undo.taken.clear();
        let first = addresses.first().copied().ok_or_else(|| {
            BackendError::NotReady("the cluster's ranges are not known yet".to_owned())
        })?;
        let ranges = self.consensus.ledger().ranges().to_vec();
        Ok(Attachment {
            key: request.key,
            host_ifname: facts.host_ifname,
            mac: names::format_mac(names::pod_mac(first)),
            addresses,
            bridge: names::BRIDGE.to_owned(),
            gateway_mac: names::format_mac(names::bridge_mac(&self.config.node_name)),
            mtu: self.dataplane.mtu(),
            sources: sources(&own, &ranges),
            ranges,
            hairpin: true,
            existing,
        })
    }

    /// Hands a lease to the data plane, without whose rules nothing would guard the pod. Right
    /// after a start it takes none yet: that is waited for until `deadline`.
    ///
    /// An `existing` lease is handed over with all others, because the kernel may have refused it
    /// the first time.
    async fn hand_to_dataplane(
        &self,
        existing: bool,
        deadline: tokio::time::Instant,
    ) -> Result<(), BackendError> {
        while !(if existing { self.publish() } else { self.publish_leases() }) {
            if tokio::time::Instant::now() >= deadline {
                let why = "the data plane has not taken over yet; try again".to_owned();
                return Err(BackendError::NotReady(why));
            }
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        Ok(())
    }

    /// Fails if the ledger has given these addresses to others meanwhile: then this node was
    /// removed while it was off.
    fn still_own(&self, addresses: &[IpAddr]) -> Result<(), BackendError> {
        let ledger = self.consensus.ledger();
        let owned = |ip: &IpAddr| ledger.owner_of(*ip).is_some_and(|block| block.owner == self.me);
        match addresses.iter().find(|ip| !owned(ip)) {
            Some(lost) => Err(BackendError::NotReady(format!(
                "{lost} belongs to this node no more; it gets others: try again"
            ))),
            None => Ok(()),
        }
    }

    /// Frees attachments; not one that a request is being served for.
    fn free(&self, keys: &[AttachmentKey]) -> Result<usize, BackendError> {
        let freed = keys.iter().try_fold(0, |freed, key| {
            let _busy = IpamService::begin(&self.ipam, key)?;
            Ok(freed + self.ipam.release(key)?.len())
        });
        self.publish_leases();
        freed
    }

    /// Fails if these addresses of an id are the node's own, and it needs them.
    fn spare(&self, id: &str, gone: impl Fn(IpAddr) -> bool) -> Result<(), BackendError> {
        let own = if id == names::EXPOSE_ID { self.own_addresses() } else { Vec::new() };
        needed(&own, gone).map_or(Ok(()), |why| Err(BackendError::Conflict(why)))
    }

    fn with_len(&self, address: IpAddr, subnet: Option<IpNet>) -> IpNet {
        let ledger = self.consensus.ledger();
        let within =
            subnet.or_else(|| ledger.ranges().iter().copied().find(|r| r.contains(&address)));
        let len = within.map_or(if address.is_ipv4() { 32 } else { 128 }, |net| net.prefix_len());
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
        Box::pin(async move { steering::collect_progress(self, node.as_deref()).await })
    }

    fn steer_takeover(
        &self,
        node: String,
        wish: Takeover,
    ) -> BoxFuture<'_, Result<NodeTakeover, BackendError>> {
        Box::pin(async move { steering::steer(self, &node, wish).await })
    }

    fn diagnose(&self, order: Order) -> BoxFuture<'_, Result<Vec<Reply>, BackendError>> {
        Box::pin(diagnose::relay(self, order))
    }

    fn readiness(&self) -> Readiness {
        self.build_readiness()
    }

    fn config(&self) -> serde_json::Value {
        let key = self.mesh.key();
        self.config.report(key.and_then(|key| self.health.findings.fingerprint(&key)))
    }

    fn explain(&self, question: Question) -> BoxFuture<'_, Result<Explanation, BackendError>> {
        Box::pin(diagnose::explain(self, question))
    }

    fn attach(&self, request: AttachRequest) -> BoxFuture<'_, Result<Attachment, BackendError>> {
        Box::pin(async move {
            let _busy = IpamService::begin(&self.ipam, &request.key)?;
            if let Some(why) = own_port(&self.config, &request.port_mappings) {
                return Err(BackendError::Conflict(why));
            }
            if let Some(why) = self.misplaced()
                && self.ipam.lease(&request.key).is_none()
            {
                return Err(BackendError::NotReady(why));
            }
            self.wire(request).await
        })
    }

    fn detach(&self, key: AttachmentKey) -> BoxFuture<'_, Result<bool, BackendError>> {
        Box::pin(async move {
            let _busy = IpamService::begin(&self.ipam, &key)?;
            let had = !self.ipam.release(&key)?.is_empty();
            self.publish_leases();
            if had {
                // The route and rules are gone before the address can be heard of again.
                self.dataplane
                    .settled()
                    .await
                    .map_err(|e| BackendError::Internal(e.to_string()))?;
                self.policy_settled().await?;
            }
            Ok(had)
        })
    }

    fn attachment(&self, key: &AttachmentKey) -> Option<LeaseInfo> {
        self.ipam.lease(key)
    }

    fn gc(&self, request: GcRequest) -> BoxFuture<'_, Result<GcReply, BackendError>> {
        Box::pin(async move {
            // What lives is never cut off by a list: it lacks what a plugin in between, such as
            // Multus, has attached. For what a runtime itself gave up, it sends a DEL.
            let unlisted = self.ipam.unlisted(&request);
            let wired = sweep::wired(self).await;
            let wired = wired.map_err(|e| BackendError::Internal(e.to_string()))?;
            let (alive, gone): (Vec<_>, Vec<_>) =
                unlisted.into_iter().partition(|key| wired.contains(key));
            if !alive.is_empty() {
                let network = request.network.as_deref().unwrap_or_default();
                tracing::info!(
                    network,
                    alive = alive.len(),
                    "GC lists not all that live: they stay"
                );
            }
            let (mut released, mut failed) = (Vec::new(), None);
            for key in gone {
                // Whose ADD was answered just now is about to have an interface: the list is older.
                match self.ipam.release_unattended(&key, names::ADD_OVER) {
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
        patience: Duration,
    ) -> BoxFuture<'_, Result<IpNet, BackendError>> {
        Box::pin(async move {
            // Two requests for nobody in particular have nothing to do with each other.
            let key = (id != "_").then(|| http_key(&id));
            let _busy = key.map(|key| IpamService::begin(&self.ipam, &key)).transpose()?;
            let family =
                subnet.or(self.default_subnet()).map_or(Family::V4, |net| Family::of_net(&net));
            // Of a pod's container, whose address has the key of its interface, as of any other id.
            let has = self.lookup(&id, subnet);
            if let Some(address) = has.into_iter().find(|net| Family::of_net(net) == family) {
                return Ok(address);
            }
            let address = match subnet {
                Some(subnet) => self.allocate_in(&id, subnet, patience).await?,
                None => self.allocate_any(&id, family, None, patience).await?,
            };
            Ok(self.with_len(address, subnet))
        })
    }

    fn lookup(&self, id: &str, subnet: Option<IpNet>) -> Vec<IpNet> {
        self.ipam
            .keys_of(id)
            .iter()
            .flat_map(|key| self.ipam.addresses(key))
            .filter(|address| subnet.is_none_or(|net| net.contains(address)))
            .map(|address| self.with_len(address, subnet))
            .collect()
    }

    fn claim(
        &self,
        id: String,
        address: IpNet,
        patience: Duration,
    ) -> BoxFuture<'_, Result<(), BackendError>> {
        Box::pin(async move {
            let address = address.addr();
            if self.lookup(&id, None).iter().any(|has| has.addr() == address) {
                return Ok(());
            }
            self.take(&http_key(&id), address, &LeaseFacts::default(), patience).await
        })
    }

    fn release(&self, id: &str) -> BoxFuture<'_, Result<usize, BackendError>> {
        let id = id.to_owned();
        Box::pin(async move {
            self.spare(&id, |_| true)?;
            let (wired, others): (Vec<_>, Vec<_>) =
                self.ipam.keys_of(&id).into_iter().partition(has_interface);
            Ok(wired.len() + self.free(&others)?)
        })
    }

    fn release_one(&self, id: &str, address: IpAddr) -> BoxFuture<'_, Result<(), BackendError>> {
        let id = id.to_owned();
        Box::pin(async move {
            self.spare(&id, |other| other == address)?;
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

    fn owned(&self) -> BTreeMap<String, Vec<IpNet>> {
        let mut owned: BTreeMap<String, Vec<IpNet>> = BTreeMap::new();
        for lease in self.ipam.leases() {
            let addresses = lease.addresses.iter().map(|a| self.with_len(*a, None));
            owned.entry(lease.key.container_id).or_default().extend(addresses);
        }
        owned
    }

    fn default_subnet(&self) -> Option<IpNet> {
        let ledger = self.consensus.ledger();
        ledger.ranges().first().or(self.config.ranges.first()).copied()
    }

    fn prime(&self, patience: Duration) -> BoxFuture<'_, Result<(), BackendError>> {
        Box::pin(async move {
            let mut ledgers = self.consensus.subscribe();
            let joined = ledgers.wait_for(|ledger| ledger.member(self.me).is_some());
            match tokio::time::timeout(patience, joined).await {
                Ok(Ok(_)) => Ok(()),
                _ => Err(BackendError::NotReady(self.why_not_joined())),
            }
        })
    }

    fn connect(&self, targets: Vec<String>, replace: bool) -> Result<(), BackendError> {
        let (good, bad): (Vec<_>, Vec<_>) =
            targets.into_iter().partition(|target| weft_config::is_target(target));
        // One mistyped name in a new list does not cost the old one.
        self.mesh.connect(&good, replace && bad.is_empty()).map_err(BackendError::Bad)?;
        if bad.is_empty() {
            return Ok(());
        }
        let bad = bad.iter().map(|target| format!("`{target}` is not HOST or HOST:PORT"));
        Err(BackendError::Bad(bad.collect::<Vec<_>>().join("\n")))
    }

    fn forget(&self, targets: Vec<String>) {
        self.mesh.forget(&targets);
    }

    fn expose(&self, address: IpNet, skip_nat: bool) -> BoxFuture<'_, Result<(), BackendError>> {
        Box::pin(async move {
            if !skip_nat {
                tracing::debug!("hosts reach pods without NAT; skipNAT makes no difference");
            }
            let key = Self::own_key();
            let facts = LeaseFacts::default();
            self.take(&key, address.addr(), &facts, Duration::from_secs(10)).await?;
            self.publish();
            self.dataplane.settled().await.map_err(|e| BackendError::Internal(e.to_string()))
        })
    }

    fn leave(&self) -> BoxFuture<'_, Result<(), BackendError>> {
        Box::pin(self.hand_back())
    }

    fn remove_peer(&self, name: String, force: bool) -> BoxFuture<'_, Result<u64, BackendError>> {
        Box::pin(async move { self.evict(&name, force).await })
    }

    fn recover(&self, force: bool) -> BoxFuture<'_, Result<u64, BackendError>> {
        let consensus = self.consensus.clone();
        let up = self.life.started.elapsed();
        let refused = self.why_no_recovery();
        Box::pin(async move {
            if let Some(why) = refused.filter(|_| !consensus.status().quorum) {
                return Err(BackendError::Conflict(why));
            }
            let left = MEETING.saturating_sub(up);
            if !left.is_zero() && !consensus.status().quorum {
                return Err(BackendError::Conflict(format!(
                    "this agent started {}s ago and may not have met all others yet; ask again in {}s",
                    up.as_secs(),
                    left.as_secs() + 1
                )));
            }
            if !force
                && !consensus.status().quorum
                && let Some(why) = self.why_no_voter_is_lost().await
            {
                return Err(BackendError::Conflict(why));
            }
            // A task of its own: a caller that hangs up must not leave it half done.
            let task = tokio::spawn(async move { consensus.recover().await });
            let result = task.await.map_err(|e| BackendError::Internal(e.to_string()))?;
            result.map_err(|e| match e {
                RecoverError::Consensus(inner) => BackendError::Internal(inner.to_string()),
                refusal => BackendError::Conflict(refusal.to_string()),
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
    fn pods_hear_from_one_address_of_each_family() {
        let ips = |list: &[&str]| -> Vec<IpAddr> {
            list.iter().map(|address| address.parse().unwrap()).collect()
        };
        let ranges: [IpNet; 2] = ["10.32.0.0/12", "fd00::/48"].map(|range| range.parse().unwrap());
        let own = ips(&["fd00::9", "10.40.0.1", "192.0.2.1", "10.33.0.1", "fd00::7"]);
        assert_eq!(sources(&own, &ranges), ips(&["10.33.0.1", "fd00::7"]));
        assert_eq!(sources(&ips(&["fd00::9"]), &ranges), ips(&["fd00::9"]));
    }

    #[test]
    fn a_node_keeps_an_own_address_of_each_family() {
        let own: [IpAddr; 3] = ["10.32.0.1", "10.32.0.2", "fd00::1"].map(|ip| ip.parse().unwrap());
        let needs = |gone: &[IpAddr]| needed(&own, |ip| gone.contains(&ip));
        assert!(needs(&own[..1]).is_none() && needs(&own[1..2]).is_none() && needs(&[]).is_none());
        assert!(needs(&own[..2]).unwrap().starts_with("10.32.0.1 is this node's own"));
        assert!(needs(&own[2..]).unwrap().contains("DELETE /ip/weave:expose/ADDRESS"));
        assert!(needed(&[], |_| true).is_none());
    }

    #[test]
    fn no_pod_gets_the_agents_own_ports() {
        let config = Config::parse(&MapEnv::new([("MESH_PORT", "7000")]), &Flags::new()).unwrap();
        let refused = |host_port, protocol: &str, on: Option<&str>| {
            let (protocol, host_ip) = (protocol.to_owned(), on.map(|ip| ip.parse().unwrap()));
            let asked = PortMapping { host_port, container_port: 80, protocol, host_ip };
            own_port(&config, &[asked]).is_some()
        };
        assert!(refused(7000, "udp", None) && refused(7000, "UDP", Some("192.0.2.1")));
        assert!(refused(6784, "tcp", None) && refused(6784, "tcp", Some("127.0.0.1")));
        assert!(refused(6784, "tcp", Some("0.0.0.0")));
        assert!(!refused(6784, "tcp", Some("192.0.2.1")), "the agent does not listen there");
        assert!(!refused(7000, "tcp", None) && !refused(6783, "udp", None));
    }
}
