//! Filters other nodes' topology requests before they reach the consensus state machine.

use super::{HELD_COUNT_MAX, Member, MemberOutput, VIA_OWN};
use crate::identity::Sender;
use crate::model::MemberId;
use crate::swim;
use crate::time::Now;
use crate::topology::agreement::{self, Answer, Request, Via};
use crate::topology::{Change, Refusal};

impl Member {
    pub(super) fn on_request(&mut self, now: Now, via: Via, sender: Sender, request: Request) {
        assert_ne!(via, VIA_OWN, "local requests bypass the driver");
        assert_ne!(via, Via::OWN_SURVEY, "the survey is for another node");
        let is_disk_still = self.held.as_ref().is_some_and(|held| held.len() >= HELD_COUNT_MAX);
        let refusal = if !request.may_come_from(sender) {
            Answer::Rejected(Refusal::Invalid)
        } else if is_disk_still || self.would_evict_the_living(&request) {
            // The requester will retry.
            Answer::Pending
        } else if self.would_replace_the_living(&request) {
            Answer::Rejected(Refusal::IsAlive)
        } else {
            if let Request::Join { member, .. } = &request {
                self.hear_description(now, member);
            }
            return self.tell_agreement(now, agreement::Input::Request(via, request));
        };
        self.outputs.push_back(MemberOutput::Answer(via, refusal));
    }

    /// Returns true if a joining node wants to replace a member that is alive.
    fn would_replace_the_living(&self, request: &Request) -> bool {
        let Request::Join { member, replaces, .. } = request else { return false };
        let present = self.state.as_ref().map(|state| &state.topology);
        let Some(current) = present.filter(|_| !replaces.is_empty()) else { return false };
        let is_known = current.member(member.id()).is_some();
        let old = current.called(replaces).filter(|old| !is_known && old.address != member.address);
        let seen = old.and_then(|old| self.swim.member(old.id()));
        seen.is_some_and(|it| it.state == swim::State::Alive)
    }

    /// Returns true if the request would evict a member that this node can reach.
    fn would_evict_the_living(&self, request: &Request) -> bool {
        let Request::Accept { change: Change::Evict(id), .. } = request else { return false };
        !self.silent.contains_key(&MemberId(*id))
    }
}
