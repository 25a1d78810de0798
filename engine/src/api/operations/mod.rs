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
        /// a future for a [`Handle`](crate::Handle) or in a transaction, and a `Result` for a blocking call.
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

use std::ops::{Bound, Range, RangeBounds};

use gridkv_core::commands::embedded::output::FromOutput;
use gridkv_core::commands::embedded::{Call, Output};
use smallvec::SmallVec;

use self::hashes::HashHandle;
use self::lists::ListHandle;
use self::queues::Queue;
use self::reply::{Convert, Reply, Request};
use self::sets::SetHandle;
use self::shard::{InShard, Shard};
use self::sorted_sets::SortedSetHandle;
use self::streams::StreamHandle;
use super::batch::Batch;
use super::blocking::Blocking;
use super::database::Database;
use super::handle::Handle;
use super::handle::enqueue::Enqueued;
use super::transaction::Transaction;

type KeyBytes = SmallVec<[u8; 64]>;

/// A way of calling operations. All have the same methods for strings, return the same handles for
/// collections, and are accepted by the methods of a [`Table`](crate::Table). They differ in what an
/// operation with the result `T` returns:
///
/// | store | runs an operation | returns |
/// |---|---|---|
/// | [`Handle`], [`Database`], [`Transaction`] | when it is awaited | a [future](Reply) of `Result<T, Error>` |
/// | [`Blocking`] | at once, and blocks the thread | `Result<T, Error>` |
/// | [`Shard`] | at once, in a closure on a core | `Result<T, Error>` |
/// | [`Batch`] | with the batch | a [`BatchEntry<T>`](super::batch::BatchEntry) |
/// | [`Enqueued`] | in the background | a future of a [`WriteTicket<T>`](super::handle::enqueue::WriteTicket) |
///
/// The sections on cancel safety describe a `Handle` and a `Database`.
pub trait Store {
    /// What an operation with the result `T` returns.
    type Reply<'a, T>
    where
        Self: 'a;

    /// The result of [`Queue::push`]: the job's [`EntryId`](gridkv_core::commands::embedded::EntryId), or `()`
    /// in a transaction, where the commit assigns it.
    type JobId: FromOutput;

    #[doc(hidden)]
    fn request<T>(&self, request: Request, convert: Convert<T>) -> Self::Reply<'_, T>;

    #[doc(hidden)]
    #[inline(always)]
    fn call<T: FromOutput>(&self, call: Call) -> Self::Reply<'_, T> {
        self.request(Request::Ready(call), T::from_output)
    }
}

/// A [`Store`] whose operations are futures: [`Handle`], [`Database`] or [`Transaction`].
pub trait AsyncStore: Store + Clone + Send + Sync + 'static {
    #[doc(hidden)]
    fn output_of(&self, request: Request) -> Reply<'_, Output>;
}

/// An [`AsyncStore`] whose operations take effect one by one, so that callers can wait for elements and
/// scan keys: [`Handle`] or [`Database`].
pub trait DirectStore: AsyncStore {
    /// Returns the handle, and the prefix of all keys.
    #[doc(hidden)]
    fn scope(&self) -> (&Handle, &'static [u8]);
}

impl<S: Store> Store for &S {
    type Reply<'a, T>
        = S::Reply<'a, T>
    where
        Self: 'a;
    type JobId = S::JobId;

    #[inline]
    fn request<T>(&self, request: Request, convert: Convert<T>) -> Self::Reply<'_, T> {
        S::request(self, request, convert)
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
accessors!(Database, [&self], Self, self.clone());
accessors!(Transaction, [&self], Self, self.clone());
accessors!(Blocking, [&self], Self, self.clone());
accessors!(Enqueued<'_>, [&self], Self, *self);
accessors!(Enqueued<'_, Blocking>, [&self], Self, *self);
accessors!(Batch, [&self], &Self, self);
accessors!(Shard, [&mut self], InShard<'_>, self.as_store());

/// Runs a call that counts elements, and returns true if there are none.
fn is_empty<S: Store>(store: &S, count: Call) -> S::Reply<'_, bool> {
    store.request(Request::Ready(count), |output| Ok(u64::from_output(output)? == 0))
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
