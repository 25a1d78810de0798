//! The SWIM packet format. Integers are little-endian.
//!
//! ```text
//! offset  0        1     2        10      18   26       34           38     46    50
//!         version  kind  cluster  sender  run  started  incarnation  epoch  live  their sum
//!         u8 = 2   u8    u64      u64     u64  u64      u32          u64    u32   u64
//! offset 58: sender's state (u8) and address, fields of the kind, claim count (u32), claims
//!
//! live      number of live members known to the sender, including itself; the sum is that of
//!           their identities' hashes
//! address   family (u8: 4 or 6), 4 or 16 bytes, port (u16, not 0)
//! claim     state (u8), member (u64), run (u64), incarnation (u32), address,
//!           and for a suspicion: the member that raised it (u64)
//! kind      0 ping          target (u64), nonce (u64)
//!           1 ping-req      target (u64), nonce (u64), target's address
//!           2 ack           nonce (u64)
//!           3 relayed ack   nonce (u64)
//!           4 nack          nonce (u64)
//!           5 gossip, 6 correction, 7 exchange request, 8 exchange reply: no fields
//! ```
//!
//! `started_ms` is the start time of the sender's process. `run` is equal to it, or greater if the
//! sender had to supersede an earlier run of its node whose clock was ahead.
//!
//! A packet is accepted or rejected as a whole. The version, kind, states and addresses must be
//! valid, the runs in range, and the claim count correct and at most [`CLAIMS_MAX`], with no
//! trailing bytes. An invalid packet has no effect.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use super::config::MEMBERS_MAX;
use super::member::{Claim, State, SwimMember};
use super::roster::LiveDigest;
use crate::model::MemberId;

pub(super) const VERSION: u8 = 2;
/// Maximum run number, far beyond any wall clock.
pub(super) const RUN_MAX: u64 = u64::MAX / 2;
/// Maximum number of claims in a packet: all members except the sender, plus as many corrections.
pub(super) const CLAIMS_MAX: usize = 2 * MEMBERS_MAX;
/// Size of a claim's state, member, run and incarnation.
const CLAIM_FIXED_BYTES: usize = 1 + 8 + 8 + 4;
/// Size of an address's family and port.
const ADDRESS_FIXED_BYTES: usize = 1 + 2;
/// Size of the largest claim: a suspicion with an IPv6 address.
pub(super) const CLAIM_BYTES_MAX: usize =
    CLAIM_FIXED_BYTES + ADDRESS_FIXED_BYTES + size_of::<Ipv6Addr>() + size_of::<MemberId>();
/// Size of the smallest claim, which bounds the claim count that a packet may declare.
const CLAIM_BYTES_MIN: usize = CLAIM_FIXED_BYTES + ADDRESS_FIXED_BYTES + size_of::<Ipv4Addr>();

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Header {
    pub(super) cluster: u64,
    /// The sender's own view of itself: alive or left.
    pub(super) sender: SwimMember,
    pub(super) started_ms: u64,
    pub(super) epoch: u64,
    pub(super) live_digest: LiveDigest,
}

/// The packet kind, with the fields that are specific to it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Body {
    Ping { target: MemberId, nonce: u64 },
    PingReq { target: MemberId, nonce: u64, address: SocketAddr },
    Ack { nonce: u64 },
    RelayedAck { nonce: u64 },
    Nack { nonce: u64 },
    Gossip,
    Correction,
    ExchangeRequest,
    ExchangeReply,
}

impl Body {
    pub(super) const fn is_exchange(self) -> bool {
        matches!(self, Self::ExchangeRequest | Self::ExchangeReply)
    }

    const fn kind(self) -> u8 {
        match self {
            Self::Ping { .. } => 0,
            Self::PingReq { .. } => 1,
            Self::Ack { .. } => 2,
            Self::RelayedAck { .. } => 3,
            Self::Nack { .. } => 4,
            Self::Gossip => 5,
            Self::Correction => 6,
            Self::ExchangeRequest => 7,
            Self::ExchangeReply => 8,
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Packet {
    pub(super) header: Header,
    pub(super) body: Body,
    pub(super) claims: Vec<Claim>,
}

/// Serializes a packet one claim at a time, up to a size limit.
pub(super) struct Writer {
    bytes: Vec<u8>,
    bytes_max: usize,
    count_offset: usize,
    count: u32,
}

impl Writer {
    pub(super) fn new(header: &Header, body: Body, bytes_max: usize) -> Self {
        let mut bytes = Vec::with_capacity(128);
        let sender = &header.sender;
        bytes.extend([VERSION, body.kind()]);
        put_u64s(&mut bytes, &[header.cluster, sender.id.0, sender.run, header.started_ms]);
        bytes.extend(sender.incarnation.to_le_bytes());
        bytes.extend(header.epoch.to_le_bytes());
        bytes.extend(header.live_digest.count.to_le_bytes());
        bytes.extend(header.live_digest.sum.to_le_bytes());
        bytes.push(sender.state as u8);
        put_address(&mut bytes, sender.address);
        match body {
            Body::Ping { target, nonce } => put_u64s(&mut bytes, &[target.0, nonce]),
            Body::PingReq { target, nonce, address } => {
                put_u64s(&mut bytes, &[target.0, nonce]);
                put_address(&mut bytes, address);
            }
            Body::Ack { nonce } | Body::RelayedAck { nonce } | Body::Nack { nonce } => {
                bytes.extend(nonce.to_le_bytes());
            }
            Body::Gossip | Body::Correction | Body::ExchangeRequest | Body::ExchangeReply => {}
        }
        let count_offset = bytes.len();
        // `finish` fills in the claim count.
        bytes.extend(0_u32.to_le_bytes());
        assert!(bytes.len() <= bytes_max, "a packet without claims fits");
        Self { bytes, bytes_max, count_offset, count: 0 }
    }

    /// Appends a claim. Returns false if it does not fit.
    pub(super) fn push(&mut self, claim: &Claim) -> bool {
        let len_before = self.bytes.len();
        let member = &claim.member;
        self.bytes.push(member.state as u8);
        put_u64s(&mut self.bytes, &[member.id.0, member.run]);
        self.bytes.extend(member.incarnation.to_le_bytes());
        put_address(&mut self.bytes, member.address);
        if member.state == State::Suspect {
            self.bytes.extend(claim.accuser.0.to_le_bytes());
        }
        assert!(self.bytes.len() - len_before >= CLAIM_BYTES_MIN);
        if self.bytes.len() > self.bytes_max {
            self.bytes.truncate(len_before);
            return false;
        }
        self.count += 1;
        true
    }

    pub(super) fn finish(mut self) -> Vec<u8> {
        let count = self.count.to_le_bytes();
        self.bytes[self.count_offset..][..count.len()].copy_from_slice(&count);
        assert!(self.bytes.len() <= self.bytes_max);
        self.bytes
    }
}

fn put_u64s(bytes: &mut Vec<u8>, numbers: &[u64]) {
    bytes.extend(numbers.iter().flat_map(|it| it.to_le_bytes()));
}

fn put_address(bytes: &mut Vec<u8>, address: SocketAddr) {
    match address.ip() {
        IpAddr::V4(ip) => {
            bytes.push(4);
            bytes.extend(ip.octets());
        }
        IpAddr::V6(ip) => {
            bytes.push(6);
            bytes.extend(ip.octets());
        }
    }
    bytes.extend(address.port().to_le_bytes());
}

/// Parses a packet. Returns `None` if the bytes are invalid.
pub(super) fn parse(bytes: &[u8]) -> Option<Packet> {
    let mut reader = Reader { rest: bytes };
    if reader.u8()? != VERSION {
        return None;
    }
    let kind = reader.u8()?;
    let cluster = reader.u64()?;
    let (id, run, started_ms) = (MemberId(reader.u64()?), reader.u64()?, reader.u64()?);
    let (incarnation, epoch) = (reader.u32()?, reader.u64()?);
    let live_digest = LiveDigest { count: reader.u32()?, sum: reader.u64()? };
    let state = reader.state()?;
    if !matches!(state, State::Alive | State::Left) || started_ms > run || run > RUN_MAX {
        return None;
    }
    let sender = SwimMember { id, address: reader.address()?, state, incarnation, run };
    let body = reader.body(kind)?;
    let claims = reader.claims()?;
    let header = Header { cluster, sender, started_ms, epoch, live_digest };
    reader.rest.is_empty().then_some(Packet { header, body, claims })
}

struct Reader<'a> {
    rest: &'a [u8],
}

impl Reader<'_> {
    fn take<const N: usize>(&mut self) -> Option<[u8; N]> {
        crate::wire::take(&mut self.rest)
    }

    fn u8(&mut self) -> Option<u8> {
        self.take().map(u8::from_le_bytes)
    }

    fn u32(&mut self) -> Option<u32> {
        self.take().map(u32::from_le_bytes)
    }

    fn u64(&mut self) -> Option<u64> {
        self.take().map(u64::from_le_bytes)
    }

    fn state(&mut self) -> Option<State> {
        Some(match self.u8()? {
            0 => State::Alive,
            1 => State::Suspect,
            2 => State::Dead,
            3 => State::Left,
            _ => return None,
        })
    }

    fn address(&mut self) -> Option<SocketAddr> {
        let ip = match self.u8()? {
            4 => IpAddr::V4(Ipv4Addr::from(self.take::<4>()?)),
            6 => IpAddr::V6(Ipv6Addr::from(self.take::<16>()?)),
            _ => return None,
        };
        let port = self.take().map(u16::from_le_bytes)?;
        (port != 0 && !ip.is_unspecified()).then_some(SocketAddr::new(ip, port))
    }

    fn body(&mut self, kind: u8) -> Option<Body> {
        Some(match kind {
            0 => Body::Ping { target: MemberId(self.u64()?), nonce: self.u64()? },
            1 => Body::PingReq {
                target: MemberId(self.u64()?),
                nonce: self.u64()?,
                address: self.address()?,
            },
            2 => Body::Ack { nonce: self.u64()? },
            3 => Body::RelayedAck { nonce: self.u64()? },
            4 => Body::Nack { nonce: self.u64()? },
            5 => Body::Gossip,
            6 => Body::Correction,
            7 => Body::ExchangeRequest,
            8 => Body::ExchangeReply,
            _ => return None,
        })
    }

    fn claims(&mut self) -> Option<Vec<Claim>> {
        let count = usize::try_from(self.u32()?).ok()?;
        if count > CLAIMS_MAX || count * CLAIM_BYTES_MIN > self.rest.len() {
            return None;
        }
        let mut claims = Vec::with_capacity(count);
        for _ in 0..count {
            let state = self.state()?;
            let (id, run) = (MemberId(self.u64()?), self.u64()?);
            let (incarnation, address) = (self.u32()?, self.address()?);
            if run > RUN_MAX {
                return None;
            }
            let accuser = if state == State::Suspect { MemberId(self.u64()?) } else { id };
            claims.push(Claim {
                member: SwimMember { id, address, state, incarnation, run },
                accuser,
            });
        }
        Some(claims)
    }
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

    fn encode(body: Body, claims: &[Claim]) -> (Packet, Vec<u8>) {
        let header = header(true);
        let mut writer = Writer::new(&header, body, 4_000);
        for claim in claims {
            assert!(writer.push(claim));
        }
        (Packet { header, body, claims: claims.to_vec() }, writer.finish())
    }

    fn packets() -> Vec<(Packet, Vec<u8>)> {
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
        assert_eq!(parse(&bytes).unwrap().claims.len(), count);
    }

    proptest! {
        #[test]
        fn arbitrary_bytes_parse_or_are_rejected(bytes: Vec<u8>) {
            prop_assert!(parse(&bytes).is_none_or(|it| it.claims.len() <= CLAIMS_MAX));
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
