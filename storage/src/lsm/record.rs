//! The encoding of records and of the store's state in the LSM trees.
//!
//! ```text
//!  tree `records`:  token, 8 | key                      -> tag, 1 | mutation (`mutation::encode`)
//!  tree `values`:   the same                            -> value longer than INLINE_BYTES_MAX
//!  tree `expiries`: milliseconds, 8 | key in `records`  -> tag, 1 | mutation without its value
//!  tree `names`:    key                                 -> empty, or expiry in milliseconds, 8
//!  tree `heads`:    slot, 2                             -> head
//!  tree `undo`:     timestamp, 8                        -> the mutation that this write replaced
//!                   the same | 0                        -> the same, if `values` still has its value
//!  tree `state`:    a single key                        -> 14 integers of 8 | expiry sum, 16 | 2 of 8
//! ```
//!
//! Records are therefore sorted by token, and scanning them reads no large values. `names` holds
//! the live keys in key order, and is written only when a key is created or removed or its expiry
//! changes. Integers in keys are big-endian, so that numeric order matches byte order. A mutation
//! omits its key, which is already in the tree key. The exception is a key longer than
//! [`KEY_BYTES_MAX`] bytes: the tree key then holds a prefix and a hash, and the mutation holds the
//! full key.

use std::borrow::Cow;
use std::io;

use fjall::Slice;
use gridkv_cluster::model::mutation;
use gridkv_cluster::model::token::hidden::is_hidden;
use gridkv_cluster::{Mutation, NodeId, Timestamp, Token, TokenKey, Version, WallTime};
use rkyv::util::AlignedVec;

/// Longer values are stored separately from their records.
pub(super) const INLINE_BYTES_MAX: usize = 1 << 10;
/// Maximum length of the key prefix stored in a tree key.
const KEY_BYTES_MAX: usize = 4 << 10;
/// The only key in the tree `state`.
pub(super) const STATE_KEY: &[u8] = b"state";

/// Maximum length of a key in `names`. A longer key is stored as a prefix and a hash.
const NAME_BYTES_MAX: usize = u16::MAX as usize;
/// Length of that prefix. Names that share this many bytes may sort differently from their keys.
pub(super) const LONG_PREFIX_BYTES: usize = NAME_BYTES_MAX - size_of::<u64>();
/// The expiry stored in `names` for a record that never expires, when the full key must follow it.
const NEVER: u64 = u64::MAX;

const TOKEN_BYTES: usize = size_of::<u64>();
/// Tag: the mutation includes its value.
const INLINE: u8 = 0;
/// Tag: the value is in `values`, and the mutation holds only its length.
const SEPARATED: u8 = 1;

/// Returns the key of a record in `records` and `values`.
pub(super) fn tree_key(token_key: &TokenKey, token: Token, key: &[u8]) -> Vec<u8> {
    let (prefix, rest) = key.split_at(key.len().min(KEY_BYTES_MAX));
    let mut bytes = Vec::with_capacity(TOKEN_BYTES + prefix.len() + size_of::<u64>());
    bytes.extend_from_slice(&token.0.to_be_bytes());
    bytes.extend_from_slice(prefix);
    if !rest.is_empty() {
        bytes.extend_from_slice(&token_key.fingerprint(key).to_be_bytes());
    }
    bytes
}

/// Splits a tree key into the token and the key (or its prefix).
pub(super) fn split_tree_key(bytes: &[u8]) -> Option<(Token, &[u8])> {
    let (token, key) = bytes.split_first_chunk()?;
    Some((Token(u64::from_be_bytes(*token)), key))
}

/// Returns the key of a record in `expiries`.
pub(super) fn expiry_key(expires_at: WallTime, tree_key: &[u8]) -> Vec<u8> {
    [&expires_at.as_millis().to_be_bytes(), tree_key].concat()
}

/// Splits a key of `expiries` into the expiry and the record's tree key.
pub(super) fn split_expiry_key(bytes: &[u8]) -> Option<(WallTime, &[u8])> {
    let (time, key) = bytes.split_first_chunk()?;
    Some((WallTime::from_millis(u64::from_be_bytes(*time)), key))
}

/// Returns the key of a record in `names`.
pub(super) fn name_key<'a>(token_key: &TokenKey, key: &'a [u8]) -> Cow<'a, [u8]> {
    if key.len() <= NAME_BYTES_MAX {
        return Cow::Borrowed(key);
    }
    let hash = token_key.fingerprint(key).to_be_bytes();
    Cow::Owned([&key[..LONG_PREFIX_BYTES], &hash].concat())
}

/// Encodes a value of `names`: the expiry and, if the key is longer than its name, the full key.
pub(super) fn encode_name_value(key: &[u8], expires_at: Option<WallTime>) -> Vec<u8> {
    let millis = expires_at.map_or(NEVER, WallTime::as_millis).to_be_bytes();
    if key.len() > NAME_BYTES_MAX {
        return [&millis, key].concat();
    }
    if expires_at.is_some() { millis.to_vec() } else { Vec::new() }
}

/// Decodes a record's key and expiry from its name and the output of [`encode_name_value`].
pub(super) fn decode_name_value(
    name: &[u8],
    bytes: &[u8],
) -> Result<(Box<[u8]>, Option<WallTime>), DecodeError> {
    if bytes.is_empty() {
        return Ok((name.into(), None));
    }
    let (millis, key) = bytes.split_first_chunk().ok_or(DecodeError)?;
    let millis = u64::from_be_bytes(*millis);
    let key = if key.is_empty() { name } else { key };
    Ok((key.into(), (millis != NEVER).then(|| WallTime::from_millis(millis))))
}

/// The metadata of a record, without its value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct RecordMeta {
    pub(super) version: Version,
    pub(super) expires_at: Option<WallTime>,
    /// Length of the value; `None` for a tombstone or a reclaimed expired record.
    pub(super) value_len: Option<usize>,
    pub(super) key_len: usize,
}

impl RecordMeta {
    pub(super) fn from_mutation(mutation: &Mutation<'_>) -> Self {
        Self {
            version: mutation.version,
            expires_at: mutation.expires_at,
            value_len: mutation.value.map(<[u8]>::len),
            key_len: mutation.key.len(),
        }
    }

    pub(super) const fn is_value(&self) -> bool {
        self.value_len.is_some()
    }

    /// Returns the expiry that `names` holds for the record, or `None` if it has no entry there.
    pub(super) fn name_entry(&self) -> Option<Option<WallTime>> {
        self.is_value().then_some(self.expires_at)
    }

    /// Returns the expiry of a value. That of a tombstone has already taken effect.
    pub(super) const fn value_expiry(&self) -> Option<WallTime> {
        if self.is_value() { self.expires_at } else { None }
    }

    pub(super) fn is_expired(&self, now: WallTime) -> bool {
        self.expires_at.is_some_and(|expires_at| expires_at <= now)
    }

    pub(super) fn is_live(&self, now: WallTime) -> bool {
        self.is_value() && !self.is_expired(now)
    }

    /// Returns true if the value is stored in `values`.
    pub(super) fn is_separated(&self) -> bool {
        self.value_len.is_some_and(|len| len > INLINE_BYTES_MAX)
    }

    pub(super) fn payload_bytes(&self) -> u64 {
        self.value_len.map_or(0, |value_len| (self.key_len + value_len) as u64)
    }
}

/// A record in its stored encoding.
#[derive(Clone, Debug)]
pub(super) struct StoredRecord {
    /// The value in `records`.
    pub(super) record: Slice,
    /// The value in `values`, if the record has one there and it has been read.
    pub(super) value: Option<Slice>,
}

/// The bytes in the tree are not a valid record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct DecodeError;

impl From<DecodeError> for fjall::Error {
    fn from(_: DecodeError) -> Self {
        io::Error::new(io::ErrorKind::InvalidData, "a record is damaged").into()
    }
}

impl StoredRecord {
    pub(super) fn new(mutation: &Mutation<'_>) -> Self {
        match mutation.value.filter(|value| value.len() > INLINE_BYTES_MAX) {
            Some(value) => Self { value: Some(Slice::from(value)), ..Self::stub(mutation) },
            None => Self { record: encode(INLINE, mutation), value: None },
        }
    }

    /// Encodes the record with its value replaced by its length.
    pub(super) fn stub(mutation: &Mutation<'_>) -> Self {
        let length = (mutation.value.map_or(0, <[u8]>::len) as u64).to_be_bytes();
        let record = encode(SEPARATED, &Mutation { value: Some(&length), ..*mutation });
        Self { record, value: None }
    }

    /// Validates bytes read from the tree. `key` is the part of their tree key after the token.
    pub(super) fn decode(record: Slice, key: &[u8]) -> Result<Self, DecodeError> {
        let stored = Self { record, value: None };
        let (tag, mutation) = stored.parts().ok_or(DecodeError)?;
        let has_length = mutation.value.is_some_and(|it| it.len() == size_of::<u64>());
        let is_key_valid = mutation.key.is_empty() || key.len() > KEY_BYTES_MAX;
        let is_tag_valid = tag == INLINE || tag == SEPARATED && has_length;
        if is_tag_valid && is_key_valid { Ok(stored) } else { Err(DecodeError) }
    }

    fn parts(&self) -> Option<(u8, Mutation<'_>)> {
        let (tag, archive) = self.record.split_first()?;
        Some((*tag, mutation::access(archive).ok()?))
    }

    fn validated_parts(&self) -> (u8, Mutation<'_>) {
        self.parts().expect("a stored record is valid")
    }

    /// Returns the full key, given the part `in_tree` that the tree key holds.
    pub(super) fn key<'a>(&'a self, in_tree: &'a [u8]) -> &'a [u8] {
        let (_, Mutation { key, .. }) = self.validated_parts();
        if key.is_empty() { in_tree } else { key }
    }

    pub(super) fn meta(&self, key_len: usize) -> RecordMeta {
        let (tag, mutation) = self.validated_parts();
        let mut meta = RecordMeta { key_len, ..RecordMeta::from_mutation(&mutation) };
        if tag == SEPARATED {
            let length = mutation.value.and_then(|bytes| bytes.try_into().ok());
            let length = length.map_or(0, u64::from_be_bytes);
            meta.value_len = Some(usize::try_from(length).unwrap_or(usize::MAX));
        }
        meta
    }

    /// Returns the accepted mutation, or `None` if its value has not been read.
    pub(super) fn mutation<'a>(&'a self, key: &'a [u8]) -> Option<Mutation<'a>> {
        let (tag, mutation) = self.validated_parts();
        let value = if tag == SEPARATED { Some(&**self.value.as_ref()?) } else { mutation.value };
        Some(Mutation { key, value, ..mutation })
    }

    /// Like [`StoredRecord::mutation`], with an empty value.
    pub(super) fn header<'a>(&'a self, key: &'a [u8]) -> Mutation<'a> {
        Mutation { key, value: Some(&[]), ..self.validated_parts().1 }
    }

    pub(super) fn bytes(&self) -> usize {
        self.record.len() + self.value.as_ref().map_or(0, |value| value.len())
    }
}

fn encode(tag: u8, mutation: &Mutation<'_>) -> Slice {
    let key = if mutation.key.len() <= KEY_BYTES_MAX { &[] } else { mutation.key };
    let mut bytes = AlignedVec::<16>::new();
    bytes.push(tag);
    mutation::encode_into(&Mutation { key, ..*mutation }, &mut bytes);
    Slice::from(&bytes[..])
}

/// Sums over all records.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Totals {
    pub(super) key_count: u64,
    pub(super) expiring_key_count: u64,
    /// The hidden records among `key_count` and among `expiring_key_count`.
    pub(super) hidden_count: u64,
    pub(super) expiring_hidden_count: u64,
    /// Excludes hidden records.
    pub(super) expiry_sum_ms: u128,
    pub(super) tombstone_count: u64,
    pub(super) payload_bytes: u64,
}

impl Totals {
    pub(super) fn add(&mut self, key: &[u8], meta: &RecordMeta) {
        self.key_count += u64::from(meta.is_value());
        self.tombstone_count += u64::from(!meta.is_value());
        let expiring_count = u64::from(meta.value_expiry().is_some());
        self.expiring_key_count += expiring_count;
        if is_hidden(key) {
            self.hidden_count += u64::from(meta.is_value());
            self.expiring_hidden_count += expiring_count;
        } else if let Some(expires_at) = meta.value_expiry() {
            self.expiry_sum_ms += u128::from(expires_at.as_millis());
        }
        self.payload_bytes += meta.payload_bytes();
    }

    pub(super) fn subtract(&mut self, key: &[u8], meta: &RecordMeta) {
        self.key_count -= u64::from(meta.is_value());
        self.tombstone_count -= u64::from(!meta.is_value());
        let expiring_count = u64::from(meta.value_expiry().is_some());
        self.expiring_key_count -= expiring_count;
        if is_hidden(key) {
            // The counts omit keys that were written before the prefix was reserved.
            self.hidden_count = self.hidden_count.saturating_sub(meta.is_value().into());
            self.expiring_hidden_count = self.expiring_hidden_count.saturating_sub(expiring_count);
        } else if let Some(expires_at) = meta.value_expiry() {
            // The sum may omit records that were written before it was persisted.
            self.expiry_sum_ms = self.expiry_sum_ms.saturating_sub(expires_at.as_millis().into());
        }
        self.payload_bytes -= meta.payload_bytes();
    }
}

/// The persistent state of a store other than its records. Every write batch includes it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct StoreState {
    pub(super) version_max: Version,
    pub(super) floor: Version,
    pub(super) cleared: Version,
    pub(super) totals: Totals,
    /// True while the trees are being emptied. Recovery completes the operation.
    pub(super) is_clearing: bool,
    /// True while the trees still contain records with versions up to `cleared`.
    pub(super) is_sweeping: bool,
}

/// The format version of the state and the records, and the oldest readable one. Format 3 added
/// value types, format 4 saved replies, format 5 heads and hidden records, and format 6 collections.
const FORMAT: u64 = 6;
const FORMAT_MIN: u64 = 2;
const FLAG_CLEARING: u64 = 1;
const FLAG_SWEEPING: u64 = 2;

impl StoreState {
    pub(super) fn encode(&self) -> Vec<u8> {
        let clearing = if self.is_clearing { FLAG_CLEARING } else { 0 };
        let sweeping = if self.is_sweeping { FLAG_SWEEPING } else { 0 };
        let mut fields = vec![FORMAT, clearing | sweeping];
        // The fourth version is unused since format 5.
        for version in [self.version_max, self.floor, self.cleared, Version::ZERO] {
            fields.extend([version.timestamp.0, u64::from(version.node.0)]);
        }
        let Totals { key_count, expiring_key_count, tombstone_count, payload_bytes, .. } =
            self.totals;
        fields.extend([key_count, expiring_key_count, tombstone_count, payload_bytes]);
        let mut bytes: Vec<u8> = fields.into_iter().flat_map(u64::to_be_bytes).collect();
        bytes.extend(self.totals.expiry_sum_ms.to_be_bytes());
        bytes.extend(self.totals.hidden_count.to_be_bytes());
        bytes.extend(self.totals.expiring_hidden_count.to_be_bytes());
        bytes
    }

    pub(super) fn decode(mut bytes: &[u8]) -> Result<Self, DecodeError> {
        if !(FORMAT_MIN..=FORMAT).contains(&take_u64(&mut bytes)?) {
            return Err(DecodeError);
        }
        let flags = take_u64(&mut bytes)?;
        let mut version = || take_version(&mut bytes);
        let [version_max, floor, cleared, _] = [version()?, version()?, version()?, version()?];
        Ok(Self {
            is_clearing: flags & FLAG_CLEARING != 0,
            is_sweeping: flags & FLAG_SWEEPING != 0,
            version_max,
            floor,
            cleared,
            totals: Totals {
                key_count: take_u64(&mut bytes)?,
                expiring_key_count: take_u64(&mut bytes)?,
                tombstone_count: take_u64(&mut bytes)?,
                payload_bytes: take_u64(&mut bytes)?,
                expiry_sum_ms: u128::from_be_bytes(take_or_zero(&mut bytes)?),
                hidden_count: u64::from_be_bytes(take_or_zero(&mut bytes)?),
                expiring_hidden_count: u64::from_be_bytes(take_or_zero(&mut bytes)?),
            },
        })
    }
}

/// Takes a trailing field that older formats do not have.
fn take_or_zero<const N: usize>(bytes: &mut &[u8]) -> Result<[u8; N], DecodeError> {
    if bytes.is_empty() {
        return Ok([0; N]);
    }
    let (field, rest) = bytes.split_first_chunk().ok_or(DecodeError)?;
    *bytes = rest;
    Ok(*field)
}

fn take_u64(bytes: &mut &[u8]) -> Result<u64, DecodeError> {
    let (field, rest) = bytes.split_first_chunk().ok_or(DecodeError)?;
    *bytes = rest;
    Ok(u64::from_be_bytes(*field))
}

fn take_version(bytes: &mut &[u8]) -> Result<Version, DecodeError> {
    let timestamp = Timestamp(take_u64(bytes)?);
    let node = u16::try_from(take_u64(bytes)?).map_err(|_| DecodeError)?;
    Ok(Version { timestamp, node: NodeId(node) })
}
