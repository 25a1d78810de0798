//! The memory of a write set's earlier entries, for reuse.

use gridkv_cluster::model::edits::Edits;

/// Limits on the number of buffers of each kind, and on the capacity of each.
const COUNT_MAX: usize = 512;
const BYTES_MAX: usize = 4 << 10;

#[derive(Debug, Default)]
pub(super) struct SpareBuffers {
    values: Vec<Vec<u8>>,
    edits: Vec<Edits>,
}

impl SpareBuffers {
    #[inline]
    pub(super) fn copy(&mut self, value: &[u8]) -> Vec<u8> {
        let mut buffer = self.values.pop().unwrap_or_default();
        value.clone_into(&mut buffer);
        buffer
    }

    #[inline]
    pub(super) fn copy_edits(&mut self, edits: &Edits) -> Edits {
        let mut copy = self.edits.pop().unwrap_or_default();
        copy.clone_from(edits);
        copy
    }

    /// Drops a value and its edits, and returns the length of the value.
    #[inline]
    pub(super) fn recycle(&mut self, value: Option<Vec<u8>>, edits: Option<Edits>) -> usize {
        if let Some(edits) = edits.filter(|_| self.edits.len() < COUNT_MAX) {
            self.edits.push(edits);
        }
        let Some(buffer) = value else { return 0 };
        let len = buffer.len();
        if buffer.capacity() <= BYTES_MAX && self.values.len() < COUNT_MAX {
            self.values.push(buffer);
        }
        len
    }
}
