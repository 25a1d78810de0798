//! An in-memory backend that panics on one specific value, which stops its core.

use ambassador::Delegate;
use gridkv::Builder;
use gridkv::storage::backend::parts::*;
use gridkv::storage::{Backend, MemoryStorage, Retention};

/// Writing this value stops the core that owns the key.
pub const POISON: &[u8] = b"this core is to end";

/// Configures an engine to use this backend.
#[must_use]
pub fn with_panicking_store(builder: Builder) -> Builder {
    let backend = Backend::new(Retention::Process, |options| {
        Ok(Box::new(PanickingStore(MemoryStorage::new(options))))
    });
    builder.register_backend("panicking", backend).storage("panicking")
}

#[derive(Delegate)]
#[delegate(Log)]
#[delegate(Replicable)]
#[delegate(Keyspace)]
struct PanickingStore(MemoryStorage);

impl Records for PanickingStore {
    fn get(&mut self, token: Token, key: &[u8], now: WallTime) -> Lookup<'_> {
        self.0.get(token, key, now)
    }

    fn peek(&self, token: Token, key: &[u8], now: WallTime) -> Lookup<'_> {
        self.0.peek(token, key, now)
    }

    fn apply(
        &mut self,
        token: Token,
        mutation: &Mutation<'_>,
        now: WallTime,
    ) -> Result<Applied, Error> {
        assert!(mutation.value != Some(POISON), "the test wants this core to end");
        self.0.apply(token, mutation, now)
    }

    fn admit(&mut self, mutations: &[(Token, Mutation<'_>)], now: WallTime) -> Result<(), Error> {
        self.0.admit(mutations, now)
    }

    fn set_observer(&mut self, observer: Observer) -> Reporting {
        self.0.set_observer(observer)
    }

    fn prefetch(&self, _: &[Token]) {}
}
