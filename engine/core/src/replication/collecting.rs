//! Removes tombstones once all members agree that no older write can arrive any more: see
//! [`gridkv_cluster::topology::collection`].

use gridkv_cluster::topology::collection::{Collection, Settled};
use gridkv_cluster::{Now, Timestamp, Token, Version};
use gridkv_storage::LogPosition;

use super::{Replication, ReplicationOutput};
use crate::shards::Shards;

/// Number of entries that a turn looks at.
const TURN_COUNT: usize = 512;

/// The state of removing tombstones, and of reporting that the core has compared its copies.
#[derive(Debug, Default)]
pub(super) struct Collecting {
    /// The next token to look at, and the version up to which tombstones are removed; `None` when
    /// all were looked at.
    at: Option<Token>,
    through: Version,
    /// The round in which the last scan began.
    round: u64,
    /// A report that is sent when the logs are durable up to these positions: a comparison has to
    /// survive a crash.
    telling: Option<(Settled, Vec<LogPosition>)>,
}

impl Replication {
    /// Scans for tombstones once per round. Even if the version has not risen, older records may have expired since.
    pub(super) fn forget_through(&mut self, shards: &Shards, collection: &Collection) {
        let has_risen = collection.collected() > self.collecting.through;
        let is_due = collection.round != self.collecting.round && self.collecting.at.is_none();
        if has_risen || is_due && self.collecting.through > Version::ZERO {
            self.collecting.through = collection.collected();
            self.collecting.round = collection.round;
            self.collecting.at = shards.ends().map(|(first, _)| first);
        }
    }

    /// Removes some tombstones.
    pub(super) fn go_on_collecting(&mut self, shards: &mut Shards) {
        if let Some(at) = self.collecting.at {
            let shard = shards.of(at);
            let (next, last) =
                (shard.forget_dead(at, self.collecting.through, TURN_COUNT), shard.range().last());
            assert!(next.is_none_or(|next| next > at), "the walk advances");
            let end = shards.ends().map(|(_, end)| end);
            self.collecting.at = next.or_else(|| last.next().filter(|next| Some(*next) <= end));
        }
        let Some((settled, positions)) = &self.collecting.telling else { return };
        assert_eq!(positions.len(), shards.iter().count(), "each shard has its log");
        if shards.iter().zip(positions).all(|(shard, position)| shard.is_durable(*position)) {
            self.outputs.push_back(ReplicationOutput::Settled(*settled));
            self.collecting.telling = None;
        }
    }

    /// Called when all copies of this core were compared in a round.
    pub(super) fn tell_when_durable(
        &mut self,
        now: Now,
        shards: &mut Shards,
        round: u64,
        floor: Timestamp,
    ) {
        let is_new = self.collecting.telling.as_ref().is_none_or(|(known, _)| known.round != round);
        if is_new && self.coordinator.clock_trouble(now).is_none() {
            let positions = shards.iter_mut().map(|shard| shard.request_commit()).collect();
            let latest = self.coordinator.clock_mut().latest();
            self.collecting.telling = Some((Settled { round, floor, latest }, positions));
        }
    }

    /// Whether there are more tombstones to look at.
    pub(super) const fn is_collecting(&self) -> bool {
        self.collecting.at.is_some()
    }
}
