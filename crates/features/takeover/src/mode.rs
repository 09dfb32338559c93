//! Determines the takeover mode. `TAKEOVER` decides unless it is `wait`, in which case the last
//! request from `agent takeover` applies. That request is stored on disk.

use std::io;
use std::path::Path;

use serde::{Deserialize, Serialize};
use weft_config::{Config, TAKEOVER};
use weft_host::files;
use weft_proto::api::Stage;
use weft_proto::settings::Takeover;

/// File in `STATE_DIR` that holds the last request from `agent takeover`.
const REQUEST_FILE: &str = "takeover-wish.json";

#[derive(Debug, Serialize, Deserialize)]
struct StoredRequest {
    wish: Takeover,
}

/// Returns the mode that `agent takeover` last requested.
pub(crate) fn load_request(state_dir: &Path) -> Option<Takeover> {
    let stored: Option<StoredRequest> =
        files::read_json_or_none(&state_dir.join(REQUEST_FILE), "the node waits for a new request");
    stored.map(|stored| stored.wish)
}

/// Stores the mode that `agent takeover` has requested. It is on disk when this returns.
pub(crate) fn store_request(state_dir: &Path, desired: Takeover) -> io::Result<()> {
    files::replace_json(&state_dir.join(REQUEST_FILE), &StoredRequest { wish: desired })
}

/// Returns `TAKEOVER` as configured, regardless of any stored request.
pub fn configured_mode(config: &Config) -> Takeover {
    let given = config.effective_value("TAKEOVER").unwrap_or_default();
    TAKEOVER.into_iter().find(|(word, _)| *word == given).map_or_default(|(_, it)| it)
}

/// Applies the mode that `agent takeover` last requested to `config`, if `TAKEOVER` is `wait`.
pub fn apply_stored_request(config: &mut Config) {
    if config.takeover == Takeover::Wait
        && let Some(desired) = load_request(&config.state_dir)
    {
        config.takeover = desired;
    }
}

/// The migration state of a node, which decides how it handles a request from `agent takeover`.
#[derive(Debug, Clone)]
pub(crate) struct NodeState<'a> {
    pub(crate) configured: Takeover,
    /// The mode of the current run.
    pub(crate) current: Takeover,
    /// The mode that the next run would have.
    pub(crate) next: Takeover,
    pub(crate) stage: Stage,
    pub(crate) network: &'a str,
    pub(crate) obstacles: &'a [String],
}

/// What the node must do for a request from `agent takeover`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Step {
    /// The node is already in that mode, or moving to it.
    Nothing,
    /// Store the request.
    Store,
    /// Store the request and restart the agent, which then carries it out.
    Restart,
}

/// Decides how a node handles a request to migrate, undo or finish. An error says why it is
/// rejected and what to do.
pub(crate) fn decide(desired: Takeover, state: &NodeState<'_>) -> Result<Step, String> {
    let network = state.network;
    if state.configured != Takeover::Wait {
        let word = mode_name(state.configured);
        return if state.configured == desired {
            Ok(Step::Nothing)
        } else {
            Err(format!(
                "this node is configured with TAKEOVER={word}, which overrides this command; set \
                 it to `wait` to let the command decide"
            ))
        };
    }
    match (desired, state.stage) {
        (Takeover::Off | Takeover::Wait, _) => return Err("expected on, undo or finish".into()),
        (_, Stage::None) => return Ok(Step::Nothing),
        (Takeover::On, Stage::Before) if !state.obstacles.is_empty() => {
            return Err(state.obstacles.join("; "));
        }
        (Takeover::Finish, Stage::Before) => {
            return Err(format!("its pods are still on {network}: migrate the node first"));
        }
        (Takeover::Undo | Takeover::On, Stage::Over) if state.current == Takeover::Finish => {
            return Err(format!(
                "it is already removing {network}, so the takeover can no longer be undone"
            ));
        }
        _ => {}
    }
    // `wait` means that the node stays at its current stage.
    let unchanged = if state.stage == Stage::Over { Takeover::On } else { Takeover::Undo };
    let effective = |mode: Takeover| if mode == Takeover::Wait { unchanged } else { mode };
    Ok(match (effective(state.current) == desired, effective(state.next) == desired) {
        (true, true) => Step::Nothing,
        (true, false) => Step::Store,
        (false, _) => Step::Restart,
    })
}

/// Returns the mode's spelling in `TAKEOVER`.
pub fn mode_name(desired: Takeover) -> &'static str {
    TAKEOVER.into_iter().find(|(_, it)| *it == desired).map_or("", |(word, _)| word)
}

#[cfg(test)]
mod tests {
    use weft_config::{Flags, MapEnv};
    use weft_testkit::TempDir;

    use super::*;
    use Takeover::{Finish, Off, On, Undo, Wait};

    fn state(now: Takeover, next: Takeover, stage: Stage) -> NodeState<'static> {
        NodeState {
            configured: Wait,
            current: now,
            next,
            stage,
            network: "flannel",
            obstacles: &[],
        }
    }

    #[test]
    fn a_stored_request_applies_only_with_takeover_wait() {
        let dir = TempDir::new();
        let of = |word: &str| {
            let env = [("STATE_DIR", dir.to_str().unwrap()), ("TAKEOVER", word)];
            let mut config = Config::parse(&MapEnv::new(env), &Flags::new()).unwrap();
            apply_stored_request(&mut config);
            (config.takeover, configured_mode(&config))
        };
        assert_eq!(of("wait"), (Wait, Wait));
        store_request(&dir, On).unwrap();
        // As after an upgrade that keeps `wait`.
        assert_eq!(of("wait"), (On, Wait));
        for definite in [Off, On, Undo, Finish] {
            assert_eq!(of(mode_name(definite)), (definite, definite));
        }
    }

    #[test]
    fn an_explicit_takeover_setting_overrides_the_command() {
        let on = NodeState { configured: On, ..state(On, On, Stage::Over) };
        assert_eq!(decide(On, &on), Ok(Step::Nothing));
        assert!(decide(Undo, &on).unwrap_err().contains("TAKEOVER=on"));
        assert!(
            decide(On, &NodeState { configured: Off, ..on }).unwrap_err().contains("TAKEOVER=off")
        );
    }

    #[test]
    fn repeated_requests_are_idempotent() {
        assert_eq!(decide(On, &state(Wait, Wait, Stage::Before)), Ok(Step::Restart));
        // The request was just stored, and the agent has not restarted yet.
        assert_eq!(decide(On, &state(Wait, On, Stage::Before)), Ok(Step::Restart));
        assert_eq!(decide(On, &state(On, On, Stage::Before)), Ok(Step::Nothing));
        assert_eq!(decide(On, &state(On, On, Stage::Over)), Ok(Step::Nothing));
        // The node migrated with `TAKEOVER=on`, which has since been set to `wait`.
        assert_eq!(decide(On, &state(Wait, Wait, Stage::Over)), Ok(Step::Nothing));
        assert_eq!(decide(Undo, &state(Wait, Wait, Stage::Before)), Ok(Step::Nothing));
        assert_eq!(decide(Finish, &state(Finish, Finish, Stage::None)), Ok(Step::Nothing));
    }

    #[test]
    fn the_latest_request_replaces_a_pending_one() {
        assert_eq!(decide(Undo, &state(Wait, On, Stage::Before)), Ok(Step::Store));
        assert_eq!(decide(On, &state(On, Undo, Stage::Over)), Ok(Step::Store));
        assert_eq!(decide(On, &state(Undo, Undo, Stage::Over)), Ok(Step::Restart));
        assert_eq!(decide(Undo, &state(On, On, Stage::Over)), Ok(Step::Restart));
    }

    #[test]
    fn impossible_requests_are_rejected_with_the_reason() {
        let obstacles = ["ENCRYPTION is on".to_owned()];
        let blocked = NodeState { obstacles: &obstacles, ..state(Wait, Wait, Stage::Before) };
        assert_eq!(decide(On, &blocked), Err(obstacles[0].clone()));
        assert!(decide(Finish, &state(Wait, Wait, Stage::Before)).unwrap_err().contains("first"));
        assert!(
            decide(Undo, &state(Finish, Finish, Stage::Over)).unwrap_err().contains("removing")
        );
        assert!(decide(Wait, &state(On, On, Stage::Over)).is_err());
    }
}
