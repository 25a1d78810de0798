//! Holds the announcements of a session until its earlier data writes are complete. See
//! [`crate::machine::write_order`].

use gridkv_cluster::{ShardRange, Token};

use super::plan::Placement;
use super::state::held::{Held, HeldMessage, HeldRequest};
use super::{Host, Session};
use crate::account::{ENTRY_BYTES, WorkBudget};
use crate::exec::effects::Effects;
use crate::exec::request::RequestHeader;
use crate::exec::transaction::Args;
use crate::exec::{Command, Run};
use crate::machine::write_order::Completion;
use crate::pubsub::router::messages;
use crate::pubsub::{TopicKind, published};
use crate::replies::{Gather, ReplyQueue};
use crate::reply_to::PartOutcome;
use crate::resp::Reply;
use crate::wait::{DurablePoint, HoldState};

#[inline]
fn is_pending<H: Host>(
    replies: &ReplyQueue<H::Start, H::Held>,
    host: &H,
) -> impl Fn(Completion) -> bool {
    |completion| match completion {
        Completion::Reply(sequence) => replies.is_waiting(sequence),
        Completion::Log(hold) => host.core().shards.hold_state(hold) == HoldState::Waiting,
    }
}

impl<H: Host> Session<H> {
    /// Records a data write that has run on this core, and is durable at `hold`.
    #[inline]
    pub(super) fn record_local_write(&mut self, host: &H, hold: Option<DurablePoint>) {
        let Some(hold) = hold.filter(|it| self.last_local_write != Some(*it)) else { return };
        self.last_local_write = Some(hold);
        let shard = ShardRange::new(hold.shard, host.core().shards.layout().shard_count);
        let ordered = shard.first()..=shard.last();
        self.writes.push(Completion::Log(hold), ordered, is_pending(&self.replies, host));
    }

    /// Records a data write that is complete with the reply `sequence`.
    #[inline]
    pub(super) fn record_deferred_write(&mut self, host: &H, token: Token, sequence: u64) {
        let ordered = token.slot().first()..=token.slot().last();
        self.writes.push(Completion::Reply(sequence), ordered, is_pending(&self.replies, host));
    }

    /// Returns true if an announcement must wait for one of the data writes below the number `end`.
    /// The session is served again when that write completes.
    fn awaits_writes(&mut self, host: &mut H, end: usize, token: Option<Token>) -> bool {
        let blocker = self.writes.blocker(end, token, is_pending(&self.replies, host));
        if let Some(Completion::Log(hold)) = blocker {
            self.await_hold(host, hold);
        }
        blocker.is_some()
    }

    /// Asks the core to report when the log that holds back the next reply, if any, is durable.
    pub fn await_log(&mut self, host: &mut H) {
        if let Some(hold) = self.replies.first_hold() {
            self.await_hold(host, hold);
        }
    }

    fn await_hold(&mut self, host: &mut H, hold: DurablePoint) {
        if self.awaited_hold.replace(hold) != Some(hold) {
            host.core_mut().hold_connection(hold, self.connection.into());
        }
    }

    /// Returns true if a request on one slot must be passed to [`Session::hold`].
    #[inline]
    pub(super) fn must_hold(&mut self, host: &mut H, effects: Effects, token: Token) -> bool {
        self.held.as_ref().is_some_and(|it| it.requests.contains(token.slot()))
            || (effects.announces()
                && self.awaits_writes(host, self.writes.next_number(), Some(token)))
    }

    /// Returns true if a transaction on a standalone node must wait for the log of an earlier write.
    /// It has already waited for all deferred replies.
    pub(super) fn must_await_log(
        &mut self,
        host: &mut H,
        command: &Command,
        args: &[&[u8]],
    ) -> bool {
        let token = |key| Some(host.token_key().token(key));
        let tokens: Vec<_> =
            match (self.client.multi.as_ref().map(|it| &it.transaction), command.run) {
                _ if self.writes.is_empty() || !Placement::of(host).has_local_log() => {
                    return false;
                }
                (Some(queued), Run::Exec) if !queued.is_executable() => vec![None],
                (Some(queued), Run::Exec) if queued.effects().announces() => {
                    queued.keys().map(&token).collect()
                }
                (None, Run::Once) if command.accepts_arity(args.len()) => {
                    let Ok((_, inner, args)) = self.parse_once(host, args) else { return false };
                    let keys = inner
                        .key_args(args)
                        .into_iter()
                        .filter(|_| inner.effects_of(args).announces());
                    keys.map(token).collect()
                }
                (None, Run::MultiKey(_) | Run::EvalSha) if command.effects.announces() => {
                    let keys = command.key_args(args);
                    if keys.is_empty() { vec![None] } else { keys.into_iter().map(token).collect() }
                }
                _ => return false,
            };
        tokens.into_iter().any(|it| self.awaits_writes(host, self.writes.next_number(), it))
    }

    /// Holds a request that is a part of the reply `sequence`.
    #[inline(never)]
    pub(super) fn hold(
        &mut self,
        host: &H,
        (header, effects): (RequestHeader, Effects),
        args: &[&[u8]],
        sequence: u64,
    ) {
        let request = HeldRequest {
            header,
            args: args.iter().map(|arg| arg.to_vec()).collect(),
            sequence,
            writes_end: if effects.announces() { self.writes.next_number() } else { 0 },
            _charge: host
                .core()
                .held_memory
                .charge(args.iter().map(|it| it.len() + ENTRY_BYTES).sum()),
        };
        self.held.get_or_insert_default().requests.push(header.token.slot(), request);
        if (effects | Effects::ANNOUNCEMENT).writes_data() {
            self.record_deferred_write(host, header.token, sequence);
        }
    }

    /// Runs `PUBLISH` or `SPUBLISH` once all earlier requests are complete.
    pub(super) fn publish_in_order(&mut self, host: &mut H, kind: TopicKind, args: &[&[u8]]) {
        let must_wait = self.replies.waiting_count() > 0 || self.must_hold_messages(host);
        if must_wait && crate::pubsub::check_channel(args[1]).is_ok() {
            let sequence = self.defer_reply(host, Gather::One, 1, &[]).sequence;
            self.hold_message(host, (kind, args[1], args[2]), Some(sequence));
        } else {
            self.publish(host, kind, args);
        }
    }

    fn must_hold_messages(&mut self, host: &mut H) -> bool {
        self.held.is_some() || self.awaits_writes(host, self.writes.next_number(), None)
    }

    /// Publishes the messages attached to a transaction's reply, and returns the reply itself. On a
    /// standalone node, they may have to wait for a log of this core. A split transaction detaches
    /// its own.
    #[inline]
    pub(super) fn publish_attached<'b>(&mut self, host: &mut H, bytes: &'b [u8]) -> &'b [u8] {
        let (reply, entries) = published::detach(bytes);
        if entries.is_empty() || self.split.is_some() {
            return bytes;
        }
        self.publish_entries(host, entries);
        reply
    }

    pub(super) fn publish_entries(&mut self, host: &mut H, entries: &[u8]) {
        if !host.report_entries(entries) {
            return;
        }
        // Keyspace events alone stay in order with those of plain requests, which never wait.
        let has_messages = || messages(entries).any(|(kind, ..)| kind != TopicKind::Events);
        if Placement::of(host).has_local_log() && has_messages() && self.must_hold_messages(host) {
            messages(entries).for_each(|message| self.hold_message(host, message, None));
        } else {
            host.router_mut().publish_all(&mut self.publisher, entries);
        }
    }

    fn hold_message(
        &mut self,
        host: &H,
        (kind, channel, payload): (TopicKind, &[u8], &[u8]),
        sequence: Option<u64>,
    ) {
        self.held.get_or_insert_default().messages.push_back(HeldMessage {
            kind,
            channel: channel.to_vec(),
            payload: payload.to_vec(),
            sequence,
            writes_end: self.writes.next_number(),
            _charge: host.core().held_memory.charge(channel.len() + payload.len() + ENTRY_BYTES),
        });
    }

    /// Starts the held work whose turn has come, until the work budget is exhausted.
    pub(super) fn release_held(&mut self, host: &mut H) {
        let Some(mut held) = self.held.take() else { return };
        while !host.core().budget().is_spent()
            && (self.release_request(host, &mut held) || self.release_message(host, &mut held))
        {
            host.core().budget().add(WorkBudget::REQUEST);
        }
        self.held =
            Some(held).filter(|it| it.requests.front().is_some() || !it.messages.is_empty());
    }

    fn release_request(&mut self, host: &mut H, held: &mut Held) -> bool {
        let Some(HeldRequest { header, args, sequence, writes_end, .. }) = held.requests.front()
        else {
            return false;
        };
        if self.awaits_writes(host, *writes_end, Some(header.token)) {
            return false;
        }
        let started_at = host.core().budget().clock().monotonic();
        self.start_part_of(
            host,
            *header,
            &args.iter().map(Vec::as_slice).collect::<Args<'_>>(),
            *sequence,
        );
        host.core().budget().add_since(started_at);
        held.requests.pop().is_some()
    }

    fn release_message(&mut self, host: &mut H, held: &mut Held) -> bool {
        let Some(HeldMessage { kind, channel, payload, sequence, writes_end, .. }) =
            held.messages.front()
        else {
            return false;
        };
        if let Some(sequence) = *sequence {
            held.complete_before =
                self.replies.first_waiting(held.complete_before).unwrap_or(sequence);
            if held.complete_before < sequence {
                return false;
            }
        }
        if self.awaits_writes(host, *writes_end, None) {
            return false;
        }
        let receivers = host.router_mut().publish(&mut self.publisher, *kind, channel, payload);
        host.core().budget().add(payload.len());
        if let Some(sequence) = *sequence {
            let mut reply = Vec::new();
            Reply::new(&mut reply, self.client.protocol)
                .integer(self.visible_count(host, receivers));
            self.deliver(host, sequence, PartOutcome::Reply, &reply);
        }
        held.messages.pop_front().is_some()
    }
}
