//! A request on a replicated key, from a client or the embedded API.

use gridkv_cluster::Token;
use gridkv_cluster::quorum::{ClientId, Level};
use gridkv_storage::prefetch;

use super::client_order::OrderingKey;
use crate::error::Halt;
use crate::exec::Flag;
use crate::exec::attempt::Attempt;
use crate::exec::job::{Access, Job};
use crate::exec::request::Request;
use crate::reply_to::PartOutcome;
use crate::shard::Shards;
use crate::shard::view::dry_run::{DryRun, Effect};

/// A request with the result of its last run, which is held until the replicas have confirmed it.
pub(super) enum ReplicatedRequest {
    Client { request: Box<Request>, part: PartOutcome, out: Vec<u8> },
    Job(Box<dyn Job>),
}

impl ReplicatedRequest {
    #[inline]
    pub(super) fn token(&self) -> Token {
        match self {
            Self::Client { request, .. } => request.token,
            Self::Job(job) => job.token().expect("a replicated job has a key"),
        }
    }

    /// Returns the client whose operations on a key must stay in order. API calls have no
    /// connection, so all calls at one consistency level count as one client, which keeps a batch
    /// in order.
    #[inline]
    pub(super) fn client(&self) -> ClientId {
        let level = match self {
            Self::Client { request, .. } => return ClientId(request.client),
            Self::Job(job) => job.ordered_at().unwrap_or_else(|| job.level()),
        };
        // These IDs count down from the maximum, so that they cannot collide with a connection's.
        ClientId(match level {
            Level::One => u64::MAX,
            Level::Quorum => u64::MAX - 1,
            Level::All => u64::MAX - 2,
            Level::Linearizable => u64::MAX - 3,
            Level::Count(count) => u64::MAX - 4 - u64::from(count),
        })
    }

    /// Returns the key under which the request is ordered. Separate API calls are not ordered.
    #[inline]
    pub(super) fn ordering_key(&self) -> Option<OrderingKey> {
        let is_ordered = match self {
            Self::Client { .. } => true,
            Self::Job(job) => job.ordered_at().is_some(),
        };
        is_ordered.then(|| (self.token().slot(), self.client()))
    }

    #[inline]
    pub(super) fn access(&self) -> Access {
        match self {
            Self::Client { request, .. } => request.access(),
            Self::Job(job) => job.access(),
        }
    }

    /// Returns the command name, for traces.
    #[inline]
    pub(super) fn name(&self) -> &'static str {
        match self {
            Self::Client { request, .. } => request.name(),
            Self::Job(_) => "call",
        }
    }

    #[inline]
    pub(super) fn key(&self) -> &[u8] {
        match self {
            Self::Client { request, .. } => request.key(),
            Self::Job(job) => job.key(),
        }
    }

    /// Prefetches the memory that is needed to complete the request.
    #[inline]
    pub(super) fn prefetch(&self) {
        if let Self::Client { request, out, .. } = self {
            prefetch(&**request);
            prefetch(&out[..]);
        }
    }

    pub(super) fn memory_bytes(&self) -> usize {
        match self {
            Self::Client { request, .. } => request.memory_bytes(),
            Self::Job(job) => job.memory_bytes(),
        }
    }

    pub(super) const fn reply_len(&self) -> usize {
        if let Self::Client { out, .. } = self { out.len() } else { 0 }
    }

    /// Frees the reply of an execution that will be repeated.
    pub(super) fn discard_reply(&mut self) {
        if let Self::Client { out, .. } = self {
            *out = Vec::new();
        }
    }

    /// Returns false if the request is known to read its key before it writes.
    pub(super) fn may_be_blind(&self) -> bool {
        match self {
            Self::Client { request, .. } => request.command.has(Flag::BlindWrite),
            Self::Job(_) => true,
        }
    }

    /// Runs the request in one step on its shard's overlay.
    pub(super) fn run(&mut self, shards: &mut Shards) {
        match self {
            Self::Client { request, part, out } => {
                out.clear();
                *part = request.run(shards.by_token(request.token), out);
            }
            Self::Job(job) => job.run(shards),
        }
    }

    /// Runs the request or its next step in a leader's batch. Returns true if its writes must be
    /// discarded.
    pub(super) fn run_in_batch(&mut self, shards: &mut Shards, attempt: &mut Attempt) -> bool {
        let token = self.token();
        match self {
            Self::Client { request, part, out } => {
                out.clear();
                *part = request.run_queued(shards, attempt, out);
                *part == PartOutcome::Failed
            }
            Self::Job(job) => {
                if let Err(Halt::Error(error)) =
                    attempt.run(shards, token, &mut **job, &mut Vec::new())
                {
                    shards.by_token(token).fail_write_set(error);
                }
                false
            }
        }
    }

    #[inline(always)]
    pub(super) fn dry_run(&mut self, shards: &mut Shards, dry_run: DryRun) -> Effect {
        let token = self.token();
        shards.by_token(token).start_dry_run(dry_run);
        self.run(shards);
        shards.by_token(token).end_dry_run()
    }
}
