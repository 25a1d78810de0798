//! Batches backfill reports. Every change is a new epoch for all nodes, so one member proposes the
//! reports of all members together.
//!
//! A member that has backfilled slots reports them to one voter, which all members choose in the
//! same way. It also queues the report as its own change request, and proposes it itself if that
//! voter is unavailable.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::Duration;

use super::proposing::ChangeOptions;
use super::{Consensus, Request};
use crate::model::NodeId;
use crate::time::Instant;
use crate::topology::Change;
use crate::topology::slots::{FILLED_COUNT_MAX, Filled};

/// Time for which backfill reports are batched before they are proposed.
pub(super) const BATCH_DELAY: Duration = Duration::from_millis(100);

/// A member that has forwarded its report waits [`BATCH_DELAY`] times the number of backfilling
/// members, up to this factor, before proposing it itself.
const BATCH_DELAY_FACTOR_MAX: usize = 16;

impl Consensus {
    /// Reports slots that this node has backfilled, so that the members can agree to complete their
    /// migration.
    pub(super) fn on_filled(&mut self, now: Instant, filled: Vec<Filled>) {
        let own = self.own.member.id;
        let update = self.batch_reports(now, filled.into_iter().map(|it| (own, it)).collect());
        if let Some(to) = self.batching_voter().filter(|_| !update.is_empty()) {
            self.send(to, Request::Filled(update));
        }
    }

    /// Adds backfill reports to the batch. Returns the new ones, up to the size limit of a change;
    /// the rest will be reported again.
    pub(super) fn batch_reports(
        &mut self,
        now: Instant,
        mut reports: Vec<(u64, Filled)>,
    ) -> Vec<(u64, Filled)> {
        let mut queued = BTreeSet::new();
        for request in &self.requested {
            if let Change::Fill(batch) = &request.change {
                queued.extend(batch.iter().copied());
            }
        }
        reports.retain(|it| queued.insert(*it));
        reports.truncate(FILLED_COUNT_MAX);
        if reports.is_empty() {
            return reports;
        }
        let is_idle = self.proposal.is_none();
        let mut remaining = &reports[..];
        // A change must not be extended once it may have been proposed.
        for request in self.requested.iter_mut().filter(|it| is_idle && !it.has_sent_accept) {
            if let Change::Fill(batch) = &mut request.change {
                let count = remaining.len().min(FILLED_COUNT_MAX - batch.len());
                batch.extend(&remaining[..count]);
                remaining = &remaining[count..];
            }
        }
        let is_unscheduled = is_idle && self.retry_at.is_none();
        if !remaining.is_empty() {
            self.request_change(now, ChangeOptions::default(), Change::Fill(remaining.to_vec()));
        }
        if is_unscheduled || self.retry_at.is_some_and(|at| at > now + self.proposal_delay()) {
            self.retry_at = Some(now + self.proposal_delay());
        }
        reports
    }

    /// Returns the delay before the first queued change is proposed while no proposal is in flight.
    /// The delay leaves time for more backfill reports, or for the batching voter to propose.
    pub(super) fn proposal_delay(&self) -> Duration {
        let Some(Change::Fill(batch)) = self.requested.front().map(|it| &it.change) else {
            return Duration::ZERO;
        };
        let Some(current) = &self.durable.current else { return BATCH_DELAY };
        let own = self.own.member.id;
        let is_batching_voter = self.batching_voter().is_none();
        if is_batching_voter || batch.iter().any(|(id, _)| *id != own) {
            return BATCH_DELAY;
        }
        let factor = current.filler_count().clamp(1, BATCH_DELAY_FACTOR_MAX);
        BATCH_DELAY * u32::try_from(factor).expect("the factor is clamped")
    }

    /// Returns the address of the voter that batches backfill reports, unless that is this node or
    /// only one member is backfilling. The role rotates with each epoch.
    fn batching_voter(&self) -> Option<SocketAddr> {
        let current = self.durable.current.as_ref()?;
        let voters: Vec<NodeId> = current.voters().collect();
        let at = current.epoch % voters.len() as u64;
        let member = current.by_node(voters[at as usize])?;
        let is_another = member.id != self.own.member.id;
        (is_another && current.filler_count() > 1).then(|| self.address_of(member))
    }
}
