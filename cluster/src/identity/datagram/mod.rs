//! Authenticated datagrams: sender authentication and replay protection.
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
//! Integers are little-endian. The tag is the xxh3-64 of the cluster name, `sender` is a member ID,
//! `check` is the xxh3-64 of the preceding bytes and the payload, and `wall` is the sender's clock
//! in milliseconds since the Unix epoch. The signature covers the cluster name, the preceding bytes
//! and the payload.
//!
//! `sequence` increases with each datagram. It starts at the process start time in milliseconds
//! times 65,536, so that a restarted process continues above its earlier numbers.
//!
//! # Order of checks
//!
//! A datagram is checked for length and format, cluster, matching security mode, clock offset, a
//! trusted key (if that check is cheap), sequence number, the certificate of a new sender, and
//! finally the signature. The expensive checks come last, and a datagram with an invalid signature
//! leaves no state behind.
//!
//! # Datagrams with this node's own key
//!
//! A datagram signed with this node's own key is accepted like any other. It was sent either by
//! this node or by a process with a copy of its data directory. The membership protocol
//! distinguishes the two and needs the datagrams of both.
//!
//! # Flood protection
//!
//! A verification takes about 60 us, so verifications are rate-limited per second:
//!
//! | datagrams | budget |
//! |---|---|
//! | from a known sender at its own address | [`VERIFICATIONS_PER_SENDER`] per sender |
//! | from members not seen yet, at their topology addresses | the same amount, shared |
//! | all others | the same amount, shared |
//!
//! A sender's own addresses are the source of its last verified datagram and its address in the
//! topology. An attacker at any other address therefore cannot starve a member, whichever identity
//! it claims. An attacker that can also spoof source addresses starves the members at those
//! addresses, and the membership protocol then relies on their links. A global limit restricts a
//! flood to a fraction of one core.
//!
//! # Replay protection
//!
//! A sliding window of sequence numbers is kept for each sender. A datagram is rejected if its
//! timestamp differs from the receiver's clock by more than [`CLOCK_SKEW_MAX`]. After twice
//! that time without a datagram, all earlier ones are too old to be replayed, so the window is
//! reset. A node whose clock was set back across a restart is then accepted again.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::Duration;

use xxhash_rust::xxh3::{Xxh3, xxh3_64};

use super::certificate::{CERTIFICATE_BYTES, Certificate};
use super::credentials::{Credentials, hash_name};
use super::key::{Digest, SIGNATURE_BYTES};
use super::public_key::{KEY_BYTES, PublicKey};
use super::sender::Sender;
use super::trust::{Mode, Security, Trust};
use super::window::{Budget, ReplayWindow};
use crate::model::MemberId;
use crate::model::time::WallTime;
use crate::wire::take;

/// Maximum payload size in bytes.
pub const PAYLOAD_BYTES_MAX: usize = 1_200;
/// Maximum datagram size in bytes. It is small enough to avoid fragmentation on common networks.
pub const DATAGRAM_BYTES_MAX: usize = 1_400;
/// Maximum number of bytes before the payload.
pub const OVERHEAD_BYTES_MAX: usize = SIGNED_BYTES + CERTIFICATE_BYTES + SIGNATURE_BYTES;
/// Maximum accepted clock offset between sender and receiver.
pub const CLOCK_SKEW_MAX: Duration = Duration::from_secs(30);
/// Maximum number of signatures verified per second.
pub const VERIFICATIONS_PER_SECOND: u32 = 2_000;
/// Per-second verification budget of one sender, of all members not seen yet, and of all other
/// sources.
pub const VERIFICATIONS_PER_SENDER: u32 = 250;

const MAGIC: [u8; 4] = *b"GKVD";
const FORMAT: u8 = 1;
const HEADER_BYTES: usize = 16;
const UNSIGNED_BYTES: usize = HEADER_BYTES + 8 + 8;
const SIGNED_BYTES: usize = HEADER_BYTES + KEY_BYTES + 8 + 8;
const CHECKSUM_OFFSET: usize = UNSIGNED_BYTES - 8;
/// Sequence numbers that a process may use per millisecond without reaching its successor's.
const SEQUENCES_PER_MS: u64 = 1 << 16;
/// Maximum number of tracked senders. It equals the maximum size of the membership list.
const SENDERS_MAX: usize = 10_000;
const CONTEXT: &str = "gridkv 1 datagram";

const _: () = assert!(OVERHEAD_BYTES_MAX == 192);
const _: () = assert!(UNSIGNED_BYTES < OVERHEAD_BYTES_MAX);
const _: () = assert!(PAYLOAD_BYTES_MAX + OVERHEAD_BYTES_MAX <= DATAGRAM_BYTES_MAX);
const _: () = assert!(VERIFICATIONS_PER_SENDER < VERIFICATIONS_PER_SECOND);

/// The reason why a datagram was dropped.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DatagramError {
    /// The bytes are not a valid GridKV datagram.
    #[error("malformed datagram")]
    Malformed,
    /// The datagram is from a cluster with another name.
    #[error("datagram from another cluster")]
    Foreign,
    /// The datagram is signed and this node does not sign, or vice versa.
    #[error("only one of the sender and this node signs datagrams")]
    Security,
    /// The sender's clock differs too much from this node's.
    #[error("the sender's clock differs by more than {} seconds", CLOCK_SKEW_MAX.as_secs())]
    Skewed,
    /// The sender is not trusted.
    #[error("datagram from an untrusted sender")]
    Untrusted,
    /// The datagram was already accepted, or is too old for the replay window.
    #[error("replayed datagram")]
    Replayed,
    /// The signature is invalid.
    #[error("invalid datagram signature")]
    Forged,
    /// This node has reached its verification rate limit.
    #[error("datagram verification rate limit exceeded")]
    Throttled,
}

/// Returns true if the bytes look like a GridKV datagram of any format version.
pub fn is_datagram(bytes: &[u8]) -> bool {
    bytes.starts_with(&MAGIC)
}

/// Counts of received datagrams, by result.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DatagramStats {
    /// Datagrams accepted.
    pub accepted: u64,
    /// Datagrams whose sequence number was already accepted or is too old for the replay window.
    pub replayed: u64,
    /// Datagrams with an invalid signature.
    pub forged: u64,
    /// Datagrams from untrusted senders or with a different security mode.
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
    /// Returns the number of datagrams that were not accepted.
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

/// The arrival time and source of a received datagram.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Arrival {
    /// The receiver's wall clock.
    pub wall: WallTime,
    /// The source address, which may be spoofed.
    pub from: SocketAddr,
}

/// Signs and verifies the datagrams of one node.
#[derive(Debug, Default)]
pub struct DatagramAuth {
    next_sequence: u64,
    /// Senders with a verified signature, and a verified certificate if they need one.
    senders: BTreeMap<PublicKey, KnownSender>,
    /// Addresses of the members in the topology.
    members: BTreeSet<(MemberId, SocketAddr)>,
    global_budget: Budget,
    member_budget: Budget,
    unknown_budget: Budget,
    stats: DatagramStats,
}

/// Replay protection and rate limiting state of an authenticated sender.
#[derive(Debug)]
struct KnownSender {
    window: ReplayWindow,
    last_seen: WallTime,
    /// True if the sender's certificate has been verified, where one is required.
    is_certified: bool,
    /// Source address of the sender's last verified datagram.
    address: SocketAddr,
    budget: Budget,
}

impl KnownSender {
    /// Returns true if all datagrams accepted from the sender are too old to be replayed.
    fn is_idle(&self, wall: WallTime) -> bool {
        wall.saturating_since(self.last_seen) > 2 * CLOCK_SKEW_MAX
    }
}

impl DatagramAuth {
    /// Creates the state for a process that started `started_ms` milliseconds after the Unix epoch.
    ///
    /// # Panics
    ///
    /// Panics if `started_ms` exceeds [`WallTime::MAX`].
    pub fn new(started_ms: u64) -> Self {
        assert!(started_ms <= WallTime::MAX.as_millis());
        Self { next_sequence: started_ms * SEQUENCES_PER_MS, ..Self::default() }
    }

    /// Forces each sender's certificate to be verified again with its next datagram. Called when
    /// the trusted keys change.
    pub fn invalidate_certificates(&mut self) {
        self.senders.values_mut().for_each(|sender| sender.is_certified = false);
    }

    /// Returns the senders whose certificates were verified under the current trusted keys.
    pub fn certified(&self) -> impl Iterator<Item = MemberId> {
        self.senders.iter().filter(|(_, it)| it.is_certified).map(|(key, _)| key.id())
    }

    /// Sets the members' addresses. Datagrams from these addresses get a separate verification
    /// budget.
    pub fn set_members(&mut self, members: impl Iterator<Item = (MemberId, SocketAddr)>) {
        self.members = members.collect();
    }

    /// Returns the counters since creation.
    pub const fn stats(&self) -> DatagramStats {
        self.stats
    }

    /// Creates a datagram with this payload.
    ///
    /// # Panics
    ///
    /// Panics if the payload exceeds [`PAYLOAD_BYTES_MAX`].
    #[must_use]
    pub fn seal(&mut self, local: &Credentials, wall: WallTime, payload: &[u8]) -> Vec<u8> {
        assert!(payload.len() <= PAYLOAD_BYTES_MAX);
        let mut bytes = Vec::with_capacity(OVERHEAD_BYTES_MAX + payload.len());
        bytes.extend(MAGIC);
        bytes.extend([FORMAT, local.security.mode() as u8, 0, 0]);
        bytes.extend(cluster_tag(local).to_le_bytes());
        if local.security.is_signing() {
            bytes.extend(local.identity.public().0);
            bytes.extend(self.next_sequence.to_le_bytes());
            bytes.extend(wall.as_millis().to_le_bytes());
            bytes.extend(local.security.certificate().iter().flat_map(Certificate::to_bytes));
            let signature = local.identity.sign(&digest(local, &bytes, payload));
            bytes.extend(signature);
            self.next_sequence += 1;
        } else {
            bytes.extend(local.identity.id().0.to_le_bytes());
            bytes.extend(checksum(&bytes, payload).to_le_bytes());
        }
        assert!(bytes.len() <= OVERHEAD_BYTES_MAX);
        bytes.extend(payload);
        bytes
    }

    /// Verifies a datagram and returns its sender, as far as it is authenticated, and its payload.
    ///
    /// # Errors
    ///
    /// Returns a [`DatagramError`] if the datagram must be dropped.
    pub fn open<'a>(
        &mut self,
        local: &Credentials,
        arrival: Arrival,
        bytes: &'a [u8],
    ) -> Result<(Sender, &'a [u8]), DatagramError> {
        let opened = self.open_uncounted(local, arrival, bytes);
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

    fn open_uncounted<'a>(
        &mut self,
        local: &Credentials,
        arrival: Arrival,
        bytes: &'a [u8],
    ) -> Result<(Sender, &'a [u8]), DatagramError> {
        let (mode, received_tag, rest) = read_header(bytes).ok_or(DatagramError::Malformed)?;
        if received_tag != cluster_tag(local) {
            return Err(DatagramError::Foreign);
        }
        match &local.security {
            Security::Off if mode == Mode::Unsigned => open_unsigned(bytes, rest),
            Security::Sign(trust) if mode.is_signed() => {
                let signed =
                    SignedDatagram::parse(mode, bytes, rest).ok_or(DatagramError::Malformed)?;
                self.open_signed(local, trust, arrival, &signed)?;
                Ok((Sender::Verified(signed.key.id()), signed.payload))
            }
            _ => Err(DatagramError::Security),
        }
    }

    fn open_signed(
        &mut self,
        local: &Credentials,
        trust: &Trust,
        arrival: Arrival,
        signed: &SignedDatagram<'_>,
    ) -> Result<(), DatagramError> {
        let wall = arrival.wall;
        let SignedDatagram { key, sequence, certificate, .. } = *signed;
        let skew = wall.saturating_since(signed.wall).max(signed.wall.saturating_since(wall));
        if skew > CLOCK_SKEW_MAX {
            return Err(DatagramError::Skewed);
        }
        let sender = self.senders.get(&key);
        let needs_certificate = match trust {
            // The node's own key need not be in its list.
            Trust::Keys(keys) if key == local.identity.public() || keys.contains(&key) => false,
            Trust::Keys(_) => return Err(DatagramError::Untrusted),
            Trust::ClusterKeys { .. } => !sender.is_some_and(|it| it.is_certified),
        };
        if sender.is_some_and(|it| !it.is_idle(wall) && !it.window.is_new(sequence)) {
            return Err(DatagramError::Replayed);
        }
        if needs_certificate {
            if certificate.is_none() {
                return Err(DatagramError::Untrusted);
            }
            self.charge_verification(key, arrival)?;
            let verdict = trust.verify_peer(key, certificate, &local.cluster);
            verdict.map_err(|_| DatagramError::Untrusted)?;
        }
        self.charge_verification(key, arrival)?;
        if !key.verify(&digest(local, signed.covered, signed.payload), &signed.signature) {
            return Err(DatagramError::Forged);
        }
        self.record_sender(key, sequence, arrival)
    }

    /// Charges one verification to the budgets before it is performed.
    fn charge_verification(
        &mut self,
        key: PublicKey,
        arrival: Arrival,
    ) -> Result<(), DatagramError> {
        let Arrival { wall, from } = arrival;
        let is_member = self.members.contains(&(key.id(), from));
        let budget = match self.senders.get_mut(&key) {
            Some(sender) if is_member || sender.address == from => &mut sender.budget,
            None if is_member => &mut self.member_budget,
            _ => &mut self.unknown_budget,
        };
        let is_allowed = budget.try_spend(wall, VERIFICATIONS_PER_SENDER)
            && self.global_budget.try_spend(wall, VERIFICATIONS_PER_SECOND);
        if is_allowed { Ok(()) } else { Err(DatagramError::Throttled) }
    }

    /// Records the sequence number after the signature has been verified.
    fn record_sender(
        &mut self,
        key: PublicKey,
        sequence: u64,
        Arrival { wall, from }: Arrival,
    ) -> Result<(), DatagramError> {
        if let Some(sender) = self.senders.get_mut(&key) {
            if sender.window.is_new(sequence) {
                sender.window.mark(sequence);
            } else {
                assert!(sender.is_idle(wall), "only an idle sender's window is reset");
                sender.window = ReplayWindow::restarted_at(sequence);
            }
            sender.last_seen = sender.last_seen.max(wall);
            sender.is_certified = true;
            sender.address = from;
            return Ok(());
        }
        if self.senders.len() >= SENDERS_MAX {
            self.senders.retain(|_, sender| !sender.is_idle(wall));
        }
        if self.senders.len() >= SENDERS_MAX {
            return Err(DatagramError::Throttled);
        }
        let window = ReplayWindow::starting_at(sequence);
        let budget = Budget::default();
        let sender =
            KnownSender { window, last_seen: wall, is_certified: true, address: from, budget };
        self.senders.insert(key, sender);
        Ok(())
    }
}

/// The parsed fields of a signed datagram, not yet verified.
struct SignedDatagram<'a> {
    key: PublicKey,
    sequence: u64,
    wall: WallTime,
    certificate: Option<Certificate>,
    signature: [u8; SIGNATURE_BYTES],
    /// The bytes before the signature.
    covered: &'a [u8],
    payload: &'a [u8],
}

impl<'a> SignedDatagram<'a> {
    /// Parses `rest`, the part of `bytes` after the header.
    fn parse(mode: Mode, bytes: &'a [u8], mut rest: &'a [u8]) -> Option<Self> {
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

/// Parses the header and returns the mode, the cluster tag and the remaining bytes.
fn read_header(bytes: &[u8]) -> Option<(Mode, u64, &[u8])> {
    if bytes.len() > DATAGRAM_BYTES_MAX {
        return None;
    }
    let mut rest = bytes.strip_prefix(&MAGIC)?;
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
    let (_claimed, received_checksum) = (number()?, number()?);
    if checksum(&bytes[..CHECKSUM_OFFSET], rest) != received_checksum {
        return Err(DatagramError::Malformed);
    }
    Ok((Sender::Unverified, rest))
}

fn cluster_tag(local: &Credentials) -> u64 {
    xxh3_64(local.cluster.as_bytes())
}

fn checksum(covered: &[u8], payload: &[u8]) -> u64 {
    let mut hash = Xxh3::new();
    hash.update(covered);
    hash.update(payload);
    hash.digest()
}

/// Returns the digest to sign. The length of `covered` is determined by the mode byte in it.
fn digest(local: &Credentials, covered: &[u8], payload: &[u8]) -> Digest {
    let mut hash = blake3::Hasher::new_derive_key(CONTEXT);
    hash_name(&mut hash, &local.cluster);
    hash.update(covered);
    hash.update(payload);
    *hash.finalize().as_bytes()
}

#[cfg(test)]
mod tests;
