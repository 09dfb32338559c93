//! Reads one variable after the other, and notes what was understood, and what was not.

use super::env::Env;
use super::error::ConfigError;
use super::shown::Shown;
use super::vars::{VARS, Var, var};
use super::{Effective, Flags, Source, words};

pub(super) struct Reader<'a> {
    pub(super) env: &'a dyn Env,
    pub(super) flags: &'a Flags,
    pub(super) values: Vec<Effective>,
    pub(super) errors: Vec<ConfigError>,
    pub(super) warnings: Vec<String>,
}

impl<'a> Reader<'a> {
    pub(super) fn new(env: &'a dyn Env, flags: &'a Flags) -> Self {
        Self { env, flags, values: Vec::new(), errors: Vec::new(), warnings: Vec::new() }
    }

    /// The text of a variable and where it is from; `None` if it is nowhere.
    fn raw(&mut self, var: &Var) -> Option<(String, Source)> {
        if let Some(text) = self.flags.get(var.name) {
            return Some((text.clone(), Source::Flag(format!("--{}", var.flag()))));
        }
        std::iter::once(&var.name).chain(var.aliases).find_map(|name| {
            let text = self.env.get(name)?;
            if let Some(service) = linked_service(name, &text) {
                self.warnings.push(format!(
                    "{name} is ignored: Kubernetes has set it for a Service called `{service}`; \
                     `enableServiceLinks: false` on the pod ends that"
                ));
                return None;
            }
            // Manifests set variables to nothing to say "as if not set".
            // A key of blanks alone is a mistake that must not pass for "no key".
            let set = if var.secret { !text.is_empty() } else { !words::plain(&text).is_empty() };
            // Under Weave's names, empty is the default in any case.
            let counts = set || (var.empty_counts && *name == var.name);
            counts.then(|| (text, Source::Env((*name).to_owned())))
        })
    }

    /// Parses a variable; a wrong one is noted, and `fallback` goes on in its
    /// place so that later ones are checked too.
    pub(super) fn get<T: Shown>(
        &mut self,
        name: &'static str,
        fallback: T,
        parse: impl FnOnce(&str) -> Result<T, String>,
    ) -> T {
        let Some(var) = var(name) else { return fallback };
        let given = self.raw(var);
        let (typed, source) = match &given {
            Some((text, source)) => (text.as_str(), source.clone()),
            None => (var.default, Source::Default),
        };
        let text = if var.secret { typed } else { words::plain(typed) };
        let text = words::meant(text, var.words).unwrap_or(text);
        let parsed = if given.is_none() && text.is_empty() && !var.empty_counts {
            Ok(fallback)
        } else {
            parse(text).map_err(|why| (why, fallback))
        };
        let shown = match &parsed {
            _ if var.secret && !text.is_empty() => "(hidden)".to_owned(),
            Ok(value) => value.shown(text),
            Err(_) => text.to_owned(),
        };
        if let Some(path) = words::before_comment(text).filter(|_| text.starts_with('/')) {
            self.warnings.push(format!(
                "{}: what follows {path} belongs to the path; if it is a comment, remove it",
                var.name
            ));
        }
        self.values.push(Effective {
            name: var.name,
            value: shown.replace(char::is_control, " "),
            source: source.clone(),
            without_effect: var.without_effect,
            fingerprint: None,
        });
        match parsed {
            Ok(value) => value,
            Err((why, fallback)) => {
                let given_as = match &source {
                    Source::Default | Source::Discovered(_) => var.name,
                    Source::Env(name) | Source::Flag(name) => name,
                };
                self.errors.push(ConfigError::new(var, given_as, typed, &why));
                fallback
            }
        }
    }

    /// A variable that takes one of these words; the first goes on in the place of a wrong one.
    pub(super) fn word<T: Shown + Copy, const N: usize>(
        &mut self,
        name: &'static str,
        words: [(&str, T); N],
    ) -> T {
        self.get(name, words[0].1, |text| {
            let meant = words.iter().find(|(word, _)| *word == text);
            meant.map(|(_, value)| *value).ok_or_else(String::new)
        })
    }

    /// All effective values, in the order of the table.
    pub(super) fn in_order(&mut self) -> Vec<Effective> {
        let mut values = std::mem::take(&mut self.values);
        values.sort_by_key(|value| VARS.iter().position(|var| var.name == value.name));
        values
    }

    /// The effective value was found elsewhere.
    pub(super) fn show(&mut self, name: &str, value: &str) {
        if let Some(shown) = self.values.iter_mut().find(|v| v.name == name) {
            value.clone_into(&mut shown.value);
        }
    }
}

/// The Service for which the kubelet has set a variable of this name: `MESH_PORT=tcp://10.96.7.7:80`
/// in every pod of a namespace with a Service `mesh`.
fn linked_service(name: &str, text: &str) -> Option<String> {
    let service = name.strip_suffix("_PORT")?;
    let is_link = ["tcp://", "udp://", "sctp://"].iter().any(|scheme| text.starts_with(scheme));
    is_link.then(|| service.to_ascii_lowercase().replace('_', "-"))
}
