//! Runs application closures on a core, guarding against panics and against blocking calls that
//! would deadlock the core.

use gridkv_core::shard::View;
use std::any::Any;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;

use gridkv_core::IS_IN_CLOSURE;
use gridkv_core::commands::embedded::{Current, Update};
use gridkv_core::error::{Error, Halt, Outcome};
use gridkv_storage::RemovalCause;

/// The application's listener for expired and evicted keys.
pub(crate) type OnRemoval = Arc<dyn Fn(&[u8], RemovalCause) + Send + Sync>;

/// Returns true if this thread is inside an application closure.
#[inline]
pub(crate) fn is_running() -> bool {
    IS_IN_CLOSURE.get()
}

/// Runs a closure and converts a panic into an error with the given outcome.
pub(crate) fn catch_panic<T>(outcome: Outcome, work: impl FnOnce() -> T) -> Result<T, Error> {
    let was_running = IS_IN_CLOSURE.replace(true);
    let result = catch_unwind(AssertUnwindSafe(work));
    IS_IN_CLOSURE.set(was_running);
    result.map_err(|panic| {
        let error = panic_error(&*panic, outcome);
        // The payload is the application's too, and so would be that of a second panic.
        catch_unwind(AssertUnwindSafe(|| drop(panic))).unwrap_or_else(std::mem::forget);
        error
    })
}

/// An application's closure or result, which a core may have to drop. Its destructor then runs
/// under the same protection as a closure.
#[derive(Clone)]
pub(crate) struct Guarded<T>(Option<T>);

impl<T> Guarded<T> {
    pub(crate) const fn new(value: T) -> Self {
        Self(Some(value))
    }

    pub(crate) const fn get(&self) -> &T {
        self.0.as_ref().expect("the value lives until drop")
    }

    pub(crate) const fn get_mut(&mut self) -> &mut T {
        self.0.as_mut().expect("the value lives until drop")
    }

    pub(crate) fn into_inner(mut self) -> T {
        self.0.take().expect("the value lives until drop")
    }
}

impl<T> Drop for Guarded<T> {
    fn drop(&mut self) {
        if let Some(value) = self.0.take()
            && let Err(error) = catch_panic(Outcome::NotApplied, || drop(value))
        {
            tracing::error!(%error, "a destructor of the application panicked");
        }
    }
}

/// Converts a panic payload into an error that carries its message.
pub(crate) fn panic_error(panic: &dyn Any, outcome: Outcome) -> Error {
    let text = panic.downcast_ref::<String>().map(String::as_str);
    let message = text.or_else(|| panic.downcast_ref::<&str>().copied()).unwrap_or("no message");
    Error::Panicked { message: message.into(), outcome }
}

/// Runs a closure whose writes take effect individually, not atomically.
pub(crate) fn run<T>(
    shard: &mut View,
    work: impl FnOnce(&mut View) -> T,
) -> Result<Guarded<T>, Error> {
    catch_panic(Outcome::Unknown, || Guarded::new(work(shard)))
        .inspect_err(|_| shard.reset_after_panic())
}

/// Returns the work that updates a key with an application closure. If the closure panics, the key
/// is unchanged.
pub(crate) fn update<T>(
    change: impl Fn(Current<'_>) -> (Update, T),
) -> impl FnMut(&mut View, &[u8]) -> Result<Guarded<T>, Halt> {
    let mut change = Guarded::new(change);
    move |shard, key| {
        shard.update_with(key, |current| {
            match catch_panic(Outcome::NotApplied, || change.get_mut()(current)) {
                Ok((update, result)) => (update, Ok(Guarded::new(result))),
                Err(error) => (Update::Keep, Err(error.into())),
            }
        })?
    }
}

/// Adapts a closure for `update` to `update_with`.
pub(crate) fn keep_expiry<T>(
    change: impl Fn(Option<&[u8]>) -> (Option<Vec<u8>>, T),
) -> impl Fn(Current<'_>) -> (Update, T) {
    move |current| {
        let (value, result) = change(current.value);
        (value.into(), result)
    }
}
