//! The checked-in corpus in `corpus/TARGET/*`: small inputs that each add coverage, and a
//! regression input for every bug that was found.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use crate::Target;

/// Returns a target's corpus directory.
pub fn directory(target: &Target) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("corpus").join(target.name)
}

/// Returns the name and contents of every corpus file, sorted by name.
pub fn load(target: &Target) -> io::Result<Vec<(String, Vec<u8>)>> {
    let mut out = Vec::new();
    let entries = match fs::read_dir(directory(target)) {
        Ok(entries) => entries,
        Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(out),
        Err(e) => return Err(e),
    };
    for entry in entries {
        let entry = entry?;
        out.push((entry.file_name().to_string_lossy().into_owned(), fs::read(entry.path())?));
    }
    out.sort();
    Ok(out)
}
