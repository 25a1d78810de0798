//! The checker: records what was chosen and what clients were told, and evaluates the invariants.

use crate::state::{KEY_COUNT, Key, LeaderBatch, Record, Records, TAGGED, UNTAGGED, Version};

/// The safety properties. The numbers refer to the [promises](crate#promises).
#[derive(Clone, Copy, Debug, PartialEq, Hash)]
pub(crate) enum Invariant {
    /// 1: a current replica has each acknowledged write, or a newer one, on its disk.
    WritesSurvive,
    /// 1 and 3: no batch overwrites a plain write that it missed and that a client was told of.
    NoLostUpdate,
    /// 2: a write has a higher version than all that were acknowledged before it started.
    LaterWritesWin,
    /// 1 and 2: a read at `quorum` sees every acknowledged write.
    QuorumReadsAreCurrent,
    /// 3: a replica applies only committed batches.
    StoresAreCommitted,
    /// 3: a leader's read sees everything acknowledged, or returned by a leader, before it started.
    LeaderReadsAreCurrent,
    /// 3: so does a chosen batch.
    BatchesAreCurrent,
    /// 4: a chosen batch has read exactly the result of its predecessors.
    BatchesAreSerial,
    /// 4: a leader's read returns the result of a prefix of the batches.
    ReadsAreAtomic,
    /// 4: so does a restore, from the parts of all members.
    SnapshotsAreAtomic,
    /// 4: all parts together hold every batch up to the cut, whenever it is chosen, and every plain
    /// write that was acknowledged before the request.
    SnapshotsAreComplete,
    /// 5: a connected quorum can elect a leader, and recoveries and migrations can complete.
    ProgressIsPossible,
    /// 6: once a tombstone is purged anywhere, no current replica has an older value.
    NoResurrection,
}

/// Events that some schedule must reach. Otherwise the invariants might hold vacuously.
#[derive(Clone, Copy, Debug, PartialEq, Hash)]
pub(crate) enum Milestone {
    BatchAbandoned,
    HistoryPruned,
    AdoptedAcrossEpochs,
    CommittedByHistory,
    PlainWriteWithLeader,
    PlainWriteWithoutLeader,
    StaleLeaderReads,
    ReadOfUnacknowledgedWrite,
    QuorumReadAfterPurge,
    ChosenWhileMigrating,
    MigrationCancelled,
    MigratedWithLeader,
    MigratedWithoutLeader,
    RecoveredWithLeader,
    RecoveredWhileMigrating,
    SnapshotWaits,
    SnapshotExcludesBatch,
    FirstTermServes,
    SharedBatchChosen,
    RecoveredFromSharedHead,
}

#[derive(Clone, Copy, Debug, PartialEq, Hash)]
struct Execution {
    batch: LeaderBatch,
    input: Records,
    is_current: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Hash)]
pub(crate) struct History {
    pub violated: Option<Invariant>,
    /// The milestones of the last step.
    pub reached: Vec<Milestone>,
    /// Executions that have not been chosen.
    pending: Vec<Execution>,
    chosen: Vec<Execution>,
    acknowledged: Records,
    /// The newest records that were acknowledged or returned by a leader.
    visible: Records,
    /// All such versions of the untagged key.
    visible_versions: Vec<Version>,
    purged: Records,
    /// The acknowledged untagged record at the last request for a snapshot.
    before_snapshot: Record,
    /// The cut of the last complete snapshot.
    cut: Version,
}

impl History {
    pub(crate) fn check(&mut self, invariant: Invariant, holds: bool) {
        if !holds {
            self.violated.get_or_insert(invariant);
        }
    }

    pub(crate) fn reach(&mut self, milestone: Milestone, is_reached: bool) {
        if is_reached {
            self.reached.push(milestone);
        }
    }

    /// Clients cannot tell an absent record from the tombstone that was purged in its place.
    fn unpurged(&self, key: Key, record: Record) -> Record {
        if record.is_live { record } else { record.max(self.purged[key]) }
    }

    pub(crate) fn is_current(&self, key: Key, record: Record) -> bool {
        self.unpurged(key, record) >= self.visible[key]
    }

    /// Returns true if the tagged keys have the values that the first `count` batches produce.
    fn is_result_of(&self, count: usize, records: Records) -> bool {
        TAGGED.into_iter().all(|key| {
            let last = self.chosen[..count].iter().rfind(|it| it.batch.keys.has(key));
            let expected = last.map(|it| it.batch.record()).unwrap_or_default();
            records[key] == expected || !records[key].is_live && !expected.is_live
        })
    }

    fn is_atomic(&self, records: Records) -> bool {
        (0..=self.chosen.len()).rev().any(|count| self.is_result_of(count, records))
    }

    pub(crate) fn executed(&mut self, batch: LeaderBatch, store: Records) {
        let input = std::array::from_fn(|key| self.unpurged(key, store[key]));
        let is_current = (0..KEY_COUNT).all(|key| self.is_current(key, store[key]));
        self.pending.push(Execution { batch, input, is_current });
    }

    pub(crate) fn applied(&mut self, batch: LeaderBatch) {
        self.check(Invariant::StoresAreCommitted, self.pending.iter().all(|it| it.batch != batch));
    }

    /// Records that a leader has a quorum for `batch`. Opening batches and repetitions are ignored.
    pub(crate) fn committed(&mut self, batch: LeaderBatch) {
        let Some(index) = self.pending.iter().position(|it| it.batch == batch) else { return };
        let execution = self.pending.remove(index);
        let wins = batch.keys.iter().all(|key| batch.record() > execution.input[key]);
        self.check(
            Invariant::BatchesAreSerial,
            self.is_result_of(self.chosen.len(), execution.input),
        );
        self.check(Invariant::BatchesAreCurrent, execution.is_current);
        self.check(Invariant::LaterWritesWin, wins);
        self.check(Invariant::SnapshotsAreComplete, batch.version > self.cut || batch.keys.0 == 0);
        self.chosen.push(execution);
        batch.keys.iter().for_each(|key| self.acknowledged(key, batch.record()));
        self.make_visible(UNTAGGED, batch.witness);
        self.check_lost_updates();
    }

    fn check_lost_updates(&mut self) {
        let is_lost = self.chosen.iter().filter(|it| it.batch.keys.has(UNTAGGED)).any(|it| {
            let missed = it.input[UNTAGGED].version + 1..it.batch.version;
            self.visible_versions.iter().any(|version| missed.contains(version))
        });
        self.check(Invariant::NoLostUpdate, !is_lost);
    }

    fn make_visible(&mut self, key: Key, record: Record) {
        self.visible[key] = self.visible[key].max(record);
        if key == UNTAGGED && !self.visible_versions.contains(&record.version) {
            self.visible_versions.push(record.version);
            self.check_lost_updates();
        }
    }

    pub(crate) fn acknowledged(&mut self, key: Key, record: Record) {
        self.acknowledged[key] = self.acknowledged[key].max(record);
        self.make_visible(key, record);
    }

    /// Records the reply to a leader's read.
    pub(crate) fn returned(&mut self, records: Records) {
        self.check(Invariant::ReadsAreAtomic, self.is_atomic(records));
        self.reach(
            Milestone::ReadOfUnacknowledgedWrite,
            records[UNTAGGED] > self.acknowledged[UNTAGGED],
        );
        (0..KEY_COUNT).for_each(|key| self.make_visible(key, records[key]));
    }

    pub(crate) fn quorum_read(&mut self, key: Key, record: Record) {
        let result = self.unpurged(key, record);
        self.check(Invariant::QuorumReadsAreCurrent, result >= self.acknowledged[key]);
        self.reach(Milestone::QuorumReadAfterPurge, result != record);
    }

    pub(crate) fn purged(&mut self, key: Key, tombstone: Record) {
        self.purged[key] = self.purged[key].max(tombstone);
    }

    /// Checks the stored record and the open version that each current replica has for `key`.
    pub(crate) fn on_disk(
        &mut self,
        key: Key,
        disks: impl Iterator<Item = (Record, Option<Version>)>,
    ) {
        let mut newest = 0;
        for (stored, open) in disks {
            let stored = self.unpurged(key, stored);
            self.check(Invariant::NoResurrection, stored >= self.purged[key]);
            newest = newest.max(stored.version).max(open.unwrap_or_default());
        }
        self.check(Invariant::WritesSurvive, newest >= self.acknowledged[key].version);
    }

    pub(crate) fn snapshot_requested(&mut self) {
        self.before_snapshot = self.acknowledged[UNTAGGED];
    }

    pub(crate) fn snapshot_completed(&mut self, cut: Version, records: Records) {
        self.check(Invariant::SnapshotsAreAtomic, self.is_atomic(records));
        let count = self.chosen.partition_point(|it| it.batch.version <= cut);
        let has_plain = self.unpurged(UNTAGGED, records[UNTAGGED]) >= self.before_snapshot;
        self.check(Invariant::SnapshotsAreComplete, has_plain && self.is_result_of(count, records));
        self.reach(Milestone::SnapshotExcludesBatch, (1..self.chosen.len()).contains(&count));
        self.cut = cut;
    }
}
