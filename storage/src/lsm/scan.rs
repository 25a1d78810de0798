//! Scans in token order, which merge the contents of the trees with the newer records in memory.

use fjall::Slice;
use gridkv_cluster::anti_entropy::{Stalled, TokenRange};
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

/// Expired records, earliest first, and the key of `expiries` at which to resume.
type ExpiredPage = (Vec<ScannedRecord>, Vec<u8>);
/// The result of a read, unless the disk does not respond.
type Scanned<T> = Result<fjall::Result<T>, Stalled>;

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
    pub(super) fn scan_visible(&self, span: TokenRange, budget: usize) -> Scanned<ScanPage> {
        let mut page = self.scan_with_cleared(span, budget)?;
        if let Ok((records, _)) = &mut page {
            records.retain(|it| it.meta().version > self.state.cleared);
        }
        Ok(page)
    }

    /// Returns true if a record is in the trees only because the writer has yet to empty them. The
    /// totals no longer include it, so it must not be removed individually.
    pub(super) fn is_wiped(&self, meta: &RecordMeta) -> bool {
        meta.version <= self.wiped
    }

    /// Like [`Self::scan_visible`], but includes the cleared records that need individual removal.
    pub(super) fn scan_with_cleared(&self, span: TokenRange, budget: usize) -> Scanned<ScanPage> {
        let (first, last) = (span.first.max(self.range.first()), span.last.min(self.range.last()));
        let Some(span) = TokenRange::new(first, last) else { return Ok(Ok((Vec::new(), None))) };
        let page = self.scanner.run(move |trees| read_page(trees, span, budget))?;
        Ok(page.map(|page| self.merge_resident(span, budget, page)))
    }

    /// Combines a page of the tree with the newer records in memory.
    fn merge_resident(&self, span: TokenRange, budget: usize, (page, end): ScanPage) -> ScanPage {
        let (mut records, mut examined, mut value_bytes) = (Vec::new(), 0, 0);
        let mut last_seen = None;
        let mut in_tree = page.into_iter().peekable();
        let resident = self.resident.range(span.first..=span.last);
        let mut resident =
            resident.take_while(|(token, _)| end.is_none_or(|end| *token < end)).peekable();
        loop {
            let next = [in_tree.peek().map(|it| it.token), resident.peek().map(|it| it.0)];
            let Some(token) = next.into_iter().flatten().min() else { return (records, end) };
            if (examined >= budget || value_bytes >= STEP_BYTES_MAX)
                && let Some(next) = resume_token(last_seen, token)
            {
                return (records, Some(next));
            }
            last_seen = Some(token);
            let entries = resident.next_if(|(next, _)| *next == token);
            let entries = entries.map_or(&[][..], |(_, entries)| entries);
            let start = records.len();
            while let Some(record) = in_tree.next_if(|it| it.token == token) {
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
            Ok(Ok(page)) => Step::Done(page),
            Err(Stalled) => Step::Loading(self.fetch_blocks(from, budget)),
            Ok(Err(error)) => {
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

    /// Returns the next expired records.
    pub(super) fn scan_expired(&self, budget: usize, now: WallTime) -> Scanned<ExpiredPage> {
        let from = self.expiry_cursor.clone();
        let mut page = self.scanner.run(move |trees| read_expired(trees, &from, budget, now))?;
        if let Ok((expired, _)) = &mut page {
            expired.retain(|it| !self.is_wiped(&it.meta()));
        }
        Ok(page)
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

/// Returns the token at which a full step ends, given the last token that it has visited and the next.
fn resume_token(last: Option<Token>, next: Token) -> Option<Token> {
    let aligned = Token(next.0 & !(CURSOR_ALIGNMENT - 1));
    // Resuming there must not visit a record again.
    last.is_some_and(|last| aligned > last).then_some(aligned)
}

/// Reads about `budget` records of the tree.
fn read_page(trees: &Trees, span: TokenRange, budget: usize) -> fjall::Result<ScanPage> {
    let start = span.first.0.to_be_bytes().to_vec();
    let entries = match span.last.next() {
        Some(end) => trees.records.range(start..end.0.to_be_bytes().to_vec()),
        None => trees.records.range(start..),
    };
    let mut records = Vec::<ScannedRecord>::new();
    for guard in entries {
        let (key, stored) = guard.into_inner()?;
        let record = decode(&key, stored)?;
        if records.len() >= budget
            && let Some(next) = resume_token(records.last().map(|it| it.token), record.token)
        {
            return Ok((records, Some(next)));
        }
        records.push(record);
    }
    Ok((records, None))
}

/// Reads up to `budget` records that have expired, starting at a key of `expiries`.
fn read_expired(
    trees: &Trees,
    from: &[u8],
    budget: usize,
    now: WallTime,
) -> fjall::Result<ExpiredPage> {
    let mut expired = Vec::new();
    for guard in trees.expiries.range(from..) {
        let (key, stub) = guard.into_inner()?;
        let (at, tree_key) = split_expiry_key(&key).ok_or(DecodeError)?;
        if at > now || expired.len() >= budget {
            return Ok((expired, key.to_vec()));
        }
        expired.push(decode(tree_key, stub)?);
    }
    Ok((expired, LAST_EXPIRY.to_vec()))
}
