//! Requests that run as one: those between MULTI and EXEC, a script, or a command whose keys belong together.

use std::cell::Cell;
use std::sync::Arc;
use std::time::{Duration, Instant};

use gridkv_cluster::Version;
use gridkv_core::resp::{Protocol, Reply, encode_command};
use smallvec::SmallVec;

use super::acl::User;
use super::acl::denied::Denied;
use super::commands::failure::Failure;
use super::commands::scope::{Bench, Memo, run_request};
use super::commands::{Command, Run};
use super::error::Error;
use super::shard::Key;
use super::shards::{Shards, for_all};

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
        self.requests.iter().all(|request| !matches!(request.command.run, Run::Task | Run::Exec))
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
