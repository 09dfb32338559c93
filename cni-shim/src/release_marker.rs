//! Marker files that tell the agent about attachments that were deleted while it was down.

use std::fs;
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use weft_proto::attachment::AttachmentKey;
use weft_proto::names;

fn marker_path(run_dir: &Path, key: &AttachmentKey) -> PathBuf {
    // Any container ID maps to a safe file name this way.
    let name = names::host_ifname(&key.container_id, &key.ifname);
    run_dir.join(names::RELEASED_DIR).join(format!("{name}.json"))
}

/// Atomically writes the marker file that tells the agent that this attachment (a pod's interface)
/// was deleted while the agent was down.
pub fn write(run_dir: &Path, key: &AttachmentKey) -> io::Result<()> {
    let path = marker_path(run_dir, key);
    if let Some(dir) = path.parent() {
        fs::create_dir_all(dir)?;
    }
    let temporary = path.with_extension(format!("tmp{}", std::process::id()));
    let mut file = fs::OpenOptions::new()
        .write(true)
        .create(true)
        .truncate(true)
        .mode(0o600)
        .open(&temporary)?;
    let written = serde_json::to_vec(key)
        .map_err(io::Error::from)
        .and_then(|text| file.write_all(&text))
        .and_then(|()| fs::rename(&temporary, &path));
    if written.is_err() {
        let _ = fs::remove_file(&temporary);
    }
    written
}

/// Removes the file that marks an attachment (a pod's interface) as deleted, because the attachment
/// exists again or the agent has been told of its deletion.
pub(crate) fn remove(run_dir: &Path, key: &AttachmentKey) {
    let _ = fs::remove_file(marker_path(run_dir, key));
}
