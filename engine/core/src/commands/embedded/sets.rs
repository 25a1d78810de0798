//! The operations on sets. Their arguments are members.

use std::ops::Range;

use super::{Args, Output, collect, count_changes, exactly};
use crate::error::Result;
use crate::shard::{Key, View};
use crate::types::Set;

/// A read of a set.
#[derive(Clone, Debug, PartialEq)]
#[cfg_attr(feature = "commands", derive(rkyv::Archive, rkyv::Serialize, rkyv::Deserialize))]
pub enum SetRead {
    /// `SCARD`
    Count,
    /// `SISMEMBER`
    Contains,
    /// `SMEMBERS`
    All,
    /// `SSCAN` with a cursor and a count.
    Scan(u64, u64),
}

/// A write of a set.
#[derive(Clone, Debug, PartialEq)]
#[cfg_attr(feature = "commands", derive(rkyv::Archive, rkyv::Serialize, rkyv::Deserialize))]
pub enum SetWrite {
    /// `SADD` of one member.
    Insert,
    /// `SADD`
    InsertAll,
    /// `SREM` of one member.
    Remove,
    /// `SREM`
    RemoveAll,
    /// `SMOVE` to the key in the first argument.
    Move,
}

fn members(set: &mut Set<'_, '_>, positions: Range<u64>) -> Result<Vec<Vec<u8>>> {
    collect(set.0.quota(), |add| {
        set.members().for_each(positions, |it, _| add(it.len(), it.to_vec()))
    })
}

impl SetRead {
    pub(super) fn run(&self, set: &mut Set<'_, '_>, args: Args<'_>) -> Result<Output> {
        let len = set.members().len();
        Ok(match *self {
            Self::Count => len.into(),
            Self::Contains => set.members().score(exactly::<1>(args)?[0])?.is_some().into(),
            Self::All => members(set, 0..len)?.into(),
            Self::Scan(cursor, count) => {
                let (positions, next) = set.members().scan(cursor, count.max(1))?;
                (members(set, positions)?, next).into()
            }
        })
    }
}

impl SetWrite {
    pub(super) const fn is_producer(&self) -> bool {
        matches!(self, Self::Insert | Self::InsertAll)
    }

    pub(super) fn run(&self, view: &mut View, key: Key<'_>, args: Args<'_>) -> Result<Output> {
        if *self == Self::Move {
            let [target, member] = exactly(args)?;
            let target = view.checked_key(target)?;
            return view.transaction(|view| move_member(view, key, target, member)).map(Into::into);
        }
        let count = Set::update(view, key, |set| {
            set.members().preload(args)?;
            count_changes(
                args,
                |it| if self.is_producer() { set.insert(it) } else { set.remove(it) },
            )
        })?;
        let is_bulk = matches!(self, Self::InsertAll | Self::RemoveAll);
        Ok(if is_bulk { count.into() } else { (count > 0).into() })
    }
}

fn move_member(view: &mut View, source: Key<'_>, target: Key<'_>, member: &[u8]) -> Result<bool> {
    if source.bytes == target.bytes {
        return Set::read(view, source, |set| Ok(set.members().score(member)?.is_some()));
    }
    let existed = Set::update(view, source, |set| set.remove(member))?;
    if existed {
        Set::update(view, target, |set| set.insert(member))?;
    }
    Ok(existed)
}
