//! The table of commands, and the types for running them.
//!
//! | kind | runs | examples |
//! |---|---|---|
//! | [`Run::Key`] | on the core that owns its one key | GET, SET, INCR, EXPIRE |
//! | [`Run::Each`] | once a key, each on the core that owns it | DEL, EXISTS, MGET, MSET |
//! | [`Run::Session`] | at once, on the client's own core | PING, HELLO, CLIENT ID |
//! | [`Run::Task`] | as a task, in steps; its client waits, others do not | SCAN, INFO |
//! | [`Run::Joint`] | as one with all of its keys ([`block`](crate::server::block)) | RENAME, MSETNX |
//!
//! # Atomicity
//!
//! A command on one key is atomic. On one node, so are `MSETNX`, `RENAME`, `RENAMENX` and `COPY`, and the
//! commands between `MULTI` and `EXEC`. `MGET`, `MSET`, `DEL`, `UNLINK`, `EXISTS` and `TOUCH` are atomic for
//! each key, but not for all of them together. For a cluster see [`two_keys`] and
//! [`block`](crate::server::block).

pub(super) mod absent;
mod acl;
mod bits;
pub(crate) mod cluster;
mod conditional;
pub(crate) mod docs;
mod dumps;
mod each;
mod info;
pub(crate) mod key_reports;
pub(crate) mod key_use;
mod keys;
pub(crate) mod latency;
mod node;
pub(crate) mod pausing;
mod persistence;
mod scan;
pub(crate) mod scope;
mod session;
mod strings;
mod sync;
mod table;
pub(crate) mod transactions;
mod two_keys;

use std::cell::RefCell;
use std::fmt;
use std::pin::Pin;
use std::rc::Rc;

use gridkv_cluster::Token;
use gridkv_cluster::replication::Why;
use gridkv_core::resp::{Protocol, Reply};
use smallvec::SmallVec;

use self::key_use::Uses;
use self::scope::Asker;
use super::block::Bench;
use super::session::Client;
use crate::error::Error;
use crate::handle::Handle;
use crate::runtime::World;
use crate::runtime::forward::Waiter;
use crate::runtime::job::Access;
use crate::runtime::tasks::{Pieces, Tasks, Urgency};
use crate::shard::{Key, Shard};

pub(crate) use self::bits::Combined;
pub(crate) use self::table::command_of;

/// The positions of a command's keys among its arguments. The command's name has position 0.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Keys {
    /// The position of the first key; 0 for none.
    pub(crate) first: usize,
    /// The position of the last key; negative numbers count from the end.
    pub(crate) last: isize,
    /// The distance between two keys.
    pub(crate) step: usize,
}

impl Keys {
    /// For `last`: the word before the first key is the number of keys.
    pub(crate) const COUNTED: isize = isize::MIN;
}

/// A command on one key.
pub(crate) type RunKey = fn(&mut KeyCall<'_, '_>) -> Result<(), Failure>;
/// A command about the connection.
pub(crate) type RunSession = fn(&mut SessionCall<'_, '_>) -> Result<(), Failure>;
/// A command in several steps.
pub(crate) type RunTask = fn(TaskCall) -> Pin<Box<dyn Future<Output = Result<(), Failure>>>>;

/// A command on several keys that runs as one.
pub(crate) type RunJoint = fn(&mut Bench<'_>, &[&[u8]], &mut Reply<'_>) -> Result<(), Failure>;

#[derive(Clone, Copy)]
pub(crate) enum Run {
    Key(RunKey),
    Each(Each),
    Session(RunSession),
    Task(RunTask, Urgency),
    /// The command runs as one on the records of its keys; if these have copies on other nodes, it runs as a
    /// task.
    Joint(RunJoint, (RunTask, Urgency)),
    /// Runs the requests that the client has queued.
    Exec,
    /// Begins or ends a subscription to changes of keys.
    Subscribe {
        begins: bool,
        are_patterns: bool,
    },
    /// Runs a script that is given by its digest.
    Digest,
    /// Runs the command after the first three words at another level.
    With,
    /// The first word of subcommands. On its own it only describes them.
    Container,
}

/// The operation of a command over many keys on each key, and the form of its reply.
#[derive(Clone, Copy)]
pub(crate) enum Each {
    /// The reply is the number of keys for which this returns true.
    Count(fn(&mut Shard, Key<'_>) -> Result<bool, Error>),
    /// The reply is an array of the values.
    Values,
    /// Keys and values alternate; the reply is `OK`.
    Set,
}

pub(crate) struct Command {
    /// Its name in lower case.
    pub(crate) name: &'static str,
    /// The number of arguments, including the name; negative for a minimum.
    pub(crate) arity: i32,
    pub(crate) keys: Keys,
    pub(crate) uses: Uses,
    pub(crate) flags: &'static [Flag],
    /// Redis' group: `string`, `generic`, `connection`, `server`.
    pub(crate) group: &'static str,
    pub(crate) since: &'static str,
    pub(crate) summary: &'static str,
    pub(crate) run: Run,
}

/// The properties of a command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Flag {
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
    pub(crate) const fn name(self) -> Option<&'static str> {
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

/// The result of one part of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Part {
    /// The reply was written.
    Reply,
    /// Whether the key counts.
    Count(bool),
    /// The text of an error was written.
    Failed,
    /// Nothing has happened: the shard says what to wait for, and then the part must be run again.
    Wait,
}

/// A command on one key, on the core that owns it.
pub(crate) struct KeyCall<'a, 'r> {
    pub(crate) shard: &'a mut Shard,
    pub(crate) key: Key<'a>,
    /// All arguments, starting with the command's name.
    pub(crate) arguments: &'a [&'a [u8]],
    pub(crate) reply: Reply<'r>,
}

/// A command about the connection or the node, on the client's own core.
pub(crate) struct SessionCall<'a, 'r> {
    pub(crate) client: &'a mut Client,
    pub(crate) world: &'a mut World,
    pub(crate) arguments: &'a [&'a [u8]],
    pub(crate) reply: Reply<'r>,
}

/// A command that runs as a task. Its reply is collected in `out`.
pub(crate) struct TaskCall {
    /// Where its reply goes.
    pub(crate) waiter: Waiter,
    pub(crate) core: usize,
    pub(crate) arguments: Vec<Vec<u8>>,
    pub(crate) protocol: Protocol,
    pub(crate) client_id: u64,
    pub(crate) client: Asker,
    pub(crate) handle: Handle,
    pub(crate) out: Rc<RefCell<Vec<u8>>>,
    /// The earlier part of the reply, in large pieces.
    pub(crate) pieces: Rc<RefCell<Pieces>>,
}

impl TaskCall {
    pub(crate) fn reply(&self, write: impl FnOnce(&mut Reply<'_>)) {
        write(&mut Reply::new(&mut self.out.borrow_mut(), self.protocol));
    }

    pub(crate) fn reply_ok(&self) {
        self.reply(|reply| reply.ok());
    }

    /// Starts the command; its reply goes to `waiter`.
    pub(crate) fn start(
        self,
        (run, urgency): (RunTask, Urgency),
        (tasks, name): (&Rc<Tasks>, &'static str),
        waiter: Waiter,
    ) {
        let (out, pieces) = (Rc::clone(&self.out), Rc::clone(&self.pieces));
        let protocol = self.protocol;
        let task = run(self);
        tasks.spawn(waiter, (urgency, name), async move {
            let result = task.await;
            let (mut reply, mut pieces) = (out.take(), pieces.take());
            if let Err(failure) = result {
                reply.clear();
                pieces.clear();
                Reply::new(&mut reply, protocol).error(failure);
            }
            pieces.push(reply);
            pieces
        });
    }
}

/// The reason why a command fails. Its text is the same as in Redis.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Failure {
    Syntax,
    NotAnInteger,
    NotAFloat,
    NoSuchKey,
    Arity(String),
    InvalidExpire(String),
    CoreStopped,
    WrongPassword,
    Store(Error),
    /// A text with its code.
    Text(String),
}

impl Failure {
    pub(crate) fn text(text: impl Into<String>) -> Self {
        Self::Text(text.into())
    }
}

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        Self::Store(error)
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Syntax => f.write_str("ERR syntax error"),
            Self::NotAnInteger | Self::Store(Error::NotAnInteger) => {
                f.write_str("ERR value is not an integer or out of range")
            }
            Self::NotAFloat => f.write_str("ERR value is not a valid float"),
            Self::NoSuchKey => f.write_str("ERR no such key"),
            Self::Arity(name) => write!(f, "ERR wrong number of arguments for '{name}' command"),
            Self::InvalidExpire(name) => write!(f, "ERR invalid expire time in '{name}' command"),
            Self::WrongPassword => {
                f.write_str("WRONGPASS invalid username-password pair or user is disabled.")
            }
            Self::CoreStopped => f.write_str("ERR the core that owns the key has stopped"),
            Self::Store(Error::OutOfMemory { .. }) => {
                f.write_str("OOM command not allowed when used memory > 'maxmemory'.")
            }
            Self::Store(Error::Overflow) => {
                f.write_str("ERR increment or decrement would overflow")
            }
            Self::Store(Error::ValueTooLarge { .. }) => {
                f.write_str("ERR string exceeds maximum allowed size (max_value)")
            }
            Self::Store(Error::DiskFull) => {
                write!(f, "DISKFULL {}", Error::DiskFull)
            }
            // With Redis' error code, so that its clients know it.
            Self::Store(error @ Error::LogFailed) => write!(f, "MISCONF {error}"),
            Self::Store(
                error @ (Error::NotDurable | Error::Unknown { .. } | Error::TopologyUnknown { .. }),
            ) => write!(f, "UNKNOWN {error}"),
            // The one code after which clients repeat a request by themselves.
            Self::Store(error @ Error::NotApplied { why: Why::NoCluster }) => {
                write!(f, "LOADING {error}")
            }
            Self::Store(error @ (Error::NotApplied { .. } | Error::TopologyRefused { .. })) => {
                write!(f, "NOQUORUM {error}")
            }
            Self::Store(Error::Interrupted) => {
                f.write_str("UNKNOWN the core stopped while the command was under way")
            }
            Self::Store(error) => write!(f, "ERR {error}"),
            Self::Text(text) => f.write_str(text),
        }
    }
}

impl fmt::Debug for Command {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Command").field(&self.name).finish()
    }
}

impl Command {
    pub(crate) fn has(&self, flag: Flag) -> bool {
        self.flags.contains(&flag)
    }

    /// Whether it runs a script with keys.
    pub(crate) fn is_script(&self) -> bool {
        self.group == "scripting" && self.keys.first > 0
    }

    /// The use that it makes of a key with copies on other nodes.
    pub(crate) fn access(&self) -> Access {
        if self.has(Flag::ReadOnly) { Access::Read } else { Access::Write }
    }

    /// Whether another node may hand over a part of it with this many arguments: it must have one
    /// key, and the key must be among them.
    pub(crate) fn can_be_handed_over(&self, argument_count: usize) -> bool {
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
    pub(crate) fn key_of_part(&self) -> usize {
        if matches!(self.run, Run::Each(_)) { 0 } else { self.keys.first }
    }

    /// Whether the command takes `argument_count` arguments, its name included.
    #[inline]
    pub(crate) fn takes(&self, argument_count: usize) -> bool {
        let arity = self.arity.unsigned_abs() as usize;
        if self.arity >= 0 { argument_count == arity } else { argument_count >= arity }
    }

    /// Whether the command must be complete before the next request of the connection is parsed,
    /// because it may change how requests are parsed, or takes long.
    #[inline]
    pub(crate) fn is_barrier(&self) -> bool {
        !matches!(self.run, Run::Key(_) | Run::Each(_))
    }

    /// Whether it may reach other cores on another way than earlier requests.
    #[inline]
    pub(crate) fn has_own_way(&self) -> bool {
        !matches!(self.run, Run::Key(_) | Run::Each(_) | Run::Session(_) | Run::Container)
    }

    /// The keys among the words of a request.
    pub(crate) fn keys_of<'w>(&self, words: &[&'w [u8]]) -> Vec<&'w [u8]> {
        if self.keys.last != Keys::COUNTED {
            return self.key_indexes(words.len()).map(|at| words[at]).collect();
        }
        let count = words.get(self.keys.first - 1).and_then(|word| integer(word).ok());
        let count = count.and_then(|count| usize::try_from(count).ok()).unwrap_or(0);
        let keys = words.iter().skip(self.keys.first).step_by(self.keys.step);
        keys.take(count).copied().collect()
    }

    /// The positions of the words of its name, and of the keys with their number, in a request.
    fn name_and_key_places(&self, words: &[&[u8]]) -> Vec<usize> {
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
    pub(crate) fn key_indexes(&self, argument_count: usize) -> impl Iterator<Item = usize> + use<> {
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
                unreachable!("these have no part elsewhere")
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

pub(crate) fn all() -> &'static [Command] {
    table::ALL
}

/// The position of a command in the table.
pub(crate) fn place_of(command: &Command) -> usize {
    (std::ptr::from_ref(command).addr() - all().as_ptr().addr()) / size_of::<Command>()
}

/// Stands for an argument that logs do not show.
const REDACTED: &[u8] = b"(redacted)";

/// The words of a request as logs show them: without passwords, scripts, and values.
pub(crate) fn shown_words<'w>(words: &[&'w [u8]]) -> Vec<&'w [u8]> {
    let command = words.first().and_then(|name| command_of(name, || words.get(1).copied()));
    let Some(command) = command else { return words[..words.len().min(1)].to_vec() };
    let is_secret = command.has(Flag::Secret);
    if !is_secret && (command.has(Flag::ReadOnly) || command.keys.first == 0) {
        return words.to_vec();
    }
    let places = command.name_and_key_places(words);
    let mut shown = vec![REDACTED; words.len()];
    places.into_iter().for_each(|place| shown[place] = words[place]);
    shown
}

/// The name and the keys of a request whose words logs show.
pub(crate) fn name_and_keys<'w>(words: &[&'w [u8]]) -> Vec<&'w [u8]> {
    let command = words.first().and_then(|name| command_of(name, || words.get(1).copied()));
    let places = command.map_or_else(|| vec![0], |command| command.name_and_key_places(words));
    places.into_iter().filter_map(|place| words.get(place).copied()).collect()
}

/// Parses an integer like Redis parses options.
pub(crate) fn integer(argument: &[u8]) -> Result<i64, Failure> {
    crate::shard::parse_integer(argument).ok_or(Failure::NotAnInteger)
}

/// Whether an argument is this word, in any case.
#[inline]
pub(crate) fn is_word(argument: &[u8], word: &str) -> bool {
    argument.eq_ignore_ascii_case(word.as_bytes())
}

/// An argument as text, for error messages.
pub(crate) fn text(argument: &[u8]) -> String {
    String::from_utf8_lossy(argument).into_owned()
}

#[cfg(test)]
mod tests {
    use gridkv_cluster::topology::Refusal;

    use super::*;
    use crate::error::Outcome;

    #[test]
    fn shown_words_have_no_secrets() {
        for (request, expected, short) in [
            ("GET k", "GET k", "GET k"),
            ("GETRANGE k 0 9", "GETRANGE k 0 9", "GETRANGE k"),
            ("SET k s EX 9", "SET k (redacted) (redacted) (redacted)", "SET k"),
            ("MSET a s b s", "MSET a (redacted) b (redacted)", "MSET a b"),
            ("EVAL s 1 k s", "EVAL (redacted) 1 k (redacted)", "EVAL 1 k"),
            ("auth s", "auth (redacted)", "auth"),
            ("HELLO 3 AUTH u s", "HELLO (redacted) (redacted) (redacted) (redacted)", "HELLO"),
            ("ACL SETUSER u >s", "ACL SETUSER (redacted) (redacted)", "ACL SETUSER"),
            ("CONFIG SET requirepass s", "CONFIG SET (redacted) (redacted)", "CONFIG SET"),
            ("SCAN 0 COUNT 9", "SCAN 0 COUNT 9", "SCAN"),
            ("secret s", "secret", "secret"),
        ] {
            let words: Vec<&[u8]> = request.split(' ').map(str::as_bytes).collect();
            let joined = |words: Vec<&[u8]>| text(&words.join(&b' '));
            assert_eq!(joined(shown_words(&words)), expected);
            assert_eq!(joined(name_and_keys(&words)), short);
        }
    }

    #[test]
    fn a_client_hears_unknown_of_what_may_have_been_done_and_of_nothing_else() {
        let refusal = Refusal::NoMajority;
        let errors = [
            Error::TopologyRefused { refusal },
            Error::TopologyUnknown { refusal },
            Error::NotApplied { why: Why::NoCluster },
            Error::Unknown { why: Why::NoCluster },
            Error::NotDurable,
            Error::Interrupted,
            Error::DiskFull,
            Error::LogFailed,
            Error::Replicated,
            Error::Closed,
        ];
        for error in errors {
            let text = Failure::from(error.clone()).to_string();
            let is_unknown = error.outcome() == Outcome::Unknown;
            assert_eq!(text.starts_with("UNKNOWN "), is_unknown, "{text}");
        }
    }
}
