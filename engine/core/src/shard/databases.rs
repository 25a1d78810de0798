//! Tracks which numbered databases may have keys in a shard.
//!
//! A store counts and clears all its keys together. That is exact for database 0 as long as the
//! shard has no other database, and saves a scan.

use std::cell::Cell;

use gridkv_cluster::model::token::database::Database;
use gridkv_storage::StoreEvent;

use super::Shard;

/// Sets of databases, with one bit for each.
pub(super) struct DatabaseUse {
    /// Those that were written since the store was opened or cleared.
    written: Cell<u16>,
    /// Those that may have had keys when the store was opened.
    recovered: Cell<u16>,
}

impl DatabaseUse {
    pub(super) const fn new(key_count: u64) -> Self {
        Self {
            written: Cell::new(0),
            recovered: Cell::new(if key_count > 0 { u16::MAX } else { 0 }),
        }
    }

    #[inline]
    pub(super) fn on_event(&self, event: &StoreEvent<'_>) {
        if let StoreEvent::Applied(_, write) = event
            && let [0xfe, ..] = write.key
        {
            self.written.update(|set| set | 1 << Database::of(write.key).index());
        }
    }

    pub(super) fn clear(&self) {
        self.written.set(0);
        self.recovered.set(0);
    }
}

impl Shard {
    /// Returns the databases other than 0 that may have keys here.
    pub fn databases(&self) -> Vec<Database> {
        let set = self.database_use.written.get() | self.database_use.recovered.get();
        let is_local = |it: &Database| it.slot().is_some_and(|it| self.range.contains(it.first()));
        Database::numbered().filter(|it| set & 1 << it.index() != 0).filter(is_local).collect()
    }

    /// Records that a complete scan has found no key of `database`.
    pub fn on_database_empty(&self, database: Database) {
        self.database_use.recovered.update(|set| set & !(1 << database.index()));
    }
}
