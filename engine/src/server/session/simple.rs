//! The fast path for [simple requests](gridkv_core::commands::simple_batch).
//!
//! It does what [`Session::execute`] does, but checks once per batch that no feature applies, such
//! as ACL rules, tracking or a transaction. A simple request cannot enable one. The limits on output
//! and waiting work are checked again after each request that is large or has to wait.

use bytes::Bytes;
use gridkv_cluster::model::token::database::Database;
use gridkv_core::account::WorkBudget;
use gridkv_core::commands::simple_batch::{SimpleBatch, SimpleRequest};
use gridkv_core::exec::{Command, ReplySink};
use gridkv_core::machine::PlainRequest;
use gridkv_core::reply_to::PartOutcome;
use gridkv_core::wait::Completed;

use super::{ReplyMode, Session};
use crate::server::state::{RequestSizes, ServerState};

impl Session {
    /// Serves one batch of simple requests from the start of `input`. Returns the number of bytes
    /// consumed, which is 0 if the general path must handle the next request.
    #[inline(never)]
    pub(super) fn serve_simple(&mut self, state: &mut ServerState, input: &[u8]) -> usize {
        if !self.allows_fast_path(state) {
            return 0;
        }
        let mut batch = SimpleBatch::default();
        let (known_token, token_key) = (state.known_token, state.token_key());
        batch.parse(
            &input[..input.len().min(state.settings.input_limit)],
            |key| match known_token {
                Some((address, token)) if address == key.as_ptr().addr() => Some(token),
                _ => token_key.unreserved_token(key),
            },
        );
        if batch.tokens().len() > 1 {
            state.core.shards.prefetch(batch.tokens());
        }
        self.replies.begin();
        let was_idle = self.replies.is_drained() && self.sending_bytes == 0;
        let consumed = self.run_simple(state, &batch);
        if let [token] = *batch.tokens()
            && was_idle
            && consumed == input.len()
            && !state.core.shards.owns(token)
            && let Some(path) = &mut self.return_path
        {
            let (core, path) = (
                state.core.shards.core_of(token),
                path.lend(self.replies.next_sequence() - 1, state.now),
            );
            state.core.attach_return_path(core, path);
        }
        consumed
    }

    /// Runs requests until one must wait for capacity, or may be redirected or held. Returns the
    /// number of bytes consumed.
    #[inline(never)]
    fn run_simple(&mut self, state: &mut ServerState, batch: &SimpleBatch<'_>) -> usize {
        let Some(first) = batch.iter().next() else { return 0 };
        let unremarkable_bytes = state.unremarkable_bytes();
        // Consecutive small requests of one command are counted together.
        let (mut counted, mut count) = (first.command, 0);
        let (mut consumed, mut value) = (0, None);
        for request in batch.iter() {
            let SimpleRequest { command, args, token, len } = request;
            if !self.client.serves(token)
                || (command.effects.announces() && !self.writes.is_empty())
            {
                break;
            }
            if !std::ptr::eq(command, counted) {
                self.count_small(state, counted, count);
                (counted, count) = (command, 0);
            }
            let out = self.replies.buffer();
            let start = out.len();
            let sink = ReplySink { out, protocol: self.client.protocol, value: Some(&mut value) };
            let done = state.core.try_run(PlainRequest { command, token, args, sink });
            let reply_bytes = out.len() - start;
            let may_continue = match done {
                Some(Completed { result: PartOutcome::Reply, hold: None })
                    if value.is_none() && len + reply_bytes < unremarkable_bytes =>
                {
                    count += 1;
                    state.recorder.requests.record_sizes(len, reply_bytes);
                    state.recorder.requests.hot_keys.sample(token, || args[1]);
                    true
                }
                Some(done) => self.complete_simple(
                    state,
                    SimpleRequest { command, args, token, len },
                    start,
                    done,
                    value.take(),
                ),
                None if !state.core.has_capacity_for(state.core.shards.core_of(token)) => break,
                None => self.defer_simple(state, SimpleRequest { command, args, token, len }),
            };
            consumed += len;
            if !may_continue || state.core.budget().is_spent() {
                break;
            }
        }
        self.count_small(state, counted, count);
        consumed
    }

    fn count_small(&mut self, state: &mut ServerState, command: &'static Command, count: u32) {
        self.client.last_command = Some(command);
        self.client.has_used_data = true;
        self.affinity.record_local(count as usize);
        state.counters.commands += u64::from(count);
        state.core.budget().add(WorkBudget::REQUEST * count as usize);
        state.recorder.requests.count(command, count);
    }

    #[inline]
    fn allows_fast_path(&self, state: &ServerState) -> bool {
        let client = &self.client;
        client.is_authenticated
            && client.user.is_unrestricted()
            && client.database == Database::ZERO
            && client.multi.is_none()
            && client.tracking.is_none()
            && client.reply_mode == ReplyMode::On
            && !client.is_subscribed()
            && !client.wants_close
            && !self.awaits_all
            && self.held.is_none()
            && !state.core.has_parked()
            && !self.parser.is_within_request()
            && self.merged.is_none()
            && state.client_pause.is_none()
            && state.settings.min_replicas == 0
            && !state.logs_every_request()
            && !state.node.pubsub.directory.wants_events()
            && !state.has_monitors()
            && !state.is_full()
            && !state.core.budget().is_spent()
    }

    /// Completes a request that is large, has failed, or is held for the write-ahead log. Its reply
    /// is `value`, or starts at offset `start` of the buffer. Returns true if another may follow.
    #[inline(never)]
    fn complete_simple(
        &mut self,
        state: &mut ServerState,
        request: SimpleRequest<'_>,
        start: usize,
        Completed { result, hold }: Completed<PartOutcome>,
        value: Option<Bytes>,
    ) -> bool {
        let bytes_before = self.replies.len() + start - self.replies.buffer().len();
        self.affinity.record_local(1);
        state.recorder.requests.begin(request.command);
        self.record_local_write(state, hold.filter(|_| request.command.effects.writes_data()));
        match value {
            Some(value) => self.replies.push_value(value),
            None => self.complete_local(state, start, result, hold),
        }
        self.record_simple(state, request, self.replies.len() - bytes_before, result);
        self.replies.begin();
        self.pause_reason(state).is_none()
    }

    /// Forwards or queues a request. Returns true if another may follow.
    #[inline(never)]
    fn defer_simple(&mut self, state: &mut ServerState, request: SimpleRequest<'_>) -> bool {
        state.recorder.requests.begin(request.command);
        let header = self.header(request.command, request.token);
        self.defer_key(state, (header, request.command.effects), request.args);
        self.record_simple(state, request, 0, PartOutcome::Wait);
        !state.is_full() && !self.is_full(state) && self.barrier.is_none()
    }

    #[inline(always)]
    fn record_simple(
        &self,
        state: &mut ServerState,
        request: SimpleRequest<'_>,
        reply_bytes: usize,
        outcome: PartOutcome,
    ) {
        let SimpleRequest { args, token, len, .. } = request;
        state.counters.commands += 1;
        state.core.budget().add(WorkBudget::REQUEST + len);
        state.recorder.requests.end(len, reply_bytes, outcome == PartOutcome::Failed);
        state.recorder.requests.hot_keys.record(token, args[1], reply_bytes);
        state.log_if_large(RequestSizes { request_bytes: len, reply_bytes }, args, &self.client);
    }
}
