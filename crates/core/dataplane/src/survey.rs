//! Runs the data plane's checks of the host without starting the data plane. Changes nothing.

use ipnet::IpNet;
use nix::libc::{EINVAL, EOPNOTSUPP};
use weft_netlink::route;
use weft_netlink::socket::{NetlinkError, NetlinkSocket};
use weft_netlink::sysctl;
use weft_netlink::uapi::{
    IFLA_ADDRESS, IFLA_INFO_KIND, IFLA_LINKINFO, NETLINK_NETFILTER, RTM_GETNEXTHOP, RTM_NEWLINK,
};
use weft_proto::api::Condition;
use weft_proto::names::{VXLAN, WIREGUARD};

use crate::driver::{nftables_error, underlay_conditions};
use crate::error::{DataplaneError, netlink_error};
use crate::facts::node_facts;
use crate::firewall::fast_path;
use crate::foreign::{
    cni_chains, conntrack_usage, docker, forward_chains, iptables_legacy, reverse_path,
};
use crate::model::LinkKind;
use crate::mtu::check_configured_mtu;
use crate::netlink::{open_kernel, run_off_runtime};
use crate::{DataplaneConfig, observe, rp_filter_check};

/// What the data plane would find on this host.
#[derive(Debug)]
pub struct HostSurvey {
    /// The uplink and the underlay address.
    pub uplink: Option<(String, IpNet)>,
    /// The overlay MTU.
    pub mtu: u32,
    /// Problems with the uplink and the MTU.
    pub uplink_conditions: Vec<Condition>,
    /// Problems with the rules of other software, and with conntrack.
    pub firewall_conditions: Vec<Condition>,
    /// The input and output chains that drop everything that no rule accepts.
    pub default_deny_chains: Vec<String>,
    /// Whether a rule checks the reverse path without regard to the packet mark.
    pub has_strict_reverse_path_rule: bool,
    /// The port of weft's VXLAN device, if the device exists.
    pub vxlan_port: Option<u16>,
    /// Whether weft's WireGuard device exists.
    pub has_wireguard_device: bool,
}

/// Reads the host's state, and checks it against the configuration and the pod CIDRs.
pub fn survey_host(
    config: &DataplaneConfig,
    ranges: &[IpNet],
    is_migrating: bool,
) -> Result<HostSurvey, DataplaneError> {
    let read = || {
        let observed = observe::observe(&mut open_kernel()?, || false);
        observed.map_err(|error| netlink_error("read the kernel's state", &error))
    };
    let mut observed = run_off_runtime(read)??.unwrap_or_default();
    observed.sysctls = sysctl::read(rp_filter_check::sysctls(config, &observed));
    let (facts, mtu) = node_facts(config, &observed, false);
    let has_ipv6 = ranges.iter().any(|range| range.addr().is_ipv6());
    let mut uplink_conditions =
        underlay_conditions(&facts, &mtu, has_ipv6, config.underlay.first());
    uplink_conditions.extend(check_configured_mtu(config, &facts, &observed, false));
    uplink_conditions.extend(rp_filter_check::strict_uplink(config, &observed));

    let rules_error = |error| nftables_error("read the firewall's rules", error);
    let mut nft = open_netfilter()?;
    let uplinks = facts.device.iter().cloned().collect();
    let host = docker::Host { uplinks, ..docker::Host::default() };
    let chains = forward_chains::observe(&mut nft, ranges).map_err(rules_error)?.on_host(&host);
    // The agent adds its own accept rules to iptables' chain.
    let blockers = forward_chains::blockers(&chains.forward)
        .filter(|chain| !(config.forward_accept && chain.needs_accepts()));
    let mut firewall_conditions = forward_chains::conditions(blockers);
    firewall_conditions.extend(iptables_legacy::conditions(ranges, &host));
    // k3s's own policy controller keeps running until the migration has finished.
    let is_only_enforcer = config.enforces_policy && !is_migrating;
    let other_chains = cni_chains::relevant_chains(is_only_enforcer, is_migrating);
    firewall_conditions.extend(
        cni_chains::conditions(&mut nft, ranges, &other_chains, true).map_err(rules_error)?,
    );
    firewall_conditions.extend(conntrack_usage::condition());
    let strict_families = reverse_path::find_strict_families(&mut nft).map_err(rules_error)?;
    Ok(HostSurvey {
        uplink: facts.device.zip(facts.underlay.first().copied()),
        mtu: mtu.value,
        uplink_conditions,
        firewall_conditions,
        default_deny_chains: chains.default_deny.into_iter().collect(),
        has_strict_reverse_path_rule: !strict_families.is_empty(),
        vxlan_port: observed.links.get(VXLAN).and_then(|link| match link.kind {
            LinkKind::Vxlan { port, .. } => Some(port),
            _ => None,
        }),
        has_wireguard_device: observed.links.contains_key(WIREGUARD),
    })
}

/// Returns what the kernel lacks to take all connections onto the fast path.
pub fn fast_path_obstacle() -> Result<Option<&'static str>, DataplaneError> {
    let mut nft = open_netfilter()?;
    Ok(fast_path::check_support(&mut nft).and_then(|()| fast_path::detect_queue(&mut nft)).err())
}

/// Returns whether the kernel can create Ethernet links of this kind. The probe requests a link
/// with a MAC of one byte, which the kind's driver rejects, and checks the errno.
pub fn supports_link_kind(socket: &mut NetlinkSocket, kind: &str) -> Result<bool, NetlinkError> {
    let probe = route::link(RTM_NEWLINK, 0).with(|w| {
        w.attr(IFLA_ADDRESS, &[0]);
        w.nest(IFLA_LINKINFO, |w| w.attr_str(IFLA_INFO_KIND, kind));
    });
    match socket.run(&probe.create()) {
        Err(error) if error.errno == EOPNOTSUPP => Ok(false),
        Err(error) if error.errno != EINVAL => Err(error),
        _ => Ok(true),
    }
}

/// Returns whether the kernel has nexthop objects.
pub fn supports_nexthops(socket: &mut NetlinkSocket) -> Result<bool, NetlinkError> {
    match socket.for_each(&route::dump(RTM_GETNEXTHOP, None), |_| {}) {
        Err(error) if error.errno == EOPNOTSUPP => Ok(false),
        result => result.map(|()| true),
    }
}

fn open_netfilter() -> Result<NetlinkSocket, DataplaneError> {
    NetlinkSocket::open(NETLINK_NETFILTER)
        .map_err(|error| nftables_error("open a netfilter socket", error.into()))
}

#[cfg(test)]
mod tests {
    use weft_netlink::uapi::NETLINK_ROUTE;
    use weft_testkit::Ns;

    use super::*;

    #[test]
    #[cfg_attr(debug_assertions, ignore = "needs root")]
    fn probing_detects_an_unknown_link_kind_and_creates_no_link() {
        Ns::new("kinds").run(|| {
            let mut socket = NetlinkSocket::open(NETLINK_ROUTE).unwrap();
            let before = observe::all_links(&mut socket).unwrap();
            for kind in ["bridge", "vxlan", "veth"] {
                assert!(supports_link_kind(&mut socket, kind).unwrap(), "{kind}");
            }
            assert!(!supports_link_kind(&mut socket, "weft-unknown").unwrap());
            assert_eq!(observe::all_links(&mut socket).unwrap(), before);
        });
    }
}
