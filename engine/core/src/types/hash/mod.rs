//! Hashes. A `small` one is a single value. It becomes a `large` one, which is a collection, when a
//! write makes it exceed 8 KiB. The functions here serve both.

mod edit;
pub(crate) mod large;
mod small;
#[cfg(test)]
mod tests;

use gridkv_cluster::model::delta::VALUE_BYTES_MIN;
use gridkv_cluster::{ValueType, Version, WallTime};
use gridkv_storage::{Patch, Record};
use smallvec::{SmallVec, smallvec};

use self::edit::record_edits;
pub use self::edit::{Edit, Splice};
use self::large::{Selection, Summary};
pub use self::small::{Field, Fields};
use super::btree::Collection;
use crate::error::{Error, Halt, Result};
use crate::root::Kind;
use crate::shard::{Key, View, parse_integer};
use crate::types::btree::open::{Mode, OpenRoot, Opener, replace_collection, with_collection};

/// The size up to which a hash stays a single value.
const SMALL_HASH_BYTES: usize = 8 << 10;
/// A hash that is written as a whole has pages above this size.
const RECORD_BYTES_MAX: usize = 16 << 20;

/// Edits of one hash, in any order. If several apply to one field, the last one wins.
pub(crate) type Edits<'a> = SmallVec<[Edit<'a>; 4]>;

fn is_large(record: Record<'_>) -> bool {
    record.value_type == ValueType::Collection && Kind::of(record.value) == Some(Kind::Hash)
}

/// Returns the fields of a small hash, or `None` for a large one.
#[inline]
fn small_fields(record: Option<Record<'_>>) -> Result<Option<Fields<'_>>> {
    match record {
        None => Ok(Some(Fields::default())),
        Some(Record { value, value_type: ValueType::Hash, .. }) => Ok(Some(Fields::new(value))),
        Some(record) if is_large(record) => Ok(None),
        Some(_) => Err(Error::WrongType.into()),
    }
}

/// Runs `work` on at least the selected fields of a key, which are empty if it is absent. The
/// summary is present if others may be missing. Counts as an access to the key.
#[inline]
pub(crate) fn read_hash<T>(
    view: &mut View,
    key: Key<'_>,
    selection: Selection<'_>,
    work: impl FnOnce(Fields<'_>, Option<Summary>) -> T,
) -> Result<T> {
    let (opener, record) = (Opener::new(view, key, Kind::Hash, Mode::Read), view.read_any(key)?);
    if let Some(fields) = small_fields(record)? {
        return Ok(work(fields, None));
    }
    let root = opener.open(record)?;
    view.with_scratch(|view, scratch| {
        let summary = root.run(view, |it| large::read(it, selection, scratch))?;
        on_fields_cached(view, key, summary.next_expiry);
        Ok(work(Fields::new(scratch), Some(summary)))
    })
}

/// Calls `start` with the number of live fields, and then `visit` with each. Counts as an access.
#[inline]
pub(crate) fn visit_hash<C, E: From<Halt>>(
    view: &mut View,
    key: Key<'_>,
    context: &mut C,
    start: impl FnOnce(&mut C, usize),
    mut visit: impl FnMut(&mut C, Field<'_>) -> Result<(), E>,
) -> Result<(), E> {
    let now = view.now_for_expiry();
    let (opener, record) = (Opener::new(view, key, Kind::Hash, Mode::Read), view.read_any(key)?);
    if let Some(fields) = small_fields(record)? {
        start(context, fields.live_count(now));
        return fields.live(now).try_for_each(|field| visit(context, field));
    }
    let root = opener.open(record)?;
    with_large_hash(view, key, root, |it| {
        start(context, large::live_count(it)? as usize);
        large::for_each(it, |field| visit(context, field))
    })
}

/// Runs `work` on one field, if it is live.
#[inline]
pub(crate) fn read_field<T>(
    view: &mut View,
    key: Key<'_>,
    name: &[u8],
    work: impl FnOnce(Option<Field<'_>>) -> T,
) -> Result<T> {
    let now = view.now_for_expiry();
    let (opener, record) = (Opener::new(view, key, Kind::Hash, Mode::Read), view.read_any(key)?);
    if let Some(fields) = small_fields(record)? {
        return Ok(work(fields.get(name, now)));
    }
    let root = opener.open(record)?;
    with_large_hash(view, key, root, |it| large::read_field(it, name, work))
}

/// Runs `work` on a large hash, and sets the timer of client-side caches for its next expiry.
#[inline]
fn with_large_hash<T, E: From<Halt>>(
    view: &mut View,
    key: Key<'_>,
    root: OpenRoot<'_>,
    work: impl FnOnce(&mut Collection<'_>) -> Result<T, E>,
) -> Result<T, E> {
    let is_tracked = view.changed_keys().directory().is_tracked();
    let mut next_expiry = None;
    let result = root.run(view, |it| -> Result<_, E> {
        let result = work(it)?;
        if is_tracked {
            next_expiry = large::next_expiry(it)?;
        }
        Ok(result)
    })?;
    on_fields_cached(view, key, next_expiry);
    Ok(result)
}

/// Appends the selected fields of a large hash to `out`, in the encoding of a small one.
pub(crate) fn copy_fields(
    view: &mut View,
    key: Key<'_>,
    selection: Selection<'_>,
    out: &mut Vec<u8>,
) -> Result<Summary> {
    let summary =
        with_collection(view, key, Kind::Hash, Mode::Peek, |it| large::read(it, selection, out))?;
    on_fields_cached(view, key, summary.next_expiry);
    Ok(summary)
}

fn on_fields_cached(view: &View, key: Key<'_>, next_expiry: Option<WallTime>) {
    if view.changed_keys().directory().is_tracked() {
        view.changed_keys().on_cached(key.bytes, None, next_expiry, view.now_for_expiry());
    }
}

/// Returns when the next field expires, if the key holds a hash.
pub(crate) fn next_field_expiry(view: &mut View, key: Key<'_>) -> Result<Option<WallTime>> {
    let now = view.now_for_expiry();
    match small_fields(view.peek(key)?) {
        Ok(None) => with_collection(view, key, Kind::Hash, Mode::Peek, large::next_expiry),
        small => Ok(small.ok().flatten().and_then(|fields| fields.next_expiry(now))),
    }
}

/// Applies `edits` as one write, or writes nothing if they have no effect. A hash without
/// fields is deleted. Returns the absolute change in the number of live fields.
pub(crate) fn edit_hash(view: &mut View, key: Key<'_>, edits: &mut Edits<'_>) -> Result<usize> {
    key.check_writable()?;
    let may_patch = view.may_patch_freely();
    let now = view.now_for_expiry();
    if may_patch
        && let [edit] = edits[..]
        && let Some(splice) = small_fields(view.peek(key)?)?.and_then(|it| it.splice(edit, now))
    {
        let changes_count = match (edit, splice.field_existed()) {
            (Edit::Set(_), existed) => !existed,
            (_, false) => return view.touch(key).map(|_| 0),
            (edit, true) => matches!(edit, Edit::Remove(_)),
        };
        if edit_in_place(view, key, &splice) {
            return Ok(usize::from(changes_count));
        }
    }
    view.with_draft(|view, scratch, log| edit_copy(view, key, edits, scratch, log))
}

/// Edits the value in place. Returns false if the store needs a newly written value instead.
fn edit_in_place(view: &mut View, key: Key<'_>, splice: &Splice<'_>) -> bool {
    let value_len = splice.value_len();
    if value_len > SMALL_HASH_BYTES.min(view.value_bytes_max()) {
        return false;
    }
    let (version, expires_at, whole) =
        (Version::ZERO, view.store().known_expiry(key), 0..value_len);
    let (changed, apply) = (std::slice::from_ref(&whole), &|bytes: &mut [u8]| splice.apply(bytes));
    view.patch(key, Patch { version, value_len, expires_at, changed, apply })
}

/// Applies `edits` to a copy of the hash in `scratch`, and writes the result. `log` receives its delta.
fn edit_copy(
    view: &mut View,
    key: Key<'_>,
    edits: &mut Edits<'_>,
    scratch: &mut Vec<u8>,
    log: &mut gridkv_cluster::model::edits::Edits,
) -> Result<usize> {
    let (now, logs_edits) = (view.now_for_expiry(), view.logs_edits());
    let (opener, record) = (Opener::new(view, key, Kind::Hash, Mode::Update), view.peek(key)?);
    let expires_at = record.and_then(|it| it.expires_at);
    Edit::normalize(edits);
    let Some(fields) = small_fields(record)? else {
        let root = opener.open(record)?;
        return with_large_hash(view, key, root, |it| large::edit(it, edits));
    };
    edits.retain(|edit| matches!(edit, Edit::Set(_)) || fields.get(edit.name(), now).is_some());
    if edits.is_empty() {
        return view.touch(key).map(|_| 0);
    }
    let old_count = fields.live_count(now);
    let remaining = fields.write(edits, expires_at, Some(now), scratch);
    if let Some(old) = record.filter(|_| logs_edits && scratch.len() >= VALUE_BYTES_MIN) {
        record_edits(old.value, scratch, edits, now, log);
    }
    if remaining == 0 {
        view.remove(key)?;
    } else if remaining >= old_count && scratch.len() > SMALL_HASH_BYTES {
        // A removal does not convert, because it must not need more space.
        write_large_hash(view, key, Fields::new(scratch), expires_at)?;
    } else if scratch.len() <= SMALL_HASH_BYTES.min(view.value_bytes_max()) {
        match Fields::new(scratch).record_expiry(expires_at) {
            // In a cluster, the coordinator evaluates the expiry.
            Some(at) if at <= now && !view.is_dry_run() => view.remove(key).map(drop),
            at => view.write_edited(key, ValueType::Hash, scratch, at, log),
        }?;
    } else {
        write_hash(view, key, scratch, expires_at)?;
    }
    Ok(old_count.abs_diff(remaining))
}

fn write_large_hash(
    view: &mut View,
    key: Key<'_>,
    fields: Fields<'_>,
    expires_at: Option<WallTime>,
) -> Result<()> {
    let edits: Vec<_> = fields.live(view.now_for_expiry()).map(Edit::Set).collect();
    replace_collection(view, key, Kind::Hash, |it| {
        it.set_expiry(expires_at);
        large::edit(it, &edits).map(drop)
    })
}

pub(crate) fn increment_field(
    view: &mut View,
    key: Key<'_>,
    name: &[u8],
    delta: i64,
) -> Result<i64> {
    let (current, expires_at) = read_field(view, key, name, |field| {
        field.map_or((Some(0), None), |it| (parse_integer(it.value), it.expires_at))
    })?;
    let sum = current.ok_or(Error::NotAnInteger)?.checked_add(delta).ok_or(Error::Overflow)?;
    let mut text = itoa::Buffer::new();
    let value = text.format(sum).as_bytes();
    edit_hash(view, key, &mut smallvec![Edit::Set(Field { name, value, expires_at })])?;
    Ok(sum)
}

/// Writes an encoded hash with the expiry of its key.
pub(crate) fn write_hash(
    view: &mut View,
    key: Key<'_>,
    value: &[u8],
    expires_at: Option<WallTime>,
) -> Result<()> {
    let fields = Fields::new(value);
    if value.len() > view.value_bytes_max().min(RECORD_BYTES_MAX) {
        return write_large_hash(view, key, fields, expires_at);
    }
    let record_expires_at = fields.record_expiry(expires_at);
    // In a cluster, the coordinator evaluates the expiry.
    if record_expires_at.is_some_and(|at| at <= view.now_for_expiry()) && !view.is_dry_run() {
        return view.remove(key).map(drop);
    }
    if fields.key_expiry(expires_at) == expires_at {
        return view.write_record(key, ValueType::Hash, value, record_expires_at);
    }
    let mut new = Vec::new();
    fields.write(&[], expires_at, None, &mut new);
    view.write_record(key, ValueType::Hash, &new, record_expires_at)
}
