//! Where configuration comes from, injected so that tests set nothing global.

use std::collections::BTreeMap;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use nix::sys::statfs::{TMPFS_MAGIC, statfs};

use super::words;

/// The outside world, as far as configuration reads it.
pub trait Env {
    /// A variable, if it is set (to anything, also to nothing).
    fn get(&self, name: &str) -> Option<String>;
    /// Returns the names of all variables.
    fn names(&self) -> Vec<String>;
    /// A file named by a variable (`PASSWORD_FILE`).
    fn read_file(&self, path: &Path) -> io::Result<Vec<u8>>;
    /// Other users of this machine can read or change it.
    fn is_public(&self, path: &Path) -> bool;
    /// The machine's host name.
    fn hostname(&self) -> Option<String>;
}

/// The process's own environment.
#[derive(Debug, Clone, Copy, Default)]
pub struct ProcessEnv;

impl Env for ProcessEnv {
    fn get(&self, name: &str) -> Option<String> {
        let value = std::env::var_os(name).or_else(|| {
            // The first of a file of variables that begins with a byte-order mark.
            std::env::vars_os().find_map(|(key, value)| {
                (key.to_str()?.trim_matches(words::is_blank) == name).then_some(value)
            })
        });
        // Lossy: a value that is not UTF-8 must be refused as malformed, not taken for unset.
        value.map(|value| value.to_string_lossy().into_owned())
    }

    fn names(&self) -> Vec<String> {
        std::env::vars_os().filter_map(|(name, _)| name.into_string().ok()).collect()
    }

    fn read_file(&self, path: &Path) -> io::Result<Vec<u8>> {
        std::fs::read(path)
    }

    fn is_public(&self, path: &Path) -> bool {
        // Secrets of Kubernetes and podman are: in memory, in a container without other users.
        let is_secret = statfs(path).is_ok_and(|found| found.filesystem_type() == TMPFS_MAGIC);
        !is_secret && std::fs::metadata(path).is_ok_and(|found| found.mode() & 0o026 != 0)
    }

    fn hostname(&self) -> Option<String> {
        nix::unistd::gethostname().ok()?.into_string().ok()
    }
}

/// An environment made of values: for tests, and for the lab's agents.
#[derive(Debug, Clone, Default)]
pub struct MapEnv {
    /// Variables.
    pub vars: BTreeMap<String, String>,
    /// Files by path.
    pub files: BTreeMap<String, String>,
    /// Host name.
    pub hostname: Option<String>,
}

impl MapEnv {
    /// From name and value pairs, on a host called `host`.
    pub fn new<'a>(vars: impl IntoIterator<Item = (&'a str, &'a str)>) -> Self {
        Self {
            vars: vars.into_iter().map(|(k, v)| (k.to_owned(), v.to_owned())).collect(),
            files: BTreeMap::new(),
            hostname: Some("host".to_owned()),
        }
    }
}

impl Env for MapEnv {
    fn get(&self, name: &str) -> Option<String> {
        self.vars.get(name).cloned()
    }

    fn names(&self) -> Vec<String> {
        self.vars.keys().cloned().collect()
    }

    fn read_file(&self, path: &Path) -> io::Result<Vec<u8>> {
        let text = self.files.get(&path.to_string_lossy().into_owned());
        text.map(|text| text.clone().into_bytes()).ok_or_else(|| io::ErrorKind::NotFound.into())
    }

    fn is_public(&self, _: &Path) -> bool {
        false
    }

    fn hostname(&self) -> Option<String> {
        self.hostname.clone()
    }
}
