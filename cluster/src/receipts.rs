//! Receipts: the saved replies of requests that must take effect exactly once, stored after the
//! value that they wrote.
//!
//! ```text
//!  | value | receipts ... | their length 4 | type of the value 1 |
//!
//!  receipt:  | id 16 | sequence 8 | request 8 | expiry 8 | length 2 | reply |
//! ```
//!
//! This is the layout of a [`ValueType::WithReceipts`] record. Integers are little-endian, and
//! times are in milliseconds since the Unix epoch. Because a receipt and its write form one record,
//! no crash, replica or backup can have one without the other (Lee et al., "Implementing
//! Linearizability at Large Scale and Low Latency", 2015).
//!
//! # Invariants
//!
//! - Any bytes can be parsed in bounded time. Malformed bytes are read as a string without
//!   receipts.

use crate::mutation::ValueType;
use crate::time::WallTime;

/// Maximum total size of a record's receipts, in bytes. Every write to the record copies them.
pub const BYTES_MAX: usize = 64 << 10;

/// Maximum size of a saved reply, in bytes.
pub const REPLY_BYTES_MAX: usize = 4 << 10;

/// The saved reply to a request, with the data needed to recognize a retry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Receipt<'a> {
    /// Hash of the client-chosen ID.
    pub id: u128,
    /// Sequence number of the request within that ID.
    pub sequence: u64,
    /// Hash of the request.
    pub request_hash: u64,
    /// Time after which a write may drop the receipt.
    pub expires_at: WallTime,
    /// The reply, at most [`REPLY_BYTES_MAX`] bytes.
    pub reply: &'a [u8],
}

/// An in-place iterator over a record's receipts, oldest first. The default is empty.
#[derive(Clone, Copy, Debug, Default)]
pub struct Receipts<'a>(&'a [u8]);

impl<'a> Iterator for Receipts<'a> {
    type Item = Receipt<'a>;

    fn next(&mut self) -> Option<Receipt<'a>> {
        let (id, rest) = self.0.split_first_chunk()?;
        let (sequence, rest) = rest.split_first_chunk()?;
        let (request, rest) = rest.split_first_chunk()?;
        let (expires_at, rest) = rest.split_first_chunk()?;
        let (len, rest) = rest.split_first_chunk()?;
        let (reply, rest) = rest.split_at_checked(u16::from_le_bytes(*len).into())?;
        self.0 = rest;
        Some(Receipt {
            id: u128::from_le_bytes(*id),
            sequence: u64::from_le_bytes(*sequence),
            request_hash: u64::from_le_bytes(*request),
            expires_at: WallTime::from_millis(u64::from_le_bytes(*expires_at)),
            reply,
        })
    }
}

/// Splits a record into the type and value that commands see, and its receipts.
#[must_use]
pub fn split(value_type: ValueType, bytes: &[u8]) -> (ValueType, &[u8], Receipts<'_>) {
    if value_type != ValueType::WithReceipts {
        return (value_type, bytes, Receipts::default());
    }
    let parse = || {
        let (number, rest) = bytes.split_last()?;
        let inner_type = ValueType::of_number((*number).into()).filter(|it| *it != value_type)?;
        let (rest, len) = rest.split_last_chunk()?;
        let len = usize::try_from(u32::from_le_bytes(*len)).ok().filter(|it| *it <= BYTES_MAX)?;
        let (value, receipts) = rest.split_at(rest.len().checked_sub(len)?);
        Some((inner_type, value, Receipts(receipts)))
    };
    parse().unwrap_or((ValueType::String, bytes, Receipts(&[])))
}

/// Combines a value and its receipts into a record's type and bytes. Returns `None` if the receipts
/// exceed [`BYTES_MAX`].
///
/// # Panics
///
/// May panic if a reply is longer than [`REPLY_BYTES_MAX`].
#[must_use]
pub fn join<'a>(
    value_type: ValueType,
    value: &[u8],
    receipts: impl Iterator<Item = Receipt<'a>>,
) -> Option<(ValueType, Vec<u8>)> {
    let mut bytes = value.to_vec();
    for Receipt { id, sequence, request_hash: request, expires_at, reply } in receipts {
        let len = u16::try_from(reply.len()).expect("a reply's length fits u16");
        bytes.extend(id.to_le_bytes());
        bytes.extend(sequence.to_le_bytes());
        bytes.extend(request.to_le_bytes());
        bytes.extend(expires_at.as_millis().to_le_bytes());
        bytes.extend(len.to_le_bytes());
        bytes.extend_from_slice(reply);
    }
    let len = Some(bytes.len() - value.len()).filter(|it| *it <= BYTES_MAX)?;
    if len == 0 {
        return Some((value_type, bytes));
    }
    bytes.extend(u32::try_from(len).ok()?.to_le_bytes());
    bytes.push(value_type as u8);
    Some((ValueType::WithReceipts, bytes))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn split_inverts_join(value: Vec<u8>, all: Vec<(u128, u64, u64, u32, Vec<u8>)>) {
            let receipts = all.iter().map(|(id, sequence, request, until, reply)| Receipt {
                id: *id,
                sequence: *sequence,
                request_hash: *request,
                expires_at: WallTime::from_millis((*until).into()),
                reply,
            });
            let (stored_type, bytes) = join(ValueType::Hash, &value, receipts.clone()).unwrap();
            prop_assert_eq!(stored_type == ValueType::Hash, all.is_empty());
            let (found_type, found, found_receipts) = split(stored_type, &bytes);
            prop_assert_eq!((found_type, found), (ValueType::Hash, &value[..]));
            prop_assert!(found_receipts.eq(receipts));
        }

        #[test]
        fn any_bytes_are_a_plain_value(front: Vec<u8>, len in 0_u32..200, number in 0_u8..4) {
            let bytes = [&front[..], &len.to_le_bytes(), &[number]].concat();
            let (found_type, found, receipts) = split(ValueType::WithReceipts, &bytes);
            prop_assert!(found_type != ValueType::WithReceipts && bytes.starts_with(found));
            prop_assert!(receipts.count() <= front.len());
        }
    }
}
