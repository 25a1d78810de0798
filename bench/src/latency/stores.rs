//! The stores that `latency` compares. Each read returns a copy of the value.

use std::sync::Arc;
use std::time::{Duration, Instant};

use gridkv::{Blocking, Expiry, SetOptions};

use super::Result;

const VALUE: [u8; 64] = [7; 64];
/// The first byte of the keys that expire.
pub(super) const EXPIRING: u8 = b'e';

#[derive(Clone)]
pub(super) enum Store {
    Gridkv(Blocking),
    Enqueued(Blocking),
    Dashmap(Arc<dashmap::DashMap<Vec<u8>, Vec<u8>>>),
    Moka(moka::sync::Cache<Vec<u8>, Vec<u8>>),
    Papaya(Arc<papaya::HashMap<Vec<u8>, Vec<u8>>>),
}

/// The time at which moka's expiring keys expire.
pub(super) struct Deadline(pub(super) Instant);

impl moka::Expiry<Vec<u8>, Vec<u8>> for Deadline {
    fn expire_after_create(&self, key: &Vec<u8>, _: &Vec<u8>, now: Instant) -> Option<Duration> {
        (key[0] == EXPIRING).then(|| self.0.saturating_duration_since(now))
    }
}

/// Returns the next value of a decimal counter.
fn successor(value: &[u8]) -> Vec<u8> {
    let number = str::from_utf8(value).ok().and_then(|it| it.parse().ok()).unwrap_or(0_u64);
    itoa::Buffer::new().format(number + 1).into()
}

impl Store {
    #[inline]
    pub(super) fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>> {
        Ok(match self {
            Self::Gridkv(it) | Self::Enqueued(it) => it.get(key)?,
            Self::Dashmap(it) => it.get(key).map(|value| value.clone()),
            Self::Moka(it) => it.get(key),
            Self::Papaya(it) => it.pin().get(key).cloned(),
        })
    }

    pub(super) fn set(&self, key: &[u8]) -> Result<()> {
        match self {
            Self::Gridkv(it) => it.set(key, VALUE)?,
            Self::Enqueued(it) => _ = it.enqueued().set(key, VALUE)?,
            Self::Dashmap(it) => _ = it.insert(key.into(), VALUE.into()),
            Self::Moka(it) => it.insert(key.into(), VALUE.into()),
            Self::Papaya(it) => _ = it.pin().insert(key.into(), VALUE.into()),
        }
        Ok(())
    }

    pub(super) fn increment(&self, key: &[u8]) -> Result<()> {
        let first = || successor(b"0");
        match self {
            Self::Gridkv(it) => _ = it.increment(key, 1)?,
            Self::Enqueued(it) => _ = it.enqueued().increment(key, 1)?,
            Self::Dashmap(it) => {
                _ = it.entry(key.into()).and_modify(|it| *it = successor(it)).or_insert_with(first);
            }
            Self::Moka(it) => {
                _ = it
                    .entry_by_ref(key)
                    .and_upsert_with(|it| it.map_or_else(first, |it| successor(it.value())));
            }
            Self::Papaya(it) => {
                _ = it.pin().update_or_insert_with(key.into(), |it| successor(it), first);
            }
        }
        Ok(())
    }

    pub(super) fn load(
        &self,
        mut keys: impl Iterator<Item = [u8; 16]>,
        expiry: Expiry,
    ) -> Result<()> {
        let (Self::Gridkv(store) | Self::Enqueued(store)) = self else {
            return keys.try_for_each(|key| self.set(&key));
        };
        let options = SetOptions::default().with_expiry(expiry);
        keys.try_for_each(|key| store.enqueued().set_with(key, VALUE, options.clone()).map(drop))?;
        Ok(store.sync()?)
    }
}
