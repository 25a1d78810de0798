//! Writes published messages to the connections of their subscribers, in steps of bounded work.

use std::collections::VecDeque;

use gridkv_core::pubsub::router::{DELIVERY_WORK, Delivery};
use gridkv_core::pubsub::{Entry, TopicKind};
use gridkv_core::resp::Protocol;

use super::{Feed, Told, listening, say};
use crate::runtime::CoreState;
use crate::server::Server;

/// Messages that follow each other on one channel are encoded and copied together, up to this many bytes.
const RUN_BYTES: usize = 16 << 10;
/// Longer messages wait while all clients together have left too much unread.
const LONG_BYTES: usize = 64 << 10;
/// A publisher chooses the channel, so this many passes over it do not count against a subscriber.
const FREE_PASS_COUNT: u64 = 32;

/// The batches that have arrived, and the position in the first.
#[derive(Debug, Default)]
pub(super) struct Undelivered {
    batches: VecDeque<Delivery>,
    /// The present run of messages in it; empty before it is begun.
    run: std::ops::Range<usize>,
    /// The run as RESP2 and as RESP3, each made for its first subscriber.
    frames: [Vec<u8>; 2],
    /// The next client among the subscribers of the channel, and among those with patterns; `None` after the last.
    next: [Option<u64>; 2],
    pub(super) waits_for_readers: bool,
}

impl Undelivered {
    #[inline]
    pub(super) fn is_ready(&self) -> bool {
        !self.batches.is_empty() && !self.waits_for_readers
    }
}

/// The length of the messages at the front that can be sent as one.
fn run_len(batch: &[u8], may_join: bool) -> usize {
    let channel_of = |entry| match entry {
        Some(Entry::Message { kind, channel, .. }) => Some((kind, channel)),
        _ => None,
    };
    let mut rest = batch;
    let first = channel_of(Entry::take(&mut rest));
    let mut len = batch.len() - rest.len();
    while may_join
        && first.is_some()
        && len < RUN_BYTES
        && channel_of(Entry::take(&mut rest)) == first
    {
        len = batch.len() - rest.len();
    }
    len
}

fn encode(run: &[u8], protocol: Protocol, out: &mut Vec<u8>) {
    for entry in Entry::all(run) {
        if let Entry::Message { kind, channel, payload } = entry {
            let name: &[u8] = if kind == TopicKind::Shard { b"smessage" } else { b"message" };
            say(out, protocol, &[name, channel, payload]);
        }
    }
}

impl Server {
    /// Takes a batch of a router. Invalidations do not wait behind messages.
    pub(crate) fn on_delivery(&mut self, state: &mut CoreState, mut delivery: Delivery) {
        let mut told = Told::default();
        if delivery.is_flushed || !delivery.changes.is_empty() {
            let changes = std::mem::take(&mut delivery.changes);
            self.tell_changes(
                state,
                Some(&changes[..]).filter(|_| !delivery.is_flushed),
                &mut told,
            );
        }
        delivery
            .redirects
            .drain(..)
            .for_each(|redirect| self.on_redirect(state, redirect, &mut told));
        if delivery.has_lost_messages {
            let why = "ERR messages were missed: more was published than this core can send";
            self.fail_subscribers(state.feed.subscribers.values(), why, &mut told);
        }
        if !delivery.messages.is_empty() {
            state.feed.undelivered.batches.push_back(delivery);
        }
        self.send_told(state, told);
    }

    pub(super) fn tell_messages(&mut self, state: &mut CoreState, told: &mut Told) {
        state.core.effort().renew();
        while let Feed { undelivered, with_patterns, .. } = &mut state.feed
            && let Some(batch) = undelivered.batches.front()
        {
            let at = undelivered.run.end;
            if undelivered.next == [None; 2] {
                // A client with patterns could get the messages of a run out of order.
                undelivered.run = at..at + run_len(&batch.messages[at..], with_patterns.is_empty());
                undelivered.next = [Some(0); 2];
                undelivered.frames.iter_mut().for_each(Vec::clear);
            }
            if undelivered.run.is_empty() {
                let backlog = &state.node.pubsub.backlogs[state.id];
                let was_full = backlog.is_full();
                undelivered.batches.pop_front();
                (undelivered.run, undelivered.next) = (0..0, [None; 2]);
                undelivered.frames.iter_mut().for_each(|frames| frames.shrink_to(LONG_BYTES));
                if was_full {
                    state.node.ports.iter().for_each(|port| port.bell().ring());
                }
                continue;
            }
            let waits = undelivered.run.len() > LONG_BYTES && state.is_unread();
            state.feed.undelivered.waits_for_readers = waits;
            self.is_crowded |= waits;
            self.was_full |= waits;
            if waits || state.core.effort().is_spent() {
                return;
            }
            self.tell_run(state, told);
        }
    }

    /// Sends the present run to its next subscribers.
    fn tell_run(&mut self, state: &mut CoreState, told: &mut Told) {
        let effort = state.core.effort();
        let Feed { undelivered, channels, with_patterns, subscribers, users, .. } = &mut state.feed;
        let Undelivered { batches, run, frames, next, .. } = undelivered;
        let run = &batches[0].messages[run.clone()];
        let Some(Entry::Message { kind, channel, payload }) = Entry::all(run).next() else {
            return *next = [None; 2];
        };
        let named = channels[usize::from(kind == TopicKind::Shard)].get(channel);
        for (client, connection) in
            named.zip(next[0].take()).into_iter().flat_map(|(all, from)| all.range(from..))
        {
            if effort.is_spent() {
                return next[0] = Some(*client);
            }
            let Some(session) = listening(&mut self.sessions, *connection) else { continue };
            let frames = &mut frames[usize::from(session.client.protocol == Protocol::Resp3)];
            if frames.is_empty() {
                encode(run, session.client.protocol, frames);
            }
            session.replies.lend(&mut self.pool);
            session.pushes().extend_from_slice(frames);
            told.add(session);
            effort.add(DELIVERY_WORK + frames.len());
        }
        let from = next[1].take().filter(|_| kind == TopicKind::Channel);
        let free = FREE_PASS_COUNT * (channel.len() as u64 + 16);
        for client in from.into_iter().flat_map(|from| with_patterns.range(from..)) {
            if effort.is_spent() {
                return next[1] = Some(*client);
            }
            let subscriber = subscribers.get_mut(client).expect("the client has subscriptions");
            let Some(session) = listening(&mut self.sessions, subscriber.connection) else {
                continue;
            };
            let before = session.queued_bytes();
            let (steps, is_told) = subscriber.tell_patterns(
                session,
                [channel, payload],
                (free, state.settings.output_limit),
                users,
            );
            effort.add(
                DELIVERY_WORK + steps as usize + session.queued_bytes().saturating_sub(before),
            );
            if is_told {
                told.add(session);
            }
        }
    }
}
