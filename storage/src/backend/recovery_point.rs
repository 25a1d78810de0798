//! The common recovery point of the logs of a standalone node.
//!
//! Transactions over several shards are numbered, and every shard applies them in that order, each
//! atomically with a [`Marker`]. A crash leaves a prefix of each log. The first transaction that one
//! of its shards lacks is the *recovery point*. Every shard rolls back from its first marker at or
//! after that point, including its other writes since. This is the recovery of Silo (Tu et al.,
//! "Speedy transactions in multicore in-memory databases", 2013), with an epoch for each
//! transaction, so that only its own shards have to sync.
//!
//! Markers are hidden records with reused keys, the *lanes*. Lane 0 has a marker without shards. The
//! others are used from the lowest, so they are found without a scan.
//!
//! ```text
//!   key    | hidden prefix of the shard's first slot | "t" | lane, 4 |
//!   value  | 0xff | serial, 8 | horizon, 8 | undone timestamps, 16 | shard, 2 | ... |
//! ```

use std::ops::RangeInclusive;

use gridkv_cluster::model::token::database::Database;
use gridkv_cluster::model::token::hidden::{self, LANE};
use gridkv_cluster::{ShardRange, Timestamp};

use super::LogPosition;

/// Identifies the format of a marker.
const TAG: u8 = 0xff;

/// The writes of a store that a recovery may still undo. See [`Log::roll_back`](super::Log::roll_back).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Revocable {
    /// The lowest timestamp of these writes.
    pub since: Timestamp,
    /// The log has none of them up to this position.
    pub after: LogPosition,
}

impl Revocable {
    /// All writes, while a node recovers. A store should not compact, and may use all its reserves.
    pub const ALL: Self = Self { since: Timestamp::ZERO, after: LogPosition(0) };
}

/// The value of a lane.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Marker {
    /// The number of the transaction, from 1. It is 0 in lane 0.
    pub serial: u64,
    /// No transaction up to this number is rolled back.
    pub horizon: u64,
    /// In lane 0, the timestamps of a rollback that has begun and must be completed.
    pub undone: Option<RangeInclusive<Timestamp>>,
    /// The shards of the transaction.
    pub shards: Vec<u16>,
}

impl Marker {
    /// Returns the key of a lane of the shard that owns `range`.
    #[must_use]
    pub fn key(range: ShardRange, lane: u32) -> Vec<u8> {
        hidden::key(range.first().slot(), &[&[LANE][..], &lane.to_be_bytes()].concat())
    }

    /// Returns the key of the lane that records an unreclaimed flush of `database`, in the shard that owns
    /// `range`. The timestamp of that record is the cutoff. Transactions never use so many lanes.
    #[must_use]
    pub fn flush_key(range: ShardRange, database: Database) -> Vec<u8> {
        Self::key(range, u32::MAX - u32::from(database.number()))
    }

    /// Returns the value of the marker's record.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let (first, last) = self.undone.as_ref().map_or((0, 0), |it| (it.start().0, it.end().0));
        let numbers =
            [self.serial, self.horizon, first, last].into_iter().flat_map(u64::to_be_bytes);
        let shards = self.shards.iter().flat_map(|it| it.to_be_bytes());
        [TAG].into_iter().chain(numbers).chain(shards).collect()
    }

    /// Returns `None` unless `value` is that of a marker.
    #[must_use]
    pub fn decode(value: &[u8]) -> Option<Self> {
        let (numbers, shards) = value.strip_prefix(&[TAG])?.split_at_checked(32)?;
        let number = |index: usize| u64::from_be_bytes(numbers.as_chunks().0[index]);
        Some(Self {
            serial: number(0),
            horizon: number(1),
            undone: (number(2) > 0).then(|| Timestamp(number(2))..=Timestamp(number(3))),
            shards: shards.as_chunks().0.iter().map(|it| u16::from_be_bytes(*it)).collect(),
        })
    }
}

/// The markers that a shard has after a crash, or in a snapshot.
#[derive(Clone, Debug, Default)]
pub struct ShardMarkers {
    /// The index of the shard.
    pub shard: u16,
    /// The marker of each lane, with the timestamp of its record.
    pub lanes: Vec<(Timestamp, Marker)>,
    /// True if the shard has lost records. A marker that it lacks may then be long past.
    pub is_damaged: bool,
}

impl ShardMarkers {
    /// Reads the lanes of a shard with `read`, which returns the timestamp and the value of a key.
    pub fn read<E>(
        (shard, range): (u16, ShardRange),
        mut read: impl FnMut(&[u8]) -> Result<Option<(Timestamp, Vec<u8>)>, E>,
    ) -> Self {
        let mut markers = Self { shard, ..Self::default() };
        for lane in 0.. {
            let found = read(&Marker::key(range, lane));
            markers.is_damaged |= found.is_err();
            match found.ok().flatten().and_then(|(at, value)| Some((at, Marker::decode(&value)?))) {
                Some(marker) => markers.lanes.push(marker),
                None if lane == 0 => markers.lanes.push(Default::default()),
                None => break,
            }
        }
        markers
    }

    /// Returns the timestamps of an unfinished rollback.
    #[must_use]
    pub fn undone(&self) -> Option<RangeInclusive<Timestamp>> {
        self.lanes.first()?.1.undone.clone()
    }

    /// Returns the markers that are not part of an unfinished rollback.
    fn valid(&self) -> impl Iterator<Item = &(Timestamp, Marker)> {
        let end = self.undone().map_or(Timestamp(u64::MAX), |it| *it.start());
        self.lanes.iter().filter(move |(at, _)| *at < end)
    }
}

/// The outcome of comparing the markers of all shards.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RecoveryPoint {
    /// The highest number that any marker mentions.
    pub last_serial: u64,
    /// The first transaction that is rolled back.
    first_lost: Option<u64>,
}

impl RecoveryPoint {
    /// Finds the first transaction that one of its shards lacks. Takes linear time.
    ///
    /// A damaged shard may lack a marker that is long past, or have one that was deleted. Nothing is
    /// rolled back if the rollback would involve such a shard.
    #[must_use]
    pub fn of(all: &[ShardMarkers]) -> Self {
        let markers = || all.iter().flat_map(|it| &it.lanes).map(|(_, it)| it);
        let horizon = markers().map(|it| it.horizon).max().unwrap_or(0);
        let last_of = |it: &ShardMarkers| (it.shard, it.valid().map(|(_, it)| it.serial).max());
        let last: std::collections::BTreeMap<_, _> =
            all.iter().filter(|it| !it.is_damaged).map(last_of).collect();
        let is_lost = |it: &&Marker| {
            it.serial > horizon
                && it
                    .shards
                    .iter()
                    .any(|shard| last.get(shard).is_some_and(|last| *last < Some(it.serial)))
        };
        let first_lost = markers().filter(is_lost).map(|it| it.serial).min();
        let is_intact = |it: &Marker| it.shards.iter().all(|shard| last.contains_key(shard));
        let is_safe = |first: &u64| markers().filter(|it| it.serial >= *first).all(is_intact);
        Self {
            last_serial: markers().map(|it| it.serial).fold(horizon, u64::max),
            first_lost: first_lost.filter(is_safe),
        }
    }

    /// Returns the lowest timestamp that a shard must roll back, if any.
    #[must_use]
    pub fn cut(self, markers: &ShardMarkers) -> Option<Timestamp> {
        let lost = markers
            .lanes
            .iter()
            .filter(|(_, it)| self.first_lost.is_some_and(|first| it.serial >= first));
        lost.map(|(at, _)| *at).chain(markers.undone().map(|it| *it.start())).min()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each marker is its serial, which is also its timestamp, its horizon and its shards.
    fn cuts(logs: [&[(u64, u64, &[u16])]; 3], damaged: Option<u16>) -> [Option<u64>; 3] {
        let lane = |&(serial, horizon, shards): &(u64, u64, &[u16])| {
            let marker = Marker { serial, horizon, undone: None, shards: shards.to_vec() };
            (Timestamp(serial), Marker::decode(&marker.encode()).unwrap())
        };
        let all = [0, 1, 2].map(|shard: u16| ShardMarkers {
            shard,
            lanes: logs[usize::from(shard)].iter().map(lane).collect(),
            is_damaged: damaged == Some(shard),
        });
        all.each_ref().map(|it| RecoveryPoint::of(&all).cut(it).map(|at| at.0))
    }

    #[test]
    fn logs_are_cut_at_the_first_incomplete_transaction() {
        let (one, two, three) = ((1, 0, &[0, 1][..]), (2, 0, &[0, 1][..]), (3, 0, &[0, 2][..]));
        assert_eq!(cuts([&[one, two, three], &[one, two], &[three]], None), [None; 3]);
        // The third is complete, but follows the second in a log.
        let torn: [&[_]; 3] = [&[one, two, three], &[one], &[three]];
        assert_eq!(cuts(torn, None), [Some(2), None, Some(3)]);
        assert_eq!([0, 1, 2].map(|shard| cuts(torn, Some(shard))), [[None; 3]; 3]);
        // The damaged shard has no part in what is rolled back.
        assert_eq!(cuts([&[one, two], &[one], &[]], Some(2)), [Some(2), None, None]);
        // A shard has reused the lane of the first, or any shard has given up on the second.
        assert_eq!(cuts([&[one, two], &[two], &[]], None), [None; 3]);
        assert_eq!(cuts([&[one, two], &[one], &[(0, 2, &[])]], None), [None; 3]);
    }
}
