//! Keyspaces: the prefixes of [tables](crate::Table::in_keyspace) that can be dropped atomically.
//!
//! ```text
//! gridkv:keyspaces         the catalog: the number of unswept drops, then "ID NAME" lines
//! gridkv:keyspace:ID:KEY   a key in a keyspace; ID is 16 random hexadecimal digits
//! ```
//!
//! Both are ordinary keys, with the same durability and replication as any other. A drop is a
//! single update of the catalog. A background sweep then deletes all keys whose ID is not in the
//! catalog.
//!
//! # Invariants
//!
//! - An ID is in the catalog before any key uses it, and is never reused after removal. A key is
//!   therefore garbage if its ID is missing from a catalog that was read after the key.
//! - A write that races with a drop may leave a garbage key behind. It is invisible, and the next
//!   sweep deletes it.

use std::fmt::Write as _;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, PoisonError};

use gridkv_cluster::quorum::Level;
use gridkv_core::commands::embedded::strings::StringWrite;
use gridkv_core::commands::embedded::{Call, Current, Effect, Operation, Update};
use gridkv_core::error::Error;
use gridkv_core::shard::Expiry;

use crate::api::handle::Handle;
use crate::api::plugin::ApiState;
use crate::runtime::caller::Caller;
use crate::runtime::data::random_secret;

pub(super) const IN_DATABASE: Error =
    Error::InvalidArgument("a numbered database has no keyspaces");

pub(super) const CATALOG_KEY: &str = gridkv_core::shard::KEYSPACES_KEY;
const KEY_PREFIX: &str = "gridkv:keyspace:";
/// Stands for a keyspace that does not exist. No call creates a key with it.
const UNUSED_PREFIX: &[u8] = b"gridkv:keyspace:----------------:";
const ID_DIGITS: usize = 16;

/// Every call reads the catalog, so it must stay small.
const KEYSPACE_COUNT_MAX: usize = 256;
const NAME_BYTES_MAX: usize = 64;

/// Number of keys that a sweep deletes per batch.
const SWEEP_BATCH: usize = 256;

/// A node's in-memory state for keyspaces.
#[derive(Default)]
pub(crate) struct Keyspaces {
    /// The catalog as last written by this process. It is the fallback if the catalog key was
    /// evicted, which can happen only on a standalone node.
    fallback: Arc<Mutex<Option<String>>>,
    /// Number of sweeps requested and not yet completed.
    pending_sweeps: AtomicUsize,
    /// True once the catalog has been checked for a sweep that an earlier process left unfinished.
    has_resumed: AtomicBool,
}

/// The decoded value of the catalog key.
#[derive(Debug, Default, PartialEq, Eq)]
struct Catalog {
    unswept_count: u64,
    /// One line per keyspace.
    lines: String,
}

impl Catalog {
    fn parse(bytes: &[u8]) -> Result<Self, Error> {
        let overwritten = || keyspace_error(&format!("`{CATALOG_KEY}` was overwritten"));
        let text = std::str::from_utf8(bytes).map_err(|_| overwritten())?;
        let (count, lines) = text.split_once('\n').ok_or_else(overwritten)?;
        let unswept_count = count.parse().map_err(|_| overwritten())?;
        // The other methods slice each line at this separator.
        if lines.lines().any(|line| line.as_bytes().get(ID_DIGITS) != Some(&b' ')) {
            return Err(overwritten());
        }
        Ok(Self { unswept_count, lines: lines.to_owned() })
    }

    /// Iterates over the ID and name of each keyspace.
    fn entries(&self) -> impl Iterator<Item = (&str, &str)> {
        self.lines.lines().map(|line| (&line[..ID_DIGITS], &line[ID_DIGITS + 1..]))
    }

    fn prefix_of(&self, name: &str) -> Option<Vec<u8>> {
        let (id, _) = self.entries().find(|(_, other)| *other == name)?;
        Some([KEY_PREFIX, id, ":"].concat().into_bytes())
    }

    /// Like [`Catalog::prefix_of`], in the value of the catalog key.
    fn find_prefix(text: &[u8], name: &str) -> Option<Vec<u8>> {
        let line_end = [b" ", name.as_bytes(), b"\n"].concat();
        let id = memchr::memmem::find_iter(text, &line_end).find_map(|at| {
            let id = text.get(at.checked_sub(ID_DIGITS + 1)?..at)?.strip_prefix(b"\n")?;
            id.iter().all(u8::is_ascii_hexdigit).then_some(id)
        })?;
        Some([KEY_PREFIX.as_bytes(), id, b":"].concat())
    }

    /// Adds a keyspace if it does not exist, and returns its prefix.
    fn add(&mut self, name: &str, id: u64) -> Result<Vec<u8>, Error> {
        if self.prefix_of(name).is_none() && self.entries().count() < KEYSPACE_COUNT_MAX {
            // Writing to a `String` cannot fail.
            let _ = writeln!(self.lines, "{id:0ID_DIGITS$x} {name}");
        }
        self.prefix_of(name).ok_or_else(|| {
            keyspace_error(&format!("the limit of {KEYSPACE_COUNT_MAX} keyspaces is reached"))
        })
    }

    /// Removes a keyspace and counts the drop as unswept. Returns true if the keyspace existed.
    fn remove(&mut self, name: &str) -> bool {
        let existed = self.prefix_of(name).is_some();
        let is_other = |line: &&str| line[ID_DIGITS + 1..].strip_suffix('\n') != Some(name);
        self.lines = self.lines.split_inclusive('\n').filter(is_other).collect();
        if existed {
            self.unswept_count = self.unswept_count.saturating_add(1);
        }
        existed
    }

    /// Returns true if the key belongs to a dropped keyspace.
    fn is_garbage(&self, key: &[u8]) -> bool {
        let id = key.get(KEY_PREFIX.len()..).and_then(|rest| rest.get(..ID_DIGITS));
        id.is_some_and(|id| self.entries().all(|(other, _)| other.as_bytes() != id))
    }
}

/// Returns the prefix of a keyspace in the value of the catalog key.
pub(super) fn prefix_in(catalog: &[u8], name: &str) -> Option<Vec<u8>> {
    Catalog::find_prefix(catalog, name)
}

fn keyspace_error(reason: &str) -> Error {
    Error::Keyspace(reason.into())
}

impl Handle {
    /// Returns the prefix of the keys of a keyspace, for a call with this effect. Only a call that may create
    /// a key creates the keyspace.
    pub(super) async fn keyspace_prefix(
        &self,
        name: &str,
        effect: Effect,
    ) -> Result<Vec<u8>, Error> {
        if !(1..=NAME_BYTES_MAX).contains(&name.len()) || name.contains(char::is_control) {
            let rule =
                format!("a name must be 1 to {NAME_BYTES_MAX} bytes without control characters");
            return Err(keyspace_error(&rule));
        }
        // A write under an ID that was dropped before the write started would be lost.
        let level = if effect == Effect::Read { self.level() } else { Level::Linearizable };
        let handle = self.with_consistency(level);
        if let Some(prefix) = handle.stored_prefix(name).await? {
            return Ok(prefix);
        }
        if effect != Effect::Produce {
            let prefix = handle.catalog().await?.prefix_of(name);
            return Ok(prefix.unwrap_or_else(|| UNUSED_PREFIX.to_vec()));
        }
        if let Some(prefix) = handle.stored_catalog().await?.and_then(|it| it.prefix_of(name)) {
            return Ok(prefix);
        }
        // `random_secret` may be predictable early during boot.
        let id = u128::from_le_bytes(random_secret()) as u64 ^ fastrand::u64(..);
        let name = name.to_owned();
        self.update_catalog(move |catalog| catalog.add(&name, id)).await
    }

    /// Searches the catalog key in place, which takes a fraction of the time of parsing it.
    async fn stored_prefix(&self, name: &str) -> Result<Option<Vec<u8>>, Error> {
        if !ApiState::of(self.node()).keyspaces.has_resumed.load(Ordering::Relaxed) {
            return Ok(None);
        }
        Ok(self.inspect(CATALOG_KEY, |it| Catalog::find_prefix(it, name)).await?.flatten())
    }

    /// Returns the same call on the keys of a keyspace.
    pub(super) async fn resolve_in_keyspace(&self, name: &str, call: &Call) -> Result<Call, Error> {
        let prefix = self.keyspace_prefix(name, call.operation().effect()).await?;
        if has_own_durability(call) {
            // Another call may have just created the keyspace with weaker durability than this
            // write requires.
            self.sync_logs().await?;
        }
        Ok(call.with_prefix(&prefix))
    }

    /// Returns the names of all keyspaces, oldest first.
    ///
    /// # Errors
    ///
    /// The errors of [`Handle::get`], and [`Error::Keyspace`] if a client has overwritten the
    /// catalog.
    #[doc = cancel_safety!(read)]
    pub async fn keyspaces(&self) -> Result<Vec<String>, Error> {
        Ok(self.catalog().await?.entries().map(|(_, name)| name.to_owned()).collect())
    }

    /// Atomically drops a [keyspace](crate::Table::in_keyspace) and all its keys, regardless of their number. Returns true if it
    /// existed.
    ///
    /// A background task then deletes the keys. It scans all keys of the store. After a restart, it
    /// resumes when a keyspace is first used.
    ///
    /// # Errors
    ///
    /// The errors of [`Handle::update`]. A drop writes the catalog, so it fails on a full disk;
    /// delete some keys first.
    ///
    /// # Cancel safety
    ///
    /// Not cancel safe: the keyspace may be dropped. The space of its keys may then be freed only after
    /// the next drop or restart.
    pub async fn drop_keyspace(&self, name: &str) -> Result<bool, Error> {
        let name = name.to_owned();
        let existed = self.update_catalog(move |catalog| Ok(catalog.remove(&name))).await?;
        if existed {
            self.start_sweep().await;
        }
        Ok(existed)
    }

    /// Reads the catalog key. The first call also resumes a sweep that an earlier process left
    /// unfinished.
    async fn stored_catalog(&self) -> Result<Option<Catalog>, Error> {
        let stored = self.get_ref(CATALOG_KEY).await?.as_deref().map(Catalog::parse).transpose()?;
        let has_resumed = &ApiState::of(self.node()).keyspaces.has_resumed;
        // Load first, so that later calls do not write to the shared cache line.
        let is_first =
            !has_resumed.load(Ordering::Relaxed) && !has_resumed.swap(true, Ordering::Relaxed);
        if is_first && stored.as_ref().is_some_and(|catalog| catalog.unswept_count > 0) {
            self.start_sweep().await;
        }
        Ok(stored)
    }

    /// Reads the catalog, falling back to the last one written if its key does not exist.
    async fn catalog(&self) -> Result<Catalog, Error> {
        let stored = self.stored_catalog().await?;
        stored.map_or_else(|| fallback_catalog(&ApiState::of(self.node()).keyspaces.fallback), Ok)
    }

    /// Updates the catalog atomically and durably, because writes on other shards depend on it.
    async fn update_catalog<T: Send + 'static>(
        &self,
        change: impl Fn(&mut Catalog) -> Result<T, Error> + Send + 'static,
    ) -> Result<T, Error> {
        let fallback = Arc::clone(&ApiState::of(self.node()).keyspaces.fallback);
        let is_standalone = !self.is_replicated();
        let attempt = move |stored: Option<&[u8]>| {
            let mut catalog = stored.map_or_else(|| fallback_catalog(&fallback), Catalog::parse)?;
            let result = change(&mut catalog)?;
            let text = format!("{}\n{}", catalog.unswept_count, catalog.lines);
            if is_standalone {
                *fallback.lock().unwrap_or_else(PoisonError::into_inner) = Some(text.clone());
            }
            Ok((Update::Set(text.into_bytes(), Expiry::Never), Ok(result)))
        };
        let update = move |current: Current<'_>| {
            attempt(current.value).unwrap_or_else(|error: Error| (Update::Keep, Err(error)))
        };
        let result = self.update_with(CATALOG_KEY, update).await??;
        self.sync_logs().await.map(|_| result)
    }

    /// Starts a sweep, or makes the running sweep run again.
    async fn start_sweep(&self) {
        // Unlike a task's handle, this handle's calls fail at shutdown, which stops the sweep.
        let handle = Self::new(Caller::new(self.node())).with_level(Level::Linearizable);
        let run_sweeps = move |_| async move {
            let count = &ApiState::of(handle.node()).keyspaces.pending_sweeps;
            // If a sweep is running, its task picks up this request and this task exits.
            if count.fetch_add(1, Ordering::AcqRel) > 0 {
                return;
            }
            let mut requested = 1;
            while requested > 0 {
                match handle.sweep().await {
                    Ok(()) | Err(Error::Closed) => {}
                    Err(error) => tracing::warn!(
                        %error,
                        "keyspace sweep failed; it is retried at the next drop or restart"
                    ),
                }
                requested = count.fetch_sub(requested, Ordering::AcqRel) - requested;
            }
        };
        // This fails only at shutdown, and the catalog still records that a sweep is due.
        let _ = self.spawn_on(CATALOG_KEY, run_sweeps).await;
    }

    /// Deletes the keys of dropped keyspaces. The future is boxed because it is recursive: reading
    /// the catalog may start a sweep.
    fn sweep(&self) -> std::pin::Pin<Box<dyn Future<Output = Result<(), Error>> + '_>> {
        Box::pin(async {
            let due_count = self.catalog().await?.unswept_count;
            let mut keys = self.keys().prefix(KEY_PREFIX);
            loop {
                let mut batch_keys = Vec::new();
                while batch_keys.len() < SWEEP_BATCH
                    && let Some(key) = keys.next().await?
                {
                    batch_keys.push(key);
                }
                if batch_keys.is_empty() {
                    break;
                }
                let catalog = self.catalog().await?;
                batch_keys.retain(|key| catalog.is_garbage(key));
                if batch_keys.is_empty() {
                    continue;
                }
                // Make the drop durable before deleting keys, so that a crash cannot undo it.
                self.sync_logs().await?;
                let batch = self.batch();
                batch_keys.iter().for_each(|key| _ = batch.delete(key));
                batch.run().await.check()?;
            }
            // Make the deletions durable before the catalog records the sweep as done.
            self.sync_logs().await?;
            let record_sweep = move |catalog: &mut Catalog| {
                catalog.unswept_count = catalog.unswept_count.saturating_sub(due_count);
                Ok(())
            };
            self.update_catalog(record_sweep).await
        })
    }
}

fn fallback_catalog(fallback: &Mutex<Option<String>>) -> Result<Catalog, Error> {
    let fallback = fallback.lock().unwrap_or_else(PoisonError::into_inner);
    fallback.as_ref().map_or_else(|| Ok(Catalog::default()), |text| Catalog::parse(text.as_bytes()))
}

const fn has_own_durability(call: &Call) -> bool {
    matches!(call.operation(), Operation::StringWrite(StringWrite::SetWith(.., Some(_))))
}

/// The prefixes that the calls of one batch have used, so that they share the reads of the catalog.
#[derive(Default)]
pub(super) struct Prefixes(Vec<(Arc<str>, Effect, Vec<u8>)>);

impl Prefixes {
    /// Like [`Handle::resolve_in_keyspace`].
    pub(super) async fn resolve(
        &mut self,
        handle: &Handle,
        name: Arc<str>,
        call: &Call,
    ) -> Result<Call, Error> {
        let effect = call.operation().effect();
        // The prefix for a stronger effect also serves the weaker ones.
        let known = self.0.iter().rfind(|it| it.0 == name && it.1 >= effect);
        if let Some((.., prefix)) = known.filter(|_| !has_own_durability(call)) {
            return Ok(call.with_prefix(prefix));
        }
        let resolved = handle.resolve_in_keyspace(&name, call).await?;
        let prefix = resolved.key()[..resolved.key().len() - call.key().len()].to_vec();
        self.0.push((name, effect, prefix));
        Ok(resolved)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn catalog_is_bounded() {
        let mut catalog = Catalog::default();
        (0..256).for_each(|id| drop(catalog.add(&id.to_string(), id).unwrap()));
        assert_eq!(catalog.add("7", 999).unwrap(), b"gridkv:keyspace:0000000000000007:");
        let full = keyspace_error("the limit of 256 keyspaces is reached");
        assert_eq!(catalog.add("new", 999), Err(full));
        assert!(catalog.remove("7") && catalog.add("new", 999).is_ok());
        let text = b"0\n0000000000000001 x 0000000000000002 a\n0000000000000003 a\n";
        assert_eq!(Catalog::find_prefix(text, "a").unwrap(), b"gridkv:keyspace:0000000000000003:");
        assert_eq!(Catalog::find_prefix(text, "x"), None);
        assert!(catalog.is_garbage(b"gridkv:keyspace:0000000000000007:key"));
        assert!(!catalog.is_garbage(b"gridkv:keyspace:0000000000000008:key"));
    }

    #[test]
    fn overwritten_catalog_is_refused() {
        for bytes in [&b""[..], b"1", b"x\n", b"0\nshort\n", b"0\n\xff"] {
            assert!(Catalog::parse(bytes).is_err(), "{bytes:?}");
        }
    }
}
