//! Elements that have been popped and jobs that have been claimed, until the application has
//! received or acknowledged them.
//!
//! # Invariants
//!
//! - An element is either received or returned to its collection, never both.
//! - It is returned when its [`Delivery`] is dropped, or when the engine starts to shut down.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use gridkv_cluster::model::token::database::KeyLabel;
use gridkv_core::commands::embedded::{Call, Output};
use gridkv_core::error::Error;
use gridkv_core::exec::job::Job;

use super::group::Levels;
use crate::runtime::caller::Caller;
use crate::runtime::mailbox::Message;
use crate::runtime::node::Node;

/// The jobs that return the elements, in the order of their pops.
#[derive(Default)]
pub(crate) struct Undelivered {
    jobs: Mutex<BTreeMap<u64, Box<dyn Job>>>,
    next_id: AtomicU64,
    /// Has another reference for each unfinished pop or return.
    activity: Arc<()>,
}

impl Undelivered {
    /// Returns a guard that a pop or return holds until it is finished.
    fn begin(&self) -> Arc<()> {
        Arc::clone(&self.activity)
    }

    pub(crate) fn is_idle(&self) -> bool {
        Arc::strong_count(&self.activity) == 1
    }

    fn jobs(&self) -> MutexGuard<'_, BTreeMap<u64, Box<dyn Job>>> {
        self.jobs.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Returns all elements, the latest first, which restores their order.
pub(crate) fn return_all(node: &Node) {
    let jobs = std::mem::take(&mut *node.undelivered.jobs());
    jobs.into_values().rev().for_each(|job| post(node, job));
}

/// Posts a job even if the mailbox of its core is full.
pub(crate) fn post(node: &Node, job: Box<dyn Job>) {
    let core = node.layout.core_of(job.token().expect("the job has a key"));
    node.ports[core].post_now(Message::Job(job));
}

/// The right to receive one element.
pub(crate) struct Delivery {
    node: Arc<Node>,
    id: u64,
}

/// The result of a call, which is undone if its delivery is dropped.
pub(crate) type Reversible = Result<(Output, Option<Delivery>), Error>;

/// Returns the job of a call, whose result has a delivery if it [needs an undo](Call::needs_undo).
pub(crate) fn reversible_job(
    caller: &Caller,
    levels: Levels,
    call: Call,
    complete: impl FnOnce(Reversible) + Send + 'static,
) -> Box<dyn Job> {
    let token = caller.node().token_keys.current().token(call.key());
    if !call.needs_undo() {
        return call.into_job(token, levels, |it: Result<Output, Error>| {
            complete(it.map(|it| (it, None)));
        });
    }
    let (unfinished, caller, original) =
        (caller.node().undelivered.begin(), caller.clone(), call.clone());
    call.into_job(token, levels, move |result: Result<Output, Error>| {
        let hold = |undo| Delivery::new(&caller, levels, undo);
        complete(result.and_then(|output| {
            original.undo(&output).map(hold).transpose().map(|delivery| (output, delivery))
        }));
        drop(unfinished);
    })
}

impl Delivery {
    /// Registers the call that returns an element. During shutdown, starts it and fails.
    pub(crate) fn new(caller: &Caller, levels: Levels, undo: Call) -> Result<Self, Error> {
        let (node, key) = (caller.node(), undo.key().to_vec());
        let (token, unfinished) = (node.token_keys.current().token(&key), node.undelivered.begin());
        let report = move |result: Result<Output, Error>| {
            drop(unfinished);
            if let Err(error) = result {
                tracing::error!(key = %KeyLabel::of(&key), %error, "cannot return an element or a job");
            }
        };
        let id = node.undelivered.next_id.fetch_add(1, Ordering::Relaxed);
        node.undelivered.jobs().insert(id, undo.into_job(token, levels, report));
        let delivery = Self { node: Arc::clone(node), id };
        if caller.is_closed() { Err(Error::Closed) } else { Ok(delivery) }
    }

    /// Completes the delivery. Fails if the shutdown has returned the element.
    pub(crate) fn accept(self) -> Result<(), Error> {
        self.take_job().map(drop).ok_or(Error::Closed)
    }

    fn take_job(&self) -> Option<Box<dyn Job>> {
        self.node.undelivered.jobs().remove(&self.id)
    }
}

impl Drop for Delivery {
    fn drop(&mut self) {
        if let Some(job) = self.take_job() {
            post(&self.node, job);
        }
    }
}
