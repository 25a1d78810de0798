//! Claims about a member, and their order.
//!
//! # Invariants
//!
//! - All claims about one member are totally ordered: by run, address, incarnation, state. Every
//!   node keeps the largest, so all nodes end with the same claim, whatever the order of arrival.
//! - Only the member itself raises its run or incarnation; others only make its state worse.

use std::net::SocketAddr;

use crate::model::MemberId;

/// The believed state of a member, from the best to the worst.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum State {
    /// The member answers.
    Alive,
    /// The member did not answer a probe, and has not refuted that yet.
    Suspect,
    /// The member was suspect for too long.
    Dead,
    /// The member has said that it leaves.
    Left,
}

impl State {
    /// True when the member takes part: alive, or only suspected.
    #[must_use]
    pub const fn is_live(self) -> bool {
        matches!(self, Self::Alive | Self::Suspect)
    }
}

/// One member as this node knows it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Member {
    /// Identity of the node.
    pub id: MemberId,
    /// Address at which it is reached.
    pub address: SocketAddr,
    /// The believed state.
    pub state: State,
    /// Incarnation, which the member itself raises to refute a claim.
    pub incarnation: u32,
    /// The process: wall-clock milliseconds at its start.
    pub run: u64,
}

impl Member {
    /// The place in the order of all claims about this member.
    pub(super) const fn rank(&self) -> Rank {
        Rank { process: (self.run, self.address), incarnation: self.incarnation, state: self.state }
    }
}

/// The order of claims: see [`Member::rank`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Rank {
    /// The run and the address, which distinguish two processes of one node.
    pub(super) process: (u64, SocketAddr),
    pub(super) incarnation: u32,
    pub(super) state: State,
}

impl Rank {
    /// The claim with this rank.
    pub(super) const fn of(self, id: MemberId) -> Member {
        let (run, address) = self.process;
        Member { id, address, state: self.state, incarnation: self.incarnation, run }
    }
}

/// A member's state, and the member that says so.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Claim {
    pub(super) member: Member,
    /// The member that suspects it; travels with suspicions only.
    pub(super) by: MemberId,
}

impl Claim {
    /// A claim by the member itself, or one whose origin does not matter.
    pub(super) const fn plain(member: Member) -> Self {
        Self { member, by: member.id }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A later run beats a higher incarnation and that a worse state.
    #[test]
    fn run_beats_incarnation_which_beats_state() {
        let address = "10.0.0.1:7000".parse().unwrap();
        let member =
            Member { id: MemberId(1), address, state: State::Alive, incarnation: 0, run: 5 };
        let restarted = Member { run: 6, ..member };
        let refuted = Member { incarnation: 1, ..member };
        let left = Member { state: State::Left, ..member };
        assert!(restarted.rank() > refuted.rank());
        assert!(refuted.rank() > left.rank());
        assert!(left.rank() > member.rank());
        assert_eq!(left.rank().of(member.id), left);
    }
}
