//! Three nodes share a range too small for them: acquire, then ask the others.
//! Every usable address must come out, exactly once, whoever asks. What falls apart
//! meanwhile must come together again.
#![allow(clippy::unwrap_used, clippy::panic, reason = "a test fails by panicking")]

mod common;

use std::collections::BTreeMap;
use std::net::IpAddr;

use common::{Log, addresses, granted, net, node};
use proptest::collection::vec;
use proptest::prelude::*;
use weft_ipam::leases::AllocError;
use weft_ipam::{LeaseTable, block_len, is_reserved};
use weft_proto::Family;
use weft_proto::attachment::AttachmentKey;
use weft_proto::ledger::{Op, Outcome, Refusal};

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

    fn refresh(&mut self, who: usize) {
        let own: Vec<_> =
            self.log.ledger.blocks_of(node(who as u8 + 1)).map(|b| b.prefix).collect();
        let lost = self.tables[who].set_blocks(self.log.ledger.ranges(), &own);
        assert_eq!(lost, []);
    }

    /// More addresses for a node; false if there are none anywhere.
    fn refill(&mut self, who: usize) -> bool {
        let me = node(who as u8 + 1);
        match self.log.run(Op::Acquire { node: me, ipv6: self.family.is_ipv6(), count: 1 }) {
            Outcome::Granted(_) => {
                self.refresh(who);
                return true;
            }
            Outcome::Refused(Refusal::Exhausted { .. }) => {}
            other => panic!("{other:?}"),
        }
        for other in (0..NODES).filter(|other| *other != who) {
            let Some(prefix) = self.tables[other].donation(self.family, None) else { continue };
            self.tables[other].withhold(prefix).unwrap();
            let give = Op::Transfer { from: node(other as u8 + 1), to: me, prefix };
            assert_eq!(granted(&self.log.run(give)), [prefix.to_string()]);
            self.refresh(other);
            self.tables[other].unwithhold(prefix);
            self.refresh(who);
            return true;
        }
        false
    }

    fn allocate(&mut self, who: usize) -> Option<IpAddr> {
        self.serial += 1;
        let key = AttachmentKey { container_id: self.serial.to_string(), ifname: "eth0".into() };
        let now = u64::from(self.serial);
        loop {
            match self.tables[who].allocate(&key, self.family, None, now) {
                Ok(address) => {
                    assert_eq!(self.pods.insert(address, (who, key)), None, "{address} twice");
                    return Some(address);
                }
                Err(AllocError::Full) => {
                    if !self.refill(who) {
                        return None;
                    }
                }
                Err(other) => panic!("{other}"),
            }
        }
    }

    /// Ends the pod of an address; its node.
    fn end(&mut self, address: IpAddr) -> usize {
        let (who, key) = self.pods.remove(&address).unwrap();
        self.serial += 1;
        assert_eq!(self.tables[who].release(&key, u64::from(self.serial)), [address]);
        who
    }

    /// Gives back what a node can do without, once everything has cooled down.
    fn tidy(&mut self, who: usize) {
        self.serial += 1_000;
        while let Some(prefix) = self.tables[who].surplus(self.family, u64::from(self.serial)) {
            self.tables[who].withhold(prefix).unwrap();
            let release = Op::Release { node: node(who as u8 + 1), prefixes: vec![prefix] };
            assert_eq!(self.log.run(release), Outcome::Done);
            self.refresh(who);
            self.tables[who].unwithhold(prefix);
        }
    }

    /// Blocks smaller than a standard one.
    fn fragments(&self) -> usize {
        let whole = block_len(&self.log.ledger.ranges()[0]);
        self.log.ledger.blocks().filter(|block| block.prefix.prefix_len() > whole).count()
    }

    fn check(&self) {
        let range = self.log.ledger.ranges()[0];
        let owned: u64 = self.tables.iter().map(|table| table.owned(self.family)).sum();
        let parts: u64 = self.tables.iter().map(|t| t.free(self.family) + t.len() as u64).sum();
        assert_eq!(owned, parts);
        for address in addresses(&range) {
            let owner = self.log.ledger.owner_of(address).map(|block| block.owner);
            if let Some((who, _)) = self.pods.get(&address) {
                assert_eq!(owner, Some(node(*who as u8 + 1)));
            }
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(200))]

    #[test]
    fn every_usable_address_comes_out_once(
        range in prop::sample::select(vec![
            "10.32.1.0/28", "10.32.1.16/29", "10.32.1.4/30", "10.32.1.0/26", "fd00::/125",
        ]),
        steps in vec((0..NODES, 0..5u8, any::<prop::sample::Index>()), 0..60),
        last in 0..NODES,
    ) {
        let mut cluster = Cluster::new(range);
        for (who, kind, index) in steps {
            if kind == 0 && !cluster.pods.is_empty() {
                cluster.end(*index.get(&cluster.pods.keys().copied().collect::<Vec<_>>()));
            } else if kind == 1 {
                cluster.tidy(who);
            } else {
                cluster.allocate(who);
            }
            cluster.check();
        }
        // Whatever happened before, one node can have all the rest.
        while cluster.allocate(last).is_some() {
            cluster.check();
        }
        let all = addresses(&net(range));
        let usable = all.into_iter().filter(|a| !is_reserved(&[net(range)], *a));
        prop_assert_eq!(cluster.pods.keys().copied().collect::<Vec<_>>(), usable.collect::<Vec<_>>());
        for who in 0..NODES {
            prop_assert_eq!(cluster.allocate(who), None);
        }
    }
}

/// In a full range addresses change hands one by one, and blocks fall apart. They must not stay so
/// when most pods are gone.
#[test]
fn a_year_of_churn_leaves_few_fragments() {
    let range = net("10.32.1.0/25");
    let mut cluster = Cluster::new("10.32.1.0/25");
    for month in 0..12 {
        let mut who = 0;
        while cluster.allocate(who).is_some() {
            who = (who + 1) % NODES;
        }
        for address in addresses(&range).into_iter().step_by(2) {
            if cluster.pods.contains_key(&address) {
                let next = (cluster.end(address) + 1) % NODES;
                assert_eq!(cluster.allocate(next), Some(address));
            }
        }
        assert!(cluster.fragments() > 100, "hardly a block is whole");

        let ending = cluster.pods.keys().copied().enumerate();
        let ending: Vec<_> = ending.filter(|(place, _)| place % 40 != month).collect();
        for (_, address) in ending {
            cluster.end(address);
        }
        (0..NODES).for_each(|who| cluster.tidy(who));
        cluster.check();
        // Each pod may be in one. Of idle ones a node keeps as many addresses as a block has,
        // four; the two that are reserved do not count.
        let (fragments, pods) = (cluster.fragments(), cluster.pods.len());
        assert!(fragments <= pods + NODES * 6, "month {month}: {fragments}, with {pods} pods");
    }
}
