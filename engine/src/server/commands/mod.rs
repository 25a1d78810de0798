//! The commands that need a connection, a task or the node. Those on keys are in [`crate::core::commands`].

pub(crate) mod acl;
pub(crate) mod cluster;
pub(crate) mod docs;
pub(crate) mod info;
pub(crate) mod key_reports;
pub(crate) mod latency;
pub(crate) mod node;
pub(crate) mod pausing;
pub(crate) mod persistence;
pub(crate) mod scan;
pub(crate) mod scope;
pub(crate) mod scripts;
pub(crate) mod session;
pub(crate) mod sync;
pub(crate) mod transactions;
pub(crate) mod two_keys;

use std::cell::RefCell;
use std::fmt;
use std::pin::Pin;
use std::rc::Rc;

use gridkv_cluster::Token;
use gridkv_cluster::replication::Why;
use gridkv_core::resp::{Protocol, Reply};
use smallvec::SmallVec;

use self::scope::Asker;
use super::session::Client;
use crate::core::commands::failure::Failure;
use crate::core::commands::key_use::Uses;
use crate::core::commands::scope::Bench;
use crate::core::error::Error;
use crate::core::job::Access;
use crate::core::reply_to::Waiter;
use crate::core::shard::{Key, Shard};
use crate::handle::Handle;
use crate::runtime::World;
use crate::runtime::tasks::{Pieces, Tasks, Urgency};

/// A command about the connection.
pub(crate) type RunSession = fn(&mut SessionCall<'_, '_>) -> Result<(), Failure>;
/// A command in several steps.
pub(crate) type RunTask = fn(TaskCall) -> Pin<Box<dyn Future<Output = Result<(), Failure>>>>;

/// A command about the connection or the node, on the client's own core.
pub(crate) struct SessionCall<'a, 'r> {
    pub(crate) client: &'a mut Client,
    pub(crate) world: &'a mut World,
    pub(crate) arguments: &'a [&'a [u8]],
    pub(crate) reply: Reply<'r>,
}

/// A command that runs as a task. Its reply is collected in `out`.
pub(crate) struct TaskCall {
    /// Where its reply goes.
    pub(crate) waiter: Waiter,
    pub(crate) core: usize,
    pub(crate) arguments: Vec<Vec<u8>>,
    pub(crate) protocol: Protocol,
    pub(crate) client_id: u64,
    pub(crate) client: Asker,
    pub(crate) handle: Handle,
    pub(crate) out: Rc<RefCell<Vec<u8>>>,
    /// The earlier part of the reply, in large pieces.
    pub(crate) pieces: Rc<RefCell<Pieces>>,
}

impl TaskCall {
    pub(crate) fn reply(&self, write: impl FnOnce(&mut Reply<'_>)) {
        write(&mut Reply::new(&mut self.out.borrow_mut(), self.protocol));
    }

    pub(crate) fn reply_ok(&self) {
        self.reply(|reply| reply.ok());
    }

    /// Starts the command; its reply goes to `waiter`.
    pub(crate) fn start(
        self,
        (run, urgency): (RunTask, Urgency),
        (tasks, name): (&Rc<Tasks>, &'static str),
        waiter: Waiter,
    ) {
        let (out, pieces) = (Rc::clone(&self.out), Rc::clone(&self.pieces));
        let protocol = self.protocol;
        let task = run(self);
        tasks.spawn(waiter, (urgency, name), async move {
            let result = task.await;
            let (mut reply, mut pieces) = (out.take(), pieces.take());
            if let Err(failure) = result {
                reply.clear();
                pieces.clear();
                Reply::new(&mut reply, protocol).error(failure);
            }
            pieces.push(reply);
            pieces
        });
    }
}
