//! Confirms an expiry before its keyspace event is sent.
//!
//! A replica that has missed the renewal of a key sees its old value expire. It therefore reads the key at
//! quorum, and sends the event only if that shows no renewal. If the read fails, the event is dropped, because
//! the other replicas report for one that they cannot reach.

use std::collections::VecDeque;
use std::time::Duration;

use gridkv_cluster::quorum::Level;
use gridkv_cluster::{Instant, WallTime};

use super::JobResults;
use crate::error::Error;
use crate::exec::job::{Access, JobHeader, ReplicationHooks, with_completion};
use crate::pubsub::expiries::Expiry;
use crate::replication::{QueuedRequest, Replication};
use crate::shard::{Shards, View};

/// The reads may use the core's limit of operations divided by this.
const OP_COUNT_DIVISOR: usize = 8;
/// A read that takes longer has met an outage.
const READ_TIME_MAX: Duration = Duration::from_secs(1);

/// When the current value of a key was written, if it has one.
type WrittenAt = Result<Option<WallTime>, Error>;

/// The expiries that one core has yet to confirm.
#[derive(Default)]
pub(in crate::replication) struct Confirmations {
    /// The expiries whose reads have not started, with the times at which they were noticed.
    backlog: VecDeque<(Expiry, Instant)>,
    read_count: usize,
    /// Each has the times at which it was noticed, and at which its read started.
    results: JobResults<(Expiry, [Instant; 2], WrittenAt)>,
    /// The end of the last read that met an outage.
    outage_at: Option<Instant>,
}

impl Confirmations {
    #[inline]
    pub(in crate::replication) fn next_deadline(&self) -> Option<Instant> {
        (self.read_count > 0 && !self.results.lock().is_empty()).then_some(Instant::ZERO)
    }

    fn collect_results(&mut self, now: Instant, shards: &Shards) {
        for (expiry, [noticed_at, started_at], written_at) in self.results.lock().drain(..) {
            self.read_count -= 1;
            if written_at.is_err() || now > started_at + READ_TIME_MAX {
                self.outage_at = Some(now);
            }
            // A later write has recreated the key, unless an outage has hidden the renewals in between.
            let is_renewal = |at: WallTime| at < expiry.at || self.outage_at >= Some(noticed_at);
            if written_at.is_ok_and(|it| !it.is_some_and(is_renewal)) {
                shards.changed_keys().on_expiry_confirmed(&expiry.key);
            }
        }
    }
}

impl Replication {
    /// Sends the events of the confirmed expiries, and queues the reads for others.
    #[inline]
    pub(in crate::replication) fn advance_expiries(&mut self, now: Instant, shards: &Shards) {
        let confirmations = &mut self.confirmations;
        let noticed = shards.changed_keys().expiries.take();
        if noticed.is_empty() && confirmations.read_count == 0 {
            return;
        }
        confirmations.backlog.extend(noticed.into_iter().map(|it| (it, now)));
        confirmations.collect_results(now, shards);
        while confirmations.read_count < self.config.op_count_max.div_ceil(OP_COUNT_DIVISOR)
            && let Some((expiry, noticed_at)) = confirmations.backlog.pop_front()
        {
            confirmations.read_count += 1;
            let (token, key, results) =
                (expiry.token, expiry.key.clone(), confirmations.results.clone());
            let (access, level) = (Access::Read, Level::Quorum);
            let header = JobHeader { access, level, key: key.clone(), ..JobHeader::ANY_KEY };
            let read = move |view: &mut View| {
                Ok(view.peek(view.key(&key))?.map(|record| record.version.timestamp.wall()))
            };
            let complete = move |result| results.lock().push((expiry, [noticed_at, now], result));
            let job = with_completion(header, token, read, ReplicationHooks::default(), complete);
            self.queued.push_back(QueuedRequest::job(job));
        }
    }
}
