//! The messages that a transaction or a script has published, on their way back with its reply.
//!
//! ```text
//!   | reply | entries | their length 4 | 0 |
//! ```
//!
//! A transaction may run on any core or node, several times, and fail after it has run. Its reply reaches the client's
//! core once, after its writes, and only if they were made: so that core sends the messages. A reply of RESP ends with a
//! line feed, never with a zero.

/// Most bytes of messages of one transaction.
pub(crate) const BYTES_MAX: usize = 32 << 20;

/// Appends a batch of entries, if it has any, to a complete reply.
pub(crate) fn attach(reply: &mut Vec<u8>, entries: &[u8]) {
    if !entries.is_empty() {
        reply.extend_from_slice(entries);
        reply.extend(u32::try_from(entries.len()).expect("a batch is below 4 GiB").to_le_bytes());
        reply.push(0);
    }
}

/// The reply for the client, and the entries behind it.
#[inline]
#[must_use]
pub fn detach(bytes: &[u8]) -> (&[u8], &[u8]) {
    let split = || {
        let (rest, len) = bytes.strip_suffix(&[0])?.split_last_chunk()?;
        Some(rest.split_at(rest.len().checked_sub(u32::from_le_bytes(*len) as usize)?))
    };
    split().unwrap_or((bytes, &[]))
}
