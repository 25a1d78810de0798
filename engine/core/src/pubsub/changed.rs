//! Collects the keys that change or expire on one core while any client uses client-side caching,
//! is blocked or subscribes to keyspace events.
//!
//! A store removes expired values lazily and is unaware of hash fields. A read of a value with an
//! expiry therefore sets a timer on the node that executes the read.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Arc;

use gridkv_cluster::model::field_expiries::FieldExpiries;
use gridkv_cluster::model::token::hidden::is_hidden;
use gridkv_cluster::state::ClusterState;
use gridkv_cluster::wire::pubsub::Entry;
use gridkv_cluster::{Mutation, Token, ValueType, WallTime};
use gridkv_storage::replica::ExpiryObserver;
use gridkv_storage::{RemovalCause, StoreEvent};

use super::directory::Directory;
use super::events::Event;
use super::expiries::ExpiryReporter;
use crate::root::{is_maintained, type_name};

/// Memory limit for the timers of one core. Beyond it, the keys that expire soonest are invalidated
/// early.
const TIMER_BYTES_MAX: usize = 32 << 20;
/// Approximate memory of a timer, excluding its key.
const TIMER_BYTES: usize = 112;
/// Maximum number of timers that fire in one event loop iteration.
const EXPIRED_PER_ITERATION_MAX: usize = 1_024;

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

    fn fire_first(&mut self, entries: &mut Vec<u8>) {
        let Some((_, key)) = self.by_time.first().cloned() else { return };
        Entry::Changed { key: &key, writer: 0 }.encode(entries);
        self.remove(&key);
    }
}

/// The effect of a command on one key.
#[derive(Clone, Debug)]
pub(crate) struct Write {
    pub(crate) key: Vec<u8>,
    pub(crate) is_deletion: bool,
    /// True if the key had no value. Known only if [`ChangedKeys::records_new_keys`].
    pub(crate) is_new: bool,
    pub(crate) detail: Option<Detail>,
}

/// What the event of a write depends on, and neither its request nor its reply shows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Detail {
    /// It has added a consumer to a group of the stream.
    NewConsumer,
    /// It has not applied the expiry among its options.
    KeptExpiry,
    /// It has removed an expiry that the key had.
    RemovedExpiry,
}

/// The pending invalidations of a core, shared by its shards and its router.
#[derive(Debug, Default)]
pub struct ChangedKeys {
    directory: Arc<Directory>,
    noloop_client: Cell<u64>,
    /// Encoded entries for store changes and fired timers.
    pending: RefCell<Vec<u8>>,
    timers: RefCell<Timers>,
    /// The writes of the running command, if it has keyspace events.
    pub(crate) writes: RefCell<Option<Vec<Write>>>,
    /// Encoded keyspace events of applied writes and removals.
    pub(crate) events: RefCell<Vec<u8>>,
    /// The same for the subscribers of all members: evictions, and votes for expiries.
    pub(crate) cluster_events: RefCell<Vec<u8>>,
    expiry_reporter: RefCell<ExpiryReporter>,
    /// The changed keys for which clients wait, with their new types. `None` stands for all keys.
    pub(super) awaited: RefCell<BTreeMap<Option<Vec<u8>>, &'static str>>,
}

impl ExpiryObserver for ChangedKeys {
    #[inline]
    fn is_active(&self) -> bool {
        self.directory.wants_events()
    }

    fn on_replaced(&self, token: Token, key: &[u8], expired_at: WallTime) {
        self.record_expiry(token, key, expired_at);
    }
}

impl ChangedKeys {
    /// Creates a collector that records nothing unless the directory has tracking clients.
    pub fn new(directory: Arc<Directory>) -> Self {
        Self { directory, ..Self::default() }
    }

    /// Returns the node's directory.
    #[inline]
    pub const fn directory(&self) -> &Arc<Directory> {
        &self.directory
    }

    /// Sets the client that makes the next changes and does not want invalidations for them, or 0
    /// for none.
    #[inline]
    pub(crate) fn set_noloop_client(&self, client: u64) {
        self.noloop_client.set(client);
    }

    /// Handles a new state of the cluster, which determines the expiries that this core reports.
    pub(crate) fn on_cluster_state(&self, now: WallTime, state: ClusterState) {
        self.expiry_reporter.borrow_mut().on_state(now, state);
    }

    #[inline]
    pub(crate) fn on_event(&self, event: &StoreEvent<'_>) {
        if self.directory.is_observed() {
            self.record_event(event);
        }
    }

    /// Reports a write to the store or to an overlay.
    #[inline]
    pub(crate) fn on_write(&self, mutation: &Mutation<'_>) {
        if let Some(writes) = &mut *self.writes.borrow_mut()
            && !is_hidden(mutation.key)
        {
            let (mut detail, mut is_new) = (None, false);
            while let Some(last) = writes.pop_if(|it| it.key == mutation.key || is_hidden(&it.key))
            {
                detail = detail.or(last.detail);
                is_new |= last.is_new;
            }
            let (key, is_deletion) = (mutation.key.to_vec(), mutation.value.is_none());
            writes.push(Write { key, is_deletion, is_new: is_new && !is_deletion, detail });
        }
    }

    /// Reports a detail of the next write. A hidden key stands in until its key is known.
    pub(crate) fn on_detail(&self, detail: Detail) {
        if let Some(writes) = &mut *self.writes.borrow_mut() {
            let key = gridkv_cluster::model::token::hidden::PREFIX.to_vec();
            writes.push(Write { key, is_deletion: false, is_new: false, detail: Some(detail) });
        }
    }

    /// Returns true if the running command must call [`Self::on_new_key`].
    #[inline]
    pub(crate) fn records_new_keys(&self) -> bool {
        self.writes.borrow().is_some() && self.directory.wants_new_keys()
    }

    /// Reports that the next write creates `key`.
    pub(crate) fn on_new_key(&self, key: &[u8]) {
        if let Some(writes) = &mut *self.writes.borrow_mut() {
            writes.push(Write {
                key: key.to_vec(),
                is_deletion: false,
                is_new: true,
                detail: None,
            });
        }
    }

    fn record_for_waiters(&self, event: &StoreEvent<'_>) {
        let is_watched = |token: Token, key| self.directory.is_watched(token.slot(), key);
        let (key, name) = match *event {
            StoreEvent::Applied(token, it) if is_watched(token, it.key) => {
                (Some(it.key), it.value.map(|value| type_name(it.value_type, value)))
            }
            StoreEvent::Removed { token, key: Some(key), .. } if is_watched(token, key) => {
                (Some(key), None)
            }
            StoreEvent::Removed { token, key: None, .. } => {
                return self.directory.on_unnamed_expiry(token.slot());
            }
            StoreEvent::Cleared => (None, None),
            _ => return,
        };
        self.awaited.borrow_mut().insert(key.map(<[u8]>::to_vec), name.unwrap_or("none"));
    }

    fn record_expiry(&self, token: Token, key: &[u8], expired_at: WallTime) {
        let (mut node, mut cluster) = (self.events.borrow_mut(), self.cluster_events.borrow_mut());
        self.expiry_reporter.borrow().report((token, key), expired_at, &mut node, &mut cluster);
    }

    #[cold]
    fn record_event(&self, event: &StoreEvent<'_>) {
        self.record_for_waiters(event);
        match *event {
            StoreEvent::Applied(_, mutation) => self.on_write(mutation),
            StoreEvent::Removed { token, key: Some(key), expires_at, cause, .. }
                if self.directory.wants_events() =>
            {
                if cause == RemovalCause::Expired {
                    self.record_expiry(token, key, expires_at.unwrap_or(WallTime::MAX));
                } else {
                    let event = Event { class: b'e', name: b"evicted", key };
                    event.encode(&mut self.events.borrow_mut());
                }
            }
            _ => {}
        }
        if !self.directory.is_tracked() {
            return;
        }
        let (key, writer) = match *event {
            StoreEvent::Applied(_, mutation) if is_hidden(mutation.key) => return,
            StoreEvent::Applied(_, it)
                if is_maintained(it.value_type, it.value.unwrap_or_default()) =>
            {
                return;
            }
            StoreEvent::Applied(_, mutation) => (mutation.key, self.noloop_client.get()),
            // If an expired key was read, its timer sends the invalidation.
            StoreEvent::Removed { key: None, .. }
            | StoreEvent::Removed { cause: RemovalCause::Expired, .. } => return,
            StoreEvent::Removed { key: Some(key), .. } => (key, 0),
            StoreEvent::Cleared => return Entry::Flushed.encode(&mut self.pending.borrow_mut()),
        };
        self.timers.borrow_mut().remove(key);
        Entry::Changed { key, writer }.encode(&mut self.pending.borrow_mut());
        // The writer may cache its own write without reading it.
        if let StoreEvent::Applied(_, mutation) = event
            && let Some(value) = mutation.value
            && writer != 0
        {
            let hash = (mutation.value_type == ValueType::Hash).then_some(value);
            self.on_cached(key, hash, mutation.expires_at, mutation.version.timestamp.wall());
        }
    }

    /// Sets a timer for a cached value, which a client may keep only until its key or one of its
    /// fields expires.
    #[cold]
    pub(crate) fn on_cached(
        &self,
        key: &[u8],
        hash: Option<&[u8]>,
        expires_at: Option<WallTime>,
        now: WallTime,
    ) {
        let field_expiry = hash.and_then(|hash| FieldExpiries::of(hash).next(now));
        if let Some(at) = expires_at.into_iter().chain(field_expiry).min() {
            self.set_timer(key, at);
        }
    }

    /// Sets the timer of a key whose value was read, unless it has an earlier one.
    pub(super) fn set_timer(&self, key: &[u8], at: WallTime) {
        let timers = &mut *self.timers.borrow_mut();
        if is_hidden(key) || timers.by_key.get(key).is_some_and(|existing| *existing <= at) {
            return;
        }
        timers.remove(key);
        let key: Rc<[u8]> = key.into();
        timers.bytes += key.len() + TIMER_BYTES;
        timers.by_key.insert(Rc::clone(&key), at);
        timers.by_time.insert((at, key));
        while timers.bytes > TIMER_BYTES_MAX {
            timers.fire_first(&mut self.pending.borrow_mut());
        }
    }

    /// Returns true if there are entries to take.
    #[inline]
    pub fn has_pending(&self, now: WallTime) -> bool {
        !self.pending.borrow().is_empty()
            || !self.awaited.borrow().is_empty()
            || !self.events.borrow().is_empty()
            || !self.cluster_events.borrow().is_empty()
            || self.timers.borrow().is_due(now)
    }

    pub(super) fn take(&self, now: WallTime) -> Vec<u8> {
        let timers = &mut *self.timers.borrow_mut();
        let mut entries = self.pending.take();
        if !self.directory.is_tracked() {
            *timers = Timers::default();
        }
        for _ in 0..EXPIRED_PER_ITERATION_MAX {
            if !timers.is_due(now) {
                break;
            }
            timers.fire_first(&mut entries);
        }
        entries
    }
}
