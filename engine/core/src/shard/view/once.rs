//! Exactly-once requests. A request that writes also stores its reply as a *saved reply*, and a retry
//! gets that reply (Lee et al., "Implementing Linearizability at Large Scale and Low Latency",
//! 2015).
//!
//! A saved reply is a [hidden] record in the slot of the request's key. Integers are little-endian. A
//! malformed saved reply counts as that of another request.
//!
//! ```text
//!  | sequence, 8 | hash of the arguments, 8 | reply |
//! ```
//!
//! # Invariants
//!
//! - A saved reply is written in the same transaction as the effect of its request.
//! - A saved reply is kept for [`RETENTION`], unless a later one of its sequence replaces it or all
//!   keys are flushed. If there is no space for a saved reply, its request is rejected.

use std::cmp::Ordering;
use std::time::Duration;

use gridkv_cluster::model::token::hidden;
use xxhash_rust::xxh3::{Xxh3, xxh3_128};

use super::{Overlay, View};
use crate::error::{Error, Halt, OnceRefusal, Result};
use crate::shard::{Key, Role};

/// Retention of a reply. redis-py 8 times out after eleven attempts of five seconds, plus
/// the pauses between them.
const RETENTION: Duration = Duration::from_secs(120);

/// Maximum size of a stored reply, in bytes.
const REPLY_BYTES_MAX: usize = 4 << 10;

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

    /// Returns the key of the saved reply for a request with `id` whose first key is `key`.
    #[must_use]
    pub fn saved_reply_key(id: &[u8], key: Key<'_>) -> Vec<u8> {
        hidden::saved_reply_key(key.token.slot(), key.bytes, xxh3_128(id))
    }

    fn saved_reply(self, reply: &[u8]) -> Result<Vec<u8>, OnceRefusal> {
        if reply.len() > REPLY_BYTES_MAX {
            return Err(OnceRefusal::AnswerTooLarge);
        }
        Ok([&self.sequence.to_le_bytes(), &self.args_hash.to_le_bytes(), reply].concat())
    }

    /// Returns the reply in a saved reply, or `None` if it is from earlier in the sequence.
    fn stored_reply(self, saved_reply: &[u8]) -> Result<Option<&[u8]>, OnceRefusal> {
        let (sequence, rest) = saved_reply.split_first_chunk().ok_or(OnceRefusal::OtherRequest)?;
        let reply = rest.strip_prefix(&self.args_hash.to_le_bytes());
        match u64::from_le_bytes(*sequence).cmp(&self.sequence) {
            Ordering::Less => Ok(None),
            Ordering::Equal => reply.map(Some).ok_or(OnceRefusal::OtherRequest),
            Ordering::Greater => Err(OnceRefusal::Superseded),
        }
    }
}

#[doc(hidden)] // For drivers only; not part of the embedded API.
fn refused(refusal: OnceRefusal) -> Halt {
    Error::Once(refusal).into()
}

impl View {
    /// Runs `work` as a transaction and returns its reply, unless the reply of an earlier run is
    /// stored for `key` and `id`. `work` may write any keys in the slot of `key`. Work that writes
    /// nothing leaves no saved reply.
    ///
    /// # Errors
    ///
    /// The errors of `work`, [`Error::Once`], and those of [`Self::transaction`]. Nothing is
    /// written on error.
    pub fn once<E: From<Halt>>(
        &mut self,
        key: Key<'_>,
        id: RequestId,
        work: impl FnOnce(&mut Self) -> Result<Vec<u8>, E>,
    ) -> Result<Vec<u8>, E> {
        let saved_reply_key = hidden::saved_reply_key(key.token.slot(), key.bytes, id.id);
        let saved_reply_key = self.key(&saved_reply_key);
        if let Some(saved_reply) = self.peek(saved_reply_key)?
            && let Some(reply) = id.stored_reply(saved_reply.value).map_err(refused)?
        {
            return Ok(reply.to_vec());
        }
        self.transaction(|view| {
            let reply = work(view)?;
            if matches!(&view.overlay, Some(Overlay::WriteSet(it)) if it.has_new_writes()) {
                let saved_reply = id.saved_reply(&reply).map_err(refused)?;
                // The other writes determine whether a full store admits the transaction.
                view.with_role(Role::Consumer, |it| {
                    it.write_hidden(saved_reply_key, &saved_reply, Some(it.now() + RETENTION))
                })?;
            }
            Ok(reply)
        })
    }
}

#[cfg(test)]
mod tests {
    use std::rc::Rc;

    use gridkv_storage::{MemoryStorage, Tombstones, contract};

    use super::*;
    use crate::account::WorkBudget;
    use crate::clock::ManualClock;
    use crate::shard::ShardOptions;

    fn view() -> View {
        let store = Box::new(MemoryStorage::new(&contract::options(Tombstones::Drop)));
        View::new(
            0,
            1,
            store,
            ShardOptions::new(contract::token_key(), 8),
            WorkBudget::new(Rc::new(ManualClock::default())),
        )
    }

    /// Increments two keys other than the one that scopes the ID, and returns their value.
    fn increment_both(view: &mut View) -> Result<Vec<u8>> {
        view.once(view.key(b"{t}"), RequestId::new(b"id", 0, &[]), |view| {
            view.increment(b"{t}a", 1)?;
            Ok(view.increment(b"{t}b", 1)?.to_string().into())
        })
    }

    #[test]
    fn saved_reply_covers_several_keys_until_it_expires() {
        let mut view = view();
        for (elapsed_ms, expected) in [(0, b"1"), (119_999, b"1"), (1, b"2")] {
            let now = view.now() + Duration::from_millis(elapsed_ms);
            view.store().shard.set_now(now);
            assert_eq!(increment_both(&mut view).unwrap(), expected);
            assert_eq!(view.get(b"{t}a").unwrap().unwrap(), expected);
        }
    }

    #[test]
    fn saved_reply_requires_a_write_of_its_own() {
        let mut view = view();
        let outer = view.transaction(|view| {
            view.set(b"{t}", b"outer")?;
            view.once(view.key(b"{t}"), RequestId::new(b"id", 0, &[]), |view| {
                let failed = view.transaction(|it| {
                    it.set(b"{t}a", b"x").and_then(|()| it.increment(b"{t}a", 1))
                });
                Ok::<_, Halt>(failed.unwrap_err().to_string().into())
            })?;
            increment_both(view)?;
            increment_both(view)
        });
        assert_eq!(outer.unwrap(), b"1");
    }
}
