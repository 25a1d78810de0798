//! The operations on lists.

use std::ops::Range;

use super::{Args, End, Output, collect, exactly, ranks_of};
use crate::error::Result;
use crate::shard::{Key, View};
use crate::types::{List, span};

/// A read of a list.
#[derive(Clone, Debug, PartialEq)]
#[cfg_attr(feature = "commands", derive(rkyv::Archive, rkyv::Serialize, rkyv::Deserialize))]
pub enum ListRead {
    /// `LLEN`
    Count,
    /// `LINDEX`
    Get(u64),
    /// `LRANGE`, counted from an end and starting there.
    Range(End, Range<u64>),
}

/// A write of a list. Its arguments are elements.
#[derive(Clone, Debug, PartialEq)]
#[cfg_attr(feature = "commands", derive(rkyv::Archive, rkyv::Serialize, rkyv::Deserialize))]
pub enum ListWrite {
    /// `LPUSH` or `RPUSH`
    Push(End),
    /// Returns a popped element.
    Restore(End),
    /// `LPOP` or `RPOP`
    Pop(End),
    /// `LSET`
    Set(u64),
    /// `LREM` of up to this many occurrences.
    Remove(End, u64),
    /// Removes the elements at these indexes.
    RemoveRange(Range<u64>),
    /// `LTRIM`
    Trim(Range<u64>),
    /// `LMOVE` to the key in the argument.
    Move(End, End),
}

impl ListRead {
    pub(super) fn run(&self, list: &mut List<'_, '_>) -> Result<Output> {
        Ok(match self {
            Self::Count => list.len().into(),
            Self::Get(index) => list.get(*index)?.map(<[u8]>::to_vec).into(),
            Self::Range(from, indexes) => collect(list.0.quota(), |add| {
                let ranks = ranks_of(indexes, *from, list.len());
                list.for_each(ranks, (*from).into(), |it| add(it.len(), it.to_vec()))
            })?
            .into(),
        })
    }
}

fn pop(list: &mut List<'_, '_>, end: End) -> Result<Option<Vec<u8>>> {
    let mut popped = None;
    list.pop(end.into(), 1, |it| -> Result<()> {
        popped = Some(it.to_vec());
        Ok(())
    })?;
    Ok(popped)
}

impl ListWrite {
    pub(super) const fn is_producer(&self) -> bool {
        matches!(self, Self::Push(_) | Self::Set(_))
    }

    pub(super) fn run(&self, view: &mut View, key: Key<'_>, args: Args<'_>) -> Result<Output> {
        let Self::Move(from, to) = *self else {
            return List::update(view, key, |list| self.change(list, args));
        };
        let target = view.checked_key(exactly::<1>(args)?[0])?;
        view.transaction(|view| {
            let element = List::update(view, key, |source| {
                let element = pop(source, from)?;
                // A rotation must not delete a list of one element, and with it its expiry.
                let own = element.as_ref().filter(|_| target.bytes == key.bytes);
                own.map_or(Ok(()), |it| source.push(to.into(), it)).map(|()| element)
            })?;
            if let Some(element) = element.as_ref().filter(|_| target.bytes != key.bytes) {
                List::update(view, target, |list| list.push(to.into(), element))?;
            }
            Ok(element.into())
        })
    }

    fn change(&self, list: &mut List<'_, '_>, args: Args<'_>) -> Result<Output> {
        let len = list.len();
        Ok(match self {
            Self::Push(end) | Self::Restore(end) => {
                args.iter().try_for_each(|it| list.push((*end).into(), it))?;
                list.len().into()
            }
            Self::Pop(end) => pop(list, *end)?.into(),
            Self::Set(index) if *index >= len => false.into(),
            Self::Set(index) => list.set(*index, exactly::<1>(args)?[0]).map(|()| true)?.into(),
            Self::Remove(_, 0) => 0_u64.into(),
            Self::Remove(from, count) => {
                list.remove_equal(exactly::<1>(args)?[0], (*from).into(), *count)?.into()
            }
            Self::RemoveRange(indexes) => {
                let ranks = ranks_of(indexes, End::Front, len);
                list.remove(ranks.clone()).map(|()| span(&ranks))?.into()
            }
            Self::Trim(indexes) => {
                let kept = ranks_of(indexes, End::Front, len);
                list.remove(kept.end..len)?;
                list.remove(0..kept.start).map(|()| len - span(&kept))?.into()
            }
            Self::Move(..) => unreachable!("a move opens its lists itself"),
        })
    }
}
