//! Batches whose deltas share one record.

use gridkv_cluster::anti_entropy::TokenRange;
use gridkv_cluster::model::edits::Edits;
use gridkv_cluster::{DatabaseZero, Token};

use super::*;

const ROOT: usize = 2;

/// Returns the keys of two pages and their root.
fn keys() -> [Vec<u8>; 3] {
    let page_key = |name: &[u8]| hidden::key(DatabaseZero::Sharded.slot(KEY), name);
    [page_key(b"one"), page_key(b"two"), KEY.to_vec()]
}

/// Gives the first `count` keys the value `page(number)`, in a batch with the versions from
/// `100 * (number + 1)` on.
fn edit(fx: &mut Fixture, count: usize, number: u16) {
    edit_keys(fx, &keys()[..count], number);
}

fn edit_keys(fx: &mut Fixture, keys: &[Vec<u8>], number: u16) {
    let (value, mut edits) = (page(number), Edits::default());
    edits.start();
    edits.replace(1_000..1_002, &value[1_000..1_002]);
    let versions = (100 * (u64::from(number) + 1)..).map(contract::version);
    let mutations: Vec<_> = keys
        .iter()
        .zip(versions)
        .map(|(key, version)| (contract::token_of(key), Mutation::new(key, Some(&value), version)))
        .collect();
    while fx.store.admit(&mutations, fx.now).is_err() {
        fx.tick();
    }
    let edits = vec![Some(&edits); keys.len()];
    fx.store.apply_edited(&mutations, &edits, Default::default(), fx.now);
    fx.commit();
}

/// Writes the images, the first deltas, and then two records with attachments.
fn edited() -> (Fixture, SimulatedDisk) {
    let (mut fx, disk) = fixture();
    (0..4).for_each(|number| edit(&mut fx, 3, number));
    (fx, disk)
}

fn assert_pages(fx: &mut Fixture, numbers: [u16; 3]) {
    for (key, number) in keys().iter().zip(numbers) {
        assert!(fx.read(key) == Ok(Some(page(number))), "{key:?} is not page {number}");
    }
}

#[test]
fn batch_of_dirty_pages_is_one_record() {
    let (mut fx, disk) = edited();
    let (before, bytes) = (fx.stats().record_count, fx.store.log.client_bytes);
    edit(&mut fx, 3, 4);
    // Without its root, the last page carries the other one.
    edit(&mut fx, 2, 5);
    assert_eq!(fx.stats().record_count - before, 2);
    assert!(fx.store.log.client_bytes - bytes < 300);
    assert_pages(&mut fx.crash(&disk), [5, 5, 4]);
}

#[test]
fn scans_report_attached_versions() {
    let (mut fx, _) = edited();
    let expected = [400, 401, 402].map(contract::version);
    let (mut versions, span) = (Vec::new(), TokenRange { first: Token::MIN, last: Token::MAX });
    fx.store.scan_versions(span, usize::MAX, &mut |_, version| versions.push(version)).unwrap();
    versions.sort();
    assert_eq!(versions, expected);
    let (mut count, filter) = (0, &mut |_, version| version >= expected[0]);
    fx.store.scan_accepted(Token::MIN, usize::MAX, filter, &mut |_| count += 1);
    assert_eq!(count, 3);
}

#[test]
fn attachments_outlast_their_carrier() {
    let (mut fx, disk) = edited();
    set(&mut fx.store, KEY, b"replaced", 1_000);
    fx.commit();
    let mut fx = fx.crash(&disk);
    assert!(keys()[..ROOT].iter().all(|key| fx.read(key) == Ok(Some(page(3)))));
}

#[test]
fn compaction_of_an_attachment_writes_the_image() {
    let (mut fx, disk) = fixture();
    (0..2).for_each(|number| edit(&mut fx, 3, number));
    // Live neighbours keep compaction away from the images and the first deltas.
    (0..20).for_each(|number| set(&mut fx.store, &key(number), &page(0), 250 + u64::from(number)));
    fx.roll();
    edit(&mut fx, 3, 2);
    set(&mut fx.store, KEY, b"replaced", 1_000);
    fx.commit();
    let mut fx = fx.crash(&disk);
    fx.store.trigger_compaction();
    fx.run_by_deadlines(&disk);
    assert_eq!(fx.stats().dirty_bytes, 0);
    assert!(fx.crash(&disk).read(&keys()[0]) == Ok(Some(page(2))));
}

#[test]
fn attachments_outlast_an_earlier_clear() {
    let (mut fx, disk) = edited();
    fx.store.clear(contract::version(399)).unwrap();
    fx.commit();
    assert_pages(&mut fx, [3; 3]);
    let mut fx = fx.crash(&disk);
    assert_pages(&mut fx, [3; 3]);
    fx.store.clear(contract::version(500)).unwrap();
    fx.commit();
    let mut fx = fx.crash(&disk);
    assert!(keys().iter().all(|key| fx.read(key) == Ok(None)));
}

#[test]
fn rollback_undoes_attachments() {
    let (fx, disk) = edited();
    let mut fx = fx.crash(&disk);
    let undone = contract::version(400).timestamp..=contract::version(499).timestamp;
    fx.store.roll_back(undone).unwrap();
    assert_pages(&mut fx, [2; 3]);
    edit(&mut fx, 1, 4);
    assert_pages(&mut fx.crash(&disk), [4, 2, 2]);
}

#[test]
fn snapshot_omits_attachments_after_its_cut() {
    let (fx, disk) = edited();
    let options = contract::options(Tombstones::Drop);
    let (copy, mut found) = (ShardCopy { disk, setup: fx.config, options }, Vec::new());
    let mut visit = |it: &Mutation<'_>| found.extend(it.value.map(<[u8]>::to_vec));
    let window = RestoreWindow::up_to(contract::version(399).timestamp);
    read_copies(&[copy], window, &mut visit).unwrap();
    assert!(found == [page(2), page(2), page(2)]);
}

/// Returns the keys of each batch: all at first, and then some pages and their root.
fn random_batches(seed: u64) -> Vec<Vec<Vec<u8>>> {
    let (mut rng, slot) = (Rng::with_seed(seed), DatabaseZero::Sharded.slot(KEY));
    let mut batch = |number| {
        let pages = (0..8).filter(|_| number == 0 || rng.u8(..4) == 0);
        pages.map(|it| hidden::key(slot, &[it])).chain([KEY.to_vec()]).collect()
    };
    (0..12).map(&mut batch).collect()
}

/// Writes the batches, damages the delta record with this index, and restarts. Also returns the number of
/// its batch, or `None` if there is no such record.
fn with_damaged_delta(batches: &[Vec<Vec<u8>>], index: usize) -> Option<(Fixture, usize)> {
    let ((mut fx, disk), mut numbers) = (fixture(), Vec::new());
    for (number, keys) in batches.iter().enumerate() {
        edit_keys(&mut fx, keys, number.try_into().unwrap());
        numbers.resize(delta_locations(&mut fx).len(), number);
    }
    let (file, offset) = *delta_locations(&mut fx).get(index)?;
    fx.roll();
    set(&mut fx.store, b"later", b"", 100_000);
    while fx.store.is_sealing(&file.name()) {
        fx.tick();
    }
    disk.flip_bit(file, offset + 20, 0);
    Some((fx.crash(&disk), numbers[index]))
}

#[test]
fn damaged_edit_costs_only_its_pages() {
    for batches in (0..3).map(random_batches) {
        let cases = (0..).map_while(|index| with_damaged_delta(&batches, index));
        let mut count = 0;
        for (mut fx, number) in cases {
            let mut lost_count = 0;
            for key in &batches[0] {
                let last = batches.iter().rposition(|it| it.contains(key)).unwrap();
                let found = fx.read(key);
                if found != Ok(Some(page(last.try_into().unwrap()))) {
                    assert!(batches[number].contains(key), "batch {number} has cost {key:?}");
                    // A page that has lost only its last edit fails the check of its stamp instead.
                    let is_outdated = key != KEY && number == last && found.is_ok();
                    assert!(matches!(found, Err(ReadError::Damaged { .. })) || is_outdated);
                    lost_count += 1;
                }
            }
            assert!(lost_count > 0, "the damage in batch {number} has had no effect");
            count += 1;
        }
        assert!(count >= batches.len() - 1);
    }
}
