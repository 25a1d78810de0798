//! The absent keys that clients of a standalone node watch.
//!
//! Such a node keeps no tombstones, so a key that was created and deleted again leaves no version that a
//! watch could compare. The write therefore has to notify the watch.

use std::cell::{Cell, RefCell};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};

use gridkv_cluster::Token;
use gridkv_storage::StoreEvent;
use rustc_hash::FxHashMap;

/// A table up to this size is cleaned on every tick, so that writes soon need no lookup again.
const SMALL_LEN: usize = 64;

/// Reports that a watch is broken. Whoever sets it keeps only a weak reference.
#[derive(Clone, Debug, Default)]
pub struct Alarm(Arc<AtomicBool>);

impl Alarm {
    /// Returns true once the watch is broken. The lock of its key orders this after an earlier write.
    pub(crate) fn is_set(&self) -> bool {
        self.0.load(Ordering::Relaxed)
    }

    pub(crate) fn trigger(&self) -> Trigger {
        Trigger(Arc::downgrade(&self.0))
    }
}

/// Sets an [`Alarm`].
#[derive(Debug, Default)]
pub(crate) struct Trigger(Weak<AtomicBool>);

impl Trigger {
    /// Returns the alarm, unless all its watches have ended.
    pub(crate) fn alarm(&self) -> Option<Alarm> {
        self.0.upgrade().map(Alarm)
    }

    /// Like [`Trigger::alarm`], but creates a new alarm if there is none.
    pub(crate) fn arm(&mut self) -> Alarm {
        let alarm = self.alarm().unwrap_or_default();
        *self = alarm.trigger();
        alarm
    }

    pub(crate) fn pull(self) {
        if let Some(alarm) = self.alarm() {
            alarm.0.store(true, Ordering::Relaxed);
        }
    }
}

/// The watched absent keys of one shard.
#[derive(Debug, Default)]
pub(crate) struct Absences {
    triggers: RefCell<FxHashMap<Token, Trigger>>,
    /// The number of entries after the last cleaning.
    cleaned_len: Cell<usize>,
}

impl Absences {
    /// Returns an alarm that the next write of the key sets. Takes amortized constant time.
    pub(crate) fn watch(&self, token: Token) -> Alarm {
        if self.triggers.borrow().len() > 2 * self.cleaned_len.get() + SMALL_LEN {
            self.clean();
        }
        self.triggers.borrow_mut().entry(token).or_default().arm()
    }

    #[inline]
    pub(crate) fn on_event(&self, event: &StoreEvent<'_>) {
        if !self.triggers.borrow().is_empty() {
            self.notify(event);
        }
    }

    #[cold]
    fn notify(&self, event: &StoreEvent<'_>) {
        if let StoreEvent::Applied(token, _) = event
            && let Some(trigger) = self.triggers.borrow_mut().remove(token)
        {
            trigger.pull();
        }
    }

    #[inline]
    pub(crate) fn on_tick(&self) {
        if (1..=SMALL_LEN).contains(&self.triggers.borrow().len()) {
            self.clean();
        }
    }

    /// Removes the keys whose watches have ended.
    fn clean(&self) {
        let mut triggers = self.triggers.borrow_mut();
        triggers.retain(|_, it| it.alarm().is_some());
        triggers.shrink_to(SMALL_LEN);
        self.cleaned_len.set(triggers.len());
    }
}

#[cfg(test)]
mod tests {
    use gridkv_cluster::{Mutation, Version};

    use super::*;

    #[test]
    fn write_sets_earlier_alarms_of_its_key() {
        let absences = Absences::default();
        let earlier = [1, 1, 2].map(|it| absences.watch(Token(it)));
        absences.on_event(&StoreEvent::Applied(Token(1), &Mutation::new(b"", None, Version::ZERO)));
        assert_eq!(earlier.each_ref().map(Alarm::is_set), [true, true, false]);
        assert!(!absences.watch(Token(1)).is_set());
    }

    #[test]
    fn ended_watches_are_forgotten() {
        let absences = Absences::default();
        let open = absences.watch(Token(0));
        (1..10_000).for_each(|it| drop(absences.watch(Token(it))));
        assert!(absences.triggers.borrow().len() < 2 * SMALL_LEN);
        absences.on_event(&StoreEvent::Applied(Token(0), &Mutation::new(b"", None, Version::ZERO)));
        assert!(open.is_set());
    }
}
