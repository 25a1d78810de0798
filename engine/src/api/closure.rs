//! Runs application closures on a core, guarding against panics and against blocking calls that
//! would deadlock the core.

use std::any::Any;
use std::cell::Cell;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;

use gridkv_core::error::{Error, Outcome};
use gridkv_core::shard::{Current, Shard, Update};
use gridkv_storage::RemovalCause;

/// The application's listener for expired and evicted keys.
pub(crate) type OnRemoval = Arc<dyn Fn(&[u8], RemovalCause) + Send + Sync>;

thread_local! {
    static IS_RUNNING: Cell<bool> = const { Cell::new(false) };
}

/// Returns true if this thread is inside an application closure.
#[inline]
pub(crate) fn is_running() -> bool {
    IS_RUNNING.get()
}

/// Runs a closure and converts a panic into an error with the given outcome.
pub(crate) fn catch_panic<T>(outcome: Outcome, work: impl FnOnce() -> T) -> Result<T, Error> {
    let was_running = IS_RUNNING.replace(true);
    let result = catch_unwind(AssertUnwindSafe(work));
    IS_RUNNING.set(was_running);
    result.map_err(|panic| panic_error(&*panic, outcome))
}

/// Converts a panic payload into an error that carries its message.
pub(crate) fn panic_error(panic: &dyn Any, outcome: Outcome) -> Error {
    let text = panic.downcast_ref::<String>().map(String::as_str);
    let message = text.or_else(|| panic.downcast_ref::<&str>().copied()).unwrap_or("no message");
    Error::Panicked { message: message.into(), outcome }
}

/// Runs a closure whose writes take effect individually, not atomically.
pub(crate) fn run<T>(shard: &mut Shard, work: impl FnOnce(&mut Shard) -> T) -> Result<T, Error> {
    catch_panic(Outcome::Unknown, || work(shard)).inspect_err(|_| shard.reset_after_panic())
}

/// Updates a key with an application closure. If the closure panics, the key is unchanged.
pub(crate) fn update<T>(
    shard: &mut Shard,
    key: &[u8],
    change: impl FnOnce(Current<'_>) -> (Update, T),
) -> Result<T, Error> {
    shard.update_with(key, |current| {
        match catch_panic(Outcome::NotApplied, || change(current)) {
            Ok((update, result)) => (update, Ok(result)),
            Err(error) => (Update::Keep, Err(error)),
        }
    })?
}

/// Adapts a closure for `update` to `update_with`.
pub(crate) fn keep_expiry<T>(
    mut change: impl FnMut(Option<&[u8]>) -> (Option<Vec<u8>>, T),
) -> impl FnMut(Current<'_>) -> (Update, T) {
    move |current| {
        let (value, result) = change(current.value);
        (value.into(), result)
    }
}

/// Runs a transaction on the keys that share the hash tag of `key`.
pub(crate) fn transaction<T, E: From<Error>>(
    shard: &mut Shard,
    key: &[u8],
    work: impl FnOnce(&mut Shard) -> Result<T, E>,
) -> Result<T, E> {
    shard.with_hash_tag(key, |shard| {
        shard.transaction(|shard| catch_panic(Outcome::NotApplied, || work(shard))?)
    })
}
