//! SWIM configuration and the timeouts derived from it.
//!
//! Derived timeouts use integer arithmetic, so that a seed replays identically on every platform.

use std::net::SocketAddr;
use std::time::Duration;

use crate::model::MemberId;

/// Maximum size of the membership list, including dead members. The last rank is retained for as
/// many forgotten members again.
pub const MEMBERS_MAX: usize = 10_000;

/// Timeouts and limits of the protocol. It has no default, because suitable values depend on the
/// network: see [`Config::lan`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Config {
    /// The protocol period: the interval between probes. It grows while local health is poor.
    pub probe_interval: Duration,
    /// Time to wait for a direct ack before probing indirectly.
    pub probe_timeout: Duration,
    /// Number of members that receive a ping-req (`k` in the SWIM paper).
    pub indirect_probe_count: usize,
    /// A confirmed suspicion times out after this many protocol periods, times log10 of the member
    /// count.
    pub suspicion_multiplier: u32,
    /// An unconfirmed suspicion lasts this many times longer (Lifeguard only).
    pub suspicion_max_factor: u32,
    /// Number of confirmations that reduce a suspicion timeout to its minimum, at most 8 (Lifeguard
    /// only).
    pub suspicion_confirmations: usize,
    /// Interval between gossip rounds while updates are queued. Updates are also piggybacked on
    /// probes.
    pub gossip_interval: Duration,
    /// Number of members that each gossip round is sent to.
    pub gossip_fanout: usize,
    /// Interval between full state exchanges with a random member. It grows in clusters of more
    /// than 32 members. Each member probes a dead member at least this often.
    pub exchange_interval: Duration,
    /// Initial delay between seed attempts while no majority is known to be live. It doubles after
    /// each attempt.
    pub seed_retry_min: Duration,
    /// Maximum delay between those attempts.
    pub seed_retry_max: Duration,
    /// Interval between attempts to contact seeds that are not live members, once a majority is
    /// live.
    pub seed_recheck_interval: Duration,
    /// Time for which members that are dead or have left stay in the list.
    pub forget_after: Duration,
    /// Each update is sent this many times log2 of the member count.
    pub retransmit_multiplier: u32,
    /// Maximum datagram size, excluding the signature that the driver adds.
    pub datagram_bytes_max: usize,
    /// Enables the Lifeguard extensions: local health awareness, suspicion timeouts that shrink
    /// with confirmations, nacks for indirect probes, and notifying the suspected member first. If
    /// false, the protocol is plain SWIM.
    pub is_lifeguard: bool,
}

impl Config {
    /// Returns settings for a single data center. A small cluster declares a failed node dead in
    /// about two seconds and tolerates 10% datagram loss.
    pub const fn lan() -> Self {
        Self {
            probe_interval: Duration::from_millis(350),
            probe_timeout: Duration::from_millis(150),
            indirect_probe_count: 3,
            suspicion_multiplier: 3,
            suspicion_max_factor: 6,
            suspicion_confirmations: 3,
            gossip_interval: Duration::from_millis(150),
            gossip_fanout: 3,
            exchange_interval: Duration::from_secs(10),
            seed_retry_min: Duration::from_millis(500),
            seed_retry_max: Duration::from_secs(5),
            seed_recheck_interval: Duration::from_secs(60),
            forget_after: Duration::from_secs(3_600),
            retransmit_multiplier: 2,
            datagram_bytes_max: 1_200,
            is_lifeguard: true,
        }
    }

    pub(super) fn assert_valid(&self) {
        assert!(self.probe_timeout > Duration::ZERO);
        assert!(self.probe_timeout * 2 <= self.probe_interval, "indirect probes need time too");
        assert!(self.gossip_interval > Duration::ZERO);
        assert!(self.exchange_interval >= self.probe_interval);
        assert!(self.seed_retry_min > Duration::ZERO);
        assert!(self.seed_retry_min <= self.seed_retry_max);
        assert!(self.seed_retry_max <= self.seed_recheck_interval);
        assert!(self.suspicion_multiplier > 0);
        assert!(self.suspicion_max_factor > 0);
        assert!(self.suspicion_confirmations > 0);
        assert!(self.suspicion_confirmations < LOG2_MILLI.len());
        assert!(self.gossip_fanout > 0);
        assert!(self.retransmit_multiplier > 0);
        assert!(self.datagram_bytes_max >= 256, "a packet with a few claims has to fit");
        assert!(self.datagram_bytes_max <= 65_000, "a signed packet has to fit a UDP datagram");
    }

    /// Returns the minimum suspicion timeout for `live_count` members.
    pub(super) fn suspicion_min(&self, live_count: usize) -> Duration {
        // log10(2) is 0.301.
        let log10_milli = (live_count.max(1).ilog2() * 301).max(1_000);
        self.probe_interval * self.suspicion_multiplier * log10_milli / 1_000
    }

    /// Returns the number of confirmations that a suspicion expects, or 0 if too few members exist
    /// to provide them.
    pub(super) const fn confirmations_expected(&self, live_count: usize) -> usize {
        let has_enough = live_count >= self.suspicion_confirmations + 2;
        if self.is_lifeguard && has_enough { self.suspicion_confirmations } else { 0 }
    }

    /// Returns the timeout of a suspicion with `confirmed` of `expected` confirmations.
    /// Lifeguard's formula: `max - (max - min) * log(confirmed + 1) / log(expected + 1)`.
    pub(super) fn suspicion_timeout(
        &self,
        min: Duration,
        confirmed: usize,
        expected: usize,
    ) -> Duration {
        assert!(expected < LOG2_MILLI.len());
        if expected == 0 {
            return min;
        }
        let max = min * self.suspicion_max_factor;
        let share = LOG2_MILLI[confirmed.min(expected)] * 1_000 / LOG2_MILLI[expected];
        (max - (max - min) * share / 1_000).max(min)
    }

    /// Returns how many times an update is sent among `live_count` members.
    pub(super) fn retransmit_max(&self, live_count: usize) -> u32 {
        self.retransmit_multiplier * (live_count.max(1).ilog2() + 1)
    }

    /// Returns the interval between full state exchanges for `live_count` members.
    pub(super) fn scaled_exchange_interval(&self, live_count: usize) -> Duration {
        let doublings_above_32 = (live_count.max(1).ilog2() + 1).saturating_sub(5);
        self.exchange_interval * doublings_above_32.max(1)
    }

    /// Returns the interval at which each of `live_count` members probes a dead member. The cluster
    /// as a whole does so about once per protocol period. A healed partition therefore merges
    /// within a second or two, and an abandoned address receives no more datagrams from a large
    /// cluster than from a small one.
    pub(super) fn dead_probe_interval(&self, live_count: usize) -> Duration {
        let count = u32::try_from(live_count).unwrap_or(u32::MAX).max(3);
        self.probe_interval.saturating_mul(count).min(self.exchange_interval)
    }
}

/// `1000 * log2(index + 1)`.
const LOG2_MILLI: [u32; 9] = [0, 1_000, 1_585, 2_000, 2_322, 2_585, 2_807, 3_000, 3_170];

/// Identity of the local process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LocalNode {
    /// Identity of the node, for the lifetime of its data directory.
    pub id: MemberId,
    /// Address at which other members reach the node, for datagrams and TCP.
    pub address: SocketAddr,
    /// Wall-clock start time of this process in milliseconds, which distinguishes two runs of one
    /// node.
    pub started_ms: u64,
    /// Hash of the cluster name. Packets from other clusters are rejected.
    pub cluster: u64,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn confirmations_shrink_suspicion_down_to_its_minimum() {
        let config = Config::lan();
        config.assert_valid();
        let min = config.suspicion_min(100);
        let times: Vec<Duration> = (0..6).map(|it| config.suspicion_timeout(min, it, 3)).collect();
        assert_eq!(times[0], min * config.suspicion_max_factor);
        assert!(times[0] > times[1] && times[1] > times[2] && times[2] > times[3]);
        assert_eq!(times[3], min);
        assert_eq!(times[5], min);
    }

    #[test]
    fn small_cluster_waits_for_no_confirmations() {
        let config = Config::lan();
        assert_eq!(config.confirmations_expected(3), 0);
        assert_eq!(config.confirmations_expected(5), 3);
        assert_eq!(Config { is_lifeguard: false, ..config }.confirmations_expected(100), 0);
    }

    #[test]
    fn times_grow_with_the_logarithm_of_the_cluster() {
        let config = Config::lan();
        assert_eq!(config.suspicion_min(3), config.probe_interval * 3);
        assert!(config.suspicion_min(1_000) < config.probe_interval * 9);
        assert_eq!(config.scaled_exchange_interval(3), config.exchange_interval);
        assert_eq!(config.scaled_exchange_interval(1_000), config.exchange_interval * 5);
        assert_eq!(config.dead_probe_interval(1), config.probe_interval * 3);
        assert_eq!(config.dead_probe_interval(10), config.probe_interval * 10);
        assert_eq!(config.dead_probe_interval(1_000), config.exchange_interval);
        assert_eq!(config.retransmit_max(3), 4);
        assert_eq!(config.retransmit_max(1_000), 20);
    }
}
