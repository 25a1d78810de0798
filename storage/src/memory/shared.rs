//! [Shared reads](crate::shared) of a [`MemoryStorage`].

use std::sync::Arc;

use gridkv_cluster::{Token, TokenKey, Version};

use super::{MemoryStorage, record};
use crate::backend::shared::SharedTable;
use crate::backend::{LogPosition, Record};
use crate::table::Reader;
use crate::table::item::Item;

pub(super) struct TableReader {
    pub(super) table: Arc<Reader>,
    pub(super) is_cache: bool,
}

impl SharedTable for TableReader {
    fn find(&self, token: Token, key: &[u8], visit: &mut dyn FnMut(Option<&Record<'_>>, Version)) {
        let visit = |item: Option<Item<'_>>| match item {
            Some(item) if !item.is_tombstone() => {
                let record = record(item);
                visit(Some(&record), record.version);
            }
            Some(it) if self.is_cache || it.expires_at().is_some() => visit(None, Version::MAX),
            Some(tombstone) => visit(None, tombstone.version()),
            None if self.is_cache => {}
            None => visit(None, Version::ZERO),
        };
        self.table.find(token, |item| item.has_key(key), visit);
    }

    fn prefetch(&self, token: Token) {
        self.table.prefetch(token);
    }

    fn key_of(&self, token: Token, token_key: &TokenKey) -> Option<Vec<u8>> {
        self.table.find(
            token,
            |it| token_key.token(it.key()) == token,
            |it| Some(it?.key().to_vec()),
        )?
    }
}

impl MemoryStorage {
    /// Prepares other threads for a change of a key, which is durable at `position`.
    #[inline]
    pub(crate) fn before_write(&mut self, token: Token, position: impl FnOnce() -> LogPosition) {
        if let Some(gate) = &self.gate {
            gate.hide(token, position());
            self.table.collect();
        }
    }

    /// See [`Stats::retired_bytes`](crate::Stats::retired_bytes).
    pub(crate) fn retired_bytes(&self) -> u64 {
        self.table.retired_bytes()
    }
}
