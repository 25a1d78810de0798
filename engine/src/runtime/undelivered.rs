//! Elements that have been popped, but that the application has not received yet.
//!
//! # Invariants
//!
//! - An element is either received or returned to its collection, never both.
//! - It is returned when its [`Delivery`] is dropped, or when the engine starts to shut down.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use gridkv_core::error::Error;
use gridkv_core::exec::job::Job;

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
    pub(crate) fn begin(&self) -> Arc<()> {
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

fn post(node: &Node, job: Box<dyn Job>) {
    let core = node.layout.core_of(job.token().expect("the job has a key"));
    node.ports[core].post_now(Message::Job(job));
}

/// The right to receive one element.
pub(crate) struct Delivery {
    node: Arc<Node>,
    id: u64,
}

impl Delivery {
    /// Registers an element with the job that returns it.
    pub(crate) fn new(node: &Arc<Node>, undo: Box<dyn Job>) -> Self {
        let id = node.undelivered.next_id.fetch_add(1, Ordering::Relaxed);
        node.undelivered.jobs().insert(id, undo);
        Self { node: Arc::clone(node), id }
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
