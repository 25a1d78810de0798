//! Job queue workloads.
//!
//! A `push` adds a numbered job. A `pop` claims the oldest job and then acknowledges it, as the
//! reliable queue libraries do. A job whose reply is lost thus stays in the store, and only the
//! store can lose one.
//!
//! Pops are either part of the mix or made by consumers, each of which blocks on one queue. A
//! sorted set has no blocking move, so its consumers wait on a list of signals, as BullMQ's do. The
//! timeout of 0.1 s only lets a consumer notice the end of the run.

use gridkv_core::resp::{Value, encode_command};

use super::{CustomCommand, Operation};

const JOB_PREFIX: &str = "job:";

/// Moves the first member of one sorted set to another.
const CLAIM_SCRIPT: &str = "local job = redis.call('ZPOPMIN', KEYS[1])[1] \
    if job then redis.call('ZADD', KEYS[2], 0, job) end return job";

/// The commands of one kind of queue. Arguments that start with `$` are placeholders, and `; `
/// separates the commands of one request.
#[derive(Debug, PartialEq, Eq)]
pub struct Queue {
    pub(crate) name: &'static str,
    /// Prepares a queue. It fails with `BUSYGROUP` if that has been done.
    pub(crate) create: Option<&'static str>,
    /// The push and the claim without consumers.
    polling: [&'static str; 2],
    /// The push and the claim with consumers.
    blocking: [&'static str; 2],
    pub(crate) acknowledge: &'static str,
    /// Read up to 100 claimed or waiting jobs, from the index `$number` or after `$id`.
    pub(crate) read_claimed: &'static str,
    pub(crate) read_waiting: &'static str,
}

static QUEUES: [Queue; 3] = [
    Queue {
        name: "queue-list",
        create: None,
        polling: ["RPUSH $queue $job", "LMOVE $queue $claimed LEFT RIGHT"],
        blocking: ["RPUSH $queue $job", "BLMOVE $queue $claimed LEFT RIGHT 0.1"],
        acknowledge: "LREM $claimed -1 $job",
        read_claimed: "LRANGE $claimed $number $number+99",
        read_waiting: "LRANGE $queue $number $number+99",
    },
    Queue {
        name: "queue-zset",
        create: None,
        polling: ["ZADD $queue $number $job", "EVAL $script 2 $queue $claimed"],
        blocking: [
            "MULTI; ZADD $queue $number $job; RPUSH $signals 1; EXEC",
            "BLPOP $signals 0.1; EVAL $script 2 $queue $claimed",
        ],
        acknowledge: "ZREM $claimed $job",
        read_claimed: "ZRANGE $claimed $number $number+99",
        read_waiting: "ZRANGE $queue $number $number+99",
    },
    Queue {
        name: "queue-stream",
        create: Some("XGROUP CREATE $queue group 0 MKSTREAM"),
        polling: [
            "XADD $queue * data $job",
            "XREADGROUP GROUP group worker COUNT 1 STREAMS $queue >",
        ],
        blocking: [
            "XADD $queue * data $job",
            "XREADGROUP GROUP group worker COUNT 1 BLOCK 100 STREAMS $queue >",
        ],
        acknowledge: "XACK $queue group $id",
        read_claimed: "XREADGROUP GROUP group worker COUNT 100 STREAMS $queue $id",
        read_waiting: "XREADGROUP GROUP group worker COUNT 100 STREAMS $queue >",
    },
];

impl Queue {
    /// The maximum number of queues of a workload.
    pub(crate) const COUNT_MAX: u64 = 16;
    pub(crate) const PUSH: Operation = Operation::Command(0);
    pub(crate) const POP: Operation = Operation::Command(1);
    pub(crate) const DELETE: &str = "DEL $queue $claimed $signals";

    pub(crate) fn from_name(name: &str) -> Option<&'static Self> {
        QUEUES.iter().find(|it| it.name == name)
    }

    /// Returns the requests that push and claim a job.
    pub(crate) const fn push_and_claim(&self, consumer_count: usize) -> [&'static str; 2] {
        if consumer_count > 0 { self.blocking } else { self.polling }
    }

    /// Describes [`Queue::PUSH`] and [`Queue::POP`] for `--mix` and for reports.
    pub(crate) fn commands(&self, consumer_count: usize) -> Vec<CustomCommand> {
        let [push, claim] = self.push_and_claim(consumer_count);
        let pop = format!("{claim}; {}", self.acknowledge);
        vec![CustomCommand::label("push", push), CustomCommand::label("pop", &pop)]
    }
}

/// The values for the placeholders of a command.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Job {
    pub(crate) number: u64,
    /// `job:NUMBER:` and the payload.
    pub(crate) body: Vec<u8>,
    /// The ID of a stream entry.
    pub(crate) id: Vec<u8>,
}

impl Job {
    pub(super) fn new(number: u64, payload: &[u8]) -> Self {
        let body = [format!("{JOB_PREFIX}{number}:").as_bytes(), payload].concat();
        Self { number, body, id: Vec::new() }
    }

    /// Returns the jobs in a reply of any shape.
    pub(crate) fn all_in(reply: &Value) -> Vec<Self> {
        fn strings(value: &Value) -> Vec<&[u8]> {
            match value {
                Value::Bulk(bytes) => vec![bytes],
                Value::Array(items) => items.iter().flat_map(strings).collect(),
                Value::Map(pairs) => pairs.iter().flat_map(|(_, it)| strings(it)).collect(),
                _ => Vec::new(),
            }
        }
        let strings = strings(reply);
        let parse = |(at, body): (usize, &&[u8])| {
            let digits =
                body.strip_prefix(JOB_PREFIX.as_bytes())?.split(|it| *it == b':').next()?;
            let number = str::from_utf8(digits).ok()?.parse().ok()?;
            // In a stream entry, the ID and the name of the field precede the job.
            let id = at.checked_sub(2).map(|at| strings[at].to_vec()).unwrap_or_default();
            Some(Self { number, body: body.to_vec(), id })
        };
        strings.iter().enumerate().filter_map(parse).collect()
    }

    /// Returns the arguments of a command of [`Queue`] for this job and the queue with this index.
    pub(crate) fn arguments(&self, command: &str, queue: u64) -> Vec<Vec<u8>> {
        let substitute = |word| match word {
            "$queue" => format!("key:{{queue{queue}}}").into_bytes(),
            "$claimed" => format!("key:{{queue{queue}}}:claimed").into_bytes(),
            "$signals" => format!("key:{{queue{queue}}}:signals").into_bytes(),
            "$number" => self.number.to_string().into_bytes(),
            "$number+99" => (self.number + 99).to_string().into_bytes(),
            "$job" => self.body.clone(),
            "$id" => self.id.clone(),
            "$script" => CLAIM_SCRIPT.into(),
            literal => literal.into(),
        };
        command.split(' ').map(substitute).collect()
    }

    /// Appends the commands of a request of [`Queue`] to `out`, and returns their number.
    pub(crate) fn encode(&self, request: &str, queue: u64, out: &mut Vec<u8>) -> usize {
        let mut count = 0;
        for command in request.split("; ") {
            let arguments = self.arguments(command, queue);
            encode_command(out, &arguments.iter().map(Vec::as_slice).collect::<Vec<_>>());
            count += 1;
        }
        count
    }
}
