//! Queue workloads on the work queues of an in-process engine.

use std::collections::BTreeSet;
use std::sync::mpsc::{Sender, channel};
use std::thread;
use std::time::Instant;

use futures_lite::future::{block_on, or};
use futures_util::FutureExt;
use futures_util::future::{abortable, pending, try_join_all};
use gridkv::collections::EntryId;
use gridkv::{Error, Handle, Job};

use super::callers::{OwnedRequest, StoreClient, run_load};
use super::embedded::run_all;
use super::{Measurement, TargetError, pin_load_thread};
use crate::error_text;
use crate::jobs::{JobEvent, JobHistory};
use crate::options::{CallStyle, MeasureOptions};
use crate::record::RequestOutcome;
use crate::workload::{Queue, Workload};

/// The number of jobs that one call reads after a run.
const PAGE_LEN: u64 = 1_000;

enum Event {
    Push(JobEvent),
    Delivery(JobEvent),
}

#[derive(Clone)]
struct QueueClient {
    style: CallStyle,
    queues: Vec<gridkv::Queue>,
    events: Sender<Event>,
}

/// Runs a queue workload on empty queues, and accounts for its jobs.
pub(super) fn run_queues(
    handle: &Handle,
    workload: &Workload,
    options: &MeasureOptions,
    cpus: &BTreeSet<usize>,
) -> Result<Measurement, TargetError> {
    let failed = |error| TargetError::Engine(error_text(error));
    let names = Vec::from_iter((0..workload.key_count).map(|it| format!("{{queue{it}}}")));
    let queues = names.iter().map(|name| handle.queue(name)).collect();
    let (events, received) = channel();
    let client = QueueClient { style: options.engine.calls, queues, events };
    let (stopped, stop) = abortable(pending::<()>());
    let stopped = stopped.map(drop).shared();
    let consume = || {
        pin_load_thread(cpus)?;
        let indexes = (0..workload.key_count).cycle().take(workload.consumer_count);
        block_on(try_join_all(indexes.map(|it| client.consume(it, stopped.clone()))))
            .map_err(failed)
    };
    let (measure_at, measurement) = thread::scope(|scope| {
        let consumers = scope.spawn(consume);
        let clients = (0..options.threads).map(|_| Box::new(client.clone()) as _).collect();
        let measure_at = Instant::now() + options.warmup;
        let measurement = run_load(clients, workload, options, cpus);
        stop.abort();
        (measure_at, consumers.join().expect("a consumer does not panic").and(measurement))
    });
    let (mut measurement, mut history) = (measurement?, JobHistory::default());
    for event in received.try_iter() {
        match event {
            Event::Push(it) => history.pushes.push(it),
            Event::Delivery(it) => history.deliveries.push(it),
        }
    }
    for name in &names {
        block_on(drain(handle, name, &mut history.waiting)).map_err(failed)?;
    }
    let window = measure_at..measure_at + measurement.window;
    measurement.recorder.jobs = Some(history.evaluate(options.threads as u64, &window));
    Ok(measurement)
}

/// Adds the numbers of the jobs in a queue to `numbers`, and deletes the queue.
async fn drain(handle: &Handle, name: &str, numbers: &mut Vec<u64>) -> Result<(), Error> {
    let (stream, mut after) = (handle.stream(name), EntryId::default());
    loop {
        let entries = stream.read(after, PAGE_LEN).await?;
        let Some(last) = entries.last() else { break };
        after = last.id;
        numbers.extend(entries.iter().flat_map(|it| &it.fields).map(|(_, it)| number_of(it)));
    }
    handle.delete(name).await?;
    handle.delete(format!("{name}:schedule")).await.map(drop)
}

/// A payload starts with the number of its job.
fn number_of(payload: &[u8]) -> u64 {
    payload.first_chunk().map_or(u64::MAX, |it| u64::from_be_bytes(*it))
}

impl QueueClient {
    /// Claims and acknowledges the jobs of one queue.
    async fn consume(
        &self,
        queue: u64,
        stopped: impl Future<Output = ()> + Clone,
    ) -> Result<(), Error> {
        loop {
            let started_at = Instant::now();
            let claim = self.queues[queue as usize].claim().map(Some);
            let Some(job) = or(stopped.clone().map(|()| None), claim).await else { return Ok(()) };
            self.deliver(queue, job?, started_at).await?;
        }
    }

    async fn deliver(&self, queue: u64, job: Job, started_at: Instant) -> Result<(), Error> {
        let (number, time) = (number_of(job.payload()), started_at..Instant::now());
        self.record(Event::Delivery(JobEvent {
            job: number,
            queue,
            intended_at: started_at,
            time,
        }));
        job.ack().await.map(drop)
    }

    async fn call(&self, request: &OwnedRequest) -> Result<RequestOutcome, Error> {
        let ((queue, job), started_at) = (request.spec.queue_and_job(), Instant::now());
        let handle = &self.queues[queue as usize];
        if request.operation == Queue::PUSH {
            handle.push([&job.to_be_bytes()[..], &request.value].concat()).await?;
            let (intended_at, time) = (request.started_at, started_at..Instant::now());
            self.record(Event::Push(JobEvent { job, queue, intended_at, time }));
        } else if let Some(job) = handle.try_claim().await? {
            self.deliver(queue, job, started_at).await?;
        } else {
            return Ok(RequestOutcome::Empty);
        }
        Ok(RequestOutcome::Success)
    }

    fn record(&self, event: Event) {
        self.events.send(event).expect("the receiver outlives the load");
    }
}

impl StoreClient for QueueClient {
    fn execute(&mut self, requests: &mut [OwnedRequest]) -> Vec<Result<RequestOutcome, String>> {
        run_all(self.style, requests.iter().map(|it| self.call(it)))
    }
}
