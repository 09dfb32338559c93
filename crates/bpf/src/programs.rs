//! Builds the bundle of the fast path.

use weft_proto::Family;

use crate::bundle::{Bundle, MapSpec, ProgramSpec, TcxHook};
use crate::layout::{Layout, STATE_SIZE, TABLE_BITS};
use crate::program::{self, ARRIVAL_SIZE, Maps, Side};

/// The parameters of the fast path's eBPF programs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Config {
    /// Whether to add the maps and programs for IPv6.
    pub ipv6: bool,
    /// The ifindex of the uplink, if programs should be attached to it.
    pub uplink: Option<u32>,
    /// The UDP port of the tunnel.
    pub vxlan_port: u16,
    /// The TTL in the outer headers of the tunnel.
    pub tunnel_ttl: u8,
    /// The tc priority with which an nftables rule selects a packet for learning.
    pub learn_priority: u32,
    /// Whether to deliver packets to pods with `bpf_redirect_peer` instead of `bpf_redirect`.
    pub redirect_peer: bool,
}

impl Config {
    /// Returns the IP families that get maps and programs, in the order of the bundle.
    pub fn families(self) -> impl Iterator<Item = Family> {
        Family::ALL.into_iter().filter(move |family| self.ipv6 || !family.is_ipv6())
    }
}

/// Builds the bundle of all eBPF maps and programs of the fast path. Its order is: the shared
/// state, two maps and three programs for each family, then the programs for the uplink.
pub fn build_bundle(config: Config) -> Vec<u8> {
    fn spec(code: &[[u8; 8]]) -> ProgramSpec<'_> {
        ProgramSpec { code, btf_type: 0, line_info: &[] }
    }
    let map = |(map_type, flags), value_size, max_entries| MapSpec {
        map_type,
        value_size,
        max_entries,
        flags,
        btf_types: [0; 2],
    };
    let (mappable, per_cpu) = ((2, 1 << 10), (6, 0));
    let (mut bundle, mut families) = (Bundle::default(), Vec::new());
    let state = bundle.add_map("weft_state", &map(mappable, STATE_SIZE, 1)).cast_signed();
    for layout in config.families().map(Layout::of) {
        let flows = map(mappable, layout.entry_len() as u32, 1 << TABLE_BITS);
        let flows = bundle.add_map("weft_flows", &flows).cast_signed();
        let arrival = bundle.add_map("weft_arrival", &map(per_cpu, ARRIVAL_SIZE, 1)).cast_signed();
        let maps = Maps { flows, state, arrival };
        bundle.add_program("weft_take", &spec(&program::forward(maps, layout, config)));
        for side in [Side::Pod, Side::Tunnel] {
            bundle.add_program("weft_learn", &spec(&program::learn(maps, layout, side, config)));
        }
        families.extend(config.uplink.map(|device| (maps, layout, device)));
    }
    for (maps, layout, device) in families {
        let code = program::learn_outer(maps, layout, config);
        bundle.add_tcx_program("weft_outer", &spec(&code), device, TcxHook::Egress);
        let code = program::decapsulate(maps, layout, config);
        bundle.add_tcx_program("weft_decap", &spec(&code), device, TcxHook::Ingress);
    }
    bundle.finish(&[])
}
