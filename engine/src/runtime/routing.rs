//! Gives a core's [`Router`] its turn, and carries out what it sends.

use std::collections::VecDeque;
use std::rc::Rc;
use std::sync::Arc;
#[cfg(feature = "node")]
use std::sync::Mutex;
use std::time::Instant;

#[cfg(feature = "node")]
use crossbeam_channel::TrySendError;
use gridkv_cluster::WallTime;
use gridkv_core::machine::Core;
use gridkv_core::pubsub::directory::Directory;
#[cfg(feature = "node")]
use gridkv_core::pubsub::published;
#[cfg(feature = "node")]
use gridkv_core::pubsub::router::Publisher;
use gridkv_core::pubsub::router::{Backlog, Router};
#[cfg(feature = "node")]
use gridkv_core::pubsub::streams::Streams;

use super::mailbox::Call;
#[cfg(feature = "node")]
use super::mailbox::Message;
use super::{CoreState, Runtime};

/// What the routers of a node share.
pub(crate) struct PubSub {
    pub(crate) directory: Arc<Directory>,
    /// By core.
    pub(crate) backlogs: Vec<Arc<Backlog>>,
    /// Taken once for a frame of changed keys, which any core may receive.
    #[cfg(feature = "node")]
    pub(crate) streams: Mutex<Streams>,
}

impl PubSub {
    pub(crate) fn new(core_count: usize, is_replicated: bool) -> Self {
        Self {
            directory: Arc::new(if is_replicated {
                Directory::of_cluster()
            } else {
                Directory::default()
            }),
            backlogs: std::iter::repeat_with(Arc::default).take(core_count).collect(),
            #[cfg(feature = "node")]
            streams: Mutex::default(),
        }
    }

    /// Whether other nodes may not know of a subscription yet.
    pub(crate) fn has_unconfirmed(&self) -> bool {
        self.directory.confirmed_version() < self.directory.interest_version()
    }
}

/// A core's router, and what waits for it.
pub(crate) struct Routing {
    pub(crate) router: Router,
    /// The wall clock at the start of the turn.
    pub(crate) wall: WallTime,
    /// Set by each tick.
    pub(crate) is_due: bool,
    /// Answers to publishers of the embedded API, which wait for room.
    pub(crate) held: Vec<Call>,
    /// Answers to subscribers, each with the version of the interest that it waits for, and until when.
    unconfirmed: VecDeque<(u64, Instant, Call)>,
}

impl Routing {
    pub(crate) fn new(id: usize, core: &Core, shared: &PubSub) -> Self {
        let (changed, effort) = (Rc::clone(core.shards.changed()), core.effort().clone());
        Self {
            router: Router::new(id, &shared.backlogs, changed, effort, fastrand::u64(..)),
            wall: WallTime::EPOCH,
            is_due: false,
            held: Vec::new(),
            unconfirmed: VecDeque::new(),
        }
    }

    #[inline]
    fn has_confirmed(&self, now: Instant) -> bool {
        let is_over = |(version, until, _): &(u64, Instant, Call)| {
            *version <= self.router.directory().confirmed_version() || *until <= now
        };
        self.unconfirmed.front().is_some_and(is_over)
    }
}

impl CoreState {
    /// Whether there are messages or invalidations to send.
    #[inline]
    pub(super) fn has_more_for_subscribers(&self) -> bool {
        #[cfg(feature = "node")]
        if self.feed.has_more() {
            return true;
        }
        self.has_more_to_route()
    }

    #[inline]
    fn has_more_to_route(&self) -> bool {
        #[cfg(feature = "node")]
        if self.cluster.as_ref().is_some_and(|it| it.has_news(self.routing.router.directory())) {
            return true;
        }
        self.routing.router.has_work(self.routing.wall) || self.routing.has_confirmed(self.now)
    }

    /// Makes a call once the other nodes know all present subscriptions, or after `request_timeout`.
    pub(crate) fn when_confirmed(&mut self, call: Call) {
        let until = self.now + self.settings.cluster.request_timeout;
        self.routing.unconfirmed.push_back((
            self.node.pubsub.directory.interest_version(),
            until,
            call,
        ));
        self.node.announce_interest();
    }

    /// Sends the messages that have come with the reply of a transaction, and returns the reply.
    #[inline]
    #[cfg(feature = "node")]
    pub(crate) fn publish_attached<'b>(
        &mut self,
        publisher: &mut Publisher,
        bytes: &'b [u8],
    ) -> &'b [u8] {
        let (reply, entries) = published::detach(bytes);
        if !entries.is_empty() {
            self.routing.router.publish_all(publisher, entries);
        }
        reply
    }
}

impl Runtime {
    /// Called once a turn, before replies leave.
    #[inline]
    pub(super) fn route(&mut self) {
        if self.state.routing.is_due || self.state.has_more_to_route() {
            self.route_now();
        }
    }

    fn route_now(&mut self) {
        let now = self.state.time();
        self.state.routing.router.collect(now);
        #[cfg(feature = "node")]
        {
            self.route_to_peers(now);
            self.route_to_cores();
        }
        self.state.routing.is_due = false;
        if self.state.routing.router.poll_room() {
            std::mem::take(&mut self.state.routing.held).into_iter().for_each(|call| call(self));
            self.server.wake_stalled(&mut self.state);
        }
        while self.state.routing.has_confirmed(self.state.now) {
            let (_, _, call) = self.state.routing.unconfirmed.pop_front().expect("an answer waits");
            call(self);
        }
    }

    #[cfg(feature = "node")]
    fn route_to_cores(&mut self) {
        let (state, mut own) = (&mut self.state, None);
        state.routing.router.post(|core, delivery| {
            if core == state.id {
                return own.replace(delivery);
            }
            match state.node.ports[core].try_post(Message::Delivery(Box::new(delivery))) {
                Err(TrySendError::Full(Message::Delivery(delivery))) => Some(*delivery),
                _ => None,
            }
        });
        own.into_iter().for_each(|delivery| self.server.on_delivery(state, delivery));
    }
}
