//! The near caches of one core's clients: who has read which key, and who wants all keys with a prefix.
//!
//! A key is noted here before its read is sent, so no change after the read can miss it. Only 64 bits of a keyed hash
//! are kept: an invalidation brings its key along.

use std::collections::{BTreeMap, BTreeSet};

use gridkv_cluster::wire::pubsub::Entry;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::router::ClientAt;

/// Most pairs of a key and a client on one core, of about 30 bytes each. Beyond it their caches are emptied.
pub const READ_COUNT_MAX: usize = 1 << 20;

/// The keys of which a client is told.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Mode {
    /// All that it has read.
    #[default]
    Reads,
    /// Those that it has read after `CLIENT CACHING YES`.
    OptIn,
    /// Those that it has read, unless after `CLIENT CACHING NO`.
    OptOut,
    /// All with its prefixes.
    Broadcast,
}

/// The options of `CLIENT TRACKING ON`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Options {
    /// Which keys.
    pub mode: Mode,
    /// For [`Mode::Broadcast`]; none begins with another.
    pub prefixes: BTreeSet<Vec<u8>>,
    /// The client is not told of its own writes.
    pub skips_own: bool,
    /// The client that is told in its place.
    pub redirect: Option<ClientAt>,
}

/// The clients of a core that have near caches, by their numbers. `C` is what the driver keeps with each.
#[derive(Debug)]
pub struct Trackers<C> {
    seed: u64,
    clients: BTreeMap<u64, (Options, C)>,
    /// Hashes of keys, each with a client that has read it. Clients that have left stay until the key changes.
    reads: BTreeSet<(u64, u64)>,
    prefixes: BTreeMap<Vec<u8>, BTreeSet<u64>>,
}

impl<C> Trackers<C> {
    /// `seed` keys the hashes.
    #[must_use]
    pub const fn new(seed: u64) -> Self {
        Self { seed, clients: BTreeMap::new(), reads: BTreeSet::new(), prefixes: BTreeMap::new() }
    }

    /// The options of a client that has a near cache.
    pub fn get(&self, client: u64) -> Option<&(Options, C)> {
        self.clients.get(&client)
    }

    /// The number of clients, of keys that they have read, and of prefixes.
    pub fn counts(&self) -> [usize; 3] {
        [self.clients.len(), self.reads.len(), self.prefixes.len()]
    }

    /// Adds a client, or gives it other options. Its prefixes must include the earlier ones.
    pub fn insert(&mut self, client: u64, options: Options, kept: C) {
        for prefix in &options.prefixes {
            self.prefixes.entry(prefix.clone()).or_default().insert(client);
        }
        self.clients.insert(client, (options, kept));
    }

    /// Returns whether the client had a near cache.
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
            self.reads.clear();
        }
        true
    }

    /// Notes that a client is about to read a key.
    pub fn on_read(&mut self, client: u64, key: &[u8]) {
        self.reads.insert((xxh3_64_with_seed(key, self.seed), client));
    }

    /// True when [`Trackers::flush`] is due.
    #[inline]
    pub fn is_overfull(&self) -> bool {
        self.reads.len() > READ_COUNT_MAX
    }

    /// Forgets all reads. Returns the clients, whose caches have to be emptied.
    pub fn flush(&mut self) -> Vec<u64> {
        self.reads.clear();
        self.clients.keys().copied().collect()
    }

    /// Calls `tell` with each client and the keys that it has to drop; `None` for all.
    pub fn invalidate(
        &mut self,
        entries: &[u8],
        mut tell: impl FnMut(u64, &(Options, C), Option<&[&[u8]]>),
    ) {
        if Entry::all(entries).any(|entry| entry == Entry::Flushed) {
            return self
                .flush()
                .into_iter()
                .for_each(|client| tell(client, &self.clients[&client], None));
        }
        let mut changed = Vec::new();
        for entry in Entry::all(entries) {
            let Entry::Changed { key, writer } = entry else { continue };
            let hash = xxh3_64_with_seed(key, self.seed);
            // A client that is not told of its write may keep the key.
            let is_silent = |client| {
                client == writer && self.clients.get(&client).is_some_and(|it| it.0.skips_own)
            };
            for (_, client) in
                self.reads.extract_if((hash, 0)..=(hash, u64::MAX), |it| !is_silent(it.1))
            {
                self.clients
                    .get(&client)
                    .filter(|its| its.0.mode != Mode::Broadcast)
                    .into_iter()
                    .for_each(|its| tell(client, its, Some(&[key])));
            }
            changed.extend((!self.prefixes.is_empty()).then_some((key, writer)));
        }
        changed.sort_unstable();
        let mut keys = Vec::new();
        for (prefix, clients) in &self.prefixes {
            let from = &changed[changed.partition_point(|(key, _)| *key < &prefix[..])..];
            let matching = &from[..from.partition_point(|(key, _)| key.starts_with(prefix))];
            for client in clients.iter().take_while(|_| !matching.is_empty()) {
                let its = &self.clients[client];
                keys.clear();
                keys.extend(
                    matching.iter().filter(|it| it.1 != *client || !its.0.skips_own).map(|it| it.0),
                );
                keys.dedup();
                if !keys.is_empty() {
                    tell(*client, its, Some(&keys));
                }
            }
        }
    }
}
