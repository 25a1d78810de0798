//! The catalog: the users, scripts and function libraries that every member keeps.
//!
//! They are not records, because a record is stored only on its replicas, is removed by a flush, and
//! cannot be read before a client has authenticated. The catalog is a state-based replicated map
//! (Shapiro et al., "Conflict-free Replicated Data Types", 2011). Two nodes reconcile it by passing
//! a [`Delta`] back and forth, and keep no state for the exchange.
//!
//! # Invariants
//!
//! - Of two entries with the same kind and name, the greater one is kept, in any order of arrival.
//! - A change is greater than every entry for its name that its node has seen, whatever the
//!   clocks show.
//! - Deleting or disabling a user starts a new generation. It therefore wins over changes that did
//!   not see it, and a node that receives only a later entry can tell that it has happened.
//! - Users, libraries and their tombstones are never dropped. Scripts are dropped oldest first.

#![allow(missing_docs, reason = "rkyv generates undocumented items")]

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use rkyv::{Archive, Deserialize, Serialize, rancor};
use xxhash_rust::xxh3::xxh3_64;

use crate::WallTime;
use crate::model::archive::read_owned;

/// A delta takes no further entries once it has this many bytes.
const DELTA_BYTES: usize = 256 << 10;
/// What a deletion adds to the generation.
const DELETION: u64 = 1 << 32;

/// The namespace of an entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Archive, Serialize, Deserialize)]
pub enum Kind {
    /// The rules of a user.
    User,
    /// Removes all scripts up to its version.
    ScriptFlush,
    /// The source of a script from `SCRIPT LOAD`, named by its digest.
    LoadedScript,
    /// The same from `EVAL`. These have their own limits, because some clients generate many.
    EvaluatedScript,
    /// The value of an option that `CONFIG SET` has changed for all members.
    Setting,
    /// A function library.
    Library,
}

impl Kind {
    /// Returns true if members store entries of this kind on disk.
    pub const fn is_durable(self) -> bool {
        matches!(self, Self::User | Self::Setting | Self::Library)
    }

    /// Returns the maximum number of entries, and of their bytes.
    const fn limits(self) -> (usize, usize) {
        match self {
            Self::User | Self::ScriptFlush | Self::Setting => (16_384, 4 << 20),
            Self::LoadedScript => (4_096, 8 << 20),
            Self::EvaluatedScript => (500, 4 << 20),
            Self::Library => (16_384, 20 << 20),
        }
    }
}

/// One definition. The order of the fields decides conflicts.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Archive, Serialize, Deserialize)]
pub struct Entry {
    pub kind: Kind,
    pub name: String,
    /// The number of times that the name has been deleted, in the upper half, and disabled, in the
    /// lower half. A deletion thus wins over a concurrent disabling.
    pub generation: u64,
    /// A hybrid logical clock, in microseconds.
    pub version: u64,
    /// `None` for a tombstone.
    pub value: Option<Vec<u8>>,
}

impl Entry {
    /// Marks the entry as one that disables its user.
    #[must_use]
    pub fn disabling(self) -> Self {
        Self { generation: self.generation.saturating_add(1), ..self }
    }

    /// Returns the number of times that the user has been disabled.
    pub const fn disabling_count(&self) -> u64 {
        self.generation % DELETION
    }

    fn bytes(&self) -> usize {
        self.name.len() + self.value.as_ref().map_or(0, Vec::len)
    }

    /// The hash is cryptographic, so that a crafted script cannot mask the change of a user.
    fn hash(&self) -> u64 {
        let mut hasher = blake3::Hasher::new();
        hasher.update(&[self.kind as u8, self.value.is_some().into()]);
        for number in [self.generation, self.version, self.name.len() as u64] {
            hasher.update(&number.to_le_bytes());
        }
        hasher.update(self.name.as_bytes()).update(self.value.as_deref().unwrap_or_default());
        xxh3_64(hasher.finalize().as_bytes())
    }
}

/// One step of a reconciliation, in either direction.
#[derive(Clone, Debug, Default, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct Delta {
    /// The sender's [`Catalog::digest`].
    pub digest: u64,
    /// The hashes of the sender's entries, once the digests are known to differ.
    pub inventory: Option<Vec<u64>>,
    /// Entries that the receiver lacks, users first.
    pub entries: Vec<Entry>,
    /// True if it lacks no others.
    pub is_complete: bool,
}

/// One node's copy of the catalog.
#[derive(Debug, Default)]
pub struct Catalog {
    /// Each entry with its hash.
    entries: BTreeMap<(Kind, String), (Entry, u64)>,
    digest: u64,
    latest_version: u64,
}

impl Catalog {
    /// Returns a hash of all entries, in constant time.
    pub const fn digest(&self) -> u64 {
        self.digest
    }

    /// Returns an entry, which may be a tombstone.
    pub fn get(&self, kind: Kind, name: &str) -> Option<&Entry> {
        self.entries.get(&(kind, name.to_owned())).map(|(entry, _)| entry)
    }

    /// Returns the entries of a kind, including tombstones, by name.
    pub fn all(&self, kind: Kind) -> impl Iterator<Item = &Entry> {
        let entries = self.entries.range((kind, String::new())..).map(|(_, (entry, _))| entry);
        entries.take_while(move |entry| entry.kind == kind)
    }

    /// Returns an entry that supersedes the current one when it is merged. `None` deletes the name.
    pub fn draft(
        &mut self,
        now: WallTime,
        kind: Kind,
        name: &str,
        value: Option<Vec<u8>>,
    ) -> Entry {
        let version =
            self.latest_version.saturating_add(1).max(now.as_millis().saturating_mul(1_000));
        self.latest_version = version;
        let generation = self.get(kind, name).map_or(0, |it| it.generation);
        let generation = generation.saturating_add(if value.is_none() { DELETION } else { 0 });
        Entry { kind, name: name.to_owned(), generation, version, value }
    }

    /// Like [`Catalog::draft`], for a user's change of its own rules. The entry has the lowest
    /// possible version, so that it loses against a concurrent revocation.
    pub fn draft_own(&self, name: &str, rules: Vec<u8>) -> Entry {
        let (generation, version) =
            self.get(Kind::User, name).map_or((0, 0), |it| (it.generation, it.version));
        let version = version.saturating_add(1);
        Entry { kind: Kind::User, name: name.to_owned(), generation, version, value: Some(rules) }
    }

    /// Returns true if entries of `kind` stay within its limits, or do not add to the excess. O(n).
    pub fn has_space_for(&self, kind: Kind, entries: &[Entry]) -> bool {
        let mut sizes: BTreeMap<_, _> = self.all(kind).map(|it| (&it.name, it.bytes())).collect();
        let (count_max, bytes_max) = kind.limits();
        let (count_max, bytes_max) =
            (count_max.max(sizes.len()), bytes_max.max(sizes.values().sum()));
        sizes.extend(entries.iter().map(|it| (&it.name, it.bytes())));
        sizes.len() <= count_max && sizes.values().sum::<usize>() <= bytes_max
    }

    /// Merges entries, and returns those that were new and are kept. O(n log n) if any is new.
    pub fn merge(&mut self, mut entries: Vec<Entry>) -> Vec<Entry> {
        entries.retain(|entry| {
            let is_new = self.get(entry.kind, &entry.name) < Some(entry);
            if is_new {
                self.latest_version = self.latest_version.max(entry.version);
                self.entries
                    .insert((entry.kind, entry.name.clone()), (entry.clone(), entry.hash()));
            }
            is_new
        });
        if !entries.is_empty() {
            self.drop_old_scripts(Kind::LoadedScript);
            self.drop_old_scripts(Kind::EvaluatedScript);
            let hashes = self.entries.values().flat_map(|(_, hash)| hash.to_le_bytes());
            self.digest = xxh3_64(&hashes.collect::<Vec<_>>());
            entries.retain(|entry| self.get(entry.kind, &entry.name) == Some(entry));
        }
        entries
    }

    fn drop_old_scripts(&mut self, kind: Kind) {
        let flushed = self.get(Kind::ScriptFlush, "").map_or(0, |it| it.version);
        let mut scripts: Vec<_> = self.all(kind).collect();
        scripts.sort_by_key(|it| Reverse(it.version));
        let ((count_max, bytes_max), mut bytes) = (kind.limits(), 0);
        let kept = scripts.iter().take(count_max).take_while(|it| {
            bytes += it.bytes();
            bytes <= bytes_max && it.version > flushed
        });
        let dropped: Vec<_> =
            scripts[kept.count()..].iter().map(|it| (kind, it.name.clone())).collect();
        for key in dropped {
            self.entries.remove(&key);
        }
    }

    /// Returns the next message for a peer. `received` is its last one, whose entries must have
    /// been merged. A complete request with a complete reply ends the exchange.
    pub fn delta(&self, received: Option<&Delta>) -> Delta {
        let is_complete = received.is_some_and(|it| it.digest == self.digest);
        let mut delta = Delta { digest: self.digest, is_complete, ..Delta::default() };
        let Some(received) = received.filter(|_| !is_complete) else { return delta };
        delta.inventory = Some(self.entries.values().map(|(_, hash)| *hash).collect());
        let Some(known) = &received.inventory else { return delta };
        let known: BTreeSet<_> = known.iter().collect();
        let missing = self.entries.values().filter(|(_, hash)| !known.contains(hash));
        let mut missing: Vec<_> = missing.map(|(entry, _)| entry).collect();
        missing.sort_by_key(|it| (it.kind, Reverse(it.version)));
        let mut bytes = 0;
        for entry in &missing {
            if bytes >= DELTA_BYTES {
                return delta;
            }
            bytes += size_of::<Entry>() + entry.bytes();
            delta.entries.push(Entry::clone(entry));
        }
        Delta { is_complete: true, ..delta }
    }

    /// Serializes the durable entries for a file: `| XXH3 of the rest, 8 | entries (rkyv) |`.
    pub fn encode_users(&self) -> Vec<u8> {
        let entries = self.entries.values().map(|(entry, _)| entry);
        let users: Vec<_> = entries.filter(|it| it.kind.is_durable()).cloned().collect();
        let bytes =
            rkyv::to_bytes::<rancor::Error>(&users).expect("writing into memory does not fail");
        [&xxh3_64(&bytes).to_le_bytes(), &bytes[..]].concat()
    }

    /// Parses such a file. Returns `None` if it is damaged.
    pub fn decode_users(bytes: &[u8]) -> Option<Vec<Entry>> {
        let parts = bytes.split_first_chunk();
        let (_, bytes) = parts.filter(|(sum, rest)| **sum == xxh3_64(rest).to_le_bytes())?;
        read_owned(bytes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn put(catalog: &mut Catalog, millis: u64, kind: Kind, name: &str, value: Option<&[u8]>) {
        let entry = catalog.draft(WallTime::from_millis(millis), kind, name, value.map(Vec::from));
        assert_eq!(catalog.merge(vec![entry]).len(), 1, "a local change takes effect");
    }

    fn reconcile([mut from, mut to]: [&mut Catalog; 2]) {
        let mut delta = from.delta(None);
        for _ in 0..200 {
            to.merge(std::mem::take(&mut delta.entries));
            if from.digest == to.digest {
                return assert_eq!(from.entries, to.entries);
            }
            delta = to.delta(Some(&delta));
            std::mem::swap(&mut from, &mut to);
        }
        panic!("the exchange does not end");
    }

    #[test]
    fn deletion_wins_over_a_later_concurrent_change() {
        let [a, b] = &mut <[Catalog; 2]>::default();
        put(a, 1, Kind::User, "u", Some(b"on"));
        reconcile([a, b]);
        put(a, 2, Kind::User, "u", None);
        put(b, 9, Kind::User, "u", Some(b"on +get"));
        reconcile([a, b]);
        assert_eq!(b.get(Kind::User, "u").unwrap().value, None);
        put(b, 0, Kind::User, "u", Some(b"off"));
        reconcile([a, b]);
        assert!(a.get(Kind::User, "u").unwrap().value.is_some());
    }

    #[test]
    fn disabling_wins_over_changes_but_not_over_deletion() {
        for (concurrent, expected) in [(Some(&b"on"[..]), Some(b"off".to_vec())), (None, None)] {
            let [a, b] = &mut <[Catalog; 2]>::default();
            let entry = a.draft(WallTime::from_millis(5), Kind::User, "u", Some(b"off".into()));
            a.merge(vec![entry.disabling()]);
            put(b, if concurrent.is_some() { 9 } else { 1 }, Kind::User, "u", concurrent);
            reconcile([a, b]);
            assert_eq!(b.get(Kind::User, "u").unwrap().value, expected);
        }
    }

    #[test]
    fn random_changes_converge_within_the_limits() {
        let (mut nodes, mut rng) = (<[Catalog; 3]>::default(), fastrand::Rng::with_seed(1));
        for _ in 0..600 {
            rng.shuffle(&mut nodes);
            let ([a, b, _], millis, name) = (&mut nodes, rng.u64(..50), rng.u8(..30).to_string());
            match rng.u8(..100) {
                0 => put(a, millis, Kind::ScriptFlush, "", Some(&[])),
                1..10 => reconcile([a, b]),
                10..60 => put(a, millis, Kind::User, &name, rng.bool().then_some(&[rng.u8(..)])),
                _ => put(
                    a,
                    millis,
                    Kind::EvaluatedScript,
                    &name,
                    Some(&vec![0; rng.usize(..500_000)]),
                ),
            }
            assert!(a.all(Kind::EvaluatedScript).map(Entry::bytes).sum::<usize>() <= 4 << 20);
        }
    }

    #[test]
    fn corrupted_deltas_cause_no_panic() {
        use crate::wire::call::Call;
        let (mut catalog, mut rng) = (Catalog::default(), fastrand::Rng::with_seed(1));
        put(&mut catalog, 1, Kind::User, "u", Some(b"on"));
        let empty = Delta { inventory: Some(Vec::new()), ..Delta::default() };
        let valid = Call::Catalog(Box::new(catalog.delta(Some(&empty)))).encode(1);
        for _ in 0..2_000 {
            let (mut bytes, byte) = (valid.clone(), [rng.u8(..4), u8::MAX][rng.usize(..2)]);
            bytes
                .iter_mut()
                .skip(rng.usize(..valid.len()))
                .take(rng.usize(1..=8))
                .for_each(|it| *it = byte);
            if let Ok((_, Call::Catalog(delta))) = Call::decode(&bytes) {
                catalog.merge(delta.entries.clone());
                catalog.delta(Some(&delta));
                catalog.draft(WallTime::EPOCH, Kind::User, "u", None);
            }
        }
    }

    #[test]
    fn damaged_file_is_rejected() {
        let mut catalog = Catalog::default();
        put(&mut catalog, 1, Kind::User, "u", Some(b"on"));
        let mut bytes = catalog.encode_users();
        assert_eq!(Catalog::decode_users(&bytes).unwrap().first(), catalog.get(Kind::User, "u"));
        bytes[8] ^= 1;
        assert_eq!(Catalog::decode_users(&bytes), None);
    }
}
