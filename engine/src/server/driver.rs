//! The part of the plugin that runs on each core. It connects the sessions and the peer links to
//! the event loop.

use std::any::Any;
use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use gridkv_cluster::user_lease::UserLease;
use gridkv_cluster::{Instant, Now};
use gridkv_core::account::UnreadReplies;
use gridkv_core::commands::scripts::cache::ScriptCache;
use gridkv_core::machine::CoreOutput;
use gridkv_core::machine::core_forwarding::Mail;
use gridkv_core::pubsub::router::Delivery;
use gridkv_core::replication::LookupStats;
use gridkv_core::session::SessionContext;
use gridkv_net::ring::DataRing;

use super::Server;
use super::commands::cluster::sentinel::{Demotion, SwitchAnnouncer};
use super::connection::accept::{ClientSocket, post_or_return};
use super::connection::affinity::MovedClient;
use super::connection::batch_sizer::BYTES_PER_COMMAND;
use super::feed::Feed;
use super::functions::FunctionCache;
use super::shared::ServerNode;
use super::state::ServerState;
use crate::config::Idle;
use crate::error::OpenError;
use crate::peers::PeerState;
use crate::peers::host::{PeerDriver, PeerHost};
use crate::runtime::mailbox::{Call, CallTarget, Message};
use crate::runtime::plugin::{Driver, DriverEvent};
use crate::runtime::state::{CoreMetrics, CoreState};
use crate::telemetry::counters::Counters;

/// One core's state and its connections.
pub(crate) struct ServerCore {
    // Dropped before the stores in `state`, because the kernel must be done with their memory
    // before it is freed.
    pub(crate) server: Server,
    pub(crate) state: ServerState,
    switches: SwitchAnnouncer,
    demotion: Demotion,
}

impl CallTarget for ServerCore {
    fn message(call: Call<Self>) -> Message {
        Message::Plugin(Box::new(call))
    }
}

impl PeerDriver for ServerCore {
    fn peer_parts(&mut self) -> (&mut CoreState, Option<&mut PeerState>, &mut DataRing) {
        (&mut self.state.base, self.state.cluster.as_deref_mut(), &mut self.server.ring)
    }

    fn cluster(&self) -> Option<&PeerState> {
        self.state.cluster.as_deref()
    }
}

impl Driver for ServerCore {
    fn new(base: CoreState, mut ring: DataRing) -> Result<Self, OpenError> {
        let node = Arc::clone(&base.node);
        let shared = node.extensions.iter().find_map(|it| Arc::clone(it).downcast().ok());
        let cluster = node.cluster_node().map(|it| it.open_core(&node.config, base.id, &mut ring));
        let cluster = match cluster.transpose() {
            Ok(cluster) => cluster.map(Box::new),
            Err(error) => {
                // Before the stores in `base`: see the field order of `ServerCore`.
                drop(ring);
                return Err(error);
            }
        };
        let unread = UnreadReplies::default();
        let directory = Arc::clone(&node.pubsub.directory);
        let shared: Arc<ServerNode> = shared.expect("the server plugin has opened the node");
        let state = ServerState {
            context: SessionContext::new(unread.clone()),
            cluster,
            client_pause: None,
            feed: Feed::new(
                base.id,
                directory,
                Arc::clone(&shared.monitor_inboxes),
                base.core.budget().clone(),
                base.settings.keyspace_events,
            ),
            recheck_at: None,
            scripts: ScriptCache::default(),
            functions: FunctionCache::default(),
            awaits_catalog: base.is_replicated(),
            user_lease: UserLease::default(),
            delay_logged_at: None,
            checked_delay: None,
            shared,
            base,
        };
        Ok(Self {
            server: Server::new(ring, unread),
            state,
            switches: SwitchAnnouncer::default(),
            demotion: Demotion::default(),
        })
    }

    #[inline]
    fn state(&self) -> &CoreState {
        &self.state.base
    }

    #[inline]
    fn parts(&mut self) -> (&mut CoreState, &mut DataRing) {
        (&mut self.state.base, &mut self.server.ring)
    }

    #[inline]
    fn serve(&mut self) -> bool {
        self.check_user_lease();
        let Self { server, state, .. } = self;
        state.base.recorder.requests.begin_iteration(state.base.now);
        state.drain_read_samples();
        let has_served = server.handle_events(state);
        server.serve_blocked(state);
        server.serve_ready(state) || has_served
    }

    #[inline]
    fn serve_peers(&mut self) -> bool {
        self.state.is_replicated() && self.peers().poll_cluster()
    }

    /// Executes the core's outputs until none is left. Clients that receive their replies continue
    /// with their next requests.
    fn drain(&mut self, now: Now) {
        let mut undelivered = VecDeque::new();
        loop {
            while let Some(output) = self.state.core.poll_output() {
                let Self { state, server, .. } = self;
                match output {
                    CoreOutput::ReplyPart(reply_position, part, bytes) => {
                        server.deliver(state, reply_position, part, bytes);
                    }
                    CoreOutput::Reply(reply_position, mut reply) => {
                        reply
                            .truncate(server.publish_attached(state, reply_position, &reply).len());
                        server.deliver_chunks(state, reply_position, vec![reply]);
                    }
                    CoreOutput::Remainder(reply_position, rest) => {
                        server.on_remainder(state, reply_position, rest);
                    }
                    CoreOutput::HoldResolved(connection) => {
                        server.on_hold_resolved(connection.into());
                    }
                    CoreOutput::Replication(output) => {
                        let failed = self.peers().execute_output(output);
                        undelivered.extend(failed.filter(|it| !undelivered.contains(it)));
                    }
                }
            }
            let Some(node) = undelivered.pop_front() else { return };
            self.state.core.with_replication(|it, shards| it.on_lost(now, shards, node));
        }
    }

    // Inlined so that each call in the event loop compiles to one arm.
    #[inline(always)]
    fn handle(&mut self, event: DriverEvent) {
        if matches!(event, DriverEvent::Replies(_) | DriverEvent::Message(_)) {
            self.check_user_lease();
        }
        let Self { server, state, .. } = self;
        match event {
            DriverEvent::Replies(batch) => {
                // The mailbox may be read before `serve`.
                state.base.recorder.requests.begin_iteration(state.base.now);
                server.deliver_batch(state, &batch);
                state.core.recycle(Mail::Replies(batch));
                server.wake_stalled(state);
            }
            DriverEvent::Message(message) => self.on_message(message),
            DriverEvent::TasksDone => {
                for (reply_position, reply) in state.tasks.take_completed() {
                    server.deliver_chunks(state, reply_position, reply);
                }
            }
            DriverEvent::SpaceFreed => server.wake_stalled(state),
            DriverEvent::Route(now) => {
                self.peers().route_to_peers(now);
                self.route_to_cores();
            }
            DriverEvent::Timer => self.on_timer(),
            DriverEvent::BeforePost => {
                server.refresh_users(state);
                server.notify_subscribers(state);
                server.notify_monitors(state);
                server.wake_if_capacity(state);
            }
            DriverEvent::Flush => server.flush(state),
            DriverEvent::Stop => {
                let timeout = state.settings.cluster.request_timeout;
                // The node has left its cluster, so no majority will return.
                if let Some(replication) = &mut state.core.replication {
                    replication.set_timeouts(timeout, Duration::ZERO);
                }
                server.stop();
            }
        }
    }

    #[inline]
    fn has_work(&self) -> bool {
        self.server.has_work() || self.state.context.blocked.has_work()
    }

    #[inline]
    fn has_announcements(&self) -> bool {
        let directory = self.state.routing.router.directory();
        self.state.cluster.as_ref().is_some_and(|cluster| cluster.has_announcements(directory))
    }

    #[inline]
    fn has_notifications(&self) -> bool {
        self.state.feed.has_work(&self.state.settings) && !self.state.context.awaits_users
    }

    fn is_drained(&mut self) -> bool {
        self.server.is_drained()
    }

    #[inline]
    fn poll_timeout(&self) -> Option<Instant> {
        let cluster = self.state.cluster.as_ref().and_then(|it| it.poll_timeout());
        let deadline = self
            .server
            .uncork_at()
            .into_iter()
            .chain(self.state.context.blocked.next_deadline())
            .min();
        let due_in = deadline.map(|at| at.saturating_duration_since(self.state.now));
        cluster.into_iter().chain(due_in.map(|it| self.state.instant() + it)).min()
    }

    fn expected_batch(&mut self, window: Duration) -> Option<u32> {
        let (state, sizer) = (&self.state, &mut self.server.batch_sizer);
        let Counters { commands, input_bytes, output_bytes, .. } = state.counters;
        let command_total = commands + (input_bytes + output_bytes) / BYTES_PER_COMMAND;
        let size = sizer.batch_size(state.now, window, command_total);
        size.filter(|_| state.settings.idle != Idle::Auto || sizer.is_bulk)
    }

    fn add_metrics(&self, metrics: &mut CoreMetrics) {
        let Feed { fanout, trackers, .. } = &self.state.feed;
        let shared_bytes = fanout.shared_bytes();
        metrics.subscriber_count = fanout.subscriptions.subscriber_count();
        [
            metrics.tracking_client_count,
            metrics.tracked_key_count,
            metrics.tracked_read_count,
            metrics.tracked_prefix_count,
        ] = trackers.counts();
        metrics.client_count = self.server.client_count() as u64;
        metrics.data_client_count = self.server.data_client_count() as u64;
        metrics.client_bytes = (self.server.client_bytes() + shared_bytes) as u64;
        metrics.unread_bytes = (self.state.context.unread.bytes() + shared_bytes) as u64;
    }
}

impl ServerCore {
    fn peers(&mut self) -> &mut PeerHost {
        self
    }

    /// Dispatches a mailbox message by its concrete type.
    fn on_message(&mut self, message: Box<dyn Any + Send>) {
        let message = match message.downcast::<Delivery>() {
            Ok(delivery) => return self.server.on_delivery(&mut self.state, *delivery),
            Err(other) => other,
        };
        let message = match message.downcast::<ClientSocket>() {
            Ok(socket) => return self.server.adopt(&self.state, *socket),
            Err(other) => other,
        };
        let message = match message.downcast::<MovedClient>() {
            Ok(client) => return self.server.on_moved(&self.state, *client),
            Err(other) => other,
        };
        match message.downcast::<Call<Self>>() {
            Ok(call) => call(self),
            Err(other) => {
                other.downcast::<Call<PeerHost>>().expect("the plugin posts no other type")(self);
            }
        }
    }

    fn on_timer(&mut self) {
        let Self { server, state, .. } = self;
        // All cores share the logs and the waiters, so one of them drives their timers.
        if state.id == 0 {
            state.shared.users.acl_log.tick(state.now);
            state.tick_audit();
            state.recheck_waiters();
        }
        server.ring.resume_accepting();
        server.check_timeouts(state);
        server.receive_pool.decay();
        if state.client_pause.is_some_and(|it| it.expires_at <= state.now) {
            self.unpause();
        }
        self.peers().update_slot_map();
        if self.state.is_replicated() {
            self.tick_catalog();
            self.demotion.tick(&mut self.server, &self.state);
            self.server.report_departures(&self.state);
            if self.state.id == 0 {
                self.switches.tick(&mut self.state);
                crate::peers::status::reports::advance(&self.state);
            }
        }
    }

    /// Posts messages and invalidations to the cores of their subscribers.
    fn route_to_cores(&mut self) {
        let CoreState { id, node, routing, .. } = &mut self.state.base;
        let mut local_delivery = None;
        // The closure returns a delivery that must be retried. One for a stopped core is dropped.
        routing.router.post(|core, delivery| {
            if core == *id {
                return local_delivery.replace(delivery);
            }
            post_or_return(&node.ports[core], delivery).filter(|_| !node.ports[core].is_stopped())
        });
        if let Some(delivery) = local_delivery {
            self.server.on_delivery(&mut self.state, delivery);
        }
    }

    pub(crate) fn reset_stats(&mut self) {
        self.state.counters = Counters::default();
        self.state.base.recorder.reset(self.state.base.now);
        if let Some(replication) = &mut self.state.core.replication {
            replication.lookups = LookupStats::default();
        }
        for shard in self.state.core.shards.iter_mut() {
            shard.reset_stats();
        }
    }
}
