//! The state through which a core tells other threads what they may read.

use std::array::from_fn;
use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::{Acquire, Relaxed, Release};
use std::sync::{Arc, OnceLock};

use gridkv_cluster::leader::Lease;
use gridkv_cluster::{Slot, Token, WallTime};

use super::reads::ReadBuffer;
use super::stripe::{ALL_KEYS, Stripe};
use crate::backend::{Durability, LogPosition};

const STRIPE_COUNT: usize = 1_024;
/// The index of the additional stripe that covers the whole shard.
const SHARD_STRIPE: usize = STRIPE_COUNT;
const SLOT_COUNT: usize = gridkv_cluster::model::token::SLOT_COUNT as usize;
/// Capacity of the ring of samples.
pub(super) const SAMPLE_COUNT: usize = 256;

/// Returns the stripe of a token and its filter bits, from the part of the token that is a hash.
#[inline]
const fn locate(Token(token): Token) -> (usize, u64) {
    let bits = 1 << (token & 7)
        | 0x100 << (token >> 3 & 7)
        | 0x1_0000 << (token >> 6 & 7)
        | 0x100_0000 << (token >> 9 & 7);
    ((token >> 12) as usize % STRIPE_COUNT, bits)
}

/// Words that readers write, aligned to avoid false sharing.
#[repr(align(128))]
pub(super) struct Samples {
    pub(super) count: AtomicU64,
    pub(super) tokens: [AtomicU64; SAMPLE_COUNT],
    /// One bit for each slot whose lease has been used.
    leased_slots: [AtomicU64; SLOT_COUNT / 64],
}

pub(crate) struct State {
    stripes: [Stripe; STRIPE_COUNT + 1],
    /// One bit for each slot that is served.
    slots: [AtomicU64; SLOT_COUNT / 64],
    /// The lease of each slot, once there has been any. The first word is 0 if there is none.
    leases: OnceLock<Box<[[AtomicU64; 2]]>>,
    pub(super) now_millis: AtomicU64,
    pub(super) samples: Samples,
    /// Created when the store approaches its memory limit.
    pub(crate) reads: OnceLock<ReadBuffer>,
}

impl State {
    /// Returns the core's time.
    #[inline]
    pub(crate) fn now(&self) -> WallTime {
        WallTime::from_millis(self.now_millis.load(Relaxed))
    }

    /// See [`Stripe::check`].
    #[inline]
    pub(super) fn check(&self, token: Token) -> Option<[u32; 2]> {
        let (index, bits) = locate(token);
        Some([self.stripes[SHARD_STRIPE].check(ALL_KEYS)?, self.stripes[index].check(bits)?])
    }

    #[inline]
    pub(super) fn serves(&self, slot: Slot) -> bool {
        self.slots[usize::from(slot.number()) / 64].load(Acquire)
            >> (usize::from(slot.number()) % 64)
            & 1
            != 0
    }

    /// Records whether the lease of a slot has been used, and returns the previous state.
    #[inline]
    pub(super) fn swap_lease_use(&self, slot: Slot, is_used: bool) -> bool {
        let (word, bit) = (
            &self.samples.leased_slots[usize::from(slot.number()) / 64],
            1 << (slot.number() % 64),
        );
        let change = |old: u64| ((old & bit != 0) != is_used).then_some(old ^ bit);
        word.fetch_update(Relaxed, Relaxed, change).is_ok() != is_used
    }

    #[inline]
    pub(super) fn lease(&self, slot: Slot) -> Option<Lease> {
        let words = self.leases.get()?[usize::from(slot.number())]
            .each_ref()
            .map(|word| word.load(Acquire));
        (words[0] != 0).then(|| Lease::from_words(words))
    }
}

/// The reasons why the keys of a stripe are hidden.
#[derive(Default)]
struct Holds {
    lock_count: u32,
    /// The bits of the keys that were locked since the count was last 0.
    lock_bits: u64,
    /// For each of its entries in the queue, the position and the bits of the written keys.
    writes: VecDeque<(LogPosition, u64)>,
}

/// The writing end of a shard's gate, used by the shard and its store. It takes about 130 KiB, and
/// another 256 KiB with leases.
pub struct ReadGate {
    pub(crate) state: Arc<State>,
    holds: Box<[RefCell<Holds>]>,
    /// The stripes that have been written, each with the position that must be durable.
    queue: RefCell<VecDeque<(LogPosition, usize)>>,
    waits_for_log: Cell<bool>,
    is_single_write: Cell<bool>,
}

impl ReadGate {
    /// Creates a gate that serves all slots.
    #[must_use]
    pub fn new(durability: Durability) -> Self {
        let state = State {
            stripes: from_fn(|_| Stripe::default()),
            slots: from_fn(|_| AtomicU64::new(u64::MAX)),
            leases: OnceLock::new(),
            reads: OnceLock::new(),
            now_millis: AtomicU64::new(0),
            samples: Samples {
                count: AtomicU64::new(0),
                tokens: from_fn(|_| AtomicU64::new(0)),
                leased_slots: from_fn(|_| AtomicU64::new(0)),
            },
        };
        Self {
            holds: state.stripes.iter().map(|_| RefCell::default()).collect(),
            state: Arc::new(state),
            queue: RefCell::default(),
            waits_for_log: Cell::new(durability == Durability::Commit),
            is_single_write: Cell::new(false),
        }
    }

    /// Hides a key that is about to be written, until [`ReadGate::reveal`] has reached `position`. A
    /// store without a write-ahead log passes the default position.
    pub fn hide(&self, token: Token, position: LogPosition) {
        self.enqueue(locate(token), position);
    }

    /// Like [`ReadGate::hide`], for all keys.
    pub fn hide_all(&self, position: LogPosition) {
        self.enqueue((SHARD_STRIPE, ALL_KEYS), position);
    }

    fn enqueue(&self, (index, bits): (usize, u64), position: LogPosition) {
        let position = if self.waits_for_log.get() { position } else { LogPosition::default() };
        if self.is_single_write.get() && position == LogPosition::default() {
            return;
        }
        self.state.stripes[index].hide(bits);
        let writes = &mut self.holds[index].borrow_mut().writes;
        if let Some((_, written)) = writes.back_mut().filter(|(last, _)| *last == position) {
            *written |= bits;
        } else {
            writes.push_back((position, bits));
            self.queue.borrow_mut().push_back((position, index));
        }
    }

    /// Shows the writes up to `durable`. No command may be in progress.
    pub fn reveal(&self, durable: LogPosition) {
        let mut queue = self.queue.borrow_mut();
        while let Some(&(position, index)) = queue.front()
            && position <= durable
        {
            queue.pop_front();
            self.release(index, |holds| _ = holds.writes.pop_front());
        }
    }

    /// Hides a key until [`ReadGate::unlock`].
    pub fn lock(&self, token: Token) {
        let (index, bits) = locate(token);
        let mut holds = self.holds[index].borrow_mut();
        holds.lock_count += 1;
        holds.lock_bits |= bits;
        self.state.stripes[index].hide(bits);
    }

    /// Undoes one [`ReadGate::lock`].
    pub fn unlock(&self, token: Token) {
        self.release(locate(token).0, |holds| {
            holds.lock_count = holds.lock_count.checked_sub(1).expect("the key is locked");
            if holds.lock_count == 0 {
                holds.lock_bits = 0;
            }
        });
    }

    /// Removes a hold, and rebuilds the filter so that it does not fill up under steady writes.
    fn release(&self, index: usize, remove: impl FnOnce(&mut Holds)) {
        let mut holds = self.holds[index].borrow_mut();
        remove(&mut holds);
        self.state.stripes[index]
            .reset(holds.writes.iter().fold(holds.lock_bits, |all, (_, bits)| all | bits));
    }

    /// Declares whether the current command writes at most one string, once. Such a write is
    /// atomic, so it is hidden only if it has to become durable.
    #[inline]
    pub fn set_single_write(&self, is_single_write: bool) {
        self.is_single_write.set(is_single_write);
    }

    /// Changes the durability that writes need to be shown, including those up to `appended`.
    pub fn set_durability(&self, durability: Durability, appended: LogPosition) {
        self.waits_for_log.set(durability == Durability::Commit);
        self.hide_all(appended);
    }

    /// Sets the time at which the following commands run.
    #[inline]
    pub fn set_now(&self, now: WallTime) {
        if self.state.now_millis.load(Relaxed) != now.as_millis() {
            self.state.now_millis.store(now.as_millis(), Release);
        }
    }

    /// Stops serving all slots, revokes their leases, and invalidates the lookups in progress.
    pub fn close_slots(&self) {
        self.hide_all(LogPosition::default());
        let leases = self.state.leases.get().into_iter().flatten().map(|words| &words[0]);
        self.state.slots.iter().chain(leases).for_each(|word| word.store(0, Release));
    }

    /// Starts serving `count` slots.
    pub fn open_slots(&self, first: Slot, count: u16) {
        let (start, end) =
            (usize::from(first.number()), usize::from(first.number()) + usize::from(count));
        for index in start / 64..end.div_ceil(64) {
            let from = |slot: usize| u64::MAX.unbounded_shl(slot.saturating_sub(index * 64) as u32);
            self.state.slots[index].fetch_or(from(start) & !from(end), Release);
        }
    }

    /// Returns true if a thread has read under the lease of a slot since the last call.
    pub fn take_lease_use(&self, slot: Slot) -> bool {
        self.state.swap_lease_use(slot, false)
    }

    /// Grants or revokes linearizable reads of a slot, whose committed records the store must have.
    pub fn set_lease(&self, slot: Slot, lease: Option<Lease>) {
        if self.state.lease(slot) != lease {
            let leases = self
                .state
                .leases
                .get_or_init(|| (0..SLOT_COUNT).map(|_| Default::default()).collect());
            let words = leases[usize::from(slot.number())]
                .iter()
                .zip(lease.map_or([0; 2], Lease::to_words));
            words.rev().for_each(|(word, value)| word.store(value, Release));
        }
    }
}
