//! The operations on strings, and on keys of any type.

use gridkv_cluster::{Token, Version, WallTime};

use crate::error::{Error, Result};
use crate::shard::view::task_reads::Usage;
use crate::shard::{Condition, Expiry, Key, SetOptions, SetOutcome, Versioned, View};
use crate::types::set_expiry;

impl View {
    /// Returns the value of `key`, borrowed from the store.
    ///
    /// # Errors
    ///
    /// [`Error::WrongShard`], [`Error::WrongType`], [`Error::Read`].
    #[inline]
    pub fn get(&mut self, key: &[u8]) -> Result<Option<&[u8]>> {
        let key = self.checked_key(key)?;
        Ok(self.read(key)?.map(|record| record.value))
    }

    /// Calls `visit` with the index and value of each of `keys`, in order. This is faster than
    /// separate calls of [`Self::get`], because index buckets and records are prefetched into the
    /// CPU cache. It works best with 8 to 32 keys. A hash is reported as absent.
    ///
    /// # Errors
    ///
    /// [`Error::WrongShard`] before the first call of `visit`, or [`Error::Read`] for the first
    /// value that cannot be read.
    pub fn get_many(
        &mut self,
        keys: &[&[u8]],
        mut visit: impl FnMut(usize, Option<&[u8]>),
    ) -> Result<()> {
        const BATCH: usize = 32;
        keys.iter().try_for_each(|key| self.check_tag(key))?;
        // The first batch is checked below, using the tokens that it needs anyway.
        if keys.iter().skip(BATCH).any(|key| !self.owns(key)) {
            return Err(Error::WrongShard);
        }
        if self.is_task() {
            self.read_ahead_keys(keys.iter().map(|key| (*key, Usage::Access)))?;
        }
        let mut must_wait = false;
        for (batch, keys) in keys.chunks(BATCH).enumerate() {
            let mut tokens = [Token::MIN; BATCH];
            for (token, key) in tokens.iter_mut().zip(keys) {
                *token = self.token_key().token(key);
                if !self.range().contains(*token) {
                    return Err(Error::WrongShard);
                }
            }
            self.prefetch(&tokens[..keys.len()]);
            for (index, (token, bytes)) in tokens.iter().zip(keys).enumerate() {
                match self.read_if_string(Key { bytes, token: *token }) {
                    Ok(found) => visit(batch * BATCH + index, found.map(|record| record.value)),
                    // Continue, so that all missing values are read concurrently.
                    Err(Error::Busy) => must_wait = true,
                    Err(error) => return Err(error),
                }
            }
        }
        if must_wait { Err(Error::Busy) } else { Ok(()) }
    }

    /// Returns the value of `key` with its version.
    ///
    /// # Errors
    ///
    /// As [`Self::get`].
    pub fn get_versioned(&mut self, key: &[u8]) -> Result<Option<Versioned>> {
        let key = self.checked_key(key)?;
        Ok(self.read(key)?.map(Versioned::from))
    }

    /// Sets `key` to a value that does not expire.
    ///
    /// # Errors
    ///
    /// [`Error::WrongShard`], [`Error::OutOfMemory`], [`Error::KeyTooLarge`],
    /// [`Error::ReservedKey`], [`Error::ValueTooLarge`], [`Error::Busy`]; with a store on disk also
    /// [`Error::Read`], [`Error::DiskFull`], [`Error::LogFailed`]. The key is unchanged.
    #[inline]
    pub fn set(&mut self, key: &[u8], value: &[u8]) -> Result<()> {
        let key = self.checked_key(key)?;
        self.write(key, value, None).map(|_| ())
    }

    /// Sets `key` to a value if the condition in `options` holds. The check and the write are
    /// atomic.
    ///
    /// # Errors
    ///
    /// As [`Self::set`].
    pub fn set_with(
        &mut self,
        key: &[u8],
        value: &[u8],
        options: &SetOptions,
    ) -> Result<SetOutcome> {
        let key = self.checked_key(key)?;
        self.with_durability(options.durability, |view| view.set_if(key, value, options))
    }

    fn set_if(&mut self, key: Key<'_>, value: &[u8], options: &SetOptions) -> Result<SetOutcome> {
        let mut previous_expiry = None;
        // Checking existence does not require reading the value.
        let keeps_expiry = options.expiry == Expiry::Keep;
        let holds = match &options.condition {
            Condition::Always if !keeps_expiry => true,
            Condition::Absent => !self.contains(key)?,
            Condition::Present if !keeps_expiry => self.contains(key)?,
            condition => {
                let current = self.peek(key)?;
                previous_expiry = current.and_then(|record| record.expires_at);
                condition.is_met_by(current)?
            }
        };
        if !holds {
            return Ok(SetOutcome::ConditionFailed);
        }
        self.write_or_remove(key, value, options.expiry.resolve(self.now(), previous_expiry))?;
        Ok(SetOutcome::Written(self.latest_version()))
    }

    /// Deletes `key`. Returns whether it had a value.
    ///
    /// # Errors
    ///
    /// [`Error::WrongShard`]; with a store on disk also [`Error::Busy`], [`Error::DiskFull`],
    /// [`Error::LogFailed`]. The key is unchanged.
    pub fn delete(&mut self, key: &[u8]) -> Result<bool> {
        let key = self.checked_key(key)?;
        self.remove(key)
    }

    /// Deletes `key` if its value still has `version`. Returns true if it was deleted.
    ///
    /// # Errors
    ///
    /// As [`Self::set`].
    pub fn compare_and_delete(&mut self, key: &[u8], version: Version) -> Result<bool> {
        let key = self.checked_key(key)?;
        if self.version_of(key)? == Some(version) { self.remove(key) } else { Ok(false) }
    }

    /// Deletes `key` and returns the value that it had.
    ///
    /// # Errors
    ///
    /// As [`Self::set`].
    pub fn take(&mut self, key: &[u8]) -> Result<Option<Vec<u8>>> {
        let key = self.checked_key(key)?;
        let value = self.read(key)?.map(|record| record.value.to_vec());
        self.remove(key)?;
        Ok(value)
    }

    /// Appends to the value of `key`, keeping its expiry, or sets the value if there is none.
    /// Returns the new length in bytes.
    ///
    /// # Errors
    ///
    /// As [`Self::set`].
    pub fn append(&mut self, key: &[u8], suffix: &[u8]) -> Result<usize> {
        let key = self.checked_key(key)?;
        self.append_value(key, suffix)
    }

    /// Returns true if `key` has a value.
    ///
    /// # Errors
    ///
    /// [`Error::WrongShard`].
    pub fn exists(&mut self, key: &[u8]) -> Result<bool> {
        let key = self.checked_key(key)?;
        self.touch(key)
    }

    /// Adds `delta` to the decimal integer under `key`, keeping its expiry. A key without a value
    /// counts as 0. Returns the sum.
    ///
    /// # Errors
    ///
    /// [`Error::NotAnInteger`], [`Error::Overflow`], and as [`Self::set`].
    pub fn increment(&mut self, key: &[u8], delta: i64) -> Result<i64> {
        let key = self.checked_key(key)?;
        self.increment_value(key, delta)
    }

    /// Returns the expiry of `key`: `None` if the key is absent, and `Some(None)` if it never
    /// expires.
    ///
    /// # Errors
    ///
    /// As [`Self::get`].
    pub fn expires_at(&mut self, key: &[u8]) -> Result<Option<Option<WallTime>>> {
        let key = self.checked_key(key)?;
        Ok(self.peek(key)?.map(|record| record.expires_at))
    }

    /// Sets or removes the expiry of `key`. Returns whether the key has a value.
    ///
    /// # Errors
    ///
    /// As [`Self::set`].
    pub fn expire(&mut self, key: &[u8], expiry: Expiry) -> Result<bool> {
        let key = self.checked_key(key)?;
        match expiry {
            Expiry::Keep => self.contains(key),
            _ => set_expiry(self, key, expiry.resolve(self.now(), None)),
        }
    }
}
