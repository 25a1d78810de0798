//! [Shared reads](crate::shared) of a [`MemoryStorage`].

use std::sync::Arc;

use gridkv_cluster::model::token::hidden::is_hidden;
use gridkv_cluster::{Mutation, Token, TokenKey, Version};

use super::{MemoryStorage, previous, record};
use crate::backend::shared::{ReadBuffer, SharedTable, State};
use crate::backend::{LogPosition, Record, Tombstones};
use crate::table::item::Item;
use crate::table::{Reader, is_expired, stamp_at};

/// Maximum number of reads by other threads that one write adds to the frequency sketch.
const READS_PER_WRITE: usize = 32;
/// The same for one event loop iteration, if a cache forwards them.
const READS_PER_TICK: usize = 1_024;
/// The number of previous records that a write, and an event loop iteration, may remove.
const REMOVALS_PER_WRITE: usize = 2;
const REMOVALS_PER_TICK: usize = 512;

pub(super) struct TableReader {
    pub(super) gate: Arc<State>,
    pub(super) table: Arc<Reader>,
    pub(super) previous: Option<Arc<Reader>>,
    pub(super) is_cache: bool,
}

impl SharedTable for TableReader {
    fn find(&self, token: Token, key: &[u8], visit: &mut dyn FnMut(Option<&Record<'_>>, Version)) {
        let mut visit = |item: Option<Item<'_>>| match item {
            Some(item) if !item.is_tombstone() => {
                let record = record(item);
                visit(Some(&record), record.version);
            }
            Some(it) if self.is_cache || it.expires_at().is_some() => visit(None, Version::MAX),
            Some(tombstone) => visit(None, tombstone.version()),
            None if self.is_cache => {}
            None => visit(None, Version::ZERO),
        };
        self.table.find(
            token,
            |item| item.has_key(key),
            |found| {
                let is_first = found.is_some_and(|(_, stamp)| stamp.set(stamp_at(self.gate.now())));
                match self.gate.reads.get() {
                    Some(reads) if is_first => reads.push(token),
                    // The core counts a cache miss itself.
                    Some(reads) if found.is_some() || !self.is_cache => reads.push_repeated(token),
                    _ => {}
                }
                visit(found.map(|(item, _)| item));
            },
        );
    }

    fn find_previous(
        &self,
        token: Token,
        key: &[u8],
        durable: LogPosition,
        visit: &mut dyn FnMut(Option<&Record<'_>>),
    ) -> Option<bool> {
        previous::find(self.previous.as_ref()?, (token, key), durable, visit)
    }

    fn prefetch(&self, token: Token) {
        self.table.prefetch(token);
    }

    fn key_of(&self, token: Token, token_key: &TokenKey) -> Option<Vec<u8>> {
        self.table.find(
            token,
            |it| token_key.token(it.key()) == token,
            |it| Some(it?.0.key().to_vec()),
        )?
    }
}

impl MemoryStorage {
    /// Has other threads report their reads from now on, unless access stamps suffice.
    pub(super) fn request_shared_reads(&self) {
        if let Some(gate) = &self.gate
            && (self.lfu.is_some() || self.tombstones != Tombstones::Drop)
        {
            gate.state.reads.get_or_init(|| ReadBuffer::new(self.table.totals().key_count));
        }
    }

    /// Has other threads report their reads to the owner of this cache, which holds up to `key_count`
    /// keys. Visits some of them, after adding them to the frequency sketch.
    pub(crate) fn forward_shared_reads(&mut self, key_count: u64, mut visit: impl FnMut(Token)) {
        self.forwards_reads = true;
        let Some(gate) = &self.gate else { return };
        for token in
            gate.state.reads.get_or_init(|| ReadBuffer::new(key_count)).take(READS_PER_TICK)
        {
            self.lfu.iter_mut().for_each(|lfu| lfu.sketch.record(token));
            visit(token);
        }
    }

    /// Adds reads of other threads to the frequency sketch, once half of the memory is in use. The
    /// shard of a replica takes them instead, because it also reports them to the other replicas.
    #[inline]
    pub(super) fn count_shared_reads(&mut self) {
        let (Some(gate), Some(bytes_max)) = (&self.gate, self.memory_bytes_max) else { return };
        let Some(reads) = gate.state.reads.get() else {
            if self.memory_bytes() > bytes_max / 2 {
                self.request_shared_reads();
            }
            return;
        };
        let is_own = self.tombstones == Tombstones::Drop && !self.forwards_reads;
        if let Some(lfu) = self.lfu.as_mut().filter(|_| is_own) {
            reads.take(READS_PER_WRITE).for_each(|token| lfu.sketch.record(token));
        }
    }

    /// Returns true if other threads read the records.
    #[inline]
    pub(crate) const fn is_shared(&self) -> bool {
        self.gate.is_some()
    }

    /// Prepares other threads for a change of a key, which is durable at `position`.
    #[inline]
    pub(crate) fn before_write(&mut self, token: Token, key: &[u8], position: LogPosition) {
        if self.gate.is_some() {
            self.before_shared_write(token, key, position);
        }
    }

    #[inline(never)]
    fn before_shared_write(&mut self, token: Token, key: &[u8], position: LogPosition) {
        let Some(gate) = &self.gate else { return };
        let is_kept = self.previous.as_mut().is_some_and(|previous| {
            previous.remove_durable(gate.durable(), REMOVALS_PER_WRITE);
            !is_hidden(key) && gate.may_defer(token, position) && {
                let current = self.table.find_item(token, key).map(|(_, item)| {
                    let is_absent = is_expired(item, gate.state.now());
                    if is_absent {
                        Mutation::new(key, None, Version::ZERO)
                    } else {
                        item.mutation()
                    }
                });
                previous.keep((token, key), current, position, gate.durable())
            }
        });
        if is_kept {
            gate.defer(token, position);
        } else if !is_hidden(key) {
            gate.hide(token, position);
        }
        self.table.collect();
    }

    /// Frees previous records that are no longer shown.
    pub(super) fn reclaim_previous(&mut self) {
        if let (Some(gate), Some(previous)) = (&self.gate, &mut self.previous) {
            previous.remove_durable(gate.durable(), REMOVALS_PER_TICK);
            previous.table.purge_step();
        }
    }

    /// See [`Stats::retired_bytes`](crate::Stats::retired_bytes).
    pub(crate) fn retired_bytes(&self) -> u64 {
        let previous = self.previous.as_ref().map(|it| &it.table);
        let previous_bytes = previous.map(|it| it.totals().item_bytes + it.retired_bytes());
        self.table.retired_bytes() + previous_bytes.unwrap_or(0)
    }
}
