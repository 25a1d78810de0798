//! Checks that a database can be flushed and reclaimed while its keys are written and expire.

use std::cell::Cell;
use std::rc::Rc;

use gridkv_cluster::model::token::database::Database;

use super::databases::{count, step};
use super::*;
use crate::backend::{Durability, Reporting, StoreEvent};
use crate::replica::ReplicaStore;

const KEY_COUNT: u64 = 1_500;

/// Half of the keys of database 0 are in the slot of database 1.
fn key(number: u64) -> Vec<u8> {
    let database = Database::new(number % 3).expect("the database exists");
    let tag = if number.is_multiple_of(2) { "{db1}" } else { "" };
    database.key(format!("{tag}{number}").as_bytes())
}

/// A replica, and the live keys that it must have.
struct Trial {
    replica: ReplicaStore<()>,
    tombstones: Tombstones,
    /// The expiry of each key.
    model: BTreeMap<Vec<u8>, Option<WallTime>>,
    now: WallTime,
    /// The last timestamp that has been used.
    clock: Cell<u64>,
    rng: fastrand::Rng,
}

impl Trial {
    fn tick(clock: &Cell<u64>) -> Version {
        clock.update(|it| it + 1);
        version(clock.get())
    }

    fn is_live(&self, key: &[u8]) -> bool {
        self.model.get(key).is_some_and(|it| it.is_none_or(|at| at > self.now))
    }

    fn write(&mut self) {
        let key = key(self.rng.u64(..KEY_COUNT));
        let expires_at =
            self.rng.bool().then(|| self.now + Duration::from_millis(self.rng.u64(1..400)));
        let value = (self.rng.u8(..5) > 0).then_some(&b"v"[..]);
        let mutation = Mutation::new(&key, value, Self::tick(&self.clock));
        let mutation = mutation.with_expiry(value.and(expires_at));
        let expected = Applied::Won { replaced: self.is_live(&key) };
        let result =
            step(&mut self.replica, |it| match it.apply(token_of(&key), &mutation, self.now) {
                Err(Error::Busy(ticket)) => Step::Loading(ticket),
                result => Step::Done(result),
            });
        assert_eq!(result, Ok(expected));
        match value {
            Some(_) => self.model.insert(key, expires_at),
            None => self.model.remove(&key),
        };
    }

    fn flush(&mut self) {
        let database = Database::new(self.rng.u8(..3)).expect("the database exists");
        let tokens = database.slot().map_or(Token::MIN..=Token::MAX, |it| it.first()..=it.last());
        let cutoff = Self::tick(&self.clock).timestamp;
        self.replica.flush_database(database, cutoff, ShardRange::WHOLE, tokens).expect("no heads");
        self.model.retain(|key, _| Database::of(key) != database);
    }

    fn reclaim(&mut self) {
        let is_replica = self.tombstones == Tombstones::Keep;
        let version_for = |cutoff| if is_replica { cutoff } else { Self::tick(&self.clock) };
        step(&mut self.replica, |replica| match replica.reclaim(self.now, version_for) {
            Err(Error::Busy(ticket)) => Step::Loading(ticket),
            result => {
                if result.expect("the store accepts deletions").is_some() {
                    replica.end_reclamation();
                }
                Step::Done(())
            }
        });
    }

    fn check_keys(&mut self) {
        let live: Vec<_> = self.model.keys().filter(|it| self.is_live(it)).cloned().collect();
        let store = self.replica.store_mut();
        let mut scanned: Vec<_> =
            scan_all(store, 200, self.now).into_iter().map(|it| it.1).collect();
        scanned.sort();
        assert_eq!(scanned, live);
        for key in (0..KEY_COUNT).step_by(7).map(key) {
            assert_eq!(value_of(store, &key, self.now).is_some(), live.contains(&key));
        }
    }

    /// Checks the counts, if they are known without reclaiming.
    fn check_counts(&mut self) {
        if self.replica.is_reclaiming()
            && self.replica.count_by_database(ShardRange::WHOLE).is_none()
        {
            return;
        }
        count(&mut self.replica);
        wait_until_durable(self.replica.store_mut());
        (0..100).for_each(|_| _ = self.replica.store_mut().collect_expired(1_000, self.now));
        let mut expected = [0; Database::COUNT];
        for key in self.model.keys().filter(|it| self.is_live(it)) {
            expected[Database::of(key).index()] += 1;
        }
        let counts = self.replica.count_by_database(ShardRange::WHOLE).expect("they are known");
        assert_eq!(counts.map(|it| it.key_count), expected);
    }
}

pub(super) fn flushed_values_stay_hidden(open: Open<'_>) {
    for tombstones in [Tombstones::Drop, Tombstones::Keep] {
        let mut replica = ReplicaStore::new(open(&options(tombstones)), Durability::Commit);
        let flush_count = Rc::new(Cell::new(0));
        let observed_count = Rc::clone(&flush_count);
        let reporting = replica.set_observer(Rc::new(move |event| {
            observed_count.update(|it| it + u32::from(matches!(event, StoreEvent::Cleared)));
        }));
        let (model, clock, rng) = (BTreeMap::new(), Cell::new(0), fastrand::Rng::with_seed(1));
        let mut trial = Trial { replica, tombstones, model, now: START, clock, rng };
        for round in 1..=12 {
            for number in 0..600 {
                trial.write();
                trial.now = trial.now + Duration::from_millis(trial.rng.u64(..2));
                match (number, trial.rng.u16(..300)) {
                    (500, _) => trial.flush(),
                    (_, 0) => trial.reclaim(),
                    (_, 1..4) => _ = trial.replica.store_mut().collect_expired(100, trial.now),
                    _ => {}
                }
            }
            while round % 3 == 0 && trial.replica.is_reclaiming() {
                trial.reclaim();
            }
            trial.check_keys();
            if reporting != Reporting::Nothing {
                trial.check_counts();
            }
            assert_eq!(flush_count.get(), round);
        }
    }
}
