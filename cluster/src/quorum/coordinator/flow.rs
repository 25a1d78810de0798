//! Flow control for the links to peers, on any transport.
//!
//! # Windows
//!
//! A clock request follows every [`MARK_BYTES`] of requests on a link. Peers answer it at once, so its
//! reply acknowledges all bytes before it. Client requests, catch-up and consensus count alike. While too
//! many bytes are unacknowledged, the core starts no request, and those wait in the sockets of their clients.
//! The windows shrink while they take long to drain, because every new request waits behind their contents.
//!
//! # Slow links
//!
//! A request may spend seconds behind others, or in transit itself. Only the receiver can tell that from
//! silence: it sees a [stream](SlowStream) that keeps delivering parts of frames, and tells the sender.
//! Both ends then restart their timeouts for that peer.
//!
//! # One slow peer
//!
//! The link to a peer is *saturated* if it has a second of backlog, while that to another peer is far ahead.
//! Writes and batches that have a quorum without that peer are then not sent to it, and catch-up delivers
//! them at its pace. Otherwise every request would wait behind that backlog when the faster peer fails.
//! The peer must be told of that, so nothing is withheld before [`VERSION_MISSED`].
//!
//! # Invariants
//!
//! - A slow link extends the timeout of a request for at most twice [`TRANSIT_MAX`] and the quorum timeout, so
//!   a request that is stuck for another reason still ends.
//! - One slow or silent peer does not close the window, because a quorum does not need it. Once it
//!   [lags](Coordinator::is_lagging), it is not asked to lead, so no request waits behind its backlog.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use super::leaders::LEADER_TIMEOUT;
use super::{Config, Coordinator, request_id, split_request_id};
use crate::quorum::OpId;
use crate::wire::VERSION_MISSED;
use crate::wire::message::{PeerRequest, PeerRequestKind, RequestId};
use crate::{Instant, NodeId, probe};

/// The interval of acknowledgements, in bytes.
const MARK_BYTES: usize = 256 << 10;
/// The size of all windows of a node for one peer, the limit for each, and its addition per millisecond of
/// a round trip.
const NODE_WINDOW_BYTES: usize = 4 << 20;
const WINDOW_BYTES_MAX: usize = 2 << 20;
const WINDOW_BYTES_PER_MILLISECOND: usize = 256 << 10;
/// Links are congested if their full windows delay a mark by this much. Windows then shrink by the factor.
const QUEUE_DELAY_MAX: Duration = Duration::from_millis(100);
const CONGESTION_FACTOR: usize = 4;
/// Votes bypass this many unacknowledged bytes. At the start of a burst, a link is not yet known to be slow.
const BACKLOG_BYTES_MIN: usize = 2 * MARK_BYTES;
/// Older marks are merged, so that a silent peer costs bounded memory.
const MARK_COUNT_MAX: usize = 1_024;
/// A peer lags if another is ahead by this many marks, or by the second number if that link is slow too.
const LAG_MARK_COUNTS: [usize; 2] = [8, 32];
/// It also lags if another link is idle, and its own has a backlog of this age, or of the second if it is crawling. After a
/// burst, one of several equal links may need seconds longer than the others.
const LAG_TIMES: [Duration; 2] = [Duration::from_secs(10), Duration::from_secs(3)];
/// A stream is slow once it has been within frames for this long. Well below any timeout.
const REPORT_INTERVAL: Duration = Duration::from_millis(25);
/// The pace of a link is known once it has moved for this long.
const PACE_TIME_MIN: Duration = Duration::from_millis(100);
/// What is known about a link counts for this long.
const MEMORY: Duration = Duration::from_secs(1);
/// If all windows are full, they count for this long. Silent links have usually failed by then.
const SILENCE_MAX: Duration = Duration::from_secs(5);
/// The interval at which a peer on a slow link is told that catch-up is still feeding it.
const FEEDING_INTERVAL: Duration = Duration::from_millis(250);
/// The time for which a request may be on slow links.
pub const TRANSIT_MAX: Duration = Duration::from_secs(60);

/// Detects that the frames on an incoming stream arrive slowly.
#[derive(Debug, Default)]
pub struct SlowStream {
    /// Set while all reads have ended within a frame.
    report_at: Option<Instant>,
}

impl SlowStream {
    /// Records a read. Returns true if both ends should now learn that the link is slow but alive.
    #[inline]
    pub fn on_read(&mut self, now: Instant, ends_within_frame: bool) -> bool {
        let is_due = self.report_at.take_if(|at| *at <= now).is_some();
        self.report_at = ends_within_frame.then(|| self.report_at.unwrap_or(now + REPORT_INTERVAL));
        is_due
    }
}

/// The unacknowledged requests on the link to one shard of a peer.
#[derive(Debug, Default)]
struct Window {
    /// The clock requests, each with the bytes since the previous one and its time, and the sum of those bytes.
    marks: VecDeque<(OpId, usize, Instant)>,
    marked_bytes: usize,
    unmarked_bytes: usize,
    /// An estimate of the pub/sub messages among all those bytes, assuming that they are spread evenly.
    message_bytes: usize,
    /// When the oldest mark became the oldest.
    advanced_at: Instant,
    acknowledged: OpId,
    pace: Pace,
}

impl Window {
    fn has_backlog_of(&self, now: Instant, age: Duration) -> bool {
        self.marks.front().is_some_and(|it| now > it.2 + age)
    }

    /// Returns true if the link delivers less than [`MARK_BYTES`] per second.
    fn is_crawling(&self, now: Instant) -> bool {
        let millis = now.saturating_since(self.advanced_at).as_millis();
        self.marks.front().is_some_and(|it| millis * MARK_BYTES as u128 >= it.1 as u128 * 1_000)
    }

    /// Returns true if the link has carried no bulk data lately, and so has left the bandwidth to the others.
    fn is_idle(&self, now: Instant) -> bool {
        self.marks.is_empty() && now > self.advanced_at + MEMORY
    }
}

/// The recent throughput of a slow link, since its window was last empty. Only the time in which it is known
/// to deliver bytes counts, so a pause of the peer does not lower it.
#[derive(Debug, Default)]
struct Pace {
    moving_time: Duration,
    acknowledged_bytes: usize,
}

impl Pace {
    /// Records a report that the link has moved, `elapsed` after the previous one.
    fn on_moved(&mut self, elapsed: Duration) {
        self.moving_time += elapsed.min(2 * REPORT_INTERVAL);
        if self.moving_time > MEMORY {
            self.moving_time /= 2;
            self.acknowledged_bytes /= 2;
        }
    }

    /// Returns true if the link would need over a second for `bytes`.
    fn is_too_slow_for(&self, bytes: usize) -> bool {
        let delivered_bytes = self.acknowledged_bytes + MARK_BYTES;
        self.moving_time >= PACE_TIME_MIN
            && self.moving_time.as_micros() * bytes as u128
                > MEMORY.as_micros() * delivered_bytes as u128
    }
}

/// The state of a core's links.
#[derive(Debug, Default)]
pub(super) struct Flow {
    windows: BTreeMap<(NodeId, u16), Window>,
    /// When a slow link with each peer last delivered bytes.
    moved_at: BTreeMap<NodeId, Instant>,
    /// The first operations of the previous and the current period of [`TRANSIT_MAX`].
    periods: [u64; 2],
    period_ends_at: Instant,
    /// Set while the windows are full. They count until then, unless their peers are heard from.
    pub(super) full_until: Option<Instant>,
    congested_until: Instant,
    saturated: Vec<NodeId>,
    /// When each peer is next told that it is being fed.
    feeding_due_at: BTreeMap<NodeId, Instant>,
    /// The peers that have a window with at least [`BACKLOG_BYTES_MIN`].
    backlogged: Vec<NodeId>,
}

impl Flow {
    /// See [`Coordinator::saturated_peers`].
    #[inline]
    pub(super) fn saturated_peers(&self, now: Instant, started_at: Instant) -> &[NodeId] {
        if self.saturated.is_empty() || now >= started_at + LEADER_TIMEOUT {
            &[]
        } else {
            &self.saturated
        }
    }

    /// Returns until when the confirmation of `id` may still be on a slow link with `node`. One of several
    /// connections can stall for seconds while the others take the bandwidth.
    pub(super) fn in_transit_until(
        &self,
        node: NodeId,
        id: RequestId,
        config: &Config,
    ) -> Option<Instant> {
        let moved_at = self.moved_at(node, split_request_id(id).0)?;
        Some(moved_at + SILENCE_MAX.max(config.request_timeout))
    }

    /// Returns when a slow link with `node` last moved, if that concerns the operation `id`.
    pub(super) fn moved_at(&self, node: NodeId, id: OpId) -> Option<Instant> {
        self.moved_at.get(&node).copied().filter(|_| id.0 > self.periods[0])
    }
}

impl Coordinator {
    /// Counts `bytes` of requests for a shard of a peer. Returns a request that must follow them, if any.
    /// Takes constant time, and linear time in the number of links when it returns one.
    #[inline]
    pub fn on_sent(
        &mut self,
        now: Instant,
        to: (NodeId, u16),
        bytes: usize,
    ) -> Option<PeerRequest> {
        let window = self.flow.windows.entry(to).or_default();
        window.unmarked_bytes += bytes;
        if window.unmarked_bytes < MARK_BYTES {
            return None;
        }
        let (id, mut bytes) = (self.ops.skip(), std::mem::take(&mut window.unmarked_bytes));
        window.marked_bytes += bytes;
        match window.marks.len() {
            0 => (window.advanced_at, window.pace) = (now, Pace::default()),
            MARK_COUNT_MAX => bytes += window.marks.pop_back().map_or(0, |it| it.1),
            _ => {}
        }
        window.marks.push_back((id, bytes, now));
        self.skew.record_send(id, now);
        self.check_windows(now);
        let epoch = self.view.as_ref().map_or(0, |it| it.epoch());
        Some(PeerRequest { id: request_id(id, 0), epoch, kind: PeerRequestKind::Clock })
    }

    /// Records that `bytes` of those that [`Coordinator::on_sent`] counts are pub/sub messages.
    pub fn on_messages_sent(&mut self, to: (NodeId, u16), bytes: usize) {
        self.flow.windows.entry(to).or_default().message_bytes += bytes;
    }

    /// Handles the reply to the clock request `id`.
    pub(super) fn on_mark(&mut self, now: Instant, from: NodeId, id: OpId) {
        for (_, window) in self.flow.windows.range_mut((from, 0)..=(from, u16::MAX)) {
            if let Ok(at) = window.marks.binary_search_by_key(&id, |it| it.0) {
                let bytes: usize = window.marks.drain(..=at).map(|it| it.1).sum();
                let total = (window.marked_bytes + window.unmarked_bytes) as u128;
                window.message_bytes -=
                    (window.message_bytes as u128 * bytes as u128 / total) as usize;
                window.marked_bytes -= bytes;
                window.pace.acknowledged_bytes += bytes;
                (window.advanced_at, window.acknowledged) = (now, id);
            }
        }
        self.check_windows(now);
    }

    /// Forgets the links to a peer that will not answer its outstanding requests.
    pub(super) fn reset_flow(&mut self, now: Instant, node: NodeId) {
        self.flow.windows.retain(|(to, _), _| *to != node);
        self.flow.moved_at.remove(&node);
        self.flow.feeding_due_at.remove(&node);
        self.check_windows(now);
    }

    /// Records that a slow link with `node` has delivered bytes, in either direction. Returns the
    /// operation after which all may be waiting for that link.
    pub fn on_link_moved(&mut self, now: Instant, node: NodeId) -> OpId {
        probe!(true, "a slow link moves");
        if now >= self.flow.period_ends_at {
            self.flow.periods = [self.flow.periods[1], self.ops.skip().0];
            self.flow.period_ends_at = now + TRANSIT_MAX;
        }
        let elapsed = now.saturating_since(self.flow.moved_at.insert(node, now).unwrap_or(now));
        for (_, window) in self.flow.windows.range_mut((node, 0)..=(node, u16::MAX)) {
            window.pace.on_moved(elapsed);
        }
        self.check_windows(now);
        OpId(self.flow.periods[0])
    }

    /// Returns true if a peer whose slow link has moved should now be told that catch-up has writes for it.
    pub fn poll_feeding(&mut self, now: Instant, node: NodeId) -> bool {
        let due_at = self.flow.feeding_due_at.entry(node).or_default();
        let is_due = *due_at <= now && self.catch_up.has_undelivered(node);
        if is_due {
            *due_at = now + FEEDING_INTERVAL;
        }
        is_due
    }

    pub(super) fn check_windows(&mut self, now: Instant) {
        self.find_saturated_peers(now);
        let backlogs = self.flow.windows.iter().filter(|it| it.1.marked_bytes >= BACKLOG_BYTES_MIN);
        self.flow.backlogged.clear();
        self.flow.backlogged.extend(backlogs.map(|((node, _), _)| *node));
        let round_trip = self.skew.base_round_trip();
        let bytes_max = (self.base_window_bytes()
            + WINDOW_BYTES_PER_MILLISECOND * round_trip.as_millis() as usize)
            / if self.is_congested(now) { CONGESTION_FACTOR } else { 1 };
        let is_slow = self.has_slow_link(now);
        let Flow { windows, moved_at, full_until, congested_until, .. } = &mut self.flow;
        let full = windows.iter().filter(|(_, it)| it.marked_bytes >= bytes_max);
        let heard = full.clone().map(|((node, _), it)| {
            (*node, moved_at.get(node).map_or(it.advanced_at, |at| it.advanced_at.max(*at)))
        });
        let mut peers: BTreeMap<_, _> = heard.collect();
        let peer_count = self.view.as_ref().map_or(0, |it| it.reachable.len().saturating_sub(1));
        // What is sent into an interruption would all be sent again at once.
        let has_no_room = peer_count > 0 && peers.len() >= peer_count;
        let memory = if has_no_room {
            self.config.quorum_timeout.clamp(MEMORY, SILENCE_MAX)
        } else {
            MEMORY
        };
        peers.values_mut().for_each(|at| *at = *at + memory);
        peers.retain(|_, until| now < *until);
        *full_until = peers.values().copied().min().filter(|_| peers.len() >= peer_count.min(2));
        probe!(full_until.is_some(), "the windows are full");
        let mut oldest = full.filter_map(|(_, it)| it.marks.front());
        if full_until.is_some()
            && is_slow
            && oldest.all(|it| now > it.2 + round_trip + QUEUE_DELAY_MAX)
        {
            *congested_until = now + MEMORY;
        }
    }

    /// Returns the size of a window without congestion or a long round trip. It is smaller on a node with
    /// many shards, whose links share the same bandwidth.
    pub fn base_window_bytes(&self) -> usize {
        let member = self.view.as_ref().and_then(|view| view.topology.by_node(view.local?));
        let shard_count = member.map_or(1, |it| usize::from(it.shard_count));
        (NODE_WINDOW_BYTES / shard_count.max(1)).clamp(2 * MARK_BYTES, WINDOW_BYTES_MAX)
    }

    /// Returns true if the links have lately needed long to drain their windows.
    #[inline]
    pub fn is_congested(&self, now: Instant) -> bool {
        now < self.flow.congested_until
    }

    /// Returns true if no request should start until the peers have received more of the earlier ones.
    #[inline]
    pub fn is_window_full(&self) -> bool {
        self.flow.full_until.is_some()
    }

    /// Returns the peers whose links are saturated. A write or batch that `started_at` that time is withheld
    /// from them only briefly, in case another replica has failed unnoticed.
    #[inline]
    pub fn saturated_peers(&self, now: Instant, started_at: Instant) -> &[NodeId] {
        self.flow.saturated_peers(now, started_at)
    }

    fn find_saturated_peers(&mut self, now: Instant) {
        let windows = self.flow.windows.iter().filter(|&(&(node, _), window)| {
            window.pace.is_too_slow_for(window.marked_bytes)
                && self.is_link_slow(now, node)
                && self.view.as_ref().is_some_and(|it| it.topology.version >= VERSION_MISSED)
                && self.is_overtaken(now, node, window)
        });
        self.flow.saturated = windows.map(|((node, _), _)| *node).collect();
        self.flow.saturated.dedup();
        probe!(!self.flow.saturated.is_empty(), "a link is saturated");
    }

    /// Returns true if requests for `node` wait on its link for over a second, while that of
    /// another responsive peer is far ahead. Takes quadratic time in the number of links.
    pub fn is_lagging(&self, now: Instant, node: NodeId) -> bool {
        self.flow.saturated.contains(&node)
            || self.flow.windows.range((node, 0)..=(node, u16::MAX)).any(|(_, window)| {
                window.has_backlog_of(now, MEMORY) && self.is_overtaken(now, node, window)
            })
    }

    /// Returns true if the link to another responsive peer is ahead of this `window` of `node`, by megabytes or by
    /// seconds. That link may be idle, because a leader does not return large values to the node that has sent them.
    fn is_overtaken(&self, now: Instant, node: NodeId, window: &Window) -> bool {
        let Some(view) = &self.view else { return false };
        let is_late = window.has_backlog_of(now, LAG_TIMES[usize::from(window.is_crawling(now))]);
        let is_ahead = |peer: NodeId| {
            let mut windows = self.flow.windows.range((peer, 0)..=(peer, u16::MAX)).map(|it| it.1);
            let mark = window.marks.get(LAG_MARK_COUNTS[usize::from(self.is_link_slow(now, peer))]);
            mark.is_some_and(|mark| windows.clone().any(|it| mark.0 < it.acknowledged))
                || (is_late && windows.all(|it| it.is_idle(now)))
        };
        let is_other = |peer: &NodeId| *peer != node && Some(*peer) != view.local;
        view.reachable
            .iter()
            .copied()
            .filter(is_other)
            .any(|it| view.is_responsive(it) && is_ahead(it))
    }

    /// Returns true if a link with `node` has been slow but alive within the last second.
    pub fn is_link_slow(&self, now: Instant, node: NodeId) -> bool {
        self.flow.moved_at.get(&node).is_some_and(|at| now < *at + MEMORY)
    }

    /// Returns true if a message for `node` would wait behind bulk data.
    #[inline]
    pub fn has_backlog(&self, now: Instant, node: NodeId) -> bool {
        self.flow.backlogged.contains(&node) || self.is_link_slow(now, node)
    }

    /// Returns true if a slow link with `node` would need over `seconds` for its backlog, and nothing holds back
    /// further requests. A failover to that peer would wait that long.
    pub fn has_growing_backlog(&self, now: Instant, node: NodeId, seconds: usize) -> bool {
        let mut windows = self.flow.windows.range((node, 0)..=(node, u16::MAX)).map(|it| it.1);
        self.is_link_slow(now, node)
            && !self.is_window_full()
            && windows.any(|it| it.pace.is_too_slow_for(it.marked_bytes / seconds))
    }

    /// Returns true if a peer has a backlog of pub/sub messages, and is working it off.
    pub fn has_message_backlog(&self, now: Instant) -> bool {
        let mut windows = self.flow.windows.values();
        windows
            .any(|it| it.message_bytes >= BACKLOG_BYTES_MIN && now <= it.advanced_at + SILENCE_MAX)
    }

    /// Like [`Coordinator::is_link_slow`], for any peer.
    pub fn has_slow_link(&self, now: Instant) -> bool {
        self.flow.moved_at.values().any(|at| now < *at + MEMORY)
    }

    /// Returns the time to allow for a request to reach `node`, beyond its timeout. A patient request
    /// always gets it, because the link may be slow by the time that its outcome must be asked for.
    pub fn transit_time(&self, now: Instant, node: NodeId) -> Duration {
        let is_patient = !self.config.quorum_timeout.is_zero();
        if is_patient || self.is_link_slow(now, node) { TRANSIT_MAX } else { Duration::ZERO }
    }
}
