//! Filters other nodes' topology requests before they reach the consensus state machine.

use super::{DEFERRED_COUNT_MAX, LOOPBACK, MemberOutput, Membership};
use crate::identity::Sender;
use crate::model::time::Now;
use crate::model::{MemberId, NodeId};
use crate::swim;
use crate::topology::consensus::{self, ReplyTo, Request, Response};
use crate::topology::{Change, Member, Refusal};
use crate::wire::VERSION_ANNOUNCED_EVICTION;

impl Membership {
    pub(super) fn on_request(
        &mut self,
        now: Now,
        reply_to: ReplyTo,
        sender: Sender,
        request: Request,
    ) {
        assert_ne!(reply_to, LOOPBACK, "local requests bypass the driver");
        assert_ne!(reply_to, ReplyTo::LOCAL_SURVEY, "the survey is for another node");
        let is_disk_stalled =
            self.deferred.as_ref().is_some_and(|held| held.len() >= DEFERRED_COUNT_MAX);
        let refusal = if !request.may_come_from(sender) {
            Response::Rejected(Refusal::Invalid)
        } else if is_disk_stalled || self.would_evict_live_member(&request) {
            // The requester will retry.
            Response::Pending
        } else if self.would_replace_live_member(&request) {
            Response::Rejected(Refusal::IsAlive)
        } else {
            if let Request::Join { member, .. } = &request {
                self.record_client_address(now, member);
            }
            return self.send_to_consensus(now, consensus::Input::Request(reply_to, request));
        };
        self.outputs.push_back(MemberOutput::Response(reply_to, refusal));
    }

    /// Returns true if a joining node wants to replace a member that is alive.
    fn would_replace_live_member(&self, request: &Request) -> bool {
        let Request::Join { member, replaces, .. } = request else { return false };
        let Some(state) = &self.state else { return false };
        if replaces.is_empty() || state.topology.member(member.id()).is_some() {
            return false;
        }
        let Some(old) = state.topology.find_member(replaces) else { return false };
        // If the new node has taken over the address, the old process no longer runs there.
        old.address != member.address
            && self.swim.member(old.id()).is_some_and(|it| it.state == swim::State::Alive)
    }

    /// Returns true if the request would evict a member that this node can reach.
    ///
    /// The objection belongs in phase 1. Once an eviction may have been chosen, every later proposal must
    /// complete it, so an objection in phase 2 would block all changes while the member is alive.
    fn would_evict_live_member(&self, request: &Request) -> bool {
        let Some(topology) = self.state.as_ref().map(|it| &it.topology) else { return false };
        let id = match request {
            Request::Prepare { evicted, .. } if *evicted != 0 => {
                topology.by_node(NodeId(*evicted)).map(Member::id)
            }
            Request::Accept { change: Change::Evict { id }, .. }
                if topology.version < VERSION_ANNOUNCED_EVICTION =>
            {
                Some(MemberId(*id))
            }
            _ => None,
        };
        id.is_some_and(|id| !self.unreachable.contains_key(&id))
    }
}
