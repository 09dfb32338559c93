//! Parts of our blocks that are promised to another node, or go back to the ledger.
//!
//! Between "withheld here" and "transferred in the ledger" lies a commit whose
//! outcome may stay unknown for a while. A promise is on disk before it is
//! proposed, so that no life of the agent allocates from it before the ledger
//! has said whose it is.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Mutex;

use ipnet::IpNet;
use serde::{Deserialize, Serialize};
use weft_proto::id::NodeId;

use weft_host::{files, lock};

/// One promise.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Promise {
    /// What.
    pub prefix: IpNet,
    /// To whom; this node itself, if it goes back to the ledger. (An older agent that reads this
    /// asks for a transfer to itself. The ledger refuses that, and the prefix stays.)
    pub to: NodeId,
}

/// The file of promises.
#[derive(Debug)]
pub struct PendingTransfers {
    path: PathBuf,
    open: Mutex<Vec<Promise>>,
    /// Held while the file is written: one state after the other, and nobody who reads waits.
    writing: Mutex<()>,
}

/// The file of promises cannot be read or written.
#[derive(Debug, thiserror::Error)]
#[error("{}: {source}; addresses promised to other nodes are kept there: {}", .path.display(), self.advice())]
pub struct PromiseError {
    path: PathBuf,
    source: io::Error,
}

impl PromiseError {
    fn advice(&self) -> &'static str {
        if self.source.kind() == io::ErrorKind::InvalidData {
            "if it cannot be restored, move it away and start the agent while the other nodes \
             run: by then every promise is in the ledger or void"
        } else {
            "free space on, or fix the rights of, its directory"
        }
    }
}

impl PendingTransfers {
    /// Reads the promises of an earlier life.
    pub fn open(path: &Path) -> Result<Self, PromiseError> {
        let fail = |source| PromiseError { path: path.to_owned(), source };
        let open: Option<_> = files::read_json(path).map_err(fail)?;
        let open = Mutex::new(open.unwrap_or_default());
        Ok(Self { path: path.to_owned(), open, writing: Mutex::default() })
    }

    /// Promises not yet settled.
    pub(crate) fn open_promises(&self) -> Vec<Promise> {
        lock(&self.open).clone()
    }

    /// Writes a promise down; on disk when this returns. Waits for the disk.
    pub fn add(&self, promise: Promise) -> Result<(), PromiseError> {
        self.change(|open| open.push(promise))
    }

    /// Strikes a promise whose outcome is known. Waits for the disk.
    pub fn settle(&self, promise: Promise) -> Result<(), PromiseError> {
        self.change(|open| open.retain(|p| *p != promise))
    }

    fn change(&self, change: impl FnOnce(&mut Vec<Promise>)) -> Result<(), PromiseError> {
        let _turn = lock(&self.writing);
        let mut next = self.open_promises();
        change(&mut next);
        files::replace_json(&self.path, &next)
            .map_err(|source| PromiseError { path: self.path.clone(), source })?;
        *lock(&self.open) = next;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;
    use weft_testkit::TempDir;

    #[test]
    fn promises_survive() {
        let dir = TempDir::new();
        let path = dir.join("promises.json");
        let promise = Promise { prefix: "10.0.0.4/30".parse().unwrap(), to: NodeId([7; 16]) };
        let promises = PendingTransfers::open(&path).unwrap();
        promises.add(promise).unwrap();
        let again = PendingTransfers::open(&path).unwrap();
        assert_eq!(again.open_promises(), [promise]);
        again.settle(promise).unwrap();
        assert!(PendingTransfers::open(&path).unwrap().open_promises().is_empty());
        for spoilt in ["", "{", "[] \t\n"] {
            fs::write(&path, spoilt).unwrap();
            let error = PendingTransfers::open(&path).unwrap_err().to_string();
            assert!(error.contains("promises.json") && error.contains("move it away"), "{error}");
        }
    }

    #[test]
    fn promises_are_read_while_one_is_written() {
        let dir = TempDir::new();
        let path = dir.join("promises.json");
        let promises = PendingTransfers::open(&path).unwrap();
        let promise = |n: u8| Promise {
            prefix: format!("10.0.0.{n}/32").parse().unwrap(),
            to: NodeId([n; 16]),
        };
        std::thread::scope(|threads| {
            // The disk is slow.
            let turn = lock(&promises.writing);
            for n in 0..8 {
                let promises = &promises;
                threads.spawn(move || promises.add(promise(n)).unwrap());
            }
            assert!(promises.open_promises().is_empty());
            drop(turn);
        });
        assert_eq!(promises.open_promises().len(), 8);
        assert_eq!(
            PendingTransfers::open(&path).unwrap().open_promises(),
            promises.open_promises()
        );
    }
}
