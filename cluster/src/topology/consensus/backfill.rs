//! Proposes the reports of anti-entropy: completed garbage collection rounds and backfills. Every
//! change is a new epoch for all nodes, so one member proposes all backfill reports together.
//!
//! A member that has backfilled slots reports them to one voter, which all members choose in the
//! same way. It also queues the report as its own change request, and proposes it itself if that
//! voter is unavailable.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::Duration;

use super::proposer::ChangeOptions;
use super::{Consensus, Request};
use crate::model::time::Instant;
use crate::model::{NodeId, Timestamp};
use crate::topology::Change;
use crate::topology::slots::{BACKFILL_COUNT_MAX, Backfill};

/// Time for which backfill reports are batched before they are proposed.
pub(super) const BATCH_DELAY: Duration = Duration::from_millis(100);

/// A member that has forwarded its report waits [`BATCH_DELAY`] times the number of backfilling
/// members, up to this factor, before proposing it itself.
const BATCH_DELAY_FACTOR_MAX: usize = 16;

impl Consensus {
    /// Proposes that this node has completed anti-entropy in a garbage collection round.
    pub(super) fn on_gc_report(&mut self, now: Instant, round: u64, floor: Timestamp) {
        let change = Change::GcReport { id: self.local.member.id, round, floor: floor.0 };
        let is_recorded = self.current().is_none_or(|it| it.apply(&change) == Ok(None));
        let is_queued = self.queue.iter().any(|request| match request.change {
            Change::GcReport { round: queued_round, .. } => queued_round == round,
            _ => false,
        });
        if !is_recorded && !is_queued {
            self.enqueue(now, ChangeOptions::default(), change);
        }
    }

    /// Reports slots that this node has backfilled, so that the members can agree to complete their
    /// migration.
    pub(super) fn on_backfilled(&mut self, now: Instant, ranges: Vec<Backfill>) {
        let local = self.local.member.id;
        let reports = self.batch_reports(now, ranges.into_iter().map(|it| (local, it)).collect());
        if !reports.is_empty()
            && let Some(to) = self.batching_voter()
        {
            self.send(to, Request::Backfilled(reports));
        }
    }

    /// Adds backfill reports to the batch. Returns the new ones, up to the size limit of a change;
    /// the rest will be reported again.
    pub(super) fn batch_reports(
        &mut self,
        now: Instant,
        mut reports: Vec<(u64, Backfill)>,
    ) -> Vec<(u64, Backfill)> {
        let mut queued = BTreeSet::new();
        for request in &self.queue {
            if let Change::Backfilled(batch) = &request.change {
                queued.extend(batch.iter().copied());
            }
        }
        reports.retain(|it| queued.insert(*it));
        reports.truncate(BACKFILL_COUNT_MAX);
        if reports.is_empty() {
            return reports;
        }
        let is_idle = self.proposal.is_none();
        let mut remaining = &reports[..];
        // A change must not be extended once it may have been proposed.
        for request in self.queue.iter_mut().filter(|it| is_idle && !it.has_sent_accept) {
            if let Change::Backfilled(batch) = &mut request.change {
                let count = remaining.len().min(BACKFILL_COUNT_MAX - batch.len());
                batch.extend(&remaining[..count]);
                remaining = &remaining[count..];
            }
        }
        // Read before enqueuing, which would schedule the proposal without the batch delay.
        let is_unscheduled = is_idle && self.retry_at.is_none();
        if !remaining.is_empty() {
            self.enqueue(now, ChangeOptions::default(), Change::Backfilled(remaining.to_vec()));
        }
        if is_unscheduled || self.retry_at.is_some_and(|at| at > now + self.proposal_delay()) {
            self.retry_at = Some(now + self.proposal_delay());
        }
        reports
    }

    /// Returns the delay before the first queued change is proposed while no proposal is in flight.
    /// The delay leaves time for more backfill reports, or for the batching voter to propose.
    pub(super) fn proposal_delay(&self) -> Duration {
        let Some(Change::Backfilled(batch)) = self.queue.front().map(|it| &it.change) else {
            return Duration::ZERO;
        };
        let Some(current) = &self.durable.current else { return BATCH_DELAY };
        let local = self.local.member.id;
        let is_batching_voter = self.batching_voter().is_none();
        if is_batching_voter || batch.iter().any(|(id, _)| *id != local) {
            return BATCH_DELAY;
        }
        let factor = current.backfilling_count().clamp(1, BATCH_DELAY_FACTOR_MAX);
        BATCH_DELAY * u32::try_from(factor).expect("the factor is clamped")
    }

    /// Returns the address of the voter that batches backfill reports, unless that is this node or
    /// only one member is backfilling. The role rotates with each epoch.
    fn batching_voter(&self) -> Option<SocketAddr> {
        let current = self.durable.current.as_ref()?;
        let voters: Vec<NodeId> = current.voters().collect();
        let index = current.epoch % voters.len() as u64;
        let member = current.by_node(voters[index as usize])?;
        let is_remote = member.id != self.local.member.id;
        (is_remote && current.backfilling_count() > 1).then(|| self.address_of(member))
    }
}
