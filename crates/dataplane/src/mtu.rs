//! An MTU that was set by hand, and is larger than what the network between the nodes carries.

use weft_proto::Family;
use weft_proto::api::{Condition, Reason};

use super::DataplaneConfig;
use super::desired::{NodeFacts, condition};
use super::facts::{carriers, mtu, overhead};
use super::model::Observed;

/// Every large packet to another node then travels in pieces, which is slow, and many networks drop
/// them. `ipv6`: some tunnels go over IPv6.
pub(crate) fn too_large(
    config: &DataplaneConfig,
    facts: &NodeFacts,
    observed: &Observed,
    ipv6: bool,
) -> Option<Condition> {
    let (set, device) = (config.mtu?, facts.device.as_deref()?);
    let ipv6 = ipv6 || facts.underlay.first().is_some_and(|own| own.addr().is_ipv6());
    let room = overhead(Family::from_flag(ipv6), config.encryption);
    let most = mtu(observed, Some(device), room, None).value;
    let links = carriers(observed, device).into_iter();
    let (mtu, device) = links.filter_map(|dev| Some((observed.links.get(dev)?.mtu, dev))).min()?;
    if set <= most {
        return None;
    }
    Some(condition(
        Reason::MtuTooLarge,
        format!("MTU is set to {set}; {device} carries {mtu}, so {most} at most"),
        &format!(
            "take MTU away from all agents, in Kubernetes by `kubectl -n kube-system set env \
             daemonset/weft MTU-`, then restart the pods; or, if the whole network between the nodes \
             carries it, raise the MTU of {device} to {}",
            set.saturating_add(room)
        ),
    ))
}

#[cfg(test)]
mod tests {
    use weft_proto::api::Health;
    use weft_proto::id::NodeId;

    use super::super::facts::node_facts;
    use super::super::model::{Kind, Link};
    use super::super::tests::pure::link;
    use super::*;
    use weft_proto::settings::EncryptionMode;

    /// What is said of a node whose devices have such MTUs.
    fn told(
        set: Option<u32>,
        devices: &[(&str, u32)],
        encryption: EncryptionMode,
    ) -> Option<Condition> {
        let base = DataplaneConfig::new("n1", NodeId([1; 16]));
        let config = DataplaneConfig { mtu: set, encryption, ..base };
        let mut seen = Observed::default();
        for (dev, mtu) in devices {
            let link = Link { mtu: *mtu, ..link(Kind::Other(String::new())) };
            seen.links.insert((*dev).to_owned(), link);
            seen.host.defaults.push((Family::V4, 0, (*dev).to_owned(), None));
            seen.host.addrs.push(((*dev).to_owned(), "192.0.2.1/24".parse().unwrap(), true));
        }
        let (facts, _) = node_facts(&config, &seen, false);
        too_large(&config, &facts, &seen, false)
    }

    #[test]
    fn an_mtu_that_does_not_fit_is_named_with_the_one_that_does() {
        let ethernet = [("eth0", 1500)];
        for set in [9000, 1500, 1451] {
            let found = told(Some(set), &ethernet, EncryptionMode::Off).unwrap();
            assert_eq!((&found.reason, found.health), (&Reason::MtuTooLarge, Health::Degraded));
            assert!(found.message.contains("eth0 carries 1500, so 1450 at most"), "{found:?}");
        }
        assert_eq!(told(Some(1450), &ethernet, EncryptionMode::Off), None);
        assert_eq!(told(None, &ethernet, EncryptionMode::Off), None);
        assert_eq!(told(Some(8950), &[("eth0", 9000)], EncryptionMode::Off), None);
        assert_eq!(
            told(Some(9000), &[], EncryptionMode::Off),
            None,
            "nothing is known of the network"
        );
        let encrypted = told(Some(1450), &ethernet, EncryptionMode::Prefer).unwrap();
        assert!(encrypted.message.ends_with("1390 at most"), "{encrypted:?}");
        assert!(encrypted.hint.ends_with("to 1560"), "{encrypted:?}");
    }
}
