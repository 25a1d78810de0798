//! Compares the on-disk bytes with a fixture, so that the format cannot change by accident.
//!
//! # Intended changes
//!
//! Increment `FORMAT` and add a new fixture. Keep the old one, which GridKV must still either read
//! or reject. This command writes the fixture of the current `FORMAT`:
//!
//! ```text
//! UPDATE_FIXTURE=1 cargo xtask test written_log_matches_the_fixture -- --include-ignored
//! ```
//!
//! # The fixture
//!
//! ```text
//! file 0000000000.log of 65536 bytes
//! 00000000 9f3c...        32 bytes from this offset; all-zero lines are omitted
//! ```

use std::fmt::Write as _;
use std::path::PathBuf;

use super::*;
use crate::file::format::ledger::{Condition, Ledger, LedgerEntry, Reclaimed};
use crate::file::format::{FORMAT, FORMAT_MIN, SegmentId};

const LINE_BYTES: usize = 32;
const EXPIRES_AFTER: Duration = Duration::from_secs(3_600);

const SLOT: Slot = Slot::new(300).unwrap();
/// Older fixtures have a promise record in place of the head.
const FIRST_FORMAT_WITH_HEADS: u32 = 6;
const FIRST_FORMAT_WITH_DELTAS: u32 = 8;

fn fixture_path(format: u32) -> PathBuf {
    let name = format!("tests/fixtures/format-{format}.txt");
    PathBuf::from(env!("CARGO_MANIFEST_DIR")).join(name)
}

fn long_key() -> Vec<u8> {
    (0..1_500_u32).map(|number| (number % 251) as u8).collect()
}

fn edited_value() -> Vec<u8> {
    [&[0xa5; 1_000][..], b"inserted", &[0xa5; 2_000]].concat()
}

/// Creates a directory with one sealed and one unsealed segment.
fn write_directory() -> SimulatedDisk {
    let (mut fx, disk) = Fixture::with_options(5, file_options(SEGMENT_BYTES, 1 << 20));
    fx.set(b"cleared", b"gone");
    fx.commit();
    let cleared = contract::version(2);
    fx.store.clear(cleared).unwrap();
    fx.commit();
    fx.skip_version();
    fx.set(b"value", b"kept");
    fx.set(b"overwritten", b"before");
    fx.set(b"deleted", b"gone");
    let expires_at = fx.now + EXPIRES_AFTER;
    fx.apply(b"expiring", Some(b"for an hour"), Some(expires_at));
    fx.commit();
    fx.set(&long_key(), &[0xa5; 3_000]);
    fx.store.put_head(SLOT.into(), Some(b"head")).unwrap();
    fx.commit();
    fx.roll();
    fx.set(b"overwritten", b"after");
    fx.set(b"empty", b"");
    fx.commit();
    fx.delete(b"deleted");
    fx.set(b"unsealed", b"in the last segment");
    fx.set(&long_key(), &edited_value());
    fx.commit();
    while fx.store.log.file(FileId(0)).state != FileState::Sealed {
        fx.tick();
    }
    disk.crash();
    disk
}

fn dump(disk: &SimulatedDisk) -> String {
    let mut text = String::new();
    for (file, len) in disk.files().into_iter().filter(|(file, _)| file.is_log()) {
        writeln!(text, "file {:010}.log of {len} bytes", file.0).unwrap();
        let bytes = disk.bytes(file).unwrap();
        for (number, line) in bytes.chunks(LINE_BYTES).enumerate() {
            if line.iter().any(|byte| *byte != 0) {
                let hex: String = line.iter().map(|byte| format!("{byte:02x}")).collect();
                writeln!(text, "{:08x} {hex}", number * LINE_BYTES).unwrap();
            }
        }
    }
    text
}

/// Returns a disk with the files of a format's fixture.
fn fixture(format: u32) -> SimulatedDisk {
    let text = std::fs::read_to_string(fixture_path(format)).expect("the fixture is checked in");
    let disk = SimulatedDisk::new(2, Faults::NONE);
    let (mut file, mut bytes) = (FileId(0), Vec::new());
    for line in text.lines() {
        let (first, rest) = line.split_once(' ').unwrap();
        if first == "file" {
            file = FileId(rest.split('.').next().unwrap().parse().unwrap());
            bytes = vec![0; SEGMENT_BYTES as usize];
            disk.put(file, bytes.clone());
            continue;
        }
        let at = usize::from_str_radix(first, 16).unwrap();
        for (index, pair) in rest.as_bytes().chunks(2).enumerate() {
            let pair = std::str::from_utf8(pair).unwrap();
            bytes[at + index] = u8::from_str_radix(pair, 16).unwrap();
        }
        disk.put(file, bytes.clone());
    }
    disk
}

#[test]
fn written_log_matches_the_fixture() {
    let found = dump(&write_directory());
    if std::env::var_os("UPDATE_FIXTURE").is_some() {
        std::fs::create_dir_all(fixture_path(FORMAT).parent().unwrap()).unwrap();
        std::fs::write(fixture_path(FORMAT), &found).unwrap();
    }
    let expected =
        std::fs::read_to_string(fixture_path(FORMAT)).expect("the fixture is checked in");
    let mut lines = expected.lines().zip(found.lines());
    let difference = lines.find(|(expected, found)| expected != found);
    assert!(
        difference.is_none() && expected.len() == found.len(),
        "the bytes on disk differ from format {FORMAT}, which existing nodes use: {difference:?}. \
         If the change is intended, increment FORMAT and add a fixture with UPDATE_FIXTURE=1"
    );
}

#[test]
fn ledger_keeps_its_format() {
    let entry = LedgerEntry {
        segment: SegmentId(7),
        end: 1 << 16,
        condition: Condition::Incomplete,
        run: 4,
    };
    let [swept, collected] = [9, 5].map(contract::version);
    let reclaimed = Reclaimed { cutoff: START, swept, collected };
    let mut entries = vec![None; Ledger::capacity(8_192)];
    entries[100] = Some(entry);
    let stamp = crate::Lineage::new(1, 2, Some(Default::default())).stamp(3);
    let ledger = Ledger { entries, has_loss: true, reclaimed, stamp };
    let bytes = ledger.encode(8_192);
    assert_eq!(Ledger::decode(&bytes), Some(ledger));
    assert_eq!(xxhash_rust::xxh3::xxh3_64(&bytes), 10_235_637_248_602_797_652);
}

/// A key, its value, its version number, and its expiry.
type Expected<'a> = (&'a [u8], &'a [u8], u64, Option<WallTime>);

#[test]
fn fixtures_of_all_formats_are_read() {
    (FORMAT_MIN..=FORMAT).for_each(read_fixture);
}

fn read_fixture(format: u32) {
    let mut fx = Fixture::open(fixture(format), small_options());
    let delta_count = u64::from(format >= FIRST_FORMAT_WITH_DELTAS);
    assert_eq!(fx.store.dirty.shares().count() as u64, delta_count);
    let (long_value, long_version) =
        if delta_count > 0 { (edited_value(), 12) } else { (vec![0xa5; 3_000], 7) };
    let expected = RecoveryReport {
        has_checkpoint: false,
        segment_count: 2,
        scanned_count: 1,
        record_count: 12 + delta_count,
        entry_count_max: 8,
        torn_bytes: 0,
        damages: Vec::new(),
    };
    assert_eq!(fx.recovered, expected);
    let long_key = long_key();
    let expires_at = fx.now + EXPIRES_AFTER;
    let records: [Expected<'_>; 6] = [
        (b"value", b"kept", 3, None),
        (b"expiring", b"for an hour", 6, Some(expires_at)),
        (&long_key, &long_value, long_version, None),
        (b"overwritten", b"after", 8, None),
        (b"empty", b"", 9, None),
        (b"unsealed", b"in the last segment", 11, None),
    ];
    for (key, value, version, expires_at) in records {
        let ticket = fx.store.load_blocking(contract::token_of(key), key).unwrap();
        let found = fx.store.peek(contract::token_of(key), key, fx.now).record().unwrap();
        let version = contract::version(version);
        let expected = Record { value, version, expires_at, value_type: ValueType::String };
        assert_eq!(found, Some(expected));
        fx.store.release(ticket);
    }
    let model = records.map(|(key, value, ..)| (key.to_vec(), value.to_vec()));
    fx.assert_contents(&model.into());
    assert_eq!(fx.store.version_max(), contract::version(11 + delta_count));
    let head = (format >= FIRST_FORMAT_WITH_HEADS).then(|| (SLOT.into(), b"head".to_vec()));
    assert_eq!(fx.store.take_heads(), head.as_slice());
    fx.now = expires_at;
    assert_eq!(fx.read(b"expiring").unwrap(), None);
}
