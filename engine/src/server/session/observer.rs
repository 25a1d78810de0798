//! Turns the events of sessions into counters, latencies, slow log entries and monitor lines.

use std::sync::atomic::Ordering;
use std::time::Duration;

use gridkv_cluster::Token;
use gridkv_core::acl::denied::Denial;
use gridkv_core::commands::databases::innermost;
use gridkv_core::commands::simple_batch::SimpleRequest;
use gridkv_core::exec::transaction::Transaction;
use gridkv_core::exec::{Command, Flag, Run, statistics};
use gridkv_core::pubsub::Entry;
use gridkv_core::reply_to::PartOutcome;
use gridkv_core::session::{Counter, Observer, RequestOutcome};
use gridkv_core::shard::indexes::large_keys::LARGE_BYTES_MIN;

use super::Client;
use crate::server::state::{RequestSizes, ServerState};
use crate::telemetry::requests::redaction::identifying_words;
use crate::telemetry::requests::{Family, HeldRequests, RequestStart};

impl Observer for ServerState {
    #[inline(always)]
    fn count(&mut self, counter: Counter) {
        let counters = &mut self.base.counters;
        match counter {
            Counter::Requests => counters.commands += 1,
            Counter::Forwarded => counters.forwarded += 1,
            Counter::ProtocolErrors => counters.protocol_errors += 1,
            Counter::OutputDisconnects => counters.output_disconnects += 1,
            Counter::Unisolated => counters.unisolated += 1,
        }
    }

    fn count_error(&mut self, text: &[u8]) {
        self.counters.errors.count(text);
    }

    #[inline]
    fn error_count(&self) -> u64 {
        self.counters.errors.reply_count()
    }

    fn log_denial(&self, client: &Client, denial: Denial, context: &'static str) {
        let address = client.address.to_redis_format();
        self.shared.users.acl_log.record(denial, context, Some(&*client.user), address, self.now);
    }

    fn report_entries(&mut self, entries: &[u8]) -> bool {
        let mut has_others = false;
        for entry in Entry::decode_all(entries) {
            has_others |= !statistics::read(entry, |count| self.add_count(count));
        }
        if has_others {
            self.report_script_entries(entries);
        }
        has_others
    }

    fn report_progress(&self) {
        self.port().has_progressed.store(true, Ordering::Relaxed);
    }

    fn on_tracked_read(&mut self, client: u64, key: &[u8]) {
        self.feed.trackers.on_read(client, key);
    }

    #[inline]
    fn on_received(&mut self, client: &mut Client, command: &Command, args: &[&[u8]]) {
        client.record_command(command, args);
        self.counters.database_commands[client.database.index()] += 1;
    }

    #[inline]
    fn on_admitted(&mut self, client: &mut Client, command: &'static Command, args: &[&[u8]]) {
        if self.has_monitors() {
            self.monitor(client, command, args);
        }
        self.recorder.requests.begin(command);
    }

    fn summarize(&mut self, client: &mut Client, command: &Command, args: &[&[u8]]) {
        let (start, inner) = innermost(command, args).unwrap_or((0, command));
        let has_source = inner.is_script()
            && !matches!(inner.run, Run::EvalSha)
            && !inner.has(Flag::CallsFunction);
        let source = args.get(start + 1).filter(|_| has_source);
        let digest = source.map(|source| self.scripts.digest_of(source));
        let words = || identifying_words(command, args, digest.as_deref());
        let requests = &mut self.base.recorder.requests;
        match &mut client.multi {
            Some(multi) if matches!(command.run, Run::Exec) && !multi.is_aborted => {
                let queued = &multi.transaction;
                requests
                    .assign(Family::of((0..queued.request_count()).map(|it| queued.command(it))));
                requests.summary = std::mem::take(&mut multi.summary);
            }
            Some(multi) if !command.has(Flag::Immediate) => {
                // The reply is only `QUEUED`.
                requests.assign(Family::Other);
                multi.summary.push_joined(words());
            }
            _ if inner.keys.first > 0 => requests.summary.extend(words()),
            _ => {}
        }
    }

    fn on_exec(&self, client: &Client, transaction: &Transaction) {
        self.audit_flushes(client, transaction);
    }

    fn on_translated(&mut self, command: &Command) {
        self.recorder.requests.assign(Family::of([command].into_iter()));
    }

    #[inline]
    fn logs_every_request(&self) -> bool {
        self.settings.slowlog_threshold == Some(Duration::ZERO)
    }

    fn on_timed(
        &mut self,
        client: &Client,
        command: &'static Command,
        args: &[&[u8]],
        elapsed: Duration,
    ) {
        self.recorder.stalls.record_command(command.name, elapsed);
        self.log_if_slow(elapsed, args, client);
    }

    #[inline(always)]
    fn on_started(
        &mut self,
        client: &Client,
        command: &Command,
        token: Token,
        args: &[&[u8]],
        outcome: RequestOutcome,
    ) {
        let RequestOutcome { request_bytes, reply_bytes, has_failed } = outcome;
        self.log_if_large(RequestSizes { request_bytes, reply_bytes }, args, client);
        let requests = &mut self.recorder.requests;
        requests.end(request_bytes, reply_bytes, has_failed);
        match args.get(command.keys.first) {
            _ if has_failed => {}
            Some(key) if !command.is_barrier() => requests.hot_keys.record(token, key, reply_bytes),
            _ => {
                if requests.hot_keys.should_sample() {
                    self.sample_keys(command, args);
                }
            }
        }
    }

    #[inline]
    fn on_held(&mut self) -> HeldRequests {
        self.recorder.requests.held()
    }

    #[inline(always)]
    fn on_deferred(&mut self, args: &[&[u8]]) -> RequestStart {
        self.recorder.requests.defer_reply(args)
    }

    fn held(start: &RequestStart) -> HeldRequests {
        start.held()
    }

    #[inline]
    fn postpone(start: &mut RequestStart, delay: Duration) {
        start.at += delay;
    }

    fn on_attempt(&self, start: &mut RequestStart) {
        start.at = self.now;
    }

    fn on_timeout(&self, start: &mut RequestStart) {
        start.assign(Family::Other);
        start.at = self.now;
    }

    fn on_failed(&mut self, start: &RequestStart) {
        self.recorder.requests.count_failure(start);
    }

    fn on_part_failed(&mut self, command: &Command) {
        self.recorder.requests.count_nested(command, 0, 1);
    }

    #[inline(always)]
    fn on_completed(&mut self, start: RequestStart, reply_bytes: usize, client: &Client) {
        if !start.is_counted() {
            return;
        }
        self.recorder.requests.complete(&start, reply_bytes);
        // The replies of a batch share their start, so one check of the delay covers them all.
        let is_new_delay =
            self.checked_delay.replace((start.at, self.base.now)) != Some((start.at, self.now));
        if is_new_delay || reply_bytes >= self.unremarkable_bytes() {
            self.log_completion(&start, reply_bytes, client);
        }
    }

    #[inline]
    fn unremarkable_bytes(&self) -> usize {
        let limit = |it: Option<usize>| it.unwrap_or(usize::MAX);
        LARGE_BYTES_MIN
            .min(limit(self.settings.large_request))
            .min(limit(self.settings.large_reply))
    }

    #[inline(always)]
    fn on_small(&mut self, request: SimpleRequest<'_>, reply_bytes: usize) {
        self.recorder.requests.record_sizes(request.len, reply_bytes);
        self.recorder.requests.hot_keys.sample(request.token, || request.args[1]);
    }

    #[inline]
    fn count_small(&mut self, client: &mut Client, command: &Command, count: u32) {
        client.has_used_data = true;
        self.counters.commands += u64::from(count);
        self.counters.database_commands[client.database.index()] += u64::from(count);
        self.recorder.requests.count(command, count);
    }

    #[inline]
    fn begin_simple(&mut self, command: &'static Command) {
        self.recorder.requests.begin(command);
    }

    #[inline(always)]
    fn end_simple(
        &mut self,
        client: &Client,
        request: SimpleRequest<'_>,
        reply_bytes: usize,
        outcome: PartOutcome,
    ) {
        let SimpleRequest { args, token, len, .. } = request;
        self.counters.commands += 1;
        self.counters.database_commands[client.database.index()] += 1;
        self.recorder.requests.end(len, reply_bytes, outcome == PartOutcome::Failed);
        self.recorder.requests.hot_keys.record(token, args[1], reply_bytes);
        self.log_if_large(RequestSizes { request_bytes: len, reply_bytes }, args, client);
    }
}
