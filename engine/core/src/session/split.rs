//! Drives the [`Split`] transaction of a session. Later requests wait for its reply.

use super::plan::Placement;
use super::pubsub::has_unconfirmed_changes;
use super::run::step_count;
use super::state::held::{QueuedSubscription, RunningSplit};
use super::{COLLECTION_READ_COUNT_MAX, Confirmation, Counter, FIRST_PART, Host, Session};
use crate::account::WorkBudget;
use crate::exec::transaction::Transaction;
use crate::exec::{Run, text};
use crate::machine::Submission;
use crate::reply_to::{PartOutcome, ReplyTo};
use crate::resp::Reply;
use crate::resp::failure::Failure;
use crate::transaction::split::{InFlight, PartKind, Split};

/// Counts the command of a part as failed, unless the executor has done so.
pub(super) fn count_failure(host: &mut impl Host, split: &Split, number: usize, has_failed: bool) {
    if let Some(command) = split.plain_command(number).filter(|_| has_failed) {
        host.on_part_failed(command);
    }
}

impl<H: Host> Session<H> {
    /// Starts a transaction that the executor cannot run as a whole.
    pub(super) fn run_split(&mut self, host: &mut H, mut transaction: Transaction) {
        self.attribute(&mut transaction);
        let mut split = Split::new(&transaction, Placement::of(host).cluster_key());
        if self.is_muted() {
            split.discard_replies();
        }
        self.defer_barrier(host, &[]);
        let _charge = host.context().client_memory.total.charge(transaction.memory_bytes());
        self.split = Some(Box::new(RunningSplit {
            split,
            users_version: self.client.users_version,
            _charge,
            subscription: None,
        }));
        self.advance_split(host);
    }

    /// Starts parts until they have to wait for replies or the work budget is exhausted. Replies to
    /// the client after the last.
    pub(super) fn advance_split(&mut self, host: &mut H) {
        let Some(mut running) = self.split.take() else { return };
        let RunningSplit { split, users_version, subscription, .. } = &mut *running;
        self.publish_collected(host, split);
        self.advance_subscription(host, split, subscription);
        while !host.core().budget().is_spent()
            && !host.context().awaits_users
            && self.has_room_for_part(host, split.in_flight())
            && let Some((number, kind, mut part)) = split.poll()
        {
            host.core()
                .budget()
                .add(WorkBudget::REQUEST * part.request_count() + part.memory_bytes());
            if matches!(kind, PartKind::Atomic | PartKind::Key) {
                host.report_progress();
            }
            if host.users_version() != *users_version
                && let Err(failure) = self.authorize_part(host, &mut part)
            {
                split.on_reply(number, PartOutcome::Failed, failure.to_string().as_bytes());
            } else if kind == PartKind::Session && part.command(0).changes_subscriptions() {
                let (next, reply) = (Some(1), Vec::new());
                *subscription = Some(QueuedSubscription { number, request: part, next, reply });
                self.advance_subscription(host, split, subscription);
            } else if let Some(reply) = self.start_part(host, number, kind, part) {
                count_failure(host, split, number, reply.starts_with(b"-"));
                split.on_reply(number, PartOutcome::Reply, &reply);
                self.publish_collected(host, split);
            }
            if split.reply_bytes() > host.reply_bytes_max() {
                split.discard_replies();
                host.count(Counter::OutputDisconnects);
                self.abort(host.now());
            }
        }
        if split.is_complete() {
            self.publish_collected(host, split);
            let sequence = self.barrier.expect("later requests wait for the transaction");
            self.barrier = None;
            let (start, bytes) =
                self.replies.deliver_chunks(sequence, vec![running.split.into_reply()]);
            host.on_completed(start, bytes, &self.client);
        } else {
            self.split = Some(running);
        }
    }

    /// Runs steps of a queued change of subscriptions until the work budget is exhausted.
    fn advance_subscription(
        &mut self,
        host: &mut H,
        split: &mut Split,
        subscription: &mut Option<QueuedSubscription>,
    ) {
        let Some(QueuedSubscription { number, request, next, reply }) = subscription else {
            return;
        };
        let command = request.command(0);
        while let Some(start) = *next {
            if host.core().budget().is_spent()
                || (start == 1 && self.await_earlier_messages(host, command).is_some())
            {
                return;
            }
            let rest = request.args_from(0, start);
            let remaining = rest.len();
            let names: Vec<_> = rest.take(step_count(command)).collect();
            host.core().budget().add(WorkBudget::REQUEST * step_count(command));
            *next = match self.change_subscriptions(host, command, &names, reply) {
                Ok(Some(count)) if count < remaining || remaining == 0 => Some(start + count),
                Ok(_) => None,
                Err(failure) => {
                    Reply::new(reply, self.client.protocol).error(failure);
                    None
                }
            };
            if next.is_none() && has_unconfirmed_changes(host) {
                let reply_position = self.reply_position(FIRST_PART + *number as u64);
                return host.when_confirmed(Confirmation::Reply(reply_position));
            }
            if next.is_none() {
                split.on_reply(*number, PartOutcome::Reply, reply);
                return *subscription = None;
            }
        }
    }

    fn publish_collected(&mut self, host: &mut H, split: &mut Split) {
        while let Some(entries) = split.poll_messages() {
            self.publish_entries(host, &entries);
        }
    }

    /// Applies the limits of a pipeline. One part may always run, so that the transaction waits only
    /// for its own replies.
    fn has_room_for_part(&self, host: &H, in_flight: InFlight) -> bool {
        in_flight.part_count == 0
            || (in_flight.part_count < self.window
                && in_flight.collection_count < COLLECTION_READ_COUNT_MAX
                && host.expected_bytes(in_flight.value_count) < host.settings().output_limit
                && !host.is_full())
    }

    /// Checks a part against the current users. The earlier parts can take any time, so a client could
    /// otherwise postpone requests until after the loss of its permissions.
    #[cold]
    fn authorize_part(&mut self, host: &H, part: &mut Transaction) -> Result<(), Failure> {
        self.reauthorize(host, part)?;
        // Only a transaction has a place for the error of a denied request.
        match part.reply(0).filter(|_| !part.is_multi()) {
            Some(error) => Err(Failure::text(text(error[1..].trim_ascii_end()))),
            None => Ok(()),
        }
    }

    /// Returns the reply, unless it will arrive through [`Session::deliver_unqueued`].
    fn start_part(
        &mut self,
        host: &mut H,
        number: usize,
        kind: PartKind,
        part: Transaction,
    ) -> Option<Vec<u8>> {
        let reply_position = self.reply_position(FIRST_PART + number as u64);
        if kind == PartKind::Atomic {
            if Placement::of(host).needs_leader(&part) {
                self.send_to_leader(host, &part, reply_position);
            } else {
                host.core_mut().submit(Submission::Transaction(part, reply_position));
            }
            return None;
        }
        let (command, args) = (part.command(0), part.args(0));
        match kind {
            PartKind::Session => {
                let started_at = host.core().budget().clock().monotonic();
                let reply = self.run_queued_keyless(host, command, &args);
                host.core().budget().add_since(started_at);
                return Some(reply);
            }
            PartKind::Task => {
                host.spawn_task(self, command, &args, reply_position);
            }
            PartKind::Key | PartKind::Atomic => {
                let token = host.token_key().token(args[command.keys.first]);
                let args = if matches!(command.run, Run::PerKey(_)) { &args[1..] } else { &args };
                let header = self.header(command, token);
                host.on_submitted(&mut self.client, &header);
                host.core_mut().submit(Submission::Key {
                    header,
                    args,
                    reply_to: ReplyTo::Client(reply_position),
                });
            }
        }
        None
    }

    /// Returns true if there is a split transaction, and it need not wait for the current users.
    pub fn can_resume_split(&self, host: &H) -> bool {
        self.split.is_some() && !host.context().awaits_users
    }

    /// Returns the size of the replies that the split transaction has collected, in bytes.
    pub fn split_bytes(&self) -> usize {
        self.split.as_ref().map_or(0, |it| it.split.reply_bytes())
    }
}
