//! Drives the [`BlockingCommand`] of a session.
//!
//! The command starts when all earlier replies are complete, and later requests wait for it. It has
//! no slot in the reply queue, so that messages and invalidations still reach the client. The socket
//! is read while the client waits, because a client that has disconnected must not take an element.
//!
//! An attempt may run long after it was sent. The permissions are therefore checked again before its
//! result is delivered, and a member first waits for its [lease](gridkv_cluster::user_lease).

use std::collections::BTreeSet;
use std::time::Duration;

use gridkv_core::KEY_BYTES_MAX;
use gridkv_core::account::ENTRY_BYTES;
use gridkv_core::commands::blocking::{Action, BlockingCommand, is_temporary_rejection};
use gridkv_core::exec::transaction::Transaction;
use gridkv_core::exec::{Command, text};
use gridkv_core::machine::Submission;
use gridkv_core::pubsub::waiters::Waiter;
use gridkv_core::reply_to::PartOutcome;
use gridkv_core::resp::Reply;
use gridkv_core::wait::{Completed, DurablePoint};

use super::{Phase, Session};
use crate::runtime::state::CoreState;
use crate::server::Server;
use crate::server::blocked_state::{ATTEMPT, Blocked};
use crate::server::state::ServerState;
use crate::telemetry::requests::Family;

/// Wake-ups between nodes can be lost, so in a cluster the first waiter of each key also retries at
/// this interval. The interval grows with the number of keys, which bounds the load.
const RECHECK_INTERVAL: Duration = Duration::from_secs(1);
const RECHECK_INTERVAL_PER_KEY: Duration = Duration::from_millis(2);
/// If the input has ended and a command has taken this long, the client has given up. Before that, it
/// may have closed only its sending side.
const LATE_REPLY_MIN: Duration = Duration::from_millis(500);
/// The interval at which popped elements are offered to a store that has rejected them.
const PUT_BACK_INTERVAL: Duration = Duration::from_millis(250);
/// A longer timeout counts as none.
pub(super) const TIMEOUT_MAX: Duration = Duration::from_secs(10 * 365 * 86_400);

impl Session {
    /// Starts a command that may block.
    pub(super) fn run_blocking(
        &mut self,
        state: &mut ServerState,
        command: &'static Command,
        args: &[&[u8]],
    ) {
        let (protocol, now) = (self.client.protocol, state.routing.wall);
        let Some(mut command) =
            BlockingCommand::new(command, args, protocol, now, state.cluster_key())
        else {
            return self.run_atomic(state, command, args);
        };
        let directory = state.routing.router.directory();
        if directory.is_observed()
            && directory.waiters().must_queue(&command.keys(), command.interest())
        {
            command.queue_first();
        }
        let deadline = command.timeout().filter(|it| *it < TIMEOUT_MAX).map(|it| state.now + it);
        let (is_muted, charge) = (self.is_muted(), state.accounts_for(&self.client.user).charge());
        let (start, is_attempting) = (state.recorder.requests.defer_reply(args), false);
        let (arrived_at, ticket) = (state.now, None);
        let blocked = Blocked {
            command,
            start,
            is_attempting,
            arrived_at,
            deadline,
            is_postponed: false,
            ticket,
            is_muted,
            users_version: self.client.users_version,
            charge,
        };
        self.blocked = Some(Box::new(blocked));
        self.barrier = Some(ATTEMPT);
        self.advance_blocked(state);
    }

    /// Tells the command whether its client is still there, and may still run it.
    fn report_client(&mut self, state: &ServerState, blocked: &mut Blocked) {
        let (command, users) = (&mut blocked.command, &state.shared.users);
        if users.version() != blocked.users_version {
            if let Some(user) = users.refresh(&self.client.user) {
                let (request, args) = command.request();
                if let Err(denial) = user.check(request, &args) {
                    command.revoke(Some(&denial.failure(&user).to_string()));
                }
            } else {
                command.revoke(None);
            }
            if self.phase == Phase::Serving {
                self.refresh_user(state);
            }
        }
        let is_closing = self.is_eof || self.phase != Phase::Serving;
        command.pause_if(|command| {
            let is_paused = state.client_pause.is_some_and(|it| it.delays(command));
            !is_closing && (state.awaits_users || is_paused)
        });
        if is_closing {
            // Libraries reconnect after a closed connection, but treat an error reply as fatal.
            command.cancel();
        }
        let is_late = state.now >= blocked.arrived_at + LATE_REPLY_MIN;
        if state.is_replicated() && (self.is_detached || (self.is_eof && is_late)) {
            command.put_back();
        }
    }

    /// Executes the actions of the blocking command, if there is one.
    fn advance_blocked(&mut self, state: &mut ServerState) {
        let Some(mut blocked) = self.blocked.take() else { return };
        self.report_client(state, &mut blocked);
        blocked.is_postponed &= blocked.deadline.is_some_and(|at| state.now < at);
        if blocked.is_postponed
            || (state.awaits_users && blocked.command.has_result() && !self.is_detached)
        {
            return self.blocked = Some(blocked);
        }
        let mut hold = None;
        while let Some(action) = blocked.command.poll() {
            match action {
                Action::PutBack(request) if state.is_replicated() => {
                    // The requests of this client are dropped while they wait, so it needs another ID.
                    let position = self.reply_position(ATTEMPT);
                    self.send_to_leader_as(state, self.client.id | 1 << 63, &request, position);
                }
                Action::Send(request) | Action::PutBack(request) => {
                    if !std::mem::replace(&mut blocked.is_attempting, true) {
                        blocked.start.at = state.now;
                    }
                    let Some(done) = self.send_attempt(state, request) else { break };
                    let reply = self.publish_attached(state, &done.result);
                    state.counters.errors.count_reply(reply);
                    blocked.command.on_reply(reply);
                    hold = done.hold;
                }
                Action::Retry | Action::Empty => {
                    blocked.is_attempting = false;
                    let router = &mut state.routing.router;
                    let mut waiters = router.directory().waiters();
                    let woken = match (action, blocked.ticket) {
                        (Action::Retry, Some(ticket)) => {
                            blocked.command.take_turn(&mut waiters, ticket)
                        }
                        (_, ticket) => blocked.command.report_empty(&mut waiters, ticket),
                    };
                    drop(waiters);
                    router.wake(woken);
                }
                Action::Postpone => {
                    self.leave_queues(state, &blocked);
                    let at = state.now + PUT_BACK_INTERVAL;
                    (blocked.ticket, blocked.deadline, blocked.is_postponed) =
                        (None, Some(at), true);
                    state.blocked.deadlines.insert((at, self.connection.into()));
                    break;
                }
                Action::Join => self.join_queues(state, &mut blocked),
                Action::Reply(reply) => {
                    return self.complete_blocked(state, *blocked, &reply, hold);
                }
            }
        }
        self.blocked = Some(blocked);
    }

    fn complete_blocked(
        &mut self,
        state: &mut ServerState,
        mut blocked: Blocked,
        reply: &[u8],
        hold: Option<DurablePoint>,
    ) {
        self.leave_queues(state, &blocked);
        (self.barrier, self.client.is_blocked) = (None, false);
        self.client.active_at = state.now;
        let must_move = reply.strip_prefix(b"-").is_some_and(|it| state.is_reason_to_move(it));
        if reply.is_empty() || must_move {
            // The reply to a later request would be mistaken for this one.
            self.begin_close();
        }
        if !blocked.is_attempting {
            // A timeout says nothing about the latency of reads or writes.
            blocked.start.assign(Family::Other);
            blocked.start.at = state.now;
        }
        if reply.starts_with(b"-") {
            state.recorder.requests.count_failure(&blocked.start);
        }
        let offset = self.replies.buffer().len();
        if !must_move && !blocked.is_muted && !self.is_muted() {
            self.replies.buffer().extend_from_slice(reply);
        }
        match hold {
            Some(hold) => self.replies.hold(offset, hold, blocked.start.held()),
            None => state.record_completion(blocked.start, reply.len(), &self.client),
        }
    }

    /// Returns the reply, unless it will arrive through [`Session::on_attempt_reply`].
    fn send_attempt(
        &mut self,
        state: &mut ServerState,
        mut request: Transaction,
    ) -> Option<Completed<Vec<u8>>> {
        request.noloop_client = self.client.noloop_id();
        let reply_position = self.reply_position(ATTEMPT);
        if !state.is_replicated() {
            let done = state.core.try_run(&request);
            if done.is_none() {
                state.core.submit(Submission::Transaction(request, reply_position));
            }
            return done;
        }
        self.send_to_leader(state, &request, reply_position);
        None
    }

    #[cold]
    pub(in crate::server) fn on_attempt_reply(
        &mut self,
        state: &mut ServerState,
        part: PartOutcome,
        bytes: &[u8],
    ) {
        let mut error = Vec::new();
        if part == PartOutcome::Failed {
            Reply::new(&mut error, self.client.protocol).error(text(bytes));
        }
        let reply = if error.is_empty() { bytes } else { &error };
        self.notify_blocked(state, |command| {
            if command.is_putting_back()
                && reply.starts_with(b"-")
                && !is_temporary_rejection(reply)
            {
                let error = text(reply.trim_ascii_end());
                tracing::warn!(error, "cannot put back what was popped for a client that has left");
            }
            command.on_reply(reply);
        });
    }

    /// Gives an input to the blocking command, if there is one, and schedules its next actions.
    pub(in crate::server) fn notify_blocked(
        &mut self,
        state: &mut ServerState,
        input: impl FnOnce(&mut BlockingCommand),
    ) {
        if let Some(blocked) = &mut self.blocked {
            input(&mut blocked.command);
            state.blocked.ready.push(self.connection);
        }
    }

    /// Ends the wait of a connection that is closing.
    #[inline]
    pub(in crate::server) fn unblock_if_closing(&mut self, state: &mut ServerState) {
        if !self.is_eof && self.phase == Phase::Serving {
            return;
        }
        if self.end_wait(state).is_some() {
            // The reply to a later request would be mistaken for this one.
            self.begin_close();
        }
        if self.blocked.is_some() {
            self.advance_blocked(state);
            // Pipelined requests may remain.
            state.blocked.ready.extend(self.blocked.is_none().then_some(self.connection));
        }
    }

    fn join_queues(&mut self, state: &mut ServerState, blocked: &mut Blocked) {
        if blocked.command.keys().iter().any(|key| key.len() > KEY_BYTES_MAX) {
            let error = format!("ERR a key has at most {KEY_BYTES_MAX} bytes");
            return blocked.command.interrupt(Some(&error));
        }
        // A key is also stored in the queues and in the directory.
        let bytes = blocked.command.request().1.iter().map(|it| 3 * (it.len() + ENTRY_BYTES)).sum();
        if let Err(holder) = blocked.charge.add(bytes) {
            let error = format!("ERR too many bytes are held for {holder} (request_memory)");
            return blocked.command.interrupt(Some(&error));
        }
        let waiter = Waiter { core: state.id, connection: self.connection.into() };
        let (directory, keys) = (state.routing.router.directory(), blocked.command.keys());
        let version = directory.interest_version();
        let (ticket, must_retry) = directory.add_waiter(waiter, &keys, blocked.command.interest());
        if directory.interest_version() != version {
            // Other nodes report no changes until they know of the keys.
            let keys: Vec<_> = keys.into_iter().map(<[u8]>::to_vec).collect();
            state.when_confirmed(Box::new(move |state: &mut CoreState| {
                keys.iter().for_each(|key| state.routing.router.wake_waiters(Some(key), None));
            }));
        }
        if must_retry {
            blocked.command.wake();
        }
        (blocked.ticket, self.client.is_blocked) = (Some(ticket), true);
        state.blocked.deadlines.extend(blocked.deadline.map(|at| (at, waiter.connection)));
    }

    fn leave_queues(&self, state: &mut ServerState, blocked: &Blocked) {
        if let Some(at) = blocked.deadline {
            state.blocked.deadlines.remove(&(at, self.connection.into()));
        }
        let Blocked { command, ticket: Some(ticket), .. } = blocked else { return };
        let router = &mut state.routing.router;
        let next = router.directory().waiters().leave(*ticket, &command.keys(), command.interest());
        router.wake(next);
    }

    /// Removes a closed connection from the queues.
    pub(in crate::server) fn abandon_blocked(&self, state: &mut ServerState) {
        self.blocked.iter().for_each(|blocked| self.leave_queues(state, blocked));
        if let Some(waiting) = &self.waiting {
            waiting.leave_queues(state.routing.router.directory());
        }
    }
}

impl Server {
    /// Advances the blocking commands that have new input or have timed out.
    #[inline]
    pub(crate) fn serve_blocked(&mut self, state: &mut ServerState) {
        while state.blocked.next_deadline().is_some_and(|at| at <= state.now)
            && let Some((_, connection)) = state.blocked.deadlines.pop_first()
            && let Some(session) = self.session_mut(connection.into())
        {
            session.notify_blocked(state, |it| it.interrupt(None));
        }
        for id in std::mem::take(&mut state.blocked.ready) {
            let Some(session) = self.session_mut(id) else { continue };
            session.advance_blocked(state);
            self.serve(state, id);
        }
    }

    /// Makes these connections retry their blocking commands.
    pub(crate) fn wake_blocked(&mut self, state: &mut ServerState, connections: BTreeSet<u64>) {
        for connection in connections {
            if let Some(session) = self.session_mut(connection.into()) {
                session.notify_blocked(state, BlockingCommand::wake);
            }
        }
        self.serve_blocked(state);
    }

    /// Continues the blocking commands after `CLIENT PAUSE`.
    pub(crate) fn resume_blocked(&mut self, state: &mut ServerState) {
        self.sessions.iter_mut().flatten().for_each(|it| it.notify_blocked(state, |_| {}));
    }

    /// Ends the wait of a client. Returns true if it is blocked on this core.
    pub(crate) fn unblock(
        &mut self,
        state: &mut ServerState,
        client: u64,
        error: Option<&str>,
    ) -> bool {
        let mut sessions = self.sessions.iter_mut().flatten();
        let Some(session) = sessions.find(|it| it.client.id == client && it.client.is_blocked)
        else {
            return false;
        };
        if let Some(sender) = session.waiting.as_mut().and_then(|it| it.interrupt.take()) {
            // The task may have just completed.
            let _ = sender.send(error.map(str::to_owned));
        }
        session.notify_blocked(state, |it| it.interrupt(error));
        true
    }
}

impl ServerState {
    /// Performs the periodic work for the blocked clients of the node. One core calls this.
    pub(crate) fn recheck_waiters(&mut self) {
        if self.blocked.recheck_at.is_some_and(|at| self.now < at) {
            return;
        }
        let key_count = self.routing.router.directory().unwatch_unused_keys();
        let mut interval = RECHECK_INTERVAL;
        if self.is_replicated() {
            self.routing.router.wake_waiters(None, None);
            interval += RECHECK_INTERVAL_PER_KEY * key_count.min(15_000) as u32;
        } else if self.routing.router.directory().take_unnamed_expiry() {
            // The readers of a group must learn that it is gone.
            self.routing.router.wake_waiters(None, Some(b"none"));
        }
        self.blocked.recheck_at = Some(self.now + interval);
    }
}
