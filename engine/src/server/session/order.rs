//! Holds the announcements of a session until its earlier data writes are complete. See
//! [`gridkv_core::machine::write_order`].

use gridkv_cluster::{ShardRange, Token};
use gridkv_core::account::{ENTRY_BYTES, WorkBudget};
use gridkv_core::exec::effects::Effects;
use gridkv_core::exec::request::RequestHeader;
use gridkv_core::exec::transaction::Args;
use gridkv_core::exec::{Command, Run};
use gridkv_core::machine::write_order::Completion;
use gridkv_core::pubsub::router::messages;
use gridkv_core::pubsub::{TopicKind, published};
use gridkv_core::replies::{Gather, ReplyQueue};
use gridkv_core::reply_to::PartOutcome;
use gridkv_core::resp::Reply;
use gridkv_core::wait::{DurablePoint, HoldState};

use super::Session;
use crate::server::held_state::{Held, HeldMessage, HeldRequest};
use crate::server::state::ServerState;
use crate::telemetry::requests::{HeldRequests, RequestStart};

#[inline]
fn is_pending(
    replies: &ReplyQueue<RequestStart, HeldRequests>,
    state: &ServerState,
) -> impl Fn(Completion) -> bool {
    |completion| match completion {
        Completion::Reply(sequence) => replies.is_waiting(sequence),
        Completion::Log(hold) => state.core.shards.hold_state(hold) == HoldState::Waiting,
    }
}

impl Session {
    /// Records a data write that has run on this core, and is durable at `hold`.
    #[inline]
    pub(super) fn record_local_write(&mut self, state: &ServerState, hold: Option<DurablePoint>) {
        let Some(hold) = hold.filter(|it| self.last_local_write != Some(*it)) else { return };
        self.last_local_write = Some(hold);
        let shard = ShardRange::new(hold.shard, state.core.shards.layout().shard_count);
        let ordered = shard.first()..=shard.last();
        self.writes.push(Completion::Log(hold), ordered, is_pending(&self.replies, state));
    }

    /// Records a data write that is complete with the reply `sequence`.
    #[inline]
    pub(super) fn record_deferred_write(
        &mut self,
        state: &ServerState,
        token: Token,
        sequence: u64,
    ) {
        let ordered = token.slot().first()..=token.slot().last();
        self.writes.push(Completion::Reply(sequence), ordered, is_pending(&self.replies, state));
    }

    /// Returns true if an announcement must wait for one of the data writes below the number `end`.
    /// The session is served again when that write completes.
    fn awaits_writes(&mut self, state: &mut ServerState, end: usize, token: Option<Token>) -> bool {
        let blocker = self.writes.blocker(end, token, is_pending(&self.replies, state));
        if let Some(Completion::Log(hold)) = blocker
            && self.awaited_hold.replace(hold) != Some(hold)
        {
            state.core.hold_connection(hold, self.connection.into());
        }
        blocker.is_some()
    }

    /// Returns true if a request on one slot must be passed to [`Session::hold`].
    #[inline]
    pub(super) fn must_hold(
        &mut self,
        state: &mut ServerState,
        effects: Effects,
        token: Token,
    ) -> bool {
        self.held.as_ref().is_some_and(|it| it.requests.contains(token.slot()))
            || (effects.announces()
                && self.awaits_writes(state, self.writes.next_number(), Some(token)))
    }

    /// Returns true if a transaction on a standalone node must wait for the log of an earlier write.
    /// It has already waited for all deferred replies.
    pub(super) fn must_await_log(
        &mut self,
        state: &mut ServerState,
        command: &Command,
        args: &[&[u8]],
    ) -> bool {
        let token = |key| Some(state.token_key().token(key));
        let tokens: Vec<_> =
            match (self.client.multi.as_ref().map(|it| &it.transaction), command.run) {
                _ if self.writes.is_empty() || state.is_replicated() => return false,
                (Some(queued), Run::Exec) if !queued.is_executable() => vec![None],
                (Some(queued), Run::Exec) if queued.effects().announces() => {
                    queued.keys().map(&token).collect()
                }
                (None, Run::Once) if command.accepts_arity(args.len()) => {
                    let Ok((_, inner, args)) = self.parse_once(state, args) else { return false };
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
        tokens.into_iter().any(|it| self.awaits_writes(state, self.writes.next_number(), it))
    }

    /// Holds a request that is a part of the reply `sequence`.
    #[inline(never)]
    pub(super) fn hold(
        &mut self,
        state: &ServerState,
        (header, effects): (RequestHeader, Effects),
        args: &[&[u8]],
        sequence: u64,
    ) {
        let request = HeldRequest {
            header,
            args: args.iter().map(|arg| arg.to_vec()).collect(),
            sequence,
            writes_end: if effects.announces() { self.writes.next_number() } else { 0 },
            _charge: state
                .core
                .held_memory
                .charge(args.iter().map(|it| it.len() + ENTRY_BYTES).sum()),
        };
        self.held.get_or_insert_default().requests.push(header.token.slot(), request);
        if (effects | Effects::ANNOUNCEMENT).writes_data() {
            self.record_deferred_write(state, header.token, sequence);
        }
    }

    /// Runs `PUBLISH` or `SPUBLISH` once all earlier requests are complete.
    pub(super) fn publish_in_order(
        &mut self,
        state: &mut ServerState,
        kind: TopicKind,
        args: &[&[u8]],
    ) {
        let must_wait = self.replies.waiting_count() > 0 || self.must_hold_messages(state);
        if must_wait && gridkv_core::pubsub::check_channel(args[1]).is_ok() {
            let sequence = self.defer_reply(state, Gather::One, 1, &[]).sequence;
            self.hold_message(state, (kind, args[1], args[2]), Some(sequence));
        } else {
            self.publish(state, kind, args);
        }
    }

    fn must_hold_messages(&mut self, state: &mut ServerState) -> bool {
        self.held.is_some() || self.awaits_writes(state, self.writes.next_number(), None)
    }

    /// Publishes the messages attached to a transaction's reply, and returns the reply itself. On a
    /// standalone node, they may have to wait for a log of this core. A split transaction detaches
    /// its own.
    #[inline]
    pub(in crate::server) fn publish_attached<'b>(
        &mut self,
        state: &mut ServerState,
        bytes: &'b [u8],
    ) -> &'b [u8] {
        let (reply, entries) = published::detach(bytes);
        if entries.is_empty() || self.split.is_some() {
            return bytes;
        }
        self.publish_entries(state, entries);
        reply
    }

    pub(super) fn publish_entries(&mut self, state: &mut ServerState, entries: &[u8]) {
        if !state.report_entries(entries) {
            return;
        }
        // Keyspace events alone stay in order with those of plain requests, which never wait.
        let has_messages = || messages(entries).any(|(kind, ..)| kind != TopicKind::Events);
        if !state.is_replicated() && has_messages() && self.must_hold_messages(state) {
            messages(entries).for_each(|message| self.hold_message(state, message, None));
        } else {
            state.routing.router.publish_all(&mut self.publisher, entries);
        }
    }

    fn hold_message(
        &mut self,
        state: &ServerState,
        (kind, channel, payload): (TopicKind, &[u8], &[u8]),
        sequence: Option<u64>,
    ) {
        self.held.get_or_insert_default().messages.push_back(HeldMessage {
            kind,
            channel: channel.to_vec(),
            payload: payload.to_vec(),
            sequence,
            writes_end: self.writes.next_number(),
            _charge: state.core.held_memory.charge(channel.len() + payload.len() + ENTRY_BYTES),
        });
    }

    /// Starts the held work whose turn has come, until the work budget is exhausted.
    pub(super) fn release_held(&mut self, state: &mut ServerState) {
        let Some(mut held) = self.held.take() else { return };
        while !state.core.budget().is_spent()
            && (self.release_request(state, &mut held) || self.release_message(state, &mut held))
        {
            state.core.budget().add(WorkBudget::REQUEST);
        }
        self.held =
            Some(held).filter(|it| it.requests.front().is_some() || !it.messages.is_empty());
    }

    fn release_request(&mut self, state: &mut ServerState, held: &mut Held) -> bool {
        let Some(HeldRequest { header, args, sequence, writes_end, .. }) = held.requests.front()
        else {
            return false;
        };
        if self.awaits_writes(state, *writes_end, Some(header.token)) {
            return false;
        }
        let started_at = std::time::Instant::now();
        self.start_part_of(
            state,
            *header,
            &args.iter().map(Vec::as_slice).collect::<Args<'_>>(),
            *sequence,
        );
        state.core.budget().add_time(started_at.elapsed());
        held.requests.pop().is_some()
    }

    fn release_message(&mut self, state: &mut ServerState, held: &mut Held) -> bool {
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
        if self.awaits_writes(state, *writes_end, None) {
            return false;
        }
        let receivers = state.routing.router.publish(&mut self.publisher, *kind, channel, payload);
        state.core.budget().add(payload.len());
        if let Some(sequence) = *sequence {
            let mut reply = Vec::new();
            Reply::new(&mut reply, self.client.protocol).integer(self.visible_count(receivers));
            self.deliver(state, sequence, PartOutcome::Reply, &reply);
        }
        held.messages.pop_front().is_some()
    }
}
