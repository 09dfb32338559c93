//! The disk of `STATE_DIR` takes long for each write: `SlowDisk`.
//!
//! The others cannot know that: to them this node is a voter that answers late. So it says so itself,
//! and `NoQuorum` on the others leads here.

use std::fs::{self, File};
use std::io::{self, Write};
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use weft_host::machine;
use weft_proto::api::{Condition, Health, Reason};

use super::App;
use weft_host::aligned_timer;

/// Between two looks.
const LOOK: Duration = Duration::from_secs(10);
/// A write that takes so long keeps others waiting.
const SLOW: Duration = Duration::from_millis(500);
/// A change of the ledger is synced so often.
const SYNCS: u32 = 2;

/// For ever.
pub(crate) async fn watch(app: Arc<App>) {
    let mut slow = false;
    loop {
        aligned_timer::wait(LOOK).await;
        let mut takes = app.consensus.write_time();
        // Nothing may be written for hours, so whether it is over must be tried.
        if slow {
            let file = app.config.state_dir.join(".sync");
            let tried = machine::blocking(move || sync(&file)).await;
            takes = tried.ok().and_then(Result::ok).map_or(takes, |took| took * SYNCS);
        }
        slow = takes >= SLOW;
        let told = slow.then(|| {
            let mounts = fs::read_to_string("/proc/self/mountinfo").unwrap_or_default();
            condition(takes, &app.config.state_dir, device(&mounts, &app.config.state_dir))
        });
        app.condition(Reason::SlowDisk, told);
    }
}

/// How long it takes to get a byte onto the disk.
fn sync(path: &Path) -> io::Result<Duration> {
    let mut file = File::create(path)?;
    file.write_all(b"x")?;
    let start = Instant::now();
    file.sync_all()?;
    let took = start.elapsed();
    fs::remove_file(path)?;
    Ok(took)
}

fn condition(takes: Duration, state_dir: &Path, disk: Option<&str>) -> Condition {
    let disk = disk.map_or_else(String::new, |disk| format!(" on {disk}"));
    Condition::new(
        Health::Degraded,
        Reason::SlowDisk,
        format!(
            "it takes {:.1} s to write a change of the ledger to STATE_DIR ({}{disk}): new blocks of \
             addresses, and all else that the voters decide, wait for that",
            takes.as_secs_f64(),
            state_dir.display()
        ),
        "find out what keeps the disk busy (`iostat -x 5`, column `await`), or whether it is failing \
         (`dmesg`); an SD card is best replaced by a better disk. Pods are not affected",
    )
}

/// The device of the file system that this path is on, by `/proc/self/mountinfo`.
fn device<'a>(mounts: &'a str, path: &Path) -> Option<&'a str> {
    let mount = |line: &'a str| {
        let (place, source) = line.split_once(" - ")?;
        let place = Path::new(place.split(' ').nth(4)?);
        let source = source.split(' ').nth(1)?;
        path.starts_with(place).then(|| (place.components().count(), source))
    };
    // Of several at one place, the last one covers the others.
    let found = mounts.lines().filter_map(mount).max_by_key(|(depth, _)| *depth);
    found.map(|(_, source)| source)
}

#[cfg(test)]
mod tests {
    use super::*;
    use weft_testkit::TempDir;

    #[test]
    fn the_disk_is_named() {
        let mounts = "22 1 8:1 / / rw - ext4 /dev/sda1 rw\n\
                      31 22 179:2 / /var/lib rw,relatime shared:1 - ext4 /dev/mmcblk0p2 rw\n\
                      32 22 0:25 / /var/lib/weft2 rw - tmpfs tmpfs rw\n";
        let on = |path: &str| device(mounts, Path::new(path));
        assert_eq!(on("/var/lib/weft"), Some("/dev/mmcblk0p2"));
        assert_eq!((on("/srv"), on("/var/lib/weft2/x")), (Some("/dev/sda1"), Some("tmpfs")));
        assert_eq!(device("rubbish\n", Path::new("/")), None);
        let told = condition(Duration::from_millis(2140), Path::new("/x"), on("/var/lib/weft"));
        assert!(told.message.contains("2.1 s") && told.message.contains("/dev/mmcblk0p2"));
        assert!(condition(SLOW, Path::new("/x"), None).message.contains("(/x)"));
    }

    #[test]
    fn a_sync_leaves_nothing() {
        let dir = TempDir::new();
        sync(&dir.join(".sync")).unwrap();
        assert_eq!(fs::read_dir(&*dir).unwrap().count(), 0);
    }
}
