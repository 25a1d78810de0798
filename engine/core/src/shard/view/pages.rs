//! Writes the hidden records of collections.

use gridkv_cluster::{Mutation, Token, ValueType, Version};
use smallvec::SmallVec;

use super::View;
use super::task_reads::Usage;
use crate::coroutine::checkpoint_for;
use crate::error::{Result, try_map_all};
use crate::root::{Id, PageKey};
use crate::shard::{Key, Shard};

impl View {
    /// Like [`Self::key`], without parsing the hash tag.
    #[inline]
    pub(crate) fn page_key<'k>(&self, key: &'k PageKey) -> Key<'k> {
        Key { bytes: key, token: self.token_key.token_in_slot(Id::slot_of(key), key) }
    }

    /// Writes or deletes hidden records and a root, either all or none.
    pub(crate) fn write_pages(
        &mut self,
        pages: &[(PageKey, Option<&[u8]>)],
        root: Option<(Token, Mutation<'_>)>,
    ) -> Result<()> {
        if let Some((token, root)) = &root {
            self.report_if_new(*token, root)?;
        }
        let pages =
            pages.iter().map(|(key, value)| (self.page_key(key).token, mutation(key, *value)));
        let mut writes: SmallVec<[_; 16]> = pages.chain(root).collect();
        for len in writes.iter().filter_map(|(_, write)| write.value).map(<[u8]>::len) {
            self.budget.add(len);
            self.on_long_value(len);
        }
        if self.is_in_batch() {
            self.load_for_batch(writes.iter().map(|(_, write)| (write.key, Usage::Version)))?;
            return writes.iter().try_for_each(|it| self.write_in_batch(it.0, it.1).map(drop));
        }
        if self.shard().is_some_and(Shard::has_log) {
            // Some stores must read from disk to know whether a key exists.
            try_map_all(&writes, |it| {
                self.contains(Key { bytes: it.1.key, token: it.0 }).map(drop)
            })?;
        }
        writes.iter_mut().for_each(|(_, write)| write.version = self.next_version());
        if self.overlay.is_some() {
            // A write that is rejected here fails the whole transaction.
            return writes.iter().try_for_each(|(token, write)| {
                checkpoint_for(write.value.unwrap_or_default());
                self.stage(*token, write)
            });
        }
        self.source.store().commit(&writes, self.role)
    }
}

/// Returns the write of a root, an owner or a page. The type keeps clients from reading pages.
pub(crate) fn mutation<'a>(key: &'a [u8], value: Option<&'a [u8]>) -> Mutation<'a> {
    let value_type = value.map_or(ValueType::String, |_| ValueType::Collection);
    Mutation { value_type, ..Mutation::new(key, value, Version::ZERO) }
}
