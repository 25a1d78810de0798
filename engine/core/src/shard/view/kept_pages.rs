//! The pages that stay open between consecutive commands on a collection.
//!
//! A link has the stamp of its page, so a kept page needs no invalidation: after any other change of
//! the page, or if its own change is rolled back, no link refers to it.

use crate::root::{Id, Link};

/// Inner nodes have entries of their own, so that leaves do not displace them.
const INNER_COUNT: usize = 64;
const LEAF_COUNT: usize = 16;
/// A larger buffer is not kept.
const BUFFER_BYTES_MAX: usize = 6 << 10;

#[derive(Default)]
struct Entry {
    id: Id,
    number: u32,
    stamp: u32,
    /// Empty if the entry is unused.
    page: Vec<u8>,
}

/// A direct-mapped cache of pages, which move to a command and back without being copied.
#[derive(Default)]
pub(crate) struct KeptPages(Vec<Entry>);

const fn position(number: u32, is_inner: bool) -> usize {
    let hash = (number.wrapping_mul(0x9e37_79b9) >> 16) as usize;
    if is_inner { hash % INNER_COUNT } else { INNER_COUNT + hash % LEAF_COUNT }
}

impl KeptPages {
    /// Returns the page of a link without its stamp. The caller swaps it with an empty buffer.
    #[inline]
    pub(crate) fn find(&mut self, id: Id, link: Link) -> Option<&mut Vec<u8>> {
        let is_match = |it: &Entry| {
            (it.number, it.stamp, it.id) == (link.number, link.stamp, id) && !it.page.is_empty()
        };
        let mut positions = [true, false].into_iter().map(|it| position(link.number, it));
        let found = positions.find(|it| self.0.get(*it).is_some_and(is_match))?;
        Some(&mut self.0[found].page)
    }

    /// Swaps `page` with the one that it displaces.
    #[inline]
    pub(crate) fn keep(&mut self, id: Id, link: Link, is_inner: bool, page: &mut Vec<u8>) {
        if page.capacity() <= BUFFER_BYTES_MAX {
            self.0.resize_with(INNER_COUNT + LEAF_COUNT, Entry::default);
            let entry = &mut self.0[position(link.number, is_inner)];
            (entry.id, entry.number, entry.stamp) = (id, link.number, link.stamp);
            std::mem::swap(&mut entry.page, page);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn page_is_found_only_through_its_link() {
        let (id, link) = (Id { token: 1, serial: 2 }, Link { number: 3, stamp: 4, size: 5 });
        let mut kept = KeptPages::default();
        kept.keep(id, link, true, &mut vec![1]);
        (4..1_000).for_each(|number| kept.keep(id, Link { number, ..link }, false, &mut vec![0]));
        assert_eq!(kept.find(id, Link { stamp: 5, ..link }), None);
        assert_eq!(kept.find(Id { serial: 3, ..id }, link), None);
        assert_eq!(kept.find(id, link).map(std::mem::take), Some(vec![1]));
        assert_eq!(kept.find(id, link), None);
    }
}
