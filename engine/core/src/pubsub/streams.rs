//! Keeps the published messages for a peer in order when their route changes.
//!
//! A broken connection is noticed only after seconds, and its messages then continue on a new one, or
//! through a third member. A core therefore numbers its batches for each peer, and sends the recent ones
//! again on every new route. The receiver skips those that it has passed. No acknowledgement is needed.
//! A third member does the same with the batches that it passes on, because its own connection can break too.
//!
//! # Invariants
//!
//! - A process delivers the batches of a stream in order and at most once.
//! - It delivers none from before its start, which its predecessor may have delivered.
//! - Nothing is sent twice on a route while that route is in use.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use gridkv_cluster::wire::pubsub::{PeerMessage, Position};
use gridkv_cluster::{Instant, NodeId};

/// How long a sender keeps a batch, and how much of what has left its queue: the size of a socket's buffer.
pub(super) const RETENTION: Duration = Duration::from_secs(20);
const RETAINED_BYTES_MAX: usize = 4 << 20;
/// The limit while batches wait for a route, or in its queue.
const UNSENT_BYTES_MAX: usize = 32 << 20;
/// A receiver forgets a stream that has been silent for this long.
const IDLE_TIMEOUT: Duration = Duration::from_secs(3_600);

struct Batch {
    sequence: u64,
    /// When it entered this stream, and its age at that time.
    created_at: Instant,
    age: Duration,
    entries: Vec<u8>,
}

impl Batch {
    const fn memory_bytes(&self) -> usize {
        size_of::<Self>() + self.entries.capacity()
    }
}

/// The batches of one core for one peer.
pub struct OutgoingStream {
    last: Position,
    batches: VecDeque<Batch>,
    bytes: usize,
    route: Option<u64>,
    /// The number of the last batch that was sent on any route.
    sent_through: u64,
    /// The bytes that may wait in the queues of the route. The driver updates it before each flush.
    pub queued_bytes: usize,
}

impl OutgoingStream {
    /// Creates a stream. `series` must differ from that of this node's other streams, also across restarts.
    pub const fn new(series: u64) -> Self {
        let last = Position { series, sequence: 0 };
        Self {
            last,
            batches: VecDeque::new(),
            bytes: 0,
            route: None,
            sent_through: 0,
            queued_bytes: 0,
        }
    }

    /// Returns true if [`OutgoingStream::flush`] would have no effect.
    pub fn is_idle(&self) -> bool {
        self.batches.is_empty()
    }

    /// Appends a batch of encoded [entries](super::Entry). [`OutgoingStream::flush`] must follow.
    pub fn push(&mut self, now: Instant, entries: Vec<u8>) {
        self.pass_on(now, self.last.sequence + 1, 0, entries);
    }

    /// Like [`OutgoingStream::push`], for a batch of another member's stream. Ignores a repetition.
    pub fn pass_on(&mut self, now: Instant, sequence: u64, age_ms: u32, mut entries: Vec<u8>) {
        if sequence <= self.last.sequence {
            return;
        }
        entries.shrink_to_fit();
        self.last.sequence = sequence;
        let batch =
            Batch { sequence, created_at: now, age: Duration::from_millis(age_ms.into()), entries };
        self.bytes += batch.memory_bytes();
        self.batches.push_back(batch);
    }

    /// Sends the batches that `route` has not carried, which identifies an open connection. Returns the
    /// number of batches that it has dropped without ever sending them.
    pub fn flush(
        &mut self,
        now: Instant,
        route: Option<u64>,
        mut send: impl FnMut(&PeerMessage),
    ) -> u64 {
        if route.is_some() {
            let carried = if route == self.route { self.sent_through } else { 0 };
            let first = self.batches.partition_point(|it| it.sequence <= carried);
            for Batch { sequence, created_at, age, entries } in self.batches.range(first..) {
                let age_ms = (*age + now.saturating_since(*created_at)).as_millis().try_into();
                let position = Position { sequence: *sequence, ..self.last };
                send(&PeerMessage::Numbered(position, age_ms.unwrap_or(u32::MAX), entries.clone()));
                self.queued_bytes += entries.len();
            }
            (self.route, self.sent_through) = (route, self.last.sequence);
        }
        let in_transit = route.map_or(usize::MAX, |_| RETAINED_BYTES_MAX + self.queued_bytes);
        let (bytes_max, mut unsent_count) = (in_transit.min(UNSENT_BYTES_MAX), 0);
        while let Some(oldest) = self.batches.front()
            && (self.bytes > bytes_max || now >= oldest.created_at + RETENTION)
        {
            unsent_count += u64::from(oldest.sequence > self.sent_through);
            self.bytes -= oldest.memory_bytes();
            self.batches.pop_front();
        }
        unsent_count
    }
}

/// The last batch that a core has delivered of each stream, by sender and series, and when.
#[derive(Default)]
pub struct IncomingStreams(BTreeMap<(NodeId, u64), (u64, Instant)>);

impl IncomingStreams {
    /// Returns true if a [`PeerMessage::Numbered`] must be delivered. `now` counts from the start of the node.
    pub fn admit(&mut self, now: Instant, from: NodeId, position: Position, age_ms: u32) -> bool {
        let stream = (from, position.series);
        match self.0.get(&stream) {
            Some((last, _)) if position.sequence <= *last => return false,
            Some(_) => {}
            None => self.0.retain(|_, (_, at)| now < *at + IDLE_TIMEOUT),
        }
        self.0.insert(stream, (position.sequence, now));
        Instant::ZERO + Duration::from_millis(age_ms.into()) <= now
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(millis: u64) -> Instant {
        Instant::ZERO + Duration::from_millis(millis)
    }

    /// Each route delivers in order. An abandoned one delivers late, or never.
    #[test]
    fn changing_routes_deliver_each_batch_once() {
        for seed in 0..200 {
            let mut rng = fastrand::Rng::with_seed(seed);
            let (mut sender, mut receiver) = (OutgoingStream::new(7), IncomingStreams::default());
            let (mut routes, mut delivered) = (vec![VecDeque::new()], Vec::new());
            let mut deliver = |message| {
                let PeerMessage::Numbered(position, age_ms, entries) = message else { panic!() };
                if receiver.admit(at(100), NodeId(1), position, age_ms) {
                    delivered.extend(entries);
                }
            };
            for number in 0..100 {
                routes.extend((rng.u8(..10) == 0).then(VecDeque::new));
                let (now, last) = (at(number.into()), routes.len() - 1);
                let route = (number == 99 || rng.bool()).then_some(last as u64);
                sender.push(now, vec![number]);
                assert_eq!(sender.flush(now, route, |it| routes[last].push_back(it.clone())), 0);
                let moving = &mut routes[rng.usize(..=last)];
                assert!(moving.len() <= usize::from(number) + 1);
                moving.drain(..rng.usize(..=moving.len())).for_each(&mut deliver);
            }
            routes.pop().unwrap().into_iter().for_each(deliver);
            assert!(delivered.into_iter().eq(0..100), "seed {seed}");
        }
    }

    /// The connection of the third member loses the first batch, and then is down for the second.
    #[test]
    fn third_member_repeats_what_it_has_passed_on() {
        let (mut relay, mut sent) = (OutgoingStream::new(7), Vec::new());
        for (sequence, route) in [(5, Some(1)), (6, None), (5, None), (7, Some(2))] {
            sent.clear();
            relay.pass_on(at(sequence), sequence, 100, Vec::new());
            relay.flush(at(sequence), route, |it| sent.push(it.clone()));
        }
        let batch = |(sequence, age_ms)| {
            PeerMessage::Numbered(Position { series: 7, sequence }, age_ms, Vec::new())
        };
        assert_eq!(sent, [(5, 102), (6, 101), (7, 100)].map(batch));
    }

    #[test]
    fn burst_waits_for_its_first_route() {
        let (mut sender, mut count) = (OutgoingStream::new(7), 0);
        sender.push(at(0), vec![0; 2 * RETAINED_BYTES_MAX]);
        assert_eq!(sender.flush(at(0), None, |_| {}), 0);
        sender.flush(at(1), Some(1), |_| count += 1);
        assert_eq!(count, 1);
    }

    #[test]
    fn queued_batches_outlast_their_route() {
        let mut sender = OutgoingStream::new(7);
        for _ in 0..10 {
            sender.push(at(0), vec![0; 1 << 20]);
            sender.flush(at(0), Some(1), |_| {});
        }
        for (route, expected_count) in [(None, 0), (Some(2), 10), (Some(3), 10)] {
            let mut count = 0;
            sender.queued_bytes = 0;
            sender.flush(at(1), route, |_| count += 1);
            assert_eq!(count, expected_count);
        }
    }

    #[test]
    fn restarted_receiver_skips_earlier_batches() {
        let mut receiver = IncomingStreams::default();
        let position = |sequence| Position { series: 7, sequence };
        assert!(!receiver.admit(at(500), NodeId(1), position(8), 501));
        assert!(receiver.admit(at(500), NodeId(1), position(9), 499));
    }

    #[test]
    fn dropped_batches_count_unless_they_were_sent() {
        let mut sender = OutgoingStream::new(7);
        for (route, bytes, unsent_count) in
            [(Some(1), RETAINED_BYTES_MAX, 0), (None, UNSENT_BYTES_MAX, 1)]
        {
            sender.push(at(0), vec![0; bytes]);
            sender.push(at(0), vec![0]);
            assert_eq!(sender.flush(at(0), route, |_| {}), unsent_count);
            assert!(!sender.is_idle());
            assert_eq!(sender.flush(at(0) + RETENTION, route, |_| {}), unsent_count);
            assert!(sender.is_idle());
        }
    }
}
