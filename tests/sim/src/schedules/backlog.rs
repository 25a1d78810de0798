//! Two job queues with the same key names in two numbered databases. One has a backlog.
//!
//! Its slot has too many records for a digest, so a new leader has to fetch each key that it uses.
//! Like those of BullMQ, the scripts find most of their keys while they run. A job is a hash and a
//! member of a sorted set, both of which count its runs, so a stale or torn record fails a script.

use std::ops::Range;
use std::time::Duration;

use fastrand::Rng;
use gridkv_cluster::model::token::database::Database;
use gridkv_cluster::quorum::Level;
use gridkv_core::acl::User;
use gridkv_core::commands::{databases, slot_transaction, table};
use gridkv_core::exec::transaction::{Args, Transaction};

use super::cluster::Cluster;
use crate::properties::requests_finish_once_faults_stop::{self, Request};
use crate::report::Report;
use crate::world::driver::Core;
use crate::world::effect::Completion;
use crate::world::stream::stream;

/// One in this many seeds runs this workload, which takes much longer than the others.
pub(crate) const PERIOD: u64 = 1_000;
pub(crate) const FIRST_SEED: u64 = 507;
pub(super) const TAGS: Range<u64> = 2 << 16..3 << 16;
/// The jobs of each queue. A slot of more than 4,096 records has no digest.
const JOB_COUNTS: [usize; 2] = [4_200, 20];
/// The batch of a slot leader must fit into one segment of the WAL.
pub(super) const SEGMENT_BYTES: u32 = 2 << 20;
/// Simulated time. Only a request that is stuck reaches it.
const FINISH_TIMEOUT: Duration = Duration::from_secs(120);

/// Each script takes a number of jobs, and returns the number of batches that have run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Script {
    Add,
    RunBatch,
    Audit,
}

impl Script {
    const fn name_and_source(self) -> (&'static str, &'static str) {
        match self {
            Self::Add => ("add", ADD),
            Self::RunBatch => ("run", RUN_BATCH),
            Self::Audit => ("audit", AUDIT),
        }
    }
}

const ADD: &str = "
    for id = 1, tonumber(ARGV[1]) do
        redis.call('hset', 'job:' .. id, 'runs', 0, 'data', string.rep('x', 200))
        redis.call('zadd', 'due', 0, 'job:' .. id)
    end
    return redis.call('incrby', 'batches', 0)";
const RUN_BATCH: &str = "
    for _, job in ipairs(redis.call('zrange', 'due', 0, ARGV[1] - 1)) do
        assert(redis.call('hincrby', job, 'runs', 1) == tonumber(redis.call('zincrby', 'due', 1, job)))
    end
    return redis.call('incr', 'batches')";
const AUDIT: &str = "
    local jobs = redis.call('keys', 'job:*')
    assert(#jobs == tonumber(ARGV[1]) and redis.call('dbsize') == #jobs + 2)
    for _, job in ipairs(jobs) do
        assert(redis.call('hget', job, 'runs') == redis.call('zscore', 'due', job))
    end
    return tonumber(redis.call('get', 'batches'))";

struct Call {
    request: Request,
    script: Script,
    queue: usize,
    /// The highest result that its queue had returned when it started.
    floor: u64,
}

pub(super) struct Backlog {
    rng: Rng,
    databases: Vec<Database>,
    has_faults: bool,
    /// The index of a call is its offset in [`TAGS`].
    calls: Vec<Call>,
}

impl Backlog {
    pub(super) fn new(seed: u64) -> Option<Self> {
        let mut rng = stream(seed, "backlog");
        let databases = rng.choose_multiple(Database::numbered(), JOB_COUNTS.len());
        let backlog = Self { rng, databases, has_faults: false, calls: Vec::new() };
        (seed % PERIOD == FIRST_SEED).then_some(backlog)
    }

    fn start(&mut self, node: usize, core: &mut Core, queue: usize, script: Script) {
        let job_count = match script {
            Script::RunBatch => [1, 100, 1_000][self.rng.usize(..3)],
            Script::Add | Script::Audit => JOB_COUNTS[queue],
        };
        let ((name, source), job_count) = (script.name_and_source(), job_count.to_string());
        let mut keys = Vec::new();
        let mut args = Args::from_slice(&[b"EVAL", source.as_bytes(), b"0", job_count.as_bytes()]);
        let command = table::resolve(args[0], || None).expect("the command is known");
        databases::qualify(self.databases[queue], command, &mut args, &mut keys)
            .expect("the request has no reserved name");
        let (transaction, anchor) = (Transaction::single(command, &args), args[3]);
        let args = slot_transaction::encode(&transaction, anchor, &User::default_user(None), None);
        let args: Vec<_> = args.iter().map(AsRef::as_ref).collect();
        assert!(core.request(TAGS.start + self.calls.len() as u64, &args, Level::Quorum));

        let results = self.calls_of(queue).filter_map(|it| it.request.reply.clone()?.ok());
        let floor = results.max().unwrap_or(0);
        let request = Request { name, node, has_met_faults: self.has_faults, reply: None };
        self.calls.push(Call { request, script, queue, floor });
    }

    fn calls_of(&self, queue: usize) -> impl Iterator<Item = &Call> {
        self.calls.iter().filter(move |it| it.queue == queue)
    }

    fn pending(&mut self) -> impl Iterator<Item = &mut Request> {
        self.calls.iter_mut().map(|it| &mut it.request).filter(|it| it.reply.is_none())
    }

    pub(super) fn complete(&mut self, tag: u64, completion: Completion) {
        let Completion::Command(reply) = completion else { unreachable!("scripts are commands") };
        let reply = reply.map(|reply| {
            let reply = String::from_utf8_lossy(&reply);
            let number = reply.strip_prefix(':').and_then(|it| it.trim_end().parse().ok());
            number.unwrap_or_else(|| panic!("a script fails: {reply}"))
        });
        if let Err(error) = &reply {
            assert!(!error.starts_with("ERR"), "a script fails: {error}");
        }
        let previous = self.calls[(tag - TAGS.start) as usize].request.reply.replace(reply);
        assert!(previous.is_none(), "a request completes twice");
    }

    pub(super) fn abandon(&mut self, node: usize) {
        for request in self.pending().filter(|it| it.node == node) {
            request.reply = Some(Err("UNKNOWN the node has crashed".to_owned()));
        }
    }

    /// Checks that each acknowledged batch has run once, and no rejected batch has.
    pub(super) fn check(&self, report: &mut Report) {
        for (index, Call { request, script, queue, floor }) in self.calls.iter().enumerate() {
            let Some(Ok(result)) = request.reply else {
                report.count("operations: scripts that failed in a fault");
                continue;
            };
            let may_have_run = |it: &&Call| {
                let error = it.request.reply.as_ref().and_then(|it| it.as_ref().err());
                it.script == Script::RunBatch && error.is_none_or(|it| it.starts_with("UNKNOWN"))
            };
            let min = floor + u64::from(*script == Script::RunBatch);
            let max = self.calls_of(*queue).filter(may_have_run).count() as u64;
            let is_possible = (min..=max).contains(&result);
            assert!(is_possible, "a batch is lost or repeated: {index} {request:?}, {min}..={max}");
            report.count("checked: scripts");
        }
    }
}

impl Cluster {
    fn backlog(&mut self) -> &mut Backlog {
        self.workload.backlog.as_mut().expect("the run has a backlog")
    }

    fn start_script(&mut self, node: usize, queue: usize, script: Script) {
        self.drive(node, |core, _, workload| {
            workload.backlog.iter_mut().for_each(|it| it.start(node, core, queue, script));
        });
    }

    /// Runs a script for each queue through each of `nodes`, all at once and without faults.
    fn finish_scripts(&mut self, nodes: &[usize], script: Script) {
        for queue in 0..JOB_COUNTS.len() {
            nodes.iter().for_each(|node| self.start_script(*node, queue, script));
        }
        self.run_until(self.now + FINISH_TIMEOUT, |cluster| {
            let mut calls = cluster.workload.backlog.iter().flat_map(|it| &it.calls);
            calls.all(|it| it.request.reply.is_some())
        });
        for call in &self.backlog().calls {
            requests_finish_once_faults_stop::check(&call.request);
        }
    }

    /// Fills the queues before the faults start.
    pub(super) fn add_backlog(&mut self) {
        self.without_loss(|cluster| cluster.finish_scripts(&[0], Script::Add));
        self.backlog().has_faults = true;
    }

    /// Runs a batch of jobs during the faults, unless the node's worker is busy.
    pub(super) fn use_backlog(&mut self, node: usize) {
        if self.backlog().pending().all(|it| it.node != node) {
            let queue = usize::from(self.backlog().rng.u8(..4) == 0);
            self.start_script(node, queue, Script::RunBatch);
        }
    }

    /// Uses the backlog after a last fault, which leaves cold caches and no leader.
    pub(super) fn finish_backlog(&mut self) {
        self.backlog().has_faults = false;
        self.without_loss(|cluster| {
            for script in [Script::RunBatch, Script::Audit] {
                let members = cluster.restart_members(FINISH_TIMEOUT);
                let chosen = cluster.backlog().rng.choose_multiple(members, 2);
                cluster.finish_scripts(&chosen, script);
            }
        });
    }
}
