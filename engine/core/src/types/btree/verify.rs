//! Checks all invariants of a stored collection, with one page per level in memory.

use rustc_hash::FxHashSet;

use super::node::{Cell, intact};
use super::pager::{PageSource, Pager};
use super::{Collection, TREE_COUNT};
use crate::error::Result;
use crate::root::{Kind, Link, PageKey};

#[derive(Default)]
struct Verification {
    pages: FxHashSet<u32>,
    bytes: u64,
    /// The lowest key that may come next.
    key_min: Vec<u8>,
}

struct Reader<F>(F, Option<Vec<u8>>);

impl<F: FnMut(&[u8]) -> Option<Vec<u8>>> PageSource for Reader<F> {
    fn read_page(&mut self, key: &PageKey) -> Result<Option<&[u8]>> {
        self.1 = self.0(key);
        Ok(self.1.as_deref())
    }
}

/// Returns true if the collection with this root record is complete and well-formed. `read` returns
/// the value of a hidden record. Reads each page about once.
pub fn is_intact(root: &[u8], read: impl FnMut(&[u8]) -> Option<Vec<u8>>) -> bool {
    let (source, pager) = (&mut Reader(read, None), &mut Pager::default());
    let (Some(kind), Ok(())) = (Kind::of(root), pager.open(Some(root))) else { return false };
    let has_owner =
        pager.stored_page_count == 0 || source.0(&pager.paging.id.owner_key()).is_some();
    let (now, expires_at) = (gridkv_cluster::WallTime::EPOCH, None);
    let mut collection =
        Collection { source, pager, kind, exists: true, now, expires_at, value_bytes_max: 0 };
    has_owner && collection.verify().is_ok()
}

impl Collection<'_> {
    /// Checks links, counts and key order, and that each page number is either used once or free.
    pub(super) fn verify(&mut self) -> Result<()> {
        let mut state = Verification::default();
        for tree in 0..TREE_COUNT {
            state.key_min.clear();
            for &part in Self::parts(tree) {
                self.verify_node(part, self.size(part), &mut state)?;
            }
        }
        self.verify_detached(&mut state)?;
        self.pager.visit_free(self.source, |number| state.pages.insert(number))?;
        let paging = self.pager.paging;
        let is_complete = state.pages.len() == paging.page_count as usize;
        intact((is_complete && state.bytes == paging.bytes).then_some(()))
    }

    fn verify_detached(&mut self, state: &mut Verification) -> Result<()> {
        let (mut nodes, first_unused) =
            (Vec::from_iter(self.pager.detached), self.pager.next_frame());
        while let Some(link) = nodes.pop() {
            let frame = self.claim_page(link, state)?;
            for index in 0..self.pager[frame].count() {
                let node = &self.pager[frame];
                nodes.extend((node.level() > 0).then(|| node.child(index)).transpose()?);
                let Cell { key, value } = node.cell(index)?;
                for link in [key.overflow, value.overflow].into_iter().flatten() {
                    self.claim_page(link, state)?;
                }
            }
            self.pager.release_from(first_unused);
        }
        Ok(())
    }

    /// Loads and counts a page that no other link may refer to.
    fn claim_page(&mut self, link: Link, state: &mut Verification) -> Result<usize> {
        intact(state.pages.insert(link.number).then_some(()))?;
        let frame = self.pager.load(self.source, link)?;
        state.bytes += self.pager[frame].len() as u64;
        Ok(frame)
    }

    fn verify_node(&mut self, frame: usize, size: u64, state: &mut Verification) -> Result<()> {
        let (count, is_inner) = (self.pager[frame].count(), self.pager[frame].level() > 0);
        intact((self.pager[frame].size_before(count) == size).then_some(()))?;
        let first_unused = self.pager.next_frame();
        for index in 0..count {
            let Cell { key, value } = self.pager[frame].cell(index)?;
            let child = is_inner.then(|| self.pager[frame].child(index)).transpose()?;
            for link in [key.overflow, value.overflow, child].into_iter().flatten() {
                self.claim_page(link, state)?;
            }
            let is_ordered = self.kind != Kind::List && (index > 0 || !is_inner);
            let (key, _) = self.entry((frame, index))?;
            if is_ordered {
                intact((*key >= *state.key_min).then_some(()))?;
                key.clone_into(&mut state.key_min);
                state.key_min.extend((!is_inner).then_some(0));
            }
            if let Some(link) = child {
                let child = self.load_child(frame, index)?;
                self.verify_node(child, link.size.into(), state)?;
            }
            self.pager.release_from(first_unused);
        }
        Ok(())
    }
}
