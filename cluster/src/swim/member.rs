//! Claims about a member's state, and their ordering.
//!
//! # Invariants
//!
//! - All claims about one member are totally ordered by run, address, incarnation and state. Every
//!   node keeps the greatest, so all nodes converge on the same claim regardless of arrival order.
//! - Only the member itself raises its run or incarnation. Other nodes can only worsen its state.

use std::net::{IpAddr, SocketAddr};

use rkyv::rancor::{Failure, Panic};
use rkyv::rend::unaligned::u16_ule;
use rkyv::with::{ArchiveWith, DeserializeWith, SerializeWith};
use rkyv::{Archive, Deserialize, Place, Serialize};

use crate::model::MemberId;
use crate::model::archive::{Reader, Unaligned, Writer};

/// The state of a member as seen by this node, ordered from best to worst. The discriminants are
/// part of the packet format.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Archive, Serialize, Deserialize,
)]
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
#[derive(Clone, Copy, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct SwimMember {
    /// Identity of the node.
    pub id: MemberId,
    /// Address of the member.
    #[rkyv(with = Address)]
    pub address: SocketAddr,
    /// The member's state.
    pub state: State,
    /// Incarnation number, which the member itself raises to refute a claim.
    #[rkyv(with = Unaligned)]
    pub incarnation: u32,
    /// Identifies the process, like Cassandra's generation: its wall-clock start time in
    /// milliseconds, raised if necessary to supersede an earlier process.
    #[rkyv(with = Unaligned)]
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
#[derive(Clone, Copy, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub(super) struct Claim {
    pub(super) member: SwimMember,
    /// The member that raised the suspicion.
    pub(super) accuser: MemberId,
}

impl Claim {
    /// Creates a claim made by the member itself, or one whose origin is irrelevant.
    pub(super) const fn new(member: SwimMember) -> Self {
        Self { member, accuser: member.id }
    }
}

/// Archives an address at which a member can be reached: the bytes of the IP address before the root,
/// which has their number and the port.
#[derive(Debug)]
#[expect(unnameable_types, reason = "only derived code names it")]
pub struct Address;

impl ArchiveWith<SocketAddr> for Address {
    type Archived = [u16_ule; 2];
    type Resolver = ();

    fn resolve_with(address: &SocketAddr, (): (), out: Place<Self::Archived>) {
        out.write([if address.is_ipv4() { 4 } else { 16 }, address.port()].map(Into::into));
    }
}

impl SerializeWith<SocketAddr, Writer> for Address {
    fn serialize_with(address: &SocketAddr, out: &mut Writer) -> Result<(), Panic> {
        match address.ip() {
            IpAddr::V4(ip) => out.extend(ip.octets()),
            IpAddr::V6(ip) => out.extend(ip.octets()),
        }
        Ok(())
    }
}

impl DeserializeWith<[u16_ule; 2], SocketAddr, Reader<'_>> for Address {
    fn deserialize_with(
        root: &[u16_ule; 2],
        reader: &mut Reader<'_>,
    ) -> Result<SocketAddr, Failure> {
        let [length, port] = root.map(u16_ule::to_native);
        let bytes = reader.take(length.into())?;
        let v4 = <[u8; 4]>::try_from(bytes).map(IpAddr::from);
        let ip = v4.or_else(|_| <[u8; 16]>::try_from(bytes).map(IpAddr::from)).ok();
        let ip = ip.filter(|it| port != 0 && !it.is_unspecified()).ok_or(Failure)?;
        Ok(SocketAddr::new(ip, port))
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
