use std::net::SocketAddr;

use crate::uapi::NETLINK_NETFILTER;
use nix::libc::{EEXIST, EINVAL};
use weft_testkit::Ns;

use super::*;

fn at(text: &str) -> SocketAddr {
    text.parse().unwrap()
}

fn entry(protocol: u8, client: &str, server: &str) -> Entry {
    Entry { timeout: Some(300), ..Entry::new(protocol, at(client), at(server)) }
}

/// Returns an established TCP connection with SNAT and DNAT.
fn translated() -> Entry {
    Entry {
        reply: Tuple::new(6, at("[fd00::2]:8080"), at("[fd00::9]:50000")),
        zone: Some(7),
        status: IPS_SEEN_REPLY | IPS_ASSURED | IPS_CONFIRMED | IPS_NAT_MASK,
        mark: Some(5),
        tcp: Some(TcpInfo {
            state: TCP_CONNTRACK_ESTABLISHED,
            window_scale: [7, 9],
            flags: [9, 1],
        }),
        ..entry(6, "[fd00::1]:40000", "[fd01::5]:80")
    }
}

fn find(netfilter: &mut NetlinkSocket, filter: Filter) -> Vec<Entry> {
    let mut found = Vec::new();
    dump(netfilter, filter, |entry| found.push(*entry)).unwrap();
    found
}

fn with_socket(ns: &Ns, test: impl FnOnce(&mut NetlinkSocket) + Send) {
    ns.run(|| test(&mut NetlinkSocket::open(NETLINK_NETFILTER).unwrap()));
}

#[test]
#[cfg_attr(debug_assertions, ignore = "needs root")]
fn an_entry_is_created_updated_and_deleted() {
    with_socket(&Ns::new("ctnew"), |netfilter| {
        let wanted = translated();
        assert_eq!(create(netfilter, &[wanted]).unwrap().done, 1);
        let found = find(netfilter, Filter::All)[0];
        assert_eq!((found.original, found.reply), (wanted.original, wanted.reply));
        assert_eq!((found.zone, found.mark, found.tcp), (wanted.zone, wanted.mark, wanted.tcp));
        assert_eq!(found.status & wanted.status, wanted.status);

        let clear_tcp_flags = IP_CT_TCP_FLAG_BE_LIBERAL;
        let change = Update { timeout: 9000, mark: Some(6), clear_tcp_flags, ..Update::default() };
        assert_eq!(update(netfilter, [found.key()], &change).unwrap().done, 1);
        let updated = find(netfilter, Filter::All)[0];
        assert_eq!((updated.mark, updated.tcp.unwrap().flags), (Some(6), [1, 1]));
        assert!(updated.timeout > Some(8000) && updated.key() == found.key(), "{updated:?}");

        let other = Entry { id: found.id.map(|id| !id), ..found };
        assert_eq!(delete(netfilter, [other.key()]).unwrap(), Outcome::default());
        assert_eq!(delete(netfilter, [found.key()]).unwrap().done, 1);
        assert_eq!(find(netfilter, Filter::All), []);
    });
}

#[test]
#[cfg_attr(debug_assertions, ignore = "needs root")]
fn entries_without_ports_or_in_a_directional_zone_can_be_deleted() {
    let ns = Ns::new("cticmp");
    ns.sh("ip link set lo up; echo 1 >/proc/sys/net/netfilter/nf_conntrack_acct
         echo 1 >/proc/sys/net/netfilter/nf_conntrack_timestamp
         nft 'table inet t { chain c { type filter hook output priority 0; ct state new; }; }'
         ping -c1 -s100 127.0.0.1 && ping -c1 -s80 ::1");
    with_socket(&ns, |netfilter| {
        let pings = find(netfilter, Filter::All);
        assert_eq!(pings.len(), 2);
        for ping in pings {
            assert!(ping.original.icmp.is_some() && ping.start_ns.is_some(), "{ping:?}");
            assert_eq!(ping.bytes, Some([128, 128]));
        }
        let mut zoned = entry(17, "10.0.0.1:1", "10.0.0.2:2");
        zoned.original.zone = Some(3);
        let esp = entry(50, "10.0.0.1:0", "10.0.0.2:0");
        assert_eq!(create(netfilter, &[zoned, esp]).unwrap().done, 2);
        let all = find(netfilter, Filter::All);
        assert!(all.iter().any(|found| found.original == zoned.original), "{all:?}");
        assert_eq!(delete(netfilter, all.iter().map(Entry::key)).unwrap().done, 4);
    });
}

#[test]
#[cfg_attr(debug_assertions, ignore = "needs root")]
fn the_kernel_filters_dumps() {
    with_socket(&Ns::new("ctdump"), |netfilter| {
        let udp = |port| entry(17, &format!("10.0.0.1:{port}"), "10.0.0.2:53");
        let entries: Vec<_> = (1..=600).map(udp).chain([translated()]).collect();
        assert_eq!(create(netfilter, &entries).unwrap().done, 601);
        for (filter, count) in [
            (Filter::All, 601),
            (Filter::Family(Family::V6), 1),
            (Filter::Status { mask: IPS_SRC_NAT, value: 0 }, 600),
            (Filter::OriginalSource([10, 0, 0, 1].into()), 600),
            (Filter::OriginalSource([10, 0, 0, 2].into()), 0),
            (Filter::ReplySource([10, 0, 0, 1].into()), 0),
        ] {
            assert_eq!(find(netfilter, filter).len(), count, "{filter:?}");
        }
    });
}

#[test]
#[cfg_attr(debug_assertions, ignore = "needs root")]
fn rejected_entries_are_counted_once_and_do_not_stop_the_others() {
    with_socket(&Ns::new("ctfail"), |netfilter| {
        let [a, b, c] = [1, 2, 3].map(|port| entry(17, &format!("10.0.0.1:{port}"), "10.0.0.2:53"));
        let summary = |it: Outcome| (it.done, it.failed, it.first_error.map(|error| error.errno));
        assert_eq!(summary(create(netfilter, &[a, a, b, c]).unwrap()), (3, 1, Some(EEXIST)));
        // A later connection has replaced `b`, so both of its requests fail.
        let changed = [Entry { timeout: None, ..a }, Entry { id: Some(0), ..b }, c];
        assert_eq!(summary(recreate(netfilter, &changed).unwrap()), (1, 1, Some(EINVAL)));
    });
}

proptest::proptest! {
    #[test]
    fn a_damaged_message_never_panics(at in 0..200_usize, byte: u8, cut in 0..400_usize) {
        let mut w = Writer::default();
        translated().write(&mut w);
        let mut bytes = w.bytes().to_vec();
        bytes[at] = byte;
        bytes.truncate(cut);
        let _ = Entry::parse(&bytes);
    }
}
