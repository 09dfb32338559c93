//! `agent import-metallb`: converts MetalLB's custom resources to weft's.

use anyhow::{Context, Result, bail, ensure};
use ipnet::IpNet;
use serde_json::{Value, json};
use weft_config::LoadBalancerConfig;

use crate::plan::routes::PASSWORD_SECRET;
use crate::resources::{API_VERSION, Resource, Selector};
use crate::settings::{Settings, ValidSpecs};
use crate::store::Objects;
use weft_kube::objects::Labels;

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
        let hold_time = spec["holdTime"]
            .as_str()
            .map(weft_config::parse_duration)
            .transpose()
            .map_err(anyhow::Error::msg)?;
        Ok(json!({
            "address": spec["peerAddress"],
            "port": spec["peerPort"],
            "asn": spec["peerASN"],
            "localASN": spec["myASN"],
            "sourceAddress": spec["sourceAddress"],
            "localRouterID": spec["routerID"],
            "passwordKey": has_password.then_some(name),
            "holdTimeSeconds": hold_time.map(|it| it.as_secs()).filter(|it| *it > 0),
            "multihop": spec["ebgpMultiHop"],
            "nodeSelectors": spec["nodeSelectors"],
            "bfd": spec["bfdProfile"].as_str().map(|it| self.convert_bfd_profile(it)).transpose()?,
        }))
    }

    fn convert_bfd_profile(&self, profile: &str) -> Result<Value> {
        let found = self.of_kind("BFDProfile").find(|it| name(it) == profile);
        let spec =
            &found.with_context(|| format!("the input lacks the BFDProfile {profile}"))?["spec"];
        let number = |field: &str, default| spec[field].as_u64().unwrap_or(default);
        let interval = number("transmitInterval", 300).max(number("receiveInterval", 300));
        Ok(json!({"intervalMilliseconds": interval, "multiplier": number("detectMultiplier", 3)}))
    }
}

/// MetalLB reads a CIDR with host bits, such as `192.0.2.200/27`, as its whole network.
fn clear_host_bits(range: &Value) -> Value {
    text(range)
        .parse::<IpNet>()
        .map_or_else(|_| range.clone(), |cidr| json!(cidr.trunc().to_string()))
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
