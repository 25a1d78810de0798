//! A core's work for its stores: it gives them their turn, runs commands again that have waited for a
//! disk, and releases answers that have become durable.

use std::time::Duration;

use gridkv_cluster::{Instant, Now, Token};
use gridkv_storage::ReadError;

use super::{Runtime, World};
use crate::core::commands::failure::Failure;
use crate::core::commit_queue::HeldAnswers;
use crate::core::disk_queue::{FreeJob, Parked, Ready, Stuck};
use crate::core::error::Error;
use crate::core::job::{Access, Job};
use crate::core::replication::Incoming;
use crate::core::reply_to::Part;
use crate::core::shard::Shard;
use crate::core::wait::{Hold, HoldState, Holds, Wait, Waits};

impl World {
    /// The time of the present turn, as stores count it.
    pub(crate) fn instant(&self) -> Instant {
        let since_start = self.now.saturating_duration_since(self.node.started_at);
        Instant::ZERO + since_start
    }

    /// The time of the present turn, for state machines; the wall clock is read anew.
    pub(crate) fn time(&self) -> Now {
        Now { at: self.instant(), wall: super::wall_time() }
    }

    /// The longest time that the core may sleep before its stores need a turn; `None` for no limit.
    pub(crate) fn store_sleep_max(&self) -> Option<Duration> {
        let stores = self.shards.iter().filter_map(|shard| shard.turn_due_at()).min();
        let links = self.cluster.as_ref().and_then(|cluster| cluster.due_at());
        let machine = self.machine.as_ref().and_then(|machine| machine.poll_timeout());
        let cluster = links.into_iter().chain(machine).min();
        let due_at = [stores, cluster].into_iter().flatten().min()?;
        // The clock of the loop has moved on since the turn began.
        Some(due_at.saturating_since(self.instant()))
    }

    /// Parks work for `token`: behind the work that waits for it already, or for the ticket that
    /// its shard needs.
    pub(crate) fn park(&mut self, token: Token, parked: Parked) {
        if self.parking.holds_up(token) {
            return self.parking.queue(token, parked);
        }
        let waits = self.shards.of(token).take_waits();
        self.parking.park(token, parked, waits);
    }

    /// Whether no work waits for a disk.
    pub(crate) fn is_settled(&self) -> bool {
        let is_cluster_settled = self.machine.as_ref().is_none_or(|it| it.is_settled());
        let are_replicas_settled = self.shards.iter().all(Shard::is_settled);
        let is_settled = self.parking.is_empty() && self.held.is_empty();
        is_settled && are_replicas_settled && is_cluster_settled
    }
}

impl Runtime {
    /// Called once a turn, after its commands. Returns whether the stores may have more to do at
    /// once.
    pub(crate) fn turn_stores(&mut self) -> bool {
        let now = self.world.instant();
        self.world.shards.turn(now);
        let has_run = self.run_ready();
        self.look_at_parked();
        if has_run {
            // New writes go to disk now, not at the next event.
            self.world.shards.turn(now);
            self.server.wake_stalled(&mut self.world);
        }
        let world = &self.world;
        let is_idle = world.parking.is_empty() && !world.is_replicated();
        assert!(!is_idle || world.waiting.bytes() == 0, "what does not wait is not counted");
        // Clients that were answered may have continued with requests that they had sent before.
        let has_released = self.release_decided();
        has_run || has_released
    }

    /// Shows followers the new changes that a crash cannot take back.
    pub(crate) fn show_changes(&mut self) {
        if let Some(followed) = &self.world.node.followed {
            // Each shard has its own.
            let shown =
                self.world.shards.iter_mut().filter_map(|it| it.show_changes().then_some(()));
            if shown.count() > 0 {
                followed.announce();
                let node = &self.world.node;
                followed.cores().for_each(|core| node.ports[core].bell().ring());
            }
        }
    }

    /// Runs the work that has waited for tickets that are ready. Returns whether there was any.
    fn run_ready(&mut self) -> bool {
        let mut has_run = false;
        while let Some((wait, result)) = self.world.shards.poll_ready() {
            has_run = true;
            self.on_ready(wait, result);
        }
        has_run
    }

    fn on_ready(&mut self, wait: Wait, result: Result<(), ReadError>) {
        if self.on_replica_ready(wait, &result) {
            return;
        }
        match self.world.parking.take(wait, result.map_err(Error::from)) {
            // Whoever needed it is gone.
            Err(wait) => self.world.shards.release(wait),
            Ok(None) => {}
            Ok(Some(Ready::Queue(token, result, ready))) => {
                self.run_queue(token, result);
                // Work that waits again, perhaps for room in the log, still needs the values that were
                // read.
                if let Err(ready) = self.world.parking.keep(token, ready) {
                    self.release_all(ready);
                }
            }
            Ok(Some(Ready::Job(job, result))) => self.run_free(job, result),
        }
    }

    fn release_all(&mut self, waits: Vec<Wait>) {
        waits.into_iter().for_each(|wait| self.world.shards.release(wait));
    }

    /// Runs a job without a token again, after it has waited.
    fn run_free(&mut self, mut job: FreeJob, result: Result<(), Error>) {
        let is_over = result.is_err() || !job.job.is_wanted();
        if !is_over {
            job.job.run(&mut self.world.shards);
            let waits = self.world.shards.take_waits();
            if !waits.is_empty() {
                return self.world.parking.park_free(job, waits);
            }
        }
        let (job, kept) = job.into_parts();
        if is_over {
            job.finish(result);
        } else {
            self.end_job(job);
        }
        self.release_all(kept);
    }

    /// Reports work that waits for long.
    fn look_at_parked(&mut self) {
        for Stuck { name, waited } in self.world.parking.look(self.world.now) {
            tracing::warn!(
                core = self.world.id,
                name,
                ?waited,
                "a request still waits for the disk"
            );
        }
    }

    /// Runs the work parked for `token`, in order, until an entry has to wait again. If `result` is
    /// an error, the first entry gets it.
    pub(super) fn run_queue(&mut self, token: Token, mut result: Result<(), Error>) {
        while let Some(parked) = self.world.parking.next(token) {
            if let Parked::Claim(claim) = parked {
                return self.advance_claim(&claim);
            }
            if let Some(other) = self.other_that_waits(token, &parked) {
                self.release_kept(token);
                self.world.parking.queue(other, parked);
                continue;
            }
            if let Err(error) = std::mem::replace(&mut result, Ok(())) {
                self.fail(parked, error);
            } else if let Err((parked, waits)) = self.run_parked(parked) {
                return self.world.parking.put_back(token, parked, waits);
            }
            self.release_kept(token);
        }
        self.world.parking.end(token);
    }

    /// Another token of a job that is claimed or waited for: the job waits there, too.
    fn other_that_waits(&self, token: Token, parked: &Parked) -> Option<Token> {
        let Parked::Job(job) = parked else { return None };
        let mut others = job.tokens().iter().filter(|other| **other != token);
        others.find(|other| self.world.parking.holds_up(**other)).copied()
    }

    /// Releases the values that were read for the first of a queue, which has ended.
    pub(super) fn release_kept(&mut self, token: Token) {
        let kept = self.world.parking.take_kept(token);
        self.release_all(kept);
    }

    fn fail(&mut self, parked: Parked, error: Error) {
        match parked {
            Parked::Claim(_) => unreachable!("a claim waits for no ticket"),
            Parked::Job(job) => job.finish(Err(error)),
            Parked::Request(request) => {
                let text = Failure::Store(error).to_string();
                self.answer(request.asker, Part::Failed, text.as_bytes());
            }
        }
    }

    /// Runs parked work. Returns it if it has to wait again.
    fn run_parked(&mut self, parked: Parked) -> Result<(), (Parked, Waits)> {
        match parked {
            Parked::Claim(_) => unreachable!("a claim is not run"),
            Parked::Job(mut job) => {
                job.run(&mut self.world.shards);
                let waits = self.world.shards.take_waits();
                if !waits.is_empty() {
                    return Err((Parked::Job(job), waits));
                }
                self.end_job(job);
            }
            Parked::Request(request) => {
                let shard = self.world.shards.of(request.token);
                let mut out = Vec::new();
                let part = request.run(shard, &mut out);
                if part == Part::Wait {
                    let waits = shard.take_waits();
                    return Err((Parked::Request(request), waits));
                }
                match shard.take_hold() {
                    None => self.answer(request.asker, part, &out),
                    Some(hold) => self.world.held.part(hold, request.asker, part, &out),
                }
            }
        }
        Ok(())
    }

    /// Runs a job, or parks it. If its key has copies on other nodes, the job goes to the cluster.
    pub(crate) fn start_job(&mut self, job: Box<dyn Job>) {
        if self.world.is_replicated() && matches!(job.access(), Access::Read | Access::Write) {
            return self.world.ask_cluster(Incoming::job(job));
        }
        if let Some(job) = self.put_off(job) {
            self.begin_job(job);
        }
    }

    /// Runs a job on keys of this core alone, or parks it.
    pub(super) fn begin_job(&mut self, mut job: Box<dyn Job>) {
        let parking = &mut self.world.parking;
        let held_up = job.tokens().iter().find(|token| parking.holds_up(**token)).copied();
        if let Some(token) = held_up {
            return parking.queue(token, Parked::Job(job));
        }
        job.run(&mut self.world.shards);
        if !job.can_wait() {
            self.world.shards.forget_waits();
        }
        let waits = self.world.shards.take_waits();
        if waits.is_empty() {
            self.end_job(job);
        } else {
            self.world.parking.park_job(job, waits);
        }
    }

    /// Sends the result of a job that has run, once its writes are durable.
    fn end_job(&mut self, job: Box<dyn Job>) {
        let holds = self.world.shards.take_holds();
        self.settle_job(job, holds);
    }

    fn settle_job(&mut self, job: Box<dyn Job>, mut holds: Holds) {
        let standing = |hold: &Hold| self.world.shards.standing(*hold);
        if holds.iter().any(|hold| standing(hold) == HoldState::Lost) {
            return job.finish(Err(Error::NotDurable));
        }
        holds.retain(|hold| standing(hold) == HoldState::Waiting);
        if holds.is_empty() {
            return job.finish(Ok(()));
        }
        self.world.held.job(job, holds);
    }

    /// Releases answers whose holds are decided, durable or failed. Returns whether there were any.
    pub(crate) fn release_decided(&mut self) -> bool {
        let mut has_released = self.settle_replicas();
        if self.world.held.is_empty() {
            return has_released;
        }
        let decided = self.world.shards.decided();
        for (shard, through) in decided {
            while let Some((hold, batch)) = self.world.held.take(shard, through) {
                has_released = true;
                self.release(hold, batch);
            }
        }
        has_released
    }

    fn release(&mut self, hold: Hold, mut batch: HeldAnswers) {
        let standing = self.world.shards.standing(hold);
        assert_ne!(standing, HoldState::Waiting, "it was decided");
        let lost = Failure::Store(Error::NotDurable).to_string();
        for (asker, part, bytes) in batch.parts() {
            match standing {
                HoldState::Lost => self.answer(asker, Part::Failed, lost.as_bytes()),
                HoldState::Durable | HoldState::Waiting => self.answer(asker, part, bytes),
            }
        }
        for (job, mut holds) in batch.jobs.drain(..) {
            holds.push(hold);
            self.settle_job(job, holds);
        }
        for id in batch.connections.drain(..) {
            self.server.release(id.into());
        }
    }
}
