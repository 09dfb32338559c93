//! Rules that another network leaves in iptables-nft and nftables. Those of iptables-legacy only its
//! own program can change.

use std::collections::BTreeSet;

use crate::foreign::forward_chains::{compared, expressions};
use weft_netlink::codec::{Writer, attr, text};
use weft_netlink::nft::batch::{
    Batch, DELCHAIN, DELRULE, DELTABLE, GETCHAIN, GETRULE, gone_is_empty, header, of_table,
};
use weft_netlink::socket::{Refused, Requests};
use weft_proto::Family;

const IPV4: u8 = Family::V4.number();
const IPV6: u8 = Family::V6.number();

/// How the names of the `portmap` plugin's chains for single pods begin.
const OF_A_POD: &str = "CNI-DN-";

/// What tells the rules of a network's agent from others.
struct Agent {
    /// How the names of its chains begin.
    chains: &'static str,
    /// What it writes beside rules in chains that are not its own.
    remark: &'static [u8],
    /// Device that other rules of it are for, without a remark.
    bridge: Option<&'static [u8]>,
}

/// Whatever their age.
const AGENTS: [Agent; 3] = [
    Agent { chains: "cali-", remark: b"cali:", bridge: None },
    Agent { chains: "FLANNEL-", remark: b"flanneld ", bridge: None },
    Agent { chains: "WEAVE", remark: b"Weave Net control port", bridge: Some(b"weave") },
];
const IPTABLES: [&str; 4] = ["filter", "nat", "mangle", "raw"];
/// Tables that an agent has for itself.
const TABLES: [(u8, &str); 4] =
    [(IPV4, "flannel-ipv4"), (IPV6, "flannel-ipv6"), (IPV4, "calico"), (IPV6, "calico")];

/// Hands over the attributes of each rule of a table, which need not be there.
fn each_rule(
    socket: &mut Requests,
    (family, table): (u8, &str),
    mut each: impl FnMut(&[u8]),
) -> Result<(), Refused> {
    let ask = |w: &mut Writer| {
        header(w, family, 0);
        w.attr_str(1, table);
    };
    gone_is_empty(socket.dump(GETRULE, ask, |_, payload| {
        of_table(payload, table).into_iter().for_each(&mut each);
    }))
}

/// Removes the chains of host ports that have ended. Those of other plugins' pods are still in use, and
/// the kernel keeps them.
pub(super) fn remove_ended_host_ports(socket: &mut Requests) -> Result<(), Refused> {
    super::portmap::resume(socket, &BTreeSet::new())?;
    let table = "nat";
    let mut chains = BTreeSet::new();
    for family in [IPV4, IPV6] {
        each_rule(socket, (family, table), |rule| {
            let chain = attr(rule, 2).map(text).filter(|name| name.starts_with(OF_A_POD));
            chains.extend(chain.map(|name| (family, name)));
        })?;
    }
    for (family, chain) in chains {
        let mut batch = Batch::new(socket, table);
        batch.add_to(DELRULE, 0, family, |w| w.attr_str(2, &chain));
        batch.add_to(DELCHAIN, 0, family, |w| w.attr_str(3, &chain));
        let _ = batch.commit();
    }
    Ok(())
}

/// Removes the rules of agents that have gone. They know which part of the pod network this node had, and
/// hide the senders of whatever goes to another.
pub(super) fn remove_agents_rules(socket: &mut Requests) -> Result<(), Refused> {
    for agent in &AGENTS {
        for table in IPTABLES {
            agent.remove_from(socket, IPV4, table)?;
            agent.remove_from(socket, IPV6, table)?;
        }
    }
    for (family, table) in TABLES {
        let mut batch = Batch::new(socket, table);
        batch.add_to(DELTABLE, 0, family, |_| {});
        gone_is_empty(batch.commit())?;
    }
    Ok(())
}

/// Removes kube-router's NetworkPolicy chains. Those of its service proxy stay.
pub(super) fn remove_kube_router_chains(socket: &mut Requests) -> Result<(), Refused> {
    // A chain is listed before the chains that it jumps to.
    const PREFIXES: [&str; 5] = [
        "KUBE-ROUTER-INPUT",
        "KUBE-ROUTER-FORWARD",
        "KUBE-ROUTER-OUTPUT",
        "KUBE-POD-FW-",
        "KUBE-NWPLCY-",
    ];
    for chains in PREFIXES {
        let controller = Agent { chains, remark: b"kube-router netpol", bridge: None };
        controller.remove_from(socket, IPV4, "filter")?;
        controller.remove_from(socket, IPV6, "filter")?;
    }
    Ok(())
}

impl Agent {
    fn remove_from(&self, socket: &mut Requests, family: u8, table: &str) -> Result<(), Refused> {
        let all = |w: &mut Writer| header(w, family, 0);
        let own = |name: &String| name.starts_with(self.chains);
        let mut chains = BTreeSet::new();
        gone_is_empty(socket.dump(GETCHAIN, all, |_, payload| {
            let name = of_table(payload, table).and_then(|body| attr(body, 3)).map(text);
            chains.extend(name.filter(own));
        }))?;
        let mut rules = BTreeSet::new();
        each_rule(socket, (family, table), |rule| {
            if self.has_made(rule) {
                let chain = attr(rule, 2).map(text).filter(|name| !own(name));
                rules.extend(chain.zip(attr(rule, 3).map(<[u8]>::to_vec)));
            }
        })?;
        if chains.is_empty() && rules.is_empty() {
            return Ok(());
        }
        let mut batch = Batch::new(socket, table);
        for (chain, handle) in &rules {
            batch.add_to(DELRULE, 0, family, |w| {
                w.attr_str(2, chain);
                w.attr(3, handle);
            });
        }
        // They lead to each other, so none can go before all are empty.
        for chain in &chains {
            batch.add_to(DELRULE, 0, family, |w| w.attr_str(2, chain));
        }
        for chain in &chains {
            batch.add_to(DELCHAIN, 0, family, |w| w.attr_str(3, chain));
        }
        gone_is_empty(batch.commit())
    }

    /// The rule has its remark, leads to one of its chains, or is for its bridge.
    fn has_made(&self, rule: &[u8]) -> bool {
        let has = |data: &[u8], word: &[u8]| data.windows(word.len()).any(|part| part == word);
        has(rule, self.remark)
            || expressions(attr(rule, 4).unwrap_or_default()).any(|(name, data)| {
                match name.as_str() {
                    "immediate" => has(data, self.chains.as_bytes()),
                    "cmp" => self.bridge.is_some_and(|bridge| {
                        let rest = compared(data).strip_prefix(bridge).unwrap_or_default();
                        // Without an end it would be all devices whose names begin so.
                        !rest.is_empty() && rest.iter().all(|byte| *byte == 0)
                    }),
                    _ => false,
                }
            })
    }
}
