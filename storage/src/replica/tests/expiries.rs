//! Reports of expired values that writes replace.

use std::cell::RefCell;

use gridkv_cluster::Timestamp;

use super::*;

#[derive(Default)]
struct Reports(RefCell<Vec<WallTime>>);

impl ExpiryObserver for Reports {
    fn is_active(&self) -> bool {
        true
    }

    fn on_replaced(&self, _: Token, _: &[u8], expired_at: WallTime) {
        self.0.borrow_mut().push(expired_at);
    }
}

/// All writes reach the replica long after the expiries.
#[test]
fn replaced_expiry_is_judged_by_the_version() {
    let (mut fixture, reports) = (Fixture::new(Durability::Commit), Rc::<Reports>::default());
    fixture.shard.set_expiry_observer(Rc::<Reports>::clone(&reports));
    let at = |millis| START + Duration::from_millis(millis);
    let write = |shard: &mut ReplicaStore<u32>, written_at, expires_at| {
        let version = version(Timestamp::from_wall(at(written_at)).0);
        let mutation = Mutation::new(b"k", Some(b"v"), version).with_expiry(Some(at(expires_at)));
        shard.merge(token_of(b"k"), &mutation, at(1_000), Reserve::Repair).unwrap();
        reports.0.take()
    };
    assert_eq!(write(&mut fixture.shard, 0, 10), []);
    assert_eq!(write(&mut fixture.shard, 9, 20), [], "the expiry was extended in time");
    assert_eq!(write(&mut fixture.shard, 20, 30), [at(20)]);
    assert_eq!(write(&mut fixture.shard, 20, 30), [], "a repeated write changes nothing");
    while fixture.shard.store().stats().key_count > 0 {
        fixture.shard.store_mut().collect_expired(1_000, at(1_000));
    }
    assert_eq!(write(&mut fixture.shard, 40, 50), [], "the store has reported this expiry");
}
