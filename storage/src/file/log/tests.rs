//! Tests of the WAL in isolation, on a simulated disk.

use super::*;
use crate::contract::version;
use crate::disk::{Faults, SimulatedDisk};
use crate::file::format::contents_bytes;

const SEGMENT_BYTES: usize = 256 << 10;
/// Time between two event loop iterations.
const TICK: Duration = Duration::from_micros(100);
/// Upper bound on the iterations that any wait in these tests needs.
const TICKS_MAX: usize = 20_000;

struct Rig {
    log: Log<SimulatedDisk>,
    disk: SimulatedDisk,
    now: Instant,
    number: u64,
}

impl Rig {
    /// Creates a WAL with free files of the given sizes, ready for appends.
    fn with_files(segment_bytes: usize, durability: Durability, free: &[usize]) -> Self {
        let disk = SimulatedDisk::new(1, Faults::NONE);
        for (number, bytes) in (0..).zip(free) {
            disk.put(FileId(number), vec![0; *bytes]);
        }
        let file = |bytes: &usize| Some(File::new(State::Free, SegmentId(0), *bytes as u32));
        let found = FoundLog {
            files: free.iter().map(file).collect(),
            segment_max: SegmentId(7),
            version_max: Version::ZERO,
            floor: Version::ZERO,
        };
        let log = Log::new(disk.clone(), segment_bytes, durability, found, 1);
        assert_eq!(log.due_at(), None, "a free file may hold the only copy of the promise");
        let mut rig = Self { log, disk, now: Instant::ZERO, number: 0 };
        rig.run_until(|log| log.has_active() && !log.is_busy());
        rig
    }

    fn new(segment_bytes: usize, durability: Durability) -> Self {
        Self::with_files(segment_bytes, durability, &[])
    }

    /// Creates a WAL on a disk with space for `file_count` segments.
    fn with_capacity(file_count: u64) -> Self {
        let rig = Self::new(SEGMENT_BYTES, Durability::Commit);
        let capacity_bytes = Some(file_count * SEGMENT_BYTES as u64);
        rig.disk.set_faults(Faults { capacity_bytes, ..Faults::NONE });
        rig
    }

    fn turn(&mut self, time: Duration) {
        self.now = self.now + time;
        self.log.set_now(self.now);
        while let Some(done) = self.disk.poll() {
            assert!(self.log.complete(done.id, &done.result, done.buffer));
        }
        self.log.turn(self.now);
    }

    fn run_until(&mut self, condition: impl Fn(&Log<SimulatedDisk>) -> bool) {
        for _ in 0..TICKS_MAX {
            if condition(&self.log) {
                return;
            }
            self.turn(TICK);
        }
        panic!("the condition is not met after {TICKS_MAX} ticks");
    }

    fn append(&mut self, value_len: usize, priority: Priority) -> Result<Location, Refusal> {
        self.number += 1;
        self.log.append(&Append {
            kind: Kind::Value,
            origin: None,
            mutation: &Mutation::new(b"key", Some(&vec![7; value_len]), version(self.number)),
            token: Token(0),
            fingerprint: 0,
            priority,
        })
    }

    /// Appends until a record is rejected as full, or stays rejected as busy for 1,000 iterations.
    /// Returns the used share of the active file, in 32nds, and the rejection.
    fn fill(&mut self, priority: Priority) -> (usize, Refusal) {
        let mut tries = 0;
        loop {
            match self.append(500, priority) {
                Ok(_) => tries = 0,
                Err(Refusal::Busy) if tries < 1_000 => {
                    tries += 1;
                    self.turn(TICK);
                }
                Err(refusal) => {
                    let active = self.log.active.as_ref().unwrap();
                    let open_bytes = self.log.open.as_ref().map_or(0, |open| open.bytes.len());
                    let contents = contents_bytes(active.contents.count() as usize);
                    let used = active.end + open_bytes + contents;
                    return (used.div_ceil(active.bytes / 32), refusal);
                }
            }
        }
    }
}

/// On a full disk, an eighth of a file is reserved for deletions and an entire file for compaction.
#[test]
fn full_disk_reserves_space_for_deletions_and_compaction() {
    let mut rig = Rig::with_capacity(4);
    assert_eq!(rig.fill(Priority::Ordinary), (28, Refusal::Full));
    assert!(rig.log.accepts_writes(), "waiters are notified that the disk is full");
    assert_eq!(rig.fill(Priority::Deletion), (32, Refusal::Full));
    assert_eq!(rig.log.last_segment_space(), None, "there is a file after this one");
    assert!(rig.log.is_starving());
    // A deletion waits for the space that compaction is about to free.
    rig.log.set_expects_space(true);
    assert_eq!(rig.fill(Priority::Deletion), (32, Refusal::Busy));
    assert!(!rig.log.accepts_writes());
    assert_eq!(rig.fill(Priority::Ordinary), (32, Refusal::Full));
    rig.append(500, Priority::Compaction).unwrap();
    assert_eq!(rig.log.create_due_at(), None, "another file is not needed yet");
    let space = rig.log.last_segment_space().unwrap() as usize;
    assert!((SEGMENT_BYTES * 3 / 8..SEGMENT_BYTES / 2).contains(&space), "{space}");
    assert_eq!(rig.fill(Priority::Deletion), (2, Refusal::Busy), "all of it is needed");
    rig.log.set_expects_space(false);
    assert_eq!(rig.fill(Priority::Ordinary), (2, Refusal::Full));
    assert_eq!(rig.fill(Priority::Deletion), (4, Refusal::Full));
    assert_eq!(rig.fill(Priority::Compaction), (32, Refusal::Full));
}

/// The first freed file is reserved for compaction, so the disk counts as full until a second is
/// freed.
#[test]
fn freed_spare_file_ends_the_shortage() {
    for has_next in [true, false] {
        let mut rig = Rig::with_capacity(4);
        rig.fill(Priority::Deletion);
        rig.append(500, Priority::Compaction).unwrap();
        rig.run_until(Log::is_quiet);
        let free_one = |rig: &mut Rig| {
            let is_sealed = |file: &Option<File>| file.is_some_and(|it| it.state == State::Sealed);
            let sealed = rig.log.files.iter().position(is_sealed).unwrap();
            rig.log.free(FileId(sealed as u32));
            assert!(rig.log.is_freeing());
            rig.run_until(|log| !log.is_busy());
            assert!(!rig.log.is_freeing());
        };
        free_one(&mut rig);
        assert!(rig.log.is_full());
        while has_next && rig.log.spare.is_none() {
            rig.append(500, Priority::Compaction).unwrap();
            rig.turn(TICK);
        }
        assert!(rig.log.is_full());
        free_one(&mut rig);
        assert!(!rig.log.is_full());
    }
}

/// A record must fit alongside the headers, the table of contents and the reserve of one eighth.
#[test]
fn file_fits_record_headers_contents_and_reserve() {
    let rest = (64 << 10) - DATA_START - COMMIT_HEADER_BYTES - BLOCK_BYTES - (8 << 10);
    assert!(fits(64 << 10, rest));
    assert!(!fits(64 << 10, rest + 1));
}

/// After the disk was full, file creation is retried after a delay, and only if a file is needed.
#[test]
fn full_disk_is_retried_only_when_needed() {
    let mut rig = Rig::with_capacity(2);
    assert_eq!(rig.log.create_due_at(), None);
    rig.fill(Priority::Ordinary);
    rig.run_until(Log::is_quiet);
    let due = rig.log.create_due_at().expect("it is needed");
    assert_eq!(rig.log.due_at(), Some(due));
    let tried = rig.disk.counts().full_count;
    while rig.now + TICK < due {
        rig.turn(TICK);
    }
    assert_eq!(rig.disk.counts().full_count, tried, "no retry before the deadline");
    rig.disk.set_faults(Faults::NONE);
    rig.turn(due.saturating_since(rig.now));
    assert!(rig.log.is_busy());
    rig.run_until(|log| !log.is_busy() && !log.is_full());
    assert_eq!(rig.log.create_due_at(), None);
    rig.append(500, Priority::Ordinary).unwrap();
}

/// The next file is created once the active one starts to fill, and another when it is half full.
#[test]
fn spare_files_are_made_ahead_of_need() {
    let mut rig = Rig::new(SEGMENT_BYTES, Durability::Commit);
    let mut created_at = Vec::new();
    for _ in 0..SEGMENT_BYTES * 3 / 4 / BLOCK_BYTES {
        let count = rig.log.files.len();
        rig.append(500, Priority::Ordinary).unwrap();
        rig.run_until(Log::is_quiet);
        if rig.log.files.len() > count {
            created_at.push(rig.log.active.as_ref().unwrap().end / BLOCK_BYTES);
        }
    }
    assert_eq!(created_at, [9, 33], "of 64 blocks");
}

/// File sizes follow the amount of live data, not the total ever written.
#[test]
fn files_are_no_larger_than_the_live_data() {
    for (live_bytes, largest) in [(0, 4), (20 << 20, 16), (1 << 30, 32)] {
        let mut rig = Rig::new(32 << 20, Durability::Commit);
        rig.log.file_mut(FileId(0)).live_bytes = live_bytes;
        for _ in 0..200 {
            rig.append(400 << 10, Priority::Ordinary).unwrap();
            rig.run_until(Log::is_quiet);
        }
        let sizes = rig.log.files.iter().flatten().map(|file| file.bytes >> 20);
        assert_eq!(sizes.max(), Some(largest));
    }
}

/// File sizes double up to the segment size limit, or until a waiting record fits.
#[test]
fn file_sizes_double_up_to_the_limit() {
    let mut rig = Rig::new(64 << 20, Durability::None);
    rig.log.file_mut(FileId(0)).live_bytes = 1 << 30;
    let sizes = |rig: &Rig| -> Vec<u32> {
        rig.log.files.iter().flatten().map(|file| file.bytes >> 20).collect()
    };
    assert_eq!(sizes(&rig), [4]);
    assert_eq!(rig.append(9 << 20, Priority::Ordinary), Err(Refusal::Busy));
    assert!(!rig.log.is_starving(), "space will be freed");
    rig.run_until(|log| log.may_roll(Priority::Ordinary));
    assert_eq!(sizes(&rig), [4, 16, 32]);
    rig.append(9 << 20, Priority::Ordinary).unwrap();
    assert_eq!(rig.append(33 << 20, Priority::Ordinary), Err(Refusal::Busy));
    rig.run_until(|log| log.files.len() == 4 && !log.is_busy());
    assert_eq!(sizes(&rig), [4, 16, 32, 64]);
}

/// A spare file that is too small for the waiting record is replaced by a larger one.
#[test]
fn small_spare_file_yields_to_larger_one() {
    let mut rig = Rig::with_files(32 << 20, Durability::None, &[4 << 20; 2]);
    rig.append(600 << 10, Priority::Ordinary).unwrap();
    rig.run_until(|log| log.spare.is_some());
    assert_eq!(rig.append(5 << 20, Priority::Ordinary), Err(Refusal::Busy));
    rig.run_until(|log| log.spare.is_some_and(|spare| log.file(spare).bytes > 5 << 20));
    rig.append(5 << 20, Priority::Ordinary).unwrap();
}

/// Space is released gradually, because a device may stall client I/O while it processes discards.
#[test]
fn surplus_files_are_removed_singly_smallest_first() {
    let sizes = [1, 2, 3, 4, 5, 6].map(|size| size << 20);
    for is_idle in [false, true] {
        let mut rig = Rig::with_files(8 << 20, Durability::Commit, &sizes);
        rig.log.set_idle(is_idle);
        let mut steps = Vec::new();
        while let Some(due) = rig.log.due_at() {
            rig.turn(due.saturating_since(rig.now) - Duration::from_nanos(1));
            assert!(!rig.log.is_busy());
            rig.turn(Duration::from_nanos(1));
            assert!(rig.log.due_at().is_none_or(|next| next == due + Duration::from_millis(100)));
            rig.run_until(|log| !log.is_busy());
            steps.push(rig.log.files.iter().flatten().map(|file| file.bytes >> 20).min());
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
    let mut rig = Rig::with_files(64 << 20, Durability::Commit, &[64 << 20]);
    let (mut accepted, len) = (0, 100 << 10);
    while rig.append(len, Priority::Ordinary).is_ok() {
        accepted += len;
    }
    assert!((16 << 20..17 << 20).contains(&accepted), "{accepted}");
    assert!(rig.log.queue.iter().all(|commit| commit.bytes.len() <= 512 << 10));
    rig.append(len, Priority::Deletion).unwrap();
    rig.run_until(Log::accepts_writes);
    let written = rig.log.counters.written_bytes as usize;
    assert!((7 << 20..10 << 20).contains(&written), "{written}");
    assert!(rig.log.has_backlog());
    rig.run_until(Log::is_quiet);
    assert!(!rig.log.has_backlog());
}

/// While compaction is lagging, clients may append only as much as their credit allows.
#[test]
fn lagging_compaction_throttles_clients() {
    let mut rig = Rig::new(SEGMENT_BYTES, Durability::Commit);
    let accepted = |rig: &mut Rig| {
        (0..100).take_while(|_| rig.append(1_000, Priority::Ordinary).is_ok()).count()
    };
    rig.log.set_credit(Some(5_000));
    assert_eq!(accepted(&mut rig), 5);
    assert!(!rig.log.accepts_writes());
    rig.append(1_000, Priority::Deletion).unwrap();
    rig.log.set_credit(Some(5_000));
    assert_eq!(accepted(&mut rig), 0, "the credit is not renewed");
    rig.log.add_credit(3_000);
    assert!(rig.log.accepts_writes());
    assert_eq!(accepted(&mut rig), 3);
    rig.log.set_credit(None);
    assert_eq!(accepted(&mut rig), 100);
}

/// Data is synced after half of the interval, and clients wait if it is not durable after the full
/// interval.
#[test]
fn interval_syncs_at_half_and_blocks_at_whole() {
    let interval = Duration::from_millis(100);
    let mut rig = Rig::new(SEGMENT_BYTES, Durability::Interval(interval));
    let start = rig.now;
    rig.append(500, Priority::Ordinary).unwrap();
    assert_eq!(rig.log.due_at(), Some(start + interval / 2));
    rig.turn(interval / 2 - Duration::from_nanos(1));
    assert!(!rig.log.is_busy());
    // From here on, no disk operation completes.
    let (half, late) = (start + interval / 2, start + interval);
    rig.log.turn(half);
    assert!(rig.log.is_busy());
    rig.log.turn(start + (interval - Duration::from_nanos(1)));
    rig.append(500, Priority::Ordinary).unwrap();
    rig.log.turn(late);
    for priority in [Priority::Ordinary, Priority::Deletion] {
        assert_eq!(rig.append(500, priority), Err(Refusal::Busy));
    }
    assert!(!rig.log.accepts_writes());
    rig.append(500, Priority::Compaction).unwrap();
    rig.now = late;
    rig.run_until(Log::is_quiet);
    assert!(rig.log.accepts_writes());
    rig.append(500, Priority::Ordinary).unwrap();
}

/// The scrub does not read beyond `written_end`.
#[test]
fn written_prefix_ends_at_first_unfinished_commit() {
    let mut rig = Rig::new(SEGMENT_BYTES, Durability::Commit);
    while rig.log.spare.is_none() || rig.log.free.is_empty() {
        rig.append(500, Priority::Ordinary).unwrap();
        rig.run_until(Log::is_quiet);
    }
    let first = rig.log.active.as_ref().unwrap().file;
    let end = rig.log.active.as_ref().unwrap().end;
    assert_eq!(rig.log.written_end(first), end);
    rig.append(500, Priority::Ordinary).unwrap();
    rig.log.force_roll().unwrap();
    rig.log.force_roll().unwrap();
    let second = rig.log.active.as_ref().unwrap().file;
    assert_ne!(first, second);
    rig.append(500, Priority::Ordinary).unwrap();
    rig.log.close_commit();
    let written = |rig: &Rig| (rig.log.written_end(first), rig.log.written_end(second));
    assert_eq!(written(&rig), (end, DATA_START));
    rig.log.turn(rig.now);
    assert!(rig.log.in_flight.is_some());
    assert_eq!(written(&rig), (end, DATA_START));
    rig.run_until(Log::is_quiet);
    assert_eq!(written(&rig), (end + BLOCK_BYTES, DATA_START + BLOCK_BYTES));
}

#[test]
fn oldest_segment_can_exclude_any_file() {
    for ids in [[3, 5, 4, 9], [5, 3, 9, 4], [9, 5, 4, 3], [4, 9, 3, 5]] {
        let mut rig = Rig::new(SEGMENT_BYTES, Durability::Commit);
        let file = |id: u32| Some(File::new(State::Sealed, SegmentId(id), SEGMENT_BYTES as u32));
        rig.log.files = ids.map(file).to_vec();
        rig.log.files.push(Some(File::new(State::Spare, SegmentId(1), SEGMENT_BYTES as u32)));
        let oldest_segments = rig.log.oldest_segments();
        for (number, id) in (0..).zip(ids) {
            let oldest = if id == 3 { SegmentId(4) } else { SegmentId(3) };
            assert_eq!(oldest_segments.oldest_except(FileId(number)), oldest);
        }
    }
}

/// With `Durability::None`, written data becomes durable when its segment is closed.
#[test]
fn closed_segment_is_durable_with_durability_none() {
    let mut rig = Rig::with_files(1 << 20, Durability::None, &[1 << 20; 3]);
    let start = rig.now;
    rig.append(200 << 10, Priority::Ordinary).unwrap();
    rig.run_until(|log| log.written == log.position && log.spare.is_some() && !log.is_busy());
    assert!(rig.now < start + LAZY_INTERVAL, "a large batch is written immediately");
    rig.append(500, Priority::Ordinary).unwrap();
    assert_eq!(rig.log.due_at(), Some(rig.now + LAZY_INTERVAL));
    rig.turn(LAZY_INTERVAL);
    rig.run_until(|log| !log.is_busy());
    rig.turn(LAZY_INTERVAL * 10);
    assert_eq!((rig.log.written, rig.log.durable), (rig.log.position, LogPosition(0)));
    assert_eq!((rig.log.due_at(), rig.log.is_busy()), (None, false));
    let first = rig.log.active.as_ref().unwrap().file;
    rig.log.force_roll().unwrap();
    rig.log.write_contents();
    assert!(!rig.log.is_busy(), "the TOC waits until its records are durable");
    rig.run_until(Log::is_quiet);
    assert_eq!(rig.log.file(first).state, State::Sealed);
    assert_eq!(rig.log.counters.sync_count, 1);
}

/// Under heavy writes another commit is always waiting, which must not delay syncs.
#[test]
fn steady_writes_do_not_starve_syncs() {
    let turn = Duration::from_millis(1);
    let durability = Durability::Interval(turn * 60);
    let mut rig = Rig::with_files(32 << 20, durability, &[32 << 20]);
    for _ in 0..150 {
        rig.append(60 << 10, Priority::Ordinary).expect("no client waits");
        rig.turn(turn);
    }
    let mut rig = Rig::with_files(4 << 20, Durability::None, &[4 << 20; 3]);
    let first = rig.log.active.as_ref().unwrap().file;
    while rig.log.file(first).state != State::Sealed {
        rig.append(60 << 10, Priority::Ordinary).expect("the second file is not full");
        rig.turn(turn);
    }
}

#[test]
fn sync_latency_is_measured_until_completion() {
    let mut rig = Rig::new(SEGMENT_BYTES, Durability::Commit);
    let (mut last, mut longest) = (0, 0);
    for millis in [3, 1] {
        rig.append(500, Priority::Ordinary).unwrap();
        rig.turn(TICK);
        let start = rig.now;
        while rig.log.durable < rig.log.position {
            rig.turn(Duration::from_millis(millis));
        }
        last = rig.now.saturating_since(start).as_nanos() as u64;
        longest = last.max(longest);
    }
    let counters = rig.log.counters;
    assert_eq!((counters.sync_nanos_last, counters.sync_nanos_max), (last, longest));
}

#[test]
fn log_reports_its_buffered_memory() {
    let mut rig = Rig::with_files(16 << 20, Durability::Commit, &[16 << 20; 3]);
    let idle = rig.log.buffer_bytes();
    for _ in 0..10_000 {
        rig.append(500, Priority::Ordinary).unwrap();
    }
    let reported = |rig: &Rig| rig.log.buffer_bytes() - idle;
    let all = 5 << 20..16 << 20;
    assert!(all.contains(&reported(&rig)), "{}", reported(&rig));
    rig.run_until(|log| log.durable == log.position && log.spare.is_some());
    let contents = 200 << 10..5 << 20;
    assert!(contents.contains(&reported(&rig)), "{}", reported(&rig));
    let before = reported(&rig);
    rig.log.force_roll().unwrap();
    let all = before..before + (2 << 20);
    assert!(all.contains(&reported(&rig)), "the contents are not written yet");
    rig.log.write_contents();
    assert!(contents.contains(&reported(&rig)), "{}", reported(&rig));
    rig.run_until(Log::is_quiet);
    assert!(reported(&rig) + (300 << 10) < before);
}

#[test]
fn record_waits_for_the_write_that_carries_it() {
    let mut rig = Rig::new(SEGMENT_BYTES, Durability::Commit);
    let first = rig.append(500, Priority::Ordinary).unwrap();
    rig.turn(TICK);
    let second = rig.append(500, Priority::Ordinary).unwrap();
    let waits =
        |rig: &Rig| [first, second].map(|location| rig.log.unsettled(location).map(|it| it.0));
    assert_eq!(waits(&rig), [Some(1), Some(2)]);
    rig.run_until(|log| log.durable == LogPosition(1));
    assert_eq!(waits(&rig), [None, Some(2)]);
    rig.run_until(Log::is_quiet);
    assert_eq!(waits(&rig), [None, None]);

    let mut rig = Rig::new(SEGMENT_BYTES, Durability::None);
    let location = rig.append(500, Priority::Ordinary).unwrap();
    rig.turn(LAZY_INTERVAL);
    rig.run_until(|log| log.written == log.position);
    assert_eq!(rig.log.unsettled(location), Some(LogPosition(1)), "it was not synced");
}

/// A batch must be in one commit so that a crash keeps all of it or none.
#[test]
fn admitted_writes_share_one_commit() {
    let mut rig = Rig::with_files(4 << 20, Durability::Commit, &[4 << 20]);
    rig.append(400 << 10, Priority::Ordinary).unwrap();
    rig.log.admit_all(601 << 10, 6, Priority::Ordinary).unwrap();
    rig.log.set_in_batch(true);
    for _ in 0..6 {
        rig.append(100 << 10, Priority::Ordinary).unwrap();
    }
    rig.log.set_in_batch(false);
    rig.log.close_commit();
    let counts: Vec<u32> = rig.log.queue.iter().map(|commit| commit.record_count).collect();
    assert_eq!(counts, [1, 6]);
}

#[test]
fn buffer_pool_keeps_few_and_small_ones() {
    let mut rig = Rig::with_files(32 << 20, Durability::Commit, &[32 << 20]);
    for _ in 0..10 {
        rig.append(600 << 10, Priority::Ordinary).unwrap();
    }
    rig.run_until(|log| log.durable == log.position);
    assert_eq!(rig.log.pool.len(), 4);
    rig.append(9 << 20, Priority::Ordinary).unwrap();
    rig.run_until(|log| log.durable == log.position);
    assert!(rig.log.pool.iter().all(|buffer| buffer.capacity() <= 1 << 20));
}
