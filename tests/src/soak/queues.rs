//! Job queues for the soak test, each with one producer and several blocking consumers.
//!
//! | queue | a consumer sends | a job whose reply is lost |
//! |---|---|---|
//! | list | `BLMOVE`, then `LREM` | stays in the second list |
//! | sorted set | `BZPOPMIN` | is gone |
//! | stream | `XREADGROUP BLOCK`, then `XACK` and `XDEL` | stays in the stream |
//!
//! No job may be delivered twice, or after it was rejected. Each consumer receives acknowledged jobs
//! in order. Every acknowledged job is delivered, except one for each pop with an unknown outcome.
//!
//! The consumers of a queue with a *backlog* take only the jobs that exceed it. With a small cache,
//! they therefore read every job from disk.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Mutex, MutexGuard, PoisonError};

use gridkv_core::resp::Value;

use super::monitor::Monitor;
use crate::client::flatten;
use crate::cluster::failover::{CallOutcome, FailoverClient};

/// The size of a job in a queue with a backlog.
const PADDING_BYTES: usize = 1_000;
/// The number of jobs that a producer adds without a pause while the backlog is incomplete.
const BURST_COUNT: usize = 50;

/// The commands of a queue. `JOB` stands for a job's number, and `ID` for its stream ID.
#[derive(Debug)]
struct Commands {
    name: &'static str,
    create: Option<&'static str>,
    add: &'static str,
    take: &'static str,
    finish: &'static [&'static str],
    /// Lists the jobs that were taken but not finished.
    unfinished: Option<&'static str>,
}

static QUEUES: [Commands; 3] = [
    Commands {
        name: "list queue",
        create: None,
        add: "RPUSH shared:{list} #JOB",
        take: "BLMOVE shared:{list} shared:{list}:active LEFT RIGHT 1",
        finish: &["LREM shared:{list}:active 1 #JOB"],
        unfinished: Some("LRANGE shared:{list}:active 0 -1"),
    },
    Commands {
        name: "sorted set queue",
        create: None,
        add: "ZADD shared:sorted JOB #JOB",
        // The short timeout often races with the arrival of a job.
        take: "BZPOPMIN shared:sorted 0.1",
        finish: &[],
        unfinished: None,
    },
    Commands {
        name: "stream queue",
        create: Some("XGROUP CREATE shared:stream group 0 MKSTREAM"),
        add: "XADD shared:stream * job #JOB",
        take: "XREADGROUP GROUP group consumer COUNT 1 BLOCK 1000 STREAMS shared:stream >",
        finish: &["XACK shared:stream group ID", "XDEL shared:stream ID"],
        unfinished: Some("XRANGE shared:stream - +"),
    },
];

/// What the clients of one queue know about its jobs, which are numbered from 1.
#[derive(Debug, Default)]
struct Ledger {
    last_job: u64,
    /// The jobs that were neither delivered nor rejected, and whether each was acknowledged.
    undelivered: BTreeMap<u64, bool>,
    /// The highest job that each consumer has received.
    highest: BTreeMap<usize, u64>,
    unknown_pop_count: usize,
}

impl Ledger {
    fn start_add(&mut self) -> u64 {
        self.last_job += 1;
        self.undelivered.insert(self.last_job, false);
        self.last_job
    }

    fn finish_add(&mut self, job: u64, outcome: &CallOutcome) -> Result<(), String> {
        match outcome {
            CallOutcome::Value(_) => _ = self.undelivered.entry(job).and_modify(|it| *it = true),
            CallOutcome::Refused(error) if self.undelivered.remove(&job).is_none() => {
                return Err(format!("job {job} was delivered, and rejected with `{error}`"));
            }
            CallOutcome::Refused(_) | CallOutcome::Unknown(_) => {}
        }
        Ok(())
    }

    fn deliver(&mut self, consumer: usize, job: u64) -> Result<(), String> {
        let highest = self.highest.entry(consumer).or_default();
        *highest = job.max(*highest);
        match self.undelivered.remove(&job) {
            None => Err(format!("job {job} had already been delivered or rejected")),
            Some(true) if job < *highest => Err(format!("job {job} comes after job {highest}")),
            Some(_) => Ok(()),
        }
    }

    /// Checks for lost jobs once the queue is empty.
    fn check_drained(&self, unfinished: Option<&BTreeSet<u64>>) -> Result<(), String> {
        let missing: BTreeSet<u64> =
            self.undelivered.iter().filter(|it| *it.1).map(|it| *it.0).collect();
        let count = self.unknown_pop_count;
        if missing.len() <= count && unfinished.is_none_or(|it| missing.is_subset(it)) {
            return Ok(());
        }
        Err(format!("{missing:?} are missing after {count} unknown pops; found {unfinished:?}"))
    }
}

/// A queue, shared by the threads of its clients.
#[derive(Debug)]
pub(super) struct Queue {
    commands: &'static Commands,
    /// The number of jobs to keep waiting.
    backlog: usize,
    ledger: Mutex<Ledger>,
}

impl Queue {
    /// Creates one queue of each type.
    pub(super) fn create_all(
        monitor: &Monitor,
        client: &mut FailoverClient,
        backlog: usize,
    ) -> Result<Vec<Self>, String> {
        let queues =
            QUEUES.iter().map(|commands| Self { commands, backlog, ledger: Mutex::default() });
        let queues: Vec<Self> = queues.collect();
        for line in queues.iter().filter_map(|it| Some(it.expand(it.commands.create?, 0))) {
            monitor.wait_for(&line, || match client.try_call_ok(&split(&line)) {
                Err(error) if !error.contains("BUSYGROUP") => Err(error),
                _ => Ok(()),
            })?;
        }
        Ok(queues)
    }

    /// Fills in this queue's keys and a job.
    fn expand(&self, line: &str, job: u64) -> String {
        let line = match self.backlog {
            0 => line.to_owned(),
            _ => line
                .replace("shared:", "shared:backlog:")
                .replace("#JOB", &format!("#JOB{}", "x".repeat(PADDING_BYTES))),
        };
        line.replace("JOB", &job.to_string())
    }

    /// Returns true if consumers should wait for more jobs.
    pub(super) fn lacks_backlog(&self) -> bool {
        self.ledger().undelivered.len() < self.backlog
    }

    fn ledger(&self) -> MutexGuard<'_, Ledger> {
        self.ledger.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn with_name(&self, result: Result<(), String>) -> Result<(), String> {
        result.map_err(|error| format!("{}: {error}", self.commands.name))
    }

    /// Adds a job, or several while the backlog is incomplete.
    pub(super) fn produce(
        &self,
        monitor: &Monitor,
        client: &mut FailoverClient,
    ) -> Result<(), String> {
        for _ in 0..BURST_COUNT {
            let job = self.ledger().start_add();
            let line = self.expand(self.commands.add, job);
            let outcome = monitor.request(client, self.commands.name, &[split(&line)])?;
            self.with_name(self.ledger().finish_add(job, &outcome))?;
            if !self.lacks_backlog() || !matches!(outcome, CallOutcome::Value(_)) {
                break;
            }
        }
        Ok(())
    }

    /// Waits for a job and finishes it. Returns `true` if the wait timed out.
    pub(super) fn consume(
        &self,
        monitor: &Monitor,
        client: &mut FailoverClient,
        consumer: usize,
    ) -> Result<bool, String> {
        let take = self.expand(self.commands.take, 0);
        let outcome = monitor.record("blocking reads", client.call(&split(&take)))?;
        self.ledger().unknown_pop_count += usize::from(matches!(outcome, CallOutcome::Unknown(_)));
        let CallOutcome::Value(reply) = outcome else { return Ok(false) };
        if reply == Value::Null {
            return Ok(true);
        }
        let reply = flatten(&reply);
        let job = jobs_in(&reply).next().ok_or_else(|| format!("`{reply}` is not a job"))?;
        self.with_name(self.ledger().deliver(consumer, job))?;
        let id = reply.split(' ').nth(1).unwrap_or_default();
        for line in self.commands.finish {
            let line = self.expand(line, job).replace("ID", id);
            let outcome = monitor.request(client, self.commands.name, &[split(&line)])?;
            if matches!(&outcome, CallOutcome::Value(count) if *count != Value::Integer(1)) {
                return Err(format!("`{line}` returned {outcome:?}"));
            }
        }
        Ok(false)
    }

    /// Empties the queue and checks that no job was lost. The other clients must have stopped.
    pub(super) fn check(
        &self,
        monitor: &Monitor,
        client: &mut FailoverClient,
    ) -> Result<(), String> {
        let remaining = || self.ledger().undelivered.len();
        monitor.wait_for("an empty queue", || {
            loop {
                let before = remaining();
                match self.consume(monitor, client, 0) {
                    Ok(false) if remaining() < before => {}
                    Ok(false) => return Err(format!("`{}` fails", self.commands.take)),
                    result => return Ok(result),
                }
            }
        })??;
        let list = |line| {
            monitor.wait_for(line, || match client.call(&split(&self.expand(line, 0))) {
                CallOutcome::Value(reply) => Ok(jobs_in(&flatten(&reply)).collect()),
                CallOutcome::Refused(error) | CallOutcome::Unknown(error) => Err(error),
            })
        };
        let unfinished = self.commands.unfinished.map(list).transpose()?;
        self.with_name(self.ledger().check_drained(unfinished.as_ref()))
    }
}

fn split(line: &str) -> Vec<&str> {
    line.split(' ').collect()
}

fn jobs_in(reply: &str) -> impl Iterator<Item = u64> {
    reply.split(' ').filter_map(|word| word.strip_prefix('#')?.trim_end_matches('x').parse().ok())
}

#[cfg(test)]
mod tests {
    use super::*;

    const ADDED: CallOutcome = CallOutcome::Value(Value::Integer(1));
    const REFUSED: CallOutcome = CallOutcome::Refused(String::new());
    const UNKNOWN: CallOutcome = CallOutcome::Unknown(String::new());

    fn ledger(outcomes: &[CallOutcome]) -> Ledger {
        let mut ledger = Ledger::default();
        for outcome in outcomes {
            let job = ledger.start_add();
            ledger.finish_add(job, outcome).unwrap();
        }
        ledger
    }

    #[test]
    fn duplicate_rejected_and_late_jobs_are_detected() {
        let mut ledger = ledger(&[ADDED, UNKNOWN, ADDED, REFUSED]);
        let results = [3, 3, 2, 1, 4].map(|job| ledger.deliver(0, job).is_ok());
        assert_eq!(results, [true, false, true, false, false]);
        let job = ledger.start_add();
        ledger.deliver(0, job).unwrap();
        ledger.finish_add(job, &REFUSED).unwrap_err();
    }

    #[test]
    fn missing_job_needs_an_unknown_pop() {
        let mut ledger = ledger(&[ADDED, UNKNOWN]);
        ledger.check_drained(None).unwrap_err();
        ledger.unknown_pop_count = 1;
        ledger.check_drained(None).unwrap();
        ledger.check_drained(Some(&[2].into())).unwrap_err();
        ledger.check_drained(Some(&[1].into())).unwrap();
    }
}
