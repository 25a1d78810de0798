//! The operations on hashes.

use gridkv_cluster::{ValueType, WallTime};
use gridkv_storage::Record;

use super::{Args, FieldMap, Output, collect, exactly, pairs};
use crate::account::Quota;
use crate::coroutine::paced;
use crate::error::Result;
use crate::shard::{Key, View};
use crate::types::hash::large::{POSITION_END, Selection, Summary, position};
use crate::types::hash::{Edit, Field, Fields, edit_hash, increment_field, read_field, read_hash};

/// The memory for a result that is computed on the caller's thread. The core has a larger budget.
const SHARED_BYTES_MAX: usize = 1 << 20;

/// A read of a hash. Its arguments are names of fields.
#[derive(Clone, Debug, PartialEq)]
#[cfg_attr(feature = "commands", derive(rkyv::Archive, rkyv::Serialize, rkyv::Deserialize))]
pub enum HashRead {
    /// `HLEN`
    Count,
    /// `HEXISTS`
    Contains,
    /// `HGET`
    Get,
    /// `HMGET`
    GetMany,
    /// `HGETALL`
    All,
    /// `HSCAN` with a cursor and a count.
    Scan(u64, u64),
}

/// A write of a hash.
#[derive(Clone, Debug, PartialEq)]
#[cfg_attr(feature = "commands", derive(rkyv::Archive, rkyv::Serialize, rkyv::Deserialize))]
pub enum HashWrite {
    /// `HSET` of one field.
    Set,
    /// `HSET` with names and values in turn.
    SetAll,
    /// `HSETNX`
    SetIfAbsent,
    /// `HDEL` of one field.
    Delete,
    /// `HDEL`
    DeleteAll,
    /// `HINCRBY`
    Increment(i64),
}

impl HashRead {
    pub(super) fn run(&self, view: &mut View, key: Key<'_>, args: Args<'_>) -> Result<Output> {
        let selection = match *self {
            Self::All => Selection::All,
            Self::Scan(from, count) => {
                Selection::Page { from, count: count.try_into().unwrap_or(usize::MAX) }
            }
            _ => Selection::Names(args),
        };
        let (now, quota) = (view.now(), view.quota());
        read_hash(view, key, selection, |it, summary| self.compute(it, summary, args, now, quota))?
    }

    /// See [`Call::read`](super::Call::read).
    #[inline]
    pub(super) fn read(
        &self,
        record: Option<&Record<'_>>,
        args: Args<'_>,
        clock: fn() -> WallTime,
    ) -> Option<Output> {
        let fields = match record {
            Some(it) => (it.value_type == ValueType::Hash).then(|| Fields::new(it.value))?,
            None => Fields::default(),
        };
        // A command that runs at an earlier time may still extend a field that has just expired.
        let is_decided = !fields.has_expiries() || !fields.has_expired_field(clock());
        let quota = Quota::new(SHARED_BYTES_MAX);
        is_decided.then(|| self.compute(fields, None, args, WallTime::EPOCH, quota).ok())?
    }

    #[inline]
    fn compute(
        &self,
        fields: Fields<'_>,
        summary: Option<Summary>,
        args: Args<'_>,
        now: WallTime,
        quota: Quota,
    ) -> Result<Output> {
        let get = |name| fields.get(name, now).map(|it| it.value);
        let all = |from: u64| {
            let live = paced(fields.live(now)).filter(|it| from == 0 || position(it.name) >= from);
            live.map(|it| (it.name.to_vec(), it.value.to_vec())).collect::<FieldMap>()
        };
        Ok(match *self {
            Self::Count => {
                (summary.map_or_else(|| fields.live_count(now), |it| it.live_count) as u64).into()
            }
            Self::Contains => get(exactly::<1>(args)?[0]).is_some().into(),
            Self::Get => get(exactly::<1>(args)?[0]).map(<[u8]>::to_vec).into(),
            Self::GetMany => collect(quota, |add| {
                let mut values = paced(args).map(|name| get(name));
                values.try_for_each(|it| add(it.map_or(0, <[u8]>::len), it.map(<[u8]>::to_vec)))
            })?
            .into(),
            Self::All => all(0).into(),
            Self::Scan(from, _) => {
                (all(from), summary.map_or(0, |it| it.page_end % POSITION_END)).into()
            }
        })
    }
}

impl HashWrite {
    pub(super) const fn is_producer(&self) -> bool {
        !matches!(self, Self::Delete | Self::DeleteAll)
    }

    pub(super) fn run(&self, view: &mut View, key: Key<'_>, args: Args<'_>) -> Result<Output> {
        let mut edits = match *self {
            Self::Increment(delta) => {
                return increment_field(view, key, exactly::<1>(args)?[0], delta).map(Into::into);
            }
            Self::SetIfAbsent
                if read_field(view, key, exactly::<2>(args)?[0], |it| it.is_some())? =>
            {
                return Ok(false.into());
            }
            Self::Set | Self::SetAll | Self::SetIfAbsent => paced(pairs(args)?)
                .map(|&[name, value]| Edit::Set(Field { name, value, expires_at: None }))
                .collect(),
            Self::Delete | Self::DeleteAll => paced(args).map(|name| Edit::Remove(name)).collect(),
        };
        let count = edit_hash(view, key, &mut edits)? as u64;
        let is_bulk = matches!(self, Self::SetAll | Self::DeleteAll);
        Ok(if is_bulk { count.into() } else { (count > 0).into() })
    }
}
