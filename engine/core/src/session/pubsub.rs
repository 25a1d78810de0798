//! The subscriptions, pushed messages and client-side cache of a client.

use super::{Confirmation, Host, Pause, Session};
use crate::commands::strings::len_to_i64;
use crate::exec::{Command, Flag, Run};
use crate::pubsub::directory::Receivers;
use crate::pubsub::generations::Generation;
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
    command.changes_subscriptions() || command.has(Flag::WhileSubscribed)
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

/// Returns true if other nodes do not know of all changed subscriptions yet.
pub(super) fn has_unconfirmed_changes(host: &impl Host) -> bool {
    let directory = host.router().directory();
    directory.confirmed_version() < directory.interest_version()
}

/// The messages that had been published to a core when a change of subscriptions was due.
#[derive(Clone, Copy)]
pub(super) struct EarlierMessages {
    generation: Generation,
    /// The bytes that the session had received then. Consecutive changes within them share one wait.
    received_bytes: usize,
    are_delivered: bool,
}

impl<H: Host> Session<H> {
    /// Returns true if a split transaction waits for the fan-out.
    pub(super) fn split_awaits_messages(&self) -> bool {
        self.split.is_some() && self.earlier_messages.is_some_and(|it| !it.are_delivered)
    }

    /// Returns the reason why `command` cannot change subscriptions yet. The fan-out must first process the
    /// messages that were published earlier: a removal would lose them, and any confirmation overtake them.
    #[cold]
    pub(super) fn await_earlier_messages(
        &mut self,
        host: &mut H,
        command: &Command,
    ) -> Option<Pause> {
        if self.held.as_ref().is_some_and(|it| !it.messages.is_empty()) {
            return Some(Pause::AwaitsReplies);
        }
        // If the change cannot lose one, it is not worth a long wait.
        let is_harmless =
            matches!(command.run, Run::Subscribe(_)) || self.client.subscription_counts == [0; _];
        if is_harmless && host.router().is_behind() {
            host.router_mut().send_events();
            self.earlier_messages = None;
            return None;
        }
        let follows_change = self.client.last_command.is_some_and(Command::changes_subscriptions);
        let received_bytes = self.received_bytes;
        self.earlier_messages.take_if(|it| {
            it.are_delivered && !(follows_change && it.received_bytes == received_bytes)
        });
        // Events are not attributed to the client that has caused them.
        let has_events = host.subscriptions().receives_events(self.client.id);
        let own = (!has_events).then_some(self.publisher);
        let earlier = self.earlier_messages.get_or_insert_with(|| EarlierMessages {
            generation: host.router_mut().generation(),
            received_bytes,
            are_delivered: false,
        });
        earlier.are_delivered = host.router().poll_delivered(earlier.generation, own);
        (!earlier.are_delivered).then_some(Pause::Yield)
    }

    /// Runs a step of `SUBSCRIBE`, `UNSUBSCRIBE` or one of their variants outside a transaction. See
    /// [`Session::change_subscriptions`].
    pub(super) fn run_subscription_step(
        &mut self,
        host: &mut H,
        command: &Command,
        names: &[&[u8]],
        is_last: bool,
    ) -> Option<usize> {
        let (mut replies, old_counts) = (Vec::new(), self.client.subscription_counts);
        let result = self.change_subscriptions(host, command, names, &mut replies);
        let is_subscription = matches!(command.run, Run::Subscribe(_));
        // In a cluster, an empty deferred reply holds back the following ones.
        if (is_subscription || self.client.subscription_counts != old_counts)
            && has_unconfirmed_changes(host)
        {
            let reply_position = self.defer_reply(host, Gather::One, 1, names);
            host.when_confirmed(Confirmation::Reply(reply_position));
            // A later request may cause a message on another node, which must know of the subscription.
            if is_subscription && is_last {
                self.barrier = Some(reply_position.sequence);
            }
        }
        self.replies.buffer().extend(replies);
        result.unwrap_or_else(|failure| {
            self.reject(host, &failure);
            None
        })
    }

    /// Subscribes to some of the names of a request or unsubscribes from them, and appends the
    /// confirmations to `out`. Without names, it removes some subscriptions of the command's kind.
    /// Returns the number of names that it has processed, or `None` if it has removed the last.
    pub(super) fn change_subscriptions(
        &mut self,
        host: &mut H,
        command: &Command,
        names: &[&[u8]],
        out: &mut Vec<u8>,
    ) -> Result<Option<usize>, Failure> {
        match command.run {
            Run::Subscribe(kind) => {
                for name in names {
                    self.add_subscription(host, kind, name)?;
                    self.confirm_subscription(host, command, kind, Some(name), out);
                }
            }
            Run::Unsubscribe(kind) => {
                self.unsubscribe(host, command, kind, names, out);
                if names.is_empty() && self.client.subscription_counts[kind as usize] == 0 {
                    return Ok(None);
                }
            }
            _ => unreachable!("the command changes subscriptions"),
        }
        Ok(Some(names.len()))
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

    fn unsubscribe(
        &mut self,
        host: &mut H,
        command: &Command,
        kind: TopicKind,
        args: &[&[u8]],
        out: &mut Vec<u8>,
    ) {
        let names = match args {
            [] => host.subscriptions().first_names(self.client.id, kind),
            _ => args.iter().map(|name| name.to_vec()).collect(),
        };
        if names.is_empty() {
            self.confirm_subscription(host, command, kind, None, out);
        }
        for name in names {
            host.subscriptions().unsubscribe(self.client.id, kind, &name);
            self.confirm_subscription(host, command, kind, Some(&name), out);
        }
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

    /// Records the keys of a request that a client with tracking may cache.
    #[cold]
    pub(super) fn track_reads(&mut self, host: &mut H, command: &Command, args: &[&[u8]]) {
        let (id, mut is_reading) = (self.client.id, self.awaits_tracked_read());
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
                is_reading = true;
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
        self.client.tracking.iter_mut().for_each(|it| it.is_reading = is_reading);
    }

    /// Returns true if an invalidation may overtake the reply to a tracked read. On the same connection, it
    /// overtakes only that of a blocking command.
    pub fn awaits_tracked_read(&mut self) -> bool {
        let (is_busy, is_blocked) = (!self.is_drained(), self.blocked.is_some());
        self.client.tracking.as_mut().is_some_and(|tracking| {
            tracking.is_reading &= is_blocked || (is_busy && tracking.redirect.is_some());
            tracking.is_reading
        })
    }
}
