//! Empties the queues of a workload before a run, and reads the remaining jobs after it.

use std::time::{Duration, Instant};
use std::{io, thread};

use gridkv_core::resp::Value;

use super::address::Address;
use super::probe::Probe;
use crate::drivers::TargetError;
use crate::interrupt;
use crate::jobs::JobHistory;
use crate::workload::{Job, Queue};

const RETRY_BACKOFF: Duration = Duration::from_millis(100);
/// Long enough for a failover by Sentinel with its default settings.
const RETRY_TIME_MAX: Duration = Duration::from_secs(60);

/// The queues on a target.
pub(super) struct Queues<'a> {
    pub(super) address: &'a Address,
    pub(super) kind: &'static Queue,
    pub(super) count: u64,
    /// How long to retry after all servers have failed.
    pub(super) reconnect_for: Duration,
}

impl Queues<'_> {
    pub(super) fn reset(&self) -> Result<(), TargetError> {
        self.for_each(|probe, queue| {
            call(probe, Queue::DELETE, queue, &Job::default())?;
            self.create(probe, queue)
        })
    }

    /// Adds the jobs that are still in the store to `history`.
    pub(super) fn read_into(&self, history: &mut JobHistory) -> Result<(), TargetError> {
        self.for_each(|probe, queue| {
            // The server may have lost the consumer group.
            self.create(probe, queue)?;
            history.claimed.extend(read_all(probe, self.kind.read_claimed, queue)?);
            history.waiting.extend(read_all(probe, self.kind.read_waiting, queue)?);
            Ok(())
        })
    }

    fn create(&self, probe: &mut Probe, queue: u64) -> io::Result<()> {
        self.kind.create.map_or(Ok(()), |it| call(probe, it, queue, &Job::default()).map(drop))
    }

    /// Runs `work` for each queue, on the first ready server on which it succeeds.
    fn for_each(
        &self,
        mut work: impl FnMut(&mut Probe, u64) -> io::Result<()>,
    ) -> Result<(), TargetError> {
        let Address { endpoints, readiness, .. } = self.address;
        let deadline = Instant::now() + self.reconnect_for.min(RETRY_TIME_MAX);
        let (mut next, mut source) = (0, io::Error::other("no server is ready"));
        loop {
            for endpoint in (0..endpoints.len()).filter(|it| readiness.is_ready(*it)) {
                let probe = Probe::open(self.address, endpoint).map_err(io::Error::other);
                let result = probe.and_then(|mut probe| {
                    (next..self.count).try_for_each(|it| work(&mut probe, it).map(|()| next += 1))
                });
                let Err(error) = result else { return Ok(()) };
                source = error;
            }
            if interrupt::is_set() || Instant::now() >= deadline {
                return Err(TargetError::Queues { target: self.address.name(), source });
            }
            thread::sleep(RETRY_BACKOFF);
        }
    }
}

fn call(probe: &mut Probe, command: &str, queue: u64, job: &Job) -> io::Result<Vec<Job>> {
    let arguments = job.arguments(command, queue);
    match &probe.pipeline(&[arguments.iter().map(Vec::as_slice).collect()])?[0] {
        Value::Error(text) if !text.starts_with(b"BUSYGROUP") => {
            Err(io::Error::other(text.escape_ascii().to_string()))
        }
        reply => Ok(Job::all_in(reply)),
    }
}

fn read_all(probe: &mut Probe, command: &str, queue: u64) -> io::Result<Vec<u64>> {
    let (mut numbers, mut cursor) = (Vec::new(), Job { id: b"0".into(), ..Job::default() });
    loop {
        let mut jobs = call(probe, command, queue, &cursor)?;
        numbers.extend(jobs.iter().map(|it| it.number));
        let Some(last) = jobs.pop() else { return Ok(numbers) };
        cursor = Job { number: numbers.len() as u64, ..last };
    }
}
