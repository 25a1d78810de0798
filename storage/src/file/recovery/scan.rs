//! Reads a segment record by record, for when its table of contents is missing or corrupt.
//!
//! A scan finds every valid record, and the holes between them that contain other bytes. Whether a
//! hole is a torn write or corruption is decided by [`recover`](crate::file::recovery), which also sees
//! the other segments.

use gridkv_cluster::model::mutation::payload_bytes;
use gridkv_cluster::model::token::hidden::is_hidden;
use gridkv_cluster::{Token, TokenKey, Version};

use crate::disk::BLOCK_BYTES;
use crate::file::format::{
    COMMIT_HEADER_BYTES, CommitHeader, DATA_START, GRANULE_BYTES, Kind, LogLocation,
    RECORD_HEADER_BYTES, Record, SegmentId, TocEntry, fingerprint, read_record, size_u32,
};
use crate::file::heads;
use crate::file::purge::Purge;

/// A part of a segment in which records are invalid or missing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Hole {
    /// Start of the commit that contains, or should contain, the hole. In a batch of several
    /// commits, the start of the first.
    pub(crate) commit_at: usize,
    /// Start of the invalid bytes.
    pub(crate) offset: usize,
    /// Number of invalid bytes. There are none if two adjacent commits merely skip an index, or if
    /// the last commit is continued.
    pub(crate) bytes: usize,
    /// True if a valid commit follows in the segment. Set once the scan is complete.
    pub(super) has_successor: bool,
}

/// The result of scanning a segment.
#[derive(Debug, Default)]
pub(crate) struct Scan {
    /// The valid records, in order.
    pub(crate) entries: Vec<TocEntry>,
    pub(crate) holes: Vec<Hole>,
    /// End of the last valid commit.
    pub(crate) end: usize,
    /// The index that the next commit of the segment would have.
    pub(super) next_commit_index: u32,
    /// The durable locations recorded in the commit headers.
    pub(super) durable_ends: Vec<LogLocation>,
    pub(crate) version_max: Version,
    /// All segments before this one were sealed.
    pub(crate) sealed_before: SegmentId,
    /// True if a corrupt commit follows `end`.
    pub(crate) has_damaged_tail: bool,
}

impl Scan {
    fn add_hole(&mut self, commit_at: usize, offset: usize, end: usize) {
        self.holes.push(Hole { commit_at, offset, bytes: end - offset, has_successor: false });
    }
}

/// Scans a segment. `bytes` must span from its first byte to where the last commit may end.
pub(crate) fn scan(segment: SegmentId, bytes: &[u8], token_key: &TokenKey) -> Scan {
    let mut scan = Scan { end: DATA_START, ..Scan::default() };
    let mut at = DATA_START;
    let mut holes_before_last_commit = 0;
    // The start of the batch that the next commit continues.
    let mut batch_at = None;
    while at + COMMIT_HEADER_BYTES <= bytes.len() {
        let header = CommitHeader::read(segment, &bytes[at..]).filter(|header| {
            at + header.bytes as usize <= bytes.len() && header.index >= scan.next_commit_index
        });
        let Some(header) = header else {
            at += BLOCK_BYTES;
            continue;
        };
        let are_commits_missing = at > scan.end || header.index > scan.next_commit_index;
        if are_commits_missing {
            scan.add_hole(batch_at.unwrap_or(scan.end), scan.end, at);
        }
        holes_before_last_commit = scan.holes.len();
        scan.next_commit_index = header.index + 1;
        scan.durable_ends.push(header.durable_end);
        scan.version_max = scan.version_max.max(header.version_max);
        scan.sealed_before = scan.sealed_before.max(header.sealed_before);
        let end = at + header.bytes as usize;
        let first_at = batch_at.unwrap_or(at);
        scan_commit(segment, &bytes[..end], (first_at, at), token_key, &mut scan);
        batch_at = header.is_continued.then_some(first_at);
        at += header.padded_len();
        scan.end = at;
    }
    if let Some(batch_at) = batch_at {
        scan.add_hole(batch_at, scan.end, scan.end);
    }
    let tail = bytes.get(scan.end..).unwrap_or_default();
    scan.has_damaged_tail = CommitHeader::is_corrupt_header(segment, scan.next_commit_index, tail);
    for hole in &mut scan.holes[..holes_before_last_commit] {
        hole.has_successor = true;
    }
    scan
}

/// Visits the valid records of a segment with their offsets.
pub(crate) fn scan_records(
    segment: SegmentId,
    bytes: &[u8],
    token_key: &TokenKey,
    visit: &mut dyn FnMut(u32, &Record<'_>),
) {
    for entry in scan(segment, bytes, token_key).entries {
        if let Some(record) = read_record(segment, &bytes[entry.offset as usize..]) {
            visit(entry.offset, &record);
        }
    }
}

/// Adds the valid records and the holes of the commit at `commit_at` to the scan. Its batch starts
/// at `first_at`.
fn scan_commit(
    segment: SegmentId,
    bytes: &[u8],
    (first_at, commit_at): (usize, usize),
    token_key: &TokenKey,
    scan: &mut Scan,
) {
    let mut at = commit_at + COMMIT_HEADER_BYTES;
    let mut hole_start: Option<usize> = None;
    while at + RECORD_HEADER_BYTES <= bytes.len() {
        let Some(record) = read_record(segment, &bytes[at..]) else {
            hole_start.get_or_insert(at);
            at += GRANULE_BYTES;
            continue;
        };
        if let Some(offset) = hole_start.take() {
            scan.add_hole(first_at, offset, at);
        }
        if record.header.kind.has_version() {
            scan.version_max = scan.version_max.max(record.mutation.version);
        }
        scan.entries.push(toc_entry(&record, at, token_key));
        at += record.bytes;
    }
    if let Some(offset) = hole_start {
        scan.add_hole(first_at, offset, bytes.len());
    }
}

/// Builds the table of contents entry of a record.
pub(crate) fn toc_entry(record: &Record<'_>, offset: usize, token_key: &TokenKey) -> TocEntry {
    let mutation = &record.mutation;
    let (token, fingerprint) = match record.header.kind {
        // The WAL never writes a malformed purge key. If one occurs, purge as little as possible.
        Kind::Purge => Purge::read_key(mutation.key).unwrap_or((Token::MAX, 0)),
        Kind::Value | Kind::Delta | Kind::Tombstone | Kind::Expired => {
            (token_key.token(mutation.key), fingerprint(token_key, mutation.key))
        }
        // With a malformed key, the record is reported as corrupt when the heads are loaded.
        Kind::Head => (heads::decode_key(mutation.key).map_or(Token::MAX, heads::token_of), 0),
        // These records have no key, so their token and fingerprint are unused.
        Kind::Clear | Kind::Promise => (Token::MIN, 0),
    };
    TocEntry {
        token,
        fingerprint,
        is_hidden: is_hidden(mutation.key),
        version: mutation.version,
        expires_at: mutation.expires_at,
        kind: record.header.kind,
        // Entries of values have no space for an origin, and values shadow no other record.
        origin: if record.header.kind.has_expiry() { SegmentId(0) } else { record.header.origin },
        offset: size_u32(offset),
        payload_bytes: size_u32(payload_bytes(mutation)),
    }
}
