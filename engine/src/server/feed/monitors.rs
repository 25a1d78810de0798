//! `MONITOR`: shows the requests of a node's clients, and the commands of their scripts.
//!
//! The core that admits a request appends its line to the inbox of each core that has monitors. That
//! core copies the inbox to their output in its next iteration. Without monitors, a request costs one
//! load of a counter, and the fast path one per batch.
//!
//! # Invariants
//!
//! - A request that starts after the reply to another one follows it in the output of every monitor.
//! - No request waits for a monitor. A monitor that would miss a line is disconnected.

use std::collections::BTreeMap;
use std::io::Write as _;
use std::sync::{Mutex, MutexGuard, PoisonError};

use gridkv_cluster::model::token::database::Database;
use gridkv_core::acl::User;
use gridkv_core::commands::databases::{parse_database, unqualify};
use gridkv_core::commands::monitor::describe;
use gridkv_core::commands::table::lookup;
use gridkv_core::exec::{Command, Flag, Run};
use gridkv_core::pubsub::fanout::{Connections as _, Disconnect};
use gridkv_net::ring::ConnectionId;

use super::{Feed, FlushList};
use crate::clock::since_epoch;
use crate::config::ClientAddress;
use crate::runtime::mailbox::CallTarget as _;
use crate::runtime::state::CoreState;
use crate::server::Server;
use crate::server::session::Client;
use crate::server::state::ServerState;
use crate::telemetry::requests::redaction::without_secrets;

/// The replies that the monitors of one core have yet to receive.
#[derive(Debug, Default)]
struct Inbox {
    lines: Vec<u8>,
    has_overflowed: bool,
}

/// The inboxes of the cores that have monitors, by core.
#[derive(Debug, Default)]
pub(crate) struct Inboxes(Mutex<BTreeMap<usize, Inbox>>);

impl Inboxes {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<usize, Inbox>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Feed {
    /// Makes a client a monitor, unless it is one.
    pub(crate) fn add_monitor(&mut self, client: u64, connection: ConnectionId) {
        if self.monitors.insert(client, connection).is_none() {
            self.inboxes.lock().entry(self.core).or_default();
            self.directory.add_monitors(1);
        }
    }

    pub(super) fn remove_monitor(&mut self, client: u64) {
        if self.monitors.remove(&client).is_some() {
            self.directory.add_monitors(-1);
            if self.monitors.is_empty() {
                self.inboxes.lock().remove(&self.core);
            }
        }
    }
}

/// Returns true if a user is permitted to run `MONITOR`.
pub(super) fn may_monitor(user: &User) -> bool {
    let args: &[&[u8]] = &[b"monitor"];
    lookup(args).is_some_and(|command| user.check(command, args).is_ok())
}

fn line_for(client: &Client, database: Database, command: &Command, args: &[&[u8]]) -> Vec<u8> {
    let source = match &client.address {
        ClientAddress::Unix(path) => format!("unix:{}", path.display().to_string().escape_debug()),
        ClientAddress::Tcp(address) => address.to_string(),
    };
    describe(database, &source, &without_secrets(&unqualify(command, args)))
}

impl ServerState {
    /// Returns true if any client of the node is a monitor.
    #[inline]
    pub(crate) fn has_monitors(&self) -> bool {
        self.node.pubsub.directory.has_monitors()
    }

    /// Shows a request that has passed its checks. One that is queued is shown at `EXEC`.
    #[cold]
    pub(crate) fn monitor(&self, client: &mut Client, command: &Command, args: &[&[u8]]) {
        if command.has(Flag::Admin) {
            return;
        }
        // As in Valkey, `SELECT` and `RESET` are shown with their new database.
        let selected = if command.has(Flag::Selects) {
            parse_database(args[1]).ok()
        } else {
            (command.name == "reset").then(Default::default)
        };
        let database = selected.unwrap_or_else(|| client.next_database());
        let line = line_for(client, database, command, args);
        match &mut client.multi {
            Some(multi) if matches!(command.run, Run::Exec) && !multi.is_aborted => {
                self.show(multi.monitor_lines.iter().chain([&line]).map(Vec::as_slice));
            }
            Some(multi) if !command.has(Flag::Immediate) => {
                if multi.memory.add(line.capacity() + size_of_val(&line)).is_ok() {
                    multi.monitor_lines.push(line);
                }
            }
            _ => self.show([&line[..]]),
        }
    }

    /// Sends lines to all monitors, with the current time.
    pub(crate) fn show<'l>(&self, lines: impl IntoIterator<Item = &'l [u8]>) {
        let (mut lines, mut replies) = (lines.into_iter().peekable(), Vec::new());
        if lines.peek().is_none() {
            return;
        }
        // The lock also orders the timestamps.
        let (mut inboxes, time) = (self.feed.inboxes.lock(), since_epoch());
        for line in lines.take_while(|_| !inboxes.is_empty()) {
            // Writing to a vector cannot fail.
            let _ = write!(replies, "+{}.{:06} ", time.as_secs(), time.subsec_micros());
            replies.extend_from_slice(line);
            replies.extend(b"\r\n");
            if replies.len() > self.settings.output_limit {
                break;
            }
        }
        for (core, inbox) in inboxes.iter_mut() {
            if inbox.lines.is_empty() {
                // The message only wakes the core. If the mailbox is full, it is awake.
                let _ = self.node.ports[*core].try_post(CoreState::message(Box::new(|_| {})));
            }
            inbox.has_overflowed |= inbox.lines.len() + replies.len() > self.settings.output_limit;
            if !inbox.has_overflowed {
                inbox.lines.extend_from_slice(&replies);
            }
        }
    }
}

impl Server {
    /// Passes this core's inbox to its monitors.
    #[inline]
    pub(crate) fn notify_monitors(&mut self, state: &mut ServerState) {
        if !state.feed.monitors.is_empty() && !state.context.awaits_users {
            self.drain_inbox(state);
        }
    }

    #[cold]
    fn drain_inbox(&mut self, state: &mut ServerState) {
        let inbox = state.feed.inboxes.lock().get_mut(&state.id).map(std::mem::take);
        let Some(inbox) = inbox.filter(|it| it.has_overflowed || !it.lines.is_empty()) else {
            return;
        };
        let (mut notified, limit) = (FlushList::default(), state.settings.output_limit);
        let mut queues =
            self.output_queues(&mut state.base.counters, state.base.now, &mut notified);
        for connection in state.feed.monitors.values().copied() {
            match queues.output_state(connection) {
                None => {}
                Some(it)
                    if inbox.has_overflowed || it.backlog_bytes + inbox.lines.len() > limit =>
                {
                    queues.disconnect(connection, Disconnect::Backlog);
                }
                Some(_) => queues.write(connection, &inbox.lines),
            }
        }
        self.flush_notified(state, notified);
    }
}
