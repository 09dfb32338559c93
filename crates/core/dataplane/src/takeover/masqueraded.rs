//! Preserves masqueraded connections, such as external connections to a NodePort, when their output
//! interface changes.
//!
//! The kernel records the output interface of a masqueraded connection's first packet, and deletes
//! the conntrack entry when a packet leaves through a different one. That happens when a pod's veth
//! leaves its bridge, or when another node becomes reachable through weft's tunnel. An entry that
//! is recreated with the same addresses and ports is not bound to any interface. Recreating it
//! takes a few microseconds, during which a packet may be lost.

use ipnet::IpNet;
use weft_netlink::conntrack::uapi::{IP_CT_TCP_FLAG_BE_LIBERAL, IPS_SRC_NAT};
use weft_netlink::conntrack::{self, Entry, Filter};
use weft_netlink::socket::{NetlinkError, NetlinkSocket};
use weft_netlink::uapi::*;
use weft_nftables::batch::Batch;
use weft_nftables::chain::{ChainSpec, Fingerprint};
use weft_nftables::expr::Rule;
use weft_nftables::layout::{Stage, tables};
use weft_proto::Family;

/// Recreates the conntrack entries of SNATed connections to these addresses, so that they are no
/// longer bound to an output interface. Returns their number. If the kernel rejects some entries,
/// the others are still recreated, and the error has the counts.
pub(crate) fn unbind(netfilter: &mut NetlinkSocket, to: &[IpNet]) -> Result<u64, NetlinkError> {
    let has = |family: &Family| to.iter().any(|net| Family::of_net(net) == *family);
    let mut count = Ok(0);
    // Each family is recreated right after its dump, so that the copied state is recent.
    for family in Family::ALL.into_iter().filter(has) {
        let recreated = find_copies(netfilter, family, to).and_then(|it| recreate(netfilter, &it));
        count = count.and_then(|count| Ok(count + recreated?));
    }
    count
}

/// Returns the conntrack entries of SNATed TCP and UDP connections to these addresses, with TCP
/// window checks disabled so that they can be recreated.
fn find_copies(
    netfilter: &mut NetlinkSocket,
    family: Family,
    to: &[IpNet],
) -> Result<Vec<Entry>, NetlinkError> {
    let mut copies = Vec::new();
    conntrack::dump(netfilter, Filter::Family(family), |entry| {
        if entry.status & IPS_SRC_NAT != 0
            && (entry.tcp.is_some() || entry.original.protocol == IPPROTO_UDP)
            && to.iter().any(|net| net.contains(&entry.reply.source.ip()))
        {
            let mut copy = *entry;
            if let Some(tcp) = &mut copy.tcp {
                // Disable window checks, because the copy does not know the sequence numbers.
                tcp.flags = tcp.flags.map(|flags| flags | IP_CT_TCP_FLAG_BE_LIBERAL);
            }
            copies.push(copy);
        }
    })?;
    Ok(copies)
}

fn recreate(netfilter: &mut NetlinkSocket, copies: &[Entry]) -> Result<u64, NetlinkError> {
    let _guard = if copies.is_empty() { None } else { drop_untracked_tcp() };
    let outcome = conntrack::recreate(netfilter, copies)?;
    let Some(mut error) = outcome.first_error else { return Ok(outcome.done) };
    let counts = format!("the kernel rejected {} of {} entries", outcome.failed, copies.len());
    error.text = if error.text.is_empty() { counts } else { format!("{}; {counts}", error.text) };
    Err(error)
}

/// Drops mid-stream TCP packets without a conntrack entry until the returned socket is closed, so
/// that they are retransmitted. Otherwise they would be SNATed to another port, or not at all, and
/// the receiver would reset the connection.
fn drop_untracked_tcp() -> Option<NetlinkSocket> {
    let mut socket = NetlinkSocket::open(NETLINK_NETFILTER).ok()?;
    let chains = [Stage::TakeoverPrerouting, Stage::TakeoverOutput].map(|stage| {
        let unknown = [Rule::default().ct_new(), Rule::default().invalid()];
        ChainSpec::at(stage, unknown.map(|rule| rule.tcp_not_syn().verdict(NF_DROP, None)))
    });
    let mut batch = Batch::new(&mut socket, tables::TAKEOVER);
    batch.create_owned_table();
    batch.add_chains(&chains, Fingerprint::Hidden);
    let committed = batch.commit();
    committed.inspect_err(|error| tracing::debug!(%error, "cannot drop packets while conntrack entries are recreated; a busy connection may be reset")).ok()?;
    Some(socket)
}

#[cfg(test)]
mod tests {
    use weft_testkit::Ns;

    use super::*;

    #[test]
    #[cfg_attr(debug_assertions, ignore = "needs root")]
    fn an_entry_that_cannot_be_recreated_is_reported() {
        let masqueraded = [1, 2, 3].map(|port| {
            let mut entry = Entry::new(
                IPPROTO_UDP,
                ([192, 0, 2, 2], port).into(),
                ([10, 244, 1, 10], 53).into(),
            );
            entry.reply.destination = ([10, 244, 1, 1], 4000 + port).into();
            Entry { status: IPS_SRC_NAT, timeout: Some(300), ..entry }
        });
        Ns::new("reject").run(|| {
            let netfilter = &mut NetlinkSocket::open(NETLINK_NETFILTER).unwrap();
            let to = ["10.244.1.0/24".parse().unwrap()];
            conntrack::create(netfilter, &masqueraded).unwrap();
            assert_eq!(unbind(netfilter, &to), Ok(3));
            // Another connection has the SNAT port of the first entry.
            let mut copies = find_copies(netfilter, Family::V4, &to).unwrap();
            copies[0].reply = copies[1].reply;
            let error = recreate(netfilter, &copies).unwrap_err();
            assert!(error.to_string().ends_with("the kernel rejected 1 of 3 entries"), "{error}");
            assert_eq!(unbind(netfilter, &to), Ok(2));
        });
    }
}
