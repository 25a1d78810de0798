//! Stackful coroutines, so that ordinary code can pause at any call depth.
//!
//! A coroutine runs on its caller's thread, and only while it is resumed. Outside a coroutine the
//! functions that pause do nothing, so a command needs only one implementation.

use std::cell::{Cell, RefCell};
use std::cmp::Ordering;
use std::ptr::NonNull;

use corosensei::Yielder;
use corosensei::stack::DefaultStack;

/// Only the pages that are used become resident.
const STACK_BYTES: usize = 8 << 20;
/// The number of stacks that a thread keeps for reuse.
const SPARE_COUNT_MAX: usize = 32;
/// [`checkpoint`] pauses once in this many calls.
const CHECKPOINT_INTERVAL: u32 = 256;
const LONG_VALUE_BYTES: usize = 8 << 10;
const COPY_STEP_BYTES: usize = 1 << 20;
/// An upper bound on what a reply adds to an element.
const FRAMING_BYTES: usize = 64;

thread_local! {
    /// Set only while this thread runs on the stack of the coroutine that owns the yielder.
    static CURRENT: Cell<Option<NonNull<Yielder<(), ()>>>> = const { Cell::new(None) };
    static CHECKPOINT_COUNT: Cell<u32> = const { Cell::new(0) };
    static SPARE_STACKS: RefCell<Vec<DefaultStack>> = const { RefCell::new(Vec::new()) };
    /// True while the running code is within a closure of the application, which is never paused.
    pub static IS_IN_CLOSURE: Cell<bool> = const { Cell::new(false) };
}

/// A function that runs in steps. Dropping it runs the function to its end, because unwinding
/// through an interpreter could be caught.
pub(crate) struct Coroutine<T>(Option<corosensei::Coroutine<(), (), T>>);

impl<T: 'static> Coroutine<T> {
    /// Returns `None` if no stack can be allocated.
    pub(crate) fn new(body: impl FnOnce() -> T + 'static) -> Option<Self> {
        struct ClearOnExit;
        impl Drop for ClearOnExit {
            fn drop(&mut self) {
                CURRENT.set(None);
            }
        }
        // The library accepts only small closures.
        let body = Box::new(body);
        let spare = SPARE_STACKS.with_borrow_mut(Vec::pop);
        let stack = spare.or_else(|| DefaultStack::new(STACK_BYTES).ok())?;
        let run = |yielder: &Yielder<(), ()>, ()| {
            let _guard = ClearOnExit;
            CURRENT.set(Some(yielder.into()));
            body()
        };
        Some(Self(Some(corosensei::Coroutine::with_stack(stack, run))))
    }
}

impl<T> Coroutine<T> {
    /// Runs until the next pause, or returns the result. Panics if it has already returned.
    pub(crate) fn resume(&mut self) -> Option<T> {
        assert!(CURRENT.get().is_none(), "coroutines are not nested");
        CHECKPOINT_COUNT.set(0);
        self.0.as_mut().expect("the coroutine has not been dropped").resume(()).as_return()
    }
}

impl<T> Drop for Coroutine<T> {
    fn drop(&mut self) {
        while self.0.as_ref().is_some_and(|it| !it.done()) {
            self.resume();
        }
        let stack = self.0.take().map(corosensei::Coroutine::into_stack);
        // The thread may be exiting.
        let _ = SPARE_STACKS.try_with(|spare| {
            let mut spare = spare.borrow_mut();
            spare.truncate(SPARE_COUNT_MAX - 1);
            spare.extend(stack);
        });
    }
}

/// Pauses the running coroutine, if any.
pub(crate) fn pause() {
    if let Some(yielder) = CURRENT.take() {
        assert!(!IS_IN_CLOSURE.get(), "the stack of the application is never suspended");
        // SAFETY: the yielder outlives the body of its coroutine. `CURRENT` is cleared whenever that
        // body pauses, returns or unwinds, so the body is among the callers of this function.
        unsafe { yielder.as_ref() }.suspend(());
        CURRENT.set(Some(yielder));
    }
}

/// Marks up to a few microseconds of work, and occasionally pauses.
#[inline]
pub(crate) fn checkpoint() {
    let count = CHECKPOINT_COUNT.get().wrapping_add(1);
    CHECKPOINT_COUNT.set(count);
    if count.is_multiple_of(CHECKPOINT_INTERVAL) {
        pause();
    }
}

/// Like [`checkpoint`], before copying a value that may be long.
#[inline]
pub(crate) fn checkpoint_for(value: &[u8]) {
    if value.len() >= LONG_VALUE_BYTES { pause() } else { checkpoint() }
}

/// Adds a [`checkpoint`] to each item. Consuming a vector in this way also frees it in steps.
pub(crate) fn paced<I: IntoIterator>(items: I) -> impl Iterator<Item = I::Item> {
    items.into_iter().inspect(|_| checkpoint())
}

/// Makes room for about `len` more bytes. A large buffer is copied to its new memory in steps.
#[inline]
pub(crate) fn reserve(buffer: &mut Vec<u8>, len: usize) {
    #[cold]
    fn grow(buffer: &mut Vec<u8>, len: usize) {
        let old = std::mem::replace(buffer, Vec::with_capacity(2 * (buffer.len() + len)));
        for chunk in old.chunks(COPY_STEP_BYTES) {
            buffer.extend_from_slice(chunk);
            pause();
        }
    }
    if buffer.len() > COPY_STEP_BYTES && buffer.capacity() - buffer.len() < len + FRAMING_BYTES {
        grow(buffer, len);
    }
}

/// A stable sort with a [`checkpoint`] in each comparison.
pub(crate) fn sort_by<T>(items: &mut [T], compare: impl Fn(&T, &T) -> Ordering) {
    items.sort_by(|a, b| {
        checkpoint();
        compare(a, b)
    });
}

#[cfg(test)]
mod tests {
    use std::rc::Rc;

    use super::*;

    #[test]
    fn large_buffer_grows_in_steps() {
        let mut growth = Coroutine::new(|| {
            let mut buffer = vec![7; 3 * COPY_STEP_BYTES];
            reserve(&mut buffer, 1);
            buffer
        })
        .unwrap();
        assert!((0..3).all(|_| growth.resume().is_none()));
        let buffer = growth.resume().unwrap();
        assert!(buffer == vec![7; 3 * COPY_STEP_BYTES] && buffer.capacity() > buffer.len());
    }

    #[test]
    fn coroutines_interleave_and_free_their_variables() {
        let count = Rc::new(Cell::new(0));
        let [mut first, mut second] = [Rc::clone(&count), Rc::clone(&count)].map(|count| {
            Coroutine::new(move || paced(0..300).for_each(|_| count.set(count.get() + 1))).unwrap()
        });
        assert_eq!((first.resume(), second.resume(), count.get()), (None, None, 2 * 255));
        pause();
        drop(second);
        assert_eq!((first.resume(), count.get(), Rc::strong_count(&count)), (Some(()), 600, 1));
        pause();
    }
}
