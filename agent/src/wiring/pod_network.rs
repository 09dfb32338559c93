//! Starts what every node runs: its pods, the overlay, the canary, the leases and the Kubernetes controller.

use std::sync::Arc;

use anyhow::Result;
use weft_api::Token;
use weft_api::backend::StatusBackend;
use weft_canary::{Canary, CanaryInputs};
use weft_cluster::leases::Supplier;
use weft_cluster::leases::journal::JournalContents;
use weft_cluster::leases::pending_transfers::PendingTransfers;
use weft_cluster::leases::transfers::Donations;
use weft_controller::Controller;
use weft_dataplane::virtual_ip_probes::VirtualIpProbes;
use weft_health::{disk_space, slow_disk};
use weft_ipam::Ledger;
use weft_mesh::net::Service;
use weft_multicast::Multicast;
use weft_overlay::underlay::{AddressTracker, RegainedAddress};
use weft_overlay::{Overlay, OverlayInputs, cluster_key, duplicate_identity, publish_record};
use weft_pods::installer;
use weft_pods::sweep::has_running_pod;
use weft_pods::{Pods, PodsInputs, remote_pod_lookup};
use weft_policy::feed::Feed;

use super::Wiring;
use crate::cluster_admin::ClusterAdmin;
use crate::components::{desired_addresses, identity_guard};
use crate::grow::RangeGrower;
use crate::migration::{Migration, adopt_pods};

impl Wiring {
    pub(super) fn open_donations(&self) -> Result<Arc<Donations>> {
        let pending = PendingTransfers::open(&self.config.state_dir.join("promises.json"))?;
        Ok(Donations::new(self.ipam.clone(), self.ledger_client.clone(), pending))
    }

    pub(super) fn start_pods(
        &mut self,
        feed: Option<Feed>,
        token: &Token,
        donations: Arc<Donations>,
    ) -> Pods {
        let liveness = self.liveness.clone();
        let inputs = PodsInputs {
            config: self.config.clone(),
            started: self.started,
            mesh: self.mesh.clone(),
            consensus: self.consensus.clone(),
            ipam: self.ipam.clone(),
            ledger_client: self.ledger_client.clone(),
            dataplane: self.dataplane.clone(),
            policy: self.policy.clone(),
            conditions: self.conditions.clone(),
            token: token.clone(),
            donations,
            kubernetes: self.kube_and_events(),
            feed,
            desired_addresses: desired_addresses(&self.config, &self.previous_cni),
            is_node_gone: Box::new(move |node| {
                let liveness = liveness.clone();
                Box::pin(async move { liveness.is_gone(node).await })
            }),
        };
        Pods::new(inputs, &mut self.tasks)
    }

    pub(super) fn start_overlay(
        &mut self,
        address_tracker: AddressTracker,
        pods: &Pods,
        multicast: Option<Multicast>,
    ) -> Overlay {
        let publisher = pods.publisher.clone();
        let inputs = OverlayInputs {
            config: self.config.clone(),
            started: self.started,
            underlay: self.underlay.clone(),
            mesh: self.mesh.clone(),
            consensus: self.consensus.clone(),
            ipam: self.ipam.clone(),
            ledger_client: self.ledger_client.clone(),
            dataplane: self.dataplane.clone(),
            encryption: self.encryption.clone(),
            conditions: self.conditions.clone(),
            restart: self.restart.clone(),
            policy: self.policy.clone(),
            kube: self.kube(),
            address_tracker,
            regained_address: self.kubernetes.clone().map(|context| -> RegainedAddress {
                Box::new(move |used, present| context.regained_address(used, present))
            }),
            liveness: self.liveness.clone(),
            is_migrating: self.previous_cni.remains(),
            publish_routes: Box::new(move |routes| {
                if let Some(multicast) = &multicast {
                    multicast.set_routes(&routes);
                }
                publisher.set_routes(routes);
            }),
        };
        Overlay::new(inputs, &mut self.tasks)
    }

    pub(super) fn start_canary(
        &mut self,
        pods: &Pods,
        overlay: &Overlay,
        virtual_ips: VirtualIpProbes,
    ) -> Arc<Canary> {
        let inputs = CanaryInputs {
            config: self.config.clone(),
            mesh: self.mesh.clone(),
            consensus: self.consensus.clone(),
            ipam: self.ipam.clone(),
            dataplane: self.dataplane.clone(),
            monitor: overlay.monitor.clone(),
            kube: self.kube(),
            policy: self.policy.clone(),
            last_resolver: pods.last_resolver.clone(),
            virtual_ips,
            is_migrating: self.previous_cni.remains(),
        };
        Canary::start(inputs, &mut self.tasks)
    }

    /// Hands out no address until it is certain that no other machine has this node's identity.
    pub(super) fn guard_identity(&mut self, ledger: &Ledger, journal: &JournalContents) {
        let (consensus, ipam) = (self.consensus.clone(), self.ipam.clone());
        let guard = identity_guard(&self.config, &self.mesh, consensus, ipam, ledger, journal);
        guard.suspend_until_verified(self.me);
        self.tasks.add(duplicate_identity::watch(self.conditions.clone(), guard));
    }

    /// Adopts the pods of the previous run and of a previous CNI plugin.
    pub(super) async fn recover_leases(
        &mut self,
        pods: &Pods,
        journal: &JournalContents,
        donations: Arc<Donations>,
    ) -> Result<()> {
        if let Some(record) = self.previous_cni.record() {
            let migration = Migration {
                config: self.config.clone(),
                me: self.me,
                consensus: self.consensus.clone(),
                ipam: self.ipam.clone(),
                ledger_client: self.ledger_client.clone(),
                dataplane: self.dataplane.clone(),
                kube: self.kube(),
                conditions: self.conditions.clone(),
                restart: self.restart.clone(),
                claims: pods.claims.clone(),
                publisher: pods.publisher.clone(),
            };
            adopt_pods(migration, record, &mut self.tasks).await?;
        } else {
            let net = Arc::new(self.mesh.clone());
            self.tasks.add(Supplier::new(self.ipam.clone(), self.ledger_client.clone(), net).run());
        }
        pods.sweeper.recover(journal).await?;
        // Do this before the first ADD, so that new pods can be distinguished from those of the
        // previous run.
        pods.publisher.publish_policy();
        // Register only after all leases are known, because donated addresses must be free.
        let donor: Arc<dyn Service> = donations.clone();
        self.mesh.register(Donations::KINDS, &donor);
        self.tasks.add(donations.run());
        let (ipam, dataplane) = (self.ipam.clone(), self.dataplane.clone());
        remote_pod_lookup::LocalHolders { ipam, dataplane }.serve(&self.mesh);
        Ok(())
    }

    /// Installs the CNI plugin and its configuration, and keeps them in place.
    pub(super) fn start_installer(&mut self, status: &Arc<dyn StatusBackend>) {
        if self.previous_cni.gets_new_pods(&self.config) {
            return;
        }
        let before_install = self.previous_cni.before_install();
        let (config, conditions) = (self.config.clone(), self.conditions.clone());
        self.tasks.add(installer::run(config, conditions, status.clone(), before_install));
    }

    pub(super) fn start_controller(&mut self, overlay: &Overlay, status: &Arc<dyn StatusBackend>) {
        let Some(context) = self.kubernetes.clone() else { return };
        let controller = Controller {
            config: self.config.clone(),
            me: self.me,
            started: self.started,
            had_pods: self.ipam.with_leases(|leases| has_running_pod(leases.values())),
            mesh: self.mesh.clone(),
            consensus: self.consensus.clone(),
            ipam: self.ipam.clone(),
            conditions: self.conditions.clone(),
            restart: self.restart.clone(),
            status: status.clone(),
            underlay: self.underlay.clone(),
            probes: overlay.probes.clone(),
            membership: overlay.membership.clone(),
            context,
        };
        weft_controller::add_tasks(controller, &mut self.tasks);
    }

    /// Starts the tasks that publish this node's record, follow the cluster key and watch the disk.
    pub(super) fn start_housekeeping(&mut self) {
        let Self { config, mesh, consensus, ipam, conditions, tracker, tasks, .. } = self;
        let (net, dataplane) = (Arc::new(mesh.clone()), self.dataplane.clone());
        tasks.add(publish_record::run(ipam.clone(), consensus.clone(), net, move || {
            dataplane.mtu()
        }));
        tasks.add(cluster_key::follow(
            config.clone(),
            mesh.clone(),
            conditions.clone(),
            tracker.clone(),
        ));
        tasks.add(disk_space::watch(config.state_dir.clone(), conditions.clone()));
        tasks.add(slow_disk::watch(
            config.state_dir.clone(),
            consensus.clone(),
            conditions.clone(),
        ));
        let closing = mesh.clone();
        tasks.add(async move { closing.closed().await });
    }

    pub(super) fn cluster_admin(&self, pods: &Pods, overlay: Overlay) -> ClusterAdmin {
        let grower = RangeGrower {
            config: self.config.clone(),
            mesh: self.mesh.clone(),
            consensus: self.consensus.clone(),
            ledger_client: self.ledger_client.clone(),
            kubernetes: self.kubernetes.clone(),
            monitor: overlay.monitor,
        };
        ClusterAdmin {
            mesh: self.mesh.clone(),
            consensus: self.consensus.clone(),
            kubernetes: self.kubernetes.clone(),
            membership: overlay.membership,
            leave: pods.leave.clone(),
            grower,
        }
    }
}
