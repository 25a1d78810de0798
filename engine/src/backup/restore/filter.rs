//! Selects the databases and keys of a partial restore.

use std::collections::BTreeSet;

use gridkv_cluster::Slot;
use gridkv_cluster::model::token::database::{Database, is_reserved, name_of};
use gridkv_cluster::model::token::hidden;
use gridkv_core::glob;

/// A subset of the keys of a snapshot.
#[derive(Clone, Debug)]
pub struct KeyFilter<'a> {
    /// The databases of the keys.
    pub databases: Vec<Database>,
    /// Glob patterns, as for `KEYS`, of which a key must match one. Empty for all keys.
    pub patterns: Vec<&'a [u8]>,
}

impl KeyFilter<'_> {
    /// Returns the slots that may contain selected keys.
    pub(super) fn slots(&self) -> BTreeSet<Slot> {
        let slots: Option<_> = self.databases.iter().map(|it| it.slot()).collect();
        slots.unwrap_or_else(|| Slot::all().collect())
    }

    /// Returns true if the record with this stored key may be needed. The key of a page does not
    /// name its collection, so all pages in `slots` are included.
    pub(super) fn includes(&self, slots: &BTreeSet<Slot>, key: &[u8]) -> bool {
        if let Some(slot) = hidden::slot_of(key) {
            return slots.contains(&slot);
        }
        let name = name_of(key);
        self.databases.contains(&Database::of(key))
            && !is_reserved(name)
            && (self.patterns.is_empty() || self.patterns.iter().any(|it| glob::matches(it, name)))
    }
}
