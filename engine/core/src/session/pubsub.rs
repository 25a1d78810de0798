//! The subscriptions, pushed messages and client-side cache of a client.

use super::{Confirmation, Host, Session};
use crate::commands::strings::len_to_i64;
use crate::exec::request::RequestHeader;
use crate::exec::{Command, Flag, Run};
use crate::pubsub::directory::Receivers;
use crate::pubsub::router::PublishIntent;
use crate::pubsub::subscriptions::SubscribingClient;
use crate::pubsub::tracking::Mode;
use crate::pubsub::{TopicKind, check_channel};
use crate::replies::Gather;
use crate::replies::shared::{SharedBacklog, SharedFrame};
use crate::resp::Reply;
use crate::resp::failure::Failure;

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

impl<H: Host> Session<H> {
    /// `SUBSCRIBE channel [channel ...]`, `PSUBSCRIBE pattern [pattern ...]`,
    /// `SSUBSCRIBE channel [channel ...]`, for some of the names. Returns false if one has failed.
    pub(super) fn subscribe(
        &mut self,
        host: &mut H,
        command: &Command,
        kind: TopicKind,
        names: &[&[u8]],
    ) -> bool {
        let mut replies = Vec::new();
        let result = names.iter().try_for_each(|name| {
            self.add_subscription(host, kind, name)?;
            self.confirm_subscription(host, command, kind, Some(name), &mut replies);
            Ok(())
        });
        self.await_peers(host, names);
        self.replies.buffer().extend(replies);
        result.inspect_err(|failure| self.reject(host, failure)).is_ok()
    }

    fn add_subscription(&self, host: &mut H, kind: TopicKind, name: &[u8]) -> Result<(), Failure> {
        let user = &self.client.user;
        let subscriber = SubscribingClient {
            client: self.client.id,
            connection: self.connection,
            user: (!user.is_unrestricted()).then_some(&user.name[..]),
            accounts: host.accounts_for(user),
        };
        let now = host.instant();
        host.subscriptions().subscribe(now, &subscriber, kind, name)
    }

    /// In a cluster, holds back the following replies with an empty deferred one, until the other
    /// nodes know of the changed subscriptions.
    fn await_peers(&mut self, host: &mut H, args: &[&[u8]]) {
        let directory = host.router().directory();
        if directory.confirmed_version() < directory.interest_version() {
            let reply_position = self.defer_reply(host, Gather::One, 1, args);
            host.when_confirmed(Confirmation::Reply(reply_position));
        }
    }

    /// `UNSUBSCRIBE [channel ...]` and its variants, for some of the names. Without any, removes
    /// subscriptions of that kind, and returns false if more remain.
    pub(super) fn unsubscribe(
        &mut self,
        host: &mut H,
        command: &Command,
        kind: TopicKind,
        args: &[&[u8]],
    ) -> bool {
        let (removes_all, old_counts) = (args.is_empty(), self.client.subscription_counts);
        let names = match args {
            [] => host.subscriptions().first_names(self.client.id, kind),
            _ => args.iter().map(|name| name.to_vec()).collect(),
        };
        let mut replies = Vec::new();
        if names.is_empty() {
            self.confirm_subscription(host, command, kind, None, &mut replies);
        }
        for name in names {
            host.subscriptions().unsubscribe(self.client.id, kind, &name);
            self.confirm_subscription(host, command, kind, Some(&name), &mut replies);
        }
        if self.client.subscription_counts != old_counts {
            self.await_peers(host, args);
        }
        self.replies.buffer().extend(replies);
        !removes_all || self.client.subscription_counts[kind as usize] == 0
    }

    /// Writes the confirmation of a subscription change, with the number of subscriptions. It is
    /// sent even after `CLIENT REPLY OFF`.
    fn confirm_subscription(
        &mut self,
        host: &mut H,
        command: &Command,
        kind: TopicKind,
        name: Option<&[u8]>,
        out: &mut Vec<u8>,
    ) {
        self.client.subscription_counts = host.subscriptions().counts(self.client.id);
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
    pub(super) fn publish(&mut self, host: &mut H, kind: TopicKind, args: &[&[u8]]) {
        if let Err(failure) = check_channel(args[1]) {
            return self.reject(host, &failure);
        }
        let receivers = host.router_mut().publish(&mut self.publisher, kind, args[1], args[2]);
        let count = self.visible_count(host, receivers);
        self.reply(|reply| reply.integer(count));
    }

    /// Returns the reply to a publication.
    pub(super) fn visible_count(&self, host: &H, receivers: Receivers) -> i64 {
        let covers_cluster = host.sees_all_subscribers(&self.client);
        len_to_i64(if covers_cluster { receivers.cluster } else { receivers.node })
    }

    /// Returns the buffer for one push message. The message is deferred if it would otherwise land
    /// between the parts of a reply.
    #[inline]
    pub fn push_buffer(&mut self) -> &mut Vec<u8> {
        if self.is_within_reply() {
            return self.deferred_pushes.buffer();
        }
        self.replies.begin();
        self.replies.buffer()
    }

    /// Like [`Session::push_buffer`], for a frame that is queued by reference.
    pub fn push_shared(&mut self, frame: &SharedFrame) {
        if self.is_within_reply() {
            self.deferred_pushes.share(frame);
        } else {
            self.replies.share(frame);
        }
    }

    const fn is_within_reply(&self) -> bool {
        self.incremental.is_some()
    }

    /// Returns its unsent frames that are shared with other subscribers, if there are any.
    pub fn shared_backlog(&self) -> Option<SharedBacklog> {
        self.deferred_pushes.shared_backlog(&self.replies)
    }

    /// Returns whether a command must wait because this client, or all clients together, publish
    /// faster than a core can deliver.
    #[cold]
    pub(super) fn is_throttled(&self, host: &H, command: &Command) -> bool {
        let intent = match command.run {
            Run::Publish(_) => PublishIntent::Certain,
            Run::Exec | Run::EvalSha | Run::Once => PublishIntent::Possible,
            _ if command.is_script() => PublishIntent::Possible,
            _ => return false,
        };
        host.router().must_wait(self.publisher, intent)
    }

    /// Admits a request from a client that has tracking enabled, after recording the keys that the
    /// client may cache.
    #[cold]
    pub(super) fn admit_tracked(
        &mut self,
        host: &mut H,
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
        let once = matches!(command.run, Run::Once).then(|| self.parse_once(host, args));
        let mut track_reads = |command: &Command, args: &[&[u8]]| {
            is_cached |= command.has(Flag::SetsCaching) && tracking.mode == Mode::OptIn;
            if is_cached && (command.has(Flag::ReadOnly) || command.is_script()) {
                command.key_args(args).iter().for_each(|key| host.on_tracked_read(id, key));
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
        self.admit(host, header, command, args, request_bytes);
    }
}
