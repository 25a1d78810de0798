//! SWIM packets: a version byte, followed by a packed [rkyv archive](crate::model::archive) of a
//! [`Packet`].
//!
//! A packet is accepted or rejected as a whole. The version, states and addresses must be valid, the
//! runs in range, and the claims at most [`CLAIMS_MAX`], with no trailing bytes.

use rkyv::{Archive, Deserialize, Serialize};

use super::config::MEMBERS_MAX;
use super::member::{Address, Claim, State, SwimMember};
use super::roster::LiveDigest;
use crate::model::MemberId;
use crate::model::archive::{List, Nested, Packed, Unaligned, packed, packed_bytes};
use std::net::{Ipv6Addr, SocketAddr};

pub(super) const VERSION: u8 = 3;
/// Maximum run number, far beyond any wall clock.
pub(super) const RUN_MAX: u64 = u64::MAX / 2;
/// Maximum number of claims in a packet: all members except the sender, plus as many corrections.
pub(super) const CLAIMS_MAX: usize = 2 * MEMBERS_MAX;
/// Size of a claim with an IPv6 address.
pub(super) const CLAIM_BYTES_MAX: usize = packed_bytes::<Claim>(size_of::<Ipv6Addr>());

#[derive(Clone, Copy, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub(super) struct Header {
    #[rkyv(with = Unaligned)]
    pub(super) cluster: u64,
    /// The sender's own view of itself: alive or left.
    pub(super) sender: SwimMember,
    /// The start of the sender's process. Its run is the same, or greater if it had to supersede an
    /// earlier run of its node whose clock was ahead.
    #[rkyv(with = Unaligned)]
    pub(super) started_ms: u64,
    #[rkyv(with = Unaligned)]
    pub(super) epoch: u64,
    pub(super) live_digest: LiveDigest,
}

/// The packet kind, with the fields that are specific to it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub(super) enum Body {
    Ping {
        target: MemberId,
        #[rkyv(with = Unaligned)]
        nonce: u64,
    },
    PingReq {
        target: MemberId,
        #[rkyv(with = Unaligned)]
        nonce: u64,
        #[rkyv(with = Address)]
        address: SocketAddr,
    },
    Ack {
        #[rkyv(with = Unaligned)]
        nonce: u64,
    },
    RelayedAck {
        #[rkyv(with = Unaligned)]
        nonce: u64,
    },
    Nack {
        #[rkyv(with = Unaligned)]
        nonce: u64,
    },
    Gossip,
    Correction,
    ExchangeRequest,
    ExchangeReply,
}

impl Body {
    pub(super) const fn is_exchange(self) -> bool {
        matches!(self, Self::ExchangeRequest | Self::ExchangeReply)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub(super) struct Packet<'a> {
    pub(super) header: Header,
    pub(super) body: Body,
    #[rkyv(with = Nested)]
    pub(super) claims: List<'a, Claim>,
}

packed!(Claim where |it| it.member.run <= RUN_MAX);
packed!(Packet<'a> where |Packet { header: Header { sender, started_ms, .. }, claims, .. }| {
    matches!(sender.state, State::Alive | State::Left)
        && (*started_ms..=RUN_MAX).contains(&sender.run)
        && claims.iter().count() <= CLAIMS_MAX
});

/// Serializes a packet one claim at a time, up to a size limit.
pub(super) struct Writer {
    header: Header,
    body: Body,
    claims: Vec<u8>,
    claim_bytes_max: usize,
}

impl Writer {
    pub(super) fn new(header: &Header, body: Body, bytes_max: usize) -> Self {
        let mut writer = Self { header: *header, body, claims: Vec::new(), claim_bytes_max: 0 };
        writer.claim_bytes_max =
            bytes_max.checked_sub(writer.finish().len()).expect("a packet without claims fits");
        writer
    }

    /// Appends a claim. Returns false if it does not fit.
    pub(super) fn push(&mut self, claim: &Claim) -> bool {
        let len_before = self.claims.len();
        claim.pack(&mut self.claims);
        let fits = self.claims.len() <= self.claim_bytes_max;
        if !fits {
            self.claims.truncate(len_before);
        }
        fits
    }

    pub(super) fn finish(&self) -> Vec<u8> {
        let (mut bytes, claims) = (vec![VERSION], List::new(&self.claims));
        Packet { header: self.header, body: self.body, claims }.pack(&mut bytes);
        bytes
    }
}

/// Reads a packet in place. Returns `None` if the bytes are invalid.
pub(super) fn parse(bytes: &[u8]) -> Option<Packet<'_>> {
    let mut rest = bytes.strip_prefix(&[VERSION])?;
    Packet::unpack(&mut rest).filter(|_| rest.is_empty())
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn member(id: u64, state: State, is_v6: bool) -> SwimMember {
        let ip = if is_v6 { "[fd00::1]:7000" } else { "10.0.0.1:7000" };
        let address = ip.parse().unwrap();
        SwimMember { id: MemberId(id), address, state, incarnation: 3, run: 1_700_000_000_000 }
    }

    fn header(is_v6: bool) -> Header {
        let sender = member(1, State::Alive, is_v6);
        let live_digest = LiveDigest { count: 3, sum: 5 };
        Header { cluster: 7, sender, started_ms: sender.run, epoch: 9, live_digest }
    }

    fn encode(body: Body, claims: &[Claim]) -> (Packet<'static>, Vec<u8>) {
        let header = header(true);
        let mut writer = Writer::new(&header, body, 4_000);
        for claim in claims {
            assert!(writer.push(claim));
        }
        let bytes = writer.finish();
        (Packet { header, body, claims: List::new(writer.claims.leak()) }, bytes)
    }

    fn packets() -> Vec<(Packet<'static>, Vec<u8>)> {
        let address = "10.0.0.9:80".parse().unwrap();
        let (target, nonce) = (MemberId(5), 0xdead_beef);
        let states = [State::Alive, State::Suspect, State::Dead, State::Left];
        let claims: Vec<Claim> = states
            .iter()
            .flat_map(|it| [member(2, *it, false), member(3, *it, true)])
            .map(|member| Claim {
                member,
                accuser: if member.state == State::Suspect { MemberId(8) } else { member.id },
            })
            .collect();
        [
            Body::Ping { target, nonce },
            Body::PingReq { target, nonce, address },
            Body::Ack { nonce },
            Body::RelayedAck { nonce },
            Body::Nack { nonce },
            Body::Gossip,
            Body::Correction,
            Body::ExchangeRequest,
            Body::ExchangeReply,
        ]
        .map(|body| encode(body, &claims))
        .to_vec()
    }

    #[test]
    fn every_packet_kind_round_trips() {
        for (packet, bytes) in packets() {
            assert_eq!(parse(&bytes), Some(packet));
        }
    }

    #[test]
    fn truncated_or_extended_packet_is_rejected() {
        for (_, mut bytes) in packets() {
            for end in 0..bytes.len() {
                assert_eq!(parse(&bytes[..end]), None);
            }
            bytes.push(0);
            assert_eq!(parse(&bytes), None);
        }
    }

    #[test]
    fn oversized_claim_leaves_the_packet_unchanged() {
        let mut writer = Writer::new(&header(false), Body::Gossip, 256);
        let claim = Claim { member: member(2, State::Suspect, true), accuser: MemberId(3) };
        let mut count = 0;
        while writer.push(&claim) {
            count += 1;
        }
        let bytes = writer.finish();
        assert!(bytes.len() <= 256);
        assert!(bytes.len() + CLAIM_BYTES_MAX > 256);
        assert_eq!(parse(&bytes).unwrap().claims.iter().count(), count);
    }

    proptest! {
        #[test]
        fn arbitrary_bytes_parse_or_are_rejected(bytes: Vec<u8>) {
            prop_assert!(parse(&bytes).is_none_or(|it| it.claims.iter().count() <= CLAIMS_MAX));
        }

        #[test]
        fn damaged_packet_never_panics(which in 0_usize..9, at: prop::sample::Index, byte: u8) {
            let (_, mut bytes) = packets().swap_remove(which);
            let at = at.index(bytes.len());
            bytes[at] = byte;
            let _ = parse(&bytes);
        }
    }
}
