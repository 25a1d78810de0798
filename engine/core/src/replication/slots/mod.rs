//! Drives the [slots](gridkv_cluster::leader::slots) of one core, and decides nothing.
//!
//! - `events`: passes events to the slots, and sends their messages
//! - `host`: gives a slot its store, and completes its requests
//! - `execute`: runs commands for a leader
//! - `calls`: forwards API calls, whose closures cannot be sent

mod calls;
mod events;
mod execute;
mod host;

use std::collections::BTreeMap;

use gridkv_cluster::leader::Instance;
use gridkv_cluster::leader::slots::{Attempt as _, Effects, Request};
use gridkv_cluster::quorum::{Level, OpId};
use gridkv_cluster::{Instant, Slot, Version};

use super::client_order::Path;
use super::request::ReplicatedRequest;
use crate::account::working_memory::Grant;
use crate::error::Error;
use crate::exec::attempt::Attempt;
use crate::exec::job::Access;
use crate::shard::Role;
use crate::shard::view::write_set::WriteSet;
use crate::wait::ShardTicket;

/// A request that runs at the leader of its slot.
pub(super) struct SlotRequest {
    /// Its state at this core as the leader. It may hold the closure of the request.
    pub(super) attempt: Attempt,
    /// Its state while it runs on the records of another leader. That may hold the closure too.
    pub(super) remote: Option<Box<calls::RemoteTask>>,
    /// The number of such tasks so far.
    pub(super) task_count: u8,
    pub(super) request: ReplicatedRequest,
    /// The path under which the request is ordered.
    pub(super) path: Path,
    /// The level of a write that needs more replicas than the leader waits for.
    pub(super) awaited_level: Option<Level>,
    pub(super) op: OpId,
    pub(super) arrived_at: Instant,
    /// The outcome of the last execution by this core as the leader.
    pub(super) local_result: Option<Result<Version, Box<Error>>>,
    /// The packed effect of the last execution of an API call on another leader's records.
    pub(super) conditional: Vec<u8>,
    /// The start of a long reply, which has arrived in pieces.
    pub(super) reply_start: Vec<u8>,
}

impl Request for SlotRequest {
    type Attempt = Attempt;

    fn arrived_at(&self) -> Instant {
        self.arrived_at
    }

    #[inline]
    fn slot(&self) -> Slot {
        self.request.token().slot()
    }

    fn is_command(&self) -> bool {
        match &self.request {
            ReplicatedRequest::Client { .. } => true,
            ReplicatedRequest::Job(job) => job.command().is_some(),
        }
    }

    fn may_write(&self) -> bool {
        self.request.access() != Access::Read
    }

    fn is_consumer(&self) -> bool {
        matches!(&self.request, ReplicatedRequest::Client { request, .. } if request.command.role() == Role::Consumer)
    }

    fn memory_bytes(&self) -> usize {
        self.request.memory_bytes()
    }

    fn argument(&self, index: usize) -> Option<&[u8]> {
        let ReplicatedRequest::Client { request, .. } = &self.request else { return None };
        request.name_or_arg(index)
    }

    fn packed(&self) -> &[u8] {
        &self.conditional
    }

    fn is_idle(&self) -> bool {
        self.remote.as_ref().is_some_and(|it| it.is_idle())
    }

    fn start_reply(&mut self, bytes: Vec<u8>) {
        self.reply_start = bytes;
    }

    fn attempt(&self) -> &Attempt {
        &self.attempt
    }

    fn release_resources(&mut self) {
        self.attempt.release_resources();
    }

    #[inline]
    fn prefetch_buffers(&self) {
        self.request.prefetch();
    }

    #[inline]
    fn prefetch<T: ?Sized>(value: &T) {
        gridkv_storage::prefetch(value);
    }
}

/// The state that the hosts of a core's slots share.
#[derive(Default)]
pub(super) struct HostState {
    pub(super) request_count: usize,
    pub(super) forwarded_count: u64,
    pub(super) departures: super::flow::patience::Departures,
    /// The work done by commands in this iteration, in the units of the work budget.
    pub(super) spent: usize,
    /// The working memory of the batches that the slots hold.
    batches: Grant,
    /// The slot that waits for each ticket.
    waits: BTreeMap<ShardTicket, Instance>,
    /// Ready tickets, which keep the loaded records in memory while their slot waits for others.
    tickets: BTreeMap<Instance, Vec<ShardTicket>>,
    finished: Vec<(SlotRequest, Result<Version, Error>)>,
    /// Buffers.
    due: Vec<Instance>,
    effects: Option<Box<Effects<WriteSet>>>,
}
