//! The hooks through which a session reports its requests, for statistics, logs and monitors.
//!
//! A request on the general path is *received*, *admitted* unless it is rejected, and *started*. If its
//! reply is *deferred* in between, it is *completed* later. The fast path has cheaper hooks.

use std::time::Duration;

use gridkv_cluster::Token;

use super::HostTypes;
use crate::acl::denied::Denial;
use crate::commands::simple_batch::SimpleRequest;
use crate::exec::Command;
use crate::exec::transaction::Transaction;
use crate::reply_to::PartOutcome;
use crate::session::Client;

/// An event of which only the number matters.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Counter {
    /// Requests on the general path, including unknown commands.
    Requests,
    /// Parts of requests that were forwarded to another core.
    Forwarded,
    /// Connections that were closed for malformed input.
    ProtocolErrors,
    /// Connections that were closed for a reply that is too long.
    OutputDisconnects,
    /// Transactions that ran without isolation.
    Unisolated,
}

/// The immediate result of starting a request.
#[derive(Clone, Copy, Debug)]
pub struct RequestOutcome {
    /// The length of the encoded request.
    pub request_bytes: usize,
    /// The length of the reply, or 0 if it is deferred.
    pub reply_bytes: usize,
    /// True if the reply is an error.
    pub has_failed: bool,
}

/// Receives the events of sessions. By default, it ignores them.
pub trait Observer: HostTypes {
    /// Increments a counter.
    fn count(&mut self, _counter: Counter) {}

    /// Counts an error reply by its text.
    fn count_error(&mut self, _text: &[u8]) {}

    /// Counts an encoded reply if it is an error.
    #[inline]
    fn count_if_error(&mut self, reply: &[u8]) {
        if let Some(text) = reply.strip_prefix(b"-") {
            self.count_error(text);
        }
    }

    /// Returns the number of calls to [`Observer::count_error`].
    fn error_count(&self) -> u64 {
        0
    }

    /// Logs a request for which the client's user lacks permission. `context` is that of `ACL LOG`.
    fn log_denial(&self, _client: &Client<Self>, _denial: Denial, _context: &'static str) {}

    /// Takes the statistics, denials and monitor lines from the entries that were attached to a reply.
    /// Returns false if there is nothing to publish.
    fn report_entries(&mut self, _entries: &[u8]) -> bool {
        true
    }

    /// Reports that a long write is continuing, so that a shutdown does not abandon it.
    fn report_progress(&self) {}

    /// Reports that the client with this ID may cache a key.
    fn on_tracked_read(&mut self, _client: u64, _key: &[u8]) {}

    /// Reports a request with a known command, before any check.
    fn on_received(&mut self, _client: &mut Client<Self>, _command: &Command, _args: &[&[u8]]) {}

    /// Reports that the current request has passed its checks.
    fn on_admitted(
        &mut self,
        _client: &mut Client<Self>,
        _command: &'static Command,
        _args: &[&[u8]],
    ) {
    }

    /// Reports that the current request is queued, or that one key may not identify it.
    fn summarize(&mut self, _client: &mut Client<Self>, _command: &Command, _args: &[&[u8]]) {}

    /// Reports that `EXEC` is about to run this transaction.
    fn on_exec(&self, _client: &Client<Self>, _transaction: &Transaction) {}

    /// Reports that the current request runs as another command.
    fn on_translated(&mut self, _command: &Command) {}

    /// Returns true if even fast commands must be timed.
    fn logs_every_request(&self) -> bool {
        false
    }

    /// Reports how long the current request has occupied the core.
    fn on_timed(
        &mut self,
        _client: &Client<Self>,
        _command: &'static Command,
        _args: &[&[u8]],
        _elapsed: Duration,
    ) {
    }

    /// Ends the current request. The token is that of its first key, unless the command is a barrier.
    fn on_started(
        &mut self,
        _client: &Client<Self>,
        _command: &Command,
        _token: Token,
        _args: &[&[u8]],
        _outcome: RequestOutcome,
    ) {
    }

    /// Reports that the reply to the current request is written, but held until a log sync.
    fn on_held(&mut self) -> Self::Held;

    /// Reports that the reply to the current request is deferred. `args` are those of the request or of
    /// one of its parts.
    fn on_deferred(&mut self, args: &[&[u8]]) -> Self::Start;

    /// Like [`Observer::on_held`], for a deferred reply.
    fn held(start: &Self::Start) -> Self::Held;

    /// Excludes `delay` from the latency of a deferred request.
    fn postpone(_start: &mut Self::Start, _delay: Duration) {}

    /// Reports that a blocking command has begun an attempt.
    fn on_attempt(&self, _start: &mut Self::Start) {}

    /// Reports that a blocking command has ended without an attempt.
    fn on_timeout(&self, _start: &mut Self::Start) {}

    /// Reports that a deferred reply is an error.
    fn on_failed(&mut self, _start: &Self::Start) {}

    /// Reports that a command in a split transaction has failed.
    fn on_part_failed(&mut self, _command: &Command) {}

    /// Reports that a deferred reply is complete.
    fn on_completed(&mut self, _start: Self::Start, _reply_bytes: usize, _client: &Client<Self>) {}

    /// Returns the size in bytes below which a request and its reply together are *small*.
    fn unremarkable_bytes(&self) -> usize {
        usize::MAX
    }

    /// Reports a small request that has succeeded at once on the fast path.
    fn on_small(&mut self, _request: SimpleRequest<'_>, _reply_bytes: usize) {}

    /// Counts consecutive requests of one command that were passed to [`Observer::on_small`].
    fn count_small(&mut self, _client: &mut Client<Self>, _command: &Command, _count: u32) {}

    /// Makes any other request on the fast path the current one.
    fn begin_simple(&mut self, _command: &'static Command) {}

    /// Ends [`Observer::begin_simple`].
    fn end_simple(
        &mut self,
        _client: &Client<Self>,
        _request: SimpleRequest<'_>,
        _reply_bytes: usize,
        _outcome: PartOutcome,
    ) {
    }
}
