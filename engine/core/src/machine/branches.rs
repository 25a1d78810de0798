//! Transaction branches. A branch is the part of a transaction on one core, from its first lock to
//! its final report.
//!
//! ```text
//!   locks -> Copying -+-> Running -+-> Writing -> Reporting
//!                     +-> Locked --+
//!
//!   with votes:  Running -> Preparing -> Prepared -> (Voting) -> Deciding -> Writing
//!                              ^---- one core after another -----+
//!                Locked -> Preparing -> Prepared -> Locked
//! ```
//!
//! While `Copying`, a core runs its [list](crate::transaction::lists) and votes, if the transaction has lists.
//! Otherwise only the last core executes it. The other branches hold their locks until they
//! receive their writes, or until the transaction returns to copy further records. A branch waits
//! for the log only after it has unlocked its keys, unless it is that of a flush.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use gridkv_cluster::{Instant, Token};
use gridkv_storage::shared::ReadGate;
use smallvec::SmallVec;

use super::Core;
use super::disk_queue::{QueueId, QueuedWork};
use super::stalls::{Awaited, StallTimer, StuckWork};
use crate::account::WorkBudget;
use crate::error::{Error, Wait};
use crate::exec::job::Access;
use crate::resp::failure::Failure;
use crate::shard::sequencer::Decision;
use crate::shard::view::task_reads::Query;
use crate::shard::{Shard, Shards, Store};
use crate::transaction::commit::Commit;
use crate::transaction::execution::{
    BranchAddress, CoreIds, Execution, Next, Participant, Report, TransactionId, TransactionTask,
    TxnMessage, Vote,
};
use crate::transaction::locks::{BranchId, Locks, Waiter};
use crate::wait::{DurablePoints, ShardTicket, ShardTickets, add_hold};

/// The state of a branch. The order of the variants matters, because states are compared.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum BranchState {
    Copying,
    Running,
    /// Waits for the votes of the other cores.
    Voting,
    /// Holds its locks and waits for the last core's `Prepare` or `Commit`.
    Locked,
    Preparing,
    Prepared,
    Deciding,
    /// May wait for its turn in the logs.
    Writing,
    /// Has released its locks and waits until its reads and writes are durable.
    Reporting,
}

/// The part of a transaction on this core.
struct Branch {
    transaction: TransactionId,
    participants: CoreIds,
    state: BranchState,
    access: Access,
    is_exclusive: bool,
    /// True once it has hidden all keys of the core from other threads.
    hides_all: bool,
    noloop_client: u64,
    tokens: SmallVec<[Token; 8]>,
    /// The undeclared keys that an exclusive transaction has yet to lock.
    unlocked: SmallVec<[Token; 8]>,

    task: Option<TransactionTask>,
    /// Set while the transaction is on this core.
    execution: Option<Box<Execution>>,
    commit: Commit,
    /// The branch that waits for this branch's vote.
    coordinator: Option<BranchAddress>,
    /// The number of outstanding votes.
    votes_needed: usize,
    /// The number of outstanding locks, reads and log syncs.
    pending_count: usize,
    /// Tickets that pin the records read for this branch in memory.
    tickets: Vec<ShardTicket>,
    holds: DurablePoints,
    failure: Option<Failure>,
    /// What its latest tickets were for.
    awaited: Awaited,
    stall: StallTimer,
}

impl Branch {
    fn new(execution: Box<Execution>, state: BranchState) -> Box<Self> {
        Box::new(Self {
            transaction: execution.id,
            participants: execution.core_ids(),
            state,
            access: execution.access,
            is_exclusive: execution.is_exclusive,
            hides_all: false,
            noloop_client: execution.transactions.first().map_or(0, |it| it.noloop_client),
            tokens: SmallVec::new(),
            unlocked: SmallVec::new(),
            task: None,
            execution: Some(execution),
            commit: Commit::default(),

            coordinator: None,
            votes_needed: 0,
            // It first waits for admission, or for the log.
            pending_count: 1,
            tickets: Vec::new(),
            holds: DurablePoints::new(),
            failure: None,
            awaited: Awaited::Lock,
            stall: StallTimer::default(),
        })
    }
}

/// The transaction branches of one core.
#[derive(Default)]
pub(super) struct Branches {
    by_id: BTreeMap<BranchId, Box<Branch>>,
    last_id: BranchId,
    /// The branches that wait for an earlier transaction to be applied.
    turn_waiters: Vec<BranchId>,
    runnable: VecDeque<BranchId>,
}

impl Branches {
    fn next_id(&mut self) -> BranchId {
        self.last_id.0 += 1;
        self.last_id
    }

    /// Adds a branch that only reports a transaction which has run inline, once it is woken.
    pub(super) fn add_completed(&mut self, execution: Box<Execution>) -> BranchId {
        let id = self.next_id();
        self.by_id.insert(id, Branch::new(execution, BranchState::Reporting));
        id
    }

    pub(super) fn has_runnable(&self) -> bool {
        !self.runnable.is_empty()
    }

    /// Records that a lock, read or log sync that the branch was waiting for has completed or
    /// failed.
    pub(super) fn wake(&mut self, id: BranchId, error: Option<Error>, tickets: Vec<ShardTicket>) {
        let branch = self.by_id.get_mut(&id).expect("a waiting branch exists");
        branch.tickets.extend(tickets);
        branch.failure = branch.failure.take().or_else(|| error.map(Failure::from));
        branch.pending_count -= 1;
        if branch.pending_count == 0 {
            self.runnable.push_back(id);
        }
    }

    /// Returns the branch if it is in `state`. It may have moved on without the message if one of
    /// its cores has stopped.
    fn in_state(&mut self, id: BranchId, state: BranchState) -> Option<&mut Box<Branch>> {
        self.by_id.get_mut(&id).filter(|it| it.state == state)
    }

    pub(super) fn on_prepare(&mut self, id: BranchId, commit: Commit, coordinator: BranchAddress) {
        let Some(branch) = self.in_state(id, BranchState::Locked) else { return };
        branch.commit = commit;
        branch.state = BranchState::Preparing;
        branch.coordinator = Some(coordinator);
        self.runnable.push_back(id);
    }

    pub(super) fn on_vote(&mut self, id: BranchId, Vote { core, commit, failure }: Vote) {
        let is_undecided =
            |it: &&mut Box<Branch>| it.state < BranchState::Writing && it.votes_needed > 0;
        let Some(branch) = self.by_id.get_mut(&id).filter(is_undecided) else { return };
        let execution = branch.execution.as_mut().expect("the last core has the transaction");
        execution.participant(core).commit = commit;
        branch.failure = branch.failure.take().or(failure);
        branch.votes_needed -= 1;
        if branch.votes_needed == 0 && branch.state == BranchState::Voting {
            branch.state = BranchState::Deciding;
            self.runnable.push_back(id);
        }
    }

    /// Returns the commit if the branch has ended without it, because a core has stopped.
    pub(super) fn on_commit(&mut self, id: BranchId, commit: Commit) -> Option<Commit> {
        let Some(branch) = self.in_state(id, BranchState::Locked) else { return Some(commit) };
        branch.commit = commit;
        branch.state = BranchState::Writing;
        self.runnable.push_back(id);
        None
    }

    /// Unlocks the branches whose writes may never arrive because `core` has stopped.
    pub(super) fn on_core_stopped(&mut self, core: usize) {
        let orphans = self.by_id.iter().filter(|(_, branch)| branch.participants.contains(&core));
        for id in orphans.map(|(id, _)| *id).collect::<Vec<_>>() {
            self.on_commit(id, Commit::default());
            if let Some(branch) = self.in_state(id, BranchState::Voting) {
                branch.failure = Some(Error::Interrupted.into());
                branch.state = BranchState::Writing;
                self.runnable.push_back(id);
            }
        }
    }

    /// Returns the branches that make no progress. One that only holds locks is not among them, because
    /// its transaction may be running on another core.
    pub(super) fn stuck(&mut self, now: Instant) -> impl Iterator<Item = StuckWork> {
        let active = self.by_id.values_mut().filter(|it| it.state != BranchState::Locked);
        active.filter_map(move |branch| {
            let awaited =
                if branch.state == BranchState::Reporting { Awaited::Disk } else { branch.awaited };
            Some(StuckWork { name: "a transaction", awaited, waited: branch.stall.check(now)? })
        })
    }

    /// Permanently blocks every branch that would still access the stores.
    pub(super) fn abandon_unwritten(&mut self) {
        self.turn_waiters.clear();
        self.runnable.retain(|id| self.by_id[id].state == BranchState::Reporting);
        let unwritten = self.by_id.values_mut().filter(|it| it.state < BranchState::Reporting);
        unwritten.for_each(|branch| branch.pending_count += 1);
    }
}

/// Locks a key and hides it from other threads. A thread that has seen the transaction's write
/// on another core must wait for it on this core as well.
pub(super) fn lock_key(locks: &mut Locks, shards: &mut Shards, token: Token, access: Access) {
    locks.lock(token, access);
    if access != Access::Read {
        shards.shard(token).with_gate(|gate| gate.lock(token));
    }
}

fn lock_late_keys(locks: &mut Locks, shards: &mut Shards, branch: &mut Branch) {
    branch.unlocked.iter().for_each(|token| lock_key(locks, shards, *token, branch.access));
    branch.tokens.append(&mut branch.unlocked);
}

fn unlock_key(locks: &mut Locks, shards: &mut Shards, token: Token, access: Access) {
    locks.unlock(token);
    if access != Access::Read {
        shards.shard(token).with_gate(|gate| gate.unlock(token));
    }
}

impl Core {
    /// Starts a branch for a transaction that has arrived at this core, and has not run yet.
    pub(super) fn on_visit(&mut self, mut execution: Box<Execution>) {
        execution.plan(&self.shards);
        let (access, tokens) = (execution.access, execution.take_tokens(self.id, &self.shards));
        let must_wait = self.locks.is_admission_closed()
            || tokens.iter().any(|it| self.is_blocked(*it, access));
        if must_wait && let Some((core, id)) = execution.back_off(self.id, &self.shards) {
            self.send(core, TxnMessage::Commit(id, Commit::default()));
        }
        if must_wait {
            // Other writes may be waiting for its reservations.
            execution.withdraw_votes().into_iter().for_each(|it| self.send(it, TxnMessage::Wake));
            execution.assert_may_wait_at(self.id);
        }
        let id = self.branches.next_id();
        execution.participant(self.id).branch = Some(id);
        let waiter = if execution.is_exclusive { Waiter::AllKeys(id) } else { Waiter::Keys(id) };
        let mut branch = Branch::new(execution, BranchState::Copying);
        branch.tokens = tokens;
        self.branches.by_id.insert(id, branch);
        self.locks.enqueue(waiter);
        self.admit_waiters();
    }

    /// Handles a running transaction that needs further records of this core, or returns to its
    /// task or list. It holds locks in no particular order, so it must not wait for another transaction.
    pub(super) fn on_late_visit(&mut self, mut execution: Box<Execution>) {
        let (access, tokens) = (execution.access, execution.take_tokens(self.id, &self.shards));
        // A flush locks no keys, and may have been applied on the core where the transaction started.
        let is_flush =
            |branch: &Branch| branch.access == Access::Any && branch.state < BranchState::Reporting;
        let is_blocked = || {
            tokens.iter().any(|it| self.is_blocked(*it, access))
                || (self.locks.is_admission_closed()
                    && self.branches.by_id.values().any(|it| is_flush(it)))
        };
        // Lists are admitted on all their cores, so no flush has started there.
        if !execution.is_exclusive && !execution.has_lists() && is_blocked() {
            return self.restart(execution);
        }
        let own = execution.participant(self.id).branch;
        let id = own.unwrap_or_else(|| self.branches.next_id());
        let branch = if own.is_some() {
            let Some(branch) = self.branches.in_state(id, BranchState::Locked) else { return };
            (branch.state, branch.execution) = (BranchState::Copying, Some(execution));
            branch
        } else {
            self.locks.admit_running();
            execution.participant(self.id).branch = Some(id);
            let mut branch = Branch::new(execution, BranchState::Copying);
            branch.pending_count = 0;
            self.branches.by_id.entry(id).or_insert(branch)
        };
        branch.unlocked = tokens;
        if !branch.is_exclusive {
            lock_late_keys(&mut self.locks, &mut self.shards, branch);
        }
        self.branches.runnable.push_back(id);
    }

    /// Releases the locks and the task of a transaction, and runs it again as an exclusive one.
    fn restart(&mut self, mut execution: Box<Execution>) {
        let branches: SmallVec<[_; 2]> = execution
            .participants
            .iter_mut()
            .filter_map(|it| Some((it.core, it.branch.take()?)))
            .collect();
        for (core, id) in branches {
            // The closure of a job has to be back before it can run again.
            if core == self.id
                && let Some(branch) = self.branches.by_id.get_mut(&id)
            {
                branch.task = None;
            }
            self.send(core, TxnMessage::Commit(id, Commit::default()));
        }
        let execution = execution.restart(&self.shards);
        self.send(execution.first_core(), TxnMessage::Visit(execution));
    }

    /// Starts all work that may be admitted.
    pub(super) fn admit_waiters(&mut self) {
        while let Some(work) = self.locks.admit() {
            match work {
                Waiter::Keys(id) | Waiter::AllKeys(id) => self.lock_branch(id),
                Waiter::Job(job) => self.start_admitted(job),
            }
        }
    }

    /// Locks the free keys and queues for the others. This is a single step, so any two
    /// transactions have the same order in all queues.
    fn lock_branch(&mut self, id: BranchId) {
        let branch = self.branches.by_id.get_mut(&id).expect("a waiting branch exists");
        for token in branch.tokens.iter().copied() {
            if self.disk_queue.contains(token) || self.locks.conflicts(token, branch.access) {
                branch.pending_count += 1;
                self.disk_queue.push(
                    Some(token),
                    QueuedWork::Branch(id, branch.access),
                    ShardTickets::new(),
                );
            } else {
                lock_key(&mut self.locks, &mut self.shards, token, branch.access);
            }
        }
        self.branches.wake(id, None, Vec::new());
    }

    /// Advances runnable branches until the work budget is exhausted, but at least one. Returns
    /// true if any was runnable.
    pub(super) fn advance_transactions(&mut self) -> bool {
        self.wake_turn_waiters();
        let has_runnable = !self.branches.runnable.is_empty();
        while let Some(id) = self.branches.runnable.pop_front() {
            self.shards.refresh_now();
            let branch = self.branches.by_id.remove(&id).expect("a runnable branch exists");
            if let Some(mut branch) = self.advance_branch(id, branch) {
                let leaving = branch.execution.take_if(|_| branch.state == BranchState::Locked);
                self.branches.by_id.insert(id, branch);
                match leaving.map(|it| (it.next_core(self.id), it)) {
                    Some((Some(core), execution)) => self.send(core, TxnMessage::Visit(execution)),

                    Some((None, execution)) => self.restart(execution),
                    None => {}
                }
            }
            self.wake_turn_waiters();
            if self.budget().is_spent() {
                break;
            }
        }
        has_runnable
    }

    /// Advances a branch until it has to wait. Returns the branch unless it has completed.
    fn advance_branch(&mut self, id: BranchId, mut branch: Box<Branch>) -> Option<Box<Branch>> {
        let is_orphan = branch.participants.iter().any(|core| self.links.is_stopped(*core));
        if is_orphan && branch.state < BranchState::Writing {
            branch.failure = Some(Error::Interrupted.into());
            (branch.coordinator, branch.votes_needed) = (None, 0);
        }
        while branch.pending_count == 0 && branch.state != BranchState::Locked {
            if branch.state == BranchState::Reporting {
                self.report_branch(*branch);
                return None;
            }
            let next = branch.failure.take().map_or_else(|| self.step_branch(id, &mut branch), Err);
            self.shards.take_holds().into_iter().for_each(|hold| add_hold(&mut branch.holds, hold));
            if matches!(next, Err(Failure::Wait(_))) {
                self.pause_branch(id, &mut branch);
                break;
            }
            self.shards.discard_waits();
            branch.stall.on_progress();
            branch.awaited = Awaited::Core;
            let is_preparing = matches!(next, Ok(BranchState::Preparing | BranchState::Prepared));
            if let Some(to) = branch.coordinator.take_if(|_| !is_preparing) {
                let commit = std::mem::take(&mut branch.commit);
                let vote = Vote { core: self.id, commit, failure: next.err() };
                self.send(to.core, TxnMessage::Vote(to.id, vote));
                branch.state = BranchState::Locked;
                break;
            }
            // Another core accepts an abort only after it has voted.
            let awaits_votes = branch.state < BranchState::Writing && branch.votes_needed > 0;
            let after_failure =
                if awaits_votes { BranchState::Voting } else { BranchState::Reporting };
            branch.state = *next.as_ref().unwrap_or(&after_failure);
            branch.failure = next.err();
            if branch.state == BranchState::Reporting {
                self.unlock_branch(&mut branch);
            }
            if branch.state == BranchState::Voting {
                break;
            }
            if (is_preparing && branch.commit.is_flush()) || branch.state == BranchState::Reporting
            {
                branch.pending_count += branch.holds.len();
                branch.holds.drain(..).for_each(|hold| self.commit_queue.hold_branch(hold, id));
            } else if let Some(execution) = &mut branch.execution {
                execution.participant(self.id).commit.has_holds |= !branch.holds.is_empty();
            }
        }
        Some(branch)
    }

    /// Does the work of the branch's current state and returns the next state.
    fn step_branch(&mut self, id: BranchId, branch: &mut Branch) -> Result<BranchState, Failure> {
        match branch.state {
            BranchState::Preparing => {
                let is_prepared = branch.commit.prepare(&mut self.shards)?;
                return Ok(if is_prepared {
                    BranchState::Prepared
                } else {
                    BranchState::Preparing
                });
            }
            BranchState::Prepared if branch.coordinator.is_some() => {
                return Ok(BranchState::Locked);
            }
            BranchState::Prepared if branch.votes_needed > 0 => return Ok(BranchState::Voting),
            BranchState::Prepared | BranchState::Deciding => return Ok(self.decide(id, branch)),
            BranchState::Writing if !branch.commit.is_due(&self.shards) => {
                gridkv_cluster::probe!(true, "a transaction waits for its turn");
                self.branches.turn_waiters.push(id);
                branch.pending_count += 1;
                return Ok(BranchState::Writing);
            }
            _ => {}
        }
        // An exclusive transaction waits for those that were admitted while running. They are ending.
        let needs_core = branch.state < BranchState::Writing
            && branch.execution.as_ref().is_some_and(|it| it.has_run());
        if branch.is_exclusive && needs_core && !self.locks.has_one_holder() {
            return Err(Wait::Lock.into());
        }
        // It passes queued requests, which may be waiting for keys that it has frozen.
        lock_late_keys(&mut self.locks, &mut self.shards, branch);
        let is_writing = branch.state == BranchState::Writing;
        let (Some(execution), false) = (&mut branch.execution, is_writing) else {
            self.on_behalf_of(branch.noloop_client, |core| branch.commit.resume(&mut core.shards))?;
            return Ok(BranchState::Reporting);
        };
        if branch.state == BranchState::Copying {
            let query = execution.query.as_ref().filter(|it| self.shards.owns(it.token));
            if let Some(Query { token, frozen_through: Some(last), .. }) = query {
                self.locks.freeze(*token, *last);
            }
            // While time stands still, a read could return a key that has expired.
            if (branch.access == Access::Any || execution.stops_time)
                && execution.has_run()
                && !std::mem::replace(&mut branch.hides_all, true)
            {
                execution.assert_has_all_cores();
                self.locks.freeze_all();
                self.shards.iter().for_each(|shard| shard.with_gate(ReadGate::lock_all));
            }
            if execution.stops_time && execution.has_run() {
                self.shards.stop_time();
            }
            execution.serve(self.id, &mut self.shards)?;
            branch.tickets.drain(..).for_each(|ticket| self.shards.release(ticket));
            return Ok(BranchState::Running);
        }
        if execution.next_core(self.id).is_some() {
            return Ok(BranchState::Locked);
        }
        match execution.run(&mut branch.task, &mut self.shards)? {
            Next::Visits | Next::Restart => Ok(BranchState::Locked),
            Next::Commit => Ok(self.propose(id, branch)),
        }
    }

    fn wake_turn_waiters(&mut self) {
        let Branches { by_id, turn_waiters, .. } = &mut self.branches;
        let due: Vec<_> =
            turn_waiters.extract_if(.., |id| by_id[id].commit.is_due(&self.shards)).collect();
        due.into_iter().for_each(|id| self.branches.wake(id, None, Vec::new()));
    }

    /// Exchanges the progress of the logs with the sequencer, after the stores have had their tick.
    #[inline]
    pub(super) fn advance_markers(&mut self, now: Instant) {
        if self.shards.iter().any(Shard::has_markers) {
            let mut woken = BTreeSet::new();
            self.shards.stores().for_each(|store| store.report_markers(now, &mut woken));
            self.shards.stores().for_each(Store::release_markers);
            self.wake_shards(&woken);
        }
    }

    /// Has the next start roll back a transaction that one of its shards will never log.
    pub(super) fn condemn(&mut self, serial: u64) {
        let mut woken = BTreeSet::new();
        self.shards.sequencer().condemn(serial, &mut woken);
        self.wake_shards(&woken);
    }

    /// Condemns the transactions that a stopped core has not synced, or has not sent to this one.
    pub(super) fn condemn_unfinished(&mut self, stopped: usize) {
        let is_lost = |decision: &Decision, index: u16| {
            let is_missing = |it: &Shard| it.index() == index && !it.has_applied(decision.serial);
            self.shards.layout().core_of_shard(index) == stopped
                || (decision.core == stopped && self.shards.iter().any(is_missing))
        };
        let sequencer = self.shards.iter().next().map(Shard::sequencer);
        if let Some(serial) = sequencer.and_then(|it| it.find_unsynced(is_lost)) {
            self.condemn(serial);
        }
    }

    fn wake_shards(&mut self, shards: &BTreeSet<u16>) {
        let cores: BTreeSet<_> =
            shards.iter().map(|it| self.shards.layout().core_of_shard(*it)).collect();
        cores.into_iter().for_each(|core| self.send(core, TxnMessage::Wake));
        self.wake_turn_waiters();
    }

    /// Starts the commit of a transaction that has run, and returns the next state.
    fn propose(&mut self, id: BranchId, branch: &mut Branch) -> BranchState {
        let execution = branch.execution.as_mut().expect("the last core has the transaction");
        let needs_votes = execution.needs_votes(&self.shards);
        if !needs_votes {
            execution.waive_votes(&self.shards);
        }
        branch.commit = std::mem::take(&mut execution.participant(self.id).commit);
        if !needs_votes {
            return BranchState::Writing;
        }
        for participant in execution.participants.iter_mut().filter(|it| it.commit.lacks_vote()) {
            self.request_vote(id, participant);
            branch.votes_needed += 1;
        }
        BranchState::Preparing
    }

    fn request_vote(&mut self, id: BranchId, participant: &mut Participant) {
        let to = participant.branch.expect("a transaction runs with all its locks");
        let commit = std::mem::take(&mut participant.commit);
        let from = BranchAddress { core: self.id, id };
        self.links.send_txn_message(participant.core, TxnMessage::Prepare(to, commit, from));
    }

    /// Decides to commit if all cores have reserved their space, and otherwise asks the next one to wait
    /// for it. Returns the next state.
    fn decide(&mut self, id: BranchId, branch: &mut Branch) -> BranchState {
        let execution = branch.execution.as_mut().expect("the last core has the transaction");
        let is_ordered = branch.commit.is_ordered();
        execution.participant(self.id).commit = std::mem::take(&mut branch.commit);
        if !is_ordered && execution.participants.iter().any(|it| it.commit.needs_vote()) {
            gridkv_cluster::probe!(true, "a transaction votes in order");
            for participant in &mut execution.participants {
                participant.commit.make_ordered();
                // Its other writes may be waiting for the reservation.
                self.send(participant.core, TxnMessage::Wake);
            }
        }
        let voter = execution.next_voter();
        branch.commit = std::mem::take(&mut execution.participant(self.id).commit);
        match voter {
            None => {
                execution.decide(self.id, &mut branch.commit, &self.shards);
                BranchState::Writing
            }
            Some(core) if core == self.id => BranchState::Preparing,
            Some(core) => {
                self.request_vote(id, execution.participant(core));
                branch.votes_needed = 1;
                BranchState::Voting
            }
        }
    }

    /// Suspends a branch until its disk waits complete or, if it has none, until the next event
    /// loop iteration.
    fn pause_branch(&mut self, id: BranchId, branch: &mut Branch) {
        let waits = self.shards.take_next_waits(&mut branch.tickets);
        match Awaited::of(&waits) {
            Some(awaited) => branch.awaited = awaited,
            None => branch.stall.on_progress(),
        }
        if waits.is_empty() {
            // A branch that only waits for another one must not keep the iteration from ending.
            self.budget().add(WorkBudget::REQUEST);
            return self.branches.runnable.push_back(id);
        }
        branch.pending_count = 1;
        self.disk_queue.push(None, QueuedWork::Branch(id, branch.access), waits);
    }

    /// Releases the locks on this core. The last core also sends the other cores their writes, or
    /// an empty commit if its own writes failed.
    fn unlock_branch(&mut self, branch: &mut Branch) {
        branch.task = None;
        if let Some(execution) = &mut branch.execution {
            for participant in execution.participants.iter_mut().filter(|it| it.core != self.id) {
                let Some(id) = participant.branch else { continue };
                let commit = std::mem::take(&mut participant.commit);
                let commit = if branch.failure.is_none() { commit } else { Commit::default() };
                if commit.needs_report() {
                    execution.report_count += 1;
                }
                self.links.send_txn_message(participant.core, TxnMessage::Commit(id, commit));
            }
        }
        branch.commit.release_space();
        if let Some(unapplied) = &branch.commit.decision {
            self.condemn(unapplied.serial);
        }
        branch
            .tokens
            .iter()
            .for_each(|it| unlock_key(&mut self.locks, &mut self.shards, *it, branch.access));
        if branch.hides_all {
            self.shards.iter().for_each(|shard| shard.with_gate(ReadGate::unlock_all));
        }
        if branch.is_exclusive && self.locks.unlock_core() {
            self.shards.resume_time();
            self.disk_queue.key_queues().into_iter().for_each(|queue| self.run_queue(queue));
        } else if self.disk_queue.len() > 0 {
            branch.tokens.iter().for_each(|token| self.run_queue(QueueId::Key(*token)));
        }
        branch.tickets.drain(..).for_each(|ticket| self.shards.release(ticket));
        self.locks.leave();
        self.admit_waiters();
    }

    fn report_branch(&mut self, Branch { transaction, execution, commit, failure, .. }: Branch) {
        if execution.is_some() || commit.needs_report() {
            let (number, has_written) = (transaction.number, commit.has_written());
            let report = Report { number, failure, has_written, execution };
            self.send(transaction.origin, TxnMessage::Report(report));
        }
    }
}
