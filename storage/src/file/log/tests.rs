//! Tests of the WAL in isolation, on a simulated disk.

use super::*;
use crate::contract::version;
use crate::disk::{BLOCK_BYTES, Faults, SimulatedDisk};
use crate::file::format::COMMIT_HEADER_BYTES;
use crate::file::index::Location;

const SEGMENT_BYTES: usize = 256 << 10;
/// Time between two event loop iterations.
const TICK: Duration = Duration::from_micros(100);
/// Upper bound on the iterations that any wait in these tests needs.
const TICKS_MAX: usize = 20_000;

struct Fixture {
    log: Wal<SimulatedDisk>,
    disk: SimulatedDisk,
    now: Instant,
    version: u64,
}

impl Fixture {
    /// Creates a WAL with free files of the given sizes, ready for appends.
    fn with_files(segment_bytes: usize, durability: Durability, free: &[usize]) -> Self {
        let disk = SimulatedDisk::new(1, Faults::NONE);
        for (number, bytes) in (0..).zip(free) {
            disk.put(FileId(number), vec![0; *bytes]);
        }
        let file =
            |bytes: &usize| Some(FileMeta::new(FileState::Free, SegmentId(0), *bytes as u32));
        let files = free.iter().map(file).collect();
        let found = RecoveredWal { files, segment_max: SegmentId(7), ..RecoveredWal::default() };
        let log = Wal::new(disk.clone(), segment_bytes, durability, found, 1);
        assert_eq!(log.due_at(), None, "a free file may hold the only copy of the floor");
        let mut fx = Self { log, disk, now: Instant::ZERO, version: 0 };
        fx.run_until(|log| log.has_active() && !log.is_busy());
        fx
    }

    fn new(segment_bytes: usize, durability: Durability) -> Self {
        Self::with_files(segment_bytes, durability, &[])
    }

    /// Creates a WAL on a disk with space for `file_count` segments.
    fn with_capacity(file_count: u64) -> Self {
        let fx = Self::new(SEGMENT_BYTES, Durability::Commit);
        let capacity_bytes = Some(file_count * SEGMENT_BYTES as u64);
        fx.disk.set_faults(Faults { capacity_bytes, ..Faults::NONE });
        fx
    }

    /// Writes a first commit, which has to wait for the ledger.
    fn warm_up(&mut self) {
        self.append(500, Priority::Client).unwrap();
        self.run_until(Wal::is_quiescent);
    }

    fn tick(&mut self, time: Duration) {
        self.now = self.now + time;
        self.log.set_now(self.now);
        while let Some(done) = self.disk.poll() {
            assert!(self.log.complete(done.id, &done.result, done.buffer));
        }
        self.log.tick(self.now);
    }

    fn run_until(&mut self, condition: impl Fn(&Wal<SimulatedDisk>) -> bool) {
        for _ in 0..TICKS_MAX {
            if condition(&self.log) {
                return;
            }
            self.tick(TICK);
        }
        panic!("the condition is not met after {TICKS_MAX} ticks");
    }

    fn append(&mut self, value_len: usize, priority: Priority) -> Result<Location, AppendError> {
        self.version += 1;
        self.log.append(&Append {
            kind: Kind::Value,
            origin: None,
            mutation: &Mutation::new(b"key", Some(&vec![7; value_len]), version(self.version)),
            token: Token(0),
            fingerprint: 0,
            priority,
        })
    }

    /// Appends until a record is rejected as full, or stays rejected as busy for 1,000 iterations.
    fn fill(&mut self, priority: Priority) -> AppendError {
        let mut tries = 0;
        loop {
            match self.append(500, priority) {
                Ok(_) => tries = 0,
                Err(AppendError::Busy) if tries < 1_000 => {
                    tries += 1;
                    self.tick(TICK);
                }
                Err(error) => return error,
            }
        }
    }
}

#[test]
fn each_priority_leaves_space_for_the_next() {
    use Priority::{Client, Compaction, Consensus, Consumer, Deletion, Flush, Overdraft, Repair};
    let mut fx = Fixture::with_capacity(7);
    fx.log.missing_head_count = Some(100);
    for priority in [Client, Repair, Consumer, Consensus, Deletion, Overdraft, Compaction, Flush] {
        fx.append(500, priority).unwrap();
        assert_eq!(fx.fill(priority), AppendError::Full);
        assert!(fx.log.accepts_writes(), "waiters are notified that the disk is full");
        assert!(priority > Deletion || fx.log.writable_bytes() > SEGMENT_BYTES as u64);
    }
}

#[test]
fn freed_files_end_the_shortage() {
    let mut fx = Fixture::with_capacity(5);
    fx.fill(Priority::Deletion);
    fx.log.set_expects_space(true);
    assert_eq!(fx.fill(Priority::Deletion), AppendError::Busy, "it waits for compaction");
    assert_eq!(fx.fill(Priority::Client), AppendError::Full);
    assert!(!fx.log.accepts_writes());
    fx.fill(Priority::Compaction);
    fx.run_until(Wal::is_quiescent);
    for file in 0..2 {
        assert!(fx.log.is_full());
        fx.log.free(FileId(file));
        fx.run_until(|log| !log.is_busy());
    }
    assert!(!fx.log.is_full() && fx.log.accepts_writes());
}

/// A record must fit alongside the headers, the table of contents and the reserve of one eighth.
#[test]
fn file_fits_record_headers_contents_and_reserve() {
    let rest = (64 << 10) - DATA_START - COMMIT_HEADER_BYTES - BLOCK_BYTES - (8 << 10);
    let log = Fixture::new(64 << 10, Durability::Commit).log;
    assert!(log.file_bytes_for(rest) <= 64 << 10);
    assert!(log.file_bytes_for(rest + 1) > 64 << 10);
}

/// After the disk was full, file creation is retried after a delay, and only if a file is needed.
#[test]
fn full_disk_is_retried_only_when_needed() {
    let mut fx = Fixture::with_capacity(2);
    assert_eq!(fx.log.create_due_at(), None);
    fx.fill(Priority::Client);
    fx.run_until(Wal::is_quiescent);
    let due = fx.log.create_due_at().expect("it is needed");
    assert_eq!(fx.log.due_at(), Some(due));
    let tried = fx.disk.counts().disk_full_count;
    while fx.now + TICK < due {
        fx.tick(TICK);
    }
    assert_eq!(fx.disk.counts().disk_full_count, tried, "no retry before the deadline");
    fx.disk.set_faults(Faults::NONE);
    fx.tick(due.saturating_since(fx.now));
    assert!(fx.log.is_busy());
    fx.run_until(|log| !log.is_busy() && !log.is_full());
    assert_eq!(fx.log.create_due_at(), None);
    fx.append(500, Priority::Client).unwrap();
}

/// The next file is created at the first write, and another before clients would reach the reserve.
#[test]
fn spare_files_are_made_ahead_of_need() {
    let mut fx = Fixture::new(SEGMENT_BYTES, Durability::Commit);
    let mut created_at = Vec::new();
    for _ in 0..SEGMENT_BYTES * 3 / 4 / BLOCK_BYTES {
        let count = fx.log.files.len();
        fx.append(500, Priority::Client).unwrap();
        fx.run_until(Wal::is_quiescent);
        if fx.log.files.len() > count {
            created_at.push(fx.log.active.as_ref().unwrap().end / BLOCK_BYTES);
        }
    }
    assert_eq!(created_at, [3, 21], "of 64 blocks");
}

/// File sizes follow the amount of live data, not the total ever written.
#[test]
#[ignore = "slow"]
fn files_are_no_larger_than_the_live_data() {
    for (live_bytes, largest) in [(0, 4), (20 << 20, 16), (1 << 30, 32)] {
        let mut fx = Fixture::new(32 << 20, Durability::Commit);
        fx.log.file_mut(FileId(0)).live_bytes = live_bytes;
        for _ in 0..200 {
            fx.append(400 << 10, Priority::Client).unwrap();
            fx.run_until(Wal::is_quiescent);
        }
        let sizes = fx.log.files.iter().flatten().map(|file| file.bytes >> 20);
        assert_eq!(sizes.max(), Some(largest));
    }
}

/// File sizes double up to the segment size limit, or until a waiting record fits.
#[test]
fn file_sizes_double_up_to_the_limit() {
    let mut fx = Fixture::new(64 << 20, Durability::None);
    fx.log.file_mut(FileId(0)).live_bytes = 1 << 30;
    let sizes = |fx: &Fixture| -> Vec<u32> {
        fx.log.files.iter().flatten().map(|file| file.bytes >> 20).collect()
    };
    assert_eq!(sizes(&fx), [4]);
    assert_eq!(fx.append(9 << 20, Priority::Client), Err(AppendError::Busy));
    fx.run_until(|log| log.may_roll(9 << 20, Priority::Client));
    assert_eq!(sizes(&fx), [4, 16, 32, 64]);
    fx.append(9 << 20, Priority::Client).unwrap();
    assert_eq!(fx.append(33 << 20, Priority::Client), Err(AppendError::Busy));
    fx.run_until(|log| log.may_roll(33 << 20, Priority::Client));
    assert_eq!(sizes(&fx), [4, 16, 32, 64, 64]);
}

/// A spare file that is too small for the waiting record is replaced by a larger one.
#[test]
fn small_spare_file_yields_to_larger_one() {
    let mut fx = Fixture::with_files(32 << 20, Durability::None, &[4 << 20; 2]);
    fx.append(600 << 10, Priority::Client).unwrap();
    fx.run_until(|log| log.spare.is_some());
    assert_eq!(fx.append(5 << 20, Priority::Client), Err(AppendError::Busy));
    fx.run_until(|log| log.may_roll(5 << 20, Priority::Client));
    fx.append(5 << 20, Priority::Client).unwrap();
}

/// Space is released gradually, because a device may stall client I/O while it processes discards.
#[test]
fn surplus_files_are_removed_singly_smallest_first() {
    let sizes = [1, 2, 3, 4, 6, 6, 6].map(|size| size << 20);
    for is_idle in [false, true] {
        let mut fx = Fixture::with_files(8 << 20, Durability::Commit, &sizes);
        fx.log.set_idle(is_idle);
        let mut steps = Vec::new();
        while let Some(due) = fx.log.due_at() {
            fx.tick(due.saturating_since(fx.now) - Duration::from_nanos(1));
            assert!(!fx.log.is_busy());
            fx.tick(Duration::from_nanos(1));
            assert!(fx.log.due_at().is_none_or(|next| next == due + Duration::from_millis(100)));
            fx.run_until(|log| !log.is_busy());
            steps.push(fx.log.files.iter().flatten().map(|file| file.bytes >> 20).min());
        }
        let expected = if is_idle { [2, 2, 2, 2, 2] } else { [2, 3, 4, 5, 6] };
        let steps: Vec<usize> =
            steps.chunk_by(|one, next| one == next).map(<[Option<u32>]>::len).collect();
        assert_eq!(steps[..4], expected[..4], "a removal, and its steps");
    }
}

/// Clients wait while the queue is full, and may retry once half of it is written.
#[test]
fn full_queue_blocks_clients_until_half_drains() {
    let mut fx = Fixture::with_files(64 << 20, Durability::Commit, &[64 << 20]);
    let (mut accepted, len) = (0, 100 << 10);
    while fx.append(len, Priority::Client).is_ok() {
        accepted += len;
    }
    assert!((16 << 20..17 << 20).contains(&accepted), "{accepted}");
    assert!(fx.log.queue.iter().all(|commit| commit.bytes.len() <= 512 << 10));
    fx.append(len, Priority::Deletion).unwrap();
    fx.run_until(Wal::accepts_writes);
    let written = fx.log.counters.written_bytes as usize;
    assert!((7 << 20..10 << 20).contains(&written), "{written}");
    assert!(fx.log.has_backlog());
    fx.run_until(Wal::is_quiescent);
    assert!(!fx.log.has_backlog());
}

/// While compaction is lagging, clients may append only as much as their credit allows.
#[test]
fn lagging_compaction_throttles_clients() {
    let mut fx = Fixture::new(SEGMENT_BYTES, Durability::Commit);
    let accepted = |fx: &mut Fixture| {
        (0..100).take_while(|_| fx.append(1_000, Priority::Client).is_ok()).count()
    };
    fx.log.set_credit(Some(5_000));
    assert_eq!(accepted(&mut fx), 5);
    assert!(!fx.log.accepts_writes());
    fx.append(1_000, Priority::Deletion).unwrap();
    fx.log.set_credit(Some(5_000));
    assert_eq!(accepted(&mut fx), 0, "the credit is not renewed");
    fx.log.add_credit(3_000);
    assert!(fx.log.accepts_writes());
    assert_eq!(accepted(&mut fx), 3);
    fx.log.set_credit(None);
    assert_eq!(accepted(&mut fx), 100);
}

/// Data is synced after half of the interval, and clients wait if it is not durable after the full
/// interval.
#[test]
fn interval_syncs_at_half_and_blocks_at_whole() {
    let interval = Duration::from_millis(100);
    let mut fx = Fixture::new(SEGMENT_BYTES, Durability::Interval(interval));
    fx.warm_up();
    let start = fx.now;
    fx.append(500, Priority::Client).unwrap();
    assert_eq!(fx.log.due_at(), Some(start + interval / 2));
    fx.tick(interval / 2 - Duration::from_nanos(1));
    assert!(fx.log.in_flight.is_none());
    // From here on, no disk operation completes.
    let (half, late) = (start + interval / 2, start + interval);
    fx.log.tick(half);
    assert!(fx.log.in_flight.is_some());
    fx.log.tick(start + (interval - Duration::from_nanos(1)));
    fx.append(500, Priority::Client).unwrap();
    fx.log.tick(late);
    for priority in [Priority::Client, Priority::Deletion] {
        assert_eq!(fx.append(500, priority), Err(AppendError::Busy));
    }
    assert!(!fx.log.accepts_writes());
    fx.append(500, Priority::Compaction).unwrap();
    fx.now = late;
    fx.run_until(Wal::is_quiescent);
    assert!(fx.log.accepts_writes());
    fx.append(500, Priority::Client).unwrap();
}

/// The scrub does not read beyond `written_end`.
#[test]
fn written_prefix_ends_at_first_unfinished_commit() {
    let mut fx = Fixture::new(SEGMENT_BYTES, Durability::Commit);
    while fx.log.spare.is_none() || fx.log.free.is_empty() {
        fx.append(500, Priority::Client).unwrap();
        fx.run_until(Wal::is_quiescent);
    }
    let first = fx.log.active.as_ref().unwrap().file;
    let end = fx.log.active.as_ref().unwrap().end;
    assert_eq!(fx.log.written_end(first), end);
    fx.append(500, Priority::Client).unwrap();
    fx.log.force_roll(Priority::Client).unwrap();
    fx.log.force_roll(Priority::Client).unwrap();
    let second = fx.log.active.as_ref().unwrap().file;
    assert_ne!(first, second);
    fx.append(500, Priority::Client).unwrap();
    fx.log.close_commit();
    let written = |fx: &Fixture| (fx.log.written_end(first), fx.log.written_end(second));
    assert_eq!(written(&fx), (end, DATA_START));
    fx.log.tick(fx.now);
    assert!(fx.log.in_flight.is_some());
    assert_eq!(written(&fx), (end, DATA_START));
    fx.run_until(Wal::is_quiescent);
    assert_eq!(written(&fx), (end + BLOCK_BYTES, DATA_START + BLOCK_BYTES));
}

#[test]
fn oldest_segment_can_exclude_any_file() {
    for ids in [[3, 5, 4, 9], [5, 3, 9, 4], [9, 5, 4, 3], [4, 9, 3, 5]] {
        let mut fx = Fixture::new(SEGMENT_BYTES, Durability::Commit);
        let file = |state, id| Some(FileMeta::new(state, SegmentId(id), SEGMENT_BYTES as u32));
        fx.log.files = ids.map(|id| file(FileState::Sealed, id)).to_vec();
        fx.log.files.push(file(FileState::Spare, 1));
        let oldest_segments = fx.log.oldest_segments();
        for (number, id) in (0..).zip(ids) {
            let oldest = if id == 3 { SegmentId(4) } else { SegmentId(3) };
            assert_eq!(oldest_segments.oldest_except(FileId(number)), oldest);
        }
    }
}

/// With `Durability::None`, written data becomes durable when its segment is closed.
#[test]
fn closed_segment_is_durable_with_durability_none() {
    let mut fx = Fixture::with_files(1 << 20, Durability::None, &[1 << 20; 3]);
    let start = fx.now;
    fx.append(200 << 10, Priority::Client).unwrap();
    fx.run_until(|log| log.written == log.position && log.spare.is_some() && !log.is_busy());
    assert!(fx.now < start + LAZY_INTERVAL, "a large batch is written immediately");
    fx.append(500, Priority::Client).unwrap();
    assert_eq!(fx.log.due_at(), Some(fx.now + LAZY_INTERVAL));
    fx.tick(LAZY_INTERVAL);
    fx.run_until(|log| !log.is_busy());
    fx.tick(LAZY_INTERVAL * 10);
    assert_eq!((fx.log.written, fx.log.durable), (fx.log.position, LogPosition(0)));
    assert_eq!((fx.log.due_at(), fx.log.is_busy()), (None, false));
    let first = fx.log.active.as_ref().unwrap().file;
    fx.log.force_roll(Priority::Client).unwrap();
    fx.log.write_toc();
    assert!(!fx.log.is_busy(), "the TOC waits until its records are durable");
    fx.run_until(Wal::is_quiescent);
    assert_eq!(fx.log.file(first).state, FileState::Sealed);
    assert_eq!(fx.log.counters.sync_count, 1);
}

/// Under heavy writes another commit is always waiting, which must not delay syncs.
#[test]
fn steady_writes_do_not_starve_syncs() {
    let tick = Duration::from_millis(1);
    let durability = Durability::Interval(tick * 60);
    let mut fx = Fixture::with_files(32 << 20, durability, &[32 << 20]);
    for _ in 0..150 {
        fx.append(60 << 10, Priority::Client).expect("no client waits");
        fx.tick(tick);
    }
    let mut fx = Fixture::with_files(4 << 20, Durability::None, &[4 << 20; 3]);
    let first = fx.log.active.as_ref().unwrap().file;
    while fx.log.file(first).state != FileState::Sealed {
        fx.append(60 << 10, Priority::Client).expect("the second file is not full");
        fx.tick(tick);
    }
}

#[test]
fn sync_latency_is_measured_until_completion() {
    let mut fx = Fixture::new(SEGMENT_BYTES, Durability::Commit);
    fx.warm_up();
    let (mut last, mut longest) = (0, 0);
    for millis in [3, 1] {
        fx.append(500, Priority::Client).unwrap();
        fx.tick(TICK);
        let start = fx.now;
        while fx.log.durable < fx.log.position {
            fx.tick(Duration::from_millis(millis));
        }
        last = fx.now.saturating_since(start).as_nanos() as u64;
        longest = last.max(longest);
    }
    let counters = fx.log.counters;
    assert_eq!((counters.sync_nanos_last, counters.sync_nanos_max), (last, longest));
}

#[test]
fn log_reports_its_buffered_memory() {
    let mut fx = Fixture::with_files(16 << 20, Durability::Commit, &[16 << 20; 3]);
    let idle = fx.log.buffer_bytes();
    for _ in 0..10_000 {
        fx.append(500, Priority::Client).unwrap();
    }
    let reported = |fx: &Fixture| fx.log.buffer_bytes() - idle;
    let all = 5 << 20..16 << 20;
    assert!(all.contains(&reported(&fx)), "{}", reported(&fx));
    fx.run_until(|log| log.durable == log.position && log.spare.is_some());
    let contents = 200 << 10..5 << 20;
    assert!(contents.contains(&reported(&fx)), "{}", reported(&fx));
    let before = reported(&fx);
    fx.log.force_roll(Priority::Client).unwrap();
    let all = before..before + (2 << 20);
    assert!(all.contains(&reported(&fx)), "the contents are not written yet");
    fx.log.write_toc();
    assert!(contents.contains(&reported(&fx)), "{}", reported(&fx));
    fx.run_until(Wal::is_quiescent);
    assert!(reported(&fx) + (300 << 10) < before);
}

#[test]
fn record_waits_for_the_write_that_carries_it() {
    let mut fx = Fixture::new(SEGMENT_BYTES, Durability::Commit);
    let first = fx.append(500, Priority::Client).unwrap();
    fx.tick(TICK);
    let second = fx.append(500, Priority::Client).unwrap();
    let waits = |fx: &Fixture| {
        [first, second].map(|location| fx.log.pending_position(location).map(|it| it.0))
    };
    assert_eq!(waits(&fx), [Some(1), Some(2)]);
    fx.run_until(|log| log.durable == LogPosition(1));
    assert_eq!(waits(&fx), [None, Some(2)]);
    fx.run_until(Wal::is_quiescent);
    assert_eq!(waits(&fx), [None, None]);

    let mut fx = Fixture::new(SEGMENT_BYTES, Durability::None);
    let location = fx.append(500, Priority::Client).unwrap();
    fx.tick(LAZY_INTERVAL);
    fx.run_until(|log| log.written == log.position);
    assert_eq!(fx.log.pending_position(location), Some(LogPosition(1)), "it was not synced");
}

#[test]
fn batch_becomes_durable_with_its_last_commit() {
    let mut fx = Fixture::with_files(4 << 20, Durability::Commit, &[4 << 20]);
    fx.append(400 << 10, Priority::Client).unwrap();
    fx.log.admit(fx.log.batch_bytes(601 << 10, 6).unwrap(), Priority::Client).unwrap();
    fx.log.set_in_batch(true);
    let first = fx.append(100 << 10, Priority::Client).unwrap();
    for _ in 0..5 {
        fx.append(100 << 10, Priority::Client).unwrap();
    }
    fx.log.set_in_batch(false);
    fx.log.close_commit();
    let counts: Vec<u32> = fx.log.queue.iter().map(|commit| commit.record_count).collect();
    assert_eq!((counts, fx.log.appended()), (vec![1, 5, 1], LogPosition(2)));
    fx.run_until(|log| log.staged(first).is_none());
    assert_eq!(fx.log.durable(), LogPosition(1));
    assert_eq!(fx.log.pending_position(first), Some(LogPosition(2)));
    fx.run_until(|log| log.durable == log.position);
}

#[test]
fn buffer_pool_keeps_few_and_small_ones() {
    let mut fx = Fixture::with_files(32 << 20, Durability::Commit, &[32 << 20]);
    for _ in 0..10 {
        fx.append(600 << 10, Priority::Client).unwrap();
    }
    fx.run_until(|log| log.durable == log.position);
    assert_eq!(fx.log.buffer_pool.len(), 4);
    fx.append(9 << 20, Priority::Client).unwrap();
    fx.run_until(|log| log.durable == log.position);
    assert!(fx.log.buffer_pool.iter().all(|buffer| buffer.capacity() <= 1 << 20));
}

#[test]
fn admitted_record_outlasts_a_slow_disk() {
    let (mut fx, bytes) = (Fixture::with_capacity(20), SEGMENT_BYTES / 2);
    while fx.append(bytes, Priority::Client).is_err() {
        fx.tick(TICK);
    }
    fx.run_until(Wal::is_quiescent);
    while fx.log.admit(bytes, Priority::Deletion).is_err() {
        fx.tick(TICK);
    }
    // No write completes during this time.
    for _ in 0..100 {
        fx.now = fx.now + Duration::from_secs(1);
        fx.log.tick(fx.now);
    }
    assert!(fx.log.awaits_admitted());
    (0..100).for_each(|_| fx.tick(Duration::from_secs(1)));
    assert!(!fx.log.awaits_admitted(), "its request has not returned");
}
