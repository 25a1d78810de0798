//! Divides the writes of a task into the [parts](gridkv_cluster::leader::Parts) of a leader's batch.

use std::cell::OnceCell;

use gridkv_cluster::Version;
use gridkv_cluster::leader::Parts;
use gridkv_cluster::leader::slots::LargeWrite;
use gridkv_cluster::model::archive::Packed;

use super::attempt::batch_work;
use crate::KEY_BYTES_MAX;
use crate::shard::view::write_set::KeyWrite;
use crate::shard::{Role, View};

/// The parts of a list of writes.
pub(super) struct Division {
    pub(super) write: LargeWrite,
    /// The position of the first write of each part, and their number.
    bounds: Vec<usize>,
}

impl Division {
    /// Returns `None` unless the writes are valid for a leader's batch, and too large for one step.
    pub(super) fn new(view: &View, writes: &[KeyWrite]) -> Option<Self> {
        let slot = view.batch.slot()?;
        let (mut bounds, mut work, work_max) = (vec![0], 0, view.slice.piece_work());
        for (at, write) in writes.iter().enumerate() {
            if write.token.slot() != slot || write.key.len() > KEY_BYTES_MAX {
                return None;
            }
            let added = batch_work(1, write.key.len() + write.value.as_ref().map_or(0, Vec::len));
            if at > 0 && work + added > work_max {
                bounds.push(at);
                work = 0;
            }
            work += added;
        }
        let part_count = u16::try_from(bounds.len()).ok().filter(|it| *it <= Parts::COUNT_MAX)?;
        let is_consumer = Role::of_all(writes.iter().map(|it| it.role)) >= Role::Consumer;
        bounds.push(writes.len());
        let write = LargeWrite { id: OnceCell::new(), part_count, is_consumer };
        (part_count > 1 || work > work_max).then_some(Self { write, bounds })
    }

    pub(super) fn pack(&self, writes: &[KeyWrite], index: usize, out: &mut Vec<u8>) {
        let records = writes[self.bounds[index]..self.bounds[index + 1]].iter();
        let records = records.map(|it| it.mutation(Version::ZERO));
        out.reserve(
            records.clone().map(|it| 32 + it.key.len() + it.value.map_or(0, <[u8]>::len)).sum(),
        );
        records.for_each(|it| it.pack(out));
    }
}
