//! A row of the [command table](crate::commands::table), and the ways in which a command runs.
//!
//! | kind | runs | examples |
//! |---|---|---|
//! | [`Run::Key`] | on the core that owns its key | GET, SET, INCR, EXPIRE, HSET |
//! | [`Run::PerKey`] | once per key, on the core that owns that key | DEL, EXISTS, MGET, MSET |
//! | [`Run::Session`] | immediately, on the client's core | PING, HELLO, CLIENT ID |
//! | [`Run::Task`] | as an incremental task that blocks only its own client | SCAN, INFO |
//! | [`Run::MultiKey`] | atomically on all its keys, as a [`crate::transaction`] | RENAME, EVAL |
//!
//! # Atomicity
//!
//! A single-key command is atomic. On a single node, transactions are also atomic, as are `MGET`,
//! `EXISTS` and `TOUCH` unless their values are very large. `MSET`, `DEL` and `UNLINK` are atomic
//! per key.

use std::fmt;

use bytes::Bytes;
use gridkv_cluster::Token;
use gridkv_cluster::wire::pubsub::TopicKind;
use smallvec::SmallVec;

use super::effects::Effects;
use super::job::Access;
use super::key_use::AccessSpec;
use super::scope::TxnScope;
use crate::error::Halt;
use crate::reply_to::PartOutcome;
use crate::resp::failure::Failure;
use crate::resp::{Protocol, Reply};
use crate::shard::view::task_reads::Usage;
use crate::shard::{Key, Role, View};

/// The Redis version that the server reports to clients and scripts. redis-py disables its
/// client-side cache for earlier versions.
pub const REDIS_VERSION: &str = "7.4.0";

/// The positions of a command's keys among its arguments. The command's name has position 0.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct KeySpec {
    /// The lowest position that a key can have; 0 for a command without keys.
    pub first: usize,
    /// The last fixed position of a key; 0 for none. Negative numbers count from the end.
    pub last: isize,
    /// The distance between two keys.
    pub step: usize,
    /// How to find the keys that have no fixed position.
    pub search: KeySearch,
}

/// The location of keys whose positions depend on the arguments.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum KeySearch {
    /// There are no such keys.
    None,
    /// The argument at this position is the number of keys that follow it.
    Counted(usize),
    /// The first half of the arguments after `STREAMS`.
    Streams,
    /// The argument after the last `STORE`.
    Store,
    /// The argument after the last `STORE` or `STOREDIST`, among the options from this position on.
    RadiusStore(usize),
}

/// The handler of a single-key command.
pub(crate) type KeyHandler = fn(&mut KeyCall<'_, '_>) -> Result<(), Failure>;

/// The handler of an atomic multi-key command.
pub(crate) type MultiKeyHandler =
    fn(&mut TxnScope<'_>, &[&[u8]], &mut Reply<'_>) -> Result<(), Failure>;

/// Where and how a command runs.
#[derive(Clone, Copy)]
pub enum Run {
    /// On the core that owns the key.
    Key(KeyHandler),
    /// Once for each key.
    PerKey(KeyOp),
    /// Immediately, in the driver of the client's core.
    Session,
    /// Incrementally, in the driver.
    Task,
    /// Atomically on the records of its keys. In a cluster, they must be in one slot.
    MultiKey(MultiKeyHandler),
    /// Runs the requests that the client has queued.
    Exec,
    /// Adds subscriptions to the connection.
    Subscribe(TopicKind),
    /// Removes subscriptions from the connection.
    Unsubscribe(TopicKind),
    /// Publishes a message, either immediately or after its transaction commits.
    Publish(TopicKind),
    /// Runs a script identified by its digest.
    EvalSha,
    /// Runs the command that follows the first three arguments at another consistency level.
    WithLevel,
    /// Runs the command that follows a request ID, unless its key already has a reply recorded for
    /// that ID.
    Once,
    /// Describes a group of subcommands. It is their parent, or its subcommand `HELP`.
    Container,
}

/// The per-key operation of a multi-key command, and the form of its reply.
#[derive(Clone, Copy)]
pub enum KeyOp {
    /// The reply is the number of keys for which this returns true.
    Count(fn(&mut View, Key<'_>) -> Result<bool, Halt>),
    /// The reply is an array of the values.
    Get,
    /// Keys and values alternate; the reply is `OK`.
    Set,
}

/// A row of the command table.
#[derive(Clone, Copy)]
pub struct Command {
    /// The name in lowercase.
    pub name: &'static str,
    /// The number of arguments, including the name; negative for a minimum.
    pub arity: i32,
    /// The positions of the keys.
    pub keys: KeySpec,
    /// How the command accesses its keys.
    pub uses: AccessSpec,
    /// The basis of [`Command::listed_flags`].
    pub(crate) flags: &'static [Flag],
    /// One bit for each of `flags`, and for each flag that clients do not see.
    pub(crate) flag_bits: u64,
    /// The kinds of writes that it may make.
    pub effects: Effects,
    /// The name of its main keyspace event, which is empty if it has none.
    pub(crate) event: &'static str,
    /// Where it has options that change its events.
    pub(crate) options: Options,
    /// The ACL categories that it has instead of that of its group, if any.
    pub(crate) categories: &'static [&'static str],
    /// The Redis command group, such as `string`, `generic`, `connection` or `server`.
    pub group: &'static str,
    /// The Redis or Valkey version that introduced the command.
    pub since: &'static str,
    /// One sentence for `COMMAND DOCS`.
    pub summary: &'static str,
    /// Where and how it runs.
    pub run: Run,
}

/// The location of options among the arguments after the last key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Options {
    None,
    All,
    AfterValue,
    BeforeFields,
    BeforeScores,
    /// There are none, but the command acts as if it had `EX`.
    ImpliedExpiry,
}

/// The properties of a command, in the order in which `COMMAND INFO` lists them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[expect(missing_docs, reason = "most are Redis flags of the same name")]
pub enum Flag {
    Write,
    ReadOnly,
    DenyOom,
    Admin,
    PubSub,
    NoScript,
    Blocking,
    Loading,
    Stale,
    SkipMonitor,
    SkipCommandLog,
    Fast,
    NoAuth,
    NoMandatoryKeys,
    NoAsyncLoading,
    /// It cannot be queued. A transaction has one user, one protocol and one reply.
    NoMulti,
    MovableKeys,
    AllowBusy,
    /// The arguments may contain passwords and are never logged.
    Secret,
    /// Sent only between nodes. Clients cannot use it.
    Internal,
    /// It may use keys that are not among its arguments.
    FindsKeys,
    /// It lists or counts the keys of a database.
    ListsKeys,
    /// It deletes all keys of a database, or of all databases.
    Flushes,
    /// It can replace its key without reading it.
    BlindWrite,
    /// It runs at once between `MULTI` and `EXEC`, instead of being queued.
    Immediate,
    /// A RESP2 client may send it while it has subscriptions.
    WhileSubscribed,
    /// In a cluster, it waits until the other members have the new users.
    ChangesUsers,
    /// A member that is starting must first learn the current users and scripts.
    NeedsCatalog,
    /// Its arguments are data of the application, although it has no keys.
    Payload,
    /// Scripts may call it, although it has no keys.
    InScripts,
    /// With a negative count, its reply can repeat elements.
    RepeatsAtRandom,
    /// Its reply repeats a field that is named several times.
    RepeatsFields,
    /// It removes all subscriptions of the connection.
    Resets,
    /// It watches keys for the next transaction.
    Watches,
    /// It changes the connection's database.
    Selects,
    /// Its target key may be in another database.
    CrossesDatabases,
    /// It adds a script to the cache.
    LoadsScript,
    /// Its first argument names a function, and is replaced before the command runs.
    CallsFunction,
    /// It adds or removes function libraries.
    ChangesFunctions,
    /// Uses only the first of its keys for which it would not reply with null.
    PopsFirst,
    /// It removes scripts from the cache.
    FlushesScripts,
    /// It decides whether the client caches the reply to the next request.
    SetsCaching,
    /// It has subcommands, but also runs on its own.
    Subcommands,
    /// It destroys data or changes the node, so it is logged with its user and client.
    Audited,
}

impl Flag {
    /// Returns the Redis name of the flag, or `None` if it is hidden from clients.
    pub const fn name(self) -> Option<&'static str> {
        Some(match self {
            Self::Write => "write",
            Self::ReadOnly => "readonly",
            Self::DenyOom => "denyoom",
            Self::Admin => "admin",
            Self::Fast => "fast",
            Self::Loading => "loading",
            Self::Stale => "stale",
            Self::NoAuth => "no_auth",
            Self::NoScript => "noscript",
            Self::Blocking => "blocking",
            Self::PubSub => "pubsub",
            Self::SkipMonitor => "skip_monitor",
            Self::SkipCommandLog => "skip_commandlog",
            Self::NoMandatoryKeys => "no_mandatory_keys",
            Self::NoAsyncLoading => "no_async_loading",
            Self::NoMulti => "no_multi",
            Self::MovableKeys => "movablekeys",
            Self::AllowBusy => "allow_busy",
            _ => return None,
        })
    }
}

/// An invocation of a single-key command on the core that owns the key.
pub struct KeyCall<'a, 'r> {
    pub(crate) view: &'a mut View,
    pub(crate) key: Key<'a>,
    /// All arguments, starting with the command's name.
    pub(crate) args: &'a [&'a [u8]],
    pub(crate) reply: Reply<'r>,
    /// See [`ReplySink::value`].
    pub(crate) value: Option<&'r mut Option<Bytes>>,
}

/// The destination of the reply to a single-key command.
pub struct ReplySink<'r> {
    /// Receives the encoded reply, or the text of an error.
    pub out: &'r mut Vec<u8>,
    /// The protocol of the reply.
    pub protocol: Protocol,
    /// If present, a reply that consists of one large value may be stored here by reference, and
    /// nothing is appended to `out`.
    pub value: Option<&'r mut Option<Bytes>>,
}

impl fmt::Debug for Command {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Command").field(&self.name).finish()
    }
}

impl Command {
    /// Returns true if the command has `flag`.
    #[inline]
    pub fn has(&self, flag: Flag) -> bool {
        self.flag_bits & 1 << flag as u32 != 0
    }

    /// Returns what a request with `arg_count` arguments needs of the records of its keys.
    pub(crate) fn usage(&self, arg_count: usize) -> Usage {
        match self.run {
            Run::PerKey(KeyOp::Count(_)) => Usage::Touch,
            Run::PerKey(KeyOp::Set) => Usage::Overwrite,
            _ if arg_count == 3 && self.has(Flag::BlindWrite) => Usage::Overwrite,
            _ => Usage::Access,
        }
    }

    /// Returns true for a read-only command that runs once per key.
    #[inline]
    pub fn is_per_key_read(&self) -> bool {
        matches!(self.run, Run::PerKey(_)) && self.has(Flag::ReadOnly)
    }

    /// Returns true if the command runs on the records of a transaction, and can therefore run in a
    /// script. Other commands run on the client's core.
    pub const fn runs_in_transaction(&self) -> bool {
        matches!(self.run, Run::Key(_) | Run::PerKey(_) | Run::MultiKey(_) | Run::Publish(_))
    }

    /// Returns true if the command lists or removes all keys. It runs in the driver, except as part of a
    /// transaction that can isolate them. See [`listing`](crate::commands::listing).
    pub fn uses_all_keys(&self) -> bool {
        self.has(Flag::Flushes) || self.has(Flag::ListsKeys)
    }

    /// Returns true if the command uses all keys outside the executor. The requests of a transaction before
    /// and after it then commit separately.
    pub fn divides_transaction(&self) -> bool {
        matches!(self.run, Run::Task) && self.uses_all_keys()
    }

    /// Returns true if the command publishes or subscribes, and so needs channel permissions.
    #[inline]
    pub const fn has_channels(&self) -> bool {
        matches!(self.run, Run::Publish(_) | Run::Subscribe(_))
    }

    /// Returns the kind and names of the channels or patterns in a publish or subscribe request.
    pub fn channels<'a, 'w>(&self, args: &'a [&'w [u8]]) -> (TopicKind, &'a [&'w [u8]]) {
        match self.run {
            Run::Publish(kind) => (kind, args.get(1..2).unwrap_or_default()),
            Run::Subscribe(kind) => (kind, args.get(1..).unwrap_or_default()),
            _ => (TopicKind::Channel, &[]),
        }
    }

    /// Returns true if the command runs a script with keys.
    pub fn is_script(&self) -> bool {
        self.group == "scripting" && self.keys.first > 0
    }

    /// Returns [`Role::Consumer`] for the writes that Valkey serves at its memory limit, and for moves
    /// between lists. A command that runs others leaves the role to them.
    #[inline(always)]
    pub(crate) fn role(&self) -> Role {
        let is_consumer = match self.run {
            _ if !self.has(Flag::Write) || self.has(Flag::Internal) => false,
            Run::MultiKey(_) if self.group == "list" => true,
            Run::MultiKey(_) if self.is_script() => false,
            _ => !self.has(Flag::DenyOom),
        };
        if is_consumer { Role::Consumer } else { Role::Producer }
    }

    /// Returns the kind of access that the command makes to a replicated key.
    #[inline]
    pub(crate) fn access(&self) -> Access {
        if self.has(Flag::ReadOnly) { Access::Read } else { Access::Write }
    }

    /// Returns true if another node may forward a single-key part of this command with `arg_count`
    /// arguments. The part must have exactly one key, which must be among the arguments.
    pub fn can_be_forwarded(&self, arg_count: usize) -> bool {
        match self.run {
            Run::Key(_) => self.accepts_arity(arg_count) && self.keys.first < arg_count,
            Run::PerKey(KeyOp::Set) => arg_count == 2,
            Run::PerKey(_) => arg_count == 1,
            _ => false,
        }
    }

    /// Returns the arguments with which a single-key part is forwarded: the command name, followed
    /// by the part's own arguments.
    pub(crate) fn forwarded_args<'w>(&self, args: &[&'w [u8]]) -> SmallVec<[&'w [u8]; 8]> {
        let part_args = if matches!(self.run, Run::PerKey(_)) { &args[1..] } else { args };
        std::iter::once(self.name.as_bytes()).chain(part_args.iter().copied()).collect()
    }

    /// Returns the position of the key in the arguments of a single-key part.
    pub fn part_key_index(&self) -> usize {
        if matches!(self.run, Run::PerKey(_)) { 0 } else { self.keys.first }
    }

    /// Returns true if the command accepts `arg_count` arguments, including its name.
    #[inline]
    pub fn accepts_arity(&self, arg_count: usize) -> bool {
        let arity = self.arity.unsigned_abs() as usize;
        if self.arity >= 0 { arg_count == arity } else { arg_count >= arity }
    }

    /// Returns true if the command must complete before the connection's next request is parsed,
    /// because it may change how requests are parsed or may take long.
    #[inline]
    pub fn is_barrier(&self) -> bool {
        !matches!(self.run, Run::Key(_) | Run::PerKey(_))
    }

    /// Returns true if the command may reach other cores by a different path than earlier requests
    /// did, or waits for their writes.
    #[inline]
    pub fn may_overtake(&self) -> bool {
        match self.run {
            Run::Key(_) | Run::PerKey(_) | Run::Container => false,
            Run::Session => self.has(Flag::Blocking),
            _ => true,
        }
    }

    /// Returns true for `SUBSCRIBE`, `UNSUBSCRIBE` and their variants.
    pub const fn changes_subscriptions(&self) -> bool {
        matches!(self.run, Run::Subscribe(_) | Run::Unsubscribe(_))
    }

    /// Returns the keys of a request.
    pub fn key_args<'w>(&self, args: &[&'w [u8]]) -> SmallVec<[&'w [u8]; 8]> {
        if let (Run::Key(_), Some(key)) = (self.run, args.get(self.keys.first)) {
            return smallvec::smallvec![*key];
        }
        self.key_positions(args).map(|at| args[at]).collect()
    }

    /// Returns the positions of all keys of a request.
    pub fn key_positions(&self, args: &[&[u8]]) -> impl Iterator<Item = usize> + use<> {
        let (first, count) = match self.keys.search {
            KeySearch::None => (0, 0),
            KeySearch::Counted(at) => {
                (at + 1, args.get(at).and_then(|arg| parse_number(arg)).unwrap_or(0))
            }
            KeySearch::Streams => option_positions(args, 1, "STREAMS")
                .next()
                .map_or((0, 0), |at| (at + 1, (args.len() - at - 1) / 2)),
            KeySearch::Store => {
                option_positions(args, 2, "STORE").last().map_or((0, 0), |at| (at + 1, 1))
            }
            KeySearch::RadiusStore(start) => {
                let last = |name| option_positions(args, start, name).last();
                last("STORE").max(last("STOREDIST")).map_or((0, 0), |at| (at + 1, 1))
            }
        };
        let found = (first..args.len()).step_by(self.keys.step.max(1)).take(count);
        self.key_indexes(args.len()).chain(found)
    }

    /// Returns the positions of the command name, the key count and the keys in a request.
    pub fn name_and_key_positions(&self, args: &[&[u8]]) -> Vec<usize> {
        let name_count = 1 + self.name.matches('|').count();
        let mut positions: Vec<usize> = (0..name_count).chain(self.key_positions(args)).collect();
        if let KeySearch::Counted(at) = self.keys.search {
            positions.insert(positions.partition_point(|it| *it < at), at);
        }
        positions.retain(|position| *position < args.len());
        positions
    }

    /// Returns the fixed positions of keys among `arg_count` arguments.
    pub fn key_indexes(&self, arg_count: usize) -> impl Iterator<Item = usize> + use<> {
        let KeySpec { first, last, step, .. } = self.keys;
        let end = match last {
            0 => 0,
            ..0 => arg_count.saturating_sub(last.unsigned_abs()) + 1,
            _ => last.unsigned_abs() + 1,
        };
        // A command without keys has a step of 0, which `step_by` rejects.
        (first..end.min(arg_count)).step_by(step.max(1))
    }

    /// Runs the part of a request that concerns one key, on the core that owns the key. Appends the
    /// reply or the error text to `out`.
    ///
    /// A command that has to wait is repeated, inline or as a [task](super::task). It must
    /// therefore change nothing before the last step that can wait.
    #[inline]
    pub(crate) fn run_part(
        &self,
        view: &mut View,
        token: Token,
        args: &[&[u8]],
        out: &mut Vec<u8>,
        protocol: Protocol,
    ) -> PartOutcome {
        self.run_part_into(view, token, args, ReplySink { out, protocol, value: None })
    }

    /// Like [`Command::run_part`], for a caller that may accept a value by reference. The value is
    /// meaningful only with [`PartOutcome::Reply`].
    #[inline(always)]
    pub(crate) fn run_part_into(
        &self,
        view: &mut View,
        token: Token,
        args: &[&[u8]],
        sink: ReplySink<'_>,
    ) -> PartOutcome {
        let ReplySink { out, protocol, value } = sink;
        let start_len = out.len();
        self.try_part(view, token, args, ReplySink { out, protocol, value })
            .unwrap_or_else(|failure| fail_part(&failure, out, start_len))
    }

    /// Like [`Command::run_part_into`], but returns a failure, and leaves its partial reply.
    #[inline(always)]
    pub(super) fn try_part(
        &self,
        view: &mut View,
        token: Token,
        args: &[&[u8]],
        ReplySink { out, protocol, value }: ReplySink<'_>,
    ) -> Result<PartOutcome, Failure> {
        match self.run {
            Run::Key(run) => {
                let key = Key { bytes: args[self.keys.first], token };
                let reply = Reply::new(out, protocol);
                let call = |view: &mut View| run(&mut KeyCall { view, key, args, reply, value });
                view.with_role(self.role(), call).map(|()| PartOutcome::Reply)
            }
            Run::PerKey(op) => super::per_key::run(op, view, token, args, out, protocol),
            _ => unreachable!("the command has no single-key parts"),
        }
    }
}

/// Returns the positions of the option `name` of `SORT`, `GEORADIUS`, `XREAD` or `XREADGROUP`, whose
/// options begin at `start`. The values of options are skipped, because they may look like options.
pub fn option_positions(args: &[&[u8]], start: usize, name: &str) -> impl Iterator<Item = usize> {
    let next = |at: &usize| {
        let arg = args.get(*at)?;
        let is_among = |names: &[&str]| names.iter().any(|name| is_keyword(arg, name));
        let has_one_value = is_among(&["BLOCK", "BY", "COUNT", "GET", "STORE", "STOREDIST"]);
        Some(at + 1 + if is_among(&["GROUP", "LIMIT"]) { 2 } else { usize::from(has_one_value) })
    };
    std::iter::successors(Some(start), next)
        .filter(move |at| args.get(*at).is_some_and(|arg| is_keyword(arg, name)))
}

/// Replaces the partial reply after `start_len` with the text of `failure`.
#[cold]
pub(super) fn fail_part(failure: &Failure, out: &mut Vec<u8>, start_len: usize) -> PartOutcome {
    out.truncate(start_len);
    if matches!(failure, Failure::Wait(_)) {
        return PartOutcome::Wait;
    }
    out.extend_from_slice(failure.to_string().as_bytes());
    PartOutcome::Failed
}

/// Parses an integer argument with the rules of Redis.
pub fn integer(arg: &[u8]) -> Result<i64, Failure> {
    crate::shard::parse_integer(arg).ok_or(Failure::NotAnInteger)
}

/// Like [`integer`], but returns `None` if the argument is invalid or out of range for `T`.
pub fn parse_number<T: TryFrom<i64>>(arg: &[u8]) -> Option<T> {
    integer(arg).ok()?.try_into().ok()
}

/// Returns true if `arg` equals `keyword`, ignoring ASCII case.
#[inline]
pub fn is_keyword(arg: &[u8], keyword: &str) -> bool {
    arg.eq_ignore_ascii_case(keyword.as_bytes())
}

/// Converts an argument to text for an error message.
pub fn text(arg: &[u8]) -> String {
    String::from_utf8_lossy(arg).into_owned()
}
