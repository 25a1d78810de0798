//! Authenticated datagrams: proof of the sender, and protection against replays.
//!
//! ```text
//!  0      4        5      6      8
//!  | GKVD | format | mode | zero | cluster tag |
//!
//!  mode 0, unsigned
//!  16       24      32
//!  | sender | check | payload ... |
//!
//!  mode 1, signed; mode 2, signed and certified
//!  16    48         56     64
//!  | key | sequence | wall | certificate (mode 2) | signature | payload ... |
//! ```
//!
//! Integers are little-endian. The tag is xxh3-64 of the cluster's name, `sender` a member's id,
//! `check` xxh3-64 of all before it and the payload, `wall` the sender's clock in milliseconds since
//! 1970. The signature covers the cluster's name, all before it and the payload.
//!
//! `sequence` grows with each datagram. It begins at the start time of the process in milliseconds,
//! times 65,536, so that a restarted process continues above its earlier numbers.
//!
//! # Order of the checks
//!
//! Length and format; the cluster; whether both ends sign; the clocks; the key, if checking it is
//! free; the sequence; the certificate of a new sender; the signature. The expensive checks come
//! last, and a datagram with a wrong signature leaves no state behind.
//!
//! # Datagrams with this node's own key
//!
//! A datagram signed with this node's own key is accepted like any other: it was sent by this node,
//! or by a process with a copy of its data directory. The membership protocol distinguishes the
//! two, and needs the datagrams of both.
//!
//! # Floods
//!
//! A verification costs about 60 us, so it is rationed per second:
//!
//! | datagrams | budget |
//! |---|---|
//! | of a sender, from its own address | [`VERIFICATIONS_PER_SENDER`] for each sender |
//! | of members not heard yet, from their addresses in the topology | as many for all together |
//! | all others | as many for all together |
//!
//! A sender's own address is the one of its last verified datagram, and the one in the topology. So
//! a forger who writes from elsewhere silences no member, in whoever's name. One who can also forge
//! source addresses silences the members that they belong to; the membership then hears those
//! members by their links. There is a limit for all together, so a flood takes a part of one core.
//!
//! # Replays
//!
//! For each sender the window of sequences is kept. A datagram is refused when its clock differs
//! from the receiver's by more than [`CLOCK_DIFFERENCE_MAX`]. After twice this time without a
//! datagram, all earlier ones are too old to be accepted again, so the window restarts. A node
//! whose clock was set back over a restart is then heard again.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::Duration;

use xxhash_rust::xxh3::{Xxh3, xxh3_64};

use super::certificate::{CERTIFICATE_BYTES, Certificate};
use super::introduction::take;
use super::key::{Digest, SIGNATURE_BYTES};
use super::public_key::{KEY_BYTES, PublicKey};
use super::trust::{Mode, Security, Trust};
use super::window::{Budget, Window};
use super::{Local, Sender, hash_name};
use crate::model::MemberId;
use crate::time::WallTime;

/// Longest payload, in bytes.
pub const PAYLOAD_BYTES_MAX: usize = 1_200;
/// Longest datagram, in bytes: small enough to pass common networks in one piece.
pub const DATAGRAM_BYTES_MAX: usize = 1_400;
/// Most bytes before a payload.
pub const OVERHEAD_BYTES_MAX: usize = SIGNED_BYTES + CERTIFICATE_BYTES + SIGNATURE_BYTES;
/// Largest accepted difference between clocks.
pub const CLOCK_DIFFERENCE_MAX: Duration = Duration::from_secs(30);
/// Most signatures verified per second.
pub const VERIFICATIONS_PER_SECOND: u32 = 2_000;
/// Share of one sender, of all members not heard yet, or of all others.
pub const VERIFICATIONS_PER_SENDER: u32 = 250;

const MAGIC: [u8; 4] = *b"GKVD";
const FORMAT: u8 = 1;
const HEADER_BYTES: usize = 16;
const UNSIGNED_BYTES: usize = HEADER_BYTES + 8 + 8;
const SIGNED_BYTES: usize = HEADER_BYTES + KEY_BYTES + 8 + 8;
const CHECK_AT: usize = UNSIGNED_BYTES - 8;
/// Most senders remembered: the largest number of members in a cluster.
const SENDERS_MAX: usize = 10_000;
const CONTEXT: &str = "gridkv 1 datagram";

const _: () = assert!(OVERHEAD_BYTES_MAX == 192);
const _: () = assert!(UNSIGNED_BYTES < OVERHEAD_BYTES_MAX);
const _: () = assert!(PAYLOAD_BYTES_MAX + OVERHEAD_BYTES_MAX <= DATAGRAM_BYTES_MAX);
const _: () = assert!(VERIFICATIONS_PER_SENDER < VERIFICATIONS_PER_SECOND);

/// Why a datagram was dropped.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DatagramError {
    /// The bytes are not a datagram of a node.
    #[error("not a datagram between nodes, or damaged")]
    Malformed,
    /// The datagram is from a cluster with another name.
    #[error("of another cluster")]
    Foreign,
    /// The datagram is signed and this node does not sign, or the other way round.
    #[error("signed where this node does not sign, or not signed where it does")]
    Security,
    /// The sender's clock differs too much from this node's.
    #[error("the sender's clock differs by more than {} seconds", CLOCK_DIFFERENCE_MAX.as_secs())]
    Skewed,
    /// The sender is not trusted.
    #[error("of a sender that is not trusted")]
    Untrusted,
    /// The datagram was accepted before, or is too old to tell.
    #[error("a repetition")]
    Replayed,
    /// The signature is wrong.
    #[error("the signature does not fit")]
    Forged,
    /// This node has reached its limit of verifications.
    #[error("more datagrams than are verified")]
    Throttled,
}

/// Whether bytes look like a datagram between nodes, of any format.
#[must_use]
pub fn is_datagram(bytes: &[u8]) -> bool {
    bytes.starts_with(&MAGIC)
}

/// Counts of received datagrams, by result.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DatagramStats {
    /// Datagrams accepted.
    pub accepted: u64,
    /// Datagrams whose sequence was accepted before, or is too old to tell.
    pub replayed: u64,
    /// Datagrams with a wrong signature.
    pub forged: u64,
    /// Datagrams from senders that are not trusted, or do not sign as this node does.
    pub untrusted: u64,
    /// Datagrams from clusters with other names.
    pub foreign: u64,
    /// Bytes that are not a valid datagram.
    pub malformed: u64,
    /// Datagrams dropped without verification.
    pub throttled: u64,
    /// Datagrams from senders whose clocks differ too much.
    pub skewed: u64,
}

impl DatagramStats {
    /// Number of datagrams that were not accepted.
    #[must_use]
    pub const fn refused(&self) -> u64 {
        self.replayed
            + self.forged
            + self.untrusted
            + self.foreign
            + self.malformed
            + self.throttled
            + self.skewed
    }
}

/// The time and the source of a received datagram.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Arrival {
    /// The wall clock of the receiver, not that of the sender.
    pub wall: WallTime,
    /// The address that the datagram came from, which may be forged.
    pub from: SocketAddr,
}

/// Signs and verifies the datagrams of one node.
#[derive(Debug)]
pub struct DatagramSeal {
    sequence_next: u64,
    /// Senders with a verified signature, and a verified certificate if they need one.
    senders: BTreeMap<PublicKey, KnownSender>,
    /// Addresses of the members in the topology.
    members: BTreeSet<(MemberId, SocketAddr)>,
    budget: Budget,
    budget_of_members: Budget,
    budget_of_strangers: Budget,
    stats: DatagramStats,
}

#[derive(Debug)]
struct KnownSender {
    window: Window,
    heard_at: WallTime,
    /// Whether its certificate was verified, where it needs one.
    is_certified: bool,
    /// The source of its last verified datagram.
    address: SocketAddr,
    budget: Budget,
}

impl KnownSender {
    /// True when all accepted datagrams of the sender are too old to be accepted again.
    fn is_silent(&self, wall: WallTime) -> bool {
        wall.saturating_since(self.heard_at) > 2 * CLOCK_DIFFERENCE_MAX
    }
}

impl DatagramSeal {
    /// The state for a process that started at `run`, in milliseconds since 1970.
    ///
    /// # Panics
    ///
    /// When `run` is above [`WallTime::MAX`].
    #[must_use]
    pub fn new(run: u64) -> Self {
        assert!(run <= WallTime::MAX.as_millis());
        Self {
            sequence_next: run << 16,
            senders: BTreeMap::new(),
            members: BTreeSet::new(),
            budget: Budget::default(),
            budget_of_members: Budget::default(),
            budget_of_strangers: Budget::default(),
            stats: DatagramStats::default(),
        }
    }

    /// Verifies the certificate of each sender again with its next datagram. Called when the trust has changed.
    pub fn ask_for_certificates(&mut self) {
        self.senders.values_mut().for_each(|sender| sender.is_certified = false);
    }

    /// The senders whose certificates were verified by the present trust.
    pub fn certified(&self) -> impl Iterator<Item = MemberId> {
        self.senders.iter().filter(|(_, it)| it.is_certified).map(|(key, _)| key.id())
    }

    /// Sets the addresses from which members write: their datagrams are verified first.
    pub fn set_members(&mut self, members: impl Iterator<Item = (MemberId, SocketAddr)>) {
        self.members = members.collect();
    }

    /// The counts since this value was created.
    #[must_use]
    pub const fn stats(&self) -> DatagramStats {
        self.stats
    }

    /// Creates a datagram with this payload.
    ///
    /// # Panics
    ///
    /// When the payload is longer than [`PAYLOAD_BYTES_MAX`].
    #[must_use]
    pub fn seal(&mut self, local: &Local, wall: WallTime, payload: &[u8]) -> Vec<u8> {
        assert!(payload.len() <= PAYLOAD_BYTES_MAX);
        let mut bytes = Vec::with_capacity(OVERHEAD_BYTES_MAX + payload.len());
        bytes.extend(MAGIC);
        bytes.extend([FORMAT, local.security.mode() as u8, 0, 0]);
        bytes.extend(tag(local).to_le_bytes());
        if local.security.is_signing() {
            bytes.extend(local.identity.public().0);
            bytes.extend(self.sequence_next.to_le_bytes());
            bytes.extend(wall.as_millis().to_le_bytes());
            bytes.extend(local.security.certificate().iter().flat_map(Certificate::to_bytes));
            let signature = local.identity.sign(&digest(local, &bytes, payload));
            bytes.extend(signature);
            self.sequence_next += 1;
        } else {
            bytes.extend(local.identity.id().0.to_le_bytes());
            bytes.extend(check(&bytes, payload).to_le_bytes());
        }
        assert!(bytes.len() <= OVERHEAD_BYTES_MAX);
        bytes.extend(payload);
        bytes
    }

    /// The sender of a datagram, as far as it is proven, and the payload.
    ///
    /// # Errors
    ///
    /// [`DatagramError`]: drop the datagram.
    pub fn open<'a>(
        &mut self,
        local: &Local,
        arrival: Arrival,
        bytes: &'a [u8],
    ) -> Result<(Sender, &'a [u8]), DatagramError> {
        let opened = self.open_any(local, arrival, bytes);
        let counter = match opened {
            Ok(_) => &mut self.stats.accepted,
            Err(DatagramError::Malformed) => &mut self.stats.malformed,
            Err(DatagramError::Foreign) => &mut self.stats.foreign,
            Err(DatagramError::Security | DatagramError::Untrusted) => &mut self.stats.untrusted,
            Err(DatagramError::Skewed) => &mut self.stats.skewed,
            Err(DatagramError::Replayed) => &mut self.stats.replayed,
            Err(DatagramError::Forged) => &mut self.stats.forged,
            Err(DatagramError::Throttled) => &mut self.stats.throttled,
        };
        *counter += 1;
        opened
    }

    fn open_any<'a>(
        &mut self,
        local: &Local,
        arrival: Arrival,
        bytes: &'a [u8],
    ) -> Result<(Sender, &'a [u8]), DatagramError> {
        let (mode, tag_found, rest) = read_header(bytes).ok_or(DatagramError::Malformed)?;
        if tag_found != tag(local) {
            return Err(DatagramError::Foreign);
        }
        match &local.security {
            Security::Off if mode == Mode::Unsigned => open_unsigned(bytes, rest),
            Security::Sign(trust) if mode.is_signed() => {
                let signed = Signed::read(mode, bytes, rest).ok_or(DatagramError::Malformed)?;
                self.open_signed(local, trust, arrival, &signed)?;
                Ok((Sender::Proven(signed.key.id()), signed.payload))
            }
            _ => Err(DatagramError::Security),
        }
    }

    fn open_signed(
        &mut self,
        local: &Local,
        trust: &Trust,
        arrival: Arrival,
        signed: &Signed<'_>,
    ) -> Result<(), DatagramError> {
        let wall = arrival.wall;
        let Signed { key, sequence, certificate, .. } = *signed;
        let difference = wall.saturating_since(signed.wall).max(signed.wall.saturating_since(wall));
        if difference > CLOCK_DIFFERENCE_MAX {
            return Err(DatagramError::Skewed);
        }
        let sender = self.senders.get(&key);
        let takes_certificate = match trust {
            // The node's own key need not be on its list.
            Trust::Keys(_) if key == local.identity.public() => false,
            Trust::Keys(_) => {
                trust.judge(key, None, &local.cluster).map_err(|_| DatagramError::Untrusted)?;
                false
            }
            Trust::ClusterKeys { .. } => !sender.is_some_and(|it| it.is_certified),
        };
        if sender.is_some_and(|it| !it.is_silent(wall) && !it.window.is_new(sequence)) {
            return Err(DatagramError::Replayed);
        }
        if takes_certificate {
            if certificate.is_none() {
                return Err(DatagramError::Untrusted);
            }
            self.spend(key, arrival)?;
            let judged = trust.judge(key, certificate, &local.cluster);
            judged.map_err(|_| DatagramError::Untrusted)?;
        }
        self.spend(key, arrival)?;
        if !key.has_signed(&digest(local, signed.covered, signed.payload), &signed.signature) {
            return Err(DatagramError::Forged);
        }
        self.remember(key, sequence, arrival)
    }

    /// Takes one verification from the budgets, before it is done.
    fn spend(&mut self, key: PublicKey, arrival: Arrival) -> Result<(), DatagramError> {
        let Arrival { wall, from } = arrival;
        let is_member = self.members.contains(&(key.id(), from));
        let share = match self.senders.get_mut(&key) {
            Some(sender) if is_member || sender.address == from => &mut sender.budget,
            None if is_member => &mut self.budget_of_members,
            _ => &mut self.budget_of_strangers,
        };
        let may = share.spend(wall, VERIFICATIONS_PER_SENDER)
            && self.budget.spend(wall, VERIFICATIONS_PER_SECOND);
        if may { Ok(()) } else { Err(DatagramError::Throttled) }
    }

    /// Notes the sequence after the signature was verified.
    fn remember(
        &mut self,
        key: PublicKey,
        sequence: u64,
        Arrival { wall, from }: Arrival,
    ) -> Result<(), DatagramError> {
        if let Some(sender) = self.senders.get_mut(&key) {
            if sender.window.is_new(sequence) {
                sender.window.mark(sequence);
            } else {
                assert!(sender.is_silent(wall), "a replaced sender is silent");
                sender.window = Window::starting_anew_at(sequence);
            }
            sender.heard_at = sender.heard_at.max(wall);
            sender.is_certified = true;
            sender.address = from;
            return Ok(());
        }
        if self.senders.len() >= SENDERS_MAX {
            self.senders.retain(|_, sender| !sender.is_silent(wall));
        }
        if self.senders.len() >= SENDERS_MAX {
            return Err(DatagramError::Throttled);
        }
        let window = Window::starting_at(sequence);
        let budget = Budget::default();
        let (is_certified, address) = (true, from);
        let sender = KnownSender { window, heard_at: wall, is_certified, address, budget };
        self.senders.insert(key, sender);
        Ok(())
    }
}

struct Signed<'a> {
    key: PublicKey,
    sequence: u64,
    wall: WallTime,
    certificate: Option<Certificate>,
    signature: [u8; SIGNATURE_BYTES],
    /// The bytes before the signature.
    covered: &'a [u8],
    payload: &'a [u8],
}

impl<'a> Signed<'a> {
    /// Parses the part after the header.
    fn read(mode: Mode, bytes: &'a [u8], after_header: &'a [u8]) -> Option<Self> {
        let mut rest = after_header;
        let key = PublicKey(take(&mut rest)?);
        let sequence = u64::from_le_bytes(take(&mut rest)?);
        let wall = WallTime::from_millis(u64::from_le_bytes(take(&mut rest)?));
        let certificate = match mode {
            Mode::Certified => Some(Certificate::from_bytes(take(&mut rest)?)),
            Mode::Unsigned | Mode::Signed => None,
        };
        let covered = &bytes[..bytes.len() - rest.len()];
        let signature = take(&mut rest)?;
        Some(Self { key, sequence, wall, certificate, signature, covered, payload: rest })
    }
}

/// Parses the header: mode, tag and the rest.
fn read_header(bytes: &[u8]) -> Option<(Mode, u64, &[u8])> {
    if bytes.len() > DATAGRAM_BYTES_MAX {
        return None;
    }
    let mut rest = bytes;
    if take(&mut rest)? != MAGIC {
        return None;
    }
    let [FORMAT, mode, 0, 0] = take(&mut rest)? else { return None };
    let tag = u64::from_le_bytes(take(&mut rest)?);
    Some((Mode::from_byte(mode)?, tag, rest))
}

fn open_unsigned<'a>(
    bytes: &[u8],
    after_header: &'a [u8],
) -> Result<(Sender, &'a [u8]), DatagramError> {
    let mut rest = after_header;
    let mut number = || take(&mut rest).map(u64::from_le_bytes).ok_or(DatagramError::Malformed);
    let (_claimed, check_found) = (number()?, number()?);
    if check(&bytes[..CHECK_AT], rest) != check_found {
        return Err(DatagramError::Malformed);
    }
    Ok((Sender::Unproven, rest))
}

fn tag(local: &Local) -> u64 {
    xxh3_64(local.cluster.as_bytes())
}

fn check(covered: &[u8], payload: &[u8]) -> u64 {
    let mut hash = Xxh3::new();
    hash.update(covered);
    hash.update(payload);
    hash.digest()
}

/// The digest that is signed. The length of `covered` follows from the mode in it.
fn digest(local: &Local, covered: &[u8], payload: &[u8]) -> Digest {
    let mut hash = blake3::Hasher::new_derive_key(CONTEXT);
    hash_name(&mut hash, &local.cluster);
    hash.update(covered);
    hash.update(payload);
    *hash.finalize().as_bytes()
}

#[cfg(test)]
mod tests;
