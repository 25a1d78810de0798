//! Clients' commands in a cluster: each runs as a dry run, and its reads and writes become
//! an operation of the core's coordinator.
//!
//! | the command | becomes |
//! |---|---|
//! | writes without reading | a write at the client's level |
//! | only reads | a read at the client's level |
//! | reads and writes, or deletes | a change: agreed, whatever the level |
//!
//! A deletion returns whether there was a value, so that only one of two deletions reports one:
//! that takes agreement.
//!
//! The reply of a command is kept until its operation has ended, and replaced by an error if the
//! operation failed.

use std::collections::VecDeque;

use gridkv_cluster::replication::{Archive, ClientId, Computed, Level, OpId, Outcome, Why, Work};
use gridkv_cluster::wire::command::{CommandReply, End};
use gridkv_cluster::wire::message::Reason;
use gridkv_cluster::{Now, Token, Version, mutation};

use super::forwarding::{Local, Route};
use super::traces::Part as Traced;
use super::{Ended, Replication, ReplicationOutput};
use crate::commands::failure::Failure;
use crate::error::Error;
use crate::job::{Access, Job};
use crate::reply_to::{Part, ReplyTo};
use crate::request::Request;
use crate::shard::KEY_BYTES_MAX;
use crate::shard::dry_run::{DryRun, Effect};
use crate::shards::Shards;

/// Reads of this core's clients since the last reset. The stores count none of them: they are asked for copies.
#[derive(Clone, Copy, Debug, Default)]
pub struct Lookups {
    /// Reads that found a value.
    pub hit_count: u64,
    /// Reads that found none.
    pub miss_count: u64,
}

impl Lookups {
    fn note(&mut self, is_hit: bool) {
        self.hit_count += u64::from(is_hit);
        self.miss_count += u64::from(!is_hit);
    }
}

/// A request that was not begun yet.
pub(crate) struct Incoming {
    pub(super) runner: Runner,
    pub(super) level: Level,
    /// Whether it must be run here, even if another node would propose it better.
    pub(super) stays: bool,
}

/// Work that runs as a dry run.
pub(super) enum Runner {
    Request { request: Box<Request>, part: Part, out: Vec<u8> },
    Job(Box<dyn Job>),
}

/// The purpose of an operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Step {
    /// To get the record, which is all that is needed.
    Read,
    /// To replicate the write of a command that has run; its reply waits.
    Write,
    Change,
}

/// A command with an unfinished operation.
pub(super) struct Pending {
    runner: Runner,
    step: Step,
    level: Level,
}

impl Pending {
    fn local(&self) -> Local {
        if self.runner.is_for_others() {
            Local::Forwarded
        } else if self.step == Step::Write && self.level != Level::Linearizable {
            Local::PlainWrite
        } else {
            Local::Other
        }
    }
}

impl Incoming {
    /// A part of a request of a client, of this core or another.
    pub(crate) fn request(request: Request, level: Level) -> Self {
        Self { runner: Runner::of(Box::new(request)), level, stays: false }
    }

    /// A command that another node has handed over; `stays` if that node would have proposed it
    /// itself.
    pub(super) fn handed(request: Request, stays: bool) -> Self {
        Self { runner: Runner::of(Box::new(request)), level: Level::Linearizable, stays }
    }

    /// A command that could not be handed to another node, or that it has not run.
    pub(super) fn unsent(runner: Runner) -> Self {
        Self { runner, level: Level::Linearizable, stays: true }
    }

    pub(crate) fn job(job: Box<dyn Job>) -> Self {
        let level = job.level();
        Self { runner: Runner::Job(job), level, stays: false }
    }
}

impl Runner {
    fn of(request: Box<Request>) -> Self {
        Self::Request { request, part: Part::Wait, out: Vec::new() }
    }

    pub(super) fn token(&self) -> Token {
        match self {
            Self::Request { request, .. } => request.token,
            Self::Job(job) => job.token().expect("a replicated job has a key"),
        }
    }

    /// The source whose operations on a key keep their order. Calls of the API have no connection: those of one
    /// level count as one source, which covers a batch.
    fn client(&self) -> ClientId {
        let level = match self {
            Self::Request { request, .. } => return ClientId(request.client),
            Self::Job(job) => job.level(),
        };
        ClientId(match level {
            Level::One => u64::MAX,
            Level::Quorum => u64::MAX - 1,
            Level::All => u64::MAX - 2,
            Level::Linearizable => u64::MAX - 3,
            Level::Count(count) => u64::MAX - 4 - u64::from(count),
        })
    }

    pub(super) fn reply_to(&self) -> Option<ReplyTo> {
        match self {
            Self::Request { request, .. } => Some(request.reply_to),
            Self::Job(_) => None,
        }
    }

    /// Whether the request comes from another node's client.
    pub(super) fn is_for_others(&self) -> bool {
        matches!(self.reply_to(), Some(ReplyTo::Peer { .. }))
    }

    fn access(&self) -> Access {
        match self {
            Self::Request { request, .. } => request.access(),
            Self::Job(job) => job.access(),
        }
    }

    /// The name of the command, for traces.
    pub(super) fn name(&self) -> &'static str {
        match self {
            Self::Request { request, .. } => request.name(),
            Self::Job(_) => "call",
        }
    }

    pub(super) fn key(&self) -> &[u8] {
        match self {
            Self::Request { request, .. } => request.key(),
            Self::Job(job) => job.key(),
        }
    }

    /// Runs the work on its shard, as a dry run.
    fn run(&mut self, shards: &mut Shards, dry_run: DryRun) -> Effect {
        let token = self.token();
        shards.of(token).begin_dry_run(dry_run);
        match self {
            Self::Request { request, part, out } => {
                out.clear();
                *part = request.run(shards.of(token), out);
            }
            Self::Job(job) => job.run(shards),
        }
        shards.of(token).end_dry_run()
    }
}

impl Replication {
    /// Queues requests that have waited again, before all later ones.
    pub(super) fn ask_first(&mut self, waiting: VecDeque<Incoming>) {
        for incoming in waiting.into_iter().rev() {
            self.incoming.push_front(incoming);
        }
    }

    pub(super) fn begin(&mut self, now: Now, shards: &mut Shards, incoming: Incoming) {
        let Incoming { mut runner, level, stays } = incoming;
        if let Some(ReplyTo::Peer { link, id, deadline }) = runner.reply_to()
            && now.wall > deadline
        {
            // It has waited here, or was with another node.
            return self.refuse_command(link, id);
        }
        let bytes = runner.key().len();
        if bytes > KEY_BYTES_MAX {
            // No store has such a key, and no message could name the longest that a client may send.
            let error = Error::KeyTooLarge { bytes, max_bytes: KEY_BYTES_MAX };
            return self.finish(runner, Err(error), Version::ZERO);
        }
        let token = runner.token();
        let version = self.coordinator.clock_mut().peek(now.wall);
        let effect = runner.run(shards, DryRun::unknown(version));
        let step = match (&effect, runner.access()) {
            (Effect::Nothing | Effect::DeletedNothing, _) => {
                // Requests for the key that already wait come first.
                if !runner.is_for_others() && self.forwarding.must_wait(token, Route::Stays, None) {
                    self.forwarding.wait(token, Incoming { runner, level, stays });
                } else {
                    self.finish(runner, Ok(()), Version::ZERO);
                }
                return;
            }
            (Effect::Wrote(_), _) => Step::Write,
            (Effect::WantsRecord, Access::Read) => Step::Read,
            (Effect::WantsRecord, Access::Write | Access::Local | Access::Any) => Step::Change,
        };
        let is_for_others = runner.is_for_others();
        let proposer =
            if step == Step::Change && !stays { self.proposer(now, token) } else { None };
        // Another node hands commands over because this one seems to propose best. So this node proposes
        // them, or passes them on in its place.
        let proposer = proposer.filter(|(_, route)| !is_for_others || *route == Route::GoesOn);
        let handed = proposer
            .and_then(|(to, route)| Some((to, route, self.encode_command(now, &runner, route)?)));
        let route = handed.as_ref().map_or(Route::Stays, |(_, route, _)| *route);
        let to = handed.as_ref().map(|(to, ..)| to.node);
        let needs_consensus =
            step == Step::Change || level == Level::Linearizable && step == Step::Write;
        // The node that has handed them over keeps the order of its commands.
        let must_wait = match route {
            Route::Stays if is_for_others => !stays && self.forwarding.must_others_wait(token),
            Route::Stays if needs_consensus && self.forwarding.has_plain_writes(token) => true,
            _ => self.forwarding.must_wait(token, route, to),
        };
        if must_wait {
            return self.forwarding.wait(token, Incoming { runner, level, stays });
        }
        if let Some((to, route, entry)) = handed {
            return self.hand_over(now, to, route, runner, entry);
        }
        let work = match effect {
            Effect::Wrote(draft) => Work::Write(draft),
            _ if step == Step::Change => Work::Change,
            _ => Work::Read,
        };
        let level = if step == Step::Change { Level::Linearizable } else { level };
        self.begin_op(now, shards, Pending { runner, step, level }, work);
    }

    fn begin_op(&mut self, now: Now, shards: &Shards, pending: Pending, work: Work) {
        let (key, token) = (pending.runner.key(), pending.runner.token());
        self.forwarding.begin_here(token, pending.local());
        if shards.was_rekeyed() && shards.token_key().token(key) != token {
            // It was requested before the node was a member.
            let error = Error::NotApplied { why: Why::NoCluster };
            return self.end(pending, Err(error), Version::ZERO);
        }
        let op =
            self.coordinator.begin(now, pending.runner.client(), token, key, pending.level, work);
        self.traces.begin(now.at, Traced::Whole(op), pending.runner.name(), key);
        let before = self.pending.insert(op, pending);
        assert!(before.is_none(), "an operation is begun once");
    }

    /// Called when a read has ended with the record.
    pub(super) fn on_record(
        &mut self,
        now: Now,
        shards: &mut Shards,
        op: OpId,
        record: Option<Archive>,
    ) {
        let mut pending = self.pending.remove(&op).expect("an operation ends once");
        assert_eq!(pending.step, Step::Read, "only reads get a record");
        self.traces.end(now.at, Traced::Whole(op), "done");
        let found =
            record.as_ref().map(|it| mutation::access(it).expect("a local archive is valid"));
        self.lookups.note(found.is_some_and(|it| it.value.is_some()));
        let found = found.map_or(Version::ZERO, |record| record.version);
        let version = self.coordinator.clock_mut().peek(now.wall);
        let effect = pending.runner.run(shards, DryRun::known(record, version));
        assert!(!matches!(effect, Effect::Wrote(_)), "a read command does not write");
        self.end(pending, Ok(()), found);
    }

    /// Called when the coordinator needs the result of a change of a record.
    pub(super) fn on_compute(
        &mut self,
        now: Now,
        shards: &mut Shards,
        op: OpId,
        record: Option<Archive>,
        version: Version,
    ) {
        let computed = match self.pending.get_mut(&op) {
            // Its deadline has passed meanwhile.
            None => Computed::Keep,
            Some(pending) => {
                assert_eq!(pending.step, Step::Change, "only changes are computed");
                match pending.runner.run(shards, DryRun::known(record, version)) {
                    Effect::Wrote(draft) => Computed::Put(draft),
                    Effect::Nothing => Computed::Keep,
                    Effect::DeletedNothing => Computed::KeepDeleted,
                    Effect::WantsRecord => unreachable!("the dry run has its record"),
                }
            }
        };
        self.coordinator.computed(now, op, computed);
    }

    /// Called when an operation has ended.
    pub(super) fn on_done(&mut self, now: Now, op: OpId, outcome: Outcome) {
        let end = match outcome {
            Outcome::Acknowledged { .. } => "done",
            Outcome::NotApplied(_) => "refused",
            Outcome::Unknown(_) => "unknown",
        };
        self.traces.end(now.at, Traced::Whole(op), end);
        let pending = self.pending.remove(&op).expect("an operation ends once");
        let (result, version) = match outcome {
            Outcome::Acknowledged { version, .. } => (Ok(()), version),
            Outcome::NotApplied(Why::Refused(Reason::DiskFull)) => {
                (Err(Error::DiskFull), Version::ZERO)
            }
            Outcome::NotApplied(why) => (Err(Error::NotApplied { why }), Version::ZERO),
            Outcome::Unknown(why) => (Err(Error::Unknown { why }), Version::ZERO),
        };
        self.end(pending, result, version);
    }

    /// Ends work that was begun here: answers the client, and continues with requests that have
    /// waited for it.
    fn end(&mut self, pending: Pending, result: Result<(), Error>, version: Version) {
        let waiting = self.forwarding.end_here(pending.runner.token(), pending.local());
        self.finish(pending.runner, result, version);
        self.ask_first(waiting);
    }

    /// Sends the result to the client.
    pub(super) fn finish(&mut self, runner: Runner, result: Result<(), Error>, version: Version) {
        match runner {
            Runner::Job(mut job) => {
                job.on_version(version);
                self.ended.push_back(Ended::Job { job, end: result });
            }
            Runner::Request { request, part, out } => match result {
                Ok(()) => self.reply(request.reply_to, part, out, version),
                Err(error) => self.fail(request.reply_to, error),
            },
        }
    }

    /// Sends the reply to its sender.
    pub(super) fn reply(
        &mut self,
        reply_to: ReplyTo,
        part: Part,
        bytes: Vec<u8>,
        version: Version,
    ) {
        let end = match part {
            Part::Reply => End::Reply,
            Part::Count(counts) => End::Count(counts),
            Part::Failed | Part::Wait => End::Failed,
        };
        self.tell(reply_to, part, end, bytes, version);
    }

    fn fail(&mut self, reply_to: ReplyTo, error: Error) {
        let is_unknown = error.outcome() == crate::error::Outcome::Unknown;
        let end = if is_unknown { End::Uncertain } else { End::Failed };
        let text = Failure::Store(error).to_string().into_bytes();
        self.tell(reply_to, Part::Failed, end, text, Version::ZERO);
    }

    pub(super) fn tell(
        &mut self,
        reply_to: ReplyTo,
        part: Part,
        end: End,
        bytes: Vec<u8>,
        version: Version,
    ) {
        let ReplyTo::Peer { link, id, .. } = reply_to else {
            return self.ended.push_back(Ended::Request { reply_to, part, bytes });
        };
        let clock = self.coordinator.clock_mut().latest();
        let reply = CommandReply { id, clock, version, end, bytes: &bytes };
        self.outputs.push_back(ReplicationOutput::CommandReply { link, entry: reply.encode() });
    }
}
