//! Parked work that waits for the disk before it can run: commands whose value must be read first,
//! and writes for which the log has no room.
//!
//! ```text
//!   tickets -> token -> first (runs again when all are ready), second, third ...
//!           -> job without a token
//! ```
//!
//! # Invariants
//!
//! - While work waits for a token, later work for the same token waits behind it: commands on a key
//!   run in the order in which they arrived, from any connection, core or thread.
//! - The first entry of a queue either waits for tickets, and every ticket becomes ready; or it is a
//!   claim on the token ([`claims`](super::claims)), and every claim is released. So every queue comes to its
//!   end.
//! - What was read for work that has to wait again stays in memory until the work has ended. So work makes progress,
//!   whoever else reads the same records.
//! - Parked work was copied, and uses no memory of its connection.
//! - Its bytes are counted for as long as it is parked: with nothing parked the sum is 0.

use std::collections::{BTreeMap, VecDeque};
use std::rc::Rc;
use std::time::{Duration, Instant};

use gridkv_cluster::Token;

use super::account::Account;
use super::error::Error;
use super::job::Job;
use super::request::Request;
use super::wait::{Wait, Waits};
use crate::runtime::claims::Claim;

/// While this many entries are parked, no more work is begun, however small it is.
const PARKED_COUNT_MAX: usize = 16 << 10;

/// Work that has waited for longer is reported.
const WAIT_MAX: Duration = Duration::from_secs(10);
/// Time between two looks at the work that waits.
const LOOK_INTERVAL: Duration = Duration::from_secs(1);

/// Work that can be run again.
pub(crate) enum Parked {
    Request(Request),
    Job(Box<dyn Job>),
    /// A block that is served alone once it is first.
    Claim(Rc<Claim>),
}

impl Parked {
    fn memory_bytes(&self) -> usize {
        match self {
            Self::Request(request) => request.memory_bytes(),
            Self::Job(job) => job.memory_bytes(),
            Self::Claim(_) => 0,
        }
    }

    fn name(&self) -> &'static str {
        match self {
            Self::Request(request) => request.name(),
            Self::Job(job) => job.name(),
            Self::Claim(_) => "exec",
        }
    }
}

/// Who waits for a ticket.
#[derive(Clone, Copy, Debug)]
enum Waiter {
    /// The first in the queue of a token.
    Queue(Token),
    /// A job without a token, by its number.
    Job(u64),
}

/// Work that can go on.
pub(crate) enum Ready {
    /// The queue of a token, with the tickets that its first entry has waited for.
    Queue(Token, Result<(), Error>, Vec<Wait>),
    Job(FreeJob, Result<(), Error>),
}

/// What some work still waits for.
#[derive(Default)]
struct Awaited {
    left: usize,
    /// Tickets that are ready.
    ready: Vec<Wait>,
    error: Option<Error>,
    /// Since when the same work was seen to wait.
    since: Option<Instant>,
    is_told: bool,
}

impl Awaited {
    fn begin(&mut self, count: usize) {
        assert!(count > 0, "what waits says for what");
        assert_eq!(self.left, 0, "it waits once at a time");
        self.left = count;
    }

    /// Counts a ticket that is ready. Returns the result of all, and the tickets, after the last one.
    fn end_one(&mut self, wait: Wait, result: Result<(), Error>) -> Option<Result<(), Error>> {
        self.left -= 1;
        self.ready.push(wait);
        if let Err(error) = result {
            self.error.get_or_insert(error);
        }
        (self.left == 0).then(|| self.error.take().map_or(Ok(()), Err))
    }

    /// The time for which it has waited, if that is long.
    fn stuck_for(&self, now: Instant) -> Option<Duration> {
        let waited = now.saturating_duration_since(self.since?);
        (self.left > 0 && waited >= WAIT_MAX).then_some(waited)
    }
}

#[derive(Default)]
struct Queue {
    parked: VecDeque<Parked>,
    awaited: Awaited,
    /// Tickets that are kept, with the values that were read for them, until the first of the queue
    /// has run.
    kept: Vec<Wait>,
}

/// A job without a token.
pub(crate) struct FreeJob {
    pub(crate) job: Box<dyn Job>,
    /// What it has waited for so far stays in memory until it has ended.
    awaited: Awaited,
}

impl FreeJob {
    /// Ends it. Returns the tickets that were kept for it.
    pub(crate) fn into_parts(self) -> (Box<dyn Job>, Vec<Wait>) {
        assert_eq!(self.awaited.left, 0, "a ticket is released after it was ready");
        (self.job, self.awaited.ready)
    }
}

/// Work that has waited for the disk for a long time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Stuck {
    pub(crate) name: &'static str,
    pub(crate) waited: Duration,
}

/// All parked work of one core.
pub(crate) struct Parking {
    queues: BTreeMap<Token, Queue>,
    jobs: BTreeMap<u64, FreeJob>,
    last_job: u64,
    waits: BTreeMap<Wait, Waiter>,
    looked_at: Option<Instant>,
    count: usize,
    /// Memory of all parked work, in bytes.
    bytes: usize,
    bytes_max: usize,
    /// For parked work that does not count its own bytes.
    account: Account,
}

impl Parking {
    /// `bytes_max` bounds the parked bytes beyond which no more work is begun. Work other than
    /// clients' requests, which count their own bytes, is added to `account`.
    pub(crate) fn new(bytes_max: usize, account: Account) -> Self {
        Self {
            queues: BTreeMap::new(),
            jobs: BTreeMap::new(),
            last_job: 0,
            waits: BTreeMap::new(),
            looked_at: None,
            count: 0,
            bytes: 0,
            bytes_max,
            account,
        }
    }

    #[inline]
    pub(crate) fn is_empty(&self) -> bool {
        self.waits.is_empty() && self.queues.is_empty()
    }

    /// The number of requests and jobs that are parked.
    pub(crate) const fn count(&self) -> usize {
        self.count
    }

    /// Whether so much is parked that no more work may be begun. All of it waits for this core's own
    /// disks, so that it can finish without messages from outside.
    #[inline]
    pub(crate) fn is_full(&self) -> bool {
        self.count >= PARKED_COUNT_MAX || self.bytes >= self.bytes_max
    }

    /// Whether work waits for `token`, so that later work for it must wait, too.
    #[inline]
    pub(crate) fn holds_up(&self, token: Token) -> bool {
        !self.queues.is_empty() && self.queues.contains_key(&token)
    }

    /// Makes all later work for `token` wait, until its queue is run.
    pub(crate) fn hold(&mut self, token: Token) {
        let before = self.queues.insert(token, Queue::default());
        assert!(before.is_none(), "what is asked about a token queues");
    }

    /// Parks work behind the queue of `token`.
    pub(crate) fn queue(&mut self, token: Token, parked: Parked) {
        self.count_in(&parked);
        let queue = self.queues.get_mut(&token).expect("something waits for the token");
        queue.parked.push_back(parked);
    }

    /// Parks the first entry of the queue of `token`.
    pub(crate) fn park(&mut self, token: Token, parked: Parked, waits: Waits) {
        self.count_in(&parked);
        let queue = Queue { parked: VecDeque::from([parked]), ..Queue::default() };
        let before = self.queues.insert(token, queue);
        assert!(before.is_none(), "what is asked about a token queues");
        self.wait(waits, Waiter::Queue(token));
    }

    /// Parks a job. A job with several tokens waits in the queue of one of them.
    pub(crate) fn park_job(&mut self, job: Box<dyn Job>, waits: Waits) {
        match job.tokens().iter().find(|token| !self.holds_up(**token)).copied() {
            Some(token) => self.park(token, Parked::Job(job), waits),
            None => self.park_free(FreeJob { job, awaited: Awaited::default() }, waits),
        }
    }

    /// Parks a job without a token, perhaps again.
    pub(crate) fn park_free(&mut self, job: FreeJob, waits: Waits) {
        self.count_in_job(&*job.job);
        self.last_job += 1;
        self.jobs.insert(self.last_job, job);
        self.wait(waits, Waiter::Job(self.last_job));
    }

    fn count_in(&mut self, parked: &Parked) {
        if let Parked::Job(job) = parked {
            return self.count_in_job(&**job);
        }
        self.count += 1;
        self.bytes = self.bytes.saturating_add(parked.memory_bytes());
    }

    fn count_in_job(&mut self, job: &dyn Job) {
        self.count += 1;
        self.bytes = self.bytes.saturating_add(job.memory_bytes());
        self.account.add(job.memory_bytes());
    }

    fn count_out(&mut self, parked: &Parked) {
        if let Parked::Job(job) = parked {
            return self.count_out_job(&**job);
        }
        self.take_off(parked.memory_bytes());
    }

    fn count_out_job(&mut self, job: &dyn Job) {
        self.take_off(job.memory_bytes());
        self.account.subtract(job.memory_bytes());
    }

    fn take_off(&mut self, bytes: usize) {
        self.count -= 1;
        self.bytes = self.bytes.checked_sub(bytes).expect("what is taken out was parked");
        assert!(self.count > 0 || self.bytes == 0, "nothing that is parked has no bytes");
    }

    fn wait(&mut self, waits: Waits, waiter: Waiter) {
        let awaited = match waiter {
            Waiter::Queue(token) => self.queues.get_mut(&token).map(|queue| &mut queue.awaited),
            Waiter::Job(number) => self.jobs.get_mut(&number).map(|job| &mut job.awaited),
        };
        awaited.expect("it was just parked").begin(waits.len());
        for wait in waits {
            let before = self.waits.insert(wait, waiter);
            assert!(before.is_none(), "a ticket is given out once");
        }
    }

    /// Called when a ticket is ready. Returns the work that can go on, if it was the last one that this has waited for.
    ///
    /// # Errors
    ///
    /// When nobody has waited for the ticket: it has to be released.
    pub(crate) fn take(
        &mut self,
        wait: Wait,
        result: Result<(), Error>,
    ) -> Result<Option<Ready>, Wait> {
        match self.waits.remove(&wait).ok_or(wait)? {
            Waiter::Queue(token) => {
                let queue = self.queues.get_mut(&token).expect("a queue stays while it waits");
                let result = queue.awaited.end_one(wait, result);
                let ready = result.map(|result| (result, std::mem::take(&mut queue.awaited.ready)));
                Ok(ready.map(|(result, ready)| Ready::Queue(token, result, ready)))
            }
            Waiter::Job(number) => {
                let job = self.jobs.get_mut(&number).expect("a job stays while it waits");
                let Some(result) = job.awaited.end_one(wait, result) else { return Ok(None) };
                let job = self.jobs.remove(&number).expect("it was just there");
                self.count_out_job(&*job.job);
                Ok(Some(Ready::Job(job, result)))
            }
        }
    }

    /// Takes the next entry from the queue of `token`. The queue stays until [`Parking::end`].
    pub(crate) fn next(&mut self, token: Token) -> Option<Parked> {
        let parked = self.queues.get_mut(&token)?.parked.pop_front()?;
        self.count_out(&parked);
        Some(parked)
    }

    /// Puts the first entry back: it waits again.
    pub(crate) fn put_back(&mut self, token: Token, parked: Parked, waits: Waits) {
        self.count_in(&parked);
        let queue = self.queues.get_mut(&token).expect("its queue stays while it runs");
        queue.parked.push_front(parked);
        self.wait(waits, Waiter::Queue(token));
    }

    /// Keeps the values that were read for tickets until the first of the queue has run.
    ///
    /// # Errors
    ///
    /// When the queue has ended and does not need them: they have to be released.
    pub(crate) fn keep(&mut self, token: Token, ready: Vec<Wait>) -> Result<(), Vec<Wait>> {
        let Some(queue) = self.queues.get_mut(&token) else { return Err(ready) };
        queue.kept.extend(ready);
        Ok(())
    }

    /// The tickets that were kept for the first of the queue, which has run.
    pub(crate) fn take_kept(&mut self, token: Token) -> Vec<Wait> {
        let Some(queue) = self.queues.get_mut(&token) else { return Vec::new() };
        queue.awaited.since = None;
        std::mem::take(&mut queue.kept)
    }

    /// Ends the queue of `token`, which is empty.
    pub(crate) fn end(&mut self, token: Token) {
        let queue = self.queues.remove(&token).expect("a queue ends once");
        assert!(queue.parked.is_empty());
        assert!(queue.kept.is_empty());
    }

    fn all_awaited(&mut self) -> impl Iterator<Item = (&'static str, &mut Awaited)> {
        let queues = self.queues.values_mut();
        let queues =
            queues.filter_map(|queue| Some((queue.parked.front()?.name(), &mut queue.awaited)));
        queues.chain(self.jobs.values_mut().map(|it| (it.job.name(), &mut it.awaited)))
    }

    /// Finds out now and then which work waits for long. Returns what has become stuck since the last look.
    pub(crate) fn look(&mut self, now: Instant) -> Vec<Stuck> {
        let mut new = Vec::new();
        let since_last = self.looked_at.map(|at| now.saturating_duration_since(at));
        if self.is_empty() || since_last.is_some_and(|it| it < LOOK_INTERVAL) {
            return new;
        }
        self.looked_at = Some(now);
        for (name, awaited) in self.all_awaited().filter(|(_, awaited)| awaited.left > 0) {
            awaited.is_told &= awaited.since.is_some();
            awaited.since.get_or_insert(now);
            if let Some(waited) = awaited.stuck_for(now)
                && !std::mem::replace(&mut awaited.is_told, true)
            {
                new.push(Stuck { name, waited });
            }
        }
        new
    }

    /// The work that has waited for longest, if that is long, and the number of all such work.
    pub(crate) fn stuck(&mut self, now: Instant) -> Option<(Stuck, usize)> {
        let stuck = self.all_awaited();
        let stuck = stuck.filter_map(|(name, awaited)| {
            awaited.stuck_for(now).map(|waited| Stuck { name, waited })
        });
        let stuck: Vec<Stuck> = stuck.collect();
        stuck.iter().copied().max_by_key(|it| it.waited).map(|longest| (longest, stuck.len()))
    }
}

#[cfg(test)]
mod tests {
    use gridkv_storage::Ticket;

    use super::super::job;
    use super::*;

    fn wait(ticket: u64) -> Wait {
        Wait { shard: 0, ticket: Ticket(ticket) }
    }

    fn parking() -> Parking {
        Parking::new(1 << 20, Account::default())
    }

    #[test]
    fn free_job_keeps_all_that_it_has_waited_for() {
        let mut parking = parking();
        let (job, _answer) = job::step(|_| Ok(()));
        parking.park_job(job, [wait(1), wait(2)].into_iter().collect());
        assert!(parking.take(wait(9), Ok(())).is_err_and(|it| it == wait(9)), "of nobody");
        assert!(matches!(parking.take(wait(2), Ok(())), Ok(None)));
        let Ok(Some(Ready::Job(job, Ok(())))) = parking.take(wait(1), Ok(())) else {
            panic!("it can go on");
        };
        parking.park_free(job, [wait(3)].into_iter().collect());
        let ready = parking.take(wait(3), Err(Error::Interrupted));
        let Ok(Some(Ready::Job(job, Err(Error::Interrupted)))) = ready else {
            panic!("it has failed");
        };
        assert_eq!(job.into_parts().1, [wait(2), wait(1), wait(3)]);
        assert!(parking.is_empty() && parking.count() == 0);
    }

    #[test]
    fn long_wait_is_told_once() {
        let (mut parking, begun_at) = (parking(), Instant::now());
        let at = |seconds| begun_at + Duration::from_secs(seconds);
        let (job, _answer) = job::step(|_| Ok(()));
        parking.park_job(job, [wait(1)].into_iter().collect());
        assert_eq!(parking.look(at(0)), []);
        assert_eq!((parking.look(at(9)), parking.stuck(at(9))), (vec![], None));
        let stuck = Stuck { name: "a walk over keys", waited: Duration::from_secs(12) };
        assert_eq!(parking.look(at(12)), [stuck]);
        assert_eq!((parking.look(at(14)), parking.stuck(at(12))), (vec![], Some((stuck, 1))));
    }
}
