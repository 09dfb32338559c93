//! The value of `MULTICAST`.

use std::collections::BTreeSet;
use std::fmt;

use crate::value::namespaces;

/// Which pods may use multicast. The pods of one *domain* share their groups.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum MulticastDomains {
    /// No pod.
    Off,
    /// All pods and containers form one domain.
    All,
    /// Each list of namespaces is a domain.
    Listed(Vec<Vec<String>>),
}

impl MulticastDomains {
    pub(crate) fn parse(text: &str) -> Result<Self, String> {
        match text.to_ascii_lowercase().as_str() {
            "off" | "0" | "false" | "no" => return Ok(Self::Off),
            "all" => return Ok(Self::All),
            _ => {}
        }
        let mut seen = BTreeSet::new();
        let mut parse_name = |name: &str| match &namespaces(name)?[..] {
            [name] if ["all", "off", "on", "1", "true", "yes"].contains(&name.as_str()) => {
                Err("use `all` alone, or list namespaces".to_owned())
            }
            [name] if seen.insert(name.clone()) => Ok(name.clone()),
            [name] => Err(format!("the namespace {name} is listed twice")),
            _ => Err("separate the namespaces by one `,` or `+`".to_owned()),
        };
        text.split(',')
            .map(|it| it.split('+').map(&mut parse_name).collect())
            .collect::<Result<_, _>>()
            .map(Self::Listed)
    }

    /// Returns the index of a namespace's domain, or `None` if its pods may not use multicast.
    pub fn index_of(&self, namespace: &str) -> Option<usize> {
        match self {
            Self::Off => None,
            Self::All => Some(0),
            Self::Listed(all) => all.iter().position(|it| it.iter().any(|it| it == namespace)),
        }
    }

    /// Returns a domain as it is written in the variable.
    pub fn name_of(&self, index: usize) -> String {
        self.to_string().split(',').nth(index).unwrap_or_default().to_owned()
    }
}

impl fmt::Display for MulticastDomains {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Off => f.write_str("off"),
            Self::All => f.write_str("all"),
            Self::Listed(all) => {
                f.write_str(&Vec::from_iter(all.iter().map(|it| it.join("+"))).join(","))
            }
        }
    }
}
