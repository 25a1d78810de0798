//! A shard with its [`views`](crate::views).

use std::cell::{RefCell, RefMut};
use std::rc::Rc;

use gridkv_cluster::{Instant, Token, WallTime};
use gridkv_storage::{Durability, KeyRange, Lookup, ReadError, Reporting, Step};

use super::{Key, Shard};
use crate::views::{ViewOptions, Views};

/// Slots of the store's index whose keys are loaded at a time.
const LOADED_SLOTS: usize = 4_096;

#[doc(hidden)] // For drivers: no part of the embedded API.
impl Shard {
    /// Begins to keep views; [`Shard::load_keys`] must follow. If the store reports nothing, the read index stays empty
    /// and the listener is never called.
    pub fn open_views(&mut self, options: ViewOptions) -> Reporting {
        if options.read_index.is_none() && !options.is_ordered && options.listener.is_none() {
            // Only near caches have to be told, and reads look at no views.
            let changed = Rc::clone(&self.changed);
            return self.replicated.observe(Rc::new(move |event| changed.on_event(&event)));
        }
        let shared = Rc::new(RefCell::new(Views::default()));
        let observed = Rc::clone(&shared);
        let reporting =
            self.replicated.observe(Rc::new(move |event| observed.borrow_mut().on_event(event)));
        let mut views = self.views.insert(shared).borrow_mut();
        views.read_index = options.read_index.filter(|_| reporting != Reporting::Nothing);
        views.order = options.is_ordered.then(Default::default);
        views.expiring =
            (options.listener.is_some() && reporting == Reporting::Tokens).then(Default::default);
        views.listener = options.listener;
        views.changed = Some(Rc::clone(&self.changed));
        reporting
    }

    /// Gives the views the keys of a store that was just opened. `run_disk` carries out the store's disk operations.
    pub fn load_keys<E: From<ReadError>>(
        &mut self,
        mut run_disk: impl FnMut() -> Result<(), E>,
    ) -> Result<(), E> {
        let Some(views) = self.views.as_ref().filter(|it| it.borrow().has_keys()) else {
            return Ok(());
        };
        let (store, mut next, mut tickets) =
            (self.replicated.store_mut(), Some(Token::MIN), Vec::new());
        while let Some(from) = next {
            // Keys that have expired meanwhile are news for the listener, too.
            match store.walk(from, LOADED_SLOTS, WallTime::EPOCH, &mut |it| {
                views.borrow_mut().insert(it.token, it.key, it.expires_at);
            }) {
                Step::Done(after) => {
                    tickets.drain(..).for_each(|ticket| store.release(ticket));
                    next = after;
                }
                Step::Loading(ticket) => loop {
                    store.turn(Instant::ZERO);
                    if let Some((_, result)) = store.poll_ready() {
                        tickets.push(ticket);
                        break result?;
                    }
                    run_disk()?;
                },
            }
        }
        Ok(())
    }

    #[inline]
    pub(crate) fn views(&self) -> Option<RefMut<'_, Views>> {
        self.views.as_ref().map(|views| views.borrow_mut())
    }

    /// Offers other threads the record of a key, if it is in memory and as durable as a read needs it.
    pub(crate) fn publish(&self, Key { bytes, token }: Key<'_>) {
        let Some(mut views) = self.views() else { return };
        let Some(index) = &mut views.read_index else { return };
        let store = self.replicated.store();
        let is_settled =
            self.durability != Durability::Commit || store.unsettled(token, bytes).is_none();
        if is_settled && let Ok(record) = store.peek(token, bytes, self.now).record() {
            index.publish(token, bytes, record);
        }
    }

    pub(crate) fn withdraw_all(&self) {
        if let Some(mut views) = self.views() {
            views.withdraw_all();
        }
    }

    /// Counts the samples of other threads' reads as uses of their keys, and visits these.
    pub fn take_samples(&mut self, mut visit: impl FnMut(Key<'_>)) {
        let mut keys = Vec::new();
        if let Some(Views { read_index: Some(index), sampled_count, .. }) =
            self.views().as_deref_mut()
        {
            *sampled_count += index.take_samples(|key| keys.push(key));
        }
        for bytes in &keys {
            let key = self.key(bytes);
            self.replicated.store_mut().get(key.token, bytes, self.now);
            visit(key);
        }
    }

    /// A step of [`Shard::walk_range`]; `None` if the views do not keep the order.
    pub(super) fn walk_view(
        &self,
        range: &KeyRange,
        budget: usize,
        visit: &mut dyn FnMut(&[u8]),
    ) -> Option<Option<Vec<u8>>> {
        let mut views = self.views().filter(|views| views.order.is_some())?;
        Some(views.walk(range, budget, |key| {
            let is_live = self.is_live_at(key, self.now);
            if is_live {
                visit(key);
            }
            is_live || self.is_stored(key)
        }))
    }

    pub(super) fn sweep_views(&self) {
        if let Some(mut views) = self.views().filter(|views| views.has_keys()) {
            views.sweep(&self.replicated.store().stats(), |key| self.is_stored(key));
        }
    }

    /// Whether the store has a value, even one that has expired.
    fn is_stored(&self, key: &[u8]) -> bool {
        self.is_live_at(key, WallTime::EPOCH)
    }

    fn is_live_at(&self, key: &[u8], time: WallTime) -> bool {
        self.replicated.store().peek(self.token_key.token(key), key, time) != Lookup::Absent
    }
}
