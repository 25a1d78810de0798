//! The table of commands, and the types for running them.
//!
//! | kind | runs | examples |
//! |---|---|---|
//! | [`Run::Key`] | on the core that owns its one key | GET, SET, INCR, EXPIRE, HSET |
//! | [`Run::Each`] | once a key, each on the core that owns it | DEL, EXISTS, MGET, MSET |
//! | [`Run::Session`] | at once, on the client's own core | PING, HELLO, CLIENT ID |
//! | [`Run::Task`] | as a task, in steps; its client waits, others do not | SCAN, INFO |
//! | [`Run::MultiKey`] | as one with all of its keys: a [`transaction`](crate::transaction) | RENAME, EVAL |
//!
//! # Atomicity
//!
//! A command on one key is atomic. On one node, so are transactions, and `MGET`, `EXISTS` and `TOUCH` unless their
//! values are very large. `MSET`, `DEL` and `UNLINK` are atomic for each key.

#[cfg(feature = "commands")]
pub mod absent;
#[cfg(feature = "commands")]
pub mod bits;
#[cfg(feature = "commands")]
pub(crate) mod conditional;
#[cfg(feature = "commands")]
pub(crate) mod dumps;
pub(crate) mod each;
pub mod failure;
#[cfg(feature = "commands")]
pub(crate) mod hashes;
#[cfg(feature = "commands")]
pub mod key_transaction;
pub mod key_use;
#[cfg(feature = "commands")]
pub(crate) mod keys;
#[cfg(feature = "commands")]
pub mod multi_key;
pub mod scope;
#[cfg(feature = "commands")]
pub mod strings;
pub mod table;
pub(crate) mod time_limit;

use std::fmt;

use gridkv_cluster::Token;
use gridkv_cluster::wire::pubsub::TopicKind;
use smallvec::SmallVec;

use self::failure::Failure;
use self::key_use::Uses;
use self::scope::TransactionScope;
use crate::error::Error;
use crate::job::Access;
use crate::reply_to::Part;
use crate::resp::{Protocol, Reply};
use crate::shard::{KEY_BYTES_MAX, Key, Shard};

/// The version of Redis that the server reports to clients and scripts. redis-py disables its client-side cache for
/// earlier ones.
pub const REDIS_VERSION: &str = "7.4.0";

/// The positions of a command's keys among its arguments. The command's name has position 0.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Keys {
    /// The position of the first key; 0 for none.
    pub first: usize,
    /// The position of the last key; negative numbers count from the end.
    pub last: isize,
    /// The distance between two keys.
    pub step: usize,
}

impl Keys {
    /// For `last`: the word before the first key is the number of keys.
    pub const COUNTED: isize = isize::MIN;
}

/// A command on one key.
pub(crate) type RunKey = fn(&mut KeyCall<'_, '_>) -> Result<(), Failure>;

/// A command on several keys that runs as one.
pub(crate) type RunMultiKey =
    fn(&mut TransactionScope<'_>, &[&[u8]], &mut Reply<'_>) -> Result<(), Failure>;

#[derive(Clone, Copy)]
/// Where and how a command runs.
pub enum Run {
    /// On the core that owns its one key.
    Key(RunKey),
    /// Once for each key.
    Each(Each),
    /// At once, by the driver of the client's core.
    Session,
    /// In several steps, by the driver.
    Task,
    /// The command runs as one on the records of its keys; if these have copies on other nodes, it runs as a
    /// task.
    MultiKey(RunMultiKey),
    /// Runs the requests that the client has queued.
    Exec,
    /// Begins or ends subscriptions.
    #[expect(missing_docs, reason = "the variant's text explains them")]
    Subscribe { begins: bool, kind: TopicKind },
    /// Sends a message: at once, or after the writes of its transaction.
    Publish(TopicKind),
    /// Runs a script that is given by its digest.
    Digest,
    /// Runs the command after the first three words at another level.
    With,
    /// Runs the command after an id, unless its key has the answer for that id.
    Once,
    /// The first word of subcommands. On its own it only describes them.
    Container,
}

/// The operation of a command over many keys on each key, and the form of its reply.
#[derive(Clone, Copy)]
pub enum Each {
    /// The reply is the number of keys for which this returns true.
    Count(fn(&mut Shard, Key<'_>) -> Result<bool, Error>),
    /// The reply is an array of the values.
    Values,
    /// Keys and values alternate; the reply is `OK`.
    Set,
}

/// A row of the [`table`].
pub struct Command {
    /// Its name in lower case.
    pub name: &'static str,
    /// The number of arguments, including the name; negative for a minimum.
    pub arity: i32,
    /// Where its keys stand.
    pub keys: Keys,
    /// What it does with them.
    pub uses: Uses,
    /// Its properties, as `COMMAND INFO` lists them.
    pub flags: &'static [Flag],
    /// Redis' group: `string`, `generic`, `connection`, `server`.
    pub group: &'static str,
    /// The first version of Redis or Valkey that has it.
    pub since: &'static str,
    /// One sentence for `COMMAND DOCS`.
    pub summary: &'static str,
    /// Where and how it runs.
    pub run: Run,
}

/// The properties of a command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[expect(missing_docs, reason = "most are Redis' flags of the same names")]
pub enum Flag {
    Write,
    ReadOnly,
    DenyOom,
    Admin,
    Fast,
    Loading,
    Stale,
    NoAuth,
    NoScript,
    /// Its arguments may be passwords, so no log shows them.
    Secret,
    /// Sent between nodes only: clients cannot use it.
    Internal,
}

impl Flag {
    /// Redis' name for it; `None` if clients are not told.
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
            Self::Secret | Self::Internal => return None,
        })
    }
}

/// A command on one key, on the core that owns it.
pub struct KeyCall<'a, 'r> {
    pub(crate) shard: &'a mut Shard,
    pub(crate) key: Key<'a>,
    /// All arguments, starting with the command's name.
    pub(crate) arguments: &'a [&'a [u8]],
    pub(crate) reply: Reply<'r>,
}

impl fmt::Debug for Command {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Command").field(&self.name).finish()
    }
}

impl Command {
    /// Whether it has a property.
    pub fn has(&self, flag: Flag) -> bool {
        self.flags.contains(&flag)
    }

    /// False when a request of `word_count` words only asks whether its keys exist, or replaces them unseen.
    pub(crate) fn needs_values(&self, word_count: usize) -> bool {
        let is_plain_set = word_count == 3 && self.name == "set";
        !is_plain_set && !matches!(self.run, Run::Each(Each::Count(_) | Each::Set))
    }

    /// Whether it reads any number of keys, and writes none.
    #[inline]
    pub fn reads_each(&self) -> bool {
        matches!(self.run, Run::Each(_)) && self.has(Flag::ReadOnly)
    }

    /// Whether it runs on the records of a transaction, and so in scripts. Others are run by the client's core.
    pub const fn runs_in_transaction(&self) -> bool {
        matches!(self.run, Run::Key(_) | Run::Each(_) | Run::MultiKey(_) | Run::Publish(_))
    }

    /// Whether it publishes or subscribes, so that rights on channels count.
    #[inline]
    pub const fn has_channels(&self) -> bool {
        matches!(self.run, Run::Publish(_) | Run::Subscribe { begins: true, .. })
    }

    /// The kind and the names of the channels or patterns among the words of such a request.
    pub fn channels_of<'a, 'w>(&self, words: &'a [&'w [u8]]) -> (TopicKind, &'a [&'w [u8]]) {
        match self.run {
            Run::Publish(kind) => (kind, words.get(1..2).unwrap_or_default()),
            Run::Subscribe { begins: true, kind } => (kind, words.get(1..).unwrap_or_default()),
            _ => (TopicKind::Channel, &[]),
        }
    }

    /// Whether it runs a script with keys.
    pub fn is_script(&self) -> bool {
        self.group == "scripting" && self.keys.first > 0
    }

    /// The use that it makes of a key with copies on other nodes.
    pub(crate) fn access(&self) -> Access {
        if self.has(Flag::ReadOnly) { Access::Read } else { Access::Write }
    }

    /// Whether another node may hand over a part of it with this many arguments: it must have one
    /// key, and the key must be among them.
    pub fn can_be_handed_over(&self, argument_count: usize) -> bool {
        match self.run {
            Run::Key(_) => self.takes(argument_count) && self.keys.first < argument_count,
            Run::Each(Each::Set) => argument_count == 2,
            Run::Each(_) => argument_count == 1,
            _ => false,
        }
    }

    /// The words that are sent when a part of the command is handed over: its name, and the part's
    /// arguments.
    pub(crate) fn words_of_part<'w>(&self, words: &[&'w [u8]]) -> SmallVec<[&'w [u8]; 8]> {
        let arguments = if matches!(self.run, Run::Each(_)) { &words[1..] } else { words };
        words[..1].iter().chain(arguments).copied().collect()
    }

    /// The position of the key among the arguments of a part of the command.
    pub fn key_of_part(&self) -> usize {
        if matches!(self.run, Run::Each(_)) { 0 } else { self.keys.first }
    }

    /// Whether the command takes `argument_count` arguments, its name included.
    #[inline]
    pub fn takes(&self, argument_count: usize) -> bool {
        let arity = self.arity.unsigned_abs() as usize;
        if self.arity >= 0 { argument_count == arity } else { argument_count >= arity }
    }

    /// Whether the command must be complete before the next request of the connection is parsed,
    /// because it may change how requests are parsed, or takes long.
    #[inline]
    pub fn is_barrier(&self) -> bool {
        !matches!(self.run, Run::Key(_) | Run::Each(_))
    }

    /// Whether it may reach other cores on another way than earlier requests.
    #[inline]
    pub fn has_own_way(&self) -> bool {
        !matches!(self.run, Run::Key(_) | Run::Each(_) | Run::Session | Run::Container)
    }

    /// The keys among the words of a request.
    pub fn keys_of<'w>(&self, words: &[&'w [u8]]) -> SmallVec<[&'w [u8]; 8]> {
        if self.keys.last != Keys::COUNTED {
            return self.key_indexes(words.len()).map(|at| words[at]).collect();
        }
        let count = words.get(self.keys.first - 1).and_then(|word| integer(word).ok());
        let count = count.and_then(|count| usize::try_from(count).ok()).unwrap_or(0);
        let keys = words.iter().skip(self.keys.first).step_by(self.keys.step);
        keys.take(count).copied().collect()
    }

    /// The positions of the words of its name, and of the keys with their number, in a request.
    pub fn name_and_key_places(&self, words: &[&[u8]]) -> Vec<usize> {
        let name_count = 1 + self.name.matches('|').count();
        let mut places: Vec<usize> = (0..name_count.min(words.len())).collect();
        if self.keys.last == Keys::COUNTED {
            let count = self.keys_of(words).len();
            let keys = (self.keys.first..words.len()).step_by(self.keys.step).take(count);
            places.extend(std::iter::once(self.keys.first - 1).chain(keys));
        } else {
            places.extend(self.key_indexes(words.len()));
        }
        places.retain(|place| *place < words.len());
        places
    }

    /// The positions of the keys among `argument_count` arguments; none if a word gives their number.
    pub fn key_indexes(&self, argument_count: usize) -> impl Iterator<Item = usize> + use<> {
        let Keys { first, last, step } = self.keys;
        let first = if last == Keys::COUNTED { 0 } else { first };
        let last = if last < 0 {
            argument_count.saturating_sub(last.unsigned_abs())
        } else {
            last.unsigned_abs()
        };
        let end = if first == 0 { 0 } else { (last + 1).min(argument_count) };
        (first.max(1)..end.max(1)).step_by(step.max(1))
    }

    /// Runs the part of a request for one key, on the core that owns it. The reply, or the text of
    /// an error, is appended to `out`.
    ///
    /// A command that needs a value from disk, or room in a log, is run again from its start. So it
    /// changes nothing before the last step that can fail like that.
    #[inline]
    pub(crate) fn run_part(
        &self,
        shard: &mut Shard,
        token: Token,
        arguments: &[&[u8]],
        out: &mut Vec<u8>,
        protocol: Protocol,
    ) -> Part {
        let before = out.len();
        let result = match self.run {
            Run::Key(run) => {
                let key = Key { bytes: arguments[self.keys.first], token };
                let reply = Reply::new(out, protocol);
                run(&mut KeyCall { shard, key, arguments, reply }).map(|()| Part::Reply)
            }
            Run::Each(each) => each::run(each, shard, token, arguments, out, protocol),
            _ => {
                unreachable!("only commands on one key have parts")
            }
        };
        result.unwrap_or_else(|failure| {
            out.truncate(before);
            if failure == Failure::Store(Error::Busy) {
                return Part::Wait;
            }
            out.extend_from_slice(failure.to_string().as_bytes());
            Part::Failed
        })
    }
}

/// Parses an integer like Redis parses options.
pub fn integer(argument: &[u8]) -> Result<i64, Failure> {
    crate::shard::parse_integer(argument).ok_or(Failure::NotAnInteger)
}

/// Checks the name of a channel or a pattern.
pub fn check_channel(name: &[u8]) -> Result<(), Failure> {
    if name.len() > KEY_BYTES_MAX {
        return Err(Failure::text(format!(
            "ERR the name of a channel has at most {KEY_BYTES_MAX} bytes"
        )));
    }
    Ok(())
}

/// Whether an argument is this word, in any case.
#[inline]
pub fn is_word(argument: &[u8], word: &str) -> bool {
    argument.eq_ignore_ascii_case(word.as_bytes())
}

/// An argument as text, for error messages.
pub fn text(argument: &[u8]) -> String {
    String::from_utf8_lossy(argument).into_owned()
}
