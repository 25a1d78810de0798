//! Large hashes. A small one is a single value in the encoding of [`crate::types::hash`].
//!
//! ```text
//!  fields    | hash of the name, 4 | name |  ->  | value | 0 |  or  | value | expiry, 8 | 1 |
//!  expiries  | expiry, 8 | hash of the name, 4 | name |  ->  nothing
//!  metadata  | expiry of the last field, 8 | expiry of the key, 8 |, only if all fields expire
//! ```
//!
//! Integers are big-endian. As for a small hash, the record expires with its last field. A command
//! reads the fields that it needs into the small encoding, so it has one implementation for both.

use std::collections::BTreeSet;
use std::ops::Range;

use gridkv_cluster::WallTime;
use smallvec::SmallVec;
use xxhash_rust::xxh3::xxh3_64;

use crate::account::Quota;
use crate::error::{Error, Halt, Result};
use crate::root::{HASH_EXPIRIES_PART, decode_time, encode_time};
use crate::types::btree::node::intact;
use crate::types::btree::{Collection, Direction};
use crate::types::hash::{Edit, Field, Fields};

const FIELDS: usize = 0;
const EXPIRIES: usize = HASH_EXPIRIES_PART;
/// A write removes this many expired fields, and one more for each of its edits.
const PURGE_COUNT: u64 = 16;
/// One more than the highest [`position`].
pub(crate) const POSITION_END: u64 = 1 << 32;

type Bytes = SmallVec<[u8; 128]>;

/// The fields that a command needs. It may receive others as well.
#[derive(Clone, Copy)]
pub(crate) enum Selection<'a> {
    Names(&'a [&'a [u8]]),
    All,
    /// About `count` fields from a [`position`] on.
    Page {
        from: u64,
        count: usize,
    },
    /// The live fields among those with the ranks `from..end`.
    #[cfg(feature = "commands")]
    Ranks {
        from: u64,
        end: u64,
    },
    /// At least `count` random fields, or all.
    Sample {
        seed: u64,
        count: u64,
    },
}

/// Describes a large hash, of which only some fields were read.
#[derive(Clone, Copy)]
pub(crate) struct Summary {
    pub(crate) live_count: usize,
    pub(crate) next_expiry: Option<WallTime>,
    /// The position after a [`Selection::Page`].
    pub(crate) page_end: u64,
}

/// Returns the position of a field in the order of `HSCAN`.
pub(crate) fn position(name: &[u8]) -> u64 {
    xxh3_64(name) >> 32
}

#[inline(always)]
fn concat(parts: &[&[u8]]) -> Bytes {
    let mut bytes = Bytes::new();
    for part in parts {
        bytes.extend_from_slice(part);
    }
    bytes
}

#[inline(always)]
fn field_key(name: &[u8]) -> Bytes {
    concat(&[&position(name).to_be_bytes()[4..], name])
}

fn decode<'a>(key: &'a [u8], stored: &'a [u8]) -> Result<Field<'a>> {
    decode_value(intact(key.get(4..))?, stored)
}

/// Returns the field in an entry of an unknown tree, if it has that form.
pub(crate) fn recognize<'a>(key: &'a [u8], stored: &'a [u8]) -> Option<Field<'a>> {
    decode(key, stored).ok().filter(|it| *field_key(it.name) == *key && stored.last() <= Some(&1))
}

#[inline]
fn decode_value<'a>(name: &'a [u8], stored: &'a [u8]) -> Result<Field<'a>> {
    let (value, time) = match intact(stored.split_last())? {
        (0, value) => (value, &[][..]),
        (_, rest) => rest.split_at(intact(rest.len().checked_sub(8))?),
    };
    Ok(Field { name, value, expires_at: decode_time(time) })
}

/// Copies of entries, with the offsets of each key and the end of its value.
struct Copies {
    quota: Quota,
    bytes: Bytes,
    entries: SmallVec<[[usize; 3]; 4]>,
}

impl Copies {
    fn new(quota: Quota) -> Self {
        Self { quota, bytes: Bytes::default(), entries: SmallVec::new() }
    }

    fn push(&mut self, key: &[u8], value: &[u8]) -> Result<()> {
        let start = self.bytes.len();
        self.quota.charge_len(key.len() + value.len())?;
        self.bytes.extend_from_slice(key);
        self.bytes.extend_from_slice(value);
        self.entries.push([start, start + key.len(), self.bytes.len()]);
        Ok(())
    }

    fn push_range(
        &mut self,
        hash: &mut Collection<'_>,
        tree: usize,
        range: Range<u64>,
    ) -> Result<()> {
        let mut result = Ok(());
        hash.visit(tree, range, Direction::Forward, |key, value| {
            result = self.push(key, value);
            result.is_ok()
        })?;
        result
    }

    fn iter(&self) -> impl Iterator<Item = (&[u8], &[u8])> {
        self.entries
            .iter()
            .map(|&[key, value, end]| (&self.bytes[key..value], &self.bytes[value..end]))
    }
}

/// Runs `work` on a field, if it is live.
#[inline]
pub(crate) fn read_field<T>(
    hash: &mut Collection<'_>,
    name: &[u8],
    work: impl FnOnce(Option<Field<'_>>) -> T,
) -> Result<T> {
    let now = hash.now;
    hash.look_up(FIELDS, &field_key(name), |stored| {
        let field = stored.map(|stored| decode_value(name, stored)).transpose()?;
        Ok(work(field.filter(|it| it.is_live(now))))
    })?
}

fn expired_count(hash: &mut Collection<'_>) -> Result<u64> {
    if hash.len(EXPIRIES) == 0 {
        return Ok(0);
    }
    Ok(hash.rank(EXPIRIES, &(hash.now.as_millis() + 1).to_be_bytes())?.0)
}

fn expiry_at(hash: &mut Collection<'_>, rank: u64) -> Result<Option<WallTime>> {
    Ok(hash.at(EXPIRIES, rank)?.and_then(|(key, _)| decode_time(key)))
}

/// Returns the earliest expiry of a live field.
pub(crate) fn next_expiry(hash: &mut Collection<'_>) -> Result<Option<WallTime>> {
    expired_count(hash).and_then(|rank| expiry_at(hash, rank))
}

/// Returns the number of live fields.
pub(crate) fn live_count(hash: &mut Collection<'_>) -> Result<u64> {
    let expired_count = expired_count(hash)?;
    intact(hash.len(FIELDS).checked_sub(expired_count))
}

/// Visits the live fields in the order of their positions, without copying them.
pub(crate) fn for_each<E: From<Halt>>(
    hash: &mut Collection<'_>,
    mut visit: impl FnMut(Field<'_>) -> Result<(), E>,
) -> Result<(), E> {
    let (now, mut count, mut result) = (hash.now, 0, Ok(()));
    hash.visit(FIELDS, 0..u64::MAX, Direction::Forward, |key, value| {
        match decode(key, value) {
            Ok(field) if field.is_live(now) => (count, result) = (count + 1, visit(field)),
            Ok(_) => {}
            Err(error) => result = Err(error.into()),
        }
        result.is_ok()
    })?;
    result?;
    Ok(intact((count == live_count(hash)?).then_some(()))?)
}

/// Appends a small hash with the selected live fields to `out`.
pub(crate) fn read(
    hash: &mut Collection<'_>,
    selection: Selection<'_>,
    out: &mut Vec<u8>,
) -> Result<Summary> {
    let (len, expired_count) = (hash.len(FIELDS), expired_count(hash)?);
    let live_count = intact(len.checked_sub(expired_count))?;
    let (mut copies, mut page_end) = (Copies::new(hash.quota()), POSITION_END);
    match selection {
        Selection::Names(names) => {
            let mut names = SmallVec::<[_; 4]>::from(names);
            names.sort_unstable();
            names.dedup();
            hash.preload(FIELDS, names.iter().map(|name| field_key(name)))?;
            for key in names.iter().map(|name| field_key(name)) {
                hash.get(FIELDS, &key)?.map_or(Ok(()), |value| copies.push(&key, value))?;
            }
        }
        Selection::Page { from, count } => {
            let rank = |hash: &mut Collection<'_>, position: u64| match u32::try_from(position) {
                Ok(position) => hash.rank(FIELDS, &position.to_be_bytes()).map(|it| it.0),
                Err(_) => Ok(len),
            };
            let first = rank(hash, from)?;
            if let Some((key, value)) = hash.at(FIELDS, first.saturating_add(count as u64))? {
                page_end = position(decode(key, value)?.name) + 1;
            }
            let end = rank(hash, page_end)?;
            copies.push_range(hash, FIELDS, first..end)?;
        }
        #[cfg(feature = "commands")]
        Selection::Ranks { from, end } => copies.push_range(hash, FIELDS, from..end)?,
        Selection::Sample { seed, count } if count < live_count / 16 => {
            sample(hash, fastrand::Rng::with_seed(seed), count.max(1), &mut copies)?;
        }
        Selection::All | Selection::Sample { .. } => copies.push_range(hash, FIELDS, 0..len)?,
    }
    let fields = crate::coroutine::paced(copies.iter())
        .map(|(key, value)| decode(key, value).map(Edit::Set));
    let mut edits = fields.collect::<Result<SmallVec<[_; 4]>>>()?;
    edits.retain(|edit| matches!(edit, Edit::Set(field) if field.is_live(hash.now)));
    crate::coroutine::sort_by(&mut edits, |a, b| a.name().cmp(b.name()));
    Fields::default().write(&edits, hash.expires_at, None, out);
    let live_count = intact(live_count.try_into().ok())?;
    Ok(Summary { live_count, next_expiry: expiry_at(hash, expired_count)?, page_end })
}

/// Copies `count` distinct live fields. All missing pages are requested together.
fn sample(
    hash: &mut Collection<'_>,
    mut rng: fastrand::Rng,
    mut count: u64,
    copies: &mut Copies,
) -> Result<()> {
    let (len, now, mut ranks) = (hash.len(FIELDS), hash.now, BTreeSet::new());
    hash.source.charge((count.min(len) as usize).saturating_mul(128))?;
    let mut ahead = rng.clone();
    let expected = (0..count.min(len)).map(|_| ahead.u64(..len));
    hash.preload_with(FIELDS, expected, |it, rank| it.at(FIELDS, *rank).map(drop))?;
    while count > 0 && (ranks.len() as u64) < len {
        let rank = rng.u64(..len);
        if ranks.insert(rank)
            && let Some((key, value)) = hash.at(FIELDS, rank)?
            && decode(key, value)?.is_live(now)
        {
            copies.push(key, value)?;
            count -= 1;
        }
    }
    Ok(())
}

/// Applies edits of distinct fields. Returns the absolute change in the number of live fields.
pub(crate) fn edit(hash: &mut Collection<'_>, edits: &[Edit<'_>]) -> Result<usize> {
    hash.preload(FIELDS, edits.iter().map(|edit| field_key(edit.name())))?;
    let (mut growth, mut rewritten) = (0, hash.quota());
    // The index is changed afterwards, so that its missing pages can be requested together.
    let (mut removed, mut added) = (Vec::new(), Vec::new());
    for edit in edits {
        let (key, now, max_bytes) = (field_key(edit.name()), hash.now, hash.value_bytes_max);
        let old = hash.get(FIELDS, &key)?.map(|stored| decode(&key, stored)).transpose()?;
        let exists = old.is_some();
        let live = old.filter(|it| it.is_live(now));
        let new = match (*edit, live) {
            (Edit::Set(field), _) => Some(field),
            (Edit::Expire(_, expires_at), Some(old)) => {
                rewritten.charge_len(old.value.len())?;
                Some(Field { expires_at, ..old })
            }
            (Edit::Remove(_), Some(_)) => None,
            (_, None) => continue,
        };
        let bytes = new.map_or(0, |it| it.name.len() + it.value.len());
        if bytes > max_bytes {
            return Err(Error::ValueTooLarge { bytes, max_bytes }.into());
        }
        growth += isize::from(new.is_some()) - isize::from(live.is_some());
        let [old_at, at] = [old, new].map(|field| field.and_then(|it| it.expires_at));
        if old_at != at {
            removed.extend(old_at.map(|_| concat(&[&encode_time(old_at), &key])));
            added.extend(at.map(|_| concat(&[&encode_time(at), &key])));
        }
        let stored = new.map(|field| match at {
            None => concat(&[field.value, &[0]]),
            Some(_) => concat(&[field.value, &encode_time(at), &[1]]),
        });
        hash.set_found(FIELDS, &key, exists, stored.as_deref())?;
        // Setting an equal value counts as a change, as for a small hash.
        hash.pager.is_changed = true;
    }
    hash.preload(EXPIRIES, removed.iter().chain(&added))?;
    removed.iter().try_for_each(|key| hash.remove(EXPIRIES, key).map(drop))?;
    added.iter().try_for_each(|key| hash.insert(EXPIRIES, key, &[]).map(drop))?;
    if hash.pager.is_changed {
        hash.set_meta(&[]);
        if hash.len(EXPIRIES) > 0 {
            expire_fields(hash, PURGE_COUNT + edits.len() as u64)?;
        }
    }
    Ok(growth.unsigned_abs())
}

/// Removes up to `count_max` expired fields, and makes the record expire with its last field.
fn expire_fields(hash: &mut Collection<'_>, count_max: u64) -> Result<()> {
    let (range, mut expired) = (0..expired_count(hash)?.min(count_max), Copies::new(hash.quota()));
    expired.push_range(hash, EXPIRIES, range.clone())?;
    let keys = || expired.iter().filter_map(|(key, _)| key.get(8..));
    hash.preload(FIELDS, keys())?;
    keys().try_for_each(|key| hash.remove(FIELDS, key).map(drop))?;
    hash.remove_range(EXPIRIES, range)?;
    if let last @ Some(_) = expiry_at(hash, hash.len(FIELDS).saturating_sub(1))? {
        hash.set_meta([encode_time(last); 2].as_flattened());
    }
    Ok(())
}
