//! Addresses for ids of Weave's API: any, or one of a given part of the pod network, also where
//! this node owns nothing of that part yet.

use std::net::IpAddr;
use std::time::Duration;

use ipnet::IpNet;
use tokio::time::Instant;
use weft_ipam::is_reserved;
use weft_ipam::ledger::Ledger;
use weft_proto::Family;
use weft_proto::id::NodeId;

use crate::api::backend::Backend;
use crate::daemon::App;
use weft_cluster::leases::{BackendError, Gate, LeaseFacts, http_key, now_ms};
use weft_mesh::net::PeerNet;

/// Blocks whose owners are asked, at most.
const BLOCKS: usize = 32;
/// Addresses asked for of one block, at most.
const EACH: usize = 4;

/// Addresses of a subnet to ask their owners for. Nodes use their blocks from the beginning, so
/// the last of each come first.
fn of_others(
    ledger: &Ledger,
    subnet: IpNet,
    can_ask: impl Fn(NodeId) -> bool,
) -> Vec<(IpAddr, NodeId)> {
    let parts = ledger.blocks().filter_map(|block| {
        let shared = if subnet.contains(&block.prefix) {
            Some(block.prefix)
        } else {
            block.prefix.contains(&subnet).then_some(subnet)
        };
        shared.filter(|_| can_ask(block.owner)).map(|part| (part, block.owner))
    });
    let ends = [subnet.network(), subnet.broadcast()];
    let usable = |address: &IpAddr| {
        (address.is_ipv6() || !ends.contains(address)) && !is_reserved(ledger.ranges(), *address)
    };
    let mut ranked = Vec::new();
    for (part, owner) in parts.take(BLOCKS) {
        let last = part.hosts().rev().filter(usable).take(EACH);
        ranked.extend(last.enumerate().map(|(place, address)| (place, address, owner)));
    }
    ranked.sort_unstable();
    ranked.into_iter().map(|(_, address, owner)| (address, owner)).collect()
}

impl App {
    /// An address of those that this node owns, or gets for any purpose. `_` is nobody in
    /// particular, and gets a new one each time.
    pub(crate) async fn allocate_any(
        &self,
        id: &str,
        family: Family,
        within: Option<IpNet>,
        patience: Duration,
    ) -> Result<IpAddr, BackendError> {
        if id == "_" {
            return self.ipam.allocate_anyone(family, within, patience).await;
        }
        let (key, facts) = (http_key(id), LeaseFacts::default());
        let answer = self.ipam.allocate(&key, family, within, &facts, patience).await;
        answer.map(|(address, _)| address)
    }

    /// An address of a subnet: of what this node owns there, else of what nobody does, else of
    /// what others can spare.
    pub(crate) async fn allocate_in(
        &self,
        id: &str,
        subnet: IpNet,
        patience: Duration,
    ) -> Result<IpAddr, BackendError> {
        let deadline = Instant::now() + patience;
        let left = || deadline.saturating_duration_since(Instant::now());
        // Before, it is not known who owns what.
        self.prime(patience).await?;
        let _ = tokio::time::timeout(left(), self.wait_admitted()).await;
        let family = Family::of_net(&subnet);
        let (mut tried, mut refused) = (Vec::new(), None);
        loop {
            // What this node owns in it has been looked at, whatever comes meanwhile.
            let ledger = self.consensus.ledger();
            self.ipam.follow(&ledger);
            // Any, not the very one that was got for it: others may ask at the same time.
            let none = match self.allocate_any(id, family, Some(subnet), Duration::ZERO).await {
                Err(BackendError::NotReady(why)) => why,
                answer => return answer,
            };
            if self.ipam.gate() != Gate::Open || self.ipam.is_leaving() {
                return Err(BackendError::NotReady(none));
            }
            let next = self.source(&ledger, subnet, &tried).filter(|_| !left().is_zero());
            let Some((address, owner)) = next else {
                let why = refused.unwrap_or(none);
                return Err(BackendError::NotReady(format!(
                    "no free address of {subnet} was found: {why}; `agent status ipam` says who \
                     owns the pod network, and who of them cannot be reached"
                )));
            };
            tried.push(address);
            let got = match owner {
                Some(owner) => self.ask_for(owner, address, left()).await,
                None => self.claim_block(address, left()).await.map(drop),
            };
            match got {
                Ok(()) => {}
                Err(BackendError::NotReady(why) | BackendError::Conflict(why)) => {
                    refused = Some(why);
                }
                Err(error) => return Err(error),
            }
        }
    }

    /// The address of a subnet to get next, and who owns it.
    fn source(
        &self,
        ledger: &Ledger,
        subnet: IpNet,
        tried: &[IpAddr],
    ) -> Option<(IpAddr, Option<NodeId>)> {
        let view = self.mesh.view();
        let is_new = |address: &IpAddr| !tried.contains(address);
        if let Some(address) = ledger.unowned_in(&subnet, now_ms()).filter(is_new) {
            return Some((address, None));
        }
        let others = of_others(ledger, subnet, |node| node != self.me && view.is_alive(node));
        let next = others.into_iter().find(|(address, _)| is_new(address));
        next.map(|(address, owner)| (address, Some(owner)))
    }
}

#[cfg(test)]
mod tests {
    use weft_proto::id::ClusterId;
    use weft_proto::ledger::Op;

    use super::*;
    use weft_testkit::ledger::ledger_of;

    #[test]
    fn owners_are_asked_for_what_they_use_last() {
        let ranges: [IpNet; 1] = ["10.0.0.0/16".parse().unwrap()];
        let node = |n: u8| NodeId([n; 16]);
        let cluster = ClusterId([7; 16]);
        let join = |n| Op::Join {
            node: node(n),
            name: format!("n{n}"),
            ranges: ranges.to_vec(),
            replace: false,
        };
        let claim =
            |n, address: &str| Op::Claim { node: node(n), address: address.parse().unwrap() };
        let give = |prefix: &str| Op::Transfer {
            from: node(3),
            to: node(2),
            prefix: prefix.parse().unwrap(),
        };
        let ledger = ledger_of([
            Op::Found { cluster, ranges: ranges.to_vec(), quarantine_ms: 0 },
            join(1),
            join(2),
            join(3),
            // Blocks are /26 here.
            claim(1, "10.0.1.1"),
            claim(2, "10.0.1.65"),
            claim(3, "10.0.1.129"),
            claim(3, "10.0.255.254"),
            give("10.0.255.254/31"),
        ]);
        let asked = |subnet: &str| -> Vec<String> {
            let all = of_others(&ledger, subnet.parse().unwrap(), |owner| owner == node(2));
            all.iter().map(|(address, _)| address.to_string()).collect()
        };
        let all = of_others(&ledger, "10.0.1.0/24".parse().unwrap(), |owner| owner != node(1));
        let first: Vec<String> = all.iter().map(|(ip, owner)| format!("{ip} {owner}")).collect();
        assert_eq!(all.len(), 2 * EACH);
        assert_eq!(first[0], format!("10.0.1.126 {}", node(2)));
        assert_eq!(first[1], format!("10.0.1.190 {}", node(3)));
        // A part of a block, without the ends of the subnet.
        assert_eq!(asked("10.0.1.64/30"), ["10.0.1.66", "10.0.1.65"]);
        // The last address of the range is nobody's, also where the subnet goes on.
        assert_eq!(asked("10.0.0.0/8")[0], "10.0.1.126");
        assert!(!asked("10.0.0.0/8").contains(&"10.0.255.255".to_owned()));
        assert!(asked("10.0.1.0/26").is_empty() && asked("fd00::/64").is_empty());
    }
}
