//! Exactly-once requests. A write stores its reply as one of the [`receipts`] of its record, later
//! writes preserve the receipts, and a retry gets the stored reply.
//!
//! # Invariants
//!
//! - A receipt is dropped only together with the value (by a deletion, an expiry or a blind write),
//!   when a later receipt of its sequence replaces it, or after [`RETENTION`]. If there is no space
//!   for a new receipt, the new request is rejected.

use std::time::Duration;

use gridkv_cluster::receipts::{self, REPLY_BYTES_MAX, Receipt, Receipts};
use gridkv_cluster::wire::VERSION_RECEIPTS;
use gridkv_cluster::{Mutation, ValueType};
use gridkv_storage::{Lookup, Record};
use xxhash_rust::xxh3::{Xxh3, xxh3_128};

use super::{Key, Overlay, Shard, Versioned};
use crate::error::{Error, OnceRefusal, Result};

/// Minimum retention of a reply. redis-py 8 times out after eleven attempts of five seconds, plus
/// the pauses between them.
const RETENTION: Duration = Duration::from_secs(120);

/// Identifies a request across retries.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RequestId {
    id: u128,
    sequence: u64,
    args_hash: u64,
}

impl RequestId {
    /// Creates the ID of the request with these arguments, `id` and `sequence` number.
    pub fn new(id: &[u8], sequence: u64, args: &[&[u8]]) -> Self {
        let mut hasher = Xxh3::new();
        for arg in args {
            hasher.update(&(arg.len() as u64).to_le_bytes());
            hasher.update(arg);
        }
        Self { id: xxh3_128(id), sequence, args_hash: hasher.digest() }
    }
}

fn receipts_of(record: Option<Record<'_>>) -> Receipts<'_> {
    record.map(|it| receipts::split(it.value_type, it.value).2).unwrap_or_default()
}

#[doc(hidden)] // For drivers only; not part of the embedded API.
impl Shard {
    /// Runs `work`, which may write `key` and returns its reply, unless the key already has the
    /// reply of an earlier run. Work that writes nothing leaves no receipt.
    ///
    /// # Errors
    ///
    /// The errors of `work`, [`Error::Once`], [`Error::NotUpgraded`], and those of [`Shard::set`].
    /// Nothing is written on error.
    pub fn once<E: From<Error>>(
        &mut self,
        key: Key<'_>,
        id: RequestId,
        work: impl FnOnce(&mut Self) -> Result<Vec<u8>, E>,
    ) -> Result<Vec<u8>, E> {
        self.require_wire_version(VERSION_RECEIPTS)?;
        // Loads the record, so that `raw_record` finds it.
        self.peek(key)?;
        match receipts_of(self.raw_record(key)).find(|prior| prior.id == id.id) {
            Some(prior) if prior.sequence > id.sequence => return reject(OnceRefusal::Superseded),
            Some(prior) if prior.sequence < id.sequence => {}
            Some(prior) if prior.request_hash != id.args_hash => {
                return reject(OnceRefusal::OtherRequest);
            }
            Some(prior) => return Ok(prior.reply.to_vec()),
            None => {}
        }
        self.transaction(|shard| {
            let reply = work(shard)?;
            if shard.has_written(key.bytes) {
                shard.add_receipt(key, id, &reply)?;
            }
            Ok(reply)
        })
    }

    fn add_receipt(&mut self, key: Key<'_>, id: RequestId, reply: &[u8]) -> Result<()> {
        let Some(record) = self.raw_record(key) else { return reject(OnceRefusal::RemovesKey) };
        if reply.len() > REPLY_BYTES_MAX {
            return reject(OnceRefusal::AnswerTooLarge);
        }
        let RequestId { id, sequence, args_hash: request } = id;
        let new = Receipt {
            id,
            sequence,
            request_hash: request,
            expires_at: self.now + RETENTION,
            reply,
        };
        let (value_type, value, existing) = receipts::split(record.value_type, record.value);
        let all = existing.filter(|it| it.id != id).chain([new]);
        let Some((value_type, value)) = receipts::join(value_type, value, all) else {
            return reject(OnceRefusal::Full);
        };
        let mutation =
            Mutation { value_type, ..Mutation::new(key.bytes, Some(&value), record.version) };
        self.write_raw(key, mutation.with_expiry(record.expires_at)).map(drop)
    }

    /// Writes a value together with the current record's unexpired receipts.
    #[cold]
    pub(super) fn write_with_receipts(
        &mut self,
        key: Key<'_>,
        mutation: Mutation<'_>,
    ) -> Result<bool> {
        let mut unexpired =
            receipts_of(self.raw_record(key)).filter(|it| it.expires_at > self.now).peekable();
        if unexpired.peek().is_none() {
            return self.write_raw(key, mutation);
        }
        let (value_type, value) =
            receipts::join(mutation.value_type, mutation.value.unwrap_or_default(), unexpired)
                .expect("a subset of a record's receipts fits");
        self.write_raw(key, Mutation { value: Some(&value), value_type, ..mutation })
    }

    /// Returns a copy of the record of `key` including its receipts, which a transaction must write
    /// back. Counts as an access.
    pub(crate) fn copy_record(&mut self, key: Key<'_>) -> Result<Option<Versioned>> {
        let decoded = self.read_any(key)?.map(Versioned::from);
        Ok(self.record_with_receipts(key).map(Versioned::from).or(decoded))
    }

    /// Returns the record of a key that was just read, if it has receipts.
    #[inline]
    pub(super) fn record_with_receipts(&self, key: Key<'_>) -> Option<Record<'_>> {
        let raw_record = self.has_seen_receipts.get().then(|| self.raw_record(key))?;
        raw_record.filter(|record| record.value_type == ValueType::WithReceipts)
    }

    /// Returns the raw stored record if it is available without the disk or another node, as it is
    /// after a read.
    fn raw_record(&self, key: Key<'_>) -> Option<Record<'_>> {
        match &self.overlay {
            Some(Overlay::DryRun(dry_run)) => dry_run.record(),
            Some(Overlay::WriteSet(writes)) if writes.contains(key.bytes) => writes.read(key.bytes),
            _ => match self.replica.store().peek(key.token, key.bytes, self.now) {
                Lookup::Found(record) => Some(record),
                Lookup::Absent | Lookup::OnDisk | Lookup::Unknown => None,
            },
        }
    }

    fn has_written(&self, key: &[u8]) -> bool {
        match &self.overlay {
            Some(Overlay::DryRun(dry_run)) => dry_run.has_written(),
            Some(Overlay::WriteSet(writes)) => writes.contains(key),
            None => false,
        }
    }
}

fn reject<T, E: From<Error>>(refusal: OnceRefusal) -> Result<T, E> {
    Err(Error::Once(refusal).into())
}
