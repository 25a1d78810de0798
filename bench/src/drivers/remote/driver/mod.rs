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

mod reconnect;
mod redirect;
mod replies;

use std::collections::BTreeSet;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use rustix::buffer::spare_capacity;
use rustix::event::Timespec;
use rustix::event::epoll::{self, CreateFlags, Event, EventData, EventFlags};
use rustix::io::Errno;

use self::reconnect::RetryState;
use self::replies::Completion;
use super::address::Address;
use super::connection::{Connection, InFlight, ReadResult, Stage};
use super::lanes::Lanes;
use crate::drivers::{TargetError, ThreadTime, pin_load_thread, thread_cpu_time};
use crate::jobs::JobHistory;
use crate::pace::Schedule;
use crate::proc::thread_cpu_wait;
use crate::record::Recorder;
use crate::workload::{Generator, Queue, RequestSpec};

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

/// The low bits of an event's data hold the connection index.
const INDEX_BITS: u32 = 32;
const INDEX_MASK: u64 = u32::MAX as u64;

/// The condition under which a thread stops sending.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Limit {
    Deadline(Instant),
    Requests(u64),
    /// Consumers stop when the other threads have finished.
    Producers,
}

/// The state that the threads of a run share.
#[derive(Default)]
pub(super) struct Shared {
    /// Set when any thread fails.
    pub(super) stop: AtomicBool,
    /// Number of running threads that are not consumers.
    producer_count: AtomicUsize,
}

/// The work of one thread.
pub(super) struct Plan {
    pub(super) address: Arc<Address>,
    pub(super) sets_on_miss: bool,
    pub(super) queue: Option<&'static Queue>,
    /// The queue of each connection, if the connections are consumers.
    pub(super) consumers: Option<Vec<u64>>,
    pub(super) connections: Vec<Connection>,
    pub(super) pipeline: usize,
    /// `None` for a closed loop.
    pub(super) schedule: Option<Schedule>,
    pub(super) requests: Generator,
    pub(super) measure_at: Instant,
    pub(super) limit: Limit,
    /// The run fails if no reply arrives for this long.
    pub(super) reply_timeout: Duration,
    /// A connection is closed when its oldest request exceeds this age.
    pub(super) request_timeout: Option<Duration>,
    /// How long to keep retrying unreachable servers.
    pub(super) reconnect_for: Duration,
}

/// The results of one thread.
pub(super) struct ThreadResult {
    pub(super) recorder: Recorder,
    pub(super) jobs: JobHistory,
    pub(super) failure: Option<TargetError>,
    /// The time of the last reply to a measured request, or of the failure.
    pub(super) finished_at: Instant,
    pub(super) time: ThreadTime,
}

pub(super) struct Driver<'a> {
    plan: Plan,
    /// The reconnection state of each connection.
    retry_states: Vec<RetryState>,
    /// How many times each connection has been replaced. Used to discard events for an earlier
    /// socket.
    generations: Vec<u32>,
    shared: &'a Shared,
    epoll: OwnedFd,
    lanes: Lanes,
    /// Connections with requests that have not been written yet.
    unflushed: Vec<usize>,
    in_flight_count: usize,
    /// Number of requests whose intended start is within the measurement window.
    measured_count: u64,
    /// Time spent polling without finding work.
    spin_time: Duration,
    /// The last time at which a reply arrived or nothing was in flight.
    progress_at: Instant,
    finished_at: Instant,
    /// The time of the last check for connections that have timed out or need replacing.
    checked_at: Instant,
    /// The latest group of completed requests and its size, not yet recorded.
    pending_group: Option<(Completion, u32)>,
    recorder: Recorder,
    jobs: JobHistory,
}

impl<'a> Driver<'a> {
    pub(super) fn new(
        plan: Plan,
        recorder: Recorder,
        shared: &'a Shared,
    ) -> Result<Self, TargetError> {
        let epoll = epoll::create(CreateFlags::CLOEXEC).map_err(syscall_error("epoll_create"))?;
        shared.producer_count.fetch_add(plan.consumers.is_none().into(), Ordering::Relaxed);
        let now = Instant::now();
        let mut driver = Self {
            lanes: Lanes::new(&plan.address),
            unflushed: Vec::with_capacity(plan.connections.len()),
            in_flight_count: 0,
            measured_count: 0,
            pending_group: None,
            spin_time: Duration::ZERO,
            progress_at: now,
            finished_at: now,
            checked_at: now,
            retry_states: vec![RetryState::default(); plan.connections.len()],
            generations: vec![0; plan.connections.len()],
            recorder,
            jobs: JobHistory::default(),
            plan,
            shared,
            epoll,
        };
        for index in 0..driver.plan.connections.len() {
            driver.register(index)?;
        }
        Ok(driver)
    }

    /// Runs the load on `cpus` until the plan is complete.
    pub(super) fn run(mut self, cpus: &BTreeSet<usize>) -> Result<ThreadResult, TargetError> {
        pin_load_thread(cpus).inspect_err(|_| self.shared.stop.store(true, Ordering::Relaxed))?;
        let (start, cpu_before) = (Instant::now(), thread_cpu_time());
        let cpu_wait_before = thread_cpu_wait();
        let failure = self.drive().err();
        self.shared
            .producer_count
            .fetch_sub(self.plan.consumers.is_none().into(), Ordering::Relaxed);
        let now = Instant::now();
        if failure.is_some() {
            self.shared.stop.store(true, Ordering::Relaxed);
        }
        if self.shared.stop.load(Ordering::Relaxed) {
            self.finished_at = now;
        }
        for index in 0..self.plan.connections.len() {
            self.abandon_requests(index, now);
        }
        self.record_unsent(now);
        self.recorder.flush();
        let time = ThreadTime {
            cpu: thread_cpu_time().saturating_sub(cpu_before + self.spin_time),
            cpu_wait: thread_cpu_wait().saturating_sub(cpu_wait_before),
            wall: now - start,
        };
        let Self { mut recorder, jobs, mut finished_at, plan, .. } = self;
        // A pop that blocks says nothing about throughput or latency. Its job does.
        if plan.consumers.is_some() {
            (recorder, finished_at) = (recorder.into_errors(), plan.measure_at);
        }
        Ok(ThreadResult { recorder, jobs, failure, finished_at, time })
    }

    fn drive(&mut self) -> Result<(), TargetError> {
        let mut events = Vec::with_capacity(EVENTS_MAX);
        let mut idle_since = None;
        while !self.shared.stop.load(Ordering::Relaxed) {
            let now = Instant::now();
            let in_flight_before = self.in_flight_count;
            self.spin_time += idle_since.map_or(Duration::ZERO, |since| now - since);
            let is_sending = self.is_sending(now);
            if is_sending {
                self.send(now)?;
            }
            if self.in_flight_count == 0 {
                if !is_sending {
                    break;
                }
                self.progress_at = now; // Nothing to wait for.
            } else if now - self.progress_at > self.plan.reply_timeout {
                return Err(TargetError::Unresponsive {
                    target: self.plan.address.name(),
                    seconds: (now - self.progress_at).as_secs_f64(),
                    requests: self.in_flight_count,
                });
            }
            let sleep = self.poll_timeout(now, is_sending);
            self.wait(&mut events, sleep)?;
            let is_idle =
                sleep.is_zero() && events.is_empty() && self.in_flight_count == in_flight_before;
            idle_since = is_idle.then_some(now);
            if is_idle && self.in_flight_count > 0 {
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
        match (self.plan.limit, &self.plan.schedule) {
            (Limit::Producers, _) => self.shared.producer_count.load(Ordering::Relaxed) > 0,
            (Limit::Requests(count), None) => self.measured_count < count,
            (Limit::Requests(count), Some(_)) => self.measured_count < count || has_queued,
            (Limit::Deadline(end), None) => now < end,
            (Limit::Deadline(end), Some(schedule)) => {
                let has_backlog = has_queued || schedule.next_at() < end;
                now < end || (has_backlog && now < end + BACKLOG_DRAIN_MAX)
            }
        }
    }

    fn poll_timeout(&self, now: Instant, is_sending: bool) -> Duration {
        match &self.plan.schedule {
            Some(schedule) if is_sending && self.lanes.has_ready() => {
                let gap = schedule.next_at().saturating_duration_since(now);
                gap.saturating_sub(POLL_BEFORE_START).min(TICK)
            }
            _ => TICK,
        }
    }

    fn wait(&self, events: &mut Vec<Event>, sleep: Duration) -> Result<(), TargetError> {
        let timeout = Timespec::try_from(sleep).expect("the sleep time fits in a Timespec");
        match epoll::wait(&self.epoll, spare_capacity(events), Some(&timeout)) {
            Ok(_) | Err(Errno::INTR) => Ok(()),
            Err(error) => Err(syscall_error("epoll_wait")(error)),
        }
    }

    fn send(&mut self, now: Instant) -> Result<(), TargetError> {
        if self.plan.schedule.is_some() {
            return self.send_due(now);
        }
        for lane in 0..self.lanes.lane_count() {
            while let Some(&index) = self.lanes.ready(lane).front() {
                let batch_size = self.fill_batch(lane, now);
                if batch_size == 0 {
                    break;
                }
                self.lanes.ready(lane).pop_front();
                let connection = &mut self.plan.connections[index];
                connection.is_ready = false;
                for _ in 0..batch_size {
                    let generator = &mut self.plan.requests;
                    let spec = match (&self.plan.consumers, self.lanes.dequeue(lane)) {
                        (Some(queues), _) => RequestSpec::pop(queues[index]),
                        (None, Some((spec, _))) => spec,
                        (None, None) => generator.next_spec(),
                    };
                    connection.push(InFlight::new(spec, now, now), generator);
                }
                self.in_flight_count += batch_size;
                let start = Instant::now();
                connection.stamp_batch(batch_size, start);
                if start >= self.plan.measure_at {
                    self.measured_count += batch_size as u64;
                }
                self.flush(index)?;
            }
        }
        Ok(())
    }

    /// Generates requests until `lane` has a full batch, and returns the batch size. Returns 0
    /// while the other lanes' backlog prevents that. Only the last batches of a fixed request count
    /// are smaller than the pipeline depth.
    fn fill_batch(&mut self, lane: usize, now: Instant) -> usize {
        let remaining = match self.plan.limit {
            // A batch generated during warm-up may still fall into the measurement, so the limit
            // also applies to it.
            Limit::Requests(count) => {
                usize::try_from(count - self.measured_count).unwrap_or(usize::MAX)
            }
            Limit::Deadline(end) if now >= end => 0,
            Limit::Deadline(_) | Limit::Producers => usize::MAX,
        };
        let pipeline = self.plan.pipeline;
        // A single lane needs no queue: its requests are generated as they are sent.
        if self.lanes.lane_count() == 1 {
            return pipeline.min(remaining);
        }
        let queued_max = remaining.min(pipeline.saturating_mul(self.plan.connections.len()));
        while self.lanes.queued_in(lane) < pipeline && self.lanes.queued_count() < queued_max {
            self.lanes.enqueue_next(&mut self.plan.requests, now);
        }
        let available = self.lanes.queued_in(lane).min(pipeline).min(remaining);
        if available == pipeline || remaining <= self.lanes.queued_count() { available } else { 0 }
    }

    fn send_due(&mut self, now: Instant) -> Result<(), TargetError> {
        while let Some(intended_at) = self.next_start(now)
            && self.lanes.queued_count() < QUEUED_MAX
        {
            self.lanes.enqueue_next(&mut self.plan.requests, intended_at);
            if intended_at >= self.plan.measure_at {
                self.measured_count += 1;
            }
            self.advance_schedule();
        }
        for lane in 0..self.lanes.lane_count() {
            while let Some(&index) = self.lanes.ready(lane).front()
                && let Some((spec, intended_at)) = self.lanes.dequeue(lane)
            {
                self.lanes.ready(lane).pop_front();
                self.push(index, InFlight::new(spec, intended_at, now));
                self.in_flight_count += 1;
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
    fn push(&mut self, index: usize, request: InFlight) {
        let connection = &mut self.plan.connections[index];
        if connection.is_flushed() {
            self.unflushed.push(index);
        }
        connection.push(request, &mut self.plan.requests);
    }

    fn flush_pushed(&mut self) -> Result<(), TargetError> {
        while let Some(index) = self.unflushed.pop() {
            self.flush(index)?;
        }
        Ok(())
    }

    /// Returns the intended start of the next open-loop request, if it is due and within the plan.
    fn next_start(&self, now: Instant) -> Option<Instant> {
        let next = self.plan.schedule.as_ref()?.next_at();
        let is_planned = match self.plan.limit {
            Limit::Deadline(end) => next < end,
            Limit::Requests(count) => self.measured_count < count,
            Limit::Producers => unreachable!("consumers have no schedule"),
        };
        (next <= now && is_planned).then_some(next)
    }

    fn advance_schedule(&mut self) {
        self.plan.schedule.as_mut().expect("called in an open loop only").advance();
    }

    /// Records the requests that were due but not sent, with their waiting time so far.
    fn record_unsent(&mut self, now: Instant) {
        if self.plan.schedule.is_none() {
            return;
        }
        for lane in 0..self.lanes.lane_count() {
            while let Some((_, intended_at)) = self.lanes.dequeue(lane) {
                if intended_at >= self.plan.measure_at {
                    self.recorder.record_unsent(now - intended_at);
                }
            }
        }
        while let Some(intended_at) = self.next_start(now) {
            if intended_at >= self.plan.measure_at {
                self.measured_count += 1;
                self.recorder.record_unsent(now - intended_at);
            }
            self.advance_schedule();
        }
    }

    fn flush(&mut self, index: usize) -> Result<(), TargetError> {
        let connection = &mut self.plan.connections[index];
        match connection.flush() {
            // Watch for writability exactly while output is pending.
            Ok(is_flushed) if is_flushed == connection.awaits_writable => {
                connection.awaits_writable = !is_flushed;
                let data = event_data(index, self.generations[index]);
                epoll::modify(&self.epoll, &connection.stream.socket, data, interest(connection))
                    .map_err(syscall_error("epoll_ctl"))
            }
            Ok(_) => Ok(()),
            Err(error) => self.on_connection_lost(index, &error.to_string()),
        }
    }

    fn on_event(&mut self, event: Event) -> Result<(), TargetError> {
        let (data, flags) = (event.data.u64(), event.flags);
        let (index, generation) = ((data & INDEX_MASK) as usize, data >> INDEX_BITS);
        if generation != u64::from(self.generations[index]) {
            return Ok(());
        }
        if self.plan.connections[index].is_connecting {
            return match self.plan.connections[index].finish_connect() {
                Ok(()) => {
                    self.push_deferred(index);
                    self.mark_ready(index);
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
                ReadResult::WouldBlock => return Ok(()),
                ReadResult::Data => self.process_replies(index)?,
                ReadResult::Closed(cause) => return self.on_connection_lost(index, &cause),
            }
            // Epoll is level-triggered, so it reports the socket again if more data is available.
            if !self.plan.connections[index].stream.may_buffer_input() {
                return Ok(());
            }
        }
    }

    /// Adds a connection to the ready queue if it can take more requests.
    fn mark_ready(&mut self, index: usize) {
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

    /// Registers the new connection `index` with epoll.
    fn register(&mut self, index: usize) -> Result<(), TargetError> {
        let connection = &mut self.plan.connections[index];
        // A connecting socket becomes writable when the connect completes.
        connection.awaits_writable = connection.is_connecting || !connection.is_flushed();
        self.generations[index] = self.generations[index].wrapping_add(1);
        let data = event_data(index, self.generations[index]);
        epoll::add(&self.epoll, &connection.stream.socket, data, interest(connection))
            .map_err(syscall_error("epoll_ctl"))?;
        self.mark_ready(index);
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

fn syscall_error(context: &'static str) -> impl Fn(Errno) -> TargetError {
    move |error| TargetError::Generator { context, source: error.into() }
}
