//! Hash updates: any number of edits written to a new value, or a single edit applied in place.

use std::ops::Range;

use gridkv_cluster::WallTime;
use gridkv_cluster::model::edits::{self, Cells};
use gridkv_cluster::model::field_expiries::{
    EXPIRY_BYTES, HAS_EXPIRIES, HEADER_EXPIRY_COUNT, IS_WIDE, NEVER,
};
use smallvec::SmallVec;

use super::small::{Field, Fields, encode_expiry, width};

/// An edit of one field.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Edit<'a> {
    /// Adds or replaces the field.
    Set(Field<'a>),
    /// Removes the field with this name, if it exists.
    Remove(&'a [u8]),
    /// Sets the expiry of the field with this name, if it exists.
    Expire(&'a [u8], Option<WallTime>),
}

impl<'a> Edit<'a> {
    /// Returns the name of the edited field.
    pub const fn name(&self) -> &'a [u8] {
        match self {
            Self::Set(Field { name, .. }) | Self::Remove(name) | Self::Expire(name, _) => name,
        }
    }

    /// Sorts edits as [`Fields::write`] requires. Of several edits to one field, only the last is
    /// kept.
    pub fn normalize<A: smallvec::Array<Item = Self>>(edits: &mut SmallVec<A>) {
        // The sort is stable and `dedup` keeps the first, which after reversal is the last edit.
        edits.reverse();
        edits.sort_by_key(Self::name);
        edits.dedup_by_key(|edit| edit.name());
    }
}

/// A segment of the new value.
enum Segment<'a> {
    /// A run of unchanged fields: their indexes and their entries.
    Unchanged(Range<usize>, &'a [u8]),
    New(Field<'a>),
}

/// The segments of the new value and their totals.
#[derive(Default)]
struct Plan<'a> {
    segments: SmallVec<[Segment<'a>; 8]>,
    count: usize,
    entry_bytes: usize,
    first_expiry: Option<u64>,
    /// End offset of the old entries used so far. It prevents reusing any bytes if the index is
    /// corrupt.
    consumed_bytes: usize,
}

impl<'a> Plan<'a> {
    /// Appends a run of old fields unchanged.
    fn keep(&mut self, old: &Fields<'a>, indexes: Range<usize>) {
        if indexes.is_empty() {
            return;
        }
        let span = old.span(indexes.clone());
        let entries = old.entries.get(span.start.max(self.consumed_bytes)..span.end);
        if entries.is_some() {
            self.consumed_bytes = span.end;
        }
        let entries = entries.unwrap_or_default();
        self.count += indexes.len();
        self.entry_bytes += entries.len();
        if old.has_expiries() {
            self.record_expiry_min(old.earliest_expiry(indexes.clone()));
        }
        self.segments.push(Segment::Unchanged(indexes, entries));
    }

    /// Like `keep`, but drops the fields that have expired by `now`.
    fn keep_live(&mut self, old: &Fields<'a>, mut indexes: Range<usize>, now: Option<WallTime>) {
        if let Some(now) = now.filter(|now| old.has_expired_field(*now)) {
            for index in indexes.clone().filter(|index| old.expiry_ms(*index) <= now.as_millis()) {
                self.keep(old, indexes.start..index);
                indexes.start = index + 1;
            }
        }
        self.keep(old, indexes);
    }

    fn add(&mut self, field: Field<'a>) {
        self.count += 1;
        self.entry_bytes += entry_len(&field);
        self.record_expiry_min(encode_expiry(field.expires_at));
        self.segments.push(Segment::New(field));
    }

    fn record_expiry_min(&mut self, expiry_ms: u64) {
        if expiry_ms < self.first_expiry.unwrap_or(NEVER) {
            self.first_expiry = Some(expiry_ms);
        }
    }

    /// Writes the flags, the field count and the end offsets.
    fn write_index(&self, old: &Fields<'_>, out: &mut Vec<u8>) {
        let is_wide = needs_wide_index(self.entry_bytes);
        let expiry_flag = if self.first_expiry.is_some() { HAS_EXPIRIES } else { 0 };
        let width_flag = if is_wide { IS_WIDE } else { 0 };
        out.push(width_flag | expiry_flag);
        push_uint(out, self.count, is_wide);
        let mut end = 0;
        for segment in &self.segments {
            match segment {
                Segment::New(field) => {
                    end += entry_len(field);
                    push_uint(out, end, is_wide);
                }
                Segment::Unchanged(indexes, entries) => {
                    let at = out.len();
                    let shift = end.wrapping_sub(old.entry_offset(indexes.start));
                    if is_wide == old.is_wide {
                        let width = width(is_wide);
                        out.extend(&old.ends[indexes.start * width..indexes.end * width]);
                    } else {
                        for index in indexes.clone() {
                            push_uint(out, old.entry_offset(index + 1), is_wide);
                        }
                    }
                    shift_offsets(&mut out[at..], shift, is_wide);
                    end += entries.len();
                }
            }
        }
    }

    /// Writes the expiries, unless no field has one.
    fn write_expiries(&self, old: &Fields<'_>, key_expiry: Option<WallTime>, out: &mut Vec<u8>) {
        let Some(first) = self.first_expiry else { return };
        out.extend([encode_expiry(key_expiry), first].map(u64::to_le_bytes).as_flattened());
        for segment in &self.segments {
            match segment {
                Segment::New(field) => out.extend(encode_expiry(field.expires_at).to_le_bytes()),
                Segment::Unchanged(indexes, _) => match old.expiries.get(HEADER_EXPIRY_COUNT..) {
                    Some(times) => out.extend(times[indexes.clone()].as_flattened()),
                    // All ones encodes `NEVER`.
                    None => out.resize(out.len() + EXPIRY_BYTES * indexes.len(), 0xff),
                },
            }
        }
    }
}

impl<'a> Fields<'a> {
    /// Appends the edited value to `out` and returns its number of fields. `edits` must be sorted
    /// by name, with at most one per field. Old fields that have expired by `now` are dropped.
    ///
    /// Runs of unchanged fields are copied in bulk, so the cost is about that of copying the value.
    pub fn write(
        &self,
        edits: &[Edit<'a>],
        key_expiry: Option<WallTime>,
        now: Option<WallTime>,
        out: &mut Vec<u8>,
    ) -> usize {
        let (mut plan, mut next) = (Plan::default(), 0);
        for edit in edits {
            let position = self.search(edit.name());
            // The names in a corrupt value may be unsorted, so never move backwards.
            let index = position.unwrap_or_else(|index| index).max(next);
            plan.keep_live(self, next..index, now);
            next = position.map_or(index, |position| index.max(position + 1));
            match (*edit, position) {
                (Edit::Set(field), _) => plan.add(field),
                (Edit::Expire(_, expires_at), Ok(index)) => {
                    plan.add(Field { expires_at, ..self.field_at(index) });
                }
                (Edit::Expire(..) | Edit::Remove(_), _) => {}
            }
        }
        plan.keep_live(self, next..self.count, now);
        out.reserve(plan.entry_bytes + 4 * plan.count + 32);
        plan.write_index(self, out);
        plan.write_expiries(self, key_expiry, out);
        for segment in &plan.segments {
            match segment {
                Segment::Unchanged(_, entries) => out.extend_from_slice(entries),
                Segment::New(field) => encode_entry(field, |part| out.extend_from_slice(part)),
            }
        }
        plan.count
    }

    fn earliest_expiry(&self, indexes: Range<usize>) -> u64 {
        let range = HEADER_EXPIRY_COUNT + indexes.start..HEADER_EXPIRY_COUNT + indexes.end;
        let times = self.expiries.get(range);
        times.unwrap_or_default().iter().map(|at| u64::from_le_bytes(*at)).fold(NEVER, u64::min)
    }

    /// Returns the earliest field expiry after one field's expiry is set to `new`, or after the
    /// field is removed if `new` is `None`. Returns `None` if no expiry would remain or the
    /// record's own expiry might change.
    fn first_expiry_after(&self, position: Result<usize, usize>, new: Option<u64>) -> Option<u64> {
        let first = self.first_expiry_ms();
        let old = position.ok().map(|index| self.expiry_ms(index));
        if old == new {
            return Some(first);
        }
        // The record's expiry is unaffected as long as another field never expires.
        (0..self.count).find(|index| Ok(*index) != position && self.expiry_ms(*index) == NEVER)?;
        let others_min = match position {
            Ok(index) if old == Some(first) => {
                self.earliest_expiry(0..index).min(self.earliest_expiry(index + 1..self.count))
            }
            _ => first,
        };
        Some(others_min.min(new.unwrap_or(NEVER))).filter(|it| *it != NEVER)
    }

    /// Plans an in-place edit. Returns `None` if the edit needs [`Fields::write`]: the index format
    /// changes, no field remains, a field has expired, or the record's expiry may change.
    #[inline]
    #[must_use]
    pub fn splice<'e>(&self, edit: Edit<'e>, now: WallTime) -> Option<Splice<'e>> {
        let position = self.search(edit.name());
        let (field, expiry_ms) = match edit {
            Edit::Set(field) => (Some(field), Some(encode_expiry(field.expires_at))),
            Edit::Remove(_) => (None, None),
            Edit::Expire(..) if position.is_err() => return None,
            Edit::Expire(_, at) => (None, Some(encode_expiry(at))),
        };
        let first_expiry = match self.has_expiries() {
            true if self.has_expired_field(now) => return None,
            true => Some(self.first_expiry_after(position, expiry_ms)?),
            false if self.count == 0 || expiry_ms.is_some_and(|it| it != NEVER) => return None,
            false => None,
        };
        let index = position.unwrap_or_else(|index| index);
        let old = self.span(index..index + usize::from(position.is_ok()));
        // Rejects a corrupt index.
        self.entries.get(old.clone())?;
        let new_len = match &edit {
            Edit::Set(field) => entry_len(field),
            Edit::Expire(..) => old.len(),
            Edit::Remove(_) => 0,
        };
        let is_wide = self.is_wide;
        let entry_bytes = self.entries.len();
        let splice = Splice {
            field,
            expiry_ms,
            first_expiry,
            is_wide,
            old_count: self.count,
            entry_bytes,
            index,
            field_existed: position.is_ok(),
            old_span: old,
            new_len,
        };
        let is_same_width =
            needs_wide_index(entry_bytes - splice.old_span.len() + new_len) == is_wide;
        (is_same_width && splice.new_count() > 0).then_some(splice)
    }
}

/// Records in `log` how [`Fields::write`] has turned `old` into `new`, in time linear in the edits and the
/// index. Leaves `log` without a base if the format has changed, or if expired fields were dropped.
pub(super) fn record_edits(
    old: &[u8],
    new: &[u8],
    edits: &[Edit<'_>],
    now: WallTime,
    log: &mut edits::Edits,
) {
    let [before, after] = [old, new].map(Fields::new);
    if old.first() != new.first()
        // Between two edits, the value can have both the added and the removed fields.
        || old.len() + new.len() > edits::OFFSET_MAX
        || before.is_wide
        || before.has_expired_field(now)
    {
        return;
    }
    log.start();
    let indexes = |fields: &Fields<'_>, name| match fields.search(name) {
        Ok(index) => index..index + 1,
        Err(index) => index..index,
    };
    // From the end to the start, so that the old offsets stay valid.
    let changes = edits.iter().rev().map(|edit| {
        let removed = indexes(&before, edit.name());
        let is_replacement = edits.len() == 1 && before.count == after.count;
        [removed.clone(), if is_replacement { removed } else { indexes(&after, edit.name()) }]
    });
    let changes: SmallVec<[_; 4]> = changes.collect();
    let entries =
        |added: &Range<usize>| after.entries.get(after.span(added.clone())).unwrap_or_default();
    if !before.has_expiries() {
        // The value is a slotted page.
        for [removed, added] in changes {
            let (start, bytes) = (after.entry_offset(added.start), entries(&added));
            log.splice(removed, Cells { start, ends: &after.ends.as_chunks().0[added], bytes });
        }
        return;
    }
    let entries_at = old.len() - before.entries.len();
    for [removed, added] in &changes {
        let span = before.span(removed.clone());
        log.replace(entries_at + span.start..entries_at + span.end, entries(added));
    }
    let [times_at, new_times_at] = [(old, before), (new, after)]
        .map(|(value, it)| value.len() - it.entries.len() - EXPIRY_BYTES * it.count);
    for [removed, added] in changes {
        let [start, end] = [removed.start, removed.end].map(|it| times_at + EXPIRY_BYTES * it);
        log.replace(start..end, after.expiries[HEADER_EXPIRY_COUNT..][added].as_flattened());
    }
    log.replace_changed(0, &old[..times_at], &new[..new_times_at]);
}

/// An in-place edit of a value: see [`Fields::splice`].
#[derive(Clone, Debug)]
pub struct Splice<'a> {
    /// The new field; `None` if the entry is kept or removed.
    field: Option<Field<'a>>,
    /// The field's new expiry; `None` if the field is removed.
    expiry_ms: Option<u64>,
    /// The earliest expiry of all fields, if the value stores expiries.
    first_expiry: Option<u64>,
    is_wide: bool,
    old_count: usize,
    entry_bytes: usize,
    index: usize,
    field_existed: bool,
    /// Byte range of the replaced entry, relative to the first entry.
    old_span: Range<usize>,
    new_len: usize,
}

impl Splice<'_> {
    /// Returns true if the field existed before the edit.
    pub const fn field_existed(&self) -> bool {
        self.field_existed
    }

    fn new_count(&self) -> usize {
        self.old_count + usize::from(self.expiry_ms.is_some()) - usize::from(self.field_existed)
    }

    /// Returns the offset in the value at which the end of field `index` is stored.
    const fn end_offset(&self, index: usize) -> usize {
        1 + width(self.is_wide) * (1 + index)
    }

    /// Returns the offset of the expiry of field `index` in a value with `count` fields. The
    /// entries start after the last expiry.
    const fn expiry_offset(&self, count: usize, index: usize) -> usize {
        let expiry_count =
            if self.first_expiry.is_some() { HEADER_EXPIRY_COUNT + index } else { 0 };
        self.end_offset(count) + EXPIRY_BYTES * expiry_count
    }

    /// Returns the length of the value after the edit, in bytes.
    pub fn value_len(&self) -> usize {
        self.expiry_offset(self.new_count(), self.new_count()) + self.entry_bytes
            - self.old_span.len()
            + self.new_len
    }

    /// Applies the edit to the value at the start of `bytes`. Replacing a field value with one of
    /// equal length moves no other bytes.
    ///
    /// # Panics
    ///
    /// Panics if `bytes` is shorter than the value before or after the edit.
    #[inline]
    pub fn apply(&self, bytes: &mut [u8]) {
        let Self { old_count: count, is_wide, .. } = *self;
        let new_count = self.new_count();
        let entries_start = self.expiry_offset(count, count);
        // Index of the following field, before and after the edit.
        let old_next = self.index + usize::from(self.field_existed);
        let new_next = self.index + usize::from(self.expiry_ms.is_some());
        let mut cursor = self.expiry_offset(new_count, new_count) + self.old_span.start;
        // Three regions move: the later ends with the earlier expiries, the later expiries with the
        // earlier entries, and the later entries.
        let front = self.end_offset(old_next)..self.expiry_offset(count, self.index);
        let middle = self.expiry_offset(count, old_next)..entries_start + self.old_span.start;
        let back = entries_start + self.old_span.end..entries_start + self.entry_bytes;
        let mut moves = [
            (front, self.end_offset(new_next)),
            (middle, self.expiry_offset(new_count, new_next)),
            (back, cursor + self.new_len),
        ];
        // An insertion moves the regions up, so the last one must move first.
        if !self.field_existed {
            moves.reverse();
        }
        for (from, to) in moves.into_iter().filter(|(from, to)| from.start != *to) {
            bytes.copy_within(from, to);
        }
        let later_ends = self.end_offset(new_next)..self.end_offset(new_count);
        shift_offsets(
            &mut bytes[later_ends],
            self.new_len.wrapping_sub(self.old_span.len()),
            is_wide,
        );
        write_uint(&mut bytes[1..], new_count, is_wide);
        if let Some(first) = self.first_expiry {
            // The earliest expiry is stored directly before those of the fields.
            let (header, expiries) = bytes.split_at_mut(self.expiry_offset(new_count, 0));
            *header.last_chunk_mut().expect("the header has expiries") = first.to_le_bytes();
            if let Some(expiry_ms) = self.expiry_ms {
                expiries.as_chunks_mut::<EXPIRY_BYTES>().0[self.index] = expiry_ms.to_le_bytes();
            }
        }
        let Some(field) = &self.field else { return };
        let end = self.old_span.start + self.new_len;
        write_uint(&mut bytes[self.end_offset(self.index)..], end, is_wide);
        encode_entry(field, |part| {
            bytes[cursor..][..part.len()].copy_from_slice(part);
            cursor += part.len();
        });
    }
}

const fn needs_wide_index(entry_bytes: usize) -> bool {
    entry_bytes > u16::MAX as usize
}

fn entry_len(field: &Field<'_>) -> usize {
    let prefix_len = field.name.len().max(1).ilog2() as usize / 7 + 1;
    prefix_len + field.name.len() + field.value.len()
}

/// Visits the bytes of an entry, in order.
#[inline]
fn encode_entry(field: &Field<'_>, mut visit: impl FnMut(&[u8])) {
    let mut len = field.name.len();
    while len >= 0x80 {
        visit(&[len.to_le_bytes()[0] | 0x80]);
        len >>= 7;
    }
    visit(&len.to_le_bytes()[..1]);
    visit(field.name);
    visit(field.value);
}

fn push_uint(out: &mut Vec<u8>, number: usize, is_wide: bool) {
    out.extend_from_slice(&number.to_le_bytes()[..width(is_wide)]);
}

fn write_uint(bytes: &mut [u8], number: usize, is_wide: bool) {
    if is_wide {
        bytes[..4].copy_from_slice(&number.to_le_bytes()[..4]);
    } else {
        bytes[..2].copy_from_slice(&number.to_le_bytes()[..2]);
    }
}

/// Adds `shift` to each offset in an index, wrapping at the offset width.
#[expect(clippy::cast_possible_truncation, reason = "a negative shift has wrapped")]
fn shift_offsets(numbers: &mut [u8], shift: usize, is_wide: bool) {
    if shift == 0 {
        return;
    }
    if is_wide {
        for number in numbers.as_chunks_mut().0 {
            *number = u32::from_le_bytes(*number).wrapping_add(shift as u32).to_le_bytes();
        }
    } else {
        for number in numbers.as_chunks_mut().0 {
            *number = u16::from_le_bytes(*number).wrapping_add(shift as u16).to_le_bytes();
        }
    }
}
