//! Locates the engines that `tests/engines/install` has unpacked.

use std::env;
use std::path::PathBuf;

use anyhow::{Result, bail, ensure};

/// A version of Docker, named after the Debian suite that ships it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Docker {
    /// Docker 20.10.
    Bookworm,
    /// Docker 26.
    Trixie,
    /// Docker 28 or later.
    Sid,
}

impl Docker {
    /// Returns the version that `WEFT_DOCKER` selects. The default is [`Self::Trixie`].
    pub fn from_env() -> Result<Self> {
        match env::var("WEFT_DOCKER").unwrap_or_default().as_str() {
            "bookworm" => Ok(Self::Bookworm),
            "trixie" | "" => Ok(Self::Trixie),
            "sid" => Ok(Self::Sid),
            other => bail!("WEFT_DOCKER must be bookworm, trixie or sid, not `{other}`"),
        }
    }

    /// Returns the name of the Debian suite.
    pub fn suite(self) -> &'static str {
        match self {
            Self::Bookworm => "bookworm",
            Self::Trixie => "trixie",
            Self::Sid => "sid",
        }
    }
}

/// Returns the directory of the engines. Fails if it lacks one of them.
pub(super) fn locate(docker: Docker) -> Result<PathBuf> {
    let directory = crate::binaries::cache()?.join("engines");
    let suite = docker.suite();
    for part in [&format!("docker-{suite}"), "runtime", "aardvark-dns", "daemons", "conda/complete"]
    {
        let path = directory.join(part);
        ensure!(
            path.exists(),
            "{} is missing: run `tests/engines/install {suite}`",
            path.display()
        );
    }
    Ok(directory)
}
