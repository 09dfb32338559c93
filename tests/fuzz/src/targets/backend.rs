//! A fake agent backend that only counts privileged calls: those that would change state or reveal
//! data that only root may see.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use futures_util::future::BoxFuture;
use ipnet::IpNet;
use weft_api::backend::{
    AddressBackend, AttachmentBackend, ClusterBackend, DiagnosticsBackend, MigrationBackend,
    Observer, StatusBackend,
};
use weft_api::messages::{Document, NodeReply, RelayRequest, Scope, Selection, WorkloadQuery};
use weft_cluster::leases::BackendError;
use weft_config::StatusUi;
use weft_proto::api::flows::{Flows, MAX_FLOWS};
use weft_proto::api::{
    AttachRequest, Attachment, ConsensusStatus, DataplaneStatus, GcReply, GcRequest, Health,
    IpamStatus, LeaseInfo, MeshStatus, NodeStatus, OverlayStatus, Readiness, Status,
};
use weft_proto::attachment::AttachmentKey;

#[derive(Debug, Default)]
pub(super) struct CountingBackend {
    changes: AtomicUsize,
}

type BackendFuture<'a, T> = BoxFuture<'a, Result<T, BackendError>>;

impl CountingBackend {
    /// Returns the number of calls that require the token.
    pub(super) fn changes(&self) -> usize {
        self.changes.load(Ordering::Relaxed)
    }

    fn count_call<T: Send + 'static>(
        &self,
        result: Result<T, BackendError>,
    ) -> BackendFuture<'_, T> {
        self.changes.fetch_add(1, Ordering::Relaxed);
        Box::pin(std::future::ready(result))
    }
}

fn not_found<T>() -> Result<T, BackendError> {
    Err(BackendError::NotFound("nothing is here".to_owned()))
}

impl Observer for CountingBackend {
    fn network(&self, _: u64) -> BoxFuture<'_, Document> {
        Box::pin(std::future::ready(Ok("{}".into())))
    }

    fn node(&self, name: String, _: bool) -> BoxFuture<'_, Document> {
        self.count_call(if name.is_empty() { out_of_bounds() } else { not_found() })
    }

    fn flows(&self, _: Scope, Selection { limit, .. }: Selection) -> BoxFuture<'_, Document> {
        self.count_call(if (1..=MAX_FLOWS).contains(&limit) {
            not_found()
        } else {
            out_of_bounds()
        })
    }

    fn workloads(&self, _: WorkloadQuery) -> BoxFuture<'_, Document> {
        self.count_call(not_found())
    }

    fn flows_for_metrics(&self) -> BoxFuture<'_, Option<Flows>> {
        Box::pin(std::future::ready(None))
    }

    fn exposure(&self) -> StatusUi {
        StatusUi::Off
    }
}

/// Returns an error that becomes HTTP status 500, which fails the target.
fn out_of_bounds() -> Document {
    Err(BackendError::Internal("this should have been refused".to_owned()))
}

impl StatusBackend for CountingBackend {
    fn status(&self) -> Status {
        Status {
            health: Health::Ok,
            conditions: Vec::new(),
            node: NodeStatus {
                commit: None,
                id: "1".repeat(32),
                name: "n1".to_owned(),
                version: "0".to_owned(),
                cluster: String::new(),
                uptime_s: 1,
                underlay: Vec::new(),
                overlay: Vec::new(),
            },
            mesh: MeshStatus::default(),
            consensus: ConsensusStatus::default(),
            ipam: IpamStatus::default(),
            dataplane: DataplaneStatus::default(),
            overlay: OverlayStatus::default(),
            encryption: None,
            policy: None,
            services: None,
            load_balancer: None,
            multicast: None,
            firewall: None,
            canary: None,
            awaited_checks: Vec::new(),
            table_repairs: [].into(),
            kubernetes: None,
        }
    }

    fn readiness(&self) -> Readiness {
        Readiness { ready: true, connectivity: true, transient: false, reasons: Vec::new() }
    }

    fn config(&self) -> serde_json::Value {
        serde_json::Value::Null
    }
}

impl AttachmentBackend for CountingBackend {
    fn attach(&self, _: AttachRequest) -> BackendFuture<'_, Attachment> {
        self.count_call(not_found())
    }

    fn detach(&self, _: AttachmentKey) -> BackendFuture<'_, bool> {
        self.count_call(Ok(true))
    }

    fn attachment(&self, _: &AttachmentKey) -> Option<LeaseInfo> {
        None
    }

    fn gc(&self, _: GcRequest) -> BackendFuture<'_, GcReply> {
        self.count_call(Ok(GcReply::default()))
    }

    fn leases(&self) -> Vec<LeaseInfo> {
        Vec::new()
    }
}

impl AddressBackend for CountingBackend {
    fn allocate(&self, _: String, _: Option<IpNet>, _: Duration) -> BackendFuture<'_, IpNet> {
        self.count_call(not_found())
    }

    fn lookup(&self, _: &str, _: Option<IpNet>) -> Vec<IpNet> {
        Vec::new()
    }

    fn claim(&self, _: String, _: IpNet, _: Duration) -> BackendFuture<'_, ()> {
        self.count_call(Ok(()))
    }

    fn release(&self, _: &str) -> BackendFuture<'_, usize> {
        self.count_call(Ok(1))
    }

    fn release_one(&self, _: &str, _: IpAddr) -> BackendFuture<'_, ()> {
        self.count_call(Ok(()))
    }

    fn addresses_by_id(&self) -> BTreeMap<String, Vec<IpNet>> {
        BTreeMap::new()
    }

    fn default_subnet(&self) -> Option<IpNet> {
        None
    }

    fn wait_until_joined(&self, _: Duration) -> BackendFuture<'_, ()> {
        Box::pin(std::future::ready(Ok(())))
    }

    fn expose(&self, _: IpNet, _: bool) -> BackendFuture<'_, ()> {
        self.count_call(Ok(()))
    }
}

impl ClusterBackend for CountingBackend {
    fn connect(&self, _: Vec<String>, _: bool) -> Result<(), BackendError> {
        self.changes.fetch_add(1, Ordering::Relaxed);
        Ok(())
    }

    fn forget(&self, _: Vec<String>) {
        self.changes.fetch_add(1, Ordering::Relaxed);
    }

    fn leave(&self) -> BackendFuture<'_, ()> {
        self.count_call(Ok(()))
    }

    fn remove_peer(&self, _: String, _: bool) -> BackendFuture<'_, u64> {
        self.count_call(Ok(1))
    }

    fn recover(&self, _: bool) -> BackendFuture<'_, u64> {
        self.count_call(Ok(1))
    }

    fn check_peer_removal(
        &self,
        name: String,
        force: bool,
    ) -> BoxFuture<'_, Result<u64, BackendError>> {
        self.remove_peer(name, force)
    }

    fn check_range(&self, range: IpNet) -> BoxFuture<'_, Result<(), BackendError>> {
        self.grow(range)
    }

    fn grow(&self, _: IpNet) -> BackendFuture<'_, ()> {
        self.count_call(Ok(()))
    }
}

impl MigrationBackend for CountingBackend {}

impl DiagnosticsBackend for CountingBackend {
    fn diagnose(&self, _: RelayRequest) -> BackendFuture<'_, Vec<NodeReply>> {
        self.count_call(Ok(Vec::new()))
    }
}
