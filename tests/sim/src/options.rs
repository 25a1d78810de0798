//! The options of a run. Each run enables a random subset of the faults, at random rates, so that a
//! bug masked by one kind of fault shows up in the runs without it (Groce et al., "Swarm Testing",
//! 2012).

use std::time::Duration;

use fastrand::Rng;
use gridkv_cluster::quorum::Level;
use gridkv_storage::Durability;

pub use crate::world::mail::Options as Mail;
use crate::world::stream::stream;

/// Lower seeds have no shortages, because many mutants depend on their events.
pub(crate) const FIRST_SHORTAGE_SEED: u64 = 48;

/// The storage backend of the nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Backend {
    /// In memory. A node loses its data when it stops.
    Memory,
    /// In the write-ahead log, on simulated disks.
    File,
}

/// The mean interval between faults of one kind, or `None` if the fault is disabled.
pub type MeanInterval = Option<Duration>;

/// The mean interval of each kind of fault.
#[derive(Clone, Copy, Debug, Default)]
pub struct Faults {
    /// A process crashes. If it has a disk, its machine sometimes crashes with it.
    pub crash: MeanInterval,
    /// A node loses its disk.
    pub erase: MeanInterval,
    /// A node is paused.
    pub pause: MeanInterval,
    /// Some nodes cannot reach some others.
    pub partition: MeanInterval,
    /// A process is killed and immediately restarted.
    pub bounce: MeanInterval,
    /// A connection breaks.
    pub reset: MeanInterval,
    /// One direction of a connection drops everything, and the endpoints detect that late.
    pub half_open: MeanInterval,
    /// A node's messages are delayed.
    pub stall: MeanInterval,
    /// A node receives no topology messages.
    pub deaf: MeanInterval,
    /// A clock jumps within the allowed drift.
    pub clock_jump: MeanInterval,
    /// A clock jumps far beyond the allowed drift.
    pub wild_jump: MeanInterval,
    /// A disk returns errors for a while.
    pub disk: MeanInterval,
    /// A disk is slow for a while.
    pub slow_disk: MeanInterval,
    /// A disk hangs, or a node's memory is full, for a while.
    pub shortage: MeanInterval,
    /// All data is removed (a flush).
    pub flush: MeanInterval,
    /// A member leaves or dies permanently, and another one joins.
    pub membership_change: MeanInterval,
    /// The disks of a node are replaced by older copies of themselves.
    pub rollback: MeanInterval,
    /// All nodes crash simultaneously.
    pub outage: MeanInterval,
    /// One machine, or all machines, lose power just after a reply.
    pub power_cut: MeanInterval,
    /// A node loses its disk while a peer has missed the latest writes.
    pub missed_writes: MeanInterval,
    /// A cluster-wide backup starts.
    pub backup: MeanInterval,
}

/// Properties of the network.
#[derive(Clone, Copy, Debug)]
pub struct Network {
    /// Minimum delay.
    pub delay_min: Duration,
    /// Maximum delay.
    pub delay_max: Duration,
    /// Lost datagrams per thousand.
    pub loss_permille: u32,
    /// Duplicated datagrams per thousand.
    pub duplicate_permille: u32,
    /// Delayed frames per thousand. A delayed reply holds up the replies behind it, and a delayed
    /// request holds up all requests of its node.
    pub delayed_permille: u32,
    /// Maximum duration of such a delay.
    pub extra_delay_max: Duration,
    /// Maximum pause before a node reconnects.
    pub reconnect_delay_max: Duration,
    /// Corrupted frames per 100,000. Each one breaks its connection.
    pub corruption_per_100k: u32,
}

/// The shard and core layout of a node.
#[derive(Clone, Copy, Debug)]
pub struct Layout {
    /// Number of shards.
    pub shards: u16,
    /// Number of cores that run them.
    pub cores: usize,
}

/// The options of one run.
#[derive(Clone, Debug)]
pub struct Options {
    /// The seed from which all options and events derive.
    pub seed: u64,
    /// Number of nodes.
    pub node_count: usize,
    /// Layout of each node.
    pub layouts: Vec<Layout>,
    /// Properties of the messages between the cores of a node.
    pub mail: Mail,
    /// The replication factor.
    pub replica_count: u8,
    /// The storage backend.
    pub backend: Backend,
    /// The durability level required to acknowledge a write.
    pub durability: Durability,
    /// Duration of the fault phase.
    pub fault_duration: Duration,
    /// If set, faults start immediately, while the cluster is still forming.
    pub has_early_faults: bool,
    /// If set, clients start before all nodes have joined.
    pub has_early_clients: bool,
    /// If set, simultaneous data losses never exceed what a quorum tolerates.
    pub is_within_tolerance: bool,
    /// If set, a majority is tested on its own before all nodes are repaired.
    pub tests_majority: bool,
    /// If set, the run continues long after the last fault.
    pub has_epilogue: bool,
    /// If set, the workload targets rare interleavings.
    pub is_targeted: bool,
    /// If set, the only faults are shortages and slow disks.
    pub has_only_shortages: bool,
    /// If set, nodes start with the previous protocol version and are upgraded at later restarts.
    pub has_upgrades: bool,
    /// If set, nodes often restart with a different address.
    pub has_address_changes: bool,
    /// If set, the nodes are spread over three zones.
    pub has_zones: bool,
    /// If set, the nodes use read leases.
    pub has_read_leases: bool,
    /// Initial number of ring positions per node. With a weight of 1, the nodes own equal ranges.
    pub weight: u16,
    /// Number of clients.
    pub client_count: usize,
    /// Number of keys.
    pub key_count: usize,
    /// Maximum think time of a client between two operations.
    pub think_time_max: Duration,
    /// Maximum value size, in bytes.
    pub value_bytes_max: usize,
    /// Percentage of register operations that are writes, if `is_targeted` is set.
    pub write_percent: u8,
    /// Percentage of reads of linearizable keys that choose a random consistency level.
    pub weak_percent: u8,
    /// If set, some values have an expiry time.
    pub has_expiry: bool,
    /// Maximum tolerated difference between clocks.
    pub drift_max: Duration,
    /// Maximum initial clock offset.
    pub clock_spread: Duration,
    /// Maximum error of a clock's rate, in parts per million.
    pub drift_ppm: u32,
    /// Maximum rate at which a monotonic clock runs fast, in parts per million.
    pub monotonic_ppm: u64,
    /// Time limit of an operation.
    pub request_timeout: Duration,
    /// How long a request waits for a majority.
    pub quorum_timeout: Duration,
    /// Interval between full anti-entropy rounds.
    pub repair_interval: Duration,
    /// Maximum number of slots in an anti-entropy section. Must be a power of two. With sections as
    /// small as those of real nodes, anti-entropy dominates the cost of a run.
    pub section_slots: u16,
    /// True if anti-entropy reads the log of a peer as soon as it lacks one record of it.
    pub has_streams: bool,
    /// The number of busy slots from which on they share batches.
    pub shared_load_min: usize,
    /// Size of a core's sync log, in bytes.
    pub sync_log_bytes: usize,
    /// Cache size of a disk-backed store, in bytes.
    pub cache_bytes_max: u64,
    /// Duration of one disk step.
    pub disk_step: Duration,
    /// Percentage of membership state writes that fail. A failure stops the process.
    pub persist_failure_percent: u8,
    /// Percentage of membership state writes that are slow.
    pub persist_slow_percent: u8,
    /// Properties of the network.
    pub network: Network,
    /// The faults.
    pub faults: Faults,
}

impl Options {
    /// Derives the options from a seed.
    pub fn from_seed(seed: u64) -> Self {
        let rng = &mut stream(seed, "options");
        let node_count = [1, 2, 3, 3, 3, 3, 4, 5, 5, 5, 6, 7][rng.usize(..12)];
        let replica_count = match (rng.u8(..10), node_count) {
            (0, _) | (2.., 1 | 2) => 1,
            (1..8, _) | (_, 3 | 4) => 3,
            _ => 5,
        };
        let backend = if rng.u8(..10) < 7 { Backend::File } else { Backend::Memory };
        let key_count = [3, 6, 12, 30, 80, 200][rng.usize(..6)];
        let delay_min = Duration::from_micros(rng.u64(50..500));
        let drift_max = Duration::from_millis(500);
        // Most runs are short and dense with faults, because most failures appear early.
        let is_short = rng.u8(..6) > 0;
        let faults = draw_faults(rng, backend, if is_short { 5 } else { 1 });
        let is_clock_bad = rng.bool();
        let fault_millis = if is_short { 2_000..9_000 } else { 12_000..60_000 };
        let mut options = Self {
            seed,
            node_count,
            durability: draw_durability(seed),
            layouts: draw_layouts(seed, node_count),
            mail: draw_mail(seed),
            replica_count,
            backend,
            fault_duration: Duration::from_millis(rng.u64(fault_millis)),
            has_early_faults: rng.u8(..5) == 0,
            has_early_clients: rng.u8(..8) == 0,
            is_within_tolerance: stream(seed, "atlas").u8(..5) > 0,
            tests_majority: stream(seed, "majority").u8(..3) == 0,
            has_epilogue: false,
            is_targeted: false,
            has_only_shortages: false,
            has_upgrades: stream(seed, "upgrades").u8(..4) == 0,
            has_address_changes: false,
            has_zones: false,
            has_read_leases: false,
            weight: if stream(seed, "weight").u8(..5) == 0 { 1 } else { 16 },
            client_count: rng.usize(1..=8),
            key_count,
            write_percent: 50,
            weak_percent: 20,
            think_time_max: Duration::from_millis([20, 100, 300, 1_000][rng.usize(..4)]),
            value_bytes_max: [40, 200, 3_000][rng.usize(..3)],
            has_expiry: rng.u8(..4) == 0,
            drift_max,
            clock_spread: if is_clock_bad { drift_max / 3 } else { Duration::ZERO },
            drift_ppm: if is_clock_bad && rng.bool() { 1_000 } else { 0 },
            monotonic_ppm: 0,
            request_timeout: Duration::from_millis(rng.u64(500..3_000)),
            quorum_timeout: draw_quorum_timeout(seed),
            repair_interval: draw_repair_interval(seed),
            section_slots: [256, 2_048, 2_048, 16_384][stream(seed, "sections").usize(..4)],
            has_streams: stream(seed, "streams").usize(..4) == 0,
            shared_load_min: [0, 0, 2, 8][stream(seed, "sharing").usize(..4)],
            sync_log_bytes: if rng.bool() { 64 << 10 } else { 256 << 10 },
            cache_bytes_max: if rng.bool() { 16 << 10 } else { 1 << 20 },
            persist_failure_percent: 0,
            persist_slow_percent: 0,
            disk_step: Duration::from_micros(rng.u64(30..300)),
            network: draw_network(rng, delay_min),
            faults,
        };
        let rng = &mut stream(seed, "keeps");
        options.persist_failure_percent = [0, 0, 0, 5][rng.usize(..4)];
        options.persist_slow_percent = [0, 0, 20][rng.usize(..3)];
        options.draw_targeting();
        options.draw_dependent();
        options
    }

    /// Returns options for single-core nodes with three replicas, accurate clocks and no faults.
    pub(super) fn fault_free(seed: u64, node_count: usize) -> Self {
        Self {
            node_count,
            layouts: vec![Layout { shards: 1, cores: 1 }; node_count],
            replica_count: 3,
            repair_interval: Duration::from_secs(600),
            faults: Faults::default(),
            clock_spread: Duration::ZERO,
            drift_ppm: 0,
            persist_failure_percent: 0,
            persist_slow_percent: 0,
            ..Self::from_seed(seed)
        }
    }

    pub(super) fn has_durable_wal(&self) -> bool {
        self.backend == Backend::File && self.durability == Durability::Commit
    }

    /// Draws the options that depend on earlier ones.
    fn draw_dependent(&mut self) {
        self.draw_changes();
        self.draw_timed_faults();
        self.draw_rollbacks();
        self.draw_epilogue();
        self.draw_address_changes();
        self.draw_leases();
        self.has_zones = stream(self.seed, "zones").u8(..3) == 0;
        self.draw_shortages();
    }

    /// Enables shortages in half of the runs. A third of those have neither other faults nor periodic
    /// repair, which would both hide a replica that does not fetch the writes that it has dropped.
    fn draw_shortages(&mut self) {
        let rng = &mut stream(self.seed, "shortages");
        if self.seed < FIRST_SHORTAGE_SEED || self.faults.rollback.is_some() || rng.bool() {
            return;
        }
        self.has_only_shortages = rng.u8(..3) == 0 && !self.has_epilogue;
        if self.has_only_shortages {
            self.faults = Faults { slow_disk: self.faults.slow_disk, ..Faults::default() };
            self.repair_interval = Duration::from_secs(600);
            self.persist_failure_percent = 0;
            self.tests_majority = false;
        }
        self.faults.shortage = Some(self.fault_duration / rng.u32(2..10));
    }

    /// Enables read leases in a third of the runs. If wall clocks are inaccurate, monotonic clocks
    /// also drift, by as much as nodes tolerate before they consider their wall clocks wrong.
    fn draw_leases(&mut self) {
        self.has_read_leases = stream(self.seed, "leases").u8(..3) == 0;
        if self.has_read_leases && !self.has_accurate_clocks() {
            self.monotonic_ppm = 5_000;
        }
    }

    /// Disables disk faults where the restart after a WAL failure could lose the only replica of
    /// the last sync interval.
    fn restrict_disk_faults(&mut self) {
        let may_lose_data = self.replica_count > 2 || !self.is_within_tolerance;
        if !may_lose_data && self.durability != Durability::Commit {
            self.faults.disk = None;
        }
    }

    /// Enables membership changes in a third of the runs.
    fn draw_changes(&mut self) {
        let rng = &mut stream(self.seed, "changes");
        let interval = Duration::from_millis(rng.u64(500..6_000));
        self.faults.membership_change = (rng.u8(..3) == 0).then_some(interval);
        let is_alone_at_first = self.has_early_clients || self.has_early_faults;
        if self.node_count > 1 && (self.replica_count == 1 || is_alone_at_first) {
            // A version from a clock that was far ahead has only one replica until the other clocks
            // reach it an hour later, and its slots cannot migrate in the meantime.
            self.faults.wild_jump = None;
        }
        self.restrict_disk_faults();
    }

    /// Enables address changes in a third of the runs. Half of those runs also have full outages,
    /// provided that acknowledged writes are durable.
    fn draw_address_changes(&mut self) {
        let rng = &mut stream(self.seed, "moves");
        self.has_address_changes = rng.u8(..3) == 0;
        let interval = Duration::from_millis(rng.u64(500..6_000));
        self.faults.outage =
            (self.has_address_changes && self.has_durable_wal() && rng.bool()).then_some(interval);
    }

    /// Enables precisely timed faults and concurrent backups in many of the runs with durable
    /// commits.
    fn draw_timed_faults(&mut self) {
        let rng = &mut stream(self.seed, "moments");
        let has_durable_wal = self.has_durable_wal();
        let mut interval = |eighths: u8, min: u64, max: u64| {
            let interval = Duration::from_millis(rng.u64(min..max));
            (rng.u8(..8) < eighths && has_durable_wal).then_some(interval)
        };
        self.faults.power_cut = interval(3, 50, 3_000);
        self.faults.missed_writes = interval(2, 300, 3_000).filter(|_| self.replica_count > 2);
        self.faults.backup = interval(2, 300, 3_000);
    }

    /// Enables disk rollbacks in some of the runs with durable commits. These runs exclude the
    /// faults that would prevent peers from notifying the node of its rollback.
    fn draw_rollbacks(&mut self) {
        let rng = &mut stream(self.seed, "set back");
        if rng.u8(..8) > 0 || !self.has_durable_wal() || self.node_count < 3 {
            return;
        }
        self.faults = Faults {
            rollback: Some(Duration::from_millis(rng.u64(300..3_000))),
            pause: None,
            partition: None,
            half_open: None,
            stall: None,
            deaf: None,
            wild_jump: None,
            disk: None,
            power_cut: None,
            missed_writes: None,
            ..self.faults
        };
        self.persist_failure_percent = 0;
        self.network.corruption_per_100k = 0;
        self.is_within_tolerance = true;
    }

    /// Enables the epilogue in some of the runs with durable commits. These runs use frequent
    /// anti-entropy so that tombstones get collected.
    fn draw_epilogue(&mut self) {
        let is_eligible =
            self.has_durable_wal() && self.node_count >= 3 && self.faults.wild_jump.is_none();
        if !is_eligible || stream(self.seed, "afterlife").u8(..6) > 0 {
            return;
        }
        self.has_epilogue = true;
        self.repair_interval = Duration::from_secs(2);
        self.key_count = self.key_count.min(30);
    }

    /// Returns the minimum number of replicas that an operation waits for.
    pub(super) fn quorum_size(&self, level: Level) -> usize {
        let majority = self.replica_count / 2 + 1;
        // Some replicas may be missing while members join and leave.
        let may_lack_replicas = self.has_early_clients
            || self.has_early_faults
            || self.faults.membership_change.is_some();
        usize::from(match level {
            Level::One => 1,
            Level::Quorum | Level::Linearizable => majority,
            Level::Count(count) => count,
            Level::All if may_lack_replicas => majority,
            Level::All => self.replica_count,
        })
    }

    /// Makes half of the runs target rare interleavings: few keys with many writes, requests that
    /// are overtaken by later ones, and replicas that restart in between.
    fn draw_targeting(&mut self) {
        let rng = &mut stream(self.seed, "aim");
        if rng.bool() {
            return;
        }
        self.is_targeted = true;
        self.node_count = [3, 3, 3, 4, 5][rng.usize(..5)];
        self.replica_count = if self.node_count == 5 && rng.bool() { 5 } else { 3 };
        self.layouts = draw_layouts(self.seed, self.node_count);
        self.key_count = rng.usize(1..=3);
        self.client_count = rng.usize(4..=10);
        self.think_time_max = Duration::from_millis([5, 20, 60][rng.usize(..3)]);
        self.network.delay_max =
            self.network.delay_min + Duration::from_micros([500, 3_000, 20_000][rng.usize(..3)]);
        self.value_bytes_max = 40;
        self.write_percent = [8, 20, 65][rng.usize(..3)];
        self.weak_percent = [0, 30, 60][rng.usize(..3)];
        self.fault_duration = Duration::from_millis(rng.u64(2_000..6_000));
        self.network.delayed_permille = [20, 100, 300][rng.usize(..3)];
        self.network.extra_delay_max = Duration::from_millis([10, 40, 150, 600][rng.usize(..4)]);
        self.network.reconnect_delay_max = Duration::from_millis([5, 50][rng.usize(..2)]);
        let mut interval = |quarters: u8, max: u64| {
            let interval = Duration::from_millis(rng.u64(20..max));
            (rng.u8(..4) < quarters).then_some(interval)
        };
        self.faults = Faults {
            bounce: interval(3, 800),
            reset: interval(2, 400),
            half_open: interval(1, 1_000),
            partition: interval(1, 2_000),
            clock_jump: interval(1, 2_000),
            flush: interval(1, 2_000),
            deaf: interval(2, 2_000),
            slow_disk: interval(1, 2_000),
            ..Faults::default()
        };
        if self.faults.bounce.is_some() {
            (self.backend, self.durability) = (Backend::File, Durability::Commit);
        }
    }

    /// Returns `true` if all clocks are accurate throughout the run.
    pub fn has_accurate_clocks(&self) -> bool {
        let Faults { clock_jump: jump, wild_jump, .. } = self.faults;
        self.clock_spread.is_zero() && self.drift_ppm == 0 && jump.is_none() && wild_jump.is_none()
    }
}

/// Draws node layouts with one or more cores, and at least as many shards as cores.
fn draw_layouts(seed: u64, node_count: usize) -> Vec<Layout> {
    let rng = &mut stream(seed, "layouts");
    let max = [1, 2, 3, 4][rng.usize(..4)];
    let layout = |_| {
        let shards = rng.u16(1..=max);
        Layout { shards, cores: rng.usize(1..=usize::from(shards).min(3)) }
    };
    (0..node_count).map(layout).collect()
}

fn draw_durability(seed: u64) -> Durability {
    let rng = &mut stream(seed, "durability");
    match rng.u8(..10) {
        0 => Durability::None,
        1 => Durability::Interval(Duration::from_millis(rng.u64(20..1_000))),
        _ => Durability::Commit,
    }
}

/// In each range of seeds, requests wait for a majority from this offset on. The lower seeds fail fast, which
/// gives more unknown outcomes.
pub(crate) const FIRST_PATIENT_SEED: u64 = 1 << 16;

fn draw_repair_interval(seed: u64) -> Duration {
    Duration::from_secs([2, 10, 600][stream(seed, "comparisons").usize(..3)])
}

fn draw_quorum_timeout(seed: u64) -> Duration {
    let seconds = [0, 4, 20, 20][stream(seed, "patience").usize(..4)];
    Duration::from_secs(if seed % (1 << 32) < FIRST_PATIENT_SEED { 0 } else { seconds })
}

fn draw_mail(seed: u64) -> Mail {
    let rng = &mut stream(seed, "mail");
    Mail {
        delay_max: Duration::from_micros([0, 50, 1_000, 20_000][rng.usize(..4)]),
        capacity: [2, 8, 1_024][rng.usize(..3)],
    }
}

fn draw_network(rng: &mut Rng, delay_min: Duration) -> Network {
    Network {
        delay_min,
        delay_max: delay_min + Duration::from_micros(rng.u64(100..20_000)),
        loss_permille: if rng.bool() { rng.u32(..100) } else { 0 },
        duplicate_permille: if rng.bool() { rng.u32(..50) } else { 0 },
        delayed_permille: 0,
        extra_delay_max: Duration::ZERO,
        reconnect_delay_max: Duration::from_millis(500),
        corruption_per_100k: if rng.u8(..4) == 0 { rng.u32(1..100) } else { 0 },
    }
}

/// Draws the fault intervals. Each kind of fault is enabled in at most half of the runs.
fn draw_faults(rng: &mut Rng, backend: Backend, speedup: u32) -> Faults {
    let is_fault_free = rng.u8(..20) == 0;
    let mut draw = |eighths: u8, seconds: u64| {
        let is_enabled = rng.u8(..8) < eighths && !is_fault_free;
        let interval = Duration::from_millis(rng.u64(seconds * 200..seconds * 2_000));
        is_enabled.then_some(interval / speedup)
    };
    let disk = |interval: MeanInterval| interval.filter(|_| backend == Backend::File);
    let crash = draw(4, 12);
    Faults {
        // In-memory data would not survive frequent crashes.
        crash: if backend == Backend::Memory { crash.map(|it| it * 4) } else { crash },
        erase: draw(1, 60),
        pause: draw(3, 15),
        partition: draw(4, 12),
        reset: draw(3, 4),
        half_open: draw(2, 8),
        stall: draw(3, 10),
        clock_jump: draw(2, 10),
        wild_jump: draw(1, 30),
        disk: disk(draw(2, 15)),
        slow_disk: disk(draw(2, 10)),
        flush: draw(1, 15),
        ..Faults::default()
    }
}
