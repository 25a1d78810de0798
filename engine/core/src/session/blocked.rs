//! Drives the [`BlockingCommand`] of a session.
//!
//! The command starts when all earlier replies are complete, and later requests wait for it. It has
//! no slot in the reply queue, so that messages and invalidations still reach the client. The socket
//! is read while the client waits, because a client that has disconnected must not take an element.
//!
//! An attempt may run long after it was sent. The permissions are therefore checked again before its
//! result is delivered, and a member first waits for its [lease](gridkv_cluster::user_lease).

use std::time::Duration;

use super::plan::Placement;
use super::state::blocked::{ATTEMPT, Blocked};
use super::{Confirmation, Host, Phase, Session};
use crate::KEY_BYTES_MAX;
use crate::account::ENTRY_BYTES;
use crate::commands::blocking::{Action, BlockingCommand, is_temporary_rejection};
use crate::exec::request::RequestHeader;
use crate::exec::transaction::Transaction;
use crate::exec::{Command, Flag, text};
use crate::machine::Submission;
use crate::pubsub::waiters::Waiter;
use crate::reply_to::PartOutcome;
use crate::resp::Reply;
use crate::wait::{Completed, DurablePoint};

/// If the input has ended and a command has taken this long, the client has given up. Before that, it
/// may have closed only its sending side.
const LATE_REPLY_MIN: Duration = Duration::from_millis(500);
/// The interval at which popped elements are offered to a store that has rejected them.
const PUT_BACK_INTERVAL: Duration = Duration::from_millis(250);
/// A longer timeout counts as none.
pub const TIMEOUT_MAX: Duration = Duration::from_secs(10 * 365 * 86_400);

impl<H: Host> Session<H> {
    /// Returns true if the connection must first move to the core that owns the keys of a blocking
    /// command. That core serves it in the iteration of the write, before the writer has its reply.
    #[inline]
    pub(super) fn must_move_to_wait(
        &mut self,
        host: &H,
        command: &'static Command,
        args: &[&[u8]],
    ) -> bool {
        if !command.has(Flag::Blocking) || !command.accepts_arity(args.len()) {
            return false;
        }
        let owner = |key: &&[u8]| host.core().shards.core_of(host.token_key().slot(key).first());
        let keys = command.key_args(args);
        let Some(core) = keys.first().map(owner) else { return false };
        let must_move = core != host.core().id()
            && host.may_wait_at(self, core)
            && keys.iter().all(|key| owner(key) == core)
            && BlockingCommand::new(command, args, self.client.protocol, host.wall(), None)
                .is_some();
        if must_move {
            self.affinity.elect(core);
            self.client.place.get_or_insert_with(|| host.router().directory().waiters().arrive());
        }
        must_move
    }

    /// Starts a command that may block.
    pub(super) fn run_blocking(&mut self, host: &mut H, header: RequestHeader, args: &[&[u8]]) {
        let (protocol, now) = (self.client.protocol, host.wall());
        let placement = Placement::of(host);
        let Some(mut command) =
            BlockingCommand::new(header.command, args, protocol, now, placement.cluster_key())
        else {
            let route = placement.route_atomic(header.command, args);
            return self.follow(host, route, header, header.command, args);
        };
        let directory = host.router().directory();
        let mut waiters = directory.waiters();
        let place = self.client.place.take().unwrap_or_else(|| waiters.arrive());
        if directory.is_observed() && waiters.must_queue(&command.keys(), command.interest()) {
            command.queue_first();
        }
        drop(waiters);
        let deadline = command.timeout().filter(|it| *it < TIMEOUT_MAX).map(|it| host.now() + it);
        let (is_muted, charge) = (self.is_muted(), host.accounts_for(&self.client.user).charge());
        let (start, is_attempting) = (host.on_deferred(args), false);
        let (arrived_at, ticket) = (host.now(), None);
        let blocked = Blocked {
            command,
            start,
            is_attempting,
            arrived_at,
            deadline,
            is_postponed: false,
            place,
            ticket,
            is_muted,
            users_version: self.client.users_version,
            charge,
        };
        self.blocked = Some(Box::new(blocked));
        self.barrier = Some(ATTEMPT);
        self.advance_blocked(host);
    }

    /// Tells the command whether its client is still there, and may still run it.
    fn report_client(&mut self, host: &H, blocked: &mut Blocked<H>) {
        let command = &mut blocked.command;
        if host.users_version() != blocked.users_version {
            if let Some(user) = host.current_user(&self.client.user) {
                let (request, args) = command.request();
                if let Err(denial) = user.check(request, &args) {
                    command.revoke(Some(&denial.failure(&user).to_string()));
                }
            } else {
                command.revoke(None);
            }
            if self.phase == Phase::Serving {
                self.refresh_user(host);
            }
        }
        let is_closing = self.is_closing();
        command.pause_if(|command| {
            !is_closing && (host.context().awaits_users || host.is_paused(command))
        });
        if is_closing {
            // Libraries reconnect after a closed connection, but treat an error reply as fatal.
            command.cancel();
        }
        let is_late = host.now() >= blocked.arrived_at + LATE_REPLY_MIN;
        let has_left = self.is_detached || (self.is_eof && is_late);
        if has_left && Placement::of(host).may_reply_late() {
            command.put_back();
        }
    }

    /// Executes the actions of the blocking command, if there is one.
    pub fn advance_blocked(&mut self, host: &mut H) {
        let Some(mut blocked) = self.blocked.take() else { return };
        self.report_client(host, &mut blocked);
        blocked.is_postponed &= blocked.deadline.is_some_and(|at| host.now() < at);
        if blocked.is_postponed
            || (host.context().awaits_users && blocked.command.has_result() && !self.is_detached)
        {
            return self.blocked = Some(blocked);
        }
        let mut hold = None;
        while let Some(action) = blocked.command.poll() {
            match action {
                Action::PutBack(request) if Placement::of(host).needs_leader(&request) => {
                    // The requests of this client are dropped while they wait, so it needs another ID.
                    let position = self.reply_position(ATTEMPT);
                    self.send_to_leader_as(host, self.client.id | 1 << 63, &request, position);
                }
                Action::Send(request) | Action::PutBack(request) => {
                    if !std::mem::replace(&mut blocked.is_attempting, true) {
                        host.on_attempt(&mut blocked.start);
                    }
                    let Some(done) = self.send_attempt(host, request) else { break };
                    let reply = self.publish_attached(host, &done.result);
                    blocked.command.on_reply(reply);
                    hold = done.hold;
                }
                Action::Retry | Action::Empty => {
                    blocked.is_attempting = false;
                    let router = host.router_mut();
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
                    self.leave_queues(host, &blocked);
                    let at = host.now() + PUT_BACK_INTERVAL;
                    (blocked.ticket, blocked.deadline, blocked.is_postponed) =
                        (None, Some(at), true);
                    host.context_mut().blocked.deadlines.insert((at, self.connection.into()));
                    break;
                }
                Action::Join => self.join_queues(host, &mut blocked),
                Action::Reply(reply) => {
                    return self.complete_blocked(host, *blocked, &reply, hold);
                }
            }
        }
        self.blocked = Some(blocked);
    }

    fn complete_blocked(
        &mut self,
        host: &mut H,
        mut blocked: Blocked<H>,
        reply: &[u8],
        hold: Option<DurablePoint>,
    ) {
        self.leave_queues(host, &blocked);
        (self.barrier, self.client.is_blocked) = (None, false);
        self.client.active_at = host.now();
        let must_move = reply.strip_prefix(b"-").is_some_and(|it| host.is_reason_to_move(it));
        if reply.is_empty() || must_move {
            // The reply to a later request would be mistaken for this one.
            self.begin_close();
        }
        if !blocked.is_attempting {
            // A timeout says nothing about the latency of reads or writes.
            host.on_timeout(&mut blocked.start);
        }
        if reply.starts_with(b"-") {
            host.count_if_error(reply);
            host.on_failed(&blocked.start);
        }
        let offset = self.replies.buffer().len();
        if !must_move && !blocked.is_muted && !self.is_muted() {
            self.replies.buffer().extend_from_slice(reply);
        }
        match hold {
            Some(hold) => self.replies.hold(offset, hold, H::held(&blocked.start)),
            None => host.on_completed(blocked.start, reply.len(), &self.client),
        }
    }

    /// Returns the reply, unless it will arrive through [`Session::on_attempt_reply`].
    fn send_attempt(
        &mut self,
        host: &mut H,
        mut request: Transaction,
    ) -> Option<Completed<Vec<u8>>> {
        request.noloop_client = self.client.noloop_id();
        let reply_position = self.reply_position(ATTEMPT);
        if !Placement::of(host).needs_leader(&request) {
            let done = host.core_mut().try_run(&request);
            if done.is_none() {
                host.core_mut().submit(Submission::Transaction(request, reply_position));
            }
            return done;
        }
        self.send_to_leader(host, &request, reply_position);
        None
    }

    #[cold]
    pub(super) fn on_attempt_reply(&mut self, host: &mut H, part: PartOutcome, bytes: &[u8]) {
        let mut error = Vec::new();
        if part == PartOutcome::Failed {
            Reply::new(&mut error, self.client.protocol).error(text(bytes));
        }
        let reply = if error.is_empty() { bytes } else { &error };
        self.notify_blocked(host, |command| {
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
    pub fn notify_blocked(&mut self, host: &mut H, input: impl FnOnce(&mut BlockingCommand)) {
        if let Some(blocked) = &mut self.blocked {
            input(&mut blocked.command);
            host.context_mut().blocked.ready.push(self.connection);
        }
    }

    /// Returns true if the client will send no further request.
    #[inline]
    pub fn is_closing(&self) -> bool {
        self.is_eof || self.phase != Phase::Serving
    }

    /// Ends the blocking command, if there is one, of a connection that [is closing](Self::is_closing).
    pub fn cancel_blocked(&mut self, host: &mut H) {
        if self.blocked.is_some() {
            self.advance_blocked(host);
            // Pipelined requests may remain.
            host.context_mut()
                .blocked
                .ready
                .extend(self.blocked.is_none().then_some(self.connection));
        }
    }

    /// Blocks the client for a command that its host runs. See [`Host::start_wait`].
    pub fn begin_wait(&mut self) {
        self.barrier = Some(ATTEMPT);
        self.client.is_blocked = true;
    }

    /// Ends [`Session::begin_wait`], without a reply.
    pub fn end_wait(&mut self, host: &mut H) {
        self.barrier = None;
        self.client.is_blocked = false;
        self.client.active_at = host.now();
        // Pipelined requests may remain.
        host.context_mut().blocked.ready.push(self.connection);
    }

    fn join_queues(&mut self, host: &mut H, blocked: &mut Blocked<H>) {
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
        let waiter = Waiter { core: host.core().id(), connection: self.connection.into() };
        let (directory, keys) = (host.router().directory(), blocked.command.keys());
        let version = directory.interest_version();
        let ticket = blocked.place;
        let must_retry = directory.add_waiter((ticket, waiter), &keys, blocked.command.interest());
        if directory.interest_version() != version {
            // Other nodes report no changes until they know of the keys.
            let keys = keys.into_iter().map(<[u8]>::to_vec).collect();
            host.when_confirmed(Confirmation::Waiters(keys));
        }
        blocked.command.on_joined(must_retry);
        (blocked.ticket, self.client.is_blocked) = (Some(ticket), true);
        host.context_mut()
            .blocked
            .deadlines
            .extend(blocked.deadline.map(|at| (at, waiter.connection)));
    }

    fn leave_queues(&self, host: &mut H, blocked: &Blocked<H>) {
        if let Some(at) = blocked.deadline {
            host.context_mut().blocked.deadlines.remove(&(at, self.connection.into()));
        }
        let Blocked { command, ticket: Some(ticket), .. } = blocked else { return };
        let router = host.router_mut();
        let next = router.directory().waiters().leave(*ticket, &command.keys(), command.interest());
        router.wake(next);
    }

    /// Removes a closed connection from the queues.
    pub fn abandon_blocked(&self, host: &mut H) {
        self.blocked.iter().for_each(|blocked| self.leave_queues(host, blocked));
    }
}
