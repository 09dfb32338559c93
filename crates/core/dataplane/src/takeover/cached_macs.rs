//! Accepts frames that migrated pods send to MACs cached under the previous CNI plugin.
//!
//! A pod that was on a bridge still sends to the bridge's MAC, and to the MACs of its former
//! neighbors. The kernel drops a frame whose destination MAC differs from that of the ingress
//! device. So a `netdev` ingress chain on each of these devices marks all frames as `PACKET_HOST`,
//! as early as possible.
//!
//! Such a pod also keeps resolving addresses. For IPv4, the kernel replies (proxy ARP); for IPv6, a
//! rule does.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::atomic::{AtomicBool, Ordering};

use weft_nftables::chain::{ChainSpec, Fingerprint};
use weft_nftables::layout::{Stage, tables};
use weft_nftables::table::TableId;
use weft_nftables::verify::{Activity, Structure};
use weft_proto::attachment::Alias;

use crate::model::Mac;
use weft_netlink::codec::{Writer, attr, be32, nfgen_header, text};
use weft_netlink::socket::{NetlinkError, NetlinkSocket};
use weft_netlink::uapi::*;
use weft_nftables::batch::{Batch, attrs_for_table, ignore_enoent};
use weft_nftables::expr::Rule;
use weft_nftables::expr::ndp::Advertisement;
use weft_nftables::fib::supports_rule;

/// weft's table in the `netdev` family, whose chains are attached to devices.
const TABLE: &str = tables::ADOPTED;

/// Devices by name, each with its reply to neighbor solicitations if its pods have IPv6.
pub(crate) type Devices<'a> = BTreeMap<&'a str, Option<Advertisement>>;

/// Returns the reply to a pod's neighbor solicitations, if it has IPv6: the node's `mac`.
pub(crate) fn advertisement_for(pod: &Alias, mac: Mac) -> Option<Advertisement> {
    pod.addresses.iter().any(IpAddr::is_ipv6).then_some(Advertisement { mac, overrides: true })
}

/// Returns a kernel config option that migrated pods need and that this kernel lacks. `ipv6` says
/// whether the pods have IPv6.
pub fn missing_kernel_option(ipv6: bool) -> Option<&'static str> {
    // Success is cached, because a waiting node checks every few seconds, and each probe is an
    // nftables transaction that other programs see.
    static SUPPORTED: [AtomicBool; 2] = [const { AtomicBool::new(false) }; 2];
    let supported = &SUPPORTED[usize::from(ipv6)];
    if supported.load(Ordering::Relaxed) {
        return None;
    }
    let mut socket = NetlinkSocket::open(NETLINK_NETFILTER).ok()?;
    if !supports_rule(&mut socket, NFPROTO_NETDEV, Rule::default().set_pkttype_host()) {
        return Some("CONFIG_NF_TABLES_NETDEV");
    }
    let advertise = Rule::default().advertise(Advertisement { mac: [0; 6], overrides: true });
    if ipv6 && !supports_rule(&mut socket, NFPROTO_NETDEV, advertise) {
        return Some("CONFIG_NFT_FWD_NETDEV");
    }
    supported.store(true, Ordering::Relaxed);
    None
}

/// Makes the kernel accept frames for any MAC on exactly these devices. Returns true if something
/// had to be changed.
pub(crate) fn sync_ingress_chains(
    socket: &mut NetlinkSocket,
    devices: &Devices<'_>,
) -> Result<bool, NetlinkError> {
    let chains =
        BTreeMap::from_iter(devices.iter().map(|(name, reply)| (*name, build_chain(name, *reply))));
    let attached = read_chains(socket)?;
    let table = TableId { family: NFPROTO_NETDEV, name: TABLE };
    let mut found = socket.retry_or_accept(|socket| Structure::read(socket, table))?;
    let mut batch = Batch::new(socket, TABLE).with_family(NFPROTO_NETDEV);
    let is_disabled = found.activity == Activity::Disabled;
    if is_disabled {
        batch.remove_table();
        found.chains.clear();
    }
    let is_intact = |name: &str| {
        let expected = chains.get(name).map(ChainSpec::expected);
        attached.get(name) == Some(&true)
            && expected.is_some()
            && found.chains.get(name) == expected.as_ref()
    };
    let stale = Vec::from_iter(found.chains.keys().filter(|name| !is_intact(name)));
    let new = Vec::from_iter(chains.values().filter(|chain| !is_intact(chain.name())));
    if stale.is_empty() && new.is_empty() && !is_disabled {
        return Ok(false);
    }
    batch.add(NFT_MSG_NEWTABLE, NLM_F_CREATE, |_| {});
    for name in stale {
        batch.delete_chain(name);
    }
    batch.add_chains(new, Fingerprint::Hidden);
    batch.commit()?;
    Ok(true)
}

fn build_chain(device: &str, advertisement: Option<Advertisement>) -> ChainSpec {
    let reply = advertisement.map(|advertisement| Rule::default().advertise(advertisement));
    let rules = reply.into_iter().chain([Rule::default().set_pkttype_host()]);
    ChainSpec::new(device, rules).on_device(Stage::AdoptedPod, device)
}

/// Removes weft's `netdev` table, which holds the ingress chains for migrated pods. Errors are
/// ignored, because it usually does not exist.
pub(crate) fn remove_ingress_chains(socket: &mut NetlinkSocket) {
    let mut batch = Batch::new(socket, TABLE);
    batch.add_in_family(NFT_MSG_DELTABLE, 0, NFPROTO_NETDEV, |_| {});
    let _ = batch.commit();
}

/// Returns the ingress chains in weft's `netdev` table, and whether each is still attached to a
/// device.
fn read_chains(socket: &mut NetlinkSocket) -> Result<BTreeMap<String, bool>, NetlinkError> {
    let mut found = BTreeMap::new();
    let all = |w: &mut Writer| nfgen_header(w, NFPROTO_NETDEV, 0);
    ignore_enoent(socket.dump_nft(NFT_MSG_GETCHAIN, all, |_, payload| {
        let Some(body) = attrs_for_table(payload, TABLE) else { return };
        let Some(name) = attr(body, 3).map(text) else { return };
        let hook = attr(body, 4).unwrap_or_default();
        let hooked = attr(hook, 1).and_then(be32).is_some() && attr(hook, 3).is_some();
        found.insert(name, hooked);
    }))?;
    Ok(found)
}
