//! The agent's interface to the migration from another CNI plugin. Its command and its crate are named `takeover`.

use std::sync::{Arc, Weak};

use anyhow::Result;
use ipnet::IpNet;
use weft_api::backend::MigrationBackend;
use weft_config::Config;
use weft_controller::HostChecks;
use weft_dataplane::takeover::Predecessor;
use weft_host::pending_tasks::PendingTasks;
use weft_mesh::MeshHandle;
use weft_overlay::query::MeshAgent;
use weft_pods::installer::BeforeInstall;
use weft_pods::range_check::check_connections;
use weft_proto::api::{Condition, Health, Reason};
use weft_proto::settings::Takeover;
pub(crate) use weft_takeover::Migration;
use weft_takeover::coordination::{self, Coordinator};
use weft_takeover::{
    Blocked, TakeoverRecord, check_overlaps, masquerade, mode, restore, start_migration,
    uses_weave_net,
};

/// Applies the mode that `agent takeover` has stored, and starts the migration if it was requested. Returns why
/// this node must wait in standby instead of starting.
///
/// Without Kubernetes, a conflicting network is an error. With `TAKEOVER=wait`, the node waits in standby for a
/// request instead.
pub(crate) fn begin(config: &mut Config, has_kubernetes: bool) -> Result<Option<Condition>> {
    mode::apply_stored_request(config);
    let may_wait = if has_kubernetes {
        weft_controller::service_conflict(config).is_none()
    } else {
        mode::configured_mode(config) == Takeover::Wait
    };
    let standby_reason = may_wait.then(|| try_start_migration(config)).flatten();
    if !has_kubernetes && standby_reason.is_none() {
        check_overlaps(config)?;
        check_connections(config)?;
    }
    Ok(standby_reason)
}

/// Removes the host ports of deleted pods, and retries the migration. Returns why this node must keep waiting.
pub(crate) fn check_in_standby(config: &Config) -> Option<Condition> {
    if let Err(error) = restore::prune_host_ports(config) {
        tracing::warn!("cannot remove the host ports of deleted pods: {error:#}");
    }
    try_start_migration(config)
}

/// Starts or undoes a migration if that was requested. Returns the condition that blocks the startup, and
/// ignores other errors.
fn try_start_migration(config: &Config) -> Option<Condition> {
    start_migration(config).err()?.downcast().ok().map(|Blocked(condition)| condition)
}

/// The checks of this host that the Kubernetes startup runs. `range_overlap` also starts a requested migration.
pub(crate) const HOST_CHECKS: HostChecks = HostChecks {
    range_overlap: |config| check_overlaps(config).err().as_ref().map(range_overlap),
    connection_overlap: |config| check_connections(config).err().as_ref().map(range_overlap),
    uses_weave_net,
};

/// Returns the condition for a pod CIDR that overlaps something on this host. A first start waits
/// until the overlap is gone.
fn range_overlap(error: &anyhow::Error) -> Condition {
    if let Some(Blocked(condition)) = error.downcast_ref() {
        return condition.clone();
    }
    Condition::new(
        Health::Broken,
        Reason::RangeOverlap,
        format!("{error:#}"),
        "if this belongs to flannel, Canal or Weave Net and its pods must keep running: \
         TAKEOVER=wait shows how to migrate. If it is left over from a previous CNI plugin \
         (cni0, flannel.1, weave): reboot this node, because its pods must be recreated; startup \
         continues automatically once the overlap is gone",
    )
}

/// Applies the stored masquerading settings. For Weave Net, also waits for its agent, which must start before
/// weft's data plane.
pub(crate) async fn wait_for_previous_cni(config: &mut Config) -> PreviousCni {
    masquerade::apply_stored(config);
    let previous_cni = PreviousCni::read(config);
    weft_takeover::await_predecessor(config, previous_cni.0.as_ref()).await;
    previous_cni
}

/// The stored record of the CNI plugin that this node used before. It exists until the migration has finished.
#[derive(Clone)]
pub(crate) struct PreviousCni(Option<TakeoverRecord>);

impl PreviousCni {
    pub(crate) fn read(config: &Config) -> Self {
        Self(weft_takeover::read_record(config))
    }

    pub(crate) fn remains(&self) -> bool {
        self.0.is_some()
    }

    /// Returns what the data plane must know of the plugin.
    pub(crate) fn for_dataplane(&self) -> Option<Predecessor> {
        self.0.as_ref().map(TakeoverRecord::predecessor)
    }

    /// Returns the addresses that the plugin's pods use as their gateways.
    pub(crate) fn gateways(&self) -> Vec<IpNet> {
        self.0.as_ref().map_or_default(TakeoverRecord::gateways)
    }

    /// Returns true if the plugin's daemon might still listen on `port`.
    pub(crate) fn may_use_port(&self, port: u16) -> bool {
        self.0.as_ref().is_some_and(|record| record.may_use_port(port))
    }

    /// Returns the record that [`adopt_pods`] needs, if the plugin remains.
    pub(crate) fn record(&self) -> Option<TakeoverRecord> {
        self.0.clone()
    }

    /// Returns true if the plugin sets up new pods, because the migration is being undone.
    pub(crate) fn gets_new_pods(&self, config: &Config) -> bool {
        self.remains() && config.takeover == Takeover::Undo
    }

    /// Returns the callback that runs before weft installs its CNI configuration. It copies the plugin's
    /// settings, and switches the container runtime to weft.
    pub(crate) fn before_install(&self) -> Option<BeforeInstall> {
        let record = self.0.clone()?;
        Some(Arc::new(move |config, text| weft_takeover::switch_cni_files(config, &record, text)))
    }
}

/// Adopts the previous plugin's pods, and adds the task that continues the migration.
pub(crate) async fn adopt_pods(
    migration: Migration,
    record: TakeoverRecord,
    tasks: &mut PendingTasks,
) -> Result<()> {
    let migration = Arc::new(migration);
    migration.adopt_at_startup(record.clone()).await?;
    tasks.add(migration.run(record));
    Ok(())
}

/// Starts responding to other nodes' queries and requests about this node's migration.
pub(crate) fn serve_peers(mesh: &MeshHandle, agent: Weak<dyn MeshAgent>) {
    coordination::serve(mesh, agent);
}

/// Returns the backend of `agent takeover`.
pub(crate) fn backend(agent: Arc<dyn MeshAgent>) -> Arc<dyn MigrationBackend> {
    Arc::new(Coordinator(agent))
}
