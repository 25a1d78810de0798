//! Detects whether this node's clock is ahead of or behind the other members' clocks.
//!
//! Replicas reject versions that are too far in the future, but the local replica uses the same
//! wrong clock. A coordinator whose clock is ahead of most others therefore accepts no writes and
//! expires no records.
//!
//! # Bounds on a peer's clock
//!
//! A peer's clock reading is delayed in transit, and a process that was paused reads many seconds'
//! worth of frames at once. No single reading gives the peer's current time:
//!
//! ```text
//!   this node    request sent at S --------.         .-----> reply read at L
//!                                           \       /
//!   the peer                                 R: its clock when it replies
//! ```
//!
//! - R was read no later than L, so the peer's clock is now at least R. This is a *lower* bound,
//!   and the greatest recent one is used.
//! - R was read no earlier than S, so the peer's clock is at most R plus the time since S. This is
//!   an *upper* bound. Only replies to requests provide one.
//!
//! Only an upper bound can prove that this node's clock is ahead. Only a lower bound can prove that
//! it is behind, or that it is not ahead, which is required before a value is freed permanently.
//!
//! Bounds are stored relative to the monotonic clock, so earlier readings reveal a step of the wall
//! clock immediately.

use std::cell::Cell;
use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;
use std::time::Duration;

use super::congestion::Congestion;
use crate::model::NodeId;
use crate::model::time::{Instant, Now, WallTime};
use crate::quorum::op::OpId;

/// Time for which a clock reading stays valid.
const READING_TTL: Duration = Duration::from_secs(10);
/// Minimum interval between recorded send times.
const SEND_TIME_INTERVAL: Duration = Duration::from_millis(2);
/// Maximum number of recorded send times. A reply to a request older than all of them gives no
/// upper bound.
const SEND_TIMES_MAX: usize = 2_048;
/// A long round trip is measured this many times at first.
const SAMPLE_COUNT_MIN: u8 = 4;
/// A peer whose round trips take longer than this, and longer than most others, counts as faulty.
const OUTLIER_ROUND_TRIP: Duration = Duration::from_millis(100);
/// A peer that answers none of its requests for this long was cut off or paused, not overloaded.
const INTERRUPTION_MIN: Duration = Duration::from_millis(1_500);

/// Difference between a wall clock and this node's monotonic clock, in milliseconds.
type Offset = i64;

/// Readings of one peer's clock.
#[derive(Clone, Copy, Debug, Default)]
struct PeerClock {
    /// The last reading, and how far it was ahead of this node's wall clock.
    last_reading: WallTime,
    ahead_ms: i64,
    /// The greatest lower bound in the current window and in the previous one. A window lasts half
    /// of [`READING_TTL`].
    lower: Option<Offset>,
    previous_lower: Option<Offset>,
    window_start: Instant,
    /// The latest upper bound, and when it was obtained.
    upper: Option<(Offset, Instant)>,
    /// The time that the last reply took.
    round_trip: Duration,
    /// The least time that any reply took.
    shortest_round_trip: Option<Duration>,
    /// The number of replies so far. It saturates.
    sample_count: u8,
    /// True if a read has stopped waiting for the peer since that reply.
    is_overdue: bool,
    /// The end of the last interruption. The delay of earlier requests says nothing about load.
    resumed_at: Instant,
}

impl PeerClock {
    fn is_recent(&self, now: Instant) -> bool {
        now.saturating_since(self.window_start) <= READING_TTL
    }

    fn has_reached(&self, bound: Offset) -> bool {
        self.lower.max(self.previous_lower).is_some_and(|lower| lower >= bound)
    }
}

/// Bounds on the clocks of this node's peers.
#[derive(Debug, Default)]
pub(super) struct ClockSkew {
    peers: BTreeMap<NodeId, PeerClock>,
    /// Request IDs with their send times. Higher IDs were sent later.
    send_times: VecDeque<(OpId, Instant)>,
    /// The last sample: its peer, its time, and the requests whose replies would repeat it.
    last_sample: Option<(NodeId, Instant, Range<OpId>)>,
    /// A time at which the readings so far showed this node's clock to be neither ahead nor behind.
    pub(super) verified_at: Cell<Option<Now>>,
    pub(super) congestion: Congestion,
}

impl ClockSkew {
    /// Records that requests with IDs from `id` on are sent at `at` or later.
    #[inline]
    pub(super) fn record_send(&mut self, id: OpId, at: Instant) {
        let is_newest = self.send_times.back().is_none_or(|(last, _)| *last < id);
        assert!(is_newest, "operation IDs increase");
        let is_due = |(_, last): &(OpId, Instant)| at >= *last + SEND_TIME_INTERVAL;
        if self.send_times.back().is_none_or(is_due) {
            self.send_times.push_back((id, at));
            self.last_sample = None;
        }
        if self.send_times.len() > SEND_TIMES_MAX {
            self.send_times.pop_front();
        }
    }

    /// Records a peer's clock reading `remote` from a frame that was just received.
    pub(super) fn record_reading(&mut self, now: Now, from: NodeId, remote: WallTime) {
        self.last_sample = None;
        self.verified_at.set(None);
        let new_peer = || PeerClock { window_start: now.at, ..PeerClock::default() };
        let peer = self.peers.entry(from).or_insert_with(new_peer);
        let elapsed = now.at.saturating_since(peer.window_start);
        let windows = elapsed.as_nanos() / (READING_TTL / 2).as_nanos();
        if windows > 0 {
            peer.previous_lower = if windows == 1 { peer.lower } else { None };
            peer.lower = None;
            peer.window_start = now.at;
        }
        peer.lower = peer.lower.max(Some(offset(remote, now.at)));
        peer.last_reading = remote;
        peer.ahead_ms = millis(remote) - millis(now.wall);
    }

    /// Records that the same frame contains a reply to `request`.
    #[inline]
    pub(super) fn record_reply(&mut self, now: Instant, from: NodeId, request: OpId) {
        if self
            .last_sample
            .as_ref()
            .is_some_and(|(node, at, ids)| (*node, *at) == (from, now) && ids.contains(&request))
        {
            return;
        }
        let Some(peer) = self.peers.get_mut(&from) else { return };
        let next = self.send_times.partition_point(|(id, _)| *id <= request);
        let Some(index) = next.checked_sub(1) else { return };
        let (first, sent_at) = self.send_times[index];
        let end = self.send_times.get(next).map_or(OpId(u64::MAX), |(id, _)| *id);
        self.last_sample = Some((from, now, first..end));
        self.verified_at.set(None);
        peer.is_overdue = false;
        if now >= peer.upper.map_or(sent_at, |(_, at)| at.max(sent_at)) + INTERRUPTION_MIN {
            peer.resumed_at = now;
        }
        peer.upper = Some((offset(peer.last_reading, sent_at), now));
        peer.round_trip = now.saturating_since(sent_at);
        let shortest = peer.round_trip.min(peer.shortest_round_trip.unwrap_or(Duration::MAX));
        peer.shortest_round_trip = Some(shortest);
        peer.sample_count = peer.sample_count.saturating_add(1);
        let delay = peer.round_trip.saturating_sub(shortest);
        if sent_at >= peer.resumed_at {
            self.congestion.record(now, from, delay, self.peers.len());
        }
    }

    #[inline]
    pub(super) fn tick_congestion(&mut self, now: Instant, is_busy: bool) {
        self.congestion.tick(now, self.peers.len(), is_busy);
    }

    /// Returns the time that the last reply from `node` took.
    pub(super) fn last_round_trip(&self, node: NodeId) -> Duration {
        self.peers.get(&node).map_or(Duration::ZERO, |it| it.round_trip)
    }

    /// Returns the shortest round trip to the most distant peer.
    pub(super) fn base_round_trip(&self) -> Duration {
        self.peers.values().filter_map(|it| it.shortest_round_trip).max().unwrap_or_default()
    }

    /// Returns true if the shortest round trip to `node` is long, and may only be that of a new connection.
    pub(super) fn needs_sample(&self, node: NodeId) -> bool {
        self.peers.get(&node).is_some_and(|it| {
            it.sample_count < SAMPLE_COUNT_MIN && it.shortest_round_trip > Some(SEND_TIME_INTERVAL)
        })
    }

    /// Returns the time to allow for a round trip to `node`, which is at least the median of all peers.
    pub(super) fn round_trip(&self, node: NodeId) -> Duration {
        let mut all: smallvec::SmallVec<[_; 8]> =
            self.peers.values().map(|it| it.round_trip).collect();
        all.sort_unstable();
        let median = all.get(all.len().saturating_sub(1) / 2).copied().unwrap_or_default();
        self.peers.get(&node).map_or(median, |it| it.round_trip.min(OUTLIER_ROUND_TRIP).max(median))
    }

    /// Returns the time that the last reply of `node` took, or `None` if one is overdue.
    #[inline]
    pub(super) fn latency(&self, node: NodeId) -> Option<Duration> {
        self.peers
            .get(&node)
            .filter(|it| !it.is_overdue && it.upper.is_some())
            .map(|it| it.round_trip)
    }

    pub(super) fn mark_overdue(&mut self, node: NodeId) {
        if let Some(peer) = self.peers.get_mut(&node) {
            peer.is_overdue = true;
        }
    }

    pub(super) fn has_replied(&self, node: NodeId) -> bool {
        self.peers.get(&node).is_some_and(|peer| peer.upper.is_some())
    }

    pub(super) fn has_replied_within(&self, node: NodeId, now: Instant, period: Duration) -> bool {
        let upper = self.peers.get(&node).and_then(|peer| peer.upper);
        upper.is_some_and(|(_, at)| now.saturating_since(at) < period)
    }

    /// Returns true if more than half of the peers with a recent reply are more than `drift_max`
    /// behind this node.
    pub(super) fn is_ahead(&self, now: Now, drift_max: Duration) -> bool {
        let bound = offset(now.wall - drift_max, now.at) - Offset::from(now.wall_delay_ms);
        let uppers = self.peers.values().filter_map(|peer| peer.upper);
        let recent = uppers.filter(|(_, at)| now.at.saturating_since(*at) <= READING_TTL);
        is_true_for_most(recent.map(|(upper, _)| upper < bound))
    }

    /// Returns the number of peers whose recent readings prove that they are at most `drift_max`
    /// behind this node.
    pub(super) fn confirming_peer_count(&self, now: Now, drift_max: Duration) -> usize {
        let bound = offset(now.wall - drift_max, now.at);
        self.peers.values().filter(|it| it.is_recent(now.at) && it.has_reached(bound)).count()
    }

    /// Returns true if more than half of the recently sampled clocks are more than `drift_max`
    /// ahead of this node's and have reached at least `time` minus `drift_max`.
    pub(super) fn is_behind(&self, now: Now, drift_max: Duration, time: WallTime) -> bool {
        let drift_bound = offset(now.wall + drift_max, now.at) + 1;
        let bound = drift_bound.max(offset(time - drift_max, now.at));
        let recent = self.peers.values().filter(|it| it.is_recent(now.at));
        is_true_for_most(recent.map(|peer| peer.has_reached(bound)))
    }

    /// Returns the peers whose clocks are known to be more than `drift_max` ahead of this node's.
    pub(super) fn peers_ahead(
        &self,
        now: Now,
        drift_max: Duration,
    ) -> impl Iterator<Item = NodeId> {
        let bound = offset(now.wall + drift_max, now.at) + 1;
        let is_ahead = move |peer: &PeerClock| peer.is_recent(now.at) && peer.has_reached(bound);
        self.peers.iter().filter(move |(_, peer)| is_ahead(peer)).map(|(node, _)| *node)
    }

    /// Returns how far each peer's clock was ahead of this node's at the last reading, in
    /// milliseconds.
    pub(super) fn offsets(&self) -> impl Iterator<Item = (NodeId, i64)> {
        self.peers.iter().map(|(node, peer)| (*node, peer.ahead_ms))
    }
}

fn is_true_for_most(votes: impl Iterator<Item = bool>) -> bool {
    votes.map(|vote| if vote { 1_i32 } else { -1 }).sum::<i32>() > 0
}

fn millis(time: WallTime) -> i64 {
    i64::try_from(time.as_millis()).expect("a wall time has 48 bits")
}

fn offset(wall: WallTime, at: Instant) -> Offset {
    millis(wall) - i64::try_from(at.as_nanos() / 1_000_000).expect("milliseconds fit in an i64")
}

#[cfg(test)]
mod tests {
    use super::*;

    const DRIFT_MAX: Duration = Duration::from_millis(500);

    /// Returns a reading on a node whose wall clock is `ahead_ms` ahead.
    fn now(at_ms: u64, ahead_ms: u64) -> Now {
        let at = Instant::ZERO + Duration::from_millis(at_ms);
        Now::new(at, WallTime::from_millis(1_000_000_000 + at_ms + ahead_ms))
    }

    /// Simulates a request and its reply with a one-way latency of 1 ms.
    fn round_trip(skew: &mut ClockSkew, peer: u16, request: u64, at_ms: u64, ahead_ms: u64) {
        skew.record_send(OpId(request), now(at_ms, 0).at);
        let read_at = now(at_ms + 2, ahead_ms);
        skew.record_reading(read_at, NodeId(peer), now(at_ms + 1, 0).wall);
        skew.record_reply(read_at.at, NodeId(peer), OpId(request));
    }

    #[test]
    fn majority_decides_that_clock_is_ahead() {
        let mut skew = ClockSkew::default();
        assert!(!skew.is_ahead(now(0, 1_000), DRIFT_MAX), "no peer has reported its clock");
        round_trip(&mut skew, 2, 1, 0, 1_000);
        assert!(skew.is_ahead(now(10, 1_000), DRIFT_MAX));
        assert!(!skew.is_ahead(now(10, 400), DRIFT_MAX), "the clock was corrected");
        skew.record_send(OpId(2), now(10, 0).at);
        skew.record_reading(now(12, 1_000), NodeId(3), now(11, 1_000).wall);
        skew.record_reply(now(12, 1_000).at, NodeId(3), OpId(2));
        assert!(!skew.is_ahead(now(20, 1_000), DRIFT_MAX), "one of two");
        round_trip(&mut skew, 3, 3, 20, 1_000);
        assert!(skew.is_ahead(now(30, 1_000), DRIFT_MAX));
        assert!(!skew.is_ahead(now(11_000, 1_000), DRIFT_MAX), "expired");
    }

    #[test]
    fn clock_jump_shows_against_earlier_samples() {
        let mut skew = ClockSkew::default();
        round_trip(&mut skew, 2, 1, 0, 0);
        assert!(!skew.is_ahead(now(5, 0), DRIFT_MAX));
        assert!(skew.is_ahead(now(5, 3_600_000), DRIFT_MAX));
        let mut late = now(5, 2_000);
        late.wall_delay_ms = 2_000;
        assert!(!skew.is_ahead(late, DRIFT_MAX), "a long iteration is no jump");
        assert_eq!(skew.confirming_peer_count(now(5, 0), DRIFT_MAX), 1);
        assert_eq!(skew.confirming_peer_count(now(5, 3_600_000), DRIFT_MAX), 0);
    }

    /// A clock is behind with respect to a time that most other clocks have reached.
    #[test]
    fn clock_is_behind_when_most_have_passed() {
        let mut skew = ClockSkew::default();
        let is_behind = |skew: &ClockSkew, time_ms| {
            skew.is_behind(now(100, 0), DRIFT_MAX, now(100, time_ms).wall)
        };
        assert!(!is_behind(&skew, 0), "no peer has reported its clock");
        for (peer, ahead_ms) in [(2, 9_000), (3, 7_000), (4, 0)] {
            skew.record_reading(now(5, 0), NodeId(peer), now(5, ahead_ms).wall);
        }
        assert!(is_behind(&skew, 7_500));
        assert!(!is_behind(&skew, 7_501), "for one of three only");
        skew.record_reading(now(100, 0), NodeId(5), now(100, 0).wall);
        assert!(!is_behind(&skew, 0), "two of four are not most");
        let mut close = ClockSkew::default();
        close.record_reading(now(5, 0), NodeId(2), now(5, 500).wall);
        assert!(!is_behind(&close, 0), "within the allowed drift");
    }

    /// A long-delayed message does not make the local clock appear ahead.
    #[test]
    fn delayed_message_makes_no_clock_ahead() {
        let mut skew = ClockSkew::default();
        // The reply to an earlier request is queued during a 3 s process pause, along with frames
        // that are not replies.
        skew.record_send(OpId(1), now(0, 0).at);
        for sent_at in [1, 100, 200] {
            skew.record_reading(now(3_200, 0), NodeId(2), now(sent_at, 0).wall);
            skew.record_reply(now(3_200, 0).at, NodeId(2), OpId(1));
            skew.record_reading(now(3_200, 0), NodeId(3), now(sent_at, 0).wall);
        }
        assert!(!skew.is_ahead(now(3_200, 0), DRIFT_MAX));
        assert_eq!(skew.confirming_peer_count(now(3_200, 0), DRIFT_MAX), 0);
        skew.record_reading(now(3_201, 0), NodeId(2), now(3_200, 0).wall);
        skew.record_reading(now(3_300, 0), NodeId(2), now(1_000, 0).wall);
        assert_eq!(skew.confirming_peer_count(now(3_300, 0), DRIFT_MAX), 1, "the largest counts");
        assert_eq!(skew.confirming_peer_count(now(30_000, 0), DRIFT_MAX), 0, "expired");
    }

    /// A reply to a very old request does not produce an overly tight bound.
    #[test]
    fn late_answer_gives_no_tight_bound() {
        let mut skew = ClockSkew::default();
        for id in 0..10_000_u64 {
            skew.record_send(OpId(id), now(id * 2, 0).at);
        }
        assert!(skew.send_times.len() <= SEND_TIMES_MAX);
        skew.record_reading(now(20_000, 0), NodeId(2), now(5, 0).wall);
        skew.record_reply(now(20_000, 0).at, NodeId(2), OpId(1));
        assert!(!skew.is_ahead(now(20_000, 0), DRIFT_MAX), "it is not known when it was sent");
    }

    #[test]
    fn answer_bounds_the_clock_from_request_time() {
        let mut skew = ClockSkew::default();
        skew.record_send(OpId(1), now(0, 0).at);
        skew.record_send(OpId(2), now(3_000, 0).at);
        skew.record_send(OpId(3), now(6_000, 0).at);
        skew.record_reading(now(6_001, 0), NodeId(2), now(3_001, 0).wall);
        skew.record_reply(now(6_001, 0).at, NodeId(2), OpId(2));
        assert!(!skew.is_ahead(now(6_010, 501), DRIFT_MAX), "it may be 500 ms ahead only");
        assert!(skew.is_ahead(now(6_010, 502), DRIFT_MAX));
        // A reply to the first request gives a weaker bound.
        skew.record_reply(now(6_002, 0).at, NodeId(2), OpId(1));
        assert!(!skew.is_ahead(now(6_010, 3_501), DRIFT_MAX));
        assert!(skew.is_ahead(now(6_010, 3_502), DRIFT_MAX));
    }

    /// The greatest reading stays valid for between half and all of the sample lifetime.
    #[test]
    fn largest_sample_lasts_at_least_half_memory() {
        let half = u64::try_from(READING_TTL.as_millis()).unwrap() / 2;
        let is_behind =
            |skew: &ClockSkew, at_ms| skew.is_behind(now(at_ms, 0), DRIFT_MAX, WallTime::EPOCH);
        let mut skew = ClockSkew::default();
        skew.record_reading(now(0, 0), NodeId(2), now(0, 9_000).wall);
        for at_ms in [half - 1, half, 2 * half - 1] {
            skew.record_reading(now(at_ms, 0), NodeId(2), now(at_ms, 0).wall);
            assert!(is_behind(&skew, at_ms), "{at_ms}");
        }
        skew.record_reading(now(2 * half, 0), NodeId(2), now(2 * half, 0).wall);
        assert!(!is_behind(&skew, 2 * half));
        // The peer sends nothing for two windows.
        let mut skew = ClockSkew::default();
        skew.record_reading(now(0, 0), NodeId(2), now(0, 9_000).wall);
        skew.record_reading(now(2 * half, 0), NodeId(2), now(2 * half, 0).wall);
        assert!(!is_behind(&skew, 2 * half));
    }

    #[test]
    fn lag_beyond_the_allowed_drift_is_noticed() {
        for (ahead_ms, is_behind) in [(500, false), (501, true)] {
            let mut skew = ClockSkew::default();
            skew.record_reading(now(5, 0), NodeId(2), now(5, ahead_ms).wall);
            assert_eq!(skew.is_behind(now(5, 0), DRIFT_MAX, WallTime::EPOCH), is_behind);
            // The clock is not behind with respect to a time that the other clocks have not
            // reached.
            assert!(!skew.is_behind(now(5, 0), DRIFT_MAX, now(5, 1_002).wall));
        }
    }

    /// A peer's reply counts as recent until the given time has elapsed.
    #[test]
    fn clock_counts_as_heard_until_timeout() {
        let mut skew = ClockSkew::default();
        let time = Duration::from_millis(100);
        skew.record_reading(now(5, 0), NodeId(2), now(5, 0).wall);
        assert!(!skew.has_replied(NodeId(2)), "the peer has not replied");
        round_trip(&mut skew, 2, 1, 8, 0);
        assert!(skew.has_replied(NodeId(2)) && !skew.has_replied(NodeId(3)));
        assert!(skew.has_replied_within(NodeId(2), now(109, 0).at, time));
        assert!(!skew.has_replied_within(NodeId(2), now(110, 0).at, time));
        assert!(!skew.has_replied_within(NodeId(3), now(10, 0).at, time));
    }

    #[test]
    fn peers_ahead_are_shown_with_their_offset() {
        let mut skew = ClockSkew::default();
        skew.record_reading(now(5, 100), NodeId(2), now(5, 0).wall);
        skew.record_reading(now(6, 0), NodeId(3), now(6, 0).wall);
        skew.record_reading(now(7, 0), NodeId(3), now(7, 30).wall);
        assert_eq!(skew.offsets().collect::<Vec<_>>(), [(NodeId(2), -100), (NodeId(3), 30)]);
    }

    #[test]
    fn close_marks_merge_and_oldest_go() {
        let mut skew = ClockSkew::default();
        for id in 0..10 {
            skew.record_send(OpId(id), now(id / 2, 0).at);
        }
        assert_eq!(skew.send_times.len(), 3, "at 0, 2 and 4 ms");
        for id in 10..10_000 {
            skew.record_send(OpId(id), now(id * 2, 0).at);
        }
        assert_eq!(skew.send_times.len(), SEND_TIMES_MAX);
        assert_eq!(skew.send_times.back().map(|it| it.0), Some(OpId(9_999)));
    }
}
