//! The fast path for [simple requests](crate::commands::simple_batch).
//!
//! It does what [`Session::execute`] does, but checks once per batch that no feature applies, such
//! as tracking or a transaction. A simple request cannot enable one. The limits on output
//! and waiting work are checked again after each request that is large or has to wait.

use bytes::Bytes;
use gridkv_cluster::Token;
use gridkv_cluster::model::token::database::{Database, is_reserved};

use super::{Host, ReplyMode, Session};
use crate::account::WorkBudget;
use crate::commands::simple_batch::{SimpleBatch, SimpleRequest};
use crate::exec::{Command, ReplySink};
use crate::machine::PlainRequest;
use crate::reply_to::PartOutcome;
use crate::wait::Completed;

/// In a numbered database, a longer name takes the general path. This bounds the buffer of keys.
const NAME_BYTES_MAX: usize = 1 << 10;

impl<H: Host> Session<H> {
    /// Serves one batch of simple requests from the start of `input`. Returns the number of bytes
    /// consumed, which is 0 if the general path must handle the next request.
    #[inline(never)]
    pub(super) fn serve_simple(&mut self, host: &mut H, input: &[u8]) -> usize {
        if !self.allows_fast_path(host) {
            return 0;
        }
        let requests = &input[..input.len().min(host.settings().input_limit)];
        if self.client.database != Database::ZERO {
            return self.serve_numbered(host, requests, input.len());
        }
        let mut batch = SimpleBatch::default();
        let (known_token, token_key) = (host.context().known_token, host.token_key());
        batch.parse(requests, |key| match known_token {
            Some((address, token)) if address == key.as_ptr().addr() => Some(token),
            _ => token_key.unreserved_token(key),
        });
        self.serve_batch(host, &mut batch, input.len())
    }

    /// Like [`Session::serve_simple`], in a numbered database. `requests` is the start of an input of
    /// `input_len` bytes.
    #[inline(never)]
    fn serve_numbered(&mut self, host: &mut H, requests: &[u8], input_len: usize) -> usize {
        let database = self.client.database;
        let mut keys = std::mem::take(&mut host.context_mut().key_buffer);
        let consumed = {
            let mut batch = SimpleBatch::default();
            // The token is computed once the name has its prefix.
            batch.parse(requests, |name| {
                (name.len() <= NAME_BYTES_MAX && !is_reserved(name)).then_some(Token::MIN)
            });
            batch.qualify(database, host.token_key(), &mut keys);
            self.serve_batch(host, &mut batch, input_len)
        };
        host.context_mut().key_buffer = keys;
        consumed
    }

    /// Serves a batch from the start of an input of `input_len` bytes, up to the first request that the
    /// user may not send. Returns the number of bytes consumed.
    #[inline(always)]
    fn serve_batch(
        &mut self,
        host: &mut H,
        batch: &mut SimpleBatch<'_>,
        input_len: usize,
    ) -> usize {
        if !self.client.user.is_unrestricted() {
            self.drop_denied(batch);
        }
        // One request gains nothing from prefetching, and neither does a pipeline on one key.
        if batch.tokens().first() != batch.tokens().last() {
            host.core().shards.prefetch(batch.tokens());
        }
        self.replies.begin();
        let was_idle = self.replies.is_drained() && self.sending_bytes == 0;
        let consumed = self.run_simple(host, batch);
        if let [token] = *batch.tokens()
            && was_idle
            && consumed == input_len
            && !host.core().shards.owns(token)
        {
            host.lend_path(&mut self.transport, self.replies.next_sequence() - 1, token);
        }
        consumed
    }

    #[inline(never)]
    fn drop_denied(&self, batch: &mut SimpleBatch<'_>) {
        batch.retain_while(|it| self.client.user.check(it.command, it.args).is_ok());
    }

    /// Runs requests until one must wait for capacity, or may be redirected or held. Returns the
    /// number of bytes consumed.
    #[inline(never)]
    fn run_simple(&mut self, host: &mut H, batch: &SimpleBatch<'_>) -> usize {
        let Some(first) = batch.iter().next() else { return 0 };
        let unremarkable_bytes = host.unremarkable_bytes();
        // Consecutive small requests of one command are counted together.
        let (mut counted, mut count) = (first.command, 0);
        let (mut consumed, mut value) = (0, None);
        for request in batch.iter() {
            let SimpleRequest { command, args, token, len } = request;
            if !H::serves(&self.client, token)
                || (command.effects.announces() && !self.writes.is_empty())
            {
                break;
            }
            if !std::ptr::eq(command, counted) {
                self.count_small(host, counted, count);
                (counted, count) = (command, 0);
            }
            let out = self.replies.buffer();
            let start = out.len();
            let sink = ReplySink { out, protocol: self.client.protocol, value: Some(&mut value) };
            let done = host.core_mut().try_run(PlainRequest { command, token, args, sink });
            let reply_bytes = out.len() - start;
            let may_continue = match done {
                Some(Completed { result: PartOutcome::Reply, hold: None })
                    if value.is_none() && len + reply_bytes < unremarkable_bytes =>
                {
                    count += 1;
                    host.on_small(SimpleRequest { command, args, token, len }, reply_bytes);
                    true
                }
                Some(done) => self.complete_simple(
                    host,
                    SimpleRequest { command, args, token, len },
                    start,
                    done,
                    value.take(),
                ),
                None if !host.core().has_capacity_for(host.core().shards.core_of(token)) => break,
                None => self.defer_simple(host, SimpleRequest { command, args, token, len }),
            };
            consumed += len;
            if !may_continue || host.core().budget().is_spent() {
                break;
            }
        }
        self.count_small(host, counted, count);
        consumed
    }

    fn count_small(&mut self, host: &mut H, command: &'static Command, count: u32) {
        self.client.last_command = Some(command);
        self.affinity.record_local(count as usize);
        host.core().budget().add(WorkBudget::REQUEST * count as usize);
        host.count_small(&mut self.client, command, count);
    }

    #[inline]
    fn allows_fast_path(&self, host: &H) -> bool {
        let client = &self.client;
        client.is_authenticated
            && client.multi.is_none()
            && client.tracking.is_none()
            && client.reply_mode == ReplyMode::On
            && !client.is_subscribed()
            && !client.wants_close
            && !self.awaits_all
            && self.held.is_none()
            && !host.core().has_parked()
            && !self.parser.is_within_request()
            && self.merged.is_none()
            && host.settings().min_replicas == 0
            && host.allows_fast_path()
            && !host.is_full()
            && !host.core().budget().is_spent()
    }

    /// Completes a request that is large, has failed, or is held for the write-ahead log. Its reply
    /// is `value`, or starts at offset `start` of the buffer. Returns true if another may follow.
    #[inline(never)]
    fn complete_simple(
        &mut self,
        host: &mut H,
        request: SimpleRequest<'_>,
        start: usize,
        Completed { result, hold }: Completed<PartOutcome>,
        value: Option<Bytes>,
    ) -> bool {
        let bytes_before = self.replies.len() + start - self.replies.buffer().len();
        self.affinity.record_local(1);
        host.begin_simple(request.command);
        self.record_local_write(host, hold.filter(|_| request.command.effects.writes_data()));
        match value {
            Some(value) => self.replies.push_value(value),
            None => self.complete_local(host, start, result, hold),
        }
        self.record_simple(host, request, self.replies.len() - bytes_before, result);
        self.replies.begin();
        self.pause_reason(host).is_none()
    }

    /// Forwards or queues a request. Returns true if another may follow.
    #[inline(never)]
    fn defer_simple(&mut self, host: &mut H, request: SimpleRequest<'_>) -> bool {
        host.begin_simple(request.command);
        let header = self.header(request.command, request.token);
        self.defer_key(host, (header, request.command.effects), request.args);
        self.record_simple(host, request, 0, PartOutcome::Wait);
        !host.is_full() && !self.is_full(host) && self.barrier.is_none()
    }

    #[inline(always)]
    fn record_simple(
        &self,
        host: &mut H,
        request: SimpleRequest<'_>,
        reply_bytes: usize,
        outcome: PartOutcome,
    ) {
        host.core().budget().add(WorkBudget::REQUEST + request.len);
        host.end_simple(&self.client, request, reply_bytes, outcome);
    }
}
