//! Callers that wait for an element or a job.
//!
//! All callers of a node that wait with the same call form a *line*. The line, not the caller, sends
//! *attempts* to the core, and each result wakes one caller. The cost of an element is therefore
//! independent of the number of idle callers, and an attempt outlives a caller that is cancelled.
//!
//! # Invariants
//!
//! - A result is delivered or undone. The line keeps no more results than it has callers.
//! - While a caller waits, the last change of the keys is followed by an attempt.
//! - Nothing is posted or dropped under the lock of a line.

use std::collections::{BTreeMap, VecDeque};
use std::marker::PhantomData;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::{Duration, Instant};

use event_listener::Event;
use futures_lite::future::or;
use gridkv_core::KEY_BYTES_MAX;
use gridkv_core::commands::embedded::output::FromOutput;
use gridkv_core::commands::embedded::{Call, Output};
use gridkv_core::error::Error;
use gridkv_core::pubsub::directory::{Listener, Subscriber};
use gridkv_core::pubsub::{Topic, TopicKind};

use super::DirectStore;
use crate::api::handle::Handle;
use crate::api::plugin::ApiState;
use crate::runtime::calls::undelivered::{self, Reversible, reversible_job};
use crate::runtime::mailbox::Message;
use crate::runtime::node::CONTROL_CORE;
use crate::runtime::state::CoreState;
use crate::runtime::tasks::check_yielding;

/// A line with a scheduled job tries again after this long at the latest, because clocks can jump.
const ALARM_DELAY_MAX: Duration = Duration::from_secs(10);

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Decides how many attempts a line makes. As in TCP's slow start, their number doubles while they
/// succeed, so a backlog soon occupies all callers, and an element causes at most two that fail.
#[derive(Debug, Default)]
struct Demand {
    caller_count: usize,
    attempt_count: usize,
    /// The number of further attempts that are likely to succeed.
    credit: usize,
    change_count: u64,
    has_succeeded: bool,
}

impl Demand {
    /// Returns the number of attempts to start, given the number of undelivered results.
    fn take_attempts(&mut self, result_count: usize) -> usize {
        let unserved_count = self.caller_count.saturating_sub(result_count + self.attempt_count);
        let count = unserved_count.min(self.credit);
        (self.credit, self.attempt_count) = (self.credit - count, self.attempt_count + count);
        count
    }

    fn on_change(&mut self) {
        (self.credit, self.change_count) = (self.credit.max(1), self.change_count + 1);
    }

    /// Handles an attempt that has a result for a caller, which may be an error.
    fn on_result(&mut self) {
        self.attempt_count -= 1;
        let earned = 1 + usize::from(std::mem::replace(&mut self.has_succeeded, true));
        self.credit = (self.credit + earned).min(self.caller_count.max(1));
    }

    /// Handles an attempt that has found nothing. `change_count` is that from its start.
    fn on_empty(&mut self, change_count: u64) {
        (self.attempt_count, self.has_succeeded) = (self.attempt_count - 1, false);
        self.credit = self.credit.min((change_count != self.change_count).into());
    }
}

#[derive(Default)]
struct State {
    demand: Demand,
    results: VecDeque<Reversible>,
    alarm_at: Option<Instant>,
}

struct Line {
    this: Weak<Self>,
    handle: Handle,
    call: Call,
    state: Mutex<State>,
    has_result: Event,
}

impl std::fmt::Debug for Line {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Line").field("key", &self.call.key()).finish_non_exhaustive()
    }
}

impl Listener for Line {
    fn on_message(&self, _: &[u8], _: &[u8]) {
        self.update(|state| state.demand.on_change());
    }
}

impl Line {
    fn core(&self) -> usize {
        self.handle.node().layout.core_of(self.handle.token_of(self.call.key()))
    }

    /// Changes the state. Then undoes the results that nobody waits for, and starts attempts.
    fn update<T>(&self, change: impl FnOnce(&mut State) -> T) -> T {
        let mut state = lock(&self.state);
        let output = change(&mut state);
        let State { demand, results, .. } = &mut *state;
        let surplus = results.split_off(results.len().min(demand.caller_count));
        let (count, change_count) = (demand.take_attempts(results.len()), demand.change_count);
        drop(state);
        // Returning the latest first restores their order.
        surplus.into_iter().rev().for_each(drop);
        (0..count).filter_map(|_| self.this.upgrade()).for_each(|it| it.attempt(change_count));
        output
    }

    fn attempt(self: Arc<Self>, change_count: u64) {
        let (handle, line) = (&self.handle, Arc::clone(&self));
        // The callers learn of a shutdown when the core stops.
        if handle.caller().is_closed() {
            return;
        }
        let levels = handle.levels(handle.token_of(self.call.key()));
        let complete = move |result| line.on_attempt(result, change_count);
        undelivered::post(
            handle.node(),
            reversible_job(handle.caller(), levels, self.call.clone(), complete),
        );
    }

    fn on_attempt(&self, result: Reversible, change_count: u64) {
        if let Ok((output, None)) = &result {
            self.update(|state| state.demand.on_empty(change_count));
            if let Output::Attempt(attempt) = output {
                attempt.retry_after.into_iter().for_each(|delay| self.set_alarm(delay));
            }
        } else {
            self.update(|state| {
                state.demand.on_result();
                state.results.push_back(result);
            });
            self.has_result.notify_additional(1);
        }
    }

    /// Makes an attempt after `delay`, unless one is due earlier.
    fn set_alarm(&self, delay: Duration) {
        let (at, line) = (Instant::now() + delay.min(ALARM_DELAY_MAX), self.this.clone());
        let mut state = lock(&self.state);
        if state.alarm_at.is_some_and(|earlier| earlier <= at) {
            return;
        }
        state.alarm_at = Some(at);
        drop(state);
        let ring = move |state: &mut State| {
            state.alarm_at.take_if(|it| *it == at);
            state.demand.on_change();
        };
        let alarm = Box::new(move || line.upgrade().into_iter().for_each(|it| it.update(ring)));
        let set = move |state: &mut CoreState| state.alarms.entry(at).or_default().push(alarm);
        self.handle.node().ports[self.core()].post_now(Message::Call(Box::new(set)));
    }

    /// Waits for the next result.
    async fn next(&self) -> Result<Output, Error> {
        self.update(|state| state.demand.caller_count += 1);
        let mut place = Place(Some(self));
        loop {
            let (has_result, stopped) =
                (self.has_result.listen(), self.handle.node().core_stopped.listen());
            let take = |state: &mut State| {
                state.results.pop_front().inspect(|_| state.demand.caller_count -= 1)
            };
            if let Some(result) = self.update(take) {
                place.0 = None;
                let (output, delivery) = result?;
                return delivery.map_or(Ok(()), |it| it.accept()).map(|()| output);
            }
            if self.handle.node().ports[self.core()].is_stopped() {
                return Err(self.handle.caller().stopped_error(self.core()));
            }
            or(has_result, stopped).await;
        }
    }
}

/// Removes a caller from its line when it is cancelled.
struct Place<'a>(Option<&'a Line>);

impl Drop for Place<'_> {
    fn drop(&mut self) {
        self.0.iter().for_each(|line| line.update(|state| state.demand.caller_count -= 1));
    }
}

/// Keeps a line subscribed to the changes of its keys.
#[derive(Debug)]
struct Subscribed(Arc<Line>);

impl Subscribed {
    fn new(handle: &Handle, call: Call) -> Self {
        let line = Arc::new_cyclic(|this| {
            let (state, has_result) = Default::default();
            let (this, handle) = (this.clone(), handle.clone());
            Line { this, handle, call, state, has_result }
        });
        let (subscribed, node) = (Self(Arc::clone(&line)), handle.node());
        subscribed
            .topics()
            .for_each(|(topic, listener)| node.pubsub.directory.add(&topic, listener));
        // Changes are reported once the shard observes them, and other nodes know of the subscription.
        let (token, observed) = (handle.token_of(line.call.key()), Arc::clone(&line));
        let observe = move |state: &mut CoreState| {
            state.core.shards.shard(token).report_changes();
            observed.on_message(&[], &[]);
        };
        node.ports[line.core()].post_now(Message::Call(Box::new(observe)));
        let confirm = move |state: &mut CoreState| {
            state.when_confirmed(Box::new(move |_: &mut CoreState| line.on_message(&[], &[])));
        };
        if node.is_replicated() {
            node.ports[CONTROL_CORE].post_now(Message::Call(Box::new(confirm)));
        }
        subscribed
    }

    fn topics(&self) -> impl Iterator<Item = (Topic, Subscriber)> {
        let topic = |key: &[u8]| Topic { kind: TopicKind::Key, name: key.to_vec() };
        self.0.call.keys().map(move |key| (topic(key), Subscriber::Listener(self.0.clone())))
    }
}

impl Drop for Subscribed {
    fn drop(&mut self) {
        let (node, key) = (self.0.handle.node(), self.0.call.key());
        self.topics().for_each(|(topic, listener)| node.pubsub.directory.remove(&topic, &listener));
        let mut lines = lock(&ApiState::of(node).lines.0);
        if let Some(same_key) = lines.get_mut(key) {
            same_key.retain(|it| it.1.strong_count() > 0);
            if same_key.is_empty() {
                lines.remove(key);
            }
        }
    }
}

type SameKey = Vec<(Call, Weak<Subscribed>)>;

/// The lines of a node, by their first key.
#[derive(Default)]
pub(crate) struct Lines(Mutex<BTreeMap<Vec<u8>, SameKey>>);

impl Lines {
    fn join(handle: &Handle, call: &Call) -> Arc<Subscribed> {
        let mut lines = lock(&ApiState::of(handle.node()).lines.0);
        let same_key = lines.entry(call.key().to_vec()).or_default();
        let existing = same_key.iter().filter(|it| it.0 == *call).find_map(|it| it.1.upgrade());
        existing.unwrap_or_else(|| {
            let line = Arc::new(Subscribed::new(handle, call.clone()));
            same_key.push((call.clone(), Arc::downgrade(&line)));
            line
        })
    }
}

/// The line in which a receiver or a queue has last waited. Keeping it saves a subscription.
#[derive(Debug, Default)]
pub(super) struct Membership(Mutex<Option<Arc<Subscribed>>>);

impl Clone for Membership {
    fn clone(&self) -> Self {
        Self(Mutex::new(lock(&self.0).clone()))
    }
}

impl Membership {
    /// Waits until `call` finds something, and returns that result.
    pub(super) async fn next(&self, handle: &Handle, call: &Call) -> Result<Output, Error> {
        handle.caller().check_usable()?;
        check_yielding().await?;
        if let Some(bytes) = call.keys().map(<[u8]>::len).find(|it| *it > KEY_BYTES_MAX) {
            return Err(Error::KeyTooLarge { bytes, max_bytes: KEY_BYTES_MAX });
        }
        let known = lock(&self.0).clone().filter(|it| it.0.call == *call);
        let line = known.unwrap_or_else(|| Lines::join(handle, call));
        let previous = lock(&self.0).replace(Arc::clone(&line));
        drop(previous);
        line.0.next().await
    }
}

/// Pops the elements of a list or sorted set as they arrive. Each element goes to one receiver or
/// client, and wakes only that one.
///
/// Delivery is at most once: a crash loses an element that has been popped but not processed. Use a
/// [`Queue`](crate::Queue) for work that must not get lost.
///
/// ```
/// # fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # use gridkv::End;
/// # let engine = gridkv::Engine::builder().cores(1).storage("memory").open()?;
/// # futures_lite::future::block_on(async {
/// let events = engine.handle().list("events");
/// let receiver = events.receiver(End::Front);
/// events.push(End::Back, "resize").await?;
/// assert_eq!(receiver.recv().await?, b"resize");
/// # Ok(())
/// # })
/// # }
/// ```
#[derive(Clone, Debug)]
pub struct Receiver<T> {
    handle: Handle,
    pop: Call,
    membership: Membership,
    element: PhantomData<fn() -> T>,
}

impl<T> Receiver<T>
where
    Option<T>: FromOutput,
{
    pub(super) fn new(store: &impl DirectStore, pop: Call) -> Self {
        let (handle, prefix) = store.scope();
        let (membership, element) = Default::default();
        Self { handle: handle.clone(), pop: pop.with_prefix(prefix), membership, element }
    }

    /// Waits for an element and removes it.
    ///
    /// # Errors
    ///
    /// Those of a pop, including [`Error::Closed`] at shutdown. The receiver stays usable.
    ///
    /// # Cancel safety
    ///
    /// Cancel safe: an element that was popped for a dropped future goes to another caller, or else
    /// back to its end of the collection. That is a write in the background, which may use the reserve
    /// of a full store. Like a push, it recreates a collection that is gone, without an expiry. The element
    /// is lost if the process crashes first, or if the write fails, which is logged.
    pub async fn recv(&self) -> Result<T, Error> {
        let next = self.membership.next(&self.handle, &self.pop);
        let element = Option::<T>::from_output(next.await?)?;
        Ok(element.expect("a result that can be undone has an element"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn element_costs_few_attempts_with_idle_callers() {
        let mut demand = Demand { caller_count: 1_000, ..Demand::default() };
        for _ in 0..10 {
            demand.on_change();
            assert_eq!(demand.take_attempts(0), 1);
            demand.on_result();
            assert_eq!(demand.take_attempts(1), 1);
            demand.on_empty(demand.change_count);
            assert_eq!(demand.take_attempts(0), 0);
        }
    }

    #[test]
    fn backlog_doubles_the_attempts() {
        let mut demand = Demand { caller_count: 10, ..Demand::default() };
        demand.on_change();
        let counts = [(); 7].map(|()| {
            let count = demand.take_attempts(0);
            (0..count).for_each(|_| demand.on_result());
            count
        });
        assert_eq!(counts, [1, 1, 2, 4, 8, 10, 10]);
    }

    #[test]
    fn change_during_an_attempt_is_not_lost() {
        let mut demand = Demand { caller_count: 1, ..Demand::default() };
        demand.on_change();
        let (count, change_count) = (demand.take_attempts(0), demand.change_count);
        demand.on_change();
        assert_eq!((count, demand.take_attempts(0)), (1, 0));
        demand.on_empty(change_count);
        assert_eq!(demand.take_attempts(0), 1);
    }
}
