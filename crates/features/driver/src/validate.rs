//! Checks what the user passed to Docker. Pure.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};

use anyhow::{Context, anyhow, bail, ensure};
use ipnet::{IpNet, Ipv4Net};
use weft_ipam::ledger::check_network_name;
use weft_proto::api::named_networks::{Isolation, MAX_EXCLUDED_ADDRESSES};
use weft_proto::cidr::parse_cidr;
use weft_proto::names::parse_mac;

use crate::protocol::{
    AddressRequest, CreateNetwork, DOCKER_OPTION_PREFIX, DRIVER_NAME, EndpointRequest, MAC_OPTION,
    NetworkOptions, PoolData, PoolId, RequestPool,
};
use crate::state::Network;

/// Contains the pools that stand for a missing `--subnet`. Only `CreateNetwork` has the network's name,
/// which determines the subnet, and Docker has stored the pool by then.
const PLACEHOLDERS: IpNet = IpNet::V4(Ipv4Net::new_assert(Ipv4Addr::UNSPECIFIED, 8));
/// Options that Docker passes on to the driver, but implements itself.
const ENGINE_OPTIONS: [&str; 4] = [
    "com.docker.network.enable_ipv4",
    "com.docker.network.enable_ipv6",
    "com.docker.network.advertise_addr_nmsgs",
    "com.docker.network.advertise_addr_ms",
];
/// Length of the ID of a local network. Swarm's IDs are shorter.
const LOCAL_ID_LEN: usize = 64;

pub(crate) const SWARM_UNSUPPORTED: &str =
    "Swarm networks are not supported: omit --scope, and create the network on each host";

pub(crate) fn is_placeholder(pool: IpNet) -> bool {
    PLACEHOLDERS.contains(&pool)
}

/// Returns the ID of a new pool. Without `--subnet`, it is a placeholder that is made from `random`.
pub(crate) fn pool(request: &RequestPool, random: [u8; 3]) -> anyhow::Result<PoolId> {
    if let Some(option) = request.options.keys().find(|key| !key.starts_with(DOCKER_OPTION_PREFIX))
    {
        bail!("unknown --ipam-opt {option:?}: the IPAM driver has no options");
    }
    if request.pool.is_empty() {
        ensure!(
            !request.v6,
            "--ipv6 needs a --subnet that is a part of the IPv6 pod CIDR (IPALLOC_RANGE)"
        );
        ensure!(request.sub_pool.is_empty(), "--ip-range needs a --subnet");
        let [a, b, c] = random;
        return Ok(PoolId { subnet: IpAddr::from([0, a, b, c]).into(), range: None });
    }
    let parse = |flag: &str, text: &str| -> anyhow::Result<IpNet> {
        parse_cidr(text).with_context(|| format!("{flag} {text:?} is not a CIDR"))
    };
    let subnet = parse("--subnet", &request.pool)?;
    ensure!(subnet == subnet.trunc(), "{subnet} is not aligned: did you mean {}?", subnet.trunc());
    ensure!(!is_placeholder(subnet), "--subnet {subnet} is not inside the pod CIDR");
    let range = (!request.sub_pool.is_empty()).then(|| parse("--ip-range", &request.sub_pool));
    let range = range.transpose()?.map(|range| range.trunc());
    if let Some(range) = range.filter(|range| !subnet.contains(range)) {
        bail!("--ip-range {range} is not a part of --subnet {subnet}");
    }
    Ok(PoolId { subnet, range })
}

/// Returns the network to create.
pub(crate) fn network(request: &CreateNetwork) -> anyhow::Result<Network> {
    ensure!(request.id.len() == LOCAL_ID_LEN, SWARM_UNSUPPORTED);
    let pools = || request.ipv4.iter().chain(&request.ipv6);
    ensure!(
        pools().all(|data| data.address_space == DRIVER_NAME),
        "add --ipam-driver weft (in Compose, `ipam: {{driver: weft}}`): otherwise each host would \
         assign the same addresses"
    );
    ensure!(
        request.ipv4.len() <= 1 && request.ipv6.len() <= 1,
        "a network can have only one --subnet per address family"
    );
    let NetworkOptions { generic, internal } = &request.options;
    network_with_options(&Vec::from_iter(pools().cloned()), generic, *internal)
}

/// Builds a network from its pools and its `-o` options.
pub(crate) fn network_with_options(
    pools: &[PoolData],
    options: &BTreeMap<String, String>,
    internal: bool,
) -> anyhow::Result<Network> {
    let is_known = |key: &str| key == "name" || ENGINE_OPTIONS.contains(&key);
    if let Some(option) = options.keys().find(|key| !is_known(key)) {
        let hint = if option.ends_with("mtu") { ", and the MTU is the agent's" } else { "" };
        bail!("unknown option {option:?}: the only option is -o name=NAME{hint}");
    }
    let reserved = Vec::from_iter(pools.iter().flat_map(PoolData::reserved));
    ensure!(
        reserved.len() <= MAX_EXCLUDED_ADDRESSES,
        "a network can have at most {MAX_EXCLUDED_ADDRESSES} values of --aux-address"
    );
    let mut subnets = Vec::from_iter(pools.iter().map(PoolData::subnet));
    subnets.sort_unstable();
    let placeholder = subnets.first().copied().filter(|pool| is_placeholder(*pool));
    if placeholder.is_some() {
        ensure!(subnets.len() == 1, "add an IPv4 --subnet, as a network with --ipv6 needs both");
        subnets.clear();
    }
    let name = options.get("name").cloned().or_else(|| subnets.first().map(name_of_subnet));
    let name = name.context(
        "add -o name=NAME (in Compose, `driver_opts: {name: NAME}`) or --subnet, with the same \
         value on every host: Docker does not tell a driver the name of its network",
    )?;
    check_network_name(&name).map_err(|why| anyhow!("-o name: {why}"))?;
    let isolation = if internal { Isolation::Internal } else { Isolation::Isolated };
    Ok(Network { placeholder, reserved, ..Network::new(&name, subnets, isolation) })
}

/// Returns the name of a network that has no `-o name`, such as `10.47.1.0-24`.
fn name_of_subnet(subnet: &IpNet) -> String {
    subnet.to_string().replace(':', "_").replace('/', "-")
}

/// What Docker wants from `RequestAddress`.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum AddressUse {
    /// The address of the endpoint with this MAC. It is given if the user chose it.
    Endpoint([u8; 6], Option<IpAddr>),
    /// `--gateway` or `--aux-address` of a new network.
    Reserved(IpAddr),
}

pub(crate) fn address(request: &AddressRequest) -> anyhow::Result<AddressUse> {
    let (address, subnet) = (optional_address(&request.address)?, request.pool.subnet);
    // Docker sends a MAC for every endpoint.
    if let Some(mac) = request.options.get(MAC_OPTION) {
        return Ok(AddressUse::Endpoint(unicast_mac(mac)?, address));
    }
    // Docker asks for any address as a gateway only on behalf of other network drivers.
    let address = address.context("--ipam-driver weft works only with --driver weft")?;
    ensure!(
        subnet.contains(&address),
        "--gateway and --aux-address need a --subnet with {address}"
    );
    Ok(AddressUse::Reserved(address))
}

/// Returns the MAC and the addresses of a new endpoint.
pub(crate) fn interface(request: &EndpointRequest) -> anyhow::Result<([u8; 6], Vec<IpAddr>)> {
    if let Some(option) = request.options.keys().find(|key| !key.starts_with(DOCKER_OPTION_PREFIX))
    {
        bail!("unknown --driver-opt {option:?}: endpoints have no options");
    }
    let interface = &request.interface;
    let mut addresses = Vec::new();
    for cidr in [&interface.address, &interface.address_ipv6] {
        addresses.extend(optional_address(cidr.split('/').next().unwrap_or_default())?);
    }
    ensure!(!addresses.is_empty(), "the container has no address in this network");
    Ok((unicast_mac(&interface.mac_address)?, addresses))
}

pub(crate) fn optional_address(text: &str) -> anyhow::Result<Option<IpAddr>> {
    let address = (!text.is_empty()).then(|| text.parse()).transpose();
    address.with_context(|| format!("{text:?} is not an IP address"))
}

fn unicast_mac(text: &str) -> anyhow::Result<[u8; 6]> {
    let mac = parse_mac(text).filter(|mac| mac[0] & 1 == 0 && *mac != [0; 6]);
    mac.with_context(|| format!("--mac-address {text:?} is not a unicast Ethernet address"))
}

#[cfg(test)]
mod tests {
    use serde::de::DeserializeOwned;
    use serde_json::{Value, json};

    use super::*;

    fn parse<T: DeserializeOwned>(value: Value) -> T {
        serde_json::from_value(value).unwrap()
    }

    #[track_caller]
    fn assert_refused<T: std::fmt::Debug>(result: anyhow::Result<T>, text: &str) {
        let error = format!("{:#}", result.unwrap_err());
        assert!(error.contains(text), "{error}");
    }

    #[test]
    fn a_pool_is_a_subnet_with_an_optional_range() {
        let check = |request| pool(&parse(request), [1, 2, 3]);
        let with_range = |range: &str| check(json!({"Pool": "10.40.0.0/24", "SubPool": range}));
        assert_eq!(with_range("").unwrap().to_string(), "10.40.0.0/24");
        let id = with_range("10.40.0.130/25").unwrap();
        assert_eq!(id.to_string(), "10.40.0.0/24,10.40.0.128/25");
        assert_eq!(PoolId::try_from(id.to_string()), Ok(id));
        assert!(is_placeholder(check(json!({"Pool": "", "Options": null})).unwrap().subnet));
        assert_refused(with_range("10.40.1.0/25"), "not a part of");
        assert_refused(check(json!({"Pool": "10.40.0.1/24"})), "did you mean 10.40.0.0/24");
        assert_refused(check(json!({"V6": true})), "--subnet");
        assert_refused(check(json!({"SubPool": "10.40.0.0/25"})), "--ip-range needs");
        assert_refused(check(json!({"Options": {"a": "b"}})), "--ipam-opt \"a\"");
    }

    #[test]
    fn a_network_needs_the_ipam_driver_and_valid_options() {
        let data = |space, pool| json!({"AddressSpace": space, "Pool": pool});
        let good = json!({
            "NetworkID": "a".repeat(64),
            "Options": {
                "com.docker.network.internal": true,
                "com.docker.network.generic":
                    {"name": "app", "com.docker.network.enable_ipv6": "true"},
            },
            "IPv4Data": null,
            "IPv6Data": [data("weft", "fd00:1::/64")],
        });
        let subnets = vec!["fd00:1::/64".parse().unwrap()];
        let expected = Network::new("app", subnets, Isolation::Internal);
        assert_eq!(network(&parse(good.clone())).unwrap(), expected);
        let options = |generic: Value| json!({"com.docker.network.generic": generic});
        let two = json!([data("weft", "10.40.0.0/24"), data("weft", "10.40.1.0/24")]);
        for (field, value, text) in [
            ("NetworkID", json!("b".repeat(25)), "Swarm"),
            ("IPv4Data", json!([data("LocalDefault", "172.18.0.0/16")]), "--ipam-driver weft"),
            ("IPv4Data", two, "only one --subnet"),
            ("IPv4Data", json!([data("weft", "0.1.2.3/32")]), "add an IPv4 --subnet"),
            ("Options", options(json!({"name": "a/b"})), "-o name:"),
            ("Options", options(json!({"nmae": "app"})), "unknown option \"nmae\""),
            ("Options", options(json!({"com.docker.network.driver.mtu": "1400"})), "MTU"),
        ] {
            let mut request = good.clone();
            request[field] = value;
            assert_refused(network(&parse(request)), text);
        }
    }

    #[test]
    fn a_network_needs_a_name_or_a_subnet() {
        let check = |gateway: &str, options: Value| {
            let pool = json!({"AddressSpace": "weft", "Pool": "0.0.0.0/0", "Gateway": gateway});
            let options = json!({"com.docker.network.generic": options});
            network(&parse(
                json!({"NetworkID": "a".repeat(64), "Options": options, "IPv4Data": [pool]}),
            ))
        };
        let unnamed = check("10.40.0.254/24", Value::Null).unwrap();
        assert_eq!(unnamed.name, "10.40.0.0-24");
        assert_eq!(unnamed.reserved, [IpAddr::from([10, 40, 0, 254])]);
        let named = check("0.1.2.3/32", json!({"name": "app"})).unwrap();
        assert!(named.subnets.is_empty() && named.reserved.is_empty());
        assert!(named.has_pool("0.1.2.3/32".parse().unwrap()));
        assert_refused(check("0.1.2.3/32", Value::Null), "add -o name=NAME");
    }

    #[test]
    fn an_address_is_for_an_endpoint_or_is_reserved() {
        let check = |wanted: &str, options: Value| {
            address(&parse(
                json!({"PoolID": "10.40.0.0/24", "Address": wanted, "Options": options}),
            ))
        };
        let with_mac = |mac: &str| json!({MAC_OPTION: mac});
        let gateway = json!({"RequestAddressType": crate::protocol::GATEWAY_KEY});
        assert_eq!(
            check("", with_mac("02:00:00:00:00:07")).unwrap(),
            AddressUse::Endpoint([2, 0, 0, 0, 0, 7], None)
        );
        assert_refused(check("", with_mac("01:00:5e:00:00:01")), "unicast");
        assert_refused(check("", gateway.clone()), "--driver weft");
        assert_eq!(
            check("10.40.0.1", gateway).unwrap(),
            AddressUse::Reserved([10, 40, 0, 1].into())
        );
        assert_refused(check("10.40.1.1", Value::Null), "--aux-address need a --subnet");
    }

    #[test]
    fn an_endpoint_has_only_dockers_options() {
        let check = |option: &str| {
            interface(&parse(json!({
                "NetworkID": "n", "EndpointID": "e", "Options": {option: []},
                "Interface":
                    {"Address": "", "AddressIPv6": "fd00::5/64", "MacAddress": "02:00:00:00:00:07"},
            })))
        };
        let (_, addresses) = check("com.docker.network.portmap").unwrap();
        assert_eq!(addresses, ["fd00::5".parse::<IpAddr>().unwrap()]);
        assert_refused(check("vlan"), "--driver-opt \"vlan\"");
    }
}
