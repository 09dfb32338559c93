//! Three nodes share a range that is too small for them: each acquires blocks, then asks the others
//! for donations. Every usable address must be allocated exactly once, regardless of which node
//! asks. Blocks that get fragmented must merge again later.
#![allow(clippy::unwrap_used, clippy::panic, reason = "a test fails by panicking")]

mod common;

use std::collections::BTreeMap;
use std::net::IpAddr;

use common::{Log, addresses, granted, net, node};
use proptest::collection::vec;
use proptest::prelude::*;
use weft_ipam::leases::AllocError;
use weft_ipam::{LeaseTable, block_prefix_len, is_reserved};
use weft_proto::Family;
use weft_proto::attachment::AttachmentKey;
use weft_proto::ledger::{Op, Outcome, Rejection};

const NODES: usize = 3;

struct Cluster {
    log: Log,
    tables: Vec<LeaseTable>,
    pods: BTreeMap<IpAddr, (usize, AttachmentKey)>,
    serial: u32,
    family: Family,
}

impl Cluster {
    fn new(range: &str) -> Self {
        let log = Log::with_nodes(&[range], 0, NODES as u8);
        let tables = vec![LeaseTable::new(1_000); NODES];
        Self { log, tables, pods: BTreeMap::new(), serial: 0, family: Family::of_net(&net(range)) }
    }

    fn refresh(&mut self, node_index: usize) {
        let own: Vec<_> =
            self.log.ledger.blocks_of(node(node_index as u8 + 1)).map(|b| b.prefix).collect();
        let lost = self.tables[node_index].set_blocks(self.log.ledger.ranges(), &own);
        assert_eq!(lost, []);
    }

    /// Gets more addresses for a node. Returns false if none are left anywhere.
    fn refill(&mut self, node_index: usize) -> bool {
        let me = node(node_index as u8 + 1);
        match self.log.run(Op::Acquire { node: me, ipv6: self.family.is_ipv6(), count: 1 }) {
            Outcome::Granted(_) => {
                self.refresh(node_index);
                return true;
            }
            Outcome::Rejected(Rejection::Exhausted { .. }) => {}
            other => panic!("{other:?}"),
        }
        for other in (0..NODES).filter(|other| *other != node_index) {
            let Some(prefix) = self.tables[other].pick_donation(self.family, None) else {
                continue;
            };
            self.tables[other].withhold(prefix).unwrap();
            let give = Op::Transfer { from: node(other as u8 + 1), to: me, prefix };
            assert_eq!(granted(&self.log.run(give)), [prefix.to_string()]);
            self.refresh(other);
            self.tables[other].unwithhold(prefix);
            self.refresh(node_index);
            return true;
        }
        false
    }

    fn allocate(&mut self, node_index: usize) -> Option<IpAddr> {
        self.serial += 1;
        let key = AttachmentKey { container_id: self.serial.to_string(), ifname: "eth0".into() };
        let now = u64::from(self.serial);
        loop {
            match self.tables[node_index].allocate(&key, self.family, None, now) {
                Ok(address) => {
                    assert_eq!(
                        self.pods.insert(address, (node_index, key)),
                        None,
                        "{address} twice"
                    );
                    return Some(address);
                }
                Err(AllocError::Full) => {
                    if !self.refill(node_index) {
                        return None;
                    }
                }
                Err(other) => panic!("{other}"),
            }
        }
    }

    /// Deletes the pod with this address and returns the index of its node.
    fn delete_pod(&mut self, address: IpAddr) -> usize {
        let (node_index, key) = self.pods.remove(&address).unwrap();
        self.serial += 1;
        assert_eq!(self.tables[node_index].release(&key, u64::from(self.serial)), [address]);
        node_index
    }

    /// Waits out all cooldowns, then returns a node's surplus fragments to the ledger.
    fn release_surplus(&mut self, node_index: usize) {
        self.serial += 1_000;
        while let Some(prefix) =
            self.tables[node_index].pick_surplus(self.family, u64::from(self.serial))
        {
            self.tables[node_index].withhold(prefix).unwrap();
            let release = Op::Release { node: node(node_index as u8 + 1), prefixes: vec![prefix] };
            assert_eq!(self.log.run(release), Outcome::Done);
            self.refresh(node_index);
            self.tables[node_index].unwithhold(prefix);
        }
    }

    /// Counts the blocks that are smaller than a standard block.
    fn fragments(&self) -> usize {
        let whole = block_prefix_len(&self.log.ledger.ranges()[0]);
        self.log.ledger.blocks().filter(|block| block.prefix.prefix_len() > whole).count()
    }

    fn check(&self) {
        let range = self.log.ledger.ranges()[0];
        let owned: u64 = self.tables.iter().map(|table| table.owned_count(self.family)).sum();
        let parts: u64 =
            self.tables.iter().map(|t| t.free_count(self.family) + t.len() as u64).sum();
        assert_eq!(owned, parts);
        for address in addresses(&range) {
            let owner = self.log.ledger.owner_of(address).map(|block| block.owner);
            if let Some((node_index, _)) = self.pods.get(&address) {
                assert_eq!(owner, Some(node(*node_index as u8 + 1)));
            }
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(200))]

    #[test]
    fn every_usable_address_is_allocated_exactly_once(
        range in prop::sample::select(vec![
            "10.32.1.0/28", "10.32.1.16/29", "10.32.1.4/30", "10.32.1.0/26", "fd00::/125",
        ]),
        steps in vec((0..NODES, 0..5u8, any::<prop::sample::Index>()), 0..60),
        last in 0..NODES,
    ) {
        let mut cluster = Cluster::new(range);
        for (node_index, kind, index) in steps {
            if kind == 0 && !cluster.pods.is_empty() {
                cluster.delete_pod(*index.get(&cluster.pods.keys().copied().collect::<Vec<_>>()));
            } else if kind == 1 {
                cluster.release_surplus(node_index);
            } else {
                cluster.allocate(node_index);
            }
            cluster.check();
        }
        // Regardless of the history, one node can allocate all remaining addresses.
        while cluster.allocate(last).is_some() {
            cluster.check();
        }
        let all = addresses(&net(range));
        let usable = all.into_iter().filter(|a| !is_reserved(&[net(range)], *a));
        prop_assert_eq!(cluster.pods.keys().copied().collect::<Vec<_>>(), usable.collect::<Vec<_>>());
        for node_index in 0..NODES {
            prop_assert_eq!(cluster.allocate(node_index), None);
        }
    }
}

/// In a full range, addresses are transferred one at a time, which fragments the blocks. They must
/// merge again once most pods are gone.
#[test]
fn a_year_of_churn_leaves_few_fragments() {
    let range = net("10.32.1.0/25");
    let mut cluster = Cluster::new("10.32.1.0/25");
    for month in 0..12 {
        let mut node_index = 0;
        while cluster.allocate(node_index).is_some() {
            node_index = (node_index + 1) % NODES;
        }
        for address in addresses(&range).into_iter().step_by(2) {
            if cluster.pods.contains_key(&address) {
                let next = (cluster.delete_pod(address) + 1) % NODES;
                assert_eq!(cluster.allocate(next), Some(address));
            }
        }
        assert!(cluster.fragments() > 100, "almost all blocks should be fragmented");

        let to_delete = cluster.pods.keys().copied().enumerate();
        let to_delete: Vec<_> = to_delete.filter(|(position, _)| position % 40 != month).collect();
        for (_, address) in to_delete {
            cluster.delete_pod(address);
        }
        (0..NODES).for_each(|node_index| cluster.release_surplus(node_index));
        cluster.check();
        // Each pod may pin one fragment. A node also keeps idle fragments up to the size of one
        // block (4 addresses), not counting the 2 reserved addresses.
        let (fragments, pods) = (cluster.fragments(), cluster.pods.len());
        assert!(fragments <= pods + NODES * 6, "month {month}: {fragments}, with {pods} pods");
    }
}
