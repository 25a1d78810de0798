//! Scans that find their keys in the key lists of the segments.

use super::*;

const COUNT: u32 = 6_000;

/// Checks that a scan finds all keys, and returns the bytes that it has read as a percentage of their values.
fn scan_percent(fx: &mut Fixture, disk: &SimulatedDisk, count: u32) -> u64 {
    fx.run_until_idle(disk);
    // This drops the windows of an earlier scan.
    fx.tick_after(Duration::from_secs(10));
    let (before, mut next, mut found) = (disk.counts().read_bytes, Some(Token::MIN), Vec::new());
    while let Some(from) = next {
        match fx.store.scan(from, 100, fx.now, &mut |it| found.push(it.key.to_vec())) {
            Step::Done(end) => next = end,
            Step::Loading(ticket) => {
                fx.wait_for(ticket).unwrap();
                fx.store.release(ticket);
            }
        }
    }
    let mut expected: Vec<_> = (0..count).map(key).collect();
    expected.sort_unstable();
    found.sort_unstable();
    assert!(found == expected, "{} of {count} keys", found.len());
    (disk.counts().read_bytes - before) * 100 / (u64::from(count) * VALUE.len() as u64)
}

#[test]
fn scan_reads_no_values() {
    let (mut fx, disk) = filled(1 << 20, COUNT);
    assert!(scan_percent(&mut fx, &disk, COUNT) < 10, "with an active segment");
    let mut fx = fx.crash(&disk);
    assert!(scan_percent(&mut fx, &disk, COUNT) < 10, "after a crash");
    (0..3).for_each(|_| write_keys(&mut fx, (0..COUNT).filter(|it| it % 4 > 0)));
    assert!(scan_percent(&mut fx, &disk, COUNT) < 15, "after compaction");
    assert!(fx.stats().compacted_bytes > 0);
}

#[test]
fn damaged_list_costs_only_reads() {
    let (mut fx, disk) = filled(1 << 20, COUNT);
    fx.run_until_idle(&disk);
    let file = fx.location_of(&key(0)).0;
    let start = u64::from(fx.store.log.file(file).data_end);
    // These are in a block of keys, and in the directory.
    for offset in [start + 5_000, start + 20] {
        disk.flip_bit(file, offset, 0);
        assert!(scan_percent(&mut fx, &disk, COUNT) > 15);
    }
    assert_eq!(fx.stats().damaged_count, 0);
    assert_eq!(fx.crash(&disk).recovered.damages, []);
}

#[test]
fn crash_during_a_list_loses_nothing() {
    for polls in 0..16 {
        let (mut fx, disk) = filled(1 << 20, 1_000);
        fx.roll();
        disk.lose_power_after(polls);
        (0..20).for_each(|_| fx.tick());
        let mut fx = fx.crash(&disk);
        assert_eq!(fx.recovered.damages, [], "after {polls} polls");
        assert!(scan_percent(&mut fx, &disk, 1_000) < 20, "after {polls} polls");
    }
}

/// The table of contents and the key list take half of such a segment.
#[test]
fn long_keys_are_not_compacted_forever() {
    let (mut fx, disk) = filled(1 << 18, 0);
    for number in 0..2_000_u32 {
        fx.set(&[&number.to_le_bytes()[..], &[1; 450]].concat(), b"");
    }
    fx.run_until_idle(&disk);
    assert_eq!(fx.stats().compacted_bytes, 0);
}

#[test]
fn short_disk_spends_no_space_on_lists() {
    for (free_bytes, has_list) in [(64 << 20, true), (5 << 20, false)] {
        let (mut fx, disk) = filled(1 << 18, 20_000);
        let capacity_bytes = Some(fx.stats().disk_bytes + free_bytes);
        disk.set_faults(Faults { capacity_bytes, ..Faults::NONE });
        let key = |number: u32| [&number.to_le_bytes()[..], &[1; 450]].concat();
        (0..1_500).for_each(|number| fx.set(&key(number), b""));
        fx.run_until_idle(&disk);
        let file = fx.store.log.file(fx.location_of(&key(750)).0);
        assert_eq!(file.data_end < file.bytes / 4 * 3, has_list, "{free_bytes} bytes are free");
    }
}
