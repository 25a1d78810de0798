//! The requests that a replica makes when its keys are evicted or expire.

pub(super) mod eviction;
pub(super) mod expiries;

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// The results of those requests, in a list that its clones share. It has a mutex only because a job must be `Send`.
struct JobResults<T>(Arc<Mutex<Vec<T>>>);

impl<T> JobResults<T> {
    fn lock(&self) -> MutexGuard<'_, Vec<T>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl<T> Clone for JobResults<T> {
    fn clone(&self) -> Self {
        Self(Arc::clone(&self.0))
    }
}

impl<T> Default for JobResults<T> {
    fn default() -> Self {
        Self(Arc::default())
    }
}
