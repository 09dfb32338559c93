//! The image's only layer.

use std::io::Write;
use std::path::Path;

use anyhow::{Context, Result};
use flate2::{Compression, GzBuilder};
use tar::{Builder, EntryType, Header};

use crate::{Binary, sha256};

/// A container image layer, both uncompressed and compressed.
#[derive(Debug)]
pub(crate) struct Layer {
    pub(crate) tar: Vec<u8>,
    /// Digest of `tar`, which identifies the layer in the image configuration.
    pub(crate) diff_id: String,
    pub(crate) gzip: Vec<u8>,
}

impl Layer {
    /// Builds a layer with `binaries` in `directory`, and its parent directories. It has no other
    /// directory, so that one whose mount is missing does not appear to exist.
    pub(crate) fn build(directory: &str, binaries: &[Binary], mtime: u64) -> Result<Self> {
        let mut tar = Builder::new(Vec::new());
        let mut parents: Vec<&Path> =
            Path::new(directory).ancestors().filter(|p| !p.as_os_str().is_empty()).collect();
        parents.reverse();
        for path in parents {
            add_entry(&mut tar, &format!("{}/", path.display()), EntryKind::Directory, &[], mtime)?;
        }
        for binary in binaries {
            let path = format!("{directory}/{}", binary.name);
            add_entry(&mut tar, &path, EntryKind::Executable, &binary.bytes, mtime)?;
        }
        let tar = tar.into_inner().context("cannot finish the layer")?;
        let mut gzip = GzBuilder::new().mtime(0).write(Vec::new(), Compression::best());
        gzip.write_all(&tar)?;
        Ok(Self { diff_id: sha256(&tar), gzip: gzip.finish()?, tar })
    }
}

/// The type of a tar entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum EntryKind {
    Directory,
    Executable,
    File,
}

/// Adds an entry that reveals neither the user who built it nor the build time.
pub(crate) fn add_entry(
    tar: &mut Builder<Vec<u8>>,
    path: &str,
    kind: EntryKind,
    content: &[u8],
    mtime: u64,
) -> Result<()> {
    let mut header = Header::new_ustar();
    header.set_entry_type(if kind == EntryKind::Directory {
        EntryType::Directory
    } else {
        EntryType::Regular
    });
    header.set_mode(if kind == EntryKind::File { 0o644 } else { 0o755 });
    header.set_uid(0);
    header.set_gid(0);
    header.set_mtime(mtime);
    header.set_size(content.len() as u64);
    tar.append_data(&mut header, path, content)
        .with_context(|| format!("cannot add {path} to the archive"))
}
