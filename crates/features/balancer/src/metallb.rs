//! `agent import-metallb`: converts MetalLB's custom resources to weft's.

use std::collections::BTreeSet;

use anyhow::{Context, Result, bail, ensure};
use serde_json::{Value, json};
use weft_config::LoadBalancerConfig;
use weft_proto::cidr::parse_cidr;

use crate::plan::routes::PASSWORD_SECRET;
use crate::resources::{API_VERSION, Resource};
use crate::settings::{Settings, ValidSpecs};
use crate::store::Objects;
use weft_kube::objects::{Labels, Selector};

/// The fields of each kind's `spec` that are converted, or that have a note or an error of their own.
/// Any other field is reported, including those that MetalLB adds later.
const HANDLED_FIELDS: [(&str, &str); 6] = [
    (
        "IPAddressPool",
        "addresses autoAssign avoidBuggyIPs serviceAllocation.priority serviceAllocation.namespaces \
         serviceAllocation.namespaceSelectors serviceAllocation.serviceSelectors",
    ),
    (
        "L2Advertisement",
        "ipAddressPools ipAddressPoolSelectors serviceSelectors nodeSelectors interfaces",
    ),
    (
        "BGPAdvertisement",
        "ipAddressPools ipAddressPoolSelectors serviceSelectors nodeSelectors peers localPref \
         communities aggregationLength aggregationLengthV6",
    ),
    (
        "BGPPeer",
        "peerAddress peerPort peerASN myASN localASN sourceAddress routerID password passwordSecret \
         holdTime ebgpMultiHop nodeSelectors bfdProfile enableGracefulRestart dualStackAddressFamily \
         vrf interface dynamicASN",
    ),
    ("BFDProfile", "transmitInterval receiveInterval detectMultiplier"),
    ("Community", "communities.name communities.value"),
];
/// The options that weft lacks, so that `false` loses nothing.
const UNSUPPORTED_OPTIONS: [&str; 3] = ["disableMP", "echoMode", "passiveMode"];

/// MetalLB's hold time if a BGPPeer sets none.
const DEFAULT_HOLD_TIME_S: u64 = 90;
const FORWARDING_NOTE: &str = "the pools have `forwarding: Proxy`, so pods and network policies see \
    the same client addresses as with MetalLB; for the clients' own addresses, and connections that \
    survive a failover, change it to `Symmetric` after the migration";

/// The result of [`convert`].
#[derive(Debug)]
pub struct Conversion {
    /// A `List` for `kubectl apply`.
    pub list: Value,
    /// What the operator must do or know in addition.
    pub notes: Vec<String>,
}

/// Converts the output of `kubectl get -o json`. Fails if weft cannot express a setting.
pub fn convert(input: &Value) -> Result<Conversion> {
    let items =
        input["items"].as_array().context("the input is not a list from `kubectl get -o json`")?;
    let mut converter = Converter { items, notes: Vec::new() };
    let (mut output, mut objects) = (Vec::new(), Objects::default());
    for item in items {
        converter.report_unhandled_fields(item);
        let (kind, spec, parsed) = match item["kind"].as_str() {
            Some("IPAddressPool") => {
                ("AddressPool", converter.convert_pool(item), &mut objects.pools)
            }
            Some("BGPPeer") => ("BGPRouter", converter.convert_peer(item), &mut objects.routers),
            Some("L2Advertisement" | "BGPAdvertisement" | "BFDProfile" | "Community") => continue,
            _ => {
                if text(&item["apiVersion"]).starts_with("metallb.io/") {
                    let (kind, name) = (text(&item["kind"]), name(item));
                    converter.notes.push(format!("{kind} {name} was ignored: the kind is unknown"));
                }
                continue;
            }
        };
        let mut spec =
            spec.with_context(|| format!("cannot convert {} {}", text(&item["kind"]), name(item)))?;
        spec.as_object_mut().into_iter().for_each(|it| it.retain(|_, value| !value.is_null()));
        let object = json!({"apiVersion": API_VERSION, "kind": kind, "metadata": {"name": name(item)}, "spec": spec});
        parsed.insert(name(item).to_owned(), serde_json::from_value::<Resource>(object.clone())?);
        output.push(object);
    }
    ensure!(!objects.pools.is_empty(), "the input has no IPAddressPool");
    if let Some(problem) =
        Settings::validate(&LoadBalancerConfig::default(), &objects, &[], &ValidSpecs::new())
            .problems
            .pop()
    {
        bail!("the result would be invalid: {}", problem.condition.message);
    }
    converter.notes.push(FORWARDING_NOTE.to_owned());
    Ok(Conversion {
        list: json!({"apiVersion": "v1", "kind": "List", "items": output}),
        notes: converter.notes,
    })
}

struct Converter<'a> {
    items: &'a [Value],
    notes: Vec<String>,
}

impl<'a> Converter<'a> {
    fn of_kind(&self, kind: &'static str) -> impl Iterator<Item = &'a Value> + use<'a> {
        self.items.iter().filter(move |it| it["kind"] == kind)
    }

    fn report_unhandled_fields(&mut self, object: &Value) {
        let Some((kind, handled)) = HANDLED_FIELDS.iter().find(|(kind, _)| object["kind"] == *kind)
        else {
            return;
        };
        let mut fields = BTreeSet::new();
        find_unhandled(&object["spec"], "", &Vec::from_iter(handled.split(' ')), &mut fields);
        for field in fields {
            let name = name(object);
            self.notes
                .push(format!("{kind} {name}: `{field}` was ignored: weft has no such setting"));
        }
    }

    /// Returns the specs of the advertisements of this kind that apply to a pool.
    fn advertisements(&self, kind: &'static str, pool: &Value) -> Result<Vec<&'a Value>> {
        let labels: Labels =
            serde_json::from_value(pool["metadata"]["labels"].clone()).unwrap_or_default();
        let mut found = Vec::new();
        for spec in self.of_kind(kind).map(|it| &it["spec"]) {
            let names = list(&spec["ipAddressPools"]);
            let selectors: Vec<Selector> =
                serde_json::from_value(json!(list(&spec["ipAddressPoolSelectors"])))?;
            if names.is_empty() && selectors.is_empty()
                || names.iter().any(|it| it == name(pool))
                || selectors.iter().any(|it| it.matches(&labels))
            {
                ensure!(
                    list(&spec["serviceSelectors"]).is_empty(),
                    "serviceSelectors in a {kind} are not supported"
                );
                found.push(spec);
            }
        }
        Ok(found)
    }

    fn convert_pool(&mut self, pool: &Value) -> Result<Value> {
        let (spec, allocation) = (&pool["spec"], &pool["spec"]["serviceAllocation"]);
        let (layer2, bgp) = (
            self.advertisements("L2Advertisement", pool)?,
            self.advertisements("BGPAdvertisement", pool)?,
        );
        for (field, host_route) in [("aggregationLength", 32), ("aggregationLengthV6", 128)] {
            ensure!(
                bgp.iter().all(|it| it[field].is_null() || it[field] == host_route),
                "{field} is not supported: weft announces host routes"
            );
        }
        let announce: Vec<_> = [("Layer2", &layer2), ("BGP", &bgp)]
            .into_iter()
            .filter(|(_, all)| !all.is_empty())
            .map(|(it, _)| it)
            .collect();
        if announce.is_empty() {
            self.notes.push(format!(
                "the pool {} has no advertisement in the input, so weft will not announce it",
                name(pool)
            ));
        }
        if !layer2.is_empty() && list(common_value(&layer2, "interfaces")?).is_empty() {
            self.notes.push(format!(
                "if the pool {} is outside the nodes' subnets, add `interfaces` to it: unlike MetalLB, \
                 weft does not answer ARP and NDP on all interfaces",
                name(pool)
            ));
        }
        if list(common_value(&layer2, "interfaces")?).len() > 1 {
            self.notes.push(format!(
                "the pool {} has several `interfaces`: unlike MetalLB, a node answers for an address \
                 on only one of them, so each LAN with clients needs a pool of its own",
                name(pool)
            ));
        }
        let aliases: Vec<_> =
            self.of_kind("Community").flat_map(|it| list(&it["spec"]["communities"])).collect();
        let resolve = |community: &'a Value| {
            aliases.iter().find(|it| it["name"] == *community).map_or(community, |it| &it["value"])
        };
        Ok(json!({
            "addresses": Vec::from_iter(list(&spec["addresses"]).iter().map(clear_host_bits)),
            "autoAssign": spec["autoAssign"],
            "avoidBuggyIPs": spec["avoidBuggyIPs"] == true,
            "priority": allocation["priority"].as_u64().filter(|it| *it > 0),
            "namespaces": allocation["namespaces"],
            "namespaceSelectors": allocation["namespaceSelectors"],
            "serviceSelectors": allocation["serviceSelectors"],
            "announce": announce,
            "forwarding": "Proxy",
            "nodeSelectors": common_value(&[&layer2[..], &bgp].concat(), "nodeSelectors")?,
            "interfaces": common_value(&layer2, "interfaces")?,
            "routers": common_value(&bgp, "peers")?,
            "localPreference": common_value(&bgp, "localPref")?,
            "communities": Vec::from_iter(list(common_value(&bgp, "communities")?).iter().map(resolve)),
        }))
    }

    fn convert_peer(&mut self, peer: &Value) -> Result<Value> {
        let (spec, name) = (&peer["spec"], name(peer));
        for field in ["vrf", "interface", "dynamicASN"] {
            ensure!(text(&spec[field]).is_empty(), "`{field}` is not supported");
        }
        let has_password = [&spec["password"], &spec["passwordSecret"]["name"]]
            .iter()
            .any(|it| !text(it).is_empty());
        if has_password {
            self.notes.push(format!("store the password of {name} under the key `{name}` in the Secret {PASSWORD_SECRET}, in weft's namespace"));
        }
        let has_graceful_restart = spec["enableGracefulRestart"] == true;
        if !has_graceful_restart {
            self.notes.push(format!(
                "{name} has no graceful restart, so it drops a node's routes while the agent restarts; \
                 to change that, remove `gracefulRestartSeconds: 0`"
            ));
        }
        let is_ipv6 = |address: &Value| text(address).contains(':');
        let mut ranges =
            self.of_kind("IPAddressPool").flat_map(|pool| list(&pool["spec"]["addresses"]));
        if spec["dualStackAddressFamily"] != true
            && ranges.any(|range| is_ipv6(range) != is_ipv6(&spec["peerAddress"]))
        {
            self.notes.push(format!(
                "in a dual-stack cluster, weft offers both IP families to {name}, as with \
                 `dualStackAddressFamily`; to prevent that, set `routers` in the pools"
            ));
        }
        let hold_time = spec["holdTime"]
            .as_str()
            .map(weft_config::parse_duration)
            .transpose()
            .map_err(anyhow::Error::msg)?;
        Ok(json!({
            "address": spec["peerAddress"],
            "port": spec["peerPort"],
            "asn": spec["peerASN"],
            "localASN": Some(&spec["localASN"]).filter(|asn| !asn.is_null() && **asn != 0).unwrap_or(&spec["myASN"]),
            "gracefulRestartSeconds": (!has_graceful_restart).then_some(0),
            "sourceAddress": spec["sourceAddress"],
            "localRouterID": spec["routerID"],
            "passwordKey": has_password.then_some(name),
            "holdTimeSeconds": hold_time.map(|it| it.as_secs()).filter(|it| *it > 0).unwrap_or(DEFAULT_HOLD_TIME_S),
            // MetalLB's native mode does not limit the TTL. BFD exists only in its FRR modes, which do.
            "multihop": spec["ebgpMultiHop"] == true || spec["bfdProfile"].is_null(),
            "nodeSelectors": spec["nodeSelectors"],
            "bfd": spec["bfdProfile"].as_str().map(|it| self.convert_bfd_profile(it)).transpose()?,
        }))
    }

    fn convert_bfd_profile(&mut self, profile: &str) -> Result<Value> {
        let found = self.of_kind("BFDProfile").find(|it| name(it) == profile);
        let spec =
            &found.with_context(|| format!("the input lacks the BFDProfile {profile}"))?["spec"];
        let number = |field: &str, default| spec[field].as_u64().unwrap_or(default);
        let (transmit, receive) = (number("transmitInterval", 300), number("receiveInterval", 300));
        let interval = transmit.max(receive);
        if transmit != receive {
            self.notes
                .push(format!("BFDProfile {profile}: weft uses {interval} ms in both directions"));
        }
        Ok(json!({"intervalMilliseconds": interval, "multiplier": number("detectMultiplier", 3)}))
    }
}

/// Collects the paths of the fields at or below `path` that have a value and are not `handled`.
fn find_unhandled(value: &Value, path: &str, handled: &[&str], found: &mut BTreeSet<String>) {
    let prefix = if path.is_empty() { String::new() } else { format!("{path}.") };
    let has_handled_parts = handled.iter().any(|field| field.starts_with(&prefix));
    match value {
        _ if handled.contains(&path) => {}
        Value::Null => {}
        Value::Bool(false) if UNSUPPORTED_OPTIONS.contains(&path) => {}
        Value::String(text) if text.is_empty() => {}
        Value::Array(items) => {
            for item in items {
                find_unhandled(item, path, handled, found);
            }
        }
        Value::Object(fields) if has_handled_parts => {
            for (name, field) in fields {
                find_unhandled(field, &format!("{prefix}{name}"), handled, found);
            }
        }
        _ => drop(found.insert(path.to_owned())),
    }
}

/// MetalLB reads a CIDR with host bits, such as `192.0.2.200/27`, as its whole network.
fn clear_host_bits(range: &Value) -> Value {
    parse_cidr(text(range)).map_or_else(|_| range.clone(), |cidr| json!(cidr.trunc().to_string()))
}

fn common_value<'a>(advertisements: &[&'a Value], field: &str) -> Result<&'a Value> {
    let first = advertisements.first().map_or(&Value::Null, |it| &it[field]);
    ensure!(
        advertisements.iter().all(|it| it[field] == *first),
        "its advertisements differ in `{field}`, but an AddressPool has one value for all"
    );
    Ok(first)
}

fn name(object: &Value) -> &str {
    text(&object["metadata"]["name"])
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

fn list(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}
