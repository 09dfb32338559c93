//! The nftables chains that translate a container's second address. Pure.

use std::net::{IpAddr, Ipv4Addr};

use ipnet::{IpNet, Ipv4Net};
use weft_netlink::uapi::{IPPROTO_TCP, NF_ACCEPT};
use weft_nftables::chain::ChainSpec;
use weft_nftables::expr::Rule;
use weft_nftables::layout::Stage;
use weft_nftables::layout::signals::GATEWAY_MARK;
use weft_proto::Family;

/// Multicast, the reserved addresses and the limited broadcast address.
const NOT_UNICAST: IpNet = IpNet::V4(Ipv4Net::new_assert(Ipv4Addr::new(224, 0, 0, 0), 3));

/// An interface of a container.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Interface {
    pub index: u32,
    /// The address, with the prefix length of its subnet.
    pub address: IpNet,
    pub mtu: u32,
}

/// The two interfaces between which a container's packets are translated.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Layout {
    /// The interface in a weft network.
    pub first: Interface,
    /// The interface on `docker_gwbridge`.
    pub second: Interface,
    /// The host's address on `docker_gwbridge`.
    pub host: IpAddr,
    /// True if the second address is on no interface, and the default route uses the first interface.
    pub is_hidden: bool,
}

impl Layout {
    /// Returns the first host address of the weft network, which no container has.
    pub(super) fn gateway(&self) -> IpAddr {
        let subnet = self.first.address;
        subnet.hosts().next().unwrap_or(subnet.network())
    }

    /// Returns the chains. They match interfaces by index, so they have no effect on an interface that later
    /// gets the same name.
    pub(super) fn chains(&self) -> Vec<ChainSpec> {
        let Self { first, second, .. } = *self;
        let ipv4 = || Rule::default().family(Family::V4);
        let arriving = || ipv4().iif_index(second.index);
        let published = || arriving().destination(second.address.addr().into());
        let dnat = |rule: Rule| rule.dnat_to(first.address.addr());
        if !self.is_hidden {
            // Only a connection that would be refused gets DNAT. The container's firewall and routing rules may
            // expect the second address, as those of VPN clients do.
            // A UDP server on all addresses would reply from the second address, which does not match the
            // translated flow.
            let tcp = || published().l4proto(IPPROTO_TCP);
            let rules = [tcp().has_socket().verdict(NF_ACCEPT, None), dnat(tcp())];
            return vec![ChainSpec::at(Stage::GatewayDnat, rules)];
        }
        let egress = || ipv4().not_destination(first.address.trunc()).not_destination(NOT_UNICAST);
        let to_gateway = || ipv4().destination(self.gateway().into());
        // A route through another container, such as a VPN client, must not lead to the host instead.
        let via_gateway = egress().oif_index(first.index).next_hop(self.gateway());
        let mark = |rule: Rule| rule.set_mark_bits(GATEWAY_MARK);
        let leaving = ipv4().oif_index(second.index).load_fixed_address(second.address.addr());
        vec![
            ChainSpec::at(Stage::GatewayDnat, [dnat(published())]),
            // Reverse path filtering uses the mark of an arriving packet.
            ChainSpec::at(
                Stage::GatewayPrerouting,
                [arriving(), egress().routed_via_index(first.index)].map(mark),
            ),
            ChainSpec::at(Stage::GatewayOutput, [via_gateway, to_gateway()].map(mark)),
            ChainSpec::at(Stage::GatewayOutputDnat, [to_gateway().dnat_to(self.host)]),
            ChainSpec::at(Stage::GatewaySnat, [leaving.snat_to_loaded(Family::V4)]),
        ]
    }
}
