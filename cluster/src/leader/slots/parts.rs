//! Stores, fetches and applies the [parts](Parts) of a large batch, one in each step (L1, L3).
//!
//! ```text
//!   the leader's command --\
//!                           +--> staged --accept--> head --commit, apply--> retired --> dropped
//!   pulled from a peer  ---/
//! ```
//!
//! Staged parts are in the write-ahead log, but mean nothing until a head refers to them.

use std::collections::VecDeque;
use std::time::Duration;

use super::state::{Phase, SlotState};
use super::transfer::Window;
use super::{Attempt, Host, Request, SlotDriver};
use crate::leader::parts::Part;
use crate::leader::{HeadState, LeaderBatch, Message, PartList, Parts, Records, StoredPart, Term};
use crate::quorum::RecordError;
use crate::wire::codec::Packed;
use crate::wire::message::Reason;
use crate::{Instant, Mutation, NodeId, Token, probe};

/// Parts that no head refers to are dropped once they have not been used for this long.
const LINGER: Duration = Duration::from_secs(2);

const MALFORMED: RecordError = RecordError::Refused(Reason::Failed);

type Result<T = ()> = std::result::Result<T, RecordError>;

/// The parts of a slot that do not belong to its head.
#[derive(Default)]
pub(super) struct LooseParts {
    staged: Option<Box<PartList>>,
    /// Those of the leader's last large batch, which a slow replica may still be fetching.
    retired: Option<Box<PartList>>,
    /// The numbers of the parts to remove from the write-ahead log.
    obsolete: Vec<u16>,
    /// The time of the last step with any part of the slot.
    pub(super) used_at: Instant,
}

impl LooseParts {
    fn discard(&mut self, list: Option<Box<PartList>>) {
        self.obsolete.extend(list.iter().flat_map(|it| it.numbers()));
    }

    fn discard_staged(&mut self) {
        let staged = self.staged.take();
        self.discard(staged);
    }
}

/// The fetch of the parts that a request or an election is waiting for.
pub(super) struct PartsFetch {
    pub(super) window: Window,
    parts: Parts,
    /// A request of a higher term ends the fetch.
    term: Term,
    /// Set for a batch that must be admitted: true if it is that of a consumer.
    admission: Option<bool>,
    received: VecDeque<Vec<u8>>,
    pub(super) error: Option<Reason>,
}

impl<R: Request> SlotState<R> {
    /// Installs a head and the numbered parts from the write-ahead log. Returns false if one of them
    /// is invalid or missing.
    pub(super) fn load(
        &mut self,
        head: Option<&[u8]>,
        parts: &[(u16, Vec<u8>)],
        token: impl Fn(&[u8]) -> Token,
    ) -> bool {
        let state = head.and_then(|mut it| HeadState::unpack(&mut it));
        let mut list =
            state.and_then(|it| it.batch.parts).map(|Parts { id, count, version, .. }| {
                let parts = (0..count).map(|_| Part::default()).collect();
                let is_committed = state.is_some_and(|it| !it.is_open);
                Box::new(PartList { id, version, parts, is_committed, ..PartList::default() })
            });
        for (number, bytes) in parts {
            let stored = StoredPart::unpack(&mut &bytes[..]);
            let list = list.as_mut().zip(stored).filter(|(list, it)| list.id == it.id);
            match list.and_then(|(list, it)| Some((list.parts.get_mut(usize::from(it.index))?, it)))
            {
                Some((part, StoredPart { records, .. })) if part.number == 0 => {
                    let tokens = records.iter().map(|it| token(it.key)).collect();
                    *part = Part { number: *number, bytes: records.bytes().to_vec(), tokens };
                }
                _ => self.loose.get_or_insert_default().obsolete.push(*number),
            }
        }
        let is_complete = list
            .as_ref()
            .is_none_or(|it| it.is_committed || it.numbers().count() == it.parts.len());
        let Some(state) = state.filter(|_| is_complete) else {
            self.loose.get_or_insert_default().discard(list);
            return head.is_none();
        };
        let records: Vec<_> = state.batch.records.iter().map(|it| (token(it.key), it)).collect();
        let state = HeadState { is_open: state.is_open || list.is_some(), ..state };
        self.head.install(Instant::ZERO, &state, &records);
        self.head.parts = list;
        true
    }

    fn staged(&self, id: u64) -> Option<&PartList> {
        self.loose.as_ref()?.staged.as_deref().filter(|it| it.id == id)
    }

    fn staged_count(&self, id: u64) -> u16 {
        self.staged(id).map_or(0, PartList::count)
    }

    /// Returns the packed records of a part, if this replica has it.
    pub(super) fn part(&self, id: u64, index: u32) -> Option<&[u8]> {
        let loose = self.loose.iter().flat_map(|it| [&it.staged, &it.retired]);
        let mut lists = loose.chain([&self.head.parts]).flatten().filter(|it| it.id == id);
        lists.find_map(|it| Some(&it.parts.get(index as usize)?.bytes[..]))
    }
}

impl<H: Host> SlotDriver<'_, H> {
    /// Returns the loose parts, and records a step.
    pub(super) fn use_parts(&mut self) -> &mut LooseParts {
        let loose = self.state.loose.get_or_insert_default();
        loose.used_at = self.now.at;
        loose
    }

    /// Stages the next part of the leader's first command. Fails with [`RecordError::Busy`] until
    /// all are staged, and then describes them.
    #[inline]
    pub(super) fn stage_first_command(&mut self) -> Result<Option<Parts>> {
        let Some(attempt) = self.work.first_attempt() else { return Ok(None) };
        let Some(write) = attempt.large_write() else { return Ok(None) };
        let id = *write.id.get_or_init(|| self.slots.rng.u64(..));
        let (index, is_consumer) = (self.state.staged_count(id), write.is_consumer);
        if index == write.part_count {
            return Ok(self.state.staged(id).map(PartList::describe));
        }
        let mut records = Vec::new();
        attempt.pack_part(index, &mut records);
        self.stage(id, &mut records, Some(is_consumer))?;
        Err(self.host.pause())
    }

    /// Adds a part to the staged ones. Takes the `records` unless it fails.
    fn stage(&mut self, id: u64, bytes: &mut Vec<u8>, admission: Option<bool>) -> Result {
        if self.state.staged(id).is_none() {
            self.use_parts().discard_staged();
            self.use_parts().staged = Some(Box::new(PartList { id, ..PartList::default() }));
        }
        let result = self.store_part(id, Records::new(bytes), admission);
        let loose = self.use_parts();
        match (result, &mut loose.staged) {
            (Ok((part, growth)), Some(list)) => {
                loose.obsolete.pop_if(|it| *it == part.number);
                list.parts.push(Part { bytes: std::mem::take(bytes), ..part });
                list.growth = growth;
                Ok(())
            }
            (Err(RecordError::Busy), _) => Err(RecordError::Busy),
            (result, _) => {
                loose.discard_staged();
                result.map(drop)
            }
        }
    }

    /// Validates, admits and writes the next part. Returns it without its bytes, and the growth.
    fn store_part(
        &mut self,
        id: u64,
        records: Records<'_>,
        admission: Option<bool>,
    ) -> Result<(Part, i64)> {
        let (mut indexed, mut rest) = (Vec::new(), records.bytes());
        while !rest.is_empty() {
            let record = Mutation::unpack(&mut rest).ok_or(MALFORMED)?;
            indexed.push((self.checked_token(record.key)?, record));
        }
        let staged = self.state.staged(id).expect("the list has been created");
        let mut growth = staged.growth;
        if let Some(is_consumer) = admission {
            self.host.admit(&indexed, is_consumer)?;
            growth = self.host.admit_growth(&indexed, growth, is_consumer)?;
        }
        let used = self.state.head.parts.iter().flat_map(|it| it.numbers()).chain(staged.numbers());
        let reused = self.state.loose.as_ref().and_then(|it| it.obsolete.last().copied());
        let number = reused.or_else(|| used.max().unwrap_or(0).checked_add(1));
        let number = number.ok_or(RecordError::Refused(Reason::TooLarge))?;
        self.host.put_part(number, Some(&StoredPart { id, index: staged.count(), records }))?;
        let tokens = indexed.into_iter().map(|(token, _)| token).collect();
        Ok((Part { number, bytes: Vec::new(), tokens }, growth))
    }

    /// Fails with [`RecordError::Busy`] until this replica has the parts of a batch that `from` has
    /// sent in `term`. See [`PartsFetch::admission`].
    #[inline]
    pub(super) fn ensure_parts(
        &mut self,
        batch: &LeaderBatch<'_>,
        (from, term): (NodeId, Term),
        admission: Option<bool>,
    ) -> Result {
        let Some(parts) = batch.parts else { return Ok(()) };
        let next = self.state.staged_count(parts.id);
        if next == parts.count || self.state.head.parts.as_ref().is_some_and(|it| it.id == parts.id)
        {
            return Ok(());
        }
        let failed = self.work.fetch.take().filter(|it| it.parts.id == parts.id);
        if let Some(reason) = failed.and_then(|it| it.error) {
            return Err(RecordError::Refused(reason));
        } else if next > parts.count {
            return Err(MALFORMED);
        }
        probe!(true, "parts are fetched");
        let window = Window::new(self.now.at, from, parts.id, next.into(), parts.largest_bytes);
        let received = VecDeque::new();
        self.work.fetch =
            Some(Box::new(PartsFetch { window, parts, term, admission, received, error: None }));
        self.store_fetched_parts();
        Err(RecordError::Busy)
    }

    /// Queues a part, if it is the one that the fetch expects.
    pub(super) fn on_part(&mut self, transfer: u64, index: u32, bytes: &[u8]) {
        if let Some(fetch) = &mut self.work.fetch
            && fetch.window.on_piece(self.now.at, transfer, index)
        {
            if bytes.is_empty() {
                fetch.error = Some(Reason::Failed);
            } else {
                fetch.received.push_back(bytes.to_vec());
            }
        }
    }

    /// Stages the parts that have arrived, and requests the next ones.
    #[inline]
    pub(super) fn store_fetched_parts(&mut self) {
        if !self.work.is_fetching() || self.work.disk.is_waiting() {
            return;
        }
        let Some(mut fetch) = self.work.fetch.take() else { return };
        let Parts { id, count, .. } = fetch.parts;
        while self.state.staged_count(id) < count
            && let Some(bytes) = fetch.received.front_mut()
        {
            if let Err(error) = self.stage(id, bytes, fetch.admission) {
                fetch.error = self.wait_for_store(error);
                break;
            }
            fetch.received.pop_front();
            fetch.window.heard_at = self.now.at;
            self.on_progress(0);
        }
        let done = self.state.staged_count(id);
        if done < count {
            if fetch.error.is_none() {
                self.pull(&mut fetch.window, done.into(), count.into());
            }
            self.work.fetch = Some(fetch);
        }
    }

    /// Ends the fetch if `message` shows that its batch has been superseded.
    pub(super) fn preempt_fetch(&mut self, message: &Message<'_>) {
        if let Some(fetch) = &mut self.work.fetch
            && message.term().is_some_and(|it| it > fetch.term)
        {
            fetch.error = Some(Reason::Failed);
        }
    }

    /// Gives the head the `parts` of the batch that it has just received.
    #[inline]
    pub(super) fn replace_parts(&mut self, parts: Option<Parts>) {
        if self.state.loose.is_none() && self.state.head.parts.is_none() {
            return;
        }
        let (mut old, loose) =
            (self.state.head.parts.take(), self.state.loose.get_or_insert_default());
        if let Some(Parts { id, version, .. }) = parts {
            let new = old.take_if(|it| it.id == id).or_else(|| loose.staged.take());
            let mut new = new.expect("a batch is accepted with all its parts (L1)");
            (new.version, new.applied_count) = (version, 0);
            self.state.head.parts = Some(new);
        }
        loose.discard_staged();
        loose.discard(old);
    }

    /// Applies the next part of the open batch, which is committed. Fails with
    /// [`RecordError::Busy`] until all are applied.
    #[inline]
    pub(super) fn apply_parts(&mut self) -> Result {
        let Some(list) = &mut self.state.head.parts else { return Ok(()) };
        if !std::mem::replace(&mut list.is_committed, true) {
            self.mark_dirty();
        }
        self.write_head()?;
        let Some(list) = &mut self.state.head.parts else { return Ok(()) };
        let Some(part) = list.parts.get_mut(list.applied_count) else { return Ok(()) };
        self.host.apply(part.records(list.version), self.view.topology.gc.horizon())?;
        if let Some(round) = &mut self.work.round
            && matches!(round.phase, Phase::Accept(_))
        {
            round.on_logged(self.node.coordinator, self.host.log_commit(part.stamp(list.version)));
        }
        list.applied_count += 1;
        let number = std::mem::take(&mut part.number);
        // That frees the disk space which the next parts need.
        self.use_parts().obsolete.extend((number > 0).then_some(number));
        if self.remove_obsolete_parts().is_err() {
            self.host.discard_waits();
        }
        probe!(true, "a part is applied");
        self.on_progress(0);
        Err(self.host.pause())
    }

    /// Completes a large batch whose application has begun (L3).
    #[inline]
    pub(super) fn finish_applying(&mut self) -> Result {
        if self.state.head.is_applying() {
            self.apply_open_batch()?;
            self.close_batch();
        }
        Ok(())
    }

    /// Takes the applied parts from the head.
    #[inline]
    pub(super) fn retire_parts(&mut self) {
        if let Some(list) = self.state.head.parts.take() {
            self.use_parts().retired = self.state.leader.is_some().then_some(list);
        }
    }

    /// Merges the next of the `parts` of a committed batch that the head has left behind. Fails with
    /// [`RecordError::Busy`] until all are merged.
    pub(super) fn merge_parts(&mut self, Parts { id, version, .. }: Parts) -> Result {
        let staged = self.state.loose.as_mut().and_then(|it| it.staged.as_mut());
        let list = staged.filter(|it| it.id == id).ok_or(MALFORMED)?;
        let Some(part) = list.parts.get(list.applied_count) else { return Ok(()) };
        let records: Vec<_> = part.records(version).collect();
        self.host.repair(&records, self.view.topology.gc.horizon())?;
        list.applied_count += 1;
        self.use_parts();
        Err(self.host.pause())
    }

    /// Drops the parts that nobody needs.
    pub(super) fn maintain_parts(&mut self) -> Result {
        let Some(loose) = &mut self.state.loose else { return Ok(()) };
        if loose.used_at + LINGER <= self.now.at {
            loose.retired = None;
            if self.work.is_idle() {
                loose.discard_staged();
            }
        }
        self.remove_obsolete_parts()?;
        self.state.loose.take_if(|it| it.staged.is_none() && it.retired.is_none());
        Ok(())
    }

    fn remove_obsolete_parts(&mut self) -> Result {
        let Some(loose) = &mut self.state.loose else { return Ok(()) };
        while let Some(number) = loose.obsolete.last() {
            self.host.put_part(*number, None)?;
            loose.obsolete.pop();
        }
        Ok(())
    }
}
