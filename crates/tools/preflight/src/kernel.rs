//! Probes the kernel for the features that the settings need.

use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, UdpSocket};

use nix::libc::{EAFNOSUPPORT, EPROTONOSUPPORT};
use weft_config::{Config, MulticastDomains, ServiceProxyMode};
use weft_dataplane::survey::{fast_path_obstacle, supports_link_kind, supports_nexthops};
use weft_dataplane::{DataplaneError, netlink_error, wireguard};
use weft_host::linux;
use weft_netlink::socket::{NetlinkError, NetlinkSocket};
use weft_netlink::uapi::{NETLINK_NETFILTER, NETLINK_ROUTE, NFPROTO_INET, NFPROTO_NETDEV};
use weft_nftables::expr::nat::PortSelection;
use weft_nftables::expr::{REG, Rule};
use weft_nftables::fib::{probe_owned_tables, probe_rule, supports_rule};
use weft_proto::Family;
use weft_proto::settings::EncryptionMode;

use crate::report::{Check, Report, Verdict};

/// A kernel is judged by its features, because distributions backport them. But on an older one than this,
/// weft may need a feature that has no probe.
const OLDEST_TESTED_VERSION: [u32; 3] = [5, 10, 0];
/// Environment variable that lets tests simulate a kernel without `dup`.
const NO_DUP_ENV: &str = "WEFT_TEST_WITHOUT_DUP";

/// A kernel feature that weft uses.
struct Feature {
    /// The modules to suggest for `modprobe`, or `None` if the feature can only be built in.
    module: Option<&'static str>,
    /// The feature's name in messages, usually its kernel configuration option.
    option: &'static str,
    /// The verdict if the kernel lacks the feature, and the effect.
    impact: (Verdict, &'static str),
    probe: Probe,
}

enum Probe {
    Link(&'static str),
    Nexthops,
    /// An nftables rule, and the family of its table.
    Rule(u8, Rule),
    OwnedTables,
    Dup,
    WireGuard,
    Ipv6,
}

impl Probe {
    /// Returns whether the kernel has the feature.
    fn run(self) -> Result<bool, NetlinkError> {
        match self {
            Self::Link(kind) => supports_link_kind(&mut NetlinkSocket::open(NETLINK_ROUTE)?, kind),
            Self::Nexthops => supports_nexthops(&mut NetlinkSocket::open(NETLINK_ROUTE)?),
            Self::Rule(family, rule) => {
                probe_rule(&mut NetlinkSocket::open(NETLINK_NETFILTER)?, family, rule)
            }
            Self::OwnedTables => probe_owned_tables(&mut NetlinkSocket::open(NETLINK_NETFILTER)?),
            Self::Dup => supports_dup(),
            Self::WireGuard => Ok(wireguard::is_available()),
            Self::Ipv6 => {
                let is_missing = |error: io::Error| error.raw_os_error() == Some(EAFNOSUPPORT);
                Ok(!UdpSocket::bind((Ipv6Addr::UNSPECIFIED, 0)).is_err_and(is_missing))
            }
        }
    }
}

/// Returns true if nftables supports `dup` in every IP family that it supports at all.
fn supports_dup() -> Result<bool, NetlinkError> {
    let mut socket = NetlinkSocket::open(NETLINK_NETFILTER)?;
    let mut supports = |family: Family| {
        let probe = Rule::default().duplicate_to(family.unspecified());
        supports_rule(&mut socket, family.af_number(), probe)
            || !supports_rule(&mut socket, family.af_number(), Rule::default().counter())
    };
    Ok(std::env::var_os(NO_DUP_ENV).is_none() && Family::ALL.into_iter().all(&mut supports))
}

fn needed_features(config: &Config) -> Vec<Feature> {
    let module =
        |name, option, impact, probe| Feature { module: Some(name), option, impact, probe };
    let rule =
        |name, option, impact, rule| module(name, option, impact, Probe::Rule(NFPROTO_INET, rule));
    let new = Rule::default;
    let core = (Verdict::Failed, "weft cannot run");
    let nexthops = Probe::Nexthops;
    let mut features = vec![
        module("bridge", "CONFIG_BRIDGE", core, Probe::Link("bridge")),
        module("vxlan", "CONFIG_VXLAN", core, Probe::Link("vxlan")),
        module("veth", "CONFIG_VETH", core, Probe::Link("veth")),
        Feature { module: None, option: "nexthop objects", impact: core, probe: nexthops },
        rule("nf_tables", "CONFIG_NF_TABLES_INET", core, new().counter()),
        rule("nft_ct", "CONFIG_NFT_CT", core, new().established()),
        rule("nft_nat", "CONFIG_NFT_NAT", core, new().dnat_to(Ipv4Addr::LOCALHOST.into())),
        rule("nft_masq", "CONFIG_NFT_MASQ", core, new().masquerade(PortSelection::Random)),
    ];
    let effect = "`agent trace` and container names do not work, and a connection that a new policy \
                  denies is not reset";
    features.push(Feature {
        module: None,
        option: "nftables tables with an owner (NFT_TABLE_F_OWNER)",
        impact: (Verdict::Warning, effect),
        probe: Probe::OwnedTables,
    });
    if config.ranges.iter().any(|range| range.addr().is_ipv6()) {
        let impact = (Verdict::Failed, "pods cannot have IPv6 (is ipv6.disable=1 set?)");
        features.push(module("ipv6", "CONFIG_IPV6", impact, Probe::Ipv6));
    }
    if config.expect_npc {
        let impact = (Verdict::Failed, "weft cannot enforce network policy");
        features.push(rule("nft_limit", "CONFIG_NFT_LIMIT", impact, new().limit(1, 1)));
        features.push(rule("nft_log", "CONFIG_NFT_LOG", impact, new().log("weft", 0, 0)));
    }
    let has_balancer = config.load_balancer.is_enabled;
    if config.service_proxy == ServiceProxyMode::On || has_balancer {
        let impact = (Verdict::Failed, "weft cannot serve Services");
        features.push(rule(
            "nft_fib_inet",
            "CONFIG_NFT_FIB_INET",
            impact,
            new().destination_local(),
        ));
        let reject = new().reject_port_unreachable();
        features.push(rule("nft_numgen", "CONFIG_NFT_NUMGEN", impact, new().load_random(REG, 2)));
        features.push(rule("nft_reject_inet", "CONFIG_NFT_REJECT_INET", impact, reject));
    }
    if has_balancer {
        let impact = (Verdict::Failed, "the load balancer cannot run");
        let hash = new().load_priority(REG).hash(REG, 4, &(0..2), 0);
        let probe = Probe::Rule(NFPROTO_NETDEV, new().counter());
        features.push(rule("nft_hash", "CONFIG_NFT_HASH", impact, hash));
        features.push(Feature { module: None, option: "CONFIG_NF_TABLES_NETDEV", impact, probe });
        let impact = (Verdict::Failed, "the load balancer cannot answer ARP and NDP");
        let probe = Probe::Rule(NFPROTO_NETDEV, new().reply_to_arp([0; 6]));
        features.push(module("nft_fwd_netdev", "CONFIG_NFT_FWD_NETDEV", impact, probe));
    }
    if config.multicast != MulticastDomains::Off {
        let impact = (Verdict::Failed, "MULTICAST cannot work");
        let option = "CONFIG_NFT_DUP_IPV4 and IPV6";
        features.push(module("nft_dup_ipv4 nft_dup_ipv6", option, impact, Probe::Dup));
    }
    let without_wireguard = match config.encryption {
        EncryptionMode::Off => None,
        EncryptionMode::Prefer => Some((Verdict::Warning, "this node's traffic is not encrypted")),
        EncryptionMode::Require => Some((Verdict::Failed, "this node cannot reach other nodes")),
    };
    features.extend(
        without_wireguard
            .map(|impact| module("wireguard", "CONFIG_WIREGUARD", impact, Probe::WireGuard)),
    );
    features
}

pub(crate) fn check(config: &Config, report: &mut Report) {
    let version @ [major, minor, _] = linux::version();
    if version < OLDEST_TESTED_VERSION {
        let message = format!("Linux {major}.{minor} is older than any that weft is tested with");
        let fix = "use Linux 5.15 or later";
        report.add_with_fix(Check::Kernel, Verdict::Warning, message, fix);
    }
    if let Err(error) = check_features(config, report) {
        report.add(Check::Kernel, Verdict::Unknown, error);
    }
    let message = format!("Linux {major}.{minor} has the features that these settings need");
    report.conclude(Check::Kernel, message);
}

fn check_features(config: &Config, report: &mut Report) -> Result<(), DataplaneError> {
    for Feature { module, option, impact: (verdict, effect), probe } in needed_features(config) {
        let failed = |error| netlink_error(&format!("probe for {option}"), &error);
        let is_supported = match probe.run() {
            // Without the module nfnetlink, there is no netfilter socket to probe with.
            Err(error) if error.errno == EPROTONOSUPPORT => false,
            result => result.map_err(failed)?,
        };
        if !is_supported {
            let message = format!("the kernel lacks {option}: {effect}");
            report.add_with_fix(Check::Kernel, verdict, message, module_hint(module));
        }
    }
    if config.fast_path
        && let Some(obstacle) = fast_path_obstacle()?
    {
        let message = format!("the fast path is off for some or all connections: {obstacle}");
        let fix = "use another kernel, or accept a higher CPU use";
        report.add_with_fix(Check::Kernel, Verdict::Warning, message, fix);
    }
    Ok(())
}

fn module_hint(module: Option<&str>) -> String {
    const OTHER_KERNEL: &str = "use a kernel that was built with it";
    let Some(module) = module else { return OTHER_KERNEL.to_owned() };
    format!(
        "run `modprobe -a {module}` on the node. If that fails, reboot if the kernel was just \
         updated; otherwise install its extra modules package, or {OTHER_KERNEL}"
    )
}
