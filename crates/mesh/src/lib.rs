//! Mesh: identity, QUIC transport, membership, node records.
//!
//! [`Mesh::start`] binds the socket and starts the tasks; the [`MeshHandle`] it
//! returns is what the rest of the agent holds, mostly as [`net::PeerNet`].

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize};
use std::sync::{Arc, Mutex, RwLock};
use std::time::{Duration, Instant};

use ipnet::IpNet;
use tokio::sync::{Notify, Semaphore, mpsc, watch};
use weft_host::machine::spawn;
use weft_proto::id::NodeId;
use weft_proto::wire::v1::{LedgerHead, NodeRecord};

pub mod dialling;
mod handle;
pub mod identity;
pub mod membership;
pub mod nat;
pub mod net;
pub mod records;
pub mod state;
#[cfg(test)]
mod tests;
pub mod transport;

pub use crate::dialling::density::FULL_MESH;
pub use crate::membership::duplicate_identity::DuplicateIdentity;
pub use crate::records::ledger_heads::HeadCallback;
pub use crate::transport::refusals::Refusal;
use dialling::{dialer, targets};
pub use handle::MeshHandle;
pub use identity::{Identity, IdentityError};
use membership::{duplicate_identity, task};
use records::{ledger_heads, sync, table};
use transport::{auth, endpoint, handshake, runtime, tls};

/// Everything the mesh needs to know at start.
#[derive(Debug, Clone)]
pub struct MeshConfig {
    /// UDP address; an unspecified one means both families. Port 0 is allowed.
    pub bind: SocketAddr,
    /// The node's key.
    pub identity: Identity,
    /// Node name.
    pub name: String,
    /// `IPALLOC_RANGE`; until there is a cluster, peers with another one are refused.
    pub ranges: Vec<IpNet>,
    /// This life of the agent: Unix milliseconds at start.
    pub session: u64,
    /// Cluster keys: the first signs, all verify. None: everybody is let in.
    pub keys: Vec<String>,
    /// One of `keys` that only members of the cluster may use.
    pub member_only_key: Option<String>,
    /// `KUBE_PEERS`: host or host:port; without a port, that of `bind`.
    pub targets: Vec<String>,
    /// `CONN_LIMIT`; 0 is none.
    pub conn_limit: usize,
    /// Own underlay addresses, best first. None: learned from a peer.
    pub underlay: Vec<IpAddr>,
    /// Software version.
    pub software: String,
    /// Overlay MTU, for the node record.
    pub mtu: u32,
    /// `QUARANTINE`: the pods of a node that is not heard any more may live on for so long.
    pub quarantine: Duration,
    /// What an earlier life was told of another machine with this identity.
    pub duplicate: Option<DuplicateIdentity>,
    /// Where nodes were in an earlier life of this agent.
    pub places: BTreeMap<NodeId, Vec<IpAddr>>,
}

/// Why the mesh does not start.
#[derive(Debug, thiserror::Error)]
pub enum MeshError {
    /// The socket cannot be had.
    #[error("cannot bind UDP {address} for the mesh: {source}; is another agent running?")]
    Bind {
        /// Address asked for.
        address: SocketAddr,
        /// What the system said.
        source: std::io::Error,
    },
    /// A target is malformed.
    #[error("{0}")]
    Target(String),
    /// The node name cannot be used.
    #[error("node name `{0}` is empty, longer than 253 bytes or not printable; set NODE_NAME")]
    Name(String),
    /// TLS cannot be set up.
    #[error("cannot set up TLS: {0}")]
    Tls(String),
}

/// Starts the mesh.
pub struct Mesh;

impl Mesh {
    /// Binds and starts. Must be called within a Tokio runtime.
    pub fn start(config: MeshConfig) -> Result<MeshHandle, MeshError> {
        let name = &config.name;
        if name.is_empty() || name.len() > 253 || name.contains(char::is_control) {
            return Err(MeshError::Name(auth::printable(name, 300)));
        }
        for target in &config.targets {
            targets::parse(target, config.bind.port()).map_err(MeshError::Target)?;
        }
        let bind = |source| MeshError::Bind { address: config.bind, source };
        let quic = tls::configs(&config.identity).map_err(|e| MeshError::Tls(e.to_string()))?;
        let socket = endpoint::udp(config.bind).map_err(bind)?;
        let local = socket.local_addr().map_err(bind)?;
        let side_path = Arc::default();
        let endpoint = quinn::Endpoint::new(
            quic.endpoint,
            Some(quic.server),
            socket,
            Arc::new(runtime::QuietRuntime(Arc::clone(&side_path))),
        )
        .map_err(bind)?;

        let me = config.identity.node();
        let mut underlay = config.underlay;
        if underlay.is_empty() && !local.ip().is_unspecified() {
            underlay.push(local.ip().to_canonical());
        }
        underlay.truncate(8);
        let own = NodeRecord {
            underlay: underlay.clone(),
            mesh_port: local.port(),
            software: config.software.chars().filter(|c| !c.is_control()).take(32).collect(),
            mtu: config.mtu,
            ..NodeRecord::new(me, &config.name, config.session)
        };
        let software = own.software.clone();
        let keys = auth::ClusterKeys::restricted(&config.keys, config.member_only_key.as_deref());
        let former_peers = config.places.keys().copied().collect();
        if !keys.keyed() {
            tracing::warn!(
                "open mesh: no PASSWORD is set, every host that reaches UDP port {} may join",
                local.port()
            );
        }
        let mut targets = targets::Targets::default();
        config.targets.iter().for_each(|t| targets.add(t));
        let (swim, swim_inputs) = mpsc::channel(1024);
        let mut told = duplicate_identity::Verdicts::default();
        if let Some(duplicate) = config.duplicate.clone() {
            told.remember(duplicate, Instant::now());
        }
        let state = Arc::new(state::State {
            runtime: tokio::runtime::Handle::current(),
            own: state::OwnNode {
                me,
                name: config.name,
                session: config.session,
                software,
                port: config.bind.port(),
                started: Instant::now(),
            },
            transport: state::Transport {
                conn_limit: config.conn_limit,
                endpoint,
                side_path,
                client: quic.client,
                keys: RwLock::new(keys),
                pool: Mutex::default(),
                next_conn: AtomicU64::new(1),
                pool_changed: watch::channel(0).0,
                services: RwLock::new(BTreeMap::new()),
                pre_auth: Arc::default(),
                notifying: Arc::new(Semaphore::new(512)),
                socket_closed: watch::channel(false).0,
            },
            calls: state::Calls {
                targets: Mutex::new(targets),
                targets_changed: Notify::new(),
                dials: Mutex::default(),
                places: config.places,
                dialling: Mutex::new(BTreeSet::new()),
                learn_address: AtomicBool::new(underlay.is_empty()),
            },
            membership: state::Membership {
                liveness: Mutex::default(),
                viewed: Mutex::default(),
                stale: Notify::new(),
                alive: AtomicUsize::new(1),
                view: watch::channel(Arc::default()).0,
                swim,
                quarantine: Mutex::new(config.quarantine),
            },
            gossip: state::Gossip {
                records: Mutex::new(table::Records::new(own)),
                exchanging: Arc::new(Semaphore::new(2)),
                fresh: Mutex::default(),
                fresh_wake: Notify::new(),
                doubted: Mutex::default(),
                head: Mutex::new(LedgerHead::default()),
                on_head: ledger_heads::LedgerHeadListener::default(),
            },
            bounds: state::ClusterBounds {
                members: Mutex::new(former_peers),
                ranges: RwLock::new(config.ranges),
                former_ranges: RwLock::default(),
                cluster: Mutex::new(None),
                met: Mutex::default(),
            },
            duplicates: state::Duplicates {
                holds: Mutex::default(),
                told: Mutex::new(told),
                duplicate: watch::Sender::new(config.duplicate),
                let_in: AtomicBool::new(false),
            },
            journal: state::Journal::default(),
        });
        state.refresh_view();
        let tasks = vec![
            spawn(handshake::accept_loop(Arc::clone(&state))),
            spawn(task::run(Arc::clone(&state), swim_inputs)),
            spawn(sync::rumor_loop(Arc::clone(&state))),
            spawn(sync::anti_entropy_loop(Arc::clone(&state))),
            spawn(dialer::targets_loop(Arc::clone(&state))),
            spawn(dialer::maintain_loop(Arc::clone(&state))),
            spawn(transport::relay::send_loop(
                Arc::clone(&state),
                state.transport.side_path.to_relay(),
            )),
            spawn(state::view_loop(Arc::clone(&state))),
        ];
        tracing::info!(node = %me, name = %state.own.name, address = %local, "mesh started");
        Ok(MeshHandle::new(state, tasks, local))
    }
}
