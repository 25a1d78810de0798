//! The key locks that transactions hold on one core.
//!
//! Work that needs a locked key waits in that key's queue, as it would for the disk. Work that may
//! access any key (an exclusive transaction, or an application closure) has no such queue. It waits in
//! the *admission queue* until no key is locked or waited for, and later transactions queue behind it.
//! A transaction that lists keys also *freezes* their range, which locks it against all writes. A flush
//! freezes all keys, against reads too.
//!
//! Eviction and expiry take no locks. A transaction that has read a record proceeds as if the
//! record had been removed afterwards, or starts over if it must read the value again.

use std::collections::VecDeque;
use std::collections::hash_map::Entry;
use std::ops::RangeInclusive;

use gridkv_cluster::Token;
use rustc_hash::FxHashMap;

use crate::exec::job::{Access, Job};

/// Identifies a branch, which is the part of a transaction on one core. Assigned by that core.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct BranchId(pub(crate) u64);

/// Work that waits in the admission queue.
pub(crate) enum Waiter {
    /// A transaction on specific keys.
    Keys(BranchId),
    /// A transaction on all keys.
    AllKeys(BranchId),
    Job(Box<dyn Job>),
}

#[derive(Debug, PartialEq, Eq)]
enum KeyLock {
    /// A shared lock, with the number of holders.
    Shared(u32),
    Exclusive,
}

#[derive(Default)]
pub(crate) struct Locks {
    keys: FxHashMap<Token, KeyLock>,
    /// The number of transactions that have been admitted and hold or wait for locks.
    admitted_count: usize,
    /// True if the transaction that has been admitted uses all keys.
    is_core_locked: bool,
    frozen: Option<RangeInclusive<Token>>,
    are_reads_frozen: bool,
    admission_queue: VecDeque<Waiter>,
}

impl Locks {
    /// Returns true if no lock is held or waited for.
    #[inline]
    pub(crate) fn is_idle(&self) -> bool {
        self.admitted_count == 0 && self.admission_queue.is_empty()
    }

    /// Returns true if a new transaction would wait in the admission queue.
    #[inline]
    pub(crate) fn is_admission_closed(&self) -> bool {
        self.is_core_locked || !self.admission_queue.is_empty()
    }

    /// Returns true if a lock conflicts with this access to the key.
    #[inline]
    pub(crate) fn conflicts(&self, token: Token, access: Access) -> bool {
        let conflicts = |lock| access != Access::Read || lock == &KeyLock::Exclusive;
        let is_frozen = || self.frozen.as_ref().is_some_and(|it| it.contains(&token));
        self.admitted_count > 0
            && (self.keys.get(&token).is_some_and(conflicts)
                || ((access != Access::Read || self.are_reads_frozen) && is_frozen()))
    }

    /// Returns true if only one transaction has been admitted.
    pub(crate) const fn has_one_holder(&self) -> bool {
        self.admitted_count == 1
    }

    /// Locks the tokens from `first` to `last` against writes, until the exclusive transaction leaves.
    pub(crate) fn freeze(&mut self, first: Token, last: Token) {
        let old = self.frozen.take().unwrap_or(first..=last);
        self.frozen = Some(first.min(*old.start())..=last.max(*old.end()));
    }

    /// Locks all tokens against reads and writes, until the exclusive transaction leaves.
    pub(crate) fn freeze_all(&mut self) {
        self.freeze(Token::MIN, Token::MAX);
        self.are_reads_frozen = true;
    }

    /// Admits a transaction that is running elsewhere, ahead of the queue. It waits for no lock, and
    /// an exclusive transaction cannot start before it has ended.
    pub(crate) const fn admit_running(&mut self) {
        self.admitted_count += 1;
    }

    /// Ends the exclusive transaction. Returns true if it has frozen any keys.
    pub(crate) fn unlock_core(&mut self) -> bool {
        self.is_core_locked = false;
        self.are_reads_frozen = false;
        self.frozen.take().is_some()
    }

    pub(crate) fn lock(&mut self, token: Token, access: Access) {
        assert!(self.admitted_count > 0, "a transaction is admitted before it locks");
        let lock = self.keys.entry(token).or_insert(KeyLock::Shared(0));
        *lock = match (&*lock, access) {
            (KeyLock::Shared(count), Access::Read) => KeyLock::Shared(count + 1),
            (KeyLock::Shared(0), _) => KeyLock::Exclusive,
            _ => panic!("a key must not be locked while a conflicting lock is held"),
        };
    }

    pub(crate) fn unlock(&mut self, token: Token) {
        let Entry::Occupied(mut lock) = self.keys.entry(token) else {
            panic!("only a locked key can be unlocked")
        };
        match lock.get_mut() {
            KeyLock::Shared(count @ 2..) => *count -= 1,
            _ => drop(lock.remove()),
        }
    }

    pub(crate) fn enqueue(&mut self, waiter: Waiter) {
        self.admission_queue.push_back(waiter);
    }

    /// Returns the first work in the admission queue if it may pass. An admitted transaction must later call
    /// [`Locks::leave`].
    pub(crate) fn admit(&mut self) -> Option<Waiter> {
        let needs_all = !matches!(self.admission_queue.front()?, Waiter::Keys(_));
        if self.is_core_locked || (needs_all && self.admitted_count > 0) {
            return None;
        }
        let waiter = self.admission_queue.pop_front()?;
        self.is_core_locked = matches!(waiter, Waiter::AllKeys(_));
        // A job takes no locks and never calls `leave`.
        if !matches!(waiter, Waiter::Job(_)) {
            self.admitted_count += 1;
        }
        Some(waiter)
    }

    /// Records that a transaction has unlocked its keys.
    pub(crate) fn leave(&mut self) {
        self.admitted_count -= 1;
        assert!(self.admitted_count > 0 || self.keys.is_empty(), "each lock has a holder");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const KEY: Token = Token(7);

    #[test]
    fn shared_lock_lasts_until_its_last_holder() {
        let mut locks = Locks::default();
        locks.enqueue(Waiter::Keys(BranchId(1)));
        assert!(locks.admit().is_some());
        let conflicts =
            |locks: &Locks| [Access::Read, Access::Write].map(|it| locks.conflicts(KEY, it));
        locks.lock(KEY, Access::Read);
        locks.lock(KEY, Access::Read);
        locks.unlock(KEY);
        assert_eq!(conflicts(&locks), [false, true]);
        locks.unlock(KEY);
        assert_eq!(conflicts(&locks), [false, false]);
        locks.lock(KEY, Access::Write);
        assert_eq!(conflicts(&locks), [true, true]);
    }

    #[test]
    fn flush_is_admitted_alone_in_order() {
        let mut locks = Locks::default();
        locks.enqueue(Waiter::Keys(BranchId(1)));
        locks.enqueue(Waiter::AllKeys(BranchId(2)));
        locks.enqueue(Waiter::Keys(BranchId(3)));
        for number in 1..=3 {
            let Some(Waiter::Keys(id) | Waiter::AllKeys(id)) = locks.admit() else {
                panic!("{number} waits")
            };
            assert_eq!(id, BranchId(number));
            assert!(locks.admit().is_none());
            locks.unlock_core();
            locks.leave();
        }
        assert!(locks.is_idle());
    }
}
