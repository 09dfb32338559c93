//! What is kept in `STATE_DIR`, so that a start does not wait for the API server.

use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard};

use serde::{Deserialize, Serialize};
use weft_proto::id::{ClusterId, NodeId};

use weft_host::{files, lock};

/// File below `STATE_DIR`, readable by its owner alone.
pub const FILE: &str = "kubernetes.json";

/// What was last heard.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Cache {
    /// Cluster keys; the first signs.
    pub keys: Vec<String>,
    /// The cluster this node is a member of.
    pub cluster: Option<ClusterId>,
    /// The Kubernetes it belongs to: [`super::Kube::origin`].
    pub origin: Option<String>,
    /// Name of its founder.
    pub founder: Option<String>,
    /// Addresses of voters.
    pub contacts: Vec<String>,
    /// This Node's InternalIPs.
    pub addresses: Vec<IpAddr>,
    /// The API server's own addresses, behind that of its service.
    pub endpoints: Vec<SocketAddr>,
    /// Members, and former ones, that were seen to have a Node (voters know).
    pub had_node: BTreeSet<NodeId>,
}

/// The cache and its file.
#[derive(Debug)]
pub struct Store {
    path: PathBuf,
    cache: Mutex<Cache>,
    /// Held while the file is written: one state after the other, and nobody who reads waits.
    writing: Mutex<()>,
}

impl Store {
    /// Reads it; a damaged one is as good as none.
    pub fn open(state_dir: &Path) -> Self {
        let path = state_dir.join(FILE);
        let cache = files::read_json_or_none(&path, "the API server is asked again");
        Self { path, cache: Mutex::new(cache.unwrap_or_default()), writing: Mutex::default() }
    }

    /// What it holds. Not for long: others read too.
    pub fn get(&self) -> MutexGuard<'_, Cache> {
        lock(&self.cache)
    }

    /// What a change makes of it, if that is something new.
    pub fn news(&self, change: impl Fn(&mut Cache)) -> Option<Cache> {
        let mut next = self.get().clone();
        change(&mut next);
        (next != *self.get()).then_some(next)
    }

    /// Changes it; written only if something is new. Waits for the disk.
    pub fn change(&self, change: impl Fn(&mut Cache)) -> io::Result<()> {
        let _turn = lock(&self.writing);
        if let Some(next) = self.news(change) {
            files::replace_json(&self.path, &next)?;
            *self.get() = next;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use weft_testkit::TempDir;

    #[test]
    fn comes_back_private_and_survives_damage() {
        use std::os::unix::fs::PermissionsExt;
        let dir = TempDir::new();
        let store = Store::open(&dir);
        store.change(|c| c.keys = vec!["secret".into()]).unwrap();
        store.change(|c| c.cluster = Some(ClusterId([1; 16]))).unwrap();
        assert_eq!(*Store::open(&dir).get(), *store.get());
        let path = dir.join(FILE);
        assert_eq!(std::fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
        std::fs::write(&path, "{").unwrap();
        assert_eq!(*Store::open(&dir).get(), Cache::default());
        std::fs::write(&path, r#"{"keys":["a"],"later":1}"#).unwrap();
        assert_eq!(Store::open(&dir).get().keys, ["a"]);
    }

    #[test]
    fn changes_take_turns_and_readers_do_not_wait() {
        let dir = TempDir::new();
        let store = Store::open(&dir);
        let (begun, end) = (std::sync::Barrier::new(2), std::sync::Barrier::new(2));
        std::thread::scope(|threads| {
            threads.spawn(|| {
                let _turn = lock(&store.writing);
                begun.wait();
                end.wait();
            });
            begun.wait();
            // Somebody writes.
            assert_eq!(store.get().keys.len(), 0);
            for n in 0..8 {
                let store = &store;
                let add = move |cache: &mut Cache| cache.keys.push(n.to_string());
                threads.spawn(move || store.change(add).unwrap());
            }
            end.wait();
        });
        assert_eq!(store.get().keys.len(), 8);
        assert_eq!(*Store::open(&dir).get(), *store.get());
    }
}
