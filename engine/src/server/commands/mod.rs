//! The commands that need a connection, a task or the node. Commands on keys are in
//! [`gridkv_core::commands`].

mod acl;
mod client_filter;
pub(crate) mod client_pause;
pub(crate) mod clients;
pub(crate) mod cluster;
pub(crate) mod docs;
mod functions;
pub(crate) mod handlers;
pub(crate) mod keys;
pub(super) mod node;
mod persistence;
mod pubsub;
mod reply;
pub(crate) mod reports;
pub(crate) mod scope;
mod scripts;
mod session;
pub(crate) mod transactions;

use std::cell::RefCell;
use std::pin::Pin;
use std::rc::Rc;

use gridkv_cluster::wire::call::{Call, CallReply};
use gridkv_core::reply_to::ReplyPosition;
use gridkv_core::resp::failure::Failure;
use gridkv_core::resp::{Protocol, Reply};
use gridkv_core::session::{FIRST_PART, parse_level};

use self::keys::reads::join_all;
use self::scope::TaskClient;
use super::session::Client;
use crate::api::handle::Handle;
use crate::peers::calls;
use crate::runtime::executor::Priority;
use crate::runtime::tasks::ReplyChunks;
use crate::server::state::ServerState;

type Result<T = (), E = Failure> = std::result::Result<T, E>;

/// The handler of a command that runs synchronously on the connection.
pub(crate) type SessionHandler = fn(&mut SessionCall<'_, '_>) -> Result;
/// The handler of a multi-step command that runs as a task.
pub(crate) type TaskHandler = fn(TaskCall) -> Pin<Box<dyn Future<Output = Result>>>;

/// The handler of a command that the core state machine does not run itself.
#[derive(Clone, Copy)]
pub(crate) enum Handler {
    Session(SessionHandler),
    Task(TaskHandler, Priority),
    /// Changes users or scripts. A cluster node runs the task, except within a transaction.
    Shared(SessionHandler, TaskHandler),
}

/// The context of a connection or node command, which runs on the client's own core.
pub(crate) struct SessionCall<'a, 'r> {
    pub(crate) client: &'a mut Client,
    pub(crate) state: &'a mut ServerState,
    pub(crate) arguments: &'a [&'a [u8]],
    pub(crate) reply: Reply<'r>,
}

/// The context of a command that runs as a task. Its reply is collected in `out`.
pub(crate) struct TaskCall {
    /// The destination of the reply.
    pub(crate) reply_position: ReplyPosition,
    pub(crate) core: usize,
    pub(crate) arguments: Vec<Vec<u8>>,
    pub(crate) protocol: Protocol,
    pub(crate) client_id: u64,
    pub(crate) client: TaskClient,
    pub(crate) handle: Handle,
    pub(crate) out: Rc<RefCell<Vec<u8>>>,
    /// The earlier part of a large reply, as separate buffers.
    pub(crate) chunks: Rc<RefCell<ReplyChunks>>,
}

impl TaskCall {
    pub(crate) fn reply(&self, write: impl FnOnce(&mut Reply<'_>)) {
        write(&mut Reply::new(&mut self.out.borrow_mut(), self.protocol));
    }

    pub(crate) fn reply_ok(&self) {
        self.reply(|reply| reply.ok());
    }

    /// Calls the other members that are alive, if all support the `protocol` version. Returns the
    /// replies of those that have answered.
    async fn call_others(&self, call: &Call, protocol: u16) -> Vec<CallReply> {
        let handle = &self.handle;
        if handle.is_replicated()
            && let Ok(state) = handle.caller().cluster_state().await
            && state.topology.version >= protocol
        {
            let others = state.alive.iter().filter(|node| state.local != Some(**node));
            let calls = others.map(|node| calls::call(handle, *node, call.clone()));
            return join_all(calls.collect()).await.into_iter().flatten().collect();
        }
        Vec::new()
    }

    /// Runs the command and returns its reply, which may be an error.
    pub(crate) async fn execute(self, run: TaskHandler) -> ReplyChunks {
        let (out, chunks) = (Rc::clone(&self.out), Rc::clone(&self.chunks));
        let (protocol, is_in_transaction) =
            (self.protocol, self.reply_position.sequence >= FIRST_PART);
        let result = run(self).await;
        let (mut reply, mut chunks) = (out.take(), chunks.take());
        if let Err(failure) = result {
            reply.clear();
            chunks.clear();
            let aborts = is_in_transaction && failure.aborts_transaction();
            Reply::new(&mut reply, protocol).error(if aborts {
                failure.for_exec()
            } else {
                failure
            });
        }
        chunks.push(reply);
        chunks
    }
}
