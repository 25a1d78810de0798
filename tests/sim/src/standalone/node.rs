//! The cores of the standalone node, with their mailboxes, disks and injected faults.

use std::cell::Cell;
use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use fastrand::Rng;
use gridkv_cluster::model::token::database::Database;
use gridkv_cluster::{Instant, Now, WallTime};
use gridkv_core::account::WorkBudget;
use gridkv_core::clock::ManualClock;
use gridkv_core::exec::job::Job;
use gridkv_core::machine::Submission;
use gridkv_core::machine::core_forwarding::Mail;
use gridkv_core::machine::{Core, CoreOutput, CoreSetup};
use gridkv_core::session::{Session, deliver_owned_part, deliver_part, publish_attached};
use gridkv_core::shard::{Layout, Shard, ShardOptions};
use gridkv_storage::backend::RecoveryPoint;
use gridkv_storage::disk::{Disk as _, Faults, SimulatedDisk};
use gridkv_storage::file::FileStorage;
use gridkv_storage::{Durability, Eviction, MemoryStorage, Options, Storage, Tombstones};

use super::history::History;
use super::host::{CoreHost, VALUE_BYTES_MAX};
use crate::report::Report;
use crate::scarcity::Scarcity;
use crate::workloads::shared_reads::SharedReads;
use crate::world::store;
use crate::world::stream::stream;

/// Simulated time between two event loop iterations.
const TICK: Duration = Duration::from_micros(100);

#[derive(Clone, Copy, Debug)]
pub(super) struct NodeOptions {
    seed: u64,
    pub(super) layout: Layout,
    pub(super) has_disks: bool,
    pub(super) evicts: bool,
    pub(super) has_expiry: bool,
    pub(super) has_flushes: bool,
    /// The database that a flush removes, or `None` for all.
    pub(super) flushed_database: Option<Database>,
    has_disk_faults: bool,
    /// Number of process lifetimes with faults enabled.
    pub(super) lifetime_count: usize,
    pub(super) client_count: usize,
    pub(super) group_count: usize,
    /// Number of write-once keys.
    pub(super) filler_count: usize,
    cache_bytes_max: u64,
    /// Maximum number of batches in flight from one core to another.
    mail_count_max: usize,
    /// Simulated duration of each piece of timed work. A nonzero value makes transactions yield.
    clock_step: Duration,
    /// The free space of each disk after the initial load, unless it is unlimited.
    free_disk_bytes: Option<u64>,
    /// The size of the largest values. The largest choice exceeds a segment.
    pub(super) value_bytes: usize,
    /// No request starts on a core while this many bytes of requests wait there.
    waiting_bytes_max: usize,
    /// No request of a client is served while it has this many bytes of unread replies.
    output_limit: usize,
}

impl NodeOptions {
    pub(super) fn from_seed(seed: u64) -> Self {
        let mut rng = stream(seed, "standalone options");
        let has_disks = rng.u8(..3) > 0;
        Self {
            seed,
            layout: Layout { core_count: rng.usize(1..=4), shard_count: rng.u16(1..=6) },
            has_disks,
            evicts: !has_disks && rng.bool(),
            has_expiry: rng.u8(..3) == 0,
            has_flushes: rng.u8(..3) == 0,
            flushed_database: crate::flushed_database(seed),
            has_disk_faults: has_disks && rng.bool(),
            lifetime_count: if has_disks { rng.usize(1..=3) } else { 1 },
            client_count: rng.usize(2..=8),
            group_count: rng.usize(1..=4),
            filler_count: [10, 60, 300][rng.usize(..3)],
            cache_bytes_max: [0, 4 << 10, 1 << 20][rng.usize(..3)],
            mail_count_max: [1, 1_000][rng.usize(..2)],
            clock_step: Duration::from_micros([0, 500][rng.usize(..2)]),
            free_disk_bytes: rng.bool().then(|| rng.u64(..2 << 20)),
            value_bytes: [3_000, 3_000, 30_000, 100_000, 200_000][rng.usize(..5)],
            waiting_bytes_max: [1, usize::MAX][rng.usize(..2)],
            output_limit: [64 << 10, 64 << 20][rng.usize(..2)],
        }
    }
}

pub(super) enum Envelope {
    Mail(Mail),
    Job(Box<dyn Job>),
    /// The sender has stopped.
    Stopped,
}

pub(super) struct Node {
    pub(super) options: NodeOptions,
    /// `None` for a core that has stopped.
    pub(super) cores: Vec<Option<CoreHost>>,
    /// Indexed by core. They remain after their core has stopped.
    pub(super) shared_reads: Vec<SharedReads>,
    pub(super) disks: Vec<SimulatedDisk>,
    /// The size of each disk, unless it is unlimited. A restart frees no space.
    capacities: Vec<Option<u64>>,
    /// Mailboxes, indexed by receiver and sender.
    pub(super) mailboxes: Vec<Vec<VecDeque<Envelope>>>,
    /// The sessions of the current clients, by connection.
    pub(super) sessions: BTreeMap<u64, Session<CoreHost>>,
    pub(super) connection_count: u64,
    pub(super) now: Now,
    pub(super) iteration_count: u64,
    pub(super) mail_count: u64,
    /// The iteration in which a client last received a reply.
    pub(super) last_reply_at: u64,
    pub(super) has_faults: bool,
    pub(super) is_in_snapshot: bool,
    pub(super) rng: Rng,
    pub(super) history: History,
    pub(super) report: Report,
}

impl Node {
    pub(super) fn new(options: NodeOptions) -> Self {
        let mut rng = stream(options.seed, "standalone node");
        let disks = (0..options.layout.shard_count).filter(|_| options.has_disks);
        let mut node = Self {
            options,
            cores: Vec::new(),
            shared_reads: Vec::new(),
            disks: disks.map(|_| SimulatedDisk::new(rng.u64(..), Faults::NONE)).collect(),
            capacities: vec![None; options.layout.shard_count.into()],
            mailboxes: Vec::new(),
            sessions: BTreeMap::new(),
            connection_count: 0,
            now: Now::new(Instant::ZERO, WallTime::from_millis(1_700_000_000_000)),
            iteration_count: 0,
            mail_count: 0,
            last_reply_at: 0,
            has_faults: false,
            is_in_snapshot: false,
            rng,
            history: History::new(&options),
            report: Report::default(),
        };
        node.start();
        node
    }

    fn start(&mut self) {
        let layout = self.options.layout;
        let shards = ShardOptions {
            token_key: crate::token_key(),
            durability: Durability::Commit,
            value_bytes_max: VALUE_BYTES_MAX,
            longest_value: Arc::default(),
            sequencer: Arc::default(),
            memory_budget: Arc::default(),
            changed_keys: Rc::default(),
        };
        let scripts = Rc::default();
        let core = |id| {
            let stores = layout.shards_of(id).map(|index| self.open_store(index)).collect();
            let clock =
                Rc::new(ManualClock { step: self.options.clock_step, ..ManualClock::default() });
            let core = Core::new(CoreSetup {
                id,
                layout,
                stores,
                shards: shards.clone(),
                waiting_bytes_max: self.options.waiting_bytes_max,
                clock,
                replication: None,
            });
            let longest_value = Arc::clone(&shards.longest_value);
            Some(CoreHost::new(
                core,
                Rc::clone(&scripts),
                longest_value,
                self.options.output_limit,
                self.now,
            ))
        };
        self.cores = (0..layout.core_count).map(core).collect();
        if !self.recover() {
            self.report.count("crashes in recovery");
            self.disks.iter().for_each(SimulatedDisk::crash);
            return self.start();
        }
        let working_memory = Arc::default();
        for core in self.cores.iter_mut().flatten() {
            core.budget().working_memory().replace(Arc::clone(&working_memory));
            Scarcity::from_seed(self.rng.u64(..)).apply(core);
        }
        self.shared_reads =
            self.cores.iter_mut().flatten().map(|core| SharedReads::open(core)).collect();
        let inbox = |_| (0..layout.core_count).map(|_| VecDeque::new()).collect();
        self.mailboxes = (0..layout.core_count).map(inbox).collect();
        self.is_in_snapshot = false;
    }

    /// Rolls the shards back to their recovery point. Returns false if the machine crashes meanwhile.
    fn recover(&mut self) -> bool {
        self.cores.iter_mut().flatten().for_each(|core| core.shards.set_now(self.now.wall));
        let mut shards: Vec<_> =
            self.cores.iter_mut().flatten().flat_map(|it| it.shards.stores()).collect();
        let all: Vec<_> = shards.iter_mut().map(|it| it.read_markers()).collect();
        let (point, has_crashed) = (RecoveryPoint::of(&all), Cell::new(false));
        let run_disk = &mut || {
            self.now.at = self.now.at + TICK;
            has_crashed.set(self.rng.u8(..64) == 0);
            if has_crashed.get() { Err(io::ErrorKind::Interrupted.into()) } else { Ok(self.now.at) }
        };
        let is_done = shards.iter_mut().zip(&all).all(|(shard, own)| {
            let has_undone = shard.roll_back(point, own, run_disk);
            has_undone.map(|it| self.report.add("rollbacks", it.into())).is_ok()
        }) && shards
            .iter_mut()
            .zip(&all)
            .all(|(it, own)| it.retire_recovered(point, own, run_disk));
        assert_ne!(is_done, has_crashed.get(), "recovery failed on working disks");
        for (shard, own) in shards.into_iter().zip(&all).filter(|_| is_done) {
            shard.resume_flushes().expect("the disks work during recovery");
            shard.delete_lanes(own);
        }
        is_done
    }

    fn open_store(&self, index: u16) -> Box<dyn Storage> {
        let shard =
            store::Shard { index, count: self.options.layout.shard_count, has_local_key: false };
        let options =
            Options { tombstones: Tombstones::Drop, ..store::options(shard, self.options.seed) };
        let Some(disk) = self.disks.get(usize::from(index)) else {
            return Box::new(MemoryStorage::new(&options));
        };
        let setup = store::setup(self.options.cache_bytes_max, Durability::Commit);
        let opened = FileStorage::open(disk.clone(), setup, &options, self.now.wall);
        Box::new(opened.expect("a store opens after a crash").0)
    }

    /// Stops injecting faults, then crashes and restarts the machine. An in-memory node is not
    /// restarted, because it would simply lose its data.
    pub(super) fn restart(&mut self) {
        self.has_faults = false;
        let shards = self.cores.iter().flatten().flat_map(|core| core.shards.iter());
        self.report.add("evictions", shards.map(|shard| shard.stats().evicted_count).sum());
        if self.options.has_disks {
            for (disk, &capacity_bytes) in self.disks.iter().zip(&self.capacities) {
                disk.crash();
                disk.set_faults(Faults { capacity_bytes, ..Faults::NONE });
            }
            self.start();
        }
    }

    /// Gives the disks their final sizes.
    pub(super) fn limit_disks(&mut self) {
        for (disk, capacity) in self.disks.iter().zip(&mut self.capacities) {
            let used_bytes: u64 = disk.files().iter().map(|(_, bytes)| bytes).sum();
            *capacity = self.options.free_disk_bytes.map(|bytes| used_bytes + bytes);
            disk.set_faults(Faults { capacity_bytes: *capacity, ..Faults::NONE });
        }
    }

    pub(super) fn start_faults(&mut self) {
        self.has_faults = true;
        let shards = self.cores.iter_mut().flatten().flat_map(|core| core.shards.iter_mut());
        let shards: Vec<_> = shards.collect();
        let bytes = shards.iter().map(|shard| shard.stats().memory_bytes + 2_000).sum();
        let policy = [Eviction::Random, Eviction::Lfu, Eviction::Refuse][self.rng.usize(..3)];
        for shard in shards {
            shard.set_memory_limit(self.options.evicts.then_some(bytes), policy);
            shard.set_cache_limit(
                self.options.cache_bytes_max * u64::from(self.options.layout.shard_count),
            );
        }
    }

    pub(super) fn core(&mut self, id: usize) -> &mut CoreHost {
        self.cores[id].as_mut().expect("the core is running")
    }

    pub(super) fn random_core(&mut self) -> usize {
        loop {
            let id = self.rng.usize(..self.cores.len());
            if self.cores[id].is_some() {
                return id;
            }
        }
    }

    /// Chooses a core and delivers some of its messages. Returns `None` if the machine crashes.
    pub(super) fn begin_iteration(&mut self) -> Option<usize> {
        self.iteration_count += 1;
        self.now.at = self.now.at + TICK;
        if self.iteration_count.is_multiple_of(10) {
            self.now.wall = self.now.wall + TICK * 10;
        }
        if self.has_faults {
            self.inject_fault()?;
        }
        let (id, now) = (self.random_core(), self.now);
        let spent =
            if self.has_faults && self.rng.u8(..8) == 0 { WorkBudget::PER_ITERATION } else { 0 };
        let core = self.core(id);
        core.now = now;
        core.shards.set_now(now.wall);
        core.budget().reset();
        core.budget().add(spent);
        for from in 0..self.cores.len() {
            while self.rng.u8(..4) > 0
                && let Some(envelope) = self.mailboxes[id][from].pop_front()
            {
                self.deliver(from, id, envelope);
            }
        }
        Some(id)
    }

    fn deliver(&mut self, from: usize, to: usize, envelope: Envelope) {
        let core = self.core(to);
        match envelope {
            Envelope::Job(job) => core.submit(Submission::Job(job)),
            Envelope::Stopped => core.on_core_stopped(from),
            Envelope::Mail(Mail::Transactions(steps)) => _ = core.on_transaction_batch(steps),
            Envelope::Mail(Mail::Requests(mut batch)) => {
                core.serve_batch(&mut batch);
                if batch.remaining() > 0 {
                    self.mailboxes[to][from].push_front(Envelope::Mail(Mail::Requests(batch)));
                } else {
                    core.recycle(Mail::Requests(batch));
                }
            }
            Envelope::Mail(Mail::Replies(batch)) => {
                for reply in batch.iter() {
                    let slot = self.core(to).match_reply(&reply);
                    let host = self.cores[to].as_mut().expect("the core is running");
                    match (self.sessions.get_mut(&slot.connection), reply.value) {
                        (Some(session), Some(value)) => {
                            session.deliver_value(host, slot.sequence, value.clone());
                        }
                        (session, _) => {
                            deliver_part(host, session, slot.sequence, reply.part, reply.bytes);
                        }
                    }
                }
                self.core(to).recycle(Mail::Replies(batch));
            }
        }
    }

    /// Runs the core, delivers its replies, and posts its messages to the other cores.
    pub(super) fn end_iteration(&mut self, id: usize) {
        let now = self.now;
        if self.options.has_expiry && self.rng.u8(..16) == 0 {
            self.core(id).collect_expired(now, 16);
        }
        self.shared_reads[id].check_next_key(self.cores[id].as_mut().expect("the core is running"));
        self.core(id).run_iteration(now);
        while let Some(output) = self.core(id).poll_output() {
            self.execute(id, output);
        }
        self.cores[id].as_mut().expect("the core is running").post(|to, mail| {
            if self.mailboxes[to][id].len() >= self.options.mail_count_max {
                return Some(mail);
            }
            self.mail_count += 1;
            self.mailboxes[to][id].push_back(Envelope::Mail(mail));
            None
        });
        for stopped in (0..self.cores.len()).filter(|id| self.cores[*id].is_none()) {
            self.mailboxes[stopped].iter_mut().for_each(VecDeque::clear);
        }
    }

    fn execute(&mut self, id: usize, output: CoreOutput) {
        let host = self.cores[id].as_mut().expect("the core is running");
        match output {
            CoreOutput::ReplyPart(slot, part, bytes) => {
                let session = self.sessions.get_mut(&slot.connection);
                deliver_owned_part(host, session, slot.sequence, part, bytes);
            }
            CoreOutput::Reply(slot, mut reply) => {
                let (session, host) = self.session_on(slot.connection, id);
                reply.truncate(publish_attached(host, Some(session), &reply).len());
                session.deliver_chunks(host, slot.sequence, vec![reply]);
            }
            CoreOutput::Remainder(slot, rest) => {
                self.report.add("remainders of merged requests", 1);
                self.session(slot.connection).on_remainder(slot, rest);
            }
            CoreOutput::HoldResolved(connection) => {
                if let Some(session) = self.sessions.get_mut(&connection) {
                    session.awaited_hold = None;
                }
            }
            CoreOutput::Replication(_) => unreachable!("the node is standalone"),
        }
    }

    pub(super) fn session(&mut self, connection: u64) -> &mut Session<CoreHost> {
        self.sessions.get_mut(&connection).expect("the connection is open")
    }

    /// Returns a session together with its core.
    pub(super) fn session_on(
        &mut self,
        connection: u64,
        core: usize,
    ) -> (&mut Session<CoreHost>, &mut CoreHost) {
        let session = self.sessions.get_mut(&connection).expect("the connection is open");
        (session, self.cores[core].as_mut().expect("the core is running"))
    }

    fn is_disk_full(&self) -> bool {
        self.cores.iter().flatten().flat_map(|core| core.shards.iter()).any(Shard::is_disk_full)
    }

    /// Randomly injects a fault. Returns `None` if the machine crashes.
    fn inject_fault(&mut self) -> Option<()> {
        match self.rng.u32(..20_000) {
            // Stopping a core would resolve a deadlock before it is detected.
            0..6 if self.iteration_count > self.last_reply_at + 500 => {}
            0..4 if self.options.has_disks => {
                self.report.count("crashes");
                return None;
            }
            // Recovery needs space too.
            30..60 if self.is_disk_full() && self.iteration_count <= self.last_reply_at + 500 => {
                self.report.count("crashes on a full disk");
                return None;
            }
            4..6 if self.cores.iter().flatten().count() > 1 => {
                self.report.count("stopped cores");
                if !self.options.has_disks {
                    self.history.on_core_stopped();
                }
                let id = self.random_core();
                self.cores[id] = None;
                self.mailboxes.iter_mut().for_each(|inbox| inbox[id].push_back(Envelope::Stopped));
            }
            10..30 => {
                self.report.count("clock jumps");
                // As in Redis, a backward clock jump revives expired keys that have not been freed
                // yet.
                let back = if self.options.has_expiry { 0 } else { self.rng.u64(..2_000) };
                self.now.wall =
                    WallTime::from_millis(self.now.wall.as_millis() + self.rng.u64(..1_000) - back);
            }
            100..160 if self.options.has_disk_faults => {
                let faults = match self.rng.u8(..10) {
                    0 | 1 => Faults { slow_operation: 0.1, ..Faults::NONE },
                    2 | 3 => Faults {
                        capacity_bytes: Some(0),
                        is_copy_on_write: self.rng.bool(),
                        ..Faults::NONE
                    },
                    4 => Faults { read_failure: 0.2, ..Faults::NONE },
                    5 => Faults { sync_failure: 0.05, write_failure: 0.05, ..Faults::NONE },
                    _ => Faults::NONE,
                };
                let index = self.rng.usize(..self.disks.len());
                let capacity_bytes = faults.capacity_bytes.or(self.capacities[index]);
                self.disks[index].set_faults(Faults { capacity_bytes, ..faults });
            }
            _ => {}
        }
        Some(())
    }
}
