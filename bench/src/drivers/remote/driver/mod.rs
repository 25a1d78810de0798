//! One load thread: an epoll loop over its connections.
//!
//! In a closed loop, a connection gets a new batch of requests once all replies to the previous
//! batch have arrived. In an open loop, a due request goes to the connection that has had free
//! capacity for the longest time. If none has, the request is queued, and its latency includes the
//! queueing time. See `lanes` for clusters.
//!
//! # Invariants
//!
//! - A request counts towards latency if its intended start is within the measurement window,
//!   however late its reply is. It counts towards throughput if its reply is within the window.
//! - The clock is read after a batch is encoded and after replies are read from the socket.
//! - A request that is abandoned because its connection closed or it timed out keeps its latency so
//!   far, since a real client would have waited just as long.
//!
//! # Polling in an open loop
//!
//! A thread that sleeps until the next start time wakes tens of microseconds late, which would be
//! counted as latency of the target. The thread therefore polls whenever the next start is near.

mod reconnecting;

use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use gridkv_core::resp::ReplyKind;
use rustix::buffer::spare_capacity;
use rustix::event::Timespec;
use rustix::event::epoll::{self, CreateFlags, Event, EventData, EventFlags};
use rustix::io::Errno;

use self::reconnecting::RetryState;
use super::address::Address;
use super::connection::{Connection, Received, Sent, Stage};
use super::lanes::Lanes;
use crate::drivers::{Failure, ThreadTime, thread_cpu_time};
use crate::pace::Schedule;
use crate::proc::thread_cpu_wait;
use crate::record::{Recorder, RequestOutcome, Sample};
use crate::workload::{CustomCommand, Generator, Operation};

/// How long after the end of the run an open loop keeps sending overdue requests.
const BACKLOG_DRAIN_MAX: Duration = Duration::from_secs(1);

/// The maximum sleep, after which a thread checks whether another has failed.
const TICK: Duration = Duration::from_millis(20);

/// An open loop stops sleeping and starts polling this long before the next start time.
const POLL_BEFORE_START: Duration = Duration::from_millis(2);

const EVENTS_MAX: usize = 1024;

/// Maximum number of queued open-loop requests. Beyond this limit, a slow node also delays the
/// requests for other nodes.
const QUEUED_MAX: usize = 1 << 16;

/// Maximum number of cluster redirects per request.
const REDIRECT_COUNT_MAX: u8 = 5;

/// The low bits of an event's data hold the connection index.
const INDEX_BITS: u32 = 32;
const INDEX_MASK: u64 = u32::MAX as u64;

/// The condition under which a thread stops sending.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum End {
    At(Instant),
    After(u64),
}

/// The work of one thread.
pub(super) struct Plan {
    pub(super) address: Arc<Address>,
    pub(super) commands: Arc<[CustomCommand]>,
    pub(super) connections: Vec<Connection>,
    pub(super) pipeline: usize,
    /// `None` for a closed loop.
    pub(super) schedule: Option<Schedule>,
    pub(super) requests: Generator,
    pub(super) measure_at: Instant,
    pub(super) end: End,
    /// The run fails if no reply arrives for this long.
    pub(super) reply_timeout: Duration,
    /// A connection is closed when its oldest request exceeds this age.
    pub(super) request_timeout: Option<Duration>,
    /// How long to keep retrying unreachable servers.
    pub(super) reconnect_for: Duration,
    pub(super) recorder: Recorder,
}

/// The results of one thread.
pub(super) struct Outcome {
    pub(super) recorder: Recorder,
    pub(super) failure: Option<Failure>,
    /// The time of the last reply to a measured request, or of the failure.
    pub(super) finished_at: Instant,
    pub(super) time: ThreadTime,
}

/// The attributes shared by requests that complete together, as in a pipeline. Recording such
/// requests as a group is cheaper.
#[derive(Clone, Copy, PartialEq, Eq)]
struct Completion {
    started_at: Instant,
    sent_at: Instant,
    operation: Operation,
    answer: RequestOutcome,
}

pub(super) struct Driver<'a> {
    plan: Plan,
    /// The reconnection state of each connection.
    retry_states: Vec<RetryState>,
    /// How many times each connection has been replaced. Used to discard events for an earlier
    /// socket.
    generations: Vec<u32>,
    /// Set when any thread fails.
    stop: &'a AtomicBool,
    epoll: OwnedFd,
    lanes: Lanes,
    /// Connections with requests that have not been written yet.
    unflushed: Vec<usize>,
    in_flight: usize,
    /// Number of requests whose intended start is within the measurement window.
    measured: u64,
    /// Time spent polling without finding work.
    polled: Duration,
    /// The last time at which a reply arrived or nothing was in flight.
    progress_at: Instant,
    finished_at: Instant,
    /// The time of the last check for connections that have timed out or need replacing.
    checked_at: Instant,
    /// The latest group of completed requests and its size, not yet recorded.
    ended: Option<(Completion, u32)>,
    recorder: Recorder,
}

impl<'a> Driver<'a> {
    pub(super) fn new(mut plan: Plan, stop: &'a AtomicBool) -> Result<Self, Failure> {
        let epoll = epoll::create(CreateFlags::CLOEXEC).map_err(generator("epoll_create"))?;
        let now = Instant::now();
        let mut driver = Self {
            lanes: Lanes::new(&plan.address),
            unflushed: Vec::with_capacity(plan.connections.len()),
            in_flight: 0,
            measured: 0,
            ended: None,
            polled: Duration::ZERO,
            progress_at: now,
            finished_at: now,
            checked_at: now,
            retry_states: vec![RetryState::default(); plan.connections.len()],
            generations: vec![0; plan.connections.len()],
            recorder: std::mem::take(&mut plan.recorder),
            plan,
            stop,
            epoll,
        };
        for index in 0..driver.plan.connections.len() {
            driver.watch(index)?;
        }
        Ok(driver)
    }

    /// Runs the load until the plan is complete.
    pub(super) fn run(mut self) -> Outcome {
        let (start, cpu_before) = (Instant::now(), thread_cpu_time());
        let cpu_wait_before = thread_cpu_wait();
        let failure = self.drive().err();
        let now = Instant::now();
        if failure.is_some() {
            self.stop.store(true, Ordering::Relaxed);
        }
        if self.stop.load(Ordering::Relaxed) {
            self.finished_at = now;
        }
        for index in 0..self.plan.connections.len() {
            self.abandon_requests(index, now);
        }
        self.count_unsent(now);
        self.recorder.flush();
        let time = ThreadTime {
            cpu: thread_cpu_time().saturating_sub(cpu_before + self.polled),
            cpu_wait: thread_cpu_wait().saturating_sub(cpu_wait_before),
            wall: now - start,
        };
        Outcome { recorder: self.recorder, failure, finished_at: self.finished_at, time }
    }

    fn drive(&mut self) -> Result<(), Failure> {
        let mut events = Vec::with_capacity(EVENTS_MAX);
        let mut idle_since = None;
        while !self.stop.load(Ordering::Relaxed) {
            let (now, in_flight) = (Instant::now(), self.in_flight);
            self.polled += idle_since.map_or(Duration::ZERO, |since| now - since);
            let is_sending = self.is_sending(now);
            if is_sending {
                self.send(now)?;
            }
            if self.in_flight == 0 {
                if !is_sending {
                    break;
                }
                self.progress_at = now; // Nothing to wait for.
            } else if now - self.progress_at > self.plan.reply_timeout {
                return Err(Failure::Unresponsive {
                    target: self.plan.address.name(),
                    seconds: (now - self.progress_at).as_secs_f64(),
                    requests: self.in_flight,
                });
            }
            let sleep = self.sleep(now, is_sending);
            self.wait(&mut events, sleep)?;
            idle_since = (sleep.is_zero() && events.is_empty() && self.in_flight == in_flight)
                .then_some(now);
            if idle_since.is_some() && self.in_flight > 0 {
                // The kernel may complete a server's durable write in a worker thread on this CPU,
                // which would otherwise have to wait for the end of this thread's time slice.
                std::thread::yield_now();
            }
            for event in events.drain(..) {
                self.on_event(event)?;
            }
            if now - self.checked_at >= TICK {
                self.checked_at = now;
                self.check_connections(now)?;
            }
        }
        Ok(())
    }

    fn is_sending(&self, now: Instant) -> bool {
        let has_queued = self.lanes.queued_count() > 0;
        match (self.plan.end, &self.plan.schedule) {
            (End::After(count), None) => self.measured < count,
            (End::After(count), Some(_)) => self.measured < count || has_queued,
            (End::At(end), None) => now < end,
            (End::At(end), Some(schedule)) => {
                let has_backlog = has_queued || schedule.next_at() < end;
                now < end || (has_backlog && now < end + BACKLOG_DRAIN_MAX)
            }
        }
    }

    fn sleep(&self, now: Instant, is_sending: bool) -> Duration {
        match &self.plan.schedule {
            Some(schedule) if is_sending && self.lanes.has_ready() => {
                let gap = schedule.next_at().saturating_duration_since(now);
                gap.saturating_sub(POLL_BEFORE_START).min(TICK)
            }
            _ => TICK,
        }
    }

    fn wait(&self, events: &mut Vec<Event>, sleep: Duration) -> Result<(), Failure> {
        let timeout = Timespec::try_from(sleep).expect("the sleep time fits in a Timespec");
        match epoll::wait(&self.epoll, spare_capacity(events), Some(&timeout)) {
            Ok(_) | Err(Errno::INTR) => Ok(()),
            Err(error) => Err(generator("epoll_wait")(error)),
        }
    }

    fn send(&mut self, now: Instant) -> Result<(), Failure> {
        if self.plan.schedule.is_some() {
            return self.send_due(now);
        }
        for lane in 0..self.lanes.count() {
            while let Some(&index) = self.lanes.ready(lane).front() {
                let batch = self.draw_batch(lane, now);
                if batch == 0 {
                    break;
                }
                self.lanes.ready(lane).pop_front();
                let connection = &mut self.plan.connections[index];
                connection.is_ready = false;
                for _ in 0..batch {
                    let pick =
                        self.lanes.take(lane).map_or_else(|| self.plan.requests.pick(), |it| it.0);
                    connection.push(Sent::new(pick, now, now), &mut self.plan.requests);
                }
                self.in_flight += batch;
                let start = Instant::now();
                connection.start_batch(batch, start);
                if start >= self.plan.measure_at {
                    self.measured += batch as u64;
                }
                self.flush(index)?;
            }
        }
        Ok(())
    }

    /// Generates requests until `lane` has a full batch, and returns the batch size. Returns 0
    /// while the other lanes' backlog prevents that. Only the last batches of a fixed request count
    /// are smaller than the pipeline depth.
    fn draw_batch(&mut self, lane: usize, now: Instant) -> usize {
        let left = match self.plan.end {
            // A batch generated during warm-up may still fall into the measurement, so the limit
            // also applies to it.
            End::After(count) => usize::try_from(count - self.measured).unwrap_or(usize::MAX),
            End::At(end) if now >= end => 0,
            End::At(_) => usize::MAX,
        };
        let pipeline = self.plan.pipeline;
        // A single lane needs no queue: its requests are generated as they are sent.
        if self.lanes.count() == 1 {
            return pipeline.min(left);
        }
        let queued_max = left.min(pipeline.saturating_mul(self.plan.connections.len()));
        while self.lanes.queued_in(lane) < pipeline && self.lanes.queued_count() < queued_max {
            self.lanes.draw(&mut self.plan.requests, now);
        }
        let found = self.lanes.queued_in(lane).min(pipeline).min(left);
        if found == pipeline || left <= self.lanes.queued_count() { found } else { 0 }
    }

    fn send_due(&mut self, now: Instant) -> Result<(), Failure> {
        while let Some(intended_at) = self.next_start(now)
            && self.lanes.queued_count() < QUEUED_MAX
        {
            self.lanes.draw(&mut self.plan.requests, intended_at);
            self.measured += u64::from(intended_at >= self.plan.measure_at);
            self.advance_schedule();
        }
        for lane in 0..self.lanes.count() {
            while let Some(&index) = self.lanes.ready(lane).front()
                && let Some((pick, intended_at)) = self.lanes.take(lane)
            {
                self.lanes.ready(lane).pop_front();
                self.push(index, Sent::new(pick, intended_at, now));
                self.in_flight += 1;
                let connection = &mut self.plan.connections[index];
                connection.is_ready = connection.in_flight.len() < self.plan.pipeline;
                if connection.is_ready {
                    self.lanes.ready(lane).push_back(index);
                }
                if intended_at >= self.plan.measure_at {
                    self.recorder.send_delays.record(now - intended_at);
                }
            }
        }
        self.flush_pushed()
    }

    /// Appends a request to a connection, to be written by [`Self::flush_pushed`].
    #[inline]
    fn push(&mut self, index: usize, sent: Sent) {
        let connection = &mut self.plan.connections[index];
        if connection.is_flushed() {
            self.unflushed.push(index);
        }
        connection.push(sent, &mut self.plan.requests);
    }

    fn flush_pushed(&mut self) -> Result<(), Failure> {
        while let Some(index) = self.unflushed.pop() {
            self.flush(index)?;
        }
        Ok(())
    }

    /// Returns the intended start of the next open-loop request, if it is due and within the plan.
    fn next_start(&self, now: Instant) -> Option<Instant> {
        let next = self.plan.schedule.as_ref()?.next_at();
        let is_planned = match self.plan.end {
            End::At(end) => next < end,
            End::After(count) => self.measured < count,
        };
        (next <= now && is_planned).then_some(next)
    }

    fn advance_schedule(&mut self) {
        self.plan.schedule.as_mut().expect("called in an open loop only").advance();
    }

    /// Records the requests that were due but not sent, with their waiting time so far.
    fn count_unsent(&mut self, now: Instant) {
        for lane in (0..self.lanes.count()).filter(|_| self.plan.schedule.is_some()) {
            while let Some((_, intended_at)) = self.lanes.take(lane) {
                if intended_at >= self.plan.measure_at {
                    self.recorder.record_unsent(now - intended_at);
                }
            }
        }
        while let Some(intended_at) = self.next_start(now) {
            if intended_at >= self.plan.measure_at {
                self.measured += 1;
                self.recorder.record_unsent(now - intended_at);
            }
            self.advance_schedule();
        }
    }

    fn flush(&mut self, index: usize) -> Result<(), Failure> {
        let connection = &mut self.plan.connections[index];
        match connection.flush() {
            // Watch for writability exactly while output is pending.
            Ok(is_done) if is_done == connection.awaits_writable => {
                connection.awaits_writable = !is_done;
                let data = event_data(index, self.generations[index]);
                epoll::modify(&self.epoll, &connection.stream.socket, data, interest(connection))
                    .map_err(generator("epoll_ctl"))
            }
            Ok(_) => Ok(()),
            Err(error) => self.on_connection_lost(index, &error.to_string()),
        }
    }

    fn on_event(&mut self, event: Event) -> Result<(), Failure> {
        let (data, flags) = (event.data.u64(), event.flags);
        let (index, generation) = ((data & INDEX_MASK) as usize, data >> INDEX_BITS);
        if generation != u64::from(self.generations[index]) {
            return Ok(());
        }
        if self.plan.connections[index].is_connecting {
            return match self.plan.connections[index].finish_connecting() {
                Ok(()) => {
                    self.offer(index);
                    self.flush(index)
                }
                Err(error) => self.on_connection_lost(index, &error.to_string()),
            };
        }
        if flags.contains(EventFlags::OUT) {
            self.flush(index)?;
        }
        if !flags.intersects(EventFlags::IN | EventFlags::HUP | EventFlags::ERR) {
            return Ok(());
        }
        loop {
            match self.plan.connections[index].receive() {
                Received::Nothing => return Ok(()),
                Received::Bytes => self.take_replies(index)?,
                Received::End(cause) => return self.on_connection_lost(index, &cause),
            }
            // Epoll is level-triggered, so it reports the socket again if more data is available.
            if !self.plan.connections[index].stream.may_hold_more() {
                return Ok(());
            }
        }
    }

    fn take_replies(&mut self, index: usize) -> Result<(), Failure> {
        let now = Instant::now();
        loop {
            let connection = &mut self.plan.connections[index];
            let reply = match connection.take_reply() {
                Ok(Some(reply)) => reply,
                Ok(None) => break,
                Err(error) => return Err(self.protocol(error)),
            };
            let answer = match reply.kind {
                ReplyKind::Push => continue,
                ReplyKind::Value => RequestOutcome::Done,
                ReplyKind::Null => RequestOutcome::Missing,
                ReplyKind::Error => RequestOutcome::Refused,
            };
            let Some(sent) = connection.in_flight.pop_front() else {
                let cause = format!("unsolicited reply: {}", connection.reply_text(reply));
                return Err(self.protocol(cause));
            };
            if !connection.has_replied {
                connection.has_replied = true;
                self.retry_states[index] = RetryState::default();
            }
            if answer == RequestOutcome::Refused {
                let text = connection.reply_text(reply);
                if sent.stage == Stage::Greeting {
                    return Err(Failure::Refused { target: self.plan.address.name(), text });
                }
                if self.follow_redirect(sent, &text) {
                    continue;
                }
                self.recorder.errors.first_error_reply.get_or_insert(text);
            }
            self.on_reply(index, sent, answer, now);
        }
        self.record_ended(now);
        self.progress_at = now;
        self.offer(index);
        self.flush_pushed()?;
        // The TLS session may have produced output of its own.
        if self.plan.connections[index].is_flushed() { Ok(()) } else { self.flush(index) }
    }

    /// Resends a request to another node if `error` is a redirect. The request keeps its original
    /// start time.
    fn follow_redirect(&mut self, sent: Sent, error: &str) -> bool {
        let Some(redirect) = self.lanes.redirect(error, &self.plan.address) else { return false };
        let is_eligible = |it: &Connection| it.endpoint == redirect.endpoint && it.is_usable();
        let found = self.plan.connections.iter().position(is_eligible);
        let Some(index) = found.filter(|it| !self.is_backing_off(*it)) else { return false };
        if sent.redirect_count == REDIRECT_COUNT_MAX {
            return false;
        }
        if redirect.is_ask {
            self.push(index, Sent { stage: Stage::Asking, ..sent });
        }
        self.push(index, Sent { redirect_count: sent.redirect_count + 1, ..sent });
        true
    }

    #[inline]
    fn on_reply(&mut self, index: usize, sent: Sent, answer: RequestOutcome, now: Instant) {
        match sent.stage {
            Stage::Greeting | Stage::Asking => {}
            Stage::Read if answer != RequestOutcome::Refused => {
                self.push(index, Sent { stage: Stage::Write, ..sent });
            }
            Stage::Single | Stage::Read | Stage::Write => self.end(&sent, answer, now),
        }
    }

    #[inline]
    fn end(&mut self, sent: &Sent, answer: RequestOutcome, now: Instant) {
        let Sent { started_at, sent_at, .. } = *sent;
        let completion = Completion { started_at, sent_at, operation: sent.pick.operation, answer };
        self.in_flight -= 1;
        match &mut self.ended {
            Some((earlier, count)) if *earlier == completion => *count += 1,
            _ => {
                self.record_ended(now);
                self.ended = Some((completion, 1));
            }
        }
    }

    /// Records the requests that [`Self::end`] has grouped as completed at `now`.
    fn record_ended(&mut self, now: Instant) {
        let Some((completion, count)) = self.ended.take() else { return };
        let Completion { started_at, sent_at, operation, answer } = completion;
        let service = self.plan.schedule.as_ref().map(|_| now.saturating_duration_since(sent_at));
        let sample =
            Sample { ended_at: now, response: now.saturating_duration_since(started_at), service };
        if started_at < self.plan.measure_at {
            return self.recorder.record_completions(sample, answer, count);
        }
        self.recorder.record_samples(operation, sample, answer, count);
        self.finished_at = now;
    }

    /// Adds a connection to the ready queue if it can take more requests.
    fn offer(&mut self, index: usize) {
        let is_server_ready = self.is_server_ready(index);
        let connection = &mut self.plan.connections[index];
        let has_capacity = match self.plan.schedule {
            Some(_) => connection.in_flight.len() < self.plan.pipeline,
            None => connection.in_flight.is_empty(),
        };
        if has_capacity && is_server_ready && !connection.is_ready && connection.is_usable() {
            connection.is_ready = true;
            self.lanes.ready(connection.endpoint).push_back(index);
        }
    }

    fn protocol(&self, cause: String) -> Failure {
        Failure::Protocol { target: self.plan.address.name(), cause }
    }

    /// Records the in-flight requests of a connection as unanswered.
    fn abandon_requests(&mut self, index: usize, now: Instant) {
        let in_flight = std::mem::take(&mut self.plan.connections[index].in_flight);
        for sent in in_flight.iter().filter(|it| it.is_counted()) {
            self.end(sent, RequestOutcome::Unanswered, now);
        }
        self.record_ended(now);
    }

    /// Registers the new connection `index` with epoll.
    fn watch(&mut self, index: usize) -> Result<(), Failure> {
        let connection = &mut self.plan.connections[index];
        // A connecting socket becomes writable when the connect completes.
        connection.awaits_writable = connection.is_connecting || !connection.is_flushed();
        self.generations[index] = self.generations[index].wrapping_add(1);
        let data = event_data(index, self.generations[index]);
        epoll::add(&self.epoll, &connection.stream.socket, data, interest(connection))
            .map_err(generator("epoll_ctl"))?;
        self.offer(index);
        Ok(())
    }
}

fn interest(connection: &Connection) -> EventFlags {
    if connection.awaits_writable { EventFlags::IN | EventFlags::OUT } else { EventFlags::IN }
}

/// Packs a connection's index and generation into the data of an epoll event.
fn event_data(index: usize, generation: u32) -> EventData {
    EventData::new_u64(index as u64 | u64::from(generation) << INDEX_BITS)
}

fn generator(context: &'static str) -> impl Fn(Errno) -> Failure {
    move |error| Failure::Generator { context, source: error.into() }
}
