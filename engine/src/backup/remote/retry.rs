//! The retry policy of all kinds of store.
//!
//! A store that keeps checksums fails the read of a damaged file just as it fails during an outage. The two are told
//! apart by other calls: a file is damaged if it fails repeatedly while the store answers listings, and still serves
//! another file.

use std::cell::{Cell, RefCell};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use super::index::INDEX_FOLDER;
use super::manifest::COMPLETE_FOLDER;
use super::target::{Failure, POLL_INTERVAL, Store, StoreError, StoreResult};

/// The first pause, which doubles up to [`BACKOFF_FACTOR_MAX`] times its length.
const BACKOFF_MIN: Duration = Duration::from_millis(100);
const BACKOFF_FACTOR_MAX: u32 = 64;
/// Each call is repeated for this many times the first pause.
const RETRY_FACTOR: u32 = 10;
/// The number of failed reads that show damage, without and with patience.
const DAMAGE_COUNTS: (u32, u32) = (5, 8);
/// The number of files in each folder that are tried before an outage is assumed.
const SAMPLE_COUNT: usize = 3;

/// How long an outage may last, and the receiver of a line when one begins.
type Patience = (Duration, fn(&str));

/// A store whose calls are repeated, with exponential backoff, for about a second.
pub struct RetryingStore<S: ?Sized = dyn Store> {
    quit: Arc<AtomicBool>,
    patience: Option<Patience>,
    has_answered: Cell<bool>,
    /// See [`RetryingStore::for_uploads`].
    pub(super) is_uploader: bool,
    /// The key of the last successful read.
    last_read: RefCell<Option<String>>,
    pub(super) backoff: Duration,
    pub(super) store: Box<S>,
}

impl<S: Store + ?Sized> RetryingStore<S> {
    pub(super) fn new(store: Box<S>, quit: Arc<AtomicBool>) -> Self {
        let (has_answered, last_read) = (Cell::new(false), RefCell::new(None));
        Self {
            quit,
            patience: None,
            is_uploader: false,
            has_answered,
            last_read,
            backoff: BACKOFF_MIN,
            store,
        }
    }

    /// Makes calls outlast outages of up to `time`, which are reported to `warn`. A store that has never
    /// answered still fails quickly, because its address is probably wrong.
    #[must_use]
    pub fn with_patience(self, time: Duration, warn: fn(&str)) -> Self {
        Self { patience: Some((time, warn)), ..self }
    }

    /// Makes files count as damaged even if none can be read, so that uploads resume in a store that has lost
    /// all of them. An upload confirms such damage after a write.
    #[must_use]
    pub(crate) fn for_uploads(self) -> Self {
        Self { is_uploader: true, ..self }
    }

    /// Returns false if the files other than `key` seem to be unreadable too.
    fn serves_other_file(&self, key: &str) -> bool {
        let serves = |key: &str| !self.store.get(key).is_err_and(|error| error.is_transient());
        if let Some(last) = self.last_read.borrow().as_deref().filter(|it| *it != key) {
            return serves(last);
        }
        let serves_any_in = |folder: &str| {
            let names = self.store.list(folder).unwrap_or_default();
            let others = names.iter().map(|it| format!("{folder}/{it}")).filter(|it| it != key);
            others.take(SAMPLE_COUNT).any(|it| serves(&it))
        };
        self.is_uploader || [INDEX_FOLDER, COMPLETE_FOLDER].into_iter().any(serves_any_in)
    }

    /// `read` is the key if the call reads a file.
    fn call<T>(
        &self,
        read: Option<&str>,
        attempt: impl Fn(&S) -> StoreResult<T>,
    ) -> StoreResult<T> {
        let (started_at, mut outage_at) = (Instant::now(), None);
        let (mut factor, mut failed_count) = (1, 0);
        loop {
            let error = match attempt(&self.store) {
                Err(error) if error.is_transient() => error,
                result => {
                    self.has_answered.set(true);
                    return result;
                }
            };
            let is_last =
                failed_count + 1 == self.patience.map_or(DAMAGE_COUNTS.0, |_| DAMAGE_COUNTS.1);
            self.has_answered.update(|it| it || error.failure == Failure::Throttled);
            if let Some(key) = read.filter(|_| error.failure == Failure::Unavailable)
                && self.store.list(INDEX_FOLDER).is_ok()
                && (!is_last || self.serves_other_file(key))
            {
                self.has_answered.set(true);
                failed_count += 1;
                if is_last {
                    return Err(StoreError { failure: Failure::Damaged, ..error });
                }
            } else {
                failed_count = 0;
                if started_at.elapsed() >= self.backoff * RETRY_FACTOR
                    && !self.is_patient(&mut outage_at, &error)
                {
                    return Err(error);
                }
            }
            if !self.pause(self.backoff * factor) {
                return Err(error);
            }
            factor = (factor * 2).min(BACKOFF_FACTOR_MAX);
        }
    }

    /// Returns true if a call goes on waiting for the end of an outage, which is reported at first.
    fn is_patient(&self, outage_at: &mut Option<Instant>, error: &StoreError) -> bool {
        self.patience.filter(|_| self.has_answered.get()).is_some_and(|(time, warn)| {
            let began_at = outage_at.get_or_insert_with(|| {
                let time = humantime::format_duration(time);
                warn(&format!("waiting up to {time} for the store: {error}"));
                Instant::now()
            });
            began_at.elapsed() < time
        })
    }

    /// Returns false as soon as the node stops.
    fn pause(&self, time: Duration) -> bool {
        let started_at = Instant::now();
        while !self.quit.load(Ordering::Acquire) {
            if started_at.elapsed() >= time {
                return true;
            }
            std::thread::sleep(POLL_INTERVAL.min(time));
        }
        false
    }
}

impl<S: Store + ?Sized> Store for RetryingStore<S> {
    fn put(&self, key: &str, bytes: &[u8]) -> StoreResult<()> {
        self.call(None, |store| store.put(key, bytes))
    }

    fn get(&self, key: &str) -> StoreResult<Vec<u8>> {
        let bytes = self.call(Some(key), |store| store.get(key))?;
        self.last_read.replace(Some(key.to_owned()));
        Ok(bytes)
    }

    fn list(&self, folder: &str) -> StoreResult<Vec<String>> {
        self.call(None, |store| store.list(folder))
    }

    fn delete(&self, key: &str) -> StoreResult<()> {
        match self.call(None, |store| store.delete(key)) {
            Err(error) if error.failure == Failure::Absent => Ok(()),
            result => result,
        }
    }
}
