//! Tracks the keys being loaded, so that concurrent callers wait for one load instead of repeating
//! it (single flight).

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::sync::{Mutex, MutexGuard, PoisonError};

use event_listener::Event;

/// The keys being loaded, each with an event that is notified when its permit is released.
#[derive(Default)]
pub(crate) struct SingleFlight(Mutex<BTreeMap<Vec<u8>, Event>>);

/// The exclusive right to load a key, released on drop.
pub(crate) struct Permit<'a> {
    loads: &'a SingleFlight,
    key: &'a [u8],
}

impl SingleFlight {
    /// Acquires the permit for a key. If another caller holds it, waits until it is released and
    /// returns `None`.
    pub(crate) async fn acquire_or_wait<'a>(&'a self, key: &'a [u8]) -> Option<Permit<'a>> {
        let released = match self.lock().entry(key.to_vec()) {
            Entry::Occupied(load) => load.get().listen(),
            Entry::Vacant(vacant) => {
                vacant.insert(Event::new());
                return Some(Permit { loads: self, key });
            }
        };
        released.await;
        None
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<Vec<u8>, Event>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Drop for Permit<'_> {
    fn drop(&mut self) {
        let load = self.loads.lock().remove(self.key);
        load.expect("a permit has its entry").notify(usize::MAX);
    }
}
