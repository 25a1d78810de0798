//! Random files are removed, truncated and partly zeroed. No loss is silent, no crash is taken for
//! a loss, and damage ends once the loss is accepted and the affected keys are replaced.

use super::*;
use crate::disk::{BLOCK_BYTES, FileId};
use crate::file::format::ledger::Ledger;

/// Whether a loss is fatal.
const STRICT: bool = true;
const LENIENT: bool = false;

fn damage_file(disk: &SimulatedDisk, rng: &mut Rng) {
    let Some((file, bytes)) = rng.choice(disk.files()) else { return };
    let block_count = bytes as usize / BLOCK_BYTES;
    let at = rng.usize(..=block_count);
    let blocks = match rng.u8(..15) {
        0 => return disk.files().into_iter().for_each(|(file, _)| disk.remove(file)),
        1..3 => return disk.remove(file),
        3 => return disk.truncate(file, rng.u64(..=bytes)),
        4 => return disk.truncate(file, bytes >> rng.u8(1..20)),
        5 => 0..block_count,
        6..8 => 0..block_count.min(2),
        8 => 0..at,
        9..11 => at..block_count,
        11 => at..rng.usize(at..=block_count),
        _ => at..block_count.min(at + 1),
    };
    disk.corrupt(file, (blocks.start * BLOCK_BYTES) as u64, &vec![0; blocks.len() * BLOCK_BYTES]);
}

impl Simulation {
    /// Creates a store with small segments, on which only the test itself inflicts damage.
    fn without_flips(seed: u64) -> Self {
        let mut run = Self { flips_bits: false, large_batch_period: u32::MAX, ..Self::new(seed) };
        run.file_options.segment_bytes = 1 << run.rng.u32(16..18);
        run.file_options.scrub_interval = Duration::ZERO;
        run.reset();
        run
    }

    /// Runs until all writes are durable and in the ledger, and compaction has finished.
    fn settle(&mut self) {
        let mut idle_count = 0;
        for _ in 0..100_000 {
            self.store.request_commit();
            self.tick();
            let is_idle = self.disk.is_idle() && self.store.next_tick_at().is_none();
            idle_count = if is_idle { idle_count + 1 } else { 0 };
            if idle_count == 10 {
                return;
            }
        }
        panic!("the store never becomes idle");
    }

    /// Checks that each key has its acknowledged value, unless its read fails.
    fn assert_no_wrong_value(&mut self) {
        for (key, history) in self.model.clone() {
            let Ok(found) = self.get(&key) else { continue };
            let states = history.possible_after_crash();
            let is_right = states.iter().any(|it| self.live_value(it.as_ref()) == found);
            assert!(is_right, "{} has silently changed", key.escape_ascii());
        }
    }

    /// Checks that a loss is reported until it is accepted, and takes what is left as the model.
    fn accept_reported_loss(&mut self) {
        for _ in 0..2 {
            self.disk.lose_power_after(self.rng.u64(..60));
            drop(self.open_with(LENIENT));
            self.disk.crash();
            self.store = self.open_with(LENIENT).unwrap().0;
            assert!(self.store.lost_count > 0, "the loss is forgotten");
            (0..self.rng.u32(..300)).for_each(|_| self.tick());
            self.disk.crash();
        }
        self.store = self.open_with(LENIENT).unwrap().0;
        assert!(self.store.lost_count > 0, "the loss is forgotten");
        self.store.accept_loss();
        while !self.store.log.ledger.is_current() {
            self.tick();
        }
        for key in std::mem::take(&mut self.model).into_keys() {
            let state =
                |(version, value)| KeyState { version, value: Some(value), expires_at: None };
            let acknowledged = self.get(&key).ok().flatten().map(state);
            self.model.insert(key, History { acknowledged, ..History::default() });
        }
    }

    /// Replaces all records that may be both live and unreadable.
    fn replace_unreadable(&mut self) {
        for key in self.model.keys().cloned().collect::<Vec<_>>() {
            if !matches!(self.get(&key), Ok(Some(_))) {
                let deletion = Mutation::new(&key, None, self.next_version());
                while self.store.apply(contract::token_of(&key), &deletion, self.now).is_err() {
                    self.tick();
                }
                self.model.insert(key, History::default());
            }
        }
        for key in self.store.heads.iter().map(|(key, _)| key).collect::<Vec<_>>() {
            while self.store.put_head(key, None).is_err() {
                self.tick();
            }
        }
    }

    fn restart_strictly(&mut self) -> RecoveryReport {
        self.disk.crash();
        let (store, report) = self.open_with(STRICT).unwrap();
        self.store = store;
        self.assert_no_wrong_value();
        report
    }
}

/// Returns true if the damage was reported as a loss.
fn check_damage(seed: u64) -> bool {
    println!("seed {seed}");
    let mut run = Simulation::without_flips(seed);
    for round in 0..run.rng.u8(1..3) {
        if round > 0 {
            run.crash();
        }
        // Without compaction, more segments have records that later ones supersede.
        let is_pinned = run.rng.bool();
        run.store.pin_count += u32::from(is_pinned);
        (0..run.rng.u32(1..300)).for_each(|_| run.step());
    }
    run.settle();
    if run.rng.bool() {
        run.store.close();
    }
    run.disk.crash();
    (0..run.rng.u8(1..3)).for_each(|_| damage_file(&run.disk, &mut run.rng));
    let damaged = run.disk.snapshot_image();
    let mut is_reported = false;
    // A checkpoint defers the discovery of a damaged table of contents to the second start.
    for start in 0..2 {
        match run.open_with(STRICT) {
            Ok((store, _)) => run.store = store,
            Err(RecoveryError::Loss(_)) if !is_reported => {
                assert!(start > 0 || run.disk.snapshot_image() == damaged, "files have changed");
                run.accept_reported_loss();
                is_reported = true;
            }
            Err(error) => panic!("{error}"),
        }
        run.assert_no_wrong_value();
        run.disk.crash();
    }
    run.restart_strictly();
    run.settle();
    run.restart_strictly();
    run.replace_unreadable();
    run.settle();
    let stats = run.store.log_stats().unwrap();
    assert_eq!((stats.damaged_file_count, stats.unrepaired_count), (0, 0));
    assert_eq!(run.restart_strictly().damages, []);
    is_reported
}

#[test]
fn damaged_files_never_lose_writes_silently() {
    let reported_count = (0..24).filter(|seed| check_damage(*seed)).count();
    assert!((1..24).contains(&reported_count), "{reported_count} losses");
}

#[test]
#[ignore = "slow"]
fn loss_is_reported_for_many_seeds() {
    let first = env_number("FIRST_SEED").unwrap_or(0);
    for seed in first..first + seed_count().min(1_500) {
        check_damage(seed);
    }
}

/// Checks the durable state after every iteration, while segments are started, sealed and freed.
#[test]
#[ignore = "slow"]
fn crash_at_any_point_reports_no_loss() {
    for seed in 0..6 {
        let mut run = Simulation::without_flips(seed);
        run.key_count = 8;
        run.disk.set_faults(Faults { slow_operation: 0.02, ..Faults::NONE });
        while run.store.log.oldest_segments().oldest().0 < 5 {
            run.write(0..6_000);
            run.tick();
            let image = SimulatedDisk::from_image(seed, Faults::NONE, &run.disk.snapshot_image());
            let disk = std::mem::replace(&mut run.disk, image);
            let lineage = run.lineage.borrow().clone();
            assert_eq!(run.open_with(STRICT).unwrap().1.damages, []);
            run.lineage.replace(lineage);
            run.disk = disk;
        }
    }
}

#[test]
#[ignore = "slow"]
fn ledger_grows_across_crashes() {
    let capacity = Ledger::capacity(Ledger::bytes_for(0));
    let mut run = Simulation::without_flips(1);
    run.file_options.segment_bytes = 1 << 16;
    run.key_count = u32::MAX;
    run.reset();
    let fill = |run: &mut Simulation, file_count| {
        while run.store.log.files.len() < file_count {
            run.write(20_000..24_000);
            run.model.clear();
            run.tick();
        }
    };
    fill(&mut run, capacity);
    let image = run.disk.snapshot_image();
    let progress = run.lineage.borrow().latest();
    for step_count in (0..40).step_by(2) {
        run.lineage.replace(crate::Lineage::new(1, 10, progress));
        run.disk = SimulatedDisk::from_image(step_count, Faults::NONE, &image);
        run.restart_strictly();
        for _ in 0..step_count {
            run.write(20_000..24_000);
            run.tick();
        }
        run.restart_strictly();
        fill(&mut run, capacity + 8);
    }
    run.store.close();
    assert!(run.disk.bytes(FileId::LEDGERS[0]).is_none());
    let last = run.store.segment_files().into_iter().max().unwrap();
    assert!(last.0 as usize >= capacity);
    run.disk.remove(last);
    assert!(matches!(run.open_with(STRICT), Err(RecoveryError::Loss(_))));
}
