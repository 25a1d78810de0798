//! The two ways in which a driver starts a request on its own core.
//!
//! [`Core::try_run`] borrows a request, and either completes it or changes nothing. [`Core::submit`]
//! takes any request, and delivers its result later. Requests from other cores arrive through
//! [`Core::serve_batch`], which uses the same two steps.

use gridkv_cluster::Token;

use super::Core;
use super::transactions::AtomicRequest;
use crate::commands::embedded::{Call, Output};
use crate::error::Error;
use crate::exec::job::{Access, Job};
use crate::exec::request::RequestHeader;
use crate::exec::transaction::Transaction;
use crate::exec::{Command, ReplySink};
use crate::reply_to::{PartOutcome, ReplyPosition, ReplyTo};
use crate::wait::Completed;

/// A request for [`Core::submit`].
pub enum Submission<'a> {
    /// The single-key part of a request, for whichever core or node is responsible. It is copied.
    Key {
        /// The command, the token of its key, and the client's settings.
        header: RequestHeader,
        /// The arguments of the part.
        args: &'a [&'a [u8]],
        /// The destination of the reply.
        reply_to: ReplyTo,
    },
    /// A transaction on unreplicated keys, and its first reply slot. Unless it is a `MULTI`, each
    /// request has its own reply, in consecutive slots, or is returned as a
    /// [remainder](super::CoreOutput::Remainder).
    ///
    /// Transactions are not ordered with other requests between cores, so the client's earlier
    /// requests must have completed.
    Transaction(Transaction, ReplyPosition),
    /// A job, which may finish at once. Its key, if any, must belong to this core.
    Job(Box<dyn Job>),
    /// The job of an [`EmbeddedCall`] for which [`Core::try_run`] has just returned `None`.
    DeferredCall(Box<dyn Job>),
}

/// A request for [`Core::try_run`].
pub trait InlineRequest {
    /// The result of a request that has run.
    type Output;

    /// Implements [`Core::try_run`].
    fn run_on(self, core: &mut Core) -> Option<Completed<Self::Output>>;
}

/// A single-key request that has no keyspace events and no `NOLOOP`, while no request is
/// [parked](Core::has_parked). A reply that is held for the write-ahead log is never a reference.
pub struct PlainRequest<'a> {
    /// A single-key command.
    pub command: &'a Command,
    /// The token of the key.
    pub token: Token,
    /// The arguments, including the command name.
    pub args: &'a [&'a [u8]],
    /// Receives the reply.
    pub sink: ReplySink<'a>,
}

/// The single-key part of any request. It keeps the [order](super::write_order) of the client's writes
/// within a slot, and sends its keyspace events.
pub struct PartRequest<'a> {
    /// The command, the token of its key, and the client's settings.
    pub header: &'a RequestHeader,
    /// The arguments of the part.
    pub args: &'a [&'a [u8]],
    /// Receives the reply.
    pub sink: ReplySink<'a>,
}

/// A call of the embedded API. Once it has run, other threads can read its key.
pub struct EmbeddedCall<'a> {
    /// The token of its key, which must belong to this core.
    pub token: Token,
    /// The operation and its arguments.
    pub call: &'a Call,
}

impl Core {
    /// Runs a request if it can complete now and on this core, without copying it. After `None`, no
    /// record has changed, and the same request must be passed to [`Core::submit`] if a key of it
    /// belongs to this core.
    // Returning the result through memory would add 5% to the time of a pipelined GET.
    #[inline(always)]
    pub fn try_run<R: InlineRequest>(&mut self, request: R) -> Option<Completed<R::Output>> {
        request.run_on(self)
    }

    /// Starts a request that may have to wait. Its reply is a [`CoreOutput`](super::CoreOutput), or
    /// the result of its job.
    #[inline(always)]
    pub fn submit(&mut self, submission: Submission<'_>) {
        match submission {
            Submission::Key { header, args, reply_to } => {
                self.forward_or_queue(header, args, reply_to);
            }
            Submission::Transaction(transaction, first) => self.begin(transaction, first),
            Submission::DeferredCall(job) if job.access() != Access::Any => self.defer_job(job),
            Submission::Job(job) | Submission::DeferredCall(job) => self.start_job(job),
        }
    }

    /// Attributes the writes of `work` to a client with `NOLOOP`, or to no client if that is 0. `work`
    /// must not run the requests of other clients.
    #[inline(always)]
    pub(super) fn on_behalf_of<T>(
        &mut self,
        noloop_client: u64,
        work: impl FnOnce(&mut Self) -> T,
    ) -> T {
        self.shards.changed_keys().set_noloop_client(noloop_client);
        let result = work(self);
        self.shards.changed_keys().set_noloop_client(0);
        result
    }
}

impl InlineRequest for PlainRequest<'_> {
    type Output = PartOutcome;

    #[inline(always)]
    fn run_on(self, core: &mut Core) -> Option<Completed<PartOutcome>> {
        core.try_run_request(self.command, self.token, self.args, self.sink)
    }
}

impl InlineRequest for PartRequest<'_> {
    type Output = PartOutcome;

    #[inline(always)]
    fn run_on(self, core: &mut Core) -> Option<Completed<PartOutcome>> {
        let Self { header, args, sink } = self;
        core.on_behalf_of(
            header.noloop_client,
            #[inline(always)]
            |core| core.try_run_with_events(header, args, sink),
        )
    }
}

impl InlineRequest for AtomicRequest<'_> {
    type Output = ();

    fn run_on(self, core: &mut Core) -> Option<Completed<()>> {
        core.on_behalf_of(self.noloop_client, |core| core.try_run_atomic(self))
    }
}

/// The keys must not be replicated. The result is the reply, with its published messages attached.
impl InlineRequest for &Transaction {
    type Output = Vec<u8>;

    fn run_on(self, core: &mut Core) -> Option<Completed<Vec<u8>>> {
        core.try_run_for_reply(self)
    }
}

impl InlineRequest for EmbeddedCall<'_> {
    type Output = Result<Output, Error>;

    #[inline]
    fn run_on(self, core: &mut Core) -> Option<Completed<Self::Output>> {
        core.try_call(self.token, self.call)
    }
}
