//! The locks that transactions hold on the keys of one core.
//!
//! Work that needs a locked key waits in the key's queue, as it would for the disk. Work that may use any key has no
//! such queue: a flush, and a closure of the service. It waits at the *gate* until no key is locked or waited for,
//! and later transactions wait behind it.
//!
//! Eviction and expiry take no lock: a transaction that has read a record goes on as if the record had gone later.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, VecDeque};

use gridkv_cluster::Token;

use crate::job::{Access, Job};

/// The part of a transaction on one core, by a number that this core gives out.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct BranchId(pub(crate) u64);

/// Work at the gate.
pub(crate) enum Gated {
    /// A transaction on some keys.
    Keys(BranchId),
    /// A transaction on all keys.
    Core(BranchId),
    Job(Box<dyn Job>),
}

#[derive(Debug, PartialEq, Eq)]
enum KeyLock {
    /// With the number of its holders.
    Shared(u32),
    Exclusive,
}

#[derive(Default)]
pub(crate) struct Locks {
    keys: BTreeMap<Token, KeyLock>,
    /// Transactions that have passed the gate: they hold locks, or wait for them.
    entered_count: usize,
    /// Whether the one that has entered uses all keys.
    is_core_locked: bool,
    gate: VecDeque<Gated>,
}

impl Locks {
    /// True when nothing is locked or waits for a lock.
    #[inline]
    pub(crate) fn is_idle(&self) -> bool {
        self.entered_count == 0 && self.gate.is_empty()
    }

    /// True when a new transaction would wait at the gate.
    #[inline]
    pub(crate) fn is_closed(&self) -> bool {
        self.is_core_locked || !self.gate.is_empty()
    }

    /// True when a lock forbids this use of a key.
    #[inline]
    pub(crate) fn forbid(&self, token: Token, access: Access) -> bool {
        let forbids = |lock| access != Access::Read || lock == &KeyLock::Exclusive;
        !self.keys.is_empty() && self.keys.get(&token).is_some_and(forbids)
    }

    pub(crate) fn lock(&mut self, token: Token, access: Access) {
        assert!(self.entered_count > 0, "a transaction passes the gate before it locks");
        let lock = self.keys.entry(token).or_insert(KeyLock::Shared(0));
        *lock = match (&*lock, access) {
            (KeyLock::Shared(count), Access::Read) => KeyLock::Shared(count + 1),
            (KeyLock::Shared(0), _) => KeyLock::Exclusive,
            _ => panic!("a key is locked only when no lock forbids it"),
        };
    }

    pub(crate) fn unlock(&mut self, token: Token) {
        let Entry::Occupied(mut lock) = self.keys.entry(token) else {
            panic!("a key is unlocked once")
        };
        match lock.get_mut() {
            KeyLock::Shared(count @ 2..) => *count -= 1,
            _ => drop(lock.remove()),
        }
    }

    /// Puts work behind all that waits at the gate.
    pub(crate) fn arrive(&mut self, work: Gated) {
        self.gate.push_back(work);
    }

    /// The first work at the gate, if it may pass. A transaction that has passed ends with [`Locks::leave`].
    pub(crate) fn admit(&mut self) -> Option<Gated> {
        let needs_all = !matches!(self.gate.front()?, Gated::Keys(_));
        if self.is_core_locked || (needs_all && self.entered_count > 0) {
            return None;
        }
        let work = self.gate.pop_front()?;
        self.is_core_locked = matches!(work, Gated::Core(_));
        self.entered_count += usize::from(!matches!(work, Gated::Job(_)));
        Some(work)
    }

    /// Called when a transaction has unlocked its keys.
    pub(crate) fn leave(&mut self) {
        self.entered_count -= 1;
        self.is_core_locked = false;
        assert!(self.entered_count > 0 || self.keys.is_empty(), "each lock has a holder");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const KEY: Token = Token(7);

    #[test]
    fn shared_lock_lasts_until_its_last_holder() {
        let mut locks = Locks::default();
        locks.arrive(Gated::Keys(BranchId(1)));
        assert!(locks.admit().is_some());
        let forbidden =
            |locks: &Locks| [Access::Read, Access::Write].map(|it| locks.forbid(KEY, it));
        locks.lock(KEY, Access::Read);
        locks.lock(KEY, Access::Read);
        locks.unlock(KEY);
        assert_eq!(forbidden(&locks), [false, true]);
        locks.unlock(KEY);
        assert_eq!(forbidden(&locks), [false, false]);
        locks.lock(KEY, Access::Write);
        assert_eq!(forbidden(&locks), [true, true]);
    }

    #[test]
    fn flush_passes_the_gate_alone_in_order() {
        let mut locks = Locks::default();
        locks.arrive(Gated::Keys(BranchId(1)));
        locks.arrive(Gated::Core(BranchId(2)));
        locks.arrive(Gated::Keys(BranchId(3)));
        for number in 1..=3 {
            let Some(Gated::Keys(id) | Gated::Core(id)) = locks.admit() else {
                panic!("{number} waits")
            };
            assert_eq!(id, BranchId(number));
            assert!(locks.admit().is_none());
            locks.leave();
        }
        assert!(locks.is_idle());
    }
}
