//! The operations on strings and on keys of any type, as methods of each [`Store`].
//!
//! A [`Shard`](crate::cores::Shard) has its own, which copy nothing. So do the reads of a [`Handle`].

use std::time::Duration;

use gridkv_cluster::Version;
use gridkv_core::commands::embedded::Call;
use gridkv_core::commands::embedded::strings::{StringRead, StringWrite};
use gridkv_core::error::Error;
use gridkv_core::shard::{Condition, Expiry, SetOptions, SetOutcome, Versioned};

use super::Store;
use super::reply::Reply;
use crate::api::batch::{Batch, BatchEntry};
use crate::api::blocking::Blocking;
use crate::api::database::Database;
use crate::api::handle::Handle;
use crate::api::handle::enqueue::{Enqueued, Enqueuing, WriteTicket};
use crate::api::transaction::Transaction;

/// Defines the writes for a type. The last two arguments enclose the result of an operation.
macro_rules! writes {
    ($type:ty, $safety:ident, [$($open:tt)+], [$($close:tt)+]) => {
        impl $type {
            /// Sets `key` to a value that does not expire. Up to 240 bytes of key and value need no allocation.
            ///
            /// # Errors
            ///
            /// [`Error::OutOfMemory`], [`Error::KeyTooLarge`], [`Error::ValueTooLarge`], and the errors of
            /// [`Handle::get`]. With on-disk storage, also [`Error::DiskFull`], [`Error::LogFailed`] and
            /// [`Error::NotDurable`]. [`Error::outcome`] tells if the value may have been written.
            #[doc = cancel_safety!($safety)]
            #[inline]
            pub fn set(&self, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> $($open)+ () $($close)+ {
                self.call(Call::new(StringWrite::Set, key.as_ref()).with([value]))
            }

            /// Sets `key` to a value with the expiry in `options`, if the condition in `options` holds.
            /// The check and the write are atomic.
            #[doc = cancel_safety!($safety)]
            pub fn set_with(
                &self,
                key: impl AsRef<[u8]>,
                value: impl AsRef<[u8]>,
                options: SetOptions,
            ) -> $($open)+ SetOutcome $($close)+ {
                let (operation, expected) = StringWrite::with_options(&options);
                self.call(Call::new(operation, key.as_ref()).with([value.as_ref(), expected]))
            }

            /// Writes `value` only if the key's current version is `version`. Keeps the key's expiry.
            #[doc = cancel_safety!($safety)]
            pub fn compare_and_set(
                &self,
                key: impl AsRef<[u8]>,
                version: Version,
                value: impl AsRef<[u8]>,
            ) -> $($open)+ SetOutcome $($close)+ {
                let options = SetOptions::default().with_condition(Condition::Version(version));
                self.set_with(key, value, options.with_expiry(Expiry::Keep))
            }

            /// Deletes `key`, of any type. Returns true if it existed.
            #[doc = cancel_safety!($safety)]
            #[inline]
            pub fn delete(&self, key: impl AsRef<[u8]>) -> $($open)+ bool $($close)+ {
                self.call(Call::new(StringWrite::Delete, key.as_ref()))
            }

            /// Deletes `key` only if its current version is `version`. Returns true if it was deleted.
            #[doc = cancel_safety!($safety)]
            #[inline]
            pub fn compare_and_delete(&self, key: impl AsRef<[u8]>, version: Version) -> $($open)+ bool $($close)+ {
                self.call(Call::new(StringWrite::DeleteVersion(version.into()), key.as_ref()))
            }

            /// Deletes `key` and returns its value. Of several concurrent callers, only one gets the value.
            #[doc = cancel_safety!($safety)]
            #[inline]
            pub fn take(&self, key: impl AsRef<[u8]>) -> $($open)+ Option<Vec<u8>> $($close)+ {
                self.call(Call::new(StringWrite::Take, key.as_ref()))
            }

            /// Returns the value of `key` and sets its expiry, as a sliding session expiry needs.
            #[doc = cancel_safety!($safety)]
            #[inline]
            pub fn get_and_expire(&self, key: impl AsRef<[u8]>, expiry: Expiry) -> $($open)+ Option<Vec<u8>> $($close)+ {
                self.call(Call::new(StringWrite::GetAndExpire(expiry.into()), key.as_ref()))
            }

            /// Sets or removes the expiry of `key`, of any type. Returns true if the key exists.
            #[doc = cancel_safety!($safety)]
            #[inline]
            pub fn expire(&self, key: impl AsRef<[u8]>, expiry: Expiry) -> $($open)+ bool $($close)+ {
                self.call(Call::new(StringWrite::Expire(expiry.into()), key.as_ref()))
            }

            /// Appends to the value of `key`, which is created if necessary. Returns the new length in bytes.
            #[doc = cancel_safety!($safety)]
            #[inline]
            pub fn append(&self, key: impl AsRef<[u8]>, suffix: impl AsRef<[u8]>) -> $($open)+ usize $($close)+ {
                self.call(Call::new(StringWrite::Append, key.as_ref()).with([suffix]))
            }

            /// Adds `delta` to the decimal integer at `key` and returns the sum. A missing key counts as 0.
            ///
            /// # Errors
            ///
            /// [`Error::NotAnInteger`], [`Error::Overflow`], and the errors of [`Handle::set`].
            #[doc = cancel_safety!($safety)]
            #[inline]
            pub fn increment(&self, key: impl AsRef<[u8]>, delta: i64) -> $($open)+ i64 $($close)+ {
                self.call(Call::new(StringWrite::Increment(delta), key.as_ref()))
            }
        }
    };
}

/// Like `writes`, for the reads.
macro_rules! reads {
    ($type:ty, $safety:ident, [$($open:tt)+], [$($close:tt)+]) => {
        impl $type {
            /// Returns the value of `key`. See [`Handle::get`].
            #[doc = cancel_safety!($safety)]
            #[inline]
            pub fn get(&self, key: impl AsRef<[u8]>) -> $($open)+ Option<Vec<u8>> $($close)+ {
                self.call(Call::new(StringRead::Get, key.as_ref()))
            }

            /// Returns the value of `key` with its version. See [`Handle::get_versioned`].
            #[doc = cancel_safety!($safety)]
            #[inline]
            pub fn get_versioned(&self, key: impl AsRef<[u8]>) -> $($open)+ Option<Versioned> $($close)+ {
                self.call(Call::new(StringRead::GetVersioned, key.as_ref()))
            }

            /// Returns true if `key` exists.
            #[doc = cancel_safety!($safety)]
            #[inline]
            pub fn exists(&self, key: impl AsRef<[u8]>) -> $($open)+ bool $($close)+ {
                self.call(Call::new(StringRead::Exists, key.as_ref()))
            }

            /// Returns the time until `key` expires. See [`Handle::time_to_live`].
            #[doc = cancel_safety!($safety)]
            #[inline]
            pub fn time_to_live(&self, key: impl AsRef<[u8]>) -> $($open)+ Option<Option<Duration>> $($close)+ {
                self.call(Call::new(StringRead::TimeToLive, key.as_ref()))
            }
        }
    };
}

writes!(Handle, write, [Reply<'_,], [>]);
writes!(Database, write, [Reply<'_,], [>]);
writes!(Transaction, none, [Reply<'_,], [>]);
writes!(Enqueued<'_>, enqueue, [Enqueuing<'_,], [>]);
writes!(Enqueued<'_, Blocking>, none, [Result<WriteTicket<], [>, Error>]);
writes!(Blocking, none, [Result<], [, Error>]);
writes!(Batch, none, [BatchEntry<], [>]);
reads!(Database, read, [Reply<'_,], [>]);
reads!(Transaction, none, [Reply<'_,], [>]);
reads!(Batch, none, [BatchEntry<], [>]);
