//! A model of the values that one client's keys may have in a cluster with failing nodes.
//!
//! A client has one outstanding request at a time. The reply determines the outcome of a write:
//!
//! | reply | the write |
//! |---|---|
//! | OK | was applied: the key holds it or a later write |
//! | `NOQUORUM`, `LOADING` | was not applied and never will be |
//! | anything else, or none | may have been applied, or may be applied later |
//!
//! A write with an unknown outcome is settled by a later applied write, which is newer regardless
//! of which node accepted it. It is also settled by a linearizable read that finds it or a later
//! write, because such reads never go back in time. Quorum reads can go back in time, because a
//! later read may query a replica that an earlier one did not.

pub(crate) mod collections;
pub(crate) mod register;
pub mod write_id;

use gridkv_core::resp::Value;

use self::write_id::WriteId;

/// The outcome of a write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WriteOutcome {
    /// The write was applied.
    Applied,
    /// The write was not applied and never will be.
    Refused,
    /// The write may or may not have been applied.
    Unknown,
}

/// A write to a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Write {
    /// The write's sequence number within its client.
    pub sequence: u64,
    /// Set if the write deletes the key.
    pub is_deletion: bool,
}

/// The possible values of one key.
#[derive(Clone, Debug)]
struct KeyState {
    /// The newest write that is known to have been applied.
    settled: Write,
    /// Later writes with an unknown outcome, oldest first.
    uncertain: Vec<Write>,
}

/// The writes of one client, with their outcomes.
#[derive(Clone, Debug)]
pub struct KeyModel {
    client: u16,
    sequence: u64,
    keys: Vec<KeyState>,
    /// Number of applied writes.
    pub applied_count: u64,
    /// Number of writes with an unknown outcome.
    pub unknown_count: u64,
    /// Number of rejected writes.
    pub refused_count: u64,
}

impl KeyModel {
    /// Creates the model of a client that has written nothing yet.
    pub fn new(client: u16, key_count: usize) -> Self {
        let absent = Write { sequence: 0, is_deletion: true };
        let keys = vec![KeyState { settled: absent, uncertain: Vec::new() }; key_count];
        Self { client, sequence: 0, keys, applied_count: 0, unknown_count: 0, refused_count: 0 }
    }

    /// Returns the number of keys.
    pub fn key_count(&self) -> usize {
        self.keys.len()
    }

    /// Returns the name of a key.
    pub fn key_name(&self, key: usize) -> String {
        format!("book:{}:{key}", self.client)
    }

    /// Starts a write. Returns the write and its value, which is `None` for a deletion.
    pub fn start_write(
        &mut self,
        is_deletion: bool,
        filler_len: usize,
    ) -> (Write, Option<Vec<u8>>) {
        self.sequence += 1;
        let write_id = WriteId { client: self.client, sequence: self.sequence, filler_len };
        let value = (!is_deletion).then(|| write_id.value());
        (Write { sequence: self.sequence, is_deletion }, value)
    }

    /// Records the outcome of a write.
    pub fn finish_write(&mut self, key: usize, write: Write, outcome: WriteOutcome) {
        let state = &mut self.keys[key];
        match outcome {
            WriteOutcome::Applied => {
                *state = KeyState { settled: write, uncertain: Vec::new() };
                self.applied_count += 1;
            }
            WriteOutcome::Refused => self.refused_count += 1,
            WriteOutcome::Unknown => {
                state.uncertain.push(write);
                self.unknown_count += 1;
            }
        }
    }

    /// Returns `true` if the key may exist (with `exists`) or may be absent (without it).
    #[must_use]
    pub fn allows(&self, key: usize, exists: bool) -> bool {
        let state = &self.keys[key];
        state.uncertain.iter().chain([&state.settled]).any(|write| write.is_deletion != exists)
    }

    /// Checks that a read returned a possible value for the key. With `settles`, also settles the
    /// write that was found.
    ///
    /// # Errors
    ///
    /// Returns a description of the mismatch if the key cannot have this value.
    pub fn check(&mut self, key: usize, value: Option<&[u8]>, settles: bool) -> Result<(), String> {
        let name = self.key_name(key);
        let write_id = value.map(WriteId::parse).transpose();
        let write_id = write_id.map_err(|error| format!("{name} holds {error}"))?;
        let state = &mut self.keys[key];
        let is_match = |write: &Write| match write_id {
            None => write.is_deletion,
            Some(write_id) => {
                write_id.client == self.client
                    && write_id.sequence == write.sequence
                    && !write.is_deletion
            }
        };
        if is_match(&state.settled) {
            return Ok(());
        }
        let Some(index) = state.uncertain.iter().position(is_match) else {
            let found =
                write_id.map_or_else(|| "nothing".to_owned(), |write_id| write_id.to_string());
            return Err(format!("{name} holds {found}, but it must be one of {state:?}"));
        };
        if settles {
            state.settled = state.uncertain[index];
            state.uncertain.drain(..=index);
        }
        Ok(())
    }

    /// Like [`KeyModel::check`], for the reply to a `GET`.
    pub(crate) fn check_get(
        &mut self,
        key: usize,
        reply: &Value,
        settles: bool,
    ) -> Result<(), String> {
        match reply {
            Value::Null => self.check(key, None, settles),
            Value::Bulk(bytes) => self.check(key, Some(bytes), settles),
            other => Err(format!("{}: GET returned {other:?}", self.key_name(key))),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn value(sequence: u64) -> Vec<u8> {
        WriteId { client: 7, sequence, filler_len: 3 }.value()
    }

    #[test]
    fn model_requires_applied_and_allows_unknown_writes() {
        let mut model = KeyModel::new(7, 1);
        model.check(0, None, true).unwrap();
        let (first, bytes) = model.start_write(false, 3);
        assert_eq!(bytes, Some(value(1)));
        model.finish_write(0, first, WriteOutcome::Applied);
        let (second, _) = model.start_write(false, 3);
        model.finish_write(0, second, WriteOutcome::Refused);
        let (third, _) = model.start_write(false, 3);
        model.finish_write(0, third, WriteOutcome::Unknown);
        model.check(0, Some(&value(1)), true).unwrap();
        model.check(0, None, true).unwrap_err();
        model.check(0, Some(&value(2)), true).unwrap_err();
        model.check(0, Some(&value(3)), false).unwrap();
        model.check(0, Some(&value(1)), false).unwrap();
        model.check(0, Some(&value(3)), true).unwrap();
        model.check(0, Some(&value(1)), true).unwrap_err();
        assert_eq!((model.applied_count, model.unknown_count, model.refused_count), (1, 1, 1));
    }

    #[test]
    fn applied_deletion_settles_unknown_writes() {
        let mut model = KeyModel::new(7, 1);
        let (first, _) = model.start_write(false, 3);
        model.finish_write(0, first, WriteOutcome::Unknown);
        let (second, bytes) = model.start_write(true, 3);
        assert_eq!(bytes, None);
        model.finish_write(0, second, WriteOutcome::Applied);
        model.check(0, None, true).unwrap();
        model.check(0, Some(&value(1)), false).unwrap_err();
    }
}
