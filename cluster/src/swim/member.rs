//! Claims about a member's state, and their ordering.
//!
//! # Invariants
//!
//! - All claims about one member are totally ordered by run, address, incarnation and state. Every
//!   node keeps the greatest, so all nodes converge on the same claim regardless of arrival order.
//! - Only the member itself raises its run or incarnation. Other nodes can only worsen its state.

use std::net::SocketAddr;

use crate::model::MemberId;

/// The state of a member as seen by this node, ordered from best to worst. The discriminants are
/// part of the packet format.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum State {
    /// The member responds to probes.
    Alive = 0,
    /// The member failed a probe and has not refuted the suspicion yet.
    Suspect = 1,
    /// The suspicion timed out. The SWIM paper calls this confirmed faulty.
    Dead = 2,
    /// The member announced that it is leaving.
    Left = 3,
}

impl State {
    /// Returns true if the member is alive or only suspected.
    pub const fn is_live(self) -> bool {
        matches!(self, Self::Alive | Self::Suspect)
    }
}

/// A member as seen by this node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SwimMember {
    /// Identity of the node.
    pub id: MemberId,
    /// Address of the member.
    pub address: SocketAddr,
    /// The member's state.
    pub state: State,
    /// Incarnation number, which the member itself raises to refute a claim.
    pub incarnation: u32,
    /// Identifies the process, like Cassandra's generation: its wall-clock start time in
    /// milliseconds, raised if necessary to supersede an earlier process.
    pub run: u64,
}

impl SwimMember {
    /// Returns the position of this claim in the order of all claims about the member.
    pub(super) const fn rank(&self) -> Rank {
        Rank { process: (self.run, self.address), incarnation: self.incarnation, state: self.state }
    }
}

/// The sort key of a claim: see [`SwimMember::rank`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Rank {
    /// The run and the address, which distinguish two processes of one node.
    pub(super) process: (u64, SocketAddr),
    pub(super) incarnation: u32,
    pub(super) state: State,
}

impl Rank {
    pub(super) const fn to_member(self, id: MemberId) -> SwimMember {
        let (run, address) = self.process;
        SwimMember { id, address, state: self.state, incarnation: self.incarnation, run }
    }
}

/// A membership update: a member's state and the member that asserts it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Claim {
    pub(super) member: SwimMember,
    /// The member that raised the suspicion. Transmitted only with suspicions.
    pub(super) accuser: MemberId,
}

impl Claim {
    /// Creates a claim made by the member itself, or one whose origin is irrelevant.
    pub(super) const fn new(member: SwimMember) -> Self {
        Self { member, accuser: member.id }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn run_beats_incarnation_which_beats_state() {
        let address = "10.0.0.1:7000".parse().unwrap();
        let member =
            SwimMember { id: MemberId(1), address, state: State::Alive, incarnation: 0, run: 5 };
        let restarted = SwimMember { run: 6, ..member };
        let refuted = SwimMember { incarnation: 1, ..member };
        let left = SwimMember { state: State::Left, ..member };
        assert!(restarted.rank() > refuted.rank());
        assert!(refuted.rank() > left.rank());
        assert!(left.rank() > member.rank());
        assert_eq!(left.rank().to_member(member.id), left);
    }
}
