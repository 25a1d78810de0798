//! The records that other threads see while the writes that replaced them are not durable.
//!
//! They are in a second table. A key has one entry for each commit that changes it, oldest first:
//!
//! ```text
//!   | position of the commit, 8 | the record before that commit, as a packed mutation | ...
//! ```
//!
//! This is multiversion concurrency control (Reed, 1978) with a single snapshot: the durable position.

use std::collections::VecDeque;

use gridkv_cluster::model::archive::Packed;
use gridkv_cluster::{Mutation, Token, Version};

use crate::backend::{LogPosition, Record};
use crate::table::{Reader, Table};

/// A larger buffer is not reused.
const BUFFER_BYTES_MAX: usize = 64 << 10;

pub(super) struct PreviousRecords {
    pub(super) table: Table,
    /// The keys that have entries, in the order of the positions.
    queue: VecDeque<(LogPosition, Token)>,
    buffer: Vec<u8>,
}

/// Iterates over the entries of a key that follow `durable`.
fn entries(
    bytes: Option<&[u8]>,
    durable: LogPosition,
) -> impl Iterator<Item = (LogPosition, Mutation<'_>)> {
    let mut rest = bytes.unwrap_or_default();
    let next = move || {
        let position;
        (position, rest) = rest.split_first_chunk()?;
        Some((LogPosition(u64::from_le_bytes(*position)), Mutation::unpack(&mut rest)?))
    };
    std::iter::from_fn(next).filter(move |(position, _)| *position > durable)
}

/// See [`SharedTable::find_previous`](crate::shared::SharedTable::find_previous).
pub(super) fn find(
    reader: &Reader,
    (token, key): (Token, &[u8]),
    durable: LogPosition,
    visit: &mut dyn FnMut(Option<&Record<'_>>),
) -> Option<bool> {
    reader.find(
        token,
        |item| item.has_key(key),
        |found| {
            let first = entries(found.and_then(|(item, _)| item.value()), durable).next();
            first.map(|(_, it)| visit(Record::from_mutation(&it).as_ref())).is_some()
        },
    )
}

impl PreviousRecords {
    pub(super) const fn new(table: Table) -> Self {
        Self { table, queue: VecDeque::new(), buffer: Vec::new() }
    }

    /// Keeps the `current` record of a key until `position` is durable, unless that commit has
    /// already changed the key. Returns false if the record is needed but unknown.
    pub(super) fn keep(
        &mut self,
        (token, key): (Token, &[u8]),
        current: Option<Mutation<'_>>,
        position: LogPosition,
        durable: LogPosition,
    ) -> bool {
        let slot = self.table.find(token, key);
        let stored = slot.and_then(|slot| self.table.item(slot).value());
        if entries(stored, durable).any(|it| it.0 >= position) {
            return true;
        }
        let Some(current) = current else { return false };
        self.buffer.clear();
        for (position, record) in entries(stored, durable).chain([(position, current)]) {
            self.buffer.extend_from_slice(&position.0.to_le_bytes());
            Mutation { key: &[], ..record }.pack(&mut self.buffer);
        }
        let all = Mutation::new(key, Some(&self.buffer), Version::ZERO);
        let fits = super::check_size(&all).is_ok();
        if fits {
            match slot {
                Some(slot) => _ = self.table.overwrite(slot, &all),
                None => self.table.insert(token, &all, 0),
            }
            self.queue.push_back((position, token));
        }
        self.buffer.clear();
        self.buffer.shrink_to(BUFFER_BYTES_MAX);
        fits
    }

    /// Examines up to `count` keys, and removes those whose writes are all durable.
    pub(super) fn remove_durable(&mut self, durable: LogPosition, count: usize) {
        for _ in 0..count {
            let Some(&(_, token)) = self.queue.front().filter(|it| it.0 <= durable) else { break };
            self.queue.pop_front();
            let is_unused =
                |it: &_| entries(self.table.item(*it).value(), durable).next().is_none();
            if let Some(slot) = self.table.find_token(token).filter(is_unused) {
                self.table.remove(slot);
            }
        }
        self.table.collect();
    }
}
