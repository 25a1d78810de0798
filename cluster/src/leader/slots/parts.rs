//! Stores, fetches and applies the [parts](Parts) of a large batch, one in each step (L1, L3). Those
//! of a long reply stay staged while a receipt refers to them (L5).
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

use super::outbox::Address;
use super::state::{Phase, SlotState};
use super::transfer::Window;
use super::{Attempt, Host, Request, SlotDriver};
use crate::leader::parts::Part;
use crate::leader::{
    HeadState, LeaderBatch, Message, PartList, Parts, Records, StoredHead, StoredPart, Term,
};
use crate::model::archive::Packed;
use crate::quorum::RecordError;
use crate::wire::message::Reason;
use crate::{Instant, Mutation, NodeId, Token, probe};

/// Parts that no head refers to are dropped once they have not been used for this long.
pub(super) const LINGER: Duration = Duration::from_secs(2);

const MALFORMED: RecordError = RecordError::Refused(Reason::Failed);

type Result<T = ()> = std::result::Result<T, RecordError>;

/// The size of the retired parts of a core, in [pieces](Host::piece_bytes).
const RETIRED_PIECE_COUNT_MAX: usize = 32;

/// The parts of a slot, other than the records of its open batch.
#[derive(Default)]
pub(super) struct LooseParts {
    staged: Vec<PartList>,
    /// The numbers of the parts to remove from the write-ahead log.
    obsolete: Vec<u16>,
    /// The time of the last step with any part of the slot.
    pub(super) used_at: Instant,
}

impl LooseParts {
    pub(super) fn bytes(&self) -> usize {
        self.staged.iter().map(PartList::bytes).sum()
    }

    fn discard(&mut self, list: &PartList) {
        self.obsolete.extend(list.numbers());
    }

    fn take_staged(&mut self, id: u64) -> Option<PartList> {
        self.staged.extract_if(.., |it| it.id == id).next()
    }

    /// Discards and returns the staged parts to which no receipt of `batch` refers.
    fn discard_unused(&mut self, batch: &LeaderBatch<'_>) -> Vec<PartList> {
        let is_used = |id| long_replies(batch).any(|it| it.id == id);
        let unused: Vec<_> = self.staged.extract_if(.., |it| !is_used(it.id)).collect();
        unused.iter().for_each(|it| self.discard(it));
        unused
    }
}

fn long_replies<'a>(batch: &LeaderBatch<'a>) -> impl Iterator<Item = Parts> + use<'a> {
    batch.receipts.iter().filter_map(|it| it.long_reply())
}

/// Determines how a part is checked. Only new records are checked against the memory limit, and the
/// bytes of a reply are not decoded.
#[derive(Clone, Copy)]
pub(super) enum Contents {
    /// The records of a new batch, for which there must be space.
    NewRecords {
        is_consumer: bool,
    },
    /// Records that may already be committed.
    Records,
    Reply,
}

/// The fetch of the parts that a request or an election is waiting for.
pub(super) struct PartsFetch {
    pub(super) window: Window,
    parts: Parts,
    /// A request of a higher term ends the fetch.
    term: Term,
    contents: Contents,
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
        let stored = head.and_then(StoredHead::read);
        let state = stored.map(|it| it.state);
        let batch = state.map(|it| it.batch);
        let empty_list = |Parts { id, count, version, .. }| {
            let parts = (0..count).map(|_| Part::default()).collect();
            PartList { id, version, parts, ..PartList::default() }
        };
        let mut open = batch.and_then(|it| it.parts).map(empty_list);
        let staged = batch.iter().flat_map(long_replies).map(empty_list).collect();
        let mut loose = LooseParts { staged, ..LooseParts::default() };
        for (number, bytes) in parts {
            let found = StoredPart::read(bytes).and_then(|stored| {
                let list =
                    open.iter_mut().chain(&mut loose.staged).find(|it| it.id == stored.id)?;
                Some((list.parts.get_mut(usize::from(stored.index))?, stored.bytes))
            });
            match found {
                Some((part, bytes)) if part.number == 0 => {
                    (part.number, part.bytes) = (*number, bytes.to_vec());
                }
                _ => loose.obsolete.push(*number),
            }
        }
        if let Some(list) = &mut open {
            list.is_committed = state.is_some_and(|it| !it.is_open);
            for part in &mut list.parts {
                part.tokens = Records::new(&part.bytes).iter().map(|it| token(it.key)).collect();
            }
        }
        let is_complete = |it: &PartList| it.is_committed || it.numbers().count() == it.parts.len();
        let state = state.filter(|_| open.iter().chain(&loose.staged).all(is_complete));
        if let Some(state) = state {
            let records: Vec<_> =
                state.batch.records.iter().map(|it| (token(it.key), it)).collect();
            let state = HeadState { is_open: state.is_open || open.is_some(), ..state };
            self.head.install(Instant::ZERO, &state, &records);
            self.head.parts = open.map(Box::new);
            self.sharing.attached = stored.and_then(|it| it.attached);
        } else {
            loose = LooseParts {
                obsolete: parts.iter().map(|it| it.0).collect(),
                ..LooseParts::default()
            };
        }
        self.loose = (!parts.is_empty()).then(|| Box::new(loose));
        state.is_some() || head.is_none()
    }

    pub(super) fn staged(&self, id: u64) -> Option<&PartList> {
        self.loose.as_ref()?.staged.iter().find(|it| it.id == id)
    }

    fn staged_count(&self, id: u64) -> u16 {
        self.staged(id).map_or(0, PartList::count)
    }

    /// Returns a part that is staged or in the head.
    pub(super) fn part(&self, id: u64, index: u32) -> Option<&[u8]> {
        let loose = self.loose.iter().flat_map(|it| &it.staged);
        let mut lists = loose.chain(self.head.parts.as_deref()).filter(|it| it.id == id);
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
    /// all are staged, and then describes those of its writes.
    #[inline]
    pub(super) fn stage_first_command(&mut self) -> Result<Option<Parts>> {
        let Some(attempt) = self.work.first_attempt().filter(|it| it.is_suspended()) else {
            return Ok(None);
        };
        let (mut bytes, mut next, mut written) = (Vec::new(), None, None);
        if let Some(write) = attempt.large_write() {
            let id = *write.id.get_or_init(|| self.slots.rng.u64(..));
            let index = self.state.staged_count(id);
            if index < write.part_count {
                attempt.pack_part(index, &mut bytes);
                next = Some((id, Contents::NewRecords { is_consumer: write.is_consumer }));
            }
            written = Some(id);
        }
        if let Some(reply) = attempt.long_reply().filter(|_| next.is_none())
            && let Some(group) = self.work.first_group()
            && group.sender.reply_to != Address::Local
            && (reply.has_writes || group.needs_receipt)
        {
            let id = *reply.id.get_or_init(|| self.slots.rng.u64(..));
            let size =
                self.host.piece_bytes().max(reply.bytes.len().div_ceil(Parts::COUNT_MAX.into()));
            if let Some(part) = reply.bytes.chunks(size).nth(self.state.staged_count(id).into()) {
                probe!(true, "a reply is stored in parts");
                (bytes, next) = (part.to_vec(), Some((id, Contents::Reply)));
            }
        }
        let Some((id, contents)) = next else {
            return Ok(written.and_then(|id| self.state.staged(id)).map(PartList::describe));
        };
        self.stage(id, &mut bytes, contents)?;
        Err(self.host.pause())
    }

    /// Adds a part to the staged ones. Takes the `bytes` unless it fails.
    fn stage(&mut self, id: u64, bytes: &mut Vec<u8>, contents: Contents) -> Result {
        let mut list = self
            .use_parts()
            .take_staged(id)
            .unwrap_or_else(|| PartList { id, ..PartList::default() });
        let result = self.extend_list(&mut list, bytes, contents);
        match result {
            Ok(()) | Err(RecordError::Busy) => self.use_parts().staged.push(list),
            Err(_) => self.use_parts().discard(&list),
        }
        result
    }

    /// Validates, admits and writes the next part of `list`.
    fn extend_list(
        &mut self,
        list: &mut PartList,
        bytes: &mut Vec<u8>,
        contents: Contents,
    ) -> Result {
        let (mut records, mut rest, mut growth) = (Vec::new(), &bytes[..], list.growth);
        while !rest.is_empty() && !matches!(contents, Contents::Reply) {
            let record = Mutation::unpack(&mut rest).ok_or(MALFORMED)?;
            records.push((self.checked_token(record.key)?, record));
        }
        if let Contents::NewRecords { is_consumer } = contents {
            self.host.admit(&records, is_consumer)?;
            growth = self.host.admit_growth(&records, growth, is_consumer)?;
        }
        let (head, loose) = (&self.state.head, self.state.loose.get_or_insert_default());
        let used = head.parts.as_deref().into_iter().chain(&loose.staged).chain([&*list]);
        let unused = || used.flat_map(PartList::numbers).max().unwrap_or(0).checked_add(1);
        let number = loose.obsolete.last().copied().or_else(unused);
        // The two highest numbers are reserved for a shared head and for the store.
        let number =
            number.filter(|it| *it < u16::MAX - 1).ok_or(RecordError::Refused(Reason::TooLarge))?;
        self.host
            .put_part(number, Some(&StoredPart { id: list.id, index: list.count(), bytes }))?;
        loose.obsolete.pop();
        let tokens = records.into_iter().map(|(token, _)| token).collect();
        list.parts.push(Part { number, bytes: std::mem::take(bytes), tokens });
        list.growth = growth;
        Ok(())
    }

    /// Fails with [`RecordError::Busy`] until this replica has all parts to which a batch refers.
    /// `source` is the node that has them, and the term in which it has sent the batch.
    pub(super) fn ensure_parts(
        &mut self,
        batch: &LeaderBatch<'_>,
        source: (NodeId, Term),
        records: Contents,
    ) -> Result {
        batch.parts.into_iter().try_for_each(|it| self.ensure_list(it, source, records))?;
        long_replies(batch).try_for_each(|it| self.ensure_list(it, source, Contents::Reply))
    }

    pub(super) fn ensure_list(
        &mut self,
        parts: Parts,
        (from, term): (NodeId, Term),
        contents: Contents,
    ) -> Result {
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
            Some(Box::new(PartsFetch { window, parts, term, contents, received, error: None }));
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
            if let Err(error) = self.stage(id, bytes, fetch.contents) {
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

    /// Gives the head the `parts` of the batch that it has just received, and discards those that it
    /// no longer needs.
    #[inline]
    pub(super) fn replace_parts(&mut self, parts: Option<Parts>) {
        if self.state.loose.is_none() && self.state.head.parts.is_none() {
            return;
        }
        let mut old = self.state.head.parts.take();
        let loose = self.state.loose.get_or_insert_default();
        if let Some(Parts { id, version, .. }) = parts {
            let new = old.take_if(|it| it.id == id).or_else(|| loose.take_staged(id).map(Box::new));
            let mut new = new.expect("a batch is accepted with all its parts (L1)");
            (new.version, new.applied_count) = (version, 0);
            self.state.head.parts = Some(new);
        }
        let unused = loose.discard_unused(&self.state.head.batch());
        old.into_iter().for_each(|it| loose.discard(&it));
        unused.into_iter().for_each(|it| self.retire(it));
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
            self.use_parts().discard(&list);
            self.retire(*list);
        }
    }

    /// Keeps parts that the head no longer needs, if a peer may still be fetching them.
    fn retire(&mut self, list: PartList) {
        if self.state.leader.is_some() {
            let bytes_max = RETIRED_PIECE_COUNT_MAX * self.host.piece_bytes();
            self.slots.retired.push(self.now.at, list, bytes_max);
        }
    }

    /// Merges the next of the `parts` of a committed batch that the head has left behind. Fails with
    /// [`RecordError::Busy`] until all are merged.
    pub(super) fn merge_parts(&mut self, Parts { id, version, .. }: Parts) -> Result {
        let mut staged = self.state.loose.iter_mut().flat_map(|it| &mut it.staged);
        let list = staged.find(|it| it.id == id).ok_or(MALFORMED)?;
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
        if loose.used_at + LINGER <= self.now.at && self.work.is_idle() {
            loose.discard_unused(&self.state.head.batch());
        }
        self.remove_obsolete_parts()?;
        self.state.loose.take_if(|it| it.staged.is_empty());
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
