//! Examines a segment file that has been read into memory. This builds no index, so it is cheap
//! enough to run on a serving node.

use std::ops::Range;

use gridkv_cluster::TokenKey;

use crate::disk::BLOCK_BYTES;
use crate::file::format::{
    DATA_START, HeaderBlock, SegmentId, parse_header, read_toc, read_trailer, toc_bytes,
};
use crate::file::recovery::scan::scan;

fn segment_id(bytes: &[u8]) -> Option<SegmentId> {
    bytes.get(..DATA_START)?.chunks(BLOCK_BYTES).find_map(|block| match parse_header(block) {
        HeaderBlock::Valid(header) => header.segment,
        _ => None,
    })
}

/// Returns true if the segment in `bytes` has lost records. Takes time linear in its size.
#[must_use]
pub fn has_damaged_records(bytes: &[u8]) -> bool {
    let Some(id) = segment_id(bytes) else { return true };
    let data_end = read_trailer(id, bytes).map(|trailer| trailer.data_end as usize);
    let Some(data) = bytes.get(..data_end.unwrap_or(bytes.len())) else { return true };
    // The tokens are unused, so any token key will do.
    let scanned = scan(id, data, &TokenKey::new([0; TokenKey::BYTES]));
    let is_truncated = data_end.map_or(scanned.has_damaged_tail, |end| scanned.end < end);
    is_truncated || !scanned.holes.is_empty()
}

/// Returns the range between the records of an intact, sealed segment and its table of contents. It
/// holds zeros or the stale bytes of a recycled file, and replacing it with zeros loses nothing.
#[must_use]
pub fn unused_range(bytes: &[u8]) -> Option<Range<usize>> {
    let id = segment_id(bytes)?;
    let trailer = read_trailer(id, bytes)?;
    let toc_start = bytes.len().checked_sub(toc_bytes(trailer.record_count as usize))?;
    let range = trailer.data_end as usize..toc_start;
    // Only the table's checksum protects the trailer.
    let is_intact = read_toc(id, &bytes[toc_start..]).is_some();
    (is_intact && (DATA_START..=range.end).contains(&range.start)).then_some(range)
}
