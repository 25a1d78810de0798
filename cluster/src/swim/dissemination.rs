//! The dissemination buffer: membership updates waiting to be piggybacked on packets. It holds at
//! most one update per member and prefers those sent least often.
//!
//! # Invariants
//!
//! - An update is removed after it has been sent `sent_max` times, or when a newer update for its
//!   member arrives.
//! - Among updates sent equally often, the newest goes first, so a flood does not delay fresh
//!   updates.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use super::member::Claim;
use crate::model::MemberId;

/// The position of an update in the queue. The lowest is sent first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Priority {
    sent_count: u32,
    /// Unique among all updates.
    insertion: Reverse<u64>,
}

/// The queued updates, indexed by member and by priority.
#[derive(Debug, Default)]
pub(super) struct GossipQueue {
    priorities: BTreeMap<MemberId, Priority>,
    claims: BTreeMap<Priority, Claim>,
    added_count: u64,
}

impl GossipQueue {
    pub(super) fn len(&self) -> usize {
        assert_eq!(self.claims.len(), self.priorities.len());
        self.claims.len()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.claims.is_empty()
    }

    /// Adds a claim, replacing any earlier one about the same member.
    pub(super) fn add(&mut self, claim: Claim) {
        self.remove(claim.member.id);
        self.added_count += 1;
        self.insert(Priority { sent_count: 0, insertion: Reverse(self.added_count) }, claim);
    }

    fn insert(&mut self, priority: Priority, claim: Claim) {
        self.priorities.insert(claim.member.id, priority);
        let previous = self.claims.insert(priority, claim);
        assert!(previous.is_none(), "the queue position is unused");
    }

    pub(super) fn remove(&mut self, id: MemberId) {
        if let Some(priority) = self.priorities.remove(&id) {
            self.claims.remove(&priority).expect("both indexes of updates agree");
        }
    }

    pub(super) fn clear(&mut self) {
        self.claims.clear();
        self.priorities.clear();
    }

    /// Passes updates to `send` until it returns false, and counts the accepted ones as sent.
    pub(super) fn transmit(&mut self, sent_max: u32, mut send: impl FnMut(&Claim) -> bool) {
        assert!(sent_max > 0);
        let queued = self.claims.iter().map(|(priority, claim)| (*priority, *claim));
        let sent: Vec<_> = queued.take_while(|(_, claim)| send(claim)).collect();
        for (mut priority, claim) in sent {
            self.remove(claim.member.id);
            priority.sent_count += 1;
            if priority.sent_count < sent_max {
                self.insert(priority, claim);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::member::{State, SwimMember};
    use super::*;

    fn claim(id: u64, incarnation: u32) -> Claim {
        let address = "10.0.0.1:7000".parse().unwrap();
        let member =
            SwimMember { id: MemberId(id), address, state: State::Alive, incarnation, run: 1 };
        Claim::new(member)
    }

    fn transmit(queue: &mut GossipQueue, count: usize) -> Vec<u64> {
        let mut ids = Vec::new();
        queue.transmit(2, |it| {
            let fits = ids.len() < count;
            if fits {
                ids.push(it.member.id.0);
            }
            fits
        });
        ids
    }

    #[test]
    fn least_sent_update_goes_first() {
        let mut queue = GossipQueue::default();
        for id in 1..=3 {
            queue.add(claim(id, 0));
        }
        assert_eq!(transmit(&mut queue, 2), [3, 2]);
        assert_eq!(transmit(&mut queue, 2), [1, 3]);
        assert_eq!(transmit(&mut queue, 9), [2, 1]);
        assert_eq!(queue.len(), 0);
    }

    #[test]
    fn newer_update_resets_transmit_count() {
        let mut queue = GossipQueue::default();
        queue.add(claim(1, 0));
        assert_eq!(transmit(&mut queue, 9), [1]);
        queue.add(claim(1, 1));
        assert_eq!(queue.len(), 1);
        assert_eq!(transmit(&mut queue, 9), [1]);
        assert_eq!(transmit(&mut queue, 9), [1]);
        assert_eq!(queue.len(), 0);
    }
}
