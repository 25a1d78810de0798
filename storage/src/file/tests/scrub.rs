//! The scrub reads data that no client reads, and corrupt records can be repaired.

use gridkv_cluster::anti_entropy::Stretch;

use super::damage::written;
use super::*;
use crate::file::format::DATA_START;

const INTERVAL: Duration = Duration::from_secs(10);

/// Creates a WAL of five segments, reopens it with scrubbing enabled, and then applies `corrupt`.
fn scrubbing(
    seed: u64,
    cache_bytes_max: u64,
    corrupt: impl Fn(&SimulatedDisk, FileId, u64),
) -> (Rig, SimulatedDisk, Model) {
    let (mut rig, disk, model) = written(seed);
    disk.crash();
    rig.setup.scrub_interval = INTERVAL;
    rig.setup.cache_bytes_max = cache_bytes_max;
    let mut rig = rig.reopen(disk.clone());
    if cache_bytes_max > 0 {
        rig.assert_holds(&model);
    }
    let (file, offset) = rig.location_of(&key(3));
    corrupt(&disk, file, offset);
    (rig, disk, model)
}

fn flip_value(disk: &SimulatedDisk, file: FileId, offset: u64) {
    disk.flip_bit(file, offset + 500, 3);
}

/// Runs 100 event loop iterations per second for `time`.
fn pass(rig: &mut Rig, time: Duration) {
    (0..time.as_millis() / 10).for_each(|_| rig.turn_after(Duration::from_millis(10)));
}

/// Returns the versions that the store reports to anti-entropy.
fn versions(rig: &Rig) -> BTreeSet<(Token, Version)> {
    let mut found = BTreeSet::new();
    let span = Stretch { first: rig.store.range.first(), last: rig.store.range.last() };
    let next = rig.store.walk_versions(span, usize::MAX, &mut |token, version| {
        found.insert((token, version));
    });
    assert_eq!(next, None);
    found
}

#[test]
fn scrub_pass_reads_everything_within_its_interval() {
    let (mut rig, _, _) = scrubbing(1, 0, |_, _, _| {});
    let files = rig.store.log.files.iter().flatten().filter(|file| file.state == State::Sealed);
    let total: u64 = files.map(|file| u64::from(file.data_end) - DATA_START as u64).sum();
    let mut before = 0;
    for quarter in 1..=8 {
        pass(&mut rig, INTERVAL / 4);
        let read = rig.stats().scrubbed_bytes;
        assert!(read > before, "quarter {quarter}");
        // Here a chunk covers an entire segment, so the scrub is at most one segment ahead.
        assert!(read <= total * quarter / 4 + total / 3, "quarter {quarter}: {read} of {total}");
        before = read;
    }
    assert!(before >= total * 2 - total / 3, "{before} of {total}");
    assert_eq!(rig.stats().damaged_count, 0);
}

/// A corrupt record is reported as missing, and is accepted again with the same version.
#[test]
fn damaged_record_is_missing_until_repaired() {
    let (mut rig, _, model) = scrubbing(2, 0, flip_value);
    let before = versions(&rig);
    pass(&mut rig, 2 * INTERVAL);
    assert!(rig.stats().damaged_count > 0, "the damage is found without a read");
    let after = versions(&rig);
    let lost: Vec<_> = before.difference(&after).copied().collect();
    let [(token, version)] = lost[..] else { panic!("one is missing: {lost:?}") };
    let (lost, value) = (key(3), &model[&key(3)]);
    assert_eq!(token, contract::token_of(&lost));
    let mutation = Mutation::new(&lost, Some(value), version);
    for outcome in [Applied::Won { replaced: true }, Applied::Superseded] {
        assert_eq!(rig.store.apply(token, &mutation, rig.now), Ok(outcome));
    }
    assert_eq!(versions(&rig), before);
    rig.assert_holds(&model);
}

#[test]
fn damaged_commit_header_loses_no_records() {
    let (mut rig, _, model) = scrubbing(3, 0, |disk, file, _| {
        disk.flip_bit(file, DATA_START as u64 + 9, 0);
    });
    let before = versions(&rig);
    pass(&mut rig, 2 * INTERVAL);
    assert!(rig.stats().damaged_count > 0);
    assert_eq!(versions(&rig), before, "its records can be read");
    rig.assert_holds(&model);
}

#[test]
fn damaged_record_is_rewritten_from_memory() {
    let (mut rig, disk, model) = scrubbing(4, 1 << 20, flip_value);
    pass(&mut rig, 2 * INTERVAL);
    assert!(rig.stats().damaged_count > 0);
    rig.commit();
    disk.crash();
    rig.setup.cache_bytes_max = 0;
    rig.reopen(disk).assert_holds(&model);
}
