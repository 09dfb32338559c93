//! Marker files that tell the agent about attachments that were deleted while it was down.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use weft_proto::attachment::AttachmentKey;
use weft_proto::names;

use crate::private_file;

fn marker_path(run_dir: &Path, key: &AttachmentKey) -> PathBuf {
    // Any container ID maps to a safe file name this way.
    let name = names::host_ifname(&key.container_id, &key.ifname);
    run_dir.join(names::RELEASED_DIR).join(format!("{name}.json"))
}

/// Atomically writes the marker file that tells the agent that this attachment (a pod's interface)
/// was deleted while the agent was down.
pub fn write(run_dir: &Path, key: &AttachmentKey) -> io::Result<()> {
    private_file::replace(&marker_path(run_dir, key), &serde_json::to_vec(key)?)
}

/// Removes the file that marks an attachment (a pod's interface) as deleted, because the attachment
/// exists again or the agent has been told of its deletion.
pub(crate) fn remove(run_dir: &Path, key: &AttachmentKey) {
    let _ = fs::remove_file(marker_path(run_dir, key));
}
