//! A read or write succeeds only with enough replies that are still valid as far as its coordinator
//! can know. A reply is invalid if its store has since been lost or, for a read, if it predates a
//! change of the key's replica set.

use std::collections::BTreeSet;

use gridkv_cluster::model::token::database::DatabaseZero;
use gridkv_cluster::quorum::Level;
use gridkv_cluster::wire::message::PeerRequestKind;

use super::tap::TappedRequest;
use crate::workloads::clients::token_of_key;
use crate::workloads::history::{OpKind, OpOutcome};
use crate::world::World;

/// Checks an operation that has just completed on a coordinator whose topology has this `epoch`.
pub(crate) fn quorums_count_only_valid_replies(world: &mut World, index: usize, epoch: u64) {
    let (operation, monitor) = (&world.history.operations[index], &world.monitor);
    let kind = match (operation.kind, &operation.outcome) {
        (OpKind::Read, OpOutcome::Found(_)) => PeerRequestKind::Read,
        // A write that has already expired when it starts is a delete, which goes through
        // consensus. So does every write to a database with one slot.
        (OpKind::Write, OpOutcome::Acknowledged(_))
            if operation.expires_at.is_none()
                && crate::token_key().database_zero() == DatabaseZero::Sharded =>
        {
            PeerRequestKind::Write
        }
        _ => return,
    };
    if !world.injector.is_enabled() || !matches!(operation.level, Level::Quorum | Level::All) {
        return;
    }
    // A read that has met an open batch is answered by the leader, whose votes are checked separately.
    let leader_read_at =
        monitor.tap.leader_requests.get(&(operation.node, token_of_key(operation.key).slot()));
    if kind == PeerRequestKind::Read && leader_read_at.is_some_and(|at| *at >= operation.invoked_at)
    {
        return;
    }
    let set = monitor.placements[&epoch].replica_set(token_of_key(operation.key));
    let member = |node: usize| monitor.topologies[&epoch].member(world.nodes[node].id(node));
    let is_valid = |sent: &&TappedRequest| {
        let is_lost = sent.run < world.nodes[sent.replica].run
            && member(sent.replica).is_some_and(|member| member.store > sent.store);
        let is_current = kind == PeerRequestKind::Write || sent.request.epoch >= set.epoch();
        let has_kind = sent.request.kind == kind || (kind.is_read() && sent.request.kind.is_read());
        let is_own = has_kind && sent.arrived_at >= operation.invoked_at;
        is_own && is_current && !is_lost
    };
    let replies = monitor.tap.replied.get(&(operation.node, operation.key)).into_iter().flatten();
    let mut replicas: BTreeSet<usize> = replies.filter(is_valid).map(|it| it.replica).collect();
    // Requests to the coordinator's own replica do not use a link, so the tap does not see them.
    if member(operation.node).is_some_and(|it| set.nodes().contains(&it.node())) {
        replicas.insert(operation.node);
    }
    let count = set.current().len();
    let needed =
        operation.quorum.min(if operation.level == Level::All { count } else { count / 2 + 1 });
    let has_quorum = replicas.len() >= needed;
    assert!(has_quorum, "a quorum counts stale answers: only {replicas:?} hold: {operation:?}");
    world.report.count("checked: quorums");
}
