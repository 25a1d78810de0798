//! A shard's access to its [`views`](super::indexes).

use std::cell::{RefCell, RefMut};
use std::rc::Rc;

use gridkv_cluster::{Instant, Token, WallTime};
use gridkv_storage::{KeyRange, Lookup, ReadError, Reporting, Step, StoreEvent};

use super::Shard;
use super::indexes::{ViewOptions, Views};

/// The number of index slots whose keys are loaded per step.
const LOAD_STEP_SLOTS: usize = 4_096;

#[doc(hidden)] // For drivers only; not part of the embedded API.
impl Shard {
    /// Passes the events of the store to the shard's own indexes, and then to `observer`.
    pub(super) fn observe(&mut self, observer: impl Fn(StoreEvent<'_>) + 'static) -> Reporting {
        let (owners, database_use) = (Rc::clone(&self.owners), Rc::clone(&self.database_use));
        self.replica.set_observer(Rc::new(move |event| {
            owners.on_event(&event);
            database_use.on_event(&event);
            observer(event);
        }))
    }

    /// Starts maintaining views. [`Shard::load_keys`] must be called next. If the store reports no
    /// events, the listener is never called.
    pub fn open_views(&mut self, options: ViewOptions) -> Reporting {
        if !options.is_ordered && options.listener.is_none() {
            // Only client-side caches need the events, so reads can skip the views.
            let changed = Rc::clone(&self.changed_keys);
            return self.observe(move |event| changed.on_event(&event));
        }
        self.attach_views(options)
    }

    /// Makes sure that changes wake those who wait for keys, even if no views were opened.
    pub fn report_changes(&mut self) {
        if self.views.is_none() {
            self.open_views(ViewOptions::default());
        }
    }

    fn attach_views(&mut self, options: ViewOptions) -> Reporting {
        let shared = Rc::new(RefCell::new(Views::default()));
        let observed = Rc::clone(&shared);
        let reporting = self.observe(move |event| observed.borrow_mut().on_event(event));
        let mut views = self.views.insert(shared).borrow_mut();
        views.sorted_keys = options.is_ordered.then(Default::default);
        views.expiring =
            (options.listener.is_some() && reporting == Reporting::Tokens).then(Default::default);
        views.listener = options.listener;
        views.changed_keys = Some(Rc::clone(&self.changed_keys));
        reporting
    }

    /// Starts keeping the names of expiring keys in memory, if the store cannot report them. Returns
    /// true if existing keys must be added, by [`Shard::load_keys`] or [`Shard::load_some_keys`].
    pub fn keep_expiring_keys(&mut self) -> bool {
        if self.reporting != Reporting::Tokens {
            return false;
        }
        if self.views.is_none() {
            self.attach_views(ViewOptions::default());
        }
        let count = self.replica.store().stats().expiring_key_count;
        self.views()
            .is_some_and(|mut it| (it.expiring.get_or_insert_default().len() as u64) < count)
    }

    /// Adds the keys of one [scan](Shard::scan) step to the views.
    pub fn load_some_keys(&mut self, from: Token) -> crate::error::Result<Option<Token>> {
        let Some(views) = self.views.clone() else { return Ok(None) };
        self.scan(from, LOAD_STEP_SLOTS, &mut |it| {
            views.borrow_mut().insert(it.token, it.key, it.expires_at);
        })
    }

    /// Loads the keys of a freshly opened store into the views. `run_disk` executes the store's
    /// disk operations.
    pub fn load_keys<E: From<ReadError>>(
        &mut self,
        mut run_disk: impl FnMut() -> Result<(), E>,
    ) -> Result<(), E> {
        let Some(views) = self.views.as_ref().filter(|it| it.borrow().tracks_keys()) else {
            return Ok(());
        };
        let store = self.replica.store_mut();
        let mut next = Some(Token::MIN);
        let mut tickets = Vec::new();
        while let Some(from) = next {
            // Include expired keys, because the listener must be notified of them.
            let step = store.scan(from, LOAD_STEP_SLOTS, WallTime::EPOCH, &mut |entry| {
                views.borrow_mut().insert(entry.token, entry.key, entry.expires_at);
            });
            match step {
                Step::Done(resume_at) => {
                    tickets.drain(..).for_each(|ticket| store.release(ticket));
                    next = resume_at;
                }
                Step::Loading(ticket) => loop {
                    store.tick(Instant::ZERO);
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

    /// Runs a step of [`Shard::scan_range`] on the ordered view. Returns `None` if there is no such
    /// view.
    pub(super) fn scan_view(
        &self,
        range: &KeyRange,
        budget: usize,
        visit: &mut dyn FnMut(&[u8]),
    ) -> Option<Option<Vec<u8>>> {
        let mut views = self.views().filter(|views| views.sorted_keys.is_some())?;
        Some(views.scan(range, budget, |key| {
            let is_live = self.is_live_at(key, self.now);
            if is_live {
                visit(key);
            }
            is_live || self.is_stored(key)
        }))
    }

    pub(super) fn sweep_views(&self) {
        if let Some(mut views) = self.views().filter(|views| views.tracks_keys()) {
            views.sweep(&self.replica.store().stats(), |key| self.is_stored(key));
        }
    }

    /// Returns true if the store has a value for `key`, even an expired one.
    fn is_stored(&self, key: &[u8]) -> bool {
        self.is_live_at(key, WallTime::EPOCH)
    }

    fn is_live_at(&self, key: &[u8], time: WallTime) -> bool {
        self.replica.store().peek(self.token_key.token(key), key, time) != Lookup::Absent
    }
}
