//! The subscriptions, pushed messages and client-side cache of a client; see
//! [`feed`](crate::server::feed).

use gridkv_core::commands::strings::len_to_i64;
use gridkv_core::exec::request::RequestHeader;
use gridkv_core::exec::{Command, Flag, Run};
use gridkv_core::pubsub::directory::Receivers;
use gridkv_core::pubsub::router::PublishIntent;
use gridkv_core::pubsub::tracking::Mode;
use gridkv_core::pubsub::{TopicKind, check_channel};
use gridkv_core::replies::Gather;
use gridkv_core::replies::shared::{SharedBacklog, SharedFrame};
use gridkv_core::resp::Reply;
use gridkv_core::resp::failure::Failure;

use super::Session;
use crate::server::driver::ServerCore;
use crate::server::feed::Feed;
use crate::server::state::ServerState;

/// Returns whether a RESP2 client in subscribed mode may send this command.
pub(super) fn is_allowed_when_subscribed(command: &Command) -> bool {
    matches!(command.run, Run::Subscribe(_) | Run::Unsubscribe(_))
        || command.has(Flag::WhileSubscribed)
}

/// Builds the error for a command that is not allowed in subscribed mode.
#[cold]
pub(super) fn subscribed_mode_error(command: &Command) -> Failure {
    Failure::text(format!(
        "ERR Can't execute '{}': only (P|S)SUBSCRIBE / (P|S)UNSUBSCRIBE / PING / QUIT / RESET are \
         allowed in this context",
        command.name
    ))
}

impl Session {
    /// `SUBSCRIBE channel [channel ...]`, `PSUBSCRIBE pattern [pattern ...]`,
    /// `SSUBSCRIBE channel [channel ...]`, for some of the names. Returns false if one has failed.
    pub(super) fn subscribe(
        &mut self,
        state: &mut ServerState,
        command: &Command,
        kind: TopicKind,
        names: &[&[u8]],
    ) -> bool {
        let mut replies = Vec::new();
        let result = names.iter().try_for_each(|name| {
            Feed::subscribe(state, &self.client, self.connection, kind, name)?;
            self.confirm_subscription(state, command, kind, Some(name), &mut replies);
            Ok(())
        });
        self.await_peers(state, names);
        self.replies.buffer().extend(replies);
        result.inspect_err(|failure| self.reject(state, failure)).is_ok()
    }

    /// In a cluster, holds back the following replies with an empty deferred one, until the other
    /// nodes know of the changed subscriptions.
    fn await_peers(&mut self, state: &mut ServerState, args: &[&[u8]]) {
        let directory = &state.node.pubsub.directory;
        if directory.confirmed_version() < directory.interest_version() {
            let reply_position = self.defer_reply(state, Gather::One, 1, args);
            state.when_confirmed(Box::new(move |host: &mut ServerCore| {
                host.server.deliver_chunks(&mut host.state, reply_position, Vec::new());
            }));
        }
    }

    /// `UNSUBSCRIBE [channel ...]` and its variants, for some of the names. Without any, removes
    /// subscriptions of that kind, and returns false if more remain.
    pub(super) fn unsubscribe(
        &mut self,
        state: &mut ServerState,
        command: &Command,
        kind: TopicKind,
        args: &[&[u8]],
    ) -> bool {
        let (removes_all, old_counts) = (args.is_empty(), self.client.subscription_counts);
        let names = match args {
            [] => state.feed.fanout.subscriptions.first_names(self.client.id, kind),
            _ => args.iter().map(|name| name.to_vec()).collect(),
        };
        let mut replies = Vec::new();
        if names.is_empty() {
            self.confirm_subscription(state, command, kind, None, &mut replies);
        }
        for name in names {
            state.feed.unsubscribe(self.client.id, kind, &name);
            self.confirm_subscription(state, command, kind, Some(&name), &mut replies);
        }
        if self.client.subscription_counts != old_counts {
            self.await_peers(state, args);
        }
        self.replies.buffer().extend(replies);
        !removes_all || self.client.subscription_counts[kind as usize] == 0
    }

    /// Writes the confirmation of a subscription change, with the number of subscriptions. It is
    /// sent even after `CLIENT REPLY OFF`.
    fn confirm_subscription(
        &mut self,
        state: &ServerState,
        command: &Command,
        kind: TopicKind,
        name: Option<&[u8]>,
        out: &mut Vec<u8>,
    ) {
        self.client.subscription_counts = state.feed.fanout.subscriptions.counts(self.client.id);
        let [channels, patterns, shard_channels] = self.client.subscription_counts;
        let mut reply = Reply::new(out, self.client.protocol);
        reply.push(3);
        reply.bulk(command.name.as_bytes());
        match name {
            Some(name) => reply.bulk(name),
            None => reply.null(),
        }
        let count = if kind == TopicKind::Shard { shard_channels } else { channels + patterns };
        reply.integer(len_to_i64(count));
    }

    /// `PUBLISH channel message`, `SPUBLISH channel message`
    pub(super) fn publish(&mut self, state: &mut ServerState, kind: TopicKind, args: &[&[u8]]) {
        if let Err(failure) = check_channel(args[1]) {
            return self.reject(state, &failure);
        }
        let receivers = state.routing.router.publish(&mut self.publisher, kind, args[1], args[2]);
        let count = self.visible_count(receivers);
        self.reply(|reply| reply.integer(count));
    }

    /// Returns the reply to a publication.
    pub(super) fn visible_count(&self, receivers: Receivers) -> i64 {
        let covers_cluster = self.client.scope.covers_cluster(self.client.core_port.as_deref());
        len_to_i64(if covers_cluster { receivers.cluster } else { receivers.node })
    }

    /// Returns the buffer for one push message. The message is deferred if it would otherwise land
    /// between the parts of a reply.
    #[inline]
    pub(in crate::server) fn push_buffer(&mut self) -> &mut Vec<u8> {
        if self.is_within_reply() {
            return self.deferred_pushes.buffer();
        }
        self.replies.begin();
        self.replies.buffer()
    }

    /// Like [`Session::push_buffer`], for a frame that is queued by reference.
    pub(crate) fn push_shared(&mut self, frame: &SharedFrame) {
        if self.is_within_reply() {
            self.deferred_pushes.share(frame);
        } else {
            self.replies.share(frame);
        }
    }

    const fn is_within_reply(&self) -> bool {
        self.incremental.is_some()
    }

    pub(crate) fn shared_backlog(&self) -> Option<SharedBacklog> {
        self.deferred_pushes.shared_backlog(&self.replies)
    }

    /// Returns whether a command must wait because this client, or all clients together, publish
    /// faster than a core can deliver.
    #[cold]
    pub(super) fn is_throttled(&self, state: &ServerState, command: &Command) -> bool {
        let intent = match command.run {
            Run::Publish(_) => PublishIntent::Certain,
            Run::Exec | Run::EvalSha | Run::Once => PublishIntent::Possible,
            _ if command.is_script() => PublishIntent::Possible,
            _ => return false,
        };
        state.routing.router.must_wait(self.publisher, intent)
    }

    /// Admits a request from a client that has tracking enabled, after recording the keys that the
    /// client may cache.
    #[cold]
    pub(super) fn admit_tracked(
        &mut self,
        state: &mut ServerState,
        header: RequestHeader,
        args: &[&[u8]],
        request_bytes: usize,
    ) {
        let (command, id) = (header.command, self.client.id);
        let tracking = self.client.tracking.as_ref().expect("the client has tracking enabled");

        let mut is_cached = match tracking.mode {
            Mode::Broadcast => false,
            Mode::Reads => true,
            Mode::OptIn => tracking.has_caching_override,
            Mode::OptOut => !tracking.has_caching_override,
        };
        let once = matches!(command.run, Run::Once).then(|| self.parse_once(state, args));
        let mut track_reads = |command: &Command, args: &[&[u8]]| {
            is_cached |= command.has(Flag::SetsCaching) && tracking.mode == Mode::OptIn;
            if is_cached && (command.has(Flag::ReadOnly) || command.is_script()) {
                command.key_args(args).iter().for_each(|key| state.feed.trackers.on_read(id, key));
            }
        };
        match self.client.multi.as_ref().map(|multi| &multi.transaction) {
            None if matches!(command.run, Run::Once) => {
                if let Some(Ok((_, inner, inner_args))) = once {
                    track_reads(inner, inner_args);
                }
            }
            None => track_reads(command, args),
            Some(queued) if matches!(command.run, Run::Exec) => {
                for index in 0..queued.request_count() {
                    track_reads(queued.command(index), &queued.args(index));
                }
            }
            Some(_) => {}
        }
        self.admit(state, header, command, args, request_bytes);
    }
}
