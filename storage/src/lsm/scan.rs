//! Scans in token order, which merge the contents of the trees with the newer records in memory.

use fjall::Slice;
use gridkv_cluster::anti_entropy::TokenRange;
use gridkv_cluster::{Token, WallTime};

use super::LsmStorage;
use super::loads::LoadKey;
use super::record::{DecodeError, RecordMeta, StoredRecord, split_expiry_key, split_tree_key};
use super::threads::ReadRequest;
use super::trees::Trees;
use crate::backend::{Step, Ticket};

/// Maximum number of records visited in one step of a scan.
pub(super) const STEP_COUNT_MAX: usize = 256;
/// A step ends after this many bytes of separately stored values.
const STEP_BYTES_MAX: usize = 8 << 20;

/// A step ends at a token that is a multiple of this, so that a client cursor can represent it.
const CURSOR_ALIGNMENT: u64 = 1 << 18;

/// Sorts after every key in `expiries`.
const LAST_EXPIRY: [u8; 8] = [0xff; 8];

/// The records of one step in token order, and the token at which to resume.
pub(super) type ScanPage = (Vec<ScannedRecord>, Option<Token>);

/// A record found by a scan.
pub(super) struct ScannedRecord {
    pub(super) token: Token,
    /// The key, or its prefix.
    key: Box<[u8]>,
    pub(super) stored: StoredRecord,
}

impl ScannedRecord {
    pub(super) fn key(&self) -> &[u8] {
        self.stored.key(&self.key)
    }

    pub(super) fn meta(&self) -> RecordMeta {
        self.stored.meta(self.key().len())
    }
}

impl LsmStorage {
    /// Scans a token range. Stops after examining about `budget` records.
    pub(super) fn scan_visible(&self, span: TokenRange, budget: usize) -> fjall::Result<ScanPage> {
        let (mut records, next) = self.scan_with_cleared(span, budget)?;
        records.retain(|it| it.meta().version > self.state.cleared);
        Ok((records, next))
    }

    /// Returns true if a record is in the trees only because the writer has yet to empty them. The
    /// totals no longer include it, so it must not be removed individually.
    pub(super) fn is_wiped(&self, meta: &RecordMeta) -> bool {
        meta.version <= self.wiped
    }

    /// Like [`Self::scan_visible`], but includes the cleared records that need individual removal.
    pub(super) fn scan_with_cleared(
        &self,
        span: TokenRange,
        budget: usize,
    ) -> fjall::Result<ScanPage> {
        let (first, last) = (span.first.max(self.range.first()), span.last.min(self.range.last()));
        if first > last {
            return Ok((Vec::new(), None));
        }
        let (mut records, mut examined, mut value_bytes) = (Vec::new(), 0, 0);
        let mut last_seen = None;
        let mut tree_cursor = TreeCursor::new(&self.trees, first, last);
        let mut resident = self.resident.range(first..=last).peekable();
        loop {
            let in_tree = tree_cursor.peek()?.map(|record| record.token);
            let next = [in_tree, resident.peek().map(|(token, _)| *token)];
            let Some(token) = next.into_iter().flatten().min() else { return Ok((records, None)) };
            let aligned = Token(token.0 & !(CURSOR_ALIGNMENT - 1));
            let is_step_full = examined >= budget.max(1) || value_bytes >= STEP_BYTES_MAX;
            // Resuming at the aligned token must not visit a record again.
            if is_step_full && last_seen.is_some_and(|last| aligned > last) {
                return Ok((records, Some(aligned)));
            }
            last_seen = Some(token);
            let entries = resident.next_if(|(next, _)| *next == token);
            let entries = entries.map_or(&[][..], |(_, entries)| entries);
            let start = records.len();
            while let Some(record) = tree_cursor.next_with(token)? {
                examined += 1;
                let is_superseded = entries.iter().any(|entry| *entry.key == *record.key());
                if !is_superseded && !self.is_wiped(&record.meta()) {
                    records.push(record);
                }
            }
            for entry in entries {
                examined += 1;
                if let Some(stored) = entry.stored.clone() {
                    records.push(ScannedRecord { token, key: entry.key.clone(), stored });
                }
            }
            // Few keys share a token, so this sort is cheap.
            records[start..].sort_by(|one, other| one.key().cmp(other.key()));
            let separated =
                records[start..].iter().map(ScannedRecord::meta).filter(RecordMeta::is_separated);
            value_bytes += separated.filter_map(|meta| meta.value_len).sum::<usize>();
        }
    }

    /// Like [`Self::scan_visible`], but first has a reader thread fetch the blocks into the cache.
    pub(super) fn scan_cached(&mut self, from: Token, budget: usize) -> Step<ScanPage> {
        let budget = budget.clamp(1, STEP_COUNT_MAX);
        let from = from.max(self.range.first());
        if !self.loads.has_blocks(from) {
            return Step::Loading(self.fetch_blocks(from, budget));
        }
        match self.scan_visible(TokenRange { first: from, last: Token::MAX }, budget) {
            Ok(page) => Step::Done(page),
            Err(error) => {
                let error = self.report_read_error(&error);
                Step::Loading(self.loads.failed_ticket(error))
            }
        }
    }

    /// Has a reader thread load the blocks of `count` records into the cache.
    pub(super) fn fetch_blocks(&mut self, from: Token, count: usize) -> Ticket {
        let ticket = self.loads.wait_for_blocks(from);
        let request = ReadRequest::Blocks { from, count, ticket: Some(ticket) };
        self.readers.send(request, &self.trees, &self.replies);
        ticket
    }

    /// Prefetches the blocks that the next step will need.
    pub(super) fn prefetch_blocks(&mut self, from: Option<Token>, count: usize) {
        if let Some(from) = from {
            self.loads.count_request();
            let request = ReadRequest::Blocks { from, count, ticket: None };
            self.readers.send(request, &self.trees, &self.replies);
        }
    }

    /// Returns the keys in `found` whose values must still be read.
    pub(super) fn missing_values(found: &[ScannedRecord]) -> Vec<LoadKey> {
        let missing = found.iter().filter(|it| it.stored.mutation(it.key()).is_none());
        missing.map(|it| (it.token, it.key().into())).collect()
    }

    /// Returns the expired records, earliest first, and the key at which to resume.
    pub(super) fn scan_expired(
        &self,
        budget: usize,
        now: WallTime,
    ) -> fjall::Result<(Vec<ScannedRecord>, Vec<u8>)> {
        let mut expired = Vec::new();
        for (examined, guard) in self.trees.expiries.range(&self.expiry_cursor[..]..).enumerate() {
            let (key, stub) = guard.into_inner()?;
            let (at, tree_key) = split_expiry_key(&key).ok_or(DecodeError)?;
            if at > now || examined >= budget {
                return Ok((expired, key.to_vec()));
            }
            expired.extend(Some(decode(tree_key, stub)?).filter(|it| !self.is_wiped(&it.meta())));
        }
        Ok((expired, LAST_EXPIRY.to_vec()))
    }

    /// Returns true if any record may have expired.
    pub(super) fn may_expire(&self, now: WallTime) -> bool {
        split_expiry_key(&self.expiry_cursor).is_none_or(|(at, _)| at <= now)
    }
}

fn decode(tree_key: &[u8], record: Slice) -> fjall::Result<ScannedRecord> {
    let (token, key) = split_tree_key(tree_key).ok_or(DecodeError)?;
    let stored = StoredRecord::decode(record, key)?;
    Ok(ScannedRecord { token, key: key.into(), stored })
}

/// Iterates over the tree's records in a token range.
struct TreeCursor {
    records: fjall::Iter,
    next: Option<ScannedRecord>,
}

impl TreeCursor {
    fn new(trees: &Trees, first: Token, last: Token) -> Self {
        let start = first.0.to_be_bytes().to_vec();
        let records = match last.next() {
            Some(end) => trees.records.range(start..end.0.to_be_bytes().to_vec()),
            None => trees.records.range(start..),
        };
        Self { records, next: None }
    }

    fn peek(&mut self) -> fjall::Result<Option<&ScannedRecord>> {
        if self.next.is_none()
            && let Some(guard) = self.records.next()
        {
            let (key, record) = guard.into_inner()?;
            self.next = Some(decode(&key, record)?);
        }
        Ok(self.next.as_ref())
    }

    /// Returns the next record if it has this token.
    fn next_with(&mut self, token: Token) -> fjall::Result<Option<ScannedRecord>> {
        self.peek()?;
        Ok(self.next.take_if(|found| found.token == token))
    }
}
