//! Deletes the conntrack and session affinity entries that would keep sending clients to a removed
//! endpoint. Each has its own thread, so that a large conntrack table delays neither the rules nor
//! the affinity entries.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::{Arc, Mutex, mpsc};
use std::time::{Duration, Instant};

use weft_host::lock;
use weft_netlink::bypass::Bypass;
use weft_netlink::codec::attr;
use weft_netlink::conntrack::uapi::{IPS_DST_NAT, IPS_SEEN_REPLY};
use weft_netlink::conntrack::{self, Entry, Filter, Sweeper};
use weft_netlink::socket::{NetlinkError, NetlinkSocket};
use weft_netlink::uapi::*;
use weft_nftables::batch::{Batch, ElementChunks, for_each_element, ignore_enoent};
use weft_nftables::managed::TRANSACTION_ELEMENTS;
use weft_proto::Family;

use crate::model::{CompiledService, Frontend, ServicePort};
use crate::nft::TABLE;
use crate::nft::sets::{Set, decode_affinity};
use crate::table::Table;

const CLEANUP_RETRY_DELAY: Duration = Duration::from_secs(2);
/// The pause after a search for affinity entries, as a multiple of its duration. It limits the CPU use under churn.
const AFFINITY_PAUSE_FACTOR: u32 = 3;

/// Says which kinds of entries may have become stale.
#[derive(Debug, Clone, Default)]
pub(crate) struct CleanupRequest {
    affinity: bool,
    conntrack: bool,
    /// The UDP frontends of the changed Services, including those that no longer exist.
    udp_frontends: BTreeSet<Frontend>,
}

impl CleanupRequest {
    pub(crate) fn everything() -> Self {
        Self { affinity: true, conntrack: true, ..Self::default() }
    }

    /// Adds the old or the new version of a changed Service.
    pub(crate) fn add_service(&mut self, service: &CompiledService) {
        let frontends = service.ports.iter().flat_map(ServicePort::frontends);
        self.add_frontends(frontends.map(|(_, frontend)| frontend));
        self.affinity |= service.affinity_timeout_s.is_some();
        self.conntrack |= service.original.is_some();
    }

    /// Adds frontends that may have changed or may no longer exist.
    pub(crate) fn add_frontends(&mut self, frontends: impl Iterator<Item = Frontend>) {
        self.udp_frontends.extend(frontends.filter(|frontend| frontend.protocol == IPPROTO_UDP));
        self.conntrack |= !self.udp_frontends.is_empty();
    }

    pub(crate) fn merge(&mut self, other: Self) {
        self.affinity |= other.affinity;
        self.conntrack |= other.conntrack;
        self.udp_frontends.extend(other.udp_frontends);
    }

    /// Returns true if the entry must be deleted. `local` has this node's addresses.
    pub(crate) fn is_stale(&self, entry: &Entry, table: &Table, local: &BTreeSet<IpAddr>) -> bool {
        let is_translated = entry.status & IPS_DST_NAT != 0;
        let mut frontends = table.possible_frontends(&entry.original, local);
        let Some(claim) = frontends.clone().find_map(|it| table.owner(it)) else {
            return is_translated && frontends.any(|it| self.udp_frontends.contains(&it));
        };
        if entry.original.protocol == IPPROTO_UDP {
            return claim.port().serving.binary_search(&entry.reply.source).is_err();
        }
        // The connection attempt began while the rules were missing, or before its endpoint was
        // skipped. With its entry, retransmissions would fail in the same way.
        let is_skipped = claim.port().skipped.binary_search(&entry.reply.source).is_ok();
        (!is_translated || is_skipped) && entry.status & IPS_SEEN_REPLY == 0
    }
}

/// The handle to the cleanup threads, which exit when the handle is dropped.
pub(crate) struct Cleaner {
    requests: mpsc::Sender<CleanupRequest>,
}

impl Cleaner {
    pub(crate) fn spawn(
        table: Arc<Mutex<Table>>,
        fast_path: Arc<dyn Bypass>,
        sweeper: Sweeper,
    ) -> Result<Self, NetlinkError> {
        let (mut route, shared) = (NetlinkSocket::open(NETLINK_ROUTE)?, table.clone());
        let conntrack = spawn_worker("services-ct", move |request| {
            let local = route.retry_or_accept(conntrack::local_addresses)?;
            fast_path.invalidate();
            fast_path.hand_over(&|entry| request.is_stale(entry, &lock(&shared), &local));
            sweep_conntrack(&sweeper, shared.clone(), request.clone())?;
            Ok(true)
        })?;
        let mut socket = NetlinkSocket::open_nft_writer()?;
        // Affinity comes first, because it decides where a UDP flow goes once its entry is gone.
        let requests = spawn_worker("affinity", move |request| {
            let start = Instant::now();
            // A packet that is in flight can put a deleted entry back, so repeat until none is
            // found.
            let is_done = !request.affinity || clean_affinity(&mut socket, &table)? == 0;
            if request.conntrack {
                let _ = conntrack.send(request.clone());
            }
            std::thread::sleep(start.elapsed() * AFFINITY_PAUSE_FACTOR);
            Ok(is_done)
        })?;
        Ok(Self { requests })
    }

    /// Starts a cleanup. Call this after the rules have changed, or the old rules would recreate
    /// the entries.
    pub(crate) fn request(&self, request: CleanupRequest) {
        if request.affinity || request.conntrack {
            let _ = self.requests.send(request);
        }
    }
}

/// Starts a thread that calls `clean` for the queued requests, and again until it returns true.
fn spawn_worker(
    name: &str,
    mut clean: impl FnMut(&CleanupRequest) -> Result<bool, NetlinkError> + Send + 'static,
) -> std::io::Result<mpsc::Sender<CleanupRequest>> {
    let (requests, queue) = mpsc::channel::<CleanupRequest>();
    std::thread::Builder::new().name(name.to_owned()).spawn(move || {
        let (mut unfinished, mut is_failing) = (None, false);
        while let Some(mut request) = unfinished.take().or_else(|| queue.recv().ok()) {
            queue.try_iter().for_each(|more| request.merge(more));
            let result = clean(&request);
            if let (Err(error), false) = (&result, is_failing) {
                tracing::warn!("cannot delete the flows to removed Service endpoints: {error}");
            }
            is_failing = result.is_err();
            unfinished = (result != Ok(true)).then_some(request);
            if is_failing {
                std::thread::sleep(CLEANUP_RETRY_DELAY);
            }
        }
    })?;
    Ok(requests)
}

/// Deletes the stale conntrack entries, and waits until that is done.
fn sweep_conntrack(
    sweeper: &Sweeper,
    table: Arc<Mutex<Table>>,
    request: CleanupRequest,
) -> Result<u64, NetlinkError> {
    let (sender, result) = mpsc::channel();
    sweeper.delete_where(
        Filter::All,
        move |entry, local| request.is_stale(entry, &lock(&table), local),
        move |outcome| drop(sender.send(outcome)),
    );
    result.recv().unwrap_or_else(|_| Err(NetlinkError::interrupted()))
}

/// Deletes the stale session affinity entries, and returns their number.
fn clean_affinity(socket: &mut NetlinkSocket, table: &Mutex<Table>) -> Result<usize, NetlinkError> {
    // A transaction in any table marks the dump as interrupted, but none changes these maps.
    socket.set_accept_interrupted(true);
    let mut count = 0;
    for map in Family::ALL.map(|family| Set::Affinity.name(family)) {
        let mut stale_keys = Vec::new();
        for_each_element(socket, TABLE.name, map, |element| {
            let [key, value] = [NFTA_SET_ELEM_KEY, NFTA_SET_ELEM_DATA].map(|part| {
                attr(element, part).and_then(|data| attr(data, NFTA_DATA_VALUE)).unwrap_or_default()
            });
            if let Some((pool, endpoint)) = decode_affinity(key, value)
                && !lock(table).pools.endpoints(pool).contains(&endpoint)
            {
                stale_keys.push(key.to_vec());
            }
        })?;
        for keys in stale_keys.chunks(TRANSACTION_ELEMENTS) {
            let mut batch = Batch::new(socket, TABLE.name);
            let mut chunks = ElementChunks::new(NFT_MSG_DELSETELEM, 0);
            for key in keys {
                chunks.push(&mut batch, map, |w| {
                    w.nest(NFTA_SET_ELEM_KEY, |w| w.attr(NFTA_DATA_VALUE, key));
                });
            }
            chunks.flush(&mut batch);
            // If an entry has expired meanwhile, the next round deletes the others.
            ignore_enoent(batch.commit())?;
        }
        count += stale_keys.len();
    }
    Ok(count)
}
