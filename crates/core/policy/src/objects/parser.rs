//! Parses a policy field by field, so that one invalid part does not invalidate the rest.

use ipnet::IpNet;
use serde_json::{Map, Value};
use weft_proto::cidr::parse_cidr;

use super::network::Port;
use super::problem::{PolicyRef, Problem};
use super::text::Text;
use crate::objects::selector::{Requirement, Selector};
use crate::state::Protocol;

/// Maximum number of parse problems reported per policy. One final entry reports the number of
/// further problems.
const MAX_PROBLEMS: usize = 16;

/// Parses the fields of one policy and collects its problems.
pub(super) struct PolicyParser {
    id: PolicyRef,
    problems: Vec<Problem>,
    omitted: usize,
}

/// Marks a part of a policy as invalid. The problem has already been recorded.
pub(super) struct Invalid;

pub(super) type ParseResult<T> = Result<T, Invalid>;

/// The members of a JSON object that are not `null`.
pub(super) struct Fields<'v>(Vec<(&'v str, &'v Value)>);

impl<'v> Fields<'v> {
    pub(super) fn get(&self, name: &str) -> Option<&'v Value> {
        self.0.iter().find(|(key, _)| *key == name).map(|(_, value)| *value)
    }

    pub(super) fn names(&self) -> Vec<&'v str> {
        self.0.iter().map(|(key, _)| *key).collect()
    }
}

impl PolicyParser {
    pub(super) fn new(id: PolicyRef) -> Self {
        Self { id, problems: Vec::new(), omitted: 0 }
    }

    pub(super) fn finish(mut self) -> Vec<Problem> {
        if self.omitted > 0 {
            self.problems.push(Problem {
                policy: self.id,
                field: "spec".to_owned(),
                what: format!("{} more parts are invalid", self.omitted),
                hint: "fix the reported ones first".to_owned(),
            });
        }
        self.problems
    }

    pub(super) fn report(&mut self, field: &str, what: impl Into<String>, hint: &str) {
        if self.problems.len() >= MAX_PROBLEMS {
            self.omitted += 1;
            return;
        }
        self.problems.push(Problem {
            policy: self.id.clone(),
            field: field.to_owned(),
            what: what.into(),
            hint: hint.to_owned(),
        });
    }

    pub(super) fn reject<T>(
        &mut self,
        field: &str,
        what: impl Into<String>,
        hint: &str,
    ) -> ParseResult<T> {
        self.report(field, what, hint);
        Err(Invalid)
    }

    /// Returns the members of an object. Fails if any of them is not in `known`.
    pub(super) fn fields<'v>(
        &mut self,
        value: &'v Value,
        field: &str,
        known: &[&str],
    ) -> ParseResult<Fields<'v>> {
        let fields = self.object(value, field)?;
        for name in fields.names() {
            if !known.contains(&name) {
                return self.reject(
                    &format!("{field}.{name}"),
                    "unknown field, which makes the enclosing object invalid",
                    "remove it, or upgrade to a version of weft that supports it",
                );
            }
        }
        Ok(fields)
    }

    /// Reports the members of `spec` that are not in `known`. They are not enforced.
    pub(super) fn report_unknown_fields(&mut self, spec: &Fields<'_>, known: &[&str]) {
        for name in spec.names().into_iter().filter(|name| !known.contains(name)) {
            self.report(
                &format!("spec.{name}"),
                "unknown field; the other fields are enforced",
                "remove it, or upgrade to a version of weft that supports it",
            );
        }
    }

    pub(super) fn object<'v>(&mut self, value: &'v Value, field: &str) -> ParseResult<Fields<'v>> {
        match value {
            Value::Object(map) => Ok(non_null_fields(map)),
            other => self.reject(field, format!("{other} is not an object"), "use an object"),
        }
    }

    /// Returns the items of a list, or an empty slice if it is absent.
    pub(super) fn list<'v>(
        &mut self,
        value: Option<&'v Value>,
        field: &str,
    ) -> ParseResult<&'v [Value]> {
        match value {
            None => Ok(&[]),
            Some(Value::Array(list)) => Ok(list),
            Some(other) => self.reject(field, format!("{other} is not a list"), "use a list"),
        }
    }

    pub(super) fn text<'v>(&mut self, value: &'v Value, field: &str) -> ParseResult<&'v str> {
        match value.as_str() {
            Some(text) if !text.is_empty() => Ok(text),
            _ => self.reject(
                field,
                format!("{value} is not a non-empty string"),
                "use a non-empty string",
            ),
        }
    }

    /// Parses a label selector. An absent selector matches everything.
    pub(super) fn selector(&mut self, value: Option<&Value>, field: &str) -> ParseResult<Selector> {
        let Some(value) = value else { return Ok(Selector::all()) };
        let fields = self.fields(value, field, &["matchLabels", "matchExpressions"])?;
        let mut requirements = Vec::new();
        if let Some(labels) = fields.get("matchLabels") {
            let field = format!("{field}.matchLabels");
            for (key, value) in self.object(labels, &field)?.0 {
                let Some(value) = value.as_str() else {
                    return self.reject(
                        &field,
                        format!("{value} is not a valid label value"),
                        "use a string",
                    );
                };
                requirements.push(Requirement::In(key.into(), vec![value.into()]));
            }
        }
        let field = format!("{field}.matchExpressions");
        for (i, expression) in self.list(fields.get("matchExpressions"), &field)?.iter().enumerate()
        {
            requirements.push(self.expression(expression, &format!("{field}[{i}]"))?);
        }
        Ok(Selector::new(requirements))
    }

    fn expression(&mut self, value: &Value, field: &str) -> ParseResult<Requirement> {
        let fields = self.fields(value, field, &["key", "operator", "values"])?;
        let key = fields.get("key").unwrap_or(&Value::Null);
        let key: Text = self.text(key, &format!("{field}.key"))?.into();
        let listed = self.list(fields.get("values"), &format!("{field}.values"))?;
        let mut values: Vec<Text> = Vec::with_capacity(listed.len());
        for value in listed {
            let Some(value) = value.as_str() else {
                let field = format!("{field}.values");
                return self.reject(
                    &field,
                    format!("{value} is not a valid label value"),
                    "use strings",
                );
            };
            values.push(value.into());
        }
        let operator = fields.get("operator").and_then(Value::as_str).unwrap_or_default();
        match (operator, values.is_empty()) {
            ("In", false) => Ok(Requirement::In(key, values)),
            ("NotIn", false) => Ok(Requirement::NotIn(key, values)),
            ("Exists", true) => Ok(Requirement::Exists(key)),
            ("DoesNotExist", true) => Ok(Requirement::DoesNotExist(key)),
            ("In" | "NotIn", true) => self.reject(
                &format!("{field}.values"),
                format!("{operator} without values"),
                "list at least one value",
            ),
            ("Exists" | "DoesNotExist", false) => self.reject(
                &format!("{field}.values"),
                format!("{operator} with values"),
                "remove `values`",
            ),
            _ => self.reject(
                &format!("{field}.operator"),
                format!("`{operator}` is not a valid operator"),
                "use In, NotIn, Exists or DoesNotExist",
            ),
        }
    }

    pub(super) fn cidr(&mut self, value: &Value, field: &str) -> ParseResult<IpNet> {
        let net = value.as_str().and_then(|text| parse_cidr(text).ok());
        match net {
            Some(net) => Ok(net.trunc()),
            None => self.reject(
                field,
                format!("{value} is not a valid CIDR"),
                "use a CIDR such as 10.0.0.0/8 or fd00::/8",
            ),
        }
    }

    pub(super) fn protocol(&mut self, value: Option<&Value>, field: &str) -> ParseResult<Protocol> {
        let Some(value) = value else { return Ok(Protocol::Tcp) };
        match value.as_str().and_then(Protocol::parse) {
            Some(protocol) => Ok(protocol),
            None => self.reject(
                field,
                format!("{value} is not a valid protocol"),
                "use TCP, UDP or SCTP",
            ),
        }
    }

    pub(super) fn port_number(&mut self, value: &Value, field: &str) -> ParseResult<u16> {
        let port = value.as_u64().and_then(|n| u16::try_from(n).ok()).filter(|port| *port != 0);
        match port {
            Some(port) => Ok(port),
            None => self.reject(
                field,
                format!("{value} is not a valid port"),
                "use a number from 1 to 65535",
            ),
        }
    }

    /// Validates the name of a container port by the rules of the Kubernetes API.
    pub(super) fn port_name(
        &mut self,
        protocol: Option<Protocol>,
        name: &str,
        field: &str,
    ) -> ParseResult<Port> {
        let letters = |b: u8| b.is_ascii_lowercase() || b.is_ascii_digit() || b == b'-';
        let good = (1..=15).contains(&name.len())
            && name.bytes().all(letters)
            && name.bytes().any(|b| b.is_ascii_lowercase())
            && !name.starts_with('-')
            && !name.ends_with('-')
            && !name.contains("--");
        if good {
            return Ok(Port::Named(protocol, name.into()));
        }
        self.reject(
            field,
            format!("`{name}` is not a valid container port name"),
            "use a number without quotes, or a name of at most 15 characters from a-z, 0-9 and -",
        )
    }
}

fn non_null_fields(map: &Map<String, Value>) -> Fields<'_> {
    Fields(
        map.iter()
            .filter(|(_, v)| !v.is_null())
            .map(|(key, value)| (key.as_str(), value))
            .collect(),
    )
}
