//! Parses the `CNI_*` environment variables that the runtime sets.

use std::collections::BTreeMap;

use super::error::{CniError, code};
use crate::attachment::{Alias, AttachmentKey};

/// The operation that the runtime requests in `CNI_COMMAND`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Command {
    /// Attach a container.
    Add,
    /// Detach a container.
    Del,
    /// Check that an attachment is still as ADD created it.
    Check,
    /// Report whether ADD can be served.
    Status,
    /// Release all attachments except those listed.
    Gc,
    /// Report the supported specification versions.
    Version,
}

impl Command {
    /// Returns the value as it appears in `CNI_COMMAND`.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Add => "ADD",
            Self::Del => "DEL",
            Self::Check => "CHECK",
            Self::Status => "STATUS",
            Self::Gc => "GC",
            Self::Version => "VERSION",
        }
    }

    fn parse(text: &str) -> Option<Self> {
        [Self::Add, Self::Del, Self::Check, Self::Status, Self::Gc, Self::Version]
            .into_iter()
            .find(|c| c.as_str() == text)
    }
}

/// The validated environment of one plugin invocation.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Env {
    /// `CNI_COMMAND`.
    pub command: Command,
    /// Identifies the attachment. Both strings are empty for STATUS, GC and VERSION.
    pub key: AttachmentKey,
    /// Path of the container's network namespace; may be empty for DEL.
    pub netns: String,
    /// `CNI_ARGS`.
    pub args: BTreeMap<String, String>,
}

impl Env {
    /// Reads the environment through `get`. The error (code 4) lists every invalid variable.
    pub fn read(get: impl Fn(&str) -> Option<String>) -> Result<Self, CniError> {
        let var = |name: &str| get(name).unwrap_or_default();
        let text = var("CNI_COMMAND");
        let command = Command::parse(&text).ok_or_else(|| {
            env_error(format!("CNI_COMMAND is {text:?}"))
                .details("it must be ADD, DEL, CHECK, STATUS, GC or VERSION; weft is a CNI plugin, called by a container runtime")
        })?;
        let key = AttachmentKey { container_id: var("CNI_CONTAINERID"), ifname: var("CNI_IFNAME") };
        let netns = var("CNI_NETNS");
        let (needs_key, needs_netns) = match command {
            Command::Add | Command::Check => (true, true),
            Command::Del => (true, false),
            Command::Status | Command::Gc | Command::Version => (false, false),
        };
        if !needs_key {
            let key = AttachmentKey { container_id: String::new(), ifname: String::new() };
            return Ok(Self { command, key, netns, args: BTreeMap::new() });
        }
        let mut problems = Vec::new();
        problems.extend(container_id_problem(&key.container_id));
        problems.extend(ifname_problem(&key.ifname));
        if needs_netns && netns.is_empty() {
            problems.push("CNI_NETNS is missing".to_owned());
        }
        if !problems.is_empty() {
            return Err(env_error(problems.join("; ")));
        }
        // The key must fit in the veth's alias, or it would be lost along with the agent's state.
        let alias = Alias {
            key: key.clone(),
            addresses: vec![
                std::net::Ipv4Addr::BROADCAST.into(),
                std::net::Ipv6Addr::from([0xff; 16]).into(),
            ],
            pod: None,
            uid: None,
            origin: None,
            mac: None,
        };
        if alias.to_text().is_none() {
            return Err(env_error(format!(
                "CNI_CONTAINERID is {} bytes long; up to 150 are supported",
                key.container_id.len()
            )));
        }
        // DEL must never fail because of `CNI_ARGS`.
        let args = match parse_args(&var("CNI_ARGS")) {
            Ok(args) => args,
            Err(_) if command == Command::Del => BTreeMap::new(),
            Err(error) => return Err(error),
        };
        Ok(Self { command, key, netns, args })
    }
}

fn env_error(msg: String) -> CniError {
    CniError::new(code::BAD_ENVIRONMENT, msg)
}

fn container_id_problem(id: &str) -> Option<String> {
    if id.is_empty() {
        return Some("CNI_CONTAINERID is missing".to_owned());
    }
    let starts = id.starts_with(|c: char| c.is_ascii_alphanumeric());
    let rest = id.bytes().all(|b| b.is_ascii_alphanumeric() || matches!(b, b'_' | b'.' | b'-'));
    (!starts || !rest).then(|| {
        format!(
            "CNI_CONTAINERID {id:?} must contain only letters, digits, '_', '.' and '-', and \
             start with a letter or digit"
        )
    })
}

fn ifname_problem(name: &str) -> Option<String> {
    if name.is_empty() {
        return Some("CNI_IFNAME is missing".to_owned());
    }
    if name.len() > 15 {
        return Some(format!("CNI_IFNAME {name:?} is longer than 15 bytes"));
    }
    // The kernel treats '%' in a name as a placeholder for a number.
    let forbidden = |c: char| matches!(c, '/' | ':' | '%') || c.is_whitespace() || c.is_control();
    (name == "." || name == ".." || name.contains(forbidden)).then(|| {
        format!(
            "CNI_IFNAME {name:?} must not be '.' or '..', or contain '/', ':', '%' or whitespace"
        )
    })
}

/// Parses `CNI_ARGS` (`K=V;K=V`). The Kubernetes keys, `IP` and `MAC` are always accepted. Any other
/// key is an error unless `IgnoreUnknown` is true, in which case it is passed on to the agent.
pub fn parse_args(text: &str) -> Result<BTreeMap<String, String>, CniError> {
    let mut args = BTreeMap::new();
    for pair in text.split(';').filter(|p| !p.is_empty()) {
        let Some((name, value)) = pair.split_once('=').filter(|(name, _)| !name.is_empty()) else {
            return Err(env_error(format!("CNI_ARGS: {pair:?} is not KEY=VALUE")));
        };
        args.insert(name.to_owned(), value.to_owned());
    }
    let ignore = match args.remove("IgnoreUnknown").as_deref() {
        None => false,
        Some(value) => match value.to_ascii_lowercase().as_str() {
            "1" | "t" | "true" | "on" | "yes" => true,
            "" | "0" | "f" | "false" | "off" | "no" => false,
            _ => return Err(env_error(format!("CNI_ARGS: IgnoreUnknown={value:?} is not 1 or 0"))),
        },
    };
    let is_known = |name: &str| name.starts_with("K8S_POD_") || matches!(name, "IP" | "MAC");
    if !ignore && let Some(name) = args.keys().find(|name| !is_known(name)) {
        return Err(env_error(format!("CNI_ARGS: {name:?} is not known to weft"))
            .details("add IgnoreUnknown=1 if it is meant for another plugin"));
    }
    Ok(args)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(vars: &[(&str, &str)]) -> Result<Env, CniError> {
        Env::read(|name| vars.iter().find(|(n, _)| *n == name).map(|(_, v)| (*v).to_owned()))
    }

    #[test]
    fn good_environment() {
        let env = read(&[
            ("CNI_COMMAND", "ADD"),
            ("CNI_CONTAINERID", "ab_c.d-1"),
            ("CNI_IFNAME", "eth0"),
            ("CNI_NETNS", "/run/netns/x"),
            ("CNI_ARGS", "IgnoreUnknown=1;K8S_POD_NAME=web;FOO=a=b"),
        ])
        .unwrap();
        assert_eq!(env.command, Command::Add);
        assert_eq!(env.args["K8S_POD_NAME"], "web");
        assert_eq!(env.args["FOO"], "a=b");
        assert!(!env.args.contains_key("IgnoreUnknown"));
        assert!(read(&[("CNI_COMMAND", "STATUS")]).is_ok());
    }

    #[test]
    fn every_missing_variable_is_named() {
        let error = read(&[("CNI_COMMAND", "ADD")]).unwrap_err();
        assert_eq!(error.code, 4);
        for name in ["CNI_CONTAINERID", "CNI_IFNAME", "CNI_NETNS"] {
            assert!(error.msg.contains(name), "{error}");
        }
        assert_eq!(read(&[]).unwrap_err().code, 4);
        assert!(
            read(&[("CNI_COMMAND", "DEL"), ("CNI_CONTAINERID", "a"), ("CNI_IFNAME", "b")]).is_ok()
        );
    }

    #[test]
    fn bad_names_are_rejected() {
        let long = "a".repeat(300);
        for (id, ifname) in [
            ("-a", "eth0"),
            ("a/b", "eth0"),
            ("a b", "eth0"),
            (long.as_str(), "eth0"),
            ("a", "eth0/1"),
            ("a", "e:0"),
            ("a", "e 0"),
            ("a", "sixteen-letters-"),
            ("a", ".."),
            ("a", "eth%d"),
        ] {
            let vars = [("CNI_COMMAND", "DEL"), ("CNI_CONTAINERID", id), ("CNI_IFNAME", ifname)];
            assert_eq!(read(&vars).unwrap_err().code, 4, "{id} {ifname}");
        }
    }

    #[test]
    fn args() {
        assert!(parse_args("").unwrap().is_empty());
        assert_eq!(parse_args("FOO=1").unwrap_err().code, 4);
        assert_eq!(parse_args("FOO").unwrap_err().code, 4);
        assert_eq!(parse_args("IgnoreUnknown=maybe").unwrap_err().code, 4);
        assert_eq!(parse_args("K8S_POD_UID=1").unwrap()["K8S_POD_UID"], "1");
    }

    proptest::proptest! {
        #[test]
        fn never_panics(values in proptest::collection::vec(".*", 5)) {
            let names = ["CNI_COMMAND", "CNI_CONTAINERID", "CNI_IFNAME", "CNI_NETNS", "CNI_ARGS"];
            let vars: Vec<_> = names.into_iter().zip(values.iter().map(String::as_str)).collect();
            let _ = read(&vars);
            let with_add: Vec<_> = [("CNI_COMMAND", "ADD")].into_iter().chain(vars).collect();
            let _ = read(&with_add);
        }
    }
}
