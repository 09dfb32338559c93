//! Removes the rules that a previous CNI plugin left in iptables-nft and nftables. Rules in
//! iptables-legacy can only be changed with its own binary.

use std::collections::BTreeSet;

use crate::foreign::forward_chains::{cmp_value, expressions};
use weft_netlink::codec::{Writer, attr, nfgen_header, text};
use weft_netlink::socket::{NetlinkError, NetlinkSocket};
use weft_netlink::uapi::*;
use weft_nftables::batch::{Batch, attrs_for_table, ignore_enoent};

/// Name prefix of the `portmap` plugin's per-pod chains.
const POD_CHAIN_PREFIX: &str = "CNI-DN-";

/// The properties that identify the rules of one CNI plugin's agent.
struct RuleOwner {
    /// Name prefix of its chains.
    chain_prefix: &'static str,
    /// Text in the comments of the rules that it adds to other chains.
    comment: &'static [u8],
    /// An interface that its remaining rules match, which have no such comment.
    bridge: Option<&'static [u8]>,
}

/// How to recognize the firewall rules of Calico, flannel and Weave Net, in any version.
const RULE_OWNERS: [RuleOwner; 3] = [
    RuleOwner { chain_prefix: "cali-", comment: b"cali:", bridge: None },
    RuleOwner { chain_prefix: "FLANNEL-", comment: b"flanneld ", bridge: None },
    RuleOwner { chain_prefix: "WEAVE", comment: b"Weave Net control port", bridge: Some(b"weave") },
];
const IPTABLES_TABLES: [&str; 4] = ["filter", "nat", "mangle", "raw"];
/// nftables tables that belong entirely to flannel or Calico.
const OWNED_TABLES: [(u8, &str); 4] = [
    (NFPROTO_IPV4, "flannel-ipv4"),
    (NFPROTO_IPV6, "flannel-ipv6"),
    (NFPROTO_IPV4, "calico"),
    (NFPROTO_IPV6, "calico"),
];

/// Calls `each` with the attributes of every rule in a table. A missing table counts as empty.
fn for_each_rule(
    socket: &mut NetlinkSocket,
    (family, table): (u8, &str),
    mut each: impl FnMut(&[u8]),
) -> Result<(), NetlinkError> {
    let request = |w: &mut Writer| {
        nfgen_header(w, family, 0);
        w.attr_str(1, table);
    };
    ignore_enoent(socket.dump_nft(NFT_MSG_GETRULE, request, |_, payload| {
        attrs_for_table(payload, table).into_iter().for_each(&mut each);
    }))
}

/// Removes the `portmap` chains of host ports that no longer exist. The chains of other plugins'
/// pods are still referenced, so the kernel rejects their deletion.
pub(super) fn remove_stale_host_ports(socket: &mut NetlinkSocket) -> Result<(), NetlinkError> {
    super::portmap::resume(socket, &BTreeSet::new())?;
    let table = "nat";
    let mut chains = BTreeSet::new();
    for family in [NFPROTO_IPV4, NFPROTO_IPV6] {
        for_each_rule(socket, (family, table), |rule| {
            let chain = attr(rule, 2).map(text).filter(|name| name.starts_with(POD_CHAIN_PREFIX));
            chains.extend(chain.map(|name| (family, name)));
        })?;
    }
    for (family, chain) in chains {
        let mut batch = Batch::new(socket, table);
        batch.add_in_family(NFT_MSG_DELRULE, 0, family, |w| w.attr_str(2, &chain));
        batch.add_in_family(NFT_MSG_DELCHAIN, 0, family, |w| w.attr_str(3, &chain));
        let _ = batch.commit();
    }
    Ok(())
}

/// Removes the rules of the previous plugin's agents. Those rules assume this node's old subnet,
/// and masquerade traffic to any other subnet.
pub(super) fn remove_agent_rules(socket: &mut NetlinkSocket) -> Result<(), NetlinkError> {
    for owner in &RULE_OWNERS {
        for table in IPTABLES_TABLES {
            owner.remove_from(socket, NFPROTO_IPV4, table)?;
            owner.remove_from(socket, NFPROTO_IPV6, table)?;
        }
    }
    for (family, table) in OWNED_TABLES {
        let mut batch = Batch::new(socket, table);
        batch.add_in_family(NFT_MSG_DELTABLE, 0, family, |_| {});
        ignore_enoent(batch.commit())?;
    }
    Ok(())
}

/// Removes kube-router's NetworkPolicy chains. Those of its service proxy stay.
pub(super) fn remove_kube_router_chains(socket: &mut NetlinkSocket) -> Result<(), NetlinkError> {
    // A chain is listed before the chains that it jumps to.
    const PREFIXES: [&str; 5] = [
        "KUBE-ROUTER-INPUT",
        "KUBE-ROUTER-FORWARD",
        "KUBE-ROUTER-OUTPUT",
        "KUBE-POD-FW-",
        "KUBE-NWPLCY-",
    ];
    for chain_prefix in PREFIXES {
        let controller = RuleOwner { chain_prefix, comment: b"kube-router netpol", bridge: None };
        controller.remove_from(socket, NFPROTO_IPV4, "filter")?;
        controller.remove_from(socket, NFPROTO_IPV6, "filter")?;
    }
    Ok(())
}

impl RuleOwner {
    fn remove_from(
        &self,
        socket: &mut NetlinkSocket,
        family: u8,
        table: &str,
    ) -> Result<(), NetlinkError> {
        let all = |w: &mut Writer| nfgen_header(w, family, 0);
        let own = |name: &String| name.starts_with(self.chain_prefix);
        let mut chains = BTreeSet::new();
        ignore_enoent(socket.dump_nft(NFT_MSG_GETCHAIN, all, |_, payload| {
            let name = attrs_for_table(payload, table).and_then(|body| attr(body, 3)).map(text);
            chains.extend(name.filter(own));
        }))?;
        let mut rules = BTreeSet::new();
        for_each_rule(socket, (family, table), |rule| {
            if self.owns_rule(rule) {
                let chain = attr(rule, 2).map(text).filter(|name| !own(name));
                rules.extend(chain.zip(attr(rule, 3).map(<[u8]>::to_vec)));
            }
        })?;
        if chains.is_empty() && rules.is_empty() {
            return Ok(());
        }
        let mut batch = Batch::new(socket, table);
        for (chain, handle) in &rules {
            batch.add_in_family(NFT_MSG_DELRULE, 0, family, |w| {
                w.attr_str(2, chain);
                w.attr(3, handle);
            });
        }
        // The chains jump to each other, so flush all of them before deleting any.
        for chain in &chains {
            batch.add_in_family(NFT_MSG_DELRULE, 0, family, |w| w.attr_str(2, chain));
        }
        for chain in &chains {
            batch.add_in_family(NFT_MSG_DELCHAIN, 0, family, |w| w.attr_str(3, chain));
        }
        ignore_enoent(batch.commit())
    }

    /// Returns whether the rule has this owner's comment, jumps to one of its chains, or matches
    /// its bridge.
    fn owns_rule(&self, rule: &[u8]) -> bool {
        let has = |data: &[u8], word: &[u8]| data.windows(word.len()).any(|part| part == word);
        has(rule, self.comment)
            || expressions(attr(rule, 4).unwrap_or_default()).any(|(name, data)| {
                match name.as_str() {
                    "immediate" => has(data, self.chain_prefix.as_bytes()),
                    "cmp" => self.bridge.is_some_and(|bridge| {
                        let rest = cmp_value(data).strip_prefix(bridge).unwrap_or_default();
                        // Without a terminating NUL, the rule would match every interface with this
                        // prefix.
                        !rest.is_empty() && rest.iter().all(|byte| *byte == 0)
                    }),
                    _ => false,
                }
            })
    }
}
