//! Renews the leases under which other threads are reading, before they expire.
//!
//! Otherwise, one read per slot and lease would wait for a round trip. A renewal is the round of a
//! read (R1) without any commands, so it adds no rule to the protocol.

use std::time::Duration;

use super::state::{Phase, Renewal};
use super::{Host, SlotDriver};
use crate::leader::Lease;
use crate::{Instant, Now, probe};

/// Renewals start at multiples of this time, so that those of many slots share their messages.
const GRID_NANOS: u64 = 4_000_000;

impl<H: Host> SlotDriver<'_, H> {
    /// Installs the lease that a quorum has granted for `duration`, on a request at `sent`.
    pub(super) fn on_lease(&mut self, sent: Now, duration: Duration) {
        let lease = Lease::new(sent, duration);
        self.leader().lease = lease;
        if !duration.is_zero() && self.host.is_shared() {
            // A quarter of the usable time is then left.
            let nanos = (sent.at + duration * 3 / 5).as_nanos();
            let due_at = Instant::from_nanos(nanos.next_multiple_of(GRID_NANOS));
            self.slots.renewals.push_back(Renewal { due_at, slot: self.slot, lease });
        }
    }

    /// Starts to renew `lease`, unless it is unused or replaced, or the slot is busy.
    pub(super) fn renew(&mut self, lease: Lease) {
        let is_current =
            self.state.leader.as_ref().is_some_and(|it| it.is_serving && it.lease == lease);
        if is_current
            && self.host.take_lease_use()
            && self.work.is_idle()
            && !self.state.head.is_open()
            && !self.node.is_draining
            && self.check_voter().is_ok()
        {
            probe!(true, "a lease is renewed");
            self.work.keys.clear();
            self.work.witnesses.clear();
            self.new_round(Phase::Confirm { lease_ms: u32::MAX, has_value: false });
            self.send_round(false);
        }
    }
}
