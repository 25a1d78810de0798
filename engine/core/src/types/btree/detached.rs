//! Removes a long range in logarithmic time, by *detaching* its subtrees without reading them. The
//! sweep frees their pages in the background.
//!
//! The links to the subtrees move into a new inner node, whose last child is whatever was detached
//! before. The root thus needs only one link. Below it, keys, counts and levels mean nothing, except
//! that level 0 is a leaf. Freeing needs no stack either, because an inner child is rotated to the top.

use super::Collection;
use super::node::{Cells, intact};
use super::pager::NEW;
use super::tree::NODE_BYTES;
use crate::error::{Result, try_map_all};

impl Collection<'_> {
    /// Returns true if removing this share of the entries would free too many pages for one step.
    pub(super) fn must_detach(&self, count: u64, total: u64) -> bool {
        let page_count = self.pager.paging.bytes / NODE_BYTES as u64;
        page_count.saturating_mul(count) / total.max(1) > self.source.inline_page_count()
    }

    /// Detaches the highest subtrees that start at the position of the last search, and have at most
    /// `count_max` entries together. Returns the number of entries, unless there is no such subtree.
    pub(super) fn detach_subtrees(&mut self, count_max: u64) -> Result<Option<u64>> {
        let path = &self.pager.path;
        let highest = path.iter().rposition(|(_, index)| *index > 0).unwrap_or(0);
        let run = (highest..path.len() - 1).find_map(|depth| {
            let (frame, index) = path[depth];
            let sums = self.pager[frame].sizes().skip(index).scan(0, |sum, size| {
                *sum += size;
                (*sum <= count_max).then_some(*sum)
            });
            Some((depth, sums.zip(1..).last()?))
        });
        let Some((depth, (entry_count, cell_count))) = run else { return Ok(None) };
        intact((entry_count > 0).then_some(()))?;
        self.pager.path.truncate(depth + 1);
        let ((frame, index), top) = (self.position(), self.pager.allocate(self.source)?);
        let [node, new] = self.pager.pair([frame, top])?;
        new.reset(node.level());
        new.splice(0..0, node.cells(index..index + cell_count)?)?;
        self.push_detached(top)?;
        self.pager[NEW].clear();
        self.edit_cells(cell_count, entry_count, 0).map(|()| Some(entry_count))
    }

    /// Makes an inner node the top of the detached pages.
    fn push_detached(&mut self, frame: usize) -> Result<()> {
        if let Some(earlier) = self.pager.detached {
            let end = self.pager[frame].count();
            self.new_child(None, earlier)?;
            self.put_new(frame, end..end)?;
        }
        self.pager.detached = Some(self.pager.relink(frame, 0)?);
        Ok(())
    }

    /// Frees about `page_count` detached pages. Returns true if none remain.
    pub(super) fn free_detached(&mut self, page_count: usize) -> Result<bool> {
        let (mut freed_count, mut last_top) = (0, None);
        while freed_count < page_count
            && let Some(link) = self.pager.detached.take()
        {
            let top = self.pager.load(self.source, link)?;
            intact((self.pager[top].level() > 0).then_some(()))?;
            if last_top.replace(top) != Some(top) && self.pager[top].level() == 1 {
                self.load_children(top, page_count - freed_count)?;
            }
            let link = self.pager[top].child(0)?;
            let (child, first_unused) =
                (self.pager.load(self.source, link)?, self.pager.next_frame());
            self.free_cells(top, 0..1)?;
            self.pager[top].splice(0..1, Cells::default())?;
            self.pager.detached = Some(self.pager.relink(top, 0)?);
            if self.pager[top].count() == 0 {
                self.pager.detached = None;
                self.pager.free(top);
            }
            if self.pager[child].level() > 0 {
                self.push_detached(child)?;
            } else {
                self.free_cells(child, 0..self.pager[child].count())?;
                self.pager.free(child);
            }
            // Each overflow page has taken a frame.
            freed_count += 1 + self.pager.next_frame() - first_unused;
        }
        Ok(self.pager.detached.is_none())
    }

    /// Requests the first children of a node together.
    fn load_children(&mut self, frame: usize, count_max: usize) -> Result<()> {
        let is_deferred = self.source.defer_reads();
        let loaded = try_map_all(0..self.pager[frame].count().min(count_max), |index| {
            let link = self.pager[frame].child(index)?;
            self.pager.load(self.source, link)
        });
        if !is_deferred {
            return loaded.map(drop);
        }
        self.source.fetch_deferred();
        Ok(())
    }
}
