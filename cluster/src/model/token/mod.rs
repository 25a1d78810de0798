//! Key placement: a key's slot, its token, and the shard that owns both.
//!
//! ```text
//!   63            50 49                                              0
//!  +----------------+-------------------------------------------------+
//!  | slot           | keyed hash of the whole key                     |   a token
//!  +----------------+-------------------------------------------------+
//! ```
//!
//! The slot is computed as in Redis Cluster: 14 bits of the CRC-16 of the key's hash tag. Keys with
//! the same hash tag share a slot, and therefore a shard, a core and a replica set. The remaining
//! bits come from XXH3-64 keyed with the [`TokenKey`], so clients cannot choose a key's position
//! within its slot. With [`DatabaseZero::Single`], all keys of database 0 have the same implicit tag.

mod crc16;
pub mod database;
pub mod hidden;
mod shard;
pub mod slot_set;

use std::fmt;
use std::sync::Arc;

use xxhash_rust::xxh3::{xxh3_64_with_secret, xxh3_64_with_seed};

use self::database::{Database, DatabaseZero};
pub use self::shard::{ShardId, ShardRange};

/// Number of slots, as in Redis Cluster.
pub const SLOT_COUNT: u16 = 1 << SLOT_BITS;

/// Number of bits in a slot number.
pub const SLOT_BITS: u32 = 14;

/// Number of token bits below the slot.
const HASH_BITS: u32 = 64 - SLOT_BITS;

/// Size of XXH3's default secret. XXH3 requires at least 136 bytes.
const SECRET_BYTES: usize = 192;

/// The slot that a Redis Cluster client computes from the name of a key.
///
/// The key is stored in the [`Slot`] of the same number only if it belongs to a sharded database 0,
/// so there is no conversion between the two types.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ClientSlot(u16);

impl ClientSlot {
    /// Returns the slot of a name. If the name has a hash tag, a non-empty substring between the
    /// first `{` and the next `}`, only the tag is hashed (Redis Cluster specification, "Hash tags").
    #[must_use]
    #[inline]
    pub fn for_key(name: &[u8]) -> Self {
        Self(Slot::for_tag(hash_tag(name)).0)
    }

    /// Returns the slot number, which is below [`SLOT_COUNT`].
    #[must_use]
    pub const fn number(self) -> u16 {
        self.0
    }
}

/// One of the [`SLOT_COUNT`] slots in which keys are stored, the unit of all range-based decisions
/// and counts. [`TokenKey::slot`] and [`DatabaseZero::slot`] compute it. See also [`ClientSlot`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Slot(u16);

impl Slot {
    /// Returns the slot with this number, or `None` unless it is below [`SLOT_COUNT`].
    #[must_use]
    pub const fn new(number: u16) -> Option<Self> {
        if number < SLOT_COUNT { Some(Self(number)) } else { None }
    }

    #[inline]
    fn for_tag(tag: &[u8]) -> Self {
        Self(crc16::crc16(tag) & (SLOT_COUNT - 1))
    }

    /// Returns the slot number, which is below [`SLOT_COUNT`].
    #[must_use]
    pub const fn number(self) -> u16 {
        self.0
    }

    /// Returns the first token of the slot.
    #[must_use]
    pub const fn first(self) -> Token {
        Token((self.0 as u64) << HASH_BITS)
    }

    /// Returns the last token of the slot.
    #[must_use]
    pub const fn last(self) -> Token {
        Token(self.first().0 | ((1 << HASH_BITS) - 1))
    }

    /// Iterates over all slots in order.
    pub fn all() -> impl Iterator<Item = Self> {
        (0..SLOT_COUNT).map(Self)
    }
}

impl fmt::Display for Slot {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.0)
    }
}

/// Returns the part of a key that determines its slot.
#[inline]
#[must_use]
pub fn hash_tag(key: &[u8]) -> &[u8] {
    if has_brace(key) { find_hash_tag(key) } else { key }
}

fn find_hash_tag(key: &[u8]) -> &[u8] {
    let Some(open) = key.iter().position(|byte| *byte == b'{') else { return key };
    let after_brace = &key[open + 1..];
    match after_brace.iter().position(|byte| *byte == b'}') {
        Some(0) | None => key,
        Some(len) => &after_brace[..len],
    }
}

/// Returns true if the key contains `{`. It tests eight bytes at a time (Warren, "Hacker's
/// Delight", section 6-1).
#[inline]
fn has_brace(key: &[u8]) -> bool {
    let is_in = |word: &[u8; 8]| {
        let splat = |byte| u64::from_ne_bytes([byte; 8]);
        let word = u64::from_ne_bytes(*word) ^ splat(b'{');
        word.wrapping_sub(splat(1)) & !word & splat(0x80) != 0
    };
    match key.last_chunk() {
        Some(last) => is_in(last) || key[..key.len() - 1].as_chunks().0.iter().any(is_in),
        None => key.contains(&b'{'),
    }
}

/// A position in the token space: a 14-bit slot followed by 50 bits of a keyed hash.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct Token(pub u64);

impl Token {
    /// The first token.
    pub const MIN: Self = Self(0);
    /// The last token.
    pub const MAX: Self = Self(u64::MAX);

    /// Returns the slot that contains the token.
    #[must_use]
    #[inline]
    pub const fn slot(self) -> Slot {
        Slot((self.0 >> HASH_BITS) as u16)
    }

    /// Returns the next token, or `None` after [`Token::MAX`].
    #[must_use]
    pub const fn next(self) -> Option<Self> {
        match self.0.checked_add(1) {
            Some(token) => Some(Self(token)),
            None => None,
        }
    }
}

/// The secret from which tokens are computed: one per data directory, or one per cluster. Cheap to
/// clone.
///
/// Unkeyed XXH3-64 is easy to attack: its authors document unlimited collisions for inputs of 17 to
/// 240 bytes. With an unknown secret, clients cannot predict which keys have nearby tokens.
#[derive(Clone, PartialEq, Eq)]
pub struct TokenKey(Arc<KeyMaterial>);

/// The secret and the hash parameters derived from it.
#[derive(PartialEq, Eq)]
struct KeyMaterial {
    secret: [u8; TokenKey::BYTES],
    /// The secret for XXH3.
    hash_secret: [u8; SECRET_BYTES],
    seed: u64,
    id: u64,
    database_zero: DatabaseZero,
}

impl TokenKey {
    /// Size of the secret in bytes.
    pub const BYTES: usize = 16;

    /// Derives the key from a secret, which should be random.
    #[must_use]
    pub fn new(secret: [u8; Self::BYTES]) -> Self {
        let mut hasher = blake3::Hasher::new_derive_key("gridkv 2026 tokens");
        hasher.update(&secret);
        let mut output = hasher.finalize_xof();
        let (mut hash_secret, mut seed, mut id) = ([0; SECRET_BYTES], [0; 8], [0; 8]);
        output.fill(&mut hash_secret);
        output.fill(&mut seed);
        output.fill(&mut id);
        let (seed, id) = (u64::from_le_bytes(seed), u64::from_le_bytes(id));
        let database_zero = DatabaseZero::of_secret(&secret);
        Self(Arc::new(KeyMaterial { secret, hash_secret, seed, id, database_zero }))
    }

    /// Returns the secret from which the key was derived.
    #[must_use]
    pub fn secret(&self) -> [u8; Self::BYTES] {
        self.0.secret
    }

    /// Returns an identifier for the key that does not reveal the secret.
    #[must_use]
    pub fn id(&self) -> u64 {
        self.0.id
    }

    /// Returns the placement of database 0.
    #[must_use]
    #[inline]
    pub fn database_zero(&self) -> DatabaseZero {
        self.0.database_zero
    }

    /// Returns the slot of all keys of `database`, or `None` if it is sharded.
    #[must_use]
    pub fn database_slot(&self, database: Database) -> Option<Slot> {
        self.is_tagged(database.prefix()).then(|| self.slot(database.prefix()))
    }

    /// Returns the bytes that determine the slot of a stored key.
    #[must_use]
    #[inline]
    pub fn hash_tag<'k>(&self, key: &'k [u8]) -> &'k [u8] {
        self.database_zero().hash_tag(key)
    }

    /// Returns true if a stored key has a hash tag, of its own or of its database.
    #[must_use]
    #[inline]
    pub fn is_tagged(&self, key: &[u8]) -> bool {
        self.database_zero().has_implicit_tag(key) || hash_tag(key).len() < key.len()
    }

    /// Returns the slot of a stored key.
    #[must_use]
    #[inline]
    pub fn slot(&self, key: &[u8]) -> Slot {
        self.database_zero().slot(key)
    }

    /// Returns the token of a database key.
    #[must_use]
    #[inline]
    pub fn token(&self, key: &[u8]) -> Token {
        self.token_with_tag(key, self.hash_tag(key))
    }

    /// Like [`TokenKey::token`], but returns `None` for a [reserved](database::is_reserved) key.
    /// The check costs nothing for a key without a brace.
    #[must_use]
    #[inline]
    pub fn unreserved_token(&self, key: &[u8]) -> Option<Token> {
        let tag = match has_brace(key) {
            true if database::is_reserved(key) => return None,
            _ if self.database_zero() == DatabaseZero::Single => DatabaseZero::TAG,
            true => find_hash_tag(key),
            false => key,
        };
        Some(self.token_with_tag(key, tag))
    }

    #[inline(always)]
    fn token_with_tag(&self, key: &[u8], tag: &[u8]) -> Token {
        let hash = xxh3_64_with_secret(key, &self.0.hash_secret);
        Token(Slot::for_tag(tag).first().0 | hash >> SLOT_BITS)
    }

    /// Like [`TokenKey::token`], for a key whose slot is already known.
    #[must_use]
    #[inline]
    pub fn token_in_slot(&self, slot: Slot, key: &[u8]) -> Token {
        Token(slot.first().0 | xxh3_64_with_secret(key, &self.0.hash_secret) >> SLOT_BITS)
    }

    /// Returns a second, independent hash of a database key, which distinguishes keys with the same
    /// token.
    #[must_use]
    #[inline]
    pub fn fingerprint(&self, key: &[u8]) -> u64 {
        xxh3_64_with_seed(key, self.0.seed)
    }
}

impl fmt::Debug for TokenKey {
    /// The secret must not appear in logs.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("TokenKey(..)")
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn slots_are_those_of_redis_cluster() {
        // From the specification, and from `CLUSTER KEYSLOT` of valkey 8.
        for (key, slot) in [
            (&b"123456789"[..], 0x31c3),
            (b"", 0),
            (b"foo", 12_182),
            (b"somekey", 11_058),
            (b"foo{hash_tag}", 2_515),
            (b"bar{hash_tag}", 2_515),
        ] {
            assert_eq!(ClientSlot::for_key(key).number(), slot, "{}", String::from_utf8_lossy(key));
        }
        assert_eq!(
            ClientSlot::for_key(b"{user1000}.following"),
            ClientSlot::for_key(b"{user1000}.followers")
        );
        assert_eq!(
            ClientSlot::for_key(b"foo{}{bar}"),
            ClientSlot(crc16::crc16(b"foo{}{bar}") & 0x3fff)
        );
        assert_eq!(ClientSlot::for_key(b"foo{{bar}}zap"), ClientSlot::for_key(b"{bar"));
        assert_eq!(ClientSlot::for_key(b"foo{bar}{zap}"), ClientSlot::for_key(b"bar"));
        assert_eq!(ClientSlot::for_key(b"{open"), ClientSlot(crc16::crc16(b"{open") & 0x3fff));
    }

    #[test]
    fn token_begins_with_the_slot_of_its_key() {
        let key = TokenKey::new([7; 16]);
        for number in 0..1_000_u32 {
            let name = format!("user:{{{}}}:{number}", number % 7);
            let token = key.token(name.as_bytes());
            assert_eq!(token.slot().number(), ClientSlot::for_key(name.as_bytes()).number());
            assert!((token.slot().first()..=token.slot().last()).contains(&token));
        }
    }

    #[test]
    fn tokens_differ_within_tags_and_between_secrets() {
        let (one, other) = (TokenKey::new([1; 16]), TokenKey::new([2; 16]));
        let keys: Vec<String> = (0..10_000).map(|number| format!("{{tag}}{number}")).collect();
        let tokens = |key: &TokenKey| -> BTreeSet<Token> {
            keys.iter().map(|name| key.token(name.as_bytes())).collect()
        };
        assert_eq!(tokens(&one).len(), keys.len());
        assert!(tokens(&one).is_disjoint(&tokens(&other)));
        assert_ne!(one.id(), other.id());
        assert_eq!(format!("{one:?}"), "TokenKey(..)");
    }

    /// XXH3-64 multiplies pairs of words after mixing them with its secret. If one word equals the
    /// corresponding word of the default secret, the product is zero regardless of the other.
    #[test]
    fn secret_separates_colliding_keys() {
        let colliding = collisions(10_000);
        let plain: BTreeSet<u64> =
            colliding.iter().map(|key| xxhash_rust::xxh3::xxh3_64(key)).collect();
        assert_eq!(plain.len(), 1, "they collide in plain XXH3-64");
        let key = TokenKey::new([3; 16]);
        let tokens: BTreeSet<u64> =
            colliding.iter().map(|name| key.token(name).0 << SLOT_BITS).collect();
        assert_eq!(tokens.len(), colliding.len());
    }

    /// Returns 32-byte keys that collide under XXH3-64 because they start with the default secret's
    /// first word.
    fn collisions(count: u64) -> Vec<Vec<u8>> {
        let first_word = [0xb8, 0xfe, 0x6c, 0x39, 0x23, 0xa4, 0x4b, 0xbe];
        let key = |number: u64| [first_word, number.to_le_bytes(), [7; 8], [9; 8]].concat();
        (0..count).map(key).collect()
    }

    #[test]
    fn brace_is_found_at_every_position() {
        for len in 0..40 {
            assert!(!has_brace(&vec![b'z'; len]));
            for position in 0..len {
                let mut key = vec![b'z'; len];
                key[position] = b'{';
                assert!(has_brace(&key), "{position} of {len}");
            }
        }
    }
}
