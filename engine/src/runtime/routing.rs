//! Drives a core's pub/sub [`Router`] and delivers its output.

use std::collections::VecDeque;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Instant;

use gridkv_cluster::WallTime;
use gridkv_core::machine::Core;
use gridkv_core::pubsub::directory::Directory;
use gridkv_core::pubsub::router::{Backlog, Router};

use super::mailbox::{Call, CallTarget, Message};
use super::plugin::{Driver, DriverEvent};
use super::state::CoreState;
use crate::config::Config;

/// The longest chain of blocked clients that wake each other within one iteration.
const ROUND_COUNT_MAX: usize = 16;

/// Pub/sub state shared by the routers of a node.
pub(crate) struct PubSub {
    pub(crate) directory: Arc<Directory>,
    /// Indexed by core.
    pub(crate) backlogs: Vec<Arc<Backlog>>,
}

impl PubSub {
    pub(crate) fn new(core_count: usize, config: &Config) -> Self {
        let is_replicated = config.cluster.address.is_some();
        let directory = if is_replicated { Directory::for_cluster() } else { Directory::default() };
        let backlogs = (0..core_count).map(|_| Arc::default()).collect();
        Self { directory: Arc::new(directory.with_database_zero(config.database_zero)), backlogs }
    }
}

/// A core's router and the calls waiting on it.
pub(crate) struct Routing {
    pub(crate) router: Router,
    /// The wall clock time at the start of the iteration.
    pub(crate) wall: WallTime,
    /// Set by the periodic timer, so that the router runs even without new work.
    pub(crate) is_due: bool,
    /// Completions of embedded API publishers that are held back by congestion.
    pub(crate) throttled: Vec<Call>,
    unconfirmed: VecDeque<PendingSubscribe>,
}

/// A subscribe call that completes once the other nodes have confirmed this interest version.
struct PendingSubscribe {
    version: u64,
    deadline: Instant,
    completion: Message,
}

impl Routing {
    pub(crate) fn new(id: usize, core: &Core, shared: &PubSub) -> Self {
        let changed_keys = Rc::clone(core.shards.changed_keys());
        let budget = core.budget().clone();
        Self {
            router: Router::new(id, &shared.backlogs, changed_keys, budget, fastrand::u64(..)),
            wall: WallTime::EPOCH,
            is_due: false,
            throttled: Vec::new(),
            unconfirmed: VecDeque::new(),
        }
    }

    /// Returns true if the oldest subscribe call is confirmed or has timed out.
    #[inline]
    fn has_confirmed(&self, now: Instant) -> bool {
        self.unconfirmed.front().is_some_and(|call| {
            call.version <= self.router.directory().confirmed_version() || call.deadline <= now
        })
    }
}

impl CoreState {
    #[inline]
    pub(super) fn has_routing_work(&self) -> bool {
        self.routing.router.has_work(self.routing.wall) || self.routing.has_confirmed(self.now)
    }

    /// Runs `call` once the other nodes know of all current subscriptions, or after the time
    /// in which a broken link is noticed and bypassed in both directions.
    pub(crate) fn when_confirmed<C: CallTarget>(&mut self, call: Call<C>) {
        let options = &self.settings.cluster;
        self.routing.unconfirmed.push_back(PendingSubscribe {
            version: self.node.pubsub.directory.interest_version(),
            deadline: self.now + options.request_timeout + 2 * options.peer_timeout,
            completion: C::message(call),
        });
        self.node.announce_subscriptions();
    }
}

/// Routes published messages, invalidations and wake-ups. Called once per iteration, before replies
/// are sent.
#[inline]
pub(super) fn route(driver: &mut impl Driver) {
    let state = driver.state();
    if state.routing.is_due || driver.has_announcements() || state.has_routing_work() {
        for _ in 0..ROUND_COUNT_MAX {
            route_now(driver);
            // A woken client of this core has run its command, and may have woken the next.
            let state = driver.state();
            if !state.has_routing_work() || state.core.budget().is_spent() {
                break;
            }
        }
    }
}

fn route_now(driver: &mut impl Driver) {
    let (state, _) = driver.parts();
    let now = state.time();
    state.routing.router.collect_changes(now);
    driver.handle(DriverEvent::Route(now));
    let (state, _) = driver.parts();
    state.routing.is_due = false;
    if state.routing.router.poll_decongested() {
        std::mem::take(&mut state.routing.throttled).into_iter().for_each(|call| call(state));
        driver.handle(DriverEvent::SpaceFreed);
    }
    while driver.state().routing.has_confirmed(driver.state().now) {
        let (state, _) = driver.parts();
        match state.routing.unconfirmed.pop_front().map(|it| it.completion) {
            Some(Message::Call(call)) => call(state),
            Some(Message::Plugin(call)) => driver.handle(DriverEvent::Message(call)),
            _ => unreachable!("only calls wait for a confirmation"),
        }
    }
}
