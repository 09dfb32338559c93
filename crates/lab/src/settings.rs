//! `agent lab --set NAME=VALUE`: settings for the agents of a lab. What they have in common with
//! those of a cluster is read and judged as there.

use std::io;
use std::path::Path;

use anyhow::{Context, Result, bail};

use weft_config::{Config, Env, Flags, ProcessEnv, VARS, Var};

/// What each node of a lab gets by itself, and the option that changes it.
const OWN: &[(&str, &str)] = &[
    ("IPALLOC_RANGE", "--range"),
    ("NODE_IP", "--base"),
    ("NODE_NAME", ""),
    ("KUBE_PEERS", ""),
    ("STATE_DIR", ""),
    ("RUN_DIR", ""),
    ("CNI_CONF_DIR", ""),
    ("CNI_BIN_DIR", ""),
];

/// Variables as they were given, beside real files.
struct Given<'a>(&'a [(String, String)]);

impl Env for Given<'_> {
    fn get(&self, name: &str) -> Option<String> {
        self.0.iter().rev().find(|(known, _)| known == name).map(|(_, value)| value.clone())
    }

    fn names(&self) -> Vec<String> {
        self.0.iter().map(|(name, _)| name.clone()).collect()
    }

    fn read_file(&self, path: &Path) -> io::Result<Vec<u8>> {
        ProcessEnv.read_file(path)
    }

    fn is_public(&self, path: &Path) -> bool {
        ProcessEnv.is_public(path)
    }

    fn hostname(&self) -> Option<String> {
        Some("n1".to_owned())
    }
}

fn known(name: &str) -> Option<&'static Var> {
    VARS.iter().find(|var| var.name == name || var.aliases.contains(&name))
}

/// Reads `NAME=VALUE`; an error if an agent would refuse it.
pub(super) fn read(texts: &[String]) -> Result<Vec<(String, String)>> {
    let mut given = Vec::new();
    for text in texts {
        let (name, value) = text
            .split_once('=')
            .with_context(|| format!("--set {text}: write NAME=VALUE, as in ENCRYPTION=prefer"))?;
        let Some(var) = known(name.trim()) else {
            bail!("--set {text}: the agent knows no variable {name}; `agent config` lists them all")
        };
        if let Some((_, option)) = OWN.iter().find(|(own, _)| *own == var.name) {
            let instead = if option.is_empty() { "" } else { "; there is an option for it: " };
            bail!("--set {text}: a lab gives each node its own {}{instead}{option}", var.name);
        }
        given.push((var.name.to_owned(), value.to_owned()));
    }
    if let Err(errors) = Config::parse(&Given(&given), &Flags::new()) {
        let all: Vec<_> = errors.0.iter().map(ToString::to_string).collect();
        bail!("--set: {}", all.join("; "));
    }
    Ok(given)
}

/// Which variables of this process somebody may have meant for the agents of the lab.
pub(super) fn overlooked(env: &dyn Env, given: &[(String, String)]) -> Vec<&'static str> {
    VARS.iter()
        .filter(|var| var.without_effect.is_none() && var.name != "RUST_LOG")
        // Those of a cluster: in many shells, and nothing that a lab could follow.
        .filter(|var| !var.name.starts_with("KUBE") && var.name != "POD_NAMESPACE")
        .map(|var| var.name)
        .filter(|name| env.get(name).is_some_and(|value| !value.trim().is_empty()))
        .filter(|name| !given.iter().any(|(known, _)| known == name))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use weft_config::MapEnv;

    fn texts(texts: &[&str]) -> Result<Vec<(String, String)>> {
        read(&texts.iter().map(ToString::to_string).collect::<Vec<_>>())
    }

    #[test]
    fn settings_are_those_of_an_agent() {
        let given = texts(&["ENCRYPTION=prefer", "WEAVE_MTU=1300"]).unwrap();
        assert_eq!(given[0], ("ENCRYPTION".to_owned(), "prefer".to_owned()));
        assert_eq!(given[1], ("MTU".to_owned(), "1300".to_owned()));
        for (wrong, word) in [
            ("ENCRYPTION", "NAME=VALUE"),
            ("ENCRIPTION=prefer", "knows no variable ENCRIPTION"),
            ("MTU=many", "MTU=`many`"),
            ("IPALLOC_RANGE=10.0.0.0/8", "--range"),
            ("STATE_DIR=/x", "its own STATE_DIR"),
        ] {
            let error = texts(&[wrong]).unwrap_err().to_string();
            assert!(error.contains(word), "{wrong}: {error}");
        }
    }

    #[test]
    fn variables_in_front_of_the_command_are_noticed() {
        let env = MapEnv::new([
            ("ENCRYPTION", "prefer"),
            ("MTU", "1300"),
            ("FAST_PATH", " "),
            ("KUBECONFIG", "/root/.kube/config"),
            ("HOSTNAME", "me"),
        ]);
        let given = texts(&["MTU=1400"]).unwrap();
        assert_eq!(overlooked(&env, &given), ["ENCRYPTION"]);
    }
}
