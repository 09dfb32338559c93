//! Judges a connection as the policies are written, apart from what is compiled of them.

use std::net::IpAddr;

use super::nearest::{self, Fit};
use super::question::{End, PortName, Question};
use super::{ExplainError, Explanation, Reason, Side};
use crate::objects::network::{Namespaces, Peer, Port};
use crate::objects::{ClusterPolicy, NamedPort, Pod, PolicyRef, Tier};
use crate::state::{Action, Direction, Protocol, Slot};
use crate::world::compile::{self, Selected};
use crate::world::{Missing, World};
use weft_proto::settings::UnknownPods;

/// A connection, and what is known of its ends.
pub(super) struct Connection<'a> {
    world: &'a World,
    /// Why NetworkPolicy has no say in it, if so.
    exempt: Option<Reason>,
    from: IpAddr,
    /// All addresses of the source, if it is a node: pods of others see the one in the overlay,
    /// and a block that holds any means it.
    node: Vec<IpAddr>,
    to: IpAddr,
    protocol: Protocol,
    port: u16,
}

impl World {
    /// Which policies and rules decide about a connection, in the words of the API. Each
    /// end is judged by all that is known here, also where another node enforces it.
    pub fn explain(&self, question: &Question) -> Result<Explanation, ExplainError> {
        let Question { from, to, protocol, port, one_node } = question;
        let (protocol, port) = self.port(to, *protocol, port)?;
        let mut notes: Vec<String> =
            [from, to].into_iter().filter_map(|end| self.note(end)).collect();
        let (froms, tos) = (self.addresses(from)?, self.addresses(to)?);
        let pair = froms.iter().find_map(|from| {
            let to = tos.iter().find(|to| to.is_ipv4() == from.is_ipv4())?;
            Some((*from, *to))
        });
        let Some((from, to)) = pair else {
            let list =
                |all: &[IpAddr]| all.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ");
            return Err(ExplainError::Families(list(&froms), list(&tos)));
        };
        let node = self.known.of_node(from);
        let exempt = match (from == to, one_node) {
            (true, _) => Some(Reason::Itself),
            (false, true) => Some(Reason::OwnNode),
            (false, false) => None,
        };
        let connection = Connection { world: self, exempt, from, node, to, protocol, port };
        let egress = connection.side(Direction::Egress);
        let ingress = connection.side(Direction::Ingress);
        let allowed = egress.allowed && ingress.allowed;
        if from == to && !allowed {
            notes.push("through a service; a pod always reaches its own address itself".to_owned());
        }
        let protocol = protocol.name().to_owned();
        Ok(Explanation { allowed, unknown: false, egress, ingress, protocol, port, notes })
    }

    /// The port by number, and its protocol.
    fn port(
        &self,
        to: &End,
        protocol: Option<Protocol>,
        port: &PortName,
    ) -> Result<(Protocol, u16), ExplainError> {
        let name = match port {
            PortName::Number(port) => return Ok((protocol.unwrap_or(Protocol::Tcp), *port)),
            PortName::Name(name) => name,
        };
        let pod = match to {
            End::Pod(key) => self.known.pod(key).ok_or_else(|| ExplainError::NoPod(key.clone()))?,
            End::Address(address) => self.owner(*address).ok_or_else(|| {
                ExplainError::NoPort(address.to_string(), name.to_string(), Vec::new())
            })?,
        };
        let is_meant = |own: &&NamedPort| {
            own.name == *name && protocol.is_none_or(|protocol| protocol == own.protocol)
        };
        let found = pod.ports.iter().find(is_meant).map(|own| (own.protocol, own.port));
        found.ok_or_else(|| {
            let named =
                |own: &NamedPort| format!("{} ({} {})", own.name, own.protocol.name(), own.port);
            let all = pod.ports.iter().map(named).collect();
            ExplainError::NoPort(pod.key.to_string(), name.to_string(), all)
        })
    }

    fn note(&self, end: &End) -> Option<String> {
        let End::Pod(key) = end else { return None };
        self.known.pod(key).filter(|pod| pod.host_network).map(|_| {
            format!(
                "{key} uses its node's network: to policies it is the node, which selectors of pods \
                 never match; an ipBlock with the nodes' addresses does"
            )
        })
    }

    fn addresses(&self, end: &End) -> Result<Vec<IpAddr>, ExplainError> {
        let key = match end {
            End::Address(address) => return Ok(vec![*address]),
            End::Pod(key) => key,
        };
        let pod = self.known.pod(key);
        let mut all = pod.map_or_else(Vec::new, |pod| {
            // In its node's own network it has the node's.
            if pod.host_network { pod.addresses.to_vec() } else { self.known.addresses_of(pod) }
        });
        if all.is_empty() {
            // Leased here, but not known well enough to own its addresses.
            let leases = self.known.locals.values();
            let own = leases.filter(|lease| lease.pod.as_ref() == Some(key));
            all.extend(own.flat_map(|lease| lease.addresses.iter().copied()));
        }
        match (all.is_empty(), pod) {
            (false, _) => Ok(all),
            (true, Some(_)) => Err(ExplainError::NoAddress(key.clone())),
            (true, None) => Err(ExplainError::NoPod(key.clone())),
        }
    }

    fn owner(&self, address: IpAddr) -> Option<&Pod> {
        self.known.pod(self.known.holders.get(&address)?.owner.as_ref()?)
    }
}

impl Connection<'_> {
    fn side(&self, direction: Direction) -> Side {
        let address = match direction {
            Direction::Egress => self.from,
            Direction::Ingress => self.to,
        };
        let known = &self.world.known;
        let lease = known.lease_at(address).filter(|lease| lease.pod.is_some());
        let subject = match lease {
            Some(lease) => Some(known.local(lease)),
            None => self.world.owner(address).map(|pod| {
                let space = known.labels_of_space(&pod.key.namespace);
                space.map(|space| (pod, space)).ok_or(Missing::Namespace)
            }),
        };
        let mut side = Side {
            allowed: true,
            reason: Reason::NotSelected,
            isolated_by: Vec::new(),
            passed: Vec::new(),
            pod: self.world.pod_at(address),
            address,
            here: lease.is_some(),
        };
        match subject {
            // The node's end; and what a node sends to its own pods, which nothing judges.
            _ if self.exempt == Some(Reason::OwnNode)
                && (direction == Direction::Ingress || subject.is_none()) =>
            {
                side.reason = Reason::OwnNode;
            }
            None => side.reason = Reason::NoPod,
            Some(Ok((pod, _))) if pod.host_network => side.reason = Reason::NoPod,
            Some(Ok((pod, space))) => {
                let selected = known.selected(pod, space, direction);
                self.judge(pod, &selected, direction, &mut side);
            }
            Some(Err(missing)) => {
                let slot = match (self.exempt.is_some(), direction) {
                    (false, _) => direction.into(),
                    (true, Direction::Ingress) => Slot::ClusterIngress,
                    (true, Direction::Egress) => Slot::ClusterEgress,
                };
                let namespace = side.pod.as_ref().map(|pod| &pod.namespace);
                let could = namespace.is_some_and(|name| known.could_apply(name, slot));
                if could {
                    side.allowed = self.world.settings.unknown == UnknownPods::Allow;
                    side.reason = Reason::Unknown { missing };
                }
            }
        }
        side
    }

    fn judge(&self, pod: &Pod, selected: &Selected<'_>, direction: Direction, side: &mut Side) {
        if self.exempt.is_none() {
            side.isolated_by = selected.network.iter().map(|policy| policy.id.clone()).collect();
        }
        if self.tier(Tier::Admin, pod, selected, direction, side) {
            return;
        }
        match &self.exempt {
            Some(why) if !selected.network.is_empty() => {
                side.reason = why.clone();
                return;
            }
            _ => {}
        }
        let mut nearest: Option<(Fit, _, _, _)> = None;
        for policy in &selected.network {
            for rule in compile::network_rules(policy, direction).unwrap_or_default() {
                let (peers, ports) = (rule.peers.as_deref(), rule.ports.as_deref());
                let fit = self.fit(peers, ports, pod, &policy.id.namespace, direction);
                let field = field(direction, rule.index);
                if fit == Fit::WHOLE {
                    side.reason = Reason::Rule { policy: policy.id.clone(), field, name: None };
                    return;
                }
                if nearest.as_ref().is_none_or(|(best, ..)| fit > *best) {
                    nearest = Some((fit, policy, rule, field));
                }
            }
        }
        if !selected.network.is_empty() {
            side.allowed = false;
            let nearest =
                nearest.map(|(fit, policy, rule, field)| nearest::of(&policy.id, field, rule, fit));
            side.reason = Reason::NoRule { policies: side.isolated_by.clone(), nearest };
            return;
        }
        let decided = self.tier(Tier::Baseline, pod, selected, direction, side);
        let speak =
            |policy: &&&ClusterPolicy| !compile::cluster_rules(policy, direction).is_empty();
        let policies: Vec<PolicyRef> =
            selected.cluster.iter().filter(speak).map(|policy| policy.id.clone()).collect();
        if !decided && !policies.is_empty() {
            side.reason = Reason::NotMentioned { policies };
        }
    }

    /// True if a rule of the tier decides.
    fn tier(
        &self,
        tier: Tier,
        pod: &Pod,
        selected: &Selected<'_>,
        direction: Direction,
        side: &mut Side,
    ) -> bool {
        for policy in selected.cluster.iter().filter(|policy| policy.tier == tier) {
            for rule in compile::cluster_rules(policy, direction) {
                let own = &policy.id.namespace;
                if !self.matches(rule.peers.as_deref(), rule.ports.as_deref(), pod, own, direction)
                {
                    continue;
                }
                let reason = Reason::Rule {
                    policy: policy.id.clone(),
                    field: field(direction, rule.index),
                    name: rule.name.as_deref().map(str::to_owned),
                };
                if rule.action == Action::Pass {
                    side.passed.push(reason);
                    return false;
                }
                side.allowed = rule.action == Action::Accept;
                side.reason = reason;
                return true;
            }
        }
        false
    }

    fn matches(
        &self,
        peers: Option<&[Peer]>,
        ports: Option<&[Port]>,
        pod: &Pod,
        own: &str,
        direction: Direction,
    ) -> bool {
        self.fit(peers, ports, pod, own, direction) == Fit::WHOLE
    }

    /// How much of a rule is about this connection.
    fn fit(
        &self,
        peers: Option<&[Peer]>,
        ports: Option<&[Port]>,
        pod: &Pod,
        own: &str,
        direction: Direction,
    ) -> Fit {
        let peer = match direction {
            Direction::Egress => self.to,
            Direction::Ingress => self.from,
        };
        let named_on = match direction {
            Direction::Egress => self.world.owner(self.to),
            Direction::Ingress => Some(pod),
        };
        let at_ports = |named_on: Option<&Pod>| {
            ports.is_none_or(|ports| ports.iter().any(|port| self.is_port(port, named_on)))
        };
        let Some(peers) = peers else { return Fit { peer: true, port: at_ports(named_on) } };
        let mut fits = peers.iter().map(|one| {
            // A node has no named ports.
            let named_on = named_on.filter(|_| !matches!(one, Peer::Nodes(_)));
            Fit { peer: self.is_peer(one, peer, own, direction), port: at_ports(named_on) }
        });
        let first = fits.next().unwrap_or(Fit { peer: false, port: at_ports(named_on) });
        fits.fold(first, Fit::max)
    }

    fn is_peer(&self, peer: &Peer, address: IpAddr, own: &str, direction: Direction) -> bool {
        let known = &self.world.known;
        match peer {
            Peer::Block(net, except) => {
                let within = |address: &IpAddr| {
                    net.contains(address) && !except.iter().any(|net| net.contains(address))
                };
                within(&address) || direction == Direction::Ingress && self.node.iter().any(within)
            }
            Peer::Nodes(selector) => {
                let beside = known.overlay.get(&address).into_iter().flatten();
                let all: Vec<IpAddr> = beside.copied().chain([address]).collect();
                known.nodes.values().any(|node| {
                    selector.matches(&node.labels)
                        && all.iter().any(|ip| node.addresses.contains(ip))
                })
            }
            Peer::Pods(namespaces, pods) => self.world.owner(address).is_some_and(|pod| {
                let space = match namespaces {
                    Namespaces::Own => *pod.key.namespace == *own,
                    Namespaces::Matching(selector) => known
                        .labels_of_space(&pod.key.namespace)
                        .is_some_and(|labels| selector.matches(labels)),
                };
                space && pods.matches(&pod.labels)
            }),
        }
    }

    fn is_port(&self, port: &Port, named_on: Option<&Pod>) -> bool {
        match port {
            Port::Range(protocol, low, high) => {
                *protocol == self.protocol && (*low..=*high).contains(&self.port)
            }
            Port::Named(protocol, name) => named_on.is_some_and(|pod| {
                protocol.is_none_or(|protocol| protocol == self.protocol)
                    && pod.ports.iter().any(|own| {
                        own.name == *name && own.protocol == self.protocol && own.port == self.port
                    })
            }),
        }
    }
}

fn field(direction: Direction, index: usize) -> String {
    match direction {
        Direction::Ingress => format!("spec.ingress[{index}]"),
        Direction::Egress => format!("spec.egress[{index}]"),
    }
}
