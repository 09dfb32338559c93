//! From configuration to the part this node plays in founding the cluster.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};

use weft_cluster::consensus::Founding;
use weft_config::Init;
use weft_host::collections::CollectTree;

/// One spelling per address: `10.0.0.1`, `[fd00::1]:7000`; the default port is left out.
/// Names stay names.
fn canonical(peer: &str, default_port: u16) -> String {
    if let Ok(ip) = peer.trim_matches(['[', ']']).parse::<IpAddr>() {
        return ip.to_canonical().to_string();
    }
    match peer.parse::<SocketAddr>() {
        Ok(address) if address.port() == default_port => address.ip().to_canonical().to_string(),
        Ok(address) => address.to_string(),
        Err(_) => {
            let port = format!(":{default_port}");
            peer.strip_suffix(port.as_str()).unwrap_or(peer).to_ascii_lowercase()
        }
    }
}

fn is_address(peer: &str) -> bool {
    peer.parse::<IpAddr>().is_ok() || peer.parse::<SocketAddr>().is_ok()
}

/// A member of the list without its port.
fn host(peer: &str) -> &str {
    peer.rsplit_once(':').map_or(peer, |(host, _)| host)
}

/// True if a host name in the list is that of the node, which may be without its domain, or have
/// one where the list has none.
fn is_host(peer: &str, node_name: &str) -> bool {
    let host = host(peer);
    let within = |long: &str, short: &str| {
        long.strip_prefix(short).is_some_and(|rest| rest.is_empty() || rest.starts_with('.'))
    };
    !is_address(peer) && (within(host, node_name) || within(node_name, host))
}

/// Which founding the list of peers means for the node with the underlay address `own`.
///
/// The list may name it by any address it has, or by its host name. It need not contain the node
/// itself (Weave's launcher left it out): it is added, written as the others are. A node without
/// peers founds alone; one that does not know its own address yet has no seat.
pub(crate) fn founding(
    init: &Init,
    peers: &[String],
    own: Option<IpAddr>,
    all: &[IpAddr],
    node_name: &str,
    port: u16,
) -> Founding {
    let spell = |list: &[String]| -> BTreeSet<String> {
        list.iter().map(|p| canonical(p, port)).collect_tree()
    };
    let own = own.map(|ip| ip.to_canonical().to_string());
    let all: Vec<String> = all.iter().map(|ip| ip.to_canonical().to_string()).collect();
    let name = node_name.to_ascii_lowercase();
    let names_me = |member: &&String| {
        own.as_ref() == Some(*member) || all.contains(*member) || host(member) == name
    };
    let find = |members: &BTreeSet<String>| {
        let exact = members.iter().find(names_me);
        // `db` and `db.example.org` may be two nodes, which must not get one seat. So may two of
        // one name in two domains: each would found a cluster of its own.
        let mut alike = members.iter().filter(|member| is_host(member, &name));
        exact.or_else(|| alike.next().filter(|_| alike.next().is_none())).cloned()
    };
    match init {
        Init::Observer => Founding::Observer,
        Init::Seed(seed) => {
            let members = spell(seed);
            let mine = find(&members);
            Founding::Seats { members: members.into_iter().collect(), mine }
        }
        Init::Consensus(_) => {
            let mut members = spell(peers);
            let mut mine = find(&members);
            if mine.is_none()
                && let Some(own) = own
            {
                let by_name = members.len() > 1 && !members.iter().any(|m| is_address(m));
                let own = if by_name { name } else { own };
                members.insert(own.clone());
                mine = Some(own);
            }
            if members.is_empty() || members.len() == 1 && mine.is_some() {
                return Founding::Single;
            }
            Founding::Seats { members: members.into_iter().collect(), mine }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn strings(list: &[&str]) -> Vec<String> {
        list.iter().map(ToString::to_string).collect()
    }

    #[test]
    fn the_same_list_on_every_node_is_the_same_founding() {
        let init = Init::Consensus(None);
        let a = founding(
            &init,
            &strings(&["10.0.0.2", "10.0.0.1:6783", "10.0.0.3"]),
            Some("10.0.0.1".parse().unwrap()),
            &[],
            "n1",
            6783,
        );
        let b = founding(
            &init,
            &strings(&["10.0.0.1", "10.0.0.3"]),
            Some("10.0.0.2".parse().unwrap()),
            &[],
            "n2",
            6783,
        );
        let members = strings(&["10.0.0.1", "10.0.0.2", "10.0.0.3"]);
        assert_eq!(a, Founding::Seats { members: members.clone(), mine: Some("10.0.0.1".into()) });
        assert_eq!(b, Founding::Seats { members, mine: Some("10.0.0.2".into()) });
    }

    #[test]
    fn a_node_is_named_by_any_of_its_addresses() {
        // The one by router advertisement is newer than the one of the list.
        let all = ["2001:db8::a8bb:ccff:fe00:1", "2001:db8::1"].map(|ip| ip.parse().unwrap());
        let list = strings(&["2001:db8::1", "2001:db8::2", "2001:db8::3"]);
        assert_eq!(
            founding(&Init::Consensus(None), &list, Some(all[0]), &all, "n1", 6783),
            Founding::Seats { members: list.clone(), mine: Some("2001:db8::1".into()) }
        );
    }

    /// Where addresses change, names are all that a list can have.
    #[test]
    fn a_list_of_host_names_is_the_same_founding_on_every_node() {
        let found = |list: &[&str], own: &str, name| {
            founding(&Init::Consensus(None), &strings(list), own.parse().ok(), &[], name, 6783)
        };
        let list = ["n1.example.org", "N2.example.org:6783", "n3.example.org:7000"];
        let members = strings(&["n1.example.org", "n2.example.org", "n3.example.org:7000"]);
        for (mine, name) in members.iter().zip(["n1", "N2.example.org", "n3"]) {
            let (members, mine) = (members.clone(), Some(mine.clone()));
            assert_eq!(found(&list, "192.0.2.1", name), Founding::Seats { members, mine });
        }
        // Each leaves itself out.
        let all = strings(&["n1", "n2", "n3"]);
        let seats = |mine: &str| Founding::Seats { members: all.clone(), mine: Some(mine.into()) };
        assert_eq!(found(&["n2", "n3"], "192.0.2.1", "n1"), seats("n1"));
        assert_eq!(found(&["n1", "n2"], "192.0.2.3", "n3"), seats("n3"));
        let both = ["db", "db.example.org"];
        for name in both {
            let (members, mine) = (strings(&both), Some(name.to_owned()));
            assert_eq!(found(&both, "192.0.2.1", name), Founding::Seats { members, mine });
        }
        let sites = strings(&["db", "db.a.org", "db.b.org"]);
        let three = Founding::Seats { members: sites, mine: Some("db".to_owned()) };
        assert_eq!(found(&["db.a.org", "db.b.org"], "192.0.2.1", "db"), three, "which one is it?");
        // Neither the beginning of a name nor that of an address is the name.
        let others = Founding::Seats { members: strings(&["10.0.0.1", "n10"]), mine: None };
        assert_eq!(found(&["10.0.0.1", "n10"], "", "n1"), others);
        assert_eq!(found(&["10.0.0.1", "n10"], "", "10"), others);
    }

    #[test]
    fn a_node_without_an_address_founds_nothing_beside_others() {
        let list = strings(&["10.0.0.2"]);
        assert_eq!(
            founding(&Init::Consensus(None), &list, None, &[], "n1", 6783),
            Founding::Seats { members: list.clone(), mine: None }
        );
    }

    #[test]
    fn alone_and_observing() {
        let found = |init, peers: &[&str]| {
            founding(&init, &strings(peers), "10.0.0.1".parse().ok(), &[], "n1", 6783)
        };
        assert_eq!(found(Init::Consensus(None), &[]), Founding::Single);
        assert_eq!(found(Init::Consensus(None), &["10.0.0.1"]), Founding::Single);
        assert_eq!(found(Init::Observer, &[]), Founding::Observer);
        assert_eq!(
            found(Init::Seed(strings(&["n1", "n2"])), &[]),
            Founding::Seats { members: strings(&["n1", "n2"]), mine: Some("n1".into()) }
        );
    }
}
