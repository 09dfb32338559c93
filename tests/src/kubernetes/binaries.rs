//! Locates the Kubernetes binaries: first in the directory given by `make e2e KUBERNETES=…`, then
//! where `tests/kubernetes/build` installs them.

use std::fs;
use std::path::PathBuf;
use std::process::Command;

use anyhow::{Context, Result, bail, ensure};

use crate::executables;

/// The Kubernetes version that is installed by default.
const DEFAULT_VERSION: &str = "1.34.3";
/// The oldest supported version, chosen with `1.20`.
const OLDEST_VERSION: &str = "1.20.2";
/// Holds `1.34`, `1.20`, or a directory with some or all binaries of another version.
const CHOICE_VARIABLE: &str = "WEFT_KUBERNETES";

const API_BINARIES: &[&str] = &["etcd", "kube-apiserver", "kubectl"];
const CLUSTER_BINARIES: &[&str] = &[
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
const KUBEADM_BINARIES: &[&str] = &["kubeadm", "helm", "coredns"];

/// The locations of the Kubernetes binaries.
#[derive(Debug, Clone)]
pub struct Binaries {
    /// Search path. The first directory that contains a binary wins.
    directories: Vec<PathBuf>,
    names: Vec<&'static str>,
}

impl Binaries {
    /// Locates the binaries for an API server.
    pub fn api() -> Result<Self> {
        Self::with(API_BINARIES, " --api-only")
    }

    /// Locates the binaries for a full cluster.
    pub fn all() -> Result<Self> {
        Self::with(&[API_BINARIES, CLUSTER_BINARIES].concat(), "")
    }

    /// Locates the binaries for a cluster that kubeadm sets up.
    pub fn with_kubeadm() -> Result<Self> {
        Self::with(&[API_BINARIES, CLUSTER_BINARIES, KUBEADM_BINARIES].concat(), "")
    }

    /// Replaces Debian 12's containerd 1.6 with containerd 2 from Debian sid, which the first call
    /// unpacks into the cache.
    pub(crate) fn use_containerd_2(mut self) -> Result<Self> {
        let directory = crate::binaries::cache()?.join("containerd-2");
        let mut unpack = Command::new("bash");
        unpack.arg(crate::manifest::path("tests/unpack-debian")).args(["--suite", "sid"]);
        ensure!(unpack.arg(&directory).arg("containerd").status()?.success(), "{unpack:?} failed");
        self.directories.insert(0, directory.join("usr/bin"));
        Ok(self)
    }

    fn with(names: &[&'static str], option: &str) -> Result<Self> {
        let cache = crate::binaries::cache()?;
        let (version, named) = match std::env::var(CHOICE_VARIABLE).unwrap_or_default().as_str() {
            "" | "1.34" => (DEFAULT_VERSION, None),
            "1.20" => (OLDEST_VERSION, None),
            directory => (DEFAULT_VERSION, Some(PathBuf::from(directory))),
        };
        let built = cache.join(format!("kubernetes-{version}/bin"));
        let directories = named.into_iter().chain([built.clone()]).collect();
        let binaries = Self { directories, names: names.to_vec() };
        for name in names {
            if !binaries.path(name).is_file() {
                // Fail rather than skip, because a skipped test looks like a pass.
                bail!("no {name} in {}: run tests/kubernetes/build{option}", built.display());
            }
        }
        Ok(binaries)
    }

    /// Returns the path of a binary.
    pub fn path(&self, name: &str) -> PathBuf {
        let candidates: Vec<_> =
            self.directories.iter().map(|directory| directory.join(name)).collect();
        let found = candidates.iter().find(|path| path.is_file());
        found.or(candidates.last()).cloned().unwrap_or_default()
    }

    /// Returns one directory that contains all binaries. If the search path has several
    /// directories, links or copies the binaries into the one that `into` returns.
    pub(crate) fn collect_into(&self, into: impl FnOnce() -> Result<PathBuf>) -> Result<PathBuf> {
        if let [only] = self.directories.as_slice() {
            return Ok(only.clone());
        }
        let directory = into()?;
        for name in &self.names {
            // Resolve symlinks, which would dangle inside a node.
            let from = fs::canonicalize(self.path(name))?;
            let to = directory.join(name);
            fs::hard_link(&from, &to)
                .or_else(|_| executables::copy(&from, &to))
                .with_context(|| format!("cannot copy {} to {}", from.display(), to.display()))?;
        }
        Ok(directory)
    }

    /// Returns the version that a binary reports.
    pub fn version(&self, name: &str) -> Result<Version> {
        let path = self.path(name);
        let output = Command::new(&path).arg("--version").output();
        let output = output.with_context(|| format!("cannot run {}", path.display()))?;
        let reported = String::from_utf8_lossy(&output.stdout);
        Version::parse(&reported)
            .with_context(|| format!("cannot parse the output of {name} --version: {reported}"))
    }
}

/// The version of a binary.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Version {
    /// Major and minor version, for comparisons.
    pub number: (u32, u32),
    /// Full version, such as `1.36.2`.
    pub text: String,
}

impl Version {
    fn parse(reported: &str) -> Option<Self> {
        reported.split_whitespace().find_map(|word| {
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
    fn parses_the_version_output_of_each_binary() {
        for (reported, number, text) in [
            ("Kubernetes v1.36.2\n", (1, 36), "1.36.2"),
            ("etcd Version: 3.5.30\nGit SHA: x\nGo Version: go1.26.4\n", (3, 5), "3.5.30"),
            ("containerd github.com/containerd/containerd/v2 2.1.9+unknown \n", (2, 1), "2.1.9"),
            ("containerd github.com/containerd/containerd 1.6.20~ds1 x\n", (1, 6), "1.6.20"),
            ("Kubernetes v1.37.0-alpha.1\n", (1, 37), "1.37.0"),
        ] {
            assert_eq!(Version::parse(reported), Some(Version { number, text: text.to_owned() }));
        }
        assert_eq!(Version::parse("nothing"), None);
    }
}
