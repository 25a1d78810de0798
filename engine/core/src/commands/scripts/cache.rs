//! Maps script digests to their sources. A node has one registry, and each core caches its lookups,
//! so a known script costs neither a lock nor a SHA-1 computation.

use std::borrow::Cow;
use std::collections::{BTreeMap, VecDeque};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use crate::program::digest;
use crate::resp::failure::Failure;

/// Maximum total size of the registered scripts, in bytes. The oldest are evicted first.
const SCRIPT_BYTES_MAX: usize = 16 << 20;
/// Maximum number of scripts that [`ScriptRegistry::take_recent`] returns.
const RECENT_COUNT_MAX: usize = 500;
/// The length of a SHA-1 in hexadecimal.
const DIGEST_LEN: usize = 40;

/// The scripts known to a node.
#[derive(Debug, Default)]
pub struct ScriptRegistry {
    sources: Mutex<Sources>,
    /// Incremented whenever scripts are removed.
    generation: AtomicU64,
}

#[derive(Debug, Default)]
struct Sources {
    by_digest: BTreeMap<Vec<u8>, Arc<[u8]>>,
    /// Oldest first.
    digests: VecDeque<Vec<u8>>,
    bytes: usize,
    /// The digests of the latest scripts from clients of this node, newest first.
    recent: VecDeque<Vec<u8>>,
}

impl ScriptRegistry {
    fn sources(&self) -> MutexGuard<'_, Sources> {
        self.sources.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Registers a script from a client of this node, and returns its digest.
    fn add(&self, source: &Arc<[u8]>) -> Vec<u8> {
        let digest = self.insert(source);
        let recent = &mut self.sources().recent;
        recent.truncate(RECENT_COUNT_MAX - 1);
        recent.push_front(digest.clone());
        digest
    }

    /// Returns the latest scripts that clients have added since the last call, oldest first.
    pub fn take_recent(&self) -> Vec<Arc<[u8]>> {
        let Sources { recent, by_digest, .. } = &mut *self.sources();
        recent.drain(..).rev().filter_map(|digest| by_digest.get(&digest).cloned()).collect()
    }

    /// Registers a script for all cores, and returns its digest.
    pub fn insert(&self, source: &Arc<[u8]>) -> Vec<u8> {
        let digest = digest(source).into_bytes();
        let mut sources = self.sources();
        if sources.by_digest.insert(digest.clone(), Arc::clone(source)).is_none() {
            sources.bytes += source.len();
            sources.digests.push_back(digest.clone());
        }
        while sources.bytes > SCRIPT_BYTES_MAX
            && let Some(oldest) = sources.digests.pop_front()
        {
            sources.bytes -= sources.by_digest.remove(&oldest).map_or(0, |source| source.len());
            self.generation.fetch_add(1, Ordering::Release);
        }
        digest
    }

    /// Returns the number of scripts, and the total size of their sources in bytes.
    pub fn usage(&self) -> (usize, usize) {
        let sources = self.sources();
        (sources.by_digest.len(), sources.bytes)
    }

    /// Removes all scripts, on all cores.
    pub fn clear(&self) {
        *self.sources() = Sources::default();
        self.generation.fetch_add(1, Ordering::Release);
    }
}

/// One core's cache of the registry.
#[derive(Debug, Default)]
pub struct ScriptCache {
    generation: u64,
    by_digest: BTreeMap<Vec<u8>, Arc<[u8]>>,
    /// The digests of the scripts that this core has registered.
    registered: BTreeMap<Arc<[u8]>, Vec<u8>>,
}

impl ScriptCache {
    /// Registers a script for all cores.
    pub fn add(&mut self, registry: &ScriptRegistry, source: &[u8]) {
        self.invalidate_if_stale(registry);
        if !self.registered.contains_key(source) {
            let source = Arc::from(source);
            let digest = registry.add(&source);
            self.registered.insert(source, digest);
        }
    }

    /// Returns the digest of a script, which is computed only if this core has not registered it.
    pub fn digest_of(&self, source: &[u8]) -> Cow<'_, [u8]> {
        self.registered.get(source).map_or_else(|| digest(source).into_bytes().into(), Cow::from)
    }

    /// Returns the script with this digest, ignoring case, or fails with `NOSCRIPT`.
    pub fn find(&mut self, registry: &ScriptRegistry, digest: &[u8]) -> Result<Arc<[u8]>, Failure> {
        let unknown = || Failure::text("NOSCRIPT No matching script. Please use EVAL.");
        self.invalidate_if_stale(registry);
        if let Some(source) = self.by_digest.get(digest) {
            return Ok(Arc::clone(source));
        }
        let mut digest = <[u8; DIGEST_LEN]>::try_from(digest).map_err(|_| unknown())?;
        if digest.iter().any(u8::is_ascii_uppercase) {
            digest.make_ascii_lowercase();
            return self.find(registry, &digest);
        }
        // Copy the text, because cores that shared it would contend on its reference count.
        let source: Arc<[u8]> =
            registry.sources().by_digest.get(&digest[..]).ok_or_else(unknown)?[..].into();
        self.by_digest.insert(digest.to_vec(), Arc::clone(&source));
        Ok(source)
    }

    fn invalidate_if_stale(&mut self, registry: &ScriptRegistry) {
        let generation = registry.generation.load(Ordering::Acquire);
        if self.generation != generation {
            *self = Self { generation, ..Self::default() };
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[ignore = "slow"]
    fn caches_forget_what_the_registry_drops() {
        let registry = ScriptRegistry::default();
        let (mut one, mut other) = (ScriptCache::default(), ScriptCache::default());
        let name = digest(b"return 1").to_ascii_uppercase().into_bytes();
        let evict =
            |registry: &ScriptRegistry| _ = registry.add(&vec![b' '; SCRIPT_BYTES_MAX].into());
        for remove_scripts in [ScriptRegistry::clear, evict] {
            one.add(&registry, b"return 1");
            assert_eq!(*other.find(&registry, &name).unwrap(), *b"return 1");
            remove_scripts(&registry);
            assert!(other.find(&registry, &name).is_err());
        }
    }
}
