//! The CNI operations (verbs).

pub(crate) mod add;
mod check;
pub(crate) mod del;
mod early_setup;
mod gc;
pub(crate) mod loopback;
mod status;

use serde_json::json;
use weft_proto::cni::{CniError, Command, Conf, Env, SUPPORTED, SpecVersion};

use crate::agent::Agent;
pub(crate) use early_setup::EarlySetup;

/// Executes any verb except VERSION, and returns the text for standard output. For an ADD, `early`
/// is the setup that has already been started.
pub(crate) fn run(
    env: &Env,
    conf: &Conf,
    get: &dyn Fn(&str) -> Option<String>,
    early: Option<EarlySetup>,
) -> Result<String, CniError> {
    let agent = Agent::new(conf, get);
    match env.command {
        Command::Add => {
            let early = early.unwrap_or_else(|| EarlySetup::new(env));
            add::run(env, conf, &agent, early)
        }
        Command::Del => {
            del::run(env, conf, conf.network.name.is_some(), &agent);
            Ok(String::new())
        }
        Command::Check => check::run(env, conf, &agent).map(|()| String::new()),
        Command::Status => status::run(conf, &agent).map(|()| String::new()),
        Command::Gc => gc::run(conf, &agent).map(|()| String::new()),
        Command::Version => Ok(version(&[])),
    }
}

/// Handles VERSION. Never fails, so that a runtime with a newer specification can still query it.
pub(crate) fn version(input: &[u8]) -> String {
    let requested = Conf::version_text(input).and_then(|text| SpecVersion::parse(&text).ok());
    let all: Vec<_> = SUPPORTED.iter().map(|version| version.as_str()).collect();
    let version = requested.unwrap_or(SpecVersion::LATEST);
    format!("{}\n", json!({ "cniVersion": version.as_str(), "supportedVersions": all }))
}
