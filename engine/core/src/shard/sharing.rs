//! A shard's side of [shared reads](gridkv_storage::shared).

use std::rc::Rc;

use gridkv_storage::shared::{ReadGate, SharedReader};
use gridkv_storage::{Durability, Lookup, Stats};

use super::{Key, Shard};

/// One in this many shared reads is reported to the core.
pub const SAMPLE_INTERVAL: u8 = 64;
/// Maximum number of shared reads that a replica reports per event loop iteration.
const REPORTED_COUNT_MAX: usize = 128;

pub(super) struct Sharing {
    gate: Rc<ReadGate>,
    reader: SharedReader,
    /// The number of samples that have been taken, and of those before the statistics were reset.
    taken_count: u64,
    reset_count: u64,
    /// The samples since that reset whose keys were not in memory.
    miss_count: u64,
}

impl Sharing {
    pub(super) fn add_stats(&self, stats: &mut Stats) {
        stats.shared_read_count =
            (self.reader.sample_count() - self.reset_count) * u64::from(SAMPLE_INTERVAL);
        stats.miss_count += self.miss_count;
    }

    pub(super) fn reset_stats(&mut self) {
        (self.reset_count, self.miss_count) = (self.reader.sample_count(), 0);
    }
}

impl Shard {
    /// Returns `None` if the store cannot be read by other threads.
    pub(crate) fn share_reads(&mut self, is_replicated: bool) -> Option<SharedReader> {
        // Other replicas, and keyspace events, report a write before this log has it.
        let changed = Rc::clone(&self.changed_keys);
        let is_unreported = move || !is_replicated && !changed.directory().wants_events();
        let gate = Rc::new(ReadGate::new(self.durability).show_previous_while(is_unreported));
        let reader =
            SharedReader::new(&gate, self.replica.store_mut().share_reads(Rc::clone(&gate))?);
        let sharing = Sharing { gate, reader, taken_count: 0, reset_count: 0, miss_count: 0 };
        let reader = self.sharing.insert(Box::new(sharing)).reader.clone();
        self.update_flush_gate();
        Some(reader)
    }

    #[inline]
    pub(crate) fn is_shared(&self) -> bool {
        self.sharing.is_some()
    }

    /// Updates the gate, if other threads read this shard.
    #[inline]
    pub(crate) fn with_gate(&self, update: impl FnOnce(&ReadGate)) {
        if let Some(sharing) = &self.sharing {
            update(&sharing.gate);
        }
    }

    /// Shows other threads the writes that are durable enough. No command may be in progress.
    #[inline]
    pub fn reveal(&self) {
        self.with_gate(|gate| gate.reveal(self.durable));
    }

    /// Lets other threads learn that a key is absent, if so. A cache miss does not prove that.
    pub(crate) fn cache_absence(&mut self, Key { bytes, token }: Key<'_>) {
        let store = self.replica.store_mut();
        // A call that started before the node joined its cluster has an outdated token.
        if self.sharing.is_some()
            && self.has_log
            && self.token_key.token(bytes) == token
            && store.peek(token, bytes, self.now) == Lookup::Absent
            && (self.durability != Durability::Commit
                || store.pending_position(token, bytes).is_none())
        {
            store.cache_absence(token, bytes);
        }
    }

    /// Counts the sampled reads of other threads as accesses to their keys, and visits those keys.
    pub fn take_samples(&mut self, mut visit: impl FnMut(Key<'_>)) {
        let Some(sharing) = &mut self.sharing else { return };
        if self.evictions.ranks_by_use {
            for token in sharing.reader.take_reads(REPORTED_COUNT_MAX) {
                self.evictions.on_read(token);
            }
        }
        let numbers = sharing.taken_count..sharing.reader.sample_count();
        sharing.taken_count = numbers.end;
        for bytes in sharing.reader.take_samples(numbers, &self.token_key) {
            sharing.miss_count += u64::from(bytes.is_none());
            if let Some(key) = bytes.as_ref().map(|bytes| Key::new(&self.token_key, bytes)) {
                self.replica.store_mut().get(key.token, key.bytes, self.now);
                self.evictions.on_read(key.token);
                visit(key);
            }
        }
    }
}
