//! The scrub reads data that no client reads, and corrupt records can be repaired.

use gridkv_cluster::anti_entropy::TokenRange;

use super::damage::five_segment_log;
use super::*;
use crate::file::format::DATA_START;

const INTERVAL: Duration = Duration::from_secs(10);

/// Creates a WAL of five segments, reopens it with scrubbing enabled, and then applies `corrupt`.
fn open_with_scrub(
    seed: u64,
    cache_bytes_max: u64,
    corrupt: impl Fn(&SimulatedDisk, FileId, u64),
) -> (Fixture, SimulatedDisk, Model) {
    let (mut fx, disk, model) = five_segment_log(seed);
    disk.crash();
    fx.config.scrub_interval = INTERVAL;
    fx.config.cache_bytes_max = cache_bytes_max;
    let mut fx = fx.reopen(disk.clone());
    if cache_bytes_max > 0 {
        fx.assert_contents(&model);
    }
    let (file, offset) = fx.location_of(&key(3));
    corrupt(&disk, file, offset);
    (fx, disk, model)
}

fn flip_value(disk: &SimulatedDisk, file: FileId, offset: u64) {
    disk.flip_bit(file, offset + 500, 3);
}

/// Runs 100 event loop iterations per second for `time`.
fn run_for(fx: &mut Fixture, time: Duration) {
    (0..time.as_millis() / 10).for_each(|_| fx.tick_after(Duration::from_millis(10)));
}

/// Returns the versions that the store reports to anti-entropy.
fn versions(fx: &Fixture) -> BTreeSet<(Token, Version)> {
    let mut found = BTreeSet::new();
    let span = TokenRange { first: fx.store.range.first(), last: fx.store.range.last() };
    let next = fx.store.scan_versions(span, usize::MAX, &mut |token, version| {
        found.insert((token, version));
    });
    assert_eq!(next, Ok(None));
    found
}

#[test]
fn scrub_pass_reads_everything_within_its_interval() {
    let (mut fx, _, _) = open_with_scrub(1, 0, |_, _, _| {});
    let (mut before, mut total) = (0, 0);
    for quarter in 1..=8 {
        run_for(&mut fx, INTERVAL / 4);
        // Compaction shrinks the log at the start.
        let ends = fx.store.log.files.iter().flatten().map(|file| u64::from(file.data_end));
        total = ends.map(|end| end.saturating_sub(DATA_START as u64)).sum();
        let read = fx.stats().scrubbed_bytes;
        assert!(read > before, "quarter {quarter}");
        // Here a chunk covers an entire segment, so the scrub is at most one segment ahead.
        assert!(read <= total * quarter / 4 + total / 3, "quarter {quarter}: {read} of {total}");
        before = read;
    }
    assert!(before >= total * 2 - total / 3, "{before} of {total}");
    assert_eq!(fx.stats().damaged_count, 0);
}

/// A corrupt record is reported as missing, and is accepted again with the same version.
#[test]
fn damaged_record_is_missing_until_repaired() {
    let (mut fx, _, model) = open_with_scrub(2, 0, flip_value);
    let before = versions(&fx);
    run_for(&mut fx, 2 * INTERVAL);
    assert!(fx.stats().damaged_count > 0, "the damage is found without a read");
    let after = versions(&fx);
    let lost: Vec<_> = before.difference(&after).copied().collect();
    let [(token, version)] = lost[..] else { panic!("one is missing: {lost:?}") };
    let (lost, value) = (key(3), &model[&key(3)]);
    assert_eq!(token, contract::token_of(&lost));
    let mutation = Mutation::new(&lost, Some(value), version);
    for outcome in [Applied::Won { replaced: true }, Applied::Superseded] {
        assert_eq!(fx.store.apply(token, &mutation, fx.now), Ok(outcome));
    }
    assert_eq!(versions(&fx), before);
    fx.assert_contents(&model);
}

#[test]
fn damaged_commit_header_loses_no_records() {
    let (mut fx, _, model) = open_with_scrub(3, 0, |disk, file, _| {
        disk.flip_bit(file, DATA_START as u64 + 9, 0);
    });
    let before = versions(&fx);
    run_for(&mut fx, 2 * INTERVAL);
    assert!(fx.stats().damaged_count > 0);
    assert_eq!(versions(&fx), before, "its records can be read");
    fx.assert_contents(&model);
}

#[test]
fn damaged_record_is_rewritten_from_memory() {
    let (mut fx, disk, model) = open_with_scrub(4, 1 << 20, flip_value);
    run_for(&mut fx, 2 * INTERVAL);
    assert!(fx.stats().damaged_count > 0);
    fx.commit();
    disk.crash();
    fx.config.cache_bytes_max = 0;
    fx.reopen(disk).assert_contents(&model);
}

/// Peers can send only the records that the store no longer claims to have.
#[test]
fn salvage_identifies_the_records_that_it_leaves() {
    let (mut fx, disk, _) = five_segment_log(5);
    assert!(fx.config.scrub_interval.is_zero());
    let before = versions(&fx);
    let locations = [3, 5].map(|number| fx.location_of(&key(number)));
    locations.iter().for_each(|(file, offset)| flip_value(&disk, *file, *offset));
    fx.read(&key(3)).unwrap_err();
    run_for(&mut fx, INTERVAL);
    let lost: BTreeSet<_> = before.difference(&versions(&fx)).map(|it| it.0).collect();
    assert_eq!(lost, [3, 5].map(|number| contract::token_of(&key(number))).into());
}

/// Only the records on the block need a replica, and the file is freed once they have been replaced.
#[test]
fn records_on_a_bad_block_can_be_repaired() {
    let (mut fx, _, model) = open_with_scrub(6, 0, SimulatedDisk::break_block);
    let before = versions(&fx);
    run_for(&mut fx, 2 * INTERVAL);
    let lost: BTreeMap<_, _> = before.difference(&versions(&fx)).copied().collect();
    assert!(lost.contains_key(&contract::token_of(&key(3))) && lost.len() <= 6, "{lost:?}");
    for (key, value) in &model {
        let token = contract::token_of(key);
        if let Some(version) = lost.get(&token) {
            let applied = fx.store.apply(token, &Mutation::new(key, Some(value), *version), fx.now);
            assert_eq!(applied, Ok(Applied::Won { replaced: true }));
        }
    }
    run_for(&mut fx, INTERVAL);
    assert_eq!((fx.stats().damaged_file_count, versions(&fx)), (0, before));
    fx.assert_contents(&model);
}

#[test]
fn outage_of_the_disk_leaves_no_damage() {
    let (mut fx, disk, model) = open_with_scrub(7, 0, |_, _, _| {});
    let before = versions(&fx);
    disk.set_faults(Faults { read_failure: 1.0, ..Faults::NONE });
    run_for(&mut fx, 2 * INTERVAL);
    disk.set_faults(Faults::NONE);
    assert_eq!(versions(&fx), before);
    fx.assert_contents(&model);
    assert!(fx.stats().damaged_file_count > 0);
    run_for(&mut fx, 3 * INTERVAL);
    assert_eq!(fx.stats().damaged_file_count, 0, "compaction has tried the files again");
    fx.assert_contents(&model);
}

#[test]
fn block_that_recovers_leaves_no_damage() {
    let (mut fx, disk, model) = open_with_scrub(8, 0, SimulatedDisk::break_block);
    let (before, (file, _)) = (versions(&fx), fx.location_of(&key(3)));
    run_for(&mut fx, 2 * INTERVAL);
    assert_ne!(versions(&fx), before);
    // No later pass reads the records again.
    fx.store.scrub = Scrub::new(Duration::ZERO);
    disk.restore_blocks(file);
    run_for(&mut fx, 3 * INTERVAL);
    assert_eq!((fx.stats().damaged_file_count, versions(&fx)), (0, before));
    fx.assert_contents(&model);
}
