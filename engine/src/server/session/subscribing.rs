//! The subscriptions of a client: see [`feed`](crate::server::feed).

use gridkv_core::commands::failure::Failure;
use gridkv_core::commands::{Command, Run, text};
use gridkv_core::resp::Reply;

use super::Session;
use crate::runtime::CoreState;
use crate::server::feed::{Feed, is_served};

/// Whether a client with subscriptions may send it in RESP2.
pub(super) fn is_heard(command: &Command) -> bool {
    matches!(command.run, Run::Subscribe { .. })
        || matches!(command.name, "ping" | "quit" | "reset")
}

/// The error for any other command.
#[cold]
pub(super) fn deaf_to(command: &Command) -> Failure {
    Failure::text(format!(
        "ERR Can't execute '{}': only (P|S)SUBSCRIBE / (P|S)UNSUBSCRIBE / PING / QUIT / RESET are allowed in this context",
        command.name
    ))
}

impl Session {
    /// `SUBSCRIBE channel [channel ...]`, `PSUBSCRIBE pattern [pattern ...]`
    pub(super) fn subscribe(&mut self, state: &mut CoreState, words: &[&[u8]], are_patterns: bool) {
        if let Some(silent) = words[1..].iter().find(|name| !is_served(name, are_patterns)) {
            let failure = format!(
                "ERR nothing is ever said on '{}': there are __keyspace@0__:KEY and __keyevent@0__:EVENT",
                text(silent)
            );
            return self.refuse(state, &Failure::text(failure));
        }
        for name in &words[1..] {
            if let Err(failure) = Feed::subscribe(
                state,
                self.client.id,
                self.connection,
                &self.client.user,
                name,
                are_patterns,
            ) {
                return self.refuse(state, &failure);
            }
            let kind = if are_patterns { "psubscribe" } else { "subscribe" };
            self.note_subscription(state, kind, Some(name));
        }
    }

    /// `UNSUBSCRIBE [channel ...]`, `PUNSUBSCRIBE [pattern ...]`: without arguments, ends all
    /// subscriptions.
    pub(super) fn unsubscribe(
        &mut self,
        state: &mut CoreState,
        words: &[&[u8]],
        are_patterns: bool,
    ) {
        let names = match words {
            [_] => state.feed.names(self.client.id, are_patterns),
            _ => words[1..].iter().map(|name| name.to_vec()).collect(),
        };
        let kind = if are_patterns { "punsubscribe" } else { "unsubscribe" };
        if names.is_empty() {
            self.note_subscription(state, kind, None);
        }
        for name in names {
            state.feed.unsubscribe(self.client.id, &name, are_patterns);
            self.note_subscription(state, kind, Some(&name));
        }
    }

    /// Replies with the change of a subscription, and the number of subscriptions.
    fn note_subscription(&mut self, state: &CoreState, kind: &str, name: Option<&[u8]>) {
        let counts = state.feed.counts(self.client.id);
        self.client.subscriptions = counts;
        if self.is_mute() {
            return;
        }
        let mut reply = Reply::new(self.replies.buffer(), self.client.protocol);
        reply.push(3);
        reply.bulk(kind.as_bytes());
        match name {
            Some(name) => reply.bulk(name),
            None => reply.null(),
        }
        reply.integer(i64::try_from(counts.0 + counts.1).expect("the count fits 63 bits"));
    }
}
