//! The edits of [lent](gridkv_storage::Records::lend) pages that an inline transaction holds until its commit.
//!
//! The store keeps the pages unchanged meanwhile, so undoing an edit means forgetting it. A page is copied only
//! if the transaction reads it again. A later write of it goes to the [write set](super::write_set), where it
//! replaces the edit.

use gridkv_cluster::model::edits::Edits;
use gridkv_cluster::{Token, Version};
use gridkv_storage::backend::LentEdit;

use crate::root::PageKey;
use crate::shard::Key;

/// The pages are found by a linear search. Further ones are copied.
const COUNT_MAX: usize = 64;

#[derive(Debug, Default)]
pub(super) struct LentPage {
    pub(super) key: PageKey,
    pub(super) token: Token,
    pub(super) edits: Edits,
    /// The length of the new value.
    pub(super) len: usize,
    /// The new value, or nothing until it is needed.
    value: Vec<u8>,
}

impl LentPage {
    /// Returns the new value. `stored` returns the lent page.
    pub(super) fn value<'s>(&mut self, stored: impl FnOnce() -> &'s [u8]) -> &[u8] {
        if self.value.is_empty() {
            self.value.extend_from_slice(stored());
            self.edits.apply(&mut self.value).expect("the edits were checked against the page");
        }
        &self.value
    }
}

/// The edited pages, each at most once. Those beyond `count` only keep their buffers.
#[derive(Debug, Default)]
pub(super) struct LentPages {
    /// Their new version, which precedes those of the transaction's other writes. It is zero unless the
    /// transaction runs inline on a store with a log.
    pub(super) version: Version,
    pages: Vec<LentPage>,
    count: usize,
    /// Has the bit `n % 64` set if a page may have the token `n`.
    token_bits: u64,
}

impl LentPages {
    pub(super) const fn len(&self) -> usize {
        self.count
    }

    pub(super) fn pages(&self) -> &[LentPage] {
        &self.pages[..self.count]
    }

    pub(super) fn pages_mut(&mut self) -> &mut [LentPage] {
        &mut self.pages[..self.count]
    }

    /// Returns true if it can take `count` more pages.
    pub(super) fn has_room(&self, count: usize) -> bool {
        self.version > Version::ZERO && self.count + count <= COUNT_MAX
    }

    #[inline]
    pub(super) fn position(&self, key: Key<'_>) -> Option<usize> {
        if self.token_bits >> (key.token.0 % 64) & 1 == 0 {
            return None;
        }
        self.pages().iter().position(|it| it.token == key.token && it.key == key.bytes)
    }

    /// Adds the edit of a page that has none yet.
    pub(super) fn push(&mut self, key: PageKey, edit: &LentEdit<'_>) {
        if self.count == self.pages.len() {
            self.pages.push(LentPage::default());
        }
        let page = &mut self.pages[self.count];
        (page.key, page.token, page.len) = (key, edit.token, edit.len);
        page.edits.clone_from(edit.edits);
        page.value.clear();
        self.token_bits |= 1 << (edit.token.0 % 64);
        self.count += 1;
    }

    /// Undoes all edits but the first `count`.
    pub(super) const fn truncate(&mut self, count: usize) {
        self.count = count;
        if count == 0 {
            self.token_bits = 0;
        }
    }
}
