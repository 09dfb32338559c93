//! Version 1 of every message. Frozen: golden bytes in the tests hold it still.

use std::net::{IpAddr, SocketAddr};

use ipnet::IpNet;
use serde::de::{Deserializer, Error as _, SeqAccess, Visitor};
use serde::{Deserialize, Serialize};

use crate::frame::FrameError;
use crate::id::{ClusterId, FoundingId, NodeId, RaftId};
use crate::ledger::{Command, Op, Outcome};
use crate::names::{MESH_PORT, virtual_address};

mod nat;

pub use nat::{DialBack, DialBackReply, EndpointAsk, Endpoints, Relayed};

/// Bytes in one piece. To serde a `Vec<u8>` is a list like any other, and it goes through it one by
/// one; what is on the wire is the same.
mod whole {
    use serde::{Deserialize, Deserializer, Serializer};

    pub(super) fn serialize<S: Serializer>(bytes: &[u8], to: S) -> Result<S::Ok, S::Error> {
        to.serialize_bytes(bytes)
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<Vec<u8>, D::Error> {
        <&[u8]>::deserialize(from).map(<[u8]>::to_vec)
    }
}

/// First frame of the side that dialled, on the first stream of a connection.
///
/// `proof` = HMAC-SHA256(key, "weft hello v1" ‖ role byte ‖ TLS exporter ‖ node
/// id), where role is `c` for the dialling and `s` for the accepting side. It
/// binds knowledge of the cluster key to this very TLS connection.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Hello {
    /// Must be the hash of the key the TLS handshake proved.
    pub node: NodeId,
    /// Node name.
    pub name: String,
    /// Cluster, once known.
    pub cluster: Option<ClusterId>,
    /// `IPALLOC_RANGE` of this node, so that a difference is named at once.
    pub ranges: Vec<IpNet>,
    /// This life of the agent: Unix milliseconds at start.
    pub session: u64,
    /// Software version, for status.
    pub software: String,
    /// Address the sender dialled (Hello) or sees the peer at (HelloAck).
    pub observed: SocketAddr,
    /// See above.
    pub proof: [u8; 32],
}

/// Answer to [`Hello`]: the same facts of the accepting side.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct HelloAck(pub Hello);

/// A request was understood and cannot be served.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Failure {
    /// Stable number: see the constants.
    pub code: u16,
    /// For people: what failed, on what, what to do.
    pub message: String,
}

impl Failure {
    /// The proof of the cluster key is wrong.
    pub const WRONG_KEY: u16 = 1;
    /// `IPALLOC_RANGE` differs.
    pub const RANGE: u16 = 2;
    /// The name belongs to another live node.
    pub const NAME: u16 = 3;
    /// Another cluster.
    pub const CLUSTER: u16 = 4;
    /// No room now, for a connection (`CONN_LIMIT`) or for a long answer: try again later.
    pub const BUSY: u16 = 5;
    /// The two ends have the same identity (cloned disk).
    pub const CLONE: u16 = 6;
    /// Kind of request not known to this build.
    pub const UNKNOWN_KIND: u16 = 7;
    /// No leader known, or no quorum: try again later.
    pub const NO_LEADER: u16 = 8;
    /// The request does not decode or makes no sense.
    pub const BAD_REQUEST: u16 = 9;
    /// The node was evicted.
    pub const EVICTED: u16 = 10;
    /// Something broke on the serving side.
    pub const INTERNAL: u16 = 11;
}

/// A request that cannot be read.
impl From<FrameError> for Failure {
    fn from(error: FrameError) -> Self {
        Self { code: Self::BAD_REQUEST, message: error.to_string() }
    }
}

/// "Done", where there is nothing else to say.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ack;

/// One packet of the membership protocol.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Swim(#[serde(with = "whole")] pub Vec<u8>);

/// What everybody may know of a node. Last writer wins by (incarnation, version);
/// only the node itself writes.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeRecord {
    /// Who.
    pub node: NodeId,
    /// Node name.
    pub name: String,
    /// Life of the agent: Unix milliseconds at start.
    pub incarnation: u64,
    /// Counts changes within a life.
    pub version: u64,
    /// Where it can be reached on the underlay, best first. VXLAN goes to the first; but a node behind
    /// NAT adds its [`virtual_address`], and then VXLAN goes there.
    pub underlay: Vec<IpAddr>,
    /// QUIC port.
    pub mesh_port: u16,
    /// Own address in the overlay (the bridge's), if it has one.
    pub overlay: Vec<IpAddr>,
    /// Seat among the voters, if it may have one.
    pub raft_id: Option<RaftId>,
    /// Index of the last ledger entry it has applied.
    pub ledger_index: u64,
    /// Addresses it owns and does not use, IPv4 (donors are chosen by it; a hint).
    pub free4: u32,
    /// The same for IPv6.
    pub free6: u32,
    /// Addresses in use.
    pub leases: u32,
    /// Software version.
    pub software: String,
    /// Overlay MTU it uses.
    pub mtu: u32,
}

impl NodeRecord {
    /// A life that has just begun, with the usual port and MTU and nothing to tell yet.
    pub fn new(node: NodeId, name: impl Into<String>, incarnation: u64) -> Self {
        Self {
            node,
            name: name.into(),
            incarnation,
            version: 1,
            mesh_port: MESH_PORT,
            mtu: 1450,
            ..Self::default()
        }
    }

    /// Some nodes cannot reach it at its own address.
    pub fn is_behind_nat(&self) -> bool {
        self.underlay.len() > 1 && self.underlay.contains(&virtual_address(&self.node.0))
    }

    /// The largest packet that both it and a node with the MTU `own` send. 0 is "not told yet".
    pub fn common_mtu(&self, own: u32) -> u32 {
        if self.mtu == 0 { own } else { self.mtu.min(own) }
    }

    /// The addresses of its machine.
    pub fn real_addresses(&self) -> impl Iterator<Item = IpAddr> + '_ {
        let stand_in = virtual_address(&self.node.0);
        self.underlay.iter().copied().filter(move |address| *address != stand_in)
    }
}

/// Fresh records, pushed on.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rumor {
    /// The records.
    pub records: Vec<NodeRecord>,
}

/// "Do we have the same?" One sum of everything: what is asked most of the time costs the same in
/// every size of cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct SyncSummary {
    /// Exclusive or of the sums of all leaves.
    pub root: u64,
    /// Last ledger entry applied.
    pub ledger: LedgerHead,
}

/// Answer to [`SyncSummary`]: the answerer's leaves, none if the roots are the same.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SyncLeaves {
    /// A power of two of sums, at most 256: nodes are divided by the first bits of their id.
    pub leaves: Vec<u64>,
    /// Last ledger entry applied.
    pub ledger: LedgerHead,
}

/// What membership holds of a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct MemberState {
    /// Who.
    pub node: NodeId,
    /// Which life of it.
    pub session: u64,
    /// How often it came back within that life.
    pub rejoins: u32,
    /// How often it refuted a suspicion since.
    pub incarnation: u16,
    /// Declared dead.
    pub down: bool,
}

/// What the asker has in the leaves that differ.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SyncPart {
    /// How many leaves there are: a power of two, at most 256.
    pub of: u16,
    /// Numbers of those that differ.
    pub leaves: Vec<u16>,
    /// (node, incarnation, version) of every record in them.
    pub records: Vec<(NodeId, u64, u64)>,
    /// Membership in them, of nodes that have a record.
    pub member_states: Vec<MemberState>,
    /// How many members the asker takes for alive.
    pub alive: u32,
    /// Last ledger entry applied.
    pub ledger: LedgerHead,
}

/// Answer to [`SyncPart`], about the same leaves.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SyncPartReply {
    /// Newer here.
    pub records: Vec<NodeRecord>,
    /// Newer there.
    pub wanted: Vec<NodeId>,
    /// Membership where it differs from the asker's.
    pub member_states: Vec<MemberState>,
    /// How many members the answerer takes for alive.
    pub alive: u32,
    /// Last ledger entry applied.
    pub ledger: LedgerHead,
}

/// Position of a ledger replica.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Serialize, Deserialize)]
pub struct LedgerHead {
    /// Cluster, once founded.
    pub cluster: Option<ClusterId>,
    /// Log index of the last applied entry.
    pub index: u64,
}

/// "Give me what follows `after`."
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct LedgerPull {
    /// The asker's position.
    pub after: LedgerHead,
}

/// Entries in order, without a gap. Entries of the log that carry no command
/// (elections, membership) are `None`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LedgerDelta {
    /// The cluster they belong to.
    pub cluster: Option<ClusterId>,
    /// Index of the first entry.
    pub first: u64,
    /// The entries, at most [`LedgerDelta::MOST`].
    #[serde(deserialize_with = "few_entries")]
    pub entries: Vec<Option<Command>>,
}

impl LedgerDelta {
    /// Most entries that are read. An entry may be a single byte on the wire, and a
    /// hundred in memory: without this, a frame could grow a hundredfold.
    pub const MOST: usize = 1 << 16;
}

fn few_entries<'de, D: Deserializer<'de>>(from: D) -> Result<Vec<Option<Command>>, D::Error> {
    struct Few;
    impl<'de> Visitor<'de> for Few {
        type Value = Vec<Option<Command>>;

        fn expecting(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
            write!(f, "at most {} entries", LedgerDelta::MOST)
        }

        fn visit_seq<A: SeqAccess<'de>>(self, mut from: A) -> Result<Self::Value, A::Error> {
            let mut entries = Vec::new();
            while let Some(entry) = from.next_element()? {
                if entries.len() == LedgerDelta::MOST {
                    return Err(A::Error::custom(format_args!(
                        "more than {} entries",
                        LedgerDelta::MOST
                    )));
                }
                entries.push(entry);
            }
            Ok(entries)
        }
    }
    from.deserialize_seq(Few)
}

/// The whole ledger, for who is too far behind.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LedgerSnapshot {
    /// Position.
    pub head: LedgerHead,
    /// Encoded by `weft-ipam`.
    #[serde(with = "whole")]
    pub state: Vec<u8>,
}

/// A consensus message. The body is openraft's own type, except of the question whether this seat
/// would vote for another leader now: that has none, and its answer is a bool.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Raft {
    /// Guards against mixing two foundings.
    pub founding: FoundingId,
    /// Sender's seat.
    pub from: RaftId,
    /// Seat it is meant for.
    pub to: RaftId,
    /// 1 append-entries, 2 vote, 3 install-snapshot, 4 that question.
    pub kind: u8,
    /// bincode of openraft 0.9's request.
    #[serde(with = "whole")]
    pub body: Vec<u8>,
}

/// Answer to [`Raft`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RaftReply {
    /// bincode of openraft 0.9's response.
    #[serde(with = "whole")]
    pub body: Vec<u8>,
}

/// "Who are you, and is there a cluster already?" asked before founding.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FoundingAsk {
    /// The asker's idea.
    pub founding: FoundingId,
    /// The founding members the asker derives it from, for the error text.
    pub members: Vec<String>,
}

/// Answer to [`FoundingAsk`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FoundingState {
    /// The cluster this node is part of, if any.
    pub cluster: Option<ClusterId>,
    /// True if its consensus log has been initialised (a founding may be under way).
    pub initialised: bool,
    /// Its idea of the founding.
    pub founding: FoundingId,
    /// The members it derives it from.
    pub members: Vec<String>,
    /// Its seat, if it has one. An initialised node keeps it from whom it knows no reason to
    /// let in: who does not hear all seats does not sit down.
    pub raft_id: Option<RaftId>,
}

/// "Put this into the log." Any voter forwards it to the leader.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Propose {
    /// Request id for idempotence.
    pub request: crate::id::RequestId,
    /// What is asked; the leader adds the time.
    pub op: Op,
    /// How often it has been forwarded (at most 3).
    pub hops: u8,
}

/// Committed and applied, with the ledger's answer.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProposeReply {
    /// Where in the log.
    pub index: u64,
    /// The answer.
    pub outcome: Outcome,
}

/// "The ledger has no free block: hand me some of yours."
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Donate {
    /// True for IPv6; these bytes are frozen, so it cannot become a [`crate::Family`].
    pub ipv6: bool,
    /// One given address, or any.
    pub address: Option<IpAddr>,
}

/// Answer to [`Donate`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum DonateReply {
    /// Committed at this index of the log.
    Given {
        /// What.
        prefix: IpNet,
        /// Where in the log.
        index: u64,
    },
    /// Nothing to give.
    Nothing {
        /// Why.
        why: String,
    },
}

/// Round-trip probe; the answer is the same frame.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Echo(#[serde(with = "whole")] pub Vec<u8>);

/// "Whose is this address of yours?"
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct HolderAsk {
    /// In a block of the node that is asked.
    pub address: IpAddr,
}

/// Answer to [`HolderAsk`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct HolderReply {
    /// `None`: no pod has it.
    pub pod: Option<HolderPod>,
}

/// A pod as its runtime has named it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct HolderPod {
    /// Namespace.
    pub namespace: String,
    /// Name.
    pub name: String,
    /// Uid, if the runtime knew it.
    pub uid: Option<String>,
}

/// What a node says of the key of its encrypted tunnel, signed, so that anybody may pass it on.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TunnelKey {
    /// Ed25519 public key of the node: its id is the hash of this.
    pub identity: [u8; 32],
    /// Life of the agent that says so: Unix milliseconds at start.
    pub session: u64,
    /// Counts what is said within a life. The greatest (session, version) counts.
    pub version: u32,
    /// Public key of WireGuard. `None`: packets for this node must not be encrypted.
    pub key: Option<[u8; 32]>,
    /// UDP port of WireGuard.
    pub port: u16,
    /// Ed25519 signature of "weft tunnel key v1" and the above, in two halves.
    pub signature: [[u8; 32]; 2],
}

/// "Which keys do the tunnels of these have?"
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TunnelKeyAsk {
    /// At most [`TunnelKeys::MOST`].
    pub nodes: Vec<NodeId>,
}

/// Answer to [`TunnelKeyAsk`], with those that are known; and news that are passed on.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TunnelKeys {
    /// At most [`TunnelKeys::MOST`].
    pub keys: Vec<TunnelKey>,
}

impl TunnelKeys {
    /// Most keys in a message, and most nodes in a question.
    pub const MOST: usize = 1024;
}

/// "Let us not use the encrypted tunnel between us for so long: packets are lost in it." The answer
/// says for how long neither does.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TunnelPause {
    /// In an answer zero means: nothing is sent in the clear, nor taken.
    pub seconds: u32,
}

/// "This is my port for tunnels; which one is yours?" The answer is of the same kind.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TunnelPort {
    /// UDP port of VXLAN.
    pub port: u16,
}

/// "How are you?" For whoever looks at the whole cluster from one node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct SummaryAsk;

/// Answer to [`SummaryAsk`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Summary {
    /// [`crate::api::NodeSummary`] as JSON: what people read may gain fields between versions.
    #[serde(with = "whole")]
    pub json: Vec<u8>,
}

/// A question for the page, or for `agent flows`. One that a node does not know gets
/// [`Failure::UNKNOWN_KIND`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ViewAsk {
    /// The question as JSON: it may gain fields between versions.
    #[serde(with = "whole")]
    pub json: Vec<u8>,
}

/// Answer to [`ViewAsk`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ViewReply {
    /// [`crate::api::network::NodeReport`] or [`crate::api::flows::Flows`] as JSON.
    #[serde(with = "whole")]
    pub json: Vec<u8>,
}

/// "How far are you on the way from another network to this one?", and, with a wish, "go there". Who
/// asks is a member of the mesh, where only root can have it asked.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct TakeoverAsk {
    /// What an operator wants of the node; `None`: only to know.
    pub wish: Option<TakeoverWish>,
}

/// Where a node is to go.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum TakeoverWish {
    /// It takes over the pods of the other network.
    On,
    /// It gives them back.
    Undo,
    /// It removes what is left of the other network.
    Finish,
}

/// Answer to [`TakeoverAsk`]; a wish is on disk by then.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TakeoverReply {
    /// [`crate::api::NodeTakeover`] as JSON: what people read may gain fields between versions.
    #[serde(with = "whole")]
    pub json: Vec<u8>,
}

/// Asks a node to take part in a takeover's packet probes. The answer is of the same kind.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TakeoverProbe {
    /// The request or the answer as JSON. An unreadable request gets [`Failure::UNKNOWN_KIND`].
    #[serde(with = "whole")]
    pub json: Vec<u8>,
}

/// A step of `agent test`, `trace`, `capture` or `report --all`. Who asks is a member of the mesh,
/// where only root can have it asked.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DiagnoseAsk {
    /// The request as JSON. One that the receiver cannot read gets [`Failure::UNKNOWN_KIND`].
    #[serde(with = "whole")]
    pub json: Vec<u8>,
}

/// Answer to [`DiagnoseAsk`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DiagnoseReply {
    /// JSON, of the type that goes with the request.
    #[serde(with = "whole")]
    pub json: Vec<u8>,
}
