//! Numbered databases. Database 0 stores its keys under their own names. The others add a prefix:
//!
//! ```text
//!  | 0xfe "gridkv{db" | number, one hexadecimal digit | "}" | name |
//! ```
//!
//! The prefix contains the first hash tag of the key, so each of these databases is in one slot.
//! Storage and replication treat their keys like any other tagged keys.
//!
//! # Invariants
//!
//! - No name that a client supplies [is reserved](is_reserved). A key therefore has one name in one
//!   database, and [`name_of`] leaves a name unchanged.

use super::{Slot, hash_tag, hidden};

const PREFIX_BYTES: usize = 12;

/// The bytes before the number. The first differs from that of a hidden key in its lowest bit.
const STEM: &[u8; 10] = b"\xfegridkv{db";

static PREFIXES: [[u8; PREFIX_BYTES]; Database::COUNT] = {
    let (mut prefixes, mut number) = ([[b'}'; _]; _], 0);
    while number < Database::COUNT {
        let (stem, rest) = <[u8]>::split_at_mut(&mut prefixes[number], STEM.len());
        stem.copy_from_slice(STEM);
        rest[0] = b"0123456789abcdef"[number];
        number += 1;
    }
    prefixes
};

/// The placement of database 0. It is a property of the [`TokenKey`](super::TokenKey).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum DatabaseZero {
    /// Keys are spread over all slots, as in Redis Cluster.
    #[default]
    Sharded,
    /// All keys are in one slot, like those of any other database.
    Single,
}

impl DatabaseZero {
    /// The start of a token secret that selects [`DatabaseZero::Single`]. The secret is stored
    /// wherever keys are placed: in data directories, snapshots and the topology.
    const MARK: &[u8; 6] = b"single";
    /// The hash tag that all keys of a single database 0 implicitly have.
    pub(super) const TAG: &[u8] = b"db0";

    /// Returns the placement that a token secret selects.
    #[must_use]
    pub fn of_secret(secret: &[u8; 16]) -> Self {
        if secret.starts_with(Self::MARK) { Self::Single } else { Self::Sharded }
    }

    /// Turns random bytes into a token secret with this placement. At least 80 bits stay random.
    #[must_use]
    pub fn secret(self, mut random: [u8; 16]) -> [u8; 16] {
        match self {
            Self::Single => random[..Self::MARK.len()].copy_from_slice(Self::MARK),
            Self::Sharded => random[0] |= 0x80,
        }
        random
    }

    /// Returns the slot in which a key is stored under this placement. `key` includes the prefix of
    /// its database.
    #[must_use]
    #[inline]
    pub fn slot(self, key: &[u8]) -> Slot {
        Slot::for_tag(self.hash_tag(key))
    }

    #[inline(always)]
    pub(super) fn hash_tag(self, key: &[u8]) -> &[u8] {
        if self.has_implicit_tag(key) { Self::TAG } else { hash_tag(key) }
    }

    #[inline(always)]
    pub(super) fn has_implicit_tag(self, key: &[u8]) -> bool {
        self == Self::Single && (!is_reserved(key) || key == NAMELESS_KEY)
    }

    /// Returns the value of the option `database_0`.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Sharded => "sharded",
            Self::Single => "single",
        }
    }
}

/// A key of database 0 that no client can name.
pub const NAMELESS_KEY: &[u8] = STEM.split_at(hidden::PREFIX.len()).0;

/// The number of a database, as in `SELECT`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Database(u8);

impl Database {
    /// The number of databases.
    pub const COUNT: usize = 16;

    /// The database of a new connection. See [`DatabaseZero`] for its slots.
    pub const ZERO: Self = Self(0);

    /// Returns the database with this number, or `None` unless it is below [`Database::COUNT`].
    #[must_use]
    pub fn new(number: impl TryInto<u8>) -> Option<Self> {
        number.try_into().ok().map(Self).filter(|it| it.index() < Self::COUNT)
    }

    /// Iterates over all databases, in order.
    pub fn all() -> impl Iterator<Item = Self> {
        (0..Self::COUNT).filter_map(Self::new)
    }

    /// Iterates over the databases other than 0.
    pub fn numbered() -> impl Iterator<Item = Self> {
        Self::all().skip(1)
    }

    /// Returns the database of a stored key.
    #[must_use]
    pub fn of(key: &[u8]) -> Self {
        match key.strip_prefix(STEM) {
            Some([digit @ b'1'..=b'9', b'}', ..]) => Self(digit - b'0'),
            Some([digit @ b'a'..=b'f', b'}', ..]) => Self(digit - b'a' + 10),
            _ => Self::ZERO,
        }
    }

    /// Returns the number, for a message or a file.
    #[must_use]
    pub const fn number(self) -> u8 {
        self.0
    }

    /// Returns the number, as an index.
    #[must_use]
    pub const fn index(self) -> usize {
        self.0 as usize
    }

    /// Returns the bytes that precede the name in a stored key.
    #[must_use]
    pub fn prefix(self) -> &'static [u8] {
        if self == Self::ZERO { &[] } else { &PREFIXES[self.index()] }
    }

    /// Returns the stored key for `name`.
    #[must_use]
    pub fn key(self, name: &[u8]) -> Vec<u8> {
        [self.prefix(), name].concat()
    }

    /// Returns true if a client of this database can refer to the stored `key`.
    #[must_use]
    pub fn contains(self, key: &[u8]) -> bool {
        key.strip_prefix(self.prefix()).is_some_and(|name| !is_reserved(name))
    }

    /// Returns the slot of all keys, or `None` for database 0.
    #[must_use]
    pub fn slot(self) -> Option<Slot> {
        (self != Self::ZERO).then(|| Slot::for_tag(hash_tag(self.prefix())))
    }
}

/// Returns the name of a stored key within its database.
#[must_use]
pub fn name_of(key: &[u8]) -> &[u8] {
    &key[Database::of(key).prefix().len()..]
}

/// A stored key in the form in which logs, messages and reports show it.
///
/// It is displayed as `"name"` or `"name" in database 2`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeyLabel {
    /// The database of the key.
    pub database: Database,
    /// The name in printable ASCII, with escapes for other bytes. It is `(internal)` for a hidden
    /// record, and for the key that places a request without keys.
    pub name: String,
}

impl KeyLabel {
    /// Describes a stored key.
    #[must_use]
    pub fn of(key: &[u8]) -> Self {
        let name = match name_of(key) {
            name if is_reserved(name) => "(internal)".to_owned(),
            name => name.escape_ascii().to_string(),
        };
        Self { database: Database::of(key), name }
    }
}

impl std::fmt::Display for KeyLabel {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self.database {
            Database::ZERO => write!(f, "\"{}\"", self.name),
            Database(number) => write!(f, "\"{}\" in database {number}", self.name),
        }
    }
}

/// Returns true if `name` starts like a hidden key or a key of a numbered database.
#[must_use]
#[inline]
pub fn is_reserved(name: &[u8]) -> bool {
    name.first_chunk()
        .is_some_and(|it| u64::from_le_bytes(*it) | 1 == u64::from_le_bytes(*hidden::PREFIX))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn single_database_zero_has_its_own_slot() {
        let tokens = crate::TokenKey::new(DatabaseZero::Single.secret([7; 16]));
        let slot = tokens.database_slot(Database::ZERO).unwrap();
        for key in [&b""[..], b"key", b"{tag}key", b"{db1}key", NAMELESS_KEY] {
            assert_eq!((tokens.token(key).slot(), tokens.is_tagged(key)), (slot, true));
        }
        assert_eq!(tokens.unreserved_token(b"{tag}key"), Some(tokens.token(b"{tag}key")));
        for database in Database::numbered() {
            let other = database.slot().filter(|it| *it != slot).unwrap();
            assert_eq!(
                [database.key(b"k"), hidden::key(other, b"k")].map(|it| tokens.slot(&it)),
                [other; 2]
            );
        }
    }

    #[test]
    fn label_has_no_internal_prefix() {
        let label = |key: &[u8]| KeyLabel::of(key).to_string();
        assert_eq!(label(b"a\n\xff"), r#""a\n\xff""#);
        assert_eq!(label(&Database(12).key(b"jobs")), r#""jobs" in database 12"#);
        assert_eq!(label(&Database(1).key(hidden::PREFIX)), r#""(internal)" in database 1"#);
        for key in [NAMELESS_KEY, &hidden::key(DatabaseZero::Sharded.slot(b"k"), b"page")] {
            assert_eq!(label(key), r#""(internal)""#);
        }
    }

    #[test]
    fn key_has_one_database_and_slot() {
        for database in Database::numbered() {
            let key = database.key(b"{tag}name");
            assert_eq!((Database::of(&key), name_of(&key)), (database, &b"{tag}name"[..]));
            assert_eq!(Some(DatabaseZero::Sharded.slot(&key)), database.slot());
            assert!(!hidden::is_hidden(&key) && !Database::ZERO.contains(&key));
            assert_eq!(Database::numbered().filter(|it| it.slot() == database.slot()).count(), 1);
        }
        assert_eq!(Database(10).key(b"k"), b"\xfegridkv{dba}k");
    }
}
