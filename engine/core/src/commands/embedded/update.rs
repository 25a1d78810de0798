//! Lends a value to application code, aligned for zero-copy access, and writes back the result.

use gridkv_cluster::WallTime;
use rkyv::util::AlignedVec;

use crate::error::Result;
use crate::shard::{Expiry, View};

/// The alignment of lent values, in bytes.
const ALIGNMENT: usize = 8;
/// A copy buffer larger than this is not reused.
const BUFFER_BYTES_MAX: usize = 64 << 10;

/// The state of a key, as passed to the closure of an update.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Current<'a> {
    /// The value, aligned to 8 bytes, or `None` if the key is absent.
    pub value: Option<&'a [u8]>,
    /// When the value expires.
    pub expires_at: Option<WallTime>,
    /// This node's current time. It may be earlier than the time of the last update, if another
    /// node made that update or the clock was set back.
    pub now: WallTime,
}

/// The action that an update takes.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Update {
    /// Writes nothing.
    Keep,
    /// Deletes the key.
    Delete,
    /// Writes this value, with this expiry.
    Set(Vec<u8>, Expiry),
}

impl From<Option<Vec<u8>>> for Update {
    /// `Some` sets the value and keeps the expiry. `None` deletes the key.
    fn from(value: Option<Vec<u8>>) -> Self {
        value.map_or(Self::Delete, |value| Self::Set(value, Expiry::Keep))
    }
}

impl View {
    /// Like [`Self::get`], but the value is aligned to 8 bytes, as `rkyv::access` and casts to
    /// numeric slices require. In-memory values of 512 bytes or more are borrowed in place. Smaller
    /// ones may be copied.
    ///
    /// # Errors
    ///
    /// As [`Self::get`].
    pub fn get_aligned(&mut self, key: &[u8]) -> Result<Option<&[u8]>> {
        let key = self.checked_key(key)?;
        let mut buffer = self.take_buffer();
        let is_aligned =
            self.read(key)?.map(|it| std::ptr::eq(align(it.value, &mut buffer), it.value));
        self.aligned = buffer;
        match is_aligned {
            // The first borrow had to end before the buffer was put back.
            Some(true) => self.reread(key).map(Some),
            Some(false) => Ok(Some(&self.aligned)),
            None => Ok(None),
        }
    }

    /// Replaces the value of `key` by the one that `change` returns, keeping its expiry; `None`
    /// deletes the key. Returns the second value that `change` returned.
    ///
    /// # Errors
    ///
    /// As [`Self::set`].
    pub fn update<T>(
        &mut self,
        key: &[u8],
        change: impl FnOnce(Option<&[u8]>) -> (Option<Vec<u8>>, T),
    ) -> Result<T> {
        self.update_with(key, |current| {
            let (value, result) = change(current.value);
            (value.into(), result)
        })
    }

    /// Like [`Self::update`], but `change` also receives the current time and chooses the expiry.
    /// An unchanged record is not written.
    ///
    /// # Errors
    ///
    /// As [`Self::set`].
    pub fn update_with<T>(
        &mut self,
        key: &[u8],
        change: impl FnOnce(Current<'_>) -> (Update, T),
    ) -> Result<T> {
        let key = self.checked_key(key)?;
        let now = self.now();
        let mut buffer = self.take_buffer();
        let record = self.read(key)?;
        let value = record.map(|record| align(record.value, &mut buffer));
        let current = Current { value, expires_at: record.and_then(|it| it.expires_at), now };
        let (update, result) = change(current);
        match update {
            Update::Keep => {}
            Update::Delete => drop(self.remove(key)?),
            Update::Set(new, expiry) => {
                let expires_at = expiry.resolve(now, current.expires_at);
                if expires_at.is_some_and(|at| at <= now) {
                    self.write_or_remove(key, &new, expires_at)?;
                } else if (Some(&new[..]), expires_at) != (value, current.expires_at) {
                    self.write_changed(key, &new, expires_at)?;
                }
            }
        }
        self.aligned = buffer;
        Ok(result)
    }

    fn take_buffer(&mut self) -> AlignedVec {
        let buffer = std::mem::take(&mut self.aligned);
        if buffer.capacity() > BUFFER_BYTES_MAX { AlignedVec::new() } else { buffer }
    }
}

/// Returns `value` if it is aligned, and otherwise a copy in `buffer`.
fn align<'a>(value: &'a [u8], buffer: &'a mut AlignedVec) -> &'a [u8] {
    if value.as_ptr().addr().is_multiple_of(ALIGNMENT) {
        return value;
    }
    buffer.clear();
    // A buffer that has never allocated has no aligned address.
    buffer.reserve(value.len().max(1));
    buffer.extend_from_slice(value);
    buffer
}
