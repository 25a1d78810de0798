//! The keys of a shard by [database](Database).

use std::sync::Arc;

use gridkv_cluster::Token;
use gridkv_cluster::model::token::database::Database;
use gridkv_storage::{Accepted, Entry, Reporting, Stats, Step};

use super::{Key, Shard, Store};
use crate::error::{Result, Wait};
use crate::root::PageKey;

/// The bits of a token that the cursor of a client cannot represent.
pub(crate) const CURSOR_OMITTED_BITS: u32 = 18;

/// The key and the stamp of a page.
const PAGE_OVERHEAD_BYTES: u64 = (size_of::<PageKey>() + size_of::<u32>()) as u64;

/// The counts of keys, expiries and payload bytes, by database. They include expired keys that are
/// still stored. The bytes include the pages of collections.
pub type DatabaseCounts = [Stats; Database::COUNT];

/// Pauses a shard's scan for expired keys while it exists.
#[derive(Clone, Default)]
pub(crate) struct ExpiryHold(Arc<()>);

impl Shard {
    pub(crate) fn hold_expiry(&self) -> ExpiryHold {
        self.expiry_hold.clone()
    }

    pub(super) fn is_expiry_held(&self) -> bool {
        Arc::strong_count(&self.expiry_hold.0) > 1
    }

    /// Returns the counts in constant time, or `None` until [`Store::count_databases`] has done so.
    pub fn database_counts(&self) -> Option<DatabaseCounts> {
        let mut counts = self.replica.count_by_database(self.range)?;
        // The overhead of pages, and those of deleted collections, belong to no database.
        let overhead_bytes = counts[0].hidden_count * PAGE_OVERHEAD_BYTES;
        let unowned_bytes = overhead_bytes.saturating_add(self.owners.orphan_bytes());
        counts[0].payload_bytes = counts[0].payload_bytes.saturating_sub(unowned_bytes);
        for (index, bytes) in self.owners.page_bytes().into_iter().enumerate().skip(1) {
            counts[0].payload_bytes = counts[0].payload_bytes.saturating_sub(bytes);
            counts[index].payload_bytes = counts[index].payload_bytes.saturating_add(bytes);
        }
        if self.reporting == Reporting::Nothing {
            self.replica.databases().forget_expiring();
        }
        Some(counts)
    }
}

impl Store {
    /// Scans some of the keys that the numbered databases had when the store was opened, after reclaiming
    /// any flushed ones. Returns the counts once they are known. Fails like [`Store::scan`].
    pub fn count_databases(&mut self) -> Result<Option<DatabaseCounts>> {
        self.hold_for_scan();
        if self.shard.is_reclaiming() {
            let counts = self.shard.database_counts();
            return if counts.is_some() {
                Ok(counts)
            } else {
                self.reclaim_flushed().map(|()| None)
            };
        }
        match self.shard.replica.count_databases(self.shard.range) {
            Step::Done(()) => Ok(self.shard.database_counts()),
            Step::Loading(ticket) => Err(self.missing.need_ticket(ticket, Wait::Disk)),
        }
    }

    /// Returns true if those counts include a key, which may have expired.
    pub(crate) fn counts_key(&mut self, key: Key<'_>) -> Result<bool> {
        match self.shard.replica.store_mut().accepted(key.token, key.bytes) {
            Accepted::Value(_) | Accepted::OnDisk(_) => Ok(true),
            Accepted::Unknown => Err(self.missing.need_record(key.token, key.bytes)),
            Accepted::Nothing | Accepted::Deleted(_) | Accepted::Expired(..) => Ok(false),
        }
    }

    /// Like [`Store::scan`], for the keys of one database. The next token may be in another shard.
    pub fn scan_database(
        &mut self,
        database: Database,
        from: Token,
        budget: usize,
        visit: &mut dyn FnMut(Entry<'_>),
    ) -> Result<Option<Token>> {
        let next = self.scan(from, budget, &mut |entry| {
            if database.contains(entry.key) {
                visit(entry);
            }
        })?;
        Ok(match next {
            None => self.shard.range.last().next(),
            Some(next) if database != Database::ZERO => Some(next),
            Some(next) => self
                .shard
                .replica
                .databases()
                .skip(next)
                .map(|it| Token(it.0 & u64::MAX << CURSOR_OMITTED_BITS).max(next)),
        })
    }
}
