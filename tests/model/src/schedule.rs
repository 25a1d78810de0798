//! Seeded random schedules.
//!
//! Uniform choices rarely complete a takeover, let alone three rounds of garbage collection while a
//! message is delayed. Each schedule therefore disables some kinds of action (Groce et al., "Swarm
//! Testing", ISSTA 2012), and runs in phases that have their own frequencies and slow links.

use fastrand::Rng;
use stateright::{Checker, Chooser, HasDiscoveries, Model};

use crate::history::Invariant;
use crate::model::{Action, KINDS, Kind, SlotLeaders};
use crate::omission::Omission;
use crate::state::{Message, NODE_COUNT_MAX, Set, World};

/// The length of a schedule.
const STEP_COUNT: usize = 1_000;

pub(crate) struct Schedule {
    rng: Rng,
    /// The mean length of a phase, in steps.
    phase_length: u32,
    /// One message in this many is delayed by up to half of the schedule.
    straggler_period: u32,
    base_weights: [u32; KINDS.len()],
    /// The running totals of the weights in this phase.
    totals: [u32; KINDS.len()],
    /// For each sender, the nodes that its messages do not reach in this phase.
    delayed: [Set; NODE_COUNT_MAX],
}

impl Schedule {
    fn new(seed: u64) -> Self {
        let mut rng = Rng::with_seed(seed);
        let [plain, repair, loss, migration, gc, snapshots, sharing] =
            [(); 7].map(|()| u32::from(rng.bool()));
        let base_weights = KINDS.map(|(kind, weight)| {
            weight
                * match kind {
                    Kind::PlainWrite | Kind::LeaderRead => plain * rng.u32(1..4),
                    Kind::ReadRepair | Kind::CompareKey => repair,
                    Kind::CompareAll | Kind::ReportBackfill => (loss | migration) * rng.u32(1..4),
                    Kind::LoseDisk => loss * rng.u32(1..4),
                    Kind::Migrate => migration * rng.u32(1..3),
                    Kind::RunRound | Kind::ReportFloor | Kind::Purge => gc * rng.u32(1..5),
                    Kind::StartSnapshot | Kind::RollLog => snapshots,
                    Kind::FirstTerm | Kind::SharedUpdate | Kind::SharedOther => sharing,
                    Kind::EndShared => sharing * rng.u32(0..3),
                    Kind::Campaign | Kind::Delete => rng.u32(1..4),
                    Kind::Deliver | Kind::DeliverAll | Kind::TakeOver => rng.u32(0..3),
                    Kind::Duplicate | Kind::Lose | Kind::Restart | Kind::Resend => rng.u32(0..3),
                    _ => 1,
                }
        });
        let straggler_period = 4 << rng.u32(0..4);
        let phase_length = 15 << rng.u32(0..3);
        Self {
            rng,
            phase_length,
            straggler_period,
            base_weights,
            totals: Default::default(),
            delayed: Default::default(),
        }
    }

    fn start_phase(&mut self) {
        let mut total = 0;
        self.totals = self.base_weights.map(|weight| {
            total += weight * [1, 8, 8, 32][usize::from(self.rng.u8(0..4))];
            total
        });
        let (shape, side) = (self.rng.u8(0..4), Set(self.rng.u8(..)));
        self.delayed = std::array::from_fn(|from| match shape {
            0 => Set(0),
            1 => Set(self.rng.u8(..) & self.rng.u8(..)),
            _ => Set(u8::MAX).filter(|to| side.has(to) != side.has(from)),
        });
    }

    fn initial_state(&mut self) -> usize {
        usize::from(self.rng.u8(0..3) == 0)
    }

    fn is_due(&self, message: &Message, now: u32) -> bool {
        let hash = (message.sent_at * 8 + message.to as u32).wrapping_mul(0x9e37_79b9);
        let is_straggler = (hash >> 16).is_multiple_of(self.straggler_period);
        let delay = if is_straggler { hash >> 23 } else { 0 };
        now >= message.sent_at + delay && !self.delayed[message.from].has(message.to)
    }

    fn next_action(&mut self, world: &World) -> Action {
        if world.now == 0 || self.rng.u32(0..self.phase_length) == 0 {
            self.start_phase();
        }
        loop {
            let point = self.rng.u32(0..self.totals[KINDS.len() - 1]);
            let (kind, _) = KINDS[self.totals.partition_point(|total| *total <= point)];
            let (nodes, choices) = world.options(kind);
            if choices == 0 {
                continue;
            }
            let (node, mut choice) = (self.rng.usize(0..nodes), self.rng.usize(0..choices));
            if kind == Kind::Deliver {
                let is_due = |index: &usize| self.is_due(&world.network[*index], world.now);
                let Some(due) = (choice..choices).find(is_due) else { continue };
                choice = due;
            }
            if matches!(kind, Kind::TakeOver | Kind::PlainWrite | Kind::QuorumRead) {
                choice |= 1 << node;
            }
            return Action { kind, node, choice };
        }
    }
}

#[derive(Clone)]
struct Swarm;

impl Chooser<SlotLeaders> for Swarm {
    type State = Schedule;

    fn new_state(&self, seed: u64) -> Schedule {
        Schedule::new(seed)
    }

    fn choose_initial_state(&self, schedule: &mut Schedule, _: &[World]) -> usize {
        schedule.initial_state()
    }

    fn choose_action(&self, schedule: &mut Schedule, world: &World, actions: &[Action]) -> usize {
        let action = schedule.next_action(world);
        actions.iter().position(|it| *it == action).expect("the model offers every action")
    }
}

/// Checks `count` schedules with `stateright`, or stops at a violation. The first is that of `seed`.
pub(crate) fn check(
    omission: Option<Omission>,
    seed: u64,
    count: usize,
) -> impl Checker<SlotLeaders> {
    SlotLeaders(omission)
        .checker()
        .target_max_depth(STEP_COUNT + 1)
        .target_state_count(count * STEP_COUNT)
        .finish_when(HasDiscoveries::AnyFailures)
        .spawn_simulation(seed, Swarm)
        .join()
}

/// Runs the schedule of `seed` and returns the invariant that it violates. This is much faster than
/// [`check`], which copies and hashes every state, but it yields no trace.
pub(crate) fn run(omission: Option<Omission>, seed: u64) -> Option<Invariant> {
    let mut schedule = Schedule::new(seed);
    let mut world = SlotLeaders(omission).init_states().swap_remove(schedule.initial_state());
    (0..STEP_COUNT).find_map(|_| {
        world.step(schedule.next_action(&world));
        world.history.violated
    })
}
