//! The change logs of a node's shards, from which the consumers of the change stream read.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};

use event_listener::{Event, EventListener};
use gridkv_storage::changes::{ChangeLog, ChangeReader, change_log};

/// State shared between the cores and the consumers of the change stream.
pub(crate) struct ChangeLogs {
    readers: Vec<OnceLock<ChangeReader>>,
    /// Notified when there are new changes.
    event: Event,
    /// Set when the stream has ended.
    is_closed: AtomicBool,
}

impl ChangeLogs {
    pub(crate) fn new(shard_count: u16) -> Self {
        Self {
            readers: (0..shard_count).map(|_| OnceLock::new()).collect(),
            event: Event::new(),
            is_closed: AtomicBool::new(false),
        }
    }

    /// Opens the change log of a shard, which gets an equal share of the node's `bytes`.
    pub(crate) fn open(&self, shard: u16, bytes: usize) -> ChangeLog {
        let (log, reader) = change_log(bytes / self.readers.len());
        assert!(self.readers[usize::from(shard)].set(reader).is_ok(), "a shard is opened once");
        log
    }

    /// Notifies consumers of new changes.
    pub(crate) fn notify(&self) {
        self.event.notify(usize::MAX);
    }

    /// Ends the stream. Called once no core writes any more.
    pub(crate) fn close(&self) {
        self.is_closed.store(true, Ordering::Release);
        self.notify();
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.is_closed.load(Ordering::Acquire)
    }

    /// Returns a listener that completes at the next [`ChangeLogs::notify`].
    pub(crate) fn listen(&self) -> EventListener {
        self.event.listen()
    }

    pub(crate) fn shard_count(&self) -> usize {
        self.readers.len()
    }

    pub(crate) fn reader(&self, shard: usize) -> &ChangeReader {
        self.readers[shard].get().expect("all shards are open once the engine is")
    }
}
