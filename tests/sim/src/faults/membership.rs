//! Membership changes: members leave, die permanently and are removed or replaced, or change
//! weight, and new members take their places. A simulated operator makes one change at a time.
//!
//! The operator also makes mistakes: while one member is being removed, it requests the removal of
//! a second, healthy member. The cluster rejects that request as long as acknowledged writes would
//! be lost, and the operator later cancels it. In some runs both members are healthy but
//! partitioned from the rest, and keep accepting writes.

use std::num::NonZeroU8;
use std::time::Duration;

use gridkv_cluster::topology::{Change, Topology, ZoneId};
use gridkv_cluster::{MemberId, NodeId};

use crate::world::World;
use crate::world::event::Event;
use crate::world::process::Process;

/// Interval at which the operator checks the progress of a change.
const CHECK_INTERVAL: Duration = Duration::from_millis(700);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum DepartureKind {
    /// The member leaves gracefully and transfers its data.
    Leave,
    /// The member leaves, but the operator may cancel the departure.
    CancellableLeave,
    /// The operator has cancelled the departure.
    Cancelled,
    /// The member is dead, and is removed.
    Remove,
    /// The member is dead, and a new one replaces it.
    Replace,
    /// The member is partitioned away together with another one, and is removed.
    RemoveIsolated,
    /// No member leaves: the replication factor is temporarily raised by one.
    MoreReplicas,
    /// The replication factor returns to its original value.
    FewerReplicas,
}

/// A departure in progress.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Departure {
    pub(crate) node: usize,
    id: MemberId,
    node_id: Option<NodeId>,
    kind: DepartureKind,
    /// The highest epoch seen on any node. That node may have died before persisting it.
    epoch_max: u64,
    /// A second member whose removal the operator requested by mistake.
    mistaken: Option<MistakenRemoval>,
    /// The other node on the minority side of the partition.
    partner: Option<usize>,
    /// A previously removed member and its node ID. Its data counts as lost until this departure
    /// completes.
    lost: Option<(usize, Option<NodeId>)>,
}

/// A healthy member whose removal was requested by mistake.
#[derive(Clone, Copy, Debug)]
struct MistakenRemoval {
    node: usize,
    id: MemberId,
    node_id: Option<NodeId>,
}

impl Departure {
    const fn new(node: usize, id: MemberId, node_id: Option<NodeId>, kind: DepartureKind) -> Self {
        Self { node, id, node_id, kind, epoch_max: 0, mistaken: None, partner: None, lost: None }
    }

    /// Returns the nodes that may lose their membership at any time.
    pub(crate) fn nodes(&self) -> impl Iterator<Item = usize> {
        [Some(self.node), self.mistaken.map(|it| it.node)].into_iter().flatten()
    }

    /// Returns `true` if the node is healthy but is being removed without transferring its data.
    pub(super) fn is_removed_alive(&self, node: usize) -> bool {
        self.kind == DepartureKind::RemoveIsolated && self.node == node
    }
}

impl World {
    /// Starts a membership change unless one is in progress. Returns `true` if it started one.
    pub(super) fn start_membership_change(&mut self, node: usize) -> bool {
        self.maybe_move_leaders();
        let are_all_members = self.running().count() == self.options.node_count
            && self.running().all(|(_, process)| process.node_id().is_some());
        // A former member that is still rejoining cannot leave yet.
        let newest = self.newest_topology();
        let is_member = newest.is_some_and(|it| it.member(self.member_id(node)).is_some());
        if self.departure.is_some() || !are_all_members || !is_member || self.options.node_count < 2
        {
            return false;
        }
        let can_die = self.options.node_count > 2;
        let may_lose_safely = self.may_lose_data(node) && self.options.is_within_tolerance;
        let kind = match self.injector.rng.u8(..8) {
            0 if !self.may_stop(node) => return false,
            0 => {
                // A different weight ends the even-ranges layout; a later change may restore it.
                let weights = if self.options.weight == 1 { [1, 1, 4] } else { [4, 16, 40] };
                self.nodes[node].weight = weights[self.injector.rng.usize(..3)];
                self.kill_process(node);
                self.schedule_start(node, 1_000);
                self.report.count("changes: Weight");
                return true;
            }
            1 => DepartureKind::CancellableLeave,
            2 | 3 if can_die && self.may_lose_data(node) => DepartureKind::Remove,
            // If losses exceed the guaranteed tolerance, the member has to be removed first.
            4 if can_die && may_lose_safely => DepartureKind::Replace,
            7 if self.options.node_count > 4 && may_lose_safely => DepartureKind::RemoveIsolated,
            5 if usize::from(self.options.replica_count) < self.options.node_count => {
                DepartureKind::MoreReplicas
            }
            _ => DepartureKind::Leave,
        };
        self.report.count(&format!("changes: {kind:?}"));
        let node_id = self.nodes[node].process.as_ref().and_then(Process::node_id);
        let mut departure = Departure::new(node, self.member_id(node), node_id, kind);
        if kind == DepartureKind::RemoveIsolated {
            let other = (node + self.injector.rng.usize(1..self.options.node_count))
                % self.options.node_count;
            departure.partner = Some(other);
            // The other members do not wait for its data.
            self.loss_tracker.record_loss(self.now, node, node_id);
            self.isolate_pair([node, other]);
        }
        self.trace.log(self.now, || format!("{departure:?}"));
        self.departure = Some(departure);
        if matches!(kind, DepartureKind::Remove | DepartureKind::Replace) {
            self.crash_machine(node);
            self.loss_tracker.record_loss(self.now, node, node_id);
            let replaces =
                if kind == DepartureKind::Replace { format!("n{node}") } else { String::new() };
            self.replace_node(node, &replaces);
        }
        self.advance_departure();
        true
    }

    /// Performs the next step of the current departure.
    pub(crate) fn advance_departure(&mut self) {
        let Some(departure) = self.departure else { return };
        let Departure { node, id, kind, epoch_max, .. } = departure;
        if matches!(kind, DepartureKind::MoreReplicas | DepartureKind::FewerReplicas) {
            return self.advance_replication_change(kind == DepartureKind::MoreReplicas);
        }
        // The operator trusts the other nodes, and the departing process if it reports having left
        // or is still a member.
        let trusted = self
            .running()
            .filter(|(at, process)| *at != node || process.has_left || process.node_id().is_some());
        let topologies = trusted.filter_map(|(_, process)| process.topology());
        let newest = topologies.max_by_key(|it| it.epoch);
        let member = newest.and_then(|it| it.member(id)).map(|it| it.node);
        let is_listed = |list: fn(&Topology) -> &[u16]| {
            newest.zip(member).is_some_and(|(it, member)| list(it).contains(&member))
        };
        let (is_leaving, is_removed) = (is_listed(|it| &it.leaving), is_listed(|it| &it.gone));
        let epoch = newest.map(|it| it.epoch);
        self.trace.log(self.now, || {
            format!("operator checks n{node}, {kind:?}: epoch {epoch:?}, leaving {is_leaving}")
        });
        if epoch.is_some() && member.is_none() {
            return self.on_member_gone(departure, epoch);
        }
        // An earlier request may still make the member leave.
        let is_settled = !is_leaving && !self.running().any(|(_, process)| process.has_proposals());
        let is_current = epoch.is_some_and(|epoch| epoch >= epoch_max);
        if kind == DepartureKind::Cancelled && is_current && is_settled {
            return self.complete_departure(departure);
        }
        let epoch_max = epoch.map_or(epoch_max, |epoch| epoch.max(epoch_max));
        self.departure = Some(Departure { epoch_max, ..departure });
        self.schedule(CHECK_INTERVAL, Event::Operator);
        let change = match kind {
            DepartureKind::CancellableLeave if is_leaving && self.injector.rng.bool() => {
                self.departure =
                    Some(Departure { kind: DepartureKind::Cancelled, epoch_max, ..departure });
                Change::CancelLeave { id: id.0 }
            }
            DepartureKind::Cancelled if is_leaving => Change::CancelLeave { id: id.0 },
            // Completes any change that was accepted but not reported.
            DepartureKind::Cancelled => Change::Noop,
            DepartureKind::Leave | DepartureKind::CancellableLeave if !is_leaving => {
                Change::Leave { id: id.0, is_forced: true }
            }
            DepartureKind::Remove | DepartureKind::RemoveIsolated if !is_removed => {
                Change::Remove { id: id.0 }
            }
            DepartureKind::Remove | DepartureKind::RemoveIsolated | DepartureKind::Replace
                if is_removed =>
            {
                return self.remove_another_by_mistake(node);
            }
            _ => return,
        };
        self.request_change(change, Some(id));
    }

    /// Continues a departure whose member is absent from the topology of `epoch`.
    fn on_member_gone(&mut self, departure: Departure, epoch: Option<u64>) {
        let Departure { node, node_id, kind, epoch_max, .. } = departure;
        if let Some(MistakenRemoval { node: other, id, node_id: victim }) = departure.mistaken {
            // Votes for the removal expire with the next epoch.
            let epoch_max = epoch.map_or(epoch_max, |epoch| epoch + 1);
            let next = Departure::new(other, id, victim, DepartureKind::Cancelled);
            self.departure = Some(Departure { epoch_max, lost: Some((node, node_id)), ..next });
            if kind == DepartureKind::RemoveIsolated {
                self.kill_process(node);
                self.replace_node(node, "");
            }
            return self.schedule(CHECK_INTERVAL, Event::Operator);
        }
        self.complete_departure(departure);
        // Other members now hold its data.
        self.loss_tracker.record_recovery(self.now, node, node_id);
        // A dead member's machine was already reused when the departure started.
        if !matches!(kind, DepartureKind::Remove | DepartureKind::Replace) {
            self.retire_member(node, node_id);
        }
    }

    /// Restarts a replacement node as an ordinary joining node. The member is being removed instead
    /// of replaced, and the cluster rejects the replacement of an unknown member (seed 0x7e562).
    pub(crate) fn abandon_replacement(&mut self, id: MemberId) {
        let is_replaced = |it: &Departure| it.id == id && it.kind == DepartureKind::Replace;
        let Some(Departure { node, .. }) = self.departure.filter(is_replaced) else { return };
        self.nodes[node].replaces.clear();
        if self.nodes[node].process.as_ref().is_some_and(|it| it.node_id().is_none()) {
            self.kill_process(node);
            self.schedule_start(node, 500);
        }
    }

    fn complete_departure(&mut self, departure: Departure) {
        self.departure = None;
        if let Some((node, node_id)) = departure.lost {
            self.loss_tracker.record_recovery(self.now, node, node_id);
        }
    }

    /// Requests the removal of a healthy member while the member at `node` is being removed. The
    /// victim is the other partitioned node if there is one; otherwise a random node is chosen half
    /// of the time.
    fn remove_another_by_mistake(&mut self, node: usize) {
        let Some(departure) = self.departure.filter(|it| it.mistaken.is_none()) else { return };
        let any = self.injector.rng.usize(..self.options.node_count);
        let is_skipped = departure.partner.is_none() && self.injector.rng.bool();
        let other = departure.partner.unwrap_or(any);
        let node_id = self.nodes[other].process.as_ref().and_then(Process::node_id);
        if !self.options.is_within_tolerance || other == node || node_id.is_none() || is_skipped {
            return;
        }
        // The nodes of the majority under test must remain members (seed 0x861d4).
        if self.majority.contains(&other) {
            return;
        }
        let mistaken = MistakenRemoval { node: other, id: self.member_id(other), node_id };
        self.departure = Some(Departure { mistaken: Some(mistaken), ..departure });
        self.report.count("changes: a mistake");
        self.trace.log(self.now, || format!("operator removes n{other} by mistake"));
        self.request_change(Change::Remove { id: mistaken.id.0 }, Some(mistaken.id));
    }

    /// Sometimes sets another leader zone, which may have no members.
    fn maybe_move_leaders(&mut self) {
        if self.options.has_zones && self.injector.rng.bool() {
            let zone = format!("zone-{}", self.injector.rng.u8(..4));
            self.report.count("changes: LeaderZone");
            self.trace.log(self.now, || format!("operator prefers leaders in {zone}"));
            self.request_change(Change::SetLeaderZone(ZoneId::of(&zone)), None);
        }
    }

    /// Requests a change from any member except `except`.
    pub(crate) fn request_change(&mut self, change: Change, except: Option<MemberId>) {
        let is_candidate = |(at, process): &(usize, &Process)| {
            let is_other = Some(self.member_id(*at)) != except;
            process.node_id().is_some() && !self.nodes[*at].is_paused && is_other
        };
        let candidates: Vec<usize> =
            self.running().filter(is_candidate).map(|(at, _)| at).collect();
        if candidates.is_empty() {
            return;
        }
        let at = candidates[self.injector.rng.usize(..candidates.len())];
        let now = self.node_now(at);
        let accepts_loss = !self.options.is_within_tolerance;
        self.process_mut(at).propose(now, change, accepts_loss);
        self.run_iteration(at);
    }

    /// Raises the replication factor by one until all slots have the extra replica or the operator
    /// cancels the change, and then restores the original value.
    fn advance_replication_change(&mut self, is_raising: bool) {
        let original = self.options.replica_count;
        let newest = self.newest_topology();
        let current = newest.map_or(original, |it| it.replica_count);
        let is_rebalanced = newest.is_some_and(|it| it.migrating_count() == 0);
        if !is_raising && current == original {
            self.departure = None;
            return;
        }
        self.schedule(CHECK_INTERVAL, Event::Operator);
        if is_raising && current == original {
            self.request_change(Change::SetReplicas { count: original + 1, acks_min: None }, None);
        } else if !is_raising || is_rebalanced || self.injector.rng.u8(..8) == 0 {
            if let Some(departure) = &mut self.departure {
                departure.kind = DepartureKind::FewerReplicas;
            }
            self.request_change(
                Change::SetReplicas { count: original, acks_min: NonZeroU8::new(original / 2 + 1) },
                None,
            );
        }
    }

    /// Stops the process of a member that has left. No data is lost, because other members hold all
    /// of it.
    fn retire_member(&mut self, node: usize, node_id: Option<NodeId>) {
        self.kill_process(node);
        self.loss_tracker.record_recovery(self.now, node, node_id);
        self.replace_node(node, "");
    }
}
