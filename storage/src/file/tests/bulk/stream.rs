//! Reading the newest records in WAL order.

use super::*;

/// The newest version of each key, and whether it has a value.
type Found = BTreeMap<Vec<u8>, (Version, bool)>;

/// Streams the log from `from` to its current end, and calls `between` after each step.
fn stream(
    fx: &mut Fixture,
    mut from: LogCursor,
    found: &mut Found,
    mut between: impl FnMut(&mut Fixture),
) {
    let (end, mut seen) = (fx.store.survey_log(&|_| true).0.end, BTreeSet::new());
    while from < end {
        let mut visit = |it: &Mutation<'_>| {
            assert!(it.value.is_none_or(|value| value == VALUE));
            assert!(seen.insert(it.version), "a record is visited twice");
            found.insert(it.key.to_vec(), (it.version, it.value.is_some()));
        };
        match fx.store.scan_log(from, end, &|_| true, &mut visit) {
            Step::Done(next) => {
                assert!(std::mem::replace(&mut from, next) < next);
                between(fx);
            }
            Step::Loading(ticket) => {
                fx.wait_for(ticket).unwrap();
                fx.store.release(ticket);
            }
        }
    }
}

fn accepted(fx: &mut Fixture, count: u32) -> Found {
    let entry = |key: Vec<u8>| {
        let accepted = fx.store.accepted(contract::token_of(&key), &key);
        let state = (accepted.version().unwrap(), !matches!(accepted, Accepted::Deleted(_)));
        (key, state)
    };
    (0..count).map(key).map(entry).collect()
}

#[test]
fn stream_reads_the_log_once() {
    let (mut fx, disk) = filled(4 << 20, 12_000);
    fx.store.pin();
    (0..1_000).for_each(|number| fx.delete(&key(number * 7)));
    fx.run_until_idle(&disk);
    let (before, survey, mut found) =
        (disk.counts(), fx.store.survey_log(&|_| true).0, Found::new());
    stream(&mut fx, LogCursor::default(), &mut found, |_| {});
    assert!(found == accepted(&mut fx, 12_000), "{} records", found.len());
    assert_eq!(survey.record_count, 12_000);
    assert!(disk.counts().read_count - before.read_count <= 6);
    assert!((disk.counts().read_bytes - before.read_bytes) * 100 <= survey.bytes * 101);
    fx.tick_after(Duration::from_secs(10));
    assert_eq!(fx.store.chunks.memory_bytes(), 0);
}

#[test]
fn stream_resumes_at_any_sample() {
    let (mut fx, _) = filled(1 << 20, 5_000);
    let all = accepted(&mut fx, 5_000);
    for sample in fx.store.survey_log(&|_| true).1.into_iter().step_by(100) {
        let mut found = Found::new();
        stream(&mut fx, sample.cursor, &mut found, |_| {});
        assert!(found.iter().eq(all.iter().filter(|(_, it)| it.0 >= sample.version)));
    }
}

#[test]
fn second_stream_finds_what_compaction_has_moved() {
    let (mut fx, disk) = filled(1 << 18, 4_000);
    let (end, mut found, mut round) = (fx.store.survey_log(&|_| true).0.end, Found::new(), 0);
    stream(&mut fx, LogCursor::default(), &mut found, |fx| {
        if round == 1 {
            write_keys(fx, (0..4_000).filter(|it| it % 4 > 0));
            fx.run_until_idle(&disk);
        }
        round += 1;
    });
    assert!(fx.stats().compacted_bytes > 0 && found.len() < 4_000);
    stream(&mut fx, end, &mut found, |_| {});
    assert!(found == accepted(&mut fx, 4_000));
}

#[test]
fn stream_skips_damage_and_long_records() {
    let (mut fx, disk) = filled(4 << 20, 2_000);
    fx.set(b"long", &vec![1; 2 << 20]);
    write_keys(&mut fx, 2_000..3_000);
    let (file, offset) = fx.location_of(&key(7));
    disk.flip_bit(file, offset + 100, 0);
    let (mut found, mut expected) = (Found::new(), accepted(&mut fx, 3_000));
    stream(&mut fx, LogCursor::default(), &mut found, |_| {});
    expected.remove(&key(7));
    assert!(found == expected, "{} records", found.len());
}
