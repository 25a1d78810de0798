//! Sends and logs the changed pages of a batch as [deltas](crate::model::delta) (D1, D2).

use rkyv::{Archive, Deserialize, Serialize};

use super::cohort::Attachment;
use super::legacy;
use super::message::{HeadState, Records};
use crate::model::archive::{self, List, Nested, Packed};
use crate::model::delta::{self, MOVABLE_BYTES_MAX, VALUE_BYTES_MIN};
use crate::model::mutation::Mutation;
use crate::model::token::hidden::is_hidden;
use crate::wire::frame::BODY_BYTES_MAX;

/// The records of a batch, in the form in which they are first sent and logged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Changes<'a> {
    /// The records, in their order.
    pub records: Records<'a>,
    /// Is 1 at the index of each record whose value is a delta. Empty if there is none.
    pub are_deltas: &'a [u8],
}

impl<'a> Changes<'a> {
    /// Wraps records without deltas.
    pub const fn whole(records: Records<'a>) -> Self {
        Self { records, are_deltas: &[] }
    }

    /// Appends the whole records to `out`. `expand` appends that of a delta, or returns false.
    pub fn expand(
        self,
        out: &mut Vec<u8>,
        mut expand: impl FnMut(Mutation<'a>, &mut Vec<u8>) -> bool,
    ) -> bool {
        self.records.iter().enumerate().all(|(index, record)| {
            if self.are_deltas.get(index) == Some(&1) {
                return expand(record, out) && out.len() <= BODY_BYTES_MAX;
            }
            record.pack(out);
            true
        })
    }
}

/// Builds [`Changes`].
#[derive(Debug, Default)]
pub(super) struct ChangesWriter {
    records: Vec<u8>,
    are_deltas: Vec<u8>,
    delta: Vec<u8>,
}

impl ChangesWriter {
    /// Returns true for a page. Only leaders write those, so no other version can follow the base.
    pub(super) fn may_be_delta(record: &Mutation<'_>) -> bool {
        is_hidden(record.key)
            && record
                .value
                .is_some_and(|it| (VALUE_BYTES_MIN..=MOVABLE_BYTES_MAX).contains(&it.len()))
    }

    pub(super) fn clear(&mut self) {
        self.records.clear();
        self.are_deltas.clear();
    }

    /// Adds a record, as a delta if there is a `base` that is similar enough.
    pub(super) fn push(&mut self, record: &Mutation<'_>, base: Option<Mutation<'_>>) {
        let is_delta = base.zip(record.value).is_some_and(|(base, new)| {
            let old =
                base.value.filter(|_| base.expires_at.is_none() && base.version < record.version);
            old.is_some_and(|old| delta::diff(base.version, old, new, &mut self.delta))
        });
        let value = if is_delta { Some(&self.delta[..]) } else { record.value };
        Mutation { value, ..*record }.pack(&mut self.records);
        self.are_deltas.push(is_delta.into());
    }

    /// Returns `None` if no record is a delta.
    pub(super) fn changes(&self) -> Option<Changes<'_>> {
        let Self { records, are_deltas, .. } = self;
        are_deltas.contains(&1).then(|| Changes { records: List::new(records), are_deltas })
    }
}

/// Appends the record that `change` makes of `stored`. Returns false unless that is its base.
pub(super) fn apply(
    change: &Mutation<'_>,
    stored: Option<Mutation<'_>>,
    out: &mut Vec<u8>,
) -> bool {
    let apply = || {
        let bytes = change.value?;
        let base = stored.filter(|it| Some(it.version) == delta::base_version(bytes))?;
        let mut value = base.value?.to_vec();
        delta::apply(bytes, &mut value, MOVABLE_BYTES_MAX).map(|()| value)
    };
    apply().map(|value| Mutation { value: Some(&value), ..*change }.pack(out)).is_some()
}

/// A head in the write-ahead log.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct StoredHead<'a> {
    /// The head.
    pub state: HeadState<'a>,
    /// See [`Changes::are_deltas`].
    #[rkyv(with = Nested)]
    pub are_deltas: &'a [u8],
    /// The shared head that continues it, if any.
    pub attached: Option<Attachment>,
}

impl<'a> Packed<'a> for StoredHead<'a> {
    #[inline]
    fn write(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(&Self::MARK);
        archive::write(self, out);
    }

    fn read(bytes: &'a [u8]) -> Option<Self> {
        archive::read(bytes.strip_prefix(&Self::MARK)?)
    }
}

impl StoredHead<'_> {
    /// A head of release 0.3.0 starts with an epoch instead.
    const MARK: [u8; 8] = [0xff; 8];

    /// Converts a recovered head of any release to one with whole records. Returns `None` if it is
    /// invalid, or if `recover` fails for a delta. That must call [`StoredHead::recover_record`].
    pub fn expand(
        bytes: Vec<u8>,
        recover: impl FnMut(Mutation<'_>, &mut Vec<u8>) -> bool,
    ) -> Option<Vec<u8>> {
        let bytes = if bytes.starts_with(&Self::MARK) { bytes } else { legacy::upgrade(&bytes)? };
        let StoredHead { mut state, are_deltas, attached } = StoredHead::read(&bytes)?;
        if are_deltas.is_empty() {
            return Some(bytes);
        }
        crate::probe!(true, "a head with deltas is recovered");
        let (mut records, mut head) = (Vec::new(), Vec::new());
        let changes = Changes { records: state.batch.records, are_deltas };
        changes.expand(&mut records, recover).then_some(())?;
        state.batch.records = List::new(&records);
        StoredHead { state, are_deltas: &[], attached }.write(&mut head);
        Some(head)
    }

    /// Appends the record of a `change` after a restart, unless it is obsolete, given the `stored` one
    /// and the version of the last flush. Returns false if its base is lost (D2).
    pub fn recover_record(
        change: &Mutation<'_>,
        stored: Option<Mutation<'_>>,
        flushed: crate::Version,
        out: &mut Vec<u8>,
    ) -> bool {
        let Some(base) = change.value.and_then(delta::base_version) else { return false };
        match stored {
            Some(applied) if applied.version == change.version => applied.pack(out),
            // A batch with a higher ballot is committed, so this one is never proposed again.
            Some(later) if later.version > base => {}
            _ => return apply(change, stored, out) || base <= flushed,
        }
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::token::hidden;
    use crate::{NodeId, Timestamp, Token, Version};

    #[test]
    fn d2_logged_delta_needs_its_base() {
        let (key, old) = (hidden::key(Token::MIN.slot(), b"page"), vec![7; 1_000]);
        let new = [&old[..], b"x"].concat();
        let version = |number| Version { timestamp: Timestamp(number), node: NodeId(1) };
        let page = |number, value| Mutation::new(&key, Some(value), version(number));
        let (mut writer, written) = (ChangesWriter::default(), page(5, &new[..]));
        writer.push(&written, Some(page(3, &old)));
        let change = writer.changes().unwrap().records.iter().next().unwrap();
        assert!(ChangesWriter::may_be_delta(&written) && change.value.unwrap().len() < 20);
        let recover = |stored, flushed| {
            let mut out = Vec::new();
            StoredHead::recover_record(&change, stored, version(flushed), &mut out)
                .then(|| Records::new(&out).iter().map(|it| it == written).collect::<Vec<_>>())
        };
        for (stored, flushed, expected) in [
            (Some(page(3, &old)), 0, Some(vec![true])),
            (Some(written), 0, Some(vec![true])),
            (Some(page(7, &old)), 0, Some(vec![])),
            (None, 3, Some(vec![])),
            (None, 2, None),
            (Some(page(1, &old)), 0, None),
        ] {
            assert_eq!(recover(stored, flushed), expected, "{stored:?}");
        }
    }
}
