//! The keys whose values some caller is loading, so that others wait instead of loading them too.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::sync::{Mutex, MutexGuard, PoisonError};

use event_listener::Event;

#[derive(Default)]
pub(crate) struct Loads(Mutex<BTreeMap<Vec<u8>, Event>>);

/// The right to load a key, until it is dropped.
pub(crate) struct Permit<'a> {
    loads: &'a Loads,
    key: &'a [u8],
}

impl Loads {
    /// Returns the permit for a key. If another caller has it, waits until that one has ended, and returns `None`.
    pub(crate) async fn begin_or_wait<'a>(&'a self, key: &'a [u8]) -> Option<Permit<'a>> {
        let ended = match self.lock().entry(key.to_vec()) {
            Entry::Occupied(load) => load.get().listen(),
            Entry::Vacant(place) => {
                place.insert(Event::new());
                return Some(Permit { loads: self, key });
            }
        };
        ended.await;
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
