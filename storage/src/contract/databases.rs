//! Checks that lookups and reported removals suffice to count the keys of each database.

use std::rc::Rc;

use gridkv_cluster::model::token::database::Database;

use super::*;
use crate::backend::{Durability, Reporting, Stats};
use crate::replica::ReplicaStore;

/// The numbers of keys and of expiries, the sum of those, and the payload bytes.
type Counts = (u64, u64, u128, u64);

pub(super) fn step<T>(
    replica: &mut ReplicaStore<()>,
    attempt: impl Fn(&mut ReplicaStore<()>) -> Step<T>,
) -> T {
    let mut tickets = Vec::new();
    let result = loop {
        match attempt(replica) {
            Step::Done(result) => break result,
            Step::Loading(ticket) => {
                wait_for(replica.store_mut(), ticket);
                tickets.push(ticket);
            }
        }
    };
    tickets.into_iter().for_each(|ticket| replica.store_mut().release(ticket));
    result
}

pub(super) fn count(replica: &mut ReplicaStore<()>) -> Vec<Counts> {
    loop {
        if let Some(all) = replica.count_by_database(ShardRange::WHOLE) {
            let counts = |it: Stats| {
                (it.key_count, it.expiring_key_count, it.expiry_sum_ms, it.payload_bytes)
            };
            return all.map(counts).into();
        }
        step(replica, |it| it.count_databases(ShardRange::WHOLE));
    }
}

pub(super) fn counts_follow_all_changes(open: Open<'_>) {
    // The keys of database 0 are in the slot of database 1.
    let key = |number: u64| {
        let database = Database::new(number % 3).expect("the database exists");
        database.key(format!("{{db1}}{number}").as_bytes())
    };
    for tombstones in [Tombstones::Drop, Tombstones::Keep] {
        let mut replica = ReplicaStore::new(open(&options(tombstones)), Durability::Commit);
        if replica.set_observer(Rc::new(|_| {})) == Reporting::Nothing {
            return;
        }
        let (mut rng, mut now, mut model) = (fastrand::Rng::with_seed(1), START, BTreeMap::new());
        for number in 1..=4_000 {
            let expires_at = rng.bool().then(|| now + Duration::from_millis(rng.u64(..400)));
            let key = key(rng.u64(..2_400));
            let (token, is_deletion) = (token_of(&key), rng.u8(..4) == 0);
            let mutation = if is_deletion {
                delete(&key, number)
            } else {
                set(&key, b"v", number).with_expiry(expires_at)
            };
            step(&mut replica, |it| match it.apply(token, &mutation, now) {
                Err(Error::Busy(ticket)) => Step::Loading(ticket),
                result => Step::Done(result.expect("the store has no memory limit")),
            });
            model.insert(key.clone(), (!is_deletion).then_some(expires_at));
            now = now + Duration::from_millis(rng.u64(..2));
            match rng.u16(..400) {
                0 => replica.databases().reset(replica.store()),
                1..8 => step(&mut replica, |it| it.count_databases(ShardRange::WHOLE)),
                8..12 => _ = replica.store_mut().collect_expired(100, now),
                _ => {}
            }
            if number % 1_000 == 0 {
                let counts = count(&mut replica);
                replica.databases().reset(replica.store());
                assert_eq!(
                    count(&mut replica),
                    counts,
                    "a new count includes the expired keys too"
                );
                model.retain(|_, it| it.is_some_and(|at| at.is_none_or(|at| at > now)));
                wait_until_durable(replica.store_mut());
                (0..100).for_each(|_| _ = replica.store_mut().collect_expired(1_000, now));
                let mut expected = vec![Counts::default(); Database::COUNT];
                for (key, expires_at) in &model {
                    let (counts, at) =
                        (&mut expected[Database::of(key).index()], expires_at.flatten());
                    let millis = at.map_or(0, |it| u128::from(it.as_millis()));
                    let bytes = counts.3 + key.len() as u64 + 1;
                    *counts = (
                        counts.0 + 1,
                        counts.1 + u64::from(at.is_some()),
                        counts.2 + millis,
                        bytes,
                    );
                }
                assert_eq!(count(&mut replica), expected);
            }
        }
    }
}
