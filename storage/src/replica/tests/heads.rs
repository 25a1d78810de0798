//! A logged head with a delta stays recoverable (D2).

use gridkv_cluster::leader::{Head, Records, StoredHead};
use gridkv_cluster::model::archive::Packed;
use gridkv_cluster::model::delta;
use gridkv_cluster::model::edits::Edits;

use super::*;

const OLD: [u8; 500] = [7; 500];
const NEW: [u8; 501] = [7; 501];
/// The version of the delta. That of its base is at most 500.
const CHANGED_AT: u64 = 1_000;

fn log_delta(fixture: &mut Fixture, key: &[u8]) {
    let token = token_of(key);
    let base = fixture.shard.store_mut().accepted(token, key).version().expect("it is indexed");
    let (mut change, mut records, mut bytes) = (Vec::new(), Vec::new(), Vec::new());
    let mut edits = Edits::default();
    edits.set_opaque(&OLD, &NEW);
    delta::encode(base, &edits, &mut change);
    let change = Mutation::new(key, Some(&change), version(CHANGED_AT));
    change.pack(&mut records);
    let head = Head::default();
    let mut state = head.state();
    state.batch.records = Records::new(&records);
    StoredHead { state, are_deltas: &[1], attached: None }.write(&mut bytes);
    let deltas = once((token, change));
    fixture.shard.put_head(token.slot().into(), Some(&bytes), deltas).expect("the log has space");
}

/// Restarts the store, and checks that its head has the whole record. Returns the logged size.
fn recover(fixture: &mut Fixture, key: &[u8]) -> usize {
    fixture.run_until_idle();
    fixture.shard.store_mut().close();
    *fixture = Fixture::open(fixture.disk.clone(), Durability::Commit, CACHE_BYTES);
    let [(name, logged)] = &fixture.shard.store_mut().take_heads()[..] else { panic!("one head") };
    let whole = fixture.shard.recover_head(*name, logged, |it| Some(token_of(it)));
    let whole = whole.expect("the head is recovered");
    let records: Vec<_> =
        StoredHead::read(&whole).expect("it is valid").state.batch.records.iter().collect();
    assert_eq!(records, [Mutation::new(key, Some(&NEW), version(CHANGED_AT))]);
    logged.len()
}

#[test]
fn d2_head_survives_the_loss_of_its_base() {
    let writes: [fn(&mut Fixture, &[u8]); 5] = [
        |it, key| it.write(0, key, b"newer", CHANGED_AT + 1),
        |it, key| it.request(0, PeerRequestKind::Write, 1, key, None, CHANGED_AT + 1),
        |it, key| {
            let older = Mutation::new(key, Some(b"older"), version(CHANGED_AT - 1));
            it.shard.merge(token_of(key), &older, START, Reserve::Repair).unwrap();
        },
        |it, _| it.shard.clear_through(version(CHANGED_AT - 1)).unwrap(),
        |it, key| assert_eq!(it.shard.purge_range(token_of(key), token_of(key), 1), None),
    ];
    for (write, has_restarted) in writes.into_iter().flat_map(|it| [(it, false), (it, true)]) {
        let mut fixture = Fixture::with_values_on_disk();
        let key = fixture.key(has_restarted);
        log_delta(&mut fixture, &key);
        if has_restarted {
            assert!(recover(&mut fixture, &key) < OLD.len());
        }
        write(&mut fixture, &key);
        recover(&mut fixture, &key);
    }
}

#[test]
fn d2_applying_a_delta_leaves_its_head() {
    let mut fixture = Fixture::with_values_on_disk();
    let key = fixture.key(true);
    log_delta(&mut fixture, &key);
    fixture.write(0, &key, &NEW, CHANGED_AT);
    assert!(recover(&mut fixture, &key) < OLD.len());
}

#[test]
fn store_logs_a_delta_only_after_its_base() {
    for (has_base, delta_count) in [(true, 1), (false, 0)] {
        let mut fixture =
            Fixture::open(SimulatedDisk::new(1, Faults::NONE), Durability::Commit, 1 << 20);
        let (key, token) = (&b"key"[..], token_of(b"key"));
        fixture.write(0, key, &OLD, 1);
        log_delta(&mut fixture, key);
        if !has_base {
            let other = Mutation::new(key, Some(&[8; OLD.len()]), version(2));
            fixture.shard.store_mut().apply(token, &other, START).unwrap();
        }
        let record = Mutation::new(key, Some(&NEW), version(CHANGED_AT));
        fixture.shard.merge(token, &record, START, Reserve::Committed).unwrap();
        assert_eq!(fixture.shard.store().log_stats().unwrap().delta_count, delta_count);
    }
}
