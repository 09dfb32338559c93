//! An in-memory disk. It distinguishes written from synced data, and directory entries from file
//! contents, each of which can be lost independently.
//!
//! - When the agent dies, everything that it wrote is kept.
//! - On a power loss, directory entries either revert to their directory's last sync or stay as
//!   written. File contents revert to their last sync, plus any subset of the later writes, torn at
//!   512-byte boundaries. `run/` is a tmpfs and is lost.
//! - File handles of a dead process no longer change anything.

mod content;

use std::cell::Cell;
use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, MutexGuard};
use std::time::Duration;

use rand::RngExt;

use self::content::{Change, Content, apply_torn};
use super::host::rng;

thread_local! {
    static ANY_POWER_FAILED: Cell<bool> = const { Cell::new(false) };
}

/// Returns false until any machine has lost power. Until then, tasks can skip the check of their
/// own machine.
pub(crate) fn has_any_power_failed() -> bool {
    ANY_POWER_FAILED.get()
}

/// Identifies a file independently of its names, like an inode number.
pub(crate) use weft_host::disk::FileId;

#[derive(Clone, Default)]
struct Files {
    names: BTreeMap<PathBuf, FileId>,
    synced_names: BTreeMap<PathBuf, FileId>,
    contents: BTreeMap<FileId, Content>,
    last_id: FileId,
}

#[derive(Default)]
struct State {
    files: Files,
    /// Number of the current agent run. File handles of earlier runs are invalid.
    run_id: u64,
    full: bool,
    max_delay: Duration,
    /// Number of writes and syncs left until the power fails.
    ops_until_power_loss: Option<u64>,
    syncs: u64,
}

/// The disk of one machine.
#[derive(Default)]
pub(crate) struct Disk {
    state: Mutex<State>,
    /// The power has failed, so no task of this machine runs.
    powered_off: AtomicBool,
}

fn not_found_error() -> io::Error {
    io::Error::from(io::ErrorKind::NotFound)
}

fn power_loss_error() -> io::Error {
    io::Error::other("the power has failed")
}

fn disk_full_error() -> io::Error {
    io::Error::from(io::ErrorKind::StorageFull)
}

fn is_on_tmpfs(path: &Path) -> bool {
    path.components().any(|part| part.as_os_str() == "run")
}

impl Disk {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap()
    }

    fn set_powered_off(&self, powered_off: bool) {
        self.powered_off.store(powered_off, Ordering::Relaxed);
        if powered_off {
            ANY_POWER_FAILED.set(true);
        }
    }

    /// Counts down to a scheduled power loss. Must be called before every operation that changes
    /// the disk.
    fn count_operation(&self, state: &mut State) -> io::Result<()> {
        match &mut state.ops_until_power_loss {
            Some(0) => return Err(power_loss_error()),
            Some(left) => *left -= 1,
            None => {}
        }
        self.set_powered_off(state.ops_until_power_loss == Some(0));
        Ok(())
    }

    /// Returns a random latency for the next disk access.
    pub(crate) fn delay(&self) -> Duration {
        let max_delay = self.lock().max_delay;
        if max_delay.is_zero() { max_delay } else { max_delay.mul_f64(rng().random()) }
    }

    /// Makes every access take up to `max_delay`.
    pub(crate) fn set_max_delay(&self, max_delay: Duration) {
        self.lock().max_delay = max_delay;
    }

    /// Makes the disk full, or frees space again.
    pub(crate) fn set_full(&self, full: bool) {
        self.lock().full = full;
    }

    pub(crate) fn is_full(&self) -> bool {
        self.lock().full
    }

    /// Makes the power fail after `changes` more operations.
    pub(crate) fn fail_power_after(&self, changes: u64) {
        let mut state = self.lock();
        // Do not restore power that has already failed: tasks that became due since then would
        // never be woken.
        if self.is_powered_off() {
            return;
        }
        state.ops_until_power_loss = Some(changes);
        self.set_powered_off(changes == 0);
    }

    /// Cancels a scheduled power loss.
    pub(crate) fn cancel_power_loss(&self) {
        self.lock().ops_until_power_loss = None;
        self.set_powered_off(false);
    }

    /// Returns true once the power has failed.
    pub(crate) fn is_powered_off(&self) -> bool {
        self.powered_off.load(Ordering::Relaxed)
    }

    /// Returns the number of syncs so far.
    pub(crate) fn sync_count(&self) -> u64 {
        self.lock().syncs
    }

    /// Invalidates all file handles, after the agent has died.
    pub(crate) fn invalidate_handles(&self) {
        let mut state = self.lock();
        state.run_id += 1;
    }

    /// Reduces the disk to a random state that could survive a power loss, and restores the power.
    pub(crate) fn power_loss(&self) {
        let mut state = self.lock();
        state.run_id += 1;
        state.ops_until_power_loss = None;
        self.set_powered_off(false);
        let mut rng = rng();
        let files = &mut state.files;
        if rng.random_bool(0.5) {
            files.names = files.synced_names.clone();
        } else {
            files.synced_names = files.names.clone();
        }
        files.names.retain(|path, _| !is_on_tmpfs(path));
        files.synced_names.retain(|path, _| !is_on_tmpfs(path));
        for content in files.contents.values_mut() {
            let unsynced = content.rewind();
            match rng.random_range(0..4) {
                0 => {}
                1 => unsynced.iter().for_each(|change| content.apply(change)),
                // Keep the changes up to a random one, which is torn.
                2 if !unsynced.is_empty() => {
                    let last = rng.random_range(0..unsynced.len());
                    unsynced[..last].iter().for_each(|change| content.apply(change));
                    apply_torn(content, &unsynced[last]);
                }
                _ => unsynced.iter().for_each(|change| apply_torn(content, change)),
            }
            content.sync();
        }
        files.drop_unlinked();
    }

    /// Copies the current contents of the directory `from` on `other` to the directory `to`, and
    /// syncs them.
    pub(crate) fn copy_dir(&self, other: &Self, from: &Path, to: &Path) {
        let found: Vec<(PathBuf, Content)> = {
            let other = other.lock();
            let names = other.files.names.iter();
            let inside = names.filter_map(|(path, id)| Some((path.strip_prefix(from).ok()?, id)));
            inside.map(|(path, id)| (to.join(path), other.files.contents[id].clone())).collect()
        };
        let files = &mut self.lock().files;
        for (path, mut content) in found {
            content.sync();
            files.last_id += 1;
            let id = files.last_id;
            files.names.insert(path.clone(), id);
            files.synced_names.insert(path, id);
            files.contents.insert(id, content);
        }
    }

    /// Deletes everything under `directory`.
    pub(crate) fn wipe(&self, directory: &Path) {
        let mut state = self.lock();
        state.files.names.retain(|path, _| !path.starts_with(directory));
        state.files.synced_names.retain(|path, _| !path.starts_with(directory));
        state.files.drop_unlinked();
    }
}

impl Files {
    fn drop_unlinked(&mut self) {
        let (names, synced) = (&self.names, &self.synced_names);
        self.contents.retain(|id, _| names.values().chain(synced.values()).any(|n| n == id));
    }
}

impl weft_host::disk::Disk for Disk {
    fn exists(&self, path: &Path) -> bool {
        self.lock().files.names.contains_key(path)
    }

    fn find(&self, path: &Path) -> io::Result<FileId> {
        self.lock().files.names.get(path).copied().ok_or_else(not_found_error)
    }

    fn create(&self, path: &Path) -> io::Result<FileId> {
        let mut state = self.lock();
        self.count_operation(&mut state)?;
        if state.full {
            return Err(disk_full_error());
        }
        let files = &mut state.files;
        if let Some(id) = files.names.get(path) {
            return Ok(*id);
        }
        files.last_id += 1;
        let id = files.last_id;
        files.names.insert(path.to_owned(), id);
        files.contents.insert(id, Content::default());
        Ok(id)
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        let mut state = self.lock();
        self.count_operation(&mut state)?;
        state.files.names.remove(path).map(drop).ok_or_else(not_found_error)
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        let mut state = self.lock();
        self.count_operation(&mut state)?;
        let id = state.files.names.remove(from).ok_or_else(not_found_error)?;
        state.files.names.insert(to.to_owned(), id);
        Ok(())
    }

    /// Makes the entries of `directory` durable.
    fn sync_dir(&self, directory: &Path) -> io::Result<()> {
        let mut state = self.lock();
        self.count_operation(&mut state)?;
        state.syncs += 1;
        let files = &mut state.files;
        files.synced_names.retain(|path, _| path.parent() != Some(directory));
        let now = files.names.iter().filter(|(path, _)| path.parent() == Some(directory));
        let now: Vec<_> = now.map(|(path, id)| (path.clone(), *id)).collect();
        files.synced_names.extend(now);
        Ok(())
    }

    fn current_run(&self) -> u64 {
        self.lock().run_id
    }

    /// Returns the file's link count.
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

    fn write(&self, run_id: u64, id: FileId, at: usize, bytes: &[u8]) -> io::Result<()> {
        self.change(run_id, id, |content| content.write(at, bytes))
    }

    fn set_len(&self, run_id: u64, id: FileId, length: usize) -> io::Result<()> {
        self.change(run_id, id, |content| content.set_len(length))
    }

    fn sync(&self, run_id: u64, id: FileId) -> io::Result<()> {
        let mut state = self.lock();
        if state.run_id != run_id {
            return Ok(());
        }
        self.count_operation(&mut state)?;
        state.syncs += 1;
        if let Some(content) = state.files.contents.get_mut(&id) {
            content.sync();
        }
        Ok(())
    }
}

impl Disk {
    fn change(&self, run_id: u64, id: FileId, change: impl FnOnce(&mut Content)) -> io::Result<()> {
        let mut state = self.lock();
        if state.run_id != run_id {
            return Ok(());
        }
        self.count_operation(&mut state)?;
        if state.full {
            return Err(disk_full_error());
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

    use super::content::PAGE_SIZE;
    use super::*;

    fn any_change() -> impl Strategy<Value = Change> {
        let write = (0..3 * PAGE_SIZE, prop::collection::vec(any::<u8>(), 0..700));
        let pages = (0..4_usize, 1..3_usize, any::<u8>(), 0..3 * PAGE_SIZE);
        let page_wise = |(at, count, byte, filled): (usize, usize, u8, usize)| {
            let mut bytes = vec![byte; count * PAGE_SIZE];
            let end = filled.min(bytes.len());
            bytes[end..].fill(0);
            Change::Write(at * PAGE_SIZE, bytes)
        };
        prop_oneof![
            write.prop_map(|(at, bytes)| Change::Write(at, bytes)),
            pages.prop_map(page_wise),
            (0..5 * PAGE_SIZE).prop_map(Change::Length),
            (0..5_usize).prop_map(|pages| Change::Length(pages * PAGE_SIZE)),
        ]
    }

    /// Applies a change to the reference model: a plain byte vector without an undo log.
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

    fn read_all(content: &Content) -> Vec<u8> {
        let mut out = vec![1; content.length];
        content.read(0, &mut out);
        out
    }

    #[test]
    fn scheduling_another_power_loss_does_not_restore_power() {
        let disk = Disk::default();
        disk.fail_power_after(1);
        disk.create(Path::new("a")).unwrap();
        assert!(disk.is_powered_off());
        disk.fail_power_after(7);
        assert!(disk.is_powered_off() && disk.create(Path::new("b")).is_err());
        disk.power_loss();
        assert!(!disk.is_powered_off() && disk.create(Path::new("b")).is_ok());
    }

    proptest! {
        /// Rewinding restores the synced contents and returns all later changes.
        #[test]
        fn rewind_restores_synced_contents_and_returns_later_changes(
            before in prop::collection::vec(any_change(), 0..5),
            after in prop::collection::vec(any_change(), 0..9),
        ) {
            let (mut content, mut plain) = (Content::default(), Vec::new());
            before.iter().for_each(|change| content.apply(change));
            content.sync();
            before.iter().for_each(|change| apply(&mut plain, change));
            after.iter().for_each(|change| content.apply(change));
            let now = read_all(&content);
            let since = content.rewind();
            prop_assert_eq!(&read_all(&content), &plain);
            since.iter().for_each(|change| apply(&mut plain, change));
            prop_assert_eq!(&now, &plain);
            since.iter().for_each(|change| content.apply(change));
            prop_assert_eq!(read_all(&content), plain);
        }
    }
}
