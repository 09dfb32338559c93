//! Serializes the ledger. The snapshot struct is frozen: to change it, add a new version next to
//! it.

use std::collections::BTreeMap;
use std::sync::Arc;

use ipnet::IpNet;
use serde::{Deserialize, Serialize};
use weft_proto::frame::{Frame, FrameError, MAX_PAYLOAD, Message};
use weft_proto::id::{ClusterId, NodeId};
use weft_proto::ledger::{Block, Isolation, Outcome, Rejection};

use super::execute::{MAX_FORMER_RANGES, check_name, check_ranges};
use super::networks::{
    MAX_NETWORK_USERS, MAX_NETWORKS, Network, check_network_name, check_subnets, check_user_name,
};
use super::requests::{REQUEST_WINDOW_SIZE, RequestCache, Window};
use super::space::{AddressSpace, Holder, range_of};
use super::{Ledger, MAX_MEMBERS, MAX_PREFIXES, MemberInfo};
use crate::net::{Span, is_aligned};

/// The reason why bytes could not be decoded as a ledger.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum SnapshotError {
    /// The bytes are not a frame of the expected kind and version.
    #[error("ledger snapshot unreadable: {0}")]
    Frame(#[from] FrameError),
    /// The frame decodes, but violates the ledger's invariants.
    #[error("ledger snapshot invalid: {0}")]
    Invalid(String),
}

/// Version 1 of the ledger snapshot. All lists are sorted, so equal ledgers encode to equal bytes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SnapshotV1 {
    /// Number of entries applied.
    pub index: u64,
    /// Latest command timestamp.
    pub clock_ms: u64,
    /// Cluster ID, or `None` before bootstrap.
    pub cluster: Option<ClusterId>,
    /// Duration of the quarantine for an evicted node's blocks.
    pub quarantine_ms: u64,
    /// Current ranges.
    pub ranges: Vec<IpNet>,
    /// Previous sets of ranges, oldest first.
    pub former_ranges: Vec<Vec<IpNet>>,
    /// Members as (node, name, position of its `Join`).
    pub members: Vec<(NodeId, String, u64)>,
    /// Owned blocks as (prefix, owner's index in `members`, epoch).
    pub owned: Vec<(IpNet, u32, u64)>,
    /// Quarantined prefixes as (prefix, former owner, end of the quarantine).
    #[serde(rename = "resting")]
    pub quarantined: Vec<(IpNet, NodeId, u64)>,
    /// Cached request outcomes, by node.
    pub windows: Vec<WindowV1>,
}

/// Version 2 of the ledger snapshot. It is used only while the ledger has a named network, because
/// earlier releases cannot read it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SnapshotV2 {
    /// Everything except the networks.
    pub base: SnapshotV1,
    /// The named networks, sorted by name.
    pub networks: Vec<NetworkV2>,
}

/// A named network in a snapshot.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NetworkV2 {
    /// Name of the network.
    pub name: String,
    /// See [`Network::subnets`].
    pub subnets: Vec<IpNet>,
    /// See [`Network::isolation`].
    pub isolation: Isolation,
    /// See [`Network::users`].
    pub users: Vec<(NodeId, String)>,
}

/// The cached request outcomes of one node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct WindowV1 {
    /// The requesting node.
    pub node: NodeId,
    /// The session in which it made the requests.
    pub session: u64,
    /// Requests up to this sequence number have been executed or are too old.
    pub floor: u64,
    /// Position of the node's last command.
    pub used: u64,
    /// Outcomes as (sequence number, outcome).
    pub done: Vec<(u64, OutcomeV1)>,
}

/// A compact [`Outcome`] that stores the owner of granted blocks at most once.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum OutcomeV1 {
    /// As in [`Outcome`].
    Done,
    /// As in [`Outcome`].
    Joined(ClusterId),
    /// Blocks granted to the requesting node.
    Own(Vec<(IpNet, u64)>),
    /// Blocks granted to another node.
    Other(NodeId, Vec<(IpNet, u64)>),
    /// As in [`Outcome`].
    #[serde(rename = "Refused")]
    Rejected(Rejection),
}

impl Message for SnapshotV1 {
    const KIND: u16 = 34;
    const VERSION: u8 = 1;
    // Leave room for the message that wraps the snapshot.
    const MAX_PAYLOAD_LEN: usize = MAX_PAYLOAD - 4096;
    const NAME: &'static str = "ledger snapshot";
}

impl Message for SnapshotV2 {
    const KIND: u16 = SnapshotV1::KIND;
    const VERSION: u8 = 2;
    const MAX_PAYLOAD_LEN: usize = SnapshotV1::MAX_PAYLOAD_LEN;
    const NAME: &'static str = SnapshotV1::NAME;
}

impl SnapshotV2 {
    /// Encodes the snapshot in the oldest version that can hold it.
    fn to_frame(&self) -> Result<Frame, FrameError> {
        if self.networks.is_empty() { Frame::new(&self.base) } else { Frame::new(self) }
    }
}

impl OutcomeV1 {
    fn of(requester: NodeId, outcome: &Outcome) -> Self {
        match outcome {
            Outcome::Done => Self::Done,
            Outcome::Joined { cluster } => Self::Joined(*cluster),
            Outcome::Rejected(refusal) => Self::Rejected(refusal.clone()),
            Outcome::Granted(blocks) => {
                // All blocks in one outcome have the same owner.
                let parts = blocks.iter().map(|block| (block.prefix, block.epoch)).collect();
                match blocks.first().map(|block| block.owner) {
                    Some(owner) if owner != requester => Self::Other(owner, parts),
                    _ => Self::Own(parts),
                }
            }
        }
    }

    fn outcome(self, requester: NodeId) -> Outcome {
        let granted = |owner: NodeId, parts: Vec<(IpNet, u64)>| {
            let block = |(prefix, epoch)| Block { prefix, owner, epoch };
            Outcome::Granted(parts.into_iter().map(block).collect())
        };
        match self {
            Self::Done => Outcome::Done,
            Self::Joined(cluster) => Outcome::Joined { cluster },
            Self::Rejected(refusal) => Outcome::Rejected(refusal),
            Self::Own(parts) => granted(requester, parts),
            Self::Other(owner, parts) => granted(owner, parts),
        }
    }
}

pub(super) fn encode(ledger: &Ledger) -> Vec<u8> {
    let networks = ledger.networks().map(|(name, network)| NetworkV2 {
        name: name.to_owned(),
        subnets: network.subnets.clone(),
        isolation: network.isolation,
        users: network.users.iter().cloned().collect(),
    });
    let mut snapshot = SnapshotV2 { base: to_v1(ledger), networks: networks.collect() };
    let frame = snapshot.to_frame().or_else(|_| {
        // Everything except the cached outcomes is bounded far below the limit. Without them, a
        // very late retry is rejected as stale, so it is still never executed twice.
        for window in &mut snapshot.base.windows {
            let newest = window.done.drain(..).map(|(seq, _)| seq).next_back();
            window.floor = window.floor.max(newest.unwrap_or(0));
        }
        snapshot.to_frame()
    });
    frame.map_or_default(|frame| frame.to_bytes())
}

pub(super) fn decode(bytes: &[u8]) -> Result<Ledger, SnapshotError> {
    let frame = Frame::from_bytes(bytes)?;
    let SnapshotV2 { base, networks } = if frame.version == SnapshotV2::VERSION {
        frame.decode()?
    } else {
        SnapshotV2 { base: frame.decode()?, networks: Vec::new() }
    };
    let mut ledger = from_v1(base).map_err(SnapshotError::Invalid)?;
    restore_networks(&mut ledger, networks).map_err(SnapshotError::Invalid)?;
    Ok(ledger)
}

fn to_v1(ledger: &Ledger) -> SnapshotV1 {
    let member_index: BTreeMap<_, _> = ledger.members.keys().zip(0u32..).collect();
    let owned = ledger.blocks().filter_map(|block| {
        member_index
            .get(&block.owner)
            .map(|member_index| (block.prefix, *member_index, block.epoch))
    });
    SnapshotV1 {
        index: ledger.index,
        clock_ms: ledger.clock_ms,
        cluster: ledger.cluster,
        quarantine_ms: ledger.quarantine_ms,
        ranges: ledger.ranges.clone(),
        former_ranges: ledger.former_ranges.clone(),
        members: ledger
            .members
            .iter()
            .map(|(node, info)| (*node, info.name.clone(), info.joined_at))
            .collect(),
        owned: owned.collect(),
        quarantined: ledger
            .quarantined_prefixes()
            .map(|r| (r.prefix, r.former_owner, r.until_ms))
            .collect(),
        windows: ledger
            .requests
            .windows
            .iter()
            .map(|(node, window)| WindowV1 {
                node: *node,
                session: window.session,
                floor: window.floor,
                used: window.last_position,
                done: window
                    .outcomes
                    .iter()
                    .map(|(seq, outcome)| (*seq, OutcomeV1::of(*node, outcome)))
                    .collect(),
            })
            .collect(),
    }
}

fn from_v1(snapshot: SnapshotV1) -> Result<Ledger, String> {
    let mut ledger = Ledger {
        index: snapshot.index,
        clock_ms: snapshot.clock_ms,
        cluster: snapshot.cluster,
        quarantine_ms: snapshot.quarantine_ms,
        ranges: snapshot.ranges,
        former_ranges: snapshot.former_ranges,
        ..Ledger::default()
    };
    if ledger.cluster.is_some() {
        check_ranges(&ledger.ranges)?;
    } else if !ledger.ranges.is_empty()
        || !ledger.former_ranges.is_empty()
        || !snapshot.members.is_empty()
        || ledger.quarantine_ms != 0
    {
        return Err("ranges or members, but no cluster".into());
    }
    if ledger.former_ranges.len() > MAX_FORMER_RANGES {
        return Err("too many previous sets of ranges".into());
    }
    ledger.former_ranges.iter().try_for_each(|ranges| check_ranges(ranges))?;
    restore_members(&mut ledger, snapshot.members)?;
    ledger.space = restore_space(&ledger, snapshot.owned, snapshot.quarantined)?;
    ledger.requests = restore_requests(snapshot.windows, ledger.index)?;
    Ok(ledger)
}

fn restore_members(ledger: &mut Ledger, members: Vec<(NodeId, String, u64)>) -> Result<(), String> {
    if members.len() > MAX_MEMBERS {
        return Err(format!("{} members", members.len()));
    }
    let known = Arc::make_mut(&mut ledger.members);
    let by_name = Arc::make_mut(&mut ledger.by_name);
    for (node, name, joined_at) in members {
        check_name(&name)?;
        check_position(joined_at, ledger.index)?;
        if known.last_key_value().is_some_and(|(last, _)| *last >= node) {
            return Err(format!("member {node} out of order"));
        }
        if by_name.insert(name.clone(), node).is_some() {
            return Err(format!("two members are named {name}"));
        }
        known.insert(node, MemberInfo { name, joined_at });
    }
    Ok(())
}

fn restore_networks(ledger: &mut Ledger, networks: Vec<NetworkV2>) -> Result<(), String> {
    let user_count: usize = networks.iter().map(|network| network.users.len()).sum();
    if networks.len() > MAX_NETWORKS || user_count > MAX_NETWORK_USERS {
        return Err(format!("{} networks with {user_count} users", networks.len()));
    }
    for NetworkV2 { name, subnets, isolation, users } in networks {
        check_network_name(&name)?;
        check_subnets(&subnets, isolation)?;
        if ledger.networks.last_key_value().is_some_and(|(last, _)| *last >= name)
            || !users.is_sorted_by(|earlier, later| earlier < later)
        {
            return Err(format!("network {name} or its users out of order"));
        }
        for (node, user) in &users {
            check_user_name(user)?;
            ledger.check_member(*node).map_err(|rejection| rejection.to_string())?;
        }
        for subnet in &subnets {
            let span = Span::of(subnet);
            let is_valid = ledger.ranges.iter().any(|range| range.contains(subnet))
                && ledger.space.is_default(span)
                && ledger.space.overlapping(span).all(|(block, _)| span.contains(block));
            if !is_valid {
                return Err(format!("subnet {subnet} conflicts with a range, network or block"));
            }
            ledger.space.add_subnet(span);
        }
        let network = Network { subnets, isolation, users: users.into_iter().collect() };
        Arc::make_mut(&mut ledger.networks).insert(name, network);
    }
    Ok(())
}

fn restore_space(
    ledger: &Ledger,
    owned: Vec<(IpNet, u32, u64)>,
    quarantined: Vec<(IpNet, NodeId, u64)>,
) -> Result<AddressSpace, String> {
    let mut space = AddressSpace::default();
    let count = owned.len().saturating_add(quarantined.len());
    if count > MAX_PREFIXES {
        return Err(format!("{count} prefixes"));
    }
    let nodes: Vec<_> = ledger.members.keys().copied().collect();
    let mut last = None;
    for (prefix, owner_index, epoch) in owned {
        let owner =
            *nodes.get(owner_index as usize).ok_or_else(|| format!("{prefix} has no owner"))?;
        check_position(epoch, ledger.index)?;
        let span = check_prefix(ledger, &mut space, &mut last, &prefix)?;
        space.insert(span, Holder::Owned { owner, epoch });
    }
    let mut last = None;
    for (prefix, former, until_ms) in quarantined {
        if until_ms <= ledger.clock_ms {
            return Err(format!("the quarantine of {prefix} has already expired"));
        }
        let span = check_prefix(ledger, &mut space, &mut last, &prefix)?;
        space.insert(span, Holder::Quarantined { former, until_ms });
    }
    Ok(space)
}

/// Checks that a prefix from a ledger snapshot is aligned, sorts after `last`, lies inside a pod
/// CIDR and is still free in `space`.
fn check_prefix(
    ledger: &Ledger,
    space: &mut AddressSpace,
    last: &mut Option<Span>,
    prefix: &IpNet,
) -> Result<Span, String> {
    let span = Span::of(prefix);
    let in_range =
        range_of(&ledger.ranges, span.family, span.start).is_some_and(|range| range.contains(span));
    if !is_aligned(prefix) || !in_range {
        return Err(format!("{prefix} is not an aligned part of a range"));
    }
    if last.is_some_and(|last| last >= span) {
        return Err(format!("{prefix} out of order"));
    }
    if !space.is_free(span) {
        return Err(format!("{prefix} is held twice"));
    }
    *last = Some(span);
    Ok(span)
}

fn restore_requests(windows: Vec<WindowV1>, index: u64) -> Result<RequestCache, String> {
    let mut requests = RequestCache::default();
    for WindowV1 { node, session, floor, used, done } in windows {
        check_position(used, index)?;
        if requests.windows.last_key_value().is_some_and(|(last, _)| *last >= node) {
            return Err(format!("requests of node {node} out of order"));
        }
        let (mut last, mut outcomes) = (floor, Vec::with_capacity(done.len()));
        for (seq, outcome) in done {
            if seq <= last || seq - floor > REQUEST_WINDOW_SIZE {
                return Err(format!("request {seq} of node {node} out of order"));
            }
            last = seq;
            outcomes.push((seq, outcome.outcome(node)));
        }
        let window = Window { session, floor, last_position: used, outcomes: outcomes.into() };
        requests.windows.insert(node, window);
    }
    Ok(requests)
}

fn check_position(position: u64, index: u64) -> Result<(), String> {
    if (1..=index).contains(&position) {
        Ok(())
    } else {
        Err(format!("position {position} is out of bounds for a ledger at position {index}"))
    }
}
