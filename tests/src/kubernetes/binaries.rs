//! The binaries of a cluster: those in the directory that `make e2e KUBERNETES=…` names, and
//! otherwise those that `tests/kubernetes/build` installs.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, bail};

/// The Kubernetes version that is installed by default.
const DEFAULT_VERSION: &str = "1.34.3";
/// The oldest supported version, chosen with `1.20`.
const OLDEST_VERSION: &str = "1.20.2";
/// Holds `1.34`, `1.20`, or a directory with some or all binaries of another version.
const CHOICE_VARIABLE: &str = "WEFT_KUBERNETES";

const API: &[&str] = &["etcd", "kube-apiserver", "kubectl"];
const OTHERS: &[&str] = &[
    "containerd",
    "containerd-shim-runc-v2",
    "ctr",
    "runc",
    "busybox",
    "nginx",
    "kubelet",
    "kube-controller-manager",
    "kube-scheduler",
    "kube-proxy",
];
/// Needed only by clusters that kubeadm sets up.
const KUBEADM: &[&str] = &["kubeadm", "helm", "coredns"];

/// Where the programs are.
#[derive(Debug, Clone)]
pub struct Binaries {
    /// The first one that has a program counts.
    directories: Vec<PathBuf>,
    names: Vec<&'static str>,
}

impl Binaries {
    /// What an API server needs.
    pub fn api() -> Result<Self> {
        Self::with(API, " --api-only")
    }

    /// What a whole cluster needs.
    pub fn all() -> Result<Self> {
        Self::with(&[API, OTHERS].concat(), "")
    }

    /// The binaries for a cluster that kubeadm sets up.
    pub fn with_kubeadm() -> Result<Self> {
        Self::with(&[API, OTHERS, KUBEADM].concat(), "")
    }

    fn with(names: &[&'static str], option: &str) -> Result<Self> {
        let cache = match std::env::var_os("WEFT_CACHE") {
            Some(cache) => PathBuf::from(cache),
            None => Path::new(&std::env::var_os("HOME").context("no HOME and no WEFT_CACHE")?)
                .join(".cache/weft"),
        };
        let (version, named) = match std::env::var(CHOICE_VARIABLE).unwrap_or_default().as_str() {
            "" | "1.34" => (DEFAULT_VERSION, None),
            "1.20" => (OLDEST_VERSION, None),
            directory => (DEFAULT_VERSION, Some(PathBuf::from(directory))),
        };
        let built = cache.join(format!("kubernetes-{version}/bin"));
        let directories = named.into_iter().chain([built.clone()]).collect();
        let own = Self { directories, names: names.to_vec() };
        for name in names {
            if !own.path(name).is_file() {
                // A skip would look like a pass.
                bail!("no {name} in {}: run tests/kubernetes/build{option}", built.display());
            }
        }
        Ok(own)
    }

    /// One program.
    pub fn path(&self, name: &str) -> PathBuf {
        let places: Vec<_> = self.directories.iter().map(|place| place.join(name)).collect();
        let found = places.iter().find(|path| path.is_file());
        found.or(places.last()).cloned().unwrap_or_default()
    }

    /// One directory that has them all: the only one there is, or `into`, which gets them.
    pub(crate) fn gathered(&self, into: impl FnOnce() -> Result<PathBuf>) -> Result<PathBuf> {
        if let [only] = self.directories.as_slice() {
            return Ok(only.clone());
        }
        let directory = into()?;
        for name in &self.names {
            // What a link points at; the link itself leads nowhere inside a node.
            let from = fs::canonicalize(self.path(name))?;
            let to = directory.join(name);
            fs::hard_link(&from, &to)
                .or_else(|_| fs::copy(&from, &to).map(drop))
                .with_context(|| format!("cannot copy {} to {}", from.display(), to.display()))?;
        }
        Ok(directory)
    }

    /// The version that a program says it has.
    pub fn version(&self, name: &str) -> Result<Version> {
        let path = self.path(name);
        let output = Command::new(&path).arg("--version").output();
        let output = output.with_context(|| format!("cannot run {}", path.display()))?;
        let said = String::from_utf8_lossy(&output.stdout);
        Version::read(&said).with_context(|| format!("{name} --version says: {said}"))
    }
}

/// Of a program.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Version {
    /// Major and minor version, to be compared.
    pub number: (u32, u32),
    /// As people write it: `1.36.2`.
    pub text: String,
}

impl Version {
    fn read(said: &str) -> Option<Self> {
        said.split_whitespace().find_map(|word| {
            let word = word.strip_prefix('v').unwrap_or(word);
            let end = word.find(|c: char| !c.is_ascii_digit() && c != '.').unwrap_or(word.len());
            let mut parts = word[..end].split('.');
            let number = (parts.next()?.parse().ok()?, parts.next()?.parse().ok()?);
            Some(Self { number, text: word[..end].to_owned() })
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn programs_say_their_version_in_many_ways() {
        for (said, number, text) in [
            ("Kubernetes v1.36.2\n", (1, 36), "1.36.2"),
            ("etcd Version: 3.5.30\nGit SHA: x\nGo Version: go1.26.4\n", (3, 5), "3.5.30"),
            ("containerd github.com/containerd/containerd/v2 2.1.9+unknown \n", (2, 1), "2.1.9"),
            ("containerd github.com/containerd/containerd 1.6.20~ds1 x\n", (1, 6), "1.6.20"),
            ("Kubernetes v1.37.0-alpha.1\n", (1, 37), "1.37.0"),
        ] {
            assert_eq!(Version::read(said), Some(Version { number, text: text.to_owned() }));
        }
        assert_eq!(Version::read("nothing"), None);
    }
}
