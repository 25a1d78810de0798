//! The event loop of a core.
//!
//! One iteration submits and reaps I/O in a single system call, serves new requests, reads the
//! mailbox, lets the stores write new records, posts batches to other cores, and sends once per
//! connection. When no work is left, the core sleeps in its data ring, which needs no extra system
//! call. While tasks are running it sleeps in the executor instead, which wakes on data ring
//! activity and on the doorbell.

#[expect(unsafe_code, reason = "passes buffers that the stores own to the kernel")]
mod disk;
mod stores;

use std::collections::VecDeque;
use std::os::fd::OwnedFd;
use std::rc::Rc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use futures_lite::FutureExt;
use gridkv_core::exec::job::Access;
use gridkv_core::machine::Submission;
use gridkv_core::machine::core_forwarding::Mail;
use gridkv_core::shard::Shard;
use gridkv_net::ring::Wait;

use super::executor::{self, AsyncFd};
use super::lifecycle::host::Host;
use super::mailbox::{Mailbox, Message};
use super::node::CONTROL_CORE;
use super::plugin::{Driver, DriverEvent};
use super::routing;
use super::state::CoreState;
use crate::config::Idle;
use crate::runtime::calls::runner;
use crate::runtime::spin::{self, AdaptiveSpin};
use crate::telemetry::stalls::{Phase, Stopwatch};

/// Interval at which timers are checked.
const TICK_INTERVAL: Duration = Duration::from_millis(100);

/// The longest wait for a batch of requests with [`Idle::Auto`].
const AUTO_BATCH_WINDOW: Duration = Duration::from_micros(200);

/// After an enqueued write, further ones wait this long instead of waking the core.
const COLLECTION_WINDOW: Duration = Duration::from_micros(200);

/// Maximum number of messages handled per iteration, and of requests from other cores in them. The
/// last message may exceed the request limit.
const MESSAGE_COUNT_MAX: usize = 256;
const REQUEST_COUNT_MAX: usize = 1_024;
/// Maximum time for the messages of an iteration, and their number between checks of the time. In a
/// growing table, many consecutive writes each rehash a segment.
const MESSAGE_TIME_MAX: Duration = Duration::from_micros(300);
const MESSAGES_PER_TIME_CHECK: usize = 8;

/// Maximum number of messages deferred while the disk queue is full.
const DEFERRED_COUNT_MAX: usize = 1_024;

/// Time allowed for work in progress to finish at shutdown, and the polling interval.
const FINISH_TIMEOUT: Duration = Duration::from_secs(1);
const FINISH_POLL_INTERVAL: Duration = Duration::from_millis(1);

/// Number of index slots scanned for expired records per tick, and between checks of the time.
const EXPIRY_SLOTS_PER_TICK: usize = 16 << 10;
const EXPIRY_CHUNK_SLOTS: usize = 256;
/// While a chunk has this many expired records, every iteration scans another one.
const MANY_EXPIRED: usize = EXPIRY_CHUNK_SLOTS / 16;
/// After this many expired records, the scan waits for the next tick if their events would pile up.
const EXPIRED_PER_TICK_MIN: usize = 1_024;

/// An iteration that has run this long scans no further chunk.
const EXPIRY_TIME_MAX: Duration = Duration::from_micros(500);

/// The scheduling state of a core's event loop.
struct EventLoop<'a, D> {
    driver: &'a mut D,
    mailbox: &'a Mailbox,
    /// Key operations that arrived while the disk queue was full. They run first once it has
    /// capacity. Other messages are handled immediately, because replies free capacity and a
    /// blocked core must still respond to status requests.
    deferred: VecDeque<Message>,
    ring_fd: Box<dyn AsyncFd>,
    doorbell_fd: Box<dyn AsyncFd>,
    /// The application thread that hosts the core, if any.
    host: Option<Rc<Host>>,
    next_tick_at: Instant,
    /// The end of the latest iteration, plus the time for which the loop has yielded since.
    ended_at: Instant,
    /// Since when the core has had no work, with [`Idle::Spin`].
    idle_since: Option<Instant>,
    /// True if the latest expiry scan found a chunk with [`MANY_EXPIRED`] records.
    has_many_expired: bool,
    /// Number of slots left to scan for the latest tick.
    expiry_slots_left: usize,
    /// Number of expired records that have been collected since that tick.
    expired_count: usize,
    is_stopping: bool,
    /// True if the latest iteration served an in-process caller, which may call again immediately.
    has_served_caller: bool,
    caller_spin: AdaptiveSpin,
    /// Until when the latest in-process call counts as recent, with [`Idle::Auto`].
    callers_active_until: Instant,
    /// Since when the core has been spinning for a caller, with [`Idle::Auto`].
    spinning_since: Option<Instant>,
    /// The end of the current [`COLLECTION_WINDOW`].
    collects_until: Option<Instant>,
}

/// Descriptors that wake a core sleeping in its executor.
pub(crate) struct WakeFds {
    /// Readable when the data ring has an event.
    pub(crate) ring: OwnedFd,
    /// Readable when the mailbox has a message.
    pub(crate) doorbell: OwnedFd,
}

/// Runs a core until its node quits.
///
/// Panics if an invariant is violated or the ring fails. The caller then stops the core.
pub(crate) async fn run(
    driver: &mut impl Driver,
    mailbox: &Mailbox,
    wake_fds: WakeFds,
    host: Option<Rc<Host>>,
) {
    let (state, ring) = driver.parts();
    ring.set_siblings(state.node.ports.iter().map(|port| port.doorbell().clone()).collect());
    let next_tick_at = driver.state().now + TICK_INTERVAL;
    let mut event_loop = EventLoop {
        driver,
        mailbox,
        deferred: VecDeque::new(),
        ring_fd: executor::register(wake_fds.ring),
        doorbell_fd: executor::register(wake_fds.doorbell),
        host,
        next_tick_at,
        // In the future, so that the first iteration measures no submit time.
        ended_at: next_tick_at,
        idle_since: None,
        has_many_expired: false,
        expired_count: 0,
        expiry_slots_left: 0,
        is_stopping: false,
        has_served_caller: false,
        caller_spin: AdaptiveSpin::default(),
        callers_active_until: next_tick_at,
        spinning_since: None,
        collects_until: None,
    };
    let mut wait = Wait::No;
    while !event_loop.driver.state().node.quit.load(Ordering::Acquire) {
        let is_busy = event_loop.run_iteration(wait);
        if event_loop.driver.state().tasks.has_running() || event_loop.host.is_some() {
            event_loop.run_tasks(is_busy).await;
            wait = Wait::No;
        } else {
            wait = event_loop.choose_wait(is_busy);
        }
    }
    event_loop.driver.state().port().set_closing();
    event_loop.finish();
}

impl<D: Driver> EventLoop<'_, D> {
    /// Runs one iteration. Returns true if more work is ready.
    fn run_iteration(&mut self, wait: Wait) -> bool {
        let (state, ring) = self.driver.parts();
        state.submit_io(ring);
        let polled = ring.tick(wait);
        state.port().doorbell().mark_awake();
        polled.expect("the data ring is valid");
        state.io.reap_workers();
        state.counters.iteration_count += 1;
        state.refresh_wall_time();
        (state.iteration_wall, state.now) = (state.routing.wall, Instant::now());
        let stalls = Rc::clone(&state.recorder.stalls);
        let mut submit_time = Duration::ZERO;
        if wait == Wait::No {
            submit_time = state.now.saturating_duration_since(self.ended_at);
            stalls.record(Phase::Kernel, submit_time);
        }
        let mut stopwatch = Stopwatch::start(state.now);
        // A client that another core has answered directly may have sent its next request.
        let is_mail_first = state.core.has_return_paths() && !self.mailbox.is_empty();
        let received = is_mail_first.then(|| self.handle_messages());
        stopwatch.lap(&stalls, Phase::Mailbox, is_mail_first);
        let served_clients = self.driver.serve();
        stopwatch.lap(&stalls, Phase::Clients, served_clients);
        let received = received.unwrap_or_else(|| self.handle_messages());
        let completed_tasks = self.deliver_task_replies();
        stopwatch.lap(
            &stalls,
            Phase::Mailbox,
            (received.count > 0 && !is_mail_first) || completed_tasks,
        );
        let has_ticked = self.run_timers();
        stopwatch.lap(&stalls, Phase::Timers, has_ticked);
        // The stores run between the two cluster phases, so that peer writes are committed together
        // with client writes, and replies that are durable by then are sent in the same frame.
        let served_peers = self.driver.serve_peers();
        stopwatch.lap(&stalls, Phase::Cluster, served_peers);
        let ran_stores = self.run_stores();
        let has_logs = self.driver.state().core.shards.have_logs();
        stopwatch.lap(&stalls, Phase::Stores, ran_stores || has_logs);
        let served_peers = self.driver.serve_peers() || served_peers;
        stopwatch.lap(&stalls, Phase::Cluster, served_peers);
        self.start_io();
        self.driver.parts().0.publish_changes();
        let has_unposted = self.send();
        // Clients unblocked during the send may have written, and no further iteration is
        // guaranteed to follow.
        self.driver.parts().0.publish_changes();
        self.ended_at = stopwatch.end(&stalls, Phase::Replies);
        let (state, _) = self.driver.parts();
        let queues = state.core.queue_lengths();
        state.recorder.end_iteration(self.ended_at, queues, &mut state.counters.waits);
        if served_clients || received.count > 0 || completed_tasks || ran_stores || served_peers {
            let busy = submit_time + self.ended_at.saturating_duration_since(state.now);
            state.counters.busy_nanos += u64::try_from(busy.as_nanos()).unwrap_or(0);
        }
        self.report_if_drained();
        ran_stores || served_peers || has_unposted || received.has_more || self.has_ready_work()
    }

    /// During shutdown, notifies the node once this core has no work in progress.
    fn report_if_drained(&mut self) {
        if self.is_stopping && self.driver.is_drained() && self.is_idle() {
            let state = self.driver.state();
            if !state.tasks.has_running() {
                state.port().set_drained();
            }
        }
    }

    /// Returns true if no key operation is in progress, deferred or in the mailbox.
    fn is_idle(&self) -> bool {
        self.driver.state().core.is_idle() && self.deferred.is_empty() && self.mailbox.is_empty()
    }

    /// Returns true if another iteration would make progress without a new event.
    fn has_ready_work(&self) -> bool {
        let state = self.driver.state();
        let has_expiry_work = self.expiry_slots_left > 0 || self.has_many_expired;
        state.core.has_work()
            || has_expiry_work
            || state.tasks.has_completed()
            || self.driver.has_work()
            || self.has_pubsub_work()
    }

    /// Sends batches to other cores and replies to clients. Returns true if a mailbox was full.
    fn send(&mut self) -> bool {
        routing::route(self.driver);
        self.driver.handle(DriverEvent::BeforePost);
        let (CoreState { core, node, counters, .. }, ring) = self.driver.parts();
        let has_unposted = core.post(|core, mail| {
            let rejected = node.ports[core].try_post_mail(mail, || ring.wake(core));
            counters.core_messages += u64::from(rejected.is_none());
            rejected
        });
        self.driver.handle(DriverEvent::Flush);
        has_unposted
    }

    /// Lets the stores write the records of this iteration. Returns true if work may remain.
    fn run_stores(&mut self) -> bool {
        let (state, _) = self.driver.parts();
        let now = state.time();
        let has_run = state.core.run_iteration(now) || state.core.has_work();
        if state.core.take_disk_progress() {
            state.port().has_progressed.store(true, Ordering::Relaxed);
        }
        self.driver.drain(now);
        if has_run {
            self.driver.handle(DriverEvent::SpaceFreed);
        }
        has_run
    }

    /// Submits disk writes ahead of the replies. If both were in one submission, the kernel would
    /// start the writes only after all sends, which take as long as a commit.
    fn start_io(&mut self) {
        if self.driver.state().io.has_submissions() && self.driver.has_work() {
            let (state, ring) = self.driver.parts();
            state.submit_io(ring);
            ring.submit_queued();
        }
    }

    /// Returns whether messages or invalidations are waiting to be routed or sent.
    #[inline]
    fn has_pubsub_work(&self) -> bool {
        self.driver.has_notifications()
            || self.driver.has_announcements()
            || self.driver.state().has_routing_work()
    }

    /// Shuts the core down cleanly. Messages posted before the node quit are still handled, and are
    /// replied to once their writes are durable. Then the stores are closed.
    fn finish(&mut self) {
        while self.handle_messages().count > 0 {}
        let deadline = Instant::now() + FINISH_TIMEOUT;
        while !self.is_idle() && Instant::now() < deadline {
            self.run_iteration(Wait::AtMost(FINISH_POLL_INTERVAL));
        }
        let (state, ring) = self.driver.parts();
        state.finish_io(ring);
        let now = state.time();
        state.core.close(now);
        if state.core.shards.iter().any(Shard::has_unsynced_writes) {
            state.node.has_unsynced_writes.store(true, Ordering::SeqCst);
        }
        self.driver.drain(now);
        self.driver.parts().0.publish_changes();
        self.driver.handle(DriverEvent::Flush);
        let (_, ring) = self.driver.parts();
        ring.tick(Wait::No).expect("the data ring is valid");
    }

    /// Decides how the next iteration waits. If the core may sleep, marks its doorbell as sleeping.
    fn choose_wait(&mut self, is_busy: bool) -> Wait {
        if is_busy || self.has_mail() {
            self.idle_since = None;
            return Wait::No;
        }
        let timeout = self.sleep_timeout();
        if self.driver.state().settings.idle == Idle::Auto && self.should_spin() {
            std::hint::spin_loop();
            return Wait::No;
        }
        let (state, ring) = self.driver.parts();
        match state.settings.idle {
            Idle::Poll => return spin_once(state),
            Idle::Spin(duration) => {
                if ring.has_work() {
                    self.idle_since = None;
                    return Wait::No;
                }
                let since = *self.idle_since.get_or_insert(state.now);
                if state.now.saturating_duration_since(since) < duration {
                    return spin_once(state);
                }
                self.idle_since = None;
            }
            Idle::Auto | Idle::Park | Idle::Batch(_) => {}
        }
        state.port().doorbell().mark_asleep_in_ring();
        // Check again, because a sender that saw the core awake did not wake it.
        if self.has_mail() {
            self.driver.state().port().doorbell().mark_awake();
            return Wait::No;
        }
        let (state, _) = self.driver.parts();
        state.counters.sleeps += 1;
        let window = match state.settings.idle {
            Idle::Batch(window) => Some(window),
            // In-process callers and replicas are never delayed unless the operator asks for it.
            Idle::Auto
                if state.now >= self.callers_active_until && state.core.replication.is_none() =>
            {
                Some(AUTO_BATCH_WINDOW)
            }
            _ => None,
        };
        // Do not batch while disk I/O is pending, because many clients are waiting for that commit.
        if let Some(window) = window
            && state.io.in_flight() == 0
            && !state.io.has_submissions()
            && let Some(count) = self.driver.expected_batch(window)
        {
            return Wait::Batch { count, window, timeout };
        }
        Wait::AtMost(timeout)
    }

    /// Returns true if the core should spin, instead of sleeping, for the next call of a thread
    /// that it just served.
    fn should_spin(&mut self) -> bool {
        let now = self.driver.state().now;
        if std::mem::take(&mut self.has_served_caller) {
            self.callers_active_until = now + TICK_INTERVAL;
            if self.spinning_since.take().is_some() {
                self.caller_spin.record_success();
            }
            self.spinning_since = self.caller_spin.should_attempt().then_some(now);
        }
        let Some(since) = self.spinning_since else { return false };
        if now.saturating_duration_since(since) < spin::SPIN_TIME_MAX {
            return true;
        }
        self.caller_spin.record_failure();
        self.spinning_since = None;
        false
    }

    /// Returns true if the mailbox may be read. While keys are locked it always may, because the
    /// message that unlocks them can be behind any number of others.
    fn may_read_mail(&self) -> bool {
        self.deferred.len() < DEFERRED_COUNT_MAX || self.driver.state().core.has_locks()
    }

    /// Returns true if there are messages to handle or data to send to subscribers.
    fn has_mail(&self) -> bool {
        let can_resume = !self.deferred.is_empty() && !self.driver.state().core.is_full();
        can_resume || self.has_pubsub_work() || (!self.mailbox.is_empty() && self.may_read_mail())
    }

    /// Returns the maximum time that the core may sleep without an event, measured from the start
    /// of the iteration.
    fn sleep_timeout(&self) -> Duration {
        let state = self.driver.state();
        let tick_at = self.collects_until.unwrap_or(self.next_tick_at);
        let tick_at = state.alarms.keys().next().map_or(tick_at, |at| tick_at.min(*at));
        let until_tick = tick_at.saturating_duration_since(state.now);
        let due_at = state.core.poll_timeout().into_iter().chain(self.driver.poll_timeout()).min();
        due_at.map_or(until_tick, |at| at.saturating_since(state.instant()).min(until_tick))
    }

    /// Yields to tasks, and sleeps in the executor if there is no other work.
    async fn run_tasks(&mut self, is_busy: bool) {
        let timeout = self.sleep_timeout();
        let (state, ring) = self.driver.parts();
        state.submit_io(ring);
        // Submit this iteration's output before the core sleeps.
        ring.tick(Wait::No).expect("the data ring is valid");
        ring.set_notify(true);
        state.port().doorbell().mark_asleep();
        let has_mail = self.has_mail();
        let (state, ring) = self.driver.parts();
        let must_stay_awake = is_busy || has_mail || ring.has_work() || state.tasks.has_completed();
        let task_idle_max = state.tasks.idle_time_max();
        let loan = state.tasks.lend_shards(&mut state.core);
        let wakeup = async {
            if must_stay_awake {
                return executor::yield_now().await;
            }
            let readable = self.ring_fd.readable().or(self.doorbell_fd.readable());
            readable.or(executor::sleep(timeout)).await;
        };
        let yielded_at = Instant::now();
        match &self.host {
            None => wakeup.await,
            Some(host) => {
                let idle_max =
                    if must_stay_awake { Duration::ZERO } else { timeout.min(task_idle_max) };
                host.pause(idle_max, wakeup).await;
            }
        }
        drop(loan);
        // Of the time away, only the steps of tasks were work.
        self.ended_at += yielded_at.elapsed();
        let (state, ring) = self.driver.parts();
        let task_time = state.recorder.stalls.task_time.take();
        state.counters.busy_nanos += u64::try_from(task_time.as_nanos()).unwrap_or(0);
        state.port().doorbell().mark_awake();
        ring.set_notify(false);
        self.ring_fd.reset();
    }

    /// Handles a bounded number of messages, containing a bounded number of requests.
    fn handle_messages(&mut self) -> MailboxProgress {
        let state = self.driver.state();
        if self.collects_until.take_if(|at| *at <= state.now).is_some() {
            // The fence of the doorbell orders this before the last check of the mailbox.
            state.port().is_collecting.store(false, Ordering::Relaxed);
        }
        let (mut received, mut requests) = (0, 0);
        let budget = self.driver.state().core.budget().clone();
        self.driver.parts().0.core.shards.renew_budget();
        let mut started_at = None;
        let mut is_budget_spent = |received: usize, requests| {
            received >= MESSAGE_COUNT_MAX
                || requests >= REQUEST_COUNT_MAX
                || budget.is_spent()
                || (received > 0
                    && received.is_multiple_of(MESSAGES_PER_TIME_CHECK)
                    && started_at.get_or_insert_with(Instant::now).elapsed() >= MESSAGE_TIME_MAX)
        };
        while !is_budget_spent(received, requests)
            && !self.driver.state().core.is_full()
            && let Some(message) = self.deferred.pop_front()
        {
            received += 1;
            requests += request_count(&message);
            self.handle_message(message);
        }
        while !is_budget_spent(received, requests) && self.may_read_mail() {
            let Ok(message) = self.mailbox.try_recv() else { break };
            received += 1;
            let must_wait = self.driver.state().core.is_full() || !self.deferred.is_empty();
            if must_wait && accesses_keys(&message) {
                self.deferred.push_back(message);
            } else {
                requests += request_count(&message);
                self.handle_message(message);
            }
        }
        if received > 0 {
            self.driver.parts().0.core.send_results();
            self.driver.state().port().notify_capacity();
        }
        MailboxProgress { count: received, has_more: is_budget_spent(received, requests) }
    }

    fn handle_message(&mut self, message: Message) {
        let (state, ring) = self.driver.parts();
        // The message may have been sent after the iteration started, and after a key expired.
        state.refresh_wall_time();
        if state.settings.cluster.has_read_leases {
            state.last_message_at = Instant::now();
        }
        // Waking a caller may preempt the core, so consecutive single-key calls complete together.
        match &message {
            Message::Calls(_) => state.core.hold_results(),
            Message::Job(job) if matches!(job.access(), Access::Read | Access::Write) => {
                state.core.hold_results();
            }
            _ => state.core.send_results(),
        }
        match message {
            Message::Job(job) => {
                self.has_served_caller = true;
                state.core.submit(Submission::Job(job));
            }
            Message::Calls(calls) => {
                self.has_served_caller |= !calls.is_enqueued;
                if calls.is_enqueued {
                    if self.collects_until.replace(state.now + COLLECTION_WINDOW).is_none() {
                        state.port().is_collecting.store(true, Ordering::Relaxed);
                    }
                    self.callers_active_until = state.now + TICK_INTERVAL;
                }
                runner::run(&mut state.core, calls);
            }
            Message::Call(call) => call(state),
            Message::Mail(Mail::Requests(mut batch)) => {
                state.core.serve_batch(&mut batch);
                if batch.remaining() > 0 {
                    // The rest continues in the next iteration, ahead of later key operations.
                    self.deferred.push_front(Message::Mail(Mail::Requests(batch)));
                } else {
                    state.core.recycle(Mail::Requests(batch));
                }
            }
            Message::Mail(Mail::Replies(batch)) => {
                self.driver.handle(DriverEvent::Replies(batch));
            }
            Message::Mail(Mail::Transactions(steps)) => {
                if state.core.on_transaction_batch(steps) {
                    self.driver.handle(DriverEvent::SpaceFreed);
                }
            }
            Message::Metrics(call) => {
                let mut stats = state.metrics();
                self.driver.add_metrics(&mut stats);
                call(&mut stats);
            }
            Message::Plugin(message) => self.driver.handle(DriverEvent::Message(message)),
            Message::CoreStopped(core) => {
                state.core.on_core_stopped(core);
                // Accept the connections that were waiting for the stopped core.
                ring.accept_backlog();
                self.driver.handle(DriverEvent::SpaceFreed);
            }
            Message::Stop => {
                self.is_stopping = true;
                state.core.stop_sweep();
                state.tasks.stop();
                self.driver.handle(DriverEvent::Stop);
            }
        }
    }

    /// Delivers the replies of completed tasks. Returns true if there were any.
    fn deliver_task_replies(&mut self) -> bool {
        let has_completed = self.driver.state().tasks.has_completed();
        if has_completed {
            self.driver.handle(DriverEvent::TasksDone);
        }
        has_completed
    }

    /// Runs the periodic work. Returns true if there was any.
    fn run_timers(&mut self) -> bool {
        let (state, _) = self.driver.parts();
        while let Some(due) = state.alarms.first_entry().filter(|it| *it.key() <= state.now) {
            due.remove().into_iter().for_each(|alarm| alarm());
        }
        if state.now >= self.next_tick_at {
            self.next_tick_at = state.now + TICK_INTERVAL;
            state.routing.is_due = true;
            state.counters.cpu_wait +=
                state.recorder.cpu_wait.on_timer(state.now, state.id, state.node.config.is_pinned);
            state.recorder.on_timer(state.now, &state.counters);
            if state.id == CONTROL_CORE {
                state.node.background.iter().for_each(|work| work.on_timer(&state.node));
            }
            self.driver.handle(DriverEvent::Timer);
            (self.expiry_slots_left, self.expired_count) = (EXPIRY_SLOTS_PER_TICK, 0);
            true
        } else if self.expired_count >= EXPIRED_PER_TICK_MIN && has_event_backlog(state) {
            (self.expiry_slots_left, self.has_many_expired, self.expired_count) = (0, false, 0);
            false
        } else if self.expiry_slots_left > 0 {
            self.has_many_expired = false;
            // Most slots have nothing to collect, so the budget usually fits in one iteration.
            loop {
                self.expiry_slots_left = self.expiry_slots_left.saturating_sub(EXPIRY_CHUNK_SLOTS);
                let collected = state.core.collect_expired(state.time(), EXPIRY_CHUNK_SLOTS);
                self.has_many_expired |= collected >= MANY_EXPIRED;
                self.expired_count += collected;
                // Even a busy core scans one chunk per iteration, so the scan always completes.
                if self.expiry_slots_left == 0 || state.now.elapsed() >= EXPIRY_TIME_MAX {
                    break true;
                }
            }
        } else if self.has_many_expired {
            let collected = state.core.collect_expired(state.time(), EXPIRY_CHUNK_SLOTS);
            self.has_many_expired = collected >= MANY_EXPIRED;
            self.expired_count += collected;
            true
        } else {
            false
        }
    }
}

/// Returns true if keyspace events have subscribers, and a core or a peer is behind with its messages.
fn has_event_backlog(state: &CoreState) -> bool {
    let (router, replication) = (&state.routing.router, state.core.replication.as_ref());
    router.directory().wants_events()
        && (router.is_congested()
            || replication.is_some_and(|it| it.has_message_backlog(state.time().at)))
}

/// Spins once on a core that is idle but does not sleep.
fn spin_once(state: &CoreState) -> Wait {
    if state.io.in_flight() > 0 {
        // The kernel completes a durable write in a thread on the CPU that handles the disk's
        // interrupt. If that is this CPU, the thread would wait for the end of the core's time
        // slice: 4 ms for a 0.15 ms write.
        std::thread::yield_now();
    } else {
        std::hint::spin_loop();
    }
    Wait::No
}

/// The result of reading the mailbox.
struct MailboxProgress {
    count: usize,
    has_more: bool,
}

fn request_count(message: &Message) -> usize {
    match message {
        Message::Mail(Mail::Requests(batch)) => batch.remaining(),
        _ => 0,
    }
}

/// Returns true if the message accesses keys, so that its work may have to be parked.
fn accesses_keys(message: &Message) -> bool {
    match message {
        Message::Job(job) => job.token().is_some(),
        Message::Mail(Mail::Requests(_)) | Message::Calls(_) => true,
        _ => false,
    }
}
