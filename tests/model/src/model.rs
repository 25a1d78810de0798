//! The steps and properties of the model, in the form that `stateright` checks.

use stateright::{Model, Property};

use crate::history::{Invariant, Milestone};
use crate::omission::Omission;
use crate::state::{Body, KEY_COUNT, Message, NodeId, Set, World};

/// One atomic step of a node, or of the network.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct Action {
    pub kind: Kind,
    pub node: NodeId,
    /// A message, a peer or a set, depending on `kind`.
    pub choice: usize,
}

/// `DeliverAll`, `TakeOver`, `CompareAll` and `RunRound` are sequences of other actions. They let a
/// short schedule reach deep states.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Kind {
    Deliver,
    Duplicate,
    Lose,
    DeliverAll,
    TakeOver,
    Campaign,
    Update,
    Delete,
    Resend,
    PlainWrite,
    LeaderRead,
    QuorumRead,
    ReadRepair,
    CompareKey,
    CompareAll,
    Restart,
    LoseDisk,
    Migrate,
    LearnTopology,
    ReportBackfill,
    ReportFloor,
    RunRound,
    Purge,
    StartSnapshot,
    RollLog,
    CheckProgress,
    FirstTerm,
    SharedUpdate,
    SharedOther,
    EndShared,
}

/// All kinds of action, with their typical relative frequency in a schedule.
pub(crate) const KINDS: [(Kind, u32); 30] = [
    (Kind::Deliver, 300),
    (Kind::Duplicate, 4),
    (Kind::Lose, 10),
    (Kind::DeliverAll, 30),
    (Kind::TakeOver, 6),
    (Kind::Campaign, 4),
    (Kind::Update, 40),
    (Kind::Delete, 20),
    (Kind::Resend, 4),
    (Kind::PlainWrite, 10),
    (Kind::LeaderRead, 10),
    (Kind::QuorumRead, 10),
    (Kind::ReadRepair, 6),
    (Kind::CompareKey, 20),
    (Kind::CompareAll, 15),
    (Kind::Restart, 2),
    (Kind::LoseDisk, 1),
    (Kind::Migrate, 1),
    (Kind::LearnTopology, 30),
    (Kind::ReportBackfill, 20),
    (Kind::ReportFloor, 5),
    (Kind::RunRound, 30),
    (Kind::Purge, 15),
    (Kind::StartSnapshot, 3),
    (Kind::RollLog, 20),
    (Kind::CheckProgress, 1),
    (Kind::FirstTerm, 10),
    (Kind::SharedUpdate, 40),
    (Kind::SharedOther, 20),
    (Kind::EndShared, 2),
];

impl World {
    /// Returns the number of values of [`Action::node`] and of [`Action::choice`].
    pub(crate) fn options(&self, kind: Kind) -> (usize, usize) {
        let nodes = self.nodes.len();
        match kind {
            Kind::Deliver | Kind::Duplicate | Kind::Lose => (1, self.network.len()),
            Kind::Update | Kind::Delete | Kind::SharedUpdate => (nodes, 1 << KEY_COUNT),
            Kind::DeliverAll => (1, 1 << nodes),
            Kind::TakeOver | Kind::PlainWrite | Kind::QuorumRead => (nodes, 1 << nodes),
            Kind::ReadRepair => (nodes, nodes * KEY_COUNT),
            Kind::CompareKey | Kind::CompareAll => (nodes, nodes),
            _ => (nodes, 1),
        }
    }

    /// Takes one step. If the rules do not allow the action, only time passes.
    pub(crate) fn step(&mut self, Action { kind, node, choice }: Action) {
        self.now += 1;
        self.history.reached.clear();
        let set = Set(u8::try_from(choice).expect("there are at most 64 choices"));
        match kind {
            Kind::Deliver => {
                let message = self.network.remove(choice);
                self.deliver(message);
            }
            Kind::Duplicate => self.deliver(self.network[choice]),
            Kind::Lose => _ = self.network.remove(choice),
            Kind::DeliverAll => self.deliver_all(set),
            Kind::TakeOver => _ = self.take_over(node, set),
            Kind::Campaign => self.campaign(node),
            Kind::Update | Kind::Delete => self.execute(node, set, kind == Kind::Update),
            Kind::Resend => self.send_round(node),
            Kind::PlainWrite => self.plain_write(node, set),
            Kind::LeaderRead => self.leader_read(node),
            Kind::QuorumRead => self.quorum_read(node, set),
            Kind::ReadRepair => self.read_repair(node, choice / KEY_COUNT, choice % KEY_COUNT),
            Kind::CompareKey => self.compare_key(node, choice),
            Kind::CompareAll => self.compare_all(node, choice),
            Kind::Restart => self.restart(node),
            Kind::LoseDisk => self.lose_disk(node),
            Kind::Migrate => self.migrate(node),
            Kind::LearnTopology => self.learn_topology(node),
            Kind::ReportBackfill => self.report_backfill(node),
            Kind::ReportFloor => self.report_floor(node),
            Kind::RunRound => self.run_round(node),
            Kind::Purge => self.purge(node),
            Kind::StartSnapshot => self.start_snapshot(),
            Kind::RollLog => self.roll_log(node),
            Kind::CheckProgress => self.check_progress(node),
            Kind::FirstTerm => self.start_first_term(node),
            Kind::SharedUpdate => self.execute_shared(node, set),
            Kind::SharedOther => self.share_without_slot(node),
            Kind::EndShared => self.end_shared_term(node),
        }
        self.check_disks();
    }

    pub(crate) fn check_disks(&mut self) {
        for key in 0..KEY_COUNT {
            let replicas = self.topology.current.iter().map(|it| &self.nodes[it]);
            self.history.on_disk(key, replicas.map(|it| (it.store[key], it.open_version(key))));
        }
    }

    pub(crate) fn deliver(&mut self, Message { from, to, epoch, body, .. }: Message) {
        if epoch != self.nodes[to].view.epoch {
            return;
        }
        match body {
            Body::Prepare(term) => self.on_prepare(to, term),
            Body::Promise(head) => self.on_promise(to, from, head),
            Body::Accept(ballot, batch) => self.on_accept(to, ballot, batch),
            Body::Accepted(ballot, store) => self.on_accepted(to, from, ballot, store),
            Body::Commit(ballot) => self.on_commit(to, ballot),
            Body::PrepareFirst(term, digest) => self.on_prepare_first(to, term, digest),
            Body::PromisedFirst(term) => self.on_promised_first(to, from, term),
            Body::Shared(shared, batch, is_first) => self.on_shared(to, shared, batch, is_first),
            Body::Fetch(head) => self.on_fetch(to, head),
            Body::Fetched(term, records) => self.on_fetched(to, from, term, records),
            Body::Confirm(index) => self.on_confirm(to, index),
            Body::Write(index) => self.on_write(to, index),
        }
    }
}

/// The protocol, with at most one rule weakened.
pub(crate) struct SlotLeaders(pub Option<Omission>);

// The condition of a property is a function pointer, so it cannot capture a loop variable.
macro_rules! properties {
    (always: $($invariant:ident),*; sometimes: $($milestone:ident),*) => {
        vec![
            $(Property::always(stringify!($invariant), |_, world: &World| {
                world.history.violated != Some(Invariant::$invariant)
            }),)*
            $(Property::sometimes(stringify!($milestone), |_, world: &World| {
                world.history.reached.contains(&Milestone::$milestone)
            }),)*
        ]
    };
}

impl Model for SlotLeaders {
    type State = World;
    type Action = Action;

    fn init_states(&self) -> Vec<World> {
        vec![World::new(3, self.0), World::new(5, self.0)]
    }

    fn actions(&self, world: &World, actions: &mut Vec<Action>) {
        if world.history.violated.is_some() {
            return;
        }
        for (kind, _) in KINDS {
            let (nodes, choices) = world.options(kind);
            for node in 0..nodes {
                actions.extend((0..choices).map(|choice| Action { kind, node, choice }));
            }
        }
    }

    fn next_state(&self, world: &World, action: Action) -> Option<World> {
        let mut next = world.clone();
        next.step(action);
        Some(next)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        properties! {
            always:
            WritesSurvive, NoLostUpdate, LaterWritesWin, QuorumReadsAreCurrent,
            StoresAreCommitted, LeaderReadsAreCurrent, BatchesAreCurrent, BatchesAreSerial,
            ReadsAreAtomic, SnapshotsAreAtomic, SnapshotsAreComplete, ProgressIsPossible, NoResurrection;
            sometimes:
            BatchAbandoned, HistoryPruned, AdoptedAcrossEpochs, CommittedByHistory, PlainWriteWithLeader,
            PlainWriteWithoutLeader, StaleLeaderReads, ReadOfUnacknowledgedWrite,
            QuorumReadAfterPurge, ChosenWhileMigrating, MigrationCancelled, MigratedWithLeader,
            MigratedWithoutLeader, RecoveredWithLeader, RecoveredWhileMigrating, SnapshotWaits,
            SnapshotExcludesBatch, FirstTermServes, SharedBatchChosen,
                RecoveredFromSharedHead
        }
    }
}
