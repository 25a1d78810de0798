//! Tests of coordinators and replicas on a few nodes, over a network that drops messages only on
//! request.

mod basics;
mod clocks;
mod epochs;
mod expiry;
mod flow;
mod hedging;
mod kit;
mod late_replies;
mod leaders;
mod ordering;
mod reach;
mod replica;
mod script;

use std::assert_matches;
use std::collections::BTreeSet;
use std::sync::Arc;

use self::kit::{CONFIG, OpResult, is_acknowledged, text};
use super::*;
use crate::model::NodeId;
use crate::model::mutation::Draft;
use crate::model::time::WallTime;
use crate::model::token::Token;
use crate::topology::Topology;
use crate::topology::placement::Placement;
use crate::wire::message::PeerRequestKind::{Read, Repair, Write};
use crate::wire::message::{Leadership, PeerRequestKind, Reason, ReplyKind};

const WRITTEN: ReplyKind = written(Leadership::None);

const fn written(leadership: Leadership) -> ReplyKind {
    ReplyKind::Written { replaced: false, leadership }
}

/// Returns the view of node 1, with all members reachable.
fn view_of(topology: Topology) -> View {
    let placement = Arc::new(Placement::new(&topology));
    View::new(Arc::new(topology), placement, Some(NodeId(1)))
}

fn replica_context(view: &View, replica_state: ReplicaState, wall: WallTime) -> Context<'_> {
    Context {
        view,
        replica_state,
        frozen: crate::topology::FlushScope::NONE,
        is_recovered: &|_| false,
        slot_status: &|_| SlotStatus::default(),
        wall,
        started_at: WallTime::EPOCH,
        reply_bytes_max: CONFIG.reply_bytes_max,
    }
}

fn write_op(key: &[u8], value: &[u8]) -> OpKind {
    OpKind::Write(Draft::new(key, Some(value), None))
}

#[track_caller]
fn assert_unknown(result: &OpResult) {
    assert_matches!(result, OpResult::Done(Outcome::Unknown(_)));
}

fn not_applied(error: OpError) -> OpResult {
    OpResult::Done(Outcome::NotApplied(error))
}
