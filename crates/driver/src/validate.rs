//! Checks what the user passed to Docker. Pure.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};

use anyhow::{Context, anyhow, bail, ensure};
use ipnet::{IpNet, Ipv4Net};
use weft_ipam::ledger::check_network_name;
use weft_proto::api::named_networks::Isolation;
use weft_proto::names::parse_mac;

use crate::protocol::{
    AddressRequest, CreateNetwork, DOCKER_OPTION_PREFIX, DRIVER_NAME, EndpointRequest, GATEWAY_KEY,
    MAC_OPTION, PoolData, RequestPool,
};
use crate::state::Network;

/// The pool that `RequestPool` returns if `--subnet` is missing. The error is left to
/// `CreateNetwork`, because only that call has the network's name, which is needed to suggest a
/// subnet. Any other placeholder might overlap a route, and Docker might then request pools
/// forever.
pub(crate) const PLACEHOLDER_POOL: IpNet = IpNet::V4(Ipv4Net::new_assert(Ipv4Addr::UNSPECIFIED, 0));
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

/// Returns the subnet of a pool.
pub(crate) fn pool(request: &RequestPool) -> anyhow::Result<IpNet> {
    ensure!(
        request.sub_pool.is_empty(),
        "--ip-range is not supported: omit it, because weft divides the subnet among the hosts"
    );
    if let Some(option) = request.options.keys().find(|key| !key.starts_with(DOCKER_OPTION_PREFIX))
    {
        bail!("unknown --ipam-opt {option:?}: the IPAM driver has no options");
    }
    if request.pool.is_empty() {
        ensure!(
            !request.v6,
            "--ipv6 needs a --subnet that is a part of the IPv6 pod CIDR (IPALLOC_RANGE)"
        );
        return Ok(PLACEHOLDER_POOL);
    }
    request.pool.parse().with_context(|| format!("--subnet {:?} is not a CIDR", request.pool))
}

/// Returns the network to create. Its subnets include [`PLACEHOLDER_POOL`] if `--subnet` is missing.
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
    let subnets = pools().map(PoolData::subnet).collect();
    network_with_options(subnets, &request.options.generic, request.options.internal)
}

/// Builds a network from its `-o` options.
pub(crate) fn network_with_options(
    mut subnets: Vec<IpNet>,
    options: &BTreeMap<String, String>,
    internal: bool,
) -> anyhow::Result<Network> {
    let is_known = |key: &str| key == "name" || ENGINE_OPTIONS.contains(&key);
    if let Some(option) = options.keys().find(|key| !is_known(key)) {
        let hint = if option.ends_with("mtu") { ", and the MTU is the agent's" } else { "" };
        bail!("unknown option {option:?}: the only option is -o name=NAME{hint}");
    }
    let name = options.get("name").context(
        "add -o name=NAME (in Compose, `driver_opts: {name: NAME}`), with the same name on every \
         host: Docker does not tell a driver the name of its network",
    )?;
    check_network_name(name).map_err(|why| anyhow!("-o name: {why}"))?;
    subnets.sort_unstable();
    let isolation = if internal { Isolation::Internal } else { Isolation::Isolated };
    Ok(Network { name: name.clone(), subnets, isolation })
}

/// Returns the MAC of the endpoint that needs an address, and the address if the user chose it.
pub(crate) fn address(request: &AddressRequest) -> anyhow::Result<([u8; 6], Option<IpAddr>)> {
    if request.options.get("RequestAddressType").is_some_and(|kind| kind == GATEWAY_KEY) {
        ensure!(
            request.address.is_empty(),
            "--gateway is not supported: omit it, because the network needs no gateway"
        );
        bail!("--ipam-driver weft works only with --driver weft");
    }
    // Docker sends a MAC for every endpoint.
    let mac = request.options.get(MAC_OPTION).context(
        "--aux-address is not supported: omit it, or choose a subnet without that address",
    )?;
    Ok((unicast_mac(mac)?, optional_address(&request.address)?))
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
    fn a_pool_is_a_subnet_and_nothing_else() {
        let check = |request| pool(&parse(request));
        let given = check(json!({"Pool": "10.40.0.0/24", "SubPool": "", "Options": null}));
        assert_eq!(given.unwrap().to_string(), "10.40.0.0/24");
        assert_eq!(check(json!({"Pool": ""})).unwrap(), PLACEHOLDER_POOL);
        assert_refused(check(json!({"V6": true})), "--subnet");
        assert_refused(check(json!({"SubPool": "10.40.0.0/25"})), "--ip-range");
        assert_refused(check(json!({"Options": {"a": "b"}})), "--ipam-opt \"a\"");
    }

    #[test]
    fn a_network_needs_the_ipam_driver_and_a_name() {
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
        let expected = Network { name: "app".into(), subnets, isolation: Isolation::Internal };
        assert_eq!(network(&parse(good.clone())).unwrap(), expected);
        let options = |generic: Value| json!({"com.docker.network.generic": generic});
        let two = json!([data("weft", "10.40.0.0/24"), data("weft", "10.40.1.0/24")]);
        for (field, value, text) in [
            ("NetworkID", json!("b".repeat(25)), "Swarm"),
            ("IPv4Data", json!([data("LocalDefault", "172.18.0.0/16")]), "--ipam-driver weft"),
            ("IPv4Data", two, "only one --subnet"),
            ("Options", Value::Null, "add -o name=NAME"),
            ("Options", options(Value::Null), "add -o name=NAME"),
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
    fn only_endpoints_get_addresses() {
        let check = |wanted: &str, options: Value| {
            address(&parse(
                json!({"PoolID": "10.40.0.0/24", "Address": wanted, "Options": options}),
            ))
        };
        let with_mac = |mac: &str| json!({MAC_OPTION: mac});
        let gateway = json!({"RequestAddressType": GATEWAY_KEY});
        assert_eq!(check("", with_mac("02:00:00:00:00:07")).unwrap(), ([2, 0, 0, 0, 0, 7], None));
        assert_refused(check("", with_mac("01:00:5e:00:00:01")), "unicast");
        assert_refused(check("", gateway.clone()), "--driver weft");
        assert_refused(check("10.40.0.1", gateway), "--gateway");
        assert_refused(check("10.40.0.1", Value::Null), "--aux-address");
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
