//! Sends and logs the changed values of a batch as [deltas](crate::model::delta) (D1, D2).

use rkyv::{Archive, Deserialize, Serialize};

use super::cohort::Attachment;
use super::legacy;
use super::message::{HeadState, Records};
use crate::model::archive::{self, List, Nested, Packed};
use crate::model::delta::{self, VALUE_BYTES_MIN};
use crate::model::edits::Edits;
use crate::model::mutation::Mutation;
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

    /// Iterates over the records whose values are deltas.
    pub fn deltas(self) -> impl Iterator<Item = Mutation<'a>> {
        self.are_deltas.iter().zip(self.records.iter()).filter(|it| *it.0 == 1).map(|it| it.1)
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
    pub(super) fn may_be_delta(record: &Mutation<'_>) -> bool {
        record.value.is_some_and(|it| it.len() >= VALUE_BYTES_MIN)
    }

    pub(super) fn clear(&mut self) {
        self.records.clear();
        self.are_deltas.clear();
    }

    /// Adds a record, as a delta if it results from short edits of a stored base.
    pub(super) fn push(&mut self, record: &Mutation<'_>, base: Option<(Mutation<'_>, &Edits)>) {
        let is_delta = base.zip(record.value).is_some_and(|((base, edits), new)| {
            // A record that outlives its base could not be recovered.
            let lasts =
                base.expires_at.is_none_or(|at| record.expires_at.is_some_and(|it| it <= at));
            let is_base =
                lasts && base.version < record.version && base.value_type == record.value_type;
            let old = base.value.filter(|_| is_base && edits.body().len() <= new.len() / 2);
            // Replicas cannot notice wrong edits, so the leader does not rely on the command's record of them.
            let is_valid = old.is_some_and(|old| edits.produce(old, new, &mut self.delta));
            delta::encode(base.version, edits, &mut self.delta);
            is_valid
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
        delta::apply(bytes, &mut value, BODY_BYTES_MAX).map(|()| value)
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

    /// Converts a logged head of any release to one with whole records. Returns `None` if it is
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
        let (mut records, mut head) = (Vec::new(), Vec::new());
        let changes = Changes { records: state.batch.records, are_deltas };
        changes.expand(&mut records, recover).then_some(())?;
        state.batch.records = List::new(&records);
        StoredHead { state, are_deltas: &[], attached }.write(&mut head);
        Some(head)
    }

    /// Appends the record of a logged `change`, given the `stored` one. Returns false if its base is
    /// lost (D2).
    pub fn recover_record(
        change: &Mutation<'_>,
        stored: Option<Mutation<'_>>,
        out: &mut Vec<u8>,
    ) -> bool {
        let base = change.value.and_then(delta::base_version);
        match stored {
            Some(applied) if applied.version == change.version => applied.pack(out),
            // The record has expired no later than its base.
            Some(Mutation { value: None, version, expires_at: Some(_), .. })
                if Some(version) == base =>
            {
                Mutation::new(change.key, None, change.version)
                    .with_expiry(change.expires_at)
                    .pack(out);
            }
            _ => return apply(change, stored, out),
        }
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{NodeId, Timestamp, Version, WallTime};

    fn record(number: u64, value: Option<&[u8]>, expires_at: Option<u64>) -> Mutation<'_> {
        let version = Version { timestamp: Timestamp(number), node: NodeId(1) };
        Mutation::new(b"key", value, version).with_expiry(expires_at.map(WallTime::from_millis))
    }

    fn edits(old: Option<&[u8]>, new: Option<&[u8]>) -> Edits {
        let mut edits = Edits::default();
        edits.set_ranges(old.unwrap().len(), new.unwrap(), &[]);
        edits
    }

    #[test]
    fn d1_delta_needs_the_base_of_its_edits() {
        let [old, other, new] = [&[7; 1_000][..], &[8; 1_000], &[7; 1_001]].map(Some);
        for (stored, is_delta) in [(old, true), (other, false)] {
            let mut writer = ChangesWriter::default();
            writer.push(&record(5, new, None), Some((record(3, stored, None), &edits(old, new))));
            assert_eq!(writer.changes().is_some(), is_delta);
        }
    }

    #[test]
    fn d1_delta_never_outlives_its_base() {
        let value = Some(&[7; 1_000][..]);
        for (old, new, is_delta) in [
            (None, None, true),
            (None, Some(9), true),
            (Some(9), Some(9), true),
            (Some(8), Some(9), false),
            (Some(8), None, false),
        ] {
            let mut writer = ChangesWriter::default();
            writer
                .push(&record(5, value, new), Some((record(3, value, old), &edits(value, value))));
            assert_eq!(writer.changes().is_some(), is_delta, "from {old:?} to {new:?}");
        }
    }

    #[test]
    fn d2_logged_delta_needs_its_base() {
        let (old, new) = (Some(&[7; 1_000][..]), Some(&[7; 1_001][..]));
        let (mut writer, written) = (ChangesWriter::default(), record(5, new, Some(9)));
        writer.push(&written, Some((record(3, old, Some(9)), &edits(old, new))));
        let change = writer.changes().unwrap().deltas().next().unwrap();
        assert!(ChangesWriter::may_be_delta(&written) && change.value.unwrap().len() <= 20);
        for (stored, expected) in [
            (Some(record(3, old, Some(9))), Some(written)),
            (Some(written), Some(written)),
            (Some(record(3, None, Some(9))), Some(record(5, None, Some(9)))),
            (Some(record(4, None, Some(9))), None),
            (Some(record(7, old, None)), None),
            (Some(record(1, old, None)), None),
            (None, None),
        ] {
            let mut out = Vec::new();
            let is_recovered = StoredHead::recover_record(&change, stored, &mut out);
            let recovered = Records::new(&out).iter().next();
            assert_eq!((is_recovered, recovered), (expected.is_some(), expected), "{stored:?}");
        }
    }
}
