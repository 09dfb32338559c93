//! Who says what becomes of the other network's pods: `TAKEOVER`, and where that is `wait`, the
//! command `agent takeover`, whose last word is kept on disk.

use std::io;
use std::path::Path;

use serde::{Deserialize, Serialize};
use weft_config::{Config, TAKEOVER};
use weft_host::files;
use weft_proto::api::Stage;
use weft_proto::settings::Takeover;

/// In `STATE_DIR`.
const FILE: &str = "takeover-wish.json";

#[derive(Debug, Serialize, Deserialize)]
struct Kept {
    wish: Takeover,
}

/// What a command has asked for last.
pub(super) fn kept(state_dir: &Path) -> Option<Takeover> {
    let kept: Option<Kept> =
        files::read_json_or_none(&state_dir.join(FILE), "the node waits to be asked again");
    kept.map(|kept| kept.wish)
}

/// On disk when it returns.
pub(super) fn keep(state_dir: &Path, wish: Takeover) -> io::Result<()> {
    files::replace_json(&state_dir.join(FILE), &Kept { wish })
}

/// `TAKEOVER` as it was given.
pub(crate) fn variable(config: &Config) -> Takeover {
    let given = config.given("TAKEOVER").unwrap_or_default();
    TAKEOVER.into_iter().find(|(word, _)| *word == given).map(|(_, it)| it).unwrap_or_default()
}

/// Lets this life follow the command, where the variable leaves it to that.
pub(crate) fn follow(config: &mut Config) {
    if config.takeover == Takeover::Wait
        && let Some(wish) = kept(&config.state_dir)
    {
        config.takeover = wish;
    }
}

/// What decides about a request.
#[derive(Debug, Clone)]
pub(super) struct Situation<'a> {
    pub(super) variable: Takeover,
    /// What this life of the agent does.
    pub(super) now: Takeover,
    /// What the next one would do.
    pub(super) next: Takeover,
    pub(super) stage: Stage,
    pub(super) network: &'a str,
    pub(super) obstacles: &'a [String],
}

/// What a request comes to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Step {
    /// The node is there, or on its way.
    Nothing,
    /// To be written down.
    Keep,
    /// The same, and the agent starts anew, which does it.
    Restart,
}

/// Whether a node follows; the error says why not, and what helps.
pub(super) fn judge(wish: Takeover, at: &Situation<'_>) -> Result<Step, String> {
    let network = at.network;
    if at.variable != Takeover::Wait {
        let word = word(at.variable);
        return if at.variable == wish {
            Ok(Step::Nothing)
        } else {
            Err(format!(
                "TAKEOVER={word} says what this node does; set it to `wait`, and this command decides"
            ))
        };
    }
    match (wish, at.stage) {
        (Takeover::Off | Takeover::Wait, _) => return Err("on, undo or finish is expected".into()),
        (_, Stage::None) => return Ok(Step::Nothing),
        (Takeover::On, Stage::Before) if !at.obstacles.is_empty() => {
            return Err(at.obstacles.join("; "));
        }
        (Takeover::Finish, Stage::Before) => {
            return Err(format!(
                "its pods are still those of {network}: it has to change over first"
            ));
        }
        (Takeover::Undo | Takeover::On, Stage::Over) if at.now == Takeover::Finish => {
            return Err(format!("it is just removing {network}, and cannot go back any more"));
        }
        _ => {}
    }
    // Who waits stays what it is.
    let rest = if at.stage == Stage::Over { Takeover::On } else { Takeover::Undo };
    let settled = |what: Takeover| if what == Takeover::Wait { rest } else { what };
    Ok(match (settled(at.now) == wish, settled(at.next) == wish) {
        (true, true) => Step::Nothing,
        (true, false) => Step::Keep,
        (false, _) => Step::Restart,
    })
}

/// As it is written in `TAKEOVER`.
pub(crate) fn word(wish: Takeover) -> &'static str {
    TAKEOVER.into_iter().find(|(_, it)| *it == wish).map_or("", |(word, _)| word)
}

#[cfg(test)]
mod tests {
    use Takeover::{Finish, Off, On, Undo, Wait};

    use super::*;
    use weft_config::{Flags, MapEnv};
    use weft_testkit::TempDir;

    fn at(now: Takeover, next: Takeover, stage: Stage) -> Situation<'static> {
        Situation { variable: Wait, now, next, stage, network: "flannel", obstacles: &[] }
    }

    #[test]
    fn a_command_counts_where_the_variable_waits() {
        let dir = TempDir::new();
        let of = |word: &str| {
            let env = [("STATE_DIR", dir.to_str().unwrap()), ("TAKEOVER", word)];
            let mut config = Config::parse(&MapEnv::new(env), &Flags::new()).unwrap();
            follow(&mut config);
            (config.takeover, variable(&config))
        };
        assert_eq!(of("wait"), (Wait, Wait));
        keep(&dir, On).unwrap();
        // As after an upgrade that keeps `wait`.
        assert_eq!(of("wait"), (On, Wait));
        for definite in [Off, On, Undo, Finish] {
            assert_eq!(of(word(definite)), (definite, definite));
        }
    }

    #[test]
    fn a_definite_variable_wins_and_is_named() {
        let on = Situation { variable: On, ..at(On, On, Stage::Over) };
        assert_eq!(judge(On, &on), Ok(Step::Nothing));
        assert!(judge(Undo, &on).unwrap_err().contains("TAKEOVER=on"));
        assert!(
            judge(On, &Situation { variable: Off, ..on }).unwrap_err().contains("TAKEOVER=off")
        );
    }

    #[test]
    fn who_is_asked_twice_does_it_once() {
        assert_eq!(judge(On, &at(Wait, Wait, Stage::Before)), Ok(Step::Restart));
        // It was asked just now, and has yet to start anew.
        assert_eq!(judge(On, &at(Wait, On, Stage::Before)), Ok(Step::Restart));
        assert_eq!(judge(On, &at(On, On, Stage::Before)), Ok(Step::Nothing));
        assert_eq!(judge(On, &at(On, On, Stage::Over)), Ok(Step::Nothing));
        // It took them over by the variable, which was set to `wait` since.
        assert_eq!(judge(On, &at(Wait, Wait, Stage::Over)), Ok(Step::Nothing));
        assert_eq!(judge(Undo, &at(Wait, Wait, Stage::Before)), Ok(Step::Nothing));
        assert_eq!(judge(Finish, &at(Finish, Finish, Stage::None)), Ok(Step::Nothing));
    }

    #[test]
    fn the_last_word_counts_also_before_the_one_before_is_followed() {
        assert_eq!(judge(Undo, &at(Wait, On, Stage::Before)), Ok(Step::Keep));
        assert_eq!(judge(On, &at(On, Undo, Stage::Over)), Ok(Step::Keep));
        assert_eq!(judge(On, &at(Undo, Undo, Stage::Over)), Ok(Step::Restart));
        assert_eq!(judge(Undo, &at(On, On, Stage::Over)), Ok(Step::Restart));
    }

    #[test]
    fn what_cannot_be_is_refused_with_the_reason() {
        let obstacles = ["ENCRYPTION is on".to_owned()];
        let blocked = Situation { obstacles: &obstacles, ..at(Wait, Wait, Stage::Before) };
        assert_eq!(judge(On, &blocked), Err(obstacles[0].clone()));
        assert!(judge(Finish, &at(Wait, Wait, Stage::Before)).unwrap_err().contains("first"));
        assert!(judge(Undo, &at(Finish, Finish, Stage::Over)).unwrap_err().contains("removing"));
        assert!(judge(Wait, &at(On, On, Stage::Over)).is_err());
    }
}
