//! Heads: a durable one survives, and a recovered one implies all writes that preceded it.

use super::*;

const SLOT_COUNT: u16 = 6;

/// The values that the head of a slot may have after a crash.
#[derive(Default)]
pub(super) struct HeadHistory {
    durable: Option<Vec<u8>>,
    pending: Vec<(LogPosition, Option<Vec<u8>>)>,
}

impl Simulation {
    pub(super) fn put_head(&mut self) {
        // Higher slots are written rarely, so that compaction must copy their heads.
        let number = self.rng.u32(..).trailing_zeros() as u16 % SLOT_COUNT;
        let key = HeadKey { part: number / 3 * 300, slot: Slot::new(number % 3).unwrap() };
        // The prefix makes each head unique.
        let mut head = self.next_version().timestamp.0.to_be_bytes().to_vec();
        head.resize(head.len() + self.rng.usize(..self.value_bytes_max), 7);
        let head = (self.rng.u8(..5) > 0).then_some(head);
        if let Err(error) = self.store.put_head(key, head.as_deref()) {
            return self.on_rejected(error);
        }
        self.heads.entry(key).or_default().pending.push((self.store.appended(), head));
    }

    pub(super) fn acknowledge_heads(&mut self, durable: LogPosition) {
        for history in self.heads.values_mut() {
            for (_, head) in history.pending.extract_if(.., |(at, _)| *at <= durable) {
                history.durable = head;
                self.coverage.heads += 1;
            }
        }
    }

    /// Checks the recovered heads. The writes that preceded them then count as acknowledged.
    pub(super) fn check_heads(&mut self) {
        let mut recovered: BTreeMap<_, _> = self.store.take_heads().into_iter().collect();
        let pending = self.heads.iter().flat_map(|(slot, history)| {
            let found = recovered.get(slot);
            history.pending.iter().filter(move |(_, it)| it.is_some() && it.as_ref() == found)
        });
        let survived = pending.map(|(position, _)| *position).max();
        self.acknowledge(survived.unwrap_or_default());
        for (slot, history) in &mut self.heads {
            let found = recovered.remove(slot);
            let was_pending = history.pending.drain(..).any(|(_, head)| head == found);
            assert!(was_pending || found == history.durable, "the head of {slot:?} is wrong");
            history.durable = found;
        }
        assert!(recovered.is_empty(), "{recovered:?} were never written");
    }
}
