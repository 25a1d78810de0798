//! Calls of the embedded API, and steps of commands that run as tasks: closures whose results are
//! waited for.
//!
//! A job whose value is on disk waits until it was read, and is run again from its start. Its
//! result is returned when its writes are durable.

use gridkv_cluster::replication::Level;
use gridkv_cluster::{Token, Version};

use crate::equivalent::{Equivalent, Words};
use crate::error::Error;
use crate::resp::Value;
use crate::shards::Shards;

/// The use that a job makes of its key, where keys have copies on other nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Access {
    /// The job concerns only this core.
    Local,
    /// The job may use any key of this core, which has no copies elsewhere.
    Any,
    /// The job only reads the key.
    Read,
    /// The job may write or delete the key.
    Write,
}

/// Work for a core, which has access to its shards.
pub trait Job: Send {
    /// The use that it makes of its key.
    fn access(&self) -> Access {
        Access::Local
    }

    /// Its key; empty for a job that concerns only this core.
    fn key(&self) -> &[u8] {
        &[]
    }

    /// Memory of its data, in bytes; constant while it waits.
    fn memory_bytes(&self) -> usize {
        self.key().len()
    }

    /// Its name for reports of what waits.
    fn name(&self) -> &'static str {
        "a call"
    }

    /// Whether somebody still waits for its result, or it has to be run to its end in any case.
    fn is_wanted(&self) -> bool {
        true
    }

    /// The number of replicas that it waits for.
    fn level(&self) -> Level {
        Level::Quorum
    }

    /// The token of its key. It does not overtake other work that waits for that.
    fn token(&self) -> Option<Token>;

    /// Whether it may be run again.
    fn can_wait(&self) -> bool;

    /// Runs it, and keeps the result.
    fn run(&mut self, shards: &mut Shards);

    /// Sets the version that it has found, perhaps that of a deletion, or that its write was given.
    /// Called before it is finished, where copies are on other nodes: while the job runs the
    /// version is not certain.
    fn on_version(&mut self, _version: Version) {}

    /// The command of clients that does the same, so that another node can run it.
    fn command(&self) -> Option<Words> {
        None
    }

    /// Sets the reply to that command. Returns whether the reply is valid.
    fn replied(&mut self, _reply: Value) -> bool {
        false
    }

    /// Sends the result of the last run, or this error.
    fn finish(self: Box<Self>, end: Result<(), Error>);
}

/// The key that a job uses, and how.
pub struct JobHeader {
    /// The use that it makes of the key.
    pub access: Access,
    /// Empty for a job without a key.
    pub key: Vec<u8>,
    /// The replicas that it waits for.
    pub level: Level,
    /// Memory of its other data, in bytes.
    pub bytes: usize,
}

/// Puts the version of a write into the result.
pub(crate) type Stamp<T> = fn(&mut T, Version);

/// Functions that a job needs if its key has copies on other nodes.
pub struct Copies<T> {
    /// Set if the result has the version of the write.
    pub stamp: Option<Stamp<T>>,
    /// Set if another node can run the job as a command.
    pub equivalent: Option<Equivalent<T>>,
}

impl<T> Default for Copies<T> {
    fn default() -> Self {
        Self { stamp: None, equivalent: None }
    }
}

impl JobHeader {
    /// A job without a key.
    pub(crate) const NOTHING: Self =
        Self { access: Access::Local, key: Vec::new(), level: Level::Quorum, bytes: 0 };
    /// A job on any keys.
    pub const ANYTHING: Self =
        Self { access: Access::Any, key: Vec::new(), level: Level::Quorum, bytes: 0 };
}

/// A closure, and the receiver of its result.
struct Errand<T, F> {
    token: Option<Token>,
    header: JobHeader,
    can_wait: bool,
    /// Whether it is one step of a walk, which nobody misses.
    is_step: bool,
    work: F,
    copies: Copies<T>,
    result: Option<Result<T, Error>>,
    answer: oneshot::Sender<Result<T, Error>>,
}

/// Receives the result of a job. It fails when the job's core stops.
pub type JobResult<T> = oneshot::AsyncReceiver<Result<T, Error>>;

impl<T: Send, F: FnMut(&mut Shards) -> Result<T, Error> + Send> Job for Errand<T, F> {
    fn access(&self) -> Access {
        self.header.access
    }

    fn key(&self) -> &[u8] {
        &self.header.key
    }

    fn memory_bytes(&self) -> usize {
        let words = self.copies.equivalent.iter().flat_map(|it| &it.words);
        let words_bytes = words.map(|word| size_of::<Vec<u8>>() + word.len()).sum::<usize>();
        size_of::<Self>() + self.header.key.len() + self.header.bytes + words_bytes
    }

    fn name(&self) -> &'static str {
        if self.is_step { "a walk over keys" } else { "a call" }
    }

    fn is_wanted(&self) -> bool {
        !self.is_step || !self.answer.is_closed()
    }

    fn level(&self) -> Level {
        self.header.level
    }

    fn token(&self) -> Option<Token> {
        self.token
    }

    fn can_wait(&self) -> bool {
        self.can_wait
    }

    fn run(&mut self, shards: &mut Shards) {
        self.result = Some((self.work)(shards));
    }

    fn on_version(&mut self, version: Version) {
        if let (Some(stamp), Some(Ok(result))) = (self.copies.stamp, &mut self.result) {
            stamp(result, version);
        }
    }

    fn command(&self) -> Option<Words> {
        self.copies.equivalent.as_ref().map(|equivalent| equivalent.words.clone())
    }

    fn replied(&mut self, reply: Value) -> bool {
        let read = self.copies.equivalent.as_ref().map(|equivalent| equivalent.read);
        self.result = read.and_then(|read| read(reply)).map(Ok);
        self.result.is_some()
    }

    fn finish(self: Box<Self>, end: Result<(), Error>) {
        let Self { result, answer, .. } = *self;
        let result = end.and_then(|()| result.expect("the job has run"));
        // The receiver may have been dropped.
        let _ = answer.send(result);
    }
}

/// A job that is run again if it had to wait. Before it fails with [`Error::Busy`] it must change
/// nothing, or keep track of its changes.
pub fn repeatable<T: Send + 'static>(
    work: impl FnMut(&mut Shards) -> Result<T, Error> + Send + 'static,
) -> (Box<dyn Job>, JobResult<T>) {
    repeatable_about(JobHeader::NOTHING, None, work, Copies::default())
}

/// Like [`repeatable`], with a key: if the key has copies on other nodes, the job runs as a dry run.
pub fn repeatable_about<T: Send + 'static>(
    header: JobHeader,
    token: Option<Token>,
    work: impl FnMut(&mut Shards) -> Result<T, Error> + Send + 'static,
    copies: Copies<T>,
) -> (Box<dyn Job>, JobResult<T>) {
    let (answer, receiver) = oneshot::async_channel();
    let (can_wait, is_step, result) = (true, false, None);
    let errand = Errand { token, header, can_wait, is_step, work, copies, result, answer };
    (Box::new(errand), receiver)
}

/// One step of a walk over the keys of a core. It ends early when nobody waits for it any more.
pub fn step<T: Send + 'static>(
    work: impl FnMut(&mut Shards) -> Result<T, Error> + Send + 'static,
) -> (Box<dyn Job>, JobResult<T>) {
    let (answer, receiver) = oneshot::async_channel();
    let (token, header, copies) = (None, JobHeader::NOTHING, Copies::default());
    let (can_wait, is_step, result) = (true, true, None);
    let errand = Errand { token, header, can_wait, is_step, work, copies, result, answer };
    (Box::new(errand), receiver)
}

/// A job that is run once.
pub fn once<T: Send + 'static>(
    access: Access,
    work: impl FnOnce(&mut Shards) -> T + Send + 'static,
) -> (Box<dyn Job>, JobResult<T>) {
    let mut work = Some(work);
    let run = move |shards: &mut Shards| Ok(work.take().expect("the job runs once")(shards));
    let (answer, receiver) = oneshot::async_channel();
    let (token, header) = (None, JobHeader { access, ..JobHeader::NOTHING });
    let (work, copies, result) = (run, Copies::default(), None);
    let (can_wait, is_step) = (false, false);
    let errand = Errand { token, header, can_wait, is_step, work, copies, result, answer };
    (Box::new(errand), receiver)
}
