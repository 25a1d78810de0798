//! A call of an operation on a key, and the ways of running it.

use gridkv_cluster::model::token::hidden::has_pages;
use gridkv_cluster::quorum::Level;
use gridkv_cluster::{Token, ValueType, WallTime};
use gridkv_storage::Record;
use smallvec::SmallVec;

use super::hashes::{HashRead, HashWrite};
use super::lists::{ListRead, ListWrite};
use super::queues::QueueOperation;
use super::sets::{SetRead, SetWrite};
use super::sorted_sets::{SortedSetRead, SortedSetWrite};
use super::streams::{StreamRead, StreamWrite};
use super::strings::{StringRead, StringWrite};
use super::tables::{TableRead, TableWrite};
use super::{Args, Output};
use crate::error::Result;
use crate::exec::job::{Access, Completion, Job, JobHeader, ReplicationHooks, with_completion};
use crate::root::Kind;
use crate::shard::{Key, Role, View};
use crate::types::btree::open::read_root;
use crate::types::{List, Set, SortedSet, Stream};

/// A call whose key and arguments fit into this, with [`LENGTH_BYTES`] each, allocates nothing.
const INLINE_BYTES: usize = 256;
const LENGTH_BYTES: usize = size_of::<usize>();

/// What a call does, with the arguments that are not byte strings.
#[derive(Clone, Debug, PartialEq)]
#[cfg_attr(feature = "commands", derive(rkyv::Archive, rkyv::Serialize, rkyv::Deserialize))]
pub enum Operation {
    /// Reads a string, or a key of any type.
    StringRead(StringRead),
    /// Changes a string, or a key of any type.
    StringWrite(StringWrite),
    /// Reads a hash.
    HashRead(HashRead),
    /// Changes a hash.
    HashWrite(HashWrite),
    /// Reads a list.
    ListRead(ListRead),
    /// Changes a list.
    ListWrite(ListWrite),
    /// Reads a set.
    SetRead(SetRead),
    /// Changes a set.
    SetWrite(SetWrite),
    /// Reads a sorted set.
    SortedSetRead(SortedSetRead),
    /// Changes a sorted set.
    SortedSetWrite(SortedSetWrite),
    /// Reads a stream.
    StreamRead(StreamRead),
    /// Changes a stream.
    StreamWrite(StreamWrite),
    /// Uses a work queue.
    Queue(QueueOperation),
    /// Reads an ordered table.
    TableRead(TableRead),
    /// Changes an ordered table.
    TableWrite(TableWrite),
}

/// How an operation affects its keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Effect {
    /// It changes nothing.
    Read,
    /// It changes only keys that exist. It may use the reserve of a full store.
    Consume,
    /// It may create a key.
    Produce,
}

macro_rules! conversions {
    ($($type:ident)+) => {$(
        impl From<$type> for Operation {
            #[inline]
            fn from(operation: $type) -> Self {
                Self::$type(operation)
            }
        }
    )+};
}

conversions!(StringRead StringWrite HashRead HashWrite ListRead ListWrite SetRead SetWrite);
conversions!(SortedSetRead SortedSetWrite StreamRead StreamWrite TableRead TableWrite);

impl From<QueueOperation> for Operation {
    fn from(operation: QueueOperation) -> Self {
        Self::Queue(operation)
    }
}

impl Operation {
    /// Returns how the operation affects its keys.
    #[inline]
    pub const fn effect(&self) -> Effect {
        let is_producer = match self {
            Self::StringWrite(it) => it.is_producer(),
            Self::HashWrite(it) => it.is_producer(),
            Self::ListWrite(it) => it.is_producer(),
            Self::SetWrite(it) => it.is_producer(),
            Self::SortedSetWrite(it) => it.is_producer(),
            Self::StreamWrite(it) => it.is_producer(),
            Self::TableWrite(it) => matches!(it, TableWrite::Set),
            Self::Queue(QueueOperation::Count) => return Effect::Read,
            Self::Queue(it) => matches!(it, QueueOperation::Push | QueueOperation::PushAfter(_)),
            _ => return Effect::Read,
        };
        if is_producer { Effect::Produce } else { Effect::Consume }
    }

    /// Returns true if the first argument is a key too.
    #[inline]
    pub const fn has_second_key(&self) -> bool {
        match self {
            Self::ListWrite(ListWrite::Move(..)) | Self::SetWrite(SetWrite::Move) => true,
            Self::Queue(it) => !matches!(it, QueueOperation::Push | QueueOperation::Transfer),
            _ => false,
        }
    }

    /// Returns true if a transaction has no result for it, and therefore runs it later.
    #[must_use]
    pub const fn is_deferrable(&self) -> bool {
        matches!(
            self,
            Self::StringWrite(StringWrite::Set)
                | Self::TableWrite(TableWrite::Set)
                | Self::Queue(
                    QueueOperation::Push | QueueOperation::PushAfter(_) | QueueOperation::Transfer
                )
        )
    }

    /// Runs the operation, as if it were [made at](Call::made_at) `time`. After an error, nothing has changed.
    pub(super) fn run(
        &self,
        view: &mut View,
        key: Key<'_>,
        args: Args<'_>,
        time: WallTime,
    ) -> Result<Output> {
        let role = match (self, self.effect()) {
            (Self::Queue(it), Effect::Consume) if !matches!(it, QueueOperation::Claim(_)) => {
                Role::Mover
            }
            (_, Effect::Consume) => Role::Consumer,
            _ => Role::Producer,
        };
        view.with_role(role, |view| match self {
            Self::StringRead(it) => it.run(view, key, time),
            Self::StringWrite(it) => it.run(view, key, args, time),
            Self::HashRead(it) => it.run(view, key, args),
            Self::HashWrite(it) => it.run(view, key, args),
            Self::ListRead(it) => List::read(view, key, |list| it.run(list)),
            Self::ListWrite(it) => it.run(view, key, args),
            Self::SetRead(it) => Set::read(view, key, |set| it.run(set, args)),
            Self::SetWrite(it) => it.run(view, key, args),
            Self::SortedSetRead(it) => SortedSet::read(view, key, |set| it.run(set, args)),
            Self::SortedSetWrite(it) => SortedSet::update(view, key, |set| it.run(set, args)),
            Self::StreamRead(it) => Stream::read(view, key, |stream| it.run(stream, args, time)),
            Self::StreamWrite(it) => Stream::update(view, key, |stream| it.run(stream, args, time)),
            Self::Queue(it) => it.run(view, key, args, time),
            Self::TableRead(it) => SortedSet::read(view, key, |set| it.run(set, args)),
            Self::TableWrite(it) => SortedSet::update(view, key, |set| it.run(set, args)),
        })
    }
}

/// An operation with its key and its arguments.
#[derive(Clone, Debug, PartialEq)]
pub struct Call {
    operation: Operation,
    /// The key and the arguments, each after its length.
    bytes: SmallVec<[u8; INLINE_BYTES]>,
    /// See [`Call::made_at`].
    pub(super) time: Option<WallTime>,
}

impl Call {
    /// Creates a call without arguments.
    #[inline(always)]
    pub fn new(operation: impl Into<Operation>, key: &[u8]) -> Self {
        let mut call = Self { operation: operation.into(), bytes: SmallVec::new(), time: None };
        call.push(key);
        call
    }

    /// Appends an argument.
    #[inline]
    pub fn push(&mut self, arg: &[u8]) {
        if self.bytes.len() + LENGTH_BYTES + arg.len() > 2 * self.bytes.capacity() {
            self.bytes.reserve_exact(LENGTH_BYTES + arg.len());
        }
        self.bytes.extend(arg.len().to_ne_bytes());
        self.bytes.extend_from_slice(arg);
    }

    /// Appends arguments.
    #[inline(always)]
    #[must_use]
    pub fn with(mut self, args: impl IntoIterator<Item: AsRef<[u8]>>) -> Self {
        args.into_iter().for_each(|arg| self.push(arg.as_ref()));
        self
    }

    /// Fixes the time from which the call computes expiries, delays, times to live and stream IDs, so that
    /// it has the same result and effect whenever it runs. By default that is the time of its view, which
    /// always decides whether a key has expired.
    #[must_use]
    pub const fn made_at(mut self, time: WallTime) -> Self {
        self.time = Some(time);
        self
    }

    /// Returns the same call on the keys that have this prefix.
    #[must_use]
    pub fn with_prefix(&self, prefix: &[u8]) -> Self {
        let keys = self.keys().map(|key| [prefix, key].concat());
        let call =
            Self { operation: self.operation.clone(), bytes: SmallVec::new(), time: self.time };
        call.with(keys).with(self.strings().skip(self.keys().count()))
    }

    /// Returns the operation.
    #[inline]
    pub const fn operation(&self) -> &Operation {
        &self.operation
    }

    /// Iterates over the key and the arguments.
    #[inline]
    pub(super) fn strings(&self) -> impl Iterator<Item = &[u8]> {
        let mut rest = &self.bytes[..];
        std::iter::from_fn(move || {
            let (len, after) = rest.split_first_chunk()?;
            let string;
            (string, rest) = after.split_at(usize::from_ne_bytes(*len));
            Some(string)
        })
    }

    #[inline(always)]
    fn args(&self) -> SmallVec<[&[u8]; 4]> {
        self.strings().skip(1).collect()
    }

    /// Returns the key that selects the core.
    #[inline]
    pub fn key(&self) -> &[u8] {
        self.strings().next().expect("a call has a key")
    }

    /// Iterates over all keys: one or two.
    pub fn keys(&self) -> impl Iterator<Item = &[u8]> {
        self.strings().take(1 + usize::from(self.operation.has_second_key()))
    }

    /// Returns the size of the key and the arguments, in bytes.
    #[inline]
    pub fn payload_bytes(&self) -> usize {
        self.bytes.len()
    }

    /// Returns how the call accesses its first key.
    #[inline]
    pub fn access(&self) -> Access {
        if self.operation.effect() == Effect::Read { Access::Read } else { Access::Write }
    }

    /// Runs the call on a view that must have its keys.
    ///
    /// # Errors
    ///
    /// Those of [`View::set`] and of the type. Nothing has changed in that case.
    pub fn run(&self, view: &mut View) -> Result<Output> {
        let key = view.checked_key(self.key())?;
        self.run_at(view, key.token)
    }

    /// Like [`Call::run`], if the token of the key is known to belong to the view.
    #[inline]
    pub(crate) fn run_at(&self, view: &mut View, token: Token) -> Result<Output> {
        let time = self.time.unwrap_or_else(|| view.now());
        self.operation.run(view, Key { bytes: self.key(), token }, &self.args(), time)
    }

    /// Computes a read from the live record of its key alone, on any thread. Returns `None` if it
    /// needs a core, also to report an error.
    #[inline]
    pub fn read(&self, record: Option<&Record<'_>>, clock: fn() -> WallTime) -> Option<Output> {
        // Only the leader of a slot is certain to have the current root of a tree.
        let root = || match record {
            Some(it) if it.value_type != ValueType::Collection => None,
            Some(it) if has_pages(it.value_type, it.value) => None,
            _ => Some(record.map(|it| it.value)),
        };
        let args = &self.args();
        let output = match &self.operation {
            Operation::StringRead(it) => return it.read(record, clock),
            Operation::HashRead(it) => return it.read(record, args, clock),
            Operation::ListRead(it) => read_root(root()?, Kind::List, |c| it.run(&mut List(c))),
            Operation::SetRead(it) => read_root(root()?, Kind::Set, |c| it.run(&mut Set(c), args)),
            Operation::SortedSetRead(it) => {
                read_root(root()?, Kind::SortedSet, |c| it.run(&mut SortedSet(c), args))
            }
            Operation::TableRead(it) => {
                read_root(root()?, Kind::SortedSet, |c| it.run(&mut SortedSet(c), args))
            }
            _ => return None,
        };
        output.ok()
    }

    /// Returns the call that puts back what this one has removed with the result `output`, if the
    /// result must not get lost.
    pub fn undo(&self, output: &Output) -> Option<Self> {
        let call = |operation: Operation| Self::new(operation, self.key());
        match (&self.operation, output) {
            (Operation::ListWrite(ListWrite::Pop(end)), Output::Value(Some(element))) => {
                Some(call(ListWrite::Restore(*end).into()).with([element]))
            }
            (Operation::SortedSetWrite(_), Output::Member(Some((member, score)))) => {
                Some(call(SortedSetWrite::Restore(*score).into()).with([member]))
            }
            (Operation::Queue(_), Output::Attempt(attempt)) => {
                let receipt = attempt.job.as_ref()?.receipt;
                Some(call(QueueOperation::Unclaim(receipt).into()).with(self.strings().skip(1)))
            }
            _ => None,
        }
    }

    /// Returns true if [`Call::undo`] applies to a result of this call.
    #[inline]
    pub const fn needs_undo(&self) -> bool {
        matches!(
            self.operation,
            Operation::ListWrite(ListWrite::Pop(_))
                | Operation::SortedSetWrite(SortedSetWrite::Pop(_))
                | Operation::Queue(QueueOperation::Claim(_) | QueueOperation::ClaimScheduled(_))
        )
    }

    /// Returns a job that runs the call when it can. `level` is `None` if keys are not replicated.
    /// For `ordered_at`, see [`Job::ordered_at`].
    pub fn into_job(
        self,
        token: Token,
        (level, ordered_at): (Option<Level>, Option<Level>),
        completion: impl Completion<Output> + 'static,
    ) -> Box<dyn Job> {
        let has_second_key = self.operation.has_second_key();
        let spans_shards = has_second_key && level.is_none();
        let header = JobHeader {
            access: if spans_shards { Access::Any } else { self.access() },
            key: self.key().to_vec(),
            level: level.filter(|_| !has_second_key).unwrap_or(Level::Linearizable),
            payload_bytes: self.payload_bytes(),
            ordered_at,
            plan: None,
        };
        let hooks = ReplicationHooks {
            set_version: Some(|output, version| {
                if let Output::Written(Some(written)) = output {
                    *written = version.into();
                }
            }),
            #[cfg(feature = "commands")]
            equivalent: level.and_then(|_| super::forwarding::command(&self)),
            #[cfg(not(feature = "commands"))]
            equivalent: None,
        };
        let work = move |view: &mut View| match spans_shards {
            true => view.with_any_key(|view| self.run(view)),
            false => self.run(view),
        };
        with_completion(header, token, work, hooks, completion)
    }
}
