//! The reads of a [task](super::steps). It asks the real shard for a record, and pauses until it has
//! a copy. Only recent copies are kept, so a task can search a collection that is larger than memory.

use std::cell::RefCell;
use std::rc::Rc;

use gridkv_storage::Record;
use rustc_hash::FxHashMap;

use super::Versioned;
use crate::collections::root::PageKey;
use crate::coroutine;
use crate::error::{Error, Result};

/// The size at which the newer of the two generations of copies replaces the older.
const GENERATION_BYTES: usize = 4 << 20;
const COPY_OVERHEAD_BYTES: usize = 256;

type RecordCopy = Result<Option<Versioned>>;

/// The requests of a paused task, and their results.
#[derive(Default)]
pub(super) struct Exchange {
    pub(super) wanted: Vec<Vec<u8>>,
    pub(super) found: Vec<(Vec<u8>, RecordCopy)>,
    /// A page that a leader should fetch from other replicas first.
    pub(super) bad_page: Option<PageKey>,
}

pub(super) struct TaskReads {
    exchange: Rc<RefCell<Exchange>>,
    /// The newer generation is first.
    copies: [FxHashMap<Vec<u8>, RecordCopy>; 2],
    new_bytes: usize,
    /// If set, collects the keys that have no copy. Their reads fail with [`Error::Busy`].
    deferred: Option<Vec<Vec<u8>>>,
    /// True if the real shard may have to wait for a record.
    pub(super) may_wait: bool,
    /// True if the task runs for a slot leader.
    pub(super) is_replicated: bool,
}

impl TaskReads {
    pub(super) fn new(
        exchange: Rc<RefCell<Exchange>>,
        may_wait: bool,
        is_replicated: bool,
    ) -> Self {
        Self {
            exchange,
            copies: Default::default(),
            new_bytes: 0,
            deferred: None,
            may_wait,
            is_replicated,
        }
    }

    pub(super) fn read(&mut self, key: &[u8]) -> Result<Option<Record<'_>>> {
        if !self.copies.iter().any(|it| it.contains_key(key)) {
            if let Some(deferred) = &mut self.deferred {
                deferred.push(key.to_vec());
                return Err(Error::Busy);
            }
            self.fetch(vec![key.to_vec()]);
        }
        // A task that is being dropped gets no copy.
        let copy = self.copies.iter().find_map(|it| it.get(key)).ok_or(Error::Closed)?;
        let copy = copy.as_ref().map_err(Error::clone)?.as_ref();
        Ok(copy.map(|&Versioned { ref value, value_type, version, expires_at }| Record {
            value,
            value_type,
            version,
            expires_at,
        }))
    }

    pub(super) fn defer(&mut self) {
        self.deferred = Some(Vec::new());
    }

    /// Fetches the deferred records together.
    pub(super) fn fetch_deferred(&mut self) {
        let mut keys = self.deferred.take().unwrap_or_default();
        keys.sort_unstable();
        keys.dedup();
        self.fetch(keys);
    }

    /// Reads a page again, after a leader has fetched it from a quorum.
    pub(super) fn refetch(&mut self, key: &PageKey) {
        self.exchange.borrow_mut().bad_page = Some(*key);
        self.fetch(vec![key.to_vec()]);
    }

    fn fetch(&mut self, keys: Vec<Vec<u8>>) {
        if self.new_bytes >= GENERATION_BYTES {
            self.copies.swap(0, 1);
            self.copies[0].clear();
            self.new_bytes = 0;
        }
        self.exchange.borrow_mut().wanted = keys;
        coroutine::pause();
        for (key, copy) in self.exchange.borrow_mut().found.drain(..) {
            self.new_bytes +=
                COPY_OVERHEAD_BYTES + copy.iter().flatten().map(|it| it.value.len()).sum::<usize>();
            self.copies[0].insert(key, copy);
        }
    }
}
