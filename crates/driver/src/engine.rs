//! Follows Docker's API: learns the containers' names, repairs what the driver missed while it was
//! down, and repeats the restarts that failed for lack of the agent.
//!
//! It polls nothing, and connects only to a dockerd that is running. Otherwise systemd's
//! `docker.socket` would start a dockerd that the administrator has stopped.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::IpAddr;
use std::path::Path;
use std::pin::pin;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use anyhow::Context;
use bollard::errors::Error as DockerError;
use bollard::models::{ContainerInspectResponse, EndpointSettings, EventMessage};
use bollard::query_parameters::{EventsOptions, ListContainersOptions};
use bollard::{API_DEFAULT_VERSION, Docker};
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use weft_cni_shim::PeerLocation;
use weft_host::lock;
use weft_host::machine::now_ms;
use weft_proto::names::parse_mac;

use crate::container::{awaits_restart, dns_names, name_view};
use crate::driver::Driver;
use crate::protocol::{DRIVER_NAME, PoolData};
use crate::state::{Endpoint, Network, OWNER_PREFIX};
use crate::validate;

/// Exists while dockerd runs, unless `--pidfile` names another file.
const DOCKER_PID_FILE: &str = "/run/docker.pid";
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
const NAMES_RETRY_INTERVAL: Duration = Duration::from_secs(10);
const MAX_RESTART_BACKOFF: Duration = Duration::from_secs(30);
/// Long, because Docker answers an inspection of a starting container only once it has started.
const API_TIMEOUT_SECS: u64 = 120;
/// Docker stores a network or an endpoint within this time after the driver has created it.
const STORE_GRACE_PERIOD: Duration = Duration::from_secs(5);
/// The API version of Docker 28.0, which introduced `GwAllocCheck`.
const GATEWAY_CHECK_API_VERSION: (usize, usize) = (1, 48);

/// Follows dockerd whenever it is running, and reconnects after an error. Never returns.
pub(crate) async fn run(driver: Arc<Driver>, host: String) {
    let mut last_error = String::new();
    loop {
        if driver.engine_called.load(Relaxed) || Path::new(DOCKER_PID_FILE).exists() {
            let result = match connect(&host).await {
                Ok(docker) => {
                    last_error.clear();
                    let result = Engine { driver: &driver, docker, stopped: Mutex::default() }
                        .follow()
                        .await;
                    driver.engine_called.store(false, Relaxed);
                    driver.engine_checks_gateway.store(false, Relaxed);
                    result
                }
                Err(error) => Err(error.into()),
            };
            if let Err(error) = result.map_err(|error| format!("{error:#}"))
                && error != last_error
            {
                tracing::warn!("new containers get no names until {host} answers: {error}");
                last_error = error;
            }
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}

async fn connect(host: &str) -> Result<Docker, DockerError> {
    Docker::connect_with_unix(host, API_TIMEOUT_SECS, API_DEFAULT_VERSION)?
        .negotiate_version()
        .await
}

/// One connection to a running dockerd.
struct Engine<'a> {
    driver: &'a Driver,
    docker: Docker,
    /// The containers that a user has stopped. Docker's restart policy does not apply to them, so a
    /// start that has failed was the user's, who has seen the error.
    stopped: Mutex<BTreeSet<String>>,
}

impl Engine<'_> {
    /// Returns when dockerd exits or a request fails.
    async fn follow(&self) -> anyhow::Result<()> {
        let version = self.docker.client_version();
        let checks = (version.major_version, version.minor_version) >= GATEWAY_CHECK_API_VERSION;
        self.driver.engine_checks_gateway.store(checks, Relaxed);
        tracing::info!(api = %version, "connected to Docker");
        let repair = async {
            tokio::try_join!(self.catch_up(), self.repeat_restarts(), self.retry_missing_names())
        };
        tokio::select! {
            result = self.follow_events() => result,
            result = repair => result.map(drop),
        }
    }

    async fn follow_events(&self) -> anyhow::Result<()> {
        let actions = ["connect", "rename", "stop", "start", "destroy"].map(String::from);
        let filters = HashMap::from([("event".into(), actions.into())]);
        // Docker replays the events from before the subscription, so none is lost after the list.
        let since = Some((now_ms() / 1000).saturating_sub(1).to_string());
        let options = EventsOptions { since, until: None, filters: Some(filters) };
        let mut events = pin!(self.docker.events(Some(options)));
        // Containers are inspected concurrently, because one may be slow to start. The inspections
        // of one container are in order, so that an old name cannot replace a new one.
        let (mut queued, mut active) = (BTreeSet::<String>::new(), BTreeSet::new());
        let mut inspections = FuturesUnordered::new();
        loop {
            for id in &queued - &active {
                queued.remove(&id);
                active.insert(id.clone());
                inspections.push(async move {
                    let result = self.learn_names(&id).await;
                    (id, result)
                });
            }
            tokio::select! {
                event = events.next() => {
                    let Some(event) = event else { return Ok(()) };
                    queued.extend(self.handle_event(event?));
                }
                Some((id, result)) = inspections.next() => {
                    active.remove(&id);
                    result?;
                }
            }
        }
    }

    /// Returns the container whose names the event may have changed.
    fn handle_event(&self, event: EventMessage) -> Option<String> {
        let actor = event.actor?;
        match event.action?.as_str() {
            "rename" => return actor.id.filter(|_| self.driver.state().is_in_use()),
            "stop" => _ = lock(&self.stopped).insert(actor.id?),
            "start" | "destroy" => _ = lock(&self.stopped).remove(&actor.id?),
            _ => {}
        }
        let mut attributes = actor.attributes?;
        let is_own = attributes.get("type").is_some_and(|driver| driver == DRIVER_NAME);
        attributes.remove("container").filter(|_| is_own)
    }

    async fn catch_up(&self) -> anyhow::Result<()> {
        loop {
            let is_settled = self.reconcile().await?;
            // Restoring an endpoint needs its lease.
            let is_in_use = self.driver.state().is_in_use();
            while is_in_use && self.driver.agent.leases().await.is_err() {
                tokio::time::sleep(RETRY_INTERVAL).await;
            }
            self.learn_all_names().await?;
            if is_settled {
                return Ok(());
            }
            tokio::time::sleep(STORE_GRACE_PERIOD).await;
        }
    }

    /// Inspects the containers again while one lacks its names, because its inspection has failed.
    async fn retry_missing_names(&self) -> anyhow::Result<()> {
        let is_overdue = |endpoint: &Endpoint| {
            endpoint.sandbox.is_some()
                && endpoint.names.is_empty()
                && endpoint.is_older_than(NAMES_RETRY_INTERVAL)
        };
        loop {
            tokio::time::sleep(NAMES_RETRY_INTERVAL).await;
            let has_overdue = self.driver.state().endpoints().iter().any(is_overdue);
            if has_overdue {
                self.learn_all_names().await?;
            }
        }
    }

    async fn repeat_restarts(&self) -> anyhow::Result<()> {
        let driver = self.driver;
        // Starts may have failed while the driver was down.
        driver.start_failed.store(true, Relaxed);
        let mut backoff = RETRY_INTERVAL;
        loop {
            tokio::time::sleep(backoff).await;
            let has_networks = driver.state().networks().next().is_some();
            if !has_networks || !driver.start_failed.load(Relaxed) || !driver.agent.is_ready().await
            {
                backoff = RETRY_INTERVAL;
                continue;
            }
            driver.start_failed.store(false, Relaxed);
            self.restart_containers().await?;
            if driver.start_failed.load(Relaxed) {
                backoff = MAX_RESTART_BACKOFF.min(backoff * 2);
            }
        }
    }

    /// Frees the networks and endpoints that Docker removed while the driver was down, and restores
    /// the networks that the driver has lost. Returns false if another pass is needed, for example
    /// because Docker may not have stored a new network or endpoint yet.
    async fn reconcile(&self) -> anyhow::Result<bool> {
        let started = Instant::now();
        let listed = self.docker.list_networks(None).await.context("cannot list the networks")?;
        let listed: BTreeMap<String, Network> =
            listed.into_iter().filter_map(parse_network).collect();
        let mut is_settled = self.release_removed_endpoints().await?;
        let changed = self.driver.state().networks_changed;
        if changed.is_some_and(|changed| changed + STORE_GRACE_PERIOD > started) {
            return Ok(false);
        }
        let known: Vec<String> = self.driver.state().networks().map(|(id, _)| id.clone()).collect();
        for (id, network) in &listed {
            // An earlier version drops these fields when it rewrites the file.
            let is_whole = |stored: &Network| {
                (stored.placeholder, stored.reserved.len())
                    == (network.placeholder, network.reserved.len())
            };
            if self.driver.state().network(id).is_some_and(is_whole) {
                continue;
            }
            tracing::info!(network = network.name, "restoring a network from Docker's API");
            self.driver.state().add_network(id, network.clone())?;
        }
        for id in known.iter().filter(|id| !listed.contains_key(*id)) {
            if self.driver.state().endpoints().iter().any(|endpoint| endpoint.network_id == *id) {
                is_settled = false;
            } else {
                self.driver.delete_network(id).await;
            }
        }
        Ok(is_settled)
    }

    /// Frees the endpoints that are neither in a container nor known to Docker.
    async fn release_removed_endpoints(&self) -> anyhow::Result<bool> {
        let mut is_settled = true;
        let endpoints = self.driver.state().endpoints().to_vec();
        for endpoint in endpoints {
            let Some(id) = &endpoint.id else { continue };
            let location = self.driver.veths().locate_peer(&endpoint.key());
            if !matches!(location, Ok(PeerLocation::Host | PeerLocation::Missing)) {
                continue;
            }
            // An endpoint between `Join` and `Leave` has been stored, or was just rolled back.
            if endpoint.sandbox.is_none() && !endpoint.is_older_than(STORE_GRACE_PERIOD) {
                is_settled = false;
                continue;
            }
            let network = if_exists(self.docker.inspect_network(&endpoint.network_id, None).await)?;
            let attached = network.and_then(|network| network.containers).unwrap_or_default();
            if !attached.values().any(|known| known.endpoint_id.as_ref() == Some(id)) {
                tracing::info!(addresses = ?endpoint.addresses, "Docker has removed an endpoint");
                self.driver.delete_endpoint(id).await;
            }
        }
        Ok(is_settled)
    }

    async fn learn_all_names(&self) -> anyhow::Result<()> {
        let networks: Vec<_> = self.driver.state().networks().map(|(id, _)| id.clone()).collect();
        if networks.is_empty() {
            return Ok(());
        }
        for id in self.list_containers("network", networks).await? {
            self.learn_names(&id).await?;
        }
        Ok(())
    }

    async fn learn_names(&self, container_id: &str) -> anyhow::Result<()> {
        let Some(container) = self.inspect(container_id).await? else { return Ok(()) };
        let settings = container.network_settings.as_ref();
        let networks = settings.and_then(|settings| settings.networks.as_ref());
        for (network_name, attached) in networks.into_iter().flatten() {
            let Some(id) = attached.endpoint_id.as_deref() else { continue };
            if self.driver.state().endpoint(id).is_none() {
                self.restore_endpoint(&container, attached).await;
            }
            self.driver.update_view(id, name_view(network_name, attached)).await;
            let (names, skipped) = dns_names(&container, attached);
            if self.driver.state().endpoint(id).is_none_or(|known| known.names == names) {
                continue;
            }
            if !skipped.is_empty() {
                let container = container.name.as_deref();
                tracing::warn!(container, ?skipped, "ignoring names that are invalid or too many");
            }
            self.driver.state().update_endpoint(id, |endpoint| endpoint.names = names);
            // The reconciliation repeats this, and reports its failure.
            let _ = self.driver.update_lease(id).await;
        }
        Ok(())
    }

    /// Restores the record of a running container's endpoint from its lease, if the file was lost.
    async fn restore_endpoint(
        &self,
        container: &ContainerInspectResponse,
        attached: &EndpointSettings,
    ) -> Option<()> {
        let network_id = attached.network_id.as_deref()?;
        self.driver.state().network(network_id)?;
        let mac = parse_mac(attached.mac_address.as_deref()?)?;
        let addresses = [&attached.ip_address, &attached.global_ipv6_address].into_iter();
        let addresses: Vec<_> = addresses.filter_map(|text| text.as_ref()?.parse().ok()).collect();
        let leases = self.driver.agent.leases().await.ok()?;
        let lease = leases.into_iter().find(|lease| {
            lease.key.container_id.starts_with(OWNER_PREFIX) && lease.addresses == addresses
        })?;
        let endpoint = Endpoint {
            lease_id: lease.key.container_id,
            addresses,
            id: attached.endpoint_id.clone(),
            sandbox: container.network_settings.as_ref()?.sandbox_key.as_ref().map(Into::into),
            // It may have the route, of which Docker would reject a second copy.
            has_multicast_route: true,
            ..Endpoint::new(network_id, mac)
        };
        let location = self.driver.veths().locate_peer(&endpoint.key()).ok()?;
        {
            let mut state = self.driver.state();
            let is_known =
                state.endpoints().iter().any(|known| known.lease_id == endpoint.lease_id);
            if is_known || location != PeerLocation::Container {
                return None;
            }
            state.add_endpoint(endpoint.clone()).ok()?;
        }
        tracing::info!(addresses = ?endpoint.addresses, "restored an endpoint from Docker's API");
        self.driver.start_resolver(&endpoint).await;
        Some(())
    }

    async fn restart_containers(&self) -> anyhow::Result<()> {
        for id in self.list_containers("status", vec!["exited".into(), "restarting".into()]).await?
        {
            if lock(&self.stopped).contains(&id) {
                continue;
            }
            let Some(container) = self.inspect(&id).await?.filter(awaits_restart) else { continue };
            if container.state.is_some_and(|state| state.restarting == Some(true)) {
                // Docker has not given up yet.
                self.driver.start_failed.store(true, Relaxed);
                continue;
            }
            let name = container.name.as_deref().map(|name| name.trim_start_matches('/'));
            match self.docker.start_container(&id, None).await {
                Ok(_) => tracing::info!(name, "started a container whose restart had failed"),
                Err(error) => tracing::warn!(name, "cannot start the container: {error}"),
            }
        }
        Ok(())
    }

    async fn list_containers(
        &self,
        filter: &str,
        any_of: Vec<String>,
    ) -> anyhow::Result<Vec<String>> {
        let filters = Some(HashMap::from([(filter.to_owned(), any_of)]));
        let options = ListContainersOptions { filters, all: true, ..Default::default() };
        let listed = self.docker.list_containers(Some(options)).await;
        let listed = listed.context("cannot list the containers")?;
        Ok(listed.into_iter().filter_map(|container| container.id).collect())
    }

    /// Inspects a container. Returns `None` if it is gone or Docker cannot describe it, so that one
    /// such container does not keep the others from getting their names.
    async fn inspect(&self, id: &str) -> anyhow::Result<Option<ContainerInspectResponse>> {
        match if_exists(self.docker.inspect_container(id, None).await) {
            Err(
                error @ (DockerError::DockerResponseServerError { .. }
                | DockerError::JsonDataError { .. }
                | DockerError::JsonSerdeError { .. }
                | DockerError::RequestTimeoutError),
            ) => {
                tracing::warn!(container = id, "cannot inspect the container: {error}");
                Ok(None)
            }
            result => result.context("cannot inspect a container"),
        }
    }
}

fn if_exists<T>(result: Result<T, DockerError>) -> Result<Option<T>, DockerError> {
    match result {
        Err(DockerError::DockerResponseServerError { status_code: 404, .. }) => Ok(None),
        result => result.map(Some),
    }
}

/// Returns the ID and the definition of a network, if it is one of the driver's.
fn parse_network(network: bollard::models::Network) -> Option<(String, Network)> {
    if network.driver? != DRIVER_NAME || network.scope? != "local" {
        return None;
    }
    let pools = network.ipam?.config?.into_iter().filter_map(|pool| {
        let parse =
            |text: &String| text.parse().ok().or_else(|| Some(text.parse::<IpAddr>().ok()?.into()));
        let aux_addresses = pool.auxiliary_addresses.unwrap_or_default();
        Some(PoolData {
            address_space: DRIVER_NAME.to_owned(),
            pool: parse(&pool.subnet?)?,
            gateway: pool.gateway.as_ref().and_then(parse),
            aux_addresses: aux_addresses
                .iter()
                .filter_map(|(name, it)| Some((name.clone(), parse(it)?)))
                .collect(),
        })
    });
    let has_ipv6 = network.enable_ipv6 == Some(true);
    let has_ipv4 = network.enable_ipv4 != Some(false);
    let pools = pools.filter(|it| if it.pool.addr().is_ipv6() { has_ipv6 } else { has_ipv4 });
    let options = network.options.into_iter().flatten().collect();
    let internal = network.internal == Some(true);
    let parsed = validate::network_with_options(&Vec::from_iter(pools), &options, internal).ok()?;
    Some((network.id?, parsed))
}
