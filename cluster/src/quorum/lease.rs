//! Read leases: the first replica of a key serves linearizable reads locally.
//!
//! ```text
//!   holder    read sent at S --.       .--> a majority has version V: until S + 0.8 T, a
//!                               \     /     read that finds V locally needs no message
//!   replica                   arrives at R  until R + T, its replies for the slot name the holder
//!
//!   any coordinator counts such a reply only after the holder has replied or the lease has expired
//! ```
//!
//! T is the allowed clock drift. Leases are from Gray and Cheriton, 1989. Writers wait for the
//! holder's replica instead of revoking the lease, as in Moraru et al., "Paxos Quorum Leases",
//! 2014.
//!
//! # Why a lease read is linearizable
//!
//! V was chosen, because a majority agreed on it. Consider any operation that completed with
//! version W before the read started. Its majority shares a replica with the majority that granted
//! the lease.
//!
//! - If that replica replied to the operation first, it had at least W when it replied to the
//!   holder, so W <= V.
//! - If it replied to the holder first, its reply to the operation names the lease. The lease had
//!   not expired, so the coordinator waited until the holder had at least W. The holder still has
//!   V, so W <= V.
//!
//! A lease is never renewed; a new one requires another majority read. Nothing has to be revoked,
//! and a dead holder delays no operation for longer than T. A holder that is unreachable from only
//! one coordinator keeps obtaining leases, and delays each of that coordinator's round trips by up
//! to T.
//!
//! # Clocks
//!
//! Only durations are transmitted, so wall clocks may be arbitrarily wrong. A monotonic clock may
//! run up to 25% faster than the holder's. The monotonic clock of a suspended machine stops, so a
//! holder also abandons a lease when its wall clock passes the end. The time of an event must be
//! read after the event has arrived.
//!
//! # Restarts and slot migration
//!
//! A replica that has just started may have forgotten leases, so for T all its replies name a
//! holder that never replies. No lease is granted while slots are migrating, and a new replica does
//! not backfill from a replica until that replica's leases have expired. Every majority therefore
//! intersects the one that granted a lease.

use std::collections::VecDeque;
use std::rc::Rc;
use std::time::Duration;

use rustc_hash::FxHashMap;

use super::view::View;
use crate::model::{NodeId, Version};
use crate::probe;
use crate::time::{Instant, Now, WallTime};
use crate::token::{Slot, Token};
use crate::wire::VERSION_LEASES;
use crate::wire::message::{Lease, PeerRequestKind, Reason, ReplyKind};

/// Maximum memory for the leases that one core holds. At the limit, reads request no new leases.
const HELD_BYTES_MAX: usize = 16 << 20;

/// Memory per held lease in bytes, excluding its key but including unused map and queue capacity.
const LEASE_OVERHEAD_BYTES: usize = 192;

/// More than one, so that the table shrinks when fewer keys are read.
const RECLAIMS_PER_CALL: usize = 4;

/// The holder of the leases that an earlier process may have granted.
const UNKNOWN_HOLDER: NodeId = NodeId(0);

/// Returns true if `node` may obtain a lease for `token`.
pub(super) fn may_hold(view: &View, node: NodeId, token: Token) -> bool {
    view.topology.version >= VERSION_LEASES
        && !view.placement.is_migrating()
        && view.placement.replicas(token).first() == Some(&node)
}

/// The leases that the replicas of one core have granted, by slot.
///
/// The first replica of a key requests a lease with a linearizable read. Until the lease expires,
/// it serves such reads of that key locally as long as its record is unchanged, and every operation
/// on the slot waits for its reply.
#[derive(Debug)]
pub struct LeaseGrants {
    /// The duration of a lease, or `None` if leases are disabled.
    term: Option<Duration>,
    /// The holder and expiry of each slot's latest lease.
    by_slot: FxHashMap<Slot, (NodeId, Instant)>,
    /// The expiry of leases that an earlier process may have granted. `None` until this node is a
    /// member.
    unknown_expiry: Option<Instant>,
    /// The time by which all leases have expired.
    last_expiry: Instant,
}

impl LeaseGrants {
    /// Creates an empty table that grants leases of duration `term`, or none if it is `None`.
    pub fn new(term: Option<Duration>) -> Self {
        Self {
            term,
            by_slot: FxHashMap::default(),
            unknown_expiry: None,
            last_expiry: Instant::ZERO,
        }
    }

    /// Handles a new cluster view. Must be called before any request is served under that view.
    pub fn on_view(&mut self, now: Instant, view: &View) {
        let Some(term) = self.term.filter(|_| view.local.is_some()) else { return };
        // Assume a restart, because a member that has lost its directory cannot detect one.
        let may_have_granted = view.topology.version >= VERSION_LEASES;
        let expiry = if may_have_granted { now + term } else { Instant::ZERO };
        self.last_expiry = self.last_expiry.max(*self.unknown_expiry.get_or_insert(expiry));
    }

    /// Checks a peer's request before the replica handles it, and grants a lease if it requests
    /// one.
    ///
    /// # Errors
    ///
    /// Returns `Reason::Frozen` if the lease cannot be granted, or if the request is for
    /// anti-entropy while slots are migrating and a lease is still active.
    #[inline]
    pub fn admit(
        &mut self,
        now: Instant,
        view: &View,
        from: NodeId,
        kind: PeerRequestKind,
        token: Token,
    ) -> Result<(), Reason> {
        let Some(term) = self.term else { return Ok(()) };
        match kind {
            PeerRequestKind::ReadForLease => {
                let has_other_holder =
                    self.active_lease(now, token).is_some_and(|(holder, _)| holder != from);
                if has_other_holder || !may_hold(view, from, token) {
                    // A plain reply could name the requester's earlier lease, which it would
                    // mistake for a new one.
                    return Err(Reason::Frozen);
                }
                self.last_expiry = now + term;
                self.by_slot.insert(token.slot(), (from, self.last_expiry));
                Ok(())
            }
            PeerRequestKind::Compare if now < self.last_expiry && view.placement.is_migrating() => {
                probe!(true, "a move waits for leases");
                Err(Reason::Frozen)
            }
            _ => Ok(()),
        }
    }

    /// Returns the lease that a reply must name if it is sent at `now`.
    #[inline]
    pub fn lease_for(&self, now: Instant, token: Token, kind: ReplyKind) -> Option<Lease> {
        let (holder, expiry) = self.active_lease(now, token)?;
        let counts_in_quorum = matches!(
            kind,
            ReplyKind::Written { .. }
                | ReplyKind::Found { .. }
                | ReplyKind::Promised { .. }
                | ReplyKind::PromisedBrief { .. }
                | ReplyKind::Accepted
        );
        let remaining_ms = expiry.saturating_since(now).as_nanos().div_ceil(1_000_000);
        let remaining_ms = u32::try_from(remaining_ms).unwrap_or(u32::MAX);
        counts_in_quorum.then_some(Lease { holder, remaining_ms })
    }

    /// Returns the holder and the expiry of the active lease on the token's slot.
    #[inline]
    fn active_lease(&self, now: Instant, token: Token) -> Option<(NodeId, Instant)> {
        if now >= self.last_expiry {
            return None;
        }
        let unknown = self.unknown_expiry.map(|expiry| (UNKNOWN_HOLDER, expiry));
        self.by_slot.get(&token.slot()).copied().or(unknown).filter(|(_, expiry)| now < *expiry)
    }
}

/// A held lease: the version of a key on which a majority agreed when it granted the lease.
#[derive(Debug)]
struct HeldLease {
    key: Rc<[u8]>,
    version: Version,
    /// See [`View::slot_epoch`].
    epoch: u64,
    expiry: Instant,
    wall_expiry: WallTime,
}

/// The leases that one core holds, by key.
#[derive(Debug, Default)]
pub(super) struct HeldLeases {
    by_token: FxHashMap<Token, HeldLease>,
    /// The expiry, token and size of each lease, in order of acquisition. That is nearly expiry
    /// order.
    expiries: VecDeque<(Instant, Token, usize)>,
    bytes: usize,
}

impl HeldLeases {
    /// Returns the version that the local replica must have to serve a read by itself, or `None` if
    /// no valid lease is held.
    pub(super) fn leased_version(
        &self,
        now: Now,
        token: Token,
        key: &[u8],
        epoch: u64,
    ) -> Option<Version> {
        let held = self.by_token.get(&token)?;
        let is_valid = now.at < held.expiry && now.wall < held.wall_expiry;
        (is_valid && held.epoch == epoch && *held.key == *key).then_some(held.version)
    }

    /// Removes a few expired leases. Returns true if there is capacity for another one.
    pub(super) fn reclaim_expired(&mut self, now: Instant) -> bool {
        for _ in 0..RECLAIMS_PER_CALL {
            let Some((expiry, token, bytes)) = self.expiries.front().copied() else { break };
            if now < expiry {
                break;
            }
            self.expiries.pop_front();
            self.bytes -= bytes;
            // A later lease may have replaced this one.
            if self.by_token.get(&token).is_some_and(|held| held.expiry <= now) {
                self.by_token.remove(&token);
            }
        }
        self.bytes < HELD_BYTES_MAX
    }

    /// Stores the lease obtained by a read. Its term counts from the time the read was sent.
    pub(super) fn insert(
        &mut self,
        (token, key): (Token, Rc<[u8]>),
        epoch: u64,
        version: Version,
        sent_at: Now,
        term: Duration,
    ) {
        // The last fifth is a margin for replicas whose clocks run faster than this one.
        let usable = term * 4 / 5;
        let (expiry, wall_expiry) = (sent_at.at + usable, sent_at.wall + usable);
        let bytes = LEASE_OVERHEAD_BYTES + key.len();
        self.bytes += bytes;
        self.expiries.push_back((expiry, token, bytes));
        self.by_token.insert(token, HeldLease { key, version, epoch, expiry, wall_expiry });
        assert!(self.by_token.len() <= self.expiries.len(), "each lease has an expiry");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn held_leases_are_bounded_and_release_memory() {
        const TERM: Duration = Duration::from_millis(500);
        let (mut held, key) = (HeldLeases::default(), Rc::<[u8]>::from([7; 1_000]));
        let sent_at = Now::new(Instant::ZERO, WallTime::EPOCH);
        let mut count = 0;
        while held.reclaim_expired(sent_at.at) {
            assert!(count * key.len() < HELD_BYTES_MAX, "{count} leases are held");
            held.insert((Token(count as u64), Rc::clone(&key)), 1, Version::ZERO, sent_at, TERM);
            count += 1;
        }
        assert!((0..count).all(|_| held.reclaim_expired(sent_at.at + TERM)));
        assert_eq!((held.bytes, held.by_token.len()), (0, 0));
    }
}
