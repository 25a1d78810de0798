//! Reclaims the pages of deleted, replaced, expired and evicted collections in the background,
//! those that a long removal has detached, and the values of flushed databases.
//!
//! ```text
//!   Discover (after a restart) --+                   +--> in use, or gone
//!                                +--> suspect --> Check <--> Delete, in steps
//!   a root or an owner changes --+
//! ```
//!
//! Each step is an ordinary job. In a cluster, every replica has the same suspects. The leader of
//! the slot deletes at once, and another replica only if nothing happens for [`RETRY_DELAY`].
//!
//! A standalone node also moves long strings that are read in parts into pages, one at a time. In a
//! cluster, that write could replace a plain one which the leader has not seen.

use std::collections::VecDeque;
use std::time::Duration;

use gridkv_cluster::{Instant, Token};

use super::Core;
use crate::error::{Error, Result, Wait};
use crate::exec::job::{Access, Job, JobResults, LentWork};
use crate::root::Id;
use crate::shard::{Shard, Shards};
use crate::types::btree::orphans::{
    Cursor, Deletion, delete_orphans, discover_owners, try_resolve,
};

/// Maximum number of steps in flight on one core, and per event loop iteration.
const STEP_COUNT_MAX: usize = 32;
const RETRY_DELAY: Duration = Duration::from_secs(2);
/// A member reclaims a flush only after this long, so that it does not delay the messages that complete it.
const RECLAIM_DELAY: Duration = Duration::from_millis(100);

#[derive(Clone, Copy)]
enum Step {
    Discover(Token),
    Check(Id),
    /// A check after the leader has had time to act.
    Recheck(Id),
    Delete(Id, Cursor),
    /// Reclaims flushed values of the shard that owns this token.
    Reclaim(Token),
    /// Moves a string into pages.
    Page,
}

/// What follows a step.
enum Next {
    Nothing,
    Now(Step),
    Later(Step),
    DeleteIfLeader(Id),
    AnotherString,
}

/// The results of finished steps.
type Results = JobResults<Next>;

#[derive(Default)]
pub(super) struct Sweep {
    ready: VecDeque<Step>,
    delayed: VecDeque<(Instant, Step)>,
    running_count: usize,
    is_paging: bool,
    results: Results,
    is_stopped: bool,
}

impl Sweep {
    pub(super) fn new(shards: &Shards) -> Self {
        let reopened = shards.iter().filter(|shard| shard.stats().hidden_count > 0);
        let ready = reopened.map(|shard| Step::Discover(shard.range().first())).collect();
        Self { ready, ..Self::default() }
    }

    #[inline]
    pub(super) fn next_deadline(&self, shards: &Shards) -> Option<Instant> {
        let has_work = |shard: &Shard| {
            shard.owners.has_suspects()
                || shard.has_new_reclamation()
                || (shard.partial_loads.candidate.is_some() && !self.is_paging)
        };
        let has_steps = !self.ready.is_empty() || shards.iter().any(has_work);
        let is_due = (has_steps && self.running_count < STEP_COUNT_MAX)
            || (self.running_count > 0 && !self.results.lock().is_empty());
        let deadline = if is_due { Instant::ZERO } else { self.delayed.front()?.0 };
        (!self.is_stopped).then_some(deadline)
    }
}

impl Core {
    /// Starts no further background work, so that the core becomes idle before a shutdown.
    pub const fn stop_sweep(&mut self) {
        self.sweep.is_stopped = true;
    }

    /// Starts the steps that are due.
    #[inline(never)]
    pub(super) fn advance_sweep(&mut self, now: Instant) {
        let Sweep { ready, delayed, running_count, is_paging, results, .. } = &mut self.sweep;
        let leads = |id: Id| self.replication.as_ref().is_none_or(|it| it.leads(Token(id.token)));
        for next in results.lock().drain(..) {
            *running_count -= 1;
            match next {
                Next::Nothing => {}
                Next::AnotherString => *is_paging = false,
                Next::Now(step) => ready.push_back(step),
                Next::Later(step) => delayed.push_back((now + RETRY_DELAY, step)),
                Next::DeleteIfLeader(id) if leads(id) => {
                    ready.push_back(Step::Delete(id, Cursor::default()));
                }
                Next::DeleteIfLeader(id) => {
                    delayed.push_back((now + RETRY_DELAY, Step::Recheck(id)));
                }
            }
        }
        ready.extend(delayed.drain(..delayed.partition_point(|it| it.0 <= now)).map(|it| it.1));
        for shard in self.shards.iter_mut() {
            if !shard.take_reclamation() {
                continue;
            }
            let (step, at) = (Step::Reclaim(shard.range().first()), now + RECLAIM_DELAY);
            if self.replication.is_none() || shard.is_disk_full() || shard.is_low_on_space() {
                ready.push_back(step);
            } else {
                delayed.insert(delayed.partition_point(|it| it.0 <= at), (at, step));
            }
        }
        let suspect = |shards: &Shards| shards.iter().find_map(|it| it.owners.pop_suspect());
        while self.sweep.running_count < STEP_COUNT_MAX
            && let Some(step) =
                self.sweep.ready.pop_front().or_else(|| suspect(&self.shards).map(Step::Check))
        {
            let Step::Delete(id, _) = step else {
                self.start_sweep_step(step, None);
                continue;
            };
            if let Some(key) = self.shards.shard(Token(id.token)).owners.root_key(id) {
                self.start_sweep_step(step, Some(key));
            }
        }
        if !self.sweep.is_paging {
            let may_page = |it: &Shard| self.replication.is_none() && !it.is_low_on_space();
            let take = |it: &mut Shard| it.partial_loads.candidate.take().filter(|_| may_page(it));
            let key = self.shards.iter_mut().find_map(take);
            if key.is_some() {
                self.sweep.is_paging = true;
                self.start_sweep_step(Step::Page, key);
            }
        }
    }

    fn start_sweep_step(&mut self, step: Step, key: Option<Vec<u8>>) {
        let root = key.map(|key| (self.shards.token_key().token(&key), key));
        let (next, results) = (Err(Wait::Yield.into()), self.sweep.results.clone());
        self.sweep.running_count += 1;
        self.start_job(Box::new(SweepJob { step, root, next, results }));
    }
}

struct SweepJob {
    step: Step,
    /// The key that the step writes.
    root: Option<(Token, Vec<u8>)>,
    next: Result<Next>,
    results: Results,
}

impl SweepJob {
    fn run_step(&self, shards: &mut Shards) -> Result<Next> {
        Ok(match self.step {
            Step::Discover(from) => {
                let shard = shards.by_token(from);
                let next =
                    discover_owners(shard.store(), from)?.filter(|it| shard.range().contains(*it));
                next.map_or(Next::Nothing, |next| Next::Now(Step::Discover(next)))
            }
            Step::Check(id) | Step::Recheck(id) => {
                let shard = shards.by_token(Token(id.token));
                if try_resolve(shard.store(), id)? {
                    Next::Nothing
                } else if shard.store().shard.owners.take_progress(id)
                    || matches!(self.step, Step::Check(_))
                {
                    Next::DeleteIfLeader(id)
                } else {
                    Next::Now(Step::Delete(id, Cursor::default()))
                }
            }
            Step::Delete(id, cursor) => {
                let shard = shards.by_token(Token(id.token));
                match delete_orphans(shard, shard.key(self.key()), id, cursor)? {
                    Deletion::Partial(cursor) => Next::Now(Step::Delete(id, cursor)),
                    Deletion::Complete => Next::Now(Step::Check(id)),
                    Deletion::Unnecessary => Next::Later(Step::Check(id)),
                }
            }
            Step::Reclaim(token) => {
                let store = shards.store(token);
                store.reclaim_flushed()?;
                if store.shard.is_reclaiming() { Next::Now(self.step) } else { Next::Nothing }
            }
            Step::Page => {
                let view = shards.by_token(self.token().expect("the step has a key"));
                view.page_string(view.key(self.key())).map(|()| Next::AnotherString)?
            }
        })
    }
}

impl Job for SweepJob {
    fn access(&self) -> Access {
        if self.root.is_some() { Access::Write } else { Access::Local }
    }

    fn key(&self) -> &[u8] {
        self.root.as_ref().map_or(&[], |(_, key)| key)
    }

    fn name(&self) -> &'static str {
        match self.step {
            Step::Reclaim(_) => "the sweep of a flushed database",
            Step::Page => "the move of a long string into pages",
            _ => "the sweep of a deleted collection",
        }
    }

    fn token(&self) -> Option<Token> {
        self.root.as_ref().map(|(token, _)| *token)
    }

    fn is_retryable(&self) -> bool {
        true
    }

    fn run(&mut self, shards: &mut Shards) {
        self.next = self.run_step(shards);
    }

    fn lend(&mut self) -> Option<LentWork> {
        let key = matches!(self.step, Step::Page).then(|| self.key().to_vec())?;
        Some(Box::new(move |view| _ = view.page_string(view.key(&key))))
    }

    fn finish(self: Box<Self>, outcome: Result<(), Error>) {
        let next = match (self.next, outcome, self.step) {
            // After a failure, further reads from disk request it again.
            (.., Step::Page) => Next::AnotherString,
            (Ok(next @ Next::Nothing), ..) | (Ok(next), Ok(()), _) => next,
            // The slot may have left this node.
            (.., Step::Delete(id, _)) => Next::Later(Step::Check(id)),
            (.., step) => Next::Later(step),
        };
        self.results.lock().push(next);
    }
}
