//! The desired contents of the nftables sets. Updating one Service yields the changed elements, in
//! a time that depends only on the size of that Service.

mod pools;
mod protection;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use weft_kube::protected::Protected;
use weft_netlink::conntrack::Tuple;
use weft_netlink::uapi::IPPROTO_TCP;
use weft_proto::Family;
use weft_proto::api::services::FrontendKind;

use self::pools::{MAX_POOLS, PoolKey, Pools};
use self::protection::{Restrictions, as_node_port};
use crate::compile::MAX_SERVICE_PROBLEMS;
use crate::model::{CompiledService, Frontend, NodeSettings, ServicePort, TrafficPolicy};
use crate::nft::sets::{DROP_TARGET, Delta, Key, PoolId, REJECT_TARGET, Scope, Value};

#[derive(Debug, Default)]
pub(crate) struct Table {
    pub settings: NodeSettings,
    pub pools: Pools,
    protected: Arc<Protected>,
    services: BTreeMap<String, Entry>,
    /// The Services that ask for each frontend. The first one gets its traffic.
    claims: BTreeMap<Frontend, Vec<Claim>>,
    /// The frontends that have several claims.
    contested: BTreeSet<Frontend>,
    /// The Services that have problems of their own.
    faulty: BTreeSet<String>,
    /// The Services that lack a pool because of [`MAX_POOLS`], each with the family of that pool.
    starved: BTreeMap<String, Family>,
    /// The NodePorts that frontends on the nodes' addresses would hide, with the names of their Services.
    shadowed_node_ports: BTreeSet<(Frontend, String)>,
    /// The health check ports with the names of their Services.
    health_checks: BTreeSet<(u16, String)>,
}

#[derive(Debug)]
struct Entry {
    service: Arc<CompiledService>,
    /// Sorted by key. Pools without endpoints do not exist.
    pools: Vec<(PoolKey, PoolId)>,
    restrictions: Restrictions,
}

/// A Service's request for a frontend.
#[derive(Debug)]
pub(crate) struct Claim {
    pub service: Arc<CompiledService>,
    pub kind: FrontendKind,
    port_index: usize,
    is_bypassed_by_node: bool,
}

impl Claim {
    pub(crate) fn port(&self) -> &ServicePort {
        &self.service.ports[self.port_index]
    }

    /// Orders the claims for a frontend that the Service `holder` has had so far. An external IP,
    /// which any user can set, never displaces an address that was allocated. Otherwise the holder
    /// stays, so that editing an older Service cannot take the frontend. Any user can also get a
    /// node's address as a load balancer IP, so that counts as an external IP.
    fn precedence(
        &self,
        holder: Option<&str>,
        is_on_node: bool,
    ) -> (FrontendKind, bool, &str, &str) {
        let CompiledService { name, created, .. } = &*self.service;
        let kind = if is_on_node { FrontendKind::ExternalIp } else { self.kind };
        (kind, holder != Some(name), created, name)
    }
}

impl Table {
    pub(crate) fn new(protected: Arc<Protected>) -> Self {
        Self { protected, ..Self::default() }
    }

    /// Fills an empty table with stored Services. `holders` is the result of [`Self::holders`].
    pub(crate) fn restore(
        &mut self,
        mut services: Vec<Arc<CompiledService>>,
        holders: &[(Frontend, String)],
    ) {
        services.sort_by(|a, b| (&a.created, &a.name).cmp(&(&b.created, &b.name)));
        for service in services {
            self.update(&service.name.clone(), Some(service), &mut Delta::default());
        }
        for (frontend, holder) in holders {
            if let Some(claims) = self.claims.get_mut(frontend) {
                let is_on_node = self.protected.nodes.contains(&frontend.ip);
                sort_claims(claims, None, is_on_node);
                if let Some(at) = claims.iter().position(|claim| claim.service.name == *holder) {
                    claims[..=at].rotate_right(1);
                }
            }
        }
    }

    /// Returns the name of the Service that has each contested frontend.
    pub(crate) fn holders(&self) -> Vec<(Frontend, String)> {
        let holder =
            |frontend: &Frontend| (*frontend, self.claims[frontend][0].service.name.clone());
        self.contested.iter().map(holder).collect()
    }

    /// Replaces the protected addresses. Returns the Services that must be updated for that.
    pub(crate) fn set_protected(&mut self, protected: Arc<Protected>) -> Vec<Arc<CompiledService>> {
        self.protected = protected;
        let is_outdated = |entry: &&Entry| self.restrictions(&entry.service) != entry.restrictions;
        self.services.values().filter(is_outdated).map(|entry| entry.service.clone()).collect()
    }

    /// Returns the frontends that Services ask for, but that are protected.
    pub(crate) fn refused_frontends(&self) -> impl Iterator<Item = Frontend> + '_ {
        self.faulty.iter().flat_map(|name| self.services[name].restrictions.refused.keys()).copied()
    }

    /// Returns true if a Service lacks a pool because the table is full.
    pub(crate) fn is_overfull(&self) -> bool {
        !self.starved.is_empty()
    }

    /// Returns the oldest Service that lacks a pool for which there is room now.
    pub(crate) fn next_starved(&self) -> Option<Arc<CompiledService>> {
        let with_room = self.starved.iter().filter(|(_, family)| self.pools.has_room(**family));
        let services = with_room.map(|(name, _)| &self.services[name].service);
        services.min_by_key(|service| &service.created).cloned()
    }

    /// Returns the settings and all Services, for slow work that must not hold the table's lock.
    pub(crate) fn snapshot(&self) -> (NodeSettings, Vec<Arc<CompiledService>>) {
        (self.settings.clone(), self.services().cloned().collect())
    }

    /// Replaces or deletes a Service, and adds the resulting element changes to `delta`.
    pub(crate) fn update(
        &mut self,
        name: &str,
        new: Option<Arc<CompiledService>>,
        delta: &mut Delta,
    ) {
        let [before, after] =
            [self.get(name), new.as_ref()].map(|service| node_ports(service.map(Arc::as_ref)));
        self.update_one(name, new, delta);
        let mut affected = BTreeSet::new();
        for &node_port in before.symmetric_difference(&after) {
            let from_first = self.shadowed_node_ports.range((node_port, String::new())..);
            let shadowing = from_first.take_while(|(shadowed, _)| *shadowed == node_port);
            affected.extend(shadowing.map(|(_, name)| name.clone()));
        }
        for name in affected {
            self.update_one(&name, self.get(&name).cloned(), delta);
        }
    }

    fn restrictions(&self, service: &CompiledService) -> Restrictions {
        Restrictions::of(service, &self.protected, |node_port| {
            let checked = self.service_by_health_check_port(node_port.port);
            let checked = checked.filter(|_| node_port.protocol == IPPROTO_TCP);
            let owner = self.owner(node_port).map(|claim| &claim.service);
            owner.or(checked).map(|service| service.namespace())
        })
    }

    fn update_one(&mut self, name: &str, new: Option<Arc<CompiledService>>, delta: &mut Delta) {
        let old = self.get(name).cloned();
        let ports = || old.iter().chain(&new).flat_map(|service| &service.ports);
        let frontends: BTreeSet<Frontend> =
            ports().flat_map(ServicePort::frontends).map(|(_, frontend)| frontend).collect();
        let cluster_ips: BTreeSet<IpAddr> = ports().map(|port| port.cluster_ip.ip).collect();
        self.visit_frontends(&frontends, &cluster_ips, &mut |key, value| delta.remove(key, value));

        let old_entry = self.services.remove(name).map(|entry| (entry.pools, entry.restrictions));
        let (old_pools, old_restrictions) = old_entry.unwrap_or_default();
        let (pools, full_family) = self.update_pools(old_pools, new.as_deref(), delta);
        let restrictions = new.as_deref().map_or_default(|new| self.restrictions(new));
        self.update_claims(name, new.as_ref(), &frontends, &restrictions);
        let shadowed = |frontend: &Frontend| (as_node_port(*frontend), name.to_owned());
        for key in old_restrictions.on_nodes.iter().map(shadowed) {
            self.shadowed_node_ports.remove(&key);
        }
        self.shadowed_node_ports.extend(restrictions.on_nodes.iter().map(shadowed));
        self.faulty.remove(name);
        self.starved.remove(name);
        self.starved.extend(full_family.map(|family| (name.to_owned(), family)));
        if let Some(port) = old.and_then(|old| old.health_check_port) {
            self.health_checks.remove(&(port, name.to_owned()));
        }
        if let Some(service) = new {
            if full_family.is_some()
                || !restrictions.refused.is_empty()
                || !service.problems.is_empty()
            {
                self.faulty.insert(name.to_owned());
            }
            self.health_checks.extend(service.health_check_port.map(|it| (it, name.to_owned())));
            self.services.insert(name.to_owned(), Entry { service, pools, restrictions });
        }
        self.visit_frontends(&frontends, &cluster_ips, &mut |key, value| delta.add(key, value));
    }

    /// Returns the Service's new pools, and the family of one that could not be created.
    fn update_pools(
        &mut self,
        mut pools: Vec<(PoolKey, PoolId)>,
        service: Option<&CompiledService>,
        delta: &mut Delta,
    ) -> (Vec<(PoolKey, PoolId)>, Option<Family>) {
        let mut desired = BTreeMap::new();
        if let Some(service) = service {
            for port in &service.ports {
                for (_, policy) in port.frontends().flat_map(|(kind, _)| scopes(service, kind)) {
                    desired.insert(pool_key(service, port, policy), port.endpoints(policy));
                }
            }
        }
        desired.retain(|_, endpoints| !endpoints.is_empty());
        for (key, id) in pools.extract_if(.., |(key, _)| !desired.contains_key(key)) {
            self.pools.delete(key, id, delta);
        }
        let (mut updated, mut full_family) = (Vec::with_capacity(desired.len()), None);
        for (key, endpoints) in &desired {
            if let Some(id) = find_pool(&pools, *key).or_else(|| self.pools.create(*key, delta)) {
                self.pools.set_endpoints(id, endpoints, delta);
                updated.push((*key, id));
            } else {
                full_family = Some(Family::of(key.cluster_ip.ip));
            }
        }
        (updated, full_family)
    }

    /// Replaces the claims of the named Service. `affected` has its old and its new frontends.
    fn update_claims(
        &mut self,
        name: &str,
        new: Option<&Arc<CompiledService>>,
        affected: &BTreeSet<Frontend>,
        restrictions: &Restrictions,
    ) {
        let mut new_claims = BTreeMap::<Frontend, Vec<Claim>>::new();
        if let Some(service) = new {
            for (port_index, port) in service.ports.iter().enumerate() {
                for (kind, frontend) in
                    port.frontends().filter(|(_, to)| !restrictions.refused.contains_key(to))
                {
                    let claim = Claim {
                        service: service.clone(),
                        kind,
                        port_index,
                        is_bypassed_by_node: restrictions.bypassed_by_node.contains(&frontend),
                    };
                    new_claims.entry(frontend).or_insert_with(|| Vec::with_capacity(1)).push(claim);
                }
            }
        }
        for frontend in affected {
            let old = self.claims.remove(frontend).unwrap_or_default();
            let holder = old.first().map(|claim| claim.service.clone());
            let mut claims = new_claims.remove(frontend).unwrap_or_default();
            claims.extend(old.into_iter().filter(|claim| claim.service.name != name));
            let is_on_node = self.protected.nodes.contains(&frontend.ip);
            sort_claims(
                &mut claims,
                holder.as_ref().map(|service| service.name.as_str()),
                is_on_node,
            );
            self.contested.remove(frontend);
            if claims.len() > 1 {
                self.contested.insert(*frontend);
            }
            if !claims.is_empty() {
                self.claims.insert(*frontend, claims);
            }
        }
    }

    /// Calls `visit` with the current elements of these frontends and cluster IPs.
    fn visit_frontends(
        &self,
        frontends: &BTreeSet<Frontend>,
        cluster_ips: &BTreeSet<IpAddr>,
        visit: &mut dyn FnMut(Key, Value),
    ) {
        for &frontend in frontends {
            let Some(claim) = self.owner(frontend) else { continue };
            for (scope, policy) in scopes(&claim.service, claim.kind) {
                visit(Key::Frontend(scope, frontend), Value::Target(self.target(claim, policy)));
            }
            if claim.is_bypassed_by_node {
                visit(Key::Bypassed(frontend), Value::Member);
            }
            if let (FrontendKind::LoadBalancer, Some(ranges)) =
                (claim.kind, &claim.port().source_ranges)
            {
                visit(Key::Restricted(frontend), Value::Member);
                ranges.iter().for_each(|it| visit(Key::SourceRange(frontend, *it), Value::Member));
            }
        }
        for &ip in cluster_ips {
            let from_first = self.claims.range(Frontend { ip, protocol: 0, port: 0 }..);
            let mut on_address = from_first.take_while(|(frontend, _)| frontend.ip == ip);
            if on_address.any(|(_, claims)| claims[0].kind == FrontendKind::ClusterIp) {
                visit(Key::ClusterIp(ip), Value::Member);
            }
        }
    }

    fn target(&self, claim: &Claim, policy: TrafficPolicy) -> u32 {
        let key = pool_key(&claim.service, claim.port(), policy);
        match find_pool(&self.services[&claim.service.name].pools, key) {
            Some(id) => id.bits | self.pools.endpoints(id).len() as u32,
            None if claim.port().cluster.is_empty() => REJECT_TARGET,
            // A load balancer may send the client's next attempt to a node that has an endpoint.
            None => DROP_TARGET,
        }
    }

    /// Adds all elements that a Service needs to `delta`, for a rebuild.
    pub(crate) fn add_elements(&self, name: &str, delta: &mut Delta) {
        let Some(Entry { service, pools, .. }) = self.services.get(name) else { return };
        for (key, id) in pools {
            self.pools.elements(*key, *id).for_each(|(key, value)| delta.add(key, value));
        }
        let frontends = service.ports.iter().flat_map(ServicePort::frontends).map(|(_, it)| it);
        let cluster_ips = service.ports.iter().map(|port| port.cluster_ip.ip);
        self.visit_frontends(&frontends.collect(), &cluster_ips.collect(), &mut |key, value| {
            delta.add(key, value);
        });
    }

    pub(crate) fn get(&self, name: &str) -> Option<&Arc<CompiledService>> {
        self.services.get(name).map(|entry| &entry.service)
    }

    /// Returns all Services, sorted by name.
    pub(crate) fn services(&self) -> impl ExactSizeIterator<Item = &Arc<CompiledService>> {
        self.services.values().map(|entry| &entry.service)
    }

    pub(crate) fn frontend_count(&self) -> usize {
        self.claims.len()
    }

    /// Returns the claim of the Service that gets the frontend's traffic.
    pub(crate) fn owner(&self, frontend: Frontend) -> Option<&Claim> {
        self.claims.get(&frontend)?.first()
    }

    /// Returns the frontends that a connection may be addressed to, in the order in which the rules
    /// look them up. `local` has this node's addresses.
    pub(crate) fn possible_frontends(
        &self,
        tuple: &Tuple,
        local: &BTreeSet<IpAddr>,
    ) -> impl Iterator<Item = Frontend> + Clone + use<> {
        let (ip, port) = (tuple.destination.ip(), tuple.destination.port());
        let exact = Frontend { ip, protocol: tuple.protocol, port };
        let has_node_ports = local.contains(&ip) && self.settings.has_node_ports_on(ip);
        let node_port = Frontend { ip: Family::of(ip).unspecified(), ..exact };
        [exact].into_iter().chain(has_node_ports.then_some(node_port))
    }

    pub(crate) fn health_check_ports(&self) -> impl Iterator<Item = u16> + '_ {
        self.health_checks.iter().map(|(port, _)| *port)
    }

    /// Returns the Service that has this `healthCheckNodePort`.
    pub(crate) fn service_by_health_check_port(&self, port: u16) -> Option<&Arc<CompiledService>> {
        let (found, name) = self.health_checks.range((port, String::new())..).next()?;
        self.get(name).filter(|_| *found == port)
    }

    /// Returns each Service that is not served as specified, once per reason. Only the first few
    /// frontends that a Service does not get are listed.
    pub(crate) fn problems(&self) -> Vec<(&CompiledService, String)> {
        let belongs_to = |frontend: &Frontend, owner: &str| {
            format!("{}/{} belongs to {owner}", frontend.address(), frontend.protocol_name())
        };
        let mut all = Vec::new();
        for name in &self.faulty {
            let Entry { service, restrictions, .. } = &self.services[name];
            let is_starved = self.starved.contains_key(name);
            let limit =
                is_starved.then(|| format!("the limit of {MAX_POOLS} Service ports is reached"));
            let refused = restrictions.refused.iter().take(MAX_SERVICE_PROBLEMS);
            let refused = refused.map(|(frontend, owner)| belongs_to(frontend, owner));
            let reasons = service.problems.iter().cloned().chain(limit).chain(refused);
            all.extend(reasons.map(|why| (&**service, why)));
        }
        let mut losses = BTreeMap::<&str, usize>::new();
        for frontend in &self.contested {
            let claims = &self.claims[frontend];
            for Claim { service, .. } in &claims[1..] {
                let count = losses.entry(&service.name).or_default();
                *count += 1;
                if *count <= MAX_SERVICE_PROBLEMS {
                    let holder = format!("Service {}", claims[0].service.name);
                    all.push((&**service, belongs_to(frontend, &holder)));
                }
            }
        }
        all
    }
}

/// Returns a Service's NodePorts, including its health check port.
fn node_ports(service: Option<&CompiledService>) -> BTreeSet<Frontend> {
    let external =
        service.iter().flat_map(|service| &service.ports).flat_map(|port| &port.external);
    let node_ports = external.filter(|(kind, _)| *kind == FrontendKind::NodePort);
    let health_check = service.and_then(|service| service.health_check_port);
    let health_checks = health_check.into_iter().flat_map(|port| {
        Family::ALL.map(|family| Frontend { ip: family.unspecified(), protocol: IPPROTO_TCP, port })
    });
    node_ports.map(|(_, frontend)| *frontend).chain(health_checks).collect()
}

/// Puts the winner first. The order of the others does not depend on who has held the frontend.
fn sort_claims(claims: &mut [Claim], holder: Option<&str>, is_on_node: bool) {
    let sort = |claims: &mut [Claim], holder| {
        claims.sort_by(|a, b| {
            a.precedence(holder, is_on_node).cmp(&b.precedence(holder, is_on_node))
        });
    };
    sort(claims, holder);
    if let [_, others @ ..] = claims {
        sort(others, None);
    }
}

/// Returns the maps that hold a frontend of this kind, each with the traffic policy of its clients.
fn scopes(service: &CompiledService, kind: FrontendKind) -> Vec<(Scope, TrafficPolicy)> {
    use TrafficPolicy::{Cluster, Local};
    match (kind, service.external_policy) {
        (FrontendKind::ClusterIp, _) => vec![(Scope::Internal, service.internal_policy)],
        (_, Cluster) => vec![(Scope::External, Cluster)],
        // Clients on this node bypass the load balancer, so they use the endpoints of all nodes.
        (_, Local) => vec![(Scope::Local, Local), (Scope::Internal, Cluster)],
    }
}

fn pool_key(service: &CompiledService, port: &ServicePort, policy: TrafficPolicy) -> PoolKey {
    PoolKey { cluster_ip: port.cluster_ip, policy, affinity_timeout_s: service.affinity_timeout_s }
}

fn find_pool(pools: &[(PoolKey, PoolId)], key: PoolKey) -> Option<PoolId> {
    pools.binary_search_by_key(&key, |(key, _)| *key).ok().map(|at| pools[at].1)
}
