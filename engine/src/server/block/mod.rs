//! Requests that run as one: those that a client has queued between MULTI and EXEC, and commands whose keys
//! belong together (RENAME, RENAMENX, COPY, MSETNX).
//!
//! | the keys lie | how it runs |
//! |---|---|
//! | on the client's core | at once |
//! | on one other core | as a job there |
//! | on several cores | as it [travels](trip) over them, or as a task ([`apart`]) |
//! | in a cluster, one key | as one agreed change |
//! | in a cluster, several keys | in order, each as if it was asked alone |
//!
//! Until all keys of a block on several cores are written, other requests for them wait. The same holds for a block
//! that would keep its core from others for long: it runs in [`steps`].
//!
//! If a block runs as one, after a crash each shard has either all of its writes or none.

mod apart;
pub(crate) mod steps;
pub(crate) mod trip;

use std::cell::Cell;
use std::sync::Arc;
use std::time::{Duration, Instant};

use gridkv_cluster::{Token, Version};
use gridkv_core::resp::{Protocol, Reply, encode_command};
use smallvec::SmallVec;

use super::commands::{Combined, Command, Each, Failure, Flag, Part, Run, text};
use super::users::{Denied, User};
use crate::error::Error;
use crate::runtime::shards::{Shards, for_all};
use crate::shard::stage::Saved;
use crate::shard::{Key, Shard};

/// Length of replies in bytes beyond which a block, or a script's request, reads no further values. A few words can name
/// a long value many times.
const REPLY_BYTES_MAX: usize = 256 << 20;
const SCRIPT_REPLY_BYTES_MAX: usize = 32 << 20;

/// About the time that one key of a request over many takes.
const PART_TIME: Duration = Duration::from_micros(1);

/// The words of a request, starting with its name.
pub(crate) type Words<'w> = SmallVec<[&'w [u8]; 8]>;

#[derive(Debug)]
struct Queued {
    command: &'static Command,
    /// The command that the client has named: the same, or one that stands for it.
    named: &'static Command,
    /// The end of its words, which begin at the end of the last request's.
    word_end: usize,
    /// Its reply, if that is known before the block runs.
    reply: Option<Vec<u8>>,
    /// See [`Bench::script_time`].
    script_time: Cell<Duration>,
}

/// Requests that run as one.
#[derive(Debug, Default)]
pub(crate) struct Block {
    /// All words, one after the other.
    bytes: Vec<u8>,
    /// The end of each word.
    ends: Vec<usize>,
    requests: Vec<Queued>,
    /// Whether its replies are those of an EXEC.
    is_multi: bool,
    /// The user whose rights its scripts have; `None` for all rights.
    user: Option<Arc<User>>,
}

/// A watched key, with its version at that time.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Watch {
    pub(crate) key: Vec<u8>,
    /// `None` if the key had no value.
    pub(crate) version: Option<Version>,
}

/// The shards on which a block runs.
enum Place<'s> {
    /// All of its keys belong to one core.
    Core(&'s mut Shards),
    /// This shard keeps the records of the keys aside, whichever shard owns them.
    Shard(&'s mut Shard),
}

/// The place where a block runs, and what the script that is running may do.
pub(crate) struct Bench<'s> {
    place: Place<'s>,
    user: Option<Arc<User>>,
    /// The command that has begun the present script.
    script: Option<&'static Command>,
    /// Whether a request may stop in the middle, to go on in a later step.
    may_pause: bool,
    memo: Memo,
    /// Whether all records that a block lacks are asked for when the first is missing, so that they are read at the same
    /// time.
    asks_for_all: bool,
    /// Processor time that a script has taken before it had to wait, each time that it was run.
    pub(crate) script_time: Duration,
}

/// What a request over many keys keeps from one step to the next.
#[derive(Debug, Default)]
pub(crate) struct Memo {
    /// How many parts are done.
    pub(crate) done_count: usize,
    counted: i64,
    /// The start of its reply.
    reply_at: usize,
    /// Values that were combined.
    pub(crate) combined: Combined,
}

/// How far a block has run.
#[derive(Debug, Default)]
pub(crate) struct Progress {
    /// The next request.
    next: usize,
    memo: Memo,
    /// Whether the records for the rest were asked for.
    has_asked: bool,
    /// The replies so far.
    pub(crate) out: Vec<u8>,
}

impl<'s> Bench<'s> {
    /// For keys that all belong to one core.
    pub(crate) fn core(shards: &'s mut Shards) -> Self {
        Self::at(Place::Core(shards))
    }

    /// For a shard that keeps the records of the keys aside, whichever shard owns them.
    pub(crate) fn shard(shard: &'s mut Shard) -> Self {
        Self::at(Place::Shard(shard))
    }

    fn at(place: Place<'s>) -> Self {
        Self {
            place,
            user: None,
            script: None,
            may_pause: false,
            memo: Memo::default(),
            asks_for_all: false,
            script_time: Duration::ZERO,
        }
    }

    /// For a block that waits, and goes on, if it lacks records.
    pub(crate) fn asking_for_all(mut self) -> Self {
        self.asks_for_all = true;
        self
    }

    /// Gives scripts the rights of a user.
    pub(crate) fn with_rights_of(mut self, user: Option<Arc<User>>) -> Self {
        self.user = user;
        self
    }

    /// The error if the replies so far leave no room for another value.
    fn overflow(&self, reply_bytes: usize) -> Option<Failure> {
        let (max, who) = match self.script {
            Some(_) => (SCRIPT_REPLY_BYTES_MAX, "a script's request"),
            None => (REPLY_BYTES_MAX, "a transaction"),
        };
        let text = || Failure::text(format!("ERR the reply to {who} has at most {max} bytes"));
        (reply_bytes > max).then(text)
    }

    /// The error if the present script may not send a request.
    fn refusal(&self, command: &Command, words: &[&[u8]]) -> Option<Failure> {
        if self.script?.has(Flag::ReadOnly) && command.has(Flag::Write) {
            let text = "ERR Write commands are not allowed from read-only scripts.";
            return Some(Failure::text(text));
        }
        let user = self.user.as_deref()?;
        let denied = user.check(command, words).err()?;
        Some(Failure::text(format!("ERR ACL failure in script: {}", denied.sentence(user))))
    }
}

impl Bench<'_> {
    /// Asks for the records of all keys of a command that has lacked one: it would lack the others next.
    fn ask_for(&mut self, keys: &[&[u8]]) {
        let keys = if self.asks_for_all { keys } else { &[] };
        for key in keys {
            let key = self.key(key);
            // Only what it lacks counts.
            let _ = self.of(key.token).look(key);
        }
    }

    /// Whether a record has to be read before the block goes on.
    fn lacks_something(&self) -> bool {
        match &self.place {
            Place::Core(shards) => shards.lack_something(),
            Place::Shard(shard) => shard.lacks_something(),
        }
    }

    /// Runs `work`. If it fails, its writes are dropped.
    pub(crate) fn whole<T, E>(
        &mut self,
        work: impl FnOnce(&mut Self) -> Result<T, E>,
    ) -> Result<T, E> {
        let saved: Vec<Saved> = match &mut self.place {
            Place::Core(shards) => shards.iter_mut().map(Shard::save_aside).collect(),
            Place::Shard(shard) => vec![shard.save_aside()],
        };
        let result = work(self);
        let end = |(shard, saved): (&mut Shard, Saved)| shard.end_saved(saved, result.is_ok());
        match &mut self.place {
            Place::Core(shards) => shards.iter_mut().zip(saved).for_each(end),
            Place::Shard(shard) => saved.into_iter().for_each(|saved| end((&mut **shard, saved))),
        }
        result
    }

    /// Whether the turn has taken enough work, and the rest of the block can wait for a later one.
    fn must_pause(&self) -> bool {
        let is_spent = || match &self.place {
            Place::Core(shards) => shards.are_spent(),
            Place::Shard(shard) => shard.is_spent(),
        };
        self.may_pause && self.script.is_none() && is_spent()
    }

    fn add_time(&self, took: Duration) {
        match &self.place {
            Place::Core(shards) => shards.add_time(took),
            Place::Shard(shard) => shard.add_time(took),
        }
    }

    /// Takes what the present request has kept from its last step. Scripts run in one step.
    pub(crate) fn take_memo(&mut self) -> Memo {
        if self.script.is_some() { Memo::default() } else { std::mem::take(&mut self.memo) }
    }

    /// Keeps what [`Bench::take_memo`] returns in the next step.
    pub(crate) fn keep_memo(&mut self, memo: Memo) {
        if self.script.is_none() {
            self.memo = memo;
        }
    }

    /// Does the parts of a request from where it has stopped in its last step, up to `count`. It stops early when
    /// `part` returns false.
    ///
    /// # Errors
    ///
    /// The errors of `part`. After [`Error::Busy`] the request is run again, and goes on where it was.
    pub(crate) fn do_parts(
        &mut self,
        memo: &mut Memo,
        count: usize,
        mut part: impl FnMut(&mut Self, &mut Memo, usize) -> Result<bool, Failure>,
    ) -> Result<(), Failure> {
        let first = memo.done_count;
        while memo.done_count < count {
            let must_pause = memo.done_count > first && self.must_pause();
            let done = match must_pause {
                true => Err(Failure::Store(Error::Busy)),
                false => part(self, memo, memo.done_count),
            };
            self.add_time(PART_TIME);
            match done {
                Ok(true) => memo.done_count += 1,
                Ok(false) => return Ok(()),
                Err(failure) => {
                    if failure == Failure::Store(Error::Busy) {
                        self.keep_memo(std::mem::take(memo));
                    }
                    return Err(failure);
                }
            }
        }
        Ok(())
    }

    pub(crate) fn of(&mut self, token: Token) -> &mut Shard {
        match &mut self.place {
            Place::Core(shards) => shards.of(token),
            Place::Shard(shard) => shard,
        }
    }

    pub(crate) fn key<'k>(&self, bytes: &'k [u8]) -> Key<'k> {
        match &self.place {
            Place::Core(shards) => Key::new(shards.token_key(), bytes),
            Place::Shard(shard) => shard.key(bytes),
        }
    }
}

impl Block {
    /// A block for the requests between MULTI and EXEC.
    pub(crate) fn of_multi() -> Self {
        Self { is_multi: true, ..Self::default() }
    }

    /// A block of one command.
    pub(crate) fn of(command: &'static Command, words: &[&[u8]]) -> Self {
        let mut block = Self::default();
        block.push((command, command), words);
        block
    }

    /// Adds a request: the command, the one that the client has named, and the words.
    pub(crate) fn push(
        &mut self,
        (command, named): (&'static Command, &'static Command),
        words: &[&[u8]],
    ) {
        for word in words {
            self.bytes.extend_from_slice(word);
            self.ends.push(self.bytes.len());
        }
        let (word_end, script_time) = (self.ends.len(), Cell::default());
        self.requests.push(Queued { command, named, word_end, reply: None, script_time });
    }

    /// Gives its scripts the rights of a user. Other requests are checked before the block runs.
    pub(crate) fn set_user(&mut self, user: &Arc<User>) {
        let has_scripts = self.requests.iter().any(|request| request.command.is_script());
        self.user = (has_scripts && !user.is_free()).then(|| Arc::clone(user));
    }

    pub(crate) fn user(&self) -> Option<&Arc<User>> {
        self.user.as_ref()
    }

    /// The first reason why a user may not send the request at this place, which was queued.
    pub(crate) fn check(&self, index: usize, user: &User) -> Result<(), Denied> {
        user.check(self.requests[index].named, &self.words(index))
    }

    pub(crate) fn len(&self) -> usize {
        self.requests.len()
    }

    pub(crate) const fn is_multi(&self) -> bool {
        self.is_multi
    }

    /// The name for its latency figures.
    pub(crate) fn name(&self) -> &'static str {
        match &self.requests[..] {
            [request] if !self.is_multi => request.command.name,
            _ => "exec",
        }
    }

    pub(crate) fn command(&self, index: usize) -> &'static Command {
        self.requests[index].command
    }

    pub(crate) fn words(&self, index: usize) -> Words<'_> {
        let first = index.checked_sub(1).map_or(0, |before| self.requests[before].word_end);
        let word = |number: usize| {
            let start = number.checked_sub(1).map_or(0, |before| self.ends[before]);
            &self.bytes[start..self.ends[number]]
        };
        (first..self.requests[index].word_end).map(word).collect()
    }

    /// Sets the reply of a request that does not run with the others: it has run already, or was refused.
    pub(crate) fn set_reply(&mut self, index: usize, reply: Vec<u8>) {
        self.requests[index].reply = Some(reply);
    }

    pub(crate) fn reply(&self, index: usize) -> Option<&[u8]> {
        self.requests[index].reply.as_deref()
    }

    /// Whether all of it can run as one: no command takes several steps.
    pub(crate) fn is_joint(&self) -> bool {
        self.requests
            .iter()
            .all(|request| !matches!(request.command.run, Run::Task(..) | Run::Exec))
    }

    /// The keys of its requests, perhaps with duplicates.
    pub(crate) fn keys(&self) -> Vec<&[u8]> {
        let mut keys = Vec::with_capacity(self.len());
        for index in (0..self.len()).filter(|index| self.reply(*index).is_none()) {
            keys.extend(self.command(index).keys_of(&self.words(index)));
        }
        keys
    }

    /// The requests as a client would send them.
    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut out = Vec::with_capacity(self.bytes.len() + self.ends.len() * 8);
        (0..self.len()).for_each(|index| encode_command(&mut out, &self.words(index)));
        out
    }

    /// Runs the block, and returns the reply to all of it.
    ///
    /// # Errors
    ///
    /// [`Error::Busy`] if it has to be run again.
    pub(crate) fn run(&self, bench: Bench<'_>, protocol: Protocol) -> Result<Vec<u8>, Error> {
        let mut progress = Progress::default();
        self.go_on(bench, protocol, &mut progress)?;
        Ok(progress.out)
    }

    /// Asks for the records of a request that runs later.
    fn ask_for(&self, index: usize, bench: &mut Bench<'_>) {
        if self.reply(index).is_none() {
            bench.ask_for(&self.command(index).keys_of(&self.words(index)));
        }
    }

    /// Runs the block from where it has stopped.
    ///
    /// # Errors
    ///
    /// [`Error::Busy`] if it has to go on later: because something must be read first, or because the turn has taken
    /// enough work.
    pub(crate) fn go_on(
        &self,
        bench: Bench<'_>,
        protocol: Protocol,
        progress: &mut Progress,
    ) -> Result<(), Error> {
        let bench = &mut Bench { may_pause: true, ..bench }.with_rights_of(self.user.clone());
        if self.is_multi && progress.out.is_empty() {
            Reply::new(&mut progress.out, protocol).array(self.len());
        }
        let first = progress.next;
        while progress.next < self.len() {
            if progress.next > first && bench.must_pause() {
                return Err(Error::Busy);
            }
            let (index, out) = (progress.next, &mut progress.out);
            match self.reply(index) {
                Some(reply) => out.extend_from_slice(reply),
                None => {
                    bench.memo = std::mem::take(&mut progress.memo);
                    let script_time = &self.requests[index].script_time;
                    bench.script_time = script_time.get();
                    let (command, words) = (self.command(index), self.words(index));
                    let begun_at = Instant::now();
                    let result = run_request(command, &words, bench, protocol, out);
                    bench.add_time(begun_at.elapsed());
                    script_time.set(bench.script_time);
                    progress.memo = std::mem::take(&mut bench.memo);
                    if result == Err(Error::Busy) && !progress.has_asked && bench.lacks_something()
                    {
                        progress.has_asked = true;
                        (index..self.len()).for_each(|index| self.ask_for(index, bench));
                    }
                    result?;
                }
            }
            progress.next += 1;
        }
        Ok(())
    }
}

/// Runs one request of a block, and appends its reply, which may be an error, to `out`.
///
/// # Errors
///
/// [`Error::Busy`] if the block has to be run again.
pub(crate) fn run_request(
    command: &'static Command,
    words: &[&[u8]],
    bench: &mut Bench<'_>,
    protocol: Protocol,
    out: &mut Vec<u8>,
) -> Result<(), Error> {
    let before = out.len();
    if let Some(refusal) = bench.refusal(command, words).or_else(|| bench.overflow(before)) {
        Reply::new(out, protocol).error(refusal);
        return Ok(());
    }
    match command.run {
        Run::Key(_) => {
            let token = bench.key(words[command.keys.first]).token;
            run_part(command, (bench, token), words, protocol, out)?;
        }
        Run::Each(each) => return run_each(command, each, words, bench, protocol, out),
        Run::Joint(run, _) => {
            let outer = bench.script;
            bench.script = if command.is_script() { Some(command) } else { outer };
            let result = run(bench, words, &mut Reply::new(out, protocol));
            bench.script = outer;
            if let Err(failure) = result {
                out.truncate(before);
                if failure == Failure::Store(Error::Busy) {
                    bench.ask_for(&command.keys_of(words));
                    return Err(Error::Busy);
                }
                Reply::new(out, protocol).error(failure);
            }
        }
        _ => unreachable!("these do not run as one with others"),
    }
    Ok(())
}

/// Runs the part of a request for one key.
fn run_part(
    command: &Command,
    (bench, token): (&mut Bench<'_>, Token),
    words: &[&[u8]],
    protocol: Protocol,
    out: &mut Vec<u8>,
) -> Result<Part, Error> {
    let before = out.len();
    let part = command.run_part(bench.of(token), token, words, out, protocol);
    if part == Part::Wait {
        return Err(Error::Busy);
    }
    if part == Part::Failed {
        let failure = text(&out[before..]);
        out.truncate(before);
        Reply::new(out, protocol).error(failure);
    }
    Ok(part)
}

fn run_each(
    command: &'static Command,
    each: Each,
    words: &[&[u8]],
    bench: &mut Bench<'_>,
    protocol: Protocol,
    out: &mut Vec<u8>,
) -> Result<(), Error> {
    if matches!(each, Each::Set) && words.len().is_multiple_of(2) {
        Reply::new(out, protocol).error(Failure::Arity(command.name.to_owned()));
        return Ok(());
    }
    let step = command.keys.step;
    let (key_count, mut memo) = ((words.len() - 1) / step, bench.take_memo());
    if memo.done_count == 0 {
        memo.reply_at = out.len();
        if matches!(each, Each::Values) {
            Reply::new(out, protocol).array(key_count);
        }
    }
    let done = bench.do_parts(&mut memo, key_count, |bench, memo, at| {
        if let Some(overflow) = bench.overflow(out.len()) {
            out.truncate(memo.reply_at);
            return Err(overflow);
        }
        let words = &words[1 + at * step..][..step];
        let token = bench.key(words[0]).token;
        match run_part(command, (bench, token), words, protocol, out)? {
            Part::Count(counts) => memo.counted += i64::from(counts),
            // One of several keys has failed: the others are tried in the next request, or not at
            // all.
            Part::Failed if !matches!(each, Each::Values) => return Ok(false),
            _ => {}
        }
        Ok(true)
    });
    match (done, each) {
        (Err(Failure::Store(Error::Busy)), _) => return Err(Error::Busy),
        (Err(failure), _) => Reply::new(out, protocol).error(failure),
        (Ok(()), _) if memo.done_count < key_count => {}
        (Ok(()), Each::Count(_)) => Reply::new(out, protocol).integer(memo.counted),
        (Ok(()), Each::Set) => Reply::new(out, protocol).ok(),
        (Ok(()), Each::Values) => {}
    }
    Ok(())
}

/// Whether the watched keys are unchanged.
///
/// # Errors
///
/// [`Error::Busy`] if only the disk knows: run again once it is asked.
pub(crate) fn are_as_they_were(shards: &mut Shards, watches: &[Watch]) -> Result<bool, Error> {
    let are_same = for_all(watches, |Watch { key, version }| {
        let key = Key::new(shards.token_key(), key);
        Ok(shards.of(key.token).version_of(key)? == *version)
    });
    Ok(are_same?.into_iter().all(|is_same| is_same))
}

/// The reply to a block that has run; `None` if a watched key has changed.
pub(crate) fn reply_of(
    result: Result<Option<Vec<u8>>, Failure>,
    is_multi: bool,
    protocol: Protocol,
) -> Vec<u8> {
    let mut out = Vec::new();
    let mut reply = Reply::new(&mut out, protocol);
    match result {
        Ok(Some(bytes)) => return bytes,
        Ok(None) => reply.null_array(),
        Err(failure) => {
            let failure = failure.to_string();
            if is_multi && !failure.starts_with("UNKNOWN ") {
                let text = format!("EXECABORT Transaction discarded because of: {failure}");
                reply.error(text);
            } else {
                reply.error(failure);
            }
        }
    }
    out
}
