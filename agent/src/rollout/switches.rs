//! The variables whose default would turn off something that workloads depend on.

use weft_config::{Config, MulticastDomains, Source};
use weft_proto::api::Status;
use weft_proto::settings::EncryptionMode;

/// A variable that holds the rollout if it vanishes while its feature is in use.
pub(super) struct Switch {
    pub name: &'static str,
    /// The value with which an operator returns to the default on purpose.
    pub explicit_default: &'static str,
    /// Whether the running agent needs the variable.
    pub is_in_use: fn(&Config, &Status) -> bool,
    /// Whether the remaining settings keep the feature on, or turn it off on purpose.
    pub is_superseded: fn(&Config) -> bool,
}

impl Switch {
    const fn new(
        name: &'static str,
        explicit_default: &'static str,
        is_in_use: fn(&Config, &Status) -> bool,
    ) -> Self {
        Self { name, explicit_default, is_in_use, is_superseded: |_| false }
    }

    const fn unless(self, is_superseded: fn(&Config) -> bool) -> Self {
        Self { is_superseded, ..self }
    }
}

pub(super) const SWITCHES: [Switch; 11] = [
    Switch::new("LOAD_BALANCER", "off", serves_addresses)
        .unless(|it| it.load_balancer.is_enabled || is_given(it, "LOAD_BALANCER_RANGE")),
    Switch::new("LOAD_BALANCER_RANGE", "off", |config, status| {
        let balancer = &config.load_balancer;
        balancer.is_enabled && balancer.uses_node_addresses || serves_range(config, status)
    })
    .unless(|it| !it.load_balancer.is_enabled && is_given(it, "LOAD_BALANCER")),
    Switch::new("MULTICAST", "off", |config, status| {
        config.multicast != MulticastDomains::Off
            && status.multicast.as_ref().is_none_or(|it| it.group_count > 0)
    }),
    Switch::new("ENCRYPTION", "off", |it, _| it.encryption != EncryptionMode::Off),
    Switch::new("FIXED_ADDRESS_RANGES", "off", |it, _| !it.fixed_ranges.is_empty()),
    Switch::new("MASQUERADE", "on", |it, _| !it.masquerade),
    Switch::new("NO_MASQUERADE_CIDRS", "off", |it, _| !it.no_masquerade_cidrs.is_empty()),
    Switch::new("MASQUERADE_PORTS", "random", |it, _| it.masquerade_keeps_ports),
    Switch::new("EXPECT_NPC", "1", |it, status| !it.expect_npc && status.kubernetes.is_some()),
    Switch::new("POLICY_AUDIT", "off", |it, _| !it.policy_audit.is_empty()),
    Switch::new("FLOW_HISTORY", "off", |it, _| it.flow_history).unless(|it| it.flow_history),
];

fn is_given(config: &Config, name: &str) -> bool {
    config.values.iter().any(|it| it.name == name && it.source != Source::Default)
}

/// Until the load balancer has read its objects, any address may be in use.
fn serves_addresses(_: &Config, status: &Status) -> bool {
    status.load_balancer.as_ref().is_some_and(|it| !it.synced || !it.addresses.is_empty())
}

fn serves_range(config: &Config, status: &Status) -> bool {
    let is_in_range =
        |address| config.load_balancer.ranges.iter().any(|range| range.contains(address));
    status
        .load_balancer
        .as_ref()
        .is_some_and(|it| !it.synced || it.addresses.iter().any(|it| is_in_range(it.address)))
}
