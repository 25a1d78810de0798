//! Incremental scans over all keys, in token order or in byte order.
//!
//! The position of a scan is a token, so the scan can resume after any writes, on any core, and
//! after the table has grown. A key that exists from the first step to the last is returned exactly
//! once.

pub mod replicated;

use std::str::FromStr;

use gridkv_cluster::model::token::database::Database;
use gridkv_cluster::{Token, ValueType};
use gridkv_storage::{KeyOrder, KeyRange, Lookup};

use crate::error::Halt;
use crate::root::type_name;
use crate::shard::{CURSOR_OMITTED_BITS as OMITTED_BITS, Shards};

/// The number of index slots that one step examines.
pub const STEP_INDEX_SLOTS: usize = 256;

/// A random key is chosen from at least this many consecutive ones, so that a key after a long gap
/// between tokens is not preferred.
pub const SAMPLE_COUNT: usize = 8;

/// A position in a scan over all keys (`Handle::scan`). Its text form is the cursor of the Redis
/// `SCAN` command.
///
/// A cursor is below 10^14, because clients store it in floating-point numbers, and Lua 5.1 formats
/// larger ones with an exponent. It therefore omits the lowest bits of its token.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Cursor(u64);

impl Cursor {
    /// The position before the first key.
    pub const START: Self = Self(0);

    /// Returns the position before `token`, or `None` if a cursor cannot represent it. Almost every
    /// step ends at a representable position, because tokens that differ only in the omitted bits
    /// are rare.
    pub const fn before(token: Token) -> Option<Self> {
        let is_exact = token.0.trailing_zeros() >= OMITTED_BITS;
        if is_exact { Some(Self(token.0 >> OMITTED_BITS)) } else { None }
    }

    /// Returns the first token after this position, or `None` if the position is past all tokens.
    pub const fn token(self) -> Option<Token> {
        if self.0 >> (u64::BITS - OMITTED_BITS) > 0 {
            return None;
        }
        Some(Token(self.0 << OMITTED_BITS))
    }
}

impl std::fmt::Display for Cursor {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.0.fmt(f)
    }
}

impl FromStr for Cursor {
    type Err = std::num::ParseIntError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        text.parse().map(Self)
    }
}

/// The keys of one step, and the position at which to resume, which is `None` at the end.
pub type ScanStep<P> = (Vec<Vec<u8>>, Option<P>);

/// Scans about `budget` index slots on the core that owns `from`. The next step may belong to
/// another core. Returns [`Halt::Wait`] if keys must first be read from disk.
pub fn by_token(
    shards: &mut Shards,
    from: Token,
    budget: usize,
    is_selected: impl Fn(&[u8]) -> bool,
) -> Result<ScanStep<Token>, Halt> {
    let (store, mut keys) = (shards.store(from), Vec::new());
    let next = store.scan(from, budget, &mut |entry| {
        if is_selected(entry.key) {
            keys.push(entry.key.to_vec());
        }
    })?;
    Ok((keys, next.or_else(|| store.shard.range().last().next())))
}

/// Like [`by_token`], for the keys of one database that have a type, if one is given. The keys whose
/// types are not in memory are returned separately.
pub fn by_database(
    shards: &mut Shards,
    (database, value_type): (Database, Option<&str>),
    from: Token,
    budget: usize,
    is_selected: impl Fn(&[u8]) -> bool,
) -> Result<(ScanStep<Token>, Vec<Vec<u8>>), Halt> {
    let (store, mut found) = (shards.store(from), Vec::new());
    let next = store.scan_database(database, from, budget, &mut |entry| {
        found.extend(is_selected(entry.key).then(|| (entry.token, entry.key.to_vec())));
    })?;
    let (mut keys, mut undecided) = (Vec::new(), Vec::new());
    for (token, key) in found {
        let look_up = |_| store.shard.replica.store().peek(token, &key, store.shard.now);
        match value_type.map(look_up) {
            None => keys.push(key),
            Some(Lookup::Found(it)) if it.value_type != ValueType::Legacy => {
                let is_wanted = Some(type_name(it.value_type, it.value)) == value_type;
                keys.extend(is_wanted.then_some(key));
            }
            Some(_) => undecided.push(key),
        }
    }
    Ok(((keys, next), undecided))
}

/// Scans about `budget` keys of a range in byte order, in the shard that owns `token`. Returns
/// `None` if the shard does not keep that order. Fails like [`by_token`].
pub fn by_key(
    shards: &mut Shards,
    token: Token,
    range: &KeyRange,
    order: KeyOrder,
    budget: usize,
) -> Result<Option<ScanStep<Vec<u8>>>, Halt> {
    let mut keys = Vec::new();
    let next =
        shards.store(token).scan_range(range, order, budget, &mut |key| keys.push(key.to_vec()))?;
    Ok(next.map(|next| (keys, next)))
}

/// A step stops once it has this many bytes of keys.
const STEP_BYTES_MAX: usize = 1 << 20;

/// Merges, in key order, the steps that all shards have made from the same start key. The result
/// ends at the earliest position at which one of them stopped.
pub fn merge(steps: Vec<ScanStep<Vec<u8>>>, order: KeyOrder) -> ScanStep<Vec<u8>> {
    let stops = steps.iter().filter_map(|(_, next)| next.as_ref());
    let mut resume_at = stops.min_by(|a, b| order.compare(a, b)).cloned();
    let mut merged: Vec<Vec<u8>> = steps.into_iter().flat_map(|(keys, _)| keys).collect();
    merged.sort_unstable_by(|a, b| order.compare(a, b));
    if let Some(resume_at) = &resume_at {
        merged.truncate(merged.partition_point(|key| order.compare(key, resume_at).is_lt()));
    }
    let mut bytes = 0;
    let has_enough = |key: &Vec<u8>| {
        let has_enough = bytes >= STEP_BYTES_MAX;
        bytes += key.len();
        has_enough
    };
    if let Some(at) = merged.iter().position(has_enough) {
        resume_at = Some(merged.swap_remove(at));
        merged.truncate(at);
    }
    (merged, resume_at)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn merged_step_ends_at_the_earliest_stop() {
        let step = |keys: &str, next: Option<u8>| {
            (keys.bytes().map(|key| vec![key]).collect(), next.map(|key| vec![key]))
        };
        let steps = vec![step("ad", Some(b'g')), step("bc", Some(b'e')), step("f", None)];
        assert_eq!(merge(steps, KeyOrder::Ascending), step("abcd", Some(b'e')));
        let steps = vec![step("gd", Some(b'a')), step("fe", Some(b'c')), step("b", None)];
        assert_eq!(merge(steps, KeyOrder::Descending), step("gfed", Some(b'c')));
    }

    #[test]
    fn merged_step_of_long_keys_loses_none() {
        let keys: Vec<Vec<u8>> = (0..20).map(|first| vec![first; 64 << 10]).collect();
        assert!(
            merge(vec![(keys.clone(), None)], KeyOrder::Ascending)
                == (keys[..16].to_vec(), Some(keys[16].clone()))
        );
    }

    #[test]
    fn cursor_exists_only_for_aligned_tokens() {
        assert_eq!(Cursor::before(Token(3 << 62)), Some(Cursor(3 << 44)));
        assert_eq!(Cursor::before(Token((3 << 62) + 1)), None);
        assert_eq!("18446744073709551615".parse::<Cursor>().unwrap().token(), None);
    }
}
