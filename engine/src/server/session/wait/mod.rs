//! `WAIT` and `WAITAOF`: barriers for the earlier writes of a connection.
//!
//! Like a blocking pop, the command starts when all earlier replies are complete, has
//! no slot in the reply queue, and ends when its client leaves. A task does the waiting.

mod writes;

use std::future::pending;

use futures_lite::future;
use gridkv_cluster::barrier::{Barrier, ClientWrites, Persistence};
use gridkv_core::commands::table::find;
use gridkv_core::commands::wait::WaitRequest;
use gridkv_core::exec::Command;
use gridkv_core::pubsub::directory::Directory;
use gridkv_core::pubsub::waiters::{Interest, Ticket, Waiter};
use gridkv_core::resp::failure::Failure;
use gridkv_core::session::{Observer as _, TIMEOUT_MAX};

use self::writes::{known_count, quorums};
use super::{Session, unblock_if_closing};
use crate::api::handle::Handle;
use crate::peers::barrier::{self, view_of};
use crate::runtime::executor::{Priority, sleep};
use crate::server::commands::SessionCall;
use crate::server::driver::ServerCore;
use crate::server::state::ServerState;
use crate::telemetry::requests::RequestStart;

/// The number of replicas that have the writes, and the client's updated summary of them.
type WaitOutcome = Result<(usize, Option<ClientWrites>), Failure>;

/// A `WAIT` or `WAITAOF` whose task is running.
pub(super) struct Waiting {
    request: WaitRequest,
    start: RequestStart,
    ticket: Ticket,
    is_muted: bool,
    /// Ends the task, with an error or as if it had timed out. Dropping it does the latter.
    pub(super) interrupt: Option<oneshot::Sender<Option<String>>>,
}

impl Waiting {
    /// Stops counting the client as blocked.
    fn leave_queues(&self, directory: &Directory) {
        directory.waiters().leave(self.ticket, &[], &Interest::List);
    }
}

/// `WAIT` and `WAITAOF` within a transaction, where they do not wait.
pub(crate) fn count_at_once(call: &mut SessionCall<'_, '_>) -> Result<(), Failure> {
    let command = find(call.arguments[0]).expect("the command is in the table");
    let request = parse(call.state, command, call.arguments)?;
    // The writes of the transaction itself have not been recorded yet.
    let mut writes = call.client.writes_or_any(call.state);
    writes.record(None, call.client.consistency, quorums(call.state));
    request.write_reply(known_count(call.state, &writes, request.persistence), &mut call.reply);
    Ok(())
}

fn parse(state: &ServerState, command: &Command, args: &[&[u8]]) -> Result<WaitRequest, Failure> {
    let request = WaitRequest::parse(command, args)?;
    if request.needs_local && !state.node.config.is_on_disk() {
        let text = "ERR WAITAOF cannot be used when numlocal is set but appendonly is disabled.";
        return Err(Failure::text(text));
    }
    Ok(request)
}

/// Starts `WAIT` or `WAITAOF` outside a transaction.
pub(super) fn start(
    session: &mut Session,
    state: &mut ServerState,
    command: &Command,
    args: &[&[u8]],
) {
    let request = match parse(state, command, args) {
        Ok(request) => request,
        Err(failure) => return session.reject(state, &failure),
    };
    let writes = session.client.writes_or_any(state);
    let count = known_count(state, &writes, request.persistence);
    // An earlier write may have had a weaker durability, so a standalone node always syncs.
    let must_sync = request.needs_local && !state.is_replicated();
    if count >= request.replica_count && !must_sync {
        return session.reply(|reply| request.write_reply(count, reply));
    }
    let barrier = view_of(state)
        .map(|view| Barrier::new(state.instant(), view.clone(), writes, request.persistence));
    if state.is_replicated() && barrier.is_none() {
        return session.reject(state, &barrier::NO_CLUSTER.into());
    }
    let (core, connection) = (state.id, session.connection);
    // Without keys, it joins no queue, but counts as a blocked client.
    let waiter = Waiter { core, connection: connection.into() };
    let directory = state.routing.router.directory();
    let ticket = directory.waiters().arrive();
    directory.add_waiter((ticket, waiter), &[], &Interest::List);
    let (sender, interruption) = oneshot::async_channel();
    let (start, is_muted) = (state.recorder.requests.defer_reply(args), session.is_muted());
    let waiting = Waiting { request, start, ticket, is_muted, interrupt: Some(sender) };
    session.transport.waiting = Some(Box::new(waiting));
    session.begin_wait();
    let handle = Handle::for_command(&state.node);
    state.tasks.spawn_detached(Priority::Client, async move {
        let outcome = wait(&handle, core, request, barrier, interruption).await;
        let deliver = move |ServerCore { server, state, .. }: &mut ServerCore| {
            if let Some(session) = server.session_mut(connection) {
                complete(session, state, outcome);
            }
        };
        // Fails only when the core has stopped.
        let _ = handle.caller().on_core(core, deliver).await;
    });
    unblock_if_closing(session, state);
}

fn complete(session: &mut Session, state: &mut ServerState, outcome: WaitOutcome) {
    let Some(Waiting { request, start, is_muted, .. }) = end(session, state) else { return };
    let bytes_before = session.replies.len();
    match outcome {
        Ok((count, writes)) => {
            if let Some(own) = &mut session.client.writes
                && let Some(writes) = writes
            {
                **own = writes;
            }
            if !is_muted {
                session.reply(|reply| request.write_reply(count, reply));
            }
        }
        Err(failure) => {
            state.recorder.requests.count_failure(&start);
            if !is_muted {
                session.reject(state, &failure);
            }
        }
    }
    state.on_completed(start, session.replies.len() - bytes_before, &session.client);
}

/// Ends the wait, if there is one, without a reply. Its task stops when the result is dropped.
pub(super) fn end(session: &mut Session, state: &mut ServerState) -> Option<Waiting> {
    let waiting = session.transport.waiting.take()?;
    waiting.leave_queues(state.routing.router.directory());
    session.end_wait(state);
    Some(*waiting)
}

/// Removes a closed connection from the queues of blocked clients.
pub(in crate::server) fn abandon(session: &Session, state: &mut ServerState) {
    session.abandon_blocked(state);
    if let Some(waiting) = &session.transport.waiting {
        waiting.leave_queues(state.routing.router.directory());
    }
}

/// Waits for enough replicas, the timeout, or an `interruption`, which may have an error to reply with.
async fn wait(
    handle: &Handle,
    core: usize,
    request: WaitRequest,
    mut barrier: Option<Barrier>,
    interruption: oneshot::AsyncReceiver<Option<String>>,
) -> WaitOutcome {
    let mut local_count = usize::from(request.persistence == Persistence::Accepted);
    let replicate = async {
        if let Some(barrier) = &mut barrier {
            return Ok(barrier::advance(handle, core, barrier, request.replica_count).await?);
        }
        if request.persistence == Persistence::Synced {
            local_count = handle.sync_logs().await?.into();
        }
        if local_count >= request.replica_count { Ok(()) } else { pending().await }
    };
    let time_out = async {
        let Some(timeout) = request.timeout.filter(|it| *it < TIMEOUT_MAX) else {
            return pending().await;
        };
        sleep(timeout).await;
        Ok(())
    };
    let interrupt =
        async { interruption.await.ok().flatten().map_or(Ok(()), |it| Err(Failure::text(it))) };
    future::or(replicate, future::or(time_out, interrupt)).await?;
    Ok(barrier.map_or((local_count, None), |it| (it.count(), Some(it.finish()))))
}
