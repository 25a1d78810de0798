//! The responder side of anti-entropy: serves peers that compare their replica of a range with this
//! store.
//!
//! A peer also sees records that are not durable yet. It merges every record that this store has
//! accepted, acknowledged or not, just as it eventually would if this node kept running.

use gridkv_cluster::anti_entropy::{Stretch, VERSION_COUNT_MAX, Versions, compare};
use gridkv_cluster::quorum::{Context, Hold, Response, comparable};
use gridkv_cluster::wire::comparison::{ComparisonReplyWriter, ComparisonRequest, Own};
use gridkv_cluster::wire::message::{PeerRequest, Reason, Reply, ReplyKind};
use gridkv_cluster::{Mutation, Token, Version};

use super::store::WaitReason;
use crate::backend::{Step, Storage};

/// Approximate maximum number of entries examined for one reply.
const EXAMINED_MAX: usize = 32 << 10;
/// Number of entries examined per step.
const STEP_COUNT: usize = 512;
/// A reply is cut off once it reaches this many bytes.
const REPLY_BYTES: usize = 256 << 10;

/// The versions that a store has accepted.
struct Accepted<'a>(&'a dyn Storage);

impl Versions for Accepted<'_> {
    fn walk_versions(
        &self,
        span: Stretch,
        budget: usize,
        visit: &mut dyn FnMut(Token, Version),
    ) -> Option<Token> {
        self.0.walk_versions(span, budget, visit)
    }

    fn are_damaged(&self) -> bool {
        self.0.log_stats().is_some_and(|log| log.damaged_count > 0)
    }
}

/// Builds the reply to an anti-entropy request. Fails if records must be read from disk first.
pub(super) fn answer(
    store: &mut dyn Storage,
    context: &Context<'_>,
    token: Token,
    ask: PeerRequest,
    mutation: &Mutation<'_>,
) -> Result<Response, WaitReason> {
    let said = |kind, record| {
        let reply = Some(Reply::new(ask.request, kind));
        Ok(Response { reply, record, hold: Hold::Nothing })
    };
    let is_whole = match comparable(context, ask, token) {
        Ok(is_whole) => is_whole,
        Err(refused) => return said(refused, None),
    };
    let Ok(question) = ComparisonRequest::decode(mutation) else {
        let epoch = context.view.epoch();
        return said(ReplyKind::Refused { epoch, reason: Reason::Failed }, None);
    };
    let answer = match &question.own {
        Own::Digest(theirs) => {
            let (stretch, newer_than) = (question.stretch, question.newer_than);
            let answer = compare(&Accepted(store), stretch, newer_than, *theirs);
            ComparisonReplyWriter::digests(&answer).finish(None)
        }
        Own::Versions(theirs) => {
            let collected = context.view.topology.collection.collected();
            let gone = if is_whole { gone(store, collected, theirs) } else { Vec::new() };
            records(store, &question, theirs, &gone)?
        }
    };
    said(ReplyKind::Compared { is_whole }, Some(answer))
}

/// Returns the peer's records that were deleted by tombstones which all replicas have since
/// garbage-collected. Only a store with complete data can determine this.
fn gone(
    store: &dyn Storage,
    collected: Version,
    theirs: &[(Token, Version)],
) -> Vec<(Token, Version)> {
    let accepted = Accepted(store);
    let is_gone = |(token, version): &&(Token, Version)| {
        let mut is_there = false;
        accepted
            .walk_versions(Stretch { first: *token, last: *token }, 1, &mut |_, _| is_there = true);
        *version <= collected && !is_there
    };
    if accepted.are_damaged() {
        Vec::new()
    } else {
        // Later anti-entropy rounds find the rest.
        theirs.iter().filter(is_gone).take(VERSION_COUNT_MAX).copied().collect()
    }
}

/// Returns the records that the peer is missing.
fn records(
    store: &mut dyn Storage,
    question: &ComparisonRequest,
    theirs: &[(Token, Version)],
    gone: &[(Token, Version)],
) -> Result<rkyv::util::AlignedVec, WaitReason> {
    let ComparisonRequest { stretch, newer_than, .. } = question;
    let mut known = theirs.to_vec();
    known.sort_unstable();
    let mut is_beyond = |token, version: Version| {
        stretch.contains(token)
            && version.timestamp > *newer_than
            && known.binary_search(&(token, version)).is_err()
    };
    let (mut writer, mut examined) = (ComparisonReplyWriter::records(gone), 0);
    let (mut from, empty) = (stretch.first, writer.len());
    loop {
        let mut push = |record: &Mutation<'_>| writer.push(record);
        let next = match store.walk_accepted(from, STEP_COUNT, &mut is_beyond, &mut push) {
            Step::Done(next) => next.filter(|next| stretch.contains(*next)),
            // Send the records found so far. The rest will be in memory when the peer asks again.
            Step::Loading(_) if writer.len() > empty => return Ok(writer.finish(Some(from))),
            Step::Loading(ticket) => return Err(WaitReason::Ticket(ticket)),
        };
        examined += STEP_COUNT;
        let Some(next) = next else { return Ok(writer.finish(None)) };
        assert!(next > from, "a scan makes progress");
        if writer.len() >= REPLY_BYTES || examined >= EXAMINED_MAX {
            return Ok(writer.finish(Some(next)));
        }
        from = next;
    }
}
