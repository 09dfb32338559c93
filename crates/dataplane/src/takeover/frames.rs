//! Frames for the MACs that pods still know from another network.
//!
//! A pod that was a port of a bridge sends to the bridge's MAC, and to those of the pods beside it. The
//! kernel drops what has another MAC than the device that it comes in by. So for these devices it
//! is told that all is for the node, as early as it can be.
//!
//! Such a pod also goes on asking for MACs. With IPv4 the kernel answers (proxy ARP), with IPv6 a rule.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::atomic::{AtomicBool, Ordering};

use netlink_sys::protocols::NETLINK_NETFILTER;
use weft_proto::attachment::Alias;

use crate::model::Mac;
use weft_netlink::codec::{F_APPEND, F_CREATE, Writer, attr, be32, text};
use weft_netlink::nft::batch::{
    Batch, DELCHAIN, DELTABLE, GETCHAIN, NEWCHAIN, NEWRULE, NEWTABLE, gone_is_empty, header,
    of_table,
};
use weft_netlink::nft::expr::Rule;
use weft_netlink::nft::fib::knows;
use weft_netlink::nft::ndp::Advertisement;
use weft_netlink::socket::{Refused, Requests};

/// Of the family `netdev`, whose chains belong to devices.
const TABLE: &str = "weft-adopted";
const NETDEV: u8 = 5;
/// Before everything else that looks at what comes in.
const FIRST: i32 = -500;

/// Devices by name, each with its answer to neighbour solicitations if pods behind it have IPv6.
pub(crate) type Devices<'a> = BTreeMap<&'a str, Option<Advertisement>>;

/// What a pod hears when it asks for a neighbour of IPv6: the node, which has `mac`.
pub(crate) fn answer(pod: &Alias, mac: Mac) -> Option<Advertisement> {
    pod.addresses.iter().any(IpAddr::is_ipv6).then_some(Advertisement { mac, overrides: true })
}

/// The option that this kernel was built without, though pods with or without IPv6 need it.
pub fn missing_kernel_option(ipv6: bool) -> Option<&'static str> {
    // A node that waits asks every few seconds, and each try is a transaction that other programs see.
    // What the kernel has, it keeps.
    static FOUND: [AtomicBool; 2] = [const { AtomicBool::new(false) }; 2];
    let found = &FOUND[usize::from(ipv6)];
    if found.load(Ordering::Relaxed) {
        return None;
    }
    let mut socket = Requests::open(NETLINK_NETFILTER).ok()?;
    if !knows(&mut socket, NETDEV, Rule::default().for_this_host()) {
        return Some("CONFIG_NF_TABLES_NETDEV");
    }
    let answer = Rule::default().advertise(Advertisement { mac: [0; 6], overrides: true });
    if ipv6 && !knows(&mut socket, NETDEV, answer) {
        return Some("CONFIG_NFT_FWD_NETDEV");
    }
    found.store(true, Ordering::Relaxed);
    None
}

/// Makes the kernel take all frames that come in by these devices, and by no others. True if it
/// did not do so already.
pub(crate) fn keep(socket: &mut Requests, devices: &Devices<'_>) -> Result<bool, Refused> {
    let there = chains(socket)?;
    let stale =
        there.iter().filter(|(name, hooked)| !**hooked || !devices.contains_key(name.as_str()));
    let stale: Vec<&String> = stale.map(|(name, _)| name).collect();
    let new: Vec<_> = devices.iter().filter(|(name, _)| there.get(**name) != Some(&true)).collect();
    if stale.is_empty() && new.is_empty() {
        return Ok(false);
    }
    let mut batch = Batch::new(socket, TABLE);
    batch.add_to(NEWTABLE, F_CREATE, NETDEV, |_| {});
    for name in stale {
        batch.add_to(DELCHAIN, 0, NETDEV, |w| w.attr_str(3, name));
    }
    for (name, answer) in new {
        batch.add_to(NEWCHAIN, F_CREATE, NETDEV, |w| {
            w.attr_str(3, name);
            w.nest(4, |w| {
                w.attr_be32(1, 0);
                w.attr_be32(2, FIRST.cast_unsigned());
                w.attr_str(3, name);
            });
            w.attr_str(7, "filter");
        });
        let answer = answer.map(|answer| Rule::default().advertise(answer));
        for rule in answer.into_iter().chain([Rule::default().for_this_host()]) {
            batch.add_to(NEWRULE, F_CREATE | F_APPEND, NETDEV, |w| {
                w.attr_str(2, name);
                w.nest(4, |w| w.raw(&rule.build()));
            });
        }
    }
    batch.commit()?;
    Ok(true)
}

/// Removes the table. What comes of it does not matter: mostly there is none.
pub(crate) fn remove(socket: &mut Requests) {
    let mut batch = Batch::new(socket, TABLE);
    batch.add_to(DELTABLE, 0, NETDEV, |_| {});
    let _ = batch.commit();
}

/// The chains there are, and whether each still belongs to a device.
fn chains(socket: &mut Requests) -> Result<BTreeMap<String, bool>, Refused> {
    let mut found = BTreeMap::new();
    let all = |w: &mut Writer| header(w, NETDEV, 0);
    gone_is_empty(socket.dump(GETCHAIN, all, |_, payload| {
        let Some(body) = of_table(payload, TABLE) else { return };
        let Some(name) = attr(body, 3).map(text) else { return };
        let hook = attr(body, 4).unwrap_or_default();
        let hooked = attr(hook, 1).and_then(be32).is_some() && attr(hook, 3).is_some();
        found.insert(name, hooked);
    }))?;
    Ok(found)
}
