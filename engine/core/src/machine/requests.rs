//! The path of a single-key request. It runs immediately, or queues behind earlier work and the
//! disk. Its reply is then held until the write-ahead log is durable.

use std::sync::Arc;

use bytes::Bytes;
use gridkv_cluster::Token;
use gridkv_cluster::leader::slots::Attempt as _;

use super::branches::lock_key;
use super::commit_queue::HeldReplies;
use super::core_forwarding::{ForwardedReply, ForwardedRequest, Mail, RequestBatch, ReturnPath};
use super::disk_queue::{DiskQueue, QueueId, QueuedWork};
use super::slot_order::delayed_by;
use super::{Core, CoreOutput, PartRequest};
use crate::account::WorkBudget;
use crate::commands::embedded::{Call, Operation, Output};
use crate::error::{Error, Halt};
use crate::exec::attempt::{Attempt, Work};
use crate::exec::job::{Access, Job};
use crate::exec::request::{Request, RequestHeader};
use crate::exec::{Command, Flag, ReplySink, events};
use crate::replication::QueuedRequest;
use crate::reply_to::{LONG_REPLY_BYTES, PartOutcome, ReplyPosition, ReplyTo};
use crate::resp::Reply;
use crate::resp::failure::Failure;
use crate::shard::{Key, Shard, Shards, View};
use crate::transaction::locks::{Locks, Waiter};
use crate::wait::{Completed, DurablePoint, DurablePoints, HoldState};

/// Returns true if new work must wait for earlier work on its key or for a lock.
#[inline(always)]
pub(super) fn must_wait(queue: &DiskQueue, locks: &Locks, token: Token, access: Access) -> bool {
    queue.contains(token) || locks.conflicts(token, access)
}

impl Core {
    /// Runs a [`PlainRequest`](super::PlainRequest).
    #[inline(always)]
    pub(super) fn try_run_request(
        &mut self,
        command: &Command,
        token: Token,
        args: &[&[u8]],
        sink: ReplySink<'_>,
    ) -> Option<Completed<PartOutcome>> {
        if !self.shards.owns(token) {
            return None;
        }
        let ReplySink { out, protocol, mut value } = sink;
        let sink = ReplySink { out, protocol, value: value.as_deref_mut() };
        let done = self.try_run_on_key(
            token,
            command.access(),
            #[inline(always)]
            |shard| command.run_part_into(shard, token, args, sink),
        );
        if !matches!(done, Some(Completed { result: PartOutcome::Reply, hold: None }))
            && let Some(value) = value.and_then(Option::take)
            && let Some(Completed { result: PartOutcome::Reply, .. }) = done
        {
            Reply::new(out, protocol).bulk(&value);
        }
        done
    }

    /// Returns true while a request waits for an earlier write of its client. Only a
    /// [`PartRequest`] keeps later requests behind it.
    #[inline]
    pub const fn has_parked(&self) -> bool {
        self.slot_order.has_parked()
    }

    /// Runs a [`PartRequest`].
    #[inline(always)]
    pub(super) fn try_run_with_events(
        &mut self,
        header: &RequestHeader,
        args: &[&[u8]],
        sink: ReplySink<'_>,
    ) -> Option<Completed<PartOutcome>> {
        let RequestHeader { command, token, .. } = *header;
        if self.slot_order.must_park(header) {
            return None;
        }
        if command.has(Flag::Write)
            && self.shards.changed_keys().directory().wants_events()
            && self.shards.owns(token)
        {
            let run = |shard: &mut View| {
                events::observe(shard, command, args, sink.out, |shard, out| {
                    command.run_part(shard, token, args, out, sink.protocol)
                })
            };
            return self.try_run_on_key(token, Access::Write, run);
        }
        self.try_run_request(command, token, args, sink)
    }

    /// Names the receive buffer that holds the following requests, until it is withdrawn with `None`.
    /// Long arguments in it are then queued, forwarded and stored by reference. Returns the previous one.
    pub fn offer(&mut self, buffer: Option<&Bytes>) -> Option<Bytes> {
        self.shards.iter_mut().for_each(|shard| shard.offer(buffer.cloned()));
        std::mem::replace(&mut self.links.offered, buffer.cloned())
    }

    /// Runs work on a key of this core, unless it must wait for replicas, earlier work, a lock or
    /// the disk. After `None`, nothing has changed and the caller must queue the same work, for
    /// example with [`Core::defer_job`].
    #[inline(always)]
    fn try_run_on_key<T>(
        &mut self,
        token: Token,
        access: Access,
        work: impl FnOnce(&mut View) -> T,
    ) -> Option<Completed<T>> {
        if self.replication.is_some() || self.is_blocked(token, access) {
            return None;
        }
        self.shards.by_token(token).try_run(work)
    }

    /// Runs an [`EmbeddedCall`](super::EmbeddedCall).
    #[inline]
    pub(super) fn try_call(
        &mut self,
        token: Token,
        call: &Call,
    ) -> Option<Completed<Result<Output, Error>>> {
        if call.operation().has_second_key() {
            return None;
        }
        let access = call.access();
        let done = self.try_run_on_key(token, access, |view| {
            if view.budget().is_spent() && !matches!(call.operation(), Operation::StringWrite(_)) {
                return Err(view.store().pause());
            }
            view.store().shard.with_gate(|gate| gate.set_single_write(true));
            let result = call.run_at(view, token);
            view.store().shard.with_gate(|gate| gate.set_single_write(false));
            result
        })?;
        self.publish(Key { bytes: call.key(), token }, access);
        Some(Completed { result: done.result.map_err(Halt::into_final_error), hold: done.hold })
    }

    /// Returns true if new work on the key must queue.
    #[inline(always)]
    pub(super) fn is_blocked(&self, token: Token, access: Access) -> bool {
        must_wait(&self.disk_queue, &self.locks, token, access)
    }

    /// Forwards a request to the core that owns its key, passes it to replication, or queues it
    /// behind earlier work.
    pub(super) fn forward_or_queue(
        &mut self,
        header: RequestHeader,
        args: &[&[u8]],
        reply_to: ReplyTo,
    ) {
        let owner = self.shards.core_of(header.token);
        if owner != self.id {
            let ReplyTo::Client(slot) = reply_to else {
                unreachable!("a request is forwarded between cores at most once")
            };
            if self.links.is_stopped(owner) {
                return self.fail(reply_to, &Error::CoreStopped { core: owner }.into());
            }
            return self.links.send_request(owner, slot, header, args);
        }
        let args = (args, self.links.offered.as_ref());
        if let Some(replication) = &mut self.replication {
            return replication.enqueue_request(&self.shards, reply_to, header, args);
        }
        let request = Request::new(&self.request_memory, reply_to, header, args);
        if self.slot_order.must_park(&header) {
            self.slot_order.park(request);
        } else {
            let attempt = Attempt::after_wait(self.shards.by_token(header.token));
            self.queue_request(request, attempt);
        }
    }

    fn queue_request(&mut self, request: Request, attempt: Attempt) {
        if let Some(id) = delayed_by(&request) {
            self.slot_order.on_write_queued(id);
        }
        self.disk_queue.push(
            Some(request.token),
            QueuedWork::Request(request, attempt),
            self.shards.take_waits(),
        );
    }

    /// Starts the parked requests whose turn has come, until the work budget is exhausted, but at
    /// least one. Returns true if there were any.
    pub(super) fn run_parked(&mut self) -> bool {
        let has_work = self.slot_order.has_work();
        while let Some(request) = self.slot_order.poll() {
            if self.is_blocked(request.token, request.access()) {
                self.queue_request(request, Attempt::default());
            } else if let Some(QueuedWork::Request(request, attempt)) =
                self.retry_queued(QueuedWork::Request(request, Attempt::default()), None)
            {
                self.queue_request(request, attempt);
            }
            self.budget().add(WorkBudget::REQUEST);
            if self.budget().is_spent() {
                break;
            }
        }
        has_work
    }

    /// Lets `core` answer the request that was just forwarded to it through `path`. The client must
    /// have no earlier reply outstanding or unsent, and the command must not publish messages.
    pub fn attach_return_path(&mut self, core: usize, path: Arc<dyn ReturnPath>) {
        self.links.attach_path(core, path);
    }

    /// Returns true if replies may have arrived from other cores without a wake-up.
    #[inline]
    pub const fn has_return_paths(&self) -> bool {
        self.links.path_count > 0
    }

    /// Queues a job for which [`Core::try_run`] returned `None`.
    pub(super) fn defer_job(&mut self, job: Box<dyn Job>) {
        match (&mut self.replication, job.access()) {
            (Some(replication), Access::Read | Access::Write) => {
                replication.enqueue(QueuedRequest::job(job));
            }
            _ => {
                let attempt = job.token().map(|it| Attempt::after_wait(self.shards.by_token(it)));
                self.queue_job(job, attempt.unwrap_or_default());
            }
        }
    }

    fn queue_job(&mut self, job: Box<dyn Job>, attempt: Attempt) {
        if job.access() == Access::Any && attempt.is_suspended() {
            self.shards.discard_waits();
            return self.begin_job(job);
        }
        self.disk_queue.push(job.token(), QueuedWork::Job(job, attempt), self.shards.take_waits());
    }

    /// Runs a job, now or later. Its key, if any, must belong to this core.
    pub(super) fn start_job(&mut self, job: Box<dyn Job>) {
        match job.access() {
            Access::Read | Access::Write if self.replication.is_some() => self.defer_job(job),
            Access::Any if self.must_lock(&*job) => self.wait_for_locks(job),
            _ => self.start_admitted(job),
        }
    }

    /// Returns true if a job that may access any key cannot run inline now.
    fn must_lock(&self, job: &dyn Job) -> bool {
        let Some(plan) = job.plan() else { return self.has_locks() };
        let shard_of = |token| self.shards.layout().shard_of(token);
        let is_available = |token| {
            job.token().map(shard_of) == Some(shard_of(token))
                && !self.is_blocked(token, Access::Write)
        };
        plan.is_interactive
            || self.locks.is_admission_closed()
            || !plan.keys.iter().all(|it| is_available(it.token))
            || (!plan.has_all_keys && self.has_locks())
    }

    /// Resumes the tasks that wait for their callers.
    pub fn wake_tasks(&self) {
        self.budget().on_task_ended();
    }

    /// Starts a job that may access any key, and cannot run inline.
    fn wait_for_locks(&mut self, job: Box<dyn Job>) {
        // A job with a key can run as a task. Any other is a closure of the application.
        match job.token() {
            Some(_) => self.begin_job(job),
            None => self.locks.enqueue(Waiter::Job(job)),
        }
    }

    /// Runs a job that need not wait for all locks to be released, or queues it behind earlier work
    /// on its key.
    pub(super) fn start_admitted(&mut self, mut job: Box<dyn Job>) {
        let is_blocked = job.token().is_some_and(|token| self.is_blocked(token, job.access()));
        let mut attempt = Attempt::default();
        match if is_blocked { None } else { self.run_job(&mut *job, &mut attempt) } {
            Some(result) => self.finish_job(job, result),
            None => self.queue_job(job, attempt),
        }
    }

    fn finish_job(&mut self, job: Box<dyn Job>, result: Result<DurablePoints, Error>) {
        match result {
            Ok(holds) => self.finish_when_durable(job, holds),
            Err(error) => job.finish(Err(error)),
        }
    }

    /// Runs a job. Returns `None` if it must be retried.
    fn run_job(
        &mut self,
        job: &mut (dyn Job + 'static),
        attempt: &mut Attempt,
    ) -> Option<Result<DurablePoints, Error>> {
        debug_assert!(
            !self.shards.stores().any(|it| it.must_retry()),
            "an earlier call has left its waits, which would make this job run twice"
        );
        let written = job.token().filter(|_| job.access() == Access::Write);
        let set_single_write = |shards: &mut Shards, is_single| {
            written.inspect(|it| {
                shards.shard(*it).with_gate(|gate| gate.set_single_write(is_single));
            });
        };
        set_single_write(&mut self.shards, true);
        let result = match job.token() {
            Some(token) => attempt.run(&mut self.shards, token, job, &mut Vec::new()),
            None => Ok(job.run_inline(&mut self.shards, &mut Vec::new())),
        };
        set_single_write(&mut self.shards, false);
        if !job.is_retryable() {
            self.shards.discard_waits();
        }
        let holds = self.shards.take_holds();
        let must_retry = self.shards.stores().any(|it| it.must_retry());
        (!must_retry).then(|| result.map(|_| holds).map_err(Halt::into_final_error))
    }

    /// Serves a batch from another core until it is done or the work budget is exhausted. The
    /// driver must offer the remainder again before any later batch.
    pub fn serve_batch(&mut self, batch: &mut RequestBatch) {
        self.links.accept_paths(batch);
        let prefetch = |core: &mut Self, tokens: &[Token]| core.shards.prefetch(tokens);
        batch.serve_each(self, prefetch, |core, request| {
            let started_at = (!request.header.command.has(Flag::Fast))
                .then(|| core.budget().clock().monotonic());
            core.serve_one(request);
            core.budget().add(WorkBudget::REQUEST);
            if let Some(started_at) = started_at {
                core.budget().add_since(started_at);
            }
            !core.budget().is_spent()
        });
    }

    #[inline(always)]
    fn serve_one(&mut self, request: &ForwardedRequest<'_>) {
        let &ForwardedRequest { from: core, id, header, args, buffer } = request;
        let reply_to = ReplyTo::Core { core, id };
        if buffer.is_some() {
            self.offer(buffer);
        }
        // Write directly into the reply batch.
        let mut out = std::mem::take(self.links.reply_buffer(core));
        let (start_len, mut value) = (out.len(), None);
        let sink = ReplySink { out: &mut out, protocol: header.protocol, value: Some(&mut value) };
        let done = self.try_run(PartRequest { header, args, sink });
        match (done, value) {
            (None, _) => self.forward_or_queue(*header, args, reply_to),
            (_, Some(value)) => self.links.send_value(core, id, value),
            (Some(Completed { result, hold: None }), None) => {
                self.links.finish_reply(core, id, result, out.len() - start_len);
            }
            (Some(done), None) => {
                self.reply_when_durable(reply_to, &done, &out[start_len..]);
                out.truncate(start_len);
            }
        }
        self.links.restore_reply_buffer(core, out);
        if buffer.is_some() {
            self.offer(None);
        }
    }

    /// Returns the destination of a reply from another core. Call this once for each reply.
    #[inline]
    pub fn match_reply(&mut self, reply: &ForwardedReply<'_>) -> ReplyPosition {
        self.links.complete_request(reply.from, reply.id)
    }

    /// Takes a batch that has been handled completely, to reuse its memory.
    pub fn recycle(&mut self, mail: Mail) {
        self.links.recycle(mail);
    }

    /// Takes the bytes of a [`CoreOutput::ReplyPart`] that has been delivered, to reuse their memory.
    #[inline]
    pub fn recycle_reply(&mut self, bytes: Vec<u8>) {
        if let Some(replication) = &mut self.replication {
            replication.pool.recycle_reply(bytes);
        }
    }

    /// Returns the next output if it is a [`CoreOutput::ReplyPart`] for `connection`.
    #[inline]
    pub fn poll_reply_part(
        &mut self,
        connection: u64,
    ) -> Option<(ReplyPosition, PartOutcome, Vec<u8>)> {
        let CoreOutput::ReplyPart(slot, part, bytes) = self.outputs.front_mut()? else {
            return None;
        };
        let reply =
            (slot.connection == connection).then(|| (*slot, *part, std::mem::take(bytes)))?;
        self.outputs.pop_front();
        Some(reply)
    }

    /// Runs the entries of a queue in order, until one has to wait.
    pub(super) fn run_queue(&mut self, queue: QueueId) {
        while let Some(mut entry) = self.disk_queue.pop(queue, |work| match queue {
            QueueId::Key(token) => !self.locks.conflicts(token, work.access()),
            QueueId::Keyless(_) => true,
        }) {
            let delayed =
                if let QueuedWork::Request(it, _) = &entry.work { delayed_by(it) } else { None };
            if let QueuedWork::Branch(id, access) = entry.work {
                if let QueueId::Key(token) = queue {
                    lock_key(&mut self.locks, &mut self.shards, token, access);
                }
                self.branches.wake(id, entry.error, entry.tickets);
            } else if let QueueId::Key(token) = queue
                && entry.tickets.is_empty()
                && self.budget().is_spent()
            {
                // The rest of a long queue continues in the next iteration.
                self.shards.store(token).pause();
                return self.disk_queue.requeue(queue, entry, self.shards.take_waits());
            } else if let Some(work) = self.retry_queued(entry.work, entry.error.take()) {
                entry.work = work;
                let waits = self.shards.take_next_waits(&mut entry.tickets);
                return self.disk_queue.requeue(queue, entry, waits);
            } else {
                entry.tickets.into_iter().for_each(|ticket| self.shards.release(ticket));
                delayed.into_iter().for_each(|id| self.slot_order.on_write_done(id));
            }
        }
    }

    /// Retries queued work, or fails it with `error`. Returns the work if it must wait again.
    fn retry_queued(&mut self, work: QueuedWork, error: Option<Error>) -> Option<QueuedWork> {
        match (work, error) {
            (QueuedWork::Branch(..), _) => unreachable!("branches are woken, not retried"),
            (QueuedWork::Request(request, _), Some(error)) => {
                self.fail(request.reply_to, &error.into());
            }
            (QueuedWork::Request(request, mut attempt), None) => {
                let mut out = Vec::new();
                // Work on all keys bypasses the key's queue, so it waits for such a commit as for a lock.
                let was_committing = attempt.is_committing();
                attempt.allow_commit_in_steps(
                    self.replication.is_none() && !self.locks.is_admission_closed(),
                );
                let result = self.on_behalf_of(request.noloop_client, |core| {
                    request.run_queued(&mut core.shards, &mut attempt, &mut out)
                });
                match (was_committing, attempt.is_committing()) {
                    (false, true) => self.locks.admit_running(),
                    (true, false) => self.locks.leave(),
                    _ => {}
                }
                let shard = self.shards.by_token(request.token);
                let done = Completed { result, hold: shard.store().take_hold() };
                if shard.store().must_retry() {
                    return Some(QueuedWork::Request(request, attempt));
                }
                match done.hold {
                    None => self.move_reply(request.reply_to, done.result, out),
                    Some(_) => self.reply_when_durable(request.reply_to, &done, &out),
                }
                if was_committing {
                    self.admit_waiters();
                }
            }
            (QueuedWork::Job(job, attempt), error) if error.is_some() || !job.is_wanted() => {
                drop(attempt);
                job.finish(Err(error.unwrap_or(Error::Interrupted)));
            }
            // Keys that the job may access were locked while it waited.
            (QueuedWork::Job(job, _), _) if job.access() == Access::Any && self.has_locks() => {
                self.wait_for_locks(job);
            }
            (QueuedWork::Job(mut job, mut attempt), _) => {
                match self.run_job(&mut *job, &mut attempt) {
                    Some(result) => self.finish_job(job, result),
                    None if job.access() == Access::Any && attempt.is_suspended() => {
                        self.queue_job(job, attempt);
                    }
                    None => return Some(QueuedWork::Job(job, attempt)),
                }
            }
        }
        None
    }

    /// Sends the reply that [`Core::try_run`] returned, once it is durable.
    pub fn reply_when_durable(
        &mut self,
        reply_to: ReplyTo,
        done: &Completed<PartOutcome>,
        bytes: &[u8],
    ) {
        match done.hold {
            None => self.send_reply(reply_to, done.result, bytes),
            Some(hold) => self.commit_queue.hold_part(hold, reply_to, done.result, bytes),
        }
    }

    /// Requests a [`CoreOutput::HoldResolved`] for a connection that keeps a held reply in its own
    /// queue.
    pub fn hold_connection(&mut self, hold: DurablePoint, connection: u64) {
        self.commit_queue.hold_connection(hold, connection);
    }

    /// Completes a job that has run, once `holds` are durable. If `holds` is not empty, the job
    /// completes in a later call.
    pub fn finish_when_durable(&mut self, job: Box<dyn Job>, holds: DurablePoints) {
        if holds.is_empty() {
            self.complete_job(job, Ok(()));
        } else {
            self.commit_queue.hold_job(job, holds);
        }
    }

    /// Sends a job's result, after letting other threads read what it has accessed.
    pub(super) fn complete_job(&mut self, job: Box<dyn Job>, result: Result<(), Error>) {
        match job.token() {
            Some(token) => self.publish(Key { bytes: job.key(), token }, job.access()),
            None => self.shards.iter().for_each(Shard::reveal),
        }
        if self.holds_results && result.is_ok() {
            self.held_jobs.push(job);
        } else {
            job.finish(result);
        }
    }

    /// Holds the results of jobs until [`Core::send_results`], so that a thread that waits for
    /// several of them is woken once.
    pub const fn hold_results(&mut self) {
        self.holds_results = true;
    }

    /// Ends [`Core::hold_results`].
    pub fn send_results(&mut self) {
        self.holds_results = false;
        self.held_jobs.drain(..).for_each(|job| job.finish(Ok(())));
    }

    /// Lets other threads read a key whose command has ended, ahead of the next iteration.
    pub fn publish(&mut self, key: Key<'_>, access: Access) {
        let shard = self.shards.by_token(key.token);
        shard.store().shard.reveal();
        if access == Access::Read
            && self.replication.as_ref().is_none_or(|it| it.serves_locally(key.token))
        {
            shard.store().shard.cache_absence(key);
        }
    }

    /// Sends the replies that were held for a durable point, or fails them if its log has failed.
    pub(super) fn release_held(&mut self, hold: DurablePoint, replies: HeldReplies) {
        let state = self.shards.hold_state(hold);
        assert_ne!(state, HoldState::Waiting, "the log must be durable or have failed");
        let error = (state == HoldState::Lost).then_some(Error::NotDurable);
        for (reply_to, part, bytes) in replies.parts() {
            match error.clone() {
                Some(error) => self.fail(reply_to, &error.into()),
                None => self.send_reply(reply_to, part, bytes),
            }
        }
        for (job, holds) in replies.jobs {
            match error.clone() {
                Some(error) => job.finish(Err(error)),
                None => self.finish_when_durable(job, holds),
            }
        }
        for id in replies.branches {
            self.branches.wake(id, error.clone(), Vec::new());
        }
        self.outputs.extend(replies.connections.into_iter().map(CoreOutput::HoldResolved));
    }

    pub(super) fn send_reply(&mut self, reply_to: ReplyTo, part: PartOutcome, bytes: &[u8]) {
        match reply_to {
            ReplyTo::Client(slot) => {
                self.outputs.push_back(CoreOutput::ReplyPart(slot, part, bytes.to_vec()));
            }
            ReplyTo::Core { core, id } => self.links.send_reply(core, id, part, bytes),
        }
    }

    /// Like [`Core::send_reply`], without a copy if that matters.
    pub(super) fn move_reply(&mut self, reply_to: ReplyTo, part: PartOutcome, bytes: Vec<u8>) {
        match reply_to {
            ReplyTo::Client(slot) => {
                self.outputs.push_back(CoreOutput::ReplyPart(slot, part, bytes));
            }
            ReplyTo::Core { core, id }
                if part == PartOutcome::Reply && bytes.len() >= LONG_REPLY_BYTES =>
            {
                self.links.send_long_reply(core, id, bytes);
            }
            ReplyTo::Core { core, id } => {
                self.links.send_reply(core, id, part, &bytes);
                self.recycle_reply(bytes);
            }
        }
    }

    pub(super) fn fail(&mut self, reply_to: ReplyTo, failure: &Failure) {
        self.send_reply(reply_to, PartOutcome::Failed, failure.to_string().as_bytes());
    }
}
