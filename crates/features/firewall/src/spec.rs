//! Parses and validates NodeFirewall objects. `deploy/crds.yaml` documents their fields.
//!
//! Unknown fields and nulls are errors, because a rule that has lost its `from` admits everyone.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use anyhow::{Context, Result, bail, ensure};
use ipnet::IpNet;
use serde_json::Value;
use weft_kube::objects::Selector;
use weft_netlink::uapi::{IPPROTO_SCTP, IPPROTO_TCP, IPPROTO_UDP};
use weft_proto::api::firewall::FirewallMode;
use weft_proto::cidr;

use crate::rules::{Grant, Rules};

pub(crate) const API_VERSION: &str = "weft.io/v1alpha1";
pub(crate) const KIND: &str = "NodeFirewall";
/// The fields of a `spec`.
pub(crate) const FIELDS: [&str; 6] =
    ["mode", "nodeSelector", "adminFrom", "adminPorts", "trustedInterfaces", "allow"];
/// The protocols that have ports.
pub(crate) const PROTOCOLS: [(&str, u8); 3] =
    [("TCP", IPPROTO_TCP), ("UDP", IPPROTO_UDP), ("SCTP", IPPROTO_SCTP)];

pub(crate) const MAX_OBJECTS: usize = 64;
const MAX_GRANTS: usize = 16_384;
/// The kernel evaluates these grants one by one, for each new connection.
const MAX_UNHASHED_GRANTS: usize = 256;
const MAX_ADMIN_SOURCES: usize = 256;
const MAX_ADMIN_PORTS: usize = 16;
const MAX_INTERFACES: usize = 32;
const MAX_INTERFACE_NAME_LEN: usize = 15;

/// The `spec` of each NodeFirewall, by name.
pub type Documents = BTreeMap<String, Value>;

/// Validates the objects of a file.
pub fn read_documents(objects: Vec<Value>) -> Result<Documents> {
    ensure!(!objects.is_empty(), "there is no {KIND}");
    ensure!(objects.len() <= MAX_OBJECTS, "there are more than {MAX_OBJECTS} objects");
    let mut documents = Documents::new();
    for object in objects {
        ensure!(
            object["apiVersion"] == API_VERSION && object["kind"] == KIND,
            "every object must have `apiVersion: {API_VERSION}` and `kind: {KIND}`"
        );
        check_fields(&object, &["apiVersion", "kind", "metadata", "spec", "status"])?;
        let name = object["metadata"]["name"].as_str().context("metadata.name is missing")?;
        parse_version(name, &object["spec"])?;
        let is_new = documents.insert(name.to_owned(), object["spec"].clone()).is_none();
        ensure!(is_new, "two objects have the name {name:.80}");
    }
    Ok(documents)
}

/// One version of an object.
pub(crate) struct Version {
    pub selector: Selector,
    pub rules: Rules,
}

pub(crate) fn parse_version(name: &str, spec: &Value) -> Result<Version> {
    let parse = || -> Result<_> {
        check_fields(spec, &FIELDS).context("spec")?;
        let selector = spec.get("nodeSelector").map(parse_selector).transpose();
        let selector = selector.context("nodeSelector")?.unwrap_or_default();
        Ok(Version { selector, rules: parse_rules(spec)? })
    };
    parse().with_context(|| format!("{KIND} {name:.80}"))
}

/// Adds up objects, whichever nodes they select.
pub(crate) fn add_up<'a>(
    objects: impl IntoIterator<Item = (&'a String, &'a Value)>,
) -> Result<Rules> {
    let mut sum = Rules::default();
    for (name, spec) in objects {
        sum.add(parse_version(name, spec)?.rules);
    }
    check_limits(&sum)?;
    Ok(sum)
}

fn parse_selector(value: &Value) -> Result<Selector> {
    check_fields(value, &["matchLabels", "matchExpressions"])?;
    Ok(serde_json::from_value(value.clone())?)
}

fn parse_rules(spec: &Value) -> Result<Rules> {
    let mode = match spec["mode"].as_str() {
        Some("Audit") => FirewallMode::Audit,
        Some("Enforce") => FirewallMode::Enforce,
        _ => bail!("mode must be Audit or Enforce"),
    };
    let mut grants = Vec::new();
    parse_list(spec, "allow", |rule| add_grants(rule, &mut grants))?;
    let rules = Rules {
        mode,
        admin_from: parse_list(spec, "adminFrom", parse_cidr)?,
        extra_admin_ports: parse_list(spec, "adminPorts", |port| parse_port(&as_text(port)))?
            .unwrap_or_default(),
        trusted_interfaces: parse_list(spec, "trustedInterfaces", parse_interface)?
            .unwrap_or_default(),
        grants: grants.into_iter().collect(),
    };
    check_limits(&rules)?;
    Ok(rules)
}

pub(crate) fn check_limits(rules: &Rules) -> Result<()> {
    let unhashed = rules.grants.iter().filter(|grant| grant.hashed_port().is_none());
    for (count, limit, what) in [
        (rules.grants.len(), MAX_GRANTS, "combinations of a port and a source"),
        (
            unhashed.count(),
            MAX_UNHASHED_GRANTS,
            "combinations with a port range, a protocol number or `to`",
        ),
        (rules.admin_sources().len(), MAX_ADMIN_SOURCES, "items in adminFrom"),
        (rules.extra_admin_ports.len(), MAX_ADMIN_PORTS, "adminPorts"),
        (rules.trusted_interfaces.len(), MAX_INTERFACES, "trustedInterfaces"),
    ] {
        ensure!(count <= limit, "there are more than {limit} {what}");
    }
    Ok(())
}

fn add_grants(rule: &Value, grants: &mut Vec<Grant>) -> Result<()> {
    check_fields(rule, &["protocol", "ports", "from", "to"])?;
    let protocol = rule.get("protocol").map_or(Ok(IPPROTO_TCP), parse_protocol)?;
    let has_ports = PROTOCOLS.iter().any(|(_, number)| *number == protocol);
    ensure!(
        has_ports == rule.get("ports").is_some(),
        "TCP, UDP and SCTP need `ports`, and other protocols must not have them"
    );
    let port_ranges = parse_restriction(rule, "ports", parse_port_range)?;
    let sources = parse_restriction(rule, "from", parse_cidr)?;
    let destinations = parse_restriction(rule, "to", parse_cidr)?;
    let count = port_ranges.len().saturating_mul(sources.len()).saturating_mul(destinations.len());
    ensure!(
        count <= MAX_GRANTS - grants.len(),
        "there are more than {MAX_GRANTS} combinations of a port and a source"
    );
    let previous_count = grants.len();
    for ports in port_ranges {
        for &from in &sources {
            let each = destinations.iter().map(|&to| Grant { protocol, ports, from, to });
            grants.extend(each.filter(Grant::is_satisfiable));
        }
    }
    ensure!(grants.len() > previous_count, "`from` and `to` have no IP family in common");
    Ok(())
}

fn check_fields(value: &Value, known: &[&str]) -> Result<()> {
    let expected = known.join(", ");
    let fields = value.as_object().with_context(|| format!("expected the fields {expected}"))?;
    for (name, value) in fields {
        ensure!(known.contains(&name.as_str()), "unknown field `{name:.80}`; use {expected}");
        ensure!(!value.is_null(), "`{name}` has no value");
    }
    Ok(())
}

/// Returns `None` if the field is absent.
fn parse_list<T: Ord>(
    parent: &Value,
    field: &str,
    mut parse: impl FnMut(&Value) -> Result<T>,
) -> Result<Option<BTreeSet<T>>> {
    let Some(list) = parent.get(field) else { return Ok(None) };
    let items = list.as_array().with_context(|| format!("{field} must be a list"))?;
    let parse = |(index, item)| parse(item).with_context(|| format!("{field}[{index}]"));
    items.iter().enumerate().map(parse).collect::<Result<_>>().map(Some)
}

/// Like [`parse_list`], but an absent field becomes the single item `None`.
fn parse_restriction<T: Ord>(
    rule: &Value,
    field: &str,
    parse: fn(&Value) -> Result<T>,
) -> Result<Vec<Option<T>>> {
    let Some(items) = parse_list(rule, field, parse)? else { return Ok(vec![None]) };
    ensure!(!items.is_empty(), "`{field}` is empty");
    Ok(items.into_iter().map(Some).collect())
}

fn as_text(value: &Value) -> String {
    value.as_str().map_or_else(|| value.to_string(), |text| text.trim().to_owned())
}

pub(crate) fn parse_protocol(value: &Value) -> Result<u8> {
    let text = as_text(value);
    let named = PROTOCOLS.iter().find(|(name, _)| name.eq_ignore_ascii_case(&text));
    let number = named.map(|(_, number)| *number).or(text.parse().ok());
    number.with_context(|| {
        format!("protocol `{text:.80}` is not TCP, UDP, SCTP or a number up to 255")
    })
}

fn parse_port(text: &str) -> Result<u16> {
    let port = text.trim().parse().ok().filter(|port| *port != 0);
    port.with_context(|| format!("`{text:.80}` is not a port from 1 to 65535"))
}

fn parse_port_range(value: &Value) -> Result<(u16, u16)> {
    let text = as_text(value);
    let (first, last) = text.split_once('-').unwrap_or((&text, &text));
    let (first, last) = (parse_port(first)?, parse_port(last)?);
    ensure!(first <= last, "the range {first}-{last} ends before it starts");
    Ok((first, last))
}

fn parse_cidr(value: &Value) -> Result<IpNet> {
    let text = as_text(value);
    let net = cidr::parse_cidr(&text).ok().or_else(|| text.parse::<IpAddr>().ok().map(IpNet::from));
    let net = net.with_context(|| format!("`{text:.80}` is not an IP address or a CIDR"))?;
    let address = net.addr();
    ensure!(net == net.trunc(), "{net} has host bits: write {} or {address}", net.trunc());
    ensure!(address == address.to_canonical(), "write {address} as {}", address.to_canonical());
    Ok(net)
}

fn parse_interface(value: &Value) -> Result<String> {
    let text = as_text(value);
    let name = text.strip_suffix('*').unwrap_or(&text);
    let is_valid = (1..=MAX_INTERFACE_NAME_LEN).contains(&name.len())
        && name.chars().all(|c| c.is_ascii_alphanumeric() || "-_.".contains(c));
    ensure!(
        is_valid && value.is_string(),
        "`{text:.80}` is not an interface name, or a prefix that ends with `*`"
    );
    Ok(text)
}
