//! The loop of a core.
//!
//! One turn: submit and reap in one system call, serve new requests, read the mailbox, let the stores write new
//! records, post batches to other cores, and send once per connection. With no work left the core sleeps in its
//! data ring, which costs no further call; or, while tasks run, in the executor, which wakes on activity of the data
//! ring and on the bell.

use std::collections::VecDeque;
use std::os::fd::OwnedFd;
use std::rc::Rc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use futures_lite::FutureExt;
use gridkv_core::forward::Mail;
use gridkv_net::ring::Wait;

use super::executor::{self, Watched};
use super::host::Host;
use super::mailbox::{Mailbox, Message};
use super::plugin::{Driver, DriverEvent};
use super::routing;
use super::state::CoreState;
use crate::config::Idle;
use crate::runtime::spin::{self, AdaptiveSpin};
use crate::telemetry::turns::{Phase, Watch};

/// Interval at which timers are checked.
const TICK: Duration = Duration::from_millis(100);

/// Largest number of messages read in a turn, and of requests of other cores in them. The last
/// message begun may exceed the latter.
const MESSAGE_COUNT_MAX: usize = 256;
const REQUEST_COUNT_MAX: usize = 1_024;

/// Largest number of messages that are put off while the disk queue is full.
const PUT_OFF_COUNT_MAX: usize = 1_024;

/// Time for work in progress to end when the node quits, and the interval of checks.
const FINISH_LIMIT: Duration = Duration::from_secs(1);
const FINISH_STEP: Duration = Duration::from_millis(1);

/// Index slots searched for expired records: per tick, in one piece, and in a turn while there are
/// many. All records found may have to be freed.
const EXPIRY_BUDGET_TICK: usize = 16 << 10;
const EXPIRY_BUDGET_PIECE: usize = 256;
const EXPIRY_BUDGET_TURN: usize = 256;

/// A turn that has taken this long searches no further piece.
const EXPIRY_TIME_TURN: Duration = Duration::from_micros(500);

struct Pump<'a, D> {
    driver: &'a mut D,
    mailbox: &'a Mailbox,
    /// Messages about keys that came while the disk queue was full: they go first when there is room. Other
    /// messages are handled at once, since answers make room, and a core that waits can still be asked for
    /// its state.
    put_off: VecDeque<Message>,
    activity: Box<dyn Watched>,
    bell: Box<dyn Watched>,
    /// The service's thread that the core runs on, if it does.
    host: Option<Rc<Host>>,
    next_tick: Instant,
    /// The end of the latest turn.
    ended_at: Instant,
    /// The time since which there was no work.
    idle_since: Option<Instant>,
    many_expired: bool,
    /// Slots that are still to be searched after the latest tick.
    expiry_left: usize,
    is_stopping: bool,
    /// Whether a thread of this process was answered in the latest turn, and may call again at once; whether
    /// waiting for that has paid; and since when the core waits.
    has_called: bool,
    callers: AdaptiveSpin,
    looks_since: Option<Instant>,
}

/// Descriptors that wake a core which sleeps in its executor.
pub(crate) struct Alarms {
    /// The data ring's: readable after an event on a socket.
    pub(crate) activity: OwnedFd,
    /// The bell's: readable when there is mail.
    pub(crate) bell: OwnedFd,
}

/// Runs a core until its node quits.
///
/// # Panics
///
/// When an invariant of the core does not hold, or the kernel has lost its ring. The caller ends
/// the core.
pub(crate) async fn run(
    driver: &mut impl Driver,
    mailbox: &Mailbox,
    alarms: Alarms,
    host: Option<Rc<Host>>,
) {
    let next_tick = driver.state().now + TICK;
    let mut pump = Pump {
        driver,
        mailbox,
        put_off: VecDeque::new(),
        activity: executor::watch(alarms.activity),
        bell: executor::watch(alarms.bell),
        host,
        next_tick,
        ended_at: next_tick,
        idle_since: None,
        many_expired: false,
        expiry_left: 0,
        is_stopping: false,
        has_called: false,
        callers: AdaptiveSpin::default(),
        looks_since: None,
    };
    let mut wait = Wait::No;
    while !pump.driver.state().node.quit.load(Ordering::Acquire) {
        let is_busy = pump.turn(wait);
        if pump.driver.state().tasks.are_running() || pump.host.is_some() {
            pump.run_tasks(is_busy).await;
            wait = Wait::No;
        } else {
            wait = pump.choose_wait(is_busy);
        }
    }
    let state = pump.driver.state();
    state.node.ports[state.id].set_closing();
    pump.finish();
}

impl<D: Driver> Pump<'_, D> {
    /// Runs one turn. Returns whether there is more to do at once.
    fn turn(&mut self, wait: Wait) -> bool {
        let (state, ring) = self.driver.parts();
        state.submit_io(ring);
        let turned = ring.turn(wait);
        let bell = state.node.ports[state.id].bell();
        bell.wake_up();
        turned.expect("the kernel knows the ring");
        state.io.reap_threads();
        state.counters.turns += 1;
        state.now = Instant::now();
        let turns = Rc::clone(&state.turns);
        let mut submitting = Duration::ZERO;
        if wait == Wait::No {
            submitting = state.now.saturating_duration_since(self.ended_at);
            turns.note(Phase::Kernel, submitting);
        }
        let mut watch = Watch::start(state.now);
        state.read_wall_clock();
        let has_served = self.driver.serve();
        watch.lap(&turns, Phase::Clients, has_served);
        let taken = self.take_messages();
        let has_done = self.take_done();
        watch.lap(&turns, Phase::Mailbox, taken.count > 0 || has_done);
        let has_ticked = self.run_timers();
        watch.lap(&turns, Phase::Timers, has_ticked);
        // The stores come between, so that messages of peers are written together with those of
        // clients, and answers that are durable by then leave in the same frame.
        let has_turned = self.driver.serve_peers();
        watch.lap(&turns, Phase::Cluster, has_turned);
        let has_run = self.run_stores();
        watch.lap(&turns, Phase::Stores, has_run || self.driver.state().core.shards.have_logs());
        let has_turned = self.driver.serve_peers() || has_turned;
        watch.lap(&turns, Phase::Cluster, has_turned);
        self.start_io();
        self.driver.parts().0.show_changes();
        let is_behind = self.send();
        // Clients that have got room meanwhile may have written, and no further turn need follow.
        self.driver.parts().0.show_changes();
        self.ended_at = watch.end(&turns, Phase::Replies);
        self.driver.handle(DriverEvent::IterationEnd(self.ended_at));
        let is_drained = self.is_stopping && self.driver.is_drained();
        let (state, _) = self.driver.parts();
        state.count_waits(self.ended_at);
        if has_served || taken.count > 0 || has_done || has_run || has_turned {
            let busy = submitting + self.ended_at.saturating_duration_since(state.now);
            state.counters.busy_nanos += u64::try_from(busy.as_nanos()).unwrap_or(0);
        }
        if is_drained
            && !state.tasks.are_running()
            && state.core.is_settled()
            && self.put_off.is_empty()
        {
            state.node.ports[state.id].set_drained();
        }
        has_run
            || has_turned
            || is_behind
            || state.core.has_work()
            || taken.has_more
            || self.expiry_left > 0
            || self.many_expired
            || state.tasks.have_done()
            || self.driver.has_work()
            || self.has_more_for_subscribers()
    }

    /// Sends mail to other cores, and replies to clients. Returns whether a mailbox had no room.
    fn send(&mut self) -> bool {
        routing::route(self.driver);
        self.driver.handle(DriverEvent::BeforePost);
        let (state, _) = self.driver.parts();
        let node = &state.node;
        let is_behind = state.core.post(|core, mail| node.ports[core].offer(mail));
        self.driver.handle(DriverEvent::Flush);
        is_behind
    }

    /// Lets the stores write the records of this iteration. Returns whether they may have more to do.
    fn run_stores(&mut self) -> bool {
        let (state, _) = self.driver.parts();
        let now = state.time();
        let has_run = state.core.turn(now) || state.core.has_work();
        self.driver.drain(now);
        if has_run {
            self.driver.handle(DriverEvent::SpaceFreed);
        }
        has_run
    }

    /// Submits disk writes ahead of the replies. If both were in one submission, the kernel would start the writes only
    /// after all sends, which take as long as a commit.
    fn start_io(&mut self) {
        if self.driver.state().io.has_submissions() && self.driver.has_work() {
            let (state, ring) = self.driver.parts();
            state.submit_io(ring);
            ring.submit_queued();
        }
    }

    /// Returns whether messages or invalidations are waiting to be routed or sent.
    #[inline]
    fn has_more_for_subscribers(&self) -> bool {
        self.driver.has_notifications()
            || self.driver.has_announcements()
            || self.driver.state().has_more_to_route()
    }

    /// Ends the core in order: messages posted before the node quit are still handled, and answered
    /// when their writes are durable; then the stores are closed.
    fn finish(&mut self) {
        while self.take_messages().count > 0 {}
        let deadline = Instant::now() + FINISH_LIMIT;
        let is_over =
            |pump: &Self| pump.driver.state().core.is_settled() && pump.put_off.is_empty();
        while !is_over(self) && Instant::now() < deadline {
            self.turn(Wait::AtMost(FINISH_STEP));
        }
        let (state, ring) = self.driver.parts();
        state.finish_io(ring);
        let now = state.time();
        state.core.close(now);
        self.driver.drain(now);
        self.driver.parts().0.show_changes();
        self.driver.handle(DriverEvent::Flush);
        let (_, ring) = self.driver.parts();
        ring.turn(Wait::No).expect("the kernel knows the ring");
    }

    /// How the next turn may wait. Announces that the core sleeps, if it may.
    fn choose_wait(&mut self, is_busy: bool) -> Wait {
        if is_busy || self.has_mail() {
            self.idle_since = None;
            return Wait::No;
        }
        let limit = self.sleep_max();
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
        let bell = state.node.ports[state.id].bell();
        bell.fall_asleep();
        if self.has_mail() {
            let state = self.driver.state();
            state.node.ports[state.id].bell().wake_up();
            return Wait::No;
        }
        let (state, _) = self.driver.parts();
        state.counters.sleeps += 1;
        // The end of a commit is what many clients wait for.
        if let Idle::Batch(within) = state.settings.idle
            && state.io.in_flight() == 0
            && !state.io.has_submissions()
            && let Some(count) = self.driver.expected_batch(within)
        {
            return Wait::Several { count, within, limit };
        }
        Wait::AtMost(limit)
    }

    /// Whether to spin for the next call of a thread that was just answered, rather than to sleep.
    fn should_spin(&mut self) -> bool {
        let now = self.driver.state().now;
        if std::mem::take(&mut self.has_called) {
            if self.looks_since.take().is_some() {
                self.callers.won();
            }
            self.looks_since = self.callers.may_look().then_some(now);
        }
        let Some(since) = self.looks_since else { return false };
        if now.saturating_duration_since(since) < spin::LOOK {
            return true;
        }
        self.callers.lost();
        self.looks_since = None;
        false
    }

    /// While keys are locked, the message that makes room may be behind any number of others.
    fn may_read_mail(&self) -> bool {
        self.put_off.len() < PUT_OFF_COUNT_MAX || self.driver.state().core.has_locks()
    }

    /// Whether there are messages that may be read, or something to send to subscribers.
    fn has_mail(&self) -> bool {
        let may_go_on = !self.put_off.is_empty() && !self.driver.state().core.is_full();
        may_go_on
            || self.has_more_for_subscribers()
            || (!self.mailbox.receiver.is_empty() && self.may_read_mail())
    }

    /// The longest time that the core may sleep without an event, counted from the start of the
    /// turn.
    fn sleep_max(&self) -> Duration {
        let state = self.driver.state();
        let until_tick = self.next_tick.saturating_duration_since(state.now);
        let due_at = state.core.poll_timeout().into_iter().chain(self.driver.poll_timeout()).min();
        due_at.map_or(until_tick, |at| at.saturating_since(state.instant()).min(until_tick))
    }

    /// Lets tasks run, and sleeps in the executor if there is no other work.
    async fn run_tasks(&mut self, is_busy: bool) {
        let limit = self.sleep_max();
        let (state, ring) = self.driver.parts();
        state.submit_io(ring);
        // The output of this turn leaves before the core sleeps.
        ring.turn(Wait::No).expect("the kernel knows the ring");
        ring.notify(true);
        state.node.ports[state.id].bell().fall_asleep();
        let has_mail = self.has_mail();
        let (state, ring) = self.driver.parts();
        let must_stay = is_busy || has_mail || ring.has_work() || state.tasks.have_done();
        let tasks_rest = state.tasks.rest_max();
        state.tasks.swap_shards(&mut state.core);
        let pause = async {
            if must_stay {
                return executor::yield_now().await;
            }
            self.activity.readable().or(self.bell.readable()).or(executor::pause(limit)).await;
        };
        match &self.host {
            None => pause.await,
            Some(host) => {
                let rest = if must_stay { Duration::ZERO } else { limit.min(tasks_rest) };
                host.pause(rest, pause).await;
            }
        }
        let (state, ring) = self.driver.parts();
        state.tasks.swap_shards(&mut state.core);
        state.node.ports[state.id].bell().wake_up();
        ring.notify(false);
        self.activity.reset();
    }

    /// Handles messages, a bounded number with a bounded number of requests.
    fn take_messages(&mut self) -> Taken {
        let (mut taken, mut requests) = (0, 0);
        let effort = self.driver.state().core.effort().clone();
        effort.renew();
        let is_enough = |taken, requests| {
            taken >= MESSAGE_COUNT_MAX || requests >= REQUEST_COUNT_MAX || effort.is_spent()
        };
        while !is_enough(taken, requests)
            && !self.driver.state().core.is_full()
            && let Some(message) = self.put_off.pop_front()
        {
            taken += 1;
            requests += request_count(&message);
            self.take_message(message);
        }
        while !is_enough(taken, requests) && self.may_read_mail() {
            let Ok(message) = self.mailbox.receiver.try_recv() else { break };
            taken += 1;
            let must_wait = self.driver.state().core.is_full() || !self.put_off.is_empty();
            if must_wait && is_about_keys(&message) {
                self.put_off.push_back(message);
            } else {
                requests += request_count(&message);
                self.take_message(message);
            }
        }
        if taken > 0 {
            let state = self.driver.state();
            state.node.ports[state.id].made_room();
        }
        Taken { count: taken, has_more: is_enough(taken, requests) }
    }

    fn take_message(&mut self, message: Message) {
        let (state, ring) = self.driver.parts();
        if state.settings.cluster.has_read_leases {
            state.mail_at = Instant::now();
        }
        match message {
            Message::Job(job) => {
                self.has_called = true;
                state.core.start(job);
            }
            Message::Items(call) => {
                self.has_called = true;
                call(state);
            }
            Message::Call(call) => call(state),
            Message::Mail(Mail::Requests(mut batch)) => {
                state.core.serve(&mut batch);
                if batch.count() > 0 {
                    // Later work on keys waits behind the rest, which goes on in the next turn.
                    self.put_off.push_front(Message::Mail(Mail::Requests(batch)));
                }
            }
            Message::Mail(Mail::Answers(batch)) => self.driver.handle(DriverEvent::Replies(batch)),
            Message::Mail(Mail::Steps(steps)) => state.core.take_steps(steps),
            Message::Stats(call) => {
                let mut stats = state.snapshot();
                self.driver.add_stats(&mut stats);
                call(&mut stats);
            }
            Message::Plugin(message) => self.driver.handle(DriverEvent::Message(message)),
            Message::CoreStopped(core) => {
                state.core.on_stopped(core);
                // Its share of new clients is left to the others.
                ring.accept_waiting();
                self.driver.handle(DriverEvent::SpaceFreed);
            }
            Message::Stop => {
                self.is_stopping = true;
                state.tasks.stop();
                self.driver.handle(DriverEvent::Stop);
            }
        }
    }

    /// Hands out the replies of tasks that have ended. Returns whether there were any.
    fn take_done(&mut self) -> bool {
        let has_done = self.driver.state().tasks.have_done();
        if has_done {
            self.driver.handle(DriverEvent::TasksDone);
        }
        has_done
    }

    /// Does the periodic work. Returns whether there was any.
    fn run_timers(&mut self) -> bool {
        let (state, _) = self.driver.parts();
        if state.now >= self.next_tick {
            self.next_tick = state.now + TICK;
            state.routing.is_due = true;
            state.turns.tick(state.now);
            state.rates.look(state.now, &state.counters);
            if state.id == 0 {
                state.node.snapshots.keep_schedule(&state.node);
            }
            self.driver.handle(DriverEvent::Timer);
            self.expiry_left = EXPIRY_BUDGET_TICK;
            true
        } else if self.expiry_left > 0 {
            self.many_expired = false;
            // Most slots have nothing to collect, and a search of all of them takes less time than a
            // turn may.
            loop {
                self.expiry_left = self.expiry_left.saturating_sub(EXPIRY_BUDGET_PIECE);
                let collected = state.core.collect_expired(state.time(), EXPIRY_BUDGET_PIECE);
                self.many_expired |= collected >= EXPIRY_BUDGET_PIECE / 16;
                // A busy core searches one piece per turn, so that the search comes to its end.
                if self.expiry_left == 0 || state.now.elapsed() >= EXPIRY_TIME_TURN {
                    break true;
                }
            }
        } else if self.many_expired {
            let collected = state.core.collect_expired(state.time(), EXPIRY_BUDGET_TURN);
            self.many_expired = collected >= EXPIRY_BUDGET_TURN / 16;
            true
        } else {
            false
        }
    }
}

/// One step of a core that has no work and does not sleep.
fn spin_once(state: &CoreState) -> Wait {
    if state.io.in_flight() > 0 {
        // The kernel finishes a durable write in a thread on the processor of the disk's interrupt. If that is this
        // one, the thread would wait for the end of the core's time slice: 4 ms, for a write of 0.15 ms.
        std::thread::yield_now();
    } else {
        std::hint::spin_loop();
    }
    Wait::No
}

/// The messages taken out of the mailbox.
struct Taken {
    count: usize,
    has_more: bool,
}

/// The number of requests in a message.
fn request_count(message: &Message) -> usize {
    match message {
        Message::Mail(Mail::Requests(batch)) => batch.count(),
        _ => 0,
    }
}

/// Whether the work of a message may have to be parked.
fn is_about_keys(message: &Message) -> bool {
    match message {
        Message::Job(job) => job.token().is_some(),
        Message::Mail(Mail::Requests(_)) | Message::Items(_) => true,
        _ => false,
    }
}
