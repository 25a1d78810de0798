//! Attaches the messages that a transaction or script has published to its reply.
//!
//! ```text
//!   | reply | entries | length of entries (4 bytes) | 0 |
//! ```
//!
//! A transaction may run on any core or node, may run several times, and may fail after running.
//! Its reply reaches the client's core exactly once, after its writes, and only if they were
//! applied. That core therefore sends the messages. The trailer is unambiguous, because a RESP
//! reply ends with a line feed and never with a zero.

/// Appends a batch of entries to a complete reply. Does nothing if the batch is empty.
pub(crate) fn attach(reply: &mut Vec<u8>, entries: &[u8]) {
    if !entries.is_empty() {
        reply.extend_from_slice(entries);
        reply.extend(u32::try_from(entries.len()).expect("a batch is below 4 GiB").to_le_bytes());
        reply.push(0);
    }
}

/// Splits `bytes` into the reply for the client and the attached entries.
#[inline]
pub fn detach(bytes: &[u8]) -> (&[u8], &[u8]) {
    let split = || {
        let (rest, len) = bytes.strip_suffix(&[0])?.split_last_chunk()?;
        Some(rest.split_at(rest.len().checked_sub(u32::from_le_bytes(*len) as usize)?))
    };
    split().unwrap_or((bytes, &[]))
}
