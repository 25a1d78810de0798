//! Configuration of the membership protocol, and the times derived from it.
//!
//! The derived times are computed in whole numbers, so that a seed replays alike everywhere.

use std::net::SocketAddr;
use std::time::Duration;

use crate::model::MemberId;

/// Most members remembered, the dead among them. Of as many forgotten ones only the last rank is
/// kept.
pub const MEMBERS_MAX: usize = 10_000;

/// The times and bounds of the protocol. There is no default: [`Config::lan`] says which network it suits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Config {
    /// Time between two probes; longer while this node is in bad health.
    pub probe_interval: Duration,
    /// Time for a direct answer before other members are asked to probe.
    pub probe_timeout: Duration,
    /// Number of members that are asked to probe.
    pub indirect_probe_count: usize,
    /// A confirmed suspicion lasts this many probe intervals, times the decimal logarithm of the
    /// number of members.
    pub suspicion_multiplier: u32,
    /// An unconfirmed suspicion lasts this many times longer (Lifeguard only).
    pub suspicion_max_factor: u32,
    /// Number of confirmations that shrink a suspicion to its shortest, at most 8 (Lifeguard only).
    pub suspicion_confirmations: usize,
    /// Time between two rounds of gossip while there is news, which also rides on the probes.
    pub gossip_interval: Duration,
    /// Number of members that each round of gossip goes to.
    pub gossip_fanout: usize,
    /// Time between two exchanges of the whole list with a random member; longer in clusters above
    /// 32 members. Each member probes one of the dead at least as often.
    pub exchange_interval: Duration,
    /// First pause between two tries of the seeds while no majority is known to live; it doubles.
    pub seed_retry_min: Duration,
    /// The longest such pause.
    pub seed_retry_max: Duration,
    /// Time between two tries of the seeds that are not live members, once a majority is known.
    pub seed_recheck_interval: Duration,
    /// Time for which the dead and those that left are remembered.
    pub forget_after: Duration,
    /// News is sent this many times, times the binary logarithm of the number of members.
    pub retransmit_multiplier: u32,
    /// Largest datagram, without the bytes that the driver adds (a signature).
    pub datagram_bytes_max: usize,
    /// Turns on Lifeguard: local health, suspicions that shrink with confirmations, nacks from
    /// members that probe for others, and telling the suspected member first. Without it: plain SWIM.
    pub is_lifeguard: bool,
}

impl Config {
    /// For nodes of one data centre: a dead node of a small cluster is declared dead in about two
    /// seconds, and a tenth of all datagrams may be lost.
    #[must_use]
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

    /// # Panics
    ///
    /// When the relations between the numbers do not hold.
    pub(super) fn assert_valid(&self) {
        assert!(self.probe_timeout > Duration::ZERO);
        assert!(self.probe_timeout * 2 <= self.probe_interval, "others need time to try, too");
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
        assert!(self.datagram_bytes_max <= 65_000);
    }

    /// The shortest suspicion among `live_count` members.
    pub(super) fn suspicion_min(&self, live_count: usize) -> Duration {
        let log10_milli = (live_count.max(1).ilog2() * 301).max(1_000);
        self.probe_interval * self.suspicion_multiplier * log10_milli / 1_000
    }

    /// Number of confirmations that a suspicion waits for; 0 when too few members could give them.
    pub(super) const fn confirmations_wanted(&self, live_count: usize) -> usize {
        let enough = live_count >= self.suspicion_confirmations + 2;
        if self.is_lifeguard && enough { self.suspicion_confirmations } else { 0 }
    }

    /// Duration of a suspicion that `confirmed` of `wanted` other members share.
    pub(super) fn suspicion(&self, min: Duration, confirmed: usize, wanted: usize) -> Duration {
        assert!(wanted < LOG2_MILLI.len());
        if wanted == 0 {
            return min;
        }
        let max = min * self.suspicion_max_factor;
        let share = LOG2_MILLI[confirmed.min(wanted)] * 1_000 / LOG2_MILLI[wanted];
        (max - (max - min) * share / 1_000).max(min)
    }

    /// Number of times that news is sent among `live_count` members.
    pub(super) fn retransmit_max(&self, live_count: usize) -> u32 {
        self.retransmit_multiplier * (live_count.max(1).ilog2() + 1)
    }

    /// Time between two exchanges of the whole list among `live_count` members.
    pub(super) fn exchange_wait(&self, live_count: usize) -> Duration {
        let doublings_above_32 = (live_count.max(1).ilog2() + 1).saturating_sub(5);
        self.exchange_interval * doublings_above_32.max(1)
    }

    /// Time after which each of `live_count` members probes one of the dead. All members together
    /// do so about as often as one member probes the living. So halves of a cluster that can reach
    /// each other again find together in a second or two, and an abandoned address gets no more
    /// datagrams from a large cluster than from a small one.
    pub(super) fn recall_wait(&self, live_count: usize) -> Duration {
        let count = u32::try_from(live_count).unwrap_or(u32::MAX).max(3);
        self.probe_interval.saturating_mul(count).min(self.exchange_interval)
    }
}

/// A thousand times the binary logarithm of index + 1.
const LOG2_MILLI: [u32; 9] = [0, 1_000, 1_585, 2_000, 2_322, 2_585, 2_807, 3_000, 3_170];

/// Identity of the process that the machine runs in.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Own {
    /// Identity of the node, for as long as its data directory lives.
    pub id: MemberId,
    /// Address at which other members reach the node, for datagrams and TCP.
    pub address: SocketAddr,
    /// Wall-clock milliseconds at the start of this process, which distinguish two runs of one node.
    pub run: u64,
    /// Hash of the cluster's name. Packets of other clusters are refused.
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
        let times: Vec<Duration> = (0..6).map(|it| config.suspicion(min, it, 3)).collect();
        assert_eq!(times[0], min * config.suspicion_max_factor);
        assert!(times[0] > times[1] && times[1] > times[2] && times[2] > times[3]);
        assert_eq!(times[3], min);
        assert_eq!(times[5], min);
    }

    #[test]
    fn small_cluster_waits_for_no_confirmations() {
        let config = Config::lan();
        assert_eq!(config.confirmations_wanted(3), 0);
        assert_eq!(config.confirmations_wanted(5), 3);
        assert_eq!(Config { is_lifeguard: false, ..config }.confirmations_wanted(100), 0);
    }

    #[test]
    fn times_grow_with_the_logarithm_of_the_cluster() {
        let config = Config::lan();
        assert_eq!(config.suspicion_min(3), config.probe_interval * 3);
        assert!(config.suspicion_min(1_000) < config.probe_interval * 9);
        assert_eq!(config.exchange_wait(3), config.exchange_interval);
        assert_eq!(config.exchange_wait(1_000), config.exchange_interval * 5);
        assert_eq!(config.recall_wait(1), config.probe_interval * 3);
        assert_eq!(config.recall_wait(10), config.probe_interval * 10);
        assert_eq!(config.recall_wait(1_000), config.exchange_interval);
        assert_eq!(config.retransmit_max(3), 4);
        assert_eq!(config.retransmit_max(1_000), 20);
    }
}
