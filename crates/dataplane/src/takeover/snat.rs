//! Finds out which pod traffic a node masquerades, by evaluating its NAT postrouting chains.
//!
//! The rules are evaluated for an unmarked packet from one pod to all destinations at once.

mod legacy;
mod nftables;

use std::net::IpAddr;

use ipnet::IpNet;
use weft_netlink::codec::{ip, u16_at, u32_at};
use weft_proto::Family;

use crate::error::{DataplaneError, netlink_error};
use crate::netlink::run_off_runtime;

/// Maximum depth of jumps between NAT chains that is followed. The kernel allows no deeper nesting
/// of nftables chains.
const MAX_JUMP_DEPTH: usize = 16;

/// What the host's NAT rules do with the egress traffic of one pod.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct EgressNat {
    /// Destinations for which a rule masquerades the pod.
    masqueraded: Vec<IpNet>,
    /// A rule accepts or SNATs traffic to some destinations before any rule masquerades it.
    pub has_explicit_exemptions: bool,
    /// A rule exempts traffic by something other than addresses, such as a port or an IP set.
    pub has_other_exemptions: bool,
}

impl EgressNat {
    /// Evaluates the rules of nftables, iptables-nft and iptables-legacy for traffic from `pod`.
    pub fn read(pod: IpAddr) -> Result<Self, DataplaneError> {
        run_off_runtime(|| {
            let mut found = Self::default();
            legacy::evaluate(pod, &mut found);
            nftables::evaluate(&mut super::open_netfilter()?, pod, &mut found)
                .map_err(|e| netlink_error("read NAT rules", &e))?;
            Ok(found)
        })?
    }

    /// Returns the destinations of `family` that no rule masquerades, as few CIDRs as possible.
    pub fn exempt(&self, family: Family) -> Vec<IpNet> {
        let remove = |rest: Vec<IpNet>, cidr: &IpNet| partition(rest, cidr).1;
        IpNet::aggregate(&self.masqueraded.iter().fold(all_destinations(family), remove))
    }

    /// Records which of `pod`'s destinations the NAT base chain `start` masquerades. `load` returns
    /// the rules of a chain.
    fn evaluate<C>(&mut self, pod: IpAddr, start: &C, load: &mut impl FnMut(&C) -> Vec<Rule<C>>) {
        self.traverse(pod, start, all_destinations(Family::of(pod)), 0, load);
    }

    /// Evaluates a NAT chain for the `pending` destination CIDRs, and returns those that return to
    /// the calling chain.
    fn traverse<C>(
        &mut self,
        pod: IpAddr,
        chain: &C,
        mut pending: Vec<IpNet>,
        depth: usize,
        load: &mut impl FnMut(&C) -> Vec<Rule<C>>,
    ) -> Vec<IpNet> {
        if pending.is_empty() || depth > MAX_JUMP_DEPTH {
            return pending;
        }
        let mut returned = Vec::new();
        for Rule { matches, action } in load(chain) {
            if matches.source.iter().any(|(cidr, negated)| cidr.contains(&pod) == *negated) {
                continue;
            }
            if matches.unknown {
                self.has_other_exemptions |= matches!(action, Action::Stop);
                continue;
            }
            let mut hit = std::mem::take(&mut pending);
            for (cidr, negated) in &matches.destination {
                let (inside, outside) = partition(hit, cidr);
                let (matched, missed) =
                    if *negated { (outside, inside) } else { (inside, outside) };
                hit = matched;
                pending.extend(missed);
            }
            match action {
                Action::Masquerade => self.masqueraded.extend(hit),
                Action::Stop => self.has_explicit_exemptions |= !hit.is_empty(),
                Action::Return => returned.extend(hit),
                Action::Jump(to) => pending.extend(self.traverse(pod, &to, hit, depth + 1, load)),
                Action::Goto(to) => returned.extend(self.traverse(pod, &to, hit, depth + 1, load)),
            }
        }
        returned.extend(pending);
        returned
    }
}

/// A NAT rule that can match an unmarked packet. `C` identifies a chain.
#[derive(Debug, Clone)]
struct Rule<C> {
    matches: Matches,
    action: Action<C>,
}

/// The match conditions of a rule. The flag paired with a CIDR negates it.
#[derive(Debug, Clone, Default)]
struct Matches {
    source: Vec<(IpNet, bool)>,
    destination: Vec<(IpNet, bool)>,
    /// The rule has a condition that is not evaluated, so it counts as not matching.
    unknown: bool,
}

#[derive(Debug, Clone)]
enum Action<C> {
    Masquerade,
    /// Accept, or SNAT to a fixed address. Such a rule is the host's own, and weft must not preempt it.
    Stop,
    Return,
    Jump(C),
    Goto(C),
}

impl Matches {
    /// Adds an xtables match. Returns `None` if it never matches an unmarked packet.
    fn add_xt_match(&mut self, name: &str, info: &[u8]) -> Option<()> {
        /// `struct xt_addrtype_info_v1` for `! --dst-type LOCAL`: source, destination, flags.
        const NOT_LOCAL: (u16, u16, u32) = (0, 1 << 2, 2);
        match name {
            "comment" => {}
            // `struct xt_mark_mtinfo1`: mark, mask, invert.
            "mark" => return ((u32_at(info, 0)? == 0) == (*info.get(8)? == 0)).then_some(()),
            "addrtype" if (u16_at(info, 0)?, u16_at(info, 2)?, u32_at(info, 4)?) == NOT_LOCAL => {}
            _ => self.unknown = true,
        }
        Some(())
    }
}

impl<C> Action<C> {
    /// Returns the action of an xtables target, or `None` if the packet continues.
    fn of_xt_target(name: &str) -> Option<Self> {
        match name {
            "MASQUERADE" => Some(Self::Masquerade),
            "SNAT" => Some(Self::Stop),
            _ => None,
        }
    }
}

fn all_destinations(family: Family) -> Vec<IpNet> {
    IpNet::new(family.unspecified(), 0).into_iter().collect()
}

/// Splits a set of CIDRs into the parts inside and outside of `cidr`.
fn partition(mut set: Vec<IpNet>, cidr: &IpNet) -> (Vec<IpNet>, Vec<IpNet>) {
    let (mut inside, mut outside) = (Vec::new(), Vec::new());
    while let Some(net) = set.pop() {
        if cidr.contains(&net) {
            inside.push(net);
        } else if net.contains(cidr) {
            set.extend(net.subnets(net.prefix_len() + 1).into_iter().flatten());
        } else {
            outside.push(net);
        }
    }
    (inside, outside)
}

/// Builds a CIDR from the leading bytes of an address and their mask.
fn cidr(family: Family, address: &[u8], mask: &[u8]) -> Option<IpNet> {
    let mut octets = vec![0; family.address_len()];
    octets.get_mut(..address.len())?.copy_from_slice(address);
    let bits: u32 = mask.iter().map(|byte| byte.count_ones()).sum();
    let net = IpNet::new(ip(&octets)?, u8::try_from(bits).ok()?).ok()?;
    Some(net.trunc())
}
