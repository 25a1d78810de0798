//! The results of the jobs that a core has queued for itself.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// A list that its clones share. It has a mutex only because a job must be `Send`.
pub(super) struct JobResults<T>(Arc<Mutex<Vec<T>>>);

impl<T> JobResults<T> {
    pub(super) fn lock(&self) -> MutexGuard<'_, Vec<T>> {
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
