//! The typed operations, for all ways of calling them.
//!
//! A method builds a [`Call`] and passes it to a [`Store`], which decides when it runs and what the
//! method returns. The operations themselves are in [`gridkv_core::commands::embedded`].

/// Expands to the section on cancel safety for the documentation of a method.
macro_rules! cancel_safety {
    (none) => {
        ""
    };
    (read) => {
        "\n# Cancel safety\n\nCancel safe: it changes nothing."
    };
    (write) => {
        "\n# Cancel safety\n\nNot cancel safe: once the future has been polled, dropping it may leave \
         the write to take effect, as a whole and at a later time. Its result is lost."
    };
    (undo) => {
        "\n# Cancel safety\n\nCancel safe in that nothing is lost: if the future is dropped, a write in the \
         background puts back what it has removed. That write can follow later calls, so it may change the \
         order of elements, or create the key again without its expiry."
    };
    (once) => {
        "\n# Cancel safety\n\nCancel safe if the call is repeated: it takes effect once, and the repetition \
         returns its result."
    };
    (stream) => {
        "\n# Cancel safety\n\nCancel safe: dropping the future loses no item."
    };
    (enqueue) => {
        "\n# Cancel safety\n\nCancel safe: if the future is dropped, the write has not been queued."
    };
}

/// Defines the handle of a collection type.
macro_rules! collection {
    ($(#[$doc:meta])* $type:ident) => {
        $(#[$doc])*
        ///
        /// A missing key is empty. Each call is atomic, and takes O(log n) for each element that it
        /// returns or changes, unless stated. What it returns depends on the [`Store`](crate::Store):
        /// a future for a [`Handle`](crate::Handle), and a `Result` for a blocking call or in a
        /// transaction.
        ///
        /// # Errors
        ///
        /// Reads fail like [`Handle::get`](crate::Handle::get), and writes like
        /// [`Handle::set`](crate::Handle::set). Both can also fail with `WrongType`, `InvalidArgument`
        /// and `Corrupt`, and with `RequestMemory` for a result above `request_memory`.
        #[derive(Clone, Debug)]
        pub struct $type<S = crate::Handle> {
            store: S,
            key: super::KeyBytes,
        }

        impl<S> $type<S> {
            #[inline]
            pub(super) fn new(store: S, key: &[u8]) -> Self {
                Self { store, key: super::KeyBytes::from_slice(key) }
            }

            #[inline(always)]
            fn call(&self, operation: impl Into<gridkv_core::commands::embedded::Operation>) -> gridkv_core::commands::embedded::Call {
                gridkv_core::commands::embedded::Call::new(operation, &self.key)
            }
        }
    };
}

pub(crate) mod hashes;
pub(crate) mod line;
pub(crate) mod lists;
pub(crate) mod queues;
pub(crate) mod reply;
pub(crate) mod sets;
pub(crate) mod shard;
pub(crate) mod sorted_sets;
pub(crate) mod streams;
mod strings;

use std::cell::RefCell;
use std::ops::{Bound, Range, RangeBounds};

use gridkv_core::commands::embedded::Call;
use gridkv_core::commands::embedded::output::FromOutput;
use gridkv_core::error::Error;
use smallvec::SmallVec;

use self::hashes::HashHandle;
use self::lists::ListHandle;
use self::queues::Queue;
use self::sets::SetHandle;
use self::shard::{InShard, Shard};
use self::sorted_sets::SortedSetHandle;
use self::streams::StreamHandle;
use super::batch::Batch;
use super::blocking::Blocking;
use super::handle::Handle;
use super::handle::enqueue::Enqueued;
use super::keyspaces::Keyspace;

type KeyBytes = SmallVec<[u8; 64]>;

/// A way of calling operations. All have the same methods for strings, and return the same handles
/// for collections, such as [`ListHandle`]. They differ in what an operation with the result `T`
/// returns:
///
/// | store | runs an operation | returns |
/// |---|---|---|
/// | [`Handle`], [`Keyspace`] | when it is awaited | a [future](crate::Reply) of `Result<T, Error>` |
/// | [`Blocking`] | at once, and blocks the thread | `Result<T, Error>` |
/// | [`Shard`] | at once, in a transaction or closure | `Result<T, Error>` |
/// | [`Batch`] | with the batch | a [`BatchEntry<T>`](crate::BatchEntry) |
/// | [`Enqueued`] | in the background | a future of `Result<`[`WriteTicket<T>`](crate::WriteTicket)`, Error>` |
///
/// The sections on cancel safety describe a `Handle` and a `Keyspace`.
pub trait Store {
    /// What an operation with the result `T` returns.
    type Reply<'a, T: FromOutput>
    where
        Self: 'a;

    #[doc(hidden)]
    fn call<T: FromOutput>(&self, call: Call) -> Self::Reply<'_, T>;
}

/// A [`Store`] whose callers can wait for elements: [`Handle`] or [`Keyspace`].
pub trait AsyncStore: Store + Sync {
    #[doc(hidden)]
    fn scope(&self) -> (&Handle, Option<&Keyspace>);
}

impl<S: Store> Store for &S {
    type Reply<'a, T: FromOutput>
        = S::Reply<'a, T>
    where
        Self: 'a;

    #[inline]
    fn call<T: FromOutput>(&self, call: Call) -> Self::Reply<'_, T> {
        S::call(self, call)
    }
}

/// Defines the methods that return the handles of collections.
macro_rules! accessors {
    ($type:ty, [$($receiver:tt)+], $store:ty, $make:expr) => {
        impl $type {
            accessors!(@ hash, HashHandle, "hash", [$($receiver)+], $store, $make);
            accessors!(@ list, ListHandle, "list", [$($receiver)+], $store, $make);
            accessors!(@ unordered_set, SetHandle, "set", [$($receiver)+], $store, $make);
            accessors!(@ sorted_set, SortedSetHandle, "sorted set", [$($receiver)+], $store, $make);
            accessors!(@ stream, StreamHandle, "stream", [$($receiver)+], $store, $make);
            accessors!(@ queue, Queue, "work queue", [$($receiver)+], $store, $make);
        }
    };
    (@ $method:ident, $handle:ident, $noun:literal, [$($receiver:tt)+], $store:ty, $make:expr) => {
        #[doc = concat!("Returns a handle to the ", $noun, " with this name.")]
        #[inline]
        #[must_use]
        pub fn $method($($receiver)+, name: impl AsRef<[u8]>) -> $handle<$store> {
            $handle::new($make, name.as_ref())
        }
    };
}

accessors!(Handle, [&self], Self, self.clone());
accessors!(Keyspace, [&self], Self, self.clone());
accessors!(Blocking, [&self], Self, self.clone());
accessors!(Enqueued<'_>, [&self], Self, *self);
accessors!(Enqueued<'_, Blocking>, [&self], Self, *self);
accessors!(Batch, [&self], &Self, self);
accessors!(Shard, [&mut self], InShard<'_>, InShard(RefCell::new(self)));

/// Returns the same call on the keys of a keyspace, if there is one.
async fn resolve(keyspace: Option<&Keyspace>, call: &Call) -> Result<Call, Error> {
    match keyspace {
        Some(keyspace) => keyspace.resolve(call).await,
        None => Ok(call.clone()),
    }
}

/// Converts a range of indexes or ranks.
fn positions(range: impl RangeBounds<u64>) -> Range<u64> {
    let start = match range.start_bound() {
        Bound::Included(start) => *start,
        Bound::Excluded(before) => before.saturating_add(1),
        Bound::Unbounded => 0,
    };
    match range.end_bound() {
        Bound::Included(last) => start..last.saturating_add(1),
        Bound::Excluded(end) => start..*end,
        Bound::Unbounded => start..u64::MAX,
    }
}

fn bounds<T: Copy>(range: impl RangeBounds<T>) -> (Bound<T>, Bound<T>) {
    (range.start_bound().cloned(), range.end_bound().cloned())
}

/// Appends names and values in turn to a call.
fn with_pairs(
    mut call: Call,
    pairs: impl IntoIterator<Item = (impl AsRef<[u8]>, impl AsRef<[u8]>)>,
) -> Call {
    for (name, value) in pairs {
        call.push(name.as_ref());
        call.push(value.as_ref());
    }
    call
}
