//! Whether STATE_DIR and RUN_DIR still take files: found out before it matters. A full disk hurts at
//! the next pod, the next decision, or, worst, at the next start of the agent.

use std::fs::{self, File};
use std::io::{self, Write};
use std::path::Path;
use std::time::{Duration, Instant};

use nix::errno::Errno;
use nix::sys::statvfs::{FsFlags, statvfs};
use weft_proto::api::{Condition, Health, Reason};

use super::App;
use weft_host::machine;

/// Between two looks at what the file system says of itself, which costs no write.
const LOOK: Duration = Duration::from_secs(10);
/// Between two tries to write where there seems to be room: quotas and rights do not show otherwise.
const TRY: Duration = Duration::from_secs(600);
/// Bytes that STATE_DIR has to take: an agent that starts writes some files and opens its store.
const STATE: usize = 512 * 1024;
/// Bytes that RUN_DIR has to take: a few hundred leases.
const RUN: usize = 64 * 1024;
/// Where less is free, each look tries to write.
const PLENTY: u64 = 16 << 20;
/// The same in files that can still be made.
const FILES: u64 = 100;

/// What a file system says of itself.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct DiskUsage {
    /// Bytes that root can still write.
    bytes: u64,
    /// Files that can still be made; `None` where there is no limit.
    files: Option<u64>,
    read_only: bool,
}

impl DiskUsage {
    fn of(dir: &Path) -> Option<Self> {
        let told = statvfs(dir).ok()?;
        Some(Self {
            bytes: told.blocks_free().saturating_mul(told.fragment_size()),
            files: (told.files() > 0).then(|| told.files_free()),
            read_only: told.flags().contains(FsFlags::ST_RDONLY),
        })
    }

    fn is_plenty(&self) -> bool {
        !self.read_only && self.bytes >= PLENTY && self.files.is_none_or(|files| files >= FILES)
    }
}

/// Writes so many bytes, and takes them away again: most file systems never write them to the disk.
fn try_room(dir: &Path, bytes: usize) -> io::Result<()> {
    let path = dir.join(".writable");
    let tried = File::create(&path).and_then(|mut file| file.write_all(&vec![0x5a; bytes]));
    // After a failure it would take the last free bytes.
    let removed = fs::remove_file(&path);
    tried.and(removed)
}

/// Why a directory takes no files, and which command shows it.
fn trouble(dir: &Path, error: &io::Error, room: Option<DiskUsage>) -> (String, String) {
    let dir = dir.display();
    let full = [Errno::ENOSPC, Errno::EDQUOT].map(|errno| Some(errno as i32));
    if !full.contains(&error.raw_os_error()) {
        return (format!("{dir}: {error}"), format!("make it writable; see `findmnt -T {dir}`"));
    }
    if room.and_then(|room| room.files).is_some_and(|files| files < FILES) {
        let what = "no more files fit on its disk, small as they may be";
        return (
            format!("{dir}: {what}: {error}"),
            format!("delete files there; see `df -i {dir}`"),
        );
    }
    (format!("{dir}: its disk is full: {error}"), format!("free space there; see `df -h {dir}`"))
}

/// RUN_DIR is in memory, so each look tries to write.
pub(crate) fn run_dir(dir: &Path) -> Option<Condition> {
    let error = try_room(dir, RUN).err()?;
    let (why, remedy) = trouble(dir, &error, DiskUsage::of(dir));
    Some(Condition::new(
        Health::Degraded,
        Reason::RunDirUnwritable,
        format!("RUN_DIR takes hardly anything more, and soon no pod can start or end: {why}"),
        remedy,
    ))
}

/// When STATE_DIR was tried, and with what result.
#[derive(Debug, Default)]
struct State {
    tried: Option<Instant>,
    trouble: Option<(String, String)>,
}

impl State {
    fn is_due(&self, room: Option<DiskUsage>, now: Instant) -> bool {
        let long_ago = self.tried.is_none_or(|at| now.saturating_duration_since(at) >= TRY);
        long_ago || self.trouble.is_some() || !room.is_some_and(|room| room.is_plenty())
    }

    fn check(&mut self, dir: &Path, now: Instant) {
        let room = DiskUsage::of(dir);
        if self.is_due(room, now) {
            self.tried = Some(now);
            self.trouble = try_room(dir, STATE).err().map(|error| trouble(dir, &error, room));
        }
    }

    fn condition(&self) -> Option<Condition> {
        let (why, remedy) = self.trouble.as_ref()?;
        Some(state_dir_unwritable(why, remedy))
    }
}

/// Whoever finds this out.
pub(crate) fn state_dir_unwritable(why: &str, remedy: &str) -> Condition {
    Condition::new(
        Health::Degraded,
        Reason::StateDirUnwritable,
        format!("STATE_DIR takes no files, and without them the agent cannot start again: {why}"),
        format!("{remedy}. Do not restart the agent before: it would not come up"),
    )
}

/// Watches STATE_DIR, for ever. Its disk may be slow, or not answer at all.
pub(crate) async fn watch(app: &App) {
    let mut state = State::default();
    loop {
        let dir = app.config.state_dir.clone();
        let looked = machine::blocking(move || {
            state.check(&dir, Instant::now());
            state
        });
        state = looked.await.unwrap_or_default();
        app.condition(Reason::StateDirUnwritable, state.condition());
        tokio::time::sleep(LOOK).await;
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;
    use weft_testkit::TempDir;

    const ROOM: DiskUsage = DiskUsage { bytes: PLENTY, files: Some(FILES), read_only: false };

    #[test]
    fn a_disk_with_room_is_left_alone() {
        let start = Instant::now();
        let tried = |trouble: Option<(String, String)>| State { tried: Some(start), trouble };
        let soon = start + LOOK;
        assert!(State::default().is_due(Some(ROOM), soon));
        assert!(!tried(None).is_due(Some(ROOM), soon));
        assert!(tried(None).is_due(Some(ROOM), start + TRY), "a quota does not show");
        assert!(tried(Some(Default::default())).is_due(Some(ROOM), soon), "is it over?");
        for room in [
            None,
            Some(DiskUsage { bytes: PLENTY - 1, ..ROOM }),
            Some(DiskUsage { files: Some(FILES - 1), ..ROOM }),
            Some(DiskUsage { read_only: true, ..ROOM }),
        ] {
            assert!(tried(None).is_due(room, soon), "{room:?}");
        }
        let btrfs = DiskUsage { files: None, ..ROOM };
        assert!(!tried(None).is_due(Some(btrfs), soon));
    }

    #[test]
    fn what_is_tried_leaves_nothing_behind() {
        let dir = TempDir::new();
        let mut state = State::default();
        state.check(&dir, Instant::now());
        assert_eq!(state.condition(), None);
        assert_eq!((run_dir(&dir), fs::read_dir(&*dir).unwrap().count()), (None, 0));
        assert!(DiskUsage::of(&dir).is_some());
        // As with a directory that another user has: root may still do it.
        fs::set_permissions(&*dir, fs::Permissions::from_mode(0o500)).unwrap();
        state.check(&dir, Instant::now() + TRY);
        assert_eq!(state.condition().is_some(), !nix::unistd::geteuid().is_root());
    }

    #[test]
    fn the_cause_is_named_with_the_command_that_shows_it() {
        let dir = Path::new("/var/lib/weft");
        let told = |errno: Errno, room| trouble(dir, &io::Error::from(errno), Some(room));
        let (why, remedy) = told(Errno::ENOSPC, ROOM);
        assert!(why.contains("disk is full"), "{why}");
        assert!(remedy.ends_with("`df -h /var/lib/weft`"), "{remedy}");
        let (_, remedy) = told(Errno::ENOSPC, DiskUsage { files: Some(0), ..ROOM });
        assert!(remedy.ends_with("`df -i /var/lib/weft`"), "{remedy}");
        let (why, remedy) = told(Errno::EROFS, ROOM);
        assert!(why.contains("Read-only") && remedy.contains("findmnt"), "{why}; {remedy}");
        let found = state_dir_unwritable(&why, &remedy);
        assert!(found.hint.contains("Do not restart"), "{}", found.hint);
    }
}
