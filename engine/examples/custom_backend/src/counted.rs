//! A storage backend that wraps GridKV's in-memory backend and counts its writes.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use ambassador::Delegate;
use gridkv::storage::backend::parts::*;
use gridkv::storage::{MemoryStorage, Options};

/// Write counters shared by all shards of a node.
#[derive(Debug, Default)]
pub(crate) struct Counts {
    writes: AtomicU64,
    bytes: AtomicU64,
}

impl Counts {
    /// Returns the number of writes and the total bytes of their keys and values.
    pub(crate) fn written(&self) -> (u64, u64) {
        (self.writes.load(Ordering::Relaxed), self.bytes.load(Ordering::Relaxed))
    }
}

/// The store of one shard. Three of the four storage traits are delegated to the inner store.
#[derive(Delegate)]
#[delegate(Log, target = "inner")]
#[delegate(Replicable, target = "inner")]
#[delegate(Keyspace, target = "inner")]
pub(crate) struct Counted {
    inner: MemoryStorage,
    counts: Arc<Counts>,
}

impl Counted {
    pub(crate) fn new(options: &Options, counts: Arc<Counts>) -> Self {
        Self { inner: MemoryStorage::new(options), counts }
    }
}

impl Records for Counted {
    fn get(&mut self, token: Token, key: &[u8], now: WallTime) -> Lookup<'_> {
        self.inner.get(token, key, now)
    }

    fn peek(&self, token: Token, key: &[u8], now: WallTime) -> Lookup<'_> {
        self.inner.peek(token, key, now)
    }

    fn apply(
        &mut self,
        token: Token,
        mutation: &Mutation<'_>,
        now: WallTime,
    ) -> Result<Applied, Error> {
        let applied = self.inner.apply(token, mutation, now)?;
        if let Applied::Won { .. } = applied {
            let bytes = mutation.key.len() + mutation.value.map_or(0, <[u8]>::len);
            self.counts.writes.fetch_add(1, Ordering::Relaxed);
            self.counts.bytes.fetch_add(bytes as u64, Ordering::Relaxed);
        }
        Ok(applied)
    }

    fn admit(&mut self, mutations: &[(Token, Mutation<'_>)], now: WallTime) -> Result<(), Error> {
        self.inner.admit(mutations, now)
    }

    fn prefetch(&self, tokens: &[Token]) {
        self.inner.prefetch(tokens);
    }
}
