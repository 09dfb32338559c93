//! What is in a file, and the way back to what was synced.

use std::ops::Range;

use rand::Rng;

use crate::host::rng;

/// Smallest part of a write that a power loss keeps or loses as a whole.
const SECTOR: usize = 512;

/// Databases write whole pages of this size: these change hands, and are not copied.
pub(super) const PAGE: usize = 4096;

/// Most pages kept to be written anew: about as many as a commit changes.
const SPARE: usize = 32;

#[derive(Debug, Clone)]
pub(super) enum Change {
    Write(usize, Vec<u8>),
    Length(usize),
}

/// The way back from a change. What was there before is in [`Content::before`].
#[derive(Debug, Clone)]
enum Undo {
    /// So many bytes were written from a place on; the length before.
    Write { at: usize, written: usize, length: usize },
    /// The length before.
    Length { length: usize },
}

/// Power seldom fails: what was synced is not kept beside, but the way back to it.
#[derive(Debug, Clone, Default)]
pub(super) struct Content {
    /// What is missing at the end of one is zeros: a new database is hardly anything else. So is
    /// what of the last one is behind the end.
    pages: Vec<Vec<u8>>,
    pub(super) length: usize,
    since: Vec<Undo>,
    /// Pages and parts of pages that had to give way since, the last one last.
    before: Vec<Vec<u8>>,
    /// Pages that are needed no more, to be written anew: memory that is new to this process
    /// costs more than what is written to it.
    spare: Vec<Vec<u8>>,
}

/// On which pages a part of a file lies, and where there.
fn places(at: usize, length: usize) -> impl DoubleEndedIterator<Item = (usize, Range<usize>)> {
    let pages = at / PAGE..(at + length).div_ceil(PAGE);
    pages.filter(move |_| length > 0).map(move |number| {
        let start = number * PAGE;
        (number, at.max(start) - start..(at + length - start).min(PAGE))
    })
}

/// A page without the sectors of zeros at its end: most have more of these than of anything else.
fn filled(page: &[u8]) -> &[u8] {
    const EMPTY: [u8; SECTOR] = [0; SECTOR];
    let last = page.chunks(SECTOR).rposition(|sector| *sector != EMPTY[..sector.len()]);
    &page[..last.map_or(0, |last| (last + 1) * SECTOR)]
}

impl Content {
    pub(super) fn read(&self, at: usize, out: &mut [u8]) {
        let mut rest = out;
        for (number, range) in places(at, rest.len()) {
            let (part, after) = rest.split_at_mut(range.len());
            let page = &self.pages[number];
            let there = page.get(range.start..range.end.min(page.len())).unwrap_or_default();
            let (found, missing) = part.split_at_mut(there.len());
            found.copy_from_slice(there);
            missing.fill(0);
            rest = after;
        }
    }

    pub(super) fn resize(&mut self, length: usize) {
        self.length = length;
        self.pages.resize_with(length.div_ceil(PAGE), Vec::new);
    }

    /// Leaves zeros where something was, and keeps that.
    pub(super) fn clear(&mut self, at: usize, length: usize) {
        for (number, range) in places(at, length) {
            let page = &mut self.pages[number];
            if range.len() < PAGE && !page.is_empty() {
                page.resize(PAGE, 0);
            }
            let before = match page.get_mut(range.clone()) {
                Some(part) if range.len() < PAGE => {
                    let before = part.to_vec();
                    part.fill(0);
                    before
                }
                _ => std::mem::take(page),
            };
            self.before.push(before);
        }
    }

    /// Where [`Self::clear`] has been. What was written there since is gone.
    pub(super) fn restore(&mut self, at: usize, length: usize) {
        for (number, range) in places(at, length).rev() {
            let before = self.before.pop().unwrap_or_default();
            let page = &mut self.pages[number];
            if range.len() == PAGE || before.is_empty() {
                *page = before;
            } else {
                page.resize(PAGE, 0);
                page[range].copy_from_slice(&before);
            }
        }
    }

    pub(super) fn write(&mut self, at: usize, bytes: &[u8]) {
        let length = self.length;
        self.resize(length.max(at + bytes.len()));
        self.clear(at, bytes.len());
        let mut rest = bytes;
        for (number, range) in places(at, bytes.len()) {
            let (part, after) = rest.split_at(range.len());
            let page = &mut self.pages[number];
            if part.len() == PAGE {
                *page = self.spare.pop().unwrap_or_default();
                page.clear();
                page.extend_from_slice(filled(part));
            } else {
                page.resize(PAGE, 0);
                page[range].copy_from_slice(part);
            }
            rest = after;
        }
        self.since.push(Undo::Write { at, written: bytes.len(), length });
    }

    pub(super) fn set_len(&mut self, wanted: usize) {
        let length = self.length;
        self.clear(wanted, length.saturating_sub(wanted));
        self.resize(wanted);
        self.since.push(Undo::Length { length });
    }

    pub(super) fn apply(&mut self, change: &Change) {
        match change {
            Change::Write(at, bytes) => self.write(*at, bytes),
            Change::Length(length) => self.set_len(*length),
        }
    }

    /// There is no way back any more.
    pub(super) fn sync(&mut self) {
        self.since.clear();
        self.spare.extend(self.before.drain(..).filter(|page| page.len() >= SECTOR));
        self.spare.truncate(SPARE);
    }

    /// Back to what was last synced. Returns what was done since, in its order.
    pub(super) fn rewind(&mut self) -> Vec<Change> {
        let mut changes = Vec::new();
        while let Some(undo) = self.since.pop() {
            match undo {
                Undo::Write { at, written, length } => {
                    let mut bytes = vec![0; written];
                    self.read(at, &mut bytes);
                    changes.push(Change::Write(at, bytes));
                    self.restore(at, written);
                    self.resize(length);
                }
                Undo::Length { length } => {
                    let wanted = self.length;
                    changes.push(Change::Length(wanted));
                    self.resize(length);
                    self.restore(wanted, length.saturating_sub(wanted));
                }
            }
        }
        changes.reverse();
        changes
    }
}

/// Keeps each sector of a write, or not.
pub(super) fn scatter(content: &mut Content, change: &Change) {
    let mut rng = rng();
    match change {
        Change::Length(_) if rng.random() => content.apply(change),
        Change::Length(_) => {}
        Change::Write(at, bytes) => {
            let mut from = 0;
            while from < bytes.len() {
                let to = (from + SECTOR - (at + from) % SECTOR).min(bytes.len());
                if rng.random() {
                    content.write(at + from, &bytes[from..to]);
                }
                from = to;
            }
        }
    }
}
