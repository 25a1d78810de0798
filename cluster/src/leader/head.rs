//! The acceptor state of one replica of a slot.

use smallvec::SmallVec;

use super::message::{Ballot, HeadState, LeaderBatch, Term};
use super::parts::PartList;
use crate::model::archive::List;
use crate::model::mutation::Mutation;
use crate::model::time::{Instant, WallTime};
use crate::model::token::Token;
use crate::model::{Timestamp, Version};

/// An idle head keeps a buffer of up to this many bytes.
const IDLE_BYTES_MAX: usize = 256;
/// A committed head keeps a buffer for the next batch, of up to this size for each of its records and in
/// total.
const KEPT_BYTES_PER_RECORD: usize = 4 << 10;
const KEPT_BYTES_MAX: usize = 64 << 10;
/// A batch with more records gets a sorted index.
const SCANNED_COUNT_MAX: usize = 64;

/// An owned [`HeadState`], with an index of the keys in its open batch.
#[derive(Debug, Default)]
pub struct Head {
    /// See [`HeadState::promised`].
    pub promised: Term,
    accepted: Ballot,
    is_open: bool,
    id: Ballot,
    time: Timestamp,
    /// The history, the receipts and the records.
    bytes: Vec<u8>,
    receipts_start: usize,
    records_start: usize,
    /// The token and version of each record.
    index: SmallVec<[(Token, Version); 1]>,
    /// The same in the order of the tokens, or nothing for a small batch.
    sorted: Box<[(Token, Version)]>,
    /// The parts of the open batch, if it is large.
    pub(super) parts: Option<Box<PartList>>,
    unsettled_since: Option<Instant>,
}

impl Head {
    /// Returns the head of a term that needs no opening batch.
    pub fn started(term: Term) -> Self {
        let id = Ballot::opening(term);
        Self { promised: term, accepted: id, id, ..Self::default() }
    }

    /// Returns the state to send.
    pub fn state(&self) -> HeadState<'_> {
        let Self { promised, accepted, is_open, .. } = *self;
        HeadState { promised, accepted, is_open, batch: self.batch() }
    }

    /// Returns the state to persist. A large batch counts as closed once it is committed (L3).
    pub fn stored_state(&self) -> HeadState<'_> {
        HeadState { is_open: self.is_open && !self.is_applying(), ..self.state() }
    }

    /// Returns true if the open batch is large, and known to be committed.
    #[inline]
    pub fn is_applying(&self) -> bool {
        self.parts.as_ref().is_some_and(|it| it.is_committed)
    }

    /// Returns the latest accepted batch, which has no records once it is committed.
    #[inline]
    pub fn batch(&self) -> LeaderBatch<'_> {
        LeaderBatch {
            id: self.id,
            time: self.time,
            history: List::new(&self.bytes[..self.receipts_start]),
            receipts: List::new(&self.bytes[self.receipts_start..self.records_start]),
            parts: self.parts.as_ref().map(|it| it.describe()),
            records: List::new(&self.bytes[self.records_start..]),
        }
    }

    /// Returns the ballot of the latest accepted batch.
    pub const fn accepted(&self) -> Ballot {
        self.accepted
    }

    /// Returns true unless that ballot is known to be committed.
    pub const fn is_open(&self) -> bool {
        self.is_open
    }

    /// Returns the records of the open batch with their tokens.
    pub fn records(&self) -> impl Iterator<Item = (Token, Mutation<'_>)> {
        let lists = self.parts.iter();
        let parts =
            lists.flat_map(|list| list.parts.iter().flat_map(|it| it.records(list.version)));
        self.inline_records().chain(parts)
    }

    /// Like [`Head::records`], without those in parts.
    pub fn inline_records(&self) -> impl Iterator<Item = (Token, Mutation<'_>)> {
        self.tokens().zip(List::new(&self.bytes[self.records_start..]).iter())
    }

    /// Returns the tokens of [`Head::inline_records`].
    pub fn tokens(&self) -> impl Iterator<Item = Token> {
        self.index.iter().map(|(token, _)| *token)
    }

    /// Returns the buffer that holds the batch, for prefetching.
    #[inline]
    pub fn buffer(&self) -> &[u8] {
        &self.bytes
    }

    /// Returns true if [`Head::pending_version`] has a version for some token.
    #[inline]
    pub(super) fn has_records(&self) -> bool {
        self.parts.is_some() || !self.index.is_empty()
    }

    /// Returns the version that the open batch writes to `token` (L2), or [`Version::ZERO`]. Takes
    /// time logarithmic in the number of its records.
    #[inline]
    pub fn pending_version(&self, token: Token) -> Version {
        if let Some(parts) = &self.parts {
            return parts.version;
        }
        let entry = if self.sorted.is_empty() {
            self.index.iter().find(|(it, _)| *it == token)
        } else {
            self.sorted.binary_search_by_key(&token, |it| it.0).ok().map(|at| &self.sorted[at])
        };
        entry.map_or(Version::ZERO, |(_, version)| *version)
    }

    /// Returns the time since which the fate of an accepted batch has been unknown (G1).
    pub const fn unsettled_since(&self) -> Option<Instant> {
        self.unsettled_since
    }

    /// Replaces the state, except for the parts. `records` are those of its batch. If that batch
    /// [follows](LeaderBatch::follows) the open one, the caller must have applied the open one.
    pub fn install(
        &mut self,
        now: Instant,
        state: &HeadState<'_>,
        records: &[(Token, Mutation<'_>)],
    ) {
        let HeadState { promised, accepted, is_open, batch } = *state;
        // An opening batch settles nothing: the batch that it replaces may still be adopted.
        if !is_open || !accepted.is_opening() {
            self.unsettled_since = None;
        }
        if is_open {
            self.unsettled_since.get_or_insert(now);
        }
        (self.promised, self.accepted, self.is_open) = (promised, accepted, is_open);
        (self.id, self.time) = (batch.id, batch.time);
        self.bytes.clear();
        self.bytes.extend_from_slice(batch.history.bytes());
        self.receipts_start = self.bytes.len();
        self.bytes.extend_from_slice(batch.receipts.bytes());
        self.records_start = self.bytes.len();
        self.bytes.extend_from_slice(batch.records.bytes());
        self.index.clear();
        for (token, record) in records {
            self.index.push((*token, record.version));
        }
        self.sorted =
            if records.len() > SCANNED_COUNT_MAX { self.index[..].into() } else { Box::default() };
        self.sorted.sort_unstable_by_key(|it| it.0);
    }

    /// Drops the records of the open batch, which is committed and has been applied.
    #[inline]
    pub fn commit(&mut self) {
        self.is_open = false;
        self.unsettled_since = None;
        self.bytes.truncate(self.records_start);
        let kept_bytes = (self.index.len().max(1) * KEPT_BYTES_PER_RECORD).min(KEPT_BYTES_MAX);
        if self.bytes.capacity() > kept_bytes {
            self.bytes.shrink_to_fit();
        }
        self.index.clear();
        self.sorted = Box::default();
    }

    /// Returns the size of the records of the open batch, including those in parts, in bytes.
    #[inline]
    pub(super) fn record_bytes(&self) -> usize {
        self.bytes.len() - self.records_start + self.parts.as_deref().map_or(0, PartList::bytes)
    }

    /// Returns the bytes that the head has allocated, without its parts.
    #[inline]
    pub(super) fn buffer_bytes(&self) -> usize {
        let index_len = if self.index.spilled() { self.index.capacity() } else { 0 };
        self.bytes.capacity() + (index_len + self.sorted.len()) * size_of::<(Token, Version)>()
    }

    /// Returns true if the head holds memory that [`Head::trim`] will eventually free.
    pub const fn is_large(&self) -> bool {
        self.bytes.capacity() > IDLE_BYTES_MAX && self.bytes.capacity() > self.receipts_start
    }

    /// Frees unused memory, and the receipts of a committed batch once all have expired. Returns
    /// true if that changed the state.
    pub fn trim(&mut self, now: WallTime) -> bool {
        let last_expiry = self.batch().receipts.iter().map(|it| it.expires_at).max();
        let expired = last_expiry.filter(|at| *at < now && !self.is_open);
        if let Some(expires_at) = expired {
            // A leader that continues from this head must not run those groups again (F2).
            self.time = self.time.max(Timestamp::last_of(expires_at));
            self.records_start = self.receipts_start;
            self.bytes.truncate(self.receipts_start);
        }
        self.bytes.shrink_to_fit();
        self.index.shrink_to_fit();
        expired.is_some()
    }
}
