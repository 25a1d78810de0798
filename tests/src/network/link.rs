//! Models one direction between two nodes, deciding whether and when each packet arrives. It does
//! no I/O and reads no clock.
//!
//! ```text
//!   cut? lost? --> queue for the bandwidth limit --> delay + jitter --> held back?
//! ```
//!
//! Jitter preserves packet order, as router queues do. Only packets that are held back can be
//! overtaken.

use std::time::Duration;

use fastrand::Rng;

/// Packets that would queue longer than this for the bandwidth limit are dropped, as by a router
/// with a full buffer.
const QUEUE_DELAY_MAX: Duration = Duration::from_millis(100);
/// Extra delay of a packet that is held back.
const REORDER_DELAY: Duration = Duration::from_millis(5);

/// The impairments of a link. The default has none.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Conditions {
    /// Fraction of packets that are lost. A value of 1 is a partition.
    pub loss: f64,
    /// Fixed delay of each packet.
    pub delay: Duration,
    /// Maximum additional delay, uniformly distributed.
    pub jitter: Duration,
    /// Fraction of packets that are held back, so that later ones overtake them.
    pub reordering: f64,
    /// Bandwidth limit.
    pub bits_per_second: Option<u32>,
}

impl Conditions {
    /// Returns conditions that drop every packet.
    pub fn partitioned() -> Self {
        Self { loss: 1.0, ..Self::default() }
    }

    /// Returns conditions that delay every packet by `milliseconds`.
    pub fn delayed(milliseconds: u64) -> Self {
        Self { delay: Duration::from_millis(milliseconds), ..Self::default() }
    }
}

/// The state of one direction. Times are relative to an arbitrary fixed origin.
#[derive(Debug)]
pub(super) struct Link {
    pub(super) conditions: Conditions,
    rng: Rng,
    /// Time at which the last packet cleared the bandwidth limit.
    free_at: Duration,
    /// Arrival time of the last packet that was not held back.
    arrives_at: Duration,
}

impl Link {
    pub(super) fn new(rng: Rng) -> Self {
        let conditions = Conditions::default();
        Self { conditions, rng, free_at: Duration::ZERO, arrives_at: Duration::ZERO }
    }

    /// Returns a packet's arrival time, or `None` if it is lost.
    pub(super) fn transmit(&mut self, now: Duration, len: usize) -> Option<Duration> {
        let Conditions { loss, delay, jitter, reordering, bits_per_second } = self.conditions;
        if self.rng.f64() < loss {
            return None;
        }
        let mut sent_at = now;
        if let Some(rate) = bits_per_second {
            if self.free_at > now + QUEUE_DELAY_MAX {
                return None;
            }
            sent_at = self.free_at.max(now) + Duration::from_secs(8 * len as u64) / rate;
            self.free_at = sent_at;
        }
        let arrives_at = self.arrives_at.max(sent_at + delay + jitter.mul_f64(self.rng.f64()));
        if self.rng.f64() < reordering {
            return Some(arrives_at + REORDER_DELAY);
        }
        self.arrives_at = arrives_at;
        Some(arrives_at)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    /// Returns the arrival times of 10,000 packets of 1,000 bytes, sent one per millisecond.
    fn arrivals(conditions: Conditions, seed: u64) -> Vec<Duration> {
        let mut link = Link { conditions, ..Link::new(Rng::with_seed(seed)) };
        (0..10_000).filter_map(|number| link.transmit(MS * number, 1_000)).collect()
    }

    #[test]
    fn packet_loss_is_determined_by_the_seed() {
        let lossy = Conditions { loss: 0.05, ..Conditions::default() };
        assert!((9_400..9_600).contains(&arrivals(lossy, 1).len()));
        assert_eq!(arrivals(lossy, 1), arrivals(lossy, 1));
        assert_ne!(arrivals(lossy, 1), arrivals(lossy, 2));
        assert!(arrivals(Conditions::partitioned(), 1).is_empty());
    }

    #[test]
    fn jitter_delays_and_keeps_the_order() {
        let times = arrivals(Conditions { jitter: 10 * MS, ..Conditions::delayed(40) }, 1);
        let delays: Vec<_> = times.iter().zip(0..).map(|(at, number)| *at - MS * number).collect();
        assert!(times.is_sorted());
        assert!(delays.iter().all(|it| (40 * MS..=50 * MS).contains(it)));
        assert!(delays.iter().any(|it| *it > 49 * MS));
    }

    #[test]
    fn held_packets_are_overtaken() {
        let times = arrivals(Conditions { reordering: 0.1, ..Conditions::default() }, 1);
        let overtaken_count = times.windows(2).filter(|pair| pair[0] > pair[1]).count();
        assert!((800..1_000).contains(&overtaken_count), "{overtaken_count}");
    }

    #[test]
    fn narrow_link_queues_and_then_drops() {
        let narrow = Conditions { bits_per_second: Some(4_000_000), ..Conditions::default() };
        let times = arrivals(narrow, 1);
        assert!(times.windows(2).all(|pair| pair[1] - pair[0] == 2 * MS));
        assert_eq!(times.len(), 5_050, "half of them, and a full queue");
    }
}
