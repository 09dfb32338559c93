//! Interned strings and labels.

use std::collections::{BTreeMap, HashSet};
use std::fmt;
use std::sync::Arc;

/// A reference-counted string, which [`Interner`] deduplicates across objects.
pub type Text = Arc<str>;

/// Labels, sorted by key.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct Labels(Box<[(Text, Text)]>);

impl Labels {
    /// Returns the value of `key`.
    pub fn get(&self, key: &str) -> Option<&Text> {
        let at = self.0.binary_search_by(|(k, _)| k.as_ref().cmp(key)).ok()?;
        Some(&self.0[at].1)
    }

    /// Iterates over the labels in key order.
    pub fn iter(&self) -> impl Iterator<Item = (&Text, &Text)> {
        self.0.iter().map(|(key, value)| (key, value))
    }

    pub(crate) fn intern(&mut self, interner: &mut Interner) {
        for (key, value) in &mut self.0 {
            interner.intern(key);
            interner.intern(value);
        }
    }
}

impl fmt::Debug for Labels {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_map().entries(self.iter()).finish()
    }
}

impl FromIterator<(String, String)> for Labels {
    fn from_iter<I: IntoIterator<Item = (String, String)>>(pairs: I) -> Self {
        let sorted: BTreeMap<String, String> = pairs.into_iter().collect();
        Self(sorted.into_iter().map(|(k, v)| (k.into(), v.into())).collect())
    }
}

/// Keeps one copy of each string. Unreferenced strings are dropped whenever the table has doubled
/// in size since the last sweep.
#[derive(Debug, Default)]
pub struct Interner {
    texts: HashSet<Text>,
    sweep_at: usize,
}

impl Interner {
    /// Replaces `text` with the shared copy.
    pub fn intern(&mut self, text: &mut Text) {
        if let Some(known) = self.texts.get(text) {
            *text = known.clone();
            return;
        }
        if self.texts.len() >= self.sweep_at.max(1024) {
            self.texts.retain(|known| Arc::strong_count(known) > 1);
            self.sweep_at = self.texts.len() * 2;
        }
        self.texts.insert(text.clone());
    }
}
