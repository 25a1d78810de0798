//! Key tracking for the client-side caches of one core's clients: the keys that each client has
//! read, and the prefixes that it subscribes to.
//!
//! A key is recorded before its read is dispatched, so no change after the read can be missed. A change
//! whose invalidation overtakes the reply may precede the read, so the key then stays tracked. Only
//! a 64-bit keyed hash is stored, because an invalidation carries its key. As in Valkey, keys are
//! tracked by name, regardless of their database.

use std::collections::{BTreeMap, BTreeSet};

use gridkv_cluster::model::token::database::name_of;
use gridkv_cluster::wire::pubsub::Entry;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::router::ClientRef;

/// The keys for which a client receives invalidations.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Mode {
    /// All keys that the client has read.
    #[default]
    Reads,
    /// Keys read after `CLIENT CACHING YES`.
    OptIn,
    /// All keys read, except after `CLIENT CACHING NO`.
    OptOut,
    /// All keys that match the client's prefixes.
    Broadcast,
}

/// The options of `CLIENT TRACKING ON`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Options {
    /// The tracking mode.
    pub mode: Mode,
    /// The prefixes for [`Mode::Broadcast`]. None is a prefix of another.
    pub prefixes: BTreeSet<Vec<u8>>,
    /// True if the client receives no invalidations for its own writes.
    pub skips_own_writes: bool,
    /// The client that receives the invalidations instead.
    pub redirect: Option<ClientRef>,
}

/// The tracking clients of a core, by ID. `C` is the driver's state for each client.
#[derive(Debug)]
pub struct TrackingTable<C> {
    seed: u64,
    clients: BTreeMap<u64, (Options, C)>,
    /// Pairs of a key hash and a client that has read the key. Entries of departed clients remain
    /// until the key changes. A pair takes about 30 bytes.
    reads: BTreeSet<(u64, u64)>,
    /// The number of distinct hashes in `reads`.
    key_count: usize,
    prefixes: BTreeMap<Vec<u8>, BTreeSet<u64>>,
}

impl<C> TrackingTable<C> {
    /// Creates an empty table. `seed` keys the hashes.
    pub const fn new(seed: u64) -> Self {
        Self {
            seed,
            clients: BTreeMap::new(),
            reads: BTreeSet::new(),
            key_count: 0,
            prefixes: BTreeMap::new(),
        }
    }

    /// Returns the options of a tracking client.
    pub fn get(&self, client: u64) -> Option<&(Options, C)> {
        self.clients.get(&client)
    }

    /// Returns the numbers of clients, tracked keys, tracked reads and prefixes.
    pub fn counts(&self) -> [usize; 4] {
        [self.clients.len(), self.key_count, self.reads.len(), self.prefixes.len()]
    }

    /// Adds a client or replaces its options. The new prefixes must include the previous ones.
    pub fn insert(&mut self, client: u64, options: Options, state: C) {
        for prefix in &options.prefixes {
            self.prefixes.entry(prefix.clone()).or_default().insert(client);
        }
        self.clients.insert(client, (options, state));
    }

    /// Removes a client. Returns true if it was tracking.
    pub fn remove(&mut self, client: u64) -> bool {
        let Some((options, _)) = self.clients.remove(&client) else { return false };
        for prefix in &options.prefixes {
            let clients = self.prefixes.get_mut(prefix).expect("a prefix has its clients");
            clients.remove(&client);
            if clients.is_empty() {
                self.prefixes.remove(prefix);
            }
        }
        if self.clients.is_empty() {
            self.clear();
        }
        true
    }

    /// Records that a client is about to read a key.
    pub fn on_read(&mut self, client: u64, key: &[u8]) {
        let hash = xxh3_64_with_seed(name_of(key), self.seed);
        self.key_count += usize::from(!self.is_tracked(hash));
        self.reads.insert((hash, client));
    }

    fn is_tracked(&self, hash: u64) -> bool {
        self.reads.range((hash, 0)..).next().is_some_and(|it| it.0 == hash)
    }

    /// Returns true if the table has more than `read_count_max` reads, so that
    /// [`TrackingTable::clear`] must be called. Zero means no limit.
    #[inline]
    pub fn is_over_limit(&self, read_count_max: usize) -> bool {
        self.reads.len() > read_count_max && read_count_max > 0
    }

    /// Forgets all reads. The caches of all clients must be flushed.
    pub fn clear(&mut self) {
        self.reads.clear();
        self.key_count = 0;
    }

    /// Calls `notify` with each affected client and the keys that it must drop. `None` means all
    /// keys. A broadcast passes stored keys, which identify their databases, instead of names.
    ///
    /// `notify` returns true if the invalidation may overtake the reply to a read, in which case its key stays tracked.
    pub fn invalidate(
        &mut self,
        entries: &[u8],
        mut notify: impl FnMut(u64, &(Options, C), Option<&[&[u8]]>) -> bool,
    ) {
        if Entry::decode_all(entries).any(|entry| entry == Entry::Flushed) {
            let clients = self.clients.iter();
            let readers: BTreeSet<_> =
                clients.filter(|(id, it)| notify(**id, it, None)).map(|it| *it.0).collect();
            if readers.len() < self.clients.len() {
                self.reads.retain(|(_, client)| readers.contains(client));
                self.key_count = self.reads.iter().map(|it| it.0).collect::<BTreeSet<_>>().len();
            }
            return;
        }
        let mut changed = Vec::new();
        for entry in Entry::decode_all(entries) {
            let Entry::Changed { key: stored, writer } = entry else { continue };
            let key = name_of(stored);
            let hash = xxh3_64_with_seed(key, self.seed);
            let is_used_up = |&(_, client): &(u64, u64)| match self.clients.get(&client) {
                // A client that is not notified of its own write may keep caching the key.
                Some((options, _)) if client == writer && options.skips_own_writes => false,
                Some(tracker @ (options, _)) if options.mode != Mode::Broadcast => {
                    !notify(client, tracker, Some(&[key]))
                }
                _ => true,
            };
            let count = self.reads.extract_if((hash, 0)..=(hash, u64::MAX), is_used_up).count();
            self.key_count -= usize::from(count > 0 && !self.is_tracked(hash));
            if !self.prefixes.is_empty() {
                changed.push((key, stored, writer));
            }
        }
        self.notify_prefixes(changed, notify);
    }

    /// Notifies the clients in [`Mode::Broadcast`]. `changed` holds names, stored keys and writers.
    fn notify_prefixes(
        &self,
        mut changed: Vec<(&[u8], &[u8], u64)>,
        mut notify: impl FnMut(u64, &(Options, C), Option<&[&[u8]]>) -> bool,
    ) {
        // Sorting makes the keys with a common prefix adjacent.
        changed.sort_unstable();
        let mut keys = Vec::new();
        for (prefix, clients) in &self.prefixes {
            let from = &changed[changed.partition_point(|(key, ..)| *key < &prefix[..])..];
            let matching = &from[..from.partition_point(|(key, ..)| key.starts_with(prefix))];
            for client in clients.iter().take_while(|_| !matching.is_empty()) {
                let tracker @ (options, _) = &self.clients[client];
                let is_skipped = |writer: &u64| writer == client && options.skips_own_writes;
                let notified = matching.iter().filter(|(.., writer)| !is_skipped(writer));
                keys.clear();
                keys.extend(notified.map(|(_, stored, _)| *stored));
                keys.dedup();
                if !keys.is_empty() {
                    notify(*client, tracker, Some(&keys));
                }
            }
        }
    }
}
