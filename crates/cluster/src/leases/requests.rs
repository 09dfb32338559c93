//! Taking and giving back: every path on which a lease changes.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use ipnet::IpNet;
use weft_host::collections::CollectTree;
use weft_ipam::leases::{AllocError, ClaimError};
use weft_proto::api::{GcRequest, LeaseInfo};
use weft_proto::attachment::AttachmentKey;
use weft_proto::{Family, names};

use super::{ASKING, Gate, IpamService, LeaseFacts, State, Waiting, http_key, now_ms, ports};
use crate::leases::BackendError;

/// Plugins that have waited for an agent to start ask it in any order; the last may be that of a
/// sandbox which its runtime has given up. For so long no other is taken for an earlier one.
const UNORDERED: Duration = Duration::from_secs(5);

/// A given address was not leased.
#[derive(Debug, thiserror::Error)]
pub enum ClaimFailed {
    /// It cannot be.
    #[error(transparent)]
    Claim(#[from] ClaimError),
    /// This node cannot lease anything.
    #[error(transparent)]
    Service(#[from] BackendError),
}

/// For whom an address is wanted.
#[derive(Debug, Clone, Copy)]
enum Who<'a> {
    Key(&'a AttachmentKey),
    /// Nobody in particular: filed under the address itself.
    Anyone,
}

impl Who<'_> {
    fn label(self) -> String {
        match self {
            Self::Key(key) => key.to_string(),
            Self::Anyone => "_".to_owned(),
        }
    }
}

fn asking() -> BackendError {
    BackendError::NotReady(ASKING.to_owned())
}

/// A request on the list of those that wait. However it ends, it is taken off the list.
struct Waiter<'a> {
    service: &'a IpamService,
    family: Family,
    number: u64,
}

impl Drop for Waiter<'_> {
    fn drop(&mut self) {
        let mut state = self.service.lock();
        let queue = &mut state.families[self.family as usize];
        queue.waiting.remove(&self.number);
        if queue.waiting.is_empty() {
            queue.blocked = None;
        }
    }
}

/// The right to work on an attachment, for one request at a time: a retry must not free the address
/// that the first try is about to answer with.
pub(super) struct Busy {
    service: Arc<IpamService>,
    key: AttachmentKey,
}

impl Drop for Busy {
    fn drop(&mut self) {
        let mut state = self.service.lock();
        state.busy.remove(&self.key);
        if !state.leases.contains_key(&self.key) {
            state.asked.remove(&self.key);
        }
    }
}

impl IpamService {
    /// Claims an attachment for one request, until the returned guard is dropped. Fails with
    /// `Conflict` while another request has it.
    pub fn begin(
        self: &Arc<Self>,
        key: &AttachmentKey,
    ) -> Result<impl Drop + Send + use<>, BackendError> {
        let mut state = self.lock();
        if !state.busy.insert(key.clone()) {
            return Err(BackendError::Conflict(format!(
                "another request for {key} is still being served; try again"
            )));
        }
        state.asked.insert(key.clone(), tokio::time::Instant::now());
        drop(state);
        Ok(Busy { service: Arc::clone(self), key: key.clone() })
    }

    /// One address of a family for `key`, waiting at most `patience` for one.
    /// Idempotent per (key, family, subnet). The flag says whether it was there before.
    pub async fn allocate(
        &self,
        key: &AttachmentKey,
        family: Family,
        within: Option<IpNet>,
        facts: &LeaseFacts,
        patience: Duration,
    ) -> Result<(IpAddr, bool), BackendError> {
        self.allocate_for(Who::Key(key), family, within, facts, patience).await
    }

    /// An address for nobody in particular; a new one with every call.
    pub async fn allocate_anyone(
        &self,
        family: Family,
        within: Option<IpNet>,
        patience: Duration,
    ) -> Result<IpAddr, BackendError> {
        let facts = LeaseFacts::default();
        let answer = self.allocate_for(Who::Anyone, family, within, &facts, patience).await;
        answer.map(|(address, _)| address)
    }

    async fn allocate_for(
        &self,
        who: Who<'_>,
        family: Family,
        within: Option<IpNet>,
        facts: &LeaseFacts,
        patience: Duration,
    ) -> Result<(IpAddr, bool), BackendError> {
        let deadline = tokio::time::Instant::now() + patience;
        let mut waiter: Option<(Waiter<'_>, u64)> = None;
        loop {
            let changed = self.changed.notified();
            tokio::pin!(changed);
            changed.as_mut().enable();
            if let Some(answer) = self.try_allocate(who, family, within, facts) {
                return answer;
            }
            let start = waiter.get_or_insert_with(|| self.wait(who, family)).1;
            if let Some(error) = self.verdict_after(family, start) {
                return Err(error);
            }
            self.need[family as usize].notify_one();
            if tokio::time::timeout_at(deadline, changed).await.is_err() {
                if self.gate() == Gate::Asking {
                    return Err(asking());
                }
                let blocked = self.lock().families[family as usize].blocked.clone();
                let why = blocked.unwrap_or_else(|| match within {
                    Some(subnet) => format!("none is free in {subnet} on this node"),
                    None => "no block has arrived from the ledger yet; see `agent status`".into(),
                });
                let who = who.label();
                return Err(BackendError::NotReady(format!("no address for {who}: {why}")));
            }
        }
    }

    fn wait(&self, who: Who<'_>, family: Family) -> (Waiter<'_>, u64) {
        let mut state = self.lock();
        state.next_waiter += 1;
        let number = state.next_waiter;
        let queue = &mut state.families[family as usize];
        let since = queue.rounds;
        queue.waiting.insert(number, Waiting { since, who: who.label() });
        (Waiter { service: self, family, number }, since)
    }

    /// A verdict of a round of asking that began after the request did.
    fn verdict_after(&self, family: Family, start: u64) -> Option<BackendError> {
        let state = self.lock();
        let verdict = state.families[family as usize].verdict.as_ref()?;
        (verdict.round > start).then(|| verdict.error.clone())
    }

    /// `None`: nothing free now.
    fn try_allocate(
        &self,
        who: Who<'_>,
        family: Family,
        within: Option<IpNet>,
        facts: &LeaseFacts,
    ) -> Option<Result<(IpAddr, bool), BackendError>> {
        let mut state = self.lock();
        if let Some(why) = state.leaving.why() {
            return Some(Err(BackendError::NotReady(why.to_owned())));
        }
        // An interface name that nobody else can have.
        let nobody = AttachmentKey { container_id: "_".to_owned(), ifname: "\0".to_owned() };
        let asking = match who {
            Who::Key(key) => key,
            Who::Anyone => &nobody,
        };
        let facts = match ports::admit(&state.leases, asking, facts) {
            Ok(facts) => facts,
            Err(taken) => return Some(Err(taken)),
        };
        let before = state.table.addresses(asking).to_vec();
        let wanted = |address: &IpAddr| {
            Family::of(*address) == family && within.is_none_or(|net| net.contains(address))
        };
        let known = before.iter().any(wanted);
        match &state.gate {
            Gate::Closed(why) if !known => {
                return Some(Err(BackendError::NotReady(why.clone())));
            }
            Gate::Asking if !known => return None,
            _ => {}
        }
        if !known {
            self.take_own(&mut state);
        }
        let address = match state.table.allocate(asking, family, within, now_ms()) {
            Ok(address) => address,
            Err(AllocError::Full) => return None,
            Err(e) => return Some(Err(BackendError::Bad(e.to_string()))),
        };
        if before.contains(&address) {
            return Some(Ok((address, true)));
        }
        let named = match who {
            Who::Key(key) => key.clone(),
            Who::Anyone => {
                // Under the one lock: nobody sees it free in between.
                let named = http_key(&address.to_string());
                state.table.release_one(&nobody, address, now_ms());
                if let Err(e) = state.table.claim(&named, address, now_ms()) {
                    return Some(Err(BackendError::Internal(format!("{address}: {e}"))));
                }
                named
            }
        };
        let answer = self.record(&mut state, &named, &facts).map(|()| (address, false));
        if answer.is_err() {
            state.table.release_one(&named, address, now_ms());
        } else if state.table.free(family) < 32 {
            self.need[family as usize].notify_one();
        }
        Some(answer)
    }

    /// The node's own addresses, before a pod gets one: after a reboot pods are the first to ask.
    fn take_own(&self, state: &mut State) {
        for address in state.own.into_iter().flatten() {
            let key = http_key(names::EXPOSE_ID);
            let has = state.table.addresses(&key).iter().any(|a| a.is_ipv6() == address.is_ipv6());
            if !has {
                // What is in the way, the node finds out when it asks itself.
                let _ = self.take(state, &key, address, &LeaseFacts::default());
            }
        }
    }

    /// Leases one given address that is free.
    fn take(
        &self,
        state: &mut State,
        key: &AttachmentKey,
        address: IpAddr,
        facts: &LeaseFacts,
    ) -> Result<(), ClaimFailed> {
        state.table.claim(key, address, now_ms())?;
        if let Err(e) = self.record(state, key, facts) {
            state.table.release_one(key, address, now_ms());
            return Err(e.into());
        }
        Ok(())
    }

    /// Journals the lease as the table now has it.
    fn record(
        &self,
        state: &mut State,
        key: &AttachmentKey,
        facts: &LeaseFacts,
    ) -> Result<(), BackendError> {
        let lease = LeaseInfo {
            key: key.clone(),
            addresses: state.table.addresses(key).to_vec(),
            pod: facts.pod.clone(),
            uid: facts.uid.clone(),
            since_ms: state.leases.get(key).map_or_else(now_ms, |l| l.since_ms),
            host_ifname: facts.host_ifname.clone(),
            port_mappings: facts.port_mappings.clone(),
            network: facts.network.clone(),
        };
        state.write(|journal| journal.put(&lease))?;
        state.leases.insert(key.clone(), lease);
        self.tidy(state);
        self.leases_changed(state, key);
        Ok(())
    }

    fn tidy(&self, state: &mut State) {
        if state.journal.is_long(state.leases.len())
            && let Err(e) = state.journal.compact(state.leases.values(), &state.table.freed())
        {
            tracing::warn!("{e}");
        }
    }

    /// Replaces the facts of an existing lease (an ADD repeated with other host ports).
    pub fn update_facts(
        &self,
        key: &AttachmentKey,
        facts: &LeaseFacts,
    ) -> Result<(), BackendError> {
        let mut state = self.lock();
        let Some(lease) = state.leases.get(key) else {
            return Err(BackendError::Conflict(format!("{key} was released meanwhile; try again")));
        };
        let facts = ports::admit(&state.leases, key, facts)?;
        let same = lease.pod == facts.pod
            && lease.uid == facts.uid
            && lease.host_ifname == facts.host_ifname
            && lease.port_mappings == facts.port_mappings
            && lease.network == facts.network;
        if same {
            return Ok(());
        }
        self.record(&mut state, key, &facts)
    }

    /// Records addresses found on a living interface, whoever owns their
    /// blocks: all of them that nobody else has.
    pub fn adopt(
        &self,
        key: &AttachmentKey,
        addresses: &[IpAddr],
        facts: &LeaseFacts,
    ) -> Result<(), BackendError> {
        let mut state = self.lock();
        let mut conflict = None;
        for address in addresses {
            if let Err(held) = state.table.adopt(key, *address) {
                let text = format!("{address} of {key} is leased to {}", held.by);
                conflict = Some(BackendError::Conflict(text));
            }
        }
        if !state.table.addresses(key).is_empty() {
            self.record(&mut state, key, facts)?;
        }
        conflict.map_or(Ok(()), Err)
    }

    /// Leases one given address of an own block.
    pub fn claim(
        &self,
        key: &AttachmentKey,
        address: IpAddr,
        facts: &LeaseFacts,
    ) -> Result<(), ClaimFailed> {
        let mut state = self.lock();
        if let Some(why) = state.leaving.why() {
            return Err(BackendError::NotReady(why.to_owned()).into());
        }
        let had = state.table.addresses(key).contains(&address);
        match &state.gate {
            Gate::Closed(why) if !had => return Err(BackendError::NotReady(why.clone()).into()),
            Gate::Asking if !had => return Err(asking().into()),
            _ => {}
        }
        if had { Ok(()) } else { self.take(&mut state, key, address, facts) }
    }

    /// Frees everything a key holds; the addresses it held.
    pub fn release(&self, key: &AttachmentKey) -> Result<Vec<IpAddr>, BackendError> {
        let freed = self.end(&mut self.lock(), key)?;
        self.changed.notify_waiters();
        Ok(freed)
    }

    /// On disk first: an address must not be free here and leased there.
    fn end(&self, state: &mut State, key: &AttachmentKey) -> Result<Vec<IpAddr>, BackendError> {
        if state.table.addresses(key).is_empty() && !state.leases.contains_key(key) {
            return Ok(Vec::new());
        }
        let now = now_ms();
        state.write(|journal| journal.del(key, now))?;
        let freed = state.table.release(key, now);
        state.leases.remove(key);
        state.asked.remove(key);
        self.tidy(state);
        self.leases_changed(state, key);
        state.clear_verdicts();
        Ok(freed)
    }

    /// Frees one address of a key; false if it did not hold it.
    pub fn release_one(&self, key: &AttachmentKey, address: IpAddr) -> Result<bool, BackendError> {
        {
            let mut state = self.lock();
            let Some(lease) = state.leases.get(key) else { return Ok(false) };
            if !lease.addresses.contains(&address) {
                return Ok(false);
            }
            if lease.addresses.len() == 1 {
                self.end(&mut state, key)?;
            } else {
                let mut lease = lease.clone();
                lease.addresses.retain(|a| *a != address);
                state.write(|journal| journal.put(&lease))?;
                state.table.release_one(key, address, now_ms());
                state.leases.insert(key.clone(), lease);
                self.tidy(&mut state);
                self.leases_changed(&mut state, key);
                state.clear_verdicts();
            }
        }
        self.changed.notify_waiters();
        Ok(true)
    }

    /// Attachments of a network that its runtime no longer lists. Others on the node have
    /// networks and lists of their own, so a lease whose network is not known (an older plugin
    /// made it, or it was rebuilt from its interface) waits for its DEL or the sweep.
    pub fn unlisted(&self, request: &GcRequest) -> Vec<AttachmentKey> {
        let keep: BTreeSet<&AttachmentKey> = request.keep.iter().collect_tree();
        let state = self.lock();
        let same = |l: &&LeaseInfo| l.network.is_some() && l.network == request.network;
        let listed = state.leases.values().filter(same).map(|lease| &lease.key);
        listed.filter(|key| !keep.contains(key)).cloned().collect()
    }

    /// Attachments nobody has asked for lately. After a start that is all of
    /// them only when the agent has run that long: an ADD it has answered in
    /// its earlier life may still be under way.
    pub fn unattended(&self, grace: Duration) -> Vec<AttachmentKey> {
        let state = self.lock();
        let wired = state.leases.values().filter(|lease| !lease.host_ifname.is_empty());
        wired
            .map(|lease| &lease.key)
            .filter(|key| self.is_unattended(&state, key, grace))
            .cloned()
            .collect()
    }

    fn is_unattended(&self, state: &State, key: &AttachmentKey, grace: Duration) -> bool {
        let asked = state.asked.get(key).copied().unwrap_or(self.started);
        !state.busy.contains(key) && asked.elapsed() >= grace
    }

    /// Frees an attachment unless somebody has asked for it since; true if it is free.
    pub fn release_unattended(
        &self,
        key: &AttachmentKey,
        grace: Duration,
    ) -> Result<bool, BackendError> {
        {
            let mut state = self.lock();
            if !self.is_unattended(&state, key, grace) {
                return Ok(false);
            }
            self.end(&mut state, key)?;
        }
        self.changed.notify_waiters();
        Ok(true)
    }

    /// Leases of other sandboxes of the same pod, for the same interface. A runtime makes a new one
    /// only when it has done with those before.
    pub fn earlier(&self, key: &AttachmentKey, facts: &LeaseFacts) -> Vec<LeaseInfo> {
        if facts.uid.is_none() || self.started.elapsed() < UNORDERED {
            return Vec::new();
        }
        let state = self.lock();
        let same = |lease: &&LeaseInfo| {
            lease.uid == facts.uid
                && lease.pod == facts.pod
                && lease.key.ifname == key.ifname
                && lease.key.container_id != key.container_id
        };
        state.leases.values().filter(same).cloned().collect()
    }

    /// Frees those of them that have no interface any more. The others are about to lose it, or
    /// were forgotten with it: they give up their host ports, which the new sandbox needs.
    pub fn end_earlier(
        &self,
        earlier: Vec<LeaseInfo>,
        wired: &BTreeSet<AttachmentKey>,
    ) -> Result<(), BackendError> {
        for lease in earlier {
            if !wired.contains(&lease.key) {
                self.release_unattended(&lease.key, Duration::ZERO)?;
            } else if !lease.port_mappings.is_empty() {
                let facts = LeaseFacts {
                    pod: lease.pod,
                    uid: lease.uid,
                    host_ifname: lease.host_ifname,
                    port_mappings: Vec::new(),
                    network: lease.network,
                };
                match self.update_facts(&lease.key, &facts) {
                    // Its DEL has come meanwhile.
                    Err(BackendError::Conflict(_)) => {}
                    other => other?,
                }
            }
        }
        Ok(())
    }

    /// Every key of a container (its attachments, and the id itself).
    pub fn keys_of(&self, container_id: &str) -> Vec<AttachmentKey> {
        let state = self.lock();
        state.leases.keys().filter(|k| k.container_id == container_id).cloned().collect()
    }
}
