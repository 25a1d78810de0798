//! The keys that change on one core while any client has a near cache, and those whose cached values expire.
//!
//! A store finds expired values when it gets round to them, and knows nothing of fields. So a read of a value that
//! expires sets a timer on the node that runs it.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Arc;

use gridkv_cluster::hash::Fields;
use gridkv_cluster::wire::pubsub::Entry;
use gridkv_cluster::{ValueType, WallTime};
use gridkv_storage::{RemovalCause, StoreEvent};

use super::directory::Directory;

/// Memory for timers on one core. Beyond it the next ones to expire are invalidated early.
const TIMER_BYTES_MAX: usize = 32 << 20;
/// Memory of a timer besides its key, roughly.
const TIMER_BYTES: usize = 112;
/// Timers that expire in one turn.
const EXPIRED_COUNT_TURN: usize = 1_024;

#[derive(Debug, Default)]
struct Timers {
    by_key: BTreeMap<Rc<[u8]>, WallTime>,
    by_time: BTreeSet<(WallTime, Rc<[u8]>)>,
    bytes: usize,
}

impl Timers {
    fn remove(&mut self, key: &[u8]) {
        if let Some((key, at)) = self.by_key.remove_entry(key) {
            self.bytes -= key.len() + TIMER_BYTES;
            self.by_time.remove(&(at, key));
        }
    }

    fn is_due(&self, now: WallTime) -> bool {
        self.by_time.first().is_some_and(|(at, _)| *at <= now)
    }

    fn end_first(&mut self, entries: &mut Vec<u8>) {
        let Some((_, key)) = self.by_time.first().cloned() else { return };
        Entry::Changed { key: &key, writer: 0 }.push(entries);
        self.remove(&key);
    }
}

/// Shared by the shards of a core and its router.
#[derive(Debug, Default)]
pub struct ChangedKeys {
    directory: Arc<Directory>,
    writer: Cell<u64>,
    /// Entries for the changes of the stores, and for timers that have ended.
    written: RefCell<Vec<u8>>,
    timers: RefCell<Timers>,
}

impl ChangedKeys {
    /// It notes nothing unless the directory has near caches.
    #[must_use]
    pub fn new(directory: Arc<Directory>) -> Self {
        Self { directory, ..Self::default() }
    }

    /// The directory of the node.
    #[inline]
    pub const fn directory(&self) -> &Arc<Directory> {
        &self.directory
    }

    /// Names the client that makes the next changes and does not want to hear of them; 0 for none.
    #[inline]
    pub fn set_writer(&self, client: u64) {
        self.writer.set(client);
    }

    #[inline]
    pub(crate) fn on_event(&self, event: &StoreEvent<'_>) {
        if self.directory.is_tracked() {
            self.note(event);
        }
    }

    #[cold]
    fn note(&self, event: &StoreEvent<'_>) {
        let (key, writer) = match *event {
            StoreEvent::Applied(_, mutation) => (mutation.key, self.writer.get()),
            // A timer speaks for one that has expired, if it was read.
            StoreEvent::Removed { key: None, .. }
            | StoreEvent::Removed { cause: RemovalCause::Expired, .. } => return,
            StoreEvent::Removed { key: Some(key), .. } => (key, 0),
            StoreEvent::Cleared => return Entry::Flushed.push(&mut self.written.borrow_mut()),
        };
        self.timers.borrow_mut().remove(key);
        Entry::Changed { key, writer }.push(&mut self.written.borrow_mut());
        // This client may keep what it has written, without a read.
        if let StoreEvent::Applied(_, mutation) = event
            && let mutation = mutation.without_receipts()
            && let Some(value) = mutation.value.filter(|_| writer != 0)
        {
            let hash = (mutation.value_type == ValueType::Hash).then_some(value);
            self.on_kept(key, hash, mutation.expires_at, mutation.version.timestamp.wall());
        }
    }

    /// A near cache may keep a value only until its key or a field expires.
    #[cold]
    pub(crate) fn on_kept(
        &self,
        key: &[u8],
        hash: Option<&[u8]>,
        expires_at: Option<WallTime>,
        now: WallTime,
    ) {
        let of_fields = hash.and_then(|hash| Fields::of(hash).next_expiry(now));
        if let Some(at) = expires_at.into_iter().chain(of_fields).min() {
            self.expire_at(key, at);
        }
    }

    /// Sets the timer of a key whose value was read, unless it has an earlier one.
    pub(super) fn expire_at(&self, key: &[u8], at: WallTime) {
        let timers = &mut *self.timers.borrow_mut();
        if timers.by_key.get(key).is_some_and(|known| *known <= at) {
            return;
        }
        timers.remove(key);
        let key: Rc<[u8]> = key.into();
        timers.bytes += key.len() + TIMER_BYTES;
        timers.by_key.insert(Rc::clone(&key), at);
        timers.by_time.insert((at, key));
        while timers.bytes > TIMER_BYTES_MAX {
            timers.end_first(&mut self.written.borrow_mut());
        }
    }

    /// True when there are entries to take.
    #[inline]
    pub fn has_any(&self, now: WallTime) -> bool {
        !self.written.borrow().is_empty() || self.timers.borrow().is_due(now)
    }

    pub(super) fn take(&self, now: WallTime) -> Vec<u8> {
        let (timers, mut entries) = (&mut *self.timers.borrow_mut(), self.written.take());
        if !self.directory.is_tracked() {
            *timers = Timers::default();
        }
        for _ in 0..EXPIRED_COUNT_TURN {
            if !timers.is_due(now) {
                break;
            }
            timers.end_first(&mut entries);
        }
        entries
    }
}
