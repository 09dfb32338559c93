//! Decides which addresses each Service should have. The Services' status is the only record.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use weft_config::LoadBalancerConfig;
use weft_host::text::join_first;
use weft_proto::Family;

use crate::cluster::{ClusterView, Liveness};
use crate::objects::{Service, oldest_first};
use crate::resources::Pool;
use crate::settings::Settings;
use crate::store::Objects;

/// Maximum number of addresses that are assigned to Services.
const MAX_ADDRESSES: usize = 4096;
/// Maximum number of node addresses in one Service's status.
const MAX_NODE_ADDRESSES: usize = 32;

/// The status that a Service should have.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Assignment {
    pub addresses: Vec<IpAddr>,
    /// Why the Service lacks what it asks for.
    pub error: Option<String>,
    /// Whether another controller has written the status, which weft then leaves alone.
    pub is_foreign: bool,
}

/// Returns true if weft is responsible for the Service's load balancer.
pub(crate) fn is_managed(config: &LoadBalancerConfig, service: &Service) -> bool {
    service.is_load_balancer() && config.serves_class(service.spec.load_balancer_class.as_deref())
}

/// Returns the assignment of each managed Service. `unconfirmed` has the assignments that may have
/// been written, although the watch has not shown them yet.
pub(crate) fn allocate(
    config: &LoadBalancerConfig,
    objects: &Objects,
    settings: &Settings,
    cluster: &ClusterView,
    unconfirmed: &BTreeMap<String, Vec<IpAddr>>,
) -> BTreeMap<String, Assignment> {
    let mut allocator = Allocator {
        config,
        objects,
        settings,
        cluster,
        node_addresses: cluster.node_addresses(),
        users: BTreeMap::new(),
        cursors: BTreeMap::new(),
    };
    let mut services = oldest_first(&objects.services);
    services.retain(|(_, it)| it.is_load_balancer());
    // Every Service holds its current addresses before any new one is assigned.
    for (_, service) in &services {
        allocator.hold(service, &service.addresses());
    }
    for (key, service) in &services {
        allocator.hold(service, unconfirmed.get(*key).map_or(&[], Vec::as_slice));
    }
    services.retain(|(_, it)| is_managed(config, it));
    // Requests go first, so that an automatic choice cannot take a requested address.
    services.sort_by_key(|(_, it)| requested_addresses(it).is_ok_and(|all| all.is_empty()));
    let assign = |(key, service): (&String, _)| {
        let assignment = allocator.assign(service, unconfirmed.get(key));
        allocator.hold(service, &assignment.addresses);
        (key.clone(), assignment)
    };
    services.into_iter().map(assign).collect()
}

struct Allocator<'a> {
    config: &'a LoadBalancerConfig,
    objects: &'a Objects,
    settings: &'a Settings,
    cluster: &'a ClusterView,
    node_addresses: BTreeSet<IpAddr>,
    users: BTreeMap<IpAddr, Vec<&'a Service>>,
    /// For each range, by its first address: the number of leading addresses that are not free.
    cursors: BTreeMap<IpAddr, u128>,
}

impl<'a> Allocator<'a> {
    /// Records the Service as a user of those addresses that no other Service excludes it from.
    fn hold(&mut self, service: &'a Service, addresses: &[IpAddr]) {
        for &address in addresses {
            if !self.holds(service, address) && self.check_sharing(service, address).is_ok() {
                self.users.entry(address).or_default().push(service);
            }
        }
    }

    fn holds(&self, service: &Service, address: IpAddr) -> bool {
        self.users.get(&address).is_some_and(|all| all.iter().any(|it| std::ptr::eq(*it, service)))
    }

    fn assign(&mut self, service: &Service, unconfirmed: Option<&Vec<IpAddr>>) -> Assignment {
        let mut current = unconfirmed.cloned().unwrap_or_else(|| service.addresses());
        let is_known = |it: &IpAddr| {
            self.settings.pool_of(*it).is_some()
                || self.config.uses_node_addresses && self.node_addresses.contains(it)
        };
        let was_assigned = service.assigned_condition().is_some_and(|it| it.status == "True");
        if service.has_ingress()
            && !service.addresses().iter().any(is_known)
            && (!was_assigned || self.settings.has_invalid_pool)
        {
            let error = "its current address is in no valid pool, so weft does not announce it";
            return Assignment {
                addresses: current,
                error: Some(error.to_owned()),
                is_foreign: true,
            };
        }
        current.retain(|it| is_known(it) && self.holds(service, *it));
        match self.choose(service, &current) {
            Ok(addresses) => Assignment { addresses, ..Assignment::default() },
            // A request that cannot be met does not cost the Service its working address.
            Err(why) => Assignment { addresses: current, error: Some(why), is_foreign: false },
        }
    }

    fn choose(&mut self, service: &Service, current: &[IpAddr]) -> Result<Vec<IpAddr>, String> {
        let (requested, families) = (requested_addresses(service)?, families(service));
        if let Some(extra) = requested.iter().find(|it| !families.contains(&Family::of(**it))) {
            return Err(format!(
                "it requests {extra}, but has no {} cluster IP",
                Family::of(*extra)
            ));
        }
        let (mut chosen, mut error) = (Vec::new(), None);
        for family in families {
            let in_family =
                |all: &[IpAddr]| all.iter().copied().find(|it| Family::of(*it) == family);
            let kept = in_family(current).filter(|it| self.check_address(service, *it).is_ok());
            if let Some(address) = in_family(&requested).or(kept) {
                self.check_address(service, address)?;
                chosen.push(address);
            } else {
                match self.find_addresses(service, family) {
                    Ok(found) => chosen.extend(found),
                    Err(why) => error = error.or(Some(why)),
                }
            }
        }
        let is_enough = !chosen.is_empty() && service.spec.ip_family_policy == "PreferDualStack";
        error.filter(|_| !is_enough).map_or(Ok(chosen), Err)
    }

    /// Checks that the Service may have this address of a pool.
    fn check_address(&self, service: &Service, address: IpAddr) -> Result<(), String> {
        let (name, pool) =
            self.settings.pool_of(address).ok_or_else(|| format!("{address} is in no pool"))?;
        if !self.admits(name, pool, service) {
            return Err(format!("{address} is in the pool {name}, which this Service may not use"));
        }
        if self.holds(service, address) {
            return Ok(());
        }
        if self.is_reserved(address) {
            return Err(format!("{address} belongs to a node or an EgressIP"));
        }
        if self.users.len() >= MAX_ADDRESSES {
            return Err(format!("the limit of {MAX_ADDRESSES} addresses is reached"));
        }
        self.check_sharing(service, address)
    }

    fn is_reserved(&self, address: IpAddr) -> bool {
        self.node_addresses.contains(&address)
            || self.settings.egress_ips.values().any(|it| it.addresses.contains(&address))
    }

    fn admits(&self, name: &str, pool: &Pool, Service { metadata, .. }: &Service) -> bool {
        metadata.annotation("address-pool").is_none_or(|it| it == name)
            && pool.admits_namespace(
                &metadata.namespace,
                self.objects.namespace_labels(&metadata.namespace),
            )
            && crate::resources::matches_any(&pool.service_selectors, &metadata.labels)
    }

    fn check_sharing(&self, service: &Service, address: IpAddr) -> Result<(), String> {
        let is_virtual = !self.node_addresses.contains(&address);
        for other in
            self.users.get(&address).into_iter().flatten().filter(|it| !std::ptr::eq(**it, service))
        {
            let has_port = |protocol, number| {
                other.spec.ports.iter().any(|it| (it.protocol(), it.number()) == (protocol, number))
            };
            let has_local_policy = service.has_local_policy() || other.has_local_policy();
            let why = if is_virtual
                && sharing_key(service).is_none_or(|it| Some(it) != sharing_key(other))
            {
                "sharing needs the same allow-shared-ip annotation on both"
            } else if service.spec.ports.iter().any(|it| has_port(it.protocol(), it.number())) {
                "both use the same port"
            } else if is_virtual && has_local_policy && service.spec.selector != other.spec.selector
            {
                "sharing with externalTrafficPolicy Local needs the same selector"
            } else {
                continue;
            };
            return Err(format!("Service {} has {address}, and {why}", other.metadata.key()));
        }
        Ok(())
    }

    /// Returns a shared or free address of a pool, or else the nodes' addresses.
    fn find_addresses(&mut self, service: &Service, family: Family) -> Result<Vec<IpAddr>, String> {
        let named = service.metadata.annotation("address-pool");
        let mut pools = Vec::from_iter(&self.settings.pools);
        pools.retain(|(name, pool)| {
            (named.is_some() || pool.auto_assign != Some(false))
                && self.admits(name, pool, service)
                && pool.addresses.iter().any(|it| it.family() == family)
        });
        pools.sort_by_key(|(_, it)| (it.priority.unwrap_or(u32::MAX), !it.is_restricted()));
        let shared = sharing_key(service).and_then(|_| {
            let mut used = self.users.keys().copied().filter(|it| Family::of(*it) == family);
            used.find(|it| {
                pools.iter().any(|(_, pool)| pool.contains(*it))
                    && self.check_address(service, *it).is_ok()
            })
        });
        match (
            shared.or_else(|| pools.iter().find_map(|(_, pool)| self.first_free(pool, family))),
            named,
        ) {
            (Some(address), _) => self.check_address(service, address).map(|()| vec![address]),
            _ if !pools.is_empty() => Err(format!(
                "no {family} address is free in {}",
                join_first(pools.iter().map(|(name, _)| name), 4)
            )),
            (_, Some(name)) => {
                Err(format!("there is no {family} pool `{name:.64}` that this Service may use"))
            }
            _ if self.config.uses_node_addresses => self.find_node_addresses(service, family),
            _ => Err(format!("no pool assigns {family} addresses to this Service")),
        }
    }

    fn first_free(&mut self, pool: &Pool, family: Family) -> Option<IpAddr> {
        for range in pool.addresses.iter().filter(|it| it.family() == family) {
            while let Some(address) = range.nth(*self.cursors.entry(range.first).or_default()) {
                let is_avoided = pool.avoid_buggy_ips != Some(false)
                    && match address {
                        IpAddr::V4(it) => matches!(it.octets(), [.., 0 | 255]),
                        // The subnet-router anycast address.
                        IpAddr::V6(it) => it.to_bits() as u64 == 0,
                    };
                if !is_avoided && !self.users.contains_key(&address) && !self.is_reserved(address) {
                    return Some(address);
                }
                *self.cursors.entry(range.first).or_default() += 1;
            }
        }
        None
    }

    fn find_node_addresses(
        &self,
        service: &Service,
        family: Family,
    ) -> Result<Vec<IpAddr>, String> {
        let key = service.metadata.key();
        let endpoints = self.objects.slices_of(&key).flat_map(|it| it.endpoints.iter().flatten());
        let hosts: BTreeSet<&str> = endpoints
            .filter(|it| service.has_local_policy() && it.is_serving())
            .map(crate::objects::Endpoint::node)
            .collect();
        let nodes = self.cluster.members.iter().filter(|(name, it)| {
            it.liveness != Liveness::Down && (hosts.is_empty() || hosts.contains(name.as_str()))
        });
        let addresses = nodes
            .filter_map(|(_, it)| it.underlay.iter().copied().find(|it| Family::of(*it) == family));
        let addresses: Vec<_> = addresses.take(MAX_NODE_ADDRESSES).collect();
        addresses.iter().try_for_each(|it| self.check_sharing(service, *it))?;
        Some(addresses)
            .filter(|it| !it.is_empty())
            .ok_or_else(|| format!("no node has an {family} address"))
    }
}

fn sharing_key(service: &Service) -> Option<&str> {
    service.metadata.annotation("allow-shared-ip")
}

/// Returns the IP families of the Service, the primary one first.
fn families(Service { spec, .. }: &Service) -> Vec<Family> {
    let texts = [&spec.cluster_ip].into_iter().chain(&spec.cluster_ips);
    let mut families: Vec<_> = texts.filter_map(|it| it.parse().ok().map(Family::of)).collect();
    families.dedup();
    families
}

fn requested_addresses(service: &Service) -> Result<Vec<IpAddr>, String> {
    let text = match (
        service.metadata.annotation("loadBalancerIPs"),
        service.spec.load_balancer_ip.trim(),
    ) {
        (None, "") => return Ok(Vec::new()),
        (Some(text), "") | (None, text) => text,
        (Some(text), field) if text == field => text,
        _ => return Err("spec.loadBalancerIP and the loadBalancerIPs annotation differ".to_owned()),
    };
    let parse = |it: &str| {
        it.trim().parse().map_err(|_| format!("the requested `{it:.64}` is not an IP address"))
    };
    let addresses: Vec<IpAddr> = text.split(',').map(parse).collect::<Result<_, _>>()?;
    let families: BTreeSet<_> = addresses.iter().copied().map(Family::of).collect();
    (families.len() == addresses.len())
        .then_some(addresses)
        .ok_or_else(|| "it requests several addresses of one IP family".to_owned())
}
