//! A machine's disk in memory: what was written and what was synced are two
//! things, names and contents are two things, and both can be lost apart.
//!
//! - The agent dies: everything written stays.
//! - Power loss: names as of the last sync of their directory, or as written;
//!   contents as last synced, plus any part of what was written since, torn at
//!   512 bytes. `run/` is memory and is gone.
//! - A handle of a dead process changes nothing any more.

mod content;

use std::cell::Cell;
use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, MutexGuard};
use std::time::Duration;

use rand::Rng;

use self::content::{Change, Content, scatter};
use super::host::rng;

thread_local! {
    static POWER_FAILED: Cell<bool> = const { Cell::new(false) };
}

/// False as long as the power of no machine has ever failed: then nobody has to look at its own.
pub(crate) fn power_failed() -> bool {
    POWER_FAILED.get()
}

/// A file, whatever its names.
pub(crate) use weft_host::disk::FileId;

#[derive(Clone, Default)]
struct Files {
    names: BTreeMap<PathBuf, FileId>,
    synced_names: BTreeMap<PathBuf, FileId>,
    contents: BTreeMap<FileId, Content>,
    next: FileId,
}

#[derive(Default)]
struct State {
    files: Files,
    /// Counts lives of the agent: handles of an earlier one are dead.
    life: u64,
    full: bool,
    slow: Duration,
    /// Writes and syncs until the power fails.
    fuse: Option<u64>,
    syncs: u64,
}

/// See the module.
#[derive(Default)]
pub(crate) struct Disk {
    state: Mutex<State>,
    /// The power has failed: nothing of this machine runs any more.
    dark: AtomicBool,
}

fn gone() -> io::Error {
    io::Error::from(io::ErrorKind::NotFound)
}

fn dead() -> io::Error {
    io::Error::other("the power has failed")
}

fn full() -> io::Error {
    io::Error::from(io::ErrorKind::StorageFull)
}

fn in_memory(path: &Path) -> bool {
    path.components().any(|part| part.as_os_str() == "run")
}

impl Disk {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap()
    }

    /// The power has failed, or has not.
    fn darken(&self, dark: bool) {
        self.dark.store(dark, Ordering::Relaxed);
        if dark {
            POWER_FAILED.set(true);
        }
    }

    /// Before everything that changes the disk.
    fn spend(&self, state: &mut State) -> io::Result<()> {
        match &mut state.fuse {
            Some(0) => return Err(dead()),
            Some(left) => *left -= 1,
            None => {}
        }
        self.darken(state.fuse == Some(0));
        Ok(())
    }

    /// How long the next access takes.
    pub(crate) fn delay(&self) -> Duration {
        let most = self.lock().slow;
        if most.is_zero() { most } else { most.mul_f64(rng().random()) }
    }

    /// Every access takes up to so long.
    pub(crate) fn slow(&self, most: Duration) {
        self.lock().slow = most;
    }

    /// No room left, or room again.
    pub(crate) fn set_full(&self, full: bool) {
        self.lock().full = full;
    }

    pub(crate) fn is_full(&self) -> bool {
        self.lock().full
    }

    /// The power fails after so many more changes.
    pub(crate) fn set_fuse(&self, changes: u64) {
        let mut state = self.lock();
        // It has failed already. Tasks that were due since would never be woken again.
        if self.burnt() {
            return;
        }
        state.fuse = Some(changes);
        self.darken(changes == 0);
    }

    /// It will not fail.
    pub(crate) fn clear_fuse(&self) {
        self.lock().fuse = None;
        self.darken(false);
    }

    /// True once the power has failed.
    pub(crate) fn burnt(&self) -> bool {
        self.dark.load(Ordering::Relaxed)
    }

    /// How often something was synced.
    pub(crate) fn syncs(&self) -> u64 {
        self.lock().syncs
    }

    /// The agent is dead: its handles are, too.
    pub(crate) fn detach(&self) {
        let mut state = self.lock();
        state.life += 1;
    }

    /// What is left after a power loss.
    pub(crate) fn power_loss(&self) {
        let mut state = self.lock();
        state.life += 1;
        state.fuse = None;
        self.darken(false);
        let mut rng = rng();
        let files = &mut state.files;
        if rng.random_bool(0.5) {
            files.names = files.synced_names.clone();
        } else {
            files.synced_names = files.names.clone();
        }
        files.names.retain(|path, _| !in_memory(path));
        files.synced_names.retain(|path, _| !in_memory(path));
        for content in files.contents.values_mut() {
            let since = content.rewind();
            match rng.random_range(0..4) {
                0 => {}
                1 => since.iter().for_each(|change| content.apply(change)),
                // Up to one of them, which is torn.
                2 if !since.is_empty() => {
                    let last = rng.random_range(0..since.len());
                    since[..last].iter().for_each(|change| content.apply(change));
                    scatter(content, &since[last]);
                }
                _ => since.iter().for_each(|change| scatter(content, change)),
            }
            content.sync();
        }
        files.tidy();
    }

    /// Everything under a directory of another disk at this moment, under another name, synced.
    pub(crate) fn copy(&self, other: &Self, from: &Path, to: &Path) {
        let found: Vec<(PathBuf, Content)> = {
            let other = other.lock();
            let names = other.files.names.iter();
            let inside = names.filter_map(|(path, id)| Some((path.strip_prefix(from).ok()?, id)));
            inside.map(|(path, id)| (to.join(path), other.files.contents[id].clone())).collect()
        };
        let files = &mut self.lock().files;
        for (path, mut content) in found {
            content.sync();
            files.next += 1;
            let id = files.next;
            files.names.insert(path.clone(), id);
            files.synced_names.insert(path, id);
            files.contents.insert(id, content);
        }
    }

    /// Everything under a directory is gone.
    pub(crate) fn wipe(&self, directory: &Path) {
        let mut state = self.lock();
        state.files.names.retain(|path, _| !path.starts_with(directory));
        state.files.synced_names.retain(|path, _| !path.starts_with(directory));
        state.files.tidy();
    }
}

impl Files {
    fn tidy(&mut self) {
        let (names, synced) = (&self.names, &self.synced_names);
        self.contents.retain(|id, _| names.values().chain(synced.values()).any(|n| n == id));
    }
}

/// What the file system offers.
impl weft_host::disk::Disk for Disk {
    fn exists(&self, path: &Path) -> bool {
        self.lock().files.names.contains_key(path)
    }

    fn find(&self, path: &Path) -> io::Result<FileId> {
        self.lock().files.names.get(path).copied().ok_or_else(gone)
    }

    fn create(&self, path: &Path) -> io::Result<FileId> {
        let mut state = self.lock();
        self.spend(&mut state)?;
        if state.full {
            return Err(full());
        }
        let files = &mut state.files;
        if let Some(id) = files.names.get(path) {
            return Ok(*id);
        }
        files.next += 1;
        let id = files.next;
        files.names.insert(path.to_owned(), id);
        files.contents.insert(id, Content::default());
        Ok(id)
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        let mut state = self.lock();
        self.spend(&mut state)?;
        state.files.names.remove(path).map(drop).ok_or_else(gone)
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        let mut state = self.lock();
        self.spend(&mut state)?;
        let id = state.files.names.remove(from).ok_or_else(gone)?;
        state.files.names.insert(to.to_owned(), id);
        Ok(())
    }

    /// Names in a directory are on disk from now on.
    fn sync_names(&self, directory: &Path) -> io::Result<()> {
        let mut state = self.lock();
        self.spend(&mut state)?;
        state.syncs += 1;
        let files = &mut state.files;
        files.synced_names.retain(|path, _| path.parent() != Some(directory));
        let now = files.names.iter().filter(|(path, _)| path.parent() == Some(directory));
        let now: Vec<_> = now.map(|(path, id)| (path.clone(), *id)).collect();
        files.synced_names.extend(now);
        Ok(())
    }

    fn life(&self) -> u64 {
        self.lock().life
    }

    /// How many names a file has.
    fn links(&self, id: FileId) -> u64 {
        self.lock().files.names.values().filter(|known| **known == id).count() as u64
    }

    fn len(&self, id: FileId) -> usize {
        self.lock().files.contents.get(&id).map_or(0, |c| c.length)
    }

    fn read(&self, id: FileId, at: usize, out: &mut [u8]) -> io::Result<()> {
        let state = self.lock();
        let content = state.files.contents.get(&id).filter(|c| at + out.len() <= c.length);
        content.ok_or(io::ErrorKind::UnexpectedEof)?.read(at, out);
        Ok(())
    }

    fn write(&self, life: u64, id: FileId, at: usize, bytes: &[u8]) -> io::Result<()> {
        self.change(life, id, |content| content.write(at, bytes))
    }

    fn set_len(&self, life: u64, id: FileId, length: usize) -> io::Result<()> {
        self.change(life, id, |content| content.set_len(length))
    }

    fn sync(&self, life: u64, id: FileId) -> io::Result<()> {
        let mut state = self.lock();
        if state.life != life {
            return Ok(());
        }
        self.spend(&mut state)?;
        state.syncs += 1;
        if let Some(content) = state.files.contents.get_mut(&id) {
            content.sync();
        }
        Ok(())
    }
}

impl Disk {
    fn change(&self, life: u64, id: FileId, change: impl FnOnce(&mut Content)) -> io::Result<()> {
        let mut state = self.lock();
        if state.life != life {
            return Ok(());
        }
        self.spend(&mut state)?;
        if state.full {
            return Err(full());
        }
        let Some(content) = state.files.contents.get_mut(&id) else { return Ok(()) };
        change(content);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use weft_host::disk::Disk as _;

    use super::content::PAGE;
    use super::*;

    fn any_change() -> impl Strategy<Value = Change> {
        let write = (0..3 * PAGE, prop::collection::vec(any::<u8>(), 0..700));
        let pages = (0..4_usize, 1..3_usize, any::<u8>(), 0..3 * PAGE);
        let page_wise = |(at, count, byte, filled): (usize, usize, u8, usize)| {
            let mut bytes = vec![byte; count * PAGE];
            let end = filled.min(bytes.len());
            bytes[end..].fill(0);
            Change::Write(at * PAGE, bytes)
        };
        prop_oneof![
            write.prop_map(|(at, bytes)| Change::Write(at, bytes)),
            pages.prop_map(page_wise),
            (0..5 * PAGE).prop_map(Change::Length),
            (0..5_usize).prop_map(|pages| Change::Length(pages * PAGE)),
        ]
    }

    /// A file as it would be if nobody had to find the way back.
    fn apply(data: &mut Vec<u8>, change: &Change) {
        match change {
            Change::Write(at, bytes) => {
                if data.len() < at + bytes.len() {
                    data.resize(at + bytes.len(), 0);
                }
                data[*at..at + bytes.len()].copy_from_slice(bytes);
            }
            Change::Length(length) => data.resize(*length, 0),
        }
    }

    fn all(content: &Content) -> Vec<u8> {
        let mut out = vec![1; content.length];
        content.read(0, &mut out);
        out
    }

    #[test]
    fn a_new_fuse_does_not_bring_the_power_back() {
        let disk = Disk::default();
        disk.set_fuse(1);
        disk.create(Path::new("a")).unwrap();
        assert!(disk.burnt());
        disk.set_fuse(7);
        assert!(disk.burnt() && disk.create(Path::new("b")).is_err());
        disk.power_loss();
        assert!(!disk.burnt() && disk.create(Path::new("b")).is_ok());
    }

    proptest! {
        /// What was synced, and what came after it, are both found again.
        #[test]
        fn the_way_back_is_known(
            before in prop::collection::vec(any_change(), 0..5),
            after in prop::collection::vec(any_change(), 0..9),
        ) {
            let (mut content, mut plain) = (Content::default(), Vec::new());
            before.iter().for_each(|change| content.apply(change));
            content.sync();
            before.iter().for_each(|change| apply(&mut plain, change));
            after.iter().for_each(|change| content.apply(change));
            let now = all(&content);
            let since = content.rewind();
            prop_assert_eq!(&all(&content), &plain);
            since.iter().for_each(|change| apply(&mut plain, change));
            prop_assert_eq!(&now, &plain);
            since.iter().for_each(|change| content.apply(change));
            prop_assert_eq!(all(&content), plain);
        }
    }
}
