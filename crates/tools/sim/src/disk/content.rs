//! The contents of a file, with an undo log back to its last synced state.

use std::ops::Range;

use rand::RngExt;

use crate::host::rng;

/// Smallest part of a write that a power loss keeps or loses as a whole.
const SECTOR_SIZE: usize = 512;

/// Databases write whole pages of this size. Such pages are moved to the undo log instead of being
/// copied.
pub(super) const PAGE_SIZE: usize = 4096;

/// Maximum number of page buffers that the simulated disk keeps for reuse: about as many as a
/// database commit changes.
const MAX_SPARE_PAGES: usize = 32;

#[derive(Debug, Clone)]
pub(super) enum Change {
    Write(usize, Vec<u8>),
    Length(usize),
}

/// An entry of the undo log. The overwritten data is in [`Content::overwritten`].
#[derive(Debug, Clone)]
enum Undo {
    /// `written` bytes were written at offset `at`. `length` is the file's previous length.
    Write { at: usize, written: usize, length: usize },
    /// The file was resized from `length`.
    Length { length: usize },
}

/// The contents of a file. Power losses are rare, so it keeps an undo log instead of a copy of the
/// synced state.
#[derive(Debug, Clone, Default)]
pub(super) struct Content {
    /// A page may be shorter than [`PAGE_SIZE`]. The missing tail reads as zeros, which is most of
    /// a new database. Bytes of the last page beyond the end of the file are zeros too.
    pages: Vec<Vec<u8>>,
    pub(super) length: usize,
    undo_log: Vec<Undo>,
    /// The pages and partial pages that were overwritten since the last sync, oldest first.
    overwritten: Vec<Vec<u8>>,
    /// Unused page buffers, kept for reuse. Faulting in fresh memory costs more than writing to it.
    spare: Vec<Vec<u8>>,
}

/// Splits a byte range of a file into page numbers and ranges within those pages.
fn page_ranges(at: usize, length: usize) -> impl DoubleEndedIterator<Item = (usize, Range<usize>)> {
    let pages = at / PAGE_SIZE..(at + length).div_ceil(PAGE_SIZE);
    pages.filter(move |_| length > 0).map(move |number| {
        let start = number * PAGE_SIZE;
        (number, at.max(start) - start..(at + length - start).min(PAGE_SIZE))
    })
}

/// Returns a page without its trailing all-zero sectors, which make up most of a typical page.
fn trim_zero_sectors(page: &[u8]) -> &[u8] {
    const EMPTY: [u8; SECTOR_SIZE] = [0; SECTOR_SIZE];
    let last = page.chunks(SECTOR_SIZE).rposition(|sector| *sector != EMPTY[..sector.len()]);
    &page[..last.map_or(0, |last| (last + 1) * SECTOR_SIZE)]
}

impl Content {
    pub(super) fn read(&self, at: usize, out: &mut [u8]) {
        let mut rest = out;
        for (number, range) in page_ranges(at, rest.len()) {
            let (part, after) = rest.split_at_mut(range.len());
            let page = &self.pages[number];
            let stored = page.get(range.start..range.end.min(page.len())).unwrap_or_default();
            let (found, missing) = part.split_at_mut(stored.len());
            found.copy_from_slice(stored);
            missing.fill(0);
            rest = after;
        }
    }

    pub(super) fn resize(&mut self, length: usize) {
        self.length = length;
        self.pages.resize_with(length.div_ceil(PAGE_SIZE), Vec::new);
    }

    /// Zeroes a byte range and saves its previous contents.
    pub(super) fn clear(&mut self, at: usize, length: usize) {
        for (number, range) in page_ranges(at, length) {
            let page = &mut self.pages[number];
            if range.len() < PAGE_SIZE && !page.is_empty() {
                page.resize(PAGE_SIZE, 0);
            }
            let before = match page.get_mut(range.clone()) {
                Some(part) if range.len() < PAGE_SIZE => {
                    let before = part.to_vec();
                    part.fill(0);
                    before
                }
                _ => std::mem::take(page),
            };
            self.overwritten.push(before);
        }
    }

    /// Undoes [`Self::clear`] for the same range, discarding what was written there since.
    pub(super) fn restore(&mut self, at: usize, length: usize) {
        for (number, range) in page_ranges(at, length).rev() {
            let before = self.overwritten.pop().unwrap_or_default();
            let page = &mut self.pages[number];
            if range.len() == PAGE_SIZE || before.is_empty() {
                *page = before;
            } else {
                page.resize(PAGE_SIZE, 0);
                page[range].copy_from_slice(&before);
            }
        }
    }

    pub(super) fn write(&mut self, at: usize, bytes: &[u8]) {
        let length = self.length;
        self.resize(length.max(at + bytes.len()));
        self.clear(at, bytes.len());
        let mut rest = bytes;
        for (number, range) in page_ranges(at, bytes.len()) {
            let (part, after) = rest.split_at(range.len());
            let page = &mut self.pages[number];
            if part.len() == PAGE_SIZE {
                *page = self.spare.pop().unwrap_or_default();
                page.clear();
                page.extend_from_slice(trim_zero_sectors(part));
            } else {
                page.resize(PAGE_SIZE, 0);
                page[range].copy_from_slice(part);
            }
            rest = after;
        }
        self.undo_log.push(Undo::Write { at, written: bytes.len(), length });
    }

    pub(super) fn set_len(&mut self, new_length: usize) {
        let length = self.length;
        self.clear(new_length, length.saturating_sub(new_length));
        self.resize(new_length);
        self.undo_log.push(Undo::Length { length });
    }

    pub(super) fn apply(&mut self, change: &Change) {
        match change {
            Change::Write(at, bytes) => self.write(*at, bytes),
            Change::Length(length) => self.set_len(*length),
        }
    }

    /// Makes the current contents durable by discarding the undo log.
    pub(super) fn sync(&mut self) {
        self.undo_log.clear();
        self.spare.extend(self.overwritten.drain(..).filter(|page| page.len() >= SECTOR_SIZE));
        self.spare.truncate(MAX_SPARE_PAGES);
    }

    /// Reverts to the last synced state. Returns the later changes in their original order.
    pub(super) fn rewind(&mut self) -> Vec<Change> {
        let mut changes = Vec::new();
        while let Some(undo) = self.undo_log.pop() {
            match undo {
                Undo::Write { at, written, length } => {
                    let mut bytes = vec![0; written];
                    self.read(at, &mut bytes);
                    changes.push(Change::Write(at, bytes));
                    self.restore(at, written);
                    self.resize(length);
                }
                Undo::Length { length } => {
                    let new_length = self.length;
                    changes.push(Change::Length(new_length));
                    self.resize(length);
                    self.restore(new_length, length.saturating_sub(new_length));
                }
            }
        }
        changes.reverse();
        changes
    }
}

/// Applies a change partially: each sector of a write, or a length change, is kept or lost at
/// random.
pub(super) fn apply_torn(content: &mut Content, change: &Change) {
    let mut rng = rng();
    match change {
        Change::Length(_) if rng.random() => content.apply(change),
        Change::Length(_) => {}
        Change::Write(at, bytes) => {
            let mut from = 0;
            while from < bytes.len() {
                let to = (from + SECTOR_SIZE - (at + from) % SECTOR_SIZE).min(bytes.len());
                if rng.random() {
                    content.write(at + from, &bytes[from..to]);
                }
                from = to;
            }
        }
    }
}
