//! Why packets may not get to other nodes, as far as this one knows without asking anybody.

use std::collections::BTreeMap;
use std::net::IpAddr;

use weft_host::collections::CollectTree;
use weft_proto::Family;
use weft_proto::api::{Condition, Health, MemberStatus, Reason};
use weft_proto::id::NodeId;

use crate::daemon::App;
use crate::daemon::status::NAMED;
use weft_dataplane::desired::condition;
use weft_dataplane::facts::overhead;
use weft_host::text::first_of;
use weft_mesh::net::MeshView;
use weft_proto::settings::EncryptionMode;

impl App {
    /// To be asked only if no other node answers: some have other ways than that of their address.
    pub(crate) fn cut_off(&self) -> Option<Condition> {
        let address = *self.overlay.underlay.first()?;
        Some(cut_off(address, &self.dataplane.cut_off(address)?))
    }

    /// A hint for where nothing comes in from other nodes: this one's own firewall may be why.
    pub(crate) fn with_firewall(&self, hint: String) -> String {
        with_firewall(hint, &self.dataplane.firewall())
    }
}

fn with_firewall(hint: String, chains: &[String]) -> String {
    if chains.is_empty() {
        return hint;
    }
    let chains = chains.join(", ");
    format!(
        "{hint}. This node has a firewall ({chains}): see that it passes what docs/ports.md lists"
    )
}

fn cut_off(address: IpAddr, why: &str) -> Condition {
    condition(
        Reason::NoUnderlay,
        format!("{why}: nothing gets from this node's address {address} to other nodes"),
        "`ip link` shows that device: set it up, and check its cable, the port of the switch, and what \
         a bond or VLAN is made on; weft goes on by itself",
    )
}

/// Where a silent node was, another one is now. Its machine may be gone for good; or two have the
/// same address, and only one is heard.
pub(crate) fn readdressed(silent: &[&MemberStatus], members: &[MemberStatus]) -> Option<String> {
    if silent.is_empty() {
        return None;
    }
    let living = members.iter().filter(|member| member.is_alive());
    let living: BTreeMap<IpAddr, &str> = living
        .flat_map(|member| member.underlay.iter().map(move |ip| (*ip, member.name.as_str())))
        .collect_tree();
    silent.iter().find_map(|gone| {
        let (address, now) = gone.underlay.iter().find_map(|ip| Some((ip, living.get(ip)?)))?;
        Some(format!(
            "{} was at {address}, where {now} is now: if both machines are to run, give each an \
             address of its own",
            gone.name
        ))
    })
}

/// Pods here may send larger packets than some nodes take. The connections of TCP agree on a size,
/// so this is a note, and the node is well.
pub(crate) fn smaller_mtu(
    view: &MeshView,
    me: NodeId,
    (own, encryption): (u32, EncryptionMode),
) -> Option<Condition> {
    // A node with a tunnel over IPv6 has so much less than others, from the same network.
    let usual = overhead(Family::V6, encryption) - overhead(Family::V4, encryption);
    let others = view.members.iter().filter(|(node, _)| **node != me && view.is_alive(**node));
    let small: Vec<_> = others
        .map(|(_, member)| &member.record)
        .filter(|record| record.mtu > 0 && record.mtu.saturating_add(usual) < own)
        .collect();
    let least = small.iter().map(|record| record.mtu).min()?;
    let names = first_of(small.iter().map(|record| &record.name), NAMED);
    Some(Condition::new(
        Health::Ok,
        Reason::MtuDiffers,
        format!(
            "the pods' MTU is {own} here, and down to {least} on {names}: larger packets to there may \
             be lost, unless they are of TCP"
        ),
        format!(
            "give the devices between the nodes the same MTU; or set MTU={least} on all nodes, and \
             restart the pods"
        ),
    ))
}

/// Packets of the pods' MTU (`own`) get lost on the way to some nodes. `found`: what gets through.
pub(crate) fn too_large(
    mut found: Vec<(String, u32)>,
    (own, encryption): (u32, EncryptionMode),
) -> Option<Condition> {
    let least = found.iter().map(|(_, size)| *size).min()?;
    found.sort();
    let names = first_of(found.iter().map(|(name, _)| name), NAMED);
    // By IPv6 it is more than that.
    let wire = own.saturating_add(overhead(Family::V4, encryption));
    Some(condition(
        Reason::MtuTooLarge,
        format!("the pods' MTU is {own}; the way to {names} carries {least} at most"),
        &format!(
            "set MTU={least} on all nodes, in Kubernetes by `kubectl -n kube-system set env \
             daemonset/weft MTU={least}`, then restart the pods; or find what between the nodes does \
             not carry {wire} bytes, and correct that"
        ),
    ))
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use weft_proto::wire::v1::NodeRecord;

    use super::*;
    use weft_mesh::net::Liveness::{self, Alive, Dead};
    use weft_mesh::net::Member;

    fn member(name: &str, state: &str, address: &str) -> MemberStatus {
        MemberStatus {
            id: name.into(),
            name: name.into(),
            state: state.into(),
            underlay: vec![address.parse().unwrap()],
            ..MemberStatus::default()
        }
    }

    #[test]
    fn who_is_silent_may_have_lost_its_address_to_another() {
        let members = [
            member("n1", "dead", "192.0.2.1"),
            member("n2", "dead", "192.0.2.2"),
            member("n3", "alive", "192.0.2.3"),
            member("n4", "alive", "192.0.2.2"),
        ];
        let told = |silent: &[&MemberStatus]| readdressed(silent, &members);
        assert_eq!(told(&[]), None);
        assert_eq!(told(&[&members[0]]), None);
        let why = told(&[&members[0], &members[1]]).unwrap();
        assert!(why.starts_with("n2 was at 192.0.2.2, where n4 is now"), "{why}");
    }

    #[test]
    fn only_a_node_with_a_larger_mtu_tells_of_it() {
        let node = |n: u8| NodeId([n; 16]);
        let view = |others: &[(u8, u32, Liveness)]| MeshView {
            members: others
                .iter()
                .map(|(n, mtu, liveness)| {
                    let record = NodeRecord::new(node(*n), format!("n{n}"), 1);
                    let record = Arc::new(NodeRecord { mtu: *mtu, ..record });
                    (node(*n), Member { record, liveness: *liveness })
                })
                .collect(),
        };
        let told = |others: &[(u8, u32, Liveness)], own| {
            smaller_mtu(&view(others), node(1), (own, EncryptionMode::Off))
        };
        let mixed = [(1, 8950, Alive), (2, 1450, Alive), (3, 8950, Alive), (4, 1400, Alive)];
        let found = told(&mixed, 8950).unwrap();
        assert_eq!((&found.reason, found.health), (&Reason::MtuDiffers, Health::Ok));
        assert!(found.message.contains("8950 here, and down to 1400 on n2, n4:"), "{found:?}");
        assert!(found.hint.contains("MTU=1400"), "{}", found.hint);
        assert_eq!(told(&mixed, 1400), None, "what it sends is taken everywhere");
        // One over IPv6, one that is gone, one that has not said.
        assert_eq!(told(&[(2, 1430, Alive), (3, 1300, Dead), (4, 0, Alive)], 1450), None);
        let encrypted = view(&[(2, 1350, Alive)]);
        assert_eq!(smaller_mtu(&encrypted, node(1), (1390, EncryptionMode::Prefer)), None);
    }

    #[test]
    fn a_path_that_is_narrow_is_told_with_the_mtu_that_fits() {
        assert_eq!(too_large(Vec::new(), (1450, EncryptionMode::Off)), None);
        let found = [("n3", 1372), ("n2", 1400)].map(|(name, size)| (name.to_owned(), size));
        let told = too_large(found.to_vec(), (1450, EncryptionMode::Off)).unwrap();
        assert_eq!((&told.reason, told.health), (&Reason::MtuTooLarge, Health::Degraded));
        assert!(told.message.ends_with("the way to n2, n3 carries 1372 at most"), "{told:?}");
        assert!(told.hint.contains("MTU=1372") && told.hint.contains("1500 bytes"), "{told:?}");
    }

    #[test]
    fn a_firewall_is_named_where_there_is_one() {
        let hint = |chains: &[&str]| {
            let chains: Vec<String> = chains.iter().map(ToString::to_string).collect();
            with_firewall("open the port".to_owned(), &chains)
        };
        assert_eq!(hint(&[]), "open the port");
        let told = hint(&["ip filter INPUT", "ip6 filter INPUT"]);
        assert!(told.starts_with("open the port. This node has a firewall (ip filter INPUT, ip6"));
    }

    #[test]
    fn a_device_that_cannot_send_is_named() {
        let told = cut_off("192.0.2.1".parse().unwrap(), "bond0.7 is down");
        assert_eq!((&told.reason, told.health), (&Reason::NoUnderlay, Health::Degraded));
        assert!(told.message.starts_with("bond0.7 is down") && told.message.contains("192.0.2.1"));
    }
}
