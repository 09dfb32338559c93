//! Does somebody keep undoing our work? A pure function of repairs and their times.

use std::cmp::Reverse;
use std::collections::{BTreeMap, VecDeque};
use std::time::{Duration, Instant};

use weft_proto::api::{Condition, Reason};

use super::desired::condition;
use super::model::{DEL_DEFAULT, Link, Op};

/// Repairs older than this are forgotten.
const WINDOW: Duration = Duration::from_secs(60);
/// So many repairs of one thing within the window are no accident.
const ENOUGH: usize = 5;
/// Things named in the condition.
const NAMED: usize = 3;
/// Things watched at a time; whoever undoes more of them is seen by these.
const MOST: usize = 1024;

/// Of whoever it is.
const FIND: &str = "find and stop it: `nft monitor` names the process that changes rules, `ip -ts monitor \
     all` shows what else goes when. Network managers must leave the devices weft, weft-vx and weft*, \
     and routes of protocol 117, alone";
/// Of who makes pods' devices the way out. dhcpcd reads this line only above what is for one device.
const DHCP: &str = "a client of DHCP takes pods' interfaces for network cards: keep it from devices called \
     weft*. If it is dhcpcd: `sed -i '1i denyinterfaces weft*' /etc/dhcpcd.conf && systemctl restart \
     dhcpcd`";

/// What was put right, and the index of the pod's interface, if it was one: the next
/// interface of that name is another thing.
pub(crate) type Repair = (String, u32);

/// Repairs of the last minute, by what was repaired.
#[derive(Debug, Default)]
pub(crate) struct RepairConflicts {
    repairs: BTreeMap<Repair, Past>,
}

#[derive(Debug, Default)]
struct Past {
    times: VecDeque<Instant>,
    /// Place in its plan: what comes first is what the rest needs.
    rank: usize,
}

/// A change as a repair, if it is one. Around pods that come and go the kernel is found half
/// done all the time: what is of a pod counts by its interface, and what is of none only while
/// no pod did.
pub(crate) fn repair(op: &Op, links: &BTreeMap<String, Link>, churn: bool) -> Option<Repair> {
    match op.host_end().map(|name| links.get(name).map_or(0, |link| link.index)) {
        None => Some((op.to_string(), 0)),
        Some(0) if churn => None,
        Some(index) => Some((op.to_string(), index)),
    }
}

impl RepairConflicts {
    /// These were put right, in this order, that were right before.
    pub(crate) fn note(&mut self, now: Instant, repairs: impl IntoIterator<Item = Repair>) {
        self.forget(now);
        for (rank, what) in repairs.into_iter().enumerate() {
            if self.repairs.len() >= MOST && !self.repairs.contains_key(&what) {
                continue;
            }
            let past = self.repairs.entry(what).or_default();
            // Once, however many requests it took.
            if past.times.back() != Some(&now) {
                past.times.push_back(now);
                past.rank = rank;
            }
        }
    }

    /// What an operator should know by now.
    pub(crate) fn condition(&mut self, now: Instant) -> Option<Condition> {
        self.forget(now);
        let mut fought: Vec<_> =
            self.repairs.iter().filter(|(_, past)| past.times.len() >= ENOUGH).collect();
        if fought.is_empty() {
            return None;
        }
        fought.sort_by_key(|(_, past)| (past.rank, Reverse(past.times.len())));
        let named = fought.iter().take(NAMED);
        let named: Vec<_> =
            named.map(|((what, _), past)| format!("`{what}` {} times", past.times.len())).collect();
        let more = match fought.len().saturating_sub(NAMED) {
            0 => String::new(),
            n => format!(", and {n} more things"),
        };
        let by_dhcp = fought.iter().any(|((what, _), _)| what.starts_with(DEL_DEFAULT));
        Some(condition(
            Reason::KernelFight,
            format!(
                "another program keeps changing what weft keeps in the kernel: in the last \
                 minute weft had to {}{more}",
                named.join(", ")
            ),
            if by_dhcp { DHCP } else { FIND },
        ))
    }

    fn forget(&mut self, now: Instant) {
        self.repairs.retain(|_, past| {
            while past.times.front().is_some_and(|at| now.duration_since(*at) > WINDOW) {
                past.times.pop_front();
            }
            !past.times.is_empty()
        });
    }
}

#[cfg(test)]
mod tests {
    use weft_proto::Family;

    use ipnet::IpNet;
    use weft_proto::names::host_ifname;

    use super::super::model::{DhcpDefault, Kind, LinkSpec, Observed, PodRoute};
    use super::*;

    fn route(n: u32) -> Repair {
        (format!("set route {n}"), 0)
    }

    #[test]
    fn one_thing_again_and_again_is_a_fight() {
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        let mut conflicts = RepairConflicts::default();
        for second in 0..4 {
            conflicts.note(at(second), [route(40), route(40)]);
        }
        assert_eq!(conflicts.condition(at(4)), None);
        // Many different things once, as after a flush, are an accident.
        for n in 0..2000 {
            conflicts.note(at(5), [route(100 + n), ("set host end wefta".to_owned(), n)]);
        }
        assert_eq!(conflicts.condition(at(5)), None);
        assert!(conflicts.repairs.len() <= MOST);
        conflicts.note(at(6), [route(40)]);
        let told = conflicts.condition(at(6)).unwrap();
        assert_eq!(told.reason, Reason::KernelFight);
        assert!(told.message.contains("`set route 40` 5 times"), "{}", told.message);
        // A minute after most of it, it is over.
        assert_eq!(conflicts.condition(at(64)), None);
        assert_eq!(conflicts.condition(at(200)), None);
        assert!(conflicts.repairs.is_empty());
    }

    #[test]
    fn who_fights_with_a_client_of_dhcp_is_told_how_to_stop_it() {
        let hint = |op: &Op| {
            let (mut conflicts, start) = (RepairConflicts::default(), Instant::now());
            for second in 0..5 {
                let repair = repair(op, &BTreeMap::new(), false);
                conflicts.note(start + Duration::from_secs(second), repair);
            }
            conflicts.condition(start + Duration::from_secs(5)).unwrap().hint
        };
        let route = DhcpDefault { dev: "weft-vx".to_owned(), family: Family::V4, metric: 205 };
        assert!(hint(&Op::DelDefault(route)).contains("denyinterfaces weft*"));
        assert!(hint(&Op::DelLink("weft".to_owned())).contains("nft monitor"));
    }

    #[test]
    fn pods_that_come_and_go_are_no_fight() {
        let net: IpNet = "10.32.0.5/32".parse().unwrap();
        let [own, other] = ["a", "b"].map(|id| host_ifname(id, "eth0"));
        let mut observed = Observed::default();
        let spec = LinkSpec { kind: Kind::Bridge, mac: [2; 6], mtu: 1450 };
        observed.apply(&Op::AddLink(own.clone(), spec));
        observed.links.get_mut(&own).unwrap().index = 7;
        let one = |op: &Op, churn| repair(op, &observed.links, churn);
        for op in [Op::DelPodRoute(net, other.clone()), Op::DelNeigh(other, net.addr())] {
            assert_eq!(one(&op, true), None);
            assert_eq!(one(&op, false), Some((op.to_string(), 0)));
        }
        let route = PodRoute { dev: own.clone(), src: None };
        for op in [Op::SetPodRoute(net, route), Op::SetNeigh(own, net.addr(), [2; 6])] {
            let seen = Some((op.to_string(), 7));
            assert_eq!(one(&op, true), seen, "the next one has another index");
        }
        let far = Op::SetNeigh("weft-vx".to_owned(), net.addr(), [2; 6]);
        assert_eq!(one(&far, true), Some((far.to_string(), 0)));
    }
}
