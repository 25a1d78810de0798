//! The calls of the embedded API on lists, sets, sorted sets and streams.
//!
//! Each call is a closure over a typed view. A write also has an [equivalent](crate::exec::equivalent)
//! command, which a node that does not lead the key's slot forwards instead.

use std::ops::{Range, RangeInclusive};
use std::sync::Arc;

use crate::account::Quota;
use crate::error::{Error, Result};
use crate::exec::equivalent::{EquivalentCommand, to_bool, to_integer, to_value};
use crate::resp::Value;
use crate::shard::{Key, Role, View};
use crate::types::btree::Direction;
use crate::types::{Cut, List, Set, SortedSet, Stream, StreamId, window};

/// The memory charged for a field of a stream entry, in addition to its length.
const ELEMENT_BYTES: usize = 32;

/// An end of a list or sorted set. The front of a sorted set has the lowest score.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum End {
    /// The left end, at index 0.
    Front,
    /// The right end.
    Back,
}

impl End {
    fn choose<T>(self, front: T, back: T) -> T {
        if self == Self::Front { front } else { back }
    }

    fn direction(self) -> Direction {
        self.choose(Direction::Forward, Direction::Backward)
    }
}

/// The ID of a stream entry. The default precedes all entries.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct EntryId {
    /// The Unix time in milliseconds at which the entry was added, unless a client chose the ID.
    pub millis: u64,
    /// Distinguishes the entries of one millisecond.
    pub sequence: u64,
}

const fn entry_id(id: StreamId) -> EntryId {
    EntryId { millis: id.millis(), sequence: id.sequence() }
}

/// An entry of a stream.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct StreamEntry {
    /// Its position in the stream.
    pub id: EntryId,
    /// Names and values, in the order in which they were given.
    pub fields: Vec<(Vec<u8>, Vec<u8>)>,
}

/// A member of a sorted set, with its score.
pub type Scored = (Vec<u8>, f64);

type CallBody<T> = dyn Fn(&mut View, Key<'_>, &[Vec<u8>]) -> Result<T> + Send + Sync;
type Decoder<T> = fn(Value) -> Option<T>;

/// An operation on one key, with the result `T`.
#[derive(Clone)]
pub struct Call<T> {
    /// The arguments that follow the key in the command. `work` receives them too.
    args: Vec<Vec<u8>>,
    /// The command's name, and the decoder of its reply. `None` for a read.
    command: Option<(&'static str, Decoder<T>)>,
    work: Arc<CallBody<T>>,
    role: Role,
}

impl<T> Call<T> {
    fn consuming(self) -> Self {
        Self { role: Role::Consumer, ..self }
    }

    /// Returns true if the call may change its key.
    pub const fn is_write(&self) -> bool {
        self.command.is_some()
    }

    /// Returns the size of the arguments in bytes.
    pub fn payload_bytes(&self) -> usize {
        self.args.iter().map(Vec::len).sum()
    }

    /// Returns the command that has the effect of a write on `key`.
    pub fn equivalent(&self, key: &[u8]) -> Option<EquivalentCommand<T>> {
        let (name, decode) = self.command?;
        Some(EquivalentCommand {
            args: [&[name.into(), key.into()], &self.args[..]].concat(),
            decode,
        })
    }

    /// Returns the work of a retryable job on a key. After an error, the key is unchanged.
    pub fn into_work(self) -> impl Fn(&mut View, &[u8]) -> Result<T> + Send + Sync {
        move |view, key| view.with_role(self.role, |it| (self.work)(it, it.key(key), &self.args))
    }
}

/// Defines a call that reads a view, or one that updates it like a command with these arguments.
macro_rules! call {
    ($type:ident, |$view:ident| $body:expr) => {
        Call {
            args: Vec::new(),
            command: None,
            role: Role::Producer,
            work: Arc::new(move |view, key, _| $type::read(view, key, |$view| $body)),
        }
    };
    ($type:ident, $name:expr, $values:expr, $decode:expr, |$view:ident, $args:pat_param| $body:expr) => {
        Call {
            args: $values,
            command: Some(($name, $decode)),
            role: Role::Producer,
            work: Arc::new(move |view, key, $args| $type::update(view, key, |$view| $body)),
        }
    };
}

/// Returns the items that `visit` passes to its argument, each with its size in bytes.
fn collect<T>(
    mut quota: Quota,
    visit: impl FnOnce(&mut dyn FnMut(usize, T) -> Result<()>) -> Result<()>,
) -> Result<Vec<T>> {
    let mut items = Vec::new();
    visit(&mut |len, item| {
        quota.charge_len(len)?;
        items.push(item);
        Ok(())
    })?;
    Ok(items)
}

fn to_count(reply: Value) -> Option<u64> {
    to_integer(reply)?.try_into().ok()
}

fn to_text(reply: Value) -> Option<String> {
    String::from_utf8(to_value(reply)??).ok()
}

fn check_score(score: f64) -> Result<f64> {
    if score.is_nan() { Err(Error::InvalidArgument("a score cannot be NaN")) } else { Ok(score) }
}

fn clamp(ranks: &Range<u64>, len: u64) -> Range<u64> {
    window(0..ranks.end.min(len), Direction::Forward, ranks.start, u64::MAX)
}

fn scored(set: &mut SortedSet<'_, '_>, ranks: Range<u64>) -> Result<Vec<Scored>> {
    collect(set.0.quota(), |add| {
        set.for_each(ranks, Direction::Forward, |it, score| add(it.len(), (it.to_vec(), score)))
    })
}

/// `LLEN`
pub fn list_len() -> Call<u64> {
    call!(List, |list| Ok(list.len()))
}

/// `LPUSH` or `RPUSH`
pub fn list_push(end: End, element: Vec<u8>) -> Call<u64> {
    call!(List, end.choose("LPUSH", "RPUSH"), vec![element], to_count, |list, args| {
        list.push(end.direction(), &args[0]).map(|()| list.len())
    })
}

/// Returns a popped element. This may use the reserve of a full store, like the pop.
pub fn list_restore(end: End, element: Vec<u8>) -> Call<u64> {
    list_push(end, element).consuming()
}

/// `LPOP` or `RPOP`
pub fn list_pop(end: End) -> Call<Option<Vec<u8>>> {
    call!(List, end.choose("LPOP", "RPOP"), Vec::new(), to_value, |list, _| {
        Ok(collect(list.0.quota(), |add| list.pop(end.direction(), 1, |it| add(0, it.to_vec())))?
            .pop())
    })
    .consuming()
}

/// `LRANGE`
pub fn list_range(indexes: Range<u64>) -> Call<Vec<Vec<u8>>> {
    call!(List, |list| {
        let indexes = clamp(&indexes, list.len());
        collect(list.0.quota(), |add| {
            list.for_each(indexes, Direction::Forward, |it| add(it.len(), it.to_vec()))
        })
    })
}

/// `SCARD`
pub fn set_len() -> Call<u64> {
    call!(Set, |set| Ok(set.members().len()))
}

/// `SADD`
pub fn set_insert(member: Vec<u8>) -> Call<bool> {
    call!(Set, "SADD", vec![member], to_bool, |set, args| set.insert(&args[0]))
}

/// `SREM`
pub fn set_remove(member: Vec<u8>) -> Call<bool> {
    call!(Set, "SREM", vec![member], to_bool, |set, args| set.remove(&args[0])).consuming()
}

/// `SISMEMBER`
pub fn set_contains(member: Vec<u8>) -> Call<bool> {
    call!(Set, |set| Ok(set.members().score(&member)?.is_some()))
}

/// `SSCAN`
pub fn set_scan(cursor: u64, count: u64) -> Call<(Vec<Vec<u8>>, u64)> {
    call!(Set, |set| {
        let (positions, next) = set.members().scan(cursor, count.max(1))?;
        Ok((
            collect(set.0.quota(), |add| {
                set.members().for_each(positions, |it, _| add(it.len(), it.to_vec()))
            })?,
            next,
        ))
    })
}

/// `ZCARD`
pub fn sorted_len() -> Call<u64> {
    call!(SortedSet, |set| Ok(set.len()))
}

/// `ZADD`
pub fn sorted_insert(member: Vec<u8>, score: f64) -> Call<bool> {
    call!(SortedSet, "ZADD", vec![format!("{score:e}").into(), member], to_bool, |set, args| {
        set.insert(&args[1], check_score(score)?)
    })
}

/// `ZADD NX`, which returns a popped member unless it has been added again.
pub fn sorted_restore((member, score): Scored) -> Call<u64> {
    let args = vec!["NX".into(), format!("{score:e}").into(), member];
    call!(SortedSet, "ZADD", args, to_count, |set, args| {
        let [old, _] = set.change(&args[2], |old| check_score(old.unwrap_or(score)).map(Some))?;
        Ok(old.is_none().into())
    })
    .consuming()
}

/// `ZINCRBY`
pub fn sorted_increment(member: Vec<u8>, delta: f64) -> Call<f64> {
    let decode = |reply| to_text(reply)?.parse().ok();
    call!(SortedSet, "ZINCRBY", vec![format!("{delta:e}").into(), member], decode, |set, args| {
        let [_, new] =
            set.change(&args[1], |old| check_score(old.unwrap_or(0.0) + delta).map(Some))?;
        Ok(new.unwrap_or_default())
    })
}

/// `ZREM`
pub fn sorted_remove(member: Vec<u8>) -> Call<bool> {
    call!(SortedSet, "ZREM", vec![member], to_bool, |set, args| set.remove(&args[0])).consuming()
}

/// `ZRANK WITHSCORE`
pub fn sorted_rank(member: Vec<u8>) -> Call<Option<(u64, f64)>> {
    call!(SortedSet, |set| set.rank(&member))
}

/// `ZRANGE`
pub fn sorted_range(ranks: Range<u64>) -> Call<Vec<Scored>> {
    call!(SortedSet, |set| scored(set, clamp(&ranks, set.len())))
}

/// `ZRANGE BYSCORE`
pub fn sorted_by_score(scores: RangeInclusive<f64>, count: u64) -> Call<Vec<Scored>> {
    call!(SortedSet, |set| {
        let start = set.count_before(Cut::BeforeScore(check_score(*scores.start())?))?;
        let end = set.count_before(Cut::AfterScore(check_score(*scores.end())?))?;
        scored(set, window(start..end, Direction::Forward, 0, count))
    })
}

/// `ZPOPMIN` or `ZPOPMAX`
pub fn sorted_pop(end: End) -> Call<Option<Scored>> {
    let decode = |reply| {
        let Value::Array(items) = reply else { return None };
        let Ok([member, score]) = <[Value; 2]>::try_from(items) else { return Some(None) };
        Some(Some((to_value(member)??, to_text(score)?.parse().ok()?)))
    };
    call!(SortedSet, end.choose("ZPOPMIN", "ZPOPMAX"), Vec::new(), decode, |set, _| {
        let popped = scored(set, window(0..set.len(), end.direction(), 0, 1))?.pop();
        popped.map(|it| set.remove(&it.0).map(|_| it)).transpose()
    })
    .consuming()
}

/// `XLEN`
pub fn stream_len() -> Call<u64> {
    call!(Stream, |stream| Ok(stream.len()))
}

/// `XADD *` with names and values in turn.
pub fn stream_add(fields: impl Iterator<Item = Vec<u8>>) -> Call<EntryId> {
    let decode = |reply| {
        let text = to_text(reply)?;
        let (millis, sequence) = text.split_once('-')?;
        Some(EntryId { millis: millis.parse().ok()?, sequence: sequence.parse().ok()? })
    };
    call!(
        Stream,
        "XADD",
        ["*".into()].into_iter().chain(fields).collect(),
        decode,
        |stream, args| {
            if args.len() == 1 {
                return Err(Error::InvalidArgument("a stream entry needs a field"));
            }
            let next = stream.state()?.last_id.next().ok_or(Error::Overflow)?;
            let id = next.max(StreamId::new(stream.now(), 0));
            stream.append(id, &args[1..]).map(|()| entry_id(id))
        }
    )
}

/// `XTRIM MAXLEN`
pub fn stream_trim(len: u64) -> Call<u64> {
    call!(Stream, "XTRIM", vec!["MAXLEN".into(), len.to_string().into()], to_count, |stream, _| {
        let count = stream.len().saturating_sub(len);
        stream.trim(count).map(|()| count)
    })
    .consuming()
}

/// `XREAD`. The result is `None` instead of empty.
pub fn stream_read(after: EntryId, count: u64) -> Call<Option<Vec<StreamEntry>>> {
    call!(Stream, |stream| {
        let ranks = stream.ranks(StreamId::new(after.millis, after.sequence).successors())?;
        let ranks = window(ranks, Direction::Forward, 0, count);
        let entries = collect(stream.0.quota(), |add| {
            stream.for_each(ranks, Direction::Forward, |id, mut items| {
                let bytes = items.clone().map(|it| it.len() + ELEMENT_BYTES).sum();
                let fields =
                    std::iter::from_fn(|| Some((items.next()?.to_vec(), items.next()?.to_vec())));
                add(bytes, StreamEntry { id: entry_id(id), fields: fields.collect() })
            })
        })?;
        Ok(Some(entries).filter(|it| !it.is_empty()))
    })
}
