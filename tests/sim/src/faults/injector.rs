//! Fault injection: starting and healing faults.

use std::time::Duration;

use fastrand::Rng;
use gridkv_cluster::Instant;
use gridkv_storage::disk::Faults as DiskFaults;

use super::rollback::NodeImage;
use crate::options::{Faults, MeanInterval, Options};
use crate::world::World;
use crate::world::event::Event;
use crate::world::network::ConnectionId;
use crate::world::process::Process;
use crate::world::stream::stream;

/// Time after which a node with a failed WAL is restarted even if that exceeds the tolerated data
/// loss.
const FAILED_WAL_TIMEOUT: Duration = Duration::from_secs(45);

/// A kind of fault; [`Faults`] describes each. A variant's name seeds its random stream, so
/// renaming one changes the events of every seed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Fault {
    Crash,
    Erase,
    Bounce,
    Pause,
    Partition,
    Reset,
    HalfOpen,
    Stall,
    Deaf,
    Jump,
    WildJump,
    Disk,
    SlowDisk,
    Flush,
    Change,
    RollBack,
    Outage,
    PowerCut,
    Missed,
    Backup,
    Shortage,
}

impl Fault {
    const ALL: [Self; 21] = [
        Self::Crash,
        Self::Erase,
        Self::Bounce,
        Self::Pause,
        Self::Partition,
        Self::Reset,
        Self::HalfOpen,
        Self::Stall,
        Self::Deaf,
        Self::Jump,
        Self::WildJump,
        Self::Disk,
        Self::SlowDisk,
        Self::Flush,
        Self::Change,
        Self::RollBack,
        Self::Outage,
        Self::PowerCut,
        Self::Missed,
        Self::Backup,
        Self::Shortage,
    ];

    const fn interval(self, faults: &Faults) -> MeanInterval {
        match self {
            Self::Crash => faults.crash,
            Self::Erase => faults.erase,
            Self::Bounce => faults.bounce,
            Self::Pause => faults.pause,
            Self::Partition => faults.partition,
            Self::Reset => faults.reset,
            Self::HalfOpen => faults.half_open,
            Self::Stall => faults.stall,
            Self::Deaf => faults.deaf,
            Self::Jump => faults.clock_jump,
            Self::WildJump => faults.wild_jump,
            Self::Disk => faults.disk,
            Self::SlowDisk => faults.slow_disk,
            Self::Flush => faults.flush,
            Self::Change => faults.membership_change,
            Self::RollBack => faults.rollback,
            Self::Outage => faults.outage,
            Self::PowerCut => faults.power_cut,
            Self::Missed => faults.missed_writes,
            Self::Backup => faults.backup,
            Self::Shortage => faults.shortage,
        }
    }
}

/// The end of a fault.
#[derive(Debug)]
pub(crate) enum Heal {
    Partition(Vec<(usize, usize)>),
    /// Data on a connection went unacknowledged for so long that the kernel drops the connection.
    UserTimeout(ConnectionId, u64),
    /// Both ends of a connection detect that one direction was dead.
    HalfOpen(ConnectionId, u64),
    Stall(usize),
    Deaf(usize),
    Clock(usize),
    Disk(usize),
    Memory(usize),
    /// A node whose WAL has failed is restarted.
    FailedWal(usize, u64),
    /// A node is rolled back to an older copy of its disks.
    RollBack(NodeImage),
    /// A partitioned peer has missed writes, and the node now loses its store.
    MissedWrites {
        node: usize,
        peer: usize,
        cuts: Vec<(usize, usize)>,
    },
}

/// The state of fault injection.
pub(crate) struct FaultInjector {
    pub(crate) rng: Rng,
    /// One random stream per kind of fault, so that changing one does not affect the others.
    rngs: Vec<Rng>,
    /// The random stream for membership state writes.
    persist_rng: Rng,
    is_enabled: bool,
    /// No new fault starts before this time.
    suspended_until: Instant,
    /// The node whose machine loses power after its next reply.
    pub(super) fails_after_reply: Option<usize>,
}

impl FaultInjector {
    pub(crate) fn new(options: &Options) -> Self {
        let rng = |fault: &Fault| stream(options.seed, &format!("trouble: {fault:?}"));
        let rngs = Fault::ALL.iter().map(rng).collect();
        Self {
            rng: stream(options.seed, "trouble"),
            rngs,
            persist_rng: stream(options.seed, "trouble: keeps"),
            is_enabled: false,
            suspended_until: Instant::ZERO,
            fails_after_reply: None,
        }
    }

    /// Randomly decides whether a membership state write fails.
    pub(crate) fn persist_fails(&mut self, percent: u8) -> bool {
        self.is_enabled && self.persist_rng.u8(..100) < percent
    }

    pub(crate) const fn is_enabled(&self) -> bool {
        self.is_enabled
    }

    pub(super) const fn suspend_until(&mut self, at: Instant) {
        self.suspended_until = at;
    }

    /// Returns `true` if no new fault may start.
    pub(super) fn is_suspended(&self, now: Instant) -> bool {
        !self.is_enabled || now < self.suspended_until
    }

    /// Permanently stops fault injection.
    pub(crate) fn disable(&mut self) {
        self.is_enabled = false;
        self.fails_after_reply = None;
    }

    pub(crate) fn random_delay(&mut self, max_ms: u64) -> Duration {
        // Skew the distribution towards short durations.
        let bound = self.rng.u64(1..=max_ms);
        Duration::from_millis(self.rng.u64(1..=bound))
    }
}

impl World {
    pub(crate) fn start_faults(&mut self) {
        self.injector.is_enabled = true;
        self.network.set_reliable(false);
        for fault in Fault::ALL {
            self.schedule_fault(fault);
        }
    }

    fn schedule_fault(&mut self, fault: Fault) {
        if let Some(interval) = fault.interval(&self.options.faults) {
            let rng = &mut self.injector.rngs[fault as usize];
            let delay = interval * rng.u32(0..2_000) / 1_000;
            self.schedule(delay, Event::Fault(fault));
        }
    }

    pub(crate) fn on_fault(&mut self, fault: Fault) {
        if !self.injector.is_enabled {
            return;
        }
        self.schedule_fault(fault);
        if self.injector.is_suspended(self.now) {
            return;
        }
        std::mem::swap(&mut self.injector.rng, &mut self.injector.rngs[fault as usize]);
        let is_injected = self.inject(fault);
        std::mem::swap(&mut self.injector.rng, &mut self.injector.rngs[fault as usize]);
        if is_injected {
            self.report.count(&format!("faults: {fault:?}"));
        }
    }

    /// Starts a fault. Returns `false` if the fault is not currently possible.
    fn inject(&mut self, fault: Fault) -> bool {
        let node = self.injector.rng.usize(..self.options.node_count);
        let is_up = self.nodes[node].process.is_some();
        self.trace.record(self.now, [12, node as u64, fault as u64]);
        self.trace.log(self.now, || format!("{fault:?} of n{node}"));
        match fault {
            Fault::Crash if is_up && self.may_stop(node) => self.crash(node, false),
            Fault::Erase if is_up && self.may_lose_data(node) => self.crash(node, true),
            Fault::Bounce if is_up => {
                let node = self.choose_node_to_bounce(node);
                if self.nodes[node].has_failed_wal || !self.may_stop(node) {
                    return false;
                }
                self.kill_process(node);
                self.schedule_start(node, 60);
            }
            Fault::Pause if is_up && !self.nodes[node].is_paused => {
                let delay = self.injector.random_delay(40_000);
                self.nodes[node].is_paused = true;
                self.schedule(delay, Event::Resume(node));
            }
            Fault::Partition if self.options.node_count > 1 => self.partition(),
            Fault::Reset if self.options.node_count > 1 => self.reset_connections(node),
            Fault::HalfOpen if self.options.node_count > 1 => return self.make_half_open(node),
            Fault::Stall => {
                self.network.stalls[node] = self.injector.random_delay(3_000);
                let delay = self.injector.random_delay(8_000);
                self.schedule(delay, Event::Heal(Heal::Stall(node)));
            }
            Fault::Deaf => {
                self.network.control_blocks[node] += 1;
                let delay = self.injector.random_delay(3_000);
                self.schedule(delay, Event::Heal(Heal::Deaf(node)));
            }
            Fault::Jump => self.jump_clock(node),
            Fault::WildJump => return self.jump_clock_far(node),
            Fault::Disk if is_up && self.may_stop(node) => self.fail_disk(node, fault),
            Fault::SlowDisk if is_up => self.fail_disk(node, fault),
            Fault::Flush if is_up && !self.nodes[node].is_paused => {
                self.delay_flush_on_peer(node);
                let now = self.node_now(node);
                let database = crate::flushed_database(self.options.seed);
                self.process_mut(node).flush(now, database);
                self.run_iteration(node);
            }
            Fault::Change => return self.start_membership_change(node),
            Fault::RollBack => return self.schedule_rollback(node),
            Fault::Outage => return self.stop_all(),
            Fault::PowerCut if is_up => self.injector.fails_after_reply = Some(node),
            Fault::Missed if is_up && self.options.node_count > 1 && self.may_lose_data(node) => {
                self.isolate_peer_before_loss(node);
            }
            Fault::Backup => return self.start_backup(),
            Fault::Shortage if is_up => self.start_shortage(node),
            _ => return false,
        }
        true
    }

    /// Half of the time, prevents another node from learning of a flush until after it has
    /// completed. That node keeps accepting writes in the meantime.
    fn delay_flush_on_peer(&mut self, node: usize) {
        let other = self.injector.rng.usize(..self.options.node_count);
        if other != node && self.injector.rng.bool() {
            self.network.control_blocks[other] += 1;
            let delay = Duration::from_millis(300) + self.injector.random_delay(2_000);
            self.schedule(delay, Event::Heal(Heal::Deaf(other)));
            self.report.count("flushes delayed on one node");
        }
    }

    fn crash(&mut self, node: usize, is_erased: bool) {
        // After a WAL failure, restart the machine so that only data that really reached the disk
        // is read.
        let with_machine = self.injector.rng.bool() || self.nodes[node].has_failed_wal;
        self.stop(node, with_machine);
        if is_erased && !self.corrupt_instead_of_erase(node) {
            self.erase(node);
        }
        self.schedule_start(node, 15_000);
    }

    /// Kills all nodes and schedules their restart. Returns `false`, and does nothing, if any node
    /// would lose data.
    fn stop_all(&mut self) -> bool {
        let may_stop = (0..self.nodes.len()).all(|node| !self.is_volatile(node));
        let running: Vec<usize> = self.running().map(|(node, _)| node).collect();
        for node in running.iter().filter(|_| may_stop) {
            let with_machine = self.injector.rng.bool() || self.nodes[*node].has_failed_wal;
            self.stop(*node, with_machine);
            self.schedule_start(*node, 500);
        }
        may_stop
    }

    /// Returns a random duration for a membership state write.
    pub(crate) fn draw_persist_time(&mut self) -> Duration {
        let rng = &mut self.injector.persist_rng;
        let quick = Duration::from_micros(rng.u64(50..3_000));
        if !self.injector.is_enabled || rng.u8(..100) >= self.options.persist_slow_percent {
            return quick;
        }
        self.report.count("slow membership writes");
        quick + Duration::from_millis(rng.u64(1..1_500))
    }

    /// Sometimes starts a node with a wrong clock, which is corrected later.
    pub(crate) fn set_clock_wrong_at_boot(&mut self, node: usize) {
        let has_wild_jumps = self.injector.is_enabled && self.options.faults.wild_jump.is_some();
        if has_wild_jumps && self.injector.rng.u8(..4) == 0 && self.jump_clock_far(node) {
            self.report.count("clocks wrong at boot");
        }
    }

    pub(crate) fn schedule_start(&mut self, node: usize, max_ms: u64) {
        let delay = self.injector.random_delay(max_ms);
        self.schedule(delay, Event::Start(node));
    }

    /// Starts a random partition: symmetric, one-way, or of arbitrary directions between nodes.
    fn partition(&mut self) {
        let count = self.options.node_count;
        let rng = &mut self.injector.rng;
        let sides: Vec<bool> = (0..count).map(|_| rng.bool()).collect();
        let shape = rng.u8(..3);
        let mut cuts = Vec::new();
        for from in 0..count {
            for to in (0..count).filter(|to| *to != from) {
                let is_cut = match shape {
                    0 => sides[from] != sides[to],
                    1 => sides[from] && !sides[to],
                    _ => rng.u8(..4) == 0,
                };
                if is_cut {
                    cuts.push((from, to));
                }
            }
        }
        // In half of the partitions, the affected connections also break.
        let breaks = rng.bool();
        for (from, to) in &cuts {
            self.network.cut(self.now, *from, *to);
            if breaks {
                self.break_links(*from, *to, Duration::from_secs(3));
            }
        }
        self.trace.log(self.now, || format!("cut: {cuts:?}"));
        let delay = self.injector.random_delay(20_000);
        self.schedule(delay, Event::Heal(Heal::Partition(cuts)));
    }

    /// Partitions the given nodes from all others. Returns the blocked directions.
    pub(crate) fn isolate(&mut self, nodes: &[usize]) -> Vec<(usize, usize)> {
        let others = (0..self.options.node_count).filter(|node| !nodes.contains(node));
        let both_ways = |it| nodes.iter().flat_map(move |one| [(it, *one), (*one, it)]);
        let cuts: Vec<_> = others.flat_map(both_ways).collect();
        for (from, to) in &cuts {
            self.network.cut(self.now, *from, *to);
        }
        cuts
    }

    /// Partitions two nodes from all others for a few seconds.
    pub(crate) fn isolate_pair(&mut self, pair: [usize; 2]) {
        let cuts = self.isolate(&pair);
        let delay = Duration::from_secs(1) + self.injector.random_delay(8_000);
        self.schedule(delay, Event::Heal(Heal::Partition(cuts)));
    }

    pub(crate) fn heal_partition(&mut self, cuts: &[(usize, usize)]) {
        for (from, to) in cuts {
            self.network.heal(*from, *to);
        }
        self.resume_delivery();
    }

    fn reset_connections(&mut self, node: usize) {
        let other = self.injector.rng.usize(..self.options.node_count);
        if other != node {
            self.break_links(node, other, Duration::from_millis(200));
        }
    }

    /// Makes one of a node's connections half-open by dropping all frames in one direction.
    fn make_half_open(&mut self, node: usize) -> bool {
        let links = self.network.connections(|from, to| from == node && to != node);
        if links.is_empty() {
            return false;
        }
        let rng = &mut self.injector.rng;
        let (conn, lane) = (links[rng.usize(..links.len())], rng.usize(..2));
        let link = self.network.links.get_mut(&conn).expect("the link exists");
        link.lanes[lane].is_muted = true;
        let generation = link.generation;
        // The fault lasts at most as long as the kernel waits for an acknowledgement.
        let delay = self.injector.random_delay(3_000);
        self.schedule(delay, Event::Heal(Heal::HalfOpen(conn, generation)));
        true
    }

    /// Chooses the node to restart. Half of the time, prefers a node that is catching up on missed
    /// writes.
    fn choose_node_to_bounce(&mut self, node: usize) -> usize {
        if self.injector.rng.bool() {
            return node;
        }
        let lags = self.running().flat_map(|(_, process)| process.lags());
        let lagging: Vec<_> = lags.map(|(peer, _)| peer).collect();
        let is_lagging =
            |process: &Process| process.node_id().is_some_and(|id| lagging.contains(&id));
        let found = self.running().find(|(_, process)| is_lagging(process)).map(|(node, _)| node);
        if found.is_some() {
            self.report.count("restarts during catch-up");
        }
        found.unwrap_or(node)
    }

    /// Breaks all connections from one node to another.
    pub(crate) fn break_links(&mut self, from: usize, to: usize, detection_max: Duration) {
        let is_affected = |initiator, acceptor| initiator == from && acceptor == to;
        for conn in self.network.connections(is_affected) {
            self.break_link(conn, detection_max);
        }
    }

    /// Each clock stays within a third of the maximum drift, so any two differ by less than it.
    fn clock_offset_max_ms(&self) -> i64 {
        self.options.drift_max.as_millis() as i64 / 3
    }

    fn jump_clock(&mut self, node: usize) {
        let max = self.clock_offset_max_ms();
        self.nodes[node].clock_offset_ms = self.injector.rng.i64(-max..=max);
    }

    /// Offsets a clock by up to an hour for a few seconds. Returns `false` if too many clocks are
    /// already wrong: if two clocks that a majority needs are wrong in succession, no node can
    /// determine which clocks are right, and the later of two writes may lose (seed 0x7a5fd3).
    fn jump_clock_far(&mut self, node: usize) -> bool {
        let drift_max = self.options.drift_max.as_millis();
        let is_wrong =
            |it: &usize| u128::from(self.nodes[*it].clock_offset_ms.unsigned_abs()) > drift_max;
        let others = (0..self.nodes.len()).filter(|it| *it != node).filter(is_wrong).count();
        if self.options.is_within_tolerance && others >= self.tolerated_losses().max(1) {
            return false;
        }
        let ms = self.injector.rng.i64(-3_600_000..3_600_000);
        self.nodes[node].clock_offset_ms += ms;
        let delay = self.injector.random_delay(10_000);
        self.schedule(delay, Event::Heal(Heal::Clock(node)));
        true
    }

    fn fail_disk(&mut self, node: usize, fault: Fault) {
        let rng = &mut self.injector.rng;
        let mut faults = DiskFaults::NONE;
        if fault == Fault::SlowDisk {
            faults.slow_operation = [0.05, 0.3, 1.0][rng.usize(..3)];
        } else {
            match rng.u8(..4) {
                0 => faults.sync_failure = 0.02,
                1 => faults.write_failure = 0.02,
                2 => faults.read_failure = 0.2,
                _ => faults.capacity_bytes = Some(rng.u64(1..6) << 17),
            }
        }
        // All shards of a node share one physical disk, so they get the same faults.
        self.nodes[node].disks.iter().for_each(|disk| disk.set_faults(faults));
        let delay = self.injector.random_delay(12_000);
        self.schedule(delay, Event::Heal(Heal::Disk(node)));
    }

    /// Schedules a machine restart for a node whose WAL has failed.
    pub(crate) fn on_wal_failure(&mut self, node: usize) {
        self.report.count("WAL failures");
        let delay = self.injector.random_delay(4_000);
        let run = self.nodes[node].run;
        self.nodes[node].has_failed_wal = true;
        self.nodes[node].wal_failed_at = self.now;
        self.schedule(delay, Event::Heal(Heal::FailedWal(node, run)));
    }

    pub(crate) fn on_heal(&mut self, heal: Heal) {
        match heal {
            // All partitions were already healed when fault injection stopped.
            Heal::Partition(_) | Heal::MissedWrites { .. } if !self.injector.is_enabled => {}
            Heal::UserTimeout(conn, generation) => self.time_out_link(conn, generation),
            Heal::Partition(cuts) => self.heal_partition(&cuts),
            Heal::MissedWrites { node, peer, cuts } => {
                self.lose_store_after_missed_writes(node, peer, &cuts);
            }
            Heal::HalfOpen(conn, generation) => {
                if self.network.links[&conn].generation == generation {
                    self.break_link(conn, Duration::from_millis(100));
                }
            }
            Heal::Stall(node) => self.network.stalls[node] = Duration::ZERO,
            Heal::Deaf(node) => {
                let deaf = &mut self.network.control_blocks[node];
                *deaf = deaf.saturating_sub(1);
            }
            // Clocks were already corrected if fault injection has stopped.
            Heal::Clock(node) if self.injector.is_enabled => self.jump_clock(node),
            Heal::Clock(..) => {}
            Heal::RollBack(copy) => self.roll_back(copy),
            Heal::Disk(node) => self.nodes[node].clear_disk_faults(),
            Heal::Memory(node) => self.restore_memory(node),
            // The node has restarted in the meantime.
            Heal::FailedWal(node, run) if self.nodes[node].run != run => {}
            Heal::FailedWal(node, run) => {
                // Avoid a deadlock: the restart waits for a departure, which in turn waits for this
                // node's WAL (seed 0xab64b).
                let is_overdue = self.now > self.nodes[node].wal_failed_at + FAILED_WAL_TIMEOUT;
                let is_forced = is_overdue && self.departure.is_some();
                self.options.is_within_tolerance &= !is_forced || self.may_stop(node);
                if !is_forced && !self.may_stop(node) {
                    let delay = Duration::from_millis(500);
                    self.schedule(delay, Event::Heal(Heal::FailedWal(node, run)));
                } else if self.nodes[node].process.is_some() {
                    self.nodes[node].clear_disk_faults();
                    self.crash_machine(node);
                    self.schedule_start(node, 500);
                }
            }
        }
    }

    /// Stops fault injection and repairs all of its effects.
    pub(crate) fn stop_faults(&mut self) {
        self.injector.disable();
        self.network.set_reliable(true);
        self.resume_delivery();
        (0..self.options.node_count).for_each(|node| self.repair_node(node));
        self.trace.log(self.now, || "faults stop".to_owned());
    }

    /// Corrects a node's clock, clears its disk faults, and ensures that it is running or about to
    /// start.
    pub(crate) fn repair_node(&mut self, node: usize) {
        let max = self.clock_offset_max_ms();
        let host = &mut self.nodes[node];
        host.clock_ppm = 0;
        host.clock_offset_ms = host.clock_offset_ms.clamp(-max, max);
        host.clear_disk_faults();
        if host.process.is_none() {
            self.schedule_start(node, 500);
        }
        if self.options.faults.shortage.is_some() {
            self.restore_memory(node);
        }
        self.dispatch(Event::Resume(node));
    }
}
