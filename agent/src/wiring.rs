//! Creates the features, gives each the handles that it needs, and starts their tasks.

use std::net::IpAddr;
use std::sync::{Arc, Mutex, Weak};
use std::time::Instant;

use anyhow::Result;
use tokio::task::JoinSet;
use weft_api::Token;
use weft_api::backend::{Backends, ServiceBackend, StatusBackend};
use weft_balancer::{Balancer, BalancerInputs};
use weft_cluster::consensus::ConsensusHandle;
use weft_cluster::leases::pending_transfers::PendingTransfers;
use weft_cluster::leases::transfers::Donations;
use weft_cluster::leases::{LedgerClient, Supplier};
use weft_cluster::ledger_client::ConsensusLedgerClient;
use weft_config::Config;
use weft_controller::Controller;
use weft_controller::KubeContext;
use weft_dataplane::DataplaneHandle;
use weft_diagnose::ui::{WebUi, WebUiInputs};
use weft_diagnose::{Diagnostics, Sessions};
use weft_health::restart::RestartRequests;
use weft_health::settings::comment_as_key;
use weft_health::tracker::ConditionTracker;
use weft_health::{Conditions, disk_space, slow_disk};
use weft_host::pending_tasks::PendingTasks;
use weft_kube::services::ServiceCatalog;
use weft_mesh::MeshHandle;
use weft_mesh::net::{PeerNet, Service};
use weft_multicast::{Multicast, MulticastInputs};
use weft_overlay::liveness::Liveness;
use weft_overlay::query::MeshAgent;
use weft_overlay::underlay::{AddressTracker, RegainedAddress};
use weft_overlay::wireguard::Encryption;
use weft_overlay::{Overlay, OverlayInputs, cluster_key, duplicate_identity, publish_record};
use weft_pods::installer::{self, BeforeInstall};
use weft_pods::policy_feed::NetworkPolicy;
use weft_pods::{Pods, PodsInputs, remote_pod_lookup};
use weft_policy::engine::EngineHandle;
use weft_policy::feed::Feed;
use weft_proto::api::Reason;
use weft_proto::settings::Takeover;
use weft_services::{ServiceProxy, ServiceProxyInputs};
use weft_takeover::coordination::Coordinator;
use weft_takeover::{Migration, TakeoverRecord};

use crate::cluster_admin::ClusterAdmin;
use crate::components::{desired_addresses, identity_guard, open_leases, serve_peer_queries};
use crate::condition_log;
use crate::grow::RangeGrower;
use crate::http::HttpServers;
use crate::listeners::Listeners;
use crate::protected::ProtectedTracker;
use crate::readiness::ReadinessSources;
use crate::restart::RestartWatcher;
use crate::status::StatusReporter;

/// The running components that the features are built on.
pub(crate) struct Components {
    pub(crate) config: Arc<Config>,
    pub(crate) underlay: Vec<IpAddr>,
    pub(crate) dataplane: DataplaneHandle,
    pub(crate) policy: Option<EngineHandle>,
    pub(crate) mesh: MeshHandle,
    pub(crate) encryption: Arc<Encryption>,
    pub(crate) consensus: ConsensusHandle,
    pub(crate) kubernetes: Option<Arc<KubeContext>>,
    pub(crate) address_tracker: AddressTracker,
    pub(crate) feed: Option<Feed>,
    /// The cluster keys at startup.
    pub(crate) keys: Vec<String>,
    /// The CNI plugin that this node used before, while anything of it remains.
    pub(crate) previous_cni: Option<TakeoverRecord>,
}

/// What is needed to supervise and stop the running features.
pub(crate) struct Running {
    pub(crate) policy: Arc<NetworkPolicy>,
    pub(crate) services: Option<Arc<ServiceProxy>>,
    pub(crate) balancer: Option<Arc<Balancer>>,
    pub(crate) web_ui: Arc<WebUi>,
    /// These tasks run forever.
    pub(crate) tasks: JoinSet<()>,
    pub(crate) restart_watcher: Arc<RestartWatcher>,
}

/// Creates all features, recovers the leases of the previous run, and then starts all tasks and the
/// HTTP servers.
pub(crate) async fn wire(
    components: Components,
    listeners: Listeners,
    token: Token,
) -> Result<Running> {
    let Components {
        config,
        underlay,
        dataplane,
        policy,
        mesh,
        encryption,
        consensus,
        kubernetes,
        previous_cni,
        ..
    } = components;
    let (me, ledger) = (mesh.me(), consensus.ledger());
    let (ipam, journal_contents) = open_leases(&config, me, &ledger).await?;
    let ledger_client: Arc<dyn LedgerClient> = Arc::new(ConsensusLedgerClient(consensus.clone()));
    let pending_transfers = PendingTransfers::open(&config.state_dir.join("promises.json"))?;
    let donations = Donations::new(ipam.clone(), ledger_client.clone(), pending_transfers);
    let kube = kubernetes.as_ref().map(|context| context.kube.clone());
    let conditions = Arc::new(Conditions::default());
    conditions.set(Reason::CommentAsKey, comment_as_key(&components.keys));
    let tracker = Arc::new(ConditionTracker::open(&config.run_dir));
    let (started, restart) = (Instant::now(), RestartRequests::default());
    let mut tasks = PendingTasks::default();

    let kube_and_events =
        kubernetes.as_ref().map(|context| (context.kube.clone(), context.events.clone()));
    let inputs = PodsInputs {
        config: config.clone(),
        started,
        mesh: mesh.clone(),
        consensus: consensus.clone(),
        ipam: ipam.clone(),
        ledger_client: ledger_client.clone(),
        dataplane: dataplane.clone(),
        policy: policy.clone(),
        conditions: conditions.clone(),
        token: token.clone(),
        kubernetes: kube_and_events.clone(),
        feed: components.feed,
        desired_addresses: desired_addresses(&config, previous_cni.as_ref()),
    };
    let pods = Pods::new(inputs, &mut tasks);

    let liveness = Liveness::default();
    let inputs = MulticastInputs {
        node_states: liveness.subscribe(),
        config: config.clone(),
        events: kubernetes.as_ref().map(|context| context.events.clone()),
        mesh: mesh.clone(),
        consensus: consensus.clone(),
        ipam: ipam.clone(),
    };
    let multicast = Multicast::start(inputs, &mut tasks)?;

    let publisher = pods.publisher.clone();
    let inputs = OverlayInputs {
        config: config.clone(),
        started,
        underlay: underlay.clone(),
        mesh: mesh.clone(),
        consensus: consensus.clone(),
        ipam: ipam.clone(),
        ledger_client: ledger_client.clone(),
        dataplane: dataplane.clone(),
        encryption: encryption.clone(),
        conditions: conditions.clone(),
        restart: restart.clone(),
        policy: policy.clone(),
        kube: kube.clone(),
        address_tracker: components.address_tracker,
        regained_address: kubernetes.clone().map(|context| -> RegainedAddress {
            Box::new(move |used, present| context.regained_address(used, present))
        }),
        liveness: liveness.clone(),
        is_migrating: previous_cni.is_some(),
        publish_routes: Box::new({
            let multicast = multicast.clone();
            move |routes| {
                multicast.iter().for_each(|it| it.set_routes(&routes));
                publisher.set_routes(routes);
            }
        }),
    };
    let overlay = Overlay::new(inputs, &mut tasks);

    let protected = ProtectedTracker::new(
        config.clone(),
        kube.clone(),
        consensus.clone(),
        overlay.addresses.clone(),
        &underlay,
    );
    let inputs = ServiceProxyInputs {
        config: config.clone(),
        kubernetes: kube_and_events.clone(),
        consensus: consensus.clone(),
        underlay: underlay.clone(),
        fast_path: dataplane.flows(),
        sweeper: dataplane.sweeper(),
        protected: protected.subscribe(),
    };
    let catalog = ServiceCatalog::default();
    let services = ServiceProxy::start(inputs, &catalog, &mut tasks)?;

    let inputs = BalancerInputs {
        config: config.clone(),
        kubernetes: kube_and_events,
        mesh: mesh.clone(),
        consensus: consensus.clone(),
        ipam: ipam.clone(),
        addresses: overlay.addresses.clone(),
        dataplane: dataplane.clone(),
        protected: protected.subscribe(),
        liveness,
        report_leftovers: Box::new({
            let conditions = conditions.clone();
            move |condition| conditions.set(Reason::LoadBalancerOff, condition)
        }),
    };
    let balancer = Balancer::start(inputs, &catalog, &mut tasks)?;
    if let Some(kube) = &kube {
        let members = consensus.clone();
        let api = kube.watch_client().with_agent_count(move || members.ledger().members().count());
        tasks.add(async move {
            catalog.run(api).await;
            std::future::pending::<()>().await;
        });
    }
    tasks.add(protected.run(mesh.watch()));

    let readiness = ReadinessSources {
        config: config.clone(),
        me,
        mesh: mesh.clone(),
        consensus: consensus.clone(),
        ipam: ipam.clone(),
        dataplane: dataplane.clone(),
        encryption: encryption.clone(),
        conditions: conditions.clone(),
    };
    let reporter = Arc::new(StatusReporter {
        config: config.clone(),
        me,
        started,
        underlay: underlay.clone(),
        mesh: mesh.clone(),
        consensus: consensus.clone(),
        ipam: ipam.clone(),
        dataplane: dataplane.clone(),
        conditions: conditions.clone(),
        tracker: tracker.clone(),
        restart: restart.clone(),
        kubernetes: kubernetes.clone(),
        encryption,
        addresses: overlay.addresses.clone(),
        probes: overlay.probes.clone(),
        monitor: overlay.monitor.clone(),
        policy: pods.policy.clone(),
        services: services.clone(),
        balancer: balancer.clone(),
        multicast: multicast.clone(),
        readiness,
        stalled_since: Mutex::default(),
    });
    let status: Arc<dyn StatusBackend> = reporter.clone();
    serve_peer_queries(&mesh, Arc::downgrade(&reporter) as Weak<dyn MeshAgent>);
    tasks.add(reporter.clone().watch_quorum());
    tasks.add(condition_log::run(reporter.clone()));

    let guard =
        identity_guard(&config, &mesh, consensus.clone(), ipam.clone(), &ledger, &journal_contents);
    guard.suspend_until_verified(me);
    tasks.add(duplicate_identity::watch(conditions.clone(), guard));

    let net: Arc<dyn PeerNet> = Arc::new(mesh.clone());
    if let Some(record) = previous_cni.clone() {
        let migration = Arc::new(Migration {
            config: config.clone(),
            me,
            consensus: consensus.clone(),
            ipam: ipam.clone(),
            ledger_client: ledger_client.clone(),
            dataplane: dataplane.clone(),
            kube: kube.clone(),
            conditions: conditions.clone(),
            restart: restart.clone(),
            claims: pods.claims.clone(),
            publisher: pods.publisher.clone(),
        });
        migration.adopt_at_startup(record.clone()).await?;
        tasks.add(migration.run(record));
    } else {
        tasks.add(Supplier::new(ipam.clone(), ledger_client.clone(), net.clone()).run());
    }
    pods.sweeper.recover(&journal_contents).await?;
    // Do this before the first ADD, so that new pods can be distinguished from those of the
    // previous run.
    pods.publisher.publish_policy();
    // Register only after all leases are known, because donated addresses must be free.
    let donor: Arc<dyn Service> = donations.clone();
    mesh.register(Donations::KINDS, &donor);
    tasks.add(donations.run());
    remote_pod_lookup::serve(&mesh, &ipam);

    // While a migration is being undone, new pods belong to the previous CNI plugin.
    if previous_cni.is_none() || config.takeover != Takeover::Undo {
        let before_install = previous_cni.clone().map(|record| -> BeforeInstall {
            Arc::new(move |config, text| weft_takeover::switch_cni_files(config, &record, text))
        });
        tasks.add(installer::run(
            config.clone(),
            conditions.clone(),
            status.clone(),
            before_install,
        ));
    }

    if let Some(context) = kubernetes.clone() {
        let controller = Controller {
            config: config.clone(),
            me,
            started,
            mesh: mesh.clone(),
            consensus: consensus.clone(),
            ipam: ipam.clone(),
            conditions: conditions.clone(),
            restart: restart.clone(),
            status: status.clone(),
            underlay,
            probes: overlay.probes.clone(),
            membership: overlay.membership.clone(),
            context,
        };
        weft_controller::add_tasks(controller, &mut tasks);
    }

    let diagnostics = Arc::new(Diagnostics {
        config: config.clone(),
        mesh: mesh.clone(),
        consensus: consensus.clone(),
        ipam: ipam.clone(),
        dataplane: dataplane.clone(),
        kube: kube.clone(),
        status: status.clone(),
        addresses: overlay.addresses,
        policy: pods.policy.clone(),
        egress_ip: Box::new({
            let balancer = balancer.clone();
            move |veth, to| balancer.as_ref().map_or(Ok(None), |it| it.egress_ip(veth, to))
        }),
        multicast: multicast.clone(),
        sessions: Sessions::default(),
    });
    weft_diagnose::serve(&diagnostics);
    let web_ui = Arc::new(WebUi::new(WebUiInputs {
        config: config.clone(),
        mesh: mesh.clone(),
        consensus: consensus.clone(),
        ipam: ipam.clone(),
        dataplane: dataplane.clone(),
        kube: kube.clone(),
        status: status.clone(),
        policy,
        probes: overlay.probes,
        multicast,
        conditions: conditions.clone(),
    }));
    tasks.add(web_ui.clone().run());

    let mtu = move || dataplane.mtu();
    tasks.add(publish_record::run(ipam, consensus.clone(), net, mtu));
    tasks.add(cluster_key::follow(config.clone(), mesh.clone(), conditions.clone(), tracker));
    tasks.add(disk_space::watch(config.state_dir.clone(), conditions.clone()));
    tasks.add(slow_disk::watch(config.state_dir.clone(), consensus.clone(), conditions.clone()));
    let closing = mesh.clone();
    tasks.add(async move { closing.closed().await });

    let grower = RangeGrower {
        config: config.clone(),
        mesh: mesh.clone(),
        consensus: consensus.clone(),
        ledger_client,
        kubernetes,
        monitor: overlay.monitor,
    };
    let backends = Backends {
        status,
        attachments: pods.attachments,
        addresses: pods.weave_ipam,
        cluster: Arc::new(ClusterAdmin {
            mesh,
            membership: overlay.membership,
            leave: pods.leave,
            grower,
        }),
        migration: Arc::new(Coordinator(reporter)),
        diagnostics,
        services: services.clone().map(|proxy| proxy as Arc<dyn ServiceBackend>),
        observer: Some(web_ui.clone()),
    };
    let servers = HttpServers {
        config: config.clone(),
        conditions: conditions.clone(),
        backends,
        previous_cni,
    };
    Arc::new(servers).serve(&mut tasks, listeners.into_tokio()?, token);

    let restart_watcher =
        Arc::new(RestartWatcher { config, started, consensus, kube, conditions, restart });
    Ok(Running {
        policy: pods.policy,
        services,
        balancer,
        web_ui,
        tasks: tasks.spawn(),
        restart_watcher,
    })
}
